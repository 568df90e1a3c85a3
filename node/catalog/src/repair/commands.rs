//! Applies the results of repair and scrubbing: relocated shards, reported damage and quarantined stripes.
//!
//! **Invariants.**
//! - A relocation is a compare-and-swap on one stripe. It changes nothing if the record differs from the one that the
//!   worker read, or if catalog time has passed its deadline. The available shards tolerate the same failures
//!   afterwards as before.
//! - The recorded durability only increases here, except when volumes are drained. `degraded` is false exactly when the
//!   recorded durability covers the target that the version was committed with. Damage does not lower the record,
//!   because current durability is computed from the persisted bits.
//!
//! **Why a relocation is safe.**
//! - *Data before metadata.* A worker proposes only shards that their volumes reported as durable, so every shard in
//!   the catalog exists.
//! - *Concurrent workers, retries and late messages.* The second proposal finds the stripe changed and is rejected.
//! - *The ABA problem.* A stripe that moved from A to B and back to A looks unchanged to a late proposal for B,
//!   although B may have deleted its copy. The deadline rejects that proposal, because B keeps its copy until catalog
//!   time has passed every `not_after` that could refer to it.
//! - *Reduced redundancy.* The layout at this entry decides, regardless of the layout that the planner used.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::{
    catalog::{CommitRecord, Error, Outcome, Rejection, Relocate, StripeRecord, View, command::Moved},
    health::held,
    ids::{PlacementId, ShardIndex, StripeIndex, VolumeId, WriteId},
    layout::{
        DurabilityTarget, Failures, Layout, VolumeState,
        survival::{Held, covers, strongest},
    },
    shard::ShardId,
    wire::{Invalid, frame, v1},
};

use crate::{
    context::{At, Stop},
    durability::{Durability, survived_by_both},
    keys,
    objects::{Placements, live::Record},
    overlay::Overlay,
    repair::stripe_state,
    txn::Txn,
    versions::{Versions, note_missing},
};

/// Most shards in one report of damage: 1 000 × 21 bytes of log, and at most as many records rewritten.
const DAMAGED_MAX: usize = 1_000;
/// Most bytes kept of a reason; the rest is cut off.
const REASON_BYTES_MAX: usize = 500;
/// Most stripes that one retry forgets, which bounds the entry's batch to some MiB; repeat it for more.
const RETRIED_MAX: usize = 100_000;

fn no_stripe(instance: WriteId, stripe: StripeIndex) -> Rejection {
    Rejection::NotFound(format!("stripe {stripe} of write {instance}"))
}

pub(crate) fn relocate(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    durability: &mut Durability,
    relocate: &Relocate,
) -> Result<Outcome, Stop> {
    let layout = txn.layout;
    let (instance, stripe) = (relocate.instance, relocate.stripe);
    check_in_time(relocate, txn.at)?;
    let absent = || no_stripe(instance, stripe);
    let record = Record::live(txn.overlay, instance)?.ok_or_else(absent)?;
    let mut sealed = record.read(txn.overlay)?;
    let index = usize::try_from(stripe.0).map_err(|error| Invalid::new("stripe", error))?;
    let before = sealed.commit.stripes.get(index).ok_or_else(absent)?.clone();
    if before.placement != relocate.expected || before.persisted != relocate.persisted {
        pacsvault_model::sometimes!("recovery: relocate refused: the stripe has changed");
        return Err(Rejection::Changed(format!("stripe {stripe} of write {instance}")).into());
    }
    let after = relocated(layout, &before, relocate)?;
    let weakened = check_no_weaker(layout, &sealed.commit, relocate, &before, &after)?;
    forget_quarantined(txn.overlay, instance, stripe)?;
    if after == before {
        return Ok(Outcome::Done);
    }
    let known = sealed.moved.remove(&stripe).map(|moved| moved.former).unwrap_or_default();
    let former = former(known, &before, &after, &relocate.moves);
    sealed.moved.insert(stripe, Moved { index: txn.at.index, former });
    sealed.commit.stripes[index] = after;
    match weakened {
        // It says no more than holds of this stripe from now on. The measure was the newest version of the profile; what
        // the record was sealed under may be stronger, and then it is degraded from now on.
        Some(left) => {
            sealed.durability = survived_by_both(&sealed.durability, &left);
            sealed.degraded = !covers(&sealed.durability, &sealed.durability_target);
        }
        None => durability.raise(layout, &mut sealed),
    }
    versions.store_relocated(txn.overlay, record, &sealed, stripe)?;
    Ok(Outcome::Done)
}

