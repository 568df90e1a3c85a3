//! The stored records of patients, and the index from patients to their studies.
//!
//! A patient is identified by a pseudonym. Only a patient who has been registered, merged or updated has a
//! record. A merge links its source to its target, so the merges of a tenant form a forest. The
//! root of a tree is the *survivor*, and the other patients are its *aliases*.
//!
//! # Invariants
//!
//! - The links contain no cycle, and a tree has at most [`GROUP_PATIENTS_MAX`] patients.
//! - A study is indexed under the patients that it has before any merge. A merge therefore changes
//!   only the record of its source, and is undone by changing that record again.

use pacsvault_model::{
    catalog::{Error, View, retention::Pseudonym},
    ids::{ObjectScope, Tenant, WallMillis},
    wire::{encode_framed, parse_fixed, v1},
};

use crate::{
    keys::prefix_range,
    overlay::Overlay,
    tables::{Table, parse_scope, read_message, scan_prefix, scope_prefix},
};

/// The most patients that can be merged into one, including the survivor.
pub const GROUP_PATIENTS_MAX: usize = 256;
/// The number of studies of one ID that are compared. A placeholder ID can have any number.
pub const COMPARED_STUDIES_MAX: usize = 16;

/// Returns whether any patient of `tenant` has a record.
pub fn has_records(view: &dyn View, tenant: &Tenant) -> Result<bool, Error> {
    Ok(!scan_prefix(view, Table::PatientRecord.tenant_key(tenant, &[]), 1)?.is_empty())
}

/// Returns the record of a patient, which is empty if the patient has never been changed.
pub fn record(
    view: &dyn View,
    tenant: &Tenant,
    patient: &Pseudonym,
) -> Result<v1::PatientRecord, Error> {
    let key = Table::PatientRecord.tenant_key(tenant, &[patient]);
    Ok(read_message(view, &key)?.unwrap_or_default())
}

/// Returns the state of a patient at `as_of`, or the current state if that is `None`.
pub fn state(
    view: &dyn View,
    tenant: &Tenant,
    patient: &Pseudonym,
    as_of: Option<WallMillis>,
) -> Result<Option<v1::PatientState>, Error> {
    let states = record(view, tenant, patient)?.states;
    Ok(states
        .into_iter()
        .rfind(|state| as_of.is_none_or(|time| state.time_millis <= time.0)))
}

/// Returns the patient into which `state` is merged.
pub fn merge_target(state: &v1::PatientState) -> Option<Pseudonym> {
    Pseudonym::try_from(&state.merged_into[..]).ok()
}

/// Returns `patient`, the patient into which it is merged, and so on up to the survivor.
pub fn merge_chain(
    view: &dyn View,
    tenant: &Tenant,
    patient: &Pseudonym,
    as_of: Option<WallMillis>,
) -> Result<Vec<Pseudonym>, Error> {
    let mut chain = vec![*patient];
    let mut last = *patient;
    while let Some(next) = state(view, tenant, &last, as_of)?.and_then(|state| merge_target(&state))
    {
        // The view can change between reads, so a merge that is being reversed can appear as a
        // cycle.
        if chain.contains(&next) {
            break;
        }
        chain.push(next);
        last = next;
    }
    Ok(chain)
}

/// Returns the patient under which the studies of `patient` are presented.
pub fn survivor(view: &dyn View, tenant: &Tenant, patient: &Pseudonym) -> Result<Pseudonym, Error> {
    Ok(merge_chain(view, tenant, patient, None)?
        .pop()
        .unwrap_or(*patient))
}

/// Returns `patient`, followed by all patients that are merged into it directly or indirectly.
pub fn with_aliases(
    view: &dyn View,
    tenant: &Tenant,
    patient: &Pseudonym,
) -> Result<Vec<Pseudonym>, Error> {
    let mut members = vec![*patient];
    let mut visited = 0;
    while let Some(target) = members.get(visited).copied() {
        let prefix = Table::PatientAlias.tenant_key(tenant, &[&target]);
        for (key, _) in scan_prefix(view, prefix.clone(), GROUP_PATIENTS_MAX)? {
            let alias = parse_fixed("pseudonym", &key[prefix.len()..])?;
            if !members.contains(&alias) {
                members.push(alias);
            }
        }
        visited += 1;
    }
    Ok(members)
}

/// Returns the survivor of `patient`, followed by all of its aliases.
pub fn group(
    view: &dyn View,
    tenant: &Tenant,
    patient: &Pseudonym,
) -> Result<Vec<Pseudonym>, Error> {
    with_aliases(view, tenant, &survivor(view, tenant, patient)?)
}

