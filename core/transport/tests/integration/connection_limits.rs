//! Tests that one client cannot exhaust the connection limits of a server for other clients.

use std::sync::Arc;

use crate::support::{EchoService, Pki, TEST_TIMEOUT, TestServer};
use pacsvault_ports::peer::{Class, Peer, Request};
use pacsvault_security::Role;
use pacsvault_transport::{Server, ServerTls, TonicPeer, limits};
use tokio::net::TcpStream;

#[tokio::test(flavor = "multi_thread")]
async fn stalled_handshakes_do_not_block_authenticated_peers() {
    let pki = Pki::new();
    let server = TestServer::start(&pki, "node-1", Arc::new(EchoService::default()), None).await;
    let mut stalled = Vec::new();
    for _ in 0..limits::HANDSHAKES_MAX + 50 {
        stalled.push(
            TcpStream::connect(&server.target.address)
                .await
                .expect("connect to the server"),
        );
    }
    // A connection attempt times out after one second and can be queued behind the stalled
    // connections, so retry it.
    let peer = pki.peer(Role::Node, "node-2");
    let connect = async {
        while peer
            .call(&server.target, Request::Status, TEST_TIMEOUT)
            .await
            .is_err()
        {}
    };
    tokio::time::timeout(TEST_TIMEOUT, connect)
        .await
        .expect("the node connects despite the stalled handshakes");
    assert!(
        server.counters.counts().rejected > 0,
        "the oldest handshakes must be evicted"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn excess_connection_gets_a_retryable_error() {
    let pki = Pki::new();
    let tls = ServerTls::new(&pki.credentials(Role::Node, "node-1")).expect("node credentials");
    let server = Server::new(tls.clone(), Arc::new(EchoService::default()), None)
        .expect("create the server")
        .with_connection_limit(4);
    let server = TestServer::serve(server, tls, "node-1", "127.0.0.1:0").await;
    let credentials = pki.credentials(Role::Gateway, "gateway-1");
    let gateways = [(); 3].map(|()| TonicPeer::new(credentials.clone()));
    let call_status = async |peer: &TonicPeer| {
        peer.call(&server.target, Request::Status, TEST_TIMEOUT)
            .await
    };
    assert!(call_status(&gateways[0]).await.is_ok() && call_status(&gateways[1]).await.is_ok());
    let error = call_status(&gateways[2])
        .await
        .expect_err("the gateway has two connections and only one is free");
    assert!(
        matches!(error.class, Class::Exhausted | Class::Retry),
        "{error:?}"
    );
    assert!(
        call_status(&pki.peer(Role::Node, "node-2")).await.is_ok(),
        "a connection must be reserved for nodes"
    );
}
