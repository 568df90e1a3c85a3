//! The way into the archive. C-STORE, STOW-RS, gRPC, the clients, imports and the queue all
//! [receive](Incoming::receive) an instance and then [accept](Incoming::accept) it.
//!
//! # Invariants
//!
//! - Success is reported only after the cluster has returned a receipt. While the site is isolated,
//!   an instance from a peer with `store_and_forward` is validated and queued instead.
//! - The stored object is exactly the received bytes. If they lack part of the prefix that a DICOM
//!   file has before its data set, the missing part is prepended. If the same data set is already
//!   stored with another prefix and cannot be replaced, the stored file is acknowledged instead.
//! - Only the header and a few chunks of an instance are buffered here. A long header is charged to
//!   the sender's memory budget.
//! - An instance whose transfer is interrupted, or that has a defect, is not stored.
//! - A rejection note is acknowledged only after its rejections have been committed.

mod application;
mod error;
mod head;
mod incoming;
mod rejection_notes;
mod resend;
mod sender;
mod truncation;

pub use application::{Stored, pack_member, store_source, store_stream};
pub use error::AcceptError;
pub use incoming::{Accepted, Incoming, Route};
pub use sender::{Sender, StoreOptions};
