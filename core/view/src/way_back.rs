//! Backups, drills, media, the windows of the trash, the cold tier and shares, as JSON and in words.

use pacsvault_model::{
    catalog::reports::{self, Kind, State},
    ids::WallMillis,
    text::size_text,
    wire::v1,
};
use serde_json::{Value, json};

use crate::text::{ago, labeled, span_text, time_text};

/// Tenants that a line names; the fullest come first.
const WINDOWS_NAMED: usize = 3;

fn time(millis: u64) -> Option<String> {
    (millis > 0).then(|| time_text(millis))
}

/// All of it as JSON.
pub fn json(all: &v1::GetProtectionStatusResponse) -> Value {
    let (media, tier) = (all.media.unwrap_or_default(), all.tier.unwrap_or_default());
    let v1::TierBytes { hot_bytes, stored_bytes, .. } = tier.bytes.unwrap_or_default();
    let window = |it: &v1::TrashStatus| {
        json!({
            "tenant": it.tenant, "retention_s": it.retention_s, "bytes": it.bytes, "max_bytes": it.max_bytes,
            "nearly_full": reports::is_filling(it),
        })
    };
    json!({
        "backup_jobs": Vec::from_iter(all.reports.iter().map(|it| record(it, WallMillis(all.now_millis)))),
        "media": {"count": media.count, "failed": media.failed, "overdue": media.overdue, "next_due": time(media.next_due_millis)},
        "trash": Vec::from_iter(all.trash.iter().map(window)),
        "cold_tier": {
            "cold": tier.cold, "cooling": tier.cooling, "recalling": tier.recalling, "hot_bytes": hot_bytes, "stored_bytes": stored_bytes,
        },
        "share_links": all.shares,
    })
}

/// What is known of one kind and name, as JSON.
pub fn record(record: &v1::JobReportRecord, now: WallMillis) -> Value {
    let last = record.last.clone().unwrap_or_default();
    json!({
        "kind": last.kind, "name": last.name, "state": State::of(record, now).as_str(), "last_run": time(record.at_millis),
        "last_success": time(record.good_millis), "due": time(record.due_millis),
        "last_success_age_s": (record.good_millis > 0).then(|| now.0.saturating_sub(record.good_millis) / 1_000),
        "duration_ms": last.took_ms, "bytes": last.bytes, "objects": last.objects, "detail": last.detail, "reported_by": record.by,
    })
}

/// A line for each repository, one for the windows, and one for media if there are any.
pub fn words(all: &v1::GetProtectionStatusResponse) -> Vec<String> {
    let runs = || all.reports.iter().filter_map(|record| Some((record, record.last.as_ref()?)));
    let age = |kind: Kind, name: &str| {
        let record = runs().find(|(_, last)| last.kind == kind.as_str() && last.name == name).map(|(record, _)| record);
        let good = record.map(|it| it.good_millis).filter(|then| *then > 0);
        let good = good.map_or_else(|| "never".to_owned(), |then| ago(then, all.now_millis));
        match record.map(|it| State::of(it, WallMillis(all.now_millis))) {
            Some(state @ (State::Failed | State::Overdue)) => format!("{good} ({})", state.as_str().to_uppercase()),
            Some(State::Good | State::Awaited) | None => good,
        }
    };
    let line = |name: &String| {
        let [made, verified, drilled] = Kind::OF_REPOSITORIES.map(|kind| age(kind, name));
        format!("{name} (last backup: {made}; last verification: {verified}; last restore test: {drilled})")
    };
    let names = std::collections::BTreeSet::from_iter(runs().map(|(_, last)| &last.name));
    let mut repositories: Vec<String> = names.into_iter().map(line).collect();
    if repositories.is_empty() {
        repositories.push("no backup has been reported; see `pacsvault backup --help`".to_owned());
    }
    let media = all.media.filter(|media| media.count > 0).map(|v1::MediaTotals { count, failed, overdue, .. }| {
        format!("{count} in the inventory, {overdue} due for verification, {failed} failed")
    });
    let mut lines = labeled("repository", repositories);
    lines.extend(labeled("trash", windows_words(&all.trash)));
    lines.extend(labeled("media", media));
    lines
}

fn windows_words(windows: &[v1::TrashStatus]) -> Vec<String> {
    let one = |it: &v1::TrashStatus| {
        let bound = if it.max_bytes == 0 { String::new() } else { format!(" of {}", size_text(it.max_bytes)) };
        let used = size_text(it.bytes);
        format!("tenant {}: deleted data is kept for {}, {used}{bound} used", it.tenant, span_text(it.retention_s))
    };
    let mut parts: Vec<String> = windows.iter().take(WINDOWS_NAMED).map(one).collect();
    parts.extend((windows.len() > WINDOWS_NAMED).then(|| format!("and {} more", windows.len() - WINDOWS_NAMED)));
    parts
}
