//! A simulated machine with its volumes, key-value stores and clocks.
//!
//! # Invariants
//!
//! A wiped machine cannot start until it has been reprovisioned as a new node. It never starts
//! under its old identity.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

use pacsvault_model::{
    ids::{Incarnation, NodeName, VolumeId},
    layout::VolumeState,
    shard::ShardId,
};
use pacsvault_ports::peer::RequestError;
use pacsvault_service::{Membership, Node, Registry};
use pacsvault_simdisk::kv as simkv;
use pacsvault_simdisk::{DiskFaultEvent, OpKind, SilentWriteFault, SimDisk, kv::SimKvMedia};
use pacsvault_volume::Volume;
use parking_lot::Mutex;

use super::{
    power_loss::PowerLossCountdown,
    site_stores::{self, SiteDisks},
};
use crate::{
    env::{BlockingLatency, DiskStall},
    exec::{ClockSkew, ProcessId, Sim},
    net::HostId,
    rng::SimRng,
    scenario::{Fault, Scenario},
};

/// Longest duration of blocking work on a healthy machine, in microseconds.
pub const HEALTHY_LATENCY_MICROS: u64 = 1_500;

/// An in-memory registry of a node's membership. Every update is immediately durable.
#[derive(Default)]
pub struct MemoryRegistry {
    membership: Mutex<Option<Membership>>,
    pending_joins: Mutex<BTreeSet<String>>,
}

impl Registry for MemoryRegistry {
    fn load(&self) -> Result<Option<Membership>, RequestError> {
        Ok(self.membership.lock().clone())
    }

    fn save(&self, membership: &Membership) -> Result<(), RequestError> {
        *self.membership.lock() = Some(membership.clone());
        Ok(())
    }

    fn pending_joins(&self) -> Result<BTreeSet<String>, RequestError> {
        Ok(self.pending_joins.lock().clone())
    }

    fn save_pending_joins(&self, joins: &BTreeSet<String>) -> Result<(), RequestError> {
        self.pending_joins.lock().clone_from(joins);
        Ok(())
    }
}

/// Records a coverage tag in the current thread's simulation, if there is one.
fn hit(tag: &'static str) {
    if let Some(sim) = Sim::try_current() {
        sim.hit(tag);
    }
}

/// Returns the coverage tag for a fault that a volume's disk has triggered.
fn disk_fault_tag(fault: DiskFaultEvent) -> &'static str {
    match fault {
        DiskFaultEvent::Failed(OpKind::Sync) => Fault::FailingVolumeSync.coverage_tag(),
        DiskFaultEvent::Failed(OpKind::Write) => "disk failed: write",
        DiskFaultEvent::Failed(
            OpKind::SyncDir | OpKind::Create | OpKind::Rename | OpKind::Remove,
        ) => "disk failed: directory operation",
        DiskFaultEvent::Failed(OpKind::Read) => "disk failed: read",
        DiskFaultEvent::SilentWrite(SilentWriteFault::Misdirected) => {
            Fault::MisdirectedWrite.coverage_tag()
        }
        DiskFaultEvent::SilentWrite(SilentWriteFault::Lost | SilentWriteFault::OnlyCached) => {
            Fault::LostWrite.coverage_tag()
        }
        DiskFaultEvent::Shortage(_) => Fault::Shortage.coverage_tag(),
        DiskFaultEvent::Full => Fault::FullVolume.coverage_tag(),
        DiskFaultEvent::PowerLost => Fault::PowerLossInOperation.coverage_tag(),
        DiskFaultEvent::MisdirectedRead => Fault::MisdirectedRead.coverage_tag(),
    }
}

/// Creates an empty key-value store whose failures are counted as faults of `kind`.
///
/// The store panics if the same process modifies it after a failure, because a retry could confirm
/// data that the operating system has discarded.
fn new_store(kind: Fault) -> SimKvMedia {
    let media = SimKvMedia::new();
    media.on_failure(Arc::new(move |fault| match fault {
        simkv::KvFaultEvent::Failed => hit(kind.coverage_tag()),
        simkv::KvFaultEvent::UsedAfterFailure => {
            panic!("a store was modified after an earlier modification had failed ({kind})")
        }
    }));
    media
}

/// One volume of a machine.
pub struct SimVolume {
    pub id: VolumeId,
    pub disk: SimDisk,
    pub stall: DiskStall,
    /// The shards that the volume stored when its process was last stopped between two operations.
    /// The next process must find exactly these shards, except for any that a fault may have
    /// corrupted.
    pub(crate) shards_before_restart: Option<BTreeSet<ShardId>>,
}

impl SimVolume {
    /// Creates an empty volume. Every disk operation other than a read advances `power_loss`.
    pub fn new(sim: &Sim, scenario: &Scenario, power_loss: &Arc<PowerLossCountdown>) -> Self {
        let countdown = Arc::clone(power_loss);
        let options = pacsvault_simdisk::Options {
            capacity_bytes: scenario.tuning.capacity_bytes * 2,
            torn_unit_bytes: scenario.tuning.torn_unit_bytes,
            latency: Some(Arc::new(move |kind, _| {
                if kind != OpKind::Read {
                    countdown.tick();
                }
            })),
            on_fault: Some(Arc::new(|fault| hit(disk_fault_tag(fault)))),
        };
        Self {
            id: VolumeId(random_id(sim)),
            disk: SimDisk::new(options, sim.random(SimRng::bits)),
            stall: DiskStall::default(),
            shards_before_restart: None,
        }
    }
}

