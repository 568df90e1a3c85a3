//! Evaluation of the access policy.
//!
//! # Invariants
//!
//! - [`decide`] makes the authoritative decision on whether a requester has a permission. An
//!   operation that no grant allows is denied, and blocking a subject overrides all of its grants.
//! - If a request passes through a gateway, the gateway must have the permission too. There are two
//!   exceptions. For emergency access, the gateway needs only the permission to read. For an
//!   access key that bypasses Object Lock, it needs only the permission to delete.
//! - An access token has only those permissions of its user that its scopes also cover.
//! - An S3 access key has only its own roles, and none outside its tenant. It cannot access
//!   studies.

use pacsvault_model::{
    ids::COMMITMENTS_BUCKET,
    origin::Principal,
    policy::{
        ACCESS_ADMIN, BACKUP, CERTIFICATE_KINDS, Person, Policy, SCOPE_PREFIX, WILDCARD,
        access_keys::S3, matches_subject, mfa_max_age_s, subject_kind,
    },
    wire::v1,
};

use crate::{Error, GrantScope, Permission};

/// The identities behind a request.
#[derive(Debug, Clone)]
pub struct Requester {
    /// The holder of the certificate.
    pub principal: Principal,
    /// The client that the certificate holder claims to act for, such as `ae/CT1`. The claim is not
    /// verified, so it does not exempt the certificate holder from its own permission check.
    ///
    /// A client cannot perform a destructive operation without a signed-in user, unless it is an S3
    /// access key and the certificate holder has an unattended grant.
    pub client: Option<String>,
    /// The user whose token accompanies the request.
    pub person: Option<Person>,
}

impl Requester {
    /// Returns a requester that presents only a certificate.
    pub fn new(principal: Principal) -> Self {
        Self {
            principal,
            client: None,
            person: None,
        }
    }

    /// Returns the user or client that the certificate holder acts for, if any.
    pub fn on_behalf_of(&self) -> Option<&String> {
        self.person
            .as_ref()
            .map(|person| &person.subject)
            .or(self.client.as_ref())
    }

    /// Returns the subject that originated the request.
    pub fn subject(&self) -> String {
        self.on_behalf_of()
            .cloned()
            .unwrap_or_else(|| self.principal.to_string())
    }

    /// Returns the groups of the signed-in user.
    pub fn groups(&self) -> &[String] {
        self.person.as_ref().map_or(&[], |person| &person.groups)
    }
}

/// The reason why the policy denies an operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Denial {
    /// This subject is blocked.
    Blocked(String),
    /// This subject does not have a required role.
    NoRole(String),
    /// The operation requires recent multi-factor authentication.
    MfaRequired,
    /// The access token of this application has no scope for the operation.
    NoScope(String),
}

impl Denial {
    /// Converts the denial into an error that explains it to the requester. The arguments must be
    /// those that were passed to [`decide`].
    pub fn into_error(
        self,
        policy: &Policy,
        permission: Permission,
        scope: GrantScope<'_>,
    ) -> Error {
        match self {
            Self::Blocked(subject) => Error::denied(format!("{subject} is blocked")),
            Self::NoRole(subject) => {
                Error::denied(describe_missing_role(&subject, permission, scope))
            }
            Self::NoScope(application) => Error::denied(format!(
                "the access token of {application} does not have the scope {SCOPE_PREFIX}{}",
                permission.roles().first().unwrap_or(&"reader")
            )),
            Self::MfaRequired => {
                let Some(oidc) = &policy.message().oidc else {
                    return Error::MfaRequired(
                        "this operation requires recent multi-factor authentication, but the \
                         policy has no identity provider; an access administrator can configure \
                         one, or grant the role to the certificate again with `--unattended`"
                            .to_owned(),
                    );
                };
                let acr = oidc.mfa_acr_values.join(" ");
                Error::MfaRequired(format!(
                    "this operation requires recent multi-factor authentication; run `pacsvault \
                     access login --mfa` (Bearer error=\"insufficient_user_authentication\"{}, \
                     max_age=\"{}\")",
                    if acr.is_empty() {
                        String::new()
                    } else {
                        format!(", acr_values=\"{acr}\"")
                    },
                    mfa_max_age_s(oidc)
                ))
            }
        }
    }
}

