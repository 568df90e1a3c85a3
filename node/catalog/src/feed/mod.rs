//! The change feed, which lists the changes to the studies of each tenant in order.
//!
//! Other features report their changes to the functions of this module. `log` stores the events,
//! and `stability` detects the studies that have stopped receiving instances.
//!
//! # Invariants
//!
//! - An event is written by the log entry that makes its change visible. Every replica therefore
//!   has the same feed, and a failover can neither lose nor reorder an event.
//! - An event contains no DICOM attributes other than UIDs and AE titles. The audit log keeps those
//!   after an erasure too, so an erasure does not have to rewrite the feed.
//! - A duplicate write is not an event. Neither is packing, re-encoding, repair or the recovery of
//!   a cluster.

mod log;
mod stability;

use pacsvault_model::{
    catalog::Error,
    ids::{ObjectKey, ObjectScope, Uid},
    wire::v1::{self, FeedEventType},
};

pub use self::{
    log::{CursorError, next_expiry, read},
    stability::next_stability_check,
};
use crate::{nearline, objects::object_count, provenance, txn::Txn};

/// Records that the origin of `txn` has stored the instances `keys` of one series in one write. The
/// caller must omit instances that a rejection hides.
///
/// A pack has one event for each series, because an event is larger than the catalog entry of a
/// packed instance.
pub(crate) fn record_stored(txn: &mut Txn<'_, '_>, keys: &[&ObjectKey]) -> Result<(), Error> {
    let Some(first) = keys.first() else {
        return Ok(());
    };
    let study = ObjectScope::containing(first);
    if !is_recording(txn, &study)? {
        return Ok(());
    }
    let imported = provenance::is_migrating(txn, &study)?;
    provenance::on_stored(txn, &study)?;
    stability::on_stored(txn, &study, imported)?;
    let instance = first.instance().filter(|_| keys.len() == 1);
    let event = v1::FeedEvent {
        series: first.series().map(Uid::to_string),
        instance: instance.map(Uid::to_string),
        instance_count: keys.len() as u64,
        calling_ae_titles: Vec::from_iter(provenance::calling_ae_title(txn.context.origin)),
        imported,
        ..new_event(txn, &study, FeedEventType::Stored)?
    };
    log::append(txn, &study.tenant, event)
}

/// Records that an instance was deleted, rejected or restored.
pub(crate) fn record_instance(
    txn: &mut Txn<'_, '_>,
    study: &ObjectScope,
    series: Option<&Uid>,
    instance: &Uid,
    kind: FeedEventType,
) -> Result<(), Error> {
    if !is_recording(txn, study)? {
        return Ok(());
    }
    if kind == FeedEventType::Restored {
        stability::on_restored(txn, study)?;
    }
    let event = v1::FeedEvent {
        series: series.map(Uid::to_string),
        instance: Some(instance.to_string()),
        ..new_event(txn, study, kind)?
    };
    log::append(txn, &study.tenant, event)
}

/// Records a change to a whole study. For a deleted study, only its erasure is an event.
pub(crate) fn record_study(
    txn: &mut Txn<'_, '_>,
    study: &ObjectScope,
    kind: FeedEventType,
) -> Result<(), Error> {
    let is_relevant = kind == FeedEventType::Erased || object_count(txn.overlay, study)? > 0;
    if study.study().is_none() || !is_relevant || !is_recording(txn, study)? {
        return Ok(());
    }
    let event = new_event(txn, study, kind)?;
    log::append(txn, &study.tenant, event)
}

/// Records that an earlier merge or update applies to a study that has just been assessed. The
/// patient may have changed after the study arrived, so consumers must look up the study again.
///
/// For a study that is being migrated, this change is part of the import. It therefore starts
/// another quiet period, whose event consumers can recognize as imported.
pub(crate) fn record_existing_patient_rule(
    txn: &mut Txn<'_, '_>,
    study: &ObjectScope,
) -> Result<(), Error> {
    if provenance::is_being_imported(txn, study)? {
        stability::on_stored(txn, study, true)
    } else {
        record_study(txn, study, FeedEventType::Corrected)
    }
}

/// Reports a bounded number of stable studies, and removes a bounded number of expired events.
pub(crate) fn tick(txn: &mut Txn<'_, '_>) -> Result<(), Error> {
    for (study, arrival) in stability::take_stable(txn)? {
        let event = v1::FeedEvent {
            imported: arrival.imported,
            ..new_event(txn, &study, FeedEventType::StudyStable)?
        };
        log::append(txn, &study.tenant, event)?;
    }
    log::remove_expired(txn)
}

/// Returns `false` while a recovery stores the existing studies again. The catalog has no policy
/// while it is rebuilt from the volumes, and no client can access data before the first policy.
fn is_recording(txn: &Txn<'_, '_>, study: &ObjectScope) -> Result<bool, Error> {
    Ok(txn.policy.message().version > 0 && !nearline::is_restoring(txn, study)?)
}

fn new_event(
    txn: &Txn<'_, '_>,
    study: &ObjectScope,
    kind: FeedEventType,
) -> Result<v1::FeedEvent, Error> {
    let provenance = provenance::of_study(txn.overlay, study)?;
    Ok(v1::FeedEvent {
        kind: kind.into(),
        time_millis: txn.context.time.0,
        study: study.study().map(Uid::to_string).unwrap_or_default(),
        calling_ae_titles: provenance.calling_ae_titles,
        imported: provenance.imported,
        ..v1::FeedEvent::default()
    })
}
