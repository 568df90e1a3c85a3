//! The file format of a simulated checkpoint.
//!
//! Rows are stored in key order. Each row consists of the key length and the value length as
//! little-endian `u32`, followed by the key and the value.

use std::collections::BTreeMap;

use pacsvault_ports::kv::KvError;

/// The rows of a store, ordered by key.
pub type Content = BTreeMap<Vec<u8>, Vec<u8>>;

/// The name of the only file in a checkpoint.
pub(crate) const FILE_NAME: &str = "rows";

pub(crate) fn encode(content: &Content) -> Vec<u8> {
    let length = |bytes: &[u8]| {
        u32::try_from(bytes.len())
            .expect("simulated rows are small")
            .to_le_bytes()
    };
    let mut bytes = Vec::new();
    for (key, value) in content {
        for part in [&length(key)[..], &length(value)[..], key, value] {
            bytes.extend_from_slice(part);
        }
    }
    bytes
}

pub(crate) fn decode(mut bytes: &[u8]) -> Result<Content, KvError> {
    let mut content = Content::new();
    while !bytes.is_empty() {
        let truncated = || KvError {
            step: "reading a checkpoint",
            message: "the file ends in the middle of a row".to_owned(),
            is_corruption: false,
        };
        let (lengths, rest) = bytes.split_first_chunk::<8>().ok_or_else(truncated)?;
        let length = |offset: usize| {
            let bytes = [
                lengths[offset],
                lengths[offset + 1],
                lengths[offset + 2],
                lengths[offset + 3],
            ];
            usize::try_from(u32::from_le_bytes(bytes)).unwrap_or(usize::MAX)
        };
        let (key, rest) = rest.split_at_checked(length(0)).ok_or_else(truncated)?;
        let (value, rest) = rest.split_at_checked(length(4)).ok_or_else(truncated)?;
        content.insert(key.to_vec(), value.to_vec());
        bytes = rest;
    }
    Ok(content)
}
