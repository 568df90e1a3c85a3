//! Predicts the effect of a failure (what-if analysis) or of a drain.
//!
//! # Invariants
//!
//! - What-if analyses and drain plans are forwarded to the leader, because only the leader knows
//!   the free space of the volumes and the repair rate.
//! - If no leader responds, this node computes a what-if analysis from its own replica and
//!   estimates free space from the catalog. Operators need the analysis most in that situation.
//! - A drain plan always comes from the leader and from a linearizable read, because it can report
//!   that a node is empty.

use std::{collections::BTreeMap, sync::Arc};

use pacsvault_catalog::repair;
use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::{command::DrainTarget, open_pack::OpenPack},
    health::{
        FailureScenario, StripeGroup, StripeState, VolumeSpace,
        report::{DrainPlan, WhatIf},
    },
    ids::{NodeId, VolumeId},
    layout::{Layout, NodeState, VolumeState, availability::Conditions},
};
use pacsvault_planner::{drain::drain_plan, what_if::what_if};
use pacsvault_ports::{
    env::{SharedEnv, blocking},
    peer::{Call, Class, ErrorCode, Freshness, Peer, PeerExt, RequestError},
};

use crate::{
    catalog_reader::catalog_read_failed,
    forward::{FORWARD_DEADLINE, node_target},
    leadership::Leadership,
    pass::read_stripes,
};

