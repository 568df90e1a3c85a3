//! Forwards one direction of a relayed connection, and delays the data according to the conditions
//! of its link.
//!
//! # Invariants
//!
//! - Bytes are delivered in order, and never before they are due.
//! - While its link is blocked, a flow neither reads nor writes, so both ends see a stall and no
//!   error.
//! - A flow stops reading when [`QUEUED_BYTES_MAX`] bytes are queued.
//! - Packet loss delays data, as TCP retransmission would. Too many consecutive losses reset the
//!   connection.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::{Buf, Bytes, BytesMut};
use rand::Rng;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::tcp::{ReadHalf, WriteHalf},
    sync::watch,
    time::{Instant, sleep_until},
};

use super::{
    table::{Link, LinkTable},
    traffic::TrafficCounters,
};

/// The queue limit for one direction of one connection. It corresponds to 128 ms at 1 Gbit/s.
const QUEUED_BYTES_MAX: usize = 16 << 20;
/// The TCP segment size that is assumed when calculating packet loss.
const SEGMENT_BYTES: usize = 1_460;
/// A flow stops reading when the backlog of a rate-limited link exceeds this duration.
const BACKLOG_MAX: Duration = Duration::from_millis(50);
/// The initial retransmission timeout, which doubles after each loss. RFC 6298 specifies 1 s, and
/// Linux uses 200 ms.
const RETRANSMIT_TIMEOUT: Duration = Duration::from_millis(200);
/// The number of consecutive lost retransmissions after which the connection is reset.
const LOSSES_MAX: u32 = 8;

/// The per-link state that all connections share: the traffic counters and the bandwidth in use.
pub struct LinkMeters {
    pub counters: Arc<TrafficCounters>,
    host_count: usize,
    /// The time at which each link finishes transmitting its backlog, indexed by `from *
    /// host_count + to`.
    free_at: Vec<Mutex<Instant>>,
}

impl LinkMeters {
    /// Creates idle meters for all links between `host_count` hosts.
    pub fn new(host_count: usize) -> Self {
        let counters = Arc::new(TrafficCounters::new(host_count));
        Self {
            counters,
            host_count,
            free_at: (0..host_count * host_count)
                .map(|_| Mutex::new(Instant::now()))
                .collect(),
        }
    }

    fn link_free_at(&self, route: Route) -> Option<&Mutex<Instant>> {
        Some(&self.free_at[route.from? * self.host_count + route.to?])
    }

    /// Reserves the link to transmit `bytes` at `rate` bytes per second, and returns when the
    /// transmission ends.
    fn reserve(&self, route: Route, bytes: usize, rate: u64) -> Instant {
        let now = Instant::now();
        let Some(free_at) = self.link_free_at(route) else {
            return now;
        };
        let mut free_at = free_at.lock().unwrap_or_else(PoisonError::into_inner);
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        *free_at =
            (*free_at).max(now) + Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / rate);
        *free_at
    }

    /// Returns the time at which the backlog of a rate-limited link permits further reads.
    fn next_read_at(&self, route: Route) -> Option<Instant> {
        let free_at = *self
            .link_free_at(route)?
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        free_at.checked_sub(BACKLOG_MAX)
    }
}

/// The sending and the receiving host of a flow, by host index. `None` is an observer: a caller
/// whose address belongs to no host, and whose traffic has no latency or faults.
#[derive(Debug, Clone, Copy)]
pub struct Route {
    pub from: Option<usize>,
    pub to: Option<usize>,
}

/// How a flow ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlowEnd {
    /// The flow ended without a reset. Either the end of the stream was forwarded, or the receiver
    /// no longer accepts data.
    Closed,
    /// The connection failed, and both ends must be reset.
    Broken,
}

enum FlowEvent {
    Bytes(Bytes),
    Close,
    Reset,
}

/// An event that is waiting for its delivery time.
struct Chunk {
    received_at: Instant,
    due: Instant,
    event: FlowEvent,
}

