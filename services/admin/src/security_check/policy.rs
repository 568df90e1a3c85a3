//! Finds the weak settings of the access policy.

use std::collections::BTreeSet;

use pacsvault_model::wire::v1::{Severity, WeakSetting};
use pacsvault_model::{
    policy::{ACCESS_ADMIN, BACKUP, WILDCARD, has_second_approver, matches_subject, subject_kind},
    wire::v1,
};
use pacsvault_security::weak_settings::WeakSettings;

/// The longest time without a leader for which a node should serve a subject that has been blocked.
const STALENESS_S_MAX: u32 = 300;
const ADMINISTRATIVE_ROLES: [&str; 2] = ["operator", ACCESS_ADMIN];
const READING_ROLES: [&str; 3] = ["reader", "curator", BACKUP];

/// Returns the weak settings of `policy`. `tenants_with_data` need not have settings of their own.
pub(super) fn find(policy: &v1::Policy, tenants_with_data: &[String]) -> Vec<WeakSetting> {
    let mut found = WeakSettings::default();
    for grant in &policy.grants {
        let mut blocked = policy.blocked.iter();
        if !blocked.any(|pattern| matches_subject(pattern, &grant.subject)) {
            check_grant(&mut found, policy, grant);
        }
    }
    if !has_second_approver(policy) {
        found.add(
            Severity::Medium,
            "policy-no-second-approver",
            "no other operator can approve or undo a change of the policy",
            "grant access-admin in all tenants to two users, or to two operator certificates with \
             --unattended",
        );
    }
    if policy.oidc.is_none() {
        found.add(
            Severity::Low,
            "policy-no-identity-provider",
            "users cannot sign in, so no operation can require multi-factor authentication",
            &edit_policy("add an [oidc] table"),
        );
    }
    if let Some(seconds) = policy.max_staleness_s
        && seconds > STALENESS_S_MAX
    {
        found.add(
            Severity::Low,
            "policy-slow-revocation",
            &format!("an isolated node keeps serving a blocked subject for {seconds} s"),
            &edit_policy("remove max_staleness"),
        );
    }
    let configured = policy.tenants.iter().map(|tenant| &tenant.name);
    for name in BTreeSet::from_iter(configured.chain(tenants_with_data)) {
        let settings = policy.tenants.iter().find(|tenant| tenant.name == *name);
        check_tenant(&mut found, name, &settings.cloned().unwrap_or_default());
    }
    found.into_vec()
}

fn check_grant(found: &mut WeakSettings, policy: &v1::Policy, grant: &v1::Grant) {
    let subject = &grant.subject;
    let (kind, name) = subject.split_once('/').unwrap_or_default();
    let all_roles: Vec<&str> = grant.roles.iter().map(String::as_str).collect();
    if name == WILDCARD {
        // These certificates are issued only for the purpose that such a grant describes.
        let severity = if ["gateway", "auditor", BACKUP].contains(&kind) {
            Severity::Medium
        } else {
            Severity::High
        };
        found.add(
            severity,
            "policy-wildcard-grant",
            &format!(
                "every subject of the kind {kind} has these roles in tenant {}: {}",
                grant.tenant,
                all_roles.join(", ")
            ),
            &format!(
                "grant the roles to individual subjects, then run `{}`",
                revoke_command(grant, &all_roles)
            ),
        );
    }
    if name == "anonymous" && ["web", "console"].contains(&kind) {
        found.add(
            Severity::Medium,
            "policy-anonymous-grant",
            &format!("{subject} has access wherever allow_anonymous is set"),
            &format!("run `{}`", revoke_command(grant, &all_roles)),
        );
    }
    let reading_roles: Vec<&str> = all_roles
        .iter()
        .copied()
        .filter(|role| READING_ROLES.contains(role))
        .collect();
    if !reading_roles.is_empty() && is_administrator(policy, subject) {
        found.add(
            Severity::Medium,
            "policy-administrator-reads-data",
            &format!(
                "{subject} has an administrative role and can read patient data in tenant {}",
                grant.tenant
            ),
            &format!(
                "use separate identities for the two tasks, and run `{}`",
                revoke_command(grant, &reading_roles)
            ),
        );
    }
    if grant.unattended && all_roles.contains(&"curator") {
        // A gateway needs this grant to delete S3 objects.
        let severity = if subject_kind(subject) == "gateway" {
            Severity::Low
        } else {
            Severity::Medium
        };
        // Without an identity provider, only an unattended grant can release a hold or erase data.
        let first_step = if policy.oidc.is_none() {
            "configure an identity provider so that curators can sign in, then "
        } else {
            ""
        };
        found.add(
            severity,
            "policy-unattended-deletion",
            &format!(
                "{subject} can delete data in tenant {} without a signed-in user",
                grant.tenant
            ),
            &format!(
                "unless the certificate serves S3 clients or a job that deletes data, {first_step}\
                 run `{}`",
                revoke_command(grant, &["curator"])
            ),
        );
    }
}

