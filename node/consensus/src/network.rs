//! Sends Raft messages to other replicas through the `Peer` trait, and detects rollbacks from the
//! messages exchanged.
//!
//! # Invariants
//!
//! - Every call ends by its deadline, whether or not the peer responds. The exception is an append
//!   with entries, which continues while it makes progress.
//! - A message is sent to the layout's address for that incarnation of the node, or to a newer
//!   address that the node has reported. It names the intended node and incarnation, and any other
//!   node at that address rejects it.
//! - A message between two replicas has no effect if one of them was rolled back and the other has
//!   a record that shows it ([`Network::check_rollback`]).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::future::join_all;
use openraft::{
    AsyncRuntime,
    base::BoxFuture,
    raft::{AppendEntriesRequest, AppendResult},
};
use pacsvault_model::{
    ids::{ClusterId, NodeId, WallMillis},
    layout::Node,
};
use pacsvault_ports::{
    env::{MonoTime, SharedEnv, blocking, timeout},
    peer::{Call, Class, ErrorCode, GetStatus, Peer, PeerExt, RequestError, Target},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::{
    clock::{Clocks, TimeEvidence},
    followers::{Followers, READER_WINDOW, Waiter},
    identity::{Identity, Participation},
    log_store::LogStore,
    match_index::MatchIndexes,
    messages::{
        Append, Envelope, HandshakeRequest, MatchIndexRow, Offer, OfferReply, ReplicaIds,
        RequestBody, ResponseBody, ResponseEnvelope,
    },
    rows::{LogIdRow, RowError, VoteRow, decode_row, encode_row, member_row, membership_row},
    snapshot::Checkpoints,
    state::State,
    storage::Storage,
    types::{LogId, Member, SnapshotMeta, StoredMembership, Types, Vote, node_of},
};

/// The interval at which a snapshot offer is repeated while the receiver fetches it.
const OFFER_INTERVAL: Duration = Duration::from_millis(250);
/// A snapshot transfer that makes no progress for this long is abandoned and restarted.
const OFFER_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of consecutive failed offers that a snapshot transfer tolerates.
const OFFER_FAILURES_MAX: u32 = 20;
/// For this long after a membership change, every follower receives entries immediately. This gives
/// the autopilot time to observe the new voters. A follower that lacks the change may be unable to
/// elect another leader.
const MEMBERSHIP_SETTLE_TIME: Duration = Duration::from_secs(2);
/// The longest address that is accepted: a DNS name of 253 bytes, a colon and five digits.
const ADDRESS_BYTES_MAX: usize = 259;

/// An address that a member reported and that differs from the layout.
struct AddressOverride {
    /// The layout's address at the time of the report. If the layout's address has changed since
    /// then, the report is out of date and is ignored.
    layout_address: String,
    reported_address: String,
}

/// The state that all connections of a replica share.
pub(crate) struct Network {
    pub(crate) node: NodeId,
    pub(crate) identity: Arc<Identity>,
    pub(crate) cluster: ClusterId,
    pub(crate) member: Member,
    pub(crate) env: SharedEnv,
    pub(crate) peer: Arc<dyn Peer>,
    pub(crate) state: Arc<State>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) checkpoints: Checkpoints,
    /// The timeout of an append without entries. It exceeds the heartbeat interval, because shard
    /// transfers can raise the round-trip time of a slow link above that interval.
    pub(crate) heartbeat_deadline: Duration,
    pub(crate) append_deadline: Duration,
    /// The chunk size for snapshot transfers.
    pub(crate) chunk_bytes: u32,
    pub(crate) log: LogStore,
    pub(crate) clocks: Clocks,
    pub(crate) match_indexes: MatchIndexes,
    /// The most recent match index from a peer that this replica has found in its own log.
    verified_match: Mutex<Option<LogId>>,
    /// The replicas with which this process has completed the handshake.
    completed_handshakes: Mutex<BTreeSet<u64>>,
    /// Set once the startup handshake is complete and this replica may participate.
    pub(crate) handshake_complete: AtomicBool,
    /// The replica ID and the address of the last candidate or leader that contacted this replica
    /// during the startup handshake.
    pub(crate) waiting_candidate: Mutex<Option<(u64, Member)>>,
    /// Set while this replica must neither lead nor campaign ([`crate::isolation`]).
    pub(crate) is_withdrawn: AtomicBool,
    /// The members whose address differs from the layout.
    address_overrides: Mutex<BTreeMap<NodeId, AddressOverride>>,
    started_at: MonoTime,
    /// The time of the last contact with a leader.
    last_leader_contact: Mutex<Option<MonoTime>>,
    followers: Mutex<Followers>,
    /// Notified on the leader when a learner announces a reader.
    pub(crate) reader_announced: Notify,
    /// The earliest time at which this replica announces another reader.
    next_announcement_at: Mutex<MonoTime>,
}

