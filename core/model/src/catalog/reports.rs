//! Reports of backups, verifications, restore tests and offline media.

use crate::{
    encoding::{Invalid, Parsed, v1},
    ids::WallMillis,
    policy::check_label,
};

/// Longest detail of a report.
pub const DETAIL_BYTES_MAX: usize = 300;
const DAY_MILLIS: u64 = 86_400_000;

/// What a report is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A snapshot was written into a repository.
    Backup,
    /// A repository was checked.
    Verify,
    /// Studies were restored from it, and opened.
    RestoreTest,
    /// An offline medium was written or read back.
    Medium,
}

impl Kind {
    /// All kinds.
    pub const ALL: [Self; 4] = [Self::Backup, Self::Verify, Self::RestoreTest, Self::Medium];
    /// Those whose names are of repositories.
    pub const OF_REPOSITORIES: [Self; 3] = [Self::Backup, Self::Verify, Self::RestoreTest];

    /// The name of the kind in job reports, messages and audit records.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Backup => "backup",
            Self::Verify => "verify",
            Self::RestoreTest => "restore-test",
            Self::Medium => "medium",
        }
    }

    /// The longest silence that a backup's certificate can announce.
    pub fn interval_ms_max(self) -> u64 {
        match self {
            Self::Backup => 35 * DAY_MILLIS,
            Self::Verify | Self::RestoreTest => 400 * DAY_MILLIS,
            Self::Medium => 5 * 366 * DAY_MILLIS,
        }
    }

    /// Names of repositories are labels of metrics. All media together fit into 2 MB of one answer.
    pub fn names_max(self) -> usize {
        if self == Self::Medium { 4_000 } else { 16 }
    }
}

/// A [`v1::JobReport`] that was checked.
#[derive(Debug, Clone, PartialEq)]
pub struct Report {
    kind: Kind,
    message: v1::JobReport,
}

impl Report {
    /// The kind of job that the report describes.
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// What it says.
    pub fn message(&self) -> &v1::JobReport {
        &self.message
    }
}

impl TryFrom<v1::JobReport> for Report {
    type Error = Invalid;
    fn try_from(message: v1::JobReport) -> Parsed<Self> {
        let kind = Kind::ALL.into_iter().find(|kind| kind.as_str() == message.kind);
        let kind = kind.ok_or_else(|| Invalid::new("kind", "must be backup, verify, restore-test or medium"))?;
        check_label("name", &message.name)?;
        if message.detail.len() > DETAIL_BYTES_MAX || message.detail.contains(char::is_control) {
            return Err(Invalid::new("detail", format!("must be a single line of at most {DETAIL_BYTES_MAX} bytes")));
        }
        Ok(Self { kind, message })
    }
}

/// How a name stands. Metrics tell the numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum State {
    /// The last report was good, and the next is not due yet.
    Good = 1,
    /// A report should have come.
    Overdue = 2,
    /// The last report was not good.
    Failed = 3,
    /// No report has come, and none is due yet.
    Awaited = 4,
}

impl State {
    /// How `record` stands `now`.
    pub fn of(record: &v1::JobReportRecord, now: WallMillis) -> Self {
        if record.at_millis > 0 && !record.last.as_ref().is_some_and(|last| last.ok) {
            Self::Failed
        } else if (1..now.0).contains(&record.due_millis) {
            Self::Overdue
        } else if record.at_millis == 0 {
            Self::Awaited
        } else {
            Self::Good
        }
    }

    /// The word shown.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Good => "good",
            Self::Overdue => "overdue",
            Self::Failed => "failed",
            Self::Awaited => "pending",
        }
    }
}

/// Whether a trash has reached four fifths of its bound.
pub fn is_filling(window: &v1::TrashStatus) -> bool {
    window.max_bytes > 0 && window.bytes >= window.max_bytes - window.max_bytes / 5
}
