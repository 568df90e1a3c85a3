//! Finds the evidence that the patient of a study may be wrong.
//!
//! # Invariants
//!
//! - An instance is *disputed* if the rule of its ID does not confirm it or, without a rule, if it
//!   contradicts the first instance of that ID. Every visible disputed instance is in an open conflict.
//! - Once all queued assessments have run, the result does not depend on their order.
//! - The ID of a conflict depends only on its evidence. Accepting a conflict closes it for every
//!   study with the same evidence, and new evidence opens a new conflict.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_catalog::{
    conflicts, erasure, objects, patients, pending_versions, rejections, retention, studies,
};
use pacsvault_dicom::{Demographics, Patient, PatientId, correction::is_late};
use pacsvault_model::{
    catalog::{
        CommittedVersion,
        identity::{ConflictId, conflict_kind_name},
        query::ListScope,
        retention::PSEUDONYM_ID_BYTES,
    },
    ids::{ObjectScope, Uid},
    limits::LIST_ROWS_MAX,
    wire::{
        copy_bytes,
        v1::{self, ConflictKind},
    },
};

use crate::{
    Error,
    arrival::explained_copies,
    first_instance::{Instances, STUDY_PATIENTS_MAX, id_of},
    registry::{Registry, to_summary},
    statements,
    study::{GroupAttributes, Study, distinct_patients},
};

/// The number of other patients with whom a patient is compared.
const COMPARED_IDS_MAX: usize = 4;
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

impl Evidence {
    fn id(&self, registry: Registry<'_>) -> Result<ConflictId, Error> {
        let text = format!("{} {:?}", conflict_kind_name(self.kind), self.facts);
        Ok(registry.keyring.conflict_id(registry.tenant, &text)?)
    }

    /// Returns whether the latest assessment of `study` has found this evidence.
    fn is_stored_for(&self, registry: Registry<'_>, study: &Uid) -> Result<bool, Error> {
        let scope = ObjectScope::for_study(registry.tenant, study.clone());
        let id = self.id(registry)?;
        let stored = retention::retention(registry.view, &scope)?.conflicts;
        Ok(stored.iter().any(|finding| finding.id == id.0[..]))
    }

    fn is_open(&self, registry: Registry<'_>) -> Result<bool, Error> {
        Ok(!conflicts::is_accepted(
            registry.view,
            registry.tenant,
            &self.id(registry)?.0,
        )?)
    }
}

/// What a reviewer needs to know about a piece of evidence.
#[derive(Default)]
pub(crate) struct Finding {
    /// Another study that it involves.
    related: Option<Uid>,
    /// See [`v1::Conflict`].
    pub disputed: BTreeSet<Patient>,
    pub statements: Vec<v1::PatientSummary>,
}

type Findings = BTreeMap<Evidence, Finding>;

/// Returns the conflicts of `study`, including those that have been accepted.
///
/// # Errors
///
/// Fails if the catalog cannot be read or a key is missing.
pub fn find(study: &Study<'_>) -> Result<Vec<v1::ConflictFinding>, Error> {
    let registry = study.registry;
    let received = study.visible_attributes()?;
    let mut findings = find_for_patients(study, &received)?;
    findings.extend(mixed_study(study, &received)?.map(|evidence| (evidence, Finding::default())));
    find_duplicates(study, &mut findings)?;
    if !received.is_empty()
        && let Some(erased) = erasure::of_study(registry.view, &study.scope())?
    {
        let facts = BTreeSet::from([study.uid.to_string(), erased.time.0.to_string()]);
        let kind = ConflictKind::ErasedStudy;
        findings.insert(Evidence { kind, facts }, Finding::default());
    }
    let to_finding = |(evidence, Finding { related, .. }): (Evidence, Finding)| {
        Ok(v1::ConflictFinding {
            id: copy_bytes(&evidence.id(registry)?.0),
            kind: evidence.kind.into(),
            related_study: related.map(|uid| uid.to_string()).unwrap_or_default(),
        })
    };
    let undecided = pending_versions::undecided(registry.view, &study.scope())?;
    let copies = explained_copies(study)?;
    let needs_decision = undecided.iter().any(|id| !copies.contains(id));
    let pending = needs_decision.then(|| v1::ConflictFinding {
        id: copy_bytes(&pending_versions::conflict_id(&undecided).0),
        kind: ConflictKind::PendingVersion.into(),
        related_study: String::new(),
    });
    pending
        .into_iter()
        .map(Ok)
        .chain(findings.into_iter().map(to_finding))
        .take(FINDINGS_MAX)
        .collect()
}

