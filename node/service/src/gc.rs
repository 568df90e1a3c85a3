//! Garbage collection: deletes the shards of deleted versions, the shards of writes that can no
//! longer be committed, and the stale copies that moves and repairs leave behind.
//!
//! A volume is collected only if the catalog assigns it to this node. Each deletion names the log
//! index that authorizes it, and waits for the recovery window (see `released`). The writes on the
//! review list of a rewind are kept.
//!
//! A *pass* checks every shard, so passes are rare and paced. Between passes, and between the pages
//! of a pass, a *poll* follows the catalog's lists of deleted and released writes, and the node's
//! ledger of released shards. The lists only select the shards to check; the rules for deleting them
//! are those of a pass. The two never run concurrently, because [`crate::stale`] assumes a single
//! collector.
//!
//! # Deleted versions
//!
//! The shards of a version that was deleted, or replaced by another encoding, are deleted on the
//! authority of its tombstone in the log.
//!
//! # Released writes
//!
//! The switch-over to a pack *releases* the writes that it replaces, which gives them tombstones.
//! These tombstones expire, so a node that was down for longer finds the shards as orphans.
//! A shard that the pack contains does not wait for the window (see `joined_sources`).
//!
//! # Duplicates
//!
//! A write that the catalog has deduplicated can never be committed, so its shards are released
//! without waiting. A poll checks the most recent of these writes.
//!
//! # Orphans
//!
//! An *orphan* is a shard whose write has no commit record. The state machine rejects a commit
//! whose write ID has a timestamp before `catalog_time − WRITE_WINDOW_MILLIS`, and catalog time
//! never decreases. An orphan is deleted only after a linearizable read has shown both of the
//! following:
//!
//! 1. The timestamp of the write ID is before that bound. No later commit of the write can then be
//!    accepted, regardless of any node's clock.
//! 2. The write is not committed, and does not belong to an open pack.
//!
//! Orphans are also kept while any member is not up. All reachable nodes may have been rolled back,
//! in which case the second condition was checked against an outdated catalog, and only the
//! unreachable member could reveal that. This does not apply to shards that are already in the
//! ledger. Their tombstones expire during the window, and an outage must not fill the volumes.
//!
//! # Stale copies
//!
//! A copy of a live shard is *stale* if the catalog places the shard on another volume. It was left
//! by a move, or by a write that chose another volume because this one was slow. It is deleted on
//! the authority of the stripe's last relocation, or of the commit if there was none, once a
//! linearizable read shows that the durability target does not depend on it:
//!
//! - Every shard of the stripe is durable at its recorded location.
//! - All of these volumes are available, and their nodes are up. A suspect node is not enough,
//!   because it may be about to fail.
//! - The placement meets the durability target of the newest version of its profile.
//!
//! A copy at its recorded location is never stale, even if it was reported as damaged, because
//! repair will overwrite it. A reader with an outdated record finds no shard, looks the record up
//! again and reads from the current location, so a deletion costs it only a retry. [`crate::stale`]
//! shows why a copy that is about to be referenced again is never deleted.
//!
//! If a stripe has too few shards at its recorded locations, the collector records a stale copy as
//! the location of its shard. Repair then finds the copies that the catalog has never known, or has
//! forgotten in a rewind.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use metrics::counter;
use pacsvault_catalog::{deduplicated_since, is_deduplicated, objects, packs, repair, review};
use pacsvault_model::{
    catalog::{CommittedVersion, Error, StripeRecord, View, open_pack::OpenPackId},
    health::{Cause, RedundancyMargin, Task, persisted_shards},
    ids::{LogIndex, VolumeId, WallMillis, WriteId},
    layout::{Layout, NodeState, VolumeState, survival::survives},
    limits::{RELOCATE_WINDOW_MILLIS, WRITE_WINDOW_MILLIS},
    shard::ShardId,
};
use pacsvault_ports::{
    env::SharedEnv,
    peer::{Class, ErrorCode, Freshness, Peer, RequestError},
};
use pacsvault_repair::maintenance::pacing::{PASS_PAGE_PAUSE, pass_interval};
use parking_lot::{Mutex, MutexGuard};

