//! The leader's care for the cluster: invites nodes that joined the layout, promotes and replaces voters by plan, finishes
//! changes that another leader left half done, hands leadership to a better node, lets removed nodes go, puts a new
//! version of commands in force when the last member understands it, and compares the replicas' digests.
//!
//! **Invariants.** One change is in flight at a time, and each is conditional on the membership it was decided on. A
//! member is never changed in place. Votes go to a set of voters most of which answer at that moment. A leader that is to
//! leave hands over first, if anybody can take over. A node has one replica among the members at a time: one that was set back is let
//! go, by a majority that does not count it, before the node is invited as its next one. A replica stops itself for the digest of a majority of voters only,
//! never for that of the leader alone: a leader that a majority differs from is itself the one that stops. Nothing here is
//! needed for safety: a leader without it serves the same.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{PoisonError, Weak, atomic::Ordering},
    time::Duration,
};

use futures::future::{join, join_all};
use openraft::{AsyncRuntime, ChangeMembers, Instant, Precondition, RaftMetrics, ServerState};
use pacsvault_catalog::digest::remembered_digest;
use pacsvault_model::{
    catalog::{Command, Outcome, command::COMMANDS_VERSION},
    ids::{Digest, LogIndex, NodeId},
    layout::{Layout, Node, NodeState},
};
use pacsvault_ports::{
    env::{MonoTime, blocking, tick, timeout},
    peer::{ErrorCode, GetStatus, NodeStatus},
};

use crate::{
    gate::understood,
    leadership::{Patience, Seat, successor, tempted},
    local_replica::Inner,
    replica::{Follows, Seen},
    types::{Member, Types, node_of},
    voters::{Candidate, Health, plan},
};

/// A replica that is behind and does not move for so long does not follow, whatever the reason.
const STALLED: Duration = Duration::from_secs(10);
/// Between two looks.
const EVERY: Duration = Duration::from_secs(1);
/// Of a longer time between two looks only so much counts as anybody's silence: this leader was stopped, or waited for a change.
const COUNTED_MAX: Duration = Duration::from_secs(10);
/// A learner must have been healthy for so long before it may vote.
const STABLE: Duration = Duration::from_secs(2);
/// Entries that a healthy node may be behind: what a busy second appends.
const BEHIND_MAX: u64 = 2_000;
/// Longest wait for one change; it may still come true afterwards and is then found done.
const CHANGE_DEADLINE: Duration = Duration::from_secs(20);
/// How often a removed leader tries to hand over before its vote is taken.
const HAND_OVER_TRIES: u32 = 3;
/// A leader has led for so many settling times before it gives leadership to the preferred site: five minutes by default.
const REST: u32 = 30;
/// Before a version is asked for again that was not put in force.
const ACTIVATE_AGAIN: Duration = Duration::from_secs(30);
/// Longest wait for a voter's status, and then for this replica to have applied as much.
const STATUS_DEADLINE: Duration = Duration::from_secs(2);

/// What a leader remembers between two looks: whose replica follows it. That is not who lives (`pacsvault_planner::liveness`): a node whose
/// replica does not follow may serve its volumes, and signs of life may come from where this leader reaches nobody.
#[derive(Default)]
struct Memory {
    /// Leading in this term.
    term: u64,
    /// Since when each node has been healthy without a break.
    healthy_since: BTreeMap<u64, MonoTime>,
    /// Since when each node has been out of contact without a break.
    silent_since: BTreeMap<u64, MonoTime>,
    /// For how long each node has not been healthy while this leader looked.
    unhealthy_for: BTreeMap<u64, Duration>,
    looked: MonoTime,
    /// Up to where the log of each node that is behind matches, and since when.
    behind: BTreeMap<u64, (Option<u64>, MonoTime)>,
    /// Members whose clock differs from those that most agree on.
    astray: BTreeSet<NodeId>,
    began: MonoTime,
    compared: (MonoTime, LogIndex),
    /// About moving leadership.
    patience: Patience,
    /// Whom this node and the voters reach, and when they were asked.
    reach: Option<(MonoTime, BTreeMap<NodeId, BTreeSet<NodeId>>)>,
    /// When a version was last asked to be put in force.
    activated: Option<MonoTime>,
}

/// What to do next.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Change {
    FinishJoint(BTreeSet<u64>),
    Invite(u64, Member),
    LetGo(u64),
    Voters(BTreeSet<u64>),
    /// This replica was set back: these voters go on, and its node is invited anew.
    Renew(u64, BTreeSet<u64>),
}

