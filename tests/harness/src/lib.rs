//! Runs pacsvault processes on this machine for tests, benchmarks and the demo.
//!
//! This crate owns the configuration files and the process management of test clusters. It does not
//! link any product crate, so that `cargo xtask` compiles quickly. `pacsvault-testkit` adds
//! in-process clients on top of it.

mod cleanup_guard;
mod cluster;
mod dev;
mod gateway;
mod http;
mod ports;
mod process;

pub use cleanup_guard::CleanupGuard;
pub use cluster::{Cluster, Node, NodeAddresses, NodeSpec, ResourceUsage};
pub use dev::{DEV_PORT_COUNT, DevCluster};
pub use gateway::{ALLOW_UNLISTED, Gateway, peer_config};
pub use http::http_get;
pub use ports::free_ports;
pub use process::{output, resident_bytes, send_signal, wait_for_exit};
