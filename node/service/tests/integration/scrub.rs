//! End-to-end tests of volume maintenance, with a real catalog, a real volume on a simulated disk,
//! and a simulated clock.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use pacsvault_catalog::objects;
use pacsvault_consensus::Replica as _;
use pacsvault_model::config::HealingConfig;
use pacsvault_model::{
    catalog::{Command, Outcome, Relocate},
    encryption::content_bytes,
    health::report::ScrubStatus,
    ids::{NodeId, ShardIndex, StripeIndex, WallMillis},
    shard::{ShardHeader, ShardId, build_headers},
};
use pacsvault_ports::{
    crash,
    disk::Disk,
    env::Env,
    peer::{
        ErrorCode, GetShard, Principal, Reply, Request, Service, ShardVerification, VerifyShards,
    },
};
use pacsvault_repair::maintenance::{Maintenance, MaintenanceParts, scrub_history::ScrubHistory};
use pacsvault_runtime::{TokioEnv, simulated::SimulatedEnv};
use pacsvault_service::{Dispatcher, LocalVolume, Membership, MembershipOrigin};
use pacsvault_simdisk::SimDisk;
use pacsvault_volume::{Identity, Options, Owner, Purpose, ShardVolume, Store, Volume};
use tokio::time::{advance, sleep};

use crate::support::{
    CLUSTER, FakeRegistry, FakeReplica, TestNode,
    catalog::{self, ALL, START, commit_record, profile, spare, volume, write_id_at},
    wait_until,
};

/// The size of a test shard. The payload of the first record starts at offset 8 KiB + 1 KiB of its
/// segment.
const SHARD_BYTES: usize = 20_000;
const DAY_MILLIS: u64 = 24 * 3_600_000;

fn formatted_disk() -> Arc<SimDisk> {
    let disk = SimDisk::new(pacsvault_simdisk::Options::default(), 1);
    let member = catalog::join(0);
    let identity = Identity {
        cluster: CLUSTER,
        node: member.name,
        incarnation: member.incarnation,
        volume: volume(0),
    };
    Store::format(&disk, &identity).unwrap();
    Arc::new(disk)
}

fn open_volume(disk: &Arc<SimDisk>, run_id: u64, env: Arc<dyn Env>) -> Arc<Volume> {
    let mut options = Options::new(run_id);
    options.capacity_bytes = Some(64 << 20);
    options.segment_bytes = Some(8 << 20);
    let owner = Owner {
        cluster: CLUSTER,
        node: catalog::join(0).name,
    };
    let (store, _) = Store::open(disk.clone(), &owner, options).unwrap();
    Arc::new(Volume::new(store, env))
}

/// Returns the Merkle root and the six shards of a stripe whose content is derived from `number`.
fn shards(number: u64) -> (pacsvault_model::ids::Digest, Vec<(ShardHeader, Bytes)>) {
    let data: Vec<Bytes> = (0..6_u64)
        .map(|shard| vec![u8::try_from((number * 7 + shard) % 251).unwrap(); SHARD_BYTES].into())
        .collect();
    let id = write_id_at(START, number);
    let (root, headers) = build_headers(
        id,
        StripeIndex(0),
        profile().code,
        4 * SHARD_BYTES as u64,
        &Bytes::new(),
        &data,
    );
    (root, headers.into_iter().zip(data).collect())
}

fn first_shard(number: u64) -> ShardId {
    ShardId {
        write_id: write_id_at(START, number),
        stripe: StripeIndex(0),
        shard: ShardIndex(0),
    }
}

/// Commits write `number` as one stripe on all six volumes.
fn commit_write(replica: &FakeReplica, number: u64) {
    let mut commit = commit_record(
        &format!("main/1.2/1.3/1.{number}"),
        "",
        write_id_at(START, number),
    );
    commit.stripes[0].stripe_bytes = 4 * SHARD_BYTES as u64;
    commit.size_bytes = content_bytes(4 * SHARD_BYTES as u64);
    commit.stripes[0].shard_root = shards(number).0;
    let outcome = replica.apply(START, vec![Command::Commit(Box::new(commit))]);
    assert!(
        matches!(outcome[0], Outcome::Committed { created: true, .. }),
        "{outcome:?}"
    );
}

