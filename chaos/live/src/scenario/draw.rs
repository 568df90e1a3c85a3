//! Makes the random choices of a scenario. The same seed always produces the same sequence of choices.

use std::{collections::BTreeSet, time::Duration};

use rand::{Rng, SeedableRng, rngs::StdRng};

use crate::{driver::Ability, topology::Topology};

/// From here on a run has some outages that last longer than a voter's grace.
const LONG_MINUTES: f64 = 5.0;
/// One outage of so many lasts so long then.
const LONG_ONE_IN: usize = 8;

/// Where choices of a scenario come from.
pub(super) struct Draw<'a> {
    random: StdRng,
    pub(super) topology: &'a Topology,
    abilities: &'a BTreeSet<Ability>,
    /// Number of the step, from 0.
    pub(super) turn: usize,
    /// Whether there is time for an outage that lasts.
    long: bool,
}

impl<'a> Draw<'a> {
    pub(super) fn new(seed: u64, minutes: f64, topology: &'a Topology, abilities: &'a BTreeSet<Ability>) -> Self {
        Self { random: StdRng::seed_from_u64(seed), topology, abilities, turn: 0, long: minutes >= LONG_MINUTES }
    }

    pub(super) fn below(&mut self, limit: usize) -> usize {
        self.random.random_range(0..limit.max(1))
    }

    pub(super) fn millis(&mut self, range: std::ops::Range<u64>) -> Duration {
        Duration::from_millis(self.random.random_range(range))
    }

    /// How long a step lasts, at least: so long, or in a long run sometimes much longer.
    pub(super) fn lasts(&mut self, range: std::ops::Range<u64>) -> Duration {
        if self.long && self.below(LONG_ONE_IN) == 0 { self.millis(30_000..60_000) } else { self.millis(range) }
    }

    pub(super) fn pick<T: Clone>(&mut self, of: &[T]) -> T {
        let index = self.below(of.len());
        of[index].clone()
    }

    pub(super) fn site(&mut self) -> String {
        let sites = self.topology.storing();
        self.pick(&sites)
    }

    pub(super) fn node(&mut self) -> String {
        let nodes = self.topology.storage_nodes();
        self.pick(&nodes)
    }

    pub(super) fn can(&self, ability: Ability) -> bool {
        self.abilities.contains(&ability)
    }

    pub(super) fn random_number(&mut self) -> u64 {
        self.random.random()
    }
}
