//! The recent history of a counter, which is kept in memory for the graphs of the overview.

use std::{collections::BTreeMap, time::Duration};

use crate::wire::v1;

/// The duration of one sample.
pub const PERIOD_S: u64 = 30;
/// The number of samples in a history.
pub const SAMPLE_COUNT: usize = 60;

/// The amount in each recent period of monotonic time.
#[derive(Debug, Clone, Default)]
pub struct Samples(BTreeMap<u64, u64>);

impl Samples {
    pub fn add(&mut self, now: Duration, amount: u64) {
        *self.0.entry(now.as_secs() / PERIOD_S).or_default() += amount;
        if self.0.len() > SAMPLE_COUNT {
            self.0.pop_first();
        }
    }

    /// Returns the samples up to `now`.
    pub fn until(&self, now: Duration) -> v1::Samples {
        let current = now.as_secs() / PERIOD_S;
        let periods = (current + 1).saturating_sub(SAMPLE_COUNT as u64)..=current;
        let amounts = periods.map(|period| self.0.get(&period).copied().unwrap_or(0));
        v1::Samples {
            amounts: amounts.skip_while(|amount| *amount == 0).collect(),
        }
    }
}

/// Adds up the histories of several processes. The result has [`SAMPLE_COUNT`] samples.
pub fn sum<'a>(histories: impl IntoIterator<Item = &'a v1::Samples>) -> v1::Samples {
    let mut amounts = vec![0_u64; SAMPLE_COUNT];
    for history in histories {
        for (total, amount) in amounts.iter_mut().rev().zip(history.amounts.iter().rev()) {
            *total = total.saturating_add(*amount);
        }
    }
    v1::Samples { amounts }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histories_are_aligned_at_the_present() {
        let period = |number| Duration::from_secs(number * PERIOD_S);
        let mut old = Samples::default();
        old.add(period(0), 9);
        old.add(period(98), 2);
        let mut new = Samples::default();
        new.add(period(0), 1);
        new.add(period(1), 4);
        let total = sum([&old.until(period(99)), &new.until(period(1))]).amounts;
        assert_eq!(total[SAMPLE_COUNT - 2..], [3, 4]);
        assert_eq!(total.iter().sum::<u64>(), 7);
    }
}
