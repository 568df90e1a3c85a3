//! Key rotation: finds data keys and shared attributes (see `objects::shared`) that are encrypted
//! with an old tenant key, and stores them rewrapped, which means encrypted with a newer one.
//!
//! # Invariants
//!
//! Only the ciphertext of a data key or of shared attributes changes, and only if it still equals
//! the ciphertext that the proposer read. The catalog cannot verify that the new ciphertext
//! decrypts, so the leader does that before it appends the command (`key_rotation` in
//! `pacsvault-governance`).
//!
//! No new version uses a retired key generation. The catalog enforces this without any keys.

use std::collections::BTreeMap;

use pacsvault_model::{
    catalog::{
        CommitRecord, Error, Outcome, Rejection, View,
        command::{Rewrap, SharedName, WrappedItem},
        query::{OutdatedItem, OutdatedPage},
    },
    encryption::{generation, secret_generation},
    ids::{ObjectScope, WriteId},
    wire::{decode_framed, encode_framed, parse, parse_fixed, required, v1},
};

use crate::{
    access,
    context::{CommandError, not_allowed},
    keys, nearline,
    objects::{live::LiveRecord, members::pack_id, shared},
    review,
    tables::{Table, read_message, scope_prefix},
    txn::Txn,
    versions::Versions,
};

/// The number of rows read per scan. It is small because a record with many stripes can take
/// megabytes.
const SCAN_ROWS: usize = 64;
/// A page ends after this many scans.
const SCANS_MAX: usize = 64;
/// A page ends after reading this many bytes.
const PAGE_BYTES: usize = 4 << 20;
/// The most results in one page. The rewrap commands for a full page fit into one log entry.
const RESULTS_MAX: usize = 256;

/// The result of [`find_shared_attributes`].
#[derive(Debug, PartialEq, Eq)]
pub enum SharedScan {
    Found,
    NotFound,
    /// Nothing matches up to and including this study, and more studies follow.
    PausedAfter(ObjectScope),
}

/// Returns the oldest key generation that new objects can use, or 0 if none has been retired.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn oldest_generation(view: &dyn View) -> Result<u32, Error> {
    let record = read_message::<v1::KeyRetirementRecord>(view, &Table::KeyRetirement.key(&[]))?;
    Ok(record.map_or(0, |record| record.oldest_generation))
}

/// Retires the generations before `oldest_generation`. The value can be lowered again, because a
/// wrong one would otherwise stop all writes permanently.
pub(crate) fn set_oldest_generation(
    txn: &mut Txn<'_, '_>,
    oldest_generation: u32,
) -> Result<Outcome, CommandError> {
    let retires_keys = oldest_generation > self::oldest_generation(txn.overlay)?;
    if retires_keys && nearline::count(txn.overlay)? > 0 {
        let reason = "cannot retire keys until the disaster recovery has copied all content";
        return Err(not_allowed(reason).into());
    }
    if retires_keys && review::count(txn.overlay)? > 0 {
        return Err(not_allowed(
            "cannot retire keys that undecided writes may need; see `pacsvault cluster rewind list`",
        )
        .into());
    }
    let record = v1::KeyRetirementRecord { oldest_generation };
    txn.overlay
        .put(Table::KeyRetirement.key(&[]), encode_framed(&record));
    Ok(Outcome::Done)
}

/// Rejects a write that uses a retired generation, which no current keyring can decrypt.
pub(crate) fn check_not_retired(
    view: &dyn View,
    commit: &CommitRecord,
) -> Result<(), CommandError> {
    let oldest = oldest_generation(view)?;
    match commit
        .encryption
        .generations()
        .find(|number| *number < oldest)
    {
        Some(number) => Err(Rejection::KeyRetired(number).into()),
        None => Ok(()),
    }
}

/// Replaces the ciphertext of one data key or one set of shared attributes, as a compare-and-swap.
pub(crate) fn rewrap(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    rewrap: &Rewrap,
) -> Result<Outcome, CommandError> {
    let old_generation = generation(&rewrap.before);
    let new_generation = generation(&rewrap.after);
    if rewrap.after.len() != rewrap.before.len() || new_generation < old_generation {
        return Err(Rejection::Malformed(
            "the rewrapped key has a different length or an older key generation than the original"
                .to_owned(),
        )
        .into());
    }
    match &rewrap.item {
        WrappedItem::Key(write_id) => {
            let not_found = || Rejection::NotFound(format!("write {write_id}"));
            let mut record = LiveRecord::load(txn.overlay, *write_id)?.ok_or_else(not_found)?;
            let before = record.message.clone();
            let encryption = record
                .message
                .commit
                .as_mut()
                .and_then(|commit| commit.encryption.as_mut());
            let encryption = required("encryption", encryption)?;
            if encryption.key != rewrap.before {
                return Err(Rejection::Changed(format!("the data key of write {write_id}")).into());
            }
            encryption.key = rewrap.after.clone();
            versions
                .derived
                .on_record_changed(Some(&before), Some(&record.message))?;
            record.store(txn.overlay);
        }
        WrappedItem::Shared(name) => {
            let row = keys::shared(name);
            let description = || format!("the shared attribute record of study {}", name.study);
            let bytes = txn
                .overlay
                .get(&row)?
                .ok_or_else(|| Rejection::NotFound(description()))?;
            if decode_framed::<v1::SharedRecord>("shared attributes", &bytes)?.encrypted
                != rewrap.before
            {
                return Err(Rejection::Changed(description()).into());
            }
            shared::unmark_outdated(txn.overlay, &row)?;
            txn.overlay.put(
                row,
                encode_framed(&v1::SharedRecord {
                    encrypted: rewrap.after.clone(),
                }),
            );
        }
    }
    Ok(Outcome::Done)
}

