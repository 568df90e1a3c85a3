//! Tests of conditions that a cluster must detect automatically: clock skew, rollbacks, address
//! changes and the loss of the leader.

use std::{ops::RangeInclusive, time::Duration};

use pacsvault_consensus::{Options, Status};
use pacsvault_model::{
    catalog::{Command, Outcome},
    ids::{LogIndex, NodeId, VolumeId, WallMillis},
};
use pacsvault_ports::{
    env::Env,
    peer::{Freshness, Target},
};

use crate::support::{TestCluster, join};

const YEAR_MS: i64 = 365 * 86_400_000;

fn short_settle_time(options: &mut Options) {
    options.leader_settle = Duration::from_secs(1);
}

async fn write(cluster: &TestCluster, node_id: u64, number: u128) {
    let add = Command::AddVolume {
        node: NodeId(node_id),
        volume: VolumeId(number.to_be_bytes()),
        capacity_bytes: 1 << 30,
    };
    let outcomes = cluster
        .replica(node_id)
        .propose_own(vec![add])
        .await
        .expect("the proposal commits");
    assert_eq!(outcomes, vec![Outcome::Done]);
}

/// Returns the milliseconds by which cluster time is ahead of true time.
fn catalog_ahead_ms(cluster: &TestCluster, node_id: u64) -> i64 {
    let now = cluster.env.wall().0;
    i64::try_from(cluster.replica(node_id).catalog_time().0).expect("small")
        - i64::try_from(now).expect("small")
}

#[tokio::test(start_paused = true)]
async fn leader_with_skewed_clock_is_replaced_without_moving_cluster_time() {
    let mut cluster = TestCluster::init(short_settle_time).await;
    cluster.grow(3, 3).await;
    cluster
        .wait_until("a leader is elected", |cluster| cluster.leader().is_some())
        .await;
    for (round, ahead_ms) in [(1, YEAR_MS), (2, -YEAR_MS)] {
        let skewed_node = cluster.leader().expect("a leader");
        let correct_node = skewed_node % 3 + 1;
        cluster.set_clock(skewed_node, ahead_ms);
        for number in 0..20 {
            write(&cluster, correct_node, round * 100 + number + 1).await;
        }
        assert!(
            catalog_ahead_ms(&cluster, correct_node).abs() < 60_000,
            "{}",
            catalog_ahead_ms(&cluster, correct_node)
        );
        cluster
            .wait_until("another node is the leader", |cluster| {
                cluster.leader().is_some_and(|leader| leader != skewed_node)
            })
            .await;
        let leader = cluster.leader().expect("a leader");
        cluster
            .wait_until("the skewed clock is reported", |cluster| {
                let clocks = cluster.replica(leader).status().clocks;
                let skewed: Vec<_> = clocks
                    .iter()
                    .filter(|offset| offset.is_skewed())
                    .map(|offset| offset.node)
                    .collect();
                clocks.len() == 3 && skewed == [NodeId(skewed_node)]
            })
            .await;
        write(&cluster, skewed_node, round * 100).await;
        assert!(catalog_ahead_ms(&cluster, correct_node).abs() < 60_000);
        cluster.set_clock(skewed_node, 0);
    }
    cluster.wait_until_converged().await;
}

#[tokio::test(start_paused = true)]
async fn jump_of_all_clocks_moves_cluster_time_only_when_confirmed() {
    let mut cluster = TestCluster::init(short_settle_time).await;
    cluster.grow(3, 3).await;
    (1..=3).for_each(|node| cluster.set_clock(node, YEAR_MS));
    tokio::time::sleep(Duration::from_secs(15)).await;
    let leader = cluster.leader().expect("a leader");
    for (confirmed_ms, expected_ms) in [(-YEAR_MS, 0), (2 * YEAR_MS, YEAR_MS)] {
        let replica = cluster.replica(leader);
        assert!(replica.status().clock_jump.is_some());
        let time = WallMillis(cluster.env.wall().0.saturating_add_signed(confirmed_ms));
        let confirmation = replica.propose_own(vec![Command::ConfirmTime(time)]);
        confirmation.await.expect("the proposal commits");
        assert!(catalog_ahead_ms(&cluster, leader).abs_diff(expected_ms) < 1_000);
    }
    assert_eq!(cluster.replica(leader).status().clock_jump, None);
}

