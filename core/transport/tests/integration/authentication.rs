//! Tests authentication. Peers from outside the cluster must be rejected, and invalid input must
//! not affect other connections.

use std::sync::Arc;

use pacsvault_model::wire::v1;
use pacsvault_ports::peer::{Class, ErrorCode, Peer, Request, Target};
use pacsvault_proto::admin::v1::admin_client::AdminClient;
use pacsvault_security::{Credentials, Role, tls};
use pacsvault_transport::{ServerTls, TonicPeer, server};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use tonic_reflection::pb::v1::{
    ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
    server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
};

use crate::support::{EchoService, Pki, TEST_TIMEOUT, TestServer};

async fn start_server(pki: &Pki) -> TestServer {
    TestServer::start(pki, "node-1", Arc::new(EchoService::default()), None).await
}

/// Waits until `condition` is true. The server can update a counter after the client has seen the
/// connection close.
async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let wait = tokio::time::timeout(TEST_TIMEOUT, async {
        while !condition() {
            tokio::task::yield_now().await;
        }
    });
    wait.await
        .unwrap_or_else(|_| panic!("timed out waiting for: {description}"));
}

/// Connects with a plain TLS client that trusts `pki`, sends an HTTP/1.1 request and returns the
/// response. The client presents a certificate from `client_pki`, or none.
async fn raw_tls_request(
    pki: &Pki,
    address: &str,
    client_pki: Option<&Pki>,
) -> std::io::Result<Vec<u8>> {
    let mut roots = RootCertStore::empty();
    let ca = CertificateDer::from_pem_slice(pki.0.certificate_pem().as_bytes()).expect("PEM");
    roots.add(ca).expect("a CA");
    let builder = ClientConfig::builder_with_provider(tls::provider());
    let builder = builder
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("TLS 1.3");
    let builder = builder.with_root_certificates(roots);
    let mut config = match client_pki {
        None => builder.with_no_client_auth(),
        Some(issuer) => {
            let pem = issuer.pem(Role::Node, "node-2");
            let certificate =
                CertificateDer::from_pem_slice(pem.certificate_pem.as_bytes()).expect("PEM");
            let key = PrivateKeyDer::from_pem_slice(pem.key_pem.as_bytes()).expect("PEM");
            builder
                .with_client_auth_cert(vec![certificate], key)
                .expect("the key matches the certificate")
        }
    };
    config.alpn_protocols = vec![tls::ALPN_H2.to_vec()];
    let socket = TcpStream::connect(address).await?;
    let name = ServerName::try_from(tls::SERVER_NAME).expect("a name");
    let mut stream = TlsConnector::from(Arc::new(config))
        .connect(name, socket)
        .await?;
    stream
        .write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n")
        .await?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await?;
    Ok(response)
}

