//! The write path: validates operations, groups their records into batches, and writes, syncs and
//! acknowledges them.
//!
//! The `format` module defines *batch*, *mark*, *void* and *superseded*. A shard is *in flight*
//! from the planning of its record until that record has been indexed or has failed.
//!
//! # Invariants
//!
//! - A batch is stored in one segment, whose name is already durable. It is acknowledged after its
//!   own sync. Batches are synced and acknowledged in the order in which they were written.
//! - A batch is written only after the previous batch has been synced.
//! - An operation that could not be written returns an error. An operation that succeeded is
//!   reflected in the index.
//! - A batch that fails without a media error changes only the batch number and the dirty range in
//!   the writer state. That range is zeroed before the next batch is written (see `segment_log`),
//!   and the log then continues from the offset of the failed batch.

use std::{
    collections::VecDeque,
    sync::{Arc, MutexGuard},
};

use bytes::Bytes;
use pacsvault_model::{
    checksum::chunk_crcs,
    ids::{Digest, LogIndex, VolumeId},
    shard::{ShardHeader, ShardId},
};
use pacsvault_ports::disk::DiskFile;

use crate::{
    capacity::Capacity,
    crash,
    error::Error,
    format::{
        Record, RecordBody, SECTOR_BYTES, Tombstone, align, check_shard_data, encode_voids,
        to_usize,
    },
    health::Health,
    index::Index,
    location::Location,
    operation::{Op, OpOutcome, Purpose},
    reader::ShardReader,
    recycler::SegmentRecycler,
    segment_log::{LogIdentity, SegmentLog, WriterState},
    segment_metadata::MetadataCopy,
};

/// The maximum size of a batch, unless a single record is larger. At 500 MB/s, syncing it takes
/// about 30 ms.
pub(crate) const BATCH_BYTES_MAX: u64 = 16 << 20;
/// The maximum number of tombstones in one record, which is 40 KiB of payload.
pub(crate) const TOMBSTONES_MAX: usize = 1024;
/// The source of padding bytes.
static ZEROS: [u8; 4096] = [0; 4096];

/// An operation that has passed validation, or a write that the volume generates itself.
pub(crate) enum WriteRequest {
    Put {
        header: ShardHeader,
        data: Bytes,
        purpose: Purpose,
    },
    Delete {
        ids: Vec<ShardId>,
        authority: LogIndex,
    },
    /// Copies a record if the shard is still stored at `from`. Otherwise nothing is written, and
    /// the result is `Deleted(0)`.
    Copy {
        header: ShardHeader,
        data: Bytes,
        from: Location,
    },
    /// Writes tombstones for superseded records.
    TombstoneSuperseded { tombstones: Vec<Tombstone> },
    /// Copies tombstones out of segment `from`, keeping their original `authority`.
    CopyTombstones {
        tombstones: Vec<Tombstone>,
        authority: LogIndex,
        from: u64,
    },
}

/// The result of validating an operation.
enum Validated {
    NeedsWrite(WriteRequest),
    /// The operation has already taken effect, so nothing needs to be written.
    AlreadyComplete(OpOutcome),
}

/// A record that is about to be written, and its effect on the index once it is durable.
struct PlannedRecord {
    /// The index of the operation in `OpResults`. Marks have no result and use `usize::MAX`.
    op_index: usize,
    record: Record,
    payload: Bytes,
    effect: IndexEffect,
}

/// The change that a record makes to the index once it is durable.
enum IndexEffect {
    Store(ShardId, Digest),
    Move(ShardId, Digest),
    Delete(Vec<Tombstone>),
    TombstoneSuperseded(Vec<Tombstone>),
    /// The copied tombstones, and the segment from which they were copied.
    CopyTombstones(Vec<Tombstone>, u64),
    Mark,
}

/// The result of each operation, or `None` while it is undecided.
type OpResults = Vec<Option<Result<OpOutcome, Error>>>;

/// Puts of shards that another operation is already writing or has just written, as (operation
/// index, shard ID, digest).
type DuplicatePuts = Vec<(usize, ShardId, Digest)>;

/// The write path of a volume.
pub(crate) struct BatchWriter {
    volume: VolumeId,
    run_id: u64,
    health: Arc<Health>,
    index: Arc<Index>,
    capacity: Arc<Capacity>,
    reader: Arc<ShardReader>,
    log: Arc<SegmentLog>,
    recycler: Arc<SegmentRecycler>,
}

