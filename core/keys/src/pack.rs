//! Encryption of packs and of the metadata of their members.
//!
//! The data key of a pack encrypts its excerpts and the details of its members, which contain the
//! keys of their extents. Key rotation therefore rewraps one key per pack. [`Keyring::extent_key`] and
//! [`Keyring::decrypt_details`] accept the records of both members and other versions.

use bytes::Bytes;
use pacsvault_model::{
    catalog::{CommitRecord, command::Attribute},
    ids::{Collection, Digest, ObjectKey, Tenant, WriteId},
    pack::{self, PackExtent},
};

use crate::{
    Error,
    content::{ContentKey, ExtentKey},
    content_id,
    keyring::{Keyring, WriteAttributes, WriteEncryptor, decrypt_own_details},
    member::MemberContext,
};

/// An instance that is written directly into a pack.
pub struct NewMember<'a> {
    pub key: &'a ObjectKey,
    pub size_bytes: u64,
    /// The BLAKE3 digest of the content.
    pub digest: Digest,
    /// The attributes of all levels.
    pub attributes: &'a [Attribute],
    pub extent: PackExtent,
    pub extent_key: &'a ExtentKey,
}

/// The encrypted metadata of a new member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberMetadata {
    pub content_id: Digest,
    pub details: Bytes,
    /// The attributes that the instances of the study share.
    pub study: Bytes,
    /// The attributes that the instances of the series share.
    pub series: Bytes,
}

/// Prepares the encryption of a new pack. `data_key` must be 256 cryptographically random bits.
///
/// # Errors
///
/// Returns [`Error::MissingTenant`] if the keyring lacks the tenant.
pub fn begin_pack(
    keyring: &Keyring,
    tenant: &Tenant,
    collection: &Collection,
    write_id: WriteId,
    data_key: [u8; 32],
) -> Result<WriteEncryptor, Error> {
    let key = pack::pack_key(tenant, collection, write_id);
    let attributes = WriteAttributes::new(keyring, &key, &[])?;
    WriteEncryptor::new(keyring, key, write_id, attributes, data_key)
}

/// Returns the details that the version `source` has when it is stored at `extent` in the pack with
/// the data key `pack_key`. Its content ID and shared attributes do not change.
///
/// The result is deterministic, so a verifier can compute it again.
///
/// # Errors
///
/// Returns the errors of [`Keyring::decrypt_details`].
pub fn member_details(
    keyring: &Keyring,
    pack_key: &ContentKey,
    source: &CommitRecord,
    extent: PackExtent,
) -> Result<Bytes, Error> {
    let (details, extent_key) = decrypt_own_details(keyring, source)?;
    let context = MemberContext {
        pack_key,
        key: &source.key,
        digest: details.digest,
        size_bytes: source.size_bytes,
        extent,
    };
    Ok(context.encrypt(&details, Some(&extent_key)))
}

/// Encrypts the metadata of a new instance in the pack with the data key `pack_key`.
///
/// # Errors
///
/// Returns the errors of [`Keyring::begin_write`].
pub fn new_member(
    keyring: &Keyring,
    pack_key: &ContentKey,
    member: &NewMember<'_>,
) -> Result<MemberMetadata, Error> {
    let attributes = WriteAttributes::new(keyring, member.key, member.attributes)?;
    let tenant_naming_key = keyring.naming_keys.key_of(&member.key.tenant)?;
    let context = MemberContext {
        pack_key,
        key: member.key,
        digest: member.digest,
        size_bytes: member.size_bytes,
        extent: member.extent,
    };
    Ok(MemberMetadata {
        content_id: content_id::from_digest(&tenant_naming_key, member.key, member.digest),
        details: context.encrypt(&attributes.details, Some(member.extent_key)),
        study: attributes.encrypted_study,
        series: attributes.encrypted_series,
    })
}
