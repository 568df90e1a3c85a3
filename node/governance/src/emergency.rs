//! Determines what a requester can read through emergency access, which is granted for one patient.
//!
//! # Invariants
//!
//! - A reply contains only the studies of that patient.
//! - Any writer can add an instance of another patient to a study. Such a *mixed* study stays
//!   accessible, but a reply contains only the patient's own instances and a correction that
//!   applies to them. Other documents may describe the other patient and are omitted.
//! - The instances of both patients can be in one pack. The record of a member describes only that
//!   member, and the gateway or node that decrypts the pack returns only that member's content.

use std::collections::BTreeSet;

use bytes::Bytes;
use pacsvault_authz::{GrantScope, Permission};
use pacsvault_catalog::{access, patients, retention};
use pacsvault_dicom::{correction::parse_target_patients, label_attributes, patient_label, tags};
use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::{CommittedVersion, View, command::Attribute, retention::Pseudonym},
    documents::is_correction,
    ids::{ObjectScope, Tenant, Uid},
    study_view::{self, StudyView},
    wire::parse_fixed,
};
use pacsvault_patients::study::read_study;
use pacsvault_ports::peer::{Find, FindLevel, Reply};

use crate::{
    context::RequestContext,
    error::{Error, denied},
    local::LocalNode,
};

/// The data that the requester's emergency access covers.
pub struct EmergencyScope {
    tenant: Tenant,
    /// The pseudonym under which the patient's studies are presented.
    patient: Pseudonym,
    /// The patient's studies. The set is empty if the requester has no emergency access.
    pub studies: BTreeSet<Uid>,
    /// The subset of `studies` that also contains another patient.
    mixed_studies: BTreeSet<Uid>,
}

impl EmergencyScope {
    /// Returns the scope of the requester in `tenant`.
    pub fn of(context: &RequestContext<'_>, tenant: &Tenant) -> Result<Self, Error> {
        let view = context.node.view()?;
        let subject = context.requester.subject();
        let mut scope = Self {
            tenant: tenant.clone(),
            patient: Pseudonym::default(),
            studies: BTreeSet::new(),
            mixed_studies: BTreeSet::new(),
        };
        let grant = access::emergency_grants(view.as_ref(), context.node.now()?)?
            .into_iter()
            .find(|grant| grant.tenant == tenant.as_str() && grant.subject == subject)
            .filter(|_| context.is_allowed(Permission::EMERGENCY, GrantScope::Tenant(tenant)));
        let Some(grant) = grant else {
            return Ok(scope);
        };
        let granted = parse_fixed("patient", &grant.patient)?;
        let members = patients::group(view.as_ref(), tenant, &granted)?;
        scope.patient = patients::survivor(view.as_ref(), tenant, &granted)?;
        let is_member = |patient: &Bytes| members.iter().any(|member| member[..] == patient[..]);
        for study in patients::studies_of(view.as_ref(), tenant, &members)? {
            let assessment = retention::retention(view.as_ref(), &study)?;
            if assessment.patients.iter().any(is_member) {
                scope.studies.extend(study.study().cloned());
                // A former patient's instances can be rejected without being deleted.
                if !assessment
                    .patients
                    .iter()
                    .chain(&assessment.former)
                    .all(is_member)
                {
                    scope.mixed_studies.extend(study.study().cloned());
                }
            }
        }
        Ok(scope)
    }

    /// Restricts a search to the scope. Returns `false` if the search matches none of its studies
    /// or is a patient-level search.
    pub fn restrict_search(&self, node: &LocalNode, find: &mut Find) -> Result<bool, Error> {
        let matches_filters = |study: &&str| {
            let mut uid_filters = find.filters.iter().filter(|filter| {
                filter.tag == tags::STUDY_INSTANCE_UID && !filter.value.is_empty()
            });
            uid_filters.all(|filter| filter.value.split('\\').any(|uid| uid == *study))
        };
        let allowed_studies: Vec<&str> = self
            .studies
            .iter()
            .map(Uid::as_str)
            .filter(matches_filters)
            .collect();
        if allowed_studies.is_empty() || find.level == FindLevel::Patient {
            return Ok(false);
        }
        find.filters
            .retain(|filter| filter.tag != tags::STUDY_INSTANCE_UID);
        find.filters.push(Attribute {
            tag: tags::STUDY_INSTANCE_UID,
            value: allowed_studies.join("\\"),
        });
        // Removing rows from the reply is not enough, because its count and its page token would
        // still describe the other patient.
        if let Some(study) = self.mixed_studies.first() {
            let keyring = node.parts.keys.for_read()?;
            let study = ObjectScope::for_study(&self.tenant, study.clone());
            let presented = read_study(node.view()?.as_ref(), &keyring, &study, |study| {
                Ok(study.presented(&study.identifying_attributes()?))
            })?;
            let patient_id = presented
                .into_iter()
                .filter(|attributes| self.is_patient(&keyring, attributes))
                .flatten()
                .find(|attribute| attribute.tag == tags::PATIENT_ID);
            let Some(patient_id) = patient_id else {
                return Ok(false);
            };
            find.filters.push(patient_id);
        }
        Ok(true)
    }

