//! The outgoing view of a study: which instances other systems can see, and with which patient and
//! study attributes. Search and every protocol use this module. Stored files are never modified.
//!
//! ```text
//! stored attributes ──▶ correction of the study ──▶ rule of the resulting patient ──▶ outgoing
//! ```
//!
//! # Invariants
//!
//! - A correction that assigns an instance to another patient leaves no attribute of the original
//!   patient in the Patient module or the Patient Study module.
//! - A merge or a demographic update describes the same person, so it changes only the attributes
//!   that it names, and removes an age that no longer fits the birth date.
//! - A correction applies only to the instances that it names, and a rule only to those that it
//!   confirms.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_dicom::{
    Comparison, DEMOGRAPHIC_TAGS, Demographics, IDENTITY_TAGS, Patient, PatientId, attribute_value,
    correction::applicable_to_instance,
    edit::{Edit, Reason, describes_patient},
    tags,
};

use crate::{
    catalog::{CommittedVersion, command::Attribute, identity::conflict_kind_name},
    documents::{ISSUER_IS_ASSIGNED, is_alternative},
    encoding::v1,
    ids::{Uid, WallMillis},
};

/// Accompanies a response that includes a study with an open conflict. It fits in a DIMSE Error Comment.
pub const REVIEW_NOTICE: &str = "the patient or the content of a study is under review";

/// The combined effect of all merges and demographic updates on the instances of one patient.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PatientRule {
    /// The attributes to replace. An empty value clears an attribute.
    pub attributes: Vec<Attribute>,
    pub changed_at: WallMillis,
    /// The demographics to which the rule applies.
    pub confirmed: Vec<Demographics>,
    /// The demographics that the patient once had, but that are now those of another person.
    pub unconfirmed: Vec<Demographics>,
}

impl PatientRule {
    /// Returns whether an instance with the demographics `received` is known to show this patient, or
    /// cannot be distinguished from the patient's instances.
    pub fn confirms(&self, received: &Demographics) -> bool {
        let mut comparisons = self.confirmed.iter().map(|known| received.compare(known));
        if self.confirmed.contains(received) {
            true
        } else if comparisons.clone().any(Comparison::agrees) {
            !self.has_replaced(received)
        } else {
            self.unconfirmed.is_empty() && !comparisons.any(Comparison::is_contradiction)
        }
    }

    /// Returns whether `received` agrees with a statement that another person's has replaced.
    pub fn has_replaced(&self, received: &Demographics) -> bool {
        let mut statements = self.unconfirmed.iter();
        statements.any(|former| received.compare(former).agrees())
    }

    /// Applies the rule to the attributes of an instance, if it confirms them.
    pub fn apply(&self, attributes: &mut Vec<Attribute>) {
        if self.confirms(&Demographics::from_attributes(attributes)) {
            replace(attributes, &self.attributes);
        }
    }
}

/// The differences between the stored instances of a study and those that other systems see. The
/// default value presents a study as it is stored.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StudyView {
    /// The attributes of the study's correction (see [`pacsvault_dicom::correction`]).
    pub correction: Vec<Attribute>,
    pub corrected_at: WallMillis,
    /// The rules for the patients that the study has after its correction.
    pub rules: BTreeMap<PatientId, PatientRule>,
    /// The SOP Instance UIDs of rejected instances and of rejection notes.
    pub hidden: BTreeSet<Uid>,
    /// Whether the recipient must not see the values that were replaced.
    pub withholds_original_values: bool,
    pub open_conflicts: BTreeSet<v1::ConflictKind>,
    /// The instances that a retrieval by patient must omit, if they were requested.
    pub disputed: BTreeSet<Uid>,
}

impl StudyView {
    /// Returns whether `version` is an instance or a pending version that other systems must not see.
    pub fn hides(&self, version: &CommittedVersion) -> bool {
        let instance = version.commit.key.instance();
        instance.is_some_and(|instance| self.hidden.contains(instance)) || is_alternative(version)
    }

