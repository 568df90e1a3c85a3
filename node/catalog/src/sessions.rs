//! Sign-in links with their sessions, and the browser sessions and ID tokens that a sign-out has revoked. A
//! row lasts until the end of the next UTC day, which outlasts every session.
//!
//! # Invariants
//!
//! A link starts at most one session. Both end when their operator is enrolled with another key.

use pacsvault_model::{
    catalog::{Error, Rejection, View},
    ids::{Digest, WallMillis},
    sign_in::{LINK_MINUTES, SESSION_MINUTES},
    wire::{decode_framed, encode_framed, parse_text, v1},
};
use prost::bytes::Bytes;

use crate::{
    audit::AuditEvent,
    context::CommandError,
    hosts,
    overlay::Overlay,
    tables::{Table, day_of, delete_days_before},
    txn::Txn,
};

/// Returns whether the session or token with this digest is revoked at the catalog time `now`.
pub fn has_ended(view: &dyn View, digest: Digest, now: WallMillis) -> Result<bool, Error> {
    Ok(read(view, Table::EndedSession, digest, now)?.is_some())
}

/// Returns the operator whose session has a token with this digest, unless it has expired.
pub fn subject_of(
    view: &dyn View,
    digest: Digest,
    now: WallMillis,
) -> Result<Option<String>, Error> {
    let session = valid_record(view, digest, now)?.filter(|record| record.is_session);
    Ok(session.map(|record| record.subject))
}

pub(crate) fn end(overlay: &mut Overlay<'_>, digest: Digest, now: WallMillis) {
    overlay.put(row(Table::EndedSession, day_of(now), digest), Vec::new());
}

pub(crate) fn create_link(txn: &mut Txn<'_, '_>, digest: Digest) -> Result<(), Error> {
    let now = txn.context.time;
    // A repeated command must not revive a link that has been used.
    if read(txn.overlay, Table::SignIn, digest, now)?.is_some() {
        return Ok(());
    }
    let subject = txn.context.origin.principal.to_string();
    let link = v1::SignInRecord {
        key: enrolled_key(txn.overlay, &subject)?,
        subject,
        until_millis: now.0.saturating_add(LINK_MINUTES * 60_000),
        is_session: false,
    };
    put(txn, digest, &link);
    txn.record(AuditEvent::new("create-sign-in", None, ""));
    Ok(())
}

pub(crate) fn redeem_link(
    txn: &mut Txn<'_, '_>,
    secret: &[u8],
    session: Digest,
) -> Result<(), CommandError> {
    let now = txn.context.time;
    if read(txn.overlay, Table::SignIn, session, now)?.is_some() {
        return Ok(());
    }
    let digest = Digest::of(secret);
    let Some(link) = valid_record(txn.overlay, digest, now)?.filter(|record| !record.is_session)
    else {
        let reason = "the sign-in link has expired or has already been used";
        return Err(Rejection::NotAllowed(reason.to_owned()).into());
    };
    put(txn, digest, &v1::SignInRecord::default());
    txn.record(AuditEvent::new("sign-in", None, &link.subject));
    let record = v1::SignInRecord {
        until_millis: now.0.saturating_add(SESSION_MINUTES * 60_000),
        is_session: true,
        ..link
    };
    put(txn, session, &record);
    Ok(())
}

pub(crate) fn remove_expired(overlay: &mut Overlay<'_>, now: WallMillis) -> Result<(), Error> {
    let yesterday = day_of(now).saturating_sub(1);
    delete_days_before(overlay, Table::EndedSession, yesterday)?;
    delete_days_before(overlay, Table::SignIn, yesterday)
}

fn valid_record(
    view: &dyn View,
    digest: Digest,
    now: WallMillis,
) -> Result<Option<v1::SignInRecord>, Error> {
    let Some(value) = read(view, Table::SignIn, digest, now)? else {
        return Ok(None);
    };
    let record: v1::SignInRecord = decode_framed("sign-in record", &value)?;
    let is_valid =
        now.0 < record.until_millis && record.key == enrolled_key(view, &record.subject)?;
    Ok(is_valid.then_some(record))
}

fn enrolled_key(view: &dyn View, subject: &str) -> Result<Bytes, Error> {
    let host = hosts::get(view, &parse_text("subject", subject)?)?;
    Ok(host.unwrap_or_default().key)
}

fn put(txn: &mut Txn<'_, '_>, digest: Digest, record: &v1::SignInRecord) {
    let key = row(Table::SignIn, day_of(txn.context.time), digest);
    txn.overlay.put(key, encode_framed(record));
}

/// Returns the row of today, or else that of yesterday.
fn read(
    view: &dyn View,
    table: Table,
    digest: Digest,
    now: WallMillis,
) -> Result<Option<Vec<u8>>, Error> {
    let today = day_of(now);
    match view.get(&row(table, today, digest))? {
        None => Ok(view.get(&row(table, today.saturating_sub(1), digest))?),
        found => Ok(found),
    }
}

fn row(table: Table, day: u64, digest: Digest) -> Vec<u8> {
    table.key(&[&day.to_be_bytes(), &digest.0])
}
