//! The policy of a new cluster, and the explanation of a denial.

use pacsvault_authz::{
    GrantScope, Permission, Requester,
    policy::{Denial, decide},
};
use pacsvault_model::{ids::Tenant, origin::Principal, policy::Policy, wire::v1};

fn principal(text: &str) -> Principal {
    text.parse().expect("the principal is valid")
}

fn requester(certificate: &str, client: Option<&str>) -> Requester {
    Requester {
        client: client.map(str::to_owned),
        ..Requester::new(principal(certificate))
    }
}

/// A gateway without an unattended grant claims to act for a certificate that has one.
#[test]
fn claimed_client_cannot_make_a_request_unattended() {
    let mut policy = Policy::development().message().clone();
    for grant in &mut policy.grants {
        grant.unattended &= grant.subject != "gateway/*";
    }
    let policy = Policy::try_from(policy).expect("the policy is valid");
    let tenant: Tenant = "main".parse().expect("the name is valid");
    let gateway = requester("gateway/g", Some("operator/admin"));
    let scope = GrantScope::Tenant(&tenant);
    assert_eq!(
        decide(&policy, &gateway, Permission::DELETE, scope),
        Err(Denial::MfaRequired)
    );
}

#[test]
fn denial_names_the_command_that_grants_the_role() {
    let mut policy = Policy::development().message().clone();
    policy.grants.retain(|grant| grant.subject == "gateway/*");
    let initial = Policy::initial(&principal("operator/admin"));
    policy.grants.extend(initial.message().grants.clone());
    let policy = Policy::try_from(policy).expect("the policy is valid");
    let tenant: Tenant = "main".parse().expect("the name is valid");
    let main = GrantScope::Tenant(&tenant);
    let table = [
        (
            requester("operator/admin", None),
            Permission::READ,
            main,
            "operator/admin reader --tenant main",
        ),
        (
            requester("operator/other", None),
            Permission::ADMINISTER_ACCESS,
            GrantScope::Cluster,
            "operator/other access-admin --all-tenants --unattended",
        ),
        (
            requester("auditor/eve", None),
            Permission::STATUS,
            GrantScope::Anywhere,
            "auditor/eve auditor --all-tenants",
        ),
        (
            requester("backup/main", None),
            Permission::READ,
            main,
            "backup/main backup --all-tenants",
        ),
        // An AE title is chosen by the peer, and an administrator may paste the command.
        (
            requester("gateway/g", Some("ae/A'; reboot")),
            Permission::STORE,
            main,
            r"'ae/A'\''; reboot' writer --tenant main",
        ),
    ];
    for (requester, permission, scope, arguments) in table {
        let denial = decide(&policy, &requester, permission, scope).expect_err(arguments);
        let message = denial.into_error(&policy, permission, scope).to_string();
        let command = format!("`pacsvault access grant {arguments}`");
        assert!(message.ends_with(&command), "{message}");
    }
}

#[test]
fn read_limit_of_a_subject_precedes_that_of_its_group_and_its_kind() {
    let mut policy = Policy::development().message().clone();
    for (subject, limit) in [("user/*", 1), ("group/nurses", 2), ("user/alice", 3)] {
        policy.read_limits.push(v1::ReadLimit {
            subject: subject.to_owned(),
            max_patients_per_day: Some(limit),
            ..v1::ReadLimit::default()
        });
    }
    let policy = Policy::try_from(policy).expect("the policy is valid");
    let nurses = ["group/nurses".to_owned()];
    let limit = |subject, groups| {
        policy
            .read_limit(subject, groups)
            .map(|limit| limit.max_patients)
    };
    assert_eq!(limit("user/alice", &nurses[..]), Some(3));
    assert_eq!(limit("user/bob", &nurses), Some(2));
    assert_eq!(limit("user/carol", &[]), Some(1));
    assert_eq!(limit("ae/CT", &[]), None);
}
