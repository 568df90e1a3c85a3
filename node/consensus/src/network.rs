//! From replica to replica: openraft's calls as messages over the `Peer` port.
//!
//! **Invariants.** Every call ends by its deadline, with or without the peer's help. A message goes to the address that
//! the layout knows for this incarnation of the node, or to the one that the node has told since, and says which node and
//! incarnation it means; whoever answers at that address proves to be that one or refuses. Nothing that is said between two
//! replicas has an effect when one of them was set back and the other one knows ([`Net::mistaken`]).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::AtomicBool},
    time::Duration,
};

use bytes::Bytes;
use futures::future::join_all;
use openraft::{
    AsyncRuntime,
    base::BoxFuture,
    raft::{AppendEntriesRequest, AppendEntriesResponse},
};
use pacsvault_model::{
    ids::{ClusterId, NodeId, WallMillis},
    layout::Node,
};
use pacsvault_ports::{
    env::{MonoTime, SharedEnv, blocking, timeout},
    peer::{Call, Class, ErrorCode, GetStatus, Peer, PeerExt, RequestError, Target},
};

use crate::{
    clock::Clocks,
    followers::{Followers, Waiter},
    holds::Holds,
    identity::{Identity, Standing},
    log_store::LogStore,
    messages::{Answer, Answered, Append, Ask, Envelope, Greet, Hold, Nodes, Offer, Offered},
    rows::{LogIdRow, RowError, VoteRow, member_row, membership_row, read, stored},
    snapshot::Checkpoints,
    state::State,
    types::{LogId, Member, SnapshotMeta, StoredMembership, Types, Vote, node_of},
};

/// Between two offers of a snapshot that is being fetched.
const OFFER_EVERY: Duration = Duration::from_millis(250);
/// A transfer that has not moved for so long is given up and begun again.
const OFFER_STALLED: Duration = Duration::from_secs(60);
/// Failed offers in a row before the transfer is given up.
const OFFER_FAILURES_MAX: u32 = 20;
/// After a change of members everybody is served at once, until the autopilot has seen who votes. A follower that lacks the change
/// may be unable to elect another leader.
const MEMBERS_SETTLE: Duration = Duration::from_secs(2);
/// Longest address that is believed: a DNS name of 253 bytes, a colon and five digits.
const ADDRESS_BYTES_MAX: usize = 259;

/// Where a member said that it is.
struct Moved {
    /// The layout's address at that moment: with another one there, the layout is newer.
    from: String,
    to: String,
}

/// What all connections of a replica share.
pub(crate) struct Net {
    pub(crate) node: NodeId,
    pub(crate) identity: Arc<Identity>,
    pub(crate) cluster: ClusterId,
    pub(crate) member: Member,
    pub(crate) env: SharedEnv,
    pub(crate) peer: Arc<dyn Peer>,
    pub(crate) state: Arc<State>,
    pub(crate) checkpoints: Checkpoints,
    pub(crate) append_deadline: Duration,
    /// Of a snapshot under way.
    pub(crate) piece_bytes: u32,
    pub(crate) log: LogStore,
    pub(crate) clocks: Clocks,
    pub(crate) holds: Holds,
    /// What this replica was last known to hold, and does.
    proven: Mutex<Option<LogId>>,
    /// Replicas that were asked what they know of this one.
    greeted: Mutex<BTreeSet<u64>>,
    /// All others were asked, or had time to answer: this replica takes part.
    pub(crate) greeted_all: AtomicBool,
    /// Members that are not where the layout says.
    moved: Mutex<BTreeMap<NodeId, Moved>>,
    /// When this replica was started.
    began: MonoTime,
    /// When a leader was last heard.
    leader_heard: Mutex<Option<MonoTime>>,
    /// The same, unless that leader has given its lease up since.
    lease_began: Mutex<Option<MonoTime>>,
    followers: Mutex<Followers>,
}

