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
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use pacsvault_model::ids::{ObjectScope, Tenant};
use pacsvault_ports::peer::{ListScope, RequestError};

use crate::{
    Error, Snapshot,
    contents::{CollectionListing, ContentsEntry},
    metadata::{self, METADATA_FILE, Version},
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
    pub cluster: &'a Arc<ClusterSource>,
    pub baseline: Option<&'a Baseline>,
    /// The table of contents of everything that has been fed so far.
    pub contents: Vec<ContentsEntry>,
    /// The number of studies and buckets that were read from the cluster instead of the baseline.
    pub changed: u64,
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

impl Walk<'_> {
    /// Feeds all studies and buckets of `tenant`.
    pub fn feed_tenant(&mut self, tenant: &Tenant, feed: &mut Feed) -> Result<(), Error> {
        let mut rows = self.list_or_reuse_rows(tenant);
        rows.sort_by(|left, right| left.dir.split('/').cmp(right.dir.split('/')));
        self.cluster
            .progress
            .total
            .fetch_add(rows.len() as u64, Relaxed);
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
        self.cluster
            .progress
            .done
            .fetch_add(rows.len() as u64, Relaxed);
        Ok(true)
    }

    /// Feeds one study or bucket. The baseline's copy is reused if it is unchanged, if the metadata
    /// cannot be fetched, or if the backup was stopped.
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
        let fetch = |listing| {
            let collection = cluster
                .runtime
                .block_on(metadata::fetch_collection(&cluster.client, &row.scope));
            Some((
                listing,
                collection
                    .inspect_err(|error| cluster.record_collection_failure(&row.scope, error))
                    .ok()?,
            ))
        };
        let Some((listing, mut collection)) = row
            .listing
            .filter(|_| !cluster.is_stopped())
            .and_then(fetch)
        else {
            return self.reuse_dir(&row.dir, single_row, feed).map(drop);
        };
        self.changed += 1;
        cluster.progress.done.fetch_add(1, Relaxed);
        let times = collection
            .versions
            .iter()
            .chain(&collection.delete_markers)
            .map(|version| version.time);
        let Some(first_stored) = times.min() else {
            return Ok(());
        };
        let objects = collection.versions.len() as u64;
        let size_bytes = collection.size_bytes();
        let first_stored_millis = metadata::to_wall_millis(first_stored).0;
        self.contents.push(ContentsEntry {
            scope: row.scope.clone(),
            objects,
            size_bytes,
            first_stored_millis,
            complete: true,
            listing,
        });
        let mut json = Some(collection.to_json());
        let path = |name: &str| format!("{}/{name}", row.dir);
        collection.versions.sort_by(Version::walk_order);
        for version in collection.versions {
            // The archiver needs sorted input, so the metadata file goes before the first path that
            // sorts after it.
            if let Some(json) =
                json.take_if(|_| version.path.split('/').next() > Some(METADATA_FILE))
            {
                feed.add_bytes(&path(METADATA_FILE), json)?;
            }
            feed.add_version(&path(&version.path), version, cluster)?;
        }
        json.map_or(Ok(()), |json| feed.add_bytes(&path(METADATA_FILE), json))
    }
}

fn parent_dir(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(dir, _)| dir)
}
