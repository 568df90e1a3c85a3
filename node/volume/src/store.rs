//! The blocking interface of a volume. [`Store`] assembles the components and delegates to them.
//!
//! Methods block unless their documentation says otherwise, and they may be called from several
//! threads. A volume is *poisoned* after a media error or a failed data sync, and then rejects
//! every write until it is reopened.
//!
//! # Lock order
//!
//! The compactor's lock or the file replacement lock comes first, followed by the writer lock, the
//! sync lock and the index lock. The file replacement lock serializes the saving of checkpoints and
//! state files.

use std::sync::Arc;

use bytes::Bytes;
use pacsvault_model::{
    health::report::ScrubStatus,
    ids::{LogIndex, VolumeId, WriteId},
    layout::VolumeState,
    shard::{DurableShard, ShardHeader, ShardId},
};
use pacsvault_ports::{
    disk::Disk,
    peer::{ShardData, VolumeStatus},
};
use parking_lot::Mutex;

use crate::{
    capacity::Capacity,
    checkpointer::{Checkpointer, UNSAVED_BYTES_MAX},
    compaction::{CompactionProgress, Compactor, SegmentIo},
    error::Error,
    format::{IDENTITY_NAME, Identity},
    health::Health,
    identity::{Owner, create_identity},
    index::{CompactionCandidate, Index},
    io_error::ResourceShortage,
    metadata_repair::MetadataRepairer,
    operation::{Op, OpOutcome, Purpose},
    options::Options,
    probe::ProbeFile,
    reader::{ShardReader, VerifiedShard},
    recovery::{RecoveredVolume, RecoveryReport, recover},
    recycler::SegmentRecycler,
    segment_log::{LogIdentity, SegmentLog},
    spare::SpareAllocator,
    state_file::StateFiles,
    sweep::{Sweep, SweepStep, Sweeper},
    writer::BatchWriter,
};

/// The shard store of one volume.
pub struct Store {
    disk: Arc<dyn Disk>,
    identity: Identity,
    options: Options,
    health: Arc<Health>,
    capacity: Arc<Capacity>,
    index: Arc<Index>,
    reader: Arc<ShardReader>,
    log: Arc<SegmentLog>,
    recycler: Arc<SegmentRecycler>,
    writer: Arc<BatchWriter>,
    compactor: Compactor,
    sweeper: Sweeper,
    checkpointer: Checkpointer,
    metadata_repairer: MetadataRepairer,
    state_files: StateFiles,
    probe_file: ProbeFile,
}

impl Store {
    /// Turns an empty directory into a volume. On success, the identity survives a power loss.
    ///
    /// # Errors
    /// Returns [`Error::NotEmpty`] if the directory is already a volume or contains other files,
    /// and [`Error::Open`] after an I/O error.
    pub fn format(disk: &dyn Disk, identity: &Identity) -> Result<(), Error> {
        create_identity(disk, identity)
    }

