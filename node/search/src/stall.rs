//! Detects a stalled disk under the search database, and an indexer that makes no progress.

use std::{
    fs::File,
    io::{self, Write},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use pacsvault_model::ids::{LogIndex, NodeName};
use pacsvault_ports::{
    BoxFuture,
    env::{SharedEnv, blocking},
    peer::{Class, ErrorCode, RequestError, Warning},
    stall::StallDetector,
};
use parking_lot::{Mutex, MutexGuard};

const PROBE_NAME: &str = "probe";
/// The indexer is stalled if it has been behind without progress for this number of probes, which
/// is normally 40 seconds.
const PROBES_WITHOUT_PROGRESS_MAX: u32 = 8;

/// Monitors the search database of one node.
pub struct SearchMonitor {
    dir: PathBuf,
    disk: StallDetector,
    indexer: Mutex<IndexerProgress>,
    /// Whether the last attempt to open or update the database has failed.
    pub(crate) has_failed: AtomicBool,
}

#[derive(Default)]
struct IndexerProgress {
    behind_at: Option<LogIndex>,
    probes_without_progress: u32,
}

impl SearchMonitor {
    pub(crate) fn new(dir: PathBuf) -> Arc<Self> {
        Arc::new(Self {
            dir,
            disk: StallDetector::default(),
            indexer: Mutex::default(),
            has_failed: AtomicBool::new(false),
        })
    }

    /// Monitors the database. `behind_at` returns the last indexed entry if the replica has applied
    /// later ones. This future never completes.
    pub(crate) async fn run(
        self: Arc<Self>,
        env: SharedEnv,
        behind_at: impl Fn() -> Option<LogIndex> + Send,
    ) {
        let detector = self.disk.clone();
        let probe_env = env.clone();
        let start_probe = move || -> Option<BoxFuture<'static, ()>> {
            self.record_indexer(behind_at());
            let path = self.dir.join(PROBE_NAME);
            let env = probe_env.clone();
            Some(Box::pin(async move {
                // A disk that returns errors is not stalled, but the indexer then stops advancing.
                if let Some(Err(error)) = blocking(env.as_ref(), move || probe(&path)).await {
                    tracing::debug!(%error, "cannot probe the disk of the search database");
                }
            }))
        };
        detector.run(env, start_probe).await;
    }

    /// Fails while the disk is stalled, so that the client tries another node.
    pub(crate) fn ensure_responsive(&self) -> Result<(), RequestError> {
        if self.disk.stalled_for().is_none() {
            return Ok(());
        }
        let message = "cannot search on this node: I/O on its search database has stalled; try \
                       another node";
        Err(RequestError::new(
            Class::Retry,
            ErrorCode::DiskStalled,
            message,
        ))
    }

    /// Returns the current warning about the search database of the node `name`.
    pub fn warning(&self, name: &NodeName) -> Option<Warning> {
        let dir = self.dir.display();
        if let Some(stalled_for) = self.disk.stalled_for() {
            let message = format!(
                "I/O in the search directory {dir} of {name} has been stalled for {} s, so the node \
                 does not serve searches",
                stalled_for.as_secs()
            );
            let action = "check whether the file system is frozen or the disk is failing; searches \
                          resume automatically when the disk responds";
            return Some(Warning::new(ErrorCode::DiskStalled, message, action));
        }
        let action = format!("check the node's log, and the free space and the disk of {dir}");
        if self.has_failed.load(Ordering::Relaxed) {
            let message = format!("{name} cannot open or update its search database");
            return Some(Warning::new(ErrorCode::SearchFailed, message, action));
        }
        let indexer = self.indexer();
        let behind_at = indexer
            .behind_at
            .filter(|_| indexer.probes_without_progress >= PROBES_WITHOUT_PROGRESS_MAX)?;
        let message = format!(
            "the search database of {name} has not advanced beyond log entry {behind_at}, so \
             searches on this node can fail or omit recent studies"
        );
        Some(Warning::new(ErrorCode::SearchFailed, message, action))
    }

    fn record_indexer(&self, behind_at: Option<LogIndex>) {
        let mut indexer = self.indexer();
        if indexer.behind_at == behind_at {
            indexer.probes_without_progress = indexer.probes_without_progress.saturating_add(1);
        } else {
            *indexer = IndexerProgress {
                behind_at,
                probes_without_progress: 0,
            };
        }
    }

    fn indexer(&self) -> MutexGuard<'_, IndexerProgress> {
        self.indexer.lock()
    }
}

/// Writes and syncs the probe file. The file is never read, so a crash can leave it in any state.
fn probe(path: &Path) -> io::Result<()> {
    let mut file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path)?;
    file.write_all(PROBE_NAME.as_bytes())?;
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indexer_is_reported_only_while_behind_without_progress() {
        let name = "a1".parse().expect("the name is valid");
        let monitor = SearchMonitor::new(PathBuf::from("search"));
        let is_reported_after = |behind_at: fn(u64) -> Option<u64>| {
            for probe in 0..20 {
                monitor.record_indexer(behind_at(probe).map(LogIndex));
            }
            monitor.warning(&name).is_some()
        };
        assert!(!is_reported_after(Some));
        assert!(is_reported_after(|_| Some(20)));
        assert!(!is_reported_after(|_| None));
    }
}
