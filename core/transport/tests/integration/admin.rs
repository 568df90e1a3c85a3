//! Tests repair and administration calls over real sockets and TLS. Requests must arrive unchanged,
//! and each role must be limited to its methods.

use std::sync::Arc;

use bytes::Bytes;
use pacsvault_model::{
    catalog::{Command, command::DrainTarget},
    health::{
        Cause, FailureScenario, RedundancyMargin, Task,
        report::{Heartbeat, RepairOutcome, ServedVolume, StopDecision, StopRequest},
    },
    ids::{Digest, Incarnation, NodeId, ShardIndex, StripeIndex, VolumeId, WallMillis, WriteId},
    layout::VolumeState,
    shard::ShardId,
    wire::v1,
};
use pacsvault_ports::peer::{
    Accepted, Class, ErrorCode, Peer, Reply, Request, RequestError, ShardVerification, VerifyShards,
};
use pacsvault_proto::{
    admin::v1::admin_client::AdminClient, internal::v1::catalog_client::CatalogClient,
};
use pacsvault_security::Role;
use pacsvault_transport::TonicPeer;

use crate::support::{
    EchoService, Pki, TEST_TIMEOUT, TestServer, health, put_shard, scrub_status, what_if,
};

struct Fixture {
    pki: Pki,
    echo: Arc<EchoService>,
    server: TestServer,
    peer: TonicPeer,
}

async fn start_fixture() -> Fixture {
    let pki = Pki::new();
    let echo = Arc::new(EchoService::default());
    let server = TestServer::start(&pki, "node-1", echo.clone(), None).await;
    let peer = pki.peer(Role::Node, "node-2");
    Fixture {
        pki,
        echo,
        server,
        peer,
    }
}

impl Fixture {
    async fn call(&self, request: Request) -> Result<Reply, RequestError> {
        self.peer
            .call(&self.server.target, request, TEST_TIMEOUT)
            .await
    }

    /// Returns the most recent request in its `Debug` format, because requests do not implement
    /// `PartialEq`.
    fn pop_request_text(&self) -> String {
        format!(
            "{:?}",
            self.echo.requests.lock().pop().expect("a request arrived")
        )
    }
}

fn heartbeat_request() -> Request {
    let volume = |state| ServedVolume {
        stalled: true,
        volume: VolumeId([4; 16]),
        state,
        shards: 5,
        used_bytes: 6,
        free_bytes: 7,
        limits: Default::default(),
        scrub: scrub_status(),
    };
    Request::Heartbeat(Box::new(Heartbeat {
        node: NodeId(3),
        incarnation: Incarnation([2; 16]),
        process_started_at: WallMillis(10),
        volumes: vec![volume(VolumeState::Up), volume(VolumeState::Down)],
        tasks: 8,
    }))
}

fn repair_request() -> Request {
    Request::Repair(Box::new(Task {
        write_id: WriteId([1; 16]),
        stripe: StripeIndex(70_000),
        expected: (0..6).map(|number| VolumeId([number; 16])).collect(),
        persisted: 0b11_0111,
        moves: vec![(ShardIndex(3), VolumeId([9; 16]))],
        cause: Cause::Drain,
        margin: RedundancyMargin::Tolerates(1),
        write_bytes: 4 << 20,
    }))
}

fn verify_shards_request() -> Request {
    let shard = |shard| ShardId {
        write_id: WriteId([1; 16]),
        stripe: StripeIndex(2),
        shard: ShardIndex(shard),
    };
    Request::VerifyShards(VerifyShards {
        volume: VolumeId([9; 16]),
        shards: (0..3).map(shard).collect(),
    })
}