#[tokio::test(flavor = "multi_thread")]
async fn client_rejects_node_of_another_cluster() {
    let cluster_pki = Pki::new();
    let foreign_pki = Pki::new();
    let server = start_server(&cluster_pki).await;
    let foreign_peer = foreign_pki.peer(Role::Node, "node-2");
    let error = foreign_peer
        .call(&server.target, Request::Status, TEST_TIMEOUT)
        .await
        .expect_err("the server is not trusted");
    assert_eq!(
        (error.class, error.code),
        (Class::Retry, ErrorCode::UntrustedCertificate),
        "{error}"
    );
    assert!(error.message.contains("cluster"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_rejects_foreign_or_missing_certificate() {
    let cluster_pki = Pki::new();
    let foreign_pki = Pki::new();
    let server = start_server(&cluster_pki).await;
    let address = server.target.address.as_str();
    let foreign_error = raw_tls_request(&cluster_pki, address, Some(&foreign_pki))
        .await
        .expect_err("another cluster's certificate");
    assert!(
        foreign_error.to_string().contains("fatal alert"),
        "{foreign_error}"
    );
    let anonymous_error = raw_tls_request(&cluster_pki, address, None)
        .await
        .expect_err("no certificate");
    assert!(
        anonymous_error.to_string().contains("fatal alert"),
        "{anonymous_error}"
    );
    wait_until("two failed handshakes", || {
        server.counters.counts().handshakes_failed == 2
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_rejects_node_with_unexpected_name() {
    let pki = Pki::new();
    let server = start_server(&pki).await;
    let wrong_target = Target {
        name: Some("node-9".parse().expect("a name")),
        ..server.target.clone()
    };
    let peer = pki.peer(Role::Node, "node-2");
    let error = peer
        .call(&wrong_target, Request::Status, TEST_TIMEOUT)
        .await
        .expect_err("the server is a different node");
    assert_eq!(error.code, ErrorCode::UntrustedCertificate);
    assert!(
        error.message.contains("node-9") && error.message.contains("node-1"),
        "{error}"
    );
    let unnamed_target = Target {
        name: None,
        ..server.target.clone()
    };
    assert!(
        peer.call(&unnamed_target, Request::Status, TEST_TIMEOUT)
            .await
            .is_ok()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_closes_only_its_own_connection() {
    let pki = Pki::new();
    let server = start_server(&pki).await;
    let peer = pki.peer(Role::Node, "node-2");
    assert!(
        peer.call(&server.target, Request::Status, TEST_TIMEOUT)
            .await
            .is_ok()
    );
    for garbage in [
        &b"GET / HTTP/1.1\r\n\r\n"[..],
        &[0xff; 4096],
        &[0x16, 3, 1, 0xff, 0xff, 1, 2, 3],
    ] {
        let mut socket = TcpStream::connect(&server.target.address)
            .await
            .expect("connect to the server");
        socket.write_all(garbage).await.expect("the write succeeds");
        socket.shutdown().await.expect("shut down the socket");
        // The server may send an alert, and then closes or resets the connection.
        let _ = socket.read_to_end(&mut Vec::new()).await;
    }
    wait_until("three failed handshakes", || {
        server.counters.counts().handshakes_failed == 3
    })
    .await;
    // An authenticated peer sends garbage inside TLS.
    let _ = raw_tls_request(&pki, &server.target.address, Some(&pki)).await;
    wait_until("one failed connection", || {
        server.counters.counts().failed == 1
    })
    .await;
    assert!(
        peer.call(&server.target, Request::Status, TEST_TIMEOUT)
            .await
            .is_ok()
    );
    assert_eq!(server.counters.counts().rejected, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn server_requires_node_credentials() {
    let pki = Pki::new();
    let gateway = ServerTls::new(&pki.credentials(Role::Gateway, "gateway-1"));
    assert!(matches!(gateway, Err(server::Error::Tls(_))));
    let server_tls =
        ServerTls::new(&pki.credentials(Role::Node, "node-1")).expect("node credentials");
    assert!(
        server_tls
            .reload(&pki.credentials(Role::Node, "node-1"))
            .is_ok()
    );
    assert!(
        server_tls
            .reload(&pki.credentials(Role::Operator, "operator-1"))
            .is_err()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn client_credentials_can_be_reloaded() {
    let pki = Pki::new();
    let server = start_server(&pki).await;
    let peer = pki.peer(Role::Auditor, "someone");
    let is_denied = async || {
        peer.call(
            &server.target,
            Request::Raft(Vec::new().into()),
            TEST_TIMEOUT,
        )
        .await
        .is_err_and(|error| error.is_denial())
    };
    assert!(is_denied().await);
    peer.reload(pki.credentials(Role::Node, "someone"));
    assert!(!is_denied().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn health_and_reflection_are_open_to_every_role() {
    let pki = Pki::new();
    let server = start_server(&pki).await;
    let peer = pki.peer(Role::Auditor, "someone");
    let (channel, origin) = peer.channel(&server.target).expect("a channel");
    let mut health = HealthClient::with_origin(channel.clone(), origin.clone());
    let reply = health
        .check(HealthCheckRequest {
            service: String::new(),
        })
        .await
        .expect("the call succeeds")
        .into_inner();
    assert_eq!(reply.status, 1, "SERVING");

    let mut reflection = ServerReflectionClient::with_origin(channel, origin);
    let request = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(MessageRequest::ListServices(String::new())),
    };
    let mut replies = reflection
        .server_reflection_info(futures::stream::iter([request]))
        .await
        .expect("the call succeeds")
        .into_inner();
    let reply = replies
        .message()
        .await
        .expect("the stream is readable")
        .expect("one reply");
    let Some(MessageResponse::ListServicesResponse(list)) = reply.message_response else {
        panic!("expected a list of services")
    };
    let names: Vec<String> = list
        .service
        .into_iter()
        .map(|service| service.name)
        .collect();
    for expected in [
        "pacsvault.internal.v1.Archive",
        "pacsvault.admin.v1.Admin",
        "pacsvault.internal.v1.Shards",
        "grpc.health.v1.Health",
    ] {
        assert!(
            names.iter().any(|name| name == expected),
            "{expected} is not among {names:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ca_rotation_closes_only_untrusted_connections() {
    let old = Pki::new();
    let dir = tempfile::tempdir().expect("a directory");
    let new = Pki(old
        .0
        .create_successor(dir.path(), crate::support::now())
        .expect("create the new CA"));
    let both_authorities = format!("{}{}", new.0.certificate_pem(), old.0.certificate_pem());
    let issue = |issuer: &Pki, name: &str, ca: &str| {
        let pem = issuer.pem(Role::Node, name);
        let loaded = Credentials::from_pem(
            ca,
            &pem.certificate_pem,
            &pem.key_pem,
            crate::support::now(),
        );
        Arc::new(loaded.expect("valid credentials"))
    };
    let server = start_server(&old).await;
    let call_status = async |peer: &TonicPeer| {
        peer.call(&server.target, Request::Status, TEST_TIMEOUT)
            .await
            .map(drop)
    };
    let migrated = old.peer(Role::Node, "node-2");
    let unmigrated = old.peer(Role::Node, "node-3");
    assert!(call_status(&migrated).await.is_ok() && call_status(&unmigrated).await.is_ok());

    // Step 1: the server and the migrating peer trust both authorities.
    server
        .tls
        .reload(&issue(&old, "node-1", &both_authorities))
        .expect("node credentials");
    migrated.reload(issue(&old, "node-2", &both_authorities));
    assert!(call_status(&migrated).await.is_ok() && call_status(&unmigrated).await.is_ok());
    // Step 2: they switch to certificates from the new authority, one at a time.
    migrated.reload(issue(&new, "node-2", &both_authorities));
    assert!(call_status(&migrated).await.is_ok() && call_status(&unmigrated).await.is_ok());
    server
        .tls
        .reload(&issue(&new, "node-1", &both_authorities))
        .expect("node credentials");
    assert!(call_status(&migrated).await.is_ok());
    assert!(
        call_status(&unmigrated).await.is_ok(),
        "the connection stays open although the peer does not trust the new certificate"
    );
    // Step 3: the server stops trusting the old authority, even on open connections.
    server
        .tls
        .reload(&issue(&new, "node-1", new.0.certificate_pem()))
        .expect("node credentials");
    // The count of failed connections would also include those that the migrated peer has dropped.
    let closed = async { while call_status(&unmigrated).await.is_ok() {} };
    tokio::time::timeout(TEST_TIMEOUT, closed)
        .await
        .expect("the connection of the unmigrated peer closes");
    assert!(call_status(&unmigrated).await.is_err());
    assert!(call_status(&migrated).await.is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_request_with_unknown_principal_is_denied() {
    let pki = Pki::new();
    let echo = Arc::new(EchoService::default());
    let server = TestServer::start(&pki, "node-1", echo.clone(), None).await;
    let node = pki.peer(Role::Node, "node-2");
    let (channel, origin) = node.channel(&server.target).expect("a channel");
    let mut admin = AdminClient::with_origin(channel, origin);
    let forwarded = |principal: &str| {
        let mut request = tonic::Request::new(v1::HealthRequest {});
        request.metadata_mut().insert(
            "pacsvault-principal",
            principal.parse().expect("a valid header value"),
        );
        request
    };
    for principal in ["courier%2Fnightly", "backup%2FNo+Name", "backup", ""] {
        let status = admin
            .health(forwarded(principal))
            .await
            .expect_err(principal);
        assert_eq!(status.code(), tonic::Code::PermissionDenied, "{principal}");
    }
    assert!(
        echo.requests.lock().is_empty(),
        "no request may reach the service"
    );
    admin
        .health(forwarded("backup%2Fnightly"))
        .await
        .expect("the principal is valid");
}
