//! The [`Replica`] handle that the rest of the node uses, and the status that it reports.
//!
//! # Invariants
//!
//! - Each wait for a leader, a commit or an applied entry is limited by the `deadline` option. One
//!   call may wait more than once.
//! - An error of class `Retry` means that nothing was proposed. Class `Unknown` means that the
//!   proposal may still be applied. Commands are safe to repeat.
//! - After a fatal error, the replica fails proposals, reads and snapshot requests with
//!   `PV-SHUTTING-DOWN`, and [`Replica::status`] reports the error. The view does not check for a
//!   fatal error, so callers must call [`Replica::wait`] before each read of the view.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pacsvault_model::{
    catalog::{
        Command, Outcome, Rejection, View,
        erasure::ErasurePoint,
        open_pack::{OpenPack, OpenPackCommand, OpenPackId, OpenPacks},
    },
    config::ClusterConfig,
    ids::{Digest, LogIndex, NodeId, NodeName, Term, WallMillis},
    layout::Layout,
    origin::Origin,
    policy::Policy,
    wire::Proposal,
};
use pacsvault_ports::{
    BoxFuture,
    kv::CheckpointFile,
    peer::{Class, Freshness, RequestError},
};

use crate::history::History;

/// The clock skew above which operators are warned and leadership moves to another node. It is far
/// greater than any network delay, and far smaller than the time window for writes.
pub(crate) const CLOCK_SKEW_MAX_MILLIS: u64 = 10_000;

/// The [`Status::fatal`] reason of a rolled-back replica whose node has been added again. The
/// replica is reset when its process restarts.
pub(crate) const RESET_PENDING_REASON: &str =
    "it was rolled back and must restart with an empty Raft log to rejoin the cluster";

/// A replica's view of itself and the Raft group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    pub node: NodeId,
    /// The last known leader. It remains set until another leader is known; see
    /// [`Status::current_leader`].
    pub leader: Option<NodeId>,
    /// The time since the last contact with a leader or, on the leader, with a majority of the
    /// voters. `None` while there is a leader, and for the normal duration of an election.
    pub leaderless_for: Option<Duration>,
    pub term: Term,
    /// The index of the last log entry.
    pub last_log: LogIndex,
    /// The term of the last log entry.
    pub last_term: Term,
    /// The index of the last entry applied to the catalog.
    pub applied: LogIndex,
    /// The rolling digest of the catalog at `applied`.
    pub digest: Digest,
    /// Voters of the effective membership, sorted.
    pub voters: Vec<NodeId>,
    /// Learners of the effective membership, sorted.
    pub learners: Vec<NodeId>,
    /// Whether a joint consensus change is in progress. The change ends when its final entry is
    /// committed, because an election can need the old voters until then.
    pub joint: bool,
    /// The fatal error that stopped the replica. If it is set, the process must stop too.
    pub fatal: Option<String>,
    /// True if the replica stopped because it was rolled back and must restart with an empty log to
    /// rejoin the cluster.
    pub reset_pending: bool,
    /// How long the replica has failed to apply committed entries, if it is stalled.
    pub stalled: Option<Duration>,
    /// After a rollback, the last index that this node had stored. `None` once its log has caught
    /// up again.
    pub missing_up_to: Option<LogIndex>,
    /// The other members. Empty unless this node is the leader.
    pub members: Vec<MemberStatus>,
    /// The clock offsets of the members in contact. Empty unless this node is the leader.
    pub clocks: Vec<ClockOffset>,
    /// How far cluster time is ahead of the majority of the voters' clocks, if by more than an
    /// hour. Only the leader reports this.
    pub time_ahead: Option<Duration>,
    /// How far those clocks have jumped ahead of cluster time, while the jump is not confirmed. Only
    /// the leader reports this.
    pub clock_jump: Option<Duration>,
    pub storage: StorageStatus,
}

/// The condition of a replica's stores. The default value means that no problem is known.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StorageStatus {
    /// How long I/O has been stalled. The replica does not participate in Raft during a stall.
    pub stalled_for: Option<Duration>,
    /// The first error that reported corruption.
    pub corruption: Option<String>,
    /// The reason why the corrupt replica has not been replaced yet.
    pub replacement_obstacle: Option<String>,
    /// Whether this replica replaces an earlier one, and is not yet up to date and verified.
    pub is_replacement: bool,
}

impl Status {
    /// Returns the leader, unless contact with it has been lost.
    pub fn current_leader(&self) -> Option<NodeId> {
        self.leader.filter(|_| self.leaderless_for.is_none())
    }
}

/// A member, as its leader sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberStatus {
    pub node: NodeId,
    pub replication: ReplicationState,
}

/// The state of replication from the leader to a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicationState {
    /// Replication is progressing, or the member is out of contact, which the failure detector
    /// reports separately.
    Normal,
    /// The member is in contact and behind, but its log has not advanced for a while.
    Stalled,
    /// The replica was rolled back. The leader will remove it and add its node again.
    RolledBack,
}

