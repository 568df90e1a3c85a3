//! Starts the catalog replica, and the repair and maintenance subsystems that depend on it, once
//! the node knows its ID.

use std::sync::{Arc, OnceLock, Weak};

use pacsvault_consensus::Replica;
use pacsvault_keys::Keys;
use pacsvault_model::ids::{NodeId, VolumeId};
use pacsvault_ports::{
    BoxFuture,
    env::SharedEnv,
    peer::{Peer, RequestError, VolumeStatus},
};
use pacsvault_repair::{
    Healer, HealerParts, VolumeStatusSource,
    maintenance::{Maintenance, MaintenanceParts},
};
use pacsvault_rewrite::{Rewriter, RewriterParts};

use crate::{
    identity::MemberIdentity,
    rewrite::RewriteHost,
    slots::{RepairSlot, ReplicaSlot},
    volumes::LocalVolumes,
};

/// Starts the replica once the node knows its ID. The server process and the simulator implement
/// this trait, because they own the stores.
pub trait ReplicaStarter: Send + Sync + 'static {
    /// Opens the stores and starts consensus as `node`.
    fn start(&self, node: NodeId) -> BoxFuture<'static, Result<Arc<dyn Replica>, RequestError>>;
}

/// Starts the subsystems of a member and publishes them in their slots (see the `slots` module).
pub(crate) struct Launcher {
    pub(crate) identity: Arc<MemberIdentity>,
    pub(crate) env: SharedEnv,
    pub(crate) peer: Arc<dyn Peer>,
    pub(crate) starter: Arc<dyn ReplicaStarter>,
    pub(crate) volumes: Arc<LocalVolumes>,
    pub(crate) replica: Arc<ReplicaSlot>,
    pub(crate) repair: Arc<RepairSlot>,
    /// The keys for packing. Without them, the node only schedules and re-encodes.
    pub(crate) packing_keys: OnceLock<Arc<Keys>>,
}

impl Launcher {
    /// Starts the replica as member `node`. The caller ensures that no replica is running.
    pub(crate) async fn start(&self, node: NodeId) -> Result<Arc<dyn Replica>, RequestError> {
        let replica = self.starter.start(node).await?;
        self.start_repair(node, &replica);
        tracing::info!(%node, name = %self.identity.name, "replica started");
        Ok(replica)
    }

    /// Publishes `replica`, and starts repair, maintenance and rewriting on it.
    fn start_repair(&self, node: NodeId, replica: &Arc<dyn Replica>) {
        let identity = &self.identity;
        let healer = Healer::new(HealerParts {
            env: self.env.clone(),
            peer: self.peer.clone(),
            replica: replica.clone(),
            volume_status: Arc::new(WeakVolumes(Arc::downgrade(&self.volumes))),
            name: identity.name.clone(),
            address: identity.address.clone(),
            seeds: identity.join.clone(),
            site: identity.site.clone(),
            incarnation: identity.incarnation,
        });
        let maintenance = Maintenance::new(MaintenanceParts {
            env: self.env.clone(),
            replica: replica.clone(),
            volumes: self
                .volumes
                .all()
                .iter()
                .map(|(id, local)| (*id, local.volume.clone()))
                .collect(),
        });
        let rewriter = Rewriter::start(RewriterParts {
            env: self.env.clone(),
            peer: self.peer.clone(),
            host: Arc::new(RewriteHost {
                replica: replica.clone(),
                healer: healer.clone(),
            }),
            node,
            name: identity.name.clone(),
            address: identity.address.clone(),
            site: identity.site.clone(),
            keys: self.packing_keys.get_or_init(Keys::none).clone(),
        });
        self.repair
            .set(healer.clone(), maintenance.clone(), rewriter);
        self.replica.set(replica.clone());
        self.env.spawn(Box::pin(healer.run()));
        maintenance.start();
    }
}

/// Gives repair access to the volumes. The reference is weak to avoid a cycle:
/// [`LocalVolumes`] also refers to repair and maintenance.
struct WeakVolumes(Weak<LocalVolumes>);

impl VolumeStatusSource for WeakVolumes {
    fn volumes(&self) -> Vec<VolumeStatus> {
        self.0
            .upgrade()
            .map(|volumes| volumes.local_statuses())
            .unwrap_or_default()
    }

    fn is_stalled(&self, volume: VolumeId) -> bool {
        self.0.upgrade().is_some_and(|volumes| {
            volumes
                .get(volume)
                .and_then(|local| local.volume.as_disk()?.stalled_for())
                .is_some()
        })
    }
}
