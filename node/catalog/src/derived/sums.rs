//! Stripe totals by placement and profile version. They let cluster health be computed from placements instead of
//! individual stripes.
//!
//! **Invariants.** A row is the sum over exactly the stripes of live records in its group, and an empty group has no
//! row. Replicas with the same records therefore have the same totals. A total that would become negative proves that
//! the rows are wrong.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::{
    catalog::{Error, View},
    encryption::content_bytes,
    health::Sums,
    ids::{LogIndex, PlacementId, ProfileName},
    layout::profile::Code,
    wire::{frame, open, parse, required, text, v1},
};

use crate::{derived::table::Derived, keys, overlay::Overlay};

/// Placements whose sums are kept in memory: about 200 bytes each, so a few MiB.
const PLACEMENTS_KNOWN: usize = 16_384;

struct Known {
    profile: ProfileName,
    version: u32,
    /// As stored; absent when not yet read.
    stored: Option<Sums>,
    added: Sums,
    taken: Sums,
}

/// Changes of sums that are not yet in rows, and the rows read or written last.
#[derive(Default)]
pub(crate) struct SumsTable {
    known: BTreeMap<PlacementId, Vec<Known>>,
    changed: BTreeSet<PlacementId>,
}

/// One stripe of `stripe_bytes`.
fn one_stripe(code: Code, stripe_bytes: u64) -> Sums {
    Sums { stripes: 1, content_bytes: content_bytes(stripe_bytes), shard_bytes: code.shard_bytes(stripe_bytes) }
}

fn grow(sum: &mut Sums, by: Sums) {
    // No overflow: content is below 2^64 bytes, and each shard is no longer than the content of its stripe or one byte.
    sum.stripes += by.stripes;
    sum.content_bytes += by.content_bytes;
    sum.shard_bytes += by.shard_bytes;
}

impl SumsTable {
    fn of(&mut self, placement: PlacementId, profile: &ProfileName, version: u32) -> &mut Known {
        self.changed.insert(placement);
        let known = self.known.entry(placement).or_default();
        match known.iter().position(|one| one.version == version && one.profile == *profile) {
            Some(at) => &mut known[at],
            None => {
                let (added, taken) = (Sums::default(), Sums::default());
                known.push(Known { profile: profile.clone(), version, stored: None, added, taken });
                let last = known.len() - 1;
                &mut known[last]
            }
        }
    }

    /// Grows one side of the sums of each stripe's group.
    fn count(&mut self, record: &v1::StoredVersion, side: fn(&mut Known) -> &mut Sums) -> Result<(), Error> {
        let seal = required("commit", record.commit.as_ref())?;
        let profile: ProfileName = text("profile", &seal.profile)?;
        let code: Code = parse("code", seal.code)?;
        for stripe in &seal.stripes {
            let known = self.of(PlacementId(stripe.placement), &profile, seal.profile_version);
            grow(side(known), one_stripe(code, stripe.stripe_bytes));
        }
        Ok(())
    }
}

impl Derived for SumsTable {
    fn name(&self) -> &'static str {
        "sums"
    }

    fn version(&self) -> u32 {
        1
    }

    fn rows(&self) -> keys::Range {
        keys::all_sums()
    }

    fn changed(&mut self, before: Option<&v1::StoredVersion>, after: Option<&v1::StoredVersion>) -> Result<(), Error> {
        before.map_or(Ok(()), |record| self.count(record, |known| &mut known.taken))?;
        after.map_or(Ok(()), |record| self.count(record, |known| &mut known.added))
    }

    fn settle(&mut self, overlay: &mut Overlay<'_>, _at: LogIndex) -> Result<bool, Error> {
        for placement in std::mem::take(&mut self.changed) {
            for known in self.known.get_mut(&placement).into_iter().flatten() {
                if !known.settle(overlay, placement)? {
                    return Ok(false);
                }
            }
        }
        if self.known.len() > PLACEMENTS_KNOWN {
            self.known.clear();
        }
        Ok(true)
    }

    fn reset(&mut self) {
        *self = Self::default();
    }
}

impl Known {
    fn settle(&mut self, overlay: &mut Overlay<'_>, placement: PlacementId) -> Result<bool, Error> {
        let (added, taken) = (std::mem::take(&mut self.added), std::mem::take(&mut self.taken));
        if added == taken {
            return Ok(true);
        }
        let key = keys::sums(placement, &self.profile, self.version);
        let before = match self.stored {
            Some(stored) => stored,
            None => overlay.get(&key)?.map(|value| read_sums(&value)).transpose()?.unwrap_or_default(),
        };
        let moved = |of: fn(&Sums) -> u64| of(&before).checked_add(of(&added))?.checked_sub(of(&taken));
        let after =
            moved(|sums| sums.stripes).zip(moved(|sums| sums.content_bytes)).zip(moved(|sums| sums.shard_bytes));
        let Some(((stripes, content_bytes), shard_bytes)) = after else { return Ok(false) };
        let after = Sums { stripes, content_bytes, shard_bytes };
        put(overlay, key, after);
        self.stored = Some(after);
        Ok(true)
    }
}

fn put(overlay: &mut Overlay<'_>, key: Vec<u8>, sums: Sums) {
    if sums == Sums::default() {
        overlay.delete_outside_digest(key);
        return;
    }
    overlay.put_outside_digest(key, frame(&v1::StripeTotals::from(sums)));
}

pub(crate) fn read_sums(value: &[u8]) -> Result<Sums, Error> {
    open::<v1::StripeTotals>("totals record", value).map(Sums::from)
}
