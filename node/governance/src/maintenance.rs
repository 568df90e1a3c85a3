//! Background work: periodically confirms with the leader that the replica is up to date, assesses
//! the studies that are due, and advances the retention clock. To assess a study is to evaluate its
//! retention rules. A study is due after it or the rules have changed (see `assessment`).
//!
//! The retention clock is stored in the catalog. Trash is purged and object locks expire when this
//! clock reaches their deadlines.
//!
//! # Invariants
//!
//! All pending work is recorded in the catalog, so any node can continue where another stopped.

use std::time::Duration;

use pacsvault_catalog::{
    audit_batches, feed, object_lock, packs, purged_studies, retention::DueQueue, state, trash,
};
use pacsvault_model::{catalog::command::GovernanceCommand, ids::WallMillis, layout::VolumeState};
use pacsvault_ports::{
    env::tick,
    peer::{RequestError, check_outcomes},
    worker::{self, Worker, WorkerState},
};

use crate::{assessment::QueuePass, error::Error, failures, local::LocalNode, root_key};

/// The interval between polls. A small study that is still being received is assessed again at each
/// poll, which adds one Raft log entry each time.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// How often the retention clock advances when no purge or object lock expiry is due sooner.
const IDLE_TICK_INTERVAL: Duration = Duration::from_secs(600);

/// Replaces [`IDLE_TICK_INTERVAL`] while a volume is full. Stale copies are deleted only after catalog
/// time has advanced, and a cluster that rejects writes has no other log entries.
const FULL_VOLUME_TICK_INTERVAL: Duration = Duration::from_secs(20);

#[derive(Default)]
struct MaintenanceProgress {
    /// The last observed value of the retention clock.
    clock_millis: u64,
    /// The monotonic time at which `clock_millis` was first observed.
    clock_observed_at: Duration,
    /// The last observed catalog time.
    catalog_millis: u64,
    /// The monotonic time at which `catalog_millis` was first observed.
    catalog_observed_at: Duration,
}

impl MaintenanceProgress {
    /// Estimates the catalog time of a new log entry without this node's wall clock, which may be
    /// behind those of the other voters. `now` is the monotonic time.
    fn estimate_catalog_millis(&mut self, catalog_time: WallMillis, now: Duration) -> u64 {
        if self.catalog_millis != catalog_time.0 {
            self.catalog_millis = catalog_time.0;
            self.catalog_observed_at = now;
        }
        let elapsed = now.saturating_sub(self.catalog_observed_at);
        let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        self.catalog_millis.saturating_add(elapsed_ms)
    }
}

/// Runs the maintenance loops. Never returns.
pub async fn run(node: &LocalNode) {
    let env = &node.parts.env;
    let confirmation_loop = async {
        loop {
            tick(env.as_ref(), POLL_INTERVAL).await;
            let refresh_interval_s = (node.policy().max_staleness_s() / 8).min(30);
            if !node.is_confirmed_within(Duration::from_secs(refresh_interval_s)) {
                // The error is ignored here because requests report a stale policy to their
                // callers.
                let _ = node.confirm_with_leader().await;
            }
        }
    };
    let progress = MaintenanceProgress::default();
    let maintenance_loop = worker::run(
        env.as_ref(),
        MaintenanceWorker {
            node,
            progress,
            pass: QueuePass::new(DueQueue::Changes),
        },
    );
    let pass = QueuePass::new(DueQueue::Rescan);
    let rescan_loop = worker::run(env.as_ref(), RescanWorker { node, pass });
    let failure_loop = failures::record_periodically(node, &node.failures.counter);
    futures::future::join4(
        confirmation_loop,
        maintenance_loop,
        rescan_loop,
        failure_loop,
    )
    .await;
}

struct MaintenanceWorker<'a> {
    node: &'a LocalNode,
    progress: MaintenanceProgress,
    pass: QueuePass,
}

impl Worker for MaintenanceWorker<'_> {
    const NAME: &'static str = "retention";

    fn interval(&self) -> Duration {
        POLL_INTERVAL
    }

    async fn work(&mut self) -> Result<WorkerState, RequestError> {
        maintain(self.node, &mut self.progress, &mut self.pass)
            .await
            .map_err(|Error(error)| error)
    }
}

/// Assesses all studies again after the rules have changed.
struct RescanWorker<'a> {
    node: &'a LocalNode,
    pass: QueuePass,
}

impl Worker for RescanWorker<'_> {
    const NAME: &'static str = "retention-rescan";

    fn interval(&self) -> Duration {
        POLL_INTERVAL
    }

    async fn work(&mut self) -> Result<WorkerState, RequestError> {
        rescan(self.node, &mut self.pass)
            .await
            .map_err(|Error(error)| error)
    }
}

