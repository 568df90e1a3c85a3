//! The commands and records of patient identity: merges, demographic updates, legal holds on
//! patients, rejected instances and the review of conflicts.

use std::{fmt, str::FromStr};

use bytes::Bytes;
pub use pacsvault_dicom::rejection_note::{InstanceRejection, REJECTED_INSTANCES_MAX};

use crate::{
    catalog::retention::Pseudonym,
    encoding::v1::{self, RejectionReason},
    ids::{Digest, Tenant, Uid},
};

/// The maximum size of the encrypted details of a patient.
pub const PATIENT_DETAILS_BYTES_MAX: usize = 16 << 10;

/// A change to the patient identities of a tenant.
#[derive(Debug, Clone, PartialEq)]
pub struct IdentityCommand {
    pub tenant: Tenant,
    pub kind: IdentityChange,
}

/// The types of [`IdentityCommand`].
#[derive(Debug, Clone, PartialEq)]
pub enum IdentityChange {
    /// Hides instances, or makes them visible again.
    Reject(InstanceRejection),
    /// Changes one or two patients atomically.
    ChangePatients {
        changes: Vec<PatientChange>,
        /// The encrypted reason.
        reason: Bytes,
    },
    /// Places a legal hold on the present and future studies of a patient.
    HoldPatient {
        patient: Pseudonym,
        name: String,
        /// The encrypted reason.
        reason: Bytes,
    },
    /// Erases the merges and updates of a patient whose studies have been erased.
    ForgetPatient(Pseudonym),
    /// Closes a conflict because a review has found the data to be correct.
    AcceptConflict(ConflictId),
}

/// The new state of one patient.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PatientChange {
    pub patient: Pseudonym,
    /// The revision on which the change is based.
    pub revision: u64,
    pub merged_into: Option<Pseudonym>,
    /// A keyed digest of the issuer, the name and the birth date.
    pub person: Option<Pseudonym>,
    /// Whether the new state changes no instance.
    pub is_passive: bool,
    /// The encrypted `v1::PatientDetails`.
    pub details: Bytes,
}

/// One record of a tenant's patient identities or study labels, as a backup stores it.
#[derive(Debug, Clone, PartialEq)]
pub enum IdentityRecord {
    Patient(Pseudonym, v1::PatientRecord),
    Hold(v1::PatientHoldRecord),
    Rejection {
        study: Uid,
        instance: Uid,
        record: v1::RejectionRecord,
    },
    AcceptedConflict(ConflictId),
    /// The labels of the study with this UID.
    Labels(Uid, v1::LabelsRecord),
}

/// Identifies a conflict by a keyed digest of its evidence. It is written as 16 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConflictId(pub [u8; 8]);

impl ConflictId {
    /// Derives an ID from evidence that contains no PHI.
    pub fn of(evidence: &[u8]) -> Self {
        let digest = Digest::of(evidence);
        Self(std::array::from_fn(|index| digest.0[index]))
    }
}

impl fmt::Display for ConflictId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", u64::from_be_bytes(self.0))
    }
}

impl FromStr for ConflictId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_well_formed = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        u64::from_str_radix(text, 16)
            .ok()
            .filter(|_| is_well_formed)
            .map(|number| Self(number.to_be_bytes()))
            .ok_or("a conflict ID consists of 16 hexadecimal digits")
    }
}

/// Returns the name of a rejection reason in audit records and on the command line. Audit records
/// are hashed, so all replicas must use the same names.
pub fn reason_name(reason: RejectionReason) -> &'static str {
    match reason {
        RejectionReason::Unspecified => "unspecified",
        RejectionReason::Quality => "quality",
        RejectionReason::PatientSafety => "patient-safety",
        RejectionReason::IncorrectWorklistEntry => "incorrect-worklist-entry",
        RejectionReason::RetentionExpired => "retention-expired",
        RejectionReason::Withdrawn | RejectionReason::Reinstated => "withdrawn",
        RejectionReason::Note => "rejection-note",
    }
}

/// Returns the name of a type of conflict in audit records, metrics and on the command line.
pub fn conflict_kind_name(kind: v1::ConflictKind) -> &'static str {
    match kind {
        v1::ConflictKind::Unspecified => "unspecified",
        v1::ConflictKind::MixedStudy => "mixed-study",
        v1::ConflictKind::Demographics => "demographics",
        v1::ConflictKind::DuplicateInstance => "duplicate-instance",
        v1::ConflictKind::ErasedStudy => "erased-study",
        v1::ConflictKind::Merge => "merge",
        v1::ConflictKind::OtherId => "other-id",
        v1::ConflictKind::PendingVersion => "pending-version",
    }
}
