//! Limits how much work one worker runs concurrently. Each task has a *weight* that depends on the
//! bytes it writes. A worker receives tasks while their total weight is below its *window*.
//!
//! A task takes up to four round trips between sites regardless of its size, so small tasks need
//! high concurrency. Behind a slow link, a slow disk or the governor's rate limit, however,
//! concurrent tasks only queue up until they all miss their deadlines. The window therefore adapts
//! to the duration of tasks. As in TCP Vegas (Brakmo and Peterson, IEEE JSAC 13(8), 1995), delay
//! reveals a queue before anything is lost.
//!
//! # Invariants
//!
//! - An idle worker can always receive a task.
//! - The window never exceeds the configured maximum, and grows only while at least half of it is
//!   in use.

use std::time::Duration;

use pacsvault_model::health::Task;

/// The maximum weight of a task: the size of one shard of the largest stripe at 4+2.
const WEIGHT_MAX: u64 = 4 << 20;
/// The minimum weight of a task, which accounts for its RPCs and its log entry.
const WEIGHT_MIN: u64 = WEIGHT_MAX / 8;
/// The initial window admits two large tasks or sixteen small ones.
const INITIAL_SIZE: u64 = 2 * WEIGHT_MAX;
/// A task that takes longer than this has queued behind others. The limit allows for four round
/// trips of 160 ms, a hedged read and a margin.
const SLOW_AFTER: Duration = Duration::from_secs(3);
/// Tasks are also slow when a source node hangs, and lower concurrency does not help then. A window
/// that is no larger than [`INITIAL_SIZE`] therefore shrinks only when tasks take longer than this,
/// which is half of their deadline.
const LATE_AFTER: Duration = Duration::from_secs(60);

/// Returns the share of a window that `task` occupies: the bytes that it writes, clamped to the
/// weight limits.
pub fn weight(task: &Task) -> u64 {
    task.write_bytes.clamp(WEIGHT_MIN, WEIGHT_MAX)
}

/// The window of one worker.
#[derive(Debug, Clone, Copy)]
pub struct Window {
    /// The current size, as a total task weight in bytes.
    size: u64,
    size_max: u64,
}

impl Window {
    /// Creates a window that can grow to `tasks_max` large tasks.
    pub fn new(tasks_max: usize) -> Self {
        let size_max = WEIGHT_MAX.saturating_mul(tasks_max.max(1) as u64);
        Self {
            size: INITIAL_SIZE.min(size_max),
            size_max,
        }
    }

    /// Returns the current size. Another task may start while the total weight of the running tasks
    /// is below this value.
    pub fn size(self) -> u64 {
        self.size
    }

    /// Adjusts the window after `task` has finished. `load` is the total weight that was running,
    /// including `task`.
    ///
    /// A fast, successful task grows the window by half of the task's weight, provided that at
    /// least half of the window was in use. A slow task shrinks the window by the same amount. A
    /// window's worth of tasks therefore changes the size by about half.
    pub fn record_completion(
        &mut self,
        task: &Task,
        elapsed: Duration,
        load: u64,
        succeeded: bool,
    ) {
        let step = weight(task) / 2;
        let limit = if self.size > INITIAL_SIZE {
            SLOW_AFTER
        } else {
            LATE_AFTER
        };
        if elapsed > limit {
            self.size = self.size.saturating_sub(step).max(WEIGHT_MIN);
        } else if succeeded && load >= self.size / 2 {
            self.size = (self.size + step).min(self.size_max);
        }
    }
}
