//! The `policy` commands, and the helpers that other commands use to read and edit the policy.
//!
//! # Invariants
//!
//! Each update reads the policy, edits it, and replaces exactly the version that it read.

use std::{collections::BTreeMap, fs, time::Duration};

use pacsvault_cli_args::access as args;
use pacsvault_client::Client;
use pacsvault_model::{
    catalog::{access::differences, command::GovernanceCommand, hosts::describe_holder},
    policy::Policy,
    wire::v1,
};
use pacsvault_security::oidc::Login;
use serde_json::{Value, json};

use super::shared::{
    destructive::execute_or_request_approval, overview::fetch_overview,
    retention_status::retention_request,
};
use crate::{
    commands::host,
    context::Context,
    failure::Failure,
    output::{
        Report, eprint_line, path_text, print_records, report_done, report_dry_run, time_text,
    },
};

const RESET_TOKEN_VALIDITY: Duration = Duration::from_secs(86_400);

pub async fn run(context: &Context, command: args::Policy) -> Result<(), Failure> {
    let client = context.connect()?;
    if let args::Policy::Reset {
        shares,
        mut admin,
        enroll,
    } = command
    {
        admin.extend(enroll.iter().map(describe_holder));
        let tokens = if enroll.is_empty() {
            Vec::new()
        } else {
            host::create_tokens(&client, enroll, RESET_TOKEN_VALIDITY).await?
        };
        let records = tokens.iter().map(|token| token.record.clone()).collect();
        pacsvault_admin::keyring::reset_policy(&client, &shares, admin, records).await?;
        tokens.iter().for_each(|token| context.out.print(token));
        return report_done(
            context.out,
            "Replaced the access administrators. Review the policy with `pacsvault access policy show`.",
        );
    }
    let old = fetch_full_policy(&client).await?;
    let args::Policy::Apply { file, yes } = command else {
        if old.version == 0 {
            eprint_line(
                "note: no policy has been applied yet. Gateways can access all tenants, and the \
                 trash is disabled",
            );
        }
        context.out.print(&old);
        return Ok(());
    };
    let text = fs::read_to_string(&file).map_err(|error| Failure::file("read", &file, &error))?;
    let mut new: v1::Policy = toml::from_str(&text).map_err(|error| {
        Failure::usage(format!(
            "cannot parse the policy file {}: {error}",
            path_text(&file)
        ))
    })?;
    let base_version = std::mem::replace(&mut new.version, old.version);
    if base_version != 0 && base_version != old.version && new != old {
        let text = format!(
            "cannot apply {}: it is based on policy version {base_version}, but the current \
             version is {}",
            path_text(&file),
            old.version
        );
        return Err(Failure::usage(text).with_hint(
            "export the current policy with `pacsvault access policy show` and repeat your edits, so \
             that recent changes such as revocations are preserved",
        ));
    }
    update(context, &client, &old, new, yes).await
}

/// Fetches the full policy, including the parts that concern other tenants.
pub async fn fetch_full_policy(client: &Client) -> Result<v1::Policy, Failure> {
    Ok(fetch_overview(client).await?.policy.unwrap_or_default())
}

/// One difference between two configurations or two policies.
pub struct Change<'a>(pub &'a str);

impl Report for Change<'_> {
    fn json(&self) -> Value {
        json!({"change": self.0})
    }

    fn text(&self) -> String {
        self.0.to_owned()
    }
}

/// Returns the settings of the tenant `name`, and inserts default settings if the policy has none.
pub fn tenant_entry<'a>(policy: &'a mut v1::Policy, name: &str) -> &'a mut v1::TenantPolicy {
    let index = policy
        .tenants
        .iter()
        .position(|tenant| tenant.name == name)
        .unwrap_or_else(|| {
            policy.tenants.push(v1::TenantPolicy {
                name: name.to_owned(),
                ..v1::TenantPolicy::default()
            });
            policy.tenants.len() - 1
        });
    &mut policy.tenants[index]
}

