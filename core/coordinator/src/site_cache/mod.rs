//! The coordinator's side of the site cache. `pacsvault_site::cache` describes the cache itself.
//!
//! A reader obtains the *inventory* of a study from the node that caches it, so a miss costs no
//! request. After a miss, the reader offers the complete shards that it has fetched to that node,
//! so that they do not cross the link between the sites a second time.
//!
//! # Invariants
//!
//! - A cached shard is verified like any other. If it is missing or corrupt, the read continues
//!   with the recorded locations.
//! - No read or write waits for an offer or a report. Both are dropped if their buffer is full.
//! - Every request about a study is sent in the context of a client that reads or stores it.

mod directory;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use pacsvault_model::{
    catalog::CommitRecord,
    ids::{NodeId, ObjectKey, ObjectScope, ShardIndex, SiteName, StripeIndex, VolumeId},
    layout::{Layout, Node},
    site_cache::{CACHE_VOLUME, Inventory, local_shards, members, missing_count, responsible_node},
};
use pacsvault_ports::{
    env::SharedEnv,
    links::Links,
    peer::{ListCachedShards, OfferShards, Peer, PeerExt, ReportStudyUse, ShardData},
    trace_context::TraceContext,
};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use self::directory::Directory;
use crate::{
    cluster_state::{ClusterState, rpc_target},
    memory::{MemoryBudget, to_usize},
    options::Options,
};

/// The number of studies whose inventory is remembered.
const INVENTORIES_MAX: usize = 128;
/// How long an inventory is used for a stripe that it lists.
const HIT_AGE_MAX: Duration = Duration::from_secs(5);
/// How long an inventory is used for a stripe that it does not list.
const MISS_AGE_MAX: Duration = Duration::from_millis(500);
const INVENTORY_DEADLINE: Duration = Duration::from_secs(2);
/// How long a node receives no inventory requests and no offers after a request has timed out.
const TIMEOUT_PAUSE: Duration = Duration::from_secs(5);
/// The uses of a study are collected for this long and then reported together.
const REPORT_DELAY: Duration = Duration::from_millis(500);
const REPORTS_MAX: usize = 1_024;
/// Shards that wait to be offered can use this fraction of the coordinator's memory budget.
const OFFER_MEMORY_DIVISOR: u64 = 8;
/// The memory that an offered shard needs in addition to its data.
const OFFER_OVERHEAD_BYTES: usize = 8 << 10;
const OFFERS_IN_FLIGHT_MAX: usize = 32;
const BACKGROUND_DEADLINE: Duration = Duration::from_secs(5);

/// An inventory and the time at which it was last requested.
#[derive(Default)]
struct KnownInventory {
    inventory: Inventory,
    refreshed_at: Option<Duration>,
}

/// Concurrent readers of a study wait on this lock for one request.
type SharedInventory = Arc<tokio::sync::Mutex<KnownInventory>>;

/// The shards of one stripe that are in the local site, as bitmasks.
pub struct SiteShards {
    /// The node that caches the study.
    pub cache_node: NodeId,
    local: u32,
    cached: u32,
}

impl SiteShards {
    /// Adds the cached shards to the ranked `candidates`, and moves the shards in the site to the
    /// front. Volumes for which `is_suspect` returns true are not moved.
    pub fn rank_first(
        &self,
        candidates: &mut VecDeque<(ShardIndex, VolumeId)>,

        is_suspect: impl Fn(VolumeId) -> bool,
    ) {
        let contains = |shards: u32, shard: ShardIndex| shards & (1 << shard.0) != 0;
        let cached = (0..32)
            .map(ShardIndex)
            .filter(|shard| contains(self.cached, *shard));
        candidates.extend(cached.map(|shard| (shard, CACHE_VOLUME)));
        candidates
            .make_contiguous()
            .sort_by_cached_key(|(shard, volume)| {
                let is_in_site = *volume == CACHE_VOLUME || contains(self.local, *shard);
                if is_in_site && !is_suspect(*volume) {
                    (false, false)
                } else {
                    // The original of a cached shard helps only if the cache fails.
                    (true, contains(self.cached, *shard))
                }
            });
    }
}

