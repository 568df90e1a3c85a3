//! The encrypted terms of the searches in the audit log.
//!
//! Search terms are PHI, so they must be removable, whereas an audit record is permanent. The
//! record therefore contains only the digest of the encrypted terms, which is their key here.
//!
//! The catalog cannot read the terms, so it uses the result of a search to decide whom they may
//! identify. Terms that returned a few studies are erased with any of those studies. All other
//! terms, such as a name that matched nothing, are erased with any study of the tenant.
//!
//! # Invariants
//!
//! - Removing terms changes no audit record.
//! - One search adds at most [`INDEXED_STUDIES_MAX`] index rows, and a tenant has at most
//!   `UNINDEXED_SEARCHES_MAX` searches that are not indexed by study. This bounds the work that
//!   the latter add to an erasure.

use pacsvault_model::{
    audit::Record,
    catalog::{Error, View},
    ids::{Digest, ObjectScope, Tenant, WallMillis},
    wire::{copy_bytes, encode_framed, v1},
};

use crate::{
    overlay::Overlay,
    queue::Queue,
    tables::{Table, read_message, scan_prefix, scope_prefix},
};

/// How long the terms of a search are kept.
pub const RETENTION_MILLIS: u64 = 365 * 24 * 3_600_000;
/// The maximum number of studies by which the terms of one search are indexed.
pub const INDEXED_STUDIES_MAX: usize = 32;
/// The number of searches without an index by study whose terms a tenant keeps. A further search
/// removes the terms of the oldest.
const UNINDEXED_SEARCHES_MAX: u64 = 50_000;
/// The maximum number of expired searches that one tick of the retention clock removes.
const EXPIRED_PER_TICK_MAX: usize = 4_096;

/// Returns the studies among the scopes of a search by which its terms are indexed. The result is
/// empty if there are too many.
pub fn indexed_studies(scopes: &[ObjectScope]) -> Vec<&ObjectScope> {
    let studies = scopes.iter().filter(|scope| scope.study().is_some());
    let studies: Vec<_> = studies.take(INDEXED_STUDIES_MAX + 1).collect();
    if studies.len() > INDEXED_STUDIES_MAX {
        Vec::new()
    } else {
        studies
    }
}

/// Returns the encrypted terms of a record, or `None` if it has none or they were removed.
pub fn find(view: &dyn View, record: &Record) -> Result<Option<Vec<u8>>, Error> {
    let Ok(digest) = record.search_terms_digest.parse::<Digest>() else {
        return Ok(None);
    };
    let row: Option<v1::SearchTermsRecord> = read_message(view, &terms_key(&digest.0))?;
    Ok(row.map(|row| row.encrypted.to_vec()))
}

/// Stores the terms of a search in `tenant` that disclosed `scopes`, and returns their digest.
pub(crate) fn store(
    overlay: &mut Overlay<'_>,
    tenant: &Tenant,
    scopes: &[ObjectScope],
    encrypted: &[u8],
    now: WallMillis,
) -> Result<Digest, Error> {
    let digest = Digest::of(encrypted);
    let mut index_keys: Vec<Vec<u8>> = indexed_studies(scopes)
        .into_iter()
        .map(|study| Table::SearchTermsByStudy.key(&[&scope_prefix(study), &digest.0]))
        .collect();
    if index_keys.is_empty() {
        add_to_tenant(overlay, tenant, digest)?;
    }
    for key in &index_keys {
        overlay.put(key.clone(), Vec::new());
    }
    let expires_at = now.0.saturating_add(RETENTION_MILLIS);
    let expiries = Queue::of(Table::SearchTermsExpiry);
    let expiry_key = expiries.key(expires_at, &digest.0);
    expiries.put(overlay, expiry_key.clone(), Vec::new())?;
    index_keys.push(expiry_key);
    let row = v1::SearchTermsRecord {
        encrypted: copy_bytes(encrypted),
        index_keys: index_keys.iter().map(|key| copy_bytes(key)).collect(),
    };
    overlay.put(terms_key(&digest.0), encode_framed(&row));
    Ok(digest)
}

/// Removes all terms that may identify the patient of `study`.
pub(crate) fn erase_study(overlay: &mut Overlay<'_>, study: &ObjectScope) -> Result<(), Error> {
    let by_study = Table::SearchTermsByStudy.scope_key(study);
    for (key, _) in scan_prefix(overlay, by_study, usize::MAX)? {
        remove_indexed(overlay, key)?;
    }
    let by_tenant = tenant_queue(&study.tenant);
    for (key, digest) in by_tenant.front(overlay, u64::MAX, usize::MAX)? {
        remove(overlay, &digest)?;
        by_tenant.delete(overlay, key)?;
    }
    Ok(())
}

/// Removes terms that are older than [`RETENTION_MILLIS`].
pub(crate) fn remove_expired(overlay: &mut Overlay<'_>, now: WallMillis) -> Result<(), Error> {
    let expiries = Queue::of(Table::SearchTermsExpiry);
    for (key, _) in expiries.front(overlay, now.0.saturating_sub(1), EXPIRED_PER_TICK_MAX)? {
        remove_indexed(overlay, key)?;
    }
    Ok(())
}

fn tenant_queue(tenant: &Tenant) -> Queue {
    Queue::new(Table::SearchTermsByTenant.tenant_key(tenant, &[]))
}

fn terms_key(digest: &[u8]) -> Vec<u8> {
    Table::SearchTerms.key(&[digest])
}

/// Appends `digest` to the tenant's list, and removes the oldest terms if the list is full.
fn add_to_tenant(overlay: &mut Overlay<'_>, tenant: &Tenant, digest: Digest) -> Result<(), Error> {
    let queue = tenant_queue(tenant);
    let key = |sequence: u64| queue.key(sequence, &[]);
    let sequence = queue.end(overlay)?;
    queue.put(overlay, key(sequence), digest.0.to_vec())?;
    if let Some(oldest) = sequence.checked_sub(UNINDEXED_SEARCHES_MAX).map(key)
        && let Some(oldest_digest) = overlay.get(&oldest)?
    {
        remove(overlay, &oldest_digest)?;
        queue.delete(overlay, oldest)?;
    }
    Ok(())
}

/// Removes an index row whose key ends with a digest, and the terms with that digest.
fn remove_indexed(overlay: &mut Overlay<'_>, index_key: Vec<u8>) -> Result<(), Error> {
    if let Some(digest) = index_key.last_chunk::<32>() {
        remove(overlay, digest)?;
    }
    delete_index_row(overlay, index_key)
}

fn delete_index_row(overlay: &mut Overlay<'_>, key: Vec<u8>) -> Result<(), Error> {
    if key.starts_with(&Table::SearchTermsExpiry.key(&[])) {
        return Queue::of(Table::SearchTermsExpiry).delete(overlay, key);
    }
    overlay.delete(key);
    Ok(())
}

fn remove(overlay: &mut Overlay<'_>, digest: &[u8]) -> Result<(), Error> {
    let key = terms_key(digest);
    if let Some(row) = read_message::<v1::SearchTermsRecord>(overlay, &key)? {
        for index_key in row.index_keys {
            delete_index_row(overlay, index_key.to_vec())?;
        }
        overlay.delete(key);
    }
    Ok(())
}