impl Change {
    /// In words, with the names that people know.
    fn told(&self, layout: &Layout) -> String {
        let name = |id: &u64| layout.name_of(node_of(*id));
        let names = |ids: &BTreeSet<u64>| ids.iter().map(name).collect::<Vec<_>>().join(", ");
        match self {
            Self::FinishJoint(voters) => format!("complete the joint consensus change to voters {}", names(voters)),
            Self::Invite(id, _) => format!("add {} as a learner", name(id)),
            Self::LetGo(id) => format!("remove {} from the Raft group", name(id)),
            Self::Voters(voters) => format!("set the voters to {}", names(voters)),
            Self::Renew(id, voters) => {
                format!("remove the rolled-back replica of {} and set the voters to {}", name(id), names(voters))
            }
        }
    }
}

/// Runs until the replica is stopped or dropped.
pub(crate) async fn run<R: AsyncRuntime>(replica: Weak<Inner<R>>) {
    let mut memory = Memory::default();
    let mut applying = (LogIndex(0), MonoTime::default());
    loop {
        let Some(inner) = replica.upgrade().filter(|inner| !inner.stopped.load(Ordering::SeqCst)) else { return };
        if inner.running().is_err() {
            return;
        }
        let metrics = inner.metrics();
        note_applying(&inner, &metrics, &mut applying);
        if let Some(holds) = inner.net.holds.changed() {
            inner.net.log.save_holds(&holds);
        }
        if metrics.state == ServerState::Leader {
            if inner.leaderless(&metrics).is_none() {
                inner.net.heard_leader();
            }
            look(&inner, &metrics, &mut memory).await;
        } else {
            memory = Memory::default();
            inner.net.followers().lead(BTreeSet::new());
        }
        let pause = tick(inner.env.as_ref(), EVERY);
        drop(inner);
        pause.await;
    }
}

/// Notes whether this replica applies what it knows to be committed; `applying` is how far it was, and since when.
fn note_applying<R: AsyncRuntime>(
    inner: &Inner<R>,
    metrics: &RaftMetrics<Types<R>>,
    applying: &mut (LogIndex, MonoTime),
) {
    let (now, applied) = (inner.env.now(), inner.state.published().applied);
    let committed = metrics.local_committed.map_or(0, |id| id.index);
    if applied.0 >= committed || applied != applying.0 {
        *applying = (applied, now);
    }
    let stands = now.0.saturating_sub(applying.1.0);
    inner.looked.lock().unwrap_or_else(PoisonError::into_inner).stalled = (stands >= STALLED).then_some(stands);
}

async fn look<R: AsyncRuntime>(inner: &Inner<R>, metrics: &RaftMetrics<Types<R>>, memory: &mut Memory) {
    let now = inner.env.now();
    if memory.term != metrics.current_term {
        *memory = Memory { term: metrics.current_term, began: now, ..Memory::default() };
        memory.compared.0 = now;
    }
    memory.observe(inner, metrics, now);
    inner.net.followers().lead(metrics.membership_config.voter_ids().collect());
    inner.looked.lock().unwrap_or_else(PoisonError::into_inner).members = memory.seen(inner, metrics, now);
    if compare(inner, metrics, memory, now).await == Compared::Wrong {
        return;
    }
    // A change in flight ends first.
    if metrics.membership_config != metrics.committed_membership_config {
        return;
    }
    let Some(layout) = inner.state.published().layout else { return };
    activate(inner, &layout, memory, now).await;
    let renewed = renewal(inner, metrics);
    if renewed.is_none() && hand_over(inner, metrics, &layout, memory, now).await {
        return;
    }
    let Some(mut change) = renewed.or_else(|| decide(metrics, &layout, memory, now, inner.options.voter_grace)) else {
        return;
    };
    if let Change::Invite(id, _) = &mut change {
        // As the replica that the node says to be now.
        *id = inner.net.holds.successor(*id);
    }
    if let Change::Voters(voters) | Change::Renew(_, voters) = &change
        && !most_answer(inner, metrics, voters).await
    {
        pacsvault_model::sometimes!("recovery: voters not changed, most of the new ones fell silent");
        return;
    }
    tracing::info!(change = change.told(&layout), "changing the Raft membership");
    let invited = if let Change::Invite(id, _) = &change { Some(*id) } else { None };
    let carried = carry_out(inner, metrics, change);
    match timeout(inner.env.as_ref(), CHANGE_DEADLINE, carried).await {
        Some(Ok(())) => {
            if let Some(id) = invited {
                if node_of(id).0 != id {
                    pacsvault_model::sometimes!("recovery: member that was set back invited anew");
                }
                // It is on its way: a vote that is free waits for it.
                memory.unhealthy_for.remove(&id);
            }
        }
        Some(Err(why)) => tracing::warn!(reason = why, "cannot change the Raft membership"),
        None => tracing::warn!("Raft membership change timed out"),
    }
}