fn persisted_mask(replica: &FakeReplica, number: u64) -> u32 {
    let view = replica.view();
    objects::by_write_id(view.as_ref(), write_id_at(START, number))
        .unwrap()
        .unwrap()
        .commit
        .stripes[0]
        .persisted
}

async fn store_shard(volume: &dyn ShardVolume, number: u64) {
    let (header, data) = shards(number).1.swap_remove(0);
    volume.put(header, data, Purpose::Client).await.unwrap();
}

struct MaintenanceFixture {
    env: Arc<SimulatedEnv>,
    disk: Arc<SimDisk>,
    replica: Arc<FakeReplica>,
    volume: Arc<Volume>,
}

impl MaintenanceFixture {
    /// Creates a volume that stores the first shard of each of `count` committed writes.
    async fn new(count: u64, wall_millis: u64) -> Self {
        let env = SimulatedEnv::starting_at(WallMillis(wall_millis));
        let disk = formatted_disk();
        let replica = FakeReplica::new(1, catalog::Replica::with_cluster());
        let volume = open_volume(&disk, 77, env.clone());
        for number in 1..=count {
            commit_write(&replica, number);
            store_shard(volume.as_ref(), number).await;
        }
        Self {
            env,
            disk,
            replica,
            volume,
        }
    }

    fn maintenance(&self, scrub_interval: Duration) -> Arc<Maintenance> {
        self.maintenance_with(HealingConfig {
            scrub_interval,
            ..HealingConfig::default()
        })
    }

    fn maintenance_with(&self, config: HealingConfig) -> Arc<Maintenance> {
        Arc::make_mut(&mut self.replica.config.lock()).healing = config;
        Maintenance::new(MaintenanceParts {
            env: self.env.clone(),
            replica: self.replica.clone(),
            volumes: BTreeMap::from([(volume(0), self.volume.clone() as Arc<dyn ShardVolume>)]),
        })
    }

    /// Returns the fixture after a simulated restart of the process.
    fn restarted(&self) -> Self {
        self.env.kill_tasks();
        let env = SimulatedEnv::starting_at(self.env.wall());
        let disk = Arc::new(self.disk.restart());
        let volume = open_volume(&disk, 78, env.clone());
        Self {
            env,
            disk,
            replica: self.replica.clone(),
            volume,
        }
    }

    /// Makes the disk reject writes, and lets the volume find out.
    async fn fail_disk(&self) {
        self.disk.set_read_only(true);
        let (header, data) = shards(99).1.swap_remove(0);
        self.volume
            .put(header, data, Purpose::Client)
            .await
            .unwrap_err();
    }

    fn segment_name(&self) -> String {
        let names = self.disk.list_files().unwrap();
        names
            .into_iter()
            .find(|name| name.starts_with("seg-"))
            .unwrap()
    }

    async fn scrub_history(&self) -> Option<ScrubHistory> {
        ScrubHistory::decode(&self.volume.load_state_file("scrub").await.unwrap()?)
    }

    /// Advances time under continuous client load.
    async fn advance_under_load(&self, maintenance: &Maintenance, seconds: u64) {
        for _ in 0..2 * seconds {
            maintenance.record_client_request();
            maintenance.record_client_request();
            sleep(Duration::from_millis(500)).await;
        }
    }
}

fn histogram_total(status: &ScrubStatus) -> u64 {
    status.histogram.iter().sum()
}

