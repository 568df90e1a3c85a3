//! Corrections, which override the patient and study attributes of stored instances.
//! The outgoing view of a study applies them.
//!
//! A correction is a list of attributes. Two pseudo-attributes name the instances to which it
//! applies, so that it cannot affect one that arrives later.

use std::collections::BTreeSet;

use chrono::{NaiveDate, NaiveTime};

use crate::{
    attribute::Attribute,
    attributes::{Level, Vr, lookup_indexed},
    patient::{IDENTITY_TAGS, attribute_value, patient_label},
    tags,
};

/// The DICOM tag Other Patient IDs. In a correction, it lists the patient IDs of the instances to
/// which the correction applies, separated by `\`. A correction without this attribute applies to
/// all instances.
const TARGET_PATIENT_IDS: u32 = 0x0010_1000;
/// A tag that DICOM does not define. Its value further restricts a correction, and consists of the
/// sorted digests of SOP Instance UIDs.
const TARGET_INSTANCES: u32 = 0x0010_fffd;
/// The number of hexadecimal digits of BLAKE3 in each of those digests. Even in a study with 20,000
/// instances, a new one matches by chance with a probability below 10⁻¹⁰.
const DIGEST_DIGITS: usize = 12;

/// Returns whether a correction may set this attribute. All indexed patient and study attributes
/// are correctable, except the Study Instance UID.
pub fn is_correctable(tag: u32) -> bool {
    tag != tags::STUDY_INSTANCE_UID
        && lookup_indexed(tag).is_some_and(|attribute| attribute.level == Level::Study)
}

/// Returns the [`patient_label`] of each patient that a correction applies to, or `None` if it
/// applies to all patients.
pub fn parse_target_patients(correction: &[Attribute]) -> Option<BTreeSet<String>> {
    let list = correction
        .iter()
        .find(|attribute| attribute.tag == TARGET_PATIENT_IDS)?;
    Some(list.value.split('\\').map(str::to_owned).collect())
}

/// Makes a correction apply to `instances`, given their stored attributes, as well as to those that
/// it already names.
pub fn add_targets<'a>(
    correction: &mut Vec<Attribute>,
    instances: impl IntoIterator<Item = &'a [Attribute]>,
) {
    let mut patients = parse_target_patients(correction).unwrap_or_default();
    let mut digests = BTreeSet::from_iter(target_digests(correction).iter().copied());
    for instance in instances {
        patients.insert(patient_label(instance));
        digests.insert(digest_of(attribute_value(instance, tags::SOP_INSTANCE_UID)));
    }
    correction.retain(|attribute| !is_target(attribute.tag));
    correction.push(Attribute {
        tag: TARGET_PATIENT_IDS,
        value: Vec::from_iter(patients).join("\\"),
    });
    correction.push(Attribute {
        tag: TARGET_INSTANCES,
        value: digests.into_iter().flatten().map(char::from).collect(),
    });
}

/// Returns whether `tag` is one of the pseudo-attributes that name the instances of a correction.
pub fn is_target(tag: u32) -> bool {
    [TARGET_PATIENT_IDS, TARGET_INSTANCES].contains(&tag)
}

/// Returns whether a correction names the instance with the SOP Instance UID `uid`. An empty `uid`
/// stands for any instance that it names.
pub fn names_instance(correction: &[Attribute], uid: &str) -> bool {
    let digests = target_digests(correction);
    digests.is_empty() || uid.is_empty() || digests.binary_search(&digest_of(uid)).is_ok()
}

/// Returns whether an instance arrived after `correction` had given its study another patient, and
/// has the former one.
pub fn is_late(instance: &[Attribute], correction: &[Attribute]) -> bool {
    correction
        .iter()
        .any(|value| IDENTITY_TAGS.contains(&value.tag))
        && parse_target_patients(correction)
            .is_some_and(|former| former.contains(&patient_label(instance)))
        && !names_instance(
            correction,
            attribute_value(instance, tags::SOP_INSTANCE_UID),
        )
}

fn target_digests(correction: &[Attribute]) -> &[[u8; DIGEST_DIGITS]] {
    attribute_value(correction, TARGET_INSTANCES)
        .as_bytes()
        .as_chunks()
        .0
}

fn digest_of(uid: &str) -> [u8; DIGEST_DIGITS] {
    let digits = blake3::hash(uid.as_bytes()).to_hex();
    std::array::from_fn(|index| digits.as_bytes()[index])
}

/// Returns whether a file with the attributes `file` describes its patient and study as `presented`
/// does. It may lack the issuer.
pub fn has_same_description(file: &[Attribute], presented: &[Attribute]) -> bool {
    let mut compared = file
        .iter()
        .chain(presented)
        .map(|attribute| attribute.tag)
        .filter(|tag| is_correctable(*tag));
    compared.all(|tag| match attribute_value(file, tag) {
        "" if tag == tags::ISSUER_OF_PATIENT_ID => true,
        value => value == attribute_value(presented, tag),
    })
}

