//! Writes the changed studies and buckets of one part. To feed an entry means to send it to the
//! archiver through a `Feed`.
//!
//! # Invariants
//!
//! - The directory of an unchanged study is not opened.
//! - The change feed is read before the metadata of a study or bucket is fetched. A recorded listing
//!   is therefore never newer than the saved metadata, so the next backup detects any change that
//!   happens during this one.
//! - If the cluster cannot list a study or bucket, its earlier copy is kept and a problem is recorded.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, atomic::Ordering::Relaxed},
};

use pacsvault_model::ids::ObjectScope;
use pacsvault_ports::peer::RequestError;
use rustic_core::repofile::SnapshotFile;
use tokio::task::JoinHandle;

use crate::{
    Error, Snapshot,
    changes::{self, Changes, PreviousBucket},
    contents::ContentsEntry,
    metadata::{self, Collection, METADATA_FILE, Version, groups},
    restic::Indexed,
    source::{ClusterSource, Feed, archive, task_result},
};

/// The number of studies whose metadata is fetched concurrently.
const PREFETCHED_STUDIES_MAX: usize = 32;
/// The metadata of a study with more objects is fetched only when it is needed, to bound the memory.
const PREFETCHED_OBJECTS_MAX: u64 = 500;

type Prefetch = JoinHandle<Result<Vec<Version>, RequestError>>;

/// The state of one pass over a part.
struct Walk<'a> {
    cluster: &'a Arc<ClusterSource>,
    base: Option<&'a Snapshot>,
    /// The [`Changes::start_cursor`] of each study and bucket that was fed.
    start_cursors: BTreeMap<ObjectScope, String>,
}

/// Writes a copy of `base` in which `entries` have their current content, and updates the entries.
/// Unchanged files of `parents` are not read. Returns the unsaved snapshot file.
pub fn write_part(
    cluster: &Arc<ClusterSource>,
    part: &Indexed,
    base: Option<&Snapshot>,
    parents: Vec<Snapshot>,
    entries: &mut [ContentsEntry],
) -> Result<SnapshotFile, Error> {
    // In depth-first order, the separator sorts before all other characters.
    entries.sort_by_cached_key(|entry| metadata::scope_dir(&entry.scope).replace('/', "\0"));
    let dirs = Vec::from_iter(
        entries
            .iter()
            .map(|entry| metadata::scope_dir(&entry.scope)),
    );
    let mut walk = Walk {
        cluster,
        base,
        start_cursors: BTreeMap::new(),
    };
    let mut prefetches = VecDeque::new();
    let mut index = 0;
    let file = archive(part, cluster, parents, |feed| {
        feed.patch(base, "", &dirs, &mut |feed, dir| {
            let upcoming = entries[index..]
                .iter()
                .take(PREFETCHED_STUDIES_MAX)
                .skip(prefetches.len());
            prefetches.extend(upcoming.map(|entry| walk.prefetch(entry)));
            let entry = &mut entries[index];
            index += 1;
            walk.feed_collection(dir, entry, prefetches.pop_front().flatten(), feed)
        })
    })?;
    let incomplete_scopes = cluster.take_incomplete_scopes();
    for entry in entries {
        if let Some(omitted) = incomplete_scopes.get(&entry.scope) {
            entry.objects -= omitted.objects;
            entry.size_bytes -= omitted.size_bytes;
            entry.complete = false;
            // The next attempt must see the same changes again.
            entry.change_cursor = walk.start_cursors.remove(&entry.scope).unwrap_or_default();
        }
    }
    Ok(file)
}

