//! A linearizability checker for histories of object store operations.
//!
//! # Consistency model
//!
//! Each object is checked separately, because linearizability is compositional (Herlihy and Wing,
//! 1990). A result is definite if the outcome of its operation is known. A history is valid if one
//! order of the operations explains all definite results, respects real time and follows this
//! sequential specification:
//!
//! - Versions are numbered 1, 2, 3 and so on. A version is live from its creation until its
//!   deletion.
//! - A put creates the next version. If the newest live version has the same content, the put may
//!   return that version instead.
//! - A delete removes either one version or all versions. A delete of all versions first looks up
//!   the newest live version. It then deletes the versions up to that one, in atomic steps of at
//!   most 512 versions.
//! - A get returns the newest live version, or the requested version if that version is live.
//! - An operation with an unknown outcome may take effect at any time after it starts, or never.
//!   However, a delete of all versions cannot perform its lookup after its caller has stopped
//!   waiting.
//! - A rejected operation never takes effect.
//!
//! Non-linearizable reads are not part of this order. The `session` module checks them against the
//! puts and deletes that were acknowledged to the same session, and the `facts` module checks that
//! a put can have created the version that they returned.
//!
//! # Algorithm
//!
//! `facts` deduces which puts can have created each version. `search` then looks for a valid order,
//! following Wing and Gong, "Testing and verifying concurrent objects" (1993), with the state
//! memoization and just-in-time linearization of Lowe, "Testing for linearizability" (2017).
//! Version numbers fix most of the order, so thousands of operations on one object are checked in
//! milliseconds.
//!
//! # Invariants
//!
//! - The checker reports no violation for a history that has a valid order.
//! - A history without a valid order is reported as a violation, or as undecided if the search
//!   reaches its limit. There is one known exception. If a put returns a write ID that belongs to
//!   no known put, which can happen after re-encoding, the checker also accepts that put as the
//!   creator of another version, even after the put has returned.
//!
//! Property tests compare the checker with an exhaustive search of all orders. They use short
//! histories without re-encoding or non-linearizable reads.

mod facts;
mod history;
mod search;
mod session;
mod state;
mod violation;

use std::collections::BTreeMap;

use crate::{facts::Facts, search::SearchOutcome};
pub use crate::{
    history::{Call, CallResult, History, Operation},
    violation::{Verdict, Violation, ViolationKind},
};

/// Checks a history with the default search limit.
pub fn check(history: &History) -> Verdict {
    check_with_limit(history, search::STATES_MAX)
}

/// Checks a history, searching at most `states_max` states per object.
pub fn check_with_limit(history: &History, states_max: u64) -> Verdict {
    let mut verdict = Verdict {
        operations: history.operations.len(),
        ..Verdict::default()
    };
    let errors = history.validation_errors();
    if !errors.is_empty() {
        let malformed = |message| Violation::new(ViolationKind::Malformed, "", message, []);
        verdict.violations = errors.into_iter().map(malformed).collect();
        return verdict;
    }
    let puts_by_write_id = facts::index_puts(&history.operations);
    let mut operations_by_key: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
    for operation in &history.operations {
        operations_by_key
            .entry(&operation.key)
            .or_default()
            .push(operation);
    }
    verdict.keys = operations_by_key.len();
    for (key, operations) in operations_by_key {
        let mut facts = Facts::new(key, operations, &puts_by_write_id);
        let mut violations = std::mem::take(&mut facts.violations);
        violations.extend(session::check(&facts));
        // A history with a direct contradiction has no valid order, so the search would add
        // nothing.
        if violations.is_empty() {
            let search_result = search::search(&facts, states_max);
            verdict.states_searched += search_result.states;
            match search_result.outcome {
                SearchOutcome::Linearizable => {}
                SearchOutcome::NotLinearizable(violation) => violations.push(*violation),
                SearchOutcome::Undecided => {
                    verdict.undecided.push(format!(
                        "{key}: the search reached its limit after {} states",
                        search_result.states
                    ));
                }
            }
        }
        verdict.violations.extend(violations);
    }
    verdict
}