impl BatchWriter {
    pub(crate) fn new(
        identity: LogIdentity,
        health: Arc<Health>,
        index: Arc<Index>,
        capacity: Arc<Capacity>,
        reader: Arc<ShardReader>,
        log: Arc<SegmentLog>,
        recycler: Arc<SegmentRecycler>,
    ) -> Self {
        Self {
            volume: identity.volume,
            run_id: identity.run_id,
            health,
            index,
            capacity,
            reader,
            log,
            recycler,
        }
    }

    /// Executes `ops` with as few syncs as possible, and returns one result for each, in order.
    pub(crate) fn commit(&self, ops: Vec<Op>) -> Vec<Result<OpOutcome, Error>> {
        let mut results: OpResults = ops.iter().map(|_| None).collect();
        let mut work = VecDeque::new();
        for (op_index, op) in ops.into_iter().enumerate() {
            match self.validate(op) {
                Ok(Validated::NeedsWrite(request)) => work.push_back((op_index, request)),
                // A failed batch on disk may contain a deletion of this shard, so it must be rolled
                // back before the acknowledgment.
                Ok(Validated::AlreadyComplete(outcome)) => {
                    results[op_index] = Some(self.log.lock_clean_writer().map(|_| outcome))
                }
                Err(error) => results[op_index] = Some(Err(error)),
            }
        }
        let has_deletes = work
            .iter()
            .any(|(_, work)| matches!(work, WriteRequest::Delete { .. }));
        let replaced: Vec<Tombstone> = work
            .iter()
            .filter_map(|(_, work)| self.tombstone_for_replaced(work))
            .collect();
        let results = self.write(work, results);
        // The results are already final. If the disk fails here, the next write reports it.
        if let Err(error) = self.tombstone_superseded(replaced) {
            tracing::warn!(volume = %self.volume, %error, "cannot write tombstones for corrupt records yet");
        }
        if has_deletes && let Err(error) = self.recycler.reclaim() {
            tracing::warn!(volume = %self.volume, %error, "cannot reclaim segments");
        }
        results
    }

    /// Writes records on behalf of the volume itself, and returns one result for each item, in
    /// order.
    pub(crate) fn write_internal(&self, work: Vec<WriteRequest>) -> Vec<Result<OpOutcome, Error>> {
        let results = work.iter().map(|_| None).collect();
        self.write(work.into_iter().enumerate().collect(), results)
    }

    /// Writes tombstones for all superseded records that do not have one yet.
    pub(crate) fn tombstone_all_superseded(&self) -> Result<(), Error> {
        loop {
            let tombstones = self.index.read().pending_tombstones(TOMBSTONES_MAX);
            if tombstones.is_empty() {
                return Ok(());
            }
            for result in
                self.write_internal(vec![WriteRequest::TombstoneSuperseded { tombstones }])
            {
                result?;
            }
        }
    }

    /// Writes each entry of `tombstones` whose record has been superseded and does not have a
    /// tombstone yet.
    fn tombstone_superseded(&self, mut tombstones: Vec<Tombstone>) -> Result<(), Error> {
        let table = self.index.read();
        tombstones.retain(|tombstone| table.needs_tombstone(tombstone.sequence, tombstone.offset));
        drop(table);
        let parts = tombstones
            .chunks(TOMBSTONES_MAX)
            .map(|part| WriteRequest::TombstoneSuperseded {
                tombstones: part.to_vec(),
            })
            .collect();
        self.write_internal(parts)
            .into_iter()
            .find_map(Result::err)
            .map_or(Ok(()), Err)
    }

    /// Returns a tombstone for the existing record that a put would replace, if there is one.
    fn tombstone_for_replaced(&self, work: &WriteRequest) -> Option<Tombstone> {
        let WriteRequest::Put { header, .. } = work else {
            return None;
        };
        let location = self.index.read().find(header.id)?;
        Some(Tombstone {
            id: header.id,
            sequence: location.sequence(),
            offset: location.offset(),
        })
    }