fn is_administrator(policy: &v1::Policy, subject: &str) -> bool {
    policy
        .grants
        .iter()
        .filter(|grant| matches_subject(&grant.subject, subject))
        .flat_map(|grant| &grant.roles)
        .any(|role| ADMINISTRATIVE_ROLES.contains(&role.as_str()))
}

fn check_tenant(found: &mut WeakSettings, name: &str, settings: &v1::TenantPolicy) {
    if !settings.require_approval {
        found.add(
            Severity::Medium,
            "tenant-no-approval",
            &format!("one person can delete data in tenant {name}"),
            &edit_policy(&format!(
                "set require_approval = true in the [[tenants]] table with name = \"{name}\" (add \
                 the table if it is missing)"
            )),
        );
    }
    let disabled_protections = [
        (
            settings.trash_retention_s == Some(0),
            "tenant-no-trash",
            "deletions cannot be undone",
            "trash_retention",
        ),
        (
            settings.max_deletions_per_hour == Some(0),
            "tenant-no-deletion-limit",
            "mass deletion is not suspended",
            "max_deletions_per_hour",
        ),
        (
            settings.max_sender_bytes_per_day == Some(0),
            "tenant-no-write-quota",
            "one sender can fill the cluster",
            "max_sender_size_per_day",
        ),
    ];
    for (is_disabled, check, consequence, key) in disabled_protections {
        if is_disabled {
            found.add(
                Severity::Medium,
                check,
                &format!("{consequence} in tenant {name}"),
                &edit_policy(&format!("remove {key} = 0 from tenant {name}")),
            );
        }
    }
}

fn edit_policy(change: &str) -> String {
    format!(
        "{change} in the output of `pacsvault access policy show`, and run `pacsvault access policy apply`"
    )
}

fn revoke_command(grant: &v1::Grant, roles: &[&str]) -> String {
    let subject = grant.subject.replace('\'', r"'\''");
    let scope = if grant.tenant == WILDCARD {
        "--all-tenants".to_owned()
    } else {
        format!("--tenant {}", grant.tenant)
    };
    format!(
        "pacsvault access revoke '{subject}' {} {scope}",
        roles.join(" ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn administrator(subject: &str) -> v1::Grant {
        v1::Grant {
            subject: subject.to_owned(),
            tenant: WILDCARD.to_owned(),
            roles: vec![ACCESS_ADMIN.to_owned()],
            unattended: subject_kind(subject) == "operator",
        }
    }

    fn policy(grants: &[(&str, &str)]) -> v1::Policy {
        let grants = grants.iter().map(|(subject, role)| v1::Grant {
            subject: (*subject).to_owned(),
            tenant: "main".to_owned(),
            roles: vec![(*role).to_owned()],
            unattended: false,
        });
        v1::Policy {
            grants: grants.chain([administrator("group/admins")]).collect(),
            oidc: Some(v1::Oidc::default()),
            ..v1::Policy::default()
        }
    }

    fn checks(policy: &v1::Policy) -> Vec<String> {
        let found = find(policy, &[]).into_iter();
        found.map(|setting| setting.check).collect()
    }

    #[test]
    fn individual_grants_are_not_reported() {
        let policy = policy(&[("ae/CT1", "writer"), ("operator/admin", "operator")]);
        assert!(checks(&policy).is_empty());
    }

    #[test]
    fn wildcard_grant_names_the_command_that_revokes_it() {
        let found = find(&policy(&[("ae/*", "reader")]), &[]);
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].severity(), Severity::High);
        let command = "`pacsvault access revoke 'ae/*' reader --tenant main`";
        assert!(found[0].remedy.ends_with(command), "{found:?}");
    }

    #[test]
    fn roles_from_separate_grants_are_combined() {
        let policy = policy(&[("user/kim", "operator"), ("user/kim", "reader")]);
        assert_eq!(checks(&policy), ["policy-administrator-reads-data"]);
    }

    #[test]
    fn missing_second_approver_is_reported() {
        for (second, is_missing) in [
            ("operator/second", false),
            ("operator/first", true),
            ("operator/blocked", true),
            ("user/kim", true),
        ] {
            let policy = v1::Policy {
                grants: ["operator/first", second].map(administrator).to_vec(),
                blocked: vec!["operator/blocked".to_owned()],
                ..policy(&[])
            };
            assert_eq!(
                checks(&policy) == ["policy-no-second-approver"],
                is_missing,
                "{second}"
            );
        }
    }

    #[test]
    fn disabled_tenant_protections_are_reported() {
        let mut policy = policy(&[]);
        policy.tenants.push(v1::TenantPolicy {
            name: "main".to_owned(),
            require_approval: true,
            trash_retention_s: Some(0),
            max_sender_bytes_per_day: Some(0),
            ..v1::TenantPolicy::default()
        });
        assert_eq!(
            checks(&policy),
            ["tenant-no-trash", "tenant-no-write-quota"]
        );
    }
}
