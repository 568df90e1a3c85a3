//! The state that repair and garbage collection work from: stripe totals, stripes by placement or
//! volume, missing shards, quarantined stripes and tombstones (the rows that list purged or
//! replaced writes, whose shards may be freed).
//!
//! # Invariants
//!
//! - Queries are pure functions of a view.
//! - Totals cover only live records.
//! - A query may list stripes that have since been deleted. [`stripe_state`] is authoritative, and
//!   repair does not touch a stripe for which it returns `None`.

pub(crate) mod commands;

use std::collections::BTreeMap;

use pacsvault_model::{
    catalog::{
        Error, View,
        query::{StripeOnVolume, StripePosition},
    },
    health::{QuarantinedStripe, StripeGroup, StripeState, StripeTotals},
    ids::{
        LayoutVersion, LogIndex, ObjectScope, PlacementId, ProfileName, ShardIndex, StripeIndex,
        VolumeId, WallMillis, WriteId,
    },
    layout::{Profile, profile::Code},
    wire::{decode_framed, parse, parse_relocation, parse_text, required, v1},
};

use crate::{
    derived::stripe_totals::parse_totals,
    keys,
    objects::{PlacementReader, by_write_id, read_by_write_id},
    versions::missing_index,
};

/// The number of rows read per scan.
const SCAN_ROWS: usize = 1_024;
/// The count of quarantined stripes saturates at this number, which bounds the scan.
const QUARANTINE_COUNT_MAX: u64 = 100_000;

/// Returns the totals of all live stripes, grouped by placement and profile version. It reads one
/// row for each group, placement and profile version.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn groups(view: &dyn View) -> Result<Vec<StripeGroup>, Error> {
    let mut groups = Vec::new();
    let mut codes: BTreeMap<(ProfileName, u32), Code> = BTreeMap::new();
    let mut placements = PlacementReader::new(view);
    let (mut from, to) = keys::all_stripe_totals();
    loop {
        let rows = view.scan(&from, &to, SCAN_ROWS)?;
        let is_end = rows.len() < SCAN_ROWS;
        for (key, value) in rows {
            let (placement, profile, profile_version) = keys::parse_stripe_totals(&key)?;
            let profile_key = (profile, profile_version);
            let code = match codes.get(&profile_key) {
                Some(code) => *code,
                None => read_code(view, &profile_key.0, profile_key.1)?,
            };
            codes.insert(profile_key.clone(), code);
            groups.push(StripeGroup {
                placement,
                volumes: placements.get(placement)?,
                profile: profile_key.0,
                profile_version,
                code,
                totals: parse_totals(&value)?,
            });
            from = keys::after(key);
        }
        if is_end {
            return Ok(groups);
        }
    }
}

fn read_code(view: &dyn View, name: &ProfileName, version: u32) -> Result<Code, Error> {
    let missing = || Error::Inconsistent(format!("version {version} of profile {name} is missing"));
    let bytes = view
        .get(&keys::profile(name, version))?
        .ok_or_else(missing)?;
    Ok(Profile::try_from(decode_framed::<v1::Profile>("profile record", &bytes)?)?.code)
}

/// Returns the stripes of all profiles that have `placement`, ordered by the start time of their
/// writes and continuing after `after`. It returns fewer than `limit` only at the end.
///
/// Some of the stripes may have been deleted since. Use [`stripe_state`] to check.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn group_stripes(
    view: &dyn View,
    placement: PlacementId,
    after: Option<(WriteId, StripeIndex)>,
    limit: usize,
) -> Result<Vec<(WriteId, StripeIndex)>, Error> {
    let (mut from, to) = keys::placement_stripes(placement);
    if let Some((write_id, stripe)) = after {
        from = keys::after(keys::placement_stripe(placement, write_id, stripe));
    }
    view.scan(&from, &to, limit)?
        .iter()
        .map(|(key, _)| keys::parse_placement_stripe(key))
        .collect()
}

/// Returns the current state of a stripe, or `None` if it is unknown, purged or part of a replaced
/// encoding.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn stripe_state(
    view: &dyn View,
    write_id: WriteId,
    stripe: StripeIndex,
) -> Result<Option<StripeState>, Error> {
    let Some(record) = read_by_write_id(view, write_id)?.filter(|record| record.deleted.is_none())
    else {
        return Ok(None);
    };
    let commit: v1::Commit = required("commit of a version record", record.commit)?;
    let found = usize::try_from(stripe.0)
        .ok()
        .and_then(|index| commit.stripes.get(index));
    let Some(stored) = found else { return Ok(None) };
    let last_move = record
        .moved
        .iter()
        .find(|entry| entry.stripe == stripe.0)
        .map(parse_relocation)
        .transpose()?;
    Ok(Some(StripeState {
        write_id,
        stripe,
        stripe_bytes: stored.stripe_bytes,
        code: parse("code", commit.code)?,
        profile: parse_text("profile name", &commit.profile)?,
        volumes: PlacementReader::new(view).get(PlacementId(stored.placement))?,
        persisted: stored.persisted,
        former: last_move.map(|(_, moved)| moved.former).unwrap_or_default(),
    }))
}

