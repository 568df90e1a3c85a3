//! Tests of cluster initialization, joining and registration. A cluster ID must never be
//! initialized twice.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::{Command, Outcome, command::JoinNode},
    ids::{Incarnation, LogIndex, NodeId, WallMillis},
    layout::Profile,
    wire::Proposal,
};
use pacsvault_ports::peer::{Class, ErrorCode, Freshness, InitCluster, Reply, Request};
use pacsvault_runtime::wall_now;
use pacsvault_service::{Membership, MembershipOrigin};

use crate::support::{
    CLUSTER, FakeRegistry, FakeReplica, NEIGHBOR_ADDRESS, SeedBehavior, TestNode, catalog,
    wait_until,
};

fn empty_node_state() -> (Arc<FakeReplica>, Arc<FakeRegistry>) {
    (FakeReplica::new(1, catalog::Replica::new()), Arc::default())
}

fn init_request() -> Request {
    Request::InitCluster(InitCluster {
        profiles: vec![catalog::profile()],
        client_time: None,
        development_policy: true,
    })
}

/// Lets the node try to join through its seeds, without success.
async fn try_to_join(fixture: &TestNode) {
    let attempts = tokio::time::timeout(Duration::from_millis(200), fixture.node.clone().run());
    attempts.await.expect_err("the node keeps trying");
}

#[tokio::test]
async fn unknown_join_outcome_blocks_initialization() {
    let (replica, registry) = empty_node_state();
    let fixture = TestNode::new(&replica, &registry, &["b1:1"], Vec::new());
    fixture.set_seed("b1:1", SeedBehavior::LosesResponse);
    try_to_join(&fixture).await;
    // Initialization stays blocked after the seed reports that it is not a member (it may be
    // starting), and after a restart.
    fixture.set_seed("b1:1", SeedBehavior::NotMember);
    try_to_join(&fixture).await;
    for fixture in [TestNode::new(&replica, &registry, &[], Vec::new()), fixture] {
        let error = fixture.call(init_request()).await.unwrap_err();
        assert_eq!(
            (error.class, error.code),
            (Class::Reject, ErrorCode::AlreadyMember)
        );
        assert!(
            error.message.contains("has sent a join request to b1:1"),
            "{error}"
        );
        assert_eq!(fixture.starter.starts.load(Ordering::SeqCst), 0);
    }
    assert!(!replica.is_initialized());
    assert_eq!(*registry.membership.lock(), None);
}

#[tokio::test]
async fn definite_join_failure_allows_initialization() {
    let (replica, registry) = empty_node_state();
    let fixture = TestNode::new(&replica, &registry, &["b1:1", "unreachable:1"], Vec::new());
    fixture.set_seed("b1:1", SeedBehavior::Leaderless);
    try_to_join(&fixture).await;
    fixture.set_seed("b1:1", SeedBehavior::NotMember);
    assert!(registry.pending_joins.lock().is_empty());
    fixture.call(init_request()).await.unwrap();
    assert!(replica.layout().is_some());
    assert_eq!(
        fixture.call(init_request()).await.unwrap_err().code,
        ErrorCode::AlreadyMember
    );
}

#[tokio::test]
async fn definite_join_failure_does_not_clear_earlier_unknown_outcome() {
    let (replica, registry) = empty_node_state();
    let fixture = TestNode::new(&replica, &registry, &["b1:1"], Vec::new());
    fixture.set_seed("b1:1", SeedBehavior::LosesResponse);
    try_to_join(&fixture).await;
    fixture.set_seed("b1:1", SeedBehavior::Leaderless);
    try_to_join(&fixture).await;
    assert_eq!(
        fixture.call(init_request()).await.unwrap_err().code,
        ErrorCode::AlreadyMember
    );
}

#[tokio::test]
async fn seed_that_is_a_member_blocks_initialization() {
    let (replica, registry) = empty_node_state();
    let fixture = TestNode::new(&replica, &registry, &["b1:1"], Vec::new());
    fixture.set_seed("b1:1", SeedBehavior::Leaderless);
    let error = fixture.call(init_request()).await.unwrap_err();
    assert_eq!(error.code, ErrorCode::AlreadyMember);
    assert!(
        error.message.contains("b1:1 is already a member"),
        "{error}"
    );
    assert_eq!(*registry.membership.lock(), None);
}

