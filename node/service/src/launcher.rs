//! Starts the catalog replica, and the repair and maintenance subsystems that depend on it, once the node knows its
//! ID.

use std::sync::{Arc, OnceLock, Weak};

use pacsvault_consensus::Replica;
use pacsvault_keys::Keys;
use pacsvault_model::ids::{NodeId, VolumeId};
use pacsvault_planner::pace::Pace;
use pacsvault_ports::{
    BoxFuture,
    env::SharedEnv,
    peer::{Peer, RequestError, VolumeStatus},
};
use pacsvault_repair::{
    Healer, Parts, Served,
    maintenance::{Maintenance, MaintenanceParts, Trusted},
};

use crate::{
    identity::MemberIdentity,
    slots::{RepairSlot, ReplicaSlot},
    volumes::LocalVolumes,
};

/// Starts the replica once the node knows its id. Implemented by the shell, which owns the stores.
pub trait ReplicaStarter: Send + Sync + 'static {
    /// Opens the stores and starts consensus as `node`.
    fn start(&self, node: NodeId) -> BoxFuture<'static, Result<Arc<dyn Replica>, RequestError>>;
}

/// Starts the subsystems of a member and publishes them in their slots.
pub(crate) struct Launcher {
    pub(crate) identity: Arc<MemberIdentity>,
    pub(crate) env: SharedEnv,
    pub(crate) peer: Arc<dyn Peer>,
    pub(crate) starter: Arc<dyn ReplicaStarter>,
    pub(crate) pace: Pace,
    pub(crate) volumes: Arc<LocalVolumes>,
    pub(crate) replica: Arc<ReplicaSlot>,
    pub(crate) repair: Arc<RepairSlot>,
    /// The keys that tiering needs to compress content, if the node has any.
    pub(crate) keys: OnceLock<Arc<Keys>>,
}

impl Launcher {
    /// Starts the replica as member `node`. The caller ensures that no replica is running.
    pub(crate) async fn start(&self, node: NodeId) -> Result<Arc<dyn Replica>, RequestError> {
        let replica = self.starter.start(node).await?;
        self.start_repair(&replica);
        tracing::info!(%node, name = %self.identity.name, "replica started");
        Ok(replica)
    }

    /// Publishes `replica`, and starts repair and maintenance on it.
    fn start_repair(&self, replica: &Arc<dyn Replica>) {
        let identity = &self.identity;
        let healer = Healer::new(Parts {
            env: self.env.clone(),
            peer: self.peer.clone(),
            replica: replica.clone(),
            served: Arc::new(WeakVolumes(Arc::downgrade(&self.volumes))),
            name: identity.name.clone(),
            address: identity.address.clone(),
            seeds: identity.join.clone(),
            site: identity.site.clone(),
            incarnation: identity.incarnation,
            pace: self.pace.clone(),
            keys: self.keys.get_or_init(Keys::none).clone(),
        });
        let maintenance = Maintenance::new(MaintenanceParts {
            env: self.env.clone(),
            replica: replica.clone(),
            volumes: self.volumes.iter().map(|(id, own)| (*id, own.volume.clone())).collect(),
            trusted: Arc::new(WeakVolumes(Arc::downgrade(&self.volumes))),
            pace: self.pace.clone(),
        });
        self.repair.set(healer.clone(), maintenance.clone());
        self.replica.set(replica.clone());
        self.env.spawn(Box::pin(healer.run()));
        maintenance.start();
    }
}

/// Gives repair and maintenance access to the volumes. The reference is weak because [`LocalVolumes`] refers to both.
struct WeakVolumes(Weak<LocalVolumes>);

impl Served for WeakVolumes {
    fn volumes(&self) -> Vec<VolumeStatus> {
        self.0.upgrade().map(|volumes| volumes.local_statuses()).unwrap_or_default()
    }
}

impl Trusted for WeakVolumes {
    fn trusted(&self, volume: VolumeId) -> bool {
        self.0.upgrade().is_some_and(|volumes| volumes.distrusted(volume).is_none())
    }

    fn trust(&self, volume: VolumeId) {
        if let Some(volumes) = self.0.upgrade() {
            volumes.trust(volume);
        }
    }
}
