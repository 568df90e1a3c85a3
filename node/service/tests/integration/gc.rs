//! End-to-end tests of garbage collection, with a real catalog and a real volume.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use pacsvault_catalog::objects;
use pacsvault_consensus::{
    Replica,
    history::{DEFAULT_WINDOW, History},
};
use pacsvault_model::{
    catalog::{Command, Outcome, Relocate, command::GovernanceCommand},
    checksum::chunk_crcs,
    ids::{Digest, NodeId, ShardIndex, StripeIndex, VolumeId, WallMillis, WriteId},
    layout::{NodeState, profile::Code},
    limits::{RELOCATE_WINDOW_MILLIS, WRITE_WINDOW_MILLIS},
    merkle::root_from_path,
    shard::{ShardHeader, ShardId},
    wire::v1,
};
use pacsvault_ports::{
    BoxFuture,
    env::{Env, Job, MonoTime},
    peer::{ErrorCode, PutShard, Request},
};
use pacsvault_runtime::TokioEnv;
use pacsvault_service::{LocalVolume, Membership, MembershipOrigin};
use pacsvault_simdisk::{SimDisk, kv::SimKvDirectory};
use pacsvault_volume::{Identity, Options, Owner, Purpose, Store, Volume};
use parking_lot::Mutex;

use crate::support::{
    CLUSTER, FakeRegistry, FakeReplica, TestNode,
    catalog::{self, ALL, START, commit_record, key, spare, volume, write_id_at},
    wait_until,
};

const SHARD_BYTES: usize = 1000;
const CAPACITY_BYTES: u64 = 128 << 20;

/// Returns the volume of `node-0`, on a simulated disk.
fn local_volume() -> LocalVolume {
    let disk = SimDisk::new(pacsvault_simdisk::Options::default(), 1);
    let member_record = catalog::join(0);
    let name = member_record.name;
    let incarnation = member_record.incarnation;
    let identity = Identity {
        cluster: CLUSTER,
        node: name.clone(),
        incarnation,
        volume: volume(0),
    };
    Store::format(&disk, &identity).unwrap();
    let mut options = Options::new(77);
    options.capacity_bytes = Some(CAPACITY_BYTES);
    options.segment_bytes = Some(4 << 20);
    let (store, _) = Store::open(
        Arc::new(disk),
        &Owner {
            cluster: CLUSTER,
            node: name,
        },
        options,
    )
    .unwrap();
    LocalVolume {
        volume: Arc::new(Volume::new(store, TokioEnv::current())),
        capacity_bytes: CAPACITY_BYTES,
    }
}

fn header(write_id: WriteId, data: &[u8]) -> ShardHeader {
    ShardHeader {
        id: ShardId {
            write_id,
            stripe: StripeIndex(0),
            shard: ShardIndex(0),
        },
        code: Code::new(4, 2).unwrap(),
        stripe_bytes: 4 * data.len() as u64,
        digest: Digest::of(data),
        merkle_path: vec![Digest([9; 32]); 3],
        chunk_crcs: chunk_crcs(data),
        label: Bytes::new(),
    }
}

async fn store_shard(local: &LocalVolume, write_id: WriteId) {
    let data = vec![5; SHARD_BYTES];
    local
        .volume
        .put(header(write_id, &data), data.into(), Purpose::Client)
        .await
        .unwrap();
}

async fn stored_writes(local: &LocalVolume) -> BTreeSet<WriteId> {
    local
        .volume
        .list(None, 100)
        .await
        .unwrap()
        .into_iter()
        .map(|shard| shard.write_id)
        .collect()
}

/// Starts a node with the ID `node_id` on the catalog of the test cluster.
async fn start_member(node_id: u64, local: &LocalVolume) -> (Arc<FakeReplica>, TestNode) {
    start_member_on(
        FakeReplica::new(node_id, catalog::Replica::with_cluster()),
        node_id,
        local,
    )
    .await
}

