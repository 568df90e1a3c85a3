//! Keeps released shards for the recovery window, and reports suspicious releases.
//!
//! A released shard stays on its volume, so a rewound catalog finds it. A *ledger* in the store of
//! the node's [`History`] records when this node first found that the shard is not needed.
//!
//! # Invariants
//!
//! - A shard is deleted only after [`ReleasedShards`] has returned it as deletable, unless a pack on
//!   the same volume contains it (see `joined_sources`).
//! - That decision depends only on the node's own clocks, its configuration and its free space.
//! - A stale copy can leave the window early when its volume is filling up, but only after this node
//!   has verified every shard of its stripe (see `redundancy`).
//! - Of the other shards, only a *young* one, whose write started within the window, is deletable
//!   before its window ends. Its volume must be nearly full. If its content is destroyed, the node
//!   reports a warning.
//! - A security warning ends only when it is acknowledged on this node.
//! - The ledger is not synced, because a lost row only restarts the window of its shard.
//!
//! # Layout
//!
//! The key `r VOLUME` has the [`Totals`] of a volume, and `r VOLUME WRITE STRIPE SHARD` has a [`Row`].

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use pacsvault_catalog::destruction::{Assessor, Effect};
use pacsvault_consensus::history::History;
use pacsvault_model::{
    batch::Batch,
    catalog::{Error, View, view::ViewError},
    ids::{LogIndex, ShardIndex, StripeIndex, VolumeId, WriteId},
    layout::VolumeState,
    limits::INGEST_RESERVE_PERCENT,
    shard::ShardId,
    wire::{decode_framed, encode_framed},
};
use pacsvault_ports::{
    env::SharedEnv,
    kv::{Durability, KvView},
    peer::{ErrorCode, RequestError, Warning},
};
use pacsvault_volume::ShardVolume;
use parking_lot::Mutex;

use crate::{queries::read_blocking, slots::ReplicaSlot};

/// Young shards are reclaimed this far ahead of a limit, which leaves time for compaction.
const RECLAIM_MARGIN_PERCENT: u64 = 2;
/// Stale copies leave the window when clients can fill less than this share of their volume.
const STALE_HEADROOM_PERCENT: u64 = 30;
/// An unusual amount of destruction exceeds both this share of a volume's data and
/// [`UNUSUAL_BYTES_MIN`]. A week of expiry removes 0.3% of a seven-year archive.
const UNUSUAL_PERCENT: u64 = 2;
const UNUSUAL_BYTES_MIN: u64 = 64 << 20;
/// The same share for old shards that are released for any reason, because a dishonest leader can
/// disguise destruction as moves. Drains and rebalancing reach it too, so it is not a security warning.
const UNUSUAL_OLD_PERCENT: u64 = 33;
/// How long `PV-DATA-MOVED` lasts after its latest cause, unless the window is shorter.
const WARNING_DURATION: Duration = Duration::from_secs(86_400);

/// One released shard. All times in the ledger are values of the window clock.
#[derive(prost::Message)]
struct Row {
    #[prost(uint64, tag = "1")]
    released_millis: u64,
    #[prost(uint64, tag = "2")]
    size_bytes: u64,
    /// For a stale copy, the log index that made it stale. If that changes, the copy may have been
    /// in use in between, so its window restarts.
    #[prost(uint64, optional, tag = "3")]
    stale_since: Option<u64>,
    /// Whether the content is stored in no other form.
    #[prost(bool, tag = "4")]
    is_destroyed: bool,
    /// Whether the shard was no longer young when it was released.
    #[prost(bool, tag = "5")]
    is_old: bool,
}

/// The sums of a volume's rows, and its warnings.
#[derive(prost::Message, Clone, Copy, PartialEq)]
struct Totals {
    #[prost(uint64, tag = "1")]
    retained_bytes: u64,
    #[prost(uint64, tag = "2")]
    destroyed_bytes: u64,
    #[prost(uint64, tag = "3")]
    moved_until_millis: u64,
    #[prost(bool, tag = "4")]
    has_destroyed_protected: bool,
    #[prost(bool, tag = "5")]
    has_shortened_window: bool,
    #[prost(uint64, tag = "6")]
    old_bytes: u64,
    #[prost(bool, tag = "7")]
    has_unusual_destruction: bool,
    /// The part of `destroyed_bytes` that an operator has accepted.
    #[prost(uint64, tag = "8")]
    acknowledged_bytes: u64,
}

#[derive(Default)]
pub(crate) struct Released {
    pub(crate) deletable: Vec<ShardId>,
    /// The stale copies that are deletable if their stripes prove to be fully redundant.
    pub(crate) if_redundant: Vec<ShardId>,
    /// The time until all other shards are deletable.
    pub(crate) remaining: Duration,
}

