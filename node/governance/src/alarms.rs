//! Reports and acknowledges security warnings.
//!
//! The catalog stores the warnings that name their cause. The warnings about destruction are stored by
//! each node and are acknowledged on that node, so that a dishonest leader cannot end them.

use pacsvault_authz::Permission;
use pacsvault_catalog::{alarms, deletion::rate_limit, destruction};
use pacsvault_model::{
    catalog::{View, audit::AccessEvent, command::GovernanceCommand},
    ids::{Date, WallMillis},
    wire::{InvalidField, v1},
};
use pacsvault_ports::peer::{ErrorCode, Warning};

use crate::{
    context::RequestContext,
    error::{Error, denied},
};

/// The warnings in the catalog, each with the audit action that explains it.
const CATALOG_WARNINGS: [(ErrorCode, &str); 3] = [
    (ErrorCode::EmergencyAccess, "emergency"),
    (ErrorCode::MassRead, "read"),
    (ErrorCode::DeletionsSuspended, "delete"),
];
const NODE_WARNINGS: [ErrorCode; 2] = [ErrorCode::DestructionPending, ErrorCode::WindowShortened];
/// A node does not know who caused a destruction, so it suspects everyone who has destroyed data within
/// this time.
const SUSPECT_MILLIS: u64 = 30 * 86_400_000;

pub fn warnings(view: &dyn View) -> Result<Vec<Warning>, Error> {
    let mut warnings = Vec::new();
    let suspended = rate_limit::suspended_tenants(view)?;
    for (code, action) in CATALOG_WARNINGS {
        for alarm in alarms::list(view, code)? {
            let v1::Alarm {
                subject,
                event,
                tenant,
                ..
            } = &alarm;
            // The suspension has a warning of its own.
            if code == ErrorCode::DeletionsSuspended
                && suspended.iter().any(|other| other.as_str() == tenant)
            {
                continue;
            }
            let time = Date(WallMillis(alarm.time_millis));
            warnings.push(Warning::new(
                code,
                format!("{subject} {event} in tenant {tenant} at {time}"),
                format!(
                    "review `pacsvault security audit show --action {action}`, then run `pacsvault \
                     security acknowledge {}`",
                    code.as_str()
                ),
            ));
        }
    }
    Ok(warnings)
}

/// Checks and audits an acknowledgement, and applies it to the catalog. The node's service must then
/// apply it to its own warnings.
pub async fn acknowledge(
    context: &RequestContext<'_>,
    request: &v1::AcknowledgeWarningRequest,
) -> Result<(), Error> {
    let is_requested = |code: &ErrorCode| code.as_str() == request.code;
    if NODE_WARNINGS.iter().any(is_requested) {
        return acknowledge_destruction(context, request).await;
    }
    let Some(code) = CATALOG_WARNINGS
        .map(|(code, _)| code)
        .into_iter()
        .find(is_requested)
    else {
        let rule = "is not a security warning; it ends when its cause is removed";
        return Err(InvalidField::new("code", rule).into());
    };
    let mut alarms = alarms::list(context.node.view()?.as_ref(), code)?;
    alarms.retain(|alarm| request.subject.is_empty() || alarm.subject == request.subject);
    if alarms.is_empty() {
        return Err(InvalidField::new("code", "matches no unacknowledged warning").into());
    }
    // A refused request must not end the other warnings.
    let origin = context.origin()?;
    if alarms
        .iter()
        .any(|alarm| alarms::is_same_subject(&origin, &alarm.subject))
    {
        return Err(denied(
            "you caused one of these warnings, so someone else must acknowledge it; select the others \
             with --subject",
        ));
    }
    let commands = alarms
        .into_iter()
        .map(|alarm| GovernanceCommand::Acknowledge(alarm).into());
    Ok(context.node.propose(origin, commands.collect()).await?)
}

async fn acknowledge_destruction(
    context: &RequestContext<'_>,
    request: &v1::AcknowledgeWarningRequest,
) -> Result<(), Error> {
    let node = context.node;
    let code = &request.code;
    if !request.subject.is_empty() {
        return Err(InvalidField::new("subject", format!("cannot be used with {code}")).into());
    }
    let since = WallMillis(node.now()?.0.saturating_sub(SUSPECT_MILLIS));
    let suspects = node.scan(move |view| Ok(destruction::requesters(view, since)?));
    let origin = context.origin()?;
    let mut suspects = suspects.await?.into_iter();
    if let Some(subject) = suspects.find(|subject| alarms::is_same_subject(&origin, subject)) {
        return Err(denied(format!(
            "{subject} has recently released a hold or destroyed data, so someone else must \
             acknowledge {code}"
        )));
    }
    let event = AccessEvent {
        detail: format!("{code} on node {}", node.parts.name),
        ..context.describe_access(Permission::ACKNOWLEDGE.action, [])
    };
    context.record(event).await
}