    /// Opens a volume and recovers its contents.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NotFormatted`], [`Error::WrongOwner`] or [`Error::IdentityCorrupt`] if the
    /// directory is not a volume of `owner`, and [`Error::Open`] after an I/O error.
    pub fn open(
        disk: Arc<dyn Disk>,
        owner: &Owner,
        options: Options,
    ) -> Result<(Self, RecoveryReport), Error> {
        let RecoveredVolume {
            identity,
            capacity,
            table,
            writer: writer_state,
            write_error,
            report,
        } = recover(&*disk, owner, &options)?;
        let volume = identity.volume;
        let log_identity = LogIdentity {
            cluster: identity.cluster,
            volume,
            run_id: options.run_id,
        };

        let identity_file = disk
            .open(IDENTITY_NAME)
            .map_err(Error::open("open the identity file"))?;
        let health = Arc::new(Health::new(volume, identity_file));
        let capacity = Arc::new(capacity);
        let index = Arc::new(Index::new(table));
        let reader = Arc::new(ShardReader::new(volume, options.run_id, index.clone()));
        let allocator = Arc::new(SpareAllocator::new(
            disk.clone(),
            volume,
            options.prewrite,
            health.clone(),
            index.clone(),
            capacity.clone(),
        ));
        let log = Arc::new(SegmentLog::new(
            disk.clone(),
            log_identity,
            writer_state,
            health.clone(),
            index.clone(),
            capacity.clone(),
            allocator.clone(),
        ));
        let recycler = Arc::new(SegmentRecycler::new(
            disk.clone(),
            health.clone(),
            index.clone(),
            capacity.clone(),
            allocator,
            log.clone(),
        ));
        let writer = Arc::new(BatchWriter::new(
            log_identity,
            health.clone(),
            index.clone(),
            capacity.clone(),
            reader.clone(),
            log.clone(),
            recycler.clone(),
        ));
        let io = SegmentIo {
            reader: reader.clone(),
            writer: writer.clone(),
            log: log.clone(),
            recycler: recycler.clone(),
        };
        let sweeper = Sweeper {
            disk: disk.clone(),
            identity: identity.clone(),
            health: health.clone(),
            index: index.clone(),
            io: io.clone(),
        };
        let compactor = Compactor::new(volume, health.clone(), index.clone(), capacity.clone(), io);
        let replace_lock = Arc::new(Mutex::new(()));
        let checkpointer = Checkpointer::new(
            disk.clone(),
            identity.clone(),
            health.clone(),
            index.clone(),
            log.clone(),
            replace_lock.clone(),
        );
        let metadata_repairer =
            MetadataRepairer::new(volume, health.clone(), index.clone(), log.clone());
        let state_files = StateFiles::new(disk.clone(), volume, health.clone(), replace_lock);
        let probe_file = ProbeFile::new(disk.clone(), health.clone());

        if let Some((step, error)) = write_error {
            // The volume remains readable even if this error poisons it.
            let _ = health.record_error(step, error);
        }
        if health.check_poison().is_ok() {
            let writer_state = log.lock_writer()?;
            log.measure_free_space(&writer_state)?;
        }
        let store = Self {
            disk,
            identity,
            options,
            health,
            capacity,
            index,
            reader,
            log,
            recycler,
            writer,
            compactor,
            sweeper,
            checkpointer,
            metadata_repairer,
            state_files,
            probe_file,
        };
        Ok((store, report))
    }

    /// Recovers a poisoned volume as after a crash, and returns the store that replaces this one.
    /// Only reads may be running on this store.
    ///
    /// # Errors
    /// Fails while the disk rejects writes, and if files of the volume have been deleted. This store
    /// then continues to serve reads.
    pub(crate) fn reopen(&self, run_id: u64) -> Result<Self, Error> {
        self.check_all_linked()?;
        // Recovery is expensive, and it would take a read error for damage.
        let tested = self.probe_file.test_disk();
        tested.map_err(Error::open("write the probe file"))?;
        let owner = Owner {
            cluster: self.identity.cluster,
            node: self.identity.node.clone(),
        };
        let options = Options {
            run_id,
            ..self.options.clone()
        };
        let (store, _) = Self::open(self.disk.clone(), &owner, options)?;
        store.probe();
        store.health.check_poison()?;
        Ok(store)
    }

    pub(crate) fn is_poisoned(&self) -> bool {
        self.health.is_poisoned()
    }

    /// Returns the contents of the identity file.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the ID of the volume.
    pub fn volume(&self) -> VolumeId {
        self.identity.volume
    }

    /// Returns the state and the space usage of the volume.
    pub fn status(&self) -> VolumeStatus {
        let free_bytes = self.capacity.free_bytes();
        let (state, reason) = match self.health.poison_reason() {
            Some(reason) if self.health.has_lost_files() => {
                (VolumeState::Fenced, reason.to_owned())
            }
            Some(reason) => (VolumeState::Down, reason.to_owned()),
            None if self.capacity.is_nearly_full(free_bytes) => {
                (VolumeState::ReadOnly, "nearly full".to_owned())
            }
            None => (VolumeState::Up, String::new()),
        };
        let table = self.index.read();
        VolumeStatus {
            path: String::new(),
            volume: self.volume(),
            state,
            reason,
            shards: table.shard_count(),
            used_bytes: table.live_bytes(),
            free_bytes,
            limits: self.capacity.limits(table.reclaimable_bytes()),
            capacity_bytes: self.capacity.total_bytes(),
            scrub: ScrubStatus::default(),
        }
    }

    /// Returns the free space beyond the reserve that client writes must leave.
    pub fn client_free_bytes(&self) -> u64 {
        let reserve_bytes = self.capacity.reserve_bytes(Purpose::Client);
        self.capacity.free_bytes().saturating_sub(reserve_bytes)
    }

