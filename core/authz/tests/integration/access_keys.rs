//! The permissions that the policy grants to S3 access keys.

use pacsvault_authz::{
    GrantScope, Permission, Requester,
    policy::{Denial, decide},
};
use pacsvault_model::{ids::Extent, policy::Policy, wire::v1};

/// The first policy, with the key pair `pacs` of the tenant `main`.
fn with_key_pair(grants: &[(&str, &str)]) -> v1::Policy {
    let grant = |&(bucket, role): &(&str, &str)| v1::BucketGrant { bucket: bucket.into(), roles: vec![role.into()] };
    let (name, id, encrypted_secret, tenant) = ("pacs".into(), "AKID".into(), "00".into(), "main".into());
    let pair = v1::AccessKey { name, id, encrypted_secret, tenant, grants: grants.iter().map(grant).collect() };
    v1::Policy { access_keys: vec![pair], ..Policy::first().message().clone() }
}

fn check(policy: &v1::Policy, door: &str, permission: Permission, extent: &str) -> Result<(), Denial> {
    let (policy, extent) = (Policy::try_from(policy.clone()).expect("sound"), extent.parse::<Extent>().ok());
    let door = Some(door.to_owned()).filter(|door| !door.is_empty());
    let requester = Requester { principal: "gateway/main".parse().expect("a principal"), client: door, person: None };
    decide(&policy, &requester, permission, extent.as_ref().map_or(GrantScope::Cluster, GrantScope::of))
}

#[test]
fn a_key_pair_has_its_roles_in_its_buckets_and_nowhere_else() {
    let policy = with_key_pair(&[("*", "reader"), ("pacs-*", "writer"), ("old", "curator"), ("old", "operator")]);
    let required = [
        Permission::READ,
        Permission::STORE,
        Permission::DELETE,
        Permission::BYPASS_GOVERNANCE,
        Permission::CONTROL,
        Permission::AUDIT,
    ];
    for (extent, allowed) in [
        ("main/@other", "r....."),
        ("main/@pacs-1", "rw...."),
        ("main/@pacs", "r....."),
        ("main/@old", "r.db.."),
        ("main/@older", "r....."),
        ("main/@studies", "......"),
        ("main/1.2", "......"),
        ("main", "......"),
        ("lab/@old", "......"),
        ("", "......"),
    ] {
        let told = required.map(|permission| check(&policy, "s3/pacs", permission, extent).is_ok());
        assert!(told.into_iter().eq(allowed.chars().map(|mark| mark != '.')), "{extent}: {told:?}");
    }
    for door in ["s3/unknown", "ae/pacs", ""] {
        assert!(check(&policy, door, Permission::BYPASS_GOVERNANCE, "main/@old").is_err(), "{door}");
    }
}

#[test]
fn studies_are_only_read_and_only_by_a_grant_that_names_them() {
    let policy = with_key_pair(&[("studies", "reader"), ("stud*", "writer"), ("*", "curator")]);
    let told = [Permission::READ, Permission::STORE, Permission::DELETE]
        .map(|permission| check(&policy, "s3/pacs", permission, "main/1.2"));
    assert_eq!(told.map(|it| it.is_ok()), [true, false, false]);
    assert!(Policy::try_from(with_key_pair(&[("studies", "writer")])).is_err());
}

#[test]
fn a_key_pair_may_no_more_than_its_gateway_and_nothing_once_it_is_revoked() {
    let mut policy = with_key_pair(&[("*", "reader"), ("*", "writer"), ("*", "operator")]);
    policy.grants.iter_mut().filter(|grant| grant.subject == "gateway/*").for_each(|grant| grant.roles.truncate(1));
    let may = |policy: &v1::Policy, permission| check(policy, "s3/pacs", permission, "main/@old").is_ok();
    assert_eq!(
        [Permission::READ, Permission::STORE, Permission::BYPASS_GOVERNANCE].map(|it| may(&policy, it)),
        [true, false, false]
    );
    for revoked in ["s3/pacs", "s3/*", "gateway/main"] {
        assert!(!may(&v1::Policy { blocked: vec![revoked.into()], ..policy.clone() }, Permission::READ), "{revoked}");
    }
}
