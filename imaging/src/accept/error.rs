//! The errors of storing an incoming DICOM instance.

use std::io;

use pacsvault_dicom::{Header, validation::Defect};
use pacsvault_net::budget::Exhausted;
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

/// The reason why an instance could not be stored.
#[derive(Debug, thiserror::Error)]
pub enum AcceptError {
    /// The data is not a DICOM instance with a usable header.
    #[error(transparent)]
    Unreadable(#[from] pacsvault_dicom::Error),
    /// The instance belongs to a different study than the request specified.
    #[error("the instance belongs to study {}, which is not the study in the request", .0.study)]
    StudyMismatch(Box<Header>),
    /// The transfer succeeded, but the instance is incomplete, inconsistent or not supported.
    #[error("cannot accept instance {}: {}", .0.instance, .1)]
    Invalid(Box<Header>, Defect),
    /// The instance is a rejection note, and its sender may only store instances.
    #[error(
        "cannot accept rejection note {}: the peer is not allowed to reject instances; add \
         \"reject\" to its `allow` setting",
        .0.instance
    )]
    RejectionNotAllowed(Box<Header>),
    /// The transfer failed or timed out while the header was being read.
    #[error("the transfer was interrupted: {0}")]
    Interrupted(#[from] io::Error),
    /// The header does not fit in the memory budget of the sender.
    #[error("cannot read the header: {0}")]
    Memory(#[from] Exhausted),
    /// The write to the cluster failed.
    #[error("{1}")]
    Cluster(Box<Header>, RequestError),
}

impl AcceptError {
    /// Returns the header of the instance, if it could be parsed.
    pub fn header(&self) -> Option<&Header> {
        match self {
            Self::StudyMismatch(header)
            | Self::RejectionNotAllowed(header)
            | Self::Invalid(header, _)
            | Self::Cluster(header, _) => Some(header),
            Self::Unreadable(_) | Self::Interrupted(_) | Self::Memory(_) => None,
        }
    }
}

impl From<AcceptError> for RequestError {
    fn from(error: AcceptError) -> Self {
        let (class, code) = match &error {
            AcceptError::Cluster(_, cause) => return cause.clone(),
            AcceptError::Interrupted(_) => (Class::Retry, ErrorCode::UploadStalled),
            AcceptError::Memory(_) => (Class::Exhausted, ErrorCode::Overloaded),
            AcceptError::RejectionNotAllowed(_) => (Class::Reject, ErrorCode::PermissionDenied),
            AcceptError::Unreadable(_)
            | AcceptError::StudyMismatch(_)
            | AcceptError::Invalid(..) => (Class::Reject, ErrorCode::InvalidDicom),
        };
        RequestError::new(class, code, error.to_string())
    }
}
