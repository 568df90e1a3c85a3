//! Encryption of the entries in the store-and-forward queue.
//!
//! The key of an entry is derived from the tenant naming key and the entry's ID. It is independent
//! of key generations, because the other sites can retire a generation without knowing that an
//! isolated site still needs it. Forwarding encrypts the instance again with the active generation.
//!
//! # Invariants
//!
//! A chunk decrypts only at its original position in its own entry, and only with the correct
//! last-chunk flag. The details authenticate all other fields of the manifest.

use bytes::Bytes;
use pacsvault_model::{
    ids::{Digest, ObjectKey, WriteId},
    wire::{copy_bytes, v1},
};
use prost::Message;

use crate::{
    Error, Keyring, content_id,
    message::{decrypt, encrypt},
    secret::Secret,
};

/// The key of one queue entry.
#[derive(Debug, Clone)]
pub struct EntryKey {
    object: ObjectKey,
    tenant_naming_key: Secret,
    secret: Secret,
}

impl EntryKey {
    /// Derives the key of the entry `id`, which contains `object`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::MissingTenant`] if the keyring lacks the object's tenant.
    pub fn new(keyring: &Keyring, object: &ObjectKey, id: WriteId) -> Result<Self, Error> {
        let tenant_naming_key = keyring.naming_keys.key_of(&object.tenant)?;
        let name = [&id.0[..], object.to_string().as_bytes()].concat();
        Ok(Self {
            object: object.clone(),
            secret: tenant_naming_key.derive("queue entry", &name),
            tenant_naming_key,
        })
    }

    pub fn encrypt_chunk(&self, index: u64, is_last: bool, content: &[u8]) -> Bytes {
        encrypt(&self.secret, &chunk_context(index, is_last), content).into()
    }

    /// Decrypts the output of [`Self::encrypt_chunk`].
    ///
    /// # Errors
    ///
    /// Returns [`Error::DecryptionFailed`] if authentication fails.
    pub fn decrypt_chunk(&self, index: u64, is_last: bool, chunk: &[u8]) -> Result<Bytes, Error> {
        decrypt(&self.secret, &chunk_context(index, is_last), chunk).map(Bytes::from)
    }

    /// Returns the manifest of content with the given size and digest. Sets `details.digest`.
    pub fn manifest(
        &self,
        size_bytes: u64,
        digest: Digest,
        mut details: v1::QueueDetails,
    ) -> v1::QueueManifest {
        let content_id = content_id::from_digest(&self.tenant_naming_key, &self.object, digest);
        details.digest = copy_bytes(&digest.0);
        let context = details_context(size_bytes, &content_id.0);
        v1::QueueManifest {
            key: self.object.to_string(),
            size_bytes,
            content_id: copy_bytes(&content_id.0),
            details: encrypt(&self.secret, &context, &details.encode_to_vec()).into(),
        }
    }

    /// Authenticates a manifest, and returns its details.
    ///
    /// # Errors
    ///
    /// Returns [`Error::DecryptionFailed`] if authentication fails.
    pub fn decrypt_details(&self, manifest: &v1::QueueManifest) -> Result<v1::QueueDetails, Error> {
        let context = details_context(manifest.size_bytes, &manifest.content_id);
        let plaintext = decrypt(&self.secret, &context, &manifest.details)?;
        v1::QueueDetails::decode(&plaintext[..]).map_err(|_| Error::DecryptionFailed)
    }
}

fn chunk_context(index: u64, is_last: bool) -> Vec<u8> {
    [&b"chunk"[..], &index.to_be_bytes(), &[u8::from(is_last)]].concat()
}

fn details_context(size_bytes: u64, content_id: &[u8]) -> Vec<u8> {
    [&b"details"[..], &size_bytes.to_be_bytes(), content_id].concat()
}

#[cfg(test)]
mod tests {
    use pacsvault_model::ids::{ClusterId, WallMillis};

    use super::*;
    use crate::RootKey;

    fn keyring() -> Keyring {
        Keyring::initial(ClusterId([7; 16]), &RootKey::new([1; 32]))
    }

    fn entry_key(keyring: &Keyring, id: u8) -> EntryKey {
        let object = "main/1.2/1.2.3/1.2.3.4".parse().expect("a valid key");
        EntryKey::new(keyring, &object, WriteId([id; 16])).expect("a complete keyring")
    }

    #[test]
    fn chunk_decrypts_only_at_its_position() {
        let key = entry_key(&keyring(), 1);
        let chunk = key.encrypt_chunk(3, false, b"pixels");
        assert_eq!(
            key.decrypt_chunk(3, false, &chunk),
            Ok(Bytes::from("pixels"))
        );
        assert!(key.decrypt_chunk(2, false, &chunk).is_err());
        assert!(key.decrypt_chunk(3, true, &chunk).is_err());
        let other_key = entry_key(&keyring(), 2);
        assert!(other_key.decrypt_chunk(3, false, &chunk).is_err());
    }

    #[test]
    fn entry_survives_retirement_of_key_generation() {
        let chunk = entry_key(&keyring(), 1).encrypt_chunk(0, true, b"pixels");
        let mut rotated = keyring()
            .with_generations(&RootKey::new([1; 32]), 2, WallMillis(0))
            .expect("the same root key");
        rotated.generations.remove(&1);
        assert!(
            entry_key(&rotated, 1)
                .decrypt_chunk(0, true, &chunk)
                .is_ok()
        );
    }
}
