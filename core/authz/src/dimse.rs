//! The DIMSE and HL7 services that an application entity can use.
//!
//! The gateway's configuration assigns rights to each AE title. The gateway checks them when it
//! negotiates an association, so that a modality learns about a missing right before it sends data.
//! Nodes additionally apply the access policy to every request that the gateway sends for the
//! subject `ae/TITLE`.

use serde::Deserialize;

/// A right that the gateway's configuration grants to an application entity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Right {
    /// Store instances with C-STORE.
    Store,
    /// Request storage commitment.
    Commit,
    /// Search with C-FIND.
    Query,
    /// Retrieve instances, or have them sent to another application entity.
    Retrieve,
    /// Hide instances by storing a rejection note. The note also requires [`Right::Store`].
    Reject,
    /// Update the demographics of a patient with an HL7 message.
    Update,
    /// Merge patients, or change the ID of a patient, with an HL7 message.
    Merge,
}

impl Right {
    /// Returns the name of the right in the gateway's configuration.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Store => "store",
            Self::Commit => "commit",
            Self::Query => "query",
            Self::Retrieve => "retrieve",
            Self::Reject => "reject",
            Self::Update => "update",
            Self::Merge => "merge",
        }
    }

    /// Returns the role that the access policy must also grant to the application entity.
    pub fn policy_role(self) -> &'static str {
        match self {
            Self::Store | Self::Commit => "writer",
            Self::Query | Self::Retrieve => "reader",
            Self::Reject | Self::Update | Self::Merge => "reconciler",
        }
    }
}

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
    /// Send the HL7 events A08 and A31.
    UpdatePatient,
    /// Send the HL7 events A40 and A47.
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