/// Gives a starting replica several seconds to reach the others before it campaigns.
fn long_election_timeouts(options: &mut Options) {
    short_settle_time(options);
    options.election_min = Duration::from_secs(1);
    options.election_max = Duration::from_secs(2);
}

/// Configures all three nodes as seeds.
fn with_seeds(options: &mut Options) {
    short_settle_time(options);
    let seed = |id| Target {
        address: crate::support::name(id),
        name: Some(crate::support::name(id).parse().expect("a name")),
    };
    options.seeds = (1..=3).map(seed).collect();
}

async fn write_range(cluster: &TestCluster, node_id: u64, numbers: RangeInclusive<u128>) {
    for number in numbers {
        write(cluster, node_id, number).await;
    }
}

/// Adds one volume for each of `numbers`, so that the leader records a match index for `id`. All
/// replicas apply the earlier writes before the last one is sent.
async fn write_and_record_match(cluster: &TestCluster, id: u64, numbers: RangeInclusive<u128>) {
    let last = *numbers.end();
    write_range(cluster, id, *numbers.start()..=last - 1).await;
    cluster.wait_until_converged().await;
    write(cluster, id, last).await;
    cluster.wait_until_converged().await;
}

/// Stops `id` and copies its disks.
async fn stop_and_copy(cluster: &mut TestCluster, id: u64) -> crate::support::DiskCopy {
    cluster.stop(id).await;
    cluster.copy_disks(id)
}

/// Waits until the leader adds `id` again, restarts the node, and waits until it is a voter.
async fn rejoin(cluster: &mut TestCluster, id: u64) {
    let reset_pending = |cluster: &TestCluster| cluster.replica(id).status().reset_pending;
    cluster
        .wait_until("the node is added again", reset_pending)
        .await;
    cluster.stop(id).await;
    cluster.start(id).await;
    let has_rejoined = |cluster: &TestCluster| {
        let statuses = cluster.statuses();
        let is_settled = |status: &Status| {
            status.voters.len() == 3 && !status.joint && status.missing_up_to.is_none()
        };
        statuses.len() == 3 && statuses.iter().all(is_settled)
    };
    cluster
        .wait_until("the node has caught up and is a voter", has_rejoined)
        .await;
}

#[tokio::test(start_paused = true)]
async fn rolled_back_voter_rejoins_as_new_replica() {
    let mut cluster = TestCluster::init(short_settle_time).await;
    cluster.grow(3, 3).await;
    cluster
        .wait_until("a leader is elected", |cluster| cluster.leader().is_some())
        .await;
    let victim = cluster.leader().expect("a leader") % 3 + 1;
    let copy = stop_and_copy(&mut cluster, victim).await;
    cluster.start(victim).await;
    write_and_record_match(&cluster, victim, 1..=30).await;
    // Without a majority, the leader cannot remove the replica and add its node again.
    let stopped_node = (1..=3)
        .find(|id| *id != victim && cluster.leader() != Some(*id))
        .expect("a third node exists");
    cluster.stop(stopped_node).await;
    cluster.stop(victim).await;
    cluster.roll_back(victim, copy);
    cluster.start(victim).await;
    cluster
        .wait_until("the rollback is detected", |cluster| {
            cluster.replica(victim).status().missing_up_to.is_some()
        })
        .await;
    assert!(
        cluster
            .replica(victim)
            .wait(Freshness::AtLeast(LogIndex(0)))
            .await
            .is_err(),
        "a retired replica serves no reads"
    );
    let retired_copy = stop_and_copy(&mut cluster, victim).await;
    cluster.start(stopped_node).await;
    cluster.start(victim).await;
    rejoin(&mut cluster, victim).await;
    // Roll the node back to the copy in which it was retired. That copy names a next replica ID
    // that the node has used in the meantime, so the node must generate another one.
    write_and_record_match(&cluster, victim, 31..=60).await;
    cluster.stop(victim).await;
    cluster.roll_back(victim, retired_copy);
    cluster.start(victim).await;
    rejoin(&mut cluster, victim).await;
    // The rejoined node counts toward the quorum: writes succeed while another node is down.
    cluster.stop(victim % 3 + 1).await;
    write(&cluster, victim, 99).await;
}

