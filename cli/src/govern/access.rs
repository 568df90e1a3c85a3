//! `access` and `policy`: each change reads the policy, edits it, and replaces the version that it has read.

use std::{collections::BTreeMap, fs};

use pacsvault_client::Client;
use pacsvault_model::{
    catalog::govern::{Govern, access::differences},
    policy::{ALL, Policy, key_pair::S3, kind_of},
    wire::v1,
};
use pacsvault_security::oidc::Login;
use serde_json::json;

use super::{about, buckets::show_key_pairs, destroy, done, dry_run, show};
use crate::{
    Context,
    args::access::{self as args, Access, Roles},
    failure::Failure,
    output::{remark, shown, time_text},
};

fn show_grants(context: &Context, grants: &[v1::Grant]) {
    show(context.out, &["subject", "tenant", "roles", "unattended"], grants.iter().map(|grant| json!(grant)));
}

pub async fn whoami(context: &Context, client: &Client) -> Result<v1::CheckAccessResponse, Failure> {
    let known = client.call(v1::CheckAccessRequest::default()).await?;
    let value = json!({"subject": known.subject, "mfa": known.mfa_verified, "grants": known.grants});
    let factor = if known.mfa_verified { " with recent multi-factor authentication" } else { "" };
    context.out.either(&value, || format!("Authenticated as {}{factor}. Your roles:", known.subject));
    if !context.out.json {
        show_grants(context, &known.grants);
    }
    Ok(known)
}

/// The whole policy.
pub(super) async fn whole(client: &Client) -> Result<v1::Policy, Failure> {
    let asked = v1::GetOverviewRequest { tenant: client.config().tenant.to_string(), full_policy: true };
    Ok(client.call(asked).await?.policy.unwrap_or_default())
}

pub async fn access(context: &Context, command: Access) -> Result<(), Failure> {
    let client = context.connect()?;
    let tenant = |roles: &Roles| if roles.all_tenants { ALL.to_owned() } else { client.config().tenant.to_string() };
    let edited = async |edit: &dyn Fn(&mut v1::Policy)| {
        let old = whole(&client).await?;
        let mut new = old.clone();
        edit(&mut new);
        replace(context, &client, (&old, new), true).await
    };
    match command {
        Access::List => {
            let policy = whole(&client).await?;
            show_grants(context, &policy.grants);
            if !policy.access_keys.is_empty() {
                if !context.out.json {
                    context.out.say("\nS3 access keys (subject s3/NAME):");
                }
                show_key_pairs(context.out, &policy, &policy.access_keys);
            }
            policy
                .blocked
                .iter()
                .for_each(|it| context.out.either(&json!({"blocked": it}), || format!("Blocked: {it}")));
            Ok(())
        }
        Access::Grant { roles, .. } | Access::Revoke(roles) if kind_of(&roles.subject) == S3 => {
            let failure =
                Failure::usage("cannot change the tenant roles of an access key: its roles are granted per bucket");
            Err(failure.hint("use `pacsvault access-key grant` or `pacsvault access-key revoke`"))
        }
        Access::Grant { roles, unattended } => {
            let grant = v1::Grant { tenant: tenant(&roles), subject: roles.subject, roles: roles.roles, unattended };
            edited(&|policy| {
                withdraw(policy, &grant);
                policy.grants.push(grant.clone());
            })
            .await
        }
        Access::Revoke(roles) => {
            let grant =
                v1::Grant { tenant: tenant(&roles), subject: roles.subject, roles: roles.roles, unattended: false };
            edited(&|policy| withdraw(policy, &grant)).await?;
            let wide = format!("{}/*", kind_of(&grant.subject));
            let gives = |other: &v1::Grant| {
                [&grant.subject, &wide].contains(&&other.subject)
                    && [ALL, &grant.tenant].contains(&other.tenant.as_str())
                    && other.roles.iter().any(|role| grant.roles.contains(role))
            };
            whole(&client).await?.grants.into_iter().find(gives).map_or(Ok(()), |other| {
                let text = format!(
                    "{} still has one of these roles through the grant to {} in tenant {}",
                    grant.subject, other.subject, other.tenant
                );
                Err(Failure::usage(text)
                    .hint("revoke that grant too, or deny the subject all access with `pacsvault access block`"))
            })
        }
        Access::Block { subject } => {
            edited(&|policy| {
                policy.blocked.retain(|known| *known != subject);
                policy.blocked.push(subject.clone());
            })
            .await
        }
        Access::Unblock { subject } => edited(&|policy| policy.blocked.retain(|known| *known != subject)).await,
        Access::Emergency { patient, reason } => {
            let opened = client
                .call(v1::EmergencyAccessRequest { tenant: client.config().tenant.to_string(), patient, reason })
                .await?;
            show(context.out, &["study"], opened.studies.iter().map(|study| json!({"study": study})));
            done(
                context.out,
                "\nYou have emergency access to these studies for one hour. This access has been recorded and \
                 reported.",
            )
        }
    }
}