#[tokio::test]
async fn seed_that_leads_to_this_node_allows_initialization() {
    let (replica, registry) = empty_node_state();
    let fixture = TestNode::new(&replica, &registry, &[NEIGHBOR_ADDRESS], Vec::new());
    *fixture.peers.neighbor.lock() = Arc::downgrade(&fixture.node);
    fixture.call(init_request()).await.unwrap();
    assert!(replica.layout().is_some());
}

#[tokio::test]
async fn concurrent_initialization_creates_at_most_one_cluster() {
    let fixtures = [0, 1].map(|index| {
        let (replica, registry) = empty_node_state();
        let member = catalog::join(index);
        TestNode::with_member(member, &replica, &registry, &[NEIGHBOR_ADDRESS], Vec::new())
    });
    *fixtures[0].peers.neighbor.lock() = Arc::downgrade(&fixtures[1].node);
    *fixtures[1].peers.neighbor.lock() = Arc::downgrade(&fixtures[0].node);
    let responses =
        futures::future::join_all(fixtures.iter().map(|fixture| fixture.call(init_request())))
            .await;
    let errors: Vec<_> = responses.into_iter().filter_map(Result::err).collect();
    assert!(
        !errors.is_empty(),
        "both nodes initialized a cluster with the same ID"
    );
    assert!(
        errors
            .iter()
            .all(|error| error.message.contains("is initializing this cluster")),
        "{errors:?}"
    );
    // The code must not be `AlreadyMember`, which `cluster create` interprets as an
    // existing cluster.
    assert!(
        errors
            .iter()
            .all(|error| error.code == ErrorCode::NotMember),
        "{errors:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn non_member_reports_no_id_under_concurrent_status_requests() {
    let (replica, registry) = empty_node_state();
    let fixture = Arc::new(TestNode::new(&replica, &registry, &[], Vec::new()));
    let clients = [0, 1].map(|_| {
        let fixture = fixture.clone();
        tokio::spawn(async move {
            for _ in 0..20_000 {
                let Ok(Reply::Status(status)) = fixture.call(Request::Status).await else {
                    panic!("expected a status response")
                };
                assert_eq!(status.node, None);
            }
        })
    });
    for client in clients {
        client.await.unwrap();
    }
}

#[tokio::test]
async fn joined_node_without_layout_rejects_initialization() {
    let (replica, registry) = empty_node_state();
    let membership = Membership {
        node: NodeId(1),
        cluster: CLUSTER,
        origin: MembershipOrigin::Joined,
    };
    *registry.membership.lock() = Some(membership);
    let fixture = TestNode::new(&replica, &registry, &[], Vec::new());
    let membership_task = tokio::spawn(fixture.node.clone().run());
    wait_until(|| fixture.node.replica().is_some()).await;
    assert_eq!(
        fixture.call(init_request()).await.unwrap_err().code,
        ErrorCode::AlreadyMember
    );
    assert!(!replica.is_initialized());
    membership_task.abort();
}

#[tokio::test]
async fn interrupted_initialization_resumes_with_requested_profiles() {
    // The interruption occurs either before or right after the Raft log is initialized.
    for log_initialized in [false, true] {
        let (replica, registry) = empty_node_state();
        let membership = Membership {
            node: NodeId(1),
            cluster: CLUSTER,
            origin: MembershipOrigin::Initialized,
        };
        *registry.membership.lock() = Some(membership);
        if log_initialized {
            replica.initialize().await.unwrap();
        }
        let fixture = TestNode::new(&replica, &registry, &[], Vec::new());
        let membership_task = tokio::spawn(fixture.node.clone().run());
        wait_until(|| fixture.node.replica().is_some()).await;
        assert!(
            replica.layout().is_none(),
            "initialization must wait for the operator"
        );
        let custom_profile = Profile {
            name: "custom".parse().unwrap(),
            ..catalog::profile()
        };
        let init = |client_time| {
            Request::InitCluster(InitCluster {
                profiles: vec![custom_profile.clone()],
                client_time: Some(client_time),
                development_policy: true,
            })
        };
        let now = wall_now();
        let error = fixture
            .call(init(WallMillis(now.0 + 2 * 3_600_000)))
            .await
            .unwrap_err();
        assert_eq!(
            (error.class, error.code),
            (Class::Reject, ErrorCode::ClockSkew)
        );
        assert!(
            replica.layout().is_none(),
            "initialization must fail if the clocks disagree"
        );
        fixture.call(init(now)).await.unwrap();
        membership_task.await.unwrap().unwrap();
        let layout = replica.layout().unwrap();
        assert_eq!(layout.default_profile, custom_profile.name);
        assert_eq!(
            layout.profiles.keys().collect::<Vec<_>>(),
            [&custom_profile.name]
        );
    }
}

#[tokio::test]
async fn leaderless_member_registers_through_other_members() {
    let replica = FakeReplica::new(1, catalog::Replica::with_cluster());
    let registry = Arc::<FakeRegistry>::default();
    *registry.membership.lock() = Some(Membership {
        node: NodeId(1),
        cluster: CLUSTER,
        origin: MembershipOrigin::Joined,
    });
    replica.leaderless.store(true, Ordering::SeqCst);
    let fixture = TestNode::new(&replica, &registry, &["unreachable:1", "b1:1"], Vec::new());
    fixture.set_seed("b1:1", SeedBehavior::Forwarding);
    fixture.node.clone().run().await.unwrap();
    let forwarded = || fixture.peers.forwarded.lock().clone();
    let address = catalog::join(0).address;
    assert_eq!(forwarded(), std::slice::from_ref(&address));
}

#[tokio::test]
async fn leaderless_member_serves_only_stale_reads() {
    let replica = FakeReplica::new(1, catalog::Replica::with_cluster());
    let registry = Arc::<FakeRegistry>::default();
    *registry.membership.lock() = Some(Membership {
        node: NodeId(1),
        cluster: CLUSTER,
        origin: MembershipOrigin::Joined,
    });
    replica.leaderless.store(true, Ordering::SeqCst);
    let fixture = TestNode::new(&replica, &registry, &["b1:1"], Vec::new());
    fixture.set_seed("b1:1", SeedBehavior::Forwarding);
    fixture.node.clone().run().await.unwrap();
    // Requests that need a leader fail immediately, but the replica still serves reads that accept
    // stale data.
    for request in [
        Request::GetLayout(Freshness::Linearizable),
        Request::Propose(Proposal::new(
            catalog::origin(),
            [Command::RetryQuarantined],
        )),
    ] {
        let error = fixture.call(request).await.unwrap_err();
        assert_eq!(
            (error.class, error.code),
            (Class::Retry, ErrorCode::NoLeader)
        );
    }
    fixture
        .call(Request::GetLayout(Freshness::AtLeast(LogIndex(0))))
        .await
        .unwrap();
}

#[tokio::test]
async fn cloned_node_does_not_start_while_original_runs() {
    for (seed, code) in [
        (
            SeedBehavior::Duplicate,
            Some(ErrorCode::NodeIdentityMismatch),
        ),
        (SeedBehavior::Moved, None),
    ] {
        let replica = FakeReplica::new(1, catalog::Replica::with_cluster());
        let registry = Arc::<FakeRegistry>::default();
        *registry.membership.lock() = Some(Membership {
            node: NodeId(1),
            cluster: CLUSTER,
            origin: MembershipOrigin::Joined,
        });
        let old_registration = JoinNode {
            address: "old-address:1".to_owned(),
            incarnation: Incarnation([1; 16]),
            ..catalog::join(0)
        };
        assert_eq!(
            replica.apply(catalog::START, vec![Command::JoinNode(old_registration)]),
            [Outcome::Joined(NodeId(1))]
        );
        let fixture = TestNode::new(&replica, &registry, &[], Vec::new());
        fixture.set_seed("old-address:1", seed);
        assert_eq!(
            fixture
                .node
                .clone()
                .run()
                .await
                .err()
                .map(|error| error.code),
            code
        );
    }
}

#[tokio::test]
async fn delayed_registration_from_earlier_run_is_corrected() {
    let (replica, registry) = empty_node_state();
    let fixture = TestNode::new(&replica, &registry, &[], Vec::new());
    fixture.call(init_request()).await.unwrap();
    fixture.node.clone().run().await.unwrap();
    let recorded = || replica.layout().unwrap().nodes[&NodeId(1)].clone();
    let current = recorded();
    let delayed = JoinNode {
        name: current.name.clone(),
        incarnation: current.incarnation,
        site: current.site.clone(),
        address: "old-address:1".to_owned(),
        roles: current.roles,
        volumes: Vec::new(),
        version: current.version + 1,
        key: None,
    };
    assert_eq!(
        replica.apply(catalog::START, vec![Command::JoinNode(delayed)]),
        [Outcome::Joined(NodeId(1))]
    );
    assert_ne!(recorded(), current);
    wait_until(|| recorded() == current).await;
    // The node does not register again after the correction.
    let applied_index = replica.status().applied;
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert_eq!(replica.status().applied, applied_index);
}
