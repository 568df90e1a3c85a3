//! Tests recovery from one survivor after a majority of the voters is permanently lost, including a
//! power loss during the recovery.

use std::time::Duration;

use pacsvault_consensus::{Options, Replica};
use pacsvault_model::{
    catalog::{Command, Outcome},
    ids::{NodeId, VolumeId},
};
use pacsvault_ports::{crash::CROSSED, peer::Freshness};
use pacsvault_simdisk::kv::FailureTiming;

use crate::support::TestCluster;

fn short_settle_time(options: &mut Options) {
    options.leader_settle = Duration::from_secs(1);
}

fn add_volume(number: u128) -> Vec<Command> {
    vec![Command::AddVolume {
        node: NodeId(1),
        volume: VolumeId(number.to_be_bytes()),
        capacity_bytes: 1 << 30,
    }]
}

fn volume_count(replica: &dyn Replica) -> usize {
    replica.layout().map_or(0, |layout| layout.volumes.len())
}

#[tokio::test(start_paused = true)]
async fn returning_nodes_follow_rescued_survivor_after_crash() {
    let mut cluster = TestCluster::init(short_settle_time).await;
    cluster.grow(3, 3).await;
    for number in 1..=20 {
        assert_eq!(
            cluster
                .replica(1)
                .propose_own(add_volume(number))
                .await
                .expect("acked"),
            [Outcome::Done]
        );
    }
    cluster.wait_until_converged().await;
    for id in [1, 2, 3] {
        cluster.stop(id).await;
    }
    // The power fails during the recovery, which leaves the three voters unchanged.
    let log = cluster.nodes[&3].log.clone();
    log.fail_at(log.operation_count(), FailureTiming::Before);
    assert!(
        cluster
            .survivor(3)
            .expect("the stores open")
            .force_sole_member(7)
            .is_err()
    );
    log.crash(1);
    println!("{CROSSED}consensus.14");
    let survivor = cluster.survivor(3).expect("the stores open");
    let before = survivor.summary().expect("the node was a member");
    assert_eq!((before.voters.len(), before.layout.volumes.len()), (3, 20));
    survivor.force_sole_member(8).expect("written");

    let rescued = cluster.start(3).await;
    rescued
        .wait(Freshness::Linearizable)
        .await
        .expect("the survivor is the leader");
    assert_eq!(volume_count(rescued.as_ref()), 20);
    assert_eq!(
        rescued.propose_own(add_volume(21)).await.expect("acked"),
        [Outcome::Done]
    );
    // The other nodes return. Although they were a majority, they reset and follow the survivor.
    for id in [1, 2] {
        cluster.start(id).await;
        let reset_pending = |cluster: &TestCluster| cluster.replica(id).status().reset_pending;
        cluster
            .wait_until("the node is ready to reset", reset_pending)
            .await;
        cluster.stop(id).await;
        cluster.start(id).await;
    }
    cluster
        .wait_until("all nodes are caught-up voters", |cluster| {
            let statuses = cluster.statuses();
            statuses.len() == 3
                && statuses.iter().all(|status| {
                    status.voters.len() == 3 && !status.joint && status.missing_up_to.is_none()
                })
                && [1, 2, 3]
                    .iter()
                    .all(|id| volume_count(cluster.replica(*id).as_ref()) == 21)
        })
        .await;
    cluster.wait_until_converged().await;
}
