//! Follows the change feed of a tenant, and calls webhooks or sends studies to DICOM peers.
//!
//! A *route* consists of filters and one destination. Each route has its own cursor and its own
//! durable queue of *deliveries*, one for each event that the route has yet to handle.
//!
//! # Invariants
//!
//! - Delivery is at least once. A delivery leaves the queue only when the destination has confirmed
//!   it, when it does not apply to the route, or when an operator discards it.
//! - A route handles the events of one study in order. A failing delivery holds back only the later
//!   events of the same study on the same route.
//! - The cluster never waits for the forwarder.

mod config;
mod dicom_peer;
mod error;
mod filter;
mod forwarder;
mod metrics;
mod route;
mod state;
mod study;
mod webhook;

pub use config::Config;
pub use error::Error;
pub use forwarder::run;
pub use state::{FailingDelivery, RouteStatus, State};
