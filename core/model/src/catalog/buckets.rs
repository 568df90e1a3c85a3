//! The commands, reserved names and limits of S3 buckets.

use crate::{catalog::record::CommitRecord, encoding::v1, ids::ObjectScope};

/// The name prefix of the internal objects that pacsvault stores in a bucket.
pub const RESERVED_PREFIX: &str = ".pacsvault/";
/// The maximum number of parts in a multipart upload, as in S3.
pub const PARTS_MAX: u32 = 10_000;
/// The maximum size of a bucket setting in bytes. It is the S3 limit for a CORS configuration, and
/// allows several hundred lifecycle rules.
pub const SETTING_BYTES_MAX: usize = 64 << 10;

/// A commit with S3 semantics: it creates a new version even if the content is unchanged.
#[derive(Debug, Clone, PartialEq)]
pub struct Put {
    pub commit: CommitRecord,
    /// The S3 options of the request.
    pub options: v1::PutOptions,
}

impl Eq for Put {}

/// A change to a bucket or to an object in it.
#[derive(Debug, Clone, PartialEq)]
pub struct BucketChange {
    /// The bucket to change.
    pub scope: ObjectScope,
    pub kind: v1::bucket_change::Kind,
}

impl Eq for BucketChange {}

/// Returns the name prefix of the parts of a multipart upload.
pub fn parts_prefix(upload_id: &str) -> String {
    format!("{RESERVED_PREFIX}uploads/{upload_id}/")
}

/// Returns the S3 common prefix into which a listing groups `name`, or `None` if `name` is not
/// grouped.
pub fn common_prefix<'a>(name: &'a str, prefix: &str, delimiter: &str) -> Option<&'a str> {
    let delimiter_offset = name
        .strip_prefix(prefix)
        .filter(|_| !delimiter.is_empty())?
        .find(delimiter)?;
    Some(&name[..prefix.len() + delimiter_offset + delimiter.len()])
}
