//! S3 access keys, and the roles that they have in each bucket.
//!
//! # Invariants
//!
//! - An access key has only the roles in its own grants, and has none outside its tenant.
//! - An access key can neither read nor modify studies.

use std::collections::BTreeSet;

use super::validation::{check_label, ensure};
use crate::{
    encoding::{Parsed, parse_text, v1},
    ids::{BucketName, Tenant},
};

/// The subject kind of access keys. After a gateway has verified the signature of a request, it
/// acts on behalf of the subject `s3/NAME`, where `NAME` is the key's name.
pub const S3: &str = "s3";
/// The placeholder that replaces an encrypted secret for all callers except operators. Without this
/// redaction, any caller that has the encryption keys, such as a backup job, could decrypt the
/// secret and use it to delete data from the cluster.
pub const REDACTED_SECRET: &str = "(hidden)";
/// The maximum length of an access key ID.
pub const ACCESS_KEY_ID_BYTES_MAX: usize = 128;
/// The roles that can be granted to an access key.
pub const ACCESS_KEY_ROLES: [&str; 4] = ["reader", "writer", "curator", "operator"];

/// Returns the subject that identifies an access key in the audit log.
pub fn access_key_subject(key: &v1::AccessKey) -> String {
    format!("{S3}/{}", key.name)
}

fn check_grant(grant: &v1::BucketGrant) -> Parsed<()> {
    // A pattern that ends in `*` is a prefix, which may be too short for a bucket name. To validate
    // it, append three letters and check the result as a bucket name.
    let name = grant
        .bucket
        .strip_suffix('*')
        .map_or_else(|| grant.bucket.clone(), |prefix| format!("{prefix}aaa"));
    parse_text::<BucketName>("access_keys.grants.bucket", &name)?;
    let roles_are_valid = !grant.roles.is_empty()
        && grant
            .roles
            .iter()
            .all(|role| ACCESS_KEY_ROLES.contains(&role.as_str()));
    let rule = || {
        format!(
            "invalid roles {:?} for bucket {}: expected one or more of {}",
            grant.roles,
            grant.bucket,
            ACCESS_KEY_ROLES.join(", ")
        )
    };
    ensure(roles_are_valid, "access_keys.grants.roles", rule)
}

pub(super) fn check(keys: &[v1::AccessKey]) -> Parsed<()> {
    let mut names = BTreeSet::new();
    let mut ids = BTreeSet::new();
    keys.iter().try_for_each(|key| {
        check_label("access_keys.name", &key.name)?;
        parse_text::<Tenant>("access_keys.tenant", &key.tenant)?;
        let has_valid_characters = key
            .id
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        let rule = || {
            format!(
                "invalid access key ID {:?}: use 3 to 128 letters, digits, '-', '_' or '.'",
                key.id
            )
        };
        ensure(
            has_valid_characters && (3..=ACCESS_KEY_ID_BYTES_MAX).contains(&key.id.len()),
            "access_keys.id",
            rule,
        )?;
        ensure(names.insert(&key.name), "access_keys.name", || {
            format!("{} is defined more than once", key.name)
        })?;
        ensure(ids.insert(&key.id), "access_keys.id", || {
            format!("{} is defined more than once", key.id)
        })?;
        let rule = || {
            format!(
                "is missing for access key {}; create access keys with `pacsvault access key \
                 create`",
                key.name
            )
        };
        ensure(
            !key.encrypted_secret.is_empty(),
            "access_keys.encrypted_secret",
            rule,
        )?;
        key.grants.iter().try_for_each(check_grant)
    })
}
