//! Tests of catalog requests during leader changes, and with nodes that accept requests but never
//! respond.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use pacsvault_coordinator::{CompletedWrite, Coordinator, Options, PutHeader, retry::retry_write};
use pacsvault_model::{
    catalog::{Outcome, Rejection},
    ids::{LayoutVersion, LogIndex, NodeId, SiteName, VersionNumber},
    layout::{Layout, NodeState},
    origin::Principal,
};
use pacsvault_ports::peer::{Class, ErrorCode, Freshness, RequestError};
use pacsvault_runtime::TokioEnv;

use crate::support::{NODES, ScriptedResponse, TestCluster, content, key, wait_until};

/// Much longer than any hedge delay in these tests.
const LONG_TIMEOUT: Duration = Duration::from_secs(60);

fn use_long_deadlines(options: &mut Options) {
    options.operation_deadline = LONG_TIMEOUT;
    options.catalog_deadline = LONG_TIMEOUT;
    // Short, but longer than an in-memory response takes on a busy machine.
    options.lookup_hedge_delay = Duration::from_millis(250);
    options.proposal_hedge_delay = Duration::from_millis(250);
}

async fn put(coordinator: &Coordinator, number: u32) -> Result<CompletedWrite, RequestError> {
    coordinator
        .put(
            PutHeader::new(key(number), "application/dicom"),
            content(1_000),
        )
        .await
}

fn at_least(index: u64) -> Freshness {
    Freshness::AtLeast(LogIndex(index))
}

#[tokio::test]
async fn only_proposals_are_routed_to_the_leader() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|options| {
        use_long_deadlines(options);
        options.principal = Principal::Gateway("main".to_owned());
        options.layout_age_max = Duration::ZERO;
    });
    for leader in [4, 5] {
        cluster.state().leader = Some(leader);
        let started_at = Instant::now();
        while cluster.state().proposed_to.last() != Some(&leader) {
            assert!(
                started_at.elapsed() < LONG_TIMEOUT,
                "never proposed to {leader}"
            );
            put(&coordinator, leader.into()).await.expect("is stored");
        }
        coordinator
            .lookup(&key(leader.into()), None, at_least(0))
            .await
            .expect("is found");
        assert_eq!(
            cluster.state().lookups.last().map(|(node, _)| *node),
            Some(1)
        );
    }
    // An unresponsive leader delays only the first write.
    cluster.state().unresponsive_nodes.insert(5);
    cluster.state().proposed_to.clear();
    let mut requests = Vec::new();
    for number in [6, 7] {
        put(&coordinator, number).await.expect("is stored");
        requests.push(std::mem::take(&mut cluster.state().proposed_to));
    }
    assert!(
        requests[0].contains(&5) && !requests[1].contains(&5),
        "{requests:?}"
    );
}

#[tokio::test]
async fn first_request_reaches_a_leader_that_is_not_a_seed() {
    let cluster = TestCluster::new(4, 2);
    put(&cluster.coordinator(use_long_deadlines), 1)
        .await
        .expect("is stored");
    let coordinator = cluster.coordinator(use_long_deadlines);
    let not_leader = RequestError::new(Class::Retry, ErrorCode::NotLeader, "as scripted");
    cluster
        .state()
        .script
        .push_back(ScriptedResponse::Error(not_leader));
    coordinator
        .lookup(&key(1), None, at_least(0))
        .await
        .expect("is found");
    assert_ne!(
        cluster.state().lookups.last().map(|(node, _)| *node),
        Some(1)
    );
}

#[tokio::test]
async fn lookups_prefer_local_site_over_remote_seed() {
    let cluster = TestCluster::new(4, 2);
    let site_of = |node: u8| cluster.layout.nodes[&NodeId(node.into())].site.clone();
    let coordinator = cluster.coordinator(|options| {
        use_long_deadlines(options);
        options.site = Some(site_of(NODES));
    });
    put(&coordinator, 1).await.expect("is stored");
    coordinator
        .lookup(&key(1), None, at_least(0))
        .await
        .expect("is found");
    assert_ne!(site_of(1), site_of(NODES));
    assert_eq!(
        cluster
            .state()
            .lookups
            .last()
            .map(|(node, _)| site_of(*node)),
        Some(site_of(NODES))
    );
}