pub(crate) struct NodeProcess {
    pub process: ProcessId,
    pub node: Arc<OnceLock<Arc<Node>>>,
    /// The node's volumes, once they are open.
    pub stores: Arc<OnceLock<Vec<Arc<Volume>>>>,
}

impl NodeProcess {
    /// Returns the shards on each volume whose contents are known exactly.
    ///
    /// This excludes a volume that is poisoned (has stopped writing after a disk failure) or
    /// has just rejected a write. The last batch of such a volume
    /// returned an error, so the puts and deletes of that batch may or may not be on disk.
    pub(crate) fn stored_shards(&self) -> BTreeMap<VolumeId, BTreeSet<ShardId>> {
        let list_shards = |volume: &Arc<Volume>| {
            (
                volume.id(),
                volume.store().list(None, usize::MAX).into_iter().collect(),
            )
        };
        let statuses = self
            .node
            .get()
            .map(|node| node.volumes().local_statuses())
            .unwrap_or_default();
        let is_settled = |volume: &&Arc<Volume>| {
            // If the node has not started yet, nothing has been written and the store's own state
            // applies.
            let reported = statuses
                .iter()
                .find(|status| status.volume == volume.id())
                .map(|status| status.state);
            let state = reported.unwrap_or_else(|| volume.store().status().state);
            matches!(state, VolumeState::Up | VolumeState::ReadOnly) && volume.store().is_clean()
        };
        self.stores
            .get()
            .into_iter()
            .flatten()
            .filter(is_settled)
            .map(list_shards)
            .collect()
    }
}

/// A simulated server that runs one node.
pub struct Machine {
    pub host: HostId,
    pub name: NodeName,
    pub site: usize,
    pub incarnation: Incarnation,
    pub volumes: Vec<SimVolume>,
    /// The volume in the bucket, once an object store node has opened it.
    pub object_volume: Option<VolumeId>,
    /// The storage for the Raft log.
    pub log: SimKvMedia,
    /// The storage for the catalog.
    pub state: SimKvMedia,
    /// The storage for the recovery window.
    pub history: simkv::SimKvDirectory,
    pub log_stall: DiskStall,
    pub catalog_stall: DiskStall,
    /// The latency of the machine's disks.
    pub latency: Arc<BlockingLatency>,
    pub power_loss: Arc<PowerLossCountdown>,
    /// Whether this machine's node creates the cluster instead of joining it.
    pub is_initial_node: bool,
    /// Whether the machine was wiped and not yet reprovisioned. Such a machine does not start.
    pub wiped: bool,
    pub(crate) site_disks: SiteDisks,
    pub(crate) registry: Arc<MemoryRegistry>,
    /// The current clock skew, which persists across restarts.
    pub(crate) skew: ClockSkew,
    /// The clock skew without clock faults.
    pub(crate) baseline_skew: ClockSkew,
    pub(crate) running: Option<NodeProcess>,
}

pub(crate) fn random_id(sim: &Sim) -> [u8; 16] {
    sim.random(|rng| rng.bytes(16))
        .try_into()
        .expect("the length is 16")
}

/// Draws a clock skew within the limits of `scenario`.
pub(crate) fn draw_skew(rng: &mut SimRng, scenario: &Scenario) -> ClockSkew {
    let mut draw_signed = |limit: u64| {
        let drawn = i64::try_from(rng.below(2 * limit + 1)).unwrap_or(0);
        drawn - i64::try_from(limit).unwrap_or(0)
    };
    let rate_ppm = draw_signed(scenario.clock_ppm);
    ClockSkew {
        rate_ppm: i32::try_from(rate_ppm).unwrap_or(0),
        wall_offset_millis: draw_signed(scenario.clock_offset_millis),
    }
}

impl Machine {
    /// Creates a machine with empty disks for the node `name`.
    pub fn new(sim: &Sim, host: HostId, scenario: &Scenario, site: usize, name: &str) -> Self {
        let power_loss = Arc::new(PowerLossCountdown::default());
        let volume_count = if scenario.is_witness(site) {
            0
        } else {
            scenario.volumes_per_node
        };
        let volumes = (0..volume_count)
            .map(|_| SimVolume::new(sim, scenario, &power_loss))
            .collect();
        let skew = sim.random(|rng| draw_skew(rng, scenario));
        Self {
            host,
            name: name.parse().expect("a valid name"),
            site,
            incarnation: Incarnation(random_id(sim)),
            volumes,
            object_volume: None,
            log: new_store(Fault::FailingLogSync),
            state: new_store(Fault::FailingStateStore),
            history: simkv::SimKvDirectory::default(),
            log_stall: DiskStall::default(),
            catalog_stall: DiskStall::default(),
            latency: BlockingLatency::new(HEALTHY_LATENCY_MICROS),
            power_loss,
            is_initial_node: false,
            wiped: false,
            site_disks: site_stores::new_disks(sim, scenario),
            registry: Arc::default(),
            skew,
            baseline_skew: skew,
            running: None,
        }
    }
}
