//! The review list, which holds the changes that a rewind has undone.

use crate::encoding::v1::ReviewKind;

/// Returns the name of a type of item in audit records and on the command line.
pub fn kind_name(kind: ReviewKind) -> &'static str {
    match kind {
        ReviewKind::Unspecified => "unspecified",
        ReviewKind::Write => "write",
        ReviewKind::Correction => "correction",
        ReviewKind::PatientChange => "patient-change",
        ReviewKind::Rejection => "rejection",
        ReviewKind::Erasure => "erasure",
        ReviewKind::Hold => "hold",
        ReviewKind::Block => "block",
    }
}
