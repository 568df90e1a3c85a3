//! The totals of each stripe group, which consists of all stripes with the same placement and
//! profile version. Cluster health is computed from these totals instead of from individual
//! stripes.
//!
//! # Invariants
//!
//! A row is the sum over exactly the stripes of live records in its group, and an empty group has
//! no row. Replicas with the same records therefore have the same totals. A total that would become
//! negative shows that the rows are wrong.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::{
    catalog::{Error, View},
    encryption::content_bytes,
    health::StripeTotals,
    ids::{LogIndex, PlacementId, ProfileName},
    layout::profile::Code,
    wire::{decode_framed, encode_framed, parse, parse_text, required, v1},
};

use crate::{derived::table::DerivedTable, keys, overlay::Overlay};

/// The most placements whose totals are cached. Each takes about 200 bytes, so the cache takes a
/// few MiB.
const CACHED_PLACEMENTS_MAX: usize = 16_384;

/// The totals of one profile version within a placement.
struct CachedGroup {
    profile: ProfileName,
    version: u32,
    /// The stored totals, or `None` if they have not been read yet.
    stored: Option<StripeTotals>,
    added: StripeTotals,
    removed: StripeTotals,
}

/// The buffered changes to the totals, and a cache of recently used rows.
#[derive(Default)]
pub(crate) struct StripeTotalsTable {
    cache: BTreeMap<PlacementId, Vec<CachedGroup>>,
    dirty: BTreeSet<PlacementId>,
}

/// Returns the totals of a single stripe of `stripe_bytes` bytes.
fn single_stripe(code: Code, stripe_bytes: u64) -> StripeTotals {
    StripeTotals {
        stripes: 1,
        content_bytes: content_bytes(stripe_bytes),
        shard_bytes: code.shard_bytes(stripe_bytes),
    }
}

fn accumulate(total: &mut StripeTotals, increment: StripeTotals) {
    // These sums do not overflow, because a cluster stores far fewer than 2^64 bytes.
    total.stripes += increment.stripes;
    total.content_bytes += increment.content_bytes;
    total.shard_bytes += increment.shard_bytes;
}

impl StripeTotalsTable {
    fn group_mut(
        &mut self,
        placement: PlacementId,
        profile: &ProfileName,
        version: u32,
    ) -> &mut CachedGroup {
        self.dirty.insert(placement);
        let groups = self.cache.entry(placement).or_default();
        match groups
            .iter()
            .position(|group| group.version == version && group.profile == *profile)
        {
            Some(position) => &mut groups[position],
            None => {
                let added = StripeTotals::default();
                let removed = StripeTotals::default();
                groups.push(CachedGroup {
                    profile: profile.clone(),
                    version,
                    stored: None,
                    added,
                    removed,
                });
                let last = groups.len() - 1;
                &mut groups[last]
            }
        }
    }

    /// Adds each stripe of `record` to the counter that `select_counter` selects in the stripe's
    /// group.
    fn count(
        &mut self,
        record: &v1::StoredVersion,
        select_counter: fn(&mut CachedGroup) -> &mut StripeTotals,
    ) -> Result<(), Error> {
        let commit = required("commit", record.commit.as_ref())?;
        let profile: ProfileName = parse_text("profile", &commit.profile)?;
        let code: Code = parse("code", commit.code)?;
        for stripe in &commit.stripes {
            let group = self.group_mut(
                PlacementId(stripe.placement),
                &profile,
                commit.profile_version,
            );
            accumulate(
                select_counter(group),
                single_stripe(code, stripe.stripe_bytes),
            );
        }
        Ok(())
    }
}

impl DerivedTable for StripeTotalsTable {
    fn name(&self) -> &'static str {
        "sums"
    }

    fn version(&self) -> u32 {
        1
    }

    fn key_range(&self) -> keys::Range {
        keys::all_stripe_totals()
    }

    fn on_record_changed(
        &mut self,
        before: Option<&v1::StoredVersion>,
        after: Option<&v1::StoredVersion>,
    ) -> Result<(), Error> {
        before.map_or(Ok(()), |record| {
            self.count(record, |group| &mut group.removed)
        })?;
        after.map_or(Ok(()), |record| {
            self.count(record, |group| &mut group.added)
        })
    }

    fn flush(&mut self, overlay: &mut Overlay<'_>, _index: LogIndex) -> Result<bool, Error> {
        for placement in std::mem::take(&mut self.dirty) {
            for group in self.cache.get_mut(&placement).into_iter().flatten() {
                if !group.flush(overlay, placement)? {
                    return Ok(false);
                }
            }
        }
        if self.cache.len() > CACHED_PLACEMENTS_MAX {
            self.cache.clear();
        }
        Ok(true)
    }

    fn reset(&mut self) {
        *self = Self::default();
    }
}

impl CachedGroup {
    fn flush(&mut self, overlay: &mut Overlay<'_>, placement: PlacementId) -> Result<bool, Error> {
        let added = std::mem::take(&mut self.added);
        let removed = std::mem::take(&mut self.removed);
        if added == removed {
            return Ok(true);
        }
        let key = keys::stripe_totals(placement, &self.profile, self.version);
        let before = match self.stored {
            Some(stored) => stored,
            None => overlay
                .get(&key)?
                .map(|value| parse_totals(&value))
                .transpose()?
                .unwrap_or_default(),
        };
        let updated = |field: fn(&StripeTotals) -> u64| {
            field(&before)
                .checked_add(field(&added))?
                .checked_sub(field(&removed))
        };
        let after = updated(|totals| totals.stripes)
            .zip(updated(|totals| totals.content_bytes))
            .zip(updated(|totals| totals.shard_bytes));
        let Some(((stripes, content_bytes), shard_bytes)) = after else {
            return Ok(false);
        };
        let after = StripeTotals {
            stripes,
            content_bytes,
            shard_bytes,
        };
        store_totals(overlay, key, after);
        self.stored = Some(after);
        Ok(true)
    }
}

fn store_totals(overlay: &mut Overlay<'_>, key: Vec<u8>, totals: StripeTotals) {
    if totals == StripeTotals::default() {
        overlay.delete_outside_digest(key);
        return;
    }
    overlay.put_outside_digest(key, encode_framed(&v1::StripeTotals::from(totals)));
}

pub(crate) fn parse_totals(value: &[u8]) -> Result<StripeTotals, Error> {
    decode_framed::<v1::StripeTotals>("totals record", value).map(StripeTotals::from)
}
