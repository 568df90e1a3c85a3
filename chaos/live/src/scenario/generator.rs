//! Makes the random choices of a scenario. The same seed always produces the same sequence of
//! choices.

use std::{collections::BTreeSet, time::Duration};

use rand::{Rng, SeedableRng, rngs::StdRng};

use crate::{driver::Capability, topology::Topology};

/// Runs of at least this many minutes include some outages that exceed the voter grace period, the
/// time after which the leader replaces an unreachable voter.
const LONG_RUN_MINUTES: f64 = 5.0;
/// In such a run, one in this many outages is long on average.
const LONG_OUTAGE_ONE_IN: usize = 8;

/// The seeded source of a scenario's random choices.
pub(super) struct Generator<'a> {
    rng: StdRng,
    pub(super) topology: &'a Topology,
    capabilities: &'a BTreeSet<Capability>,
    /// The index of the step that is being generated, starting at 0.
    pub(super) step_index: usize,
    /// Whether the run has time for long outages.
    is_long_run: bool,
}

impl<'a> Generator<'a> {
    pub(super) fn new(
        seed: u64,
        minutes: f64,
        topology: &'a Topology,
        capabilities: &'a BTreeSet<Capability>,
    ) -> Self {
        Self {
            rng: StdRng::seed_from_u64(seed),
            topology,
            capabilities,
            step_index: 0,
            is_long_run: minutes >= LONG_RUN_MINUTES,
        }
    }

    /// Returns a uniformly random number in `0..limit`, or 0 if `limit` is 0.
    pub(super) fn below(&mut self, limit: usize) -> usize {
        self.rng.random_range(0..limit.max(1))
    }

    /// Returns a uniformly random duration from `range`, which is in milliseconds.
    pub(super) fn millis(&mut self, range: std::ops::Range<u64>) -> Duration {
        Duration::from_millis(self.rng.random_range(range))
    }

    /// Returns a duration from `range`, which is in milliseconds. In a long run, it sometimes
    /// returns 30 to 60 s instead.
    pub(super) fn fault_duration(&mut self, range: std::ops::Range<u64>) -> Duration {
        if self.is_long_run && self.below(LONG_OUTAGE_ONE_IN) == 0 {
            self.millis(30_000..60_000)
        } else {
            self.millis(range)
        }
    }

    pub(super) fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        let index = self.below(items.len());
        items[index].clone()
    }

    pub(super) fn pick_storage_site(&mut self) -> String {
        let sites = self.topology.storage_sites();
        self.pick(&sites)
    }

    pub(super) fn pick_storage_node(&mut self) -> String {
        let nodes = self.topology.storage_nodes();
        self.pick(&nodes)
    }

    pub(super) fn supports(&self, capability: Capability) -> bool {
        self.capabilities.contains(&capability)
    }

    pub(super) fn random_number(&mut self) -> u64 {
        self.rng.random()
    }
}
