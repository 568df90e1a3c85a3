//! Applies the results of repair and scrubbing: relocated shards, corruption reports and
//! quarantined stripes.
//!
//! # Invariants
//!
//! - A relocation is a compare-and-swap on one stripe. It changes nothing if the record differs
//!   from the one that the worker read, or if catalog time has passed its deadline. Afterwards, the
//!   available shards tolerate at least the failures that they tolerated before, unless a volume is
//!   being drained.
//! - A relocation removes a failure from the recorded durability only if it drains a volume or
//!   brings a degraded version up to its durability target. `degraded` is false exactly when the
//!   recorded durability covers the target that the version was committed with. Corruption does not
//!   lower the recorded durability, because current durability is computed from the persisted bits,
//!   which mark the shards of each stripe that are durable.
//!
//! # Why a relocation is safe
//!
//! - *Data before metadata.* A worker proposes only shards that their volumes reported as durable,
//!   so a relocation never records a shard that has not been written.
//! - *Concurrent workers, retries and late messages.* If two proposals start from the same state of
//!   a stripe and the first one changes it, the second one is rejected.
//! - *The ABA problem.* A stripe that moved from A to B and back to A looks unchanged to a delayed
//!   proposal to move it to B, although B may have deleted its copy. B deletes its copy only after
//!   catalog time has passed the deadline (`not_after`) of every proposal that could refer to it,
//!   so the delayed proposal is rejected as expired.
//! - *Reduced redundancy.* Durability is checked against the layout at this log entry, regardless
//!   of the layout that the planner used.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::{
    catalog::{
        CommitRecord, Error, Outcome, Rejection, Relocate, StripeRecord, View, command::Relocation,
    },
    health::persisted_shards,
    ids::{PlacementId, ShardIndex, StripeIndex, VolumeId, WriteId},
    layout::{
        DurabilityTarget, Failures, Layout, VolumeState,
        survival::{PlacedShard, covers, max_tolerated_failures},
    },
    shard::ShardId,
    wire::{InvalidField, encode_framed, v1},
};

use crate::{
    context::{CommandContext, CommandError},
    durability::{DurabilityChecker, tolerated_by_both},
    keys,
    objects::{PlacementReader, live::LiveRecord},
    overlay::Overlay,
    repair::stripe_state,
    state::update_state,
    txn::Txn,
    versions::{Versions, update_missing_index},
};

/// The most shards in one corruption report. It bounds the log entry to 1,000 × 21 bytes and the
/// rewritten records to 1,000.
const CORRUPT_SHARDS_MAX: usize = 1_000;
/// A quarantine reason is truncated to this many bytes.
const REASON_BYTES_MAX: usize = 500;
/// The most stripes that one retry releases from quarantine, which bounds the batch to a few MiB.
/// Repeat the command to release more.
const RETRIED_STRIPES_MAX: usize = 100_000;

fn stripe_not_found(write_id: WriteId, stripe: StripeIndex) -> Rejection {
    Rejection::NotFound(format!("stripe {stripe} of write {write_id}"))
}

