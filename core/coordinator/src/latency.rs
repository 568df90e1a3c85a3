//! Estimates the network latency to each node from its fastest recent shard response, and derives
//! the transfer window from the estimates. The window is the number of stripes that one transfer
//! may have in flight.
//!
//! An estimate falls with the first faster response. It rises once the faster responses are older
//! than [`SAMPLE_AGE_MAX`] and are not among the last [`RETAINED_SAMPLES`].
//!
//! The estimates affect only performance, never correctness. Only differences between nodes are
//! used, because load and slow disks delay all nodes alike.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use pacsvault_model::ids::NodeId;
use pacsvault_ports::env::MonoTime;

/// The minimum number of samples per node. With fewer, a node's latency reflects connection setup
/// and load more than the network path.
const SAMPLES_MIN: u64 = 8;
/// How long a sample contributes to the estimate.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(15);
/// This many of the latest samples never expire, so that one slow response after an idle period
/// does not become the estimate.
const RETAINED_SAMPLES: u64 = 4;
/// The maximum number of samples that are stored per node.
const CANDIDATES_MAX: usize = 32;
/// Stripes in flight per transfer between nearby nodes. One is encoded or consumed while the other
/// is on the network.
pub const WINDOW_MIN: usize = 2;
/// Stripes in flight per transfer between distant nodes. Five stripes of 16 MiB per 100 ms give 840
/// MB/s.
const WINDOW_MAX: usize = 5;
/// The window grows by one stripe for each multiple of this duration in the latency difference
/// between the slowest and the fastest node.
const WINDOW_STEP: Duration = Duration::from_millis(15);

/// The lowest recent latency of each node.
#[derive(Default)]
pub struct MinLatencies(BTreeMap<NodeId, SlidingMinimum>);

#[derive(Default)]
struct SlidingMinimum {
    /// The samples that are faster than every later one, oldest and therefore fastest first.
    candidates: VecDeque<Sample>,
    sample_count: u64,
}

struct Sample {
    number: u64,
    latency: Duration,
    recorded_at: MonoTime,
}

impl MinLatencies {
    /// Records the latency of a shard read or write on `node`.
    pub fn record(&mut self, node: NodeId, latency: Duration, now: MonoTime) {
        let minimum = self.0.entry(node).or_default();
        minimum.sample_count += 1;
        let number = minimum.sample_count;
        minimum.candidates.retain(|sample| {
            let is_recent = now.0 < sample.recorded_at.0 + SAMPLE_AGE_MAX
                || number < sample.number + RETAINED_SAMPLES;
            is_recent && sample.latency < latency
        });
        minimum.candidates.truncate(CANDIDATES_MAX - 1);
        minimum.candidates.push_back(Sample {
            number,
            latency,
            recorded_at: now,
        });
    }

    /// Returns the latency difference between the slowest and the fastest of `nodes`. Ignores nodes
    /// with too few samples.
    pub fn spread(&self, nodes: impl Iterator<Item = NodeId> + Clone) -> Duration {
        let measured = nodes
            .filter_map(|node| self.0.get(&node))
            .filter(|minimum| minimum.sample_count >= SAMPLES_MIN);
        let times = measured.filter_map(|minimum| Some(minimum.candidates.front()?.latency));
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
            latencies.record(node, Duration::from_millis(millis), MonoTime::default());
        }
        latencies.window()
    }

    #[test]
    fn spread_follows_latency_changes_within_30_seconds() {
        let nodes = [NodeId(1), NodeId(2)];
        for interval_ms in [20, 5_000] {
            let mut latencies = MinLatencies::default();
            let mut now = MonoTime::default();
            for latency in [0, 20, 50, 5, 0].map(Duration::from_millis) {
                for _ in 0..30_000 / interval_ms {
                    now.0 += Duration::from_millis(interval_ms);
                    latencies.record(nodes[0], Duration::ZERO, now);
                    latencies.record(nodes[1], latency, now);
                }
                assert_eq!(latencies.spread(nodes.into_iter()), latency);
            }
        }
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