/// A clock compared with those of the other members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockOffset {
    pub node: NodeId,
    /// Milliseconds by which the clock is ahead of the median. Negative if it is behind.
    pub ahead_ms: i64,
    /// Whether a majority of the clocks agrees, so that the incorrect ones can be identified.
    pub majority_agrees: bool,
}

impl ClockOffset {
    /// Returns whether this clock differs from the majority, or there is no majority. In both cases
    /// an operator must correct a clock.
    pub fn is_skewed(&self) -> bool {
        !self.majority_agrees || self.ahead_ms.unsigned_abs() > CLOCK_SKEW_MAX_MILLIS
    }
}

/// One replica of the catalog and its log.
pub trait Replica: Send + Sync + 'static {
    /// Creates a cluster with this node as its only member. Fails if the node already has a log.
    fn initialize(&self) -> BoxFuture<'static, Result<(), RequestError>>;

    /// Returns the origin for commands that this node proposes on its own behalf, as part of the
    /// current request.
    fn origin(&self) -> Origin;

    /// Proposes commands, forwarding them to the leader if necessary, and waits until the leader
    /// has applied them.
    ///
    /// Returns one outcome per command, in order. The commands are applied together in one entry,
    /// which may also contain other proposals.
    fn propose(&self, proposal: Proposal)
    -> BoxFuture<'static, Result<Vec<Outcome>, RequestError>>;

    /// Like [`Replica::propose`], but fails with class `Retry` unless this node is the leader. This
    /// serves requests that have already been forwarded.
    fn propose_local(
        &self,
        proposal: Proposal,
    ) -> BoxFuture<'static, Result<Vec<Outcome>, RequestError>>;

    /// Handles a Raft message (`Request::Raft`). `from` is the node name in the sender's
    /// certificate.
    fn handle(
        &self,
        from: Option<NodeName>,
        message: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, RequestError>>;

    /// Lists the files of snapshot `id`, which this replica offered earlier.
    fn snapshot_files(
        &self,
        id: &str,
    ) -> BoxFuture<'static, Result<Vec<CheckpointFile>, RequestError>>;

    /// Reads a chunk of one file of snapshot `id`.
    fn snapshot_read(
        &self,
        id: &str,
        name: &str,
        offset_bytes: u64,
        len_bytes: u32,
    ) -> BoxFuture<'static, Result<Bytes, RequestError>>;

    /// Returns an index that covers every write acknowledged before this call, confirmed by a
    /// quorum (ReadIndex). Fails with class `Retry` unless this node is the leader.
    fn read_index(&self) -> BoxFuture<'static, Result<LogIndex, RequestError>>;

    /// Waits until this replica satisfies `freshness`, and returns its applied index.
    fn wait(&self, freshness: Freshness) -> BoxFuture<'static, Result<LogIndex, RequestError>>;

    /// Returns the locally applied layout. Returns `None` before the cluster is initialized and
    /// after a fatal error.
    fn layout(&self) -> Option<Arc<Layout>>;

    /// Returns the locally applied policy. The last policy remains available after a fatal error,
    /// so that the node can still report the error.
    fn policy(&self) -> Arc<Policy>;

    /// Returns the cluster configuration. It can change at any time, so do not keep its values.
    fn config(&self) -> Arc<ClusterConfig>;

    /// Returns the locally applied catalog, for use with `pacsvault_model::catalog::query`. Reads
    /// block, but are usually served from memory. Two reads may observe different log positions.
    fn view(&self) -> Arc<dyn View>;

    /// Returns the locally applied open packs. The members of a pack appear in the view before it is
    /// removed from this set.
    fn open_packs(&self) -> OpenPacks;

    /// Returns the cluster time of the locally applied catalog.
    fn catalog_time(&self) -> WallMillis;

    fn status(&self) -> Status;

    /// Returns this node's recovery window, if it has one.
    fn history(&self) -> Option<Arc<History>> {
        None
    }

    /// Records that member `node` is at `address`, which may be newer than the layout.
    fn record_address(&self, node: NodeId, address: &str);

    /// Transfers leadership to `to`, which must be a caught-up voter. Completes once `to` is known
    /// to be the leader.
    fn transfer_leader(&self, to: NodeId) -> BoxFuture<'static, Result<(), RequestError>>;

    /// Transfers leadership to the best available voter, if this node is the leader.
    ///
    /// Call this before shutdown, so that the other voters need not wait for an election timeout.
    /// It completes within a few election timeouts, whether or not the transfer succeeds.
    fn step_down(&self) -> BoxFuture<'static, Result<(), RequestError>>;

    /// Confirms that the voters other than `node` form a quorum that can persist entries now. Each
    /// of them must be up to date and complete a synced write. The error lists the voters that did
    /// not do so within a few seconds.
    fn confirm_quorum_without(&self, node: NodeId) -> BoxFuture<'static, Result<(), Vec<NodeId>>>;

    /// Removes the data of `erasure` and of all earlier erasures from the files of the log, the
    /// catalog and the snapshots. An error describes why the data remains.
    ///
    /// The log is purged up to and including `purge_through`. This replica must have applied both
    /// that entry and the erasure. Calls must not overlap.
    fn sweep(
        &self,
        erasure: ErasurePoint,
        purge_through: LogIndex,
    ) -> BoxFuture<'static, Result<(), String>>;

    /// Returns the latest erasure for which [`Replica::sweep`] has completed.
    fn swept(&self) -> BoxFuture<'static, ErasurePoint>;

    /// Makes the applied catalog durable, so that a power failure cannot undo any of it. Returns
    /// the applied index.
    fn flush(&self) -> BoxFuture<'static, Result<LogIndex, RequestError>>;

    /// Stops the replica's tasks and flushes the state store.
    fn stop(&self) -> BoxFuture<'static, ()>;
}

