//! The policy of a new cluster, and the explanation of a denial.

use pacsvault_authz::{
    GrantScope, Permission, Requester,
    policy::{Denial, decide},
};
use pacsvault_model::{ids::Tenant, origin::Principal, policy::Policy};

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
