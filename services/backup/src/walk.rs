//! One pass over the studies and buckets of a tenant. Studies and buckets that have changed are
//! read from the cluster. All others are reused from the baseline, which is the parent snapshot or
//! the result of the previous pass. To feed an entry means to send it to the archiver through a
//! `Feed`.
//!
//! # Invariants
//!
//! - An unchanged study costs only its row in the tenant's listing. Neither the study nor its
//!   directory in the repository is opened.
//! - The tenant is listed before the metadata of its studies and buckets is fetched. A recorded
//!   listing row is therefore never newer than the saved metadata, so the next backup detects any
//!   change that happens during this one.
//! - If the cluster cannot list a tenant, study or bucket, its data from the baseline is kept and a
//!   problem is recorded.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering::Relaxed},
};

use pacsvault_model::ids::{ObjectScope, Tenant};
use pacsvault_ports::peer::{ListScope, RequestError};

use crate::{
    Error, Snapshot,
    changes::{self, PreviousBucket},
    contents::{CollectionListing, ContentsEntry},
    metadata::{self, Collection, METADATA_FILE, groups},
    source::{ClusterSource, Feed},
};

/// The snapshot that a walk builds on: the parent, or the result of the previous pass.
pub struct Baseline {
    pub snapshot: Snapshot,
    /// The table of contents, keyed by directory.
    contents: BTreeMap<String, ContentsEntry>,
}

/// A study or bucket in the listing of a tenant.
struct ListingRow {
    dir: String,
    scope: ObjectScope,
    /// `None` if the tenant was not listed, because the request failed or the backup was stopped.
    listing: Option<CollectionListing>,
}

/// The state of one pass over the cluster.
pub struct Walk<'a> {
    cluster: &'a Arc<ClusterSource>,
    baseline: Option<&'a Baseline>,
    /// The table of contents of everything that has been fed so far.
    contents: Vec<ContentsEntry>,
    /// The studies and buckets that were read from the cluster instead of the baseline, each with
    /// its [`changes::Changes::start_cursor`].
    changed: BTreeMap<ObjectScope, String>,
}

impl Baseline {
    pub fn new(snapshot: Snapshot, contents: Vec<ContentsEntry>) -> Self {
        let contents = contents
            .into_iter()
            .map(|entry| (metadata::scope_dir(&entry.scope), entry))
            .collect();
        Self { snapshot, contents }
    }

    fn entries_under(&self, dir: &str) -> impl Iterator<Item = (&String, &ContentsEntry)> {
        // `0` follows `/` in ASCII, so this range contains exactly the paths below `dir`.
        self.contents.range(format!("{dir}/")..format!("{dir}0"))
    }

    /// Returns whether the baseline has a complete and unchanged copy of the study or bucket in
    /// `row`. If the tenant could not be listed, any copy is accepted.
    fn can_reuse(&self, row: &ListingRow) -> bool {
        let is_unchanged = |entry: &ContentsEntry| {
            row.listing
                .is_none_or(|listing| entry.complete && entry.listing == listing)
        };
        self.contents.get(&row.dir).is_some_and(is_unchanged)
    }
}

impl<'a> Walk<'a> {
    /// Starts a pass, and resets the progress.
    pub fn new(cluster: &'a Arc<ClusterSource>, baseline: Option<&'a Baseline>) -> Self {
        cluster.progress.done.store(0, Relaxed);
        cluster.progress.total.store(0, Relaxed);
        Self {
            cluster,
            baseline,
            contents: Vec::new(),
            changed: BTreeMap::new(),
        }
    }

    /// Returns the table of contents, and adds the changed studies and buckets to `changed`. The
    /// archiver must have finished, so that all skipped files are known.
    pub fn finish(mut self, changed: &mut BTreeSet<ObjectScope>) -> Vec<ContentsEntry> {
        let incomplete_scopes = self.cluster.take_incomplete_scopes();
        for entry in &mut self.contents {
            if let Some(omitted) = incomplete_scopes.get(&entry.scope) {
                entry.objects -= omitted.objects;
                entry.size_bytes -= omitted.size_bytes;
                entry.complete = false;
                // The next pass must see the same changes again.
                entry.change_cursor = self.changed.get(&entry.scope).cloned().unwrap_or_default();
            }
        }
        changed.extend(self.changed.into_keys());
        self.contents
    }

