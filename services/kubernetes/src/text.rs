//! Deserialization of settings that are written as strings.

use std::{fmt::Display, str::FromStr};

use serde::{Deserialize, Deserializer, de};

/// Deserializes a value from its text form.
pub(crate) fn parse_text<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: FromStr<Err: Display>,
{
    T::from_str(&String::deserialize(deserializer)?).map_err(de::Error::custom)
}