use crate::{
    joined_sources::preserve_joined_sources,
    queries::read_blocking,
    redundancy::is_fully_redundant,
    released::Released,
    slots::{RepairSlot, ReplicaSlot},
    stale::StaleCopyTracker,
    volumes::{LocalVolume, LocalVolumes},
};

/// The number of shards that are checked at a time. Paging keeps a pass from blocking a volume for
/// long.
const PAGE_SHARDS: usize = 1_000;
/// How often an idle collector checks for deleted and released writes.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The number of entries in the list of released writes that are read at a time.
const PAGE_RELEASES: usize = 32;
/// The maximum number of those pages that one poll processes for each volume.
const RELEASE_PAGES_MAX: usize = 64;
/// A poll checks the deduplicated writes that started within this time. A pass finds the others.
const RECENT_DUPLICATES_MILLIS: u64 = 60_000;
/// The maximum number of those writes that one poll checks.
const RECENT_DUPLICATES_MAX: usize = 4_096;
/// The delay after which a pass can delete the copies that the previous pass found stale. It
/// includes a margin because catalog time lags behind real time.
const STALE_RECHECK_DELAY: Duration = Duration::from_millis(RELOCATE_WINDOW_MILLIS + 15_000);

/// The pause between passes while a volume is full, because its stale copies may be all that stops
/// writes. A long pass extends it, so that passes take at most a tenth of the time.
const FULL_VOLUME_PAUSE: Duration = Duration::from_secs(20);

/// The decision for one shard on one volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disposition {
    /// The shard is still needed, or its write may still be committed.
    Keep,
    /// The shard can be deleted on the authority of this log index.
    Delete(LogIndex),
    /// The shard is a stale copy. It can be deleted on the authority of this log index once no
    /// relocation can adopt it.
    Stale(LogIndex),
}

/// The state of the catalog as established by a linearizable read.
pub struct LinearizableRead<'a> {
    /// The log index at which the read was served.
    pub index: LogIndex,
    /// Catalog time, read before the records that are checked against it.
    pub time: WallMillis,
    /// The layout at `index` or later.
    pub layout: &'a Layout,
}

/// Returns whether any member is not up. An unavailable member may know of a commit that the other
/// nodes have lost in a rollback.
fn any_member_unavailable(layout: &Layout) -> bool {
    layout
        .nodes
        .values()
        .any(|node| !matches!(node.state, NodeState::Up | NodeState::Removed))
}

fn is_write_expired(shard: ShardId, catalog: &LinearizableRead<'_>) -> bool {
    shard.write_id.time().0 < catalog.time.0.saturating_sub(WRITE_WINDOW_MILLIS)
}

/// Decides what to do with a shard that is stored on `local_volume`. `record` is the catalog record
/// of the shard's write, if there is one.
pub fn classify_shard(
    shard: ShardId,
    local_volume: VolumeId,
    record: Option<&CommittedVersion>,
    catalog: &LinearizableRead<'_>,
) -> Disposition {
    match record {
        Some(CommittedVersion {
            deleted: Some(deleted),
            ..
        }) => Disposition::Delete(deleted.index),
        Some(record) => stale_copy_authority(shard, local_volume, record, catalog.layout)
            .map_or(Disposition::Keep, Disposition::Stale),
        None if any_member_unavailable(catalog.layout) => Disposition::Keep,
        None if is_write_expired(shard, catalog) => Disposition::Delete(catalog.index),
        None => Disposition::Keep,
    }
}

