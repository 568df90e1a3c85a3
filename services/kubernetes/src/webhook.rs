//! A Kubernetes admission webhook that checks whether a node can be stopped before its pod is
//! evicted.
//!
//! It is a validating webhook on the creation of `pods/eviction` (`admission.k8s.io/v1`). A pod
//! that is named after a node may be evicted if that node gets the disruption lease, which permits
//! one node at a time to stop. If stopping is unsafe, the response is 429, and `kubectl drain`
//! retries.
//!
//! # Invariants
//!
//! - The webhook responds promptly. It does not wait until stopping the node becomes safe.
//! - It allows an eviction only if the cluster confirms that stopping the node is safe. If the
//!   cluster is unavailable, stopping another node could prolong the outage.
//! - It serves only requests whose path is its token. Otherwise, any client could take the
//!   disruption lease and force a change of leader. The path is the only credential that a
//!   registration can give to the API server without changes to the control plane.
//! - A dry run takes no lease.
//! - The certificate is read for every connection and the token for every request, so new ones are
//!   used automatically.

use std::{
    convert::Infallible,
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use axum::{
    Router,
    body::Bytes,
    extract::{Request, State},
    http::StatusCode,
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse, Response},
    routing::get,
};
use hyper::server::conn::http1;
use hyper_util::{rt::TokioIo, service::TowerToHyperService};
use pacsvault_client::Client;
use pacsvault_model::{health::report::StopRequest, ids::NodeName};
use pacsvault_ports::peer::{ErrorCode, RequestError};
use pacsvault_security::{http_auth::read_token_digest, tls::provider};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{
    net::{TcpListener, TcpStream},
    time::timeout,
};
use tokio_rustls::{
    TlsAcceptor,
    rustls::{ServerConfig, version::TLS13},
};

/// How long a failed check is retried. This covers a leader election, and is below the default
/// webhook timeout of Kubernetes, which is ten seconds.
const ELECTION_RETRY_TIMEOUT: Duration = Duration::from_secs(4);
/// The maximum lifetime of a connection. Each one serves a single request, because a connection
/// cannot be reused after a request is denied before its body is read.
const CONNECTION_LIFETIME_MAX: Duration = Duration::from_secs(300);
/// The size of the read buffer of a connection, which also limits the request headers.
const BUFFER_BYTES_MAX: usize = 64 << 10;
/// The delay after a failure to accept a connection.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(20);

/// The fields of a Kubernetes `AdmissionReview` that the webhook uses.
#[derive(Debug, Deserialize)]
struct AdmissionReview {
    request: AdmissionRequest,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct AdmissionRequest {
    uid: String,
    /// The name of the pod.
    #[serde(default)]
    name: String,
    #[serde(default)]
    dry_run: bool,
    /// The `Eviction` object.
    #[serde(default)]
    object: Value,
}

/// The address and the certificate of the webhook.
#[derive(Debug)]
pub struct Options {
    /// The address to listen on.
    pub listen: SocketAddr,
    /// The certificate chain in PEM format.
    pub tls_cert: PathBuf,
    /// The private key in PEM format.
    pub tls_key: PathBuf,
    /// The file that contains the token, which the API server sends as the path of its requests.
    pub token_file: PathBuf,
}

/// The reason why the webhook cannot accept connections.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The certificate or the key is not usable.
    #[error("cannot use {}: {reason}", path.display())]
    Certificate {
        path: PathBuf,
        /// The error of the TLS library.
        reason: String,
    },
    /// The token file is unreadable or invalid.
    #[error("cannot use the token file {}: {reason}", path.display())]
    Token { path: PathBuf, reason: String },
    /// The address is not available.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        address: SocketAddr,
        /// The error that the operating system returned.
        source: io::Error,
    },
}

/// An event that an operator should know about.
#[derive(Debug)]
pub enum Event<'a> {
    /// A client was not served because the certificate or the token could not be loaded.
    ClientDropped(Error),
    /// The cluster did not confirm that the node of a pod can be stopped.
    CheckFailed {
        /// The name of the pod.
        pod: &'a str,
        /// The response of the cluster.
        error: &'a RequestError,
    },
}

/// A webhook that is bound to its address.
pub struct Webhook {
    listener: TcpListener,
    options: Options,
}

