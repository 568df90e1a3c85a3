//! Tests of automatic failure detection, repair and draining with six healers that share one
//! catalog.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::time::Duration;

use pacsvault_catalog::repair;
use pacsvault_model::{
    catalog::{Command, Outcome, command::DrainTarget},
    health::{FailureScenario, RedundancyMargin, report::Health},
    ids::WriteId,
    layout::NodeState,
};
use pacsvault_ports::peer::{Class, ErrorCode};
use pacsvault_repair::Healer;

use crate::support::{START, TEST_TIMEOUT, TestCluster, catalog, node_id, volume, wait_until};

/// Polls the health report until `ready` accepts it.
async fn wait_for_health(
    healer: &Healer,
    description: &str,
    ready: impl Fn(&Health) -> bool,
) -> Health {
    let polling = async {
        loop {
            match healer.health().report().await {
                Ok(health) if ready(&health) => return health,
                _ => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, polling)
        .await
        .unwrap_or_else(|_| {
            panic!("timed out waiting for the health report to show that {description}")
        })
}

fn store_many(cluster: &TestCluster, count: u64) -> Vec<WriteId> {
    (1..=count)
        .map(|number| cluster.store(number, catalog::ALL))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_of_down_node_are_rebuilt() {
    let cluster = TestCluster::new(true);
    let write_ids = store_many(&cluster, 60);
    let healers = cluster.run_all();
    wait_until("all stripes are fully redundant", || {
        write_ids.iter().all(|id| cluster.is_fully_redundant(*id))
    })
    .await;
    cluster.set_partitioned(4, true);
    wait_until("the node is down", || {
        cluster.layout().nodes[&node_id(4)].state == NodeState::Down
    })
    .await;
    wait_until("all stripes are repaired", || {
        write_ids.iter().all(|id| cluster.is_fully_redundant(*id))
    })
    .await;
    assert!(write_ids.iter().all(|id| {
        !cluster.committed_version(*id).commit.stripes[0]
            .placement
            .contains(&volume(4))
    }));
    wait_for_health(&healers[0], "no work remains", |health| {
        health.pending.is_empty() && health.in_progress == 0
    })
    .await;
    let health = healers[2].health().report().await.unwrap();
    assert_eq!(
        (
            health.leader,
            health.done_stripes,
            health.below_target.stripes
        ),
        (node_id(0), 60, 0)
    );
    assert!(health.quarantined.is_empty() && health.done_bytes == 60 * 1_000);
    cluster.set_partitioned(4, false);
    wait_until("the node is up again", || {
        cluster.layout().nodes[&node_id(4)].state == NodeState::Up
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_stripe_is_quarantined_without_blocking_other_repairs() {
    let cluster = TestCluster::new(true);
    let lost = cluster.store(1, 0b01_1111);
    let repairable: Vec<WriteId> = (2..40)
        .map(|number| cluster.store(number, 0b01_1111))
        .collect();
    cluster.shards().retain(|(volume, shard), _| {
        shard.write_id != lost || *volume == crate::support::volume(3)
    });
    let healers = cluster.run_all();
    wait_until("the other stripes are repaired", || {
        repairable.iter().all(|id| cluster.is_fully_redundant(*id))
    })
    .await;
    wait_until("the lost stripe is quarantined", || {
        repair::quarantined(&cluster.catalog().state, 10).unwrap().1 == 1
    })
    .await;
    let health = wait_for_health(&healers[0], "one stripe is quarantined", |health| {
        health.quarantined_total == 1
    })
    .await;
    assert!(
        health.quarantined[0]
            .reason
            .contains("1 of the 4 required shards"),
        "{:?}",
        health.quarantined
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drain_completes_after_leader_change() {
    let cluster = TestCluster::new(true);
    let write_ids = store_many(&cluster, 40);
    let healers = cluster.run_all();
    let target = DrainTarget::Volume(volume(1));
    let all_reported = |health: &Health| {
        health
            .nodes
            .iter()
            .all(|node| node.heartbeat_age_millis.is_some())
    };
    wait_for_health(&healers[3], "all nodes have sent heartbeats", all_reported).await;
    let plan = healers[3].forecaster().drain_plan(target).await.unwrap();
    assert!(
        plan.safe && !plan.empty && plan.moves.stripes == 40,
        "{plan:?}"
    );
    cluster.set_partitioned(3, true);
    let without_leader = healers[3]
        .forecaster()
        .drain_plan(target)
        .await
        .unwrap_err();
    assert_eq!(
        (without_leader.class, without_leader.code),
        (Class::Retry, ErrorCode::NotLeader),
        "{without_leader}"
    );
    let scenario = FailureScenario {
        volumes: vec![volume(1)],
        ..FailureScenario::default()
    };
    assert!(
        healers[3]
            .forecaster()
            .what_if(scenario)
            .await
            .unwrap()
            .all_readable,
        "a what-if analysis works without a leader"
    );
    cluster.set_partitioned(3, false);
    let drain = Command::SetDrain {
        target,
        draining: true,
    };
    assert_eq!(cluster.catalog().apply_one(START, drain), Outcome::Done);
    let remaining = || {
        write_ids
            .iter()
            .filter(|id| {
                cluster.committed_version(**id).commit.stripes[0]
                    .placement
                    .contains(&volume(1))
            })
            .count()
    };
    wait_until("the drain has started", || remaining() < 40).await;
    cluster.set_leader(5);
    // The new leader has not received any free space reports yet. It must not treat the volumes as
    // full.
    let early_plan = healers[5].forecaster().drain_plan(target).await;
    assert!(
        early_plan
            .as_ref()
            .map_or_else(|error| error.class == Class::Retry, |plan| plan.safe),
        "{early_plan:?}"
    );
    wait_until("the volume is empty", || remaining() == 0).await;
    assert!(write_ids.iter().all(|id| cluster.is_fully_redundant(*id)));
    wait_for_health(
        &healers[3],
        "all nodes have sent heartbeats to the new leader",
        all_reported,
    )
    .await;
    assert!(
        healers[3]
            .forecaster()
            .drain_plan(target)
            .await
            .unwrap()
            .empty
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_serve_health_and_what_if_requests() {
    let cluster = TestCluster::new(false);
    store_many(&cluster, 3);
    let healers = cluster.run_all();
    let health = healers[4].health().report().await.unwrap();
    assert_eq!(
        (health.leader, health.lowest_margin, health.cluster_version),
        (node_id(0), Some(RedundancyMargin::Tolerates(2)), 1)
    );
    let scenario = FailureScenario {
        sites: vec!["site-1".parse().unwrap()],
        ..FailureScenario::default()
    };
    let analysis = healers[2].forecaster().what_if(scenario).await.unwrap();
    assert!(analysis.all_readable && analysis.quorum && analysis.nodes_lost.len() == 2);
    assert_eq!(analysis.voters, (4, 6));
    cluster.set_leader(2);
    assert_eq!(
        healers[0].health().report_local().await.unwrap_err().code,
        ErrorCode::NotLeader
    );
    assert_eq!(
        healers[4].health().report().await.unwrap().leader,
        node_id(2)
    );
}
