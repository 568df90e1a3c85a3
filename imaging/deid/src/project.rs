//! A research project, which determines the replacement for each value.

use std::{fmt, sync::Arc};

use pacsvault_dicom::{PatientId, tags, vr};
use pacsvault_model::{catalog::command::Attribute, ids::Uid};

use crate::{
    error::{Exclusion, require},
    key::ProjectKey,
    screening,
    table::{Action, Descriptor, Options, Rule},
    values,
};

/// Dates move into the past by at least this number of days.
const SHIFT_DAYS_MIN: u64 = 366;
/// The number of possible date offsets.
const SHIFT_COUNT: u128 = 3650;
/// The bits of a UUID that contain its version and its variant (RFC 9562).
const UUID_TYPE_MASK: u128 = (0xf << 76) | (0b11 << 62);
const UUID_VERSION_8: u128 = (8 << 76) | (0b10 << 62);
/// The maximum length of a UID.
const UID_BYTES_MAX: usize = 64;
/// The maximum size of a retained value other than the pixel data.
pub(crate) const VALUE_BYTES_MAX: usize = 1 << 20;

/// The key and the settings with which instances are de-identified.
#[derive(Debug, Clone)]
pub struct Project {
    key: ProjectKey,
    options: Options,
    reviewed_sop_classes: Arc<[String]>,
    reviewed_series: Arc<[Uid]>,
    pub(crate) descriptors: Arc<[Descriptor]>,
}

/// A patient's pseudonym and date offset in one project.
#[derive(Clone, PartialEq, Eq)]
pub struct Subject {
    pseudonym: String,
    shift_days: u64,
}

impl Subject {
    /// Returns the value that replaces the Patient ID and the Patient's Name.
    pub fn pseudonym(&self) -> &str {
        &self.pseudonym
    }
}

impl fmt::Debug for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Subject <redacted>")
    }
}

impl Project {
    pub fn new(key: ProjectKey, options: Options) -> Self {
        Self {
            key,
            options,
            reviewed_sop_classes: Arc::default(),
            reviewed_series: Arc::default(),
            descriptors: Arc::default(),
        }
    }

    /// Declares that a person has found no identifying text in the images of these SOP classes. This
    /// lifts only [`Exclusion::UnreviewedImage`].
    #[must_use]
    pub fn with_reviewed_sop_classes(mut self, uids: Vec<String>) -> Self {
        self.reviewed_sop_classes = uids.into();
        self
    }

    /// Like [`Self::with_reviewed_sop_classes`], for single series. See [`Self::for_instance`].
    #[must_use]
    pub fn with_reviewed_series(mut self, uids: &[Uid]) -> Self {
        self.reviewed_series = uids.into();
        self
    }

    /// Keeps these attributes unchanged. The output then does not claim to conform to the profile.
    #[must_use]
    pub fn with_descriptors(mut self, descriptors: Vec<Descriptor>) -> Self {
        self.descriptors = descriptors.into();
        self
    }

    /// Returns the settings for one instance, which reflect whether its series was reviewed.
    #[must_use]
    pub fn for_instance(&self, series: &Uid, sop_class: &str) -> Self {
        if self.reviewed_series.contains(series) {
            return self
                .clone()
                .with_reviewed_sop_classes(vec![sop_class.to_owned()]);
        }
        self.clone()
    }

    pub fn has_reviewed_images(&self) -> bool {
        !self.reviewed_sop_classes.is_empty() || !self.reviewed_series.is_empty()
    }

    pub fn options(&self) -> Options {
        self.options
    }

    pub fn reviewed_sop_classes(&self) -> &[String] {
        &self.reviewed_sop_classes
    }

    /// Returns the UID that replaces `original`. The mapping cannot be inverted.
    pub fn uid(&self, original: &str) -> String {
        let hash = self.key.derive("uid", values::trim(original.as_bytes()));
        format!("2.25.{}", (hash & !UUID_TYPE_MASK) | UUID_VERSION_8)
    }

    /// Returns the subject for `attributes`, to which the outgoing view must have been applied. A
    /// study without a Patient ID has its own subject, so that unrelated people are not combined.
    pub fn subject(&self, study: &Uid, attributes: &[Attribute]) -> Subject {
        // A label contains `@`, so it never equals a UID.
        let identity = PatientId::from_attributes(attributes)
            .map_or_else(|| study.to_string(), |patient| patient.exact_label());
        let pseudonym = self.key.derive("patient", identity.as_bytes()) >> 32;
        let shift = self.key.derive("dates", identity.as_bytes()) % SHIFT_COUNT;
        Subject {
            pseudonym: format!("{pseudonym:024X}"),
            shift_days: SHIFT_DAYS_MIN + u64::try_from(shift).unwrap_or_default(),
        }
    }

