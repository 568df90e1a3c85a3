//! Backups, drills, media, the windows of the trash, the cold tier and shares, as JSON and in words.

use pacsvault_model::{
    catalog::govern::report::{self, Kind, State},
    ids::WallMillis,
    wire::v1,
};
use serde_json::{Value, json};

use crate::text::{ago, size_text, span_text, time_text};

/// Tenants that a line names; the fullest come first.
const WINDOWS_NAMED: usize = 3;

fn time(millis: u64) -> Option<String> {
    (millis > 0).then(|| time_text(millis))
}

/// All of it as JSON.
pub fn json(all: &v1::ProtectionReply) -> Value {
    let (media, tier) = (all.media.unwrap_or_default(), all.tier.unwrap_or_default());
    let v1::TierBytes { hot_bytes, stored_bytes, .. } = tier.bytes.unwrap_or_default();
    let window = |it: &v1::TrashWindow| {
        json!({
            "tenant": it.tenant, "window_s": it.window_s, "bytes": it.bytes, "bytes_max": it.bytes_max,
            "filling": report::is_filling(it),
        })
    };
    json!({
        "reports": Vec::from_iter(all.reports.iter().map(|it| record(it, WallMillis(all.now_millis)))),
        "media": {"count": media.count, "failed": media.failed, "overdue": media.overdue, "next_due": time(media.next_due_millis)},
        "windows": Vec::from_iter(all.windows.iter().map(window)),
        "tier": {
            "cold": tier.cold, "cooling": tier.cooling, "recalling": tier.recalling, "hot_bytes": hot_bytes, "stored_bytes": stored_bytes,
        },
        "shares": all.shares,
    })
}

/// What is known of one kind and name, as JSON.
pub fn record(record: &v1::ReportRecord, now: WallMillis) -> Value {
    let last = record.last.clone().unwrap_or_default();
    json!({
        "kind": last.kind, "name": last.name, "state": State::of(record, now).as_str(), "last": time(record.at_millis),
        "last_good": time(record.good_millis), "due": time(record.due_millis),
        "good_age_s": (record.good_millis > 0).then(|| now.0.saturating_sub(record.good_millis) / 1_000),
        "took_ms": last.took_ms, "bytes": last.bytes, "objects": last.objects, "detail": last.detail, "by": record.by,
    })
}

/// A line for each repository, one for the windows, and one for media if there are any.
pub fn words(all: &v1::ProtectionReply) -> Vec<String> {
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
        format!("backup {name}: made {made}, verified {verified}, drilled {drilled}")
    };
    let names = std::collections::BTreeSet::from_iter(runs().map(|(_, last)| &last.name));
    let mut lines: Vec<String> = names.into_iter().map(line).collect();
    if lines.is_empty() {
        lines.push("backup: none was ever made (`pacsvault backup --help`)".to_owned());
    }
    lines.extend(windows_words(&all.windows));
    lines.extend(all.media.filter(|media| media.count > 0).map(|v1::MediaSums { count, failed, overdue, .. }| {
        format!("offline media: {count}, {overdue} due, {failed} failed")
    }));
    lines
}

fn windows_words(windows: &[v1::TrashWindow]) -> Option<String> {
    let one = |it: &v1::TrashWindow| {
        let bound = if it.bytes_max == 0 { String::new() } else { format!(" of {}", size_text(it.bytes_max)) };
        format!("{} {}, takes {}{bound}", it.tenant, span_text(it.window_s), size_text(it.bytes))
    };
    let mut parts: Vec<String> = windows.iter().take(WINDOWS_NAMED).map(one).collect();
    parts.extend((windows.len() > WINDOWS_NAMED).then(|| format!("and {} more", windows.len() - WINDOWS_NAMED)));
    (!parts.is_empty()).then(|| format!("time travel: {}", parts.join("; ")))
}
