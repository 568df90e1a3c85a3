//! Describes patients and conflicts for the people who review them.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_catalog::{conflicts, patients, pending_versions, retention};
use pacsvault_dicom::{Demographics, Patient, PatientId, patient_label};
use pacsvault_model::{
    catalog::{identity::ConflictId, retention::Pseudonym},
    ids::ObjectScope,
    wire::{
        copy_bytes, parse_fixed,
        v1::{self, ConflictKind},
    },
};

use crate::{
    Error,
    registry::{Registry, parse_label, to_attributes, to_summary},
    study::{GroupAttributes, Study, distinct_patients, read_study},
};

/// The most studies that are read to describe one patient.
const PATIENT_STUDIES_MAX: usize = 1_000;
/// The most studies that are listed for one conflict.
const CONFLICT_STUDIES_MAX: usize = 20;

/// Returns the identity of the patient whom `label` selects. For a patient who is unknown, the
/// issuer is the one in `label`, or `default_issuer` if `label` has no `@`.
///
/// # Errors
///
/// Returns [`Error::Ambiguous`] if the label has no `@` and several issuers use the ID.
pub fn identify(
    registry: Registry<'_>,
    label: &str,
    default_issuer: &str,
) -> Result<PatientId, Error> {
    let mut patient = parse_label(label)?;
    if label.contains('@') {
        return Ok(patient);
    }
    let Some(pseudonym) = registry.find(label)? else {
        default_issuer.clone_into(&mut patient.issuer);
        return Ok(patient);
    };
    if let Some(details) = registry.details(&pseudonym)? {
        return Ok(parse_label(&details.patient)?);
    }
    // The record of a merge's source names its target. The first alias is merged directly.
    let members = patients::with_aliases(registry.view, registry.tenant, &pseudonym)?;
    if let Some(alias) = members.get(1) {
        let details = registry.details(alias)?.unwrap_or_default();
        if let Some(target) = PatientId::from_attributes(&to_attributes(&details.merged)) {
            return Ok(target);
        }
    }
    for scope in patients::own_studies(registry.view, registry.tenant, &pseudonym, usize::MAX)? {
        let groups = read_study(registry.view, registry.keyring, &scope, |study| {
            study.all_attributes()
        })?;
        let mut identities = groups
            .iter()
            .filter_map(|attributes| PatientId::from_attributes(attributes));
        let is_match = |other: &PatientId| registry.pseudonym(other).ok() == Some(pseudonym);
        if let Some(found) = identities.find(is_match) {
            return Ok(found);
        }
    }
    // The patient has only deleted studies, whose corrections were deleted with them.
    if registry.pseudonym(&patient)? == pseudonym {
        return Ok(patient);
    }
    Err(Error::Ambiguous(
        "the issuer of this patient ID cannot be determined; specify ID@ISSUER".to_owned(),
    ))
}

/// The demographics in the studies of some patients.
#[derive(Default)]
pub struct Census {
    /// The patients as they were received, after corrections, each with the date of its study. The
    /// last entry belongs to the most recent study.
    pub received: BTreeSet<(u64, Patient)>,
    /// Like `received`, but after merges and updates.
    pub presented: BTreeSet<(u64, Patient)>,
    /// The open conflicts between these demographics.
    pub conflicts: BTreeMap<ConflictId, ConflictKind>,
    /// The patients of all instances, including rejected and deleted ones, which can become visible again.
    pub stored: BTreeSet<Patient>,
}

impl Census {
    /// Reads the studies of `members`.
    ///
    /// # Errors
    ///
    /// Fails if the catalog cannot be read or a key is missing.
    pub fn of(registry: Registry<'_>, members: &[Pseudonym]) -> Result<Self, Error> {
        let mut census = Self::default();
        let studies = patients::studies_of(registry.view, registry.tenant, members)?;
        for (position, scope) in studies.iter().enumerate() {
            let assessment = retention::retention(registry.view, scope)?;
            for finding in &assessment.conflicts {
                if matches!(
                    finding.kind(),
                    ConflictKind::Demographics | ConflictKind::Name
                ) && !conflicts::is_accepted(registry.view, registry.tenant, &finding.id)?
                {
                    let id = ConflictId(parse_fixed("id", &finding.id)?);
                    census.conflicts.insert(id, finding.kind());
                }
            }
            let Some(uid) = scope.study().filter(|_| position < PATIENT_STUDIES_MAX) else {
                continue;
            };
            let study = Study::load_leniently(registry, uid)?;
            census
                .stored
                .extend(distinct_patients(&study.all_attributes()?));
            let mut groups = study.visible_attributes()?;
            groups.retain(|attributes| {
                PatientId::from_attributes(attributes)
                    .and_then(|patient| registry.pseudonym(&patient).ok())
                    .is_some_and(|patient| members.contains(&patient))
            });
            let dated = |groups: &[GroupAttributes]| {
                let patients = distinct_patients(groups).into_iter();
                patients.map(|patient| (assessment.dated_millis, patient))
            };
            census.received.extend(dated(&groups));
            census.presented.extend(dated(&study.presented(&groups)));
        }
        Ok(census)
    }

    /// Fails if the studies may belong to several people. `operation` completes the sentence
    /// "cannot ...".
    ///
    /// # Errors
    ///
    /// Returns [`Error::Ambiguous`] if there is an open `demographics` conflict.
    pub fn check_unambiguous(&self, operation: &str) -> Result<(), Error> {
        let Some((conflict, _)) = self
            .conflicts
            .iter()
            .find(|(_, kind)| **kind == ConflictKind::Demographics)
        else {
            return Ok(());
        };
        Err(Error::Ambiguous(format!(
            "cannot {operation}: studies with the same patient ID have different names, birth \
             dates or sexes, so they may belong to several people; review conflict {conflict} with \
             `pacsvault patient conflict show {conflict}`"
        )))
    }
}

