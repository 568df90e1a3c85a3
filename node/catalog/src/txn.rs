//! The transaction in which a feature applies one command.
//!
//! A [`Txn`] carries only the state that every feature needs. A function that changes the in-memory
//! state of another feature takes that state as a separate parameter, so its signature shows the
//! dependency.
//!
//! # Invariants
//!
//! There is no rollback. A command must make all checks that can reject it before its first change.

use pacsvault_model::{
    ids::{ObjectKey, ObjectScope, VersionNumber},
    layout::Layout,
    policy::{Policy, TenantSettings},
};

use crate::{
    audit::{AuditEvent, AuditLog},
    context::CommandContext,
    overlay::Overlay,
};

/// The pending changes, the origin and the configuration of one command in an initialized cluster.
pub(crate) struct Txn<'t, 'o> {
    pub overlay: &'t mut Overlay<'o>,
    pub context: CommandContext<'t>,
    /// The layout at the start of the command.
    pub layout: &'t Layout,
    /// The access policy at the start of the command.
    pub policy: &'t Policy,
    pub audit: &'t mut AuditLog,
}

impl<'t, 'o> Txn<'t, 'o> {
    /// Returns a transaction that shares the pending changes of this one, but acts with the origin
    /// and privileges of `context`.
    pub fn with_context<'a>(&'a mut self, context: CommandContext<'a>) -> Txn<'a, 'o> {
        Txn {
            overlay: self.overlay,
            context,
            layout: self.layout,
            policy: self.policy,
            audit: self.audit,
        }
    }

    /// Appends `event` to the audit log, attributed to the origin of this command.
    pub fn record(&mut self, event: AuditEvent<'_>) {
        self.audit.append(self.overlay, self.context, event);
    }

    /// Audits a change to `versions` of one study or bucket. Several objects of a study share one record.
    /// `suffix` is appended to each detail.
    pub fn record_versions(
        &mut self,
        action: &str,
        versions: &[(ObjectKey, VersionNumber)],
        suffix: &str,
    ) {
        if let [(first, _), .., (last, _)] = versions
            && first.study().is_some()
            && first != last
        {
            let detail = format!("{} versions{suffix}", versions.len());
            return self.record(AuditEvent::new(
                action,
                Some(ObjectScope::containing(first)),
                detail,
            ));
        }
        for (key, version) in versions {
            let mut event = AuditEvent::for_version(action, key, *version);
            event.detail.push_str(suffix);
            self.record(event);
        }
    }

    /// Returns the settings of `tenant`, with the defaults filled in.
    pub fn settings(&self, tenant: &str) -> TenantSettings<'t> {
        self.policy.settings(tenant)
    }
}
