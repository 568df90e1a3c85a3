//! Connection handling that the DIMSE, DICOMweb and S3 endpoints of the gateway share.
//!
//! [`limiter`] bounds the connections that have not authenticated, [`tls`] loads certificates, and
//! [`http_server`] combines both for the endpoints that use HTTP.

pub mod http_server;
pub mod limiter;
pub mod tls;
