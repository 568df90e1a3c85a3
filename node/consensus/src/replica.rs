//! The handle that the rest of the node uses, and what it tells of itself.
//!
//! **Invariants.** Every future ends within the options' deadline. A fault of class `Retry` means that nothing was
//! proposed; `Unknown` means that it may yet be applied. Commands are safe to repeat. A replica with a fatal reason answers
//! `PV-REPLICA-STOPPED` to everything but [`Replica::status`]; wait ([`Replica::wait`]) before every read of its view.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pacsvault_model::{
    catalog::{Command, Outcome, View, staged::Staged},
    ids::{Digest, LogIndex, NodeId, NodeName, Term, WallMillis},
    layout::Layout,
    origin::Origin,
    policy::Policy,
    wire::Proposal,
};
use pacsvault_ports::{
    BoxFuture,
    kv::CheckpointFile,
    peer::{Freshness, RequestError},
};

/// By how much a clock may differ from the others before an operator must act, and another node should lead: far more than any
/// network delays an answer, far less than the window for writes.
pub(crate) const ASTRAY_MILLIS: u64 = 10_000;

/// [`Status::fatal`] of a replica that was set back and has been invited anew: it begins anew when its process does.
pub(crate) const BEGINS_ANEW: &str = "it was rolled back and must restart with an empty Raft log to rejoin the cluster";

/// How a replica sees itself and the group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// This node.
    pub node: NodeId,
    /// Who leads, as far as it knows: remembered for as long as nobody else is known to lead.
    pub leader: Option<NodeId>,
    /// For how long no leader has been heard, or, of a leader itself, no majority of the voters; absent while one leads, and for as
    /// long as it takes to elect the next one.
    pub leaderless: Option<Duration>,
    /// Its term.
    pub term: Term,
    /// Last index in its log.
    pub last_log: LogIndex,
    /// Term of that entry.
    pub last_term: Term,
    /// Last index applied to its catalog.
    pub applied: LogIndex,
    /// Rolling digest of its catalog at `applied`.
    pub digest: Digest,
    /// Voters of the effective membership, sorted.
    pub voters: Vec<NodeId>,
    /// Learners of the effective membership, sorted.
    pub learners: Vec<NodeId>,
    /// True while a membership change is between its two steps.
    pub joint: bool,
    /// Why the replica stopped; the process must stop too.
    pub fatal: Option<String>,
    /// True if the replica stopped because it was rolled back and must restart with an empty log to rejoin the cluster.
    pub reset_pending: bool,
    /// Since when it has not applied what it knows to be committed, if that is long ago.
    pub stalled: Option<Duration>,
    /// Up to where this node held the log, when it has lost some of that and does not have it again yet: it was set back.
    pub lost_upto: Option<LogIndex>,
    /// The members, as this node sees them while it leads; empty elsewhere.
    pub members: Vec<Seen>,
    /// The clocks of the members that this node hears while it leads; empty elsewhere.
    pub clocks: Vec<ClockOffset>,
    /// By how much the catalog's time is ahead of what most voters' clocks show, when that is much; told by the leader.
    pub time_ahead: Option<Duration>,
}

impl Status {
    /// Who leads at this moment; `None` when nobody is known to.
    pub fn present_leader(&self) -> Option<NodeId> {
        self.leader.filter(|_| self.leaderless.is_none())
    }
}

/// A member, as its leader sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seen {
    /// Which.
    pub node: NodeId,
    /// Whether its replica follows.
    pub follows: Follows,
}

/// Whether a replica that is in contact follows its leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Follows {
    /// It does, or it is out of contact: then others say so.
    Yes,
    /// Its log has stood still for a while though the leader's is longer.
    StandsStill,
    /// It was set back, and is no more: it is let go, and its node invited anew.
    SetBack,
}

/// A clock compared with those of the other members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockOffset {
    /// Whose.
    pub node: NodeId,
    /// Milliseconds by which it is ahead of the others; behind when negative.
    pub ahead_ms: i64,
    /// True when most clocks agree, so that it is known which ones are wrong.
    pub agreed: bool,
}

impl ClockOffset {
    /// True when an operator must set a clock: this one, or, when too few agree, one of those that differ.
    pub fn is_astray(&self) -> bool {
        !self.agreed || self.ahead_ms.unsigned_abs() > ASTRAY_MILLIS
    }
}

