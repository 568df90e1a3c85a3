//! The building blocks of all conversions from Protobuf: field validation and the framing of stored records.
//!
//! This module is below the domain types so that they can validate themselves. [`crate::wire`] states the invariants
//! and is the public entry point.

use std::str::FromStr;

use bytes::Bytes;
pub use pacsvault_proto::v1;
use prost::Message;

use crate::error::Error;

/// Format of everything that is stored by this version. A reader may know several.
const FORMAT: u8 = 1;

/// A field of a message that is not what it should be.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {reason}")]
pub struct Invalid {
    /// Path of the field, such as `key.study`.
    pub field: String,
    /// What is wrong, and what would be right.
    pub reason: String,
}

impl Invalid {
    /// A violation of `field`.
    pub fn new(field: impl Into<String>, reason: impl ToString) -> Self {
        Self { field: field.into(), reason: reason.to_string() }
    }

    /// The same violation, one message further out.
    #[must_use]
    pub fn within(mut self, outer: &str) -> Self {
        self.field = if self.field.is_empty() { outer.to_owned() } else { format!("{outer}.{}", self.field) };
        self
    }
}

/// A value, or the field that is wrong.
pub type Parsed<T> = Result<T, Invalid>;

/// A name, UID or other text.
pub fn text<T: FromStr<Err: ToString>>(field: &str, text: &str) -> Parsed<T> {
    text.parse().map_err(|error: T::Err| Invalid::new(field, error))
}

/// A text that may be left empty.
pub fn optional_text<T: FromStr<Err: ToString>>(field: &str, value: &str) -> Parsed<Option<T>> {
    if value.is_empty() { Ok(None) } else { text(field, value).map(Some) }
}

/// An id of fixed length.
pub fn fixed<const N: usize>(field: &str, bytes: &[u8]) -> Parsed<[u8; N]> {
    bytes.try_into().map_err(|_| Invalid::new(field, format!("must be {N} bytes long, got {}", bytes.len())))
}

/// A field that must be set.
pub fn required<T>(field: &str, value: Option<T>) -> Parsed<T> {
    value.ok_or_else(|| Invalid::new(field, "must be set"))
}

/// A number below 256.
pub fn small(field: &str, value: u32) -> Parsed<u8> {
    u8::try_from(value).map_err(|_| Invalid::new(field, "must be at most 255"))
}

/// The message in a field that must be set, as a type.
pub fn parse<M, T: TryFrom<M, Error = Invalid>>(field: &str, message: Option<M>) -> Parsed<T> {
    T::try_from(required(field, message)?).map_err(|error| error.within(field))
}

/// All messages of a repeated field, as types.
pub fn parse_all<M, T, C>(field: &str, messages: Vec<M>) -> Parsed<C>
where
    T: TryFrom<M, Error = Invalid>,
    C: FromIterator<T>,
{
    messages.into_iter().map(|message| T::try_from(message).map_err(|error| error.within(field))).collect()
}

/// Raw bytes of an id.
pub fn raw(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

/// Format byte and message: what is stored.
pub fn frame(message: &impl Message) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(1 + message.encoded_len());
    bytes.push(FORMAT);
    // Encoding into a Vec has no limit to meet.
    message.encode_raw(&mut bytes);
    bytes
}

/// Reads what [`frame`] wrote.
///
/// # Errors
/// Another format, a field that this version does not know, or bytes that are not ours.
pub fn open<M: Message + Default>(what: &'static str, bytes: &[u8]) -> Result<M, Error> {
    let unreadable = |why: String| Error::Unreadable { what, why };
    let message = match bytes.split_first() {
        Some((&FORMAT, body)) => M::decode(body).map_err(|error| unreadable(error.to_string()))?,
        Some((&format, _)) => return Err(Error::Format { what, format }),
        None => return Err(unreadable("it is empty".to_owned())),
    };
    // Everything known is written back in full, so a difference in length is something unknown (or not ours).
    if message.encoded_len() + 1 == bytes.len() {
        Ok(message)
    } else {
        Err(unreadable("it contains fields that this version does not support".to_owned()))
    }
}

impl From<Invalid> for Error {
    fn from(invalid: Invalid) -> Self {
        Self::Unreadable { what: "record", why: invalid.to_string() }
    }
}

/// Volume ids of 16 bytes each, joined.
pub fn volume_ids(field: &str, bytes: &[u8]) -> Parsed<Vec<crate::ids::VolumeId>> {
    let (ids, rest) = bytes.as_chunks::<16>();
    if rest.is_empty() {
        Ok(ids.iter().copied().map(crate::ids::VolumeId).collect())
    } else {
        Err(Invalid::new(field, format!("must be a sequence of 16-byte IDs, got {} bytes", bytes.len())))
    }
}

/// Concatenates volume IDs in the form that [`volume_ids`] reads.
pub fn volume_bytes<'a>(volumes: impl IntoIterator<Item = &'a crate::ids::VolumeId>) -> Bytes {
    volumes.into_iter().flat_map(|volume| volume.0).collect()
}
