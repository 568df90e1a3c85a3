//! Reports of backups, verifications, restore tests and offline media.

use crate::{
    encoding::{InvalidField, Parsed, v1},
    ids::WallMillis,
    policy::check_label,
};

/// The maximum length in bytes of a report's `detail` field.
pub const DETAIL_BYTES_MAX: usize = 300;
const DAY_MILLIS: u64 = 86_400_000;

/// The kind of job that a report describes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobKind {
    /// A snapshot was written to a backup repository.
    Backup,
    /// A backup repository was verified.
    Verify,
    /// Studies were restored from a backup repository and validated.
    RestoreTest,
    /// An offline medium was written or read back.
    Medium,
}

impl JobKind {
    pub const ALL: [Self; 4] = [Self::Backup, Self::Verify, Self::RestoreTest, Self::Medium];
    /// The kinds whose reports are named after a backup repository.
    pub const REPOSITORY_KINDS: [Self; 3] = [Self::Backup, Self::Verify, Self::RestoreTest];

    /// The name of the kind in job reports, messages and audit records.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Backup => "backup",
            Self::Verify => "verify",
            Self::RestoreTest => "restore-test",
            Self::Medium => "medium",
        }
    }

    /// Returns the longest interval in milliseconds that a client with a backup certificate may
    /// declare as the time until its next report.
    pub fn interval_ms_max(self) -> u64 {
        match self {
            Self::Backup => 35 * DAY_MILLIS,
            Self::Verify | Self::RestoreTest => 400 * DAY_MILLIS,
            Self::Medium => 5 * 366 * DAY_MILLIS,
        }
    }

    /// Returns the maximum number of distinct names of this kind. Repository names are limited
    /// because they become metric labels. Media names are limited because the records of all media
    /// must fit in one 2 MB response.
    pub fn names_max(self) -> usize {
        if self == Self::Medium { 4_000 } else { 16 }
    }
}

/// A validated [`v1::JobReport`].
#[derive(Debug, Clone, PartialEq)]
pub struct Report {
    kind: JobKind,
    message: v1::JobReport,
}

impl Report {
    /// The kind of job that the report describes.
    pub fn kind(&self) -> JobKind {
        self.kind
    }

    /// Returns the underlying Protobuf message.
    pub fn message(&self) -> &v1::JobReport {
        &self.message
    }
}

impl TryFrom<v1::JobReport> for Report {
    type Error = InvalidField;
    fn try_from(message: v1::JobReport) -> Parsed<Self> {
        let kind = JobKind::ALL
            .into_iter()
            .find(|kind| kind.as_str() == message.kind);
        let kind = kind.ok_or_else(|| {
            InvalidField::new("kind", "must be backup, verify, restore-test or medium")
        })?;
        check_label("name", &message.name)?;
        if message.detail.len() > DETAIL_BYTES_MAX || message.detail.contains(char::is_control) {
            return Err(InvalidField::new(
                "detail",
                format!("must be a single line of at most {DETAIL_BYTES_MAX} bytes"),
            ));
        }
        Ok(Self { kind, message })
    }
}

/// The state of a recurring job. The discriminants are exported as metric values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum JobState {
    /// The last run succeeded, and the next report is not yet due.
    Good = 1,
    /// The next report is overdue.
    Overdue = 2,
    /// The last run failed.
    Failed = 3,
    /// No report has been received, and the first one is not yet due.
    Pending = 4,
}

impl JobState {
    /// Returns the state of the job at the time `now`.
    pub fn from_record(record: &v1::JobReportRecord, now: WallMillis) -> Self {
        if record.at_millis > 0 && !record.last.as_ref().is_some_and(|last| last.ok) {
            Self::Failed
        } else if (1..now.0).contains(&record.due_millis) {
            Self::Overdue
        } else if record.at_millis == 0 {
            Self::Pending
        } else {
            Self::Good
        }
    }

    /// Returns the name of the state for display.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Good => "good",
            Self::Overdue => "overdue",
            Self::Failed => "failed",
            Self::Pending => "pending",
        }
    }
}

/// Returns the age of the oldest change that the latest successful backup lacks, which is 0 if there
/// is none. Returns `None` for other jobs, and if no backup has succeeded.
pub fn unsaved_change_age_ms(record: &v1::JobReportRecord, now: WallMillis) -> Option<u64> {
    let is_backup = record.last.as_ref()?.kind == JobKind::Backup.as_str();
    (is_backup && record.good_millis > 0).then(|| match record.unsaved_since_millis {
        0 => 0,
        since_millis => now.0.saturating_sub(since_millis),
    })
}

/// Returns whether a trash has reached 80% of its size limit.
pub fn is_trash_nearly_full(trash: &v1::TrashStatus) -> bool {
    trash.max_bytes > 0 && trash.bytes >= trash.max_bytes - trash.max_bytes / 5
}
