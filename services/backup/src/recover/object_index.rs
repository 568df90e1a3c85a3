//! Finds the group of a bucket that has an object, so that a requested object is copied ahead of the rest.
//!
//! The index is built from the metadata of all groups, and takes eight bytes for each version.

use std::{
    hash::{BuildHasher, RandomState},
    sync::Arc,
};

use futures::{StreamExt, stream};
use pacsvault_model::ids::{ObjectKey, ObjectScope};

use super::read::read_blocking;
use crate::{
    Error,
    metadata::{self, SnapshotFiles, groups::Totals},
};

const CONCURRENT_READS: usize = 64;

/// The name and the totals of a group.
pub(super) type Group = (String, Totals);

pub(super) struct ObjectIndex {
    hasher: RandomState,
    /// The sorted hashes of the keys in each group, or `None` if its metadata could not be read.
    groups: Vec<(Group, Option<Vec<u64>>)>,
}

impl ObjectIndex {
    pub async fn read(part: &Arc<dyn SnapshotFiles>, bucket: &ObjectScope) -> Result<Self, Error> {
        let scope = bucket.clone();
        let file = format!(
            "{}/{}",
            metadata::scope_dir(bucket),
            metadata::METADATA_FILE
        );
        let root = read_blocking(part, move |part| {
            metadata::read_metadata_file(part, &scope, &file)
        })
        .await?;
        let hasher = RandomState::new();
        let read_group = |group: Group| {
            let (name, totals) = group.clone();
            let scope = bucket.clone();
            let hasher = hasher.clone();
            let read = read_blocking(part, move |part| {
                let versions = metadata::read_group(part, &scope, &name, totals)?.into_versions();
                let mut hashes =
                    Vec::from_iter(versions.map(|version| hasher.hash_one(&version.key)));
                hashes.sort_unstable();
                Ok(hashes)
            });
            async { (group, read.await.ok()) }
        };
        let groups = stream::iter(root.groups)
            .map(read_group)
            .buffer_unordered(CONCURRENT_READS)
            .collect()
            .await;
        Ok(Self { hasher, groups })
    }

    /// Returns the groups that may have `key`. `None` stands for a bucket that is not divided.
    pub fn groups_of(&self, key: &ObjectKey) -> Vec<Option<Group>> {
        if self.groups.is_empty() {
            return vec![None];
        }
        let hash = self.hasher.hash_one(key);
        let select = |is_selected: &dyn Fn(Option<&Vec<u64>>) -> bool| {
            let selected = self
                .groups
                .iter()
                .filter(|(_, hashes)| is_selected(hashes.as_ref()));
            Vec::from_iter(selected.map(|(group, _)| Some(group.clone())))
        };
        let found =
            select(&|hashes| hashes.is_some_and(|hashes| hashes.binary_search(&hash).is_ok()));
        if found.is_empty() {
            select(&|hashes| hashes.is_none())
        } else {
            found
        }
    }
}