pub(crate) fn report_damage(txn: &mut Txn<'_, '_>, volume: VolumeId, shards: &[ShardId]) -> Result<Outcome, Stop> {
    let layout = txn.layout;
    if !layout.volumes.contains_key(&volume) {
        return Err(Rejection::Unknown(format!("volume {volume}")).into());
    }
    if shards.len() > DAMAGED_MAX {
        let why = format!("the report lists {} corrupt shards, which exceeds the limit of {DAMAGED_MAX}", shards.len());
        return Err(Rejection::Malformed(why).into());
    }
    let mut by_instance: BTreeMap<WriteId, BTreeSet<(StripeIndex, ShardIndex)>> = BTreeMap::new();
    for shard in shards {
        by_instance.entry(shard.instance).or_default().insert((shard.stripe, shard.shard));
    }
    for (instance, damaged) in by_instance {
        if let Some(record) = Record::live(txn.overlay, instance)? {
            clear_bits(txn.overlay, instance, record, volume, &damaged)?;
        }
    }
    Ok(Outcome::Done)
}

pub(crate) fn quarantine(
    txn: &mut Txn<'_, '_>,
    instance: WriteId,
    stripe: StripeIndex,
    reason: &str,
) -> Result<Outcome, Stop> {
    let layout = txn.layout;
    if stripe_state(txn.overlay, instance, stripe)?.is_none() {
        return Err(no_stripe(instance, stripe).into());
    }
    pacsvault_model::sometimes!("recovery: stripe quarantined");
    let cut = reason.floor_char_boundary(REASON_BYTES_MAX);
    let row = v1::QuarantineRecord {
        reason: reason[..cut].to_owned(),
        since_millis: txn.at.time.0,
        layout_version: layout.version.0,
    };
    txn.overlay.put(keys::quarantined(instance, stripe), frame(&row));
    Ok(Outcome::Done)
}

pub(crate) fn retry_quarantined(overlay: &mut Overlay<'_>) -> Result<Outcome, Stop> {
    let (from, to) = keys::all_quarantined();
    for (key, _) in overlay.scan(&from, &to, RETRIED_MAX)? {
        pacsvault_model::sometimes!("recovery: stripe quarantined is tried again");
        overlay.delete(key);
    }
    Ok(Outcome::Done)
}

/// The stripe with its shards on their new holders, if each of them may hold its shard.
fn relocated(layout: &Layout, before: &StripeRecord, relocate: &Relocate) -> Result<StripeRecord, Rejection> {
    let mut after = before.clone();
    let mut seen = 0_u32;
    if relocate.moves.is_empty() {
        return Err(Rejection::Malformed("the relocation does not move any shards".to_owned()));
    }
    for (shard, target) in &relocate.moves {
        let Some(place) = after.placement.get_mut(usize::from(shard.0)) else {
            let total = before.placement.len();
            return Err(Rejection::Malformed(format!(
                "cannot move shard {} of a stripe that has {total} shards",
                shard.0
            )));
        };
        let bit = 1 << shard.0;
        if seen & bit != 0 {
            return Err(Rejection::Malformed(format!("shard {} is moved twice", shard.0)));
        }
        seen |= bit;
        check_target(layout, *target, *place == *target)?;
        *place = *target;
        after.persisted |= bit;
    }
    Ok(after)
}

/// Holders sweep a copy that nobody can name any more: what comes later than it said must not name it.
fn check_in_time(relocate: &Relocate, at: At<'_>) -> Result<(), Rejection> {
    if at.time <= relocate.not_after {
        return Ok(());
    }
    pacsvault_model::sometimes!("recovery: relocate refused: it came too late");
    let why = format!(
        "the relocation expired at {} ms and the catalog time is {} ms; start the move again",
        relocate.not_after.0, at.time.0
    );
    Err(Rejection::NotAllowed(why))
}

fn check_target(layout: &Layout, target: VolumeId, already: bool) -> Result<(), Rejection> {
    let known = layout.volumes.get(&target).ok_or_else(|| Rejection::Unknown(format!("volume {target}")))?;
    if known.state == VolumeState::Fenced {
        pacsvault_model::sometimes!("recovery: relocate refused: its target is fenced");
        return Err(Rejection::Fenced { volume: target });
    }
    if !layout.counts(target) {
        pacsvault_model::sometimes!("recovery: relocate refused: its target is away");
        return Err(Rejection::NotAllowed(format!("cannot move shards to volume {target}: it is down")));
    }
    if layout.draining(target) && !already {
        pacsvault_model::sometimes!("recovery: relocate refused: its target is being drained");
        return Err(Rejection::NotAllowed(format!("cannot move shards to volume {target}: it is being drained")));
    }
    Ok(())
}

