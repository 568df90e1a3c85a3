//! What Prometheus is told of backups, drills, media and the trash.
//!
//! **Invariants.** Only the leader tells it: a replica that is cut off would call every backup overdue. What it told is 0 once it leads
//! no longer, and so is a name that was retired.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

use pacsvault_catalog::backup::reports;
use pacsvault_model::{
    catalog::reports::{Kind, State},
    ids::WallMillis,
    wire::v1,
};
use pacsvault_runtime::wall_now;
use pacsvault_service::Node;

/// Values by name and labels.
type Gauges = BTreeMap<(&'static str, Vec<(&'static str, String)>), f64>;

/// Gauges outlive what they are about.
static TOLD: Mutex<Gauges> = Mutex::new(BTreeMap::new());

/// Sets the gauges to what is true now.
pub fn observe(node: &Node) {
    let mut told = TOLD.lock().unwrap_or_else(PoisonError::into_inner);
    told.values_mut().for_each(|value| *value = 0.0);
    told.extend(as_leader(node).iter().flat_map(gauges));
    for ((name, labels), value) in told.iter() {
        metrics::gauge!(*name, labels).set(*value);
    }
}

fn as_leader(node: &Node) -> Option<v1::GetProtectionStatusResponse> {
    let replica = node.replica()?;
    let status = replica.status();
    let layout = replica.layout().filter(|_| status.present_leader() == Some(status.node))?;
    // A catalog that cannot be read has warnings of its own.
    reports::protection(replica.view().as_ref(), &layout, replica.catalog_time().max(wall_now())).ok()
}

#[allow(clippy::cast_precision_loss, reason = "gauges are floating point; 53 bits of bytes are 8 PiB")]
fn gauges(all: &v1::GetProtectionStatusResponse) -> Gauges {
    let mut gauges = Gauges::new();
    let mut set = |name, labels: &[(&'static str, &str)], value: f64| {
        gauges.insert((name, labels.iter().map(|(label, text)| (*label, (*text).to_owned())).collect()), value);
    };
    let seconds = |millis: u64| millis as f64 / 1_000.0;
    let runs = || all.reports.iter().filter_map(|record| Some((record, record.last.as_ref()?)));
    for (record, last) in runs() {
        let labels = [("kind", last.kind.as_str()), ("name", last.name.as_str())];
        set("pacsvault_backup_job_state", &labels, f64::from(State::of(record, WallMillis(all.now_millis)) as u8));
        set("pacsvault_backup_job_last_success_timestamp_seconds", &labels, seconds(record.good_millis));
        set("pacsvault_backup_job_due_timestamp_seconds", &labels, seconds(record.due_millis));
        set("pacsvault_backup_job_duration_seconds", &labels, seconds(last.took_ms));
        set("pacsvault_backup_job_bytes", &labels, last.bytes as f64);
    }
    let is_backed_up = runs().any(|(record, last)| last.kind == Kind::Backup.as_str() && record.good_millis > 0);
    set("pacsvault_never_backed_up", &[], f64::from(u8::from(!is_backed_up)));
    let v1::MediaTotals { count, failed, overdue, next_due_millis } = all.media.unwrap_or_default();
    for (state, count) in [(State::Good, count - failed - overdue), (State::Overdue, overdue), (State::Failed, failed)]
    {
        set("pacsvault_media", &[("state", state.as_str())], count as f64);
    }
    set("pacsvault_media_next_due_timestamp_seconds", &[], seconds(next_due_millis));
    for window in &all.trash {
        let labels = [("tenant", window.tenant.as_str())];
        set("pacsvault_trash_window_seconds", &labels, window.retention_s as f64);
        set("pacsvault_trash_bytes", &labels, window.bytes as f64);
        set("pacsvault_trash_limit_bytes", &labels, window.max_bytes as f64);
    }
    gauges
}
