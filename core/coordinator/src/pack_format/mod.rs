//! The plaintext formats of every write: the extent of each version, and the excerpts of all of them.
//!
//! This module performs no I/O and no cryptography. It tells a reader which byte ranges to fetch and
//! decodes them. `docs/reference/pack-format.md` specifies the complete format.
//!
//! # Invariants
//!
//! - Compression is lossless for any content. It does not depend on the content being DICOM.
//! - For any input, a decoder returns either exactly the requested number of bytes or an error. No
//!   length in the input causes an allocation before it has been checked against a fixed limit.
//! - The format has no checksums of its own, because every byte is authenticated when it is
//!   decrypted. Callers must pass only authenticated plaintext.

mod block;
mod error;
mod excerpt;
mod member;
mod planes;
mod trailer;
mod zstandard;

pub use block::BLOCK_BYTES;
pub use error::Error;
pub use excerpt::{EXCERPT_BYTES_MAX, ExcerptGroup, MemberExcerpt, Piece};
pub use member::{MemberDecoder, MemberEncoder, MemberRead, decode_extent, extent_bytes_max};
pub use trailer::{ExcerptWriter, FORMAT_VERSION, Trailer};
