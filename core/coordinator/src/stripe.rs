//! Writes one stripe. This module encodes the stripe, places and sends its shards, and retries
//! failed shards on other volumes.
//!
//! # Invariants
//!
//! - A [`StripeRecord`] is returned only if its durable shards meet the required durability, as
//!   computed by `survives` on the layout that was used.
//! - A shard is marked as persisted only after its volume has returned a matching [`DurableShard`].
//! - If the placement for a strict write cannot meet the durability target, nothing is sent.
//!   Otherwise the shards would become orphans on volumes that may already be short of space.
//! - Until the durability target is met, a write waits for every shard that is making progress. A
//!   slow link therefore delays a write but does not reduce its durability, unless the link is
//!   known to be impaired. Its site is then left out if the write can succeed without it.
//! - Every shard request runs to completion, even if its result is no longer needed. It keeps the
//!   stripe's memory reserved until then, and a failure is recorded.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{
    StreamExt,
    channel::oneshot,
    future::{Either, join},
    stream::FuturesUnordered,
};
use pacsvault_model::{
    catalog::StripeRecord,
    codec::Coder,
    encryption::Salt,
    ids::{Digest, NodeId, ShardIndex, SiteName, StripeIndex, VolumeId, WriteId},
    interleave::interleave,
    layout::{
        DurabilityTarget, Layout, Profile,
        placement::{self, Placer},
        survival::{PlacedShard, survives},
    },
    shard::{DurableShard, Label, ShardHeader, build_headers},
};
use pacsvault_ports::{
    BoxFuture,
    env::timeout,
    links::Direction,
    peer::{Class, ErrorCode, PeerExt, PutShard, RequestError},
    trace_context::TraceContext,
};

use crate::{
    causes::Causes, cluster::Cluster, cluster_state::rpc_target, memory::WriteReservation,
};

/// The maximum number of placement rounds per stripe. Each round excludes at least one more volume.
const ROUNDS_MAX: usize = 6;
/// How long a write that cannot be placed waits for a newer layout. In a site that is cut off, none
/// will arrive.
const LAYOUT_TIMEOUT: Duration = Duration::from_secs(3);

/// A stripe ready to be sent.
pub struct EncodedStripe {
    /// The size of the encrypted stripe.
    pub stripe_bytes: u64,
    pub salt: Salt,
    pub root: Digest,
    pub shards: Vec<(ShardHeader, Bytes)>,
}

/// Interleaves and erasure codes an encrypted stripe, and computes its digests, checksums and Merkle
/// proofs. This function is pure and CPU-bound.
pub fn encode(
    coder: &Coder,
    write_id: WriteId,
    stripe: StripeIndex,
    label: &Label,
    content: Vec<u8>,
) -> Result<EncodedStripe, RequestError> {
    let stripe_bytes = content.len() as u64;
    let code = coder.code();
    let internal_error =
        |message: String| RequestError::new(Class::Bug, ErrorCode::Internal, message);
    let interleaved = interleave(code, &content);
    drop(content);
    let shards = coder
        .encode(interleaved.into())
        .map_err(|error| internal_error(format!("cannot encode stripe {stripe}: {error}")))?;
    let (root, headers) = build_headers(
        write_id,
        stripe,
        code,
        stripe_bytes,
        &label.encode(),
        &shards,
    );
    Ok(EncodedStripe {
        stripe_bytes,
        salt: label.salt,
        root,
        shards: headers.into_iter().zip(shards).collect(),
    })
}

/// The durability that a write must reach: the profile's target if `strict` is set, and otherwise
/// its minimum.
pub struct DurabilityRequirement<'a> {
    pub profile: &'a Profile,
    pub strict: bool,
}

impl DurabilityRequirement<'_> {
    /// Returns the failures that the write must survive.
    fn failures(&self) -> &DurabilityTarget {
        if self.strict {
            &self.profile.durability_target
        } else {
            &self.profile.minimum_durability
        }
    }
}

/// The volumes on which a member of an open pack must be stored.
pub struct PinnedPlacement {
    pub volumes: Vec<VolumeId>,
    pub is_degraded: bool,
}