/// What a [`Net`] is made of.
pub(crate) struct Parts {
    pub(crate) node: NodeId,
    pub(crate) identity: Arc<Identity>,
    pub(crate) cluster: ClusterId,
    pub(crate) member: Member,
    pub(crate) env: SharedEnv,
    pub(crate) peer: Arc<dyn Peer>,
    pub(crate) state: Arc<State>,
    pub(crate) log: LogStore,
    pub(crate) holds: Holds,
    pub(crate) append_deadline: Duration,
    pub(crate) piece_bytes: u32,
}

fn guard<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Net {
    pub(crate) fn new(parts: Parts) -> Self {
        let Parts { node, identity, cluster, member, env, peer, state, log, holds, append_deadline, piece_bytes } =
            parts;
        Self {
            node,
            identity,
            cluster,
            member,
            checkpoints: Checkpoints::new(state.clone(), env.clone()),
            began: env.now(),
            env,
            peer,
            state,
            append_deadline,
            piece_bytes,
            log,
            clocks: Clocks::default(),
            holds,
            proven: Mutex::default(),
            greeted: Mutex::default(),
            greeted_all: AtomicBool::new(false),
            moved: Mutex::default(),
            leader_heard: Mutex::default(),
            lease_began: Mutex::default(),
            followers: Mutex::default(),
        }
    }

    /// Where to dial `member`, known as `id`. Addresses may change; incarnations do not.
    pub(crate) fn target(&self, id: u64, member: &Member) -> Target {
        let layout = self.state.published().layout;
        let known = layout.as_ref().and_then(|layout| layout.nodes.get(&node_of(id)));
        match known.filter(|node| node.incarnation == member.incarnation) {
            Some(node) => {
                let moved = guard(&self.moved);
                let moved = moved.get(&node.id).filter(|moved| moved.from == node.address).map(|moved| &moved.to);
                Target { address: moved.unwrap_or(&node.address).clone(), name: Some(node.name.clone()) }
            }
            None => member.target(),
        }
    }

    /// What people call the node of replica `id`.
    pub(crate) fn name_of(&self, id: u64) -> String {
        let layout = self.state.published().layout;
        layout.map_or_else(|| node_of(id).to_string(), |layout| layout.name_of(node_of(id)))
    }

    /// `node` of the layout, which was proven to be itself, says that it is at `address`. So a member that moved is found again
    /// though nobody leads whom it could tell.
    pub(crate) fn met(&self, node: &Node, address: String) {
        let mut moved = guard(&self.moved);
        if address == node.address {
            moved.remove(&node.id);
        } else if !address.is_empty() && address.len() <= ADDRESS_BYTES_MAX {
            let now = Moved { from: node.address.clone(), to: address };
            if moved.get(&node.id).is_none_or(|before| before.to != now.to) {
                pacsvault_model::sometimes!("recovery: member found at another address");
                tracing::info!(node = %node.name, from = now.from, to = now.to, "member address changed");
            }
            moved.insert(node.id, now);
        }
    }

    /// A leader was heard just now.
    pub(crate) fn heard_leader(&self) {
        let now = Some(self.env.now());
        *guard(&self.leader_heard) = now;
        *guard(&self.lease_began) = now;
    }

    /// The leader hands over: an election may be due at any time.
    pub(crate) fn end_lease(&self) {
        *guard(&self.lease_began) = None;
    }

    /// Acts on the age of the leader's lease, which does not end meanwhile.
    pub(crate) fn with_lease_age(&self, act: impl FnOnce(Option<Duration>)) {
        let began = guard(&self.lease_began);
        act(began.map(|then| self.env.now().0.saturating_sub(then.0)));
    }

    /// For how long no leader was heard; `None` when none ever was.
    pub(crate) fn leader_silence(&self) -> Option<Duration> {
        let now = self.env.now().0;
        guard(&self.leader_heard).map(|then| now.saturating_sub(then.0))
    }

    /// For how long this replica has been there: the longest silence that it can know of.
    pub(crate) fn age(&self) -> Duration {
        self.env.now().0.saturating_sub(self.began.0)
    }

    /// Whom this node leads, and at which pace they follow.
    pub(crate) fn followers(&self) -> MutexGuard<'_, Followers> {
        guard(&self.followers)
    }

    /// This replica's id and clock.
    pub(crate) fn own_clock(&self) -> (u64, WallMillis) {
        (self.identity.replica(), self.env.wall())
    }

    /// What a leader that has committed up to `committed` tells of itself and the voters.
    fn told_holds(&self, committed: Option<LogId>) -> Vec<Hold> {
        let (own, voters) = (self.identity.replica(), self.followers().voters().clone());
        // One that has just begun to lead repeats what the last one told, which was of voters.
        let renamed = |id: u64| node_of(id).0 != id;
        let mut told = self.holds.told(|id| id != own && (voters.is_empty() || voters.contains(&id) || renamed(id)));
        // A leader may commit what a majority of the others holds before its own disk has it.
        told.push(Hold::new(own, committed.filter(|id| id.index <= self.log.durable_index())));
        told
    }

    /// What a message must be answered with that is to have no effect, because one of the two replicas was set back. All messages pass
    /// here before anything else becomes of them.
    ///
    /// Whoever lost something finds that out by its own log, from what the other one knows: about the receiver from the envelope,
    /// about the sender from the answer.
    pub(crate) async fn mistaken(&self, envelope: &Envelope) -> Result<Option<Answered>, RequestError> {
        if envelope.to > self.identity.called() {
            // Only this node gives itself ids: it has forgotten this one.
            return Err(self.leave(envelope.held.map_or(0, |held| held.index), envelope.to).await);
        }
        let latest = self.holds.latest(envelope.from);
        if latest > envelope.from && self.identity.takes_part().is_ok() {
            // Told first: who was given up when this one was rescued would go on with others of its kind.
            return Ok(Some(Answered::Known(latest)));
        }
        if envelope.to < self.identity.called() {
            return Ok(Some(Answered::Known(self.identity.called())));
        }
        if let Standing::Left { next } = self.identity.standing() {
            return Err(match envelope.held {
                // `next` took part, and this is an older copy of the disk: an id means one log, for ever.
                Some(held) => self.leave(held.index, next).await,
                None => self.begin_anew(next).await,
            });
        }
        self.identity.takes_part()?;
        if let Some(held) = envelope.held {
            self.prove(held.into()).await?;
        }
        let known = self.holds.known(envelope.from);
        let lacking = known.filter(|known| envelope.last.is_some_and(|last| last < known.index));
        if lacking.is_none() {
            self.holds.takes_part(envelope.from);
        }
        Ok(lacking.map(|known| Answered::Held(LogIdRow::from(&known))))
    }

    /// This replica is known to have held `held`: it leaves if it has not.
    async fn prove(&self, held: LogId) -> Result<(), RequestError> {
        // Term 0 has no entries: nothing is known. What was there stays there.
        if held.leader_id.term == 0 || *guard(&self.proven) == Some(held) {
            return Ok(());
        }
        if !self.log.holds(held) {
            return Err(self.leave(held.index, 0).await);
        }
        *guard(&self.proven) = Some(held);
        Ok(())
    }

    /// This replica was set back: it held the log up to `upto`, or its node was called `known_as`.
    pub(crate) async fn leave(&self, upto: u64, known_as: u64) -> RequestError {
        let why = "this replica was rolled back";
        // First of all, for without writes it can neither vote nor acknowledge nor commit.
        self.log.close(why);
        let (identity, random) = (self.identity.clone(), self.env.random());
        match blocking(self.env.as_ref(), move || identity.leave(upto, known_as, random)).await {
            Some(Ok(true)) => {
                pacsvault_model::sometimes!("recovery: replica that was set back found out");
                tracing::error!(
                    code = %ErrorCode::RollbackDetected,
                    missing_up_to = upto,
                    "Raft log rollback detected: acknowledged entries are missing, probably because this node was \
                     restored from a snapshot; the node has stopped voting, and the leader will remove it and add it \
                     again automatically"
                );
            }
            Some(Ok(false)) | None => {}
            Some(Err(error)) => return self.state.store_failed(&error),
        }
        RequestError::new(Class::Retry, ErrorCode::RollbackDetected, why)
    }

    /// A leader calls this node by its next id.
    async fn begin_anew(&self, next: u64) -> RequestError {
        let identity = self.identity.clone();
        match blocking(self.env.as_ref(), move || identity.accept()).await {
            Some(Err(error)) => self.state.store_failed(&error),
            _ => RequestError::new(
                Class::Retry,
                ErrorCode::RollbackDetected,
                format!("replica {next} is about to start after a rollback; retry shortly"),
            ),
        }
    }

    /// Calls, and ends by the deadline whatever the peer does.
    pub(crate) async fn call<C: Call>(
        &self,
        target: &Target,
        call: C,
        deadline: Duration,
    ) -> Result<C::Reply, RequestError> {
        let call = self.peer.ask(target, call, deadline);
        timeout(self.env.as_ref(), deadline, call).await.unwrap_or_else(|| {
            Err(RequestError::new(
                Class::Unknown,
                ErrorCode::Timeout,
                format!("timed out waiting for a response from {}", target.address),
            ))
        })
    }

    /// Which of these members answer now, as what they are known as; itself among them, if asked for.
    pub(crate) async fn answering(
        &self,
        members: &StoredMembership,
        ids: impl IntoIterator<Item = u64>,
        deadline: Duration,
    ) -> BTreeSet<u64> {
        let members = members.membership();
        let calls = ids.into_iter().collect::<BTreeSet<u64>>().into_iter().filter_map(|id| {
            let target = self.target(id, members.get_node(&id)?);
            Some(async move {
                if id == self.identity.replica() {
                    return Some(id);
                }
                let status = self.call(&target, GetStatus, deadline).await;
                matches!(status, Ok(status) if status.node == Some(node_of(id))).then_some(id)
            })
        });
        join_all(calls).await.into_iter().flatten().collect()
    }

    /// Which of these members `to` reaches; `None` when it does not say.
    pub(crate) async fn reached_by(&self, to: u64, member: &Member, ids: Vec<u64>) -> Option<BTreeSet<u64>> {
        let answer = self.ask(to, member, Ask::Reach(Nodes { ids }), self.append_deadline).await;
        match answer {
            Ok(Answered::Reached(nodes)) => Some(nodes.ids.into_iter().collect()),
            Ok(_) | Err(_) => None,
        }
    }

    /// Has asked `to` what it knows of this replica, once in the life of this process. Refuses when it is more than this replica has.
    pub(crate) async fn greet(&self, to: u64, member: &Member, deadline: Duration) -> Result<(), RequestError> {
        if guard(&self.greeted).contains(&to) {
            return Ok(());
        }
        match self.exchange(to, member, Ask::Greet(Greet {}), deadline).await {
            Ok(Answered::Held(held)) => self.prove(held.into()).await?,
            Ok(_) => return Err(garbled("unexpected response type")),
            // An older release does not understand the question.
            Err(fault) if fault.code == ErrorCode::InvalidRaftMessage && fault.class == Class::Reject => {}
            Err(fault) => return Err(fault),
        }
        guard(&self.greeted).insert(to);
        Ok(())
    }

    async fn ask(&self, to: u64, member: &Member, ask: Ask, deadline: Duration) -> Result<Answered, RequestError> {
        let began = self.env.now();
        self.greet(to, member, deadline).await?;
        let left = deadline.saturating_sub(self.env.now().0.saturating_sub(began.0));
        match self.exchange(to, member, ask, left).await? {
            Answered::Held(held) => {
                self.prove(held.into()).await?;
                Err(RequestError::new(
                    Class::Retry,
                    ErrorCode::InvalidRaftMessage,
                    "the peer has a record of log entries that this replica no longer had",
                ))
            }
            answered => Ok(answered),
        }
    }

    async fn exchange(&self, to: u64, member: &Member, ask: Ask, deadline: Duration) -> Result<Answered, RequestError> {
        self.identity.takes_part()?;
        let envelope = Envelope {
            cluster: Bytes::copy_from_slice(&self.cluster.0),
            to,
            incarnation: Bytes::copy_from_slice(&member.incarnation.0),
            from: self.identity.replica(),
            ask: Some(ask),
            address: self.member.address.clone(),
            held: self.holds.known(to).as_ref().map(LogIdRow::from),
            last: Some(self.log.last_index()),
        };
        let reply = self.call(&self.target(to, member), Bytes::from(stored(&envelope)), deadline).await?;
        let answer = read::<Answer>(reply).map_err(|_| garbled("the response cannot be decoded"))?;
        match answer.answered.ok_or_else(|| garbled("the response cannot be decoded"))? {
            Answered::Known(id) if node_of(id) == self.node => Err(self.leave(0, id).await),
            Answered::Known(id) => {
                self.holds.leaves(id);
                let text = format!("node {} was rolled back and now has a new replica ID", node_of(id));
                Err(RequestError::new(Class::Retry, ErrorCode::RollbackDetected, text))
            }
            answered => {
                // It has what it had before, if it was set back at all.
                self.holds.takes_part(to);
                if answer.has_readers {
                    self.followers().has_readers(to, self.env.now());
                }
                // An older release does not tell.
                if answer.wall_millis > 0 {
                    self.clocks.told(to, WallMillis(answer.wall_millis), self.env.now());
                }
                Ok(answered)
            }
        }
    }
}

