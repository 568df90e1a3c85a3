//! Fetches the metadata that a backup must write for a changed study or bucket.
//!
//! A study or a small bucket is listed completely. For a large bucket, the cluster's change feed
//! names the changed objects, and the metadata of all others comes from the previous snapshot.
//!
//! # Invariants
//!
//! - The feed is read before the versions, so a concurrent change is after the recorded cursor.
//! - If the feed or the previous metadata cannot be used, the whole bucket is listed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::Ordering::Relaxed,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_model::{
    ids::{ObjectKey, ObjectScope},
    wire::v1,
};
use pacsvault_ports::peer::{Class, RequestError};

use crate::{
    Snapshot,
    contents::ContentsEntry,
    metadata::{
        self, LOOKUP_CONCURRENCY, METADATA_FILE, Version,
        groups::{self, Totals},
    },
    source::ClusterSource,
};

/// If more than one in this many objects has changed, listing the bucket is faster than looking up
/// each changed object.
const OBJECTS_PER_LOOKUP: u64 = 10;

type VersionsByGroup = BTreeMap<String, Vec<Version>>;

/// The new state of a study or bucket.
#[derive(Default)]
pub struct Changes {
    /// All versions and delete markers, unless they are divided into groups.
    pub ungrouped: Vec<Version>,
    /// All versions and delete markers of each group that must be written again.
    pub changed_groups: VersionsByGroup,
    /// The groups that can be reused from the previous snapshot.
    pub previous_groups: BTreeMap<String, Totals>,
    /// The position in the change feed that follows these changes.
    pub cursor: String,
    /// The position that precedes these changes, or empty if the whole bucket was listed.
    pub start_cursor: String,
}

/// A bucket with groups in the previous snapshot.
pub struct PreviousBucket<'a> {
    snapshot: &'a Snapshot,
    entry: &'a ContentsEntry,
    groups: BTreeMap<String, Totals>,
    digits: usize,
}

impl<'a> PreviousBucket<'a> {
    /// Returns `None` unless `entry` is a bucket with groups whose metadata is readable.
    pub fn load(snapshot: &'a Snapshot, entry: &'a ContentsEntry) -> Option<Self> {
        entry.scope.bucket()?;
        let file = format!("{}/{METADATA_FILE}", metadata::scope_dir(&entry.scope));
        let groups = metadata::read_metadata_file(snapshot, &entry.scope, &file)
            .ok()?
            .groups;
        Some(Self {
            snapshot,
            entry,
            digits: groups::digits_of(&groups)?,
            groups,
        })
    }

    /// Returns the changes that the feed reports, or `None` if the bucket must be listed.
    fn follow_feed(&self, cluster: &ClusterSource) -> Result<Option<Changes>, RequestError> {
        let scope = &self.entry.scope;
        if groups::digits_for(self.entry.objects) > Some(self.digits) {
            return Ok(None);
        }
        let mut cursor = self.entry.change_cursor.clone();
        let mut names = BTreeSet::new();
        let mut change_count = 0;
        loop {
            let page = read_feed(cluster, scope, &cursor)?;
            change_count += page.names.len() as u64;
            if page.needs_full_listing || change_count > self.entry.objects / OBJECTS_PER_LOOKUP {
                return Ok(None);
            }
            cursor = BASE64_STANDARD.encode(&page.cursor);
            names.extend(page.names);
            if !page.truncated {
                break;
            }
        }
        let Some(mut changed_groups) = self.groups_without(&names) else {
            return Ok(None);
        };
        let lookups = stream::iter(&names)
            .map(|name| metadata::fetch_versions(&cluster.client, scope, Some(name.as_str())))
            .buffered(LOOKUP_CONCURRENCY);
        let versions = cluster.runtime.block_on(lookups.try_concat())?;
        cluster
            .progress
            .listed
            .fetch_add(versions.len() as u64, Relaxed);
        distribute(versions, self.digits, &mut changed_groups);
        Ok(Some(Changes {
            ungrouped: Vec::new(),
            changed_groups,
            previous_groups: self.groups.clone(),
            cursor,
            start_cursor: self.entry.change_cursor.clone(),
        }))
    }

    /// Reads the groups to which `names` belong, and omits the versions of those objects. Returns
    /// `None` if a group is unreadable.
    fn groups_without(&self, names: &BTreeSet<String>) -> Option<VersionsByGroup> {
        let scope = &self.entry.scope;
        let mut keys = BTreeSet::new();
        let mut affected = VersionsByGroup::new();
        for name in names {
            let key = ObjectKey::in_bucket(
                scope.tenant.clone(),
                scope.bucket()?.clone(),
                name.parse().ok()?,
            );
            affected
                .entry(groups::name_of(&key, self.digits))
                .or_default();
            keys.insert(key);
        }
        for (name, versions) in &mut affected {
            if let Some(totals) = self.groups.get(name) {
                let group = metadata::read_group(self.snapshot, scope, name, *totals).ok()?;
                versions.extend(
                    group
                        .into_versions()
                        .filter(|version| !keys.contains(&version.key)),
                );
            }
        }
        Some(affected)
    }
}

/// Fetches the new state of `scope`.
pub fn fetch(
    cluster: &ClusterSource,
    scope: &ObjectScope,
    previous: Option<PreviousBucket<'_>>,
) -> Result<Changes, RequestError> {
    if let Some(previous) = &previous
        && let Some(changes) = previous.follow_feed(cluster)?
    {
        return Ok(changes);
    }
    let mut changes = Changes::default();
    if scope.bucket().is_some() {
        changes.cursor = BASE64_STANDARD.encode(read_feed(cluster, scope, "")?.cursor);
    }
    let versions =
        cluster
            .runtime
            .block_on(metadata::fetch_versions(&cluster.client, scope, None))?;
    cluster
        .progress
        .listed
        .fetch_add(versions.len() as u64, Relaxed);
    // A bucket that shrinks keeps its groups, so that the paths of its files stay the same.
    let digits = groups::digits_for(versions.len() as u64)
        .max(previous.as_ref().map(|previous| previous.digits));
    let Some(digits) = digits.filter(|_| scope.bucket().is_some()) else {
        changes.ungrouped = versions;
        return Ok(changes);
    };
    if let Some(previous) = previous.filter(|previous| previous.digits == digits) {
        changes.changed_groups = previous
            .groups
            .keys()
            .map(|name| (name.clone(), Vec::new()))
            .collect();
        changes.previous_groups = previous.groups;
    }
    distribute(versions, digits, &mut changes.changed_groups);
    Ok(changes)
}

fn read_feed(
    cluster: &ClusterSource,
    bucket: &ObjectScope,
    cursor: &str,
) -> Result<v1::ListChangedObjectsResponse, RequestError> {
    let request = v1::ListChangedObjectsRequest {
        scope: bucket.to_string(),
        cursor: BASE64_STANDARD.decode(cursor).unwrap_or_default().into(),
    };
    match cluster.runtime.block_on(cluster.client.call(request)) {
        // The bucket was deleted after the tenant was listed.
        Err(error) if error.class == Class::NotFound => Ok(v1::ListChangedObjectsResponse {
            needs_full_listing: true,
            ..Default::default()
        }),
        page => page,
    }
}

/// Adds each version to its group, and moves its path into the directory of that group.
fn distribute(versions: Vec<Version>, digits: usize, by_group: &mut VersionsByGroup) {
    for mut version in versions {
        let name = groups::name_of(&version.key, digits);
        let file_name = version.path.rsplit('/').next().unwrap_or_default();
        version.path = format!("{}/{file_name}", groups::dir(&name));
        by_group.entry(name).or_default().push(version);
    }
}
