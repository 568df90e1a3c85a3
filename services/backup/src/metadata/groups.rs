//! Divides a large bucket into groups, so that a backup rewrites only the groups that have changed.
//!
//! The cluster numbers the keys of a bucket in the order of their first use, and a group is a range of
//! these numbers. New objects therefore share a few groups, however large the bucket is. The directory
//! of a group contains all versions of its keys, and a file with their metadata.

use serde::{Deserialize, Serialize};

/// The most versions that a bucket can have before it is divided.
pub(crate) const UNGROUPED_VERSIONS_MAX: usize = 100;
const GROUP_KEYS: u64 = 256;

/// The totals of a group, a bucket or a study.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// The number of versions that have content.
    pub objects: u64,
    pub size_bytes: u64,
    /// The time of the oldest version, in milliseconds since the Unix epoch.
    pub first_stored_millis: u64,
    pub highest_version: u32,
}

impl Totals {
    pub(crate) fn merge(self, other: Self) -> Self {
        Self {
            objects: self.objects.saturating_add(other.objects),
            size_bytes: self.size_bytes.saturating_add(other.size_bytes),
            first_stored_millis: self.first_stored_millis.min(other.first_stored_millis),
            highest_version: self.highest_version.max(other.highest_version),
        }
    }
}

/// Returns the name of the group for the key that has `number` in the change feed of its bucket.
pub(crate) fn name_of(number: u64) -> String {
    format!("{:04}", number / GROUP_KEYS)
}

/// Returns the directory of a group, relative to that of its bucket.
pub(crate) fn dir(name: &str) -> String {
    format!("objects/{name}")
}

/// Returns the path of a group's metadata. No file name of an object begins with `~`.
pub(crate) fn metadata_path(name: &str) -> String {
    format!("{}/~metadata.json", dir(name))
}