/// Everything that the shards that count survived before, they must survive after. An operator who has volumes emptied
/// accepts that what exceeds the contract of the profile goes with them: then the contract itself is the measure, also for
/// the shards that must make room in the same step. Answers what is left of what was survived in that case.
fn check_no_weaker(
    layout: &Layout,
    seal: &CommitRecord,
    relocate: &Relocate,
    before: &StripeRecord,
    after: &StripeRecord,
) -> Result<Option<Vec<Failures>>, Rejection> {
    let data = seal.code.data();
    let claims = |stripe: &StripeRecord| {
        let counting = held(&stripe.placement, stripe.persisted).into_iter().filter(|one| layout.counts(one.volume));
        strongest(&counting.collect::<Vec<Held>>(), data, layout)
    };
    let now = claims(after);
    let drained = relocate
        .moves
        .iter()
        .any(|(shard, _)| before.placement.get(usize::from(shard.0)).is_some_and(|old| layout.draining(*old)));
    let promised = layout.profiles.get(&seal.profile).is_some_and(|profile| covers(&now, &profile.durability_target));
    match claims(before).into_iter().find(|one| !covers(&now, &DurabilityTarget::one(*one))) {
        None => Ok(None),
        Some(_) if drained && promised => Ok(Some(now)),
        Some(lost) => {
            pacsvault_model::sometimes!("recovery: relocate refused: it would weaken the stripe");
            Err(Rejection::TooWeak {
                stripe: relocate.stripe.0,
                why: format!("the stripe tolerates the loss of {lost} now, but would not after the move"),
            })
        }
    }
}

/// Where shards were before: of one that moved, the volume it was durable on; of one that was durable nowhere, where it
/// was before that.
fn former(
    mut former: BTreeMap<ShardIndex, VolumeId>,
    before: &StripeRecord,
    after: &StripeRecord,
    moves: &[(ShardIndex, VolumeId)],
) -> BTreeMap<ShardIndex, VolumeId> {
    for (shard, target) in moves {
        let old = before.placement.get(usize::from(shard.0));
        if let Some(old) = old.filter(|old| *old != target && before.persisted & (1 << shard.0) != 0) {
            former.insert(*shard, *old);
        }
    }
    let durable = held(&after.placement, after.persisted);
    former.retain(|shard, volume| !durable.contains(&Held { shard: *shard, volume: *volume }));
    former
}

/// Marks shards of one record as not durable, as far as they belong on `volume`.
fn clear_bits(
    overlay: &mut Overlay<'_>,
    instance: WriteId,
    mut record: Record,
    volume: VolumeId,
    damaged: &BTreeSet<(StripeIndex, ShardIndex)>,
) -> Result<(), Error> {
    let mut changed: BTreeMap<StripeIndex, u32> = BTreeMap::new();
    let mut placements = Placements::new(overlay);
    let mut total = 0;
    for (index, shard) in damaged {
        let Some(stripe) = record.stripe(*index) else { continue };
        let volumes = volumes(&mut placements, stripe)?;
        total = volumes.len();
        let here = volumes.get(usize::from(shard.0)) == Some(&volume);
        if here && stripe.persisted & (1 << shard.0) != 0 {
            stripe.persisted &= !(1 << shard.0);
            changed.insert(*index, stripe.persisted);
        }
    }
    drop(placements);
    if changed.is_empty() {
        return Ok(());
    }
    pacsvault_model::sometimes!("recovery: damaged shard struck off its record");
    for (stripe, persisted) in changed {
        note_missing(overlay, (instance, stripe), persisted, total)?;
    }
    record.store(overlay);
    Ok(())
}

/// Volumes of a stored stripe.
pub(crate) fn volumes(placements: &mut Placements<'_>, stripe: &v1::Stripe) -> Result<Vec<VolumeId>, Error> {
    placements.get(PlacementId(stripe.placement))
}

/// Forgets that a stripe was quarantined.
fn forget_quarantined(overlay: &mut Overlay<'_>, instance: WriteId, stripe: StripeIndex) -> Result<(), Error> {
    let key = keys::quarantined(instance, stripe);
    if overlay.get(&key)?.is_some() {
        overlay.delete(key);
    }
    Ok(())
}