/// Returns the log index that authorizes deleting this copy of a live shard, if the copy is stale
/// and the stripe meets its durability target without it.
fn stale_copy_authority(
    shard: ShardId,
    local_volume: VolumeId,
    record: &CommittedVersion,
    layout: &Layout,
) -> Option<LogIndex> {
    let authority = record
        .relocations
        .get(&shard.stripe)
        .map_or(record.index, |moved| moved.index);
    let commit = &record.commit;
    let stripe = stripe_of(shard, record)?;
    let placed_shards = persisted_shards(&stripe.placement, stripe.persisted);
    let is_node_up = |volume| {
        layout
            .node_of(volume)
            .is_some_and(|node| node.state == NodeState::Up)
    };
    let is_available = |volume| layout.is_available(volume) && is_node_up(volume);
    let is_fully_redundant = placed_shards.len() == stripe.placement.len()
        && placed_shards
            .iter()
            .all(|placed| is_available(placed.volume));
    let durability_target = &layout.profiles.get(&commit.profile)?.durability_target;
    let is_superfluous = recorded_volume(shard, record)? != local_volume
        && is_fully_redundant
        && survives(
            &placed_shards,
            commit.code.data(),
            durability_target,
            layout,
        )
        .is_ok();
    is_superfluous.then_some(authority)
}

/// Where the collector found a page of shards.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Volume,
    Ledger,
}

/// The positions up to which a volume has followed the catalog's lists and the ledger.
#[derive(Clone, Copy, Default)]
struct Cursor {
    released: LogIndex,
    deleted: Option<(LogIndex, WriteId)>,
    ledger: Option<ShardId>,
}

impl Cursor {
    /// Returns the writes on the next page of each list, and moves past them. `view` must include
    /// the entry `applied`.
    fn advance(&mut self, view: &dyn View, applied: LogIndex) -> Result<BTreeSet<WriteId>, Error> {
        let released = packs::released_after(view, self.released, PAGE_RELEASES)?;
        let deleted = repair::deleted_writes(view, self.deleted, PAGE_SHARDS)?;
        // At the end of a list, move past its expired rows, which the store would skip one by one.
        self.released = released.last().map_or(applied, |(index, _)| *index);
        self.deleted = deleted
            .last()
            .copied()
            .or(Some((applied, WriteId([u8::MAX; 16]))));
        let released = released.into_iter().flat_map(|(_, writes)| writes);
        Ok(released
            .chain(deleted.into_iter().map(|(_, write_id)| write_id))
            .collect())
    }
}

/// Deletes the shards that are no longer needed from the volumes of this node.
pub struct GarbageCollector {
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    replica: Arc<ReplicaSlot>,
    repair: Arc<RepairSlot>,
    volumes: Arc<LocalVolumes>,
    cursors: Mutex<BTreeMap<VolumeId, Cursor>>,
}

impl GarbageCollector {
    pub(crate) fn new(
        env: SharedEnv,
        peer: Arc<dyn Peer>,
        replica: Arc<ReplicaSlot>,
        repair: Arc<RepairSlot>,
        volumes: Arc<LocalVolumes>,
    ) -> Self {
        Self {
            env,
            peer,
            replica,
            repair,
            volumes,
            cursors: Mutex::default(),
        }
    }

    /// Collects garbage on all volumes once per `interval`, and never returns. The next pass starts
    /// sooner after a pass that found stale copies, so that a volume regains free space soon after
    /// a drain or rebalance.
    pub(crate) async fn run(&self, mut pause: Duration) {
        let mut full_volume_pause = FULL_VOLUME_PAUSE;
        loop {
            self.wait_for_next_pass(pause, full_volume_pause).await;
            let started_at = self.env.now().0;
            let mut freed = 0;
            for local_volume in self.volumes.all().values() {
                match self.collect_volume(local_volume).await {
                    Ok(0) => {}
                    Ok(count) => {
                        tracing::info!(volume = %local_volume.volume.id(), shards = count, "garbage collection freed shards");
                        freed += count;
                    }
                    Err(error) => {
                        tracing::debug!(volume = %local_volume.volume.id(), error = %error, "garbage collection deferred")
                    }
                }
            }
            full_volume_pause =
                FULL_VOLUME_PAUSE.max(9 * self.env.now().0.saturating_sub(started_at));
            pause = next_pause(
                self.interval(),
                pause,
                freed,
                self.volumes
                    .all()
                    .into_keys()
                    .filter_map(|id| self.volumes.stale_tracker(id))
                    .any(|tracker| tracker.has_pending_copies()),
            );
        }
    }