pub(crate) fn relocate(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    durability: &mut DurabilityChecker,
    relocate: &Relocate,
) -> Result<Outcome, CommandError> {
    let layout = txn.layout;
    let write_id = relocate.write_id;
    let stripe = relocate.stripe;
    check_deadline(relocate, txn.context)?;
    let not_found = || stripe_not_found(write_id, stripe);
    let record = LiveRecord::load(txn.overlay, write_id)?.ok_or_else(not_found)?;
    let mut committed = record.to_committed(txn.overlay)?;
    let index = usize::try_from(stripe.0).map_err(|error| InvalidField::new("stripe", error))?;
    let before = committed
        .commit
        .stripes
        .get(index)
        .ok_or_else(not_found)?
        .clone();
    if before.placement != relocate.expected || before.persisted != relocate.persisted {
        pacsvault_model::sometimes!("recovery: relocation rejected: the stripe has changed");
        return Err(Rejection::Changed(format!("stripe {stripe} of write {write_id}")).into());
    }
    let after = apply_moves(layout, &before, relocate)?;
    let reduced_durability =
        check_durability_preserved(layout, &committed.commit, relocate, &before, &after)?;
    clear_quarantine(txn.overlay, write_id, stripe)?;
    if after == before {
        return Ok(Outcome::Done);
    }
    let previous_locations = committed
        .relocations
        .remove(&stripe)
        .map(|moved| moved.former)
        .unwrap_or_default();
    let former = former_locations(previous_locations, &before, &after, &relocate.moves);
    committed.relocations.insert(
        stripe,
        Relocation {
            index: txn.context.index,
            former,
        },
    );
    committed.commit.stripes[index] = after;
    match reduced_durability {
        // The record must not claim more than this stripe now tolerates. The move was checked
        // against the latest version of the profile. If the version was committed under a stronger
        // target, it becomes degraded.
        Some(remaining) => {
            committed.durability = tolerated_by_both(&committed.durability, &remaining);
            committed.degraded = !covers(&committed.durability, &committed.durability_target);
        }
        None => durability.raise_recorded(layout, &mut committed),
    }
    versions.store_relocated(txn.overlay, record, &committed, stripe)?;
    Ok(Outcome::Done)
}

/// Marks corrupt shards on `volume` as not persisted, which queues their stripes for repair.
pub(crate) fn report_corruption(
    txn: &mut Txn<'_, '_>,
    volume: VolumeId,
    shards: &[ShardId],
) -> Result<Outcome, CommandError> {
    let layout = txn.layout;
    if !layout.volumes.contains_key(&volume) {
        return Err(Rejection::Unknown(format!("volume {volume}")).into());
    }
    if shards.len() > CORRUPT_SHARDS_MAX {
        let message = format!(
            "the report lists {} corrupt shards, which exceeds the limit of {CORRUPT_SHARDS_MAX}",
            shards.len()
        );
        return Err(Rejection::Malformed(message).into());
    }
    let mut by_write: BTreeMap<WriteId, BTreeSet<(StripeIndex, ShardIndex)>> = BTreeMap::new();
    for shard in shards {
        by_write
            .entry(shard.write_id)
            .or_default()
            .insert((shard.stripe, shard.shard));
    }
    for (write_id, corrupt) in by_write {
        if let Some(record) = LiveRecord::load(txn.overlay, write_id)? {
            mark_not_persisted(txn.overlay, write_id, record, volume, &corrupt)?;
        }
    }
    Ok(Outcome::Done)
}

pub(crate) fn quarantine(
    txn: &mut Txn<'_, '_>,
    write_id: WriteId,
    stripe: StripeIndex,
    reason: &str,
) -> Result<Outcome, CommandError> {
    let layout = txn.layout;
    if stripe_state(txn.overlay, write_id, stripe)?.is_none() {
        return Err(stripe_not_found(write_id, stripe).into());
    }
    pacsvault_model::sometimes!("recovery: stripe quarantined");
    let reason_len = reason.floor_char_boundary(REASON_BYTES_MAX);
    let row = v1::QuarantineRecord {
        reason: reason[..reason_len].to_owned(),
        since_millis: txn.context.time.0,
        layout_version: layout.version.0,
    };
    txn.overlay
        .put(keys::quarantined(write_id, stripe), encode_framed(&row));
    Ok(Outcome::Done)
}

pub(crate) fn set_paused(overlay: &mut Overlay<'_>, paused: bool) -> Result<Outcome, CommandError> {
    update_state(overlay, |state| state.repair_paused = paused)?;
    Ok(Outcome::Done)
}