async fn start_member_on(
    replica: Arc<FakeReplica>,
    node_id: u64,
    local: &LocalVolume,
) -> (Arc<FakeReplica>, TestNode) {
    let registry: Arc<FakeRegistry> = Arc::default();
    let membership = Membership {
        node: NodeId(node_id),
        cluster: CLUSTER,
        origin: MembershipOrigin::Joined,
    };
    *registry.membership.lock() = Some(membership);
    let fixture = TestNode::new(&replica, &registry, &[], vec![local.clone()]);
    fixture.node.clone().run().await.unwrap();
    (replica, fixture)
}

fn commit_write(replica: &FakeReplica, name: &str, write_id: WriteId) {
    let outcomes = replica.apply(
        START,
        vec![Command::Commit(Box::new(commit_record(
            name, name, write_id,
        )))],
    );
    assert!(
        matches!(outcomes[0], Outcome::Committed { created: true, .. }),
        "{outcomes:?}"
    );
}

#[tokio::test]
async fn only_deleted_versions_and_expired_orphans_are_collected() {
    let local = local_volume();
    let (replica, fixture) = start_member(1, &local).await;
    let orphan = write_id_at(START, 1);
    let committed_write = write_id_at(START, 2);
    let deleted_write = write_id_at(START, 3);
    let future_write = write_id_at(START + 100 * WRITE_WINDOW_MILLIS, 4);
    for write_id in [orphan, committed_write, deleted_write, future_write] {
        store_shard(&local, write_id).await;
    }
    commit_write(&replica, "main/1.2/1.3/1.4", committed_write);
    commit_write(&replica, "main/1.2/1.3/1.5", deleted_write);
    assert_eq!(
        fixture
            .node
            .garbage_collector()
            .collect_volume(&local)
            .await,
        Ok(0),
        "every shard may still be needed"
    );

    let key = key("main/1.2/1.3/1.5");
    let outcomes = replica.apply(START, vec![Command::Delete { key, version: None }]);
    assert!(!matches!(outcomes[0], Outcome::Rejected(_)), "{outcomes:?}");
    assert_eq!(
        fixture
            .node
            .garbage_collector()
            .collect_volume(&local)
            .await,
        Ok(1),
        "the tombstone authorizes immediate deletion"
    );
    assert_eq!(
        stored_writes(&local).await,
        BTreeSet::from([orphan, committed_write, future_write])
    );

    // Only catalog time applies, not the clocks of the nodes. At the end of the window, the write
    // could still be committed.
    replica.apply(START + WRITE_WINDOW_MILLIS, Vec::new());
    assert_eq!(
        fixture
            .node
            .garbage_collector()
            .collect_volume(&local)
            .await,
        Ok(0)
    );
    // The orphan is also kept while a member is down, because the only voter may have been rolled
    // back to before the commit.
    let state = |state| {
        vec![Command::SetNodeState {
            node: NodeId(5),
            state,
        }]
    };
    replica.apply(START + WRITE_WINDOW_MILLIS + 1, state(NodeState::Down));
    assert_eq!(
        fixture
            .node
            .garbage_collector()
            .collect_volume(&local)
            .await,
        Ok(0)
    );
    replica.apply(START + WRITE_WINDOW_MILLIS + 1, state(NodeState::Up));
    assert_eq!(
        fixture
            .node
            .garbage_collector()
            .collect_volume(&local)
            .await,
        Ok(1)
    );
    assert_eq!(
        stored_writes(&local).await,
        BTreeSet::from([committed_write, future_write])
    );

    // Much later, the committed shard remains, and the collected write can no longer be committed.
    replica.apply(START + 50 * WRITE_WINDOW_MILLIS, Vec::new());
    assert_eq!(
        fixture
            .node
            .garbage_collector()
            .collect_volume(&local)
            .await,
        Ok(0)
    );
    assert_eq!(
        stored_writes(&local).await,
        BTreeSet::from([committed_write, future_write])
    );
    let late_commit = Command::Commit(Box::new(commit_record("main/1.2/1.3/1.6", "late", orphan)));
    let late_outcomes = replica.apply(START + 50 * WRITE_WINDOW_MILLIS, vec![late_commit]);
    assert!(
        matches!(late_outcomes[0], Outcome::Rejected(_)),
        "{late_outcomes:?}"
    );
}

