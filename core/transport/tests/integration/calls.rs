//! Tests calls over real sockets and TLS. Requests must arrive unchanged, and every call must end
//! as the `Peer` trait specifies.

use std::{
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, future::join_all, stream};
use pacsvault_model::{
    catalog::{Command, Outcome, command::JoinNode},
    ids::{Digest, Incarnation, LogIndex, NodeId, ShardIndex, VersionNumber, VolumeId},
    layout::{Roles, VolumeState},
    limits::MESSAGE_BYTES_MAX,
    origin::{Origin, RequestId},
    wire::{Proposal, v1},
};
use pacsvault_ports::peer::{
    Class, ErrorCode, Freshness, GetShard, GetShards, JoinResult, List, ListScope, Lookup,
    LookupResult, Peer, Principal, Reply, Request, RequestError, Target, TransferLeader,
};
use pacsvault_proto::internal::v1::shards_client::ShardsClient;
use pacsvault_security::Role;
use pacsvault_transport::{TonicPeer, check_source};
use tokio::net::TcpListener;
use tonic::Code;
use tonic_types::StatusExt;

use crate::support::{
    EchoService, FAILING_NODE, Pki, TEST_TIMEOUT, TestServer, UNRESPONSIVE_NODE, put_shard,
    shard_header, status,
};

struct Fixture {
    pki: Pki,
    echo: Arc<EchoService>,
    server: TestServer,
    peer: TonicPeer,
    operator: TonicPeer,
}

async fn start_fixture() -> Fixture {
    let pki = Pki::new();
    let echo = Arc::new(EchoService::default());
    let server = TestServer::start(&pki, "node-1", echo.clone(), None).await;
    let peer = pki.peer(Role::Node, "node-2");
    let operator = pki.peer(Role::Operator, "alice");
    Fixture {
        pki,
        echo,
        server,
        peer,
        operator,
    }
}

impl Fixture {
    /// Returns the node's client if a node can send `request`, and the operator's otherwise.
    fn peer_for(&self, request: &Request) -> &TonicPeer {
        if request.method().spec().roles.allows(Role::Node) {
            &self.peer
        } else {
            &self.operator
        }
    }

    async fn call(&self, request: Request) -> Result<Reply, RequestError> {
        self.peer_for(&request)
            .call(&self.server.target, request, TEST_TIMEOUT)
            .await
    }

    fn pop_request(&self) -> Request {
        self.echo.requests.lock().pop().expect("a request arrived")
    }
}

fn proposal(commands: Vec<Command>) -> Request {
    let origin = Origin::new(Principal::Operator("alice".to_owned()), RequestId::new(1));
    Request::Propose(Proposal::new(origin, commands))
}