/// Returns the instances of `study` whose patient is the subject of an open conflict: those that
/// are disputed, and those that arrived after a reassignment under the
/// former patient.
///
/// # Errors
///
/// Fails if the catalog cannot be read or a key is missing.
pub fn disputed_instances(study: &Study<'_>) -> Result<BTreeSet<Uid>, Error> {
    let registry = study.registry;
    let received = study.visible_attributes()?;
    let mut disputed_patients = BTreeSet::new();
    for (position, patient) in distinct_patients(&received).into_iter().enumerate() {
        if position >= STUDY_PATIENTS_MAX || is_disputed(study, &patient)? {
            disputed_patients.insert(patient);
        }
    }
    let correction = &study.view.correction;
    let is_mixed =
        mixed_study(study, &received)?.map_or(Ok(false), |evidence| evidence.is_open(registry))?;
    let mut disputed = BTreeSet::new();
    let scope = ListScope::Study(study.uid.clone());
    let mut page_token = (!disputed_patients.is_empty() || is_mixed).then(Vec::new);
    while let Some(token) = page_token {
        let page = objects::list(
            registry.view,
            registry.tenant,
            &scope,
            &token,
            LIST_ROWS_MAX,
        )?;
        for version in &page.versions {
            let Some(uid) = version
                .commit
                .key
                .instance()
                .filter(|_| !study.view.hides(version))
            else {
                continue;
            };
            let stored = registry
                .keyring
                .decrypt_details(&version.commit)?
                .attributes;
            let patient = Patient::from_attributes(&study.view.corrected_attributes(&stored));
            if (is_mixed && is_late(&stored, correction))
                || patient.is_some_and(|patient| disputed_patients.contains(&patient))
            {
                disputed.insert(uid.clone());
            }
        }
        page_token = Some(page.next_page_token).filter(|token| !token.is_empty());
    }
    Ok(disputed)
}

/// Returns the details of the conflict `id`, if it concerns a patient of `study`.
pub(crate) fn explain(study: &Study<'_>, id: ConflictId) -> Result<Option<Finding>, Error> {
    for (evidence, finding) in find_for_patients(study, &study.visible_attributes()?)? {
        if evidence.id(study.registry)? == id {
            return Ok(Some(finding));
        }
    }
    Ok(None)
}

fn is_disputed(study: &Study<'_>, patient: &Patient) -> Result<bool, Error> {
    let mut findings = Findings::new();
    find_disputes(study, patient, &mut findings)?;
    Ok(findings
        .values()
        .any(|finding| finding.disputed.contains(patient)))
}

fn find_for_patients(study: &Study<'_>, received: &[GroupAttributes]) -> Result<Findings, Error> {
    let mut findings = Findings::new();
    for patient in distinct_patients(received).iter().take(STUDY_PATIENTS_MAX) {
        let Some(id) = &patient.id else { continue };
        find_suspended_merges(study, id, &mut findings)?;
        if !find_disputes(study, patient, &mut findings)? {
            find_other_ids(study, id, &patient.demographics, &mut findings)?;
        }
    }
    Ok(findings)
}

/// Compares `patient` with what is known about its ID, and returns whether that has revealed a conflict.
fn find_disputes(
    study: &Study<'_>,
    patient: &Patient,
    findings: &mut Findings,
) -> Result<bool, Error> {
    let registry = study.registry;
    let Some(id) = &patient.id else {
        return Ok(false);
    };
    let mut is_found = false;
    let evidence = |fact: String| Evidence {
        kind: ConflictKind::Demographics,
        facts: BTreeSet::from([id.exact_label(), fact]),
    };
    let mut add = |fact: String, received: &Demographics, related: Option<&Uid>, statement| {
        let finding = findings.entry(evidence(fact)).or_default();
        finding.related = related.filter(|uid| *uid != study.uid).cloned();
        finding.statements = vec![statement];
        finding.disputed.insert(Patient {
            id: Some(id.clone()),
            demographics: received.clone(),
        });
        is_found = true;
    };
    let received = &patient.demographics;
    if let Some(rule) = study.view.rules.get(id) {
        if !rule.confirms(received) {
            // One message is one conflict, however many descriptions it has left behind.
            let fact = if rule.has_replaced(received) {
                String::new()
            } else {
                fact(received)
            };
            let survivor =
                PatientId::from_attributes(&rule.attributes).unwrap_or_else(|| id.clone());
            let current = rule.confirmed.last().cloned().unwrap_or_default();
            add(
                fact,
                received,
                None,
                to_summary(survivor.exact_label(), current),
            );
        }
        return Ok(is_found);
    }
    // The instances under an ID that has been used again are in the review of its merge.
    if patients::merge_chain(
        registry.view,
        registry.tenant,
        &registry.pseudonym(id)?,
        None,
    )?
    .len()
        > 1
    {
        return Ok(false);
    }
    let instances = Instances::of(registry, id, Some(study.uid))?;
    let first = || to_summary(id.exact_label(), instances.first.clone());
    if instances.disputes(registry, received)? {
        add(
            fact(received),
            received,
            instances.first_study.as_ref(),
            first(),
        );
    } else if instances.first_study.as_ref() == Some(study.uid) {
        // A later study may have been assessed before this one was indexed, as in a recovery. This study
        // then has the conflict only until it has caused the other one to be assessed again.
        for other in instances
            .descriptions
            .iter()
            .filter(|other| other.study != *study.uid)
        {
            if instances.disputes(registry, &other.received)?
                && !evidence(fact(&other.received)).is_stored_for(registry, &other.study)?
            {
                add(
                    fact(&other.received),
                    &other.received,
                    Some(&other.study),
                    first(),
                );
            }
        }
    }
    Ok(is_found)
}

