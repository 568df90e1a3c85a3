//! The `access` commands, which grant and revoke roles.

use pacsvault_cli_args::access::{Access, Roles};
use pacsvault_model::{
    policy::{ALL, key_pair::S3, kind_of},
    wire::v1,
};
use serde_json::{Value, json};

use super::{
    access_key::show_key_pairs,
    policy::{replace, whole},
};
use crate::{
    context::Context,
    failure::Failure,
    output::{Report, done, show},
};

pub fn show_grants(context: &Context, grants: &[v1::Grant]) {
    show(context.out, &["subject", "tenant", "roles", "unattended"], grants.iter().map(|grant| json!(grant)));
}

pub async fn run(context: &Context, command: Access) -> Result<(), Failure> {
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
            for subject in &policy.blocked {
                context.out.print(&BlockedSubject { subject });
            }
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

/// A subject that is denied all access.
struct BlockedSubject<'a> {
    subject: &'a str,
}

impl Report for BlockedSubject<'_> {
    fn json(&self) -> Value {
        json!({"blocked": self.subject})
    }

    fn text(&self) -> String {
        format!("Blocked: {}", self.subject)
    }
}
