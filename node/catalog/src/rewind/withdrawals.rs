//! Applies the withdrawals of access in the later history to a rewound catalog.
//!
//! # Invariants
//!
//! - Nothing here grants access.
//! - A withdrawal is not kept if a subject that the operator distrusts made it, if it is part of a takeover, or
//!   if it would lock out the last access administrator. If it is a block, it enters the review list instead.
//! - Revoked share links, ended sessions and alarms are always kept.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::{
    catalog::{Error, View, access::differences, command::GovernanceCommand},
    config::{ClusterConfig, Right},
    ids::{ObjectScope, WallMillis},
    origin::Origin,
    policy::{
        ACCESS_ADMIN, Policy,
        access_keys::{S3, access_key_subject},
        matches_subject, subject_kind,
    },
    wire::{encode_framed, v1},
};

use crate::{
    access,
    audit::AuditEvent,
    config,
    context::CommandError,
    machine::Executed,
    review, shares,
    tables::{Table, scan_prefix},
    txn::Txn,
};

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Withdrawal {
    /// A subject was blocked, or its access key was deleted or received a new secret.
    Subject(String),
    /// A subject lost a role in a tenant.
    Role(String, String, String),
    /// A subject lost the unattended use of a role in a tenant.
    Unattended(String, String, String),
    /// An access key lost a role in a bucket.
    KeyRole(String, String, String),
    /// The identity provider was removed or replaced.
    Provider,
    /// The peer with this AE title was removed.
    Peer(String),
    /// The setting with this key lost these rights.
    Rights(String, Vec<Right>),
}

/// The command that made a withdrawal.
#[derive(Clone)]
struct Author {
    origin: Origin,
    actor: String,
    time: WallMillis,
    /// Whether the command replaced all access administrators at once, without the root key.
    is_takeover: bool,
}

impl Author {
    fn is_distrusted(&self, patterns: &[String]) -> bool {
        if self.is_takeover {
            return true;
        }
        let own = [
            &self.actor,
            &self.origin.sender(),
            &self.origin.principal.to_string(),
        ];
        patterns
            .iter()
            .any(|pattern| own.iter().any(|subject| matches_subject(pattern, subject)))
    }
}

#[derive(Default)]
pub(super) struct Withdrawals {
    /// The authors of each log entry that made a withdrawal. There are none for a block that no command has
    /// made, such as that of an earlier rewind.
    entries: BTreeMap<Withdrawal, Vec<Vec<Author>>>,
    shares: BTreeSet<(ObjectScope, String)>,
}

impl Withdrawals {
    pub fn begin_segment(&mut self, policy: &Policy) {
        for subject in &policy.message().blocked {
            let block = Withdrawal::Subject(subject.clone());
            self.entries.entry(block).or_default();
        }
    }

    /// Notes what the commands of one entry have withdrawn, given the states before and after it.
    pub fn observe(
        &mut self,
        commands: &[Executed],
        policies: [&Policy; 2],
        configs: [&ClusterConfig; 2],
    ) {
        let mut authors = Vec::new();
        for executed in commands {
            match executed.command.governance() {
                Some(GovernanceCommand::RevokeShare(study, id)) => {
                    self.shares.insert((study.clone(), id.clone()));
                }
                Some(
                    change @ (GovernanceCommand::SetPolicy(_)
                    | GovernanceCommand::ResetPolicy(_)
                    | GovernanceCommand::ChangeConfig(_)),
                ) => authors.push(Author {
                    origin: executed.origin.without_source(),
                    actor: executed.actor.clone(),
                    time: executed.time,
                    is_takeover: !matches!(change, GovernanceCommand::ResetPolicy(_))
                        && replaces_administrators(policies),
                }),
                _ => {}
            }
        }
        if authors.is_empty() {
            return;
        }
        for withdrawal in policy_withdrawals(policies)
            .into_iter()
            .chain(config_withdrawals(configs))
        {
            let entries = self.entries.entry(withdrawal).or_default();
            entries.push(authors.clone());
        }
    }