    /// Executes `work` and fills in the results that are still undecided.
    fn write(
        &self,
        work: VecDeque<(usize, WriteRequest)>,
        mut results: OpResults,
    ) -> Vec<Result<OpOutcome, Error>> {
        if !work.is_empty() {
            let mut duplicates = DuplicatePuts::new();
            if let Err(error) = self.write_all(work, &mut results, &mut duplicates) {
                for result in results.iter_mut().filter(|result| result.is_none()) {
                    *result = Some(Err(error.clone()));
                }
            }
            self.resolve_duplicates(duplicates, &mut results);
        }
        let undecided_error = || {
            Err(self.health.check_poison().err().unwrap_or(Error::Closed {
                volume: self.volume,
            }))
        };
        results
            .into_iter()
            .map(|result| result.unwrap_or_else(undecided_error))
            .collect()
    }

    /// Checks an operation, and determines whether it requires a write.
    fn validate(&self, op: Op) -> Result<Validated, Error> {
        self.health.check_poison()?;
        match op {
            Op::Delete { ids, authority } => Ok(Validated::NeedsWrite(WriteRequest::Delete {
                ids,
                authority,
            })),
            Op::Put {
                header,
                data,
                purpose,
            } => {
                let shard = header.id;
                check_shard_data(&header, &data)
                    .map_err(|reason| Error::Malformed { shard, reason })?;
                if self.reader.contains(shard)
                    && let Some(durable) = self.reader.already_stored(shard, header.digest)?
                {
                    self.health.check_shard_linked(&self.index, shard)?;
                    return Ok(Validated::AlreadyComplete(OpOutcome::Stored(durable)));
                }
                Ok(Validated::NeedsWrite(WriteRequest::Put {
                    header,
                    data,
                    purpose,
                }))
            }
        }
    }

    /// Plans the records of `work`, and then writes and syncs them batch by batch. The writer lock
    /// is held throughout.
    fn write_all(
        &self,
        mut work: VecDeque<(usize, WriteRequest)>,
        results: &mut OpResults,
        duplicates: &mut DuplicatePuts,
    ) -> Result<(), Error> {
        let mut writer = self.log.lock_clean_writer()?;
        if work
            .iter()
            .any(|(_, work)| self.depends_on_earlier_batch(work))
        {
            // The previous writer took the sync lock before releasing the writer lock. Once this
            // thread has held both locks, the index reflects all earlier batches.
            drop(self.log.lock_sync()?);
        }
        let mut free_bytes = self.log.measure_free_space(&writer)?;
        let mut ready = VecDeque::new();
        while let Some((op_index, next)) = work.pop_front() {
            self.plan(
                op_index,
                next,
                &mut free_bytes,
                &mut ready,
                results,
                duplicates,
            );
        }
        self.capacity.set_free_bytes(free_bytes);
        while !ready.is_empty() {
            match self.log.reserve(&mut writer, ready[0].record.span_bytes) {
                Ok(()) => {}
                Err(error @ Error::Full { .. }) => {
                    self.reject(ready.pop_front(), &error, results);
                    continue;
                }
                Err(error @ Error::ResourceExhausted { .. }) => {
                    // The remaining records would fail in the same way.
                    while !ready.is_empty() {
                        self.reject(ready.pop_front(), &error, results);
                    }
                    return Ok(());
                }
                Err(error) => {
                    fail_ops(
                        ready.iter().map(|planned| planned.op_index),
                        &error,
                        results,
                    );
                    return Err(error);
                }
            }
            // An operation may have several records, and it fails if any of its remaining records
            // fails.
            let pending_ops: Vec<usize> = ready.iter().map(|planned| planned.op_index).collect();
            let batch = take_batch(&mut writer, &mut ready, self.volume, self.run_id);
            let file = writer
                .active
                .as_ref()
                .expect("reserve leaves a segment")
                .file
                .clone();
            let finished = self.write_batch(&mut writer, batch).and_then(|batch| {
                self.finish_batch(
                    self.log.lock_sync()?,
                    &*file,
                    writer.newest_batch,
                    batch,
                    results,
                )
            });
            if let Err(error) = finished {
                fail_ops(pending_ops.into_iter(), &error, results);
                ready
                    .drain(..)
                    .for_each(|planned| self.clear_in_flight(&planned));
                return Err(error);
            }
        }
        Ok(())
    }

    /// Returns true if planning `work` depends on a batch that may be in flight. A copy must see a
    /// concurrent deletion of its shard, and a deletion must see a concurrent move. Otherwise one
    /// would undo the other.
    fn depends_on_earlier_batch(&self, work: &WriteRequest) -> bool {
        match work {
            WriteRequest::Copy { .. } => true,
            WriteRequest::Delete { ids, .. } => {
                let table = self.index.read();
                ids.iter().any(|id| table.is_in_flight(*id))
            }
            WriteRequest::Put { .. }
            | WriteRequest::TombstoneSuperseded { .. }
            | WriteRequest::CopyTombstones { .. } => false,
        }
    }

