//! The excerpt section of a write: the excerpt groups, and the trailer that locates them.
//!
//! ```text
//! trailer  entry ‖ … ‖ entry ‖ footer
//! entry    extent offset of the group's first member (8) ‖ stored length (4) ‖ content length (4)
//! footer   group count (4) ‖ format version (4) ‖ "PVLTPACK"
//! ```
//!
//! Integers are big-endian. The groups fill the space before the trailer.

use std::ops::Range;

use bytes::{Buf, BufMut};

use crate::pack_format::{
    error::Error,
    excerpt::{EXCERPT_BYTES_MAX, ExcerptGroup, Piece, encode_excerpt},
    zstandard,
};

/// The version of the format that this module reads and writes.
pub const FORMAT_VERSION: u32 = 2;
const MAGIC: &[u8] = b"PVLTPACK";
const ENTRY_BYTES: usize = 16;
const FOOTER_BYTES: usize = 16;
/// The maximum number of groups. It lets a reader fetch any trailer with one small read.
const GROUPS_MAX: usize = 1024;
/// The length of the first read of a section.
const TAIL_BYTES: u64 = 256 << 10;
/// The uncompressed size that a group exceeds only if it consists of a single excerpt.
const GROUP_TARGET_BYTES: usize = 256 << 10;
/// The maximum stored size of a group. Zstandard expands incompressible input by less than 1%.
const GROUP_STORED_BYTES_MAX: u64 = 17 << 20;
/// The maximum size of the excerpts that a writer buffers. The section must fit in one stripe.
const BUFFERED_BYTES_MAX: usize = 15 << 20;

/// Collects the excerpts of a pack's members, and encodes the excerpt section and the trailer.
#[derive(Default)]
pub struct ExcerptWriter {
    /// The compressed groups.
    section: Vec<u8>,
    /// The trailer entries of the groups in `section`.
    entries: Vec<u8>,
    /// The excerpts of the group that has not been compressed yet.
    open_group: Vec<u8>,
    /// The extent offset of the first member in `open_group`.
    first_extent_offset: u64,
    last_extent_offset: Option<u64>,
}

impl ExcerptWriter {
    /// Adds the excerpt of the member whose extent starts at `extent_offset`.
    ///
    /// Returns `false`, and omits the excerpt, if it is empty or would exceed a size limit, or if the
    /// members or the pieces are not in ascending order. The pack is valid in either case.
    pub fn add(&mut self, extent_offset: u64, pieces: &[Piece]) -> bool {
        if pieces.is_empty() || self.last_extent_offset >= Some(extent_offset) {
            return false;
        }
        let Some(excerpt) = encode_excerpt(extent_offset, pieces) else {
            return false;
        };
        if self.open_group.len() + excerpt.len() > GROUP_TARGET_BYTES {
            self.close_group();
        }
        let buffered_bytes = self.section.len() + self.open_group.len() + excerpt.len();
        if buffered_bytes > BUFFERED_BYTES_MAX || self.group_count() == GROUPS_MAX {
            return false;
        }
        if self.open_group.is_empty() {
            self.first_extent_offset = extent_offset;
        }
        self.open_group.extend_from_slice(&excerpt);
        self.last_extent_offset = Some(extent_offset);
        true
    }

    /// Returns the plaintext of the excerpt section.
    pub fn finish(mut self) -> Vec<u8> {
        self.close_group();
        let group_count = self.group_count();
        let mut output = self.section;
        output.extend_from_slice(&self.entries);
        output.put_u32(to_u32(group_count));
        output.put_u32(FORMAT_VERSION);
        output.extend_from_slice(MAGIC);
        output
    }

    fn group_count(&self) -> usize {
        self.entries.len() / ENTRY_BYTES
    }

