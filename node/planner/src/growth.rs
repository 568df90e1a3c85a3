//! Estimates how fast the stored data grows.
//!
//! The estimate is the higher of the mean rates over the last week and the last four weeks. Entire
//! weeks average out weekends, and the shorter window responds to a lasting increase. In each
//! window, the highest and the lowest daily rate are replaced by the next ones (a winsorized mean),
//! so a single import or purge has little effect.
//!
//! # Invariants
//!
//! Sizes come from the catalog and not from the disks, so repair, rebalancing and compaction do not
//! appear as growth.

use pacsvault_model::health::{StripeGroup, UsageSample};

const DAY_MILLIS: i128 = 24 * 60 * 60 * 1_000;
/// The lengths of the two windows, in intervals between daily samples.
const WINDOWS: [usize; 2] = [7, 28];
/// With fewer intervals, an outlier cannot be recognized.
const INTERVALS_MIN: usize = 3;

/// Returns the size of all stripes including parity, whether or not their shards are available.
pub fn stored_bytes(groups: &[StripeGroup]) -> u64 {
    groups
        .iter()
        .map(|group| {
            group
                .totals
                .shard_bytes
                .saturating_mul(group.code.total() as u64)
        })
        .fold(0, u64::saturating_add)
}

/// Returns the growth in bytes per day, which is 0 if the data shrinks, or `None` if the history is
/// too short. `samples` must be in ascending order of time.
pub fn bytes_per_day(samples: &[UsageSample]) -> Option<u64> {
    WINDOWS
        .into_iter()
        .filter_map(|intervals| {
            winsorized_rate(&samples[samples.len().saturating_sub(intervals + 1)..])
        })
        .max()
}

fn winsorized_rate(samples: &[UsageSample]) -> Option<u64> {
    let rate = |pair: &[UsageSample]| {
        let growth_bytes = i128::from(pair[1].stored_bytes) - i128::from(pair[0].stored_bytes);
        let elapsed_millis = pair[1].time.0.saturating_sub(pair[0].time.0);
        (growth_bytes * DAY_MILLIS).checked_div(i128::from(elapsed_millis))
    };
    let mut rates: Vec<i128> = samples.windows(2).filter_map(rate).collect();
    let count = rates.len();
    if count < INTERVALS_MIN {
        return None;
    }
    rates.sort_unstable();
    rates[0] = rates[1];
    rates[count - 1] = rates[count - 2];
    let mean = rates.iter().sum::<i128>() / i128::try_from(count).ok()?;
    Some(u64::try_from(mean.max(0)).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use pacsvault_model::ids::WallMillis;

    use super::*;

    fn estimate(daily_growth: &[i64]) -> Option<u64> {
        let mut sample = UsageSample {
            time: WallMillis(0),
            stored_bytes: 1 << 40,
        };
        let mut samples = vec![sample];
        for growth in daily_growth {
            sample.time.0 += 86_400_000;
            sample.stored_bytes = sample.stored_bytes.saturating_add_signed(*growth);
            samples.push(sample);
        }
        bytes_per_day(&samples)
    }

    #[test]
    fn short_history_gives_no_estimate() {
        assert_eq!(bytes_per_day(&[]), None);
        assert_eq!(estimate(&[100, 100]), None);
    }

    #[test]
    fn single_import_or_purge_is_ignored() {
        assert_eq!(estimate(&[100, 90_000, 100]), Some(100));
        assert_eq!(estimate(&[100, 100, -90_000, 100]), Some(100));
    }

    #[test]
    fn weekends_are_averaged_out() {
        assert_eq!(estimate(&[70, 70, 70, 70, 70, 0, 0].repeat(4)), Some(50));
    }

    #[test]
    fn lasting_increase_is_reflected_within_a_week() {
        assert_eq!(estimate(&[vec![10; 22], vec![500; 6]].concat()), Some(500));
    }

    #[test]
    fn shrinking_data_has_no_growth() {
        assert_eq!(estimate(&[-5; 7]), Some(0));
    }
}
