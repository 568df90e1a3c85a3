//! The state that repair and garbage collection work from: stripe totals, stripes by placement or volume, missing
//! shards, quarantined stripes and tombstones.
//!
//! **Invariants.** Queries are pure functions of a view. Totals cover only live records. An index may list stripes that
//! have since been deleted. [`stripe_state`] is authoritative, and repair does not touch a stripe that it does not
//! return.

pub(crate) mod commands;

use std::collections::BTreeMap;

use pacsvault_model::{
    catalog::{
        Error, View,
        query::{HeldStripe, StripePosition},
    },
    health::{Group, Quarantined, StripeState, Sums},
    ids::{LayoutVersion, LogIndex, PlacementId, ProfileName, ShardIndex, StripeIndex, VolumeId, WallMillis, WriteId},
    layout::{Profile, profile::Code},
    wire::{moved, open, parse, required, text, v1},
};

use crate::{
    derived::sums::read_sums,
    keys,
    objects::{Placements, read_instance},
};

/// Rows read at once.
const ROWS: usize = 1_024;
/// Quarantined stripes that are counted; nobody needs to tell more of them apart.
const COUNTED_MAX: u64 = 100_000;

/// All stripes of live records, by placement and version of their profile. Reads one row per group and one per placement.
/// # Errors
/// The state is unreadable.
pub fn groups(view: &dyn View) -> Result<Vec<Group>, Error> {
    let mut groups = Vec::new();
    let mut codes: BTreeMap<(ProfileName, u32), Code> = BTreeMap::new();
    let mut placements = Placements::new(view);
    let (mut from, to) = keys::all_sums();
    loop {
        let rows = view.scan(&from, &to, ROWS)?;
        let end = rows.len() < ROWS;
        for (key, value) in rows {
            let (placement, profile, profile_version) = keys::parse_sums(&key)?;
            let named = (profile, profile_version);
            let code = match codes.get(&named) {
                Some(code) => *code,
                None => read_code(view, &named.0, named.1)?,
            };
            codes.insert(named.clone(), code);
            groups.push(Group {
                placement,
                volumes: placements.get(placement)?,
                profile: named.0,
                profile_version,
                code,
                sums: read_sums(&value)?,
            });
            from = keys::after(key);
        }
        if end {
            return Ok(groups);
        }
    }
}

fn read_code(view: &dyn View, name: &ProfileName, version: u32) -> Result<Code, Error> {
    let gone = || Error::Inconsistent(format!("version {version} of profile {name} is missing"));
    let bytes = view.get(&keys::profile(name, version))?.ok_or_else(gone)?;
    Ok(Profile::try_from(open::<v1::Profile>("profile record", &bytes)?)?.code)
}

/// Stripes that share `placement`, of all profiles, in the order in which their attempts began. Some may be deleted by
/// now: ask [`stripe_state`]. At most `limit`, after `after`; fewer only at the end.
/// # Errors
/// The state is unreadable.
pub fn group_stripes(
    view: &dyn View,
    placement: PlacementId,
    after: Option<(WriteId, StripeIndex)>,
    limit: usize,
) -> Result<Vec<(WriteId, StripeIndex)>, Error> {
    let (mut from, to) = keys::placement_stripes(placement);
    if let Some((instance, stripe)) = after {
        from = keys::after(keys::placement_stripe(placement, instance, stripe));
    }
    view.scan(&from, &to, limit)?.iter().map(|(key, _)| keys::parse_placement_stripe(key)).collect()
}

/// One stripe as the catalog has it now; `None` when it is unknown, deleted, or belongs to an encoding that was replaced.
/// # Errors
/// The state is unreadable.
pub fn stripe_state(view: &dyn View, instance: WriteId, stripe: StripeIndex) -> Result<Option<StripeState>, Error> {
    let Some(record) = read_instance(view, instance)?.filter(|record| record.deleted.is_none()) else {
        return Ok(None);
    };
    let seal: v1::Commit = required("commit of a version record", record.commit)?;
    let at = usize::try_from(stripe.0).ok().and_then(|at| seal.stripes.get(at));
    let Some(stored) = at else { return Ok(None) };
    let latest = record.moved.iter().find(|one| one.stripe == stripe.0).map(moved).transpose()?;
    Ok(Some(StripeState {
        instance,
        stripe,
        stripe_bytes: stored.stripe_bytes,
        code: parse("code", seal.code)?,
        profile: text("profile name", &seal.profile)?,
        volumes: Placements::new(view).get(PlacementId(stored.placement))?,
        persisted: stored.persisted,
        former: latest.map(|(_, moved)| moved.former).unwrap_or_default(),
    }))
}

