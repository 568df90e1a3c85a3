//! Removes the data of erased studies from the files of a replica.
//!
//! An erasure overwrites catalog rows, but the wrapped keys and encrypted attributes remain in the
//! log entries that committed them, in the old files of both stores, and in snapshots. A sweep
//! purges the log and rewrites both stores.
//!
//! # Invariants
//!
//! - The log is purged through openraft, so an entry is removed only after a durable state covers
//!   it. A follower that still needs a purged entry receives a snapshot instead.
//! - Each store contains a marker with the latest erasure that has been swept from it. The marker
//!   is written only after the old files are gone, so a sweep that is interrupted starts again.
//! - The marker of the state store is part of a snapshot. A replica that installs the snapshot of a
//!   leader that has not swept yet therefore sweeps again.
//! - No erasure counts as swept while the files of a replaced replica are kept.

use std::{sync::Arc, time::Duration};

use openraft::AsyncRuntime;
use pacsvault_model::{catalog::erasure::ErasurePoint, ids::LogIndex};
use pacsvault_ports::{
    env::blocking,
    kv::{RemovalCheck, RewriteError},
};

use crate::{local_replica::LocalReplica, log_store::SWEPT};

/// How often a sweep checks whether the log has been purged or the old files have been removed.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a sweep waits for the log to be purged. A leader postpones the purge while it is
/// sending the entries to a follower.
const PURGE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long snapshot transfers can postpone the snapshot that a sweep needs.
const RETENTION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a sweep waits for old files to be removed. A snapshot transfer keeps them until it
/// ends, and giving up means that the store is rewritten again.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Implements [`crate::Replica::swept`].
pub(crate) async fn swept<R: AsyncRuntime>(replica: &LocalReplica<R>) -> ErasurePoint {
    if replica.options.is_replacement() {
        return ErasurePoint::default();
    }
    let (log, state) = read_markers(replica).await;
    ErasurePoint {
        index: log.index.min(state.index),
        time: log.time.min(state.time),
    }
}

/// Implements [`crate::Replica::sweep`].
pub(crate) async fn sweep<R: AsyncRuntime>(
    replica: &LocalReplica<R>,
    erasure: ErasurePoint,
    purge_through: LogIndex,
) -> Result<(), String> {
    replica.ensure_running().map_err(|error| error.message)?;
    if replica.options.is_replacement() {
        let reason = "the files of the previous catalog replica are kept until its replacement is \
                      up to date and verified";
        return Err(reason.to_owned());
    }
    let (log_marker, state_marker) = read_markers(replica).await;
    if !log_marker.covers(erasure) {
        purge_log(replica, purge_through.max(erasure.index)).await?;
        let log = replica.net.log.clone();
        let removal = run(replica, move || log.rewrite()).await?;
        wait_for_removal(replica, removal).await?;
        let saved = replica.net.log.save_sweep_marker(erasure).await;
        saved.map_err(|error| error.to_string())?;
    }
    if !state_marker.covers(erasure) {
        let state = replica.state.clone();
        let removal = run(replica, move || state.begin_sweep(erasure)).await?;
        wait_for_removal(replica, removal).await?;
        let server = replica.server.clone();
        let state = replica.state.clone();
        let finish = move || {
            server.discard_partial_snapshot()?;
            state.finish_sweep(erasure)
        };
        run(replica, finish).await?;
    }
    Ok(())
}

/// Returns the markers of the log and of the state. An unreadable marker covers no erasure.
async fn read_markers<R: AsyncRuntime>(replica: &LocalReplica<R>) -> (ErasurePoint, ErasurePoint) {
    let log = replica.net.log.clone();
    let view = replica.state.view();
    let read = move || {
        let decode = |value: Option<Vec<u8>>| ErasurePoint::from_bytes(&value.unwrap_or_default());
        (
            decode(log.load_sweep_marker().ok().flatten()),
            decode(view.get(SWEPT).ok().flatten()),
        )
    };
    blocking(replica.env.as_ref(), read)
        .await
        .unwrap_or_default()
}

/// Purges the log up to and including `index`, which this replica has applied.
async fn purge_log<R: AsyncRuntime>(
    replica: &LocalReplica<R>,
    index: LogIndex,
) -> Result<(), String> {
    let deadline = replica.env.now().0 + PURGE_TIMEOUT;
    let retention_deadline = replica.env.now().0 + RETENTION_TIMEOUT;
    while !replica.net.log.is_purged_through(index) {
        replica.ensure_running().map_err(|error| error.message)?;
        if replica.env.now().0 > deadline {
            return Err(format!(
                "cannot purge the Raft log up to entry {index}, probably because a slow follower is \
                 still receiving these entries"
            ));
        }
        // openraft purges only entries that a snapshot covers, and ignores a request for a snapshot
        // while it is building one.
        let trigger = replica.raft.trigger();
        let snapshot = replica.metrics().snapshot;
        let requested = if snapshot.is_some_and(|id| id.index >= index.0) {
            trigger.purge_log(index.0).await
        } else {
            let now = replica.env.now();
            if now.0 >= retention_deadline {
                let retention = &replica.state.log_retention;
                retention.lock().suspend(now);
            }
            trigger.snapshot().await
        };
        requested.map_err(|error| error.to_string())?;
        replica.env.sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn wait_for_removal<R: AsyncRuntime>(
    replica: &LocalReplica<R>,
    removal: RemovalCheck,
) -> Result<(), String> {
    let deadline = replica.env.now().0 + REMOVAL_TIMEOUT;
    loop {
        let net = replica.net.clone();
        let removal = Arc::clone(&removal);
        let check = move || {
            net.checkpoints.release_unused();
            Ok(removal())
        };
        if run(replica, check).await? {
            return Ok(());
        }
        if replica.env.now().0 > deadline {
            return Err(
                "the old catalog files are still in use, probably by a snapshot transfer"
                    .to_owned(),
            );
        }
        replica.env.sleep(POLL_INTERVAL).await;
    }
}

/// Runs `work` on a blocking thread.
async fn run<R: AsyncRuntime, T: Send + 'static>(
    replica: &LocalReplica<R>,
    work: impl FnOnce() -> Result<T, RewriteError> + Send + 'static,
) -> Result<T, String> {
    blocking(replica.env.as_ref(), work)
        .await
        .ok_or("the node is shutting down")?
        .map_err(|error| error.to_string())
}
