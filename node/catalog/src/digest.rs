//! Recent state digests, which replicas compare in order to detect divergence.

use std::cmp::Ordering;

use pacsvault_model::{
    catalog::{Error, Outcome, View},
    ids::{Digest, LogIndex},
    wire::{copy_bytes, decode_framed, encode_framed, parse_fixed, v1},
};

use crate::{context::CommandError, keys, overlay::Overlay, tables::Table};

/// The number of recent log entries whose digests are kept. Replicas compare digests every few
/// seconds, and the log normally takes minutes to grow by 4,096 entries, because each entry batches
/// up to 512 commands. Each digest takes about 60 bytes of state.
const DIGEST_SLOTS: u64 = 4_096;

/// Stores the digest of the state after entry `index` in slot `index % DIGEST_SLOTS`, replacing the
/// older digest in that slot.
pub(crate) fn store(overlay: &mut Overlay<'_>, index: LogIndex, digest: Digest) {
    let record = v1::DigestAt {
        index: index.0,
        digest: copy_bytes(&digest.0),
    };
    overlay.put_outside_digest(keys::digest(index.0 % DIGEST_SLOTS), encode_framed(&record));
}

/// Compares the leader's digest of the state after entry `index` with the local one. A mismatch
/// stops this replica. The comparison is skipped if the local digest is no longer stored.
pub(crate) fn compare_digest(
    view: &dyn View,
    index: LogIndex,
    leader_digest: Digest,
) -> Result<Outcome, CommandError> {
    let Some(bytes) = view.get(&keys::digest(index.0 % DIGEST_SLOTS))? else {
        return Ok(Outcome::Done);
    };
    let record: v1::DigestAt = decode_framed("digest record", &bytes)?;
    let local_digest = Digest(parse_fixed("digest", &record.digest)?);
    if record.index == index.0 && local_digest != leader_digest {
        return Err(CommandError::Fatal(Error::Diverged {
            index,
            local_digest,
            leader_digest,
        }));
    }
    Ok(Outcome::Done)
}

/// The number of rows that [`content_digest`] reads at a time.
const SCAN_ROWS: usize = 256;

/// Hashes all rows of a catalog, except those that can differ between correct replicas: the derived
/// tables, and the compressed audit records, which the hashes of the audit log cover.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn content_digest(view: &dyn View) -> Result<Digest, Error> {
    let compressed = Table::AuditSegment.key(&[]);
    let mut hasher = blake3::Hasher::new();
    let mut from = vec![*keys::FIRST_BYTES.start()];
    loop {
        let rows = view.scan(&from, &[keys::FIRST_BYTES.end() + 1], SCAN_ROWS)?;
        let Some((last, _)) = rows.last() else {
            return Ok(Digest(*hasher.finalize().as_bytes()));
        };
        from = keys::after(last.clone());
        for (key, value) in rows {
            if !keys::is_derived(&key) && !key.starts_with(&compressed) {
                for part in [key, value] {
                    hasher
                        .update(&(part.len() as u64).to_be_bytes())
                        .update(&part);
                }
            }
        }
    }
}

/// The most consecutive indexes that a digest search examines. Raft's own entries (elections and
/// membership changes) have no digest, and only a few occur in a row.
const RAFT_ENTRIES_SKIPPED_MAX: usize = 64;

/// Returns the index of the last catalog entry at or before `up_to`, and the state digest after it.
/// Raft's own entries do not change the digest. Returns `None` if the digest is no longer stored.
///
/// The view must have applied `up_to`.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn digest_at(view: &dyn View, up_to: LogIndex) -> Result<Option<(LogIndex, Digest)>, Error> {
    for index in (1..=up_to.0).rev().take(RAFT_ENTRIES_SKIPPED_MAX) {
        let Some(bytes) = view.get(&keys::digest(index % DIGEST_SLOTS))? else {
            continue;
        };
        let record: v1::DigestAt = decode_framed("digest record", &bytes)?;
        match record.index.cmp(&index) {
            Ordering::Equal => {
                return Ok(Some((
                    LogIndex(index),
                    Digest(parse_fixed("digest", &record.digest)?),
                )));
            }
            // The slot was last written for an earlier index, so this index was not a catalog
            // entry.
            Ordering::Less => {}
            Ordering::Greater => return Ok(None),
        }
    }
    Ok(None)
}
