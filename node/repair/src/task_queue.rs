//! The leader's queue of repair tasks. It tracks ready tasks, running tasks, and the backoff of
//! stripes whose tasks failed.
//!
//! # Invariants
//!
//! - The queue performs no I/O and takes the time as an argument.
//! - A stripe has at most one task, which is either ready or running.
//! - A worker receives tasks while its window has capacity (see the `window` module). A worker can
//!   run one urgent task even if its window is full.
//! - At most [`RUNNING_MAX`] tasks run in the cluster, plus a reserve for urgent tasks.
//! - The most urgent task that has an available worker starts first, so a slow worker or a failing
//!   stripe does not delay other work.
//! - All state can be discarded, because it is derived again from the catalog.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use pacsvault_model::{
    health::{Cause, RedundancyMargin, Task, report::RepairOutcome},
    ids::{NodeId, StripeIndex, WriteId},
    layout::{Layout, NodeState},
    samples::Samples,
};
use pacsvault_ports::{
    peer::{Class, ErrorCode, RequestError},
    retry::{Backoff, RetryPolicy},
};

use crate::window::{Window, weight};

/// The maximum number of running tasks in the cluster. Each is an RPC that the leader keeps open.
pub const RUNNING_MAX: usize = 512;
/// The number of urgent tasks that may run in addition to [`RUNNING_MAX`].
const URGENT_RESERVE: usize = RUNNING_MAX / 8;
/// The maximum number of ready tasks. In a longer queue, plans would become stale before they run.
pub const READY_MAX: usize = 256;
/// The maximum number of ready tasks for one worker, which leaves capacity for the other workers.
pub const READY_PER_WORKER_MAX: usize = 64;
/// A failing stripe is retried indefinitely; only a stripe that is known to be irreparable is
/// quarantined.
const FAILURE_RETRY: RetryPolicy =
    RetryPolicy::new(Duration::from_secs(1), Duration::from_secs(60));
/// Applies until the catalog records a quarantine, which then keeps the stripe from being planned.
const QUARANTINE_RETRY: RetryPolicy =
    RetryPolicy::new(Duration::from_secs(8), Duration::from_secs(8));
/// The number of consecutive misses after which a stripe appears in the health report. A miss is an
/// attempt in which the task was outdated or its worker was unavailable.
const MISSES_BEFORE_REPORT: u32 = 5;
/// The maximum number of distinct failure reasons in the health report.
const REPORTED_REASONS_MAX: usize = 3;
/// The delay after a miss gives replicas time to catch up.
const MISS_RETRY: RetryPolicy =
    RetryPolicy::new(Duration::from_millis(500), Duration::from_secs(32));
/// How long an unreachable worker receives no tasks. This only spaces out retries; the layout
/// determines whether a node is up.
const WORKER_BACKOFF: Duration = Duration::from_secs(2);
/// The period over which the reported repair rate is averaged.
const RATE_WINDOW: Duration = Duration::from_secs(10);

/// Identifies a stripe.
pub type StripeKey = (WriteId, StripeIndex);

pub fn stripe_key(task: &Task) -> StripeKey {
    (task.write_id, task.stripe)
}

/// The priority class of a task, with the highest priority ordered first. Work of a lower priority
/// never prevents work of a higher priority from being planned or started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// One more failure could destroy the stripe.
    Urgent,
    /// The stripe is missing shards.
    Repair,
    /// The stripe has all of its shards, but some should be on other volumes.
    Move,
}

impl Priority {
    /// Returns the priority of work with `cause` on a stripe with the given redundancy margin.
    pub fn new(margin: RedundancyMargin, cause: Cause) -> Self {
        match cause {
            Cause::Repair | Cause::Misplaced if margin <= RedundancyMargin::Tolerates(0) => {
                Self::Urgent
            }
            Cause::Repair => Self::Repair,
            Cause::Misplaced | Cause::Drain | Cause::Rebalance => Self::Move,
        }
    }
}

fn task_priority(task: &Task) -> Priority {
    Priority::new(task.margin, task.cause)
}

fn sort_key(task: &Task) -> (Priority, RedundancyMargin, Cause) {
    (task_priority(task), task.margin, task.cause)
}

/// A running task.
#[derive(Debug, Clone)]
pub struct Assignment {
    pub worker: NodeId,
    pub worker_name: String,
    pub task: Task,
    pub started_at: Duration,
}

