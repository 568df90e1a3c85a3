//! The studies that wait for the evaluation of their retention rules.
//!
//! A study is queued when it changes. When the rules change, a *rescan* queues all studies, one batch
//! per tick. The two causes have separate queues, because requests wait for the studies that have
//! changed, and must not wait for the whole archive. A request that needs the dates of a study
//! evaluates it ahead of the rescan, which then skips it.
//!
//! # Invariants
//!
//! A study has a `DueRecord` exactly if it is in one of the queues of its tenant.

use bytes::Bytes;
use pacsvault_model::{
    catalog::{Error, View},
    ids::{LogIndex, ObjectScope, Tenant},
    wire::{encode_framed, v1},
};

use crate::{
    context::CommandContext,
    keys,
    overlay::Overlay,
    queue::Queue,
    state::{state, update_state},
    tables::{Table, parse_scope, read_message},
};

/// The number of collections (studies and buckets) that one step of a rescan examines. Their
/// results share a log entry, which must be small enough not to delay writes.
pub const RESCAN_BATCH_STUDIES: usize = 64;

/// A queued study, and the index of the entry that queued it.
pub type DueStudy = (ObjectScope, LogIndex);

/// One of the two queues of each tenant.
#[derive(Debug, Clone, Copy)]
pub enum DueQueue {
    /// The studies that have changed, or whose patients have.
    Changes,
    /// The studies that only a rescan has queued.
    Rescan,
}

impl DueQueue {
    /// Returns up to `limit` studies after `after`. If `tenant` is `None`, all tenants are included.
    pub fn read(
        self,
        view: &dyn View,
        tenant: Option<&Tenant>,
        after: Option<&DueStudy>,
        limit: usize,
    ) -> Result<Vec<DueStudy>, Error> {
        let table = match self {
            Self::Changes => Table::ChangedQueue,
            Self::Rescan => Table::RescanQueue,
        };
        let queues = match tenant {
            Some(tenant) => vec![tenant_queue(table, tenant)],
            None => Queue::all_in(view, table)?,
        };
        let after = after
            .map(|(study, index)| tenant_queue(table, &study.tenant).scope_key(index.0, study));
        let mut studies = Vec::new();
        for queue in queues {
            let page = queue.scopes(view, after.clone(), u64::MAX, limit - studies.len())?;
            studies.extend(
                page.into_iter()
                    .map(|(study, index)| (study, LogIndex(index))),
            );
        }
        Ok(studies)
    }
}

/// Returns whether `study` is in either queue.
pub fn is_pending(view: &dyn View, study: &ObjectScope) -> Result<bool, Error> {
    Ok(due_record(view, study)?.is_some())
}

/// Returns whether an evaluation that could extend the retention of `study` is still to come.
pub fn awaits_evaluation(view: &dyn View, study: &ObjectScope) -> Result<bool, Error> {
    Ok(is_ahead_of_rescan(view, study)? || may_extend(view, study)?)
}

/// Returns whether `study` is queued for an evaluation that could extend its retention.
pub(crate) fn may_extend(view: &dyn View, study: &ObjectScope) -> Result<bool, Error> {
    Ok(due_record(view, study)?.is_some_and(|due| due.may_extend))
}

/// Queues a study that has gained a version. If its tenant has retention rules, the study is
/// protected until it has been evaluated.
pub(crate) fn on_version_added(
    overlay: &mut Overlay<'_>,
    context: CommandContext<'_>,
    scope: &ObjectScope,
) -> Result<(), Error> {
    enqueue(
        overlay,
        context,
        scope,
        v1::DueRecord {
            may_extend: true,
            ..Default::default()
        },
    )
}

/// Queues a study that has lost a version, because it may now belong to a different patient. This
/// does not protect the study.
pub(crate) fn on_version_removed(
    overlay: &mut Overlay<'_>,
    context: CommandContext<'_>,
    scope: &ObjectScope,
) -> Result<(), Error> {
    enqueue(overlay, context, scope, v1::DueRecord::default())
}

/// Queues a study that has not changed, because its conflicts may have.
pub(crate) fn queue_recheck(
    overlay: &mut Overlay<'_>,
    context: CommandContext<'_>,
    study: &ObjectScope,
) -> Result<(), Error> {
    enqueue(
        overlay,
        context,
        study,
        v1::DueRecord {
            is_recheck: true,
            ..Default::default()
        },
    )
}

/// Starts a rescan, which replaces any that is in progress.
pub(crate) fn start_rescan(
    overlay: &mut Overlay<'_>,
    context: CommandContext<'_>,
) -> Result<(), Error> {
    update_state(overlay, |state| {
        state.retention_scan_cursor = Some(Bytes::new());
        state.rescans += 1;
    })?;
    continue_rescan(overlay, context)
}

