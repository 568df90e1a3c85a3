//! What catalog and shards know of encryption: sizes, and texts that only keys open. No key in clear, and no cryptography.
//!
//! Content is encrypted before it is coded. A stripe on volumes is a row of frames of [`FRAME_BYTES`], of which the last may be shorter;
//! each ends with a tag of [`TAG_BYTES`]. How keys follow from each other is told in `core/keys`.
//!
//! **Invariants.** Nobody needs keys to move, prove, repair or re-encode stripes: bytes on volumes stay as they were written.

use std::{fmt, num::NonZeroU64};

use bytes::Bytes;

use crate::attribute::Attribute;
use crate::ids::{Digest, DocumentName, WriteId};
use crate::limits::CHUNK_BYTES;

/// Bytes of a whole frame, its tag included: what one stored checksum covers, so that a range costs no more than before.
pub const FRAME_BYTES: u64 = CHUNK_BYTES as u64;
/// Bytes of the tag that proves a frame (AES-GCM).
pub const TAG_BYTES: u64 = 16;
/// Bytes of [`Salt`].
pub const SALT_BYTES: usize = 16;
/// Bytes in front of what is encrypted with a tenant's key: the generation of that key, big-endian.
pub const GENERATION_BYTES: usize = 4;

/// What makes the key of a stripe another one for every content. Not secret.
pub type Salt = [u8; SALT_BYTES];

/// Content bytes in a stripe that has `stored` bytes on volumes.
pub fn content_bytes(stored: u64) -> u64 {
    stored.saturating_sub(stored.div_ceil(FRAME_BYTES) * TAG_BYTES)
}

/// Bytes that a stripe with so much content has on volumes: no content, too, has a frame.
pub fn stored_bytes(content: u64) -> u64 {
    content + content.div_ceil(FRAME_BYTES - TAG_BYTES).max(1) * TAG_BYTES
}

/// How content was encrypted, and what of its description only keys open.
#[derive(Clone, PartialEq, Eq)]
pub struct Encryption {
    /// The attempt that encrypted it. Another encoding of the same content keeps it.
    pub attempt: WriteId,
    /// Key of the content, encrypted with the tenant's key: generation, then the rest.
    pub key: Bytes,
    /// [`Details`] with the attributes of this instance alone, encrypted with the key of the content.
    pub details: Bytes,
    /// Attributes that all instances of a study share, encrypted like `key`; may be empty. The catalog keeps them once.
    pub study: Bytes,
    /// The same of its series.
    pub series: Bytes,
    /// Content bytes in each stripe but the last, if they were compressed before they were encrypted.
    pub compressed: Option<NonZeroU64>,
}

impl Encryption {
    /// One that has the form of an encryption and opens with no key: for tests and benchmarks of what needs none.
    pub fn of_nothing(attempt: WriteId) -> Self {
        let mut key = vec![0; 68];
        key[GENERATION_BYTES - 1] = 1;
        Self {
            attempt,
            key: key.into(),
            details: Bytes::from_static(&[0; 80]),
            study: Bytes::new(),
            series: Bytes::new(),
            compressed: None,
        }
    }
}

impl fmt::Debug for Encryption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Encryption(by {}, generation {})", self.attempt, generation(&self.key))
    }
}

/// Generation of the tenant's key that `encrypted` needs; 0 when it is too short for one.
pub fn generation(encrypted: &[u8]) -> u32 {
    encrypted.first_chunk::<GENERATION_BYTES>().map_or(0, |bytes| u32::from_be_bytes(*bytes))
}

/// What keys tell of a stored version.
#[derive(Clone, PartialEq, Eq)]
pub struct Details {
    /// BLAKE3 of the content.
    pub digest: Digest,
    /// Name of a document: its key shows only a digest of it.
    pub document: Option<DocumentName>,
    /// DICOM attributes, by tag.
    pub attributes: Vec<Attribute>,
}

impl fmt::Debug for Details {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Details <redacted>")
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn sizes_lead_to_each_other(content in 0..40_000_000_u64) {
            let stored = stored_bytes(content);
            prop_assert_eq!(content_bytes(stored), content);
            prop_assert!(stored > content && stored <= content + TAG_BYTES + content / 4_000);
        }
    }

    #[test]
    fn a_whole_stripe_has_whole_frames() {
        let most = content_bytes(crate::limits::STRIPE_BYTES_MAX);
        assert_eq!((most, stored_bytes(most)), (256 * 65_520, 16 << 20));
        assert_eq!((stored_bytes(0), content_bytes(16)), (16, 0));
    }
}
