//! The disruption lease: the leader decides whether a node may be stopped, and ends the lease when that node has
//! recovered.
//!
//! **Invariants.** A node may stop only after the Raft log has granted the lease and leadership is on another node. A
//! node that is already down needs no lease, so that an operator can fix it; other nodes wait for it only because of
//! its shards. A leader that does not yet know which nodes are up reports that instead of guessing. No other part of
//! the node requests a lease; [`Lease`] explains why.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use pacsvault_catalog::lease;
use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::{Command, Lease, Outcome},
    health::report::MayStop,
    ids::{NodeId, NodeName, WallMillis},
    layout::{Layout, Node, NodeState},
    limits::LEASE_MILLIS,
};
use pacsvault_planner::{
    may_stop::may_stop,
    pace::Pace,
    survey::{Planned, task},
};
use pacsvault_ports::{
    env::{SharedEnv, blocking},
    peer::{Class, ErrorCode, Freshness, Peer, PeerExt, RequestError},
};

use crate::{
    catalog_reader::{stopping, unreadable},
    forward::{FORWARD_DEADLINE, not_leader, remote_leader},
    leadership::Leadership,
    pass::{INCOMPLETE_MAX, Surveyed, read_all},
};

/// Who is up, as the leader hears it.
struct Heard {
    /// Members that do not serve now.
    away: BTreeSet<NodeId>,
    /// Members that a leader which has just begun has not heard yet, and may still hear.
    unknown: BTreeSet<NodeId>,
    /// When the process of the node in question began; 0 when it was never heard.
    began: WallMillis,
    /// Whether that node is down already.
    down: bool,
}

/// Grants and ends the disruption lease.
pub struct LeaseManager {
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    replica: Arc<dyn Replica>,
    pace: Pace,
    leadership: Arc<Leadership>,
}

impl LeaseManager {
    pub(crate) fn new(
        env: SharedEnv,
        peer: Arc<dyn Peer>,
        replica: Arc<dyn Replica>,
        pace: Pace,
        leadership: Arc<Leadership>,
    ) -> Self {
        Self { env, peer, replica, pace, leadership }
    }

    /// Whether this node may be stopped now; asked of the leader when that is another.
    ///
    /// # Errors
    /// Nobody leads, or the leader does not answer.
    pub async fn may_stop(&self, name: NodeName) -> Result<MayStop, RequestError> {
        let Some(target) = remote_leader(self.replica.as_ref())? else { return self.may_stop_here(name).await };
        self.peer.ask(&target, name, FORWARD_DEADLINE).await
    }

