//! Recovery checks the owner of a volume and rebuilds the index from the segments.
//!
//! The segments form one log. A record is *proven* if a later record, segment header or mark states that its batch was
//! durable, and recovery then reads only its header. The records of the newest batches have no such evidence, so their
//! payloads are read and verified. A record that fails this check is *void*. It cannot have been acknowledged, because
//! a sync would then have covered it. The beginning of each segment is loaded from its checkpoint, if that is valid.
//!
//! **Invariants.**
//! - Recovery writes nothing to segments. The first batch of the new run begins with a mark that names the void
//!   records. Until that mark is durable, every further recovery reaches the same result.
//! - After a corrupt range, recovery searches for the next record (see `record_cursor`). In the newest segment it
//!   searches at least as far as the writes of one crash can reach.
//! - If a shard has two records, the later one is valid, and the earlier one needs a tombstone (see `index`).
//! - Corruption never prevents the volume from opening. Recovery fails only if the owner is in doubt, if the disk cannot
//!   be listed or synced, or if a read fails because of a resource shortage. Such a read may hide an acknowledged
//!   record, which would otherwise become void permanently.
//! - Recovered records are synced before they can be acknowledged again, because the process may have crashed without
//!   a power loss, leaving them only in the page cache.

use std::{collections::VecDeque, io, sync::Arc};

use pacsvault_model::ids::VolumeId;
use pacsvault_ports::disk::{Disk, DiskFile};

use crate::{
    atomic_file::PART_SUFFIX,
    capacity::Capacity,
    checkpoint::{Change, Checkpoint, checkpoint_of},
    crash,
    error::Error,
    format::{Body, Identity, Record, SegmentHeader, Tombstone, decode_voids, parse_name, segment_name, spare_name},
    health::POISON_NAME,
    identity::{IDENTITY_PART, Owner, read_identity},
    index::{Segment, Table},
    location::Location,
    options::Options,
    record_cursor::RecordCursor,
    segment_log::{ActiveSegment, PendingMark, WriterState},
    segment_metadata::MetadataCopy,
    spare::Spare,
    state_file,
    writer::BATCH_BYTES_MAX,
};

/// How far behind the last valid record of the newest segment others are sought: two batches may have been in flight,
/// each at most 16 MiB or one record of as much.
const SEARCH_BYTES_MAX: u64 = 2 * (BATCH_BYTES_MAX + (17 << 20));

/// What opening found.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Recovery {
    /// Whose volume it is.
    pub identity: Identity,
    /// Shards held.
    pub shards: u64,
    /// Bytes of their records.
    pub live_bytes: u64,
    /// Segments in use.
    pub segments: u64,
    /// Those of them that have a checkpoint, and were read only from there on.
    pub checkpoints: u64,
    /// Bytes read to find that out.
    pub read_bytes: u64,
    /// Records of unfinished batches that were dropped: none was acknowledged.
    pub void_records: u64,
    /// Places inside the log where records may be hidden by damage (or were never finished, just behind a crash).
    /// Reconcile the inventory with the catalog.
    pub damaged_places: u64,
    /// Segments whose header or end cannot be read; kept, never written again.
    pub damaged_segments: u64,
    /// The volume was poisoned in an earlier life and nobody has cleared the marker.
    pub was_poisoned: bool,
}

/// The state from which a store continues after recovery.
pub(crate) struct RecoveredVolume {
    pub(crate) identity: Identity,
    pub(crate) capacity: Capacity,
    pub(crate) table: Table,
    pub(crate) writer: WriterState,
    /// The error that prevented recovery from saving a checkpoint, if any.
    pub(crate) checkpoint_error: Option<io::Error>,
    pub(crate) report: Recovery,
}

/// A record that waits for proof or for the end of the log.
struct Held {
    record: Record,
    file: Arc<dyn DiskFile>,
}

struct Scan {
    identity: Identity,
    table: Table,
    held: VecDeque<Held>,
    voids: Vec<(u64, u64)>,
    /// Newest batch known durable.
    proven_batch: u64,
    newest_batch: u64,
    /// Segments that have ended, as long as records in them may wait for proof, and others in memory for their checkpoints.
    ended: VecDeque<u64>,
    /// Why no more checkpoints are saved in this opening.
    refused: Option<io::Error>,
    report: Recovery,
}

/// Where the scan of a segment ended, and the life in force there.
struct Tail {
    life: u64,
    offset: u64,
}

