//! The identity and the demographics of the patient of an instance.
//!
//! A patient is identified by the Patient ID and its issuer, which are compared exactly (`SPEC:
//! PS3.4 §C.2.2.2.1`). The demographics only serve to detect two people under one identity.

use std::fmt;

use pacsvault_proto::v1;

use crate::{
    agreement::Agreement, attribute::Attribute, date_time::normalize_date_time, person_name::Name,
    tags,
};

/// The attributes that identify a patient.
pub const IDENTITY_TAGS: [u32; 2] = [tags::PATIENT_ID, tags::ISSUER_OF_PATIENT_ID];
/// The attributes that merges and demographic updates can set, other than the ID and its issuer.
pub const DEMOGRAPHIC_TAGS: [u32; 3] = [
    tags::PATIENT_NAME,
    tags::PATIENT_BIRTH_DATE,
    tags::PATIENT_SEX,
];

/// The characters that have a meaning in a label or in a list of labels, and their escapes.
const ESCAPES: [(&str, &str); 3] = [("%", "%25"), ("@", "%40"), ("\\", "%5C")];

/// Returns the value of the attribute with `tag` without its padding, or an empty string if the
/// attribute is absent.
pub fn attribute_value(attributes: &[Attribute], tag: u32) -> &str {
    attributes
        .iter()
        .find(|attribute| attribute.tag == tag)
        .map_or("", |attribute| attribute.value.trim_matches(' '))
}

/// A Patient ID and its issuer. It is displayed as a label: `ID@ISSUER`, or `ID` if there is no
/// issuer.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PatientId {
    /// The Patient ID, which is not empty.
    pub id: String,
    /// The Issuer of Patient ID, or an empty string.
    pub issuer: String,
}

impl PatientId {
    /// Returns the identity in `attributes`, or `None` if there is no Patient ID.
    pub fn from_attributes(attributes: &[Attribute]) -> Option<Self> {
        let id = attribute_value(attributes, tags::PATIENT_ID);
        (!id.is_empty()).then(|| Self {
            id: id.to_owned(),
            issuer: attribute_value(attributes, tags::ISSUER_OF_PATIENT_ID).to_owned(),
        })
    }

    /// Parses `ID`, `ID@` or `ID@ISSUER`. Returns `None` if the ID is empty.
    pub fn parse(label: &str) -> Option<Self> {
        let (id, issuer) = label.split_once('@').unwrap_or((label, ""));
        let patient = Self {
            id: unescape(id.trim_matches(' ')),
            issuer: unescape(issuer.trim_matches(' ')),
        };
        (!patient.id.is_empty()).then_some(patient)
    }

    /// Returns the label in a form that always contains `@`. A request that names `ID@` selects the
    /// patient without an issuer, whereas `ID` selects the only patient with that ID.
    pub fn exact_label(&self) -> String {
        format!("{}@{}", escape(&self.id), escape(&self.issuer))
    }

    /// Returns the Patient ID and the Issuer of Patient ID.
    pub fn to_attributes(&self) -> Vec<Attribute> {
        vec![
            Attribute {
                tag: tags::PATIENT_ID,
                value: self.id.clone(),
            },
            Attribute {
                tag: tags::ISSUER_OF_PATIENT_ID,
                value: self.issuer.clone(),
            },
        ]
    }
}

impl fmt::Display for PatientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.exact_label().trim_end_matches('@'))
    }
}

impl fmt::Debug for PatientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PatientId <redacted>")
    }
}

/// Returns a readable label for the patient of an instance: `ID`, `ID@ISSUER`, or `@NAME` if there
/// is no ID. Different identities have different labels, and no label contains a backslash.
pub fn patient_label(attributes: &[Attribute]) -> String {
    match PatientId::from_attributes(attributes) {
        Some(patient) => patient.to_string(),
        None => format!(
            "@{}",
            escape(attribute_value(attributes, tags::PATIENT_NAME))
        ),
    }
}

