//! The cluster as one coordinator sees it: the cached layout, object lookups, shard placement and
//! node health.
//!
//! Requests to the catalog go through [`CatalogClient`]. A node that [`Links`] has as down is a
//! *suspect*. It has a probe task, which ends the suspicion once the node exchanges a large message.

use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
    time::Duration,
};

use futures::future::join_all;
use pacsvault_model::{
    catalog::{CommittedVersion, Rejection},
    codec::Coder,
    ids::{
        LayoutVersion, LogIndex, NodeId, ObjectKey, ShardIndex, SiteName, VersionNumber, VolumeId,
        WallMillis, WriteId,
    },
    layout::{
        Layout, Node, NodeState, Profile,
        placement::{self, Placer},
        profile::Code,
    },
    limits::WRITE_WINDOW_MILLIS,
    origin::Principal,
};
use pacsvault_ports::{
    env::{MonoTime, SharedEnv},
    links::Links,
    peer::{
        Class, ErrorCode, Freshness, GetStatus, Lookup, Peer, PeerExt, Request, RequestError,
        Target, probe_link,
    },
    task,
};
use parking_lot::Mutex;

use crate::{
    catalog_client::CatalogClient,
    cluster_state::{ClusterState, PlacerKey, rpc_target},
    memory::{MemoryBudget, ReadReservation},
    operations::OperationTracker,
    options::Options,
    signer::ReceiptSigner,
    site_cache::SiteCacheClient,
};

/// The interval between two probes of a suspect node.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
const PROBE_DEADLINE: Duration = Duration::from_secs(1);
/// The idle timeout of a probe for which a write waits. Together with that of a shard, it is well
/// below 10 seconds.
const WRITE_PROBE_DEADLINE: Duration = Duration::from_secs(2);
/// Stripes in flight per transfer between nearby nodes. One is encoded or consumed while the other
/// is on the network.
const WINDOW_MIN: usize = 2;
/// Stripes in flight between distant nodes. Five stripes of 16 MiB per 100 ms give 840 MB/s.
const WINDOW_MAX: usize = 5;
/// The window grows by one stripe for each multiple of this duration in the latency spread.
const WINDOW_STEP: Duration = Duration::from_millis(15);
/// How long a volume is excluded from placement after it rejected a shard request.
const VOLUME_EXCLUSION_PERIOD: Duration = Duration::from_secs(10);
/// The maximum number of times that a reader looks up its commit record again to find moved shards.
/// One lookup may not be enough, because shards can move again during the read.
pub const RECORD_REFRESHES_MAX: u32 = 4;

/// The cluster as one coordinator sees it.
pub struct Cluster {
    pub options: Options,
    pub env: SharedEnv,
    pub peer: Arc<dyn Peer>,
    /// Unlike `peer`, this also sends requests to the unreachable sites during an isolation.
    pub ungated_peer: Arc<dyn Peer>,
    pub links: Arc<Links>,
    pub memory: MemoryBudget,
    pub site_cache: Option<Arc<SiteCacheClient>>,
    pub operations: Arc<OperationTracker>,
    pub catalog: Arc<CatalogClient>,
    pub signer: Arc<dyn ReceiptSigner>,
    state: Arc<Mutex<ClusterState>>,
}

impl Cluster {
    pub fn new(
        options: Options,
        env: SharedEnv,
        peer: Arc<dyn Peer>,
        signer: Arc<dyn ReceiptSigner>,
    ) -> Self {
        let mut memory = MemoryBudget::new(options.stripe_memory_bytes, options.memory_timeout);
        let state = Arc::new(Mutex::default());
        let catalog = Arc::new(CatalogClient::new(
            options.clone(),
            env.clone(),
            peer.clone(),
            state.clone(),
        ));
        let links = catalog.links.clone();
        memory.links = links.clone();
        Self {
            site_cache: SiteCacheClient::new(&options, &env, &peer, &state, &links),
            links,
            operations: OperationTracker::new(env.clone()),
            options,
            env,
            peer: catalog.peer.clone(),
            ungated_peer: peer,
            memory,
            catalog,
            signer,
            state,
        }
    }

