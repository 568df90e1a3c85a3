//! Recovers open packs that are sealed, or that their writers have abandoned. The leader asks each
//! volume of a pack for all of its uncommitted members in one request, which also changes the epoch
//! of the volume. [`decide_member`] decides from the responses.
//!
//! # Invariants
//!
//! - A pack is closed only when there is a decision for every possible member. A member that is kept
//!   does not wait for the others.
//! - No state is stored: a new leader queries the volumes again.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{
    channel::oneshot,
    future::{join_all, try_join_all},
};
use pacsvault_catalog::open_packs::is_uncommitted;
use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::{
        self, Command, CommitRecord, Outcome, Rejection, StripeRecord,
        open_pack::{
            MemberDecision, OpenPackCommand, OpenPackId, Opening, ShardStatus, decide_member,
        },
    },
    ids::{ShardIndex, StripeIndex, VolumeId, WriteId},
    layout::{Layout, NodeState, VolumeState},
    merkle,
    shard::{Label, ShardHeader, ShardId},
};
use pacsvault_ports::{
    env::{SharedEnv, blocking},
    peer::{GetShard, Peer, PeerExt, RequestError, ShardVerification, Target, VerifyShards},
    worker::{self, Worker, WorkerState},
};

use crate::{catalog_reader::catalog_read_failed, forward::node_target};

const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The interval while packs are open. A request may be waiting for one of them.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A running writer commits a member or closes its pack within half of this time.
const ABANDONED_AFTER: Duration = Duration::from_secs(6);
/// The time limit for a volume grows with the duration of the recovery, so that a slow disk responds
/// eventually.
const DEADLINE_MIN: Duration = Duration::from_secs(1);
const DEADLINE_MAX: Duration = Duration::from_secs(10);
/// After this time, a member is kept even if too few volumes have responded to tell whether it is readable.
const OVERDUE_AFTER: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Commits the members of sealed and abandoned packs, and closes the packs.
#[derive(Clone)]
pub(crate) struct PackRecovery {
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    replica: Arc<dyn Replica>,
}

impl PackRecovery {
    pub(crate) fn new(env: SharedEnv, peer: Arc<dyn Peer>, replica: Arc<dyn Replica>) -> Self {
        Self { env, peer, replica }
    }

    /// Recovers packs until the node stops. Followers also track how long each pack has been idle,
    /// because its writer can fail together with the leader.
    pub(crate) async fn run(&self) {
        let task = RecoveryWorker {
            recovery: self,
            packs: BTreeMap::new(),
        };
        worker::run(self.env.as_ref(), task).await;
    }

    fn is_leader(&self) -> bool {
        let status = self.replica.status();
        status.current_leader() == Some(status.node)
    }

    /// Repeats the recovery of a pack for as long as it is open and this node leads.
    async fn recover_until_closed(&self, opening: &Opening) {
        let started_at = self.env.now().0;
        let is_open = || {
            self.replica
                .open_packs()
                .values()
                .any(|pack| pack.opening == *opening)
        };
        while self.is_leader() && is_open() {
            let elapsed = self.env.now().0.saturating_sub(started_at);
            if let Err(error) = self.recover(opening, elapsed).await {
                tracing::debug!(pack = %opening.id, %error, "recovery of an open pack postponed");
            }
            self.env.sleep(RETRY_INTERVAL).await;
        }
    }

