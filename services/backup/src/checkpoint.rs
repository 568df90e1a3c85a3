//! Decides when a backup saves its progress.
//!
//! A backup runs in rounds. When the time of a round is up, it finishes the files that it has
//! started, postpones the others, and writes an incomplete snapshot: a checkpoint. The next round
//! builds on the checkpoint, and so does the next backup if this one is killed.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

/// The interval doubles up to this value, because each checkpoint exports the catalog again.
const INTERVAL_MAX: Duration = Duration::from_secs(3_600);
/// The round after this many checkpoints has no time limit, so that every backup ends.
const CHECKPOINTS_MAX: u32 = 1_000;

/// The time limit of one round.
pub struct CheckpointTimer {
    interval: Duration,
    earlier_checkpoints: u32,
    started_at: OnceLock<Instant>,
    has_postponed: AtomicBool,
}

impl CheckpointTimer {
    pub fn new(interval: Duration) -> Self {
        Self {
            interval,
            earlier_checkpoints: 0,
            started_at: OnceLock::new(),
            has_postponed: AtomicBool::new(false),
        }
    }

    /// Returns the timer of the next round. Every round tries the unreadable files again, so after
    /// problems the interval keeps growing until it also has time for the files that follow them.
    pub fn next_round(&self, had_problems: bool) -> Self {
        let doubled = self.interval.saturating_mul(2);
        let interval = if had_problems {
            doubled
        } else {
            doubled.min(INTERVAL_MAX).max(self.interval)
        };
        Self {
            earlier_checkpoints: self.earlier_checkpoints + 1,
            ..Self::new(interval)
        }
    }

    /// Starts the timer unless it is running. It is called when content is read, so that each round
    /// makes progress however long its listings take.
    pub fn start(&self) {
        self.started_at.get_or_init(Instant::now);
    }

    /// Returns whether the time is up. The caller must then leave its work to the next round.
    pub fn postpone_if_due(&self) -> bool {
        let is_due = self.earlier_checkpoints < CHECKPOINTS_MAX
            && self
                .started_at
                .get()
                .is_some_and(|started_at| started_at.elapsed() >= self.interval);
        self.has_postponed.fetch_or(is_due, Relaxed);
        is_due
    }

    pub fn has_postponed(&self) -> bool {
        self.has_postponed.load(Relaxed)
    }
}