    /// Removes everything outside the scope from the reply to a restricted search, or to a lookup
    /// or listing within one of its studies.
    pub async fn filter(self, node: &LocalNode, mut reply: Reply) -> Result<Reply, Error> {
        if let Reply::Find(page) = &mut reply {
            page.rows
                .retain(|row| study_uid_of(row).is_some_and(|study| self.studies.contains(&study)));
        }
        if self.mixed_studies.is_empty() {
            return Ok(reply);
        }
        let keyring = node.parts.keys.for_read()?;
        let filter_mixed_studies = move |view: &dyn View| {
            let covers = |version: &CommittedVersion| self.covers(view, &keyring, version);
            match &mut reply {
                Reply::Find(page) => page.rows.retain(|row| {
                    study_uid_of(row).is_some_and(|study| !self.mixed_studies.contains(&study))
                        || self.is_patient(&keyring, row)
                }),
                Reply::List(page) => {
                    for version in std::mem::take(&mut page.versions) {
                        page.versions.extend(covers(&version)?.then_some(version));
                    }
                }
                Reply::Lookup(result) => {
                    if let Some(version) = result.committed.take() {
                        result.committed = covers(&version)?.then_some(version);
                    }
                }
                _ => return Err(denied("emergency access does not cover this request")),
            }
            Ok(reply)
        };
        node.scan(filter_mixed_studies).await
    }

    /// Removes the data of other patients from the view of one of the scope's studies.
    pub fn restrict_view(&self, node: &LocalNode, view: &mut StudyView) -> Result<(), Error> {
        let keyring = node.parts.keys.for_read()?;
        if !self.is_corrected_by(&keyring, view) {
            view.correction.clear();
        }
        view.rules.retain(|patient, rule| {
            let mut attributes = patient.to_attributes();
            study_view::replace(&mut attributes, &rule.attributes);
            self.is_patient(&keyring, &attributes)
        });
        view.withholds_original_values = true;
        Ok(())
    }

    /// Returns whether the scope covers `version`, which belongs to one of its studies.
    fn covers(
        &self,
        view: &dyn View,
        keyring: &Keyring,
        version: &CommittedVersion,
    ) -> Result<bool, Error> {
        let key = &version.commit.key;
        let Some(study) = key
            .study()
            .filter(|study| self.mixed_studies.contains(study))
        else {
            return Ok(true);
        };
        let Ok(details) = keyring.decrypt_details(&version.commit) else {
            return Ok(false);
        };
        let scope = ObjectScope::for_study(&self.tenant, study.clone());
        let study_view = read_study(view, keyring, &scope, |study| Ok(study.view.clone()))?;
        if key.is_instance() {
            return Ok(self.is_patient(keyring, &study_view.attributes(&details.attributes)));
        }
        let corrected_view = StudyView {
            correction: details.attributes,
            ..study_view
        };
        Ok(is_correction(version) && self.is_corrected_by(keyring, &corrected_view))
    }

    /// Returns whether the correction in `view` applies to instances that then belong to the
    /// patient.
    fn is_corrected_by(&self, keyring: &Keyring, view: &StudyView) -> bool {
        let Some(targets) = parse_target_patients(&view.correction) else {
            return true;
        };
        targets
            .iter()
            .any(|label| self.is_patient(keyring, &view.attributes(&label_attributes(label))))
    }

    fn is_patient(&self, keyring: &Keyring, attributes: &[Attribute]) -> bool {
        keyring
            .pseudonym(&self.tenant, &patient_label(attributes))
            .is_ok_and(|pseudonym| pseudonym == self.patient)
    }
}

/// Returns the Study Instance UID in a row of search results.
pub fn study_uid_of(row: &[Attribute]) -> Option<Uid> {
    row.iter()
        .find(|attribute| attribute.tag == tags::STUDY_INSTANCE_UID)?
        .value
        .parse()
        .ok()
}
