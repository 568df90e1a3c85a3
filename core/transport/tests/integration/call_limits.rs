//! Tests that the calls of one client cannot disrupt those of others, and that a certificate stops
//! working when it expires or is revoked.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt, stream};
use pacsvault_model::ids::WallMillis;
use pacsvault_ports::{
    peer::{Class, ErrorCode, Peer, Request, RequestError, TransferLeader},
    trace_context::{Actor, TraceContext},
};
use pacsvault_security::{Credentials, Role, identity::key_digest, pki::CertificateRequest, tls};
use pacsvault_transport::{TonicPeer, limits, thin::Channel};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{sleep, timeout},
};
use tokio_rustls::TlsConnector;
use tonic::Code;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use tonic_reflection::pb::v1::{
    ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
    server_reflection_request::MessageRequest,
};

use crate::support::{EchoService, FAILING_NODE, Pki, TEST_TIMEOUT, TestServer, now};

const DAY_MS: u64 = 86_400_000;

struct Fixture {
    pki: Pki,
    echo: Arc<EchoService>,
    server: TestServer,
}

impl Fixture {
    async fn start() -> Self {
        let pki = Pki::new();
        let echo = Arc::new(EchoService::default());
        let server = TestServer::start(&pki, "node-1", echo.clone(), None).await;
        Self { pki, echo, server }
    }

    async fn call_status(&self, peer: &TonicPeer) -> Result<(), RequestError> {
        peer.call(&self.server.target, Request::Status, TEST_TIMEOUT)
            .await
            .map(drop)
    }

    fn health_client(&self, peer: &TonicPeer) -> HealthClient<Channel> {
        let (channel, origin) = peer.channel(&self.server.target).expect("a channel");
        HealthClient::with_origin(channel, origin)
    }

