//! Compaction copies the live records of a mostly obsolete segment to the active segment, so that its file can be freed.
//!
//! It proceeds in bounded steps. It first copies the live records, and then the tombstones that the segment holds for
//! records in other segments. The segment is then obsolete, and the recycler frees it. If the segment must be kept,
//! because it contains a corrupt record or because the process stopped before compaction finished, tombstones are
//! written for the originals of the copied records.
//!
//! **Invariants.**
//! - *A shard is never lost.* The original remains valid until its copy is durable, and no tombstone for it is written
//!   before the sync of the copy has returned. The tombstone must not even be in the same batch: recovery keeps each
//!   complete record of a torn batch individually, so the tombstone could survive without the copy.
//! - *A superseded record never reappears.* Once synced, the copy is the witness of the original (see `index`), because
//!   it is a later record of the same shard. The `targets` of the copy's segment counts the original's segment, so it is
//!   not reused before the original's file has durably lost its name. By the same rule, a segment with a tombstone for
//!   the copy is not reused before the segment with the copy. At any time, the records of a shard on disk, read in log
//!   order, therefore end with the latest decision. A durable tombstone for the original replaces the copy as witness.
//! - *A tombstone is copied before it is dropped.* A segment is freed only when each of its witnesses has been durably
//!   copied or no longer has a record to invalidate. `targets` counts the witnesses. One that is unreadable is never
//!   subtracted, so it keeps its segment until the target segment is gone.
//! - *A corrupt record is neither copied nor dropped.* The checksums and the digest of each record are verified. If
//!   verification fails, the shard is reported, and the segment is kept until the shard is rewritten or deleted.
//! - *A concurrent deletion or replacement takes effect.* A copy is planned only after all earlier writes have finished,
//!   and only if the shard is still where it was read. A deletion waits for copies that are in flight.
//! - *Compaction terminates.* It writes less than a segment for each segment that it frees: a step writes one batch of
//!   at least 64 KiB with at most one sector of padding, and the unused end of a filled segment is smaller than one
//!   record. A segment that is more than half live is compacted only if the volume is nearly full, at least a quarter
//!   of the segment is reclaimable, and no record exceeds an eighth of it. A segment that compaction has filled has less
//!   reclaimable space than that.
//!
//! The client and repair reserves keep an entire segment free for compaction, which leaves part of it for deletions.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, PoisonError},
};

use pacsvault_model::{
    ids::{LogIndex, VolumeId},
    shard::ShardId,
};
use pacsvault_ports::disk::DiskFile;

use crate::{
    capacity::Capacity,
    error::Error,
    format::{Body, Tombstone},
    health::Health,
    index::{Fit, Index},
    location::Location,
    operation::Done,
    reader::ShardReader,
    record_cursor::{RecordCursor, payload_of},
    recycler::SegmentRecycler,
    segment_log::SegmentLog,
    writer::{BatchWriter, TOMBSTONES_MAX, Work},
};

/// Least and most bytes of a step, whatever is asked.
const STEP_BYTES_MIN: u64 = 64 << 10;
const STEP_BYTES_MAX: u64 = 64 << 20;
/// Index entries looked through under one lock: about a millisecond.
const LOOK_ENTRIES: usize = 1 << 14;
/// Records whose headers are read for their tombstones in one step.
const WALK_RECORDS: usize = 1 << 13;

/// What a step of compaction did.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Compacted {
    /// Shards that lie elsewhere now.
    pub moved_shards: u64,
    /// Bytes of their records.
    pub moved_bytes: u64,
    /// Segments that became spares or were given back to the file system.
    pub freed_segments: u64,
    /// Shards that were to be moved and are damaged. They were left; report them for repair.
    pub damaged: Vec<ShardId>,
    /// Another step has something to do.
    pub more: bool,
}

/// The segment that is being emptied.
struct Victim {
    sequence: u64,
    file: Arc<dyn DiskFile>,
    len: u64,
    /// Live records still to be copied, in order of offset.
    pending: VecDeque<(ShardId, Location)>,
    restating: Option<Restating>,
}

/// Tombstones on their way out of a segment.
struct Restating {
    cursor: RecordCursor,
    /// The walk has seen all.
    walked: bool,
    /// Found and not yet restated.
    found: VecDeque<(LogIndex, Vec<Tombstone>)>,
}

/// The components through which compaction reads, writes and frees segments.
pub(crate) struct SegmentIo {
    pub(crate) reader: Arc<ShardReader>,
    pub(crate) writer: Arc<BatchWriter>,
    pub(crate) log: Arc<SegmentLog>,
    pub(crate) recycler: Arc<SegmentRecycler>,
}

