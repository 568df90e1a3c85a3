//! Messages of the schema (`proto/pacsvault/v1`) to types of this crate and back: one conversion each way, for the API, the log, the
//! catalog's records and receipts alike.
//!
//! **Invariants.**
//! - Every field of a message is checked where it becomes a type; a violation names its field ([`Invalid`]). Both directions are
//!   inverse for values that the types can hold.
//! - What is applied or stored begins with a format byte and is read *strictly* ([`open`]): an unknown format, command or field is an
//!   error, because a replica that skips what it does not know diverges. What only travels is read leniently by whoever decodes the
//!   message, so that nodes of neighbouring versions understand each other.
//! - Encoding is deterministic.

mod command;
mod govern;
mod health;
mod layout;
mod proposal;
mod recovery;
mod shard;
mod stored;

pub use health::scrub_age;
pub use layout::{failures_messages, on_behalf_of, version, volume_state};
pub use proposal::{EncodedCommand, Entry, Proposal, ProposalMessage};
pub use shard::shard_id;
pub use stored::{Placed, moved, moved_message, stored, stored_message};

pub use crate::encoding::{
    Invalid, Parsed, fixed, frame, open, optional_text, parse, parse_all, raw, required, small, text, v1, volume_bytes,
    volume_ids,
};
