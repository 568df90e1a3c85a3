//! The heartbeats and the readiness of a gateway.
//!
//! The cluster cannot connect to gateways, so each gateway sends heartbeats to every node. A
//! heartbeat carries the gateway's evidence to the health checks, and the responses are the
//! gateway's own evidence of what it can do.

mod monitor;
mod readiness;

pub use monitor::{GatewayMonitor, GatewayOptions, LocalState};
pub use readiness::Readiness;