/// Puts the newest version that all members understand in force.
async fn activate<R: AsyncRuntime>(inner: &Inner<R>, layout: &Layout, memory: &mut Memory, now: MonoTime) {
    let version = COMMANDS_VERSION;
    let asked = memory.activated.is_some_and(|then| now.0.saturating_sub(then.0) < ACTIVATE_AGAIN);
    if layout.format >= version || asked || !understood(Some(layout), version) {
        return;
    }
    memory.activated = Some(now);
    tracing::info!(version, "all nodes are upgraded; activating the new cluster version");
    match inner.propose_own(Command::Activate { version }).await.as_deref() {
        Ok([Outcome::Rejected(why)]) => {
            tracing::warn!(version, reason = %why, "cannot activate the new cluster version")
        }
        Ok(_) => {}
        Err(fault) => tracing::warn!(version, error = %fault, "cannot activate the new cluster version"),
    }
}

/// Moves leadership to a better node, when the reason has held for long enough; true when nothing else should be done now.
async fn hand_over<R: AsyncRuntime>(
    inner: &Inner<R>,
    metrics: &RaftMetrics<Types<R>>,
    layout: &Layout,
    memory: &mut Memory,
    now: MonoTime,
) -> bool {
    let membership = metrics.membership_config.membership();
    if membership.get_joint_config().len() > 1 {
        return false;
    }
    let settle = inner.options.leader_settle;
    let seat = |memory: &Memory, id: u64, steady: Duration| {
        let node = layout.nodes.get(&node_of(id))?;
        let reach = memory.reach.as_ref().and_then(|(_, reach)| reach.get(&node.id).cloned());
        let on_time = !memory.astray.contains(&node.id);
        Some(Seat { on_time, ..Seat::of(node, memory.healthy_for(id, now) >= Some(steady), reach) })
    };
    let Some(own) = seat(memory, metrics.id, STABLE) else { return false };
    // Leadership is given only to a node that has been well for long, unless this one is leaving.
    let steady = if own.leaving { STABLE } else { STABLE.max(settle / 2) };
    let seats =
        |memory: &Memory| -> Vec<Seat> { membership.voter_ids().filter_map(|id| seat(memory, id, steady)).collect() };
    // The wrong site is no harm, and each new leader begins anew to judge who is away: not soon after the last change.
    let rested = now.0.saturating_sub(memory.began.0) >= settle * REST;
    let preferred = inner.options.preferred_site.as_ref().filter(|_| rested);
    let surveys = !own.leaving && (memory.misses_somebody(layout, now) || tempted(&own, &seats(memory), preferred));
    match (surveys, &memory.reach) {
        // Decided only by what was asked just now: what holds for long was so each time.
        (true, Some((then, _))) if now.0.saturating_sub(then.0) < STABLE.max(settle / 2) => return false,
        (true, _) => survey(inner, metrics, layout, memory, now).await,
        (false, _) => memory.reach = None,
    }
    let reach = |id: NodeId| memory.reach.as_ref().and_then(|(_, reach)| reach.get(&id)).map(BTreeSet::len);
    let Some(own) = seat(memory, metrics.id, STABLE) else { return false };
    let wish = successor(&own, &seats(memory), preferred);
    let farther = own.fit && wish.is_some_and(|to| reach(to) > reach(own.node));
    // One that is leaving goes at once. Whom the leader does not reach is not served: that is worse than the wrong site.
    let settle = match (own.leaving, farther) {
        (true, _) => Duration::ZERO,
        (false, true) => settle / 2,
        (false, false) => settle,
    };
    // After some vain attempts to hand over, its vote is taken anyway, and it steps down.
    let waits = own.leaving && wish.is_some() && memory.patience.failures() < HAND_OVER_TRIES;
    // What else is to be decided is decided by what is known after a survey, at the next look.
    let Some(to) = memory.patience.ripe(wish, now, settle) else { return waits || surveys };
    tracing::info!(
        from = layout.name_of(node_of(metrics.id)),
        to = layout.name_of(to),
        leaving = own.leaving,
        eligible = own.fit,
        clock_in_sync = own.on_time,
        target_reaches_more_nodes = farther,
        "transferring leadership"
    );
    match timeout(inner.env.as_ref(), CHANGE_DEADLINE, inner.transfer_leader(to)).await {
        Some(Ok(())) => {
            pacsvault_model::sometimes!("recovery: leadership handed over to a better node");
            if farther {
                pacsvault_model::sometimes!("recovery: leadership handed over to who reaches more");
            }
        }
        Some(Err(fault)) => {
            tracing::warn!(to = layout.name_of(to), error = %fault, "cannot transfer leadership");
            memory.patience.failed(inner.env.now(), inner.options.leader_settle);
        }
        None => memory.patience.failed(inner.env.now(), inner.options.leader_settle),
    }
    true
}

