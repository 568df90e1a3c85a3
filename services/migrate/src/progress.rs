//! The progress of a run, and the estimate of its end.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::outcome::StudyCounts;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    #[default]
    Searching,
    Copying,
    /// The report has been written.
    Finished,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Progress {
    pub updated_millis: u64,
    pub phase: Phase,
    /// The number of the current pass, starting at 1.
    pub pass: u32,
    pub studies: StudyCounts,
    /// The number of instances that the current run has added to the destination.
    pub copied_instances: u64,
    /// The average rate of the current pass, excluding pauses.
    pub bytes_per_s: u64,
    /// The estimated end of the current pass, which takes the schedule into account.
    pub estimated_finish_millis: Option<u64>,
    pub pause_reason: Option<String>,
}

/// Measures the speed of one pass within one process.
pub(crate) struct Estimator {
    pub pass: u32,
    pub initial_pending: u64,
    pub initial_bytes: u64,
    /// The time during which the pass was not paused.
    pub active: Duration,
}

impl Estimator {
    pub fn bytes_per_s(&self, transferred_bytes: u64) -> u64 {
        let bytes = transferred_bytes.saturating_sub(self.initial_bytes);
        bytes / self.active.as_secs().max(1)
    }

    /// Returns the active time that `pending` studies need, or `None` until a study has finished.
    pub fn remaining(&self, pending: u64) -> Option<Duration> {
        let finished = self.initial_pending.saturating_sub(pending);
        let remaining_s = self
            .active
            .as_secs()
            .saturating_mul(pending)
            .checked_div(finished)?;
        Some(Duration::from_secs(remaining_s))
    }
}
