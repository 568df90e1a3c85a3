//! What people and tools ask of health: how it is, what if, what would emptying mean.
//!
//! **Invariants.** Health is the leader's word, told with the layout it was judged on. What-if and drain plans are the leader's
//! too, for it alone knows how full disks are and how fast repair is. Where none answers, a what-if is made here, of what this replica
//! has applied and with what the catalog says of room: that is when people ask. A drain plan is the leader's alone and comes from a
//! linearizable read, because it may say that a node is empty.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use pacsvault_catalog::repair;
use pacsvault_model::{
    catalog::command::DrainTarget,
    health::{
        Group, Loss, StripeState, VolumeSpace,
        drain::drain_plan,
        report::{DrainPlan, Health, NodeHealth, VolumeHealth, WhatIf},
        shortage::Shortage,
        what_if::what_if,
    },
    ids::{NodeId, VolumeId},
    layout::{Layout, NodeState, VolumeState},
};
use pacsvault_ports::{
    env::blocking,
    peer::{Call, Class, ErrorCode, Freshness, GetHealth, PeerExt, RequestError, Warning},
};

use crate::{
    Healer,
    leader::{LeaderState, stopping, target_of, unreadable},
    pass::{Surveyed, read_all},
};

/// Repair rate assumed until one was measured, in bytes per second: half of what two cores reach.
const RATE_ASSUMED: u64 = 50 << 20;
/// How long a leader that has just begun is waited for.
const FIRST_SURVEY: Duration = Duration::from_secs(5);
/// Pause between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// How long the leader may take to tell.
pub(crate) const FORWARD_DEADLINE: Duration = Duration::from_secs(10);

impl Healer {
    /// Health as the leader sees it; asked of it when that is another.
    ///
    /// # Errors
    /// Nobody leads, or the leader has not yet looked.
    pub async fn health(&self) -> Result<Health, RequestError> {
        let status = self.parts.replica.status();
        let leader = status.leader.filter(|leader| *leader != status.node);
        let Some(leader) = leader else { return self.health_here().await };
        let layout = self.parts.replica.layout();
        let target = layout.and_then(|layout| target_of(&layout, leader));
        let target = target.ok_or_else(|| {
            RequestError::new(
                Class::Retry,
                ErrorCode::NoLeader,
                "the address of the leader is not known yet; retry shortly",
            )
        })?;
        self.parts.peer.ask(&target, GetHealth, FORWARD_DEADLINE).await.map(|health| *health)
    }

    /// Health as this node sees it; only when it leads.
    ///
    /// # Errors
    /// It does not lead, or has not yet looked.
    pub async fn health_here(&self) -> Result<Health, RequestError> {
        let began = self.parts.env.now().0;
        let lease = self.lease().await?;
        loop {
            let now = self.parts.env.now().0;
            let told = self.leader(|leader| {
                let told = leader.surveyed.clone().map(|surveyed| self.tell(leader, &surveyed, now));
                told.map(|health| Health { lease, ..health })
            });
            match told {
                None => {
                    return Err(RequestError::new(
                        Class::Retry,
                        ErrorCode::NotLeader,
                        "this node is not the leader; send the request to the leader",
                    ));
                }
                Some(Some(health)) => return Ok(health),
                Some(None) if now.saturating_sub(began) >= FIRST_SURVEY => {
                    let text = "the leader has not completed its first health check of the catalog; retry shortly";
                    return Err(RequestError::new(Class::Retry, ErrorCode::Unavailable, text));
                }
                Some(None) => self.parts.env.sleep(LOOK_EVERY).await,
            }
        }
    }

