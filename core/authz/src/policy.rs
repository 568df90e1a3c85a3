//! Evaluation of the access policy.
//!
//! **Invariants.**
//! - [`decide`] is the only function that authorizes an operation. An operation that no grant allows is denied, and
//!   blocking a subject overrides all of its grants.
//! - A request that passes through a gateway never has more permissions than the gateway.
//! - An S3 access key has only its own roles, and none outside its tenant. It can read studies only through a grant
//!   that names their bucket without a wildcard.

use pacsvault_model::{
    ids::STUDIES,
    origin::Principal,
    policy::{ALL, BACKUP, Person, Policy, key_pair::S3, kind_of, matches_subject, mfa_max_age_s},
    wire::v1,
};

use crate::{Error, GrantScope, Permission};

/// The identities behind a request.
#[derive(Debug, Clone)]
pub struct Requester {
    /// The holder of the certificate.
    pub principal: Principal,
    /// The client that the certificate holder claims to act for, such as `ae/CT1`. The claim is not verified, so it can
    /// only reduce the permissions of the request.
    pub client: Option<String>,
    /// The user whose token accompanies the request.
    pub person: Option<Person>,
}

impl Requester {
    /// Returns a requester that presents only a certificate.
    pub fn new(principal: Principal) -> Self {
        Self { principal, client: None, person: None }
    }

    /// Returns the user or client that the certificate holder acts for, if any.
    pub fn on_behalf_of(&self) -> Option<&String> {
        self.person.as_ref().map(|person| &person.subject).or(self.client.as_ref())
    }

    /// Returns the subject that originated the request.
    pub fn subject(&self) -> String {
        self.on_behalf_of().cloned().unwrap_or_else(|| self.principal.to_string())
    }

    fn groups(&self) -> &[String] {
        self.person.as_ref().map_or(&[], |person| &person.groups)
    }
}

/// The reason why the policy denies an operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Denial {
    /// This subject is blocked.
    Revoked(String),
    /// This subject does not have a required role.
    NoRole(String),
    /// The operation requires recent multi-factor authentication.
    StepUp,
}

impl Denial {
    /// Converts the result of [`decide`] for these arguments into an error that explains it to the requester.
    pub fn into_error(self, policy: &Policy, permission: Permission, scope: GrantScope<'_>) -> Error {
        match self {
            Self::Revoked(subject) => Error::denied(format!("{subject} is blocked")),
            Self::NoRole(subject) => Error::denied(missing_role(&subject, permission, scope)),
            Self::StepUp => {
                let oidc = policy.message().oidc.clone().unwrap_or_default();
                let acr = oidc.mfa_acr_values.join(" ");
                Error::MfaRequired(format!(
                    "this operation requires recent multi-factor authentication; run `pacsvault auth login --mfa` \
                     (Bearer error=\"insufficient_user_authentication\"{}, max_age=\"{}\")",
                    if acr.is_empty() { String::new() } else { format!(", acr_values=\"{acr}\"") },
                    mfa_max_age_s(&oidc)
                ))
            }
        }
    }
}

/// Decides whether `requester` has `permission` in `scope`.
///
/// A node has every permission, because it holds the entire catalog. The roles of a signed-in user replace those of an
/// operator's or auditor's certificate.
///
/// # Errors
/// Returns the reason for the denial.
pub fn decide(
    policy: &Policy,
    requester: &Requester,
    permission: Permission,
    scope: GrantScope<'_>,
) -> Result<(), Denial> {
    check_not_blocked(policy, requester)?;
    // If the subject has the permission, returns whether it was granted for unattended use.
    let holds = |subject: &str, groups: &[String], permission: Permission| {
        let matching = subject_grants(policy, subject, groups).filter(|grant| grant_allows(grant, permission, scope));
        matching.map(|grant| grant.unattended).max().ok_or_else(|| Denial::NoRole(subject.to_owned()))
    };
    // A gateway that forwards a request for emergency access only needs to be able to read.
    let of_certificate = if permission == Permission::EMERGENCY { Permission::READ } else { permission };
    let access_key = requester.client.as_ref().and_then(|client| client.strip_prefix(S3)?.strip_prefix('/'));
    let mut may_destroy = match (&requester.principal, &requester.person) {
        // Gateways do not have the operator role. To act for an access key that has it, they must be able to delete.
        (gateway @ Principal::Gateway(_), None)
            if access_key.is_some() && permission == Permission::BYPASS_GOVERNANCE =>
        {
            holds(&gateway.to_string(), &[], Permission::DELETE)?
        }
        (Principal::Node(_), _) | (Principal::Operator(_) | Principal::Auditor(_), Some(_)) => true,
        (principal, Some(_)) => holds(&principal.to_string(), &[], of_certificate)?,
        (principal, None) => holds(&principal.to_string(), &[], permission)?,
    };
    if let Some(client) = &requester.client {
        match access_key {
            None => may_destroy = holds(client, &[], permission)?,
            Some(name) if access_key_allows(policy, name, permission, scope) => {}
            Some(_) => return Err(Denial::NoRole(client.clone())),
        }
    }
    if let Some(person) = &requester.person {
        holds(&person.subject, &person.groups, permission)?;
        may_destroy = person.stepped_up;
    }
    if permission.is_destructive() && !may_destroy { Err(Denial::StepUp) } else { Ok(()) }
}

