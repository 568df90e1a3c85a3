//! Attributes that the instances of a study share. The catalog stores them once instead of with each instance.
//!
//! **Invariants.** A record in a message contains the complete attributes. A stored record contains a name of
//! [`NAME_BYTES`] bytes instead, which refers to an existing row. The attributes are encrypted, and equal plaintext
//! under the same key produces equal ciphertext, which is how the catalog detects that they are shared.

use std::collections::BTreeMap;

use bytes::Bytes;
use pacsvault_model::{
    catalog::{CommittedVersion, Error, View, command::SharedName},
    encryption::GENERATION_BYTES,
    ids::ObjectKey,
    wire::{frame, open, raw, v1},
};

use crate::{keys, overlay::Overlay};

/// Bytes that stand for shared attributes: the first ones behind the generation, which are a digest. Within one study 2^32 different
/// texts would be needed for two of a name.
const NAME_BYTES: usize = 8;

fn name(key: &ObjectKey, id: &[u8]) -> Option<SharedName> {
    let id = id.first_chunk::<NAME_BYTES>()?;
    Some(SharedName { tenant: key.tenant.clone(), study: key.study()?.clone(), id: *id })
}

/// Takes shared attributes out of a record that is about to be stored, and sees to it that they are stored.
pub(crate) fn set_apart(
    overlay: &mut Overlay<'_>,
    key: &ObjectKey,
    record: &mut v1::StoredVersion,
) -> Result<(), Error> {
    let Some(encryption) = record.commit.as_mut().and_then(|seal| seal.encryption.as_mut()) else { return Ok(()) };
    for shared in [&mut encryption.study, &mut encryption.series] {
        let Some(name) = shared.get(GENERATION_BYTES..).and_then(|rest| name(key, rest)) else { continue };
        let row = keys::shared(&name);
        if overlay.get(&row)?.is_none() {
            overlay.put(row, frame(&v1::SharedRecord { encrypted: shared.clone() }));
        }
        *shared = raw(&name.id);
    }
    Ok(())
}

/// Shared attributes, read once each.
pub(crate) struct Shared<'v> {
    view: &'v dyn View,
    known: BTreeMap<SharedName, Bytes>,
}

impl<'v> Shared<'v> {
    pub(crate) fn new(view: &'v dyn View) -> Self {
        Self { view, known: BTreeMap::new() }
    }

    /// Puts them back into a record that was read.
    pub(crate) fn complete(&mut self, mut sealed: CommittedVersion) -> Result<CommittedVersion, Error> {
        let seal = &mut sealed.commit;
        for shared in [&mut seal.encryption.study, &mut seal.encryption.series] {
            if let Some(name) = name(&seal.key, shared) {
                *shared = self.get(name)?;
            }
        }
        Ok(sealed)
    }

    fn get(&mut self, name: SharedName) -> Result<Bytes, Error> {
        if let Some(known) = self.known.get(&name) {
            return Ok(known.clone());
        }
        let gone = || Error::Inconsistent(format!("the shared attributes of study {} are missing", name.study));
        let row = self.view.get(&keys::shared(&name))?.ok_or_else(gone)?;
        let encrypted = open::<v1::SharedRecord>("shared attributes", &row)?.encrypted;
        self.known.insert(name, encrypted.clone());
        Ok(encrypted)
    }
}
