//! Wrappers for the `Disk`, `Kv` and `Peer` traits that implement planted bugs, trigger scheduled
//! power losses and expose writes to checks.
//!
//! # Invariants
//!
//! Unless a planted bug is enabled, the wrappers only observe operations and end the process at a
//! power loss.

use std::{io, sync::Arc, time::Duration};

use pacsvault_catalog::objects;
use pacsvault_model::shard::{DurableShard, ShardId, build_headers};
use pacsvault_ports::{
    BoxFuture,
    disk::{Disk, DiskFile, DiskSpace},
    kv::{
        Batch, CheckpointBuilder, CheckpointInstaller, Durability, Kv, KvError, RemovalCheck,
        RewriteError, Rows,
    },
    links::Links,
    peer::{Peer, PutShard, Reply, Request, RequestError, Target},
};
use pacsvault_service::Node;
use pacsvault_simdisk::{FAILURE, OpKind, SimDisk};
use pacsvault_volume::Volume;
use parking_lot::Mutex;

use super::{log_history::LogHistory, power_loss::PowerLossCountdown};
use crate::{
    exec::{PowerLost, ProcessId, Sim},
    scenario::PlantedBug,
};

/// A callback that receives the buffers of each volume write before they are written.
pub type WriteObserver = Arc<dyn Fn(&[&[u8]]) + Send + Sync>;

/// The file with which a volume tests its disk. It is never read.
const PROBE_FILE: &str = "volume.probe";

/// Checks that a volume modifies nothing but its probe file after a modification has failed, until it
/// has been recovered. A failed sync makes the operating system discard the dirty data, so a later
/// successful sync says nothing about that data.
#[derive(Default)]
struct PoisonChecker(Mutex<PoisonState>);

#[derive(Default)]
struct PoisonState {
    /// The first operation that has failed since the last recovery.
    failure: Option<String>,
    /// The number of recoveries after a failure.
    run: u64,
}

impl PoisonChecker {
    /// Records the start of a recovery, which must open every file again.
    fn begin_recovery(&self) {
        let mut state = self.0.lock();
        state.run += u64::from(state.failure.take().is_some());
    }

    fn run(&self) -> u64 {
        self.0.lock().run
    }

    /// Panics if an operation of `kind` is not allowed on the file `name`, which was opened in `run`.
    fn check_operation(&self, kind: OpKind, name: &str, run: u64) {
        if name == PROBE_FILE {
            return;
        }
        let failure = self.0.lock().failure.clone();
        if let Some(operation) = failure {
            panic!("{kind:?} of {name:?} after {operation} had failed");
        }
        assert!(
            run == self.run(),
            "{kind:?} of {name:?} through a handle from before a failure"
        );
    }

    /// Records `result` if it is an injected disk failure, and returns it.
    fn record_result<T>(&self, kind: OpKind, name: &str, result: io::Result<T>) -> io::Result<T> {
        // Other errors are not disk failures: a file already exists or is missing, the disk is
        // full, or a resource is exhausted.
        if result
            .as_ref()
            .err()
            .is_some_and(|error| error.to_string().contains(FAILURE))
        {
            let failure = &mut self.0.lock().failure;
            failure.get_or_insert_with(|| format!("{kind:?} of {name:?}"));
        }
        result
    }
}

/// A disk that ends the calling process when a power loss makes an operation fail, because a real
/// node would not survive to see the error. The disk also applies a [`PoisonChecker`] to every
/// modification.
pub struct CheckedDisk {
    disk: SimDisk,
    observer: WriteObserver,
    poison: Arc<PoisonChecker>,
}

struct CheckedFile {
    disk: SimDisk,
    observer: WriteObserver,
    poison: Arc<PoisonChecker>,
    run: u64,
    name: String,
    file: Arc<dyn DiskFile>,
}

/// Returns `result`, or ends the process if the operation failed because of a power loss.
fn exit_on_power_loss<T>(disk: &SimDisk, result: io::Result<T>) -> io::Result<T> {
    if result.is_err() && disk.is_dead() {
        std::panic::resume_unwind(Box::new(PowerLost));
    }
    result
}

