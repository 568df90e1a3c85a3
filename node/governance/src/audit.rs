//! The handler that returns pages of the audit log.
//!
//! # Invariants
//!
//! An auditor of one tenant does not receive the records of other tenants. If the request asks for
//! a proof, hashes replace the omitted records, so that the auditor can still verify the log.

use std::collections::BTreeMap;

use pacsvault_catalog::{audit, search_terms};
use pacsvault_model::{
    ids::{ObjectScope, WallMillis},
    wire::{parse_optional_text, v1},
};
use pacsvault_ports::peer::{Class, ErrorCode, Method, RequestError};

use crate::{
    context::{Authorized, RequestContext},
    error::Error,
    rules,
};

/// The patients of a search are returned only if its record lists at most this many studies. This
/// bounds the work for one page and the size of a syslog message.
const IDENTIFIED_STUDIES_MAX: usize = 8;

pub async fn read_audit_log(
    context: &RequestContext<'_>,
    request: v1::ReadAuditLogRequest,
) -> Result<Authorized<v1::ReadAuditLogResponse>, Error> {
    let scope: Option<ObjectScope> = parse_optional_text("scope", &request.scope)?;
    let permit = context
        .require(Method::ReadAuditLog.permission(), scope.as_ref())
        .await?;
    let keyring = request
        .include_phi
        .then(|| context.node.parts.keys.for_read())
        .transpose()?;
    let mut event = context.describe_access(Method::ReadAuditLog.permission().action, scope);
    if request.include_phi {
        "with PHI".clone_into(&mut event.detail);
    }
    context.record(event).await?;
    let page = context.node.scan(move |view| {
        let log_size = audit::size(view)?;
        let size = request.size.unwrap_or(log_size);
        if size > log_size || request.from > size {
            let text = format!(
                "the audit log has only {log_size} records, fewer than the requested position or \
                 checkpoint"
            );
            return Err(
                RequestError::new(Class::Reject, ErrorCode::AuditVerificationFailed, text).into(),
            );
        }
        let first = audit::first_since(
            view,
            request.first.clamp(request.from, size)..size,
            WallMillis(request.since_millis),
        )?;
        let filter = audit::Filter::for_request(&request);
        let (records, next) = audit::filtered_page(view, &filter, first..size)?;
        let mut reader = audit::Reader::new(view);
        let mut omitted_lines = |range| {
            let lines = if request.proof {
                audit::omission_lines(&mut reader, range)?
            } else {
                Vec::new()
            };
            Ok::<_, Error>(lines.into_iter().map(|line| v1::AuditLine {
                line,
                ..v1::AuditLine::default()
            }))
        };
        let mut lines = Vec::new();
        let mut first_uncovered = request.from;
        let mut patients_by_scope = BTreeMap::new();
        for (record, line) in records {
            lines.extend(omitted_lines(first_uncovered..record.number)?);
            first_uncovered = record.number + 1;
            let encrypted_reason = audit::reason(view, &record)?.unwrap_or_default().into();
            let mut entry = v1::AuditLine {
                line,
                encrypted_reason,
                ..v1::AuditLine::default()
            };
            if let (Some(keyring), Some(record_scope)) = (&keyring, record.scope()) {
                entry.reason = keyring
                    .decrypt_reason(&record_scope.tenant, &entry.encrypted_reason)
                    .unwrap_or_default();
                entry.search_terms = search_terms::find(view, &record)?
                    .and_then(|terms| keyring.decrypt_reason(&record_scope.tenant, &terms))
                    .unwrap_or_default();
                let patients_of = |record_scope: &ObjectScope| {
                    rules::patients(view, keyring, record_scope).unwrap_or_default()
                };
                if record.studies.len() <= IDENTIFIED_STUDIES_MAX {
                    for scope in record.scopes() {
                        let patients = patients_by_scope
                            .entry(scope)
                            .or_insert_with_key(patients_of);
                        entry.patients.extend_from_slice(patients);
                    }
                    entry.patients.sort_unstable();
                    entry.patients.dedup();
                }
            }
            lines.push(entry);
        }
        lines.extend(omitted_lines(first_uncovered..next)?);
        Ok((
            v1::ReadAuditLogResponse {
                lines,
                next,
                size,
                checkpoint: String::new(),
            },
            (next == size)
                .then(|| audit::tree(view, size))
                .transpose()?,
        ))
    });
    let (mut response, tree) = page.await?;
    if let Some(tree) = tree {
        response.checkpoint = context.node.parts.trust.sign(response.size, tree.root());
    }
    Ok(Authorized::new(permit, response))
}
