//! Fetches the shards of one stripe. This module chooses which shards to request, hedges slow
//! requests and replaces failed ones.
//!
//! # Invariants
//!
//! - Every shard header is verified against the Merkle root in the catalog.
//! - With [`Verification::Digest`], the shard data is verified too. With [`Verification::Deferred`]
//!   **the data is not authenticated here**, and the caller must verify it before use.
//! - A fetch succeeds once it has any `k` shards. It fails only after it has tried the current
//!   locations, the locations from before the last move, and finally every node that responds. A
//!   damage report is only a hint: it moves a shard to the end of the order, but never excludes it.
//! - A shard on an unreachable node is also requested through a node in a third site, because only
//!   the link between two sites may have failed.
//! - A range whose verification is deferred is readable if each of its chunks is intact in any `k`
//!   shards.
//! - Requests that are no longer needed run to completion, so that slow and unresponsive nodes are
//!   detected. Each keeps the fetch's working memory reserved until it ends.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt, channel::oneshot, future::Either, stream::FuturesUnordered};
use pacsvault_model::{
    catalog::{CommitRecord, CommittedVersion, StripeRecord},
    checksum,
    codec::Coder,
    ids::{Digest, NodeId, ShardIndex, StripeIndex, VolumeId},
    interleave,
    layout::{Layout, Node, profile::Code},
    limits::CHUNK_BYTES,
    merkle,
    shard::{ANY_VOLUME, ShardHeader, ShardId},
    site_cache::CACHE_VOLUME,
};
use pacsvault_ports::{
    BoxFuture,
    links::Direction,
    peer::{Class, ErrorCode, GetShard, PeerExt, RequestError, ShardData},
    trace_context::TraceContext,
};

use crate::{
    causes::Causes,
    cluster::Cluster,
    cluster_state::rpc_target,
    memory::{PIECE_BYTES_MAX, ReadReservation, to_usize},
};

/// A node whose reads take this long is tried after the others.
const SLOW_READ_DURATION: Duration = Duration::from_secs(1);
/// The difference in the backlog of two links that is worth decoding a parity shard.
const BACKLOG_STEP: Duration = Duration::from_millis(100);
const HEDGE_DELAY_MIN: Duration = Duration::from_millis(10);
/// At most one in this many fetches is hedged before the default delay. A burst of load makes many
/// fetches late, and hedging them all would add to it (Dean and Barroso, "The Tail at Scale", 2013).
const FETCHES_PER_EARLY_HEDGE: u32 = 20;
/// The number of early hedges that are allowed in a burst.
const EARLY_HEDGES_MAX: u32 = 8;
/// A fetch hedges to object storage only after this time, so that mere slowness causes no egress.
const BILLED_HEDGE_WAIT: Duration = Duration::from_secs(2);
/// The shortest time by which a hedged read is postponed, which is the resolution of timers.
const HEDGE_POSTPONEMENT_MIN: Duration = Duration::from_millis(1);
/// A fetch includes up to this much after its range, such as an excerpt, if that completes the shard. The
/// site cache accepts only complete shards.
const EXCESS_BYTES_MAX: u64 = 4 << 10;

/// How the data of a fetched shard is verified.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Verification {
    /// The shard is checked against its digest, which identifies the corrupt shard if there is one.
    /// This requires fetching the entire shard.
    Digest,
    /// The caller verifies what it derives from the shard: the authentication tags of decrypted
    /// frames, or rebuilt shards against the Merkle root.
    Deferred,
}

/// A request for a byte range of one stripe.
pub struct StripeRead<'a> {
    pub committed: &'a CommittedVersion,
    pub stripe: StripeIndex,
    /// The byte range within the stored (encrypted) stripe.
    pub range: Range<u64>,
    pub verification: Verification,
    /// Memory reserved in addition to the returned data. Every shard request keeps it until the
    /// request ends.
    pub working_memory: Arc<ReadReservation>,
}

/// Describes the shards to fetch. Any `k` of them satisfy the plan.
#[derive(Clone)]
pub struct FetchPlan<'a> {
    pub committed: &'a CommittedVersion,
    pub stripe: StripeIndex,

    /// The byte range to read, which is the same in every shard.
    pub columns: Range<u64>,
    pub verification: Verification,
    /// Shards that must not be requested.
    pub exclude: &'a BTreeSet<ShardIndex>,
    /// Memory that every shard request keeps reserved until it ends.
    pub working_memory: Arc<ReadReservation>,
}

