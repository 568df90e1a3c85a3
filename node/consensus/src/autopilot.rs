//! Background cluster management on the Raft leader.
//!
//! The autopilot adds nodes that joined the layout as learners, promotes and replaces voters,
//! completes joint consensus changes that an earlier leader began, and removes decommissioned
//! nodes. It also transfers leadership to a better node, activates a new cluster version once every
//! member supports it, and compares the replicas' catalog digests.
//!
//! # Invariants
//!
//! - At most one membership change is in flight, and each is conditional on the membership from
//!   which it was planned.
//! - A member is never modified in place.
//! - The voter set changes only if a majority of the new voters responds immediately before the
//!   change.
//! - A leader whose node was removed first tries to transfer leadership, if another voter can take
//!   over.
//! - The membership contains at most one replica of each node. A rolled-back replica (one that has
//!   lost entries that it acknowledged) is removed, by a majority that excludes it, before its
//!   node's next replica is added.
//! - A replica stops for a digest mismatch only if it differs from a majority of the voters, never
//!   from the leader alone. A leader that differs from a majority stops itself.
//!
//! Raft's safety does not depend on this module. A leader serves requests correctly without it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Weak, atomic::Ordering},
    time::Duration,
};

use futures::future::{join, join_all};
use openraft::{AsyncRuntime, ChangeMembers, Instant, Precondition, RaftMetrics, ServerState};
use pacsvault_catalog::digest::digest_at;
use pacsvault_model::{
    catalog::{Command, Outcome, command::COMMANDS_VERSION},
    ids::{Digest, LogIndex, NodeId},
    layout::{Layout, Node, NodeState},
    policy::Policy,
};
use pacsvault_ports::{
    env::{MonoTime, blocking, tick, timeout},
    peer::{ErrorCode, GetStatus, NodeStatus},
};

use crate::{
    gate::all_members_support,
    leadership::{LeaderCandidate, TransferTimer, best_successor, better_leader_exists},
    local_replica::LocalReplica,
    replica::{MemberStatus, ReplicationState},
    types::{Member, Types, node_of},
    voters::{Candidate, Health, plan},
};

/// A replica that is behind and makes no progress for this long is reported as stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// The most time that one tick adds to a member's unhealthy time. A longer gap means that this
/// leader was suspended or was waiting for a membership change, which says nothing about the
/// member.
const TICK_GAP_MAX: Duration = Duration::from_secs(10);
/// How long a learner must be healthy before it can become a voter.
const STABILIZATION_TIME: Duration = Duration::from_secs(2);
/// How far a healthy member may lag behind the leader: about one second of entries under heavy
/// load.
const LAG_ENTRIES_MAX: u64 = 2_000;
/// The longest wait for one change. A change that times out may still complete, which a later tick
/// observes.
const CHANGE_DEADLINE: Duration = Duration::from_secs(20);
/// The number of leadership transfers that a leader whose node was removed attempts before it
/// removes itself from the voters.
const TRANSFER_ATTEMPTS_MAX: u32 = 3;
/// How long a leader must have led before it transfers leadership to the preferred site, as a
/// multiple of `Options::leader_settle`. This is five minutes by default.
const MIN_TENURE_FACTOR: u32 = 30;
/// The delay before a failed activation of a cluster version is retried.
const ACTIVATION_RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The longest wait for a voter's status, and then for this replica to apply as many entries as
/// that voter.
const STATUS_DEADLINE: Duration = Duration::from_secs(2);

/// The leader's view of replication health, kept between ticks.
///
/// This differs from node liveness (`pacsvault_planner::liveness`). A node whose replica lags may
/// still serve its volumes, and its heartbeats may arrive from a place that this leader cannot
/// reach.
#[derive(Default)]
struct AutopilotState {
    /// The term in which this state was collected.
    term: u64,
    /// The time since which each member has been continuously healthy.
    healthy_since: BTreeMap<u64, MonoTime>,
    /// The time since which each member has been continuously out of contact.
    silent_since: BTreeMap<u64, MonoTime>,
    /// How long this leader has observed each member to be unhealthy.
    unhealthy_for: BTreeMap<u64, Duration>,
    last_tick: MonoTime,
    /// The match index of each lagging member, and the time of its last progress.
    lagging: BTreeMap<u64, (Option<u64>, MonoTime)>,
    /// Members whose clock differs from that of the majority.
    clock_skewed: BTreeSet<NodeId>,
    leader_since: MonoTime,
    /// When the last digest comparison was started.
    last_comparison_at: MonoTime,
    /// The local digest index just after the last `Command::CompareDigest` was proposed.
    last_compared_index: LogIndex,
    transfer_timer: TransferTimer,
    /// Whether the uplink of this site has been unimpaired at any time in this term.
    has_uplink_worked: bool,
    /// The time of the last connectivity probe, and the members that each voter could reach.
    connectivity: Option<(MonoTime, BTreeMap<NodeId, BTreeSet<NodeId>>)>,
    /// When the activation of a cluster version was last proposed.
    last_activation: Option<MonoTime>,
}

/// A change to the Raft membership.
#[derive(Debug, Clone, PartialEq, Eq)]
enum MembershipChange {
    FinishJoint(BTreeSet<u64>),
    AddLearner(u64, Member),
    RemoveLearner(u64),
    SetVoters(BTreeSet<u64>),
    /// Removes a rolled-back replica and continues with the given voters. A later tick adds the
    /// node's next replica.
    RemoveRolledBack(u64, BTreeSet<u64>),
}

impl MembershipChange {
    /// Describes the change for the log, using node names.
    fn describe(&self, layout: &Layout) -> String {
        let name = |id: &u64| layout.name_of(node_of(*id));
        let names = |ids: &BTreeSet<u64>| ids.iter().map(name).collect::<Vec<_>>().join(", ");
        match self {
            Self::FinishJoint(voters) => format!(
                "complete the joint consensus change to voters {}",
                names(voters)
            ),
            Self::AddLearner(id, _) => format!("add {} as a learner", name(id)),
            Self::RemoveLearner(id) => format!("remove {} from the Raft group", name(id)),
            Self::SetVoters(voters) => format!("set the voters to {}", names(voters)),
            Self::RemoveRolledBack(id, voters) => {
                format!(
                    "remove the rolled-back replica of {} and set the voters to {}",
                    name(id),
                    names(voters)
                )
            }
        }
    }
}