    /// On what an operator must act for want of room: known to the leader alone.
    pub fn warnings(&self) -> Vec<Warning> {
        let surveyed = self.leader(|leader| leader.surveyed.clone()).flatten();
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

    fn tell(&self, leader: &mut LeaderState, surveyed: &Surveyed, now: Duration) -> Health {
        let (layout, survey) = (&surveyed.ground.layout, &surveyed.survey);
        let mut sites: Vec<_> = layout.nodes.values().map(|node| node.site.clone()).collect();
        sites.sort_unstable();
        sites.dedup();
        let rate = leader.queue.progress.rate(now);
        let waiting_bytes: u64 = survey.waiting.values().map(|sums| sums.shard_bytes).sum();
        let mut held_back: Vec<String> = survey.held_back.clone();
        held_back.extend(leader.held_back.iter().filter(|reason| !survey.held_back.contains(reason)).cloned());
        held_back.extend(leader.queue.resting(now));
        held_back.extend(self.recode_reasons());
        Health {
            leader: self.parts.replica.status().node,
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

    /// Asks the leader, when that is another; nothing when there is none or it does not answer.
    async fn ask_leader<C: Call>(&self, call: C) -> Option<C::Reply> {
        let status = self.parts.replica.status();
        let leader = status.present_leader().filter(|leader| *leader != status.node)?;
        let layout = self.parts.replica.layout()?;
        let target = target_of(&layout, leader)?;
        match self.parts.peer.ask(&target, call, FORWARD_DEADLINE).await {
            Ok(reply) => Some(reply),
            Err(fault) => {
                tracing::info!(leader = layout.name_of(leader), code = %fault.code, error = %fault, "leader did not respond; using the local catalog");
                None
            }
        }
    }

    /// What if this were lost now: the leader's answer, or this node's when there is none.
    ///
    /// # Errors
    /// The catalog cannot be read.
    pub async fn what_if(&self, loss: Loss) -> Result<WhatIf, RequestError> {
        match self.ask_leader(loss.clone()).await {
            Some(answer) => Ok(*answer),
            None => self.what_if_here(loss).await,
        }
    }

    /// What if this were lost now, as far as this node knows.
    ///
    /// # Errors
    /// The catalog cannot be read.
    pub async fn what_if_here(&self, loss: Loss) -> Result<WhatIf, RequestError> {
        let status = self.parts.replica.status();
        if status.present_leader() == Some(status.node)
            && let Err(fault) = self.parts.replica.wait(Freshness::Linearizable).await
        {
            tracing::info!(code = %fault.code, error = %fault, "cannot confirm the catalog with a quorum; running the what-if analysis on the local catalog");
        }
        let voters = self.parts.replica.status().voters;
        let (rate, known) = self.figures();
        let answer = self.with_catalog(move |layout, groups, incomplete| {
            let spaces = known.unwrap_or_else(|| rooms_of(layout, groups));
            what_if(&loss, layout, &voters, groups, incomplete, &spaces, rate)
        });
        answer.await
    }

    /// What emptying this would mean, as the leader knows it.
    ///
    /// # Errors
    /// As [`Healer::drain_plan_here`].
    pub async fn drain_plan(&self, target: DrainTarget) -> Result<DrainPlan, RequestError> {
        match self.ask_leader(target).await {
            Some(plan) => Ok(*plan),
            None => self.drain_plan_here(target).await,
        }
    }

    /// What emptying this would mean, if this node leads.
    ///
    /// # Errors
    /// The catalog cannot be read, or is not known to be fresh; or the room on the volumes is not known here: this node does not lead, or
    /// has just begun to.
    pub async fn drain_plan_here(&self, target: DrainTarget) -> Result<DrainPlan, RequestError> {
        self.parts.replica.wait(Freshness::Linearizable).await?;
        let (rate, known) = self.figures();
        let Some(spaces) = known else {
            let text =
                "cannot get the free space of the volumes: the leader has changed or is not responding; retry shortly";
            return Err(RequestError::new(Class::Retry, ErrorCode::NotLeader, text));
        };
        self.with_catalog(move |layout, groups, _| drain_plan(target, layout, groups, &spaces, rate)).await
    }

    /// The measured rate of repair or the assumed one, and the spaces of volumes. These are known to a leader that has heard of all nodes
    /// that are up: a new one would take volumes for full that have not told yet.
    fn figures(&self) -> (u64, Option<BTreeMap<VolumeId, VolumeSpace>>) {
        let now = self.parts.env.now().0;
        let layout = self.parts.replica.layout();
        let up = |layout: &Layout| -> Vec<NodeId> {
            layout.nodes.values().filter(|node| node.state == NodeState::Up).map(|node| node.id).collect()
        };
        let up = layout.as_deref().map(up).unwrap_or_default();
        let known = self.leader(|leader| {
            let heard = leader.liveness.last_beats();
            let spaces = up.iter().all(|node| heard.contains_key(node)).then(|| leader.liveness.spaces()).flatten();
            (leader.queue.progress.rate(now), spaces)
        });
        let (rate, spaces) = known.unwrap_or_default();
        (if rate > 0 { rate } else { RATE_ASSUMED }, spaces)
    }

    async fn with_catalog<T: Send + 'static>(
        &self,
        judge: impl FnOnce(&Layout, &[Group], &[StripeState]) -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        let layout: Arc<Layout> = self.parts.replica.layout().ok_or_else(|| {
            RequestError::new(
                Class::Retry,
                ErrorCode::NotMember,
                "this node has not received the cluster layout yet; try another node",
            )
        })?;
        let view = self.parts.replica.view();
        let judged = blocking(self.parts.env.as_ref(), move || {
            let (groups, incomplete) = read_all(view.as_ref())?;
            Ok(judge(&layout, &groups, &incomplete))
        });
        judged.await.ok_or_else(stopping)?.map_err(|error| unreadable(&error))
    }
}

/// Rooms as far as the catalog knows: what is placed on a volume is used, the rest of its capacity free.
fn rooms_of(layout: &Layout, groups: &[Group]) -> BTreeMap<VolumeId, VolumeSpace> {
    let sums = repair::volume_sums(groups);
    let room = |(id, volume): (&VolumeId, &pacsvault_model::layout::Volume)| {
        let capacity_bytes = volume.capacity_bytes;
        let used_bytes = sums.get(id).map_or(0, |sums| sums.shard_bytes);
        (*id, VolumeSpace { capacity_bytes, used_bytes, free_bytes: capacity_bytes.saturating_sub(used_bytes) })
    };
    // Whether a fenced volume is still served is not known here.
    layout.volumes.iter().filter(|(_, volume)| volume.state != VolumeState::Fenced).map(room).collect()
}

fn nodes(leader: &LeaderState, layout: &Layout, now: Duration) -> Vec<NodeHealth> {
    let beats = leader.liveness.last_beats();
    let silent_ms = |at: Duration| u64::try_from(now.saturating_sub(at).as_millis()).unwrap_or(u64::MAX);
    let members = layout.nodes.values().filter(|node| node.state != NodeState::Removed);
    let one = |node: &pacsvault_model::layout::Node| NodeHealth {
        node: node.id,
        silent_ms: beats.get(&node.id).map(|(at, _)| silent_ms(*at)),
        allowed_bytes_per_s: beats.get(&node.id).map(|(_, beat)| beat.allowed_bytes_per_s),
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
