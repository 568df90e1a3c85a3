//! The names and the chunk size of the entries in the store-and-forward queue.

use crate::{
    encoding::{InvalidField, Parsed, copy_bytes, parse_fixed, parse_text, v1},
    ids::{Tenant, WriteId},
};

/// The content in every chunk of an entry except the last.
pub const CHUNK_CONTENT_BYTES: usize = 1 << 20;
/// The size of a full chunk with the salt and the tag that encryption adds.
pub const CHUNK_BYTES_MAX: usize = CHUNK_CONTENT_BYTES + 32;

/// Identifies an entry. The entries of a tenant are ordered by their time of arrival.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryName {
    pub tenant: Tenant,
    pub id: WriteId,
}

/// Returns the index of the last chunk of an instance. Empty content has one empty chunk.
pub fn last_chunk_index(size_bytes: u64) -> u64 {
    size_bytes.saturating_sub(1) / CHUNK_CONTENT_BYTES as u64
}

impl From<&EntryName> for v1::QueueEntryName {
    fn from(name: &EntryName) -> Self {
        Self {
            tenant: name.tenant.to_string(),
            id: copy_bytes(&name.id.0),
        }
    }
}

impl TryFrom<v1::QueueEntryName> for EntryName {
    type Error = InvalidField;
    fn try_from(message: v1::QueueEntryName) -> Parsed<Self> {
        Ok(Self {
            tenant: parse_text("tenant", &message.tenant)?,
            id: WriteId(parse_fixed("id", &message.id)?),
        })
    }
}