#[tokio::test]
async fn member_of_an_open_pack_is_kept_after_write_window() {
    let local = local_volume();
    let (replica, fixture) = start_member(1, &local).await;
    store_shard(&local, catalog::pack_id().member(1)).await;
    replica.apply(START, vec![catalog::open_pack("main/1.2/1.3/1.4")]);
    replica.apply(START + 2 * WRITE_WINDOW_MILLIS, Vec::new());
    assert_eq!(
        fixture
            .node
            .garbage_collector()
            .collect_volume(&local)
            .await,
        Ok(0)
    );
}

#[tokio::test]
async fn volume_of_another_node_is_not_collected() {
    let local = local_volume();
    let (replica, fixture) = start_member(2, &local).await;
    let orphan = write_id_at(START, 1);
    store_shard(&local, orphan).await;
    replica.apply(START + 2 * WRITE_WINDOW_MILLIS, Vec::new());
    assert_eq!(
        fixture
            .node
            .garbage_collector()
            .collect_volume(&local)
            .await
            .unwrap_err()
            .code,
        ErrorCode::UnknownVolume
    );
    assert_eq!(stored_writes(&local).await, BTreeSet::from([orphan]));
}

async fn put_as_client(
    fixture: &TestNode,
    volume: VolumeId,
    write_id: WriteId,
) -> Result<(), pacsvault_ports::peer::RequestError> {
    put_shard(fixture, volume, write_id, false).await
}

async fn put_shard(
    fixture: &TestNode,
    volume: VolumeId,
    write_id: WriteId,
    repair: bool,
) -> Result<(), pacsvault_ports::peer::RequestError> {
    let data = vec![5; SHARD_BYTES];
    let put = PutShard {
        volume,
        header: header(write_id, &data),
        data: data.into(),
        repair,
        background: false,
    };
    fixture
        .call(Request::PutShard(Box::new(put)))
        .await
        .map(drop)
}

/// Returns the command that moves the first shard of a write from one volume to another.
fn relocate(write_id: WriteId, from: VolumeId, persisted: u32, to: VolumeId) -> Command {
    let mut expected: Vec<VolumeId> = (0..6).map(volume).collect();
    expected[0] = from;
    let stripe = StripeIndex(0);
    let moves = vec![(ShardIndex(0), to)];
    Command::Relocate(Relocate {
        write_id,
        stripe,
        expected,
        persisted,
        moves,
        not_after: WallMillis(u64::MAX),
    })
}

fn assert_applied(replica: &FakeReplica, time: u64, command: Command) {
    let outcome = replica.apply(time, vec![command]);
    assert!(!matches!(outcome[0], Outcome::Rejected(_)), "{outcome:?}");
}

/// Starts a member that stores the first shard of a committed write, after the shard was relocated
/// to the node's other volume.
async fn member_with_relocated_shard(local: &LocalVolume) -> (Arc<FakeReplica>, TestNode, WriteId) {
    let (replica, fixture) = start_member_on(
        FakeReplica::new(1, catalog::Replica::with_cluster()),
        1,
        local,
    )
    .await;
    let write_id = write_id_at(START, 1);
    store_shard(local, write_id).await;
    commit_write(&replica, "main/1.2/1.3/1.4", write_id);
    // Relocate the shard immediately. Its Merkle root is fake, so the member's scrubber would
    // report it as damaged at its recorded location.
    assert_applied(
        &replica,
        START,
        Command::AddVolume {
            node: NodeId(1),
            volume: spare(0),
            capacity_bytes: 1 << 40,
        },
    );
    assert_applied(
        &replica,
        START,
        relocate(write_id, volume(0), ALL, spare(0)),
    );
    (replica, fixture, write_id)
}

