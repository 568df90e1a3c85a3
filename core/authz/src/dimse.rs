//! The DIMSE and HL7 services that an application entity can use.
//!
//! The cluster configuration assigns rights to each AE title. The gateway checks them when it
//! negotiates an association, so that a modality learns about a missing right before it sends data.
//! Nodes additionally apply the access policy to every request that the gateway sends for the
//! subject `ae/TITLE`.

use pacsvault_model::config::Right;

/// An operation that an application entity requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Open an association, which is sufficient for C-ECHO.
    Associate,
    /// Send instances with C-STORE.
    Store,
    /// Request storage commitment.
    StorageCommitment,
    /// Search with C-FIND.
    Find,
    /// Request instances with C-MOVE or C-GET, and receive them.
    Retrieve,
    /// Send a rejection note.
    Reject,
    /// Send HL7 events that update a patient.
    UpdatePatient,
    /// Send HL7 events that merge patients.
    MergePatients,
}

/// Returns whether an application entity with `rights` can perform `operation`.
pub fn allows(rights: &[Right], operation: Operation) -> bool {
    match operation {
        Operation::Associate => !rights.is_empty(),
        Operation::Store => rights.contains(&Right::Store),
        Operation::StorageCommitment => rights.contains(&Right::Commit),
        Operation::Find => rights.contains(&Right::Query),
        Operation::Retrieve => rights.contains(&Right::Retrieve),
        Operation::Reject => rights.contains(&Right::Reject),
        Operation::UpdatePatient => rights.contains(&Right::Update),
        Operation::MergePatients => rights.contains(&Right::Merge),
    }
}
