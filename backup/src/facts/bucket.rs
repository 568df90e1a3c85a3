//! What S3 adds to the facts: the settings of buckets, the terms of versions, and a listing of all versions.

use std::collections::BTreeMap;

use base64::{Engine, prelude::BASE64_STANDARD};
use pacsvault_client::Client;
use pacsvault_model::{
    catalog::buckets::RESERVED,
    documents::is_disposable,
    ids::{Extent, Tenant},
    wire::v1,
};
use pacsvault_ports::peer::{Class, RequestError};
use serde::{Deserialize, Serialize};

use super::{Version, millis, text, timestamp};

/// A bucket and its settings.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Bucket {
    /// `TENANT/@BUCKET`.
    #[serde(rename = "scope", with = "text")]
    pub extent: Extent,
    #[serde(with = "text")]
    created: jiff::Timestamp,
    versioning: Versioning,
    object_lock: Option<Lock>,
    /// Each as the XML of S3.
    settings: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Versioning {
    Never,
    Enabled,
    Suspended,
}

/// How new versions are retained.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Lock {
    compliance: bool,
    days: u32,
    years: u32,
}

/// The lock and the tags of a version.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terms {
    /// S3 calls this version "null".
    #[serde(rename = "null_version")]
    null: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    retention: Option<Retention>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    legal_hold: Option<bool>,
    /// Encrypted with the cluster's keys, in Base64.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    tags: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Retention {
    #[serde(with = "text")]
    until: jiff::Timestamp,
    compliance: bool,
}

impl Bucket {
    fn of(extent: Extent, record: v1::BucketRecord) -> Self {
        Self {
            extent,
            created: timestamp(record.created_millis),
            versioning: match record.versioning() {
                v1::Versioning::Never => Versioning::Never,
                v1::Versioning::Enabled => Versioning::Enabled,
                v1::Versioning::Suspended => Versioning::Suspended,
            },
            object_lock: record.lock.map(|it| Lock { compliance: it.compliance, days: it.days, years: it.years }),
            settings: record.settings.into_iter().map(|it| (it.name, it.value)).collect(),
        }
    }

    /// As the catalog has it.
    pub fn to_record(&self) -> v1::BucketRecord {
        let versioning = match self.versioning {
            Versioning::Never => v1::Versioning::Never,
            Versioning::Enabled => v1::Versioning::Enabled,
            Versioning::Suspended => v1::Versioning::Suspended,
        };
        v1::BucketRecord {
            name: self.extent.bucket().map(ToString::to_string).unwrap_or_default(),
            created_millis: millis(self.created).0,
            versioning: versioning.into(),
            lock: self.object_lock.map(|Lock { compliance, days, years }| v1::ObjectLock { compliance, days, years }),
            settings: self
                .settings
                .clone()
                .into_iter()
                .map(|(name, value)| v1::BucketSetting { name, value })
                .collect(),
        }
    }
}

impl Terms {
    pub(super) fn of(terms: &v1::VersionSettings) -> Self {
        let retention =
            |it: v1::RetainUntil| Retention { until: timestamp(it.until_millis), compliance: it.compliance };
        Self {
            null: terms.is_null,
            retention: terms.retention.map(retention),
            legal_hold: terms.legal_hold,
            tags: BASE64_STANDARD.encode(&terms.tags),
        }
    }

    /// As the catalog has them. Tags that are no Base64 are left out.
    pub fn to_record(&self) -> v1::VersionSettings {
        let retention = |it: Retention| v1::RetainUntil { until_millis: millis(it.until).0, compliance: it.compliance };
        v1::VersionSettings {
            is_null: self.null,
            retention: self.retention.map(retention),
            legal_hold: self.legal_hold,
            tags: BASE64_STANDARD.decode(&self.tags).unwrap_or_default().into(),
        }
    }
}

/// All buckets of a tenant, also empty ones.
pub(super) async fn buckets(client: &Client, tenant: &Tenant) -> Result<Vec<Bucket>, RequestError> {
    let mut all = Vec::new();
    for listed in client.buckets().list(tenant).await? {
        let Ok(name) = listed.name.parse() else { continue };
        let extent = Extent::of_bucket(tenant, name);
        let record = if listed.settings.is_empty() { Some(listed) } else { client.buckets().get(&extent).await? };
        all.extend(record.map(|record| Bucket::of(extent, record)));
    }
    Ok(all)
}

/// The versions of a bucket, a thousand with each question. It needs the keyring.
pub(super) async fn versions(client: &Client, bucket: &Extent) -> Result<Vec<Version>, RequestError> {
    let (mut all, mut last_current) = (Vec::new(), None);
    // Other doors than S3 can store under the names that listings leave out.
    for prefix in ["", RESERVED] {
        let (extent, prefix) = (bucket.to_string(), prefix.to_owned());
        let mut asked = v1::ListObjectsRequest { scope: extent, prefix, versions: true, ..Default::default() };
        loop {
            let page = match client.buckets().list_objects(asked.clone()).await {
                Err(fault) if fault.class == Class::NotFound => return Ok(Vec::new()),
                page => page?,
            };
            for one in page.versions.iter().filter(|one| !is_disposable(&one.stored.commit.media_type)) {
                // Between two pages another version may have become the current one.
                let key = &one.stored.commit.key;
                let is_current = one.is_current && last_current.replace(key.clone()).as_ref() != Some(key);
                all.push(Version::of(&one.stored, is_current.then_some(one.stored.version))?);
            }
            asked.page_token = page.next_page_token;
            if asked.page_token.is_empty() {
                break;
            }
        }
    }
    Ok(all)
}
