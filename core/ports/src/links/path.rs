//! The throughput of the link to one site, in one direction.
//!
//! Concurrent transfers share the link. Each one therefore measures all the bytes that were
//! delivered while it ran (Cheng et al., "Delivery Rate Estimation", 2017).
//!
//! Measuring an idle link takes much traffic. After a sufficient measurement, a probe is therefore
//! only a *spot check* of a few packets, until one of them or a shard transfer is late.
//!
//! The probes of all processes could fill a slow link. After a failure, a probe therefore starts
//! small. That cannot prove a recovery, because a rate limiter may let it pass as one burst.

use std::{collections::BTreeMap, time::Duration};

use pacsvault_model::wire::v1;

use super::{
    history::History,
    loss::{PROMPT_DELAY_MAX, STALL_DELAY_MIN},
};
use crate::{env::MonoTime, peer::ErrorCode};

/// How long a transfer predicts others. A node that was slow is then tried again.
pub(super) const SAMPLE_AGE_MAX: Duration = Duration::from_secs(60);
/// The size of the largest probe.
pub const PROBE_BYTES_MAX: u64 = 1 << 20;
/// Fewer bytes say nothing about the throughput.
const MEASURED_BYTES_MIN: u64 = 64 << 10;
/// Shard transfers replace a probe if they deliver this much. Rate limiters let smaller bursts pass.
const PROOF_BYTES_MIN: u64 = 512 << 10;
/// How long a measurement replaces a probe, and takes precedence over slower transfers.
const FRESH_FOR: Duration = Duration::from_secs(4);
/// How long spot checks extend a sufficient measurement. They cannot detect a rate limiter.
const PROOF_AGE_MAX: Duration = Duration::from_secs(3_600);
/// More than a jumbo frame, and less than the initial congestion window.
const SPOT_CHECK_BYTES: u64 = 12 << 10;
/// The initial congestion window of TCP (RFC 6928), to which an idle connection returns.
const INITIAL_WINDOW_BYTES: u64 = 14_600;
/// A path is starved if it has less than this fraction of its required throughput. It has
/// recovered at twice as much.
const STARVED_DIVISOR: u64 = 8;
/// The delay of a probe that the queue of a busy link explains.
const QUEUE_ALLOWANCE: Duration = Duration::from_millis(200);
/// The number of probes that confirms starvation.
const STARVED_PROBES_MIN: u32 = 4;

/// A completed transfer.
#[derive(Clone, Copy)]
pub(super) struct Sample {
    pub len_bytes: u64,
    pub duration: Duration,
    pub finished_at: MonoTime,
}

/// The performance that a path must have.
#[derive(Clone, Copy)]
pub(super) struct Requirement {
    pub round_trip: Duration,
    /// Zero if any throughput is sufficient.
    pub bytes_per_s: u64,
}

impl Requirement {
    /// Returns the duration of a transfer over a link with exactly the required throughput.
    ///
    /// This includes the time that TCP slow start spends waiting for acknowledgments. Otherwise, a
    /// fast link with a high latency would appear to be slow.
    fn time_limit(self, len_bytes: u64) -> Duration {
        if self.bytes_per_s == 0 {
            return Duration::MAX;
        }
        let mut limit = self.round_trip + sending_time(len_bytes, self.bytes_per_s);
        let mut window_bytes = INITIAL_WINDOW_BYTES;
        let mut sent_bytes = window_bytes;
        while sent_bytes < len_bytes {
            limit += self
                .round_trip
                .saturating_sub(sending_time(window_bytes, self.bytes_per_s));
            window_bytes *= 2;
            sent_bytes += window_bytes;
        }
        limit
    }

    fn throughput_bytes_per_s(self, len_bytes: u64, elapsed: Duration) -> u64 {
        // A round-trip time that was measured under load can exceed the duration of the transfer.
        let micros = (elapsed - self.round_trip.min(elapsed / 2)).as_micros();
        u64::try_from(u128::from(len_bytes) * 1_000_000 / micros.max(1)).unwrap_or(u64::MAX)
    }
}

/// A probe in flight.
pub(super) struct Probe {
    pub len_bytes: u64,
    /// The size that the probe would have had on a link that is not known to be slow.
    full_bytes: u64,
    requirement: Requirement,
    is_spot_check: bool,
    was_link_idle: bool,
    started_at: MonoTime,
}

#[derive(Default)]
pub(super) struct Path {
    /// Whether the path has had its required throughput.
    pub history: History,
    /// The best fresh throughput in bytes per second, or else the latest, and when it was measured.
    throughput: Option<(u64, MonoTime)>,
    /// The throughput behind the latest entry of `history`. `None` if large messages are lost.
    reported_bytes_per_s: Option<u64>,
    /// The latest sufficient throughput and when it was measured, unless it has been put in doubt.
    proof: Option<(u64, MonoTime)>,
    is_repeating_spot_check: bool,
    /// The size of the next probe, if it is not the usual one. Zero selects the smallest.
    next_probe_bytes: Option<u64>,
    starved_probes: u32,
    /// The start time and size of the shard transfers in flight, oldest first.
    in_flight: BTreeMap<u64, (MonoTime, u64)>,
    in_flight_bytes: u64,
    delivered_bytes: u64,
}

