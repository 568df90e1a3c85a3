//! The identity and the demographics of the patient of an instance.
//!
//! A patient is identified by the Patient ID and its issuer, which are compared exactly (`SPEC:
//! PS3.4 §C.2.2.2.1`). The demographics only serve to detect two people under one identity.

use std::{fmt, slice};

use pacsvault_proto::v1;
use unicode_normalization::UnicodeNormalization;

use crate::{attribute::Attribute, date_time::normalize_date_time, tags};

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

/// How the demographics of an instance relate to those that are known for its Patient ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Agreement {
    /// No value differs.
    Agrees,
    /// The birth date and the sex agree, and the name differs: a changed name, or a twin.
    OtherName,
    /// The instance may show another person.
    Contradicts,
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

    /// Compares each value with all values that `known` has for it. A missing value neither differs
    /// from another nor is evidence of agreement.
    pub fn compare(&self, known: &[Self]) -> Agreement {
        let matches = |has_value: fn(&Self) -> bool, differs: fn(&Self, &Self) -> bool| {
            let comparable = known
                .iter()
                .filter(|other| has_value(self) && has_value(other));
            comparable.map(|other| !differs(self, other)).max()
        };
        let name = matches(Self::has_name, Self::has_other_name);
        let birth_date = matches(
            |person| !normalize_date_time(&person.birth_date).is_empty(),
            Self::has_other_birth_date,
        );
        // Modalities send `O` or `U` if the sex was not entered.
        let sex = matches(
            |person| ["F", "M", "f", "m"].contains(&person.sex.as_str()),
            |left, right| !left.sex.eq_ignore_ascii_case(&right.sex),
        );
        match [name, birth_date, sex] {
            [Some(false), Some(true), Some(true)] => Agreement::OtherName,
            values if values.contains(&Some(false)) => Agreement::Contradicts,
            _ => Agreement::Agrees,
        }
    }

    /// Returns whether the names, the birth dates or the sexes are known to differ.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        self.compare(slice::from_ref(other)) != Agreement::Agrees
    }

    /// Like [`Demographics::conflicts_with`], but tolerates [`Agreement::OtherName`].
    pub fn contradicts(&self, other: &Self) -> bool {
        self.compare(slice::from_ref(other)) == Agreement::Contradicts
    }

    /// Returns whether both the names and the birth dates differ, which no single error explains.
    pub fn is_other_person(&self, other: &Self) -> bool {
        self.has_other_name(other) && self.has_other_birth_date(other)
    }

    pub fn has_name(&self) -> bool {
        self.name.contains(char::is_alphanumeric)
    }

    /// Returns whether both names are known and differ.
    ///
    /// Modalities differ in case, accents and punctuation, omit middle names, and do not always
    /// separate the components. Two names are therefore the same if the words of one are among the
    /// words of the other, or if they consist of the same letters. Only the component groups that
    /// both names have are compared.
    pub fn has_other_name(&self, other: &Self) -> bool {
        self.name_groups(other).any(|(left, right)| {
            !is_subset(&left, &right)
                && !is_subset(&right, &left)
                && left.concat() != right.concat()
        })
    }

    /// Like [`Demographics::has_other_name`], but an omitted word is a difference too.
    fn has_other_full_name(&self, other: &Self) -> bool {
        self.name_groups(other).any(|(left, right)| {
            let has_same_words = is_subset(&left, &right) && is_subset(&right, &left);
            !has_same_words && left.concat() != right.concat()
        })
    }

    /// Returns the words of each component group that both names have.
    fn name_groups(&self, other: &Self) -> impl Iterator<Item = (Vec<String>, Vec<String>)> {
        self.name
            .split('=')
            .map(words)
            .zip(other.name.split('=').map(words))
            .filter(|(left, right)| !left.is_empty() && !right.is_empty())
    }

    /// Returns whether both birth dates are known and differ.
    pub fn has_other_birth_date(&self, other: &Self) -> bool {
        let left = normalize_date_time(&self.birth_date);
        let right = normalize_date_time(&other.birth_date);
        !left.is_empty() && !right.is_empty() && left != right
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

/// Splits one component group of a name into lowercase words without accents.
fn words(group: &str) -> Vec<String> {
    let normalize = |word: &str| -> String {
        word.nfkd()
            .filter(|character| character.is_alphanumeric())
            .flat_map(char::to_lowercase)
            .collect()
    };
    group
        .split(['^', ' ', ',', '-'])
        .map(normalize)
        .filter(|word| !word.is_empty())
        .collect()
}

fn is_subset(words: &[String], others: &[String]) -> bool {
    words.iter().all(|word| others.contains(word))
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
        let has_other_identity = if self.has_id() && other.has_id() {
            self.id != other.id
        } else {
            self.demographics.has_other_full_name(&other.demographics)
        };
        has_other_identity || self.demographics.conflicts_with(&other.demographics)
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
    fn demographics_conflict_only_if_known_values_differ() {
        let parse = |text: &str| {
            let values = Vec::from_iter(text.split('|').map(str::to_owned));
            Demographics {
                name: values[0].clone(),
                birth_date: values[1].clone(),
                sex: values[2].clone(),
            }
        };
        let reference = parse("Müller^Anna=ミュラー^アンナ|19800214|F");
        for (text, is_conflict) in [
            ("MULLER^ANNA^MARIA^^|1980.02.14|O", false),
            ("Anna Müller||", false),
            ("||", false),
            ("=ミュラー^アンナ||", false),
            ("Müller^Hanna|19800214|F", true),
            ("Müller^Anna=山田^花子|19800214|F", true),
            ("Müller^Anna|19800215|F", true),
            ("Müller^Anna|19800214|M", true),
        ] {
            assert_eq!(
                reference.conflicts_with(&parse(text)),
                is_conflict,
                "{text}"
            );
            assert_eq!(
                parse(text).conflicts_with(&reference),
                is_conflict,
                "{text}"
            );
        }
    }
}
