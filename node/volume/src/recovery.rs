//! Recovery checks the owner of a volume and rebuilds the index from the segments.
//!
//! The segments form one log. A record is *confirmed* if a later record, segment header or mark
//! states that its batch was durable, and recovery then reads only its header. The records of the
//! newest batches have no such evidence, so their payloads are read and verified. A record that
//! fails this check is *void*. Unless the disk corrupted or misread it, it was never acknowledged,
//! because an acknowledged record was synced completely. The beginning of each segment is loaded
//! from its checkpoint, if that is valid.
//!
//! # Invariants
//!
//! - Recovery writes nothing to segments. The first batch of the new run begins with a mark that
//!   names the void records. Until that mark is durable, every further recovery reaches the same
//!   result.
//! - After a corrupt range, recovery searches for the next record (see `record_cursor`). In the
//!   newest segment it searches at least as far as the writes of one crash can reach.
//! - If a shard has two records, the later one is valid, and the earlier one needs a tombstone (see
//!   `index`).
//! - Corruption in a segment never prevents the volume from opening. Recovery fails only if the
//!   identity file is missing, invalid or names another owner, if listing or opening files fails,
//!   or because of a resource shortage. Continuing after a shortage could permanently declare an
//!   acknowledged record void.
//! - After a media error in a write or a sync, as on a read-only file system, recovery only reads.
//!   The volume then opens poisoned, so it serves its shards but acknowledges nothing.
//! - Recovered records are synced before they can be acknowledged again, because the process may
//!   have crashed without a power loss, leaving them only in the page cache.

use std::{collections::VecDeque, io, sync::Arc};

use pacsvault_model::ids::VolumeId;
use pacsvault_ports::disk::{Disk, DiskFile};

use crate::{
    atomic_file::TEMP_SUFFIX,
    capacity::Capacity,
    checkpoint::{Change, Checkpoint, parse_checkpoint_name},
    crash,
    error::Error,
    format::{
        Identity, Record, RecordBody, SegmentHeader, Tombstone, decode_voids, parse_name,
        segment_name, spare_name,
    },
    identity::{IDENTITY_TEMP_NAME, Owner, read_identity, repair_identity},
    index::{IndexTable, Segment},
    io_error::IoErrorCause,
    location::Location,
    options::Options,
    record_cursor::RecordCursor,
    segment_log::{ActiveSegment, PendingMark, WriterState},
    segment_metadata::MetadataCopy,
    spare::Spare,
    state_file,
    writer::BATCH_BYTES_MAX,
};

/// The distance to search after the last valid record of the newest segment. It allows for two
/// batches in flight, each of which is at most 16 MiB or a single record of about that size.
const SEARCH_BYTES_MAX: u64 = 2 * (BATCH_BYTES_MAX + (17 << 20));

/// The results of recovering a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveryReport {
    /// The contents of the identity file.
    pub identity: Identity,
    /// The number of shards on the volume.
    pub shards: u64,
    /// The total size of the live records.
    pub live_bytes: u64,
    /// The number of segments.
    pub segments: u64,
    /// The number of segments that were loaded from a checkpoint. In these segments, only the
    /// records after the checkpoint were scanned.
    pub checkpoints: u64,
    /// The number of bytes that recovery read.
    pub read_bytes: u64,
    /// The number of records in the newest batches that failed verification and were dropped. None
    /// of them was acknowledged, unless the disk corrupted or misread it.
    pub void_records: u64,
    /// The number of ranges within the log in which corruption may hide records, or in which a
    /// crash left a write unfinished. If this is not zero, compare the volume's list of shards with
    /// the catalog.
    pub corrupt_ranges: u64,
    /// The number of segments that have no valid header or are partly unreadable. They are kept,
    /// but never appended to or reused.
    pub damaged_segments: u64,
}