impl Webhook {
    /// Checks the certificate and the token, so that a mistake is reported before the first
    /// eviction, and starts listening.
    ///
    /// # Errors
    /// Fails if the certificate or the token is not usable, or if the address is not available.
    pub async fn bind(options: Options) -> Result<Self, Error> {
        load_tls_acceptor(&options.tls_cert, &options.tls_key)?;
        load_token(&options.token_file)?;
        let address = options.listen;
        let listener = TcpListener::bind(address)
            .await
            .map_err(|source| Error::Listen { address, source })?;
        Ok(Self { listener, options })
    }

    /// Returns the address that the webhook listens on.
    pub fn address(&self) -> SocketAddr {
        self.listener.local_addr().unwrap_or(self.options.listen)
    }

    /// Serves requests until the future is dropped.
    pub async fn run(self, client: Client, on_event: fn(Event)) -> Infallible {
        let handler = Handler {
            client,
            token_file: self.options.token_file.clone(),
            on_event,
        };
        let router = Router::new()
            .fallback(handle_review)
            .layer(from_fn_with_state(handler.clone(), require_token))
            .route("/livez", get(|| async { "alive\n" }))
            .with_state(handler);
        loop {
            let Ok((socket, _)) = self.listener.accept().await else {
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };
            match load_tls_acceptor(&self.options.tls_cert, &self.options.tls_key) {
                Ok(acceptor) => drop(tokio::spawn(timeout(
                    CONNECTION_LIFETIME_MAX,
                    serve(acceptor, socket, router.clone()),
                ))),
                Err(error) => on_event(Event::ClientDropped(error)),
            }
        }
    }
}

#[derive(Clone)]
struct Handler {
    client: Client,
    token_file: PathBuf,
    on_event: fn(Event),
}

async fn serve(acceptor: TlsAcceptor, socket: TcpStream, router: Router) {
    match acceptor.accept(socket).await {
        // Connection errors are ignored, because a client whose connection fails repeats its
        // request.
        Ok(stream) => {
            drop(
                http1::Builder::new()
                    .keep_alive(false)
                    .max_buf_size(BUFFER_BYTES_MAX)
                    .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router))
                    .await,
            );
        }
        Err(error) => tracing::info!(%error, "TLS handshake failed"),
    }
}

fn load_tls_acceptor(certificate: &Path, key: &Path) -> Result<TlsAcceptor, Error> {
    let certificate_error = |path: &Path, reason: String| Error::Certificate {
        path: path.to_owned(),
        reason,
    };
    let chain =
        CertificateDer::pem_file_iter(certificate).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let chain = chain.map_err(|error| certificate_error(certificate, error.to_string()))?;
    let private_key = PrivateKeyDer::from_pem_file(key)
        .map_err(|error| certificate_error(key, error.to_string()))?;
    let config = ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
    let config = config.and_then(|config| {
        config
            .with_no_client_auth()
            .with_single_cert(chain, private_key)
    });
    config
        .map(|config| TlsAcceptor::from(Arc::new(config)))
        .map_err(|error| certificate_error(certificate, error.to_string()))
}

fn load_token(path: &Path) -> Result<blake3::Hash, Error> {
    read_token_digest(path).map_err(|reason| Error::Token {
        path: path.to_owned(),
        reason,
    })
}

/// Denies a request, before its body is read, unless its path is the token.
async fn require_token(State(handler): State<Handler>, request: Request, next: Next) -> Response {
    let presented = request.uri().path().trim_start_matches('/');
    let digest = blake3::hash(presented.as_bytes());
    match load_token(&handler.token_file) {
        Ok(expected) if digest == expected => next.run(request).await,
        Ok(_) => {
            let message = "access denied: the path in the webhook's registration must be the token \
                           in --token-file\n";
            (StatusCode::FORBIDDEN, message).into_response()
        }
        Err(error) => {
            (handler.on_event)(Event::ClientDropped(error));
            StatusCode::SERVICE_UNAVAILABLE.into_response()
        }
    }
}

async fn handle_review(
    State(Handler {
        client, on_event, ..
    }): State<Handler>,
    body: Bytes,
) -> (StatusCode, String) {
    let request = match serde_json::from_slice::<AdmissionReview>(&body) {
        Ok(review) => review.request,
        Err(error) => {
            return (
                StatusCode::BAD_REQUEST,
                format!("invalid AdmissionReview: {error}\n"),
            );
        }
    };
    let check_result = match node_to_check(&request) {
        Some(node) => request_disruption_lease(&client, &node).await,
        None => Ok(()),
    };
    if let Err(error) = &check_result {
        on_event(Event::CheckFailed {
            pod: &request.name,
            error,
        });
    }
    (
        StatusCode::OK,
        admission_response(&request.uid, check_result.as_ref().err()).to_string(),
    )
}

