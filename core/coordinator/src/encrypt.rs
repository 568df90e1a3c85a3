//! Converts each stripe of an upload's input into the encrypted bytes that are erasure coded.
//!
//! # Invariants
//!
//! - The output is always encrypted.
//! - The salt of a stripe is derived from the data that it encrypts.
//! - Input that is already encrypted is passed through only if it matches the Merkle root in its
//!   commit record.

use std::sync::Arc;

use bytes::Bytes;
use pacsvault_keys::WriteEncryptor;
use pacsvault_model::{
    catalog::CommittedVersion,
    codec::Coder,
    encryption::{Encryption, Salt, content_bytes},
    ids::{Digest, ObjectKey, StripeIndex},
    layout::profile::Code,
    merkle,
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

use crate::stripe_layout::in_shard_order;

/// The kind of input that an upload receives, with the state needed to encrypt it.
#[derive(Clone)]
pub enum UploadInput {
    /// New content, and the keys with which to encrypt it.
    NewContent(Arc<WriteEncryptor>),
    /// The encrypted bytes of an existing version, and the coder that was used to encode them.
    Ciphertext(Arc<CommittedVersion>, Coder),
}

/// An encrypted stripe before erasure coding.
pub struct EncryptedStripe {
    pub bytes: Bytes,
    pub salt: Salt,
    /// The content ID and encryption metadata of the content up to the end of this stripe.
    pub content_info: (Digest, Encryption),
}

impl UploadInput {
    /// Returns the catalog key of the object.
    pub fn key(&self) -> &ObjectKey {
        match self {
            Self::NewContent(encryptor) => encryptor.catalog_key(),
            Self::Ciphertext(old, _) => &old.commit.key,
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
            Self::NewContent(_) => content_bytes(stripe_bytes_max),
        };
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    /// Encrypts the next stripe, or verifies it if it is already encrypted. `hasher` must have
    /// consumed all preceding content. The result is ready to be encoded with `code`.
    pub fn encrypt_stripe(
        &self,
        code: Code,
        stripe: StripeIndex,
        hasher: &mut blake3::Hasher,
        content: Bytes,
        is_last: bool,
    ) -> Result<EncryptedStripe, RequestError> {
        match self {
            Self::NewContent(encryptor) => {
                let prefix_digest = Digest(*hasher.update(&content).finalize().as_bytes());
                let key = &encryptor.content_key;
                let salt = key.salt(&prefix_digest, content.len());
                let bytes = key.stripe_key(stripe, &salt).encrypt(&content, is_last);
                Ok(EncryptedStripe {
                    bytes: bytes.into(),
                    salt,
                    content_info: encryptor.commit_metadata(prefix_digest),
                })
            }
            Self::Ciphertext(old, coder) => {
                let commit = &old.commit;
                let record = commit.stripes.get(stripe.0 as usize);
                let internal_error =
                    |message| RequestError::new(Class::Bug, ErrorCode::Internal, message);
                let shards = coder
                    .encode(in_shard_order(commit, stripe, commit.code, content.clone()))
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
                    bytes: in_shard_order(commit, stripe, code, content),
                    salt,
                    content_info: (commit.content_id, commit.encryption.clone()),
                })
            }
        }
    }
}
