//! Deletion in two steps: a version moves to the [trash](crate::trash) and is purged later.
//!
//! **Invariants.**
//! - Deleting a version that is already deleted changes nothing.
//! - A version is not purged while [retention](crate::retention::kept) protects it or deletions are suspended in its
//!   tenant.
//! - A full trash rejects deletions and purges nothing early. Otherwise, a flood of deletions could push out the data
//!   that the trash should protect.

pub mod rate_limit;

use pacsvault_model::{
    catalog::{Error, Outcome, Rejection, View, trash::VERSIONS_AT_ONCE},
    ids::{Extent, ObjectKey, Tenant, VersionNumber},
    wire::{frame, required, v1},
};
use rate_limit::running;

use crate::{
    audit::Event,
    context::{At, Stop},
    keys,
    machine::Machine,
    object_lock,
    objects::{counts, older_live, precedence, read_object},
    overlay::Overlay,
    retention,
    state::{change_state, state},
    tables::Table,
    trash::{Trashed, space_of},
};

impl Machine {
    /// Answers the versions that this command deleted, none when all were deleted before, and from which index on a reader
    /// no longer finds them.
    pub(crate) fn delete(
        &mut self,
        overlay: &mut Overlay<'_>,
        at: At<'_>,
        key: &ObjectKey,
        version: Option<VersionNumber>,
    ) -> Result<Outcome, Stop> {
        self.initialised()?;
        if self.staged.contains_key(key) {
            return Err(Rejection::Unsettled.into());
        }
        let name = keys::object_name(key);
        let Some(object) = read_object(overlay, &name)? else {
            return Err(Rejection::NotFound(key.to_string()).into());
        };
        let wanted = |number: u32| version.is_none_or(|version| version.0 == number);
        if !(1..=object.newest).any(wanted) {
            let version = version.unwrap_or_default();
            return Err(Rejection::NotFound(format!("version {version} of {key}")).into());
        }
        // Live versions: those beside the object record in ascending order, then the current one.
        let mut live = older_live(overlay, &name)?;
        live.extend(object.live.clone());
        let (doomed, kept): (Vec<_>, Vec<_>) = live.into_iter().partition(|record| wanted(record.version));
        if doomed.is_empty() {
            return Ok(Outcome::Deleted { versions: Vec::new(), index: at.index });
        }
        let versions = doomed.iter().map(|record| VersionNumber(record.version)).collect();
        self.allow_discarding(overlay, at, (key, &Extent::all(&key.tenant)), &doomed)?;
        self.discard(overlay, at, key, doomed)?;
        let current = successor(&object, kept);
        if let Some(record) = &current {
            overlay.delete(keys::version(&name, VersionNumber(record.version)));
        }
        self.set_current(overlay, at, key, &object, current)?;
        Ok(Outcome::Deleted { versions, index: at.index })
    }
}

/// Which of the versions that are left is current. One that a restore has put aside returns only when no earlier one is left.
fn successor(object: &v1::ObjectRecord, kept: Vec<v1::StoredVersion>) -> Option<v1::StoredVersion> {
    let (was, top) = (object.live.as_ref()?.version, kept.iter().map(|record| record.version).max());
    let next =
        kept.into_iter().max_by_key(|record| (record.version == was, record.version < was, precedence(record)))?;
    Some(v1::StoredVersion { highest_version: next.highest_version.max(top).filter(|top| *top > next.version), ..next })
}

impl Machine {
    /// Refuses to delete these live versions of `key`, or counts them as deleted in a tenant or bucket. Refuses before it changes anything.
    pub(crate) fn allow_discarding(
        &mut self,
        overlay: &mut Overlay<'_>,
        at: At<'_>,
        (key, counted_in): (&ObjectKey, &Extent),
        doomed: &[v1::StoredVersion],
    ) -> Result<(), Stop> {
        doomed.iter().try_for_each(|record| object_lock::check_unlocked(overlay, at, key, record))?;
        let count = doomed.iter().filter(|record| counts(record)).count() as u64;
        if count > 0 && self.is_governed() {
            self.check_free(overlay, &Extent::of(key))?;
            self.check_room(overlay, &key.tenant)?;
            self.check_approved(at, key.tenant.as_str())?;
            self.count_deletions(overlay, at, counted_in, count)?;
            retention::note_shrunk(overlay, at, &Extent::of(key))?;
        }
        Ok(())
    }