/// Runs a pass at `time`, one at the end of the relocation window, and one just after it. Asserts
/// that the first two delete nothing, and returns the number of shards that the last one deleted.
async fn collect_after_window(
    replica: &FakeReplica,
    fixture: &TestNode,
    local: &LocalVolume,
    time: u64,
) -> u64 {
    replica.apply(time, Vec::new());
    assert_eq!(
        fixture.node.garbage_collector().collect_volume(local).await,
        Ok(0),
        "the first pass only starts the watch"
    );
    replica.apply(time + RELOCATE_WINDOW_MILLIS, Vec::new());
    assert_eq!(
        fixture.node.garbage_collector().collect_volume(local).await,
        Ok(0),
        "a relocation to this copy may still be applied"
    );
    replica.apply(time + RELOCATE_WINDOW_MILLIS + 1, Vec::new());
    fixture
        .node
        .garbage_collector()
        .collect_volume(local)
        .await
        .unwrap()
}

#[tokio::test]
async fn stale_copy_is_collected_when_stripe_is_fully_redundant() {
    let local = local_volume();
    let (replica, fixture, _) = member_with_relocated_shard(&local).await;
    assert_eq!(
        collect_after_window(&replica, &fixture, &local, START).await,
        1
    );
    assert!(stored_writes(&local).await.is_empty());
}

#[tokio::test]
async fn stale_copy_is_kept_while_stripe_is_degraded() {
    let local = local_volume();
    let (replica, fixture, write_id) = member_with_relocated_shard(&local).await;
    let shard = |shard| pacsvault_model::shard::ShardId {
        write_id,
        stripe: StripeIndex(0),
        shard: ShardIndex(shard),
    };
    let step = 10 * RELOCATE_WINDOW_MILLIS;
    // The shard is damaged at its new location.
    let damage = Command::ReportCorruption {
        volume: spare(0),
        shards: vec![shard(0)],
    };
    assert_applied(&replica, START, damage);
    assert_eq!(
        collect_after_window(&replica, &fixture, &local, START).await,
        0
    );
    assert_applied(
        &replica,
        START + step,
        relocate(write_id, spare(0), ALL & !1, spare(0)),
    );
    // Another shard of the stripe is damaged.
    assert_applied(
        &replica,
        START + step,
        Command::ReportCorruption {
            volume: volume(3),
            shards: vec![shard(3)],
        },
    );
    assert_eq!(
        collect_after_window(&replica, &fixture, &local, START + step).await,
        0
    );
    let mut repair_command = relocate(write_id, spare(0), ALL & !8, volume(3));
    if let Command::Relocate(relocate) = &mut repair_command {
        relocate.moves[0].0 = ShardIndex(3);
    }
    assert_applied(&replica, START + 2 * step, repair_command);
    // A node that stores a shard of the stripe becomes suspect, and then goes down.
    assert_applied(
        &replica,
        START + 2 * step,
        Command::SetNodeState {
            node: NodeId(5),
            state: NodeState::Suspect,
        },
    );
    assert_eq!(
        collect_after_window(&replica, &fixture, &local, START + 2 * step).await,
        0
    );
    assert_applied(
        &replica,
        START + 2 * step,
        Command::SetNodeState {
            node: NodeId(5),
            state: NodeState::Down,
        },
    );
    assert_eq!(
        collect_after_window(&replica, &fixture, &local, START + 2 * step).await,
        0
    );
    assert_applied(
        &replica,
        START + 3 * step,
        Command::SetNodeState {
            node: NodeId(5),
            state: NodeState::Up,
        },
    );
    assert_eq!(
        collect_after_window(&replica, &fixture, &local, START + 3 * step).await,
        1
    );
}

