//! The status of backups, restore tests, offline media and the trash, and the warnings
//! that follow from it. This module also exports the changes that a backup reads.
//!
//! # Invariants
//!
//! - The status is computed from the catalog on each request.
//! - A cluster that has never had a backup produces no warning, because otherwise every new cluster
//!   would report a problem. The console and a metric still show that there is no backup.

use pacsvault_authz::GrantScope;
use pacsvault_catalog::backup::{changes, reports};
use pacsvault_model::{
    catalog::reports::{JobState, is_trash_nearly_full},
    ids::{DisplayDuration, ObjectScope, WallMillis},
    wire::{parse_text, v1},
};
use pacsvault_ports::peer::{ErrorCode, Method, Warning};

use crate::{
    context::{Authorized, RequestContext},
    error::Error,
    local::LocalNode,
};

pub async fn get_protection_status(
    context: &RequestContext<'_>,
) -> Result<Authorized<v1::GetProtectionStatusResponse>, Error> {
    let permit = context
        .require_within(
            Method::GetProtectionStatus.permission(),
            GrantScope::Anywhere,
            None,
        )
        .await?;
    context.catch_up().await;
    Ok(Authorized::new(permit, status(context.node)?))
}

pub async fn export_changes(
    context: &RequestContext<'_>,
    request: v1::ExportChangesRequest,
) -> Result<Authorized<v1::ExportChangesResponse>, Error> {
    let tenant = parse_text("tenant", &request.tenant)?;
    let tenant_scope = ObjectScope::for_tenant(&tenant);
    let permission = Method::ExportChanges.permission();
    let permit = context.require(permission, Some(&tenant_scope)).await?;
    context
        .node
        .wait_for_acknowledged_writes(Some(&tenant_scope))
        .await?;
    context
        .record(context.describe_access(permission.action, [tenant_scope]))
        .await?;
    let page = context
        .node
        .scan(move |view| Ok(changes::page(view, &tenant, &request.cursor)?))
        .await?;
    Ok(Authorized::new(permit, page))
}

/// Returns the status according to this node's replica.
pub fn status(node: &LocalNode) -> Result<v1::GetProtectionStatusResponse, Error> {
    Ok(reports::protection_status(
        node.view()?.as_ref(),
        node.layout()?.as_ref(),
        node.now()?,
    )?)
}

/// Returns a warning for each condition in `protection` that needs an operator.
pub fn warnings(protection: &v1::GetProtectionStatusResponse) -> Vec<Warning> {
    let job_warnings = protection
        .reports
        .iter()
        .filter_map(|record| job_warning(record, WallMillis(protection.now_millis)));
    job_warnings
        .chain(protection.media.as_ref().and_then(media_warning))
        .chain(protection.trash.iter().filter_map(trash_warning))
        .collect()
}

fn job_warning(record: &v1::JobReportRecord, now: WallMillis) -> Option<Warning> {
    let v1::JobReport {
        kind, name, detail, ..
    } = record.last.as_ref()?;
    let time_since = |millis: u64| DisplayDuration(now.0.saturating_sub(millis));
    let last_success = match record.good_millis {
        0 => "it has never succeeded".to_owned(),
        success_millis => format!("it last succeeded {} ago", time_since(success_millis)),
    };
    let (job, command) = match kind.as_str() {
        "backup" => ("backup", "backup run"),
        "verify" => ("verification", "backup verify"),
        _ => ("restore test", "backup test"),
    };
    match JobState::from_record(record, now) {
        JobState::Good | JobState::Pending => None,
        JobState::Failed => Some(Warning::new(
            ErrorCode::BackupJobFailed,
            format!(
                "the {job} of repository {name} failed {} ago ({last_success}): {detail}",
                time_since(record.at_millis)
            ),
            format!("check the job's log, fix the cause, and run `pacsvault {command}` again"),
        )),
        JobState::Overdue => Some(Warning::new(
            ErrorCode::BackupJobOverdue,
            format!(
                "the {job} of repository {name} is overdue by {} ({last_success})",
                time_since(record.due_millis)
            ),
            format!(
                "check why its CronJob or systemd timer is not running; if the repository is no \
                 longer used, run `pacsvault backup retire {name}`"
            ),
        )),
    }
}

fn media_warning(media: &v1::MediaTotals) -> Option<Warning> {
    let v1::MediaTotals {
        count,
        failed,
        overdue,
        ..
    } = media;
    let text = format!(
        "offline media need attention: {failed} of {count} failed their last verification, and \
         {overdue} are due for verification"
    );
    let action = "run `pacsvault exchange media list` to find them, verify the media that are due, and \
                  export the failed media again";
    (failed + overdue > 0).then(|| Warning::new(ErrorCode::MediaVerificationDue, text, action))
}

fn trash_warning(trash: &v1::TrashStatus) -> Option<Warning> {
    let percent = (u128::from(trash.bytes) * 100).checked_div(trash.max_bytes.into())?;
    let text = format!(
        "the trash of tenant {} is at {percent}% of its size limit; deletions are rejected at 100%",
        trash.tenant
    );
    let action = "review the deletions with `pacsvault security audit show --action delete`; if they were \
                  intended, wait for the trash to expire or raise the limit with `pacsvault retention trash \
                  configure --max-size SIZE`";
    is_trash_nearly_full(trash).then(|| Warning::new(ErrorCode::TrashNearlyFull, text, action))
}
