//! The settings that nodes apply.

use std::time::Duration;

use super::{
    maintenance::MaintenanceWindow,
    schema::{Field, Section, SettingValue, Size, between, require, section},
};
use crate::{
    ids::{SiteName, WallMillis},
    limits::{PACK_CONTENT_BYTES_MAX, PACK_MEMBERS_MAX, STRIPE_BYTES_MAX},
};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(86_400);

section! {
    /// The timeouts and limits of failure detection and repair.
    HealingConfig {
        /// The time without a heartbeat after which a node receives no new shards. Set it above the
        /// longest stall of a healthy node. After twice this time, repair starts for the stripes
        /// that one more node failure would make unreadable.
        suspect_after: Duration = 5 * SECOND => between(SECOND, HOUR);
        /// The time without a heartbeat after which the shards of a node or a volume count as
        /// missing. Set it above the time that a restart takes.
        down_after: Duration = 30 * SECOND;
        /// The time without a heartbeat after which all shards of a node are rebuilt, unless its
        /// whole site is down.
        repair_after: Duration = 5 * MINUTE;
        /// The time without a heartbeat after which shards are rebuilt even if their whole site is
        /// down. A volume that a running node has not served for this long is fenced.
        lost_after: Duration = DAY;
        /// The most that one node reads and writes per second to repair and move shards, or 0 for no
        /// limit.
        repair_rate: Size = Size(0) => check_repair_rate;
        /// The period within which every shard is read and verified once.
        scrub_interval: Duration = 14 * DAY => between(MINUTE, 365 * DAY);
        /// The time between two checks that a volume contains the shards that the catalog lists, per
        /// 100,000 shards on the volume.
        reconcile_interval: Duration = HOUR => between(SECOND, 30 * DAY);
        /// The percentage points by which the utilization of a volume may differ from the mean
        /// before rebalancing starts.
        rebalance_threshold_percent: u8 = 5 => between(1, 50);
        /// How long an unreachable voter keeps its vote before another node replaces it.
        voter_grace_period: Duration = 5 * MINUTE;
        /// The site to which leadership moves, no sooner than five minutes after an election.
        preferred_leader_site: Option<SiteName> = None;
        /// The hosts and sites that are in maintenance, and until when. `pacsvault cluster
        /// maintenance` changes it.
        maintenance: Vec<MaintenanceWindow> = Vec::new();
    }
    internal {
        /// How often a node sends a heartbeat to the leader.
        heartbeat_interval: Duration = SECOND;
        /// How long a returning node must send heartbeats before it is up again. The period doubles
        /// with each return within an hour, up to a factor of 16.
        up_after: Duration = 3 * SECOND;
        /// The time without a heartbeat after which the stripes that could not tolerate another
        /// node failure are repaired.
        urgent_repair_after: Duration = 10 * SECOND;
        /// The most stripes that one node repairs concurrently. Up to eight small ones count as one.
        repair_concurrency: usize = 16;
    }
}

section! {
    /// The schedule of automatic packing.
    PackingConfig {
        /// The time without a new instance after which a study is packed. It is also the delay
        /// between a purge and the rewrite of its pack.
        idle_after: Duration = 5 * MINUTE => between(SECOND, 365 * DAY);
        /// The longest additional delay for an instance whose study keeps receiving instances.
        max_wait: Duration = 30 * MINUTE;
        /// The share of the time that packing and re-encoding together get while clients saturate
        /// the cluster. A lower value rises to 25 if the backlog is overdue.
        busy_duty_percent: u32 = 15 => between(1, 100);
    }
    internal {
        /// The most instances in one pack.
        max_instances: usize = PACK_MEMBERS_MAX;
        /// The most content in one pack, before compression. A larger instance gets its own pack.
        max_bytes: u64 = PACK_CONTENT_BYTES_MAX;
        /// The maximum size of a stripe.
        stripe_bytes: u64 = STRIPE_BYTES_MAX;
        /// The delay after the first failure of a study. It doubles with each further failure.
        retry_after: Duration = 5 * SECOND;
        /// The upper bound of that delay. It is also the time for which an invalid pack is reported,
        /// and for which a pending pack is kept while packing is blocked.
        retry_after_max: Duration = HOUR;
    }
}

section! {
    /// The service of a site without a quorum.
    IsolationConfig {
        /// How long an isolated site serves gateways after its last contact with a leader. 0
        /// disables isolated mode.
        max_duration: Duration = DAY;
    }
}

section! {
    /// Garbage collection.
    GcConfig {
        /// The time between two passes that free the shards of abandoned writes, per 100,000 shards
        /// on the node. Purged and packed data is freed within seconds regardless.
        interval: Duration = HOUR => between(SECOND, 7 * DAY);
    }
}

section! {
    /// The removal of erased data from the disks.
    ErasureConfig {
        /// How long a node collects erasures before it removes their data from its files, which
        /// rewrites its catalog. Use less than `2m` only for tests, because shards that are still
        /// being written could be missed.
        delay: Duration = 10 * MINUTE => between(SECOND, DAY);
    }
}

section! {
    /// The certificates of enrolled hosts.
    CertificatesConfig {
        /// The validity of the certificates that the cluster issues. A host renews its certificate
        /// at startup, and after about half of this time.
        lifetime: Duration = 90 * DAY => between(2 * MINUTE, 825 * DAY);
    }
}

impl HealingConfig {
    /// Returns the maintenance windows that are open at `now`.
    pub fn open_windows(&self, now: WallMillis) -> impl Iterator<Item = &MaintenanceWindow> {
        let windows = self.maintenance.iter();
        windows.filter(move |window| window.remaining(now).is_some())
    }

    pub(super) fn derive_timeouts(&mut self) {
        self.heartbeat_interval = SECOND.min(self.suspect_after / 5);
        self.up_after = 3 * self.heartbeat_interval;
        self.urgent_repair_after = self.down_after.min(2 * self.suspect_after);
    }

    /// Checks the order of the timeouts.
    ///
    /// # Errors
    ///
    /// Returns a message that names two settings that contradict each other.
    pub fn validate(&self) -> Result<(), String> {
        require(
            self.suspect_after <= self.down_after,
            "down_after must not be shorter than suspect_after",
        )?;
        require(
            self.down_after.max(self.repair_after) <= self.lost_after,
            "lost_after must not be shorter than down_after or repair_after",
        )?;
        require(
            self.suspect_after <= self.voter_grace_period,
            "voter_grace_period must not be shorter than suspect_after",
        )
    }
}

/// A very low rate probably lacks its unit.
fn check_repair_rate(rate: &Size) -> Result<(), String> {
    require(
        rate.0 == 0 || rate.0 >= 64 << 10,
        "must be 0 (unlimited) or at least 64KiB",
    )
}