    /// Advances the progress, unless this pass is only skipping its remaining work.
    fn report_done(&self, objects: u64) {
        if !self.cluster.is_stopped() && !self.cluster.checkpoint.has_postponed() {
            self.cluster.progress.done.fetch_add(objects, Relaxed);
        }
    }

    /// Feeds all studies and buckets of `tenant`.
    pub fn feed_tenant(&mut self, tenant: &Tenant, feed: &mut Feed) -> Result<(), Error> {
        let mut rows = self.list_or_reuse_rows(tenant);
        rows.sort_by(|left, right| left.dir.split('/').cmp(right.dir.split('/')));
        self.cluster
            .progress
            .total
            .fetch_add(object_count(&rows), Relaxed);
        for group in rows.chunk_by(|left, right| parent_dir(&left.dir) == parent_dir(&right.dir)) {
            let dir = parent_dir(&group[0].dir);
            let is_unchanged = |baseline: &Baseline| {
                group.iter().all(|row| baseline.can_reuse(row))
                    && baseline.entries_under(dir).count() == group.len()
            };
            let was_reused =
                self.baseline.is_some_and(is_unchanged) && self.reuse_dir(dir, group, feed)?;
            if !was_reused {
                group
                    .iter()
                    .try_for_each(|row| self.feed_collection(row, feed))?;
            }
        }
        Ok(())
    }

    /// Lists the tenant. If that fails or the backup was stopped, returns the rows of the baseline.
    fn list_or_reuse_rows(&self, tenant: &Tenant) -> Vec<ListingRow> {
        if !self.cluster.is_stopped() {
            match self.cluster.runtime.block_on(self.list(tenant)) {
                Ok(rows) => return rows,
                Err(error) => self
                    .cluster
                    .record_failure(format_args!("tenant {tenant}"), &error),
            }
        }
        let dir = metadata::scope_dir(&ObjectScope::for_tenant(tenant));
        let previous = self
            .baseline
            .into_iter()
            .flat_map(|baseline| baseline.entries_under(&dir));
        previous
            .map(|(dir, entry)| ListingRow {
                dir: dir.clone(),
                scope: entry.scope.clone(),
                listing: None,
            })
            .collect()
    }

    async fn list(&self, tenant: &Tenant) -> Result<Vec<ListingRow>, RequestError> {
        let mut rows = Vec::new();
        for list_scope in [ListScope::Buckets, ListScope::Studies] {
            let mut token = Vec::new();
            loop {
                let page = self
                    .cluster
                    .client
                    .list_in_tenant(tenant, list_scope.clone(), token)
                    .await?;
                rows.extend(page.collections.into_iter().map(|row| {
                    let listing = CollectionListing {
                        last_change_index: row.changed_index.0,
                        objects: row.objects,
                        size_bytes: row.size_bytes,
                    };
                    let scope = ObjectScope {
                        tenant: tenant.clone(),
                        collection: Some(row.collection),
                    };
                    ListingRow {
                        dir: metadata::scope_dir(&scope),
                        scope,
                        listing: Some(listing),
                    }
                }));
                token = page.next_page_token;
                if token.is_empty() {
                    break;
                }
            }
        }
        Ok(rows)
    }

    /// Feeds the baseline's copy of `dir`, which contains `rows`. Returns `false` if the baseline
    /// has no readable copy.
    fn reuse_dir(
        &mut self,
        dir: &str,
        rows: &[ListingRow],
        feed: &mut Feed,
    ) -> Result<bool, Error> {
        let Some(baseline) = self.baseline else {
            return Ok(false);
        };
        let Ok(Some(node)) = baseline.snapshot.node(dir) else {
            return Ok(false);
        };
        feed.add_existing(dir, node)?;
        self.contents.extend(
            rows.iter()
                .filter_map(|row| baseline.contents.get(&row.dir))
                .cloned(),
        );
        self.report_done(object_count(rows));
        Ok(true)
    }

