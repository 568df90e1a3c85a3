//! Decides the patient of outside studies before their files are stored.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_dicom::{Attribute, Demographics, Patient, PatientId, attribute_value, tags};
use pacsvault_model::{
    config::check_issuer, ids::Uid, limits::LIST_ROWS_MAX, study_view::assign_issuer,
};
use pacsvault_ports::peer::{ErrorCode, Find, FindLevel, RequestError};
use serde_json::{Value, json};

use super::{
    assignment::Assignment,
    correction::assignment,
    patient::{patient_text, summary_of, with_patient},
    rejected, usage,
};
use crate::client::Client;

/// The studies in a set of files.
pub struct Import {
    /// One row for each study and patient, which also names the archive's patients with the same ID.
    pub rows: Vec<Value>,
    /// The SOP Instance UIDs that the studies already have in the archive.
    pub stored_instances: BTreeSet<String>,
    /// The patient IDs that the studies already have in the archive.
    owners: BTreeMap<Uid, BTreeSet<Option<PatientId>>>,
    /// The attributes that the instances will be stored with, by study and patient.
    contents: BTreeMap<(Uid, Option<Patient>), Vec<Vec<Attribute>>>,
    /// Whether the files have the ID and the issuer of another person in the archive.
    has_collision: bool,
}

impl Import {
    /// Compares `instances`, each with its study, with the archive. The files must later be stored with
    /// `issuer`, which may be empty, as their default issuer.
    ///
    /// # Errors
    /// Returns `PV-USAGE` for an invalid issuer or no instances. Requires the `reader` role.
    pub async fn preview(
        client: &Client,
        instances: Vec<(Uid, Vec<Attribute>)>,
        issuer: &str,
    ) -> Result<Self, RequestError> {
        check_issuer(issuer).map_err(usage)?;
        if instances.is_empty() {
            return Err(usage("no DICOM instances were found"));
        }
        let mut contents = BTreeMap::<_, Vec<_>>::new();
        for (study, mut attributes) in instances {
            assign_issuer(&mut attributes, issuer);
            let patient = Patient::from_attributes(&attributes);
            contents
                .entry((study, patient))
                .or_default()
                .push(attributes);
        }
        let mut has_collision = false;
        let mut rows = Vec::new();
        let mut stored_instances = BTreeSet::new();
        let mut owners = BTreeMap::<_, BTreeSet<_>>::new();
        let uid_of = |attributes: &[Attribute]| {
            attribute_value(attributes, tags::SOP_INSTANCE_UID).to_owned()
        };
        for ((study, patient), instances) in &contents {
            let stored = client.open_study(study).await?;
            let versions = stored.instances.iter().chain(&stored.hidden);
            stored_instances.extend(versions.map(|version| uid_of(version.attributes())));
            owners
                .entry(study.clone())
                .or_default()
                .extend(stored.instances.iter().map(|version| {
                    PatientId::from_attributes(
                        &stored.view.corrected_attributes(version.attributes()),
                    )
                }));
            let repeated = instances
                .iter()
                .filter(|instance| stored_instances.contains(&uid_of(instance)));
            let mut namesakes = Vec::new();
            if let Some(Patient {
                id: Some(id),
                demographics,
            }) = patient
            {
                namesakes = patients_with_id(client, &id.id).await?;
                has_collision |= namesakes.iter().any(|other| {
                    let comparison = other.demographics.compare(demographics);
                    other.id.as_ref() == Some(id)
                        && comparison.is_contradiction()
                        && !comparison.is_new_family_name()
                });
            }
            let describe = |other| patient_text(&summary_of(Some(other)));
            let row = json!({
                "study": study.to_string(),
                "study_date": attribute_value(&instances[0], tags::STUDY_DATE),
                "description": attribute_value(&instances[0], tags::STUDY_DESCRIPTION),
                "instances": instances.len(),
                "already_stored": repeated.count(),
                "same_id_in_archive": Vec::from_iter(namesakes.iter().map(describe)),
            });
            rows.push(with_patient(row, &summary_of(patient.as_ref())));
        }
        Ok(Self {
            rows,
            stored_instances,
            owners,
            contents,
            has_collision,
        })
    }

    /// Checks that the files can keep their patient IDs.
    ///
    /// # Errors
    /// Returns `PV-AMBIGUOUS-PATIENT` if they would be listed under another person.
    pub fn check_own_ids(&self) -> Result<(), RequestError> {
        for (study, patient) in self.contents.keys() {
            self.check_owner(study, patient.as_ref())?;
        }
        if !self.has_collision {
            return Ok(());
        }
        Err(rejected(
            ErrorCode::AmbiguousPatient,
            "cannot import the files: the archive has another person with the same ID and issuer; \
             choose another issuer, or a local patient",
        ))
    }

    /// Returns the attributes with which [`Self::assign`] gives the files to the patient `label`, and
    /// how the files differ from that patient.
    ///
    /// # Errors
    /// Returns `PV-AMBIGUOUS-PATIENT` if the files show several people.
    pub async fn local_patient(
        &self,
        client: &Client,
        label: &str,
    ) -> Result<(Vec<Attribute>, Assignment), RequestError> {
        let patients = Vec::from_iter(
            self.contents
                .keys()
                .filter_map(|(_, patient)| patient.as_ref()),
        );
        if patients
            .iter()
            .any(|left| patients.iter().any(|right| left.differs_from(right)))
        {
            return Err(rejected(
                ErrorCode::AmbiguousPatient,
                "cannot assign the files to one patient, because they name several; import the \
                 files of each patient separately",
            ));
        }
        let mut received = Demographics::default();
        for patient in &patients {
            received.complete(&patient.demographics);
        }
        let (values, assignment) = assignment(client, label, &received).await?;
        let target = Patient::from_attributes(&values);
        for (study, _) in self.contents.keys() {
            self.check_owner(study, target.as_ref())?;
        }
        Ok((values, assignment))
    }

    fn check_owner(&self, study: &Uid, patient: Option<&Patient>) -> Result<(), RequestError> {
        let id = patient.and_then(|patient| patient.id.as_ref());
        if self.owners[study].iter().all(|owner| owner.as_ref() == id) {
            return Ok(());
        }
        let message = format!(
            "study {study} is already stored under another patient ID; import it for that patient, or correct that study"
        );
        Err(rejected(ErrorCode::AmbiguousPatient, message))
    }

    /// Corrects the studies in advance, so that no reader sees them under their outside patient.
    ///
    /// # Errors
    /// Requires the `curator` role.
    pub async fn assign(&self, client: &Client, values: &[Attribute]) -> Result<(), RequestError> {
        for ((study, _), instances) in &self.contents {
            let reason = "imported from another institution";
            client
                .corrections()
                .correct_in_advance(study, values, instances, reason)
                .await?;
        }
        Ok(())
    }
}

async fn patients_with_id(client: &Client, id: &str) -> Result<Vec<Patient>, RequestError> {
    let any_issuer = PatientId {
        id: id.to_owned(),
        issuer: "*".to_owned(),
    };
    let query = Find::new(
        &client.config().tenant,
        FindLevel::Patient,
        any_issuer.to_attributes(),
        LIST_ROWS_MAX,
    );
    // `Client::search` can fall back to a stale index, which may lack a patient with this ID.
    Ok(client
        .coordinator()
        .search(query)
        .await?
        .rows
        .iter()
        .filter_map(|row| Patient::from_attributes(row))
        .collect())
}
