//! The access policy: the roles granted in each tenant, and each tenant's retention settings. This module validates and
//! stores the policy, and `pacsvault-authz` evaluates it.
//!
//! **Invariants.** At least one operator certificate can always change the policy, even while the identity provider is
//! unavailable.

pub mod key_pair;

use std::collections::BTreeSet;

use key_pair::S3;
use prost::Message;

use crate::{
    encoding::{Invalid, Parsed, text, v1},
    ids::{NodeName, ProfileName, Tenant},
    origin::{ON_BEHALF_OF_BYTES_MAX, Principal},
};

/// All roles.
pub const ROLES: [&str; 7] = ["reader", "writer", "curator", "auditor", "operator", "emergency", BACKUP];
/// A role, a kind of certificate, and the purpose of all that such a certificate reads.
pub const BACKUP: &str = "backup";
/// Why somebody may say that they ask. Words, not texts: they stay in the audit log for ever.
pub const PURPOSES: [&str; 7] = ["treatment", "payment", "operations", "research", "legal", "patient-request", BACKUP];
/// Kinds of subjects that certificates prove.
const CERTIFICATES: [&str; 4] = ["gateway", "operator", "auditor", BACKUP];
/// Kinds of subjects that a door names by its own word.
pub const DOORS: [&str; 3] = ["ae", "web", "console"];
/// Stands for every name, and for all tenants with the cluster itself.
pub const ALL: &str = "*";
/// For so many seconds what was deleted can be restored, unless its tenant says otherwise.
const TRASH_S: u32 = 30 * 86_400;
/// Some 5,000 grants. More people are granted to by their groups.
const BYTES_MAX: usize = 256 << 10;
/// Longer than a life. A date cannot be taken back, so a slip must not make centuries.
const YEARS_MAX: u32 = 150;

/// What a verified token says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Person {
    /// `user/NAME`.
    pub subject: String,
    /// `group/NAME` each.
    pub groups: Vec<String>,
    /// They have shown a strong factor lately.
    pub stepped_up: bool,
}

/// What one tenant wants, with the defaults filled in.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Settings<'a> {
    /// Destructive operations need a second person.
    pub require_approval: bool,
    /// How long what was deleted can be restored.
    pub trash_ms: u64,
    /// Content bytes in the trash from which nothing is deleted; 0: no limit. `None`: a share of all room.
    pub max_trash_bytes: Option<u64>,
    /// 0: no limit.
    pub max_deletions_per_hour: u64,
    /// How long studies stay.
    pub rules: &'a [v1::RetentionRule],
}

/// A [`v1::Policy`] that was checked.
#[derive(Debug, Clone, PartialEq)]
pub struct Policy(v1::Policy);

impl Eq for Policy {}

impl Policy {
    /// The policy of a new cluster: gateways and their doors reach the tenant `main`, and no other. Backups read all.
    pub fn first() -> Self {
        let mut first = Self::granting("main");
        let subject = format!("{BACKUP}/{ALL}");
        let tenant = ALL.to_owned();
        first.0.grants.push(v1::Grant { subject, tenant, roles: vec![BACKUP.to_owned()], unattended: false });
        first
    }

    /// Returns the policy that applies until the first policy is stored. It gives gateways access to all tenants.
    pub fn fallback() -> Self {
        Self::granting(ALL)
    }

    fn granting(tenant: &str) -> Self {
        let grant = |kind: &str, tenant: &str, roles: &[&str]| v1::Grant {
            subject: format!("{kind}/{ALL}"),
            tenant: tenant.to_owned(),
            roles: roles.iter().map(ToString::to_string).collect(),
            unattended: roles.contains(&"curator"),
        };
        let grants = vec![
            grant("operator", ALL, &["reader", "writer", "curator", "auditor", "operator"]),
            grant("auditor", ALL, &["auditor"]),
            grant("gateway", tenant, &["reader", "writer", "curator"]),
            grant("ae", tenant, &["reader", "writer"]),
            grant("web", tenant, &["reader", "writer"]),
            grant("console", tenant, &["reader"]),
        ];
        Self(v1::Policy { grants, ..v1::Policy::default() })
    }

    /// What it says.
    pub fn message(&self) -> &v1::Policy {
        &self.0
    }