/// Returns the attributes from which [`patient_label`] computes `label`.
pub fn label_attributes(label: &str) -> Vec<Attribute> {
    match PatientId::parse(label) {
        Some(patient) => patient.to_attributes(),
        None => vec![Attribute {
            tag: tags::PATIENT_NAME,
            value: unescape(label.trim_start_matches('@')),
        }],
    }
}

fn escape(text: &str) -> String {
    ESCAPES
        .iter()
        .fold(text.to_owned(), |text, (plain, escaped)| {
            text.replace(plain, escaped)
        })
}

fn unescape(text: &str) -> String {
    ESCAPES
        .iter()
        .rfold(text.to_owned(), |text, (plain, escaped)| {
            text.replace(escaped, plain)
        })
}

/// The result of [`Demographics::compare`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Comparison {
    pub name: Agreement,
    pub birth_date: Agreement,
    pub sex: Agreement,
    has_same_given_name: bool,
    /// Whether the names have nothing in common, and only one side has a birth date.
    is_unrelated: bool,
}

impl Comparison {
    /// Returns the agreement of all values. The same sex is no evidence.
    pub fn overall(self) -> Agreement {
        match self.sex {
            Agreement::Contradiction => self.sex,
            _ => self.name.max(self.birth_date),
        }
    }

    /// Returns whether there is evidence of the same person, and none of another.
    pub fn agrees(self) -> bool {
        matches!(self.overall(), Agreement::Same | Agreement::Variant)
    }

    pub fn is_contradiction(self) -> bool {
        self.overall() == Agreement::Contradiction
    }

    /// Returns whether only the family name contradicts, as after a marriage.
    pub fn is_new_family_name(self) -> bool {
        self.name == Agreement::Contradiction
            && self.has_same_given_name
            && self.contradiction_count() == 1
    }

    /// Returns whether no single change or error explains the differences.
    pub fn is_other_person(self) -> bool {
        self.contradiction_count() > 1 || self.is_unrelated
    }

    fn contradiction_count(self) -> usize {
        let values = [self.name, self.birth_date, self.sex].into_iter();
        values
            .filter(|value| *value == Agreement::Contradiction)
            .count()
    }
}

/// The name, birth date and sex of a patient, in DICOM format. An empty value is unknown.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Demographics {
    pub name: String,
    pub birth_date: String,
    pub sex: String,
}

impl Demographics {
    pub fn from_attributes(attributes: &[Attribute]) -> Self {
        Self {
            name: attribute_value(attributes, tags::PATIENT_NAME).to_owned(),
            birth_date: attribute_value(attributes, tags::PATIENT_BIRTH_DATE).to_owned(),
            sex: attribute_value(attributes, tags::PATIENT_SEX).to_owned(),
        }
    }

    /// Returns the attributes in [`DEMOGRAPHIC_TAGS`], including those with empty values.
    pub fn to_attributes(&self) -> Vec<Attribute> {
        let values = [&self.name, &self.birth_date, &self.sex];
        let to_attribute = |(tag, value): (u32, &String)| Attribute {
            tag,
            value: value.clone(),
        };
        DEMOGRAPHIC_TAGS
            .into_iter()
            .zip(values)
            .map(to_attribute)
            .collect()
    }

    /// Returns these demographics with the values in `attributes`. An empty value clears one.
    #[must_use]
    pub fn with(&self, attributes: &[Attribute]) -> Self {
        Self::from_attributes(&[attributes, &self.to_attributes()].concat())
    }

    /// Takes the values that are unknown from `other`.
    pub fn complete(&mut self, other: &Self) {
        if !self.has_name() {
            self.name.clone_from(&other.name);
        }
        if self.known_birth_date().is_none() {
            self.birth_date.clone_from(&other.birth_date);
        }
        if self.sex.is_empty() || (self.known_sex().is_none() && other.known_sex().is_some()) {
            self.sex.clone_from(&other.sex);
        }
    }

