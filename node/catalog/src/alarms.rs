//! The security warnings that a subject has caused, and their acknowledgement.
//!
//! # Invariants
//!
//! - An alarm has no expiry. It ends only when another subject acknowledges it, which is audited.
//! - A subject has at most one alarm of each code in a tenant.

use pacsvault_model::{
    catalog::{Error, View},
    codes::ErrorCode,
    ids::Tenant,
    origin::Origin,
    wire::{encode_framed, v1},
};

use crate::{
    audit::AuditEvent,
    context::{CommandError, not_allowed},
    tables::{Table, scan_messages},
    txn::Txn,
};

/// The most alarms of one code that are reported at a time.
const LISTED_MAX: usize = 32;

/// Returns the first alarms with this code.
pub fn list(view: &dyn View, code: ErrorCode) -> Result<Vec<v1::Alarm>, Error> {
    let prefix = Table::Alarm.key(&[code.as_str().as_bytes(), &[0]]);
    scan_messages(view, prefix, LISTED_MAX)
}

/// Returns whether `origin` acts as `subject`. A user and a certificate with the same name are taken to
/// be one person.
pub fn is_same_subject(origin: &Origin, subject: &str) -> bool {
    let name = |subject: &str| subject.split_once('/').map(|(_, name)| name.to_lowercase());
    [origin.sender(), origin.principal.to_string()]
        .iter()
        .any(|own| name(own) == name(subject))
}

/// Raises an alarm about the sender of the command. `event` says what the sender did.
pub(crate) fn raise(txn: &mut Txn<'_, '_>, code: ErrorCode, tenant: &Tenant, event: String) {
    let alarm = v1::Alarm {
        code: code.as_str().to_owned(),
        tenant: tenant.to_string(),
        subject: txn.context.origin.responsible_subject(),
        event,
        time_millis: txn.context.time.0,
    };
    txn.overlay.put(row(&alarm), encode_framed(&alarm));
}

/// Ends `alarm`. Repeating this has no effect.
pub(crate) fn acknowledge(txn: &mut Txn<'_, '_>, alarm: &v1::Alarm) -> Result<(), CommandError> {
    let v1::Alarm {
        code,
        tenant,
        subject,
        ..
    } = alarm;
    if is_same_subject(txn.context.origin, subject) {
        let reason = format!("{subject} caused {code}, so someone else must acknowledge it");
        return Err(not_allowed(reason).into());
    }
    if txn.overlay.get(&row(alarm))?.is_some() {
        txn.overlay.delete(row(alarm));
        let detail = format!("{code} about {subject} in tenant {tenant}");
        txn.record(AuditEvent::new("acknowledge", None, detail));
    }
    Ok(())
}

fn row(alarm: &v1::Alarm) -> Vec<u8> {
    let fields = [&*alarm.code, &alarm.tenant, &alarm.subject];
    Table::Alarm.key(&[fields.join("\0").as_bytes()])
}