/// The state from which a store continues after recovery.
pub(crate) struct RecoveredVolume {
    pub(crate) identity: Identity,
    pub(crate) capacity: Capacity,
    pub(crate) table: IndexTable,
    pub(crate) writer: WriterState,
    /// The first modification that failed, if any.
    pub(crate) write_error: Option<(&'static str, io::Error)>,
    pub(crate) report: RecoveryReport,
}

/// A record that is not yet known to be durable. It waits until a later record confirms its batch,
/// or until the log ends.
struct UnconfirmedRecord {
    record: Record,
    file: Arc<dyn DiskFile>,
}

/// The state of recovery while it reads the segments in log order.
struct LogScan {
    identity: Identity,
    table: IndexTable,
    unconfirmed: VecDeque<UnconfirmedRecord>,
    /// The segment and offset of each void record.
    voids: Vec<(u64, u64)>,
    /// The newest batch that is known to be durable.
    confirmed_batch: u64,
    newest_batch: u64,
    /// Finished segments whose checkpoints have not been saved yet, because they may still have
    /// unconfirmed records.
    finished_segments: VecDeque<u64>,
    /// The first step that failed to modify the disk. Recovery modifies nothing after it.
    write_error: Option<(&'static str, io::Error)>,
    report: RecoveryReport,
}

/// The position at which the scan of a segment ended, and the run that was writing there.
struct SegmentTail {
    run_id: u64,
    offset: u64,
}

/// Recovers the volume on `disk`, which must belong to `owner`.
pub(crate) fn recover(
    disk: &dyn Disk,
    owner: &Owner,
    options: &Options,
) -> Result<RecoveredVolume, Error> {
    let names = disk
        .list_files()
        .map_err(Error::open("list the directory"))?;
    let identity = read_identity(disk, &names, owner)?;
    let mut scan = LogScan::new(identity.clone());
    scan.modify("repair the identity file", || {
        repair_identity(disk, &identity)
    })?;
    scan.modify("remove an incomplete file", || {
        remove_leftover_files(disk, &names)
    })?;
    scan.modify("sync the volume directory", || {
        // CRASH(volume.open.1): unsynced directory changes may or may not survive, but no
        // acknowledged record depends on them. After this sync, the names that recovery sees are
        // durable.
        crash::point("volume.open.1");
        disk.sync_dir()
    })?;

    let mut sequences: Vec<u64> = names
        .iter()
        .filter_map(|name| parse_name(name, "seg-"))
        .collect();
    sequences.sort_unstable();
    for &sequence in &sequences {
        let file = disk
            .open(&segment_name(sequence))
            .map_err(Error::open("open a segment"))?;
        let len = file
            .len()
            .map_err(Error::open("get the size of a segment"))?;
        scan.table
            .segments
            .insert(sequence, Segment::new(file, len));
    }
    if let Some((_, newest)) = scan.table.segments.last_key_value() {
        let file = newest.file.clone();
        scan.modify("sync the newest segment", || {
            // CRASH(volume.open.2): the newest records may exist only in the page cache and be
            // lost. Records that are read after this sync are durable, so they can be acknowledged.
            crash::point("volume.open.2");
            // A failed data sync is always classified as a media error.
            file.sync_data().map_err(io::Error::other)
        })?;
    }
    let mut tail = None;
    for &sequence in &sequences {
        let is_newest = sequences.last() == Some(&sequence);
        let end = scan.scan_segment(disk, sequence, is_newest)?;
        if is_newest {
            tail = end.map(|end| (sequence, end));
        }
        scan.save_checkpoints(disk);
    }
    scan.verify_unconfirmed()?;
    let spares = open_spares(disk, &names)?;
    let file_numbers = sequences
        .iter()
        .copied()
        .chain(names.iter().filter_map(|name| parse_name(name, "spare-")));
    let next_number = file_numbers.max().map_or(1, |max| max + 1);
    scan.into_recovered_volume(disk, options, tail, spares, next_number)
}

/// Removes temporary files, and checkpoints whose segments no longer exist.
fn remove_leftover_files(disk: &dyn Disk, names: &[String]) -> io::Result<()> {
    for name in names {
        let is_spare_or_checkpoint = |final_name: &str| {
            parse_name(final_name, "spare-")
                .or_else(|| parse_checkpoint_name(final_name))
                .is_some()
        };
        let is_temporary = name
            .strip_suffix(TEMP_SUFFIX)
            .is_some_and(is_spare_or_checkpoint);
        let is_orphaned_checkpoint = parse_checkpoint_name(name)
            .is_some_and(|sequence| names.binary_search(&segment_name(sequence)).is_err());
        if is_temporary
            || is_orphaned_checkpoint
            || name == IDENTITY_TEMP_NAME
            || state_file::is_temp_name(name)
        {
            // CRASH(volume.open.3): the file may reappear. The next recovery removes it again.
            crash::point("volume.open.3");
            disk.remove(name)?;
        }
    }
    Ok(())
}

fn open_spares(disk: &dyn Disk, names: &[String]) -> Result<Vec<Spare>, Error> {
    let mut spares = Vec::new();
    for number in names.iter().filter_map(|name| parse_name(name, "spare-")) {
        let name = spare_name(number);
        let file = disk
            .open(&name)
            .map_err(Error::open("open a spare segment"))?;
        let len = file
            .len()
            .map_err(Error::open("get the size of a spare segment"))?;
        spares.push(Spare {
            name,
            file,
            len,
            is_reused: true,
        });
    }
    Ok(spares)
}

impl LogScan {
    fn new(identity: Identity) -> Self {
        let report = RecoveryReport {
            identity: identity.clone(),
            shards: 0,
            live_bytes: 0,
            segments: 0,
            checkpoints: 0,
            read_bytes: 0,
            void_records: 0,
            corrupt_ranges: 0,
            damaged_segments: 0,
        };
        Self {
            identity,
            table: IndexTable::default(),
            unconfirmed: VecDeque::new(),
            voids: Vec::new(),
            confirmed_batch: 0,
            newest_batch: 0,
            finished_segments: VecDeque::new(),
            write_error: None,
            report,
        }
    }