/// Recovers the volume on `disk`, which must belong to `owner`.
pub(crate) fn recover(disk: &dyn Disk, owner: &Owner, options: &Options) -> Result<RecoveredVolume, Error> {
    let names = disk.names().map_err(Error::open("list the directory"))?;
    let identity = read_identity(disk, &names, owner)?;
    let mut scan = Scan::new(identity.clone(), names.iter().any(|name| name == POISON_NAME));
    remove_parts(disk, &names)?;
    // CRASH(volume.open.1): names may come and go that no acknowledged record depends on. From here on what we see stays.
    crash::point("volume.open.1");
    disk.sync_names().map_err(Error::open("sync the volume directory"))?;

    let mut sequences: Vec<u64> = names.iter().filter_map(|name| parse_name(name, "seg-")).collect();
    sequences.sort_unstable();
    for &sequence in &sequences {
        let file = disk.open(&segment_name(sequence)).map_err(Error::open("open a segment"))?;
        let len = file.len().map_err(Error::open("get the size of a segment"))?;
        scan.table.segments.insert(sequence, Segment::new(file, len));
    }
    // CRASH(volume.open.2): the newest records may be in memory only. What is read after this sync can be answered for.
    crash::point("volume.open.2");
    if let Some((_, newest)) = scan.table.segments.last_key_value() {
        newest.file.sync_data().map_err(Error::open("sync the newest segment"))?;
    }
    let mut tail = None;
    for &sequence in &sequences {
        let last = sequences.last() == Some(&sequence);
        let end = scan.segment(disk, sequence, last)?;
        if last {
            tail = end.map(|end| (sequence, end));
        }
        scan.save_checkpoints(disk);
    }
    scan.settle()?;
    let spares = open_spares(disk, &names)?;
    let numbers = sequences.iter().copied().chain(names.iter().filter_map(|name| parse_name(name, "spare-")));
    let next_number = numbers.max().map_or(1, |max| max + 1);
    scan.finish(disk, options, tail, spares, next_number)
}

/// Removes files that never became spares, checkpoints or the identity, and checkpoints whose segments are gone.
fn remove_parts(disk: &dyn Disk, names: &[String]) -> Result<(), Error> {
    for name in names {
        let is_ours = |whole: &str| parse_name(whole, "spare-").or_else(|| checkpoint_of(whole)).is_some();
        let part = name.strip_suffix(PART_SUFFIX).is_some_and(is_ours);
        let of_none = checkpoint_of(name).is_some_and(|sequence| names.binary_search(&segment_name(sequence)).is_err());
        if part || of_none || name == IDENTITY_PART || state_file::is_part(name) {
            // CRASH(volume.open.3): it may be there again at the next open; it is removed again.
            crash::point("volume.open.3");
            disk.remove(name).map_err(Error::open("remove an incomplete file"))?;
        }
    }
    Ok(())
}

fn open_spares(disk: &dyn Disk, names: &[String]) -> Result<Vec<Spare>, Error> {
    let mut spares = Vec::new();
    for number in names.iter().filter_map(|name| parse_name(name, "spare-")) {
        let name = spare_name(number);
        let file = disk.open(&name).map_err(Error::open("open a spare segment"))?;
        let len = file.len().map_err(Error::open("get the size of a spare segment"))?;
        spares.push(Spare { name, file, len });
    }
    Ok(spares)
}

impl Scan {
    fn new(identity: Identity, was_poisoned: bool) -> Self {
        if was_poisoned {
            pacsvault_model::sometimes!("recovery: poisoned volume opened again");
        }
        let report = Recovery {
            identity: identity.clone(),
            shards: 0,
            live_bytes: 0,
            segments: 0,
            checkpoints: 0,
            read_bytes: 0,
            void_records: 0,
            damaged_places: 0,
            damaged_segments: 0,
            was_poisoned,
        };
        Self {
            identity,
            table: Table::default(),
            held: VecDeque::new(),
            voids: Vec::new(),
            proven_batch: 0,
            newest_batch: 0,
            ended: VecDeque::new(),
            refused: None,
            report,
        }
    }

    fn volume(&self) -> VolumeId {
        self.identity.volume
    }