#[tokio::test(start_paused = true)]
async fn node_rolled_back_to_sole_voter_yields_to_majority() {
    let mut cluster = TestCluster::init(with_seeds).await;
    let copies = [stop_and_copy(&mut cluster, 1).await, cluster.copy_disks(1)];
    cluster.start(1).await;
    cluster.grow(3, 3).await;
    for (round, copy) in (1..).zip(copies) {
        write_and_record_match(&cluster, 1, round * 100..=round * 100 + 20).await;
        cluster.stop(1).await;
        cluster.roll_back(1, copy);
        cluster
            .wait_until("another node is the leader", |cluster| {
                cluster.leader().is_some_and(|leader| leader != 1)
            })
            .await;
        if round == 2 {
            cluster.start(1).await;
            let is_leader = |cluster: &TestCluster| {
                cluster.replica(1).status().current_leader() == Some(NodeId(1))
            };
            let detected_rollback =
                |cluster: &TestCluster| cluster.replica(1).status().missing_up_to.is_some();
            cluster
                .wait_until("node 1 leads or detects the rollback", |cluster| {
                    is_leader(cluster) || detected_rollback(cluster)
                })
                .await;
            assert!(!is_leader(&cluster));
        } else {
            // While it is cut off, the node cannot detect the rollback. It must do so later, even
            // though its log is then the longest.
            cluster.disconnect(1);
            cluster.start(1).await;
            write_range(&cluster, 1, 1_000..=1_200).await;
            let longest = cluster
                .statuses()
                .iter()
                .map(|status| (status.last_log, status.node))
                .max()
                .expect("nodes are running")
                .1;
            assert_eq!(longest, NodeId(1));
            cluster.reconnect(1);
        }
        rejoin(&mut cluster, 1).await;
        cluster.wait_until_converged().await;
        let layout = cluster.replica(1).layout().expect("a layout");
        assert_eq!(
            layout.volumes.len(),
            21 * usize::try_from(round).expect("small"),
            "only the majority's writes remain"
        );
    }
}

/// Like [`with_seeds`], but purges the log early.
fn short_log(options: &mut Options) {
    with_seeds(options);
    options.snapshot_every = 50;
    options.log_keep = 10;
}

#[tokio::test(start_paused = true)]
async fn sole_voter_detects_rollback_despite_longer_log() {
    let mut cluster = TestCluster::init(short_log).await;
    cluster.grow(2, 1).await;
    let copy = stop_and_copy(&mut cluster, 1).await;
    cluster.start(1).await;
    write_and_record_match(&cluster, 1, 1..=20).await;
    let lost_index = cluster.replica(1).status().last_log.0;
    cluster.disconnect(2);
    cluster.stop(1).await;
    cluster.roll_back(1, copy);
    cluster.start(1).await;
    write_range(&cluster, 1, 100..=250).await;
    let key = [b"e".as_slice(), &lost_index.to_be_bytes()].concat();
    cluster
        .wait_until("the conflicting entry is purged", |cluster| {
            !cluster.nodes[&1].log.content().contains_key(&key)
        })
        .await;
    cluster.reconnect(2);
    cluster
        .wait_until("the rollback is detected", |cluster| {
            cluster.replica(1).status().missing_up_to.is_some()
        })
        .await;
    let other = cluster.replica(2);
    assert_eq!(
        (
            other.status().fatal,
            other.layout().map(|layout| layout.volumes.len())
        ),
        (None, Some(20))
    );
}

/// Returns the number of volumes in the catalog of node 1.
fn volume_count(cluster: &TestCluster) -> usize {
    cluster
        .replica(1)
        .layout()
        .map_or(0, |layout| layout.volumes.len())
}