    /// Runs a step that writes to the disk, unless an earlier one has failed.
    fn modify(
        &mut self,
        step: &'static str,
        change: impl FnOnce() -> io::Result<()>,
    ) -> Result<(), Error> {
        if self.write_error.is_none()
            && let Err(error) = change()
        {
            if IoErrorCause::classify(&error) != IoErrorCause::Media {
                return Err(Error::open(step)(error));
            }
            self.write_error = Some((step, error));
        }
        Ok(())
    }

    fn volume(&self) -> VolumeId {
        self.identity.volume
    }

    /// Loads the checkpoint of a segment, if it has one, and scans the remaining records. Returns
    /// `None` if the segment is damaged and must not be appended to.
    fn scan_segment(
        &mut self,
        disk: &dyn Disk,
        sequence: u64,
        is_newest: bool,
    ) -> Result<Option<SegmentTail>, Error> {
        let segment = &self.table.segments[&sequence];
        let file = segment.file.clone();
        let len = segment.len;
        self.report.segments += 1;
        let (mut cursor, durable_batch) = RecordCursor::open(self.volume(), sequence, file, len);
        if let Some(error) = cursor.shortage_error.take() {
            return Err(segment_read_error(error));
        }
        let Some(durable_batch) = durable_batch else {
            self.report.read_bytes += cursor.read_bytes;
            self.mark_damaged(sequence);
            return Ok(None);
        };
        let volume = self.identity.volume;
        let cluster = self.identity.cluster;
        let header = SegmentHeader {
            volume,
            cluster,
            sequence,
            run_id: cursor.run_id,
            durable_batch,
        };
        if let Some(segment) = self.table.segments.get_mut(&sequence) {
            segment.header = Some(header);
        }
        self.newest_batch = self.newest_batch.max(durable_batch);
        self.confirm_batches(durable_batch)?;
        // A checkpoint is used only if no records are unconfirmed, because a mark in this segment
        // may declare such records void, and loading the checkpoint skips the marks that it covers.
        if self.unconfirmed.is_empty() {
            self.apply_checkpoint(disk, header, &mut cursor);
        }
        if is_newest {
            cursor.limit_search(SEARCH_BYTES_MAX);
        }
        while let Some(record) = cursor.next_record() {
            match record.body {
                RecordBody::End => self.confirm_batches(record.stamp.durable_batch)?,
                RecordBody::Shard(_) | RecordBody::Tombstones { .. } | RecordBody::Mark { .. } => {
                    self.process_record(record, cursor.file())?
                }
            }
        }
        if let Some(error) = cursor.shortage_error.take() {
            return Err(segment_read_error(error));
        }
        self.report.read_bytes += cursor.read_bytes;
        if cursor.corrupt_ranges > 0 {
            self.report.corrupt_ranges += cursor.corrupt_ranges;
            self.table.disable_checkpoint(sequence);
        }
        if !cursor.is_readable {
            self.mark_damaged(sequence);
            return Ok(None);
        }
        if !is_newest {
            self.finished_segments.push_back(sequence);
        }
        Ok(Some(SegmentTail {
            run_id: cursor.run_id,
            offset: cursor.tail_offset,
        }))
    }

    fn mark_damaged(&mut self, sequence: u64) {
        pacsvault_model::sometimes!("recovery: segment marked as damaged");
        self.report.damaged_segments += 1;
        if let Some(segment) = self.table.segments.get_mut(&sequence) {
            segment.is_damaged = true;
        }
        self.table.disable_checkpoint(sequence);
    }

