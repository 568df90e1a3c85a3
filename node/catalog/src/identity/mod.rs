//! Applies the commands that change patient identities.
//!
//! [`crate::patients`], [`crate::rejections`] and [`crate::conflicts`] describe the stored state.
//!
//! # Invariants
//!
//! A change to a patient is recorded in the audit trail of each study that it affects, and causes
//! the search indexes to read those studies again.

pub mod export;

use pacsvault_model::{
    catalog::{
        Error, Rejection, View,
        identity::{IdentityChange, IdentityCommand, PatientChange},
        retention::Pseudonym,
    },
    ids::{ObjectScope, Tenant},
    wire::{copy_bytes, v1},
};

use crate::{
    audit::AuditEvent,
    conflicts,
    context::CommandError,
    deletion, erasure, feed, patient_holds,
    patients::{self, GROUP_PATIENTS_MAX},
    rejections, retention, studies,
    txn::Txn,
};

/// The number of states that are kept for each patient, for point-in-time reads and for recognizing
/// repeated requests.
const STATES_MAX: usize = 32;
/// The most unassessed studies that a change to a patient has indexed again immediately. Any others
/// are indexed again when they are assessed.
const UNASSESSED_STUDIES_MAX: usize = 4_096;

pub(crate) fn apply(txn: &mut Txn<'_, '_>, command: &IdentityCommand) -> Result<(), CommandError> {
    let tenant = &command.tenant;
    match &command.kind {
        IdentityChange::Reject(rejection) => rejections::apply(txn, tenant, rejection),
        IdentityChange::ChangePatients { changes, reason } => {
            check_changes(txn.overlay, tenant, changes)?;
            for change in changes {
                change_patient(txn, tenant, change, reason)?;
            }
            Ok(())
        }
        IdentityChange::HoldPatient {
            patient,
            name,
            reason,
        } => Ok(hold_patient(txn, tenant, patient, name, reason)?),
        IdentityChange::ForgetPatient(patient) => forget_patient(txn, tenant, patient),
        IdentityChange::AcceptConflict(id) => conflicts::accept(txn, tenant, *id),
    }
}

/// Checks that `changes` are based on the current records, and preserve the invariants of
/// [`patients`].
fn check_changes(
    view: &dyn View,
    tenant: &Tenant,
    changes: &[PatientChange],
) -> Result<(), CommandError> {
    let concurrent_change = || Rejection::Changed("the patient".to_owned()).into();
    if matches!(changes, [first, second] if first.patient == second.patient) {
        return Err(Rejection::Malformed("a patient is changed twice".to_owned()).into());
    }
    let new_target = |patient: &Pseudonym| -> Result<Option<Pseudonym>, Error> {
        if let Some(change) = changes.iter().find(|change| change.patient == *patient) {
            return Ok(change.merged_into);
        }
        let state = patients::state(view, tenant, patient, None)?;
        Ok(state.as_ref().and_then(patients::merge_target))
    };
    for change in changes {
        if patients::record(view, tenant, &change.patient)?.revision != change.revision {
            return Err(concurrent_change());
        }
        let Some(target) = change.merged_into else {
            continue;
        };
        let mut chain = vec![change.patient];
        let mut next = Some(target);
        while let Some(patient) = next {
            if chain.contains(&patient) {
                return Err(concurrent_change());
            }
            chain.push(patient);
            next = new_target(&patient)?;
        }
        let mut members = patients::group(view, tenant, &target)?;
        members.extend(patients::with_aliases(view, tenant, &change.patient)?);
        members.sort_unstable();
        members.dedup();
        if members.len() > GROUP_PATIENTS_MAX {
            return Err(Rejection::NotAllowed(format!(
                "cannot merge the patients: at most {GROUP_PATIENTS_MAX} IDs can belong to one \
                 patient; check that the target is not a placeholder"
            ))
            .into());
        }
    }
    Ok(())
}