/// The arguments of [`Network::new`].
pub(crate) struct NetworkParts {
    pub(crate) node: NodeId,
    pub(crate) identity: Arc<Identity>,
    pub(crate) cluster: ClusterId,
    pub(crate) member: Member,
    pub(crate) env: SharedEnv,
    pub(crate) peer: Arc<dyn Peer>,
    pub(crate) state: Arc<State>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) log: LogStore,
    pub(crate) match_indexes: MatchIndexes,
    pub(crate) heartbeat_deadline: Duration,
    pub(crate) append_deadline: Duration,
    pub(crate) chunk_bytes: u32,
}

impl Network {
    pub(crate) fn new(parts: NetworkParts) -> Self {
        let NetworkParts {
            node,
            identity,
            cluster,
            member,
            env,
            peer,
            state,
            storage,
            log,
            match_indexes,
            heartbeat_deadline,
            append_deadline,
            chunk_bytes,
        } = parts;
        Self {
            node,
            identity,
            cluster,
            member,
            checkpoints: Checkpoints::new(state.clone(), env.clone()),
            started_at: env.now(),
            env,
            peer,
            state,
            storage,
            heartbeat_deadline,
            append_deadline,
            chunk_bytes,
            log,
            clocks: Clocks::default(),
            match_indexes,
            verified_match: Mutex::default(),
            completed_handshakes: Mutex::default(),
            handshake_complete: AtomicBool::new(false),
            waiting_candidate: Mutex::default(),
            is_withdrawn: AtomicBool::new(false),
            address_overrides: Mutex::default(),
            last_leader_contact: Mutex::default(),
            followers: Mutex::default(),
            reader_announced: Notify::new(),
            next_announcement_at: Mutex::default(),
        }
    }

    /// Returns the current address of `member`, whose replica ID is `id`. A member's address can
    /// change, but its incarnation cannot.
    pub(crate) fn target(&self, id: u64, member: &Member) -> Target {
        let layout = self.state.published().layout;
        let layout_node = layout
            .as_ref()
            .and_then(|layout| layout.nodes.get(&node_of(id)));
        match layout_node.filter(|node| node.incarnation == member.incarnation) {
            Some(node) => {
                let overrides = self.address_overrides.lock();
                let reported = overrides
                    .get(&node.id)
                    .filter(|entry| entry.layout_address == node.address)
                    .map(|entry| &entry.reported_address);
                Target {
                    address: reported.unwrap_or(&node.address).clone(),
                    name: Some(node.name.clone()),
                }
            }
            None => member.target(),
        }
    }

    /// Returns the node name of replica `id`, for messages.
    pub(crate) fn name_of(&self, id: u64) -> String {
        let layout = self.state.published().layout;
        layout.map_or_else(
            || node_of(id).to_string(),
            |layout| layout.name_of(node_of(id)),
        )
    }

    /// Records that `node`, which the caller has authenticated, is at `address`. This lets replicas
    /// find a member that moved while there is no leader to update the layout.
    pub(crate) fn record_address(&self, node: &Node, address: String) {
        let mut overrides = self.address_overrides.lock();
        if address == node.address {
            overrides.remove(&node.id);
        } else if !address.is_empty() && address.len() <= ADDRESS_BYTES_MAX {
            let current = AddressOverride {
                layout_address: node.address.clone(),
                reported_address: address,
            };
            if overrides
                .get(&node.id)
                .is_none_or(|previous| previous.reported_address != current.reported_address)
            {
                pacsvault_model::sometimes!("recovery: member found at another address");
                tracing::info!(node = %node.name, from = current.layout_address, to = current.reported_address, "member address changed");
            }
            overrides.insert(node.id, current);
        }
    }

    pub(crate) fn record_leader_contact(&self) {
        *self.last_leader_contact.lock() = Some(self.env.now());
    }

