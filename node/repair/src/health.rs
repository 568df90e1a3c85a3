//! Reports the health of the cluster.
//!
//! **Invariants.** Only the leader builds a health report; other nodes forward the request. A report names the layout
//! version that it is based on.

use std::{sync::Arc, time::Duration};

use pacsvault_catalog::repair;
use pacsvault_consensus::Replica;
use pacsvault_model::{
    health::report::{Health, VolumeHealth},
    layout::{Layout, NodeState, VolumeState},
    wire::v1,
};
use pacsvault_planner::capacity::Shortage;
use pacsvault_ports::{
    env::SharedEnv,
    peer::{Class, ErrorCode, GetHealth, Peer, PeerExt, RequestError, Warning},
};

use crate::{
    forward::{FORWARD_DEADLINE, not_leader, remote_leader},
    leadership::{LeaderState, Leadership},
    lease::LeaseManager,
    pass::Surveyed,
    rewrite::RewriteService,
};

/// How long a leader that has just begun is waited for.
const FIRST_SURVEY: Duration = Duration::from_secs(5);
/// Pause between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Builds health reports and capacity warnings from the state of the leader.
pub struct HealthReporter {
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    replica: Arc<dyn Replica>,
    leadership: Arc<Leadership>,
    leases: Arc<LeaseManager>,
    rewrites: Arc<RewriteService>,
}

impl HealthReporter {
    pub(crate) fn new(
        env: SharedEnv,
        peer: Arc<dyn Peer>,
        replica: Arc<dyn Replica>,
        leadership: Arc<Leadership>,
        leases: Arc<LeaseManager>,
        rewrites: Arc<RewriteService>,
    ) -> Self {
        Self { env, peer, replica, leadership, leases, rewrites }
    }

    /// Health as the leader sees it; asked of it when that is another.
    ///
    /// # Errors
    /// Nobody leads, or the leader has not yet looked.
    pub async fn report(&self) -> Result<Health, RequestError> {
        let Some(target) = remote_leader(self.replica.as_ref())? else { return self.report_here().await };
        self.peer.ask(&target, GetHealth, FORWARD_DEADLINE).await.map(|health| *health)
    }

    /// Health as this node sees it; only when it leads.
    ///
    /// # Errors
    /// It does not lead, or has not yet looked.
    pub async fn report_here(&self) -> Result<Health, RequestError> {
        let began = self.env.now().0;
        let lease = self.leases.current_lease().await?;
        loop {
            let now = self.env.now().0;
            let told = self.leadership.with_state(|leader| {
                let told = leader.surveyed.clone().map(|surveyed| self.build_report(leader, &surveyed, now));
                told.map(|health| Health { lease, ..health })
            });
            match told {
                None => return Err(not_leader()),
                Some(Some(health)) => return Ok(health),
                Some(None) if now.saturating_sub(began) >= FIRST_SURVEY => {
                    let text = "the leader has not completed its first health check of the catalog; retry shortly";
                    return Err(RequestError::new(Class::Retry, ErrorCode::Unavailable, text));
                }
                Some(None) => self.env.sleep(LOOK_EVERY).await,
            }
        }
    }

    /// On what an operator must act for want of room: known to the leader alone.
    pub fn warnings(&self) -> Vec<Warning> {
        let surveyed = self.leadership.with_state(|leader| leader.surveyed.clone()).flatten();
        let Some(Shortage { refused, stuck }) = surveyed.map(|surveyed| surveyed.survey.shortage.clone()) else {
            return Vec::new();
        };
        let mut told: Vec<String> = refused
            .iter()
            .map(|profile| {
                format!("writes with profile {profile} are rejected because too few volumes have free space")
            })
            .collect();
        if stuck.stripes > 0 {
            let (stripes, mib) = (stuck.stripes, stuck.content_bytes.div_ceil(1 << 20));
            told.push(format!(
                "one more node failure could lose {mib} MiB in {stripes} stripes, and no volume has enough free space \
                 to repair them"
            ));
        }
        let action =
            "add volumes or nodes, or delete studies that are no longer needed; see docs/runbooks/low-disk-space.md";
        told.into_iter().map(|message| Warning::new(ErrorCode::NoWritableVolumes, message, action)).collect()
    }

