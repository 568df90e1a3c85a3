//! The manifest of a snapshot, which names the snapshot of each part that belongs to it.
//!
//! The index of a restic repository must fit in memory, so the content is divided among repositories
//! of bounded size, called parts. A study or bucket stays in the part to which it was first assigned.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use serde::{Deserialize, Serialize};

use crate::metadata::{SnapshotFiles, invalid_data, read_json};

pub(crate) const MANIFEST_FILE: &str = "catalog/tables/manifest.json";

/// The parts of a snapshot, and the state from which the next backup continues.
#[derive(Default, Serialize, Deserialize)]
pub struct Manifest {
    /// The parts, in ascending order. New studies and buckets go to the last one.
    pub(crate) parts: Vec<Part>,
    /// The number of files in each table, with which a reader detects a missing file.
    pub(crate) table_files: BTreeMap<String, usize>,
    /// The Base64 position in each tenant's change feed up to which the tables have all changes.
    pub(crate) cursors: BTreeMap<String, String>,
    /// The number of entries in the table of contents that are not complete.
    pub(crate) pending: u64,
    /// The root's key files, which have been copied to all parts.
    pub(crate) key_ids: BTreeSet<String>,
    /// Present while the change feeds are being read again from their start.
    pub(crate) restart: Option<Restart>,
}

/// One part, and the totals of the content that a snapshot has in it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    pub number: u32,
    /// The ID of the snapshot in the part, or `None` if there is no content.
    pub snapshot: Option<String>,
    /// The number of studies and buckets.
    pub collections: u64,
    pub studies: u64,
    /// The number of versions.
    pub objects: u64,
    pub size_bytes: u64,
    /// The estimated number of blobs that were ever assigned to the part.
    pub(crate) blobs: u64,
}

/// The snapshot that precedes a full comparison. It supplies the part of each study and bucket.
#[derive(Serialize, Deserialize)]
pub(crate) struct Restart {
    pub snapshot: String,
    /// Whether its unchanged files are reused instead of being read from the cluster.
    pub reuses_files: bool,
}

impl Manifest {
    /// Reads the manifest of a snapshot.
    ///
    /// # Errors
    /// Fails if the manifest is missing, unreadable or invalid.
    pub fn read(root: &dyn SnapshotFiles) -> io::Result<Self> {
        let manifest: Self = read_json(root, MANIFEST_FILE)?;
        if !manifest
            .parts
            .is_sorted_by(|left, right| left.number < right.number)
        {
            return Err(invalid_data(MANIFEST_FILE, "the parts are not in order"));
        }
        Ok(manifest)
    }

    /// Returns the parts that have content.
    pub fn saved_parts(&self) -> impl Iterator<Item = &Part> {
        self.parts.iter().filter(|part| part.snapshot.is_some())
    }

    /// Returns the sum of one total over all parts that have content.
    pub fn total(&self, field: impl Fn(&Part) -> u64) -> u64 {
        self.saved_parts().map(field).fold(0, u64::saturating_add)
    }

    /// Returns a part, which is added if the manifest lacks it.
    pub(crate) fn part_mut(&mut self, number: u32) -> &mut Part {
        let found = self.parts.binary_search_by_key(&number, |part| part.number);
        let index = found.unwrap_or_else(|index| {
            self.parts.insert(
                index,
                Part {
                    number,
                    ..Part::default()
                },
            );
            index
        });
        &mut self.parts[index]
    }
}

impl Part {
    pub(crate) fn snapshot_id(&self) -> &str {
        self.snapshot.as_deref().unwrap_or_default()
    }
}