    /// Returns the time since the last contact with a leader, or `None` if there has been none.
    pub(crate) fn time_since_leader_contact(&self) -> Option<Duration> {
        let now = self.env.now().0;
        self.last_leader_contact
            .lock()
            .map(|since| now.saturating_sub(since.0))
    }

    /// Returns the time since this replica started.
    pub(crate) fn uptime(&self) -> Duration {
        self.env.now().0.saturating_sub(self.started_at.0)
    }

    pub(crate) fn followers(&self) -> MutexGuard<'_, Followers> {
        self.followers.lock()
    }

    /// Asks the leader to stop delaying the entries of this replica, because a reader is waiting.
    pub(crate) fn announce_reader(self: &Arc<Self>, leader: u64, member: Member) {
        let now = self.env.now();
        let mut next_at = self.next_announcement_at.lock();
        if now < *next_at {
            return;
        }
        *next_at = MonoTime(now.0 + READER_WINDOW / 2);
        let net = self.clone();
        self.env.spawn(Box::pin(async move {
            // If this fails, the entries arrive with the next batch.
            let _ = net
                .send(leader, &member, RequestBody::Reader(()), READER_WINDOW)
                .await;
        }));
    }

    /// Returns this replica's ID and wall clock.
    pub(crate) fn own_clock(&self) -> (u64, WallMillis) {
        (self.identity.replica_id(), self.env.wall())
    }

    pub(crate) fn time_evidence(&self, voters: &[BTreeSet<u64>]) -> TimeEvidence {
        let catalog = self.state.published().time;
        TimeEvidence {
            catalog,
            majority: self
                .clocks
                .majority_time(voters, self.own_clock(), self.env.now()),
            elapsed: self.clocks.age_of(catalog, self.env.now()),
        }
    }

    /// Returns the match indexes that a leader sends with its heartbeats, for itself, the voters,
    /// and replicas that replaced a rolled-back one.
    fn heartbeat_match_indexes(&self, committed: Option<LogId>) -> Vec<MatchIndexRow> {
        let own_id = self.identity.replica_id();
        let voters = self.followers().voters().clone();
        // `voters` is empty until a new leader has recorded its voters. Until then, the leader
        // sends all of its records, which include those that it received from the previous leader.
        let is_later_replica = |id: u64| node_of(id).0 != id;
        let mut records = self.match_indexes.export(|id| {
            id != own_id && (voters.is_empty() || voters.contains(&id) || is_later_replica(id))
        });
        // A leader can commit an entry that a majority of followers has stored before the entry is
        // durable on its own disk.
        records.push(MatchIndexRow::new(
            own_id,
            committed.filter(|id| id.index <= self.log.durable_index()),
        ));
        records
    }

    /// Checks whether the sender or the recipient of a message was rolled back. Every incoming
    /// message passes this check before it is processed.
    ///
    /// Returns `None` if the message may be processed. Otherwise, returns the response or error to
    /// send instead.
    ///
    /// A rolled-back replica detects the loss by comparing its log with the peer's match index for
    /// it. The recipient finds that index in the envelope, and the sender finds it in the response.
    pub(crate) async fn check_rollback(
        &self,
        envelope: &Envelope,
    ) -> Result<Option<ResponseBody>, RequestError> {
        if envelope.to > self.identity.advertised_id() {
            // This node has no record of the newer ID. Either it lost that record in a rollback, or
            // a rescue assigned the ID (see the `rescue` module).
            return Err(self
                .retire(
                    envelope.matched.map_or(0, |matched| matched.index),
                    envelope.to,
                )
                .await);
        }
        let latest_sender_id = self.match_indexes.latest_replica_id(envelope.from);
        if latest_sender_id > envelope.from && self.identity.ensure_active().is_ok() {
            // Report the sender's newer ID first. Otherwise, a replica that a rescue abandoned
            // could continue with other abandoned replicas.
            return Ok(Some(ResponseBody::NewerReplica(latest_sender_id)));
        }
        if envelope.to < self.identity.advertised_id() {
            return Ok(Some(ResponseBody::NewerReplica(
                self.identity.advertised_id(),
            )));
        }
        if let Participation::Retired { next } = self.identity.participation() {
            return Err(match envelope.matched {
                // Replica `next` has already participated, so this disk is an older copy. An ID
                // permanently identifies one log, so the node needs another ID.
                Some(matched) => self.retire(matched.index, next).await,
                None => self.schedule_reset(next).await,
            });
        }
        self.identity.ensure_active()?;
        if let Some(matched) = envelope.matched {
            self.verify_match(matched.into()).await?;
        }
        let sender_match = self.match_indexes.matched(envelope.from);
        let missing = sender_match.filter(|sender_match| {
            envelope
                .last_index
                .is_some_and(|last| last < sender_match.index)
        });
        if missing.is_none() {
            self.match_indexes.clear_rollback(envelope.from);
        }
        Ok(missing.map(|sender_match| ResponseBody::Matched(LogIdRow::from(&sender_match))))
    }

    /// Verifies that the log contains `matched`, which a peer knows this replica to have stored.
    /// Retires the replica if it does not.
    async fn verify_match(&self, matched: LogId) -> Result<(), RequestError> {
        // Term 0 means that the peer has no record. A committed entry that was verified once cannot
        // disappear while the process runs.
        if matched.leader_id.term == 0 || *self.verified_match.lock() == Some(matched) {
            return Ok(());
        }
        if !self.log.contains(matched) {
            return Err(self.retire(matched.index, 0).await);
        }
        *self.verified_match.lock() = Some(matched);
        Ok(())
    }

    /// Retires this replica after a rollback: a peer knows that it stored entries through `up_to`,
    /// or knows its node as `known_id`. Returns the error for the current request.
    pub(crate) async fn retire(&self, up_to: u64, known_id: u64) -> RequestError {
        let reason = "this replica was rolled back";
        // Close the log first. Without writes, the replica cannot vote, acknowledge or commit.
        self.log.close(reason);
        let identity = self.identity.clone();
        let random = self.env.random();
        match blocking(self.env.as_ref(), move || {
            identity.retire(up_to, known_id, random)
        })
        .await
        {
            Some(Ok(true)) => {
                pacsvault_model::sometimes!("recovery: replica rollback detected");
                tracing::error!(
                    code = %ErrorCode::RollbackDetected,
                    missing_up_to = up_to,
                    "Raft log rollback detected: acknowledged entries are missing, probably because this node was \
                     restored from a snapshot; the node has stopped voting, and the leader will remove it and add it \
                     again automatically"
                );
            }
            Some(Ok(false)) | None => {}
            Some(Err(error)) => return self.state.store_failed(&error),
        }
        RequestError::new(Class::Retry, ErrorCode::RollbackDetected, reason)
    }

    /// Records that a leader addressed this node by its next replica ID. Returns the error for the
    /// current request.
    async fn schedule_reset(&self, next: u64) -> RequestError {
        let identity = self.identity.clone();
        match blocking(self.env.as_ref(), move || identity.mark_reset_pending()).await {
            Some(Err(error)) => self.state.store_failed(&error),
            _ => RequestError::new(
                Class::Retry,
                ErrorCode::RollbackDetected,
                format!("replica {next} is about to start after a rollback; retry shortly"),
            ),
        }
    }

    /// Calls `target`, and limits the total duration of the call to `deadline`.
    pub(crate) async fn call<C: Call>(
        &self,
        target: &Target,
        call: C,
        deadline: Duration,
    ) -> Result<C::Reply, RequestError> {
        let call = self.peer.invoke(target, call, deadline);
        timeout(self.env.as_ref(), deadline, call)
            .await
            .unwrap_or_else(|| {
                Err(RequestError::new(
                    Class::Unknown,
                    ErrorCode::Timeout,
                    format!("timed out waiting for a response from {}", target.address),
                ))
            })
    }

    /// Returns the replicas in `ids` that respond to a status request with the expected node ID.
    /// This replica is included if it is in `ids`.
    pub(crate) async fn probe_members(
        &self,
        members: &StoredMembership,
        ids: impl IntoIterator<Item = u64>,
        deadline: Duration,
    ) -> BTreeSet<u64> {
        let members = members.membership();
        let calls = ids
            .into_iter()
            .collect::<BTreeSet<u64>>()
            .into_iter()
            .filter_map(|id| {
                let target = self.target(id, members.get_node(&id)?);
                Some(async move {
                    if id == self.identity.replica_id() {
                        return Some(id);
                    }
                    let status = self.call(&target, GetStatus, deadline).await;
                    matches!(status, Ok(status) if status.node == Some(node_of(id))).then_some(id)
                })
            });
        join_all(calls).await.into_iter().flatten().collect()
    }

    /// Returns the replicas in `ids` that replica `to` can reach, or `None` if `to` does not
    /// respond.
    pub(crate) async fn probe_from(
        &self,
        to: u64,
        member: &Member,
        ids: Vec<u64>,
    ) -> Option<BTreeSet<u64>> {
        let response = self
            .send(
                to,
                member,
                RequestBody::Probe(ReplicaIds { ids }),
                self.append_deadline,
            )
            .await;
        match response {
            Ok(ResponseBody::Probe(nodes)) => Some(nodes.ids.into_iter().collect()),
            Ok(_) | Err(_) => None,
        }
    }

    /// Performs the handshake with `to`, once per process. Fails and retires this replica if `to`
    /// has a record of an entry that is missing from the log.
    pub(crate) async fn handshake(
        &self,
        to: u64,
        member: &Member,
        deadline: Duration,
    ) -> Result<(), RequestError> {
        if self.completed_handshakes.lock().contains(&to) {
            return Ok(());
        }
        match self
            .exchange(
                to,
                member,
                RequestBody::Handshake(HandshakeRequest {}),
                deadline,
            )
            .await?
        {
            ResponseBody::Matched(matched) => self.verify_match(matched.into()).await?,
            _ => return Err(invalid_response("unexpected response type")),
        }
        self.completed_handshakes.lock().insert(to);
        Ok(())
    }

    /// Sends a request to `to`, after the handshake.
    pub(crate) async fn send(
        &self,
        to: u64,
        member: &Member,
        request: RequestBody,
        deadline: Duration,
    ) -> Result<ResponseBody, RequestError> {
        let started_at = self.env.now();
        self.handshake(to, member, deadline).await?;
        let remaining = deadline.saturating_sub(self.env.now().0.saturating_sub(started_at.0));
        match self.exchange(to, member, request, remaining).await? {
            ResponseBody::Matched(matched) => {
                self.verify_match(matched.into()).await?;
                // The log contains the entry, so the request was only overtaken by a later one.
                let message = "the peer has already received newer log entries from this replica; \
                               the request will be retried";
                Err(RequestError::new(
                    Class::Retry,
                    ErrorCode::InvalidRaftMessage,
                    message,
                ))
            }
            body => Ok(body),
        }
    }

    async fn exchange(
        &self,
        to: u64,
        member: &Member,
        request: RequestBody,
        deadline: Duration,
    ) -> Result<ResponseBody, RequestError> {
        self.identity.ensure_active()?;
        if !matches!(request, RequestBody::Handshake(_) | RequestBody::Confirm(_)) {
            self.storage.ensure_in_service()?;
        }
        let claims_leadership = matches!(
            request,
            RequestBody::Append(_)
                | RequestBody::Offer(_)
                | RequestBody::Vote(_)
                | RequestBody::PreVote(_)
        );
        if claims_leadership && self.is_withdrawn.load(Ordering::SeqCst) {
            let message = "this node cannot lead, because its links drop large messages";
            return Err(RequestError::new(
                Class::Retry,
                ErrorCode::NotLeader,
                message,
            ));
        }
        let has_entries =
            matches!(&request, RequestBody::Append(append) if !append.entries.is_empty());
        let candidate = (claims_leadership && !has_entries)
            .then(|| member_row(self.identity.replica_id(), &self.member));
        let envelope = Envelope {
            cluster: Bytes::copy_from_slice(&self.cluster.0),
            to,
            incarnation: Bytes::copy_from_slice(&member.incarnation.0),
            from: self.identity.replica_id(),
            body: Some(request),
            address: self.member.address.clone(),
            matched: self.match_indexes.matched(to).as_ref().map(LogIdRow::from),
            last_index: Some(self.log.last_index()),
            candidate,
        };
        let target = self.target(to, member);
        let message = Bytes::from(encode_row(&envelope));
        let reply = if has_entries {
            self.peer.invoke(&target, message, deadline).await?
        } else {
            self.call(&target, message, deadline).await?
        };
        let response = decode_row::<ResponseEnvelope>(reply)
            .map_err(|_| invalid_response("the response cannot be decoded"))?;
        match response
            .body
            .ok_or_else(|| invalid_response("the response cannot be decoded"))?
        {
            ResponseBody::NewerReplica(id) if node_of(id) == self.node => {
                Err(self.retire(0, id).await)
            }
            ResponseBody::NewerReplica(id) => {
                self.match_indexes.record_rollback(id);
                let message = format!(
                    "node {} was rolled back and now has a new replica ID",
                    self.name_of(id)
                );
                Err(RequestError::new(
                    Class::Retry,
                    ErrorCode::RollbackDetected,
                    message,
                ))
            }
            body => {
                // The peer responded under this ID, so it was not rolled back or has recovered its
                // current data.
                self.match_indexes.clear_rollback(to);
                if response.has_readers {
                    self.followers().record_reader(to, self.env.now());
                }
                self.clocks
                    .record(to, WallMillis(response.wall_millis), self.env.now());
                Ok(body)
            }
        }
    }
}

