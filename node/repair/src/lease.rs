//! The disruption lease: the leader decides whether a node may be stopped, and ends the lease when
//! that node has recovered.
//!
//! # Invariants
//!
//! - A running member may stop only after its lease has been committed to the Raft log. If it is
//!   the leader, it must also transfer leadership first, unless it is the only voter.
//! - A node that is already down needs no lease, so that an operator can fix it. Such a node
//!   prevents another node from stopping only if the cluster cannot spare the shards or the votes
//!   of both.
//! - A new leader defers its decision until it knows which nodes are up.
//! - No other part of the node requests a lease; [`Lease`] explains why.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use pacsvault_catalog::{lease, repair};
use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::{Command, Lease, Outcome},
    health::{
        RedundancyMargin, profiles_in_use,
        report::{StopDecision, StopRequest},
    },
    ids::{NodeId, SiteName, WallMillis},
    layout::{
        Layout, Node, NodeState,
        availability::{Conditions, Impairments},
    },
    limits::LEASE_MILLIS,
};
use pacsvault_planner::{
    may_stop::may_stop,
    survey::{StripePlan, plan_stripe},
    write_outage::{WriteOutage, write_outage},
};
use pacsvault_ports::{
    env::{SharedEnv, blocking},
    peer::{Class, ErrorCode, Freshness, Peer, PeerExt, RequestError},
};

use crate::{
    catalog_reader::{CatalogReader, catalog_read_failed},
    forward::{FORWARD_DEADLINE, not_leader, remote_leader},
    leadership::Leadership,
    pass::{CatalogSurvey, INCOMPLETE_MAX, read_stripes},
    remaining_quorum,
};

/// The ordered pairs of sites whose link cannot carry writes.
pub type BadLinks = BTreeSet<(SiteName, SiteName)>;

/// The availability of the members according to the leader's heartbeats, for a request to stop one
/// node.
struct Availability {
    /// Members that are not up or whose heartbeats are overdue.
    unavailable: BTreeSet<NodeId>,
    /// Members whose first heartbeat a recently elected leader is still waiting for.
    unknown: BTreeSet<NodeId>,
    /// The start time of the process of the node to stop, or 0 if that node has not sent a
    /// heartbeat.
    node_started_at: WallMillis,
    /// Whether the node to stop is already down.
    node_is_down: bool,
}

/// Grants and ends the disruption lease.
pub struct LeaseManager {
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    replica: Arc<dyn Replica>,
    leadership: Arc<Leadership>,
}

impl LeaseManager {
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

    /// Decides whether a node may be stopped now, and grants it the lease if necessary. Forwards
    /// the request to the leader.
    ///
    /// `bad_links` yields the ordered pairs of sites whose link cannot carry writes. It is awaited
    /// only if the decision depends on it.
    ///
    /// # Errors
    ///
    /// Fails if there is no leader or the leader does not respond. Fails with `PV-WRITE-OUTAGE` if
    /// even a healthy cluster would reject writes without the node, unless the request allows that.
    pub async fn may_stop(
        &self,
        request: StopRequest,
        bad_links: impl Future<Output = BadLinks>,
    ) -> Result<StopDecision, RequestError> {
        let Some(target) = remote_leader(self.replica.as_ref())? else {
            return self.may_stop_local(request, bad_links).await;
        };
        self.peer.invoke(&target, request, FORWARD_DEADLINE).await
    }

