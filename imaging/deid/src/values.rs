//! Checks and transforms single values according to their VR (`SPEC: PS3.5 §6.2`).

use chrono::{Datelike, Days, NaiveDate};
use pacsvault_dicom::vr::{self, VrCode};

/// Dates in other years are placeholders, such as 19000101 and 19700101. A recipient could guess
/// the original, and would then know the patient's offset.
const PLAUSIBLE_YEARS: std::ops::Range<i32> = 1971..2099;
/// The other dates to which the clocks of devices are commonly reset.
const RESET_DATES: [&str; 4] = ["19800101", "19900101", "20000101", "20010101"];
/// Higher ages are so rare that they can identify a patient.
const AGE_MAX: &str = "090Y";

pub(crate) fn is_text(vr: VrCode) -> bool {
    vr::is_affected_by_charset(vr)
        || matches!(
            &vr,
            b"AE" | b"AS" | b"CS" | b"DA" | b"DS" | b"DT" | b"IS" | b"TM" | b"UI" | b"UR"
        )
}

/// Removes the padding from a text value.
pub(crate) fn trim(mut value: &[u8]) -> &[u8] {
    while let [rest @ .., 0 | b' '] = value {
        value = rest;
    }
    value.trim_ascii()
}

/// Returns whether `text` contains bytes that no text VR permits. This happens if an incorrect
/// length makes the following elements a part of the value.
pub(crate) fn has_binary_data(text: &[u8]) -> bool {
    text.iter()
        .any(|byte| *byte < b' ' && !b"\t\n\x0c\r\x1b".contains(byte))
}

pub(crate) fn dummy(vr: VrCode) -> &'static str {
    match &vr {
        b"AS" => "000D",
        b"DA" => "19000101",
        b"DT" => "19000101000000",
        b"TM" => "000000",
        b"PN" => "REMOVED^",
        _ => "REMOVED",
    }
}

/// Returns whether `uid` has the form of a UID that the standard defines. Some devices misuse the
/// standard's root for their own UIDs, which contain serial numbers and times.
pub(crate) fn is_standard_uid(uid: &str) -> bool {
    uid.strip_prefix("1.2.840.10008.").is_some_and(|suffix| {
        suffix.len() <= 24
            && suffix
                .split('.')
                .all(|part| part.len() <= 5 && is_digits(part))
    })
}

/// Returns the form in which one value of a structured text VR is retained, or `None` if the value
/// is invalid and could therefore be free text.
pub(crate) fn retain(vr: VrCode, value: &str, shift_days: u64) -> Option<String> {
    let is_valid = match &vr {
        b"DA" => return shift_date(value, shift_days),
        b"DT" => return shift_date_time(value, shift_days),
        b"AS" => return limit_age(value).map(str::to_owned),
        b"TM" => is_time(value),
        // Many devices use punctuation that the standard does not permit.
        b"CS" => value.len() <= 16 && consists_of(value, "ABCDEFGHIJKLMNOPQRSTUVWXYZ _-+/."),
        b"DS" | b"IS" => consists_of(value, "+-.,Ee"),
        b"UI" => consists_of(value, "."),
        _ => false,
    };
    is_valid.then(|| value.to_owned())
}

/// Returns whether `text` contains only digits and the characters in `others`.
fn consists_of(text: &str, others: &str) -> bool {
    text.chars()
        .all(|c| c.is_ascii_digit() || others.contains(c))
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && consists_of(text, "")
}

fn is_time(text: &str) -> bool {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    matches!(whole.len(), 2 | 4 | 6)
        && is_digits(whole)
        && fraction.len() <= 6
        && is_digits(fraction)
}

fn limit_age(age: &str) -> Option<&str> {
    let number = age.strip_suffix(['D', 'W', 'M', 'Y'])?;
    let limited = if age.ends_with('Y') {
        age.min(AGE_MAX)
    } else {
        age
    };
    (number.len() == 3 && is_digits(number)).then_some(limited)
}

fn shift_date(text: &str, shift_days: u64) -> Option<String> {
    if text.len() != 8 || !is_digits(text) || RESET_DATES.contains(&text) {
        return None;
    }
    let year = text[..4].parse().ok()?;
    let month = text[4..6].parse().ok()?;
    let day = text[6..].parse().ok()?;
    let date = NaiveDate::from_ymd_opt(year, month, day)
        .filter(|date| PLAUSIBLE_YEARS.contains(&date.year()))?
        .checked_sub_days(Days::new(shift_days))?;
    Some(format!(
        "{:04}{:02}{:02}",
        date.year(),
        date.month(),
        date.day()
    ))
}

/// Also removes the offset from UTC, which reveals the region and the season.
fn shift_date_time(text: &str, shift_days: u64) -> Option<String> {
    let local = text.split(['+', '-']).next()?;
    let (date, time) = local.split_at_checked(8)?;
    let shifted = shift_date(date, shift_days)?;
    (time.is_empty() || is_time(time)).then(|| shifted + time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_values_are_retained() {
        let cases = [
            (b"DA", "20240301", Some("20240229")),
            (b"DA", "20240230", None),
            (b"DA", "19000101", None),
            (b"DA", "20000101", None),
            (b"DA", "202é301", None),
            (b"DT", "20240101120000.5+0100", Some("20231231120000.5")),
            (b"DT", "2024", None),
            (b"DT", "2024010120240101", None),
            (b"TM", "1200", Some("1200")),
            (b"TM", "20240101", None),
            (b"AS", "089Y", Some("089Y")),
            (b"AS", "104Y", Some("090Y")),
            (b"AS", "104D", Some("104D")),
            (b"CS", "L-SPINE", Some("L-SPINE")),
            (b"CS", "DOE^JOHN", None),
            (b"DS", "-1.5e3", Some("-1.5e3")),
            (b"IS", "DOE", None),
        ];
        for (vr, value, expected) in cases {
            assert_eq!(retain(*vr, value, 1).as_deref(), expected, "{value}");
        }
    }
}
