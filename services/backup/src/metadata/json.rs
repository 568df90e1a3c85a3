//! The representation of values in the JSON files of a snapshot.

use pacsvault_model::ids::WallMillis;
use serde::Serialize;

/// The format version of all JSON files in a snapshot. Adding a field does not require a new
/// version.
pub const FORMAT_VERSION: u32 = 1;

pub(crate) fn pretty_json(value: &impl Serialize) -> Vec<u8> {
    let mut json = serde_json::to_vec_pretty(value).expect("strings and integers always serialize");
    json.push(b'\n');
    json
}

pub(super) fn to_timestamp(millis: u64) -> rustic_core::jiff::Timestamp {
    let time = i64::try_from(millis)
        .ok()
        .and_then(|millis| rustic_core::jiff::Timestamp::from_millisecond(millis).ok());
    time.unwrap_or(rustic_core::jiff::Timestamp::MAX)
}

/// Converts a timestamp to the catalog's representation. Times before the Unix epoch become 0.
pub fn to_wall_millis(time: rustic_core::jiff::Timestamp) -> WallMillis {
    WallMillis(u64::try_from(time.as_millisecond()).unwrap_or(0))
}

/// A serde adapter that represents a value as a string, using its `Display` and `FromStr`
/// implementations.
pub(crate) mod text {
    use std::{fmt::Display, str::FromStr};

    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub fn serialize<S: Serializer>(
        value: &impl Display,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_str(value)
    }

    pub fn deserialize<'de, T: FromStr<Err: Display>, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<T, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(Error::custom)
    }
}
