//! The access policy and emergency access.
//!
//! # Invariants
//!
//! - A policy replaces only the version that its author read.
//! - After the log entry that blocks a subject, that subject's commands are rejected, except those
//!   that record a denied access.

use std::sync::Arc;

use pacsvault_model::{
    catalog::{
        Command, Error, Rejection, View, access::differences, command::GovernanceCommand,
        retention::Pseudonym,
    },
    codes::ErrorCode,
    config::{ClusterConfig, ConfigChange},
    ids::{ObjectScope, Tenant, WallMillis},
    layout::NodeState,
    policy::Policy,
    wire::{copy_bytes, decode_framed, encode_framed, v1},
};

use crate::{
    alarms, approval,
    audit::AuditEvent,
    cold_rules, config,
    context::{CommandContext, CommandError},
    history, patients, retention, shares,
    state::{self, update_state},
    tables::{Table, read_message, scan_messages, scan_prefix, scope_prefix},
    tiering,
    txn::Txn,
};

/// How long emergency access lasts.
const EMERGENCY_ACCESS_MILLIS: u64 = 3_600_000;

/// Returns the active policy, or the fallback policy if none has been set.
pub fn policy(view: &dyn View) -> Result<Policy, Error> {
    let stored = read_message::<v1::Policy>(view, &Table::Policy.key(&[]))?;
    Ok(stored
        .map(Policy::try_from)
        .transpose()?
        .unwrap_or_else(Policy::fallback))
}

/// Returns the emergency access grants that are active at `now`. Each gives one subject access to
/// one patient of a tenant.
pub fn emergency_grants(
    view: &dyn View,
    now: WallMillis,
) -> Result<Vec<v1::EmergencyRecord>, Error> {
    let mut grants: Vec<v1::EmergencyRecord> =
        scan_messages(view, Table::Emergency.key(&[]), usize::MAX)?;
    grants.retain(|grant| now.0 < grant.until_millis);
    Ok(grants)
}

/// The active access policy, and the configuration, whose peers add grants to it.
pub(crate) struct Access {
    config: Arc<ClusterConfig>,
    policy: Arc<Policy>,
}

impl Default for Access {
    fn default() -> Self {
        Self {
            policy: Policy::fallback().into(),
            config: Arc::default(),
        }
    }
}

impl Access {
    pub(crate) fn load(view: &dyn View) -> Result<Self, Error> {
        let config = config::load(view)?;
        Ok(Self {
            policy: policy(view)?.with_peers(&config).into(),
            config: config.into(),
        })
    }

    pub(crate) fn config(&self) -> Arc<ClusterConfig> {
        Arc::clone(&self.config)
    }

    pub(crate) fn change_config(
        &mut self,
        txn: &mut Txn<'_, '_>,
        change: &ConfigChange,
    ) -> Result<(), CommandError> {
        self.config = config::apply(txn, &self.config, change)?.into();
        self.policy = self.policy.with_peers(&self.config).into();
        Ok(())
    }

    pub(crate) fn policy(&self) -> Arc<Policy> {
        Arc::clone(&self.policy)
    }

    /// Rejects every command from a blocked subject, except one that records a denied access in the
    /// audit log.
    pub(crate) fn check_origin(
        &self,
        context: CommandContext<'_>,
        command: &Command,
    ) -> Result<(), Rejection> {
        let policy = &self.policy;
        let records_denial = match command {
            Command::Governance(governance) => {
                matches!(&**governance, GovernanceCommand::Record(access) if access.denied)
            }
            _ => false,
        };
        if policy.message().blocked.is_empty() || records_denial {
            return Ok(());
        }
        let subjects = [
            context.origin.principal.to_string(),
            context.origin.on_behalf_of.clone(),
        ];
        subjects
            .into_iter()
            .find(|subject| policy.is_blocked(subject))
            .map_or(Ok(()), |subject| Err(Rejection::Blocked(subject)))
    }