/// The action that the scheduler must take after a task has finished.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FollowUp {
    Nothing,
    /// Quarantine the stripe for the given reason.
    Quarantine(StripeKey, String),
}

/// The repair work that was completed in the current term.
#[derive(Debug, Clone, Default)]
pub struct Progress {
    /// The number of stripes that were repaired or moved.
    pub done_stripes: u64,
    /// The number of bytes that were written for those stripes.
    pub done_bytes: u64,
    /// The number of bytes that were transferred between sites for those stripes.
    pub wan_bytes: u64,
    /// The recent history of `done_bytes`.
    pub samples: Samples,
    /// The completion time and written bytes of the tasks that finished within `RATE_WINDOW`.
    recent: VecDeque<(Duration, u64)>,
}

impl Progress {
    fn add(&mut self, now: Duration, written_bytes: u64, wan_bytes: u64) {
        self.done_stripes += 1;
        self.done_bytes += written_bytes;
        self.samples.add(now, written_bytes);
        self.wan_bytes += wan_bytes;
        self.recent.push_back((now, written_bytes));
        self.expire_samples(now);
    }

    fn expire_samples(&mut self, now: Duration) {
        while self
            .recent
            .front()
            .is_some_and(|(finished_at, _)| now.saturating_sub(*finished_at) > RATE_WINDOW)
        {
            self.recent.pop_front();
        }
    }

    /// Returns the bytes written per second, averaged over the last ten seconds.
    pub fn rate(&mut self, now: Duration) -> u64 {
        self.expire_samples(now);
        self.recent.iter().map(|(_, bytes)| bytes).sum::<u64>() / RATE_WINDOW.as_secs()
    }
}

/// Orders repair tasks and assigns them to workers.
#[derive(Debug)]
pub struct TaskQueue {
    initial_window: Window,
    windows: BTreeMap<NodeId, Window>,
    ready: Vec<Task>,
    /// The running tasks, by assignment ID.
    running: BTreeMap<u64, Assignment>,
    /// The attempts that failed for a reason that is specific to the stripe.
    failures: Backoff<StripeKey>,
    /// The misses of each stripe since its last failure.
    misses: Backoff<StripeKey>,
    /// Workers that receive no tasks until the given time.
    suspended_workers: BTreeMap<NodeId, Duration>,
    pub progress: Progress,
}

impl TaskQueue {
    /// Creates a queue in which the window of each worker can grow to `per_worker` large tasks.
    pub fn new(per_worker: usize) -> Self {
        Self {
            initial_window: Window::new(per_worker),
            windows: BTreeMap::new(),
            ready: Vec::new(),
            running: BTreeMap::new(),
            failures: Backoff::default(),
            misses: Backoff::default(),
            suspended_workers: BTreeMap::new(),
            progress: Progress::default(),
        }
    }

    /// Returns the stripes that must not be planned now: those that are running, in backoff, or
    /// ready with priority `up_to` or higher.
    pub fn stripes_to_skip(&self, now: Duration, up_to: Priority) -> BTreeSet<StripeKey> {
        let ready = self.ready_up_to(up_to).map(stripe_key);
        let running = self
            .running
            .values()
            .map(|assignment| stripe_key(&assignment.task));
        let in_backoff = self
            .failures
            .failing()
            .iter()
            .chain(self.misses.failing())
            .filter(|(_, backoff)| backoff.not_before > now)
            .map(|(stripe, _)| *stripe);
        ready.chain(running).chain(in_backoff).collect()
    }

    fn ready_up_to(&self, up_to: Priority) -> impl Iterator<Item = &Task> {
        self.ready
            .iter()
            .filter(move |task| task_priority(task) <= up_to)
    }

    /// Counts the ready tasks of priority `up_to` or higher by the node of their first target
    /// volume.
    pub fn ready_by_worker(&self, layout: &Layout, up_to: Priority) -> BTreeMap<NodeId, usize> {
        let mut counts = BTreeMap::new();
        for node in self
            .ready_up_to(up_to)
            .filter_map(|task| Some(layout.node_of(task.moves.first()?.1)?.id))
        {
            *counts.entry(node).or_default() += 1;
        }
        counts
    }

