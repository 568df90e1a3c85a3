//! The controller that installs and upgrades a cluster on Kubernetes.
//!
//! The controller is not on the data path. It keeps its state in Kubernetes objects and changes
//! them with optimistic concurrency, so it can stop at any time, and two controllers can overlap
//! without electing a leader.
//!
//! [`webhook`] is the admission webhook that checks pod evictions.

pub mod api;
mod bootstrap;
mod config;
pub mod controller;
pub mod enrollment;
mod error;
pub mod key_backup;
mod object_storage;
pub mod rollout;
mod secrets;
pub mod smoke_test;
mod state;
mod status;
mod text;
pub mod webhook;

pub use self::{config::Config, error::Error};
