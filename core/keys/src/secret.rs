//! 256-bit secrets, key derivation and keyed digests.

use std::fmt;

use aws_lc_rs::{
    hkdf::{HKDF_SHA256, Prk},
    hmac,
};
use pacsvault_model::encryption::{SALT_BYTES, Salt};
use zeroize::Zeroize;

/// The length of a [`Secret`].
pub const SECRET_BYTES: usize = 32;

/// A 256-bit secret. It is omitted from `Debug` output and zeroed when dropped.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret([u8; SECRET_BYTES]);

impl Secret {
    pub fn new(bytes: [u8; SECRET_BYTES]) -> Self {
        Self(bytes)
    }

    /// Generates a secret with the system's random number generator.
    pub(crate) fn generate() -> Self {
        let mut bytes = [0; SECRET_BYTES];
        aws_lc_rs::rand::fill(&mut bytes).expect("the system random number generator is available");
        Self(bytes)
    }

    /// Returns the raw bytes. The caller must not log them.
    pub fn expose(&self) -> &[u8; SECRET_BYTES] {
        &self.0
    }

    /// Derives an independent secret for the purpose that `label` and `data` identify.
    ///
    /// The derivation is HKDF-Expand with SHA-256 (`SPEC: RFC 5869 §2.3`), with the info string
    /// `"pacsvault " || label || 0x00 || data`.
    pub(crate) fn derive(&self, label: &str, data: &[u8]) -> Self {
        let prk = Prk::new_less_safe(HKDF_SHA256, &self.0);
        let info = [b"pacsvault ", label.as_bytes(), &[0], data];
        let mut bytes = [0; SECRET_BYTES];
        prk.expand(&info, HKDF_SHA256)
            .and_then(|output| output.fill(&mut bytes))
            .expect("32 bytes are within the HKDF output limit");
        Self(bytes)
    }

    /// Computes HMAC-SHA-256 over `parts`. To make the encoding unambiguous, every part except the
    /// last is prefixed with its length as a big-endian `u32`.
    pub(crate) fn digest(&self, parts: &[&[u8]]) -> [u8; SECRET_BYTES] {
        let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, &self.0));
        for (remaining, part) in (0..parts.len()).rev().zip(parts) {
            if remaining > 0 {
                context.update(&u32::try_from(part.len()).unwrap_or(u32::MAX).to_be_bytes());
            }
            context.update(part);
        }
        context
            .sign()
            .as_ref()
            .try_into()
            .expect("SHA-256 has 32 bytes")
    }

    /// Returns the result of `digest`, truncated to the length of a salt.
    pub(crate) fn salt(&self, parts: &[&[u8]]) -> Salt {
        *self
            .digest(parts)
            .first_chunk::<SALT_BYTES>()
            .expect("a digest is longer than a salt")
    }
}

impl Drop for Secret {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}