fn failure_scenario() -> FailureScenario {
    FailureScenario {
        sites: vec!["site-b".parse().expect("a name")],
        nodes: vec![NodeId(4)],
        volumes: vec![VolumeId([5; 16]), VolumeId([6; 16])],
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn repair_and_admin_messages_round_trip() {
    let fixture = start_fixture().await;
    let volume = DrainTarget::Volume(VolumeId([7; 16]));
    for request in [
        heartbeat_request(),
        repair_request(),
        Request::Health,
        Request::WhatIf(failure_scenario()),
        Request::DrainPlan(DrainTarget::Node(NodeId(5))),
        Request::DrainPlan(volume),
        Request::OkToStop(StopRequest {
            node: "b1".parse().expect("a name"),
            allow_write_outage: true,
        }),
        Request::StartScrub(None),
        Request::StartScrub(Some(VolumeId([8; 16]))),
        verify_shards_request(),
    ] {
        let text = format!("{request:?}");
        let reply = fixture.call(request).await.expect("the call succeeds");
        assert_eq!(fixture.pop_request_text(), text);
        match reply {
            Reply::Heartbeat(Accepted) | Reply::StartScrub(Accepted) => {}
            Reply::Repair(outcome) => {
                assert_eq!(
                    outcome,
                    RepairOutcome::Relocated {
                        written_bytes: 4 << 20,
                        read_bytes: 1,
                        wan_bytes: 2
                    }
                );
            }
            Reply::Health(response) => assert_eq!(*response, health()),
            Reply::WhatIf(response) => assert_eq!(*response, what_if(failure_scenario())),
            Reply::DrainPlan(response) => assert_eq!(
                (response.moves.stripes, response.duration_s, response.safe),
                (8, Some(10), false)
            ),
            Reply::OkToStop(response) => assert_eq!(
                response,
                StopDecision::Deferred("b1 waits for a1".to_owned())
            ),
            Reply::VerifyShards(verifications) => {
                let corrupt = ShardVerification::Corrupt("chunk 3".to_owned());
                assert_eq!(
                    verifications,
                    [
                        ShardVerification::Valid(Digest([7; 32])),
                        ShardVerification::Missing(7),
                        corrupt
                    ]
                );
            }
            other => panic!("{text} got the unexpected response {other:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn repair_and_admin_methods_enforce_roles() {
    let fixture = start_fixture().await;
    let gateway = fixture.pki.peer(Role::Gateway, "g");
    let operator = fixture.pki.peer(Role::Operator, "o");
    let repair_write = || {
        let Request::PutShard(mut put) = put_shard(Bytes::from_static(b"x")) else {
            panic!("expected a PutShard request")
        };
        put.repair = true;
        Request::PutShard(put)
    };
    let plan = Request::DrainPlan(DrainTarget::Node(NodeId(5)));
    for (request, gateway_allowed, operator_allowed) in [
        (heartbeat_request(), false, false),
        (repair_request(), false, false),
        (repair_write(), false, false),
        (Request::Health, true, true),
        (Request::WhatIf(failure_scenario()), true, true),
        (plan, true, true),
        (
            Request::OkToStop(StopRequest {
                node: "b1".parse().expect("a name"),
                allow_write_outage: true,
            }),
            false,
            true,
        ),
        (Request::StartScrub(None), false, true),
        (verify_shards_request(), false, true),
    ] {
        assert!(
            fixture.call(request.clone()).await.is_ok(),
            "a node must be allowed to send {request:?}"
        );
        for (peer, is_allowed) in [(&gateway, gateway_allowed), (&operator, operator_allowed)] {
            match peer
                .call(&fixture.server.target, request.clone(), TEST_TIMEOUT)
                .await
            {
                Ok(_) => assert!(is_allowed, "{request:?}"),
                Err(error) => {
                    assert_eq!(
                        (is_allowed, error.class, error.code),
                        (false, Class::Reject, ErrorCode::PermissionDenied),
                        "{error}"
                    )
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn generated_clients_can_call_admin_methods() {
    let fixture = start_fixture().await;
    let operator = fixture.pki.peer(Role::Operator, "o");
    let (channel, origin) = operator.channel(&fixture.server.target).expect("a channel");
    let mut admin = AdminClient::with_origin(channel, origin);
    let command = v1::Command {
        kind: Some(v1::command::Kind::RetryQuarantined(true)),
    };
    // The certificate determines the principal, regardless of what the message claims.
    let claimed_origin = v1::Origin {
        principal: "node/a1".to_owned(),
        request_id: "r-1".to_owned(),
        on_behalf_of: "alice".to_owned(),
        source: None,
    };
    let proposal = v1::Proposal {
        origin: Some(claimed_origin),
        commands: vec![command.clone()],
        ..v1::Proposal::default()
    };
    let (channel, origin) = operator.channel(&fixture.server.target).expect("a channel");
    let mut catalog = CatalogClient::with_origin(channel, origin);
    let reply = catalog
        .propose(proposal)
        .await
        .expect("the proposal is accepted")
        .into_inner();
    assert_eq!(reply.outcomes.len(), 1);
    let Some(Request::Propose(received)) = fixture.echo.requests.lock().pop() else {
        panic!("expected a Propose request")
    };
    assert_eq!(
        received.iter().collect::<Vec<_>>(),
        [&Command::RetryQuarantined]
    );
    assert_eq!(
        received.origin.to_string(),
        "operator/o on behalf of alice (request r-1)"
    );
    let reply = admin
        .health(v1::HealthRequest {})
        .await
        .expect("the call succeeds")
        .into_inner();
    assert_eq!(
        (
            reply.leader,
            reply.by_redundancy.len(),
            reply.quarantined_total
        ),
        (7, 3, 15)
    );
    let empty = v1::WhatIfRequest {
        scenario: Some(v1::FailureScenario::default()),
    };
    let status = admin
        .what_if(empty)
        .await
        .expect_err("the scenario is empty");
    assert_eq!(status.code(), tonic::Code::InvalidArgument);
}
