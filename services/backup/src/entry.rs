//! The description of a snapshot in the snapshot list of a repository.

use pacsvault_model::ids::WallMillis;
use rustic_core::TreeId;
use serde::{Deserialize, Serialize};

use crate::metadata::CatalogIncarnation;

/// An entry in the snapshot list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SnapshotEntry {
    /// The snapshot ID, as 64 hexadecimal digits.
    pub id: String,
    /// The start time that the snapshot claims. It is untrusted, because the writer chooses it.
    pub time: WallMillis,
    /// The modification time of the snapshot file, according to the storage backend.
    pub stored_at: WallMillis,
    /// The description, or `None` if the snapshot is unreadable, has an unsupported format version,
    /// or was created by another program.
    pub info: Option<SnapshotInfo>,
    /// The root tree, or `None` if the snapshot is unreadable.
    pub tree: Option<TreeId>,
}

/// The JSON that pacsvault stores in the `description` field of a restic snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotInfo {
    /// The format version, currently 1.
    pub format: u32,
    /// The ID of the cluster that was backed up.
    pub cluster: String,
    pub incarnation: CatalogIncarnation,
    /// The tenants in the snapshot.
    pub tenants: Vec<String>,
    /// The time at which the backup finished, in milliseconds since the Unix epoch.
    pub finished_millis: u64,
    /// Whether the snapshot contains everything that the cluster listed.
    pub complete: bool,
    /// Whether a backup wrote this incomplete snapshot to save its progress, and then continued.
    pub checkpoint: bool,
    /// The number of studies.
    pub studies: u64,
    /// The number of versions in all studies and buckets.
    pub objects: u64,
    /// The total size of these versions.
    pub size_bytes: u64,
    /// The amount by which this backup grew the repository.
    pub added_bytes: u64,
}

impl SnapshotEntry {
    /// Returns the first eight digits of the ID, which is the form that restic displays.
    pub fn short_id(&self) -> &str {
        self.id.get(..8).unwrap_or(&self.id)
    }
}
