//! Counts the traffic that each link delivers, so that the effect of a network fault can be
//! verified.
//!
//! # Invariants
//!
//! - Counters never decrease.
//! - Data is counted when it is delivered, not when it is sent, so the counters of a blocked link
//!   do not change.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use super::table::HostRegistry;

/// The traffic that one direction of a link has delivered.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LinkTraffic {
    pub bytes: u64,
    /// The number of chunks that the relay has written.
    pub chunks: u64,
    /// The sum of the transit times of all chunks.
    pub transit_us: u64,
}

/// The delivered traffic, keyed by `(source host, destination host)`. Links without traffic are
/// omitted.
pub type Traffic = BTreeMap<(String, String), LinkTraffic>;

impl LinkTraffic {
    /// Returns the traffic that was delivered after the snapshot `earlier`.
    #[must_use]
    pub fn since(self, earlier: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_sub(earlier.bytes),
            chunks: self.chunks.saturating_sub(earlier.chunks),
            transit_us: self.transit_us.saturating_sub(earlier.transit_us),
        }
    }
}

#[derive(Default)]
struct LinkCounters {
    bytes: AtomicU64,
    chunks: AtomicU64,
    transit_us: AtomicU64,
}

/// The counters of all links.
pub struct TrafficCounters {
    host_count: usize,
    links: Vec<LinkCounters>,
}

impl TrafficCounters {
    /// Creates zeroed counters for all links between `host_count` hosts.
    pub fn new(host_count: usize) -> Self {
        Self {
            host_count,
            links: (0..host_count * host_count)
                .map(|_| LinkCounters::default())
                .collect(),
        }
    }

    /// Counts a delivered chunk. Traffic to or from an observer (`None`) is not counted.
    pub fn record_delivery(
        &self,
        from: Option<usize>,
        to: Option<usize>,
        bytes: usize,
        transit_time: Duration,
    ) {
        let (Some(from), Some(to)) = (from, to) else {
            return;
        };
        let counters = &self.links[from * self.host_count + to];
        counters
            .bytes
            .fetch_add(u64::try_from(bytes).unwrap_or(u64::MAX), Ordering::Relaxed);
        counters.chunks.fetch_add(1, Ordering::Relaxed);
        let micros = u64::try_from(transit_time.as_micros()).unwrap_or(u64::MAX);
        counters.transit_us.fetch_add(micros, Ordering::Relaxed);
    }

    /// Returns the current counter values, by host name.
    pub fn snapshot(&self, registry: &HostRegistry) -> Traffic {
        let names: Vec<&str> = registry.names().collect();
        let mut traffic = Traffic::new();
        for (from, row) in names.iter().zip(self.links.chunks(self.host_count.max(1))) {
            for (to, counters) in names.iter().zip(row) {
                let delivered = LinkTraffic {
                    bytes: counters.bytes.load(Ordering::Relaxed),
                    chunks: counters.chunks.load(Ordering::Relaxed),
                    transit_us: counters.transit_us.load(Ordering::Relaxed),
                };
                if delivered.chunks > 0 {
                    traffic.insert(((*from).to_owned(), (*to).to_owned()), delivered);
                }
            }
        }
        traffic
    }
}