impl Walk<'_> {
    /// Advances the progress, unless this pass is only skipping its remaining work.
    fn report_done(&self, objects: u64) {
        if !self.cluster.is_stopped() && !self.cluster.checkpoint.has_postponed() {
            self.cluster.progress.done.fetch_add(objects, Relaxed);
        }
    }

    fn prefetch(&self, entry: &ContentsEntry) -> Option<Prefetch> {
        entry.scope.study()?;
        if !(1..=PREFETCHED_OBJECTS_MAX).contains(&entry.listing.objects)
            || self.cluster.must_postpone()
        {
            return None;
        }
        let client = self.cluster.client.clone();
        let scope = entry.scope.clone();
        let versions = async move { metadata::fetch_versions(&client, &scope, None).await };
        Some(self.cluster.runtime.spawn(versions))
    }

    fn fetch(
        &self,
        entry: &ContentsEntry,
        prefetch: Option<Prefetch>,
    ) -> Result<Changes, RequestError> {
        let mut changes = Changes::default();
        if let Some(prefetch) = prefetch {
            changes.ungrouped = task_result(self.cluster.runtime.block_on(prefetch))?;
            self.cluster
                .progress
                .listed
                .fetch_add(changes.ungrouped.len() as u64, Relaxed);
        } else if entry.listing.objects > 0 {
            let previous = self.base.and_then(|base| PreviousBucket::load(base, entry));
            changes = changes::fetch(self.cluster, &entry.scope, previous)?;
        }
        Ok(changes)
    }

    /// Feeds one study or bucket, unless it has been deleted. The earlier copy is kept if the
    /// metadata cannot be fetched, or if the work must be postponed.
    fn feed_collection(
        &mut self,
        dir: &str,
        entry: &mut ContentsEntry,
        prefetch: Option<Prefetch>,
        feed: &mut Feed,
    ) -> Result<(), Error> {
        let cluster = self.cluster;
        if cluster.must_postpone() {
            return feed.keep(self.base, dir);
        }
        let changes = match self.fetch(entry, prefetch) {
            Ok(changes) => changes,
            Err(error) => {
                cluster.record_collection_failure(&entry.scope, &error);
                return feed.keep(self.base, dir);
            }
        };
        self.start_cursors
            .insert(entry.scope.clone(), changes.start_cursor);
        let expected_done = cluster.progress.done.load(Relaxed) + entry.listing.objects;
        entry.groups = metadata::summarize(&changes.ungrouped, &entry.hidden);
        let mut collection = Collection::new(&entry.scope, changes.ungrouped);
        collection.groups = changes.previous_groups;
        let mut changed_groups = BTreeMap::new();
        for (name, versions) in changes.changed_groups {
            let group = Collection::new(&entry.scope, versions);
            match group.totals() {
                Some(totals) => collection.groups.insert(name.clone(), totals),
                None => collection.groups.remove(&name),
            };
            changed_groups.insert(name, group);
        }
        let totals = collection.totals();
        entry.saved = totals.is_some();
        let totals = totals.unwrap_or_default();
        entry.objects = totals.objects;
        entry.size_bytes = totals.size_bytes;
        entry.first_stored_millis = totals.first_stored_millis;
        entry.highest_version = totals.highest_version;
        entry.complete = true;
        entry.change_cursor = changes.cursor;
        if entry.saved {
            let group_names = Vec::from_iter(collection.groups.keys().cloned());
            self.feed_files(dir, METADATA_FILE, collection, feed)?;
            for name in group_names {
                match changed_groups.remove(&name) {
                    Some(group) => {
                        self.feed_files(dir, &groups::metadata_path(&name), group, feed)?
                    }
                    None => self.reuse_group(&format!("{dir}/{}", groups::dir(&name)), feed)?,
                }
            }
        }
        self.report_done(expected_done.saturating_sub(cluster.progress.done.load(Relaxed)));
        Ok(())
    }

    fn reuse_group(&self, dir: &str, feed: &mut Feed) -> Result<(), Error> {
        let node = self.base.and_then(|base| base.node(dir).ok()?);
        feed.add_existing(dir, node.ok_or_else(Error::damaged_parent)?)
    }

    /// Feeds the versions of `collection`, and its metadata as `metadata_path`. The paths are
    /// relative to `dir`.
    fn feed_files(
        &self,
        dir: &str,
        metadata_path: &str,
        collection: Collection,
        feed: &mut Feed,
    ) -> Result<(), Error> {
        let mut json = Some(collection.to_json());
        let path = |name: &str| format!("{dir}/{name}");
        let mut read_ahead = feed.read_ahead(dir, &collection.versions, self.cluster);
        for version in collection.versions {
            // The archiver needs sorted input, so the metadata file goes before the first path that
            // sorts after it.
            if let Some(json) =
                json.take_if(|_| version.path.split('/').gt(metadata_path.split('/')))
            {
                feed.add_bytes(&path(metadata_path), json)?;
            }
            let objects = u64::from(version.current);
            feed.add_version(&path(&version.path), version, self.cluster, &mut read_ahead)?;
            self.report_done(objects);
        }
        json.map_or(Ok(()), |json| feed.add_bytes(&path(metadata_path), json))
    }
}
