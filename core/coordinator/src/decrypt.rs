//! Decrypts fetched data one frame at a time.
//!
//! # Invariants
//!
//! - The caller supplies bytes in stored order, starting at a frame boundary.
//! - No plaintext is returned from a frame until the entire frame has arrived and has been
//!   authenticated for its position.

use std::{collections::VecDeque, ops::Range, sync::Arc};

use bytes::Bytes;
use pacsvault_keys::{Error, ExtentKey, Keyring, SectionKey};
use pacsvault_model::{
    catalog::{CommitRecord, Section},
    encryption::{FRAME_BYTES, TAG_BYTES},
    ids::StripeIndex,
};

use crate::memory::to_usize;

/// The plaintext size of a full frame.
pub const FRAME_CONTENT_BYTES: u64 = FRAME_BYTES - TAG_BYTES;

/// The location and the key of an extent, or of the excerpts of a write.
#[derive(Clone)]
pub struct Encrypted {
    key: ExtentKey,
    pub sections: Arc<[Section]>,
}

impl Encrypted {
    /// Describes the extent of a version, after authenticating it.
    pub fn extent(keyring: &Keyring, commit: &CommitRecord) -> Result<Self, Error> {
        Ok(Self {
            key: keyring.extent_key(commit)?,
            sections: commit.extent_sections().into(),
        })
    }

    /// Describes the excerpts of the write that stores a version, if it has any.
    pub fn excerpts(keyring: &Keyring, commit: &CommitRecord) -> Result<Option<Self>, Error> {
        let key = keyring.unwrap_content_key(&commit.key, &commit.encryption)?;
        Ok(commit.excerpt_section().map(|section| Self {
            key: key.excerpt_key(&section.salt),
            sections: [section].into(),
        }))
    }

    pub fn plaintext_bytes(&self) -> u64 {
        self.sections.last().map_or(0, |last| last.plaintext.end)
    }
}

/// A streaming decryptor.
pub struct Decryptor {
    source: Encrypted,
    /// The position of the current section.
    section: usize,
    /// The key of that section, derived on first use.
    section_key: Option<SectionKey>,
    /// The offset of the next input byte within the stored section.
    offset: u64,
    /// The bytes received so far of an incomplete frame.
    partial_frame: Vec<u8>,
    /// The number of plaintext bytes that remain to be discarded before the requested range.
    skip_bytes: usize,
}

/// Maps a plaintext range of a section to the range of the frames that contain it. `stored_bytes` is
/// the stored size of the section.
fn frame_range(content: Range<u64>, stored_bytes: u64) -> Range<u64> {
    let frame_end = content.end.div_ceil(FRAME_CONTENT_BYTES) * FRAME_BYTES;
    content.start / FRAME_CONTENT_BYTES * FRAME_BYTES..frame_end.min(stored_bytes)
}

impl Decryptor {
    pub fn new(source: Encrypted) -> Self {
        Self {
            source,
            section: 0,
            section_key: None,
            offset: 0,
            partial_frame: Vec::new(),
            skip_bytes: 0,
        }
    }

    /// Positions the decryptor at the start of the plaintext range `wanted`, and returns the ranges of
    /// the stripes that must be its input.
    pub fn seek(&mut self, wanted: Range<u64>) -> VecDeque<(StripeIndex, Range<u64>)> {
        let mut ranges = VecDeque::new();
        for (position, section) in self.source.sections.iter().enumerate() {
            let Section {
                stored, plaintext, ..
            } = section;
            let from = wanted.start.max(plaintext.start);
            let to = wanted.end.min(plaintext.end);
            if from >= to {
                continue;
            }
            let content = from - plaintext.start..to - plaintext.start;
            let frames = frame_range(content.clone(), section.stored_bytes());
            if ranges.is_empty() {
                self.section = position;
                self.section_key = None;
                self.offset = frames.start;
                self.skip_bytes = to_usize(content.start % FRAME_CONTENT_BYTES);
                self.partial_frame.clear();
            }
            let range = stored.start + frames.start..stored.start + frames.end;
            ranges.push_back((section.stripe, range));
        }
        ranges
    }

    /// Consumes `bytes` and returns the plaintext of all frames that they complete, which may be
    /// none.
    ///
    /// # Errors
    ///
    /// Returns [`Error::DecryptionFailed`] if a frame fails authentication or the input extends
    /// past the last section.
    pub fn decrypt(&mut self, mut bytes: Bytes) -> Result<Vec<u8>, Error> {
        let mut content = Vec::with_capacity(bytes.len() + self.partial_frame.len());
        let Encrypted { key, sections } = &self.source;
        while !bytes.is_empty() {
            let section = sections.get(self.section).ok_or(Error::DecryptionFailed)?;
            let stored_bytes = section.stored_bytes();
            let frame_index = self.offset / FRAME_BYTES;
            let frame_end = ((frame_index + 1) * FRAME_BYTES).min(stored_bytes);
            let needed_bytes = to_usize(frame_end - self.offset);
            let part = bytes.split_to(needed_bytes.min(bytes.len()));
            self.offset += part.len() as u64;
            if part.len() < needed_bytes {
                self.partial_frame.extend_from_slice(&part);
                break;
            }
            let section_key = self
                .section_key
                .get_or_insert_with(|| key.section_key(&section.salt, section.plaintext.start));
            let ends_section = frame_end == stored_bytes;
            let is_last = ends_section && section.is_last;
            let frame_index = u32::try_from(frame_index).map_err(|_| Error::DecryptionFailed)?;
            if self.partial_frame.is_empty() {
                section_key.decrypt(frame_index, is_last, &part, &mut content)?;
            } else {
                self.partial_frame.extend_from_slice(&part);
                section_key.decrypt(frame_index, is_last, &self.partial_frame, &mut content)?;
                self.partial_frame.clear();
            }
            if ends_section {
                self.section += 1;
                self.section_key = None;
                self.offset = 0;
            }
        }
        let skipped = self.skip_bytes.min(content.len());
        self.skip_bytes -= skipped;
        content.drain(..skipped);
        Ok(content)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_range_covers_all_overlapping_frames() {
        let stripe_bytes = 3 * FRAME_BYTES + 100;
        assert_eq!(frame_range(0..1, stripe_bytes), 0..FRAME_BYTES);
        assert_eq!(
            frame_range(65_519..65_521, stripe_bytes),
            0..2 * FRAME_BYTES
        );
        assert_eq!(
            frame_range(65_520..65_521, stripe_bytes),
            FRAME_BYTES..2 * FRAME_BYTES
        );
        assert_eq!(
            frame_range(3 * 65_520..3 * 65_520 + 84, stripe_bytes),
            3 * FRAME_BYTES..stripe_bytes
        );
    }
}
