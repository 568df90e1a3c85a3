//! How much work one worker is given at once.
//!
//! A task takes up to four round trips between sites whatever its size, so many small ones must be under way. But behind a thin link, a slow
//! disk or the governor they only wait for one another, until all miss their deadlines. So the window follows how long tasks take. The idea is
//! that of TCP Vegas (Brakmo and Peterson, IEEE JSAC 13(8), 1995): delay tells of a queue before anything is lost.
//!
//! **Invariants.** A worker without tasks gets one. The window is never above what was configured, and grows only while it is used.

use std::time::Duration;

use pacsvault_model::health::Task;

/// The most that a task weighs: a shard of the largest stripe at 4+2.
const WEIGHT_MAX: u64 = 4 << 20;
/// The least, for its calls and its entry in the log.
const WEIGHT_MIN: u64 = WEIGHT_MAX / 8;
/// A window begins with two large tasks, or sixteen small ones.
const FIRST: u64 = 2 * WEIGHT_MAX;
/// A task that takes longer has waited for others: four round trips of 160 ms, a hedged read, and time to spare.
const SLOW_AFTER: Duration = Duration::from_secs(3);
/// Tasks are also slow when they wait for a holder that hangs, and fewer would not help. So a window falls below [`FIRST`] only
/// when they take half of their deadline.
const LATE_AFTER: Duration = Duration::from_secs(60);

/// What `task` takes of a window: the bytes that it writes, within bounds.
pub fn weight(task: &Task) -> u64 {
    task.write_bytes.clamp(WEIGHT_MIN, WEIGHT_MAX)
}

/// The window of one worker.
#[derive(Debug, Clone, Copy)]
pub struct Window {
    size: u64,
    size_max: u64,
}

impl Window {
    /// One that may grow to so many large tasks.
    pub fn new(tasks_max: usize) -> Self {
        let size_max = WEIGHT_MAX.saturating_mul(tasks_max.max(1) as u64);
        Self { size: FIRST.min(size_max), size_max }
    }

    /// Another task may begin while those under way weigh less than this.
    pub fn size(self) -> u64 {
        self.size
    }

    /// `task` has ended, done or not. With it, `load` was under way.
    ///
    /// A window of tasks that are done quickly makes it half as large again; one of slow tasks halves it.
    pub fn ended(&mut self, task: &Task, took: Duration, load: u64, is_done: bool) {
        let step = weight(task) / 2;
        let limit = if self.size > FIRST { SLOW_AFTER } else { LATE_AFTER };
        if took > limit {
            self.size = self.size.saturating_sub(step).max(WEIGHT_MIN);
        } else if is_done && load >= self.size / 2 {
            self.size = (self.size + step).min(self.size_max);
        }
    }
}
