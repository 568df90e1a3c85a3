//! The in-memory index: the location of each shard, and the reasons why each segment must still be kept.
//!
//! **Invariants.**
//! - A segment's `live` count equals the number of index entries that point into it.
//! - Every obsolete record on disk has a *witness* for as long as its segment exists: either a tombstone that names its
//!   location, or a later record of the same shard. The witness is in the same segment, or in a segment whose `targets`
//!   counts it. A segment with targets is never reused. A witness therefore never disappears before the record that it
//!   invalidates, and a deleted or superseded record never reappears.
//! - A superseded record is listed in `owed` until a tombstone for it is durable, because only a tombstone names its
//!   location. Recovery ignores a record that it cannot read. If that record becomes readable again later, it is an
//!   unreferenced copy, and the sweep removes it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard},
};

use pacsvault_model::shard::ShardId;
use pacsvault_ports::disk::DiskFile;

use crate::{
    checkpoint::{Change, Changes, Checkpoint},
    format::{RECORD_ALIGN, SegmentHeader, Stamp, Tombstone},
    location::{Key, Location},
    segment_metadata::MetadataCopy,
};

/// Least gain for which compaction empties a segment that is more than half in use: far more than its batches are padded by.
const GAIN_BYTES_MIN: u64 = 64 << 10;

/// The checkpoint of the newest segment is saved anew only after so many times its own bytes were written: 3 % more writes at most.
const RESAVE_FACTOR: u64 = 32;

/// The index table and its lock, which is the last in the lock order and is never held during I/O.
pub(crate) struct Index(RwLock<Table>);

impl Index {
    pub(crate) fn new(table: Table) -> Self {
        Self(RwLock::new(table))
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Table> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the table for reading if that is possible without blocking.
    pub(crate) fn try_read(&self) -> Option<RwLockReadGuard<'_, Table>> {
        self.0.try_read().ok()
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, Table> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Why a segment should be emptied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fit {
    /// More than half of it is dead.
    HalfDead,
    /// A quarter is, and that is needed.
    RoomIsShort,
}

/// A segment file in use.
pub(crate) struct Segment {
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) len: u64,
    pub(crate) live: u64,
    pub(crate) live_bytes: u64,
    /// Witnesses in this segment, per other segment that exists and holds the record they are against.
    pub(crate) targets: BTreeMap<u64, u64>,
    /// Its contents are not fully known; never reused.
    pub(crate) damaged: bool,
    /// Compaction had to leave it with so many records, for they are damaged or too long. It tries again when fewer are left.
    pub(crate) left: Option<u64>,
    /// Compaction has begun to restate its tombstones. Once in a life: a second pass could not tell which of them `targets`
    /// still counts.
    pub(crate) restated: bool,
    /// What its head says; `None` when recovery could not tell.
    pub(crate) head: Option<SegmentHeader>,
    /// Where lives of the volume begin in it: two sectors for each start of the volume whose first write went here, so never
    /// more bytes than the segment has.
    pub(crate) marks: Vec<MetadataCopy>,
    /// Its last record.
    pub(crate) last: Option<Stamp>,
    /// What its records did, for its checkpoint; `None` when that is complete, or is not to be made.
    pub(crate) changes: Option<Changes>,
    /// Offset of the last record that its checkpoint tells of; 0 without one.
    pub(crate) saved_offset: u64,
}

impl Segment {
    pub(crate) fn new(file: Arc<dyn DiskFile>, len: u64) -> Self {
        let (targets, marks) = (BTreeMap::new(), Vec::new());
        Self {
            file,
            len,
            live: 0,
            live_bytes: 0,
            targets,
            damaged: false,
            left: None,
            restated: false,
            head: None,
            marks,
            last: None,
            changes: Some(Changes::default()),
            saved_offset: 0,
        }
    }

    /// Bytes that compaction would have to write, at most: a tombstone alone in its record takes one unit.
    fn kept_bytes(&self) -> u64 {
        self.live_bytes + RECORD_ALIGN * self.targets.values().sum::<u64>()
    }

    fn note(&mut self, change: Change) {
        if let Some(changes) = &mut self.changes {
            changes.push(change);
        }
    }
}

/// A superseded record that no tombstone names yet.
#[derive(Debug, Clone, Copy)]
struct Owed {
    id: ShardId,
    /// Segment of the record that took its place, and that is held back for it.
    by: u64,
}

/// Index and segments together.
#[derive(Default)]
pub(crate) struct Table {
    index: BTreeMap<Key, Location>,
    pub(crate) segments: BTreeMap<u64, Segment>,
    /// Written, not yet durable.
    in_flight: BTreeSet<Key>,
    /// Superseded records without a tombstone: (segment, offset).
    owed: BTreeMap<(u64, u64), Owed>,
}

impl Table {
    pub(crate) fn find(&self, id: ShardId) -> Option<Location> {
        self.index.get(&id.into()).copied()
    }

