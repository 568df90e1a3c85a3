//! Constructors for the error type of the key-value port.

use pacsvault_ports::kv::KvError;

/// Turns any library's error into the port's.
pub(crate) fn failed<E: std::fmt::Display>(step: &'static str) -> impl Fn(E) -> KvError {
    move |error| KvError { step, message: error.to_string() }
}

pub(crate) fn error(step: &'static str, message: impl Into<String>) -> KvError {
    KvError { step, message: message.into() }
}
