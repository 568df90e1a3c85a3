//! Derived tables, which are computed from the version records so that readers do not have to scan
//! those records.
//!
//! To add a table, implement [`DerivedTable`] and list it in [`DerivedTables::default`].
//!
//! # Invariants
//!
//! - The state digest does not cover derived tables. Every entry writes a marker with the log index
//!   and code version of each table. A table whose marker does not match is rebuilt before the next
//!   entry is applied.
//! - If the rows of a table contradict a change, for example because a count would become negative,
//!   the tables are rebuilt immediately and the event is counted. Returning an error instead could
//!   stop every replica. That rebuild happens within one entry and keeps all rows in memory. Only a
//!   rebuild at startup can be written in several batches.
//! - The first step of a rebuild removes the markers and the last step sets them, so a partial
//!   table is never trusted.

pub(crate) mod key_usage;
pub(crate) mod pack_backlog;
pub(crate) mod stripe_totals;
pub(crate) mod studies;
pub(crate) mod table;

use std::collections::VecDeque;

use key_usage::KeyUsageTable;
use pack_backlog::PackBacklogTable;
use pacsvault_model::{
    catalog::{Error, View},
    ids::LogIndex,
    wire::{decode_framed, encode_framed, v1},
};
use stripe_totals::StripeTotalsTable;
use studies::StudiesTable;
use table::{DerivedTable, SeriesTotals};

use crate::{
    keys,
    objects::{chunks, members::pack_id},
    overlay::Overlay,
};

/// The number of rows that one step of a rebuild deletes or counts.
const REBUILD_STEP_ROWS: usize = 1_024;

/// The action that a rebuild applies to the rows of a key range.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RebuildPass {
    Delete,
    CountObjects,
    CountVersions,
    CountChunks,
}

/// All derived tables of the catalog.
pub(crate) struct DerivedTables {
    tables: Vec<Box<dyn DerivedTable>>,
    /// Whether some table is invalid, so that all of them must be rebuilt.
    stale: bool,
    /// The remaining passes of the rebuild in progress.
    passes: VecDeque<(RebuildPass, keys::Range)>,
    rebuild_count: u64,
}

impl Default for DerivedTables {
    fn default() -> Self {
        let tables: Vec<Box<dyn DerivedTable>> = vec![
            Box::new(StripeTotalsTable::default()),
            Box::new(KeyUsageTable::default()),
            Box::new(StudiesTable::default()),
            Box::new(PackBacklogTable::default()),
        ];
        Self {
            tables,
            stale: false,
            passes: VecDeque::new(),
            rebuild_count: 0,
        }
    }
}

impl DerivedTables {
    /// Checks the markers of a stored state whose last applied entry is `applied`.
    pub(crate) fn load(view: &dyn View, applied: LogIndex) -> Result<Self, Error> {
        let mut tables = Self::default();
        for table in &tables.tables {
            let marker = view.get(&keys::derived_marker(table.name()))?;
            let marker = marker
                .map(|bytes| {
                    decode_framed::<v1::DerivedTableMarker>("derived table marker", &bytes)
                })
                .transpose()?;
            let expected = v1::DerivedTableMarker {
                applied: applied.0,
                version: table.version(),
            };
            tables.stale |= marker != Some(expected);
        }
        Ok(tables)
    }

    /// Returns whether the tables must be rebuilt before they are read.
    pub(crate) fn is_stale(&self) -> bool {
        self.stale
    }

    /// Returns how often the tables were rebuilt because they contradicted a change.
    pub(crate) fn rebuild_count(&self) -> u64 {
        self.rebuild_count
    }

    /// Forwards the change to every table. See [`DerivedTable::on_record_changed`].
    pub(crate) fn on_record_changed(
        &mut self,
        before: Option<&v1::StoredVersion>,
        after: Option<&v1::StoredVersion>,
    ) -> Result<(), Error> {
        let before = before.filter(|record| pack_id(record).is_none());
        let after = after.filter(|record| pack_id(record).is_none());
        self.tables
            .iter_mut()
            .try_for_each(|table| table.on_record_changed(before, after))
    }

