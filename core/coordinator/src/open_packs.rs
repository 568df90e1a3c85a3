//! Writes the instances of a study through an open pack, which saves the round trip of their commits.
//! [`pacsvault_model::catalog::open_pack`] describes the protocol.
//!
//! The first instance of a study is committed on its own. If a second follows soon, a pack is opened
//! on the volumes of the first. A background task commits the members, and closes the pack when it is
//! idle or full, or after any failure.
//!
//! # Invariants
//!
//! - A member's SOP Instance UID was unused after the pack was opened, and no other write of this
//!   process has used it since. The catalog admits a new instance into the study only if its proposal
//!   names the pack, and only [`PackWriters::prepare_commit`] hands out that name.
//! - A member that cannot be acknowledged is committed like any other write. Its failure is not
//!   definite, because recovery may still find its shards.
//! - No member is acknowledged while an earlier one has been waiting for its commit for too long.

use std::{collections::BTreeMap, mem::take, pin::pin, sync::Arc, time::Duration};

use futures::future::{join_all, select};
use pacsvault_model::{
    catalog::{
        Command, CommitRecord, CommittedVersion, Outcome, Rejection,
        open_pack::{OpenPackCommand, OpenPackId, Opening, RESERVED_BYTES},
        structure::check_structure,
    },
    ids::{LogIndex, ObjectKey, ObjectScope, Term, Uid, VersionNumber, WriteId},
    layout::Layout,
};
use pacsvault_ports::{
    env::{Env, tick},
    trace_context::{Actor, TraceContext, current_actor, current_connection},
};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{commit::Committer, stripe::PinnedPlacement};

const COMMIT_INTERVAL: Duration = Duration::from_millis(400);
/// How long an acknowledged member may be invisible before writes wait for their commits again.
const VISIBILITY_DELAY_MAX: Duration = Duration::from_secs(1);
/// A pack is closed if it gets no member for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a study is written without a pack after one was sealed or refused. Two gateways that receive
/// the same study would otherwise keep sealing each other's packs.
const REOPEN_DELAY: Duration = Duration::from_secs(2);
/// A writer is replaced when it has tracked this many instances.
const TRACKED_UIDS_MAX: usize = 1_024;

/// The writer of each study that this process has recently written.
#[derive(Clone, Default)]
pub(crate) struct PackWriters(Arc<Mutex<BTreeMap<ObjectScope, Arc<PackWriter>>>>);

/// One pack, from before it is opened until after it is closed.
struct PackWriter {
    id: OpenPackId,
    state: Mutex<State>,
    /// Locked while a batch is being committed.
    committing: tokio::sync::Mutex<()>,
    wake: Notify,
}

struct State {
    phase: Phase,
    /// Set once the pack is open.
    pack: Option<Arc<Pack>>,
    uids: BTreeMap<Uid, UidUse>,
    next_member: Option<u8>,
    free_bytes: u64,
    /// The acknowledged members that have not been proposed.
    batch: Vec<CommitRecord>,
    /// When the oldest member of `batch`, and of the batch that is being committed, was acknowledged.
    batch_since: Option<Duration>,
    committing_since: Option<Duration>,
    active_at: Duration,
}