    /// Polls for `pause` as extended by [`pass_interval`], or for `full_volume_pause` if a volume is full.
    async fn wait_for_next_pass(&self, pause: Duration, full_volume_pause: Duration) {
        let mut waited = Duration::ZERO;
        loop {
            let statuses = Vec::from_iter(
                self.volumes
                    .all()
                    .values()
                    .map(|local| local.volume.status()),
            );
            let shards = statuses.iter().map(|status| status.shards).sum();
            let remaining =
                pass_interval(pause.min(self.interval()), shards).saturating_sub(waited);
            let is_full = statuses
                .iter()
                .any(|status| status.state == VolumeState::ReadOnly);
            if is_full && waited >= full_volume_pause {
                return;
            }
            self.env.sleep(remaining.min(POLL_INTERVAL)).await;
            self.poll().await;
            if remaining <= POLL_INTERVAL {
                return;
            }
            waited += POLL_INTERVAL;
        }
    }

    async fn poll(&self) {
        for (volume, local_volume) in self.volumes.all() {
            if let Err(error) = self.collect_listed(&local_volume).await {
                tracing::debug!(%volume, %error, "collection of deleted writes deferred");
            }
        }
    }

    fn cursors(&self) -> MutexGuard<'_, BTreeMap<VolumeId, Cursor>> {
        self.cursors.lock()
    }

    fn interval(&self) -> Duration {
        self.replica
            .get()
            .map(|replica| replica.config())
            .unwrap_or_default()
            .gc
            .interval
    }

    /// Checks the shards whose window has ended, those of recent duplicates, and those of the writes
    /// that were deleted or released since the last call.
    async fn collect_listed(&self, local_volume: &LocalVolume) -> Result<(), RequestError> {
        let tracker = &self.tracker(local_volume)?;
        // A deletion that fails would delay the other volumes at every poll.
        if matches!(
            local_volume.volume.status().state,
            VolumeState::Down | VolumeState::Fenced
        ) {
            return Ok(());
        }
        self.collect_due(local_volume, tracker).await?;
        self.collect_duplicates(local_volume, tracker).await?;
        let id = local_volume.volume.id();
        for _ in 0..RELEASE_PAGES_MAX {
            let replica = self.replica.require()?;
            let applied = replica.status().applied;
            let view = replica.view();
            let volume = local_volume.volume.clone();
            let mut cursor = *self.cursors().entry(id).or_default();
            let find_shards = move || -> Result<_, Error> {
                let writes = cursor.advance(view.as_ref(), applied)?;
                let shards = writes
                    .iter()
                    .flat_map(|write_id| volume.shards_of(*write_id));
                Ok((cursor, writes.is_empty(), Vec::from_iter(shards)))
            };
            let (cursor, is_end, shards) = read_blocking(&self.env, find_shards).await?;
            for page in shards.chunks(PAGE_SHARDS) {
                self.collect_page(local_volume, tracker, page.to_vec(), Source::Volume)
                    .await?;
            }
            self.cursors().insert(id, cursor);
            if is_end {
                break;
            }
        }
        Ok(())
    }

    /// Checks the next page of the ledger, and further pages as long as that frees shards.
    async fn collect_due(
        &self,
        local_volume: &LocalVolume,
        tracker: &StaleCopyTracker,
    ) -> Result<(), RequestError> {
        let volume = local_volume.volume.as_ref();
        for _ in 0..RELEASE_PAGES_MAX {
            let first = self.cursors().entry(volume.id()).or_default().ledger;
            let (due, next) = self
                .volumes
                .released()
                .due(volume, first, PAGE_SHARDS)
                .await?;
            self.cursors().entry(volume.id()).or_default().ledger = next;
            if due.is_empty()
                || self
                    .collect_page(local_volume, tracker, due, Source::Ledger)
                    .await?
                    == 0
            {
                break;
            }
        }
        Ok(())
    }

    async fn collect_duplicates(
        &self,
        local_volume: &LocalVolume,
        tracker: &StaleCopyTracker,
    ) -> Result<(), RequestError> {
        let replica = self.replica.require()?;
        let since = WallMillis(
            replica
                .catalog_time()
                .0
                .saturating_sub(RECENT_DUPLICATES_MILLIS),
        );
        let view = replica.view();
        let volume = local_volume.volume.clone();
        let find_shards = move || -> Result<Vec<ShardId>, Error> {
            let writes = deduplicated_since(view.as_ref(), since, RECENT_DUPLICATES_MAX)?;
            Ok(writes
                .into_iter()
                .flat_map(|write_id| volume.shards_of(write_id))
                .collect())
        };
        let shards = read_blocking(&self.env, find_shards).await?;
        for page in shards.chunks(PAGE_SHARDS) {
            self.collect_page(local_volume, tracker, page.to_vec(), Source::Volume)
                .await?;
        }
        Ok(())
    }

    fn tracker(&self, local_volume: &LocalVolume) -> Result<Arc<StaleCopyTracker>, RequestError> {
        self.volumes
            .stale_tracker(local_volume.volume.id())
            .ok_or_else(|| {
                RequestError::new(
                    Class::NotFound,
                    ErrorCode::UnknownVolume,
                    "the volume is not on this node",
                )
            })
    }

    /// Runs one pass over a volume, and returns the number of shards that were deleted.
    ///
    /// # Errors
    ///
    /// Fails if the volume does not belong to this node, if the linearizable read fails, or if the
    /// catalog or the volume cannot be accessed. Shards that were deleted before the error stay
    /// deleted.
    pub async fn collect_volume(&self, local_volume: &LocalVolume) -> Result<u64, RequestError> {
        let tracker = &self.tracker(local_volume)?;
        let mut after: Option<ShardId> = None;
        let mut freed = 0;
        loop {
            let page = local_volume
                .volume
                .list(after, PAGE_SHARDS)
                .await
                .map_err(RequestError::from)?;
            let Some(last) = page.last().copied() else {
                return Ok(freed);
            };
            after = Some(last);
            let is_full_page = page.len() == PAGE_SHARDS;
            freed += self
                .collect_page(local_volume, tracker, page, Source::Volume)
                .await?;
            if is_full_page {
                self.env.sleep(PASS_PAGE_PAUSE).await;
                self.poll().await;
            }
        }
    }

    async fn collect_page(
        &self,
        local_volume: &LocalVolume,
        tracker: &StaleCopyTracker,
        page: Vec<ShardId>,
        source: Source,
    ) -> Result<u64, RequestError> {
        let replica = self.replica.require()?;
        let volume_id = local_volume.volume.id();
        tracker.watch(&page);
        // The page was listed before this read, so every shard in it is checked against a catalog
        // state that is newer than the listing.
        let read_index = replica.wait(Freshness::Linearizable).await?;
        // A node that runs with the wrong ID, or with another cluster's catalog, must not use that
        // catalog to delete shards from this volume.
        let layout = replica.layout().filter(|layout| {
            layout
                .volumes
                .get(&volume_id)
                .is_some_and(|volume| volume.node == replica.status().node)
        });
        let Some(layout) = layout else {
            pacsvault_model::sometimes!(
                "recovery: garbage collection skipped: the volume is not assigned to this node"
            );
            let text = format!("the catalog does not assign volume {volume_id} to this node");
            return Err(RequestError::new(
                Class::Reject,
                ErrorCode::UnknownVolume,
                text,
            ));
        };
        // Read the time first. Any commit that is applied afterward is checked against a catalog
        // time that is at least this late.
        let catalog_time = replica.catalog_time();
        let view = replica.view();
        // Read the open packs before the records, so that a member that is committed in between
        // appears in at least one of the two. `view` is not a snapshot: it reads the records only
        // when the page is classified.
        let open_packs =
            BTreeSet::from_iter(replica.open_packs().values().map(|pack| pack.opening.id));
        let classify = move || {
            let collectable: Vec<ShardId> = page
                .iter()
                .copied()
                .filter(|shard| !open_packs.contains(&OpenPackId::containing(shard.write_id)))
                .collect();
            let classified = classify_page(
                view.as_ref(),
                &collectable,
                source,
                volume_id,
                &LinearizableRead {
                    index: read_index,
                    time: catalog_time,
                    layout: &layout,
                },
            );
            classified.map(|classified| (page, layout, classified))
        };
        let (page, layout, candidates) = read_blocking(&self.env, classify).await?;
        let DeletionCandidates {
            unreferenced,
            stale_copies,
            placements,
            adoptions,
            needed,
        } = candidates;
        for task in adoptions {
            let healer = self.repair.require_healer()?;
            // The next pass tries again.
            if let Err(error) = Box::pin(healer.worker().run(task)).await {
                tracing::debug!(%error, "cannot record the copy of an unreadable stripe");
            }
        }
        let volume = local_volume.volume.as_ref();
        let released = self.volumes.released();
        let mut unneeded = BTreeMap::from_iter(unreferenced.keys().map(|shard| (*shard, None)));
        let mut joined = Vec::new();
        if let Some(disk) = volume.as_disk() {
            let view = replica.view();
            joined =
                preserve_joined_sources(&self.env, released, view, disk, &unreferenced).await?;
            unneeded.retain(|shard, _| joined.binary_search(shard).is_err());
        }
        unneeded.extend(
            stale_copies
                .iter()
                .map(|(shard, index)| (*shard, Some(*index))),
        );
        let Released {
            deletable: due,
            if_redundant,
            ..
        } = released.release(volume, unneeded).await?;
        // A stale copy is watched only after its window, because the number of watches is limited.
        let due_copies = due.iter().filter(|shard| stale_copies.contains_key(shard));
        let due_copies = due_copies.chain(&if_redundant).copied().collect();
        let mut deletable = Vec::new();
        for shard in tracker.record_check(&page, &due_copies, catalog_time) {
            let placement = &placements[&shard];
            if !if_redundant.contains(&shard)
                || is_fully_redundant(self.peer.as_ref(), &layout, volume, shard, placement).await
            {
                deletable.push(shard);
            } else {
                tracker.unwatch(shard);
            }
        }
        let mut freed = 0;
        for (authority, shards) in group_by_authority(&[due, joined].concat(), &unreferenced) {
            freed += local_volume
                .volume
                .delete(shards, authority)
                .await
                .map_err(RequestError::from)?;
        }
        for (authority, shards) in group_by_authority(&deletable, &stale_copies) {
            let (deleting, deletion) = tracker.begin_deletion(&shards, |deleting| {
                local_volume.volume.delete(deleting, authority)
            });
            if !deleting.is_empty() {
                pacsvault_model::sometimes!("recovery: stale copy garbage collected");
            }
            let deleted = deletion.await;
            tracker.finish_deletion(&deleting);
            freed += deleted.map_err(RequestError::from)?;
        }
        counter!("pacsvault_gc_deleted_shards_total", "volume" => volume_id.to_string())
            .increment(freed);
        let mut settled = page;
        settled.retain(|shard| needed.contains(shard) || !volume.contains(*shard));
        released.forget(volume, settled).await?;
        Ok(freed)
    }
}