    /// Compares two descriptions of a patient. Every decision about an identity rests on this function.
    pub fn compare(&self, other: &Self) -> Comparison {
        let compare_exactly =
            |value: fn(&Self) -> Option<String>| match value(self).zip(value(other)) {
                None => Agreement::InsufficientEvidence,
                Some((left, right)) if left == right => Agreement::Same,
                Some(_) => Agreement::Contradiction,
            };
        let birth_date = compare_exactly(Self::known_birth_date);
        let [left, right] = [self, other].map(|person| Name::parse(&person.name));
        let name = left.compare(&right, birth_date == Agreement::Same);
        Comparison {
            name,
            birth_date,
            sex: compare_exactly(Self::known_sex),
            has_same_given_name: left.has_given_name_of(&right),
            is_unrelated: name == Agreement::Contradiction
                && !left.shares_a_word_with(&right)
                && self.known_birth_date().is_some() != other.known_birth_date().is_some(),
        }
    }

    pub fn has_name(&self) -> bool {
        self.name.contains(char::is_alphanumeric)
    }

    /// Returns a text that is equal for the usual spellings of one name with one birth date, or `None`
    /// if either is unknown.
    pub fn person_key(&self) -> Option<String> {
        let birth_date = self.known_birth_date().filter(|_| self.has_name())?;
        Some(format!("{} {birth_date}", Name::parse(&self.name).key()))
    }

    /// Returns whether the name contains all words of one of `patterns`.
    pub fn is_placeholder(&self, patterns: &[String]) -> bool {
        let name = Name::parse(&self.name);
        patterns.iter().any(|pattern| name.contains(pattern))
    }

    fn known_birth_date(&self) -> Option<String> {
        Some(normalize_date_time(&self.birth_date))
            .filter(|date| date.contains(|digit| digit != '0'))
    }

    /// Modalities send `O` or `U` if the sex was not entered.
    fn known_sex(&self) -> Option<String> {
        Some(self.sex.to_ascii_uppercase()).filter(|sex| sex == "F" || sex == "M")
    }
}

impl From<Demographics> for v1::PatientSummary {
    fn from(demographics: Demographics) -> Self {
        Self {
            patient: String::new(),
            name: demographics.name,
            birth_date: demographics.birth_date,
            sex: demographics.sex,
        }
    }
}

impl From<&v1::PatientSummary> for Demographics {
    fn from(summary: &v1::PatientSummary) -> Self {
        Self {
            name: summary.name.clone(),
            birth_date: summary.birth_date.clone(),
            sex: summary.sex.clone(),
        }
    }
}

impl fmt::Debug for Demographics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Demographics <redacted>")
    }
}

/// The patient of an instance.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Patient {
    /// The identity, or `None` if the instance has only a name.
    pub id: Option<PatientId>,
    pub demographics: Demographics,
}

impl Patient {
    /// Extracts the patient from the attributes of an instance. Returns `None` if there is neither
    /// an ID nor a name.
    pub fn from_attributes(attributes: &[Attribute]) -> Option<Self> {
        let patient = Self {
            id: PatientId::from_attributes(attributes),
            demographics: Demographics::from_attributes(attributes),
        };
        (patient.has_id() || patient.demographics.has_name()).then_some(patient)
    }

    /// Returns whether the patient has a Patient ID, and not only a name.
    pub fn has_id(&self) -> bool {
        self.id.is_some()
    }

    /// Returns whether the two patients have different identities or conflicting demographics.
    ///
    /// If an ID is missing, the name is the only identifier and must be complete. A family name alone
    /// could belong to a relative.
    pub fn differs_from(&self, other: &Self) -> bool {
        let comparison = self.demographics.compare(&other.demographics);
        let has_other_identity = if self.has_id() && other.has_id() {
            self.id != other.id
        } else {
            comparison.name == Agreement::Variant
        };
        has_other_identity || comparison.is_contradiction()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn label_identifies_exactly_one_patient(id in r"[a1%@\\4025C]{1,8}", issuer in r"[a%@\\40]{0,4}") {
            let patient = PatientId { id, issuer };
            for label in [patient.to_string(), patient.exact_label()] {
                prop_assert!(!label.contains('\\'));
                prop_assert_eq!(PatientId::parse(&label), Some(patient.clone()));
            }
        }
    }