    /// If the segment has a valid checkpoint, applies its changes to the index and positions
    /// `cursor` after its last record.
    fn apply_checkpoint(
        &mut self,
        disk: &dyn Disk,
        header: SegmentHeader,
        cursor: &mut RecordCursor,
    ) {
        let sequence = header.sequence;
        let Some(segment) = self.table.segments.get_mut(&sequence) else {
            return;
        };
        // A valid checkpoint is smaller than its segment, because a change is smaller than its
        // record.
        let loaded = Checkpoint::load(disk, &self.identity, header, segment.len);
        let validated = loaded.and_then(|loaded| match loaded {
            Some(loaded) if !cursor.resume_after(&loaded.last_record) => {
                Err("its last record is not in the segment")
            }
            loaded => Ok(loaded),
        });
        let checkpoint = match validated {
            Ok(Some(checkpoint)) => checkpoint,
            Ok(None) => return,
            Err(reason) => {
                let volume = self.identity.volume;
                tracing::warn!(%volume, segment = sequence, reason, "ignoring an invalid segment checkpoint; scanning the segment instead");
                return;
            }
        };
        pacsvault_model::sometimes!("recovery: segment loaded from its checkpoint");
        self.report.checkpoints += 1;
        self.report.read_bytes += checkpoint.changes.size_bytes();
        self.newest_batch = self.newest_batch.max(checkpoint.last_record.batch);
        self.confirmed_batch = self.confirmed_batch.max(checkpoint.last_record.batch);
        segment.marks = checkpoint.marks;
        segment.last_record = Some(checkpoint.last_record);
        segment.checkpoint_offset = checkpoint.last_record.offset;
        segment.changes = None;
        for change in checkpoint.changes.iter() {
            match change {
                Change::Stored(id, location) => self.table.insert(id, location),
                Change::Deleted(id, location) => {
                    self.table.apply_tombstone(
                        id,
                        location.sequence(),
                        location.offset(),
                        sequence,
                    );
                }
            }
        }
        // Keep the changes, because later records may extend them.
        if let Some(segment) = self.table.segments.get_mut(&sequence) {
            segment.changes = Some(checkpoint.changes);
        }
    }

    /// Saves the checkpoint of each finished segment as soon as all its records are confirmed, so
    /// that few change lists are in memory at a time. The store later saves the remaining
    /// checkpoints and handles any error.
    fn save_checkpoints(&mut self, disk: &dyn Disk) {
        let first_unconfirmed_segment = self
            .unconfirmed
            .front()
            .map_or(u64::MAX, |unconfirmed| unconfirmed.record.stamp.sequence);
        while let Some(sequence) = self
            .finished_segments
            .pop_front_if(|sequence| *sequence < first_unconfirmed_segment)
        {
            if let Some(checkpoint) = self.table.take_checkpoint(sequence)
                && self.write_error.is_none()
                && let Err(error) = checkpoint.save(disk, &self.identity)
            {
                self.write_error = Some(("save a segment checkpoint", error));
            }
        }
    }

    /// Records that all batches up to `durable_batch` were synced, and applies the records that
    /// this confirms.
    fn confirm_batches(&mut self, durable_batch: u64) -> Result<(), Error> {
        self.confirmed_batch = self.confirmed_batch.max(durable_batch);
        while let Some(unconfirmed) = self
            .unconfirmed
            .pop_front_if(|unconfirmed| unconfirmed.record.stamp.batch <= self.confirmed_batch)
        {
            if !self.apply(&unconfirmed)? {
                self.report.corrupt_ranges += 1;
                self.table
                    .disable_checkpoint(unconfirmed.record.stamp.sequence);
            }
        }
        Ok(())
    }

    /// Processes the next record of the log. A mark drops the records that it declares void. Any
    /// other record is queued until it is confirmed.
    fn process_record(&mut self, record: Record, file: &Arc<dyn DiskFile>) -> Result<(), Error> {
        let stamp = record.stamp;
        if let Some(segment) = self.table.segments.get_mut(&stamp.sequence) {
            segment.last_record = Some(stamp);
        }
        self.newest_batch = self.newest_batch.max(stamp.batch);
        self.confirm_batches(stamp.durable_batch)?;
        let unconfirmed = UnconfirmedRecord {
            record,
            file: file.clone(),
        };
        if let RecordBody::Mark { .. } = unconfirmed.record.body {
            pacsvault_model::sometimes!("recovery: mark of an earlier recovery read");
            let Some(payload) = read_payload(&unconfirmed, &mut self.report.read_bytes)? else {
                // The mark is corrupt, so this recovery cannot determine which of the unconfirmed
                // records are void.
                self.unconfirmed.iter().for_each(|unconfirmed| {
                    self.table
                        .disable_checkpoint(unconfirmed.record.stamp.sequence)
                });
                return Ok(());
            };
            let voids: Vec<(u64, u64)> = decode_voids(&payload).collect();
            if let Some(segment) = self.table.segments.get_mut(&stamp.sequence) {
                segment
                    .marks
                    .push(MetadataCopy::mark(&unconfirmed.record, &payload));
            }
            self.unconfirmed.retain(|unconfirmed| {
                !voids.contains(&(
                    unconfirmed.record.stamp.sequence,
                    unconfirmed.record.stamp.offset,
                ))
            });
            // The run that wrote this mark had first synced and verified all earlier records.
            return self.confirm_batches(stamp.batch.saturating_sub(1));
        }
        self.unconfirmed.push_back(unconfirmed);
        self.confirm_batches(0)
    }

