//! Encryption of object content. Each section is encrypted in frames, so that a byte range can be
//! decrypted without reading the whole object.
//!
//! Each write generates a random data key ([`ContentKey`]), from which the key of its extent is
//! derived. A pack stores that key, so packing leaves the frames unchanged. Integers are big-endian.
//!
//! ```text
//! salt        first 16 bytes of HMAC(derive(data key, "salts"),
//!                 BLAKE3 of the extent up to the end of this section, section length as u64)
//! extent key  derive(data key, "extent", salt of the first section)
//! section key derive(extent key, "section", offset as u64 || salt), without a salt at offset 0
//! frame       AES-256-GCM of 65,520 bytes (fewer in a section's last frame), then the tag
//! nonce       1 byte: 1 in the extent's last frame, otherwise 0; 7 zero bytes;
//!                 index of the frame within its section as u32
//! ```
//!
//! # Invariants
//!
//! - A section key depends on the plaintext that it encrypts. A key and nonce are therefore never
//!   used for two different plaintexts, even if a cloned machine generates the same data key twice.
//! - A frame decrypts only if it is complete, is at its original position, and has the correct
//!   last-frame flag. Modified, reordered, spliced or truncated content therefore fails
//!   authentication instead of yielding wrong bytes.

use aws_lc_rs::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce};
use pacsvault_model::{
    encryption::{FRAME_BYTES, Salt, TAG_BYTES, stored_bytes},
    ids::Digest,
};

use crate::{Error, message::cipher, secret::Secret};

const FRAME_LEN: usize = as_usize(FRAME_BYTES);
const TAG_LEN: usize = as_usize(TAG_BYTES);

#[allow(
    clippy::cast_possible_truncation,
    reason = "only used for small constants"
)]
const fn as_usize(value: u64) -> usize {
    value as usize
}

/// The data key of one object version or pack.
#[derive(Debug, Clone)]
pub struct ContentKey(pub(crate) Secret);

impl ContentKey {
    /// Computes the salt of a section that contains `plaintext_len` bytes.
    ///
    /// `prefix_digest` is the BLAKE3 digest of the plaintext from its first byte to the end of this
    /// section.
    pub fn salt(&self, prefix_digest: &Digest, plaintext_len: usize) -> Salt {
        self.0
            .derive("salts", &[])
            .salt(&[&prefix_digest.0, &(plaintext_len as u64).to_be_bytes()])
    }

    /// Derives the key of the extent whose first section has this salt.
    pub fn extent_key(&self, salt: &Salt) -> ExtentKey {
        ExtentKey(self.0.derive("extent", salt))
    }

    /// Derives the key of the excerpts that are in a stripe with this salt.
    pub fn excerpt_key(&self, salt: &Salt) -> ExtentKey {
        ExtentKey(self.0.derive("excerpts", salt))
    }
}

/// The key of the compressed content of one version, or of the excerpts of one write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExtentKey(pub(crate) Secret);

impl ExtentKey {
    /// Derives the key of the section that starts at `plaintext_offset` and is in a stripe with
    /// `stripe_salt`. The first section can share a stripe with other extents, so it ignores that salt.
    ///
    /// A reader computes the offset from the lengths of stripes that it does not read. If the key
    /// did not depend on it, a record with forged lengths could shift a read.
    pub fn section_key(&self, stripe_salt: &Salt, plaintext_offset: u64) -> SectionKey {
        let mut data = plaintext_offset.to_be_bytes().to_vec();
        if plaintext_offset > 0 {
            data.extend_from_slice(stripe_salt);
        }
        SectionKey(cipher(&self.0.derive("section", &data)))
    }
}

/// The AES-256-GCM key of one section.
pub struct SectionKey(LessSafeKey);

