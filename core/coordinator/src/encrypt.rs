//! Converts each stripe of an upload's input into the encrypted bytes that are erasure coded.
//!
//! # Invariants
//!
//! - The output is always encrypted.
//! - The salt of a stripe is derived from the data that it encrypts, whether or not that data is
//!   compressed.
//! - Input that is already encrypted is passed through only if it matches the Merkle root in its
//!   commit record.

use std::{num::NonZeroU64, sync::Arc};

use bytes::Bytes;
use pacsvault_keys::{ContentKey, WriteEncryptor};
use pacsvault_model::{
    catalog::{CommitRecord, CommittedVersion},
    codec::Coder,
    encryption::{Encryption, Salt, content_bytes},
    ids::{Digest, ObjectKey, StripeIndex},
    merkle,
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

use crate::{
    cluster::Cluster,
    compress::{compress, max_content_bytes},
};

/// Whether content is compressed before it is encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Packing {
    /// The content is not compressed.
    Plain,
    /// The content is compressed in the format of [`crate::compress`].
    Compressed,
}

impl Packing {
    /// Returns the packing of a stored version.
    pub fn from_commit(commit: &CommitRecord) -> Self {
        if commit.encryption.compressed_stripe_bytes.is_some() {
            Self::Compressed
        } else {
            Self::Plain
        }
    }
}

/// The input of a re-encoding.
#[derive(Clone)]
pub enum ReencodeSource {
    /// All stored bytes of the version, in order and still encrypted.
    Ciphertext(Arc<CommittedVersion>),
    /// The decrypted content, which must match `digest`. It is packed as `packing` and encrypted
    /// again with its existing key.
    Plaintext {
        old: Arc<CommittedVersion>,
        key: ContentKey,
        digest: Digest,
        packing: Packing,
    },
}

/// The kind of input that an upload receives, with the state needed to encrypt it.
#[derive(Clone)]
pub enum UploadInput {
    /// New content, and the keys with which to encrypt it.
    NewContent(Arc<WriteEncryptor>),
    /// The encrypted bytes of an existing version, and the coder that was used to encode them.
    Ciphertext(Arc<CommittedVersion>, Coder),
    /// The decrypted content of an existing version, and its key.
    Plaintext {
        old: Arc<CommittedVersion>,
        key: ContentKey,
        /// The content bytes per stripe if the content is to be compressed, and otherwise `None`.
        compressed_stripe_bytes: Option<NonZeroU64>,
    },
}

/// An encrypted stripe before erasure coding.
pub struct EncryptedStripe {
    pub bytes: Bytes,
    pub salt: Salt,
    /// The content ID and encryption metadata of the content up to the end of this stripe.
    pub content_info: (Digest, Encryption),
}

impl ReencodeSource {
    /// Returns the upload input for this source.
    pub fn to_input(&self, cluster: &Cluster) -> UploadInput {
        match self {
            Self::Ciphertext(old) => {
                UploadInput::Ciphertext(old.clone(), cluster.coder(old.commit.code))
            }
            Self::Plaintext {
                old, key, packing, ..
            } => {
                let stripe_content_bytes = NonZeroU64::new(max_content_bytes(content_bytes(
                    cluster.options.stripe_bytes,
                )));
                UploadInput::Plaintext {
                    old: old.clone(),
                    key: key.clone(),
                    compressed_stripe_bytes: stripe_content_bytes
                        .filter(|_| *packing == Packing::Compressed),
                }
            }
        }
    }
}

impl UploadInput {
    /// Returns the catalog key of the object.
    pub fn key(&self) -> &ObjectKey {
        match self {
            Self::NewContent(encryptor) => encryptor.catalog_key(),
            Self::Ciphertext(old, _) | Self::Plaintext { old, .. } => &old.commit.key,
        }
    }

    /// Returns the size of the object's content, given that the upload received `input_bytes`.
    pub fn size_bytes(&self, input_bytes: u64) -> u64 {
        if let Self::Ciphertext(old, _) = self {
            old.commit.size_bytes
        } else {
            input_bytes
        }
    }

