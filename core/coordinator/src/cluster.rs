//! The cluster as one coordinator sees it: the cached layout, object lookups, shard placement and node health.
//!
//! Requests to the catalog go through [`CatalogClient`]. The `suspects` module describes how failing nodes are avoided.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use pacsvault_model::{
    catalog::CommittedVersion,
    codec::Coder,
    ids::{LayoutVersion, LogIndex, NodeId, ObjectKey, VersionNumber, VolumeId, WriteId},
    layout::{
        Layout, NodeState, Profile,
        placement::{self, Placer},
        profile::Code,
    },
    origin::Principal,
};
use pacsvault_ports::{
    env::{MonoTime, SharedEnv},
    peer::{Class, ErrorCode, Freshness, GetStatus, Lookup, Peer, PeerExt, Request, RequestError, Target},
};

use crate::{
    ask::CatalogClient,
    cluster_state::{Known, PlacerKey, target_of},
    distance::WINDOW_MIN,
    memory::{Memory, ReadHold},
    options::Options,
};

/// Pause between two probes of a suspected node.
const PROBE_EVERY: Duration = Duration::from_millis(500);
/// How long a probe waits for an answer.
const PROBE_DEADLINE: Duration = Duration::from_secs(1);
/// How long a volume that refused a shard gets none.
const REFUSED_FOR: Duration = Duration::from_secs(10);
/// Times that one reader looks its instance up again: a move ends within one, a second one may follow it.
pub const RENEWALS_MAX: u32 = 4;

/// Latencies kept per node, for the hedging delay.
const LATENCIES_MAX: usize = 64;

/// The cluster as one coordinator sees it.
pub struct Cluster {
    pub options: Options,
    pub env: SharedEnv,
    pub peer: Arc<dyn Peer>,
    pub memory: Memory,
    /// Has a receiver for each confirmation of a staged seal that is under way.
    pub confirming: tokio::sync::watch::Sender<()>,
    pub catalog: Arc<CatalogClient>,
    known: Arc<Mutex<Known>>,
}

impl Cluster {
    pub fn new(options: Options, env: SharedEnv, peer: Arc<dyn Peer>) -> Self {
        let memory = Memory::new(options.stripe_memory_bytes, options.memory_patience);
        let known = Arc::new(Mutex::default());
        let catalog = Arc::new(CatalogClient::new(options.clone(), env.clone(), peer.clone(), known.clone()));
        Self { options, env, peer, memory, confirming: tokio::sync::watch::Sender::new(()), catalog, known }
    }

    /// Waits for memory to read `bytes`. Only for callers that hold none.
    ///
    /// # Errors
    /// `PV-OVERLOADED`.
    pub async fn read_memory(&self, bytes: u64) -> Result<ReadHold, RequestError> {
        self.memory.read(self.env.as_ref(), bytes).await
    }

    /// Where stripes of `profile` go, without the `avoid`ed volumes.
    pub fn placer(
        &self,
        layout: &Layout,
        profile: &Profile,
        avoid: &BTreeSet<VolumeId>,
    ) -> Result<Arc<Placer>, placement::Error> {
        let key = PlacerKey {
            version: layout.version,
            profile: profile.name.clone(),
            profile_version: profile.version,
            avoid: avoid.clone(),
        };
        if let Some((held, placer)) = &self.known().placer
            && *held == key
        {
            return Ok(placer.clone());
        }
        let placer = Arc::new(Placer::new(layout, profile, avoid)?);
        self.known().placer = Some((key, placer.clone()));
        Ok(placer)
    }

    /// The coder of `code`: one per code, since it owns caches and recycled buffers.
    pub fn coder(&self, code: Code) -> Coder {
        self.known().coders.entry(code).or_insert_with(|| Coder::new(code)).clone()
    }

    /// Raises `freshness` so that all writes of this coordinator are seen.
    pub fn with_own(&self, freshness: Freshness) -> Freshness {
        raised(freshness, self.known().own.newest())
    }

