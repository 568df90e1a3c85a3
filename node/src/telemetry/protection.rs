//! Exports metrics about backups, restore tests, offline media, the trash, identity conflicts and
//! the usage of tenants.
//!
//! # Invariants
//!
//! - Only the leader exports these values. A replica that is partitioned from the cluster receives
//!   no new backup reports, so it would eventually report backups as overdue although they
//!   succeeded.
//! - A gauge is reset to 0 when this node loses leadership or when its backup job is retired.

use std::collections::BTreeMap;

use pacsvault_catalog::{backup::reports, conflicts, tenant_usage};
use pacsvault_model::{
    catalog::{
        View,
        identity::conflict_kind_name,
        reports::{JobKind, JobState, unsaved_change_age_ms},
    },
    ids::WallMillis,
    wire::v1::{self, ConflictKind},
};
use pacsvault_runtime::wall_now;
use pacsvault_service::Node;
use parking_lot::Mutex;

/// The most entries of the review queue that are read for one scrape.
const CONFLICT_ENTRIES_MAX: usize = 10_000;
/// The most tenants whose usage is exported.
const USAGE_TENANTS_MAX: usize = 1_000;

/// Gauge values, keyed by metric name and labels.
type Gauges = BTreeMap<(&'static str, Vec<(&'static str, String)>), f64>;

/// Every gauge that this module has exported since the process started. The recorder never removes
/// a gauge, so obsolete ones must be reset to 0.
static EXPORTED_GAUGES: Mutex<Gauges> = Mutex::new(BTreeMap::new());

/// Updates the gauges from the current state of the catalog.
pub fn update_gauges(node: &Node) {
    let mut exported = EXPORTED_GAUGES.lock();
    exported.values_mut().for_each(|value| *value = 0.0);
    exported.extend(gauges_if_leader(node).unwrap_or_default());
    for ((name, labels), value) in exported.iter() {
        metrics::gauge!(*name, labels).set(*value);
    }
}

fn gauges_if_leader(node: &Node) -> Option<Gauges> {
    let replica = node.replica()?;
    let status = replica.status();
    let layout = replica
        .layout()
        .filter(|_| status.current_leader() == Some(status.node))?;
    let view = replica.view();
    let now = replica.catalog_time().max(wall_now());
    // Catalog read errors are ignored here, because they raise their own warnings.
    let protection = reports::protection_status(view.as_ref(), &layout, now).ok()?;
    let mut gauges = gauges_from_status(&protection);
    gauges.extend(conflict_gauges(view.as_ref())?);
    let tenants = tenant_usage::report(view.as_ref(), &replica.policy(), None).ok()?;
    gauges.extend(usage_gauges(tenants));
    Some(gauges)
}

#[allow(
    clippy::cast_precision_loss,
    reason = "gauges are floating point; 53 bits of bytes are 8 PiB"
)]
fn usage_gauges(mut tenants: Vec<v1::TenantUsage>) -> Gauges {
    // Alerts depend on the tenants that have a limit, so they come first.
    tenants.sort_by_key(|usage| usage.soft_quota_bytes.or(usage.hard_quota_bytes).is_none());
    let mut gauges = Gauges::new();
    for usage in tenants.iter().take(USAGE_TENANTS_MAX) {
        let soft_bytes = usage.soft_quota_bytes.unwrap_or(0);
        let hard_bytes = usage.hard_quota_bytes.unwrap_or(0);
        for (name, value) in [
            ("pacsvault_tenant_objects", usage.objects),
            ("pacsvault_tenant_content_bytes", usage.content_bytes),
            ("pacsvault_tenant_stored_bytes", usage.stored_bytes),
            ("pacsvault_tenant_soft_quota_bytes", soft_bytes),
            ("pacsvault_tenant_hard_quota_bytes", hard_bytes),
        ] {
            gauges.insert((name, vec![("tenant", usage.tenant.clone())]), value as f64);
        }
    }
    gauges
}

