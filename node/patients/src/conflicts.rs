//! Finds the evidence that the patient of a study may be wrong.
//!
//! # Invariants
//!
//! - Demographics are compared before merges and updates are applied. A rule therefore cannot hide
//!   that another person has been imaged under the same ID.
//! - They are also compared afterward, because a merge copies the demographics of its target, and
//!   those can turn out to be wrong.
//! - The ID of a conflict depends only on its evidence. Accepting a conflict closes it for every
//!   study with the same evidence, and new evidence opens a new conflict.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_catalog::{erasure, patients, rejections, studies};
use pacsvault_dicom::{Demographics, Patient, PatientId};
use pacsvault_model::{
    catalog::{CommittedVersion, identity::conflict_kind_name},
    ids::Uid,
    study_view,
    wire::{
        copy_bytes,
        v1::{self, ConflictKind},
    },
};

use crate::{
    Error,
    known::KnownDemographics,
    registry::Registry,
    study::{Study, distinct_patients},
};

/// The number of other studies of the same patient with which a study is compared.
const COMPARED_STUDIES_MAX: usize = 16;
/// The number of distinct patients of one study that are compared with other studies.
const COMPARED_PATIENTS_MAX: usize = 8;
/// The number of instances of one study whose UIDs are looked up in other studies.
const COMPARED_INSTANCES_MAX: usize = 20_000;
/// The number of reused UIDs of one study that are examined.
const DUPLICATES_MAX: usize = 256;
/// The most conflicts that are stored for one study.
const FINDINGS_MAX: usize = 16;

/// The evidence for one conflict.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Evidence {
    kind: ConflictKind,
    /// The values that determine the ID of the conflict.
    facts: BTreeSet<String>,
}

/// The evidence that has been found so far, each with another study that it involves.
type Findings = BTreeMap<Evidence, Option<Uid>>;

/// Returns the conflicts of `study`, including those that have been accepted.
///
/// # Errors
///
/// Fails if the catalog cannot be read or a key is missing.
pub fn find(study: &Study<'_>) -> Result<Vec<v1::ConflictFinding>, Error> {
    let registry = study.registry;
    let received = study.visible_attributes()?;
    if received.is_empty() {
        return Ok(Vec::new());
    }
    let mut findings = Findings::new();
    let presented = study.pseudonyms(&study.presented(&received))?;
    if presented.len() > 1 {
        let mut facts = BTreeSet::from([study.uid.to_string()]);
        facts.extend(presented.iter().map(|patient| format!("{patient:?}")));
        let kind = ConflictKind::MixedStudy;
        findings.insert(Evidence { kind, facts }, None);
    }
    let own_patients = distinct_patients(&received);
    for patient in own_patients.iter().take(COMPARED_PATIENTS_MAX) {
        compare_demographics(study, patient, &own_patients, &mut findings)?;
        compare_merged_patients(study, patient, &mut findings)?;
    }
    find_duplicates(study, &mut findings)?;
    if let Some(erased) = erasure::of_study(registry.view, &study.scope())? {
        let facts = BTreeSet::from([study.uid.to_string(), erased.time.0.to_string()]);
        let kind = ConflictKind::ErasedStudy;
        findings.insert(Evidence { kind, facts }, None);
    }
    let to_finding = |(evidence, related): (Evidence, Option<Uid>)| {
        let text = format!("{} {:?}", conflict_kind_name(evidence.kind), evidence.facts);
        let id = registry.keyring.conflict_id(registry.tenant, &text)?;
        Ok(v1::ConflictFinding {
            id: copy_bytes(&id.0),
            kind: evidence.kind.into(),
            related_study: related.map(|uid| uid.to_string()).unwrap_or_default(),
        })
    };
    findings
        .into_iter()
        .take(FINDINGS_MAX)
        .map(to_finding)
        .collect()
}

/// Compares `patient` with the demographics that are known to describe that identity. If there are
/// none, compares `patient` with the other instances that have the same identity.
fn compare_demographics(
    study: &Study<'_>,
    patient: &Patient,
    own_patients: &BTreeSet<Patient>,
    findings: &mut Findings,
) -> Result<(), Error> {
    let Some(id) = &patient.id else {
        return Ok(());
    };
    let registry = study.registry;
    let pseudonym = registry.pseudonym(id)?;
    let known = KnownDemographics::of(&registry.details(&pseudonym)?.unwrap_or_default());
    if known.includes(&patient.demographics) {
        return Ok(());
    }
    let mut others: Vec<(Demographics, Option<Uid>)> = Vec::new();
    let mut add_others = |patients: &BTreeSet<Patient>, related: Option<&Uid>| {
        let same_identity = patients.iter().filter(|other| other.id == patient.id);
        others.extend(same_identity.map(|other| (other.demographics.clone(), related.cloned())));
    };
    add_others(own_patients, None);
    let limit = COMPARED_STUDIES_MAX + 1;
    for scope in patients::own_studies(registry.view, registry.tenant, &pseudonym, limit)? {
        if let Some(uid) = scope.study().filter(|uid| *uid != study.uid) {
            let other = Study::load_leniently(registry, uid)?;
            add_others(&distinct_patients(&other.visible_attributes()?), Some(uid));
        }
    }
    others.retain(|(other, _)| patient.demographics.conflicts_with(other));
    if others.is_empty() {
        let latest = known.latest_conflict(&patient.demographics);
        others.extend(latest.map(|latest| (latest.clone(), None)));
    }
    for (other, related) in others {
        let facts = BTreeSet::from([fact(id, &patient.demographics), fact(id, &other)]);
        let kind = ConflictKind::Demographics;
        findings.entry(Evidence { kind, facts }).or_insert(related);
    }
    Ok(())
}

