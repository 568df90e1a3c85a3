//! Removes the bytes of erased studies from the disks of this node.
//!
//! An erasure makes a study unreadable immediately, but its shards, wrapped keys and encrypted
//! attributes remain in files. A *sweep* removes them from each *store*: the catalog
//! replica with its Raft log, the search database, the site cache, and each volume. Sweeps are
//! expensive, so one sweep covers all erasures that were applied before it.
//!
//! A rewind needs the catalog history and the shards. The history is never swept: an erasure
//! *expires* when the last segment that predates the catalog's sweep leaves the recovery window.
//! The volumes are swept only up to the latest expired erasure.
//!
//! # Invariants
//!
//! - Each store durably records the latest erasure that has been swept from it, and does so only
//!   after the bytes are gone. The status is read from these markers, so it is correct after a
//!   crash, and a node that was offline finds its outstanding work when it starts.
//!   The site cache needs no marker, because it is swept again after every start.
//! - A sweep proposes nothing, and another node can delay it only for a bounded time.
//! - A store that cannot be swept is reported with the reason and tried again. It does not prevent
//!   the sweep of the other stores.

mod turns;
mod volume;

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::join_all;
use metrics::gauge;
use pacsvault_catalog::erasure;
use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::erasure::ErasurePoint,
    ids::{LogIndex, NodeName, VolumeId},
    layout::{Node, NodeState, VolumeState},
    limits::RELOCATE_WINDOW_MILLIS,
    wire::v1::{self, ErasureLocationKind, ErasureLocationState},
};
use pacsvault_ports::{
    env::SharedEnv,
    peer::{Peer, RequestError, Search},
};
use pacsvault_site::cache::SiteCache;
use parking_lot::{Mutex, MutexGuard};

use self::{turns::Turns, volume::VolumeSweep};
use crate::{
    slots::{RepairSlot, ReplicaSlot},
    volumes::LocalVolumes,
};

/// How often the node checks whether a study has been erased.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest wait between choosing the erasures of a sweep and starting it. In this time, shards
/// that repair was moving arrive, and followers receive the log entries that will be purged.
const SETTLE_MAX: Duration = Duration::from_millis(RELOCATE_WINDOW_MILLIS);
/// The longest wait for the sweep of one other node.
const TURN_MAX: Duration = Duration::from_secs(3_600);
/// How long the log is kept for an absent node, which would otherwise need the entire catalog.
const ABSENCE_MAX: Duration = Duration::from_secs(24 * 3_600);

/// A part of this node that is swept separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Store {
    Catalog,
    Cache,
    Search,
    Volume(VolumeId),
}

/// The state of a store that has not been swept yet.
#[derive(Clone)]
enum Activity {
    Running,
    /// The recovery window keeps shards of an expired erasure until this monotonic time.
    RetainedUntil(Duration),
    Failed(String),
}

/// Sweeps the stores of this node and reports their status.
pub(crate) struct ErasureSweeper {
    name: NodeName,
    env: SharedEnv,
    turns: Turns,
    replica: Arc<ReplicaSlot>,
    repair: Arc<RepairSlot>,
    volumes: Arc<LocalVolumes>,
    cache: OnceLock<Arc<SiteCache>>,
    search: OnceLock<Arc<dyn Search>>,
    /// The stores that are being swept or whose last sweep did not finish.
    activity: Mutex<BTreeMap<Store, Activity>>,
    /// The reason for each store that could not be opened.
    unopened: Mutex<Vec<String>>,
}

impl ErasureSweeper {
    pub(crate) fn new(
        name: NodeName,
        env: SharedEnv,
        peer: Arc<dyn Peer>,
        replica: Arc<ReplicaSlot>,
        repair: Arc<RepairSlot>,
        volumes: Arc<LocalVolumes>,
    ) -> Self {
        Self {
            name,
            turns: Turns::new(env.clone(), peer),
            env,
            replica,
            repair,
            volumes,
            cache: OnceLock::new(),
            search: OnceLock::new(),
            activity: Mutex::default(),
            unopened: Mutex::default(),
        }
    }

