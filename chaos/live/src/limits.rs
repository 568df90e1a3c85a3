//! The time limits within which a cluster must recover during a run.

use std::time::Duration;

/// Time limits for the stages of recovery from a fault.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The longest gap in service during an outage that the cluster should survive. It allows for
    /// an election of up to 2 s and request deadlines of 5 s on a busy machine.
    pub max_service_gap: Duration,
    /// The time within which all nodes must be up again.
    pub nodes_up_timeout: Duration,
    /// The time within which repair is expected to start after a disk is lost.
    pub repair_start_timeout: Duration,
    /// The time within which full redundancy must be restored.
    pub redundancy_timeout: Duration,
}

impl Limits {
    /// Limits for nodes with the fast test timings, which repair data within seconds.
    pub const FAST: Self = Self {
        max_service_gap: Duration::from_secs(20),
        nodes_up_timeout: Duration::from_secs(90),
        repair_start_timeout: Duration::from_secs(20),
        redundancy_timeout: Duration::from_secs(180),
    };
    /// Limits for nodes with the default timings. With those timings, the cluster defers non-urgent
    /// repairs for 5 minutes, and waits 48 s before it marks a flapping node as up.
    pub const DEFAULT: Self = Self {
        nodes_up_timeout: Duration::from_secs(240),
        repair_start_timeout: Duration::from_secs(90),
        redundancy_timeout: Duration::from_secs(1_200),
        ..Self::FAST
    };
}
