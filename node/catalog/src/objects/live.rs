//! Read-modify-write access to the record of a live version.

use pacsvault_model::{
    catalog::{CommittedVersion, Error, View},
    ids::{StripeIndex, VersionNumber, WriteId},
    wire::{decode_framed, encode_framed, v1},
};

use crate::{
    keys,
    objects::{read_object_row, resolve},
    overlay::Overlay,
};

/// A live version record and the location at which it is stored.
pub(crate) struct LiveRecord {
    /// The object name.
    pub(crate) name: Vec<u8>,
    /// The record in its stored form. Invariant: it has a commit record and is not marked as
    /// deleted.
    pub(crate) message: v1::StoredVersion,
    /// Set only if the record is stored in the object's row. It is the highest version number ever
    /// assigned, which that row also contains.
    highest_version: Option<u32>,
}

impl LiveRecord {
    /// Loads the record of a write. Returns `None` if the write is unknown, purged or replaced by
    /// another encoding.
    pub(crate) fn load(view: &dyn View, write_id: WriteId) -> Result<Option<Self>, Error> {
        let Some(bytes) = view.get(&keys::write(write_id))? else {
            return Ok(None);
        };
        let index_record: v1::WriteRecord = decode_framed("write record", &bytes)?;
        let name = index_record.object.to_vec();
        let missing = || {
            Error::Inconsistent(format!(
                "write {write_id} is indexed, but its record is missing"
            ))
        };
        // An object has no row if its current version is in a chunk. Its older versions can still
        // be loose.
        let object = read_object_row(view, &name)?.unwrap_or_default();
        let current_record = object
            .current
            .filter(|current| current.version == index_record.version);
        let highest_version = current_record.is_some().then_some(object.highest_version);
        let message: v1::StoredVersion = match current_record {
            Some(message) => message,
            None => {
                let row = keys::version(&name, VersionNumber(index_record.version));
                let Some(bytes) = view.get(&row)? else {
                    // Only packing removes the row of a version, and it releases the write.
                    view.get(&keys::replaced(write_id))?.ok_or_else(missing)?;
                    return Ok(None);
                };
                decode_framed("version record", &bytes)?
            }
        };
        let is_same_write = message
            .commit
            .as_ref()
            .is_some_and(|commit| commit.write_id == write_id.0[..]);
        Ok(
            (is_same_write && message.deleted.is_none()).then_some(Self {
                name,
                message,
                highest_version,
            }),
        )
    }

    /// Returns whether this is the current version of its object.
    pub(crate) fn is_current(&self) -> bool {
        self.highest_version.is_some()
    }

    /// Writes the record back to the row from which it was loaded.
    pub(crate) fn store(self, overlay: &mut Overlay<'_>) {
        match self.highest_version {
            Some(highest_version) => {
                let row = v1::ObjectRecord {
                    highest_version,
                    current: Some(self.message),
                };
                overlay.put(keys::object(&self.name), encode_framed(&row));
            }
            None => {
                overlay.put(
                    keys::version(&self.name, VersionNumber(self.message.version)),
                    encode_framed(&self.message),
                );
            }
        }
    }

    /// Returns the version with its placements and shared attributes resolved.
    pub(crate) fn to_committed(&self, view: &dyn View) -> Result<CommittedVersion, Error> {
        resolve(view, self.message.clone())
    }

    pub(crate) fn stripe_mut(&mut self, stripe: StripeIndex) -> Option<&mut v1::Stripe> {
        let index = usize::try_from(stripe.0).ok()?;
        self.message.commit.as_mut()?.stripes.get_mut(index)
    }
}
