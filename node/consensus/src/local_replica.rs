//! The operations of a running replica: proposals, linearizable reads, leadership transfer and
//! status. The public handle and the background tasks share this state.
//!
//! # Invariants
//!
//! - A request that has been forwarded once is never forwarded again.
//! - After a fatal error, the replica no longer proposes, reads, votes or offers snapshots. Each
//!   such call fails with class `Retry`, so that the caller tries another node.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future::{Either, select};
use openraft::{
    AsyncRuntime, Instant, Raft, RaftMetrics, ReadPolicy, ServerState,
    async_runtime::watch::WatchReceiver,
    errors::{LinearizableReadError, RaftError},
};
use pacsvault_model::{
    catalog::{Command, Outcome, Rejection},
    config::ClusterConfig,
    ids::{LogIndex, NodeId, Term},
    limits::COMMANDS_PER_ENTRY_MAX,
    origin::{Origin, Principal, RequestId},
    wire::{EncodedCommand, Proposal, parse_on_behalf_of},
};
use pacsvault_ports::{
    BoxFuture,
    env::{MonoTime, SharedEnv, blocking, timeout},
    peer::{Call, Class, ErrorCode, Freshness, GetReadIndex, RequestError},
    trace_context::current_request_id,
};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::{
    clock::TimeEvidence,
    gate,
    identity::Participation,
    network::Network,
    options::Options,
    propose::{PendingProposal, not_leader, unknown_outcome},
    replica::{MemberStatus, RESET_PENDING_REASON, Status, StorageStatus},
    server::Server,
    state::{State, StateMachine, stopped},
    types::{Member, Types, node_of},
};

/// The delay before a request is retried if the leader has not changed in the meantime.
const LEADER_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A leader is no longer reported after this many maximum election timeouts without contact. By
/// then another leader has been elected, unless a majority of the voters is unreachable.
const LEADERLESS_ELECTION_TIMEOUTS: u32 = 3;

/// The state of a running replica.
pub(crate) struct LocalReplica<R: AsyncRuntime> {
    pub(crate) options: Options,
    pub(crate) env: SharedEnv,
    pub(crate) raft: Raft<Types<R>, StateMachine>,
    pub(crate) state: Arc<State>,
    pub(crate) net: Arc<Network>,
    pub(crate) server: Arc<Server<R>>,
    pub(crate) proposals: Mutex<Option<mpsc::Sender<PendingProposal>>>,
    pub(crate) stopped: AtomicBool,
    pub(crate) autopilot_report: Mutex<AutopilotReport>,
    pub(crate) replacement: Mutex<ReplacementProgress>,
}

/// The result of the latest attempt to replace this replica because it is corrupt.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReplacementProgress {
    /// See [`StorageStatus::replacement_obstacle`].
    pub(crate) obstacle: Option<String>,
    /// Whether the replica has stopped and no further attempt will be made.
    pub(crate) is_finished: bool,
}

/// The observations from the autopilot's latest tick.
#[derive(Debug, Clone, Default)]
pub(crate) struct AutopilotReport {
    /// The other members. Empty unless this node is the leader.
    pub(crate) members: Vec<MemberStatus>,
    /// See [`Status::stalled`].
    pub(crate) stalled: Option<Duration>,
}

impl<R: AsyncRuntime> LocalReplica<R> {
    pub(crate) fn metrics(&self) -> RaftMetrics<Types<R>> {
        // Clone immediately, because an outstanding borrow blocks openraft's core task.
        self.raft.metrics().borrow_watched().clone()
    }

    /// Fails if the replica is retired, or if it or openraft has stopped with a fatal error.
    pub(crate) fn ensure_running(&self) -> Result<(), RequestError> {
        self.net.identity.ensure_active()?;
        self.state.ensure_running()?;
        self.raft
            .metrics()
            .borrow_watched()
            .running_state
            .as_ref()
            .map(|_| ())
            .map_err(stopped)
    }

    /// Like [`LocalReplica::ensure_running`], but also fails while the replica is withdrawn.
    fn ensure_serving(&self) -> Result<(), RequestError> {
        self.ensure_running()?;
        self.net.storage.ensure_in_service()
    }

    /// Returns the replica ID of the last known leader, and its entry in the membership if there is
    /// one.
    pub(crate) fn leader(&self) -> Option<(u64, Option<Member>)> {
        let receiver = self.raft.server_metrics();
        let metrics = receiver.borrow_watched();
        let leader = metrics.current_leader?;
        Some((leader, metrics.membership_config.get_node(&leader).cloned()))
    }

