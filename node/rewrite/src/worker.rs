//! Runs the tasks that the leader assigns to this node.
//!
//! A task can take longer than any RPC may last. The leader therefore repeats its call until the
//! task has a result, and each call updates the inputs of the duty cycle.
//!
//! # Invariants
//!
//! - At most one task runs at a time, which bounds the memory that rewriting uses.
//! - A task is canceled when another task replaces it, or when the leader stops calling.

use std::{pin::pin, sync::Arc, time::Duration};

use futures::{
    FutureExt,
    channel::oneshot,
    future::{Either, Shared, select},
};
use pacsvault_coordinator::{Coordinator, Options, ReceiptSigner, Reencoder};
use pacsvault_model::{
    origin::Principal,
    wire::v1::{self, RewriteResult, run_rewrite_task_request::Task},
};
use pacsvault_ports::{
    BoxFuture,
    client_load::ClientLoad,
    env::timeout,
    peer::{ErrorCode, RequestError, Warning},
};
use parking_lot::Mutex;

use crate::{
    context::{RewriterParts, TaskError, TaskOutcome},
    pacing::{Pacer, REPAIR_LOAD_PERCENT, spare_duty_percent},
    reencode,
    verify_task::{self, Verdict},
    write_task,
};

/// How long one call waits for the result of its task.
const RESULT_WAIT: Duration = Duration::from_millis(500);
/// A task is canceled if the leader has not called for this long.
const LEASE: Duration = Duration::from_secs(15);
/// How long the transfer of a shard may make no progress.
const SHARD_DEADLINE: Duration = Duration::from_secs(10);
/// The delay before a read requests another shard, which may cause a transfer between sites.
const HEDGE_DELAY: Duration = Duration::from_secs(1);
/// How long a write waits for its last shards. No client waits, and a missing shard needs a repair.
const STRAGGLER_GRACE: Duration = Duration::from_secs(5);

/// The state that a task shares with the calls of the leader.
struct Control {
    pacer: Pacer,
    min_duty_percent: u32,
    site_load_percent: u32,
    expires_at: Duration,
}

/// The task that is running or has finished last.
#[derive(Clone)]
struct CurrentTask {
    id: u64,
    control: Arc<Mutex<Control>>,
    /// Dropping the last copy cancels the task.
    outcome: Shared<oneshot::Receiver<TaskOutcome>>,
}

/// A signer that always fails. Rewriting never issues receipts.
struct NoSigner(String);

impl ReceiptSigner for NoSigner {
    fn name(&self) -> String {
        self.0.clone()
    }

    fn sign(&self, _payload: &[u8]) -> Result<Vec<u8>, String> {
        Err("the rewrite engine cannot sign receipts".to_owned())
    }
}

pub(crate) struct Worker {
    parts: Arc<RewriterParts>,
    coordinator: Coordinator,
    pub load: ClientLoad,
    current: Mutex<Option<CurrentTask>>,
    /// The time and the description of the last invalid pack that this node has found.
    last_invalid: Mutex<Option<(Duration, String)>>,
}

impl Worker {
    pub(crate) fn new(parts: Arc<RewriterParts>) -> Self {
        let principal = Principal::Node(parts.name.clone());
        let mut options = Options::new(principal, vec![parts.own_target()]);
        options.is_in_node = true;
        options.site = Some(parts.site.clone());
        options.shard_deadline = SHARD_DEADLINE;
        options.shard_hedge_delay = HEDGE_DELAY;
        options.straggler_grace = STRAGGLER_GRACE;
        options.stripe_bytes = parts.host.config().stripe_bytes;
        options.background = true;
        options.keys = parts.keys.clone();
        let signer = Arc::new(NoSigner(parts.name.to_string()));
        // An alert on the increase of a counter needs a sample from before the first event.
        metrics::counter!("pacsvault_pack_verification_failures_total").increment(0);
        Self {
            coordinator: Coordinator::new(options, parts.env.clone(), parts.peer.clone(), signer),
            parts,
            load: ClientLoad::default(),
            current: Mutex::default(),
            last_invalid: Mutex::default(),
        }
    }

    pub(crate) fn reencoder(&self) -> Reencoder {
        self.coordinator.reencoder().clone()
    }

    pub(crate) fn warning(&self) -> Option<Warning> {
        let (found_at, message) = self.last_invalid.lock().clone()?;
        let action = "no data was lost, because the originals were kept; check the memory, the \
                      keyring and the integrity of both nodes; see docs/runbooks/packing.md";
        (self.parts.now() < found_at + self.parts.host.config().retry_after_max)
            .then(|| Warning::new(ErrorCode::PackVerificationFailed, message, action))
    }

    /// Starts or continues the task in `request`, and waits briefly for its result.
    pub(crate) async fn serve(
        self: &Arc<Self>,
        request: v1::RunRewriteTaskRequest,
    ) -> v1::RunRewriteTaskResponse {
        let mut outcome = TaskOutcome::default();
        let mut duty_percent = 0;
        let is_probe = request.task_id == 0;
        if let Some(task) = self.renew(request) {
            let result = timeout(self.parts.env.as_ref(), RESULT_WAIT, task.outcome).await;
            if let Some(result) = result {
                outcome = result.unwrap_or_else(|_| TaskOutcome::failed("the task was canceled"));
            }
            duty_percent = self.duty_percent(&task.control.lock());
        } else if !is_probe {
            outcome = TaskOutcome::failed("the task was interrupted");
        }
        v1::RunRewriteTaskResponse {
            can_pack: self.can_pack(),
            client_load_percent: self.load.percent(self.parts.now()),
            result: outcome.result.into(),
            cause: outcome.cause,
            duty_percent,
            replacements: outcome.replacements,
        }
    }

