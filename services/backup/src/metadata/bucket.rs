//! The S3-specific metadata of a snapshot: bucket settings, and the Object Lock settings and tags
//! of versions.

use std::collections::BTreeMap;

use base64::{Engine, prelude::BASE64_STANDARD};
use pacsvault_client::Client;
use pacsvault_model::{
    ids::{ObjectScope, Tenant},
    wire::v1,
};
use pacsvault_ports::peer::RequestError;
use serde::{Deserialize, Serialize};

use super::json::{text, to_timestamp, to_wall_millis};

/// A bucket and its settings.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Bucket {
    /// `TENANT/@BUCKET`.
    #[serde(with = "text")]
    pub scope: ObjectScope,
    #[serde(with = "text")]
    created: rustic_core::jiff::Timestamp,
    versioning: Versioning,
    object_lock: Option<DefaultRetention>,
    /// The remaining settings by name, each as an S3 XML document.
    settings: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Versioning {
    Never,
    Enabled,
    Suspended,
}

/// The default retention of new versions.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct DefaultRetention {
    compliance: bool,
    days: u32,
    years: u32,
}

/// The Object Lock settings and the tags of a version.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionSettings {
    /// Whether this is the version with the S3 version ID `null`.
    null_version: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    retention: Option<Retention>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    legal_hold: Option<bool>,
    /// The tags, encrypted with the cluster's keys and encoded in Base64.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    tags: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Retention {
    #[serde(with = "text")]
    until: rustic_core::jiff::Timestamp,
    compliance: bool,
}

impl Bucket {
    fn from_record(scope: ObjectScope, record: v1::BucketRecord) -> Self {
        Self {
            scope,
            created: to_timestamp(record.created_millis),
            versioning: match record.versioning() {
                v1::Versioning::Never => Versioning::Never,
                v1::Versioning::Enabled => Versioning::Enabled,
                v1::Versioning::Suspended => Versioning::Suspended,
            },
            object_lock: record.lock.map(|lock| DefaultRetention {
                compliance: lock.compliance,
                days: lock.days,
                years: lock.years,
            }),
            settings: record
                .settings
                .into_iter()
                .map(|setting| (setting.name, setting.value))
                .collect(),
        }
    }

    /// Converts the bucket to its catalog record.
    pub fn to_record(&self) -> v1::BucketRecord {
        let versioning = match self.versioning {
            Versioning::Never => v1::Versioning::Never,
            Versioning::Enabled => v1::Versioning::Enabled,
            Versioning::Suspended => v1::Versioning::Suspended,
        };
        v1::BucketRecord {
            name: self
                .scope
                .bucket()
                .map(ToString::to_string)
                .unwrap_or_default(),
            created_millis: to_wall_millis(self.created).0,
            versioning: versioning.into(),
            lock: self.object_lock.map(
                |DefaultRetention {
                     compliance,
                     days,
                     years,
                 }| v1::ObjectLock {
                    compliance,
                    days,
                    years,
                },
            ),
            settings: self
                .settings
                .clone()
                .into_iter()
                .map(|(name, value)| v1::BucketSetting { name, value })
                .collect(),
        }
    }
}

impl VersionSettings {
    pub(super) fn from_record(settings: &v1::VersionSettings) -> Self {
        let retention = |retention: v1::RetainUntil| Retention {
            until: to_timestamp(retention.until_millis),
            compliance: retention.compliance,
        };
        Self {
            null_version: settings.is_null,
            retention: settings.retention.map(retention),
            legal_hold: settings.legal_hold,
            tags: BASE64_STANDARD.encode(&settings.tags),
        }
    }

    /// Converts the settings to their catalog record. Tags that are not valid Base64 are dropped.
    pub fn to_record(&self) -> v1::VersionSettings {
        let retention = |retention: Retention| v1::RetainUntil {
            until_millis: to_wall_millis(retention.until).0,
            compliance: retention.compliance,
        };
        v1::VersionSettings {
            is_null: self.null_version,
            retention: self.retention.map(retention),
            legal_hold: self.legal_hold,
            tags: BASE64_STANDARD
                .decode(&self.tags)
                .unwrap_or_default()
                .into(),
        }
    }
}

/// Returns all buckets of a tenant, including empty ones.
pub(super) async fn fetch_buckets(
    client: &Client,
    tenant: &Tenant,
) -> Result<Vec<Bucket>, RequestError> {
    let mut buckets = Vec::new();
    for listed in client.buckets().list(tenant).await? {
        let Ok(name) = listed.name.parse() else {
            continue;
        };
        let scope = ObjectScope::for_bucket(tenant, name);
        let record = if listed.settings.is_empty() {
            Some(listed)
        } else {
            client.buckets().get(&scope).await?
        };
        buckets.extend(record.map(|record| Bucket::from_record(scope, record)));
    }
    Ok(buckets)
}