    /// Returns the text that tells a reader about the open conflicts, if there are any.
    pub fn warning(&self) -> Option<String> {
        let kinds = Vec::from_iter(self.open_conflicts.iter().copied().map(conflict_kind_name));
        (!kinds.is_empty()).then(|| format!("{REVIEW_NOTICE} ({})", kinds.join(", ")))
    }

    /// Returns `stored` with only the correction applied, sorted by tag.
    pub fn corrected_attributes(&self, stored: &[Attribute]) -> Vec<Attribute> {
        let correction = applicable_to_instance(stored, &self.correction);
        let mut attributes = stored.to_vec();
        attributes.retain(|attribute| attribute.tag != ISSUER_IS_ASSIGNED);
        if is_reassignment(stored, &correction) {
            let identifies = |tag| IDENTITY_TAGS.contains(&tag);
            attributes
                .retain(|attribute| identifies(attribute.tag) || !describes_patient(attribute.tag));
        }
        replace(&mut attributes, &correction);
        attributes
    }

    /// Returns the attributes that other systems see in place of `stored`, sorted by tag.
    pub fn attributes(&self, stored: &[Attribute]) -> Vec<Attribute> {
        self.with_patient_rule(self.corrected_attributes(stored))
    }

    /// Applies the rule of their patient to attributes that have already been corrected.
    pub fn with_patient_rule(&self, mut corrected: Vec<Attribute>) -> Vec<Attribute> {
        if let Some(rule) = self.rule_for(&corrected) {
            rule.apply(&mut corrected);
        }
        corrected
    }

    /// Returns whether the recorded statements and merges explain why `file` names its patient
    /// differently than the instance with the attributes `stored`.
    pub fn explains(&self, file: &[Attribute], stored: &[Attribute]) -> bool {
        let survivor = |attributes: &[Attribute]| {
            self.rule_for(attributes)
                .filter(|rule| rule.confirms(&Demographics::from_attributes(attributes)))?;
            PatientId::from_attributes(&self.with_patient_rule(attributes.to_vec()))
        };
        let expected = survivor(&self.corrected_attributes(stored));
        Patient::from_attributes(file) != Patient::from_attributes(stored)
            && expected.is_some()
            && survivor(file) == expected
    }

    /// Returns the changes to make to the stored file of `version`, or `None` if the file is sent
    /// as it is stored.
    pub fn edit(&self, version: &CommittedVersion) -> Option<Edit> {
        self.edit_for(version.attributes(), version.time)
    }

    fn edit_for(&self, stored: &[Attribute], stored_at: WallMillis) -> Option<Edit> {
        let is_issuer_assigned = stored
            .iter()
            .any(|attribute| attribute.tag == ISSUER_IS_ASSIGNED);
        if self.correction.is_empty() && self.rules.is_empty() && !is_issuer_assigned {
            return None;
        }
        let correction = applicable_to_instance(stored, &self.correction);
        let replaces_patient = is_reassignment(stored, &correction);
        let outgoing = self.attributes(stored);
        let in_file = |tag: u32| match tag {
            ISSUER_IS_ASSIGNED => "",
            tags::ISSUER_OF_PATIENT_ID if is_issuer_assigned => "",
            _ if replaces_patient && describes_patient(tag) => "",
            _ => attribute_value(stored, tag),
        };
        let mut changed_tags: BTreeSet<u32> = stored
            .iter()
            .chain(&outgoing)
            .map(|attribute| attribute.tag)
            .filter(|tag| in_file(*tag) != attribute_value(&outgoing, *tag))
            .collect();
        if replaces_patient {
            // These attributes must be present even if they are empty (`SPEC: PS3.3 §C.7.1.1`).
            changed_tags.extend(DEMOGRAPHIC_TAGS);
            changed_tags.insert(tags::PATIENT_ID);
        }
        if changed_tags.is_empty() {
            return None;
        }
        let rule = self.rule_for(&self.corrected_attributes(stored));
        let corrected_at = (!correction.is_empty()).then_some(self.corrected_at);
        let changed_at = corrected_at.max(rule.map(|rule| rule.changed_at));
        let to_attribute = |tag| Attribute {
            tag,
            value: attribute_value(&outgoing, tag).to_owned(),
        };
        Some(Edit {
            values: changed_tags.into_iter().map(to_attribute).collect(),
            replaces_patient,
            new_uids: BTreeMap::new(),
            reason: if correction.is_empty() {
                Reason::Coerce
            } else {
                Reason::Correct
            },
            time_ms: stored_at.max(changed_at.unwrap_or_default()).0,
            withholds_original_values: self.withholds_original_values,
        })
    }

