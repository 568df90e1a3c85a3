//! What one process knows about its links to the nodes. See `docs/concepts/failover.md`.
//!
//! Shard transfers supply the evidence, and the health probes fill the gaps. Response times and
//! failures are kept for each node. Throughput and packet loss are kept for each site, because its
//! nodes share one link.
//!
//! # Invariants
//!
//! - The estimates are local and advisory. They affect placement and timing, never correctness.
//! - A slow shard transfer alone does not impair a link, because the cause may be a disk.
//! - At most one site is avoided, and only while the link to another remote site works well. A
//!   fault of this process or of its own uplink therefore does not reduce durability.

mod history;
mod loss;
mod path;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use pacsvault_model::{
    ids::{NodeId, SiteName},
    layout::{Layout, Node, NodeState},
    wire::v1,
};
use parking_lot::{Mutex, MutexGuard};

pub use self::{history::History, path::PROBE_BYTES_MAX};
use self::{
    loss::{LossDetector, PROMPT_DELAY_MAX, STALL_DELAY_MIN},
    path::{Path, Requirement, SAMPLE_AGE_MAX, Sample},
};
use crate::{
    env::{Env, MonoTime},
    peer::{ErrorCode, RequestError},
};

/// The number of transfers that are remembered for each node and direction.
const SAMPLES_MAX: usize = 64;
/// With fewer transfers, response times reflect connection setup and load more than the link.
const SAMPLES_MIN: usize = 8;
/// How often late transfers start a test for packet loss. On a busy link, all of them are late.
const LOSS_TEST_INTERVAL: Duration = Duration::from_secs(8);
/// The number of round-trip times of which the shortest is reported.
const ROUND_TRIPS_MAX: usize = 3;
/// How long the round-trip time of the idle link is remembered. Routes can change.
const BASE_ROUND_TRIP_AGE_MAX: Duration = Duration::from_secs(300);

/// The direction in which the payload of a transfer travels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    Send,
    Receive,
}

/// The expected duration of a shard read. A duration for which there is no evidence is zero.
#[derive(Debug, Clone, Copy)]
pub struct ReadEstimate {
    /// The median of the node's last three reads.
    pub typical: Duration,
    /// The 95th percentile of its recent reads.
    pub slow: Duration,
    /// The time that the link needs for this read and for those that are in flight.
    pub backlog: Duration,
    /// Whether there were enough reads for `slow` to be reliable.
    pub is_reliable: bool,
}

/// The link estimates of one process, which all users of its [`crate::peer::Peer`] share.
#[derive(Default)]
pub struct Links(Mutex<State>);

#[derive(Default)]
struct State {
    nodes: BTreeMap<NodeId, NodeLink>,
    sites: BTreeMap<SiteName, SiteLink>,
}

#[derive(Default)]
struct NodeLink {
    address: String,
    /// The latest error, while the node is down.
    failure: Option<RequestError>,
    /// The shard transfers by [`Direction`], newest first.
    samples: [VecDeque<Sample>; 2],
    pings: History,
    /// Newest first.
    round_trips: VecDeque<Duration>,
    base_round_trip: Option<(Duration, MonoTime)>,
    min_throughput_bytes_per_s: u64,
}

#[derive(Default)]
struct SiteLink {
    /// Indexed by [`Direction`].
    paths: [Path; 2],
    loss: LossDetector,
    next_loss_test_at: MonoTime,
}

impl Links {
    /// Runs a shard transfer of `len_bytes`, and learns from it.
    ///
    /// # Errors
    ///
    /// Returns the error of `call`. The caller decides whether it means that the node is down.
    pub async fn measure<T>(
        &self,
        env: &dyn Env,
        node: &Node,
        direction: Direction,
        len_bytes: u64,
        call: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        let started_at = env.now();
        let (id, delivered_before) = self
            .state()
            .path(node, direction)
            .begin(len_bytes, started_at);
        let _in_flight = InFlight {
            links: self,
            node,
            direction,
            id,
        };
        let reply = call.await?;
        let finished_at = env.now();
        let duration = finished_at.0.saturating_sub(started_at.0);
        let sample = Sample {
            len_bytes,
            duration,
            finished_at,
        };
        let mut state = self.state();
        let (link, site) = state.link(node);
        site.paths[direction as usize].record_transfer(
            sample,
            delivered_before,
            link.requirement(),
        );
        if duration >= link.requirement().round_trip + STALL_DELAY_MIN
            && finished_at >= site.next_loss_test_at
        {
            site.next_loss_test_at = MonoTime(finished_at.0 + LOSS_TEST_INTERVAL);
            site.loss.examine();
        }
        let samples = &mut link.samples[direction as usize];
        samples.truncate(SAMPLES_MAX - 1);
        samples.push_front(sample);
        Ok(reply)
    }

