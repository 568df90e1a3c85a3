//! Key pairs: who signs requests of S3, and in which buckets they have which roles.
//!
//! **Invariants.** A key pair has no roles but its own, and none outside its tenant. Studies it can only read, and only by a grant that names
//! their bucket in full.

use std::collections::BTreeSet;

use super::{Policy, check_label, ensure};
use crate::{
    encoding::{Parsed, text, v1},
    ids::{BucketName, STUDIES, Tenant},
};

/// The kind of the subjects of key pairs: a door, which gateways name once they have checked a signature.
pub const S3: &str = "s3";
/// Stands in the place of a secret for all but operators. Whoever has keys could open it: a backup could then delete from the vault.
pub const WITHHELD: &str = "(hidden)";
/// The roles that a key pair can have.
pub const KEY_PAIR_ROLES: [&str; 4] = ["reader", "writer", "curator", "operator"];

impl Policy {
    /// The key pair with this access key ID, unless it is revoked.
    pub fn key_pair(&self, id: &str) -> Option<&v1::AccessKey> {
        self.0.access_keys.iter().find(|pair| pair.id == id && !self.is_revoked(&subject_of(pair)))
    }
}

/// As the audit log names it.
pub fn subject_of(pair: &v1::AccessKey) -> String {
    format!("{S3}/{}", pair.name)
}

fn check_grant(grant: &v1::BucketGrant) -> Parsed<()> {
    // Three more letters make a name of every sound beginning.
    let name = grant.bucket.strip_suffix('*').map_or_else(|| grant.bucket.clone(), |start| format!("{start}aaa"));
    text::<BucketName>("access_keys.grants.bucket", &name)?;
    let roles = if grant.bucket == STUDIES { &KEY_PAIR_ROLES[..1] } else { &KEY_PAIR_ROLES };
    let is_known = !grant.roles.is_empty() && grant.roles.iter().all(|role| roles.contains(&role.as_str()));
    let rule = || {
        format!(
            "invalid roles {:?} for bucket {}: expected one or more of {}",
            grant.roles,
            grant.bucket,
            roles.join(", ")
        )
    };
    ensure(is_known, "access_keys.grants.roles", rule)
}

pub(super) fn check(pairs: &[v1::AccessKey]) -> Parsed<()> {
    let (mut names, mut ids) = (BTreeSet::new(), BTreeSet::new());
    pairs.iter().try_for_each(|pair| {
        check_label("access_keys.name", &pair.name)?;
        text::<Tenant>("access_keys.tenant", &pair.tenant)?;
        let is_plain = pair.id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        let rule = || format!("invalid access key ID {:?}: use 3 to 128 letters, digits, '-', '_' or '.'", pair.id);
        ensure(is_plain && (3..=128).contains(&pair.id.len()), "access_keys.id", rule)?;
        ensure(names.insert(&pair.name), "access_keys.name", || format!("{} is defined more than once", pair.name))?;
        ensure(ids.insert(&pair.id), "access_keys.id", || format!("{} is defined more than once", pair.id))?;
        let rule = || {
            format!("is missing for access key {}; create access keys with `pacsvault access-key create`", pair.name)
        };
        ensure(!pair.encrypted_secret.is_empty(), "access_keys.encrypted_secret", rule)?;
        pair.grants.iter().try_for_each(check_grant)
    })
}