/// Decides when the shards that the catalog no longer needs can be deleted.
pub(crate) struct ReleasedShards {
    env: SharedEnv,
    replica: Arc<ReplicaSlot>,
    /// Serializes the changes to the ledger.
    writer: Arc<Mutex<()>>,
    /// A copy of the stored totals, for reports that must not block.
    totals: Arc<Mutex<BTreeMap<VolumeId, Totals>>>,
}

impl ReleasedShards {
    pub(crate) fn new(env: SharedEnv, replica: Arc<ReplicaSlot>) -> Self {
        Self {
            env,
            replica,
            writer: Arc::default(),
            totals: Arc::default(),
        }
    }

    /// Starts the window of each shard, unless it has started. A stale copy is given with the index
    /// that made it stale.
    pub(crate) async fn release(
        &self,
        volume: &dyn ShardVolume,
        shards: BTreeMap<ShardId, Option<LogIndex>>,
    ) -> Result<Released, RequestError> {
        let replica = self.replica.require()?;
        if shards.is_empty() || replica.history().is_none() {
            return Ok(Released {
                deletable: shards.into_keys().collect(),
                ..Released::default()
            });
        }
        let view = replica.view();
        let stored = Vec::from_iter(shards.into_iter().filter_map(|(shard, index)| {
            Some((
                shard,
                volume.stored_bytes(shard)?,
                index.map(|index| index.0),
            ))
        }));
        self.with_ledger(volume, move |ledger| {
            let mut assessor = Assessor::new(view.as_ref(), ledger.history.young_after());
            let mut released = Released::default();
            for (shard, size_bytes, stale_since) in stored {
                let row = match ledger.row(shard)? {
                    Some(row) if row.stale_since == stale_since => row,
                    Some(_) | None => {
                        let effect = assessor.effect(shard.write_id)?;
                        ledger.insert(shard, size_bytes, stale_since, effect)?
                    }
                };
                let remaining = ledger.remaining(&row);
                if remaining.is_zero() {
                    released.deletable.push(shard);
                } else if stale_since.is_some() && ledger.may_reclaim(shard, &row) {
                    released.if_redundant.push(shard);
                } else if ledger.may_reclaim(shard, &row) {
                    ledger.totals.has_shortened_window |= row.is_destroyed;
                    released.deletable.push(shard);
                } else {
                    released.remaining = released.remaining.max(remaining);
                }
            }
            Ok(released)
        })
        .await
    }

    /// Removes the rows of shards that have been deleted or are needed again.
    pub(crate) async fn forget(
        &self,
        volume: &dyn ShardVolume,
        shards: Vec<ShardId>,
    ) -> Result<(), RequestError> {
        self.with_ledger(volume, move |ledger| {
            shards
                .into_iter()
                .try_for_each(|shard| ledger.remove(shard))
        })
        .await
    }

    /// Reads up to `limit` rows, starting at `first`. Returns the shards that no longer have to be
    /// kept, and the start of the next page.
    pub(crate) async fn due(
        &self,
        volume: &dyn ShardVolume,
        first: Option<ShardId>,
        limit: usize,
    ) -> Result<(Vec<ShardId>, Option<ShardId>), RequestError> {
        self.with_ledger(volume, move |ledger| {
            let from =
                first.map_or_else(|| ledger.key(&[0]), |shard| row_key(ledger.volume, shard));
            let to = ledger.key(&[u8::MAX; 22]);
            let rows = ledger.store.scan(&from, &to, limit + 1)?;
            let mut due = Vec::new();
            for (key, value) in rows.iter().take(limit) {
                let row = decode_framed("released shard", value)?;
                due.extend(shard_of(key).filter(|shard| {
                    ledger.remaining(&row).is_zero() || ledger.may_reclaim(*shard, &row)
                }));
            }
            Ok((due, rows.get(limit).and_then(|(key, _)| shard_of(key))))
        })
        .await
    }

    /// Returns whether the window of `shard` has begun. This function blocks.
    pub(crate) fn is_released(
        history: &History,
        volume: VolumeId,
        shard: ShardId,
    ) -> Result<bool, Error> {
        let row = history.store().get(&row_key(volume, shard));
        Ok(row.map_err(ViewError::from)?.is_some())
    }

    pub(crate) fn retained_bytes(&self, volume: VolumeId) -> u64 {
        let totals = self.totals.lock();
        totals
            .get(&volume)
            .map_or(0, |totals| totals.retained_bytes)
    }

    pub(crate) fn history(&self) -> Option<Arc<History>> {
        self.replica.get()?.history()
    }