/// A stripe that has been written to its volumes.
pub struct WrittenStripe {
    pub stripe: StripeRecord,
    /// The [`DurableShard::epoch`] in which each shard became durable, or 0 for a shard that did
    /// not.
    pub epochs: Vec<u64>,
}

/// The progress of a stripe write. `volumes`, `durable` and `epochs` are indexed by shard.
struct WriteProgress {
    volumes: Vec<VolumeId>,
    durable: Vec<bool>,
    epochs: Vec<u64>,
    /// The shard errors, for the error message.
    causes: Causes,
    /// Whether a node failed to respond to a probe.
    has_silent_node: bool,
}

impl WriteProgress {
    fn durable_shards(&self) -> Vec<PlacedShard> {
        let pairs = self.volumes.iter().zip(&self.durable).zip(0_u8..);
        let durable = pairs.filter(|((_, durable), _)| **durable);
        durable
            .map(|((volume, _), index)| PlacedShard {
                shard: ShardIndex(index),
                volume: *volume,
            })
            .collect()
    }

    fn missing_shards(&self) -> Vec<ShardIndex> {
        self.durable
            .iter()
            .zip(0_u8..)
            .filter(|(durable, _)| !**durable)
            .map(|(_, index)| ShardIndex(index))
            .collect()
    }

    fn to_record(&self, encoded: &EncodedStripe) -> StripeRecord {
        let bits = self
            .durable
            .iter()
            .enumerate()
            .filter(|(_, durable)| **durable);
        StripeRecord {
            stripe_bytes: encoded.stripe_bytes,
            salt: encoded.salt,
            shard_root: encoded.root,
            placement: self.volumes.clone(),
            persisted: bits.fold(0_u32, |set, (index, _)| set | 1 << index),
        }
    }
}