async fn rescan(node: &LocalNode, pass: &mut QueuePass) -> Result<WorkerState, Error> {
    if !node.is_initialized() {
        return Ok(WorkerState::Idle);
    }
    let env = &node.parts.env;
    let started_at = env.now().0;
    let replica = node.replica()?;
    let status = replica.status();
    let is_leader = status.current_leader() == Some(status.node);
    if !pass.step(node, is_leader).await? {
        let state = state::state(replica.view().as_ref())?;
        if !is_leader || state.retention_scan_cursor.is_none() {
            pass.finish();
            return Ok(WorkerState::Idle);
        }
        // Every tick queues a batch. This one does not advance the clock.
        let command = GovernanceCommand::Tick(WallMillis(state.clock_millis), 0);
        check_outcomes(&replica.propose_own_local(vec![command.into()]).await?)?;
    }
    let elapsed = env.now().0.saturating_sub(started_at);
    env.sleep(worker::pause_after(elapsed)).await;
    Ok(WorkerState::Busy)
}

async fn maintain(
    node: &LocalNode,
    progress: &mut MaintenanceProgress,
    pass: &mut QueuePass,
) -> Result<WorkerState, Error> {
    if !node.is_initialized() {
        return Ok(WorkerState::Idle);
    }
    let replica = node.replica()?;
    let now = node.parts.env.now().0;
    let status = replica.status();
    let state = state::state(replica.view().as_ref())?;
    let is_leader = status.current_leader() == Some(status.node);
    node.parts.keys.activate(node.layout()?.key_generation);
    root_key::maintain_pin(node, is_leader).await?;
    if progress.clock_millis != state.clock_millis {
        progress.clock_millis = state.clock_millis;
        progress.clock_observed_at = now;
    }
    let worker_state = if pass.step(node, is_leader).await? {
        WorkerState::Busy
    } else {
        pass.finish();
        WorkerState::Idle
    };
    if is_leader {
        advance_clock(node, progress).await?;
    }
    Ok(worker_state)
}

/// Proposes a tick of the retention clock if one is due.
async fn advance_clock(node: &LocalNode, progress: &mut MaintenanceProgress) -> Result<(), Error> {
    let clock_millis = progress.clock_millis;
    let elapsed = node
        .parts
        .env
        .now()
        .0
        .saturating_sub(progress.clock_observed_at);
    let wall_millis = node.parts.env.wall().0;
    // Catalog time stays ahead after wrong clocks have been corrected, so it is no sufficient limit.
    let elapsed_ms = u64::try_from(elapsed.as_millis())
        .unwrap_or(u64::MAX)
        .min(wall_millis.saturating_sub(clock_millis));
    // Estimate the value of the clock after a tick. As in the catalog, a tick adds the elapsed time
    // plus one eighth, but does not advance the clock beyond the current time.
    let reachable_millis = clock_millis
        .saturating_add(elapsed_ms + elapsed_ms / 8)
        .min(wall_millis);
    let catalog_millis = progress
        .estimate_catalog_millis(node.replica()?.catalog_time(), node.parts.env.now().0)
        .max(wall_millis);
    let policy = node.policy();
    // Released writes, audit batches and stable studies use catalog time, which does not lag after
    // an outage.
    let deadlines = node
        .scan(move |view| {
            Ok([
                (trash::next_purge(view)?, reachable_millis),
                (object_lock::next_expiry(view)?, reachable_millis),
                (packs::next_expiry(view)?, wall_millis),
                (purged_studies::next_due(view)?, wall_millis),
                (audit_batches::next_expiry(view)?, wall_millis),
                (feed::next_stability_check(view)?, catalog_millis),
                (feed::next_expiry(view, &policy)?, reachable_millis),
            ])
        })
        .await?;
    let is_deadline_reached = deadlines
        .into_iter()
        .any(|(deadline, now_millis)| deadline.is_some_and(|deadline| deadline.0 <= now_millis));
    let has_full_volume = node
        .layout()?
        .volumes
        .values()
        .any(|volume| volume.state == VolumeState::ReadOnly);
    let interval = if has_full_volume {
        FULL_VOLUME_TICK_INTERVAL
    } else {
        IDLE_TICK_INTERVAL
    };
    if is_deadline_reached || elapsed >= interval {
        let replica = node.replica()?;
        check_outcomes(
            &replica
                .propose_own_local(vec![
                    GovernanceCommand::Tick(WallMillis(clock_millis), elapsed_ms).into(),
                ])
                .await?,
        )?;
        progress.clock_millis = state::state(replica.view().as_ref())?.clock_millis;
        progress.clock_observed_at = node.parts.env.now().0;
    }
    Ok(())
}
