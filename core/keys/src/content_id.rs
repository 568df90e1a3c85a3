//! The content ID: a deterministic encryption of the BLAKE3 digest of an object's content.
//!
//! It lets a node without keys recognize identical content under the same object key. A key holder
//! can recover the digest from it, so the catalog stores no separate digest for a pack member.
//!
//! The two halves of the digest are encrypted as two AES-256 blocks, under a key that is specific to
//! the object key. This reveals only whether two halves are equal, which for a cryptographic hash
//! means that the content is equal. The result is not authenticated; the version's details
//! authenticate the digest.

use aws_lc_rs::cipher::{
    AES_256, DecryptingKey, DecryptionContext, EncryptingKey, UnboundCipherKey,
};
use pacsvault_model::ids::{Digest, ObjectKey};

use crate::secret::Secret;

pub(crate) fn from_digest(tenant_naming_key: &Secret, key: &ObjectKey, digest: Digest) -> Digest {
    let mut bytes = digest.0;
    EncryptingKey::ecb(cipher_key(tenant_naming_key, key))
        .expect("AES supports ECB mode")
        .encrypt(&mut bytes)
        .expect("a digest consists of whole AES blocks");
    Digest(bytes)
}

pub(crate) fn to_digest(tenant_naming_key: &Secret, key: &ObjectKey, content_id: Digest) -> Digest {
    let mut bytes = content_id.0;
    DecryptingKey::ecb(cipher_key(tenant_naming_key, key))
        .expect("AES supports ECB mode")
        .decrypt(&mut bytes, DecryptionContext::None)
        .expect("a digest consists of whole AES blocks");
    Digest(bytes)
}

fn cipher_key(tenant_naming_key: &Secret, key: &ObjectKey) -> UnboundCipherKey {
    let secret = Secret::new(tenant_naming_key.digest(&[b"content", key.to_string().as_bytes()]));
    UnboundCipherKey::new(&AES_256, secret.expose())
        .expect("a secret has the length of an AES-256 key")
}
