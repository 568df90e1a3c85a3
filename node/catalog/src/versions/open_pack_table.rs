//! The packs that are currently open. [`pacsvault_model::catalog::open_pack`] describes the protocol
//! and its invariants.

use std::sync::Arc;

use pacsvault_model::{
    catalog::{
        Error, Rejection, View,
        open_pack::{OpenPack, OpenPackId, OpenPacks},
    },
    ids::{ObjectKey, ObjectScope},
    wire::{decode_framed, encode_framed, v1},
};

use crate::{context::CommandContext, keys, overlay::Overlay, tables::load_rows};

/// The open packs are kept in memory because every write consults them, and a scan of their rows
/// would have to skip every row that was ever deleted.
#[derive(Default)]
pub(crate) struct OpenPackTable(OpenPacks);

impl OpenPackTable {
    pub(crate) fn load(view: &dyn View) -> Result<Self, Error> {
        let mut packs = OpenPacks::default();
        load_rows(view, keys::all_open_packs(), |bytes| {
            let record: v1::OpenPackRecord = decode_framed("open pack", bytes)?;
            let pack = OpenPack::try_from(record)?;
            Arc::make_mut(&mut packs).insert(pack.opening.study(), Arc::new(pack));
            Ok(())
        })?;
        Ok(Self(packs))
    }

    pub(crate) fn all(&self) -> &OpenPacks {
        &self.0
    }

    pub(crate) fn get(&self, id: OpenPackId) -> Option<Arc<OpenPack>> {
        self.0.values().find(|pack| pack.opening.id == id).cloned()
    }

    /// Adds or updates the pack of a study.
    pub(crate) fn put(&mut self, overlay: &mut Overlay<'_>, pack: OpenPack) {
        let record = v1::OpenPackRecord::from(&pack);
        overlay.put(keys::open_pack(pack.opening.id), encode_framed(&record));
        Arc::make_mut(&mut self.0).insert(pack.opening.study(), Arc::new(pack));
    }

    pub(crate) fn remove(&mut self, overlay: &mut Overlay<'_>, pack: &OpenPack) {
        overlay.delete(keys::open_pack(pack.opening.id));
        Arc::make_mut(&mut self.0).remove(&pack.opening.study());
    }

    pub(crate) fn seal(&mut self, overlay: &mut Overlay<'_>, id: OpenPackId) {
        if let Some(pack) = self.get(id) {
            let sealed = OpenPack {
                is_sealed: true,
                ..OpenPack::clone(&pack)
            };
            self.put(overlay, sealed);
        }
    }

    /// Rejects the command if `is_affected` selects any pack. The state machine then seals those packs.
    pub(crate) fn check_none(
        &self,
        is_affected: impl Fn(&OpenPack) -> bool,
    ) -> Result<(), Rejection> {
        let affected = self.0.values().filter(|pack| is_affected(pack));
        let ids = Vec::from_iter(affected.map(|pack| pack.opening.id));
        if ids.is_empty() {
            Ok(())
        } else {
            Err(Rejection::CommitPending(ids))
        }
    }

    /// Like [`Self::check_none`], for the packs within `scope`.
    pub(crate) fn check_none_in(&self, scope: &ObjectScope) -> Result<(), Rejection> {
        self.check_none(|pack| pack.is_in(scope))
    }

    /// Rejects a new instance if its study has a pack of which the caller does not claim to be the
    /// writer. Only that writer knows which instances it has acknowledged.
    pub(crate) fn check_new_instance(
        &self,
        context: CommandContext<'_>,
        key: &ObjectKey,
    ) -> Result<(), Rejection> {
        match self.0.get(&ObjectScope::containing(key)) {
            Some(pack)
                if key.is_instance()
                    && !(context.open_pack == Some(pack.opening.id)
                        && is_writer(context, pack)) =>
            {
                Err(Rejection::CommitPending(vec![pack.opening.id]))
            }
            _ => Ok(()),
        }
    }
}

pub(crate) fn is_writer(context: CommandContext<'_>, pack: &OpenPack) -> bool {
    context.origin.principal == pack.origin.principal
}