/// Prints the differences between `old` and `new`, and applies `new` if `yes` is set. Otherwise
/// prints the retention dates that new rules would set, which requires reading every study.
pub async fn update(
    context: &Context,
    client: &Client,
    old: &v1::Policy,
    new: v1::Policy,
    yes: bool,
) -> Result<(), Failure> {
    if *old == new && old.version > 0 {
        return report_done(
            context.out,
            "The policy is unchanged. Run `pacsvault access policy show` to display it.",
        );
    }
    let new = Policy::try_from(new).map_err(|invalid| Failure::usage(invalid.to_string()))?;
    for line in differences(old, new.message()) {
        context.out.print(&Change(&line));
    }
    // Building an authorization URL checks that a new or changed provider can be used from this
    // machine.
    if let Some(oidc) = new
        .message()
        .oidc
        .clone()
        .filter(|oidc| Some(oidc) != old.oidc.as_ref())
        && let Ok(Err(error)) = tokio::task::spawn_blocking(move || {
            Login::new(String::new()).authorization_url(&oidc, false)
        })
        .await
    {
        eprint_line(format!(
            "warning: cannot use the OpenID Connect provider from this machine: {}",
            error.message
        ));
    }
    let has_new_rule = |tenant: &v1::TenantPolicy| {
        let old_tenant = old
            .tenants
            .iter()
            .find(|old_tenant| old_tenant.name == tenant.name);
        tenant.retention_rules.iter().any(|rule| {
            old_tenant.is_none_or(|old_tenant| !old_tenant.retention_rules.contains(rule))
        })
    };
    if !yes {
        for tenant in new
            .message()
            .tenants
            .iter()
            .filter(|tenant| has_new_rule(tenant))
        {
            preview_retention(context, client, tenant).await?;
        }
        return report_dry_run(context.out);
    }
    execute_or_request_approval(context, client, &[GovernanceCommand::SetPolicy(new).into()])
        .await?;
    report_done(
        context.out,
        format!("Applied policy version {}.", old.version + 1),
    )
}

/// Prints, for each retention rule of `tenant`, the number of affected studies and their earliest
/// and latest dates.
async fn preview_retention(
    context: &Context,
    client: &Client,
    tenant: &v1::TenantPolicy,
) -> Result<(), Failure> {
    let mut by_rule = BTreeMap::new();
    let bar = context.out.count_bar(0);
    let request = v1::ExplainRetentionRequest {
        proposed_policy: Some(tenant.clone()),
        ..retention_request(&tenant.name)
    };
    let record_dates = |status: v1::RetentionStatus| {
        bar.inc_length(1);
        bar.inc(1);
        for date in status.proposed_dates {
            let (count, earliest, latest) =
                by_rule
                    .entry((date.rule, date.if_latest))
                    .or_insert((0_u64, u64::MAX, 0));
            *count += 1;
            *earliest = date.until_millis.min(*earliest);
            *latest = date.until_millis.max(*latest);
        }
    };
    client
        .governance()
        .explain_retention(request, record_dates)
        .await?;
    bar.finish_and_clear();
    context.out.print(&RetentionPreview {
        tenant: &tenant.name,
        studies: bar.position(),
    });
    let rows = by_rule
        .into_iter()
        .map(|((rule, if_latest), (count, earliest, latest))| {
            json!({
                "rule": rule,
                "if_latest": if_latest,
                "studies": count,
                "earliest": time_text(earliest),
                "latest": time_text(latest),
            })
        });
    print_records(
        context.out,
        &["rule", "if_latest", "studies", "earliest", "latest"],
        rows,
    );
    Ok(())
}

impl Report for v1::Policy {
    fn json(&self) -> Value {
        json!(self)
    }

    fn text(&self) -> String {
        toml::to_string(self).expect("a policy contains only values that TOML can represent")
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
            "\nNew retention dates in tenant {} (studies checked: {}). Once applied, they cannot \
             be shortened:",
            self.tenant, self.studies
        )
    }
}