fn change_patient(
    txn: &mut Txn<'_, '_>,
    tenant: &Tenant,
    change: &PatientChange,
    reason: &[u8],
) -> Result<(), Error> {
    let mut record = patients::record(txn.overlay, tenant, &change.patient)?;
    let old_target = record.states.last().and_then(patients::merge_target);
    let action = match change.merged_into {
        target if target == old_target => "update-patient",
        Some(_) => "merge-patient",
        None => "unmerge-patient",
    };
    let merged_into = change.merged_into.map(|target| copy_bytes(&target));
    let changes_view =
        !change.is_passive || record.states.last().is_some_and(|old| !old.is_passive);
    // The conflicts of a study can depend on any patient in its group.
    let mut group = patients::group(txn.overlay, tenant, &change.patient)?;
    record.revision += 1;
    record.states.push(v1::PatientState {
        merged_into: merged_into.unwrap_or_default(),
        details: change.details.clone(),
        person: change
            .person
            .map(|person| copy_bytes(&person))
            .unwrap_or_default(),
        is_passive: change.is_passive,
        time_millis: txn.context.time.0,
        changed_by: txn.context.origin.authenticated_subject(),
    });
    let excess = record.states.len().saturating_sub(STATES_MAX);
    record.states.drain(..excess);
    patients::store_record(txn.overlay, tenant, &change.patient, Some(&record))?;

    // The reason names the patients. It is attached only to the records of studies, because only
    // those reasons can be erased.
    let tenant_scope = ObjectScope::for_tenant(tenant);
    txn.record(AuditEvent::new(action, Some(tenant_scope), ""));
    group.extend(patients::group(txn.overlay, tenant, &change.patient)?);
    for study in patients::studies_of(txn.overlay, tenant, &group)? {
        retention::queue_recheck(txn.overlay, txn.context, &study)?;
        retention::recheck_dependents(txn, &study)?;
    }
    let members = patients::with_aliases(txn.overlay, tenant, &change.patient)?;
    for study in patients::studies_of(txn.overlay, tenant, &members)? {
        if changes_view {
            studies::mark_view_changed(txn.overlay, txn.context, &study)?;
            feed::record_study(txn, &study, v1::FeedEventType::Corrected)?;
        }
        txn.record(AuditEvent {
            reason,
            ..AuditEvent::new(action, Some(study), "")
        });
    }
    if !changes_view {
        return Ok(());
    }
    // A study that has not been assessed may belong to the patient too.
    let unassessed = retention::DueQueue::Changes.read(
        txn.overlay,
        Some(tenant),
        None,
        UNASSESSED_STUDIES_MAX,
    )?;
    for (study, _) in unassessed {
        studies::mark_view_changed(txn.overlay, txn.context, &study)?;
    }
    hold_studies(txn, tenant, &change.patient, &[])
}

fn hold_patient(
    txn: &mut Txn<'_, '_>,
    tenant: &Tenant,
    patient: &Pseudonym,
    name: &str,
    reason: &[u8],
) -> Result<(), Error> {
    let hold = v1::PatientHoldRecord {
        patient: copy_bytes(patient),
        name: name.to_owned(),
        placed_by: txn.context.origin.authenticated_subject(),
        since_millis: txn.context.time.0,
    };
    if patient_holds::insert(txn.overlay, tenant, &hold)? {
        let tenant_scope = ObjectScope::for_tenant(tenant);
        txn.record(AuditEvent::new("hold-patient", Some(tenant_scope), name));
    }
    hold_studies(txn, tenant, patient, reason)
}

/// Extends the holds on `patient` and its group to all studies of that group.
fn hold_studies(
    txn: &mut Txn<'_, '_>,
    tenant: &Tenant,
    patient: &Pseudonym,
    reason: &[u8],
) -> Result<(), Error> {
    let holds = patient_holds::on_group(txn.overlay, tenant, patient)?;
    if holds.is_empty() {
        return Ok(());
    }
    let members = patients::group(txn.overlay, tenant, patient)?;
    for study in patients::studies_of(txn.overlay, tenant, &members)? {
        retention::extend_holds(txn, &study, &holds, reason)?;
    }
    Ok(())
}

/// Erases the records of `patient` and its group.
fn forget_patient(
    txn: &mut Txn<'_, '_>,
    tenant: &Tenant,
    patient: &Pseudonym,
) -> Result<(), CommandError> {
    let tenant_scope = ObjectScope::for_tenant(tenant);
    deletion::authorize(txn, &tenant_scope, None)?;
    if let Some(hold) = patient_holds::on_group(txn.overlay, tenant, patient)?.first() {
        return Err(Rejection::LegalHold(format!(
            "the patient is under legal hold {}, placed by {}",
            hold.name, hold.placed_by
        ))
        .into());
    }
    let members = patients::group(txn.overlay, tenant, patient)?;
    if let Some(study) = patients::studies_of(txn.overlay, tenant, &members)?.first() {
        return Err(Rejection::NotAllowed(format!(
            "cannot erase the patient's merges and updates: {study} has not been erased; run \
             `pacsvault patient erase` again"
        ))
        .into());
    }
    let mut has_records = false;
    for member in &members {
        has_records |= patients::record(txn.overlay, tenant, member)?.revision > 0;
        patients::store_record(txn.overlay, tenant, member, None)?;
    }
    if has_records {
        txn.record(AuditEvent::new("erase-patient", Some(tenant_scope), ""));
        erasure::start_sweep(txn)?;
    }
    Ok(())
}
