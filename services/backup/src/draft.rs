//! The manifest and the tables of the snapshot that a backup will write next.
//!
//! # Invariants
//!
//! - Every change before a tenant's cursor is in the tables. If the content has not been saved, its
//!   entry in the table of contents is not complete, so the cursor never has to move back.
//! - A full comparison starts with empty tables and parts, so nothing remains of a study that the
//!   cluster has forgotten.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use pacsvault_model::{
    ids::{ObjectScope, Tenant},
    wire::v1::{self, export_changes_response::ChangedCollection},
};
use rustic_core::repofile::SnapshotFile;

use crate::{
    Error, Snapshot,
    contents::{self, CollectionListing, ContentsEntry, PartMember},
    manifest::{MANIFEST_FILE, Manifest, Part, Restart},
    metadata::{self, IdentityRow, Placement, RetentionDate},
    restic::Indexed,
    source::{ClusterSource, Feed, archive},
    table::{Edits, Table},
    walk,
};

/// The number of changes after which a round stops reading more. It bounds the memory of a backup.
const ROUND_CHANGES_MAX: usize = 50_000;

/// How far a round has read the change feeds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FeedState {
    HasMore,
    AtEnd,
    /// The catalog was rebuilt or rolled back.
    UnknownCursor,
}

pub struct Draft {
    root: Arc<Indexed>,
    /// The snapshot whose unchanged files are reused.
    parent: Option<Snapshot>,
    pub manifest: Manifest,
    edits: Edits,
    /// The studies and buckets whose content this round should save.
    pub queue: BTreeMap<ObjectScope, ContentsEntry>,
    part_blobs_max: u64,
    /// The number of new or changed studies and buckets that were saved completely.
    pub changed: u64,
}

impl Draft {
    /// Builds on the first of the snapshots `parent_ids` that has a readable manifest.
    pub fn new(root: Arc<Indexed>, parent_ids: &[&str], part_blobs_max: u64) -> Self {
        let (parent, manifest) = parent_ids
            .iter()
            .find_map(|id| open_root(&root, id))
            .unzip();
        Self {
            root,
            parent,
            manifest: manifest.unwrap_or_default(),
            edits: Edits::default(),
            queue: BTreeMap::new(),
            part_blobs_max,
            changed: 0,
        }
    }

    pub fn parent_id(&self) -> Option<String> {
        Some(self.parent.as_ref()?.entry().id.clone())
    }

    /// Continues from the checkpoint `id`, which was written from this draft.
    pub fn rebase(&mut self, id: &str) -> Result<(), Error> {
        self.root = self.root.restic.open_indexed()?;
        self.parent = Some(Snapshot::load(&self.root, id)?);
        Ok(())
    }

    /// Starts a full comparison with the cluster.
    pub fn restart(&mut self, reuses_files: bool) {
        let old = std::mem::take(&mut self.manifest);
        for part in old.parts {
            self.manifest.part_mut(part.number).blobs = part.blobs;
        }
        let snapshot = old
            .restart
            .map(|restart| restart.snapshot)
            .or(self.parent_id());
        self.manifest.restart = snapshot.map(|snapshot| Restart {
            snapshot,
            reuses_files,
        });
        self.parent.take_if(|_| !reuses_files);
        self.edits = Edits::default();
    }

    /// Fails if a part has been lost. A backup does not open the parts that have no changes.
    pub fn check_parts(&self) -> Result<(), Error> {
        for part in &self.manifest.parts {
            if let Some(id) = &part.snapshot
                && !self.root.restic.part(part.number).has_snapshot(id)?
            {
                return Err(Error::damaged_parent());
            }
        }
        Ok(())
    }

    /// Gives all parts the passwords that were added to the root since the last backup.
    pub fn copy_new_keys(&mut self) -> Result<(), Error> {
        let root = &self.root.restic;
        let key_ids = root.key_ids()?;
        if key_ids != self.manifest.key_ids {
            for part in &self.manifest.parts {
                root.part(part.number).copy_keys(root)?;
            }
            self.manifest.key_ids = key_ids;
        }
        Ok(())
    }

