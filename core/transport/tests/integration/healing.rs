//! Healing and administration over real sockets and real TLS: what is sent arrives, and each role is held to its row.

use std::sync::Arc;

use bytes::Bytes;
use pacsvault_model::{
    catalog::{Command, command::DrainTarget},
    health::{
        Cause, Loss, Task, Tier,
        report::{Done, Heartbeat, MayStop, ServedVolume},
    },
    ids::{Digest, Incarnation, NodeId, ShardIndex, StripeIndex, VolumeId, WallMillis, WriteId},
    layout::VolumeState,
    shard::ShardId,
    wire::v1,
};
use pacsvault_ports::peer::{Accepted, Class, ErrorCode, Peer, Reply, Request, RequestError, ShardProof, VerifyShards};
use pacsvault_proto::v1::{admin_client::AdminClient, catalog_client::CatalogClient};
use pacsvault_security::Role;
use pacsvault_transport::TonicPeer;

use crate::support::{Echo, PATIENCE, Pki, Running, health, put_shard, scrub_age, what_if};

struct Bench {
    pki: Pki,
    echo: Arc<Echo>,
    server: Running,
    peer: TonicPeer,
}

async fn bench() -> Bench {
    let pki = Pki::new();
    let echo = Arc::new(Echo::default());
    let server = Running::start(&pki, "node-1", echo.clone(), None).await;
    let peer = pki.peer(Role::Node, "node-2");
    Bench { pki, echo, server, peer }
}

impl Bench {
    async fn call(&self, request: Request) -> Result<Reply, RequestError> {
        self.peer.call(&self.server.target, request, PATIENCE).await
    }

    /// What arrived last, as text: requests are not comparable.
    fn arrived(&self) -> String {
        format!("{:?}", self.echo.requests.lock().expect("no panic").pop().expect("a request arrived"))
    }
}

fn heartbeat() -> Request {
    let volume = |state| ServedVolume {
        volume: VolumeId([4; 16]),
        state,
        shards: 5,
        used_bytes: 6,
        free_bytes: 7,
        scrub: scrub_age(),
    };
    Request::Heartbeat(Box::new(Heartbeat {
        node: NodeId(3),
        incarnation: Incarnation([2; 16]),
        began: WallMillis(10),
        volumes: vec![volume(VolumeState::Up), volume(VolumeState::Away)],
        tasks: 8,
        allowed_bytes_per_s: 9,
    }))
}

fn repair() -> Request {
    Request::Repair(Box::new(Task {
        instance: WriteId([1; 16]),
        stripe: StripeIndex(70_000),
        expected: (0..6).map(|number| VolumeId([number; 16])).collect(),
        persisted: 0b11_0111,
        moves: vec![(ShardIndex(3), VolumeId([9; 16]))],
        cause: Cause::Drain,
        tier: Tier::Distance(1),
        write_bytes: 4 << 20,
    }))
}

fn shards() -> Request {
    let shard = |shard| ShardId { instance: WriteId([1; 16]), stripe: StripeIndex(2), shard: ShardIndex(shard) };
    Request::VerifyShards(VerifyShards { volume: VolumeId([9; 16]), shards: (0..3).map(shard).collect() })
}

