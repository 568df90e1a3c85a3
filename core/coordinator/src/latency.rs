//! Estimates the network latency to each node from its fastest shard response, and derives the
//! transfer window from the estimates. The window is the number of stripes that one transfer may
//! have in flight.
//!
//! The estimates affect only performance, never correctness. Only differences between nodes are
//! used, because load and slow disks delay all nodes alike.

use std::{collections::BTreeMap, time::Duration};

use pacsvault_model::ids::NodeId;

/// The minimum number of samples per node. With fewer, a node's latency reflects connection setup
/// and load more than the network path.
const SAMPLES_MIN: u64 = 8;
/// Stripes in flight per transfer between nearby nodes. One is encoded or consumed while the other
/// is on the network.
pub const WINDOW_MIN: usize = 2;
/// Stripes in flight per transfer between distant nodes. Five stripes of 16 MiB per 100 ms give 840
/// MB/s.
const WINDOW_MAX: usize = 5;
/// The window grows by one stripe for each multiple of this duration in the latency difference
/// between the slowest and the fastest node.
const WINDOW_STEP: Duration = Duration::from_millis(15);

/// The lowest observed latency of each node, and the number of samples.
#[derive(Default)]
pub struct MinLatencies(BTreeMap<NodeId, (Duration, u64)>);

impl MinLatencies {
    /// Records the latency of a shard read or write on `node`.
    pub fn record(&mut self, node: NodeId, latency: Duration) {
        let (fastest, samples) = self.0.entry(node).or_insert((latency, 0));
        *fastest = latency.min(*fastest);
        *samples += 1;
    }

    /// Returns the latency difference between the slowest and the fastest of `nodes`. Ignores nodes
    /// with too few samples.
    pub fn spread(&self, nodes: impl Iterator<Item = NodeId> + Clone) -> Duration {
        let measured = nodes
            .filter_map(|node| self.0.get(&node))
            .filter(|(_, samples)| *samples >= SAMPLES_MIN);
        let times = measured.map(|(fastest, _)| *fastest);
        times
            .clone()
            .max()
            .unwrap_or_default()
            .saturating_sub(times.min().unwrap_or_default())
    }

    /// Returns how many stripes one transfer may have in flight, memory permitting.
    pub fn window(&self) -> usize {
        let steps = self.spread(self.0.keys().copied()).as_millis() / WINDOW_STEP.as_millis();
        usize::try_from(steps).map_or(WINDOW_MAX, |steps| (WINDOW_MIN + steps).min(WINDOW_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn window(millis: [u64; 2], samples: u64) -> usize {
        let mut latencies = MinLatencies::default();
        for (node, millis) in (0..samples).flat_map(|_| (1..).map(NodeId).zip(millis)) {
            latencies.record(node, Duration::from_millis(millis));
        }
        latencies.window()
    }

    #[test]
    fn window_grows_with_latency_spread() {
        assert_eq!([window([1, 21], 8), window([1, 101], 8)], [3, WINDOW_MAX]);
    }

    #[test]
    fn window_ignores_uniform_load() {
        assert_eq!(window([90, 101], 8), WINDOW_MIN);
    }

    #[test]
    fn window_ignores_nodes_with_few_samples() {
        assert_eq!(window([1, 101], 1), WINDOW_MIN);
    }
}
