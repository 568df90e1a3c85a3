//! Creates a snapshot in rounds. Each round takes a bounded number of changes from the cluster, and
//! writes first the affected parts and then the root. After the last change, further rounds retry
//! what this backup or an earlier one could not save.
//!
//! # Invariants
//!
//! - The snapshot file of the root is written last, when it is known whether the backup is complete.
//!   A run that is killed earlier leaves its checkpoints, and files that no snapshot of the root needs.
//! - The parent of an incremental backup (the snapshot whose unchanged data it reuses) has the same
//!   cluster.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use pacsvault_client::Client;
use pacsvault_model::ids::Tenant;
use rustic_core::jiff::{SignedDuration, Timestamp, tz::TimeZone};
use rustic_core::repofile::SnapshotFile;
use tokio::runtime::Handle;

use crate::{
    Error, JobProgress, Repository, Snapshot,
    checkpoint::CheckpointTimer,
    draft::{Draft, FeedState},
    entry::{SnapshotEntry, SnapshotInfo},
    metadata::{self, AUDIT_DIR, CatalogIncarnation, REASONS_DIR, to_wall_millis},
    pruning::{SnapshotState, classify},
    repository::{FORMAT_VERSION, has_plausible_time},
    source::{ClusterSource, Feed},
};

/// The value of [`Options::part_blobs_max`] outside of tests.
pub const PART_BLOBS_MAX: u64 = 1_000_000;

/// The options of a backup.
#[derive(Debug, Clone)]
pub struct Options {
    /// Whether to read all data instead of building on a parent snapshot.
    pub force: bool,
    /// How long the backup reads content before it writes its first checkpoint.
    pub checkpoint_interval: Duration,
    /// The estimated number of blobs at which a part stops accepting new studies and buckets.
    pub part_blobs_max: u64,
}

/// The result of a backup. The amount of data read and any problems are in the [`JobProgress`].
#[derive(Debug, Clone)]
pub struct BackupSummary {
    /// The ID of the new snapshot.
    pub id: String,
    /// The ID of the parent snapshot.
    pub parent: Option<String>,
    pub info: SnapshotInfo,
    /// The number of new or changed studies and buckets.
    pub changed: u64,
    /// Whether this snapshot has less than half of the objects or bytes of an earlier one. Only the
    /// first of several consecutive complete snapshots of that kind sets this flag.
    pub has_shrunk: bool,
}

/// The source of the work for the next round.
enum Phase {
    Changes,
    Retries { last_shard: String },
    Done,
}

