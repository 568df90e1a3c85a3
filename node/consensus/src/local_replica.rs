//! The operations of a running replica: proposals, linearizable reads, leadership transfer and status. The public handle
//! and the background tasks share this state.
//!
//! **Invariants.** A request that has been forwarded once is never forwarded again. After a fatal error, the replica no
//! longer proposes, reads, votes or offers snapshots. Each such call fails with class `Retry`, so that the caller tries
//! another node.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future::{Either, select};
use openraft::{
    AsyncRuntime, Instant, Raft, RaftMetrics, ReadPolicy, ServerState,
    async_runtime::watch::WatchReceiver,
    errors::{InitializeError, LinearizableReadError, RaftError},
};
use pacsvault_model::{
    catalog::{Command, Outcome, Rejection},
    ids::{LogIndex, NodeId, Term},
    limits::COMMANDS_PER_ENTRY_MAX,
    origin::{Origin, Principal, RequestId},
    wire::{EncodedCommand, Proposal, on_behalf_of},
};
use pacsvault_ports::{
    BoxFuture,
    env::{MonoTime, SharedEnv, blocking, timeout},
    peer::{Call, Class, ErrorCode, Freshness, GetReadIndex, RequestError},
    trail::current_request,
};
use tokio::sync::{mpsc, oneshot};

use crate::{
    clock::AHEAD_MILLIS,
    gate,
    identity::Standing,
    network::Net,
    options::Options,
    propose::{Waiting, not_leader, unknown},
    replica::{BEGINS_ANEW, Seen, Status},
    server::Server,
    state::{State, StateMachine, stopped},
    types::{Member, Types, node_of},
};

/// Pause before a leader is looked for again when nothing changed meanwhile.
const LEADER_PAUSE: Duration = Duration::from_millis(100);

/// A leader that was not heard for so many of the longest election timeouts is not known to lead any more: by then another one
/// is elected, unless a majority of the voters is away.
const LEADER_SILENT_ELECTIONS: u32 = 3;

/// The state of a running replica.
pub(crate) struct Inner<R: AsyncRuntime> {
    pub(crate) options: Options,
    pub(crate) env: SharedEnv,
    pub(crate) raft: Raft<Types<R>, StateMachine>,
    pub(crate) state: Arc<State>,
    pub(crate) net: Arc<Net>,
    pub(crate) server: Arc<Server<R>>,
    pub(crate) proposals: Mutex<Option<mpsc::Sender<Waiting>>>,
    pub(crate) stopped: AtomicBool,
    /// What the autopilot saw a moment ago.
    pub(crate) looked: Mutex<Looked>,
}

/// What the autopilot sees at each look.
#[derive(Debug, Clone, Default)]
pub(crate) struct Looked {
    /// The other members; empty unless this node leads.
    pub(crate) members: Vec<Seen>,
    /// See [`Status::stalled`].
    pub(crate) stalled: Option<Duration>,
}

impl<R: AsyncRuntime> Inner<R> {
    pub(crate) fn metrics(&self) -> RaftMetrics<Types<R>> {
        // Cloned at once: a borrow that is held blocks openraft's core.
        self.raft.metrics().borrow_watched().clone()
    }

    /// Refuses when the replica has a fatal reason, its own or openraft's.
    pub(crate) fn running(&self) -> Result<(), RequestError> {
        self.net.identity.takes_part()?;
        self.state.running()?;
        self.raft.metrics().borrow_watched().running_state.as_ref().map(|_| ()).map_err(stopped)
    }

    pub(crate) fn leader(&self) -> Option<(u64, Option<Member>)> {
        let watched = self.raft.server_metrics();
        let metrics = watched.borrow_watched();
        let leader = metrics.current_leader?;
        Some((leader, metrics.membership_config.get_node(&leader).cloned()))
    }

