//! The access policy: the roles granted in each tenant, and each tenant's retention settings. This
//! module validates and stores the policy, and `pacsvault-authz` evaluates it.
//!
//! # Invariants
//!
//! Every valid policy has an unattended grant of the access-admin role, in all tenants, to an
//! operator certificate. An unattended grant needs no signed-in user, so an outage of the identity
//! provider does not lock out all administrators.
//!
//! No gateway has that role. A request needs its role for both the user and the gateway, so a
//! compromised gateway cannot change the policy or enroll a host with the tokens of its users.

pub mod access_keys;
pub mod cold_rules;
mod validation;

use std::collections::{BTreeMap, BTreeSet};

pub use self::validation::{check_label, check_subject, subject_kind};
use self::{access_keys::access_key_subject, validation::ensure};
use access_keys::S3;
use prost::Message;

use crate::{
    config::ClusterConfig,
    encoding::{InvalidField, Parsed, parse_text, v1},
    ids::{Digest, ProfileName, Tenant},
    origin::Principal,
};

/// The names of all roles.
pub const ROLES: [&str; 11] = [
    "reader",
    "writer",
    "reconciler",
    "curator",
    "auditor",
    "operator",
    ACCESS_ADMIN,
    PEER_ADMIN,
    "emergency",
    BACKUP,
    "evictor",
];
/// The role that can change the policy. Its holder can grant any role, so it is separate from the
/// operator role, which must not lead to PHI.
pub const ACCESS_ADMIN: &str = "access-admin";
/// The role that can change the DICOM and HL7 peers of a tenant.
pub const PEER_ADMIN: &str = "peer-admin";
/// The roles and the kinds of subject that can give a two-person approval.
const APPROVER_ROLES: [&str; 4] = ["curator", "operator", ACCESS_ADMIN, PEER_ADMIN];
const APPROVER_KINDS: [&str; 3] = ["operator", "user", "group"];
/// The name of the backup role and certificate kind. It is also the purpose recorded for every read
/// by a backup certificate.
pub const BACKUP: &str = "backup";
/// The purposes that a caller can declare for an access. They are fixed values because free text
/// could contain PHI, which the audit log would keep permanently.
pub const PURPOSES: [&str; 7] = [
    "treatment",
    "payment",
    "operations",
    "research",
    "legal",
    "patient-request",
    BACKUP,
];
/// The subject kinds that are authenticated by a certificate.
pub const CERTIFICATE_KINDS: [&str; 4] = ["gateway", "operator", "auditor", BACKUP];
/// The subject kinds that a protocol front end (DIMSE, DICOMweb or the console) asserts on behalf
/// of its clients.
pub const FRONT_END_KINDS: [&str; 3] = ["ae", "web", "console"];
/// The wildcard. As a name, it matches every name. As a tenant, it matches all tenants and the
/// cluster itself.
pub const WILDCARD: &str = "*";
/// Precedes the name of a role in the OAuth scope that lets an access token use that role.
pub const SCOPE_PREFIX: &str = "pacsvault.";
/// The default time in seconds for which deleted versions can be restored.
const DEFAULT_TRASH_RETENTION_S: u32 = 30 * 86_400;
const DEFAULT_FEED_RETENTION_S: u32 = 14 * 86_400;
const DEFAULT_STUDY_STABLE_AFTER_S: u32 = 60;
/// A study keeps the delay that applied when it arrived, so a typing error must not be able to
/// postpone its event indefinitely.
const STUDY_STABLE_AFTER_S_MAX: u32 = 86_400;
/// The maximum encoded size of a policy, which allows about 5,000 grants. Larger organizations
/// grant roles to groups.
const POLICY_BYTES_MAX: usize = 256 << 10;
/// The maximum retention period in years, which exceeds a human lifetime. A retention date cannot
/// be shortened, so the limit prevents a typing error from locking data for centuries.
const RETENTION_YEARS_MAX: u32 = 150;

