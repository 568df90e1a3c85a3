//! The pacsvault storage node: configuration, identity, stores and sockets around [`pacsvault_service::Node`].
//!
//! **Invariants.** A node refuses to start rather than guess: wrong configuration, certificate, data directory or volume
//! ends the process with a message that says what to do. When the replica or a store fails for good the process exits,
//! so that its supervisor restarts it into recovery.

pub mod config;
pub mod console;
pub mod credentials;
pub mod descriptors;
mod guard;
pub mod identity;
pub mod may_stop;
pub mod ops;
pub mod recover_catalog;
pub mod rescue;
pub mod room;
pub mod shell;
mod stop_signals;
pub mod telemetry;
pub mod threads;
#[cfg(feature = "otlp")]
pub mod traces;
pub mod trust;
pub mod volumes;
pub mod warnings;