/// Returns up to `limit` of the studies that are indexed under `patient` itself. Deleted studies
/// are included until they are erased.
pub fn own_studies(
    view: &dyn View,
    tenant: &Tenant,
    patient: &Pseudonym,
    limit: usize,
) -> Result<Vec<ObjectScope>, Error> {
    let prefix = Table::Patient.tenant_key(tenant, &[patient]);
    scan_prefix(view, prefix.clone(), limit)?
        .iter()
        .map(|(key, _)| parse_scope(&key[prefix.len()..]))
        .collect()
}

/// Returns the studies of all `patients`, sorted and without duplicates.
pub fn studies_of(
    view: &dyn View,
    tenant: &Tenant,
    patients: &[Pseudonym],
) -> Result<Vec<ObjectScope>, Error> {
    let mut studies = Vec::new();
    for patient in patients {
        studies.extend(own_studies(view, tenant, patient, usize::MAX)?);
    }
    studies.sort();
    studies.dedup();
    Ok(studies)
}

/// Returns the patients whose pseudonyms begin with `prefix`, and who have a study, a record or an
/// alias. The target of a merge can have only an alias.
pub fn with_prefix(
    view: &dyn View,
    tenant: &Tenant,
    prefix: &[u8],
) -> Result<Vec<Pseudonym>, Error> {
    let mut patients = Vec::new();
    for table in [Table::Patient, Table::PatientRecord, Table::PatientAlias] {
        let start = table.tenant_key(tenant, &[]).len();
        let (mut from, end) = prefix_range(table.tenant_key(tenant, &[prefix]));
        // A placeholder ID can have any number of studies, so only one row of each patient is read.
        while from < end
            && let Some((key, _)) = view.scan(&from, &end, 1)?.pop()
        {
            let pseudonym = key.get(start..start + size_of::<Pseudonym>());
            let pseudonym: Pseudonym = parse_fixed("pseudonym", pseudonym.unwrap_or_default())?;
            (_, from) = prefix_range(table.tenant_key(tenant, &[&pseudonym]));
            patients.push(pseudonym);
        }
    }
    patients.sort_unstable();
    patients.dedup();
    Ok(patients)
}

/// Returns up to `limit` patients whose current statement has the digest `person`.
pub fn registered_as(
    view: &dyn View,
    tenant: &Tenant,
    person: &Pseudonym,
    limit: usize,
) -> Result<Vec<Pseudonym>, Error> {
    let prefix = Table::Person.tenant_key(tenant, &[person]);
    scan_prefix(view, prefix.clone(), limit)?
        .iter()
        .map(|(key, _)| Ok(parse_fixed("pseudonym", &key[prefix.len()..])?))
        .collect()
}

/// Returns the current and former patients in the assessment of a study.
pub(crate) fn all_in(assessment: &v1::Retention) -> impl Iterator<Item = Pseudonym> {
    assessment
        .patients
        .iter()
        .chain(&assessment.former)
        .filter_map(|patient| Pseudonym::try_from(&patient[..]).ok())
}

/// Updates the index after the assessment of `study` has changed from `old` to `new`.
pub(crate) fn reindex_study(
    overlay: &mut Overlay<'_>,
    study: &ObjectScope,
    old: &v1::Retention,
    new: &v1::Retention,
) {
    let key = |patient: Pseudonym| {
        Table::Patient.tenant_key(&study.tenant, &[&patient, &scope_prefix(study)])
    };
    all_in(old).for_each(|patient| overlay.delete(key(patient)));
    all_in(new).for_each(|patient| overlay.put(key(patient), Vec::new()));
}

/// Replaces the record of a patient, or deletes it if `new` is `None`.
pub(crate) fn store_record(
    overlay: &mut Overlay<'_>,
    tenant: &Tenant,
    patient: &Pseudonym,
    new: Option<&v1::PatientRecord>,
) -> Result<(), Error> {
    let index_keys = |state: &v1::PatientState| {
        [
            (Table::PatientAlias, &state.merged_into),
            (Table::Person, &state.person),
        ]
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(table, value)| table.tenant_key(tenant, &[value, patient]))
        .collect::<Vec<_>>()
    };
    for key in state(overlay, tenant, patient, None)?
        .iter()
        .flat_map(index_keys)
    {
        overlay.delete(key);
    }
    let new_state = new.and_then(|record| record.states.last());
    for key in new_state.into_iter().flat_map(index_keys) {
        overlay.put(key, Vec::new());
    }
    let key = Table::PatientRecord.tenant_key(tenant, &[patient]);
    match new {
        Some(record) => overlay.put(key, encode_framed(record)),
        None => overlay.delete(key),
    }
    Ok(())
}
