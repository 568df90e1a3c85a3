//! Buckets, the locks of their versions, and key pairs, as people are told of them.
//!
//! **Invariants.** No secret is told, not even encrypted.

use std::collections::BTreeMap;

use pacsvault_model::{
    catalog::{CommittedVersion, buckets::RESERVED, query::CollectionRow},
    documents::DELETE_MARKER,
    policy::key_pair::{S3, subject_of},
    wire::v1,
};
use serde_json::{Value, json};

use crate::text::{counted, time_text};

/// Each bucket with its settings, and with its sums if it is among `sums`.
pub fn buckets(records: &[v1::BucketRecord], sums: &[CollectionRow]) -> Vec<Value> {
    let sums = BTreeMap::from_iter(sums.iter().map(|row| (row.collection.to_string(), (row.objects, row.size_bytes))));
    let one = |record: &v1::BucketRecord| {
        let (objects, size_bytes) = sums.get(&format!("@{}", record.name)).copied().unwrap_or_default();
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
    records.iter().map(one).collect()
}

fn mode(compliance: bool) -> &'static str {
    if compliance { "compliance" } else { "governance" }
}

fn lock_text(lock: &v1::ObjectLock) -> String {
    match (lock.years, lock.days) {
        (0, 0) => "enabled".to_owned(),
        (0, days) => format!("{}, {}", mode(lock.compliance), counted(u64::from(days), "day")),
        (years, _) => format!("{}, {}", mode(lock.compliance), counted(u64::from(years), "year")),
    }
}

/// Whether a version says that its object is deleted.
pub fn is_marker(sealed: &CommittedVersion) -> bool {
    sealed.commit.media_type == DELETE_MARKER
}

/// Whether it is a part of an upload that has not ended, and so no object of anybody yet.
pub fn is_part(sealed: &CommittedVersion) -> bool {
    sealed.commit.key.object().is_some_and(|name| name.as_str().starts_with(RESERVED))
}

/// What keeps a version, in words; empty when nothing was ever to.
pub fn terms_text(terms: &v1::VersionSettings) -> String {
    let retained = terms.retention.map(|it| format!("{} until {}", mode(it.compliance), time_text(it.until_millis)));
    let held = terms.legal_hold().then(|| "legal hold".to_owned());
    Vec::from_iter(retained.into_iter().chain(held)).join(", ")
}

/// The retention of a version.
pub(crate) fn retention(retention: &v1::RetainUntil) -> Value {
    json!({"mode": mode(retention.compliance), "until": time_text(retention.until_millis)})
}

/// A key pair and its roles. It is told as revoked while `policy` shuts its subject out.
pub fn key_pair(pair: &v1::AccessKey, policy: &v1::Policy) -> Value {
    let blocked = [subject_of(pair), format!("{S3}/*")].iter().any(|subject| policy.blocked.contains(subject));
    json!({"name": pair.name, "access_key_id": pair.id, "tenant": pair.tenant, "grants": pair.grants, "blocked": blocked})
}