/// Returns the attributes of `correction` that apply to an instance. The result is empty if the
/// correction does not name it.
pub fn applicable_to_instance(instance: &[Attribute], correction: &[Attribute]) -> Vec<Attribute> {
    let is_targeted = parse_target_patients(correction)
        .is_none_or(|patients| patients.contains(&patient_label(instance)))
        && names_instance(
            correction,
            attribute_value(instance, tags::SOP_INSTANCE_UID),
        );
    correction
        .iter()
        .filter(|attribute| is_targeted && is_correctable(attribute.tag))
        .cloned()
        .collect()
}

/// Checks that the value of an indexed attribute is valid for its VR (`SPEC: PS3.5 §6.2`). An empty
/// value is valid.
///
/// # Errors
///
/// Returns a description of the valid values. It does not contain the value, which may be PHI.
pub fn check_value(attribute: &Attribute) -> Result<(), String> {
    let Some(indexed) = lookup_indexed(attribute.tag).filter(|_| !attribute.value.is_empty())
    else {
        return Ok(());
    };
    let value = attribute.value.as_str();
    let is_text = |text: &str, chars_max: usize| {
        text.chars().count() <= chars_max
            && !text.contains(|character: char| character == '\\' || character.is_control())
    };
    let is_number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    let (is_valid, expected) = match indexed.vr {
        _ if attribute.tag == tags::PATIENT_SEX => (["M", "F", "O"].contains(&value), "M, F or O"),
        Vr::Da => (
            value.len() == 8
                && is_number(value)
                && NaiveDate::parse_from_str(value, "%Y%m%d").is_ok(),
            "a date in the form YYYYMMDD",
        ),
        Vr::Tm => {
            let (whole, fraction) = value.split_once('.').unwrap_or((value, ""));
            let padded = format!("{whole:0<6}");
            (
                [2, 4, 6].contains(&whole.len())
                    && NaiveTime::parse_from_str(&padded, "%H%M%S").is_ok()
                    && fraction.len() <= 6
                    && is_number(fraction),
                "a time in the form HHMMSS",
            )
        }
        Vr::As => (
            value.len() == 4
                && value
                    .strip_suffix(['D', 'W', 'M', 'Y'])
                    .is_some_and(is_number),
            "an age such as 045Y",
        ),
        Vr::Pn => {
            let is_group = |group: &str| is_text(group, 64) && group.split('^').count() <= 5;
            (
                value.split('=').count() <= 3 && value.split('=').all(is_group),
                "a name in the form FAMILY^GIVEN^MIDDLE^PREFIX^SUFFIX, with at most 64 characters",
            )
        }
        Vr::Sh | Vr::Cs | Vr::Is | Vr::Us => (
            is_text(value, 16),
            "at most 16 characters, without a backslash",
        ),
        Vr::Lo | Vr::Ui => (
            is_text(value, 64),
            "at most 64 characters, without a backslash",
        ),
    };
    if is_valid {
        return Ok(());
    }
    Err(format!("{} must be {expected}", indexed.keyword))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn attribute_list(pairs: &[(u32, &str)]) -> Vec<Attribute> {
        pairs
            .iter()
            .map(|(tag, value)| Attribute {
                tag: *tag,
                value: (*value).to_owned(),
            })
            .collect()
    }

    #[test]
    fn values_are_checked_against_their_vr() {
        for (tag, valid, invalid) in [
            (tags::PATIENT_BIRTH_DATE, "20000229", "19000229"),
            (tags::PATIENT_SEX, "O", "female"),
            (tags::PATIENT_AGE, "045Y", "45"),
            (tags::PATIENT_NAME, "Doe^Jane=山田", "Doe\\Jane"),
            (tags::PATIENT_ID, "", "1\n2"),
            (tags::STUDY_TIME, "0930", "2500"),
        ] {
            let values = attribute_list(&[(tag, valid), (tag, invalid)]);
            assert!(check_value(&values[0]).is_ok(), "{valid}");
            assert!(check_value(&values[1]).is_err(), "{invalid}");
        }
    }

    #[test]
    fn correction_applies_only_to_its_target_patients() {
        let name = tags::PATIENT_NAME;
        let id = tags::PATIENT_ID;
        let issuer = tags::ISSUER_OF_PATIENT_ID;
        let correction = attribute_list(&[(id, "2"), (TARGET_PATIENT_IDS, "13\\1@North\\@Doe")]);
        let applies = |pairs: &[(u32, &str)]| {
            !applicable_to_instance(&attribute_list(pairs), &correction).is_empty()
        };
        assert!(applies(&[(id, "13")]));
        assert!(applies(&[(id, "1"), (issuer, "North")]));
        assert!(applies(&[(name, "Doe")]));
        assert!(!applies(&[(id, "2")]));
        assert!(!applies(&[(id, "1"), (issuer, "South")]));
        assert!(!applies(&[(name, "Roe")]));
    }
}
