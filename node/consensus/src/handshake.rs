//! The startup handshake: before a replica participates, it checks its log against the other
//! members' records of it.
//!
//! The replica may have been rolled back ([`crate::identity`]). Without the handshake, two replicas
//! that were rolled back together could elect each other, and a rolled-back replica could give a
//! stale leader the majority that it lacks. A replica whose log dates from when it was the sole
//! voter would elect itself.
//!
//! # Invariants
//!
//! - A replica does not accept entries, vote or campaign until every other member has responded or
//!   a timeout has passed: [`WAIT_ELECTION_TIMEOUTS`], or [`SOLE_VOTER_WAIT_ELECTION_TIMEOUTS`] for
//!   a sole voter. The timeout lets a majority start without the other members, and lets the first
//!   of two nodes start after the second is permanently lost. While any member is down, startup
//!   therefore takes about two seconds longer.
//! - A sole voter also queries nodes that its log does not list as members. Its log contains every
//!   entry that it committed, so if another node has applied more, this log is out of date and
//!   there may be other voters.
//! - A replica that finds neither a leader nor enough voters to elect one keeps retrying. Raising
//!   its term would only depose the unreachable leader once contact resumes. The voters may have
//!   changed since its last log entry, so it does not wait for them if another node reports a
//!   leader, or if a candidate has a later set of voters of which a majority has responded. In the
//!   second case, it first repeats the handshake with the members that the candidate lists. A leader
//!   that has lost its quorum does not campaign, so its heartbeats make it a candidate in this sense.
//! - If no peer can confirm that this replica's log is current, it may have been rolled back
//!   without detection. It must then not lead in a term that it may already have used: it would
//!   assign the same (term, index) to different entries and break Raft's Log Matching property. So
//!   it first raises its term by a random amount ([`begin_new_term`]). This applies to a sole
//!   voter, and to a replica that cannot reach every member while no node reports a leader, because
//!   a majority may have been rolled back together.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::future::{join, join_all};
use openraft::{AsyncRuntime, ServerState, raft::VoteRequest};
use pacsvault_model::layout::NodeState;
use pacsvault_ports::peer::{GetStatus, Target};

use crate::{
    local_replica::LocalReplica,
    messages::{MembershipRequest, RequestBody, ResponseBody},
    rows::membership_from_row,
    types::{StoredMembership, Vote, node_of},
};

/// How long the other members have to respond, in maximum election timeouts.
const WAIT_ELECTION_TIMEOUTS: u32 = 2;
/// The same timeout for a sole voter. By default it is half of [`crate::Options::deadline`], so the
/// replica becomes the leader before its first requests expire.
const SOLE_VOTER_WAIT_ELECTION_TIMEOUTS: u32 = 5;
/// An ID that no replica has.
const UNUSED_REPLICA_ID: u64 = 0;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Performs the handshake and then lets this replica participate. Returns without doing so if a
/// rollback is detected.
pub(crate) async fn run<R: AsyncRuntime>(replica: Arc<LocalReplica<R>>) {
    let membership = replica
        .raft
        .with_raft_state(|state| state.membership_state.effective().clone())
        .await;
    let Ok(membership) = membership else { return };
    let is_sole_voter = membership
        .voter_ids()
        .eq([replica.net.identity.replica_id()]);
    let election_timeouts = if is_sole_voter {
        SOLE_VOTER_WAIT_ELECTION_TIMEOUTS
    } else {
        WAIT_ELECTION_TIMEOUTS
    };
    let deadline = replica.env.now().0 + replica.options.election_max * election_timeouts;
    let others = if is_sole_voter {
        other_nodes(&replica)
    } else {
        Vec::new()
    };
    loop {
        let (responders, all_nodes_responded) = join(
            contact_members(&replica, &membership),
            check_applied_indexes(&replica, &others),
        )
        .await;
        if replica.ensure_running().is_err() {
            return;
        }
        let all_members_responded = all_responded(&replica, &membership, &responders);
        let wait_is_over =
            all_members_responded && all_nodes_responded || replica.env.now().0 >= deadline;
        let log_is_confirmed = async || {
            !is_sole_voter
                && (all_members_responded || any_node_reports_leader(&replica, &membership).await)
        };
        let has_quorum = async || {
            is_sole_voter
                || forms_quorum(&replica, &membership, &responders)
                || forms_later_quorum(&replica, &membership).await
        };
        if wait_is_over
            && (log_is_confirmed().await || has_quorum().await && begin_new_term(&replica).await)
        {
            if is_sole_voter && !all_nodes_responded {
                tracing::warn!(
                    "some nodes did not respond; becoming the leader because the Raft log lists \
                     this node as the only voter"
                );
            }
            replica.net.handshake_complete.store(true, Ordering::SeqCst);
            replica.raft.runtime_config().elect(true);
            return;
        }
        replica.env.sleep(RETRY_INTERVAL).await;
    }
}

