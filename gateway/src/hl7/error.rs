//! The reasons for a negative acknowledgement. No message contains patient data.

use pacsvault_net::budget::Exhausted;
use pacsvault_ports::peer::RequestError;

/// A defect of a message. Sending the same message again cannot succeed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidMessage {
    /// The framing or the segments are malformed.
    #[error("{0}")]
    Structure(&'static str),
    #[error("{0} is missing")]
    MissingField(&'static str),
    /// The name of a field or a segment, and its defect.
    #[error("{0} {1}")]
    InvalidField(&'static str, &'static str),
    #[error("MSH-12 is not a version of HL7 v2")]
    UnsupportedVersion,
    #[error("{subject} exceeds the limit of {limit} {unit}")]
    TooLarge {
        subject: &'static str,
        limit: usize,
        unit: &'static str,
    },
}

/// The reason why a message was not applied.
#[derive(Debug, thiserror::Error)]
pub enum MessageError {
    #[error(transparent)]
    Invalid(#[from] InvalidMessage),
    #[error(
        "MSH-3 and MSH-4 do not identify exactly one peer that may use this connection; check \
         hl7_application and hl7_facility in the peer records"
    )]
    UnknownSender,
    #[error("the peer is not allowed to send this event; add \"{0}\" to its `allow` setting")]
    NotAllowed(&'static str),
    #[error(transparent)]
    Memory(#[from] Exhausted),
    #[error("{}: {}", .0.code, .0.message)]
    Cluster(RequestError),
    /// Sending the message again continues with the change that failed.
    #[error("only the first {applied_count} of the changes were applied; {}: {}", .cause.code, .cause.message)]
    Incomplete {
        applied_count: usize,
        cause: RequestError,
    },
}