/// Returns the pause before the next pass. `pause` is the pause that preceded the last pass, and
/// `freed` is the number of shards that the last pass deleted. A pass is *early* if its pause is
/// shorter than `interval`.
fn next_pause(
    interval: Duration,
    pause: Duration,
    freed: u64,
    has_pending_copies: bool,
) -> Duration {
    // If an early pass freed nothing, for example because catalog time is stalled or a volume is
    // failing, the next pass is not early.
    let early_pass_freed_nothing = pause < interval && freed == 0;
    if has_pending_copies && !early_pass_freed_nothing {
        interval.min(STALE_RECHECK_DELAY)
    } else {
        interval
    }
}

/// The shards of one page that are candidates for deletion.
#[derive(Default)]
struct DeletionCandidates {
    /// The shards of deleted and uncommitted writes, each with the log index that authorizes its
    /// deletion.
    unreferenced: BTreeMap<ShardId, LogIndex>,
    /// The stale copies, each with the log index that authorizes its deletion.
    stale_copies: BTreeMap<ShardId, LogIndex>,
    /// The recorded placement of the stripe of each stale copy.
    placements: BTreeMap<ShardId, Vec<VolumeId>>,
    /// The tasks that record the copies which unreadable stripes need.
    adoptions: Vec<Task>,
    /// The shards that the catalog refers to.
    needed: BTreeSet<ShardId>,
}

