//! Rejected instances, which are hidden from other systems but are not deleted (IHE Imaging Object
//! Change Management, `SPEC: IHE RAD TF-2 §4.66`).
//!
//! # Invariants
//!
//! - A rejection names a study and a SOP Instance UID, so it also applies to an instance that
//!   arrives later.
//! - Only a withdrawal can replace a rejection with a weaker one.
//! - A rejection note takes effect once. Sending it again does not undo its withdrawal.
//! - Every hidden instance can be reinstated. That includes a note, because the catalog cannot
//!   verify that an instance is one.
//! - A rejection changes no version, so legal holds and retention dates do not prevent it.

use std::collections::BTreeSet;

use pacsvault_model::{
    catalog::{
        Error, Rejection, View,
        identity::{InstanceRejection, reason_name},
    },
    ids::{ObjectKey, ObjectScope, Tenant, Uid, WallMillis},
    wire::{
        decode_framed, encode_framed, parse_text,
        v1::{self, RejectionReason},
    },
};

use crate::{
    audit::AuditEvent,
    context::CommandError,
    evaluation_queue, feed, nearline,
    overlay::Overlay,
    studies,
    tables::{Table, read_message, scan_prefix, scope_prefix},
    txn::Txn,
};

/// The number of events that are kept for each instance, for point-in-time reads.
const EVENTS_MAX: usize = 16;
/// The most SOP Instance UIDs of one study that can have a rejection history. All hidden UIDs of a
/// study must fit in one response.
const STUDY_INSTANCES_MAX: usize = 50_000;

/// Returns the SOP Instance UIDs of `study` that are hidden now, or that were hidden at `as_of`.
pub fn hidden_instances(
    view: &dyn View,
    study: &ObjectScope,
    as_of: Option<WallMillis>,
) -> Result<BTreeSet<Uid>, Error> {
    let is_hidden = |record: &v1::RejectionRecord| {
        let mut events = record.events.iter();
        events
            .rfind(|event| as_of.is_none_or(|time| event.time_millis <= time.0))
            .is_some_and(|event| event.reason() != RejectionReason::Withdrawn)
    };
    Ok(records(view, study)?
        .into_iter()
        .filter(|(_, record)| is_hidden(record))
        .map(|(instance, _)| instance)
        .collect())
}

/// Returns the reason for which the instance with this key is hidden, or `None` if it is visible or
/// the key does not identify an instance.
pub fn reason(view: &dyn View, key: &ObjectKey) -> Result<Option<RejectionReason>, Error> {
    let Some(instance) = key.instance() else {
        return Ok(None);
    };
    let record = record(view, &ObjectScope::containing(key), instance)?;
    Ok(Some(current_reason(&record)).filter(|reason| *reason != RejectionReason::Withdrawn))
}

/// Rejects the write of an instance that must not be stored again.
pub(crate) fn check_storable(txn: &Txn<'_, '_>, key: &ObjectKey) -> Result<(), CommandError> {
    let Some(reason) = reason(txn.overlay, key)?.filter(|reason| forbids_storage(*reason)) else {
        return Ok(());
    };
    // A disaster recovery restores rejected instances too.
    if nearline::is_restoring_key(txn, key)? {
        return Ok(());
    }
    Err(Rejection::InstanceRejected(format!(
        "cannot store {key}: the instance has been rejected ({}); send the corrected instance with \
         a new SOP Instance UID, or withdraw the rejection",
        reason_name(reason)
    ))
    .into())
}

/// Makes an instance visible again if it was hidden because the retention period of the sender had
/// expired, and has now been stored again.
pub(crate) fn on_stored(txn: &mut Txn<'_, '_>, key: &ObjectKey) -> Result<(), Error> {
    let is_expired = reason(txn.overlay, key)? == Some(RejectionReason::RetentionExpired);
    if !is_expired || nearline::is_restoring_key(txn, key)? {
        return Ok(());
    }
    let study = ObjectScope::containing(key);
    if let Some(instance) = key.instance() {
        append(txn, &study, instance, RejectionReason::Withdrawn, None)?;
        on_changed(txn, &study, instance, "reinstate", "stored again")?;
    }
    Ok(())
}

