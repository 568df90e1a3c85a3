//! Tests of complete replicas over a loopback network: elections, proposals, reads, crashes,
//! snapshots and membership.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use pacsvault_consensus::{Options, Replica, Status};
use pacsvault_model::{
    catalog::{Command, Outcome},
    ids::{Digest, LogIndex, NodeId, VolumeId},
};
use pacsvault_ports::{
    kv::{Batch, Durability, Kv as _},
    peer::{Class, ErrorCode, Freshness},
};
use pacsvault_simdisk::kv::SimKvMedia;

use crate::support::{TestCluster, WAIT_TIMEOUT, join};

fn volume(number: u64) -> VolumeId {
    VolumeId((u128::from(number) + 1).to_be_bytes())
}

/// Returns a command with a visible effect: it adds a volume to node 1.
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

fn default_options(_: &mut Options) {}

#[tokio::test(start_paused = true)]
async fn proposals_from_any_node_are_readable_on_every_node() {
    let mut cluster = TestCluster::init(default_options).await;
    cluster.grow(3, 3).await;
    let proposals = (0..1_000_u64).map(|number| {
        let replica = cluster.replica(number % 3 + 1).clone();
        tokio::spawn(async move { replica.propose_own(add_volume(number)).await })
    });
    for proposal in proposals.collect::<Vec<_>>() {
        assert_eq!(proposal.await.expect("no panic"), Ok(vec![Outcome::Done]));
    }
    let before = cluster.replica(1).status().applied;
    for id in 1..=3 {
        let applied = cluster
            .replica(id)
            .wait(Freshness::Linearizable)
            .await
            .expect("a fresh read");
        assert!(applied >= LogIndex(1));
        assert_eq!(volumes(cluster.replica(id).as_ref()).len(), 1_000);
        cluster
            .replica(id)
            .wait(Freshness::AtLeast(before))
            .await
            .expect("it catches up");
    }
    let entries = cluster.replica(1).status().last_log.0;
    assert!(
        entries < 900,
        "1000 proposals took {entries} entries: they were not batched"
    );
    cluster.wait_until_converged().await;
}

#[tokio::test(start_paused = true)]
async fn crashed_leader_rejoins_after_failover() {
    let mut cluster = TestCluster::init(default_options).await;
    cluster.grow(3, 3).await;
    for number in 0..50 {
        cluster
            .replica(2)
            .propose_own(add_volume(number))
            .await
            .expect("acked");
    }
    let old_leader = cluster.leader().expect("a leader");
    cluster.crash(old_leader, 7).await;
    cluster
        .wait_until("another node is the leader", |cluster| {
            cluster.leader().is_some_and(|leader| leader != old_leader)
        })
        .await;
    let other = if old_leader == 1 { 2 } else { 1 };
    for number in 50..100 {
        cluster
            .replica(other)
            .propose_own(add_volume(number))
            .await
            .expect("acked");
    }
    cluster.start(old_leader).await;
    cluster.wait_until_converged().await;
    assert_eq!(volumes(cluster.replica(old_leader).as_ref()).len(), 100);
}