/// Runs until the replica is stopped or dropped.
pub(crate) async fn run<R: AsyncRuntime>(weak_replica: Weak<LocalReplica<R>>) {
    let mut state = AutopilotState::default();
    let mut apply_progress = (LogIndex(0), MonoTime::default());
    loop {
        let Some(replica) = weak_replica
            .upgrade()
            .filter(|replica| !replica.stopped.load(Ordering::SeqCst))
        else {
            return;
        };
        if replica.ensure_running().is_err() {
            return;
        }
        let metrics = replica.metrics();
        detect_apply_stall(&replica, &metrics, &mut apply_progress);
        if let Some(match_indexes) = replica.net.match_indexes.take_unsaved() {
            replica.net.log.save_match_indexes(&match_indexes);
        }
        trim_log(&replica, &metrics).await;
        if metrics.state == ServerState::Leader && !replica.net.storage.is_withdrawn() {
            if replica.leaderless_for(&metrics).is_none() {
                replica.net.record_leader_contact();
            }
            reconcile(&replica, &metrics, &mut state).await;
        } else {
            state = AutopilotState::default();
            replica.net.followers().set_voters(BTreeSet::new());
        }
        let pause = tick(replica.env.as_ref(), TICK_INTERVAL);
        drop(replica);
        pause.await;
    }
}

/// Purges the entries that exceed the size limit of the log. The first entry is purged as soon as
/// there is a snapshot, so that a new node receives the catalog instead of replaying a long log.
async fn trim_log<R: AsyncRuntime>(replica: &LocalReplica<R>, metrics: &RaftMetrics<Types<R>>) {
    let excess = replica.net.log.last_excess_index();
    let Some(index) = excess.or(metrics.snapshot.map(|_| 1)) else {
        return;
    };
    // A request fails only if the replica has stopped.
    if metrics.snapshot.is_none_or(|id| id.index < index) {
        let _ = replica.raft.trigger().snapshot().await;
    } else if metrics.purged.is_none_or(|id| id.index < index) {
        let _ = replica.raft.trigger().purge_log(index).await;
    }
}

/// Records whether this replica has stopped applying committed entries. `progress` is the applied
/// index at the last progress, and the time of that progress.
fn detect_apply_stall<R: AsyncRuntime>(
    replica: &LocalReplica<R>,
    metrics: &RaftMetrics<Types<R>>,
    progress: &mut (LogIndex, MonoTime),
) {
    let now = replica.env.now();
    let applied = replica.state.published().applied;
    let committed = metrics.local_committed.map_or(0, |id| id.index);
    if applied.0 >= committed || applied != progress.0 {
        *progress = (applied, now);
    }
    let stalled_for = now.0.saturating_sub(progress.1.0);
    replica.autopilot_report.lock().stalled = (stalled_for >= STALL_TIMEOUT).then_some(stalled_for);
}

/// Runs one tick on the leader: updates member health and makes at most one membership or
/// leadership change.
async fn reconcile<R: AsyncRuntime>(
    replica: &LocalReplica<R>,
    metrics: &RaftMetrics<Types<R>>,
    state: &mut AutopilotState,
) {
    let now = replica.env.now();
    if state.term != metrics.current_term {
        *state = AutopilotState {
            term: metrics.current_term,
            leader_since: now,
            ..AutopilotState::default()
        };
        state.last_comparison_at = now;
    }
    state.observe(replica, metrics, now);
    replica
        .net
        .followers()
        .set_voters(metrics.membership_config.voter_ids().collect());
    replica.autopilot_report.lock().members = state.member_statuses(replica, metrics, now);
    if compare_digests(replica, metrics, state, now).await == DigestCheck::Diverged {
        return;
    }
    // Wait until the change in flight is committed.
    if metrics.membership_config != metrics.committed_membership_config {
        return;
    }
    let Some(layout) = replica.state.published().layout else {
        return;
    };
    activate_version(replica, &layout, state, now).await;
    let rollback_removal = plan_rollback_removal(replica, metrics);
    if rollback_removal.is_none()
        && transfer_leadership_if_needed(replica, metrics, &layout, state, now).await
    {
        return;
    }
    let Some(mut change) = rollback_removal.or_else(|| {
        plan_change(
            metrics,
            &layout,
            &replica.state.published().policy,
            state,
            now,
            replica.cluster_config().healing.voter_grace_period,
        )
    }) else {
        return;
    };
    if let MembershipChange::AddLearner(id, _) = &mut change {
        // Use the replica ID that the node last reported, which changes after a rollback.
        *id = replica.net.match_indexes.next_replica_id(*id);
    }
    if let MembershipChange::SetVoters(voters) | MembershipChange::RemoveRolledBack(_, voters) =
        &change
        && !majority_responds(replica, metrics, voters).await
    {
        pacsvault_model::sometimes!(
            "recovery: voter change skipped: no majority of the new voters responded"
        );
        return;
    }
    tracing::info!(
        change = change.describe(&layout),
        "changing the Raft membership"
    );
    let added_learner = if let MembershipChange::AddLearner(id, _) = &change {
        Some(*id)
    } else {
        None
    };
    let pending_change = apply_change(replica, metrics, change);
    match timeout(replica.env.as_ref(), CHANGE_DEADLINE, pending_change).await {
        Some(Ok(())) => {
            if let Some(id) = added_learner {
                if node_of(id).0 != id {
                    pacsvault_model::sometimes!(
                        "recovery: rolled-back member added again as a learner"
                    );
                }
                // Reset the new learner's unhealthy time, so that it is considered to be catching
                // up, not dead. A vacant voter position then waits for it.
                state.unhealthy_for.remove(&id);
            }
        }
        Some(Err(reason)) => tracing::warn!(reason = reason, "cannot change the Raft membership"),
        None => tracing::warn!("Raft membership change timed out"),
    }
}