/// The identity of a user, taken from a verified token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Person {
    /// The subject: `user/NAME`, or `operator/NAME` for the session of a sign-in link.
    pub subject: String,
    /// The user's groups, each in the form `group/NAME`.
    pub groups: Vec<String>,
    /// Whether the user has recently completed multi-factor authentication.
    pub has_recent_mfa: bool,
    /// The application that acts for the user, if the token is an access token.
    pub application: Option<Application>,
}

/// The holder of an access token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Application {
    pub client_id: String,
    /// The roles whose permissions the token may use, as far as the user has them.
    pub roles: Vec<String>,
}

/// The numbers of different patients whose studies one subject reads in a day. 0 disables either.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReadLimit {
    /// Each multiple of this number raises a security warning.
    pub warn_patients: u32,
    /// Further patients are denied.
    pub max_patients: u32,
}

impl ReadLimit {
    pub const NONE: Self = Self {
        warn_patients: 0,
        max_patients: 0,
    };
    /// The limit of a subject that the policy does not name. It suits a radiologist who reads screening examinations all day.
    pub const STANDARD: Self = Self {
        warn_patients: 500,
        max_patients: 0,
    };
}

/// The settings of one tenant, with defaults applied.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct TenantSettings<'a> {
    /// Whether destructive operations require two-person approval.
    pub require_approval: bool,
    /// How long deleted versions can be restored, in milliseconds.
    pub trash_retention_ms: u64,
    /// The size of the trash, in content bytes, at which further deletions are rejected. `Some(0)`
    /// disables the limit, and `None` selects a fraction of the cluster's capacity.
    pub max_trash_bytes: Option<u64>,
    /// The deletion rate limit, or 0 for no limit.
    pub max_deletions_per_hour: u64,
    /// The content bytes that one sender can store within 24 hours. `Some(0)` disables the limit,
    /// and `None` selects a fraction of the cluster's capacity.
    pub max_sender_bytes_per_day: Option<u64>,
    /// The stored content bytes above which the cluster reports a warning.
    pub soft_quota_bytes: Option<u64>,
    /// The stored content bytes that writes cannot exceed.
    pub hard_quota_bytes: Option<u64>,
    /// The retention rules for the tenant's studies.
    pub retention_rules: &'a [v1::RetentionRule],
}

/// A validated [`v1::Policy`].
#[derive(Debug, Clone, PartialEq)]
pub struct Policy {
    message: v1::Policy,
    /// The roles that the peer records imply, by subject.
    peer_grants: BTreeMap<String, v1::Grant>,
}

impl Eq for Policy {}

impl Policy {
    /// Returns the policy of a new cluster. The certificate that initializes the cluster can
    /// administer it and grant roles. No subject can access data.
    pub fn initial(administrator: &Principal) -> Self {
        Self::administered_by(administrator.to_string())
    }

    /// Returns the policy that applies while no administrator is known: before a node has a
    /// catalog, and after the catalog was rebuilt from the volumes. Every operator certificate can
    /// administer the cluster. No subject can access data.
    pub fn fallback() -> Self {
        Self::administered_by(format!("operator/{WILDCARD}"))
    }

    /// Returns a permissive policy for development and tests. Operator certificates have almost all
    /// roles, gateways and their clients can access the tenant `main`, and backup certificates can
    /// read all tenants.
    pub fn development() -> Self {
        let grant = |kind: &str, tenant: &str, roles: &[&str]| v1::Grant {
            subject: format!("{kind}/{WILDCARD}"),
            tenant: tenant.to_owned(),
            roles: roles.iter().map(ToString::to_string).collect(),
            unattended: roles.contains(&"curator"),
        };
        let operator_roles = [
            "reader",
            "writer",
            "curator",
            "auditor",
            "operator",
            ACCESS_ADMIN,
        ];
        let grants = vec![
            grant("operator", WILDCARD, &operator_roles),
            grant("auditor", WILDCARD, &["auditor"]),
            grant("gateway", "main", &["reader", "writer", "curator"]),
            grant("ae", "main", &["reader", "writer"]),
            grant("web", "main", &["reader", "writer"]),
            grant("console", "main", &["reader"]),
            grant(BACKUP, WILDCARD, &[BACKUP]),
        ];
        Self::new(v1::Policy {
            grants,
            ..v1::Policy::default()
        })
    }