/// Compacts one segment at a time.
pub(crate) struct Compactor {
    volume: VolumeId,
    health: Arc<Health>,
    index: Arc<Index>,
    capacity: Arc<Capacity>,
    io: SegmentIo,
    /// The segment that is being compacted. The lock is held for an entire step, so that steps do not overlap.
    victim: Mutex<Option<Victim>>,
}

impl Compactor {
    pub(crate) fn new(
        volume: VolumeId,
        health: Arc<Health>,
        index: Arc<Index>,
        capacity: Arc<Capacity>,
        io: SegmentIo,
    ) -> Self {
        Self { volume, health, index, capacity, io, victim: Mutex::default() }
    }

    /// Copies about `bytes_max` bytes out of the current segment, first choosing a segment if necessary.
    pub(crate) fn step(&self, bytes_max: u64) -> Result<Compacted, Error> {
        let mut under_way = self.victim.lock().unwrap_or_else(PoisonError::into_inner);
        self.health.check_poison()?;
        let mut done = Compacted { freed_segments: self.io.recycler.reclaim()?, ..Compacted::default() };
        if under_way.is_none() {
            // What an earlier life has left.
            self.io.writer.tombstone_all_superseded()?;
            *under_way = self.choose()?;
        }
        let Some(mut victim) = under_way.take() else { return Ok(done) };
        // Without room for the copies another victim may fit; nothing was begun yet that must be remembered.
        self.copy_some(&mut victim, bytes_max.clamp(STEP_BYTES_MIN, STEP_BYTES_MAX), &mut done)?;
        if victim.pending.is_empty() {
            // Often that was all.
            done.freed_segments += self.io.recycler.reclaim()?;
            match self.restate_some(&mut victim) {
                Ok(false) => *under_way = Some(victim),
                Ok(true) => {
                    done.freed_segments += self.io.recycler.reclaim()?;
                    self.leave(victim.sequence);
                    self.io.writer.tombstone_all_superseded()?;
                }
                Err(error) => {
                    *under_way = Some(victim);
                    return Err(error);
                }
            }
        } else {
            *under_way = Some(victim);
        }
        done.more = under_way.is_some() || self.find_victim()?.is_some();
        Ok(done)
    }

    /// The segment to empty next, and whether it is one only because room is short.
    fn find_victim(&self) -> Result<Option<(u64, Fit)>, Error> {
        let writer = self.io.log.lock_writer()?;
        let active = writer.active.as_ref().map_or(u64::MAX, |active| active.sequence);
        let short = self.capacity.is_nearly_full(self.io.log.measure_free_space(&writer)?);
        Ok(self.index.read().victim(active, short))
    }

    fn choose(&self) -> Result<Option<Victim>, Error> {
        while let Some((sequence, fit)) = self.find_victim()? {
            let mut pending = self.places_in(sequence);
            let longest = pending.iter().map(|(_, location)| location.span_bytes()).max().unwrap_or(0);
            let Some((file, len)) = self.file_of(sequence) else { continue };
            if fit == Fit::RoomIsShort && longest > len / 8 {
                self.leave(sequence);
                continue;
            }
            pending.sort_unstable_by_key(|(_, location)| location.offset());
            return Ok(Some(Victim { sequence, file, len, pending: pending.into(), restating: None }));
        }
        Ok(None)
    }

    fn file_of(&self, sequence: u64) -> Option<(Arc<dyn DiskFile>, u64)> {
        self.index.read().segments.get(&sequence).map(|segment| (segment.file.clone(), segment.len))
    }

    /// Shards in a sealed segment. Nothing is ever added to one: what leaves it meanwhile is noticed when its turn comes.
    fn places_in(&self, sequence: u64) -> Vec<(ShardId, Location)> {
        let (mut places, mut after) = (Vec::new(), None);
        loop {
            let (found, next) = self.index.read().places_in(sequence, after, LOOK_ENTRIES);
            places.extend(found);
            after = next;
            if after.is_none() {
                return places;
            }
        }
    }

