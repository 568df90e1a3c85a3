//! Limits how much work one worker runs concurrently. Each task has a *weight* that depends on the
//! bytes it writes. A worker receives tasks while their total weight is below its *window*.
//!
//! A task takes up to four round trips between sites regardless of its size, so small tasks need
//! high concurrency. Once a link, a disk or a processor is saturated, however, further tasks only
//! queue up and delay clients. As in TCP Vegas (Brakmo and Peterson, IEEE JSAC 13(8), 1995), the
//! window therefore grows while tasks take about as long as they do without a queue, and shrinks
//! otherwise. It keeps a minimum size, which is the share of repair when clients cause the queue.
//!
//! # Invariants
//!
//! - An idle worker can always receive a task.
//! - The window never exceeds the configured maximum, and grows only while at least half of it is
//!   in use.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use pacsvault_model::health::Task;

/// The maximum weight of a task: the size of one shard of the largest stripe at 4+2.
const WEIGHT_MAX: u64 = 4 << 20;
/// The minimum weight of a task, which accounts for its RPCs and its log entry.
const WEIGHT_MIN: u64 = WEIGHT_MAX / 8;
/// The share of repair: one large task or eight small ones.
const RESERVED_SIZE: u64 = WEIGHT_MAX;
/// A task has queued behind other work if it takes this many times longer than its baseline.
const QUEUED_FACTOR: u32 = 2;
/// The age at which a baseline is measured again, because tasks may now use other links or disks.
const BASELINE_AGE_MAX: Duration = Duration::from_secs(10);
/// The window shrinks below [`RESERVED_SIZE`] only when tasks take longer than this, which is half
/// of their deadline.
const LATE_AFTER: Duration = Duration::from_secs(60);

/// Returns the share of a window that `task` occupies: the bytes that it writes, clamped to the
/// weight limits.
pub fn weight(task: &Task) -> u64 {
    task.write_bytes.clamp(WEIGHT_MIN, WEIGHT_MAX)
}

/// The shortest duration of tasks of a similar size.
#[derive(Debug, Clone, Copy)]
struct Baseline {
    duration: Duration,
    measured_at: Duration,
}

/// The window of one worker.
#[derive(Debug, Clone)]
pub struct Window {
    /// The current size, as a total task weight in bytes.
    size: u64,
    size_max: u64,
    /// The key is the binary logarithm of the bytes that a task writes.
    baselines: BTreeMap<u32, Baseline>,
}

impl Window {
    /// Creates a window that can grow to `tasks_max` large tasks.
    pub fn new(tasks_max: usize) -> Self {
        Self {
            size: RESERVED_SIZE,
            size_max: WEIGHT_MAX.saturating_mul(tasks_max.max(1) as u64),
            baselines: BTreeMap::new(),
        }
    }

    /// Returns the current size. Another task may start while the total weight of the running tasks
    /// is below this value.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Adjusts the window after `task` has run during `span`. `load` is the total weight that was
    /// running, including `task`.
    ///
    /// A fast, successful task grows the window by half of the task's weight, provided that at
    /// least half of the window was in use. A slow task shrinks the window by the same amount. A
    /// window's worth of tasks therefore changes the size by about half.
    pub fn record_completion(
        &mut self,
        task: &Task,
        span: Range<Duration>,
        load: u64,
        succeeded: bool,
    ) {
        let step = weight(task) / 2;
        let elapsed = span.end.saturating_sub(span.start);
        if elapsed > LATE_AFTER {
            self.size = self.size.saturating_sub(step).max(WEIGHT_MIN);
            return;
        }
        // A task that fails can end at any step, so its duration does not measure the queue.
        if !succeeded {
            return;
        }
        let sample = Baseline {
            duration: elapsed,
            measured_at: span.end,
        };
        let size_class = task.write_bytes.max(WEIGHT_MIN).ilog2();
        let baseline = self.baselines.entry(size_class).or_insert(sample);
        // A sample from a larger window could include the queue that the window itself causes.
        let is_outdated =
            self.size <= RESERVED_SIZE && span.end > baseline.measured_at + BASELINE_AGE_MAX;
        if elapsed < baseline.duration || is_outdated {
            *baseline = sample;
        }
        if elapsed > baseline.duration * QUEUED_FACTOR && self.size >= RESERVED_SIZE {
            self.size = self.size.saturating_sub(step).max(RESERVED_SIZE);
        } else if load >= self.size / 2 {
            self.size = (self.size + step).min(self.size_max);
        }
    }
}