    /// Applies the withdrawals to the rewound catalog. The caller must load its policy and configuration
    /// again.
    pub fn apply(
        &self,
        txn: &mut Txn<'_, '_>,
        later: &dyn View,
        distrusted: &[String],
    ) -> Result<(), CommandError> {
        let old_policy = access::policy(txn.overlay)?;
        let old_config = config::load(txn.overlay)?;
        let mut policy = old_policy.clone();
        let mut config = old_config.clone();
        let is_trusted = |authors: &Vec<Author>| {
            !authors
                .iter()
                .any(|author| author.is_distrusted(distrusted))
        };
        for (withdrawal, entries) in &self.entries {
            if matches!(withdrawal, Withdrawal::Subject(subject) if !needs_block(&old_policy, subject))
            {
                continue;
            }
            if entries.iter().any(is_trusted) {
                policy = withdraw_from_policy(&policy, withdrawal).unwrap_or(policy);
                config = withdraw_from_config(&config, withdrawal).unwrap_or(config);
            }
            if let Withdrawal::Subject(subject) = withdrawal
                && !policy.is_blocked(subject)
            {
                let authors = || entries.iter().flatten();
                let author = authors().find(|author| author.is_distrusted(distrusted));
                list_block(txn, subject, author.or(authors().next()))?;
            }
        }
        if policy != old_policy {
            txn.overlay
                .put(Table::Policy.key(&[]), encode_framed(policy.message()));
            let lines = differences(old_policy.message(), policy.message());
            record_kept(txn, "set-policy", &lines);
            shares::revoke_blocked(txn, &policy)?;
        }
        if config.stored != old_config.stored {
            txn.overlay
                .put(Table::Config.key(&[]), encode_framed(&config.stored));
            record_kept(txn, "set-config", &old_config.differences(&config));
        }
        for (study, id) in &self.shares {
            if txn.overlay.get(&shares::share_key(study, id))?.is_some() {
                shares::revoke(txn, study, id)?;
            }
        }
        for table in [Table::EndedSession, Table::Alarm] {
            let rows = scan_prefix(later, table.key(&[]), usize::MAX).unwrap_or_default();
            for (key, value) in rows.into_iter().filter(|(key, _)| *key != table.key(&[])) {
                txn.overlay.put(key, value);
            }
        }
        Ok(())
    }
}

fn replaces_administrators([old, new]: [&Policy; 2]) -> bool {
    let administrators = |policy: &Policy| {
        let grants = policy.message().grants.iter();
        let grants = grants.filter(|grant| grant.roles.iter().any(|role| role == ACCESS_ADMIN));
        BTreeSet::from_iter(grants.map(|grant| grant.subject.clone()))
    };
    administrators(old).is_disjoint(&administrators(new))
}

/// The operator has already decided which nodes are trusted, and a later access key no longer exists.
fn needs_block(policy: &Policy, subject: &str) -> bool {
    let mut keys = policy.message().access_keys.iter();
    match subject_kind(subject) {
        "node" => false,
        S3 => keys.any(|key| matches_subject(subject, &access_key_subject(key))),
        _ => true,
    }
}

fn policy_withdrawals([old, new]: [&Policy; 2]) -> BTreeSet<Withdrawal> {
    let mut withdrawals = &granted_roles(old.message()) - &granted_roles(new.message());
    let newly_blocked = new.message().blocked.iter();
    let newly_blocked = newly_blocked.filter(|subject| !old.message().blocked.contains(subject));
    let replaced_keys = old.message().access_keys.iter().filter(|key| {
        let mut keys = new.message().access_keys.iter();
        !keys.any(|new| new.id == key.id && new.encrypted_secret == key.encrypted_secret)
    });
    let subjects = newly_blocked
        .cloned()
        .chain(replaced_keys.map(access_key_subject));
    withdrawals.extend(subjects.map(Withdrawal::Subject));
    let issuer = |policy: &Policy| policy.message().oidc.clone().map(|oidc| oidc.issuer);
    if issuer(old).is_some() && issuer(old) != issuer(new) {
        withdrawals.insert(Withdrawal::Provider);
    }
    withdrawals
}

/// Returns each role that `policy` grants, as the withdrawal that would remove it.
fn granted_roles(policy: &v1::Policy) -> BTreeSet<Withdrawal> {
    let mut all = BTreeSet::new();
    for grant in &policy.grants {
        for role in &grant.roles {
            let subject = grant.subject.clone();
            let tenant = grant.tenant.clone();
            if grant.unattended {
                all.insert(Withdrawal::Unattended(
                    subject.clone(),
                    tenant.clone(),
                    role.clone(),
                ));
            }
            all.insert(Withdrawal::Role(subject, tenant, role.clone()));
        }
    }
    for key in &policy.access_keys {
        for grant in &key.grants {
            for role in &grant.roles {
                all.insert(Withdrawal::KeyRole(
                    key.name.clone(),
                    grant.bucket.clone(),
                    role.clone(),
                ));
            }
        }
    }
    all
}