pub(crate) fn invalid_response(detail: &str) -> RequestError {
    RequestError::new(
        Class::Bug,
        ErrorCode::InvalidRaftMessage,
        format!("invalid response to a Raft message: {detail}"),
    )
}

pub(crate) fn undecodable_response(error: RowError) -> RequestError {
    invalid_response(&error.to_string())
}

/// The Raft client for one peer.
#[derive(Clone)]
pub(crate) struct Client {
    pub(crate) net: Arc<Network>,
    pub(crate) to: u64,
    pub(crate) member: Member,
    pub(crate) is_for_heartbeats: bool,
}

impl Client {
    /// Returns the kind of request that is waiting for this follower.
    pub(crate) fn waiter(&self) -> Waiter {
        let now = self.net.env.now();
        if self
            .net
            .log
            .membership_changed_at()
            .is_some_and(|since| now.0 < since.0 + MEMBERSHIP_SETTLE_TIME)
        {
            return Waiter::Readers;
        }
        self.net.followers().waiter(self.to, now)
    }

    /// Sends one append. A follower responds in order, so an append that `is_queued` behind others
    /// needs as much time as they do.
    pub(crate) fn append<R: AsyncRuntime>(
        &self,
        rpc: &AppendEntriesRequest<Types<R>>,
        is_queued: bool,
    ) -> BoxFuture<'static, Result<AppendResult<Types<R>>, RequestError>> {
        let deadline = if rpc.entries.is_empty() && !is_queued {
            self.net.heartbeat_deadline
        } else {
            self.net.append_deadline.max(self.net.heartbeat_deadline)
        };
        self.record_commit(rpc);
        let mut append = Append::new(rpc);
        if rpc.entries.is_empty() {
            append.match_indexes = self.net.heartbeat_match_indexes(rpc.leader_commit);
        }
        let client = self.clone();
        let previous = rpc.prev_log_id;
        let last = rpc.last_log_id();
        Box::pin(async move {
            match client
                .request(RequestBody::Append(append), deadline)
                .await?
            {
                ResponseBody::Append(row) => row
                    .into_response(previous, last)
                    .map_err(undecodable_response),
                _ => Err(invalid_response("unexpected response type")),
            }
        })
    }

    /// Updates the follower's match index from its response to `rpc`.
    pub(crate) fn record_response<R: AsyncRuntime>(
        &self,
        rpc: &AppendEntriesRequest<Types<R>>,
        response: &AppendResult<Types<R>>,
    ) {
        if let Ok(Some(up_to)) = *response {
            self.net
                .match_indexes
                .record_ack(self.to, rpc.vote.leader_id.term, up_to);
            self.record_commit(rpc);
        }
    }

    fn record_commit<R: AsyncRuntime>(&self, rpc: &AppendEntriesRequest<Types<R>>) {
        if let Some(committed) = rpc.leader_commit {
            self.net
                .match_indexes
                .record_commit(self.to, rpc.vote.leader_id.term, committed);
        }
    }

    pub(crate) async fn request(
        &self,
        request: RequestBody,
        deadline: Duration,
    ) -> Result<ResponseBody, RequestError> {
        self.net
            .send(self.to, &self.member, request, deadline)
            .await
    }

    fn offer(&self, id: &str, vote: &Vote, meta: &SnapshotMeta) -> Offer {
        let last_membership: &StoredMembership = &meta.last_membership;
        Offer {
            id: id.to_owned(),
            vote: Some(VoteRow::from(vote)),
            last: meta.last_log_id.as_ref().map(LogIdRow::from),
            membership: Some(membership_row(last_membership)),
            sender: Some(member_row(self.net.identity.replica_id(), &self.net.member)),
        }
    }

    /// Offers a snapshot that covers at least `min_log_id` until the receiver has installed it.
    /// Returns the receiver's vote.
    pub(crate) async fn send_snapshot(
        &self,
        vote: Vote,
        min_log_id: Option<LogId>,
        ttl: Duration,
    ) -> Result<Vote, RequestError> {
        self.net.storage.ensure_in_service()?;
        self.net.storage.ensure_intact()?;
        // A checkpoint reads the entire catalog, so none is taken for a node that is down.
        self.request(RequestBody::Probe(ReplicaIds::default()), ttl)
            .await?;
        let (id, meta) = self.net.checkpoints.offer(min_log_id).await?;
        if meta
            .last_log_id
            .is_some_and(|last| last.leader_id.term > vote.leader_id.term)
        {
            return Err(RequestError::new(
                Class::Retry,
                ErrorCode::NotLeader,
                "cannot send the snapshot: this node is no longer the leader",
            ));
        }
        let offer = self.offer(&id, &vote, &meta);
        let mut started_at = None;
        let result = self.repeat_offer(&offer, ttl, &mut started_at).await;
        if let Some(started_at) = started_at {
            let to = self.net.name_of(self.to);
            let duration_ms = self
                .net
                .env
                .now()
                .0
                .saturating_sub(started_at.0)
                .as_millis();
            match &result {
                Ok(_) => tracing::info!(
                    snapshot = id,
                    to,
                    duration_ms,
                    "finished sending a catalog snapshot"
                ),
                Err(error) => {
                    tracing::warn!(snapshot = id, to, duration_ms, %error, "cannot send a catalog snapshot")
                }
            }
        }
        result
    }

    /// Repeats `offer` until the transfer ends. Sets `started_at` when the receiver accepts it.
    async fn repeat_offer(
        &self,
        offer: &Offer,
        ttl: Duration,
        started_at: &mut Option<MonoTime>,
    ) -> Result<Vote, RequestError> {
        let mut failures = 0_u32;
        let mut last_received_bytes = 0_u64;
        let mut last_progress: MonoTime = self.net.env.now();
        loop {
            let response = match self.request(RequestBody::Offer(offer.clone()), ttl).await {
                Ok(ResponseBody::Offer(response)) => Ok(response),
                Ok(_) => Err(invalid_response("unexpected response type")),
                Err(error) => Err(error),
            };
            match response {
                Ok(OfferReply {
                    vote: Some(row), ..
                }) => return Ok(row.into()),
                Ok(OfferReply {
                    failure: Some(reason),
                    ..
                }) => {
                    return Err(RequestError::new(
                        Class::Retry,
                        ErrorCode::ReplicationStalled,
                        reason,
                    ));
                }
                Ok(OfferReply { received_bytes, .. }) => {
                    failures = 0;
                    self.net.checkpoints.keep_alive(&offer.id);
                    self.net
                        .state
                        .log_retention
                        .lock()
                        .renew(self.net.env.now());
                    if started_at.is_none() {
                        *started_at = Some(self.net.env.now());
                        self.net.storage.observations.scrub_requested.notify_one();
                        tracing::info!(
                            snapshot = offer.id,
                            to = self.net.name_of(self.to),
                            size_bytes = self.net.checkpoints.size_bytes(&offer.id),
                            "sending a catalog snapshot"
                        );
                    }
                    if received_bytes != last_received_bytes {
                        last_received_bytes = received_bytes;
                        last_progress = self.net.env.now();
                        self.net
                            .match_indexes
                            .record_snapshot_progress(self.to, last_progress);
                    }
                }
                Err(error) if failures >= OFFER_FAILURES_MAX => return Err(error),
                Err(_) => failures += 1,
            }
            if self.net.env.now().0.saturating_sub(last_progress.0) > OFFER_STALL_TIMEOUT {
                return Err(RequestError::new(
                    Class::Retry,
                    ErrorCode::ReplicationStalled,
                    "cannot send the snapshot: the receiver has stopped making progress",
                ));
            }
            self.net.env.sleep(OFFER_INTERVAL).await;
        }
    }
}