    pub(crate) fn warnings(&self) -> Vec<Warning> {
        let Some(history) = self.history() else {
            return Vec::new();
        };
        let now_millis = millis(history.now());
        let totals = self.totals.lock();
        let is_active = |flag: fn(&Totals) -> bool| totals.values().any(flag);
        let destruction = |cause| {
            Warning::new(
                ErrorCode::DestructionPending,
                format!("{cause}, and its shards will be deleted when the recovery window ends"),
                "review the audit log; if this was not intended, follow docs/runbooks/rewind.md, and \
                 otherwise run `pacsvault security acknowledge PV-DESTRUCTION-PENDING`",
            )
        };
        let mut warnings = Vec::new();
        if totals
            .values()
            .any(|totals| now_millis < totals.moved_until_millis)
        {
            warnings.push(Warning::new(
                ErrorCode::DataMoved,
                "a third of a volume's data was moved, re-encoded or purged within the recovery window",
                "unless planned work explains this, run `pacsvault study verify`",
            ));
        }
        if is_active(|totals| totals.has_unusual_destruction) {
            warnings.push(destruction("an unusual amount of data was purged"));
        }
        if is_active(|totals| totals.has_destroyed_protected) {
            warnings.push(destruction(
                "data that was under legal hold or retention was purged",
            ));
        }
        if is_active(|totals| totals.has_shortened_window) {
            warnings.push(Warning::new(
                ErrorCode::WindowShortened,
                "a nearly full volume has deleted recently purged data before the end of the \
                 recovery window",
                "find out what fills the volumes, add capacity, and run `pacsvault security \
                 acknowledge PV-WINDOW-SHORTENED`",
            ));
        }
        warnings
    }

    /// Ends the security warnings with this code.
    pub(crate) async fn acknowledge(
        &self,
        volumes: Vec<Arc<dyn ShardVolume>>,
        code: &str,
    ) -> Result<(), RequestError> {
        let clear: fn(&mut Totals) = if code == ErrorCode::DestructionPending.as_str() {
            |totals| {
                totals.has_destroyed_protected = false;
                totals.has_unusual_destruction = false;
                totals.acknowledged_bytes = totals.destroyed_bytes;
            }
        } else if code == ErrorCode::WindowShortened.as_str() {
            |totals| totals.has_shortened_window = false
        } else {
            return Ok(());
        };
        // This includes the volumes that have been removed since.
        self.totals.lock().values_mut().for_each(clear);
        for volume in volumes {
            let work = move |ledger: &mut Ledger| {
                clear(&mut ledger.totals);
                Ok(())
            };
            self.with_ledger(volume.as_ref(), work).await?;
        }
        Ok(())
    }

    /// Runs `work` on the ledger of `volume`, and writes its changes atomically. Returns the default
    /// value if the node has no window.
    async fn with_ledger<T: Default + Send + 'static>(
        &self,
        volume: &dyn ShardVolume,
        work: impl FnOnce(&mut Ledger) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, RequestError> {
        let Some(history) = self.history() else {
            return Ok(T::default());
        };
        let mut ledger = Ledger::new(history, volume);
        let writer = self.writer.clone();
        let totals = self.totals.clone();
        read_blocking(&self.env, move || {
            let _writer = writer.lock();
            let result = ledger.update(work)?;
            totals.lock().insert(ledger.volume, ledger.totals);
            Ok(result)
        })
        .await
    }
}

/// One transaction on the rows of a volume. Its methods block.
struct Ledger {
    history: Arc<History>,
    store: KvView,
    volume: VolumeId,
    used_bytes: u64,
    /// The share of the volume that clients can fill after compaction.
    headroom_percent: u64,
    totals: Totals,
    batch: Batch,
}

impl Ledger {
    fn new(history: Arc<History>, volume: &dyn ShardVolume) -> Self {
        let status = volume.status();
        let unused_bytes = status.free_bytes + status.limits.reclaimable_bytes;
        let headroom_percent = match status.state {
            // The free space of a failed volume is unknown.
            VolumeState::Down | VolumeState::Fenced => 100,
            VolumeState::ReadOnly if volume.as_disk().is_some() => 0,
            VolumeState::Up | VolumeState::ReadOnly => {
                let headroom_bytes = unused_bytes.saturating_sub(status.limits.reserve_bytes);
                headroom_bytes / ((status.used_bytes + unused_bytes) / 100).max(1)
            }
        };
        Self {
            store: KvView(history.store().clone()),
            history,
            volume: status.volume,
            used_bytes: status.used_bytes,
            headroom_percent,
            totals: Totals::default(),
            batch: Batch::default(),
        }
    }