impl FetchPlan<'_> {
    fn len_bytes(&self) -> u64 {
        self.columns.end - self.columns.start
    }

    /// Splits `columns` at the boundaries of the checksummed chunks.
    fn chunks(&self) -> impl Iterator<Item = Range<u64>> {
        let Range { start, end } = self.columns;
        let chunk_bytes = CHUNK_BYTES as u64;
        (start / chunk_bytes..end.div_ceil(chunk_bytes))
            .map(move |chunk| start.max(chunk * chunk_bytes)..end.min((chunk + 1) * chunk_bytes))
    }

    fn stripe_record(&self) -> &StripeRecord {
        &self.committed.commit.stripes[self.stripe.0 as usize]
    }
}

/// The fetched byte range of one shard.
pub struct ShardPart {
    pub shard: ShardIndex,
    /// The volume from which the shard was read, [`CACHE_VOLUME`] or [`ANY_VOLUME`].
    pub volume: VolumeId,
    pub header: ShardHeader,
    pub data: Bytes,
}

/// Returns the bytes of each shard that cover the non-empty `range` of a stripe.
pub fn shard_columns(
    commit: &CommitRecord,
    stripe: StripeIndex,
    range: &Range<u64>,
    verification: Verification,
) -> Range<u64> {
    let stripe_bytes = commit.stripes[stripe.0 as usize].stripe_bytes;
    let shard_bytes = commit.code.shard_bytes(stripe_bytes);
    let columns = interleave::columns(commit.code, range);
    let is_almost_whole = columns.start == 0 && columns.end + EXCESS_BYTES_MAX >= shard_bytes;
    if verification == Verification::Digest || is_almost_whole {
        0..shard_bytes
    } else {
        columns
    }
}

/// A stripe could not be read.
#[derive(Clone)]
pub struct FetchError {
    pub error: RequestError,
    /// Whether a volume lacks a shard that the record places on it, which suggests that the record
    /// is stale.
    pub record_may_be_stale: bool,
    /// Whether so many shards are absent from their volumes or corrupt that the stripe would be
    /// unreadable even if every node responded.
    pub lacks_shards: bool,
    /// Whether enough volumes responded, but some with corrupt data or a read error. Other ranges of
    /// the stripe may then be readable.
    pub is_range_damaged: bool,
}

impl FetchError {
    /// Returns the error to report if the record is known to be current.
    pub fn for_current_record(self) -> RequestError {
        if !self.lacks_shards {
            return self.error;
        }
        RequestError {
            code: ErrorCode::ShardsMissing,
            ..self.error
        }
    }
}

impl From<RequestError> for FetchError {
    fn from(error: RequestError) -> Self {
        Self {
            error,
            record_may_be_stale: false,
            lacks_shards: false,
            is_range_damaged: false,
        }
    }
}

/// Fetches the requested range of a stripe and returns its pieces in order.
pub async fn fetch_stripe_range(
    cluster: &Arc<Cluster>,
    request: &StripeRead<'_>,
) -> Result<Vec<Bytes>, FetchError> {
    let code = request.committed.commit.code;
    if request.range.is_empty() {
        return Ok(Vec::new());
    }
    let columns = shard_columns(
        &request.committed.commit,
        request.stripe,
        &request.range,
        request.verification,
    );
    let layout = cluster.layout().await?;
    let plan = FetchPlan {
        committed: request.committed,
        stripe: request.stripe,

        columns: columns.clone(),
        verification: request.verification,
        exclude: &BTreeSet::new(),
        working_memory: request.working_memory.clone(),
    };
    let shards = match fetch_shards(cluster, &layout, &plan).await {
        Ok(parts) => {
            report_to_site_cache(cluster, &layout, &plan, &parts);
            reconstruct_data_shards(&cluster.coder(code), parts)?
        }
        // A digest covers an entire shard, so it cannot verify a chunk.
        Err(error)
            if error.is_range_damaged
                && plan.verification == Verification::Deferred
                && plan.chunks().count() > 1 =>
        {
            Box::pin(fetch_by_chunk(cluster, &layout, &plan)).await?
        }
        Err(error) => return Err(error),
    };
    let end = to_usize(request.range.end);
    let gather = |start: usize| {
        let range = start..end.min(start + PIECE_BYTES_MAX);
        let piece = interleave::gather(&shards, to_usize(columns.start), range);
        Bytes::from(piece.expect("the fetched columns cover the range"))
    };
    let starts = (to_usize(request.range.start)..end).step_by(PIECE_BYTES_MAX);
    Ok(starts.map(gather).collect())
}

