//! The result and the progress callback of a write.

use pacsvault_model::{ids::ProfileName, layout::Layout, receipt::Receipt};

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
    /// `receipt::verify`. It is empty if the write is durable but not committed yet.
    pub signed_receipt: Vec<u8>,
    /// Whether this attempt created a version. It is false if an earlier attempt or another client
    /// had already stored the same content as the current version.
    pub created: bool,
    /// The number of attempts that were made.
    pub attempts: u32,
    /// Whether this is the S3 null version, written to a bucket in which versioning is not enabled.
    pub is_null_version: bool,
}

/// Returns the profile with which to write content again that was stored with the profile `stored`,
/// or `None` for the profile of a new write.
///
/// A writer chooses durability, and the cluster chooses placement later. A pack profile therefore
/// stands for the profile whose packs it stores, and object storage is never written directly.
pub fn profile_for_rewrite(layout: &Layout, stored: &str) -> Option<ProfileName> {
    let mut names = [&layout.default_profile]
        .into_iter()
        .chain(layout.profiles.keys());
    let source =
        names.find(|name| name.as_str() != stored && layout.pack_profile(name).as_str() == stored);
    let name: ProfileName = match source {
        Some(source) if layout.default_profile.as_str() != stored => source.clone(),
        _ => stored.parse().ok()?,
    };
    layout.profiles.get(&name)?.can_store(false).then_some(name)
}
