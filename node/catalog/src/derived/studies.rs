//! Indexes for search: the instances of a series that share attributes, the last entry that changed
//! each study, and loose instances by UID.
//!
//! # Invariants
//!
//! - A series group consists of the instances of a series that have the same study and series
//!   attributes. Its row counts exactly their current versions, and an empty group has no row.
//! - Every study that was ever changed has one row, which names the last entry that changed it or a
//!   later entry. A reader that has seen all rows up to an entry has therefore seen every study as
//!   of that entry or a later one.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::{
    catalog::{Error, View},
    documents::CORRECTION,
    ids::{LogIndex, WriteId},
    wire::{decode_framed, encode_framed, parse_fixed, required, v1},
};

use crate::{
    derived::table::{DerivedTable, SeriesTotals},
    keys,
    overlay::Overlay,
};

/// The buffered changes to the study indexes.
#[derive(Default)]
pub(crate) struct StudiesTable {
    /// The totals added to and removed from each group, by row key.
    groups: BTreeMap<Vec<u8>, (SeriesTotals, SeriesTotals)>,
    /// The changed studies, encoded by `keys::tenant_study`.
    studies: BTreeSet<Vec<u8>>,
    /// The changed keys of the UID index, each with whether its row should exist.
    uids: BTreeMap<Vec<u8>, bool>,
}

impl StudiesTable {
    fn count(&mut self, record: &v1::StoredVersion, is_added: bool) -> Result<(), Error> {
        let totals = SeriesTotals {
            instances: 1,
            size_bytes: required("commit", record.commit.as_ref())?.size_bytes,
        };
        self.count_group(record, totals, is_added)
    }

    /// Adds `totals` to the group of `record`, or removes them from it.
    fn count_group(
        &mut self,
        record: &v1::StoredVersion,
        totals: SeriesTotals,
        is_added: bool,
    ) -> Result<(), Error> {
        let commit = required("commit", record.commit.as_ref())?;
        let key = required("key", commit.key.as_ref())?;
        let name = match &key.name {
            Some(v1::object_key::Name::Instance(name)) => name,
            // Search uses corrected attributes, so a correction counts as a change of the study.
            Some(v1::object_key::Name::Document(name)) if commit.media_type == CORRECTION => {
                self.studies
                    .insert(keys::tenant_study(&key.tenant, &name.study));
                return Ok(());
            }
            _ => return Ok(()),
        };
        let encryption = required("encryption", commit.encryption.as_ref())?;
        let group = keys::series_group(&key.tenant, name, [&encryption.study, &encryption.series]);
        let (additions, removals) = self.groups.entry(group).or_default();
        let counter = if is_added { additions } else { removals };
        counter.instances += totals.instances;
        counter.size_bytes += totals.size_bytes;
        self.studies
            .insert(keys::tenant_study(&key.tenant, &name.study));
        // Members are indexed by `objects::packed_uids`.
        if encryption.pack_state() == v1::PackState::Member {
            return Ok(());
        }
        let write_id = parse_fixed("write_id", &commit.write_id).map(WriteId)?;
        self.uids.insert(
            keys::instance_uid(&key.tenant, &name.instance, write_id),
            is_added,
        );
        Ok(())
    }
}

impl DerivedTable for StudiesTable {
    fn name(&self) -> &'static str {
        "studies"
    }

    fn version(&self) -> u32 {
        1
    }

    fn key_range(&self) -> keys::Range {
        keys::study_indexes()
    }

    fn on_current_changed(
        &mut self,
        before: Option<&v1::StoredVersion>,
        after: Option<&v1::StoredVersion>,
    ) -> Result<(), Error> {
        before.map_or(Ok(()), |record| self.count(record, false))?;
        after.map_or(Ok(()), |record| self.count(record, true))
    }

    fn on_members_added(
        &mut self,
        example: &v1::StoredVersion,
        added: SeriesTotals,
    ) -> Result<(), Error> {
        self.count_group(example, added, true)
    }

    fn flush(&mut self, overlay: &mut Overlay<'_>, index: LogIndex) -> Result<bool, Error> {
        for (row, (added, removed)) in std::mem::take(&mut self.groups) {
            if added == removed {
                continue;
            }
            let before = match overlay.get(&row)? {
                Some(bytes) => parse_series_totals(&bytes)?,
                None => SeriesTotals::default(),
            };
            let updated = |field: fn(&SeriesTotals) -> u64| {
                field(&before)
                    .checked_add(field(&added))?
                    .checked_sub(field(&removed))
            };
            let after = updated(|totals| totals.instances).zip(updated(|totals| totals.size_bytes));
            let Some((instances, size_bytes)) = after else {
                return Ok(false);
            };
            if instances == 0 {
                overlay.delete_outside_digest(row);
            } else {
                overlay.put_outside_digest(
                    row,
                    encode_framed(&v1::SeriesGroupRecord {
                        instances,
                        size_bytes,
                    }),
                );
            }
        }
        for study in std::mem::take(&mut self.studies) {
            record_change(overlay, &study, index)?;
        }
        for (row, is_present) in std::mem::take(&mut self.uids) {
            if is_present {
                overlay.put_outside_digest(row, Vec::new());
            } else {
                overlay.delete_outside_digest(row);
            }
        }
        Ok(true)
    }

    fn reset(&mut self) {
        // A rebuild keeps the study change rows. Keep the buffered studies too, because readers of
        // the change feed must learn about deletions, which the remaining records do not show.
        *self = Self {
            studies: std::mem::take(&mut self.studies),
            ..Self::default()
        };
    }
}

/// Records that the entry `index` has changed `study`, which is encoded by `keys::tenant_study`.
pub(crate) fn record_change(
    overlay: &mut Overlay<'_>,
    study: &[u8],
    index: LogIndex,
) -> Result<(), Error> {
    let row = keys::study_change(study);
    if let Some(bytes) = overlay.get(&row)? {
        let previous: v1::StudyChangeRecord = decode_framed("study change record", &bytes)?;
        overlay.delete_outside_digest(keys::changed_study(LogIndex(previous.index), study));
    }
    overlay.put_outside_digest(
        row,
        encode_framed(&v1::StudyChangeRecord { index: index.0 }),
    );
    overlay.put_outside_digest(keys::changed_study(index, study), Vec::new());
    Ok(())
}

pub(crate) fn parse_series_totals(bytes: &[u8]) -> Result<SeriesTotals, Error> {
    let v1::SeriesGroupRecord {
        instances,
        size_bytes,
    } = decode_framed("series group record", bytes)?;
    Ok(SeriesTotals {
        instances,
        size_bytes,
    })
}