/// The repair rate that is assumed while no measurement is available. It is half of the repair rate
/// that two CPU cores achieve.
const ASSUMED_RATE_BYTES_PER_S: u64 = 50 << 20;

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
        Self {
            env,
            peer,
            replica,
            leadership,
        }
    }

    /// Predicts the effect of `scenario`. Forwards the request to the leader, and computes the
    /// result locally if no leader responds.
    ///
    /// # Errors
    ///
    /// Fails if the result must be computed locally and the catalog cannot be read.
    pub async fn what_if(&self, scenario: FailureScenario) -> Result<WhatIf, RequestError> {
        match self.forward_to_leader(scenario.clone()).await {
            Some(analysis) => Ok(*analysis),
            None => self.what_if_local(scenario).await,
        }
    }

    /// Predicts the effect of `scenario` from this node's replica, which may be stale.
    ///
    /// # Errors
    ///
    /// Fails if the catalog cannot be read.
    pub async fn what_if_local(&self, scenario: FailureScenario) -> Result<WhatIf, RequestError> {
        let status = self.replica.status();
        if status.current_leader() == Some(status.node)
            && let Err(error) = self.replica.wait(Freshness::Linearizable).await
        {
            tracing::info!(code = %error.code, error = %error, "cannot confirm the catalog with a quorum; running the what-if analysis on the local catalog");
        }
        let voters = self.replica.status().voters;
        let (rate, reported_spaces) = self.rate_and_volume_space();
        let impaired = self.replica.layout().and_then(|layout| {
            self.leadership
                .with_state(|leader| leader.impaired_volumes(&layout))
        });
        let analysis = self.with_catalog(move |layout, groups, incomplete| {
            let spaces = reported_spaces.unwrap_or_else(|| estimate_volume_space(layout, groups));
            let mut current = Conditions::new(layout, &voters);
            current.impairments.volumes = impaired.unwrap_or_default();
            what_if(&scenario, &current, groups, incomplete, &spaces, rate)
        });
        analysis.await
    }

    /// Returns the leader's plan for draining `target`.
    ///
    /// # Errors
    ///
    /// See [`Forecaster::drain_plan_local`].
    pub async fn drain_plan(&self, target: DrainTarget) -> Result<DrainPlan, RequestError> {
        match self.forward_to_leader(target).await {
            Some(plan) => Ok(*plan),
            None => self.drain_plan_local(target).await,
        }
    }

    /// Computes the plan for draining `target`. This node must be the leader.
    ///
    /// # Errors
    ///
    /// Fails if a linearizable catalog read is not possible, or if the free space of the volumes is
    /// unknown because this node is not the leader or was elected recently.
    pub async fn drain_plan_local(&self, target: DrainTarget) -> Result<DrainPlan, RequestError> {
        self.replica.wait(Freshness::Linearizable).await?;
        // A draining volume is not empty while it has members that are not committed yet.
        if let Some(layout) = self.replica.layout() {
            let is_draining = |volume: &VolumeId| layout.is_draining(*volume);
            let is_affected = |pack: &OpenPack| pack.opening.volumes().iter().any(is_draining);
            self.replica.seal_packs(is_affected).await?;
        }
        let (rate, reported_spaces) = self.rate_and_volume_space();
        let Some(spaces) = reported_spaces else {
            let message = "cannot get the free space of the volumes: the leader has changed or is \
                           not responding; retry shortly";
            return Err(RequestError::new(
                Class::Retry,
                ErrorCode::NotLeader,
                message,
            ));
        };
        self.with_catalog(move |layout, groups, _| {
            drain_plan(target, layout, groups, &spaces, rate)
        })
        .await
    }

    /// Forwards `call` to the leader. Returns `None` if this node is the leader, there is no
    /// leader, or the call fails.
    async fn forward_to_leader<C: Call>(&self, call: C) -> Option<C::Reply> {
        let status = self.replica.status();
        let leader = status
            .current_leader()
            .filter(|leader| *leader != status.node)?;
        let layout = self.replica.layout()?;
        let target = node_target(&layout, leader)?;
        match self.peer.invoke(&target, call, FORWARD_DEADLINE).await {
            Ok(reply) => Some(reply),
            Err(error) => {
                tracing::info!(leader = layout.name_of(leader), code = %error.code, error = %error, "leader did not respond; using the local catalog");
                None
            }
        }
    }

    /// Returns the measured or assumed repair rate in bytes per second, and the space of each
    /// volume if it is known.
    ///
    /// The space is known only on a leader that has received a heartbeat from every node that is
    /// up. A new leader would otherwise treat the volumes that have not reported yet as full.
    fn rate_and_volume_space(&self) -> (u64, Option<BTreeMap<VolumeId, VolumeSpace>>) {
        let now = self.env.now().0;
        let layout = self.replica.layout();
        let up_nodes_in = |layout: &Layout| -> Vec<NodeId> {
            layout
                .nodes
                .values()
                .filter(|node| node.state == NodeState::Up)
                .map(|node| node.id)
                .collect()
        };
        let up_nodes = layout.as_deref().map(up_nodes_in).unwrap_or_default();
        let measurements = self.leadership.with_state(|leader| {
            let heartbeats = leader.liveness.last_heartbeats();
            let spaces = up_nodes
                .iter()
                .all(|node| heartbeats.contains_key(node))
                .then(|| leader.liveness.spaces())
                .flatten();
            (leader.queue.progress.rate(now), spaces)
        });
        let (rate, spaces) = measurements.unwrap_or_default();
        (
            if rate > 0 {
                rate
            } else {
                ASSUMED_RATE_BYTES_PER_S
            },
            spaces,
        )
    }

    /// Runs `analyze` on a blocking thread with the local layout, the stripe groups and the
    /// incomplete stripes.
    async fn with_catalog<T: Send + 'static>(
        &self,
        analyze: impl FnOnce(&Layout, &[StripeGroup], &[StripeState]) -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        let layout: Arc<Layout> = self.replica.layout().ok_or_else(|| {
            RequestError::new(
                Class::Retry,
                ErrorCode::NotMember,
                "this node has not received the cluster layout yet; try another node",
            )
        })?;
        let view = self.replica.view();
        let result = blocking(self.env.as_ref(), move || {
            let (groups, incomplete) = read_stripes(view.as_ref())?;
            Ok(analyze(&layout, &groups, &incomplete))
        });
        result
            .await
            .ok_or_else(RequestError::shutting_down)?
            .map_err(|error| catalog_read_failed(&error))
    }
}

/// Estimates the space of each volume from the catalog: the shards placed on a volume are its used
/// space, and the rest of its capacity is free.
fn estimate_volume_space(
    layout: &Layout,
    groups: &[StripeGroup],
) -> BTreeMap<VolumeId, VolumeSpace> {
    let totals = repair::totals_by_volume(groups);
    let estimate = |(id, volume): (&VolumeId, &pacsvault_model::layout::Volume)| {
        let capacity_bytes = volume.capacity_bytes;
        let used_bytes = totals.get(id).map_or(0, |totals| totals.shard_bytes);
        (
            *id,
            VolumeSpace {
                capacity_bytes,
                used_bytes,
                free_bytes: capacity_bytes.saturating_sub(used_bytes),
            },
        )
    };
    // Without heartbeats, this node cannot know whether a fenced volume is still readable.
    layout
        .volumes
        .iter()
        .filter(|(_, volume)| volume.state != VolumeState::Fenced)
        .map(estimate)
        .collect()
}
