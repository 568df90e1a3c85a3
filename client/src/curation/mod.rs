//! The procedures with which a person puts studies under the right patient. Each has a plan that the
//! person can review before anything changes.

pub mod assignment;
pub mod conflicts;
pub mod correction;
pub mod import;
pub mod merge;
pub mod patient;
pub mod pending;

use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

fn rejected(code: ErrorCode, message: impl Into<String>) -> RequestError {
    RequestError::new(Class::Reject, code, message.into())
}

fn usage(message: impl Into<String>) -> RequestError {
    rejected(ErrorCode::Usage, message)
}

fn not_found(message: String) -> RequestError {
    RequestError::new(Class::NotFound, ErrorCode::NotFound, message)
}
