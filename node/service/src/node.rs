//! Assembles the components of a node, and provides the interface through which the server process
//! and the simulator configure and start them.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use pacsvault_consensus::Replica;
use pacsvault_keys::Keys;
use pacsvault_model::ids::{Digest, VolumeId};
use pacsvault_ports::{
    disk::Disk,
    env::SharedEnv,
    peer::{Class, ErrorCode, Peer, RequestError, Search, Target, Warning},
};
use pacsvault_site::cache::{CacheConfig, Host};

use crate::{
    gc::GarbageCollector,
    health::HealthMonitor,
    identity::MemberIdentity,
    launcher::{Launcher, ReplicaStarter},
    membership::{MembershipManager, Registrar, Registry},
    queries::CatalogService,
    recent_joins::RecentJoins,
    shards::ShardService,
    site_cache::CacheService,
    slots::{RepairSlot, ReplicaSlot},
    status::{StatusReporter, WarningSource},
    sweep::ErasureSweeper,
    volumes::{LocalVolume, LocalVolumes},
};

/// One node. Create it with [`Node::new`], and then run [`Node::run`],
/// [`Node::run_garbage_collector`] and [`Node::run_erasure_sweeper`] as tasks.
pub struct Node {
    pub(crate) identity: Arc<MemberIdentity>,
    pub(crate) peer: Arc<dyn Peer>,
    volumes: Arc<LocalVolumes>,
    pub(crate) replica: Arc<ReplicaSlot>,
    pub(crate) repair: Arc<RepairSlot>,
    launcher: Arc<Launcher>,
    registrar: Arc<Registrar>,
    pub(crate) membership: Arc<MembershipManager>,
    pub(crate) shards: ShardService,
    pub(crate) recent_joins: RecentJoins,
    pub(crate) cache: CacheService,
    pub(crate) catalog: CatalogService,
    pub(crate) status: StatusReporter,
    health: Arc<HealthMonitor>,
    garbage_collector: GarbageCollector,
    pub(crate) sweeper: ErasureSweeper,
}

impl Node {
    /// Creates the components of a node without starting them.
    pub fn new(
        identity: MemberIdentity,
        env: SharedEnv,
        peer: Arc<dyn Peer>,
        registry: Arc<dyn Registry>,
        starter: Arc<dyn ReplicaStarter>,
        volumes: BTreeMap<VolumeId, LocalVolume>,
    ) -> Arc<Self> {
        let identity = Arc::new(identity);
        let replica = Arc::new(ReplicaSlot::new(identity.name.clone()));
        let repair = Arc::new(RepairSlot::new(replica.clone()));
        let volumes = Arc::new(LocalVolumes::new(
            env.clone(),
            replica.clone(),
            repair.clone(),
            volumes,
        ));
        let launcher = Arc::new(Launcher {
            identity: identity.clone(),
            env: env.clone(),
            peer: peer.clone(),
            starter,
            volumes: volumes.clone(),
            replica: replica.clone(),
            repair: repair.clone(),
            packing_keys: OnceLock::new(),
        });
        let registrar = Arc::new(Registrar::new(
            identity.clone(),
            env.clone(),
            peer.clone(),
            replica.clone(),
            volumes.clone(),
        ));
        let membership = Arc::new(MembershipManager::new(
            identity.clone(),
            env.clone(),
            peer.clone(),
            registry,
            replica.clone(),
            launcher.clone(),
            registrar.clone(),
        ));
        let shards = ShardService::new(
            identity.name.clone(),
            env.clone(),
            volumes.clone(),
            repair.clone(),
        );
        let cache = CacheService::new(Host {
            name: identity.name.clone(),
            site: identity.site.clone(),
            env: env.clone(),
            peer: peer.clone(),
            catalog: replica.clone(),
        });
        let catalog = CatalogService::new(identity.name.clone(), env.clone(), replica.clone());
        let status = StatusReporter::new(
            identity.clone(),
            replica.clone(),
            repair.clone(),
            volumes.clone(),
            membership.clone(),
        );
        let health = HealthMonitor::new(
            identity.clone(),
            env.clone(),
            peer.clone(),
            replica.clone(),
            repair.clone(),
        );
        let sweeper = ErasureSweeper::new(
            identity.name.clone(),
            env.clone(),
            peer.clone(),
            replica.clone(),
            repair.clone(),
            volumes.clone(),
        );
        let garbage_collector = GarbageCollector::new(
            env,
            peer.clone(),
            replica.clone(),
            repair.clone(),
            volumes.clone(),
        );
        Arc::new(Self {
            identity,
            peer,
            volumes,
            replica,
            repair,
            launcher,
            registrar,
            membership,
            shards,
            recent_joins: RecentJoins::default(),
            cache,
            catalog,
            status,
            health,
            garbage_collector,
            sweeper,
        })
    }

