//! Simulates a power loss at the crash points of this crate (except the one that `rescue.rs`
//! covers), on disks that lose unsynced writes. All acknowledged commands must survive, and the
//! replica must recover.
//!
//! The test needs its own process, because the crash hook affects every thread.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use crate::support::{TestCluster, init_commands};
use bytes::Bytes;
use openraft::{
    EntryPayload, RaftLogReader,
    storage::{IOFlushed, RaftLogStorage},
    type_config::TypeConfigExt,
};
use pacsvault_consensus::{
    Options, Replica, TokioRuntime, Types,
    log_store::{LogLimits, LogStore},
    types::{EncodedEntry, Entry, LogId, log_id},
};
use pacsvault_model::{
    catalog::Command,
    ids::{NodeId, VolumeId},
};
use pacsvault_ports::{
    crash::{self, CROSSED, HookGuard, tags_in},
    kv::{Batch, Durability, Kv as _},
    peer::Freshness,
};
use pacsvault_runtime::TokioEnv;
use pacsvault_simdisk::kv::SimKvMedia;

type TestTypes = Types<TokioRuntime>;

/// Reached by a replica that initializes a cluster, writes, takes snapshots and purges its log.
const WRITE_POINTS: [&str; 5] = [
    "consensus.1",
    "consensus.3",
    "consensus.4",
    "consensus.5",
    "consensus.8",
];
/// Reached by a replica that receives a snapshot.
const SNAPSHOT_POINTS: [&str; 2] = ["consensus.6", "consensus.7"];
/// Reached by a rolled-back replica before its node has rejoined.
const ROLLBACK_POINTS: [&str; 4] = [
    "consensus.10",
    "consensus.11",
    "consensus.12",
    "consensus.13",
];
/// Reached by a replica that must rebuild its derived tables.
const REBUILD_POINT: &str = "consensus.9";
/// The key prefix of the catalog rows that record the entry up to which each derived table is
/// current.
const DERIVED_MARKER_PREFIX: u8 = 0x28;
/// For each `n` in this list, one run cuts the power when a crash point is reached for the `n`-th
/// time. `crash_points.rs` covers the other occurrences by failing every operation.
const OCCURRENCES: [u64; 9] = [1, 2, 3, 4, 6, 9, 13, 18, 24];

const SOURCES: [&str; 4] = [
    include_str!("../../src/identity.rs"),
    include_str!("../../src/log_store.rs"),
    include_str!("../../src/snapshot.rs"),
    include_str!("../../src/state.rs"),
];

/// A power loss at one crash point.
struct PowerLoss {
    triggered: Arc<AtomicBool>,
    _hook: HookGuard,
}

impl PowerLoss {
    /// Makes all `disks` lose power when `tag` is reached for the `occurrence`-th time.
    fn at(tag: &'static str, occurrence: u64, disks: Vec<SimKvMedia>) -> Self {
        let triggered = Arc::new(AtomicBool::new(false));
        let trigger = triggered.clone();
        let hits = AtomicU64::new(0);
        let _hook = crash::install_hook(move |name| {
            if name == tag && hits.fetch_add(1, Ordering::SeqCst) + 1 == occurrence {
                for disk in &disks {
                    disk.crash(occurrence);
                }
                trigger.store(true, Ordering::SeqCst);
            }
        });
        Self { triggered, _hook }
    }

    fn is_triggered(&self) -> bool {
        self.triggered.load(Ordering::SeqCst)
    }
}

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

fn disks(cluster: &mut TestCluster, id: u64) -> Vec<SimKvMedia> {
    let node = cluster.node(id);
    vec![node.log.clone(), node.state.clone()]
}

/// Initializes a cluster and writes until an operation fails. Returns the acknowledged volumes.
async fn run_workload(cluster: &mut TestCluster) -> BTreeSet<VolumeId> {
    let mut acked = BTreeSet::new();
    let Ok(replica) = cluster.try_start_as(1, 1).await else {
        return acked;
    };
    if replica.initialize().await.is_err() || replica.propose_own(init_commands()).await.is_err() {
        return acked;
    }
    for number in 0..24 {
        if replica.propose_own(add_volume(number)).await.is_err() {
            break;
        }
        acked.insert(volume(number));
    }
    acked
}

/// Returns whether the power loss was triggered.
async fn crash_while_writing(tag: &'static str, occurrence: u64) -> bool {
    let mut cluster = TestCluster::new(short_log_and_timeouts);
    let disks = disks(&mut cluster, 1);
    let power_loss = PowerLoss::at(tag, occurrence, disks);
    let acked = run_workload(&mut cluster).await;
    let triggered = power_loss.is_triggered();
    drop(power_loss);
    cluster.crash(1, occurrence).await;
    let replica = cluster.start(1).await;
    if replica.initialize().await.is_ok() {
        assert!(acked.is_empty(), "{tag}#{occurrence} lost the whole log");
    } else {
        replica
            .wait(Freshness::Linearizable)
            .await
            .expect("the replica is the leader again");
        let stored = volumes(replica.as_ref());
        assert!(
            stored.is_superset(&acked),
            "{tag}#{occurrence} lost {:?}",
            acked.difference(&stored)
        );
        replica
            .propose_own(add_volume(100))
            .await
            .expect("the replica accepts writes");
    }
    cluster.stop(1).await;
    triggered
}