enum Phase {
    /// No suitable instance has been committed.
    New,
    /// The next instance opens a pack with this template and these epochs.
    Ready(Box<(CommittedVersion, Vec<u64>)>),
    Opening(Box<Pack>),
    Open,
    /// No further member is acknowledged.
    Closing,
    /// Some acknowledged members may be uncommitted, so the leader must recover the pack.
    Abandoned,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum UidUse {
    /// A member with this UID is being written.
    Reserved,
    Acknowledged,
    /// An ordinary commit has been proposed.
    Committed,
}

#[derive(Clone)]
struct Pack {
    opening: Opening,
    template: CommittedVersion,
    opened_at: LogIndex,
    /// The sender, on whose behalf all members are written.
    committer: Committer,
    actor: Option<Arc<Actor>>,
    context: TraceContext,
}

/// The permission for one upload to become a member.
pub(crate) struct Slot {
    pub(crate) write_id: WriteId,
    uid: Uid,
    writer: Arc<PackWriter>,
    pack: Arc<Pack>,
}

impl PackWriters {
    /// Starts to track the study of `key`, which was unused at log index `unused_at`. Returns a slot
    /// if the instance can be a member of an open pack.
    pub(crate) fn begin(
        &self,
        committer: &Committer,
        key: &ObjectKey,
        unused_at: LogIndex,
    ) -> Option<Slot> {
        let uid = key.instance()?.clone();
        let writer = self.get_or_start(committer, ObjectScope::containing(key));
        let mut state = writer.state.lock();
        if let Phase::Ready(ready) = &state.phase {
            let (template, epochs) = (**ready).clone();
            state.phase =
                Phase::Opening(Box::new(Pack::new(writer.id, committer, template, epochs)));
            writer.wake.notify_one();
        }
        let pack = state.pack.clone()?;
        if !matches!(state.phase, Phase::Open)
            || unused_at < pack.opened_at
            || state.uids.contains_key(&uid)
            || !pack.committer.has_same_origin(committer)
            || pack.actor != current_actor()
        {
            return None;
        }
        let Some(number) = state.next_member else {
            writer.close(&mut state);
            return None;
        };
        state.next_member = number.checked_add(1);
        state.uids.insert(uid.clone(), UidUse::Reserved);
        drop(state);
        Some(Slot {
            write_id: writer.id.member(number),
            uid,
            writer,
            pack,
        })
    }

    /// Orders an ordinary commit of `key` after any member with the same UID. Returns the pack that
    /// the proposal may name.
    pub(crate) async fn prepare_commit(&self, key: &ObjectKey) -> Option<OpenPackId> {
        let uid = key.instance()?;
        let writer = self.get(key)?;
        let is_member = {
            let mut state = writer.state.lock();
            if state.uids.len() >= TRACKED_UIDS_MAX {
                writer.close(&mut state);
            }
            let usage = state.uids.entry(uid.clone()).or_insert(UidUse::Committed);
            if *usage == UidUse::Reserved {
                *usage = UidUse::Committed;
            }
            *usage == UidUse::Acknowledged
        };
        if is_member {
            writer.commit_batch().await;
        }
        let is_abandoned = matches!(writer.state.lock().phase, Phase::Abandoned);
        (!is_abandoned).then_some(writer.id)
    }

    /// Offers a new version, whose only stripe became durable in `epochs`, as the template of a pack.
    pub(crate) fn offer_template(
        &self,
        version: &CommittedVersion,
        epochs: Vec<u64>,
        now: Duration,
    ) {
        if is_complete(&version.commit)
            && let Some(writer) = self.get(&version.commit.key)
        {
            let mut state = writer.state.lock();
            if matches!(state.phase, Phase::New) {
                state.phase = Phase::Ready(Box::new((version.clone(), epochs)));
                state.active_at = now;
            }
        }
    }

    /// Commits all acknowledged members, or leaves them to the leader if that fails.
    pub(crate) async fn flush(&self) {
        let writers = Vec::from_iter(self.0.lock().values().cloned());
        join_all(writers.iter().map(|writer| writer.commit_batch())).await;
    }

    fn get(&self, key: &ObjectKey) -> Option<Arc<PackWriter>> {
        self.0.lock().get(&ObjectScope::containing(key)).cloned()
    }

