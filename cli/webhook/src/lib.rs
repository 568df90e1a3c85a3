//! A Kubernetes admission webhook that checks whether a node can be stopped before its pod is evicted.
//!
//! It is a validating webhook on the creation of `pods/eviction` (`admission.k8s.io/v1`). A pod that is named after a
//! node may be evicted if that node gets the disruption lease. Otherwise the response is 429, and `kubectl drain`
//! retries.
//!
//! **Invariants.** The webhook responds promptly. It denies an eviction only if the cluster reports that stopping the
//! node is unsafe. If the cluster is unavailable, the eviction is allowed, because the preStop hook of the pod checks
//! again. A dry run takes no lease. The certificate is read for every connection, so a renewed one is used
//! automatically.

use std::{
    convert::Infallible,
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use axum::{Router, body::Bytes, extract::State, http::StatusCode, routing::get};
use hyper::server::conn::http1;
use hyper_util::{rt::TokioIo, service::TowerToHyperService};
use pacsvault_client::Client;
use pacsvault_model::ids::NodeName;
use pacsvault_ports::peer::{ErrorCode, RequestError};
use pacsvault_security::tls::provider;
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

/// An election passes in this time; Kubernetes waits for ten seconds by default.
const ELECTION_WITHIN: Duration = Duration::from_secs(4);
/// How long a connection may last: Kubernetes keeps them, and makes new ones.
const CONNECTION_LASTS: Duration = Duration::from_secs(300);
/// Pause when the system gives no connection.
const ACCEPT_AGAIN: Duration = Duration::from_millis(20);

/// What Kubernetes asks; the rest is of no interest here.
#[derive(Debug, Deserialize)]
struct AdmissionReview {
    request: AdmissionRequest,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct AdmissionRequest {
    uid: String,
    /// Of the pod.
    #[serde(default)]
    name: String,
    #[serde(default)]
    dry_run: bool,
    /// The eviction.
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
}

/// The reason why the webhook cannot accept connections.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The certificate or the key is not usable.
    #[error("cannot use {}: {reason}", path.display())]
    Certificate {
        /// The file.
        path: PathBuf,
        /// The error of the TLS library.
        reason: String,
    },
    /// The address is not available.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The error that the operating system returned.
        source: io::Error,
    },
}

/// An event that an operator should know about.
#[derive(Debug)]
pub enum Event<'a> {
    /// A connection was dropped because the certificate could not be loaded.
    ConnectionDropped(Error),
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
    /// Checks the certificate, so that a mistake is reported before the first eviction, and starts listening.
    ///
    /// # Errors
    /// Fails if the certificate is not usable or the address is not available.
    pub async fn bind(options: Options) -> Result<Self, Error> {
        tls(&options.tls_cert, &options.tls_key)?;
        let address = options.listen;
        let listener = TcpListener::bind(address).await.map_err(|source| Error::Listen { address, source })?;
        Ok(Self { listener, options })
    }

    /// Returns the address that the webhook listens on.
    pub fn address(&self) -> SocketAddr {
        self.listener.local_addr().unwrap_or(self.options.listen)
    }

    /// Serves requests until the future is dropped.
    pub async fn run(self, client: Client, on_event: fn(Event)) -> Infallible {
        let router = Router::new().route("/livez", get(|| async { "alive\n" })).fallback(review);
        let router = router.with_state(Handler { client, on_event });
        loop {
            let Ok((socket, _)) = self.listener.accept().await else {
                tokio::time::sleep(ACCEPT_AGAIN).await;
                continue;
            };
            match tls(&self.options.tls_cert, &self.options.tls_key) {
                Ok(acceptor) => drop(tokio::spawn(timeout(CONNECTION_LASTS, serve(acceptor, socket, router.clone())))),
                Err(error) => on_event(Event::ConnectionDropped(error)),
            }
        }
    }
}

#[derive(Clone)]
struct Handler {
    client: Client,
    on_event: fn(Event),
}

async fn serve(acceptor: TlsAcceptor, socket: TcpStream, router: Router) {
    match acceptor.accept(socket).await {
        // Whoever breaks off asks again.
        Ok(stream) => {
            drop(http1::Builder::new().serve_connection(TokioIo::new(stream), TowerToHyperService::new(router)).await);
        }
        Err(error) => tracing::info!(%error, "TLS handshake failed"),
    }
}

