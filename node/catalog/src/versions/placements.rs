//! Assigns a short ID to each ordered list of volumes. IDs increase and are never reused.

use pacsvault_model::{
    catalog::{Error, View},
    ids::{PlacementId, VolumeId},
    wire::{open, v1},
};

use crate::keys;

/// Interned placements kept in memory: a 100-node cluster draws from a few thousand; 4 096 × 32 × 16 bytes ≤ 2 MiB.
pub(crate) const PLACEMENTS_CACHED: usize = 4_096;

pub(crate) fn find_placement(view: &dyn View, volumes: &[VolumeId]) -> Result<Option<PlacementId>, Error> {
    let Some(bytes) = view.get(&keys::placement_of(volumes))? else { return Ok(None) };
    let record: v1::PlacementRecord = open("placement record", &bytes)?;
    Ok(Some(PlacementId(record.id)))
}