#[tokio::test]
async fn stale_copy_is_kept_while_relocation_can_adopt_it() {
    let local = local_volume();
    let (replica, fixture, write_id) = member_with_relocated_shard(&local).await;
    assert_eq!(
        fixture
            .node
            .garbage_collector()
            .collect_volume(&local)
            .await,
        Ok(0)
    );
    // Much later, a mover reads catalog time and writes the shard to confirm that the copy is
    // durable. Its relocation is not committed yet.
    let now = START + 10 * RELOCATE_WINDOW_MILLIS;
    replica.apply(now, Vec::new());
    put_shard(&fixture, volume(0), write_id, true)
        .await
        .unwrap();
    assert_eq!(
        fixture
            .node
            .garbage_collector()
            .collect_volume(&local)
            .await,
        Ok(0)
    );
    replica.apply(now + RELOCATE_WINDOW_MILLIS, Vec::new());
    assert_eq!(
        fixture
            .node
            .garbage_collector()
            .collect_volume(&local)
            .await,
        Ok(0)
    );
    let mut adopt_command = relocate(write_id, spare(0), ALL, volume(0));
    if let Command::Relocate(relocate) = &mut adopt_command {
        relocate.not_after = WallMillis(now + RELOCATE_WINDOW_MILLIS);
    }
    let mut delayed_command = adopt_command.clone();
    assert_applied(&replica, now + RELOCATE_WINDOW_MILLIS, adopt_command);
    assert_eq!(
        collect_after_window(&replica, &fixture, &local, now + 2 * RELOCATE_WINDOW_MILLIS).await,
        0,
        "the catalog references the copy again"
    );
    assert_eq!(stored_writes(&local).await, BTreeSet::from([write_id]));
    // The shard moves again and the copy is collected. A delayed relocation to the copy is then
    // rejected.
    let now = now + 10 * RELOCATE_WINDOW_MILLIS;
    let version = objects::by_write_id(replica.view().as_ref(), write_id)
        .unwrap()
        .unwrap();
    let persisted = version.commit.stripes[0].persisted;
    assert!(
        [ALL, ALL & !1].contains(&persisted),
        "the scrubber may have detected the fake Merkle root"
    );
    assert_applied(
        &replica,
        now,
        relocate(write_id, volume(0), persisted, spare(0)),
    );
    assert_eq!(
        collect_after_window(&replica, &fixture, &local, now).await,
        1
    );
    if let Command::Relocate(relocate) = &mut delayed_command {
        relocate.not_after = WallMillis(now + RELOCATE_WINDOW_MILLIS);
    }
    let late_outcomes = replica.apply(now, vec![delayed_command]);
    assert!(
        matches!(late_outcomes[0], Outcome::Rejected(_)),
        "{late_outcomes:?}"
    );
}

/// Starts a member that stores the first shard of a write that was committed with that shard on
/// another volume. `persisted` is the mask of durable shards in the commit.
async fn member_with_abandoned_shard(
    local: &LocalVolume,
    persisted: u32,
) -> (Arc<FakeReplica>, TestNode, WriteId) {
    let (replica, fixture) = start_member_on(
        FakeReplica::new(1, catalog::Replica::with_cluster()),
        1,
        local,
    )
    .await;
    let write_id = write_id_at(START, 1);
    store_shard(local, write_id).await;
    assert_eq!(
        fixture.node.garbage_collector().collect_volume(local).await,
        Ok(0),
        "the write may still be committed with this volume"
    );
    let mut commit = commit_record("main/1.2/1.3/1.4", "abcd", write_id);
    assert_applied(
        &replica,
        START,
        Command::AddVolume {
            node: NodeId(1),
            volume: spare(0),
            capacity_bytes: 1 << 40,
        },
    );
    commit.stripes[0].placement[0] = spare(0);
    commit.stripes[0].persisted = persisted;
    let outcome = replica.apply(START, vec![Command::Commit(Box::new(commit))]);
    assert!(
        matches!(outcome[0], Outcome::Committed { .. }),
        "{outcome:?}"
    );
    (replica, fixture, write_id)
}

