//! Limits the cost of the periodic passes that visit every shard.

use std::time::Duration;

/// The pause between two pages of a periodic pass over all shards.
pub const PASS_PAGE_PAUSE: Duration = Duration::from_millis(100);
/// The number of shards to which the configured interval of such a pass applies.
const SHARDS_PER_INTERVAL: u64 = 100_000;
const EXTENDED_INTERVAL_MAX: Duration = Duration::from_secs(86_400);

/// Extends the `interval` between passes over `shards` shards, so that their average cost stays the
/// same as the archive grows, until they run once a day.
pub fn pass_interval(interval: Duration, shards: u64) -> Duration {
    let factor = u32::try_from(shards.div_ceil(SHARDS_PER_INTERVAL)).unwrap_or(u32::MAX);
    interval
        .saturating_mul(factor)
        .min(EXTENDED_INTERVAL_MAX)
        .max(interval)
}