    fn get_or_start(&self, committer: &Committer, study: ObjectScope) -> Arc<PackWriter> {
        let mut writers = self.0.lock();
        if let Some(writer) = writers.get(&study) {
            return writer.clone();
        }
        let cluster = committer.cluster.clone();
        let writer = Arc::new(PackWriter {
            id: OpenPackId::containing(cluster.new_write_id()),
            state: Mutex::new(State {
                phase: Phase::New,
                pack: None,
                uids: BTreeMap::new(),
                next_member: Some(0),
                free_bytes: RESERVED_BYTES,
                batch: Vec::new(),
                batch_since: None,
                committing_since: None,
                active_at: cluster.env.now().0,
            }),
            committing: tokio::sync::Mutex::default(),
            wake: Notify::new(),
        });
        writers.insert(study.clone(), writer.clone());
        drop(writers);
        let writers = self.clone();
        let task_writer = writer.clone();
        let env = cluster.env.clone();
        cluster.env.spawn(Box::pin(async move {
            if !task_writer.run(env.as_ref()).await {
                env.sleep(REOPEN_DELAY).await;
            }
            writers.0.lock().remove(&study);
        }));
        writer
    }
}

impl PackWriter {
    /// Takes the pack through its phases. Returns `false` if it was refused, sealed or abandoned.
    async fn run(&self, env: &dyn Env) -> bool {
        loop {
            // All packs of a process commit at the same moment, so that they share log entries.
            select(pin!(self.wake.notified()), tick(env, COMMIT_INTERVAL)).await;
            let opening = match &self.state.lock().phase {
                Phase::Opening(pack) => Some(Pack::clone(pack)),
                _ => None,
            };
            if let Some(pack) = opening
                && !self.open(pack).await
            {
                return false;
            }
            let is_closing = {
                let mut state = self.state.lock();
                if env.now().0 >= state.active_at + IDLE_TIMEOUT {
                    self.close(&mut state);
                }
                matches!(state.phase, Phase::Closing | Phase::Abandoned)
            };
            self.commit_batch().await;
            if is_closing {
                break;
            }
        }
        let pack = {
            let state = self.state.lock();
            if matches!(state.phase, Phase::Abandoned) {
                return false;
            }
            state.pack.clone()
        };
        let Some(pack) = pack else {
            return true;
        };
        let close = OpenPackCommand::Close(pack.opening.study(), self.id);
        pack.propose(vec![close.into()]).await == [Outcome::Done]
    }

    async fn open(&self, mut pack: Pack) -> bool {
        let open = OpenPackCommand::Open(pack.opening.clone());
        let outcomes = pack.propose(vec![open.into()]).await;
        let mut state = self.state.lock();
        let [Outcome::Opened(index)] = outcomes[..] else {
            state.phase = Phase::Closing;
            return false;
        };
        if matches!(state.phase, Phase::Opening(_)) {
            state.phase = Phase::Open;
        }
        pack.opened_at = index;
        state.active_at = pack.committer.cluster.env.now().0;
        state.pack = Some(Arc::new(pack));
        true
    }

    fn close(&self, state: &mut State) {
        if !matches!(state.phase, Phase::Abandoned) {
            state.phase = Phase::Closing;
        }
        self.wake.notify_one();
    }

    /// Returns when all members that were acknowledged before the call are committed, or the pack is
    /// abandoned.
    async fn commit_batch(&self) {
        let _committing = self.committing.lock().await;
        let (pack, batch) = {
            let mut state = self.state.lock();
            let Some(pack) = state.pack.clone().filter(|_| !state.batch.is_empty()) else {
                return;
            };
            // The members stay in the batch in case this future is dropped.
            state.committing_since = state.committing_since.or(take(&mut state.batch_since));
            (pack, state.batch.clone())
        };
        let member_count = batch.len();
        let to_command = |commit| {
            OpenPackCommand::Commit {
                commit,
                unreachable: 0,
            }
            .into()
        };
        let mut committed_count = 0;
        for outcome in pack
            .propose(batch.into_iter().map(to_command).collect())
            .await
        {
            match outcome {
                Outcome::Committed { version, .. } => {
                    pack.committer.record_write(&version);
                    committed_count += 1;
                }
                // The leader has recovered the pack.
                Outcome::Rejected(Rejection::NotFound(_)) => {}
                outcome => tracing::warn!(pack = %self.id, ?outcome, "cannot commit an instance"),
            }
        }
        let mut state = self.state.lock();
        state.committing_since = None;
        if committed_count == member_count {
            state.batch.drain(..member_count);
        } else {
            state.batch.clear();
            state.phase = Phase::Abandoned;
        }
    }
}

impl Pack {
    fn new(
        id: OpenPackId,
        committer: &Committer,
        template: CommittedVersion,
        epochs: Vec<u64>,
    ) -> Self {
        let actor = current_actor();
        let mut context = TraceContext::default().with_actor(actor.as_deref().cloned());
        if let Some(connection) = current_connection() {
            context = context.with_connection(connection);
        }
        Self {
            opening: Opening {
                id,
                template: template.commit.clone(),
                epochs,
            },
            template,
            opened_at: LogIndex(0),
            committer: committer.clone(),
            actor,
            context,
        }
    }