    /// Returns the rejection, if any, for each of `commands`, or `None` if all may enter the log. A
    /// rejection reflects everything that was committed before the call.
    async fn check_versions(
        &self,
        commands: &[EncodedCommand],
    ) -> Result<Option<Vec<Option<Rejection>>>, RequestError> {
        let check = || gate::check_commands(commands, self.state.published().layout.as_deref());
        if check().is_none() {
            return Ok(None);
        }
        // This replica may just be behind, as a new leader briefly is. Catch up and check again.
        self.wait(Freshness::Linearizable).await?;
        Ok(check())
    }

    /// Returns the origin for commands that this node proposes on its own behalf.
    pub(crate) fn origin(&self) -> Origin {
        let request = current_request_id().unwrap_or_else(|| RequestId::new(self.env.random()));
        Origin::new(Principal::Node(self.options.name.clone()), request)
    }

    /// Proposes a command on this node's own behalf. Fails unless this node is the leader.
    pub(crate) async fn propose_own(&self, command: Command) -> Result<Vec<Outcome>, RequestError> {
        self.propose_as_leader(Proposal::new(self.origin(), [command]))
            .await
    }

    pub(crate) async fn propose_as_leader(
        &self,
        proposal: Proposal,
    ) -> Result<Vec<Outcome>, RequestError> {
        self.ensure_serving()?;
        let Some(rejections) = self.check_versions(&proposal.commands).await? else {
            return self.submit(proposal).await;
        };
        let admitted = gate::remove_rejected(proposal, &rejections);
        let outcomes = if admitted.commands.is_empty() {
            Vec::new()
        } else {
            self.submit(admitted).await?
        };
        Ok(gate::merge_outcomes(rejections, outcomes))
    }

    /// Enqueues a proposal that has passed the version check, and waits for its outcomes.
    async fn submit(&self, proposal: Proposal) -> Result<Vec<Outcome>, RequestError> {
        let (reply, response) = oneshot::channel();
        {
            let proposals = self.proposals.lock();
            let queue = proposals
                .as_ref()
                .ok_or_else(|| stopped("the node is shutting down"))?;
            queue
                .try_send(PendingProposal { proposal, reply })
                .map_err(|error| match error {
                    mpsc::error::TrySendError::Full(_) => RequestError::new(
                        Class::Exhausted,
                        ErrorCode::Overloaded,
                        "cannot accept the proposal: the Raft proposal queue is full; retry later",
                    ),
                    mpsc::error::TrySendError::Closed(_) => stopped("the node is shutting down"),
                })?;
        }
        match timeout(self.env.as_ref(), self.options.deadline, response).await {
            Some(Ok(outcome)) => outcome,
            Some(Err(_)) => Err(unknown_outcome("the replica has stopped")),
            None => Err(unknown_outcome(
                "the proposal was not committed before the timeout",
            )),
        }
    }

    /// Forwards `call` to the leader, and gives up soon after another node becomes the leader.
    ///
    /// A site that is cut off sends no response, and its connections take longer to time out than
    /// the other sites take to elect a leader.
    async fn forward_to_leader<C: Call>(
        &self,
        leader: u64,
        member: &Member,
        call: C,
        limit: Duration,
    ) -> Result<C::Reply, RequestError> {
        let mut changes = self.raft.server_metrics();
        let mut call = Box::pin(self.forward(leader, member, call, limit));
        while self.leader().is_none_or(|(current, _)| current == leader) {
            match select(call, Box::pin(changes.changed())).await {
                Either::Left((reply, _)) => return reply,
                // The request was sent, so the leader may still execute it.
                Either::Right((Err(_), _)) => {
                    return Err(unknown_outcome(
                        "the replica that forwarded the request has stopped",
                    ));
                }
                Either::Right((Ok(()), pending)) => call = pending,
            }
        }
        pacsvault_model::sometimes!("recovery: leader changed during a request");
        // A deposed leader that is still running can report the outcome, so wait briefly for it.
        let late_response = timeout(self.env.as_ref(), LEADER_RETRY_DELAY * 2, call).await;
        late_response
            .unwrap_or_else(|| Err(unknown_outcome("the leader changed during the request")))
    }

    pub(crate) async fn forward<C: Call>(
        &self,
        leader: u64,
        member: &Member,
        call: C,
        limit: Duration,
    ) -> Result<C::Reply, RequestError> {
        self.net
            .call(&self.net.target(leader, member), call, limit)
            .await
    }

    fn remaining(&self, deadline: MonoTime) -> Duration {
        deadline.0.saturating_sub(self.env.now().0)
    }

