//! The leader resolves pending commits that their coordinators have abandoned. [`verdict`] decides the outcome from
//! the responses of the nodes that store the shards.
//!
//! **Invariants.** A commit is aborted only if one of those nodes reports that its shard is missing. No state is
//! stored: a new leader queries the nodes again.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::join_all;
use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::{
        Command,
        staged::{Holding, Settle, StagedCommit, Verdict, verdict},
    },
    ids::{ShardIndex, StripeIndex, VolumeId, WriteId},
    layout::{NodeState, VolumeState},
    shard::ShardId,
};
use pacsvault_ports::{
    env::{SharedEnv, tick},
    peer::{Peer, PeerExt, ShardProof, VerifyShards},
};

use crate::forward::target_of;

/// Between two looks at what is staged.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// A coordinator that lives has settled its seal by then.
const LEFT_AFTER: Duration = Duration::from_secs(1);
/// How long a holder has to prove its shard. All three together are less than a search waits for a leader.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// Searches wait for a staged seal. So one whose holders stay away is kept after this long, and counts as endangered like any version.
const KEPT_AFTER: Duration = Duration::from_secs(60);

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

    /// Resolves pending commits until the node stops. Followers also track how long each commit has been pending, because
    /// its coordinator can fail together with the leader.
    pub(crate) async fn run(&self) {
        let (env, replica) = (&self.env, &self.replica);
        let mut seen: BTreeMap<WriteId, Duration> = BTreeMap::new();
        let mut leads_since = None;
        loop {
            tick(env.as_ref(), LOOK_EVERY).await;
            let (staged, now) = (replica.staged(), env.now().0);
            let instances = staged.values().map(|staged| staged.record.commit.write_id);
            seen = instances.map(|instance| (instance, seen.get(&instance).copied().unwrap_or(now))).collect();
            let status = (!staged.is_empty()).then(|| replica.status());
            let leads = status.is_some_and(|status| status.present_leader() == Some(status.node));
            leads_since = leads.then(|| leads_since.unwrap_or(now));
            let Some(leads_since) = leads_since else { continue };
            let since = |staged: &StagedCommit| seen[&staged.record.commit.write_id];
            let left = staged.values().filter(|staged| now >= since(staged) + LEFT_AFTER);
            let judged = left.map(|staged| self.settlement(staged, now.saturating_sub(since(staged).max(leads_since))));
            let commands: Vec<Command> = join_all(judged).await.into_iter().flatten().collect();
            if !commands.is_empty()
                && let Err(fault) = replica.propose_own_local(commands).await
            {
                tracing::debug!(code = %fault.code, error = %fault, "cannot resolve pending commits");
            }
        }
    }

    async fn settlement(&self, staged: &StagedCommit, asked_for: Duration) -> Option<Command> {
        let seal = &staged.record.commit;
        let homes = (0..).map(ShardIndex).zip(&seal.stripes.first()?.placement);
        let shards = join_all(homes.map(|(shard, volume)| self.holding(staged, shard, *volume))).await;
        let overdue = || (asked_for >= KEPT_AFTER).then(|| Verdict::keep(&shards));
        let verdict = verdict(&shards, seal.code.data()).or_else(overdue)?;
        if verdict == Verdict::Abort {
            pacsvault_model::sometimes!("recovery: staged seal aborted by the leader");
        } else {
            pacsvault_model::sometimes!("recovery: staged seal confirmed by the leader");
        }
        tracing::info!(write_id = %seal.write_id, ?shards, decision = ?verdict, "resolving a pending commit that its coordinator abandoned");
        Some(Command::Settle(Settle { key: seal.key.clone(), instance: seal.write_id, verdict }))
    }

    async fn holding(&self, staged: &StagedCommit, shard: ShardIndex, volume: VolumeId) -> Holding {
        let Some(layout) = self.replica.layout() else { return Holding::Unheard };
        let node = layout.node_of(volume);
        let Some(target) = node.and_then(|node| target_of(&layout, node.id)) else { return Holding::Unheard };
        let is_given_up = node.is_some_and(|node| node.state == NodeState::Lost)
            || layout.volumes.get(&volume).is_some_and(|volume| volume.state == VolumeState::Fenced);
        let shards = vec![ShardId { instance: staged.record.commit.write_id, stripe: StripeIndex(0), shard }];
        match self.peer.ask(&target, VerifyShards { volume, shards }, ANSWER_WITHIN).await.as_deref() {
            Ok([ShardProof::Sound(root)]) if *root == staged.record.commit.stripes[0].shard_root => Holding::Sound,
            Ok([ShardProof::Sound(_) | ShardProof::Damaged(_)]) => Holding::Damaged,
            Ok([ShardProof::Missing(epoch)]) => Holding::missing(staged.epochs[usize::from(shard.0)], *epoch),
            Err(_) if is_given_up => Holding::GivenUp,
            Ok(_) | Err(_) => Holding::Unheard,
        }
    }
}