fn config_withdrawals([old, new]: [&ClusterConfig; 2]) -> Vec<Withdrawal> {
    let lost_rights = |key: String, old: &[Right], new: &[Right]| {
        let lost = Vec::from_iter(old.iter().copied().filter(|right| !new.contains(right)));
        (!lost.is_empty()).then_some(Withdrawal::Rights(key, lost))
    };
    let of_peers = old
        .peers
        .iter()
        .filter_map(|(title, peer)| match new.peers.get(title) {
            Some(new) => lost_rights(format!("peers.{title}.allow"), &peer.allow, &new.allow),
            None => Some(Withdrawal::Peer(title.clone())),
        });
    let key = "dicom.default_allow".to_owned();
    of_peers
        .chain(lost_rights(
            key,
            &old.dicom.default_allow,
            &new.dicom.default_allow,
        ))
        .collect()
}

/// Returns `None` if `withdrawal` does not concern the policy, or if the result is invalid.
fn withdraw_from_policy(policy: &Policy, withdrawal: &Withdrawal) -> Option<Policy> {
    let mut message = policy.message().clone();
    match withdrawal {
        Withdrawal::Subject(subject) if policy.is_blocked(subject) => return None,
        Withdrawal::Subject(subject) => message.blocked.push(subject.clone()),
        Withdrawal::Role(subject, tenant, role) | Withdrawal::Unattended(subject, tenant, role) => {
            let mut attended = None;
            let grants = message.grants.iter_mut();
            for grant in grants.filter(|grant| (&grant.subject, &grant.tenant) == (subject, tenant))
            {
                if grant.roles.contains(role) && matches!(withdrawal, Withdrawal::Unattended(..)) {
                    attended = Some(v1::Grant {
                        roles: vec![role.clone()],
                        unattended: false,
                        ..grant.clone()
                    });
                }
                grant.roles.retain(|other| other != role);
            }
            message.grants.retain(|grant| !grant.roles.is_empty());
            message.grants.extend(attended);
        }
        Withdrawal::KeyRole(name, bucket, role) => {
            let key = message
                .access_keys
                .iter_mut()
                .find(|key| key.name == *name)?;
            for grant in key
                .grants
                .iter_mut()
                .filter(|grant| grant.bucket == *bucket)
            {
                grant.roles.retain(|other| other != role);
            }
            key.grants.retain(|grant| !grant.roles.is_empty());
        }
        Withdrawal::Provider => message.oidc = None,
        Withdrawal::Peer(_) | Withdrawal::Rights(..) => return None,
    }
    Policy::try_from(message).ok()
}

/// Returns `None` if `withdrawal` does not concern the configuration.
fn withdraw_from_config(config: &ClusterConfig, withdrawal: &Withdrawal) -> Option<ClusterConfig> {
    let mut stored = config.stored.clone();
    let table_of = |key: &str| key.rsplit_once('.').map(|(table, _)| table.to_owned());
    let table = if let Withdrawal::Rights(key, lost) = withdrawal {
        let setting = stored
            .settings
            .iter_mut()
            .find(|setting| setting.key == *key)?;
        let mut rights: Vec<String> = serde_json::from_str(&setting.value).ok()?;
        rights.retain(|name| lost.iter().all(|right| right.as_str() != name));
        setting.value = serde_json::Value::from(rights).to_string();
        if let Ok(config) = ClusterConfig::try_from(stored.clone()) {
            return Some(config);
        }
        // The peer is not valid without these rights.
        table_of(key).filter(|table| table.starts_with("peers."))?
    } else if let Withdrawal::Peer(title) = withdrawal {
        format!("peers.{title}")
    } else {
        return None;
    };
    stored
        .settings
        .retain(|setting| table_of(&setting.key).as_ref() != Some(&table));
    ClusterConfig::try_from(stored).ok()
}

fn list_block(txn: &mut Txn<'_, '_>, subject: &str, author: Option<&Author>) -> Result<(), Error> {
    let mut item = v1::ReviewItem {
        kind: v1::ReviewKind::Block.into(),
        origin: Some(
            author
                .map_or(txn.context.origin, |author| &author.origin)
                .into(),
        ),
        actor: author.map_or("unknown", |author| &author.actor).to_owned(),
        time_millis: author.map_or(txn.context.time, |author| author.time).0,
        detail: subject.to_owned(),
        ..v1::ReviewItem::default()
    };
    review::insert(txn.overlay, &mut item)?;
    review::add_command(txn.overlay, &mut item, None, 0);
    Ok(())
}

fn record_kept(txn: &mut Txn<'_, '_>, action: &str, differences: &[String]) {
    let detail = format!("kept by the rewind: {}", differences.join("; "));
    txn.record(AuditEvent::new(action, None, detail));
}