impl CheckedDisk {
    /// Wraps `disk` for use by one process. `observer` receives every write.
    pub fn new(disk: SimDisk, observer: WriteObserver) -> Self {
        Self {
            disk,
            observer,
            poison: Arc::default(),
        }
    }

    fn wrap_file(&self, name: &str, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        let disk = self.disk.clone();
        let observer = Arc::clone(&self.observer);
        let poison = Arc::clone(&self.poison);
        Arc::new(CheckedFile {
            disk,
            observer,
            run: poison.run(),
            poison,
            name: name.to_owned(),
            file,
        })
    }

    fn modify<T>(
        &self,
        kind: OpKind,
        name: &str,
        change: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        self.poison.check_operation(kind, name, self.poison.run());
        self.poison
            .record_result(kind, name, exit_on_power_loss(&self.disk, change()))
    }
}

impl DiskFile for CheckedFile {
    fn is_destroyed(&self) -> bool {
        self.file.is_destroyed()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        exit_on_power_loss(&self.disk, self.file.read_at(offset, buffer))
    }

    fn write_at(&self, offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        self.poison
            .check_operation(OpKind::Write, &self.name, self.run);
        (self.observer)(parts);
        self.poison.record_result(
            OpKind::Write,
            &self.name,
            exit_on_power_loss(&self.disk, self.file.write_at(offset, parts)),
        )
    }

    fn sync_data(&self) -> io::Result<()> {
        self.poison
            .check_operation(OpKind::Sync, &self.name, self.run);
        self.poison.record_result(
            OpKind::Sync,
            &self.name,
            exit_on_power_loss(&self.disk, self.file.sync_data()),
        )
    }

    fn punch_hole(&self, offset: u64, len_bytes: u64) -> io::Result<()> {
        self.poison
            .check_operation(OpKind::Write, &self.name, self.run);
        self.poison.record_result(
            OpKind::Write,
            &self.name,
            exit_on_power_loss(&self.disk, self.file.punch_hole(offset, len_bytes)),
        )
    }

    fn len(&self) -> io::Result<u64> {
        exit_on_power_loss(&self.disk, self.file.len())
    }
}

impl Disk for CheckedDisk {
    fn create(&self, name: &str, len_bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        let result = self.modify(OpKind::Create, name, || self.disk.create(name, len_bytes));
        result.map(|file| self.wrap_file(name, file))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        exit_on_power_loss(&self.disk, self.disk.open(name)).map(|file| self.wrap_file(name, file))
    }

    fn list_files(&self) -> io::Result<Vec<String>> {
        self.poison.begin_recovery();
        exit_on_power_loss(&self.disk, self.disk.list_files())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.modify(OpKind::Rename, from, || self.disk.rename(from, to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.modify(OpKind::Remove, name, || self.disk.remove(name))
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.modify(OpKind::SyncDir, "", || self.disk.sync_dir())
    }

    fn space(&self) -> io::Result<DiskSpace> {
        exit_on_power_loss(&self.disk, self.disk.space())
    }
}

/// The kind of sync that a [`SyncSkippingDisk`] skips.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SkippedSync {
    /// Syncs of file data.
    Data,
    /// Syncs of the data of the files whose names have this suffix.
    DataOf(&'static str),
    Directory,
}

/// A disk that reports success for syncs that it does not perform.
pub struct SyncSkippingDisk<D> {
    pub inner: D,
    pub skipped: SkippedSync,
}

struct SyncSkippingFile(Arc<dyn DiskFile>);

impl DiskFile for SyncSkippingFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.0.read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        self.0.write_at(offset, parts)
    }

    fn sync_data(&self) -> io::Result<()> {
        // PLANTED BUG: nothing is made durable.
        Ok(())
    }

    fn is_destroyed(&self) -> bool {
        self.0.is_destroyed()
    }

    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }
}

impl<D> SyncSkippingDisk<D> {
    fn wrap_file(&self, name: &str, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        match self.skipped {
            SkippedSync::Data => Arc::new(SyncSkippingFile(file)),
            SkippedSync::DataOf(suffix) if name.ends_with(suffix) => {
                Arc::new(SyncSkippingFile(file))
            }
            SkippedSync::DataOf(_) | SkippedSync::Directory => file,
        }
    }
}

