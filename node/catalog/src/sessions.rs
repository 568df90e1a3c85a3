//! The browser sessions and ID tokens that a sign-out has revoked. A revocation lasts until the end of
//! the next UTC day, which outlasts every session.

use pacsvault_model::{
    catalog::{Error, View},
    ids::{Digest, WallMillis},
};

use crate::{
    overlay::Overlay,
    tables::{Table, day_of, delete_days_before},
};

/// Returns whether the session or token with this digest is revoked at the catalog time `now`.
pub fn has_ended(view: &dyn View, digest: Digest, now: WallMillis) -> Result<bool, Error> {
    let today = day_of(now);
    Ok(view.get(&row(today, digest))?.is_some()
        || view.get(&row(today.saturating_sub(1), digest))?.is_some())
}

pub(crate) fn end(overlay: &mut Overlay<'_>, digest: Digest, now: WallMillis) {
    overlay.put(row(day_of(now), digest), Vec::new());
}

pub(crate) fn remove_expired(overlay: &mut Overlay<'_>, now: WallMillis) -> Result<(), Error> {
    delete_days_before(overlay, Table::EndedSession, day_of(now).saturating_sub(1))
}

fn row(day: u64, digest: Digest) -> Vec<u8> {
    Table::EndedSession.key(&[&day.to_be_bytes(), &digest.0])
}