#[tokio::test]
async fn copy_abandoned_on_slow_volume_is_collected() {
    let local = local_volume();
    let (replica, fixture, write_id) = member_with_abandoned_shard(&local, ALL).await;
    assert_eq!(
        collect_after_window(&replica, &fixture, &local, START).await,
        1
    );
    // A delayed write stores the copy again, but a repeated commit cannot make the catalog
    // reference it.
    put_as_client(&fixture, volume(0), write_id).await.unwrap();
    let outcomes = replica.apply(
        START,
        vec![Command::Commit(Box::new(commit_record(
            "main/1.2/1.3/1.4",
            "abcd",
            write_id,
        )))],
    );
    assert!(
        matches!(
            &outcomes[0],
            Outcome::Rejected(_) | Outcome::Committed { created: false, .. }
        ),
        "{outcomes:?}"
    );
    assert_eq!(
        collect_after_window(
            &replica,
            &fixture,
            &local,
            START + 10 * RELOCATE_WINDOW_MILLIS
        )
        .await,
        1
    );
    assert!(stored_writes(&local).await.is_empty());
}

#[tokio::test]
async fn copy_abandoned_by_degraded_write_is_kept_for_repair() {
    let local = local_volume();
    let (replica, fixture, write_id) = member_with_abandoned_shard(&local, ALL & !1).await;
    assert_eq!(
        collect_after_window(&replica, &fixture, &local, START).await,
        0
    );
    assert_eq!(stored_writes(&local).await, BTreeSet::from([write_id]));
}

/// The clocks of a history. Only the test advances them.
#[derive(Default)]
struct ManualClock(Mutex<Duration>);

impl Env for ManualClock {
    fn now(&self) -> MonoTime {
        MonoTime(*self.0.lock())
    }

    fn wall(&self) -> WallMillis {
        WallMillis(START - 1)
    }

    fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }

    fn spawn(&self, _: BoxFuture<'static, ()>) {}

    fn run_blocking(&self, job: Job) {
        job();
    }

    fn random(&self) -> u64 {
        0
    }
}

/// A member with the default recovery window. Writes from `START` on are young.
struct WindowFixture {
    replica: Arc<FakeReplica>,
    member: TestNode,
    local: LocalVolume,
    clock: Arc<ManualClock>,
}

impl WindowFixture {
    fn new(replica: Arc<FakeReplica>, member: TestNode, local: LocalVolume) -> Self {
        let clock = Arc::new(ManualClock::default());
        let history = History::open(
            SimKvDirectory::default().mount(),
            clock.clone(),
            DEFAULT_WINDOW,
        );
        *replica.history.lock() = Some(history.unwrap());
        Self {
            replica,
            member,
            local,
            clock,
        }
    }

    async fn start() -> Self {
        let local = local_volume();
        let (replica, member) = start_member(1, &local).await;
        Self::new(replica, member, local)
    }

    async fn store_and_purge(&self, name: &str, write_id: WriteId) {
        store_shard(&self.local, write_id).await;
        commit_write(&self.replica, name, write_id);
        let key = key(name);
        assert_applied(&self.replica, START, Command::Delete { key, version: None });
    }

    /// Stores uncommitted writes that started at `time`, until `mebibytes` or the volume's limit.
    async fn fill(&self, time: u64, mebibytes: u8) {
        let data = Bytes::from(vec![5; 1 << 20]);
        let mut header = header(write_id_at(time, 99), &data);
        for stripe in 0..mebibytes {
            header.id.stripe = StripeIndex(stripe.into());
            let stored = self
                .local
                .volume
                .put(header.clone(), data.clone(), Purpose::Client)
                .await;
            assert!(matches!(
                stored,
                Ok(_) | Err(pacsvault_volume::Error::Full { .. })
            ));
        }
    }

    fn advance(&self, elapsed: Duration) {
        *self.clock.0.lock() += elapsed;
    }

    async fn collect(&self) -> u64 {
        let collector = self.member.node.garbage_collector();
        collector.collect_volume(&self.local).await.unwrap()
    }

    fn retained_bytes(&self) -> u64 {
        self.member.node.volumes().statuses()[0]
            .limits
            .retained_bytes
    }

