//! Iterates over the records of one segment and skips corrupt ranges. Recovery and compaction use
//! it.
//!
//! # Invariants
//!
//! - The cursor yields only records that name this volume, segment and offset, and that carry the
//!   identifier of the run that was writing at that point in the log. Client data that imitates a
//!   record cannot contain that identifier, and a record from an earlier use of the file names
//!   another segment.
//! - If no valid record starts at an offset, the cursor searches for the next one. A corrupt header
//!   therefore does not hide the records after it, and an unreadable sector affects only its own
//!   contents.

use std::{io, sync::Arc};

use pacsvault_model::ids::VolumeId;
use pacsvault_ports::disk::DiskFile;

use crate::{
    format::{
        HEADER_BYTES_MAX, RECORD_ALIGN, RECORD_MAGIC, RECORDS_START, Record, RecordBody,
        RecordStamp, SECTOR_BYTES, SegmentHeader, align, to_usize,
    },
    io_error::IoErrorCause,
};

/// The size of each read while searching for the next record.
const SEARCH_READ_BYTES: u64 = 256 << 10;
/// The size of each read while records are short, because one large read costs less than many small
/// ones.
const WINDOW_BYTES: u64 = 1 << 20;
/// The maximum span of a short record. A window then contains at least 32 headers.
const SHORT_RECORD_BYTES_MAX: u64 = WINDOW_BYTES / 32;

/// A position in a segment, from which the following records can be read.
pub(crate) struct RecordCursor {
    volume: VolumeId,
    sequence: u64,
    file: Arc<dyn DiskFile>,
    len: u64,
    /// The maximum number of bytes to search after a gap, or `None` to search to the end of the
    /// segment.
    search_bytes_max: Option<u64>,
    /// The run that was writing at this position of the log.
    pub(crate) run_id: u64,
    /// The batch of the last record that the cursor returned.
    batch: u64,
    offset: u64,
    /// The start of the current *gap*, a range in which no valid record begins. It is set only
    /// during a search.
    gap_start: Option<u64>,
    /// Buffered contents of the file, starting at `window_offset`.
    window: Vec<u8>,
    window_offset: u64,
    records_are_short: bool,
    /// The offset at which the next batch can be written: the first sector boundary at or after the
    /// end of the last record, or the end of the file after an end record.
    pub(crate) tail_offset: u64,
    /// Whether all reads have succeeded.
    pub(crate) is_readable: bool,
    /// The number of gaps that are followed by a record other than a mark. A gap before a mark is
    /// not counted, because it can be the torn tail of the previous run.
    pub(crate) corrupt_ranges: u64,
    /// The number of bytes that have been read.
    pub(crate) read_bytes: u64,
    /// The error of a read that failed because of a resource shortage. The range that the cursor
    /// skipped as a result may contain intact records.
    pub(crate) shortage_error: Option<io::Error>,
    is_finished: bool,
}

impl RecordCursor {
    /// Creates a cursor at the first record of a segment, and returns it with the newest batch that
    /// was durable when the segment was started.
    ///
    /// The run ID comes from either copy of the segment header or, failing that, from the first
    /// record, in which case the batch is 0. If none of the three is valid, the batch is `None` and
    /// the caller must not read records.
    pub(crate) fn open(
        volume: VolumeId,
        sequence: u64,
        file: Arc<dyn DiskFile>,
        len: u64,
    ) -> (Self, Option<u64>) {
        let mut cursor = Self {
            volume,
            sequence,
            file,
            len,
            search_bytes_max: None,
            run_id: 0,
            batch: 0,
            offset: RECORDS_START,
            gap_start: None,
            window: Vec::new(),
            window_offset: 0,
            records_are_short: true,
            tail_offset: RECORDS_START,
            is_readable: true,
            corrupt_ranges: 0,
            read_bytes: 0,
            shortage_error: None,
            is_finished: false,
        };
        for copy in 0..2 {
            let mut bytes = vec![0; to_usize(SECTOR_BYTES)];
            if cursor.read(copy * SECTOR_BYTES, &mut bytes).is_err() {
                continue;
            }
            if let Ok(header) = SegmentHeader::decode(&bytes)
                && header.volume == volume
                && header.sequence == sequence
            {
                cursor.run_id = header.run_id;
                return (cursor, Some(header.durable_batch));
            }
        }
        let first = cursor.record_at(RECORDS_START).ok().flatten();
        cursor.run_id = first.as_ref().map_or(0, |first| first.stamp.run_id);
        (cursor, first.map(|_| 0))
    }

