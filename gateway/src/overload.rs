//! Reports requests that the gateway keeps rejecting for lack of its own resources. They never reach
//! the coordinator, so its statistics do not include them.

use std::time::{Duration, Instant};

use pacsvault_ports::peer::{ErrorCode, Warning};

/// Rejections must continue for this long, so that one burst is not reported.
const DURATION_MIN: Duration = Duration::from_secs(15);
/// An overload has ended after this time without a rejection.
const QUIET_PERIOD: Duration = Duration::from_secs(45);

#[derive(Default)]
pub(crate) struct OverloadDetector {
    rejected_count: u64,
    /// The times of the first and the latest rejection of the current overload.
    period: Option<(Instant, Instant)>,
}

impl OverloadDetector {
    /// Records the total number of rejections, and returns a warning during a lasting overload.
    pub fn observe(&mut self, rejected_count: u64, now: Instant) -> Option<Warning> {
        self.period = self
            .period
            .filter(|(_, latest)| now.duration_since(*latest) < QUIET_PERIOD);
        if rejected_count > self.rejected_count {
            self.rejected_count = rejected_count;
            let first = self.period.map_or(now, |(first, _)| first);
            self.period = Some((first, now));
        }
        let (first, latest) = self.period?;
        (latest.duration_since(first) >= DURATION_MIN).then(|| {
            Warning::new(
                ErrorCode::Overloaded,
                "requests are being rejected because clients have used their share of the gateway",
                "find the clients in the gateway's log; raise `memory_limit`, or add a gateway",
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_continuing_rejections_are_reported() {
        let start = Instant::now();
        let mut detector = OverloadDetector::default();
        for (seconds, count, is_reported) in [
            (0, 9, false),
            (20, 9, false),
            (30, 10, true),
            (75, 10, false),
        ] {
            let warning = detector.observe(count, start + Duration::from_secs(seconds));
            assert_eq!(warning.is_some(), is_reported, "after {seconds} s");
        }
    }
}
