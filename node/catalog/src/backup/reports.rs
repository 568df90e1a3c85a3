//! The latest report of each backup, verification, restore test and offline medium, and the date on which the next one
//! is due.
//!
//! **Invariants.**
//! - Only a successful report updates the time of the last success and the next due date.
//! - A backup certificate cannot retire a name, set a due date beyond [`Kind::interval_ms_max`], or create more than
//!   [`REPORTS_PER_HOUR_MAX`] audit records per hour. The number of names is limited for all callers, and a backup
//!   certificate cannot use the last quarter of them.
//! - A backup certificate cannot change the fingerprint of a medium or clear a failure that an operator reported. In
//!   the latter case, its reports are written only to the audit log.

use std::cmp::Reverse;

use pacsvault_model::{
    catalog::{
        Error, Rejection, View,
        reports::{Kind, Report, State, is_filling},
    },
    ids::WallMillis,
    layout::Layout,
    origin::Principal,
    policy::{BACKUP, Policy, kind_of},
    wire::{frame, v1},
};

use crate::{
    access,
    audit::Event,
    context::{At, Stop},
    objects::tenants,
    overlay::Overlay,
    shares,
    tables::{Table, read, values, within},
    tiering,
    trash::{self, Space, space_of},
    txn::Txn,
};

const DAY_MILLIS: u64 = 86_400_000;
/// Of all backups' certificates together: some 7 MB of audit log a day at worst.
pub const REPORTS_PER_HOUR_MAX: u64 = 1_000;
pub(crate) const HOUR_MILLIS: u64 = 3_600_000;
/// So long after the first backup of a repository its first drill is due: a month's schedule has come round.
const FIRST_DRILL_MILLIS: u64 = 35 * DAY_MILLIS;
/// Tenants whose window is told: they are labels of metrics.
const WINDOWS_MAX: usize = 100;

/// Returns the key of the report for `name`. The key for the empty name is a prefix of all keys of this kind.
fn row(kind: Kind, name: &str) -> Vec<u8> {
    Table::Report.key(&[kind.as_str().as_bytes(), &[0], name.as_bytes()])
}

/// The records of these kinds, each kind by name.
pub fn records(view: &dyn View, kinds: &[Kind]) -> Result<Vec<v1::JobReportRecord>, Error> {
    let mut all = Vec::new();
    for kind in kinds {
        all.extend(values::<v1::JobReportRecord>(view, row(*kind, ""), usize::MAX)?);
    }
    Ok(all)
}

/// The records of repositories. One that has had no drill gets a record that says when the first is due.
pub fn runs(view: &dyn View) -> Result<Vec<v1::JobReportRecord>, Error> {
    let mut all = records(view, &Kind::OF_REPOSITORIES)?;
    for backup in records(view, &[Kind::Backup])? {
        let name = backup.last.unwrap_or_default().name;
        if view.get(&row(Kind::RestoreTest, &name))?.is_none() {
            all.push(v1::JobReportRecord {
                last: Some(v1::JobReport {
                    kind: Kind::RestoreTest.as_str().to_owned(),
                    name,
                    ..v1::JobReport::default()
                }),
                due_millis: backup.first_millis.saturating_add(FIRST_DRILL_MILLIS),
                ..v1::JobReportRecord::default()
            });
        }
    }
    Ok(all)
}

/// Repositories, media and the windows of the trash at a glance.
pub fn protection(view: &dyn View, layout: &Layout, now: WallMillis) -> Result<v1::GetProtectionStatusResponse, Error> {
    let window = |trash::Space { tenant, window_s, bytes, bytes_max }| v1::TrashStatus {
        tenant: tenant.to_string(),
        retention_s: window_s,
        bytes,
        max_bytes: bytes_max,
    };
    let mut windows = Vec::from_iter(space(view, layout, &access::policy(view)?)?.into_iter().map(window));
    windows.sort_by_key(|window| Reverse((is_filling(window), window.bytes)));
    windows.truncate(WINDOWS_MAX);
    let (tier, shares) = (Some(tiering::sums(view, None)?), shares::count(view, now)? as u64);
    Ok(v1::GetProtectionStatusResponse {
        now_millis: now.0,
        reports: runs(view)?,
        media: Some(media(view, now)?),
        trash: windows,
        tier,
        shares,
    })
}

/// The register of media, summed up.
fn media(view: &dyn View, now: WallMillis) -> Result<v1::MediaTotals, Error> {
    let all = records(view, &[Kind::Medium])?;
    let those = |state| all.iter().filter(move |record| State::of(record, now) == state);
    Ok(v1::MediaTotals {
        count: all.len() as u64,
        failed: those(State::Failed).count() as u64,
        overdue: those(State::Overdue).count() as u64,
        next_due_millis: those(State::Good).map(|record| record.due_millis).filter(|due| *due > 0).min().unwrap_or(0),
    })
}