/// Raises the term by a random amount, because no reachable peer can report which terms this
/// replica has used.
///
/// Returns `true` once the new term is durable. Also returns `true` if this replica is already the
/// leader, which happens only in a new cluster that has no entries to lose.
async fn begin_new_term<R: AsyncRuntime>(replica: &LocalReplica<R>) -> bool {
    let log = &replica.net.log;
    let term = log.vote().map_or(0, |vote| vote.leader_id.term)
        + 1
        + (replica.env.random() & u64::from(u32::MAX));
    let request = VoteRequest::new(Vote::new(term, UNUSED_REPLICA_ID), log.last());
    let granted = replica
        .raft
        .vote(request)
        .await
        .is_ok_and(|response| response.vote_granted);
    granted || replica.metrics().state == ServerState::Leader
}

/// Performs the handshake with every other member. Returns the IDs of the members whose handshake
/// succeeded.
async fn contact_members<R: AsyncRuntime>(
    replica: &LocalReplica<R>,
    membership: &StoredMembership,
) -> BTreeSet<u64> {
    // Filter by node, because the membership may list this node's earlier, rolled-back replica.
    let others = membership
        .nodes()
        .filter(|(id, _)| node_of(**id) != replica.options.node);
    let handshakes = others.map(|(id, member)| async move {
        replica
            .net
            .handshake(*id, member, replica.options.election_max)
            .await
            .is_ok()
            .then_some(*id)
    });
    join_all(handshakes).await.into_iter().flatten().collect()
}

/// Returns whether this replica and the `responders` form a quorum. The leader that they elect need
/// not be one of them.
fn forms_quorum<R: AsyncRuntime>(
    replica: &LocalReplica<R>,
    membership: &StoredMembership,
    responders: &BTreeSet<u64>,
) -> bool {
    let own_id = replica.net.identity.replica_id();
    membership
        .membership()
        .get_joint_config()
        .iter()
        .all(|voters| {
            let reachable = voters
                .iter()
                .filter(|id| **id == own_id || responders.contains(id))
                .count();
            reachable * 2 > voters.len()
        })
}

/// Returns whether the `responders` include every other member.
fn all_responded<R: AsyncRuntime>(
    replica: &LocalReplica<R>,
    membership: &StoredMembership,
    responders: &BTreeSet<u64>,
) -> bool {
    membership
        .nodes()
        .all(|(id, _)| node_of(*id) == replica.options.node || responders.contains(id))
}

/// Returns whether a candidate has a later membership than `known` in which this replica reaches a
/// quorum. This replica may have missed a membership change, and the remaining voters may be unable
/// to elect a leader without it.
///
/// A member that `known` does not list could have the only evidence of a rollback, so the later
/// members have the usual time to respond.
async fn forms_later_quorum<R: AsyncRuntime>(
    replica: &LocalReplica<R>,
    known: &StoredMembership,
) -> bool {
    let membership = fetch_candidate_membership(replica).await;
    let Some(later) = membership.filter(|membership| membership.log_id() > known.log_id()) else {
        return false;
    };
    let deadline = replica.env.now().0 + replica.options.election_max * WAIT_ELECTION_TIMEOUTS;
    loop {
        let responders = contact_members(replica, &later).await;
        if replica.ensure_running().is_err() {
            return false;
        }
        if all_responded(replica, &later, &responders) || replica.env.now().0 >= deadline {
            return forms_quorum(replica, &later, &responders);
        }
        replica.env.sleep(RETRY_INTERVAL).await;
    }
}

