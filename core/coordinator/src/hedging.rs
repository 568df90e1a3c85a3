//! Decides when a fetch is late enough to request an additional shard (a hedged read).
//!
//! The additional shard almost always comes from another site, so it costs wide-area bandwidth. A
//! fetch is therefore compared with the slowest of its own nodes, and not with the local ones. A
//! burst of load makes many fetches late at once, and hedging them all would add to that load. Only
//! a small share of the fetches may therefore be hedged early (Dean and Barroso, "The Tail at
//! Scale", 2013). The share does not apply after the maximum delay, so that a dead node cannot stall
//! a read.
//!
//! The estimates affect only performance, never correctness.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use pacsvault_model::ids::NodeId;
use pacsvault_ports::env::MonoTime;

/// The number of samples that are kept per node.
const SAMPLES_MAX: usize = 64;
/// With fewer recent samples, the latency of a node is unknown.
const SAMPLES_MIN: usize = 16;
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(30);
const DELAY_MIN: Duration = Duration::from_millis(10);
/// At most one in this many fetches is hedged early. At 4+2, that adds about 1% to the bytes read.
const FETCHES_PER_EARLY_HEDGE: u32 = 20;
/// The number of early hedges that are allowed in a burst.
const EARLY_HEDGES_MAX: u32 = 8;

/// The recent shard read latencies, and the budget for early hedges.
#[derive(Default)]
pub struct Hedging {
    /// The completion time and the latency of each read, oldest first.
    samples: BTreeMap<NodeId, VecDeque<(MonoTime, Duration)>>,
    /// The number of fetches that must start before the budget is full again.
    debt: u32,
}

impl Hedging {
    /// Records the latency of a shard read from `node`.
    pub fn record(&mut self, node: NodeId, latency: Duration, now: MonoTime) {
        let samples = self.samples.entry(node).or_default();
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back((now, latency));
    }

    /// Records the start of a fetch, which replenishes the budget.
    pub fn record_fetch(&mut self) {
        self.debt = self.debt.saturating_sub(1);
    }

    /// Returns the time after which a fetch from `nodes` is late: twice the 95th percentile latency
    /// of the slowest one. Returns `None` if the latency of a node is unknown.
    pub fn late_after(&self, nodes: &[NodeId], now: MonoTime) -> Option<Duration> {
        nodes.iter().try_fold(DELAY_MIN, |delay, node| {
            Some(delay.max(self.percentile(*node, 95, now)? * 2))
        })
    }

    /// Returns the median latency of `node`, or zero if it is unknown.
    pub fn median(&self, node: NodeId, now: MonoTime) -> Duration {
        self.percentile(node, 50, now).unwrap_or_default()
    }

    /// Takes one early hedge from the budget. Returns `false` if the budget is exhausted.
    pub fn try_hedge_early(&mut self) -> bool {
        let debt = self.debt + FETCHES_PER_EARLY_HEDGE;
        let is_allowed = debt <= EARLY_HEDGES_MAX * FETCHES_PER_EARLY_HEDGE;
        if is_allowed {
            self.debt = debt;
        }
        is_allowed
    }

    fn percentile(&self, node: NodeId, percent: usize, now: MonoTime) -> Option<Duration> {
        let mut latencies: Vec<Duration> = self
            .samples
            .get(&node)?
            .iter()
            .filter(|(finished_at, _)| now.0 < finished_at.0 + SAMPLE_AGE_MAX)
            .map(|(_, latency)| *latency)
            .collect();
        if latencies.len() < SAMPLES_MIN {
            return None;
        }
        let rank = (latencies.len() - 1) * percent / 100;
        Some(*latencies.select_nth_unstable(rank).1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn early_hedges_are_a_small_share_of_fetches() {
        let mut hedging = Hedging::default();
        let mut hedge_count = 0;
        for _ in 0..1_000 {
            hedging.record_fetch();
            hedge_count += u32::from(hedging.try_hedge_early());
        }
        assert!((50..=50 + EARLY_HEDGES_MAX).contains(&hedge_count));
    }
}