    /// Returns a node in a third site through which `shard` on `volume` may be reachable.
    pub fn choose_relay<'a>(
        &'a self,
        layout: &'a Layout,
        shard: ShardIndex,
        volume: VolumeId,
    ) -> Option<&'a Node> {
        let owner = layout.node_of(volume)?;
        let own_site = self.options.site.as_ref();
        let relays = Vec::from_iter(self.responsive_nodes(layout).filter(|node| {
            // The link of a witness is not sized for repair.
            let is_suitable = node.roles.stores_shards() || !self.options.background;
            is_suitable
                && node.state == NodeState::Up
                && node.site != owner.site
                && Some(&node.site) != own_site
        }));
        let position = usize::from(shard.0).checked_rem(relays.len())?;
        Some(relays[position])
    }

    pub fn responsive_nodes<'a>(&'a self, layout: &'a Layout) -> impl Iterator<Item = &'a Node> {
        layout.nodes.values().filter(|node| {
            matches!(node.state, NodeState::Up | NodeState::Suspect) && !self.links.is_down(node.id)
        })
    }

    /// Reserves memory to read `bytes`. To avoid deadlock, the caller must not have another read
    /// reservation.
    ///
    /// # Errors
    ///
    /// Returns `PV-OVERLOADED` if the memory does not become available in time.
    pub async fn reserve_read_memory(&self, bytes: u64) -> Result<ReadReservation, RequestError> {
        self.memory.reserve_read(self.env.as_ref(), bytes).await
    }

    /// Returns a placer for `profile` that excludes the volumes in `avoid`. The most recent placer
    /// is cached.
    pub fn placer(
        &self,
        layout: &Layout,
        profile: &Profile,
        avoid: &BTreeSet<VolumeId>,
    ) -> Result<Arc<Placer>, placement::Error> {
        let key = PlacerKey {
            layout_version: layout.version,
            profile: profile.name.clone(),
            profile_version: profile.version,
            avoid: avoid.clone(),
        };
        if let Some((cached_key, placer)) = &self.state().placer
            && *cached_key == key
        {
            return Ok(placer.clone());
        }
        let placer = Placer::new(layout, profile, avoid)
            .or_else(|_| Placer::new(&self.fallback_layout(layout), profile, avoid))?;
        let placer = Arc::new(placer);
        self.state().placer = Some((key, placer.clone()));
        Ok(placer)
    }

    /// Returns the layout for a write that needs more nodes. In it, the suspect nodes of this
    /// coordinator's site are writable.
    ///
    /// If only the link to the leader's site has failed, the leader suspects the very nodes that this
    /// coordinator can still reach. Their shards count toward durability until they are marked as
    /// down, and leadership moves to a better-connected node before that.
    pub fn fallback_layout(&self, layout: &Layout) -> Layout {
        let mut layout = layout.clone();
        for node in layout.nodes.values_mut() {
            if node.state == NodeState::Suspect && Some(&node.site) == self.options.site.as_ref() {
                node.state = NodeState::Up;
            }
        }
        layout
    }

    /// Returns the shared coder for `code`. Coders are reused because they own caches and recycled
    /// buffers.
    pub fn coder(&self, code: Code) -> Coder {
        self.state()
            .coders
            .entry(code)
            .or_insert_with(|| Coder::new(code))
            .clone()
    }

    /// Raises `freshness` so that a read sees all writes of this coordinator.
    pub fn freshness_for_all_writes(&self, freshness: Freshness) -> Freshness {
        raise_freshness(freshness, self.state().own_writes.newest())
    }

    /// Raises `freshness` so that a read sees all writes of this coordinator to `key`.
    pub fn freshness_for_key(&self, key: &ObjectKey, freshness: Freshness) -> Freshness {
        raise_freshness(freshness, self.state().own_writes.required_index(key))
    }

    /// Records that a write of this coordinator to `key` is visible from log index `index`.
    pub fn record_write(&self, key: &ObjectKey, index: LogIndex) {
        self.state().own_writes.record(key, index);
    }

    /// Returns the version of the cached layout, if there is one.
    pub fn layout_version(&self) -> Option<LayoutVersion> {
        self.state()
            .layout
            .as_ref()
            .map(|(layout, _)| layout.version)
    }

    /// Returns the cached layout, and starts a background refresh if it is stale. Waits only if no
    /// layout is cached.
    pub async fn layout(self: &Arc<Self>) -> Result<Arc<Layout>, RequestError> {
        let cached = {
            let mut state = self.state();
            let now = self.env.now();
            let cached = state.layout.clone();
            if let Some((_, fetched_at)) = &cached
                && now.0.saturating_sub(fetched_at.0) > self.options.layout_age_max
                && !state.is_refreshing_layout
            {
                state.is_refreshing_layout = true;
                let cluster = self.clone();
                self.env
                    .spawn(task::background("layout refresh", async move {
                        // A failure leaves the stale layout in place. That is safe, because the catalog
                        // validates every commit against the current layout.
                        let _ = cluster.refresh_layout().await;
                        cluster.discover_leader().await;
                        cluster.state().is_refreshing_layout = false;
                    }));
            }
            cached
        };
        match cached {
            Some((layout, _)) => Ok(layout),
            None => self.refresh_layout().await,
        }
    }

    /// Discovers the leader, so that proposals do not need to be forwarded. A node skips this,
    /// because its local replica knows the leader.
    ///
    /// A leader is cached only if it confirms its role directly. Other nodes may be able to reach a
    /// leader that this process cannot.
    async fn discover_leader(&self) {
        if matches!(self.options.principal, Principal::Node(_)) {
            return;
        }
        let previous_leader = self.state().leader.clone();
        let mut next_target =
            previous_leader.or_else(|| self.catalog.targets(&Request::Status).pop_front());
        let mut leader = None;
        // Query the previous leader or a nearby node, and then the leader that it reports.
        for _ in 0..2 {
            let Some(target) = next_target.take() else {
                break;
            };
            let Ok(status) = self
                .peer
                .invoke(&target, GetStatus, self.options.lookup_hedge_delay)
                .await
            else {
                break;
            };
            let reported_leader = self
                .state()
                .layout
                .as_ref()
                .and_then(|(layout, _)| layout.nodes.get(&status.leader?))
                .map(rpc_target);
            if status.node == status.leader {
                leader = reported_leader;
                break;
            }
            next_target = reported_leader;
        }
        self.state().leader = leader;
    }

    /// Like [`Cluster::layout`], but waits for the refresh if the cached layout is stale. A stale
    /// layout may list nodes as down that recovered long ago. If the refresh fails, the cached
    /// layout is returned.
    ///
    /// # Errors
    ///
    /// Fails if no layout is cached and no node returns one.
    pub async fn recent_layout(self: &Arc<Self>) -> Result<Arc<Layout>, RequestError> {
        let now = self.env.now();
        let is_stale = self
            .state()
            .is_layout_stale(now, self.options.layout_age_max);
        if is_stale && let Ok(layout) = self.refresh_layout().await {
            return Ok(layout);
        }
        self.layout().await
    }

    /// Fetches the layout from the first replica that responds.
    pub async fn refresh_layout(self: &Arc<Self>) -> Result<Arc<Layout>, RequestError> {
        self.fetch_layout(self.freshness_for_all_writes(Freshness::AtLeast(LogIndex(0))))
            .await
    }

    /// Fetches the layout with a linearizable read, and falls back to any replica if that fails.
    ///
    /// A replica that is partitioned from the leader keeps returning its old layout, which may list
    /// all nodes as down.
    ///
    /// # Errors
    ///
    /// Fails if no node returns a layout.
    pub async fn linearizable_layout(self: &Arc<Self>) -> Result<Arc<Layout>, RequestError> {
        match self.fetch_layout(Freshness::Linearizable).await {
            Ok(layout) => Ok(layout),
            Err(_) => self.refresh_layout().await,
        }
    }

    async fn fetch_layout(
        self: &Arc<Self>,
        freshness: Freshness,
    ) -> Result<Arc<Layout>, RequestError> {
        let layout = self.catalog.call(freshness).await?;
        self.options.keys.activate(layout.key_generation);
        Ok(self.state().cache_layout(layout, self.env.now()))
    }

    /// Returns how many stripes one transfer may have in flight. Background work always uses the
    /// minimum, because its memory budget is sized for that.
    pub fn transfer_window(&self) -> usize {
        let layout = self.state().layout.clone();
        let Some((layout, _)) = layout.filter(|_| !self.options.background) else {
            return WINDOW_MIN;
        };
        let steps = self
            .links
            .latency_spread(layout.nodes.keys().copied())
            .as_millis()
            / WINDOW_STEP.as_millis();
        usize::try_from(steps).map_or(WINDOW_MAX, |steps| (WINDOW_MIN + steps).min(WINDOW_MAX))
    }

    /// See [`Links::site_to_avoid`].
    pub fn site_to_avoid(&self, layout: &Layout) -> Option<SiteName> {
        self.links.site_to_avoid(layout, self.options.site.as_ref())
    }

    /// Locks the cached cluster state.
    pub fn state(&self) -> parking_lot::MutexGuard<'_, ClusterState> {
        self.state.lock()
    }

    /// Returns the nodes that can coordinate on behalf of a client, best first. A node that
    /// `is_allowed` rejects is omitted even if its address is a seed.
    ///
    /// A preferred endpoint that is not the address of any node comes first. It may be a load
    /// balancer, and the only route into the cluster.
    pub async fn coordinator_nodes(self: &Arc<Self>, is_allowed: fn(&Node) -> bool) -> Vec<Target> {
        // Without a layout, only the seeds are known.
        let layout = self.layout().await.ok();
        let nodes = || layout.iter().flat_map(|layout| layout.nodes.values());
        let is_node_address = |target: &Target| nodes().any(|node| node.address == target.address);
        let state = self.state();
        let balancer = state
            .preferred
            .clone()
            .filter(|target| !is_node_address(target));
        let mut targets =
            self.catalog
                .order_targets(&state, balancer.into_iter().collect(), |node| {
                    node.state == NodeState::Up
                });
        for node in nodes().filter(|node| node.state != NodeState::Removed && !is_allowed(node)) {
            targets.retain(|target| target.address != node.address);
        }
        targets
    }

    /// Looks up a committed version by its catalog key. Returns `NotFound` if it does not exist or
    /// was deleted.
    ///
    /// A lookup sees every write of this coordinator to the key, and at least the log index in
    /// `freshness`. It first requires a replica that has applied all writes of this coordinator, so
    /// that results only move forward. If no such replica responds in time, for example during an
    /// election, it requires only the writes to this key. It may then miss writes of other
    /// coordinators that an earlier lookup saw. `NotFound` is returned only after the leader has
    /// been consulted.
    pub async fn lookup(
        self: &Arc<Self>,
        key: &ObjectKey,
        version: Option<VersionNumber>,
        freshness: Freshness,
    ) -> Result<CommittedVersion, RequestError> {
        let lookup = |freshness| Lookup {
            key: key.clone(),
            version,
            freshness,
        };
        let primary = self.freshness_for_all_writes(freshness);
        let fallback = self.freshness_for_key(key, freshness);
        let found = self
            .catalog
            .call_with_fallback(lookup(primary), lookup(fallback))
            .await?
            .reply
            .committed;
        found.map(|committed| *committed).ok_or_else(|| {
            let message = match key.document() {
                // The catalog key of a document contains a digest instead of its name, which would
                // mean nothing to the user.
                Some(_) => {
                    format!(
                        "document not found in {}; list the stored objects with `pacsvault ls`",
                        key.collection()
                    )
                }
                None => format!("{key} not found; list the stored objects with `pacsvault ls`"),
            };
            RequestError::new(Class::NotFound, ErrorCode::NotFound, message)
        })
    }

    /// Looks up `previous` again and refreshes the layout. Returns the current record, or `None` if
    /// neither the record nor the layout changed.
    ///
    /// `freshness` is that of the original lookup. A point-in-time read is repeated at the same
    /// point in time.
    ///
    /// # Errors
    ///
    /// Fails if the catalog is unavailable, the version was deleted, or the version now has
    /// different content.
    pub async fn refresh_record(
        self: &Arc<Self>,
        previous: &CommittedVersion,
        freshness: Freshness,
    ) -> Result<Option<CommittedVersion>, RequestError> {
        let old_layout_version = self.layout_version();
        // The lookup must be linearizable, because a moved shard may be freed at its old location
        // as soon as the move is committed.
        let current = self
            .lookup(
                &previous.commit.key,
                Some(previous.version),
                freshness.or(Freshness::Linearizable),
            )
            .await?;
        let same_content = current.commit.content_id == previous.commit.content_id
            && current.commit.size_bytes == previous.commit.size_bytes;
        if !same_content {
            let message = format!(
                "the content of {} version {} changed during the read",
                previous.commit.key, previous.version
            );
            return Err(RequestError::new(Class::Bug, ErrorCode::Internal, message));
        }
        let layout_version = self.refresh_layout().await?.version;
        // The failed read causes a damage report for each shard. These reports offer no new location,
        // and would use up the refreshes.
        let mut without_reports = current.commit.clone();
        for (stripe, before) in without_reports
            .stripes
            .iter_mut()
            .zip(&previous.commit.stripes)
        {
            stripe.persisted |= before.persisted;
        }
        let is_unchanged = without_reports == previous.commit
            && old_layout_version
                .is_none_or(|old_layout_version| old_layout_version == layout_version);
        Ok((!is_unchanged).then_some(current))
    }

    /// Returns the nodes that recently failed to respond to shard requests.
    pub fn suspects(&self) -> BTreeSet<NodeId> {
        self.links.failures().into_keys().collect()
    }

    /// Returns the volumes that new writes should avoid.
    pub fn volumes_to_avoid(&self, layout: &Layout) -> BTreeSet<VolumeId> {
        let state = self.state();
        let now = self.env.now();
        let suspects = self.suspects();
        let on_suspect_nodes = layout
            .volumes
            .values()
            .filter(|volume| suspects.contains(&volume.node));
        let excluded = state
            .excluded_volumes
            .iter()
            .filter(|(_, (until, _))| *until > now)
            .map(|(volume, _)| *volume);
        on_suspect_nodes
            .map(|volume| volume.id)
            .chain(excluded)
            .collect()
    }

    /// Records a failed shard request. An unresponsive node becomes a suspect and is probed. A
    /// volume that rejects the request is excluded from placement for a while.
    pub fn record_shard_failure(&self, layout: &Layout, volume: VolumeId, error: &RequestError) {
        let Some(node) = layout.node_of(volume) else {
            return;
        };
        // An error of the volume itself does not indicate a problem with its node.
        let is_volume_error = error.code.is_volume_error();
        match error.class {
            // A denial concerns the caller. For example, an expired share link must not affect
            // where its gateway places writes.
            _ if error.is_denial() => {}
            // The limit applies to one sender, and the volume still accepts the shards of others.
            _ if error.code == ErrorCode::QuotaExceeded => {}
            // A node whose replica is behind cannot authorize reads, but it still accepts writes.
            _ if error.code == ErrorCode::PolicyStale => {}
            Class::Retry | Class::Unknown if !is_volume_error => self.suspect(node, error),
            Class::Retry
            | Class::Unknown
            | Class::Exhausted
            | Class::Reject
            | Class::Corrupt
            | Class::Bug => {
                let until = MonoTime(self.env.now().0 + VOLUME_EXCLUSION_PERIOD);
                self.state()
                    .excluded_volumes
                    .insert(volume, (until, error.clone()));
            }
            Class::NotFound => {}
        }
    }

    /// Excludes `node` from new writes until it responds to a probe.
    pub fn suspect(&self, node: &Node, error: &RequestError) {
        if self.links.mark_down(node, error) {
            tracing::info!(node = %node.name, code = %error.code, reason = %error, "node is not responding; excluding it from new writes");
            let recovery = wait_for_recovery(Arc::downgrade(&self.catalog), node.id);
            let links = self.links.clone();
            let id = node.id;
            self.env.spawn(task::background("node probe", async move {
                recovery.await;
                links.mark_up(id);
            }));
        }
    }

    /// Probes `nodes` concurrently, so that a write does not discover the nodes of a site that is cut
    /// off one timeout after another. Exactly those that fail are suspects afterward.
    ///
    /// Returns whether a node was silent. A refused connection does not count, because the node may
    /// be restarting, and another attempt costs no time.
    pub async fn probe_nodes(&self, layout: &Layout, nodes: &BTreeSet<NodeId>) -> bool {
        let deadline = WRITE_PROBE_DEADLINE.min(self.options.shard_deadline);
        let silent_at = self.env.now().0 + deadline / 2;
        let mut probes = Vec::new();
        for node in nodes.iter().filter_map(|id| layout.nodes.get(id)) {
            probes.push(async move {
                let result = probe_link(self.peer.as_ref(), &rpc_target(node), deadline).await;
                match &result {
                    Ok(()) => self.links.mark_up(node.id),
                    Err(error) => self.suspect(node, error),
                }
                result.is_err() && self.env.now().0 >= silent_at
            });
        }
        join_all(probes).await.contains(&true)
    }

    /// If `rejection` shows that this host's clock differs from cluster time, dates later writes by
    /// cluster time. Returns whether it does.
    pub fn adopt_cluster_time(&self, rejection: &Rejection) -> bool {
        let cluster_ms = match *rejection {
            Rejection::WriteExpired { horizon_ms, .. } => horizon_ms + WRITE_WINDOW_MILLIS,
            Rejection::ClockAhead { now_ms, .. } => now_ms,
            _ => return false,
        };
        let offset_ms = cluster_ms.checked_signed_diff(self.env.wall().0);
        self.state().clock_offset_ms = offset_ms.unwrap_or(0);
        true
    }

    /// Generates the ID for a write that starts now.
    pub fn new_write_id(&self) -> WriteId {
        let env = &self.env;
        let offset_ms = self.state().clock_offset_ms;
        WriteId::new(
            WallMillis(env.wall().0.saturating_add_signed(offset_ms)),
            u128::from(env.random()) << 64 | u128::from(env.random()),
        )
    }
}

