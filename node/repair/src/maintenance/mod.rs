//! Background maintenance of a node's own volumes: scrubbing, reconciliation with the catalog, compaction, and damage
//! reports.
//!
//! **Invariants.** Maintenance has a lower priority than client requests. Work that is interrupted is found again
//! later. A volume is compared with the catalog only while the catalog assigns it to this node and it has not failed,
//! either in this run of the process or in an earlier one.

mod activity;
mod compaction;
pub mod damage;
mod reconcile;
mod scrub;
pub mod scrub_history;
mod volumes;

pub use volumes::Trusted;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use pacsvault_consensus::Replica;
use pacsvault_model::{health::report::ScrubAge, ids::VolumeId, shard::ShardId};
use pacsvault_planner::pace::Pace;
use pacsvault_ports::{
    env::{SharedEnv, tick},
    peer::RequestError,
};
use pacsvault_volume::Volume;

use self::{
    activity::ClientActivity, compaction::Compactor, damage::DamageReporter, reconcile::Reconciler, scrub::Scrubber,
    volumes::ManagedVolumes,
};

/// How often the room of a volume is looked at: one call to its file system.
const MEASURE_EVERY: Duration = Duration::from_secs(2);
/// The dependencies of [`Maintenance`].
pub struct MaintenanceParts {
    /// Clock, randomness, tasks.
    pub env: SharedEnv,
    /// The catalog and the log.
    pub replica: Arc<dyn Replica>,
    /// The node's own volumes.
    pub volumes: BTreeMap<VolumeId, Arc<Volume>>,
    /// Which of them may be judged.
    pub trusted: Arc<dyn Trusted>,
    /// Timings.
    pub pace: Pace,
}

/// Assembles and starts the maintenance tasks of one node.
pub struct Maintenance {
    env: SharedEnv,
    volumes: Arc<ManagedVolumes>,
    activity: Arc<ClientActivity>,
    damage: Arc<DamageReporter>,
    scrubber: Arc<Scrubber>,
    reconciler: Arc<Reconciler>,
    compactor: Arc<Compactor>,
}

impl Maintenance {
    /// Creates the tasks without starting them.
    pub fn new(parts: MaintenanceParts) -> Arc<Self> {
        let MaintenanceParts { env, replica, volumes, trusted, pace } = parts;
        let volumes = Arc::new(ManagedVolumes::new(replica.clone(), trusted.clone(), volumes));
        let activity = Arc::new(ClientActivity::new(env.clone()));
        let damage = Arc::new(DamageReporter::new(env.clone(), replica.clone(), volumes.clone()));
        let scrubber = Arc::new(Scrubber::new(
            env.clone(),
            replica.clone(),
            pace.clone(),
            volumes.clone(),
            activity.clone(),
            damage.clone(),
        ));
        let reconciler = Arc::new(Reconciler::new(
            env.clone(),
            replica,
            pace,
            volumes.clone(),
            trusted,
            damage.clone(),
            scrubber.clone(),
        ));
        let compactor = Arc::new(Compactor::new(env.clone(), volumes.clone(), activity.clone(), damage.clone()));
        Arc::new(Self { env, volumes, activity, damage, scrubber, reconciler, compactor })
    }

    /// Starts all tasks. They run until the node stops.
    pub fn start(&self) {
        for id in self.volumes.ids() {
            self.env.spawn(Box::pin(self.scrubber.clone().run(id)));
            self.env.spawn(Box::pin(self.reconciler.clone().run(id)));
            self.env.spawn(Box::pin(self.compactor.clone().run(id)));
            self.env.spawn(Box::pin(monitor_free_space(self.env.clone(), self.volumes.clone(), id)));
        }
        self.env.spawn(Box::pin(self.damage.clone().run()));
    }

    /// Records a client request for a shard. Scrubbing and compaction yield for a short time afterward.
    pub fn record_client_request(&self) {
        self.activity.record_request();
    }

    /// Schedules the verification of a shard that was unreadable or missing.
    pub fn suspect(&self, volume: VolumeId, shard: ShardId) {
        self.damage.suspect(volume, shard);
    }

    /// Returns how long ago the shards of `volume` were verified.
    pub fn scrub_age(&self, volume: VolumeId) -> ScrubAge {
        self.volumes.get(volume).map(|managed| managed.age().clone()).unwrap_or_default()
    }

    /// Restarts the scrub of one volume, or of all volumes, from the first shard and at full speed.
    ///
    /// # Errors
    /// The volume is not on this node.
    pub fn scrub_now(&self, volume: Option<VolumeId>) -> Result<(), RequestError> {
        self.scrubber.scrub_now(volume)
    }

    /// Returns whether `volume` has been reconciled with the catalog since it was last out of service.
    pub fn is_reconciled(&self, volume: VolumeId) -> bool {
        self.reconciler.is_reconciled(volume)
    }
}

/// Measures the free space of a volume periodically. If another process fills the disk, the cluster learns of it before
/// a write fails.
async fn monitor_free_space(env: SharedEnv, volumes: Arc<ManagedVolumes>, id: VolumeId) {
    let Some(kept) = volumes.get(id) else { return };
    loop {
        tick(env.as_ref(), MEASURE_EVERY).await;
        if let Err(error) = kept.volume.look_for_room().await {
            tracing::debug!(volume = %id, %error, "cannot measure the free space of the volume");
        }
    }
}