    /// Takes the beginning of a segment from its checkpoint, if it has one, and reads the rest; `None` if nothing may be appended to it.
    fn segment(&mut self, disk: &dyn Disk, sequence: u64, last: bool) -> Result<Option<Tail>, Error> {
        let segment = &self.table.segments[&sequence];
        let (file, len) = (segment.file.clone(), segment.len);
        self.report.segments += 1;
        let (mut cursor, durable_batch) = RecordCursor::begin(self.volume(), sequence, file, len);
        if let Some(error) = cursor.refused.take() {
            return Err(unread(error));
        }
        let Some(durable_batch) = durable_batch else {
            self.report.read_bytes += cursor.read_bytes;
            self.damaged(sequence);
            return Ok(None);
        };
        let (volume, cluster) = (self.identity.volume, self.identity.cluster);
        let head = SegmentHeader { volume, cluster, sequence, life: cursor.life, durable_batch };
        if let Some(segment) = self.table.segments.get_mut(&sequence) {
            segment.head = Some(head);
        }
        self.newest_batch = self.newest_batch.max(durable_batch);
        self.prove(durable_batch)?;
        // What waits for proof may be named void by a mark in this segment.
        if self.held.is_empty() {
            self.recall(disk, head, &mut cursor);
        }
        if last {
            cursor.search_at_most(SEARCH_BYTES_MAX);
        }
        while let Some(record) = cursor.next_record() {
            match record.body {
                Body::End => self.prove(record.stamp.durable_batch)?,
                Body::Shard(_) | Body::Tombstones { .. } | Body::Mark { .. } => self.take(record, cursor.file())?,
            }
        }
        if let Some(error) = cursor.refused.take() {
            return Err(unread(error));
        }
        self.report.read_bytes += cursor.read_bytes;
        if cursor.damaged_places > 0 {
            self.report.damaged_places += cursor.damaged_places;
            self.table.read_again(sequence);
        }
        if !cursor.readable {
            self.damaged(sequence);
            return Ok(None);
        }
        if !last {
            self.ended.push_back(sequence);
        }
        Ok(Some(Tail { life: cursor.life, offset: cursor.tail_offset }))
    }

    fn damaged(&mut self, sequence: u64) {
        pacsvault_model::sometimes!("recovery: damaged segment kept apart");
        self.report.damaged_segments += 1;
        if let Some(segment) = self.table.segments.get_mut(&sequence) {
            segment.damaged = true;
        }
        self.table.read_again(sequence);
    }

    /// Does what the records at the beginning of a segment did, and leaves the walk behind them, if there is a checkpoint that can be
    /// believed.
    fn recall(&mut self, disk: &dyn Disk, head: SegmentHeader, cursor: &mut RecordCursor) {
        let sequence = head.sequence;
        let Some(segment) = self.table.segments.get_mut(&sequence) else { return };
        // What records did takes less room than they do.
        let found = Checkpoint::load(disk, &self.identity, head, segment.len);
        let believed = found.and_then(|found| match found {
            Some(found) if !cursor.resume(&found.last) => Err("its last record is not in the segment"),
            found => Ok(found),
        });
        let checkpoint = match believed {
            Ok(Some(checkpoint)) => checkpoint,
            Ok(None) => return,
            Err(reason) => {
                let volume = self.identity.volume;
                tracing::warn!(%volume, segment = sequence, reason, "ignoring an invalid segment checkpoint; scanning the segment instead");
                return;
            }
        };
        pacsvault_model::sometimes!("recovery: segment taken from its checkpoint");
        self.report.checkpoints += 1;
        self.report.read_bytes += checkpoint.changes.bytes();
        self.newest_batch = self.newest_batch.max(checkpoint.last.batch);
        self.proven_batch = self.proven_batch.max(checkpoint.last.batch);
        segment.marks = checkpoint.marks;
        (segment.last, segment.saved_offset) = (Some(checkpoint.last), checkpoint.last.offset);
        segment.changes = None;
        for change in checkpoint.changes.iter() {
            match change {
                Change::Stored(id, location) => self.table.insert(id, location),
                Change::Deleted(id, location) => {
                    self.table.delete(id, location.sequence(), location.offset(), sequence);
                }
            }
        }
        // Others may follow.
        if let Some(segment) = self.table.segments.get_mut(&sequence) {
            segment.changes = Some(checkpoint.changes);
        }
    }

    /// Saves the checkpoints of segments that have ended, as soon as all in them is decided: so the changes of few are in memory. What
    /// is open until the end of the log is left to the store, and so is what a refusal means.
    fn save_checkpoints(&mut self, disk: &dyn Disk) {
        let undecided = self.held.front().map_or(u64::MAX, |held| held.record.stamp.sequence);
        while let Some(sequence) = self.ended.pop_front_if(|sequence| *sequence < undecided) {
            if let Some(checkpoint) = self.table.checkpoint(sequence)
                && self.refused.is_none()
            {
                self.refused = checkpoint.save(disk, &self.identity).err();
            }
        }
    }

    /// Everything up to batch `durable` was synced: what waited for that is applied.
    fn prove(&mut self, durable: u64) -> Result<(), Error> {
        self.proven_batch = self.proven_batch.max(durable);
        while let Some(held) = self.held.pop_front_if(|held| held.record.stamp.batch <= self.proven_batch) {
            if !self.apply(&held)? {
                self.report.damaged_places += 1;
                self.table.read_again(held.record.stamp.sequence);
            }
        }
        Ok(())
    }

