//! A single-threaded executor with a virtual clock, which runs the tasks of all simulated processes
//! in an order that the seed determines.
//!
//! *True time* is the executor's virtual time. Each process also has its own clocks, which may be
//! skewed relative to true time.
//!
//! # Invariants
//!
//! - The same seed and binary produce the same trace. [`Sim::trace_hash`] covers the order and time
//!   of task polls, the generator's state after each use, the messages sent and all clock changes.
//! - Every task belongs to one process, identified by a [`ProcessId`]. Killing a process drops all
//!   of its tasks before the next poll, and none of them runs again.
//! - Time advances only when no task is ready, and then jumps to the next timer.
//! - No future is polled or dropped while the state is locked.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, VecDeque},
    panic::{AssertUnwindSafe, catch_unwind},
    pin::pin,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use pacsvault_ports::BoxFuture;
use parking_lot::MutexGuard;

use self::state::{MAIN_TASK, ProcessState, SharedState, State, TaskSlot, TaskWaker};
use crate::{rng::SimRng, trace::Event};

mod sleep;
mod state;

pub use sleep::Sleep;
pub use state::{ClockSkew, ProcessId};

/// The number of polls after which a run is considered stuck. The longest healthy scenario needs
/// about two million.
const POLLS_MAX: u64 = 60_000_000;
/// The number of most recent events to keep. That many events occupy about one gigabyte of memory,
/// and a normal run records only a fraction of this number.
const EVENTS_MAX: usize = 4_000_000;

/// A shared handle to one simulation.
#[derive(Debug, Clone)]
pub struct Sim(SharedState);

thread_local! {
    static CURRENT: RefCell<Option<Sim>> = const { RefCell::new(None) };
    static CURRENT_PROCESS: Cell<ProcessId> = const { Cell::new(ProcessId::HARNESS) };
}

/// Restores the thread's previous simulation and process when dropped, including during unwinding.
struct ContextGuard {
    sim: Option<Sim>,
    process: ProcessId,
}

impl Drop for ContextGuard {
    fn drop(&mut self) {
        let previous = self.sim.take();
        let exited = CURRENT.with(|current| current.replace(previous));
        CURRENT_PROCESS.set(self.process);
        drop(exited);
    }
}

/// Converts a duration to nanoseconds, saturating after 584 years.
pub fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

impl Sim {
    /// Creates a simulation at time zero.
    pub fn new(seed: u64) -> Self {
        Self(SharedState::new(State::new(seed)))
    }

    /// Returns the simulation that is running on this thread.
    ///
    /// # Panics
    ///
    /// Panics if called outside a simulation, which indicates a bug in the harness.
    pub fn current() -> Self {
        CURRENT
            .with(|current| current.borrow().clone())
            .expect("inside a running simulation")
    }

    /// Returns the simulation that is running on this thread, if any.
    pub fn try_current() -> Option<Self> {
        CURRENT
            .try_with(|current| {
                current
                    .try_borrow()
                    .ok()
                    .and_then(|current| current.clone())
            })
            .ok()
            .flatten()
    }

    /// Returns the process whose task is currently running.
    pub fn current_process() -> ProcessId {
        CURRENT_PROCESS.get()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Starts recording events.
    pub fn enable_tracing(&self) {
        self.state().events = Some(VecDeque::new());
    }

    pub fn is_tracing(&self) -> bool {
        self.state().events.is_some()
    }

    /// Returns the recorded events and stops recording.
    pub fn take_events(&self) -> Vec<Event> {
        self.state()
            .events
            .take()
            .map(Vec::from)
            .unwrap_or_default()
    }

    /// Returns a digest of every decision so far. It is identical for the same seed and binary.
    pub fn trace_hash(&self) -> u64 {
        self.state().hash
    }

    /// Returns the number of task polls so far.
    pub fn polls(&self) -> u64 {
        self.state().polls
    }

    /// Returns the task panics so far, excluding simulated power losses. A panic kills the task's
    /// process, unless that is the harness.
    pub fn panics(&self) -> Vec<(ProcessId, String)> {
        self.state().panics.clone()
    }

    /// Like [`Sim::panics`], but also forgets them.
    pub fn take_panics(&self) -> Vec<(ProcessId, String)> {
        std::mem::take(&mut self.state().panics)
    }

    /// Returns the true time since the start of the simulation.
    pub fn now(&self) -> Duration {
        Duration::from_nanos(self.state().now_nanos)
    }

    /// Counts one occurrence of a coverage tag.
    pub fn hit(&self, tag: &'static str) {
        *self.state().hits.entry(tag).or_default() += 1;
    }

    /// Returns the count of each coverage tag.
    pub fn hits(&self) -> BTreeMap<&'static str, u64> {
        self.state().hits.clone()
    }

