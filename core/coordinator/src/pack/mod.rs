//! Writes, verifies and inspects packs, which store many instances of a study in one write.
//!
//! [`PackWriter`] stores a pack and returns its records, and [`verify_pack`] checks a pack that
//! another process has written. Neither proposes anything to the catalog. The content of a member
//! is read with an ordinary [`crate::Download`].

mod excerpts;
mod join;
mod receipt;
mod sources;
mod verifier;
mod writer;

pub use crate::{
    pack_format::{ExcerptGroup, Piece},
    read_back::VerifyError,
};
pub use excerpts::ExcerptReader;
pub use receipt::member_receipt;
pub use sources::check_readable;
pub use verifier::verify_pack;
pub use writer::{NewMember, PackOptions, PackWriter, WrittenPack};
