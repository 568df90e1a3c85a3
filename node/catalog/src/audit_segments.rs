//! The storage of audit records in segments, which are runs of consecutive records.
//!
//! Neighboring records repeat most of their text, so a closed segment is stored as one compressed
//! row. The records of the last segment, which is open, are in a ring of [`BLOCK_RECORDS`] rows.
//! These rows are overwritten instead of deleted, so they leave no tombstones.
//!
//! # Invariants
//!
//! - A row of the ring is overwritten only after the segment of its record has closed. A reader
//!   that tries the ring first therefore finds every record, even if its view changes meanwhile.
//! - Compressed rows are outside the state digest, because their bytes depend on the version of
//!   Zstandard. The digest covers each record when it enters the ring, and the segment boundaries.

use std::{collections::BTreeSet, ops::Range};

use pacsvault_model::{
    audit::Record,
    catalog::{Error, View},
    wire::{encode_framed, v1},
};

use crate::{
    audit_index::{self, BLOCK_RECORDS},
    overlay::Overlay,
    tables::{Table, read_message},
};

/// A segment closes at the end of a block of the index, or when its records reach this total size.
const SEGMENT_BYTES: usize = 1 << 20;
/// Higher levels gain nothing, because what remains is mostly digests and random IDs.
const COMPRESSION_LEVEL: i32 = 1;
/// Ends each line in a segment. Unlike a newline, it cannot occur in valid JSON.
const TERMINATOR: char = '\0';

/// The segment to which records are appended.
#[derive(Default)]
pub(crate) struct OpenSegment {
    first: u64,
    text: String,
    /// The index rows that the records of this segment have written.
    index_keys: BTreeSet<Vec<u8>>,
}

impl OpenSegment {
    pub fn load(view: &dyn View) -> Result<Self, Error> {
        Self::replay(&mut Overlay::new(view), open_range(view)?)
    }

    /// Discards the records from number `size` on, and reopens the segment that contained the first
    /// of them. The caller must append at least as many records in the same command.
    pub fn truncate(&mut self, overlay: &mut Overlay<'_>, size: u64) -> Result<(), Error> {
        let first = if size < self.first {
            find_closed(overlay, size)?.0
        } else {
            self.first
        };
        let discarded = overlay.scan(&segment_key(first), &segment_key(self.first), usize::MAX)?;
        *self = Self::replay(overlay, first..size)?;
        for (key, _) in discarded {
            overlay.delete_outside_digest(key);
        }
        Ok(())
    }

    /// Stores and indexes `line`, the serialized form of the next `record`.
    pub fn push(&mut self, overlay: &mut Overlay<'_>, record: &Record, line: &str) {
        let row = [&record.number.to_be_bytes(), line.as_bytes()].concat();
        overlay.put(ring_key(record.number), row);
        for key in audit_index::keys(record) {
            if self.index_keys.insert(key.clone()) {
                overlay.put(key, Vec::new());
            }
        }
        self.text.push_str(line);
        self.text.push(TERMINATOR);
        let end = record.number + 1;
        if end.is_multiple_of(BLOCK_RECORDS) || self.text.len() >= SEGMENT_BYTES {
            let compressed = zstd::bulk::compress(self.text.as_bytes(), COMPRESSION_LEVEL)
                .expect("compression in memory accepts any input");
            overlay.put_outside_digest(segment_key(self.first), compressed);
            *self = Self::starting_at(end);
        }
        let first = self.first;
        let range = encode_framed(&v1::OpenAuditSegmentRecord { first, end });
        overlay.put(Table::AuditRing.key(&[]), range);
    }

    fn starting_at(first: u64) -> Self {
        Self {
            first,
            ..Self::default()
        }
    }

    /// Returns an open segment that consists of the stored records in `range`.
    fn replay(overlay: &mut Overlay<'_>, range: Range<u64>) -> Result<Self, Error> {
        let mut segment = Self::starting_at(range.start);
        let mut reader = Reader::new(overlay);
        let lines: Result<Vec<_>, _> = range.map(|number| reader.line(number)).collect();
        for line in lines? {
            segment.push(overlay, &parse_line(&line)?, &line);
        }
        Ok(segment)
    }
}

/// Reads audit records by number. It caches the segment that it decompressed last.
pub struct Reader<'a> {
    pub(crate) view: &'a dyn View,
    cached_first: u64,
    cached_lines: Vec<String>,
}

impl<'a> Reader<'a> {
    /// Creates a reader with an empty cache.
    pub fn new(view: &'a dyn View) -> Self {
        Self {
            view,
            cached_first: 0,
            cached_lines: Vec::new(),
        }
    }

    pub(crate) fn record(&mut self, number: u64) -> Result<Record, Error> {
        parse_line(&self.line(number)?)
    }

    /// Returns the line of JSON of a record.
    pub(crate) fn line(&mut self, number: u64) -> Result<String, Error> {
        if let Some(line) = self.cached(number) {
            return Ok(line);
        }
        let row = self.view.get(&ring_key(number))?.unwrap_or_default();
        if let Some(line) = row.strip_prefix(&number.to_be_bytes()) {
            return String::from_utf8(line.to_vec()).map_err(unreadable);
        }
        let (first, compressed) = find_closed(self.view, number)?;
        let bytes = zstd::decode_all(compressed.as_slice()).map_err(unreadable)?;
        let text = String::from_utf8(bytes).map_err(unreadable)?;
        self.cached_first = first;
        self.cached_lines = Vec::from_iter(text.split_terminator(TERMINATOR).map(str::to_owned));
        self.cached(number).ok_or_else(missing)
    }

    fn cached(&self, number: u64) -> Option<String> {
        let position = usize::try_from(number.checked_sub(self.cached_first)?).ok()?;
        self.cached_lines.get(position).cloned()
    }
}

/// Returns the numbers of the records in the open segment. The range ends at the size of the log.
pub(crate) fn open_range(view: &dyn View) -> Result<Range<u64>, Error> {
    let open: v1::OpenAuditSegmentRecord =
        read_message(view, &Table::AuditRing.key(&[]))?.unwrap_or_default();
    Ok(open.first..open.end)
}

pub(crate) fn parse_line(line: &str) -> Result<Record, Error> {
    serde_json::from_str(line).map_err(unreadable)
}

pub(crate) fn missing() -> Error {
    Error::Inconsistent("part of the audit log is missing".to_owned())
}

fn unreadable(error: impl ToString) -> Error {
    Error::Unreadable {
        record_kind: "audit record",
        reason: error.to_string(),
    }
}

/// Returns the first record number and the content of the closed segment that contains `number`.
fn find_closed(view: &dyn View, number: u64) -> Result<(u64, Vec<u8>), Error> {
    let from = segment_key(number - number % BLOCK_RECORDS);
    let (key, compressed) = view
        .last(&from, &segment_key(number + 1))?
        .ok_or_else(missing)?;
    let first = key.last_chunk().ok_or_else(missing)?;
    Ok((u64::from_be_bytes(*first), compressed))
}

fn ring_key(number: u64) -> Vec<u8> {
    Table::AuditRing.key(&[&(number % BLOCK_RECORDS).to_be_bytes()])
}

fn segment_key(first: u64) -> Vec<u8> {
    Table::AuditSegment.key(&[&first.to_be_bytes()])
}