/// One replica of the catalog and its log.
pub trait Replica: Send + Sync + 'static {
    /// Makes a new cluster of this node alone. Refused when the node already has a log.
    fn initialise(&self) -> BoxFuture<'static, Result<(), RequestError>>;

    /// Where this node's own commands come from, as what is done now.
    fn origin(&self) -> Origin;

    /// Proposes commands, here or at the leader, and waits until they are applied there: one outcome per command, in
    /// order. They are applied together, possibly with those of others between entries.
    fn propose(&self, proposal: Proposal) -> BoxFuture<'static, Result<Vec<Outcome>, RequestError>>;

    /// As [`Replica::propose`], but only if this node leads: for requests that were forwarded once. Otherwise a fault of
    /// class `Retry`.
    fn propose_local(&self, proposal: Proposal) -> BoxFuture<'static, Result<Vec<Outcome>, RequestError>>;

    /// Answers a consensus message (`Request::Raft`) of the node named `from` by its certificate.
    fn handle(&self, from: Option<NodeName>, message: Bytes) -> BoxFuture<'static, Result<Bytes, RequestError>>;

    /// Files of the checkpoint behind snapshot `id`, as offered earlier.
    fn snapshot_files(&self, id: &str) -> BoxFuture<'static, Result<Vec<CheckpointFile>, RequestError>>;

    /// A piece of a file of snapshot `id`.
    fn snapshot_read(
        &self,
        id: &str,
        name: &str,
        offset_bytes: u64,
        len_bytes: u32,
    ) -> BoxFuture<'static, Result<Bytes, RequestError>>;

    /// An index that covers every write acknowledged before this call, confirmed by a quorum (ReadIndex). Only on the
    /// leader; otherwise a fault of class `Retry`.
    fn read_index(&self) -> BoxFuture<'static, Result<LogIndex, RequestError>>;

    /// Waits until this replica is as fresh as asked; answers what it has applied.
    fn wait(&self, freshness: Freshness) -> BoxFuture<'static, Result<LogIndex, RequestError>>;

    /// The layout as applied here; absent before the cluster was initialised, and once the replica has a fatal reason.
    fn layout(&self) -> Option<Arc<Layout>>;

    /// The policy as applied here. Once the replica has a fatal reason it is the last one, so that the node can still tell that.
    fn policy(&self) -> Arc<Policy>;

    /// The catalog as applied here, for `pacsvault_model::catalog::query`. Reads block, mostly on memory; two reads may
    /// see two positions.
    fn view(&self) -> Arc<dyn View>;

    /// Seals that are staged, as applied here. One that is confirmed is in the view before it is gone from these.
    fn staged(&self) -> Staged;

    /// The catalog's time as applied here.
    fn catalog_time(&self) -> WallMillis;

    /// How it is.
    fn status(&self) -> Status;

    /// Member `node` was found at `address`, which the layout may not know yet.
    fn met(&self, node: NodeId, address: &str);

    /// Hands leadership to `to`, a voter that is caught up. Answers when another leader is known.
    fn transfer_leader(&self, to: NodeId) -> BoxFuture<'static, Result<(), RequestError>>;

    /// Hands leadership, if this node has it, to the best voter that can take it: it is about to stop, and the others should not have
    /// to miss it first. Ends soon, whatever becomes of it.
    fn hand_over(&self) -> BoxFuture<'static, Result<(), RequestError>>;

    /// Stops the replica's tasks and flushes the state store.
    fn stop(&self) -> BoxFuture<'static, ()>;
}

impl dyn Replica {
    /// [`Replica::propose`] of what this node wants by itself.
    pub fn propose_own(&self, commands: Vec<Command>) -> BoxFuture<'static, Result<Vec<Outcome>, RequestError>> {
        self.propose(Proposal::new(self.origin(), commands))
    }

    /// [`Replica::propose_local`] of what this node wants by itself.
    pub fn propose_own_local(&self, commands: Vec<Command>) -> BoxFuture<'static, Result<Vec<Outcome>, RequestError>> {
        self.propose_local(Proposal::new(self.origin(), commands))
    }
}
