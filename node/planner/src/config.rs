//! The timeouts and limits of failure detection and repair, with their valid ranges.
//!
//! # Invariants
//!
//! In a [`HealingConfig`] that [`HealingConfig::validate`] accepts, `heartbeat_interval <
//! suspect_after <= urgent_repair_after <= down_after <= lost_after`, and no value causes a busy
//! loop or a zero rate.

use std::time::Duration;

/// The lowest accepted repair rate in bytes per second, about one 4 MiB shard per minute. A lower
/// value probably means that the operator omitted the unit.
const REPAIR_RATE_MIN: u64 = 64 << 10;

/// The timeouts and limits of self-healing, from the `[healing]` section of a node's configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealingConfig {
    /// How often a node sends a heartbeat to the leader. The default is 1 s.
    pub heartbeat_interval: Duration,
    /// The time without a heartbeat after which a node is suspect and receives no new shards. It
    /// must be at least three heartbeat intervals. The default is 5 s.
    pub suspect_after: Duration,
    /// The time without a heartbeat after which a node is down. Its shards then count as
    /// unavailable, and repair starts for the stripes that one more node failure could destroy. The
    /// default is 30 s.
    pub down_after: Duration,
    /// The time without a heartbeat after which a node is lost. Its shards are then rebuilt
    /// elsewhere, even if its entire site is down. A volume that a running node does not serve for
    /// this long is fenced. The default is 24 h.
    pub lost_after: Duration,
    /// How long a returning node must send heartbeats before it is up again. The period doubles
    /// with each return within an hour, up to a factor of 16. The default is 3 s.
    pub up_after: Duration,
    /// The time without a heartbeat after which the shards of a suspect node are rebuilt, but only
    /// for stripes that could not tolerate another node failure without those shards. It must be
    /// between `suspect_after` and `down_after`. The default is 10 s.
    pub urgent_repair_after: Duration,
    /// How long repair waits for a down node before it rebuilds stripes that can still tolerate a
    /// node failure. The default is 5 min.
    pub repair_after: Duration,
    /// The maximum number of bytes per second that one node reads and writes for repairs and moves.
    /// The default is 0, which means that there is no limit and repair yields to client requests.
    pub repair_rate: u64,
    /// The maximum number of stripes that one node repairs concurrently. Up to eight small stripes
    /// count as one. The default is 16.
    pub repair_concurrency: usize,
    /// The period within which every shard is scrubbed once. The default is 14 days.
    pub scrub_interval: Duration,
    /// How often a node compares the contents of its volumes with the catalog. It also does so at
    /// startup. The default is 1 h.
    pub reconcile_interval: Duration,
    /// The number of percentage points by which a volume's utilization may differ from the mean
    /// before rebalancing starts. The default is 5.
    pub rebalance_threshold_percent: u8,
    /// How long an unreachable voter keeps its vote before another node replaces it. The default is
    /// 5 min.
    pub voter_grace_period: Duration,
    /// If set, leadership moves to a node in this site whenever one is caught up.
    pub preferred_leader_site: Option<pacsvault_model::ids::SiteName>,
}

impl Default for HealingConfig {
    fn default() -> Self {
        Self {
            heartbeat_interval: Duration::from_secs(1),
            suspect_after: Duration::from_secs(5),
            down_after: Duration::from_secs(30),
            lost_after: Duration::from_secs(24 * 3600),
            up_after: Duration::from_secs(3),
            urgent_repair_after: Duration::from_secs(10),
            repair_after: Duration::from_secs(300),
            repair_rate: 0,
            repair_concurrency: 16,
            scrub_interval: Duration::from_secs(14 * 24 * 3600),
            reconcile_interval: Duration::from_secs(3600),
            rebalance_threshold_percent: 5,
            voter_grace_period: Duration::from_secs(300),
            preferred_leader_site: None,
        }
    }
}

impl HealingConfig {
    /// Checks that all values are in range and consistent with each other.
    ///
    /// # Errors
    ///
    /// Returns a message for the operator that names the first invalid setting and its valid range.
    pub fn validate(&self) -> Result<(), String> {
        let ordered = [
            (
                "suspect_after must be at least three times heartbeat_interval",
                self.heartbeat_interval * 3,
                self.suspect_after,
            ),
            (
                "urgent_repair_after must not be shorter than suspect_after",
                self.suspect_after,
                self.urgent_repair_after,
            ),
            (
                "down_after must not be shorter than urgent_repair_after",
                self.urgent_repair_after,
                self.down_after,
            ),
            (
                "lost_after must not be shorter than down_after",
                self.down_after,
                self.lost_after,
            ),
            (
                "lost_after must not be shorter than repair_after",
                self.repair_after,
                self.lost_after,
            ),
            (
                "voter_grace_period must not be shorter than suspect_after",
                self.suspect_after,
                self.voter_grace_period,
            ),
        ];
        if let Some((message, _, _)) = ordered.iter().find(|(_, minimum, actual)| actual < minimum)
        {
            return Err((*message).to_owned());
        }
        if self.heartbeat_interval < Duration::from_millis(50) {
            return Err("heartbeat_interval must be at least 50ms".to_owned());
        }
        if self.heartbeat_interval > Duration::from_secs(60) {
            return Err("heartbeat_interval must be at most 1min".to_owned());
        }
        if self.up_after > Duration::from_secs(600) {
            return Err(
                "up_after must be at most 10min, because a flapping node waits up to 16 times as \
                 long"
                    .to_owned(),
            );
        }
        if self.repair_rate > 0 && self.repair_rate < REPAIR_RATE_MIN {
            return Err(format!(
                "repair_rate is in bytes per second and must be 0 (unlimited) or at least \
                 {REPAIR_RATE_MIN} (64KiB)"
            ));
        }
        if self.reconcile_interval < Duration::from_secs(1) {
            return Err("reconcile_interval must be at least 1s".to_owned());
        }
        if self.repair_concurrency == 0 || self.repair_concurrency > 256 {
            return Err("repair_concurrency must be between 1 and 256".to_owned());
        }
        if self.scrub_interval < Duration::from_secs(60) {
            return Err("scrub_interval must be at least 1min".to_owned());
        }
        if self.rebalance_threshold_percent == 0 || self.rebalance_threshold_percent > 50 {
            return Err("rebalance_threshold_percent must be between 1 and 50".to_owned());
        }
        Ok(())
    }
}