impl Path {
    /// Starts a shard transfer. Returns its ID, and the number of bytes delivered so far.
    pub fn begin(&mut self, len_bytes: u64, now: MonoTime) -> (u64, u64) {
        let id = self.in_flight.last_key_value().map_or(0, |(id, _)| id + 1);
        self.in_flight.insert(id, (now, len_bytes));
        self.in_flight_bytes += len_bytes;
        (id, self.delivered_bytes)
    }

    pub fn end(&mut self, id: u64) {
        self.in_flight_bytes -= self.in_flight.remove(&id).map_or(0, |(_, bytes)| bytes);
    }

    pub fn oldest_transfer(&self) -> Option<MonoTime> {
        self.in_flight
            .values()
            .next()
            .map(|(started_at, _)| *started_at)
    }

    pub fn record_transfer(
        &mut self,
        sample: Sample,
        delivered_before: u64,
        requirement: Requirement,
    ) {
        self.delivered_bytes += sample.len_bytes;
        let len_bytes = self.delivered_bytes - delivered_before;
        let bytes_per_s = requirement.throughput_bytes_per_s(len_bytes, sample.duration);
        self.record_throughput(len_bytes, bytes_per_s, sample.finished_at);
        // Some of the bytes were under way before this transfer began, so only half of them count.
        // Only a probe ends a confirmed problem, which may concern another node of the site.
        if len_bytes >= PROOF_BYTES_MIN
            && sample.duration <= requirement.time_limit(sample.len_bytes.max(len_bytes / 2))
            && !self.history.is_failing()
        {
            self.history.record(sample.finished_at.0, Ok(()));
            self.reported_bytes_per_s = Some(bytes_per_s);
            self.proof = Some((bytes_per_s, sample.finished_at));
            self.starved_probes = 0;
        } else if sample.duration.saturating_sub(PROMPT_DELAY_MAX)
            > requirement.time_limit(len_bytes)
        {
            self.proof = None;
        }
    }

    /// Returns the time for `len_bytes` and the transfers in flight, or zero if it is unknown.
    pub fn time_to_deliver(&self, len_bytes: u64, now: MonoTime) -> Duration {
        self.recent_throughput(SAMPLE_AGE_MAX, now)
            .or(self.proven_throughput(now))
            .map_or(Duration::ZERO, |bytes_per_s| {
                sending_time(self.in_flight_bytes + len_bytes, bytes_per_s)
            })
    }

    pub fn plan_probe(
        &self,
        payload_bytes: u64,
        requirement: Requirement,
        was_link_idle: bool,
        now: MonoTime,
    ) -> Option<Probe> {
        if self.history.is_passing() && self.history.is_newer_than(now.0.saturating_sub(FRESH_FOR))
        {
            return None;
        }
        let bytes_min = payload_bytes.min(MEASURED_BYTES_MIN);
        let full_bytes = if requirement.bytes_per_s == 0 {
            bytes_min
        } else {
            payload_bytes.min(PROBE_BYTES_MAX)
        };
        let is_spot_check = self.history.is_passing() && self.proven_throughput(now).is_some();
        let len_bytes = if is_spot_check {
            payload_bytes.min(SPOT_CHECK_BYTES)
        } else {
            self.next_probe_bytes
                .unwrap_or(full_bytes)
                .clamp(bytes_min, PROBE_BYTES_MAX)
        };
        Some(Probe {
            len_bytes,
            is_spot_check,
            full_bytes,
            requirement,
            was_link_idle,
            started_at: now,
        })
    }

