//! Batches proposals into log entries on the leader, submits the entries in order, and returns each
//! proposal's outcomes.
//!
//! # Invariants
//!
//! - At most `queue_max` proposals are queued, and further ones are rejected.
//! - At most [`ENTRIES_IN_FLIGHT_MAX`] entries are uncommitted, and further ones wait.
//! - A proposal is never split across entries. An entry has at most `COMMANDS_PER_ENTRY_MAX`
//!   commands, and at most `entry_bytes_max` bytes unless it consists of a single larger proposal.
//! - A proposal waits to be batched only while other entries are in flight, and for no longer than
//!   `linger` after the previous entry.
//! - An entry's timestamp is a time that a majority of the voters' clocks has reached.

use std::{pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::{Either, select};
use openraft::{
    AsyncRuntime, Raft,
    async_runtime::watch::WatchReceiver,
    errors::{ClientWriteError, ForwardToLeader},
    impls::OneshotResponder,
};
use pacsvault_model::{
    catalog::{Command, Outcome},
    ids::WallMillis,
    limits::COMMANDS_PER_ENTRY_MAX,
    wire::{Entry, Proposal},
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};

use crate::{
    network::Network,
    state::StateMachine,
    types::{EncodedEntry, Types},
};

/// The maximum number of entries that are proposed but not yet applied. With the default
/// `entry_bytes_max` and no oversized proposals, they take at most 128 × 256 KiB = 32 MiB. The
/// limit allows 1,600 entries/s at a round-trip time of 80 ms.
pub const ENTRIES_IN_FLIGHT_MAX: usize = 128;

type ProposalResult = Result<Vec<Outcome>, RequestError>;
type ReplySender = oneshot::Sender<ProposalResult>;

/// A queued proposal and the channel for its result.
pub(crate) struct PendingProposal {
    pub(crate) proposal: Proposal,
    pub(crate) reply: ReplySender,
}

/// Returns the error for a request that was not executed because this node is not the leader.
pub(crate) fn not_leader<R: AsyncRuntime>(forward: &ForwardToLeader<Types<R>>) -> RequestError {
    let leader = forward.leader_node.as_ref();
    let message = match leader.and_then(|member| member.name.as_ref()) {
        Some(leader) => format!(
            "this node is not the leader ({:?}); the last known leader is node {}",
            forward.reason, leader
        ),
        None => format!(
            "this node is not the leader ({:?}), and no leader is known",
            forward.reason
        ),
    };
    RequestError::new(Class::Retry, ErrorCode::NotLeader, message)
}

/// Returns the error for a proposal that may still be applied.
pub(crate) fn unknown_outcome(reason: impl std::fmt::Display) -> RequestError {
    let message =
        format!("the outcome of the request is unknown ({reason}); retry it with the same IDs");
    RequestError::new(Class::Unknown, ErrorCode::UnknownOutcome, message)
}

/// Batches proposals into entries.
pub(crate) struct Batcher<R: AsyncRuntime> {
    pub(crate) raft: Raft<Types<R>, StateMachine>,
    pub(crate) net: Arc<Network>,
    pub(crate) queue: mpsc::Receiver<PendingProposal>,
    pub(crate) entry_bytes_max: usize,
    pub(crate) linger: Duration,
    pub(crate) follows_clock_jumps: bool,
}

#[derive(Default)]
struct ProposalBatch {
    proposals: Vec<PendingProposal>,
    commands: usize,
    size_bytes: usize,
}

impl ProposalBatch {
    fn can_add(&self, next: &Proposal, bytes_max: usize) -> bool {
        self.proposals.is_empty()
            || (self.commands + next.commands.len() <= COMMANDS_PER_ENTRY_MAX
                && self.size_bytes + next.encoded_len() <= bytes_max)
    }

    fn add(&mut self, next: PendingProposal) {
        self.commands += next.proposal.commands.len();
        self.size_bytes += next.proposal.encoded_len();
        self.proposals.push(next);
    }
}

impl<R: AsyncRuntime> Batcher<R> {
    /// Runs until the queue is closed and empty.
    pub(crate) async fn run(mut self) {
        let permits = Arc::new(Semaphore::new(ENTRIES_IN_FLIGHT_MAX));
        // Each entry in flight owns one receiver, so the channel closes when none is in flight.
        let in_flight = watch::Sender::new(());
        let mut overflow: Option<PendingProposal> = None;
        let mut linger_until = Duration::ZERO;
        loop {
            let Some(first) = (match overflow.take() {
                Some(first) => Some(first),
                None => self.queue.recv().await,
            }) else {
                return;
            };
            let Ok(permit) = permits.clone().acquire_owned().await else {
                return;
            };
            let mut batch = ProposalBatch::default();
            batch.add(first);
            overflow = self.fill_batch(&mut batch, &in_flight, linger_until).await;
            linger_until = self.net.env.now().0 + self.linger;
            self.submit(batch, permit, in_flight.subscribe()).await;
        }
    }

    /// Adds queued proposals to `batch`. While entries are in flight, also waits for new proposals
    /// until `linger_until`. Returns the first proposal that did not fit.
    async fn fill_batch(
        &mut self,
        batch: &mut ProposalBatch,
        in_flight: &watch::Sender<()>,
        linger_until: Duration,
    ) -> Option<PendingProposal> {
        let all_completed = pin!(in_flight.closed());
        let mut batch_ready = select(
            all_completed,
            self.net
                .env
                .sleep(linger_until.saturating_sub(self.net.env.now().0)),
        );
        loop {
            let next = match self.queue.try_recv() {
                Ok(next) => next,
                Err(_) => match select(pin!(self.queue.recv()), &mut batch_ready).await {
                    Either::Left((Some(next), _)) => next,
                    Either::Left((None, _)) | Either::Right(_) => return None,
                },
            };
            if next.reply.is_closed() {
                continue;
            }
            if !batch.can_add(&next.proposal, self.entry_bytes_max) {
                return Some(next);
            }
            batch.add(next);
        }
    }

    /// Returns the timestamp for the next entry.
    fn time(&self, proposals: &[Proposal]) -> WallMillis {
        let membership = self
            .raft
            .metrics()
            .borrow_watched()
            .membership_config
            .clone();
        let voters = membership.membership().get_joint_config();
        let evidence = self.net.time_evidence(voters);
        let mut confirmed = self.follows_clock_jumps.then_some(WallMillis(u64::MAX));
        for command in proposals.iter().flat_map(Proposal::iter) {
            if let Command::ConfirmTime(time) = command {
                confirmed = confirmed.max(Some(*time));
            }
        }
        let confirmed = confirmed.min(evidence.majority).unwrap_or(WallMillis(0));
        evidence.entry_time().max(confirmed)
    }

    async fn submit(
        &self,
        batch: ProposalBatch,
        permit: OwnedSemaphorePermit,
        in_flight: watch::Receiver<()>,
    ) {
        let mut replies = Vec::with_capacity(batch.proposals.len());
        let mut proposals = Vec::with_capacity(batch.proposals.len());
        for pending in batch.proposals {
            replies.push((pending.proposal.commands.len(), pending.reply));
            proposals.push(pending.proposal);
        }
        let entry = Entry {
            time: self.time(&proposals),
            proposals,
        };
        let data = EncodedEntry(Bytes::from(entry.encode()));
        let (responder, response) = OneshotResponder::<Types<R>, _>::new_pair();
        if let Err(stopped) = self.raft.client_write_ff(data, Some(responder)).await {
            let error = RequestError::new(
                Class::Retry,
                ErrorCode::ShuttingDown,
                format!("the replica has stopped: {stopped}"),
            );
            return respond(replies, Err(error));
        }
        self.net.env.spawn(Box::pin(async move {
            let outcomes = match response.await {
                Ok(Ok(applied)) => Ok(applied.data),
                Ok(Err(ClientWriteError::ForwardToLeader(forward))) => Err(not_leader(&forward)),
                Ok(Err(error)) => Err(unknown_outcome(error)),
                Err(_) => Err(unknown_outcome("the replica has stopped")),
            };
            drop((permit, in_flight));
            respond(replies, outcomes);
        }));
    }
}

/// Sends each caller the outcomes of its own commands. Callers that no longer wait are skipped.
fn respond(replies: Vec<(usize, ReplySender)>, outcomes: ProposalResult) {
    match outcomes {
        Err(error) => {
            for (_, reply) in replies {
                let _ = reply.send(Err(error.clone()));
            }
        }
        Ok(outcomes) => {
            let mut outcomes = outcomes.into_iter();
            for (count, reply) in replies {
                let own_outcomes: Vec<Outcome> = outcomes.by_ref().take(count).collect();
                assert_eq!(
                    own_outcomes.len(),
                    count,
                    "INVARIANT: one outcome per command"
                );
                let _ = reply.send(Ok(own_outcomes));
            }
        }
    }
}
