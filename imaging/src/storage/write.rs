//! The result and the progress callback of a write.

use pacsvault_model::receipt::Receipt;

/// A callback that receives the number of bytes sent in the current attempt. The number restarts at
/// 0 on a retry.
pub type ProgressCallback<'a> = &'a (dyn Fn(u64) + Sync);

/// The result of a successful write.
#[derive(Debug, Clone)]
pub struct PutOutput {
    /// The decoded receipt, which contains the version number, the digest and the achieved
    /// durability.
    pub receipt: Receipt,
    /// The signed receipt. It can be saved and checked later with
    /// `receipt::verify`.
    pub signed_receipt: Vec<u8>,
    /// Whether this attempt created a version. It is false if an earlier attempt or another client
    /// had already stored the same content as the current version.
    pub created: bool,
    /// The number of attempts that were made.
    pub attempts: u32,
    /// Whether this is the S3 null version, written to a bucket in which versioning is not enabled.
    pub is_null_version: bool,
}
