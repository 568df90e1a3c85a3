//! Emulates a wide-area network between sites with TCP proxies on the loopback interface. It does
//! not require root.
//!
//! # Invariants
//!
//! - [`Conditions`] replace the conditions that were applied before, so nothing remains of an
//!   earlier fault.
//! - A caller whose address belongs to no host is an observer, and sees neither latency nor faults.
//! - The set of hosts is fixed when the network starts, so it must include nodes that are added
//!   later.

pub mod bench;
mod conditions;
mod flow;
mod proxy;
mod table;
mod traffic;

pub use conditions::{Conditions, LinkState};
pub use proxy::ProxyNetwork;
pub use table::{Host, SiteLatency};
pub use traffic::{LinkTraffic, Traffic};
