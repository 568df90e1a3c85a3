//! Tests of reads and writes over links that are slow, that drop large messages, or that are cut.
//! They run in virtual time with the default timeouts.

use std::{sync::Arc, time::Duration};

use pacsvault_coordinator::{Coordinator, GetQuery, PutHeader, retry::retry_write};
use pacsvault_ports::{
    env::SharedEnv,
    peer::{ErrorCode, Freshness, RequestError},
};

use crate::support::{NODES, TestCluster, content, key, virtual_time::virtual_time_env};

const FOREVER: Duration = Duration::from_secs(3_600);
/// The time within which a request that cannot succeed must fail.
const FAILURE_TIME_MAX: Duration = Duration::from_secs(10);

/// Returns a cluster, and a coordinator in the site of nodes 1 and 4 that has stored one object.
async fn start(env: &SharedEnv) -> (Arc<TestCluster>, Coordinator) {
    let cluster = TestCluster::new(4, 2);
    cluster.state().leader = Some(1);
    let coordinator = cluster.coordinator_with_env(env.clone(), |options| {
        options.site = "site-1".parse().ok();
        options.operation_deadline = Duration::from_secs(30);
        options.shard_deadline = Duration::from_secs(5);
        options.shard_hedge_delay = Duration::from_millis(150);
    });
    put(env, &coordinator).await.expect("is stored");
    (cluster, coordinator)
}

async fn put(env: &SharedEnv, coordinator: &Coordinator) -> Result<(), RequestError> {
    let attempt = || coordinator.put(PutHeader::new(key(1), "text/plain"), content(100_000));
    retry_write(env.as_ref(), &key(1), async || true, attempt).await?;
    Ok(())
}

/// Reads the object, waits for all shard requests, and returns the nodes that received one.
async fn nodes_read(env: &SharedEnv, cluster: &TestCluster, coordinator: &Coordinator) -> Vec<u8> {
    cluster.state().shard_requests.clear();
    let download = coordinator
        .get(GetQuery::whole(key(1)))
        .await
        .expect("is found");
    download.bytes().await.expect("is read");
    env.sleep(Duration::from_secs(5)).await;
    cluster.state().shard_requests.clone()
}

fn delay_shards(cluster: &TestCluster, nodes: &[u8], delay: Duration) {
    cluster.state().shard_delays = nodes.iter().map(|node| (*node, delay)).collect();
}

/// Hedged reads would double the traffic on a link that is already the bottleneck.
#[tokio::test]
async fn reads_are_not_hedged_over_a_shared_slow_link() {
    let env = &virtual_time_env();
    let (cluster, coordinator) = start(env).await;
    delay_shards(&cluster, &[2, 3, 5, 6], Duration::from_secs(3));
    nodes_read(env, &cluster, &coordinator).await;
    assert_eq!(nodes_read(env, &cluster, &coordinator).await.len(), 4);
}

/// Reads the object often enough to measure the latencies, with 20 ms to the other sites.
async fn read_from_distant_sites(cluster: &TestCluster, coordinator: &Coordinator) {
    delay_shards(cluster, &[2, 3, 5, 6], Duration::from_millis(20));
    for _ in 0..20 {
        let download = coordinator.get(GetQuery::whole(key(1))).await;
        download.expect("is found").bytes().await.expect("is read");
    }
}

#[tokio::test]
async fn distance_alone_does_not_cause_hedged_reads() {
    let env = &virtual_time_env();
    let (cluster, coordinator) = start(env).await;
    read_from_distant_sites(&cluster, &coordinator).await;
    let nodes = nodes_read(env, &cluster, &coordinator).await;
    assert_eq!(nodes.len(), 4);
    assert!(nodes.contains(&1) && nodes.contains(&4), "{nodes:?}");
}

#[tokio::test]
async fn late_read_is_hedged_before_the_maximum_delay() {
    let env = &virtual_time_env();
    let (cluster, coordinator) = start(env).await;
    read_from_distant_sites(&cluster, &coordinator).await;
    cluster
        .state()
        .shard_delays
        .insert(4, Duration::from_millis(60));
    assert_eq!(nodes_read(env, &cluster, &coordinator).await.len(), 5);
}

#[tokio::test]
async fn reads_avoid_a_slow_node_until_it_recovers() {
    let env = &virtual_time_env();
    let (cluster, coordinator) = start(env).await;
    delay_shards(&cluster, &[4], Duration::from_secs(3));
    assert!(nodes_read(env, &cluster, &coordinator).await.contains(&4));
    assert!(!nodes_read(env, &cluster, &coordinator).await.contains(&4));
    cluster.state().shard_delays.clear();
    env.sleep(Duration::from_secs(60)).await;
    assert!(nodes_read(env, &cluster, &coordinator).await.contains(&4));
}

#[tokio::test]
async fn node_that_receives_only_small_messages_stays_suspect() {
    let env = &virtual_time_env();
    let (cluster, coordinator) = start(env).await;
    delay_shards(&cluster, &[2], FOREVER);
    put(env, &coordinator)
        .await
        .expect("is stored on other nodes");
    env.sleep(Duration::from_secs(60)).await;
    assert_eq!(coordinator.suspects().len(), 1);
    cluster.state().shard_delays.clear();
    env.sleep(Duration::from_secs(3)).await;
    assert!(coordinator.suspects().is_empty());
}

/// The write must neither wait for its timeout nor blame the number of volumes.
#[tokio::test]
async fn impossible_write_fails_quickly_with_the_unresponsive_sites() {
    let env = &virtual_time_env();
    let (cluster, coordinator) = start(env).await;
    delay_shards(&cluster, &[2, 3, 5, 6], FOREVER);
    // The first write discovers the failure, and the second one starts with known suspects.
    for _ in 0..2 {
        let started_at = env.now().0;
        let error = put(env, &coordinator).await.expect_err("two nodes remain");
        assert!(env.now().0 - started_at < FAILURE_TIME_MAX, "{error}");
        assert_eq!(error.code, ErrorCode::NodesUnresponsive, "{error}");
        assert!(
            error.message.contains("site site-2 (node-2, node-5)"),
            "{error}"
        );
    }
}

#[tokio::test]
async fn request_fails_quickly_if_no_node_responds() {
    let env = &virtual_time_env();
    let (cluster, coordinator) = start(env).await;
    cluster.state().leader = None;
    cluster.state().unresponsive_nodes.extend(1..=NODES);
    let started_at = env.now().0;
    let result = coordinator
        .lookup(&key(1), None, Freshness::Linearizable)
        .await;
    let error = result.expect_err("no node responds");
    assert!(env.now().0 - started_at < FAILURE_TIME_MAX, "{error}");
    assert!(
        error.message.contains("site site-2 (node-2, node-5)"),
        "{error}"
    );
}

#[tokio::test]
async fn request_keeps_waiting_for_a_busy_leader() {
    let env = &virtual_time_env();
    let (cluster, coordinator) = start(env).await;
    cluster.state().unresponsive_nodes.extend(1..=NODES);
    let recover = async {
        env.sleep(2 * FAILURE_TIME_MAX).await;
        cluster.state().unresponsive_nodes.clear();
    };
    let (result, ()) = tokio::join!(put(env, &coordinator), recover);
    result.expect("the delay is invisible");
}
