//! Describes the state of the work in the status, the metrics and the health report.

use std::{collections::BTreeSet, time::Duration};

use metrics::gauge;
use pacsvault_catalog::{
    packs::{self, PendingPack, queue},
    tiering,
};
use pacsvault_model::{
    catalog::{Error, View},
    wire::v1::{self, PackingState},
};
use pacsvault_ports::peer::{ErrorCode, Warning};

use crate::{
    schedule::Schedule,
    survey::{Goal, Job},
};

/// The number of queued rewrites at which counting stops.
const COUNTED_REWRITES_MAX: usize = 10_000;
/// The most causes of failed tasks that the status lists.
const CAUSES_MAX: usize = 4;
/// Packing is stalled if work is due and no pack has been activated for this long.
const STALLED_AFTER: Duration = Duration::from_secs(60 * 60);
/// Packing is also stalled if it makes progress, but some work has been due for this long.
const OVERDUE_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// The part of the status that the catalog stores.
#[derive(Default)]
pub(crate) struct QueueSummary {
    tiers: v1::TierTotals,
    backlog: queue::Backlog,
    rewrites: usize,
    totals: v1::PackTotals,
    pub pending: Vec<PendingPack>,
    pub is_paused: bool,
}

impl QueueSummary {
    pub(crate) fn read(view: &dyn View) -> Result<Self, Error> {
        Ok(Self {
            tiers: tiering::totals(view, None)?,
            backlog: queue::totals(view)?,
            rewrites: queue::rewrites(view, None, COUNTED_REWRITES_MAX)?.len(),
            totals: packs::totals(view)?,
            pending: packs::pending(view)?,
            is_paused: queue::is_paused(view)?,
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.backlog.instances == 0 && self.rewrites == 0 && self.pending.is_empty()
    }
}

pub(crate) fn status(summary: &QueueSummary, schedule: &Schedule) -> v1::PackingStatus {
    let tasks = schedule
        .running
        .values()
        .filter(|task| task.job.is_packing());
    let running = tasks.clone().count();
    let mut status = v1::PackingStatus {
        backlog_instances: summary.backlog.instances,
        backlog_bytes: summary.backlog.size_bytes,
        packs_to_rewrite: summary.rewrites as u64,
        packs_to_verify: summary.pending.len() as u64,
        packs: summary.totals.packs,
        packed_instances: summary.totals.members,
        running_tasks: running as u64,
        duty_percent: tasks
            .filter_map(|task| task.duty_percent)
            .min()
            .unwrap_or(0),
        ..v1::PackingStatus::default()
    };
    if !summary.is_empty() {
        status.overdue_s = schedule.survey.overdue().as_secs();
        status.blocked_reasons = blocked_reasons(schedule);
    }
    let state = if schedule.is_disabled && !summary.is_empty() {
        PackingState::Disabled
    } else if summary.is_paused {
        PackingState::Paused
    } else if summary.is_empty() {
        PackingState::Idle
    } else if running == 0 && !status.blocked_reasons.is_empty() {
        PackingState::Blocked
    } else if schedule.jobs().any(Job::is_packing) {
        PackingState::Running
    } else {
        PackingState::Waiting
    };
    status.set_state(state);
    status
}

/// Returns whether work is due that should cause a warning if it is not done.
///
/// An operator may decide not to pack. Purged data must be removed from existing packs regardless.
pub(crate) fn expects_progress(schedule: &Schedule) -> bool {
    let is_switched_off = schedule.is_paused || schedule.is_disabled;
    schedule
        .survey
        .due
        .iter()
        .any(|(job, work)| work.has_rewrite || (job.is_packing() && !is_switched_off))
}

pub(crate) fn stall_warning(schedule: &Schedule, now: Duration) -> Option<Warning> {
    if now < schedule.due_since? + STALLED_AFTER {
        return None;
    }
    let problem = if schedule.is_paused || schedule.is_disabled {
        "purged instances remain in packs, because packing is paused or disabled"
    } else if now >= schedule.last_activated_at + STALLED_AFTER {
        "studies are due for packing, but no pack has been completed for an hour"
    } else if schedule.survey.overdue() >= OVERDUE_MAX {
        "some studies have been due for packing for more than a day"
    } else {
        return None;
    };
    let message = match blocked_reasons(schedule).first() {
        Some(reason) => format!("{problem}: {reason}"),
        None => problem.to_owned(),
    };
    let action = "run `pacsvault storage pack status`, and remove the cause that it reports; see \
                  docs/runbooks/packing.md";
    Some(Warning::new(ErrorCode::PackingStalled, message, action))
}

/// Returns the reasons for which re-encoding and tiering are delayed.
pub(crate) fn delay_reasons(schedule: &Schedule, now: Duration) -> Vec<String> {
    let reason = |job: &Job| match &job.goal {
        Goal::Pack => None,
        Goal::Reencode(profile) if !schedule.writable.contains(profile) => Some(format!(
            "re-encoding to profile {profile} is delayed: new writes cannot meet its durability target"
        )),
        Goal::Reencode(profile) if schedule.is_full(profile) => Some(format!(
            "re-encoding to profile {profile} is delayed: it has too little free space"
        )),
        Goal::Reencode(_) => Some(format!(
            "re-encoding of study {} is delayed: {}",
            job.collection,
            schedule.backoff.failure(job)?
        )),
    };
    let reasons: BTreeSet<String> = schedule.survey.due.keys().filter_map(reason).collect();
    let listed = reasons.into_iter().take(CAUSES_MAX);
    listed.chain(schedule.cold_scan.delay_reason(now)).collect()
}

/// Sets the gauges. A follower passes the defaults, for which every value is 0.
pub(crate) fn export(summary: &QueueSummary, schedule: &Schedule) {
    let due = schedule.survey.due.values();
    let writes: usize = due.map(|work| work.writes_to_reencode).sum();
    gauge!("pacsvault_reencode_pending_versions").set(writes as f64);
    gauge!("pacsvault_tier_studies", "state" => "cooling").set(summary.tiers.cooling as f64);
    gauge!("pacsvault_tier_studies", "state" => "cold").set(summary.tiers.cold as f64);
    let cold = summary.tiers.bytes.unwrap_or_default();
    gauge!("pacsvault_tier_cold_content_bytes").set(cold.content_bytes as f64);
    gauge!("pacsvault_tier_cold_stored_bytes").set(cold.stored_bytes as f64);
    let status = status(summary, schedule);
    gauge!("pacsvault_pack_backlog_instances").set(status.backlog_instances as f64);
    gauge!("pacsvault_pack_backlog_bytes").set(status.backlog_bytes as f64);
    gauge!("pacsvault_pack_pending_rewrites").set(status.packs_to_rewrite as f64);
    gauge!("pacsvault_pack_overdue_seconds").set(status.overdue_s as f64);
    gauge!("pacsvault_pack_running_tasks").set(status.running_tasks as f64);
}

fn blocked_reasons(schedule: &Schedule) -> Vec<String> {
    if schedule.is_disabled {
        let reason = "fewer than two storage nodes have a keyring and have packing enabled";
        return vec![reason.to_owned()];
    }
    if let Some(obstacle) = schedule.obstacle {
        return vec![obstacle.to_owned()];
    }
    let causes: BTreeSet<&String> = schedule
        .runnable()
        .filter(|(job, _)| job.is_packing())
        .filter_map(|(job, _)| schedule.backoff.failure(job))
        .collect();
    causes.into_iter().take(CAUSES_MAX).cloned().collect()
}
