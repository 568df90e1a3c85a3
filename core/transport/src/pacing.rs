//! Keeps large transfers from filling the queue of a slow link.
//!
//! TCP sends faster until the router in front of the slowest link drops packets. Raft heartbeats
//! have their own connections, but they wait in the same queue and suffer the same losses. A
//! connection with a backlog therefore limits its rate while its round-trip time shows a queue. The
//! principle is that of LEDBAT (RFC 6817).
//!
//! # Invariants
//!
//! - A connection is not limited until a queue of [`QUEUE_DELAY_MAX`] persists, or one of
//!   [`BURST_DELAY_MAX`] appears.
//! - If the queue persists although the connection has slowed down, other traffic is causing it.
//!   The limit is then suspended, so that such traffic cannot starve the cluster.
//! - A limit does not outlast its cause. It rises while almost nothing is in flight, and ends when
//!   the connection has been idle for [`IDLE_TIME_MAX`].
//! - A connection without a backlog has no timer.

use std::{
    collections::BTreeMap, net::IpAddr, os::fd::AsRawFd, pin::Pin, task::Context, time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    net::TcpStream,
    time::{Instant, Sleep, sleep},
};

use crate::limits;

/// The tolerated queuing delay. It exceeds the 40 ms of a delayed acknowledgment.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(60);
/// The queuing delay that is tolerated for [`BURST_SAMPLES_MAX`] samples. It is half of the timeout
/// of a heartbeat. Yielding to every burst, such as a probe, would leave the link idle afterward.
const BURST_DELAY_MAX: Duration = Duration::from_millis(250);
const BURST_SAMPLES_MAX: u32 = 4;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// With so few packets in flight, a connection is not causing a queue. Its round-trip time is also
/// misleading, because it is out of date or includes delayed acknowledgments.
const HARMLESS_PACKETS_MAX: u32 = 2;
const IDLE_TIME_MAX: Duration = Duration::from_secs(2);
/// Sampling starts after this much data has been written.
const SAMPLING_BYTES_MIN: usize = 64 << 10;
/// The lowest limit, in bytes per second. A link of 10 Mbit/s carries 38 such connections.
const RATE_MIN: u64 = 32 << 10;
/// The rate above which the limit is removed, in bytes per second.
const RATE_MAX: u64 = 1 << 30;
/// The additive increase per sample, which makes connections converge to equal rates.
const RATE_STEP: u64 = 2 << 10;
/// After this many consecutive samples without a queue, the limit doubles with each further one.
const CLEAR_SAMPLES_MAX: u32 = 10;
/// After this many consecutive samples with a queue, the limit is suspended.
const QUEUED_SAMPLES_MAX: u32 = 25;
/// The number of samples for which the limit is suspended.
const SUSPENDED_SAMPLES: u32 = 100;
/// How long the shortest round-trip time to a host is remembered. Routes can change.
const BASE_DELAY_LIFETIME: Duration = Duration::from_secs(300);

/// The shortest round-trip time to each host, and when it was recorded. A connection that is opened
/// while there is a queue would otherwise mistake the queue for distance.
static BASE_DELAYS: Mutex<BTreeMap<IpAddr, (Duration, Instant)>> = Mutex::new(BTreeMap::new());

/// Limits the sending rate of one socket.
#[derive(Default)]
pub(crate) struct Pacer {
    /// The bytes that were written since the last sample.
    written_bytes: usize,
    interval: Option<Interval>,
    sampled_at: Option<Instant>,
    controller: RateController,
}

/// The time between two samples.
struct Interval {
    timer: Pin<Box<Sleep>>,
    started_at: Instant,
    acked_bytes: u64,
}

impl Pacer {
    pub(crate) fn record_write(&mut self, len_bytes: usize) {
        self.written_bytes = self.written_bytes.saturating_add(len_bytes);
    }

