//! Checks the plaintext of a pack in one sequential pass. This is the CPU-bound part of verifying a
//! pack, and performs no I/O.
//!
//! Decoding an entire extent also compares each entry of its block table with the actual position
//! of the block. Blocks are independent, so a read through the table returns the same bytes as the
//! sequential read whose digest is checked here.

use std::collections::VecDeque;

use bytes::Bytes;
use pacsvault_model::{ids::Digest, pack::PackExtent};

use crate::{
    memory::to_usize,
    pack_format::{ExcerptGroup, MemberDecoder, MemberExcerpt, MemberRead, Piece, Trailer},
};

/// The extent of a member, and the size and digest of its content.
pub struct ExpectedMember {
    pub extent: PackExtent,
    pub size_bytes: u64,
    pub digest: Digest,
}

/// The state of the pass. Its errors describe why the pack is invalid.
pub struct ContentCheck {
    /// The members that have not been started.
    members: VecDeque<ExpectedMember>,
    current: Option<MemberCheck>,
    members_end: u64,
    /// The offset of the next input byte in the plaintext.
    position: u64,
    /// The plaintext after the last member.
    tail: Bytes,
    /// The excerpt groups that have not been decoded.
    groups: VecDeque<ExcerptGroup>,
    /// The decoded excerpts whose members have not been started.
    excerpts: VecDeque<MemberExcerpt>,
}

impl ContentCheck {
    /// Prepares the pass. The extents of `members` must cover `0..members_end` in order.
    ///
    /// `tail` is the rest of the plaintext. It is needed in advance because the excerpts follow the
    /// content that they copy, and the pass confirms that the pack really ends with it.
    pub fn new(
        members: Vec<ExpectedMember>,
        members_end: u64,
        tail: Bytes,
    ) -> Result<Self, String> {
        let trailer = Trailer::parse(&tail, members_end + tail.len() as u64)
            .map_err(|error| error.to_string())?;
        if trailer.members_end() != members_end {
            return Err(
                "the trailer and the manifest disagree on where the members end".to_owned(),
            );
        }
        Ok(Self {
            members: members.into(),
            current: None,
            members_end,
            position: 0,
            tail,
            groups: trailer.groups().iter().cloned().collect(),
            excerpts: VecDeque::new(),
        })
    }

    /// Consumes the next bytes of the plaintext.
    pub fn push(&mut self, mut plaintext: &[u8]) -> Result<(), String> {
        while !plaintext.is_empty() {
            let Some(mut member) = self.take_member()? else {
                let start = to_usize(self.position - self.members_end);
                if self.tail.get(start..start + plaintext.len()) != Some(plaintext) {
                    return Err("two reads of the excerpts returned different bytes".to_owned());
                }
                self.position += plaintext.len() as u64;
                break;
            };
            let extent = member.expected.extent.range();
            let describe = |reason: String| format!("member at offset {}: {reason}", extent.start);
            let length = plaintext.len().min(to_usize(extent.end - self.position));
            member.push(&plaintext[..length]).map_err(describe)?;
            plaintext = &plaintext[length..];
            self.position += length as u64;
            if self.position == extent.end {
                member.finish().map_err(describe)?;
            } else {
                self.current = Some(member);
            }
        }
        Ok(())
    }

    /// Checks that all members and all excerpts have been compared.
    pub fn finish(&self) -> Result<(), String> {
        if self.position != self.members_end + self.tail.len() as u64 {
            return Err("the content is truncated".to_owned());
        }
        if !self.groups.is_empty() || !self.excerpts.is_empty() {
            return Err("an excerpt belongs to no member".to_owned());
        }
        Ok(())
    }

    /// Returns the check of the member at `position`, or `None` after the last member.
    fn take_member(&mut self) -> Result<Option<MemberCheck>, String> {
        if self.current.is_some() {
            return Ok(self.current.take());
        }
        let Some(expected) = self.members.pop_front() else {
            return Ok(None);
        };
        let (_, decoder) = MemberRead::new(
            expected.size_bytes,
            expected.extent.length,
            0..expected.size_bytes,
        )
        .and_then(|read| read.start(&[]))
        .map_err(|error| error.to_string())?;
        Ok(Some(MemberCheck {
            pieces: self.take_excerpt(expected.extent.offset)?.into(),
            expected,
            decoder,
            hasher: blake3::Hasher::new(),
        }))
    }

    fn take_excerpt(&mut self, extent_offset: u64) -> Result<Vec<Piece>, String> {
        if self.excerpts.is_empty()
            && let Some(group) = self.groups.pop_front()
        {
            let start = to_usize(group.stored.start - self.members_end);
            let end = to_usize(group.stored.end - self.members_end);
            let excerpts = group.decode(&self.tail[start..end]);
            self.excerpts = excerpts.map_err(|error| error.to_string())?.into();
        }
        let next_offset = self.excerpts.front().map(|excerpt| excerpt.extent_offset);
        if next_offset != Some(extent_offset) {
            return Ok(Vec::new());
        }
        Ok(self
            .excerpts
            .pop_front()
            .map(|excerpt| excerpt.pieces)
            .unwrap_or_default())
    }
}

struct MemberCheck {
    expected: ExpectedMember,
    decoder: MemberDecoder,
    hasher: blake3::Hasher,
    /// The parts of the member's excerpt that the content has not reached, in ascending order.
    pieces: VecDeque<Piece>,
}

impl MemberCheck {
    fn push(&mut self, stored: &[u8]) -> Result<(), String> {
        self.decoder.push(stored);
        while let Some(block) = self.decoder.pop().map_err(|error| error.to_string())? {
            let block_start = self.hasher.count();
            self.hasher.update(&block);
            while let Some(piece) = self.pieces.front_mut()
                && piece.offset < self.hasher.count()
            {
                let content = &block[to_usize(piece.offset - block_start)..];
                let copy = piece.bytes.split_to(piece.bytes.len().min(content.len()));
                if !content.starts_with(&copy) {
                    return Err("the excerpt differs from the content".to_owned());
                }
                piece.offset += copy.len() as u64;
                if piece.bytes.is_empty() {
                    self.pieces.pop_front();
                }
            }
        }
        Ok(())
    }

    fn finish(&self) -> Result<(), String> {
        self.decoder.finish().map_err(|error| error.to_string())?;
        if Digest(*self.hasher.finalize().as_bytes()) != self.expected.digest {
            return Err("the content does not match its digest".to_owned());
        }
        if !self.pieces.is_empty() {
            return Err("the excerpt extends past the content".to_owned());
        }
        Ok(())
    }
}
