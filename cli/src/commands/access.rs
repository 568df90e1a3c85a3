//! The `access` commands, which grant and revoke roles.

use pacsvault_admin::grants::{grant_roles, revoke_roles};
use pacsvault_cli_args::access::{Access, Roles};
use pacsvault_model::{
    policy::{WILDCARD, access_keys::S3, subject_kind},
    wire::v1,
};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use super::{
    access_key::print_access_keys,
    credentials,
    policy::{fetch_full_policy, update},
};
use crate::commands::shared::study_names::print_study_records;
use crate::{
    context::Context,
    failure::Failure,
    output::{Report, print_records, report_done},
};

pub fn print_grants(context: &Context, grants: &[v1::Grant]) {
    print_records(
        context.out,
        &["subject", "tenant", "roles", "unattended"],
        grants.iter().map(|grant| json!(grant)),
    );
}

pub async fn run(context: &Context, command: Access) -> Result<(), Failure> {
    let client = context.connect()?;
    let grant_tenant = |roles: &Roles| {
        if roles.all_tenants {
            WILDCARD.to_owned()
        } else {
            client.config().tenant.to_string()
        }
    };
    let edit_policy = async |edit: &dyn Fn(&mut v1::Policy)| {
        let old = fetch_full_policy(&client).await?;
        let mut new = old.clone();
        edit(&mut new);
        update(context, &client, &old, new, true).await
    };
    match command {
        Access::List => {
            let policy = fetch_full_policy(&client).await?;
            print_grants(context, &policy.grants);
            if !policy.access_keys.is_empty() {
                if !context.out.json {
                    context
                        .out
                        .print_line("\nS3 access keys (subject s3/NAME):");
                }
                print_access_keys(context.out, &policy, &policy.access_keys);
            }
            for subject in &policy.blocked {
                context.out.print(&BlockedSubject { subject });
            }
            Ok(())
        }
        Access::Credentials => credentials::run(context, &client).await,
        Access::Limit { subject, warn, max } => {
            let limit = v1::ReadLimit {
                subject,
                warn_patients_per_day: warn,
                max_patients_per_day: max,
            };
            edit_policy(&|policy| {
                policy.read_limits.retain(|other| other.subject != limit.subject);
                policy.read_limits.extend(warn.or(max).map(|_| limit.clone()));
            })
            .await
        }
        Access::Grant { roles, .. } | Access::Revoke(roles)
            if subject_kind(&roles.subject) == S3 =>
        {
            let failure = Failure::usage(
                "cannot change the tenant roles of an access key: its roles are granted per bucket",
            );
            Err(failure
                .with_hint("use `pacsvault access key grant` or `pacsvault access key revoke`"))
        }
        Access::Grant { roles, unattended } => {
            let grant = v1::Grant {
                tenant: grant_tenant(&roles),
                subject: roles.subject,
                roles: roles.roles,
                unattended,
            };
            edit_policy(&|policy| grant_roles(policy, &grant)).await
        }
        Access::Revoke(roles) => {
            let grant = v1::Grant {
                tenant: grant_tenant(&roles),
                subject: roles.subject,
                roles: roles.roles,
                unattended: false,
            };
            edit_policy(&|policy| revoke_roles(policy, &grant)).await?;
            if let Some(ae_title) = grant.subject.strip_prefix("ae/")
                && let Some(peer) = pacsvault_client::cluster_config::get(&client)
                    .await?
                    .peers
                    .get(ae_title)
                && [WILDCARD, peer.tenant.as_str()].contains(&grant.tenant.as_str())
                && peer
                    .allow
                    .iter()
                    .any(|right| grant.roles.iter().any(|role| role == right.policy_role()))
            {
                return Err(Failure::usage(format!(
                    "{} still has one of these roles as a peer",
                    grant.subject
                ))
                .with_hint("change its rights with `pacsvault gateway peer set`"));
            }
            let wildcard_subject = format!("{}/*", subject_kind(&grant.subject));
            let still_grants_role = |other: &v1::Grant| {
                [&grant.subject, &wildcard_subject].contains(&&other.subject)
                    && [WILDCARD, &grant.tenant].contains(&other.tenant.as_str())
                    && other.roles.iter().any(|role| grant.roles.contains(role))
            };
            let policy = fetch_full_policy(&client).await?;
            let Some(other) = policy.grants.into_iter().find(still_grants_role) else {
                return Ok(());
            };
            let message = format!(
                "{} still has one of these roles through the grant to {} in tenant {}",
                grant.subject, other.subject, other.tenant
            );
            Err(Failure::usage(message).with_hint(
                "revoke that grant too, or deny the subject all access with `pacsvault access \
                 block`",
            ))
        }
        Access::Block { subject } => edit_policy(&|policy| {
            policy.blocked.retain(|blocked| *blocked != subject);
            policy.blocked.push(subject.clone());
        })
        .await
        .map_err(|failure| {
            if failure.code != ErrorCode::Usage || subject_kind(&subject) != "operator" {
                return failure;
            }
            failure.with_hint(
                "to block the last access administrator, enroll another operator \
                     with `pacsvault cluster host token`, run `pacsvault access grant operator/NAME \
                     access-admin --all-tenants --unattended`, and repeat this command with the \
                     new certificate",
            )
        }),
        Access::Unblock { subject } => {
            edit_policy(&|policy| policy.blocked.retain(|blocked| *blocked != subject)).await
        }
        Access::Emergency { patient, reason } => {
            let response = client
                .call(v1::EmergencyAccessRequest {
                    tenant: client.config().tenant.to_string(),
                    patient,
                    reason,
                })
                .await?;
            print_study_records(context.out, &client, &["study"], response.studies.iter().map(|study| json!({"study": study}))).await;
            report_done(
                context.out,
                "\nYou have emergency access to these studies for one hour. This access has been \
                 recorded and reported.",
            )
        }
    }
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
