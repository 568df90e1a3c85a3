//! The building blocks of all conversions from Protobuf: field validation and the framing of stored
//! records.
//!
//! The domain types use these helpers to validate their fields, and the `wire` module depends on
//! the domain types. The helpers are in a separate module to avoid a dependency cycle.
//! [`crate::wire`] states the invariants and is the public entry point.

use std::str::FromStr;

use bytes::Bytes;
pub use pacsvault_proto::v1;
use prost::Message;

use crate::error::Error;

/// The format byte of every record that this release stores. A later release may read several
/// formats.
const FORMAT: u8 = 1;

/// A validation error in one field of a Protobuf message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {reason}")]
pub struct InvalidField {
    /// The path of the field, such as `key.study`.
    pub field: String,
    /// The rule that the value violates.
    pub reason: String,
}

impl InvalidField {
    pub fn new(field: impl Into<String>, reason: impl ToString) -> Self {
        Self {
            field: field.into(),
            reason: reason.to_string(),
        }
    }

    /// Prefixes the field path with `outer`, the field of the enclosing message.
    #[must_use]
    pub fn within(mut self, outer: &str) -> Self {
        self.field = if self.field.is_empty() {
            outer.to_owned()
        } else {
            format!("{outer}.{}", self.field)
        };
        self
    }
}

/// The result of validating a message or one of its fields.
pub type Parsed<T> = Result<T, InvalidField>;

/// Parses a string field into a name, UID or other type that implements [`FromStr`].
pub fn parse_text<T: FromStr<Err: ToString>>(field: &str, value: &str) -> Parsed<T> {
    value
        .parse()
        .map_err(|error: T::Err| InvalidField::new(field, error))
}

/// Parses an optional string field. An empty string yields `None`.
pub fn parse_optional_text<T: FromStr<Err: ToString>>(
    field: &str,
    value: &str,
) -> Parsed<Option<T>> {
    if value.is_empty() {
        Ok(None)
    } else {
        parse_text(field, value).map(Some)
    }
}

/// Parses a bytes field that must be exactly `N` bytes long, such as an ID.
pub fn parse_fixed<const N: usize>(field: &str, bytes: &[u8]) -> Parsed<[u8; N]> {
    bytes.try_into().map_err(|_| {
        InvalidField::new(
            field,
            format!("must be {N} bytes long, got {}", bytes.len()),
        )
    })
}

/// Returns the value of a field that must be set.
pub fn required<T>(field: &str, value: Option<T>) -> Parsed<T> {
    value.ok_or_else(|| InvalidField::new(field, "must be set"))
}

/// Parses an integer field that must fit in a `u8`.
pub fn parse_u8(field: &str, value: u32) -> Parsed<u8> {
    u8::try_from(value).map_err(|_| InvalidField::new(field, "must be at most 255"))
}

/// Converts a required message field to its domain type.
pub fn parse<M, T: TryFrom<M, Error = InvalidField>>(field: &str, message: Option<M>) -> Parsed<T> {
    T::try_from(required(field, message)?).map_err(|error| error.within(field))
}

/// Converts every message of a repeated field to its domain type.
pub fn parse_all<M, T, C>(field: &str, messages: Vec<M>) -> Parsed<C>
where
    T: TryFrom<M, Error = InvalidField>,
    C: FromIterator<T>,
{
    messages
        .into_iter()
        .map(|message| T::try_from(message).map_err(|error| error.within(field)))
        .collect()
}

/// Copies a byte slice, such as an ID, into the value of a bytes field.
pub fn copy_bytes(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

/// Encodes a message for storage: the format byte, followed by the Protobuf encoding.
pub fn encode_framed(message: &impl Message) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(1 + message.encoded_len());
    bytes.push(FORMAT);
    // A `Vec` grows as needed, so the capacity check of `encode` is unnecessary.
    message.encode_raw(&mut bytes);
    bytes
}

/// Decodes the output of [`encode_framed`]. `record_kind` names the record in error messages.
///
/// # Errors
///
/// Returns an error if the format byte is unknown, the bytes are malformed, or the message contains
/// a field that this release does not define.
pub fn decode_framed<M: Message + Default>(
    record_kind: &'static str,
    bytes: &[u8],
) -> Result<M, Error> {
    let unreadable = |reason: String| Error::Unreadable {
        record_kind,
        reason,
    };
    let message = match bytes.split_first() {
        Some((&FORMAT, body)) => M::decode(body).map_err(|error| unreadable(error.to_string()))?,
        Some((&format, _)) => {
            return Err(Error::Format {
                record_kind,
                format,
            });
        }
        None => return Err(unreadable("it is empty".to_owned())),
    };
    // Decoding drops unknown fields and keeps all others. A difference in encoded length therefore
    // indicates an unknown field, or bytes that our encoder did not produce.
    if message.encoded_len() + 1 == bytes.len() {
        Ok(message)
    } else {
        Err(unreadable(
            "it contains fields that this version does not support".to_owned(),
        ))
    }
}

impl From<InvalidField> for Error {
    fn from(invalid: InvalidField) -> Self {
        Self::Unreadable {
            record_kind: "record",
            reason: invalid.to_string(),
        }
    }
}

/// Parses a concatenation of 16-byte volume IDs.
pub fn parse_volume_ids(field: &str, bytes: &[u8]) -> Parsed<Vec<crate::ids::VolumeId>> {
    let (ids, rest) = bytes.as_chunks::<16>();
    if rest.is_empty() {
        Ok(ids.iter().copied().map(crate::ids::VolumeId).collect())
    } else {
        Err(InvalidField::new(
            field,
            format!(
                "must be a sequence of 16-byte IDs, got {} bytes",
                bytes.len()
            ),
        ))
    }
}

/// Concatenates volume IDs in the form that [`parse_volume_ids`] reads.
pub fn encode_volume_ids<'a>(volumes: impl IntoIterator<Item = &'a crate::ids::VolumeId>) -> Bytes {
    volumes.into_iter().flat_map(|volume| volume.0).collect()
}