fn stripe_of(shard: ShardId, record: &CommittedVersion) -> Option<&StripeRecord> {
    let index = usize::try_from(shard.stripe.0).ok()?;
    record.commit.stripes.get(index)
}

fn recorded_volume(shard: ShardId, record: &CommittedVersion) -> Option<VolumeId> {
    let stripe = stripe_of(shard, record)?;
    stripe.placement.get(usize::from(shard.shard.0)).copied()
}

/// Returns the task that records `local_volume` as the location of `shard`, if its stripe is
/// unreadable and lacks that shard.
fn adoption(
    shard: ShardId,
    local_volume: VolumeId,
    record: &CommittedVersion,
    layout: &Layout,
) -> Option<Task> {
    let stripe = stripe_of(shard, record)?;
    let code = record.commit.code;
    let mut available = persisted_shards(&stripe.placement, stripe.persisted);
    available.retain(|placed| layout.is_available(placed.volume));
    let is_needed = available.len() < code.data()
        && available.iter().all(|placed| placed.shard != shard.shard)
        && recorded_volume(shard, record).is_some()
        && layout.is_writable(local_volume);
    is_needed.then(|| Task {
        write_id: shard.write_id,
        stripe: shard.stripe,
        expected: stripe.placement.clone(),
        persisted: stripe.persisted,
        moves: vec![(shard.shard, local_volume)],
        cause: Cause::Repair,
        margin: RedundancyMargin::Unreadable,
        write_bytes: code.shard_bytes(stripe.stripe_bytes),
    })
}