    /// Copies live records of `bytes_max` bytes together, or one that is larger.
    fn copy_some(&self, victim: &mut Victim, bytes_max: u64, done: &mut Compacted) -> Result<(), Error> {
        let (mut work, mut spans, mut bytes) = (Vec::new(), Vec::new(), 0);
        while let Some(&(id, location)) = victim.pending.front() {
            if bytes > 0 && bytes + location.span_bytes() > bytes_max {
                break;
            }
            victim.pending.pop_front();
            let moved_away = || self.index.read().find(id) != Some(location);
            if moved_away() {
                continue;
            }
            match self.io.reader.read_verified(id, location, &*victim.file) {
                Ok((header, data)) => {
                    bytes += location.span_bytes();
                    spans.push(location.span_bytes());
                    work.push(Work::Copy { header, data, from: location });
                }
                // Deleted and its file reused while it was read.
                Err(_) if moved_away() => {}
                // That says nothing of the shard.
                Err(error @ Error::Lacking { .. }) => return Err(error),
                Err(error) => {
                    tracing::warn!(volume = %self.volume, shard = %id, %error, "compaction skipped a corrupt shard");
                    done.damaged.push(id);
                }
            }
        }
        let mut failed = None;
        for (answer, span) in self.io.writer.write_internal(work).into_iter().zip(spans) {
            match answer {
                Ok(Done::Stored(_)) => {
                    (done.moved_shards, done.moved_bytes) = (done.moved_shards + 1, done.moved_bytes + span)
                }
                Ok(Done::Deleted(_)) => {}
                Err(error) => failed = Some(error),
            }
        }
        failed.map_or(Ok(()), Err)
    }

    /// Restates tombstones of the victim that are still needed; true when no more are to be found.
    fn restate_some(&self, victim: &mut Victim) -> Result<bool, Error> {
        let from = victim.sequence;
        let Some(restating) = self.restating(victim) else { return Ok(true) };
        let mut seen = 0;
        while seen < WALK_RECORDS && !restating.walked {
            let Some(record) = restating.cursor.next_record() else {
                restating.walked = true;
                break;
            };
            seen += 1;
            let Body::Tombstones { authority } = record.body else { continue };
            pacsvault_model::sometimes!("recovery: tombstones of an emptied segment looked at");
            // One that cannot be read holds the segment until the next start.
            let payload = payload_of(&**restating.cursor.file(), &record).ok().flatten().unwrap_or_default();
            let table = self.index.read();
            let needed = |tombstone: &Tombstone| {
                let Tombstone { id, sequence, offset } = *tombstone;
                // One that was void, against a record that counts, stays void.
                let live = |location: Location| location.sequence() == sequence && location.offset() == offset;
                sequence != record.stamp.sequence
                    && table.segments.contains_key(&sequence)
                    && !table.find(id).is_some_and(live)
            };
            let list: Vec<Tombstone> = Tombstone::decode_all(&payload).filter(needed).collect();
            match restating.found.back_mut() {
                _ if list.is_empty() => {}
                Some((same, before)) if *same == authority && before.len() + list.len() <= TOMBSTONES_MAX => {
                    before.extend(list);
                }
                Some(_) | None => restating.found.push_back((authority, list)),
            }
        }
        let restate = |(authority, list): &(LogIndex, Vec<Tombstone>)| Work::CopyTombstones {
            list: list.clone(),
            authority: *authority,
            from,
        };
        let answers = self.io.writer.write_internal(restating.found.iter().map(restate).collect());
        let written: Vec<bool> = answers.iter().map(Result::is_ok).collect();
        let mut written = written.into_iter();
        restating.found.retain(|_| !written.next().unwrap_or(false));
        answers.into_iter().find_map(Result::err).map_or(Ok(()), Err)?;
        Ok(restating.walked)
    }

    /// The walk for tombstones, begun if it is worth it and was not done before.
    fn restating<'a>(&self, victim: &'a mut Victim) -> Option<&'a mut Restating> {
        if victim.restating.is_none() {
            let mut table = self.index.write();
            let segment = table.segments.get_mut(&victim.sequence)?;
            // With damaged shards left the segment stays anyway, and so may its tombstones.
            if segment.live > 0 || segment.targets.is_empty() || segment.restated {
                return None;
            }
            segment.restated = true;
            drop(table);
            let (cursor, begun) = RecordCursor::begin(self.volume, victim.sequence, victim.file.clone(), victim.len);
            begun?;
            victim.restating = Some(Restating { cursor, walked: false, found: VecDeque::new() });
        }
        victim.restating.as_mut()
    }

    /// Remembers what had to be left, so that it is not tried again in vain.
    fn leave(&self, sequence: u64) {
        if let Some(segment) = self.index.write().segments.get_mut(&sequence) {
            segment.left = Some(segment.live);
        }
    }
}