    /// Returns how many more tasks of priority `up_to` or higher fit in the queue. Tasks of a lower
    /// priority do not count, because they are dropped if the queue overflows.
    pub fn free_slots(&self, up_to: Priority) -> usize {
        READY_MAX.saturating_sub(self.ready_up_to(up_to).count())
    }

    /// Returns whether a repair is waiting for a worker.
    pub fn has_ready_repairs(&self) -> bool {
        self.ready_up_to(Priority::Repair).next().is_some()
    }

    pub fn running_count(&self) -> usize {
        self.running.len()
    }

    /// Returns whether no task is ready or running.
    pub fn is_idle(&self) -> bool {
        self.ready.is_empty() && self.running.is_empty()
    }

    /// Describes the stripes that keep failing, for the health report. Returns `None` if there are
    /// none.
    pub fn failure_summary(&self, now: Duration) -> Option<String> {
        let misses = self.misses.failing().iter();
        let by_stripe: BTreeMap<_, _> = misses
            .filter(|(_, backoff)| backoff.failures >= MISSES_BEFORE_REPORT)
            .chain(self.failures.failing())
            // A stripe that has not been planned for a long time is assumed to need no repair.
            .filter(|(_, backoff)| now < backoff.not_before + FAILURE_RETRY.max * 2)
            .collect();
        let worst = by_stripe.values().max_by_key(|backoff| backoff.failures)?;
        let mut reasons = vec![worst.reason.as_str()];
        for backoff in by_stripe.values() {
            if reasons.len() < REPORTED_REASONS_MAX && !reasons.contains(&backoff.reason.as_str()) {
                reasons.push(&backoff.reason);
            }
        }
        Some(format!(
            "repair of {} stripes failed and will be retried: {}",
            by_stripe.len(),
            reasons.join("; ")
        ))
    }

    /// Adds tasks to the queue.
    ///
    /// A task for a stripe that already has one is dropped, unless it is more urgent and the
    /// existing task has not started. If the queue overflows, the least urgent tasks are dropped,
    /// and a later pass finds them again.
    pub fn add(&mut self, tasks: Vec<Task>) {
        let running: BTreeSet<StripeKey> = self
            .running
            .values()
            .map(|assignment| stripe_key(&assignment.task))
            .collect();
        let mut index_by_stripe: BTreeMap<StripeKey, usize> =
            self.ready.iter().map(stripe_key).zip(0..).collect();
        for task in tasks
            .into_iter()
            .filter(|task| !running.contains(&stripe_key(task)))
        {
            let index = *index_by_stripe
                .entry(stripe_key(&task))
                .or_insert(self.ready.len());
            match self.ready.get_mut(index) {
                Some(existing) if sort_key(&task) < sort_key(existing) => *existing = task,
                Some(_) => {}
                None => self.ready.push(task),
            }
        }
        if self.ready.len() > READY_MAX {
            self.ready.sort_by_key(sort_key);
            self.ready.truncate(READY_MAX);
        }
    }

    /// Discards all ready tasks so that they are planned again for the new layout, and abandons the
    /// running tasks of workers that are not up.
    pub fn layout_changed(&mut self, layout: &Layout) {
        self.ready.clear();
        self.suspended_workers.clear();
        let is_up = |node: &NodeId| {
            layout
                .nodes
                .get(node)
                .is_some_and(|node| node.state == NodeState::Up)
        };
        self.running
            .retain(|_, assignment| is_up(&assignment.worker));
    }

