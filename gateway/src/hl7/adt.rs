//! Translates ADT events to changes of patients (`SPEC: HL7 v2.5.1 §3.3`).
//!
//! | Event | Segments | Changes |
//! |---|---|---|
//! | A01, A04, A05, A08, A28, A31 | PID | States the demographics of the patient in PID-3 |
//! | A18, A34, A40, A47 | PID and MRG, repeated | Merges the patient in MRG-1 into the one in PID-3, and updates the latter |
//! | A37 | Two PID, or PID and MRG | Contradicts a merge of the two patients |
//!
//! A change of the ID (A47) is a merge into a patient who has no studies yet.

use std::collections::BTreeMap;

use pacsvault_dicom::{PatientId, correction::check_value, tags};
use pacsvault_model::catalog::command::Attribute;

use super::{
    error::InvalidMessage,
    message::{Message, Repetition, Segment, msh},
};

/// The most changes that one message can cause.
const CHANGES_MAX: usize = 100;
/// The identifier types that can be a DICOM Patient ID, in order of preference (`SPEC: HL7 v2.5.1
/// Table 0203`). Other identifiers, such as an account number, can equal the ID of another patient.
const IDENTIFIER_TYPES: [&str; 8] = ["MR", "PI", "PT", "MRT", "PE", "NH", "NI", ""];
/// The name representation codes, in the order of the component groups of a DICOM name.
const NAME_REPRESENTATIONS: [&[&str]; 3] = [&["A", ""], &["I"], &["P"]];
/// The components of an HL7 name in DICOM order. HL7 has the suffix before the prefix.
const NAME_COMPONENTS: [usize; 5] = [1, 2, 3, 5, 4];

/// `SPEC: PS3.5 Table 6.2-1`
const NAME_GROUP_CHARS_MAX: usize = 64;

/// The kinds of events that change patients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    Update,
    Merge,
    Unmerge,
}

/// The values that apply if a message omits them.
#[derive(Debug, Clone, Copy, Default)]
pub struct Defaults<'a> {
    pub issuer: &'a str,
    /// A value of MSH-18.
    pub charset: &'a str,
}

/// A demographic update, or a change to a merge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    pub patient: PatientId,
    /// The surviving patient of the merge, or `None` for an update.
    pub merge_into: Option<PatientId>,
    /// An absent attribute is unchanged, and an empty value clears the attribute.
    pub demographics: Vec<Attribute>,
}

/// The content of a PID segment.
struct Identification {
    ids: Vec<PatientId>,
    demographics: Vec<Attribute>,
}

impl Identification {
    fn parse(pid: &Segment, default_issuer: &str) -> Result<Self, InvalidMessage> {
        let ids = identifiers(pid, "PID-3", 3, default_issuer)?;
        let values = [
            (tags::PATIENT_NAME, name(pid)?),
            (tags::PATIENT_BIRTH_DATE, birth_date(pid)?),
            (tags::PATIENT_SEX, sex(pid)?),
        ];
        // A value that DICOM cannot represent must not hold up the rest of the message.
        let attributes = values
            .into_iter()
            .filter_map(|(tag, value)| Some(Attribute { tag, value: value? }));
        let demographics = attributes
            .filter(|attribute| check_value(attribute).is_ok())
            .collect();
        Ok(Self { ids, demographics })
    }

    fn updates(&self) -> impl Iterator<Item = Change> {
        let ids = self.ids.iter().filter(|_| !self.demographics.is_empty());
        ids.map(|patient| Change {
            patient: patient.clone(),
            merge_into: None,
            demographics: self.demographics.clone(),
        })
    }

    /// Returns both directions in which this patient and `others` may have been merged.
    fn pairs_with(&self, others: &[PatientId]) -> Vec<Change> {
        let pairs = self.ids.iter().flat_map(|own| {
            others
                .iter()
                .flat_map(move |other| [(own, other), (other, own)])
        });
        let to_change = |(source, target): (&PatientId, &PatientId)| Change {
            patient: source.clone(),
            merge_into: Some(target.clone()),
            demographics: Vec::new(),
        };
        pairs.map(to_change).collect()
    }