/// Who should lead when this leader stops: a voter that is in contact and caught up at this moment.
pub(crate) fn heir<R: AsyncRuntime>(inner: &Inner<R>) -> Option<NodeId> {
    let (metrics, layout) = (inner.metrics(), inner.state.published().layout?);
    let (mut memory, now) = (Memory::default(), inner.env.now());
    memory.observe(inner, &metrics, now);
    let seat = |id: u64| {
        let node = layout.nodes.get(&node_of(id))?;
        Some(Seat::of(node, memory.healthy_for(id, now).is_some(), None))
    };
    let own = Seat { fit: false, ..seat(metrics.id)? };
    let others: Vec<Seat> = metrics.membership_config.membership().voter_ids().filter_map(seat).collect();
    successor(&own, &others, inner.options.preferred_site.as_ref())
}

/// Asks every healthy voter which members it reaches, as this node asks itself.
async fn survey<R: AsyncRuntime>(
    inner: &Inner<R>,
    metrics: &RaftMetrics<Types<R>>,
    layout: &Layout,
    memory: &mut Memory,
    now: MonoTime,
) {
    let members = &metrics.membership_config;
    let ids: Vec<u64> = members.membership().nodes().map(|(id, _)| *id).filter(|id| stays(layout, *id)).collect();
    // Contact with a replica is proof enough; one that answers without its replica counts for everybody alike. This node waits
    // twice as long as the others do: whoever is slow to answer anybody is no reason to move.
    let (silent, heard): (Vec<u64>, Vec<u64>) = ids.iter().partition(|id| memory.silent_for(**id, now) >= Some(STABLE));
    let own = async {
        let answering = inner.net.answering(members, silent, inner.options.append_deadline).await;
        Some((metrics.id, heard.into_iter().chain(answering).collect::<BTreeSet<u64>>()))
    };
    let asked = members.membership().voter_ids().filter(|id| *id != metrics.id).filter_map(|id| {
        memory.healthy_for(id, now).filter(|well| *well >= STABLE)?;
        let (net, member, ids) = (&inner.net, members.membership().get_node(&id)?, ids.clone());
        Some(async move { Some((id, net.reached_by(id, member, ids).await?)) })
    });
    let (own, others) = join(own, join_all(asked)).await;
    let told = others.into_iter().chain([own]).flatten();
    let reach = told.map(|(id, reached)| (node_of(id), reached.into_iter().map(node_of).collect())).collect();
    tracing::debug!(node = metrics.id, reachable = ?reach, "collected node connectivity");
    memory.reach = Some((inner.env.now(), reach));
}

/// Whether a member is one for the layout too, and was not removed.
fn stays(layout: &Layout, id: u64) -> bool {
    layout.nodes.get(&node_of(id)).is_some_and(|node| node.state != NodeState::Removed)
}

impl Memory {
    /// Whether a member that stays has been out of contact for a while.
    fn misses_somebody(&self, layout: &Layout, now: MonoTime) -> bool {
        self.silent_since.keys().any(|id| stays(layout, *id) && self.silent_for(*id, now) >= Some(STABLE))
    }

    /// For how long a node has been out of contact; `None` when it is not.
    fn silent_for(&self, id: u64, now: MonoTime) -> Option<Duration> {
        self.silent_since.get(&id).map(|then| now.0.saturating_sub(then.0))
    }

    /// For how long a node has been healthy; `None` when it is not.
    fn healthy_for(&self, id: u64, now: MonoTime) -> Option<Duration> {
        self.healthy_since.get(&id).map(|then| now.0.saturating_sub(then.0))
    }