/// Fetches the membership of the last candidate that has contacted this replica since the
/// previous call. Returns `None` if there is no such candidate or if it does not respond.
async fn fetch_candidate_membership<R: AsyncRuntime>(
    replica: &LocalReplica<R>,
) -> Option<StoredMembership> {
    let (id, member) = replica.net.waiting_candidate.lock().take()?;
    let request = RequestBody::Membership(MembershipRequest {});
    let deadline = replica.options.election_max;
    let response = replica.net.send(id, &member, request, deadline).await;
    let Ok(ResponseBody::Membership(row)) = response else {
        return None;
    };
    membership_from_row(row).ok()
}

/// Returns whether any other node reports a leader. This includes nodes outside the membership,
/// because all members in this replica's log may be unreachable while newer ones are running.
async fn any_node_reports_leader<R: AsyncRuntime>(
    replica: &LocalReplica<R>,
    membership: &StoredMembership,
) -> bool {
    let own_id = replica.net.identity.replica_id();
    let members = membership
        .nodes()
        .filter(|(id, _)| **id != own_id)
        .map(|(id, member)| replica.net.target(*id, member));
    let others: BTreeSet<Target> = members.chain(other_nodes(replica)).collect();
    let requests = others.iter().map(|other| {
        replica
            .net
            .call(other, GetStatus, replica.options.election_max)
    });
    join_all(requests)
        .await
        .iter()
        .any(|response| matches!(response, Ok(status) if status.leader.is_some()))
}

/// Queries the applied index of `others`, and marks this replica as rolled back if any of these
/// indexes is beyond the end of this replica's log. Returns `true` if all of `others` responded.
async fn check_applied_indexes<R: AsyncRuntime>(
    replica: &LocalReplica<R>,
    others: &[Target],
) -> bool {
    let requests = others.iter().map(|other| {
        replica
            .net
            .call(other, GetStatus, replica.options.election_max)
    });
    let term = replica.net.log.last().map_or(0, |last| last.leader_id.term);
    let applied = join_all(requests)
        .await
        .into_iter()
        .map(|response| match response {
            Ok(status) if status.cluster == replica.options.cluster && status.node.is_some() => {
                // Ignore a node whose log ends in an older term: its log was abandoned when an
                // operator made this replica the sole member (see the `rescue` module).
                Some(if status.last_term.0 < term {
                    0
                } else {
                    status.applied.0
                })
            }
            _ => None,
        });
    let applied: Vec<Option<u64>> = applied.collect();
    let max_applied = applied.iter().flatten().copied().max().unwrap_or(0);
    if max_applied > replica.net.log.last_index() {
        drop(replica.net.retire(max_applied, 0).await);
    }
    applied.iter().all(Option::is_some)
}

/// Returns the addresses of other nodes, from the layout and from the configured seeds. It omits
/// blocked nodes, which may still have a log that a rewind has abandoned.
fn other_nodes<R: AsyncRuntime>(replica: &LocalReplica<R>) -> Vec<Target> {
    let published = replica.state.published();
    let nodes = published
        .layout
        .iter()
        .flat_map(|layout| layout.nodes.values());
    let (blocked, trusted): (Vec<_>, Vec<_>) = nodes
        .filter(|node| node.state != NodeState::Removed && node.id != replica.options.node)
        .partition(|node| published.policy.is_blocked(&format!("node/{}", node.name)));
    let layout_targets = trusted.into_iter().map(|node| Target {
        address: node.address.clone(),
        name: Some(node.name.clone()),
    });
    let targets = replica
        .options
        .seeds
        .iter()
        .filter(|seed| blocked.iter().all(|node| node.address != seed.address))
        .cloned()
        .chain(layout_targets)
        .filter(|target| target.address != replica.options.address);
    targets
        .map(|target| (target.address.clone(), target))
        .collect::<BTreeMap<_, _>>()
        .into_values()
        .collect()
}
