//! The status of backups, restore tests, offline media and the trash, and the warnings that follow from it.
//!
//! **Invariants.** The status is computed from the catalog on each request. A cluster that has never had a backup produces no
//! warning, because otherwise every new cluster would report a problem. The console and a metric show that condition.

use pacsvault_authz::GrantScope;
use pacsvault_catalog::backup::reports;
use pacsvault_model::{
    catalog::reports::{State, is_filling},
    ids::{Span, WallMillis},
    wire::v1,
};
use pacsvault_ports::peer::{Class, ErrorCode, Method, RequestError, Warning};

use crate::{
    context::{Authorized, RequestContext},
    error::Error,
    local::LocalNode,
};

pub async fn get_protection_status(
    context: &RequestContext<'_>,
) -> Result<Authorized<v1::GetProtectionStatusResponse>, Error> {
    let permit = context.require_within(Method::Protection.permission(), GrantScope::Anywhere, None).await?;
    context.catch_up().await;
    Ok(Authorized::new(permit, status(context.node)?))
}

/// Returns the status according to this node's replica.
pub fn status(node: &LocalNode) -> Result<v1::GetProtectionStatusResponse, Error> {
    let replica = node.replica()?;
    let none = || RequestError::new(Class::Retry, ErrorCode::NotMember, "this node is not a cluster member yet");
    Ok(reports::protection(replica.view().as_ref(), replica.layout().ok_or_else(none)?.as_ref(), node.now()?)?)
}

/// On what of it an operator must act.
pub fn warnings(all: &v1::GetProtectionStatusResponse) -> Vec<Warning> {
    let runs = all.reports.iter().filter_map(|record| of_run(record, WallMillis(all.now_millis)));
    runs.chain(all.media.as_ref().and_then(of_media)).chain(all.trash.iter().filter_map(of_window)).collect()
}

fn of_run(record: &v1::JobReportRecord, now: WallMillis) -> Option<Warning> {
    let v1::JobReport { kind, name, detail, .. } = record.last.as_ref()?;
    let since = |millis: u64| Span(now.0.saturating_sub(millis));
    let good = match record.good_millis {
        0 => "it has never succeeded".to_owned(),
        then => format!("it last succeeded {} ago", since(then)),
    };
    let (run, command) = match kind.as_str() {
        "backup" => ("backup", "backup run"),
        "verify" => ("verification", "backup verify"),
        _ => ("restore test", "backup test"),
    };
    match State::of(record, now) {
        State::Good | State::Awaited => None,
        State::Failed => Some(Warning::new(
            ErrorCode::BackupJobFailed,
            format!("the {run} of repository {name} failed {} ago ({good}): {detail}", since(record.at_millis)),
            format!("check the job's log, fix the cause, and run `pacsvault {command}` again"),
        )),
        State::Overdue => Some(Warning::new(
            ErrorCode::BackupJobOverdue,
            format!("the {run} of repository {name} is overdue by {} ({good})", since(record.due_millis)),
            format!(
                "check why its CronJob or systemd timer is not running; if the repository is no longer used, run \
                 `pacsvault backup retire {name}`"
            ),
        )),
    }
}

fn of_media(media: &v1::MediaTotals) -> Option<Warning> {
    let v1::MediaTotals { count, failed, overdue, .. } = media;
    let text = format!(
        "offline media need attention: {failed} of {count} failed their last verification, and {overdue} are due for \
         verification"
    );
    let action =
        "run `pacsvault media list` to find them, verify the media that are due, and export the failed media again";
    (failed + overdue > 0).then(|| Warning::new(ErrorCode::MediaVerificationDue, text, action))
}

fn of_window(window: &v1::TrashStatus) -> Option<Warning> {
    let percent = (u128::from(window.bytes) * 100).checked_div(window.max_bytes.into())?;
    let text = format!(
        "the trash of tenant {} is at {percent}% of its size limit; deletions are rejected at 100%",
        window.tenant
    );
    let action = "review the deletions with `pacsvault audit show --action delete`; if they were intended, wait for \
                  the trash to expire or raise the limit with `pacsvault trash configure --max-size SIZE`";
    is_filling(window).then(|| Warning::new(ErrorCode::TrashNearlyFull, text, action))
}
