//! Selects instances of a study by series, by UID or by patient.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_dicom::{Patient, PatientId, attribute_value, tags};
use pacsvault_model::{catalog::CommittedVersion, ids::Uid};
use pacsvault_ports::peer::{ErrorCode, RequestError};

use super::{TenantArchive, not_found, rejected};
use crate::open::{
    listing::{self, Intent},
    outgoing::OutgoingView,
};

/// The instances of one study to which an operation applies. An instance must satisfy every
/// criterion that is given, so a selection without criteria is the whole study.
#[derive(Clone)]
pub struct Selection {
    pub study: Uid,
    /// Series Instance UIDs.
    pub series: Vec<Uid>,
    /// SOP Instance UIDs.
    pub instances: Vec<Uid>,
    /// The label or the ID of the patient under which the instances are presented.
    pub patient: Option<String>,
}

impl Selection {
    pub(super) fn is_whole_study(&self) -> bool {
        self.series.is_empty() && self.instances.is_empty() && self.patient.is_none()
    }
}

/// The instances of one series that are presented under one patient.
pub struct SeriesSummary {
    pub study: Uid,
    pub series: Uid,
    pub modality: String,
    pub description: String,
    pub patient: Option<Patient>,
    pub instance_count: usize,
}

/// The current version of a DICOM instance.
#[derive(Clone)]
pub struct Instance {
    pub series: Uid,
    pub uid: Uid,
    pub version: CommittedVersion,
}

/// All instances of a study, including the rejected ones, together with its outgoing view.
pub struct StudyContents {
    pub uid: Uid,
    pub instances: Vec<Instance>,
    pub view: OutgoingView,
}

impl StudyContents {
    pub async fn load(archive: TenantArchive<'_>, study: &Uid) -> Result<Self, RequestError> {
        let selection = listing::Selection {
            tenant: archive.tenant,
            study,
            series: None,
        };
        let opened = Box::pin(listing::open_study(&archive, selection, Intent::Process)).await?;
        let versions = [opened.instances, opened.hidden].concat();
        let to_instance = |version: CommittedVersion| {
            Some(Instance {
                series: version.commit.key.series()?.clone(),
                uid: version.commit.key.instance()?.clone(),
                version,
            })
        };
        Ok(Self {
            uid: study.clone(),
            instances: versions.into_iter().filter_map(to_instance).collect(),
            view: opened.view,
        })
    }

    pub fn is_visible(&self, instance: &Instance) -> bool {
        !self.view.hides(&instance.version)
    }

    /// Returns the patient under which `instance` is presented.
    pub fn patient_of(&self, instance: &Instance) -> Option<Patient> {
        Patient::from_attributes(&self.view.attributes(instance.version.attributes()))
    }

    /// Returns the distinct patients under which `instances` are presented.
    pub fn patients_of(&self, instances: &[Instance]) -> Vec<Patient> {
        let patients = instances
            .iter()
            .filter_map(|instance| self.patient_of(instance));
        Vec::from_iter(BTreeSet::from_iter(patients))
    }

    /// Returns the instances that `selection` selects, whether they are visible or not.
    ///
    /// Every UID in the selection must match. An operation would otherwise report success although
    /// it has missed a mistyped part.
    pub fn select(&self, selection: &Selection) -> Result<Vec<Instance>, RequestError> {
        let named_instances = BTreeSet::from_iter(&selection.instances);
        let mut selected = self.instances.clone();
        selected.retain(|instance| {
            (selection.series.is_empty() || selection.series.contains(&instance.series))
                && (named_instances.is_empty() || named_instances.contains(&instance.uid))
        });
        if let Some(label) = &selection.patient {
            self.retain_patient(&mut selected, label)?;
        }
        let found_series = BTreeSet::from_iter(selected.iter().map(|instance| &instance.series));
        let found_instances = BTreeSet::from_iter(selected.iter().map(|instance| &instance.uid));
        let mut named_series = selection.series.iter();
        let missing = named_series
            .find(|series| !found_series.contains(series))
            .or_else(|| named_instances.difference(&found_instances).next().copied());
        let study = &self.uid;
        match missing {
            Some(uid) => Err(not_found(format!(
                "study {study} has no series or instance {uid} that matches the selection"
            ))),
            None if selected.is_empty() => Err(not_found(format!(
                "study {study} has no DICOM instance that matches the selection"
            ))),
            None => Ok(selected),
        }
    }

    fn retain_patient(
        &self,
        instances: &mut Vec<Instance>,
        label: &str,
    ) -> Result<(), RequestError> {
        let wanted = PatientId::parse(label).ok_or_else(|| {
            rejected(
                ErrorCode::InvalidArgument,
                "invalid patient: expected ID or ID@ISSUER",
            )
        })?;
        let has_issuer = label.contains('@');
        let mut issuers = BTreeSet::new();
        instances.retain(|instance| {
            let identity = self.patient_of(instance).and_then(|patient| patient.id);
            let matched = identity.filter(|identity| {
                identity.id == wanted.id && (!has_issuer || identity.issuer == wanted.issuer)
            });
            let is_match = matched.is_some();
            issuers.extend(matched.map(|identity| identity.issuer));
            is_match
        });
        if issuers.len() > 1 {
            return Err(rejected(
                ErrorCode::AmbiguousPatient,
                "the patient ID is used by more than one issuer in this study; specify ID@ISSUER, \
                 or ID@ for the patient without an issuer",
            ));
        }
        Ok(())
    }

    /// Groups `instances` by series and patient.
    pub fn summarize(&self, instances: &[Instance]) -> Vec<SeriesSummary> {
        let mut summaries = BTreeMap::new();
        for instance in instances {
            let attributes = instance.version.attributes();
            let patient = self.patient_of(instance);
            let summary = summaries
                .entry((&instance.series, patient.clone()))
                .or_insert_with(|| SeriesSummary {
                    study: self.uid.clone(),
                    series: instance.series.clone(),
                    modality: attribute_value(attributes, tags::MODALITY).to_owned(),
                    description: attribute_value(attributes, tags::SERIES_DESCRIPTION).to_owned(),
                    patient,
                    instance_count: 0,
                });
            summary.instance_count += 1;
        }
        summaries.into_values().collect()
    }
}

/// Returns the SOP Instance UIDs of `instances`.
pub(super) fn uids_of(instances: &[Instance]) -> Vec<Uid> {
    instances
        .iter()
        .map(|instance| instance.uid.clone())
        .collect()
}