    /// Raises `freshness` so that all writes of this coordinator to `key` are seen.
    pub fn with_own_of(&self, key: &ObjectKey, freshness: Freshness) -> Freshness {
        raised(freshness, self.known().own.of_key(key))
    }

    /// Notes that a write of this coordinator to `key` is visible from `index` on.
    pub fn wrote(&self, key: &ObjectKey, index: LogIndex) {
        self.known().own.note(key, index);
    }

    /// Version of the layout held, if any is.
    pub fn layout_version(&self) -> Option<LayoutVersion> {
        self.known().layout.as_ref().map(|(layout, _)| layout.version)
    }

    /// The layout: cached, refreshed in the background when old.
    pub async fn layout(self: &Arc<Self>) -> Result<Arc<Layout>, RequestError> {
        let cached = {
            let mut known = self.known();
            let now = self.env.now();
            let cached = known.layout.clone();
            if let Some((_, at)) = &cached
                && now.0.saturating_sub(at.0) > self.options.layout_age_max
                && !known.refreshing
            {
                known.refreshing = true;
                let cluster = self.clone();
                self.env.spawn(Box::pin(async move {
                    // A failure leaves the old layout; apply judges every seal by the true one.
                    let _ = cluster.refresh_layout().await;
                    cluster.look_for_leader().await;
                    cluster.known().refreshing = false;
                }));
            }
            cached
        };
        match cached {
            Some((layout, _)) => Ok(layout),
            None => self.refresh_layout().await,
        }
    }

    /// Learns who leads, for changes need no detour. A node asks its own replica, which always knows. Only the leader's own word counts:
    /// others may reach it where this process does not.
    async fn look_for_leader(&self) {
        if matches!(self.options.principal, Principal::Node(_)) {
            return;
        }
        let held = self.known().leader.clone();
        let (mut asked, mut leader) = (held.or_else(|| self.catalog.targets(&Request::Status).pop_front()), None);
        // Who led or is near, and then the one that it names.
        for _ in 0..2 {
            let Some(target) = asked.take() else { break };
            let Ok(status) = self.peer.ask(&target, GetStatus, self.options.lookup_patience).await else { break };
            let named =
                self.known().layout.as_ref().and_then(|(layout, _)| layout.nodes.get(&status.leader?)).map(target_of);
            if status.node == status.leader {
                leader = named;
                break;
            }
            asked = named;
        }
        self.known().leader = leader;
    }

    /// As [`Cluster::layout`], but waits for a new one where the cached one is old: by that, something may still be down that came
    /// back long ago. Where nobody answers, the old one counts.
    ///
    /// # Errors
    /// None is held, and nobody gives any.
    pub async fn recent_layout(self: &Arc<Self>) -> Result<Arc<Layout>, RequestError> {
        let now = self.env.now();
        let old =
            self.known().layout.as_ref().is_none_or(|(_, at)| now.0.saturating_sub(at.0) > self.options.layout_age_max);
        if old && let Ok(layout) = self.refresh_layout().await {
            return Ok(layout);
        }
        self.layout().await
    }

    /// Fetches a layout now, from whoever answers first.
    pub async fn refresh_layout(self: &Arc<Self>) -> Result<Arc<Layout>, RequestError> {
        self.fetch_layout(self.with_own(Freshness::AtLeast(LogIndex(0)))).await
    }

    /// Fetches the layout of now. A replica that is cut off from the leader gives its old one for as long as that lasts, and
    /// by that all nodes may be away; where nobody can tell what is true, its word counts.
    ///
    /// # Errors
    /// Nobody gives any layout.
    pub async fn true_layout(self: &Arc<Self>) -> Result<Arc<Layout>, RequestError> {
        match self.fetch_layout(Freshness::Linearizable).await {
            Ok(layout) => Ok(layout),
            Err(_) => self.refresh_layout().await,
        }
    }

