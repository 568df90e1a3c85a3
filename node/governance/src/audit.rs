//! The handler that returns pages of the audit log.
//!
//! **Invariants.** An auditor of one tenant receives hashes instead of the records of other tenants, and can still verify
//! the log.

use std::collections::BTreeMap;

use pacsvault_catalog::audit;
use pacsvault_model::{
    ids::{Extent, WallMillis},
    wire::{optional_text, v1},
};
use pacsvault_ports::peer::{Class, ErrorCode, Method, RequestError};

use crate::{
    context::{Authorized, RequestContext},
    error::Error,
    rules,
};

pub async fn read_audit_log(
    context: &RequestContext<'_>,
    request: v1::ReadAuditLogRequest,
) -> Result<Authorized<v1::ReadAuditLogResponse>, Error> {
    let extent: Option<Extent> = optional_text("scope", &request.scope)?;
    let permit = context.require(Method::Audit.permission(), extent.as_ref()).await?;
    let keyring = request.include_phi.then(|| context.node.parts.keys.to_read()).transpose()?;
    context.record(context.accessed(Method::Audit.permission().action, extent.clone())).await?;
    let page = context.node.scan(move |view| {
        let present = audit::size(view)?;
        let size = request.size.unwrap_or(present);
        if size > present || request.from > size {
            let text =
                format!("the audit log has only {present} records, fewer than the requested position or checkpoint");
            return Err(RequestError::new(Class::Reject, ErrorCode::AuditVerificationFailed, text).into());
        }
        let first =
            audit::first_since(view, request.first.clamp(request.from, size)..size, WallMillis(request.since_millis))?;
        let (records, next) = audit::page(view, extent.as_ref(), first..size)?;
        let omitted = |range| {
            let lines = if request.proof { audit::omitted(view, range)? } else { Vec::new() };
            Ok::<_, Error>(lines.into_iter().map(|line| v1::AuditLine { line, ..v1::AuditLine::default() }))
        };
        let (mut lines, mut covered, mut patients) = (Vec::new(), request.from, BTreeMap::new());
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
        Ok((v1::ReadAuditLogResponse { lines, next, size, checkpoint: String::new() }, audit::tree(view, size)?.root()))
    });
    let (mut reply, root) = page.await?;
    if reply.next == reply.size {
        reply.checkpoint = context.node.parts.trust.sign(reply.size, root);
    }
    Ok(Authorized::new(permit, reply))
}