/// Forwards data from `reader` to `writer` until either side ends.
///
/// A chunk is the data of one read, and has at most `chunk_bytes_max` bytes. Delay and loss apply
/// to a chunk as a unit.
pub async fn forward(
    mut reader: ReadHalf<'_>,
    mut writer: WriteHalf<'_>,
    route: Route,
    mut table: watch::Receiver<Arc<LinkTable>>,
    meters: &LinkMeters,
    chunk_bytes_max: usize,
) -> FlowEnd {
    let mut queue = DelayQueue {
        chunks: VecDeque::new(),
        bytes: 0,
        is_open: true,
    };
    let mut buffer = BytesMut::new();
    let resets = table.borrow().link(route.from, route.to).resets;
    loop {
        let (link, round_trip) = {
            let table = table.borrow_and_update();
            (
                table.link(route.from, route.to).clone(),
                table.round_trip(route.from, route.to),
            )
        };
        if link.resets != resets {
            return FlowEnd::Broken;
        }
        let now = Instant::now();
        let resume_at = link
            .state
            .bytes_per_second
            .and_then(|_| meters.next_read_at(route))
            .filter(|resume_at| *resume_at > now);
        let can_read = !link.state.blocked && queue.is_open && queue.bytes < QUEUED_BYTES_MAX;
        let due = queue
            .chunks
            .front()
            .map(|chunk| chunk.due)
            .filter(|_| !link.state.blocked);
        let ready = due.is_some_and(|due| due <= now);
        if ready {
            match queue.chunks.front().map(|chunk| &chunk.event) {
                // If the receiver has already disconnected, the shutdown fails and the connection
                // is reset.
                Some(FlowEvent::Close) => {
                    return writer
                        .shutdown()
                        .await
                        .map_or(FlowEnd::Broken, |()| FlowEnd::Closed);
                }
                Some(FlowEvent::Reset) => return FlowEnd::Broken,
                Some(FlowEvent::Bytes(_)) | None => {}
            }
        }
        let wake_at = [due.filter(|_| !ready), resume_at.filter(|_| can_read)]
            .into_iter()
            .flatten()
            .min();
        let max_bytes = chunk_bytes(&link, chunk_bytes_max);
        // Small chunks share one allocation.
        if can_read && resume_at.is_none() && buffer.capacity() < max_bytes / 2 {
            buffer.reserve(max_bytes);
        }
        tokio::select! {
            changed = table.changed() => {
                if changed.is_err() {
                    return FlowEnd::Broken;
                }
            }
            written = writer.write(queue.front_bytes()), if ready => match written {
                Ok(bytes) => {
                    let transit_time = queue.chunks.front().map(|chunk| chunk.received_at.elapsed()).unwrap_or_default();
                    meters.counters.record_delivery(route.from, route.to, bytes, transit_time);
                    queue.consume(bytes);
                }
                // The opposite flow propagates the receiver's reset. This flow cannot deliver
                // anything more.
                Err(_) => return FlowEnd::Closed,
            },
            read = read_some(&mut reader, &mut buffer, max_bytes), if can_read && resume_at.is_none() => {
                // Reload the link: conditions that were applied before these bytes were sent must
                // affect them, even if this task has not been notified yet.
                let link = table.borrow().link(route.from, route.to).clone();
                let loss_penalty = loss_delay(&link, round_trip, buffer.len());
                let transmitted_at = match link.state.bytes_per_second {
                    Some(rate) => meters.reserve(route, buffer.len(), rate),
                    None => Instant::now(),
                };
                let due = transmitted_at + link.delay + jitter(link.state.jitter) + loss_penalty.unwrap_or_default();
                let event = match read {
                    _ if loss_penalty.is_none() => FlowEvent::Reset,
                    Ok(0) => FlowEvent::Close,
                    Ok(_) => FlowEvent::Bytes(buffer.split().freeze()),
                    Err(_) => FlowEvent::Reset,
                };
                queue.push(due, event);
            }
            () = sleep_until(wake_at.unwrap_or(now)), if wake_at.is_some() => {}
        }
    }
}

/// The chunks that have been read but not yet delivered.
struct DelayQueue {
    chunks: VecDeque<Chunk>,
    bytes: usize,
    /// False after a close or a reset has been queued.
    is_open: bool,
}

impl DelayQueue {
    fn push(&mut self, due: Instant, event: FlowEvent) {
        let last = self.chunks.back().map_or(due, |chunk| chunk.due);
        match &event {
            FlowEvent::Bytes(bytes) => self.bytes += bytes.len(),
            FlowEvent::Close | FlowEvent::Reset => self.is_open = false,
        }
        self.chunks.push_back(Chunk {
            received_at: Instant::now(),
            due: due.max(last),
            event,
        });
    }