    /// Returns the merge of `prior` into the first identifier with the same issuer, or into the only one.
    fn merge(&self, prior: PatientId) -> Result<Change, InvalidMessage> {
        let mut ids = self.ids.iter();
        let survivor = ids
            .find(|id| id.issuer == prior.issuer || self.ids.len() == 1)
            .ok_or(InvalidMessage::InvalidField(
                "MRG-1",
                "has an assigning authority that PID-3 does not have",
            ))?;
        Ok(Change {
            patient: prior,
            merge_into: Some(survivor.clone()),
            demographics: self.demographics.clone(),
        })
    }
}

/// Validates the MSH segment. Returns `None` if the message does not change patients.
pub fn event(message: &Message<'_>) -> Result<Option<Event>, InvalidMessage> {
    let message_type = message.header_component(msh::MESSAGE_TYPE, 1);
    let trigger = message.header_component(msh::MESSAGE_TYPE, 2);
    if message_type.is_empty() || (message_type == b"ADT" && trigger.is_empty()) {
        return Err(InvalidMessage::MissingField("the event in MSH-9"));
    }
    if message.header_field(msh::CONTROL_ID).is_empty() {
        return Err(InvalidMessage::MissingField("MSH-10"));
    }
    if !message.header_component(msh::VERSION, 1).starts_with(b"2.") {
        return Err(InvalidMessage::UnsupportedVersion);
    }
    // A second message in the frame would be lost if the first one is acknowledged and ignored.
    message.check_single()?;
    Ok(match (message_type, trigger) {
        (b"ADT", b"A01" | b"A04" | b"A05" | b"A08" | b"A28" | b"A31") => Some(Event::Update),
        (b"ADT", b"A37") => Some(Event::Unmerge),
        (b"ADT", b"A18" | b"A34" | b"A40" | b"A47") => Some(Event::Merge),
        _ => None,
    })
}

/// Returns the changes that `message` requests, in the order in which they must be made.
pub fn changes(
    message: &Message<'_>,
    event: Event,
    defaults: Defaults<'_>,
) -> Result<Vec<Change>, InvalidMessage> {
    let charset = message.charset(defaults.charset)?;
    let decode = |name, bytes| Segment::decode(name, bytes, message.delimiters, charset);
    let unpaired =
        InvalidMessage::Structure("each PID segment must be followed by one MRG segment");
    let mut changes = Vec::new();
    // The PID segment whose changes have not been added yet.
    let mut pending: Option<Identification> = None;
    for segment in message.segments() {
        match (segment?, event) {
            ((b"PID", _), Event::Update) if pending.is_some() => {
                let reason = "the message has more than one PID segment";
                return Err(InvalidMessage::Structure(reason));
            }
            ((b"PID", _), Event::Merge) if pending.is_some() => return Err(unpaired),
            ((b"PID", bytes), _) => {
                let pid = decode("the PID segment", bytes)?;
                let patient = Identification::parse(&pid, defaults.issuer)?;
                match pending.take() {
                    Some(first) => {
                        changes.extend(first.pairs_with(&patient.ids));
                        changes.extend(first.updates().chain(patient.updates()));
                    }
                    None => pending = Some(patient),
                }
            }
            ((b"MRG", bytes), Event::Merge | Event::Unmerge) => {
                let mut survivor = pending.take().ok_or_else(|| unpaired.clone())?;
                let mrg = decode("the MRG segment", bytes)?;
                let priors = identifiers(&mrg, "MRG-1", 1, defaults.issuer)?;
                // PID-3 often still lists the retired ID.
                let current = Vec::from_iter(
                    survivor
                        .ids
                        .iter()
                        .filter(|id| !priors.contains(id))
                        .cloned(),
                );
                survivor.ids.retain(|id| {
                    current.contains(id) || current.iter().all(|other| other.issuer != id.issuer)
                });
                if event == Event::Unmerge {
                    changes.extend(survivor.pairs_with(&priors));
                } else {
                    for prior in priors {
                        changes.push(survivor.merge(prior)?);
                    }
                }
                changes.extend(survivor.updates());
            }
            _ => {}
        }
        check_change_count(changes.len())?;
    }
    match (pending, event) {
        (Some(patient), Event::Update) => Ok(patient.updates().collect()),
        (Some(_), Event::Merge) => Err(unpaired),
        (Some(_), Event::Unmerge) => Err(InvalidMessage::MissingField("the second patient")),
        (None, _) if changes.is_empty() => Err(InvalidMessage::MissingField("the PID segment")),
        (None, _) => Ok(changes),
    }
}

