//! Computes the correction of a study from the values that a person has entered.
//!
//! # Invariants
//!
//! - A correction that changes the patient keeps no demographics from an earlier correction, and
//!   receives those of the target patient.
//! - Entered demographics must agree with that patient. This check detects a mistyped Patient ID.
//! - The issuer is never guessed, because two issuers can use one ID for different people.

use std::collections::BTreeSet;

use pacsvault_dicom::{
    DEMOGRAPHIC_TAGS, Demographics, IDENTITY_TAGS, PatientId, attribute_value,
    correction::{
        add_targets, check_value, is_correctable, is_late, is_target, names_instance,
        parse_target_patients,
    },
    edit::describes_patient,
    patient_label, tags,
};
use pacsvault_imaging::identity::StudyContents;
use pacsvault_model::{
    catalog::command::Attribute,
    ids::Uid,
    study_view::{StudyView, replace},
    wire::v1,
};
use pacsvault_ports::peer::{ErrorCode, RequestError};

use super::{assignment::Assignment, not_found, patient::parse_values, rejected, usage};
use crate::client::Client;

/// A study that is about to be corrected.
pub struct CorrectableStudy(StudyContents);

/// The result of [`CorrectableStudy::plan`].
pub struct NewCorrection {
    /// The attributes to store.
    pub attributes: Vec<Attribute>,
    /// The tag, the current value and the new value of each attribute that changes.
    pub changes: BTreeSet<(u32, String, String)>,
    pub warning: Option<&'static str>,
    /// The differences from the new patient, other than those that the entered values resolve.
    pub assignment: Assignment,
}

impl CorrectableStudy {
    /// Reads the instances and the current correction of `study`.
    ///
    /// # Errors
    /// Returns `PV-NOT-FOUND` if the study has no DICOM instances.
    pub async fn load(client: &Client, study: &Uid) -> Result<Self, RequestError> {
        let contents = StudyContents::load(client.tenant_archive(), study).await?;
        if contents.instances.is_empty() {
            return Err(not_found(format!(
                "cannot correct study {study}: it has no DICOM instances"
            )));
        }
        Ok(Self(contents))
    }

    /// Returns the labels of the patients to whose instances the current correction applies.
    fn corrected_patients(&self) -> BTreeSet<String> {
        parse_target_patients(&self.0.view.correction).unwrap_or_default()
    }

    /// Returns whether visible instances have arrived under the former patient since the study was
    /// reassigned. They may show that patient.
    fn has_late_instances(&self) -> bool {
        let contents = &self.0;
        contents.instances.iter().any(|instance| {
            contents.is_visible(instance)
                && is_late(instance.version.attributes(), &contents.view.correction)
        })
    }

    /// Returns the labels of the patients that the stored files name. A patient whose instances
    /// have all been rejected is omitted, unless the current correction applies to it or the whole
    /// study has been rejected.
    fn original_patients(&self) -> BTreeSet<String> {
        let contents = &self.0;
        let mut instances = contents.instances.iter();
        let is_rejected = instances.all(|instance| !contents.is_visible(instance));
        let corrected = self.corrected_patients();
        let mut labels = BTreeSet::new();
        for instance in &contents.instances {
            let label = patient_label(instance.version.attributes());
            if is_rejected || contents.is_visible(instance) || corrected.contains(&label) {
                labels.insert(label);
            }
        }
        labels
    }

    /// Returns the current correction with the `ATTRIBUTE=VALUE` `terms` added. If the instances were
    /// stored with several patient IDs, `original_patients` selects those that it applies to.
    ///
    /// # Errors
    /// Returns `PV-USAGE` if the selection is unclear, `PV-INVALID-ARGUMENT` for a malformed value,
    /// and `PV-AMBIGUOUS-PATIENT` if the values do not clearly identify one person.
    pub async fn plan(
        &self,
        client: &Client,
        terms: &[String],
        original_patients: &[String],
    ) -> Result<NewCorrection, RequestError> {
        let values = parse_values(
            terms,
            is_correctable,
            "only patient and study attributes can be corrected, such as PatientName, PatientID, \
             StudyDate and AccessionNumber",
        )?;
        if values.is_empty() {
            return Err(usage(
                "specify at least one corrected value, for example PatientID=4711",
            ));
        }
        if original_patients.is_empty() && self.has_late_instances() {
            return Err(usage(
                "cannot determine which instances to correct: some arrived after the study was \
                 reassigned, and may show the former patient; if they do, run `pacsvault study \
                 split` first; otherwise add --original-patient ID to reassign them too",
            ));
        }
        let patients = select_original_patients(
            self.original_patients(),
            &self.corrected_patients(),
            original_patients,
        )?;
        self.correction_with(client, &patients, &values).await
    }

