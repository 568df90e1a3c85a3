//! The table of contents of a snapshot, with one row per study or bucket.
//!
//! A backup uses it to detect changes, and a restore test uses it to find the oldest and the
//! largest study. A disaster recovery lists the studies from it. None of them has to open a part to
//! do so.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use pacsvault_model::ids::ObjectScope;
use serde::{Deserialize, Serialize};

use crate::{
    manifest::{Manifest, Part},
    metadata::{self, InstanceGroup, Placement, RetentionDate, SnapshotFiles},
    parallel,
    table::Table,
};

/// The number of blobs that a study or bucket counts in addition to its files. It is more than its
/// directories need, so that it also limits the number of studies in a part.
const COLLECTION_BLOBS: u64 = 20;
/// The size of the blobs into which a part divides files.
const BLOB_BYTES: u64 = 1 << 20;

/// The summary of one study or bucket.
#[derive(Clone, Serialize, Deserialize)]
pub struct ContentsEntry {
    #[serde(with = "metadata::text")]
    pub scope: ObjectScope,
    /// The number of the part to which it is assigned.
    pub part: u32,
    /// Whether it has a directory in that part.
    pub saved: bool,
    /// The number of versions whose content is in the snapshot.
    pub objects: u64,
    /// The total size of these versions.
    pub size_bytes: u64,
    /// The time at which the first version was stored, in milliseconds since the Unix epoch.
    pub first_stored_millis: u64,
    pub highest_version: u32,
    /// Whether the snapshot contains all files of the study or bucket.
    pub complete: bool,
    /// The listing at the time of the backup.
    pub listing: CollectionListing,
    /// For a bucket, the Base64 position in its change feed up to which the snapshot has all changes.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub change_cursor: String,
    /// The retention dates of a study, including dates from rules that have since been removed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub retention: Vec<RetentionDate>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement: Option<Placement>,
    /// The searchable attributes of a study.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<InstanceGroup>,
    /// The SOP Instance UIDs that a rejection hides.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub hidden: BTreeSet<String>,
    /// Whether the cluster was still waiting for the content from a disaster recovery.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub nearline: bool,
}

/// The cluster's listing of a study or bucket. If the listing is unchanged, the content is
/// unchanged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CollectionListing {
    /// The index of the Raft log entry that last modified the study or bucket.
    pub last_change_index: u64,
    /// The number of current versions.
    pub objects: u64,
    /// The total size of the current versions.
    pub size_bytes: u64,
}

/// A row of [`Table::ByPart`].
#[derive(Serialize, Deserialize)]
pub(crate) struct PartMember {
    #[serde(with = "metadata::text")]
    pub scope: ObjectScope,
}

impl ContentsEntry {
    /// Returns the entry of a study or bucket that has not been saved.
    pub(crate) fn new(scope: ObjectScope, part: u32, listing: CollectionListing) -> Self {
        Self {
            scope,
            part,
            saved: false,
            objects: 0,
            size_bytes: 0,
            first_stored_millis: 0,
            highest_version: 0,
            complete: false,
            listing,
            change_cursor: String::new(),
            retention: Vec::new(),
            placement: None,
            groups: Vec::new(),
            hidden: BTreeSet::new(),
            nearline: false,
        }
    }

    /// Returns whether the cluster has content that the snapshot lacks.
    pub(crate) fn needs_saving(&self) -> bool {
        !self.complete && !self.nearline
    }

    /// Returns the pinned or the cold profile of a study.
    pub(crate) fn assigned_profile(&self) -> Option<&String> {
        self.placement.as_ref()?.profile()
    }

    pub(crate) fn is_study_with_files(&self) -> bool {
        self.scope.study().is_some() && self.objects > 0
    }
}

impl CollectionListing {
    /// Returns the estimated number of blobs that the content adds to a part.
    pub(crate) fn blobs(self) -> u64 {
        match self.objects {
            0 => 0,
            objects => COLLECTION_BLOBS + objects + self.size_bytes / BLOB_BYTES,
        }
    }
}

impl Part {
    /// Returns the studies and buckets in the part, in the order of their directories. They come from
    /// a table instead of a directory listing, so that a missing directory is detected.
    ///
    /// # Errors
    /// Fails if the list is missing, unreadable or incomplete.
    pub fn scopes(&self, root: &dyn SnapshotFiles) -> io::Result<Vec<ObjectScope>> {
        let members: Vec<PartMember> = Table::ByPart.read(root, &self.shard())?;
        let mut scopes = Vec::from_iter(members.into_iter().map(|member| member.scope));
        scopes.sort_by_cached_key(metadata::scope_dir);
        scopes.dedup();
        if scopes.len() as u64 != self.collections {
            let path = Table::ByPart.path(&self.shard());
            return Err(metadata::invalid_data(&path, "does not match the manifest"));
        }
        Ok(scopes)
    }

    /// Returns the name of the part's shard in [`Table::ByPart`].
    pub(crate) fn shard(&self) -> String {
        format!("{:06}", self.number)
    }
}

/// Returns the part that contains a study or bucket, or `None` if the snapshot lacks it.
///
/// # Errors
/// Fails if the table of contents or the manifest is unreadable.
pub fn locate(root: &dyn SnapshotFiles, scope: &ObjectScope) -> io::Result<Option<Part>> {
    let mut manifest = Manifest::read(root)?;
    let entry = find(root, std::slice::from_ref(scope))?.remove(scope);
    Ok(entry
        .filter(|entry| entry.saved)
        .map(|entry| manifest.part_mut(entry.part).clone()))
}

/// Returns the entries that exist for `scopes`. Each shard is read at most once.
pub(crate) fn find(
    root: &dyn SnapshotFiles,
    scopes: &[ObjectScope],
) -> io::Result<BTreeMap<ObjectScope, ContentsEntry>> {
    let mut keys_by_shard: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for scope in scopes {
        keys_by_shard
            .entry(shard_of(scope))
            .or_default()
            .insert(scope.to_string());
    }
    let select = |(shard, keys): &(String, BTreeSet<String>)| {
        Table::Contents.select::<ContentsEntry>(root, shard, |key| keys.contains(key))
    };
    let shards = parallel::try_map(
        &Vec::from_iter(keys_by_shard),
        root.read_concurrency(),
        select,
    )?;
    let entries = shards.into_iter().flatten();
    Ok(entries.map(|entry| (entry.scope.clone(), entry)).collect())
}

pub(crate) fn shard_of(scope: &ObjectScope) -> String {
    metadata::fanout_dir(&scope.to_string())
}