    /// The place of a shard and the file it lies in.
    pub(crate) fn locate(&self, id: ShardId) -> Option<(Location, Arc<dyn DiskFile>)> {
        let location = self.find(id)?;
        let segment = self.segments.get(&location.sequence())?;
        Some((location, segment.file.clone()))
    }

    pub(crate) fn insert(&mut self, id: ShardId, location: Location) {
        if let Some(old) = self.index.insert(id.into(), location) {
            self.forget(old);
            self.owe(id, old, location.sequence());
        }
        if let Some(segment) = self.segments.get_mut(&location.sequence()) {
            segment.live += 1;
            segment.live_bytes += location.span_bytes();
            segment.note(Change::Stored(id, location));
        }
    }

    fn forget(&mut self, location: Location) {
        if let Some(segment) = self.segments.get_mut(&location.sequence()) {
            segment.live -= 1;
            segment.live_bytes -= location.span_bytes();
        }
    }

    /// The record at `old` was superseded by one in segment `by`, which is its only witness for now.
    fn owe(&mut self, id: ShardId, old: Location, by: u64) {
        if !self.segments.contains_key(&old.sequence()) {
            return;
        }
        self.owed.insert((old.sequence(), old.offset()), Owed { id, by });
        if by != old.sequence()
            && let Some(segment) = self.segments.get_mut(&by)
        {
            *segment.targets.entry(old.sequence()).or_default() += 1;
        }
    }

    /// Whether the record at this place was superseded, and has no tombstone yet.
    pub(crate) fn owes(&self, sequence: u64, offset: u64) -> bool {
        self.owed.contains_key(&(sequence, offset))
    }

    /// Tombstones that are owed, at most `limit`.
    pub(crate) fn owed(&self, limit: usize) -> Vec<Tombstone> {
        let tombstone = |(&(sequence, offset), owed): (&(u64, u64), &Owed)| Tombstone { id: owed.id, sequence, offset };
        self.owed.iter().take(limit).map(tombstone).collect()
    }

    /// One witness in segment `from` against a record of segment `target` is no longer needed.
    pub(crate) fn release(&mut self, from: u64, target: u64) {
        let Some(segment) = self.segments.get_mut(&from) else { return };
        if let Some(count) = segment.targets.get_mut(&target) {
            *count -= 1;
            if *count == 0 {
                segment.targets.remove(&target);
            }
        }
    }

    /// Applies one tombstone that lies in segment `from`; true if the shard was there.
    pub(crate) fn delete(&mut self, id: ShardId, sequence: u64, offset: u64, from: u64) -> bool {
        // Beyond the bounds of places there is no record that it could be against.
        let Some(location) = Location::new(sequence, offset, 0) else { return false };
        if let Some(segment) = self.segments.get_mut(&from) {
            segment.note(Change::Deleted(id, location));
        }
        if from != sequence
            && self.segments.contains_key(&sequence)
            && let Some(segment) = self.segments.get_mut(&from)
        {
            *segment.targets.entry(sequence).or_default() += 1;
        }
        if let Some(paid) = self.owed.remove(&(sequence, offset))
            && paid.by != sequence
        {
            self.release(paid.by, sequence);
        }
        match self.find(id) {
            Some(location) if location.sequence() == sequence && location.offset() == offset => {
                self.index.remove(&Key::from(id));
                self.forget(location);
                true
            }
            _ => false,
        }
    }

    /// This segment gets no checkpoint: the next opening is to read it again, and may find more, or less, that is wrong with it.
    pub(crate) fn read_again(&mut self, sequence: u64) {
        if let Some(segment) = self.segments.get_mut(&sequence) {
            segment.changes = None;
        }
    }

    /// A segment that has ended without a complete checkpoint; or the newest one, if it has got `unsaved_bytes` since its last one,
    /// and so much that saving it again and again costs little.
    pub(crate) fn lacks_checkpoint(&self, unsaved_bytes: u64) -> Option<u64> {
        let newest = *self.segments.last_key_value()?.0;
        let lacks = |(sequence, segment): &(&u64, &Segment)| {
            let (Some(last), Some(changes)) = (&segment.last, &segment.changes) else { return false };
            let unsaved = last.offset - segment.saved_offset;
            **sequence < newest || unsaved >= unsaved_bytes.max(RESAVE_FACTOR * changes.bytes())
        };
        self.segments.iter().find(lacks).map(|(sequence, _)| *sequence)
    }