/// Activates this binary's cluster version once all members support it.
async fn activate_version<R: AsyncRuntime>(
    replica: &LocalReplica<R>,
    layout: &Layout,
    state: &mut AutopilotState,
    now: MonoTime,
) {
    let version = COMMANDS_VERSION;
    let recently_proposed = state
        .last_activation
        .is_some_and(|since| now.0.saturating_sub(since.0) < ACTIVATION_RETRY_INTERVAL);
    if layout.cluster_version >= version
        || recently_proposed
        || !all_members_support(Some(layout), version)
    {
        return;
    }
    state.last_activation = Some(now);
    tracing::info!(
        version,
        "all nodes are upgraded; activating the new cluster version"
    );
    match replica
        .propose_own(Command::Activate { version })
        .await
        .as_deref()
    {
        Ok([Outcome::Rejected(reason)]) => {
            tracing::warn!(version, reason = %reason, "cannot activate the new cluster version")
        }
        Ok(_) => {}
        Err(error) => {
            tracing::warn!(version, error = %error, "cannot activate the new cluster version")
        }
    }
}

/// Transfers leadership once another node has been the better leader for long enough. Returns
/// `true` if this tick should make no other change.
async fn transfer_leadership_if_needed<R: AsyncRuntime>(
    replica: &LocalReplica<R>,
    metrics: &RaftMetrics<Types<R>>,
    layout: &Layout,
    state: &mut AutopilotState,
    now: MonoTime,
) -> bool {
    let membership = metrics.membership_config.membership();
    if membership.get_joint_config().len() > 1 {
        return false;
    }
    let links = replica.net.peer.links();
    for (id, acked_at) in metrics.heartbeat.iter().flatten() {
        let is_late = acked_at.is_some_and(|at| at.elapsed() > replica.options.election_min);
        if is_late
            && *id != metrics.id
            && state.silent_for(*id, now) < Some(STABILIZATION_TIME)
            && let Some(node) = layout.nodes.get(&node_of(*id))
        {
            links.examine(node);
        }
    }
    let own_site = layout
        .nodes
        .get(&node_of(metrics.id))
        .map(|node| &node.site);
    // If all links are impaired, every leader blames its own uplink. Only a leader that has seen its
    // uplink work therefore leaves at once.
    let blames_uplink = own_site.is_some_and(|site| links.is_uplink_impaired(layout, site));
    state.has_uplink_worked |= !blames_uplink;
    let tenure = now.0.saturating_sub(state.leader_since.0);
    let is_uplink_impaired =
        blames_uplink && (state.has_uplink_worked || tenure >= replica.options.leader_settle);
    let settle_time = replica.options.leader_settle;
    let candidate = |state: &AutopilotState, id: u64, min_healthy_time: Duration| {
        let node = layout.nodes.get(&node_of(id))?;
        let reachable = state
            .connectivity
            .as_ref()
            .and_then(|(_, reachable_by_node)| reachable_by_node.get(&node.id).cloned());
        let clock_in_sync = !state.clock_skewed.contains(&node.id);
        let is_impaired = if Some(&node.site) == own_site {
            is_uplink_impaired
        } else {
            !is_uplink_impaired && links.is_impaired(&node.site)
        };
        let is_healthy = state.healthy_for(id, now) >= Some(min_healthy_time);
        let candidate = LeaderCandidate::new(node, is_healthy, reachable);
        Some(LeaderCandidate {
            clock_in_sync,
            eligible: candidate.eligible && !is_impaired,
            ..candidate
        })
    };
    let Some(own) = candidate(state, metrics.id, STABILIZATION_TIME) else {
        return false;
    };
    // The new leader must have been healthy for a while, unless this leader is being removed.
    // Across an impaired uplink, no voter stays in contact for long.
    let min_healthy_time = if is_uplink_impaired {
        Duration::ZERO
    } else if own.removed {
        STABILIZATION_TIME
    } else {
        STABILIZATION_TIME.max(settle_time / 2)
    };
    let candidates = |state: &AutopilotState| -> Vec<LeaderCandidate> {
        membership
            .voter_ids()
            .filter_map(|id| candidate(state, id, min_healthy_time))
            .collect()
    };
    // Leading from another site is harmless, whereas each new leader restarts failure detection.
    // The preferred site is therefore ignored soon after an election.
    let has_min_tenure = tenure >= settle_time * MIN_TENURE_FACTOR;
    let config = replica.cluster_config();
    let preferred_site = config
        .healing
        .preferred_leader_site
        .as_ref()
        .filter(|_| has_min_tenure);
    let is_urgent = own.removed || is_uplink_impaired;
    let needs_probe = !is_urgent
        && (state.has_unreachable_member(layout, now)
            || better_leader_exists(&own, &candidates(state), preferred_site));
    match (needs_probe, &state.connectivity) {
        // The last probe is too recent to repeat. Decide only directly after a probe, so that a
        // transfer is based on several probes and not on one result that is reused.
        (true, Some((since, _)))
            if now.0.saturating_sub(since.0) < STABILIZATION_TIME.max(settle_time / 2) =>
        {
            return false;
        }
        (true, _) => probe_connectivity(replica, metrics, layout, state, now).await,
        (false, _) => state.connectivity = None,
    }
    let reachable_count = |id: NodeId| {
        state
            .connectivity
            .as_ref()
            .and_then(|(_, reachable_by_node)| reachable_by_node.get(&id))
            .map(BTreeSet::len)
    };
    let Some(own) = candidate(state, metrics.id, STABILIZATION_TIME) else {
        return false;
    };
    let target = best_successor(&own, &candidates(state), preferred_site);
    let target_reaches_more =
        own.eligible && target.is_some_and(|to| reachable_count(to) > reachable_count(own.node));
    // An urgent transfer starts immediately. A transfer to a better-connected node waits only half
    // the usual time, because members that the leader cannot reach get no service.
    let transfer_delay = match (is_urgent, target_reaches_more) {
        (true, _) => Duration::ZERO,
        (false, true) => settle_time / 2,
        (false, false) => settle_time,
    };
    // After several failed transfers, the removed leader loses its vote anyway and steps down.
    let awaits_transfer =
        own.removed && target.is_some() && state.transfer_timer.failures() < TRANSFER_ATTEMPTS_MAX;
    // A probe takes time, so other decisions wait for the next tick and its newer metrics.
    let Some(to) = state.transfer_timer.poll(target, now, transfer_delay) else {
        return awaits_transfer || needs_probe;
    };
    tracing::info!(
        from = layout.name_of(node_of(metrics.id)),
        to = layout.name_of(to),
        leaving = own.removed,
        eligible = own.eligible,
        uplink_impaired = is_uplink_impaired,
        clock_in_sync = own.clock_in_sync,
        target_reaches_more_nodes = target_reaches_more,
        "transferring leadership"
    );
    match timeout(
        replica.env.as_ref(),
        CHANGE_DEADLINE,
        replica.transfer_leader(to),
    )
    .await
    {
        Some(Ok(())) => {
            pacsvault_model::sometimes!("recovery: leadership transferred to a better node");
            if target_reaches_more {
                pacsvault_model::sometimes!(
                    "recovery: leadership transferred to a better-connected node"
                );
            }
        }
        Some(Err(error)) => {
            tracing::warn!(to = layout.name_of(to), error = %error, "cannot transfer leadership");
            state
                .transfer_timer
                .record_failure(replica.env.now(), replica.options.leader_settle);
        }
        None => state
            .transfer_timer
            .record_failure(replica.env.now(), replica.options.leader_settle),
    }
    true
}

