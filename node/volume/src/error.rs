//! The errors of a volume, and how callers should handle them.

use std::{io, sync::Arc};

use pacsvault_model::{
    ids::{ClusterId, NodeName, VolumeId},
    shard::ShardId,
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

use crate::io_error::ResourceShortage;

/// The reason why a volume operation failed.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The directory is not a volume yet. Check that it is the intended directory, and then format
    /// it.
    #[error("the directory is not a volume: the identity file is missing")]
    NotFormatted,
    /// The directory already contains a volume or other files, so it was not formatted.
    #[error("cannot format the volume: the directory is not empty (it contains {found})")]
    NotEmpty {
        /// The name of one file in the directory.
        found: String,
    },
    /// The identity file is corrupt. Restore it, or retire the volume and let repair rebuild its
    /// shards.
    #[error("the volume identity file is corrupt: {reason}")]
    IdentityCorrupt {
        /// The check that failed.
        reason: &'static str,
    },
    /// The volume belongs to another node or cluster. A disk was swapped, or the wrong directory is
    /// configured.
    #[error("volume {volume} belongs to node {node} of cluster {cluster}, not to this node")]
    WrongOwner {
        volume: VolumeId,
        /// The node that owns the volume.
        node: NodeName,
        /// The cluster to which that node belongs.
        cluster: ClusterId,
    },
    /// An I/O error occurred while opening or formatting the volume. Nothing was acknowledged.
    /// Check the disk.
    #[error("cannot {step}")]
    Open {
        /// The step that failed.
        step: &'static str,
        #[source]
        source: Arc<io::Error>,
    },
    /// The shard does not match its header, because the sender built it incorrectly or it was
    /// corrupted in transit. The sender must encode it again.
    #[error("shard {shard} is malformed: {reason}")]
    Malformed {
        shard: ShardId,
        /// The check that failed.
        reason: &'static str,
    },
    /// A shard with different content is stored under the same ID. Write IDs are random, so this
    /// indicates a bug in the sender.
    #[error("shard {shard} already exists with different content")]
    Conflict { shard: ShardId },
    /// The shard is not on this volume.
    #[error("shard {shard} was not found on volume {volume}")]
    NotFound { shard: ShardId, volume: VolumeId },
    /// The requested range starts after the end of the shard.
    #[error(
        "cannot read shard {shard} at offset {offset_bytes}: it is only {shard_bytes} bytes long"
    )]
    Range {
        shard: ShardId,
        shard_bytes: u64,
        offset_bytes: u64,
    },
    /// The stored bytes are corrupt. Do not retry; read another shard of the stripe and report this
    /// one for repair.
    #[error("checksum mismatch in shard {shard} on volume {volume} at offset {offset_bytes}")]
    Corrupt {
        shard: ShardId,
        volume: VolumeId,
        /// The offset within the shard of the chunk that failed verification.
        offset_bytes: u64,
    },
    /// The device reported a read error. Read another shard of the stripe.
    #[error("cannot read shard {shard} from volume {volume}")]
    Read {
        shard: ShardId,
        volume: VolumeId,
        #[source]
        source: Arc<io::Error>,
    },
    /// This request encountered an I/O error. The volume rejects all writes until it is reopened,
    /// so write to another volume.
    #[error("cannot {step} on volume {volume}")]
    Write {
        /// The step that failed.
        step: &'static str,
        volume: VolumeId,
        #[source]
        source: Arc<io::Error>,
    },
    /// The process or the host lacks a resource or a file permission. The disk has not failed, and
    /// the volume recovers automatically when the shortage ends. Retry, or use another volume or
    /// shard.
    #[error("cannot {step} on volume {volume} because of a system limit or file permissions")]
    ResourceExhausted {
        /// The step that failed.
        step: &'static str,
        volume: VolumeId,
        shortage: ResourceShortage,
        #[source]
        source: Arc<io::Error>,
    },
    /// An earlier request encountered an I/O error. Write to another volume. An operator must check
    /// the disk.
    #[error("volume {volume} is read-only after a failure: {reason}")]
    Poisoned {
        volume: VolumeId,
        /// The error that made the volume read-only.
        reason: Arc<str>,
    },
    /// The write would use reserved space, or the disk is full. Write to another volume.
    #[error(
        "volume {volume} is full: {free_bytes} bytes are free, and {reserve_bytes} bytes are \
         reserved"
    )]
    Full {
        volume: VolumeId,
        free_bytes: u64,
        /// The free space that this kind of write must leave.
        reserve_bytes: u64,
    },
    /// The write queue of the volume is full. Back off and retry.
    #[error("volume {volume} is busy: {waiting} requests are queued")]
    Busy {
        volume: VolumeId,
        /// The number of queued requests.
        waiting: usize,
    },
    /// The disk does not complete operations. The request had no effect, so use another volume. The
    /// volume recovers automatically when the disk responds again.
    #[error("volume {volume} is out of service because I/O on its disk has stalled")]
    Stalled { volume: VolumeId },
    /// A request to object storage failed or was not sent. This does not show that the shard is
    /// damaged. Retry, or use another volume or shard.
    #[error("cannot use bucket {bucket} of volume {volume}: {reason}")]
    ObjectStore {
        volume: VolumeId,
        bucket: Arc<str>,
        code: ErrorCode,
        reason: Arc<str>,
    },
    /// The node is shutting down. The outcome of the operation is unknown.
    #[error("volume {volume} is shutting down")]
    Closed { volume: VolumeId },
}

impl Error {
    /// Returns the error class, which determines how the caller may react.
    pub fn class(&self) -> Class {
        self.class_and_code().0
    }

    /// Returns the error code, which is documented in `docs/reference/errors/`.
    pub fn code(&self) -> ErrorCode {
        self.class_and_code().1
    }

    fn class_and_code(&self) -> (Class, ErrorCode) {
        match self {
            Self::NotFormatted
            | Self::NotEmpty { .. }
            | Self::WrongOwner { .. }
            | Self::Open { .. } => (Class::Reject, ErrorCode::VolumeMissing),
            Self::IdentityCorrupt { .. } => (Class::Corrupt, ErrorCode::VolumeMissing),
            Self::Malformed { .. } | Self::Conflict { .. } | Self::Range { .. } => {
                (Class::Reject, ErrorCode::Internal)
            }
            Self::NotFound { .. } => (Class::NotFound, ErrorCode::ShardNotFound),
            Self::Corrupt { .. } => (Class::Corrupt, ErrorCode::ShardCorrupt),
            Self::Read { .. } => (Class::Corrupt, ErrorCode::VolumeIoError),
            Self::Write { .. } => (Class::Unknown, ErrorCode::VolumeIoError),
            Self::ResourceExhausted { shortage, .. } => (Class::Retry, shortage.code()),
            Self::Poisoned { .. } => (Class::Retry, ErrorCode::VolumeReadOnly),
            Self::Full { .. } => (Class::Exhausted, ErrorCode::VolumeFull),
            Self::Busy { .. } => (Class::Exhausted, ErrorCode::VolumeBusy),
            Self::Stalled { .. } => (Class::Retry, ErrorCode::VolumeStalled),
            Self::ObjectStore { code, .. } => (Class::Retry, *code),
            Self::Closed { .. } => (Class::Unknown, ErrorCode::VolumeBusy),
        }
    }

    /// Returns a function that wraps an I/O error from `step` in `Error::Open`.
    pub(crate) fn open(step: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Open {
            step,
            source: Arc::new(source),
        }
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