    /// The same as the next version.
    #[must_use]
    pub fn next(&self) -> Self {
        Self(v1::Policy { version: self.0.version.saturating_add(1), ..self.0.clone() })
    }

    /// For how many seconds a node serves without having reached a leader.
    pub fn max_staleness_s(&self) -> u64 {
        self.0.max_staleness_s.unwrap_or(45).into()
    }

    /// What `tenant` wants.
    pub fn settings(&self, tenant: &str) -> Settings<'_> {
        let own = self.0.tenants.iter().find(|own| own.name == tenant);
        let (trash_s, deletions) = if self.0.version == 0 { (0, 0) } else { (TRASH_S, 10_000) };
        Settings {
            require_approval: own.is_some_and(|own| own.require_approval),
            trash_ms: u64::from(own.and_then(|own| own.trash_retention_s).unwrap_or(trash_s)) * 1_000,
            max_trash_bytes: own.and_then(|own| own.max_trash_bytes),
            max_deletions_per_hour: own.and_then(|own| own.max_deletions_per_hour).unwrap_or(deletions).into(),
            rules: own.map_or(&[], |own| &own.retention_rules),
        }
    }

    /// For how long nobody must have used a study of `tenant` before it goes cold; `None`: none does by itself.
    pub fn cold_after_ms(&self, tenant: &str) -> Option<u64> {
        Some(u64::from(self.0.tenants.iter().find(|own| own.name == tenant)?.cold_after_s?) * 1_000)
    }

    /// The profile of the cold studies of `tenant`; `None`: the cluster's default.
    pub fn cold_profile(&self, tenant: &str) -> Option<ProfileName> {
        self.0.tenants.iter().find(|own| own.name == tenant)?.cold_profile.as_ref()?.parse().ok()
    }

    /// Whether `subject` may do nothing.
    pub fn is_revoked(&self, subject: &str) -> bool {
        self.0.blocked.iter().any(|pattern| matches_subject(pattern, subject))
    }
}

/// Returns whether `pattern`, which is a subject or `KIND/*`, matches `subject`.
pub fn matches_subject(pattern: &str, subject: &str) -> bool {
    pattern == subject || pattern.strip_suffix("/*").is_some_and(|kind| kind == kind_of(subject))
}

/// What stands before the slash of a subject.
pub fn kind_of(subject: &str) -> &str {
    subject.split_once('/').map_or("", |(kind, _)| kind)
}

fn ensure(fine: bool, field: &str, rule: impl FnOnce() -> String) -> Parsed<()> {
    if fine { Ok(()) } else { Err(Invalid::new(field, rule())) }
}

/// Refuses what is not `KIND/NAME` with one of these kinds.
///
/// # Errors
/// What would be right.
pub fn check_subject(field: &str, subject: &str, kinds: &[&str]) -> Parsed<()> {
    let is_plain = subject.len() <= ON_BEHALF_OF_BYTES_MAX && !subject.contains(char::is_control);
    let rule = || format!("invalid subject {subject:?}: expected KIND/NAME, where KIND is one of {}", kinds.join(", "));
    ensure(is_plain && kinds.contains(&kind_of(subject)), field, rule)
}

/// Refuses the name of a hold or rule that is no DNS label.
///
/// # Errors
/// What would be right.
pub fn check_label(field: &str, name: &str) -> Parsed<()> {
    let rule = || format!("invalid name {name:?}: use 1 to 63 lowercase letters, digits or hyphens");
    ensure(name.parse::<NodeName>().is_ok(), field, rule)
}

/// For how many seconds a strong factor is fresh.
pub fn mfa_max_age_s(oidc: &v1::Oidc) -> u64 {
    oidc.mfa_max_age_s.unwrap_or(300).into()
}

/// Whether nobody on the way can read or change what goes to this address.
pub fn is_safe_url(url: &str) -> bool {
    let authority = url.strip_prefix("http://").and_then(|rest| rest.split('/').next()?.split_once(':'));
    url.starts_with("https://")
        || matches!(authority, Some(("127.0.0.1" | "localhost", port)) if port.parse::<u16>().is_ok())
}

