//! The way into the archive. C-STORE, STOW-RS, gRPC, the clients and imports all
//! [receive](Incoming::receive) an instance and then [accept](Incoming::accept) it.
//!
//! # Invariants
//!
//! - Success is reported only after the instance is durable.
//! - The stored object is exactly the received bytes. If they lack part of the prefix that a DICOM
//!   file has before its data set, the missing part is prepended.
//! - An instance that is already stored is acknowledged with the stored file if it has the same content.
//!   Otherwise it becomes a pending version, unless its sender may replace it.
//! - Only the header and a few chunks of a new instance are buffered here. A long header is charged to
//!   the sender's memory budget.
//! - An instance whose transfer is interrupted, or that has a defect, is not stored.
//! - A rejection note is acknowledged only after its rejections have been committed.

mod application;
mod error;
mod fingerprint;
mod head;
mod hold;
mod incoming;
pub(crate) mod rejection_notes;
mod repeated;
mod sender;
mod spool;
mod truncation;

pub use self::hold::Hold;
pub use application::{Stored, pack_member, store_source, store_stream};
pub use error::AcceptError;
pub use incoming::{Accepted, Incoming, Route};
pub use repeated::{Transcoder, reconcile};
pub use sender::{Sender, StoreOptions};
