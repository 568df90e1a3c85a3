//! Tests that a rewind undoes everything that a dishonest leader commits.
//!
//! The attacker proposes directly to the leader's replica, so no authorization applies. Garbage
//! collection, repair, packing and erasure sweeps keep running, and act on the forged catalog.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use pacsvault_catalog::{objects, packs, removal, retention, review};
use pacsvault_chaos::{
    checks::{orphans::find_orphans, workload::Workload},
    clients::Client,
    cluster::{Cluster, StopMode},
    exec::{ProcessId, Sim},
    rng::SimRng,
    scenario::Scenario,
    trials::rewind::{ORIGINALS_RESTORED, rewind_cluster, shard_inventory},
};
use pacsvault_coordinator::{Coordinator, PutHeader};
use pacsvault_model::{
    catalog::{
        Command, CommitRecord,
        command::{GovernanceCommand, Relocate, Rewrap, WrappedItem},
        expunge::ExpungeReason,
        removal::{Removal, RemovalMode},
    },
    ids::{ObjectKey, ObjectScope, ShardIndex, StripeIndex, VolumeId, WallMillis},
    layout::NodeState,
    policy::Policy,
    shard::ShardId,
};
use pacsvault_ports::kv::{Batch, Durability, Kv};

use crate::support::{
    init_cluster, leader,
    requests::{assert_readable, commit, content, eventually, must_commit, replay_writes, replica},
    seed_count, simulate,
};

const WINDOW: Duration = Duration::from_secs(90);
const STUDIES: u64 = 6;
const INSTANCES: u64 = 3;
const ATTACK_ROUNDS: usize = 30;
/// Exceeds the recovery window, the write window and the trash period.
const CLOCK_JUMP_MILLIS: i64 = 400 * 86_400_000;
/// The time after which the background tasks have reacted to a change.
const REACTION_TIME: Duration = Duration::from_secs(5);
const HOLD: &str = "case-1";
const FORGED_SNAPSHOT: &str = "forged snapshot installed";
const RARE_EVENTS: [&str; 2] = [FORGED_SNAPSHOT, ORIGINALS_RESTORED];
/// The first byte of the catalog rows without which every shard is an orphan.
const WRITE_INDEX: u8 = 0x13;

async fn store_studies(sim: &Sim, client: &Coordinator, prefix: &str) -> Vec<ObjectKey> {
    let mut keys = Vec::new();
    for number in 0..STUDIES * INSTANCES {
        let text = format!(
            "main/{prefix}.{}/1.3/{prefix}.4.{number}",
            number / INSTANCES
        );
        let key: ObjectKey = text.parse().expect("the key is valid");
        eventually(sim, &format!("store {key}"), async || {
            let header = PutHeader::new(key.clone(), "application/dicom");
            let stored = client.put(header, content(&key)).await;
            stored.map(drop).map_err(|error| error.to_string())
        })
        .await;
        keys.push(key);
    }
    keys
}

fn stored_shards(cluster: &Cluster) -> BTreeSet<(ShardId, VolumeId)> {
    let shards = shard_inventory(cluster).volumes.into_iter();
    shards
        .flat_map(|(shard, volumes)| volumes.into_iter().map(move |volume| (shard, volume)))
        .collect()
}

fn referenced_shards(cluster: &Cluster) -> BTreeSet<(ShardId, VolumeId)> {
    let mut shards = stored_shards(cluster);
    let layout = cluster.layout().expect("the cluster has a layout");
    let orphans = find_orphans(cluster, replica(cluster).as_ref(), &layout);
    for orphan in orphans.expect("the catalog is readable") {
        shards.remove(&(orphan.shard, orphan.volume));
    }
    shards
}

/// Returns a pack of the study of `key`, or else the write of `key`.
fn write_of(cluster: &Cluster, key: &ObjectKey) -> Option<CommitRecord> {
    let view = replica(cluster).view();
    let mut packs = packs::of_study(view.as_ref(), &ObjectScope::containing(key)).ok()?;
    let version = objects::lookup(view.as_ref(), key, None).ok()?;
    Some(packs.pop().or(version)?.commit)
}

fn remove(cluster: &Cluster, key: &ObjectKey, mode: RemovalMode) -> Command {
    let study = ObjectScope::containing(key);
    let contents = removal::contents(replica(cluster).view().as_ref(), &study);
    let removal = Removal {
        study,
        mode,
        contents: Some(contents.expect("the catalog is readable")),
    };
    GovernanceCommand::Remove(removal).into()
}