fn tls(certificate: &Path, key: &Path) -> Result<TlsAcceptor, Error> {
    let unusable = |path: &Path, reason: String| Error::Certificate { path: path.to_owned(), reason };
    let chain = CertificateDer::pem_file_iter(certificate).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let chain = chain.map_err(|error| unusable(certificate, error.to_string()))?;
    let secret = PrivateKeyDer::from_pem_file(key).map_err(|error| unusable(key, error.to_string()))?;
    let config = ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
    let config = config.and_then(|config| config.with_no_client_auth().with_single_cert(chain, secret));
    config.map(|config| TlsAcceptor::from(Arc::new(config))).map_err(|error| unusable(certificate, error.to_string()))
}

async fn review(State(Handler { client, on_event }): State<Handler>, body: Bytes) -> (StatusCode, String) {
    let asked = match serde_json::from_slice::<AdmissionReview>(&body) {
        Ok(review) => review.request,
        Err(error) => return (StatusCode::BAD_REQUEST, format!("invalid AdmissionReview: {error}\n")),
    };
    let leave = match node_of(&asked) {
        Some(node) => leave(&client, &node).await,
        None => Ok(()),
    };
    if let Err(fault) = &leave {
        on_event(Event::CheckFailed { pod: &asked.name, error: fault });
    }
    (StatusCode::OK, answer(&asked.uid, leave.as_ref().err()).to_string())
}

/// Whom the vault must be asked for; nobody on a trial run, and for pods whose name can be no node's.
fn node_of(asked: &AdmissionRequest) -> Option<NodeName> {
    let trial = asked.object["deleteOptions"]["dryRun"].as_array().is_some_and(|stages| !stages.is_empty());
    if asked.dry_run || trial { None } else { asked.name.parse().ok() }
}

async fn leave(client: &Client, node: &NodeName) -> Result<(), RequestError> {
    match client.admin().ok_to_stop(node, Duration::ZERO, |_| {}).await {
        Err(fault) if fault.code != ErrorCode::UnsafeToStop => {
            client.admin().ok_to_stop(node, ELECTION_WITHIN, |_| {}).await
        }
        answered => answered,
    }
}

fn answer(uid: &str, fault: Option<&RequestError>) -> Value {
    let response = match fault {
        None => json!({"uid": uid, "allowed": true}),
        Some(fault) if fault.code == ErrorCode::UnsafeToStop => json!({
            "uid": uid, "allowed": false,
            "status": {"code": 429, "reason": "TooManyRequests", "message": fault.message},
        }),
        Some(fault) => json!({
            "uid": uid, "allowed": true,
            "warnings": [format!("eviction allowed without a safety check: cannot query pacsvault: {fault}")],
        }),
    };
    json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response})
}

#[cfg(test)]
mod tests {
    use pacsvault_ports::peer::Class;

    use super::*;

    fn asked(text: &str) -> AdmissionRequest {
        serde_json::from_str::<AdmissionReview>(text).expect("a review").request
    }

    #[test]
    fn only_an_eviction_in_earnest_of_what_may_be_a_node_is_asked_about() {
        let node = |text: &str| node_of(&asked(text)).map(|node| node.to_string());
        assert_eq!(
            node(r#"{"request":{"uid":"1","name":"pacsvault-a-0","dryRun":false}}"#),
            Some("pacsvault-a-0".to_owned())
        );
        assert_eq!(node(r#"{"request":{"uid":"1","name":"pacsvault-a-0","dryRun":true}}"#), None);
        let trial = r#"{"request":{"uid":"1","name":"pacsvault-a-0","object":{"deleteOptions":{"dryRun":["All"]}}}}"#;
        assert_eq!(node(trial), None);
        assert_eq!(node(r#"{"request":{"uid":"1","name":"web.7"}}"#), None);
    }

    #[test]
    fn only_the_vaults_own_refusal_holds_an_eviction() {
        let fault = |code| RequestError::new(Class::Retry, code, "a1 may not be stopped yet");
        let refused = answer("7", Some(&fault(ErrorCode::UnsafeToStop)));
        assert_eq!(
            (&refused["response"]["allowed"], &refused["response"]["status"]["code"]),
            (&json!(false), &json!(429))
        );
        assert_eq!(refused["response"]["uid"], "7");
        let unanswered = answer("7", Some(&fault(ErrorCode::NoLeader)));
        assert_eq!(unanswered["response"]["allowed"], true);
        assert!(
            unanswered["response"]["warnings"][0].as_str().is_some_and(|text| text.contains("without a safety check"))
        );
    }
}
