//! A cluster with a gateway on one machine, for evaluation and development.
//!
//! The cluster consists of ordinary `pacsvault-node` and `pacsvault-gateway` processes with
//! generated configuration files, so it behaves like a production cluster. The [`supervisor`] runs
//! in the foreground, and other processes control it with the functions in [`operations`]. The
//! supervisor sets up the cluster by running the current executable, which must therefore be the
//! `pacsvault` command.
//!
//! [`synthetic`] generates studies to store in such a cluster.

pub mod command;
mod control;
mod directory;
mod error;
mod hospital;
pub mod info;
pub mod operations;
mod processes;
mod readiness;
pub mod selection;
mod signals;
pub mod supervisor;
pub mod synthetic;
mod topology;

pub use error::{Error, PortOrigin};
pub use processes::find_binary;
pub use signals::TerminationSignals;
pub use topology::{GATEWAY, nodes, site_of};
