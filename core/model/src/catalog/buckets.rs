//! The commands, reserved names and limits of S3 buckets.

use crate::{catalog::record::CommitRecord, encoding::v1, ids::Extent};

/// How the names of the vault's own objects in a bucket begin.
pub const RESERVED: &str = ".pacsvault/";
/// Most parts of an upload: that of S3.
pub const PARTS_MAX: u32 = 10_000;
/// Longest setting: that of S3 for CORS. Lifecycle rules of this size are some hundreds.
pub const SETTING_BYTES_MAX: usize = 64 << 10;

/// A seal as S3 means it: a new version whatever its content.
#[derive(Debug, Clone, PartialEq)]
pub struct Put {
    /// What was written.
    pub seal: CommitRecord,
    /// What else it asks for.
    pub options: v1::PutOptions,
}

impl Eq for Put {}

/// A change of a bucket, or of something in it.
#[derive(Debug, Clone, PartialEq)]
pub struct Change {
    /// A bucket.
    pub extent: Extent,
    /// What is changed.
    pub kind: v1::bucket_change::Kind,
}

impl Eq for Change {}

/// How the names of an upload's parts begin.
pub fn parts_prefix(upload_id: &str) -> String {
    format!("{RESERVED}uploads/{upload_id}/")
}

/// The common prefix that stands for `name`, if one does.
pub fn common_prefix<'a>(name: &'a str, prefix: &str, delimiter: &str) -> Option<&'a str> {
    let at = name.strip_prefix(prefix).filter(|_| !delimiter.is_empty())?.find(delimiter)?;
    Some(&name[..prefix.len() + at + delimiter.len()])
}