fn check_change_count(count: usize) -> Result<(), InvalidMessage> {
    if count <= CHANGES_MAX {
        return Ok(());
    }
    Err(InvalidMessage::TooLarge {
        subject: "the message",
        limit: CHANGES_MAX,
        unit: "patient identifiers",
    })
}

fn check_attribute(field: &'static str, attribute: &Attribute) -> Result<(), InvalidMessage> {
    check_value(attribute).map_err(|_| {
        InvalidMessage::InvalidField(field, "is invalid, or too long for a DICOM attribute")
    })
}

/// Returns the identifiers of the preferred type of each issuer in a field of the type CX.
fn identifiers(
    segment: &Segment,
    field: &'static str,
    number: usize,
    default_issuer: &str,
) -> Result<Vec<PatientId>, InvalidMessage> {
    // For each issuer, the IDs by the rank of their type.
    let mut candidates: BTreeMap<String, BTreeMap<usize, Vec<String>>> = BTreeMap::new();
    for (index, repetition) in segment.field(field, number).enumerate() {
        check_change_count(index + 1)?;
        let id = repetition.component(1)?;
        let id_type = repetition.component(5)?;
        let rank = IDENTIFIER_TYPES.iter().position(|known| *known == id_type);
        let Some(rank) = rank.filter(|_| !id.is_empty()) else {
            continue;
        };
        // An authority that has only a universal ID must not be mistaken for the default issuer.
        let names = [
            repetition.subcomponent(4, 1)?,
            repetition.subcomponent(4, 2)?,
            default_issuer.to_owned(),
        ];
        let issuer = names.into_iter().find(|name| !name.is_empty());
        let by_rank = candidates.entry(issuer.unwrap_or_default()).or_default();
        by_rank.entry(rank).or_default().push(id);
    }
    // If other identifiers name their authority, one without it can equal the ID of an unrelated
    // patient who has no issuer.
    if candidates.len() > 1 {
        candidates.remove("");
    }
    let mut patients = Vec::new();
    for (issuer, by_rank) in candidates {
        let mut ids = by_rank.into_values().next().unwrap_or_default();
        ids.dedup();
        for id in ids {
            let issuer = issuer.clone();
            let patient = PatientId { id, issuer };
            for attribute in patient.to_attributes() {
                check_attribute(field, &attribute)?;
            }
            patients.push(patient);
        }
    }
    if patients.is_empty() {
        let defect = "has no patient identifier of a supported type";
        return Err(InvalidMessage::InvalidField(field, defect));
    }
    Ok(patients)
}

/// Converts the legal name in PID-5, or else the first name, to a DICOM person name.
fn name(pid: &Segment) -> Result<Option<String>, InvalidMessage> {
    let repetitions = || pid.field("PID-5", 5);
    let types = repetitions().map(|repetition| repetition.component(7));
    let name_type = match types
        .clone()
        .find(|name_type| name_type.as_deref() == Ok("L"))
    {
        Some(legal) => legal?,
        None => types.clone().next().transpose()?.unwrap_or_default(),
    };
    let mut groups = [const { String::new() }; 3];
    let mut is_null = false;
    for repetition in repetitions() {
        if repetition.component(7)? != name_type {
            continue;
        }
        is_null |= repetition.is_null();
        let representation = repetition.component(8)?;
        for (group, codes) in groups.iter_mut().zip(NAME_REPRESENTATIONS) {
            if group.is_empty() && codes.contains(&representation.as_str()) {
                *group = name_group(repetition)?;
            }
        }
    }
    let name = groups.join("=").trim_end_matches('=').to_owned();
    Ok((is_null || !name.is_empty()).then_some(name))
}

