//! The `retention` commands, which manage retention rules and delete expired studies.

use pacsvault_cli_args::retention::Retention;
use pacsvault_client::Client;
use pacsvault_model::{catalog::approval, wire::v1};
use serde_json::json;

use super::{
    policy,
    shared::{
        destructive::{deletions, destroy},
        retention_status::about,
    },
};
use crate::{
    context::Context,
    failure::Failure,
    output::{done, dry_run, show},
};

pub async fn run(context: &Context, command: Retention) -> Result<(), Failure> {
    let client = context.connect()?;
    let tenant = client.config().tenant.to_string();
    let (name, rule, yes) = match command {
        Retention::List => {
            let tenants = client.governance().overview().await?.policy.unwrap_or_default().tenants;
            let rules = tenants.iter().filter(|own| own.name == tenant).flat_map(|own| &own.retention_rules);
            show(
                context.out,
                &["name", "when", "years", "years_if_latest", "until_age"],
                rules.map(|rule| json!(rule)),
            );
            return Ok(());
        }
        Retention::Expire { yes } => return expire(context, &client, yes).await,
        Retention::Remove { name, yes } => (name, None, yes),
        Retention::Add { name, when, years, years_if_latest, until_age, yes } => {
            (name.clone(), Some(v1::RetentionRule { name, when, years, years_if_latest, until_age }), yes)
        }
    };
    let old = policy::whole(&client).await?;
    let mut new = old.clone();
    if rule.is_some() || new.tenants.iter().any(|own| own.name == tenant) {
        let own = policy::tenant_in(&mut new, &tenant);
        own.retention_rules.retain(|known| known.name != name);
        own.retention_rules.extend(rule);
    }
    policy::replace(context, &client, (&old, new), yes).await
}

async fn expire(context: &Context, client: &Client, yes: bool) -> Result<(), Failure> {
    let mut expired = Vec::new();
    let note = |one: v1::RetentionStatus| {
        expired.extend(Some(one).filter(|one| one.retention_reason.is_empty() && !one.dates.is_empty()))
    };
    client.governance().explain_retention(about(&client.config().tenant), note).await?;
    show(
        context.out,
        &["study", "objects"],
        expired.iter().map(|one| json!({"study": one.scope, "objects": one.objects})),
    );
    if !yes {
        return dry_run(context.out);
    }
    let (mut commands, bar) = (Vec::new(), context.out.count_bar(expired.len() as u64));
    for one in bar.wrap_iter(expired.iter()) {
        commands.extend(deletions(client, &one.scope).await?);
        if commands.len() >= approval::COMMANDS_MAX / 2 {
            destroy(context, client, &std::mem::take(&mut commands)).await?;
        }
    }
    destroy(context, client, &commands).await?;
    done(
        context.out,
        "\nDeleted the expired studies. Run `pacsvault trash list` to see how long they remain restorable.",
    )
}
