//! Indexes for search: the instances of a series that share attributes, the last entry that changed each study, and
//! instances by UID.
//!
//! **Invariants.** A group counts exactly the current versions with its attributes, and an empty group has no row.
//! Every study that was ever changed has one row, which names the last entry that changed it or a later entry. A reader
//! that has seen all rows up to an entry has therefore seen every study as of that entry or a later one.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::{
    catalog::{Error, View},
    documents::CORRECTION,
    ids::{LogIndex, WriteId},
    wire::{fixed, frame, open, required, v1},
};

use crate::{derived::table::Derived, keys, overlay::Overlay};

/// How many instances, and their bytes.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Count {
    pub instances: u64,
    pub size_bytes: u64,
}

/// Changes that are not yet in rows.
#[derive(Default)]
pub(crate) struct StudiesTable {
    /// What is added to each group, and what taken from it, by the key of its row.
    groups: BTreeMap<Vec<u8>, (Count, Count)>,
    /// Tenant and study, as in keys.
    studies: BTreeSet<Vec<u8>>,
    /// Rows of UIDs, and whether they are to be there.
    uids: BTreeMap<Vec<u8>, bool>,
}

impl StudiesTable {
    fn count(&mut self, record: &v1::StoredVersion, added: bool) -> Result<(), Error> {
        let seal = required("commit", record.commit.as_ref())?;
        let key = required("key", seal.key.as_ref())?;
        let name = match &key.name {
            Some(v1::object_key::Name::Instance(name)) => name,
            // What is corrected of a study is what it is found by.
            Some(v1::object_key::Name::Document(name)) if seal.media_type == CORRECTION => {
                self.studies.insert(keys::tenant_study(&key.tenant, &name.study));
                return Ok(());
            }
            _ => return Ok(()),
        };
        let encryption = required("encryption", seal.encryption.as_ref())?;
        let group = keys::series_group(&key.tenant, name, [&encryption.study, &encryption.series]);
        let (more, less) = self.groups.entry(group).or_default();
        let side = if added { more } else { less };
        side.instances += 1;
        side.size_bytes += seal.size_bytes;
        self.studies.insert(keys::tenant_study(&key.tenant, &name.study));
        let instance = fixed("write_id", &seal.write_id).map(WriteId)?;
        self.uids.insert(keys::instance_uid(&key.tenant, &name.instance, instance), added);
        Ok(())
    }
}

impl Derived for StudiesTable {
    fn name(&self) -> &'static str {
        "studies"
    }

    fn version(&self) -> u32 {
        1
    }

    fn rows(&self) -> keys::Range {
        keys::all_of_studies()
    }

    fn newest(&mut self, before: Option<&v1::StoredVersion>, after: Option<&v1::StoredVersion>) -> Result<(), Error> {
        before.map_or(Ok(()), |record| self.count(record, false))?;
        after.map_or(Ok(()), |record| self.count(record, true))
    }

    fn settle(&mut self, overlay: &mut Overlay<'_>, at: LogIndex) -> Result<bool, Error> {
        for (row, (added, taken)) in std::mem::take(&mut self.groups) {
            if added == taken {
                continue;
            }
            let before = match overlay.get(&row)? {
                Some(bytes) => count_of(&bytes)?,
                None => Count::default(),
            };
            let moved = |of: fn(&Count) -> u64| of(&before).checked_add(of(&added))?.checked_sub(of(&taken));
            let after = moved(|count| count.instances).zip(moved(|count| count.size_bytes));
            let Some((instances, size_bytes)) = after else { return Ok(false) };
            if instances == 0 {
                overlay.delete_outside_digest(row);
            } else {
                overlay.put_outside_digest(row, frame(&v1::SeriesGroupRecord { instances, size_bytes }));
            }
        }
        for study in std::mem::take(&mut self.studies) {
            let row = keys::study_change(&study);
            if let Some(bytes) = overlay.get(&row)? {
                let last = LogIndex(open::<v1::StudyChangeRecord>("study change record", &bytes)?.index);
                overlay.delete_outside_digest(keys::changed_study(last, &study));
            }
            overlay.put_outside_digest(row, frame(&v1::StudyChangeRecord { index: at.0 }));
            overlay.put_outside_digest(keys::changed_study(at, &study), Vec::new());
        }
        for (row, there) in std::mem::take(&mut self.uids) {
            if there {
                overlay.put_outside_digest(row, Vec::new());
            } else {
                overlay.delete_outside_digest(row);
            }
        }
        Ok(true)
    }

    fn reset(&mut self) {
        // Rows of changes stay, and with them what was deleted: whoever follows must hear of it.
        *self = Self { studies: std::mem::take(&mut self.studies), ..Self::default() };
    }
}

pub(crate) fn count_of(bytes: &[u8]) -> Result<Count, Error> {
    let v1::SeriesGroupRecord { instances, size_bytes } = open("series group record", bytes)?;
    Ok(Count { instances, size_bytes })
}