    fn reports(&self, code: ErrorCode) -> bool {
        self.member
            .node
            .warnings()
            .iter()
            .any(|warning| warning.code == code)
    }
}

#[tokio::test]
async fn released_shard_is_kept_for_the_recovery_window() {
    let fixture = WindowFixture::start().await;
    fixture
        .store_and_purge("main/1.2/1.3/1.4", write_id_at(START, 1))
        .await;
    assert_eq!(fixture.collect().await, 0);
    assert_eq!(
        fixture.retained_bytes(),
        fixture.local.volume.status().used_bytes
    );

    fixture.replica.apply(2 * START, Vec::new());
    fixture.advance(DEFAULT_WINDOW - Duration::from_secs(1));
    assert_eq!(fixture.collect().await, 0, "catalog time has no effect");
    fixture.advance(Duration::from_secs(1));
    assert_eq!(fixture.collect().await, 1);
    assert_eq!(fixture.retained_bytes(), 0);
}

#[tokio::test]
async fn window_ends_while_a_member_is_down() {
    let fixture = WindowFixture::start().await;
    store_shard(&fixture.local, write_id_at(START, 1)).await;
    let time = START + WRITE_WINDOW_MILLIS + 1;
    fixture.replica.apply(time, Vec::new());
    assert_eq!(fixture.collect().await, 0);
    let down = Command::SetNodeState {
        node: NodeId(2),
        state: NodeState::Suspect,
    };
    assert_applied(&fixture.replica, time, down);
    fixture.advance(DEFAULT_WINDOW);
    tokio::spawn(
        fixture
            .member
            .node
            .clone()
            .run_garbage_collector(Duration::ZERO),
    );
    wait_until(|| fixture.local.volume.status().shards == 0).await;
}

#[tokio::test]
async fn window_restarts_if_a_stale_copy_was_used_again() {
    let local = local_volume();
    let (replica, member, write_id) = member_with_relocated_shard(&local).await;
    let fixture = WindowFixture::new(replica.clone(), member, local);
    assert_eq!(fixture.collect().await, 0);
    fixture.advance(DEFAULT_WINDOW);
    assert_applied(
        &replica,
        START,
        relocate(write_id, spare(0), ALL, volume(0)),
    );
    assert_applied(
        &replica,
        START,
        relocate(write_id, volume(0), ALL, spare(0)),
    );
    let collect = |time| collect_after_window(&replica, &fixture.member, &fixture.local, time);
    assert_eq!(collect(START).await, 0);
    fixture.advance(DEFAULT_WINDOW);
    assert_eq!(collect(START + 2 * RELOCATE_WINDOW_MILLIS).await, 1);
}

#[tokio::test]
async fn stale_copy_leaves_the_window_only_after_its_stripe_is_verified() {
    let local = local_volume();
    let (replica, member, write_id) = member_with_relocated_shard(&local).await;
    let fixture = WindowFixture::new(replica.clone(), member, local);
    assert_applied(&replica, START, Command::JoinNode(catalog::join(6)));
    assert_applied(
        &replica,
        START,
        relocate(write_id, spare(0), ALL, volume(6)),
    );
    let own = header(write_id, &[5; SHARD_BYTES]);
    let root = root_from_path(own.digest, ShardIndex(0), 6, &own.merkle_path);
    let set_root = |root| *fixture.member.peers.verified_root.lock() = root;
    let collect = |round: u64| {
        let time = START + 2 * round * RELOCATE_WINDOW_MILLIS;
        collect_after_window(&replica, &fixture.member, &fixture.local, time)
    };
    fixture.fill(START, 100).await;
    assert_eq!(collect(0).await, 0, "only the catalog reports the shards");
    set_root(Some(Digest([1; 32])));
    assert_eq!(collect(1).await, 0, "the other shards have been replaced");
    set_root(root);
    assert_eq!(collect(2).await, 1);
    assert!(!fixture.reports(ErrorCode::WindowShortened));
}