    /// Records that `node` has failed to respond. Returns `false` if it was already down.
    pub fn mark_down(&self, node: &Node, error: &RequestError) -> bool {
        self.state()
            .link(node)
            .0
            .failure
            .replace(error.clone())
            .is_none()
    }

    pub fn mark_up(&self, node: NodeId) {
        self.state().nodes.entry(node).or_default().failure = None;
    }

    pub fn is_down(&self, node: NodeId) -> bool {
        self.state().is_down(node)
    }

    /// Returns the nodes that are down, with their latest errors.
    pub fn failures(&self) -> BTreeMap<NodeId, RequestError> {
        let state = self.state();
        let nodes = state.nodes.iter();
        nodes
            .filter_map(|(id, link)| Some((*id, link.failure.clone()?)))
            .collect()
    }

    /// Returns whether the link to `site` loses many packets or has almost no throughput.
    pub fn is_impaired(&self, site: &SiteName) -> bool {
        self.state()
            .sites
            .get(site)
            .is_some_and(SiteLink::is_impaired)
    }

    /// Returns the site that an operation in `local_site` should leave out if it can.
    pub fn site_to_avoid(
        &self,
        layout: &Layout,
        local_site: Option<&SiteName>,
    ) -> Option<SiteName> {
        let state = self.state();
        let mut remote_links = layout
            .nodes
            .values()
            .filter(|node| Some(&node.site) != local_site && node.roles.stores_shards())
            .filter(|node| node.state == NodeState::Up && !state.is_down(node.id))
            .filter_map(|node| state.sites.get_key_value(&node.site));
        let mut impaired_links = remote_links.clone().filter(|(_, link)| link.is_impaired());
        let (site, impaired) = impaired_links.next()?;
        let is_only_one = impaired_links.all(|(other, _)| other == site);
        let has_alternative = remote_links.any(|(_, link)| link.is_much_better_than(impaired));
        (is_only_one && has_alternative).then(|| site.clone())
    }

    /// Returns whether the fault is in the uplink of `local_site`: there are several other sites,
    /// and the links to all of them are impaired.
    pub fn is_uplink_impaired(&self, layout: &Layout, local_site: &SiteName) -> bool {
        let remote_sites: BTreeSet<&SiteName> = layout
            .nodes
            .values()
            .filter(|node| node.site != *local_site && node.state != NodeState::Removed)
            .map(|node| &node.site)
            .collect();
        remote_sites.len() > 1
            && !self.is_impaired(local_site)
            && remote_sites.iter().all(|site| self.is_impaired(site))
    }

    /// Returns the difference between the best recent response times of the farthest and the
    /// nearest of `nodes`. Load and slow disks delay all nodes alike, so they cancel out.
    pub fn latency_spread(&self, nodes: impl Iterator<Item = NodeId>) -> Duration {
        let state = self.state();
        let latencies: BTreeSet<Duration> = nodes
            .filter_map(|node| state.nodes.get(&node)?.latency())
            .collect();
        let extremes = latencies.first().zip(latencies.last());
        extremes.map_or(Duration::ZERO, |(nearest, farthest)| *farthest - *nearest)
    }

    pub fn estimate_read(&self, node: &Node, len_bytes: u64, now: MonoTime) -> ReadEstimate {
        let mut state = self.state();
        let (link, site) = state.link(node);
        let latency = link.latency().unwrap_or_default();
        // A smaller read is faster, apart from the latency. `backlog` accounts for a larger one.
        let scale = |sample: &Sample| {
            if len_bytes >= sample.len_bytes {
                return sample.duration;
            }
            let fraction = len_bytes as f64 / sample.len_bytes as f64;
            latency + sample.duration.saturating_sub(latency).mul_f64(fraction)
        };
        let mut durations: Vec<Duration> = link.samples[Direction::Receive as usize]
            .iter()
            .take_while(|sample| now.0 < sample.finished_at.0 + SAMPLE_AGE_MAX)
            .map(scale)
            .collect();
        let count = durations.len();
        ReadEstimate {
            typical: percentile(&mut durations[..count.min(3)], 50),
            slow: percentile(&mut durations, 95),
            backlog: site.paths[Direction::Receive as usize].time_to_deliver(len_bytes, now),
            is_reliable: count >= 2 * SAMPLES_MIN,
        }
    }

    /// Returns the throughput, in bytes per second, of the slowest link that carries shards.
    pub fn lowest_capacity(&self) -> Option<u64> {
        let state = self.state();
        let paths = state.sites.values().flat_map(|site| &site.paths);
        paths.filter_map(Path::capacity).min()
    }

