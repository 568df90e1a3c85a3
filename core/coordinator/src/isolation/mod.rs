//! Lets a gateway keep reading while its site cannot reach a quorum.
//!
//! A node that has lost contact with the leader serves *stale reads* from its own replica to callers
//! whose actor allows them. [`watch`] decides whether this coordinator uses them, and publishes the
//! decision in the [`IsolationState`]. A coordinator that does not run it is never isolated.
//!
//! # Invariants
//!
//! - A catalog request allows a stale reply only while the state is isolated. One isolated node
//!   therefore causes no stale reads as long as another reachable node has a quorum.
//! - [`IsolationState::stale_since`] reports every operation that can have received a stale reply.
//! - While the state is isolated, no call waits for a site that is unreachable.

mod availability;
pub(crate) mod gate;
pub(crate) mod probed;
pub(crate) mod state;
mod survey;

pub use availability::check_available;
pub use state::{Isolation, IsolationState, quorum_required};
pub use survey::watch;