impl<D: Disk> Disk for SyncSkippingDisk<D> {
    fn create(&self, name: &str, len_bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.inner.create(name, len_bytes)?;
        // The bug affects only later writes to the file, so its creation is synced correctly.
        file.sync_data()?;
        Ok(self.wrap_file(name, file))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.inner.open(name).map(|file| self.wrap_file(name, file))
    }

    fn list_files(&self) -> io::Result<Vec<String>> {
        self.inner.list_files()
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.inner.rename(from, to)?;
        // Formatting is exempt from the bug, so that the volume can be opened.
        if to.starts_with("volume.") {
            self.inner.sync_dir()
        } else {
            Ok(())
        }
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.inner.remove(name)
    }

    fn sync_dir(&self) -> io::Result<()> {
        match self.skipped {
            SkippedSync::Data | SkippedSync::DataOf(_) => self.inner.sync_dir(),
            // PLANTED BUG: nothing is made durable.
            SkippedSync::Directory => Ok(()),
        }
    }

    fn space(&self) -> io::Result<DiskSpace> {
        self.inner.space()
    }
}

/// A store that advances the machine's power loss countdown before each modification, and can skip
/// syncs.
pub struct FaultyKv {
    pub inner: Arc<dyn Kv>,
    pub power_loss: Arc<PowerLossCountdown>,
    /// Enables the planted bug that reports buffered writes as durable.
    pub skip_sync: bool,
    /// Receives every batch if this store contains a Raft log.
    pub log_history: Option<Arc<LogHistory>>,
}

impl Kv for FaultyKv {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        self.inner.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Rows, KvError> {
        self.inner.scan(from, to, limit)
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<(Vec<u8>, Vec<u8>)>, KvError> {
        self.inner.last(from, to)
    }

    fn write(&self, batch: Batch, durability: Durability) -> Result<(), KvError> {
        self.power_loss.tick();
        if let Some(log_history) = &self.log_history {
            log_history.record_batch(&batch);
        }
        // PLANTED BUG, if `skip_sync` is set: the batch is reported as durable but is only
        // buffered.
        self.inner.write(
            batch,
            if self.skip_sync {
                Durability::Buffered
            } else {
                durability
            },
        )
    }

    fn flush(&self) -> Result<(), KvError> {
        self.power_loss.tick();
        if self.skip_sync {
            Ok(())
        } else {
            self.inner.flush()
        }
    }

    fn rewrite(&self) -> Result<RemovalCheck, RewriteError> {
        self.power_loss.tick();
        self.inner.rewrite()
    }

    fn freeze(&self) -> Result<CheckpointBuilder, KvError> {
        self.power_loss.tick();
        self.inner.freeze()
    }

    fn begin_install(&self, id: &str) -> Result<Box<dyn CheckpointInstaller>, KvError> {
        self.power_loss.tick();
        self.inner.begin_install(id)
    }
}

/// A node's outgoing peer, which can drop or corrupt the shards that repair writes.
pub struct FaultyPeer {
    pub inner: Arc<dyn Peer>,
    pub bug: Option<PlantedBug>,
    pub sim: Sim,
}

impl FaultyPeer {
    /// Replaces the shard with random data and a header that is consistent with that data but not
    /// with the catalog.
    fn forge(&self, put: &mut PutShard) {
        let header = &put.header;
        let id = header.id;
        let code = header.code;
        let stripe_bytes = header.stripe_bytes;
        let shards: Vec<Vec<u8>> = (0..code.total())
            .map(|_| self.sim.random(|rng| rng.bytes(put.data.len())))
            .collect();
        let (_, headers) = build_headers(
            id.write_id,
            id.stripe,
            code,
            stripe_bytes,
            &header.label,
            &shards,
        );
        let (forged_header, forged_data) = headers
            .into_iter()
            .zip(shards)
            .nth(usize::from(id.shard.0))
            .expect("the shard index is valid for the code");
        put.header = forged_header;
        put.data = forged_data.into();
    }
}

impl Peer for FaultyPeer {
    fn links(&self) -> Arc<Links> {
        self.inner.links()
    }