/// Returns one page of the data keys and shared attributes, across all tenants, that are encrypted
/// with a key generation older than `newest`.
///
/// Pass an empty `after` to start. A page may be empty even if more pages follow. The data keys of
/// purged versions are omitted, but their shared attributes are included.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn list_outdated(view: &dyn View, newest: u32, after: &[u8]) -> Result<OutdatedPage, Error> {
    let mut page = OutdatedPage::default();
    let (mut from, to) = keys::encrypted_rows();
    if from.as_slice() < after {
        from = keys::after(after.to_vec());
    }
    let mut bytes_read = 0;
    for _ in 0..SCANS_MAX {
        let rows = view.scan(&from, &to, SCAN_ROWS)?;
        let is_end = rows.len() < SCAN_ROWS;
        for (row, value) in rows {
            let item = match keys::parse_shared(&row)? {
                Some(name) => parse_shared_attributes(name, &value)?,
                None => parse_data_key(&row, &value)?,
            };
            page.items
                .extend(item.filter(|item| generation(&item.encrypted) < newest));
            bytes_read += value.len();
            page.next_page_token = row;
            if page.items.len() == RESULTS_MAX || bytes_read >= PAGE_BYTES {
                return Ok(page);
            }
        }
        if is_end {
            page.next_page_token.clear();
            return Ok(page);
        }
        from = keys::after(page.next_page_token.clone());
    }
    Ok(page)
}

/// Looks for shared attributes that satisfy `is_match`, in the studies that follow `after`. Once
/// `rows_max` rows have been examined, the scan pauses at the end of a study.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn find_shared_attributes(
    view: &dyn View,
    after: Option<&ObjectScope>,
    rows_max: usize,
    is_match: impl Fn(&OutdatedItem) -> bool,
) -> Result<SharedScan, Error> {
    let (first, to) = keys::prefix_range(keys::shared_prefix(&[]));
    let mut from = after.map_or(first, |study| {
        keys::prefix_range(keys::shared_prefix(&scope_prefix(study))).1
    });
    let mut examined = 0;
    let mut last_study: Option<ObjectScope> = None;
    loop {
        let rows = view.scan(&from, &to, SCAN_ROWS)?;
        let is_end = rows.len() < SCAN_ROWS;
        for (row, value) in rows {
            let name = keys::parse_shared(&row)?;
            from = keys::after(row);
            let Some(name) = name else { continue };
            let study = ObjectScope::for_study(&name.tenant, name.study.clone());
            if let Some(last) = last_study.filter(|last| examined >= rows_max && *last != study) {
                return Ok(SharedScan::PausedAfter(last));
            }
            if parse_shared_attributes(name, &value)?.is_some_and(|item| is_match(&item)) {
                return Ok(SharedScan::Found);
            }
            examined += 1;
            last_study = Some(study);
        }
        if is_end {
            return Ok(SharedScan::NotFound);
        }
    }
}

/// Returns the key generation that encrypts the secret of each S3 access key, by name.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn access_key_generations(view: &dyn View) -> Result<BTreeMap<String, u32>, Error> {
    let policy = access::policy(view)?;
    let access_keys = policy.message().access_keys.iter();
    Ok(access_keys
        .map(|key| (key.name.clone(), secret_generation(&key.encrypted_secret)))
        .collect())
}

fn parse_shared_attributes(name: SharedName, value: &[u8]) -> Result<Option<OutdatedItem>, Error> {
    let encrypted = decode_framed::<v1::SharedRecord>("shared attributes", value)?.encrypted;
    Ok(Some(OutdatedItem {
        item: WrappedItem::Shared(name),
        content: None,
        encrypted,
    }))
}

fn parse_data_key(row: &[u8], value: &[u8]) -> Result<Option<OutdatedItem>, Error> {
    let record = if keys::is_object(row) {
        decode_framed::<v1::ObjectRecord>("object record", value)?.current
    } else {
        Some(decode_framed::<v1::StoredVersion>("version record", value)?)
            .filter(|record| record.deleted.is_none())
    };
    // A member uses the data key of its pack.
    let record = record.filter(|record| pack_id(record).is_none());
    let Some(commit) = record.and_then(|record| record.commit) else {
        return Ok(None);
    };
    let write_id = WriteId(parse_fixed("write_id", &commit.write_id)?);
    let encryption = required("encryption", commit.encryption)?;
    let original_write_id = if encryption.write_id.is_empty() {
        write_id
    } else {
        WriteId(parse_fixed("encryption.write_id", &encryption.write_id)?)
    };
    let key = parse("key", commit.key)?;
    Ok(Some(OutdatedItem {
        item: WrappedItem::Key(write_id),
        content: Some((key, original_write_id)),
        encrypted: encryption.key,
    }))
}

/// Returns the number of live versions that use each tenant key generation. A pack counts as one.
/// A generation that only the shared attributes of packed instances use has a count of 1.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn key_usage(view: &dyn View) -> Result<BTreeMap<u32, u64>, Error> {
    let (from, to) = keys::all_key_usage();
    // There is one row per key rotation, so the limit is not reached in practice.
    let rows = view.scan(&from, &to, 4_096)?;
    let parse_row = |(key, value): &(Vec<u8>, Vec<u8>)| {
        Ok((
            keys::parse_key_usage(key)?,
            decode_framed::<v1::KeyUseRecord>("key usage record", value)?.versions,
        ))
    };
    let mut usage = rows
        .iter()
        .map(parse_row)
        .collect::<Result<BTreeMap<u32, u64>, Error>>()?;
    for number in shared::outdated_generations(view)? {
        usage.entry(number).or_insert(1);
    }
    Ok(usage)
}
