//! S3 Object Lock: the retention period and legal hold of a single version in a bucket.
//!
//! # Invariants
//!
//! - `check_unlocked` is called before a version is deleted, for every caller and protocol. A
//!   version in the trash cannot be locked.
//! - While a retention period is active, it cannot be shortened and its mode cannot change. Only
//!   governance mode allows an override.
//! - Dates are compared with the [retention clock](crate::retention), which is never ahead of
//!   catalog time. A lock may therefore expire late, but never before catalog time reaches its
//!   date.
//!
//! SPEC: Amazon S3 User Guide, "Locking objects with Object Lock".

use pacsvault_model::{
    catalog::{CommitRecord, Error, Rejection, View, trash::VERSIONS_PER_COMMAND_MAX},
    documents::{DELETE_MARKER, is_disposable},
    ids::{Date, ObjectKey, VersionNumber, WallMillis},
    wire::v1,
};

use crate::{
    audit::AuditEvent,
    context::{CommandContext, CommandError, not_allowed},
    overlay::Overlay,
    queue::Queue,
    state::state,
    tables::Table,
    txn::Txn,
};

/// The maximum size of a version's encrypted tags. It allows ten tags of 384 characters, at up to
/// four bytes per character.
pub const TAGS_BYTES_MAX: usize = 16 << 10;
/// The longest default retention period, which is the same as in Amazon S3.
const RETENTION_YEARS_MAX: u32 = 100;
const DAY_MILLIS: u64 = 86_400_000;

pub(crate) fn mode_name(is_compliance: bool) -> &'static str {
    if is_compliance {
        "compliance"
    } else {
        "governance"
    }
}

/// Returns the default retention period in days. Years are converted with the maximum number of
/// leap days that they can contain, so the period is never too short.
fn retention_days(lock: &v1::ObjectLock) -> u64 {
    u64::from(lock.days) + u64::from(lock.years) * 365 + u64::from(lock.years.div_ceil(4))
}

pub(crate) fn describe_default(lock: &v1::ObjectLock) -> String {
    match retention_days(lock) {
        0 => "Object Lock with no default retention".to_owned(),
        days => format!(
            "Object Lock with a default retention of {days} days in {} mode",
            mode_name(lock.compliance)
        ),
    }
}

/// Enables Object Lock on a versioned bucket, or changes its default retention.
pub(crate) fn configure(
    bucket: &mut v1::BucketRecord,
    lock: v1::ObjectLock,
) -> Result<(), Rejection> {
    if bucket.versioning() != v1::Versioning::Enabled {
        return Err(Rejection::PreconditionFailed(
            "Object Lock requires versioning to be enabled on the bucket".to_owned(),
        ));
    }
    if retention_days(&lock)
        > retention_days(&v1::ObjectLock {
            years: RETENTION_YEARS_MAX,
            ..v1::ObjectLock::default()
        })
    {
        return Err(not_allowed(format!(
            "the default retention period cannot exceed {RETENTION_YEARS_MAX} years"
        )));
    }
    bucket.lock = Some(lock);
    Ok(())
}

/// Rejects version settings that need Object Lock if the bucket does not have it, and tags that are
/// too large.
pub(crate) fn check_settings(
    bucket: &v1::BucketRecord,
    settings: &v1::VersionSettings,
) -> Result<(), Rejection> {
    if bucket.lock.is_none() && (settings.retention.is_some() || settings.legal_hold.is_some()) {
        return Err(not_allowed(format!(
            "Object Lock is not enabled on bucket {}",
            bucket.name
        )));
    }
    if settings.tags.len() > TAGS_BYTES_MAX {
        return Err(not_allowed(format!(
            "tags cannot exceed {TAGS_BYTES_MAX} bytes in total"
        )));
    }
    Ok(())
}