#[tokio::test]
async fn lookup_waits_only_for_writes_to_its_key() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(use_long_deadlines);
    put(&cluster.coordinator(|_| {}), 1)
        .await
        .expect("is stored by another coordinator");
    put(&coordinator, 2).await.expect("is stored");
    put(&coordinator, 3).await.expect("is stored");
    // The last commit is in the log, but no replica has applied it because the leader failed.
    cluster.state().applied = Some(LogIndex(2));
    for (number, min_index) in [(1, 0), (2, 2)] {
        cluster.state().lookups.clear();
        let found = coordinator
            .lookup(&key(number), None, at_least(0))
            .await
            .expect("any replica has it");
        assert_eq!(found.commit.key, key(number));
        let requests: Vec<_> = cluster
            .state()
            .lookups
            .iter()
            .map(|(_, freshness)| *freshness)
            .collect();
        assert_eq!(
            requests,
            [at_least(3), at_least(min_index)],
            "requires all own writes first, then only writes to the key"
        );
    }
    let own_write_lookup = tokio::spawn({
        let coordinator = coordinator.clone();
        async move { coordinator.lookup(&key(3), None, at_least(0)).await }
    });
    let explicit_index_lookup = tokio::spawn({
        let coordinator = coordinator.clone();
        async move { coordinator.lookup(&key(1), None, at_least(3)).await }
    });
    tokio::time::sleep(Duration::from_millis(600)).await;
    assert!(
        !own_write_lookup.is_finished(),
        "the lookup must wait for the coordinator's own write"
    );
    assert!(
        !explicit_index_lookup.is_finished(),
        "the lookup must wait for the requested index"
    );
    cluster.state().applied = Some(LogIndex(3));
    assert_eq!(
        own_write_lookup
            .await
            .expect("ends")
            .expect("is found")
            .index,
        LogIndex(3)
    );
    assert!(explicit_index_lookup.await.expect("ends").is_ok());
}

#[tokio::test]
async fn last_responder_survives_request_failure() {
    for (class, code) in [
        (Class::Reject, ErrorCode::Unsupported),
        (Class::Retry, ErrorCode::NoLeader),
        (Class::Bug, ErrorCode::Internal),
    ] {
        let cluster = TestCluster::new(4, 2);
        let coordinator = cluster.coordinator(use_long_deadlines);
        coordinator.layout().await.expect("is known");
        let endpoint = coordinator
            .last_responder()
            .expect("an endpoint returned the layout");
        coordinator
            .record_request_failure(&endpoint, &RequestError::new(class, code, "as scripted"));
        assert_eq!(coordinator.last_responder(), Some(endpoint), "{code}");
    }
}

#[tokio::test]
async fn endpoint_stays_preferred_after_rejection() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|options| {
        use_long_deadlines(options);
        options.seeds[0].address = "4".to_owned();
    });
    put(&coordinator, 1).await.expect("is stored");
    cluster
        .state()
        .script
        .push_back(ScriptedResponse::Error(RequestError::new(
            Class::Reject,
            ErrorCode::PermissionDenied,
            "as scripted",
        )));
    coordinator
        .lookup(&key(1), None, at_least(0))
        .await
        .expect_err("is denied");
    coordinator
        .lookup(&key(1), None, at_least(0))
        .await
        .expect("is found");
    assert_eq!(
        cluster.state().lookups.last().map(|(node, _)| *node),
        Some(4)
    );
}

#[tokio::test]
async fn leaderless_cluster_fails_fast_with_definite_error() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(use_long_deadlines);
    coordinator.layout().await.expect("is known");
    let scripted = |code| RequestError::new(Class::Retry, code, "as scripted");
    // One node is unreachable, and the others have no leader.
    cluster.state().permanent_error = Some(scripted(ErrorCode::NoLeader));
    cluster
        .state()
        .script
        .push_back(ScriptedResponse::Error(scripted(
            ErrorCode::NodeUnreachable,
        )));
    let key = key(1);
    let env = TokioEnv::current();
    let header = || PutHeader::new(key.clone(), "application/dicom");
    let started_at = tokio::time::Instant::now();
    let (lookup, write) = tokio::join!(
        coordinator.lookup(&key, None, Freshness::Linearizable),
        retry_write(
            env.as_ref(),
            &key,
            async || true,
            || coordinator.put(header(), content(1_000))
        ),
    );
    for error in [
        lookup.expect_err("no leader"),
        write.expect_err("no leader"),
    ] {
        assert_eq!(
            (error.class, error.code),
            (Class::Retry, ErrorCode::NoLeader),
            "{error}"
        );
    }
    assert!(
        started_at.elapsed() < LONG_TIMEOUT / 2,
        "must fail well before the deadline"
    );
}

#[tokio::test]
async fn stale_layout_from_partitioned_node_does_not_fail_write() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(use_long_deadlines);
    let mut old = Layout::clone(&cluster.layout);
    old.version = LayoutVersion(0);
    old.nodes
        .values_mut()
        .for_each(|node| node.state = NodeState::Down);
    // Node 1 is the first node that the coordinator tries.
    cluster.state().partitioned_nodes.insert(1, Arc::new(old));
    let stored = put(&coordinator, 1)
        .await
        .expect("other nodes have the current layout");
    assert_eq!(stored.committed.version, VersionNumber(1));
}

