//! The table of contents that each tenant has in a snapshot: one line of JSON for each study and bucket.
//!
//! With it a backup finds what has changed, and a drill the oldest and the largest study, without opening a folder of any.

use std::io::BufReader;

use pacsvault_model::ids::{Extent, Tenant};
use serde::{Deserialize, Serialize};

use crate::{Error, Snapshot, facts};

/// In the folder of a tenant, behind the others there.
const TABLE: &str = "table-of-contents.jsonl";

/// One study or bucket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    /// Which.
    #[serde(rename = "scope", with = "facts::text")]
    pub extent: Extent,
    /// Its versions.
    pub objects: u64,
    /// Their bytes.
    pub size_bytes: u64,
    /// When the first of them was stored.
    #[serde(rename = "first_stored_millis")]
    pub first_millis: u64,
    /// No file of it is missing.
    #[serde(rename = "complete")]
    pub whole: bool,
    /// How the vault listed it.
    #[serde(rename = "listing")]
    pub listed: Listed,
}

/// How the vault lists a study or bucket. While all of this stays the same, so does its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listed {
    /// The entry of the log that changed it last.
    #[serde(rename = "last_change_index")]
    pub changed: u64,
    /// Its current versions.
    pub objects: u64,
    /// Their bytes.
    pub size_bytes: u64,
}

/// The path of a tenant's table.
pub(crate) fn table_of(tenant: &Tenant) -> String {
    format!("{}/{TABLE}", facts::folder(&Extent::all(tenant)))
}

impl Snapshot {
    /// The studies and buckets of one tenant, or of all.
    ///
    /// # Errors
    /// [`Error::Damaged`].
    pub fn contents(&self, only: Option<&Tenant>) -> Result<Vec<Line>, Error> {
        let tenants = self.entry().about.iter().flat_map(|about| &about.tenants).filter_map(|name| name.parse().ok());
        let mut lines = Vec::new();
        for path in tenants.filter(|tenant| only.is_none_or(|only| only == tenant)).map(|tenant| table_of(&tenant)) {
            for line in serde_json::Deserializer::from_reader(BufReader::new(self.open(&path)?)).into_iter() {
                lines.push(line.map_err(|error| Error::Damaged(format!("cannot read {path}: {error}")))?);
            }
        }
        Ok(lines)
    }
}