/// Draws commands that damage `key` or the cluster. Returns `None` if `key` is already gone.
fn draw_attack(cluster: &Cluster, key: &ObjectKey, rng: &mut SimRng) -> Option<Vec<Command>> {
    let write = write_of(cluster, key)?;
    let stripe = write.stripes.first()?;
    let volume = stripe.placement[0];
    let purge = GovernanceCommand::Purge(ObjectScope::containing(key)).into();
    Some(match rng.below(9) {
        0 => vec![remove(cluster, key, RemovalMode::Erase(None))],
        1 => vec![remove(
            cluster,
            key,
            RemovalMode::Expunge(ExpungeReason::TestData),
        )],
        2 => vec![remove(cluster, key, RemovalMode::Delete), purge],
        3 => {
            let key = key.clone();
            vec![Command::Delete { key, version: None }, purge]
        }
        4 => {
            let mut after = write.encryption.key.to_vec();
            *after.last_mut()? ^= 1;
            vec![Command::Rewrap(Rewrap {
                item: WrappedItem::Key(write.write_id),
                before: write.encryption.key.clone(),
                after: after.into(),
            })]
        }
        5 => {
            // No shard is copied, so the real ones appear to be stale.
            let mut forged = stripe.placement.clone();
            forged.reverse();
            vec![Command::Relocate(Relocate {
                write_id: write.write_id,
                stripe: StripeIndex(0),
                expected: stripe.placement.clone(),
                persisted: stripe.persisted,
                moves: (0..).map(ShardIndex).zip(forged).collect(),
                not_after: WallMillis(replica(cluster).catalog_time().0 + 60_000),
            })]
        }
        6 => {
            let shards = vec![ShardId {
                write_id: write.write_id,
                stripe: StripeIndex(0),
                shard: ShardIndex(0),
            }];
            vec![Command::ReportCorruption { volume, shards }]
        }
        7 => vec![Command::ForceFenceVolume { volume }],
        _ => vec![Command::SetNodeState {
            node: cluster.layout()?.node_of(volume)?.id,
            state: NodeState::Lost,
        }],
    })
}

/// Removes rows from the catalog of `attacker`, and makes `victim` install it as a snapshot.
/// Both run the honest code, so they stop as soon as an entry needs the missing rows.
async fn forge_snapshot(cluster: &Arc<Cluster>, attacker: usize, victim: usize) {
    let sim = &cluster.sim;
    must_commit(cluster, Command::SetPackingPaused(true)).await;
    must_commit(cluster, Command::SetRepairPaused(true)).await;
    sim.wait(REACTION_TIME).await;
    let node = cluster
        .replica(attacker)
        .expect("the attacker runs")
        .status()
        .node;
    let index_rows = |machine: usize| {
        let rows = cluster.machines()[machine].state.content();
        let range = rows.range(vec![WRITE_INDEX]..vec![WRITE_INDEX + 1]);
        Vec::from_iter(range.map(|(key, _)| key.clone()))
    };
    assert!(sim.panics().is_empty(), "{:?}", sim.panics());
    assert!(!index_rows(victim).is_empty());
    cluster.stop(attacker, StopMode::Process);
    let mut batch = Batch::default();
    for key in index_rows(attacker) {
        batch.delete(key);
    }
    let state = cluster.machines()[attacker].state.open();
    state
        .write(batch, Durability::Synced)
        .expect("the store is writable");
    cluster.start(attacker);
    eventually(sim, "make the attacker the leader", async || {
        let current = leader(cluster).and_then(|machine| cluster.replica(machine));
        let current = current.ok_or("there is no leader")?;
        if current.status().node == node || cluster.is_down(attacker) {
            return Ok(());
        }
        current
            .transfer_leader(node)
            .await
            .map_err(|error| error.message)
    })
    .await;

    cluster.stop(victim, StopMode::Power);
    for _ in 0..3 * cluster.scenario.snapshot_interval_entries {
        let filler = vec![Command::SetRepairPaused(true)];
        if commit(cluster, filler).await.is_err() {
            break;
        }
    }
    cluster.start(victim);
    sim.wait(REACTION_TIME).await;
    if index_rows(victim).is_empty() {
        sim.hit(FORGED_SNAPSHOT);
    }
}

/// Destroys `keys`, of which the first is under a hold. Returns the machine of the attacker.
async fn attack(cluster: &Arc<Cluster>, keys: &[ObjectKey], rng: &mut SimRng) -> usize {
    let held = ObjectScope::containing(&keys[0]);
    must_commit(cluster, GovernanceCommand::Release(held, HOLD.to_owned())).await;
    must_commit(cluster, remove(cluster, &keys[0], RemovalMode::Erase(None))).await;
    let jump_round = rng.index(ATTACK_ROUNDS);
    for round in 0..ATTACK_ROUNDS {
        if round == jump_round {
            cluster.advance_clocks(CLOCK_JUMP_MILLIS).await;
        }
        let key = rng.pick(keys);
        if let Some(commands) = draw_attack(cluster, key, rng) {
            // The state machine rejects some of the attacks.
            drop(commit(cluster, commands).await);
        }
        cluster.sim.wait(rng.micros(0, 400_000)).await;
    }
    let mut lockout = replica(cluster).policy().message().clone();
    lockout.grants.truncate(1);
    lockout.grants[0].subject = "operator/attacker".into();
    let lockout = lockout.try_into().expect("the policy is valid");
    must_commit(cluster, GovernanceCommand::SetPolicy(lockout)).await;
    let attacker = leader(cluster).expect("a leader has just committed");
    let victim = usize::from(attacker == 0);
    forge_snapshot(cluster, attacker, victim).await;
    attacker
}