/// Selects the next leader when this leader shuts down: a voter that is in contact and caught up
/// right now.
pub(crate) fn transfer_target<R: AsyncRuntime>(replica: &LocalReplica<R>) -> Option<NodeId> {
    let metrics = replica.metrics();
    let layout = replica.state.published().layout?;
    let mut state = AutopilotState::default();
    let now = replica.env.now();
    state.observe(replica, &metrics, now);
    let candidate = |id: u64| {
        let node = layout.nodes.get(&node_of(id))?;
        Some(LeaderCandidate::new(
            node,
            state.healthy_for(id, now).is_some(),
            None,
        ))
    };
    let own = LeaderCandidate {
        eligible: false,
        ..candidate(metrics.id)?
    };
    let others: Vec<LeaderCandidate> = metrics
        .membership_config
        .membership()
        .voter_ids()
        .filter_map(candidate)
        .collect();
    best_successor(
        &own,
        &others,
        replica
            .cluster_config()
            .healing
            .preferred_leader_site
            .as_ref(),
    )
}

/// Records which members this node and each healthy voter can reach. A member sends its heartbeats
/// and proposals to the leader, so it does not count if it cannot call that voter in return.
async fn probe_connectivity<R: AsyncRuntime>(
    replica: &LocalReplica<R>,
    metrics: &RaftMetrics<Types<R>>,
    layout: &Layout,
    state: &mut AutopilotState,
    now: MonoTime,
) {
    let members = &metrics.membership_config;
    let ids: Vec<u64> = members
        .membership()
        .nodes()
        .map(|(id, _)| *id)
        .filter(|id| is_active_member(layout, *id))
        .collect();
    // A member in Raft contact is reachable. The others are probed with a status request, as on the
    // other voters. This node waits twice as long as they do, so that a member that responds slowly
    // to all nodes does not cause a transfer.
    let (silent, in_contact): (Vec<u64>, Vec<u64>) = ids
        .iter()
        .partition(|id| state.silent_for(**id, now) >= Some(STABILIZATION_TIME));
    let own_probe = async {
        let responding = replica
            .net
            .probe_members(members, silent, replica.options.append_deadline)
            .await;
        Some((
            metrics.id,
            in_contact
                .into_iter()
                .chain(responding)
                .collect::<BTreeSet<u64>>(),
        ))
    };
    let probes = members
        .membership()
        .voter_ids()
        .filter(|id| *id != metrics.id)
        .filter_map(|id| {
            state
                .healthy_for(id, now)
                .filter(|healthy_for| *healthy_for >= STABILIZATION_TIME)?;
            let net = &replica.net;
            let member = members.membership().get_node(&id)?;
            let ids = ids.clone();
            Some(async move { Some((id, net.probe_from(id, member, ids).await?)) })
        });
    let (own_report, other_reports) = join(own_probe, join_all(probes)).await;
    let reports: BTreeMap<u64, BTreeSet<u64>> = other_reports
        .into_iter()
        .chain([own_report])
        .flatten()
        .collect();
    let reachable_by_node = reports
        .iter()
        .map(|(id, reached)| {
            let mutual = reached
                .iter()
                .filter(|member| reports.get(member).is_none_or(|report| report.contains(id)));
            (node_of(*id), mutual.copied().map(node_of).collect())
        })
        .collect();
    tracing::debug!(node = metrics.id, reachable = ?reachable_by_node, "collected node connectivity");
    state.connectivity = Some((replica.env.now(), reachable_by_node));
}

/// Returns whether the member's node is in the layout and has not been removed.
fn is_active_member(layout: &Layout, id: u64) -> bool {
    layout
        .nodes
        .get(&node_of(id))
        .is_some_and(|node| node.state != NodeState::Removed)
}

impl AutopilotState {
    /// Returns whether any active member has stopped sending heartbeats, or has been out of contact
    /// for at least `STABILIZATION_TIME`.
    fn has_unreachable_member(&self, layout: &Layout, now: MonoTime) -> bool {
        let lacks_heartbeats =
            |node: &Node| !matches!(node.state, NodeState::Up | NodeState::Removed);
        layout.nodes.values().any(lacks_heartbeats)
            || self.silent_since.keys().any(|id| {
                is_active_member(layout, *id)
                    && self.silent_for(*id, now) >= Some(STABILIZATION_TIME)
            })
    }

    /// Returns how long a member has been out of contact, or `None` if it is in contact.
    fn silent_for(&self, id: u64, now: MonoTime) -> Option<Duration> {
        self.silent_since
            .get(&id)
            .map(|since| now.0.saturating_sub(since.0))
    }