/// Returns the data shards of `plan`. Each chunk is fetched and decoded
/// separately, so that intact chunks of different damaged shards can be combined.
pub async fn fetch_by_chunk(
    cluster: &Arc<Cluster>,
    layout: &Arc<Layout>,
    plan: &FetchPlan<'_>,
) -> Result<Vec<Bytes>, FetchError> {
    let coder = cluster.coder(plan.committed.commit.code);
    let new_buffer = |_| Vec::with_capacity(to_usize(plan.len_bytes()));
    let mut buffers: Vec<Vec<u8>> = (0..coder.code().data()).map(new_buffer).collect();
    for columns in plan.chunks() {
        let chunk_plan = FetchPlan {
            columns,
            ..plan.clone()
        };
        let parts = fetch_shards(cluster, layout, &chunk_plan).await?;
        let chunks = reconstruct_data_shards(&coder, parts)?;
        for (buffer, chunk) in buffers.iter_mut().zip(chunks) {
            buffer.extend_from_slice(&chunk);
        }
    }
    Ok(buffers.into_iter().map(Bytes::from).collect())
}

fn report_to_site_cache(
    cluster: &Cluster,
    layout: &Layout,
    plan: &FetchPlan<'_>,
    parts: &[ShardPart],
) {
    let Some(cache) = &cluster.site_cache else {
        return;
    };
    let is_remote = |part: &&ShardPart| {
        let node = layout.node_of(part.volume);
        node.is_some_and(|node| Some(&node.site) != cluster.options.site.as_ref())
    };
    let remote = parts.iter().filter(is_remote).map(|part| ShardData {
        header: part.header.clone(),
        offset_bytes: plan.columns.start,
        data: part.data.clone(),
    });
    cache.record_read(layout, &plan.committed.commit.key, remote, &cluster.memory);
}

fn align_to_chunks(range: Range<u64>, shard_bytes: u64) -> Range<u64> {
    let chunk = CHUNK_BYTES as u64;
    range.start / chunk * chunk..(range.end.div_ceil(chunk) * chunk).min(shard_bytes)
}

/// Returns the fetched range of each data shard, reconstructing those that `parts` lacks.
fn reconstruct_data_shards(
    coder: &Coder,
    parts: Vec<ShardPart>,
) -> Result<Vec<Bytes>, RequestError> {
    let mut shards: Vec<Option<Bytes>> = vec![None; coder.code().total()];
    for part in parts {
        shards[usize::from(part.shard.0)] = Some(part.data);
    }
    if shards[..coder.code().data()].contains(&None) {
        pacsvault_model::sometimes!("recovery: read decoded from parity");
    }
    coder.data_shards(&shards).map_err(|error| {
        RequestError::new(
            Class::Bug,
            ErrorCode::Internal,
            format!("cannot decode a stripe from verified shards: {error}"),
        )
    })
}

/// A shard and a volume from which to request it.
type Candidate = (ShardIndex, VolumeId);

/// Returns the current shard locations in the order in which to try them.
fn ranked_candidates(
    cluster: &Cluster,
    layout: &Layout,
    plan: &FetchPlan<'_>,
) -> VecDeque<Candidate> {
    let stripe = plan.stripe_record();

    let now = cluster.env.now();
    let avoided_site = cluster.site_to_avoid(layout);
    let rank = |index: u8| {
        let volume = stripe.placement[usize::from(index)];
        let node = layout.node_of(volume);
        let is_unavailable =
            !layout.is_available(volume) || node.is_none_or(|node| cluster.links.is_down(node.id));
        let is_impaired = node.is_some_and(|node| Some(&node.site) == avoided_site.as_ref());
        let estimate = node.map(|node| cluster.links.estimate_read(node, plan.len_bytes(), now));
        let is_slow = estimate.is_some_and(|estimate| estimate.typical >= SLOW_READ_DURATION);
        let backlog =
            estimate.map(|estimate| estimate.backlog.as_millis() / BACKLOG_STEP.as_millis());
        let is_local = node.is_some_and(|node| Some(&node.site) == cluster.options.site.as_ref());
        // Object storage charges for egress, so it comes after all disks.
        let is_billed = layout.is_object_store(volume);
        let is_reported = stripe.persisted & (1 << index) == 0;
        (
            is_unavailable,
            is_reported,
            is_impaired,
            is_billed,
            is_slow,
            !is_local,
            backlog,
            index,
        )
    };
    let total = u8::try_from(stripe.placement.len()).unwrap_or(u8::MAX);
    let is_candidate = |index: &u8| !plan.exclude.contains(&ShardIndex(*index));
    let mut order: Vec<u8> = (0..total).filter(is_candidate).collect();
    order.sort_by_cached_key(|index| rank(*index));
    order
        .into_iter()
        .map(|index| (ShardIndex(index), stripe.placement[usize::from(index)]))
        .collect()
}

