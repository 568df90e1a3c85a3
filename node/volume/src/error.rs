//! What can go wrong in a volume, and what the caller should do about it.

use std::{io, sync::Arc};

use pacsvault_model::{
    ids::{ClusterId, NodeName, VolumeId},
    shard::ShardId,
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

use crate::io_error::Lack;

/// Why a volume did not do what it was asked.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The directory holds no volume yet. Format it, if it is the right one.
    #[error("the directory is not a volume: the identity file is missing")]
    NotFormatted,
    /// The directory already holds a volume or other files. Formatting it would lose them.
    #[error("cannot format the volume: the directory is not empty (it contains {found})")]
    NotEmpty {
        /// A file found there.
        found: String,
    },
    /// The identity file cannot be believed. Restore it, or retire the volume and let repair rebuild its shards.
    #[error("the volume identity file is corrupt: {reason}")]
    IdentityDamaged {
        /// Which check failed.
        reason: &'static str,
    },
    /// The volume belongs to someone else. A disk was swapped, or the wrong directory is configured.
    #[error("volume {volume} belongs to node {node} of cluster {cluster}, not to this node")]
    Foreign {
        /// The volume found.
        volume: VolumeId,
        /// Whose it is.
        node: NodeName,
        /// In which cluster.
        cluster: ClusterId,
    },
    /// Opening failed. Nothing was promised; look at the disk.
    #[error("cannot {step}")]
    Open {
        /// What was being done.
        step: &'static str,
        /// Why it failed.
        #[source]
        source: Arc<io::Error>,
    },
    /// The shard does not agree with its own header. The sender's fault, or damage on the way: build it again.
    #[error("shard {shard} is malformed: {reason}")]
    Malformed {
        /// Which.
        shard: ShardId,
        /// Which rule it breaks.
        reason: &'static str,
    },
    /// Other bytes are stored under this id. Ids are drawn at random: a broken writer.
    #[error("shard {shard} already exists with different content")]
    Conflict {
        /// Which.
        shard: ShardId,
    },
    /// Not on this volume.
    #[error("shard {shard} was not found on volume {volume}")]
    NotFound {
        /// Which.
        shard: ShardId,
        /// Where.
        volume: VolumeId,
    },
    /// The range begins beyond the end of the shard.
    #[error("cannot read shard {shard} at offset {offset_bytes}: it is only {shard_bytes} bytes long")]
    Range {
        /// Which.
        shard: ShardId,
        /// Its size.
        shard_bytes: u64,
        /// Where the range begins.
        offset_bytes: u64,
    },
    /// Not the bytes we wrote. Do not retry: read another shard of the stripe and report this one for repair.
    #[error("checksum mismatch in shard {shard} on volume {volume} at offset {offset_bytes}")]
    Corrupt {
        /// Which.
        shard: ShardId,
        /// Where.
        volume: VolumeId,
        /// First byte, in the shard, of the chunk that fails.
        offset_bytes: u64,
    },
    /// The device refused to read. Read another shard of the stripe.
    #[error("cannot read shard {shard} from volume {volume}")]
    Read {
        /// Which.
        shard: ShardId,
        /// Where.
        volume: VolumeId,
        /// Why.
        #[source]
        source: Arc<io::Error>,
    },
    /// This very request met an I/O error. The volume takes no more writes until reopened; write elsewhere.
    #[error("cannot {step} on volume {volume}")]
    Write {
        /// What was being done.
        step: &'static str,
        /// Where.
        volume: VolumeId,
        /// Why.
        #[source]
        source: Arc<io::Error>,
    },
    /// The process or the machine is short of something, which is no fault of the disk. Nothing was done; the volume goes on by
    /// itself when that is over. Write elsewhere, or read another shard, or ask again.
    #[error("cannot {step} on volume {volume} because of a system limit or file permissions")]
    Lacking {
        /// What was being done.
        step: &'static str,
        /// Where.
        volume: VolumeId,
        /// Of what.
        lack: Lack,
        /// In the system's words.
        #[source]
        source: Arc<io::Error>,
    },
    /// An earlier request met an I/O error. Write elsewhere; an operator must look at the disk.
    #[error("volume {volume} is read-only after a failure: {reason}")]
    Poisoned {
        /// Where.
        volume: VolumeId,
        /// The first error.
        reason: Arc<str>,
    },
    /// Beyond the watermark for this kind of write, or no room at all. Nothing was written; write elsewhere.
    #[error("volume {volume} is full: {room_bytes} bytes are free, and {reserve_bytes} bytes are reserved")]
    Full {
        /// Where.
        volume: VolumeId,
        /// Bytes left.
        room_bytes: u64,
        /// Bytes kept back from this kind of write.
        reserve_bytes: u64,
    },
    /// Too much is waiting for this volume. Back off.
    #[error("volume {volume} is busy: {waiting} requests are queued")]
    Busy {
        /// Where.
        volume: VolumeId,
        /// How many.
        waiting: usize,
    },
    /// The node is stopping; whether the work was done is unknown.
    #[error("volume {volume} is shutting down")]
    Closed {
        /// Where.
        volume: VolumeId,
    },
}

impl Error {
    /// What the caller may do.
    pub fn class(&self) -> Class {
        self.row().0
    }

    /// Returns the error code, which is documented in `docs/reference/errors/`.
    pub fn code(&self) -> ErrorCode {
        self.row().1
    }

    fn row(&self) -> (Class, ErrorCode) {
        match self {
            Self::NotFormatted => (Class::Reject, ErrorCode::VolumeMismatch),
            Self::NotEmpty { .. } => (Class::Reject, ErrorCode::VolumeMismatch),
            Self::IdentityDamaged { .. } => (Class::Corrupt, ErrorCode::VolumeIdentityCorrupt),
            Self::Foreign { .. } => (Class::Reject, ErrorCode::VolumeMismatch),
            Self::Open { .. } => (Class::Reject, ErrorCode::VolumeOpenFailed),
            Self::Malformed { .. } => (Class::Reject, ErrorCode::InvalidShardRequest),
            Self::Conflict { .. } => (Class::Reject, ErrorCode::InvalidShardRequest),
            Self::NotFound { .. } => (Class::NotFound, ErrorCode::ShardNotFound),
            Self::Range { .. } => (Class::Reject, ErrorCode::InvalidShardRequest),
            Self::Corrupt { .. } => (Class::Corrupt, ErrorCode::ShardCorrupt),
            Self::Read { .. } => (Class::Corrupt, ErrorCode::VolumeIoError),
            Self::Write { .. } => (Class::Unknown, ErrorCode::VolumeIoError),
            Self::Lacking { lack, .. } => (Class::Retry, lack.code()),
            Self::Poisoned { .. } => (Class::Retry, ErrorCode::VolumeReadOnly),
            Self::Full { .. } => (Class::Exhausted, ErrorCode::VolumeFull),
            Self::Busy { .. } => (Class::Exhausted, ErrorCode::VolumeBusy),
            Self::Closed { .. } => (Class::Unknown, ErrorCode::VolumeClosed),
        }
    }

    pub(crate) fn open(step: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Open { step, source: Arc::new(source) }
    }
}

impl From<Error> for RequestError {
    fn from(error: Error) -> Self {
        use std::error::Error as _;
        let mut message = error.to_string();
        let mut source = error.source();
        while let Some(cause) = source {
            message.push_str(": ");
            message.push_str(&cause.to_string());
            source = cause.source();
        }
        RequestError::new(error.class(), error.code(), message)
    }
}