    /// Returns the node that has `volume`.
    pub(crate) fn owner_of(&self, volume: VolumeId) -> Result<Target, RequestError> {
        let layout = self.replica.require()?.layout();
        let owner = layout.as_ref().and_then(|layout| layout.node_of(volume));
        let owner = owner.ok_or_else(|| {
            let text = format!("volume {volume} is not in the cluster layout");
            RequestError::new(Class::NotFound, ErrorCode::UnknownVolume, text)
        })?;
        Ok(Target {
            address: owner.address.clone(),
            name: Some(owner.name.clone()),
        })
    }

    /// Sets the index that serves searches. Only the first call has an effect.
    pub fn set_search(&self, search: Arc<dyn Search>) {
        self.sweeper.set_search(search.clone());
        self.catalog.set_search(search);
    }

    /// Starts this node's part of the site cache on `disk`. Call it before the node serves requests.
    /// Only the first call has an effect.
    pub fn set_site_cache(&self, config: CacheConfig, disk: Arc<dyn Disk>) {
        let cache = self.cache.start(config, disk);
        self.sweeper.set_cache(cache.clone());
        self.add_warning_source(Arc::new(move || Vec::from_iter(cache.warning())));
    }

    /// Keeps all erasures pending, because a store cannot be opened for the given reason.
    pub fn add_unopened_store(&self, reason: String) {
        self.sweeper.unopened().push(reason);
    }

    /// Makes a cluster that this node initializes start without a stored policy, and therefore
    /// without a trash. The simulator uses this so that deletions free their shards immediately.
    pub fn skip_initial_policy(&self) {
        self.membership.skip_initial_policy();
    }

    /// Sets the digest of the public key in the node's current certificate. The node registers it
    /// in the catalog, so that the removal of the node revokes it.
    pub fn set_certificate_key(&self, key: Digest) {
        self.registrar.set_key(key);
    }

    /// Lets this node write and verify packs. Only the first call has an effect, and only before the
    /// replica starts.
    pub fn set_packing_keys(&self, keys: Arc<Keys>) {
        let _ = self.launcher.packing_keys.set(keys);
    }

    /// Adds a source to [`Node::warnings`].
    pub fn add_warning_source(&self, source: WarningSource) {
        self.status.add_warning_source(source);
    }

    /// Rejoins the cluster after a restart, joins it for the first time, or waits for its
    /// initialization. Completes when the node is a member and is registered with its current
    /// address and volumes.
    ///
    /// # Errors
    ///
    /// Fails if the stored membership cannot be read or belongs to another cluster, if the replica
    /// cannot be restarted, if a copy of this node is already running, or if the cluster rejects
    /// the join request.
    pub async fn run(self: Arc<Self>) -> Result<(), RequestError> {
        self.membership.run().await
    }

    /// Collects garbage on all volumes until the node stops. The first pass starts after `first_pause`
    /// or `gc.interval`, whichever is shorter.
    pub async fn run_garbage_collector(self: Arc<Self>, first_pause: Duration) {
        self.garbage_collector.run(first_pause).await;
    }

    /// Removes the bytes of erased studies from the disks until the node stops.
    pub async fn run_erasure_sweeper(self: Arc<Self>) {
        self.sweeper.run().await;
    }

    /// Returns the conditions that currently require an operator's attention.
    pub fn warnings(&self) -> Vec<Warning> {
        self.status.warnings()
    }

    /// Returns whether this node belongs to a cluster, even if its stores are still being opened.
    pub fn is_member(&self) -> bool {
        self.membership.is_member()
    }

    /// Returns the catalog replica, once this node is a member.
    pub fn replica(&self) -> Option<Arc<dyn Replica>> {
        self.replica.get()
    }

    /// Returns the health monitor. Run [`HealthMonitor::run`] as a task.
    pub fn health(&self) -> Arc<HealthMonitor> {
        self.health.clone()
    }

    pub fn volumes(&self) -> &Arc<LocalVolumes> {
        &self.volumes
    }

    pub fn garbage_collector(&self) -> &GarbageCollector {
        &self.garbage_collector
    }
}
