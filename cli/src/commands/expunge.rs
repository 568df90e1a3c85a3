//! The `retention expunge` and `storage repair declare-lost` commands, which request the removal of
//! protected data.

use pacsvault_client::Client;
use pacsvault_model::{
    catalog::{Command, command::GovernanceCommand, expunge::ExpungeReason},
    ids::ObjectScope,
    wire::v1::{self, JobKind},
};
use pacsvault_ports::peer::ErrorCode;
use serde_json::json;

use super::shared::jobs;
use crate::{
    context::Context,
    failure::Failure,
    output::{print_records, report_dry_run},
    resolve::object::{Selection, parse_selection},
};

/// Lists the studies and versions that `names` select. With `yes`, also requests approval to expunge them.
pub async fn run(
    context: &Context,
    client: &Client,
    names: &[String],
    reason: ExpungeReason,
    yes: bool,
) -> Result<(), Failure> {
    let mut steps = Vec::new();
    for name in names {
        let mut request = plan_request(reason);
        let mut scope = name.clone();
        if let Selection::Object(key) = parse_selection(name, &client.config().tenant)? {
            request.object = Some((&client.lookup(&key, None).await?.commit.key).into());
            scope = ObjectScope::containing(&key).to_string();
        }
        let plan = jobs::fetch_plan(client, request, &[scope], None).await?;
        plan.check_unblocked()?;
        steps.extend(plan.steps);
    }
    request_approval(context, client, &steps, yes).await
}

/// Lists the lost versions of the tenant. With `yes`, also requests approval to remove them.
pub async fn declare_lost(context: &Context, client: &Client, yes: bool) -> Result<(), Failure> {
    let plan = jobs::fetch_plan(client, plan_request(ExpungeReason::Lost), &[], None).await?;
    if plan.steps.is_empty() {
        let tenant = &client.config().tenant;
        let message = format!("tenant {tenant} has no data that is known to be lost");
        return Err(Failure::new(ErrorCode::NotFound, message).with_hint(
            "data on a node that is down counts as lost only after you fence its volumes; see \
             docs/runbooks/data-unreadable.md",
        ));
    }
    request_approval(context, client, &plan.steps, yes).await
}

fn plan_request(reason: ExpungeReason) -> v1::PlanJobRequest {
    v1::PlanJobRequest {
        reason: reason.to_string(),
        ..pacsvault_client::jobs::plan_request(JobKind::Expunge)
    }
}

async fn request_approval(
    context: &Context,
    client: &Client,
    steps: &[Command],
    yes: bool,
) -> Result<(), Failure> {
    let row = |step: &Command| match step.governance()? {
        GovernanceCommand::Expunge(expunge) => {
            Some(json!({"key": expunge.key.to_string(), "version": expunge.version.0}))
        }
        GovernanceCommand::Remove(removal) => {
            Some(json!({"key": removal.study.to_string(), "version": "all"}))
        }
        _ => None,
    };
    print_records(
        context.out,
        &["key", "version"],
        steps.iter().filter_map(row),
    );
    if !yes {
        return report_dry_run(context.out);
    }
    jobs::run(context, client, JobKind::Expunge, steps)
        .await
        .map(drop)
}
