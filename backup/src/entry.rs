//! The description of a snapshot in the snapshot list of a repository.

use pacsvault_model::ids::WallMillis;
use rustic_core::TreeId;
use serde::{Deserialize, Serialize};

/// A snapshot as it is listed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Entry {
    /// 64 hexadecimal digits.
    pub id: String,
    /// When it says that it was begun. Whoever writes a snapshot chooses that.
    pub time: WallMillis,
    /// When its file was written, by the clock of what stores it.
    pub stored: WallMillis,
    /// What it says of itself. Nothing, if another program made it or if it cannot be read.
    pub about: Option<About>,
    /// Its root, if it can be read.
    pub tree: Option<TreeId>,
}

/// What a snapshot of ours says of itself, as JSON in its `description`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct About {
    /// 1.
    pub format: u32,
    /// Whose it is.
    pub cluster: String,
    /// The tenant that was asked for. Without one it has all that its maker could read.
    #[serde(rename = "tenant_filter")]
    pub only: Option<String>,
    /// The tenants in it.
    pub tenants: Vec<String>,
    /// When it was finished.
    pub finished_millis: u64,
    /// Everything that the vault listed is in it.
    pub complete: bool,
    /// Studies in it.
    pub studies: u64,
    /// Versions in it, of studies and buckets.
    pub objects: u64,
    /// Their bytes.
    pub size_bytes: u64,
    /// By how much the repository grew.
    pub added_bytes: u64,
}

impl Entry {
    /// As restic shows it.
    pub fn short_id(&self) -> &str {
        self.id.get(..8).unwrap_or(&self.id)
    }
}