    /// Returns no outcomes if the proposal fails.
    async fn propose(&self, commands: Vec<Command>) -> Vec<Outcome> {
        let proposal = self
            .context
            .clone()
            .attach(self.committer.propose(commands));
        proposal.await.unwrap_or_else(|error| {
            tracing::debug!(pack = %self.opening.id, %error, "cannot update an open pack");
            Vec::new()
        })
    }
}

impl Slot {
    /// Reserves quota for a member of `size_bytes`, and returns the volumes on which it must be stored.
    pub(crate) fn placement(&self, size_bytes: u64) -> Option<PinnedPlacement> {
        let mut state = self.writer.state.lock();
        let Some(free_bytes) = state.free_bytes.checked_sub(size_bytes) else {
            self.writer.close(&mut state);
            return None;
        };
        state.free_bytes = free_bytes;
        Some(PinnedPlacement {
            volumes: self.pack.opening.volumes().to_vec(),
            is_degraded: self.pack.template.degraded,
        })
    }

    /// Adds a write that became durable in `epochs` to the next batch, and returns the version that it
    /// will become. Returns `None`, and closes the pack, if the write must be committed instead.
    pub(crate) fn acknowledge(
        &self,
        commit: &CommitRecord,
        epochs: &[u64],
        layout: &Layout,
    ) -> Option<CommittedVersion> {
        let Pack {
            opening, template, ..
        } = &*self.pack;
        let is_durable = is_complete(commit) && epochs == opening.epochs;
        let is_valid = opening.admits(commit)
            && layout.version == opening.template.layout
            && layout
                .profiles
                .get(&commit.profile)
                .is_some_and(|profile| check_structure(commit, profile, layout).is_ok());
        let env = &self.pack.committer.cluster.env;
        let now = env.now().0;
        let mut state = self.writer.state.lock();
        let oldest = state.committing_since.or(state.batch_since);
        let is_open = matches!(state.phase, Phase::Open)
            && state.uids.get(&self.uid) == Some(&UidUse::Reserved)
            && oldest.is_none_or(|oldest| now < oldest + VISIBILITY_DELAY_MAX);
        if !(is_durable && is_valid && is_open) {
            pacsvault_model::sometimes!("recovery: open pack: member committed on its own");
            self.writer.close(&mut state);
            return None;
        }
        state.uids.insert(self.uid.clone(), UidUse::Acknowledged);
        state.batch.push(commit.clone());
        state.batch_since.get_or_insert(now);
        state.active_at = now;
        Some(CommittedVersion {
            commit: commit.clone(),
            version: VersionNumber(1),
            term: Term(0),
            index: LogIndex(0),
            time: env.wall(),
            details: None,
            ..template.clone()
        })
    }
}

/// Returns whether a write has one stripe, all of whose shards are durable.
fn is_complete(commit: &CommitRecord) -> bool {
    let shard_count = commit.code.total();
    matches!(&commit.stripes[..], [stripe] if stripe.persisted.count_ones() as usize == shard_count)
}