    /// Feeds one study or bucket. The baseline's copy is reused if it is unchanged, if the metadata
    /// cannot be fetched, or if the work must be postponed.
    fn feed_collection(&mut self, row: &ListingRow, feed: &mut Feed) -> Result<(), Error> {
        let cluster = self.cluster;
        let single_row = std::slice::from_ref(row);
        if self
            .baseline
            .is_some_and(|baseline| baseline.can_reuse(row))
            && self.reuse_dir(&row.dir, single_row, feed)?
        {
            return Ok(());
        }
        let Some(listing) = row.listing.filter(|_| !cluster.must_postpone()) else {
            return self.reuse_dir(&row.dir, single_row, feed).map(drop);
        };
        let previous = self.baseline.and_then(|baseline| {
            PreviousBucket::load(&baseline.snapshot, baseline.contents.get(&row.dir)?)
        });
        let changes = match changes::fetch(cluster, &row.scope, previous) {
            Ok(changes) => changes,
            Err(error) => {
                cluster.record_collection_failure(&row.scope, &error);
                return self.reuse_dir(&row.dir, single_row, feed).map(drop);
            }
        };
        self.changed.insert(row.scope.clone(), changes.start_cursor);
        let expected_done = cluster.progress.done.load(Relaxed) + listing.objects;
        let mut collection = Collection::new(&row.scope, changes.ungrouped);
        collection.groups = changes.previous_groups;
        let mut changed_groups = BTreeMap::new();
        for (name, versions) in changes.changed_groups {
            let group = Collection::new(&row.scope, versions);
            match group.totals() {
                Some(totals) => collection.groups.insert(name.clone(), totals),
                None => collection.groups.remove(&name),
            };
            changed_groups.insert(name, group);
        }
        if let Some(totals) = collection.totals() {
            self.contents.push(ContentsEntry {
                scope: row.scope.clone(),
                objects: totals.objects,
                size_bytes: totals.size_bytes,
                first_stored_millis: totals.first_stored_millis,
                complete: true,
                listing,
                change_cursor: changes.cursor,
            });
            let group_names = Vec::from_iter(collection.groups.keys().cloned());
            self.feed_files(&row.dir, METADATA_FILE, collection, feed)?;
            for name in group_names {
                match changed_groups.remove(&name) {
                    Some(group) => {
                        self.feed_files(&row.dir, &groups::metadata_path(&name), group, feed)?
                    }
                    None => {
                        self.reuse_group(&format!("{}/{}", row.dir, groups::dir(&name)), feed)?
                    }
                }
            }
        }
        self.report_done(expected_done.saturating_sub(cluster.progress.done.load(Relaxed)));
        Ok(())
    }

    fn reuse_group(&self, dir: &str, feed: &mut Feed) -> Result<(), Error> {
        let node = self
            .baseline
            .and_then(|baseline| baseline.snapshot.node(dir).ok()?);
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
        for version in collection.versions {
            // The archiver needs sorted input, so the metadata file goes before the first path that
            // sorts after it.
            if let Some(json) =
                json.take_if(|_| version.path.split('/').gt(metadata_path.split('/')))
            {
                feed.add_bytes(&path(metadata_path), json)?;
            }
            let objects = u64::from(version.current);
            feed.add_version(&path(&version.path), version, self.cluster)?;
            self.report_done(objects);
        }
        json.map_or(Ok(()), |json| feed.add_bytes(&path(metadata_path), json))
    }
}

fn object_count(rows: &[ListingRow]) -> u64 {
    rows.iter()
        .filter_map(|row| row.listing)
        .map(|listing| listing.objects)
        .sum()
}

fn parent_dir(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(dir, _)| dir)
}