    /// Reads the changes of one round, and queues the studies and buckets whose content has changed.
    /// One of `empty_tenants` is skipped if the client has no role in it.
    pub fn read_changes(
        &mut self,
        cluster: &ClusterSource,
        tenants: &[Tenant],
        empty_tenants: &[Tenant],
    ) -> Result<FeedState, Error> {
        let mut collections = Vec::new();
        let mut change_count = 0;
        for tenant in tenants.iter().chain(empty_tenants) {
            while change_count < ROUND_CHANGES_MAX {
                let cursor = self.manifest.cursors.get(tenant.as_str());
                let cursor = cursor.and_then(|cursor| BASE64_STANDARD.decode(cursor).ok());
                let request = v1::ExportChangesRequest {
                    tenant: tenant.to_string(),
                    cursor: cursor.unwrap_or_default().into(),
                };
                let page = match cluster.runtime.block_on(cluster.client.call(request)) {
                    Err(error) if error.is_denial() && empty_tenants.contains(tenant) => break,
                    page => page?,
                };
                if page.needs_full_listing {
                    return Ok(FeedState::UnknownCursor);
                }
                if !page.cursor.is_empty() {
                    self.manifest
                        .cursors
                        .insert(tenant.to_string(), BASE64_STANDARD.encode(&page.cursor));
                }
                change_count += page.collections.len();
                collections.extend(page.collections);
                for set in &page.identity_sets {
                    change_count += set.records.len().max(1);
                    let row = IdentityRow::new(tenant, set);
                    self.edits.set(
                        Table::Identity,
                        &metadata::fanout_dir(&row.id),
                        &row,
                        !set.records.is_empty(),
                    );
                }
                if !page.truncated {
                    break;
                }
            }
        }
        self.queue_changed(collections)?;
        Ok(if change_count < ROUND_CHANGES_MAX {
            FeedState::AtEnd
        } else {
            FeedState::HasMore
        })
    }

    fn queue_changed(&mut self, changes: Vec<ChangedCollection>) -> Result<(), Error> {
        let scopes: Result<Vec<ObjectScope>, _> =
            changes.iter().map(|change| change.scope.parse()).collect();
        let scopes = scopes.map_err(|_| {
            Error::Repository("the cluster listed an invalid study or bucket".to_owned())
        })?;
        let mut entries = match self.tables() {
            Some(tables) => contents::find(tables, &scopes).map_err(|_| Error::damaged_parent())?,
            None => BTreeMap::new(),
        };
        let earlier = self
            .before_restart()
            .and_then(|(snapshot, _)| contents::find(&snapshot, &scopes).ok())
            .unwrap_or_default();
        for (scope, change) in scopes.into_iter().zip(changes) {
            let listing = CollectionListing {
                last_change_index: change.changed_index,
                objects: change.objects,
                size_bytes: change.size_bytes,
            };
            let known = entries.remove(&scope);
            let was_pending = known.as_ref().is_some_and(|entry| !entry.complete);
            let mut entry = match (known, earlier.get(&scope)) {
                (Some(entry), _) => entry,
                (None, _) if listing.objects == 0 => continue,
                (None, Some(old)) => ContentsEntry::new(scope.clone(), old.part, old.listing),
                (None, None) => ContentsEntry::new(
                    scope.clone(),
                    self.open_part_number()?,
                    CollectionListing::default(),
                ),
            };
            self.manifest.part_mut(entry.part).blobs +=
                listing.blobs().saturating_sub(entry.listing.blobs());
            // Moving a study changes the profiles in its metadata, but not its listing.
            let old_profile = entry.assigned_profile().cloned();
            entry.placement = change.placement.and_then(Placement::from_record);
            let hidden = BTreeSet::from_iter(change.hidden_instances);
            let is_unchanged = entry.listing == listing
                && entry.hidden == hidden
                && entry.assigned_profile() == old_profile.as_ref()
                && !entry.nearline;
            // The cluster cannot list nearline content, so the snapshot keeps the copy that it has.
            entry.complete &= is_unchanged || change.is_nearline;
            entry.nearline = change.is_nearline;
            entry.hidden = hidden;
            entry.listing = listing;
            entry.retention = change.dates.into_iter().map(RetentionDate::from).collect();
            self.manifest.pending += u64::from(!entry.complete && !was_pending);
            entries.insert(scope, entry);
        }
        for (scope, entry) in entries {
            self.edits
                .set(Table::Contents, &contents::shard_of(&scope), &entry, true);
            if entry.needs_saving() {
                self.queue.insert(scope, entry);
            }
        }
        Ok(())
    }

    /// Queues the incomplete entries in the shards after `last_shard`, and advances it. Returns
    /// whether no shard remains.
    pub fn queue_retries(&mut self, last_shard: &mut String) -> Result<bool, Error> {
        let tables = self.tables().cloned().ok_or_else(Error::damaged_parent)?;
        let mut shards = Table::Contents.shards(&tables).map_err(Error::corrupt)?;
        shards.retain(|shard| *shard > *last_shard);
        for shard in shards {
            if self.queue.len() >= ROUND_CHANGES_MAX {
                return Ok(false);
            }
            let entries: Vec<ContentsEntry> = Table::Contents
                .read(&tables, &shard)
                .map_err(Error::corrupt)?;
            let incomplete = entries.into_iter().filter(ContentsEntry::needs_saving);
            self.queue
                .extend(incomplete.map(|entry| (entry.scope.clone(), entry)));
            *last_shard = shard;
        }
        Ok(true)
    }