    /// Returns the resource that the process or the host currently lacks, with the error message
    /// that revealed the shortage.
    pub fn resource_shortage(&self) -> Option<(ResourceShortage, String)> {
        self.health.shortage()
    }

    /// Returns a description of the problem if the volume's path no longer refers to the open
    /// directory. See [`Disk::detect_path_change`].
    pub fn path_mismatch(&self) -> Option<String> {
        self.disk.detect_path_change()
    }

    /// Checks that the files of the volume still exist and that its disk accepts writes. A failure
    /// poisons the volume.
    pub(crate) fn probe(&self) {
        if self.check_all_linked().is_ok() {
            self.probe_file.write();
        }
    }

    fn check_all_linked(&self) -> Result<(), Error> {
        let sequences: Vec<u64> = self.index.read().segments.keys().copied().collect();
        self.health.check_linked(&self.index, &sequences)
    }

    /// Returns up to `limit` shard IDs that follow `after`, in order.
    pub fn list(&self, after: Option<ShardId>, limit: usize) -> Vec<ShardId> {
        self.index.read().list(after, limit)
    }

    /// Returns the shards of one write that the volume stores, in order.
    pub fn shards_of(&self, write_id: WriteId) -> Vec<ShardId> {
        self.index.read().shards_of(write_id)
    }

    /// Returns true if the shard is durable and has not been deleted. The shard may still be
    /// corrupt.
    pub fn contains(&self, id: ShardId) -> bool {
        self.reader.contains(id)
    }

    pub(crate) fn stored_bytes(&self, id: ShardId) -> Option<u64> {
        Some(self.index.read().find(id)?.span_bytes())
    }

    /// Reads and verifies the chunks that cover `len_bytes` from `offset_bytes`, or up to the end
    /// of the shard.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] or [`Error::Range`] for an invalid request. After
    /// [`Error::Corrupt`] or [`Error::Read`], read another shard and report this one for repair.
    /// [`Error::ResourceExhausted`] is temporary and does not mean that the shard is corrupt.
    pub fn read(&self, id: ShardId, offset_bytes: u64, len_bytes: u64) -> Result<ShardData, Error> {
        self.read_for(Purpose::Client, id, offset_bytes, len_bytes)
    }

    /// Reads like [`Store::read`]. Large reads bypass the page cache, so that they do not evict
    /// data that viewers will read again. A repair read counts as large from one chunk (64 KiB).
    ///
    /// # Errors
    /// Fails like [`Store::read`].
    pub fn read_for(
        &self,
        purpose: Purpose,
        id: ShardId,
        offset_bytes: u64,
        len_bytes: u64,
    ) -> Result<ShardData, Error> {
        self.reader.read_for(purpose, id, offset_bytes, len_bytes)
    }

    /// Reads a small shard from the page cache without blocking. If this returns `None`, call
    /// [`Store::read`].
    pub fn read_cached(&self, id: ShardId, offset_bytes: u64, len_bytes: u64) -> Option<ShardData> {
        self.reader.read_cached(id, offset_bytes, len_bytes)
    }

    /// Checks that a range of a shard is intact and would be found after a restart.
    ///
    /// # Errors
    /// Fails like [`Store::read`], or with [`Error::Poisoned`].
    pub fn check(&self, id: ShardId, offset_bytes: u64, len_bytes: u64) -> Result<(), Error> {
        self.health.check_poison()?;
        self.read_for(Purpose::Repair, id, offset_bytes, len_bytes)?;
        self.health.check_shard_linked(&self.index, id)
    }

    /// Reads the header of a shard.
    ///
    /// # Errors
    /// Fails like [`Store::read`].
    pub fn header(&self, id: ShardId) -> Result<ShardHeader, Error> {
        self.reader.header(id)
    }

    /// Reads an entire shard from the device, bypassing the page cache, and verifies its chunk
    /// checksums, BLAKE3 digest and Merkle path. Compare the resulting root with the catalog,
    /// because an intact shard may belong to another stripe.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NotFound`] if the shard is missing. After [`Error::Corrupt`] or
    /// [`Error::Read`], report the shard and write it again.
    pub fn verify(&self, id: ShardId) -> Result<VerifiedShard, Error> {
        self.reader.verify(id)
    }

