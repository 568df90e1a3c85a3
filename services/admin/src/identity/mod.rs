//! Prepares corrections, and decides on pending versions.

pub mod correction;
pub mod pending;

use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

fn rejected(code: ErrorCode, message: impl Into<String>) -> RequestError {
    RequestError::new(Class::Reject, code, message.into())
}

fn not_found(message: String) -> RequestError {
    RequestError::new(Class::NotFound, ErrorCode::NotFound, message)
}
