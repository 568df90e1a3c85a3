//! The number of live versions that need each generation of a tenant key. An old generation can be
//! retired when no version needs it.
//!
//! # Invariants
//!
//! The row of a generation counts exactly the live records whose data key is encrypted with that
//! generation. An unused generation has no row.

use std::collections::BTreeMap;

use pacsvault_model::{
    catalog::{Error, View},
    encryption::generation,
    ids::LogIndex,
    wire::{decode_framed, encode_framed, required, v1},
};

use crate::{derived::table::DerivedTable, keys, overlay::Overlay};

/// The number of versions that were added and removed for one key generation.
#[derive(Default)]
struct UsageChange {
    added: u64,
    removed: u64,
}

/// The buffered changes to the key usage counts.
#[derive(Default)]
pub(crate) struct KeyUsageTable {
    changes: BTreeMap<u32, UsageChange>,
}

fn generation_of(record: &v1::StoredVersion) -> Result<u32, Error> {
    let commit = required("commit", record.commit.as_ref())?;
    Ok(generation(
        &required("encryption", commit.encryption.as_ref())?.key,
    ))
}

impl DerivedTable for KeyUsageTable {
    fn name(&self) -> &'static str {
        "key-use"
    }

    fn version(&self) -> u32 {
        1
    }

    fn key_range(&self) -> keys::Range {
        keys::all_key_usage()
    }

    fn on_record_changed(
        &mut self,
        before: Option<&v1::StoredVersion>,
        after: Option<&v1::StoredVersion>,
    ) -> Result<(), Error> {
        if let Some(record) = before {
            self.changes
                .entry(generation_of(record)?)
                .or_default()
                .removed += 1;
        }
        if let Some(record) = after {
            self.changes
                .entry(generation_of(record)?)
                .or_default()
                .added += 1;
        }
        Ok(())
    }

    fn flush(&mut self, overlay: &mut Overlay<'_>, _index: LogIndex) -> Result<bool, Error> {
        for (generation, UsageChange { added, removed }) in std::mem::take(&mut self.changes) {
            let row = keys::key_usage(generation);
            let before = match overlay.get(&row)? {
                Some(bytes) => {
                    decode_framed::<v1::KeyUseRecord>("key usage record", &bytes)?.versions
                }
                None => 0,
            };
            match before
                .checked_add(added)
                .and_then(|sum| sum.checked_sub(removed))
            {
                None => return Ok(false),
                Some(0) => overlay.delete_outside_digest(row),
                Some(versions) => {
                    overlay.put_outside_digest(row, encode_framed(&v1::KeyUseRecord { versions }))
                }
            }
        }
        Ok(true)
    }

    fn reset(&mut self) {
        self.changes.clear();
    }
}
