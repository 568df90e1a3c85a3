//! Handles Raft messages from other replicas.
//!
//! # Invariants
//!
//! - A message for another cluster, node or incarnation is rejected before its request is
//!   processed.
//! - If the layout contains the sender's node ID, that node's name must match the caller's
//!   certificate.
//! - The leader or candidate that a request names must be its sender.
//! - A message to or from a replica that is known to be rolled back has no effect
//!   ([`Network::check_rollback`]).
//! - At most one snapshot is fetched at a time. A newer offer supersedes the current one.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use openraft::{
    AsyncRuntime, Raft, Snapshot, async_runtime::watch::WatchReceiver, raft::AppendError,
};
use pacsvault_model::ids::{Incarnation, LogIndex, NodeName};
use pacsvault_ports::{
    env::timeout,
    kv::RewriteError,
    peer::{Class, ErrorCode, RequestError, Target},
    task,
};
use parking_lot::{Mutex, MutexGuard};

use crate::{
    messages::{
        Append, AppendReply, ConfirmReply, ConfirmRequest, Envelope, Offer, OfferReply, ReplicaIds,
        RequestBody, RequestVote, ResponseBody, ResponseEnvelope, TransferReply, VoteReply,
        required,
    },
    network::Network,
    rows::{
        LogIdRow, RowError, VoteRow, decode_row, encode_row, member_from_row, membership_row,
        snapshot_meta,
    },
    snapshot::SnapshotDownload,
    state::{StateMachine, stopped},
    types::{SnapshotMeta, Types, Vote, node_of},
};

/// How long a voter has to confirm.
pub(crate) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(4);

/// The snapshot that is being fetched, or the result of the last fetch.
struct IncomingSnapshot {
    id: String,
    /// The vote of the leader that first offered the snapshot. The snapshot is installed under this
    /// vote.
    vote: Vote,
    /// Distinguishes this transfer from the one that it superseded.
    generation: u64,
    received_bytes: u64,
    result: Option<Result<Vote, String>>,
}

/// Handles incoming Raft messages.
pub(crate) struct Server<R: AsyncRuntime> {
    raft: Raft<Types<R>, StateMachine>,
    net: Arc<Network>,
    incoming: Mutex<Option<IncomingSnapshot>>,
}

fn rejection(code: ErrorCode, message: impl Into<String>) -> RequestError {
    RequestError::new(Class::Reject, code, message)
}

fn undecodable_request(error: RowError) -> RequestError {
    rejection(
        ErrorCode::InvalidRaftMessage,
        format!("cannot decode a Raft message: {error}"),
    )
}

/// Returns the replica that the request names as the leader or candidate, if it names one.
fn named_sender(envelope: &Envelope) -> Option<u64> {
    let vote = match envelope.body.as_ref()? {
        RequestBody::Append(append) => append.vote.as_ref(),
        RequestBody::Vote(request) | RequestBody::PreVote(request) => request.vote.as_ref(),
        RequestBody::Transfer(transfer) => transfer.vote.as_ref(),
        RequestBody::Offer(offer) => offer.vote.as_ref(),
        RequestBody::Probe(_)
        | RequestBody::Handshake(_)
        | RequestBody::Confirm(_)
        | RequestBody::Reader(())
        | RequestBody::Membership(_) => None,
    };
    vote.map(|vote| vote.node)
}

impl<R: AsyncRuntime> Server<R> {
    pub(crate) fn new(raft: Raft<Types<R>, StateMachine>, net: Arc<Network>) -> Self {
        Self {
            raft,
            net,
            incoming: Mutex::new(None),
        }
    }