    fn new(message: v1::Policy) -> Self {
        Self {
            message,
            peer_grants: BTreeMap::new(),
        }
    }

    /// Returns a copy that also grants each peer the roles that its rights need in its tenant.
    #[must_use]
    pub fn with_peers(&self, config: &ClusterConfig) -> Self {
        let mut policy = Self::new(self.message.clone());
        for peer in config.peers.values().filter(|peer| !peer.allow.is_empty()) {
            let roles: BTreeSet<&str> =
                peer.allow.iter().map(|right| right.policy_role()).collect();
            let grant = v1::Grant {
                subject: format!("ae/{}", peer.ae_title),
                tenant: peer.tenant.to_string(),
                roles: roles.into_iter().map(str::to_owned).collect(),
                unattended: false,
            };
            policy.peer_grants.insert(grant.subject.clone(), grant);
        }
        policy
    }

    /// Returns the grant that the peer record of `subject` implies.
    pub fn peer_grant(&self, subject: &str) -> Option<&v1::Grant> {
        self.peer_grants.get(subject)
    }

    fn administered_by(subject: String) -> Self {
        Self::new(v1::Policy {
            grants: vec![administrator_grant(subject)],
            ..v1::Policy::default()
        })
    }

    /// Returns a copy in which `subjects` are the only access administrators, and are not blocked.
    ///
    /// # Errors
    ///
    /// Fails if the subjects are not certificates, or if none of them is an operator.
    pub fn with_administrators(&self, subjects: &[String]) -> Parsed<Self> {
        let grants = Vec::from_iter(subjects.iter().cloned().map(administrator_grant));
        let mut message = self.message.clone();
        message.grants.retain(|grant| !grants.contains(grant));
        for grant in &mut message.grants {
            grant.roles.retain(|role| role != ACCESS_ADMIN);
        }
        message.grants.retain(|grant| !grant.roles.is_empty());
        message.grants.extend_from_slice(&grants);
        for subject in subjects {
            message
                .blocked
                .retain(|pattern| !matches_subject(pattern, subject));
        }
        // An attacker must not be able to prevent this by filling the policy to its size limit.
        Self::try_from(message).or_else(|_| {
            Self::try_from(v1::Policy {
                version: self.message.version,
                grants,
                ..v1::Policy::default()
            })
        })
    }

    /// Returns the underlying Protobuf message.
    pub fn message(&self) -> &v1::Policy {
        &self.message
    }

    /// Returns a copy with the version number incremented.
    #[must_use]
    pub fn with_next_version(&self) -> Self {
        Self::new(v1::Policy {
            version: self.message.version.saturating_add(1),
            ..self.message.clone()
        })
    }

    /// Returns how long a node may serve requests without contact with a leader, in seconds.
    pub fn max_staleness_s(&self) -> u64 {
        self.message.max_staleness_s.unwrap_or(45).into()
    }

