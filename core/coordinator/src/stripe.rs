//! One stripe on its way to the volumes: encode, prove, place, send, and place again what failed.
//!
//! **Invariants.** A [`StripeRecord`] is returned only when the shards that volumes called durable survive at least the
//! required contract by `survives` on the layout used; a shard bit is set only for a [`DurableShard`] of that very volume.
//! Where a strict demand cannot be met nothing is sent: what was sent would be orphans on volumes that lack room already.
//! Every call is judged and holds the stripe's memory until it ended, also when nobody waits for it any more.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, channel::oneshot, future::Either, stream::FuturesUnordered};
use pacsvault_model::{
    catalog::StripeRecord,
    codec::Coder,
    encryption::Salt,
    ids::{Digest, ShardIndex, StripeIndex, VolumeId, WriteId},
    layout::{
        Layout, Profile,
        placement::{self, Placer},
        survival::{Held, survives},
    },
    shard::{DurableShard, Label, ShardHeader, headers_of},
};
use pacsvault_ports::{
    BoxFuture,
    peer::{Class, ErrorCode, PeerExt, PutShard, RequestError},
    trail::Trail,
};

use crate::{cluster::Cluster, cluster_state::target_of, memory::WriteHold};

/// Rounds of placing again before a stripe is given up: each round excludes at least one more volume.
const ROUNDS_MAX: usize = 6;
/// Reasons of refusal that a writer is told.
const REASONS_MAX: usize = 3;

/// A stripe ready to be sent.
pub struct Prepared {
    /// As encrypted.
    pub stripe_bytes: u64,
    pub salt: Salt,
    pub root: Digest,
    pub shards: Vec<(ShardHeader, Bytes)>,
}

/// Codes one stripe, which is encrypted, and computes every digest, checksum and proof. Pure and CPU-bound.
pub fn prepare(
    coder: &Coder,
    instance: WriteId,
    stripe: StripeIndex,
    label: &Label,
    content: Bytes,
) -> Result<Prepared, RequestError> {
    let stripe_bytes = content.len() as u64;
    let code = coder.code();
    let bug = |why: String| RequestError::new(Class::Bug, ErrorCode::Internal, why);
    let shards = coder.encode(content).map_err(|error| bug(format!("cannot encode stripe {stripe}: {error}")))?;
    let (root, headers) = headers_of(instance, stripe, code, stripe_bytes, &label.encode(), &shards);
    Ok(Prepared { stripe_bytes, salt: label.salt, root, shards: headers.into_iter().zip(shards).collect() })
}

/// How strong the result must be.
pub struct Demand<'a> {
    pub profile: &'a Profile,
    pub strict: bool,
}

/// A stripe on its volumes.
#[derive(PartialEq, Eq)]
pub struct Written {
    pub stripe: StripeRecord,
    /// In which [`DurableShard::epoch`] each shard became durable; 0 where it did not.
    pub epochs: Vec<u64>,
}

struct Sending {
    homes: Vec<VolumeId>,
    durable: Vec<bool>,
    epochs: Vec<u64>,
    /// Why volumes refused: the first few different reasons, for the writer.
    reasons: Vec<String>,
}

impl Sending {
    fn note(&mut self, fault: &RequestError) {
        let reason = format!("{}: {fault}", fault.code);
        if self.reasons.len() < REASONS_MAX && !self.reasons.contains(&reason) {
            self.reasons.push(reason);
        }
    }

    fn held(&self) -> Vec<Held> {
        let pairs = self.homes.iter().zip(&self.durable).zip(0_u8..);
        let durable = pairs.filter(|((_, durable), _)| **durable);
        durable.map(|((volume, _), index)| Held { shard: ShardIndex(index), volume: *volume }).collect()
    }

    fn missing(&self) -> Vec<ShardIndex> {
        self.durable.iter().zip(0_u8..).filter(|(durable, _)| !**durable).map(|(_, index)| ShardIndex(index)).collect()
    }

    fn seal(&self, prepared: &Prepared) -> StripeRecord {
        let bits = self.durable.iter().enumerate().filter(|(_, durable)| **durable);
        StripeRecord {
            stripe_bytes: prepared.stripe_bytes,
            salt: prepared.salt,
            shard_root: prepared.root,
            placement: self.homes.clone(),
            persisted: bits.fold(0_u32, |set, (index, _)| set | 1 << index),
        }
    }
}

