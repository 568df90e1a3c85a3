//! Tests when a corrupt replica is replaced, and when its old files are removed.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use pacsvault_consensus::{Error, Options, Quarantine};
use pacsvault_model::{
    catalog::erasure::ErasurePoint,
    ids::{LogIndex, WallMillis},
};
use pacsvault_ports::peer::Freshness;

use crate::support::{TestCluster, join};

const CORRUPT_KEY: &[u8] = b"corrupt";

/// A quarantine that has a copy from the request until the removal.
#[derive(Debug, Default)]
struct FakeQuarantine(AtomicBool);

impl Quarantine for FakeQuarantine {
    fn has_copy(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }

    fn check_admission(&self) -> io::Result<()> {
        Ok(())
    }

    fn request_replacement(&self) -> io::Result<()> {
        self.0.store(true, Ordering::SeqCst);
        Ok(())
    }

    fn remove_copies(&self) -> io::Result<()> {
        self.0.store(false, Ordering::SeqCst);
        Ok(())
    }
}

/// Purges the log early, so that a new replica needs a snapshot.
fn short_log(options: &mut Options) {
    options.snapshot_every = 2;
    options.log_keep = 1;
}

/// Starts three voters, of which nodes 2 and 3 have a quarantine.
async fn start_cluster() -> TestCluster {
    let mut cluster = TestCluster::init(short_log).await;
    for id in [2, 3] {
        cluster
            .quarantines
            .insert(id, Arc::new(FakeQuarantine::default()));
    }
    cluster.grow(3, 3).await;
    cluster
}

fn read_corrupt_block(cluster: &TestCluster, id: u64) {
    cluster.nodes[&id].state.corrupt(CORRUPT_KEY);
    assert!(cluster.replica(id).view().get(CORRUPT_KEY).is_err());
}

fn is_deferred(cluster: &TestCluster, id: u64) -> bool {
    cluster
        .replica(id)
        .status()
        .storage
        .replacement_obstacle
        .is_some()
}

fn has_stopped(cluster: &TestCluster, id: u64) -> bool {
    cluster.replica(id).status().fatal.is_some()
}

#[tokio::test(start_paused = true)]
async fn corrupt_voter_is_replaced_only_when_quorum_can_spare_it() {
    let mut cluster = start_cluster().await;
    cluster.stop(3).await;
    read_corrupt_block(&cluster, 2);
    cluster
        .wait_until("the replacement is deferred", |cluster| {
            is_deferred(cluster, 2)
        })
        .await;
    assert!(!cluster.quarantines[&2].has_copy());
    cluster
        .replica(1)
        .propose_own(vec![join(1, 1)])
        .await
        .expect("the corrupt voter still completes the quorum");

    cluster.start(3).await;
    cluster
        .wait_until("the corrupt replica has stopped", |cluster| {
            has_stopped(cluster, 2)
        })
        .await;
    assert!(cluster.quarantines[&2].has_copy());
    cluster.stop(2).await;
    cluster.nodes.remove(&2);
    cluster.disconnect(2);
    let replica = cluster.start(2).await;
    assert!(
        replica.initialize().await.is_err(),
        "an empty replacement must not start a new cluster"
    );
    let erasure = ErasurePoint {
        index: LogIndex(1),
        time: WallMillis(1),
    };
    let sweep = replica.sweep(erasure, erasure.index).await;
    assert!(sweep.is_err_and(|reason| reason.contains("previous catalog replica")));
    // This wait lasts longer than the delay of the first scrub.
    assert!(replica.wait(Freshness::Linearizable).await.is_err());
    assert!(
        cluster.quarantines[&2].has_copy(),
        "the old files may be the last copy"
    );

    cluster.reconnect(2);
    cluster
        .wait_until("the new replica is a verified voter", |cluster| {
            let status = cluster.replica(2).status();
            !status.storage.is_replacement && status.voters.len() == 3 && !status.joint
        })
        .await;
    cluster.wait_until_converged().await;
}

#[tokio::test(start_paused = true)]
async fn two_corrupt_voters_of_three_are_not_replaced_together() {
    let cluster = start_cluster().await;
    read_corrupt_block(&cluster, 2);
    read_corrupt_block(&cluster, 3);
    cluster
        .wait_until("one replica has stopped and the other waits", |cluster| {
            [(2, 3), (3, 2)]
                .into_iter()
                .any(|(first, second)| has_stopped(cluster, first) && is_deferred(cluster, second))
        })
        .await;
    cluster
        .replica(1)
        .propose_own(vec![join(1, 1)])
        .await
        .expect("a quorum remains");
    assert_ne!(
        cluster.quarantines[&2].has_copy(),
        cluster.quarantines[&3].has_copy()
    );
}

#[tokio::test]
async fn corruption_at_startup_is_distinguished_from_other_errors() {
    let mut cluster = TestCluster::new(short_log);
    // The key of the vote.
    cluster.node(1).log.corrupt(b"v");
    assert!(matches!(
        cluster.try_start_as(1, 1).await,
        Err(Error::StoreCorrupt(_))
    ));
}