    /// Returns the current [`DurableShard::epoch`].
    pub fn epoch(&self) -> u64 {
        self.reader.epoch()
    }

    /// Durably executes `ops` with as few syncs as possible, and returns one result for each, in
    /// order. A shard that is already stored with the same digest is not written again.
    ///
    /// # Errors
    ///
    /// An individual operation can fail with [`Error::Malformed`], [`Error::Conflict`],
    /// [`Error::Full`] or [`Error::ResourceExhausted`]. A put fails with [`Error::Busy`] if it
    /// duplicates a concurrent put that failed. Every operation whose outcome is unknown fails with
    /// [`Error::Write`] or [`Error::Poisoned`].
    pub fn commit(&self, ops: Vec<Op>) -> Vec<Result<OpOutcome, Error>> {
        self.writer.commit(ops)
    }

    /// Durably writes shards for a client, and returns one result for each, in order. See
    /// [`Store::commit`].
    pub fn append(&self, shards: &[(ShardHeader, Bytes)]) -> Vec<Result<DurableShard, Error>> {
        let put = |(header, data): &(ShardHeader, Bytes)| Op::Put {
            header: header.clone(),
            data: data.clone(),
            purpose: Purpose::Client,
        };
        let into_durable = |result: Result<OpOutcome, Error>| {
            result.map(|outcome| match outcome {
                OpOutcome::Stored(durable) => durable,
                OpOutcome::Deleted(_) => unreachable!("a put returns `Stored`"),
            })
        };
        self.commit(shards.iter().map(put).collect())
            .into_iter()
            .map(into_durable)
            .collect()
    }

    /// Durably deletes shards and returns how many existed. `authority` is the Raft log entry that
    /// authorizes the deletion. Missing shards are skipped, so the call is idempotent.
    ///
    /// # Errors
    /// Fails like [`Store::commit`].
    pub fn delete(&self, ids: &[ShardId], authority: LogIndex) -> Result<u64, Error> {
        match self
            .commit(vec![Op::Delete {
                ids: ids.to_vec(),
                authority,
            }])
            .pop()
        {
            Some(Ok(OpOutcome::Deleted(count))) => Ok(count),
            Some(Err(error)) => Err(error),
            Some(Ok(OpOutcome::Stored(_))) | None => unreachable!("a deletion returns `Deleted`"),
        }
    }

    /// Returns false while a failed write may still be on disk, in which case the next run may
    /// recover it. Also returns false while another operation holds the writer lock.
    pub fn is_clean(&self) -> bool {
        self.log.is_clean()
    }

    /// Measures the free space, which other users of the disk can change even while the volume is
    /// idle. Does nothing while a write is in progress, because every write takes the same
    /// measurement.
    ///
    /// This also rolls back a failed write and creates a spare if one is needed, so that a later
    /// resource shortage does not affect the next write. If no spare is needed but a shortage is
    /// recorded, it tests whether a file can be created again.
    ///
    /// # Errors
    /// Returns [`Error::Write`], and poisons the volume, if a media error prevents the measurement.
    /// Otherwise it fails like [`Store::prepare_spare`].
    pub fn refresh_free_space(&self) -> Result<(), Error> {
        self.recycler.refresh_free_space()
    }

    /// Returns true if the volume needs a spare file. Call [`Store::prepare_spare`] in the
    /// background to create one.
    pub fn wants_spare(&self) -> bool {
        self.recycler.wants_spare()
    }

    /// Creates a spare file without blocking appends. The file stays open, so the next segment
    /// needs no new descriptor.
    ///
    /// # Errors
    /// Returns [`Error::Full`], [`Error::ResourceExhausted`], [`Error::Write`] or
    /// [`Error::Poisoned`].
    pub fn prepare_spare(&self) -> Result<(), Error> {
        self.recycler.prepare_spare()
    }

    /// Returns the size of new segments, without blocking.
    pub fn segment_bytes(&self) -> u64 {
        self.capacity.segment_bytes()
    }

    /// Returns the segments that are worth compacting, oldest first, without performing I/O.
    pub fn compaction_candidates(&self) -> Vec<CompactionCandidate> {
        self.index.read().compaction_candidates().collect()
    }

    /// Makes [`Store::compact_step`] compact the segments with these sequence numbers, even if
    /// they are active or mostly live. The request lasts until the volume is closed.
    ///
    /// # Errors
    /// Fails like [`Store::compact_step`].
    pub fn request_compaction(&self, sequences: &[u64]) -> Result<(), Error> {
        self.compactor.request(sequences)
    }