impl Repository {
    /// Backs up the cluster. `runtime` must be the runtime that `client` runs on.
    ///
    /// The snapshot is written even if it is not [`SnapshotInfo::complete`], so that the next run
    /// can build on it.
    ///
    /// # Errors
    /// Fails if the cluster or the repository cannot be accessed. Only checkpoints were written in
    /// that case, unless the storage reported an error after it had stored the snapshot file.
    pub fn back_up(
        &self,
        client: &Client,
        runtime: &Handle,
        options: &Options,
        progress: &Arc<JobProgress>,
    ) -> Result<BackupSummary, Error> {
        let mut started_at = Timestamp::now();
        let layout = runtime.block_on(client.coordinator().recent_layout())?;
        let mut tenants = runtime.block_on(client.governance().tenants())?;
        tenants.sort();
        let (overview, mentioned_tenants) = runtime.block_on(metadata::fetch_overview(client))?;
        // A tenant that has stored no data can already have holds, merges and rejections.
        let empty_tenants = Vec::from_iter(mentioned_tenants.into_iter().filter(|tenant| {
            !tenants.contains(tenant) && !overview.tenants.contains(&tenant.to_string())
        }));
        let mut info = SnapshotInfo {
            format: FORMAT_VERSION,
            cluster: layout.cluster.to_string(),
            incarnation: CatalogIncarnation::of(&layout, &overview),
            tenants: tenants.iter().map(Tenant::to_string).collect(),
            ..SnapshotInfo::default()
        };
        let recovery = overview.recovery.unwrap_or_default();
        if options.force && recovery.nearline > 0 {
            let text = "cannot read all data again until the disaster recovery has copied it";
            return Err(Error::Repository(text.to_owned()));
        }
        let mut entries = self.snapshots()?;
        let is_own = |entry: &SnapshotEntry| {
            let other = entry.info.as_ref();
            other.is_some_and(|other| other.incarnation == info.incarnation)
        };
        if recovery.is_rehearsal && !entries.iter().all(is_own) {
            let text = "cannot back up to this repository: the cluster is a rehearsal, and the \
                        repository has snapshots of another cluster; create a separate repository \
                        with `pacsvault backup init`";
            return Err(Error::Repository(text.to_owned()));
        }
        progress
            .is_append_only
            .store(self.root.denies_deletion(), Relaxed);
        let mut parents = parent_candidates(&entries, &info);
        // Only the snapshot that is being recovered has the content that is still nearline.
        let continues_recovery = recovery.nearline > 0
            && !entries.iter().any(is_own)
            && parents.contains(&recovery.snapshot.as_str());
        if continues_recovery {
            parents = vec![&recovery.snapshot];
        }
        let mut draft = Draft::new(self.root.open_indexed()?, &parents, options.part_blobs_max);
        if continues_recovery {
            draft.manifest.cursors.clear();
        }
        let is_included = |name: &String| {
            tenants
                .iter()
                .chain(&empty_tenants)
                .any(|tenant| tenant.as_str() == name)
        };
        if options.force || !draft.manifest.cursors.keys().all(is_included) {
            draft.restart(!options.force);
        }
        draft.check_parts()?;
        draft.copy_new_keys()?;
        let parent = draft.parent_id();
        let mut phase = Phase::Changes;
        let mut timer = CheckpointTimer::new(options.checkpoint_interval);
        let entry = loop {
            let cluster =
                ClusterSource::new(client.clone(), runtime.clone(), progress.clone(), timer);
            if draft.queue.is_empty() {
                phase = phase.fill_queue(&mut draft, &cluster, &tenants, &empty_tenants)?;
            }
            let queued: u64 = draft
                .queue
                .values()
                .map(|entry| entry.listing.objects)
                .sum();
            progress
                .total
                .store(progress.done.load(Relaxed) + queued, Relaxed);
            draft.write_parts(&cluster, &info.cluster)?;
            if !cluster.checkpoint.has_postponed() {
                draft.queue.clear();
            }
            let is_finished = match phase {
                Phase::Changes => false,
                Phase::Retries { .. } => draft.manifest.pending == 0,
                Phase::Done => draft.queue.is_empty(),
            };
            draft
                .manifest
                .restart
                .take_if(|_| is_finished && !cluster.is_stopped());
            let mut file = draft.write_root(&cluster, |parent, feed| {
                feed_catalog(&cluster, parent, feed)
            })?;
            if is_finished && draft.manifest.pending > 0 && recovery.nearline > 0 {
                let text = "this repository lacks content that a disaster recovery has yet to copy";
                progress.record_problem(text.to_owned());
            }
            let has_problems = progress.problems().0 > 0;
            info.checkpoint = !is_finished && !cluster.is_stopped();
            info.complete = is_finished
                && draft.manifest.pending == 0
                && !has_problems
                && !cluster.is_stopped();
            info.studies = draft.manifest.total(|part| part.studies);
            info.objects = draft.manifest.total(|part| part.objects);
            info.size_bytes = draft.manifest.total(|part| part.size_bytes);
            info.added_bytes += cluster.added_bytes.load(Relaxed);
            info.finished_millis = to_wall_millis(Timestamp::now()).0;
            file.time = started_at.to_zoned(TimeZone::UTC);
            let tree = Some(file.tree);
            let entry = SnapshotEntry {
                id: self.write_snapshot_file(file, &info)?,
                time: to_wall_millis(started_at),
                stored_at: to_wall_millis(Timestamp::now()),
                info: Some(info.clone()),
                tree,
            };
            if !info.checkpoint {
                break entry;
            }
            // A later round tries the failed reads again.
            progress.clear_problems();
            timer = cluster.checkpoint.next_round(has_problems);
            draft.rebase(&entry.id)?;
            // The snapshots of one backup must sort in the order in which they were written.
            started_at += SignedDuration::from_millis(1);
        };
        let id = entry.id.clone();
        let stored_at = entry.stored_at;
        entries.push(entry);
        let is_comparable = |other: &SnapshotInfo| other.complete && other.cluster == info.cluster;
        let comparable = entries
            .iter()
            .zip(classify(&entries, stored_at))
            .filter(|(entry, _)| entry.info.as_ref().is_some_and(is_comparable));
        let last_two = Vec::from_iter(comparable.rev().map(|(_, state)| state).take(2));
        let has_shrunk = info.complete && last_two == [SnapshotState::Shrunk, SnapshotState::Good];
        Ok(BackupSummary {
            id,
            parent,
            info,
            changed: draft.changed,
            has_shrunk,
        })
    }

