//! What a replica does first when it has started: it asks the other members what they know of it.
//!
//! It may have been set back ([`crate::identity`]). Two that were set back together would elect each other, one of them could give a
//! leader of long ago the majority that it lacks, and one whose log is of a time when it was the only voter needs nobody.
//!
//! **Invariants.** A replica neither follows, votes nor stands for election before every other member has answered, or had time to:
//! [`PATIENCE_ELECTIONS`], or [`ALONE_ELECTIONS`] for the only voter. After that it takes part all the same: a majority must be able to
//! start without the rest, and so must the first of two nodes when the second is gone for good. So while a member is away, a replica
//! that starts takes part about two seconds later.
//!
//! The only voter also asks those whom its log does not know as members. Everything that it ever committed is in its log, so if
//! another node has applied more, others vote by now.
//!
//! A replica that hears neither of a leader nor enough voters to elect one goes on asking: a new term of its own would only depose the
//! leader whom it cannot hear, once it does. Who are the voters may have changed since its log ends, so it does not wait for them when
//! a member hears a leader.
//!
//! Who starts with nobody who knows better never leads in a term in which it may have led before it was set back ([`begin_new_term`]):
//! else it would give ids to entries that others know as those of entries which it has lost. That is the only voter, and whoever
//! misses a member while nobody hears a leader: a majority may have been set back together.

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
    local_replica::Inner,
    types::{StoredMembership, Vote, node_of},
};

/// How long the others have to answer, in longest election timeouts.
const PATIENCE_ELECTIONS: u32 = 2;
/// The same for the only voter: half of [`crate::Options::deadline`], so that the first requests find it leading.
const ALONE_ELECTIONS: u32 = 5;
/// No replica has this id.
const NOBODY: u64 = 0;
/// Between two rounds.
const AGAIN: Duration = Duration::from_millis(100);

/// Lets this replica take part when it may; never if it was found to have been set back.
pub(crate) async fn greet_all<R: AsyncRuntime>(inner: Arc<Inner<R>>) {
    let membership = inner.raft.with_raft_state(|state| state.membership_state.effective().clone()).await;
    let Ok(membership) = membership else { return };
    let alone = membership.voter_ids().eq([inner.net.identity.replica()]);
    let patience = if alone { ALONE_ELECTIONS } else { PATIENCE_ELECTIONS };
    let over = inner.env.now().0 + inner.options.election_max * patience;
    let others = if alone { others(&inner) } else { Vec::new() };
    loop {
        let (heard, answered) = join(greet(&inner, &membership), ask(&inner, &others)).await;
        if inner.running().is_err() {
            return;
        }
        let greeted = membership.nodes().all(|(id, _)| node_of(*id) == inner.options.node || heard.contains(id));
        let waited = greeted && answered || inner.env.now().0 >= over;
        let known = async || !alone && (greeted || someone_leads(&inner, &membership).await);
        let elects = alone || could_elect(&inner, &membership, &heard);
        if waited && (known().await || elects && begin_new_term(&inner).await) {
            if alone && !answered {
                tracing::warn!(
                    "some nodes did not respond; becoming the leader because the Raft log lists this node as the only \
                     voter"
                );
            }
            inner.net.greeted_all.store(true, Ordering::SeqCst);
            inner.raft.runtime_config().elect(true);
            return;
        }
        inner.env.sleep(AGAIN).await;
    }
}

/// Raises the term by a random number. Nobody who answers would tell that a term was used.
///
/// True when that is durable, and of one that leads already: a new cluster, which has lost nothing.
async fn begin_new_term<R: AsyncRuntime>(inner: &Inner<R>) -> bool {
    let log = &inner.net.log;
    let term = log.vote().map_or(0, |vote| vote.leader_id.term) + 1 + (inner.env.random() & u64::from(u32::MAX));
    let request = VoteRequest::new(Vote::new(term, NOBODY), log.last());
    let granted = inner.raft.vote(request).await.is_ok_and(|response| response.vote_granted);
    granted || inner.metrics().state == ServerState::Leader
}

/// Asks all other members what they know of this replica; answers which have told.
async fn greet<R: AsyncRuntime>(inner: &Inner<R>, membership: &StoredMembership) -> BTreeSet<u64> {
    // Among them may be what this node was before it was set back.
    let others = membership.nodes().filter(|(id, _)| node_of(**id) != inner.options.node);
    let greeted = others.map(|(id, member)| async move {
        inner.net.greet(*id, member, inner.options.election_max).await.is_ok().then_some(*id)
    });
    join_all(greeted).await.into_iter().flatten().collect()
}

/// Whether this replica and those that it has `heard` are enough to elect a leader, who may be none of them.
fn could_elect<R: AsyncRuntime>(inner: &Inner<R>, membership: &StoredMembership, heard: &BTreeSet<u64>) -> bool {
    let own = inner.net.identity.replica();
    membership.membership().get_joint_config().iter().all(|voters| {
        let there = voters.iter().filter(|id| **id == own || heard.contains(id)).count();
        there * 2 > voters.len()
    })
}

/// Whether another node hears a leader. All that its log names as members may be out of reach, and others have joined since.
async fn someone_leads<R: AsyncRuntime>(inner: &Inner<R>, membership: &StoredMembership) -> bool {
    let own = inner.net.identity.replica();
    let members = membership.nodes().filter(|(id, _)| **id != own).map(|(id, member)| inner.net.target(*id, member));
    let others: BTreeSet<Target> = members.chain(others(inner)).collect();
    let asked = others.iter().map(|other| inner.net.call(other, GetStatus, inner.options.election_max));
    join_all(asked).await.iter().any(|answer| matches!(answer, Ok(status) if status.leader.is_some()))
}

/// Asks nodes how much they have applied; true when all have answered.
async fn ask<R: AsyncRuntime>(inner: &Inner<R>, others: &[Target]) -> bool {
    let asked = others.iter().map(|other| inner.net.call(other, GetStatus, inner.options.election_max));
    let term = inner.net.log.last().map_or(0, |last| last.leader_id.term);
    let applied = join_all(asked).await.into_iter().map(|answer| match answer {
        Ok(status) if status.cluster == inner.options.cluster && status.node.is_some() => {
            // One whose log ends in an older term knows nothing better: it was given up when this one was rescued.
            Some(if status.last_term.0 < term { 0 } else { status.applied.0 })
        }
        _ => None,
    });
    let applied: Vec<Option<u64>> = applied.collect();
    let most = applied.iter().flatten().copied().max().unwrap_or(0);
    if most > inner.net.log.last_index() {
        drop(inner.net.leave(most, 0).await);
    }
    applied.iter().all(Option::is_some)
}

/// Where other nodes may be: as the layout says, and as is configured.
fn others<R: AsyncRuntime>(inner: &Inner<R>) -> Vec<Target> {
    let layout = inner.state.published().layout;
    let nodes = layout.iter().flat_map(|layout| layout.nodes.values());
    let known = nodes
        .filter(|node| node.state != NodeState::Removed && node.id != inner.options.node)
        .map(|node| Target { address: node.address.clone(), name: Some(node.name.clone()) });
    let all = inner.options.seeds.iter().cloned().chain(known).filter(|one| one.address != inner.options.address);
    all.map(|one| (one.address.clone(), one)).collect::<BTreeMap<_, _>>().into_values().collect()
}