fn nonce(frame: u32, is_last: bool) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[0] = is_last.into();
    bytes[8..].copy_from_slice(&frame.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

impl SectionKey {
    /// Encrypts a section and returns its concatenated frames. `is_last` must be true for the
    /// extent's last section.
    pub fn encrypt(&self, content: &[u8], is_last: bool) -> Vec<u8> {
        let length = usize::try_from(stored_bytes(content.len() as u64))
            .expect("the ciphertext is only slightly longer than the plaintext");
        let mut stored = vec![0; length];
        let frame_count = stored.len().div_ceil(FRAME_LEN);
        for (frame_index, frame) in (0_u32..).zip(stored.chunks_mut(FRAME_LEN)) {
            let is_last_frame = is_last && frame_index as usize + 1 == frame_count;
            let start = frame_index as usize * (FRAME_LEN - TAG_LEN);
            let (ciphertext, tag) = frame.split_at_mut(frame.len() - TAG_LEN);
            let plaintext = &content[start..start + ciphertext.len()];
            let result = self.0.seal_out_of_place_scatter(
                nonce(frame_index, is_last_frame),
                Aad::empty(),
                plaintext,
                ciphertext,
                &[],
                tag,
            );
            result.expect("a frame is within the AES-GCM length limit");
        }
        stored
    }

    /// Decrypts one frame and appends the plaintext to `content`.
    ///
    /// `frame_index` is the position of the frame in its section. `is_last` must be true only for
    /// the extent's last frame.
    ///
    /// # Errors
    ///
    /// Returns [`Error::DecryptionFailed`] if authentication fails. `content` is then unchanged.
    pub fn decrypt(
        &self,
        frame_index: u32,
        is_last: bool,
        stored: &[u8],
        content: &mut Vec<u8>,
    ) -> Result<(), Error> {
        let (ciphertext, tag) = stored
            .split_at_checked(stored.len().wrapping_sub(TAG_LEN))
            .ok_or(Error::DecryptionFailed)?;
        let start = content.len();
        content.resize(start + ciphertext.len(), 0);
        let result = self.0.open_separate_gather(
            nonce(frame_index, is_last),
            Aad::empty(),
            ciphertext,
            tag,
            &mut content[start..],
        );
        result.map_err(|_| {
            content.truncate(start);
            Error::DecryptionFailed
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn section_key_for(content: &[u8]) -> SectionKey {
        let key = ContentKey(Secret::new([3; 32]));
        let salt = key.salt(&Digest::of(content), content.len());
        key.extent_key(&salt).section_key(&salt, 0)
    }

    fn sample_content(length: usize) -> Vec<u8> {
        (0..length)
            .map(|offset| u8::try_from(offset * 31 % 251).expect("below 251"))
            .collect()
    }

    fn decrypt_frames(key: &SectionKey, frames: &[&[u8]]) -> Result<Vec<u8>, Error> {
        let mut content = Vec::new();
        for (frame_index, frame) in (0_u32..).zip(frames) {
            key.decrypt(
                frame_index,
                frame_index as usize + 1 == frames.len(),
                frame,
                &mut content,
            )?;
        }
        Ok(content)
    }

    #[test]
    fn frames_decrypt_only_in_their_original_positions() {
        for length in [0, 1, 65_519, 65_520, 65_521, 200_000] {
            let content = sample_content(length);
            let key = section_key_for(&content);
            let stored = key.encrypt(&content, true);
            let frames: Vec<&[u8]> = stored.chunks(FRAME_LEN).collect();
            assert_eq!(
                decrypt_frames(&key, &frames).as_ref(),
                Ok(&content),
                "{length}"
            );
            if frames.len() > 1 {
                assert!(
                    decrypt_frames(&key, &frames[..frames.len() - 1]).is_err(),
                    "truncated content was accepted"
                );
                let swapped: Vec<&[u8]> = [frames[1], frames[0]]
                    .into_iter()
                    .chain(frames[2..].iter().copied())
                    .collect();
                assert!(
                    decrypt_frames(&key, &swapped).is_err(),
                    "reordered frames were accepted"
                );
            }
            let last = frames.len() - 1;
            assert!(
                key.decrypt(0, false, frames[last], &mut Vec::new())
                    .is_err(),
                "the last frame was accepted as a non-final frame"
            );
        }
    }

    proptest! {
        #[test]
        fn modified_frame_yields_no_plaintext(
            position in any::<prop::sample::Index>(),
            flip in 1..=u8::MAX,
        ) {
            let content = sample_content(1_000);
            let key = section_key_for(&content);
            let mut stored = key.encrypt(&content, true);
            let position = position.index(stored.len());
            stored[position] ^= flip;
            let mut output = vec![1];
            prop_assert_eq!(key.decrypt(0, true, &stored, &mut output), Err(Error::DecryptionFailed));
            prop_assert_eq!(output, vec![1]);
        }

        /// A data key can repeat for different content if a machine is cloned, or if a client
        /// sends different bytes when it retries.
        #[test]
        fn repeated_data_key_never_repeats_a_section_key(
            left in proptest::collection::vec(0..2_u8, 1..5),
            right in proptest::collection::vec(0..2_u8, 1..5),
        ) {
            let key = ContentKey(Secret::new([3; 32]));
            let salt = |content: &[u8]| key.salt(&Digest::of(content), content.len());
            prop_assert_eq!(salt(&left) == salt(&right), left == right);
            // Two sections with the same plaintext and salt also have different keys.
            let salt = salt(&left);
            let [first, second] =
                [0, 1].map(|offset| key.extent_key(&salt).section_key(&salt, offset).encrypt(&left, true));
            prop_assert_ne!(first, second);
        }
    }
}