    /// Fails the operation of a planned record that will not be written.
    fn reject(&self, planned: Option<PlannedRecord>, error: &Error, results: &mut OpResults) {
        let Some(planned) = planned else { return };
        self.clear_in_flight(&planned);
        results[planned.op_index] = Some(Err(error.clone()));
    }

    /// Records that the shard of a planned record is no longer in flight.
    fn clear_in_flight(&self, planned: &PlannedRecord) {
        if let IndexEffect::Store(id, _) | IndexEffect::Move(id, _) = planned.effect {
            self.index.write().end_write(id);
        }
    }

    /// Converts one operation into records and appends them to `ready`, or decides its result if
    /// the write is unnecessary or is rejected.
    fn plan(
        &self,
        op_index: usize,
        work: WriteRequest,
        free_bytes: &mut u64,
        ready: &mut VecDeque<PlannedRecord>,
        results: &mut OpResults,
        duplicates: &mut DuplicatePuts,
    ) {
        match work {
            WriteRequest::Put {
                header,
                data,
                purpose,
            } => {
                let id = header.id;
                let digest = header.digest;
                let crcs = header.chunk_crcs.clone();
                let record = Record::new(
                    self.volume,
                    RecordBody::Shard(header),
                    data.len() as u64,
                    crcs,
                );
                let reserve_bytes = if purpose == Purpose::Repair && self.reader.contains(id) {
                    self.capacity.replacement_reserve_bytes()
                } else {
                    self.capacity.reserve_bytes(purpose)
                };
                if free_bytes.saturating_sub(align(record.span_bytes, SECTOR_BYTES)) < reserve_bytes
                {
                    if purpose == Purpose::Client {
                        self.capacity.record_client_rejection(*free_bytes);
                    }
                    results[op_index] = Some(Err(Error::Full {
                        volume: self.volume,
                        free_bytes: *free_bytes,
                        reserve_bytes,
                    }));
                    return;
                }
                let mut table = self.index.write();
                if table.is_in_flight(id) {
                    duplicates.push((op_index, id, digest));
                    return;
                }
                if table.find(id).is_some() {
                    drop(table);
                    // Either the shard became durable after `validate` checked, or the stored
                    // record is corrupt. In the second case, the new record supersedes it.
                    if !matches!(self.reader.already_stored(id, digest), Ok(None)) {
                        duplicates.push((op_index, id, digest));
                        return;
                    }
                    table = self.index.write();
                }
                table.begin_write(id);
                *free_bytes = free_bytes.saturating_sub(record.span_bytes);
                ready.push_back(PlannedRecord {
                    op_index,
                    record,
                    payload: data,
                    effect: IndexEffect::Store(id, digest),
                });
            }
            WriteRequest::Delete { ids, authority } => {
                let table = self.index.read();
                let tombstones = ids.iter().filter_map(|id| {
                    let location = table.find(*id)?;
                    Some(Tombstone {
                        id: *id,
                        sequence: location.sequence(),
                        offset: location.offset(),
                    })
                });
                let tombstones: Vec<Tombstone> = tombstones.collect();
                drop(table);
                if tombstones.is_empty() {
                    results[op_index] = Some(Ok(OpOutcome::Deleted(0)));
                }
                for part in tombstones.chunks(TOMBSTONES_MAX) {
                    ready.push_back(self.plan_tombstones(
                        op_index,
                        IndexEffect::Delete(part.to_vec()),
                        authority,
                        free_bytes,
                    ));
                }
            }
            WriteRequest::Copy { header, data, from } => {
                match self.plan_copy(op_index, header, data, from, free_bytes) {
                    Ok(Some(planned)) => ready.push_back(planned),
                    Ok(None) => results[op_index] = Some(Ok(OpOutcome::Deleted(0))),
                    Err(error) => results[op_index] = Some(Err(error)),
                }
            }
            WriteRequest::TombstoneSuperseded { tombstones } => {
                ready.push_back(self.plan_tombstones(
                    op_index,
                    IndexEffect::TombstoneSuperseded(tombstones),
                    LogIndex(0),
                    free_bytes,
                ));
            }
            WriteRequest::CopyTombstones {
                tombstones,
                authority,
                from,
            } => {
                ready.push_back(self.plan_tombstones(
                    op_index,
                    IndexEffect::CopyTombstones(tombstones, from),
                    authority,
                    free_bytes,
                ));
            }
        }
    }

