//! The heartbeats and the readiness of a gateway.
//!
//! The cluster cannot connect to gateways, so each gateway sends heartbeats to every node. A
//! heartbeat carries the gateway's evidence to the health checks, and the responses are the
//! gateway's own evidence of what it can do. They also deliver the cluster configuration and tasks.

mod monitor;
mod readiness;
mod tasks;

pub use monitor::{GatewayMonitor, GatewayOptions, LocalState};
pub use readiness::Readiness;
pub use tasks::Task;