    /// Returns the settings of `tenant`, with defaults applied.
    pub fn settings(&self, tenant: &str) -> TenantSettings<'_> {
        let overrides = self.overrides(tenant);
        // Version 0 means that no policy has been stored yet. There is then no trash, no deletion
        // rate limit and no write quota by default.
        let (default_trash_retention_s, default_deletions_per_hour) = if self.message.version == 0 {
            (0, 0)
        } else {
            (DEFAULT_TRASH_RETENTION_S, 10_000)
        };
        TenantSettings {
            require_approval: overrides.is_some_and(|overrides| overrides.require_approval),
            trash_retention_ms: u64::from(
                overrides
                    .and_then(|overrides| overrides.trash_retention_s)
                    .unwrap_or(default_trash_retention_s),
            ) * 1_000,
            max_trash_bytes: overrides.and_then(|overrides| overrides.max_trash_bytes),
            max_deletions_per_hour: overrides
                .and_then(|overrides| overrides.max_deletions_per_hour)
                .unwrap_or(default_deletions_per_hour)
                .into(),
            max_sender_bytes_per_day: overrides
                .and_then(|overrides| overrides.max_sender_bytes_per_day)
                .or((self.message.version == 0).then_some(0)),
            soft_quota_bytes: overrides.and_then(|overrides| overrides.soft_quota_bytes),
            hard_quota_bytes: overrides.and_then(|overrides| overrides.hard_quota_bytes),
            retention_rules: overrides.map_or(&[], |overrides| &overrides.retention_rules),
        }
    }

    /// Returns the rules that move the studies of `tenant` to the cold tier. The list is empty if
    /// automatic tiering is disabled.
    pub fn cold_rules(&self, tenant: &str) -> Vec<v1::ColdRule> {
        self.overrides(tenant)
            .map(cold_rules::of_tenant)
            .unwrap_or_default()
    }

    /// Returns whether `tenant` has a rule that moves studies to the cold tier.
    pub fn has_cold_rules(&self, tenant: &str) -> bool {
        self.overrides(tenant).is_some_and(|overrides| {
            overrides.cold_after_s.is_some() || !overrides.cold_rules.is_empty()
        })
    }

    /// Returns the modalities that the cold tier rules of `tenant` name.
    pub fn cold_modalities(&self, tenant: &str) -> BTreeSet<&str> {
        self.overrides(tenant)
            .into_iter()
            .flat_map(|overrides| &overrides.cold_rules)
            .flat_map(|rule| &rule.modalities)
            .map(String::as_str)
            .collect()
    }

    /// Returns the profile for the cold studies of `tenant`, or `None` to use the cluster's default
    /// profile.
    pub fn cold_profile(&self, tenant: &str) -> Option<ProfileName> {
        self.overrides(tenant)?.cold_profile.as_ref()?.parse().ok()
    }

    /// Returns how long a study of `tenant` must go without new instances before it is stable.
    pub fn study_stable_after_ms(&self, tenant: &str) -> u64 {
        let seconds = self
            .overrides(tenant)
            .and_then(|overrides| overrides.study_stable_after_s);
        u64::from(seconds.unwrap_or(DEFAULT_STUDY_STABLE_AFTER_S)) * 1_000
    }

    /// Returns how long the change feed of `tenant` retains an event.
    pub fn feed_retention_ms(&self, tenant: &str) -> u64 {
        let seconds = self
            .overrides(tenant)
            .and_then(|overrides| overrides.feed_retention_s);
        u64::from(seconds.unwrap_or(DEFAULT_FEED_RETENTION_S)) * 1_000
    }

    /// Returns whether any tenant requires two-person approval.
    pub fn requires_approval(&self) -> bool {
        self.message
            .tenants
            .iter()
            .any(|tenant| tenant.require_approval)
    }

    /// Returns whether `new` changes the approvers, or could weaken a tenant that requires approval.
    /// Blocking a subject does not count, because the response to an incident cannot wait.
    pub fn is_weakened_by(&self, new: &Self) -> bool {
        let old = &self.message;
        self.approvers() != new.approvers()
            || old.oidc != new.message.oidc
            || self.max_staleness_s() < new.max_staleness_s()
            || old.blocked.iter().any(|subject| !new.is_blocked(subject))
            || old.tenants.iter().any(|tenant| {
                tenant.require_approval && new.overrides(&tenant.name) != Some(tenant)
            })
    }

    /// Returns the subject, tenant, role and `unattended` flag of each right to approve.
    fn approvers(&self) -> BTreeSet<(&String, &String, &String, bool)> {
        let mut approvers = BTreeSet::new();
        for grant in &self.message.grants {
            for role in &grant.roles {
                if APPROVER_KINDS.contains(&subject_kind(&grant.subject))
                    && APPROVER_ROLES.contains(&role.as_str())
                {
                    approvers.insert((&grant.subject, &grant.tenant, role, grant.unattended));
                }
            }
        }
        approvers
    }

    fn overrides(&self, tenant: &str) -> Option<&v1::TenantPolicy> {
        self.message
            .tenants
            .iter()
            .find(|overrides| overrides.name == tenant)
    }

    /// Returns the read limit that names `subject`, or else the first that names one of its `groups`, or
    /// else the first wildcard that matches.
    pub fn read_limit(&self, subject: &str, groups: &[String]) -> Option<ReadLimit> {
        let limits = || self.message.read_limits.iter();
        let limit = limits()
            .find(|limit| limit.subject == subject)
            .or_else(|| limits().find(|limit| groups.contains(&limit.subject)))
            .or_else(|| limits().find(|limit| matches_subject(&limit.subject, subject)))?;
        Some(ReadLimit {
            warn_patients: limit
                .warn_patients_per_day
                .unwrap_or(ReadLimit::STANDARD.warn_patients),
            max_patients: limit.max_patients_per_day.unwrap_or(0),
        })
    }

    /// Returns whether `subject` is blocked from all operations.
    pub fn is_blocked(&self, subject: &str) -> bool {
        self.message
            .blocked
            .iter()
            .any(|pattern| matches_subject(pattern, subject))
    }

    /// Returns the access key with this ID, unless it is blocked.
    pub fn access_key(&self, id: &str) -> Option<&v1::AccessKey> {
        self.message
            .access_keys
            .iter()
            .find(|key| key.id == id && !self.is_blocked(&access_key_subject(key)))
    }
}