/// If the site cache has shards of the stripe, adds them to `queue` and returns their node.
async fn add_cached_candidates(
    cluster: &Cluster,
    layout: &Layout,
    plan: &FetchPlan<'_>,
    queue: &mut VecDeque<Candidate>,
) -> Option<NodeId> {
    let cache = cluster.site_cache.as_ref()?;
    let in_site = cache
        .locate(layout, &plan.committed.commit, plan.stripe)
        .await?;
    let cache_node = Some(in_site.cache_node);
    in_site.rank_first(queue, |volume| {
        serving_node(layout, volume, cache_node).is_none_or(|node| cluster.links.is_down(node.id))
    });
    let total = plan.committed.commit.code.total();
    queue.retain(|(shard, _)| usize::from(shard.0) < total && !plan.exclude.contains(shard));
    cache_node
}

fn serving_node(layout: &Layout, volume: VolumeId, cache_node: Option<NodeId>) -> Option<&Node> {
    if volume == CACHE_VOLUME {
        layout.nodes.get(&cache_node?)
    } else {
        layout.node_of(volume)
    }
}

/// Returns the locations of shards before their last move. A fenced volume or a recovered node may
/// still have them.
fn former_locations(plan: &FetchPlan<'_>) -> impl Iterator<Item = Candidate> {
    let moved = plan.committed.relocations.get(&plan.stripe);
    let former = moved.into_iter().flat_map(|moved| &moved.former);
    former
        .filter(|(shard, _)| !plan.exclude.contains(shard))
        .map(|(shard, volume)| (*shard, *volume))
}

/// Fetches shards until it has `k`. Hedges slow requests and replaces failed ones.
pub async fn fetch_shards(
    cluster: &Arc<Cluster>,
    layout: &Arc<Layout>,
    plan: &FetchPlan<'_>,
) -> Result<Vec<ShardPart>, FetchError> {
    let stripe = plan.stripe_record();
    let k = plan.committed.commit.code.data();
    let mut queue = ranked_candidates(cluster, layout, plan);
    let cache_node = add_cached_candidates(cluster, layout, plan, &mut queue).await;
    let mut calls = FuturesUnordered::new();
    let mut parts: Vec<ShardPart> = Vec::with_capacity(k);
    let mut errors = ShardErrors::default();
    let started_at = cluster.env.now().0;
    let mut first_nodes = Vec::with_capacity(k);
    let mut tried_former_locations = false;
    let mut requests = ShardRequests {
        cluster,
        layout,
        plan,
        cache_node,
        relays: BTreeMap::new(),
    };
    for candidate in take_candidates(&mut queue, k) {
        if let Some(node) = serving_node(layout, candidate.1, cache_node) {
            first_nodes.push(node);
        }
        calls.extend(requests.start(candidate));
    }

    let mut hedge_timer = Some(cluster.env.sleep(hedge_delay(cluster, plan, &first_nodes)));
    {
        let debt = &mut cluster.state().hedge_debt;
        *debt = debt.saturating_sub(1);
    }
    loop {
        if parts.len() >= k {
            return Ok(parts);
        }
        let next = match hedge_timer.take() {
            None => calls.next().await,
            Some(timer) if queue.is_empty() => {
                drop(timer);
                calls.next().await
            }
            Some(timer) => match futures::future::select(calls.next(), timer).await {
                Either::Left((next, timer)) => {
                    hedge_timer = Some(timer);
                    next
                }
                Either::Right(((), _)) => {
                    let waited = cluster.env.now().0.saturating_sub(started_at);
                    if let Some(delay) = postpone_hedge(cluster, plan, &first_nodes, waited) {
                        hedge_timer = Some(cluster.env.sleep(delay));
                        continue;
                    }
                    // Request one shard more than necessary, so that the fetch does not depend on
                    // the slowest request.
                    let needed_count = (k + 1).saturating_sub(parts.len() + calls.len()).max(1);
                    for _ in 0..needed_count {
                        let position = queue.iter().position(|(_, volume)| {
                            waited >= hedge_wait_min(cluster, layout, plan, *volume)
                        });
                        if let Some(candidate) =
                            position.and_then(|position| queue.remove(position))
                        {
                            pacsvault_model::sometimes!("recovery: slow read hedged");
                            calls.extend(requests.start(candidate));
                        }
                    }
                    hedge_timer = Some(cluster.env.sleep(cluster.options.shard_hedge_delay));
                    continue;
                }
            },
        };
        match next {
            Some((shard, volume, Ok((header, data)))) => {
                // A cached shard has two locations, but counts only once.
                queue.retain(|(queued, _)| *queued != shard);
                if parts.iter().all(|part| part.shard != shard) {
                    parts.push(ShardPart {
                        shard,
                        volume,
                        header,
                        data,
                    });
                }
            }
            Some((shard, volume, Err(error))) => {
                if requests.plan_relay((shard, volume), &error) {
                    queue.push_back((shard, volume));
                }
                let is_isolated = cluster.catalog.isolation.current().is_some();
                if !is_isolated || error.code != ErrorCode::NodeUnreachable {
                    tracing::warn!(stripe = %plan.stripe, %shard, %volume, code = %error.code, reason = %error, "cannot read shard; reconstructing the data from other shards");
                }
                pacsvault_model::sometimes!("recovery: read bypassed a failed shard");
                errors
                    .causes
                    .add_error(serving_node(layout, volume, cache_node), &error);
                errors.record(
                    shard,
                    &error,
                    stripe.placement.get(usize::from(shard.0)) == Some(&volume),
                );
                let needed_count = k.saturating_sub(parts.len() + calls.len());
                for candidate in take_candidates(&mut queue, needed_count) {
                    calls.extend(requests.start(candidate));
                }
            }
            None if queue.is_empty() && tried_former_locations => {
                Box::pin(requests.search(&mut parts)).await;
                if parts.len() < k {
                    return Err(errors.into_error(plan, parts.len()));
                }
            }
            None => {
                if queue.is_empty() {
                    tried_former_locations = true;
                    let is_missing =
                        |(shard, _): &Candidate| parts.iter().all(|part| part.shard != *shard);
                    queue.extend(former_locations(plan).filter(is_missing));
                }
                let needed_count = k.saturating_sub(parts.len());
                for candidate in take_candidates(&mut queue, needed_count) {
                    calls.extend(requests.start(candidate));
                }
            }
        }
    }
}