    /// The checkpoint of a segment, which counts as saved from now on. All its records must be decided.
    pub(crate) fn checkpoint(&mut self, sequence: u64) -> Option<Checkpoint> {
        let is_newest = self.segments.last_key_value().is_some_and(|(newest, _)| *newest == sequence);
        let segment = self.segments.get_mut(&sequence)?;
        let (head, last) = (segment.head?, segment.last?);
        let changes = if is_newest { segment.changes.clone() } else { segment.changes.take() }?;
        if last.offset == segment.saved_offset {
            return None;
        }
        segment.saved_offset = last.offset;
        Some(Checkpoint { head, last, marks: segment.marks.clone(), changes })
    }

    /// A segment before `active` that nothing needs any more.
    pub(crate) fn dead_segment(&self, active: u64) -> Option<u64> {
        let dead = |segment: &Segment| segment.live == 0 && segment.targets.is_empty() && !segment.damaged;
        self.segments.range(..active).find(|(_, segment)| dead(segment)).map(|(sequence, _)| *sequence)
    }

    /// The segment before `active` that compaction should empty next. In quiet times the oldest that keeps less than half of
    /// its length; when room is `short`, the one that gives most, if it gives a quarter and [`GAIN_BYTES_MIN`].
    pub(crate) fn victim(&self, active: u64, short: bool) -> Option<(u64, Fit)> {
        let gain = |segment: &Segment| segment.len.saturating_sub(segment.kept_bytes());
        let mut fit = self.segments.range(..active).filter_map(|(sequence, segment)| {
            let tried = segment.left.is_some_and(|left| segment.live >= left);
            let fit = if gain(segment) > segment.len / 2 {
                Fit::HalfDead
            } else if short && gain(segment) >= GAIN_BYTES_MIN.max(segment.len / 4) {
                Fit::RoomIsShort
            } else {
                return None;
            };
            (!segment.damaged && !tried).then_some((*sequence, fit, gain(segment)))
        });
        let found = if short { fit.max_by_key(|(_, _, gain)| *gain) } else { fit.next() };
        found.map(|(sequence, fit, _)| (sequence, fit))
    }

    /// Index entries in segment `sequence`, of at most `limit` entries after `after`; and where to go on, unless at the end.
    pub(crate) fn places_in(
        &self,
        sequence: u64,
        after: Option<ShardId>,
        limit: usize,
    ) -> (Vec<(ShardId, Location)>, Option<ShardId>) {
        use std::ops::Bound::{Excluded, Unbounded};
        let from = after.map_or(Unbounded, |id| Excluded(Key::from(id)));
        let (mut found, mut seen, mut last) = (Vec::new(), 0, None);
        for (key, location) in self.index.range((from, Unbounded)).take(limit) {
            if location.sequence() == sequence {
                found.push(((*key).into(), *location));
            }
            (seen, last) = (seen + 1, Some(*key));
        }
        (found, last.filter(|_| seen == limit).map(ShardId::from))
    }

    /// Takes out a dead segment; tombstones that aimed at it have done their work.
    pub(crate) fn take_segment(&mut self, sequence: u64) -> Option<Segment> {
        while let Some((&location, _)) = self.owed.range((sequence, 0)..=(sequence, u64::MAX)).next() {
            self.owed.remove(&location);
        }
        for segment in self.segments.values_mut() {
            segment.targets.remove(&sequence);
        }
        self.segments.remove(&sequence)
    }

    pub(crate) fn begin(&mut self, id: ShardId) -> bool {
        self.in_flight.insert(id.into())
    }

    pub(crate) fn end(&mut self, id: ShardId) {
        self.in_flight.remove(&id.into());
    }

    pub(crate) fn is_in_flight(&self, id: ShardId) -> bool {
        self.in_flight.contains(&id.into())
    }

    pub(crate) fn list(&self, after: Option<ShardId>, limit: usize) -> Vec<ShardId> {
        use std::ops::Bound::{Excluded, Unbounded};
        let from = after.map_or(Unbounded, |id| Excluded(Key::from(id)));
        self.index.range((from, Unbounded)).take(limit).map(|(key, _)| (*key).into()).collect()
    }

    pub(crate) fn shards(&self) -> u64 {
        self.index.len() as u64
    }

    /// Bytes of segments that are not written any more which emptying them would give back.
    pub(crate) fn dead_bytes(&self) -> u64 {
        let newest = self.segments.last_key_value().map_or(0, |(sequence, _)| *sequence);
        self.segments.range(..newest).map(|(_, segment)| segment.len.saturating_sub(segment.kept_bytes())).sum()
    }

    pub(crate) fn live_bytes(&self) -> u64 {
        self.segments.values().map(|segment| segment.live_bytes).sum()
    }
}