/// Compares `patient` with the other patients that have the same survivor, after the rules of both
/// have been applied.
fn compare_merged_patients(
    study: &Study<'_>,
    patient: &Patient,
    findings: &mut Findings,
) -> Result<(), Error> {
    let Some(id) = &patient.id else {
        return Ok(());
    };
    let registry = study.registry;
    let pseudonym = registry.pseudonym(id)?;
    let mut members = patients::group(registry.view, registry.tenant, &pseudonym)?;
    members.retain(|member| *member != pseudonym);
    if members.is_empty() {
        return Ok(());
    }
    let (survivor, own) = apply_rule(registry, id, &patient.demographics)?;
    let scopes = patients::studies_of(registry.view, registry.tenant, &members)?;
    let uids = scopes.iter().filter_map(|scope| scope.study());
    for uid in uids.take(COMPARED_STUDIES_MAX) {
        let groups = Study::load_leniently(registry, uid)?.visible_attributes()?;
        for other in distinct_patients(&groups)
            .iter()
            .take(COMPARED_PATIENTS_MAX)
        {
            let Some(other_id) = other.id.as_ref().filter(|other_id| *other_id != id) else {
                continue;
            };
            let (other_survivor, other) = apply_rule(registry, other_id, &other.demographics)?;
            if other_survivor == survivor && other.conflicts_with(&own) {
                let facts = BTreeSet::from([fact(&survivor, &own), fact(&survivor, &other)]);
                let kind = ConflictKind::Demographics;
                let related = (uid != study.uid).then(|| uid.clone());
                findings.entry(Evidence { kind, facts }).or_insert(related);
            }
        }
    }
    Ok(())
}

/// Returns the identity and the demographics that result from the rule of `id`.
fn apply_rule(
    registry: Registry<'_>,
    id: &PatientId,
    demographics: &Demographics,
) -> Result<(PatientId, Demographics), Error> {
    let rule = registry.rule(id, None)?.unwrap_or_default();
    let mut attributes = demographics.to_attributes();
    study_view::replace(&mut attributes, &rule.attributes);
    let survivor = PatientId::from_attributes(&rule.attributes).unwrap_or_else(|| id.clone());
    Ok((survivor, Demographics::from_attributes(&attributes)))
}

fn fact(id: &PatientId, demographics: &Demographics) -> String {
    let Demographics {
        name,
        birth_date,
        sex,
    } = demographics;
    let name = name.trim_end_matches(['^', '=']).to_lowercase();
    format!("{id}\\{name}\\{birth_date}\\{sex}")
}

/// Finds the visible instances whose SOP Instance UID is also visible under another patient.
fn find_duplicates(study: &Study<'_>, findings: &mut Findings) -> Result<(), Error> {
    let registry = study.registry;
    let scope = study.scope();
    let pairs = studies::duplicates(
        registry.view,
        &scope,
        COMPARED_INSTANCES_MAX,
        DUPLICATES_MAX,
    )?;
    let patient_of = |study: &Study<'_>, version: &CommittedVersion| {
        let details = registry.keyring.decrypt_details(&version.commit).ok()?;
        Patient::from_attributes(&study.view.attributes(&details.attributes))
    };
    let mut compared = BTreeSet::new();
    for (own, other) in &pairs {
        let Some(other_uid) = other.commit.key.study() else {
            continue;
        };
        let is_hidden = study.view.hides(own)
            || rejections::reason(registry.view, &other.commit.key)?.is_some();
        // Instances with the same study attributes have the same patient.
        let groups = [own, other].map(|version| &version.commit.encryption.study);
        if is_hidden || !compared.insert(groups) {
            continue;
        }
        let other_study = Study::load_leniently(registry, other_uid)?;
        let patients = patient_of(study, own).zip(patient_of(&other_study, other));
        if patients.is_some_and(|(own, other)| own.differs_from(&other)) {
            let facts = BTreeSet::from([study.uid.to_string(), other_uid.to_string()]);
            let kind = ConflictKind::DuplicateInstance;
            findings.insert(Evidence { kind, facts }, Some(other_uid.clone()));
        }
    }
    Ok(())
}