    /// Forwards the change to every table. See [`DerivedTable::on_members_added`].
    pub(crate) fn on_members_added(
        &mut self,
        example: &v1::StoredVersion,
        added: SeriesTotals,
    ) -> Result<(), Error> {
        self.tables
            .iter_mut()
            .try_for_each(|table| table.on_members_added(example, added))
    }

    /// Forwards the change to every table. See [`DerivedTable::on_current_changed`].
    pub(crate) fn on_current_changed(
        &mut self,
        before: Option<&v1::StoredVersion>,
        after: Option<&v1::StoredVersion>,
    ) -> Result<(), Error> {
        self.tables
            .iter_mut()
            .try_for_each(|table| table.on_current_changed(before, after))
    }

    /// Writes the markers that declare the tables valid as of entry `applied`.
    pub(crate) fn write_markers(&self, overlay: &mut Overlay<'_>, applied: LogIndex) {
        for table in &self.tables {
            let marker = v1::DerivedTableMarker {
                applied: applied.0,
                version: table.version(),
            };
            overlay.put_outside_digest(keys::derived_marker(table.name()), encode_framed(&marker));
        }
    }

    /// Writes all buffered changes to the tables, and rebuilds them if their rows contradict a
    /// change.
    ///
    /// `overlay` already contains the changed records, so a rebuild produces the rows that an
    /// intact table would have had.
    pub(crate) fn flush(
        &mut self,
        overlay: &mut Overlay<'_>,
        index: LogIndex,
    ) -> Result<(), Error> {
        let mut is_consistent = !self.stale;
        for table in &mut self.tables {
            is_consistent = is_consistent && table.flush(overlay, index)?;
        }
        if is_consistent {
            return Ok(());
        }
        self.rebuild_count += u64::from(!self.stale);
        while self.rebuild_step(overlay, index)? {}
        Ok(())
    }

    /// Performs one step of rebuilding all tables from the version records. Returns `true` if more
    /// steps remain.
    pub(crate) fn rebuild_step(
        &mut self,
        overlay: &mut Overlay<'_>,
        index: LogIndex,
    ) -> Result<bool, Error> {
        if self.passes.is_empty() {
            for table in &mut self.tables {
                overlay.delete_outside_digest(keys::derived_marker(table.name()));
                table.reset();
                self.passes
                    .push_back((RebuildPass::Delete, table.key_range()));
            }
            self.passes.extend([
                (RebuildPass::CountObjects, keys::all_objects()),
                (RebuildPass::CountVersions, keys::all_versions()),
                (RebuildPass::CountChunks, keys::all_member_chunks()),
            ]);
        }
        let (pass, (from, to)) = self
            .passes
            .pop_front()
            .expect("the queue of passes was filled above");
        let rows = overlay.scan(&from, &to, REBUILD_STEP_ROWS)?;
        if let Some((last, _)) = rows.get(REBUILD_STEP_ROWS - 1) {
            self.passes
                .push_front((pass, (keys::after(last.clone()), to)));
        }
        for (key, value) in rows {
            match pass {
                RebuildPass::Delete => overlay.delete_outside_digest(key),
                RebuildPass::CountObjects => {
                    if let Some(record) =
                        decode_framed::<v1::ObjectRecord>("object record", &value)?.current
                    {
                        self.on_record_changed(None, Some(&record))?;
                        self.on_current_changed(None, Some(&record))?;
                    }
                }
                RebuildPass::CountChunks => {
                    let study = keys::collection_prefix(&key[1..]);
                    for entry in chunks::decode(&value)? {
                        if overlay.get(&keys::object(&entry.name(study)))?.is_none() {
                            self.on_current_changed(None, Some(&entry.to_record(study)))?;
                        }
                    }
                }
                RebuildPass::CountVersions => {
                    let record: v1::StoredVersion = decode_framed("version record", &value)?;
                    self.on_record_changed(
                        None,
                        Some(&record).filter(|record| record.deleted.is_none()),
                    )?;
                }
            }
        }
        for table in self
            .tables
            .iter_mut()
            .filter(|_| pass != RebuildPass::Delete)
        {
            if !table.flush(overlay, index)? {
                return Err(Error::Inconsistent(format!(
                    "derived table {} does not match its source records",
                    table.name()
                )));
            }
        }
        self.stale = !self.passes.is_empty();
        Ok(self.stale)
    }
}
