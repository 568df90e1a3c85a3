//! In-memory copies of segment headers and marks, against which the copies on disk are verified.
//!
//! A *mark* is the record with which a new run continues the log. See the `format` module.

use std::sync::Arc;

use pacsvault_ports::disk::DiskFile;

use crate::format::{Record, SECTOR_BYTES, to_usize};

/// The expected contents of one on-disk copy of a segment header or a mark.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MetadataCopy {
    pub(crate) offset: u64,
    pub(crate) bytes: Arc<[u8]>,
    pub(crate) kind: MetadataKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MetadataKind {
    Header,
    Mark,
}

impl MetadataCopy {
    /// Builds the copy of a mark as it is stored in its segment, padded to entire sectors.
    pub(crate) fn mark(record: &Record, payload: &[u8]) -> Self {
        let mut bytes = record.encode();
        bytes.extend_from_slice(payload);
        bytes.resize(bytes.len().next_multiple_of(to_usize(SECTOR_BYTES)), 0);
        Self {
            offset: record.stamp.offset,
            bytes: bytes.into(),
            kind: MetadataKind::Mark,
        }
    }

    /// Appends the offset, length and contents in the format that checkpoints use for marks.
    pub(crate) fn encode(&self, bytes: &mut Vec<u8>) {
        bytes.extend(self.offset.to_le_bytes());
        bytes.extend(
            u32::try_from(self.bytes.len())
                .expect("marks are far below 4 GiB")
                .to_le_bytes(),
        );
        bytes.extend_from_slice(&self.bytes);
    }

    /// Decodes a mark from the start of `bytes` and advances the slice.
    pub(crate) fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let (offset, rest) = bytes.split_first_chunk()?;
        let (len, rest) = rest.split_first_chunk()?;
        let (mark, rest) = rest.split_at_checked(to_usize(u32::from_le_bytes(*len).into()))?;
        *bytes = rest;
        Some(Self {
            offset: u64::from_le_bytes(*offset),
            bytes: mark.into(),
            kind: MetadataKind::Mark,
        })
    }

    /// Returns true if the device still has the expected contents.
    pub(crate) fn is_intact(&self, file: &dyn DiskFile) -> bool {
        let mut bytes = vec![0; self.bytes.len()];
        file.read_at_uncached(self.offset, &mut bytes).is_ok() && *bytes == *self.bytes
    }
}
