//! The access policy and emergency access.
//!
//! **Invariants.** A policy replaces only the version that its author read. A subject cannot change anything after the
//! entry that blocks it.

use std::sync::Arc;

use pacsvault_model::{
    catalog::{Command, Error, Rejection, View, access::differences, command::Govern, retention::Pseudonym},
    ids::{Extent, Tenant, WallMillis},
    layout::NodeState,
    policy::Policy,
    wire::{frame, open, raw, v1},
};

use crate::{
    approval,
    audit::Event,
    context::{At, Stop},
    history, retention, shares,
    state::{self, change_state},
    tables::{Table, name, read, values, within},
    tiering,
    txn::Txn,
};

/// How long emergency access lasts.
const EMERGENCY_MILLIS: u64 = 3_600_000;

/// The policy in force.
pub fn policy(view: &dyn View) -> Result<Policy, Error> {
    let stored = read::<v1::Policy>(view, &Table::Policy.key(&[]))?;
    Ok(stored.map(Policy::try_from).transpose()?.unwrap_or_else(Policy::fallback))
}

/// Who has emergency access `now`: each subject to one patient of a tenant.
pub fn emergencies(view: &dyn View, now: WallMillis) -> Result<Vec<v1::EmergencyRecord>, Error> {
    let mut all: Vec<v1::EmergencyRecord> = values(view, Table::Emergency.key(&[]), usize::MAX)?;
    all.retain(|one| now.0 < one.until_millis);
    Ok(all)
}

/// The active access policy.
pub(crate) struct Access {
    policy: Arc<Policy>,
}

impl Default for Access {
    fn default() -> Self {
        Self { policy: Policy::fallback().into() }
    }
}

impl Access {
    pub(crate) fn load(view: &dyn View) -> Result<Self, Error> {
        Ok(Self { policy: policy(view)?.into() })
    }

    pub(crate) fn policy(&self) -> Arc<Policy> {
        Arc::clone(&self.policy)
    }

    /// Refuses all that comes from somebody who is revoked, but for the record of a refusal.
    pub(crate) fn check_origin(&self, at: At<'_>, command: &Command) -> Result<(), Rejection> {
        let policy = &self.policy;
        let is_refusal = matches!(command, Command::Govern(it) if matches!(&**it, Govern::Record(it) if it.refused));
        if policy.message().blocked.is_empty() || is_refusal {
            return Ok(());
        }
        let subjects = [at.origin.principal.to_string(), at.origin.on_behalf_of.clone()];
        subjects.into_iter().find(|subject| policy.is_revoked(subject)).map_or(Ok(()), |it| Err(Rejection::Revoked(it)))
    }

    pub(crate) fn set_policy(&mut self, txn: &mut Txn<'_, '_>, asked: &Policy) -> Result<(), Stop> {
        let (old, new) = (txn.policy, asked.next());
        if *old == new {
            return Ok(());
        }
        if asked.message().version != old.message().version {
            return Err(Rejection::NotAllowed(
                "the policy was modified concurrently; fetch the current policy and apply the change again".to_owned(),
            )
            .into());
        }
        let layout = txn.layout;
        tiering::check_profiles(&new, layout)?;
        let mut members = layout.nodes.values().filter(|node| node.state != NodeState::Removed);
        if let Some(node) = members.find(|node| new.is_revoked(&format!("node/{}", node.name))) {
            return Err(Rejection::NotAllowed(format!(
                "cannot block node {}: it is still a cluster member; remove it first",
                node.name
            ))
            .into());
        }
        // Whoever chooses the provider can be any person.
        let is_other_provider = old.message().oidc != new.message().oidc;
        for tenant in &old.message().tenants {
            if is_other_provider || txn.settings(&tenant.name) != new.settings(&tenant.name) {
                approval::check_approved(txn, &tenant.name)?;
            }
        }
        let is_new = |own: &v1::TenantPolicy| {
            own.retention_rules.iter().any(|rule| !old.settings(&own.name).rules.contains(rule))
        };
        if new.message().tenants.iter().any(is_new) {
            retention::begin_walk(txn.overlay, txn.at)?;
        }
        let version = new.message().version;
        // A new cluster gets its first policy while it is empty. One that was made again from its volumes gets it last, and has no past.
        if version == 1 && state::state(txn.overlay)?.history_millis == 0 {
            history::begin(txn.overlay, txn.at)?;
        }
        let before = if version == 1 { &v1::Policy::default() } else { old.message() };
        let detail = format!("version {version}: {}", differences(before, new.message()).join("; "));
        change_state(txn.overlay, |state| {
            state.policy_version = version;
            // Before the first policy there are no dates.
            if version == 1 {
                state.clock_millis = txn.at.time.0;
            }
        })?;
        txn.overlay.put(Table::Policy.key(&[]), frame(new.message()));
        self.policy = new.into();
        txn.record(Event::new("set-policy", None, detail));
        Ok(shares::revoke_blocked(txn, &self.policy)?)
    }
}

pub(crate) fn grant_emergency(
    txn: &mut Txn<'_, '_>,
    tenant: &Tenant,
    patient: &Pseudonym,
    reason: &[u8],
) -> Result<(), Stop> {
    let studies = retention::studies_of(txn.overlay, tenant, patient)?;
    if studies.is_empty() {
        return Err(Rejection::NotFound("study for this patient".to_owned()).into());
    }
    for (key, value) in within(txn.overlay, Table::Emergency.key(&[]), usize::MAX)? {
        if open::<v1::EmergencyRecord>("emergency", &value)?.until_millis <= txn.at.time.0 {
            txn.overlay.delete(key);
        }
    }
    let (subject, until_millis) = (txn.at.origin.proven(), txn.at.time.0.saturating_add(EMERGENCY_MILLIS));
    let key = Table::Emergency.key(&[&name(&Extent::all(tenant)), subject.as_bytes()]);
    let record = v1::EmergencyRecord { tenant: tenant.to_string(), subject, patient: raw(patient), until_millis };
    txn.overlay.put(key, frame(&record));
    for (_, study) in studies {
        txn.record(Event { reason, purpose: "emergency", ..Event::new("emergency", Some(study), "") });
    }
    Ok(())
}