    /// Runs `use_rng` on the simulation's generator.
    pub fn random<T>(&self, use_rng: impl FnOnce(&mut SimRng) -> T) -> T {
        let mut state = self.state();
        let value = use_rng(&mut state.rng);
        let fingerprint = state.rng.fingerprint();
        state.mix_hash(fingerprint);
        value
    }

    /// Mixes the state of a separate generator into the trace hash.
    pub fn hash_rng(&self, rng: &SimRng) {
        self.state().mix_hash(rng.fingerprint());
    }

    /// Mixes a value, such as the fingerprint of a message, into the trace hash.
    pub fn hash_value(&self, value: u64) {
        self.state().mix_hash(value);
    }

    /// Mixes an event into the trace hash, and records it if tracing is enabled. `detail` is called
    /// only for recording.
    pub fn event(&self, kind: &'static str, numbers: &[u64], detail: impl FnOnce() -> String) {
        let mut state = self.state();
        for byte in kind.bytes() {
            state.mix_hash(u64::from(byte));
        }
        for &number in numbers {
            state.mix_hash(number);
        }
        let is_tracing = state.events.is_some();
        drop(state);
        if is_tracing {
            self.record_event(kind, numbers, detail());
        }
    }

    /// Records the start of a phase of the run.
    pub fn phase(&self, name: &'static str) {
        self.event("phase", &[], || name.to_owned());
    }

    /// Records an event, such as a log message, without affecting the trace hash.
    pub fn record_event(&self, kind: &'static str, numbers: &[u64], text: String) {
        let mut state = self.state();
        let time = Duration::from_nanos(state.now_nanos);
        let process = state.process(Self::current_process()).label.clone();
        let Some(events) = &mut state.events else {
            return;
        };
        if events.len() >= EVENTS_MAX {
            events.pop_front();
        }
        events.push_back(Event {
            time,
            process,
            kind,
            numbers: numbers.to_vec(),
            text,
        });
    }

    /// Starts a process that has no tasks yet.
    pub fn start_process(&self, label: impl Into<String>, skew: ClockSkew) -> ProcessId {
        let mut state = self.state();
        let process =
            ProcessId(u32::try_from(state.processes.len()).expect("fewer than 2^32 processes"));
        let now = state.now_nanos;
        state
            .processes
            .push(ProcessState::new(label.into(), now, skew));
        drop(state);
        self.with_process(process, || {
            self.event("start", &[u64::from(process.0)], String::new)
        });
        process
    }

    pub fn is_alive(&self, process: ProcessId) -> bool {
        self.state().process(process).alive
    }

    /// Kills a process by dropping all of its tasks immediately, as in a crash.
    pub fn kill(&self, process: ProcessId) {
        assert_ne!(process, ProcessId::HARNESS, "the harness cannot be killed");
        let dropped = {
            let mut state = self.state();
            state.processes[process.0 as usize].alive = false;
            state.processes[process.0 as usize].parked = None;
            let task_ids: Vec<u64> = state
                .tasks
                .iter()
                .filter(|(_, slot)| slot.process == process)
                .map(|(&task, _)| task)
                .collect();
            let dropped: Vec<TaskSlot> = task_ids
                .iter()
                .filter_map(|task| state.tasks.remove(task))
                .collect();
            let tasks = &state.tasks;
            let still_ready: Vec<u64> = state
                .ready
                .iter()
                .copied()
                .filter(|task| *task == MAIN_TASK || tasks.contains_key(task))
                .collect();
            state.ready = still_ready;
            dropped
        };
        self.with_process(process, || {
            self.event(
                "kill",
                &[u64::from(process.0), dropped.len() as u64],
                String::new,
            );
            drop(dropped);
        });
    }

    /// Runs `work` as if a task of `process` had called it.
    pub fn with_process<T>(&self, process: ProcessId, work: impl FnOnce() -> T) -> T {
        let previous = CURRENT.with(|current| current.replace(Some(self.clone())));
        let _guard = ContextGuard {
            sim: previous,
            process: CURRENT_PROCESS.replace(process),
        };
        work()
    }

    /// Spawns a task in `process`. If the process is dead, the future is dropped without being
    /// polled.
    pub fn spawn(&self, process: ProcessId, future: BoxFuture<'static, ()>) {
        let rejected = {
            let mut state = self.state();
            if state.process(process).alive {
                let task = state.next_task;
                state.next_task += 1;
                let waker = Waker::from(Arc::new(TaskWaker {
                    state: self.0.clone(),
                    task,
                }));
                state.tasks.insert(
                    task,
                    TaskSlot {
                        process,
                        future: Some(future),
                        waker,
                        queued: false,
                    },
                );
                state.enqueue(task);
                None
            } else {
                Some(future)
            }
        };
        drop(rejected);
    }