    /// Returns `false` if the probe is inconclusive, so that another must follow.
    pub fn record_probe(
        &mut self,
        probe: &Probe,
        result: Result<(), ErrorCode>,
        now: MonoTime,
    ) -> bool {
        if result.is_err() {
            self.proof = None;
            self.history.record(now.0, result);
            self.reported_bytes_per_s
                .take_if(|_| self.history.is_failing());
            self.next_probe_bytes = Some(0);
            return true;
        }
        let requirement = probe.requirement;
        let elapsed = now.0.saturating_sub(probe.started_at.0);
        let time_limit = requirement.time_limit(probe.len_bytes);
        if probe.is_spot_check {
            return self.record_spot_check(elapsed.saturating_sub(time_limit), now);
        }
        self.next_probe_bytes = None;
        if probe.len_bytes < probe.full_bytes {
            let conclusive_after = if self.history.is_about_to_fail() {
                requirement.time_limit(probe.full_bytes)
            } else {
                time_limit.saturating_add(PROMPT_DELAY_MAX)
            };
            if elapsed <= conclusive_after {
                // The link can carry a larger payload, which scheduling delays distort less.
                let is_doubled = elapsed <= time_limit && self.history.is_about_to_fail();
                self.next_probe_bytes = is_doubled.then_some(2 * probe.full_bytes);
                return false;
            }
        }
        let bytes_per_s = requirement.throughput_bytes_per_s(probe.len_bytes, elapsed);
        self.reported_bytes_per_s = Some(bytes_per_s);
        self.record_throughput(probe.len_bytes, bytes_per_s, now);
        self.record_starvation(probe, elapsed, now);
        if elapsed > time_limit {
            self.history.record(now.0, Err(ErrorCode::Timeout));
            self.next_probe_bytes = Some(0);
        } else {
            self.history.record(now.0, Ok(()));
            self.proof = (probe.len_bytes > SPOT_CHECK_BYTES).then_some((bytes_per_s, now));
        }
        true
    }

    /// Returns whether the check has passed. Jitter can explain a short delay, but not twice.
    fn record_spot_check(&mut self, delay: Duration, now: MonoTime) -> bool {
        let was_repeated = std::mem::take(&mut self.is_repeating_spot_check);
        if delay.is_zero() {
            self.history.record(now.0, Ok(()));
        } else if was_repeated || delay >= STALL_DELAY_MIN {
            self.proof = None;
        } else {
            self.is_repeating_spot_check = true;
        }
        delay.is_zero()
    }

    pub fn forget_probes(&mut self) {
        self.history = History::default();
        self.proof = None;
        self.reported_bytes_per_s = None;
        self.next_probe_bytes = None;
        self.starved_probes = 0;
    }

    /// Returns the throughput in bytes per second, if the path carries shards and was measured.
    pub fn capacity(&self) -> Option<u64> {
        self.reported_bytes_per_s
            .filter(|_| self.delivered_bytes > 0)
    }

    pub fn is_starved(&self) -> bool {
        self.starved_probes >= STARVED_PROBES_MIN && self.history.is_failing()
    }

    /// Returns the state of the path, or `None` if there is no result since `oldest`.
    pub fn result(&self, oldest: Duration) -> Option<v1::TransferResult> {
        let impaired = self.history.is_failing();
        let is_known = impaired || self.reported_bytes_per_s.is_some();
        (is_known && self.history.is_newer_than(oldest)).then_some(v1::TransferResult {
            impaired,
            throughput_bytes_per_s: self.reported_bytes_per_s,
        })
    }

    fn proven_throughput(&self, now: MonoTime) -> Option<u64> {
        let (bytes_per_s, since) = self.proof?;
        (now.0 < since.0 + PROOF_AGE_MAX).then_some(bytes_per_s)
    }

    fn recent_throughput(&self, age_max: Duration, now: MonoTime) -> Option<u64> {
        let (bytes_per_s, since) = self.throughput?;
        (now.0 < since.0 + age_max).then_some(bytes_per_s)
    }

    fn record_throughput(&mut self, len_bytes: u64, bytes_per_s: u64, now: MonoTime) {
        let has_better = self.recent_throughput(FRESH_FOR, now) > Some(bytes_per_s);
        if len_bytes > MEASURED_BYTES_MIN && !has_better {
            self.throughput = Some((bytes_per_s, now));
        }
    }

    /// A probe gets only a share of a busy link. It therefore counts only if the link was idle, or
    /// if the shard transfers in flight are just as slow in total.
    fn record_starvation(&mut self, probe: &Probe, elapsed: Duration, now: MonoTime) {
        let margin = if self.is_starved() { 2 } else { 1 };
        let floor = Requirement {
            bytes_per_s: probe.requirement.bytes_per_s / STARVED_DIVISOR * margin,
            ..probe.requirement
        };
        let is_conclusive = self
            .oldest_transfer()
            .map_or(probe.was_link_idle, |started_at| {
                now.0.saturating_sub(started_at.0)
                    > floor.time_limit(self.in_flight_bytes.max(probe.len_bytes))
            });
        let has_throughput = self.recent_throughput(FRESH_FOR, now) > Some(floor.bytes_per_s);
        if has_throughput
            || elapsed.saturating_sub(QUEUE_ALLOWANCE) <= floor.time_limit(probe.len_bytes)
        {
            self.starved_probes = 0;
        } else if is_conclusive {
            self.starved_probes = self.starved_probes.saturating_add(1);
        }
    }
}

fn sending_time(len_bytes: u64, bytes_per_s: u64) -> Duration {
    Duration::from_micros(len_bytes.saturating_mul(1_000_000) / bytes_per_s.max(1))
}
