//! Finds the evidence that the patient of a study may be wrong.
//!
//! # Invariants
//!
//! - An instance that differs from the rule of its patient is a conflict. All others are compared as
//!   they are presented.
//! - The ID of a conflict depends only on its evidence. Accepting a conflict closes it for every
//!   study with the same evidence, and new evidence opens a new conflict.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_catalog::{
    conflicts, erasure, history, objects, patients, pending_versions, rejections, studies,
};
use pacsvault_dicom::{Agreement, Demographics, Patient, PatientId, correction::is_late};
use pacsvault_model::{
    catalog::{
        CommittedVersion,
        identity::{ConflictId, conflict_kind_name},
        query::ListScope,
    },
    ids::{ObjectScope, Uid, WallMillis},
    limits::LIST_ROWS_MAX,
    wire::{
        copy_bytes,
        v1::{self, ConflictKind},
    },
};

use crate::{
    Error,
    registry::Registry,
    study::{GroupAttributes, Study, distinct_patients},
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

impl Evidence {
    fn id(&self, registry: Registry<'_>) -> Result<ConflictId, Error> {
        let text = format!("{} {:?}", conflict_kind_name(self.kind), self.facts);
        Ok(registry.keyring.conflict_id(registry.tenant, &text)?)
    }

    fn is_open(&self, registry: Registry<'_>) -> Result<bool, Error> {
        Ok(!conflicts::is_accepted(
            registry.view,
            registry.tenant,
            &self.id(registry)?.0,
        )?)
    }
}

/// The result of comparing one patient of a study with what else is known about that identity.
#[derive(Default)]
struct Comparison {
    /// The same evidence can involve several studies.
    findings: Vec<(Evidence, Option<Uid>)>,
    /// The studies that show the same person. The set is empty if the patient differs from its rule.
    agreeing: BTreeSet<Uid>,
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
    let mut findings =
        Findings::from_iter(mixed_study(study, &received)?.map(|evidence| (evidence, None)));
    for patient in distinct_patients(&received)
        .iter()
        .take(COMPARED_PATIENTS_MAX)
    {
        for (evidence, related) in compare(study, patient)?.findings {
            findings.entry(evidence).or_insert(related);
        }
    }
    find_duplicates(study, &mut findings)?;
    if !received.is_empty()
        && let Some(erased) = erasure::of_study(registry.view, &study.scope())?
    {
        let facts = BTreeSet::from([study.uid.to_string(), erased.time.0.to_string()]);
        let kind = ConflictKind::ErasedStudy;
        findings.insert(Evidence { kind, facts }, None);
    }
    let to_finding = |(evidence, related): (Evidence, Option<Uid>)| {
        Ok(v1::ConflictFinding {
            id: copy_bytes(&evidence.id(registry)?.0),
            kind: evidence.kind.into(),
            related_study: related.map(|uid| uid.to_string()).unwrap_or_default(),
        })
    };
    let undecided = pending_versions::undecided(registry.view, &study.scope())?;
    let pending = (!undecided.is_empty()).then(|| v1::ConflictFinding {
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
/// contradict what was known on their arrival, and those that arrived after a reassignment under the
/// former patient.
///
/// # Errors
///
/// Fails if the catalog cannot be read or a key is missing.
pub fn disputed_instances(study: &Study<'_>) -> Result<BTreeSet<Uid>, Error> {
    let registry = study.registry;
    let received = study.visible_attributes()?;
    let mut disputed_patients = BTreeSet::new();
    for patient in distinct_patients(&received)
        .into_iter()
        .take(COMPARED_PATIENTS_MAX)
    {
        if is_disputed(study, &patient)? {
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

/// Without a rule, the person who had the ID first keeps it. One misfiled study therefore does not
/// withhold a patient's history.
fn is_disputed(study: &Study<'_>, patient: &Patient) -> Result<bool, Error> {
    let registry = study.registry;
    let stored_at = |uid: &Uid| -> Result<Option<WallMillis>, Error> {
        let scope = ObjectScope::for_study(registry.tenant, uid.clone());
        Ok(history::first_stored(registry.view, &scope)?
            .into_values()
            .min())
    };
    let Comparison { findings, agreeing } = compare(study, patient)?;
    for (evidence, related) in findings {
        if evidence.kind == ConflictKind::Demographics && evidence.is_open(registry)? {
            let other_time = stored_at(related.as_ref().unwrap_or(study.uid))?;
            let own_times: Vec<_> = agreeing.iter().map(stored_at).collect::<Result<_, _>>()?;
            if own_times.iter().all(|time| *time >= other_time) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

fn mixed_study(study: &Study<'_>, received: &[GroupAttributes]) -> Result<Option<Evidence>, Error> {
    let presented = study.pseudonyms(&study.presented(received))?;
    let mut facts = BTreeSet::from([study.uid.to_string()]);
    facts.extend(presented.iter().map(|patient| format!("{patient:?}")));
    let kind = ConflictKind::MixedStudy;
    Ok((presented.len() > 1).then_some(Evidence { kind, facts }))
}

/// Compares `patient` with its rule, and with the other instances that have the same survivor.
fn compare(study: &Study<'_>, patient: &Patient) -> Result<Comparison, Error> {
    let registry = study.registry;
    let mut comparison = Comparison::default();
    let Some(id) = &patient.id else {
        return Ok(comparison);
    };
    let members = patients::group(registry.view, registry.tenant, &registry.pseudonym(id)?)?;
    // A placeholder ID can have any number of studies, so only those that are compared are read.
    let mut scopes = BTreeSet::new();
    for member in &members {
        scopes.extend(patients::own_studies(
            registry.view,
            registry.tenant,
            member,
            COMPARED_STUDIES_MAX + 1,
        )?);
    }
    let mut other_studies = scopes
        .iter()
        .filter_map(ObjectScope::study)
        .filter(|uid| *uid != study.uid);
    let own = Presentation::of(study, id, &patient.demographics);
    if let Some(kind) = kind_of(own.agreement) {
        let facts = BTreeSet::from([fact(id, &patient.demographics)]);
        comparison
            .findings
            .push((Evidence { kind, facts }, other_studies.next().cloned()));
        return Ok(comparison);
    }
    for uid in [study.uid]
        .into_iter()
        .chain(other_studies.take(COMPARED_STUDIES_MAX))
    {
        let other_study = Study::load_leniently(registry, uid)?;
        for received in distinct_patients(&other_study.visible_attributes()?)
            .iter()
            .take(COMPARED_PATIENTS_MAX)
        {
            let Some(other_id) = &received.id else {
                continue;
            };
            let other = Presentation::of(&other_study, other_id, &received.demographics);
            if other.id != own.id || other.agreement != Agreement::Agrees {
                continue;
            }
            // A rule that knows no demographics would hide that two people were imaged under its ID.
            let [left, right] = if other_id == id && !own.is_known {
                [&patient.demographics, &received.demographics]
            } else {
                [&own.demographics, &other.demographics]
            };
            if let Some(kind) = kind_of(left.compare(std::slice::from_ref(right))) {
                let facts = BTreeSet::from([fact(&own.id, left), fact(&own.id, right)]);
                comparison.findings.push((
                    Evidence { kind, facts },
                    (uid != study.uid).then(|| uid.clone()),
                ));
            } else if left == right || (right.has_name() && !right.birth_date.is_empty()) {
                comparison.agreeing.insert(uid.clone());
            }
        }
    }
    Ok(comparison)
}

/// A patient after the rule of its ID.
struct Presentation {
    id: PatientId,
    demographics: Demographics,
    agreement: Agreement,
    /// Whether the rule knows any demographics.
    is_known: bool,
}

impl Presentation {
    fn of(study: &Study<'_>, id: &PatientId, received: &Demographics) -> Self {
        let known = study.view.rules.get(id).map_or(&[][..], |rule| &rule.known);
        let attributes = study
            .view
            .with_patient_rule([id.to_attributes(), received.to_attributes()].concat());
        Self {
            id: PatientId::from_attributes(&attributes).unwrap_or_else(|| id.clone()),
            demographics: Demographics::from_attributes(&attributes),
            agreement: received.compare(known),
            is_known: !known.is_empty(),
        }
    }
}

fn kind_of(agreement: Agreement) -> Option<ConflictKind> {
    match agreement {
        Agreement::Agrees => None,
        Agreement::OtherName => Some(ConflictKind::Name),
        Agreement::Contradicts => Some(ConflictKind::Demographics),
    }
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
