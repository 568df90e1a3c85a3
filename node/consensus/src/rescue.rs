//! Unsafe recovery from one surviving replica after a majority of the voters is permanently lost.
//!
//! Raft cannot continue on its own, because committed entries may have existed only on the lost
//! voters. An operator who knows that they are gone must accept the loss of such entries. The
//! survivor then becomes the sole member, with a new term, a new replica ID and its entire log.
//!
//! # Invariants
//!
//! - The recovery is a single synced batch, written while no other process uses the stores.
//! - Every other node is assigned a replica ID that it has never had (see the `identity` module).
//!   Another survivor, or a node that was wrongly presumed lost, therefore resets to an empty log
//!   after it contacts this replica. Messages from old IDs have no effect.
//!
//! If a majority of the old voters came back and could not reach any of the other nodes, they would
//! continue as a separate cluster. Their disks must never be started again.

use std::{collections::BTreeSet, sync::Arc};

use pacsvault_model::{
    ids::{LogIndex, NodeId, Term, WallMillis},
    layout::{Layout, NodeState},
};
use pacsvault_ports::{
    crash,
    env::SharedEnv,
    kv::{Batch, Durability, Kv},
};

use crate::{
    error::Error,
    identity, log_store,
    messages::MatchIndexRow,
    options::Options,
    state::State,
    types::{Member, node_of},
};

/// The stores of a surviving replica, opened while its node is stopped.
pub struct Survivor {
    node: NodeId,
    member: Member,
    options: Options,
    log: Arc<dyn Kv>,
    state: Arc<State>,
}

/// A summary of a survivor's data.
#[derive(Debug, Clone)]
pub struct SurvivorSummary {
    /// The last layout that the replica applied.
    pub layout: Arc<Layout>,
    /// The voters of the last membership that the replica applied.
    pub voters: BTreeSet<NodeId>,
    /// The term and index of the last log entry. Compare this value to choose between two
    /// survivors: if either log contains all acknowledged entries, the log with the greater value
    /// does.
    pub last_entry: (Term, LogIndex),
    /// The cluster time of the last applied change.
    pub time: WallMillis,
}

impl Survivor {
    /// Opens the stores of a replica without changing its log or its catalog records. Performs
    /// blocking I/O.
    ///
    /// # Errors
    ///
    /// Fails if the stores belong to another node, cannot be read, or are about to be discarded
    /// after a rollback.
    pub fn open(
        options: Options,
        env: SharedEnv,
        log: Arc<dyn Kv>,
        state: Arc<dyn Kv>,
    ) -> Result<Self, Error> {
        identity::ensure_log_usable(&options, log.as_ref())?;
        let state = State::open(state, env)?;
        Ok(Self {
            node: options.node,
            member: options.member(),
            options,
            log,
            state,
        })
    }

    /// Summarizes the replica's data.
    ///
    /// # Errors
    ///
    /// Fails if the node never joined a cluster, or if its log is unreadable or ends before the
    /// last applied entry.
    pub fn summary(&self) -> Result<SurvivorSummary, Error> {
        let published = self.state.published();
        let layout = published
            .layout
            .ok_or_else(|| Error::ForeignData("a node that has not saved a catalog yet; if it is a member, start it once, stop it, and \
                 run the command again".to_owned()))?;
        let last = log_store::read_last_log_id(self.log.as_ref())?;
        if last.index < published.applied.0 {
            let reason = "it ends before the last entry applied to the catalog; start this node \
                          once, stop it, and run the command again";
            return Err(Error::Corrupt {
                record: "log".to_owned(),
                reason: reason.to_owned(),
            });
        }
        Ok(SurvivorSummary {
            layout,
            voters: self.state.membership().voter_ids().map(node_of).collect(),
            last_entry: (Term(last.leader_id.term), LogIndex(last.index)),
            time: published.time,
        })
    }

    /// Makes this replica the sole member. `random` must be a new random value for each call.
    /// Performs blocking I/O.
    ///
    /// # Errors
    ///
    /// Fails if [`Survivor::summary`] fails or the log store fails. The change is then applied
    /// either completely or not at all.
    pub fn force_sole_member(&self, random: u64) -> Result<(), Error> {
        let layout = self.summary()?.layout;
        let others = layout
            .nodes
            .values()
            .filter(|node| node.state != NodeState::Removed && node.id != self.node);
        self.become_sole_member(&Vec::from_iter(others.map(|node| node.id)), random)
    }

    /// Makes this replica the sole member, and assigns new replica IDs to `others`.
    pub(crate) fn become_sole_member(&self, others: &[NodeId], random: u64) -> Result<(), Error> {
        let mut match_indexes = log_store::read_match_indexes(self.log.as_ref())?;
        match_indexes.replicas.extend(
            self.state
                .membership()
                .nodes()
                .map(|(id, _)| MatchIndexRow::new(*id, None)),
        );
        let new_id = |node: NodeId| identity::unused_replica_id(node, &match_indexes, random);
        let (replica_id, identity_change) = identity::sole_member_change(
            &self.options,
            self.log.as_ref(),
            new_id(self.node),
            random,
        )?;
        let others = others.iter().copied().map(new_id).collect();
        let mut changes =
            log_store::sole_member_changes(self.log.as_ref(), replica_id, &self.member, others)?;
        changes.push(identity_change);
        // CRASH(consensus.14): the batch is atomic. Either the membership is unchanged and the
        // recovery can be repeated, or this replica is the sole member.
        crash::point("consensus.14");
        Ok(self.log.write(Batch { changes }, Durability::Synced)?)
    }
}