    /// Positions the cursor after the record `last`. Returns false if that record is no longer in
    /// the segment.
    pub(crate) fn resume_after(&mut self, last: &RecordStamp) -> bool {
        self.records_are_short = false;
        let is_present = self
            .record_at(last.offset)
            .is_ok_and(|record| record.is_some_and(|record| record.stamp == *last));
        if is_present {
            self.run_id = last.run_id;
            self.batch = last.batch;
            self.offset = last.offset;
            self.next_record();
        }
        is_present
    }

    /// Limits the search after a gap to `bytes`. The limit does not apply once a read has failed.
    pub(crate) fn limit_search(&mut self, bytes: u64) {
        self.search_bytes_max = Some(bytes);
    }

    pub(crate) fn file(&self) -> &Arc<dyn DiskFile> {
        &self.file
    }

    /// Returns the next record. The iteration stops after an end record.
    pub(crate) fn next_record(&mut self) -> Option<Record> {
        while !self.is_finished {
            let record = match self.record_at(self.offset) {
                Ok(record) => {
                    record.filter(|record| continues_log(record, self.run_id, self.batch))
                }
                Err(_) => {
                    self.is_readable = false;
                    None
                }
            };
            let Some(record) = record else {
                let start = *self.gap_start.get_or_insert(self.offset);
                let limit = match self.search_bytes_max {
                    Some(bytes_max) if self.is_readable => self.len.min(start + bytes_max),
                    Some(_) | None => self.len,
                };
                match self.search(self.offset + RECORD_ALIGN, limit) {
                    Some(next) => self.offset = next,
                    None => self.is_finished = true,
                }
                continue;
            };
            if self.gap_start.take().is_some() && !matches!(record.body, RecordBody::Mark { .. }) {
                self.corrupt_ranges += 1;
            }
            self.batch = record.stamp.batch;
            self.offset += record.span_bytes;
            self.records_are_short = record.span_bytes <= SHORT_RECORD_BYTES_MAX;
            self.tail_offset = align(self.offset, SECTOR_BYTES);
            match record.body {
                // The rest of the segment must not be used, because the writer has moved on to the
                // next segment or was about to.
                RecordBody::End => {
                    self.tail_offset = self.len;
                    self.is_finished = true;
                }
                RecordBody::Mark { next_run_id } => self.run_id = next_run_id,
                RecordBody::Shard(_) | RecordBody::Tombstones { .. } => {}
            }
            return Some(record);
        }
        None
    }

    /// Returns the record at `offset`, if a record of this volume and segment starts there.
    fn record_at(&mut self, offset: u64) -> io::Result<Option<Record>> {
        if offset + RECORD_ALIGN > self.len {
            return Ok(None);
        }
        let needed_bytes = align(HEADER_BYTES_MAX as u64, RECORD_ALIGN).min(self.len - offset);
        let Err(read_error) = self.fill_window(offset, needed_bytes) else {
            return Ok(self.record_in_window(offset, needed_bytes));
        };
        // Most headers are shorter than the maximum, so this header may end before the unreadable
        // sector. Retry with fewer sectors, because a header can span several.
        let first_sector = offset / SECTOR_BYTES;
        let last_sector = (offset + needed_bytes - 1) / SECTOR_BYTES;
        for sector in (first_sector..last_sector).rev() {
            self.is_readable = false;
            let len = (sector + 1) * SECTOR_BYTES - offset;
            if self.read_window(offset, len).is_ok() {
                return self
                    .record_in_window(offset, len)
                    .map(Some)
                    .ok_or(read_error);
            }
        }
        Err(read_error)
    }

