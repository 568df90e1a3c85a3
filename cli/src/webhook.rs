//! The `cluster eviction-webhook` command, which checks that a node can be stopped before Kubernetes evicts its pod.
//!
//! A validating webhook on the creation of `pods/eviction` (`admission.k8s.io/v1`). A pod whose name is a node's is let go by the
//! disruption lease; a refusal is 429, after which `kubectl drain` tries again.
//!
//! **Invariants.** Answers at once. Refuses only when the vault itself says so: what cannot be asked holds up nobody, for the pod's
//! own preStop hook asks again. A trial run takes no lease. Reads its certificate for every connection, so that a renewed one is
//! used without being told.

use std::{path::Path, sync::Arc, time::Duration};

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

use super::{Context, args::EvictionWebhook, failure::Failure, output::remark};

/// An election passes in this time; Kubernetes waits for ten seconds by default.
const ELECTION_WITHIN: Duration = Duration::from_secs(4);
/// How long a connection may last: Kubernetes keeps them, and makes new ones.
const CONNECTION_LASTS: Duration = Duration::from_secs(300);
/// Pause when the system gives no connection.
const ACCEPT_AGAIN: Duration = Duration::from_millis(20);

/// What Kubernetes asks; the rest is of no interest here.
#[derive(Debug, Deserialize)]
struct Review {
    request: Asked,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Asked {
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

/// Serves until it is told to stop.
pub async fn run(context: &Context, args: EvictionWebhook) -> Result<(), Failure> {
    let client = context.connect()?;
    // Files that do not fit are told now, not at the first eviction.
    tls(&args.tls_cert, &args.tls_key)?;
    let refused = |error| Failure::failed(ErrorCode::SystemError, format!("cannot listen on {}: {error}", args.listen));
    let listener = TcpListener::bind(args.listen).await.map_err(refused)?;
    remark(format!("eviction webhook listening on https://{}/", listener.local_addr().unwrap_or(args.listen)));
    let router = Router::new().route("/livez", get(|| async { "alive\n" })).fallback(review).with_state(client);
    loop {
        let Ok((socket, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_AGAIN).await;
            continue;
        };
        match tls(&args.tls_cert, &args.tls_key) {
            Ok(acceptor) => drop(tokio::spawn(timeout(CONNECTION_LASTS, serve(acceptor, socket, router.clone())))),
            Err(failure) => remark(failure.to_string()),
        }
    }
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

fn tls(certificate: &Path, key: &Path) -> Result<TlsAcceptor, Failure> {
    let unusable = |path: &Path, why: String| {
        Failure::failed(ErrorCode::FileError, format!("cannot use {}: {why}", path.display()))
            .hint("--tls-cert and --tls-key must be a matching certificate and private key in PEM format")
    };
    let chain = CertificateDer::pem_file_iter(certificate).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let chain = chain.map_err(|error| unusable(certificate, error.to_string()))?;
    let secret = PrivateKeyDer::from_pem_file(key).map_err(|error| unusable(key, error.to_string()))?;
    let config = ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
    let config = config.and_then(|config| config.with_no_client_auth().with_single_cert(chain, secret));
    config.map(|config| TlsAcceptor::from(Arc::new(config))).map_err(|error| unusable(certificate, error.to_string()))
}

async fn review(State(client): State<Client>, body: Bytes) -> (StatusCode, String) {
    let asked = match serde_json::from_slice::<Review>(&body) {
        Ok(review) => review.request,
        Err(error) => return (StatusCode::BAD_REQUEST, format!("invalid AdmissionReview: {error}\n")),
    };
    let leave = match node_of(&asked) {
        Some(node) => leave(&client, &node).await,
        None => Ok(()),
    };
    if let Err(fault) = &leave {
        remark(format!("eviction check for pod {} did not pass: {fault}", asked.name));
    }
    (StatusCode::OK, answer(&asked.uid, leave.as_ref().err()).to_string())
}

/// Whom the vault must be asked for; nobody on a trial run, and for pods whose name can be no node's.
fn node_of(asked: &Asked) -> Option<NodeName> {
    let trial = asked.object["deleteOptions"]["dryRun"].as_array().is_some_and(|stages| !stages.is_empty());
    if asked.dry_run || trial { None } else { asked.name.parse().ok() }
}

async fn leave(client: &Client, node: &NodeName) -> Result<(), RequestError> {
    match client.ok_to_stop(node, Duration::ZERO, |_| {}).await {
        Err(fault) if fault.code != ErrorCode::UnsafeToStop => client.ok_to_stop(node, ELECTION_WITHIN, |_| {}).await,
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

    fn asked(text: &str) -> Asked {
        serde_json::from_str::<Review>(text).expect("a review").request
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
