//! Tests that the timeout of a call measures lack of progress.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pacsvault_ports::peer::{
    ErrorCode, Peer, Reply, Request, RequestError, Target, TransferLeader,
};
use pacsvault_security::Role;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy},
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};

use crate::support::{EchoService, Pki, TEST_TIMEOUT, TestServer, UNRESPONSIVE_NODE, put_shard};

const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// The proxy forwards one chunk of the request per pause, so a shard of 4 MiB takes 13 seconds.
/// That is longer than both the idle timeout and the keepalive timeout.
const CHUNK_BYTES: usize = 16 << 10;
const CHUNK_PAUSE: Duration = Duration::from_millis(50);

/// Writes a shard through a slow proxy that stops forwarding after `chunks_max` chunks.
async fn put_through_proxy(chunks_max: usize) -> Result<Reply, RequestError> {
    let pki = Pki::new();
    let server = TestServer::start(&pki, "node-1", Arc::new(EchoService::default()), None).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let target = Target {
        address: listener.local_addr().expect("bound").to_string(),
        ..server.target.clone()
    };
    let proxy = async {
        let (mut from_client, mut to_client) = listener.accept().await?.0.into_split();
        let (mut from_server, mut to_server) = TcpStream::connect(&server.target.address)
            .await?
            .into_split();
        tokio::spawn(async move { copy(&mut from_server, &mut to_client).await });
        let mut chunk = vec![0; CHUNK_BYTES];
        for _ in 0..chunks_max {
            let len_bytes = from_client.read(&mut chunk).await?;
            to_server.write_all(&chunk[..len_bytes]).await?;
            sleep(CHUNK_PAUSE).await;
        }
        sleep(TEST_TIMEOUT).await;
        Ok::<(), std::io::Error>(())
    };
    let peer = pki.peer(Role::Node, "node-2");
    let request = put_shard(Bytes::from(vec![7; 4 << 20]));
    tokio::select! {
        result = peer.call(&target, request, IDLE_TIMEOUT) => result,
        result = proxy => panic!("the proxy ended before the call: {result:?}"),
    }
}

/// A fixed deadline for each shard would fail every large transfer over a slow link.
#[tokio::test]
async fn slow_request_succeeds_while_it_makes_progress() {
    put_through_proxy(usize::MAX)
        .await
        .expect("the shard arrives");
}

#[tokio::test]
async fn request_that_stops_making_progress_times_out() {
    let error = put_through_proxy(10).await.expect_err("the link is dead");
    assert_eq!(error.code, ErrorCode::Timeout, "{error}");
}

#[tokio::test]
async fn progress_of_other_calls_does_not_hide_a_stalled_handler() {
    let pki = Pki::new();
    let server = TestServer::start(&pki, "node-1", Arc::new(EchoService::default()), None).await;
    let peer = pki.peer(Role::Operator, "alice");
    let other_calls = async {
        while peer
            .call(&server.target, Request::Status, TEST_TIMEOUT)
            .await
            .is_ok()
        {
            sleep(CHUNK_PAUSE).await;
        }
    };
    let request = Request::TransferLeader(TransferLeader {
        to: UNRESPONSIVE_NODE,
    });
    let error = tokio::select! {
        result = peer.call(&server.target, request, IDLE_TIMEOUT) => result.expect_err("no reply"),
        _ = timeout(TEST_TIMEOUT, other_calls) => panic!("the call did not time out"),
    };
    assert_eq!(error.code, ErrorCode::Timeout, "{error}");
}
