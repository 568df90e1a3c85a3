//! Commits a write, directly or in two stages, which makes it a visible version.
//!
//! **Invariants.**
//! - Committing is idempotent by write ID, even if the version has since been deleted or re-encoded.
//! - It is also idempotent by content, compared only with the current version of the key. That version is returned only
//!   if, in the current layout, it meets the minimum durability of the requested profile and either its durability
//!   target or the durability of the new write. Otherwise, the write becomes a new version. An acknowledgment never
//!   claims more than currently holds.
//! - A write has a single outcome. A deduplicated write gets the same response for as long as it could be committed,
//!   even if the key has other content by then. A delayed proposal must not become a version after its response was
//!   sent.
//!
//! [`crate::durability`] and [`crate::validation`] state the conditions for accepting a write.

use pacsvault_model::{
    catalog::{
        CommitRecord, CommittedVersion, Error, Outcome, Rejection, View,
        command::Moved,
        staged::{Settle, Stage, Verdict},
    },
    documents::{DELETE_MARKER, is_disposable},
    health::held,
    ids::{StripeIndex, WriteId},
    limits::WRITE_WINDOW_MILLIS,
    origin::Principal,
    wire::v1,
};

use crate::{
    backup::recovery,
    buckets,
    context::{At, Stop},
    durability::{Durability, lower},
    keys,
    objects::{by_instance, read_object, resolve},
    overlay::Overlay,
    txn::Txn,
    validation::{check_structure, living, next_version, sealed_before},
    versions::Versions,
};

/// Expired answers forgotten with each that is remembered: more than one, so that they do not add up.
const ANSWERS_FORGOTTEN: usize = 2;

pub(crate) fn commit(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    durability: &mut Durability,
    seal: &CommitRecord,
) -> Result<Outcome, Stop> {
    let layout = txn.layout;
    let (named, promise) = durability.profiles_of(layout, seal)?;
    check_structure(seal, named, layout).map_err(Rejection::Malformed)?;
    if let Some(earlier) = by_instance(txn.overlay, seal.write_id)? {
        pacsvault_model::sometimes!("recovery: attempt sealed before answered with its record");
        return Ok(sealed_before(layout, seal, living(txn.overlay, earlier)?)?);
    }
    if let Some(earlier) = answered_with(txn.overlay, seal.write_id)? {
        pacsvault_model::sometimes!("recovery: attempt answered with another's record is answered so again");
        return Ok(sealed_before(layout, seal, living(txn.overlay, earlier)?)?);
    }
    versions.staging.own_stage(seal)?;
    let name = keys::object_name(&seal.key);
    let object = read_object(txn.overlay, &name)?.unwrap_or_default();
    let worth = durability.worth(layout, seal, promise);
    if let Some(same) = same_content(txn.overlay, seal, object.live.as_ref())?
        // Nothing keeps a disposable record, so it stands for no other.
        && (!is_disposable(&same.commit.media_type) || is_disposable(&seal.media_type))
        // A delete marker is empty, and no empty object.
        && (same.commit.media_type == DELETE_MARKER) == (seal.media_type == DELETE_MARKER)
        && let Some(same) = durability.still_true(layout, same, seal.strict, promise, &worth.survives)
    {
        pacsvault_model::sometimes!("recovery: put deduplicated by its content");
        remember_answer(txn.overlay, txn.at, seal.write_id, same.commit.write_id)?;
        return Ok(Outcome::Sealed { sealed: Box::new(same), first: false });
    }
    let terms = buckets::default_settings(txn, seal)?;
    let sealed = CommittedVersion { settings: terms, ..next_version(layout, txn.at, seal, &object, (promise, worth))? };
    versions.staging.unstage(txn.overlay, &seal.key);
    versions.store_version(txn, &name, object, &sealed)?;
    Ok(Outcome::Sealed { sealed: Box::new(sealed), first: true })
}

