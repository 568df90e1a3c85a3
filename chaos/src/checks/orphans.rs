//! Finds orphans: shards on disk that the catalog does not reference.
//!
//! A shard is referenced on the volume where its record places it, whether or not the record marks
//! it as persisted.

use std::collections::{BTreeMap, btree_map::Entry};

use pacsvault_catalog::objects;
use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{LogIndex, VolumeId},
    layout::Layout,
    shard::ShardId,
};

use super::disks::{Stores, open_crash_images};
use crate::cluster::Cluster;

/// The reason why a shard is not referenced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OrphanReason {
    /// Since this log entry, the catalog places the shard on another volume.
    PlacedElsewhere(LogIndex),
    /// This log entry deleted the version or replaced it with another encoding.
    Deleted(LogIndex),
    /// The write was never committed.
    Uncommitted,
}

/// A shard on disk that the catalog does not reference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Orphan {
    pub shard: ShardId,
    pub volume: VolumeId,
    pub reason: OrphanReason,
}

impl Orphan {
    /// Returns whether the volume has deleted the shard, but a fault has corrupted the tombstone.
    /// The shard reappears after the next restart, and is collected then.
    pub(crate) fn has_corrupt_tombstone(&self, cluster: &Cluster) -> bool {
        let is_damaged = cluster.corruption().is_corrupted(self.volume);
        is_damaged && cluster.has_shard(self.volume, self.shard) == Some(false)
    }
}

/// Returns the orphans on all available volumes.
///
/// # Errors
///
/// Fails if the catalog cannot be read.
pub fn find_orphans(
    cluster: &Cluster,
    replica: &dyn Replica,
    layout: &Layout,
) -> Result<Vec<Orphan>, String> {
    find_orphans_in(&open_crash_images(cluster), replica, layout)
}

/// Like [`find_orphans`], for volumes that the caller has already opened.
pub(crate) fn find_orphans_in(
    stores: &Stores,
    replica: &dyn Replica,
    layout: &Layout,
) -> Result<Vec<Orphan>, String> {
    let mut orphans = Vec::new();
    let mut records = BTreeMap::new();
    let view = replica.view();
    for (&volume, store) in stores
        .iter()
        .filter(|(volume, _)| layout.is_available(**volume))
    {
        let Some(store) = store else { continue };
        for shard in store.list(None, usize::MAX) {
            let committed: &Option<CommittedVersion> = match records.entry(shard.write_id) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    let record = objects::by_write_id(view.as_ref(), shard.write_id);
                    entry.insert(record.map_err(|error| error.to_string())?)
                }
            };
            orphans.extend(
                orphan_reason(shard, volume, committed.as_ref()).map(|reason| Orphan {
                    shard,
                    volume,
                    reason,
                }),
            );
        }
    }
    Ok(orphans)
}

/// Returns why this copy of the shard is an orphan, or `None` if its record references it.
fn orphan_reason(
    shard: ShardId,
    volume: VolumeId,
    committed: Option<&CommittedVersion>,
) -> Option<OrphanReason> {
    let Some(committed) = committed else {
        return Some(OrphanReason::Uncommitted);
    };
    if let Some(deletion) = &committed.deleted {
        return Some(OrphanReason::Deleted(deletion.index));
    }
    let since = committed
        .relocations
        .get(&shard.stripe)
        .map_or(committed.index, |moved| moved.index);
    let stripe = committed.commit.stripes.get(shard.stripe.0 as usize);
    let placed_on = stripe.and_then(|stripe| stripe.placement.get(usize::from(shard.shard.0)));
    (placed_on != Some(&volume)).then_some(OrphanReason::PlacedElsewhere(since))
}

#[cfg(test)]
mod tests {
    use pacsvault_model::{
        catalog::command::Relocation,
        ids::{ShardIndex, StripeIndex},
    };

    use super::*;
    use crate::testing::{deletion, record, volume, write_id};

    fn shard(stripe: u32, shard: u8) -> ShardId {
        ShardId {
            write_id: write_id(1),
            stripe: StripeIndex(stripe),
            shard: ShardIndex(shard),
        }
    }

    #[test]
    fn shard_is_referenced_only_on_its_placed_volume() {
        let committed = record(1, 1, b"content");
        assert_eq!(
            orphan_reason(shard(0, 1), volume(1), Some(&committed)),
            None
        );
        let elsewhere = Some(OrphanReason::PlacedElsewhere(LogIndex(7)));
        assert_eq!(
            orphan_reason(shard(0, 1), volume(2), Some(&committed)),
            elsewhere,
            "this volume stores a different shard"
        );
        assert_eq!(
            orphan_reason(shard(0, 1), volume(9), Some(&committed)),
            elsewhere
        );
        assert_eq!(
            orphan_reason(shard(0, 3), volume(0), Some(&committed)),
            elsewhere,
            "the shard index is out of range"
        );
        assert_eq!(
            orphan_reason(shard(1, 0), volume(0), Some(&committed)),
            elsewhere,
            "the stripe index is out of range"
        );
    }

    #[test]
    fn unpersisted_shard_is_still_referenced() {
        let mut committed = record(1, 1, b"content");
        committed.commit.stripes[0].persisted = 0b101;
        assert_eq!(
            orphan_reason(shard(0, 1), volume(1), Some(&committed)),
            None,
            "repair will write it there"
        );
    }

    #[test]
    fn old_copy_becomes_orphan_at_relocation() {
        let mut committed = record(1, 1, b"content");
        committed.commit.stripes[0].placement[1] = volume(5);
        committed.relocations.insert(
            StripeIndex(0),
            Relocation {
                index: LogIndex(30),
                former: BTreeMap::from([(ShardIndex(1), volume(1))]),
            },
        );
        assert_eq!(
            orphan_reason(shard(0, 1), volume(1), Some(&committed)),
            Some(OrphanReason::PlacedElsewhere(LogIndex(30)))
        );
        assert_eq!(
            orphan_reason(shard(0, 1), volume(5), Some(&committed)),
            None
        );
    }

    #[test]
    fn shards_of_deleted_or_uncommitted_writes_are_orphans() {
        let mut committed = record(1, 1, b"content");
        committed.deleted = deletion(12);
        assert_eq!(
            orphan_reason(shard(0, 1), volume(1), Some(&committed)),
            Some(OrphanReason::Deleted(LogIndex(12)))
        );
        assert_eq!(
            orphan_reason(shard(0, 1), volume(1), None),
            Some(OrphanReason::Uncommitted)
        );
    }
}