    /// Includes the site cache in the sweeps. Only the first call has an effect.
    pub(crate) fn set_cache(&self, cache: Arc<SiteCache>) {
        let _ = self.cache.set(cache);
    }

    pub(crate) fn unopened(&self) -> MutexGuard<'_, Vec<String>> {
        self.unopened.lock()
    }

    /// Includes the search database in the sweeps. Only the first call has an effect.
    pub(crate) fn set_search(&self, search: Arc<dyn Search>) {
        let _ = self.search.set(search);
    }

    /// Starts a sweep `delay` after it finds an erasure that a store still contains. Never returns.
    pub(crate) async fn run(&self) {
        let pending_gauge = gauge!("pacsvault_erasure_pending");
        pending_gauge.set(0.0);
        // The state in which no sweep was last found to be due. Installing a snapshot can replace
        // the catalog's marker with an older one, and a late disk can contain erased data.
        let mut settled = None;
        // When a sweep first found that another node lacks the entries that it would purge.
        let mut lagging_since = None;
        loop {
            self.env.sleep(POLL_INTERVAL).await;
            let Some(replica) = self.replica.get() else {
                continue;
            };
            let Some(latest) = latest_erasure(replica.as_ref()) else {
                continue;
            };
            let expired = latest_expired(replica.as_ref(), latest);
            let mut ready = self.stores();
            ready.retain(|store| self.retained_for(*store).is_zero());
            let current = Some((latest, expired, replica.swept().await, ready.clone()));
            if settled == current {
                continue;
            }
            let unswept = self.unswept_stores(replica.as_ref(), latest).await;
            pending_gauge.set(u8::from(!unswept.is_empty() || expired != latest));
            let mut is_due = false;
            for store in unswept.into_iter().filter(|store| ready.contains(store)) {
                is_due |= !matches!(store, Store::Volume(_))
                    || !self.is_swept(replica.as_ref(), store, expired).await;
            }
            if !is_due {
                settled = current;
                continue;
            }
            let delay = replica.config().erasure.delay;
            self.env.sleep(delay).await;
            let latest = latest_erasure(replica.as_ref()).unwrap_or(latest);
            // Later entries are purged too, because a rejected command can contain a wrapped key.
            let applied = replica.status().applied;
            self.env.sleep(delay.min(SETTLE_MAX)).await;
            // A delay that is too short for production also shortens the waits for other nodes.
            let limit = |wait_max| if delay < SETTLE_MAX { delay } else { wait_max };
            let others = other_nodes(replica.as_ref());
            self.turns
                .begin(replica.status().node, &others, limit(TURN_MAX))
                .await;
            let mut stores = self.unswept_stores(replica.as_ref(), latest).await;
            let lagging = self.turns.find_lagging(&others, applied).await;
            let now = self.env.now().0;
            lagging_since = lagging.and(lagging_since.or(Some(now)));
            if let Some((node, since)) = lagging.zip(lagging_since)
                && now < since + limit(ABSENCE_MAX)
                && stores.contains(&Store::Catalog)
            {
                let reason = format!(
                    "the Raft log is kept for up to a day until node {} has caught up",
                    node.name
                );
                self.activity()
                    .insert(Store::Catalog, Activity::Failed(reason));
                stores.retain(|store| *store != Store::Catalog);
            }
            self.sweep(&replica, stores, latest, applied).await;
            self.turns.end();
        }
    }

    /// Returns the status of each store with respect to the erasure in `request`.
    pub(crate) async fn status(
        &self,
        request: v1::GetSweepStatusRequest,
    ) -> Result<v1::GetSweepStatusResponse, RequestError> {
        let replica = self.replica.require()?;
        let mut response = v1::GetSweepStatusResponse {
            locations: Vec::new(),
            queued_at_millis: self.turns.queued_at_millis(),
            applied_index: replica.status().applied.0,
        };
        let Some(erasure) = request.erasure.map(ErasurePoint::from) else {
            return Ok(response);
        };
        let locations = &mut response.locations;
        let mut until_expiry = Duration::ZERO;
        if let Some(history) = replica.history() {
            let mut location = v1::ErasureLocation {
                kind: ErasureLocationKind::History.into(),
                node: self.name.to_string(),
                state: ErasureLocationState::Swept.into(),
                ..Default::default()
            };
            if !history.swept().covers(erasure) {
                until_expiry = history.time_until_swept(erasure);
                self.report_retained(&mut location, until_expiry);
            }
            locations.push(location);
        }
        let delay = replica.config().erasure.delay;
        for store in self.stores() {
            let (state, detail) = if self.is_swept(replica.as_ref(), store, erasure).await {
                (ErasureLocationState::Swept, String::new())
            } else {
                self.explain_unswept(replica.as_ref(), store)
            };
            let (kind, name) = match store {
                Store::Catalog => (ErasureLocationKind::Catalog, String::new()),
                Store::Cache => (ErasureLocationKind::Cache, String::new()),
                Store::Search => (ErasureLocationKind::Search, String::new()),
                Store::Volume(id) => (ErasureLocationKind::Volume, id.to_string()),
            };
            let mut location = v1::ErasureLocation {
                kind: kind.into(),
                node: self.name.to_string(),
                name,
                state: state.into(),
                detail,
                expected_gone_millis: None,
            };
            let remaining = until_expiry.max(self.retained_for(store));
            if kind == ErasureLocationKind::Volume
                && state == ErasureLocationState::Pending
                && !remaining.is_zero()
            {
                self.report_retained(&mut location, remaining + delay + delay.min(SETTLE_MAX));
            }
            locations.push(location);
        }
        locations.extend(self.unopened().iter().map(|reason| v1::ErasureLocation {
            kind: ErasureLocationKind::Node.into(),
            node: self.name.to_string(),
            name: String::new(),
            state: ErasureLocationState::Pending.into(),
            detail: reason.clone(),
            expected_gone_millis: None,
        }));
        Ok(response)
    }

    fn report_retained(&self, location: &mut v1::ErasureLocation, remaining: Duration) {
        let remaining_millis = u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX);
        location.set_state(ErasureLocationState::Pending);
        "kept for the recovery window".clone_into(&mut location.detail);
        location.expected_gone_millis = Some(self.env.wall().0.saturating_add(remaining_millis));
    }

    /// Returns how long the shards that stopped the last sweep of `store` are still kept.
    fn retained_for(&self, store: Store) -> Duration {
        match self.activity().get(&store) {
            Some(Activity::RetainedUntil(time)) => time.saturating_sub(self.env.now().0),
            Some(Activity::Running | Activity::Failed(_)) | None => Duration::ZERO,
        }
    }

    fn stores(&self) -> Vec<Store> {
        let mut stores = vec![Store::Catalog];
        stores.extend(self.cache.get().map(|_| Store::Cache));
        stores.extend(self.search.get().map(|_| Store::Search));
        stores.extend(self.volumes.all().into_keys().map(Store::Volume));
        stores
    }

    async fn is_swept(&self, replica: &dyn Replica, store: Store, erasure: ErasurePoint) -> bool {
        match store {
            Store::Catalog => replica.swept().await.covers(erasure),
            Store::Cache => self.cache.get().is_none_or(|cache| cache.is_swept(erasure)),
            Store::Search => match self.search.get() {
                Some(search) => search.is_swept(erasure).await,
                None => true,
            },
            Store::Volume(id) => match self.volumes.get(id) {
                Some(local) => volume::swept(local.volume.as_ref()).await.covers(erasure),
                None => false,
            },
        }
    }

    /// Returns the stores that may contain data of `erasure`, except the retired volumes.
    async fn unswept_stores(&self, replica: &dyn Replica, erasure: ErasurePoint) -> Vec<Store> {
        let mut unswept = Vec::new();
        for store in self.stores() {
            if !self.is_retired(replica, store) && !self.is_swept(replica, store, erasure).await {
                unswept.push(store);
            }
        }
        unswept
    }

    /// Returns whether `store` is a volume that the cluster has fenced and that cannot be swept.
    fn is_retired(&self, replica: &dyn Replica, store: Store) -> bool {
        let Store::Volume(id) = store else {
            return false;
        };
        let is_fenced = replica.layout().is_some_and(|layout| {
            let volume = layout.volumes.get(&id);
            volume.is_some_and(|volume| volume.state == VolumeState::Fenced)
        });
        is_fenced && self.volumes.has_failed(id)
    }

    fn explain_unswept(
        &self,
        replica: &dyn Replica,
        store: Store,
    ) -> (ErasureLocationState, String) {
        if self.is_retired(replica, store) {
            let detail = "the volume has failed and is fenced; sanitize or destroy its disk";
            return (ErasureLocationState::External, detail.to_owned());
        }
        let detail = match self.activity().get(&store) {
            None | Some(Activity::RetainedUntil(_)) => "waiting for the next sweep".to_owned(),
            Some(Activity::Running) => "the sweep is running".to_owned(),
            Some(Activity::Failed(reason)) => format!("the sweep will be retried: {reason}"),
        };
        (ErasureLocationState::Pending, detail)
    }

    fn activity(&self) -> MutexGuard<'_, BTreeMap<Store, Activity>> {
        self.activity.lock()
    }

    /// Sweeps `stores` concurrently, because they are usually on different disks.
    async fn sweep(
        &self,
        replica: &Arc<dyn Replica>,
        stores: Vec<Store>,
        erasure: ErasurePoint,
        applied: LogIndex,
    ) {
        let mut sweeps = Vec::new();
        for store in stores {
            sweeps.push(async move {
                self.activity().insert(store, Activity::Running);
                match self.sweep_store(replica, store, erasure, applied).await {
                    Ok(Some(remaining)) => {
                        let time = self.env.now().0 + remaining;
                        self.activity().insert(store, Activity::RetainedUntil(time));
                    }
                    Ok(None) => {
                        tracing::info!(?store, "removed erased data from the files");
                        self.activity().remove(&store);
                    }
                    Err(reason) => {
                        tracing::warn!(
                            ?store,
                            reason,
                            "cannot remove erased data from the files yet"
                        );
                        self.activity().insert(store, Activity::Failed(reason));
                    }
                }
            });
        }
        join_all(sweeps).await;
    }

    async fn sweep_store(
        &self,
        replica: &Arc<dyn Replica>,
        store: Store,
        erasure: ErasurePoint,
        applied: LogIndex,
    ) -> Result<Option<Duration>, String> {
        let result = match store {
            Store::Catalog => replica.sweep(erasure, applied).await,
            Store::Cache => match self.cache.get() {
                Some(cache) => cache.sweep().await.map_err(|error| error.message),
                None => Ok(()),
            },
            Store::Search => match self.search.get() {
                Some(search) => search.sweep(erasure).await,
                None => Ok(()),
            },
            Store::Volume(id) => {
                let local = self
                    .volumes
                    .get(id)
                    .filter(|_| !self.volumes.has_failed(id));
                let local = local.ok_or("the volume has failed and accepts no writes")?;
                let sweep = VolumeSweep {
                    env: &self.env,
                    replica,
                    volume: local.volume.as_ref(),
                    released: self.volumes.released(),
                    maintenance: self.repair.maintenance(),
                };
                return sweep.run(latest_expired(replica.as_ref(), erasure)).await;
            }
        };
        result.map(|()| None)
    }
}

/// Returns the latest erasure, up to `latest`, whose data has left the catalog history.
fn latest_expired(replica: &dyn Replica, latest: ErasurePoint) -> ErasurePoint {
    let swept = replica.history().map(|history| history.swept());
    swept
        .filter(|swept| !swept.covers(latest))
        .unwrap_or(latest)
}

fn other_nodes(replica: &dyn Replica) -> Vec<Node> {
    let own_id = replica.status().node;
    let layout = replica.layout();
    let nodes = layout.iter().flat_map(|layout| layout.nodes.values());
    nodes
        .filter(|node| node.id != own_id && node.state != NodeState::Removed)
        .cloned()
        .collect()
}

/// Returns the latest erasure that `replica` has applied. Returns `None` if there is none or the
/// catalog is unreadable.
fn latest_erasure(replica: &dyn Replica) -> Option<ErasurePoint> {
    let latest = erasure::latest(replica.view().as_ref()).ok()?;
    (latest != ErasurePoint::default()).then_some(latest)
}