    fn deadline(&self) -> MonoTime {
        MonoTime(self.env.now().0 + self.options.deadline)
    }

    async fn try_propose(
        &self,
        proposal: &Proposal,
        deadline: MonoTime,
    ) -> Result<Vec<Outcome>, RequestError> {
        match self.leader() {
            Some((leader, _)) if leader == self.net.identity.replica_id() => {
                self.propose_as_leader(proposal.clone()).await
            }
            Some((leader, Some(member))) => {
                self.forward_to_leader(leader, &member, proposal.clone(), self.remaining(deadline))
                    .await
            }
            _ => Err(no_leader()),
        }
    }

    async fn try_read_index(&self, deadline: MonoTime) -> Result<LogIndex, RequestError> {
        match self.leader() {
            Some((leader, _)) if leader == self.net.identity.replica_id() => {
                self.read_index().await
            }
            Some((leader, Some(member))) => {
                self.forward_to_leader(leader, &member, GetReadIndex, self.remaining(deadline))
                    .await
            }
            _ => Err(no_leader()),
        }
    }

    /// Repeats `attempt` until the deadline, for as long as it fails with a class that
    /// `is_retryable` accepts.
    async fn retry_until<'a, T>(
        &'a self,
        deadline: MonoTime,
        is_retryable: fn(Class) -> bool,
        attempt: impl Fn() -> BoxFuture<'a, Result<T, RequestError>> + Send + Sync,
    ) -> Result<T, RequestError> {
        let mut changes = self.raft.server_metrics();
        loop {
            let error = match attempt().await {
                Err(error) if is_retryable(error.class) => error,
                result => return result,
            };
            self.ensure_serving()?;
            if self.stopped.load(Ordering::SeqCst) || self.remaining(deadline).is_zero() {
                return Err(error);
            }
            let pause = self
                .env
                .sleep(LEADER_RETRY_DELAY.min(self.remaining(deadline)));
            if let Either::Left((Err(_), _)) = select(Box::pin(changes.changed()), pause).await {
                return Err(stopped("the Raft task has exited"));
            }
        }
    }

    pub(crate) async fn propose(&self, proposal: Proposal) -> Result<Vec<Outcome>, RequestError> {
        validate_proposal(&proposal)?;
        self.ensure_serving()?;
        // Check before forwarding, because a leader of an older release could not even decode the
        // request.
        let Some(rejections) = self.check_versions(&proposal.commands).await? else {
            return self.propose_admitted(proposal).await;
        };
        let admitted = gate::remove_rejected(proposal, &rejections);
        let outcomes = if admitted.commands.is_empty() {
            Vec::new()
        } else {
            self.propose_admitted(admitted).await?
        };
        Ok(gate::merge_outcomes(rejections, outcomes))
    }

    async fn propose_admitted(&self, proposal: Proposal) -> Result<Vec<Outcome>, RequestError> {
        let deadline = self.deadline();
        let attempt = || -> BoxFuture<'_, _> { Box::pin(self.try_propose(&proposal, deadline)) };
        self.retry_until(deadline, |class| class == Class::Retry, attempt)
            .await
    }

    pub(crate) async fn read_index(&self) -> Result<LogIndex, RequestError> {
        self.ensure_serving()?;
        let request = self.raft.get_read_linearizer(ReadPolicy::ReadIndex);
        let response = timeout(self.env.as_ref(), self.options.deadline, request)
            .await
            .ok_or_else(no_leader)?;
        match response {
            Ok(linearizer) => Ok(LogIndex(linearizer.read_log_id().index())),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(not_leader(&forward))
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(no_leader()),
            Err(RaftError::Fatal(fatal)) => Err(stopped(fatal)),
        }
    }

    /// Waits until this replica has applied `index`, and returns its applied index. Fails at
    /// `deadline`.
    pub(crate) async fn applied_at_least(
        &self,
        index: LogIndex,
        deadline: MonoTime,
    ) -> Result<LogIndex, RequestError> {
        if let Some(applied) = self.state.when_applied(index) {
            if self.raft.server_metrics().borrow_watched().state == ServerState::Learner {
                self.announce_reader();
            }
            let lagging_error = || {
                let message = format!(
                    "this replica did not apply log entry {index} before the timeout; try another \
                     node"
                );
                RequestError::new(Class::Retry, ErrorCode::ReplicaLagging, message)
            };
            let wakeup = timeout(self.env.as_ref(), self.remaining(deadline), applied).await;
            wakeup
                .and_then(Result::ok)
                .ok_or_else(|| self.ensure_serving().err().unwrap_or_else(lagging_error))?;
        }
        self.ensure_serving()?;
        self.state.ensure_readable()?;
        Ok(self.state.published().applied)
    }

    fn announce_reader(&self) {
        if let Some((leader, Some(member))) = self.leader() {
            self.net.announce_reader(leader, member);
        }
    }

    pub(crate) async fn wait(&self, freshness: Freshness) -> Result<LogIndex, RequestError> {
        self.ensure_serving()?;
        let deadline = self.deadline();
        let index = match freshness {
            Freshness::AtLeast(index) => index,
            Freshness::Local => LogIndex(0),
            // Retrying is safe even after an unknown outcome, because a later read index is only
            // more recent.
            Freshness::Linearizable | Freshness::AsOf(_) => {
                let attempt = || -> BoxFuture<'_, _> { Box::pin(self.try_read_index(deadline)) };
                self.retry_until(
                    deadline,
                    |class| matches!(class, Class::Retry | Class::Unknown),
                    attempt,
                )
                .await?
            }
        };
        self.applied_at_least(index, deadline).await
    }

    pub(crate) async fn transfer_leader(&self, to: NodeId) -> Result<(), RequestError> {
        self.ensure_serving()?;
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
        let name = self.net.name_of(to.0);
        let Some(voter) = metrics
            .membership_config
            .voter_ids()
            .find(|voter| node_of(*voter) == to)
        else {
            return Err(RequestError::new(
                Class::Reject,
                ErrorCode::Rejected,
                format!("cannot transfer leadership: node {name} is not a voter"),
            ));
        };
        self.raft
            .trigger()
            .transfer_leader(voter)
            .await
            .map_err(stopped)?;
        let deadline = self.deadline();
        let check_transferred = || -> BoxFuture<'_, Result<(), RequestError>> {
            let error = || {
                RequestError::new(
                    Class::Retry,
                    ErrorCode::Rejected,
                    format!(
                        "cannot transfer leadership: node {name} did not become the leader before \
                         the timeout"
                    ),
                )
            };
            let is_leader = self.leader().is_some_and(|(leader, _)| leader == voter);
            Box::pin(std::future::ready(if is_leader {
                Ok(())
            } else {
                Err(error())
            }))
        };
        self.retry_until(deadline, |class| class == Class::Retry, check_transferred)
            .await
    }

    pub(crate) async fn initialize(&self) -> Result<(), RequestError> {
        self.ensure_serving()?;
        let replica_id = self.net.identity.replica_id();
        let already_initialized =
            |reason| RequestError::new(Class::Reject, ErrorCode::AlreadyMember, reason);
        if node_of(replica_id).0 != replica_id {
            return Err(already_initialized(
                "cannot initialize the cluster: this node was a member before it was rolled back; \
                 wait for the leader to add it again"
                    .to_owned(),
            ));
        }
        let members = std::collections::BTreeMap::from([(replica_id, self.options.member())]);
        match self.raft.initialize(members).await {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(error)) => Err(already_initialized(error.to_string())),
            Err(RaftError::Fatal(fatal)) => Err(stopped(fatal)),
        }
    }

    pub(crate) async fn stop(&self) {
        self.stopped.store(true, Ordering::SeqCst);
        self.proposals.lock().take();
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not shut down cleanly");
        }
        self.net.log.start_drain();
        let state = self.state.clone();
        if let Some(Err(error)) = blocking(self.env.as_ref(), move || state.flush()).await {
            tracing::warn!(%error, "cannot flush the catalog; the Raft log will be replayed at the next start");
        }
    }

    /// Stops this replica because its catalog differs from the one that the other replicas built
    /// from the same log.
    pub(crate) async fn stop_diverged(&self, reason: &str) {
        self.state.fail(reason);
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not shut down cleanly");
        }
    }

    /// See [`Status::leaderless_for`].
    pub(crate) fn leaderless_for(&self, metrics: &RaftMetrics<Types<R>>) -> Option<Duration> {
        if self.net.identity.ensure_active().is_err() {
            return Some(
                self.net
                    .time_since_leader_contact()
                    .unwrap_or_else(|| self.net.uptime()),
            );
        }
        let silence = match metrics.current_leader {
            Some(leader) if leader == metrics.id => {
                if metrics.membership_config.voter_ids().eq([leader]) {
                    return None;
                }
                metrics
                    .last_quorum_acked
                    .as_ref()
                    .map(|acked| acked.elapsed())
            }
            // There has been no leader contact since startup, so any leader that openraft reports
            // is from an earlier run.
            _ if self.net.time_since_leader_contact().is_none() => return Some(self.net.uptime()),
            // A brief gap between two leaders is normal, and is no reason to send clients to
            // another node.
            _ => self.net.time_since_leader_contact(),
        };
        let silence = silence.unwrap_or_else(|| self.net.uptime());
        (silence > self.options.election_max * LEADERLESS_ELECTION_TIMEOUTS).then_some(silence)
    }

    pub(crate) fn cluster_config(&self) -> Arc<ClusterConfig> {
        self.options
            .config_override
            .clone()
            .unwrap_or_else(|| self.state.published().config)
    }

    pub(crate) fn status(&self) -> Status {
        let mut metrics = self.metrics();
        let storage = &self.net.storage;
        if storage.is_withdrawn() {
            // openraft receives no messages, so it does not learn that another node is the leader.
            let previous_leader = metrics.current_leader.filter(|id| *id != metrics.id);
            metrics.current_leader = storage
                .rejected_leader(metrics.current_term)
                .or(previous_leader);
            metrics.state = ServerState::Follower;
        }
        let is_leader = metrics.state == ServerState::Leader;
        let now = self.env.now();
        let report = self.autopilot_report.lock().clone();
        let published = self.state.published();
        let membership = &metrics.membership_config;
        let joint = [membership, &metrics.committed_membership_config]
            .iter()
            .any(|config| config.get_joint_config().len() > 1);
        let stop_reason = || {
            published.fatal.clone().or_else(|| {
                metrics
                    .running_state
                    .as_ref()
                    .err()
                    .map(ToString::to_string)
            })
        };
        let replacement = self.replacement.lock().clone();
        let may_be_replaced = storage.corruption().is_some()
            && self.options.quarantine.is_some()
            && !replacement.is_finished;
        let participation = self.net.identity.participation();
        let reset_pending = matches!(participation, Participation::ResetPending);
        let fatal = match participation {
            // The process must not exit before the replacement has been requested or ruled out.
            Participation::Active if may_be_replaced => None,
            Participation::Active => stop_reason(),
            // openraft is expected to have stopped. The process keeps running, because its volumes
            // are still usable.
            Participation::Retired { .. } => published.fatal.clone(),
            Participation::ResetPending => Some(RESET_PENDING_REASON.to_owned()),
        };
        let time = is_leader.then(|| {
            self.net
                .time_evidence(metrics.membership_config.get_joint_config())
        });
        Status {
            node: self.options.node,
            leader: metrics.current_leader.map(node_of),
            leaderless_for: self.leaderless_for(&metrics),
            term: Term(metrics.current_term),
            last_log: LogIndex(metrics.last_log_index.unwrap_or(0)),
            last_term: Term(self.net.log.last().map_or(0, |last| last.leader_id.term)),
            applied: published.applied,
            digest: published.digest,
            voters: membership.voter_ids().map(node_of).collect(),
            learners: membership
                .membership()
                .non_write_voter_ids()
                .map(node_of)
                .collect(),
            joint,
            fatal,
            reset_pending,
            stalled: report.stalled,
            storage: StorageStatus {
                stalled_for: storage.observations.stall.stalled_for(),
                corruption: storage.corruption().map(str::to_owned),
                replacement_obstacle: replacement.obstacle,
                is_replacement: self.options.is_replacement(),
            },
            missing_up_to: self
                .net
                .identity
                .missing_up_to(self.net.log.last_index())
                .map(LogIndex),
            members: if is_leader {
                report.members
            } else {
                Vec::new()
            },
            clocks: if is_leader {
                self.net.clocks.offsets(self.net.own_clock(), now)
            } else {
                Vec::new()
            },
            time_ahead: time.and_then(TimeEvidence::time_ahead),
            clock_jump: time.and_then(TimeEvidence::unexplained_jump),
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

/// Rejects a proposal that replicas would be unable to decode once it is in the log, because an
/// undecodable entry would stop every replica.
pub(crate) fn validate_proposal(proposal: &Proposal) -> Result<(), RequestError> {
    let count = proposal.commands.len();
    if count == 0 || count > COMMANDS_PER_ENTRY_MAX {
        let message = format!(
            "a proposal must contain between 1 and {COMMANDS_PER_ENTRY_MAX} commands, but this \
             one contains {count}"
        );
        return Err(RequestError::new(
            Class::Reject,
            ErrorCode::RequestTooLarge,
            message,
        ));
    }
    let delegation = parse_on_behalf_of(proposal.origin.on_behalf_of.clone());
    delegation.map(drop).map_err(|invalid| {
        RequestError::new(
            Class::Reject,
            ErrorCode::InvalidArgument,
            invalid.to_string(),
        )
    })
}
