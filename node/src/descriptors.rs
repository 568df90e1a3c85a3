//! Divides the process's file descriptors between storage and connections.
//!
//! The default limit is often 1,024, and every connection uses one descriptor. The node raises the
//! limit to the hard maximum, reserves descriptors for its volumes and stores, and allows
//! connections to use the rest. A flood of connections is therefore rejected before it can cause
//! disk operations to fail.

use pacsvault_ports::peer::Warning;
use pacsvault_volume::ResourceShortage;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Descriptors reserved for the RocksDB stores, outgoing connections and the async runtime.
const BASE_DESCRIPTORS: u64 = 512;
/// The minimum number of segment files assumed for a volume. A larger volume has about one segment
/// per GiB of capacity.
const SEGMENTS_MIN: u64 = 64;
const SEGMENT_BYTES_MAX: u64 = 1 << 30;
const DESCRIPTORS_PER_SEGMENT: u64 = 2;
/// The number of connections allowed regardless of the open file limit, enough for the cluster's
/// nodes and a few clients.
const CONNECTIONS_MIN: u64 = 64;

/// The allocation of file descriptors between storage and connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DescriptorBudget {
    /// The open file limit of the process.
    pub limit: u64,
    /// The number of descriptors reserved for volumes and stores.
    pub reserved: u64,
    /// The maximum number of concurrent connections.
    pub connections: usize,
}

/// Raises the open file limit to the hard limit, and returns the limit now in effect.
pub fn raise_limit() -> u64 {
    let before = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: before.maximum,
        maximum: before.maximum,
    };
    if before.current != before.maximum
        && let Err(error) = setrlimit(Resource::Nofile, raised)
    {
        tracing::warn!(%error, "cannot raise the open file limit");
    }
    // `None` means unlimited.
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

impl DescriptorBudget {
    /// Divides `limit` descriptors between volumes with the given `capacities` (in bytes) and at
    /// most `connections_max` connections.
    pub fn new(
        limit: u64,
        capacities: impl IntoIterator<Item = u64>,
        connections_max: usize,
    ) -> Self {
        let segment_count =
            |capacity_bytes: u64| SEGMENTS_MIN.max(capacity_bytes / SEGMENT_BYTES_MAX) + 2;
        let reserved = BASE_DESCRIPTORS
            + capacities
                .into_iter()
                .map(|capacity_bytes| DESCRIPTORS_PER_SEGMENT * segment_count(capacity_bytes))
                .sum::<u64>();
        let remaining = limit.saturating_sub(reserved).max(CONNECTIONS_MIN);
        let connections = usize::try_from(remaining)
            .unwrap_or(usize::MAX)
            .min(connections_max);
        Self {
            limit,
            reserved,
            connections,
        }
    }

    /// Returns a warning for the operator if the open file limit is too low.
    pub fn warning(self, connections_max: usize) -> Option<Warning> {
        let Self {
            limit,
            reserved,
            connections,
        } = self;
        let text = format!(
            "the open file limit of {limit} is too low: the catalog and the volumes need \
             {reserved} when full, and connections are limited to {connections}"
        );
        let shortage = ResourceShortage::Descriptors;
        self.is_low(connections_max)
            .then(|| Warning::new(shortage.code(), text, shortage.remedy()))
    }

    /// Returns true if full volumes could run out of descriptors, or if the budget allows fewer
    /// than a quarter of `connections_max` connections.
    pub fn is_low(self, connections_max: usize) -> bool {
        self.connections < connections_max / 4 || self.limit < self.reserved + CONNECTIONS_MIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONNECTIONS_MAX: usize = 4_096;

    #[test]
    fn storage_descriptors_are_reserved_before_connections() {
        let budget = DescriptorBudget::new(1_024, [100 << 30], CONNECTIONS_MAX);
        assert_eq!((budget.reserved, budget.connections), (512 + 2 * 102, 308));
        assert!(budget.is_low(CONNECTIONS_MAX), "{budget:?}");
        let budget = DescriptorBudget::new(65_536, [16 << 40; 4], CONNECTIONS_MAX);
        assert!(
            budget.is_low(CONNECTIONS_MAX),
            "64 TiB of segments exceed this limit: {budget:?}"
        );
        let budget = DescriptorBudget::new(524_288, [16 << 40; 4], CONNECTIONS_MAX);
        assert_eq!(
            (budget.connections, budget.is_low(CONNECTIONS_MAX)),
            (CONNECTIONS_MAX, false)
        );
        assert_eq!(
            DescriptorBudget::new(100, [1 << 30], CONNECTIONS_MAX).connections,
            64
        );
        assert_eq!(
            DescriptorBudget::new(u64::MAX, [1 << 30], CONNECTIONS_MAX).connections,
            CONNECTIONS_MAX
        );
    }
}