    fn call(
        &self,
        target: &Target,
        request: Request,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        match (self.bug, request) {
            (Some(PlantedBug::RelocationsUnwritten), Request::PutShard(put)) if put.repair => {
                // PLANTED BUG: nothing is written.
                let durable = DurableShard {
                    id: put.header.id,
                    volume: put.volume,
                    digest: put.header.digest,
                    epoch: 0,
                };
                Box::pin(std::future::ready(Ok(Reply::PutShard(durable))))
            }
            (Some(PlantedBug::RepairIgnoresRoot), Request::PutShard(mut put)) if put.repair => {
                let durable = DurableShard {
                    id: put.header.id,
                    volume: put.volume,
                    digest: put.header.digest,
                    epoch: 0,
                };
                // PLANTED BUG: the rebuilt shard differs from the lost shard.
                self.forge(&mut put);
                let call = self.inner.call(target, Request::PutShard(put), deadline);
                Box::pin(async move { call.await.map(|_| Reply::PutShard(durable)) })
            }
            (_, request) => self.inner.call(target, request, deadline),
        }
    }
}

/// A faulty garbage collector that immediately deletes every shard that the local catalog places on
/// another volume.
pub async fn run_premature_gc(
    sim: Sim,
    process: ProcessId,
    node: Arc<Node>,
    volumes: Vec<Arc<Volume>>,
) {
    loop {
        sim.sleep(process, Duration::from_millis(40)).await;
        let Some(replica) = node.replica() else {
            continue;
        };
        for volume in &volumes {
            let Ok(shards) = volume.list(None, 10_000).await else {
                continue;
            };
            let view = replica.view();
            let is_placed_elsewhere = |id: &ShardId| {
                let committed = objects::by_write_id(view.as_ref(), id.write_id)
                    .ok()
                    .flatten();
                let stripe = committed
                    .as_ref()
                    .and_then(|committed| committed.commit.stripes.get(id.stripe.0 as usize));
                stripe.is_some_and(|stripe| {
                    stripe.placement.get(usize::from(id.shard.0)) != Some(&volume.id())
                })
            };
            let stale: Vec<ShardId> = shards.into_iter().filter(is_placed_elsewhere).collect();
            if !stale.is_empty() {
                // PLANTED BUG: a relocation in progress may be about to commit these locations.
                drop(volume.delete(stale, replica.status().applied).await);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failing_disk(kind: OpKind) -> CheckedDisk {
        let disk = SimDisk::new(pacsvault_simdisk::Options::default(), 1);
        drop(disk.create("seg-1", 4096).expect("the disk has free space"));
        disk.fail(kind, 1, io::ErrorKind::Other);
        CheckedDisk::new(disk, Arc::new(|_| {}))
    }

    fn panics(operation: impl FnOnce()) -> bool {
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(operation)).is_err()
    }

    #[test]
    fn modification_after_failure_is_detected_through_any_handle() {
        let disk = failing_disk(OpKind::Sync);
        disk.open("seg-1")
            .and_then(|file| file.sync_data())
            .expect_err("the failure is injected");
        assert!(panics(|| drop(
            disk.open("seg-1").and_then(|file| file.sync_data())
        )));
        let disk = failing_disk(OpKind::SyncDir);
        disk.sync_dir().expect_err("the failure is injected");
        assert!(panics(|| drop(disk.sync_dir())));
        assert!(panics(|| drop(
            disk.open("seg-1")
                .and_then(|file| file.write_at(0, &[b"more"]))
        )));
    }

    #[test]
    fn recovery_allows_only_new_handles() {
        let disk = failing_disk(OpKind::Sync);
        let old = disk.open("seg-1").expect("the file exists");
        old.sync_data().expect_err("the failure is injected");
        disk.list_files().expect("the directory is readable");
        disk.open("seg-1")
            .and_then(|file| file.sync_data())
            .expect("only one failure is injected");
        assert!(panics(|| drop(old.sync_data())));
    }

    #[test]
    fn missing_file_is_not_a_disk_failure() {
        let disk = failing_disk(OpKind::Read);
        disk.remove("seg-7").expect_err("the file does not exist");
        disk.sync_dir().expect("the disk has not failed");
    }
}