/// Returns the error for work whose task or thread was stopped.
pub fn shutdown_error() -> RequestError {
    RequestError::new(
        Class::Retry,
        ErrorCode::ShuttingDown,
        "this process is shutting down; retry through another node or gateway",
    )
}

fn raise_freshness(freshness: Freshness, min_index: LogIndex) -> Freshness {
    match freshness {
        Freshness::AtLeast(index) => Freshness::AtLeast(index.max(min_index)),
        Freshness::Linearizable | Freshness::AsOf(_) | Freshness::Local => freshness,
    }
}

/// Probes a suspect node until it responds or is removed, or until the client is dropped.
async fn wait_for_recovery(client: Weak<CatalogClient>, id: NodeId) {
    loop {
        let Some(strong_client) = client.upgrade() else {
            return;
        };
        let pause = strong_client.env.sleep(PROBE_INTERVAL);
        drop(strong_client);
        pause.await;
        let Some(strong_client) = client.upgrade().filter(|client| client.links.is_down(id)) else {
            return;
        };
        // Read the address from the latest layout, because the node may have stopped responding
        // only because its address changed.
        let node = strong_client
            .state()
            .layout
            .as_ref()
            .and_then(|(layout, _)| layout.nodes.get(&id).cloned());
        let Some(node) = node.filter(|node| node.state != NodeState::Removed) else {
            return;
        };
        if probe_link(
            strong_client.peer.as_ref(),
            &rpc_target(&node),
            PROBE_DEADLINE,
        )
        .await
        .is_ok()
        {
            tracing::info!(node = %node.name, "node is responding again");
            return;
        }
    }
}