/// Sends all shards, and tries to reach the durability target by retrying failed shards on other
/// volumes. Fails unless the durable shards then meet `requirement`. Requests that are still in
/// flight keep `memory` reserved.
///
/// The `pinned` placement is tried first, unless failures have begun or ended since it was chosen.
/// Otherwise, `seed` selects the volumes.
pub async fn persist(
    cluster: &Arc<Cluster>,
    encoded: EncodedStripe,
    requirement: &DurabilityRequirement<'_>,
    memory: &Arc<WriteReservation>,
    seed: WriteId,
    pinned: Option<PinnedPlacement>,
) -> Result<WrittenStripe, RequestError> {
    let profile = requirement.profile;
    let id = encoded.shards[0].0.id;
    let mut layout = cluster.layout().await?;
    let mut avoid = cluster.volumes_to_avoid(&layout);
    let mut placer = choose_placer(cluster, &layout, requirement, &avoid);
    if !requirement.strict && placer.as_ref().is_ok_and(|placer| placer.is_degraded()) {
        // The cached layout may date from an outage that has ended.
        layout = cluster.recent_layout().await?;
        avoid = cluster.volumes_to_avoid(&layout);
        placer = choose_placer(cluster, &layout, requirement, &avoid);
        if placer.as_ref().is_ok_and(|placer| !placer.is_degraded()) {
            pacsvault_model::sometimes!("recovery: write fully placed after a layout refresh");
        }
    }
    if requirement.strict && !placer.as_ref().is_ok_and(|placer| !placer.is_degraded()) {
        // The cached layout may predate the recovery of some volumes.
        layout = newest_layout(cluster).await?;
        avoid = cluster.volumes_to_avoid(&layout);
        placer = choose_placer(cluster, &layout, requirement, &avoid);
        if let Ok(degraded) = placer.as_ref()
            && degraded.is_degraded()
        {
            pacsvault_model::sometimes!("recovery: strict write rejected before upload");
            return Err(insufficient_redundancy(cluster, &layout, profile, degraded));
        }
    }
    let volumes = match placer {
        Ok(placer) => {
            let is_usable =
                |volume: &VolumeId| layout.is_writable(*volume) && !avoid.contains(volume);
            match &pinned {
                Some(pinned)
                    if pinned.is_degraded == placer.is_degraded()
                        && pinned.volumes.len() == profile.code.total()
                        && pinned.volumes.iter().all(is_usable) =>
                {
                    pinned.volumes.clone()
                }
                _ => placer.place(seed, id.stripe),
            }
        }
        // Placement may have failed only because of the volumes that this coordinator avoids. Fetch
        // the current layout, and try once more with all nodes, unless that would cost a timeout.
        Err(_) => {
            let suspects = cluster.suspects();
            let probes = cluster.probe_nodes(&layout, &suspects);
            let (newest, has_silent_node) = join(newest_layout(cluster), probes).await;
            layout = newest?;
            avoid.retain(|volume| {
                let node = layout.node_of(*volume);
                has_silent_node && node.is_some_and(|node| cluster.links.is_down(node.id))
            });
            let code = if has_silent_node {
                ErrorCode::NodesUnresponsive
            } else {
                ErrorCode::NoWritableVolumes
            };
            let fallback = cluster.fallback_layout(&layout);
            placement::place(&fallback, profile, id.write_id, id.stripe, &avoid).map_err(|_| {
                let causes = with_known_causes(cluster, &layout, Causes::default());
                durability_error(code, requirement, &causes)
            })?
        }
    };
    let mut progress = WriteProgress {
        durable: vec![false; volumes.len()],
        epochs: vec![0; volumes.len()],
        volumes,
        causes: Causes::default(),
        has_silent_node: false,
    };
    let mut to_send = progress.missing_shards();
    for round in 0..ROUNDS_MAX {
        let started_at = cluster.env.now().0;
        let calls = to_send
            .iter()
            .map(|shard| spawn_shard_write(cluster, &layout, &encoded, &progress, *shard, memory))
            .collect();
        let failures = collect_responses(cluster, &layout, &mut progress, profile, calls).await;
        if failures.is_empty() || meets_target(&progress, profile, &layout) {
            break;
        }
        pacsvault_model::sometimes!("recovery: shards of a write placed again");
        tracing::debug!(stripe = %id.stripe, round, failed = failures.len(), "some shard writes failed; retrying on other volumes");
        if cluster.env.now().0 >= started_at + cluster.options.shard_deadline / 2 {
            // This site may be cut off, which the commit would otherwise take seconds to discover.
            let catalog = cluster.catalog.clone();
            cluster.env.spawn(Box::pin(async move {
                catalog.leader_watch.investigate().await;
            }));
            let untried = untried_nodes(cluster, &layout, &progress);
            progress.has_silent_node |= cluster.probe_nodes(&layout, &untried).await;
        }
        avoid.extend(failures);
        avoid.extend(cluster.volumes_to_avoid(&layout));
        let Ok(moves) = placement::place_missing(
            &cluster.fallback_layout(&layout),
            profile,
            id.write_id,
            id.stripe,
            &progress.durable_shards(),
            &avoid,
        ) else {
            break;
        };
        to_send = moves.iter().map(|(shard, _)| *shard).collect();
        for (shard, volume) in moves {
            progress.volumes[usize::from(shard.0)] = volume;
        }
        if to_send.is_empty() {
            break;
        }
    }
    if !meets_requirement(&progress, requirement, &layout) {
        return Err(failed_write_error(cluster, &layout, requirement, progress).await);
    }
    Ok(WrittenStripe {
        stripe: progress.to_record(&encoded),
        epochs: progress.epochs,
    })
}

/// Returns a placer that excludes `avoid`, and also an impaired site if `requirement` allows that.
fn choose_placer(
    cluster: &Cluster,
    layout: &Layout,
    requirement: &DurabilityRequirement<'_>,
    avoid: &BTreeSet<VolumeId>,
) -> Result<Arc<Placer>, placement::Error> {
    if let Some(site) = cluster.site_to_avoid(layout) {
        let is_in_site = |volume: &&VolumeId| {
            layout
                .node_of(**volume)
                .is_some_and(|node| node.site == site)
        };
        let avoid = layout
            .volumes
            .keys()
            .filter(is_in_site)
            .chain(avoid)
            .copied()
            .collect();
        let may_degrade = !requirement.strict && !cluster.options.background;
        if let Ok(placer) = cluster.placer(layout, requirement.profile, &avoid)
            && (may_degrade || !placer.is_degraded())
        {
            return Ok(placer);
        }
    }
    cluster.placer(layout, requirement.profile, avoid)
}