    fn take(&mut self, record: Record, file: &Arc<dyn DiskFile>) -> Result<(), Error> {
        let stamp = record.stamp;
        if let Some(segment) = self.table.segments.get_mut(&stamp.sequence) {
            segment.last = Some(stamp);
        }
        self.newest_batch = self.newest_batch.max(stamp.batch);
        self.prove(stamp.durable_batch)?;
        let held = Held { record, file: file.clone() };
        if let Body::Mark { .. } = held.record.body {
            pacsvault_model::sometimes!("recovery: mark of an earlier recovery read");
            let Some(payload) = payload_of(&held, &mut self.report.read_bytes)? else {
                // Which of these are void is not known this time.
                self.held.iter().for_each(|held| self.table.read_again(held.record.stamp.sequence));
                return Ok(());
            };
            let voids: Vec<(u64, u64)> = decode_voids(&payload).collect();
            if let Some(segment) = self.table.segments.get_mut(&stamp.sequence) {
                segment.marks.push(MetadataCopy::mark(&held.record, &payload));
            }
            self.held.retain(|held| !voids.contains(&(held.record.stamp.sequence, held.record.stamp.offset)));
            // Before it wrote this mark, that life had read and synced all that went before.
            return self.prove(stamp.batch.saturating_sub(1));
        }
        self.held.push_back(held);
        self.prove(0)
    }

    /// Makes one record count; false if its own payload was needed and is damaged.
    fn apply(&mut self, held: &Held) -> Result<bool, Error> {
        let stamp = held.record.stamp;
        Ok(match &held.record.body {
            Body::Mark { .. } | Body::End => true,
            Body::Shard(header) => match Location::new(stamp.sequence, stamp.offset, held.record.span_bytes) {
                Some(location) => {
                    self.table.insert(header.id, location);
                    true
                }
                None => false,
            },
            Body::Tombstones { .. } => match payload_of(held, &mut self.report.read_bytes)? {
                Some(payload) => {
                    for Tombstone { id, sequence, offset } in Tombstone::decode_all(&payload) {
                        self.table.delete(id, sequence, offset, stamp.sequence);
                    }
                    true
                }
                None => false,
            },
        })
    }

    /// At the end of the log: what has no witness must prove itself.
    fn settle(&mut self) -> Result<(), Error> {
        for held in std::mem::take(&mut self.held) {
            let whole = payload_of(&held, &mut self.report.read_bytes)?.is_some();
            if !(whole && self.apply(&held)?) {
                pacsvault_model::sometimes!("recovery: torn record voided");
                self.report.void_records += 1;
                self.voids.push((held.record.stamp.sequence, held.record.stamp.offset));
            }
        }
        Ok(())
    }

    fn finish(
        mut self,
        disk: &dyn Disk,
        options: &Options,
        tail: Option<(u64, Tail)>,
        spares: Vec<Spare>,
        next_number: u64,
    ) -> Result<RecoveredVolume, Error> {
        let space = disk.space().map_err(Error::open("measure the free space"))?;
        let capacity = Capacity::new(options, space.total_bytes);
        let mut mark = PendingMark {
            previous_life: options.life,
            proven_batch: self.proven_batch,
            voids: std::mem::take(&mut self.voids),
        };
        let active = tail.map(|(sequence, tail)| {
            pacsvault_model::sometimes!("recovery: newest segment recovered");
            let segment = &self.table.segments[&sequence];
            mark.previous_life = tail.life;
            let (file, len) = (segment.file.clone(), segment.len);
            ActiveSegment { sequence, file, offset: tail.offset, len, named: true, dirty_until: 0 }
        });
        let mark = (active.is_some() || !mark.voids.is_empty()).then_some(mark);
        self.report.shards = self.table.shards();
        self.report.live_bytes = self.table.live_bytes();
        let writer = WriterState { active, next_number, batch: self.newest_batch, mark, spares, preparing: false };
        Ok(RecoveredVolume {
            identity: self.identity,
            capacity,
            table: self.table,
            writer,
            checkpoint_error: self.refused,
            report: self.report,
        })
    }
}

/// The payload of a record, if the medium gives it and it matches its checksums.
fn payload_of(held: &Held, read_bytes: &mut u64) -> Result<Option<Vec<u8>>, Error> {
    *read_bytes += held.record.payload_bytes;
    crate::record_cursor::payload_of(&*held.file, &held.record).map_err(unread)
}

fn unread(error: io::Error) -> Error {
    Error::open("read a segment")(error)
}