    fn observe<R: AsyncRuntime>(&mut self, inner: &Inner<R>, metrics: &RaftMetrics<Types<R>>, now: MonoTime) {
        let contact = inner.options.election_max;
        let passed = now.0.saturating_sub(self.looked.0).min(COUNTED_MAX);
        self.looked = now;
        let last = metrics.last_log_index.unwrap_or(0);
        let clocks = inner.net.clocks.offsets(inner.net.own_clock(), now);
        self.astray = clocks.iter().filter(|one| one.agreed && one.is_astray()).map(|one| one.node).collect();
        for (id, _) in metrics.membership_config.nodes() {
            let acked = metrics.heartbeat.as_ref().and_then(|acks| acks.get(id).copied().flatten());
            let matched = metrics.replication.as_ref().and_then(|logs| logs.get(id).copied().flatten());
            let heard = acked.is_some_and(|instant| instant.elapsed() <= contact);
            if *id == metrics.id || heard {
                self.silent_since.remove(id);
            } else {
                self.silent_since.entry(*id).or_insert(now);
            }
            let matched = matched.map(|matched| matched.index);
            let moved = self.behind.get(id).is_none_or(|(before, _)| *before != matched);
            if *id == metrics.id || matched >= Some(last) {
                self.behind.remove(id);
            } else if moved || !heard || inner.net.holds.is_receiving(*id, now, STALLED) {
                self.behind.insert(*id, (matched, now));
            }
            let caught_up = matched.is_some_and(|matched| matched + BEHIND_MAX >= last);
            if *id == metrics.id || (heard && caught_up && !self.stands_still(*id, now)) {
                self.healthy_since.entry(*id).or_insert(now);
                self.unhealthy_for.remove(id);
            } else {
                self.healthy_since.remove(id);
                self.unhealthy_for.entry(*id).and_modify(|span| *span += passed).or_default();
            }
            // A vote waits for who gets the whole catalog, however long that takes.
            if inner.net.holds.is_receiving(*id, now, STALLED) {
                self.unhealthy_for.remove(id);
            }
        }
    }

    /// True when a node is in contact and behind, and its log does not move.
    fn stands_still(&self, id: u64, now: MonoTime) -> bool {
        self.behind.get(&id).is_some_and(|(_, since)| now.0.saturating_sub(since.0) >= STALLED)
    }

    /// What is told of the other members.
    fn seen<R: AsyncRuntime>(&self, inner: &Inner<R>, metrics: &RaftMetrics<Types<R>>, now: MonoTime) -> Vec<Seen> {
        let follows = |id: u64| {
            if inner.net.holds.successor(id) > id {
                Follows::SetBack
            } else if self.stands_still(id, now) {
                Follows::StandsStill
            } else {
                Follows::Yes
            }
        };
        let others = metrics.membership_config.nodes().map(|(id, _)| *id).filter(|id| *id != metrics.id);
        others.map(|id| Seen { node: node_of(id), follows: follows(id) }).collect()
    }

    fn health(&self, id: u64, now: MonoTime, grace: Duration) -> Health {
        if self.healthy_for(id, now) >= Some(STABLE) {
            Health::Healthy
        } else if self.unhealthy_for.get(&id).is_none_or(|span| *span < grace) {
            Health::Away
        } else {
            Health::Dead
        }
    }
}

/// Lets a replica go that was set back. The layout still has its node, which is invited at the next look, as the replica that it says
/// to be now.
fn renewal<R: AsyncRuntime>(inner: &Inner<R>, metrics: &RaftMetrics<Types<R>>) -> Option<Change> {
    let membership = metrics.membership_config.membership();
    let [voters] = membership.get_joint_config().as_slice() else { return None };
    let set_back = |id: &u64| inner.net.holds.successor(*id) > *id;
    let lost = membership.nodes().map(|(id, _)| *id).find(set_back)?;
    tracing::warn!(
        node = inner.net.name_of(lost),
        code = %ErrorCode::RollbackDetected,
        "Raft log rollback detected on a member: it is missing entries that it acknowledged, probably because it was \
         restored from a snapshot; the leader will remove it and add it again automatically"
    );
    Some(Change::Renew(lost, voters.iter().copied().filter(|id| *id != lost).collect()))
}

fn decide<R: AsyncRuntime>(
    metrics: &RaftMetrics<Types<R>>,
    layout: &Layout,
    memory: &Memory,
    now: MonoTime,
    grace: Duration,
) -> Option<Change> {
    let membership = metrics.membership_config.membership();
    if let [_, .., last] = membership.get_joint_config().as_slice() {
        pacsvault_model::sometimes!("recovery: half-done joint configuration finished");
        return Some(Change::FinishJoint(last.clone()));
    }
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let present = |node: &&Node| node.state != NodeState::Removed;
    let members: BTreeMap<NodeId, u64> = membership.nodes().map(|(id, _)| (node_of(*id), *id)).collect();
    if let Some(node) = layout.nodes.values().filter(present).find(|node| !members.contains_key(&node.id)) {
        return Some(Change::Invite(node.id.0, member(node)));
    }
    let removed = |id: &u64| layout.nodes.get(&node_of(*id)).is_some_and(|node| node.state == NodeState::Removed);
    if let Some(id) = membership.learner_ids().find(removed) {
        pacsvault_model::sometimes!("recovery: removed node let go");
        return Some(Change::LetGo(id));
    }
    let candidate = |id: &u64| {
        let node = layout.nodes.get(&node_of(*id))?;
        Some(Candidate {
            node: node.id,
            site: node.site.clone(),
            eligible: node.roles.voter && node.state != NodeState::Removed,
            draining: node.draining,
            health: memory.health(*id, now, grace),
            voter: voters.contains(id),
            leader: *id == metrics.id,
        })
    };
    let candidates: Vec<Candidate> = membership.nodes().filter_map(|(id, _)| candidate(id)).collect();
    // A voter that the layout does not know yet: the cluster is being made.
    if candidates.iter().filter(|one| one.voter).count() != voters.len() {
        return None;
    }
    let wanted = plan(&candidates)?;
    // Alone, a voter's clock would be the cluster's.
    if wanted.len() == 1 && wanted.iter().any(|id| memory.astray.contains(id)) {
        return None;
    }
    // Nobody loses a vote merely because their number is even, while somebody is on the way who will have one.
    let stays = |one: &Candidate| one.eligible && !one.draining && one.health == Health::Healthy;
    let keeps = |id: &NodeId| members.get(id).is_some_and(|id| voters.contains(id));
    let odd_only = wanted.iter().all(keeps) && candidates.iter().filter(|one| one.voter).all(stays);
    let comes = |one: &Candidate| !one.voter && one.eligible && !one.draining && one.health == Health::Away;
    if odd_only && candidates.iter().any(comes) {
        return None;
    }
    mark(&candidates, &wanted);
    Some(Change::Voters(wanted.iter().filter_map(|node| members.get(node).copied()).collect()))
}