async fn crash_while_receiving_snapshot(tag: &'static str) {
    let mut cluster = TestCluster::init(short_log_and_timeouts).await;
    for number in 0..40 {
        cluster
            .replica(1)
            .propose_own(add_volume(number))
            .await
            .expect("acked");
    }
    let is_purged = |cluster: &TestCluster| {
        cluster.nodes[&1]
            .log
            .content()
            .contains_key(b"p".as_slice())
    };
    cluster.wait_until("the log is purged", is_purged).await;
    let disks = disks(&mut cluster, 2);
    let power_loss = PowerLoss::at(tag, 1, disks);
    cluster.start(2).await;
    cluster
        .replica(1)
        .propose_own(vec![crate::support::join(2, 2)])
        .await
        .expect("joined");
    cluster.wait_until(tag, |_| power_loss.is_triggered()).await;
    drop(power_loss);
    cluster.crash(2, 1).await;
    let durable_state = cluster.nodes[&2].state.durable();
    cluster.start(2).await;
    cluster
        .wait_until("node 2 has caught up", |cluster| {
            volumes(cluster.replica(2).as_ref()).len() == 40
        })
        .await;
    cluster.wait_until_converged().await;
    assert!(
        durable_state.is_empty(),
        "{tag}: an incomplete snapshot must not be visible"
    );
    cluster.stop(2).await;
    cluster.stop(1).await;
}

/// Rolls back a voter, and cuts its power while it rejoins.
async fn crash_while_rejoining(tag: &'static str) {
    let mut cluster = TestCluster::init(short_log_and_timeouts).await;
    cluster.grow(3, 3).await;
    cluster.stop(3).await;
    let copy = cluster.copy_disks(3);
    cluster.start(3).await;
    for number in 0..40 {
        // Wait before each write, so that the leader records the previous entries in node 3's match
        // index.
        cluster.wait_until_converged().await;
        cluster
            .replica(3)
            .propose_own(add_volume(number))
            .await
            .expect("acked");
    }
    cluster.wait_until_converged().await;
    cluster.stop(3).await;
    cluster.roll_back(3, copy);
    let disks = disks(&mut cluster, 3);
    let power_loss = PowerLoss::at(tag, 1, disks);
    // Restart the replica whenever it stops, as its process would be restarted.
    let deadline = tokio::time::Instant::now() + crate::support::WAIT_TIMEOUT;
    while !power_loss.is_triggered() {
        assert!(
            tokio::time::Instant::now() < deadline,
            "timed out waiting for {tag}"
        );
        if cluster.try_start_as(3, 3).await.is_ok() {
            cluster
                .wait_until(tag, |cluster| {
                    power_loss.is_triggered() || cluster.replica(3).status().fatal.is_some()
                })
                .await;
            cluster.stop(3).await;
        }
    }
    drop(power_loss);
    loop {
        cluster.start(3).await;
        let has_rejoined = |cluster: &TestCluster| {
            let status = cluster.replica(3).status();
            status.missing_up_to.is_none()
                && status.voters.len() == 3
                && volumes(cluster.replica(3).as_ref()).len() == 40
        };
        cluster
            .wait_until(tag, |cluster| {
                has_rejoined(cluster) || cluster.replica(3).status().fatal.is_some()
            })
            .await;
        if has_rejoined(&cluster) {
            break;
        }
        cluster.stop(3).await;
    }
    cluster.wait_until_converged().await;
    for id in 1..=3 {
        cluster.stop(id).await;
    }
}

/// Cuts the power while the derived tables are being rebuilt, before they are written.
async fn crash_while_rebuilding(tag: &'static str) {
    let mut cluster = TestCluster::init(short_log_and_timeouts).await;
    for number in 0..10 {
        cluster
            .replica(1)
            .propose_own(add_volume(number))
            .await
            .expect("acked");
    }
    cluster.stop(1).await;
    let state = cluster.nodes[&1].state.clone();
    let markers = |state: &SimKvMedia| {
        state
            .content()
            .into_keys()
            .filter(|key| key.starts_with(&[DERIVED_MARKER_PREFIX]))
            .collect::<Vec<_>>()
    };
    let all_markers = markers(&state);
    // Delete the markers, as the first step of a rebuild does.
    let mut batch = Batch::default();
    all_markers
        .iter()
        .for_each(|marker| batch.delete(marker.clone()));
    state
        .open()
        .write(batch, Durability::Synced)
        .expect("written");
    let power_loss = PowerLoss::at(tag, 1, vec![state.clone()]);
    assert!(
        cluster.try_start_as(1, 1).await.is_err(),
        "{tag}: the replica must not start with stale tables"
    );
    assert!(power_loss.is_triggered() && markers(&state) != all_markers);
    drop(power_loss);
    let replica = cluster.start(1).await;
    assert_eq!(
        markers(&state),
        all_markers,
        "{tag}: the next start rebuilds the tables before serving"
    );
    replica
        .wait(Freshness::Linearizable)
        .await
        .expect("the replica is the leader again");
    assert_eq!(volumes(replica.as_ref()).len(), 10);
    cluster.stop(1).await;
}