    /// What of `commands` must not enter the log, by position; decided on everything that was committed before the call.
    async fn gate(&self, commands: &[EncodedCommand]) -> Result<Option<Vec<Option<Rejection>>>, RequestError> {
        let refused = || gate::refused(commands, self.state.published().layout.as_deref());
        if refused().is_none() {
            return Ok(None);
        }
        // Perhaps this replica is only behind, as a new leader is for a moment.
        self.wait(Freshness::Linearizable).await?;
        Ok(refused())
    }

    /// Where this node's own commands come from.
    pub(crate) fn origin(&self) -> Origin {
        let request = current_request().unwrap_or_else(|| RequestId::new(self.env.random()));
        Origin::new(Principal::Node(self.options.name.clone()), request)
    }

    /// What this node wants by itself, if it leads.
    pub(crate) async fn propose_own(&self, command: Command) -> Result<Vec<Outcome>, RequestError> {
        self.propose_here(Proposal::new(self.origin(), [command])).await
    }

    pub(crate) async fn propose_here(&self, proposal: Proposal) -> Result<Vec<Outcome>, RequestError> {
        self.running()?;
        let Some(refused) = self.gate(&proposal.commands).await? else { return self.submit(proposal).await };
        let admitted = gate::admitted(proposal, &refused);
        let outcomes = if admitted.commands.is_empty() { Vec::new() } else { self.submit(admitted).await? };
        Ok(gate::merged(refused, outcomes))
    }

    /// Puts commands that passed the gate into the queue, and waits for what becomes of them.
    async fn submit(&self, proposal: Proposal) -> Result<Vec<Outcome>, RequestError> {
        let (reply, answer) = oneshot::channel();
        {
            let proposals = self.proposals.lock().unwrap_or_else(PoisonError::into_inner);
            let queue = proposals.as_ref().ok_or_else(|| stopped("the node is shutting down"))?;
            queue.try_send(Waiting { proposal, reply }).map_err(|error| match error {
                mpsc::error::TrySendError::Full(_) => RequestError::new(
                    Class::Exhausted,
                    ErrorCode::Overloaded,
                    "cannot accept the proposal: the Raft proposal queue is full; retry later",
                ),
                mpsc::error::TrySendError::Closed(_) => stopped("the node is shutting down"),
            })?;
        }
        match timeout(self.env.as_ref(), self.options.deadline, answer).await {
            Some(Ok(outcome)) => outcome,
            Some(Err(_)) => Err(unknown("the replica has stopped")),
            None => Err(unknown("the proposal was not committed before the timeout")),
        }
    }

    /// As [`Inner::forward`], to who leads. Ends soon after another one is known to lead: a site that went dark answers
    /// nothing, and its connections take longer to break than the others need to elect.
    async fn forward_to_leader<C: Call>(
        &self,
        leader: u64,
        member: &Member,
        call: C,
        limit: Duration,
    ) -> Result<C::Reply, RequestError> {
        let mut changes = self.raft.server_metrics();
        let mut call = Box::pin(self.forward(leader, member, call, limit));
        while self.leader().is_none_or(|(now, _)| now == leader) {
            match select(call, Box::pin(changes.changed())).await {
                Either::Left((reply, _)) => return reply,
                // It was sent: whoever leads may do it all the same.
                Either::Right((Err(_), _)) => {
                    return Err(unknown("the replica that forwarded the request has stopped"));
                }
                Either::Right((Ok(()), pending)) => call = pending,
            }
        }
        pacsvault_model::sometimes!("recovery: leader changed while it was asked");
        // One that is alive and was deposed still tells what it knows.
        let told = timeout(self.env.as_ref(), LEADER_PAUSE * 2, call).await;
        told.unwrap_or_else(|| Err(unknown("the leader changed during the request")))
    }

    pub(crate) async fn forward<C: Call>(
        &self,
        leader: u64,
        member: &Member,
        call: C,
        limit: Duration,
    ) -> Result<C::Reply, RequestError> {
        self.net.call(&self.net.target(leader, member), call, limit).await
    }

    fn remaining(&self, deadline: MonoTime) -> Duration {
        deadline.0.saturating_sub(self.env.now().0)
    }