/// Why votes are about to move.
fn mark(candidates: &[Candidate], wanted: &BTreeSet<NodeId>) {
    let gives = |one: &&Candidate| one.voter && !wanted.contains(&one.node);
    if candidates.iter().any(|one| !one.voter && wanted.contains(&one.node)) {
        pacsvault_model::sometimes!("recovery: learner promoted");
    }
    if candidates.iter().filter(gives).any(|one| one.health == Health::Dead) {
        pacsvault_model::sometimes!("recovery: dead voter replaced");
    }
    if candidates.iter().filter(gives).any(|one| one.draining) {
        pacsvault_model::sometimes!("recovery: draining voter passed its vote on");
    }
}

fn member(node: &Node) -> Member {
    Member {
        address: node.address.clone(),
        name: Some(node.name.clone()),
        site: Some(node.site.clone()),
        incarnation: node.incarnation,
    }
}

/// Whether most of these answer now. They were healthy a moment ago, or they would not have been chosen; votes that go to a
/// majority which has just fallen silent hold up everything until it returns.
async fn most_answer<R: AsyncRuntime>(
    inner: &Inner<R>,
    metrics: &RaftMetrics<Types<R>>,
    voters: &BTreeSet<u64>,
) -> bool {
    let asked = voters.iter().copied();
    let answering = inner.net.answering(&metrics.membership_config, asked, inner.options.election_max).await;
    // The node of a replica that was set back answers, but the replica does not vote.
    answering.iter().filter(|id| inner.net.holds.successor(**id) == **id).count() * 2 > voters.len()
}

async fn carry_out<R: AsyncRuntime>(
    inner: &Inner<R>,
    metrics: &RaftMetrics<Types<R>>,
    change: Change,
) -> Result<(), String> {
    let membership = metrics.membership_config.membership();
    let (members, retain) = match change {
        Change::Renew(id, _) if membership.get_joint_config().iter().all(|voters| !voters.contains(&id)) => {
            (ChangeMembers::RemoveNodes(BTreeSet::from([id])), false)
        }
        Change::Renew(_, voters) => (ChangeMembers::ReplaceAllVoters(voters), false),
        Change::FinishJoint(voters) | Change::Voters(voters) => (ChangeMembers::ReplaceAllVoters(voters), true),
        // Adds, and leaves a known node as it is.
        Change::Invite(id, member) => (ChangeMembers::AddNodes(BTreeMap::from([(id, member)])), true),
        Change::LetGo(id) => (ChangeMembers::RemoveNodes(BTreeSet::from([id])), false),
    };
    let decided_on = Precondition::LastMembershipLogId { last_membership_log_id: *metrics.membership_config.log_id() };
    let changed = inner.raft.change_membership_if(members, retain, [decided_on]).await;
    changed.map(drop).map_err(|error| error.to_string())
}

/// What a comparison found about this replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Compared {
    /// It may go on.
    Fine,
    /// A majority of voters differs from it: it was stopped.
    Wrong,
}

