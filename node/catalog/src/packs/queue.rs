//! The work that waits for automatic packing: objects that are not packed yet, and packs that must
//! be rewritten because they contain purged versions.
//!
//! The queue is part of the catalog, so packing resumes after any crash or change of leader. The
//! backlog of objects is a derived table. Arrival times are rounded up to whole seconds.
//!
//! A bucket is queued like a study, but no query reads all of its objects or packs.

use pacsvault_model::{
    catalog::{CommittedVersion, Error, Outcome, View},
    ids::{ObjectScope, WallMillis, WriteId},
    wire::{decode_framed, parse_fixed, required, v1},
};

use crate::{
    derived::pack_backlog::{arrivals, backlog_key, collections},
    keys, objects,
    overlay::Overlay,
    queue::Queue,
    tables::{Table, parse_scope, read_message, scan_prefix, scope_prefix},
};

/// The most backlog rows that one count examines.
const COUNTED_ROWS_MAX: usize = 16_384;
/// The most studies that one count examines.
const COUNTED_STUDIES_MAX: usize = 1_024;
/// The number of rows that are read per scan.
const SCAN_ROWS: usize = 128;

/// The number and the total size of the instances that wait to be packed.
pub type Backlog = v1::PackBacklogRecord;

/// A study or bucket that has objects which wait to be packed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueuedStudy {
    pub study: ObjectScope,
    /// The catalog time at which the oldest of those objects was stored.
    pub first_arrival: WallMillis,
    /// The catalog time at which the newest of those objects was stored.
    pub last_arrival: WallMillis,
}

/// A pack that contains purged versions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueuedRewrite {
    pub study: ObjectScope,
    pub pack_id: WriteId,
    /// The catalog time of the first purge.
    pub requested_at: WallMillis,
}

/// Returns the backlog of the whole cluster. It reads one row.
pub fn totals(view: &dyn View) -> Result<Backlog, Error> {
    Ok(read_message(view, &keys::pack_backlog(&[]))?.unwrap_or_default())
}

/// Returns up to `limit` of the studies in the backlog that follow `after`, by their first arrival.
pub fn studies(
    view: &dyn View,
    after: Option<&QueuedStudy>,
    limit: usize,
) -> Result<Vec<QueuedStudy>, Error> {
    let order = collections();
    let after = after.map(|queued| order.scope_key(queued.first_arrival.0 / 1_000, &queued.study));
    let mut studies = Vec::new();
    for (study, first_second) in order.scopes(view, after, u64::MAX, limit)? {
        let queue = arrivals(&scope_prefix(&study));
        let last_row = view.last(&queue.key(first_second, &[]), &queue.key(u64::MAX, &[]))?;
        // The study may have been packed since the queue was read.
        if let Some((last_key, _)) = last_row {
            studies.push(QueuedStudy {
                study,
                first_arrival: WallMillis(first_second.saturating_mul(1_000)),
                last_arrival: WallMillis(queue.split(&last_key)?.0.saturating_mul(1_000)),
            });
        }
    }
    Ok(studies)
}

/// Returns the number of instances in the backlog of `study`, or of the cluster, that had arrived by
/// `cutoff`. For a very large backlog, the result is an upper bound.
pub fn count_until(
    view: &dyn View,
    study: Option<&ObjectScope>,
    cutoff: WallMillis,
) -> Result<u64, Error> {
    let second = cutoff.0 / 1_000;
    let studies = match study {
        Some(study) => vec![(study.clone(), second)],
        None => collections().scopes(view, None, second, COUNTED_STUDIES_MAX)?,
    };
    let mut count = 0;
    let mut rows_left = COUNTED_ROWS_MAX;
    for (study, _) in &studies {
        for (_, value) in arrivals(&scope_prefix(study)).front(view, second, rows_left)? {
            count += decode_framed::<Backlog>("packing backlog record", &value)?.instances;
            rows_left -= 1;
        }
        if rows_left == 0 || studies.len() == COUNTED_STUDIES_MAX {
            return Ok(totals(view)?.instances);
        }
    }
    Ok(count)
}