#[tokio::test]
async fn layout_cached_during_outage_does_not_degrade_later_write() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|options| {
        use_long_deadlines(options);
        options.layout_age_max = Duration::ZERO;
    });
    let mut outage_layout = Layout::clone(&cluster.layout);
    outage_layout.version = LayoutVersion(0);
    for number in [2, 5] {
        outage_layout
            .nodes
            .get_mut(&NodeId(number))
            .expect("the node exists")
            .state = NodeState::Down;
    }
    cluster
        .state()
        .partitioned_nodes
        .insert(1, Arc::new(outage_layout));
    coordinator
        .layout()
        .await
        .expect("the outage layout is cached");
    cluster.state().partitioned_nodes.clear();
    let stored = put(&coordinator, 1).await.expect("all nodes are up");
    let placed = &stored.committed.commit.stripes[0].placement;
    let second_site = placed
        .iter()
        .filter(|volume| [2, 5].contains(&volume.0[0]))
        .count();
    assert_eq!(
        second_site, 2,
        "shards of {placed:?} on the site that was down"
    );
}

#[tokio::test]
async fn lagging_replica_triggers_fallback_without_delay() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|options| {
        use_long_deadlines(options);
        options.lookup_hedge_delay = LONG_TIMEOUT;
    });
    put(&coordinator, 1).await.expect("is stored");
    put(&coordinator, 2).await.expect("is stored");
    cluster.state().lookups.clear();
    cluster
        .state()
        .script
        .push_back(ScriptedResponse::Error(RequestError::new(
            Class::Retry,
            ErrorCode::ReplicaLagging,
            "as scripted",
        )));
    assert!(coordinator.lookup(&key(1), None, at_least(0)).await.is_ok());
    let requests: Vec<_> = cluster
        .state()
        .lookups
        .iter()
        .map(|(_, freshness)| *freshness)
        .collect();
    assert_eq!(requests, [at_least(2), at_least(1)]);
}

#[tokio::test]
async fn unresponsive_nodes_delay_only_the_first_lookup() {
    let cluster = TestCluster::new(4, 2);
    let site: SiteName = "site-1".parse().expect("a name");
    let coordinator = cluster.coordinator(|options| {
        use_long_deadlines(options);
        options.site = Some(site);
    });
    put(&coordinator, 1).await.expect("is stored");
    // These are both nodes of the local site, which the coordinator tries first.
    cluster.state().unresponsive_nodes.extend([1, 4]);
    let requests = |cluster: &TestCluster| {
        cluster
            .state()
            .lookups
            .drain(..)
            .map(|(node, _)| node)
            .collect::<Vec<_>>()
    };
    requests(&cluster);
    assert!(coordinator.lookup(&key(1), None, at_least(0)).await.is_ok());
    assert_eq!(requests(&cluster), [1, 4, 2]);
    assert!(coordinator.lookup(&key(1), None, at_least(0)).await.is_ok());
    assert_eq!(requests(&cluster), [2], "slow nodes are tried last");
    assert!(
        coordinator
            .lookup(&key(1), None, Freshness::Linearizable)
            .await
            .is_ok()
    );
    assert_eq!(requests(&cluster).len(), 1);
}

#[tokio::test]
async fn at_most_three_attempts_run_concurrently() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(use_long_deadlines);
    put(&coordinator, 1).await.expect("is stored");
    cluster.state().lookups.clear();
    cluster.state().unresponsive_nodes.extend(1..=NODES);
    let lookup = tokio::spawn(async move { coordinator.lookup(&key(1), None, at_least(0)).await });
    wait_until("three nodes have received the lookup", || {
        cluster.state().lookups.len() == 3
    })
    .await;
    tokio::time::sleep(Duration::from_millis(600)).await;
    assert_eq!(cluster.state().lookups.len(), 3);
    cluster.state().unresponsive_nodes.clear();
    assert!(lookup.await.expect("ends").is_ok());
}

#[tokio::test]
async fn commit_is_hedged_when_first_node_is_unresponsive() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(use_long_deadlines);
    put(&coordinator, 1).await.expect("is stored");
    cluster.state().unresponsive_nodes.insert(1);
    let started_at = tokio::time::Instant::now();
    put(&coordinator, 2)
        .await
        .expect("is committed through another node");
    assert!(
        started_at.elapsed() < LONG_TIMEOUT / 2,
        "must finish well before the deadline"
    );
    // A rejection is not definite while the first attempt may still be applied.
    cluster.state().unresponsive_nodes.clear();
    tokio::time::sleep(Duration::from_millis(50)).await;
    let other = cluster.coordinator(use_long_deadlines);
    put(&other, 3).await.expect("is stored");
    cluster.state().unresponsive_nodes.insert(1);
    let rejection = Rejection::InsufficientRedundancy {
        stripe: 0,
        reason: "as scripted".to_owned(),
    };
    cluster
        .state()
        .script
        .push_back(ScriptedResponse::Outcome(Outcome::Rejected(rejection)));
    let error = put(&other, 4).await.expect_err("the outcome is unknown");
    assert_eq!(
        (error.class, error.code),
        (Class::Unknown, ErrorCode::UnknownOutcome),
        "{error}"
    );
}