    async fn correction_with(
        &self,
        client: &Client,
        patients: &BTreeSet<String>,
        values: &[Attribute],
    ) -> Result<NewCorrection, RequestError> {
        for value in values {
            check_value(value).map_err(|reason| {
                let message = format!("cannot correct study {}: {reason}", self.0.uid);
                rejected(ErrorCode::InvalidArgument, message)
            })?;
        }
        let view = &self.0.view;
        let mut stored = Vec::new();
        for instance in &self.0.instances {
            let attributes = instance.version.attributes();
            let is_eligible = self.0.is_visible(instance)
                || names_instance(&view.correction, instance.uid.as_str());
            if is_eligible && patients.contains(&patient_label(attributes)) {
                stored.push(attributes);
            }
        }
        // The instances that arrived later join the current correction before `values` are added to it.
        let mut extended = StudyView::clone(view);
        let former = self.corrected_patients();
        add_targets(
            &mut extended.correction,
            stored
                .iter()
                .copied()
                .filter(|stored| former.contains(&patient_label(stored))),
        );
        let current = Vec::from_iter(
            stored
                .iter()
                .map(|stored| extended.corrected_attributes(stored)),
        );
        let mut attributes = view.correction.clone();
        attributes.retain(|attribute| is_correctable(attribute.tag));
        if current
            .iter()
            .any(|current| is_reassignment(current, values))
        {
            attributes.retain(|attribute| {
                IDENTITY_TAGS.contains(&attribute.tag) || !describes_patient(attribute.tag)
            });
        }
        let mut assignment = Assignment::default();
        if let Some(target) = new_identity(&current, values)? {
            let known = known_demographics(client, &target, values).await?;
            let presented = current
                .iter()
                .map(|own| view.with_patient_rule(own.clone()));
            assignment = Assignment::new(
                presented.map(|own| Demographics::from_attributes(&own).with(values)),
                &known,
            );
            let mut known = known.last().cloned().unwrap_or_default().to_attributes();
            known.retain(|attribute| !attribute.value.is_empty());
            overwrite(&mut attributes, &known);
        } else {
            check_not_overridden(view, &current, values)?;
        }
        overwrite(&mut attributes, values);
        let new_view = StudyView {
            correction: attributes.clone(),
            ..StudyView::default()
        };
        let mut changes = BTreeSet::new();
        for (stored, old) in stored.iter().zip(&current) {
            let new = new_view.corrected_attributes(stored);
            for Attribute { tag, .. } in old.iter().chain(&new) {
                let old_value = attribute_value(old, *tag);
                let new_value = attribute_value(&new, *tag);
                if old_value != new_value && is_correctable(*tag) {
                    changes.insert((*tag, old_value.to_owned(), new_value.to_owned()));
                }
            }
        }
        let removes_name = changes
            .iter()
            .any(|(tag, _, new)| *tag == tags::PATIENT_NAME && new.is_empty());
        attributes.extend(
            view.correction
                .iter()
                .filter(|value| is_target(value.tag))
                .cloned(),
        );
        add_targets(&mut attributes, stored);
        Ok(NewCorrection {
            attributes,
            changes,
            assignment,
            warning: removes_name.then_some(
                "the correction leaves the study without a patient name; to add the demographics, \
                 correct PatientName, PatientBirthDate and PatientSex",
            ),
        })
    }
}