    fn deadline(&self) -> MonoTime {
        MonoTime(self.env.now().0 + self.options.deadline)
    }

    async fn attempt(&self, proposal: &Proposal, deadline: MonoTime) -> Result<Vec<Outcome>, RequestError> {
        match self.leader() {
            Some((leader, _)) if leader == self.net.identity.replica() => self.propose_here(proposal.clone()).await,
            Some((leader, Some(member))) => {
                self.forward_to_leader(leader, &member, proposal.clone(), self.remaining(deadline)).await
            }
            _ => Err(no_leader()),
        }
    }

    async fn attempt_index(&self, deadline: MonoTime) -> Result<LogIndex, RequestError> {
        match self.leader() {
            Some((leader, _)) if leader == self.net.identity.replica() => self.read_index().await,
            Some((leader, Some(member))) => {
                self.forward_to_leader(leader, &member, GetReadIndex, self.remaining(deadline)).await
            }
            _ => Err(no_leader()),
        }
    }

    /// Repeats `attempt` while it faults with a class that `again` allows, until the deadline.
    async fn persist<'a, T>(
        &'a self,
        deadline: MonoTime,
        again: fn(Class) -> bool,
        attempt: impl Fn() -> BoxFuture<'a, Result<T, RequestError>> + Send + Sync,
    ) -> Result<T, RequestError> {
        let mut changes = self.raft.server_metrics();
        loop {
            let fault = match attempt().await {
                Err(fault) if again(fault.class) => fault,
                ended => return ended,
            };
            self.running()?;
            if self.stopped.load(Ordering::SeqCst) || self.remaining(deadline).is_zero() {
                return Err(fault);
            }
            let pause = self.env.sleep(LEADER_PAUSE.min(self.remaining(deadline)));
            if let Either::Left((Err(_), _)) = select(Box::pin(changes.changed()), pause).await {
                return Err(stopped("the Raft task has exited"));
            }
        }
    }

    pub(crate) async fn propose(&self, proposal: Proposal) -> Result<Vec<Outcome>, RequestError> {
        check_readable(&proposal)?;
        self.running()?;
        // Here already: a leader of an older release would not even understand the request.
        let Some(refused) = self.gate(&proposal.commands).await? else { return self.propose_admitted(proposal).await };
        let admitted = gate::admitted(proposal, &refused);
        let outcomes = if admitted.commands.is_empty() { Vec::new() } else { self.propose_admitted(admitted).await? };
        Ok(gate::merged(refused, outcomes))
    }

    async fn propose_admitted(&self, proposal: Proposal) -> Result<Vec<Outcome>, RequestError> {
        let deadline = self.deadline();
        let attempt = || -> BoxFuture<'_, _> { Box::pin(self.attempt(&proposal, deadline)) };
        self.persist(deadline, |class| class == Class::Retry, attempt).await
    }

    pub(crate) async fn read_index(&self) -> Result<LogIndex, RequestError> {
        self.running()?;
        let asked = self.raft.get_read_linearizer(ReadPolicy::ReadIndex);
        let answered = timeout(self.env.as_ref(), self.options.deadline, asked).await.ok_or_else(no_leader)?;
        match answered {
            Ok(linearizer) => Ok(LogIndex(linearizer.read_log_id().index())),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => Err(not_leader(&forward)),
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(no_leader()),
            Err(RaftError::Fatal(fatal)) => Err(stopped(fatal)),
        }
    }

    pub(crate) async fn applied_at_least(&self, index: LogIndex, deadline: MonoTime) -> Result<LogIndex, RequestError> {
        if let Some(applied) = self.state.when_applied(index) {
            let behind = || {
                let message =
                    format!("this replica did not apply log entry {index} before the timeout; try another node");
                RequestError::new(Class::Retry, ErrorCode::ReplicaLagging, message)
            };
            let woken = timeout(self.env.as_ref(), self.remaining(deadline), applied).await;
            woken.and_then(Result::ok).ok_or_else(|| self.running().err().unwrap_or_else(behind))?;
        }
        self.running()?;
        self.state.readable()?;
        Ok(self.state.published().applied)
    }

    pub(crate) async fn wait(&self, freshness: Freshness) -> Result<LogIndex, RequestError> {
        self.running()?;
        let deadline = self.deadline();
        let index = match freshness {
            Freshness::AtLeast(index) => index,
            // Asking again is harmless: a later index is only fresher.
            Freshness::Linearizable | Freshness::AsOf(_) => {
                let attempt = || -> BoxFuture<'_, _> { Box::pin(self.attempt_index(deadline)) };
                self.persist(deadline, |class| matches!(class, Class::Retry | Class::Unknown), attempt).await?
            }
        };
        self.applied_at_least(index, deadline).await
    }

    pub(crate) async fn transfer_leader(&self, to: NodeId) -> Result<(), RequestError> {
        self.running()?;
        let metrics = self.metrics();
        if metrics.state != ServerState::Leader {
            return Err(RequestError::new(
                Class::Retry,
                ErrorCode::NotLeader,
                "cannot transfer leadership: this node is not the leader",
            ));
        }
        if to == self.options.node {
            return Ok(());
        }
        let Some(voter) = metrics.membership_config.voter_ids().find(|voter| node_of(*voter) == to) else {
            return Err(RequestError::new(
                Class::Reject,
                ErrorCode::LeaderTransferFailed,
                format!("cannot transfer leadership: node {to} is not a voter"),
            ));
        };
        self.raft.trigger().transfer_leader(voter).await.map_err(stopped)?;
        let deadline = self.deadline();
        let taken = || -> BoxFuture<'_, Result<(), RequestError>> {
            let fault = || {
                RequestError::new(
                    Class::Retry,
                    ErrorCode::LeaderTransferFailed,
                    format!("cannot transfer leadership: node {to} did not become the leader before the timeout"),
                )
            };
            let leads = self.leader().is_some_and(|(leader, _)| leader == voter);
            Box::pin(std::future::ready(if leads { Ok(()) } else { Err(fault()) }))
        };
        self.persist(deadline, |class| class == Class::Retry, taken).await
    }

    pub(crate) async fn initialise(&self) -> Result<(), RequestError> {
        self.running()?;
        let (own, refused) =
            (self.net.identity.replica(), |why| RequestError::new(Class::Reject, ErrorCode::AlreadyInitialized, why));
        if node_of(own).0 != own {
            return Err(refused(
                "cannot initialize the cluster: this node was a member before it was rolled back; wait for the leader \
                 to add it again"
                    .to_owned(),
            ));
        }
        let members = std::collections::BTreeMap::from([(own, self.options.member())]);
        match self.raft.initialize(members).await {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(error @ (InitializeError::NotAllowed(_) | InitializeError::NotInMembers(_)))) => {
                Err(refused(error.to_string()))
            }
            Err(RaftError::Fatal(fatal)) => Err(stopped(fatal)),
        }
    }

    pub(crate) async fn stop(&self) {
        self.stopped.store(true, Ordering::SeqCst);
        self.proposals.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not shut down cleanly");
        }
        self.net.log.start_drain();
        let state = self.state.clone();
        if let Some(Err(error)) = blocking(self.env.as_ref(), move || state.flush()).await {
            tracing::warn!(%error, "cannot flush the catalog; the Raft log will be replayed at the next start");
        }
    }

    /// Ends this replica because its state is not what the others made of the same log.
    pub(crate) async fn stop_as_wrong(&self, why: &str) {
        self.state.fail(why);
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not shut down cleanly");
        }
    }

    /// See [`Status::leaderless`].
    pub(crate) fn leaderless(&self, metrics: &RaftMetrics<Types<R>>) -> Option<Duration> {
        if self.net.identity.takes_part().is_err() {
            return Some(self.net.leader_silence().unwrap_or_else(|| self.net.age()));
        }
        let silence = match metrics.current_leader {
            Some(leader) if leader == metrics.id => {
                if metrics.membership_config.voter_ids().eq([leader]) {
                    return None;
                }
                metrics.last_quorum_acked.as_ref().map(|acked| acked.elapsed())
            }
            // A leader that was never heard is remembered from before this process began.
            _ if self.net.leader_silence().is_none() => return Some(self.net.age()),
            // Between two leaders there is none for a moment, which is no reason to send clients away.
            _ => self.net.leader_silence(),
        };
        let silence = silence.unwrap_or_else(|| self.net.age());
        (silence > self.options.election_max * LEADER_SILENT_ELECTIONS).then_some(silence)
    }

    /// See [`Status::time_ahead`].
    fn time_ahead(&self, metrics: &RaftMetrics<Types<R>>) -> Option<Duration> {
        let voters = metrics.membership_config.get_joint_config();
        let reached = self.net.clocks.reached(voters, self.net.own_clock(), self.env.now())?;
        let ahead = self.state.published().time.0.saturating_sub(reached.0);
        (ahead > AHEAD_MILLIS).then(|| Duration::from_millis(ahead))
    }

    pub(crate) fn status(&self) -> Status {
        let metrics = self.metrics();
        let leads = metrics.state == ServerState::Leader;
        let now = self.env.now();
        let looked = self.looked.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let published = self.state.published();
        let membership = &metrics.membership_config;
        let joint = membership.get_joint_config().len() > 1;
        let stopped =
            || published.fatal.clone().or_else(|| metrics.running_state.as_ref().err().map(ToString::to_string));
        let standing = self.net.identity.standing();
        let reset_pending = matches!(standing, Standing::BeginsAnew);
        let fatal = match standing {
            Standing::TakesPart => stopped(),
            // openraft stopped, as it should. The process goes on: its volumes are as good as before.
            Standing::Left { .. } => published.fatal.clone(),
            Standing::BeginsAnew => Some(BEGINS_ANEW.to_owned()),
        };
        Status {
            node: self.options.node,
            leader: metrics.current_leader.map(node_of),
            leaderless: self.leaderless(&metrics),
            term: Term(metrics.current_term),
            last_log: LogIndex(metrics.last_log_index.unwrap_or(0)),
            last_term: Term(self.net.log.last().map_or(0, |last| last.leader_id.term)),
            applied: published.applied,
            digest: published.digest,
            voters: membership.voter_ids().map(node_of).collect(),
            learners: membership.membership().learner_ids().map(node_of).collect(),
            joint,
            fatal,
            reset_pending,
            stalled: looked.stalled,
            lost_upto: self.net.identity.lacks(self.net.log.last_index()).map(LogIndex),
            members: if leads { looked.members } else { Vec::new() },
            clocks: if leads { self.net.clocks.offsets(self.net.own_clock(), now) } else { Vec::new() },
            time_ahead: if leads { self.time_ahead(&metrics) } else { None },
        }
    }
}

pub(crate) fn no_leader() -> RequestError {
    RequestError::new(
        Class::Retry,
        ErrorCode::NoLeader,
        "no leader is known; check that a majority of voters is running and reachable",
    )
}

/// Refuses what no replica could read from the log: it would stop all of them.
pub(crate) fn check_readable(proposal: &Proposal) -> Result<(), RequestError> {
    let count = proposal.commands.len();
    if count == 0 || count > COMMANDS_PER_ENTRY_MAX {
        let message = format!(
            "a proposal must contain between 1 and {COMMANDS_PER_ENTRY_MAX} commands, but this one contains {count}"
        );
        return Err(RequestError::new(Class::Reject, ErrorCode::RequestTooLarge, message));
    }
    let somebody = on_behalf_of(proposal.origin.on_behalf_of.clone());
    somebody
        .map(drop)
        .map_err(|invalid| RequestError::new(Class::Reject, ErrorCode::InvalidArgument, invalid.to_string()))
}
