//! The interface that each derived table implements.

use pacsvault_model::{catalog::Error, ids::LogIndex, wire::v1};

use crate::{keys, overlay::Overlay};

/// The number of instances in a series group and their total size.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct SeriesTotals {
    pub instances: u64,
    pub size_bytes: u64,
}

/// A table that can be computed from the live version records. It buffers changes until it is
/// flushed.
pub(crate) trait DerivedTable: Send {
    /// Returns the name under which the table's marker is stored.
    fn name(&self) -> &'static str;
    /// Returns the version of the code that computes the rows. A table that was written by another
    /// version is rebuilt.
    fn version(&self) -> u32;
    /// Returns the key range that a rebuild clears.
    fn key_range(&self) -> keys::Range;
    /// Called when the live record `after` replaces `before`, both in their stored form. `None`
    /// stands for no record. It is not always called when only the persisted bits (which mark the
    /// shards that are durable) change, so a table must not depend on them. It is called for
    /// packs, but not for their members.
    fn on_record_changed(
        &mut self,
        _before: Option<&v1::StoredVersion>,
        _after: Option<&v1::StoredVersion>,
    ) -> Result<(), Error> {
        Ok(())
    }
    /// Called when the current version of an object changes from `before` to `after`. `None` stands
    /// for no current version.
    fn on_current_changed(
        &mut self,
        _before: Option<&v1::StoredVersion>,
        _after: Option<&v1::StoredVersion>,
    ) -> Result<(), Error> {
        Ok(())
    }
    /// Called instead of `on_current_changed` when members of a pack become the first versions of
    /// their objects. They all have the series and the shared attributes of `example`.
    fn on_members_added(
        &mut self,
        _example: &v1::StoredVersion,
        _added: SeriesTotals,
    ) -> Result<(), Error> {
        Ok(())
    }
    /// Writes the buffered changes as part of entry `index`. Returns `false` if the stored rows
    /// contradict them.
    fn flush(&mut self, overlay: &mut Overlay<'_>, index: LogIndex) -> Result<bool, Error>;
    /// Discards the state that depends on the stored rows, which a rebuild is about to delete.
    fn reset(&mut self);
}