fn name_group(repetition: Repetition<'_>) -> Result<String, InvalidMessage> {
    let mut components = Vec::new();
    for number in NAME_COMPONENTS {
        let component = repetition.component(number)?;
        if component.contains(['^', '=']) {
            let defect = "contains a character that is a delimiter in DICOM names";
            return Err(InvalidMessage::InvalidField("PID-5", defect));
        }
        components.push(component);
    }
    let group = String::from_iter(components.join("^").chars().take(NAME_GROUP_CHARS_MAX));
    Ok(group.trim_end_matches('^').to_owned())
}

/// Returns the first component of a field: `None` if it is empty, and an empty string if it is null.
fn simple_value(
    segment: &Segment,
    field: &'static str,
    number: usize,
) -> Result<Option<String>, InvalidMessage> {
    let Some(repetition) = segment.field(field, number).next() else {
        return Ok(None);
    };
    let value = repetition.component(1)?;
    Ok((repetition.is_null() || !value.is_empty()).then_some(value))
}

fn birth_date(pid: &Segment) -> Result<Option<String>, InvalidMessage> {
    let Some(timestamp) = simple_value(pid, "PID-7", 7)? else {
        return Ok(None);
    };
    // A date with only a year or a month is invalid, so the stored one, which may be more precise, remains.
    Ok(Some(timestamp.replace('-', "").chars().take(8).collect()))
}

