//! The syntax of durations and sizes on the command line, in files and in the catalog.

use std::time::Duration;

use jiff::{Span, SpanRelativeTo};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// A longer duration is a mistake, and the limit keeps sums of durations from overflowing.
const DURATION_MAX: Duration = Duration::from_secs(200 * 365 * 86_400);
const DURATION_UNITS_MS: [(&str, u128); 4] = [
    ("d", 86_400_000),
    ("h", 3_600_000),
    ("m", 60_000),
    ("s", 1_000),
];
const SIZE_UNITS: [(&str, u64); 11] = [
    ("PiB", 1 << 50),
    ("PB", 1_000_000_000_000_000),
    ("TiB", 1 << 40),
    ("TB", 1_000_000_000_000),
    ("GiB", 1 << 30),
    ("GB", 1_000_000_000),
    ("MiB", 1 << 20),
    ("MB", 1_000_000),
    ("KiB", 1 << 10),
    ("KB", 1_000),
    ("B", 1),
];

/// Parses a duration such as `500ms`, `5m`, `5min`, `30d` or `1d 12h`. A day is 24 hours.
///
/// Only `0` needs no unit. If `30` were read as seconds, it could purge data that was meant to be
/// kept for days.
///
/// # Errors
///
/// Returns a description of the expected form.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    text.parse::<Span>()
        .and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()))
        .and_then(Duration::try_from)
        .ok()
        .filter(|duration| *duration <= DURATION_MAX)
        .ok_or_else(|| {
            "expected a duration with a unit, such as 500ms, 2s, 5m, 1h or 30d".to_owned()
        })
}

/// Parses a size such as `4096`, `500GB` or `2TiB`, and returns it in bytes. Case is ignored.
///
/// # Errors
///
/// Returns a description of the expected form.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let unit = text.trim_start_matches(|character: char| character.is_ascii_digit());
    let number = text[..text.len() - unit.len()].parse::<u64>().ok();
    let unit = if unit.is_empty() { "B" } else { unit.trim() };
    SIZE_UNITS
        .iter()
        .find(|(name, _)| name.eq_ignore_ascii_case(unit))
        .and_then(|(_, unit_bytes)| number?.checked_mul(*unit_bytes))
        .ok_or_else(|| {
            "expected a whole number of bytes, or a size such as 64KiB, 500GB or 2TiB".to_owned()
        })
}

/// Formats a duration, to the millisecond, in the largest unit that needs no fraction.
pub fn format_duration(duration: Duration) -> String {
    let millis = duration.as_millis();
    match DURATION_UNITS_MS
        .iter()
        .find(|(_, unit)| millis.is_multiple_of(*unit))
    {
        _ if millis == 0 => "0".to_owned(),
        Some((name, unit)) => format!("{}{name}", millis / unit),
        None => format!("{millis}ms"),
    }
}

/// Formats a size in the largest unit that needs no fraction.
pub fn format_size(bytes: u64) -> String {
    match SIZE_UNITS
        .iter()
        .find(|(_, unit)| bytes > 0 && bytes.is_multiple_of(*unit))
    {
        Some((name, unit)) => format!("{}{name}", bytes / unit),
        None => "0".to_owned(),
    }
}

/// A value in a file. A number has the same meaning with and without quotes.
#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a value with a unit, in quotes")]
enum Literal {
    Number(u64),
    Text(String),
}

impl Literal {
    fn into_text(self) -> String {
        match self {
            Self::Number(number) => number.to_string(),
            Self::Text(text) => text,
        }
    }
}

/// A duration in a file.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(try_from = "Literal")]
pub struct DurationValue(pub Duration);

impl TryFrom<Literal> for DurationValue {
    type Error = String;

    fn try_from(literal: Literal) -> Result<Self, String> {
        parse_duration(&literal.into_text()).map(Self)
    }
}

/// A size in a file, in bytes.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(try_from = "Literal")]
pub struct SizeValue(pub u64);

impl TryFrom<Literal> for SizeValue {
    type Error = String;

    fn try_from(literal: Literal) -> Result<Self, String> {
        parse_size(&literal.into_text()).map(Self)
    }
}

pub(crate) fn serialize_seconds<S: Serializer>(
    seconds: &Option<u32>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    seconds
        .map(|seconds| format_duration(Duration::from_secs(seconds.into())))
        .serialize(serializer)
}

pub(crate) fn deserialize_seconds<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<u32>, D::Error> {
    let Some(DurationValue(duration)) = Option::deserialize(deserializer)? else {
        return Ok(None);
    };
    match u32::try_from(duration.as_secs()) {
        Ok(seconds) if duration.subsec_nanos() == 0 => Ok(Some(seconds)),
        _ => Err(de::Error::custom(
            "expected whole seconds, and at most 136 years",
        )),
    }
}

pub(crate) fn serialize_bytes<S: Serializer>(
    bytes: &Option<u64>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    bytes.map(format_size).serialize(serializer)
}

pub(crate) fn deserialize_bytes<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<u64>, D::Error> {
    Ok(Option::<SizeValue>::deserialize(deserializer)?.map(|size| size.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_need_a_unit() {
        for (text, canonical) in [
            ("0", "0"),
            ("0.5s", "500ms"),
            ("30m", "30m"),
            ("5min", "5m"),
            ("30 s", "30s"),
            ("1d 12h", "36h"),
            ("2w", "14d"),
        ] {
            assert_eq!(
                parse_duration(text).map(format_duration).as_deref(),
                Ok(canonical)
            );
        }
        for text in ["", "30", "-1s", "soon", "1 month", "999999d"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn sizes_have_decimal_or_binary_units() {
        for (text, bytes) in [
            ("0", 0),
            ("4097", 4_097),
            ("1GB", 1_000_000_000),
            ("2 TiB", 2 << 40),
            ("64kib", 64 << 10),
        ] {
            assert_eq!(parse_size(text), Ok(bytes));
            assert_eq!(parse_size(&format_size(bytes)), Ok(bytes));
        }
        for text in ["", "GB", "1G", "1.5GB", "-1", "99999PiB"] {
            assert!(parse_size(text).is_err(), "{text}");
        }
    }
}