/// Describes `patient`, together with the patients that have been merged into it.
///
/// # Errors
///
/// Fails if the catalog cannot be read or a key is missing.
pub fn patient(
    registry: Registry<'_>,
    patient: &PatientId,
) -> Result<v1::PatientDescription, Error> {
    let Registry { view, tenant, .. } = registry;
    let pseudonym = registry.pseudonym(patient)?;
    let members = patients::with_aliases(view, tenant, &pseudonym)?;
    let census = Census::of(registry, &members)?;
    let mut aliases = Vec::new();
    for alias in members.iter().skip(1) {
        aliases.extend(registry.details(alias)?.map(|details| details.patient));
    }
    let rule = registry.rule(patient, None)?.unwrap_or_default();
    let survivor = PatientId::from_attributes(&rule.attributes).unwrap_or_else(|| patient.clone());
    let mut history = Vec::new();
    for state in patients::record(view, tenant, &pseudonym)?.states {
        let details = registry.decrypt(&pseudonym, &state)?;
        let target = PatientId::from_attributes(&to_attributes(&details.merged));
        let updated = Demographics::from_attributes(&to_attributes(&details.updated));
        history.push(v1::PatientHistoryEntry {
            time_millis: state.time_millis,
            changed_by: state.changed_by,
            merged_into: target
                .map(|target| target.exact_label())
                .unwrap_or_default(),
            demographics: Some(to_summary(details.patient, updated)),
            reason: details.reason,
        });
    }
    let [received, presented] = [census.received, census.presented]
        .map(|dated| summarize(dated.into_iter().map(|(_, patient)| patient).collect()));
    let studies = patients::studies_of(view, tenant, &members)?;
    Ok(v1::PatientDescription {
        patient: patient.exact_label(),
        survivor: survivor.exact_label(),
        aliases,
        received,
        presented,
        studies: studies.iter().map(ToString::to_string).collect(),
        conflicts: census.conflicts.keys().map(ToString::to_string).collect(),
        history,
    })
}

/// Describes an open conflict, or returns `None` if it has been closed.
///
/// # Errors
///
/// Fails if the catalog cannot be read or a key is missing.
pub fn conflict(registry: Registry<'_>, id: ConflictId) -> Result<Option<v1::Conflict>, Error> {
    let entries = conflicts::entries(registry.view, registry.tenant, id, CONFLICT_STUDIES_MAX)?;
    let Some(finding) = entries.first().and_then(|entry| entry.finding.as_ref()) else {
        return Ok(None);
    };
    let mut uids = Vec::new();
    for entry in &entries {
        let related = entry.finding.iter().map(|finding| &finding.related_study);
        for uid in related.chain([&entry.study]) {
            uids.extend(uid.parse().ok().filter(|uid| !uids.contains(uid)));
        }
    }
    let mut studies = Vec::new();
    let mut undecided = Vec::new();
    for uid in uids.into_iter().take(CONFLICT_STUDIES_MAX) {
        let scope = ObjectScope::for_study(registry.tenant, uid);
        let groups = read_study(registry.view, registry.keyring, &scope, |study| {
            study.visible_attributes()
        })?;
        if finding.kind() == ConflictKind::PendingVersion {
            undecided = pending_versions::undecided(registry.view, &scope)?;
        }
        studies.push(v1::ConflictStudy {
            scope: scope.to_string(),
            patients: summarize_groups(&groups),
        });
    }
    let since_millis = entries.iter().map(|entry| entry.since_millis).min();
    Ok(Some(v1::Conflict {
        id: id.to_string(),
        kind: finding.kind,
        pending_versions: undecided.iter().map(|id| copy_bytes(&id.0)).collect(),
        since_millis: since_millis.unwrap_or_default(),
        studies,
    }))
}

/// Describes the patients of `study` for a plan that will hold or erase it. A patient who has been
/// merged is also listed as received, so that a wrong merge is visible in the plan.
///
/// # Errors
///
/// Fails if the catalog cannot be read or a key is missing.
pub fn study(study: &Study<'_>) -> Result<Vec<v1::PatientSummary>, Error> {
    let received = study.identifying_attributes()?;
    let presented = summarize_groups(&study.presented(&received));
    let mut merged = summarize_groups(&received);
    merged.retain(|source| {
        presented
            .iter()
            .all(|other| other.patient != source.patient)
    });
    Ok([presented, merged].concat())
}

/// Describes the distinct patients in `groups`.
fn summarize_groups(groups: &[GroupAttributes]) -> Vec<v1::PatientSummary> {
    summarize(distinct_patients(groups))
}

/// Removes the demographics from `summaries`, for a caller who may not read the studies.
pub fn redact(summaries: &mut Vec<v1::PatientSummary>) {
    for summary in summaries.iter_mut() {
        let is_name = summary.patient.starts_with('@');
        let label = if is_name { "@" } else { &summary.patient };
        *summary = to_summary(label.to_owned(), Demographics::default());
    }
    summaries.dedup();
}

fn summarize(patients: BTreeSet<Patient>) -> Vec<v1::PatientSummary> {
    let describe = |patient: Patient| {
        let label = match &patient.id {
            Some(id) => id.exact_label(),
            None => patient_label(&patient.demographics.to_attributes()),
        };
        to_summary(label, patient.demographics)
    };
    patients.into_iter().map(describe).collect()
}
