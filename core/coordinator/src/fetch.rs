//! One stripe on its way to a reader: which shards to ask for, in which order, what to do when one is slow or bad.
//!
//! **Invariants.** The header of every shard leads to the root in the catalog. With [`Proof::Digest`] its bytes do, too. With
//! [`Proof::Caller`] **they are not proven here**: nothing of them may be used before the caller has. `k` shards (or the data shards
//! wanted) end the fetch. It fails only when neither the present holders of `k` shards nor, asked last, those before the last move
//! gave them. Calls that were not waited for run on until they end, so that slow and silent nodes are known the next time; each holds
//! the fetch's working memory.

use std::{
    collections::{BTreeSet, VecDeque},
    ops::Range,
    sync::Arc,
};

use bytes::Bytes;
use futures::{StreamExt, channel::oneshot, future::Either, stream::FuturesUnordered};
use pacsvault_model::{
    catalog::{CommittedVersion, StripeRecord},
    checksum,
    codec::Coder,
    ids::{Digest, ShardIndex, StripeIndex, VolumeId},
    layout::{Layout, profile::Code},
    limits::CHUNK_BYTES,
    merkle,
    shard::{ShardHeader, ShardId},
};
use pacsvault_ports::{
    BoxFuture,
    peer::{Class, ErrorCode, GetShard, PeerExt, RequestError, ShardData},
    trail::Trail,
};

use crate::{cluster::Cluster, cluster_state::target_of, memory::ReadHold};

/// What shows that a shard has the right bytes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Proof {
    /// Its digest, which also tells whom to read around. All of the shard is fetched for that.
    Digest,
    /// What the caller makes of it: frames whose tags fit, or other shards that lead to the root.
    Caller,
}

/// What is wanted of one stripe.
pub struct Wanted<'a> {
    pub sealed: &'a CommittedVersion,
    pub stripe: StripeIndex,
    /// Content bytes within the stripe.
    pub range: Range<u64>,
    pub proof: Proof,
    /// Memory besides the content's, kept by every call until it ends.
    pub work: Arc<ReadHold>,
}

/// Which shards, and how much of each, would do: all of `data`, or any `k`.
pub struct Goal<'a> {
    pub sealed: &'a CommittedVersion,
    pub stripe: StripeIndex,
    /// Data shards; all `k` of them when none is better than any other shard.
    pub data: Vec<u8>,
    /// Bytes of each shard: the same of all.
    pub columns: Range<u64>,
    pub proof: Proof,
    /// Shards not to be asked for.
    pub exclude: &'a BTreeSet<ShardIndex>,
    /// Memory kept by every call until it ends.
    pub work: Arc<ReadHold>,
}

impl Goal<'_> {
    fn seal(&self) -> &StripeRecord {
        &self.sealed.commit.stripes[self.stripe.0 as usize]
    }
}

/// Part of a shard, `columns` of it, aligned to chunks (except at the shard's end).
pub struct Part {
    pub shard: ShardIndex,
    pub header: ShardHeader,
    pub data: Bytes,
}

/// What is fetched for a range of a stripe's content.
pub struct Span {
    /// Data shards that hold the range.
    pub shards: Range<u64>,
    /// Bytes of each: the range itself with whole chunks around it, or all when it goes over several shards or needs their digests.
    pub columns: Range<u64>,
}

impl Span {
    /// For `range`, which is not empty, of a stripe whose shards have `shard_bytes`.
    pub fn of(range: &Range<u64>, shard_bytes: u64, proof: Proof) -> Self {
        let (first, last) = (range.start / shard_bytes, (range.end - 1) / shard_bytes);
        let columns = if first == last && proof == Proof::Caller {
            aligned(range.start - first * shard_bytes..range.end - first * shard_bytes, shard_bytes)
        } else {
            0..shard_bytes
        };
        Self { shards: first..last + 1, columns }
    }
}

/// A stripe could not be read.
pub struct Unread {
    pub fault: RequestError,
    /// A volume does not hold what the record says, so the record may be out of date.
    pub outdated: bool,
}

impl From<RequestError> for Unread {
    fn from(fault: RequestError) -> Self {
        Self { fault, outdated: false }
    }
}

