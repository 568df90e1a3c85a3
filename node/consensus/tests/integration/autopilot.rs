//! Tests of the autopilot: version activation, leadership transfer, and members that join, lag or
//! are removed.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use crate::support::{TestCluster, join_with_version, site};
use pacsvault_consensus::Options;
use pacsvault_model::{
    catalog::{COMMANDS_VERSION, Command, Outcome, Rejection},
    ids::{LogIndex, NodeId, VolumeId},
    layout::NodeState,
    wire::{decode_framed, encode_framed, v1},
};
use pacsvault_ports::{
    kv::{Batch, Durability, Kv},
    peer::Freshness,
};

fn volume(number: u64) -> VolumeId {
    VolumeId((u128::from(number) + 1).to_be_bytes())
}

fn add_volume(number: u64) -> Command {
    Command::AddVolume {
        node: NodeId(1),
        volume: volume(number),
        capacity_bytes: 1 << 30,
    }
}

fn set_node_state(node: u64, state: NodeState) -> Command {
    Command::SetNodeState {
        node: NodeId(node),
        state,
    }
}

fn short_settle_time(options: &mut Options) {
    options.leader_settle = Duration::from_secs(1);
    long_election_timeouts(options);
}

/// Prevents spurious elections on a busy machine, because these tests check why leadership changed.
fn long_election_timeouts(options: &mut Options) {
    options.election_min = Duration::from_secs(3);
    options.election_max = Duration::from_secs(5);
}

/// Proposes `command` on the given node and returns its outcome.
async fn propose(cluster: &TestCluster, node_id: u64, command: Command) -> Outcome {
    let outcomes = cluster
        .replica(node_id)
        .propose_own(vec![command])
        .await
        .expect("the proposal commits");
    outcomes.into_iter().next().expect("one outcome")
}

#[tokio::test(start_paused = true)]
async fn unsupported_command_never_enters_the_log() {
    let mut cluster = TestCluster::init(short_settle_time).await;
    cluster.grow(3, 3).await;
    let pending = Outcome::Rejected(Rejection::UpgradePending {
        needed: 2,
        present: 1,
    });
    for node_id in 1..=3 {
        let before = cluster.replica(node_id).status().last_log;
        assert_eq!(
            propose(&cluster, node_id, Command::Activate { version: 2 }).await,
            pending
        );
        assert!(
            cluster.replica(node_id).status().last_log.0 <= before.0 + 1,
            "only the autopilot may have written"
        );
    }
    // The other commands in the same proposal are applied and get their own outcomes.
    let mixed = vec![
        add_volume(1),
        Command::Activate { version: 2 },
        add_volume(2),
    ];
    let outcomes = cluster
        .replica(2)
        .propose_own(mixed)
        .await
        .expect("the proposal commits");
    assert_eq!(outcomes, vec![Outcome::Done, pending, Outcome::Done]);
    cluster.wait_until_converged().await;
}

/// Rewrites the stored cluster version of a stopped node, as if an earlier release had written its
/// catalog.
fn store_cluster_version(cluster: &TestCluster, id: u64, version: u32) {
    const META_KEY: [u8; 1] = [1];
    let store = cluster.nodes[&id].state.open();
    let stored = store
        .get(&META_KEY)
        .expect("the store is readable")
        .expect("the meta record exists");
    let meta = v1::Meta {
        format: version,
        ..decode_framed("meta record", &stored).expect("the meta record is valid")
    };
    let mut batch = Batch::default();
    batch.put(META_KEY.to_vec(), encode_framed(&meta));
    store
        .write(batch, Durability::Synced)
        .expect("the store is writable");
    store.flush().expect("the store is writable");
}

#[tokio::test(start_paused = true)]
async fn leader_activates_the_version_that_all_members_support() {
    let mut cluster = TestCluster::init(|_| ()).await;
    cluster.grow(3, 3).await;
    cluster.wait_until_converged().await;
    for id in 1..=3 {
        cluster.stop(id).await;
        store_cluster_version(&cluster, id, COMMANDS_VERSION - 1);
    }
    let version = |cluster: &TestCluster, id| {
        cluster
            .replica(id)
            .layout()
            .map(|layout| layout.cluster_version)
    };
    cluster.start(1).await;
    assert_eq!(version(&cluster, 1), Some(COMMANDS_VERSION - 1));
    cluster.start(2).await;
    cluster.start(3).await;
    let is_active =
        |cluster: &TestCluster| (1..=3).all(|id| version(cluster, id) == Some(COMMANDS_VERSION));
    cluster
        .wait_until("the new version is active", is_active)
        .await;
    assert_eq!(propose(&cluster, 1, add_volume(1)).await, Outcome::Done);
    cluster.wait_until_converged().await;
}

