//! Recent state digests, which replicas compare in order to detect divergence.

use std::cmp::Ordering;

use pacsvault_model::{
    catalog::{Error, Outcome, View},
    ids::{Digest, LogIndex},
    wire::{fixed, frame, open, raw, v1},
};

use crate::{context::Stop, keys, overlay::Overlay};

/// Entries whose digests are remembered: checkpoints compare every few seconds, and 4 096 entries of up to 512
/// commands cover minutes; 4 096 × 60 bytes of state.
const DIGESTS_REMEMBERED: u64 = 4_096;

/// Stores the digest of the state after entry `index`, replacing the oldest stored digest.
pub(crate) fn remember(overlay: &mut Overlay<'_>, index: LogIndex, digest: Digest) {
    let record = v1::DigestAt { index: index.0, digest: raw(&digest.0) };
    overlay.put_outside_digest(keys::digest(index.0 % DIGESTS_REMEMBERED), frame(&record));
}

pub(crate) fn compare_digest(view: &dyn View, index: LogIndex, theirs: Digest) -> Result<Outcome, Stop> {
    let Some(bytes) = view.get(&keys::digest(index.0 % DIGESTS_REMEMBERED))? else { return Ok(Outcome::Done) };
    let remembered: v1::DigestAt = open("digest record", &bytes)?;
    let ours = Digest(fixed("digest", &remembered.digest)?);
    if remembered.index == index.0 && ours != theirs {
        return Err(Stop::Fail(Error::Diverged { index, ours, theirs }));
    }
    Ok(Outcome::Done)
}

/// Entries of consensus in a row that a search for a digest passes: elections and membership changes without any command
/// between them are a few.
const FOREIGN_ENTRIES_MAX: usize = 64;

/// The rolling digest that the state had after entry `upto`, and the last entry up to there that was the catalog's: those
/// of consensus do not change it. `None` when it is not remembered any more. The view must have applied `upto`.
/// # Errors
/// The state is unreadable.
pub fn remembered_digest(view: &dyn View, upto: LogIndex) -> Result<Option<(LogIndex, Digest)>, Error> {
    for index in (1..=upto.0).rev().take(FOREIGN_ENTRIES_MAX) {
        let Some(bytes) = view.get(&keys::digest(index % DIGESTS_REMEMBERED))? else { continue };
        let record: v1::DigestAt = open("digest record", &bytes)?;
        match record.index.cmp(&index) {
            Ordering::Equal => return Ok(Some((LogIndex(index), Digest(fixed("digest", &record.digest)?)))),
            // Nothing of the catalog had this index in the present round of the slots.
            Ordering::Less => {}
            Ordering::Greater => return Ok(None),
        }
    }
    Ok(None)
}