/// Sends all shards and returns once the persisted set meets the demand. Calls still under way then keep `memory`.
/// `placed` is told at once what the stripe is if all goes well.
pub async fn persist(
    cluster: &Arc<Cluster>,
    prepared: Prepared,
    demand: &Demand<'_>,
    memory: &Arc<WriteHold>,
    placed: oneshot::Sender<StripeRecord>,
) -> Result<Written, RequestError> {
    let profile = demand.profile;
    let id = prepared.shards[0].0.id;
    let mut layout = cluster.layout().await?;
    let mut avoid = cluster.avoided(&layout);
    let mut placer = cluster.placer(&layout, profile, &avoid);
    if !demand.strict && placer.as_ref().is_ok_and(|placer| placer.degraded()) {
        // The cached layout may be from a bad day that is over.
        layout = cluster.recent_layout().await?;
        avoid = cluster.avoided(&layout);
        placer = cluster.placer(&layout, profile, &avoid);
        if placer.as_ref().is_ok_and(|placer| !placer.degraded()) {
            pacsvault_model::sometimes!("recovery: write placed in full by a recent layout");
        }
    }
    if demand.strict && !placer.as_ref().is_ok_and(|placer| !placer.degraded()) {
        // The cached layout may be from before volumes came back.
        layout = cluster.true_layout().await?;
        avoid = cluster.avoided(&layout);
        placer = cluster.placer(&layout, profile, &avoid);
        if let Ok(degraded) = placer.as_ref()
            && degraded.degraded()
        {
            pacsvault_model::sometimes!("recovery: strict write refused before anything was sent");
            return Err(too_weak(profile, degraded));
        }
    }
    let homes = match placer {
        Ok(placer) => placer.place(id.instance, id.stripe),
        // Everything may only be suspected: ask for the truth once, and then trust the layout alone.
        Err(_) => {
            layout = cluster.true_layout().await?;
            avoid.clear();
            placement::place(&layout, profile, id.instance, id.stripe, &avoid).map_err(|error| {
                RequestError::new(
                    Class::Retry,
                    ErrorCode::NoWritableVolumes,
                    format!("cannot place a stripe with profile {}: {error}", profile.name),
                )
            })?
        }
    };
    let mut sending =
        Sending { durable: vec![false; homes.len()], epochs: vec![0; homes.len()], homes, reasons: Vec::new() };
    // Most writes do not ask.
    let _ = placed.send(StripeRecord { persisted: u32::MAX >> (32 - sending.homes.len()), ..sending.seal(&prepared) });
    let mut wanted = sending.missing();
    for round in 0..ROUNDS_MAX {
        let calls = wanted.iter().map(|shard| call(cluster, &layout, &prepared, &sending, *shard, memory)).collect();
        let failures = collect(cluster, &layout, &mut sending, profile, calls).await;
        if failures.is_empty() || meets(&sending, profile, &layout) {
            break;
        }
        pacsvault_model::sometimes!("recovery: shards of a write placed again");
        tracing::debug!(stripe = %id.stripe, round, failed = failures.len(), "some shard writes failed; retrying on other volumes");
        avoid.extend(failures);
        avoid.extend(cluster.avoided(&layout));
        let Ok(moves) = placement::replace(&layout, profile, id.instance, id.stripe, &sending.held(), &avoid) else {
            break;
        };
        wanted = moves.iter().map(|(shard, _)| *shard).collect();
        for (shard, volume) in moves {
            sending.homes[usize::from(shard.0)] = volume;
        }
        if wanted.is_empty() {
            break;
        }
    }
    judge(&sending, demand, &layout)?;
    Ok(Written { stripe: sending.seal(&prepared), epochs: sending.epochs })
}

/// Refuses a strict write before anything of it was sent.
pub fn too_weak(profile: &Profile, placer: &Placer) -> RequestError {
    let claims: Vec<String> = placer.claims().iter().map(ToString::to_string).collect();
    let text = format!(
        "cannot meet the durability target: the writable volumes can tolerate {}, but profile {} must tolerate the \
         loss of {}; no data was sent; check `pacsvault status` and retry when more volumes are writable",
        if claims.is_empty() { "no failures".to_owned() } else { format!("the loss of {}", claims.join("; ")) },
        profile.name,
        profile.durability_target,
    );
    RequestError::new(Class::Retry, ErrorCode::InsufficientRedundancy, text)
}

fn meets(sending: &Sending, profile: &Profile, layout: &Layout) -> bool {
    survives(&sending.held(), profile.code.data(), &profile.durability_target, layout).is_ok()
}

