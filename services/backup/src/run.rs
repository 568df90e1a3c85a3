//! Creates a snapshot: first the content, then the catalog, and finally the snapshot file that
//! references both.
//!
//! # Invariants
//!
//! - The snapshot file is written last, when it is known whether the backup is complete. A run that
//!   is killed earlier leaves its checkpoints, and packs (restic data files) and index files that
//!   no snapshot needs.
//! - The parent of an incremental backup (the snapshot whose unchanged data it reuses) is always a
//!   snapshot of the same cluster. Changes are detected with the Raft log index of the last change
//!   to each study or bucket, and the indexes of different clusters are not comparable.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use jiff::{SignedDuration, Timestamp, tz::TimeZone};
use pacsvault_client::Client;
use pacsvault_model::ids::{ObjectScope, Tenant};
use rustic_core::repofile::SnapshotFile;
use tokio::runtime::Handle;

use crate::{
    Error, JobProgress, Repository, Snapshot,
    backend::AccessMode,
    checkpoint::CheckpointTimer,
    contents::{ContentsEntry, table_path},
    entry::{SnapshotEntry, SnapshotInfo},
    metadata::{self, CATALOG_DIR, to_wall_millis},
    pruning::{SnapshotState, classify},
    repository::{FORMAT_VERSION, has_plausible_time},
    snapshot::IndexedRepository,
    source::{ClusterSource, Feed, archive},
    walk::{Baseline, Walk},
};

/// The maximum number of passes over the cluster. A second pass runs only if the first had
/// problems, typically because versions were deleted concurrently. It reuses the studies and
/// buckets that the first pass saved completely and that have not changed since.
const PASSES_MAX: usize = 2;

