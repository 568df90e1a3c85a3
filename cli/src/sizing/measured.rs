//! The figures from which an estimate is projected. The section "Basis of the estimates" of
//! `docs/evaluation/sizing.md` gives the source of each.

use crate::sizing::units::{GIB, MIB};

pub(crate) const CATALOG_BYTES_PER_STUDY: f64 = 2_500.0;
pub(crate) const CATALOG_BYTES_PER_PACKED_INSTANCE: f64 = 100.0;
pub(crate) const CATALOG_BYTES_PER_RECENT_INSTANCE: f64 = 800.0;
pub(crate) const SEARCH_BYTES_PER_STUDY: f64 = 1_200.0;
/// The bounded buffers and caches of a node, which `docs/reference/limits.md` lists.
pub(crate) const NODE_BASE_MEMORY_BYTES: f64 = 2.0 * GIB;
pub(crate) const INDEX_BYTES_PER_SHARD: f64 = 63.0 * MIB / 1e6;
/// Counts the bytes of the rebuilt shards.
pub(crate) const REBUILD: Rate = Rate {
    studies_per_second: 400.0,
    bytes_per_second: 97e6,
};
/// Counts the bytes of the studies before compression.
pub(crate) const RECOVERY: Rate = Rate {
    studies_per_second: 270.0,
    bytes_per_second: 190e6,
};

/// The speed of a task that has a cost for each study and a cost for each byte.
pub(crate) struct Rate {
    /// The rate for studies of negligible size.
    studies_per_second: f64,
    /// The rate for large studies.
    bytes_per_second: f64,
}

impl Rate {
    pub fn seconds(&self, studies: f64, bytes: f64) -> f64 {
        studies / self.studies_per_second + bytes / self.bytes_per_second
    }
}