#[tokio::test(flavor = "multi_thread")]
async fn shards_of_any_size_travel_unchanged() {
    let fixture = start_fixture().await;
    for len in [1_usize, 900, 1_100, 128 << 10, (1 << 20) + 17, 16 << 20] {
        let data: Bytes = (0..len)
            .map(|index| u8::try_from(index % 251).expect("small"))
            .collect();
        let reply = fixture
            .call(put_shard(data.clone()))
            .await
            .expect("the write succeeds");
        let Reply::PutShard(durable) = reply else {
            panic!("expected a PutShard response")
        };
        assert_eq!(durable.digest, Digest::of(&data), "{len}");
        let Request::PutShard(put) = fixture.pop_request() else {
            panic!("expected a PutShard request")
        };
        assert_eq!(put.header, shard_header(len as u64));
        let get = GetShard {
            volume: VolumeId([9; 16]),
            id: durable.id,
            offset_bytes: 65_536,
            len_bytes: len as u64,
            background: false,
            relay: false,
            permit: Bytes::new(),
        };
        let Reply::GetShard(shard) = fixture
            .call(Request::GetShard(get))
            .await
            .expect("the read succeeds")
        else {
            panic!("expected a GetShard response")
        };
        assert_eq!((shard.offset_bytes, shard.data.len()), (65_536, len));
        assert_eq!(shard.header.id.shard, ShardIndex(5));
    }
    assert_eq!(
        fixture.echo.callers.lock()[0],
        Principal::Node("node-2".parse().expect("a name"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn batched_reads_have_their_own_results() {
    let fixture = start_fixture().await;
    let error = RequestError::new(Class::Corrupt, ErrorCode::ShardCorrupt, "damaged");
    *fixture.echo.error.lock() = Some(error.clone());
    let get = |len_bytes| GetShard {
        volume: VolumeId([9; 16]),
        id: shard_header(1).id,
        offset_bytes: 0,
        len_bytes,
        background: false,
        relay: false,
        permit: Bytes::new(),
    };
    let read = async |len_bytes| match fixture.call(Request::GetShard(get(len_bytes))).await? {
        Reply::GetShard(shard) => Ok::<_, RequestError>(shard.data.len() as u64),
        _ => panic!("expected a GetShard response"),
    };
    // The reads exceed each limit of a batch.
    let lengths = Vec::from_iter((0..100).chain(200_000..200_010));
    let results = join_all(lengths.iter().copied().map(read)).await;
    assert_eq!(results[0], Err(error));
    assert!(
        results
            .into_iter()
            .flatten()
            .eq(lengths[1..].iter().copied())
    );
    // Only the failed read of a batch is repeated.
    assert_eq!(fixture.echo.requests.lock().len(), lengths.len() + 1);

    let mut canceled = Box::pin(read(1));
    let mut joined = Box::pin(read(2));
    assert!(canceled.as_mut().now_or_never().is_none() && joined.as_mut().now_or_never().is_none());
    drop(canceled);
    assert_eq!(joined.await, Ok(2));

    let too_large = Request::GetShards(GetShards(vec![get(u64::MAX); 2]));
    let error = fixture.call(too_large).await.expect_err("it is rejected");
    assert_eq!(error.code, ErrorCode::InvalidArgument);
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_use_only_the_source_address() {
    let fixture = start_fixture().await;
    let source = IpAddr::from([127, 20, 0, 9]);
    let peer = |source| {
        TonicPeer::with_source(Some(source), fixture.pki.credentials(Role::Node, "node-2"))
    };
    let bound_peer = peer(source);
    // Calls succeed from the configured source address.
    assert!(matches!(
        bound_peer
            .call(&fixture.server.target, Request::Status, TEST_TIMEOUT)
            .await,
        Ok(Reply::Status(_))
    ));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound").to_string();
    let target = Target {
        address: format!("localhost:{}", listener.local_addr().expect("bound").port()),
        name: None,
    };
    let call = async {
        let error = bound_peer
            .call(&target, Request::Status, Duration::from_secs(2))
            .await
            .expect_err("the listener does not speak TLS");
        assert_eq!(error.class, Class::Retry, "{error}");
    };
    let (remote_address, ()) = tokio::join!(
        async { listener.accept().await.expect("the client connects").1 },
        call
    );
    assert_eq!(remote_address.ip(), source);

    for (source, expected) in [
        // The first address is reserved for documentation and is not local. The second has the
        // wrong address family.
        (IpAddr::from([203, 0, 113, 9]), "from 203.0.113.9"),
        (
            IpAddr::from([0, 0, 0, 0, 0, 0, 0, 1]),
            "has no IPv6 address",
        ),
    ] {
        let target = Target {
            address: address.clone(),
            name: None,
        };
        let error = peer(source)
            .call(&target, Request::Status, TEST_TIMEOUT)
            .await
            .expect_err("the source address is unusable");
        assert_eq!(
            (error.class, error.code),
            (Class::Retry, ErrorCode::NodeUnreachable),
            "{error}"
        );
        assert!(error.message.contains(expected), "{error}");
    }
    assert!(check_source(source).is_ok());
    let message =
        check_source(IpAddr::from([203, 0, 113, 9])).expect_err("the address is not local");
    assert!(
        message.contains("not an address of this machine"),
        "{message}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn catalog_and_consensus_requests_arrive_as_sent() {
    let fixture = start_fixture().await;
    let key = "main/1.2.3/1.2.4/1.2.5".parse().expect("a key");
    let lookup = Lookup {
        key,
        version: Some(VersionNumber(3)),
        freshness: Freshness::AtLeast(LogIndex(77)),
    };
    let reply = fixture
        .call(Request::Lookup(lookup.clone()))
        .await
        .expect("the call succeeds");
    assert!(matches!(
        reply,
        Reply::Lookup(LookupResult {
            committed: None,
            applied: LogIndex(12)
        })
    ));
    assert_eq!(
        format!("{:?}", fixture.pop_request()),
        format!("{:?}", Request::Lookup(lookup))
    );

    let list = List {
        tenant: "main".parse().expect("a tenant"),
        scope: ListScope::Series(
            "1.2.3".parse().expect("a UID"),
            "1.2.4".parse().expect("a UID"),
        ),
        page_token: vec![1, 2, 3],
        rows_max: 17,
        freshness: Freshness::Linearizable,
    };
    let Reply::List(page) = fixture
        .call(Request::List(list.clone()))
        .await
        .expect("the call succeeds")
    else {
        panic!("expected a List response")
    };
    assert_eq!(
        (page.collections[0].objects, page.next_page_token),
        (2, vec![1, 2, 3])
    );
    assert_eq!(
        format!("{:?}", fixture.pop_request()),
        format!("{:?}", Request::List(list))
    );

    let fence = Command::SetVolumeState {
        volume: VolumeId([9; 16]),
        state: VolumeState::Fenced,
    };
    let Reply::Propose(outcomes) = fixture
        .call(proposal(vec![fence; 3]))
        .await
        .expect("the call succeeds")
    else {
        panic!("expected a Propose response")
    };
    assert_eq!(outcomes, vec![Outcome::Done; 3]);

    let message = Bytes::from(vec![5; 300_000]);
    let Reply::Raft(echoed) = fixture
        .call(Request::Raft(message.clone()))
        .await
        .expect("the call succeeds")
    else {
        panic!("expected a Raft response")
    };
    assert_eq!(echoed, message);
    let Reply::Status(echoed) = fixture
        .call(Request::Status)
        .await
        .expect("the call succeeds")
    else {
        panic!("expected a Status response")
    };
    assert_eq!(*echoed, status());
    let reply = fixture.call(Request::SnapshotRead(v1::SnapshotReadRequest {
        id: "s".into(),
        name: "f".into(),
        offset_bytes: 1,
        len_bytes: 2,
    }));
    assert!(
        matches!(reply.await.expect("the call succeeds"), Reply::SnapshotRead(bytes) if bytes == "f")
    );
    assert!(matches!(
        fixture
            .call(Request::TransferLeader(TransferLeader { to: NodeId(3) }))
            .await
            .expect("the call succeeds"),
        Reply::TransferLeader(_)
    ));

    let join = JoinNode {
        name: "node-2".parse().expect("a name"),
        incarnation: Incarnation([4; 16]),
        site: "site-b".parse().expect("a name"),
        address: "10.0.0.2:7400".to_owned(),
        roles: Roles {
            storage: true,
            voter: false,
            object_store: false,
        },
        volumes: vec![(VolumeId([1; 16]), 1 << 40)],
        version: 1,
        key: None,
    };
    let Reply::Join(JoinResult { incarnation, .. }) = fixture
        .call(Request::Join(join))
        .await
        .expect("the call succeeds")
    else {
        panic!("expected a Join response")
    };
    assert_eq!(incarnation, Incarnation([4; 16]));
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_arrive_unchanged() {
    let fixture = start_fixture().await;
    for class in [
        Class::Retry,
        Class::Unknown,
        Class::Reject,
        Class::NotFound,
        Class::Corrupt,
        Class::Exhausted,
        Class::Bug,
    ] {
        let error = RequestError::new(
            class,
            ErrorCode::VolumeFull,
            "volume 7 is full (97 %): add a disk — größer",
        );
        *fixture.echo.error.lock() = Some(error.clone());
        let received = fixture
            .call(Request::TransferLeader(TransferLeader { to: FAILING_NODE }))
            .await
            .expect_err("the service returns the error");
        assert_eq!(received, error);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn timeout_has_unknown_outcome_unless_request_is_read_only() {
    let fixture = start_fixture().await;
    let started_at = Instant::now();
    for (request, class) in [
        (
            Request::TransferLeader(TransferLeader {
                to: UNRESPONSIVE_NODE,
            }),
            Class::Unknown,
        ),
        (Request::ReadIndex, Class::Retry),
    ] {
        let call = fixture.peer_for(&request).call(
            &fixture.server.target,
            request,
            Duration::from_millis(300),
        );
        let error = call.await.expect_err("the service never responds");
        assert_eq!(error.class, class, "{error}");
    }
    assert!(started_at.elapsed() < TEST_TIMEOUT / 2);
    // The connection is still usable.
    assert!(
        fixture
            .call(Request::Raft(Bytes::from_static(b"x")))
            .await
            .is_ok()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn client_reconnects_after_server_restart() {
    let Fixture {
        pki,
        echo,
        server,
        peer,
        ..
    } = start_fixture().await;
    let target = server.target.clone();
    assert!(
        peer.call(&target, Request::Status, TEST_TIMEOUT)
            .await
            .is_ok()
    );
    server.stop().await;
    let started_at = Instant::now();
    let error = peer
        .call(&target, Request::Status, TEST_TIMEOUT)
        .await
        .expect_err("the port is closed");
    assert_eq!(error.class, Class::Retry, "{error}");
    assert!(
        started_at.elapsed() < TEST_TIMEOUT / 2,
        "{:?}",
        started_at.elapsed()
    );
    let restarted = TestServer::start_at(&pki, "node-1", echo, None, &target.address).await;
    assert!(
        peer.call(&restarted.target, Request::Status, TEST_TIMEOUT)
            .await
            .is_ok()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_calls_share_one_connect_timeout() {
    let fixture = start_fixture().await;
    // This listener never accepts a connection, so the TLS handshake never completes.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let target = Target {
        address: listener.local_addr().expect("bound").to_string(),
        name: None,
    };
    let started_at = Instant::now();
    let calls = (0..40).map(|_| fixture.peer.call(&target, Request::Status, TEST_TIMEOUT));
    for result in futures::future::join_all(calls).await {
        assert_eq!(
            result.expect_err("the listener does not speak TLS").class,
            Class::Retry
        );
    }
    assert!(
        started_at.elapsed() < TEST_TIMEOUT / 2,
        "{:?}",
        started_at.elapsed()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn thousand_concurrent_calls_all_succeed() {
    let fixture = start_fixture().await;
    let correct_count = stream::iter(0..1000_u32)
        .map(|number| {
            let payload = Bytes::from(number.to_be_bytes().repeat(1_000));
            let request = if number % 2 == 0 {
                Request::Raft(payload.clone())
            } else {
                put_shard(payload.clone())
            };
            let call = fixture.call(request);
            async move {
                match call.await.expect("the call succeeds") {
                    Reply::Raft(echoed) => echoed == payload,
                    Reply::PutShard(durable) => durable.digest == Digest::of(&payload),
                    _ => false,
                }
            }
        })
        .buffer_unordered(1_000)
        .filter(|&is_correct| std::future::ready(is_correct))
        .count();
    assert_eq!(correct_count.await, 1_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_messages_are_rejected_without_closing_the_connection() {
    let fixture = start_fixture().await;
    let error = fixture
        .call(Request::Raft(Bytes::from(vec![0; MESSAGE_BYTES_MAX + 1])))
        .await
        .expect_err("too large");
    assert_eq!(
        (error.class, error.code),
        (Class::Reject, ErrorCode::RequestTooLarge)
    );

    // The server enforces the limit for a client that does not check it.
    let (channel, origin) = fixture
        .peer
        .channel(&fixture.server.target)
        .expect("a channel");
    let mut client =
        ShardsClient::with_origin(channel, origin).max_encoding_message_size(usize::MAX);
    let header = Some((&shard_header(4)).into());
    let valid = v1::PutShardRequest {
        volume: vec![9; 16].into(),
        header,
        repair: false,
        background: false,
        data: Bytes::from_static(b"data"),
    };
    let oversized = v1::PutShardRequest {
        data: vec![0; MESSAGE_BYTES_MAX].into(),
        ..valid.clone()
    };
    assert_eq!(
        client
            .put_shard(oversized)
            .await
            .expect_err("too large")
            .code(),
        Code::OutOfRange
    );

    for (malformed, field) in [
        (
            v1::PutShardRequest {
                volume: Bytes::from_static(b"short"),
                ..valid.clone()
            },
            "volume",
        ),
        (
            v1::PutShardRequest {
                header: None,
                ..valid.clone()
            },
            "header",
        ),
        (
            v1::PutShardRequest {
                data: Bytes::from_static(b"other length"),
                ..valid.clone()
            },
            "data",
        ),
    ] {
        let status = client.put_shard(malformed).await.expect_err("malformed");
        assert_eq!(status.code(), Code::InvalidArgument);
        let violations = status
            .get_error_details()
            .bad_request()
            .expect("details")
            .field_violations
            .clone();
        assert_eq!(violations[0].field, field);
    }
    // The generated client is compatible with our own framing.
    let reply = client
        .put_shard(valid)
        .await
        .expect("the write succeeds")
        .into_inner();
    assert_eq!(reply.digest, Digest::of(b"data").0.to_vec());
}

#[tokio::test(flavor = "multi_thread")]
async fn roles_are_limited_to_their_methods() {
    let fixture = start_fixture().await;
    let denied = [
        (Role::Gateway, Request::Raft(Bytes::new())),
        (
            Role::Gateway,
            Request::TransferLeader(TransferLeader { to: NodeId(1) }),
        ),
        (Role::Backup, put_shard(Bytes::from_static(b"x"))),
        (Role::Auditor, proposal(vec![Command::RetryQuarantined])),
    ];
    for (role, request) in denied {
        let peer = fixture.pki.peer(role, "someone");
        let error = peer
            .call(&fixture.server.target, request, TEST_TIMEOUT)
            .await
            .expect_err("the role is denied");
        assert_eq!(
            (error.class, error.code),
            (Class::Reject, ErrorCode::PermissionDenied),
            "{error}"
        );
        assert!(
            error.message.contains(&format!("{role}/someone")),
            "{error}"
        );
    }
    let fence = Command::SetVolumeState {
        volume: VolumeId([9; 16]),
        state: VolumeState::Fenced,
    };
    let gateway = fixture.pki.peer(Role::Gateway, "gateway-1");
    let error = gateway
        .call(
            &fixture.server.target,
            proposal(vec![fence.clone()]),
            TEST_TIMEOUT,
        )
        .await;
    assert_eq!(
        error.expect_err("a gateway cannot fence a volume").code,
        ErrorCode::PermissionDenied
    );
    let operator = fixture.pki.peer(Role::Operator, "operator-1");
    assert!(
        operator
            .call(&fixture.server.target, proposal(vec![fence]), TEST_TIMEOUT)
            .await
            .is_ok()
    );
    assert!(
        gateway
            .call(
                &fixture.server.target,
                put_shard(Bytes::from_static(b"x")),
                TEST_TIMEOUT
            )
            .await
            .is_ok()
    );
}
