//! Reduces a failing run to fewer faults, clients, keys and nodes and a shorter duration, while it
//! still fails in the same way.
//!
//! # Invariants
//!
//! - The returned run was executed, and it failed with the same kind of violation as the original.
//! - The number of runs does not exceed the caller's budget, except that the original run is always
//!   executed.
//! - The seed determines the fault schedule, so skipping one fault does not shift the others.

use std::{collections::BTreeSet, time::Duration};

use crate::{
    run::{Report, run, violation_kind},
    scenario::{Fault, overrides::Overrides},
};

/// The shortest fault phase to try. A shorter phase is too brief to be useful.
const FAULT_TIME_MIN: Duration = Duration::from_millis(250);
/// The maximum number of passes over all reductions. The search ends earlier if a pass makes no
/// progress.
const ROUNDS_MAX: usize = 3;

/// Disables one feature of a scenario.
type Simplification = fn(&mut Overrides);

/// The smallest failing run that was found.
#[derive(Debug, Clone)]
pub struct MinimizedRun {
    /// The changes to apply to the seed's scenario.
    pub overrides: Overrides,
    pub report: Report,
    /// The number of runs that the search made.
    pub runs: u32,
    /// The number of faults injected in the original run and in the minimized run.
    pub fault_counts: (usize, usize),
}

/// Returns the numbers of the injected faults in the seed's fault schedule. `--skip-fault` takes
/// these numbers.
pub fn injected_faults(report: &Report) -> Vec<u64> {
    report
        .events
        .iter()
        .filter(|event| event.kind == "fault")
        .map(|event| event.numbers[0])
        .collect()
}

/// Returns a small subset of `items` for which `fails` still holds, using Zeller's delta debugging
/// algorithm (ddmin).
pub fn minimal_subset<T: Clone>(items: &[T], mut fails: impl FnMut(&[T]) -> bool) -> Vec<T> {
    let mut items = items.to_vec();
    if items.is_empty() || fails(&[]) {
        return Vec::new();
    }
    let mut parts = 2;
    while items.len() > 1 {
        let size = items.len().div_ceil(parts);
        let without = |part: usize| {
            let kept = items
                .iter()
                .enumerate()
                .filter(|(index, _)| index / size != part);
            kept.map(|(_, item)| item.clone()).collect::<Vec<T>>()
        };
        match (0..items.len().div_ceil(size))
            .map(without)
            .find(|rest| fails(rest))
        {
            Some(rest) => {
                items = rest;
                parts = (parts - 1).max(2);
            }
            None if parts >= items.len() => break,
            None => parts = (parts * 2).min(items.len()),
        }
    }
    items
}

struct Minimizer<'a> {
    seed: u64,
    /// The kind of violation that every reduced run must reproduce. See [`violation_kind`].
    kind: String,
    best: Overrides,
    report: Report,
    runs: u32,
    runs_max: u32,
    on_progress: &'a mut dyn FnMut(u32, u32, &str, &Overrides),
}

/// Minimizes the run of `seed` with `initial_overrides`, using at most `runs_max` runs. Returns
/// `None` if that run passes.
///
/// After each attempt, `on_progress` receives the number of runs so far, the budget, a description
/// of the attempt and the best overrides so far.
pub fn minimize(
    seed: u64,
    initial_overrides: &Overrides,
    runs_max: u32,
    on_progress: &mut dyn FnMut(u32, u32, &str, &Overrides),
) -> Option<MinimizedRun> {
    let report = run(&initial_overrides.draw(seed), true);
    let kind = violation_kind(report.violations.first()?);
    let initial_faults = injected_faults(&report).len();
    let mut minimizer = Minimizer {
        seed,
        kind,
        best: initial_overrides.clone(),
        report,
        runs: 1,
        runs_max,
        on_progress,
    };
    for _ in 0..ROUNDS_MAX {
        let best_before = minimizer.best.clone();
        minimizer.reduce_fault_types();
        minimizer.disable_features();
        minimizer.reduce_sizes();
        minimizer.reduce_fault_time();
        minimizer.skip_faults();
        if minimizer.best == best_before || minimizer.runs >= runs_max {
            break;
        }
    }
    let fault_counts = (initial_faults, injected_faults(&minimizer.report).len());
    Some(MinimizedRun {
        overrides: minimizer.best,
        report: minimizer.report,
        runs: minimizer.runs,
        fault_counts,
    })
}