    fn can_pack(&self) -> bool {
        self.parts.keys.for_write().is_ok()
    }

    /// Extends the lease of the requested task, and starts the task if it is new.
    fn renew(self: &Arc<Self>, request: v1::RunRewriteTaskRequest) -> Option<CurrentTask> {
        let now = self.parts.now();
        let id = request.task_id;
        let mut current = self.current.lock();
        if let Some(running) = current.as_ref().filter(|running| running.id == id) {
            let mut control = running.control.lock();
            control.min_duty_percent = request.min_duty_percent;
            control.site_load_percent = request.site_load_percent;
            control.expires_at = now + LEASE;
            return Some(running.clone());
        }
        let task = request.task?;
        let control = Arc::new(Mutex::new(Control {
            pacer: Pacer::new(now),
            min_duty_percent: request.min_duty_percent,
            site_load_percent: request.site_load_percent,
            expires_at: now + LEASE,
        }));
        let (sender, receiver) = oneshot::channel();
        *current = Some(CurrentTask {
            id,
            control: control.clone(),
            outcome: receiver.shared(),
        });
        self.parts
            .env
            .spawn(Box::pin(self.clone().supervise(task, control, sender)));
        current.clone()
    }

    /// Runs `task` until it finishes, is replaced or loses its lease.
    async fn supervise(
        self: Arc<Self>,
        task: Task,
        control: Arc<Mutex<Control>>,
        mut sender: oneshot::Sender<TaskOutcome>,
    ) {
        let lease_expiry = pin!(async {
            loop {
                let remaining = control.lock().expires_at.saturating_sub(self.parts.now());
                if remaining.is_zero() {
                    return;
                }
                self.parts.env.sleep(remaining).await;
            }
        });
        let work = pin!(self.execute(task, &control));
        let outcome = match select(work, select(lease_expiry, sender.cancellation())).await {
            Either::Left((outcome, _)) => outcome,
            Either::Right(_) => return,
        };
        // The task may have been replaced at the same moment.
        let _ = sender.send(outcome);
    }

    async fn execute(self: &Arc<Self>, task: Task, control: &Arc<Mutex<Control>>) -> TaskOutcome {
        let parts = &self.parts;
        let throttle = |_bytes: u64| -> BoxFuture<'static, Result<(), RequestError>> {
            Box::pin(self.clone().rest(control.clone()).map(Ok))
        };
        let outcome = match task {
            Task::Reencode(study) => {
                Box::pin(reencode::write(parts, &self.coordinator, &study, &throttle)).await
            }
            Task::VerifyEncodings(task) => {
                let reencoder = self.coordinator.reencoder();
                reencode::verify(parts, reencoder, task.replacements, &throttle).await
            }
            Task::Write(_) | Task::Verify(_) if !self.can_pack() => {
                return TaskOutcome::failed("the node has no keyring or has packing disabled");
            }
            Task::Write(task) => write_task::run(parts, &self.coordinator, task, &throttle)
                .await
                .map(|result| TaskOutcome::new(result, "")),
            Task::Verify(task) => verify_task::run(parts, &self.coordinator, task, &throttle)
                .await
                .map(|verdict| self.record_verdict(verdict)),
        };
        // Without this rest, a sequence of small tasks would exceed the duty cycle.
        self.clone().rest(control.clone()).await;
        outcome.unwrap_or_else(|TaskError(cause)| TaskOutcome::failed(&cause))
    }

    fn record_verdict(&self, verdict: Verdict) -> TaskOutcome {
        match verdict {
            Verdict::NotPending => TaskOutcome::new(RewriteResult::Unneeded, ""),
            Verdict::Activated => TaskOutcome::new(RewriteResult::Verified, ""),
            Verdict::Invalid(description) => {
                tracing::error!(code = %ErrorCode::PackVerificationFailed, "{description}");
                metrics::counter!("pacsvault_pack_verification_failures_total").increment(1);
                *self.last_invalid.lock() = Some((self.parts.now(), description.clone()));
                TaskOutcome::new(RewriteResult::Invalid, &description)
            }
        }
    }

    fn duty_percent(&self, control: &Control) -> u32 {
        let mut load_percent = self
            .load
            .percent(self.parts.now())
            .max(control.site_load_percent);
        if self.parts.host.is_repairing() {
            load_percent = load_percent.max(REPAIR_LOAD_PERCENT);
        }
        spare_duty_percent(load_percent).max(control.min_duty_percent)
    }

    /// Sleeps for as long as the duty cycle requires after the work since the previous call.
    async fn rest(self: Arc<Self>, control: Arc<Mutex<Control>>) {
        control.lock().pacer.finish_step(self.parts.now());
        let next_rest = || {
            let mut control = control.lock();
            let duty_percent = self.duty_percent(&control);
            control.pacer.next_rest(self.parts.now(), duty_percent)
        };
        while let Some(duration) = next_rest() {
            self.parts.env.sleep(duration).await;
        }
    }
}
