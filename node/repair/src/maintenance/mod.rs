//! Background maintenance of a node's own volumes: scrubbing, reconciliation with the catalog,
//! compaction, stall detection, damage reports, and reopening after an I/O error.
//!
//! # Invariants
//!
//! - Maintenance has a lower priority than client requests.
//! - Work that is interrupted is found again later.

mod compaction;
mod compaction_schedule;
pub mod damage;
pub mod pacing;
mod reconcile;
mod reopen;
mod scrub;
pub mod scrub_history;
mod volumes;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{
    FutureExt,
    future::{AbortHandle, abortable},
};
use pacsvault_consensus::Replica;
use pacsvault_model::{health::report::ScrubStatus, ids::VolumeId, shard::ShardId};
use pacsvault_ports::{
    BoxFuture,
    client_load::ClientLoad,
    env::{SharedEnv, tick},
    peer::RequestError,
    task,
};
use pacsvault_volume::ShardVolume;
use parking_lot::Mutex;

use self::{
    compaction::Compactor, damage::DamageReporter, reconcile::Reconciler, scrub::Scrubber,
    volumes::ManagedVolumes,
};

/// The interval between free space checks of a volume. Each check is one file system call.
const FREE_SPACE_INTERVAL: Duration = Duration::from_secs(2);

/// The dependencies of [`Maintenance`].
pub struct MaintenanceParts {
    pub env: SharedEnv,
    /// The local replica of the catalog and the Raft log.
    pub replica: Arc<dyn Replica>,
    /// The node's own volumes.
    pub volumes: BTreeMap<VolumeId, Arc<dyn ShardVolume>>,
}

/// Assembles and starts the maintenance tasks of one node.
pub struct Maintenance {
    env: SharedEnv,
    volumes: Arc<ManagedVolumes>,
    load: Arc<ClientLoad>,
    damage: Arc<DamageReporter>,
    scrubber: Arc<Scrubber>,
    reconciler: Arc<Reconciler>,
    compactor: Arc<Compactor>,
    /// The background tasks of each volume.
    tasks: Mutex<BTreeMap<VolumeId, Vec<AbortHandle>>>,
}

impl Maintenance {
    /// Creates the tasks without starting them.
    pub fn new(parts: MaintenanceParts) -> Arc<Self> {
        let MaintenanceParts {
            env,
            replica,
            volumes,
        } = parts;
        let volumes = Arc::new(ManagedVolumes::new(replica.clone(), volumes));
        let load = Arc::new(ClientLoad::default());
        let damage = Arc::new(DamageReporter::new(
            env.clone(),
            replica.clone(),
            volumes.clone(),
        ));
        let scrubber = Arc::new(Scrubber::new(
            env.clone(),
            replica.clone(),
            volumes.clone(),
            load.clone(),
            damage.clone(),
        ));
        let reconciler = Arc::new(Reconciler::new(
            env.clone(),
            replica,
            volumes.clone(),
            damage.clone(),
        ));
        let compactor = Arc::new(Compactor::new(
            env.clone(),
            volumes.clone(),
            load.clone(),
            damage.clone(),
        ));
        Arc::new(Self {
            env,
            volumes,
            load,
            damage,
            scrubber,
            reconciler,
            compactor,
            tasks: Mutex::default(),
        })
    }

    /// Starts all tasks. They run until the node stops.
    pub fn start(&self) {
        self.volumes.ids().for_each(|id| self.start_volume(id));
        self.env
            .spawn(task::service("damage reports", self.damage.clone().run()));
    }

    /// Starts the maintenance of another volume.
    pub fn add(&self, volume: Arc<dyn ShardVolume>) {
        let id = volume.id();
        self.volumes.insert(id, volume);
        self.start_volume(id);
    }

    /// Stops the maintenance of a volume, and releases it.
    pub fn remove(&self, id: VolumeId) {
        let tasks = self.tasks.lock().remove(&id);
        tasks.iter().flatten().for_each(AbortHandle::abort);
        self.volumes.remove(id);
    }

    fn start_volume(&self, id: VolumeId) {
        let mut tasks = self.tasks.lock();
        if tasks.contains_key(&id) {
            return;
        }
        let mut spawn = |name, task: BoxFuture<'static, ()>| {
            let (task, handle) = abortable(task);
            tasks.entry(id).or_default().push(handle);
            self.env.spawn(task::background(name, task.map(drop)));
        };
        spawn("scrubbing", Box::pin(self.scrubber.clone().run(id)));
        spawn("reconciliation", Box::pin(self.reconciler.clone().run(id)));
        spawn("compaction", Box::pin(self.compactor.clone().run(id)));
        spawn(
            "free space checks",
            Box::pin(monitor_free_space(
                self.env.clone(),
                self.volumes.clone(),
                id,
            )),
        );
        if let Some(managed) = self.volumes.get(id)
            && let Some(disk) = managed.volume.as_disk()
        {
            let volumes = self.volumes.clone();
            spawn(
                "volume stall detection",
                disk.detect_stalls(move || volumes.is_healthy(id)),
            );
            let reopening = reopen::run(self.env.clone(), managed.clone(), disk.clone());
            spawn("volume reopening", Box::pin(reopening));
        }
    }

    /// Records a client request for a shard. Scrubbing and compaction yield while clients are busy.
    pub fn record_client_request(&self) {
        self.load
            .record_request(self.env.now().0, Duration::ZERO, Duration::ZERO);
    }

    /// Schedules the verification of a shard that was unreadable or missing.
    pub fn mark_suspect(&self, volume: VolumeId, shard: ShardId) {
        self.damage.mark_suspect(volume, shard);
    }

    /// Returns the scrub statistics of `volume`, including how long ago its shards were verified.
    /// The statistics are empty if the volume is not on this node.
    pub fn scrub_status(&self, volume: VolumeId) -> ScrubStatus {
        self.volumes
            .get(volume)
            .map(|managed| managed.scrub_status().clone())
            .unwrap_or_default()
    }

    /// Restarts the scrub of one volume, or of all volumes, from the first shard and at full speed.
    ///
    /// # Errors
    ///
    /// Fails if the volume is not on this node.
    pub fn scrub_now(&self, volume: Option<VolumeId>) -> Result<(), RequestError> {
        self.scrubber.scrub_now(volume)
    }

    /// Returns whether `volume` has been reconciled with the catalog since it was last out of
    /// service.
    pub fn is_reconciled(&self, volume: VolumeId) -> bool {
        self.reconciler.is_reconciled(volume)
    }
}

/// Measures the free space of a volume periodically. If another process fills the disk, the cluster
/// learns of it before a write fails.
async fn monitor_free_space(env: SharedEnv, volumes: Arc<ManagedVolumes>, id: VolumeId) {
    let managed = volumes.get(id);
    let Some(disk) = managed
        .as_ref()
        .and_then(|managed| managed.volume.as_disk())
    else {
        return;
    };
    loop {
        tick(env.as_ref(), FREE_SPACE_INTERVAL).await;
        if let Err(error) = disk.refresh_free_space().await {
            tracing::debug!(volume = %id, %error, "cannot measure the free space of the volume");
        }
    }
}