pub(crate) fn retry_quarantined(overlay: &mut Overlay<'_>) -> Result<Outcome, CommandError> {
    let (from, to) = keys::all_quarantined();
    for (key, _) in overlay.scan(&from, &to, RETRIED_STRIPES_MAX)? {
        pacsvault_model::sometimes!("recovery: quarantined stripe retried");
        overlay.delete(key);
    }
    Ok(Outcome::Done)
}

/// Returns the stripe with the moves applied, after checking that each target volume can accept its
/// shard.
fn apply_moves(
    layout: &Layout,
    before: &StripeRecord,
    relocate: &Relocate,
) -> Result<StripeRecord, Rejection> {
    let mut after = before.clone();
    let mut moved_mask = 0_u32;
    if relocate.moves.is_empty() {
        return Err(Rejection::Malformed(
            "the relocation does not move any shards".to_owned(),
        ));
    }
    for (shard, target) in &relocate.moves {
        let Some(assigned) = after.placement.get_mut(usize::from(shard.0)) else {
            let shard_count = before.placement.len();
            return Err(Rejection::Malformed(format!(
                "cannot move shard {} of a stripe that has {shard_count} shards",
                shard.0
            )));
        };
        let bit = 1 << shard.0;
        if moved_mask & bit != 0 {
            return Err(Rejection::Malformed(format!(
                "shard {} is moved twice",
                shard.0
            )));
        }
        moved_mask |= bit;
        check_target(layout, *target, *assigned == *target)?;
        *assigned = *target;
        after.persisted |= bit;
    }
    Ok(after)
}

/// Rejects a relocation after its deadline, because the target volumes may have garbage collected
/// the new copies by then.
fn check_deadline(relocate: &Relocate, context: CommandContext<'_>) -> Result<(), Rejection> {
    if context.time <= relocate.not_after {
        return Ok(());
    }
    pacsvault_model::sometimes!("recovery: relocation rejected: its deadline has passed");
    let message = format!(
        "the relocation expired at {} ms and the catalog time is {} ms; start the move again",
        relocate.not_after.0, context.time.0
    );
    Err(Rejection::NotAllowed(message))
}

fn check_target(layout: &Layout, target: VolumeId, is_in_place: bool) -> Result<(), Rejection> {
    let volume = layout
        .volumes
        .get(&target)
        .ok_or_else(|| Rejection::Unknown(format!("volume {target}")))?;
    if volume.state == VolumeState::Fenced {
        pacsvault_model::sometimes!("recovery: relocation rejected: its target is fenced");
        return Err(Rejection::Fenced { volume: target });
    }
    if !layout.is_available(target) {
        pacsvault_model::sometimes!("recovery: relocation rejected: its target is down");
        return Err(Rejection::NotAllowed(format!(
            "cannot move shards to volume {target}: it is down"
        )));
    }
    if layout.is_draining(target) && !is_in_place {
        pacsvault_model::sometimes!("recovery: relocation rejected: its target is draining");
        return Err(Rejection::NotAllowed(format!(
            "cannot move shards to volume {target}: it is being drained"
        )));
    }
    Ok(())
}

