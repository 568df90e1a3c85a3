//! Fails each write operation of a replica's stores in turn, either before or after it takes
//! effect, and then simulates a power loss. All acknowledged commands must survive, and the replica
//! must recover.

use std::{collections::BTreeSet, time::Duration};

use crate::support::{TestCluster, init_commands};
use pacsvault_consensus::{Options, Replica};
use pacsvault_model::{
    catalog::Command,
    ids::{NodeId, VolumeId},
};
use pacsvault_ports::peer::Freshness;
use pacsvault_simdisk::kv::{FailureTiming, SimKvMedia};

/// The crash points covered by `acked_commands_survive_a_crash_at_every_operation`.
const WRITE_POINTS: [&str; 5] = [
    "consensus.1",
    "consensus.3",
    "consensus.4",
    "consensus.5",
    "consensus.8",
];
/// The crash points covered by `snapshot_install_survives_a_crash_at_every_operation`.
const SNAPSHOT_POINTS: [&str; 2] = ["consensus.6", "consensus.7"];
/// The crash point covered by the model test in `storage.rs`, which truncates and crashes.
const TRUNCATION_POINTS: [&str; 1] = ["consensus.2"];

/// The crash points covered by `power_loss.rs`, which rebuilds the derived tables and rolls back a
/// voter.
const REBUILD_AND_ROLLBACK_POINTS: [&str; 5] = [
    "consensus.9",
    "consensus.10",
    "consensus.11",
    "consensus.12",
    "consensus.13",
];

/// The crash point covered by `rescue.rs`.
const RESCUE_POINTS: [&str; 1] = ["consensus.14"];

/// Far more operations than any workload in this file performs.
const OPERATIONS_MAX: u64 = 400;

fn short_log_and_timeouts(options: &mut Options) {
    options.snapshot_every = 5;
    options.log_keep = 2;
    options.linger = Duration::ZERO;
    options.deadline = Duration::from_secs(2);
    options.election_min = Duration::from_millis(100);
    options.election_max = Duration::from_millis(200);
    options.heartbeat = Duration::from_millis(30);
}

fn volume(number: u64) -> VolumeId {
    VolumeId((u128::from(number) + 1).to_be_bytes())
}

fn add_volume(number: u64) -> Vec<Command> {
    vec![Command::AddVolume {
        node: NodeId(1),
        volume: volume(number),
        capacity_bytes: 1 << 30,
    }]
}

fn volumes(replica: &dyn Replica) -> BTreeSet<VolumeId> {
    replica
        .layout()
        .map(|layout| layout.volumes.keys().copied().collect())
        .unwrap_or_default()
}

/// Initializes a cluster and writes until an operation fails. Returns the acknowledged volumes, and
/// whether the workload completed.
async fn run_workload(cluster: &mut TestCluster) -> (BTreeSet<VolumeId>, bool) {
    let mut acked = BTreeSet::new();
    let Ok(replica) = cluster.try_start_as(1, 1).await else {
        return (acked, false);
    };
    if replica.initialize().await.is_err() || replica.propose_own(init_commands()).await.is_err() {
        return (acked, false);
    }
    for number in 0..24 {
        if replica.propose_own(add_volume(number)).await.is_err() {
            return (acked, false);
        }
        acked.insert(volume(number));
    }
    (acked, true)
}

fn store_media(cluster: &mut TestCluster, id: u64, is_log_store: bool) -> SimKvMedia {
    let node = cluster.node(id);
    if is_log_store {
        node.log.clone()
    } else {
        node.state.clone()
    }
}

#[tokio::test(start_paused = true)]
async fn acked_commands_survive_a_crash_at_every_operation() {
    assert_eq!(
        WRITE_POINTS.len()
            + SNAPSHOT_POINTS.len()
            + TRUNCATION_POINTS.len()
            + REBUILD_AND_ROLLBACK_POINTS.len()
            + RESCUE_POINTS.len(),
        14
    );
    for is_log_store in [true, false] {
        let mut crash_count = 0;
        for operation in 0..OPERATIONS_MAX {
            let timing = if operation % 2 == 0 {
                FailureTiming::Before
            } else {
                FailureTiming::After
            };
            let mut cluster = TestCluster::new(short_log_and_timeouts);
            let media = store_media(&mut cluster, 1, is_log_store);
            media.fail_at(operation, timing);
            let (acked, completed) = run_workload(&mut cluster).await;
            if completed && media.operation_count() <= operation {
                break;
            }
            crash_count += 1;
            cluster.crash(1, operation).await;
            let replica = cluster.start(1).await;
            if replica.initialize().await.is_ok() {
                assert!(acked.is_empty(), "operation {operation} lost the whole log");
                continue;
            }
            replica
                .wait(Freshness::Linearizable)
                .await
                .expect("the replica is the leader again");
            let stored = volumes(replica.as_ref());
            assert!(
                stored.is_superset(&acked),
                "operation {operation} lost {:?}",
                acked.difference(&stored)
            );
        }
        assert!(crash_count > 10, "only {crash_count} operations");
    }
}

#[tokio::test(start_paused = true)]
async fn snapshot_install_survives_a_crash_at_every_operation() {
    let mut cluster = TestCluster::init(short_log_and_timeouts).await;
    for number in 0..40 {
        cluster
            .replica(1)
            .propose_own(add_volume(number))
            .await
            .expect("acked");
    }
    // Each iteration fails a different operation on a new node, which keeps its disks across the
    // crash.
    for operation in 0..10_u64 {
        let id = operation + 2;
        store_media(&mut cluster, id, false).fail_at(operation, FailureTiming::Before);
        let incarnation = u8::try_from(id).expect("small");
        cluster.start(id).await;
        cluster
            .replica(1)
            .propose_own(vec![crate::support::join(id, incarnation)])
            .await
            .expect("joined");
        cluster
            .wait_until("the node has stopped or caught up", |cluster| {
                let replica = cluster.replica(id);
                replica.status().fatal.is_some() || volumes(replica.as_ref()).len() == 40
            })
            .await;
        cluster.crash(id, operation).await;
        // Disarm the fault in case it was not triggered.
        store_media(&mut cluster, id, false).fail_at(u64::MAX, FailureTiming::Before);
        cluster.start(id).await;
        cluster
            .wait_until("the node has caught up", |cluster| {
                volumes(cluster.replica(id).as_ref()).len() == 40
            })
            .await;
        let remove = Command::ForceRemoveNode { node: NodeId(id) };
        cluster
            .replica(1)
            .propose_own(vec![remove])
            .await
            .expect("removed");
        cluster
            .wait_until("the node is removed", |cluster| {
                let status = cluster.replica(1).status();
                !status.voters.contains(&NodeId(id))
                    && !status.learners.contains(&NodeId(id))
                    && !status.joint
            })
            .await;
        cluster.stop(id).await;
        cluster.nodes.remove(&id);
    }
}
