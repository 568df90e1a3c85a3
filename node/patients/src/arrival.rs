//! Relates an arriving instance to what its study already contains.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_catalog::{deliveries, objects, pending_versions, studies};
use pacsvault_dicom::{
    Demographics, PatientId, attribute_value, correction::has_same_description, tags,
};
use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::{CommittedVersion, View, command::Attribute, identity::ConflictId},
    documents::{COPY_OF, pending_version_id},
    ids::{ObjectKey, ObjectScope, Uid, WallMillis},
    study_view::{StudyView, assign_issuer},
    wire::v1,
};

use crate::{
    Error,
    registry::Registry,
    study::{Study, read_study},
};

/// The most views of a study that are compared with a returned instance.
const VIEWS_MAX: usize = 32;

/// Returns the current version of the instance of `study` with this UID, in whichever series.
///
/// # Errors
/// Fails if the catalog cannot be read.
pub fn stored_instance(
    view: &dyn View,
    study: &ObjectScope,
    uid: &Uid,
) -> Result<Option<CommittedVersion>, Error> {
    let mut versions = studies::by_uid(view, &study.tenant, uid)?.into_iter();
    Ok(versions.rfind(|version| version.commit.key.study() == study.study()))
}

/// Returns the issuer that `study` has for the Patient ID in `received`, if the demographics agree. A
/// repeated instance keeps the issuer of its `stored` version.
///
/// # Errors
/// Fails if the catalog cannot be read or a key is missing.
pub fn study_issuer(
    registry: Registry<'_>,
    study: &Uid,
    stored: Option<&CommittedVersion>,
    received: &[Attribute],
) -> Result<Option<String>, Error> {
    let has_id = |patient: &PatientId| patient.id == attribute_value(received, tags::PATIENT_ID);
    if let Some(stored) = stored {
        let attributes = registry.keyring.decrypt_details(&stored.commit)?.attributes;
        if let Some(patient) = PatientId::from_attributes(&attributes).filter(has_id) {
            return Ok(Some(patient.issuer));
        }
    }
    let own = Demographics::from_attributes(received);
    let issuer_of = |group: &Vec<Attribute>| {
        let other = Demographics::from_attributes(group);
        let comparison = own.compare(&other);
        let agrees = own == other || comparison.agrees() || comparison.is_new_family_name();
        let patient = PatientId::from_attributes(group)?;
        (agrees && has_id(&patient)).then_some(patient.issuer)
    };
    let groups = Study::possible_attributes(registry, study)?;
    Ok(groups.iter().find_map(issuer_of))
}

/// Returns the most recent view of `study` that gave an instance the attributes of `file`, or else a view
/// that [explains](StudyView::explains) them.
///
/// # Errors
/// Fails if the catalog cannot be read or a key is missing.
pub fn view_that_presented(
    study: &Study<'_>,
    file: &[Attribute],
) -> Result<Option<StudyView>, Error> {
    let registry = study.registry;
    let Ok(uid) = attribute_value(file, tags::SOP_INSTANCE_UID).parse() else {
        return Ok(None);
    };
    let Some(version) = stored_instance(registry.view, &study.scope(), &uid)? else {
        return Ok(None);
    };
    let stored = registry
        .keyring
        .decrypt_details(&version.commit)?
        .attributes;
    let mut view = study.view.clone();
    for _ in 0..VIEWS_MAX {
        if has_same_description(file, &view.attributes(&stored)) {
            return Ok(Some(view));
        }
        let changed_at = view
            .rules
            .values()
            .map(|rule| rule.changed_at)
            .fold(view.corrected_at, WallMillis::max);
        let Some(before) = changed_at.0.checked_sub(1) else {
            break;
        };
        view = Study::load(registry, study.uid, Some(WallMillis(before)))?.view;
    }
    let mut file = file.to_vec();
    assign_issuer(
        &mut file,
        attribute_value(&stored, tags::ISSUER_OF_PATIENT_ID),
    );
    let mut extended = Study::load(registry, study.uid, None)?;
    extended.load_rules(&[file.clone(), study.view.corrected_attributes(&stored)])?;
    Ok(Some(extended.view).filter(|view| view.explains(&file, &stored)))
}