pub(crate) fn garbled(what: &str) -> RequestError {
    RequestError::new(Class::Bug, ErrorCode::InvalidRaftMessage, format!("invalid response to a Raft message: {what}"))
}

pub(crate) fn unreadable(error: RowError) -> RequestError {
    garbled(&error.to_string())
}

/// Calls one node.
#[derive(Clone)]
pub(crate) struct Client {
    pub(crate) net: Arc<Net>,
    pub(crate) to: u64,
    pub(crate) member: Member,
}

impl Client {
    /// Who waits for this follower now.
    pub(crate) fn waiter(&self) -> Waiter {
        let now = self.net.env.now();
        if self.net.log.members_changed().is_some_and(|then| now.0 < then.0 + MEMBERS_SETTLE) {
            return Waiter::Readers;
        }
        self.net.followers().waiter(self.to, now)
    }

    /// Sends one append. `ttl` is openraft's limit, one heartbeat interval: right for heartbeats, too short for megabytes over a WAN.
    pub(crate) fn append<R: AsyncRuntime>(
        &self,
        rpc: &AppendEntriesRequest<Types<R>>,
        ttl: Duration,
    ) -> BoxFuture<'static, Result<AppendEntriesResponse<Types<R>>, RequestError>> {
        let deadline = if rpc.entries.is_empty() { ttl } else { self.net.append_deadline.max(ttl) };
        self.note_committed(rpc);
        let mut append = Append::new(rpc);
        if rpc.entries.is_empty() {
            append.holds = self.net.told_holds(rpc.leader_commit);
        }
        let client = self.clone();
        Box::pin(async move {
            match client.ask(Ask::Append(append), deadline).await? {
                Answered::Appended(row) => row.response().map_err(unreadable),
                _ => Err(garbled("unexpected response type")),
            }
        })
    }

    /// Notes what the follower holds by its answer to `rpc`.
    pub(crate) fn note_held<R: AsyncRuntime>(
        &self,
        rpc: &AppendEntriesRequest<Types<R>>,
        answer: &AppendEntriesResponse<Types<R>>,
    ) {
        let acknowledged = match answer {
            AppendEntriesResponse::Success => last_of(rpc),
            AppendEntriesResponse::PartialSuccess(upto) => *upto,
            AppendEntriesResponse::Conflict | AppendEntriesResponse::HigherVote(_) => None,
        };
        if let Some(upto) = acknowledged {
            self.net.holds.acknowledged(self.to, rpc.vote.leader_id.term, upto);
            self.note_committed(rpc);
        }
    }

    fn note_committed<R: AsyncRuntime>(&self, rpc: &AppendEntriesRequest<Types<R>>) {
        if let Some(committed) = rpc.leader_commit {
            self.net.holds.committed(self.to, rpc.vote.leader_id.term, committed);
        }
    }

    pub(crate) async fn ask(&self, ask: Ask, deadline: Duration) -> Result<Answered, RequestError> {
        self.net.ask(self.to, &self.member, ask, deadline).await
    }

    fn offer(&self, id: &str, vote: &Vote, meta: &SnapshotMeta) -> Offer {
        let last_membership: &StoredMembership = &meta.last_membership;
        Offer {
            id: id.to_owned(),
            vote: Some(VoteRow::from(vote)),
            last: meta.last_log_id.as_ref().map(LogIdRow::from),
            membership: Some(membership_row(last_membership)),
            sender: Some(member_row(self.net.identity.replica(), &self.net.member)),
        }
    }

    /// Offers a snapshot until the receiver has installed it.
    pub(crate) async fn transmit(&self, vote: Vote, least: Option<LogId>, ttl: Duration) -> Result<Vote, RequestError> {
        let (id, meta) = self.net.checkpoints.offer(least).await?;
        if meta.last_log_id.is_some_and(|last| last.leader_id.term > vote.leader_id.term) {
            return Err(RequestError::new(
                Class::Retry,
                ErrorCode::NotLeader,
                "cannot send the snapshot: this node is no longer the leader",
            ));
        }
        let offer = self.offer(&id, &vote, &meta);
        let mut failures = 0_u32;
        let mut received = 0_u64;
        let mut moved: MonoTime = self.net.env.now();
        loop {
            let answer = match self.ask(Ask::Offer(offer.clone()), ttl).await {
                Ok(Answered::Offered(answer)) => Ok(answer),
                Ok(_) => Err(garbled("unexpected response type")),
                Err(fault) => Err(fault),
            };
            match answer {
                Ok(Offered { vote: Some(row), .. }) => return Ok(row.into()),
                Ok(Offered { failed: Some(why), .. }) => {
                    return Err(RequestError::new(Class::Retry, ErrorCode::SnapshotTransferFailed, why));
                }
                Ok(Offered { received_bytes, .. }) => {
                    failures = 0;
                    self.net.checkpoints.keep(&id);
                    if received_bytes != received {
                        received = received_bytes;
                        moved = self.net.env.now();
                        self.net.holds.receives(self.to, moved);
                    }
                }
                Err(fault) if failures >= OFFER_FAILURES_MAX => return Err(fault),
                Err(_) => failures += 1,
            }
            if self.net.env.now().0.saturating_sub(moved.0) > OFFER_STALLED {
                return Err(RequestError::new(
                    Class::Retry,
                    ErrorCode::SnapshotTransferFailed,
                    "cannot send the snapshot: the receiver has stopped making progress",
                ));
            }
            self.net.env.sleep(OFFER_EVERY).await;
        }
    }
}

/// Where a log ends that has taken `append`.
pub(crate) fn last_of<R: AsyncRuntime>(append: &AppendEntriesRequest<Types<R>>) -> Option<LogId> {
    append.entries.last().map(|entry| entry.log_id).or(append.prev_log_id)
}