    /// Returns the preallocated space of a volume with little data to the file system.
    ///
    /// # Errors
    /// Fails like [`Store::prepare_spare`].
    pub fn trim(&self) -> Result<(), Error> {
        self.recycler.trim()
    }

    /// Runs one step of compaction, which copies about `bytes_max` bytes (64 KiB to 64 MiB) of live
    /// records and frees the segments that have become obsolete. Call it again while
    /// [`CompactionProgress::has_more_work`] is true.
    ///
    /// Client writes wait for the step as they would for any other write. A step of 4 MiB delays
    /// them by about 10 ms on a fast disk.
    ///
    /// # Errors
    /// Returns [`Error::Full`] if there is no space for the copies, in which case the caller should
    /// retry after a deletion. Returns [`Error::ResourceExhausted`] during a resource shortage, and
    /// [`Error::Write`] or [`Error::Poisoned`] if the volume has failed.
    pub fn compact_step(&self, bytes_max: u64) -> Result<CompactionProgress, Error> {
        self.compactor.step(bytes_max)
    }

    /// Runs one step of `sweep`, which inspects one segment, or copies or zeroes about 4 MiB. Call
    /// it again until it returns [`SweepStep::Finished`] or [`SweepStep::Blocked`].
    ///
    /// # Errors
    /// Fails like [`Store::compact_step`].
    pub fn sweep_step(&self, sweep: &mut Sweep) -> Result<SweepStep, Error> {
        sweep.bind(self.options.run_id);
        self.sweeper.step(sweep, &self.compactor)
    }

    /// Returns true if a segment needs a checkpoint. Call [`Store::save_checkpoints`] in the
    /// background to save it.
    pub fn wants_checkpoint(&self) -> bool {
        self.checkpointer.is_due()
    }

    /// Saves the checkpoints that are due, without blocking appends. A checkpoint that fails for
    /// lack of space or resources is skipped, which only slows the next recovery. Does nothing if
    /// another save is in progress.
    ///
    /// # Errors
    /// Returns [`Error::Write`] or [`Error::Poisoned`] if the volume has failed.
    pub fn save_checkpoints(&self) -> Result<(), Error> {
        self.checkpointer.save(UNSAVED_BYTES_MAX)
    }

    /// Reads the segment headers and marks from the device, rewrites the corrupt copies, and
    /// returns how many it rewrote. Metadata that recovery did not find is not repaired, because
    /// the records after it are already considered missing.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Write`] or [`Error::Poisoned`] if the volume has failed.
    /// [`Error::ResourceExhausted`] and [`Error::Full`] are temporary.
    pub fn repair_segment_metadata(&self) -> Result<u64, Error> {
        self.metadata_repairer.repair_all()
    }

    /// Returns the value of the state file `name`, or `None` if the file is missing, unreadable or
    /// corrupt.
    ///
    /// # Panics
    /// Panics if `name` is invalid. See [`Store::save_state_file`].
    pub fn load_state_file(&self, name: &str) -> Option<Vec<u8>> {
        self.state_files.load(name)
    }

    /// Durably replaces the value of the state file `name`. After a power loss during the call, the
    /// file has either its old or its new value.
    ///
    /// # Errors
    /// Returns [`Error::Full`] or [`Error::ResourceExhausted`] if space or a resource is lacking,
    /// in which case the file has either its old or its new value. Returns [`Error::Write`] or
    /// [`Error::Poisoned`] if the volume has failed.
    ///
    /// # Panics
    /// Panics unless `name` consists of 1 to 32 of the characters `a-z` and `-`, and `bytes` has at
    /// most [`STATE_FILE_BYTES_MAX`](crate::STATE_FILE_BYTES_MAX) bytes.
    pub fn save_state_file(&self, name: &str, bytes: &[u8]) -> Result<(), Error> {
        self.state_files.save(name, bytes)
    }

    #[cfg(test)]
    pub(crate) fn index(&self) -> &Index {
        &self.index
    }

    #[cfg(test)]
    pub(crate) fn log(&self) -> &SegmentLog {
        &self.log
    }

    #[cfg(test)]
    pub(crate) fn checkpointer(&self) -> &Checkpointer {
        &self.checkpointer
    }
}
