//! The table of contents that a snapshot has for each tenant, with one line of JSON per study or
//! bucket.
//!
//! A backup uses it to detect changes, and a restore test uses it to find the oldest and the
//! largest study. Neither has to open the directory of any study to do so.

use std::io::BufReader;

use pacsvault_model::ids::{ObjectScope, Tenant};
use serde::{Deserialize, Serialize};

use crate::{Error, Snapshot, metadata};

/// The file name in a tenant's directory. It sorts after the other entries of that directory.
const TABLE_FILE: &str = "table-of-contents.jsonl";

/// The summary of one study or bucket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentsEntry {
    #[serde(with = "metadata::text")]
    pub scope: ObjectScope,
    /// The number of versions whose content is in the snapshot.
    pub objects: u64,
    /// The total size of these versions.
    pub size_bytes: u64,
    /// The time at which the first version was stored, in milliseconds since the Unix epoch.
    pub first_stored_millis: u64,
    /// Whether the snapshot contains all files of the study or bucket.
    pub complete: bool,
    /// The listing at the time of the backup.
    pub listing: CollectionListing,
    /// For a bucket, the Base64 position in its change feed up to which the snapshot has all changes.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub change_cursor: String,
}

/// The cluster's listing of a study or bucket. If the listing is unchanged, the content is
/// unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CollectionListing {
    /// The index of the Raft log entry that last modified the study or bucket.
    pub last_change_index: u64,
    /// The number of current versions.
    pub objects: u64,
    /// The total size of the current versions.
    pub size_bytes: u64,
}

/// Returns the path of a tenant's table of contents.
pub(crate) fn table_path(tenant: &Tenant) -> String {
    format!(
        "{}/{TABLE_FILE}",
        metadata::scope_dir(&ObjectScope::for_tenant(tenant))
    )
}

impl Snapshot {
    /// Returns the studies and buckets of one tenant, or of all tenants if `tenant_filter` is
    /// `None`.
    ///
    /// # Errors
    /// Returns [`Error::Corrupt`] if a table of contents is missing or unreadable.
    pub fn contents(&self, tenant_filter: Option<&Tenant>) -> Result<Vec<ContentsEntry>, Error> {
        let tenants = self
            .entry()
            .info
            .iter()
            .flat_map(|info| &info.tenants)
            .filter_map(|name| name.parse().ok());
        let mut entries = Vec::new();
        for path in tenants
            .filter(|tenant| tenant_filter.is_none_or(|tenant_filter| tenant_filter == tenant))
            .map(|tenant| table_path(&tenant))
        {
            for entry in
                serde_json::Deserializer::from_reader(BufReader::new(self.open(&path)?)).into_iter()
            {
                entries.push(
                    entry
                        .map_err(|error| Error::Corrupt(format!("cannot read {path}: {error}")))?,
                );
            }
        }
        Ok(entries)
    }
}