    fn rule_for(&self, corrected: &[Attribute]) -> Option<&PatientRule> {
        self.rules.get(&PatientId::from_attributes(corrected)?)
    }
}

/// Returns whether `correction` assigns an instance to another person. Adding a missing ID or a
/// missing issuer does not.
fn is_reassignment(stored: &[Attribute], correction: &[Attribute]) -> bool {
    correction.iter().any(|attribute| {
        let original = attribute_value(stored, attribute.tag);
        IDENTITY_TAGS.contains(&attribute.tag)
            && !original.is_empty()
            && original != attribute.value.trim_matches(' ')
    })
}

/// Replaces attributes with `values`, and sorts the result by tag. An empty value removes an
/// attribute.
pub fn replace(attributes: &mut Vec<Attribute>, values: &[Attribute]) {
    let changes_birth_date = values.iter().any(|value| {
        let original = attribute_value(attributes, value.tag);
        value.tag == tags::PATIENT_BIRTH_DATE && !original.is_empty() && value.value != original
    });
    attributes.retain(|attribute| {
        let is_stale_age = changes_birth_date && attribute.tag == tags::PATIENT_AGE;
        !is_stale_age && values.iter().all(|value| value.tag != attribute.tag)
    });
    let present = values.iter().filter(|value| !value.value.is_empty());
    attributes.extend(present.cloned());
    attributes.sort_by_key(|attribute| attribute.tag);
}

/// Adds `issuer` to the catalog attributes of an instance that has a Patient ID without an issuer.
/// The outgoing view then adds it to the file.
pub fn assign_issuer(attributes: &mut Vec<Attribute>, issuer: &str) {
    if issuer.is_empty()
        || PatientId::from_attributes(attributes).is_none_or(|patient| !patient.issuer.is_empty())
    {
        return;
    }
    let assigned = [
        (tags::ISSUER_OF_PATIENT_ID, issuer),
        (ISSUER_IS_ASSIGNED, "Y"),
    ];
    let assigned = assigned.map(|(tag, value)| Attribute {
        tag,
        value: value.to_owned(),
    });
    replace(attributes, &assigned);
}

impl From<&StudyView> for v1::StudyView {
    fn from(view: &StudyView) -> Self {
        let encode = |attributes: &[Attribute]| attributes.iter().map(Into::into).collect();
        let encode_rule = |(patient, rule): (&PatientId, &PatientRule)| v1::PatientRule {
            patient: patient.exact_label(),
            attributes: encode(&rule.attributes),
            changed_millis: rule.changed_at.0,
            confirmed: rule.confirmed.iter().cloned().map(Into::into).collect(),
            unconfirmed: rule.unconfirmed.iter().cloned().map(Into::into).collect(),
        };
        Self {
            correction: encode(&view.correction),
            corrected_millis: view.corrected_at.0,
            patient_rules: view.rules.iter().map(encode_rule).collect(),
            hidden_instances: view.hidden.iter().map(Uid::to_string).collect(),
            withholds_original_values: view.withholds_original_values,
            covered_index: 0,
            changed_index: 0,
            open_conflicts: view
                .open_conflicts
                .iter()
                .map(|kind| i32::from(*kind))
                .collect(),
            disputed_instances: view.disputed.iter().map(Uid::to_string).collect(),
        }
    }
}

