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

use std::sync::Arc;

use pacsvault_model::{
    catalog::{
        CommitRecord, CommittedVersion, Error, Outcome, Rejection, View,
        command::Moved,
        staged::{Settle, Stage, StagedCommit, Verdict},
    },
    documents::{DELETE_MARKER, is_disposable},
    health::held,
    ids::{StripeIndex, WriteId},
    limits::WRITE_WINDOW_MILLIS,
    origin::Principal,
    wire::{frame, v1},
};

use crate::{
    backup::recovery,
    context::{At, Stop},
    durability::lower,
    keys,
    machine::Machine,
    objects::{by_instance, read_object, resolve},
    overlay::Overlay,
    validation::{check_structure, living, next_version, sealed_before},
    versions::staging::STAGED_MAX,
};

/// Expired answers forgotten with each that is remembered: more than one, so that they do not add up.
const ANSWERS_FORGOTTEN: usize = 2;

impl Machine {
    pub(crate) fn seal(&mut self, overlay: &mut Overlay<'_>, at: At<'_>, seal: &CommitRecord) -> Result<Outcome, Stop> {
        let layout = self.initialised()?;
        let (named, promise) = self.profiles_of(&layout, seal)?;
        check_structure(seal, named, &layout).map_err(Rejection::Malformed)?;
        if let Some(earlier) = by_instance(overlay, seal.write_id)? {
            pacsvault_model::sometimes!("recovery: attempt sealed before answered with its record");
            return Ok(sealed_before(&layout, seal, living(overlay, earlier)?)?);
        }
        if let Some(earlier) = answered_with(overlay, seal.write_id)? {
            pacsvault_model::sometimes!("recovery: attempt answered with another's record is answered so again");
            return Ok(sealed_before(&layout, seal, living(overlay, earlier)?)?);
        }
        self.own_stage(seal)?;
        let name = keys::object_name(&seal.key);
        let object = read_object(overlay, &name)?.unwrap_or_default();
        let worth = self.worth(&layout, seal, promise);
        if let Some(same) = same_content(overlay, seal, object.live.as_ref())?
            // Nothing keeps a disposable record, so it stands for no other.
            && !(self.is_governed() && is_disposable(&same.commit.media_type) && !is_disposable(&seal.media_type))
            // A delete marker is empty, and no empty object.
            && !(self.has_buckets() && (same.commit.media_type == DELETE_MARKER) != (seal.media_type == DELETE_MARKER))
            && let Some(same) = self.still_true(&layout, same, seal.strict, promise, &worth.survives)
        {
            pacsvault_model::sometimes!("recovery: put deduplicated by its content");
            remember_answer(overlay, at, seal.write_id, same.commit.write_id)?;
            return Ok(Outcome::Sealed { sealed: Box::new(same), first: false });
        }
        let terms = self.plain_terms(overlay, at, seal)?;
        let sealed =
            CommittedVersion { settings: terms, ..next_version(&layout, at, seal, &object, (promise, worth))? };
        self.unstage(overlay, &seal.key);
        self.store_sealed(overlay, at, &name, object, &sealed)?;
        Ok(Outcome::Sealed { sealed: Box::new(sealed), first: true })
    }

    /// Takes the plain case only. Whatever it refuses is sealed when its shards are durable.
    pub(crate) fn stage(&mut self, overlay: &mut Overlay<'_>, at: At<'_>, stage: &Stage) -> Result<Outcome, Stop> {
        let Stage { seal, epochs } = stage;
        let layout = self.initialised()?;
        let (named, promise) = self.profiles_of(&layout, seal)?;
        check_structure(seal, named, &layout).map_err(Rejection::Malformed)?;
        if let Some(earlier) = self.own_stage(seal)?.filter(|earlier| earlier.commit == *seal) {
            return Ok(Outcome::Sealed { sealed: Box::new(earlier.clone()), first: true });
        }
        let object = read_object(overlay, &keys::object_name(&seal.key))?.unwrap_or_default();
        let is_whole = epochs.len() == seal.code.total()
            && matches!(&seal.stripes[..], [stripe] if stripe.persisted.count_ones() as usize == seal.code.total()
            && stripe.placement.iter().all(|volume| layout.writable(*volume)));
        let is_new = object.live.is_none()
            && !self.staged.contains_key(&seal.key)
            && by_instance(overlay, seal.write_id)?.is_none()
            && answered_with(overlay, seal.write_id)?.is_none();
        if !(is_whole && is_new) || self.staged.len() >= STAGED_MAX {
            return Err(Rejection::NotAllowed(
                "this write cannot be staged; commit it after its shards are durable".to_owned(),
            )
            .into());
        }
        let worth = self.worth(&layout, seal, promise);
        let terms = self.plain_terms(overlay, at, seal)?;
        let record =
            CommittedVersion { settings: terms, ..next_version(&layout, at, seal, &object, (promise, worth))? };
        overlay.put(
            keys::staged(seal.write_id),
            frame(&v1::StagedRecord { record: Some((&record).into()), epochs: epochs.clone() }),
        );
        Arc::make_mut(&mut self.staged)
            .insert(seal.key.clone(), Arc::new(StagedCommit { record: record.clone(), epochs: epochs.clone() }));
        Ok(Outcome::Sealed { sealed: Box::new(record), first: true })
    }

    pub(crate) fn settle(&mut self, overlay: &mut Overlay<'_>, at: At<'_>, settle: &Settle) -> Result<Outcome, Stop> {
        let layout = self.initialised()?;
        let staged = self.staged.get(&settle.key).filter(|staged| staged.record.commit.write_id == settle.instance);
        let gone = || Rejection::Changed(format!("the staged commit of write {}", settle.instance));
        let mut sealed = staged.ok_or_else(gone)?.record.clone();
        let by = &at.origin.principal;
        if *by != sealed.origin.principal && !matches!(by, Principal::Node(_)) {
            return Err(Rejection::NotAllowed(
                "only the original writer or a node can confirm or abort a staged commit".to_owned(),
            )
            .into());
        }
        self.unstage(overlay, &settle.key);
        let Verdict::Confirm { persisted, unheard } = settle.verdict else { return Ok(Outcome::Done) };
        let stripe = &mut sealed.commit.stripes[0];
        if stripe.persisted & !persisted != 0 {
            stripe.persisted &= persisted;
            let former = held(&stripe.placement, unheard & !persisted).into_iter().map(|one| (one.shard, one.volume));
            sealed.moved.insert(StripeIndex(0), Moved { index: at.index, former: former.collect() });
            lower(&layout, &mut sealed);
        }
        let name = keys::object_name(&settle.key);
        let object = read_object(overlay, &name)?.unwrap_or_default();
        self.store_sealed(overlay, at, &name, object, &sealed)?;
        Ok(Outcome::Done)
    }
}

/// The record that this attempt was answered with, when that is another's.
pub(crate) fn answered_with(view: &dyn View, attempt: WriteId) -> Result<Option<CommittedVersion>, Error> {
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
