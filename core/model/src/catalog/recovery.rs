//! The steps of a disaster recovery, which fills an empty cluster from a backup.

use bytes::Bytes;

use crate::{
    catalog::{identity::IdentityRecord, reports::Report},
    encoding::v1,
    ids::{Digest, ObjectKey, ObjectScope, Tenant, VersionNumber, WallMillis},
    origin::Origin,
    policy::Policy,
};

/// One step of a recovery.
#[derive(Debug, Clone, PartialEq)]
pub enum RecoveryStep {
    /// Starts the recovery and restricts the cluster to the requesting operator.
    Begin {
        /// The number of records in the original audit log.
        records: u64,
        /// The Merkle root of those records.
        root: Digest,
        /// The subjects to block from now on.
        blocked: Vec<String>,
        /// Whether the original cluster is still in use.
        is_rehearsal: bool,
        /// The ID of the snapshot, if it is in a repository.
        snapshot: String,
    },
    /// Appends lines of the original audit log, each with its encrypted reason.
    Log(Vec<(String, Bytes)>),
    /// Restores a legal hold.
    Hold {
        scope: ObjectScope,
        /// The name of the hold.
        name: String,
        /// The subject that placed the hold.
        placed_by: String,
        /// The time at which the hold was placed.
        since: WallMillis,
    },
    /// Restores the retention dates of a study. An existing date is never shortened.
    Dates(ObjectScope, Vec<v1::RetentionDate>),
    /// Marks the version numbers of a key as used, up to and including the given number.
    Skip(ObjectKey, VersionNumber),
    /// Assigns the given version number to the next write of a key, even if its content equals that
    /// of the current version.
    Expect(ObjectKey, VersionNumber),
    /// Restores the original commit time and origin of versions in one study.
    Backdate(Vec<RecoveredVersion>),
    /// Restores the job record of a backup repository or offline medium. The first field is the
    /// validated form of the record's last report.
    Report(Report, v1::JobReportRecord),
    /// Restores a bucket and its settings.
    Bucket(ObjectScope, v1::BucketRecord),
    /// Restores merges, demographic updates, holds on patients, rejections and accepted conflicts.
    Identity(Tenant, Vec<IdentityRecord>),
    /// Restores the tier and the pinned profile of a study.
    Placement(ObjectScope, v1::StudyPlacement),
    /// Lists a study or bucket whose content is still in the backup.
    Nearline(ObjectScope, v1::NearlineRecord),
    /// Reopens the cluster with the given policy.
    End(Policy),
    /// Moves a nearline study or bucket to the front of the queue.
    Request(ObjectScope),
    /// Records that all content of a nearline study or bucket has been copied.
    Copied(ObjectScope),
    /// Records that some content of a nearline study or bucket cannot be read.
    Failed(ObjectScope),
    /// Like [`Self::Request`], for one object of a nearline bucket.
    RequestObject(ObjectKey),
    /// Like [`Self::Copied`], for a requested object.
    CopiedObject(ObjectKey),
    /// Like [`Self::Failed`], for a requested object.
    FailedObject(ObjectKey),
}

impl RecoveryStep {
    /// Returns the cluster version that must be active before this step can enter the log.
    pub(crate) fn version(&self) -> u32 {
        match self {
            Self::Begin { .. }
            | Self::Log(_)
            | Self::Hold { .. }
            | Self::Dates(..)
            | Self::Skip(..)
            | Self::Expect(..)
            | Self::Backdate(_)
            | Self::Report(..)
            | Self::Bucket(..)
            | Self::Identity(..)
            | Self::Placement(..)
            | Self::Nearline(..)
            | Self::End(_)
            | Self::Request(_)
            | Self::Copied(_)
            | Self::Failed(_)
            | Self::RequestObject(_)
            | Self::CopiedObject(_)
            | Self::FailedObject(_) => 1,
        }
    }

    /// Returns the study or bucket if this step belongs to the copy of its content, which continues
    /// after the cluster has been opened.
    pub fn copied_scope(&self) -> Option<ObjectScope> {
        match self {
            Self::Expect(key, _) | Self::CopiedObject(key) | Self::FailedObject(key) => {
                Some(ObjectScope::containing(key))
            }
            Self::Backdate(versions) => Some(ObjectScope::containing(&versions.first()?.key)),
            Self::Copied(scope) | Self::Failed(scope) => Some(scope.clone()),
            Self::Begin { .. }
            | Self::Log(_)
            | Self::Hold { .. }
            | Self::Dates(..)
            | Self::Skip(..)
            | Self::Report(..)
            | Self::Bucket(..)
            | Self::Identity(..)
            | Self::Placement(..)
            | Self::Nearline(..)
            | Self::End(_)
            | Self::Request(_)
            | Self::RequestObject(_) => None,
        }
    }
}

/// The original metadata of a version that was recovered from a backup.
#[derive(Debug, Clone, PartialEq)]
pub struct RecoveredVersion {
    /// The object key as stored in the catalog.
    pub key: ObjectKey,
    pub version: VersionNumber,
    /// The original commit time.
    pub time: WallMillis,
    /// The origin of the original write.
    pub origin: Origin,
}