    /// Like [`LeaseManager::may_stop`], but does not forward the request.
    ///
    /// # Errors
    ///
    /// Fails if this node is not the leader or cannot confirm its leadership with a quorum.
    pub async fn may_stop_local(
        &self,
        request: StopRequest,
        bad_links: impl Future<Output = BadLinks>,
    ) -> Result<StopDecision, RequestError> {
        self.replica.wait(Freshness::Linearizable).await?;
        let defer = |reason: String| Ok(StopDecision::Deferred(reason));
        let layout = self
            .replica
            .layout()
            .ok_or_else(RequestError::shutting_down)?;
        let members = || {
            layout
                .nodes
                .values()
                .filter(|node| node.state != NodeState::Removed)
        };
        // The cluster does not depend on a node that is not a member.
        let Some(node) = members().find(|node| node.name == request.node) else {
            return Ok(StopDecision::Granted);
        };
        let availability = self.availability(&layout, node.id)?;
        if availability.node_is_down {
            return Ok(StopDecision::Granted);
        }
        if !availability.unknown.is_empty() {
            let names: Vec<&str> = members()
                .filter(|member| availability.unknown.contains(&member.id))
                .map(|member| member.name.as_str())
                .collect();
            return defer(format!(
                "the leader was elected recently and has not yet received a heartbeat from {}",
                names.join(", ")
            ));
        }
        let active_lease = self.current_lease().await?;
        if let Some(lease) = active_lease.filter(|lease| lease.node != node.id)
            && let Some(holder) = members().find(|member| member.id == lease.node)
        {
            return defer(self.describe_active_lease(holder, lease, &availability));
        }
        let already_has_lease = active_lease.is_some_and(|lease| {
            (lease.node, lease.process_started_at) == (node.id, availability.node_started_at)
        });
        if !already_has_lease
            && let Err(reason) = self
                .check_safe_to_stop(layout.clone(), node.id, availability.unavailable.clone())
                .await?
        {
            return defer(reason);
        }
        if !already_has_lease && !request.allow_write_outage {
            let outage = self.predict_write_outage(
                layout.clone(),
                node.id,
                availability.unavailable,
                bad_links.await,
            );
            let next_step = format!(
                "to accept the outage, run `pacsvault node ok-to-stop {} --allow-write-outage`",
                node.name
            );
            match outage.await? {
                None => {}
                Some(WriteOutage::Avoidable(reason)) => {
                    return defer(format!("{reason}; {next_step}"));
                }
                Some(WriteOutage::Unavoidable(reason)) => {
                    let message = format!(
                        "it is not safe to stop node {}: {reason}; add a node or change the \
                         profile; {next_step}",
                        node.name
                    );
                    return Err(RequestError::new(
                        Class::Reject,
                        ErrorCode::WriteOutage,
                        message,
                    ));
                }
            }
        }
        if let Err(reason) = remaining_quorum::check(self.replica.as_ref(), &layout, node.id).await
        {
            return defer(reason);
        }
        let grant = Command::GrantLease {
            node: node.id,
            process_started_at: availability.node_started_at,
            duration_ms: LEASE_MILLIS,
        };
        match self
            .replica
            .propose_own_local(vec![grant])
            .await?
            .into_iter()
            .next()
        {
            Some(Outcome::Done) => {}
            // Another node acquired the lease first, or its lease has not yet expired by catalog
            // time.
            Some(Outcome::Rejected(reason)) => return defer(reason.to_string()),
            other => {
                return Err(RequestError::new(
                    Class::Bug,
                    ErrorCode::Internal,
                    format!("unexpected outcome of a disruption lease request: {other:?}"),
                ));
            }
        }
        let status = self.replica.status();
        if status.node == node.id
            && status.voters.len() > 1
            && let Err(error) = self.replica.step_down().await
        {
            return defer(format!(
                "the node is the leader, and no other voter has taken over yet: {error}"
            ));
        }
        Ok(StopDecision::Granted)
    }

    /// Returns the lease unless it has expired by the later of catalog time and the local clock. A
    /// wrong clock is harmless, because the catalog checks expiry again when it applies a grant.
    pub(crate) async fn current_lease(&self) -> Result<Option<Lease>, RequestError> {
        let view = self.replica.view();
        let result = blocking(self.env.as_ref(), move || lease::lease(view.as_ref())).await;
        let lease = result
            .ok_or_else(RequestError::shutting_down)?
            .map_err(|error| catalog_read_failed(&error))?;
        let now = self.replica.catalog_time().max(self.env.wall());
        Ok(lease.filter(|lease| lease.until > now))
    }

    /// Returns the lease if it can be ended: its node has restarted, is steadily up, and is not
    /// missing any shards.
    pub(crate) fn completed_lease(&self, catalog_survey: &CatalogSurvey) -> Option<Lease> {
        let lease = catalog_survey.lease?;
        let layout = &catalog_survey.inputs.layout;
        let is_up = layout
            .nodes
            .get(&lease.node)
            .is_some_and(|node| node.state == NodeState::Up);
        let has_restarted = self.leadership.with_state(|leader| {
            leader
                .liveness
                .has_restarted(lease.node, lease.process_started_at)
        })?;
        (is_up && has_restarted && stripes_missing_shards_on(catalog_survey, lease.node) == 0)
            .then_some(lease)
    }

    fn availability(&self, layout: &Layout, node: NodeId) -> Result<Availability, RequestError> {
        let now = self.env.now().0;
        let observed = self.leadership.with_state(|leader| {
            let started_at = leader
                .liveness
                .last_heartbeats()
                .get(&node)
                .map_or(WallMillis(0), |(_, heartbeat)| heartbeat.process_started_at);
            (leader.liveness.heartbeat_ages(now, layout), started_at)
        });
        let (heartbeat_ages, started_at) = observed.ok_or_else(not_leader)?;
        let members = layout
            .nodes
            .values()
            .filter(|node| node.state != NodeState::Removed);
        let unavailable = members
            .filter(|node| node.state != NodeState::Up || heartbeat_ages.contains_key(&node.id));
        let within_grace_period =
            |heartbeat_age: &Duration| *heartbeat_age < self.replica.config().healing.suspect_after;
        let awaited = heartbeat_ages
            .iter()
            .filter(|(_, heartbeat_age)| within_grace_period(heartbeat_age))
            .map(|(id, _)| *id);
        let is_up = |id: &NodeId| {
            layout
                .nodes
                .get(id)
                .is_some_and(|node| node.state == NodeState::Up)
        };
        Ok(Availability {
            unavailable: unavailable.map(|node| node.id).collect(),
            unknown: awaited.filter(is_up).collect(),
            node_started_at: started_at,
            node_is_down: !is_up(&node)
                && heartbeat_ages
                    .get(&node)
                    .is_some_and(|heartbeat_age| !within_grace_period(heartbeat_age)),
        })
    }

