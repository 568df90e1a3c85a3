//! Monitors the log store and the state store for stalls and corruption.
//!
//! # Withdrawal
//!
//! A replica whose disk is stalled *withdraws*: it neither sends nor accepts messages that drive
//! Raft, and it fails client requests immediately. To the other members, this is a network
//! partition, which Raft tolerates without any write to the stalled disk. A withdrawn leader loses
//! its leadership after an election timeout, and a withdrawn replica cannot win an election. The
//! replica returns automatically when the stall ends. [`crate::replacement`] also uses withdrawal.
//!
//! A withdrawn replica still records which leader contacts it, so that its node continues to send
//! heartbeats and its volumes stay in service.
//!
//! # Invariants
//!
//! - Every read and write of both stores passes through [`MonitoredKv`], so corruption is recorded
//!   regardless of which component encounters it.
//! - At most one probe accesses the disk at a time.

use std::path::Path;
use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, Ordering},
};

use pacsvault_model::ids::NodeName;
use pacsvault_ports::{
    BoxFuture,
    env::{SharedEnv, blocking},
    kv::{
        Batch, CheckpointBuilder, CheckpointInstaller, Durability, Kv, KvError, RemovalCheck,
        RewriteError, Row, Rows,
    },
    peer::{Class, ErrorCode, RequestError},
    stall::StallDetector,
};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{rows::VoteRow, state::stopped};

/// The observations about both stores. Background tasks can wait on them without keeping the
/// stores open.
#[derive(Default)]
pub(crate) struct Observations {
    pub(crate) stall: StallDetector,
    /// The first error that reported corruption.
    corruption: OnceLock<String>,
    pub(crate) corruption_found: Notify,
    /// Starts the next pass of [`crate::scrub`] early.
    pub(crate) scrub_requested: Notify,
}

/// The monitored stores of one replica.
pub(crate) struct Storage {
    pub(crate) log: Arc<dyn Kv>,
    pub(crate) state: Arc<dyn Kv>,
    pub(crate) observations: Arc<Observations>,
    /// Runs the blocking jobs of the log store.
    pub(crate) log_env: SharedEnv,
    name: NodeName,
    env: SharedEnv,
    probe_lock: Arc<tokio::sync::Mutex<()>>,
    is_withdrawn_for_replacement: AtomicBool,
    /// The term and the replica ID of the latest leader whose message was rejected.
    rejected_leader: Mutex<Option<(u64, u64)>>,
}

impl Storage {
    pub(crate) fn new(
        name: NodeName,
        env: SharedEnv,
        log_env: SharedEnv,
        log: Arc<dyn Kv>,
        state: Arc<dyn Kv>,
    ) -> Arc<Self> {
        let observations = Arc::new(Observations::default());
        let monitor = |inner: Arc<dyn Kv>| -> Arc<dyn Kv> {
            Arc::new(MonitoredKv {
                inner,
                observations: observations.clone(),
            })
        };
        Arc::new(Self {
            log: monitor(log),
            state: monitor(state),
            observations,
            log_env,
            name,
            env,
            probe_lock: Arc::default(),
            is_withdrawn_for_replacement: AtomicBool::new(false),
            rejected_leader: Mutex::default(),
        })
    }

