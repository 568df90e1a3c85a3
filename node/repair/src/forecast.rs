//! Predicts the effect of a failure (what-if analysis) or of a drain.
//!
//! **Invariants.** The leader serves both requests, because only the leader knows the free space of the volumes and
//! the repair rate. Operators need a what-if analysis most when no leader responds, so this node then computes it
//! from its own replica and estimates free space from the catalog. A drain plan always comes from the leader and from
//! a linearizable read, because it can report that a node is empty.

use std::{collections::BTreeMap, sync::Arc};

use pacsvault_catalog::repair;
use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::command::DrainTarget,
    health::{
        Group, Loss, StripeState, VolumeSpace,
        report::{DrainPlan, WhatIf},
    },
    ids::{NodeId, VolumeId},
    layout::{Layout, NodeState, VolumeState},
};
use pacsvault_planner::{drain::drain_plan, what_if::what_if};
use pacsvault_ports::{
    env::{SharedEnv, blocking},
    peer::{Call, Class, ErrorCode, Freshness, Peer, PeerExt, RequestError},
};

use crate::{
    catalog_reader::{stopping, unreadable},
    forward::{FORWARD_DEADLINE, target_of},
    leadership::Leadership,
    pass::read_all,
};

/// Repair rate assumed until one was measured, in bytes per second: half of what two cores reach.
const RATE_ASSUMED: u64 = 50 << 20;

/// Serves what-if analyses and drain plans.
pub struct Forecaster {
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    replica: Arc<dyn Replica>,
    leadership: Arc<Leadership>,
}

impl Forecaster {
    pub(crate) fn new(
        env: SharedEnv,
        peer: Arc<dyn Peer>,
        replica: Arc<dyn Replica>,
        leadership: Arc<Leadership>,
    ) -> Self {
        Self { env, peer, replica, leadership }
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
        let status = self.replica.status();
        if status.present_leader() == Some(status.node)
            && let Err(fault) = self.replica.wait(Freshness::Linearizable).await
        {
            tracing::info!(code = %fault.code, error = %fault, "cannot confirm the catalog with a quorum; running the what-if analysis on the local catalog");
        }
        let voters = self.replica.status().voters;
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
    /// As [`Forecaster::drain_plan_here`].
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
        self.replica.wait(Freshness::Linearizable).await?;
        let (rate, known) = self.figures();
        let Some(spaces) = known else {
            let text =
                "cannot get the free space of the volumes: the leader has changed or is not responding; retry shortly";
            return Err(RequestError::new(Class::Retry, ErrorCode::NotLeader, text));
        };
        self.with_catalog(move |layout, groups, _| drain_plan(target, layout, groups, &spaces, rate)).await
    }

    /// Asks the leader, when that is another; nothing when there is none or it does not answer.
    async fn ask_leader<C: Call>(&self, call: C) -> Option<C::Reply> {
        let status = self.replica.status();
        let leader = status.present_leader().filter(|leader| *leader != status.node)?;
        let layout = self.replica.layout()?;
        let target = target_of(&layout, leader)?;
        match self.peer.ask(&target, call, FORWARD_DEADLINE).await {
            Ok(reply) => Some(reply),
            Err(fault) => {
                tracing::info!(leader = layout.name_of(leader), code = %fault.code, error = %fault, "leader did not respond; using the local catalog");
                None
            }
        }
    }

    /// The measured rate of repair or the assumed one, and the spaces of volumes. These are known to a leader that has heard of all nodes
    /// that are up: a new one would take volumes for full that have not told yet.
    fn figures(&self) -> (u64, Option<BTreeMap<VolumeId, VolumeSpace>>) {
        let now = self.env.now().0;
        let layout = self.replica.layout();
        let up = |layout: &Layout| -> Vec<NodeId> {
            layout.nodes.values().filter(|node| node.state == NodeState::Up).map(|node| node.id).collect()
        };
        let up = layout.as_deref().map(up).unwrap_or_default();
        let known = self.leadership.with_state(|leader| {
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
        let layout: Arc<Layout> = self.replica.layout().ok_or_else(|| {
            RequestError::new(
                Class::Retry,
                ErrorCode::NotMember,
                "this node has not received the cluster layout yet; try another node",
            )
        })?;
        let view = self.replica.view();
        let judged = blocking(self.env.as_ref(), move || {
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