    /// Returns the monotonic clock of `process`, in nanoseconds since the process started.
    pub fn monotonic_nanos(&self, process: ProcessId) -> u64 {
        let state = self.state();
        state.process(process).clock_nanos(state.now_nanos)
    }

    /// Returns the wall clock of `process`, in milliseconds since the Unix epoch. True time starts
    /// in November 2026.
    pub fn wall_millis(&self, process: ProcessId) -> u64 {
        const START_MILLIS: u64 = 1_794_000_000_000;
        let state = self.state();
        let true_millis = START_MILLIS + state.now_nanos / 1_000_000;
        true_millis.saturating_add_signed(state.process(process).skew.wall_offset_millis)
    }

    /// Returns how many milliseconds the wall clock of `process` is ahead of true time.
    pub fn wall_offset(&self, process: ProcessId) -> i64 {
        self.state().process(process).skew.wall_offset_millis
    }

    /// Sets the wall clock of `process` to `offset_millis` ahead of true time.
    pub fn set_wall_offset(&self, process: ProcessId, offset_millis: i64) {
        self.event(
            "wall",
            &[u64::from(process.0), offset_millis.cast_unsigned()],
            || format!("{offset_millis} ms ahead"),
        );
        self.state().processes[process.0 as usize]
            .skew
            .wall_offset_millis = offset_millis;
    }

    /// Makes the monotonic clock of `process` run fast by `rate_ppm` parts per million. A sleeping
    /// task never wakes before its deadline on that clock.
    pub fn set_clock_rate(&self, process: ProcessId, rate_ppm: i32) {
        let numbers = [u64::from(process.0), u64::from(rate_ppm.cast_unsigned())];
        self.event("rate", &numbers, || {
            format!("{rate_ppm} parts per million fast")
        });
        let mut state = self.state();
        let now = state.now_nanos;
        let process_state = &mut state.processes[process.0 as usize];
        process_state.base_nanos = process_state.clock_nanos(now);
        process_state.since_nanos = now;
        process_state.skew.rate_ppm = rate_ppm;
    }

    /// Pauses a process, as SIGSTOP does. Its tasks do not run until [`Sim::resume`], but its
    /// clocks advance and messages still arrive.
    pub fn pause(&self, process: ProcessId) {
        assert_ne!(process, ProcessId::HARNESS, "the harness cannot be paused");
        self.event("pause", &[u64::from(process.0)], String::new);
        self.state().processes[process.0 as usize]
            .parked
            .get_or_insert_default();
    }

    /// Resumes a paused process. A process that is running or dead is unaffected.
    pub fn resume(&self, process: ProcessId) {
        self.event("resume", &[u64::from(process.0)], String::new);
        let mut state = self.state();
        let parked = state.processes[process.0 as usize]
            .parked
            .take()
            .unwrap_or_default();
        let ready: Vec<u64> = parked
            .into_iter()
            .filter(|task| state.tasks.contains_key(task))
            .collect();
        state.ready.extend(ready);
    }

    /// Sleeps for `duration` of true time.
    pub fn wait(&self, duration: Duration) -> Sleep {
        self.sleep(ProcessId::HARNESS, duration)
    }

    /// Sleeps for `duration` on the clock of `process`.
    pub fn sleep(&self, process: ProcessId, duration: Duration) -> Sleep {
        let local_nanos = self
            .monotonic_nanos(process)
            .saturating_add(nanos(duration));
        self.sleep_until(process, local_nanos)
    }

    /// Sleeps until the monotonic clock of `process` reaches `local_nanos`.
    pub fn sleep_until(&self, process: ProcessId, local_nanos: u64) -> Sleep {
        let deadline_nanos = self.state().true_nanos(process, local_nanos);
        Sleep {
            state: self.0.clone(),
            process,
            local_nanos,
            deadline_nanos,
            timer: None,
        }
    }

    /// Runs the simulation until `main` completes. Unfinished tasks remain for the next call.
    ///
    /// # Panics
    ///
    /// Panics if the run is stuck: no task is ready and no timer is set, or `POLLS_MAX` polls have
    /// been made.
    pub fn block_on<F: Future>(&self, main: F) -> F::Output {
        let mut main = pin!(main);
        let main_waker = Waker::from(Arc::new(TaskWaker {
            state: self.0.clone(),
            task: MAIN_TASK,
        }));
        self.state().enqueue(MAIN_TASK);
        loop {
            match self.next_task() {
                NextTask::Main => {
                    let poll_result = self.with_process(ProcessId::HARNESS, || {
                        main.as_mut().poll(&mut Context::from_waker(&main_waker))
                    });
                    if let Poll::Ready(value) = poll_result {
                        return value;
                    }
                }
                NextTask::Task {
                    task,
                    process,
                    future,
                    waker,
                } => self.poll_task(task, process, future, &waker),
                NextTask::Idle => self.advance_time(),
            }
        }
    }

