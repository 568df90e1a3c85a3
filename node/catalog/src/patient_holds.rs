//! Legal holds on patients, which also protect the studies that a patient gains later.
//!
//! # Invariants
//!
//! - Every study of a patient who is under a hold has a hold of the same name. That hold is placed
//!   by the command that connects the study to the patient: the placement of the patient's hold, a
//!   merge, or the assessment of the study.
//! - The hold on the study remains if a correction or an unmerge separates the study from the
//!   patient. One person could otherwise end its protection.
//! - While a tenant has a hold on any patient, a study cannot be deleted between gaining a version
//!   and its assessment, because its patient is not known yet (see [`crate::retention`]).

use pacsvault_model::{
    catalog::{Error, View, retention::Pseudonym},
    ids::{ObjectScope, Tenant},
    wire::{decode_framed, encode_framed, v1},
};

use crate::{
    overlay::Overlay,
    patients,
    tables::{Table, scan_messages, scan_prefix},
};

/// Returns up to `limit` of the holds on the patients of `tenant`.
pub(crate) fn in_tenant(
    view: &dyn View,
    tenant: &Tenant,
    limit: usize,
) -> Result<Vec<v1::PatientHoldRecord>, Error> {
    scan_messages(view, Table::PatientHold.tenant_key(tenant, &[]), limit)
}

/// Returns the holds on `patient` and on all patients that share its survivor.
pub(crate) fn on_group(
    view: &dyn View,
    tenant: &Tenant,
    patient: &Pseudonym,
) -> Result<Vec<v1::PatientHoldRecord>, Error> {
    let mut holds = Vec::new();
    if in_tenant(view, tenant, 1)?.is_empty() {
        return Ok(holds);
    }
    for member in patients::group(view, tenant, patient)? {
        let prefix = Table::PatientHold.tenant_key(tenant, &[&member]);
        holds.extend(scan_messages(view, prefix, usize::MAX)?);
    }
    Ok(holds)
}

/// Stores a hold. Returns `false` if the patient already has one with this name.
pub(crate) fn insert(
    overlay: &mut Overlay<'_>,
    tenant: &Tenant,
    hold: &v1::PatientHoldRecord,
) -> Result<bool, Error> {
    let key = Table::PatientHold.tenant_key(tenant, &[&hold.patient, hold.name.as_bytes()]);
    let is_new = overlay.get(&key)?.is_none();
    if is_new {
        overlay.put(key, encode_framed(hold));
    }
    Ok(is_new)
}

/// Removes the holds with this name from all patients of `tenant`, and returns whether there were
/// any. The holds on their studies remain.
pub(crate) fn remove(
    overlay: &mut Overlay<'_>,
    tenant: &Tenant,
    name: &str,
) -> Result<bool, Error> {
    let prefix = Table::PatientHold.tenant_key(tenant, &[]);
    let mut is_removed = false;
    for (key, value) in scan_prefix(overlay, prefix, usize::MAX)? {
        if decode_framed::<v1::PatientHoldRecord>("patient hold", &value)?.name == name {
            overlay.delete(key);
            is_removed = true;
        }
    }
    Ok(is_removed)
}

/// Returns the description of `hold` for `scope`, which is its tenant or one of its studies.
pub(crate) fn for_scope(hold: &v1::PatientHoldRecord, scope: &ObjectScope) -> v1::HoldRecord {
    v1::HoldRecord {
        scope: scope.to_string(),
        name: hold.name.clone(),
        placed_by: hold.placed_by.clone(),
        since_millis: hold.since_millis,
        is_on_patient: scope.collection.is_none(),
    }
}