    /// Decodes a record header from the `len` buffered bytes at file offset `offset`, and checks
    /// that the record belongs there.
    fn record_in_window(&self, offset: u64, len: u64) -> Option<Record> {
        let start = to_usize(offset - self.window_offset);
        let bytes = &self.window[start..start + to_usize(len)];
        Record::decode(bytes).ok().filter(|record| {
            let stamp = record.stamp;
            let location_matches = stamp.volume == self.volume
                && stamp.sequence == self.sequence
                && stamp.offset == offset;
            location_matches
                && offset
                    .checked_add(record.span_bytes)
                    .is_some_and(|end| end <= self.len)
        })
    }

    /// Ensures that the window contains `needed_bytes` bytes from `offset`.
    fn fill_window(&mut self, offset: u64, needed_bytes: u64) -> io::Result<()> {
        if offset >= self.window_offset
            && offset + needed_bytes <= self.window_offset + self.window.len() as u64
        {
            return Ok(());
        }
        if self.records_are_short
            && self
                .read_window(offset, WINDOW_BYTES.min(self.len - offset))
                .is_ok()
        {
            return Ok(());
        }
        self.read_window(offset, needed_bytes)
    }

    fn read_window(&mut self, offset: u64, len: u64) -> io::Result<()> {
        let mut window = std::mem::take(&mut self.window);
        window.resize(to_usize(len), 0);
        self.read(offset, &mut window)?;
        self.window = window;
        self.window_offset = offset;
        Ok(())
    }

    fn read(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.read_bytes += buffer.len() as u64;
        let read = self.file.read_at(offset, buffer);
        match read {
            Err(error) if matches!(IoErrorCause::classify(&error), IoErrorCause::Shortage(_)) => {
                let kind = error.kind();
                self.shortage_error = Some(error);
                Err(kind.into())
            }
            read => read,
        }
    }

    /// Returns the first aligned offset in `from..limit` that starts with the record magic number.
    fn search(&mut self, from: u64, limit: u64) -> Option<u64> {
        let mut position = from;
        let mut buffer = Vec::new();
        let mut step_bytes = SEARCH_READ_BYTES;
        while position + RECORD_ALIGN <= limit {
            // Each read ends on a multiple of the step size. After an error the step is one sector,
            // so only bad sectors are skipped.
            let end = ((position / step_bytes + 1) * step_bytes).min(limit);
            buffer.resize(to_usize(end - position), 0);
            if self.read(position, &mut buffer).is_err() {
                self.is_readable = false;
                if step_bytes > SECTOR_BYTES {
                    step_bytes = SECTOR_BYTES;
                } else {
                    position = end;
                }
                continue;
            }
            let unit = to_usize(RECORD_ALIGN);
            let found = buffer
                .chunks(unit)
                .position(|block| block.starts_with(RECORD_MAGIC));
            if let Some(found) = found {
                return Some(position + found as u64 * RECORD_ALIGN);
            }
            position = end;
        }
        None
    }
}

/// Returns true if `record` continues the log. Its batch must not be older than `batch`, and it
/// must carry the current run ID or be the second copy of the mark that started this run.
fn continues_log(record: &Record, run_id: u64, batch: u64) -> bool {
    let run_matches = match record.body {
        RecordBody::Mark { next_run_id } => record.stamp.run_id == run_id || next_run_id == run_id,
        RecordBody::Shard(_) | RecordBody::Tombstones { .. } | RecordBody::End => {
            record.stamp.run_id == run_id
        }
    };
    run_matches && record.stamp.batch >= batch
}

/// Reads the payload of a record. Returns `None` if it is unreadable or does not match its
/// checksums.
///
/// # Errors
///
/// Fails if a resource shortage prevents the read, in which case the state of the payload is
/// unknown.
pub(crate) fn read_payload(file: &dyn DiskFile, record: &Record) -> io::Result<Option<Vec<u8>>> {
    let mut payload = vec![0; to_usize(record.payload_bytes)];
    match file.read_at(
        record.stamp.offset + record.header_bytes as u64,
        &mut payload,
    ) {
        Err(error) if matches!(IoErrorCause::classify(&error), IoErrorCause::Shortage(_)) => {
            return Err(error);
        }
        Err(_) => return Ok(None),
        Ok(()) => {}
    }
    let is_intact =
        pacsvault_model::checksum::verify_chunks(&payload, 0, &record.chunk_crcs).is_ok();
    Ok(is_intact.then_some(payload))
}
