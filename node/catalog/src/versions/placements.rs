//! Assigns a short ID to each placement, which is the ordered list of volumes that store the shards
//! of a stripe. IDs increase and are never reused.

use std::collections::BTreeMap;

use pacsvault_model::{
    catalog::{Error, View},
    ids::{PlacementId, VolumeId},
    wire::{decode_framed, encode_framed, encode_volume_ids, v1},
};

use crate::{keys, overlay::Overlay};

/// The capacity of the placement cache. A cluster of 100 nodes uses a few thousand placements, and
/// 4,096 placements of 32 volumes take 2 MiB.
const CACHED_PLACEMENTS_MAX: usize = 4_096;

/// The allocator of placement IDs, with a cache of recently used placements.
pub(crate) struct PlacementIds {
    next: PlacementId,
    cache: BTreeMap<Vec<VolumeId>, PlacementId>,
}

impl Default for PlacementIds {
    fn default() -> Self {
        Self::starting_at(PlacementId(1))
    }
}

impl PlacementIds {
    pub(crate) fn starting_at(next: PlacementId) -> Self {
        Self {
            next,
            cache: BTreeMap::new(),
        }
    }

    pub(crate) fn next(&self) -> PlacementId {
        self.next
    }

    /// Returns the ID of an ordered list of volumes, and allocates one if the list is new.
    pub(crate) fn intern(
        &mut self,
        overlay: &mut Overlay<'_>,
        volumes: &[VolumeId],
    ) -> Result<PlacementId, Error> {
        if let Some(id) = self.cache.get(volumes) {
            return Ok(*id);
        }
        let id = match find_placement(overlay, volumes)? {
            Some(id) => id,
            None => self.create_placement(overlay, volumes),
        };
        if self.cache.len() >= CACHED_PLACEMENTS_MAX {
            self.cache.clear();
        }
        self.cache.insert(volumes.to_vec(), id);
        Ok(id)
    }

    fn create_placement(&mut self, overlay: &mut Overlay<'_>, volumes: &[VolumeId]) -> PlacementId {
        let id = self.next;
        self.next.0 += 1;
        let record = encode_framed(&v1::PlacementRecord {
            id: id.0,
            volumes: encode_volume_ids(volumes),
        });
        overlay.put(keys::placement(id), record.clone());
        overlay.put(keys::placement_by_volumes(volumes), record);
        for volume in volumes {
            overlay.put(keys::volume_placement(*volume, id), Vec::new());
        }
        id
    }
}

fn find_placement(view: &dyn View, volumes: &[VolumeId]) -> Result<Option<PlacementId>, Error> {
    let Some(bytes) = view.get(&keys::placement_by_volumes(volumes))? else {
        return Ok(None);
    };
    let record: v1::PlacementRecord = decode_framed("placement record", &bytes)?;
    Ok(Some(PlacementId(record.id)))
}