    fn front_bytes(&self) -> &[u8] {
        match self.chunks.front() {
            Some(Chunk {
                event: FlowEvent::Bytes(bytes),
                ..
            }) => bytes,
            _ => &[],
        }
    }

    fn consume(&mut self, count: usize) {
        self.bytes -= count;
        if let Some(Chunk {
            event: FlowEvent::Bytes(bytes),
            ..
        }) = self.chunks.front_mut()
        {
            bytes.advance(count);
            if bytes.is_empty() {
                self.chunks.pop_front();
            }
        }
    }
}

/// Reads at most `max_bytes` bytes. This function is cancellation safe.
async fn read_some(
    reader: &mut ReadHalf<'_>,
    buffer: &mut BytesMut,
    max_bytes: usize,
) -> std::io::Result<usize> {
    reader
        .take(u64::try_from(max_bytes).unwrap_or(u64::MAX))
        .read_buf(buffer)
        .await
}

/// Returns the size of the next read. On a rate-limited link, the size is chosen so that a chunk
/// takes about 20 ms to transmit, within the size limits. This keeps the data flowing evenly.
fn chunk_bytes(link: &Link, chunk_bytes_max: usize) -> usize {
    let Some(rate) = link.state.bytes_per_second else {
        return chunk_bytes_max;
    };
    usize::try_from(rate / 50)
        .unwrap_or(chunk_bytes_max)
        .clamp(SEGMENT_BYTES, chunk_bytes_max)
}

/// Returns a uniformly random duration between zero and `max`.
pub fn jitter(max: Duration) -> Duration {
    if max.is_zero() {
        max
    } else {
        rand::rng().random_range(Duration::ZERO..=max)
    }
}

/// Returns the random delay that packet loss adds to `bytes` bytes: one round trip for a fast
/// retransmission, plus a timeout for each lost retransmission. Returns `None` if too many
/// retransmissions are lost.
pub fn loss_delay(link: &Link, round_trip: Duration, bytes: usize) -> Option<Duration> {
    let loss = f64::from(link.state.loss_per_mille) / 1_000.0;
    if loss <= 0.0 {
        return Some(Duration::ZERO);
    }
    let mut rng = rand::rng();
    let segments = i32::try_from(bytes.div_ceil(SEGMENT_BYTES).max(1)).unwrap_or(i32::MAX);
    if !rng.random_bool(1.0 - (1.0 - loss).powi(segments)) {
        return Some(Duration::ZERO);
    }
    let mut delay = round_trip;
    for attempt in 0..LOSSES_MAX {
        if !rng.random_bool(loss) {
            return Some(delay);
        }
        delay += RETRANSMIT_TIMEOUT.max(round_trip) * 2_u32.pow(attempt);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::LinkState;

    fn lossy(per_mille: u16) -> Link {
        Link {
            state: LinkState {
                loss_per_mille: per_mille,
                ..LinkState::default()
            },
            ..Link::default()
        }
    }

    #[test]
    fn loss_delay_depends_on_loss_rate() {
        let round_trip = Duration::from_millis(40);
        assert_eq!(
            loss_delay(&lossy(0), round_trip, 1 << 20),
            Some(Duration::ZERO)
        );
        assert_eq!(loss_delay(&lossy(1_000), round_trip, 1), None);
        let delays: Vec<_> = (0..2_000)
            .map(|_| loss_delay(&lossy(100), round_trip, 1))
            .collect();
        let delayed = delays
            .iter()
            .filter(|delay| delay.is_none_or(|delay| delay >= round_trip))
            .count();
        assert!(
            (100..400).contains(&delayed),
            "about a tenth of small chunks should be delayed: {delayed}"
        );
    }

    #[test]
    fn queue_preserves_order_despite_different_delays() {
        let now = Instant::now();
        let mut queue = DelayQueue {
            chunks: VecDeque::new(),
            bytes: 0,
            is_open: true,
        };
        queue.push(
            now + Duration::from_millis(9),
            FlowEvent::Bytes(Bytes::from_static(b"first")),
        );
        queue.push(now, FlowEvent::Bytes(Bytes::from_static(b"second")));
        assert!(queue.chunks[1].due >= queue.chunks[0].due);
        queue.consume(3);
        assert_eq!((queue.front_bytes(), queue.bytes), (&b"st"[..], 8));
        queue.consume(2);
        assert_eq!(queue.front_bytes(), b"second");
        queue.push(now, FlowEvent::Close);
        assert!(!queue.is_open);
    }
}