fn check_grant(grant: &v1::Grant, kinds: &[&str]) -> Parsed<()> {
    check_subject("grants.subject", &grant.subject, kinds)?;
    if grant.tenant != ALL {
        text::<Tenant>("grants.tenant", &grant.tenant)?;
    }
    let known = !grant.roles.is_empty() && grant.roles.iter().all(|role| ROLES.contains(&role.as_str()));
    ensure(known, "grants.roles", || {
        format!("invalid roles {:?}: expected one or more of {}", grant.roles, ROLES.join(", "))
    })?;
    let rule = || format!("applies only to certificate subjects, and {} is not a certificate", grant.subject);
    ensure(!grant.unattended || CERTIFICATES.contains(&kind_of(&grant.subject)), "grants.unattended", rule)
}

fn check_tenant(tenant: &v1::TenantPolicy) -> Parsed<()> {
    text::<Tenant>("tenants.name", &tenant.name)?;
    ensure(tenant.cold_after_s != Some(0), "tenants.cold_after_s", || {
        "must be at least 1; omit it to disable automatic tiering".to_owned()
    })?;
    tenant.cold_profile.iter().try_for_each(|name| text::<ProfileName>("tenants.cold_profile", name).map(drop))?;
    let mut seen = BTreeSet::new();
    tenant.retention_rules.iter().try_for_each(|rule| {
        check_label("retention_rules.name", &rule.name)?;
        ensure(seen.insert(&rule.name), "retention_rules.name", || format!("{} is defined more than once", rule.name))?;
        let longest = rule.years.max(rule.years_if_latest).max(rule.until_age);
        let what = || {
            format!(
                "rule {} must set years, years_if_latest or until_age, and the largest value must be between 1 and \
                 {YEARS_MAX}",
                rule.name
            )
        };
        ensure(matches!(longest, Some(1..=YEARS_MAX)), "retention_rules", what)
    })
}

/// Replicas read policies from the log by this: what it accepts once, it must accept for ever.
impl TryFrom<v1::Policy> for Policy {
    type Error = Invalid;
    fn try_from(message: v1::Policy) -> Parsed<Self> {
        let policy = Self(message);
        let said = &policy.0;
        let size = v1::Policy { version: 0, ..said.clone() }.encoded_len();
        ensure(size <= BYTES_MAX, "grants", || {
            format!(
                "the policy exceeds the limit of {BYTES_MAX} bytes; grant roles to groups instead of individual users"
            )
        })?;
        ensure(policy.max_staleness_s() >= 5, "max_staleness_s", || "must be at least 5".to_owned())?;
        let mut kinds = [&CERTIFICATES[..], &["user", "group"], &DOORS].concat();
        said.grants.iter().try_for_each(|grant| check_grant(grant, &kinds))?;
        key_pair::check(&said.access_keys)?;
        kinds.extend(["node", S3]);
        let mut subjects = said.grants.iter().map(|grant| &grant.subject).chain(&said.blocked);
        let is_plain = |subject: &String| !subject.contains('*') || *subject == format!("{}/*", kind_of(subject));
        ensure(subjects.all(is_plain), "grants.subject", || {
            "the wildcard must replace the entire name, as in KIND/*".to_owned()
        })?;
        said.blocked.iter().try_for_each(|subject| check_subject("blocked", subject, &kinds))?;
        let mut seen = BTreeSet::new();
        for tenant in &said.tenants {
            check_tenant(tenant)?;
            ensure(seen.insert(&tenant.name), "tenants.name", || format!("{} is defined more than once", tenant.name))?;
        }
        if let Some(oidc) = &said.oidc {
            ensure(is_safe_url(&oidc.issuer), "oidc.issuer", || "must start with https://".to_owned())?;
            ensure(!oidc.client_id.is_empty(), "oidc.client_id", || "must be set".to_owned())?;
        }
        let can_change = |grant: &v1::Grant| {
            (grant.subject == "operator/*" || matches!(grant.subject.parse(), Ok(Principal::Operator(_))))
                && (grant.unattended && grant.tenant == ALL && !policy.is_revoked(&grant.subject))
                && grant.roles.iter().any(|role| role == "operator")
        };
        ensure(said.grants.iter().any(can_change), "grants", || {
            "this policy could lock out all operators; keep at least one unattended grant of the operator role in \
             tenant \"*\" to an operator certificate"
                .to_owned()
        })?;
        Ok(policy)
    }
}
