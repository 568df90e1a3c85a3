//! The results that the clients of a health trial have observed.
//!
//! Each site has one client for each kind of operation, and a client runs one operation at a time.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::{Mutex, MutexGuard};

use crate::scenario::site_name;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Operation {
    Store,
    Read,
    List,
}

pub(super) const OPERATIONS: [Operation; 3] = [Operation::Store, Operation::Read, Operation::List];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Outcome {
    Pending,
    Complete,
    /// A write was acknowledged below its durability target.
    Degraded,
    /// The operation returned an error or an incomplete result.
    Failed(String),
}

struct Observation {
    started_at: Duration,
    outcome: Outcome,
}

/// The operations of each client in order, by site and kind of operation.
type Histories = BTreeMap<(usize, Operation), Vec<Observation>>;

#[derive(Default)]
pub(super) struct Observations(Mutex<Histories>);

impl Observations {
    fn histories(&self) -> MutexGuard<'_, Histories> {
        self.0.lock()
    }

    pub(super) fn begin(&self, site: usize, operation: Operation, started_at: Duration) {
        let observation = Observation {
            started_at,
            outcome: Outcome::Pending,
        };
        self.histories()
            .entry((site, operation))
            .or_default()
            .push(observation);
    }

    pub(super) fn finish(&self, site: usize, operation: Operation, outcome: Outcome) {
        let mut histories = self.histories();
        let history = histories.entry((site, operation)).or_default();
        history.last_mut().expect("the operation has begun").outcome = outcome;
    }

    /// Discards the observations of a gateway process that has ended.
    pub(super) fn forget(&self, site: usize) {
        self.histories().retain(|(other, _), _| *other != site);
    }

    /// Describes a client whose operations have all failed, hung or been degraded, beginning at
    /// `since` or earlier.
    pub(super) fn impaired_client(&self, since: Duration) -> Option<String> {
        self.histories()
            .iter()
            .find_map(|((site, operation), history)| {
                let first = history
                    .iter()
                    .rev()
                    .take_while(|observation| observation.outcome != Outcome::Complete)
                    .last()?;
                (first.started_at <= since)
                    .then(|| format!("{operation:?} in {}: {:?}", site_name(*site), first.outcome))
            })
    }

    /// Checks that a client has been served since `since`: at least one of the operations that it
    /// started has succeeded, and none has failed.
    pub(super) fn check_served(
        &self,
        site: usize,
        operation: Operation,
        since: Duration,
    ) -> Result<(), String> {
        let histories = self.histories();
        let history = histories.get(&(site, operation)).into_iter().flatten();
        let describe = |problem: &str| format!("{operation:?} in {}: {problem}", site_name(site));
        let mut result = Err(describe("no operation has finished"));
        for observation in history.filter(|observation| observation.started_at >= since) {
            match &observation.outcome {
                Outcome::Pending => {}
                Outcome::Complete | Outcome::Degraded => result = Ok(()),
                Outcome::Failed(reason) => return Err(describe(reason)),
            }
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_is_impaired_until_an_operation_is_complete() {
        let start = Duration::from_secs(10);
        for outcome in [
            Outcome::Pending,
            Outcome::Degraded,
            Outcome::Failed(String::new()),
        ] {
            let observations = Observations::default();
            observations.begin(0, Operation::Store, start);
            observations.finish(0, Operation::Store, outcome);
            observations.begin(0, Operation::Store, start * 2);
            assert!(observations.impaired_client(start).is_some());
            assert_eq!(observations.impaired_client(start / 2), None);
            observations.finish(0, Operation::Store, Outcome::Complete);
            assert_eq!(observations.impaired_client(start), None);
        }
    }
}