    /// Replaces the policy, provided that `requested` is based on the active version. Repeating the
    /// last update has no effect.
    pub(crate) fn set_policy(
        &mut self,
        txn: &mut Txn<'_, '_>,
        requested: &Policy,
    ) -> Result<(), CommandError> {
        let old = txn.policy;
        let new = requested.with_next_version().with_peers(&self.config);
        if *old == new {
            return Ok(());
        }
        if requested.message().version != old.message().version {
            return Err(Rejection::NotAllowed(
                "the policy was modified concurrently; fetch the current policy and apply the \
                 change again"
                    .to_owned(),
            )
            .into());
        }
        let layout = txn.layout;
        tiering::check_profiles(&new, layout)?;
        // Blocking a running node could cost the quorum that is needed to unblock it. The cluster
        // already works without a node that is down, so a stolen node can be blocked immediately.
        let newly_blocked_running_node = layout.nodes.values().find(|node| {
            let subject = format!("node/{}", node.name);
            matches!(node.state, NodeState::Up | NodeState::Suspect)
                && new.is_blocked(&subject)
                && !old.is_blocked(&subject)
        });
        if let Some(node) = newly_blocked_running_node {
            return Err(Rejection::NotAllowed(format!(
                "cannot block node {}: it is a running member of the cluster; stop or disconnect \
                 it, and retry when `pacsvault status` shows it as down",
                node.name
            ))
            .into());
        }
        // Two invented users of a new provider could release a legal hold or expunge retained data.
        // A disaster recovery only reinstates the provider of the lost cluster.
        if old.message().oidc != new.message().oidc
            && old.message().version > 0
            && state::recovery_blocker(txn.overlay)?.is_none()
            && retention::protects_any_data(txn.overlay)?
        {
            approval::require(
                txn,
                "changing the identity provider of a cluster that has legal holds or retention dates",
            )?;
        }
        if old.is_weakened_by(&new) {
            approval::check_cluster_change(txn, "changing the approvers or a protection")?;
        }
        let has_new_rule = |tenant_policy: &v1::TenantPolicy| {
            tenant_policy.retention_rules.iter().any(|rule| {
                !old.settings(&tenant_policy.name)
                    .retention_rules
                    .contains(rule)
            })
        };
        if new.message().tenants.iter().any(has_new_rule)
            || cold_rules::names_new_modality(old, &new)
        {
            retention::start_rescan(txn.overlay, txn.context)?;
        }
        let version = new.message().version;
        // A new cluster is empty when it gets its first policy. A cluster that was rebuilt from its
        // volumes already has objects by then, but not their point-in-time history, so the history
        // starts now.
        if version == 1 && state::state(txn.overlay)?.history_millis == 0 {
            history::start_history(txn.overlay, txn.context)?;
        }
        let previous = if version == 1 {
            &v1::Policy::default()
        } else {
            old.message()
        };
        let detail = format!(
            "version {version}: {}",
            differences(previous, new.message()).join("; ")
        );
        update_state(txn.overlay, |state| {
            state.policy_version = version;
            // No retention dates exist before the first policy, so the retention clock (the time
            // against which those dates expire) can safely jump to catalog time.
            if version == 1 {
                state.clock_millis = txn.context.time.0;
            }
        })?;
        txn.overlay
            .put(Table::Policy.key(&[]), encode_framed(new.message()));
        self.policy = new.into();
        txn.record(AuditEvent::new("set-policy", None, detail));
        Ok(shares::revoke_blocked(txn, &self.policy)?)
    }
}

/// Grants the caller temporary access to the studies of `patient`, and removes expired grants. The
/// new grant replaces any earlier grant of the caller in this tenant. `reason` is the caller's
/// justification, already encrypted.
pub(crate) fn grant_emergency(
    txn: &mut Txn<'_, '_>,
    tenant: &Tenant,
    patient: &Pseudonym,
    reason: &[u8],
) -> Result<(), CommandError> {
    let members = patients::group(txn.overlay, tenant, patient)?;
    let studies = patients::studies_of(txn.overlay, tenant, &members)?;
    if studies.is_empty() {
        return Err(Rejection::NotFound("study for this patient".to_owned()).into());
    }
    for (key, value) in scan_prefix(txn.overlay, Table::Emergency.key(&[]), usize::MAX)? {
        if decode_framed::<v1::EmergencyRecord>("emergency", &value)?.until_millis
            <= txn.context.time.0
        {
            txn.overlay.delete(key);
        }
    }
    let subject = txn.context.origin.authenticated_subject();
    let until_millis = txn.context.time.0.saturating_add(EMERGENCY_ACCESS_MILLIS);
    let key = Table::Emergency.key(&[
        &scope_prefix(&ObjectScope::for_tenant(tenant)),
        subject.as_bytes(),
    ]);
    let record = v1::EmergencyRecord {
        tenant: tenant.to_string(),
        subject,
        patient: copy_bytes(patient),
        until_millis,
    };
    txn.overlay.put(key, encode_framed(&record));
    let event = "used emergency access".to_owned();
    alarms::raise(txn, ErrorCode::EmergencyAccess, tenant, event);
    for study in studies {
        txn.record(AuditEvent {
            reason,
            purpose: "emergency",
            ..AuditEvent::new("emergency", Some(study), "")
        });
    }
    Ok(())
}