/// Compares the voters' digests with ours. If a majority agrees, every replica is told to compare, and one that differs
/// stops itself; if a majority differs, this one does; otherwise nobody can know who is right, and it is tried again.
async fn compare<R: AsyncRuntime>(
    inner: &Inner<R>,
    metrics: &RaftMetrics<Types<R>>,
    memory: &mut Memory,
    now: MonoTime,
) -> Compared {
    let published = inner.state.published();
    let (when, compared) = memory.compared;
    // The entry that compares has a digest of its own; without anything new there is nothing to compare.
    let new = published.digest_index.0 > compared.0 + 1;
    if !new || now.0.saturating_sub(when.0) < inner.options.compare_every {
        return Compared::Fine;
    }
    let membership = metrics.membership_config.membership();
    // Between two sets of voters there are two majorities: later.
    let [voters] = membership.get_joint_config().as_slice() else { return Compared::Fine };
    memory.compared.0 = now;
    let others = voters.iter().filter(|id| **id != metrics.id);
    let asked = others.filter_map(|id| membership.get_node(id).map(|member| opinion(inner, *id, member)));
    let opinions: Vec<(LogIndex, bool)> = join_all(asked).await.into_iter().flatten().collect();
    let majority = voters.len() / 2 + 1;
    if opinions.iter().filter(|(_, same)| !same).count() >= majority {
        inner
            .stop_as_wrong(
                "the catalog of this replica has diverged: its digest differs from that of a majority of voters at \
                 the same log index",
            )
            .await;
        return Compared::Wrong;
    }
    let ours = voters.contains(&metrics.id).then(|| inner.state.published().digest_index);
    let agreeing = opinions.into_iter().filter_map(|(index, same)| same.then_some(index)).chain(ours);
    let Some(index) = held_by(majority, agreeing.collect()) else { return Compared::Fine };
    let Some((index, digest)) = remembered(inner, index).await.filter(|(index, _)| *index > compared) else {
        return Compared::Fine;
    };
    if let Err(fault) = inner.propose_own(Command::CompareDigest { index, digest }).await {
        tracing::debug!(error = %fault, "cannot propose a catalog digest comparison");
    }
    memory.compared.1 = inner.state.published().digest_index;
    Compared::Fine
}

/// The last index up to which `majority` of those that agree with us do so: digests roll, so whoever agrees at an index
/// agrees at all before it.
fn held_by(majority: usize, mut agreeing: Vec<LogIndex>) -> Option<LogIndex> {
    agreeing.sort_unstable_by(|one, other| other.cmp(one));
    agreeing.get(majority.checked_sub(1)?).copied()
}

/// What voter `id` has applied, and whether its digest there is ours; `None` when it does not say or we do not know.
async fn opinion<R: AsyncRuntime>(inner: &Inner<R>, id: u64, member: &Member) -> Option<(LogIndex, bool)> {
    let status = inner.forward(id, member, GetStatus, STATUS_DEADLINE).await.ok()?;
    let NodeStatus { node, applied, state_digest, .. } = *status;
    if node != Some(node_of(id)) {
        return None;
    }
    let patience = MonoTime(inner.env.now().0 + STATUS_DEADLINE);
    inner.applied_at_least(applied, patience).await.ok()?;
    let (_, ours) = remembered(inner, applied).await?;
    if ours != state_digest {
        tracing::error!(node = inner.net.name_of(id), index = applied.0, local_digest = %ours, peer_digest = %state_digest, "catalog digest of a voter differs from the local digest");
    }
    Some((applied, ours == state_digest))
}