/// Returns the original patient IDs whose instances a correction applies to.
///
/// `stored` contains the patient IDs with which the study's instances were stored, `previous` those
/// that the active correction applies to, and `requested` those given with `--original-patient`. A
/// study has only one active correction, so the result must include all of `previous`.
fn select_original_patients(
    stored: BTreeSet<String>,
    previous: &BTreeSet<String>,
    requested: &[String],
) -> Result<BTreeSet<String>, RequestError> {
    let is_unambiguous = requested.is_empty() && (stored.len() == 1 || stored == *previous);
    let selected = if is_unambiguous {
        stored.clone()
    } else {
        let resolve = |text: &String| resolve_label(&stored, text);
        requested.iter().map(resolve).collect()
    };
    if selected.is_empty() || !selected.is_subset(&stored) {
        return Err(usage(format!(
            "cannot determine which instances to correct: the study's instances were stored with \
             the patient IDs {stored:?}; \
             add --original-patient ID for each of these patient IDs that the correction applies \
             to"
        )));
    }
    if !previous.is_subset(&selected) {
        return Err(usage(format!(
            "cannot correct the study: it can have only one active correction, and the current \
             one applies to the instances of {previous:?}; \
             if these IDs belong to the same patient, specify each with --original-patient; \
             otherwise remove the current correction with `--revert-to 0`"
        )));
    }
    Ok(selected)
}

/// Returns the label in `stored` that `text` names, which is a label, an ID that only one issuer
/// uses, or the name of a patient without an ID. Returns `text` if there is no such label.
fn resolve_label(stored: &BTreeSet<String>, text: &str) -> String {
    let wanted = PatientId::parse(text);
    let has_same_id = |label: &&String| {
        let pair = PatientId::parse(label).zip(wanted.as_ref());
        !text.contains('@') && pair.is_some_and(|(own, wanted)| own.id == wanted.id)
    };
    let name = Attribute {
        tag: tags::PATIENT_NAME,
        value: text.to_owned(),
    };
    let mut candidates = Vec::from_iter(wanted.iter().map(PatientId::to_string));
    if let [only] = Vec::from_iter(stored.iter().filter(has_same_id))[..] {
        candidates.push(only.clone());
    }
    candidates.push(patient_label(&[name]));
    let found = candidates.into_iter().find(|label| stored.contains(label));
    found.unwrap_or_else(|| text.to_owned())
}

/// Fails if a merge or an update of the patient would replace one of the demographics in `values`.
fn check_not_overridden(
    view: &StudyView,
    current: &[Vec<Attribute>],
    values: &[Attribute],
) -> Result<(), RequestError> {
    for attributes in current {
        let mut corrected = attributes.clone();
        replace(&mut corrected, values);
        let presented = view.with_patient_rule(corrected.clone());
        let is_overridden = |value: &Attribute| {
            DEMOGRAPHIC_TAGS.contains(&value.tag)
                && attribute_value(&presented, value.tag) != attribute_value(&corrected, value.tag)
        };
        if values.iter().any(is_overridden) {
            return Err(rejected(
                ErrorCode::InvalidArgument,
                "cannot correct the demographics of this study, because a merge or an update of its \
                 patient overrides them; use `pacsvault patient update`, or specify PatientID if \
                 the study belongs to another person",
            ));
        }
    }
    Ok(())
}

/// Replaces or adds `values`. An empty value is kept, because it clears the attribute.
fn overwrite(attributes: &mut Vec<Attribute>, values: &[Attribute]) {
    for value in values {
        attributes.retain(|attribute| attribute.tag != value.tag);
        attributes.push(value.clone());
    }
}

/// Returns whether `values` replace the ID or the issuer in `current`.
fn is_reassignment(current: &[Attribute], values: &[Attribute]) -> bool {
    values.iter().any(|value| {
        let old = attribute_value(current, value.tag);
        IDENTITY_TAGS.contains(&value.tag)
            && !old.is_empty()
            && old != value.value.trim_matches(' ')
    })
}

/// Returns the identity that `values` give the instances, or `None` if no identity changes.
fn new_identity(
    current: &[Vec<Attribute>],
    values: &[Attribute],
) -> Result<Option<PatientId>, RequestError> {
    let mut identities = BTreeSet::new();
    let mut is_changed = false;
    for old in current {
        let mut new = old.clone();
        replace(&mut new, values);
        let identity = PatientId::from_attributes(&new);
        is_changed |= identity != PatientId::from_attributes(old);
        identities.insert(identity);
    }
    if is_changed && identities.len() > 1 {
        return Err(rejected(
            ErrorCode::AmbiguousPatient,
            "cannot determine the new patient, because the instances have different IDs or \
             issuers; specify both PatientID and IssuerOfPatientID",
        ));
    }
    Ok(identities.pop_first().flatten().filter(|_| is_changed))
}