#[tokio::test(start_paused = true)]
async fn node_with_an_unsupported_cluster_version_does_not_start() {
    let mut cluster = TestCluster::init(|_| ()).await;
    cluster.stop(1).await;
    let version = COMMANDS_VERSION + 1;
    store_cluster_version(&cluster, 1, version);
    let error = cluster
        .try_start_as(1, 1)
        .await
        .err()
        .expect("the replica does not start");
    let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| {
        error.source()
    });
    let message = Vec::from_iter(causes.map(ToString::to_string)).join(": ");
    assert!(
        message.contains(&format!(
            "cluster version {version} is active, but this binary"
        )),
        "{message}"
    );
}

#[tokio::test(start_paused = true)]
async fn leadership_moves_permanently_off_a_down_node() {
    let mut cluster = TestCluster::init(short_settle_time).await;
    cluster.grow(3, 3).await;
    let old_leader = cluster.leader().expect("a leader");
    assert_eq!(
        propose(&cluster, 1, set_node_state(old_leader, NodeState::Down)).await,
        Outcome::Done
    );
    cluster
        .wait_until("another node is the leader", |cluster| {
            cluster.leader().is_some_and(|leader| leader != old_leader)
        })
        .await;
    let new_leader = cluster.leader().expect("a leader");
    let term = cluster.replica(new_leader).status().term;
    assert_eq!(
        propose(&cluster, 1, set_node_state(old_leader, NodeState::Up)).await,
        Outcome::Done
    );
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert_eq!(
        cluster.leader(),
        Some(new_leader),
        "leadership does not move back without a reason"
    );
    assert_eq!(cluster.replica(new_leader).status().term, term);
    // If no node is eligible, the cluster still has a leader.
    for id in 1..=3 {
        assert_eq!(
            propose(&cluster, 1, set_node_state(id, NodeState::Down)).await,
            Outcome::Done
        );
    }
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(cluster.leader().is_some());
    cluster.wait_until_converged().await;
}

#[tokio::test(start_paused = true)]
async fn leadership_returns_to_the_preferred_site_once() {
    let mut cluster = TestCluster::init(|options| {
        long_election_timeouts(options);
        // Leadership moves to the preferred site only when 30 times this duration has passed since
        // the last election.
        options.leader_settle = Duration::from_millis(200);
        Arc::make_mut(options.config_override.get_or_insert_default())
            .healing
            .preferred_leader_site = Some(site(3));
    })
    .await;
    cluster.grow(3, 3).await;
    cluster
        .wait_until("node 3 leads", |cluster| cluster.leader() == Some(3))
        .await;
    cluster.crash(3, 5).await;
    cluster
        .wait_until("another node is the leader", |cluster| {
            matches!(cluster.leader(), Some(1 | 2))
        })
        .await;
    cluster.start(3).await;
    cluster
        .wait_until("node 3 leads again", |cluster| cluster.leader() == Some(3))
        .await;
    let term = cluster.replica(3).status().term;
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert_eq!(
        (cluster.leader(), cluster.replica(3).status().term),
        (Some(3), term)
    );
}

#[tokio::test(start_paused = true)]
async fn best_connected_node_leads_during_partial_partition() {
    assert_third_node_leads_while_partitioned(&[(1, 2), (2, 1)]).await;
    // A firewall can block one direction. Replication to node 2 then continues.
    assert_third_node_leads_while_partitioned(&[(2, 1)]).await;
}

async fn assert_third_node_leads_while_partitioned(pairs: &[(u64, u64)]) {
    let mut cluster = TestCluster::init(|options| {
        long_election_timeouts(options);
        // Leadership moves to the preferred site only when 30 times this duration has passed since
        // the last election.
        options.leader_settle = Duration::from_millis(200);
        Arc::make_mut(options.config_override.get_or_insert_default())
            .healing
            .preferred_leader_site = Some(site(1));
    })
    .await;
    cluster.grow(3, 3).await;
    cluster
        .wait_until("node 1 leads", |cluster| cluster.leader() == Some(1))
        .await;
    cluster.set_partitioned(pairs);
    // The failure detector does this when the heartbeats of node 2 stop arriving.
    propose(&cluster, 1, set_node_state(2, NodeState::Suspect)).await;
    cluster
        .wait_until("node 3, which reaches both, leads", |cluster| {
            cluster.leader() == Some(3)
        })
        .await;
    let term = cluster.replica(3).status().term;
    assert_eq!(
        propose(&cluster, 2, set_node_state(2, NodeState::Up)).await,
        Outcome::Done
    );
    // The preferred site reaches fewer members, so leadership does not return yet.
    tokio::time::sleep(Duration::from_secs(8)).await;
    assert_eq!(
        (cluster.leader(), cluster.replica(3).status().term),
        (Some(3), term)
    );
    cluster.set_partitioned(&[]);
    cluster
        .wait_until("node 1 leads again", |cluster| cluster.leader() == Some(1))
        .await;
    cluster.wait_until_converged().await;
}

