//! Forwards audit records as DICOM audit messages (`SPEC: PS3.15 §A.5`) over syslog with TLS (RFC
//! 5424, RFC 5425).

mod error;
mod forwarder;
mod message;

pub use error::Error;
pub use forwarder::{Event, Forwarder, Options};
