//! Errors from reading or applying catalog state.

use crate::ids::{Digest, LogIndex};

/// A failure of the key-value store that backs a catalog view. It is fatal for the replica.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{step}: {message}")]
pub struct ViewError {
    /// The operation that failed.
    pub step: &'static str,
    /// The error message of the store.
    pub message: String,
}

/// An error from reading or updating the catalog.
///
/// While the catalog applies a log entry, every variant stops the replica, because continuing could
/// make its state diverge. In a query, [`Error::PageToken`] indicates an invalid request, and all
/// other variants are still fatal.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The underlying store failed.
    #[error("cannot read the catalog")]
    View(#[from] ViewError),
    /// A record or message starts with an unknown format byte. If a newer release wrote it, this
    /// node must be upgraded.
    #[error("{record_kind} has format {format}, which this version does not support")]
    Format {
        /// The kind of record.
        record_kind: &'static str,
        /// The first byte of the record.
        format: u8,
    },
    /// The stored catalog or a log entry uses a cluster version that this build does not support.
    #[error(
        "cluster version {version} is active, but this binary does not support it; run the \
         pacsvault version that wrote this data directory"
    )]
    Version {
        /// The active cluster version.
        version: u32,
    },
    /// The bytes are not a valid encoding.
    #[error("cannot decode {record_kind}: {reason}")]
    Unreadable {
        /// The kind of record.
        record_kind: &'static str,
        reason: String,
    },
    /// Two catalog records contradict each other.
    #[error("the catalog is inconsistent: {0}")]
    Inconsistent(String),
    /// A log entry was applied out of order or more than once.
    #[error("cannot apply log entry {index} after entry {applied}")]
    Order {
        /// The index of the rejected entry.
        index: LogIndex,
        /// The index of the last applied entry.
        applied: LogIndex,
    },
    /// This replica's state differs from the leader's state after the same log entry.
    #[error(
        "this replica has diverged: its state digest after log entry {index} is {local_digest}, \
         but the leader's is {leader_digest}"
    )]
    Diverged {
        /// The log entry after which the digests were computed.
        index: LogIndex,
        local_digest: Digest,
        leader_digest: Digest,
    },
    /// The page token was not issued by this listing. The caller must restart the listing.
    #[error("the page token is not valid for this listing")]
    PageToken,
}