    fn write_snapshot_file(
        &self,
        mut file: SnapshotFile,
        info: &SnapshotInfo,
    ) -> Result<String, Error> {
        file.tags.add(
            if info.complete {
                "complete"
            } else {
                "incomplete"
            }
            .to_owned(),
        );
        if info.checkpoint {
            file.tags.add("checkpoint".to_owned());
        }
        file.description =
            Some(serde_json::to_string(info).expect("strings and integers always serialize"));
        self.root.save_snapshot(file, &info.cluster)
    }
}

impl Phase {
    /// Queues the work of one round, and returns the phase of the round that follows that work.
    fn fill_queue(
        self,
        draft: &mut Draft,
        cluster: &ClusterSource,
        tenants: &[Tenant],
        empty_tenants: &[Tenant],
    ) -> Result<Self, Error> {
        Ok(match self {
            Self::Changes => {
                let mut state = draft.read_changes(cluster, tenants, empty_tenants)?;
                if state == FeedState::UnknownCursor {
                    draft.restart(true);
                    state = draft.read_changes(cluster, tenants, empty_tenants)?;
                }
                match state {
                    FeedState::HasMore => Self::Changes,
                    FeedState::AtEnd => Self::Retries {
                        last_shard: String::new(),
                    },
                    FeedState::UnknownCursor => {
                        let text = "the catalog was replaced during the backup; run it again";
                        return Err(Error::Repository(text.to_owned()));
                    }
                }
            }
            Self::Retries { mut last_shard } => {
                if draft.queue_retries(&mut last_shard)? {
                    Self::Done
                } else {
                    Self::Retries { last_shard }
                }
            }
            Self::Done => Self::Done,
        })
    }
}

/// Returns the IDs of the snapshots on which `new` can build, latest first. Those of its own catalog
/// precede the others of its cluster.
fn parent_candidates<'a>(entries: &'a [SnapshotEntry], new: &SnapshotInfo) -> Vec<&'a str> {
    let mut candidates = Vec::from_iter(entries.iter().rev().filter_map(|entry| {
        let info = entry.info.as_ref()?;
        (has_plausible_time(entry) && info.cluster == new.cluster)
            .then_some((info.incarnation != new.incarnation, entry.id.as_str()))
    }));
    candidates.sort_by_key(|(is_of_other_catalog, _)| *is_of_other_catalog);
    candidates.into_iter().map(|(_, id)| id).collect()
}

/// Sends the files of `catalog/` to the archiver. A failed cluster request is recorded as a
/// problem, which makes the snapshot incomplete.
fn feed_catalog(
    cluster: &ClusterSource,
    parent_snapshot: Option<&Snapshot>,
    feed: &mut Feed,
) -> Result<(), Error> {
    if cluster.is_stopped() {
        // The next backup would otherwise have to fetch the whole audit log.
        feed.keep(parent_snapshot, AUDIT_DIR)?;
        return feed.keep(parent_snapshot, REASONS_DIR);
    }
    let parent_node = |path: &str| parent_snapshot?.node(path).ok()?;
    // The reasons are written after the audit log, so a segment that has them has both files.
    let reasons_files = parent_snapshot
        .and_then(|parent| parent.list(REASONS_DIR).ok())
        .unwrap_or_default();
    let saved_segments = Vec::from_iter(
        reasons_files
            .iter()
            .filter_map(|name| name.strip_suffix(".json")),
    );
    let feed_file = |metadata::CatalogFile { path, content }| match content {
        Some(bytes) => feed.add_bytes(&path, bytes),
        None => feed.add_existing(
            &path,
            parent_node(&path).ok_or_else(|| Error::Corrupt(format!("cannot read {path}")))?,
        ),
    };
    match cluster.runtime.block_on(metadata::export_catalog(
        &cluster.client,
        &saved_segments,
        feed_file,
    )) {
        Err(Error::Cluster(error)) => cluster.record_failure("the catalog", &error),
        other => other?,
    }
    Ok(())
}