    /// Returns how long a member has been healthy, or `None` if it is unhealthy.
    fn healthy_for(&self, id: u64, now: MonoTime) -> Option<Duration> {
        self.healthy_since
            .get(&id)
            .map(|since| now.0.saturating_sub(since.0))
    }

    /// Updates the health of every member from openraft's metrics.
    fn observe<R: AsyncRuntime>(
        &mut self,
        replica: &LocalReplica<R>,
        metrics: &RaftMetrics<Types<R>>,
        now: MonoTime,
    ) {
        let contact_timeout = replica.options.election_max;
        let elapsed = now.0.saturating_sub(self.last_tick.0).min(TICK_GAP_MAX);
        self.last_tick = now;
        let last_index = metrics.last_log_index.unwrap_or(0);
        let clocks = replica.net.clocks.offsets(replica.net.own_clock(), now);
        self.clock_skewed = clocks
            .iter()
            .filter(|offset| offset.majority_agrees && offset.is_skewed())
            .map(|offset| offset.node)
            .collect();
        for (id, _) in metrics.membership_config.nodes() {
            let acked_at = metrics
                .heartbeat
                .as_ref()
                .and_then(|acks| acks.get(id).copied().flatten());
            let matched = metrics
                .replication
                .as_ref()
                .and_then(|logs| logs.get(id).copied().flatten());
            let in_contact = acked_at.is_some_and(|instant| instant.elapsed() <= contact_timeout);
            if *id == metrics.id || in_contact {
                self.silent_since.remove(id);
            } else {
                self.silent_since.entry(*id).or_insert(now);
            }
            let matched = matched.map(|matched| matched.index);
            let made_progress = self
                .lagging
                .get(id)
                .is_none_or(|(previous, _)| *previous != matched);
            if *id == metrics.id || matched >= Some(last_index) {
                self.lagging.remove(id);
            } else if made_progress
                || !in_contact
                || replica
                    .net
                    .match_indexes
                    .is_receiving_snapshot(*id, now, STALL_TIMEOUT)
            {
                self.lagging.insert(*id, (matched, now));
            }
            let caught_up = matched.is_some_and(|matched| matched + LAG_ENTRIES_MAX >= last_index);
            if *id == metrics.id || (in_contact && caught_up && !self.is_stalled(*id, now)) {
                self.healthy_since.entry(*id).or_insert(now);
                self.unhealthy_for.remove(id);
            } else {
                self.healthy_since.remove(id);
                self.unhealthy_for
                    .entry(*id)
                    .and_modify(|duration| *duration += elapsed)
                    .or_default();
            }
            // A member that is receiving a snapshot is not declared dead, however long the transfer
            // takes.
            if replica
                .net
                .match_indexes
                .is_receiving_snapshot(*id, now, STALL_TIMEOUT)
            {
                self.unhealthy_for.remove(id);
            }
        }
    }

    /// Returns whether a member is in contact and behind, but its match index is not advancing.
    fn is_stalled(&self, id: u64, now: MonoTime) -> bool {
        self.lagging
            .get(&id)
            .is_some_and(|(_, since)| now.0.saturating_sub(since.0) >= STALL_TIMEOUT)
    }

    /// Returns the status of each of the other members.
    fn member_statuses<R: AsyncRuntime>(
        &self,
        replica: &LocalReplica<R>,
        metrics: &RaftMetrics<Types<R>>,
        now: MonoTime,
    ) -> Vec<MemberStatus> {
        let replication_state = |id: u64| {
            if replica.net.match_indexes.next_replica_id(id) > id {
                ReplicationState::RolledBack
            } else if self.is_stalled(id, now) {
                ReplicationState::Stalled
            } else {
                ReplicationState::Normal
            }
        };
        let others = metrics
            .membership_config
            .nodes()
            .map(|(id, _)| *id)
            .filter(|id| *id != metrics.id);
        others
            .map(|id| MemberStatus {
                node: node_of(id),
                replication: replication_state(id),
            })
            .collect()
    }

    fn health(&self, id: u64, now: MonoTime, grace: Duration) -> Health {
        if self.healthy_for(id, now) >= Some(STABILIZATION_TIME) {
            Health::Healthy
        } else if self
            .unhealthy_for
            .get(&id)
            .is_none_or(|duration| *duration < grace)
        {
            Health::Suspect
        } else {
            Health::Dead
        }
    }
}

/// Plans the removal of a rolled-back replica, if there is one. Its node stays in the layout, so
/// the next tick adds it again under its new replica ID.
fn plan_rollback_removal<R: AsyncRuntime>(
    replica: &LocalReplica<R>,
    metrics: &RaftMetrics<Types<R>>,
) -> Option<MembershipChange> {
    let membership = metrics.membership_config.membership();
    let [voters] = membership.get_joint_config().as_slice() else {
        return None;
    };
    let is_rolled_back = |id: &u64| replica.net.match_indexes.next_replica_id(*id) > *id;
    let rolled_back = membership.nodes().map(|(id, _)| *id).find(is_rolled_back)?;
    tracing::warn!(
        node = replica.net.name_of(rolled_back),
        code = %ErrorCode::RollbackDetected,
        "Raft log rollback detected on a member: it is missing entries that it acknowledged, probably because it was \
         restored from a snapshot or has replaced a corrupt replica; the leader will remove it and add it again \
         automatically"
    );
    Some(MembershipChange::RemoveRolledBack(
        rolled_back,
        voters
            .iter()
            .copied()
            .filter(|id| *id != rolled_back)
            .collect(),
    ))
}

