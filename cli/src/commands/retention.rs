//! The `retention` commands, which manage retention rules and delete expired studies.

use pacsvault_cli_args::retention::Retention;
use pacsvault_client::Client;
use pacsvault_model::{catalog::approval, wire::v1};
use serde_json::json;

use super::{
    expunge, policy,
    shared::{
        destructive::{execute_or_request_approval, study_delete_commands},
        patient::with_patients,
        retention_status::retention_request,
    },
};
use crate::{
    context::Context,
    failure::Failure,
    output::{print_records, report_done, report_dry_run},
};

pub async fn run(context: &Context, command: Retention) -> Result<(), Failure> {
    let client = context.connect()?;
    let tenant = client.config().tenant.to_string();
    let (name, rule, yes) = match command {
        Retention::List => {
            let tenants = client
                .governance()
                .overview()
                .await?
                .policy
                .unwrap_or_default()
                .tenants;
            let rules = tenants
                .iter()
                .filter(|tenant_policy| tenant_policy.name == tenant)
                .flat_map(|tenant_policy| &tenant_policy.retention_rules);
            print_records(
                context.out,
                &["name", "when", "years", "years_if_latest", "until_age"],
                rules.map(|rule| json!(rule)),
            );
            return Ok(());
        }
        Retention::Expire { yes } => return expire(context, &client, yes).await,
        Retention::Expunge { names, reason, yes } => {
            return expunge::run(context, &client, &names, reason, yes).await;
        }
        Retention::Remove { name, yes } => (name, None, yes),
        Retention::Add {
            name,
            conditions: when,
            years,
            years_if_latest,
            until_age,
            yes,
        } => (
            name.clone(),
            Some(v1::RetentionRule {
                name,
                when,
                years,
                years_if_latest,
                until_age,
            }),
            yes,
        ),
    };
    let old = policy::fetch_full_policy(&client).await?;
    let mut new = old.clone();
    // Removing a rule must not create a policy entry for a tenant that has none.
    if rule.is_some()
        || new
            .tenants
            .iter()
            .any(|tenant_policy| tenant_policy.name == tenant)
    {
        let tenant_policy = policy::tenant_entry(&mut new, &tenant);
        tenant_policy
            .retention_rules
            .retain(|existing| existing.name != name);
        tenant_policy.retention_rules.extend(rule);
    }
    policy::update(context, &client, &old, new, yes).await
}

/// Deletes the studies that have at least one retention date and are no longer protected by a
/// retention rule or legal hold. Without `yes`, only lists them.
async fn expire(context: &Context, client: &Client, yes: bool) -> Result<(), Failure> {
    let mut expired = Vec::new();
    let collect_expired = |status: v1::RetentionStatus| {
        if status.retention_reason.is_empty() && !status.dates.is_empty() {
            expired.push(status);
        }
    };
    let request = v1::ExplainRetentionRequest {
        describe_patients: true,
        ..retention_request(&client.config().tenant)
    };
    client
        .governance()
        .explain_retention(request, collect_expired)
        .await?;
    let to_row = |status: &v1::RetentionStatus| {
        let row = json!({"study": status.scope, "objects": status.objects});
        with_patients(row, &status.patients, context.out.json)
    };
    print_records(
        context.out,
        &["study", "patients", "objects"],
        expired.iter().map(to_row),
    );
    if !yes {
        return report_dry_run(context.out);
    }
    let mut commands = Vec::new();
    let bar = context.out.count_bar(expired.len() as u64);
    for status in bar.wrap_iter(expired.iter()) {
        commands.extend(study_delete_commands(client, &status.scope).await?);
        if commands.len() >= approval::COMMANDS_MAX / 2 {
            execute_or_request_approval(context, client, &std::mem::take(&mut commands)).await?;
        }
    }
    execute_or_request_approval(context, client, &commands).await?;
    report_done(
        context.out,
        "\nDeleted the expired studies. Run `pacsvault trash list` to see how long they remain \
         restorable.",
    )
}