/// A rule or a UID that is malformed cannot match any instance, so it is ignored.
impl From<v1::StudyView> for StudyView {
    fn from(message: v1::StudyView) -> Self {
        let decode = |attributes: Vec<v1::Attribute>| {
            Vec::from_iter(attributes.into_iter().map(Attribute::from))
        };
        let decode_rule = |rule: v1::PatientRule| {
            let patient = PatientId::parse(&rule.patient)?;
            let rule = PatientRule {
                attributes: decode(rule.attributes),
                changed_at: WallMillis(rule.changed_millis),
                confirmed: rule.confirmed.iter().map(Into::into).collect(),
                unconfirmed: rule.unconfirmed.iter().map(Into::into).collect(),
            };
            Some((patient, rule))
        };
        let open_conflicts = message.open_conflicts().collect();
        let rules = message.patient_rules.into_iter().filter_map(decode_rule);
        let decode_uids =
            |uids: &[String]| uids.iter().filter_map(|uid| uid.parse().ok()).collect();
        Self {
            correction: decode(message.correction),
            corrected_at: WallMillis(message.corrected_millis),
            rules: rules.collect(),
            hidden: decode_uids(&message.hidden_instances),
            disputed: decode_uids(&message.disputed_instances),
            open_conflicts,
            withholds_original_values: message.withholds_original_values,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attribute_list(pairs: &[(u32, &str)]) -> Vec<Attribute> {
        let to_attribute = |(tag, value): &(u32, &str)| Attribute {
            tag: *tag,
            value: (*value).to_owned(),
        };
        pairs.iter().map(to_attribute).collect()
    }

    fn stored() -> Vec<Attribute> {
        attribute_list(&[
            (tags::MODALITY, "CT"),
            (tags::PATIENT_NAME, "Wrong^One"),
            (tags::PATIENT_ID, "1"),
            (tags::PATIENT_BIRTH_DATE, "19500101"),
            (tags::PATIENT_SEX, "M"),
            (tags::PATIENT_AGE, "070Y"),
        ])
    }

    #[test]
    fn reassignment_leaves_no_demographics_of_the_original_patient() {
        let view = StudyView {
            correction: attribute_list(&[
                (tags::PATIENT_ID, "2"),
                (tags::PATIENT_NAME, "Doe^Jane"),
                (tags::MODALITY, "MR"),
            ]),
            ..StudyView::default()
        };
        let expected = attribute_list(&[
            (tags::MODALITY, "CT"),
            (tags::PATIENT_NAME, "Doe^Jane"),
            (tags::PATIENT_ID, "2"),
        ]);
        assert!(view.attributes(&stored()) == expected);
        let edit = view.edit_for(&stored(), WallMillis(0));
        assert!(edit.is_some_and(|edit| edit.replaces_patient));
    }

    #[test]
    fn rule_applies_to_the_corrected_patient() {
        let rule = |id| PatientRule {
            attributes: attribute_list(&[(tags::PATIENT_ID, id)]),
            ..PatientRule::default()
        };
        let patient = |label| PatientId::parse(label).expect("the ID is not empty");
        let view = StudyView {
            correction: attribute_list(&[(tags::PATIENT_ID, "2")]),
            rules: BTreeMap::from([(patient("1"), rule("A")), (patient("2"), rule("B"))]),
            ..StudyView::default()
        };
        let view = StudyView::from(v1::StudyView::from(&view));
        let outgoing = view.attributes(&stored());
        assert_eq!(attribute_value(&outgoing, tags::PATIENT_ID), "B");
    }

    #[test]
    fn assigned_issuer_is_added_to_the_file() {
        let view = StudyView::default();
        let mut attributes = stored();
        assert!(view.edit_for(&attributes, WallMillis(5)).is_none());
        let issuer = attribute_list(&[(tags::ISSUER_OF_PATIENT_ID, "North")]);
        attributes.extend(issuer.clone());
        attributes.extend(attribute_list(&[(ISSUER_IS_ASSIGNED, "Y")]));
        let edit = view
            .edit_for(&attributes, WallMillis(5))
            .expect("the file has no issuer");
        assert!(edit.values == issuer);
        assert_eq!((edit.reason, edit.time_ms), (Reason::Coerce, 5));
    }
}