    /// Adjusts the limit if a sample is due, and schedules a wakeup for the next one.
    pub(crate) fn poll(&mut self, socket: &TcpStream, cx: &mut Context<'_>) {
        loop {
            let is_busy = self.written_bytes >= SAMPLING_BYTES_MIN;
            let is_due = match &mut self.interval {
                Some(interval) => interval.timer.as_mut().poll(cx).is_ready(),
                None => is_busy,
            };
            if !is_due {
                return;
            }
            self.written_bytes = 0;
            let previous_sample = self.sampled_at.replace(Instant::now());
            if previous_sample.is_some_and(|at| at.elapsed() > IDLE_TIME_MAX)
                && std::mem::take(&mut self.controller).limit.is_some()
            {
                set_rate_limit(socket, None);
            }
            let info = tcp_info(socket);
            let measured_delay = queue_delay(socket, &info);
            let is_harmless = info.tcpi_unacked <= HARMLESS_PACKETS_MAX;
            let queue_delay = if is_harmless {
                Duration::ZERO
            } else {
                measured_delay
            };
            let has_backlog = info.tcpi_notsent_bytes > 0;
            // Without an acknowledgment, the round-trip time is out of date, so the interval continues.
            if let Some(interval) = &mut self.interval
                && has_backlog
                && !is_harmless
                && interval.acked_bytes == info.tcpi_bytes_acked
            {
                interval
                    .timer
                    .as_mut()
                    .reset(Instant::now() + SAMPLE_INTERVAL);
                continue;
            }
            // Without a backlog, the measured rate is that of the application and not of the link.
            if let Some(interval) = self.interval.take()
                && (has_backlog || queue_delay <= QUEUE_DELAY_MAX)
            {
                let acked_bytes = info.tcpi_bytes_acked.saturating_sub(interval.acked_bytes);
                let elapsed_ms = interval.started_at.elapsed().as_millis().max(1);
                let rate = u64::try_from(u128::from(acked_bytes) * 1_000 / elapsed_ms);
                let previous_limit = self.controller.limit;
                self.controller
                    .update(queue_delay, rate.unwrap_or(RATE_MAX));
                if self.controller.limit != previous_limit {
                    set_rate_limit(socket, self.controller.limit);
                }
            }
            self.interval = (has_backlog || is_busy).then(|| Interval {
                timer: Box::pin(sleep(SAMPLE_INTERVAL)),
                started_at: Instant::now(),
                acked_bytes: info.tcpi_bytes_acked,
            });
        }
    }
}

/// Derives the rate limit from the samples of one connection.
#[derive(Default)]
struct RateController {
    /// The limit in bytes per second.
    limit: Option<u64>,
    clear_samples: u32,
    queued_samples: u32,
    previous_delay: Duration,
}

impl RateController {
    fn update(&mut self, queue_delay: Duration, delivered_bytes_per_s: u64) {
        let previous_delay = std::mem::replace(&mut self.previous_delay, queue_delay);
        if queue_delay > QUEUE_DELAY_MAX {
            self.clear_samples = 0;
            self.queued_samples =
                (self.queued_samples + 1) % (QUEUED_SAMPLES_MAX + SUSPENDED_SAMPLES);
            if self.queued_samples <= BURST_SAMPLES_MAX && queue_delay <= BURST_DELAY_MAX {
                return;
            }
            // Acknowledgments arrive in bursts, so a single sample has a bounded effect.
            let rate = self.limit.map_or(delivered_bytes_per_s, |limit| {
                delivered_bytes_per_s.clamp(limit / 2, limit)
            });
            // If the queue is already draining, a further reduction would leave the link idle.
            let is_draining = queue_delay < previous_delay * 7 / 8;
            let reduced = self
                .limit
                .filter(|_| is_draining)
                .unwrap_or((rate - rate / 8).max(RATE_MIN));
            self.limit = (self.queued_samples < QUEUED_SAMPLES_MAX).then_some(reduced);
            return;
        }
        self.queued_samples = 0;
        let is_clear = queue_delay < QUEUE_DELAY_MAX / 2;
        self.clear_samples = if is_clear {
            self.clear_samples.saturating_add(1)
        } else {
            0
        };
        let increased = self.limit.map(|limit| match self.clear_samples {
            0 => limit + limit / 8 + RATE_STEP,
            1..=CLEAR_SAMPLES_MAX => limit + limit / 3 + RATE_STEP,
            _ => limit * 2,
        });
        self.limit = increased.filter(|limit| *limit < RATE_MAX);
    }
}