    /// Saves the queued studies and buckets, one part at a time. Those that fail or are postponed
    /// stay in the queue.
    pub fn write_parts(
        &mut self,
        cluster: &Arc<ClusterSource>,
        cluster_id: &str,
    ) -> Result<(), Error> {
        let mut by_part: BTreeMap<u32, Vec<ContentsEntry>> = BTreeMap::new();
        for entry in self.queue.values() {
            by_part.entry(entry.part).or_default().push(entry.clone());
        }
        let reuses_files = self
            .manifest
            .restart
            .as_ref()
            .is_some_and(|restart| restart.reuses_files);
        let mut earlier = self
            .before_restart()
            .filter(|_| reuses_files)
            .map(|(_, manifest)| manifest)
            .unwrap_or_default();
        for (number, mut entries) in by_part {
            if cluster.must_postpone() {
                break;
            }
            let restic = self.root.restic.part(number);
            restic.create_part(&self.root.restic)?;
            let indexed = restic.open_indexed()?;
            let load = |part: &Part| {
                part.snapshot
                    .as_ref()
                    .map(|id| Snapshot::load(&indexed, id))
            };
            let base = load(self.manifest.part_mut(number))
                .transpose()
                .map_err(|_| Error::damaged_parent())?;
            let before_restart = load(earlier.part_mut(number)).and_then(Result::ok);
            let parents = base.iter().cloned().chain(before_restart).collect();
            let file = walk::write_part(cluster, &indexed, base.as_ref(), parents, &mut entries)?;
            entries
                .into_iter()
                .for_each(|entry| self.record_result(entry));
            let part = self.manifest.part_mut(number);
            part.snapshot = (part.collections > 0)
                .then(|| restic.save_snapshot(file, cluster_id))
                .transpose()?;
        }
        Ok(())
    }

    /// Writes the data of the root, and returns the unsaved snapshot file. `feed_catalog` receives the
    /// parent, and feeds the files that precede the tables.
    pub fn write_root(
        &mut self,
        cluster: &ClusterSource,
        feed_catalog: impl FnOnce(Option<&Snapshot>, &mut Feed) -> Result<(), Error> + Send,
    ) -> Result<SnapshotFile, Error> {
        let tables = self.tables().cloned();
        let edits = std::mem::take(&mut self.edits);
        archive(
            &self.root,
            cluster,
            Vec::from_iter(self.parent.clone()),
            |feed| {
                feed_catalog(self.parent.as_ref(), feed)?;
                edits.feed(tables.as_ref(), &mut self.manifest, feed)?;
                feed.add_bytes(MANIFEST_FILE, metadata::pretty_json(&self.manifest))
            },
        )
    }

    /// Replaces a queued entry with its state after an attempt to save it.
    fn record_result(&mut self, new: ContentsEntry) {
        let old = self
            .queue
            .remove(&new.scope)
            .expect("only queued entries are saved");
        let part = self.manifest.part_mut(new.part);
        let adjust = |total: &mut u64, field: fn(&ContentsEntry) -> u64| {
            *total = total.saturating_sub(field(&old)) + field(&new);
        };
        adjust(&mut part.collections, |entry| entry.saved.into());
        adjust(&mut part.studies, |entry| {
            entry.is_study_with_files().into()
        });
        adjust(&mut part.objects, |entry| entry.objects);
        adjust(&mut part.size_bytes, |entry| entry.size_bytes);
        if old.saved != new.saved {
            let member = PartMember {
                scope: new.scope.clone(),
            };
            self.edits
                .set(Table::ByPart, &part.shard(), &member, new.saved);
        }
        self.edits.set(
            Table::Contents,
            &contents::shard_of(&new.scope),
            &new,
            new.saved || !new.complete,
        );
        if new.complete {
            self.manifest.pending = self.manifest.pending.saturating_sub(1);
            self.changed += u64::from(new.saved);
        } else {
            self.queue.insert(new.scope.clone(), new);
        }
    }

    /// Returns the part for a new study or bucket. Creates one if the last part is full.
    fn open_part_number(&self) -> Result<u32, Error> {
        let last = self.manifest.parts.last();
        if let Some(part) = last.filter(|part| part.blobs < self.part_blobs_max) {
            return Ok(part.number);
        }
        // Other parts may belong to the backups of another cluster.
        let root = &self.root.restic;
        let number = root.unused_part_after(last.map_or(0, |part| part.number))?;
        root.part(number).create_part(root)?;
        Ok(number)
    }

    /// Returns the snapshot to whose tables the edits apply. There is none right after a restart.
    fn tables(&self) -> Option<&Snapshot> {
        self.parent
            .as_ref()
            .filter(|_| !self.manifest.table_files.is_empty())
    }

    fn before_restart(&self) -> Option<(Snapshot, Manifest)> {
        open_root(&self.root, &self.manifest.restart.as_ref()?.snapshot)
    }
}

fn open_root(root: &Arc<Indexed>, id: &str) -> Option<(Snapshot, Manifest)> {
    let snapshot = Snapshot::load(root, id).ok()?;
    let manifest = Manifest::read(&snapshot).ok()?;
    Some((snapshot, manifest))
}
