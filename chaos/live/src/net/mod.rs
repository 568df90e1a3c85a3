//! Emulates a wide-area network between sites with TCP proxies on the loopback interface. It does not require root.
//!
//! **Invariants.** [`Conditions`] are plain data and replace the conditions that were applied before, so nothing remains
//! of an earlier fault. A caller whose address belongs to no host is an observer, and sees neither latency nor faults.
//! Hosts that join later must be named when the network starts.

mod conditions;
mod flow;
mod proxy;
pub mod speed;
mod table;
mod tally;

pub use conditions::{Conditions, LinkState};
pub use proxy::ProxyNetwork;
pub use table::{Host, SiteLatency};
pub use tally::{Carried, Traffic};
