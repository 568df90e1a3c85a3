//! Isolated mode, in which a node that cannot reach a quorum serves reads from its own replica.
//!
//! This module determines whether the node is isolated and may serve, and keeps the audit records of
//! that time until they can be merged into the audit log. `pacsvault-governance` decides which
//! requests are served. ADR 24 explains the design.

mod contact;
mod detector;
mod frame;
mod journal;
mod merge;
mod mode;
mod segments;

pub use mode::{Isolation, IsolationParts};
pub use segments::SEGMENT_BYTES;

use std::io;

use pacsvault_ports::env::{Env, blocking};

async fn run_io<T: Send + 'static>(
    env: &dyn Env,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let result = blocking(env, work).await;
    result.ok_or_else(|| io::Error::other("the node is shutting down"))?
}
