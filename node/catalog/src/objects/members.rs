//! The stored form of the members of packs.
//!
//! The stored record of a live member has only its own fields and the ID of its pack. The write ID,
//! stripes, durability and data key are added when it is read. Repair, re-encoding and key rotation
//! therefore change one record per pack.

use pacsvault_model::{
    catalog::{Error, View},
    ids::{ObjectKey, VersionNumber, WriteId},
    pack::pack_key,
    wire::{parse, required, v1},
};

use crate::{keys, tables::read_message};

/// The version number in the record of every pack.
pub(crate) const PACK_VERSION: VersionNumber = VersionNumber(1);

/// Returns the ID of the pack that holds the content of `record`, or `None` if it is not a member.
pub(crate) fn pack_id(record: &v1::StoredVersion) -> Option<WriteId> {
    let encryption = record.commit.as_ref()?.encryption.as_ref()?;
    WriteId::from_slice(&encryption.write_id)
        .filter(|_| encryption.pack_state() == v1::PackState::Member)
}

/// Returns the key of the pack of a member.
pub(crate) fn key_of_pack(member: &v1::StoredVersion) -> Result<ObjectKey, Error> {
    let commit = required("commit", member.commit.as_ref())?;
    let key: ObjectKey = parse("key", commit.key.clone())?;
    Ok(pack_key(
        &key.tenant,
        &key.collection(),
        required("pack ID", pack_id(member))?,
    ))
}

/// Returns the record of the pack with this object name, even if the pack was released recently. A
/// reader needs that record if the pack was rewritten after it had read a member.
pub(crate) fn read_pack(view: &dyn View, name: &[u8]) -> Result<Option<v1::StoredVersion>, Error> {
    match read_message::<v1::ObjectRecord>(view, &keys::object(name))? {
        Some(object) => Ok(object.current),
        None => read_message(view, &keys::version(name, PACK_VERSION)),
    }
}

/// Like [`read_pack`], for a pack to which a live member refers.
pub(crate) fn require_pack(view: &dyn View, key: &ObjectKey) -> Result<v1::StoredVersion, Error> {
    read_pack(view, &keys::object_name(key))?
        .ok_or_else(|| Error::Inconsistent(format!("the record of pack {key} is missing")))
}

/// Completes the record of a member with the fields of its pack.
pub(crate) fn join(
    member: v1::StoredVersion,
    pack: v1::StoredVersion,
) -> Result<v1::StoredVersion, Error> {
    let member_commit = required("commit", member.commit)?;
    let pack_commit = required("commit", pack.commit)?;
    let encryption = v1::Encryption {
        key: required("encryption", pack_commit.encryption)?.key,
        ..required("encryption", member_commit.encryption)?
    };
    Ok(v1::StoredVersion {
        commit: Some(v1::Commit {
            key: member_commit.key,
            size_bytes: member_commit.size_bytes,
            content_id: member_commit.content_id,
            media_type: member_commit.media_type,
            encryption: Some(encryption),
            ..pack_commit
        }),
        durability: pack.durability,
        degraded: pack.degraded,
        durability_target: pack.durability_target,
        term: pack.term,
        index: pack.index,
        moved: pack.moved,
        ..member
    })
}