    fn incoming(&self) -> MutexGuard<'_, Option<IncomingSnapshot>> {
        self.incoming.lock()
    }

    pub(crate) async fn handle(
        self: Arc<Self>,
        from: Option<NodeName>,
        message: Bytes,
    ) -> Result<Bytes, RequestError> {
        let envelope: Envelope = decode_row(message).map_err(undecodable_request)?;
        self.check_envelope(from, &envelope)?;
        self.net.state.ensure_running()?;
        self.reject_if_withdrawn(&envelope)?;
        let body = match self.net.check_rollback(&envelope).await? {
            Some(body) => body,
            None => {
                // Record the address only after the rollback check. A copy of a member's disk that
                // is started elsewhere must not divert that member's messages.
                self.record_sender_address(&envelope);
                self.clone().dispatch(envelope).await?
            }
        };
        let wall_millis = self.net.env.wall().0;
        let has_readers =
            matches!(body, ResponseBody::Append(_)) && self.net.state.take_had_waiters();
        Ok(Bytes::from(encode_row(&ResponseEnvelope {
            body: Some(body),
            wall_millis,
            has_readers,
        })))
    }

    /// Fails if this replica has withdrawn (see [`crate::storage`]). A handshake is still answered,
    /// because the sender needs this replica's record of its log to detect a rollback.
    fn reject_if_withdrawn(&self, envelope: &Envelope) -> Result<(), RequestError> {
        if matches!(envelope.body, Some(RequestBody::Handshake(_))) {
            return Ok(());
        }
        self.net.storage.ensure_in_service().inspect_err(|_| {
            if let Some(RequestBody::Append(Append {
                vote: Some(vote), ..
            })) = &envelope.body
            {
                self.net.storage.record_rejected_leader(vote);
                self.net.record_leader_contact();
            }
        })
    }

    async fn dispatch(self: Arc<Self>, envelope: Envelope) -> Result<ResponseBody, RequestError> {
        Ok(
            match required(envelope.body, "request").map_err(undecodable_request)? {
                RequestBody::Handshake(_) => {
                    let matched = self.net.match_indexes.matched(envelope.from);
                    ResponseBody::Matched(matched.as_ref().map(LogIdRow::from).unwrap_or_default())
                }
                _ if !self.net.handshake_complete.load(Ordering::SeqCst) => {
                    if let Some(candidate) = envelope.candidate {
                        let member = member_from_row(candidate).map_err(undecodable_request)?;
                        *self.net.waiting_candidate.lock() = Some((envelope.from, member));
                    }
                    let message = "this replica has just started and is still checking its Raft \
                                   log with its peers";
                    return Err(RequestError::new(
                        Class::Retry,
                        ErrorCode::ReplicaLagging,
                        message,
                    ));
                }
                RequestBody::Append(append) => self.append(append).await?,
                RequestBody::Vote(vote_request) => self.vote(vote_request).await?,
                RequestBody::PreVote(vote_request) => self.pre_vote(vote_request).await?,
                RequestBody::Transfer(transfer) => {
                    let request = transfer.into_request::<R>().map_err(undecodable_request)?;
                    let response = self
                        .raft
                        .handle_transfer_leader(request)
                        .await
                        .map_err(stopped)?;
                    ResponseBody::Transfer(TransferReply::new(&response))
                }
                RequestBody::Offer(offer) => ResponseBody::Offer(self.clone().handle_offer(offer)?),
                RequestBody::Confirm(request) => {
                    let running_state = self.raft.metrics().borrow_watched().running_state.clone();
                    running_state.map_err(stopped)?;
                    ResponseBody::Confirm(confirm(&self.net, request).await?)
                }
                RequestBody::Reader(()) => {
                    self.net
                        .followers()
                        .record_reader(envelope.from, self.net.env.now());
                    self.net.reader_announced.notify_waiters();
                    ResponseBody::Reader(())
                }
                RequestBody::Membership(_) => {
                    let metrics = self.raft.metrics();
                    let row = membership_row(&metrics.borrow_watched().membership_config);
                    ResponseBody::Membership(row)
                }
                RequestBody::Probe(ReplicaIds { ids }) => {
                    let members = self
                        .raft
                        .metrics()
                        .borrow_watched()
                        .membership_config
                        .clone();
                    let reached = self
                        .net
                        .probe_members(&members, ids, self.net.append_deadline / 2)
                        .await;
                    ResponseBody::Probe(ReplicaIds {
                        ids: reached.into_iter().collect(),
                    })
                }
            },
        )
    }

    fn check_envelope(
        &self,
        from: Option<NodeName>,
        envelope: &Envelope,
    ) -> Result<(), RequestError> {
        if envelope.cluster != self.net.cluster.0.as_slice() {
            return Err(rejection(
                ErrorCode::NodeIdentityMismatch,
                "the Raft message is addressed to another cluster",
            ));
        }
        let incarnation = Incarnation::from_slice(&envelope.incarnation);
        if node_of(envelope.to) != self.net.node || incarnation != Some(self.net.member.incarnation)
        {
            let to = node_of(envelope.to);
            let own_node = self.net.node;
            let message = format!(
                "the Raft message is addressed to another node or incarnation (recipient: node \
                 {to}, this node: {own_node})"
            );
            return Err(rejection(ErrorCode::NodeIdentityMismatch, message));
        }
        if let Some(named) = named_sender(envelope).filter(|named| *named != envelope.from) {
            let message = format!(
                "the Raft message from node {} names node {} as the leader or candidate",
                self.net.name_of(envelope.from),
                self.net.name_of(named)
            );
            return Err(rejection(ErrorCode::NodeIdentityMismatch, message));
        }
        let layout = self.net.state.published().layout;
        let sender = layout
            .as_ref()
            .and_then(|layout| layout.nodes.get(&node_of(envelope.from)));
        match (sender, from) {
            (Some(node), Some(name)) if node.name != name => {
                let message = format!(
                    "the Raft message from {name} uses node ID {}, which belongs to {}",
                    node.id, node.name
                );
                Err(rejection(ErrorCode::NodeIdentityMismatch, message))
            }
            _ => Ok(()),
        }
    }

    fn record_sender_address(&self, envelope: &Envelope) {
        let layout = self.net.state.published().layout;
        if let Some(node) = layout
            .as_ref()
            .and_then(|layout| layout.nodes.get(&node_of(envelope.from)))
        {
            self.net.record_address(node, envelope.address.clone());
        }
    }

    async fn append(&self, append: Append) -> Result<ResponseBody, RequestError> {
        let match_indexes = append.match_indexes.clone();
        let request = append.into_request::<R>().map_err(undecodable_request)?;
        let response = self.raft.append_entries(request).await.map_err(stopped)?;
        if !matches!(response, Err(AppendError::HigherVote(_))) {
            self.net.record_leader_contact();
            self.net.match_indexes.merge(&match_indexes);
        }
        Ok(ResponseBody::Append(AppendReply::new(&response)))
    }

    async fn vote(&self, vote_request: RequestVote) -> Result<ResponseBody, RequestError> {
        let request = vote_request
            .into_request::<R>()
            .map_err(undecodable_request)?;
        let response = self.raft.vote(request).await.map_err(stopped)?;
        Ok(ResponseBody::Vote(VoteReply::new(&response)))
    }

    async fn pre_vote(&self, vote_request: RequestVote) -> Result<ResponseBody, RequestError> {
        let request = vote_request
            .into_request::<R>()
            .map_err(undecodable_request)?;
        let response = self.raft.pre_vote(request).await.map_err(stopped)?;
        Ok(ResponseBody::Vote(VoteReply::new(&response)))
    }

    /// Starts to fetch an offered snapshot, or reports the progress of the fetch.
    fn handle_offer(self: Arc<Self>, offer: Offer) -> Result<OfferReply, RequestError> {
        let vote: Vote = required(offer.vote, "vote")
            .map_err(undecodable_request)?
            .into();
        let membership = required(offer.membership, "membership").map_err(undecodable_request)?;
        let meta = snapshot_meta(offer.last, membership).map_err(undecodable_request)?;
        let sender = required(offer.sender, "sender")
            .and_then(member_from_row)
            .map_err(undecodable_request)?;
        // openraft panics on a snapshot from a later term than its leader's. Such an offer is
        // forged or stale.
        if meta
            .last_log_id
            .is_some_and(|last| last.leader_id.term > vote.leader_id.term)
        {
            return Err(rejection(
                ErrorCode::InvalidRaftMessage,
                "the snapshot has a later term than its sender",
            ));
        }
        let local_vote = self.raft.metrics().borrow_watched().vote;
        if vote < local_vote {
            return Ok(OfferReply {
                vote: Some(VoteRow::from(&local_vote)),
                ..OfferReply::default()
            });
        }
        // `discard_partial_snapshot` holds the lock during I/O, which may be stalled.
        let Some(mut slot) = self.incoming.try_lock() else {
            let message = "this replica is busy with another snapshot operation; retry shortly";
            return Err(RequestError::new(
                Class::Retry,
                ErrorCode::ReplicationStalled,
                message,
            ));
        };
        // A re-elected leader offers the same snapshot again. The offer from its previous term was
        // rejected with the current vote, and returning that result now would look like success.
        let is_same = |incoming: &&IncomingSnapshot| {
            incoming.id == offer.id && (incoming.result.is_none() || incoming.vote == vote)
        };
        if let Some(incoming) = slot.as_ref().filter(is_same) {
            let mut response = OfferReply {
                received_bytes: incoming.received_bytes,
                ..OfferReply::default()
            };
            match &incoming.result {
                None => {}
                Some(Ok(vote)) => response.vote = Some(VoteRow::from(vote)),
                Some(Err(reason)) => {
                    response.failure = Some(reason.clone());
                    // The next offer restarts the transfer.
                    *slot = None;
                }
            }
            return Ok(response);
        }
        let generation = slot.as_ref().map_or(1, |incoming| incoming.generation + 1);
        *slot = Some(IncomingSnapshot {
            id: offer.id.clone(),
            vote,
            generation,
            received_bytes: 0,
            result: None,
        });
        drop(slot);
        let server = self.clone();
        self.net.env.spawn(task::background(
            "snapshot download",
            server.fetch(generation, offer.id, vote, meta, sender.target()),
        ));
        Ok(OfferReply::default())
    }

    async fn fetch(
        self: Arc<Self>,
        generation: u64,
        id: String,
        vote: Vote,
        meta: SnapshotMeta,
        from: Target,
    ) {
        let started_at = self.net.env.now();
        let download = SnapshotDownload {
            state: self.net.state.clone(),
            env: self.net.env.clone(),
            peer: self.net.peer.clone(),
            from,
            id: id.clone(),
            chunk_bytes: self.net.chunk_bytes,
        };
        let downloaded = download
            .run(|received| {
                self.update_incoming(generation, |incoming| incoming.received_bytes = received)
            })
            .await;
        let result = match downloaded {
            Err(error) => Err(error.to_string()),
            Ok(snapshot) if self.update_incoming(generation, |_| {}) => self
                .raft
                .install_full_snapshot(vote, Snapshot { meta, snapshot })
                .await
                .map(|response| response.vote)
                .map_err(|error| error.to_string()),
            Ok(_) => Err("the snapshot was superseded by a newer one".to_owned()),
        };
        let duration_ms = self
            .net
            .env
            .now()
            .0
            .saturating_sub(started_at.0)
            .as_millis();
        match &result {
            Ok(_) => {
                tracing::info!(
                    snapshot = id,
                    duration_ms,
                    "finished receiving a catalog snapshot"
                );
                self.net.storage.observations.scrub_requested.notify_one();
            }
            Err(reason) => tracing::warn!(
                snapshot = id,
                duration_ms,
                reason = reason,
                "cannot install a snapshot"
            ),
        }
        self.update_incoming(generation, |incoming| incoming.result = Some(result));
    }

    /// Removes the files of an abandoned snapshot transfer. Performs blocking I/O.
    pub(crate) fn discard_partial_snapshot(&self) -> Result<(), RewriteError> {
        // The lock keeps a new transfer from starting while the files are removed.
        let slot = self.incoming();
        if slot
            .as_ref()
            .is_some_and(|incoming| incoming.result.is_none())
        {
            return Err(RewriteError::Deferred(
                "this node is receiving a snapshot".to_owned(),
            ));
        }
        // Beginning an installation with another ID discards the previous one.
        self.net.state.begin_install("discarded")?;
        Ok(())
    }

    /// Updates the transfer with this `generation`. Returns `false` if it has been superseded.
    fn update_incoming(&self, generation: u64, update: impl FnOnce(&mut IncomingSnapshot)) -> bool {
        let mut slot = self.incoming();
        let current = slot
            .as_mut()
            .filter(|incoming| incoming.generation == generation);
        current.map(update).is_some()
    }
}

