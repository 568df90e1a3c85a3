//! The permissions that the policy grants to S3 access keys.

use pacsvault_authz::{
    GrantScope, Permission, Requester,
    policy::{Denial, decide},
};
use pacsvault_model::{ids::ObjectScope, policy::Policy, wire::v1};

/// Returns the initial policy with an access key `pacs` in the tenant `main`. Each grant is a
/// bucket and a role.
fn policy_with_access_key(grants: &[(&str, &str)]) -> v1::Policy {
    let grant = |&(bucket, role): &(&str, &str)| v1::BucketGrant {
        bucket: bucket.into(),
        roles: vec![role.into()],
    };
    let access_key = v1::AccessKey {
        name: "pacs".into(),
        id: "AKID".into(),
        encrypted_secret: "00".into(),
        tenant: "main".into(),
        grants: grants.iter().map(grant).collect(),
    };
    v1::Policy {
        access_keys: vec![access_key],
        ..Policy::development().message().clone()
    }
}

fn check(
    policy: &v1::Policy,
    client: &str,
    permission: Permission,
    scope: &str,
) -> Result<(), Denial> {
    let policy = Policy::try_from(policy.clone()).expect("the policy is valid");
    let scope = scope.parse::<ObjectScope>().ok();
    let client = Some(client.to_owned()).filter(|client| !client.is_empty());
    let requester = Requester {
        principal: "gateway/main".parse().expect("a principal"),
        client,
        person: None,
    };
    decide(
        &policy,
        &requester,
        permission,
        scope
            .as_ref()
            .map_or(GrantScope::Cluster, GrantScope::from_object_scope),
    )
}

#[test]
fn access_key_roles_apply_only_to_granted_buckets() {
    let policy = policy_with_access_key(&[
        ("*", "reader"),
        ("pacs-*", "writer"),
        ("old", "curator"),
        ("old", "operator"),
    ]);
    let required = [
        Permission::READ,
        Permission::STORE,
        Permission::DELETE,
        Permission::BYPASS_GOVERNANCE,
        Permission::CONTROL,
        Permission::AUDIT,
    ];
    for (scope, allowed) in [
        ("main/@other", "r....."),
        ("main/@pacs-1", "rw...."),
        ("main/@pacs", "r....."),
        ("main/@old", "r.db.."),
        ("main/@older", "r....."),
        ("main/@dicom-commitments", "......"),
        ("main/1.2", "......"),
        ("main", "......"),
        ("lab/@old", "......"),
        ("", "......"),
    ] {
        let results =
            required.map(|permission| check(&policy, "s3/pacs", permission, scope).is_ok());
        assert!(
            results
                .into_iter()
                .eq(allowed.chars().map(|mark| mark != '.')),
            "{scope}: {results:?}"
        );
    }
    for client in ["s3/unknown", "ae/pacs", ""] {
        assert!(
            check(&policy, client, Permission::BYPASS_GOVERNANCE, "main/@old").is_err(),
            "{client}"
        );
    }
}

#[test]
fn access_key_is_limited_by_gateway_permissions() {
    let policy = policy_with_read_only_gateway();
    let results = [
        Permission::READ,
        Permission::STORE,
        Permission::BYPASS_GOVERNANCE,
    ]
    .map(|permission| check(&policy, "s3/pacs", permission, "main/@old").is_ok());
    assert_eq!(results, [true, false, false]);
}

#[test]
fn blocking_access_key_or_gateway_denies_access() {
    for subject in ["s3/pacs", "s3/*", "gateway/main"] {
        let policy = v1::Policy {
            blocked: vec![subject.into()],
            ..policy_with_read_only_gateway()
        };
        assert!(
            check(&policy, "s3/pacs", Permission::READ, "main/@old").is_err(),
            "{subject}"
        );
    }
}

/// Returns a policy in which the access key has more roles than the gateways, which can only read.
fn policy_with_read_only_gateway() -> v1::Policy {
    let mut policy = policy_with_access_key(&[("*", "reader"), ("*", "writer"), ("*", "operator")]);
    policy
        .grants
        .iter_mut()
        .filter(|grant| grant.subject == "gateway/*")
        .for_each(|grant| grant.roles.truncate(1));
    policy
}