    /// Applies a record to the index. Returns false if its location is out of range, or if it
    /// contains tombstones and its payload is corrupt.
    fn apply(&mut self, unconfirmed: &UnconfirmedRecord) -> Result<bool, Error> {
        let stamp = unconfirmed.record.stamp;
        Ok(match &unconfirmed.record.body {
            RecordBody::Mark { .. } | RecordBody::End => true,
            RecordBody::Shard(header) => {
                match Location::new(stamp.sequence, stamp.offset, unconfirmed.record.span_bytes) {
                    Some(location) => {
                        self.table.insert(header.id, location);
                        true
                    }
                    None => false,
                }
            }
            RecordBody::Tombstones { .. } => {
                match read_payload(unconfirmed, &mut self.report.read_bytes)? {
                    Some(payload) => {
                        for Tombstone {
                            id,
                            sequence,
                            offset,
                        } in Tombstone::decode_all(&payload)
                        {
                            self.table
                                .apply_tombstone(id, sequence, offset, stamp.sequence);
                        }
                        true
                    }
                    None => false,
                }
            }
        })
    }

    /// Verifies the payloads of the records that are still unconfirmed at the end of the log.
    /// Intact records are applied, and the others become void.
    fn verify_unconfirmed(&mut self) -> Result<(), Error> {
        for unconfirmed in std::mem::take(&mut self.unconfirmed) {
            let is_intact = read_payload(&unconfirmed, &mut self.report.read_bytes)?.is_some();
            if !(is_intact && self.apply(&unconfirmed)?) {
                pacsvault_model::sometimes!("recovery: torn record voided");
                self.report.void_records += 1;
                self.voids.push((
                    unconfirmed.record.stamp.sequence,
                    unconfirmed.record.stamp.offset,
                ));
            }
        }
        Ok(())
    }

    /// Builds the state from which the store continues. `tail` identifies the end of the newest
    /// segment, if that segment can be appended to.
    fn into_recovered_volume(
        mut self,
        disk: &dyn Disk,
        options: &Options,
        tail: Option<(u64, SegmentTail)>,
        spares: Vec<Spare>,
        next_number: u64,
    ) -> Result<RecoveredVolume, Error> {
        let space = disk
            .space()
            .map_err(Error::open("measure the free space"))?;
        let capacity = Capacity::new(options, space.total_bytes);
        let mut mark = PendingMark {
            previous_run_id: options.run_id,
            confirmed_batch: self.confirmed_batch,
            voids: std::mem::take(&mut self.voids),
        };
        let active = tail.map(|(sequence, tail)| {
            pacsvault_model::sometimes!("recovery: newest segment recovered");
            let segment = &self.table.segments[&sequence];
            mark.previous_run_id = tail.run_id;
            let file = segment.file.clone();
            let len = segment.len;
            ActiveSegment {
                sequence,
                file,
                offset: tail.offset,
                len,
                is_name_durable: true,
                dirty_until: 0,
            }
        });
        let mark = (active.is_some() || !mark.voids.is_empty()).then_some(mark);
        self.report.shards = self.table.shard_count();
        self.report.live_bytes = self.table.live_bytes();
        let writer = WriterState {
            active,
            next_file_number: next_number,
            newest_batch: self.newest_batch,
            pending_mark: mark,
            spares,
            is_preparing_spare: false,
        };
        Ok(RecoveredVolume {
            identity: self.identity,
            capacity,
            table: self.table,
            writer,
            write_error: self.write_error,
            report: self.report,
        })
    }
}

/// Reads the payload of a record. Returns `None` if it is unreadable or does not match its
/// checksums.
fn read_payload(
    unconfirmed: &UnconfirmedRecord,
    read_bytes: &mut u64,
) -> Result<Option<Vec<u8>>, Error> {
    *read_bytes += unconfirmed.record.payload_bytes;
    crate::record_cursor::read_payload(&*unconfirmed.file, &unconfirmed.record)
        .map_err(segment_read_error)
}

fn segment_read_error(error: io::Error) -> Error {
    Error::open("read a segment")(error)
}
