//! Decrypts fetched data one frame at a time.
//!
//! # Invariants
//!
//! - The caller supplies bytes in stored order, starting at a frame boundary.
//! - No plaintext is returned from a frame until the entire frame has arrived and has been
//!   authenticated for its position.

use std::ops::Range;

use bytes::Bytes;
use pacsvault_keys::{ContentKey, Error, StripeKey};
use pacsvault_model::{
    catalog::CommitRecord,
    encryption::{FRAME_BYTES, TAG_BYTES},
    ids::StripeIndex,
};

/// The plaintext size of a full frame.
pub const FRAME_CONTENT_BYTES: u64 = FRAME_BYTES - TAG_BYTES;

/// A streaming decryptor for the content of one version.
pub struct Decryptor {
    key: ContentKey,
    stripe: StripeIndex,
    /// The key of `stripe`, derived on first use.
    stripe_key: Option<StripeKey>,
    /// The offset of the next input byte within the stored stripe.
    offset: u64,
    /// The bytes received so far of an incomplete frame.
    partial_frame: Vec<u8>,
    /// The number of plaintext bytes that remain to be discarded before the requested range.
    skip_bytes: usize,
}

/// Maps a plaintext range of a stripe to the stored range of the frames that contain it.
/// `stripe_bytes` is the stored size of the stripe.
pub fn frame_range(content: Range<u64>, stripe_bytes: u64) -> Range<u64> {
    let frame_end = content.end.div_ceil(FRAME_CONTENT_BYTES) * FRAME_BYTES;
    content.start / FRAME_CONTENT_BYTES * FRAME_BYTES..frame_end.min(stripe_bytes)
}

impl Decryptor {
    pub fn new(key: ContentKey) -> Self {
        Self {
            key,
            stripe: StripeIndex(0),
            stripe_key: None,
            offset: 0,
            partial_frame: Vec::new(),
            skip_bytes: 0,
        }
    }

    /// Positions the decryptor at plaintext byte `offset` of `stripe`. Output before that byte is
    /// discarded.
    ///
    /// The next input must start at the frame that contains the byte.
    pub fn seek(&mut self, stripe: StripeIndex, offset: u64) {
        self.stripe = stripe;
        self.stripe_key = None;
        self.offset = offset / FRAME_CONTENT_BYTES * FRAME_BYTES;
        self.skip_bytes = usize::try_from(offset % FRAME_CONTENT_BYTES).unwrap_or_default();
        self.partial_frame.clear();
    }

    /// Consumes `bytes` and returns the plaintext of all frames that they complete, which may be
    /// none.
    ///
    /// # Errors
    ///
    /// Returns [`Error::DecryptionFailed`] if a frame fails authentication or the input extends
    /// past the last stripe.
    pub fn decrypt(&mut self, commit: &CommitRecord, mut bytes: Bytes) -> Result<Vec<u8>, Error> {
        let mut content = Vec::with_capacity(bytes.len() + self.partial_frame.len());
        let stripes = commit.content_stripes();
        while !bytes.is_empty() {
            let stripe = stripes
                .get(self.stripe.0 as usize)
                .ok_or(Error::DecryptionFailed)?;
            let frame_index = self.offset / FRAME_BYTES;
            let key = &self.key;
            let frame_end = ((frame_index + 1) * FRAME_BYTES).min(stripe.stripe_bytes);
            let needed_bytes = usize::try_from(frame_end - self.offset).unwrap_or(usize::MAX);
            let part = bytes.split_to(needed_bytes.min(bytes.len()));
            self.offset += part.len() as u64;
            if part.len() < needed_bytes {
                self.partial_frame.extend_from_slice(&part);
                break;
            }
            let stripe_key = self.stripe_key.get_or_insert_with(|| {
                let range = commit.content_ranges().nth(self.stripe.0 as usize);
                key.stripe_key(self.stripe, &stripe.salt, range.unwrap_or_default().start)
            });
            let ends_stripe = frame_end == stripe.stripe_bytes;
            let is_last = ends_stripe && self.stripe.0 as usize + 1 == stripes.len();
            let frame_index = u32::try_from(frame_index).map_err(|_| Error::DecryptionFailed)?;
            if self.partial_frame.is_empty() {
                stripe_key.decrypt(frame_index, is_last, &part, &mut content)?;
            } else {
                self.partial_frame.extend_from_slice(&part);
                stripe_key.decrypt(frame_index, is_last, &self.partial_frame, &mut content)?;
                self.partial_frame.clear();
            }
            if ends_stripe {
                self.stripe = StripeIndex(self.stripe.0 + 1);
                self.stripe_key = None;
                self.offset = 0;
            }
        }
        let skipped = self.skip_bytes.min(content.len());
        self.skip_bytes -= skipped;
        content.drain(..skipped);
        Ok(content)
    }
}

/// Returns the ranges of the stored stripes that hold the content of a version.
pub fn stored_ranges(commit: &CommitRecord) -> Vec<(StripeIndex, Range<u64>)> {
    let wanted = commit.encryption.extent.range();
    let stripes = commit.content_stripes().iter().zip(commit.content_ranges());
    let mut ranges = Vec::new();
    for ((record, content), stripe) in stripes.zip((0_u32..).map(StripeIndex)) {
        let from = wanted.start.max(content.start);
        let to = wanted.end.min(content.end);
        if from < to {
            let range = from - content.start..to - content.start;
            ranges.push((stripe, frame_range(range, record.stripe_bytes)));
        }
    }
    ranges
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
