//! Whoever keeps what is shared, keeps it for a while and from himself alone.

use std::sync::Arc;

use crate::support::{Echo, PATIENCE, Pki, Running};
use pacsvault_ports::peer::{Class, Peer, Request};
use pacsvault_security::Role;
use pacsvault_transport::{Server, ServerTls, TonicPeer, limits};
use tokio::net::TcpStream;

#[tokio::test(flavor = "multi_thread")]
async fn silent_strangers_keep_nobody_out() {
    let pki = Pki::new();
    let server = Running::start(&pki, "node-1", Arc::new(Echo::default()), None).await;
    let mut silent = Vec::new();
    for _ in 0..limits::HANDSHAKES_MAX + 50 {
        silent.push(TcpStream::connect(&server.target.address).await.expect("connects"));
    }
    // A dial has a second, and may wait behind all of them for that long.
    let peer = pki.peer(Role::Node, "node-2");
    let let_in = async { while peer.call(&server.target, Request::Status, PATIENCE).await.is_err() {} };
    tokio::time::timeout(PATIENCE, let_in).await.expect("is let in beside them");
    assert!(server.counters.counts().refused > 0, "the oldest have lost their places");
}

#[tokio::test(flavor = "multi_thread")]
async fn who_has_too_many_connections_is_told_that_nothing_was_done() {
    let pki = Pki::new();
    let tls = ServerTls::new(&pki.credentials(Role::Node, "node-1")).expect("a node's");
    let server = Server::new(tls.clone(), Arc::new(Echo::default()), None).expect("builds").at_most(4);
    let server = Running::serve(server, tls, "node-1", "127.0.0.1:0").await;
    let gateways = [(); 3].map(|()| pki.peer(Role::Gateway, "gateway-1"));
    let asks = async |peer: &TonicPeer| peer.call(&server.target, Request::Status, PATIENCE).await;
    assert!(asks(&gateways[0]).await.is_ok() && asks(&gateways[1]).await.is_ok());
    let refused = asks(&gateways[2]).await.expect_err("two are in use, and one is left");
    assert!(matches!(refused.class, Class::Exhausted | Class::Retry), "{refused:?}");
    assert!(asks(&pki.peer(Role::Node, "node-2")).await.is_ok(), "there is room for nodes");
}