/// Returns whether two certificates or two users can request and approve a change of `policy`. A
/// group or a wildcard is assumed to have several members.
pub fn has_second_approver(policy: &v1::Policy) -> bool {
    let mut first_of_kind = BTreeMap::new();
    policy.grants.iter().any(|grant| {
        let subject = &grant.subject;
        let kind = subject_kind(subject);
        let can_authenticate = match kind {
            "operator" => grant.unattended,
            "user" | "group" => policy.oidc.is_some(),
            _ => false,
        };
        let can_approve = can_authenticate
            && grant.tenant == WILDCARD
            && grant.roles.iter().any(|role| role == ACCESS_ADMIN)
            && !policy
                .blocked
                .iter()
                .any(|pattern| matches_subject(pattern, subject));
        can_approve
            && (kind == "group"
                || subject.ends_with(WILDCARD)
                || *first_of_kind.entry(kind).or_insert(subject) != subject)
    })
}

/// Returns whether `pattern`, which is a subject or `KIND/*`, matches `subject`.
pub fn matches_subject(pattern: &str, subject: &str) -> bool {
    pattern == subject
        || pattern
            .strip_suffix("/*")
            .is_some_and(|kind| kind == subject_kind(subject))
}

/// Returns the digest under which a JWT is revoked. It omits the signature, of which anyone can derive
/// a second valid form.
pub fn token_digest(token: &str) -> Digest {
    let signed = token.rsplit_once('.').map_or(token, |(signed, _)| signed);
    Digest::of(signed.as_bytes())
}

/// Returns how long a multi-factor authentication is considered recent, in seconds.
pub fn mfa_max_age_s(oidc: &v1::Oidc) -> u64 {
    oidc.mfa_max_age_s.unwrap_or(300).into()
}

