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
use pacsvault_model::{ids::ObjectScope, wire::v1};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

use crate::{
    Snapshot,
    contents::ContentsEntry,
    metadata::{
        self, LOOKUP_CONCURRENCY, METADATA_FILE, SnapshotFiles, Version,
        groups::{self, Totals},
    },
    parallel,
    source::ClusterSource,
};

/// If more than one in this many objects has changed, listing the bucket is faster than looking up
/// each changed object.
const OBJECTS_PER_LOOKUP: u64 = 10;

type VersionsByGroup = BTreeMap<String, Vec<Version>>;
/// The number of each object name in the change feed of a bucket.
type Numbers = BTreeMap<String, u64>;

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
}

impl<'a> PreviousBucket<'a> {
    /// Returns `None` unless `entry` is a bucket with groups whose metadata is readable.
    pub fn load(snapshot: &'a Snapshot, entry: &'a ContentsEntry) -> Option<Self> {
        entry.scope.bucket()?;
        let file = format!("{}/{METADATA_FILE}", metadata::scope_dir(&entry.scope));
        let groups = metadata::read_metadata_file(snapshot, &entry.scope, &file)
            .ok()?
            .groups;
        (!groups.is_empty()).then_some(Self {
            snapshot,
            entry,
            groups,
        })
    }

    /// Returns the changes that the feed reports, or `None` if the bucket must be listed.
    fn follow_feed(&self, cluster: &ClusterSource) -> Result<Option<Changes>, RequestError> {
        let scope = &self.entry.scope;
        let start_cursor = &self.entry.change_cursor;
        if start_cursor.is_empty() {
            return Ok(None);
        }
        let changes_max = self.entry.objects / OBJECTS_PER_LOOKUP;
        let Some((numbers, cursor)) = read_names(cluster, scope, start_cursor, changes_max)? else {
            return Ok(None);
        };
        let Some(mut changed_groups) = self.groups_without(&numbers) else {
            return Ok(None);
        };
        let lookups = stream::iter(numbers.keys())
            .map(|name| metadata::fetch_versions(&cluster.client, scope, Some(name.as_str())))
            .buffered(LOOKUP_CONCURRENCY);
        let versions = cluster.runtime.block_on(lookups.try_concat())?;
        cluster
            .progress
            .listed
            .fetch_add(versions.len() as u64, Relaxed);
        distribute(versions, &numbers, &mut changed_groups)?;
        Ok(Some(Changes {
            ungrouped: Vec::new(),
            changed_groups,
            previous_groups: self.groups.clone(),
            cursor,
            start_cursor: start_cursor.clone(),
        }))
    }

    /// Reads the groups to which the `changed` objects belong, and omits the versions of those objects.
    /// Returns `None` if a group is unreadable.
    fn groups_without(&self, changed: &Numbers) -> Option<VersionsByGroup> {
        let names = BTreeSet::from_iter(changed.values().map(|number| groups::name_of(*number)));
        let read = |name: &String| {
            let mut versions = Vec::new();
            if let Some(totals) = self.groups.get(name) {
                let group = metadata::read_group(self.snapshot, &self.entry.scope, name, *totals)?;
                let is_unchanged = |version: &Version| !changed.contains_key(name_of(version));
                versions.extend(group.into_versions().filter(is_unchanged));
            }
            Ok::<_, std::io::Error>((name.clone(), versions))
        };
        let groups = parallel::try_map(
            &Vec::from_iter(names),
            self.snapshot.read_concurrency(),
            read,
        );
        groups.ok().map(VersionsByGroup::from_iter)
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
        changes.cursor = BASE64_STANDARD.encode(read_feed(cluster, scope, None)?.cursor);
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
    let is_large = previous.is_some() || versions.len() > groups::UNGROUPED_VERSIONS_MAX;
    if !is_large || scope.bucket().is_none() {
        changes.ungrouped = versions;
        return Ok(changes);
    }
    if let Some(previous) = previous {
        changes.changed_groups = previous
            .groups
            .keys()
            .map(|name| (name.clone(), Vec::new()))
            .collect();
        changes.previous_groups = previous.groups;
    }
    // The feed is read after the listing, so that it has every name.
    let (numbers, _) = read_names(cluster, scope, "", u64::MAX)?.unwrap_or_default();
    distribute(versions, &numbers, &mut changes.changed_groups)?;
    Ok(changes)
}

/// Returns the names that have changed after `cursor`, and the cursor that follows them. Returns `None`
/// if the cursor is unknown, or if there are more than `names_max`.
fn read_names(
    cluster: &ClusterSource,
    bucket: &ObjectScope,
    cursor: &str,
    names_max: u64,
) -> Result<Option<(Numbers, String)>, RequestError> {
    let mut cursor = cursor.to_owned();
    let mut numbers = Numbers::new();
    loop {
        let page = read_feed(cluster, bucket, Some(&cursor))?;
        numbers.extend(page.names.into_iter().zip(page.numbers));
        if page.needs_full_listing || numbers.len() as u64 > names_max {
            return Ok(None);
        }
        cursor = BASE64_STANDARD.encode(&page.cursor);
        if !page.truncated {
            return Ok(Some((numbers, cursor)));
        }
    }
}

/// Returns the page after `cursor`. Without a cursor, returns only the position of the end of the feed.
fn read_feed(
    cluster: &ClusterSource,
    bucket: &ObjectScope,
    cursor: Option<&str>,
) -> Result<v1::ListChangedObjectsResponse, RequestError> {
    let position = cursor.and_then(|cursor| BASE64_STANDARD.decode(cursor).ok());
    let request = v1::ListChangedObjectsRequest {
        scope: bucket.to_string(),
        from_start: position.is_some(),
        cursor: position.unwrap_or_default().into(),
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
fn distribute(
    versions: Vec<Version>,
    numbers: &Numbers,
    by_group: &mut VersionsByGroup,
) -> Result<(), RequestError> {
    for mut version in versions {
        let number = numbers.get(name_of(&version)).ok_or_else(|| {
            let text = "an object is missing from the change feed of its bucket";
            RequestError::new(Class::Retry, ErrorCode::Internal, text)
        })?;
        let name = groups::name_of(*number);
        let file_name = version.path.rsplit('/').next().unwrap_or_default();
        version.path = format!("{}/{file_name}", groups::dir(&name));
        by_group.entry(name).or_default().push(version);
    }
    Ok(())
}

fn name_of(version: &Version) -> &str {
    version.key.object_name().map_or("", |name| name.as_str())
}