/// Finds the merges in the group of `id` that are under review. A study of the survivor can be affected
/// too, if it was ordered while the IDs were merged.
fn find_suspended_merges(
    study: &Study<'_>,
    id: &PatientId,
    findings: &mut Findings,
) -> Result<(), Error> {
    let registry = study.registry;
    for alias in patients::group(registry.view, registry.tenant, &registry.pseudonym(id)?)?
        .iter()
        .skip(1)
    {
        let details = match registry.details(alias) {
            Err(Error::Keys(pacsvault_keys::Error::DecryptionFailed)) => continue,
            result => result?.unwrap_or_default(),
        };
        if let Some(suspension) = details.suspension {
            let evidence = Evidence {
                kind: ConflictKind::Merge,
                facts: BTreeSet::from([details.patient]),
            };
            findings.entry(evidence).or_default().statements = suspension.waiting;
        }
    }
    Ok(())
}

/// Finds the patients under whose ID nobody would look for these instances, although they have the same
/// name and birth date: a registered one if `id` is not registered, and one with the same ID and another issuer.
fn find_other_ids(
    study: &Study<'_>,
    id: &PatientId,
    received: &Demographics,
    findings: &mut Findings,
) -> Result<(), Error> {
    let registry @ Registry { view, tenant, .. } = study.registry;
    let Some(person) = registry.person(&id.issuer, received)? else {
        return Ok(());
    };
    let own = registry.pseudonym(id)?;
    let is_registered = study.view.rules.contains_key(id);
    let mut candidates = patients::with_prefix(view, tenant, &own[..PSEUDONYM_ID_BYTES])?;
    if !is_registered {
        candidates.extend(patients::registered_as(
            view,
            tenant,
            &person,
            COMPARED_IDS_MAX,
        )?);
    }
    let group = patients::group(view, tenant, &own)?;
    candidates.retain(|other| !group.contains(other));
    for other in candidates.iter().take(COMPARED_IDS_MAX) {
        let other_id = match id_of(registry, other) {
            Err(Error::Keys(pacsvault_keys::Error::DecryptionFailed)) => continue,
            result => result?,
        };
        let Some(other_id) = other_id else { continue };
        let (stated, related) = match registry
            .details(other)?
            .as_ref()
            .and_then(statements::current)
        {
            Some(_) if is_registered => continue,
            Some(stated) => (stated, None),
            None => {
                let instances = Instances::of(registry, &other_id, None)?;
                (instances.first, instances.first_study)
            }
        };
        if received.compare(&stated).agrees() && !registry.is_placeholder(received)? {
            let evidence = Evidence {
                kind: ConflictKind::OtherId,
                facts: BTreeSet::from([id.exact_label(), other_id.exact_label()]),
            };
            let finding = findings.entry(evidence).or_default();
            finding.related = related.filter(|uid| uid != study.uid);
            finding.statements = vec![to_summary(other_id.exact_label(), stated)];
        }
    }
    Ok(())
}

fn mixed_study(study: &Study<'_>, received: &[GroupAttributes]) -> Result<Option<Evidence>, Error> {
    let presented = study.pseudonyms(&study.presented(received))?;
    let mut facts = BTreeSet::from([study.uid.to_string()]);
    facts.extend(presented.iter().map(|patient| format!("{patient:?}")));
    let kind = ConflictKind::MixedStudy;
    Ok((presented.len() > 1).then_some(Evidence { kind, facts }))
}

/// Returns a text that is the same for the usual spellings of `demographics`.
fn fact(demographics: &Demographics) -> String {
    let Demographics {
        name,
        birth_date,
        sex,
    } = demographics;
    let person = demographics.person_key();
    format!(
        "{}\\{sex}",
        person.unwrap_or_else(|| format!("{name}\\{birth_date}"))
    )
}

/// Finds the visible instances whose SOP Instance UID is also visible under another patient.
fn find_duplicates(study: &Study<'_>, findings: &mut Findings) -> Result<(), Error> {
    let registry = study.registry;
    let scope = study.scope();
    let pairs = studies::duplicates(registry.view, &scope, DUPLICATES_MAX)?;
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
            findings
                .entry(Evidence { kind, facts })
                .or_default()
                .related = Some(other_uid.clone());
        }
    }
    Ok(())
}