/// Decides whether `requester` has `permission` in `scope`.
///
/// A node needs no grant. Its own components call it under this identity, and its requests over the
/// network are limited by [`crate::certificate`] and [`crate::command::check_forwarded`] instead.
/// The roles of a signed-in user replace those of an operator's or auditor's certificate.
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
    // This closure fails if the subject lacks the permission. Otherwise it returns whether any
    // matching grant allows unattended use.
    let require_grant = |subject: &str, groups: &[String], permission: Permission| {
        let matching = subject_grants(policy, subject, groups)
            .filter(|grant| grant_allows(grant, permission, scope));
        matching
            .map(|grant| grant.unattended)
            .max()
            .ok_or_else(|| Denial::NoRole(subject.to_owned()))
    };
    // A gateway that forwards a request for emergency access only needs to be able to read.
    let certificate_permission = if permission == Permission::EMERGENCY {
        Permission::READ
    } else {
        permission
    };
    let access_key = requester
        .client
        .as_ref()
        .and_then(|client| client.strip_prefix(S3)?.strip_prefix('/'));
    let mut allows_destructive = match (&requester.principal, &requester.person) {
        // Gateways do not have the operator role. A gateway that bypasses Object Lock for an access
        // key therefore needs only the permission to delete.
        (gateway @ Principal::Gateway(_), None)
            if access_key.is_some() && permission == Permission::BYPASS_GOVERNANCE =>
        {
            require_grant(&gateway.to_string(), &[], Permission::DELETE)?
        }
        (Principal::Node(_), _) | (Principal::Operator(_) | Principal::Auditor(_), Some(_)) => true,
        (principal, Some(_)) => require_grant(&principal.to_string(), &[], certificate_permission)?,
        (principal, None) => require_grant(&principal.to_string(), &[], permission)?,
    };
    if let Some(client) = &requester.client {
        match access_key {
            // The claim can only restrict the request, whatever the grants of the named subject.
            None => {
                require_grant(client, &[], permission)?;
                allows_destructive = false;
            }
            Some(name) if access_key_allows(policy, name, permission, scope) => {}
            Some(_) => return Err(Denial::NoRole(client.clone())),
        }
    }
    if let Some(person) = &requester.person {
        // Only an operator can have an unattended grant, so the session of a link can do what the key can.
        let is_unattended = require_grant(&person.subject, &person.groups, permission)?;
        if let Some(application) = &person.application
            && !permission.is_granted_by(&application.roles)
        {
            return Err(Denial::NoScope(application.client_id.clone()));
        }
        allows_destructive = person.has_recent_mfa || is_unattended;
    }
    if permission.is_destructive() && !allows_destructive {
        Err(Denial::MfaRequired)
    } else {
        Ok(())
    }
}

/// Checks that none of the identities behind a request is blocked.
///
/// # Errors
/// Returns [`Denial::Blocked`] with the first blocked subject.
pub fn check_not_blocked(policy: &Policy, requester: &Requester) -> Result<(), Denial> {
    if policy.message().blocked.is_empty() {
        return Ok(());
    }
    let certificate = requester.principal.to_string();
    let mut subjects = [&certificate]
        .into_iter()
        .chain(requester.on_behalf_of())
        .chain(&requester.client)
        .chain(requester.groups());
    subjects
        .find(|subject| policy.is_blocked(subject))
        .map_or(Ok(()), |subject| Err(Denial::Blocked(subject.clone())))
}

/// Returns the grants of the subject that originated the request.
pub fn requester_grants(policy: &Policy, requester: &Requester) -> Vec<v1::Grant> {
    subject_grants(policy, &requester.subject(), requester.groups())
        .cloned()
        .collect()
}

/// Returns whether one of `grants` provides `permission` in `scope`.
///
/// Clients use this with the result of the `CheckAccess` RPC to avoid requests that a node would
/// deny and record in the audit log. It does not replace the node's decision.
pub fn grants_allow(grants: &[v1::Grant], permission: Permission, scope: GrantScope<'_>) -> bool {
    grants
        .iter()
        .any(|grant| grant_allows(grant, permission, scope))
}

/// Returns whether the grants of an S3 access key provide `permission` in a bucket of the key's own
/// tenant.
pub fn bucket_grants_allow<'a>(
    grants: impl IntoIterator<Item = &'a v1::BucketGrant>,
    permission: Permission,
    bucket: &str,
) -> bool {
    grants
        .into_iter()
        .any(|grant| covers_bucket(grant, bucket) && permission.is_granted_by(&grant.roles))
}

fn subject_grants<'a>(
    policy: &'a Policy,
    subject: &'a str,
    groups: &'a [String],
) -> impl Iterator<Item = &'a v1::Grant> {
    let applies = move |pattern: &str| {
        matches_subject(pattern, subject)
            || groups.iter().any(|group| matches_subject(pattern, group))
    };
    policy
        .message()
        .grants
        .iter()
        .filter(move |grant| applies(&grant.subject))
        .chain(policy.peer_grant(subject))
}

fn grant_allows(grant: &v1::Grant, permission: Permission, scope: GrantScope<'_>) -> bool {
    let covers_scope = match scope {
        GrantScope::Anywhere => true,
        GrantScope::Tenant(tenant) | GrantScope::Bucket(tenant, _) => {
            grant.tenant == WILDCARD || grant.tenant == tenant.as_str()
        }
        GrantScope::Cluster => grant.tenant == WILDCARD,
    };
    covers_scope && permission.is_granted_by(&grant.roles)
}