/// When the next good report is due after this good one. A run by hand does not end a schedule.
fn next_due(report: &Report, known: &v1::JobReportRecord, at: At<'_>) -> u64 {
    let is_kept = known.due_millis > 0 && (report.kind() != Kind::Medium || is_job(at));
    let due = match report.message().due_millis {
        0 if is_kept => at.time.0.saturating_add(known.due_millis.saturating_sub(known.good_millis)),
        due => due,
    };
    let latest = at.time.0.saturating_add(report.kind().interval_ms_max());
    if is_job(at) && !(1..latest).contains(&due) { latest } else { due }
}

fn is_job(at: At<'_>) -> bool {
    matches!(at.origin.principal, Principal::Backup(_))
}

/// Whether it is a failure that somebody other than a job has found.
fn is_failure_of_others(record: &v1::JobReportRecord) -> bool {
    record.last.as_ref().is_some_and(|last| !last.ok) && kind_of(&record.by) != BACKUP
}

/// Refuses a job's report that gives a known medium another fingerprint: the first word of its detail.
fn check_same_medium(report: &Report, known: Option<&v1::JobReportRecord>) -> Result<(), Rejection> {
    let last = known.and_then(|record| record.last.as_ref()).filter(|_| report.kind() == Kind::Medium);
    if last.is_some_and(|last| last.detail.split(' ').next() != report.message().detail.split(' ').next()) {
        let name = &report.message().name;
        return Err(Rejection::NotAllowed(format!(
            "a different medium named {name} is already in the media inventory; an operator must retire it first"
        )));
    }
    Ok(())
}

/// Counts a report of a backup's certificate, or refuses it.
fn count(overlay: &mut Overlay<'_>, now: WallMillis) -> Result<(), Stop> {
    let (key, hour) = (Table::Report.key(&[]), now.0 / HOUR_MILLIS);
    let count = read::<v1::BurstRecord>(overlay, &key)?.filter(|it| it.hour == hour).map_or(0, |it| it.count) + 1;
    if count > REPORTS_PER_HOUR_MAX {
        let text = format!(
            "backup jobs have reached the limit of {REPORTS_PER_HOUR_MAX} reports per hour; retry in the next hour"
        );
        return Err(Rejection::NotAllowed(text).into());
    }
    overlay.put(key, frame(&v1::BurstRecord { hour, count, ..v1::BurstRecord::default() }));
    Ok(())
}

/// Takes over a record of a backup. False when its name is known, or too many are.
pub(crate) fn adopt(overlay: &mut Overlay<'_>, last: &Report, record: &v1::JobReportRecord) -> Result<bool, Error> {
    let (key, names_max) = (row(last.kind(), &last.message().name), last.kind().names_max());
    let is_new = overlay.get(&key)?.is_none() && within(overlay, row(last.kind(), ""), names_max)?.len() < names_max;
    if is_new {
        overlay.put(key, frame(record));
    }
    Ok(is_new)
}

pub(crate) fn apply(txn: &mut Txn<'_, '_>, report: &Report) -> Result<(), Stop> {
    let v1::JobReport { name, ok, objects, bytes, took_ms, .. } = report.message();
    let kind = report.kind().as_str();
    let (key, now) = (row(report.kind(), name), txn.at.time);
    let known: Option<v1::JobReportRecord> = read(txn.overlay, &key)?;
    if report.message().retired {
        if is_job(txn.at) {
            return Err(
                Rejection::NotAllowed("only an operator can retire a backup repository or medium".to_owned()).into()
            );
        }
        known.ok_or_else(|| Rejection::NotFound(format!("{kind} report for {name}")))?;
        txn.overlay.delete(key);
        txn.record(Event::new("retire", None, format!("{kind} {name}")));
        return Ok(());
    }
    let names_max = if is_job(txn.at) { report.kind().names_max() / 4 * 3 } else { report.kind().names_max() };
    if known.is_none() && within(txn.overlay, row(report.kind(), ""), names_max)?.len() == names_max {
        let text = format!(
            "the limit of {names_max} names for {kind} reports has been reached; an operator must retire one first"
        );
        return Err(Rejection::NotAllowed(text).into());
    }
    if is_job(txn.at) {
        check_same_medium(report, known.as_ref())?;
        count(txn.overlay, now)?;
    }
    let mut record = known.unwrap_or(v1::JobReportRecord { first_millis: now.0, ..v1::JobReportRecord::default() });
    if !(is_job(txn.at) && is_failure_of_others(&record)) {
        if *ok {
            (record.due_millis, record.good_millis) = (next_due(report, &record, txn.at), now.0);
        }
        (record.last, record.at_millis, record.by) = (Some(report.message().clone()), now.0, txn.at.origin.proven());
        txn.overlay.put(key, frame(&record));
    }
    let outcome = if *ok { "succeeded" } else { "failed" };
    let detail = format!("{kind} {name} {outcome}: {objects} objects, {bytes} bytes, {took_ms} ms");
    txn.record(Event::new("report", None, detail));
    Ok(())
}

/// [`Space`] of each tenant that has ever stored.
pub fn space(view: &dyn View, layout: &Layout, policy: &Policy) -> Result<Vec<Space>, Error> {
    tenants(view)?.into_iter().map(|tenant| space_of(view, layout, policy, tenant)).collect()
}