#[tokio::test(start_paused = true)]
async fn acked_commands_survive_power_loss_of_all_nodes() {
    let mut cluster = TestCluster::init(|options| {
        options.snapshot_every = 20;
        options.log_keep = 5;
    })
    .await;
    cluster.grow(3, 3).await;
    let mut acked = BTreeSet::new();
    for round in 0..6_u64 {
        let proposals = (0..40_u64).map(|n| {
            let number = round * 1_000 + n;
            let replica = cluster.replica(n % 3 + 1).clone();
            tokio::spawn(async move {
                replica
                    .propose_own(add_volume(number))
                    .await
                    .is_ok()
                    .then_some(volume(number))
            })
        });
        let proposals: Vec<_> = proposals.collect();
        if round % 2 == 0 {
            tokio::time::sleep(Duration::from_millis(3 + round)).await;
        } else {
            for proposal in proposals.iter().take(20) {
                while !proposal.is_finished() {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            }
        }
        for id in 1..=3 {
            cluster.crash(id, round * 31 + id).await;
        }
        for proposal in proposals {
            proposal.abort();
            if let Ok(Some(volume)) = proposal.await {
                acked.insert(volume);
            }
        }
        for id in 1..=3 {
            cluster.start(id).await;
        }
        cluster
            .replica(1)
            .wait(Freshness::Linearizable)
            .await
            .expect("a fresh read");
        let stored = volumes(cluster.replica(1).as_ref());
        assert!(
            stored.is_superset(&acked),
            "round {round} lost {:?}",
            acked.difference(&stored)
        );
        cluster.wait_until_converged().await;
    }
    assert!(acked.len() >= 60, "{} acked", acked.len());
}

#[tokio::test(start_paused = true)]
async fn new_node_fetches_a_snapshot() {
    let mut cluster = TestCluster::init(|options| {
        options.snapshot_every = 30;
        options.linger = Duration::ZERO;
    })
    .await;
    for number in 0..200 {
        cluster
            .replica(1)
            .propose_own(add_volume(number))
            .await
            .expect("acked");
    }
    let is_purged = |media: &SimKvMedia| media.content().contains_key(b"p".as_slice());
    cluster
        .wait_until("the log is purged", |cluster| {
            is_purged(&cluster.nodes[&1].log)
        })
        .await;
    cluster.grow(2, 1).await;
    cluster
        .wait_until("node 2 has caught up", |cluster| {
            volumes(cluster.replica(2).as_ref()).len() == 200
        })
        .await;
    // Node 2 records a purge position shortly after it installs the snapshot. It would have none if
    // it had received the log instead.
    cluster
        .wait_until("node 2 has a snapshot", |cluster| {
            is_purged(&cluster.nodes[&2].log)
        })
        .await;
    cluster.wait_until_converged().await;
    // The installed snapshot survives a crash, and the log continues from it.
    cluster.crash(2, 3).await;
    cluster
        .replica(1)
        .propose_own(add_volume(200))
        .await
        .expect("acked");
    cluster.start(2).await;
    cluster
        .wait_until("node 2 follows", |cluster| {
            volumes(cluster.replica(2).as_ref()).len() == 201
        })
        .await;
    cluster.wait_until_converged().await;
}

#[tokio::test(start_paused = true)]
async fn follower_catches_up_although_writes_outpace_its_snapshot() {
    let mut cluster = TestCluster::init(|options| {
        options.snapshot_every = 10;
        options.log_keep = 2;
        options.linger = Duration::ZERO;
    })
    .await;
    cluster.delay_snapshots(Duration::from_secs(2));
    let leader = cluster.replica(1).clone();
    for number in 0..50 {
        leader.propose_own(add_volume(number)).await.expect("acked");
    }
    let follower = cluster.start(2).await;
    leader.propose_own(vec![join(2, 2)]).await.expect("applied");
    let write_until_caught_up = async {
        while follower.status().applied.0 + 5 < leader.status().applied.0 {
            leader.propose_own(add_volume(0)).await.expect("acked");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, write_until_caught_up)
        .await
        .expect("the follower catches up");
}

#[tokio::test(start_paused = true)]
async fn reader_on_a_learner_does_not_wait_for_the_next_batch() {
    let mut cluster = TestCluster::init(default_options).await;
    cluster.grow(2, 1).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    for number in 0..2 {
        cluster
            .replica(1)
            .propose_own(add_volume(number))
            .await
            .expect("acked");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    let read = cluster.replica(2).wait(Freshness::Linearizable);
    let read = tokio::time::timeout(Duration::from_millis(10), read).await;
    assert!(matches!(read, Ok(Ok(_))), "{read:?}");
}

#[tokio::test(start_paused = true)]
async fn restarted_leader_does_not_resume_its_term() {
    let mut cluster = TestCluster::init(default_options).await;
    cluster
        .replica(1)
        .propose_own(add_volume(0))
        .await
        .expect("acked");
    let before = cluster.replica(1).status().term;
    cluster.stop(1).await;
    cluster.start(1).await;
    cluster
        .wait_until("node 1 is the leader again", |cluster| {
            cluster.leader() == Some(1)
        })
        .await;
    assert!(cluster.replica(1).status().term > before);
    cluster
        .replica(1)
        .wait(Freshness::Linearizable)
        .await
        .expect("a fresh read");
    assert_eq!(volumes(cluster.replica(1).as_ref()).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn wiped_node_cannot_participate_under_its_old_id() {
    let mut cluster = TestCluster::init(default_options).await;
    cluster.grow(3, 3).await;
    cluster.stop(3).await;
    {
        let node = cluster.nodes.get_mut(&3).expect("node 3 exists");
        node.log = SimKvMedia::new();
        node.state = SimKvMedia::new();
    }
    let wiped = cluster.start_as(3, 103).await;
    for number in 0..30 {
        cluster
            .replica(1)
            .propose_own(add_volume(number))
            .await
            .expect("acked by the other two");
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(wiped.status().last_log, LogIndex(0));
    assert_eq!(wiped.status().leader, None);
}

#[tokio::test(start_paused = true)]
async fn leadership_transfers_to_the_requested_node() {
    let mut cluster = TestCluster::init(default_options).await;
    cluster.grow(3, 3).await;
    for to in [2_u64, 3, 1] {
        let from = cluster.leader().expect("a leader");
        cluster
            .replica(from)
            .transfer_leader(NodeId(to))
            .await
            .expect("the transfer succeeds");
        cluster
            .wait_until("the target is the leader", |cluster| {
                cluster.leader() == Some(to)
            })
            .await;
        let error = cluster
            .replica(to % 3 + 1)
            .propose_own_local(add_volume(to))
            .await
            .expect_err("not the leader");
        assert_eq!(error.class, Class::Retry);
        cluster
            .replica(from)
            .propose_own(add_volume(to))
            .await
            .expect("forwarded");
    }
}

#[tokio::test(start_paused = true)]
async fn requests_without_quorum_fail_within_the_deadline() {
    let mut cluster = TestCluster::init(|options| options.deadline = Duration::from_secs(2)).await;
    cluster.grow(3, 3).await;
    let leader = cluster.leader().expect("a leader");
    cluster.disconnect(leader);
    let started_at = tokio::time::Instant::now();
    let error = cluster
        .replica(leader)
        .propose_own(add_volume(0))
        .await
        .expect_err("no majority");
    assert!(
        matches!(error.class, Class::Retry | Class::Unknown),
        "{error:?}"
    );
    let error = cluster
        .replica(leader)
        .wait(Freshness::Linearizable)
        .await
        .expect_err("no majority");
    assert!(
        matches!(error.class, Class::Retry | Class::Unknown),
        "{error:?}"
    );
    assert!(
        started_at.elapsed() < Duration::from_secs(12),
        "took {:?}",
        started_at.elapsed()
    );
    cluster.reconnect(leader);
    cluster
        .wait_until("all nodes agree on a leader", |cluster| {
            cluster.leader().is_some()
        })
        .await;
    cluster
        .replica(leader)
        .propose_own(add_volume(1))
        .await
        .expect("acked after the link healed");
    cluster.wait_until_converged().await;
}

#[tokio::test(start_paused = true)]
async fn writes_resume_soon_after_leader_stops_responding() {
    let mut cluster = TestCluster::init(|options| {
        let defaults = Options::new(
            options.node,
            options.cluster,
            options.incarnation,
            options.name.clone(),
            options.site.clone(),
            "",
        );
        options.heartbeat = defaults.heartbeat;
        options.election_min = defaults.election_min;
        options.election_max = defaults.election_max;
        options.deadline = WAIT_TIMEOUT;
    })
    .await;
    cluster.grow(3, 3).await;
    let leader = cluster.leader().expect("a leader");
    let other = leader % 3 + 1;
    cluster.blackhole(leader);
    let started_at = tokio::time::Instant::now();
    // The old leader causes no connection error, and the deadline is far away. The request must
    // therefore end because a new leader is elected.
    let error = cluster
        .replica(other)
        .propose_own(add_volume(0))
        .await
        .expect_err("the outcome is unknown");
    assert_eq!(error.class, Class::Unknown, "{error}");
    cluster
        .replica(other)
        .propose_own(add_volume(0))
        .await
        .expect("acked by the new leader");
    cluster
        .replica(other)
        .wait(Freshness::Linearizable)
        .await
        .expect("a fresh read");
    println!("writes paused for {:?}", started_at.elapsed());
    assert!(
        started_at.elapsed() < WAIT_TIMEOUT / 4,
        "took {:?}",
        started_at.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn voter_that_missed_a_membership_change_helps_to_elect_a_leader() {
    let mut cluster = TestCluster::init(default_options).await;
    cluster.grow(5, 5).await;
    cluster.stop(3).await;
    let removals = [4, 5].map(|id| Command::ForceRemoveNode { node: NodeId(id) });
    cluster
        .replica(1)
        .propose_own(removals.to_vec())
        .await
        .expect("acked");
    cluster
        .wait_until("three voters remain", |cluster| {
            let status = cluster.replica(1).status();
            status.voters == [1, 2, 3].map(NodeId) && !status.joint
        })
        .await;
    for id in [2, 4, 5] {
        cluster.stop(id).await;
    }
    let has_leader = |cluster: &TestCluster| cluster.replica(1).status().current_leader().is_some();
    cluster
        .wait_until("the quorum is lost", |cluster| !has_leader(cluster))
        .await;
    cluster.start(3).await;
    cluster.wait_until("a leader is elected", has_leader).await;
}

#[tokio::test(start_paused = true)]
async fn removed_node_leaves_the_raft_group() {
    let mut cluster = TestCluster::init(default_options).await;
    cluster.grow(4, 3).await;
    let remove = Command::ForceRemoveNode { node: NodeId(3) };
    cluster
        .replica(1)
        .propose_own(vec![remove])
        .await
        .expect("acked");
    cluster
        .wait_until("node 3 is removed", |cluster| {
            let status = cluster.replica(1).status();
            let excludes_node = |list: &[NodeId]| !list.contains(&NodeId(3));
            excludes_node(&status.voters) && excludes_node(&status.learners) && !status.joint
        })
        .await;
    let status = cluster.replica(1).status();
    assert_eq!(status.voters.len() % 2, 1);
    cluster.stop(3).await;
    cluster
        .replica(2)
        .propose_own(add_volume(0))
        .await
        .expect("acked");
}

#[tokio::test(start_paused = true)]
async fn replica_serves_nothing_after_fatal_error() {
    let cluster = TestCluster::init(default_options).await;
    let replica = cluster.replica(1).clone();
    replica.propose_own(add_volume(0)).await.expect("acked");
    let index = replica.status().applied;
    let mismatched_digest = Command::CompareDigest {
        index,
        digest: Digest::of(b"of another state"),
    };
    let pending_read = replica.wait(Freshness::AtLeast(LogIndex(index.0 + 100)));
    let pending_read = tokio::spawn(pending_read);
    assert!(
        replica.propose_own(vec![mismatched_digest]).await.is_err(),
        "the fatal command has no outcome"
    );
    cluster
        .wait_until("the replica has stopped", |cluster| {
            cluster.replica(1).status().fatal.is_some()
        })
        .await;
    let errors = [
        pending_read.await.expect("no panic").err(),
        replica.wait(Freshness::AtLeast(index)).await.err(),
        replica.wait(Freshness::Linearizable).await.err(),
        replica.read_index().await.err(),
        replica.propose_own(add_volume(1)).await.err(),
        replica.propose_own_local(add_volume(1)).await.err(),
        replica.snapshot_files("any").await.err(),
        replica.snapshot_read("any", "file", 0, 1).await.err(),
        replica.transfer_leader(NodeId(1)).await.err(),
    ];
    for (call, error) in errors.into_iter().enumerate() {
        let error = error.unwrap_or_else(|| panic!("call {call} succeeded unexpectedly"));
        assert_eq!(
            (error.class, error.code),
            (Class::Retry, ErrorCode::ShuttingDown),
            "call {call}"
        );
        assert!(error.message.contains("the replica has stopped"), "{error}");
    }
    assert!(replica.layout().is_none());
}

fn frequent_digest_comparison(options: &mut Options) {
    options.compare_every = Duration::from_millis(500);
}

/// Changes the digest that node `id` has stored, as if it had applied something else.
async fn corrupt_digest(cluster: &mut TestCluster, id: u64) {
    let digest = cluster.replica(id).status().digest;
    cluster.stop(id).await;
    let media = &cluster.nodes[&id].state;
    let mut batch = Batch::default();
    for (key, mut value) in media.content() {
        if let Some(offset) = value
            .windows(32)
            .position(|window| window == digest.0.as_slice())
        {
            value[offset] ^= 1;
            batch.put(key, value);
        }
    }
    assert!(!batch.changes.is_empty(), "the digest is stored");
    media
        .open()
        .write(batch, Durability::Synced)
        .expect("written");
    cluster.start(id).await;
}

/// Returns a three-node cluster in which node `diverged` has a wrong digest and has stopped, after
/// an attempt to make `leader` the leader.
async fn diverged_cluster(diverged: u64, leader: u64) -> TestCluster {
    let mut cluster = TestCluster::init(frequent_digest_comparison).await;
    cluster.grow(3, 3).await;
    cluster.wait_until_converged().await;
    corrupt_digest(&mut cluster, diverged).await;
    cluster
        .wait_until("a leader is elected", |cluster| cluster.leader().is_some())
        .await;
    // The transfer may fail: another node may have been elected, or a digest comparison may stop
    // the leader first.
    let _ = cluster
        .replica(cluster.leader().expect("there is a leader"))
        .transfer_leader(NodeId(leader))
        .await;
    for number in 0..3 {
        cluster
            .replica(2)
            .propose_own(add_volume(number))
            .await
            .expect("acked");
    }
    cluster
        .wait_until("the diverged replica has stopped", |cluster| {
            let stopped =
                |status: &Status| status.node == NodeId(diverged) && status.fatal.is_some();
            cluster.statuses().iter().any(stopped)
        })
        .await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn diverged_leader_stops_only_itself() {
    let cluster = diverged_cluster(1, 1).await;
    cluster
        .wait_until("another node is the leader", |cluster| {
            matches!(cluster.replica(2).status().leader, Some(NodeId(2 | 3)))
        })
        .await;
    cluster
        .replica(2)
        .propose_own(add_volume(10))
        .await
        .expect("the other two nodes accept writes");
    let stopped: Vec<u64> = cluster
        .statuses()
        .iter()
        .filter(|status| status.fatal.is_some())
        .map(|status| status.node.0)
        .collect();
    assert_eq!(stopped, [1]);
}

#[tokio::test(start_paused = true)]
async fn diverged_follower_stops_itself() {
    let cluster = diverged_cluster(3, 1).await;
    cluster
        .replica(2)
        .propose_own(add_volume(10))
        .await
        .expect("the other two nodes accept writes");
    let stopped: Vec<u64> = cluster
        .statuses()
        .iter()
        .filter(|status| status.fatal.is_some())
        .map(|status| status.node.0)
        .collect();
    assert_eq!(stopped, [3]);
}

#[tokio::test(start_paused = true)]
async fn rejoining_with_same_incarnation_returns_same_id() {
    let cluster = TestCluster::init(default_options).await;
    let replica: Arc<dyn Replica> = cluster.replica(1).clone();
    assert_eq!(
        replica.propose_own(vec![join(1, 1)]).await,
        Ok(vec![Outcome::Joined(NodeId(1))])
    );
    assert!(replica.catalog_time().0 > 0);
    assert!(
        replica
            .initialize()
            .await
            .is_err_and(|error| error.class == Class::Reject)
    );
}

#[tokio::test(start_paused = true)]
async fn leader_that_cannot_send_large_entries_is_replaced() {
    let mut cluster = TestCluster::init(default_options).await;
    cluster.grow(3, 3).await;
    cluster
        .wait_until("there is a leader", |cluster| cluster.leader().is_some())
        .await;
    let old_leader = cluster.leader().expect("a leader");
    cluster.drop_large_messages_from(Some(old_leader));
    let large_entry = (0..400).flat_map(add_volume).collect();
    tokio::spawn(cluster.replica(old_leader).propose_own(large_entry));
    let is_replaced = |cluster: &TestCluster| cluster.leader().is_some_and(|id| id != old_leader);
    cluster.wait_until("another voter leads", is_replaced).await;
    cluster.drop_large_messages_from(None);
    cluster.wait_until_converged().await;
}
