//! Attributes that the instances of a study share. The catalog stores them once instead of with
//! each instance.
//!
//! The attributes are encrypted. Equal plaintext under the same key produces equal ciphertext,
//! which is how the catalog detects that they are shared.
//!
//! # Invariants
//!
//! A record in a command or a query result contains the complete attributes. A stored record
//! instead contains an ID of [`ID_BYTES`] bytes, which refers to an existing row.

use std::collections::BTreeMap;

use bytes::Bytes;
use pacsvault_model::{
    catalog::{CommittedVersion, Error, View, command::SharedName},
    encryption::{GENERATION_BYTES, generation},
    ids::{ObjectKey, Tenant, Uid},
    wire::{copy_bytes, decode_framed, encode_framed, v1},
};

use crate::{
    keys,
    overlay::Overlay,
    tables::{Table, read_message},
};

/// The length of the ID of shared attributes. In the encrypted attributes, the key generation is
/// followed by a digest, whose first bytes form the ID. A collision becomes likely only at about
/// 2^32 distinct attribute sets within one study.
const ID_BYTES: usize = 8;

fn shared_name(key: &ObjectKey, id: &[u8]) -> Option<SharedName> {
    let id = id.first_chunk::<ID_BYTES>()?;
    Some(SharedName {
        tenant: key.tenant.clone(),
        study: key.study()?.clone(),
        id: *id,
    })
}

/// Replaces the shared attributes in `record` with their IDs, and stores the attributes if they are
/// new.
pub(crate) fn intern_attributes(
    overlay: &mut Overlay<'_>,
    key: &ObjectKey,
    record: &mut v1::StoredVersion,
) -> Result<(), Error> {
    let Some(encryption) = record
        .commit
        .as_mut()
        .and_then(|commit| commit.encryption.as_mut())
    else {
        return Ok(());
    };
    for shared in [&mut encryption.study, &mut encryption.series] {
        *shared = intern(overlay, key, shared)?;
    }
    Ok(())
}

/// Returns the ID of one set of shared attributes, and stores the attributes if they are new. The
/// ID of an empty set is empty.
pub(crate) fn intern(
    overlay: &mut Overlay<'_>,
    key: &ObjectKey,
    encrypted: &Bytes,
) -> Result<Bytes, Error> {
    let digest = encrypted.get(GENERATION_BYTES..);
    let Some(name) = digest.and_then(|digest| shared_name(key, digest)) else {
        return Ok(Bytes::new());
    };
    let row = keys::shared(&name);
    if overlay.get(&row)?.is_none() {
        let encrypted = encrypted.clone();
        overlay.put(row, encode_framed(&v1::SharedRecord { encrypted }));
    }
    Ok(copy_bytes(&name.id))
}

fn outdated_marker(generation: u32, row: &[u8]) -> Vec<u8> {
    Table::OutdatedShared.key(&[&generation.to_be_bytes(), row])
}

fn stored_generation(view: &dyn View, row: &[u8]) -> Result<Option<u32>, Error> {
    let record: Option<v1::SharedRecord> = read_message(view, row)?;
    Ok(record.map(|record| generation(&record.encrypted)))
}

/// Marks the attributes with this ID if their key generation is older than that of a pack that now
/// uses them. Packing replaces the data keys, so no data key may show that it is still in use.
pub(crate) fn mark_if_outdated(
    overlay: &mut Overlay<'_>,
    key: &ObjectKey,
    id: &[u8],
    pack_generation: u32,
) -> Result<(), Error> {
    let Some(name) = shared_name(key, id) else {
        return Ok(());
    };
    let row = keys::shared(&name);
    if let Some(stored) = stored_generation(overlay, &row)?
        && stored < pack_generation
    {
        overlay.put(outdated_marker(stored, &row), Vec::new());
    }
    Ok(())
}

/// Removes the marker of the attributes in `row`, before they are rewrapped or erased.
pub(crate) fn unmark_outdated(overlay: &mut Overlay<'_>, row: &[u8]) -> Result<(), Error> {
    let Some(stored) = stored_generation(overlay, row)? else {
        return Ok(());
    };
    let marker = outdated_marker(stored, row);
    if overlay.get(&marker)?.is_some() {
        overlay.delete(marker);
    }
    Ok(())
}

/// Returns the key generations of the marked attributes. It costs one seek per generation.
pub(crate) fn outdated_generations(view: &dyn View) -> Result<Vec<u32>, Error> {
    let (mut from, end) = keys::prefix_range(Table::OutdatedShared.key(&[]));
    let table_bytes = from.len();
    let mut generations = Vec::new();
    while let Some((marker, _)) = view.scan(&from, &end, 1)?.pop() {
        let number = generation(&marker[table_bytes..]);
        generations.push(number);
        from = keys::prefix_range(outdated_marker(number, &[])).1;
    }
    Ok(generations)
}

/// Resolves the IDs of shared attributes, and reads each row only once.
pub(crate) struct SharedAttributeReader<'v> {
    view: &'v dyn View,
    cache: BTreeMap<SharedName, Bytes>,
}

impl<'v> SharedAttributeReader<'v> {
    pub(crate) fn new(view: &'v dyn View) -> Self {
        Self {
            view,
            cache: BTreeMap::new(),
        }
    }

    /// Replaces the IDs in a record with the attributes that they refer to.
    pub(crate) fn expand(
        &mut self,
        mut committed: CommittedVersion,
    ) -> Result<CommittedVersion, Error> {
        let commit = &mut committed.commit;
        for shared in [&mut commit.encryption.study, &mut commit.encryption.series] {
            if let Some(name) = shared_name(&commit.key, shared) {
                *shared = self.get(name)?;
            }
        }
        Ok(committed)
    }

    /// Returns the attributes of `study` with this ID. They are empty if the ID is empty or zero.
    pub(crate) fn by_id(
        &mut self,
        tenant: &Tenant,
        study: &Uid,
        id: &[u8],
    ) -> Result<Bytes, Error> {
        match id.first_chunk().filter(|id| **id != [0; ID_BYTES]) {
            None => Ok(Bytes::new()),
            Some(id) => self.get(SharedName {
                tenant: tenant.clone(),
                study: study.clone(),
                id: *id,
            }),
        }
    }

    fn get(&mut self, name: SharedName) -> Result<Bytes, Error> {
        if let Some(cached) = self.cache.get(&name) {
            return Ok(cached.clone());
        }
        let missing = || {
            Error::Inconsistent(format!(
                "the shared attributes of study {} are missing",
                name.study
            ))
        };
        let row = self.view.get(&keys::shared(&name))?.ok_or_else(missing)?;
        let encrypted = decode_framed::<v1::SharedRecord>("shared attributes", &row)?.encrypted;
        self.cache.insert(name, encrypted.clone());
        Ok(encrypted)
    }
}
