//! Connection handling that the DIMSE, DICOMweb and S3 endpoints share.

pub(crate) mod http_server;
pub(crate) mod limiter;
pub mod tls;
