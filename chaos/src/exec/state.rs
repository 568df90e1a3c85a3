//! The executor's tasks, processes, clocks and timers.
//!
//! # Invariants
//!
//! - A task is queued at most once.
//! - No future is polled or dropped, and no waker is called, while the state is locked.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    sync::Arc,
    task::{Wake, Waker},
};

use pacsvault_ports::BoxFuture;
use parking_lot::{Mutex, MutexGuard};

use crate::{
    rng::{SimRng, splitmix},
    trace::Event,
};

/// The task ID of the future passed to `Sim::block_on`.
pub const MAIN_TASK: u64 = 0;

/// Identifies one simulated process from its start until it is killed. A restarted node gets a new
/// ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProcessId(pub(super) u32);

impl ProcessId {
    /// The process for the tasks of the test itself, such as the fault injector and the network.
    /// Its clocks show true time.
    pub const HARNESS: Self = Self(0);
}

/// The error of a process's clocks relative to true time.
#[derive(Debug, Clone, Copy, Default)]
pub struct ClockSkew {
    /// Parts per million by which the process's monotonic clock runs fast (or slow, when negative).
    pub rate_ppm: i32,
    /// Milliseconds by which the process's wall clock is ahead.
    pub wall_offset_millis: i64,
}

pub struct ProcessState {
    pub label: String,
    pub alive: bool,
    /// The true time at which the process started or its monotonic clock last changed rate.
    pub since_nanos: u64,
    /// The clock's reading at `since_nanos`.
    pub base_nanos: u64,
    pub skew: ClockSkew,
    /// The tasks that became ready while the process was paused. `None` if it is not paused.
    pub parked: Option<Vec<u64>>,
}

impl ProcessState {
    pub fn new(label: String, since_nanos: u64, skew: ClockSkew) -> Self {
        Self {
            label,
            alive: true,
            since_nanos,
            base_nanos: 0,
            skew,
            parked: None,
        }
    }

    pub fn clock_nanos(&self, now_nanos: u64) -> u64 {
        self.base_nanos
            + State::scale_nanos(now_nanos - self.since_nanos, i64::from(self.skew.rate_ppm))
    }
}

pub struct TaskSlot {
    pub process: ProcessId,
    /// `None` while it is being polled.
    pub future: Option<BoxFuture<'static, ()>>,
    pub waker: Waker,
    pub queued: bool,
}

pub struct State {
    pub rng: SimRng,
    pub now_nanos: u64,
    pub processes: Vec<ProcessState>,
    pub tasks: BTreeMap<u64, TaskSlot>,
    pub next_task: u64,
    pub main_queued: bool,
    /// The IDs of the tasks that are ready to be polled.
    pub ready: Vec<u64>,
    /// The pending timers, by deadline in true nanoseconds and then by creation order.
    pub timers: BTreeMap<(u64, u64), Waker>,
    pub next_timer: u64,
    /// The trace hash.
    pub hash: u64,
    pub polls: u64,
    pub panics: Vec<(ProcessId, String)>,
    /// The count of each coverage tag.
    pub hits: BTreeMap<&'static str, u64>,
    /// The recorded events. `None` unless tracing is enabled.
    pub events: Option<VecDeque<Event>>,
}

/// The state, shared by everything that runs in the simulation.
#[derive(Clone)]
pub struct SharedState(Arc<Mutex<State>>);

impl SharedState {
    pub fn new(state: State) -> Self {
        Self(Arc::new(Mutex::new(state)))
    }

    pub fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl fmt::Debug for SharedState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("State")
    }
}

pub struct TaskWaker {
    pub state: SharedState,
    pub task: u64,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.state.lock().enqueue(self.task);
    }
}

impl State {
    pub fn new(seed: u64) -> Self {
        let harness = ProcessState::new("harness".to_owned(), 0, ClockSkew::default());
        Self {
            rng: SimRng::new(seed),
            now_nanos: 0,
            processes: vec![harness],
            tasks: BTreeMap::new(),
            next_task: MAIN_TASK + 1,
            main_queued: false,
            ready: Vec::new(),
            timers: BTreeMap::new(),
            next_timer: 0,
            hash: splitmix(seed),
            polls: 0,
            panics: Vec::new(),
            hits: BTreeMap::new(),
            events: None,
        }
    }

    pub fn enqueue(&mut self, task: u64) {
        if task == MAIN_TASK {
            if !self.main_queued {
                self.main_queued = true;
                self.ready.push(MAIN_TASK);
            }
        } else if let Some(slot) = self.tasks.get_mut(&task)
            && !slot.queued
        {
            slot.queued = true;
            self.ready.push(task);
        }
    }

    pub fn mix_hash(&mut self, value: u64) {
        self.hash = splitmix(self.hash ^ value);
    }

    pub fn process(&self, process: ProcessId) -> &ProcessState {
        &self.processes[process.0 as usize]
    }

    /// Returns the true time, in nanoseconds, at which the clock of `process` will reach
    /// `local_nanos`.
    pub fn true_nanos(&self, process: ProcessId, local_nanos: u64) -> u64 {
        let process_state = self.process(process);
        let ppm = i128::from(process_state.skew.rate_ppm);
        // Round up, so that a task never wakes before its own clock reaches the deadline.
        let local_elapsed = i128::from(local_nanos.saturating_sub(process_state.base_nanos));
        let elapsed = (local_elapsed * 1_000_000 + 999_999 + ppm) / (1_000_000 + ppm);
        process_state
            .since_nanos
            .saturating_add(u64::try_from(elapsed).unwrap_or(u64::MAX))
    }

    /// Converts true nanoseconds to nanoseconds on a clock that runs fast by `ppm` parts per
    /// million.
    fn scale_nanos(nanos: u64, ppm: i64) -> u64 {
        let scaled = i128::from(nanos) * i128::from(1_000_000 + ppm) / 1_000_000;
        u64::try_from(scaled).unwrap_or(u64::MAX)
    }
}