    /// Checks whether instances of a SOP class can be de-identified, without reading one.
    ///
    /// # Errors
    /// Returns the reason why all instances of the class are excluded.
    pub fn check_sop_class(&self, uid: &str) -> Result<(), Exclusion> {
        screening::check_sop_class(uid, &self.reviewed_sop_classes)
    }

    /// Returns the rule for a standard attribute, or `None` if it is removed.
    pub(crate) fn rule(&self, tag: u32) -> Option<Rule> {
        if self.descriptors.iter().any(|kept| kept.tag == tag) {
            return Some(Rule::keep(tags::vr_of(tag), usize::MAX));
        }
        Rule::find(tag, self.options)
    }

    /// Returns the replacement for `original` without padding, or `None` to remove the attribute.
    pub(crate) fn value(
        &self,
        subject: &Subject,
        rule: Rule,
        original: &[u8],
    ) -> Result<Option<Vec<u8>>, Exclusion> {
        if rule.action(self.options) == Action::Keep
            && let Some(value) = retained_value(subject, rule, original)?
        {
            return Ok(Some(value));
        }
        let original = values::trim(original);
        let value = match rule.basic_action {
            Action::Remove => return Ok(None),
            Action::Empty | Action::Keep => Vec::new(),
            Action::Dummy if original.is_empty() => Vec::new(),
            Action::Dummy => values::dummy(rule.vr).into(),
            Action::ReplaceUid | Action::KeepStandardUid => {
                if original.split(|byte| *byte == b'\\').count() > VALUE_BYTES_MAX / UID_BYTES_MAX {
                    return Err(Exclusion::TooLarge);
                }
                let keeps_standard = rule.basic_action == Action::KeepStandardUid;
                map_values(original, |uid| {
                    if keeps_standard && values::is_standard_uid(uid) {
                        uid.to_owned()
                    } else {
                        self.uid(uid)
                    }
                })
            }
        };
        Ok(Some(value))
    }
}

/// Returns the valid values of an attribute that is kept, or `None` if there are none.
fn retained_value(
    subject: &Subject,
    rule: Rule,
    original: &[u8],
) -> Result<Option<Vec<u8>>, Exclusion> {
    if !values::is_text(rule.vr) {
        let value_bytes = if &rule.vr == b"AT" {
            4
        } else {
            vr::word_size_bytes(rule.vr)
        };
        require(original.len().is_multiple_of(value_bytes))?;
        require(original.len() / value_bytes <= rule.count_max)?;
        return Ok(Some(original.to_vec()));
    }
    let text = values::trim(original);
    require(!values::has_binary_data(text))?;
    if text.is_empty() || vr::is_affected_by_charset(rule.vr) {
        return Ok(Some(text.to_vec()));
    }
    let retained = map_values(text, |value| {
        values::retain(rule.vr, value, subject.shift_days).unwrap_or_default()
    });
    Ok((!retained.is_empty()).then_some(retained))
}

/// Replaces each value of a multivalued attribute. A value that is empty or not text becomes empty.
fn map_values(text: &[u8], replace: impl Fn(&str) -> String) -> Vec<u8> {
    let mut replaced = Vec::with_capacity(text.len() + 1);
    for value in text.split(|byte| *byte == b'\\') {
        let value = str::from_utf8(values::trim(value)).unwrap_or_default();
        if !value.is_empty() {
            replaced.extend_from_slice(replace(value).as_bytes());
        }
        replaced.push(b'\\');
    }
    replaced.pop();
    replaced
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn project() -> Project {
        Project::new(ProjectKey::from_bytes([7; 32]), Options::default())
    }

    fn row(values: &[(u32, &str)]) -> Vec<Attribute> {
        let to_attribute = |&(tag, value): &(u32, &str)| Attribute {
            tag,
            value: value.to_owned(),
        };
        values.iter().map(to_attribute).collect()
    }

    pub(crate) fn subject(study: &str, id: &str, issuer: &str) -> Subject {
        let attributes = row(&[(tags::PATIENT_ID, id), (tags::ISSUER_OF_PATIENT_ID, issuer)]);
        project().subject(&study.parse().expect("a valid UID"), &attributes)
    }

    #[test]
    fn derived_values_never_change() {
        let subject = subject("1.2", "4711", "EAST");
        assert_eq!(subject.pseudonym(), "C9A088A5BD1357A80C01A745");
        assert_eq!(subject.shift_days, 661);
        assert_eq!(
            project().uid("1.2.3\0"),
            "2.25.243353987546792325171998025449556051931"
        );
    }

    #[test]
    fn only_the_same_identity_has_the_same_subject() {
        assert_eq!(subject("1.2", "1", "A"), subject("1.3", "1", "A"));
        assert_ne!(subject("1.2", "1", "A"), subject("1.2", "1", "B"));
        assert_ne!(subject("1.2", "", ""), subject("1.3", "", ""));
    }
}
