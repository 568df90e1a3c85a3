//! Reads many objects in order, such as the instances of a study, without paying a round trip for
//! each of them.
//!
//! The sequence fetches the stored bytes of the next objects in the background and passes them to
//! ordinary downloads, which decrypt and verify them. A download fetches whatever it was not given,
//! so read-ahead affects only performance. Neighboring members of a pack are fetched as one range.
//!
//! The *window* is the amount that is fetched ahead. It starts small, so that the first object does
//! not compete with many others. It grows while the consumer keeps up, and shrinks when data waits
//! for a slow consumer or a slow link. It is refilled in bursts, because requests that are sent
//! together share system calls and wakeups.
//!
//! # Invariants
//!
//! - The data that is fetched ahead exceeds the window by at most one fetch.
//! - A sequence never waits for memory, and leaves as much read-ahead memory free as it holds.
//! - Fetched data is parked (see the `memory` module), so other transfers can reclaim it.

use std::{collections::VecDeque, ops::Range, sync::Arc, time::Duration};

use pacsvault_model::{
    catalog::{CommittedVersion, Section},
    ids::StripeIndex,
    limits::SHARDS_MAX,
};
use pacsvault_ports::{env::MonoTime, peer::RequestError, trace_context::current_actor};

use crate::{
    coordinator::Coordinator,
    fetch::Verification,
    get::Download,
    stripe_part::{PartFetch, StripePart},
};

const WINDOW_BYTES_MIN: u64 = 1 << 20;
const INITIAL_WINDOW_BYTES: u64 = 4 << 20;
const LARGE_INITIAL_WINDOW_BYTES: u64 = 12 << 20;
/// The window is refilled when this fraction of it is free.
const REFILL_DIVISOR: u64 = 4;
/// The largest window for each stripe that a transfer may have in flight, which depends on the
/// latency between sites.
const WINDOW_BYTES_PER_STRIPE: u64 = 8 << 20;
/// The window shrinks if data is consumed later than this after it was requested. That is well
/// before the data can be evicted.
const LEAD_TIME_MAX: Duration = Duration::from_secs(1);
/// The least that a range counts against the window. This bounds the number of requests.
const RANGE_COST_BYTES_MIN: u64 = 128 << 10;
/// The most that a range counts because of the uncompressed size of its version.
const CONTENT_COST_BYTES_MAX: u64 = 512 << 10;
/// The maximum length of a fetch that combines several members.
const BATCH_BYTES_MAX: u64 = 2 << 20;
const BATCH_MEMBERS_MAX: usize = 64;

/// An iterator that returns a download of each of a list of versions, and reads ahead.
///
/// An error concerns only its own version. Dropping a download skips that version.
pub struct ReadSequence {
    coordinator: Coordinator,
    /// The versions that have not been returned yet.
    versions: VecDeque<CommittedVersion>,
    /// The position of the first of `versions` in the sequence.
    position: usize,
    /// The ranges that have been requested. They precede those in `planned`.
    started: VecDeque<StartedRange>,
    planned: VecDeque<PlannedRange>,
    /// The total cost of `started`.
    started_bytes: u64,
    window_bytes: u64,
}

/// The stored bytes of one version in one stripe.
struct PlannedRange {
    /// The position of the version in the sequence.
    position: usize,
    stripe: StripeIndex,
    range: Range<u64>,
}

struct StartedRange {
    position: usize,
    cost_bytes: u64,
    started_at: MonoTime,
    fetch: PartFetch,
}

impl ReadSequence {
    /// Creates a sequence of `versions`, which come from a lookup or a listing. Nothing is fetched
    /// until the first download is requested. The members of a pack are read most efficiently in
    /// the order of their extents.
    pub fn new(coordinator: &Coordinator, versions: Vec<CommittedVersion>) -> Self {
        let planned = versions
            .iter()
            .enumerate()
            .flat_map(|(position, version)| plan_ranges(position, version))
            .collect();
        Self {
            coordinator: coordinator.clone(),
            versions: versions.into(),
            position: 0,
            started: VecDeque::new(),
            planned,
            started_bytes: 0,
            window_bytes: INITIAL_WINDOW_BYTES,
        }
    }

    /// Starts with a larger window. The first object may arrive later, but the last one sooner.
    #[must_use]
    pub fn with_large_window(self) -> Self {
        Self {
            window_bytes: LARGE_INITIAL_WINDOW_BYTES,
            ..self
        }
    }

