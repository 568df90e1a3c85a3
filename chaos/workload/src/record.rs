//! The records of the ledger.

use serde::{Deserialize, Serialize};

use crate::exam::Exam;

/// One line of the ledger.
#[derive(Debug, Serialize, Deserialize)]
pub struct Entry {
    pub at_ms: u64,
    #[serde(flatten)]
    pub record: Record,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum Record {
    Test {
        test_id: String,
    },
    Run {
        seed: u64,
        rate: f64,
        scale: f64,
        omitted: Vec<String>,
    },
    Study(Study),
    Request {
        id: String,
        site: String,
        #[serde(flatten)]
        operation: Operation,
    },
    /// `site` and `kind` repeat those of the request, so that a line can be read on its own.
    Response {
        id: String,
        site: String,
        kind: String,
        duration_ms: u64,
        #[serde(flatten)]
        outcome: Outcome,
    },
    Finding(Finding),
    Health(HealthSample),
    Mark(Mark),
    MarkEnd {
        text: String,
    },
    Verification(Verification),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Patient {
    pub id: String,
    pub name: String,
    pub birth_date: String,
    pub sex: String,
}

/// Determines every byte of a study's instances, so that a later run can send them again.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Study {
    pub uid: String,
    pub site: String,
    pub exam: Exam,
    pub patient: Patient,
    pub date: String,
    pub instance_count: u32,
    pub image_bytes: u32,
    pub compressed: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Operation {
    Store(NewInstance),
    GrpcStore(NewInstance),
    Resend {
        instance: String,
    },
    /// Does not count toward availability. A site acknowledges only a stored copy that it can
    /// reach, and the workload cannot read a rejected instance to find out whether it can.
    ResendRejected {
        instance: String,
    },
    Reject {
        study: String,
        instance: String,
    },
    Update {
        patient: Patient,
    },
    /// Merges the patient with the ID `source` into `patient`.
    Merge {
        source: String,
        patient: Patient,
    },
    Commit {
        study: String,
    },
    Find,
    Retrieve {
        study: String,
    },
    GrpcRetrieve {
        study: String,
    },
    /// Writes a unique value, if the key still has the value `expected` that a read has returned.
    S3Put {
        key: String,
        expected: Option<String>,
        value: String,
    },
    S3Get {
        key: String,
    },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NewInstance {
    pub study: String,
    pub instance: String,
    pub digest: String,
    pub size_bytes: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "outcome", content = "detail", rename_all = "snake_case")]
pub enum Outcome {
    Ok,
    /// The condition of an S3 write was false, or the instances to commit were not fully redundant.
    Refused,
    /// The result of an S3 read, which is `None` if the key does not exist.
    Value(Option<String>),
    /// The request may have taken effect, or may still do so.
    Failed(String),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Finding {
    pub site: String,
    pub kind: FindingKind,
    /// A UID or an S3 key.
    pub subject: String,
    pub detail: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FindingKind {
    Lost,
    WrongContent,
    WrongPatient,
    RejectedVisible,
    Unreadable,
    StaleRead,
    NotLinearizable,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct HealthSample {
    pub site: String,
    pub duration_ms: u64,
    pub status: HealthStatus,
    /// The names of the failing checks.
    pub checks: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HealthStatus {
    Ok,
    NotOk,
    NoAnswer,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Mark {
    pub text: String,
    pub down: Vec<String>,
    pub degraded: bool,
    pub expect_warning: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Verification {
    pub label: String,
    pub start_ms: u64,
    pub end_ms: u64,
    pub sites: Vec<String>,
    /// The number of instances that were acknowledged when the verification began.
    pub instances: usize,
    pub findings: usize,
}

impl Operation {
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Store(_) => "store",
            Self::GrpcStore(_) => "grpc_store",
            Self::Resend { .. } => "resend",
            Self::ResendRejected { .. } => "resend_rejected",
            Self::Reject { .. } => "reject",
            Self::Update { .. } => "update",
            Self::Merge { .. } => "merge",
            Self::Commit { .. } => "commit",
            Self::Find => "find",
            Self::Retrieve { .. } => "retrieve",
            Self::GrpcRetrieve { .. } => "grpc_retrieve",
            Self::S3Put { .. } => "s3_put",
            Self::S3Get { .. } => "s3_get",
        }
    }

    pub fn is_c_store(&self) -> bool {
        matches!(
            self,
            Self::Store(_) | Self::Resend { .. } | Self::Reject { .. }
        )
    }

    pub fn is_retrieval(&self) -> bool {
        matches!(self, Self::Retrieve { .. } | Self::GrpcRetrieve { .. })
    }

    pub fn is_read(&self) -> bool {
        matches!(
            self,
            Self::Find | Self::Retrieve { .. } | Self::GrpcRetrieve { .. } | Self::S3Get { .. }
        )
    }
}

impl FindingKind {
    pub const ALL: [Self; 7] = [
        Self::Lost,
        Self::WrongContent,
        Self::WrongPatient,
        Self::RejectedVisible,
        Self::Unreadable,
        Self::StaleRead,
        Self::NotLinearizable,
    ];

    pub fn label(self) -> &'static str {
        match self {
            Self::Lost => "Lost",
            Self::WrongContent => "Wrong content",
            Self::WrongPatient => "Wrong patient",
            Self::RejectedVisible => "Rejected but visible",
            Self::Unreadable => "Unreadable",
            Self::StaleRead => "Stale reads",
            Self::NotLinearizable => "S3 anomalies",
        }
    }
}

impl Mark {
    pub fn excuses(&self, site: &str) -> bool {
        self.degraded || self.down.iter().any(|down| down == site)
    }
}