/// Fetches `wanted.range` of the stripe's content, in order.
pub async fn fetch(cluster: &Arc<Cluster>, wanted: &Wanted<'_>) -> Result<Vec<Bytes>, Unread> {
    let code = wanted.sealed.commit.code;
    let stripe = &wanted.sealed.commit.stripes[wanted.stripe.0 as usize];
    if wanted.range.is_empty() {
        return Ok(Vec::new());
    }
    let shard_bytes = code.shard_bytes(stripe.stripe_bytes);
    let Span { shards, columns } = Span::of(&wanted.range, shard_bytes, wanted.proof);
    let layout = cluster.layout().await?;
    let goal = Goal {
        sealed: wanted.sealed,
        stripe: wanted.stripe,
        data: (0..code.data_u8()).filter(|index| shards.contains(&u64::from(*index))).collect(),
        columns: columns.clone(),
        proof: wanted.proof,
        exclude: &BTreeSet::new(),
        work: wanted.work.clone(),
    };
    let parts = gather(cluster, &layout, &goal).await?;
    let data = restore(&cluster.coder(code), parts, &goal.data)?;
    let mut pieces = Vec::with_capacity(data.len());
    for (index, bytes) in data {
        let starts = u64::from(index) * shard_bytes + columns.start;
        let from = wanted.range.start.max(starts) - starts;
        let to = wanted.range.end.min(starts + bytes.len() as u64).saturating_sub(starts);
        if from < to {
            pieces.push(bytes.slice(to_usize(from)..to_usize(to)));
        }
    }
    Ok(pieces)
}

fn to_usize(value: u64) -> usize {
    usize::try_from(value).expect("a position inside a shard held in memory fits")
}

fn aligned(range: Range<u64>, shard_bytes: u64) -> Range<u64> {
    let chunk = CHUNK_BYTES as u64;
    range.start / chunk * chunk..(range.end.div_ceil(chunk) * chunk).min(shard_bytes)
}

/// The wanted data shards (their `columns`), rebuilt where they are missing.
fn restore(coder: &Coder, parts: Vec<Part>, wanted: &[u8]) -> Result<Vec<(u8, Bytes)>, RequestError> {
    let mut shards: Vec<Option<Bytes>> = vec![None; coder.code().total()];
    for part in parts {
        shards[usize::from(part.shard.0)] = Some(part.data);
    }
    let lost: Vec<ShardIndex> =
        wanted.iter().filter(|index| shards[usize::from(**index)].is_none()).map(|index| ShardIndex(*index)).collect();
    if !lost.is_empty() {
        pacsvault_model::sometimes!("recovery: read decoded from parity");
        let rebuilt = coder.rebuild(&shards, &lost).map_err(|error| {
            RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                format!("cannot decode a stripe from verified shards: {error}"),
            )
        })?;
        for (index, data) in lost.iter().zip(rebuilt) {
            shards[usize::from(index.0)] = Some(data);
        }
    }
    let take = |index: &u8| shards[usize::from(*index)].clone().map(|data| (*index, data));
    Ok(wanted.iter().filter_map(take).collect())
}

/// Whom to ask for which shard.
type Candidate = (ShardIndex, VolumeId);

/// Present holders in the order in which to ask them.
fn candidates(cluster: &Cluster, layout: &Layout, goal: &Goal<'_>) -> VecDeque<Candidate> {
    let stripe = goal.seal();
    let whole = goal.data.len() == goal.sealed.commit.code.data();
    let suspects = cluster.suspects();
    let rank = |index: u8| {
        let volume = stripe.placement[usize::from(index)];
        let node = layout.node_of(volume);
        let away = !layout.counts(volume) || node.is_none_or(|node| suspects.contains(&node.id));
        let near = node.is_some_and(|node| Some(&node.site) == cluster.options.site.as_ref());
        let is_wanted = goal.data.contains(&index);
        // A part of one shard is cheapest from that shard; a whole stripe from wherever is near.
        if whole { (away, !near, !is_wanted, index) } else { (away, !is_wanted, !near, index) }
    };
    let total = u8::try_from(stripe.placement.len()).unwrap_or(u8::MAX);
    let asked = |index: &u8| stripe.persisted & (1 << index) != 0 && !goal.exclude.contains(&ShardIndex(*index));
    let mut order: Vec<u8> = (0..total).filter(asked).collect();
    order.sort_by_key(|index| rank(*index));
    order.into_iter().map(|index| (ShardIndex(index), stripe.placement[usize::from(index)])).collect()
}

/// Who held the shards before they were moved, and may hold them still: a disk that was fenced, or a node that came back.
fn former_holders(goal: &Goal<'_>) -> impl Iterator<Item = Candidate> {
    let moved = goal.sealed.moved.get(&goal.stripe);
    let former = moved.into_iter().flat_map(|moved| &moved.former);
    former.filter(|(shard, _)| !goal.exclude.contains(shard)).map(|(shard, volume)| (*shard, *volume))
}