fn loss() -> Loss {
    Loss {
        sites: vec!["site-b".parse().expect("a name")],
        nodes: vec![NodeId(4)],
        volumes: vec![VolumeId([5; 16]), VolumeId([6; 16])],
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_of_healing_arrive_as_sent_and_replies_come_back() {
    let bench = bench().await;
    let volume = DrainTarget::Volume(VolumeId([7; 16]));
    for sent in [
        heartbeat(),
        repair(),
        Request::Health,
        Request::WhatIf(loss()),
        Request::DrainPlan(DrainTarget::Node(NodeId(5))),
        Request::DrainPlan(volume),
        Request::MayStop("b1".parse().expect("a name")),
        Request::ScrubNow(None),
        Request::ScrubNow(Some(VolumeId([8; 16]))),
        shards(),
    ] {
        let text = format!("{sent:?}");
        let reply = bench.call(sent).await.expect("is answered");
        assert_eq!(bench.arrived(), text);
        match reply {
            Reply::Heartbeat(Accepted) | Reply::ScrubNow(Accepted) => {}
            Reply::Repair(done) => {
                assert_eq!(done, Done::Relocated { written_bytes: 4 << 20, read_bytes: 1, wan_bytes: 2 });
            }
            Reply::Health(back) => assert_eq!(*back, health()),
            Reply::WhatIf(back) => assert_eq!(*back, what_if(loss())),
            Reply::DrainPlan(back) => assert_eq!((back.moves.stripes, back.takes_s, back.safe), (8, Some(10), false)),
            Reply::MayStop(back) => assert_eq!(back, MayStop::NotYet("b1 waits for a1".to_owned())),
            Reply::VerifyShards(proofs) => {
                let damaged = ShardProof::Damaged("chunk 3".to_owned());
                assert_eq!(proofs, [ShardProof::Sound(Digest([7; 32])), ShardProof::Missing(7), damaged]);
            }
            other => panic!("{text} was answered with {other:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn healing_is_for_nodes_looking_for_all_and_scrubbing_for_operators() {
    let bench = bench().await;
    let (gateway, operator) = (bench.pki.peer(Role::Gateway, "g"), bench.pki.peer(Role::Operator, "o"));
    let for_repair = || {
        let Request::PutShard(mut put) = put_shard(Bytes::from_static(b"x")) else { panic!("a shard") };
        put.repair = true;
        Request::PutShard(put)
    };
    let plan = Request::DrainPlan(DrainTarget::Node(NodeId(5)));
    for (request, gateway_may, operator_may) in [
        (heartbeat(), false, false),
        (repair(), false, false),
        (for_repair(), false, false),
        (Request::Health, true, true),
        (Request::WhatIf(loss()), true, true),
        (plan, true, true),
        (Request::MayStop("b1".parse().expect("a name")), false, true),
        (Request::ScrubNow(None), false, true),
        (shards(), false, true),
    ] {
        assert!(bench.call(request.clone()).await.is_ok(), "a node may: {request:?}");
        for (peer, may) in [(&gateway, gateway_may), (&operator, operator_may)] {
            match peer.call(&bench.server.target, request.clone(), PATIENCE).await {
                Ok(_) => assert!(may, "{request:?}"),
                Err(fault) => {
                    assert_eq!(
                        (may, fault.class, fault.code),
                        (false, Class::Reject, ErrorCode::PermissionDenied),
                        "{fault}"
                    )
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn other_languages_administer_through_their_generated_client() {
    let bench = bench().await;
    let operator = bench.pki.peer(Role::Operator, "o");
    let (channel, origin) = operator.channel(&bench.server.target).expect("a channel");
    let mut admin = AdminClient::with_origin(channel, origin);
    let command = v1::Command { kind: Some(v1::command::Kind::RetryQuarantined(true)) };
    // Who asks is what the certificate says, whatever the message says.
    let claimed =
        v1::Origin { principal: "node/a1".to_owned(), request_id: "r-1".to_owned(), on_behalf_of: "alice".to_owned() };
    let proposal = v1::Proposal { origin: Some(claimed), commands: vec![command.clone()] };
    let (channel, origin) = operator.channel(&bench.server.target).expect("a channel");
    let mut catalog = CatalogClient::with_origin(channel, origin);
    let reply = catalog.propose(proposal).await.expect("is accepted").into_inner();
    assert_eq!(reply.outcomes.len(), 1);
    let Some(Request::Propose(arrived)) = bench.echo.requests.lock().expect("no panic").pop() else {
        panic!("a proposal")
    };
    assert_eq!(arrived.iter().collect::<Vec<_>>(), [&Command::RetryQuarantined]);
    assert_eq!(arrived.origin.to_string(), "operator/o on behalf of alice (request r-1)");
    let reply = admin.health(v1::HealthRequest {}).await.expect("is answered").into_inner();
    assert_eq!((reply.leader, reply.by_redundancy.len(), reply.quarantined_total), (7, 3, 15));
    let empty = v1::WhatIfRequest { scenario: Some(v1::FailureScenario::default()) };
    let refused = admin.what_if(empty).await.expect_err("nothing is lost");
    assert_eq!(refused.code(), tonic::Code::InvalidArgument);
}
