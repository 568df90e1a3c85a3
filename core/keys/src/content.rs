//! Content, encrypted stripe by stripe in frames, so that a part of it can be read alone.
//!
//! Each content has a key of its own, drawn for each attempt to write it. Each stripe has one that follows from it:
//! ```text
//! salt    the first 16 bytes of digest(derive(key, "salts"), BLAKE3 of all content up to the end of this stripe, its own bytes 8)
//! key     derive(key of the content, "stripe", number of the stripe 4, salt)
//! frame   AES-256-GCM of 65,520 bytes, the last one shorter, its tag last
//! nonce   1 in the last frame of the content, else 0; then 7 bytes 0; then the number of the frame in its stripe 4
//! ```
//!
//! **Invariants.**
//! - The key of a stripe depends on what it encrypts. So no key and nonce ever meet two contents, also when a machine was cloned and
//!   draws the same random numbers twice.
//! - A frame opens only at its place, whole, and as the last one only if it is that. So no byte leaves of content that was changed,
//!   reordered, spliced or cut off.

use std::ops::Range;

use aws_lc_rs::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce};
use pacsvault_model::{
    encryption::{FRAME_BYTES, Salt, TAG_BYTES, stored_bytes},
    ids::{Digest, StripeIndex},
};

use crate::{Error, message::cipher, secret::Secret};

const FRAME: usize = as_usize(FRAME_BYTES);
const TAG: usize = as_usize(TAG_BYTES);

#[allow(clippy::cast_possible_truncation, reason = "constants of some thousand")]
const fn as_usize(value: u64) -> usize {
    value as usize
}

/// The key of one content.
#[derive(Debug, Clone)]
pub struct ContentKey(pub(crate) Secret);

impl ContentKey {
    /// The salt of a stripe with so much content. `so_far`: BLAKE3 of the content from its first byte to the end of the stripe.
    pub fn salt(&self, so_far: &Digest, bytes: usize) -> Salt {
        self.0.derive("salts", &[]).salt(&[&so_far.0, &(bytes as u64).to_be_bytes()])
    }

    /// The key of a stripe.
    pub fn stripe(&self, stripe: StripeIndex, salt: &Salt) -> StripeKey {
        let data = [&stripe.0.to_be_bytes()[..], salt].concat();
        StripeKey(cipher(&self.0.derive("stripe", &data)))
    }

    /// The key of a stripe that has these bytes of the content, compressed. Its salt is made of the BLAKE3 and the length of its blocks.
    /// So it never opens as plain content, nor at another place or with another length.
    pub fn compressed_stripe(&self, stripe: StripeIndex, salt: &Salt, content: Range<u64>) -> StripeKey {
        let data =
            [&stripe.0.to_be_bytes()[..], salt, &content.start.to_be_bytes(), &content.end.to_be_bytes()].concat();
        StripeKey(cipher(&self.0.derive("compressed stripe", &data)))
    }
}

/// The key of one stripe of a content.
pub struct StripeKey(LessSafeKey);

fn nonce(frame: u32, is_last: bool) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[0] = is_last.into();
    bytes[8..].copy_from_slice(&frame.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

impl StripeKey {
    /// All frames of a stripe. `is_last`: the content ends with it.
    pub fn encrypt(&self, content: &[u8], is_last: bool) -> Vec<u8> {
        let length = usize::try_from(stored_bytes(content.len() as u64)).expect("little more than what is in memory");
        let mut stored = vec![0; length];
        let frames = stored.len().div_ceil(FRAME);
        for (number, frame) in (0_u32..).zip(stored.chunks_mut(FRAME)) {
            let ends = is_last && number as usize + 1 == frames;
            let start = number as usize * (FRAME - TAG);
            let (text, tag) = frame.split_at_mut(frame.len() - TAG);
            let plain = &content[start..start + text.len()];
            let made = self.0.seal_out_of_place_scatter(nonce(number, ends), Aad::empty(), plain, text, &[], tag);
            made.expect("a frame can be encrypted");
        }
        stored
    }

    /// Opens one frame behind what is in `content` already.
    ///
    /// # Errors
    /// [`Error::Refused`]; nothing was added.
    pub fn decrypt(&self, frame: u32, is_last: bool, stored: &[u8], content: &mut Vec<u8>) -> Result<(), Error> {
        let (text, tag) = stored.split_at_checked(stored.len().wrapping_sub(TAG)).ok_or(Error::Refused)?;
        let start = content.len();
        content.resize(start + text.len(), 0);
        let opened = self.0.open_separate_gather(nonce(frame, is_last), Aad::empty(), text, tag, &mut content[start..]);
        opened.map_err(|_| {
            content.truncate(start);
            Error::Refused
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key(content: &[u8]) -> StripeKey {
        let key = ContentKey(Secret::new([3; 32]));
        key.stripe(StripeIndex(0), &key.salt(&Digest::of(content), content.len()))
    }

    fn content(length: usize) -> Vec<u8> {
        (0..length).map(|at| u8::try_from(at * 31 % 251).expect("below 251")).collect()
    }

    fn opened(key: &StripeKey, frames: &[&[u8]]) -> Result<Vec<u8>, Error> {
        let mut content = Vec::new();
        for (number, frame) in (0_u32..).zip(frames) {
            key.decrypt(number, number as usize + 1 == frames.len(), frame, &mut content)?;
        }
        Ok(content)
    }

    #[test]
    fn frames_open_in_their_order_and_in_no_other() {
        for length in [0, 1, 65_519, 65_520, 65_521, 200_000] {
            let content = content(length);
            let key = key(&content);
            let stored = key.encrypt(&content, true);
            let frames: Vec<&[u8]> = stored.chunks(FRAME).collect();
            assert_eq!(opened(&key, &frames).as_ref(), Ok(&content), "{length}");
            if frames.len() > 1 {
                assert!(opened(&key, &frames[..frames.len() - 1]).is_err(), "cut off");
                let swapped: Vec<&[u8]> =
                    [frames[1], frames[0]].into_iter().chain(frames[2..].iter().copied()).collect();
                assert!(opened(&key, &swapped).is_err(), "reordered");
            }
            let last = frames.len() - 1;
            assert!(key.decrypt(0, false, frames[last], &mut Vec::new()).is_err(), "the end is no other frame");
        }
    }

    proptest! {
        #[test]
        fn a_changed_frame_gives_nothing(at in any::<prop::sample::Index>(), flip in 1..=u8::MAX) {
            let content = content(1_000);
            let key = key(&content);
            let mut stored = key.encrypt(&content, true);
            let at = at.index(stored.len());
            stored[at] ^= flip;
            let mut given = vec![1];
            prop_assert_eq!(key.decrypt(0, true, &stored, &mut given), Err(Error::Refused));
            prop_assert_eq!(given, vec![1]);
        }

        /// A clone of a machine draws the same key for other content, and a writer sends something else at its second try.
        #[test]
        fn the_same_random_numbers_never_encrypt_two_contents_alike(
            one in proptest::collection::vec(0..2_u8, 1..5), other in proptest::collection::vec(0..2_u8, 1..5),
        ) {
            let key = ContentKey(Secret::new([3; 32]));
            let salt = |content: &[u8]| key.salt(&Digest::of(content), content.len());
            prop_assert_eq!(salt(&one) == salt(&other), one == other);
            // And no other stripe of the same content has the same key.
            let salt = salt(&one);
            let [first, second] = [0, 1].map(|stripe| key.stripe(StripeIndex(stripe), &salt).encrypt(&one, true));
            prop_assert_ne!(first, second);
        }
    }
}