/// Returns the time after which a fetch from `nodes` is late: twice what the slowest one is expected
/// to take. Background work is never hedged early, because its own load makes its latencies vary.
fn hedge_delay(cluster: &Cluster, plan: &FetchPlan<'_>, nodes: &[&Node]) -> Duration {
    let now = cluster.env.now();
    let default_delay = cluster.options.shard_hedge_delay;
    let delays = nodes.iter().map(|node| {
        let estimate = cluster.links.estimate_read(node, plan.len_bytes(), now);
        let delay_min = if estimate.is_reliable && !cluster.options.background {
            HEDGE_DELAY_MIN
        } else {
            default_delay
        };
        delay_min.max(2 * estimate.slow.max(estimate.backlog))
    });
    delays.max().unwrap_or(default_delay)
}

/// Returns how much longer a fetch from `nodes` must wait, or `None` if it may hedge now. The delay
/// is computed again, because concurrent reads may have shown that the latency has risen.
fn postpone_hedge(
    cluster: &Cluster,
    plan: &FetchPlan<'_>,
    nodes: &[&Node],
    waited: Duration,
) -> Option<Duration> {
    let delay = hedge_delay(cluster, plan, nodes);
    let default_delay = cluster.options.shard_hedge_delay;
    let debt = &mut cluster.state().hedge_debt;
    let due = if waited < delay {
        delay
    } else if waited >= default_delay {
        return None;
    } else if *debt <= (EARLY_HEDGES_MAX - 1) * FETCHES_PER_EARLY_HEDGE {
        *debt += FETCHES_PER_EARLY_HEDGE;
        return None;
    } else {
        default_delay
    };
    Some(due.saturating_sub(waited).max(HEDGE_POSTPONEMENT_MIN))
}