/// The last word before a seal is proposed: at least the floor, or the whole contract when strict.
fn judge(sending: &Sending, demand: &Demand<'_>, layout: &Layout) -> Result<(), RequestError> {
    let profile = demand.profile;
    let (least, word) = if demand.strict {
        (&profile.durability_target, "durability target")
    } else {
        (&profile.minimum_durability, "minimum durability")
    };
    survives(&sending.held(), profile.code.data(), least, layout).map_err(|breaks| {
        let reasons =
            if sending.reasons.is_empty() { String::new() } else { format!(" ({})", sending.reasons.join("; ")) };
        let text = format!(
            "too few shards were stored to meet the {word} of profile {} ({least}): {breaks}{reasons}; the write was \
             not acknowledged; check `pacsvault status` and retry when more volumes are writable",
            profile.name
        );
        RequestError::new(Class::Retry, ErrorCode::InsufficientRedundancy, text)
    })
}

/// The answer of one volume: which shard, which volume, and what it said; nothing when this process is stopping.
type Answer = (usize, VolumeId, Result<Result<DurableShard, RequestError>, oneshot::Canceled>);

/// Begins to send one shard to its home. The call runs on by itself, so that a volume that times out is noticed although
/// the stripe was long sealed without it.
fn call(
    cluster: &Arc<Cluster>,
    layout: &Arc<Layout>,
    prepared: &Prepared,
    sending: &Sending,
    shard: ShardIndex,
    memory: &Arc<WriteHold>,
) -> BoxFuture<'static, Answer> {
    let index = usize::from(shard.0);
    let (header, data) = prepared.shards[index].clone();
    let volume = sending.homes[index];
    let (done, answer) = oneshot::channel();
    let (task_cluster, layout, memory) = (cluster.clone(), layout.clone(), memory.clone());
    cluster.env.spawn(Box::pin(Trail::current().follow(async move {
        let result = put_shard(&task_cluster, &layout, volume, header, data).await;
        if let Err(fault) = &result {
            task_cluster.note_failure(&layout, volume, fault);
        }
        drop(memory);
        // The upload may be gone by now; the shard is then an orphan for the sweeper.
        let _ = done.send(result);
    })));
    Box::pin(async move { (index, volume, answer.await) })
}

/// Awaits the answers. Returns the volumes that failed. Comes back early when the contract is met and the rest did not
/// arrive within the grace; the stragglers go on in the background and count as missing.
async fn collect(
    cluster: &Arc<Cluster>,
    layout: &Arc<Layout>,
    sending: &mut Sending,
    profile: &Profile,
    mut calls: FuturesUnordered<BoxFuture<'static, Answer>>,
) -> Vec<VolumeId> {
    let mut failures = Vec::new();
    let mut grace = None;
    while !calls.is_empty() {
        let next = match grace.take() {
            None => calls.next().await,
            Some(pause) => match futures::future::select(calls.next(), pause).await {
                Either::Left((next, pause)) => {
                    grace = Some(pause);
                    next
                }
                Either::Right(_) => {
                    pacsvault_model::sometimes!("recovery: write sealed without its stragglers");
                    break;
                }
            },
        };
        let Some((index, volume, answer)) = next else { break };
        match answer {
            Ok(Ok(durable)) => (sending.durable[index], sending.epochs[index]) = (true, durable.epoch),
            Ok(Err(fault)) => {
                sending.note(&fault);
                failures.push(volume);
            }
            Err(_) => failures.push(volume),
        }
        if grace.is_none() && !calls.is_empty() && meets(sending, profile, layout) {
            grace = Some(cluster.env.sleep(cluster.options.straggler_grace));
        }
    }
    failures
}

/// Sends one shard; the answer is the volume's own word that this very shard is durable.
async fn put_shard(
    cluster: &Cluster,
    layout: &Layout,
    volume: VolumeId,
    header: ShardHeader,
    data: Bytes,
) -> Result<DurableShard, RequestError> {
    let node = layout.node_of(volume).ok_or_else(|| {
        RequestError::new(
            Class::Bug,
            ErrorCode::Internal,
            format!("volume {volume} does not belong to any node in the cluster layout"),
        )
    })?;
    let (expected, began) = ((header.id, volume, header.digest), cluster.env.now().0);
    let put = Box::new(PutShard { volume, header, data, repair: false });
    let durable = cluster.peer.ask(&target_of(node), put, cluster.options.shard_deadline).await?;
    if (durable.id, durable.volume, durable.digest) == expected {
        let mut known = cluster.known();
        known.epochs.insert(volume, durable.epoch);
        known.distances.answered(node.id, cluster.env.now().0.saturating_sub(began));
        return Ok(durable);
    }
    Err(RequestError::new(
        Class::Corrupt,
        ErrorCode::ShardCorrupt,
        format!("node {} acknowledged a different shard than the one that was sent", node.name),
    ))
}
