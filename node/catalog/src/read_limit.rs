//! Counts the different patients whose studies each subject reads in a UTC day.
//!
//! A read is counted by the log entry that audits it, so the count covers all protocols, gateways and
//! tenants. A study that has not been indexed by patient yet counts as a patient of its own.
//!
//! # Invariants
//!
//! - The limit never rejects a patient whom the subject has already read that day, or for whom it has
//!   emergency access.
//! - A row contains only a digest of the patient's pseudonym, and is removed after its day.

use std::collections::BTreeSet;

use pacsvault_model::{
    catalog::{Error, Rejection, View, audit::AccessEvent, retention::Pseudonym},
    codes::ErrorCode,
    ids::{Digest, ObjectScope, WallMillis},
    origin::Origin,
    policy::ReadLimit,
    wire::parse_fixed,
};

use crate::{
    access, alarms,
    audit::AuditEvent,
    overlay::Overlay,
    patients, retention,
    tables::{Table, day_of, delete_days_before},
    txn::Txn,
};

/// Returns the reason why `origin` may not make this access at `now`, if it exceeds its limit.
pub fn check(
    view: &dyn View,
    origin: &Origin,
    access: &AccessEvent,
    now: WallMillis,
) -> Result<Option<Rejection>, Error> {
    let limit = access.read_limit.max_patients;
    if limit == 0 {
        return Ok(None);
    }
    let subject = origin.responsible_subject();
    let counter = counter_row(&subject, now);
    let remaining = limit.saturating_sub(read_count(view, &counter)?) as usize;
    if access.scopes.len() <= remaining {
        return Ok(None);
    }
    let mut new_patients = BTreeSet::new();
    for study in &access.scopes {
        let row = patient_row(view, &counter, study)?;
        if view.get(&row)?.is_none() && !has_emergency_access(view, &subject, study, now)? {
            new_patients.insert(row);
        }
    }
    Ok((new_patients.len() > remaining).then(|| {
        Rejection::QuotaExceeded(format!(
            "{subject} has reached its limit of {limit} patients per day; use emergency access, or \
             ask an access administrator to run `pacsvault access limit`"
        ))
    }))
}

/// Counts the patients of an access, and raises an alarm when they reach a threshold.
pub(crate) fn count(txn: &mut Txn<'_, '_>, access: &AccessEvent) -> Result<(), Error> {
    let limit = access.read_limit;
    if limit == ReadLimit::NONE {
        return Ok(());
    }
    let counter = counter_row(&txn.context.origin.responsible_subject(), txn.context.time);
    for study in &access.scopes {
        let row = patient_row(txn.overlay, &counter, study)?;
        if txn.overlay.get(&row)?.is_some() {
            continue;
        }
        let count = read_count(txn.overlay, &counter)?.saturating_add(1);
        txn.overlay.put(row, Vec::new());
        txn.overlay
            .put(counter.clone(), count.to_be_bytes().to_vec());
        if count.is_multiple_of(limit.warn_patients) || count == limit.max_patients {
            let event = format!("read the studies of {count} patients in one day");
            let tenant = ObjectScope::for_tenant(&study.tenant);
            txn.record(AuditEvent::new("mass-read", Some(tenant), &event));
            alarms::raise(txn, ErrorCode::MassRead, &study.tenant, event);
        }
    }
    Ok(())
}

pub(crate) fn remove_expired(overlay: &mut Overlay<'_>, now: WallMillis) -> Result<(), Error> {
    delete_days_before(overlay, Table::PatientRead, day_of(now))
}

fn counter_row(subject: &str, now: WallMillis) -> Vec<u8> {
    let subject = Digest::of(subject.as_bytes());
    Table::PatientRead.key(&[&day_of(now).to_be_bytes(), &subject.0[..16]])
}

fn read_count(view: &dyn View, counter: &[u8]) -> Result<u32, Error> {
    let count = view.get(counter)?.map(|bytes| parse_fixed("count", &bytes));
    Ok(count.transpose()?.map_or(0, u32::from_be_bytes))
}

fn patient_row(view: &dyn View, counter: &[u8], study: &ObjectScope) -> Result<Vec<u8>, Error> {
    let patient = match patients_of(view, study)?.first() {
        Some(patient) => patient.to_vec(),
        None => study.to_string().into_bytes(),
    };
    let digest = Digest::of(&[counter, &patient].concat());
    Ok([counter, &digest.0[..16]].concat())
}

/// Returns the patients under which `study` is presented.
fn patients_of(view: &dyn View, study: &ObjectScope) -> Result<Vec<Pseudonym>, Error> {
    let stored = retention::retention(view, study)?.patients;
    stored
        .iter()
        .map(|patient| patients::survivor(view, &study.tenant, &parse_fixed("patient", patient)?))
        .collect()
}

fn has_emergency_access(
    view: &dyn View,
    subject: &str,
    study: &ObjectScope,
    now: WallMillis,
) -> Result<bool, Error> {
    let mut grants = access::emergency_grants(view, now)?.into_iter();
    let Some(grant) =
        grants.find(|grant| grant.subject == subject && grant.tenant == study.tenant.as_str())
    else {
        return Ok(false);
    };
    let patient = parse_fixed("patient", &grant.patient)?;
    Ok(patients_of(view, study)?.contains(&patients::survivor(view, &study.tenant, &patient)?))
}