/// Fetches until all of `goal.data` or any `k` parts are here. Slow ones are hedged, bad ones replaced.
pub async fn gather(cluster: &Arc<Cluster>, layout: &Arc<Layout>, goal: &Goal<'_>) -> Result<Vec<Part>, Unread> {
    let (stripe, k) = (goal.seal(), goal.sealed.commit.code.data());
    let mut queue = candidates(cluster, layout, goal);
    let mut calls = FuturesUnordered::new();
    let mut parts: Vec<Part> = Vec::with_capacity(k);
    let mut faults = Faults::default();
    let mut delay = cluster.options.hedge_after;
    let mut asked_former = false;
    let ask = |candidate: Candidate| begin(cluster, layout, goal, candidate);
    // When a wanted part lies on a volume that is away, only `k` parts can end the fetch.
    let direct = queue.iter().take(goal.data.len()).all(|(shard, _)| goal.data.contains(&shard.0));
    for shard in take(&mut queue, if direct { goal.data.len() } else { k }) {
        if let Some(node) = layout.node_of(shard.1) {
            delay = delay.min(cluster.hedge_delay(node.id));
        }
        calls.push(ask(shard));
    }
    // Once one wanted part fails or is slow, only `k` parts can end the fetch.
    let mut hedge = Some(cluster.env.sleep(delay));
    loop {
        let enough = parts.len() >= k || goal.data.iter().all(|index| parts.iter().any(|part| part.shard.0 == *index));
        if enough {
            return Ok(parts);
        }
        let next = match hedge.take() {
            None => calls.next().await,
            Some(pause) if queue.is_empty() => {
                drop(pause);
                calls.next().await
            }
            Some(pause) => match futures::future::select(calls.next(), pause).await {
                Either::Left((next, pause)) => {
                    hedge = Some(pause);
                    next
                }
                Either::Right(((), _)) => {
                    pacsvault_model::sometimes!("recovery: slow read hedged");
                    // One more than would do if all answered: the slowest is written off.
                    let missing = (k + 1).saturating_sub(parts.len() + calls.len()).max(1);
                    for shard in take(&mut queue, missing) {
                        calls.push(ask(shard));
                    }
                    hedge = Some(cluster.env.sleep(cluster.options.hedge_after));
                    continue;
                }
            },
        };
        match next {
            Some((shard, _, Ok((header, data)))) => parts.push(Part { shard, header, data }),
            Some((shard, volume, Err(fault))) => {
                tracing::warn!(stripe = %goal.stripe, %shard, %volume, code = %fault.code, reason = %fault, "cannot read shard; reconstructing the data from other shards");
                pacsvault_model::sometimes!("recovery: read went around a shard that failed");
                faults.note(shard, &fault, stripe.placement.get(usize::from(shard.0)) == Some(&volume));
                let missing = k.saturating_sub(parts.len() + calls.len());
                for shard in take(&mut queue, missing) {
                    calls.push(ask(shard));
                }
            }
            None if queue.is_empty() && asked_former => return Err(faults.end(goal, parts.len())),
            None => {
                if queue.is_empty() {
                    asked_former = true;
                    let lacks = |(shard, _): &Candidate| parts.iter().all(|part| part.shard != *shard);
                    queue.extend(former_holders(goal).filter(lacks));
                }
                let missing = k.saturating_sub(parts.len());
                for shard in take(&mut queue, missing) {
                    calls.push(ask(shard));
                }
            }
        }
    }
}

fn take(queue: &mut VecDeque<Candidate>, count: usize) -> Vec<Candidate> {
    queue.drain(..count.min(queue.len())).collect()
}

/// What became of one question: which shard, which volume, and its header and bytes.
type Answer = (ShardIndex, VolumeId, Result<(ShardHeader, Bytes), RequestError>);

/// Asks for one shard. The call runs on by itself, so that a volume that times out is noticed although the stripe was
/// long read without it.
fn begin(
    cluster: &Arc<Cluster>,
    layout: &Arc<Layout>,
    goal: &Goal<'_>,
    (shard, volume): Candidate,
) -> BoxFuture<'static, Answer> {
    let whole = Question::whole(goal.sealed, goal.stripe, shard, volume);
    let question = Question { columns: goal.columns.clone(), proof: goal.proof, ..whole };
    let (done, answer) = oneshot::channel();
    let (task_cluster, layout, work) = (cluster.clone(), layout.clone(), goal.work.clone());
    cluster.env.spawn(Box::pin(Trail::current().follow(async move {
        let result = question.ask(&task_cluster, &layout).await;
        if let Err(fault) = &result {
            task_cluster.note_failure(&layout, volume, fault);
        }
        // The fetch may have ended without this one.
        let _ = done.send(result);
        drop(work);
    })));
    let stopping = |_| {
        Err(RequestError::new(
            Class::Retry,
            ErrorCode::ShuttingDown,
            "this process is shutting down; retry through another node or gateway",
        ))
    };
    Box::pin(async move { (shard, volume, answer.await.unwrap_or_else(stopping)) })
}