    fn update<T>(&mut self, work: impl FnOnce(&mut Self) -> Result<T, Error>) -> Result<T, Error> {
        if let Some(bytes) = self.store.get(&self.key(&[]))? {
            self.totals = decode_framed("totals of released shards", &bytes)?;
        }
        let previous = self.totals;
        let result = work(self)?;
        let mut batch = std::mem::take(&mut self.batch);
        if !batch.changes.is_empty() || self.totals != previous {
            batch.put(self.key(&[]), encode_framed(&self.totals));
            let written = self.store.0.write(batch, Durability::Buffered);
            written.map_err(ViewError::from)?;
        }
        Ok(result)
    }

    fn key(&self, suffix: &[u8]) -> Vec<u8> {
        volume_key(self.volume, suffix)
    }

    fn row(&self, shard: ShardId) -> Result<Option<Row>, Error> {
        let bytes = self.store.get(&row_key(self.volume, shard))?;
        bytes
            .map(|bytes| decode_framed("released shard", &bytes))
            .transpose()
    }

    fn insert(
        &mut self,
        shard: ShardId,
        size_bytes: u64,
        stale_since: Option<u64>,
        effect: Effect,
    ) -> Result<Row, Error> {
        self.remove(shard)?;
        let row = Row {
            released_millis: millis(self.history.now()),
            size_bytes,
            stale_since,
            is_destroyed: effect != Effect::Harmless,
            is_old: shard.write_id.time() <= self.history.young_after(),
        };
        self.batch
            .put(row_key(self.volume, shard), encode_framed(&row));
        self.totals.retained_bytes += size_bytes;
        let usual_bytes = |percent: u64| (self.used_bytes / 100 * percent).max(UNUSUAL_BYTES_MIN);
        if row.is_destroyed {
            self.totals.destroyed_bytes += size_bytes;
            let new_bytes = self.totals.destroyed_bytes - self.totals.acknowledged_bytes;
            self.totals.has_unusual_destruction |= new_bytes > usual_bytes(UNUSUAL_PERCENT);
        }
        if row.is_old {
            self.totals.old_bytes += size_bytes;
            if self.totals.old_bytes > usual_bytes(UNUSUAL_OLD_PERCENT) {
                let duration = self.history.window().min(WARNING_DURATION);
                self.totals.moved_until_millis = millis(self.history.now() + duration);
            }
        }
        self.totals.has_destroyed_protected |= effect == Effect::DestroysProtected;
        Ok(row)
    }

    fn remove(&mut self, shard: ShardId) -> Result<(), Error> {
        if let Some(row) = self.row(shard)? {
            self.batch.delete(row_key(self.volume, shard));
            let totals = &mut self.totals;
            totals.retained_bytes = totals.retained_bytes.saturating_sub(row.size_bytes);
            if row.is_destroyed {
                totals.destroyed_bytes = totals.destroyed_bytes.saturating_sub(row.size_bytes);
                totals.acknowledged_bytes =
                    totals.acknowledged_bytes.saturating_sub(row.size_bytes);
            }
            if row.is_old {
                totals.old_bytes = totals.old_bytes.saturating_sub(row.size_bytes);
            }
        }
        Ok(())
    }

    fn remaining(&self, row: &Row) -> Duration {
        let end = Duration::from_millis(row.released_millis).saturating_add(self.history.window());
        end.saturating_sub(self.history.now())
    }

    /// Redundant shards make space for repair. The last form of some content makes space only for
    /// new writes.
    fn may_reclaim(&self, shard: ShardId, row: &Row) -> bool {
        if row.stale_since.is_some() {
            return self.headroom_percent < STALE_HEADROOM_PERCENT;
        }
        let limit_percent = if row.is_destroyed {
            0
        } else {
            INGEST_RESERVE_PERCENT
        };
        self.headroom_percent < limit_percent + RECLAIM_MARGIN_PERCENT
            && shard.write_id.time() > self.history.young_after()
    }
}

fn volume_key(volume: VolumeId, suffix: &[u8]) -> Vec<u8> {
    [&b"r"[..], &volume.0, suffix].concat()
}

fn row_key(volume: VolumeId, id: ShardId) -> Vec<u8> {
    let shard = [
        &id.write_id.0[..],
        &id.stripe.0.to_be_bytes(),
        &[id.shard.0],
    ];
    volume_key(volume, &shard.concat())
}

fn shard_of(key: &[u8]) -> Option<ShardId> {
    let (shard, key) = key.split_last()?;
    let (key, stripe) = key.split_last_chunk()?;
    Some(ShardId {
        write_id: WriteId(*key.last_chunk()?),
        stripe: StripeIndex(u32::from_be_bytes(*stripe)),
        shard: ShardIndex(*shard),
    })
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
