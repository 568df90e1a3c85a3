//! DICOM unique identifiers.

use std::{fmt, str::FromStr};

/// The maximum length of a DICOM UID in bytes. It is twice the limit in the DICOM standard
/// (`SPEC: PS3.5 §9.1`), because some systems exceed that limit.
pub const UID_BYTES_MAX: usize = 128;

/// The reason why a text is not a [`Uid`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid DICOM UID {text:?}: {reason}")]
pub struct InvalidUid {
    /// The input, truncated to 80 characters.
    text: String,
    /// The rule that the UID violates.
    reason: &'static str,
}

/// A DICOM unique identifier (UID), preserved exactly as the originating system wrote it.
///
/// Some modalities and export tools violate `SPEC: PS3.5 §9.1` by using leading zeros, empty
/// components or letters. Their images must still be stored, so such UIDs are accepted. UIDs are
/// compared without normalization.
///
/// Invariant: a UID has 1 to 128 ASCII letters, digits, '.', '-' or '_', and starts with a digit.
/// It is therefore a safe file name, contains no key separator, and sorts before '@'.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Uid(String);

impl Uid {
    /// Returns the UID as a string, without padding.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Uid {
    type Err = InvalidUid;
    fn from_str(text: &str) -> Result<Self, InvalidUid> {
        let violation = if text.is_empty() {
            Some("it is empty")
        } else if text.len() > UID_BYTES_MAX {
            Some("it is longer than 128 bytes")
        } else if !text.starts_with(|c: char| c.is_ascii_digit()) {
            Some("it does not start with a digit")
        } else if !text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
        {
            Some("it contains characters other than digits, letters, '.', '-' and '_'")
        } else {
            None
        };
        match violation {
            Some(reason) => Err(InvalidUid {
                text: text.chars().take(80).collect(),
                reason,
            }),
            None => Ok(Self(text.to_owned())),
        }
    }
}

impl fmt::Display for Uid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Uid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nonconforming_uids_are_preserved() {
        for text in [
            "1.2.840.0113619.2",
            "1.2.3.",
            "1..2",
            "1.2.3-a_B",
            &"1".repeat(128),
        ] {
            assert_eq!(
                text.parse::<Uid>()
                    .expect("a UID that some modalities produce")
                    .as_str(),
                text
            );
        }
    }

    #[test]
    fn uids_unsafe_in_keys_or_file_names_are_rejected() {
        for (text, rule) in [
            ("", "empty"),
            ("..", "start with a digit"),
            ("@", "start with a digit"),
            ("1.2/3", "characters other than"),
            ("1.2\0", "characters other than"),
            ("1.2 ", "characters other than"),
            ("1.2é", "characters other than"),
            (&"1".repeat(129), "longer than 128"),
        ] {
            let error = text
                .parse::<Uid>()
                .expect_err("must be rejected")
                .to_string();
            assert!(error.contains(rule), "{error}");
        }
    }
}
