//! Deterministic authenticated encryption of short values, such as keys, attributes and key files.
//!
//! ```text
//! offset  length  field
//!      0      16  salt: truncated HMAC of the context and the plaintext
//!     16       n  AES-256-GCM ciphertext
//! 16 + n      16  tag
//! ```
//!
//! The cipher key is derived from the secret and the salt, and the nonce is zero. The context is
//! authenticated as associated data but is not stored.
//!
//! # Invariants
//!
//! - The cipher key depends on the plaintext, so a key and nonce are never used for two different
//!   plaintexts. No random numbers are involved: the same secret, context and plaintext always
//!   produce the same bytes.
//! - Decryption recomputes the salt, so it can return only the plaintext from which the salt was
//!   computed.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use pacsvault_model::encryption::{SALT_BYTES, TAG_BYTES};

use crate::{Error, secret::Secret};

/// Returns an AES-256-GCM cipher with the given key.
pub(crate) fn cipher(key: &Secret) -> LessSafeKey {
    LessSafeKey::new(
        UnboundKey::new(&AES_256_GCM, key.expose())
            .expect("a secret has the length of an AES-256 key"),
    )
}

/// Encrypts `plaintext`. Decryption requires the same secret and the same context.
pub(crate) fn encrypt(secret: &Secret, context: &[u8], plaintext: &[u8]) -> Vec<u8> {
    let salt = secret.salt(&[b"text", context, plaintext]);
    let mut bytes = Vec::with_capacity(SALT_BYTES + plaintext.len() + 16);
    bytes.extend_from_slice(&salt);
    bytes.extend_from_slice(plaintext);
    let cipher = cipher(&secret.derive("text", &salt));
    let nonce = Nonce::assume_unique_for_key([0; NONCE_LEN]);
    let tag =
        cipher.seal_in_place_separate_tag(nonce, Aad::from(context), &mut bytes[SALT_BYTES..]);
    bytes.extend_from_slice(
        tag.expect("the plaintext is within the AES-GCM length limit")
            .as_ref(),
    );
    bytes
}

/// Authenticates and decrypts the output of `encrypt`.
pub(crate) fn decrypt(secret: &Secret, context: &[u8], bytes: &[u8]) -> Result<Vec<u8>, Error> {
    let (salt, rest) = bytes
        .split_first_chunk::<SALT_BYTES>()
        .ok_or(Error::DecryptionFailed)?;
    let length = rest
        .len()
        .checked_sub(usize::try_from(TAG_BYTES).unwrap_or(usize::MAX))
        .ok_or(Error::DecryptionFailed)?;
    let nonce = Nonce::assume_unique_for_key([0; NONCE_LEN]);
    let mut plaintext = rest.to_vec();
    let result = cipher(&secret.derive("text", salt)).open_in_place(
        nonce,
        Aad::from(context),
        &mut plaintext,
    );
    result.map_err(|_| Error::DecryptionFailed)?;
    plaintext.truncate(length);
    if secret.salt(&[b"text", context, &plaintext]) == *salt {
        Ok(plaintext)
    } else {
        Err(Error::DecryptionFailed)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn decryption_requires_original_secret_context_and_ciphertext(
            plaintext in proptest::collection::vec(any::<u8>(), 0..200),
            context in "[a-z]{0,8}",
            position in any::<prop::sample::Index>(),
            flip in 1..=u8::MAX,
        ) {
            let secret = Secret::new([7; 32]);
            let bytes = encrypt(&secret, context.as_bytes(), &plaintext);
            let decrypted = decrypt(&secret, context.as_bytes(), &bytes);
            prop_assert_eq!(decrypted.as_ref(), Ok(&plaintext));
            prop_assert!(decrypt(&Secret::new([8; 32]), context.as_bytes(), &bytes).is_err());
            prop_assert!(decrypt(&secret, b"another", &bytes).is_err());
            let position = position.index(bytes.len());
            let mut modified = bytes.clone();
            modified[position] ^= flip;
            prop_assert!(decrypt(&secret, context.as_bytes(), &modified).is_err());
            prop_assert!(decrypt(&secret, context.as_bytes(), &bytes[..position]).is_err());
        }

        #[test]
        fn different_plaintexts_use_different_cipher_keys(
            left in proptest::collection::vec(0..3_u8, 0..6),
            right in proptest::collection::vec(0..3_u8, 0..6),
        ) {
            let secret = Secret::new([7; 32]);
            let salt = |plaintext: &[u8]| encrypt(&secret, b"", plaintext)[..SALT_BYTES].to_vec();
            prop_assert_eq!(salt(&left) == salt(&right), left == right);
        }
    }
}