/// Looks up and classifies each shard of a sorted page. This function blocks on catalog reads.
fn classify_page(
    view: &dyn View,
    page: &[ShardId],
    source: Source,
    local_volume: VolumeId,
    catalog: &LinearizableRead<'_>,
) -> Result<DeletionCandidates, Error> {
    let mut classified = DeletionCandidates::default();
    let mut cached: Option<(WriteId, Option<CommittedVersion>)> = None;
    for shard in page {
        if cached
            .as_ref()
            .is_none_or(|(write_id, _)| *write_id != shard.write_id)
        {
            if review::is_pinned(view, shard.write_id)? {
                classified.needed.insert(*shard);
                continue;
            }
            cached = Some((shard.write_id, objects::by_write_id(view, shard.write_id)?));
        }
        let record = cached.as_ref().and_then(|(_, record)| record.as_ref());
        let is_settled = source == Source::Ledger && is_write_expired(*shard, catalog);
        let disposition =
            if record.is_none() && (is_settled || is_deduplicated(view, shard.write_id)?) {
                Disposition::Delete(catalog.index)
            } else {
                classify_shard(*shard, local_volume, record, catalog)
            };
        match disposition {
            Disposition::Keep => match record {
                Some(record) if recorded_volume(*shard, record) == Some(local_volume) => {
                    classified.needed.insert(*shard);
                }
                Some(record) => {
                    pacsvault_model::sometimes!(
                        "recovery: stale copy kept: its stripe still needs it"
                    );
                    let task = adoption(*shard, local_volume, record, catalog.layout);
                    classified.adoptions.extend(task);
                }
                None => {
                    pacsvault_model::sometimes!(
                        "recovery: orphan kept: its write may still commit"
                    );
                }
            },
            Disposition::Delete(authority) => {
                if record.is_some() {
                    pacsvault_model::sometimes!(
                        "recovery: shard of a deleted version garbage collected"
                    );
                } else {
                    pacsvault_model::sometimes!(
                        "recovery: orphan of an uncommitted write garbage collected"
                    );
                }
                classified.unreferenced.insert(*shard, authority);
            }
            Disposition::Stale(authority) => {
                classified.stale_copies.insert(*shard, authority);
                let stripe = record.and_then(|record| stripe_of(*shard, record));
                let placement = stripe.map(|stripe| stripe.placement.clone());
                classified
                    .placements
                    .insert(*shard, placement.unwrap_or_default());
            }
        }
    }
    Ok(classified)
}