    async fn fetch_layout(self: &Arc<Self>, freshness: Freshness) -> Result<Arc<Layout>, RequestError> {
        let layout = self.catalog.ask(freshness).await?;
        let mut known = self.known();
        let newest = match &known.layout {
            Some((held, _)) if held.version > layout.version => held.clone(),
            _ => layout,
        };
        known.layout = Some((newest.clone(), self.env.now()));
        Ok(newest)
    }

    /// Stripes that one transfer may have under way. Work in the background has its memory sized for the least.
    pub fn window(&self) -> usize {
        if self.options.background { WINDOW_MIN } else { self.known().distances.window() }
    }

    /// Notes how long a shard read of a node took.
    pub fn note_latency(&self, node: NodeId, took: Duration) {
        let mut known = self.known();
        known.distances.answered(node, took);
        let latencies = known.latencies.entry(node).or_default();
        if latencies.len() == LATENCIES_MAX {
            latencies.remove(0);
        }
        latencies.push(took);
    }

    /// When to stop waiting for `node` alone: twice its p95, between 10 ms and [`Options::hedge_after`]. Work in the background waits
    /// the longest: its latencies scatter with its own load, and each hedge adds to that.
    pub fn hedge_delay(&self, node: NodeId) -> Duration {
        let known = self.known();
        let Some(latencies) = known.latencies.get(&node).filter(|held| held.len() >= 16 && !self.options.background)
        else {
            return self.options.hedge_after;
        };
        let mut sorted = latencies.clone();
        sorted.sort_unstable();
        let p95 = sorted[(sorted.len() - 1) * 95 / 100];
        (p95 * 2).clamp(Duration::from_millis(10).min(self.options.hedge_after), self.options.hedge_after)
    }

    /// What changes, locked for a moment.
    pub fn known(&self) -> std::sync::MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Nodes that may coordinate for a client, best first. An endpoint that answered and is no node's own address comes before
    /// all: it may be a balancer, and the only way.
    pub async fn hosts(self: &Arc<Self>) -> Vec<Target> {
        // Without a layout the seeds are all there is.
        let layout = self.layout().await.ok();
        let own = |target: &Target| {
            layout.iter().flat_map(|layout| layout.nodes.values()).any(|node| node.address == target.address)
        };
        let known = self.known();
        let balancer = known.preferred.clone().filter(|target| !own(target));
        self.catalog.in_order(&known, balancer.into_iter().collect(), |node| node.state == NodeState::Up)
    }

    /// Finds one sealed instance by the key that the catalog has for it. `NotFound` when it is not stored or deleted.
    ///
    /// A lookup sees every write of this coordinator to the key, and any index that the caller named. It first requires a
    /// replica that has applied all writes of this coordinator, so that results only move forward. If none responds in
    /// time, for example during an election, it requires only the writes to this key. It may then see the writes of
    /// other coordinators as of any earlier time. `NotFound` is returned only after the leader has been consulted.
    pub async fn lookup(
        self: &Arc<Self>,
        key: &ObjectKey,
        version: Option<VersionNumber>,
        freshness: Freshness,
    ) -> Result<CommittedVersion, RequestError> {
        let lookup = |freshness| Lookup { key: key.clone(), version, freshness };
        let (first, later) = (self.with_own(freshness), self.with_own_of(key, freshness));
        let found = self.catalog.ask_either(lookup(first), lookup(later)).await?.reply.sealed;
        found.map(|sealed| *sealed).ok_or_else(|| {
            let text = match key.document() {
                // Its name here is a digest, which nobody would know again.
                Some(_) => {
                    format!("document not found in {}; list the stored objects with `pacsvault ls`", key.collection())
                }
                None => format!("{key} not found; list the stored objects with `pacsvault ls`"),
            };
            RequestError::new(Class::NotFound, ErrorCode::NotFound, text)
        })
    }