/// Finds cached shards, and keeps the cache informed of the studies that clients use.
pub struct SiteCacheClient {
    site: SiteName,
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    cluster_state: Arc<Mutex<ClusterState>>,
    links: Arc<Links>,
    directory: Directory,
    /// The time until which each node is avoided after a timeout.
    paused_until: Mutex<BTreeMap<NodeId, Duration>>,
    /// The inventories, oldest first.
    inventories: Mutex<VecDeque<(ObjectScope, SharedInventory)>>,
    /// The unsent reports, by study and by whether the study was stored.
    reports: Mutex<BTreeMap<(ObjectScope, bool), ReportStudyUse>>,
    offer_memory: Arc<Semaphore>,
    offer_slots: Semaphore,
}

impl SiteCacheClient {
    /// Returns `None` unless `options` enable the cache and name a site.
    pub fn new(
        options: &Options,
        env: &SharedEnv,
        peer: &Arc<dyn Peer>,
        cluster_state: &Arc<Mutex<ClusterState>>,
        links: &Arc<Links>,
    ) -> Option<Arc<Self>> {
        Some(Arc::new(Self {
            site: options.site.clone().filter(|_| options.use_site_cache)?,
            env: env.clone(),
            peer: peer.clone(),
            cluster_state: cluster_state.clone(),
            links: links.clone(),
            directory: Directory::new(env.clone(), peer.clone()),
            paused_until: Mutex::default(),
            inventories: Mutex::default(),
            reports: Mutex::default(),
            offer_memory: Arc::new(Semaphore::new(to_usize(
                options.stripe_memory_bytes / OFFER_MEMORY_DIVISOR,
            ))),
            offer_slots: Semaphore::new(OFFERS_IN_FLIGHT_MAX),
        }))
    }

    /// Returns the shards of a stripe that are in the site, or `None` if none of them is cached.
    pub async fn locate(
        &self,
        layout: &Layout,
        commit: &CommitRecord,
        stripe: StripeIndex,
    ) -> Option<SiteShards> {
        let study = cacheable_study(&commit.key)?;
        self.discover(layout).await;
        let node = self.cache_node(layout, &study)?;
        let record = commit.stripes.get(stripe.0 as usize)?;
        let local = local_shards(layout, &self.site, record);
        if missing_count(commit, local) == 0 {
            return None;
        }
        let shared = self.inventory(&study);
        let mut known = shared.lock().await;
        let listed = known.inventory.shards(commit.write_id, stripe);
        let age_max = if missing_count(commit, local | listed) == 0 {
            HIT_AGE_MAX
        } else {
            MISS_AGE_MAX
        };
        let now = self.env.now().0;
        let is_old = known.refreshed_at.is_none_or(|at| now >= at + age_max);
        if is_old && !self.is_suspect(node.id) {
            let target = rpc_target(node);
            let list = ListCachedShards { study };
            match self.peer.invoke(&target, list, INVENTORY_DEADLINE).await {
                Ok(inventory) => known.inventory = inventory,
                Err(_) if self.env.now().0 >= now + INVENTORY_DEADLINE => {
                    self.paused_until
                        .lock()
                        .insert(node.id, self.env.now().0 + TIMEOUT_PAUSE);
                }
                Err(error) => tracing::debug!(code = %error.code, "cannot list cached shards"),
            }
            known.refreshed_at = Some(self.env.now().0);
        }
        let cached = known.inventory.shards(commit.write_id, stripe) & !local;
        (cached != 0).then_some(SiteShards {
            cache_node: node.id,
            local,
            cached,
        })
    }

    /// Records the read of a stripe of `key`. `remote` contains the data that came from other sites.
    pub fn record_read(
        self: &Arc<Self>,
        layout: &Layout,
        key: &ObjectKey,
        remote: impl Iterator<Item = ShardData>,
        budget: &MemoryBudget,
    ) {
        let Some(study) = cacheable_study(key) else {
            return;
        };
        let Some(node) = self.cache_node(layout, &study) else {
            return;
        };
        let mut shards: Vec<ShardData> = remote.collect();
        self.report(ReportStudyUse {
            study: study.clone(),
            stored: false,
            hits: u32::from(shards.is_empty()),
            misses: u32::from(!shards.is_empty()),
        });
        shards.retain(|shard| shard.data.len() as u64 == shard.header.shard_bytes());
        if !shards.is_empty() && !self.is_suspect(node.id) {
            self.offer(node, OfferShards { study, shards }, budget);
        }
    }

