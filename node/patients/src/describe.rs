//! Describes patients and conflicts for the people who review them.

use std::collections::BTreeSet;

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
    conflicts::explain,
    first_instance::{Instances, id_of},
    registry::{Registry, parse_label, to_summary},
    statements::{self, to_attributes},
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
    if let Some(found) = id_of(registry, &pseudonym)? {
        return Ok(found);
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
    /// The patients as they were received, after corrections.
    pub received: BTreeSet<Patient>,
    /// Like `received`, but after merges and updates.
    pub presented: BTreeSet<Patient>,
    /// The open conflicts which suggest that the studies belong to several people.
    pub conflicts: BTreeSet<ConflictId>,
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
                    ConflictKind::Demographics | ConflictKind::Merge
                ) {
                    let id = ConflictId(parse_fixed("id", &finding.id)?);
                    census.conflicts.insert(id);
                }
            }
            let Some(uid) = scope.study().filter(|_| position < PATIENT_STUDIES_MAX) else {
                continue;
            };
            let study = Study::load_leniently(registry, uid)?;
            let mut groups = study.visible_attributes()?;
            groups.retain(|attributes| {
                PatientId::from_attributes(attributes)
                    .and_then(|patient| registry.pseudonym(&patient).ok())
                    .is_some_and(|patient| members.contains(&patient))
            });
            census.received.extend(distinct_patients(&groups));
            census
                .presented
                .extend(distinct_patients(&study.presented(&groups)));
        }
        Ok(census)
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
    let rule = registry.current_rule(patient)?.unwrap_or_default();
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
    let [received, presented] = [census.received, census.presented].map(summarize);
    let mut details = registry.details(&pseudonym)?.unwrap_or_default();
    let first = Instances::of(registry, patient, None)?;
    if details.statements.is_empty() && first.first_study.is_some() {
        statements::add(
            &mut details,
            &first.first,
            registry.is_placeholder(&first.first)?,
        );
    }
    let current = statements::current(&details).unwrap_or_default();
    let stated = details
        .statements
        .iter()
        .map(|statement| statements::values(statement.values.as_ref()));
    let stated = stated.filter(|earlier| !earlier.compare(&current).is_other_person());
    let studies = patients::studies_of(view, tenant, &members)?;
    Ok(v1::PatientDescription {
        patient: patient.exact_label(),
        survivor: survivor.exact_label(),
        aliases,
        received,
        presented,
        studies: studies.iter().map(ToString::to_string).collect(),
        conflicts: census.conflicts.iter().map(ToString::to_string).collect(),
        history,
        statements: stated
            .map(|values| to_summary(patient.exact_label(), values))
            .collect(),
        is_unidentified: statements::is_unidentified(&details),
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
    let mut disputed = BTreeSet::new();
    let mut statements = Vec::new();
    for uid in uids.into_iter().take(CONFLICT_STUDIES_MAX) {
        let scope = ObjectScope::for_study(registry.tenant, uid);
        let (groups, details) = read_study(registry.view, registry.keyring, &scope, |study| {
            Ok((study.visible_attributes()?, explain(study, id)?))
        })?;
        if let Some(details) = details {
            disputed.extend(details.disputed);
            statements = details.statements;
        }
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
        disputed: summarize(disputed),
        statements,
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