async fn remembered<R: AsyncRuntime>(inner: &Inner<R>, upto: LogIndex) -> Option<(LogIndex, Digest)> {
    let view = inner.state.view();
    match blocking(inner.env.as_ref(), move || remembered_digest(view.as_ref(), upto)).await? {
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

    use bytes::Bytes;
    use openraft_rt_tokio::TokioRuntime;
    use pacsvault_model::ids::{ClusterId, Incarnation};
    use pacsvault_ports::{
        BoxFuture,
        peer::{Peer, Reply, Request, RequestError, Target},
    };
    use pacsvault_runtime::TokioEnv;
    use pacsvault_simkv::SimKvMedia;

    use super::*;
    use crate::{
        Options,
        messages::{Answer, Answered},
        rows::{LogIdRow, stored},
        start,
        types::{Membership, StoredMembership, log_id},
    };

    /// Every replica answers, and knows nothing of who asks.
    pub(crate) struct Answers;

    impl Peer for Answers {
        fn call(&self, _: &Target, _: Request, _: Duration) -> BoxFuture<'static, Result<Reply, RequestError>> {
            let answer = Answer { answered: Some(Answered::Held(LogIdRow::default())), ..Answer::default() };
            Box::pin(std::future::ready(Ok(Reply::Raft(Bytes::from(stored(&answer))))))
        }
    }

    /// A replica of node 1 that nobody has invited.
    pub(crate) async fn replica_with(peer: Arc<dyn Peer>) -> Arc<Inner<TokioRuntime>> {
        let names = ("node-1".parse().expect("a name"), "site-1".parse().expect("a name"));
        let mut options = Options::new(NodeId(1), ClusterId([0; 16]), Incarnation([1; 16]), names, "node-1");
        options.autopilot = false;
        let (log, state) = (SimKvMedia::new().open(), SimKvMedia::new().open());
        let replica = start::<TokioRuntime>(options, TokioEnv::current(), peer, log, state).await;
        replica.expect("it starts").inner
    }

    /// A replica of node 1, and how it looks when it leads three of which it hears nobody.
    async fn leads_the_silent() -> (Arc<Inner<TokioRuntime>>, RaftMetrics<Types<TokioRuntime>>) {
        let inner = replica_with(Arc::new(Answers)).await;
        let nodes: BTreeMap<u64, Member> = (1..=3).map(|id| (id, Member::default())).collect();
        let membership = Membership::new(vec![BTreeSet::from([1, 2, 3])], nodes).expect("all are known");
        let mut metrics = inner.metrics();
        metrics.membership_config = Arc::new(StoredMembership::new(Some(log_id(1, 5)), membership));
        (inner, metrics)
    }

    fn at(seconds: u64) -> MonoTime {
        MonoTime(Duration::from_secs(seconds))
    }

    #[tokio::test]
    async fn who_gets_the_catalog_is_not_dead_and_who_answers_again_is_not_let_go() {
        let (inner, metrics) = leads_the_silent().await;
        let (mut memory, grace) = (Memory::default(), Duration::from_secs(1));
        inner.net.holds.receives(3, at(3_600));
        for now in [at(3_600), at(3_601)] {
            memory.observe(&inner, &metrics, now);
        }
        let health = |id| memory.health(id, at(3_601), grace);
        assert_eq!((health(2), health(3)), (Health::Dead, Health::Away));

        inner.net.holds.leaves(3 | 1 << 52);
        assert_eq!(renewal(&inner, &metrics), Some(Change::Renew(3, BTreeSet::from([1, 2]))));
        inner.net.greet(3, &Member::default(), Duration::from_secs(1)).await.expect("answered");
        assert_eq!(renewal(&inner, &metrics), None, "its disk was put back");
    }

    #[tokio::test]
    async fn a_leader_that_was_stopped_takes_no_voter_for_dead_by_its_own_sleep() {
        let (inner, metrics) = leads_the_silent().await;
        let (mut memory, grace) = (Memory::default(), Duration::from_secs(300));
        for now in [at(1), at(2), at(36_000)] {
            memory.observe(&inner, &metrics, now);
        }
        assert_eq!(memory.health(2, at(36_000), grace), Health::Away);
        for seconds in 1..=300 {
            memory.observe(&inner, &metrics, at(36_000 + seconds));
        }
        assert_eq!(memory.health(2, at(36_300), grace), Health::Dead);
    }

    #[test]
    fn a_change_that_another_leader_left_half_done_is_finished_first() {
        let sets = |joint: Vec<BTreeSet<u64>>| {
            let nodes: BTreeMap<u64, Member> = (1..=4).map(|id| (id, Member::default())).collect();
            let membership = Membership::new(joint, nodes).expect("all are known");
            let mut metrics = RaftMetrics::<Types<TokioRuntime>>::new_initial(1);
            metrics.membership_config = Arc::new(StoredMembership::new(Some(log_id(1, 5)), membership));
            metrics
        };
        let empty = Layout {
            cluster: pacsvault_model::ids::ClusterId([0; 16]),
            version: pacsvault_model::ids::LayoutVersion(1),
            format: 1,
            nodes: BTreeMap::new(),
            volumes: BTreeMap::new(),
            profiles: BTreeMap::new(),
            default_profile: "standard".parse().expect("a name"),
        };
        let decided = |metrics| decide(&metrics, &empty, &Memory::default(), MonoTime::default(), Duration::ZERO);
        let (old, new) = (BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 2, 4]));
        assert_eq!(decided(sets(vec![old.clone(), new.clone()])), Some(Change::FinishJoint(new)));
        assert_eq!(decided(sets(vec![old])), None);
    }

    #[test]
    fn a_majority_vouches_for_what_all_of_it_has_applied() {
        let held = |majority, agreeing: &[u64]| held_by(majority, agreeing.iter().copied().map(LogIndex).collect());
        assert_eq!(held(1, &[7]), Some(LogIndex(7)), "a voter alone");
        assert_eq!(held(2, &[9, 7, 8]), Some(LogIndex(8)));
        assert_eq!(held(2, &[9]), None);
        assert_eq!(held(3, &[3, 9, 7, 8]), Some(LogIndex(7)));
    }
}