/// Returns up to `limit` of the versions in the backlog of `scope` that had arrived by `cutoff`.
/// Those of a study are in key order, and those of a bucket in the order of their arrival.
pub fn loose_versions(
    view: &dyn View,
    scope: &ObjectScope,
    cutoff: WallMillis,
    limit: usize,
) -> Result<Vec<CommittedVersion>, Error> {
    let prefix = scope_prefix(scope);
    let is_bucket = scope.bucket().is_some();
    let queue = arrivals(&prefix);
    let (start, end) = keys::prefix_range(keys::object(&prefix));
    let mut after = None;
    let mut resolver = objects::Resolver::new(view);
    let mut versions = Vec::new();
    loop {
        let rows = if is_bucket {
            queue.scan(view, after.take(), cutoff.0.div_ceil(1_000), SCAN_ROWS)?
        } else {
            let from = after.take().map_or_else(|| start.clone(), keys::after);
            view.scan(&from, &end, SCAN_ROWS)?
        };
        let is_last_page = rows.len() < SCAN_ROWS;
        for (key, value) in rows {
            let object: v1::ObjectRecord = if is_bucket {
                let (_, name) = queue.split(&key)?;
                objects::read_object(view, &[&prefix, name].concat())?.unwrap_or_default()
            } else {
                decode_framed("object record", &value)?
            };
            if let Some(record) = object.current
                && versions.len() < limit
                && record.time_millis <= cutoff.0
                && backlog_key(&record).is_some()
            {
                versions.push(resolver.resolve(record)?);
            }
            after = Some(key);
        }
        if is_last_page || versions.len() == limit {
            return Ok(versions);
        }
    }
}

/// Returns up to `limit` of the packs of `study`, or of the cluster, that must be rewritten.
pub fn rewrites(
    view: &dyn View,
    study: Option<&ObjectScope>,
    limit: usize,
) -> Result<Vec<QueuedRewrite>, Error> {
    let Some(study) = study else {
        return rewrites_after(view, None, limit);
    };
    scan_prefix(view, Table::PackRewrite.scope_key(study), limit)?
        .iter()
        .map(|(row, time)| parse_rewrite(row, u64::from_be_bytes(parse_fixed("time", time)?)))
        .collect()
}

/// Returns up to `limit` of the packs that must be rewritten and follow `after`, oldest first.
pub fn rewrites_after(
    view: &dyn View,
    after: Option<&QueuedRewrite>,
    limit: usize,
) -> Result<Vec<QueuedRewrite>, Error> {
    let queue = Queue::of(Table::PackRewriteQueue);
    let after = after.map(|rewrite| {
        let row = Table::PackRewrite.key(&[&scope_prefix(&rewrite.study), &rewrite.pack_id.0]);
        queue.key(rewrite.requested_at.0, &row)
    });
    let mut rewrites = Vec::new();
    for (key, _) in queue.scan(view, after, u64::MAX, limit)? {
        let (millis, row) = queue.split(&key)?;
        rewrites.push(parse_rewrite(row, millis)?);
    }
    Ok(rewrites)
}

fn parse_rewrite(row: &[u8], requested_millis: u64) -> Result<QueuedRewrite, Error> {
    Ok(QueuedRewrite {
        study: parse_scope(&row[Table::PackRewrite.key(&[]).len()..])?,
        pack_id: WriteId(*required("pack ID", row.last_chunk())?),
        requested_at: WallMillis(requested_millis),
    })
}

/// Returns whether an operator has paused automatic packing.
pub fn is_paused(view: &dyn View) -> Result<bool, Error> {
    Ok(view.get(&Table::PackingPaused.key(&[]))?.is_some())
}

pub(crate) fn set_paused(overlay: &mut Overlay<'_>, paused: bool) -> Outcome {
    let row = Table::PackingPaused.key(&[]);
    if paused {
        overlay.put(row, Vec::new());
    } else {
        overlay.delete(row);
    }
    Outcome::Done
}