/// The options of a backup.
#[derive(Debug, Clone)]
pub struct Options {
    /// Restricts the backup to one tenant.
    pub tenant_filter: Option<Tenant>,
    /// Whether to read all data instead of building on a parent snapshot.
    pub force: bool,
    /// How long the backup reads content before it writes its first checkpoint.
    pub checkpoint_interval: Duration,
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
        if let Some(tenant_filter) = &options.tenant_filter {
            tenants.retain(|tenant| tenant == tenant_filter);
            if tenants.is_empty() {
                return Err(Error::Repository(format!(
                    "cannot back up tenant {tenant_filter}: it has never stored data in this \
                     cluster"
                )));
            }
        }
        tenants.sort_by_key(|tenant| metadata::scope_dir(&ObjectScope::for_tenant(tenant)));
        let mut info = SnapshotInfo {
            format: FORMAT_VERSION,
            cluster: layout.cluster.to_string(),
            tenant_filter: options.tenant_filter.as_ref().map(Tenant::to_string),
            tenants: tenants.iter().map(Tenant::to_string).collect(),
            ..SnapshotInfo::default()
        };
        let mut entries = self.snapshots()?;
        let parent = select_parent(&entries, &info)
            .filter(|_| !options.force)
            .cloned();
        let mut changed = BTreeSet::new();
        let mut round_parent = parent.clone();
        let mut timer = CheckpointTimer::new(options.checkpoint_interval);
        let entry = loop {
            let cluster =
                ClusterSource::new(client.clone(), runtime.clone(), progress.clone(), timer);
            let mut file = self.write_data(
                &cluster,
                &tenants,
                round_parent.as_ref(),
                &mut info,
                &mut changed,
            )?;
            let has_problems = progress.problems().0 > 0;
            info.checkpoint = cluster.checkpoint.has_postponed() && !cluster.is_stopped();
            info.complete = !has_problems && !cluster.is_stopped() && !info.checkpoint;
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
            // The next round tries the failed reads again.
            progress.clear_problems();
            timer = cluster.checkpoint.next_round(has_problems);
            round_parent = Some(entry);
            // The snapshots of one backup must sort in the order in which they were written.
            started_at += SignedDuration::from_millis(1);
        };
        let id = entry.id.clone();
        let stored_at = entry.stored_at;
        entries.push(entry);
        let is_comparable = |other: &SnapshotInfo| {
            other.complete
                && (&other.cluster, &other.tenant_filter) == (&info.cluster, &info.tenant_filter)
        };
        let comparable = entries
            .iter()
            .zip(classify(&entries, stored_at))
            .filter(|(entry, _)| entry.info.as_ref().is_some_and(is_comparable));
        let last_two = Vec::from_iter(comparable.rev().map(|(_, state)| state).take(2));
        let has_shrunk = info.complete && last_two == [SnapshotState::Shrunk, SnapshotState::Good];
        Ok(BackupSummary {
            id,
            parent: parent.map(|parent| parent.id),
            info,
            changed: changed.len() as u64,
            has_shrunk,
        })
    }

    /// Writes all data that the snapshot will reference, records the totals in `info`, and adds the
    /// changed studies and buckets to `changed`. Returns the unsaved snapshot file.
    fn write_data(
        &self,
        cluster: &Arc<ClusterSource>,
        tenants: &[Tenant],
        parent: Option<&SnapshotEntry>,
        info: &mut SnapshotInfo,
        changed: &mut BTreeSet<ObjectScope>,
    ) -> Result<SnapshotFile, Error> {
        let (mut repository, mut backend) = self.open_indexed(AccessMode::Archive)?;
        let open_parent = |repository: &Arc<IndexedRepository>| {
            let entry = parent?;
            Some(Snapshot::new(
                entry.clone(),
                entry.tree?,
                repository.clone(),
            ))
        };
        // If the parent's tables of contents are unreadable, every study and bucket is treated as
        // changed.
        let mut baseline = open_parent(&repository).and_then(|snapshot| {
            let table_entries = snapshot.contents(None).ok()?;
            Some(Baseline::new(snapshot, table_entries))
        });
        let mut passes = 0;
        let (content_snapshot, table_entries) = loop {
            let mut walk = Walk::new(cluster, baseline.as_ref());
            let feed_tenants = |feed: &mut Feed| {
                tenants
                    .iter()
                    .try_for_each(|tenant| walk.feed_tenant(tenant, feed))
            };
            let ((), file) = archive(
                &repository,
                &backend,
                cluster,
                open_parent(&repository).as_ref(),
                feed_tenants,
            )?;
            let table_entries = walk.finish(changed);
            passes += 1;
            info.added_bytes += added_bytes(&file);
            // Reload the index so that it includes the new data. The old one is dropped first, so
            // that only one is in memory at a time.
            drop((baseline, repository, backend));
            (repository, backend) = self.open_indexed(AccessMode::Archive)?;
            let content_snapshot =
                Snapshot::new(SnapshotEntry::default(), file.tree, repository.clone());
            if passes == PASSES_MAX || cluster.progress.problems().0 == 0 || cluster.must_postpone()
            {
                break (content_snapshot, table_entries);
            }
            cluster.progress.clear_problems();
            baseline = Some(Baseline::new(content_snapshot, table_entries));
        };
        let parent_snapshot = open_parent(&repository);
        // The archiver needs sorted input, so `catalog/` is fed between the tenants that sort
        // before and after it.
        let catalog_position = tenants.partition_point(|tenant| {
            metadata::scope_dir(&ObjectScope::for_tenant(tenant)).as_str() < CATALOG_DIR
        });
        let ((), file) = archive(
            &repository,
            &backend,
            cluster,
            parent_snapshot.as_ref(),
            |feed| {
                tenants[..catalog_position].iter().try_for_each(|tenant| {
                    feed_tenant(tenant, &content_snapshot, &table_entries, feed)
                })?;
                feed_catalog(cluster, tenants, parent_snapshot.as_ref(), feed)?;
                tenants[catalog_position..].iter().try_for_each(|tenant| {
                    feed_tenant(tenant, &content_snapshot, &table_entries, feed)
                })
            },
        )?;
        info.added_bytes += added_bytes(&file);
        info.studies = table_entries
            .iter()
            .filter(|table_entry| table_entry.scope.study().is_some() && table_entry.objects > 0)
            .count() as u64;
        info.objects = table_entries
            .iter()
            .map(|table_entry| table_entry.objects)
            .sum();
        info.size_bytes = table_entries
            .iter()
            .map(|table_entry| table_entry.size_bytes)
            .sum();
        Ok(file)
    }

    fn write_snapshot_file(
        &self,
        mut file: SnapshotFile,
        info: &SnapshotInfo,
    ) -> Result<String, Error> {
        file.hostname.clone_from(&info.cluster);
        file.program_version = concat!("pacsvault ", env!("CARGO_PKG_VERSION")).to_owned();
        file.tags.add("pacsvault".to_owned());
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
        info.tenant_filter
            .iter()
            .for_each(|tenant| file.tags.add(format!("only-{tenant}")));
        file.description =
            Some(serde_json::to_string(info).expect("strings and integers always serialize"));
        // The archiver's summary covers only the last pass.
        file.summary = None;
        let (repository, backend) = self.open_with_mode(AccessMode::Append)?;
        repository
            .save_snapshots(vec![file])
            .map_err(Error::repository("write the snapshot"))?;
        Ok(backend
            .written_snapshot
            .get()
            .expect("the backend records the ID of a saved snapshot")
            .to_hex()
            .to_string())
    }
}

