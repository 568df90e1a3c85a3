//! Encrypts the sections of an extent, and the excerpts of a write.
//!
//! # Invariants
//!
//! Every salt is derived from the plaintext that it encrypts, or from content that determines it.

use std::mem::take;

use pacsvault_keys::{ContentKey, ExtentKey};
use pacsvault_model::{encryption::Salt, ids::Digest};
use pacsvault_ports::peer::RequestError;

use crate::{
    cluster::Cluster,
    stripe_writer::{StoredStripe, compute},
};

/// Encrypts the sections of one extent in order.
#[derive(Default)]
pub struct ExtentEncryptor {
    /// Has consumed the plaintext of the earlier sections.
    hasher: Box<blake3::Hasher>,
    /// Set by the first section.
    pub key: Option<ExtentKey>,
}

impl ExtentEncryptor {
    /// Encrypts the next section. `is_last` marks the end of the extent.
    pub async fn encrypt(
        &mut self,
        cluster: &Cluster,
        data_key: &ContentKey,
        plaintext: Vec<u8>,
        is_last: bool,
    ) -> Result<StoredStripe, RequestError> {
        let data_key = data_key.clone();
        let mut state = take(self);
        let (state, section) = compute(cluster, plaintext.len(), move || {
            let offset = state.hasher.count();
            let prefix_digest = Digest(*state.hasher.update(&plaintext).finalize().as_bytes());
            let salt = data_key.salt(&prefix_digest, plaintext.len());
            let key = state.key.get_or_insert_with(|| data_key.extent_key(&salt));
            let bytes = key.section_key(&salt, offset).encrypt(&plaintext, is_last);
            (state, StoredStripe { bytes, salt })
        })
        .await?;
        *self = state;
        Ok(section)
    }
}

/// Encrypts the excerpts that follow the end of their extent in a stripe with `salt`.
pub fn encrypt_excerpts(data_key: &ContentKey, salt: &Salt, excerpts: &[u8]) -> Vec<u8> {
    let key = data_key.excerpt_key(salt).section_key(salt, 0);
    key.encrypt(excerpts, true)
}

/// Returns a stripe that contains only `excerpts`.
pub fn excerpt_stripe(data_key: &ContentKey, excerpts: &[u8]) -> StoredStripe {
    let salt = data_key.salt(&Digest::of(excerpts), excerpts.len());
    let bytes = encrypt_excerpts(data_key, &salt, excerpts);
    StoredStripe { bytes, salt }
}