fn withdraw(policy: &mut v1::Policy, gone: &v1::Grant) {
    for grant in
        policy.grants.iter_mut().filter(|grant| (&grant.subject, &grant.tenant) == (&gone.subject, &gone.tenant))
    {
        grant.roles.retain(|role| !gone.roles.contains(role));
    }
    policy.grants.retain(|grant| !grant.roles.is_empty());
}

pub async fn policy(context: &Context, command: args::Policy) -> Result<(), Failure> {
    let client = context.connect()?;
    let old = whole(&client).await?;
    let args::Policy::Apply { file, yes } = command else {
        if old.version == 0 {
            remark(
                "note: this cluster was upgraded from a version without policies, and no policy has been applied yet. \
                 Gateways can access all tenants, and the trash is disabled",
            );
        }
        context.out.either(&json!(old), || toml::to_string(&old).expect("texts, numbers and tables"));
        return Ok(());
    };
    let text = fs::read_to_string(&file).map_err(|error| Failure::file("read", &file, &error))?;
    let mut new: v1::Policy = toml::from_str(&text)
        .map_err(|error| Failure::usage(format!("cannot parse the policy file {}: {error}", shown(&file))))?;
    let made_of = std::mem::replace(&mut new.version, old.version);
    if made_of != 0 && made_of != old.version && new != old {
        let text = format!(
            "cannot apply {}: it is based on policy version {made_of}, but the current version is {}",
            shown(&file),
            old.version
        );
        return Err(Failure::usage(text).hint(
            "export the current policy with `pacsvault policy show` and repeat your edits, so that recent changes \
             such as revocations are preserved",
        ));
    }
    replace(context, &client, (&old, new), yes).await
}

/// What a policy says of one tenant, to be changed.
pub(super) fn tenant_in<'a>(policy: &'a mut v1::Policy, name: &str) -> &'a mut v1::TenantPolicy {
    let at = policy.tenants.iter().position(|own| own.name == name).unwrap_or_else(|| {
        policy.tenants.push(v1::TenantPolicy { name: name.to_owned(), ..v1::TenantPolicy::default() });
        policy.tenants.len() - 1
    });
    &mut policy.tenants[at]
}

/// Tells what differs, and what new rules would keep. With `yes` it puts `new` in force.
pub(super) async fn replace(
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
        context.out.either(&json!({"change": line}), || line.clone());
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
    client.explain_retention(asked, count).await?;
    bar.finish_and_clear();
    let all = bar.position();
    context.out.either(&json!({"tenant": tenant.name, "studies": all}), || {
        format!(
            "\nNew retention dates in tenant {} (studies checked: {all}). Once applied, they cannot be shortened:",
            tenant.name
        )
    });
    let rows = by_rule.into_iter().map(|((rule, if_latest), (count, first, last))| {
        json!({"rule": rule, "if_latest": if_latest, "studies": count, "earliest": time_text(first), "latest": time_text(last)})
    });
    show(context.out, &["rule", "if_latest", "studies", "earliest", "latest"], rows);
    Ok(())
}
