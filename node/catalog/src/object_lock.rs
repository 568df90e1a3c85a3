//! S3 Object Lock: the retention period and legal hold of a single version in a bucket.
//!
//! **Invariants.**
//! - `check_unlocked` is called before a version is deleted, for every caller and protocol. A version in the trash
//!   cannot be locked.
//! - While a retention period is active, it cannot be shortened and its mode cannot change. Only governance mode allows
//!   an override.
//! - Dates are compared with the [retention clock](crate::retention), so a lock may expire late but never early.
//!
//! SPEC: Amazon S3 User Guide, "Locking objects with Object Lock".

use pacsvault_model::{
    catalog::{CommitRecord, Error, Rejection, View, trash::VERSIONS_AT_ONCE},
    documents::{DELETE_MARKER, is_disposable},
    ids::{Date, ObjectKey, VersionNumber, WallMillis},
    wire::{fixed, v1},
};

use crate::{
    audit::Event,
    context::{At, Stop, not_allowed},
    overlay::Overlay,
    state::state,
    tables::{Table, within},
    txn::Txn,
};

/// Longest tags of a version, encrypted: ten of 384 characters, each of up to four bytes.
pub const TAGS_BYTES_MAX: usize = 16 << 10;
/// Longest retention by default: that of S3.
const YEARS_MAX: u32 = 100;
const DAY_MILLIS: u64 = 86_400_000;

pub(crate) fn mode(is_compliance: bool) -> &'static str {
    if is_compliance { "compliance" } else { "governance" }
}

/// For how many days new versions are retained. Years count all leap days that they may have.
fn days(lock: &v1::ObjectLock) -> u64 {
    u64::from(lock.days) + u64::from(lock.years) * 365 + u64::from(lock.years.div_ceil(4))
}

pub(crate) fn default_in_words(lock: &v1::ObjectLock) -> String {
    match days(lock) {
        0 => "Object Lock with no default retention".to_owned(),
        days => format!("Object Lock with a default retention of {days} days in {} mode", mode(lock.compliance)),
    }
}

pub(crate) fn set(bucket: &mut v1::BucketRecord, wanted: v1::ObjectLock) -> Result<(), Rejection> {
    if bucket.versioning() != v1::Versioning::Enabled {
        return Err(Rejection::Unmet("Object Lock requires versioning to be enabled on the bucket".to_owned()));
    }
    if days(&wanted) > days(&v1::ObjectLock { years: YEARS_MAX, ..v1::ObjectLock::default() }) {
        return Err(not_allowed(format!("the default retention period cannot exceed {YEARS_MAX} years")));
    }
    bucket.lock = Some(wanted);
    Ok(())
}

/// Refuses terms that a version in this bucket cannot have.
pub(crate) fn check_fits(bucket: &v1::BucketRecord, terms: &v1::VersionSettings) -> Result<(), Rejection> {
    if bucket.lock.is_none() && (terms.retention.is_some() || terms.legal_hold.is_some()) {
        return Err(not_allowed(format!("Object Lock is not enabled on bucket {}", bucket.name)));
    }
    if terms.tags.len() > TAGS_BYTES_MAX {
        return Err(not_allowed(format!("tags cannot exceed {TAGS_BYTES_MAX} bytes in total")));
    }
    Ok(())
}

/// The terms of a new version: what was asked for, else the default of its bucket. Markers and what is disposable get no lock.
pub(crate) fn first_terms(
    bucket: &v1::BucketRecord,
    at: At<'_>,
    seal: &CommitRecord,
    asked: v1::VersionSettings,
) -> Result<v1::VersionSettings, Rejection> {
    check_fits(bucket, &asked)?;
    if seal.media_type == DELETE_MARKER || is_disposable(&seal.media_type) {
        return Ok(v1::VersionSettings { is_null: asked.is_null, ..v1::VersionSettings::default() });
    }
    let default = bucket.lock.filter(|lock| days(lock) > 0).map(|lock| v1::RetainUntil {
        until_millis: at.time.0.saturating_add(days(&lock) * DAY_MILLIS),
        compliance: lock.compliance,
    });
    Ok(v1::VersionSettings { retention: asked.retention.or(default), ..asked })
}

/// The retention of `terms`, while it lasts.
pub(crate) fn lasting(view: &dyn View, terms: &v1::VersionSettings) -> Result<Option<v1::RetainUntil>, Error> {
    let Some(retention) = terms.retention else { return Ok(None) };
    Ok((state(view)?.clock_millis < retention.until_millis).then_some(retention))
}

pub(crate) fn retained(key: &ObjectKey, version: u32, retention: v1::RetainUntil) -> Stop {
    let (until, mode) = (Date(WallMillis(retention.until_millis)), mode(retention.compliance));
    Rejection::Retained(format!("version {version} of {key} is protected by Object Lock in {mode} mode until {until}"))
        .into()
}

/// Refuses while a lock keeps this version.
pub(crate) fn check_unlocked(
    view: &dyn View,
    at: At<'_>,
    key: &ObjectKey,
    record: &v1::StoredVersion,
) -> Result<(), Stop> {
    let Some(terms) = &record.settings else { return Ok(()) };
    if terms.legal_hold() {
        return Err(Rejection::Held(format!("version {} of {key} is under a legal hold", record.version)).into());
    }
    match lasting(view, terms)? {
        Some(retention) if retention.compliance || !at.bypasses_governance => {
            Err(retained(key, record.version, retention))
        }
        _ => Ok(()),
    }
}

/// Has the retention clock moved when these terms end. Those of one second share a row.
pub(crate) fn note_expiry(overlay: &mut Overlay<'_>, terms: &v1::VersionSettings) {
    if let Some(retention) = terms.retention {
        overlay.put(Table::Expiry.key(&[&retention.until_millis.div_ceil(1_000).to_be_bytes()]), Vec::new());
    }
}

fn expiry(row: &[u8]) -> Result<WallMillis, Error> {
    Ok(WallMillis(u64::from_be_bytes(fixed("expiry", &row[2..])?).saturating_mul(1_000)))
}

/// When the next retention ends that the retention clock has not passed.
pub fn next_expiry(view: &dyn View) -> Result<Option<WallMillis>, Error> {
    within(view, Table::Expiry.key(&[]), 1)?.first().map(|(row, _)| expiry(row)).transpose()
}

/// Forgets the ends that the retention clock has passed.
pub(crate) fn forget_expired(overlay: &mut Overlay<'_>) -> Result<(), Error> {
    let ahead = Table::Expiry.key(&[&(state(overlay)?.clock_millis / 1_000 + 1).to_be_bytes()]);
    for (row, _) in overlay.scan(&Table::Expiry.key(&[]), &ahead, VERSIONS_AT_ONCE)? {
        overlay.delete(row);
    }
    Ok(())
}

/// Records that a version is deleted whose retention lasts.
pub(crate) fn audit_bypass(txn: &mut Txn<'_, '_>, key: &ObjectKey, record: &v1::StoredVersion) -> Result<(), Error> {
    if record.settings.as_ref().map(|terms| lasting(txn.overlay, terms)).transpose()?.flatten().is_some() {
        txn.record(Event::of_version("bypass-governance", key, VersionNumber(record.version)));
    }
    Ok(())
}
