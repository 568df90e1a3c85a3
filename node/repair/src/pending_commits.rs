//! Resolves pending (staged) commits that their coordinators have abandoned. The leader queries the
//! nodes that store the shards, and [`decide_commit`] decides the outcome from their responses.
//!
//! # Invariants
//!
//! - A commit is aborted only if a node reports that its shard of the commit is missing.
//! - No state is stored: a new leader queries the nodes again.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::join_all;
use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::{
        Command,
        staged::{CommitDecision, Settle, StagedCommit, StagedShardStatus, decide_commit},
    },
    ids::{ShardIndex, StripeIndex, VolumeId, WriteId},
    layout::{NodeState, VolumeState},
    shard::ShardId,
};
use pacsvault_ports::{
    env::SharedEnv,
    peer::{Peer, PeerExt, RequestError, ShardVerification, VerifyShards},
    worker::{self, Worker, WorkerState},
};

use crate::forward::node_target;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A running coordinator resolves its own commit within this time.
const ABANDONED_AFTER: Duration = Duration::from_secs(1);
/// The time limit for a node to verify its shard. This limit, `POLL_INTERVAL` and `ABANDONED_AFTER`
/// add up to less than the time that a search waits for a leader.
const VERIFY_DEADLINE: Duration = Duration::from_secs(1);
/// If the responses of the nodes stay inconclusive for this long, the leader confirms the commit,
/// because searches wait for pending commits. The version is then reported as at risk, like any
/// other version with unavailable shards.
const FORCE_CONFIRM_AFTER: Duration = Duration::from_secs(60);

/// Confirms or aborts abandoned pending commits.
pub(crate) struct CommitResolver {
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    replica: Arc<dyn Replica>,
}

impl CommitResolver {
    pub(crate) fn new(env: SharedEnv, peer: Arc<dyn Peer>, replica: Arc<dyn Replica>) -> Self {
        Self { env, peer, replica }
    }

    /// Resolves pending commits until the node stops. Followers also track how long each commit has
    /// been pending, because its coordinator can fail together with the leader.
    pub(crate) async fn run(&self) {
        let task = ResolveWorker {
            resolver: self,
            first_seen: BTreeMap::new(),
            leader_since: None,
        };
        worker::run(self.env.as_ref(), task).await;
    }

    /// Queries the nodes that store the shards of `staged`. Returns the command that resolves the
    /// commit, or `None` if the responses are inconclusive.
    async fn resolve(&self, staged: &StagedCommit, unresolved_for: Duration) -> Option<Command> {
        let commit = &staged.record.commit;
        let locations = (0..)
            .map(ShardIndex)
            .zip(&commit.stripes.first()?.placement);
        let shards =
            join_all(locations.map(|(shard, volume)| self.verify_shard(staged, shard, *volume)))
                .await;
        let confirm_if_overdue =
            || (unresolved_for >= FORCE_CONFIRM_AFTER).then(|| CommitDecision::confirm(&shards));
        let outcome = decide_commit(&shards, commit.code.data()).or_else(confirm_if_overdue)?;
        if outcome == CommitDecision::Abort {
            pacsvault_model::sometimes!("recovery: staged commit aborted by the leader");
        } else {
            pacsvault_model::sometimes!("recovery: staged commit confirmed by the leader");
        }
        tracing::info!(write_id = %commit.write_id, ?shards, decision = ?outcome, "resolving a pending commit that its coordinator abandoned");
        Some(Command::Settle(Settle {
            key: commit.key.clone(),
            write_id: commit.write_id,
            decision: outcome,
        }))
    }

    async fn verify_shard(
        &self,
        staged: &StagedCommit,
        shard: ShardIndex,
        volume: VolumeId,
    ) -> StagedShardStatus {
        let Some(layout) = self.replica.layout() else {
            return StagedShardStatus::Unreachable;
        };
        let node = layout.node_of(volume);
        let Some(target) = node.and_then(|node| node_target(&layout, node.id)) else {
            return StagedShardStatus::Unreachable;
        };
        let is_lost = node.is_some_and(|node| node.state == NodeState::Lost)
            || layout
                .volumes
                .get(&volume)
                .is_some_and(|volume| volume.state == VolumeState::Fenced);
        let shards = vec![ShardId {
            write_id: staged.record.commit.write_id,
            stripe: StripeIndex(0),
            shard,
        }];
        match self
            .peer
            .invoke(&target, VerifyShards { volume, shards }, VERIFY_DEADLINE)
            .await
            .as_deref()
        {
            Ok([ShardVerification::Valid(root)])
                if *root == staged.record.commit.stripes[0].shard_root =>
            {
                StagedShardStatus::Durable
            }
            Ok([ShardVerification::Valid(_) | ShardVerification::Corrupt(_)]) => {
                StagedShardStatus::Corrupt
            }
            Ok([ShardVerification::Missing(epoch)]) => {
                StagedShardStatus::missing(staged.epochs[usize::from(shard.0)], *epoch)
            }
            Err(_) if is_lost => StagedShardStatus::VolumeLost,
            Ok(_) | Err(_) => StagedShardStatus::Unreachable,
        }
    }
}

struct ResolveWorker<'a> {
    resolver: &'a CommitResolver,
    first_seen: BTreeMap<WriteId, Duration>,
    leader_since: Option<Duration>,
}

impl Worker for ResolveWorker<'_> {
    const NAME: &'static str = "pending-commits";

    fn interval(&self) -> Duration {
        POLL_INTERVAL
    }

    async fn work(&mut self) -> Result<WorkerState, RequestError> {
        let resolver = self.resolver;
        let replica = &resolver.replica;
        let staged = replica.staged();
        let now = resolver.env.now().0;
        let write_ids = staged.values().map(|staged| staged.record.commit.write_id);
        self.first_seen = write_ids
            .map(|write_id| {
                (
                    write_id,
                    self.first_seen.get(&write_id).copied().unwrap_or(now),
                )
            })
            .collect();
        let status = (!staged.is_empty()).then(|| replica.status());
        let is_leader = status.is_some_and(|status| status.current_leader() == Some(status.node));
        self.leader_since = is_leader.then(|| self.leader_since.unwrap_or(now));
        let Some(leader_since) = self.leader_since else {
            return Ok(WorkerState::Idle);
        };
        let pending_since = |staged: &StagedCommit| self.first_seen[&staged.record.commit.write_id];
        let abandoned = staged
            .values()
            .filter(|staged| now >= pending_since(staged) + ABANDONED_AFTER);
        let resolutions = abandoned.map(|staged| {
            resolver.resolve(
                staged,
                now.saturating_sub(pending_since(staged).max(leader_since)),
            )
        });
        let commands: Vec<Command> = join_all(resolutions).await.into_iter().flatten().collect();
        if !commands.is_empty() {
            replica.propose_own_local(commands).await?;
        }
        Ok(WorkerState::Idle)
    }
}