fn sex(pid: &Segment) -> Result<Option<String>, InvalidMessage> {
    let convert = |code: String| match code.to_ascii_uppercase().as_str() {
        "U" => String::new(),
        "W" => "F".to_owned(),
        "A" | "D" | "N" | "X" => "O".to_owned(),
        other => other.to_owned(),
    };
    Ok(simple_value(pid, "PID-8", 8)?.map(convert))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Describes the changes of a message with the default issuer `D`. In a description, `-` is an
    /// attribute that is unchanged.
    fn describe(trigger: &str, body: &str) -> Result<Vec<String>, InvalidMessage> {
        let text = format!("MSH|^~\\&|HIS||||||ADT^{trigger}|1|P|2.5.1||||||UNICODE UTF-8\r{body}");
        let message = Message::parse(text.as_bytes())?;
        let Some(event) = event(&message)? else {
            return Ok(Vec::new());
        };
        let defaults = Defaults {
            issuer: "D",
            charset: "",
        };
        let describe_change = |change: Change| {
            let values = pacsvault_dicom::DEMOGRAPHIC_TAGS.map(|tag| {
                let mut attributes = change.demographics.iter();
                let attribute = attributes.find(|attribute| attribute.tag == tag);
                attribute.map_or("-", |attribute| &attribute.value)
            });
            match &change.merge_into {
                Some(survivor) => format!("{} into {survivor}", change.patient),
                None => format!("{} {}", change.patient, values.join("|")),
            }
        };
        let changes = changes(&message, event, defaults)?;
        Ok(changes.into_iter().map(describe_change).collect())
    }

    #[test]
    fn demographics_are_converted_to_dicom() {
        for (fields, expected) in [
            (
                "Doe^Jo^M^Jr^Dr||198002141230+0100|f",
                "Doe^Jo^M^Dr^Jr|19800214|F",
            ),
            (
                "Old^Jo^^^^^M~van Dam&van&Dam^Jo^^^^^L||1980|A",
                "van Dam^Jo|-|O",
            ),
            (
                "山田^花子^^^^^L^I~Yamada^Hanako^^^^^L^A",
                "Yamada^Hanako=山田^花子|-|-",
            ),
            ("Doe^\"\"|||U", "Doe|-|"),
            ("\"\"||\"\"|\"\"", "||"),
            ("^^|||M", "-|-|M"),
            ("Doe||00000000|W", "Doe|-|F"),
            ("Doe||1980-02-14|?", "Doe|19800214|-"),
        ] {
            let changes = describe("A08", &format!("PID|||1||{fields}"));
            assert_eq!(changes, Ok(vec![format!("1@D {expected}")]));
        }
    }

    #[test]
    fn identifier_without_any_issuer_is_ignored_next_to_a_qualified_one() {
        let message = Message::parse(b"MSH|^~\\&|HIS||||||ADT^A08|1|P|2.5\rPID|||7^^^A~9||Doe")
            .expect("the header is valid");
        let changes =
            changes(&message, Event::Update, Defaults::default()).expect("the message is valid");
        let labels = changes.iter().map(|change| change.patient.to_string());
        assert_eq!(Vec::from_iter(labels), ["7@A"]);
    }

    #[test]
    fn ignored_event_cannot_be_followed_by_another_message() {
        assert!(describe("A02", "PID|||1\rMSH|^~\\&|HIS").is_err());
    }

    #[test]
    fn only_patient_identifiers_select_a_patient() {
        for (identifiers, expected) in [
            ("1^^^A", vec!["1@A"]),
            ("1^^^&1.2.3&ISO", vec!["1@1.2.3"]),
            ("7^^^A^AN~8^^^^SS~1^^^A^MR~2^^^A^PI", vec!["1@A"]),
            ("2^^^B~1~1^^^D", vec!["2@B", "1@D"]),
            ("a@b\\T\\c", vec!["a%40b&c@D"]),
        ] {
            let changes = describe("A31", &format!("PID|||{identifiers}||Doe"));
            let expected = expected.iter().map(|label| format!("{label} Doe|-|-"));
            assert_eq!(changes, Ok(expected.collect()));
        }
    }

    #[test]
    fn every_patient_group_is_merged() {
        let body = "EVN|A40\rPID|||1^^^A~2^^^B\rPD1\rMRG|4^^^B~3^^^A\rPV1\rPID|||5||Doe\rMRG|6^^^A";
        let expected = [
            "3@A into 1@A",
            "4@B into 2@B",
            "6@A into 5@D",
            "5@D Doe|-|-",
        ];
        assert_eq!(
            describe("A40", body),
            Ok(expected.map(String::from).to_vec())
        );
    }

    #[test]
    fn both_patients_of_a_merge_are_found() {
        for (trigger, body, expected) in [
            ("A40", "PID|||2~1||Doe\rMRG|2", "2@D into 1@D, 1@D Doe|-|-"),
            ("A37", "PID|||1\rPID|||2", "1@D into 2@D, 2@D into 1@D"),
            ("A37", "PID|||1\rMRG|2", "1@D into 2@D, 2@D into 1@D"),
        ] {
            assert_eq!(
                describe(trigger, body)
                    .map(|changes| changes.join(", "))
                    .as_deref(),
                Ok(expected)
            );
        }
    }

    #[test]
    fn registrations_and_legacy_merges_change_patients() {
        let segments = "PID|||1||Doe\rMRG|2";
        for (event, equivalent) in [
            ("A01", "A08"),
            ("A04", "A08"),
            ("A05", "A08"),
            ("A28", "A08"),
            ("A18", "A40"),
            ("A34", "A40"),
        ] {
            assert_eq!(describe(event, segments), describe(equivalent, segments));
        }
    }

    #[test]
    fn other_events_are_ignored() {
        assert_eq!(describe("A02", "PID|||1||Doe"), Ok(Vec::new()));
    }

    #[test]
    fn error_names_the_defect_without_patient_data() {
        let many_groups = "PID|||1\rMRG|2\r".repeat(CHANGES_MAX + 1);
        for (trigger, body, reason) in [
            ("", "PID|||1", "MSH-9"),
            ("A08", "EVN|A08", "PID segment is missing"),
            ("A08", "PID|||\"\"||Secret", "PID-3"),
            ("A08", "PID|||Secret\\E\\2", "PID-3"),
            ("A08", "PID|||1||Secret\\S\\x", "PID-5"),
            ("A37", "PID|||1", "second patient"),
            ("A08", "PID|||1\rPID|||2", "more than one PID"),
            ("A40", "PID|||1\rMRG|2\rPID|||3", "one MRG segment"),
            ("A40", "PID|||1\rMRG|2\rMRG|3", "one MRG segment"),
            ("A47", "PID|||1\rMRG||||2", "MRG-1"),
            ("A40", "PID|||1^^^A~2^^^B\rMRG|3^^^C", "MRG-1"),
            ("A40", many_groups.as_str(), "exceeds the limit"),
        ] {
            let error = describe(trigger, body).expect_err(reason).to_string();
            assert!(
                error.contains(reason) && !error.contains("Secret"),
                "{error}"
            );
        }
    }
}