/// Returns the IDs of the pending versions of `study` that are copies, because a message that arrived
/// after them [explains](StudyView::explains) their patient.
pub(crate) fn explained_copies(study: &Study<'_>) -> Result<BTreeSet<ConflictId>, Error> {
    let registry = study.registry;
    let scope = study.scope();
    let mut candidates = Vec::new();
    for pending in pending_versions::all(registry.view, &scope)? {
        let file = match registry.keyring.decrypt_details(&pending.commit) {
            Err(pacsvault_keys::Error::DecryptionFailed) => continue,
            result => result?.attributes,
        };
        if let Ok(uid) = attribute_value(&file, tags::SOP_INSTANCE_UID).parse()
            && let Some(current) = stored_instance(registry.view, &scope, &uid)?
            && current.commit.content_id.to_string() == attribute_value(&file, COPY_OF)
        {
            let stored = registry.keyring.decrypt_details(&current.commit)?;
            candidates.push((pending_version_id(&pending), file, stored.attributes));
        }
    }
    if candidates.is_empty() {
        return Ok(BTreeSet::new());
    }
    let mut extended = Study::load_leniently(registry, study.uid)?;
    let groups = candidates
        .iter()
        .flat_map(|(_, file, stored)| [file.clone(), study.view.corrected_attributes(stored)]);
    extended.load_rules(&Vec::from_iter(groups))?;
    candidates.retain(|(_, file, stored)| extended.view.explains(file, stored));
    Ok(candidates.into_iter().map(|(id, ..)| id).collect())
}

/// Returns the senders of the instances `keys` of `study`. Only the latest write of a sender counts.
/// Only a study with pending versions requires the keyring.
///
/// # Errors
/// Fails if the catalog cannot be read or a key is missing.
pub fn senders(
    view: &dyn View,
    keyring: Option<&Keyring>,
    study: &ObjectScope,
    keys: &[ObjectKey],
) -> Result<Vec<v1::InstanceSenders>, Error> {
    // The writes of each SOP Instance UID, and whether they have the current content.
    let mut pending_writes: BTreeMap<Uid, Vec<_>> = BTreeMap::new();
    let mut copies = None;
    for pending in pending_versions::all(view, study)? {
        let keyring = keyring.ok_or(pacsvault_keys::Error::DecryptionFailed)?;
        let copies = match &copies {
            Some(copies) => copies,
            None => copies.insert(read_study(view, keyring, study, explained_copies)?),
        };
        let details = keyring.decrypt_details(&pending.commit)?;
        let Ok(uid) = attribute_value(&details.attributes, tags::SOP_INSTANCE_UID).parse() else {
            continue;
        };
        let is_current = match stored_instance(view, study, &uid)? {
            Some(current) => keyring.decrypt_details(&current.commit)?.digest == details.digest,
            None => false,
        } || copies.contains(&pending_version_id(&pending));
        let writes = deliveries::of_version(view, &pending)?
            .into_iter()
            .map(|write| (write, is_current));
        pending_writes.entry(uid).or_default().extend(writes);
    }
    let senders_of = |key: &ObjectKey| {
        let mut writes = Vec::new();
        if let Some(current) = objects::lookup(view, key, None)? {
            writes.extend(
                deliveries::of_version(view, &current)?
                    .into_iter()
                    .map(|write| (write, true)),
            );
        }
        writes.extend(
            key.instance()
                .and_then(|uid| pending_writes.get(uid))
                .into_iter()
                .flatten()
                .cloned(),
        );
        writes.sort_by_key(|(write, _)| write.time_millis);
        let mut latest = BTreeMap::new();
        latest.extend(
            writes
                .into_iter()
                .map(|(write, is_current)| (write.sender, is_current)),
        );
        let (confirmed, unconfirmed) = latest.keys().cloned().partition(|sender| latest[sender]);
        Ok(v1::InstanceSenders {
            confirmed,
            unconfirmed,
        })
    };
    keys.iter().map(senders_of).collect()
}