    /// Records that `key` was stored through this site.
    pub fn record_write(self: &Arc<Self>, key: &ObjectKey) {
        if let Some(study) = cacheable_study(key) {
            self.report(ReportStudyUse {
                study,
                stored: true,
                hits: 0,
                misses: 0,
            });
        }
    }

    async fn discover(&self, layout: &Layout) {
        self.directory.refresh(&members(layout, &self.site)).await;
    }

    fn cache_node<'a>(&self, layout: &'a Layout, study: &ObjectScope) -> Option<&'a Node> {
        let mut nodes = members(layout, &self.site);
        nodes.retain(|node| self.directory.has_cache(node.id));
        responsible_node(nodes, study)
    }

    fn is_suspect(&self, node: NodeId) -> bool {
        let paused_until = self.paused_until.lock().get(&node).copied();
        paused_until.is_some_and(|until| self.env.now().0 < until) || self.links.is_down(node)
    }

    fn inventory(&self, study: &ObjectScope) -> SharedInventory {
        let mut inventories = self.inventories.lock();
        if let Some((_, inventory)) = inventories.iter().rfind(|(known, _)| known == study) {
            return inventory.clone();
        }
        if inventories.len() == INVENTORIES_MAX {
            inventories.pop_front();
        }
        let inventory = SharedInventory::default();
        inventories.push_back((study.clone(), inventory.clone()));
        inventory
    }

    fn offer(self: &Arc<Self>, node: &Node, offer: OfferShards, budget: &MemoryBudget) {
        let sizes = offer
            .shards
            .iter()
            .map(|shard| shard.data.len() + OFFER_OVERHEAD_BYTES);
        let bytes = u32::try_from(sizes.sum::<usize>()).unwrap_or(u32::MAX);
        let Ok(memory) = self.offer_memory.clone().try_acquire_many_owned(bytes) else {
            return;
        };
        let Some(reservation) = budget.try_reserve_shared_read(None, bytes.into()) else {
            return;
        };
        let client = self.clone();
        let target = rpc_target(node);
        self.env
            .spawn(Box::pin(TraceContext::current().attach(async move {
                let _slot = client.offer_slots.acquire().await;
                // If the offer fails, the node fetches the shards itself.
                let _ = client
                    .peer
                    .invoke(&target, offer, BACKGROUND_DEADLINE)
                    .await;
                drop(memory);
                drop(reservation);
            })));
    }

    fn report(self: &Arc<Self>, report: ReportStudyUse) {
        let key = (report.study.clone(), report.stored);
        let mut reports = self.reports.lock();
        if let Some(pending) = reports.get_mut(&key) {
            pending.hits += report.hits;
            pending.misses += report.misses;
        } else if reports.len() < REPORTS_MAX {
            reports.insert(key.clone(), report);
            let send = self.clone().send_report(key);
            self.env
                .spawn(Box::pin(TraceContext::current().attach(send)));
        }
    }

    async fn send_report(self: Arc<Self>, key: (ObjectScope, bool)) {
        self.env.sleep(REPORT_DELAY).await;
        let report = self.reports.lock().remove(&key);
        let layout = self.cluster_state.lock().layout.clone();
        let (Some(report), Some((layout, _))) = (report, layout) else {
            return;
        };
        self.discover(&layout).await;
        let Some(target) = self.cache_node(&layout, &report.study).map(rpc_target) else {
            return;
        };
        if let Err(error) = self.peer.invoke(&target, report, BACKGROUND_DEADLINE).await {
            tracing::debug!(code = %error.code, "cannot report a study to the site cache");
        }
    }
}

/// Returns the study of `key`. Objects in buckets are not cached.
fn cacheable_study(key: &ObjectKey) -> Option<ObjectScope> {
    key.study().map(|_| ObjectScope::containing(key))
}