    /// The first step of deleting what [`Machine::allow_discarding`] has allowed.
    pub(crate) fn discard(
        &mut self,
        overlay: &mut Overlay<'_>,
        at: At<'_>,
        key: &ObjectKey,
        doomed: Vec<v1::StoredVersion>,
    ) -> Result<(), Error> {
        let (name, trash_ms) = (keys::object_name(key), self.settings(key.tenant.as_str()).trash_ms);
        for record in doomed {
            let version = VersionNumber(record.version);
            self.note_bypass(overlay, at, key, &record)?;
            self.append(overlay, at, Event::of_version("delete", key, version));
            if trash_ms > 0 && counts(&record) {
                overlay.put(keys::version(&name, version), frame(&record));
                let until_millis = at.time.0.saturating_add(trash_ms);
                let size_bytes = required("commit", record.commit)?.size_bytes;
                let (deleted_millis, size_bytes) = if self.has_history() { (at.time.0, size_bytes) } else { (0, 0) };
                Trashed { key: key.clone(), version, until_millis, index: at.index.0, deleted_millis, size_bytes }
                    .put(overlay)?;
            } else {
                self.bury(overlay, at, &name, record)?;
            }
        }
        Ok(())
    }

    /// Refuses while the trash is at its bound.
    pub(crate) fn check_room(&self, view: &dyn View, tenant: &Tenant) -> Result<(), Stop> {
        let space = space_of(view, &*self.initialised()?, &self.governed.policy, tenant.clone())?;
        let is_full = space.window_s > 0 && (1..=space.bytes).contains(&space.bytes_max);
        if is_full { Err(Rejection::TrashFull(tenant.to_string()).into()) } else { Ok(()) }
    }

    pub(crate) fn check_purge(&self, view: &dyn View, extent: &Extent) -> Result<(), Stop> {
        running(view, extent)?;
        self.check_free(view, extent)
    }

    pub(crate) fn purge_one(&mut self, overlay: &mut Overlay<'_>, at: At<'_>, one: &Trashed) -> Result<(), Error> {
        let record = one.take(overlay)?;
        self.append(overlay, at, Event::of_version("purge", &one.key, one.version));
        self.bury(overlay, at, &keys::object_name(&one.key), record)
    }

    pub(crate) fn purge(&mut self, overlay: &mut Overlay<'_>, at: At<'_>, extent: &Extent) -> Result<(), Stop> {
        if extent.collection.is_none() {
            return Err(Rejection::NotAllowed(
                "the trash can only be emptied for one study or bucket at a time".to_owned(),
            )
            .into());
        }
        self.check_purge(overlay, extent)?;
        self.check_approved(at, extent.tenant.as_str())?;
        for one in Trashed::within(overlay, Table::Trash.of(extent), VERSIONS_AT_ONCE)? {
            self.purge_one(overlay, at, &one)?;
        }
        Ok(change_state(overlay, |state| state.purges += 1)?)
    }

    /// The second step, for what has waited long enough. What is kept by now waits as long again.
    pub(crate) fn purge_ripe(&mut self, overlay: &mut Overlay<'_>, at: At<'_>) -> Result<(), Error> {
        let now = state(overlay)?.clock_millis;
        let first = Trashed::within(overlay, Table::Ripening.key(&[]), VERSIONS_AT_ONCE)?;
        for one in first.into_iter().take_while(|one| one.until_millis <= now) {
            match self.check_purge(overlay, &Extent::of(&one.key)) {
                Ok(()) => self.purge_one(overlay, at, &one)?,
                Err(Stop::Fail(error)) => return Err(error),
                Err(Stop::Refuse(_)) => {
                    let again_ms = self.settings(one.key.tenant.as_str()).trash_ms.max(60_000);
                    one.take(overlay)?;
                    Trashed { until_millis: now.saturating_add(again_ms), ..one }.put(overlay)?;
                }
            }
        }
        Ok(())
    }
}
