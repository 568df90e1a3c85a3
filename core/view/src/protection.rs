//! Formats the data protection status: backups, restore tests, offline media, the trash, the cold
//! tier and share links.

use pacsvault_model::{
    catalog::reports::{self, JobKind, JobState},
    ids::WallMillis,
    text::size_text,
    wire::v1,
};
use serde_json::{Value, json};

use crate::text::{ago, labeled, seconds_text, time_text};

/// The maximum number of tenants whose trash is listed in text output. The status response lists
/// the tenants with the fullest trash first.
const TRASH_TENANTS_MAX: usize = 3;

fn optional_time(millis: u64) -> Option<String> {
    (millis > 0).then(|| time_text(millis))
}

/// Returns the complete protection status as JSON.
pub fn json(status: &v1::GetProtectionStatusResponse) -> Value {
    let media = status.media.unwrap_or_default();
    let tier = status.tier.unwrap_or_default();
    let stored_bytes = tier.bytes.unwrap_or_default().stored_bytes;
    let trash_json = |trash: &v1::TrashStatus| {
        json!({
            "tenant": trash.tenant, "retention_s": trash.retention_s, "bytes": trash.bytes, "max_bytes": trash.max_bytes,
            "nearly_full": reports::is_trash_nearly_full(trash),
        })
    };
    json!({
        "backup_jobs": Vec::from_iter(status.reports.iter().map(|report| job_json(report, WallMillis(status.now_millis)))),
        "media": {"count": media.count, "failed": media.failed, "overdue": media.overdue, "next_due": optional_time(media.next_due_millis)},
        "trash": Vec::from_iter(status.trash.iter().map(trash_json)),
        "cold_tier": {
            "cold": tier.cold, "cooling": tier.cooling, "stored_bytes": stored_bytes,
        },
        "share_links": status.shares,
    })
}

/// Returns the status of one kind of job for one repository or medium as JSON.
pub fn job_json(record: &v1::JobReportRecord, now: WallMillis) -> Value {
    let last = record.last.clone().unwrap_or_default();
    let unsaved_s =
        reports::unsaved_change_age_ms(record, now).map(|age_ms| age_ms.div_ceil(1_000));
    json!({
        "kind": last.kind, "name": last.name, "state": JobState::from_record(record, now).as_str(), "last_run": optional_time(record.at_millis),
        "last_success": optional_time(record.good_millis), "due": optional_time(record.due_millis),
        "last_success_age_s": (record.good_millis > 0).then(|| now.0.saturating_sub(record.good_millis) / 1_000),
        "oldest_unsaved_change_age_s": unsaved_s,
        "oldest_unsaved_change": unsaved_s.map(|age_s| if age_s == 0 { "none".to_owned() } else { format!("{} ago", seconds_text(age_s)) }),
        "duration_ms": last.took_ms, "bytes": last.bytes, "objects": last.objects, "detail": last.detail, "reported_by": record.by,
    })
}

/// Returns the protection status as lines of text: the backup repositories, the trash, and the
/// offline media if there are any.
pub fn text_lines(status: &v1::GetProtectionStatusResponse) -> Vec<String> {
    let runs = || {
        status
            .reports
            .iter()
            .filter_map(|record| Some((record, record.last.as_ref()?)))
    };
    let age = |kind: JobKind, name: &str| {
        let record = runs()
            .find(|(_, last)| last.kind == kind.as_str() && last.name == name)
            .map(|(record, _)| record);
        let last_success = record
            .map(|record| record.good_millis)
            .filter(|millis| *millis > 0);
        let last_success = last_success.map_or_else(
            || "never".to_owned(),
            |millis| ago(millis, status.now_millis),
        );
        match record.map(|record| JobState::from_record(record, WallMillis(status.now_millis))) {
            Some(state @ (JobState::Failed | JobState::Overdue)) => {
                format!("{last_success} ({})", state.as_str().to_uppercase())
            }
            Some(JobState::Good | JobState::Pending) | None => last_success,
        }
    };
    let line = |name: &String| {
        let [backup_age, verification_age, restore_test_age] =
            JobKind::REPOSITORY_KINDS.map(|kind| age(kind, name));
        format!(
            "{name} (last backup: {backup_age}; last verification: {verification_age}; last \
             restore test: {restore_test_age})"
        )
    };
    let names = std::collections::BTreeSet::from_iter(runs().map(|(_, last)| &last.name));
    let mut repositories: Vec<String> = names.into_iter().map(line).collect();
    if repositories.is_empty() {
        repositories.push("no backup has been reported; see `pacsvault backup --help`".to_owned());
    }
    let media = status.media.filter(|media| media.count > 0).map(
        |v1::MediaTotals {
             count,
             failed,
             overdue,
             ..
         }| {
            format!("{count} in the inventory, {overdue} due for verification, {failed} failed")
        },
    );
    let mut lines = labeled("repository", repositories);
    lines.extend(labeled("trash", trash_lines(&status.trash)));
    lines.extend(labeled("media", media));
    lines
}

fn trash_lines(tenants: &[v1::TrashStatus]) -> Vec<String> {
    let describe = |trash: &v1::TrashStatus| {
        let limit = if trash.max_bytes == 0 {
            String::new()
        } else {
            format!(" of {}", size_text(trash.max_bytes))
        };
        let used = size_text(trash.bytes);
        format!(
            "tenant {}: deleted data is kept for {}, {used}{limit} used",
            trash.tenant,
            seconds_text(trash.retention_s)
        )
    };
    let mut lines: Vec<String> = tenants
        .iter()
        .take(TRASH_TENANTS_MAX)
        .map(describe)
        .collect();
    lines.extend(
        (tenants.len() > TRASH_TENANTS_MAX)
            .then(|| format!("and {} more", tenants.len() - TRASH_TENANTS_MAX)),
    );
    lines
}