/// Returns whether traffic to `url` is protected from interception, because it uses HTTPS or the
/// loopback interface.
pub fn is_safe_url(url: &str) -> bool {
    let authority = url
        .strip_prefix("http://")
        .and_then(|rest| rest.split('/').next()?.split_once(':'));
    url.starts_with("https://")
        || matches!(authority, Some(("127.0.0.1" | "localhost", port)) if port.parse::<u16>().is_ok())
}

fn administrator_grant(subject: String) -> v1::Grant {
    v1::Grant {
        subject,
        tenant: WILDCARD.to_owned(),
        roles: vec!["operator".to_owned(), ACCESS_ADMIN.to_owned()],
        unattended: true,
    }
}

fn check_grant(grant: &v1::Grant, kinds: &[&str]) -> Parsed<()> {
    check_subject("grants.subject", &grant.subject, kinds)?;
    if grant.tenant != WILDCARD {
        parse_text::<Tenant>("grants.tenant", &grant.tenant)?;
    }
    let roles_are_valid = !grant.roles.is_empty()
        && grant
            .roles
            .iter()
            .all(|role| ROLES.contains(&role.as_str()));
    ensure(roles_are_valid, "grants.roles", || {
        format!(
            "invalid roles {:?}: expected one or more of {}",
            grant.roles,
            ROLES.join(", ")
        )
    })?;
    let administers_access = grant.roles.iter().any(|role| role == ACCESS_ADMIN);
    ensure(
        !administers_access || subject_kind(&grant.subject) != "gateway",
        "grants.roles",
        || format!("a gateway cannot have {ACCESS_ADMIN}; to manage peers, grant it {PEER_ADMIN}"),
    )?;
    let rule = || {
        format!(
            "applies only to certificate subjects, and {} is not a certificate",
            grant.subject
        )
    };
    ensure(
        !grant.unattended || CERTIFICATE_KINDS.contains(&subject_kind(&grant.subject)),
        "grants.unattended",
        rule,
    )
}

fn check_tenant(tenant: &v1::TenantPolicy) -> Parsed<()> {
    parse_text::<Tenant>("tenants.name", &tenant.name)?;
    ensure(
        matches!(
            tenant.study_stable_after_s,
            None | Some(1..=STUDY_STABLE_AFTER_S_MAX)
        ),
        "tenants.study_stable_after",
        || format!("must be between 1s and {STUDY_STABLE_AFTER_S_MAX}s"),
    )?;
    ensure(
        tenant.feed_retention_s != Some(0),
        "tenants.feed_retention",
        || "must be at least 1".to_owned(),
    )?;
    ensure(tenant.cold_after_s != Some(0), "tenants.cold_after", || {
        "must be at least 1; omit it to disable automatic tiering".to_owned()
    })?;
    tenant
        .cold_profile
        .iter()
        .try_for_each(|name| parse_text::<ProfileName>("tenants.cold_profile", name).map(drop))?;
    cold_rules::check(tenant)?;
    // In other settings, 0 disables a limit. Here it would reject every write.
    for (field, limit_bytes) in [
        ("tenants.soft_quota", tenant.soft_quota_bytes),
        ("tenants.hard_quota", tenant.hard_quota_bytes),
    ] {
        ensure(limit_bytes != Some(0), field, || {
            "must be at least 1; omit it, or run `pacsvault storage quota clear`, to remove the limit"
                .to_owned()
        })?;
    }
    if let Some((soft_bytes, hard_bytes)) = tenant.soft_quota_bytes.zip(tenant.hard_quota_bytes) {
        ensure(soft_bytes <= hard_bytes, "tenants.soft_quota", || {
            format!("must not exceed the hard limit of {hard_bytes} bytes")
        })?;
    }
    let mut rule_names = BTreeSet::new();
    tenant.retention_rules.iter().try_for_each(|rule| {
        check_label("retention_rules.name", &rule.name)?;
        ensure(
            rule_names.insert(&rule.name),
            "retention_rules.name",
            || format!("{} is defined more than once", rule.name),
        )?;
        let longest_years = rule.years.max(rule.years_if_latest).max(rule.until_age);
        let describe_error = || {
            format!(
                "rule {} must set years, years_if_latest or until_age, and the largest value must \
                 be between 1 and {RETENTION_YEARS_MAX}",
                rule.name
            )
        };
        ensure(
            matches!(longest_years, Some(1..=RETENTION_YEARS_MAX)),
            "retention_rules",
            describe_error,
        )
    })
}