impl Minimizer<'_> {
    /// Returns whether `candidate` fails with the same kind of violation, and keeps it as the best
    /// run if so. Returns `false` once the budget is exhausted.
    fn try_candidate(&mut self, description: &str, candidate: Overrides) -> bool {
        if candidate == self.best {
            return true;
        }
        if self.runs >= self.runs_max {
            return false;
        }
        self.runs += 1;
        let report = run(&candidate.draw(self.seed), true);
        let same_kind = report
            .violations
            .iter()
            .any(|violation| violation_kind(violation) == self.kind);
        if same_kind {
            self.best = candidate;
            self.report = report;
        }
        (self.on_progress)(self.runs, self.runs_max, description, &self.best);
        same_kind
    }

    fn reduce_fault_types(&mut self) {
        let scenario = self.best.draw(self.seed);
        let kinds: Vec<Fault> = scenario
            .faults
            .iter()
            .copied()
            .filter(|kind| scenario.has_fault(*kind))
            .collect();
        minimal_subset(&kinds, |kept| {
            let mut candidate = self.best.clone();
            candidate.set_allowed_faults(&kept.iter().copied().collect());
            self.try_candidate("fewer fault types", candidate)
        });
    }

    fn disable_features(&mut self) {
        let simplifications: [(&str, Simplification); 8] = [
            ("no excess failures", |candidate| {
                candidate.no_excess_failures = true
            }),
            ("no follow-up", |candidate| candidate.no_follow_up = true),
            ("no liveness check", |candidate| {
                candidate.no_liveness_check = true
            }),
            ("no clock skew", |candidate| candidate.no_clock_skew = true),
            ("low latency", |candidate| candidate.low_latency = true),
            ("no packing", |candidate| candidate.no_packing = true),
            ("no modality", |candidate| candidate.no_modality = true),
            ("no purges", |candidate| candidate.no_purges = true),
        ];
        for (description, change) in simplifications {
            let mut candidate = self.best.clone();
            change(&mut candidate);
            self.try_candidate(description, candidate);
        }
    }

    fn reduce_sizes(&mut self) {
        let scenario = self.best.draw(self.seed);
        let smaller_counts =
            |current: usize| (1..current).map(|count| u16::try_from(count).unwrap_or(u16::MAX));
        for nodes in 1..scenario.nodes_per_site {
            let candidate = Overrides {
                nodes: u8::try_from(nodes).ok(),
                ..self.best.clone()
            };
            if self.try_candidate("fewer nodes", candidate) {
                break;
            }
        }
        for clients in smaller_counts(scenario.clients) {
            if self.try_candidate(
                "fewer clients",
                Overrides {
                    clients: Some(clients),
                    ..self.best.clone()
                },
            ) {
                break;
            }
        }
        for keys in smaller_counts(scenario.keys) {
            if self.try_candidate(
                "fewer keys",
                Overrides {
                    keys: Some(keys),
                    ..self.best.clone()
                },
            ) {
                break;
            }
        }
    }

    /// Halves the fault phase for as long as the run still fails, and then shortens it by a quarter
    /// at a time.
    fn reduce_fault_time(&mut self) {
        for (numerator, denominator) in [(1, 2), (3, 4)] {
            loop {
                let current = self.best.draw(self.seed).fault_time;
                let millis = u64::try_from(current.as_millis()).unwrap_or(u64::MAX) / denominator
                    * numerator;
                let shorter = Duration::from_millis(millis);
                let candidate = Overrides {
                    fault_time: Some(shorter),
                    ..self.best.clone()
                };
                if shorter < FAULT_TIME_MIN || !self.try_candidate("less time", candidate) {
                    break;
                }
            }
        }
    }

    fn skip_faults(&mut self) {
        let injected = injected_faults(&self.report);
        let already_skipped: BTreeSet<u64> = self.best.skip_fault.iter().copied().collect();
        minimal_subset(&injected, |kept| {
            let omitted = injected.iter().filter(|number| !kept.contains(number));
            let skip: BTreeSet<u64> = already_skipped.iter().chain(omitted).copied().collect();
            let candidate = Overrides {
                skip_fault: skip.into_iter().collect(),
                ..self.best.clone()
            };
            self.try_candidate("fewer faults", candidate)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minimal_subset_keeps_only_necessary_items() {
        let items: Vec<u32> = (0..40).collect();
        let mut runs = 0;
        let found = minimal_subset(&items, |kept| {
            runs += 1;
            kept.contains(&7) && kept.contains(&31)
        });
        assert_eq!(found, vec![7, 31]);
        assert!(runs < 100, "{runs}");
        assert_eq!(minimal_subset(&items, |_| true), Vec::<u32>::new());
        assert_eq!(minimal_subset(&[1], |kept| !kept.is_empty()), vec![1]);
    }

    #[test]
    fn violation_kind_ignores_numbers_and_details() {
        let kind_of = |number: u32| {
            violation_kind(&format!(
                "stripe {number} of 00ff{number} does not survive the site loss that its receipt \
                 claims"
            ))
        };
        assert_eq!(kind_of(1), kind_of(2));
        assert_ne!(
            kind_of(1),
            violation_kind("volume 3 does not open after a power loss")
        );
        assert_eq!(
            violation_kind("the run aborted: index out of bounds"),
            violation_kind("the run aborted: stuck")
        );
    }
}