    fn build_report(&self, leader: &mut LeaderState, surveyed: &Surveyed, now: Duration) -> Health {
        let (layout, survey) = (&surveyed.ground.layout, &surveyed.survey);
        let mut sites: Vec<_> = layout.nodes.values().map(|node| node.site.clone()).collect();
        sites.sort_unstable();
        sites.dedup();
        let rate = leader.queue.progress.rate(now);
        let waiting_bytes: u64 = survey.waiting.values().map(|sums| sums.shard_bytes).sum();
        let mut held_back: Vec<String> = survey.held_back.clone();
        held_back.extend(leader.held_back.iter().filter(|reason| !survey.held_back.contains(reason)).cloned());
        held_back.extend(leader.queue.resting(now));
        held_back.extend(self.rewrites.delay_reasons());
        Health {
            leader: self.replica.status().node,
            layout: layout.version,
            format: layout.format,
            by_tier: survey.by_tier.clone(),
            below_contract: survey.below_contract,
            worst: survey.worst,
            sites_away: sites.into_iter().filter(|site| layout.site_away(site)).collect(),
            waiting: survey.waiting.clone(),
            in_progress: leader.queue.flying() as u64,
            rate_bytes_per_s: rate,
            done_stripes: leader.queue.progress.done_stripes,
            done_bytes: leader.queue.progress.done_bytes,
            wan_bytes: leader.queue.progress.wan_bytes,
            eta_s: (waiting_bytes > 0).then(|| waiting_bytes.checked_div(rate)).flatten(),
            held_back,
            quarantined: surveyed.quarantined.0.clone(),
            quarantined_total: surveyed.quarantined.1,
            nodes: nodes(leader, layout, now),
            volumes: volumes(leader, surveyed),
            lease: None,
        }
    }
}

fn nodes(leader: &LeaderState, layout: &Layout, now: Duration) -> Vec<v1::NodeHealth> {
    let beats = leader.liveness.last_beats();
    let silent_ms = |at: Duration| u64::try_from(now.saturating_sub(at).as_millis()).unwrap_or(u64::MAX);
    let members = layout.nodes.values().filter(|node| node.state != NodeState::Removed);
    let one = |node: &pacsvault_model::layout::Node| v1::NodeHealth {
        node: node.id.0,
        heartbeat_age_millis: beats.get(&node.id).map(|(at, _)| silent_ms(*at)),
        repair_limit_bytes_per_s: beats.get(&node.id).map(|(_, beat)| beat.allowed_bytes_per_s),
    };
    members.map(one).collect()
}

fn volumes(leader: &LeaderState, surveyed: &Surveyed) -> Vec<VolumeHealth> {
    let sums = repair::volume_sums(&surveyed.groups);
    let beats = leader.liveness.last_beats();
    let one = |volume: &pacsvault_model::layout::Volume| {
        let beat = beats.get(&volume.node).map(|(_, beat)| beat);
        let served = beat.and_then(|beat| beat.volumes.iter().find(|served| served.volume == volume.id));
        // A disk that was exchanged leaves its volume fenced for ever.
        let matters = volume.state != VolumeState::Fenced || served.is_some();
        matters.then(|| VolumeHealth {
            volume: volume.id,
            catalog_bytes: sums.get(&volume.id).map_or(0, |sums| sums.shard_bytes),
            used_bytes: served.map_or(0, |served| served.used_bytes),
            free_bytes: served.map_or(0, |served| served.free_bytes),
            scrub: served.map(|served| served.scrub.clone()).unwrap_or_default(),
        })
    };
    surveyed.ground.layout.volumes.values().filter_map(one).collect()
}