    /// Starts fetches until the window is full or memory is short.
    fn fill_window(&mut self) {
        let cluster = self.coordinator.committer.cluster.clone();
        let memory = &cluster.memory;
        let share = current_actor().and_then(|actor| memory.read_shares.of(&actor));
        let now = cluster.env.now();
        while self.started_bytes < self.window_bytes
            && let Some(first) = self.planned.front()
        {
            let (range, count) = self.batch_from(first);
            let committed = Arc::new(self.version_of(first).clone());
            let part = StripePart::new(committed, first.stripe, range, Verification::Deferred);
            let Some(reservation) = memory.try_reserve_read_ahead(
                share.as_ref(),
                part.memory_bytes(),
                self.started_bytes,
                now,
            ) else {
                return;
            };
            let batch: Vec<PlannedRange> = self.planned.drain(..count).collect();
            let ranges = batch.iter().map(|planned| planned.range.clone());
            let fetches = part.start(&cluster, reservation, ranges);
            for (planned, fetch) in batch.iter().zip(fetches) {
                let cost_bytes = self.cost_bytes(planned);
                self.started_bytes += cost_bytes;
                self.started.push_back(StartedRange {
                    position: planned.position,
                    cost_bytes,
                    started_at: now,
                    fetch,
                });
            }
        }
    }

    /// Combines the `first` planned range with the following ones that adjoin or overlap it.
    /// Returns their union and their number.
    fn batch_from(&self, first: &PlannedRange) -> (Range<u64>, usize) {
        let source = |planned: &PlannedRange| {
            let commit = &self.version_of(planned).commit;
            let record = &commit.stripes[planned.stripe.0 as usize];
            (commit.write_id, planned.stripe, record)
        };
        let mut range = first.range.clone();
        let mut count = 1;
        for next in self.planned.iter().take(BATCH_MEMBERS_MAX).skip(1) {
            // Members are padded to whole rows.
            let gap_bytes = next
                .range
                .start
                .max(range.start)
                .saturating_sub(next.range.end.min(range.end));
            let adjoins = gap_bytes < SHARDS_MAX as u64;
            let union = range.start.min(next.range.start)..range.end.max(next.range.end);
            if source(next) != source(first)
                || !adjoins
                || union.end - union.start > BATCH_BYTES_MAX
            {
                break;
            }
            range = union;
            count += 1;
        }
        (range, count)
    }

    /// Returns how much `planned` counts against the window. If a compressed slice counted only its
    /// stored bytes, the first one would compete with several times as many others.
    fn cost_bytes(&self, planned: &PlannedRange) -> u64 {
        let content_bytes = self.version_of(planned).commit.size_bytes;
        content_bytes
            .clamp(RANGE_COST_BYTES_MIN, CONTENT_COST_BYTES_MAX)
            .max(planned.range.end - planned.range.start)
    }

    fn version_of(&self, planned: &PlannedRange) -> &CommittedVersion {
        &self.versions[planned.position - self.position]
    }

    /// Removes the ranges of the version at `position`, adjusts the window, and returns the fetches
    /// that were started.
    fn take_fetches(&mut self, position: usize) -> Vec<PartFetch> {
        let cluster = &self.coordinator.committer.cluster;
        let window_bytes_max = WINDOW_BYTES_PER_STRIPE * cluster.transfer_window() as u64;
        let planned_count = self
            .planned
            .partition_point(|range| range.position == position);
        self.planned.drain(..planned_count);
        let started_count = self
            .started
            .partition_point(|range| range.position == position);
        let mut fetches = Vec::with_capacity(started_count);
        for started in self.started.drain(..started_count) {
            let window_bytes = if cluster.env.now().0 < started.started_at.0 + LEAD_TIME_MAX {
                self.window_bytes + started.cost_bytes
            } else {
                self.window_bytes.saturating_sub(started.cost_bytes)
            };
            self.window_bytes = window_bytes.clamp(WINDOW_BYTES_MIN, window_bytes_max);
            self.started_bytes -= started.cost_bytes;
            fetches.push(started.fetch);
        }
        fetches
    }
}

impl Iterator for ReadSequence {
    type Item = Result<Download, RequestError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.started_bytes + self.window_bytes / REFILL_DIVISOR <= self.window_bytes {
            self.fill_window();
        }
        let version = self.versions.pop_front()?;
        let fetches = self.take_fetches(self.position);
        self.position += 1;
        let download = self.coordinator.read(version, 0, None);
        Some(download.map(|download| download.with_fetches(fetches)))
    }
}

/// Returns the ranges that a download of all of `version` fetches. The record has not been
/// authenticated yet, but the download does that before it uses the data.
fn plan_ranges(position: usize, version: &CommittedVersion) -> Vec<PlannedRange> {
    let to_planned = |section: Section| PlannedRange {
        position,
        stripe: section.stripe,
        range: section.stored,
    };
    version
        .commit
        .extent_sections()
        .into_iter()
        .map(to_planned)
        .collect()
}
