//! Chooses the local paths of the restored objects of a bucket.
//!
//! The current version of an object is restored as `objects/KEY`. Noncurrent versions, and objects
//! whose keys cannot be paths, keep the file name from the snapshot and are restored in `other/`.
//!
//! # Invariants
//!
//! Clients choose the keys, so they are untrusted. No path leaves these two directories, different
//! keys have different paths, and no path is a directory of another one.

use std::collections::BTreeSet;

use crate::metadata::{Collection, Version};

/// The longest file name on common file systems.
const SEGMENT_BYTES_MAX: usize = 255;

/// The local paths of the versions in one study or bucket.
pub struct KeyPaths {
    /// The keys of the current objects that are valid relative paths.
    keys: BTreeSet<String>,
}

impl KeyPaths {
    pub fn new(collection: &Collection) -> Self {
        Self::from_keys(collection.versions.iter().filter_map(current_key))
    }

    fn from_keys<'a>(keys: impl Iterator<Item = &'a str>) -> Self {
        let is_file_name = |segment: &str| {
            !["", ".", ".."].contains(&segment) && segment.len() <= SEGMENT_BYTES_MAX
        };
        let valid = keys.filter(|key| key.split('/').all(is_file_name));
        Self {
            keys: valid.map(str::to_owned).collect(),
        }
    }

    /// Returns the path of `version`, relative to the restored study or bucket.
    pub fn path(&self, version: &Version) -> String {
        if version.key.object_name().is_none() {
            return version.path.clone();
        }
        match current_key(version).filter(|key| self.is_usable(key)) {
            Some(key) => format!("objects/{key}"),
            None => format!(
                "other/{}",
                version
                    .path
                    .strip_prefix("objects/")
                    .unwrap_or(&version.path)
            ),
        }
    }

    /// Returns whether `version` is a current object that is not restored under its key.
    pub fn is_renamed(&self, version: &Version) -> bool {
        current_key(version).is_some_and(|key| !self.is_usable(key))
    }

    fn is_usable(&self, key: &str) -> bool {
        // `0` follows `/` in ASCII, so this range contains exactly the keys below `key`.
        let mut descendants = self.keys.range(format!("{key}/")..format!("{key}0"));
        self.keys.contains(key) && descendants.next().is_none()
    }
}

fn current_key(version: &Version) -> Option<&str> {
    let name = version.key.object_name().filter(|_| version.current)?;
    Some(name.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_safe_keys_become_paths() {
        let overlong = format!("b/{}", "ü".repeat(128));
        let safe = ["2026/12/1A2B", "a/b/c", "a.txt", "b", "sp ace/名", "..."];
        let hostile = [
            "..",
            "../x",
            "a/../../x",
            "/etc/passwd",
            "./b",
            "a//b",
            "b/",
            "a",
            "a/b",
            &overlong,
        ];
        let paths = KeyPaths::from_keys(safe.into_iter().chain(hostile));
        for key in safe {
            assert!(paths.is_usable(key), "{key}");
        }
        for key in hostile {
            assert!(!paths.is_usable(key), "{key}");
        }
    }
}
