//! The settings of automatic packing.

use std::time::Duration;

use pacsvault_model::{
    limits::STRIPE_BYTES_MAX,
    pack::{CONTENT_BYTES_MAX, MEMBERS_MAX},
};

const CONCURRENCY_MAX: usize = 64;
const PACK_BYTES_MIN: u64 = 1 << 20;

/// The settings of one node. The leader's settings determine when and how fast the cluster packs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PackingConfig {
    /// Whether this node writes and verifies packs. The leader schedules the work in either case.
    pub enabled: bool,
    /// The time without a new instance after which a study is packed.
    pub idle_after: Duration,
    /// The longest time by which later arrivals in its study can postpone packing an instance.
    pub max_wait: Duration,
    /// The most instances in one pack.
    pub max_instances: usize,
    /// The most content in one pack, before compression. A larger instance gets a pack of its own.
    pub max_bytes: u64,
    /// The most tasks in the cluster while clients are idle.
    pub concurrency: usize,
    /// The share of the time in which one task works while clients are continuously active.
    pub busy_duty_percent: u32,
    /// The maximum size of a stripe. Only tests change it.
    pub stripe_bytes: u64,
    /// The delay after the first failure of a study. It doubles with each further failure.
    pub retry_after: Duration,
    /// The upper bound of that delay. It is also the time for which an invalid pack is reported, and
    /// for which a pending pack is kept while packing is blocked.
    pub retry_after_max: Duration,
}

impl Default for PackingConfig {
    fn default() -> Self {
        Self {
            enabled: true,
            idle_after: Duration::from_secs(5 * 60),
            max_wait: Duration::from_secs(30 * 60),
            max_instances: MEMBERS_MAX,
            max_bytes: CONTENT_BYTES_MAX,
            concurrency: 4,
            busy_duty_percent: 5,
            stripe_bytes: STRIPE_BYTES_MAX,
            retry_after: Duration::from_secs(5),
            retry_after_max: Duration::from_secs(60 * 60),
        }
    }
}

impl PackingConfig {
    /// Checks the settings that an operator can change.
    ///
    /// # Errors
    ///
    /// Returns a message that names the invalid setting and its allowed values.
    pub fn validate(&self) -> Result<(), String> {
        if self.idle_after < Duration::from_secs(1) {
            return Err("idle_after must be at least 1s".to_owned());
        }
        if !(1..=MEMBERS_MAX).contains(&self.max_instances) {
            return Err(format!("max_instances must be between 1 and {MEMBERS_MAX}"));
        }
        if !(PACK_BYTES_MIN..=CONTENT_BYTES_MAX).contains(&self.max_bytes) {
            return Err(format!(
                "max_size must be between {}MiB and {}MiB",
                PACK_BYTES_MIN >> 20,
                CONTENT_BYTES_MAX >> 20
            ));
        }
        if !(1..=CONCURRENCY_MAX).contains(&self.concurrency) {
            return Err(format!(
                "concurrency must be between 1 and {CONCURRENCY_MAX}"
            ));
        }
        if !(1..=100).contains(&self.busy_duty_percent) {
            return Err("busy_duty_percent must be between 1 and 100".to_owned());
        }
        Ok(())
    }
}