#[tokio::test(start_paused = true)]
async fn leadership_stays_when_a_node_is_unreachable_from_all() {
    let mut cluster = TestCluster::init(short_settle_time).await;
    cluster.grow(4, 3).await;
    let old_leader = cluster.leader().expect("a leader");
    let unreachable = if old_leader == 4 { 3 } else { 4 };
    cluster.blackhole(unreachable);
    let term = cluster.replica(old_leader).status().term;
    tokio::time::sleep(Duration::from_secs(12)).await;
    let status = cluster.replica(old_leader).status();
    assert_eq!(
        (status.leader, status.term),
        (Some(NodeId(old_leader)), term)
    );
}

#[tokio::test(start_paused = true)]
async fn removed_leader_leaves_the_raft_group() {
    let mut cluster = TestCluster::init(short_settle_time).await;
    cluster.grow(4, 3).await;
    let old_leader = cluster.leader().expect("a leader");
    let other = old_leader % 4 + 1;
    assert_eq!(
        propose(
            &cluster,
            other,
            Command::ForceRemoveNode {
                node: NodeId(old_leader)
            }
        )
        .await,
        Outcome::Done
    );
    cluster
        .wait_until("the old leader is removed", |cluster| {
            let status = cluster.replica(other).status();
            let listed = |list: &[NodeId]| list.contains(&NodeId(old_leader));
            let has_new_leader = status.leader.is_some_and(|leader| leader.0 != old_leader);
            has_new_leader && !listed(&status.voters) && !listed(&status.learners) && !status.joint
        })
        .await;
    cluster.stop(old_leader).await;
    assert_eq!(
        propose(&cluster, other, set_node_state(other, NodeState::Down)).await,
        Outcome::Done
    );
    assert_eq!(
        propose(&cluster, other, set_node_state(other, NodeState::Up)).await,
        Outcome::Done
    );
    // While one of the three nodes was down, the cluster may have shrunk to one voter.
    cluster
        .wait_until("there are three voters", |cluster| {
            cluster.replica(other).status().voters.len() == 3
        })
        .await;
    cluster.wait_until_converged().await;
    // Node IDs are never reused. A new incarnation with the same name is a new node.
    let joined = propose(&cluster, other, join_with_version(old_leader, 77, 1)).await;
    assert_eq!(joined, Outcome::Joined(NodeId(5)));
}

#[tokio::test(start_paused = true)]
async fn node_behind_purged_log_catches_up_during_writes() {
    let mut cluster = TestCluster::init(|options| {
        options.snapshot_every = 30;
        options.log_keep = 5;
        options.linger = Duration::ZERO;
    })
    .await;
    cluster.grow(3, 3).await;
    cluster
        .wait_until("a leader is elected", |cluster| cluster.leader().is_some())
        .await;
    let lagging = cluster.leader().expect("a leader") % 3 + 1;
    let other = lagging % 3 + 1;
    cluster.crash(lagging, 11).await;
    let applied_at_crash = cluster.replica(other).status().applied;
    for number in 0..200 {
        assert_eq!(
            propose(&cluster, other, add_volume(number)).await,
            Outcome::Done
        );
    }
    assert!(cluster.replica(other).status().applied.0 > applied_at_crash.0 + 100);
    let stop = Arc::new(AtomicBool::new(false));
    let writer = cluster.replica(other).clone();
    let writer_stop = stop.clone();
    let writes = tokio::spawn(async move {
        let mut number = 1_000;
        while !writer_stop.load(Ordering::SeqCst) {
            writer
                .propose_own(vec![add_volume(number)])
                .await
                .expect("the proposal commits");
            number += 1;
        }
        number - 1_000
    });
    cluster.start(lagging).await;
    let read_index = cluster
        .replica(other)
        .wait(Freshness::Linearizable)
        .await
        .expect("a fresh read");
    cluster
        .wait_until("the node catches up during writes", |cluster| {
            cluster.replica(lagging).status().applied > LogIndex(read_index.0 + 50)
        })
        .await;
    stop.store(true, Ordering::SeqCst);
    let written = writes.await.expect("no panic");
    assert!(written > 0);
    cluster.wait_until_converged().await;
    let layout = cluster
        .replica(lagging)
        .layout()
        .expect("the cluster is initialized");
    assert_eq!(layout.volumes.len() as u64, 200 + written);
}