/// Returns up to `limit` quarantined stripes in ID order, and their total number, which saturates
/// at 100,000.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn quarantined(view: &dyn View, limit: usize) -> Result<(Vec<QuarantinedStripe>, u64), Error> {
    let mut stripes = Vec::new();
    let mut total = 0;
    let (mut from, to) = keys::all_quarantined();
    loop {
        let rows = view.scan(&from, &to, SCAN_ROWS)?;
        let is_end = rows.len() < SCAN_ROWS;
        for (key, value) in rows {
            if stripes.len() < limit {
                let (write_id, stripe) = keys::parse_quarantined(&key)?;
                stripes.push(read_quarantined(view, write_id, stripe, &value)?);
            }
            total += 1;
            from = keys::after(key);
        }
        if is_end || total >= QUARANTINE_COUNT_MAX {
            return Ok((stripes, total.min(QUARANTINE_COUNT_MAX)));
        }
    }
}

/// Returns the quarantine record of a stripe, if it is quarantined.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn quarantined_stripe(
    view: &dyn View,
    write_id: WriteId,
    stripe: StripeIndex,
) -> Result<Option<QuarantinedStripe>, Error> {
    view.get(&keys::quarantined(write_id, stripe))?
        .map(|value| read_quarantined(view, write_id, stripe, &value))
        .transpose()
}

fn read_quarantined(
    view: &dyn View,
    write_id: WriteId,
    stripe: StripeIndex,
    value: &[u8],
) -> Result<QuarantinedStripe, Error> {
    let record: v1::QuarantineRecord = decode_framed("quarantine record", value)?;
    let since = WallMillis(record.since_millis);
    let layout = LayoutVersion(record.layout_version);
    Ok(QuarantinedStripe {
        scope: by_write_id(view, write_id)?.map(|write| ObjectScope::containing(&write.commit.key)),
        write_id,
        stripe,
        reason: record.reason,
        since,
        layout,
    })
}

/// Returns the totals of `groups` by volume. A stripe is counted once for each of its shards on the
/// volume.
pub fn totals_by_volume(groups: &[StripeGroup]) -> BTreeMap<VolumeId, StripeTotals> {
    let mut volumes: BTreeMap<VolumeId, StripeTotals> = BTreeMap::new();
    for group in groups {
        for volume in &group.volumes {
            let totals = volumes.entry(*volume).or_default();
            totals.stripes += group.totals.stripes;
            totals.content_bytes += group.totals.content_bytes;
            totals.shard_bytes += group.totals.shard_bytes;
        }
    }
    volumes
}

/// Returns the stripes whose placement includes `volume`, continuing after `after`. It returns
/// fewer than `limit` only at the end.
///
/// This query is used for repair, and to reconcile a volume that returns to service with the
/// catalog.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn stripes_on(
    view: &dyn View,
    volume: VolumeId,
    after: Option<StripePosition>,
    limit: usize,
) -> Result<Vec<StripeOnVolume>, Error> {
    let (mut from, to) = keys::volume_placements(volume);
    if let Some(position) = after {
        from = keys::volume_placement(volume, position.placement);
    }
    let mut placements = PlacementReader::new(view);
    let mut stripes = Vec::new();
    while stripes.len() < limit {
        let Some((key, _)) = view.scan(&from, &to, 1)?.into_iter().next() else {
            break;
        };
        let placement = keys::parse_volume_placement(&key)?;
        let volumes = placements.get(placement)?;
        let shards: Vec<ShardIndex> = (0_u8..=u8::MAX)
            .zip(&volumes)
            .filter(|(_, candidate)| **candidate == volume)
            .map(|(index, _)| ShardIndex(index))
            .collect();
        let (mut first, last) = keys::placement_stripes(placement);
        if let Some(position) = after.filter(|position| position.placement == placement) {
            first = keys::after(keys::placement_stripe(
                placement,
                position.write_id,
                position.stripe,
            ));
        }
        for (key, _) in view.scan(&first, &last, limit - stripes.len())? {
            let (write_id, stripe) = keys::parse_placement_stripe(&key)?;
            let position = StripePosition {
                placement,
                write_id,
                stripe,
            };
            stripes.push(StripeOnVolume {
                position,
                shards: shards.clone(),
            });
        }
        from = keys::after(key);
    }
    Ok(stripes)
}

/// Returns the live stripes that have a shard that is not persisted on its assigned volume, in ID
/// order and continuing after `after`. They are the backlog of repair. It returns fewer than
/// `limit` only at the end.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn missing_shards(
    view: &dyn View,
    after: Option<(WriteId, StripeIndex)>,
    limit: usize,
) -> Result<Vec<(WriteId, StripeIndex)>, Error> {
    let after = after.map(|(write_id, stripe)| keys::missing(write_id, stripe));
    missing_index()
        .scan(view, after, u64::MAX, limit)?
        .iter()
        .map(|(key, _)| keys::parse_missing(key))
        .collect()
}

/// Returns the writes whose shards may be garbage collected, each with the index of the entry that
/// purged or replaced it, in log order and continuing after `after`. It returns fewer than `limit`
/// only at the end.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn deleted_writes(
    view: &dyn View,
    after: Option<(LogIndex, WriteId)>,
    limit: usize,
) -> Result<Vec<(LogIndex, WriteId)>, Error> {
    let (mut from, to) = keys::tombstones();
    if let Some((index, write_id)) = after {
        from = keys::after(keys::tombstone(index, write_id));
    }
    view.scan(&from, &to, limit)?
        .iter()
        .map(|(key, _)| keys::parse_tombstone(key))
        .collect()
}