    fn close_group(&mut self) {
        if self.open_group.is_empty() {
            return;
        }
        let start = self.section.len();
        zstandard::compress(&self.open_group, &mut self.section);
        self.entries.put_u64(self.first_extent_offset);
        self.entries.put_u32(to_u32(self.section.len() - start));
        self.entries.put_u32(to_u32(self.open_group.len()));
        self.open_group.clear();
    }
}

/// The validated trailer of a pack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trailer {
    groups: Vec<ExcerptGroup>,
}

impl Trailer {
    /// Returns a range that contains the trailer of any section with `section_bytes` of plaintext.
    /// It usually also contains all groups, which saves a round trip.
    pub fn tail_range(section_bytes: u64) -> Range<u64> {
        section_bytes.saturating_sub(TAIL_BYTES)..section_bytes
    }

    /// Parses the trailer at the end of `tail`, which is a suffix of the section's plaintext.
    ///
    /// # Errors
    ///
    /// Returns [`Error::UnsupportedVersion`] or [`Error::InvalidTrailer`].
    pub fn parse(tail: &[u8], section_bytes: u64) -> Result<Self, Error> {
        let (preceding, footer) = tail
            .split_last_chunk::<FOOTER_BYTES>()
            .ok_or(Error::InvalidTrailer)?;
        let mut footer = footer.strip_suffix(MAGIC).ok_or(Error::InvalidTrailer)?;
        let group_count = footer.get_u32() as usize;
        let version = footer.get_u32();
        if version != FORMAT_VERSION {
            return Err(Error::UnsupportedVersion { version });
        }
        if group_count > GROUPS_MAX.min(preceding.len() / ENTRY_BYTES) {
            return Err(Error::InvalidTrailer);
        }
        let entries = &preceding[preceding.len() - group_count * ENTRY_BYTES..];
        let groups = parse_entries(entries).ok_or(Error::InvalidTrailer)?;
        let groups_end = groups.last().map_or(0, |group| group.stored.end);
        let trailer_bytes = (entries.len() + FOOTER_BYTES) as u64;
        if groups_end.checked_add(trailer_bytes) != Some(section_bytes) {
            return Err(Error::InvalidTrailer);
        }
        Ok(Self { groups })
    }

    /// Returns the excerpt groups in order. Each starts where the previous one ends.
    pub fn groups(&self) -> &[ExcerptGroup] {
        &self.groups
    }

    /// Returns the only group that can contain the excerpt of the member at `extent_offset`.
    pub fn group_of(&self, extent_offset: u64) -> Option<&ExcerptGroup> {
        let index = self
            .groups
            .partition_point(|group| group.extent_offsets.end <= extent_offset);
        let group = self.groups.get(index)?;
        (group.extent_offsets.start <= extent_offset).then_some(group)
    }
}

fn parse_entries(entries: &[u8]) -> Option<Vec<ExcerptGroup>> {
    let mut groups: Vec<ExcerptGroup> = Vec::new();
    let mut start = 0_u64;
    for entry in entries.as_chunks::<ENTRY_BYTES>().0 {
        let mut entry = entry.as_slice();
        let first_extent_offset = entry.get_u64();
        let stored_bytes = u64::from(entry.get_u32());
        let content_bytes = entry.get_u32() as usize;
        if !(1..=GROUP_STORED_BYTES_MAX).contains(&stored_bytes)
            || !(1..=EXCERPT_BYTES_MAX).contains(&content_bytes)
        {
            return None;
        }
        if let Some(previous) = groups.last_mut() {
            previous.extent_offsets.end = first_extent_offset;
        }
        let end = start.checked_add(stored_bytes)?;
        groups.push(ExcerptGroup {
            stored: start..end,
            extent_offsets: first_extent_offset..u64::MAX,
            content_bytes,
        });
        start = end;
    }
    let is_ascending = groups.iter().all(|group| !group.extent_offsets.is_empty());
    is_ascending.then_some(groups)
}

fn to_u32(value: usize) -> u32 {
    u32::try_from(value).expect("the limits of the excerpt section fit in 32 bits")
}