    /// Returns the start time of the oldest shard transfer in flight.
    pub fn oldest_transfer(&self) -> Option<MonoTime> {
        let state = self.state();
        let paths = state.sites.values().flat_map(|site| &site.paths);
        paths.filter_map(Path::oldest_transfer).min()
    }

    /// Requests a test for packet loss, because a message to `node` was late.
    pub fn examine(&self, node: &Node) {
        self.state().link(node).1.loss.examine();
    }

    /// Returns whether a test for packet loss needs another ping to `node`.
    pub fn wants_ping(&self, node: &Node) -> bool {
        let mut state = self.state();
        let (link, site) = state.link(node);
        link.pings.is_passing() && site.loss.wants_ping()
    }

    /// Records a ping, and the throughput that the link to `node` must have.
    pub fn record_ping(
        &self,
        node: &Node,
        round_trip: Duration,
        min_throughput_bytes_per_s: u64,
        now: MonoTime,
    ) {
        let mut state = self.state();
        let (link, site) = state.link(node);
        link.pings.record(now.0, Ok(()));
        link.min_throughput_bytes_per_s = min_throughput_bytes_per_s;
        link.round_trips.truncate(ROUND_TRIPS_MAX - 1);
        link.round_trips.push_front(round_trip);
        link.base_round_trip = link
            .base_round_trip
            .filter(|(base, since)| *base < round_trip && now.0 < since.0 + BASE_ROUND_TRIP_AGE_MAX)
            .or(Some((round_trip, now)));
        site.loss.record(node, link.queue_delay());
        if site.loss.is_suspect() {
            // The other sites are tested for comparison.
            state
                .sites
                .values_mut()
                .for_each(|site| site.loss.examine());
        }
    }

    pub fn record_ping_failure(&self, node: &Node, code: ErrorCode, now: MonoTime) {
        self.state().link(node).0.pings.record(now.0, Err(code));
    }

    pub fn ping_history(&self, node: &Node) -> History {
        self.state().link(node).0.pings
    }

    /// Measures the throughput with `call`, unless shard transfers have just shown that it is
    /// sufficient. `call` transfers the given number of bytes, which is `payload_bytes` for a
    /// full measurement.
    pub async fn probe<F: Future<Output = Result<(), ErrorCode>>>(
        &self,
        env: &dyn Env,
        node: &Node,
        direction: Direction,
        payload_bytes: u64,
        call: impl Fn(u64) -> F,
    ) {
        let plan = || {
            let mut state = self.state();
            let (link, site) = state.link(node);
            let is_idle = link.queue_delay() <= PROMPT_DELAY_MAX;
            site.paths[direction as usize].plan_probe(
                payload_bytes,
                link.requirement(),
                is_idle,
                env.now(),
            )
        };
        while let Some(probe) = plan() {
            let result = call(probe.len_bytes).await;
            if self
                .state()
                .path(node, direction)
                .record_probe(&probe, result, env.now())
            {
                break;
            }
        }
        if self.throughput_history(node)[direction as usize].is_suspect() {
            self.examine(node);
        }
    }

    /// Returns whether the link to the site of `node` has had its required throughput, by direction.
    pub fn throughput_history(&self, node: &Node) -> [History; 2] {
        self.state()
            .link(node)
            .1
            .paths
            .each_ref()
            .map(|path| path.history)
    }

    /// Discards the probes of `site`, because the node that they went to has failed.
    pub fn forget_probes(&self, site: &SiteName) {
        if let Some(link) = self.state().sites.get_mut(site) {
            link.paths.iter_mut().for_each(Path::forget_probes);
        }
    }

    /// Describes the pings to `node`, if there is a conclusive result since `oldest`.
    pub fn ping_evidence(&self, node: &Node, oldest: Duration) -> Option<v1::PingEvidence> {
        let mut state = self.state();
        let (link, _) = state.link(node);
        let micros = u64::try_from(link.requirement().round_trip.as_micros());
        Some(v1::PingEvidence {
            node: node.name.to_string(),
            error_code: link.pings.error_code(oldest)?,
            round_trip_micros: micros.ok().filter(|_| link.pings.is_passing()),
        })
    }