/// Checks that the available shards tolerate every failure after the move that they tolerated
/// before it, and returns `None` if they do.
///
/// There is one exception. An operator who drains a volume accepts the loss of redundancy beyond
/// the durability target. If any moved shard leaves a draining volume, the stripe only has to meet
/// that target, and the function returns the reduced set of tolerated failures.
fn check_durability_preserved(
    layout: &Layout,
    commit: &CommitRecord,
    relocate: &Relocate,
    before: &StripeRecord,
    after: &StripeRecord,
) -> Result<Option<Vec<Failures>>, Rejection> {
    let data_shards = commit.code.data();
    let tolerated = |stripe: &StripeRecord| {
        let available = persisted_shards(&stripe.placement, stripe.persisted)
            .into_iter()
            .filter(|shard| layout.is_available(shard.volume));
        max_tolerated_failures(
            &available.collect::<Vec<PlacedShard>>(),
            data_shards,
            layout,
        )
    };
    let tolerated_after = tolerated(after);
    let leaves_draining_volume = relocate.moves.iter().any(|(shard, _)| {
        before
            .placement
            .get(usize::from(shard.0))
            .is_some_and(|old| layout.is_draining(*old))
    });
    let meets_target = layout
        .profiles
        .get(&commit.profile)
        .is_some_and(|profile| covers(&tolerated_after, &profile.durability_target));
    match tolerated(before)
        .into_iter()
        .find(|failures| !covers(&tolerated_after, &DurabilityTarget::single(*failures)))
    {
        None => Ok(None),
        Some(_) if leaves_draining_volume && meets_target => Ok(Some(tolerated_after)),
        Some(lost) => {
            pacsvault_model::sometimes!(
                "recovery: relocation rejected: it would reduce durability"
            );
            Err(Rejection::InsufficientRedundancy {
                stripe: relocate.stripe.0,
                reason: format!(
                    "the stripe tolerates the loss of {lost} now, but would not after the move"
                ),
            })
        }
    }
}

/// Updates the former locations of a stripe's shards. The former location of a moved shard is the
/// volume that it leaves. If the shard was not persisted on that volume, its former location does
/// not change.
fn former_locations(
    mut former: BTreeMap<ShardIndex, VolumeId>,
    before: &StripeRecord,
    after: &StripeRecord,
    moves: &[(ShardIndex, VolumeId)],
) -> BTreeMap<ShardIndex, VolumeId> {
    for (shard, target) in moves {
        let old = before.placement.get(usize::from(shard.0));
        if let Some(old) =
            old.filter(|old| *old != target && before.persisted & (1 << shard.0) != 0)
        {
            former.insert(*shard, *old);
        }
    }
    let durable = persisted_shards(&after.placement, after.persisted);
    former.retain(|shard, volume| {
        !durable.contains(&PlacedShard {
            shard: *shard,
            volume: *volume,
        })
    });
    former
}

/// Clears the persisted bit of each shard in `corrupt` that `record` assigns to `volume`.
fn mark_not_persisted(
    overlay: &mut Overlay<'_>,
    write_id: WriteId,
    mut record: LiveRecord,
    volume: VolumeId,
    corrupt: &BTreeSet<(StripeIndex, ShardIndex)>,
) -> Result<(), Error> {
    let mut changed: BTreeMap<StripeIndex, u32> = BTreeMap::new();
    let mut placements = PlacementReader::new(overlay);
    let mut shard_count = 0;
    for (index, shard) in corrupt {
        let Some(stripe) = record.stripe_mut(*index) else {
            continue;
        };
        let volumes = stripe_volumes(&mut placements, stripe)?;
        shard_count = volumes.len();
        let is_on_volume = volumes.get(usize::from(shard.0)) == Some(&volume);
        if is_on_volume && stripe.persisted & (1 << shard.0) != 0 {
            stripe.persisted &= !(1 << shard.0);
            changed.insert(*index, stripe.persisted);
        }
    }
    drop(placements);
    if changed.is_empty() {
        return Ok(());
    }
    pacsvault_model::sometimes!("recovery: damaged shard removed from its record");
    for (stripe, persisted) in changed {
        update_missing_index(overlay, write_id, stripe, persisted, shard_count)?;
    }
    record.store(overlay);
    Ok(())
}

pub(crate) fn stripe_volumes(
    placements: &mut PlacementReader<'_>,
    stripe: &v1::Stripe,
) -> Result<Vec<VolumeId>, Error> {
    placements.get(PlacementId(stripe.placement))
}

fn clear_quarantine(
    overlay: &mut Overlay<'_>,
    write_id: WriteId,
    stripe: StripeIndex,
) -> Result<(), Error> {
    let key = keys::quarantined(write_id, stripe);
    if overlay.get(&key)?.is_some() {
        overlay.delete(key);
    }
    Ok(())
}