    /// Starts the most urgent task that has an available worker, as assignment `id`. The worker is
    /// the least loaded of the nodes that the task writes to.
    pub fn assign_next(&mut self, id: u64, now: Duration, layout: &Layout) -> Option<Assignment> {
        self.suspended_workers.retain(|_, until| *until > now);
        let worker_loads = self.loads();
        let urgent_assignments = self
            .running
            .values()
            .filter(|assignment| task_priority(&assignment.task) == Priority::Urgent);
        let busy_with_urgent: BTreeSet<NodeId> = urgent_assignments
            .map(|assignment| assignment.worker)
            .collect();
        let choose_worker = |task: &Task| {
            let nodes = task
                .moves
                .iter()
                .filter_map(|(_, volume)| layout.node_of(*volume));
            let eligible = nodes.filter(|node| {
                node.state == NodeState::Up && !self.suspended_workers.contains_key(&node.id)
            });
            let loads =
                eligible.map(|node| (worker_loads.get(&node.id).copied().unwrap_or(0), node.id));
            // Each worker can run one urgent task regardless of its load, so that urgent work never
            // waits for slow work of a lower priority.
            let is_urgent = task_priority(task) == Priority::Urgent;
            let below_cluster_limit =
                self.running.len() < RUNNING_MAX + if is_urgent { URGENT_RESERVE } else { 0 };
            let accepts_task = |(load, node): &(u64, NodeId)| {
                *load
                    < self
                        .windows
                        .get(node)
                        .unwrap_or(&self.initial_window)
                        .size()
                    || (is_urgent && !busy_with_urgent.contains(node))
            };
            loads
                .filter(accepts_task)
                .min()
                .filter(|_| below_cluster_limit)
                .map(|(_, node)| node)
        };
        let candidates = self
            .ready
            .iter()
            .enumerate()
            .filter_map(|(index, task)| Some((index, choose_worker(task)?)));
        let (index, worker) =
            candidates.min_by_key(|(index, _)| (sort_key(&self.ready[*index]), *index))?;
        let assignment = Assignment {
            worker,
            worker_name: layout.name_of(worker),
            task: self.ready.remove(index),
            started_at: now,
        };
        self.running.insert(id, assignment.clone());
        Some(assignment)
    }

    /// Returns the total weight of the running tasks of each worker.
    fn loads(&self) -> BTreeMap<NodeId, u64> {
        let mut loads = BTreeMap::new();
        for assignment in self.running.values() {
            *loads.entry(assignment.worker).or_default() += weight(&assignment.task);
        }
        loads
    }

    /// Records the result of assignment `id`. The result of an abandoned assignment is ignored.
    pub fn finish(
        &mut self,
        id: u64,
        now: Duration,
        result: &Result<RepairOutcome, RequestError>,
    ) -> FollowUp {
        let loads = self.loads();
        let Some(assignment) = self.running.remove(&id) else {
            pacsvault_model::sometimes!("recovery: response to an abandoned repair task");
            return FollowUp::Nothing;
        };
        let window = self
            .windows
            .entry(assignment.worker)
            .or_insert_with(|| self.initial_window.clone());
        window.record_completion(
            &assignment.task,
            assignment.started_at..now,
            loads[&assignment.worker],
            matches!(result, Ok(RepairOutcome::Relocated { .. })),
        );
        let stripe = stripe_key(&assignment.task);
        match result {
            Ok(RepairOutcome::Relocated {
                written_bytes,
                wan_bytes,
                ..
            }) => {
                self.failures.remove(&stripe);
                self.misses.remove(&stripe);
                self.progress.add(now, *written_bytes, *wan_bytes);
                FollowUp::Nothing
            }
            Ok(RepairOutcome::Outdated) => {
                self.misses.record_failure(
                    stripe,
                    MISS_RETRY,
                    now,
                    "the stripe changed before each repair attempt".to_owned(),
                );
                FollowUp::Nothing
            }
            Ok(RepairOutcome::Irreparable(reason)) => self.quarantine(stripe, now, reason.clone()),
            Err(error)
                if error.code == ErrorCode::RepairFailed
                    || matches!(error.class, Class::Bug | Class::Reject) =>
            {
                let reason = format!("{}: {error}", error.code);
                self.misses.remove(&stripe);
                self.failures
                    .record_failure(stripe, FAILURE_RETRY, now, reason);
                FollowUp::Nothing
            }
            Err(error) => {
                pacsvault_model::sometimes!("recovery: repair worker suspended");
                // The network or the worker failed, so this does not count as a failure of the
                // stripe.
                self.suspended_workers
                    .insert(assignment.worker, now + WORKER_BACKOFF);
                self.misses.record_failure(
                    stripe,
                    MISS_RETRY,
                    now,
                    format!("{} on node {}: {error}", error.code, assignment.worker_name),
                );
                FollowUp::Nothing
            }
        }
    }

    fn quarantine(&mut self, stripe: StripeKey, now: Duration, reason: String) -> FollowUp {
        self.failures.remove(&stripe);
        self.misses.remove(&stripe);
        self.misses
            .record_failure(stripe, QUARANTINE_RETRY, now, reason.clone());
        FollowUp::Quarantine(stripe, reason)
    }
}

#[cfg(test)]
#[path = "task_queue_tests.rs"]
mod tests;
