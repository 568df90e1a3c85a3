//! Derived tables, which are computed from the version records so that readers do not have to scan those records.
//!
//! **Invariants.**
//! - The state digest does not cover derived tables. Every entry writes a marker with the log index and code version of
//!   each table. A table whose marker does not match is rebuilt before the next entry is applied.
//! - If the rows of a table contradict a change, the tables are rebuilt immediately and the event is counted, because
//!   failing would stop every replica. That rebuild happens within one entry and holds all rows in memory. Only a
//!   rebuild at startup can be written in several batches.
//! - The first step of a rebuild removes the markers and the last step sets them, so a partial table is never trusted.
//!
//! To add a table, implement [`Derived`] and list it in [`Tables::default`].

pub(crate) mod key_use;
pub(crate) mod studies;
pub(crate) mod sums;
pub(crate) mod table;

use std::collections::VecDeque;

use key_use::KeyUseTable;
use pacsvault_model::{
    catalog::{Error, View},
    ids::LogIndex,
    wire::{frame, open, v1},
};
use studies::StudiesTable;
use sums::SumsTable;
use table::Derived;

use crate::{keys, overlay::Overlay};

/// Rows that are deleted or counted in one piece, when tables are made again.
const ROWS: usize = 1_024;

/// What making the tables again does with the rows of a range.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    Delete,
    CountObjects,
    CountVersions,
}

/// All derived tables of the catalog.
pub(crate) struct Tables {
    all: Vec<Box<dyn Derived>>,
    /// One of them is not to be trusted: they must be made again.
    stale: bool,
    /// What is left of that, once it has begun.
    passes: VecDeque<(Pass, keys::Range)>,
    remade: u64,
}

impl Default for Tables {
    fn default() -> Self {
        let all: Vec<Box<dyn Derived>> =
            vec![Box::new(SumsTable::default()), Box::new(KeyUseTable::default()), Box::new(StudiesTable::default())];
        Self { all, stale: false, passes: VecDeque::new(), remade: 0 }
    }
}

impl Tables {
    /// Those of a stored state after entry `applied`.
    pub(crate) fn load(view: &dyn View, applied: LogIndex) -> Result<Self, Error> {
        let mut tables = Self::default();
        for table in &tables.all {
            let mark = view.get(&keys::derived_mark(table.name()))?;
            let mark = mark.map(|bytes| open::<v1::DerivedMark>("derived table marker", &bytes)).transpose()?;
            let right = v1::DerivedMark { applied: applied.0, version: table.version() };
            tables.stale |= mark != Some(right);
        }
        Ok(tables)
    }

    /// Returns whether the tables must be rebuilt before they are read.
    pub(crate) fn is_stale(&self) -> bool {
        self.stale
    }

    /// Returns how often the tables were rebuilt because they contradicted a change.
    pub(crate) fn rebuilds(&self) -> u64 {
        self.remade
    }

    /// See [`Derived::changed`].
    pub(crate) fn changed(
        &mut self,
        before: Option<&v1::StoredVersion>,
        after: Option<&v1::StoredVersion>,
    ) -> Result<(), Error> {
        self.all.iter_mut().try_for_each(|table| table.changed(before, after))
    }

    /// See [`Derived::newest`].
    pub(crate) fn newest(
        &mut self,
        before: Option<&v1::StoredVersion>,
        after: Option<&v1::StoredVersion>,
    ) -> Result<(), Error> {
        self.all.iter_mut().try_for_each(|table| table.newest(before, after))
    }

    /// Says that the tables are those of the state after entry `applied`.
    pub(crate) fn mark(&self, overlay: &mut Overlay<'_>, applied: LogIndex) {
        for table in &self.all {
            let mark = v1::DerivedMark { applied: applied.0, version: table.version() };
            overlay.put_outside_digest(keys::derived_mark(table.name()), frame(&mark));
        }
    }

    /// Puts changes into rows, those of earlier commands of this entry included. The records in `overlay` are those of the changes, so
    /// a table that must be made again ends as it would have without the fault.
    pub(crate) fn settle(&mut self, overlay: &mut Overlay<'_>, at: LogIndex) -> Result<(), Error> {
        let mut right = !self.stale;
        for table in &mut self.all {
            right = right && table.settle(overlay, at)?;
        }
        if right {
            return Ok(());
        }
        self.remade += u64::from(!self.stale);
        while self.rebuild(overlay, at)? {}
        Ok(())
    }

    /// Does one piece of making all tables again from the records. True while more is left.
    pub(crate) fn rebuild(&mut self, overlay: &mut Overlay<'_>, at: LogIndex) -> Result<bool, Error> {
        if self.passes.is_empty() {
            for table in &mut self.all {
                overlay.delete_outside_digest(keys::derived_mark(table.name()));
                table.reset();
                self.passes.push_back((Pass::Delete, table.rows()));
            }
            self.passes
                .extend([(Pass::CountObjects, keys::all_objects()), (Pass::CountVersions, keys::all_versions())]);
        }
        let (pass, (from, to)) = self.passes.pop_front().expect("filled above");
        let rows = overlay.scan(&from, &to, ROWS)?;
        if let Some((last, _)) = rows.get(ROWS - 1) {
            self.passes.push_front((pass, (keys::after(last.clone()), to)));
        }
        for (key, value) in rows {
            match pass {
                Pass::Delete => overlay.delete_outside_digest(key),
                Pass::CountObjects => {
                    if let Some(record) = open::<v1::ObjectRecord>("object record", &value)?.live {
                        self.changed(None, Some(&record))?;
                        self.newest(None, Some(&record))?;
                    }
                }
                Pass::CountVersions => {
                    let record: v1::StoredVersion = open("version record", &value)?;
                    self.changed(None, Some(&record).filter(|record| record.deleted.is_none()))?;
                }
            }
        }
        for table in self.all.iter_mut().filter(|_| pass != Pass::Delete) {
            if !table.settle(overlay, at)? {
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