fn group_by_authority(
    deletable: &[ShardId],
    authorities: &BTreeMap<ShardId, LogIndex>,
) -> BTreeMap<LogIndex, Vec<ShardId>> {
    let mut groups: BTreeMap<LogIndex, Vec<ShardId>> = BTreeMap::new();
    for shard in deletable {
        if let Some(authority) = authorities.get(shard) {
            groups.entry(*authority).or_default().push(*shard);
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use pacsvault_model::{
        ids::{ClusterId, Incarnation, LayoutVersion, NodeId, ShardIndex, StripeIndex},
        layout::{Node, Roles},
    };

    use super::*;

    const VOLUME: VolumeId = VolumeId([1; 16]);

    fn classify_orphan(write_id: WriteId, time: u64) -> Disposition {
        classify_orphan_with_member(write_id, time, NodeState::Up)
    }

    fn classify_orphan_with_member(write_id: WriteId, time: u64, state: NodeState) -> Disposition {
        let node = Node {
            id: NodeId(2),
            name: "b1".parse().expect("a name"),
            site: "b".parse().expect("a name"),
            address: "b1:7400".to_owned(),
            roles: Roles {
                storage: true,
                voter: true,
                object_store: false,
            },
            state,
            incarnation: Incarnation([2; 16]),
            version: 1,
            draining: false,
        };
        let layout = Layout {
            cluster: ClusterId([0; 16]),
            version: LayoutVersion(1),
            cluster_version: 1,
            key_generation: 0,
            nodes: BTreeMap::from([(node.id, node)]),
            volumes: BTreeMap::new(),
            profiles: BTreeMap::new(),
            default_profile: "standard".parse().expect("a name"),
        };
        let shard = ShardId {
            write_id,
            stripe: StripeIndex(0),
            shard: ShardIndex(0),
        };
        let catalog = LinearizableRead {
            index: LogIndex(9),
            time: WallMillis(time),
            layout: &layout,
        };
        classify_shard(shard, VOLUME, None, &catalog)
    }

    #[test]
    fn orphan_is_kept_while_it_could_be_committed() {
        let write_id = WriteId::new(WallMillis(1_000_000), 7);
        let window_end = 1_000_000 + WRITE_WINDOW_MILLIS;
        assert_eq!(classify_orphan(write_id, window_end), Disposition::Keep);
        assert_eq!(
            classify_orphan(write_id, window_end + 1),
            Disposition::Delete(LogIndex(9))
        );
    }

    #[test]
    fn expired_orphan_is_kept_while_a_member_is_unavailable() {
        let write_id = WriteId::new(WallMillis(1_000_000), 7);
        let window_end = 1_000_000 + WRITE_WINDOW_MILLIS;
        // An unavailable member may know that the write was committed.
        assert_eq!(
            classify_orphan_with_member(write_id, window_end + 1, NodeState::Suspect),
            Disposition::Keep
        );
        assert_eq!(
            classify_orphan_with_member(write_id, window_end + 1, NodeState::Removed),
            Disposition::Delete(LogIndex(9))
        );
    }

    #[test]
    fn stale_copies_trigger_early_pass_while_it_makes_progress() {
        let day = Duration::from_secs(86_400);
        assert_eq!(next_pause(day, day, 7, false), day);
        assert_eq!(
            next_pause(day, day, 0, true),
            STALE_RECHECK_DELAY,
            "stale copies were found"
        );
        assert_eq!(
            next_pause(day, STALE_RECHECK_DELAY, 9, true),
            STALE_RECHECK_DELAY,
            "the early pass freed copies and found more"
        );
        assert_eq!(
            next_pause(day, STALE_RECHECK_DELAY, 0, true),
            day,
            "the early pass freed nothing"
        );
        let second = Duration::from_secs(1);
        assert_eq!(
            next_pause(second, second, 0, true),
            second,
            "the pause never exceeds the interval"
        );
    }

    #[test]
    fn orphan_with_future_timestamp_is_kept() {
        assert_eq!(
            classify_orphan(WriteId::new(WallMillis(u64::MAX >> 17), 7), 1),
            Disposition::Keep
        );
    }
}