    /// Makes one attempt, `elapsed` after the first. The pack stays open if it is inconclusive.
    async fn recover(&self, opening: &Opening, elapsed: Duration) -> Result<(), RequestError> {
        let Some(layout) = self.replica.layout() else {
            return Ok(());
        };
        let attempt = Attempt {
            peer: self.peer.as_ref(),
            layout: &layout,
            opening,
            deadline: elapsed.clamp(DEADLINE_MIN, DEADLINE_MAX),
        };
        let members = self.uncommitted_members(opening.id).await?;
        let shards = (0..).map(ShardIndex).take(opening.volumes().len());
        let by_shard = join_all(shards.map(|shard| attempt.query(shard, &members))).await;
        let mut kept = Vec::new();
        let mut lost_count = 0;
        let mut is_decided = true;
        for (position, write_id) in members.into_iter().enumerate() {
            let statuses = Vec::from_iter(by_shard.iter().map(|statuses| statuses[position]));
            let data_shards = opening.template.code.data();
            match decide_member(&statuses, data_shards, elapsed >= OVERDUE_AFTER) {
                None => is_decided = false,
                Some(MemberDecision::Drop) => {
                    if statuses.contains(&ShardStatus::Durable) {
                        pacsvault_model::sometimes!("recovery: open pack: partial member dropped");
                    }
                }
                Some(MemberDecision::Lost) => lost_count += 1,
                Some(MemberDecision::Keep {
                    persisted,
                    unreachable,
                }) => {
                    pacsvault_model::sometimes!("recovery: open pack: member kept");
                    kept.push(attempt.commit_command(write_id, persisted, unreachable));
                }
            }
        }
        let mut commands = Vec::from_iter(try_join_all(kept).await?.into_iter().flatten());
        let kept_count = commands.len();
        commands
            .extend(is_decided.then(|| OpenPackCommand::Close(opening.study(), opening.id).into()));
        if commands.is_empty() {
            return Ok(());
        }
        let outcomes = self.replica.propose_own_local(commands).await?;
        if matches!(
            outcomes.last(),
            Some(Outcome::Rejected(Rejection::NotFound(_)))
        ) {
            // The writer has closed the pack.
            return Ok(());
        }
        for outcome in outcomes {
            if let Outcome::Rejected(rejection) = outcome {
                tracing::warn!(pack = %opening.id, %rejection, "cannot commit a recovered instance");
            }
        }
        if is_decided && lost_count > 0 {
            tracing::error!(pack = %opening.id, study = %opening.study(), "the most recent instances of a study may be lost, because their volumes are corrupt or fenced; send the study again");
        }
        tracing::debug!(pack = %opening.id, kept_count, is_decided, "recovered the members of an open pack");
        Ok(())
    }

    async fn uncommitted_members(&self, id: OpenPackId) -> Result<Vec<WriteId>, RequestError> {
        let view = self.replica.view();
        let read = move || -> Result<_, catalog::Error> {
            let mut members = Vec::new();
            for write_id in (0..=u8::MAX).map(|number| id.member(number)) {
                if is_uncommitted(view.as_ref(), write_id)? {
                    members.push(write_id);
                }
            }
            Ok(members)
        };
        let members = blocking(self.env.as_ref(), read).await;
        members
            .ok_or_else(RequestError::shutting_down)?
            .map_err(|error| catalog_read_failed(&error))
    }
}

/// The requests to the volumes of one pack.
struct Attempt<'a> {
    peer: &'a dyn Peer,
    layout: &'a Layout,
    opening: &'a Opening,
    deadline: Duration,
}

