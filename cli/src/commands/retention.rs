//! The `retention` commands, which manage retention rules and delete expired studies.

use pacsvault_cli_args::retention::Retention;
use pacsvault_model::wire::v1;
use serde_json::json;

use super::{expire, expunge, policy};
use crate::{context::Context, failure::Failure, output::print_records};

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
        Retention::Expire(args) => return expire::run(context, &client, args).await,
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