#[tokio::test(start_paused = true)]
async fn scrub_reports_corruption_within_one_pass() {
    let fixture = MaintenanceFixture::new(20, START).await;
    let maintenance = fixture.maintenance(Duration::from_secs(14 * 24 * 3600));
    assert!(
        fixture
            .disk
            .flip_bit(&fixture.segment_name(), 8192 + 5000, 3)
    );
    maintenance.start();
    sleep(Duration::from_secs(40)).await;
    let masks: Vec<u32> = (1..=20)
        .map(|number| persisted_mask(&fixture.replica, number))
        .collect();
    assert_eq!(
        masks
            .iter()
            .filter(|bits| **bits != ALL)
            .collect::<Vec<_>>(),
        [&(ALL & !1)],
        "{masks:?}"
    );
    let status = maintenance.scrub_status(volume(0));
    assert_eq!(
        (
            status.corrupt,
            status.verified,
            histogram_total(&status),
            status.histogram[0]
        ),
        (1, 20, 20, 20)
    );
    // The damage is not reported again, and the scrubber is idle after a complete pass.
    sleep(Duration::from_secs(3600)).await;
    assert_eq!(
        (
            maintenance.scrub_status(volume(0)).corrupt,
            maintenance.scrub_status(volume(0)).verified
        ),
        (1, 20)
    );
    maintenance.scrub_now(None).unwrap();
    assert!(maintenance.scrub_status(volume(0)).manual);
    sleep(Duration::from_secs(10)).await;
    let status = maintenance.scrub_status(volume(0));
    assert_eq!(
        (status.corrupt, status.verified, status.manual),
        (1, 40, false)
    );
    assert!(
        maintenance.scrub_now(Some(volume(1))).is_err(),
        "the volume is on another node"
    );
}

#[tokio::test(start_paused = true)]
async fn intact_shard_of_wrong_stripe_is_reported_as_damaged() {
    let fixture = MaintenanceFixture::new(2, START).await;
    let (mut header, data) = shards(99).1.swap_remove(0);
    header.id = first_shard(3);
    fixture
        .volume
        .put(header, data, Purpose::Client)
        .await
        .unwrap();
    commit_write(&fixture.replica, 3);
    // The catalog has no record of this shard, so it is verified only against its own header.
    store_shard(fixture.volume.as_ref(), 4).await;
    let maintenance = fixture.maintenance(Duration::from_secs(14 * 24 * 3600));
    maintenance.start();
    sleep(Duration::from_secs(20)).await;
    assert_eq!(
        (
            persisted_mask(&fixture.replica, 2),
            persisted_mask(&fixture.replica, 3)
        ),
        (ALL, ALL & !1)
    );
    assert_eq!(
        (
            maintenance.scrub_status(volume(0)).corrupt,
            maintenance.scrub_status(volume(0)).verified
        ),
        (1, 4)
    );
}

#[tokio::test(start_paused = true)]
async fn missing_shard_is_reported() {
    let fixture = MaintenanceFixture::new(3, START).await;
    commit_write(&fixture.replica, 4);
    let maintenance = fixture.maintenance(Duration::from_secs(14 * 24 * 3600));
    maintenance.start();
    sleep(Duration::from_secs(1)).await;
    let masks: Vec<u32> = (1..=4)
        .map(|number| persisted_mask(&fixture.replica, number))
        .collect();
    assert_eq!(masks, [ALL, ALL, ALL, ALL & !1]);
    // Shards that were relocated or deleted are not reported as missing.
    let add = Command::AddVolume {
        node: NodeId(1),
        volume: spare(0),
        capacity_bytes: 1 << 40,
    };
    let relocate = Command::Relocate(Relocate {
        write_id: write_id_at(START, 1),
        stripe: StripeIndex(0),
        expected: (0..6).map(volume).collect(),
        persisted: ALL,
        moves: vec![(ShardIndex(0), spare(0))],
        not_after: WallMillis(u64::MAX),
    });
    let delete = Command::Delete {
        key: catalog::key("main/1.2/1.3/1.2"),
        version: None,
    };
    let outcomes = fixture.replica.apply(START, vec![add, relocate, delete]);
    assert!(
        outcomes
            .iter()
            .all(|outcome| !matches!(outcome, Outcome::Rejected(_))),
        "{outcomes:?}"
    );
    let shards = [1, 2].map(first_shard).to_vec();
    assert_eq!(
        fixture
            .volume
            .delete(shards, pacsvault_model::ids::LogIndex(1))
            .await
            .unwrap(),
        2
    );
    sleep(Duration::from_secs(3600)).await;
    assert_eq!(
        (
            persisted_mask(&fixture.replica, 1),
            maintenance.scrub_status(volume(0)).corrupt
        ),
        (ALL, 1)
    );
    // Nothing is reported for a volume that has failed.
    commit_write(&fixture.replica, 5);
    fixture.fail_disk().await;
    sleep(Duration::from_secs(3600)).await;
    assert_eq!(persisted_mask(&fixture.replica, 5), ALL);
}