    fn next_task(&self) -> NextTask {
        let mut state = self.state();
        let task = loop {
            if state.ready.is_empty() {
                return NextTask::Idle;
            }
            let count = state.ready.len();
            let position = if count == 1 {
                0
            } else {
                state.rng.index(count)
            };
            let task = state.ready.swap_remove(position);
            let process = state.tasks.get(&task).map(|slot| slot.process);
            if process.is_none() && task != MAIN_TASK {
                // The task woke itself during its final poll.
                continue;
            }
            // A task of a paused process stays marked as queued, so that a wakeup does not queue it
            // twice.
            match process.and_then(|process| state.processes[process.0 as usize].parked.as_mut()) {
                Some(parked) => parked.push(task),
                None => break task,
            }
        };
        state.polls += 1;
        assert!(
            state.polls < POLLS_MAX,
            "stuck: {POLLS_MAX} polls without finishing, at {} ns",
            state.now_nanos
        );
        let now = state.now_nanos;
        state.mix_hash(task ^ (now << 20));
        if task == MAIN_TASK {
            state.main_queued = false;
            return NextTask::Main;
        }
        let slot = state
            .tasks
            .get_mut(&task)
            .expect("finished tasks were skipped above");
        slot.queued = false;
        let future = slot
            .future
            .take()
            .expect("the future is restored after every poll");
        NextTask::Task {
            task,
            process: slot.process,
            future,
            waker: slot.waker.clone(),
        }
    }

    fn poll_task(
        &self,
        task: u64,
        process: ProcessId,
        mut future: BoxFuture<'static, ()>,
        waker: &Waker,
    ) {
        let poll_result = self.with_process(process, || {
            let mut context = Context::from_waker(waker);
            catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(&mut context)))
        });
        match poll_result {
            Ok(Poll::Pending) => {
                if let Some(slot) = self.state().tasks.get_mut(&task) {
                    slot.future = Some(future);
                    return;
                }
                // The task killed its own process during the poll.
                self.with_process(process, || drop(future));
            }
            Ok(Poll::Ready(())) => {
                let slot = self.state().tasks.remove(&task);
                self.with_process(process, || drop((future, slot)));
            }
            Err(payload) => {
                if payload.is::<PowerLost>() {
                    self.hit("process killed at a disk operation");
                } else {
                    let text = panic_message(payload.as_ref());
                    self.record_event("violation", &[], text.clone());
                    self.state().panics.push((process, text));
                }
                let slot = self.state().tasks.remove(&task);
                self.with_process(process, || drop((future, slot)));
                if process != ProcessId::HARNESS {
                    self.kill(process);
                }
            }
        }
    }

    fn advance_time(&self) {
        let due: Vec<Waker> = {
            let mut state = self.state();
            let (&(deadline, _), _) = state
                .timers
                .first_key_value()
                .expect("stuck: nothing ready and no timer");
            state.now_nanos = state.now_nanos.max(deadline);
            let mut due = Vec::new();
            while let Some(timer) = state.timers.first_entry()
                && timer.key().0 == deadline
            {
                due.push(timer.remove());
            }
            due
        };
        due.iter().for_each(Waker::wake_by_ref);
    }

    /// Drops every task to break reference cycles. Call this at the end of a run.
    pub fn shutdown(&self) {
        loop {
            let tasks: Vec<TaskSlot> = {
                let mut state = self.state();
                state.ready.clear();
                state
                    .processes
                    .iter_mut()
                    .for_each(|process| process.alive = false);
                std::mem::take(&mut state.tasks).into_values().collect()
            };
            if tasks.is_empty() {
                let timers = std::mem::take(&mut self.state().timers);
                drop(timers);
                return;
            }
            self.with_process(ProcessId::HARNESS, || drop(tasks));
        }
    }
}

/// The panic payload of a simulated power loss. It kills the process but is not reported as a bug.
#[derive(Debug, Clone, Copy)]
pub struct PowerLost;

enum NextTask {
    Main,
    Task {
        task: u64,
        process: ProcessId,
        future: BoxFuture<'static, ()>,
        waker: Waker,
    },
    Idle,
}

/// Extracts the message from a panic payload.
pub fn panic_message(payload: &(dyn std::any::Any + Send)) -> String {
    let text = payload
        .downcast_ref::<&str>()
        .map(|text| (*text).to_owned());
    text.or_else(|| payload.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "a panic without a message".to_owned())
}
