//! The latest report of each backup, verification, restore test and offline medium, and the date on
//! which the next one is due.
//!
//! # Invariants
//!
//! - Only a successful report updates the time of the last success and the next due date.
//! - A report is stored under the name of its repository or medium. A backup certificate cannot
//!   retire (remove) a name, set a due date beyond [`JobKind::interval_ms_max`], or create more
//!   than [`REPORTS_PER_HOUR_MAX`] audit records per hour. The number of names is limited for all
//!   callers, and a backup certificate cannot add a name once three quarters of that limit is
//!   reached.
//! - A backup certificate cannot change the fingerprint of a medium or clear a failure that an
//!   operator reported. While an operator's failure report is the latest one for a name, reports
//!   from backup certificates for that name are written only to the audit log.

use std::cmp::Reverse;

use pacsvault_model::{
    catalog::{
        Error, Rejection, View,
        reports::{JobKind, JobState, Report, is_trash_nearly_full},
    },
    ids::WallMillis,
    layout::Layout,
    origin::Principal,
    policy::{BACKUP, Policy, subject_kind},
    wire::{decode_framed, encode_framed, parse_fixed, v1},
};

use crate::{
    access,
    audit::AuditEvent,
    context::{CommandContext, CommandError},
    objects::tenants,
    overlay::Overlay,
    shares,
    tables::{Table, read_message, scan_messages, scan_prefix},
    tiering,
    trash::{self, TrashUsage, tenant_usage},
    txn::Txn,
};

const DAY_MILLIS: u64 = 86_400_000;
/// The most reports that all backup certificates together can submit per hour. It bounds their
/// audit records to about 7 MB per day.
pub const REPORTS_PER_HOUR_MAX: u64 = 1_000;
pub(crate) const HOUR_MILLIS: u64 = 3_600_000;
/// The time from the first backup of a repository until its first restore test is due. It allows
/// for a monthly schedule.
const FIRST_RESTORE_TEST_MILLIS: u64 = 35 * DAY_MILLIS;
/// The most tenants whose trash status is reported. It is bounded because tenant names become
/// metric labels.
const TRASH_TENANTS_MAX: usize = 100;

/// Returns the key of the report for `name`. The key for the empty name is a prefix of all keys of
/// this kind.
fn report_key(kind: JobKind, name: &str) -> Vec<u8> {
    Table::Report.key(&[kind.as_str().as_bytes(), &[0], name.as_bytes()])
}

/// Returns the records of these kinds, ordered by name within each kind.
pub fn records(view: &dyn View, kinds: &[JobKind]) -> Result<Vec<v1::JobReportRecord>, Error> {
    let mut reports = Vec::new();
    for kind in kinds {
        reports.extend(scan_messages::<v1::JobReportRecord>(
            view,
            report_key(*kind, ""),
            usize::MAX,
        )?);
    }
    Ok(reports)
}

/// Returns the records of all backup repositories. A repository that has had no restore test gets a
/// placeholder record with the date on which the first one is due.
pub fn repository_reports(view: &dyn View) -> Result<Vec<v1::JobReportRecord>, Error> {
    let mut reports = records(view, &JobKind::REPOSITORY_KINDS)?;
    for backup in records(view, &[JobKind::Backup])? {
        let name = backup.last.unwrap_or_default().name;
        if view
            .get(&report_key(JobKind::RestoreTest, &name))?
            .is_none()
        {
            reports.push(v1::JobReportRecord {
                last: Some(v1::JobReport {
                    kind: JobKind::RestoreTest.as_str().to_owned(),
                    name,
                    ..v1::JobReport::default()
                }),
                due_millis: backup
                    .first_millis
                    .saturating_add(FIRST_RESTORE_TEST_MILLIS),
                ..v1::JobReportRecord::default()
            });
        }
    }
    Ok(reports)
}

/// Returns a summary of backups, offline media, the trash, the cold tier and share links.
pub fn protection_status(
    view: &dyn View,
    layout: &Layout,
    now: WallMillis,
) -> Result<v1::GetProtectionStatusResponse, Error> {
    let to_status = |usage: trash::TrashUsage| v1::TrashStatus {
        tenant: usage.tenant.to_string(),
        retention_s: usage.retention_s,
        bytes: usage.bytes,
        max_bytes: usage.bytes_max,
    };
    let mut trash_statuses = Vec::from_iter(
        trash_usage(view, layout, &access::policy(view)?)?
            .into_iter()
            .map(to_status),
    );
    trash_statuses.sort_by_key(|status| Reverse((is_trash_nearly_full(status), status.bytes)));
    trash_statuses.truncate(TRASH_TENANTS_MAX);
    let tier = Some(tiering::totals(view, None)?);
    let shares = shares::count_active(view, now)? as u64;
    Ok(v1::GetProtectionStatusResponse {
        now_millis: now.0,
        reports: repository_reports(view)?,
        media: Some(media_totals(view, now)?),
        trash: trash_statuses,
        tier,
        shares,
    })
}

