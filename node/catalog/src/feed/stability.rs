//! Detects stable studies. DICOM has no message for the end of a study, so a study counts as stable
//! when it has received no instance for some time.
//!
//! # Invariants
//!
//! Each study that is not yet stable has exactly one scheduled check. A write does not move that
//! check, which would add two row changes for each instance. Instead, a check that finds a recent
//! write schedules the next one.
//!
//! A study that is deleted before it becomes stable has no check until it is restored.

use pacsvault_model::{
    catalog::{Error, View},
    ids::{ObjectScope, WallMillis},
    wire::{encode_framed, required, v1},
};

use crate::{
    objects::object_count,
    queue::Queue,
    tables::{Table, read_message},
    txn::Txn,
};

/// The most studies that one tick checks.
const CHECKS_PER_TICK_MAX: usize = 1_024;

/// Returns the catalog time from which a tick may find a stable study, or `None` if all studies
/// are stable.
pub fn next_stability_check(view: &dyn View) -> Result<Option<WallMillis>, Error> {
    Ok(Queue::of(Table::StabilityCheck).head(view)?.map(WallMillis))
}

pub(super) fn on_stored(
    txn: &mut Txn<'_, '_>,
    study: &ObjectScope,
    imported: bool,
) -> Result<(), Error> {
    let row = Table::ArrivingStudy.scope_key(study);
    let previous: Option<v1::ArrivalRecord> = read_message(txn.overlay, &row)?;
    let arrival = v1::ArrivalRecord {
        last_write_millis: txn.context.time.0,
        imported: imported && previous.is_none_or(|previous| previous.imported),
    };
    if previous.is_none() {
        txn.overlay.delete(Table::DeletedArrival.scope_key(study));
        let time = stable_at(txn, study, arrival);
        schedule_check(txn, time, study)?;
    }
    txn.overlay.put(row, encode_framed(&arrival));
    Ok(())
}

/// Starts the quiet period again if `study` was deleted before it became stable.
pub(super) fn on_restored(txn: &mut Txn<'_, '_>, study: &ObjectScope) -> Result<(), Error> {
    let row = Table::DeletedArrival.scope_key(study);
    match read_message::<v1::ArrivalRecord>(txn.overlay, &row)? {
        Some(arrival) => on_stored(txn, study, arrival.imported),
        None => Ok(()),
    }
}

/// Performs the checks that are due, and returns the studies that have become stable.
pub(super) fn take_stable(
    txn: &mut Txn<'_, '_>,
) -> Result<Vec<(ObjectScope, v1::ArrivalRecord)>, Error> {
    let now = txn.context.time;
    let checks = Queue::of(Table::StabilityCheck);
    let mut stable = Vec::new();
    for (study, due_millis) in checks.scopes(txn.overlay, None, now.0, CHECKS_PER_TICK_MAX)? {
        checks.delete(txn.overlay, checks.scope_key(due_millis, &study))?;
        let row = Table::ArrivingStudy.scope_key(&study);
        let arrival = required("arrival record", read_message(txn.overlay, &row)?)?;
        let time = stable_at(txn, &study, arrival);
        if time <= now {
            txn.overlay.delete(row);
            if object_count(txn.overlay, &study)? > 0 {
                stable.push((study, arrival));
            } else {
                txn.overlay.put(
                    Table::DeletedArrival.scope_key(&study),
                    encode_framed(&arrival),
                );
            }
        } else {
            schedule_check(txn, time, &study)?;
        }
    }
    Ok(stable)
}

fn stable_at(txn: &Txn<'_, '_>, study: &ObjectScope, arrival: v1::ArrivalRecord) -> WallMillis {
    let delay_ms = txn.policy.study_stable_after_ms(study.tenant.as_str());
    WallMillis(arrival.last_write_millis.saturating_add(delay_ms))
}

fn schedule_check(
    txn: &mut Txn<'_, '_>,
    time: WallMillis,
    study: &ObjectScope,
) -> Result<(), Error> {
    let checks = Queue::of(Table::StabilityCheck);
    checks.put(txn.overlay, checks.scope_key(time.0, study), Vec::new())
}
