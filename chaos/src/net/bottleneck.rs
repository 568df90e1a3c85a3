//! Faults of the path between two sites whose effect depends on the size of a message.
//!
//! A message crosses a path with limited bandwidth in frames. Each message has one frame in the
//! path's queue at a time, so concurrent messages share the bandwidth equally.

use std::{
    collections::BTreeMap,
    sync::{
        Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use pacsvault_ports::peer::{Encoded, Reply, Request, RequestError};
use parking_lot::{Mutex, MutexGuard};

use crate::exec::{ProcessId, Sim};

/// The default maximum size of an HTTP/2 frame.
const FRAME_BYTES: u64 = 16 << 10;
/// The size of the largest message that fits into a packet which is not lost.
const SMALL_PACKET_BYTES: u64 = 1_400;
const RETRANSMISSION_TIMEOUT: Duration = Duration::from_millis(250);

/// A restriction of the path from one site to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bottleneck {
    /// All messages share this bandwidth, which must not be zero.
    Bandwidth { bits_per_second: u64 },
    /// Full-sized packets are lost, as on a path with a wrong MTU. Only small messages arrive.
    LargePacketLoss,
    /// One in five transmissions of a frame is lost, and is repeated after a timeout.
    PacketLoss,
}

/// The sending site and the receiving site.
pub(super) type SitePair = (usize, usize);

struct Path {
    bottleneck: Bottleneck,
    /// The true time at which the last queued frame will have been sent.
    busy_until: Duration,
}

/// The restricted paths of a network.
#[derive(Default)]
pub(super) struct Bottlenecks(Mutex<BTreeMap<SitePair, Path>>);

impl Bottlenecks {
    fn paths(&self) -> MutexGuard<'_, BTreeMap<SitePair, Path>> {
        self.0.lock()
    }

    pub(super) fn set(&self, sites: SitePair, bottleneck: Option<Bottleneck>) {
        let mut paths = self.paths();
        match bottleneck {
            Some(bottleneck) => paths.insert(
                sites,
                Path {
                    bottleneck,
                    busy_until: Duration::ZERO,
                },
            ),
            None => paths.remove(&sites),
        };
    }

    pub(super) fn clear(&self) {
        self.paths().clear();
    }

    pub(super) fn restricts(&self, sites: SitePair) -> bool {
        self.paths().contains_key(&sites)
    }

    /// Sends a message of `size_bytes`. Returns `false` if the message is lost, or if the caller
    /// stops waiting before the last frame is queued.
    pub(super) async fn transfer(
        &self,
        sim: &Sim,
        sites: SitePair,
        size_bytes: u64,
        progress: &Weak<CallProgress>,
    ) -> bool {
        // An empty message still needs a packet.
        let mut remaining_bytes = size_bytes.max(1);
        while remaining_bytes > 0 {
            let frame_bytes = remaining_bytes.min(FRAME_BYTES);
            let Some(delay) = self.queue_frame(sim, sites, frame_bytes) else {
                sim.hit("large message lost");
                return false;
            };
            sim.wait(delay).await;
            remaining_bytes -= frame_bytes;
            match progress.upgrade() {
                Some(progress) => progress.record(sim),
                None => break,
            }
        }
        remaining_bytes == 0
    }

    /// Returns the time until the frame has been sent, or `None` if it is lost.
    fn queue_frame(&self, sim: &Sim, sites: SitePair, frame_bytes: u64) -> Option<Duration> {
        let now = sim.now();
        let mut paths = self.paths();
        let Some(path) = paths.get_mut(&sites) else {
            return Some(Duration::ZERO);
        };
        match path.bottleneck {
            Bottleneck::PacketLoss => {
                let losses = (0..4).take_while(|_| sim.random(|rng| rng.chance(200)));
                Some(
                    losses
                        .map(|attempt| RETRANSMISSION_TIMEOUT * (1_u32 << attempt))
                        .sum(),
                )
            }
            Bottleneck::LargePacketLoss => {
                (frame_bytes <= SMALL_PACKET_BYTES).then_some(Duration::ZERO)
            }
            Bottleneck::Bandwidth { bits_per_second } => {
                let send_time = Duration::from_micros(frame_bytes * 8_000_000 / bits_per_second);
                path.busy_until = path.busy_until.max(now) + send_time;
                Some(path.busy_until.saturating_sub(now))
            }
        }
    }
}

/// The time at which a call started or last transferred a frame, on the caller's clock.
pub(super) struct CallProgress {
    caller: ProcessId,
    latest_nanos: AtomicU64,
}

impl CallProgress {
    pub(super) fn new(sim: &Sim, caller: ProcessId) -> Self {
        Self {
            caller,
            latest_nanos: AtomicU64::new(sim.monotonic_nanos(caller)),
        }
    }

    fn record(&self, sim: &Sim) {
        self.latest_nanos
            .store(sim.monotonic_nanos(self.caller), Ordering::Relaxed);
    }

    /// Resolves when the call has made no progress for `limit`.
    pub(super) async fn stalled_for(&self, sim: &Sim, limit: Duration) {
        loop {
            let latest_nanos = self.latest_nanos.load(Ordering::Relaxed);
            sim.sleep_until(self.caller, latest_nanos + crate::exec::nanos(limit))
                .await;
            if self.latest_nanos.load(Ordering::Relaxed) == latest_nanos {
                return;
            }
        }
    }
}

/// The size of an encoded message in bytes.
struct EncodedSize(u64);

impl Encoded for EncodedSize {
    fn from_message(message: &impl prost::Message, payload: Bytes) -> Self {
        Self((message.encoded_len() + payload.len()) as u64)
    }
}

pub(super) fn request_bytes(request: &Request) -> u64 {
    if let Request::Forward { request, .. } = request {
        return request_bytes(request);
    }
    request.encode().map_or(0, |EncodedSize(bytes)| bytes)
}

pub(super) fn response_bytes(response: &Result<Reply, RequestError>) -> u64 {
    match response {
        Ok(reply) => reply.encode::<EncodedSize>().0,
        Err(error) => error.message.len() as u64,
    }
}
