//! Corrections, which override the patient and study attributes of stored instances.
//! The outgoing view of a study applies them.
//!
//! A correction is a list of attributes. It may include the pseudo-attribute `TARGET_PATIENT_IDS`,
//! which restricts it to the instances of the listed patients.

use std::collections::BTreeSet;

use chrono::{NaiveDate, NaiveTime};

use crate::{
    attribute::Attribute,
    attributes::{Level, Vr, lookup_indexed},
    patient::patient_label,
    tags,
};

/// The DICOM tag Other Patient IDs. In a correction, it lists the patient IDs of the instances to
/// which the correction applies, separated by `\`. A correction without this attribute applies to
/// all instances.
pub const TARGET_PATIENT_IDS: u32 = 0x0010_1000;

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

/// Restricts a correction to the instances of `patients`.
pub fn set_target_patients(correction: &mut Vec<Attribute>, patients: BTreeSet<String>) {
    correction.retain(|attribute| attribute.tag != TARGET_PATIENT_IDS);
    correction.push(Attribute {
        tag: TARGET_PATIENT_IDS,
        value: Vec::from_iter(patients).join("\\"),
    });
}

/// Returns the attributes of `correction` that apply to an instance. The result is empty if the
/// correction does not target the instance's patient, because applying it would merge two patients.
pub fn applicable_to_instance(instance: &[Attribute], correction: &[Attribute]) -> Vec<Attribute> {
    let is_targeted = parse_target_patients(correction)
        .is_none_or(|patients| patients.contains(&patient_label(instance)));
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