    /// The record of `held` as it is now, and the layout to read it by; `None` if neither changed since. What was `found` in the past is
    /// looked for there.
    ///
    /// # Errors
    /// It cannot be found out, it was deleted, or there is other content in its place.
    pub async fn renewed(
        self: &Arc<Self>,
        held: &CommittedVersion,
        found: Freshness,
    ) -> Result<Option<CommittedVersion>, RequestError> {
        let before = self.layout_version();
        // What was moved away may be gone from its old place as soon as the log says so.
        let now = self.lookup(&held.commit.key, Some(held.version), found.or(Freshness::Linearizable)).await?;
        let same_content =
            now.commit.content_id == held.commit.content_id && now.commit.size_bytes == held.commit.size_bytes;
        if now.commit.write_id != held.commit.write_id && !same_content {
            let text = format!("the content of {} version {} changed during the read", held.commit.key, held.version);
            return Err(RequestError::new(Class::Bug, ErrorCode::Internal, text));
        }
        let layout = self.refresh_layout().await?.version;
        let same = now.commit == held.commit && before.is_none_or(|before| before == layout);
        Ok((!same).then_some(now))
    }

    /// Nodes whose volumes did not answer lately.
    pub fn suspects(&self) -> BTreeSet<NodeId> {
        self.known().suspects.nodes.clone()
    }

    /// Volumes that a write should not be placed on now.
    pub fn avoided(&self, layout: &Layout) -> BTreeSet<VolumeId> {
        let (known, now) = (self.known(), self.env.now());
        let of_suspects = layout.volumes.values().filter(|volume| known.suspects.contains(volume.node));
        let refusing = known.suspects.volumes.iter().filter(|(_, until)| **until > now).map(|(volume, _)| *volume);
        of_suspects.map(|volume| volume.id).chain(refusing).collect()
    }

    /// Judges a failed call to a volume: a node that does not answer is suspected and probed, a volume that refuses left alone.
    pub fn note_failure(&self, layout: &Layout, volume: VolumeId, fault: &RequestError) {
        let Some(node) = layout.node_of(volume) else { return };
        // The volume's own faults say nothing against its node.
        let of_volume = fault.code.is_volume_error();
        match fault.class {
            // That is about who asks: a link that has ended must not steer the writes of its gateway.
            _ if fault.is_denial() => {}
            Class::Retry | Class::Unknown if !of_volume => {
                if self.known().suspects.nodes.insert(node.id) {
                    tracing::info!(node = %node.name, code = %fault.code, reason = %fault, "node is not responding; excluding it from new writes");
                    self.env.spawn(Box::pin(probe(Arc::downgrade(&self.catalog), node.id)));
                }
            }
            Class::Retry | Class::Unknown | Class::Exhausted | Class::Reject | Class::Corrupt | Class::Bug => {
                let until = MonoTime(self.env.now().0 + REFUSED_FOR);
                self.known().suspects.volumes.insert(volume, until);
            }
            Class::NotFound => {}
        }
    }

    /// Draws the ID of a write that starts now.
    pub fn new_write_id(&self) -> WriteId {
        let env = &self.env;
        WriteId::new(env.wall(), u128::from(env.random()) << 64 | u128::from(env.random()))
    }
}

fn raised(freshness: Freshness, least: LogIndex) -> Freshness {
    match freshness {
        Freshness::AtLeast(index) => Freshness::AtLeast(index.max(least)),
        Freshness::Linearizable | Freshness::AsOf(_) => freshness,
    }
}

async fn probe(client: Weak<CatalogClient>, id: NodeId) {
    let client = loop {
        let Some(alive) = client.upgrade() else { return };
        let pause = alive.env.sleep(PROBE_EVERY);
        drop(alive);
        pause.await;
        let Some(alive) = client.upgrade() else { return };
        // As it is now: it may have fallen silent because it moved.
        let node = alive.known().layout.as_ref().and_then(|(layout, _)| layout.nodes.get(&id).cloned());
        let Some(node) = node.filter(|node| node.state != NodeState::Removed) else { break alive };
        if alive.peer.call(&target_of(&node), Request::Status, PROBE_DEADLINE).await.is_ok() {
            tracing::info!(node = %node.name, "node is responding again");
            break alive;
        }
    };
    client.known().suspects.nodes.remove(&id);
}
