//! Formats buckets, Object Lock settings and S3 access keys.
//!
//! # Invariants
//!
//! The output never contains a secret, even in encrypted form.

use std::collections::BTreeMap;

use pacsvault_model::{
    catalog::{CommittedVersion, buckets::RESERVED_PREFIX, query::CollectionRow},
    documents::DELETE_MARKER,
    policy::access_keys::{S3, access_key_subject},
    wire::v1,
};
use serde_json::{Value, json};

use crate::text::{count_text, time_text};

/// Returns the JSON for each bucket, with its settings and its totals. The totals of a bucket that
/// has no row in `totals` are zero.
pub fn buckets(records: &[v1::BucketRecord], totals: &[CollectionRow]) -> Vec<Value> {
    let totals = BTreeMap::from_iter(
        totals
            .iter()
            .map(|row| (row.collection.to_string(), (row.objects, row.size_bytes))),
    );
    let to_json = |record: &v1::BucketRecord| {
        let (objects, size_bytes) = totals
            .get(&format!("@{}", record.name))
            .copied()
            .unwrap_or_default();
        let versioning = match record.versioning() {
            v1::Versioning::Never => "off",
            v1::Versioning::Enabled => "enabled",
            v1::Versioning::Suspended => "suspended",
        };
        json!({
            "bucket": record.name, "versioning": versioning, "lock": record.lock.as_ref().map(lock_text),
            "objects": objects, "size_bytes": size_bytes,
            "settings": Vec::from_iter(record.settings.iter().map(|setting| &setting.name)),
        })
    };
    records.iter().map(to_json).collect()
}

fn lock_mode(compliance: bool) -> &'static str {
    if compliance {
        "compliance"
    } else {
        "governance"
    }
}

fn lock_text(lock: &v1::ObjectLock) -> String {
    match (lock.years, lock.days) {
        (0, 0) => "enabled".to_owned(),
        (0, days) => format!(
            "{}, {}",
            lock_mode(lock.compliance),
            count_text(u64::from(days), "day")
        ),
        (years, _) => format!(
            "{}, {}",
            lock_mode(lock.compliance),
            count_text(u64::from(years), "year")
        ),
    }
}

/// Returns whether the version is an S3 delete marker.
pub fn is_delete_marker(version: &CommittedVersion) -> bool {
    version.commit.media_type == DELETE_MARKER
}

/// Returns whether the version is a part of an incomplete multipart upload, and therefore not a
/// user-visible object.
pub fn is_upload_part(version: &CommittedVersion) -> bool {
    version
        .commit
        .key
        .object_name()
        .is_some_and(|name| name.as_str().starts_with(RESERVED_PREFIX))
}

/// Describes the retention and legal hold of a version. The result is empty if it has neither.
pub fn version_lock_text(settings: &v1::VersionSettings) -> String {
    let retained = settings.retention.map(|retention| {
        format!(
            "{} until {}",
            lock_mode(retention.compliance),
            time_text(retention.until_millis)
        )
    });
    let legal_hold = settings.legal_hold().then(|| "legal hold".to_owned());
    Vec::from_iter(retained.into_iter().chain(legal_hold)).join(", ")
}

/// Returns the JSON for the Object Lock retention of a version.
pub(crate) fn retention(retention: &v1::RetainUntil) -> Value {
    json!({"mode": lock_mode(retention.compliance), "until": time_text(retention.until_millis)})
}

/// Returns the JSON for an access key and its grants, including whether `policy` blocks its
/// subject.
pub fn access_key(key: &v1::AccessKey, policy: &v1::Policy) -> Value {
    let blocked = [access_key_subject(key), format!("{S3}/*")]
        .iter()
        .any(|subject| policy.blocked.contains(subject));
    json!({"name": key.name, "access_key_id": key.id, "tenant": key.tenant, "grants": key.grants, "blocked": blocked})
}