/// Copies the disks of nodes 2 and 3, then writes until node 1 has persisted newer match indexes
/// for them. Returns the copies and the number of volumes.
async fn copy_then_write(cluster: &mut TestCluster) -> ([crate::support::DiskCopy; 2], usize) {
    let old_copies = [
        stop_and_copy(cluster, 2).await,
        stop_and_copy(cluster, 3).await,
    ];
    cluster.start(2).await;
    cluster.start(3).await;
    // Wait for two changes of the durable match indexes, because only the second is certain to
    // reflect the writes after the copies.
    let durable_match_indexes = |cluster: &TestCluster| {
        cluster.nodes[&1]
            .log
            .durable()
            .get(b"h".as_slice())
            .cloned()
    };
    let mut written = 30;
    write_and_record_match(cluster, 1, 1..=written).await;
    for _ in 0..2 {
        let before = durable_match_indexes(cluster);
        while durable_match_indexes(cluster) == before {
            written += 1;
            write(cluster, 1, written).await;
        }
    }
    let written = usize::try_from(written).expect("small");
    cluster
        .wait_until("node 1 has caught up", |cluster| {
            volume_count(cluster) == written
        })
        .await;
    (old_copies, written)
}

/// Returns whether nodes 2 and 3 have detected their rollback.
fn both_detected_rollback(cluster: &TestCluster) -> bool {
    [2, 3]
        .iter()
        .all(|id| cluster.replica(*id).status().missing_up_to.is_some())
}

#[tokio::test(start_paused = true)]
async fn majority_detects_rollback_despite_longer_log() {
    let mut cluster = TestCluster::init(short_settle_time).await;
    cluster.grow(3, 3).await;
    let (old_copies, written) = copy_then_write(&mut cluster).await;
    for id in 1..=3 {
        cluster.stop(id).await;
    }
    for (id, copy) in (2..).zip(old_copies) {
        cluster.roll_back(id, copy);
        cluster.start(id).await;
    }
    cluster
        .wait_until("a leader is elected", |cluster| cluster.leader().is_some())
        .await;
    write_range(&cluster, 2, 1_000..=1_200).await;
    cluster.start(1).await;
    cluster
        .wait_until("both nodes detect the rollback", both_detected_rollback)
        .await;
    assert_eq!(
        (cluster.replica(1).status().fatal, volume_count(&cluster)),
        (None, written)
    );
}

#[tokio::test(start_paused = true)]
async fn majority_rollback_loses_no_committed_writes() {
    let mut cluster = TestCluster::init(long_election_timeouts).await;
    cluster.grow(3, 3).await;
    let (old_copies, written) = copy_then_write(&mut cluster).await;
    let current_copies = [
        stop_and_copy(&mut cluster, 2).await,
        stop_and_copy(&mut cluster, 3).await,
    ];
    cluster.stop(1).await;
    cluster.start(1).await;
    for (id, copy) in (2..).zip(old_copies) {
        cluster.roll_back(id, copy);
        cluster.start(id).await;
    }
    cluster
        .wait_until("both nodes detect the rollback", both_detected_rollback)
        .await;
    assert_eq!(volume_count(&cluster), written);
    // No leader can remove nodes 2 and 3, so they discard nothing. The cluster resumes once their
    // current disks are restored.
    for (id, copy) in (2..).zip(current_copies) {
        assert_eq!(cluster.replica(id).status().fatal, None);
        cluster.stop(id).await;
        cluster.roll_back(id, copy);
        cluster.start(id).await;
    }
    write(&cluster, 2, 1 << 64).await;
    cluster.wait_until_converged().await;
    assert_eq!(volume_count(&cluster), written + 1);
}