#[tokio::test(start_paused = true)]
async fn damage_is_counted_if_its_report_has_an_unknown_outcome() {
    let fixture = MaintenanceFixture::new(0, START).await;
    commit_write(&fixture.replica, 1);
    fixture
        .replica
        .loses_next_outcome
        .store(true, Ordering::SeqCst);
    let maintenance = fixture.maintenance(Duration::from_secs(14 * 24 * 3600));
    maintenance.start();
    sleep(Duration::from_secs(60)).await;
    assert_eq!(persisted_mask(&fixture.replica, 1), ALL & !1);
    assert_eq!(maintenance.scrub_status(volume(0)).corrupt, 1);
}

#[tokio::test(start_paused = true)]
async fn damage_is_not_reported_for_volume_of_another_node() {
    let mut fixture = MaintenanceFixture::new(1, START).await;
    fixture.replica = FakeReplica::new(2, catalog::Replica::with_cluster());
    commit_write(&fixture.replica, 1);
    commit_write(&fixture.replica, 2);
    assert!(
        fixture
            .disk
            .flip_bit(&fixture.segment_name(), 8192 + 5000, 3)
    );
    fixture
        .maintenance(Duration::from_secs(14 * 24 * 3600))
        .start();
    sleep(Duration::from_secs(60)).await;
    assert_eq!(
        (
            persisted_mask(&fixture.replica, 1),
            persisted_mask(&fixture.replica, 2)
        ),
        (ALL, ALL)
    );
}

#[tokio::test(start_paused = true)]
async fn failed_volume_is_reopened_and_reconciled_when_its_disk_works() {
    let fixture = MaintenanceFixture::new(3, START).await;
    fixture.fail_disk().await;
    // The volume has lost this shard.
    commit_write(&fixture.replica, 4);
    let maintenance = fixture.maintenance(Duration::from_secs(14 * 24 * 3600));
    maintenance.start();
    sleep(Duration::from_secs(60)).await;
    assert!(!maintenance.is_reconciled(volume(0)) && fixture.volume.has_failed());
    fixture.disk.set_read_only(false);
    sleep(Duration::from_secs(20)).await;
    assert!(maintenance.is_reconciled(volume(0)) && !fixture.volume.has_failed());
    assert_eq!(
        (
            persisted_mask(&fixture.replica, 3),
            persisted_mask(&fixture.replica, 4)
        ),
        (ALL, ALL & !1),
        "the missing shard is reported"
    );
}

#[tokio::test(start_paused = true)]
async fn unfenced_volume_returns_before_a_short_lost_after_expires() {
    let lost_after = Duration::from_secs(2);
    let fixture = MaintenanceFixture::new(1, START).await;
    fixture
        .replica
        .apply(START, vec![Command::ForceFenceVolume { volume: volume(0) }]);
    let maintenance = fixture.maintenance_with(HealingConfig {
        lost_after,
        ..HealingConfig::default()
    });
    maintenance.start();
    sleep(Duration::from_millis(1)).await;

    fixture
        .replica
        .apply(START, vec![Command::UnfenceVolume { volume: volume(0) }]);
    sleep(lost_after / 2).await;

    assert!(maintenance.is_reconciled(volume(0)));
}