/// Returns the next membership change that brings the Raft group closer to the layout.
fn plan_change<R: AsyncRuntime>(
    metrics: &RaftMetrics<Types<R>>,
    layout: &Layout,
    policy: &Policy,
    state: &AutopilotState,
    now: MonoTime,
    grace: Duration,
) -> Option<MembershipChange> {
    let membership = metrics.membership_config.membership();
    if let [_, .., last] = membership.get_joint_config().as_slice() {
        pacsvault_model::sometimes!("recovery: interrupted joint configuration completed");
        return Some(MembershipChange::FinishJoint(last.clone()));
    }
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    // A node that a rewind has excluded is blocked, and must not receive the catalog.
    let is_active = |node: &&Node| {
        node.state != NodeState::Removed && !policy.is_blocked(&format!("node/{}", node.name))
    };
    let members: BTreeMap<NodeId, u64> = membership
        .nodes()
        .map(|(id, _)| (node_of(*id), *id))
        .collect();
    if let Some(node) = layout
        .nodes
        .values()
        .filter(is_active)
        .find(|node| !members.contains_key(&node.id))
    {
        return Some(MembershipChange::AddLearner(
            node.id.0,
            member_from_node(node),
        ));
    }
    let is_removed = |id: &u64| {
        layout
            .nodes
            .get(&node_of(*id))
            .is_some_and(|node| node.state == NodeState::Removed)
    };
    if let Some(id) = membership.non_write_voter_ids().find(is_removed) {
        pacsvault_model::sometimes!("recovery: removed node dropped from the Raft group");
        return Some(MembershipChange::RemoveLearner(id));
    }
    let to_candidate = |id: &u64| {
        let node = layout.nodes.get(&node_of(*id))?;
        Some(Candidate {
            node: node.id,
            site: node.site.clone(),
            eligible: node.roles.voter && node.state != NodeState::Removed,
            draining: node.draining,
            health: state.health(*id, now, grace),
            voter: voters.contains(id),
            leader: *id == metrics.id,
        })
    };
    let candidates: Vec<Candidate> = membership
        .nodes()
        .filter_map(|(id, _)| to_candidate(id))
        .collect();
    // If a voter is not in the layout yet, the cluster is still being initialized.
    if candidates
        .iter()
        .filter(|candidate| candidate.voter)
        .count()
        != voters.len()
    {
        return None;
    }
    let desired_voters = plan(&candidates)?;
    // A sole voter's clock defines cluster time, so it must not be skewed.
    if desired_voters.len() == 1
        && desired_voters
            .iter()
            .any(|id| state.clock_skewed.contains(id))
    {
        return None;
    }
    // Do not demote a voter just to make the count odd while a learner that will make it odd is
    // catching up.
    let is_stable = |candidate: &Candidate| {
        candidate.eligible && !candidate.draining && candidate.health == Health::Healthy
    };
    let is_voter = |id: &NodeId| members.get(id).is_some_and(|id| voters.contains(id));
    let only_restores_odd_count = desired_voters.iter().all(is_voter)
        && candidates
            .iter()
            .filter(|candidate| candidate.voter)
            .all(is_stable);
    let is_catching_up = |candidate: &Candidate| {
        !candidate.voter
            && candidate.eligible
            && !candidate.draining
            && candidate.health == Health::Suspect
    };
    if only_restores_odd_count && candidates.iter().any(is_catching_up) {
        return None;
    }
    record_coverage(&candidates, &desired_voters);
    Some(MembershipChange::SetVoters(
        desired_voters
            .iter()
            .filter_map(|node| members.get(node).copied())
            .collect(),
    ))
}

/// Records the reasons for a voter change as simulator coverage.
fn record_coverage(candidates: &[Candidate], desired_voters: &BTreeSet<NodeId>) {
    let is_demoted =
        |candidate: &&Candidate| candidate.voter && !desired_voters.contains(&candidate.node);
    if candidates
        .iter()
        .any(|candidate| !candidate.voter && desired_voters.contains(&candidate.node))
    {
        pacsvault_model::sometimes!("recovery: learner promoted");
    }
    if candidates
        .iter()
        .filter(is_demoted)
        .any(|candidate| candidate.health == Health::Dead)
    {
        pacsvault_model::sometimes!("recovery: dead voter replaced");
    }
    if candidates
        .iter()
        .filter(is_demoted)
        .any(|candidate| candidate.draining)
    {
        pacsvault_model::sometimes!("recovery: draining voter demoted");
    }
}

fn member_from_node(node: &Node) -> Member {
    Member {
        address: node.address.clone(),
        name: Some(node.name.clone()),
        site: Some(node.site.clone()),
        incarnation: node.incarnation,
    }
}

/// Returns whether a majority of `voters` responds now.
///
/// The voters were chosen from earlier health observations. If a majority of them has since become
/// unreachable, the change would block the cluster until that majority returns.
async fn majority_responds<R: AsyncRuntime>(
    replica: &LocalReplica<R>,
    metrics: &RaftMetrics<Types<R>>,
    voters: &BTreeSet<u64>,
) -> bool {
    let ids = voters.iter().copied();
    let responding = replica
        .net
        .probe_members(
            &metrics.membership_config,
            ids,
            replica.options.election_max,
        )
        .await;
    // The node of a rolled-back replica responds, but the replica does not vote.
    let voting_count = responding
        .iter()
        .filter(|id| replica.net.match_indexes.next_replica_id(**id) == **id)
        .count();
    voting_count * 2 > voters.len()
}

/// Proposes `change`. It takes effect only if the membership is still the one in `metrics`.
async fn apply_change<R: AsyncRuntime>(
    replica: &LocalReplica<R>,
    metrics: &RaftMetrics<Types<R>>,
    change: MembershipChange,
) -> Result<(), String> {
    let membership = metrics.membership_config.membership();
    let (members, retain) = match change {
        MembershipChange::RemoveRolledBack(id, _)
            if membership
                .get_joint_config()
                .iter()
                .all(|voters| !voters.contains(&id)) =>
        {
            (ChangeMembers::RemoveNodes(BTreeSet::from([id])), false)
        }
        MembershipChange::RemoveRolledBack(_, voters) => {
            (ChangeMembers::ReplaceAllVoters(voters), false)
        }
        MembershipChange::FinishJoint(voters) | MembershipChange::SetVoters(voters) => {
            (ChangeMembers::ReplaceAllVoters(voters), true)
        }
        // `AddNodes` leaves an existing member unchanged.
        MembershipChange::AddLearner(id, member) => (
            ChangeMembers::AddNodes(BTreeMap::from([(id, member)])),
            true,
        ),
        MembershipChange::RemoveLearner(id) => {
            (ChangeMembers::RemoveNodes(BTreeSet::from([id])), false)
        }
    };
    let precondition = Precondition::LastMembershipLogId {
        last_membership_log_id: *metrics.membership_config.log_id(),
    };
    let result = replica
        .raft
        .change_membership_if(members, retain, [precondition])
        .await;
    result.map(drop).map_err(|error| error.to_string())
}

