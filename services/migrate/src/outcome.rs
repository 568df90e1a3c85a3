//! The findings of a migration. Their JSON form is part of the report format, which
//! `docs/reference/migration-report.md` specifies.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    Complete,
    #[default]
    Incomplete,
    /// No instance is missing, but the attributes differ or the destination has more instances.
    Different,
}

impl Status {
    pub fn name(self) -> &'static str {
        match self {
            Self::Complete => "complete",
            Self::Incomplete => "incomplete",
            Self::Different => "different",
        }
    }
}

/// The result of the last reconciliation of a study.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct StudyOutcome {
    pub study_uid: String,
    /// `YYYYMMDD`, or empty.
    pub study_date: String,
    pub status: Status,
    pub checked_millis: u64,
    /// The number of instances that the source has listed or sent.
    pub source_instances: u64,
    /// The SHA-256 digest of their sorted UIDs, each followed by a line feed.
    pub source_uids_sha256: String,
    /// Whether the source's own count of the study equals `source_instances`.
    pub is_count_confirmed: bool,
    /// The number of stored instances that the cluster hides because of a rejection.
    pub hidden_instances: u64,
    pub missing: Vec<MissingInstance>,
    pub problems: Vec<Problem>,
    pub different_attributes: Vec<String>,
    pub extra_instances: Vec<String>,
    /// The instances that were never copied, and that the source no longer lists or counts.
    pub vanished_instances: BTreeSet<String>,
    /// The warning statuses with which the destination has accepted instances, in hexadecimal.
    pub store_warnings: BTreeSet<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct MissingInstance {
    pub series_uid: String,
    pub instance_uid: String,
    #[serde(flatten)]
    pub cause: Cause,
}

/// The cause of a missing instance.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Cause {
    pub reason: Reason,
    pub detail: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    NotDelivered,
    Invalid,
    Unreadable,
    Rejected,
    NotStored,
}

impl Reason {
    pub fn with_detail(self, detail: impl ToString) -> Cause {
        Cause {
            reason: self,
            detail: detail.to_string(),
        }
    }

    pub fn description(self) -> &'static str {
        match self {
            Self::NotDelivered => "The source did not send it",
            Self::Invalid => "The source sent an invalid file",
            Self::Unreadable => "The cluster cannot read it",
            Self::Rejected => "The destination did not accept it",
            Self::NotStored => "The destination does not list it",
        }
    }
}

/// A reason why a study is incomplete that does not concern a known instance.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Problem {
    pub kind: ProblemKind,
    pub detail: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProblemKind {
    NotFound,
    QueryFailed,
    CountMismatch,
    ListingTruncated,
    RetrievalFailed,
    Removed,
}

impl ProblemKind {
    pub fn with_detail(self, detail: impl Into<String>) -> Problem {
        Problem {
            kind: self,
            detail: detail.into(),
        }
    }
}

/// A part of the source in which the search may have missed studies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SearchGap {
    pub kind: GapKind,
    /// The dates and times of the query, which never include a patient.
    pub query: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GapKind {
    Truncated,
    QueryFailed,
    InvalidResults,
    UndatedStudies,
    LimitUnknown,
    TotalMismatch,
    SourceChanging,
}

impl GapKind {
    /// Returns whether the gap makes a migration incomplete. Even a flawless migration from a
    /// source that is in service keeps finding new data.
    pub fn is_failure(self) -> bool {
        self != Self::SourceChanging
    }

    /// Returns whether the gap is only a doubt about a result limit, which a total can remove.
    pub(crate) fn is_unverified(self) -> bool {
        matches!(
            self,
            Self::Truncated | Self::UndatedStudies | Self::LimitUnknown
        )
    }

    pub fn description(self) -> &'static str {
        match self {
            Self::Truncated => {
                "The query reached the source's result limit and cannot be narrowed."
            }
            Self::QueryFailed => "The source failed the query.",
            Self::InvalidResults => "The source returned results without a usable UID.",
            Self::UndatedStudies => {
                "The result is unverified. It may have been cut off, and narrower queries can miss \
                 a study without a valid date and time."
            }
            Self::LimitUnknown => {
                "No query returned more studies than this one, and it cannot be narrowed. A result \
                 limit would not have been detected."
            }
            Self::TotalMismatch => "The number of studies differs from the expected total.",
            Self::SourceChanging => "The last pass still found new studies or instances.",
        }
    }
}

/// The number of studies in each state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StudyCounts {
    pub total: u64,
    /// The studies that the current pass has yet to reconcile.
    pub pending: u64,
    pub complete: u64,
    pub incomplete: u64,
    pub different: u64,
}