    /// Returns the number of input bytes that fill stripe number `stripe`, if a stored stripe can
    /// have `stripe_bytes_max` bytes.
    pub fn stripe_input_bytes(&self, stripe: u32, stripe_bytes_max: u64) -> usize {
        let bytes = match self {
            // Keep the original stripe boundaries, because each stripe has its own key. No input
            // follows the last stripe.
            Self::Ciphertext(old, _) => old
                .commit
                .stripes
                .get(stripe as usize)
                .map_or(stripe_bytes_max, |record| record.stripe_bytes),
            Self::Plaintext {
                compressed_stripe_bytes: Some(stripe_content_bytes),
                ..
            } => stripe_content_bytes.get(),
            Self::NewContent(_)
            | Self::Plaintext {
                compressed_stripe_bytes: None,
                ..
            } => content_bytes(stripe_bytes_max),
        };
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    /// Encrypts the next stripe, or verifies it if it is already encrypted. `hasher` must have
    /// consumed all preceding content.
    pub fn encrypt_stripe(
        &self,
        stripe: StripeIndex,
        hasher: &mut blake3::Hasher,
        content: Bytes,
        is_last: bool,
    ) -> Result<EncryptedStripe, RequestError> {
        let mut prefix_digest = || Digest(*hasher.update(&content).finalize().as_bytes());
        let encrypt_uncompressed = |key: &ContentKey, prefix_digest: &Digest| {
            let salt = key.salt(prefix_digest, content.len());
            (
                key.stripe_key(stripe, &salt).encrypt(&content, is_last),
                salt,
            )
        };
        match self {
            Self::NewContent(encryptor) => {
                let prefix_digest = prefix_digest();
                let (bytes, salt) = encrypt_uncompressed(&encryptor.content_key, &prefix_digest);
                Ok(EncryptedStripe {
                    bytes: bytes.into(),
                    salt,
                    content_info: encryptor.commit_metadata(prefix_digest),
                })
            }
            Self::Plaintext {
                old,
                key,
                compressed_stripe_bytes: compressed,
            } => {
                let prefix_digest = prefix_digest();
                let (bytes, salt) = match compressed {
                    None => encrypt_uncompressed(key, &prefix_digest),
                    Some(stripe_content_bytes) => {
                        let blocks = compress(&content);
                        let start = u64::from(stripe.0) * stripe_content_bytes.get();
                        let salt = key.salt(&Digest::of(&blocks), blocks.len());
                        let key = key.compressed_stripe_key(
                            stripe,
                            &salt,
                            start..start + content.len() as u64,
                        );
                        (key.encrypt(&blocks, is_last), salt)
                    }
                };
                let encryption = Encryption {
                    compressed_stripe_bytes: *compressed,
                    ..old.commit.encryption.clone()
                };
                Ok(EncryptedStripe {
                    bytes: bytes.into(),
                    salt,
                    content_info: (old.commit.content_id, encryption),
                })
            }
            Self::Ciphertext(old, coder) => {
                let commit = &old.commit;
                let record = commit.stripes.get(stripe.0 as usize);
                let internal_error =
                    |message| RequestError::new(Class::Bug, ErrorCode::Internal, message);
                let shards = coder
                    .encode(content.clone())
                    .map_err(|error| internal_error(error.to_string()))?;
                let digests: Vec<Digest> = shards.iter().map(|shard| Digest::of(shard)).collect();
                let matching = record.filter(|record| record.shard_root == merkle::root(&digests));
                let salt = matching
                    .ok_or_else(|| {
                        internal_error(format!(
                            "stripe {stripe} of {} does not match its Merkle root in the catalog",
                            commit.key
                        ))
                    })?
                    .salt;
                Ok(EncryptedStripe {
                    bytes: content,
                    salt,
                    content_info: (commit.content_id, commit.encryption.clone()),
                })
            }
        }
    }
}