/// Returns the node that the eviction would stop. Returns `None` for a dry run, and for a pod whose
/// name is not a valid node name.
fn node_to_check(request: &AdmissionRequest) -> Option<NodeName> {
    let is_dry_run = request.object["deleteOptions"]["dryRun"]
        .as_array()
        .is_some_and(|stages| !stages.is_empty());
    if request.dry_run || is_dry_run {
        None
    } else {
        request.name.parse().ok()
    }
}

/// Requests the disruption lease for `node`. If the request fails for a reason other than an unsafe
/// stop, it is retried for the duration of a leader election.
async fn request_disruption_lease(client: &Client, node: &NodeName) -> Result<(), RequestError> {
    let request = StopRequest::new(node.clone());
    match client
        .admin()
        .ok_to_stop(&request, Duration::ZERO, |_| {})
        .await
    {
        Err(error) if !is_unsafe_stop(&error) => {
            client
                .admin()
                .ok_to_stop(&request, ELECTION_RETRY_TIMEOUT, |_| {})
                .await
        }
        result => result,
    }
}

/// Returns whether the cluster evaluated the request and denied it.
fn is_unsafe_stop(error: &RequestError) -> bool {
    matches!(error.code, ErrorCode::UnsafeToStop | ErrorCode::WriteOutage)
}

/// Builds the `AdmissionReview` response. `error` is the reason why the lease was not granted.
fn admission_response(uid: &str, error: Option<&RequestError>) -> Value {
    let response = match error {
        None => json!({"uid": uid, "allowed": true}),
        Some(error) => {
            let message = if is_unsafe_stop(error) {
                error.message.clone()
            } else {
                format!(
                    "cannot check whether it is safe to stop the node: {error}; to stop it anyway, \
                     delete the pod"
                )
            };
            json!({
                "uid": uid, "allowed": false,
                "status": {"code": 429, "reason": "TooManyRequests", "message": message},
            })
        }
    };
    json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response})
}

#[cfg(test)]
mod tests {
    use pacsvault_ports::peer::Class;

    use super::*;

    fn checked_node(text: &str) -> Option<String> {
        let review: AdmissionReview = serde_json::from_str(text).expect("the review is valid");
        node_to_check(&review.request).map(|node| node.to_string())
    }

    fn response_for(code: ErrorCode) -> Value {
        let error = RequestError::new(Class::Retry, code, "a1 may not be stopped yet");
        admission_response("7", Some(&error))["response"].clone()
    }

    #[test]
    fn eviction_of_node_pod_is_checked() {
        let eviction = r#"{"request":{"uid":"1","name":"pacsvault-a-0","dryRun":false}}"#;
        assert_eq!(checked_node(eviction), Some("pacsvault-a-0".to_owned()));
    }

    #[test]
    fn dry_run_is_not_checked() {
        let in_request = r#"{"request":{"uid":"1","name":"pacsvault-a-0","dryRun":true}}"#;
        assert_eq!(checked_node(in_request), None);
        let in_delete_options = r#"{"request":{"uid":"1","name":"pacsvault-a-0","object":{"deleteOptions":{"dryRun":["All"]}}}}"#;
        assert_eq!(checked_node(in_delete_options), None);
    }

    #[test]
    fn pod_with_invalid_node_name_is_not_checked() {
        assert_eq!(
            checked_node(r#"{"request":{"uid":"1","name":"web.7"}}"#),
            None
        );
    }

    #[test]
    fn unsafe_stop_denies_eviction() {
        let response = response_for(ErrorCode::UnsafeToStop);
        assert_eq!(response["allowed"], false);
        assert_eq!(response["status"]["code"], 429);
        assert_eq!(response["uid"], "7");
    }

    #[test]
    fn unavailable_cluster_denies_eviction() {
        let response = response_for(ErrorCode::NoLeader);
        assert_eq!(response["allowed"], false);
        assert_eq!(response["status"]["code"], 429);
    }
}