#[tokio::test(start_paused = true)]
async fn scrub_of_busy_volume_resumes_after_restart() {
    let fixture = MaintenanceFixture::new(20, START).await;
    let maintenance = fixture.maintenance(Duration::from_secs(1000));
    maintenance.start();
    fixture.advance_under_load(&maintenance, 400).await;
    let verified_before = maintenance.scrub_status(volume(0)).verified;
    assert!(
        (9..=12).contains(&verified_before),
        "{verified_before} of 20 shards were verified halfway through the pass"
    );
    let history = fixture.scrub_history().await.unwrap();
    assert!(history.verified_at(first_shard(1)).is_some() && history.cursor().is_some());

    let fixture = fixture.restarted();
    let maintenance = fixture.maintenance(Duration::from_secs(1000));
    maintenance.start();
    fixture.advance_under_load(&maintenance, 401).await;
    let verified_after = maintenance.scrub_status(volume(0)).verified;
    assert!(
        (20 - verified_before..=22 - verified_before).contains(&verified_after),
        "{verified_before} before, {verified_after} after"
    );
    let history = fixture.scrub_history().await.unwrap();
    assert!(
        history.current_pass().unwrap().complete,
        "the pass completes within four fifths of the deadline"
    );
    assert_eq!(
        history.current_pass().unwrap().started_at,
        WallMillis(START)
    );
    let last = history.verified_at(first_shard(20)).unwrap();
    assert!(
        last.0 > START + 600_000,
        "the last shard is verified late in the pass: {last:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn old_shards_are_unverified_without_scrub_history() {
    let fixture = MaintenanceFixture::new(10, START + 10 * DAY_MILLIS).await;
    let maintenance = fixture.maintenance(Duration::from_secs(14 * 24 * 3600));
    maintenance.start();
    fixture.advance_under_load(&maintenance, 40).await;
    let status = maintenance.scrub_status(volume(0));
    assert_eq!(
        (status.histogram[6], status.oldest),
        (10, Some(WallMillis(START)))
    );
    sleep(Duration::from_secs(60)).await;
    let status = maintenance.scrub_status(volume(0));
    assert_eq!((status.histogram[0], status.verified), (10, 10));
    assert!(status.oldest >= Some(WallMillis(START + 10 * DAY_MILLIS)));
    // The time since the last verification grows until the next pass resets it.
    // `advance` skips the polls of the idle scrubber.
    advance(Duration::from_secs(10 * 24 * 3600)).await;
    sleep(Duration::from_secs(60)).await;
    assert_eq!(maintenance.scrub_status(volume(0)).histogram[4], 10);
    advance(Duration::from_secs(2 * 24 * 3600)).await;
    sleep(Duration::from_secs(60)).await;
    let status = maintenance.scrub_status(volume(0));
    assert_eq!((status.histogram[0], status.verified), (10, 20));
}

#[tokio::test(start_paused = true)]
async fn compaction_reclaims_space_of_deleted_shards() {
    let fixture = MaintenanceFixture::new(600, START).await;
    let before = fixture.volume.status();
    let maintenance = fixture.maintenance(Duration::from_secs(14 * 24 * 3600));
    maintenance.start();
    let deleted_shards: Vec<ShardId> = (1..=600)
        .filter(|number| number % 4 != 0)
        .map(first_shard)
        .collect();
    for number in (1..=600).filter(|number| number % 4 != 0) {
        let key = catalog::key(&format!("main/1.2/1.3/1.{number}"));
        fixture
            .replica
            .apply(START, vec![Command::Delete { key, version: None }]);
    }
    fixture
        .volume
        .delete(deleted_shards, pacsvault_model::ids::LogIndex(1))
        .await
        .unwrap();
    let deleted = fixture.volume.status();
    sleep(Duration::from_secs(120)).await;
    let after = fixture.volume.status();
    assert_eq!((after.shards, after.used_bytes), (150, deleted.used_bytes));
    assert!(
        after.free_bytes > before.free_bytes,
        "{before:?} {deleted:?} {after:?}"
    );
    let verification = pacsvault_repair::maintenance::damage::verify_shard(
        fixture.volume.as_ref(),
        first_shard(4),
    )
    .await
    .unwrap();
    assert_eq!(verification, ShardVerification::Valid(shards(4).0));
}

/// Returns a member with two shards on its volume, of which the first is corrupt.
async fn damaged_member() -> (Arc<FakeReplica>, TestNode) {
    let disk = formatted_disk();
    let local = LocalVolume {
        volume: open_volume(&disk, 77, TokioEnv::current()),
        capacity_bytes: 64 << 20,
    };
    let replica = FakeReplica::new(1, catalog::Replica::with_cluster());
    for number in [1, 2] {
        commit_write(&replica, number);
        store_shard(local.volume.as_ref(), number).await;
    }
    let segment = disk
        .list_files()
        .unwrap()
        .into_iter()
        .find(|name| name.starts_with("seg-"))
        .unwrap();
    assert!(disk.flip_bit(&segment, 8192 + 5000, 3));
    let registry: Arc<FakeRegistry> = Arc::default();
    let membership = Membership {
        node: NodeId(1),
        cluster: CLUSTER,
        origin: MembershipOrigin::Joined,
    };
    *registry.membership.lock() = Some(membership);
    let fixture = TestNode::new(&replica, &registry, &[], vec![local]);
    (replica, fixture)
}

#[tokio::test]
async fn corrupt_shard_is_detected_by_reads_and_verification() {
    let (replica, fixture) = damaged_member().await;
    fixture.node.clone().run().await.unwrap();
    let get = GetShard {
        volume: volume(0),
        id: first_shard(1),
        offset_bytes: 0,
        len_bytes: SHARD_BYTES as u64,
        background: false,
        relay: false,
        permit: Bytes::new(),
    };
    let gateway = Principal::Gateway("gateway-1".to_owned());
    let error = Dispatcher(fixture.node.clone())
        .handle(gateway, Request::GetShard(get))
        .await
        .unwrap_err();
    assert_eq!(error.code, ErrorCode::ShardCorrupt);
    wait_until(|| persisted_mask(&replica, 1) == ALL & !1).await;
    assert_eq!(persisted_mask(&replica, 2), ALL);
    let shards = [1, 2, 3].map(first_shard).to_vec();
    let Reply::VerifyShards(verifications) = fixture
        .call(Request::VerifyShards(VerifyShards {
            volume: volume(0),
            shards,
        }))
        .await
        .unwrap()
    else {
        panic!("expected a VerifyShards response")
    };
    assert!(
        matches!(verifications[0], ShardVerification::Corrupt(_)),
        "{verifications:?}"
    );
    assert!(
        matches!(verifications[1..], [ShardVerification::Valid(root), ShardVerification::Missing(_)] if root == self::shards(2).0)
    );
    fixture.call(Request::StartScrub(None)).await.unwrap();
    wait_until(|| fixture.node.volumes().statuses()[0].scrub.verified >= 2).await;
    assert_eq!(
        fixture
            .call(Request::StartScrub(Some(volume(1))))
            .await
            .unwrap_err()
            .code,
        ErrorCode::UnknownVolume
    );
}

#[tokio::test(start_paused = true)]
async fn damage_is_reported_after_crash_during_maintenance() {
    for tag in ["healing.scrub.1", "healing.damage.1", "healing.damage.2"] {
        let mut fixture = MaintenanceFixture::new(5, START).await;
        commit_write(&fixture.replica, 6);
        assert!(
            fixture
                .disk
                .flip_bit(&fixture.segment_name(), 8192 + 5000, 3)
        );
        let test_thread = std::thread::current().id();
        let fired = Arc::new(AtomicBool::new(false));
        let hook_fired = fired.clone();
        // Other tests in this process reach the same crash points on their own threads.
        let crash_hook = crash::install_hook(move |name| {
            let is_target = name == tag && std::thread::current().id() == test_thread;
            if is_target && !hook_fired.swap(true, Ordering::SeqCst) {
                println!("{}{name}", crash::CROSSED);
                panic!("simulated power failure at {name}");
            }
        });
        fixture
            .maintenance(Duration::from_secs(14 * 24 * 3600))
            .start();
        sleep(Duration::from_secs(10)).await;
        drop(crash_hook);
        assert!(
            fired.load(Ordering::SeqCst),
            "crash point {tag} was not reached"
        );

        fixture.env.kill_tasks();
        let env = SimulatedEnv::starting_at(fixture.env.wall());
        fixture.disk = Arc::new(fixture.disk.crash(3));
        fixture.volume = open_volume(&fixture.disk, 78, env.clone());
        fixture.env = env;
        let maintenance = fixture.maintenance(Duration::from_secs(14 * 24 * 3600));
        maintenance.start();
        maintenance.scrub_now(None).unwrap();
        sleep(Duration::from_secs(60)).await;
        let masks: Vec<u32> = (1..=6)
            .map(|number| persisted_mask(&fixture.replica, number))
            .collect();
        assert_eq!(masks, [ALL & !1, ALL, ALL, ALL, ALL, ALL & !1], "{tag}");
        assert_eq!(
            histogram_total(&maintenance.scrub_status(volume(0))),
            5,
            "{tag}"
        );
    }
}