impl dyn Replica {
    /// Calls [`Replica::propose`] on this node's own behalf.
    pub fn propose_own(
        &self,
        commands: Vec<Command>,
    ) -> BoxFuture<'static, Result<Vec<Outcome>, RequestError>> {
        self.propose(Proposal::new(self.origin(), commands))
    }

    /// Calls [`Replica::propose_local`] on this node's own behalf.
    pub fn propose_own_local(
        &self,
        commands: Vec<Command>,
    ) -> BoxFuture<'static, Result<Vec<Outcome>, RequestError>> {
        self.propose_local(Proposal::new(self.origin(), commands))
    }

    /// Waits until this replica shows every acknowledged member of the open packs that `is_needed`
    /// selects, which it seals. The caller must have made a linearizable read.
    ///
    /// # Errors
    ///
    /// Fails with class `Retry` if there is no leader, or if the leader cannot recover a pack in time.
    pub async fn seal_packs(
        &self,
        is_needed: impl Fn(&OpenPack) -> bool,
    ) -> Result<(), RequestError> {
        let packs = self.open_packs();
        let needed = || packs.values().filter(|pack| is_needed(pack));
        let unsealed = needed().filter(|pack| !pack.is_sealed);
        let seals =
            Vec::from_iter(unsealed.map(|pack| OpenPackCommand::Seal(pack.opening.id).into()));
        if !seals.is_empty() {
            let retryable = |error| RequestError {
                class: Class::Retry,
                ..error
            };
            self.propose_own(seals).await.map_err(retryable)?;
        }
        let ids = Vec::from_iter(needed().map(|pack| pack.opening.id));
        self.wait_until_closed(&ids).await
    }

    /// Passes `proposal` to `submit`. Commands that are rejected because of open packs are submitted again
    /// after those packs have been closed.
    ///
    /// # Errors
    ///
    /// See [`Replica::propose`].
    pub async fn submit_after_packs(
        &self,
        proposal: Proposal,
        submit: impl Fn(Proposal) -> BoxFuture<'static, Result<Vec<Outcome>, RequestError>>,
    ) -> Result<Vec<Outcome>, RequestError> {
        /// Another pack can be opened before a command is submitted again.
        const RETRIES_MAX: usize = 3;
        let mut outcomes = submit(proposal.clone()).await?;
        for _ in 0..RETRIES_MAX {
            let mut ids = Vec::new();
            let mut positions = Vec::new();
            for (position, outcome) in outcomes.iter().enumerate() {
                if let Outcome::Rejected(Rejection::CommitPending(packs)) = outcome {
                    ids.extend(packs);
                    positions.push(position);
                }
            }
            if ids.is_empty()
                || self.wait(Freshness::Linearizable).await.is_err()
                || self.wait_until_closed(&ids).await.is_err()
            {
                break;
            }
            let commands = positions
                .iter()
                .map(|position| proposal.commands[*position].clone());
            let retry = Proposal {
                commands: commands.collect(),
                ..proposal.clone()
            };
            match submit(retry).await {
                Ok(retried) => {
                    for (position, outcome) in positions.into_iter().zip(retried) {
                        outcomes[position] = outcome;
                    }
                }
                Err(error) if error.class == Class::Unknown => return Err(error),
                Err(_) => break,
            }
        }
        Ok(outcomes)
    }

    async fn wait_until_closed(&self, ids: &[OpenPackId]) -> Result<(), RequestError> {
        let mut applied = self.wait(Freshness::AtLeast(LogIndex(0))).await?;
        while self
            .open_packs()
            .values()
            .any(|pack| ids.contains(&pack.opening.id))
        {
            pacsvault_model::sometimes!("recovery: open pack: request waited");
            applied = self
                .wait(Freshness::AtLeast(LogIndex(applied.0 + 1)))
                .await?;
        }
        Ok(())
    }
}
