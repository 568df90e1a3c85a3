//! The rows of the identity table, which contain the merges, demographic updates, legal holds on
//! patients, rejections, accepted conflicts and study labels of each tenant.
//!
//! # Invariants
//!
//! - Each row contains one small set of records, so it fits in one recovery step.
//! - The records identify patients by pseudonym and contain no unencrypted patient attribute. Only a
//!   cluster with the same keyring can use those that refer to patients.

use base64::{Engine, prelude::BASE64_STANDARD};
use pacsvault_model::{
    catalog::identity::{IdentityRecord, reason_name},
    ids::Tenant,
    wire::{decode_framed, encode_framed, v1},
};
use serde::{Deserialize, Serialize};

use super::json::text;

/// The identity records in one row.
#[derive(Deserialize)]
#[serde(try_from = "IdentityRow")]
pub struct IdentityPage {
    pub tenant: Tenant,
    pub records: Vec<IdentityRecord>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct IdentityRow {
    pub id: String,
    #[serde(with = "text")]
    tenant: Tenant,
    records: Vec<JsonRecord>,
}

#[derive(Serialize, Deserialize)]
struct JsonRecord {
    /// A summary for readers who do not have pacsvault. A recovery uses only `encoded`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rejection: Option<JsonRejection>,
    /// A summary like `rejection`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    labels: Option<JsonLabels>,
    /// The framed `IdentityRecord` message, in Base64.
    encoded: String,
}

#[derive(Serialize, Deserialize)]
struct JsonRejection {
    study: String,
    instance: String,
    /// The reason of the latest event.
    reason: String,
}

#[derive(Serialize, Deserialize)]
struct JsonLabels {
    study: String,
    names: Vec<String>,
}

impl JsonRecord {
    fn new(message: &v1::IdentityRecord) -> Self {
        let rejection = match &message.kind {
            Some(v1::identity_record::Kind::Rejection(rejection)) => {
                let events = rejection.record.iter().flat_map(|record| &record.events);
                events.last().map(|event| JsonRejection {
                    study: rejection.study.clone(),
                    instance: rejection.instance.clone(),
                    reason: reason_name(event.reason()).to_owned(),
                })
            }
            _ => None,
        };
        let labels = match &message.kind {
            Some(v1::identity_record::Kind::Labels(labels)) => Some(JsonLabels {
                study: labels.study.clone(),
                names: labels.record.clone().unwrap_or_default().labels,
            }),
            _ => None,
        };
        Self {
            rejection,
            labels,
            encoded: BASE64_STANDARD.encode(encode_framed(message)),
        }
    }

    fn decode(&self) -> Option<IdentityRecord> {
        let bytes = BASE64_STANDARD.decode(&self.encoded).ok()?;
        let message: v1::IdentityRecord = decode_framed("identity record", &bytes).ok()?;
        message.try_into().ok()
    }
}

impl IdentityRow {
    pub fn new(tenant: &Tenant, set: &v1::export_changes_response::IdentitySet) -> Self {
        Self {
            id: format!("{tenant}/{}", BASE64_STANDARD.encode(&set.id)),
            tenant: tenant.clone(),
            records: set.records.iter().map(JsonRecord::new).collect(),
        }
    }
}

impl TryFrom<IdentityRow> for IdentityPage {
    type Error = &'static str;

    fn try_from(row: IdentityRow) -> Result<Self, Self::Error> {
        let records: Option<Vec<_>> = row.records.iter().map(JsonRecord::decode).collect();
        Ok(Self {
            tenant: row.tenant,
            records: records.ok_or("invalid identity record")?,
        })
    }
}
