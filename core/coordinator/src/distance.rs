//! How far away nodes are, by their fastest answers about shards.
//!
//! **Invariants.** It steers speed, never truth. Only differences count: load and slow disks make all nodes slower alike.

use std::{collections::BTreeMap, time::Duration};

use pacsvault_model::ids::NodeId;

/// Fewer answers of a node tell more of its connections and its load than of its distance.
const ANSWERS_MIN: u64 = 8;
/// Stripes of one transfer under way between near nodes: one is coded or read while the other travels.
pub const WINDOW_MIN: usize = 2;
/// And between far ones: 5 × 16 MiB in 100 ms is 840 MB/s.
const WINDOW_MAX: usize = 5;
/// One more stripe for each such time of distance.
const WINDOW_STEP: Duration = Duration::from_millis(15);

/// The fastest answer of each node, and how many there were.
#[derive(Default)]
pub struct Distances(BTreeMap<NodeId, (Duration, u64)>);

impl Distances {
    /// `node` took so long to write or read a shard.
    pub fn answered(&mut self, node: NodeId, took: Duration) {
        let (fastest, answers) = self.0.entry(node).or_insert((took, 0));
        (*fastest, *answers) = (took.min(*fastest), *answers + 1);
    }

    /// By how much the farthest of `nodes` is slower than the nearest.
    pub fn spread(&self, nodes: impl Iterator<Item = NodeId> + Clone) -> Duration {
        let known = nodes.filter_map(|node| self.0.get(&node)).filter(|(_, answers)| *answers >= ANSWERS_MIN);
        let times = known.map(|(fastest, _)| *fastest);
        times.clone().max().unwrap_or_default().saturating_sub(times.min().unwrap_or_default())
    }

    /// Stripes that one transfer may have under way, as far as there is memory.
    pub fn window(&self) -> usize {
        let steps = self.spread(self.0.keys().copied()).as_millis() / WINDOW_STEP.as_millis();
        usize::try_from(steps).map_or(WINDOW_MAX, |steps| (WINDOW_MIN + steps).min(WINDOW_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn window(millis: [u64; 2], answers: u64) -> usize {
        let mut distances = Distances::default();
        for (node, millis) in (0..answers).flat_map(|_| (1..).map(NodeId).zip(millis)) {
            distances.answered(node, Duration::from_millis(millis));
        }
        distances.window()
    }

    #[test]
    fn the_window_grows_with_distance_and_not_with_load_or_a_first_connection() {
        assert_eq!([window([1, 21], 8), window([1, 101], 8)], [3, WINDOW_MAX]);
        assert_eq!([window([90, 101], 8), window([1, 101], 1)], [WINDOW_MIN; 2]);
    }
}