/// The result of a digest comparison for this replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DigestCheck {
    /// No divergence was found.
    Passed,
    /// A majority of the voters has a different digest, and this replica has been stopped.
    Diverged,
}

/// Compares the voters' catalog digests with the local digest.
///
/// If a majority agrees, the leader proposes `Command::CompareDigest`, which stops every replica
/// that differs. If a majority differs, this replica stops. Otherwise the result is inconclusive,
/// and the comparison is repeated later.
async fn compare_digests<R: AsyncRuntime>(
    replica: &LocalReplica<R>,
    metrics: &RaftMetrics<Types<R>>,
    state: &mut AutopilotState,
    now: MonoTime,
) -> DigestCheck {
    let published = replica.state.published();
    let compared_at = state.last_comparison_at;
    let compared_index = state.last_compared_index;
    // The `CompareDigest` entry itself advances the digest, so it does not count as a new entry.
    let has_new_entries = published.digest_index.0 > compared_index.0 + 1;
    if !has_new_entries || now.0.saturating_sub(compared_at.0) < replica.options.compare_every {
        return DigestCheck::Passed;
    }
    let membership = metrics.membership_config.membership();
    // A joint configuration has two majorities. Wait until the change completes.
    let [voters] = membership.get_joint_config().as_slice() else {
        return DigestCheck::Passed;
    };
    state.last_comparison_at = now;
    let others = voters.iter().filter(|id| **id != metrics.id);
    let requests = others.filter_map(|id| {
        membership
            .get_node(id)
            .map(|member| compare_with_voter(replica, *id, member))
    });
    let results: Vec<(LogIndex, bool)> = join_all(requests).await.into_iter().flatten().collect();
    let majority = voters.len() / 2 + 1;
    if results
        .iter()
        .filter(|(_, digest_matches)| !digest_matches)
        .count()
        >= majority
    {
        replica
            .stop_diverged(
                "the catalog of this replica has diverged: its digest differs from that of a \
                 majority of voters at the same log index",
            )
            .await;
        return DigestCheck::Diverged;
    }
    let local_index = voters
        .contains(&metrics.id)
        .then(|| replica.state.published().digest_index);
    let agreeing = results
        .into_iter()
        .filter_map(|(index, digest_matches)| digest_matches.then_some(index))
        .chain(local_index);
    let Some(index) = majority_index(majority, agreeing.collect()) else {
        return DigestCheck::Passed;
    };
    let Some((index, digest)) = stored_digest(replica, index)
        .await
        .filter(|(index, _)| *index > compared_index)
    else {
        return DigestCheck::Passed;
    };
    if let Err(error) = replica
        .propose_own(Command::CompareDigest { index, digest })
        .await
    {
        tracing::debug!(error = %error, "cannot propose a catalog digest comparison");
    }
    state.last_compared_index = replica.state.published().digest_index;
    DigestCheck::Passed
}

/// Returns the highest index at which `majority` voters agree with this replica. The digest is a
/// rolling hash, so agreement at one index implies agreement at all earlier ones.
fn majority_index(majority: usize, mut agreeing: Vec<LogIndex>) -> Option<LogIndex> {
    agreeing.sort_unstable_by(|left, right| right.cmp(left));
    agreeing.get(majority.checked_sub(1)?).copied()
}

/// Returns the applied index of voter `id`, and whether its digest matches the local digest at that
/// index. Returns `None` if either digest is unavailable.
async fn compare_with_voter<R: AsyncRuntime>(
    replica: &LocalReplica<R>,
    id: u64,
    member: &Member,
) -> Option<(LogIndex, bool)> {
    let status = replica
        .forward(id, member, GetStatus, STATUS_DEADLINE)
        .await
        .ok()?;
    let NodeStatus {
        node,
        applied,
        state_digest,
        ..
    } = *status;
    if node != Some(node_of(id)) {
        return None;
    }
    let deadline = MonoTime(replica.env.now().0 + STATUS_DEADLINE);
    replica.applied_at_least(applied, deadline).await.ok()?;
    let (_, local_digest) = stored_digest(replica, applied).await?;
    if local_digest != state_digest {
        tracing::error!(
            node = replica.net.name_of(id),
            index = applied.0,
            local_digest = %local_digest,
            peer_digest = %state_digest,
            "catalog digest of a voter differs from the local digest"
        );
    }
    Some((applied, local_digest == state_digest))
}