/// Returns the totals of the media inventory.
fn media_totals(view: &dyn View, now: WallMillis) -> Result<v1::MediaTotals, Error> {
    let reports = records(view, &[JobKind::Medium])?;
    let in_state = |state| {
        reports
            .iter()
            .filter(move |record| JobState::from_record(record, now) == state)
    };
    Ok(v1::MediaTotals {
        count: reports.len() as u64,
        failed: in_state(JobState::Failed).count() as u64,
        overdue: in_state(JobState::Overdue).count() as u64,
        next_due_millis: in_state(JobState::Good)
            .map(|record| record.due_millis)
            .filter(|due| *due > 0)
            .min()
            .unwrap_or(0),
    })
}

/// Returns the time at which the next successful report is due, or 0 if there is no due date. If
/// `report` has no due date, as after a manual run, the previous interval is kept, unless it is an
/// operator's report about a medium. A report from a backup certificate always gets a due date, at
/// most `JobKind::interval_ms_max` from now.
fn next_due(report: &Report, existing: &v1::JobReportRecord, context: CommandContext<'_>) -> u64 {
    let keeps_interval =
        existing.due_millis > 0 && (report.kind() != JobKind::Medium || is_backup_job(context));
    let due = match report.message().due_millis {
        0 if keeps_interval => context
            .time
            .0
            .saturating_add(existing.due_millis.saturating_sub(existing.good_millis)),
        due => due,
    };
    let latest_allowed = context
        .time
        .0
        .saturating_add(report.kind().interval_ms_max());
    if is_backup_job(context) && !(1..latest_allowed).contains(&due) {
        latest_allowed
    } else {
        due
    }
}

fn is_backup_job(context: CommandContext<'_>) -> bool {
    matches!(context.origin.principal, Principal::Backup(_))
}

/// Returns whether the last report is a failure that came from a caller other than a backup job.
fn is_operator_failure(record: &v1::JobReportRecord) -> bool {
    record.last.as_ref().is_some_and(|last| !last.ok) && subject_kind(&record.by) != BACKUP
}

/// Rejects a report that changes the fingerprint of a known medium. The fingerprint is the first
/// word of the report's detail.
fn check_same_medium(
    report: &Report,
    existing: Option<&v1::JobReportRecord>,
) -> Result<(), Rejection> {
    let last = existing
        .and_then(|record| record.last.as_ref())
        .filter(|_| report.kind() == JobKind::Medium);
    if last.is_some_and(|last| {
        last.detail.split(' ').next() != report.message().detail.split(' ').next()
    }) {
        let name = &report.message().name;
        return Err(Rejection::NotAllowed(format!(
            "a different medium named {name} is already in the media inventory; an operator must \
             retire it first"
        )));
    }
    Ok(())
}

/// Counts a report from a backup certificate against the hourly limit, and rejects the report if
/// the limit has already been reached.
fn apply_rate_limit(overlay: &mut Overlay<'_>, now: WallMillis) -> Result<(), CommandError> {
    let key = Table::Report.key(&[]);
    let hour = now.0 / HOUR_MILLIS;
    let count = read_message::<v1::DeletionRateRecord>(overlay, &key)?
        .filter(|rate| rate.hour == hour)
        .map_or(0, |rate| rate.count)
        + 1;
    if count > REPORTS_PER_HOUR_MAX {
        let message = format!(
            "backup jobs have reached the limit of {REPORTS_PER_HOUR_MAX} reports per hour; retry \
             in the next hour"
        );
        return Err(Rejection::NotAllowed(message).into());
    }
    overlay.put(
        key,
        encode_framed(&v1::DeletionRateRecord {
            hour,
            count,
            ..v1::DeletionRateRecord::default()
        }),
    );
    Ok(())
}

/// Imports a record during a disaster recovery. Returns `false` if the name already exists or the
/// limit on names is reached.
pub(crate) fn import(
    overlay: &mut Overlay<'_>,
    report: &Report,
    record: &v1::JobReportRecord,
) -> Result<bool, Error> {
    let key = report_key(report.kind(), &report.message().name);
    let names_max = report.kind().names_max();
    let is_new = overlay.get(&key)?.is_none()
        && scan_prefix(overlay, report_key(report.kind(), ""), names_max)?.len() < names_max;
    if is_new {
        overlay.put(key, encode_framed(record));
    }
    Ok(is_new)
}