/// Hides instances, or makes them visible again.
pub(crate) fn apply(
    txn: &mut Txn<'_, '_>,
    tenant: &Tenant,
    rejection: &InstanceRejection,
) -> Result<(), CommandError> {
    let study = ObjectScope::for_study(tenant, rejection.study.clone());
    let note = rejection.note.as_ref();
    let existing = records(txn.overlay, &study)?;
    let is_repeated = existing.iter().any(|(instance, record)| {
        Some(instance) == note && current_reason(record) == RejectionReason::Note
    });
    if is_repeated {
        return Ok(());
    }
    let mut instances = BTreeSet::from_iter(&rejection.instances);
    let known = BTreeSet::from_iter(existing.iter().map(|(instance, _)| instance));
    let is_reinstatement = rejection.reason == RejectionReason::Reinstated;
    let reason = if is_reinstatement {
        RejectionReason::Withdrawn
    } else {
        rejection.reason
    };
    let is_withdrawal = reason == RejectionReason::Withdrawn;
    let adds_records = !is_withdrawal || note.is_some();
    if adds_records && known.union(&instances).count() >= STUDY_INSTANCES_MAX {
        return Err(Rejection::NotAllowed(format!(
            "cannot reject the instances: {study} would have more than {STUDY_INSTANCES_MAX} \
             rejected instances; delete the study instead"
        ))
        .into());
    }
    if is_withdrawal {
        let named = BTreeSet::from_iter(instances.iter().map(|instance| instance.as_str()));
        let is_from_named_note = |record: &v1::RejectionRecord| {
            let latest = record.events.last();
            latest.is_some_and(|event| named.contains(event.note.as_str()))
        };
        let rejected_by_note = existing
            .iter()
            .filter(|(_, record)| is_from_named_note(record));
        instances.extend(rejected_by_note.map(|(instance, _)| instance));
    }
    let action = if is_withdrawal { "reinstate" } else { "reject" };
    let cause = match note {
        Some(note) => format!("{} note {note}", reason_name(rejection.reason)),
        None => reason_name(rejection.reason).to_owned(),
    };
    for instance in instances {
        let record = record(txn.overlay, &study, instance)?;
        let current = current_reason(&record);
        let is_changed = if is_withdrawal {
            // A note cannot withdraw a rejection that an operator made. After a move, that would make
            // the image visible under both patients.
            let is_from_note = record
                .events
                .last()
                .is_some_and(|event| !event.note.is_empty());
            current != RejectionReason::Withdrawn
                && (current != RejectionReason::Note || is_reinstatement)
                && (note.is_none() || is_from_note)
        } else {
            severity(rejection.reason) > severity(current)
        };
        if is_changed {
            append(txn, &study, instance, reason, note)?;
            on_changed(txn, &study, instance, action, &cause)?;
        }
    }
    if let Some(note) = note {
        append(txn, &study, note, RejectionReason::Note, None)?;
        on_changed(txn, &study, note, "reject", "rejection-note")?;
    }
    Ok(())
}

pub(crate) fn store(
    overlay: &mut Overlay<'_>,
    study: &ObjectScope,
    instance: &Uid,
    record: &v1::RejectionRecord,
) {
    overlay.put(row_key(study, instance), encode_framed(record));
}

fn forbids_storage(reason: RejectionReason) -> bool {
    matches!(
        reason,
        RejectionReason::PatientSafety | RejectionReason::IncorrectWorklistEntry
    )
}

fn severity(reason: RejectionReason) -> u8 {
    match reason {
        RejectionReason::Unspecified | RejectionReason::Withdrawn | RejectionReason::Reinstated => {
            0
        }
        RejectionReason::RetentionExpired => 1,
        RejectionReason::Quality => 2,
        RejectionReason::PatientSafety | RejectionReason::IncorrectWorklistEntry => 3,
        RejectionReason::Note => 4,
    }
}

/// Returns the reason of the latest event. An instance that has never been rejected is equivalent
/// to one whose rejection was withdrawn.
fn current_reason(record: &v1::RejectionRecord) -> RejectionReason {
    record
        .events
        .last()
        .map_or(RejectionReason::Withdrawn, v1::RejectionEvent::reason)
}

fn row_key(study: &ObjectScope, instance: &Uid) -> Vec<u8> {
    Table::Rejection.key(&[&scope_prefix(study), instance.as_str().as_bytes()])
}

fn record(
    view: &dyn View,
    study: &ObjectScope,
    instance: &Uid,
) -> Result<v1::RejectionRecord, Error> {
    Ok(read_message(view, &row_key(study, instance))?.unwrap_or_default())
}

fn records(view: &dyn View, study: &ObjectScope) -> Result<Vec<(Uid, v1::RejectionRecord)>, Error> {
    let prefix = Table::Rejection.scope_key(study);
    let parse_row = |(key, value): &(Vec<u8>, Vec<u8>)| {
        let instance = parse_text("instance", &String::from_utf8_lossy(&key[prefix.len()..]))?;
        Ok((instance, decode_framed("rejection record", value)?))
    };
    scan_prefix(view, prefix.clone(), usize::MAX)?
        .iter()
        .map(parse_row)
        .collect()
}

fn append(
    txn: &mut Txn<'_, '_>,
    study: &ObjectScope,
    instance: &Uid,
    reason: RejectionReason,
    note: Option<&Uid>,
) -> Result<(), Error> {
    let mut record = record(txn.overlay, study, instance)?;
    let was_hidden = current_reason(&record) != RejectionReason::Withdrawn;
    record.events.push(v1::RejectionEvent {
        reason: reason.into(),
        note: note.map(Uid::to_string).unwrap_or_default(),
        time_millis: txn.context.time.0,
    });
    let excess = record.events.len().saturating_sub(EVENTS_MAX);
    record.events.drain(..excess);
    store(txn.overlay, study, instance, &record);
    let is_hidden = reason != RejectionReason::Withdrawn;
    let kind = match (was_hidden, is_hidden) {
        (false, true) => v1::FeedEventType::Rejected,
        (true, false) => v1::FeedEventType::Restored,
        (false, false) | (true, true) => return Ok(()),
    };
    feed::record_instance(txn, study, None, instance, kind)
}

/// Audits a change in the visibility of `instance`, and has the study indexed and assessed again.
fn on_changed(
    txn: &mut Txn<'_, '_>,
    study: &ObjectScope,
    instance: &Uid,
    action: &str,
    cause: &str,
) -> Result<(), Error> {
    let detail = format!("{instance} {cause}");
    txn.record(AuditEvent::new(action, Some(study.clone()), detail));
    studies::mark_view_changed(txn.overlay, txn.context, study)?;
    evaluation_queue::on_version_removed(txn.overlay, txn.context, study)
}
