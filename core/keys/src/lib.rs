//! Encryption at rest: the key hierarchy, the ciphertext formats and the storage of keys.
//!
//! A coordinator encrypts an object's content and attributes before it sends them anywhere, so
//! nodes store, move and repair data without decrypting it. `docs/reference/encryption-format.md`
//! specifies the complete format and includes an example in Python.
//!
//! # Invariants
//!
//! - Every cipher key that is used with a nonce is derived from a digest of the plaintext that it
//!   encrypts. A key and nonce are therefore never used for two different plaintexts, even if the
//!   random number generator repeats its output.
//! - Plaintext is returned only after it has been authenticated.
//! - If keys are unavailable, an operation fails. It never falls back to storing plaintext.
//!
//! # Modules
//!
//! - `secret`: key derivation.
//! - `message`: encryption of short values.
//! - [`content`]: encryption of object content in frames.
//! - `content_id`: encryption of content digests.
//! - `member`: encryption of the details of a pack member.
//! - [`keyring`]: the key hierarchy.
//! - [`object_store`]: encryption of everything that a volume stores in object storage.
//! - [`pack`]: encryption of packs.
//! - `tenant_keys`: the keys of all tenants, or of only some.
//! - [`mod@file`]: the keyring and root key files.
//! - [`provider`]: external key providers that encrypt the keyring file.
//! - [`shares`]: recovery shares of the root key.
//! - [`signature`]: signatures of the root key.
//! - [`cache`]: the in-memory keyring of a running process.
//! - [`bundle`]: an encrypted backup of the keys and certificates.

pub mod bundle;
pub mod cache;
pub mod content;
mod content_id;
mod error;
pub mod file;
mod hex;
pub mod keyring;
mod member;
mod message;
pub mod object_store;
pub mod pack;
pub mod provider;
mod secret;
pub mod shares;
pub mod signature;
mod tenant_keys;
mod trust;

pub use cache::Keys;
pub use content::{ContentKey, ExtentKey, SectionKey};
pub use error::Error;
pub use file::KeyringFile;
pub use keyring::{Keyring, RootKey, WriteEncryptor};
pub use provider::Provider;
pub use secret::Secret;
pub use trust::SignedTrust;
