//! Pages of the audit log.
//!
//! **Invariants.** Whoever audits one tenant gets hashes in the place of other tenants' records, and can verify all the same.

use std::collections::BTreeMap;

use pacsvault_catalog::audit;
use pacsvault_model::{
    ids::{Extent, WallMillis},
    policy::Need,
    wire::{optional_text, v1},
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

use crate::{Error, guard::Asking, rules};

impl Asking<'_> {
    pub(crate) async fn audit(&self, asked: v1::ReadAuditLogRequest) -> Result<v1::ReadAuditLogResponse, Error> {
        let extent: Option<Extent> = optional_text("scope", &asked.scope)?;
        self.require(Need::AUDIT, extent.as_ref()).await?;
        let keyring = asked.include_phi.then(|| self.governance.parts.keys.to_read()).transpose()?;
        self.record(self.accessed(Need::AUDIT.action, extent.clone())).await?;
        let page = self.governance.scan(move |view| {
            let present = audit::size(view)?;
            let size = asked.size.unwrap_or(present);
            if size > present || asked.from > size {
                let text = format!(
                    "the audit log has only {present} records, fewer than the requested position or checkpoint"
                );
                return Err(RequestError::new(Class::Reject, ErrorCode::AuditVerificationFailed, text).into());
            }
            let first =
                audit::first_since(view, asked.first.clamp(asked.from, size)..size, WallMillis(asked.since_millis))?;
            let (records, next) = audit::page(view, extent.as_ref(), first..size)?;
            let omitted = |range| {
                let lines = if asked.proof { audit::omitted(view, range)? } else { Vec::new() };
                Ok::<_, Error>(lines.into_iter().map(|line| v1::AuditLine { line, ..v1::AuditLine::default() }))
            };
            let (mut lines, mut covered, mut patients) = (Vec::new(), asked.from, BTreeMap::new());
            for (record, line) in records {
                lines.extend(omitted(covered..record.number)?);
                covered = record.number + 1;
                let encrypted_reason = audit::reason(view, &record)?.unwrap_or_default().into();
                let mut told = v1::AuditLine { line, encrypted_reason, ..v1::AuditLine::default() };
                if let (Some(keyring), Some(about)) = (&keyring, record.extent()) {
                    told.reason = keyring.open_reason(&about.tenant, &told.encrypted_reason).unwrap_or_default();
                    let shown = |about: &Extent| rules::patients(view, keyring, about).unwrap_or_default();
                    told.patients.clone_from(patients.entry(about).or_insert_with_key(shown));
                }
                lines.push(told);
            }
            lines.extend(omitted(covered..next)?);
            Ok((
                v1::ReadAuditLogResponse { lines, next, size, checkpoint: String::new() },
                audit::tree(view, size)?.root(),
            ))
        });
        let (mut reply, root) = page.await?;
        if reply.next == reply.size {
            reply.checkpoint = self.governance.parts.trust.sign(reply.size, root);
        }
        Ok(reply)
    }
}