/// Returns the values with which a correction assigns instances to the patient `label`, who has the
/// `received` demographics unless the archive knows others, and how those differ.
///
/// # Errors
/// Returns `PV-NOT-FOUND` if `label` has no issuer and is unknown.
pub(super) async fn assignment(
    client: &Client,
    label: &str,
    received: &Demographics,
) -> Result<(Vec<Attribute>, Assignment), RequestError> {
    let description = client
        .patients()
        .describe(&client.config().tenant, label)
        .await?;
    let target = PatientId::parse(&description.patient)
        .filter(|_| is_known(&description) || label.contains('@'));
    let message = "no patient has this ID; for a patient without studies, specify ID@ISSUER";
    let target = target.ok_or_else(|| not_found(message.to_owned()))?;
    let mut values = target.to_attributes();
    let known = known_demographics(client, &target, &values).await?;
    let attributes = known.last().unwrap_or(received).to_attributes().into_iter();
    values.extend(attributes.filter(|value| !value.value.is_empty()));
    Ok((values, Assignment::new([received.clone()], &known)))
}

/// Returns the statements about `target`, of which the last one is current.
async fn known_demographics(
    client: &Client,
    target: &PatientId,
    values: &[Attribute],
) -> Result<Vec<Demographics>, RequestError> {
    let tenant = &client.config().tenant;
    let label = target.exact_label();
    let description = client.patients().describe(tenant, &label).await?;
    let mut given_tags = values.iter().map(|value| value.tag);
    let is_issuer_given = given_tags.any(|tag| tag == tags::ISSUER_OF_PATIENT_ID);
    if !is_known(&description) && !is_issuer_given {
        let id = label.split('@').next().unwrap_or_default();
        let is_used_elsewhere = match client.patients().describe(tenant, id).await {
            Ok(other) => is_known(&other),
            Err(error) if error.code == ErrorCode::AmbiguousPatient => true,
            Err(error) => return Err(error),
        };
        if is_used_elsewhere {
            return Err(rejected(
                ErrorCode::AmbiguousPatient,
                "cannot determine the new patient: the archive has this patient ID only with \
                 another issuer than that of the study; specify IssuerOfPatientID",
            ));
        }
    }
    let entered = Demographics::from_attributes(values);
    let known = Vec::from_iter(description.statements.iter().map(Demographics::from));
    if known
        .last()
        .is_none_or(|current| !current.compare(&entered).is_contradiction())
    {
        return Ok(known);
    }
    // The first study of an ID can be the one that is misfiled.
    let mut presented = description.presented.iter().map(Demographics::from);
    let other = presented.find(|other| other.compare(&entered).agrees());
    other.map(|other| vec![other]).ok_or_else(|| {
        rejected(
            ErrorCode::AmbiguousPatient,
            "cannot assign the study to this patient ID: the ID belongs to a patient with another \
             name, birth date or sex; check it with `pacsvault patient show`, and change outdated \
             demographics with `pacsvault patient update`",
        )
    })
}

fn is_known(description: &v1::PatientDescription) -> bool {
    !description.studies.is_empty() || !description.history.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_correction_must_cover_the_same_original_patients() {
        let id_set = |text: &str| {
            text.split_whitespace()
                .map(str::to_owned)
                .collect::<BTreeSet<_>>()
        };
        let select = |stored, previous, requested| {
            select_original_patients(
                id_set(stored),
                &id_set(previous),
                &Vec::from_iter(id_set(requested)),
            )
            .ok()
        };
        assert_eq!(
            [select("A", "", ""), select("A B", "A", "A")],
            [Some(id_set("A")), Some(id_set("A"))]
        );
        assert_eq!(
            select("A@North B @Doe", "", "A B@ Doe"),
            Some(id_set("A@North B @Doe"))
        );
        assert_eq!(select("A@North A@South", "", "A"), None);
        assert_eq!(
            [
                select("A B", "", ""),
                select("A B", "A", ""),
                select("A B", "A", "B"),
                select("A", "", "Z")
            ],
            [const { None }; 4]
        );
    }
}