/// Takes the plain case only. Whatever it refuses is sealed when its shards are durable.
pub(crate) fn stage(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    durability: &mut Durability,
    stage: &Stage,
) -> Result<Outcome, Stop> {
    let Stage { seal, epochs } = stage;
    let layout = txn.layout;
    let (named, promise) = durability.profiles_of(layout, seal)?;
    check_structure(seal, named, layout).map_err(Rejection::Malformed)?;
    if let Some(earlier) = versions.staging.own_stage(seal)?.filter(|earlier| earlier.commit == *seal) {
        return Ok(Outcome::Sealed { sealed: Box::new(earlier.clone()), first: true });
    }
    let object = read_object(txn.overlay, &keys::object_name(&seal.key))?.unwrap_or_default();
    let is_whole = epochs.len() == seal.code.total()
        && matches!(&seal.stripes[..], [stripe] if stripe.persisted.count_ones() as usize == seal.code.total()
        && stripe.placement.iter().all(|volume| layout.writable(*volume)));
    let is_new = object.live.is_none()
        && !versions.staging.contains(&seal.key)
        && by_instance(txn.overlay, seal.write_id)?.is_none()
        && answered_with(txn.overlay, seal.write_id)?.is_none();
    if !(is_whole && is_new) || versions.staging.is_full() {
        return Err(Rejection::NotAllowed(
            "this write cannot be staged; commit it after its shards are durable".to_owned(),
        )
        .into());
    }
    let worth = durability.worth(layout, seal, promise);
    let terms = buckets::default_settings(txn, seal)?;
    let record = CommittedVersion { settings: terms, ..next_version(layout, txn.at, seal, &object, (promise, worth))? };
    versions.staging.stage(txn.overlay, &record, epochs);
    Ok(Outcome::Sealed { sealed: Box::new(record), first: true })
}

pub(crate) fn settle(txn: &mut Txn<'_, '_>, versions: &mut Versions, settle: &Settle) -> Result<Outcome, Stop> {
    let layout = txn.layout;
    let staged =
        versions.staging.all().get(&settle.key).filter(|staged| staged.record.commit.write_id == settle.instance);
    let gone = || Rejection::Changed(format!("the staged commit of write {}", settle.instance));
    let mut sealed = staged.ok_or_else(gone)?.record.clone();
    let by = &txn.at.origin.principal;
    if *by != sealed.origin.principal && !matches!(by, Principal::Node(_)) {
        return Err(Rejection::NotAllowed(
            "only the original writer or a node can confirm or abort a staged commit".to_owned(),
        )
        .into());
    }
    versions.staging.unstage(txn.overlay, &settle.key);
    let Verdict::Confirm { persisted, unheard } = settle.verdict else { return Ok(Outcome::Done) };
    let stripe = &mut sealed.commit.stripes[0];
    if stripe.persisted & !persisted != 0 {
        stripe.persisted &= persisted;
        let former = held(&stripe.placement, unheard & !persisted).into_iter().map(|one| (one.shard, one.volume));
        sealed.moved.insert(StripeIndex(0), Moved { index: txn.at.index, former: former.collect() });
        lower(layout, &mut sealed);
    }
    let name = keys::object_name(&settle.key);
    let object = read_object(txn.overlay, &name)?.unwrap_or_default();
    versions.store_version(txn, &name, object, &sealed)?;
    Ok(Outcome::Done)
}

/// The record that this attempt was answered with, when that is another's.
fn answered_with(view: &dyn View, attempt: WriteId) -> Result<Option<CommittedVersion>, Error> {
    let Some(value) = view.get(&keys::answered(attempt))? else { return Ok(None) };
    let earlier = keys::parse_answered(&value)?;
    let gone =
        || Error::Inconsistent(format!("write {attempt} was deduplicated to write {earlier}, whose record is missing"));
    by_instance(view, earlier)?.ok_or_else(gone).map(Some)
}

/// Remembers the answer of an attempt until the attempt expires; forgets answers of attempts that have.
fn remember_answer(overlay: &mut Overlay<'_>, at: At<'_>, attempt: WriteId, record: WriteId) -> Result<(), Error> {
    let horizon = at.time.0.saturating_sub(WRITE_WINDOW_MILLIS);
    let (from, to) = keys::all_answered();
    for (key, _) in overlay.scan(&from, &to, ANSWERS_FORGOTTEN)? {
        if keys::parse_answered(&key)?.time().0 >= horizon {
            break;
        }
        overlay.delete(key);
    }
    if attempt.time().0 >= horizon {
        overlay.put(keys::answered(attempt), record.0.to_vec());
    }
    Ok(())
}

/// The newest live version, when it has the content to be sealed. Older versions with that content are not looked for:
/// then the newest has other content, and the attempt is to be the newest.
fn same_content(
    view: &dyn View,
    seal: &CommitRecord,
    live: Option<&v1::StoredVersion>,
) -> Result<Option<CommittedVersion>, Error> {
    let Some(live) = live else { return Ok(None) };
    let same = live
        .commit
        .as_ref()
        .is_some_and(|known| known.content_id == seal.content_id.0.as_slice() && known.size_bytes == seal.size_bytes);
    if !same || recovery::is_expected(view, &keys::object_name(&seal.key), live.version)? {
        return Ok(None);
    }
    resolve(view, live.clone()).map(Some)
}