/// Returns how long a fetch must have waited before a hedged read from `volume` is likely to help.
fn hedge_wait_min(
    cluster: &Cluster,
    layout: &Layout,
    plan: &FetchPlan<'_>,
    volume: VolumeId,
) -> Duration {
    let now = cluster.env.now();
    let wait_min = if layout.is_object_store(volume) {
        BILLED_HEDGE_WAIT
    } else {
        Duration::ZERO
    };
    layout.node_of(volume).map_or(Duration::ZERO, |node| {
        let estimate = cluster.links.estimate_read(node, plan.len_bytes(), now);
        wait_min.max(estimate.typical.max(estimate.backlog) * 3 / 2)
    })
}

fn take_candidates(queue: &mut VecDeque<Candidate>, count: usize) -> Vec<Candidate> {
    queue.drain(..count.min(queue.len())).collect()
}

/// The result of one shard request, with the shard and volume that it was for.
type ShardResponse = (
    ShardIndex,
    VolumeId,
    Result<(ShardHeader, Bytes), RequestError>,
);

/// Starts the shard requests of one fetch.
struct ShardRequests<'a> {
    cluster: &'a Arc<Cluster>,
    layout: &'a Arc<Layout>,
    plan: &'a FetchPlan<'a>,
    cache_node: Option<NodeId>,
    /// The candidates that are relayed, each with its relay until the request has started.
    relays: BTreeMap<Candidate, Option<NodeId>>,
}

impl ShardRequests<'_> {
    /// Requests a shard. A node that is known to be unreachable is tried both directly and through a
    /// relay, so that the fetch does not wait for a timeout.
    fn start(&mut self, candidate: Candidate) -> Vec<BoxFuture<'static, ShardResponse>> {
        if let Some(relay) = self.relays.get_mut(&candidate).and_then(Option::take) {
            return vec![self.spawn(candidate, Some(relay))];
        }
        let mut reads = vec![self.spawn(candidate, None)];
        let owner = self.layout.node_of(candidate.1);
        if owner.is_some_and(|owner| self.cluster.links.is_down(owner.id))
            && let Some(relay) = self.choose_relay(candidate)
        {
            self.relays.insert(candidate, None);
            reads.push(self.spawn(candidate, Some(relay)));
        }
        reads
    }

    /// Returns whether a candidate that failed with `error` is worth starting again, through a relay.
    fn plan_relay(&mut self, candidate: Candidate, error: &RequestError) -> bool {
        let is_unreachable = matches!(error.code, ErrorCode::Timeout | ErrorCode::NodeUnreachable);
        let relay = self.choose_relay(candidate).filter(|_| is_unreachable);
        if relay.is_some() {
            self.relays.insert(candidate, relay);
        }
        relay.is_some()
    }

    /// Returns a node in a third site, unless the candidate has already been relayed.
    fn choose_relay(&self, candidate: Candidate) -> Option<NodeId> {
        if self.relays.contains_key(&candidate) {
            return None;
        }
        let (shard, volume) = candidate;
        Some(self.cluster.choose_relay(self.layout, shard, volume)?.id)
    }

    /// Asks every node for the shards that `parts` lacks, until it has `k`. A disk can have a copy
    /// that the catalog does not record, for example after a rewind.
    async fn search(&self, parts: &mut Vec<ShardPart>) {
        let code = self.plan.committed.commit.code;
        let mut reads = FuturesUnordered::new();
        for shard in (0..=u8::MAX).map(ShardIndex).take(code.total()) {
            if self.plan.exclude.contains(&shard) || parts.iter().any(|part| part.shard == shard) {
                continue;
            }
            let nodes = self.cluster.responsive_nodes(self.layout);
            let nodes = nodes.filter(|node| node.roles.stores_shards());
            reads.extend(nodes.map(|node| self.spawn((shard, ANY_VOLUME), Some(node.id))));
        }
        while parts.len() < code.data()
            && let Some((shard, volume, result)) = reads.next().await
        {
            if let Ok((header, data)) = result
                && parts.iter().all(|part| part.shard != shard)
            {
                pacsvault_model::sometimes!("recovery: shard found by asking every node");
                parts.push(ShardPart {
                    shard,
                    volume,
                    header,
                    data,
                });
            }
        }
    }

    fn spawn(
        &self,
        candidate: Candidate,
        via: Option<NodeId>,
    ) -> BoxFuture<'static, ShardResponse> {
        let (shard, volume) = candidate;
        let read = ShardRead {
            columns: self.plan.columns.clone(),
            verification: self.plan.verification,
            via: via.or(self.cache_node.filter(|_| volume == CACHE_VOLUME)),
            ..ShardRead::full(self.plan.committed, self.plan.stripe, shard, volume)
        };
        spawn_shard_read(self.cluster, self.layout, self.plan, read)
    }
}

