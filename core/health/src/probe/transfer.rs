//! The large probe, which measures the throughput of the connections that carry shards.

use std::time::Duration;

use bytes::Bytes;
use pacsvault_model::wire::v1;
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

use super::history::History;

/// The size of the largest payload.
pub(super) const PAYLOAD_BYTES_MAX: u64 = 1 << 20;
/// The initial congestion window of TCP (RFC 6928), to which an idle connection returns.
const INITIAL_WINDOW_BYTES: u64 = 14_600;

/// Serves `Monitoring.ProbeLink`.
///
/// # Errors
///
/// Fails if the requested payload is larger than 1 MiB.
pub fn respond_to_link_probe(
    request: &v1::ProbeLinkRequest,
) -> Result<v1::ProbeLinkResponse, RequestError> {
    if request.response_bytes > PAYLOAD_BYTES_MAX {
        let message = format!("a link probe can request at most {PAYLOAD_BYTES_MAX} bytes");
        return Err(RequestError::new(
            Class::Reject,
            ErrorCode::InvalidArgument,
            message,
        ));
    }
    Ok(v1::ProbeLinkResponse {
        payload: payload(request.response_bytes),
    })
}

/// Returns a payload of zeros. TLS prevents the network from compressing it.
pub(super) fn payload(size_bytes: u64) -> Bytes {
    vec![0; usize::try_from(size_bytes).unwrap_or_default()].into()
}

/// The parameters of one transfer.
#[derive(Debug, Clone, Copy)]
pub(super) struct TransferPlan {
    pub size_bytes: u64,
    pub round_trip: Duration,
    /// The required throughput, or 0 if there is no requirement.
    pub min_throughput_bytes_per_s: u64,
}

impl TransferPlan {
    /// Returns the duration of the transfer over a link with exactly the required throughput.
    ///
    /// This includes the time that TCP slow start spends waiting for acknowledgments. Otherwise, a
    /// fast link with a high latency would appear to be slow.
    fn time_limit(&self) -> Duration {
        if self.min_throughput_bytes_per_s == 0 {
            return Duration::MAX;
        }
        let sending_time =
            |bytes: u64| Duration::from_micros(bytes * 1_000_000 / self.min_throughput_bytes_per_s);
        let mut limit = self.round_trip + sending_time(self.size_bytes);
        let mut window_bytes = INITIAL_WINDOW_BYTES;
        let mut sent_bytes = window_bytes;
        while sent_bytes < self.size_bytes {
            limit += self.round_trip.saturating_sub(sending_time(window_bytes));
            window_bytes *= 2;
            sent_bytes += window_bytes;
        }
        limit
    }

    fn throughput_bytes_per_s(&self, elapsed: Duration) -> u64 {
        // A round-trip time that was measured under load can exceed the duration of the transfer.
        let sending_time = elapsed - self.round_trip.min(elapsed / 2);
        let micros = sending_time.as_micros().max(1);
        u64::try_from(u128::from(self.size_bytes) * 1_000_000 / micros).unwrap_or(u64::MAX)
    }
}

/// The recent transfers in one direction.
#[derive(Debug, Default)]
pub(super) struct Direction {
    pub history: History,
    throughput_bytes_per_s: Option<u64>,
}

impl Direction {
    /// Records the duration of a transfer, or its error.
    pub fn record(
        &mut self,
        now: Duration,
        plan: TransferPlan,
        result: Result<Duration, ErrorCode>,
    ) {
        let verdict = match result {
            Ok(elapsed) if elapsed > plan.time_limit() => Err(ErrorCode::Timeout),
            Ok(_) => Ok(()),
            Err(code) => Err(code),
        };
        self.history.record(now, verdict);
        if result.is_ok() || self.history.is_failing() {
            self.throughput_bytes_per_s = result
                .ok()
                .map(|elapsed| plan.throughput_bytes_per_s(elapsed));
        }
    }

    /// Returns the state of the direction, or `None` if there is no result since `oldest`.
    pub fn result(&self, oldest: Duration) -> Option<v1::TransferResult> {
        let impaired = self.history.is_failing();
        let is_known = impaired || self.throughput_bytes_per_s.is_some();
        (is_known && self.history.is_newer_than(oldest)).then_some(v1::TransferResult {
            impaired,
            throughput_bytes_per_s: self.throughput_bytes_per_s,
        })
    }
}
