//! The pacsvault storage node. This crate provides the configuration, identity, stores and sockets
//! that [`pacsvault_service::Node`] needs to run as a process.
//!
//! # Invariants
//!
//! - If the configuration, certificate, data directory or a volume is invalid or belongs to another
//!   node, the node exits at startup with a message that says how to fix the problem. A volume
//!   whose disk is missing or unreadable can be skipped instead, as the `volumes` module describes.
//! - If the replica or a store fails permanently, the process exits so that its supervisor restarts
//!   it and recovery runs.

pub mod certificates;
pub mod config;
pub mod console;
pub mod credentials;
pub mod daemon;
pub mod descriptors;
pub mod disk_space;
mod guard;
pub mod identity;
mod isolation;
mod issuer;
pub mod object_store;
pub mod ok_to_stop;
pub mod ops;
mod ops_connections;
mod optional;
pub mod quarantine;
pub mod recover_catalog;
pub mod recover_quorum;
pub mod rewind;
mod site_cache;
mod stop_signals;
mod stopped_member;
mod study_editor;
pub mod telemetry;
pub mod threads;
#[cfg(feature = "otlp")]
pub mod traces;
pub mod volume_watcher;
pub mod volumes;
pub mod warnings;
mod weak_settings;