fn access_key_allows(
    policy: &Policy,
    name: &str,
    permission: Permission,
    scope: GrantScope<'_>,
) -> bool {
    let Some(key) = policy
        .message()
        .access_keys
        .iter()
        .find(|key| key.name == name)
    else {
        return false;
    };
    match scope {
        GrantScope::Anywhere => key
            .grants
            .iter()
            .any(|grant| permission.is_granted_by(&grant.roles)),
        GrantScope::Bucket(tenant, bucket) => {
            key.tenant == tenant.as_str()
                && bucket_grants_allow(&key.grants, permission, bucket.as_str())
        }
        GrantScope::Tenant(_) | GrantScope::Cluster => false,
    }
}

/// Returns whether `grant` applies to `bucket`. A wildcard never matches [`COMMITMENTS_BUCKET`].
pub fn covers_bucket(grant: &v1::BucketGrant, bucket: &str) -> bool {
    let matches_prefix = |prefix| bucket != COMMITMENTS_BUCKET && bucket.starts_with(prefix);
    grant.bucket == bucket || grant.bucket.strip_suffix('*').is_some_and(matches_prefix)
}

/// Returns the command that grants `role` to `subject` in `scope`, quoted for a POSIX shell. For
/// [`GrantScope::Anywhere`], the command applies to the administrator's current tenant.
fn grant_command(subject: &str, role: &str, scope: GrantScope<'_>) -> String {
    let is_plain =
        |character: char| character.is_ascii_alphanumeric() || "/-_.@".contains(character);
    let subject = if subject.chars().all(is_plain) {
        subject.to_owned()
    } else {
        format!("'{}'", subject.replace('\'', r"'\''"))
    };
    let scope = match scope {
        GrantScope::Anywhere => String::new(),
        GrantScope::Tenant(tenant) | GrantScope::Bucket(tenant, _) => format!(" --tenant {tenant}"),
        GrantScope::Cluster => " --all-tenants".to_owned(),
    };
    format!("pacsvault access grant {subject} {role}{scope}")
}

/// Describes the role that `subject` is missing, and how to grant it.
fn describe_missing_role(subject: &str, permission: Permission, scope: GrantScope<'_>) -> String {
    // These permissions cover one step of a task. Name the role that the whole task needs.
    let (permission, scope) = match permission {
        Permission::STORE_OR_CORRECT => (Permission::STORE, scope),
        Permission::EXPLAIN_DATES => (Permission::ADMINISTER_ACCESS, GrantScope::Cluster),
        _ => (permission, scope),
    };
    let kind = subject_kind(subject);
    if kind == "gateway" && permission.roles() == [ACCESS_ADMIN] {
        return "this operation is not available through a gateway; use the `pacsvault` command \
                with an operator certificate"
            .to_owned();
    }
    let is_backup = kind == BACKUP && permission.roles().contains(&BACKUP);
    let roles = permission.roles().join(" or ");
    let cause = match scope {
        GrantScope::Bucket(_, bucket) if kind == S3 => {
            return describe_missing_bucket_role(subject, permission, bucket.as_str());
        }
        _ if is_backup => format!("{subject} does not have the role {BACKUP}"),
        _ if permission.roles() == Permission::STATUS.roles() => format!("{subject} has no roles"),
        GrantScope::Anywhere => format!("{subject} does not have the role {roles} in any tenant"),
        GrantScope::Tenant(tenant) | GrantScope::Bucket(tenant, _) => {
            format!("{subject} does not have the role {roles} in tenant {tenant}")
        }
        GrantScope::Cluster => format!("{subject} does not have the cluster-wide role {roles}"),
    };
    if kind == S3 {
        return cause;
    }
    // Suggest the role that is named after the kind of certificate if it suffices. Otherwise,
    // suggest the first role, which is the least powerful.
    let (role, scope) = match scope {
        _ if is_backup => (BACKUP, GrantScope::Cluster),
        GrantScope::Anywhere if permission.roles().contains(&kind) => (kind, GrantScope::Cluster),
        _ if permission.roles().contains(&kind) => (kind, scope),
        _ => (*permission.roles().first().unwrap_or(&"reader"), scope),
    };
    let needs_user = kind == "gateway" && permission == Permission::MANAGE_PEERS;
    let unattended =
        if permission.is_destructive() && CERTIFICATE_KINDS.contains(&kind) && !needs_user {
            " --unattended"
        } else {
            ""
        };
    format!(
        "{cause}; an access administrator can run `{}{unattended}`",
        grant_command(subject, role, scope)
    )
}

/// Describes the role that an S3 access key is missing, and how to grant it.
fn describe_missing_bucket_role(subject: &str, permission: Permission, bucket: &str) -> String {
    let name = subject.split_once('/').map_or(subject, |(_, name)| name);
    let role = permission.roles().first().unwrap_or(&"reader");
    let note = if bucket == COMMITMENTS_BUCKET {
        " (wildcard grants do not include this bucket)"
    } else {
        ""
    };
    format!(
        "{subject} does not have the role {role} in bucket {bucket}{note}; an access administrator \
         can grant it with `pacsvault access key grant {name} --bucket {bucket} --role {role}`"
    )
}
