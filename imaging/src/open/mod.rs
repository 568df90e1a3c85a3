//! The way out of the archive.
//!
//! [`listing::open_study`] authorizes and audits a read, and returns the visible instances with their
//! [`OutgoingView`](outgoing::OutgoingView). [`retrieval`] reads an instance as a
//! [`StoredFile`](outgoing::StoredFile), which has no bytes until that view is applied to it.
//!
//! The functions that return stored bytes are listed in `gateway/clippy.toml`. A protocol adapter or a
//! service that calls one fails the build checks unless it states a reason.

mod decode_ahead;
pub mod listing;
pub mod outgoing;
pub mod retrieval;