    /// Plans the copy of a record. Returns `None` if the shard is no longer at `from` or is being
    /// rewritten.
    fn plan_copy(
        &self,
        op_index: usize,
        header: ShardHeader,
        data: Bytes,
        from: Location,
        free_bytes: &mut u64,
    ) -> Result<Option<PlannedRecord>, Error> {
        let id = header.id;
        let digest = header.digest;
        let crcs = header.chunk_crcs.clone();
        let record = Record::new(
            self.volume,
            RecordBody::Shard(header),
            data.len() as u64,
            crcs,
        );
        let mut table = self.index.write();
        if table.is_in_flight(id) || table.find(id) != Some(from) {
            return Ok(None);
        }
        let reserve_bytes = self.capacity.compaction_reserve_bytes();
        if free_bytes.saturating_sub(align(record.span_bytes, SECTOR_BYTES)) < reserve_bytes {
            return Err(Error::Full {
                volume: self.volume,
                free_bytes: *free_bytes,
                reserve_bytes,
            });
        }
        table.begin_write(id);
        *free_bytes = free_bytes.saturating_sub(record.span_bytes);
        Ok(Some(PlannedRecord {
            op_index,
            record,
            payload: data,
            effect: IndexEffect::Move(id, digest),
        }))
    }

    fn plan_tombstones(
        &self,
        op_index: usize,
        effect: IndexEffect,
        authority: LogIndex,
        free_bytes: &mut u64,
    ) -> PlannedRecord {
        let mut payload = Vec::new();
        let tombstones: &[Tombstone] = match &effect {
            IndexEffect::Delete(tombstones)
            | IndexEffect::TombstoneSuperseded(tombstones)
            | IndexEffect::CopyTombstones(tombstones, _) => tombstones,
            IndexEffect::Store(..) | IndexEffect::Move(..) | IndexEffect::Mark => &[],
        };
        tombstones
            .iter()
            .for_each(|tombstone| tombstone.encode(&mut payload));
        let crcs = chunk_crcs(&payload);
        let record = Record::new(
            self.volume,
            RecordBody::Tombstones { authority },
            payload.len() as u64,
            crcs,
        );
        *free_bytes = free_bytes.saturating_sub(record.span_bytes);
        PlannedRecord {
            op_index,
            record,
            payload: payload.into(),
            effect,
        }
    }

    /// Decides the results of duplicate puts by checking whether the other write has stored the
    /// shard.
    fn resolve_duplicates(&self, duplicates: DuplicatePuts, results: &mut OpResults) {
        if duplicates.is_empty() {
            return;
        }
        // The other writer took the sync lock before releasing the writer lock. Once this thread
        // has held both locks, that write has finished.
        let barrier = self
            .log
            .lock_clean_writer()
            .map(drop)
            .and_then(|()| self.log.lock_sync().map(drop));
        for (op_index, id, digest) in duplicates {
            let outcome = match &barrier {
                Err(error) => Err(error.clone()),
                Ok(()) => match self.reader.already_stored(id, digest) {
                    Ok(Some(durable)) => Ok(OpOutcome::Stored(durable)),
                    // The other write failed.
                    Ok(None) => Err(Error::Busy {
                        volume: self.volume,
                        waiting: 1,
                    }),
                    Err(error) => Err(error),
                },
            };
            results[op_index] = Some(outcome);
        }
    }