    /// Describes the link to the site of `node`, without the results from before `oldest`.
    pub fn transfer_evidence(&self, node: &Node, oldest: Duration) -> v1::TransferEvidence {
        let mut state = self.state();
        let (link, site) = state.link(node);
        let [sent, received] = site.paths.each_ref().map(|path| path.result(oldest));
        v1::TransferEvidence {
            node: node.name.to_string(),
            sent,
            received,
            min_throughput_bytes_per_s: link.min_throughput_bytes_per_s,
            loses_packets: site.loss.is_lossy(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl State {
    fn link(&mut self, node: &Node) -> (&mut NodeLink, &mut SiteLink) {
        let link = self.nodes.entry(node.id).or_default();
        if link.address != node.address {
            // The node may have stopped responding only because its address changed.
            link.address.clone_from(&node.address);
            link.failure = None;
        }
        (link, self.sites.entry(node.site.clone()).or_default())
    }

    fn path(&mut self, node: &Node, direction: Direction) -> &mut Path {
        &mut self.link(node).1.paths[direction as usize]
    }

    fn is_down(&self, node: NodeId) -> bool {
        self.nodes
            .get(&node)
            .is_some_and(|link| link.failure.is_some())
    }
}

impl NodeLink {
    fn requirement(&self) -> Requirement {
        Requirement {
            round_trip: self.round_trips.iter().copied().min().unwrap_or_default(),
            bytes_per_s: self.min_throughput_bytes_per_s,
        }
    }

    /// Returns how much longer the latest ping took than on the idle link.
    fn queue_delay(&self) -> Duration {
        let times = self.round_trips.front().zip(self.base_round_trip);
        times.map_or(Duration::ZERO, |(latest, (base, _))| {
            latest.saturating_sub(base)
        })
    }

    /// Returns the shortest response time in the direction that was used last. Samples do not
    /// expire, so that one slow response after an idle period does not become the estimate.
    fn latency(&self) -> Option<Duration> {
        let measured = self
            .samples
            .iter()
            .filter(|samples| samples.len() >= SAMPLES_MIN);
        let latest = measured.max_by_key(|samples| samples[0].finished_at)?;
        latest.iter().map(|sample| sample.duration).min()
    }
}

impl SiteLink {
    fn is_impaired(&self) -> bool {
        self.loss.is_lossy() || self.paths.iter().any(Path::is_starved)
    }

    fn is_much_better_than(&self, impaired: &Self) -> bool {
        let is_better = if impaired.loss.is_lossy() {
            3 * self.loss.losses() <= impaired.loss.losses()
        } else {
            self.paths.iter().all(|path| path.history.is_passing())
        };
        is_better && !self.is_impaired()
    }
}

/// Ends a transfer when it is dropped, because the call can fail or be canceled.
struct InFlight<'a> {
    links: &'a Links,
    node: &'a Node,
    direction: Direction,
    id: u64,
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.links
            .state()
            .path(self.node, self.direction)
            .end(self.id);
    }
}

fn percentile(durations: &mut [Duration], percent: usize) -> Duration {
    if durations.is_empty() {
        return Duration::ZERO;
    }
    *durations
        .select_nth_unstable(durations.len() * percent / 100)
        .1
}

#[cfg(test)]
mod tests {
    use pacsvault_model::layout::testing;

    use super::*;

    const CLEAN: &[u64] = &[20];
    const LOSSY: &[u64] = &[20, 20, 250];

    /// The process is in site 0. Each row follows the previous one, so recovery is covered too.
    #[test]
    fn only_a_single_lossy_site_is_avoided() {
        let layout = testing::cluster(&[2, 2, 2], 1);
        let local_site = testing::site(0);
        let links = Links::default();
        let saturated: &[u64] = &[20, 250, 120, 90, 70];
        for (case, round_trips_ms, avoided, is_uplink) in [
            ("lossy site", [CLEAN, CLEAN, LOSSY], Some(2), false),
            ("distant site", [CLEAN, CLEAN, &[400]], None, false),
            ("saturated link", [CLEAN, CLEAN, saturated], None, false),
            ("one busy node", [CLEAN, CLEAN, &[20, 250]], None, false),
            ("lossy uplink", [CLEAN, LOSSY, LOSSY], None, true),
            ("busy process", [LOSSY, LOSSY, LOSSY], None, false),
        ] {
            for (site, round_trips_ms) in (0..).zip(round_trips_ms) {
                let pings = CLEAN
                    .iter()
                    .cycle()
                    .take(100)
                    .chain(round_trips_ms.iter().cycle());
                for (index, millis) in (0..200).zip(pings) {
                    let node = &layout.nodes[&NodeId(2 * site + index % 2)];
                    links.record_ping(node, Duration::from_millis(*millis), 0, MonoTime::default());
                }
            }
            assert_eq!(
                links.site_to_avoid(&layout, Some(&local_site)),
                avoided.map(testing::site),
                "{case}"
            );
            assert_eq!(
                links.is_uplink_impaired(&layout, &local_site),
                is_uplink,
                "{case}"
            );
        }
    }
}