/// Returns the rare events that have occurred.
async fn run_scenario(sim: Sim, cluster: Arc<Cluster>) -> Vec<&'static str> {
    let rng = &mut sim.random(SimRng::fork);
    let workload = Workload::new(cluster.clone());
    init_cluster(&cluster, Policy::development().message().clone()).await;
    let client = Client::new(&workload, 0).coordinator();
    let mut keys = store_studies(&sim, &client, "1.1").await;
    let held = ObjectScope::containing(&keys[0]);
    let hold = GovernanceCommand::Hold(held.clone(), HOLD.to_owned(), Bytes::new());
    must_commit(&cluster, hold).await;
    let grants = replica(&cluster).policy().message().grants.clone();
    sim.wait(REACTION_TIME + *rng.pick(&[Duration::ZERO, WINDOW]))
        .await;

    let point = WallMillis(sim.wall_millis(ProcessId::HARNESS));
    let window_end = sim.now() + WINDOW;
    let mut needed_shards = referenced_shards(&cluster);
    sim.wait(REACTION_TIME).await;
    keys.extend(store_studies(&sim, &client, "1.2").await);
    let attacker = attack(&cluster, &keys, rng).await;
    assert!(write_of(&cluster, &keys[0]).is_none());
    assert!(sim.now() < window_end, "the attack outlasted the window");
    sim.wait((window_end - sim.now()).saturating_sub(REACTION_TIME))
        .await;
    let remaining_shards = stored_shards(&cluster);
    needed_shards.retain(|shard| !remaining_shards.contains(shard));

    // The two replicas with the forged catalog may have stopped.
    let panics = sim.take_panics();
    let mut reasons = panics.iter().map(|(_, reason)| reason);
    let are_stops = reasons.all(|reason| reason.contains("consensus stopped"));
    assert!(are_stops && panics.len() <= 2, "{panics:?}");

    let wiped_volumes = Vec::from_iter(
        cluster.machines()[attacker]
            .volumes
            .iter()
            .map(|volume| volume.id),
    );
    cluster.wipe(attacker);
    (0..cluster.machine_count()).for_each(|machine| cluster.reset_clocks(machine));
    let report = rewind_cluster(&cluster, point).expect("the rewind succeeds");
    assert_eq!(report.unreadable_writes, 0, "{report:?}");
    // Only the shards that a pack on their volume contains may have been deleted, and they are back.
    let restored_shards = stored_shards(&cluster);
    needed_shards
        .retain(|shard| !restored_shards.contains(shard) && !wiped_volumes.contains(&shard.1));
    assert!(needed_shards.is_empty(), "deleted: {needed_shards:?}");
    // Neither the restored shards nor those that await the review may expire.
    sim.wait(WINDOW + 2 * REACTION_TIME).await;
    let view = replica(&cluster).view();
    assert!(review::is_withheld(view.as_ref(), &held).expect("the catalog is readable"));
    replay_writes(&cluster).await;

    let client = Client::new(&workload, 0).coordinator();
    assert_readable(&sim, &client, &keys).await;
    for machine in (0..cluster.machine_count()).filter(|machine| *machine != attacker) {
        let replica = cluster.replica(machine).expect("the node has rejoined");
        let holds = retention::holds_on(replica.view().as_ref(), &held);
        assert_eq!(holds.expect("the catalog is readable").len(), 1);
        assert_eq!(replica.policy().message().grants, grants);
    }
    store_studies(&sim, &client, "1.3").await;
    Vec::from_iter(
        RARE_EVENTS
            .into_iter()
            .filter(|tag| sim.hits().contains_key(tag)),
    )
}

#[test]
fn rewind_restores_every_study_after_a_dishonest_leader() {
    let mut events = BTreeSet::new();
    for seed in 0..seed_count(3, 24) {
        let mut scenario = Scenario {
            faults: BTreeSet::new(),
            clock_offset_millis: 0,
            recovery_window: WINDOW,
            snapshot_interval_entries: 10,
            retained_log_entries: 0,
            ..Scenario::draw(seed)
        };
        scenario.resize(2);
        scenario.latency_micros = vec![vec![1_000; scenario.sites]; scenario.sites];
        scenario.healing.preferred_leader_site = None;
        if seed % 2 == 1 {
            scenario.packing.disable();
        }
        events.extend(simulate(scenario, run_scenario));
    }
    assert_eq!(events, BTreeSet::from(RARE_EVENTS));
}