    /// The same, only when this node leads.
    ///
    /// # Errors
    /// It does not lead, or no majority confirms that it does.
    pub async fn may_stop_here(&self, name: NodeName) -> Result<MayStop, RequestError> {
        self.replica.wait(Freshness::Linearizable).await?;
        let not_yet = |why: String| Ok(MayStop::NotYet(why));
        let layout = self.replica.layout().ok_or_else(stopping)?;
        let members = || layout.nodes.values().filter(|node| node.state != NodeState::Removed);
        // Nobody counts on who is no member.
        let Some(node) = members().find(|node| node.name == name) else { return Ok(MayStop::Yes) };
        let heard = self.heard(&layout, node.id)?;
        if heard.down {
            return Ok(MayStop::Yes);
        }
        if !heard.unknown.is_empty() {
            let names: Vec<&str> =
                members().filter(|one| heard.unknown.contains(&one.id)).map(|it| it.name.as_str()).collect();
            return not_yet(format!(
                "the leader was elected recently and has not yet received a heartbeat from {}",
                names.join(", ")
            ));
        }
        let held = self.current_lease().await?;
        if let Some(lease) = held.filter(|lease| lease.node != node.id)
            && let Some(holder) = members().find(|one| one.id == lease.node)
        {
            return not_yet(self.waits_for(holder, lease, &heard));
        }
        let holds = held.is_some_and(|lease| (lease.node, lease.began) == (node.id, heard.began));
        if !holds && let Err(why) = self.judge(layout.clone(), node.id, heard.away).await? {
            return not_yet(why);
        }
        let grant = Command::GrantLease { node: node.id, began: heard.began, lasts_ms: LEASE_MILLIS };
        match self.replica.propose_own_local(vec![grant]).await?.into_iter().next() {
            Some(Outcome::Done) => {}
            // Somebody else was quicker, or has it by the log's time.
            Some(Outcome::Rejected(why)) => return not_yet(why.to_string()),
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
            && let Err(fault) = self.replica.hand_over().await
        {
            return not_yet(format!("the node is the leader, and no other voter has taken over yet: {fault}"));
        }
        Ok(MayStop::Yes)
    }

    /// The lease in force, by the latest clock that this node knows: should it be wrong, the log has the last word.
    pub(crate) async fn current_lease(&self) -> Result<Option<Lease>, RequestError> {
        let view = self.replica.view();
        let read = blocking(self.env.as_ref(), move || lease::lease(view.as_ref())).await;
        let lease = read.ok_or_else(stopping)?.map_err(|error| unreadable(&error))?;
        let now = self.replica.catalog_time().max(self.env.wall());
        Ok(lease.filter(|lease| lease.until > now))
    }

    /// The lease that has done its work: its node is up again, steadily, and no shard is missing there any more.
    pub(crate) fn completed_lease(&self, surveyed: &Surveyed) -> Option<Lease> {
        let lease = surveyed.lease?;
        let layout = &surveyed.ground.layout;
        let up = layout.nodes.get(&lease.node).is_some_and(|node| node.state == NodeState::Up);
        let back = self.leadership.with_state(|leader| leader.liveness.is_back(lease.node, lease.began))?;
        (up && back && missed(surveyed, lease.node) == 0).then_some(lease)
    }

    fn heard(&self, layout: &Layout, node: NodeId) -> Result<Heard, RequestError> {
        let now = self.env.now().0;
        let known = self.leadership.with_state(|leader| {
            let began = leader.liveness.last_beats().get(&node).map_or(WallMillis(0), |(_, beat)| beat.began);
            (leader.liveness.silent(now, layout), began)
        });
        let (silent, began) = known.ok_or_else(not_leader)?;
        let members = layout.nodes.values().filter(|node| node.state != NodeState::Removed);
        let away = members.filter(|node| node.state != NodeState::Up || silent.contains_key(&node.id));
        let early = |silence: &Duration| *silence < self.pace.suspect_after;
        let unheard = silent.iter().filter(|(_, silence)| early(silence)).map(|(id, _)| *id);
        let up = |id: &NodeId| layout.nodes.get(id).is_some_and(|node| node.state == NodeState::Up);
        Ok(Heard {
            away: away.map(|node| node.id).collect(),
            unknown: unheard.filter(up).collect(),
            began,
            down: !up(&node) && silent.get(&node).is_some_and(|silence| !early(silence)),
        })
    }

    /// Whether all that can be read now could be without this node, and whether a majority would be left.
    async fn judge(
        &self,
        layout: Arc<Layout>,
        node: NodeId,
        mut away: BTreeSet<NodeId>,
    ) -> Result<Result<(), String>, RequestError> {
        away.remove(&node);
        let (view, voters) = (self.replica.view(), self.replica.status().voters);
        let judged = blocking(self.env.as_ref(), move || {
            let (groups, incomplete) = read_all(view.as_ref())?;
            Ok(may_stop(node, &away, &layout, &voters, (&groups, &incomplete)))
        });
        judged.await.ok_or_else(stopping)?.map_err(|error| unreadable(&error))
    }

    /// Why the lease of another node is still in force, for people.
    fn waits_for(&self, holder: &Node, lease: Lease, heard: &Heard) -> String {
        let name = &holder.name;
        let left = lease.until.0.saturating_sub(self.env.wall().0).div_ceil(60_000);
        let back = self
            .leadership
            .with_state(|leader| (leader.liveness.is_back(holder.id, lease.began), leader.surveyed.clone()));
        let missed = |surveyed: Option<Arc<Surveyed>>| surveyed.map_or(0, |surveyed| missed(&surveyed, holder.id));
        let state = match back {
            Some((true, surveyed)) => match missed(surveyed) {
                0 => "has restarted, but its health check is not complete".to_owned(),
                stripes => format!("has restarted, but {stripes} stripes are still missing shards on it"),
            },
            _ if heard.away.contains(&holder.id) => "is down".to_owned(),
            _ => "is about to stop or is restarting".to_owned(),
        };
        format!("{name} holds the disruption lease and {state}; the lease expires in at most {left} min")
    }
}

/// Stripes that lack a shard whose place is on this node.
fn missed(surveyed: &Surveyed, node: NodeId) -> usize {
    let layout = &surveyed.ground.layout;
    let lacks = |persisted: u32, shard: usize| persisted & (1 << shard) == 0;
    let here = surveyed.incomplete.iter().filter(|state| {
        let mut absent = state.volumes.iter().enumerate().filter(|(shard, _)| lacks(state.persisted, *shard));
        absent.any(|(_, volume)| layout.volumes.get(volume).is_some_and(|volume| volume.node == node))
    });
    // Nobody waits for what cannot be mended.
    let situation = surveyed.ground.situation();
    let here = here.filter(|state| !matches!(task(state, &situation), Planned::Impossible(_)));
    match here.count() {
        // More than a survey keeps may lack some there, too.
        0 if surveyed.incomplete.len() >= INCOMPLETE_MAX => INCOMPLETE_MAX,
        count => count,
    }
}
