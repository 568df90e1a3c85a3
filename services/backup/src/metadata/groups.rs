//! Divides a large bucket into groups, so that a backup rewrites only the groups that have changed.
//!
//! The name of a group is a prefix of the hexadecimal BLAKE3 digest of its keys. Its directory
//! contains all versions of those keys, and a file with their metadata.

use std::collections::BTreeMap;

use pacsvault_model::ids::{Digest, ObjectKey};
use serde::{Deserialize, Serialize};

/// The number of digits in the names of the groups, for buckets with more than a number of versions.
/// There are few steps, because a backup reads all content again when the paths change.
const DIGITS_BY_SIZE: [(usize, u64); 3] = [(1, 100), (2, 10_000), (3, 250_000)];

/// The totals of a group, a bucket or a study.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// The number of versions that have content.
    pub objects: u64,
    pub size_bytes: u64,
    /// The time of the oldest version, in milliseconds since the Unix epoch.
    pub first_stored_millis: u64,
}

impl Totals {
    pub(crate) fn merge(self, other: Self) -> Self {
        Self {
            objects: self.objects.saturating_add(other.objects),
            size_bytes: self.size_bytes.saturating_add(other.size_bytes),
            first_stored_millis: self.first_stored_millis.min(other.first_stored_millis),
        }
    }
}

/// Returns the length of the group names that a bucket needs, or `None` if it needs no groups.
pub(crate) fn digits_for(version_count: u64) -> Option<usize> {
    let step = DIGITS_BY_SIZE
        .iter()
        .rfind(|(_, threshold)| version_count > *threshold);
    step.map(|(digits, _)| *digits)
}

/// Returns the common length of the names, or `None` if there are no groups or a name is invalid.
pub(crate) fn digits_of(groups: &BTreeMap<String, Totals>) -> Option<usize> {
    let digits = groups.keys().next()?.len();
    let is_valid =
        |name: &String| name.len() == digits && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_supported = DIGITS_BY_SIZE
        .iter()
        .any(|(supported, _)| *supported == digits);
    (is_supported && groups.keys().all(is_valid)).then_some(digits)
}

/// Returns the name of the group to which `key` belongs.
pub(crate) fn name_of(key: &ObjectKey, digits: usize) -> String {
    Digest::of(key.to_string().as_bytes()).to_string()[..digits].to_owned()
}

/// Returns the directory of a group, relative to that of its bucket.
pub(crate) fn dir(name: &str) -> String {
    format!("objects/{name}")
}

/// Returns the path of a group's metadata. No file name of an object begins with `~`.
pub(crate) fn metadata_path(name: &str) -> String {
    format!("{}/~metadata.json", dir(name))
}