    /// Returns the task that detects stalls. It ends when the storage is dropped.
    pub(crate) fn detect_stalls(self: &Arc<Self>) -> BoxFuture<'static, ()> {
        let weak_storage = Arc::downgrade(self);
        let start_probe = move || -> Option<BoxFuture<'static, ()>> {
            let storage = weak_storage.upgrade()?;
            Some(Box::pin(async move {
                // A disk that returns errors is not stalled. The next write stops the replica.
                if let Err(error) = storage.probe().await {
                    tracing::debug!(%error, "cannot probe the disk of data_dir");
                }
            }))
        };
        let detector = self.observations.stall.clone();
        Box::pin(detector.run(self.env.clone(), start_probe))
    }

    /// Performs a new synced write on the disk of each store.
    pub(crate) async fn probe(&self) -> Result<(), RequestError> {
        let guard = self.probe_lock.clone().lock_owned().await;
        let log = self.log.clone();
        let state = self.state.clone();
        let (guard, log_result) =
            blocking(self.log_env.as_ref(), move || (guard, log.probe_disk()))
                .await
                .ok_or_else(|| stopped("the node is shutting down"))?;
        let probe = move || {
            let _guard = guard;
            log_result?;
            state.probe_disk()
        };
        blocking(self.env.as_ref(), probe)
            .await
            .ok_or_else(|| stopped("the node is shutting down"))?
            .map_err(|error| {
                RequestError::new(Class::Retry, ErrorCode::Unavailable, error.to_string())
            })
    }

    /// Returns the first error that reported corruption in either store.
    pub(crate) fn corruption(&self) -> Option<&str> {
        self.observations.corruption.get().map(String::as_str)
    }

    /// Fails if either store is known to be corrupt.
    pub(crate) fn ensure_intact(&self) -> Result<(), RequestError> {
        if self.corruption().is_none() {
            return Ok(());
        }
        let message = format!(
            "the catalog replica of {} is corrupt; try another node",
            self.name
        );
        Err(RequestError::new(
            Class::Retry,
            ErrorCode::CatalogCorrupt,
            message,
        ))
    }

    /// Fails if the replica has withdrawn.
    pub(crate) fn ensure_in_service(&self) -> Result<(), RequestError> {
        if self.is_withdrawn_for_replacement.load(Ordering::SeqCst) {
            self.ensure_intact()?;
        }
        let Some(stalled_for) = self.observations.stall.stalled_for() else {
            return Ok(());
        };
        let message = format!(
            "I/O in the data_dir of {} has been stalled for {} s; try another node",
            self.name,
            stalled_for.as_secs()
        );
        Err(RequestError::new(
            Class::Retry,
            ErrorCode::DiskStalled,
            message,
        ))
    }

    pub(crate) fn is_withdrawn(&self) -> bool {
        self.ensure_in_service().is_err()
    }

    pub(crate) fn set_withdrawn_for_replacement(&self, is_withdrawn: bool) {
        self.is_withdrawn_for_replacement
            .store(is_withdrawn, Ordering::SeqCst);
    }

    /// Records that the leader with `vote` contacted this replica while it was withdrawn.
    pub(crate) fn record_rejected_leader(&self, vote: &VoteRow) {
        let mut leader = self.rejected_leader.lock();
        *leader = (*leader).max(Some((vote.term, vote.node)));
    }

    /// Returns the latest leader whose message was rejected, unless its term is before `term_min`.
    pub(crate) fn rejected_leader(&self, term_min: u64) -> Option<u64> {
        let leader = *self.rejected_leader.lock();
        leader
            .filter(|(term, _)| *term >= term_min)
            .map(|(_, id)| id)
    }
}

/// A store that reports its corruption errors and the age of its writes.
///
/// Flushes, rewrites and checkpoints are not timed, because their duration depends on the size of
/// the store.
struct MonitoredKv {
    inner: Arc<dyn Kv>,
    observations: Arc<Observations>,
}

impl MonitoredKv {
    fn record(&self, error: &KvError) {
        if error.is_corruption && self.observations.corruption.set(error.to_string()).is_ok() {
            tracing::error!(code = %ErrorCode::CatalogCorrupt, %error, "the catalog replica is corrupt");
            self.observations.corruption_found.notify_one();
        }
    }

    fn observe<T>(&self, result: Result<T, KvError>) -> Result<T, KvError> {
        result.inspect_err(|error| self.record(error))
    }
}

impl Kv for MonitoredKv {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        self.observe(self.inner.get(key))
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Rows, KvError> {
        self.observe(self.inner.scan(from, to, limit))
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Row>, KvError> {
        self.observe(self.inner.last(from, to))
    }

    fn write(&self, batch: Batch, durability: Durability) -> Result<(), KvError> {
        let _operation = self.observations.stall.begin();
        self.observe(self.inner.write(batch, durability))
    }

    fn flush(&self) -> Result<(), KvError> {
        self.observe(self.inner.flush())
    }

    fn rewrite(&self) -> Result<RemovalCheck, RewriteError> {
        self.inner.rewrite().inspect_err(|error| {
            if let RewriteError::Store(error) = error {
                self.record(error);
            }
        })
    }

    fn freeze(&self) -> Result<CheckpointBuilder, KvError> {
        self.observe(self.inner.freeze())
    }

    fn link_files(&self, target: &Path) -> Result<(), KvError> {
        self.observe(self.inner.link_files(target))
    }

    fn begin_install(&self, id: &str) -> Result<Box<dyn CheckpointInstaller>, KvError> {
        self.observe(self.inner.begin_install(id))
    }

    fn probe_disk(&self) -> Result<(), KvError> {
        self.inner.probe_disk()
    }

    fn verify(&self, from: &[u8], bytes_max: usize) -> Result<Option<Vec<u8>>, KvError> {
        self.observe(self.inner.verify(from, bytes_max))
    }
}