/// Checks that none of the identities behind a request is blocked.
///
/// # Errors
/// Returns [`Denial::Revoked`] with the first blocked subject.
pub fn check_not_blocked(policy: &Policy, requester: &Requester) -> Result<(), Denial> {
    if policy.message().blocked.is_empty() {
        return Ok(());
    }
    let certificate = requester.principal.to_string();
    let mut subjects =
        [&certificate].into_iter().chain(requester.on_behalf_of()).chain(&requester.client).chain(requester.groups());
    subjects.find(|subject| policy.is_revoked(subject)).map_or(Ok(()), |subject| Err(Denial::Revoked(subject.clone())))
}

/// Returns the grants of the subject that originated the request.
pub fn grants_of(policy: &Policy, requester: &Requester) -> Vec<v1::Grant> {
    subject_grants(policy, &requester.subject(), requester.groups()).cloned().collect()
}

/// Returns whether one of `grants` provides `permission` in `scope`.
///
/// Clients use this with the result of the `CheckAccess` RPC to avoid requests that a node would deny and record in the
/// audit log. It does not replace the node's decision.
pub fn grants_allow(grants: &[v1::Grant], permission: Permission, scope: GrantScope<'_>) -> bool {
    grants.iter().any(|grant| grant_allows(grant, permission, scope))
}

/// Returns whether the grants of an S3 access key provide `permission` in a bucket of the key's own tenant.
pub fn bucket_grants_allow<'a>(
    grants: impl IntoIterator<Item = &'a v1::BucketGrant>,
    permission: Permission,
    bucket: &str,
) -> bool {
    grants.into_iter().any(|grant| covers_bucket(grant, bucket) && permission.is_granted_by(&grant.roles))
}

fn subject_grants<'a>(
    policy: &'a Policy,
    subject: &'a str,
    groups: &'a [String],
) -> impl Iterator<Item = &'a v1::Grant> {
    let applies = move |pattern: &str| {
        matches_subject(pattern, subject) || groups.iter().any(|group| matches_subject(pattern, group))
    };
    policy.message().grants.iter().filter(move |grant| applies(&grant.subject))
}

fn grant_allows(grant: &v1::Grant, permission: Permission, scope: GrantScope<'_>) -> bool {
    let covers_scope = match scope {
        GrantScope::Anywhere => true,
        GrantScope::Tenant(tenant) | GrantScope::Bucket(tenant, _) => {
            grant.tenant == ALL || grant.tenant == tenant.as_str()
        }
        GrantScope::Cluster => grant.tenant == ALL,
    };
    covers_scope && permission.is_granted_by(&grant.roles)
}

fn access_key_allows(policy: &Policy, name: &str, permission: Permission, scope: GrantScope<'_>) -> bool {
    let Some(key) = policy.message().access_keys.iter().find(|key| key.name == name) else { return false };
    match scope {
        GrantScope::Anywhere => key.grants.iter().any(|grant| permission.is_granted_by(&grant.roles)),
        GrantScope::Tenant(tenant) => {
            key.tenant == tenant.as_str() && bucket_grants_allow(&key.grants, permission, STUDIES)
        }
        GrantScope::Bucket(tenant, bucket) => {
            key.tenant == tenant.as_str() && bucket_grants_allow(&key.grants, permission, bucket.as_str())
        }
        GrantScope::Cluster => false,
    }
}

/// Returns whether `grant` applies to `bucket`. A wildcard never matches the bucket of studies.
pub fn covers_bucket(grant: &v1::BucketGrant, bucket: &str) -> bool {
    let matches_prefix = |prefix| bucket != STUDIES && bucket.starts_with(prefix);
    grant.bucket == bucket || grant.bucket.strip_suffix('*').is_some_and(matches_prefix)
}

/// Describes the role that `subject` is missing.
fn missing_role(subject: &str, permission: Permission, scope: GrantScope<'_>) -> String {
    let kind = kind_of(subject);
    if kind == BACKUP && permission.roles().contains(&BACKUP) {
        return format!(
            "{subject} does not have the role {BACKUP}; an operator can grant it with `pacsvault access grant \
             {subject} {BACKUP} --all-tenants`"
        );
    }
    let roles = permission.roles().join(" or ");
    match scope {
        GrantScope::Bucket(_, bucket) if kind == S3 => missing_bucket_role(subject, permission, bucket.as_str()),
        GrantScope::Tenant(_) if kind == S3 => missing_bucket_role(subject, permission, STUDIES),
        _ if permission.roles() == Permission::STATUS.roles() => format!("{subject} has no roles"),
        GrantScope::Anywhere => format!("{subject} does not have the role {roles} in any tenant"),
        GrantScope::Tenant(tenant) | GrantScope::Bucket(tenant, _) => {
            format!("{subject} does not have the role {roles} in tenant {tenant}")
        }
        GrantScope::Cluster => format!("{subject} does not have the cluster-wide role {roles}"),
    }
}

/// Describes the role that an S3 access key is missing, and how to grant it.
fn missing_bucket_role(subject: &str, permission: Permission, bucket: &str) -> String {
    let name = subject.split_once('/').map_or(subject, |(_, name)| name);
    let role = permission.roles().first().unwrap_or(&"reader");
    let note = if bucket == STUDIES { " (wildcard grants do not include this bucket)" } else { "" };
    format!(
        "{subject} does not have the role {role} in bucket {bucket}{note}; an operator can grant it with `pacsvault \
         access-key grant {name} --bucket {bucket} --role {role}`"
    )
}