#[tokio::test]
async fn full_volume_reclaims_only_young_shards() {
    let fixture = WindowFixture::start().await;
    let old = write_id_at(START - 2, 1);
    fixture.store_and_purge("main/1.2/1.3/1.4", old).await;
    fixture
        .store_and_purge("main/1.2/1.3/1.5", write_id_at(START, 2))
        .await;
    assert_eq!(fixture.collect().await, 0);
    assert!(!fixture.reports(ErrorCode::WindowShortened));

    fixture.fill(START, 128).await;
    assert_eq!(fixture.collect().await, 1);
    assert_eq!(fixture.local.volume.shards_of(old).len(), 1);
    assert!(fixture.reports(ErrorCode::WindowShortened));
}

#[tokio::test]
async fn duplicates_on_a_full_volume_raise_no_alert() {
    let fixture = WindowFixture::start().await;
    fixture.fill(START, 128).await;
    fixture
        .replica
        .apply(START + WRITE_WINDOW_MILLIS + 1, Vec::new());
    assert!(fixture.collect().await > 0);
    assert!(!fixture.reports(ErrorCode::WindowShortened));
}

#[tokio::test]
async fn purge_after_release_of_a_hold_raises_an_alert() {
    let fixture = WindowFixture::start().await;
    let study = || "main/1.2".parse().unwrap();
    for command in [
        GovernanceCommand::Hold(study(), "case".into(), Bytes::new()),
        GovernanceCommand::Release(study(), "case".into()),
    ] {
        assert_applied(&fixture.replica, START, command.into());
    }
    for (name, number, is_reported) in [
        ("main/1.9/1.3/1.4", 1, false),
        ("main/1.2/1.3/1.5", 2, true),
    ] {
        fixture
            .store_and_purge(name, write_id_at(START, number))
            .await;
        fixture.collect().await;
        assert_eq!(fixture.reports(ErrorCode::DestructionPending), is_reported);
    }
    fixture.advance(2 * DEFAULT_WINDOW);
    assert_eq!(fixture.collect().await, 2);
    assert!(fixture.reports(ErrorCode::DestructionPending));
    let request = v1::AcknowledgeWarningRequest {
        code: ErrorCode::DestructionPending.as_str().to_owned(),
        subject: String::new(),
    };
    let request = Request::AcknowledgeWarning(request.into());
    fixture.member.call(request).await.unwrap();
    fixture.collect().await;
    assert!(!fixture.reports(ErrorCode::DestructionPending));
}

#[tokio::test]
async fn many_orphans_raise_an_alert_only_if_they_are_old() {
    for (time, is_reported) in [(START, false), (START - 2, true)] {
        let fixture = WindowFixture::start().await;
        fixture.fill(time, 65).await;
        fixture
            .replica
            .apply(START + WRITE_WINDOW_MILLIS + 1, Vec::new());
        assert_eq!(fixture.collect().await, 0);
        assert!(fixture.retained_bytes() > 65 << 20);
        assert_eq!(fixture.reports(ErrorCode::DestructionPending), is_reported);
    }
}

#[tokio::test]
async fn moving_most_old_shards_away_is_reported_as_a_move() {
    let local = local_volume();
    let (replica, member, _) = member_with_relocated_shard(&local).await;
    let fixture = WindowFixture::new(replica.clone(), member, local.clone());
    let data = Bytes::from(vec![5; 1 << 20]);
    for number in 0..65 {
        let write_id = write_id_at(START - 2, number);
        commit_write(&replica, &format!("main/1.2/1.3/2.{number}"), write_id);
        assert_applied(
            &replica,
            START,
            relocate(write_id, volume(0), ALL, spare(0)),
        );
        let stored = local
            .volume
            .put(header(write_id, &data), data.clone(), Purpose::Client);
        stored.await.unwrap();
    }
    assert_eq!(fixture.collect().await, 0);
    assert!(fixture.reports(ErrorCode::DataMoved));
    assert!(!fixture.reports(ErrorCode::DestructionPending));
}
