//! The errors of starting, running and recovering a replica.

use pacsvault_ports::kv::{InstallError, KvError};

/// An error that prevents a replica from starting or forces it to stop.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A store failed. It must be reopened before it is used again.
    #[error("the Raft store failed")]
    Store(#[from] KvError),
    /// The files of a store failed verification. The replica must be replaced.
    #[error("{0}")]
    StoreCorrupt(String),
    /// A snapshot could not be installed.
    #[error("cannot install the catalog snapshot")]
    Install(#[from] InstallError),
    /// A stored record cannot be decoded. Either a newer release wrote it, or an operator must
    /// reset this replica.
    #[error("Raft record \"{record}\" is corrupt: {reason}")]
    Corrupt { record: String, reason: String },
    /// The options are inconsistent, for example because the heartbeat interval exceeds the
    /// election timeout.
    #[error("invalid Raft options: {0}")]
    InvalidOptions(String),
    /// The data belongs to another node, incarnation or cluster, or this node cannot use it, for
    /// example because the Raft log is missing.
    #[error("the Raft data in this directory belongs to {0}")]
    ForeignData(String),
    /// The node began to shut down during startup.
    #[error("the node is shutting down")]
    Stopping,
    /// openraft stopped for the given reason.
    #[error("the replica stopped: {0}")]
    Fatal(String),
    #[error("cannot rewind the catalog: {0}")]
    Rewind(String),
}
