//! The number of live versions that need each generation of a tenant key. An old generation can be retired when no
//! version needs it.
//!
//! **Invariants.** A row is the count over all live records. An unused generation has no row.

use std::collections::BTreeMap;

use pacsvault_model::{
    catalog::{Error, View},
    encryption::generation,
    ids::LogIndex,
    wire::{frame, open, required, v1},
};

use crate::{derived::table::Derived, keys, overlay::Overlay};

/// Changes that are not yet in rows.
#[derive(Default)]
pub(crate) struct KeyUseTable(BTreeMap<u32, (u64, u64)>);

fn generation_of(record: &v1::StoredVersion) -> Result<u32, Error> {
    let seal = required("commit", record.commit.as_ref())?;
    Ok(generation(&required("encryption", seal.encryption.as_ref())?.key))
}

impl Derived for KeyUseTable {
    fn name(&self) -> &'static str {
        "key-use"
    }

    fn version(&self) -> u32 {
        1
    }

    fn rows(&self) -> keys::Range {
        keys::all_key_use()
    }

    fn changed(&mut self, before: Option<&v1::StoredVersion>, after: Option<&v1::StoredVersion>) -> Result<(), Error> {
        if let Some(record) = before {
            self.0.entry(generation_of(record)?).or_default().1 += 1;
        }
        if let Some(record) = after {
            self.0.entry(generation_of(record)?).or_default().0 += 1;
        }
        Ok(())
    }

    fn settle(&mut self, overlay: &mut Overlay<'_>, _at: LogIndex) -> Result<bool, Error> {
        for (generation, (added, taken)) in std::mem::take(&mut self.0) {
            let row = keys::key_use(generation);
            let before = match overlay.get(&row)? {
                Some(bytes) => open::<v1::KeyUseRecord>("key usage record", &bytes)?.versions,
                None => 0,
            };
            match before.checked_add(added).and_then(|sum| sum.checked_sub(taken)) {
                None => return Ok(false),
                Some(0) => overlay.delete_outside_digest(row),
                Some(versions) => overlay.put_outside_digest(row, frame(&v1::KeyUseRecord { versions })),
            }
        }
        Ok(true)
    }

    fn reset(&mut self) {
        self.0.clear();
    }
}