/// Returns the leader's layout, or the cached one if that takes too long.
async fn newest_layout(cluster: &Arc<Cluster>) -> Result<Arc<Layout>, RequestError> {
    match timeout(
        cluster.env.as_ref(),
        LAYOUT_TIMEOUT,
        cluster.linearizable_layout(),
    )
    .await
    {
        Some(result) => result,
        None => cluster.layout().await,
    }
}

/// Returns the writable nodes that are not suspects, in the sites that have stored no shard.
fn untried_nodes(cluster: &Cluster, layout: &Layout, progress: &WriteProgress) -> BTreeSet<NodeId> {
    let working_sites: BTreeSet<&SiteName> = progress
        .durable_shards()
        .iter()
        .filter_map(|shard| Some(&layout.node_of(shard.volume)?.site))
        .collect();
    let suspects = cluster.suspects();
    let writable = layout
        .volumes
        .keys()
        .filter(|volume| layout.is_writable(**volume) && !layout.is_object_store(**volume));
    writable
        .filter_map(|volume| layout.node_of(*volume))
        .filter(|node| !working_sites.contains(&node.site) && !suspects.contains(&node.id))
        .map(|node| node.id)
        .collect()
}

/// Adds the reasons why placement has left out nodes to `causes`.
fn with_known_causes(cluster: &Cluster, layout: &Layout, mut causes: Causes) -> Causes {
    let now = cluster.env.now();
    let state = cluster.state();
    for (node, error) in &cluster.links.failures() {
        causes.add_error(layout.nodes.get(node), error);
    }
    for (volume, (until, error)) in &state.excluded_volumes {
        if *until > now {
            causes.add_error(layout.node_of(*volume), error);
        }
    }
    causes.add_unwritable_nodes(layout);
    causes
}

/// Returns the error for a stripe whose durable shards do not meet `requirement`.
async fn failed_write_error(
    cluster: &Cluster,
    layout: &Layout,
    requirement: &DurabilityRequirement<'_>,
    progress: WriteProgress,
) -> RequestError {
    // A node that responds to a probe was only busy, so the write is worth retrying.
    let has_silent_node =
        progress.has_silent_node || cluster.probe_nodes(layout, &cluster.suspects()).await;
    let code = if has_silent_node {
        ErrorCode::NodesUnresponsive
    } else {
        ErrorCode::InsufficientRedundancy
    };
    durability_error(
        code,
        requirement,
        &with_known_causes(cluster, layout, progress.causes),
    )
}

fn durability_error(
    code: ErrorCode,
    requirement: &DurabilityRequirement<'_>,
    causes: &Causes,
) -> RequestError {
    let requirement_name = if requirement.strict {
        "durability target"
    } else {
        "minimum durability"
    };
    let message = format!(
        "cannot store the data: {causes}; the remaining nodes cannot meet the {requirement_name} \
         of profile {} (the loss of {}); the write was not acknowledged; run `pacsvault health`",
        requirement.profile.name,
        requirement.failures()
    );
    RequestError::new(Class::Retry, code, message)
}

/// Returns the error for a strict write that is rejected before any shard is sent.
pub fn insufficient_redundancy(
    cluster: &Cluster,
    layout: &Layout,
    profile: &Profile,
    placer: &Placer,
) -> RequestError {
    let tolerated_failures: Vec<String> = placer
        .durability()
        .iter()
        .map(ToString::to_string)
        .collect();
    let message = format!(
        "cannot meet the durability target: {}; the writable volumes can tolerate {}, but profile \
         {} must tolerate the loss of {}; no data was sent; run `pacsvault health`",
        with_known_causes(cluster, layout, Causes::default()),
        if tolerated_failures.is_empty() {
            "no failures".to_owned()
        } else {
            format!("the loss of {}", tolerated_failures.join("; "))
        },
        profile.name,
        profile.durability_target,
    );
    RequestError::new(Class::Retry, ErrorCode::InsufficientRedundancy, message)
}

fn meets_target(progress: &WriteProgress, profile: &Profile, layout: &Layout) -> bool {
    survives(
        &progress.durable_shards(),
        profile.code.data(),
        &profile.durability_target,
        layout,
    )
    .is_ok()
}

