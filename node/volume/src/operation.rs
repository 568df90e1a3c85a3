//! The write operations that a volume accepts, and their results.

use bytes::Bytes;
use pacsvault_model::{
    ids::LogIndex,
    shard::{DurableShard, ShardHeader, ShardId},
};

/// The reason for a write, which determines how much free space must remain after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// New content, which may fill at most 90% of the volume.
    Client,
    /// Rebuilding or moving acknowledged content, which may fill at most 85% of the volume.
    Repair,
}

/// A durable write operation.
#[derive(Debug, Clone)]
pub enum Op {
    /// Writes a shard.
    Put {
        header: ShardHeader,
        data: Bytes,
        /// Selects the free space reserve that applies.
        purpose: Purpose,
    },
    /// Deletes shards. Shards that are not on the volume are skipped.
    Delete {
        ids: Vec<ShardId>,
        /// The log entry that authorizes the deletion.
        authority: LogIndex,
    },
}

/// The result of a successful [`Op`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpOutcome {
    /// The shard is durable.
    Stored(DurableShard),
    /// This many shards were on the volume and have been deleted.
    Deleted(u64),
}