/// Starts a request for one shard. The request runs as its own task, so a timeout is recorded even
/// if the stripe has already been read from other shards.
fn spawn_shard_read(
    cluster: &Arc<Cluster>,
    layout: &Arc<Layout>,
    plan: &FetchPlan<'_>,
    read: ShardRead,
) -> BoxFuture<'static, ShardResponse> {
    let shard = read.id.shard;
    let volume = read.volume;
    let (sender, receiver) = oneshot::channel();
    let task_cluster = cluster.clone();
    let layout = layout.clone();
    let working_memory = plan.working_memory.clone();
    cluster
        .env
        .spawn(Box::pin(TraceContext::current().attach(async move {
            let result = read.execute(&task_cluster, &layout).await;
            if let Err(error) = &result {
                if read.via.is_none() {
                    task_cluster.record_shard_failure(&layout, volume, error);
                } else if !read.is_relayed()
                    && matches!(error.code, ErrorCode::Timeout | ErrorCode::NodeUnreachable)
                    && let Some(node) = read.node(&layout)
                {
                    task_cluster.suspect(node, error);
                }
            }
            // The receiver is gone if the fetch finished without this shard.
            let _ = sender.send(result);
            drop(working_memory);
        })));
    let shutdown_error = |_| {
        Err(RequestError::new(
            Class::Retry,
            ErrorCode::ShuttingDown,
            "this process is shutting down; retry through another node or gateway",
        ))
    };
    Box::pin(async move { (shard, volume, receiver.await.unwrap_or_else(shutdown_error)) })
}

/// The shard errors collected while fetching one stripe.
#[derive(Default)]
struct ShardErrors {
    causes: Causes,
    /// The shards that may be intact, because their volume did not report them absent or corrupt.
    undetermined: BTreeSet<ShardIndex>,
    /// The shards whose volumes reported corrupt data or a read error.
    damaged: BTreeSet<ShardIndex>,
    record_may_be_stale: bool,
}

impl ShardErrors {
    /// Records a failed request. `is_current_location` is true if the record places the shard on
    /// the volume that failed.
    fn record(&mut self, shard: ShardIndex, error: &RequestError, is_current_location: bool) {
        self.record_may_be_stale |= is_current_location && error.class == Class::NotFound;
        if error.class == Class::Corrupt {
            self.damaged.insert(shard);
        }
        if !matches!(
            error.code,
            ErrorCode::ShardNotFound | ErrorCode::ShardCorrupt
        ) {
            self.undetermined.insert(shard);
        }
    }

    fn into_error(self, plan: &FetchPlan<'_>, fetched_count: usize) -> FetchError {
        let lacks_shards =
            fetched_count + self.undetermined.len() < plan.committed.commit.code.data();
        let next_step = if lacks_shards {
            "check the object with `pacsvault object verify`"
        } else {
            "restart those nodes or restore the links to them, and retry"
        };
        let message = format!(
            "cannot read stripe {} of {}: {} shards are required, but only {fetched_count} could \
             be read ({}); {next_step}",
            plan.stripe,
            plan.committed.commit.key,
            plan.committed.commit.code.data(),
            self.causes
        );
        FetchError {
            error: RequestError::new(Class::Retry, ErrorCode::DataUnavailable, message),
            record_may_be_stale: self.record_may_be_stale,
            lacks_shards,
            is_range_damaged: fetched_count + self.damaged.len()
                >= plan.committed.commit.code.data(),
        }
    }
}

/// A read of one shard from one volume, with the values needed to verify the response.
pub struct ShardRead {
    pub id: ShardId,
    pub volume: VolumeId,
    /// The node to ask instead of the volume's own: a relay, or the node that [`CACHE_VOLUME`] or
    /// [`ANY_VOLUME`] refers to.
    pub via: Option<NodeId>,
    /// The Merkle root of the stripe according to the catalog.
    pub root: Digest,
    /// The byte range to read within the shard.
    pub columns: Range<u64>,
    pub verification: Verification,
    pub code: Code,
    /// The stripe length according to the catalog. The Merkle proof does not cover the length in
    /// the shard header.
    pub stripe_bytes: u64,
}

