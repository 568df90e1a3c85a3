//! Measures how long the checker takes for histories of 10,000 operations on one object.
//!
//! Run it with `cargo run --release -p pacsvault-checker --example ten_thousand`.

#![allow(
    clippy::disallowed_methods,
    reason = "this benchmark measures wall-clock time"
)]

use std::time::Instant;

use pacsvault_checker::{Call, CallResult, History, Operation, check};

/// The number of sessions, which is also roughly the average number of operations in progress.
const SESSIONS: u64 = 16;

struct HistoryGenerator {
    random_state: u64,
    /// The content of each version, and whether the version is live.
    versions: Vec<(String, bool)>,
    /// The percentage of puts and deletes whose outcome is reported as unknown.
    unknown_percent: u64,
    operations: Vec<Operation>,
}

impl HistoryGenerator {
    fn below(&mut self, end: u64) -> u64 {
        self.random_state = self
            .random_state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.random_state >> 33) % end
    }

    /// Adds an operation that takes effect at time `number * 10`. Its start and end times are each
    /// less than `SESSIONS * 10` from that time, so it overlaps with neighboring operations.
    fn add_operation(&mut self, number: u64) {
        let effect_time = number * 10;
        let before = self.below(SESSIONS * 10);
        let after = self.below(SESSIONS * 10);
        let newest = self.versions.iter().rposition(|(_, live)| *live);
        let version = |index: usize| u32::try_from(index + 1).expect("the version fits in u32");
        let (call, mut result) = match self.below(100) {
            0..45 => {
                let content = format!("content {number}");
                self.versions.push((content.clone(), true));
                let write_id = format!("write {number}");
                let stored = CallResult::Stored {
                    version: version(self.versions.len() - 1),
                    write_id: write_id.clone(),
                    created: true,
                };
                (
                    Call::Put {
                        write_id: Some(write_id),
                        content,
                        size_bytes: 1,
                    },
                    stored,
                )
            }
            45..94 => {
                let found = newest.map_or(CallResult::Missing, |index| CallResult::Found {
                    version: version(index),
                    content: self.versions[index].0.clone(),
                });
                (
                    Call::Get {
                        version: None,
                        linearizable: true,
                    },
                    found,
                )
            }
            _ => match newest {
                Some(index) => {
                    self.versions[index].1 = false;
                    (
                        Call::Delete {
                            version: Some(version(index)),
                        },
                        CallResult::Deleted {
                            versions: vec![version(index)],
                        },
                    )
                }
                None => (Call::Delete { version: None }, CallResult::Missing),
            },
        };
        if !matches!(call, Call::Get { .. }) && self.below(100) < self.unknown_percent {
            result = CallResult::Unknown;
        }
        let started = effect_time.saturating_sub(before);
        let ended = Some(effect_time + after);
        let session = number % SESSIONS;
        self.operations.push(Operation {
            number,
            session,
            key: "k".to_owned(),
            call,
            started,
            ended,
            result,
        });
    }
}

fn main() {
    for unknown_percent in [0, 5, 30] {
        let mut generator = HistoryGenerator {
            random_state: 1,
            versions: Vec::new(),
            unknown_percent,
            operations: Vec::new(),
        };
        (0..10_000).for_each(|number| generator.add_operation(number));
        let mut history = History {
            operations: generator.operations,
        };
        for corrupted in [false, true] {
            if corrupted {
                let last_found = history
                    .operations
                    .iter_mut()
                    .rev()
                    .find(|operation| matches!(operation.result, CallResult::Found { .. }));
                last_found
                    .into_iter()
                    .for_each(|operation| operation.result = CallResult::Missing);
            }
            let started_at = Instant::now();
            let verdict = check(&history);
            println!(
                "10,000 operations on one key, {SESSIONS} concurrent, {unknown_percent} % \
                 unknown, {}: {} violations, {} undecided, {} states, {:.1} ms",
                if corrupted {
                    "last result corrupted"
                } else {
                    "valid"
                },
                verdict.violations.len(),
                verdict.undecided.len(),
                verdict.states_searched,
                started_at.elapsed().as_secs_f64() * 1e3
            );
        }
    }
}
