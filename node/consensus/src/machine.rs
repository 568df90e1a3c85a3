//! Runs the catalog state machine on the state store.
//!
//! # Invariants
//!
//! An entry that cannot be decoded or applied is an error that stops the replica. After an error,
//! the machine may be ahead of its store and is not used again.

use std::sync::Arc;

use pacsvault_catalog::{Machine, Overlay};
use pacsvault_model::{
    catalog::{Error, Outcome, open_pack::OpenPacks},
    config::ClusterConfig,
    ids::{Digest, LogIndex, Term, WallMillis},
    layout::Layout,
    policy::Policy,
    wire::Entry,
};
use pacsvault_ports::kv::{Batch, Kv, KvView};

/// The catalog of one replica.
pub(crate) struct Catalog {
    machine: Machine,
    view: KvView,
}

impl Catalog {
    /// Loads the catalog from `kv`.
    pub(crate) fn load(kv: &Arc<dyn Kv>) -> Result<Self, Error> {
        let view = KvView(kv.clone());
        Ok(Self {
            machine: Machine::load(&view)?,
            view,
        })
    }

    /// Returns the next batch that rebuilds the derived tables from the records, or `None` if they
    /// are up to date. The caller must write each batch before it calls again.
    ///
    /// The tables are stale if a rebuild was interrupted, or if an upgrade has changed their code.
    pub(crate) fn rebuild_derived(&mut self) -> Result<Option<Batch>, Error> {
        if !self.machine.needs_derived_rebuild() {
            return Ok(None);
        }
        let mut overlay = Overlay::new(&self.view);
        self.machine.rebuild_derived(&mut overlay)?;
        Ok(Some(overlay.into_batch()))
    }

    /// Applies encoded entries. Returns one batch with all their changes, and the outcomes of each
    /// entry.
    pub(crate) fn apply(
        &mut self,
        entries: &[(LogIndex, Term, &[u8])],
    ) -> Result<(Batch, Vec<Vec<Outcome>>), Error> {
        let mut overlay = Overlay::new(&self.view);
        let mut outcomes = Vec::with_capacity(entries.len());
        for (index, term, bytes) in entries {
            let entry = Entry::decode(bytes)?;
            outcomes.push(self.machine.apply(&mut overlay, *index, *term, &entry)?);
        }
        Ok((overlay.into_batch(), outcomes))
    }

    pub(crate) fn digest(&self) -> (LogIndex, Digest) {
        (self.machine.applied(), self.machine.digest())
    }

    pub(crate) fn layout(&self) -> Option<Arc<Layout>> {
        self.machine.layout()
    }

    pub(crate) fn policy(&self) -> Arc<Policy> {
        self.machine.policy()
    }

    pub(crate) fn config(&self) -> Arc<ClusterConfig> {
        self.machine.config()
    }

    pub(crate) fn open_packs(&self) -> OpenPacks {
        self.machine.open_packs()
    }

    pub(crate) fn time(&self) -> WallMillis {
        self.machine.time()
    }
}
