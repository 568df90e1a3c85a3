//! Finds the person whom an ID without a statement stands for: the one in its first instance.

use std::collections::BTreeSet;

use pacsvault_catalog::patients;
use pacsvault_dicom::{Agreement, Demographics, Patient, PatientId};
use pacsvault_model::{
    catalog::retention::Pseudonym,
    ids::{ObjectScope, Uid},
};

use crate::{
    Error,
    registry::{Registry, parse_label},
    study::{Study, distinct_patients, read_study},
};

/// The number of distinct patients of one study that are compared.
pub(crate) const STUDY_PATIENTS_MAX: usize = 8;

/// The number of studies that are read to find an ID.
const SEARCHED_STUDIES_MAX: usize = 1_000;
/// The least difference in age between a parent and a child.
const GENERATION_YEARS: u32 = 12;

/// Returns whether two descriptions look like a twin, a spouse or a parent and a child, whom a
/// technologist confuses more often than a clerk corrects a given name or a decade.
pub(crate) fn may_be_relatives(left: &Demographics, right: &Demographics) -> bool {
    let family = |person: &Demographics| Demographics {
        name: person.name.split('^').take(1).collect(),
        ..Demographics::default()
    };
    let year = |person: &Demographics| person.birth_date.get(..4)?.parse::<u32>().ok();
    let years = year(left).zip(year(right));
    let comparison = left.compare(right);
    family(left).compare(&family(right)).agrees()
        && (comparison.name == Agreement::Contradiction
            || comparison.birth_date == Agreement::Contradiction
                && years.is_some_and(|(left, right)| left.abs_diff(right) >= GENERATION_YEARS))
}

/// The demographics that a study has under one ID.
pub(crate) struct Description {
    pub study: Uid,
    /// As received, after corrections.
    pub received: Demographics,
}

/// The visible instances of one ID.
pub(crate) struct Instances {
    /// If they contradict each other, they are in the order of their arrival.
    pub descriptions: Vec<Description>,
    /// The first description, with the values that only agreeing later ones have.
    pub first: Demographics,
    /// The study of the first description that has a name or a birth date.
    pub first_study: Option<Uid>,
}

impl Instances {
    /// Reads the indexed studies of `id`, and the study `also`.
    pub fn of(registry: Registry<'_>, id: &PatientId, also: Option<&Uid>) -> Result<Self, Error> {
        let scopes = patients::own_studies(
            registry.view,
            registry.tenant,
            &registry.pseudonym(id)?,
            patients::COMPARED_STUDIES_MAX,
        )?;
        let mut found = Vec::new();
        for uid in BTreeSet::from_iter(scopes.iter().filter_map(ObjectScope::study).chain(also)) {
            let study = Study::load_leniently(registry, uid)?;
            let patients = distinct_patients(&study.visible_attributes()?).into_iter();
            let own = patients.filter(|patient| patient.id.as_ref() == Some(id));
            found.extend(
                own.take(STUDY_PATIENTS_MAX)
                    .map(|patient| (None, uid, patient)),
            );
        }
        let distinct = BTreeSet::from_iter(found.iter().map(|(.., patient)| &patient.demographics));
        let is_contradicted = |left: &&Demographics| {
            distinct
                .iter()
                .any(|right| left.compare(right).is_contradiction())
        };
        if distinct.iter().any(is_contradicted) {
            for (time, uid, patient) in &mut found {
                *time = Study::load_leniently(registry, uid)?.arrival_of(patient)?;
            }
            found.sort();
        }
        let mut instances = Self {
            descriptions: Vec::new(),
            first: Demographics::default(),
            first_study: None,
        };
        for (_, uid, Patient { demographics, .. }) in found {
            if !demographics.compare(&instances.first).is_contradiction() {
                instances.first.complete(&demographics);
            }
            if instances.first_study.is_none() && demographics.compare(&instances.first).agrees() {
                instances.first_study = Some(uid.clone());
            }
            instances.descriptions.push(Description {
                study: uid.clone(),
                received: demographics,
            });
        }
        Ok(instances)
    }

    /// Returns whether `received` may show another person than the first instance.
    pub fn disputes(&self, registry: Registry<'_>, received: &Demographics) -> Result<bool, Error> {
        let undated = Demographics {
            birth_date: String::new(),
            ..received.clone()
        };
        Ok(received.compare(&self.first).is_contradiction()
            && !(undated.compare(&self.first).agrees() && registry.is_placeholder(received)?))
    }
}

/// Returns the ID behind `pseudonym`, if a record or a study has it.
pub(crate) fn id_of(
    registry: Registry<'_>,
    pseudonym: &Pseudonym,
) -> Result<Option<PatientId>, Error> {
    if let Some(details) = registry.details(pseudonym)? {
        return Ok(Some(parse_label(&details.patient)?));
    }
    for scope in patients::own_studies(
        registry.view,
        registry.tenant,
        pseudonym,
        SEARCHED_STUDIES_MAX,
    )? {
        let groups = read_study(registry.view, registry.keyring, &scope, |study| {
            study.all_attributes()
        })?;
        let mut identities = groups
            .iter()
            .filter_map(|attributes| PatientId::from_attributes(attributes));
        let is_match = |other: &PatientId| registry.pseudonym(other).ok() == Some(*pseudonym);
        if let Some(found) = identities.find(is_match) {
            return Ok(Some(found));
        }
    }
    Ok(None)
}
