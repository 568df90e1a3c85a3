//! Compares queue entries with the catalog.
//!
//! The catalog treats a forwarded instance as a new write, so it would let that instance recreate an
//! erased study or replace newer content. An entry therefore records what the local replica
//! contained when the instance arrived, and is quarantined if that has changed. No clocks of
//! different sites are compared.
//!
//! The catalog keeps nothing about an erased patient. Such an erasure is recognized by the erasure
//! of one of the studies that the patient had when the instance arrived.

use std::sync::Arc;

use pacsvault_catalog::{erasure, objects, patients};
use pacsvault_dicom::PatientId;
use pacsvault_keys::{Keyring, queue::EntryKey};
use pacsvault_model::{
    catalog::{CommittedVersion, View, command::Attribute, erasure::ErasurePoint},
    documents::is_pending_version,
    ids::{ObjectKey, ObjectScope, VersionNumber, WriteId},
    wire::{copy_bytes, parse_text, required, v1},
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use pacsvault_site::queue::Entry;

use crate::error::Error;

/// The number of a patient's studies that an entry records. A complete erasure includes all of them.
const PRIOR_STUDIES_MAX: usize = 8;

/// Returns the record for an instance that is arriving now, without its `gateway`.
pub fn describe_arrival(
    view: &dyn View,
    keyring: Option<&Keyring>,
    key: &ObjectKey,
    id: WriteId,
    manifest: &v1::QueueManifest,
) -> Result<v1::QueueRecord, Error> {
    let mut record = v1::QueueRecord {
        // The record stays in memory, so it must not share the buffer of the request.
        manifest: Some(v1::QueueManifest {
            content_id: copy_bytes(&manifest.content_id),
            details: copy_bytes(&manifest.details),
            ..manifest.clone()
        }),
        known_erasure: Some(erasure::latest(view)?.into()),
        is_patient_unknown: keyring.is_none(),
        ..v1::QueueRecord::default()
    };
    if let Some(current) = objects::lookup(view, key, None)? {
        record.known_content_id = copy_bytes(&current.commit.content_id.0);
    }
    let Some(keyring) = keyring else {
        return Ok(record);
    };
    let details = EntryKey::new(keyring, key, id)?.decrypt_details(manifest);
    let details = details.map_err(|_| {
        let text = "cannot queue the instance: the node cannot decrypt it; check that the \
                    keyrings of the gateway and of the node come from the same root key";
        RequestError::new(Class::Retry, ErrorCode::KeysUnavailable, text)
    })?;
    let attributes: Vec<Attribute> = details
        .attributes
        .into_iter()
        .map(Attribute::from)
        .collect();
    if let Some(patient) = PatientId::from_attributes(&attributes) {
        let pseudonym = keyring.pseudonym(&key.tenant, &patient.exact_label())?;
        for member in patients::group(view, &key.tenant, &pseudonym)? {
            let studies = patients::own_studies(view, &key.tenant, &member, PRIOR_STUDIES_MAX)?;
            let uids = studies.iter().filter_map(ObjectScope::study);
            record.prior_studies.extend(uids.map(ToString::to_string));
        }
        record.prior_studies.truncate(PRIOR_STUDIES_MAX);
    }
    Ok(record)
}

/// Returns the reason why `entry` must be quarantined instead of forwarded, if there is one
/// apart from [`is_erased`].
pub fn obstacle(view: &dyn View, entry: &Entry) -> Result<Option<ErrorCode>, Error> {
    let key = required("key", entry.key.as_ref())?;
    let current = objects::lookup(view, key, None)?;
    if current
        .as_ref()
        .is_some_and(|current| has_content_of(current, entry))
    {
        return Ok(None);
    }
    if entry.record.is_patient_unknown && is_new(entry, erasure::latest(view)?) {
        return Ok(Some(ErrorCode::ErasedWhileQueued));
    }
    // An erasure also deletes the instance, so overriding it includes that deletion.
    let is_waived =
        entry.state.is_reviewed || (current.is_none() && entry.state.overridden_erasure.is_some());
    let has_changed = match current {
        Some(current) => entry.record.known_content_id != current.commit.content_id.0[..],
        // The deleted version may have been forwarded from the other copy of this entry.
        None => objects::is_deleted(view, key)?,
    };
    Ok((has_changed && !is_waived).then_some(ErrorCode::ChangedWhileQueued))
}

/// Returns whether the study or the patient of `entry` is known to have been erased since the
/// instance arrived. Such an entry is hidden even before it has been quarantined.
pub fn is_erased(view: &dyn View, entry: &Entry) -> Result<bool, Error> {
    Ok(is_new(entry, erasure::latest(view)?) && !new_erasures(view, entry)?.is_empty())
}

/// Checks that the catalog contains the instance of `entry`, so that the entry can be deleted. A
/// copy whose record is corrupt has nothing to compare, so only the version must exist.
pub fn verify_commit(
    view: &dyn View,
    entry: &Entry,
    commit: &v1::QueueCommit,
) -> Result<(), Error> {
    let key: ObjectKey = parse_text("commit.key", &commit.key)?;
    let version = objects::lookup(view, &key, Some(VersionNumber(commit.version)))?;
    // The statement of a gateway must not be enough to delete an entry that awaits a curator.
    let awaits_review = entry
        .quarantine_code()
        .is_some_and(|code| code != ErrorCode::QueueCorrupt.as_str());
    let is_equivalent = commit.is_equivalent && !awaits_review;
    let is_stored = version.is_some_and(|version| match &entry.key {
        Some(own_key) if is_pending_version(&version) => {
            is_equivalent && ObjectScope::containing(own_key) == ObjectScope::containing(&key)
        }
        Some(own_key) => *own_key == key && (is_equivalent || has_content_of(&version, entry)),
        None => key.tenant == entry.name.tenant,
    });
    if is_stored {
        return Ok(());
    }
    let text = format!(
        "cannot delete queue entry {}: the catalog does not have its content as version {}; \
         forward the entry again",
        entry.name.id, commit.version
    );
    Err(RequestError::new(Class::Retry, ErrorCode::Conflict, text).into())
}

/// Returns the number of `entries` that may contain data which `erased` was meant to remove.
pub fn count_affected(
    view: &dyn View,
    entries: &[Arc<Entry>],
    erased: ErasurePoint,
) -> Result<usize, Error> {
    let is_applied = erasure::latest(view)?.covers(erased);
    let mut count = 0;
    for entry in entries.iter().filter(|entry| is_new(entry, erased)) {
        // Without prior studies, the entry may belong to any patient. The erased study may have been
        // forwarded after this entry arrived.
        let is_unknown = !is_applied || entry.record.prior_studies.is_empty();
        if is_unknown || new_erasures(view, entry)?.contains(&erased) {
            count += 1;
        }
    }
    Ok(count)
}

fn has_content_of(version: &CommittedVersion, entry: &Entry) -> bool {
    entry.record.manifest.as_ref().is_some_and(|manifest| {
        manifest.content_id == version.commit.content_id.0[..]
            && manifest.size_bytes == version.commit.size_bytes
    })
}

/// Returns whether `erased` was unknown when the instance arrived, and has not been overridden.
fn is_new(entry: &Entry, erased: ErasurePoint) -> bool {
    let known = entry
        .state
        .overridden_erasure
        .or(entry.record.known_erasure);
    !ErasurePoint::from(known.unwrap_or_default()).covers(erased)
}

/// Returns the new erasures of the entry's study and of its patient's prior studies.
fn new_erasures(view: &dyn View, entry: &Entry) -> Result<Vec<ErasurePoint>, Error> {
    let mut studies: Vec<ObjectScope> = entry.key.iter().map(ObjectScope::containing).collect();
    for uid in &entry.record.prior_studies {
        let uid = parse_text("prior_studies", uid)?;
        studies.push(ObjectScope::for_study(&entry.name.tenant, uid));
    }
    let mut erasures = Vec::new();
    for study in &studies {
        erasures.extend(erasure::of_study(view, study)?.filter(|erased| is_new(entry, *erased)));
    }
    Ok(erasures)
}
