//! The encryption metadata that the catalog and the shards store: sizes and ciphertexts. This
//! module contains no plaintext keys and performs no cryptography. `core/keys` describes the key
//! hierarchy.
//!
//! Content is compressed, encrypted and then erasure coded. A stripe consists of
//! [sections](crate::catalog::Section), each of which is a sequence of frames of [`FRAME_BYTES`].
//! The last frame of a section may be shorter. Each frame ends with a tag of [`TAG_BYTES`].
//!
//! # Invariants
//!
//! Moving, verifying and repairing a stripe, and changing its erasure code, require no keys,
//! because these operations leave the ciphertext unchanged. Packing does require keys.

use std::{fmt, ops::Range};

use bytes::Bytes;
use pacsvault_dicom::Attribute;

use crate::{
    ids::{Digest, DocumentName, WriteId},
    limits::CHUNK_BYTES,
};

/// The size of a full frame in bytes, including its tag. It equals the number of shard bytes that
/// one stored checksum covers, so a range read decrypts and verifies in units of the same size.
pub const FRAME_BYTES: u64 = CHUNK_BYTES as u64;
/// The size in bytes of the AES-GCM tag that authenticates a frame.
pub const TAG_BYTES: u64 = 16;
pub const SALT_BYTES: usize = 16;
/// The size in bytes of the key of an extent, which the details of a member contain.
pub const EXTENT_KEY_BYTES: usize = 32;
/// The size in bytes of a key generation number. Data that is encrypted with a tenant key starts
/// with the generation of that key, in big-endian order.
pub const GENERATION_BYTES: usize = 4;

/// A public value that makes the key of a section unique to its content.
pub type Salt = [u8; SALT_BYTES];

/// Returns the number of content bytes in a section of `stored` bytes.
pub fn content_bytes(stored: u64) -> u64 {
    stored.saturating_sub(stored.div_ceil(FRAME_BYTES) * TAG_BYTES)
}

/// Returns the encrypted size of a section with `content` bytes of content. An empty one still
/// has one frame.
pub fn stored_bytes(content: u64) -> u64 {
    content + content.div_ceil(FRAME_BYTES - TAG_BYTES).max(1) * TAG_BYTES
}

/// The location of the compressed content of one version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PackExtent {
    /// The position of its first frame in the concatenated stripes of the write.
    pub offset: u64,
    /// Its length before encryption.
    pub length: u64,
}

impl PackExtent {
    /// Returns the range that the extent would occupy without its authentication tags.
    pub fn range(self) -> Range<u64> {
        self.offset..self.offset.saturating_add(self.length)
    }
}

/// The relation between a version and the write that stores it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PackState {
    /// The version has its own write, and packing can combine it with others.
    Loose,
    /// The record is that of a pack, or of a version that is too large to benefit from packing.
    Standalone,
    /// The version shares the write of a pack.
    Member,
}

/// The encryption parameters and the encrypted metadata of an object version.
#[derive(Clone, PartialEq, Eq)]
pub struct Encryption {
    /// The write that encrypted the content. Re-encoding preserves this ID.
    pub write_id: WriteId,
    /// The data key, encrypted with the tenant key and prefixed with that key's generation.
    pub key: Bytes,
    /// The [`Details`] with the attributes specific to this instance, encrypted with the data key.
    pub details: Bytes,
    /// The attributes that all instances of the study share, encrypted like `key`. May be empty.
    /// The catalog stores only one copy.
    pub study: Bytes,
    /// The attributes that all instances of the series share, stored like `study`.
    pub series: Bytes,
    pub extent: PackExtent,
    /// For a member, `write_id` and `key` are those of the pack.
    pub pack_state: PackState,
}

impl Encryption {
    /// Returns the key generation of the data key and of each set of shared attributes.
    pub fn generations(&self) -> impl Iterator<Item = u32> {
        [&self.key, &self.study, &self.series]
            .into_iter()
            .filter(|encrypted| !encrypted.is_empty())
            .map(|encrypted| generation(encrypted))
    }

    /// Returns a well-formed value that no key can decrypt, for tests and benchmarks of code that
    /// does not use keys.
    pub fn placeholder(write_id: WriteId) -> Self {
        let mut key = vec![0; 68];
        key[GENERATION_BYTES - 1] = 1;
        Self {
            write_id,
            key: key.into(),
            details: Bytes::from_static(&[0; 80]),
            study: Bytes::new(),
            series: Bytes::new(),
            extent: PackExtent::default(),
            pack_state: PackState::Loose,
        }
    }
}

impl fmt::Debug for Encryption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Encryption(by {}, generation {})",
            self.write_id,
            generation(&self.key)
        )
    }
}

/// Returns the generation of the tenant key that decrypts `encrypted`, or 0 if the input is too
/// short to contain one.
pub fn generation(encrypted: &[u8]) -> u32 {
    encrypted
        .first_chunk::<GENERATION_BYTES>()
        .map_or(0, |bytes| u32::from_be_bytes(*bytes))
}

/// Returns the generation of the tenant key that decrypts the secret of an S3 access key, or 0 if
/// `encrypted_secret` does not start with a generation in hexadecimal.
pub fn secret_generation(encrypted_secret: &str) -> u32 {
    let digits = encrypted_secret.get(..2 * GENERATION_BYTES);
    digits
        .filter(|digits| digits.bytes().all(|byte| byte.is_ascii_hexdigit()))
        .and_then(|digits| u32::from_str_radix(digits, 16).ok())
        .unwrap_or(0)
}

/// The decrypted metadata of an object version.
#[derive(Clone, PartialEq, Eq)]
pub struct Details {
    /// The BLAKE3 digest of the content.
    pub digest: Digest,
    /// The name of a document. The object key contains only a digest of this name.
    pub document: Option<DocumentName>,
    /// The DICOM attributes, ordered by tag.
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
        fn content_size_round_trips_through_stored_size(content in 0..40_000_000_u64) {
            let stored = stored_bytes(content);
            prop_assert_eq!(content_bytes(stored), content);
            prop_assert!(stored > content && stored <= content + TAG_BYTES + content / 4_000);
        }
    }

    #[test]
    fn size_conversion_is_exact_for_full_and_empty_stripes() {
        let max_content = content_bytes(crate::limits::STRIPE_BYTES_MAX);
        assert_eq!(
            (max_content, stored_bytes(max_content)),
            (256 * 65_520, 16 << 20)
        );
        assert_eq!((stored_bytes(0), content_bytes(16)), (16, 0));
    }
}
