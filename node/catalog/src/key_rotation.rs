//! Key rotation: finds data keys and shared attributes that are wrapped with an old tenant key, and stores their
//! rewrapped form.
//!
//! **Invariants.** Only the ciphertext of a data key or of shared attributes changes, and only if it still equals what
//! the proposer read. The catalog cannot verify that the new ciphertext decrypts. It trusts any caller that may write a
//! record.

use std::collections::BTreeMap;

use pacsvault_model::{
    catalog::{
        Error, Outcome, Rejection, View,
        command::{Rewrap, SharedName, Wrapped},
        query::{Outdated, OutdatedPage},
    },
    encryption::generation,
    ids::WriteId,
    wire::{fixed, frame, open, parse, required, v1},
};

use crate::{context::Stop, keys, objects::live::Record, txn::Txn, versions::Versions};

/// Rows read at once: one with many stripes has megabytes.
const SCAN_ROWS: usize = 64;
/// Reads for one page, and bytes after which it ends.
const SCANS_MAX: usize = 64;
const PAGE_BYTES: usize = 4 << 20;
/// Most answers of one page: as many commands fit into one entry.
const FOUND_MAX: usize = 256;

pub(crate) fn rewrap(txn: &mut Txn<'_, '_>, versions: &mut Versions, rewrap: &Rewrap) -> Result<Outcome, Stop> {
    let (old, new) = (generation(&rewrap.before), generation(&rewrap.after));
    if rewrap.after.len() != rewrap.before.len() || new < old {
        return Err(Rejection::Malformed(
            "the rewrapped key has a different length or an older key generation than the original".to_owned(),
        )
        .into());
    }
    match &rewrap.what {
        Wrapped::Key(instance) => {
            let gone = || Rejection::NotFound(format!("write {instance}"));
            let mut record = Record::live(txn.overlay, *instance)?.ok_or_else(gone)?;
            let before = record.message.clone();
            let encryption = record.message.commit.as_mut().and_then(|seal| seal.encryption.as_mut());
            let encryption = required("encryption", encryption)?;
            if encryption.key != rewrap.before {
                return Err(Rejection::Changed(format!("the data key of write {instance}")).into());
            }
            encryption.key = rewrap.after.clone();
            versions.derived.changed(Some(&before), Some(&record.message))?;
            record.store(txn.overlay);
        }
        Wrapped::Shared(name) => {
            let row = keys::shared(name);
            let of = || format!("the shared attribute record of study {}", name.study);
            let bytes = txn.overlay.get(&row)?.ok_or_else(|| Rejection::NotFound(of()))?;
            if open::<v1::SharedRecord>("shared attributes", &bytes)?.encrypted != rewrap.before {
                return Err(Rejection::Changed(of()).into());
            }
            txn.overlay.put(row, frame(&v1::SharedRecord { encrypted: rewrap.after.clone() }));
        }
    }
    Ok(Outcome::Done)
}

/// What is encrypted with a key older than `newest`, in a walk over all tenants that begins with an empty `after`. Of deleted versions only
/// shared attributes are told. A page may be empty before the end. With `newest` 0 nothing is looked for, only `in_use` is told.
/// # Errors
/// The state is unreadable.
pub fn outdated(view: &dyn View, newest: u32, after: &[u8]) -> Result<OutdatedPage, Error> {
    let mut page = OutdatedPage { in_use: key_use(view)?, ..OutdatedPage::default() };
    if newest == 0 {
        return Ok(page);
    }
    let (mut from, to) = keys::encrypted();
    if from.as_slice() < after {
        from = keys::after(after.to_vec());
    }
    let mut bytes_seen = 0;
    for _ in 0..SCANS_MAX {
        let rows = view.scan(&from, &to, SCAN_ROWS)?;
        let is_end = rows.len() < SCAN_ROWS;
        for (row, value) in rows {
            let found = match keys::parse_shared(&row)? {
                Some(name) => shared(name, &value)?,
                None => content(&row, &value)?,
            };
            page.found.extend(found.filter(|found| generation(&found.encrypted) < newest));
            bytes_seen += value.len();
            page.next = row;
            if page.found.len() == FOUND_MAX || bytes_seen >= PAGE_BYTES {
                return Ok(page);
            }
        }
        if is_end {
            page.next.clear();
            return Ok(page);
        }
        from = keys::after(page.next.clone());
    }
    Ok(page)
}

fn shared(name: SharedName, value: &[u8]) -> Result<Option<Outdated>, Error> {
    let encrypted = open::<v1::SharedRecord>("shared attributes", value)?.encrypted;
    Ok(Some(Outdated { what: Wrapped::Shared(name), content: None, encrypted }))
}

fn content(row: &[u8], value: &[u8]) -> Result<Option<Outdated>, Error> {
    let record = if keys::is_object(row) {
        open::<v1::ObjectRecord>("object record", value)?.live
    } else {
        Some(open::<v1::StoredVersion>("version record", value)?).filter(|record| record.deleted.is_none())
    };
    let Some(seal) = record.and_then(|record| record.commit) else { return Ok(None) };
    let instance = WriteId(fixed("write_id", &seal.write_id)?);
    let encryption = required("encryption", seal.encryption)?;
    let attempt = if encryption.write_id.is_empty() {
        instance
    } else {
        WriteId(fixed("encryption.write_id", &encryption.write_id)?)
    };
    let key = parse("key", seal.key)?;
    Ok(Some(Outdated { what: Wrapped::Key(instance), content: Some((key, attempt)), encrypted: encryption.key }))
}

/// Stored versions by the generation of their tenant's key.
/// # Errors
/// The state is unreadable.
pub fn key_use(view: &dyn View) -> Result<BTreeMap<u32, u64>, Error> {
    let (from, to) = keys::all_key_use();
    // One row for each rotation: never many.
    let rows = view.scan(&from, &to, 4_096)?;
    let one = |(key, value): &(Vec<u8>, Vec<u8>)| {
        Ok((keys::parse_key_use(key)?, open::<v1::KeyUseRecord>("key usage record", value)?.versions))
    };
    rows.iter().map(one).collect()
}