/// Records a change that no backup has saved yet.
pub(crate) fn on_change(overlay: &mut Overlay<'_>, now: WallMillis) -> Result<(), Error> {
    overlay.put(Table::LastChange.key(&[]), now.0.to_be_bytes().to_vec());
    for (key, value) in scan_prefix(overlay, report_key(JobKind::Backup, ""), usize::MAX)? {
        let mut record: v1::JobReportRecord = decode_framed("job report", &value)?;
        if record.good_millis > 0 && record.unsaved_since_millis == 0 {
            record.unsaved_since_millis = now.0;
            overlay.put(key, encode_framed(&record));
        }
    }
    Ok(())
}

/// Returns [`v1::JobReportRecord::unsaved_since_millis`] after a backup that began at `started_millis`.
fn unsaved_since(view: &dyn View, started_millis: u64) -> Result<u64, Error> {
    if let Some(recovery) = crate::state::recovery(view)?.filter(|recovery| recovery.changed > 0) {
        return Ok(recovery.changed_since_millis.min(started_millis));
    }
    let last_change = view.get(&Table::LastChange.key(&[]))?;
    let last_change = last_change.map_or(Ok([0; 8]), |bytes| parse_fixed("time", &bytes))?;
    let has_changed = u64::from_be_bytes(last_change) >= started_millis;
    Ok(if has_changed { started_millis } else { 0 })
}

/// Stores a job report, or removes the record of a name that an operator retires.
pub(crate) fn apply(txn: &mut Txn<'_, '_>, report: &Report) -> Result<(), CommandError> {
    let v1::JobReport {
        name,
        ok,
        objects,
        bytes,
        took_ms,
        ..
    } = report.message();
    let kind = report.kind().as_str();
    let key = report_key(report.kind(), name);
    let now = txn.context.time;
    let existing: Option<v1::JobReportRecord> = read_message(txn.overlay, &key)?;
    if report.message().retired {
        if is_backup_job(txn.context) {
            return Err(Rejection::NotAllowed(
                "only an operator can retire a backup repository or medium".to_owned(),
            )
            .into());
        }
        existing.ok_or_else(|| Rejection::NotFound(format!("{kind} report for {name}")))?;
        txn.overlay.delete(key);
        txn.record(AuditEvent::new("retire", None, format!("{kind} {name}")));
        return Ok(());
    }
    let names_max = if is_backup_job(txn.context) {
        report.kind().names_max() / 4 * 3
    } else {
        report.kind().names_max()
    };
    if existing.is_none()
        && scan_prefix(txn.overlay, report_key(report.kind(), ""), names_max)?.len() == names_max
    {
        let message = format!(
            "the limit of {names_max} names for {kind} reports has been reached; an operator must \
             retire one first"
        );
        return Err(Rejection::NotAllowed(message).into());
    }
    if is_backup_job(txn.context) {
        check_same_medium(report, existing.as_ref())?;
        apply_rate_limit(txn.overlay, now)?;
    }
    let mut record = existing.unwrap_or(v1::JobReportRecord {
        first_millis: now.0,
        ..v1::JobReportRecord::default()
    });
    if !(is_backup_job(txn.context) && is_operator_failure(&record)) {
        if *ok {
            record.due_millis = next_due(report, &record, txn.context);
            record.good_millis = now.0;
            if report.kind() == JobKind::Backup {
                let started_millis = now.0.saturating_sub(*took_ms).max(1);
                record.unsaved_since_millis = unsaved_since(txn.overlay, started_millis)?;
            }
        }
        record.last = Some(report.message().clone());
        record.at_millis = now.0;
        record.by = txn.context.origin.authenticated_subject();
        txn.overlay.put(key, encode_framed(&record));
    }
    let outcome = if *ok { "succeeded" } else { "failed" };
    let detail = format!("{kind} {name} {outcome}: {objects} objects, {bytes} bytes, {took_ms} ms");
    txn.record(AuditEvent::new("report", None, detail));
    Ok(())
}

/// Returns the trash usage of each tenant that has ever stored an object.
pub fn trash_usage(
    view: &dyn View,
    layout: &Layout,
    policy: &Policy,
) -> Result<Vec<TrashUsage>, Error> {
    tenants(view)?
        .into_iter()
        .map(|tenant| tenant_usage(view, layout, policy, tenant))
        .collect()
}