    /// Returns the credentials of a gateway that expire at `expires_at`.
    fn expiring_credentials(&self, expires_at: WallMillis) -> Arc<Credentials> {
        let issued_at = WallMillis(expires_at.0 - DAY_MS);
        let request = CertificateRequest {
            role: Role::Gateway,
            name: "gateway-1",
            hosts: &[],
            now: issued_at,
            days: 1,
        };
        let pem = self.pki.0.certify(&request).expect("a valid request");
        let ca = self.pki.0.certificate_pem();
        let loaded = Credentials::from_pem(ca, &pem.certificate_pem, &pem.key_pem, issued_at);
        Arc::new(loaded.expect("valid credentials"))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_metadata_fails_only_its_own_request() {
    let fixture = Fixture::start().await;
    let peer = fixture.pki.peer(Role::Gateway, "gateway-1");
    let call_with_token = async |token_bytes: usize| {
        let actor = Actor {
            token: "a".repeat(token_bytes),
            ..Actor::default()
        };
        let context = TraceContext::default().with_actor(Some(actor));
        context.attach(fixture.call_status(&peer)).await
    };
    for token_bytes in [12 << 10, limits::METADATA_BYTES_MAX - 512] {
        call_with_token(token_bytes).await.expect("the token fits");
    }
    let accepted = fixture.server.counters.counts().accepted;
    for token_bytes in [limits::METADATA_BYTES_MAX, 1 << 20] {
        let error = call_with_token(token_bytes)
            .await
            .expect_err("the token is too large");
        assert_eq!(
            (error.class, error.code),
            (Class::Reject, ErrorCode::RequestTooLarge)
        );
    }
    fixture.call_status(&peer).await.expect("the call succeeds");
    assert_eq!(
        fixture.server.counters.counts().accepted,
        accepted,
        "the connection stays open"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_error_message_is_truncated() {
    let fixture = Fixture::start().await;
    let error = RequestError {
        class: Class::Reject,
        code: ErrorCode::InvalidArgument,
        message: "€".repeat(100_000),
    };
    *fixture.echo.error.lock() = Some(error);
    let request = Request::TransferLeader(TransferLeader { to: FAILING_NODE });
    let received = fixture
        .pki
        .peer(Role::Operator, "operator-1")
        .call(&fixture.server.target, request, TEST_TIMEOUT)
        .await
        .expect_err("the service returns the error");
    assert_eq!(received.code, ErrorCode::InvalidArgument);
    assert!(received.message.starts_with("€€€"));
    assert!(received.message.len() <= pacsvault_model::text::MESSAGE_TEXT_BYTES_MAX);
}

#[tokio::test(flavor = "multi_thread")]
async fn large_health_check_is_rejected() {
    let fixture = Fixture::start().await;
    let peer = fixture.pki.peer(Role::Auditor, "someone");
    let request = HealthCheckRequest {
        service: "a".repeat(limits::SMALL_REQUEST_BYTES_MAX),
    };
    let status = fixture
        .health_client(&peer)
        .check(request)
        .await
        .expect_err("too large");
    assert_eq!(status.code(), Code::OutOfRange, "{status}");
}

/// The two certificates have the same name, like those of a removed node and its replacement.
#[tokio::test(flavor = "multi_thread")]
async fn open_reflection_streams_use_only_the_share_of_their_key() {
    let fixture = Fixture::start().await;
    let attacker = fixture.pki.peer(Role::Node, "node-2");
    let (channel, origin) = attacker.channel(&fixture.server.target).expect("a channel");
    let mut reflection = ServerReflectionClient::with_origin(channel, origin);
    let mut open_streams = Vec::new();
    let status = loop {
        let request = ServerReflectionRequest {
            host: String::new(),
            message_request: Some(MessageRequest::ListServices(String::new())),
        };
        let requests = stream::iter([request]).chain(stream::pending());
        match reflection.server_reflection_info(requests).await {
            Ok(response) => open_streams.push(response),
            Err(status) => break status,
        }
        assert!(open_streams.len() < limits::UNRESTRICTED_CALLS_MAX);
    };
    assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
    let other = fixture.pki.peer(Role::Node, "node-2");
    fixture
        .health_client(&other)
        .check(HealthCheckRequest::default())
        .await
        .expect("another key has its own share");
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_key_is_rejected_before_its_request_is_received() {
    let fixture = Fixture::start().await;
    let credentials = fixture.pki.credentials(Role::Node, "node-2");
    let key = key_digest(credentials.chain()).expect("a valid certificate");
    *fixture.echo.revoked_key.lock() = Some(key);
    let peer = TonicPeer::new(credentials);
    let error = fixture
        .call_status(&peer)
        .await
        .expect_err("the key is revoked");
    assert_eq!(error.code, ErrorCode::PermissionDenied);
    assert!(fixture.echo.requests.lock().is_empty());
    let status = fixture
        .health_client(&peer)
        .check(HealthCheckRequest::default())
        .await
        .expect_err("the key is revoked");
    assert_eq!(status.code(), Code::PermissionDenied);
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_key_cannot_take_the_connections_of_its_replacement() {
    let fixture = Fixture::start().await;
    let credentials = fixture.pki.credentials(Role::Node, "node-2");
    let key = key_digest(credentials.chain()).expect("a valid certificate");
    *fixture.echo.revoked_key.lock() = Some(key);
    let mut connected = Vec::new();
    for _ in 0..limits::REVOKED_CONNECTIONS_MAX + 4 {
        let peer = TonicPeer::new(credentials.clone());
        let error = fixture
            .call_status(&peer)
            .await
            .expect_err("the key is revoked");
        if error.code == ErrorCode::PermissionDenied {
            connected.push(peer);
        }
    }
    assert!(connected.len() <= limits::REVOKED_CONNECTIONS_MAX);
    let replacement = fixture.pki.peer(Role::Node, "node-2");
    fixture
        .call_status(&replacement)
        .await
        .expect("the replacement has another key");
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_certificate_is_rejected_on_an_open_connection() {
    let fixture = Fixture::start().await;
    // On a slow machine, the certificate can expire before the connection is open.
    let mut lifetime_ms = 2_000;
    let (peer, expires_at) = loop {
        let expires_at = WallMillis(now().0 + lifetime_ms);
        let peer = TonicPeer::new(fixture.expiring_credentials(expires_at));
        match fixture.call_status(&peer).await {
            Ok(()) => break (peer, expires_at),
            Err(error) => assert!(lifetime_ms < 60_000, "{error}"),
        }
        lifetime_ms *= 2;
    };
    // Certificate times have a resolution of one second.
    while now().0 <= expires_at.0 + 1_000 {
        sleep(Duration::from_millis(100)).await;
    }
    let error = fixture
        .call_status(&peer)
        .await
        .expect_err("the certificate has expired");
    assert_eq!(error.class, Class::Retry, "{error}");
    peer.reload(fixture.pki.credentials(Role::Gateway, "gateway-1"));
    fixture
        .call_status(&peer)
        .await
        .expect("the renewed certificate is valid");
}

/// A busy server reads the cancellations of many hedged reads together with their requests.
#[tokio::test(flavor = "multi_thread")]
async fn burst_of_cancellations_keeps_the_connection_open() {
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const GOAWAY: u8 = 7;
    const END_STREAM: u8 = 1;
    const END_HEADERS: u8 = 4;
    const CANCEL: [u8; 4] = [0, 0, 0, 8];
    /// `POST`, `https` and `/` in the static table of HPACK.
    const REQUEST: [u8; 3] = [0x83, 0x87, 0x84];
    const LAST_STREAM: u32 = 2_001;
    let frame = |kind: u8, flags: u8, stream_id: u32, payload: &[u8]| {
        let len = u8::try_from(payload.len()).expect("a short payload");
        [
            &[0, 0, len, kind, flags][..],
            &stream_id.to_be_bytes(),
            payload,
        ]
        .concat()
    };
    let mut burst = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    burst.extend(frame(SETTINGS, 0, 0, &[]));
    for stream_id in (1..LAST_STREAM).step_by(2) {
        burst.extend(frame(HEADERS, END_HEADERS, stream_id, &REQUEST));
        burst.extend(frame(RST_STREAM, 0, stream_id, &CANCEL));
    }
    burst.extend(frame(
        HEADERS,
        END_HEADERS | END_STREAM,
        LAST_STREAM,
        &REQUEST,
    ));

    let fixture = Fixture::start().await;
    let credentials = fixture.pki.credentials(Role::Gateway, "gateway-1");
    let config = tls::client_config(&credentials, None).expect("valid credentials");
    let socket = TcpStream::connect(&fixture.server.target.address)
        .await
        .expect("connect to the server");
    let name = tls::SERVER_NAME.try_into().expect("a name");
    let mut stream = TlsConnector::from(config)
        .connect(name, socket)
        .await
        .expect("the handshake succeeds");
    stream.write_all(&burst).await.expect("the write succeeds");
    stream.flush().await.expect("the write succeeds");
    let read_last_response = async {
        loop {
            let [len @ .., kind] = stream.read_u32().await.expect("a frame").to_be_bytes();
            let _flags = stream.read_u8().await.expect("a frame");
            let stream_id = stream.read_u32().await.expect("a frame");
            let mut payload = vec![0; u32::from_be_bytes([0, len[0], len[1], len[2]]) as usize];
            stream.read_exact(&mut payload).await.expect("a frame");
            assert_ne!(kind, GOAWAY, "{}", payload.escape_ascii());
            if kind == HEADERS && stream_id == LAST_STREAM {
                break;
            }
        }
    };
    timeout(TEST_TIMEOUT, read_last_response)
        .await
        .expect("the server responds");
}