/// Returns the latest snapshot of the same cluster, preferring one that covers the requested
/// tenants.
fn select_parent<'a>(
    entries: &'a [SnapshotEntry],
    new_info: &SnapshotInfo,
) -> Option<&'a SnapshotEntry> {
    let candidates = entries
        .iter()
        .filter(|entry| has_plausible_time(entry))
        .filter_map(|entry| Some((entry, entry.info.as_ref()?)));
    let covers_tenants = |parent_info: &SnapshotInfo| {
        parent_info.tenant_filter.is_none() || parent_info.tenant_filter == new_info.tenant_filter
    };
    let candidates = candidates.filter(|(_, parent_info)| parent_info.cluster == new_info.cluster);
    candidates
        .max_by_key(|(entry, parent_info)| (covers_tenants(parent_info), entry.time))
        .map(|(entry, _)| entry)
}

fn added_bytes(file: &SnapshotFile) -> u64 {
    file.summary
        .as_ref()
        .map_or(0, |summary| summary.data_added_packed)
}

/// Sends the directories of `tenant` in `content_snapshot` to the archiver, followed by the
/// tenant's table of contents.
fn feed_tenant(
    tenant: &Tenant,
    content_snapshot: &Snapshot,
    table_entries: &[ContentsEntry],
    feed: &mut Feed,
) -> Result<(), Error> {
    let dir = metadata::scope_dir(&ObjectScope::for_tenant(tenant));
    for path in content_snapshot
        .list(&dir)?
        .iter()
        .map(|name| format!("{dir}/{name}"))
    {
        content_snapshot
            .node(&path)?
            .map_or(Ok(()), |node| feed.add_existing(&path, node))?;
    }
    let mut table = Vec::new();
    for table_entry in table_entries
        .iter()
        .filter(|table_entry| table_entry.scope.tenant == *tenant)
    {
        serde_json::to_writer(&mut table, table_entry)
            .expect("strings and integers always serialize");
        table.push(b'\n');
    }
    feed.add_bytes(&table_path(tenant), table)
}

/// Sends the files of `catalog/` to the archiver. A failed cluster request is recorded as a
/// problem, which makes the snapshot incomplete.
fn feed_catalog(
    cluster: &ClusterSource,
    tenants: &[Tenant],
    parent_snapshot: Option<&Snapshot>,
    feed: &mut Feed,
) -> Result<(), Error> {
    if cluster.is_stopped() {
        return Ok(());
    }
    let parent_node = |path: &str| parent_snapshot?.node(path).ok()?;
    let feed_file = |metadata::CatalogFile { path, content }| match content {
        Some(bytes) => feed.add_bytes(&path, bytes),
        None => feed.add_existing(
            &path,
            parent_node(&path).ok_or_else(|| Error::Corrupt(format!("cannot read {path}")))?,
        ),
    };
    match cluster.runtime.block_on(metadata::export_catalog(
        &cluster.client,
        tenants,
        |path| parent_node(path).is_some(),
        feed_file,
    )) {
        Err(Error::Cluster(error)) => cluster.record_failure("the catalog", &error),
        other => other?,
    }
    Ok(())
}
