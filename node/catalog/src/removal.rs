//! Deletes, expunges or erases a study with one command.
//!
//! # Invariants
//!
//! - The command removes all objects of the study or none of them, whatever their number.
//! - It repeats the checks of its plan, because the study may have changed since.

use std::collections::BTreeSet;

use bytes::Bytes;
use pacsvault_model::{
    catalog::{
        Error, Rejection, View,
        expunge::ExpungeReason,
        removal::{Removal, RemovalMode},
        retention::Pseudonym,
    },
    ids::{ObjectScope, VersionNumber},
    wire::{copy_bytes, v1::ConflictKind},
};

use crate::{
    audit_batches, conflicts,
    context::{CommandError, not_allowed},
    deletion::{self, rate_limit, trash_limit},
    erasure, evaluation_queue, keys, nearline,
    objects::{VisibleObject, is_protected, visible_objects},
    patients, retention,
    trash::TrashEntry,
    txn::Txn,
    versions::Versions,
};

/// The most that one study counts against the hourly deletion limit.
const COUNTED_VERSIONS_MAX: usize = 100;

/// Returns the digest for [`Removal::contents`]. Packing and repair do not change it.
pub fn contents(view: &dyn View, study: &ObjectScope) -> Result<Bytes, Error> {
    Ok(digest(&protected_objects(&visible_objects(view, study)?)))
}

/// Returns the reason to suspect that `study` has data of another person than `patient`.
pub fn other_patient(
    view: &dyn View,
    study: &ObjectScope,
    patient: &Pseudonym,
) -> Result<Option<Rejection>, Error> {
    let assessment = retention::retention(view, study)?;
    let members = BTreeSet::from_iter(patients::with_aliases(view, &study.tenant, patient)?);
    if patients::all_in(&assessment).any(|other| !members.contains(&other)) {
        return Ok(Some(not_allowed(format!(
            "{study} contains data of another patient; preserve that patient's images with \
             `pacsvault study split` (after accepting them, if they are pending versions), \
             then erase the rest with `pacsvault patient erase --study UID`"
        ))));
    }
    let is_disputed = assessment.conflicts.iter().any(|finding| {
        matches!(
            finding.kind(),
            ConflictKind::Demographics | ConflictKind::Merge
        )
    });
    Ok(is_disputed.then(|| open_conflict(study)))
}

pub(crate) fn apply(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    removal: &Removal,
) -> Result<(), CommandError> {
    let Removal { study, mode, .. } = removal;
    versions.open_packs.check_none_in(study)?;
    check(txn, study, *mode)?;
    let objects = visible_objects(txn.overlay, study)?;
    let uses_trash = matches!(mode, RemovalMode::Delete | RemovalMode::Expire);
    let protected = protected_objects(&objects);
    if let Some(first) = protected.first() {
        if removal
            .contents
            .as_ref()
            .is_some_and(|planned| *planned != digest(&protected))
        {
            return Err(not_allowed(format!(
                "cannot {} {study}: its objects have changed since the plan; run the command again",
                mode.action()
            ))
            .into());
        }
        if uses_trash {
            trash_limit::check(txn, &first.key, &[])?;
        }
        match mode {
            RemovalMode::Expire => rate_limit::count_expiry(txn, &study.tenant)?,
            RemovalMode::Delete | RemovalMode::Erase(_) => rate_limit::count_deletions(
                txn,
                &first.key,
                protected.len().min(COUNTED_VERSIONS_MAX) as u64,
            )?,
            RemovalMode::Expunge(_) => {}
        }
        evaluation_queue::on_version_removed(txn.overlay, txn.context, study)?;
    }

    audit_batches::close_study(txn, study)?;
    let remove_version = if uses_trash {
        deletion::trash_version
    } else {
        deletion::purge_version
    };
    let mut removed = Vec::new();
    for object in objects {
        for record in object.versions {
            removed.push((object.key.clone(), VersionNumber(record.version)));
            remove_version(txn, versions, &object.key, record)?;
        }
        versions.set_current(txn, &object.key, &object.record, None)?;
    }
    if !uses_trash {
        for entry in TrashEntry::batch(txn.overlay, study)? {
            let record = entry.take(txn.overlay)?;
            removed.push(entry.target());
            deletion::purge_version(txn, versions, &entry.key, record)?;
        }
    }
    match mode {
        RemovalMode::Delete => txn.record_versions("delete", &removed, ""),
        RemovalMode::Expire => txn.record_versions("delete", &removed, " (expired)"),
        RemovalMode::Expunge(reason) => {
            txn.record_versions("expunge", &removed, &format!(" ({reason})"));
            retention::clear_dates(txn, study)?;
        }
        RemovalMode::Erase(_) => erasure::erase(txn, study)?,
    }
    Ok(())
}

/// Makes the checks that do not depend on the objects.
fn check(txn: &Txn<'_, '_>, study: &ObjectScope, mode: RemovalMode) -> Result<(), CommandError> {
    let expunge = if let RemovalMode::Expunge(reason) = mode {
        Some(reason)
    } else {
        None
    };
    rate_limit::check_not_suspended(txn.overlay, study)?;
    deletion::authorize(txn, study, expunge)?;
    if study.study().is_none() || expunge == Some(ExpungeReason::Lost) {
        return Err(not_allowed(format!("cannot {} {study} as a whole", mode.action())).into());
    }
    let blocker = match mode {
        RemovalMode::Erase(Some(_)) if evaluation_queue::may_extend(txn.overlay, study)? => {
            Some(Rejection::Changed(study.to_string()))
        }
        RemovalMode::Erase(Some(patient)) => other_patient(txn.overlay, study, &patient)?,
        // The end of a retention period can depend on a newer study, which may turn out to be unreadable.
        RemovalMode::Expire if nearline::count(txn.overlay)? > 0 => Some(Rejection::Retained(
            "no study expires until the disaster recovery has copied all content".to_owned(),
        )),
        RemovalMode::Expire => {
            let assessment = retention::retention(txn.overlay, study)?;
            if assessment.dates.is_empty() {
                Some(not_allowed(format!("{study} has no retention date")))
            } else {
                conflicts::any_open(txn.overlay, &study.tenant, &assessment.conflicts)?
                    .then(|| open_conflict(study))
            }
        }
        RemovalMode::Delete | RemovalMode::Expunge(_) | RemovalMode::Erase(None) => None,
    };
    blocker.map_or(Ok(()), |rejection| Err(rejection.into()))
}

fn open_conflict(study: &ObjectScope) -> Rejection {
    not_allowed(format!(
        "{study} may belong to another person; see `pacsvault patient conflict list`"
    ))
}

/// Omits temporary data, which can arrive at any time.
fn protected_objects(objects: &[VisibleObject]) -> Vec<&VisibleObject> {
    objects
        .iter()
        .filter(|object| object.versions.iter().any(is_protected))
        .collect()
}

fn digest(objects: &[&VisibleObject]) -> Bytes {
    let mut hasher = blake3::Hasher::new();
    for object in objects {
        for record in &object.versions {
            hasher.update(&keys::version(
                &keys::object_name(&object.key),
                VersionNumber(record.version),
            ));
        }
    }
    copy_bytes(hasher.finalize().as_bytes())
}