pub(crate) fn continue_rescan(
    overlay: &mut Overlay<'_>,
    context: CommandContext<'_>,
) -> Result<(), Error> {
    let Some(from) = state(overlay)?.retention_scan_cursor else {
        return Ok(());
    };
    let (first, end) = keys::all_collections();
    let rows = overlay.scan(&first.max(from.to_vec()), &end, RESCAN_BATCH_STUDIES)?;
    let due = v1::DueRecord {
        may_extend: true,
        is_recheck: true,
        is_rescan: true,
        ..Default::default()
    };
    for (key, _) in &rows {
        let scope = parse_scope(&key[1..])?;
        if is_ahead_of_rescan(overlay, &scope)? {
            enqueue(overlay, context, &scope, due)?;
        }
        overlay.delete(Table::EvaluatedEarly.scope_key(&scope));
    }
    let next = rows
        .get(RESCAN_BATCH_STUDIES - 1)
        .map(|(last, _)| keys::after(last.clone()).into());
    update_state(overlay, |state| state.retention_scan_cursor = next)
}

/// Records that the current rules were evaluated for `study` as of `evaluated_index`. If the study has
/// changed since, it moves to the back of its queue. Returns whether it was queued because its content
/// had changed.
pub(crate) fn on_evaluated(
    overlay: &mut Overlay<'_>,
    context: CommandContext<'_>,
    study: &ObjectScope,
    evaluated_index: LogIndex,
) -> Result<bool, Error> {
    if is_ahead_of_rescan(overlay, study)? {
        let rescan = state(overlay)?.rescans.to_be_bytes();
        overlay.put(Table::EvaluatedEarly.scope_key(study), rescan.to_vec());
    }
    let old = due_record(overlay, study)?;
    let new = old
        .filter(|due| due.index > evaluated_index.0)
        .map(|due| v1::DueRecord {
            queued_index: context.index.0,
            ..due
        });
    store(overlay, study, old, new)?;
    Ok(old.is_some_and(|due| !due.is_recheck))
}

pub(crate) fn erase_study(overlay: &mut Overlay<'_>, study: &ObjectScope) -> Result<(), Error> {
    overlay.delete(Table::EvaluatedEarly.scope_key(study));
    let old = due_record(overlay, study)?;
    store(overlay, study, old, None)
}

fn due_record(view: &dyn View, study: &ObjectScope) -> Result<Option<v1::DueRecord>, Error> {
    read_message(view, &Table::PendingEvaluation.scope_key(study))
}

/// Returns whether a rescan is in progress that has yet to queue `scope`. Rules do not apply to a
/// study without objects, so the rescan does not visit it.
fn is_ahead_of_rescan(view: &dyn View, scope: &ObjectScope) -> Result<bool, Error> {
    let state = state(view)?;
    let Some((cursor, collection)) = state.retention_scan_cursor.zip(scope.collection.as_ref())
    else {
        return Ok(false);
    };
    let row = keys::collection(&scope.tenant, collection);
    Ok(scope.study().is_some()
        && cursor[..] <= row[..]
        && view.get(&row)?.is_some()
        && view
            .get(&Table::EvaluatedEarly.scope_key(scope))?
            .is_none_or(|rescan| rescan != state.rescans.to_be_bytes()))
}

/// Queues `scope` if it is a study, and combines the flags of `due` with those that it already has.
fn enqueue(
    overlay: &mut Overlay<'_>,
    context: CommandContext<'_>,
    scope: &ObjectScope,
    mut due: v1::DueRecord,
) -> Result<(), Error> {
    if scope.study().is_none() {
        return Ok(());
    }
    due.index = context.index.0;
    due.queued_index = context.index.0;
    let old = due_record(overlay, scope)?;
    if let Some(old) = old {
        due.may_extend |= old.may_extend;
        due.is_recheck &= old.is_recheck;
        due.is_rescan &= old.is_rescan;
        if due.is_rescan == old.is_rescan {
            due.queued_index = old.queued_index;
        }
    }
    store(overlay, scope, old, Some(due))
}

fn store(
    overlay: &mut Overlay<'_>,
    study: &ObjectScope,
    old: Option<v1::DueRecord>,
    new: Option<v1::DueRecord>,
) -> Result<(), Error> {
    let row = Table::PendingEvaluation.scope_key(study);
    match new {
        Some(due) => overlay.put(row, encode_framed(&due)),
        None => overlay.delete(row),
    }
    let place = |due: v1::DueRecord| (due.is_rescan, due.queued_index);
    if old.map(place) == new.map(place) {
        return Ok(());
    }
    let locate = |due: v1::DueRecord| {
        let table = if due.is_rescan {
            Table::RescanQueue
        } else {
            Table::ChangedQueue
        };
        let queue = tenant_queue(table, &study.tenant);
        (queue.scope_key(due.queued_index, study), queue)
    };
    if let Some((key, queue)) = old.map(locate) {
        queue.delete(overlay, key)?;
    }
    if let Some((key, queue)) = new.map(locate) {
        queue.put(overlay, key, Vec::new())?;
    }
    Ok(())
}

fn tenant_queue(table: Table, tenant: &Tenant) -> Queue {
    Queue::new(table.tenant_key(tenant, &[]))
}
