//! Read-modify-write access to the record of a live version.

use pacsvault_model::{
    catalog::{CommittedVersion, Error, View},
    ids::{StripeIndex, VersionNumber, WriteId},
    wire::{frame, open, v1},
};

use crate::{
    keys,
    objects::{read_object, resolve},
    overlay::Overlay,
};

/// A live record and its place.
pub(crate) struct Record {
    /// Of its object.
    pub(crate) name: Vec<u8>,
    /// As stored. Invariant: it has a seal, and is not deleted.
    pub(crate) message: v1::StoredVersion,
    /// When it lies in the object's row: the newest version ever given, which that row holds too.
    newest: Option<u32>,
}

impl Record {
    /// The record of `instance`; `None` when it is unknown, deleted, or was replaced by another encoding.
    pub(crate) fn live(view: &dyn View, instance: WriteId) -> Result<Option<Self>, Error> {
        let Some(bytes) = view.get(&keys::instance(instance))? else { return Ok(None) };
        let found: v1::AttemptRecord = open("write record", &bytes)?;
        let name = found.object.to_vec();
        let gone = || Error::Inconsistent(format!("write {instance} is indexed, but its record is missing"));
        let object = read_object(view, &name)?.ok_or_else(gone)?;
        let in_object = object.live.filter(|live| live.version == found.version);
        let newest = in_object.is_some().then_some(object.newest);
        let message: v1::StoredVersion = match in_object {
            Some(message) => message,
            None => {
                let bytes = view.get(&keys::version(&name, VersionNumber(found.version)))?.ok_or_else(gone)?;
                open("version record", &bytes)?
            }
        };
        let own = message.commit.as_ref().is_some_and(|seal| seal.write_id == instance.0[..]);
        Ok((own && message.deleted.is_none()).then_some(Self { name, message, newest }))
    }

    /// Whether it is the newest live one of its object.
    pub(crate) fn is_newest(&self) -> bool {
        self.newest.is_some()
    }

    /// Puts it back.
    pub(crate) fn store(self, overlay: &mut Overlay<'_>) {
        match self.newest {
            Some(newest) => {
                let row = v1::ObjectRecord { newest, live: Some(self.message) };
                overlay.put(keys::object(&self.name), frame(&row));
            }
            None => {
                overlay.put(keys::version(&self.name, VersionNumber(self.message.version)), frame(&self.message));
            }
        }
    }

    /// With its volumes.
    pub(crate) fn read(&self, view: &dyn View) -> Result<CommittedVersion, Error> {
        resolve(view, self.message.clone())
    }

    /// The stripe as stored, to be changed.
    pub(crate) fn stripe(&mut self, stripe: StripeIndex) -> Option<&mut v1::Stripe> {
        let at = usize::try_from(stripe.0).ok()?;
        self.message.commit.as_mut()?.stripes.get_mut(at)
    }
}