/// Returns how much the round-trip time exceeds the shortest one to the same host.
fn queue_delay(socket: &TcpStream, info: &libc::tcp_info) -> Duration {
    let Ok(address) = socket.peer_addr() else {
        return Duration::ZERO;
    };
    let shortest = Duration::from_micros(info.tcpi_min_rtt.into());
    let now = Instant::now();
    let mut base_delays = BASE_DELAYS.lock();
    if base_delays.len() >= limits::TARGETS_MAX {
        base_delays.clear();
    }
    let (base_delay, recorded_at) = base_delays.entry(address.ip()).or_insert((shortest, now));
    if shortest <= *base_delay || now > *recorded_at + BASE_DELAY_LIFETIME {
        *base_delay = shortest;
        *recorded_at = now;
    }
    Duration::from_micros(info.tcpi_rtt.into()).saturating_sub(*base_delay)
}

/// Returns the kernel's statistics of `socket`. Unsupported fields are zero, which disables pacing.
#[expect(unsafe_code, reason = "neither socket2 nor rustix provides TCP_INFO")]
fn tcp_info(socket: &TcpStream) -> libc::tcp_info {
    let mut len = libc::socklen_t::try_from(size_of::<libc::tcp_info>()).unwrap_or(0);
    // SAFETY: The struct contains only integers, and the kernel writes at most `len` bytes of it.
    unsafe {
        let mut info: libc::tcp_info = std::mem::zeroed();
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut len,
        );
        info
    }
}

/// Sets or removes the rate limit of `socket`. If the kernel rejects it, the socket is not limited.
#[expect(
    unsafe_code,
    reason = "neither socket2 nor rustix provides SO_MAX_PACING_RATE"
)]
fn set_rate_limit(socket: &TcpStream, bytes_per_s: Option<u64>) {
    let rate = bytes_per_s
        .and_then(|rate| u32::try_from(rate).ok())
        .unwrap_or(u32::MAX);
    // SAFETY: The kernel reads the four bytes of `rate` during the call.
    unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_MAX_PACING_RATE,
            (&raw const rate).cast(),
            u32::BITS / 8,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINK_RATE: u64 = 1 << 20;

    #[test]
    fn rate_is_limited_only_while_there_is_a_queue() {
        let mut controller = RateController::default();
        controller.update(BURST_DELAY_MAX, LINK_RATE);
        assert_eq!(controller.limit, None);
        controller.update(2 * BURST_DELAY_MAX, LINK_RATE);
        assert!(controller.limit.is_some_and(|limit| limit < LINK_RATE));
        let reduced = controller.limit;
        controller.update(BURST_DELAY_MAX * 3 / 2, LINK_RATE);
        assert_eq!(controller.limit, reduced, "the queue is draining");
        for _ in 0..3 * CLEAR_SAMPLES_MAX {
            controller.update(Duration::ZERO, LINK_RATE);
        }
        assert_eq!(controller.limit, None);
    }

    #[test]
    fn queue_of_other_traffic_suspends_the_limit() {
        let mut controller = RateController::default();
        for _ in 0..QUEUED_SAMPLES_MAX {
            controller.update(2 * QUEUE_DELAY_MAX, LINK_RATE);
        }
        assert_eq!(controller.limit, None);
    }
}