    /// Stamps the records of a batch and writes them in one call. The batch is not yet durable.
    fn write_batch(
        &self,
        writer: &mut WriterState,
        mut batch: Vec<PlannedRecord>,
    ) -> Result<Vec<PlannedRecord>, Error> {
        writer.newest_batch += 1;
        let mark = writer.pending_mark.take();
        let durable_batch = mark
            .as_ref()
            .map_or(self.log.durable_batch(), |mark| mark.confirmed_batch);
        let active = writer.active.as_mut().expect("reserve leaves a segment");
        let start = active.offset;
        let mut parts: Vec<Bytes> = Vec::with_capacity(3 * batch.len());
        let last = batch.len() - 1;
        for (position, planned) in batch.iter_mut().enumerate() {
            let record = &mut planned.record;
            if position == last {
                record.span_bytes =
                    align(active.offset + record.span_bytes, SECTOR_BYTES) - active.offset;
            }
            record.stamp.sequence = active.sequence;
            record.stamp.offset = active.offset;
            record.stamp.batch = writer.newest_batch;
            record.stamp.durable_batch = durable_batch;
            record.stamp.run_id = match (&planned.effect, &mark) {
                (IndexEffect::Mark, Some(mark)) => mark.previous_run_id,
                _ => self.run_id,
            };
            let header = record.encode();
            let padding = record.span_bytes - header.len() as u64 - record.payload_bytes;
            parts.push(header.into());
            parts.push(planned.payload.clone());
            parts.push(Bytes::from_static(&ZEROS).slice(..to_usize(padding)));
            active.offset += record.span_bytes;
        }
        let parts: Vec<&[u8]> = parts
            .iter()
            .map(|part| &part[..])
            .filter(|part| !part.is_empty())
            .collect();
        crash_point_before_write(&batch[last].effect);
        if let Err(error) = active
            .file
            .write_at(start, &parts)
            .map_err(|error| self.health.record_error("write a batch", error))
        {
            // Unless the volume is poisoned, the next batch starts at the same offset and includes
            // the pending mark.
            active.dirty_until = active.offset;
            active.offset = start;
            writer.pending_mark = mark;
            batch
                .iter()
                .for_each(|planned| self.clear_in_flight(planned));
            return Err(error);
        }
        Ok(batch)
    }

    /// Syncs a written batch, applies it to the index and sets the results, in that order.
    fn finish_batch(
        &self,
        sync_guard: MutexGuard<'_, ()>,
        file: &dyn DiskFile,
        batch_number: u64,
        batch: Vec<PlannedRecord>,
        results: &mut OpResults,
    ) -> Result<(), Error> {
        if let Some(last) = batch.last() {
            crash_point_before_sync(&last.effect);
        }
        file.sync_data()
            .map_err(|error| self.health.poison("sync a batch", error))?;
        let last = batch.last().map(|planned| planned.record.stamp);
        self.health
            .check_linked(&self.index, last.map(|last| last.sequence).as_slice())?;
        self.log.set_durable_batch(batch_number);
        let mut table = self.index.write();
        if let Some(segment) = last.and_then(|last| table.segments.get_mut(&last.sequence)) {
            segment.last_record = last;
        }
        for planned in batch {
            let stamp = planned.record.stamp;
            match planned.effect {
                IndexEffect::Mark => {
                    if let Some(segment) = table.segments.get_mut(&stamp.sequence) {
                        segment
                            .marks
                            .push(MetadataCopy::mark(&planned.record, &planned.payload));
                    }
                }
                IndexEffect::Store(id, digest) | IndexEffect::Move(id, digest) => {
                    let location =
                        Location::new(stamp.sequence, stamp.offset, planned.record.span_bytes)
                            .expect("segments and spans stay within the index's bounds");
                    table.insert(id, location);
                    table.end_write(id);
                    let durable = self.reader.acknowledgment(id, digest);
                    results[planned.op_index] = Some(Ok(OpOutcome::Stored(durable)));
                }
                IndexEffect::CopyTombstones(tombstones, from) => {
                    for Tombstone {
                        id,
                        sequence,
                        offset,
                    } in tombstones
                    {
                        table.apply_tombstone(id, sequence, offset, stamp.sequence);
                        table.release_invalidator(from, sequence);
                    }
                    results[planned.op_index] = Some(Ok(OpOutcome::Deleted(0)));
                }
                IndexEffect::Delete(tombstones) | IndexEffect::TombstoneSuperseded(tombstones) => {
                    let mut deleted = 0;
                    for Tombstone {
                        id,
                        sequence,
                        offset,
                    } in tombstones
                    {
                        deleted +=
                            u64::from(table.apply_tombstone(id, sequence, offset, stamp.sequence));
                    }
                    let previously_deleted = match results[planned.op_index] {
                        Some(Ok(OpOutcome::Deleted(count))) => count,
                        _ => 0,
                    };
                    results[planned.op_index] =
                        Some(Ok(OpOutcome::Deleted(previously_deleted + deleted)));
                }
            }
        }
        drop(table);
        drop(sync_guard);
        Ok(())
    }
}

