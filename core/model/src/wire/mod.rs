//! The generated Protobuf types ([`v1`]), and their conversions to and from domain types.
//!
//! # Generated types and domain types
//!
//! `proto/pacsvault/v1` defines every wire message and stored record once. The following rule
//! determines whether code uses the generated type or a domain type.
//!
//! 1. **A message has a domain type only if that type adds something**: validation, typed
//!    identifiers and enums, or methods that algorithms use. Commands, commit records, shard
//!    headers, the layout and the requests of the data path are examples. The message is converted
//!    at the boundary where it is decoded. A large message can be wrapped instead of copied, as in
//!    [`Policy`](crate::policy::Policy).
//! 2. **Every other message is used directly**, and has no hand-written copy. This applies to
//!    reports, to the records that the catalog stores for its features, and to most requests of the
//!    `Governance` and `Buckets` services.
//! 3. **A generated value is not validated.** The code that acts on one of its fields checks that
//!    field first, with [`parse_text`], [`parse_fixed`] or [`parse`] where they apply. For a
//!    request, the RPC handler performs the check. For a message inside a command, the catalog
//!    feature that applies the command performs it.
//! 4. **The storage algorithms use only domain types.** This rule covers the erasure code, layout
//!    and placement, volumes, the coordinator, consensus and the repair planner, among others.
//!    `xtask/src/layers.rs` has the list and its exceptions.
//! 5. **Generated types have one import path**, `pacsvault_model::wire::v1`, and are never
//!    re-exported individually, so a reader can recognize them. Only the gRPC clients and servers
//!    come from `pacsvault_proto`. Inside this crate, the modules that `wire` depends on use
//!    `crate::encoding::v1`, and `dicom/`, which is below this crate, uses `pacsvault_proto`. For
//!    applications, `pacsvault_client` re-exports the whole module.
//!
//! `cargo xtask layers` checks points 4 and 5.
//!
//! # Invariants
//!
//! - A conversion to a domain type checks every field, and a violation names its field
//!   ([`InvalidField`]). Converting a valid domain value to its message and back returns the same
//!   value.
//! - Data that is applied or stored begins with a format byte and is read strictly
//!   ([`decode_framed`]). An unknown format, command or field is an error, because a replica that
//!   skipped it would diverge. Messages that are only transmitted are read leniently, so that nodes
//!   of adjacent versions can communicate.
//! - Encoding is deterministic.

mod command;
mod governance;
mod health;
mod identity;
mod layout;
mod open_pack;
mod pack;
mod proposal;
mod recovery;
mod shard;
mod source;
mod stored;

pub use health::parse_scrub_status;
pub use layout::{failure_set_messages, parse_on_behalf_of, parse_version, parse_volume_state};
pub use proposal::{EncodedCommand, Entry, Proposal, ProposalMessage};
pub use shard::parse_shard_id;
pub use stored::{
    PlacementEncoding, parse_relocation, parse_stored_version, relocation_message,
    stored_version_message,
};

pub use crate::encoding::{
    InvalidField, Parsed, copy_bytes, decode_framed, encode_framed, encode_volume_ids, parse,
    parse_all, parse_fixed, parse_optional_text, parse_text, parse_u8, parse_volume_ids, required,
    v1,
};
