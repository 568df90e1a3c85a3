//! Shards on volumes that nothing names.
//!
//! **Invariants.** A shard counts as named where its record places it, persisted or not.

use pacsvault_catalog::objects;
use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{LogIndex, VolumeId},
    layout::Layout,
    shard::ShardId,
};

use super::disks::survivors;
use crate::cluster::Cluster;

/// Why nothing names a shard that lies on a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Why {
    /// The catalog names another volume, since this entry.
    Elsewhere(LogIndex),
    /// This entry deleted its version, or put another encoding in its place.
    Deleted(LogIndex),
    /// Its attempt was not sealed.
    Unsealed,
}

/// A shard that nothing names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Orphan {
    /// Which.
    pub shard: ShardId,
    /// Where it lies.
    pub volume: VolumeId,
    /// Why it should not.
    pub why: Why,
}

/// Looks through all volumes that the catalog counts.
///
/// # Errors
/// The catalog cannot be read.
pub fn orphans(cluster: &Cluster, replica: &dyn Replica, layout: &Layout) -> Result<Vec<Orphan>, String> {
    let mut found = Vec::new();
    let view = replica.view();
    for (volume, store) in survivors(cluster).into_iter().filter(|(volume, _)| layout.counts(*volume)) {
        let Some(store) = store else { continue };
        for shard in store.list(None, usize::MAX) {
            let sealed = objects::by_instance(view.as_ref(), shard.instance).map_err(|error| error.to_string())?;
            found.extend(unnamed(shard, volume, sealed.as_ref()).map(|why| Orphan { shard, volume, why }));
        }
    }
    Ok(found)
}

/// Why nothing names this shard on this volume; `None` when its record does.
fn unnamed(shard: ShardId, volume: VolumeId, sealed: Option<&CommittedVersion>) -> Option<Why> {
    let Some(sealed) = sealed else { return Some(Why::Unsealed) };
    if let Some(deletion) = &sealed.deleted {
        return Some(Why::Deleted(deletion.index));
    }
    let since = sealed.moved.get(&shard.stripe).map_or(sealed.index, |moved| moved.index);
    let stripe = sealed.commit.stripes.get(shard.stripe.0 as usize);
    let named = stripe.and_then(|stripe| stripe.placement.get(usize::from(shard.shard.0)));
    (named != Some(&volume)).then_some(Why::Elsewhere(since))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use pacsvault_model::{
        catalog::command::Moved,
        ids::{ShardIndex, StripeIndex},
    };

    use super::*;
    use crate::testing::{deletion, instance, record, volume};

    fn shard(stripe: u32, shard: u8) -> ShardId {
        ShardId { instance: instance(1), stripe: StripeIndex(stripe), shard: ShardIndex(shard) }
    }

    #[test]
    fn a_shard_is_named_only_where_its_record_places_it() {
        let sealed = record(1, 1, b"content");
        assert_eq!(unnamed(shard(0, 1), volume(1), Some(&sealed)), None);
        let elsewhere = Some(Why::Elsewhere(LogIndex(7)));
        assert_eq!(unnamed(shard(0, 1), volume(2), Some(&sealed)), elsewhere, "another shard of it lies there");
        assert_eq!(unnamed(shard(0, 1), volume(9), Some(&sealed)), elsewhere);
        assert_eq!(unnamed(shard(0, 3), volume(0), Some(&sealed)), elsewhere, "no shard of its code");
        assert_eq!(unnamed(shard(1, 0), volume(0), Some(&sealed)), elsewhere, "no stripe of it");
    }

    #[test]
    fn what_is_named_counts_as_named_also_while_it_is_not_persisted() {
        let mut sealed = record(1, 1, b"content");
        sealed.commit.stripes[0].persisted = 0b101;
        assert_eq!(unnamed(shard(0, 1), volume(1), Some(&sealed)), None, "repair will write it there");
    }

    #[test]
    fn a_copy_left_by_a_move_is_elsewhere_since_that_move() {
        let mut sealed = record(1, 1, b"content");
        sealed.commit.stripes[0].placement[1] = volume(5);
        sealed.moved.insert(
            StripeIndex(0),
            Moved { index: LogIndex(30), former: BTreeMap::from([(ShardIndex(1), volume(1))]) },
        );
        assert_eq!(unnamed(shard(0, 1), volume(1), Some(&sealed)), Some(Why::Elsewhere(LogIndex(30))));
        assert_eq!(unnamed(shard(0, 1), volume(5), Some(&sealed)), None);
    }

    #[test]
    fn of_deleted_and_unsealed_instances_nothing_is_named() {
        let mut sealed = record(1, 1, b"content");
        sealed.deleted = deletion(12);
        assert_eq!(unnamed(shard(0, 1), volume(1), Some(&sealed)), Some(Why::Deleted(LogIndex(12))));
        assert_eq!(unnamed(shard(0, 1), volume(1), None), Some(Why::Unsealed));
    }
}