    #[test]
    fn partial_name_does_not_identify_a_patient_without_an_id() {
        let patient = |id: &str, name: &str| Patient {
            id: PatientId::parse(id),
            demographics: Demographics {
                name: name.to_owned(),
                ..Demographics::default()
            },
        };
        let jane = patient("1", "Doe^Jane");
        assert!(jane.differs_from(&patient("", "Doe")));
        assert!(!jane.differs_from(&patient("", "JANE DOE")));
        assert!(!jane.differs_from(&patient("1", "Doe")));
    }

    #[test]
    fn completion_keeps_the_most_informative_sex() {
        let with_sex = |sex: &str| Demographics {
            sex: sex.to_owned(),
            ..Demographics::default()
        };
        for (own, other, expected) in [
            ("", "O", "O"),
            ("O", "", "O"),
            ("O", "F", "F"),
            ("M", "F", "M"),
        ] {
            let mut demographics = with_sex(own);
            demographics.complete(&with_sex(other));
            assert_eq!(demographics.sex, expected, "{own:?} with {other:?}");
        }
    }

    #[test]
    fn only_known_values_are_compared() {
        use Agreement::{Contradiction, InsufficientEvidence, Same, Variant};
        let parse = |text: &str| {
            let values = Vec::from_iter(text.split('|').map(str::to_owned));
            Demographics {
                name: values[0].clone(),
                birth_date: values[1].clone(),
                sex: values[2].clone(),
            }
        };
        let anna = "Müller^Anna=ミュラー^アンナ|19800214|F";
        for (left, right, expected, is_other_person) in [
            (anna, "Anna Muller|1980.02.14|O", Same, false),
            (anna, "=ミュラー^アンナ||", Same, false),
            (anna, "|00000000|F", InsufficientEvidence, false),
            (anna, "MULLER^ANNA^MARIA^^||", Variant, false),
            (anna, "Mueller^A||", Variant, false),
            (anna, "Miller^Anna|19800214|", Variant, false),
            ("Meyer^Katharina||", "MEIER^KATARINA||", Variant, false),
            ("Weiß^John||", "Weiss^Jhon||", Variant, false),
            (anna, "Miller^Anna||", Contradiction, false),
            (anna, "Müller^Hanna|19800214|F", Contradiction, false),
            (anna, "Müller^Anne|19800214|F", Contradiction, false),
            (
                "Roe^Baby A|20260101|",
                "Roe^Baby B|20260101|",
                Contradiction,
                false,
            ),
            (
                "Roe^Twin II|20260101|",
                "Roe^Twin I|20260101|",
                Contradiction,
                false,
            ),
            (
                "Trauma1001^X|19000101|",
                "Trauma1002^X|19000101|",
                Contradiction,
                false,
            ),
            (
                anna,
                "Müller^Anna=山田^花子|19800214|F",
                Contradiction,
                false,
            ),
            (anna, "Müller^Anna|19800215|F", Contradiction, false),
            (anna, "Müller^Anna|19800214|M", Contradiction, false),
            (anna, "Müller^Tom|19800214|M", Contradiction, true),
            (anna, "Smith^Anna|19600214|F", Contradiction, true),
            (anna, "Baker^Bob||", Contradiction, true),
        ] {
            for comparison in [
                parse(left).compare(&parse(right)),
                parse(right).compare(&parse(left)),
            ] {
                let found = (comparison.overall(), comparison.is_other_person());
                assert_eq!(found, (expected, is_other_person), "{left} {right}");
            }
        }
    }
}
