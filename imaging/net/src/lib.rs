//! Connection handling that the endpoints of the gateway and the clients for other archives share.
//!
//! [`limiter`] bounds the connections that have not authenticated, [`tls`] loads certificates, and
//! [`http_server`] combines both for the endpoints that use HTTP. [`budget`] divides memory among
//! the peers with the pools of [`fair`], and [`request_limits`] applies it to HTTP requests.
//! [`browser_policy`] keeps browsers from running stored content.

pub mod browser_policy;
pub mod budget;
pub mod fair;
pub mod http_server;
pub mod limiter;
pub mod multipart_reader;
pub mod proxy_protocol;
pub mod request_limits;
pub mod tls;