/// Replicas use this conversion to read policies from the Raft log, so a stricter check needs a
/// new cluster version.
impl TryFrom<v1::Policy> for Policy {
    type Error = InvalidField;
    fn try_from(message: v1::Policy) -> Parsed<Self> {
        let policy = Self::new(message);
        let unchecked = &policy.message;
        let size = v1::Policy {
            version: 0,
            ..unchecked.clone()
        }
        .encoded_len();
        ensure(size <= POLICY_BYTES_MAX, "grants", || {
            format!(
                "the policy exceeds the limit of {POLICY_BYTES_MAX} bytes; grant roles to groups \
                 instead of individual users"
            )
        })?;
        ensure(policy.max_staleness_s() >= 5, "max_staleness", || {
            "must be at least 5s".to_owned()
        })?;
        let mut kinds = [&CERTIFICATE_KINDS[..], &["user", "group"], &FRONT_END_KINDS].concat();
        unchecked
            .grants
            .iter()
            .try_for_each(|grant| check_grant(grant, &kinds))?;
        for limit in &unchecked.read_limits {
            check_subject("read_limits.subject", &limit.subject, &kinds)?;
            ensure(limit.subject != "group/*", "read_limits.subject", || {
                "use user/* for all users".to_owned()
            })?;
        }
        access_keys::check(&unchecked.access_keys)?;
        kinds.extend(["node", S3]);
        let mut subjects = unchecked
            .grants
            .iter()
            .map(|grant| &grant.subject)
            .chain(unchecked.read_limits.iter().map(|limit| &limit.subject))
            .chain(&unchecked.blocked);
        let has_valid_wildcard = |subject: &String| {
            !subject.contains('*') || *subject == format!("{}/*", subject_kind(subject))
        };
        ensure(subjects.all(has_valid_wildcard), "grants.subject", || {
            "the wildcard must replace the entire name, as in KIND/*".to_owned()
        })?;
        unchecked
            .blocked
            .iter()
            .try_for_each(|subject| check_subject("blocked", subject, &kinds))?;
        let mut tenant_names = BTreeSet::new();
        for tenant in &unchecked.tenants {
            check_tenant(tenant)?;
            ensure(tenant_names.insert(&tenant.name), "tenants.name", || {
                format!("{} is defined more than once", tenant.name)
            })?;
        }
        if let Some(oidc) = &unchecked.oidc {
            ensure(is_safe_url(&oidc.issuer), "oidc.issuer", || {
                "must start with https://".to_owned()
            })?;
            ensure(!oidc.client_id.is_empty(), "oidc.client_id", || {
                "must be set".to_owned()
            })?;
        }
        let can_change_policy = |grant: &v1::Grant| {
            (grant.subject == "operator/*"
                || matches!(grant.subject.parse(), Ok(Principal::Operator(_))))
                && (grant.unattended
                    && grant.tenant == WILDCARD
                    && !policy.is_blocked(&grant.subject))
                && grant.roles.iter().any(|role| role == ACCESS_ADMIN)
        };
        ensure(
            unchecked.grants.iter().any(can_change_policy),
            "grants",
            || {
                "this policy could lock out all operators; keep at least one unattended grant of \
                 the access-admin role in tenant \"*\" to an operator certificate"
                    .to_owned()
            },
        )?;
        Ok(policy)
    }
}