impl ShardRead {
    /// Creates a read of the entire `shard` from `volume`, verified by its digest.
    pub fn full(
        committed: &CommittedVersion,
        stripe: StripeIndex,
        shard: ShardIndex,
        volume: VolumeId,
    ) -> Self {
        let stripe_record = &committed.commit.stripes[stripe.0 as usize];
        let code = committed.commit.code;
        Self {
            id: ShardId {
                write_id: committed.commit.write_id,
                stripe,
                shard,
            },
            volume,
            via: None,
            root: stripe_record.shard_root,
            columns: 0..code.shard_bytes(stripe_record.stripe_bytes),
            verification: Verification::Digest,
            code,
            stripe_bytes: stripe_record.stripe_bytes,
        }
    }

    fn node<'a>(&self, layout: &'a Layout) -> Option<&'a Node> {
        match self.via {
            Some(node) => layout.nodes.get(&node),
            None => layout.node_of(self.volume),
        }
    }

    fn is_relayed(&self) -> bool {
        self.via.is_some() && ![CACHE_VOLUME, ANY_VOLUME].contains(&self.volume)
    }

    /// Sends the request and verifies the response. The returned bytes are exactly the `columns` of
    /// the shard.
    pub async fn execute(
        &self,
        cluster: &Cluster,
        layout: &Layout,
    ) -> Result<(ShardHeader, Bytes), RequestError> {
        // The record may be newer than the layout, or may refer to a volume that has been removed.
        let node = self.node(layout).ok_or_else(|| {
            let message = format!(
                "volume {} is not in cluster layout version {}",
                self.volume, layout.version
            );
            RequestError::new(Class::NotFound, ErrorCode::UnknownVolume, message)
        })?;
        let needs_permit = self.is_relayed() && !node.roles.stores_shards();
        let permit = needs_permit.then(|| cluster.signer.sign_relay_permit(self.id));
        let get = GetShard {
            volume: self.volume,
            id: self.id,
            offset_bytes: self.columns.start,
            len_bytes: self.columns.end - self.columns.start,
            background: cluster.options.background,
            relay: self.is_relayed(),
            permit: permit.unwrap_or_default().into(),
        };
        let len_bytes = get.len_bytes;
        let target = rpc_target(node);
        let call = cluster
            .peer
            .invoke(&target, get, cluster.options.shard_deadline);
        // The duration of a relayed read says nothing about the link to the relay.
        if self.is_relayed() {
            let shard = call.await?;
            pacsvault_model::sometimes!("recovery: shard read through a third site");
            return self.verify(*shard);
        }
        let shard = cluster
            .links
            .measure(
                cluster.env.as_ref(),
                node,
                Direction::Receive,
                len_bytes,
                call,
            )
            .await?;
        self.verify(*shard)
    }

    fn verify(&self, shard: ShardData) -> Result<(ShardHeader, Bytes), RequestError> {
        let ShardData {
            header,
            offset_bytes,
            data,
        } = shard.trimmed(self.columns.start, self.columns.end - self.columns.start);
        let corrupt_error = |problem: &str| {
            let message = format!(
                "volume {} returned {problem} for shard {}",
                self.volume, self.id
            );
            RequestError::new(Class::Corrupt, ErrorCode::ShardCorrupt, message)
        };
        if header.id != self.id
            || header.code != self.code
            || header.stripe_bytes != self.stripe_bytes
        {
            return Err(corrupt_error("a different shard"));
        }
        if !header_matches_root(&header, &self.root) {
            return Err(corrupt_error(
                "a header that does not match the Merkle root in the catalog",
            ));
        }
        let shard_bytes = self.code.shard_bytes(self.stripe_bytes);
        if offset_bytes != self.columns.start
            || data.len() as u64 != self.columns.end - self.columns.start
        {
            return Err(corrupt_error("the wrong byte range"));
        }
        let is_full_shard = offset_bytes == 0 && data.len() as u64 == shard_bytes;
        let is_valid = if is_full_shard {
            self.verification == Verification::Deferred || Digest::of(&data) == header.digest
        } else if self.columns != align_to_chunks(self.columns.clone(), shard_bytes) {
            // Only the volume can check the checksums of partial chunks.
            self.verification == Verification::Deferred
        } else {
            let first_chunk = to_usize(offset_bytes) / CHUNK_BYTES;
            checksum::verify_chunks(&data, first_chunk, &header.chunk_crcs).is_ok()
        };
        if is_valid {
            Ok((header, data))
        } else {
            Err(corrupt_error("corrupt data"))
        }
    }
}

fn header_matches_root(header: &ShardHeader, root: &Digest) -> bool {
    merkle::verify(
        *root,
        header.digest,
        header.id.shard,
        header.code.total(),
        &header.merkle_path,
    )
}