/// Returns whether the durable shards meet `requirement`. This is the final check of a stripe before
/// it can be committed.
fn meets_requirement(
    progress: &WriteProgress,
    requirement: &DurabilityRequirement<'_>,
    layout: &Layout,
) -> bool {
    let data_shards = requirement.profile.code.data();
    survives(
        &progress.durable_shards(),
        data_shards,
        requirement.failures(),
        layout,
    )
    .is_ok()
}

/// The shard index, the volume and the volume's response. The response is `Canceled` if this
/// process is shutting down.
type ShardResponse = (
    usize,
    VolumeId,
    Result<Result<DurableShard, RequestError>, oneshot::Canceled>,
);

/// Starts to send one shard to its volume. The request runs as its own task, so a timeout is
/// recorded even if the stripe has already been committed without this shard.
fn spawn_shard_write(
    cluster: &Arc<Cluster>,
    layout: &Arc<Layout>,
    encoded: &EncodedStripe,
    progress: &WriteProgress,
    shard: ShardIndex,
    memory: &Arc<WriteReservation>,
) -> BoxFuture<'static, ShardResponse> {
    let index = usize::from(shard.0);
    let (header, data) = encoded.shards[index].clone();
    let volume = progress.volumes[index];
    let (sender, receiver) = oneshot::channel();
    let task_cluster = cluster.clone();
    let layout = layout.clone();
    let memory = memory.clone();
    cluster
        .env
        .spawn(Box::pin(TraceContext::current().attach(async move {
            let result = put_shard(&task_cluster, &layout, volume, header, data).await;
            if let Err(error) = &result {
                task_cluster.record_shard_failure(&layout, volume, error);
            }
            drop(memory);
            // The receiver may be gone. The shard is then an orphan, which garbage collection
            // frees.
            let _ = sender.send(result);
        })));
    Box::pin(async move { (index, volume, receiver.await) })
}

/// Waits for the responses and returns the volumes that failed.
///
/// Once the durability target is met, waits only for the straggler grace period. Stragglers
/// continue in the background and are treated as missing.
async fn collect_responses(
    cluster: &Arc<Cluster>,
    layout: &Arc<Layout>,
    progress: &mut WriteProgress,
    profile: &Profile,
    mut calls: FuturesUnordered<BoxFuture<'static, ShardResponse>>,
) -> Vec<VolumeId> {
    let mut failures = Vec::new();
    let mut grace_timer = None;
    while !calls.is_empty() {
        let next = match grace_timer.take() {
            None => calls.next().await,
            Some(timer) => match futures::future::select(calls.next(), timer).await {
                Either::Left((next, timer)) => {
                    grace_timer = Some(timer);
                    next
                }
                Either::Right(_) => {
                    pacsvault_model::sometimes!(
                        "recovery: write committed without its slowest shards"
                    );
                    break;
                }
            },
        };
        let Some((index, volume, response)) = next else {
            break;
        };
        match response {
            Ok(Ok(durable)) => {
                progress.durable[index] = true;
                progress.epochs[index] = durable.epoch;
            }
            Ok(Err(error)) => {
                progress.causes.add_error(layout.node_of(volume), &error);
                failures.push(volume);
            }
            Err(_) => failures.push(volume),
        }
        if grace_timer.is_none() && !calls.is_empty() && meets_target(progress, profile, layout) {
            grace_timer = Some(cluster.env.sleep(cluster.options.straggler_grace));
        }
    }
    failures
}

/// Sends one shard, and checks that the volume acknowledged exactly that shard as durable.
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
    let expected = (header.id, volume, header.digest);
    let len_bytes = data.len() as u64;
    let put = Box::new(PutShard {
        volume,
        header,
        data,
        repair: false,
        background: cluster.options.background,
    });
    let target = rpc_target(node);
    let call = cluster
        .peer
        .invoke(&target, put, cluster.options.shard_deadline);
    let durable = cluster
        .links
        .measure(cluster.env.as_ref(), node, Direction::Send, len_bytes, call)
        .await?;
    if (durable.id, durable.volume, durable.digest) == expected {
        return Ok(durable);
    }
    Err(RequestError::new(
        Class::Corrupt,
        ErrorCode::ShardCorrupt,
        format!(
            "node {} acknowledged a different shard than the one that was sent",
            node.name
        ),
    ))
}
