//! The recent results of one repeated probe.
//!
//! A busy processor or link delays individual probes, whereas a fault affects all of them. A
//! failure is therefore reported only after several in a row, and one success ends it.

use std::time::Duration;

use crate::peer::ErrorCode;

/// The number of consecutive failures that confirms a problem.
const CONFIRMING_FAILURES: u32 = 4;

/// The recent results of a probe.
#[derive(Debug, Default, Clone, Copy)]
pub struct History {
    /// The time of the latest result.
    updated_at: Duration,
    has_succeeded: bool,
    consecutive_failures: u32,
    last_error: Option<ErrorCode>,
}

impl History {
    pub fn record(&mut self, now: Duration, result: Result<(), ErrorCode>) {
        self.updated_at = now;
        self.has_succeeded |= result.is_ok();
        self.last_error = result.err();
        self.consecutive_failures = match result {
            Ok(()) => 0,
            Err(_) => self.consecutive_failures.saturating_add(1),
        };
    }

    /// Returns whether the latest attempt succeeded.
    pub fn is_passing(&self) -> bool {
        self.has_succeeded && self.consecutive_failures == 0
    }

    /// Returns whether the probe has failed, but not often enough to confirm a problem.
    pub fn is_suspect(&self) -> bool {
        (1..CONFIRMING_FAILURES).contains(&self.consecutive_failures)
    }

    /// Returns whether one more failure would confirm a problem.
    pub(super) fn is_about_to_fail(&self) -> bool {
        self.consecutive_failures == CONFIRMING_FAILURES - 1
    }

    pub fn is_failing(&self) -> bool {
        self.consecutive_failures >= CONFIRMING_FAILURES
    }

    pub fn is_newer_than(&self, oldest: Duration) -> bool {
        self.updated_at >= oldest
    }

    /// Returns the code of a confirmed failure, or an empty string if the probe works. Returns
    /// `None` if there is no conclusive result since `oldest`.
    pub fn error_code(&self, oldest: Duration) -> Option<String> {
        if !self.is_newer_than(oldest) {
            None
        } else if self.is_failing() {
            self.last_error.map(|code| code.to_string())
        } else {
            self.has_succeeded.then(String::new)
        }
    }
}
