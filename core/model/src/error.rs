//! Errors from reading or applying catalog state.

use crate::ids::{Digest, LogIndex};

/// The store below a view failed. Fatal for the replica.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{step}: {message}")]
pub struct ViewError {
    /// What was being done.
    pub step: &'static str,
    /// The store's words.
    pub message: String,
}

/// Why the catalog cannot go on. In `apply` every one of them stops the replica: going on would be a guess. In a
/// query, [`Error::PageToken`] is the caller's fault and the others are as fatal as in `apply`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The store below failed.
    #[error("cannot read the catalog")]
    View(#[from] ViewError),
    /// A record or message begins with a format byte of a newer (or no) version. Upgrade this node.
    #[error("{what} has format {format}, which this version does not support")]
    Format {
        /// Which kind of record.
        what: &'static str,
        /// Its first byte.
        format: u8,
    },
    /// The stored catalog or a log entry uses a cluster version that this build does not support.
    #[error(
        "cluster version {version} is active, but this binary does not support it; run the pacsvault version that \
         wrote this data directory"
    )]
    Version {
        /// The version in force.
        version: u32,
    },
    /// Bytes are not what our encoder writes.
    #[error("cannot decode {what}: {why}")]
    Unreadable {
        /// Which kind of record.
        what: &'static str,
        /// What is wrong.
        why: String,
    },
    /// Two records of the state contradict each other.
    #[error("the catalog is inconsistent: {0}")]
    Inconsistent(String),
    /// Entries were not applied in log order, each once.
    #[error("cannot apply log entry {index} after entry {applied}")]
    Order {
        /// The entry.
        index: LogIndex,
        /// The last one applied.
        applied: LogIndex,
    },
    /// This replica's state differs from the proposer's after the same entry.
    #[error(
        "this replica has diverged: its state digest after log entry {index} is {ours}, but the leader's is {theirs}"
    )]
    Diverged {
        /// After which entry.
        index: LogIndex,
        /// As remembered here.
        ours: Digest,
        /// As proposed.
        theirs: Digest,
    },
    /// A page token is not one that this listing gave out. Start the listing again.
    #[error("the page token is not valid for this listing")]
    PageToken,
}