/// Confirms that the local replica can persist entries.
pub(crate) async fn confirm(
    net: &Network,
    request: ConfirmRequest,
) -> Result<ConfirmReply, RequestError> {
    let confirmation = async {
        net.storage.ensure_in_service()?;
        net.storage.probe().await?;
        if let Some(applied) = net.state.when_applied(LogIndex(request.applied)) {
            applied.await.map_err(stopped)?;
        }
        net.state.ensure_running()?;
        net.log.ensure_writable().map_err(stopped)?;
        net.storage.ensure_in_service()
    };
    let timeout_error = || {
        let message = "this replica cannot confirm that it persists entries: its disk is slow, or \
                       it is behind the leader";
        RequestError::new(Class::Retry, ErrorCode::ReplicaLagging, message)
    };
    timeout(net.env.as_ref(), CONFIRM_TIMEOUT, confirmation)
        .await
        .ok_or_else(timeout_error)??;
    Ok(ConfirmReply {
        is_corrupt: net.storage.corruption().is_some(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        autopilot::tests::{ResponsivePeer, start_test_replica},
        rows::{member_row, membership_row},
        types::{Member, StoredMembership},
    };

    /// A member sends a message under its own replica ID, which matches its certificate, but names
    /// another replica as the leader or candidate.
    #[tokio::test]
    async fn message_cannot_name_another_leader_or_candidate() {
        let replica = start_test_replica(Arc::new(ResponsivePeer)).await;
        let server = Server::new(replica.raft.clone(), replica.net.clone());
        for (named, is_accepted) in [(2, true), (3, false)] {
            let vote = Some(VoteRow::from(&Vote::new_committed(9, named)));
            let append = RequestBody::Append(Append {
                vote,
                ..Append::default()
            });
            let request_vote = RequestBody::Vote(RequestVote {
                vote,
                ..RequestVote::default()
            });
            for body in [append, request_vote] {
                let envelope = Envelope {
                    cluster: Bytes::copy_from_slice(&replica.net.cluster.0),
                    to: replica.net.identity.replica_id(),
                    incarnation: Bytes::copy_from_slice(&replica.net.member.incarnation.0),
                    from: 2,
                    body: Some(body),
                    ..Envelope::default()
                };
                assert_eq!(server.check_envelope(None, &envelope).is_ok(), is_accepted);
            }
        }
    }

    #[tokio::test]
    async fn snapshot_rejected_in_earlier_term_is_not_reported_as_installed() {
        let replica = start_test_replica(Arc::new(ResponsivePeer)).await;
        let server = Arc::new(Server::new(replica.raft.clone(), replica.net.clone()));
        let old = Vote::new_committed(5, 2);
        let new = Vote::new_committed(6, 2);
        let respond = |vote: &Vote| {
            let offer = Offer {
                id: "same".to_owned(),
                vote: Some(vote.into()),
                last: None,
                membership: Some(membership_row(&StoredMembership::default())),
                sender: Some(member_row(2, &Member::default())),
            };
            server
                .clone()
                .handle_offer(offer)
                .expect("readable")
                .vote
                .map(Vote::from)
        };
        assert_eq!(respond(&old), None);
        server.update_incoming(1, |incoming| incoming.result = Some(Ok(new)));
        assert_eq!((respond(&old), respond(&new)), (Some(new), None));
    }
}
