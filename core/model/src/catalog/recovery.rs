//! The steps of a disaster recovery, which fills an empty cluster from a backup.

use bytes::Bytes;

use crate::{
    catalog::reports::Report,
    encoding::v1,
    ids::{Digest, Extent, ObjectKey, VersionNumber, WallMillis},
    origin::Origin,
    policy::Policy,
};

/// One step of a recovery.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// Closes the cluster to all but the operator who asks.
    Begin {
        /// Of the old audit log.
        records: u64,
        /// Their root.
        root: Digest,
        /// Subjects that may do nothing from now on.
        revoked: Vec<String>,
    },
    /// The next lines of the old audit log, with their encrypted reasons.
    Log(Vec<(String, Bytes)>),
    /// A legal hold as it was.
    Hold {
        /// On what.
        extent: Extent,
        /// Of the case.
        name: String,
        /// Who placed it.
        by: String,
        /// When.
        since: WallMillis,
    },
    /// Dates of a study. None moves nearer.
    Dates(Extent, Vec<v1::RetentionDate>),
    /// The numbers up to this one are not given any more.
    Skip(ObjectKey, VersionNumber),
    /// The next write is this version, even if it has the content of the current one.
    Expect(ObjectKey, VersionNumber),
    /// When and by whom versions of one study or bucket were stored.
    Backdate(Vec<Stored>),
    /// What was known of a repository or a medium, with its last report checked.
    Report(Report, v1::JobReportRecord),
    /// A bucket with its settings.
    Bucket(Extent, v1::BucketRecord),
    /// Opens the cluster again, with this policy.
    End(Policy),
}

impl Step {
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
            | Self::End(_) => 1,
        }
    }
}

/// How a version came to be.
#[derive(Debug, Clone, PartialEq)]
pub struct Stored {
    /// As the catalog has it.
    pub key: ObjectKey,
    /// Its number.
    pub version: VersionNumber,
    /// When.
    pub time: WallMillis,
    /// By whom.
    pub origin: Origin,
    /// In a bucket: its lock and tags.
    pub terms: Option<v1::VersionSettings>,
}