/// Returns the settings of a new version: the requested ones, with the bucket's default retention
/// if none was requested. Delete markers and disposable objects are never locked.
pub(crate) fn initial_settings(
    bucket: &v1::BucketRecord,
    context: CommandContext<'_>,
    commit: &CommitRecord,
    requested: v1::VersionSettings,
) -> Result<v1::VersionSettings, Rejection> {
    check_settings(bucket, &requested)?;
    if commit.media_type == DELETE_MARKER || is_disposable(&commit.media_type) {
        return Ok(v1::VersionSettings {
            is_null: requested.is_null,
            ..v1::VersionSettings::default()
        });
    }
    let default_retention = bucket
        .lock
        .filter(|lock| retention_days(lock) > 0)
        .map(|lock| v1::RetainUntil {
            until_millis: context
                .time
                .0
                .saturating_add(retention_days(&lock) * DAY_MILLIS),
            compliance: lock.compliance,
        });
    Ok(v1::VersionSettings {
        retention: requested.retention.or(default_retention),
        ..requested
    })
}

/// Returns the retention in `settings` if it has not expired.
pub(crate) fn active_retention(
    view: &dyn View,
    settings: &v1::VersionSettings,
) -> Result<Option<v1::RetainUntil>, Error> {
    let Some(retention) = settings.retention else {
        return Ok(None);
    };
    Ok((state(view)?.clock_millis < retention.until_millis).then_some(retention))
}

pub(crate) fn retention_error(
    key: &ObjectKey,
    version: u32,
    retention: v1::RetainUntil,
) -> CommandError {
    let until = Date(WallMillis(retention.until_millis));
    let mode = mode_name(retention.compliance);
    Rejection::Retained(format!(
        "version {version} of {key} is protected by Object Lock in {mode} mode until {until}"
    ))
    .into()
}

/// Rejects the deletion of a version that has a legal hold or an active retention period. Only
/// retention in governance mode can be bypassed.
pub(crate) fn check_unlocked(
    view: &dyn View,
    context: CommandContext<'_>,
    key: &ObjectKey,
    record: &v1::StoredVersion,
) -> Result<(), CommandError> {
    let Some(settings) = &record.settings else {
        return Ok(());
    };
    if settings.legal_hold() {
        return Err(Rejection::LegalHold(format!(
            "version {} of {key} is under a legal hold",
            record.version
        ))
        .into());
    }
    match active_retention(view, settings)? {
        Some(retention) if retention.compliance || !context.bypasses_governance => {
            Err(retention_error(key, record.version, retention))
        }
        _ => Ok(()),
    }
}

/// Records when the retention in `settings` ends, so that the leader advances the retention clock
/// at that time. Periods that end in the same second share a row.
pub(crate) fn schedule_expiry(
    overlay: &mut Overlay<'_>,
    settings: &v1::VersionSettings,
) -> Result<(), Error> {
    let Some(retention) = settings.retention else {
        return Ok(());
    };
    let queue = Queue::of(Table::LockExpiry);
    let second = retention.until_millis.div_ceil(1_000);
    queue.put(overlay, queue.key(second, &[]), Vec::new())
}

/// Returns the earliest scheduled end of a retention period.
pub fn next_expiry(view: &dyn View) -> Result<Option<WallMillis>, Error> {
    let second = Queue::of(Table::LockExpiry).head(view)?;
    Ok(second.map(|second| WallMillis(second.saturating_mul(1_000))))
}

/// Removes scheduled expiries that the retention clock has passed.
pub(crate) fn remove_expired(overlay: &mut Overlay<'_>) -> Result<(), Error> {
    let queue = Queue::of(Table::LockExpiry);
    let second = state(overlay)?.clock_millis / 1_000;
    for (row, _) in queue.front(overlay, second, VERSIONS_PER_COMMAND_MAX)? {
        queue.delete(overlay, row)?;
    }
    Ok(())
}

/// Writes a `bypass-governance` audit record if the version being deleted has an active retention
/// period.
pub(crate) fn audit_bypass(
    txn: &mut Txn<'_, '_>,
    key: &ObjectKey,
    record: &v1::StoredVersion,
) -> Result<(), Error> {
    let Some(settings) = &record.settings else {
        return Ok(());
    };
    if active_retention(txn.overlay, settings)?.is_some() {
        txn.record(AuditEvent::for_version(
            "bypass-governance",
            key,
            VersionNumber(record.version),
        ));
    }
    Ok(())
}