/// Quarantined stripes, in id order, at most `limit`; and how many there are, counted up to 100 000.
/// # Errors
/// The state is unreadable.
pub fn quarantined(view: &dyn View, limit: usize) -> Result<(Vec<Quarantined>, u64), Error> {
    let mut found = Vec::new();
    let mut total = 0;
    let (mut from, to) = keys::all_quarantined();
    loop {
        let rows = view.scan(&from, &to, ROWS)?;
        let end = rows.len() < ROWS;
        for (key, value) in rows {
            if found.len() < limit {
                found.push(read_quarantined(keys::parse_quarantined(&key)?, &value)?);
            }
            total += 1;
            from = keys::after(key);
        }
        if end || total >= COUNTED_MAX {
            return Ok((found, total.min(COUNTED_MAX)));
        }
    }
}

/// Why this stripe is quarantined, if it is.
/// # Errors
/// The state is unreadable.
pub fn quarantined_stripe(
    view: &dyn View,
    instance: WriteId,
    stripe: StripeIndex,
) -> Result<Option<Quarantined>, Error> {
    view.get(&keys::quarantined(instance, stripe))?
        .map(|value| read_quarantined((instance, stripe), &value))
        .transpose()
}

fn read_quarantined((instance, stripe): (WriteId, StripeIndex), value: &[u8]) -> Result<Quarantined, Error> {
    let record: v1::QuarantineRecord = open("quarantine record", value)?;
    let (since, layout) = (WallMillis(record.since_millis), LayoutVersion(record.layout_version));
    Ok(Quarantined { instance, stripe, reason: record.reason, since, layout })
}

/// What each volume holds by these groups: a stripe counts once per shard that is placed there.
pub fn volume_sums(groups: &[Group]) -> BTreeMap<VolumeId, Sums> {
    let mut volumes: BTreeMap<VolumeId, Sums> = BTreeMap::new();
    for group in groups {
        for volume in &group.volumes {
            let held = volumes.entry(*volume).or_default();
            held.stripes += group.sums.stripes;
            held.content_bytes += group.sums.content_bytes;
            held.shard_bytes += group.sums.shard_bytes;
        }
    }
    volumes
}

/// Stripes that were ever given to `volume`, as a range scan over its placements: what it held, for repair and for
/// the reconciliation of a returning volume. At most `limit` of them, after `after`; fewer only at the end.
/// # Errors
/// The state is unreadable.
pub fn stripes_on(
    view: &dyn View,
    volume: VolumeId,
    after: Option<StripePosition>,
    limit: usize,
) -> Result<Vec<HeldStripe>, Error> {
    let (mut from, to) = keys::volume_placements(volume);
    if let Some(position) = after {
        from = keys::volume_placement(volume, position.placement);
    }
    let mut placements = Placements::new(view);
    let mut held = Vec::new();
    while held.len() < limit {
        let Some((key, _)) = view.scan(&from, &to, 1)?.into_iter().next() else { break };
        let placement = keys::parse_volume_placement(&key)?;
        let volumes = placements.get(placement)?;
        let shards: Vec<ShardIndex> = (0_u8..=u8::MAX)
            .zip(&volumes)
            .filter(|(_, one)| **one == volume)
            .map(|(index, _)| ShardIndex(index))
            .collect();
        let (mut first, last) = keys::placement_stripes(placement);
        if let Some(position) = after.filter(|position| position.placement == placement) {
            first = keys::after(keys::placement_stripe(placement, position.instance, position.stripe));
        }
        for (key, _) in view.scan(&first, &last, limit - held.len())? {
            let (instance, stripe) = keys::parse_placement_stripe(&key)?;
            let position = StripePosition { placement, instance, stripe };
            held.push(HeldStripe { position, shards: shards.clone() });
        }
        from = keys::after(key);
    }
    Ok(held)
}

/// Stripes of live instances with shards that are not durable where they belong, in id order: repair's standing work. At most
/// `limit` of them, after `after`; fewer only at the end.
/// # Errors
/// The state is unreadable.
pub fn missing_shards(
    view: &dyn View,
    after: Option<(WriteId, StripeIndex)>,
    limit: usize,
) -> Result<Vec<(WriteId, StripeIndex)>, Error> {
    let (mut from, to) = keys::all_missing();
    if let Some((instance, stripe)) = after {
        from = keys::after(keys::missing(instance, stripe));
    }
    view.scan(&from, &to, limit)?.iter().map(|(key, _)| keys::parse_missing(key)).collect()
}

/// Deleted instances in the order of their deletes, each with the entry that deleted it: what may be swept. At most
/// `limit` of them, after `after`; fewer only at the end.
/// # Errors
/// The state is unreadable.
pub fn deleted_instances(
    view: &dyn View,
    after: Option<(LogIndex, WriteId)>,
    limit: usize,
) -> Result<Vec<(LogIndex, WriteId)>, Error> {
    let (mut from, to) = keys::tombstones();
    if let Some((index, instance)) = after {
        from = keys::after(keys::tombstone(index, instance));
    }
    view.scan(&from, &to, limit)?.iter().map(|(key, _)| keys::parse_tombstone(key)).collect()
}