fn open(media: &SimKvMedia) -> LogStore {
    let limits = LogLimits {
        cache_bytes_max: 256,
        payload_bytes_max: 1 << 20,
    };
    LogStore::open(media.open(), TokioEnv::current(), Arc::new(()), limits).expect("the log opens")
}

/// Appends entries, and returns whether they were reported as durable.
async fn append(log: &mut LogStore, term: u64, indexes: std::ops::Range<u64>) -> bool {
    let entry = |index| Entry {
        log_id: log_id(term, index),
        payload: EntryPayload::Normal(EncodedEntry(Bytes::from_static(b"x"))),
    };
    let (done, flushed) = TestTypes::oneshot();
    let appended = RaftLogStorage::<TestTypes>::append(
        log,
        indexes.map(entry).collect::<Vec<_>>(),
        IOFlushed::signal(done),
    )
    .await;
    appended.is_ok() && matches!(flushed.await, Ok(Ok(())))
}

async fn log_ids(log: &mut LogStore) -> Vec<LogId> {
    let entries = RaftLogReader::<TestTypes>::try_get_log_entries(log, 0..100)
        .await
        .expect("readable");
    entries.into_iter().map(|entry| entry.log_id).collect()
}

/// Truncates and replaces a conflicting tail. The power fails before the truncation is queued, or
/// before it is written.
async fn crash_while_truncating(tag: &'static str) {
    let media = SimKvMedia::new();
    let mut log = open(&media);
    assert!(append(&mut log, 1, 0..50).await);
    let power_loss = PowerLoss::at(tag, 1, vec![media.clone()]);
    let truncation =
        RaftLogStorage::<TestTypes>::truncate_after(&mut log, Some(log_id(1, 19))).await;
    let replaced = truncation.is_ok() && append(&mut log, 2, 20..30).await;
    assert!(
        power_loss.is_triggered() && !replaced,
        "{tag}: nothing is reported durable without power"
    );
    drop(power_loss);
    drop(log);
    let old: Vec<LogId> = (0..50).map(|index| log_id(1, index)).collect();
    let mut log = open(&media);
    assert_eq!(
        log_ids(&mut log).await,
        old,
        "{tag}: the old tail is intact"
    );
    RaftLogStorage::<TestTypes>::truncate_after(&mut log, Some(log_id(1, 19)))
        .await
        .expect("queued");
    assert!(append(&mut log, 2, 20..30).await);
    media.crash(5);
    let new: Vec<LogId> = (0..30)
        .map(|index| log_id(if index < 20 { 1 } else { 2 }, index))
        .collect();
    assert_eq!(
        log_ids(&mut open(&media)).await,
        new,
        "{tag}: the old tail is completely replaced"
    );
}

#[tokio::test(start_paused = true)]
async fn acked_commands_survive_every_crash_point() {
    // Nextest starts each test with `--exact`. Under `cargo test`, other tests share this process,
    // so start a new one.
    if !std::env::args().any(|argument| argument == "--exact") {
        let mut command =
            std::process::Command::new(std::env::current_exe().expect("the test binary"));
        let name = "power_loss::acked_commands_survive_every_crash_point";
        let output = command
            .args(["--exact", name])
            .output()
            .expect("the test binary starts");
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(
            output.status.success() && report.contains(" 1 passed"),
            "{report}"
        );
        return;
    }
    let mut crossed = BTreeSet::new();
    for tag in WRITE_POINTS {
        for occurrence in OCCURRENCES {
            if !crash_while_writing(tag, occurrence).await {
                break;
            }
            crossed.insert(tag);
        }
    }
    for tag in SNAPSHOT_POINTS {
        crash_while_receiving_snapshot(tag).await;
        crossed.insert(tag);
    }
    for tag in ROLLBACK_POINTS {
        crash_while_rejoining(tag).await;
        crossed.insert(tag);
    }
    crash_while_rebuilding(REBUILD_POINT).await;
    crossed.insert(REBUILD_POINT);
    for tag in ["consensus.1", "consensus.2"] {
        crash_while_truncating(tag).await;
        crossed.insert(tag);
    }
    for tag in &crossed {
        println!("{CROSSED}{tag}");
    }
    assert_eq!(crossed, SOURCES.into_iter().flat_map(tags_in).collect());
}