/// What went wrong with one stripe.
#[derive(Default)]
struct Faults {
    told: Vec<String>,
    outdated: bool,
}

impl Faults {
    /// `named`: the record names the volume that was asked.
    fn note(&mut self, shard: ShardIndex, fault: &RequestError, named: bool) {
        self.outdated |= named && fault.class == Class::NotFound;
        self.told.push(format!("shard {shard}: {fault}"));
    }

    fn end(self, goal: &Goal<'_>, have: usize) -> Unread {
        let text = format!(
            "cannot read stripe {} of {}: {} shards are required, but only {have} could be read ({}); if the other \
             shards are on nodes that are down, restart those nodes and retry",
            goal.stripe,
            goal.sealed.commit.key,
            goal.sealed.commit.code.data(),
            self.told.join("; ")
        );
        Unread { fault: RequestError::new(Class::Retry, ErrorCode::DataUnavailable, text), outdated: self.outdated }
    }
}

/// One question to one volume, and the proof of its answer.
pub struct Question {
    pub id: ShardId,
    pub volume: VolumeId,
    pub root: Digest,
    pub columns: Range<u64>,
    pub proof: Proof,
    pub code: Code,
    /// As the catalog has it: what a header says of it is not covered by the proof.
    pub stripe_bytes: u64,
}

impl Question {
    /// All of `shard`, asked of `volume`.
    pub fn whole(sealed: &CommittedVersion, stripe: StripeIndex, shard: ShardIndex, volume: VolumeId) -> Self {
        let seal = &sealed.commit.stripes[stripe.0 as usize];
        let code = sealed.commit.code;
        Self {
            id: ShardId { instance: sealed.commit.write_id, stripe, shard },
            volume,
            root: seal.shard_root,
            columns: 0..code.shard_bytes(seal.stripe_bytes),
            proof: Proof::Digest,
            code,
            stripe_bytes: seal.stripe_bytes,
        }
    }

    /// Asks and proves. The bytes are exactly `columns` of the shard.
    pub async fn ask(&self, cluster: &Cluster, layout: &Layout) -> Result<(ShardHeader, Bytes), RequestError> {
        // The record may be newer than the layout, or name what was removed since.
        let node = layout.node_of(self.volume).ok_or_else(|| {
            let text = format!("volume {} is not in cluster layout version {}", self.volume, layout.version);
            RequestError::new(Class::NotFound, ErrorCode::UnknownVolume, text)
        })?;
        let get = GetShard {
            volume: self.volume,
            id: self.id,
            offset_bytes: self.columns.start,
            len_bytes: self.columns.end - self.columns.start,
            background: cluster.options.background,
        };
        let began = cluster.env.now();
        let shard = cluster.peer.ask(&target_of(node), get, cluster.options.shard_deadline).await?;
        cluster.note_latency(node.id, cluster.env.now().0.saturating_sub(began.0));
        self.prove(*shard)
    }

    fn prove(&self, shard: ShardData) -> Result<(ShardHeader, Bytes), RequestError> {
        let ShardData { header, offset_bytes, data } = shard;
        let wrong = |what: &str| {
            let text = format!("volume {} returned {what} for shard {}", self.volume, self.id);
            RequestError::new(Class::Corrupt, ErrorCode::ShardCorrupt, text)
        };
        if header.id != self.id || header.code != self.code || header.stripe_bytes != self.stripe_bytes {
            return Err(wrong("a different shard"));
        }
        if !proven_header(&header, &self.root) {
            return Err(wrong("a header that does not match the Merkle root in the catalog"));
        }
        let shard_bytes = self.code.shard_bytes(self.stripe_bytes);
        if offset_bytes != self.columns.start || data.len() as u64 != self.columns.end - self.columns.start {
            return Err(wrong("the wrong byte range"));
        }
        let whole = offset_bytes == 0 && data.len() as u64 == shard_bytes;
        let proven = if whole {
            self.proof == Proof::Caller || Digest::of(&data) == header.digest
        } else {
            let first_chunk = to_usize(offset_bytes) / CHUNK_BYTES;
            checksum::verify_chunks(&data, first_chunk, &header.chunk_crcs).is_ok()
        };
        if proven { Ok((header, data)) } else { Err(wrong("corrupt data")) }
    }
}

fn proven_header(header: &ShardHeader, root: &Digest) -> bool {
    merkle::verify(*root, header.digest, header.id.shard, header.code.total(), &header.merkle_path)
}
