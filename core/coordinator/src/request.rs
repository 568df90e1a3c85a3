//! The parameters of writes and reads.

use std::sync::{Arc, OnceLock};

use pacsvault_model::{
    catalog::command::Attribute,
    ids::{Digest, LogIndex, ObjectKey, ProfileName, VersionNumber},
    wire::v1,
};
use pacsvault_ports::peer::Freshness;

/// The key, metadata and options of a write.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct PutHeader {
    /// The key to store the object under.
    pub key: ObjectKey,
    /// The media type of the content, such as `application/dicom`.
    pub media_type: String,
    /// The DICOM attributes to index for search.
    pub attributes: Vec<Attribute>,
    /// The storage profile, or `None` for the default profile.
    pub profile: Option<ProfileName>,
    /// Whether to reject the write if it does not meet the profile's durability target.
    pub strict: bool,
    /// The expected size of the content in bytes. The write is rejected if the actual size differs.
    pub declared_size_bytes: Option<u64>,
    /// The expected BLAKE3 digest of the content. The write is rejected if the actual digest
    /// differs.
    pub declared_digest: Option<Digest>,
    /// The user or system, such as a modality, on whose behalf the object is stored. Empty means
    /// the caller itself.
    pub on_behalf_of: String,
    /// If set, the write uses S3 semantics ([`pacsvault_model::catalog::buckets::Put`]). This is
    /// not supported for writes that a node coordinates on the client's behalf.
    pub bucket: Option<v1::PutOptions>,
    /// Attributes that are known only after all content has been received, such as a checksum. Used
    /// with `bucket`.
    pub late_attributes: Option<Arc<OnceLock<Vec<Attribute>>>>,
    /// The `unused_index` of the instance's [`v1::Arrival`]. If it is set, the write may be acknowledged
    /// before it is committed, and then has no signed receipt.
    pub unused_at: Option<LogIndex>,
}

impl PutHeader {
    /// Creates a header with the given key and media type, and default values for all other fields.
    pub fn new(key: ObjectKey, media_type: impl Into<String>) -> Self {
        Self {
            key,
            media_type: media_type.into(),
            attributes: Vec::new(),
            profile: None,
            strict: false,
            declared_size_bytes: None,
            declared_digest: None,
            on_behalf_of: String::new(),
            bucket: None,
            late_attributes: None,
            unused_at: None,
        }
    }
}

/// The object, version and byte range to read.
#[derive(Debug, Clone)]
pub struct GetQuery {
    /// The key of the object.
    pub key: ObjectKey,
    /// The version to read, or `None` for the current version.
    pub version: Option<VersionNumber>,
    /// The offset of the first byte to read.
    pub offset_bytes: u64,
    /// The number of bytes to read, or `None` to read to the end.
    pub len_bytes: Option<u64>,
    /// The consistency requirement for the read. This coordinator's own writes to the key are
    /// always visible.
    pub freshness: Freshness,
}

impl GetQuery {
    /// Creates a query for the entire content of the current version of `key`.
    pub fn whole(key: ObjectKey) -> Self {
        Self {
            key,
            version: None,
            offset_bytes: 0,
            len_bytes: None,
            freshness: Freshness::AtLeast(LogIndex(0)),
        }
    }
}
