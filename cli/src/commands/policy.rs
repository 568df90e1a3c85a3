//! The `policy` commands, and policy updates for the other commands that edit the policy.
//!
//! **Invariants.** Each update reads the policy, edits it, and replaces exactly the version that it read.

use std::{collections::BTreeMap, fs};

use pacsvault_cli_args::access as args;
use pacsvault_client::Client;
use pacsvault_model::{
    catalog::{access::differences, command::Govern},
    policy::Policy,
    wire::v1,
};
use pacsvault_security::oidc::Login;
use serde_json::{Value, json};

use super::shared::{destructive::destroy, retention_status::about};
use crate::{
    context::Context,
    failure::Failure,
    output::{Report, done, dry_run, path_text, remark, show, time_text},
};

pub async fn run(context: &Context, command: args::Policy) -> Result<(), Failure> {
    let client = context.connect()?;
    let old = whole(&client).await?;
    let args::Policy::Apply { file, yes } = command else {
        if old.version == 0 {
            remark("note: no policy has been applied yet. Gateways can access all tenants, and the trash is disabled");
        }
        context.out.print(&old);
        return Ok(());
    };
    let text = fs::read_to_string(&file).map_err(|error| Failure::file("read", &file, &error))?;
    let mut new: v1::Policy = toml::from_str(&text)
        .map_err(|error| Failure::usage(format!("cannot parse the policy file {}: {error}", path_text(&file))))?;
    let made_of = std::mem::replace(&mut new.version, old.version);
    if made_of != 0 && made_of != old.version && new != old {
        let text = format!(
            "cannot apply {}: it is based on policy version {made_of}, but the current version is {}",
            path_text(&file),
            old.version
        );
        return Err(Failure::usage(text).hint(
            "export the current policy with `pacsvault policy show` and repeat your edits, so that recent changes \
             such as revocations are preserved",
        ));
    }
    replace(context, &client, (&old, new), yes).await
}

/// The whole policy.
pub async fn whole(client: &Client) -> Result<v1::Policy, Failure> {
    let asked = v1::GetOverviewRequest { tenant: client.config().tenant.to_string(), full_policy: true };
    Ok(client.call(asked).await?.policy.unwrap_or_default())
}

/// What a policy says of one tenant, to be changed.
pub fn tenant_in<'a>(policy: &'a mut v1::Policy, name: &str) -> &'a mut v1::TenantPolicy {
    let at = policy.tenants.iter().position(|own| own.name == name).unwrap_or_else(|| {
        policy.tenants.push(v1::TenantPolicy { name: name.to_owned(), ..v1::TenantPolicy::default() });
        policy.tenants.len() - 1
    });
    &mut policy.tenants[at]
}

/// Tells what differs, and what new rules would keep. With `yes` it puts `new` in force.
pub async fn replace(
    context: &Context,
    client: &Client,
    (old, new): (&v1::Policy, v1::Policy),
    yes: bool,
) -> Result<(), Failure> {
    if *old == new && old.version > 0 {
        return done(context.out, "The policy is unchanged. Run `pacsvault policy show` to display it.");
    }
    let new = Policy::try_from(new).map_err(|invalid| Failure::usage(invalid.to_string()))?;
    for line in differences(old, new.message()) {
        context.out.print(&PolicyChange { description: line });
    }
    if let Some(oidc) = new.message().oidc.clone().filter(|oidc| Some(oidc) != old.oidc.as_ref())
        && let Ok(Err(fault)) = tokio::task::spawn_blocking(move || Login::new(String::new()).url(&oidc, &[])).await
    {
        remark(format!("warning: cannot use the OpenID Connect provider from this machine: {}", fault.message));
    }
    let has_new_rule = |tenant: &v1::TenantPolicy| {
        let before = old.tenants.iter().find(|before| before.name == tenant.name);
        tenant.retention_rules.iter().any(|rule| before.is_none_or(|before| !before.retention_rules.contains(rule)))
    };
    for tenant in new.message().tenants.iter().filter(|tenant| has_new_rule(tenant)) {
        try_rules(context, client, tenant).await?;
    }
    if !yes {
        return dry_run(context.out);
    }
    destroy(context, client, &[Govern::SetPolicy(new).into()]).await?;
    done(context.out, format!("Applied policy version {}.", old.version + 1))
}

async fn try_rules(context: &Context, client: &Client, tenant: &v1::TenantPolicy) -> Result<(), Failure> {
    let (mut by_rule, bar) = (BTreeMap::new(), context.out.count_bar(0));
    let asked = v1::ExplainRetentionRequest { proposed_policy: Some(tenant.clone()), ..about(&tenant.name) };
    let count = |standing: v1::RetentionStatus| {
        bar.inc_length(1);
        bar.inc(1);
        for date in standing.proposed_dates {
            let (count, first, last) = by_rule.entry((date.rule, date.if_latest)).or_insert((0_u64, u64::MAX, 0));
            (*count, *first, *last) = (*count + 1, date.until_millis.min(*first), date.until_millis.max(*last));
        }
    };
    client.governance().explain_retention(asked, count).await?;
    bar.finish_and_clear();
    context.out.print(&RetentionPreview { tenant: &tenant.name, studies: bar.position() });
    let rows = by_rule.into_iter().map(|((rule, if_latest), (count, first, last))| {
        json!({"rule": rule, "if_latest": if_latest, "studies": count, "earliest": time_text(first), "latest": time_text(last)})
    });
    show(context.out, &["rule", "if_latest", "studies", "earliest", "latest"], rows);
    Ok(())
}

impl Report for v1::Policy {
    fn json(&self) -> Value {
        json!(self)
    }

    fn text(&self) -> String {
        toml::to_string(self).expect("texts, numbers and tables")
    }
}

/// One difference between the current policy and the new policy.
struct PolicyChange {
    description: String,
}

impl Report for PolicyChange {
    fn json(&self) -> Value {
        json!({"change": self.description})
    }

    fn text(&self) -> String {
        self.description.clone()
    }
}

/// The heading of the retention dates that new rules would set.
struct RetentionPreview<'a> {
    tenant: &'a str,
    studies: u64,
}

impl Report for RetentionPreview<'_> {
    fn json(&self) -> Value {
        json!({"tenant": self.tenant, "studies": self.studies})
    }

    fn text(&self) -> String {
        format!(
            "\nNew retention dates in tenant {} (studies checked: {}). Once applied, they cannot be shortened:",
            self.tenant, self.studies
        )
    }
}