#[tokio::test(start_paused = true)]
async fn members_that_moved_find_each_other_without_a_leader() {
    let mut cluster = TestCluster::init(short_settle_time).await;
    cluster.grow(3, 3).await;
    cluster
        .wait_until("a leader is elected", |cluster| cluster.leader().is_some())
        .await;
    // First the leader moves, and then two of the three nodes move together.
    for moved_nodes in [vec![cluster.leader().expect("a leader")], vec![1, 2]] {
        for id in &moved_nodes {
            cluster.stop(*id).await;
        }
        for id in &moved_nodes {
            let next = format!(
                "{}-moved",
                cluster
                    .moved_addresses
                    .get(id)
                    .cloned()
                    .unwrap_or_else(|| crate::support::name(*id))
            );
            cluster.moved_addresses.insert(*id, next);
            cluster.start(*id).await;
        }
        cluster
            .wait_until("all nodes agree on a leader", |cluster| {
                cluster.leader().is_some()
            })
            .await;
        let read_index = cluster
            .replica(3)
            .wait(Freshness::Linearizable)
            .await
            .expect("a fresh read");
        cluster
            .wait_until("all nodes have caught up", |cluster| {
                cluster
                    .statuses()
                    .iter()
                    .filter(|status| status.applied >= read_index)
                    .count()
                    == 3
            })
            .await;
    }
    write(&cluster, 1, 7).await;
    cluster.wait_until_converged().await;
}

#[tokio::test(start_paused = true)]
async fn leader_is_reported_only_while_in_contact() {
    let mut cluster = TestCluster::init(short_settle_time).await;
    cluster.grow(3, 3).await;
    cluster
        .wait_until("a leader is elected", |cluster| cluster.leader().is_some())
        .await;
    let leader = cluster.leader().expect("a leader");
    let survivor = leader % 3 + 1;
    let stopped_node = survivor % 3 + 1;
    let reported_leader =
        |cluster: &TestCluster, id: u64| cluster.replica(id).status().current_leader();
    assert_eq!(reported_leader(&cluster, survivor), Some(NodeId(leader)));
    // Neither the leader nor its follower reports a leader once the majority stops responding.
    cluster.stop(stopped_node).await;
    cluster.disconnect(survivor);
    cluster
        .wait_until("neither node reports a leader", |cluster| {
            [leader, survivor]
                .iter()
                .all(|id| reported_leader(cluster, *id).is_none())
        })
        .await;
    cluster.reconnect(survivor);
    cluster
        .wait_until("both nodes report a leader", |cluster| {
            [leader, survivor]
                .iter()
                .all(|id| reported_leader(cluster, *id).is_some())
        })
        .await;
    let last = cluster.leader().expect("a leader");
    let remaining = if last == leader { survivor } else { leader };
    cluster.stop(last).await;
    cluster
        .wait_until("the remaining node reports no leader", |cluster| {
            reported_leader(cluster, remaining).is_none()
        })
        .await;
    let leaderless_for = cluster
        .replica(remaining)
        .status()
        .leaderless_for
        .expect("the node is leaderless");
    assert!(
        leaderless_for > Duration::from_millis(500)
            && leaderless_for < crate::support::WAIT_TIMEOUT,
        "{leaderless_for:?}"
    );
    // After a restart, the node does not report the leader from its previous run.
    cluster.stop(remaining).await;
    cluster.start(remaining).await;
    assert_eq!(reported_leader(&cluster, remaining), None);
}

#[tokio::test(start_paused = true)]
async fn restarted_voter_elects_a_candidate_that_its_log_does_not_list() {
    let mut cluster = TestCluster::init(short_settle_time).await;
    cluster.grow(3, 3).await;
    cluster.stop(3).await;
    cluster.start(4).await;
    cluster.start(5).await;
    cluster
        .replica(1)
        .propose_own(vec![join(4, 4), join(5, 5)])
        .await
        .expect("the proposal commits");
    cluster
        .wait_until("the new nodes are voters", |cluster| {
            let statuses = cluster.statuses();
            statuses
                .iter()
                .all(|status| !status.joint && status.voters.len() == 5)
        })
        .await;
    cluster.crash(1, 0).await;
    cluster.crash(2, 0).await;

    cluster.start(3).await;

    cluster
        .wait_until("a leader is elected", |cluster| cluster.leader().is_some())
        .await;
}
