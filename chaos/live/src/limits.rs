//! The time limits within which a cluster must recover during a run.

use std::time::Duration;

/// How long things may take.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Longest time clients may wait in an outage that the cluster survives: an election of at most 2 s, found out by deadlines
    /// of 5 s, on a machine that has other things to do.
    pub served: Duration,
    /// How long nodes may take to be back.
    pub whole: Duration,
    /// How long a repair may take to begin after a disk is lost.
    pub repairs: Duration,
    /// How long healing may take.
    pub healed: Duration,
}

impl Limits {
    /// For nodes with the timings of tests: healing takes seconds.
    pub const HASTY: Self = Self {
        served: Duration::from_secs(20),
        whole: Duration::from_secs(90),
        repairs: Duration::from_secs(20),
        healed: Duration::from_secs(180),
    };
    /// For nodes with the timings that they have by default: what is not urgent is repaired after 5 minutes, and a node that
    /// came back several times is believed after 48 s.
    pub const DEFAULT: Self = Self {
        whole: Duration::from_secs(240),
        repairs: Duration::from_secs(90),
        healed: Duration::from_secs(1_200),
        ..Self::HASTY
    };
}