#[allow(clippy::cast_precision_loss, reason = "the counts are small")]
fn conflict_gauges(view: &dyn View) -> Option<Gauges> {
    let counts = conflicts::count_open(view, CONFLICT_ENTRIES_MAX).ok()?;
    let kinds = [
        ConflictKind::MixedStudy,
        ConflictKind::Demographics,
        ConflictKind::DuplicateInstance,
        ConflictKind::ErasedStudy,
        ConflictKind::Merge,
        ConflictKind::OtherId,
        ConflictKind::PendingVersion,
    ];
    let to_gauge = |kind| {
        let labels = vec![("kind", conflict_kind_name(kind).to_owned())];
        let count = counts.get(&kind).copied().unwrap_or(0);
        (("pacsvault_identity_conflicts", labels), count as f64)
    };
    Some(kinds.into_iter().map(to_gauge).collect())
}

#[allow(
    clippy::cast_precision_loss,
    reason = "gauges are floating point; 53 bits of bytes are 8 PiB"
)]
fn gauges_from_status(status: &v1::GetProtectionStatusResponse) -> Gauges {
    let mut gauges = Gauges::new();
    let mut set = |name, labels: &[(&'static str, &str)], value: f64| {
        gauges.insert(
            (
                name,
                labels
                    .iter()
                    .map(|(label, text)| (*label, (*text).to_owned()))
                    .collect(),
            ),
            value,
        );
    };
    let seconds = |millis: u64| millis as f64 / 1_000.0;
    let runs = || {
        status
            .reports
            .iter()
            .filter_map(|record| Some((record, record.last.as_ref()?)))
    };
    for (record, last) in runs() {
        let labels = [("kind", last.kind.as_str()), ("name", last.name.as_str())];
        set(
            "pacsvault_backup_job_state",
            &labels,
            f64::from(JobState::from_record(record, WallMillis(status.now_millis)) as u8),
        );
        set(
            "pacsvault_backup_job_last_success_timestamp_seconds",
            &labels,
            seconds(record.good_millis),
        );
        set(
            "pacsvault_backup_job_due_timestamp_seconds",
            &labels,
            seconds(record.due_millis),
        );
        set(
            "pacsvault_backup_job_duration_seconds",
            &labels,
            seconds(last.took_ms),
        );
        set("pacsvault_backup_job_bytes", &labels, last.bytes as f64);
        if let Some(age_ms) = unsaved_change_age_ms(record, WallMillis(status.now_millis)) {
            set(
                "pacsvault_backup_oldest_unsaved_change_age_seconds",
                &[("name", last.name.as_str())],
                seconds(age_ms),
            );
        }
    }
    let is_backed_up = runs()
        .any(|(record, last)| last.kind == JobKind::Backup.as_str() && record.good_millis > 0);
    set(
        "pacsvault_never_backed_up",
        &[],
        f64::from(u8::from(!is_backed_up)),
    );
    let v1::MediaTotals {
        count,
        failed,
        overdue,
        next_due_millis,
    } = status.media.unwrap_or_default();
    for (state, count) in [
        (JobState::Good, count - failed - overdue),
        (JobState::Overdue, overdue),
        (JobState::Failed, failed),
    ] {
        set(
            "pacsvault_media",
            &[("state", state.as_str())],
            count as f64,
        );
    }
    set(
        "pacsvault_media_next_due_timestamp_seconds",
        &[],
        seconds(next_due_millis),
    );
    for trash in &status.trash {
        let labels = [("tenant", trash.tenant.as_str())];
        set(
            "pacsvault_trash_window_seconds",
            &labels,
            trash.retention_s as f64,
        );
        set("pacsvault_trash_bytes", &labels, trash.bytes as f64);
        set(
            "pacsvault_trash_limit_bytes",
            &labels,
            trash.max_bytes as f64,
        );
    }
    gauges
}