async fn stored_digest<R: AsyncRuntime>(
    replica: &LocalReplica<R>,
    up_to: LogIndex,
) -> Option<(LogIndex, Digest)> {
    let view = replica.state.view();
    match blocking(replica.env.as_ref(), move || {
        digest_at(view.as_ref(), up_to)
    })
    .await?
    {
        Ok(found) => found,
        Err(error) => {
            tracing::warn!(%error, "cannot read the stored catalog digests");
            None
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::Arc;

    use crate::TokioRuntime;
    use bytes::Bytes;
    use pacsvault_model::ids::{ClusterId, Incarnation};
    use pacsvault_ports::{
        BoxFuture,
        peer::{Peer, Reply, Request, RequestError, Target},
    };
    use pacsvault_runtime::TokioEnv;
    use pacsvault_simdisk::kv::SimKvMedia;

    use super::*;
    use crate::{
        Options,
        messages::{ResponseBody, ResponseEnvelope},
        rows::{LogIdRow, encode_row},
        start_with_log_env,
        types::{Membership, StoredMembership, log_id},
    };

    /// A peer that responds to every request as a replica that has no match index for the caller.
    pub(crate) struct ResponsivePeer;

    impl Peer for ResponsivePeer {
        fn call(
            &self,
            _: &Target,
            _: Request,
            _: Duration,
        ) -> BoxFuture<'static, Result<Reply, RequestError>> {
            let response = ResponseEnvelope {
                body: Some(ResponseBody::Matched(LogIdRow::default())),
                ..ResponseEnvelope::default()
            };
            Box::pin(std::future::ready(Ok(Reply::Raft(Bytes::from(
                encode_row(&response),
            )))))
        }
    }

    /// Starts a replica of node 1 that is not a member of any cluster.
    pub(crate) async fn start_test_replica(peer: Arc<dyn Peer>) -> Arc<LocalReplica<TokioRuntime>> {
        let name = "node-1".parse().expect("a name");
        let site = "site-1".parse().expect("a name");
        let mut options = Options::new(
            NodeId(1),
            ClusterId([0; 16]),
            Incarnation([1; 16]),
            name,
            site,
            "node-1",
        );
        options.autopilot = false;
        let log = SimKvMedia::new().open();
        let state = SimKvMedia::new().open();
        let env = TokioEnv::current();
        let replica = start_with_log_env(options, env.clone(), env, peer, log, state).await;
        replica.expect("the replica starts").inner
    }

    /// Returns a replica of node 1, and metrics in which it leads three voters without any
    /// responding follower.
    async fn leader_with_silent_followers() -> (
        Arc<LocalReplica<TokioRuntime>>,
        RaftMetrics<Types<TokioRuntime>>,
    ) {
        let replica = start_test_replica(Arc::new(ResponsivePeer)).await;
        let nodes: BTreeMap<u64, Member> = (1..=3).map(|id| (id, Member::default())).collect();
        let membership = Membership::new(vec![BTreeSet::from([1, 2, 3])], nodes)
            .expect("every voter is a member");
        let mut metrics = replica.metrics();
        metrics.membership_config = Arc::new(StoredMembership::new(Some(log_id(1, 5)), membership));
        (replica, metrics)
    }

    fn at(seconds: u64) -> MonoTime {
        MonoTime(Duration::from_secs(seconds))
    }

    #[tokio::test]
    async fn member_receiving_snapshot_is_not_dead() {
        let (replica, metrics) = leader_with_silent_followers().await;
        let mut state = AutopilotState::default();
        let grace = Duration::from_secs(1);
        replica
            .net
            .match_indexes
            .record_snapshot_progress(3, at(3_600));
        for now in [at(3_600), at(3_601)] {
            state.observe(&replica, &metrics, now);
        }
        let health = |id| state.health(id, at(3_601), grace);
        assert_eq!((health(2), health(3)), (Health::Dead, Health::Suspect));
    }

    #[tokio::test]
    async fn rolled_back_member_that_recovers_its_log_is_not_removed() {
        let (replica, metrics) = leader_with_silent_followers().await;
        replica.net.match_indexes.record_rollback(3 | 1 << 52);
        assert_eq!(
            plan_rollback_removal(&replica, &metrics),
            Some(MembershipChange::RemoveRolledBack(
                3,
                BTreeSet::from([1, 2])
            ))
        );
        replica
            .net
            .handshake(3, &Member::default(), Duration::from_secs(1))
            .await
            .expect("the handshake succeeds");
        assert_eq!(
            plan_rollback_removal(&replica, &metrics),
            None,
            "the current disk was restored"
        );
    }

    #[tokio::test]
    async fn leader_suspension_does_not_mark_voters_dead() {
        let (replica, metrics) = leader_with_silent_followers().await;
        let mut state = AutopilotState::default();
        let grace = Duration::from_secs(300);
        for now in [at(1), at(2), at(36_000)] {
            state.observe(&replica, &metrics, now);
        }
        assert_eq!(state.health(2, at(36_000), grace), Health::Suspect);
        for seconds in 1..=300 {
            state.observe(&replica, &metrics, at(36_000 + seconds));
        }
        assert_eq!(state.health(2, at(36_300), grace), Health::Dead);
    }

    #[test]
    fn pending_joint_configuration_is_completed_first() {
        let metrics_with = |joint: Vec<BTreeSet<u64>>| {
            let nodes: BTreeMap<u64, Member> = (1..=4).map(|id| (id, Member::default())).collect();
            let membership = Membership::new(joint, nodes).expect("every voter is a member");
            let mut metrics = RaftMetrics::<Types<TokioRuntime>>::new_initial(1);
            metrics.membership_config =
                Arc::new(StoredMembership::new(Some(log_id(1, 5)), membership));
            metrics
        };
        let empty_layout = Layout {
            cluster: pacsvault_model::ids::ClusterId([0; 16]),
            version: pacsvault_model::ids::LayoutVersion(1),
            cluster_version: 1,
            key_generation: 0,
            nodes: BTreeMap::new(),
            volumes: BTreeMap::new(),
            profiles: BTreeMap::new(),
            default_profile: "standard".parse().expect("a name"),
        };
        let plan_for = |metrics| {
            plan_change(
                &metrics,
                &empty_layout,
                &Policy::fallback(),
                &AutopilotState::default(),
                MonoTime::default(),
                Duration::ZERO,
            )
        };
        let old = BTreeSet::from([1, 2, 3]);
        let new = BTreeSet::from([1, 2, 4]);
        assert_eq!(
            plan_for(metrics_with(vec![old.clone(), new.clone()])),
            Some(MembershipChange::FinishJoint(new))
        );
        assert_eq!(plan_for(metrics_with(vec![old])), None);
    }

    #[test]
    fn majority_index_is_highest_index_applied_by_a_majority() {
        let index_for = |majority, agreeing: &[u64]| {
            majority_index(majority, agreeing.iter().copied().map(LogIndex).collect())
        };
        assert_eq!(index_for(1, &[7]), Some(LogIndex(7)), "a sole voter");
        assert_eq!(index_for(2, &[9, 7, 8]), Some(LogIndex(8)));
        assert_eq!(index_for(2, &[9]), None);
        assert_eq!(index_for(3, &[3, 9, 7, 8]), Some(LogIndex(7)));
    }
}
