//! Keys, what is encrypted with them, and who guards them.
//!
//! A coordinator encrypts content and its description before anything leaves it. Nodes store, move and repair what they cannot read. The
//! whole format, with an example in Python, is in `docs/reference/encryption-format.md`.
//!
//! **Invariants.**
//! - Every key of a cipher follows from a digest of what it encrypts. So no key and nonce ever meet two texts, also when random numbers
//!   repeat.
//! - Nothing of an encrypted text leaves before it was proven.
//! - Without keys there is an error, never clear text.
//!
//! Modules: `secret` (how one secret follows from another), `message` (short texts), [`content`] (frames), [`keyring`] (which key is for
//! what), [`file`] (where keys lie), [`provider`] (who guards them), [`shares`] (the root key on paper), [`holder`] (keys of a running
//! process), [`bundle`] (keys and certificates in a file that the shares open).

pub mod bundle;
pub mod content;
mod error;
pub mod file;
mod hex;
pub mod holder;
pub mod keyring;
mod message;
pub mod provider;
mod secret;
pub mod shares;

pub use content::{ContentKey, StripeKey};
pub use error::Error;
pub use file::Guarded;
pub use holder::Keys;
pub use keyring::{Keyring, RootKey, Writing};
pub use provider::Provider;
pub use secret::Secret;