/// Passes the crash point for a batch that is about to be written. `effect` belongs to the last
/// record. It represents the batch because, apart from marks, a batch contains either operations
/// from callers or one kind of internal write.
fn crash_point_before_write(effect: &IndexEffect) {
    match effect {
        // CRASH(volume.append.1): any part of the batch may be on disk, and none of it is
        // acknowledged. Recovery keeps the records whose checksums match, declares the others void
        // in its mark, and appends after them. If a put replaces a record that appeared corrupt, no
        // tombstone names that record yet, because the apparent corruption may have been a
        // misdirected read.
        IndexEffect::Store(..) | IndexEffect::Delete(_) | IndexEffect::Mark => {
            crash::point("volume.append.1")
        }
        // CRASH(volume.compact.1): some copies may be complete. Each is identical to its original,
        // for which no tombstone exists yet. Recovery uses the copy if it is complete, and the
        // original if the copy is void.
        IndexEffect::Move(..) => crash::point("volume.compact.1"),
        // CRASH(volume.compact.3): the copies are durable and supersede their originals by their
        // position in the log. If a tombstone is void, the next recovery lists its record as
        // superseded again.
        IndexEffect::TombstoneSuperseded(_) => crash::point("volume.compact.3"),
        // CRASH(volume.compact.5): a tombstone may exist twice, and both copies have the same
        // effect. The original remains until the copy is durable, because its segment is not freed
        // before then.
        IndexEffect::CopyTombstones(..) => crash::point("volume.compact.5"),
    }
}

/// Passes the crash point for a batch that has been written and is about to be synced.
fn crash_point_before_sync(effect: &IndexEffect) {
    match effect {
        // CRASH(volume.append.2): as for volume.append.1, each record is unacknowledged and either
        // complete or void.
        IndexEffect::Store(..) | IndexEffect::Delete(_) | IndexEffect::Mark => {
            crash::point("volume.append.2")
        }
        // CRASH(volume.compact.2): as for volume.compact.1. No tombstone for an original is written
        // before this sync has returned. If the tombstone were in the same batch as the copy, it
        // could survive while the copy is void, and the shard would be lost.
        IndexEffect::Move(..) => crash::point("volume.compact.2"),
        // CRASH(volume.compact.4): as for volume.compact.3, each record is either complete or void.
        IndexEffect::TombstoneSuperseded(_) => crash::point("volume.compact.4"),
        // CRASH(volume.compact.6): as for volume.compact.5, each record is either complete or void.
        // The old segment is freed only after this sync.
        IndexEffect::CopyTombstones(..) => crash::point("volume.compact.6"),
    }
}

fn fail_ops(op_indexes: impl Iterator<Item = usize>, error: &Error, results: &mut OpResults) {
    for op_index in op_indexes {
        results[op_index] = Some(Err(error.clone()));
    }
}

/// Builds the next batch from the pending mark, if any, and as many records of `ready` as fit into
/// the active segment and the batch size limit.
fn take_batch(
    writer: &mut WriterState,
    ready: &mut VecDeque<PlannedRecord>,
    volume: VolumeId,
    run_id: u64,
) -> Vec<PlannedRecord> {
    let active = writer.active.as_ref().expect("reserve leaves a segment");
    let available_bytes = active.len - active.offset - SECTOR_BYTES;
    let mut batch_bytes = writer.mark_bytes();
    let mut batch = Vec::new();
    if let Some(mark) = &writer.pending_mark {
        let payload = Bytes::from(encode_voids(&mark.voids));
        let body = RecordBody::Mark {
            next_run_id: run_id,
        };
        let mut record = Record::new(volume, body, payload.len() as u64, chunk_crcs(&payload));
        record.span_bytes = align(record.span_bytes, SECTOR_BYTES);
        for _ in 0..2 {
            let record = record.clone();
            let payload = payload.clone();
            batch.push(PlannedRecord {
                op_index: usize::MAX,
                record,
                payload,
                effect: IndexEffect::Mark,
            });
        }
    }
    let mark_count = batch.len();
    while let Some(next) = ready.front() {
        let bytes_with_next = batch_bytes + next.record.span_bytes;
        if align(bytes_with_next, SECTOR_BYTES) > available_bytes
            || (batch.len() > mark_count && bytes_with_next > BATCH_BYTES_MAX)
        {
            break;
        }
        batch_bytes = bytes_with_next;
        batch.extend(ready.pop_front());
    }
    batch
}