    /// Checks that stopping `node` does not break the Raft quorum, make stripes unreadable, or
    /// leave them unable to tolerate another node failure. The inner error is the reason why the
    /// node must wait.
    async fn check_safe_to_stop(
        &self,
        layout: Arc<Layout>,
        node: NodeId,
        mut unavailable: BTreeSet<NodeId>,
    ) -> Result<Result<(), String>, RequestError> {
        unavailable.remove(&node);
        let view = self.replica.view();
        let voters = self.replica.status().voters;
        let result = blocking(self.env.as_ref(), move || {
            let (groups, incomplete) = read_stripes(view.as_ref())?;
            Ok(may_stop(
                node,
                &unavailable,
                &layout,
                &voters,
                &groups,
                &incomplete,
            ))
        });
        result
            .await
            .ok_or_else(RequestError::shutting_down)?
            .map_err(|error| catalog_read_failed(&error))
    }

    /// Returns the interruption of writes that stopping `node` would cause, if any.
    async fn predict_write_outage(
        &self,
        layout: Arc<Layout>,
        node: NodeId,
        unavailable: BTreeSet<NodeId>,
        bad_links: BadLinks,
    ) -> Result<Option<WriteOutage>, RequestError> {
        let volumes = self
            .leadership
            .with_state(|leader| leader.impaired_volumes(&layout));
        let impairments = Impairments {
            nodes: unavailable,
            volumes: volumes.ok_or_else(not_leader)?,
            links: bad_links,
        };
        let voters = self.replica.status().voters;
        CatalogReader::new(self.env.clone(), self.replica.clone())
            .read(move |view| {
                let profiles = profiles_in_use(&layout, &repair::groups(view)?);
                let current = Conditions {
                    layout: &layout,
                    voters: &voters,
                    impairments,
                };
                Ok(write_outage(node, &current, &profiles))
            })
            .await
    }

    /// Describes to an operator why another node still has the lease.
    fn describe_active_lease(
        &self,
        holder: &Node,
        lease: Lease,
        availability: &Availability,
    ) -> String {
        let name = &holder.name;
        let minutes_left = lease
            .until
            .0
            .saturating_sub(self.env.wall().0)
            .div_ceil(60_000);
        let recovery = self.leadership.with_state(|leader| {
            (
                leader
                    .liveness
                    .has_restarted(holder.id, lease.process_started_at),
                leader.last_survey.clone(),
            )
        });
        let count_missing = |catalog_survey: Option<Arc<CatalogSurvey>>| {
            catalog_survey.map_or(0, |catalog_survey| {
                stripes_missing_shards_on(&catalog_survey, holder.id)
            })
        };
        let state = match recovery {
            Some((true, catalog_survey)) => match count_missing(catalog_survey) {
                0 => "has restarted, but its health check is not complete".to_owned(),
                stripes => {
                    format!("has restarted, but {stripes} stripes are still missing shards on it")
                }
            },
            _ if availability.unavailable.contains(&holder.id) => "is down".to_owned(),
            _ => "is about to stop or is restarting".to_owned(),
        };
        format!(
            "{name} holds the disruption lease and {state}; the lease expires in at most \
             {minutes_left} min"
        )
    }
}

/// Counts the repairable stripes that are missing a shard placed on `node`. Returns
/// `INCOMPLETE_MAX` instead of 0 if the survey was truncated.
fn stripes_missing_shards_on(catalog_survey: &CatalogSurvey, node: NodeId) -> usize {
    let layout = &catalog_survey.inputs.layout;
    let is_missing = |persisted: u32, shard: usize| persisted & (1 << shard) == 0;
    let affected = catalog_survey.incomplete.iter().filter(|state| {
        let mut missing_shards = state
            .volumes
            .iter()
            .enumerate()
            .filter(|(shard, _)| is_missing(state.persisted, *shard));
        missing_shards.any(|(_, volume)| {
            layout
                .volumes
                .get(volume)
                .is_some_and(|volume| volume.node == node)
        })
    });
    // A stripe that cannot be repaired must not keep the lease active.
    let planner_input = catalog_survey.inputs.planner_input();
    let affected = affected.filter(|state| match plan_stripe(state, &planner_input) {
        StripePlan::Task(task) => task.margin != RedundancyMargin::Unreadable,
        StripePlan::Nothing | StripePlan::Wait(_) => true,
        StripePlan::Unrecoverable(_) => false,
    });
    match affected.count() {
        // The survey was truncated, so stripes beyond its limit may be missing shards on this node.
        0 if catalog_survey.incomplete.len() >= INCOMPLETE_MAX => INCOMPLETE_MAX,
        count => count,
    }
}