impl Attempt<'_> {
    fn locate(&self, shard: ShardIndex) -> (VolumeId, Option<Target>) {
        let volume = self.opening.volumes()[usize::from(shard.0)];
        let node = self.layout.node_of(volume);
        let target = node.and_then(|node| node_target(self.layout, node.id));
        (volume, target)
    }

    /// Returns the status of one shard of each of `members`.
    async fn query(&self, shard: ShardIndex, members: &[WriteId]) -> Vec<ShardStatus> {
        let (volume, target) = self.locate(shard);
        let shards = Vec::from_iter(members.iter().map(|member| shard_id(*member, shard)));
        let request = VerifyShards { volume, shards };
        if let Some(target) = target
            && let Ok(results) = self.peer.invoke(&target, request, self.deadline).await
            && results.len() == members.len()
        {
            let pack_epoch = self.opening.epochs[usize::from(shard.0)];
            return Vec::from_iter(results.into_iter().map(|result| match result {
                ShardVerification::Valid(_) => ShardStatus::Durable,
                ShardVerification::Corrupt(_) => ShardStatus::Corrupt,
                ShardVerification::Missing(epoch) => ShardStatus::missing(pack_epoch, epoch),
            }));
        }
        let volume_state = self.layout.volumes.get(&volume).map(|volume| volume.state);
        let node_state = self.layout.node_of(volume).map(|node| node.state);
        let status = if volume_state.is_none_or(|state| state == VolumeState::Fenced) {
            ShardStatus::Fenced
        } else if node_state == Some(NodeState::Lost) {
            ShardStatus::NodeLost
        } else {
            ShardStatus::Unreachable
        };
        vec![status; members.len()]
    }

    /// Returns the command that commits a member, or `None` if its label shows that it cannot have been
    /// acknowledged.
    async fn commit_command(
        &self,
        write_id: WriteId,
        persisted: u32,
        unreachable: u32,
    ) -> Result<Option<Command>, RequestError> {
        let header = self.read_header(write_id, persisted).await?;
        let commit = self.commit_record(&header, persisted);
        let commit = commit.filter(|commit| self.opening.admits(commit));
        Ok(commit.map(|commit| {
            OpenPackCommand::Commit {
                commit,
                unreachable,
            }
            .into()
        }))
    }

    async fn read_header(
        &self,
        write_id: WriteId,
        persisted: u32,
    ) -> Result<ShardHeader, RequestError> {
        let mut failure = RequestError::shutting_down();
        for shard in (0..32_u8).filter(|shard| persisted & 1 << shard != 0) {
            let (volume, Some(target)) = self.locate(ShardIndex(shard)) else {
                continue;
            };
            let request = GetShard {
                volume,
                id: shard_id(write_id, ShardIndex(shard)),
                offset_bytes: 0,
                len_bytes: 1,
                background: false,
                relay: false,
                permit: Bytes::new(),
            };
            match self.peer.invoke(&target, request, self.deadline).await {
                Ok(data) => return Ok(data.header),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// Returns `None` unless `header` belongs to a write with one stripe.
    fn commit_record(&self, header: &ShardHeader, persisted: u32) -> Option<CommitRecord> {
        let label = Label::decode(&header.label).ok()?;
        let object = label.object?;
        let shard_count = header.code.total();
        let path = &header.merkle_path;
        let stripe = StripeRecord {
            stripe_bytes: header.stripe_bytes,
            salt: label.salt,
            shard_root: merkle::root_from_path(header.digest, header.id.shard, shard_count, path)?,
            placement: self.opening.volumes().to_vec(),
            persisted,
        };
        Some(CommitRecord {
            write_id: header.id.write_id,
            key: label.key,
            size_bytes: object.size_bytes,
            content_id: object.content_id,
            profile: object.profile,
            profile_version: object.profile_version,
            code: header.code,
            stripes: vec![stripe],
            media_type: object.media_type,
            encryption: object.encryption,
            ..self.opening.template.clone()
        })
    }
}

fn shard_id(write_id: WriteId, shard: ShardIndex) -> ShardId {
    ShardId {
        write_id,
        stripe: StripeIndex(0),
        shard,
    }
}

/// What a node has observed about an open pack.
struct Observed {
    member_count: u32,
    changed_at: Duration,
    /// Resolves when the task that recovers the pack has ended.
    recovery: Option<oneshot::Receiver<()>>,
}

struct RecoveryWorker<'a> {
    recovery: &'a PackRecovery,
    packs: BTreeMap<OpenPackId, Observed>,
}

impl Worker for RecoveryWorker<'_> {
    const NAME: &'static str = "pack-recovery";

    fn interval(&self) -> Duration {
        if self.packs.is_empty() {
            IDLE_POLL_INTERVAL
        } else {
            POLL_INTERVAL
        }
    }

    async fn work(&mut self) -> Result<WorkerState, RequestError> {
        let recovery = self.recovery;
        let packs = recovery.replica.open_packs();
        let now = recovery.env.now().0;
        let mut earlier = std::mem::take(&mut self.packs);
        for pack in packs.values() {
            let mut observed = earlier.remove(&pack.opening.id).unwrap_or(Observed {
                member_count: pack.member_count,
                changed_at: now,
                recovery: None,
            });
            if observed.member_count != pack.member_count {
                observed.member_count = pack.member_count;
                observed.changed_at = now;
            }
            observed.recovery.take_if(|task| task.try_recv().is_err());
            let is_due = pack.is_sealed || now >= observed.changed_at + ABANDONED_AFTER;
            if is_due && observed.recovery.is_none() && recovery.is_leader() {
                // Each pack has its own task, so that a silent volume delays no other pack.
                let (running, ended) = oneshot::channel();
                observed.recovery = Some(ended);
                let task_recovery = recovery.clone();
                let pack = pack.clone();
                recovery.env.spawn(Box::pin(async move {
                    task_recovery.recover_until_closed(&pack.opening).await;
                    drop(running);
                }));
            }
            self.packs.insert(pack.opening.id, observed);
        }
        Ok(WorkerState::Idle)
    }
}
