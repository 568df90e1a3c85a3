//! The work that waits for automatic packing: objects that are not packed yet, and packs that must
//! be rewritten because they contain purged versions.
//!
//! The queue is part of the catalog, so packing resumes after any crash or change of leader. The
//! backlog of objects is a derived table. Arrival times are rounded up to whole seconds.
//!
//! A bucket is queued like a study, but no query reads all of its objects or packs.

use pacsvault_model::{
    catalog::{CommittedVersion, Error, Outcome, View, view::Rows},
    ids::{ObjectScope, WallMillis, WriteId},
    wire::{decode_framed, parse_fixed, required, v1},
};

use crate::{
    derived::pack_backlog::backlog_key,
    keys, objects,
    overlay::Overlay,
    tables::{Table, parse_scope, read_message, scan_prefix, scope_prefix},
};

/// The most backlog rows that one count examines.
const COUNTED_ROWS_MAX: usize = 16_384;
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

/// Returns up to `limit` of the studies in the backlog that follow the study `after`.
pub fn studies(
    view: &dyn View,
    after: Option<&ObjectScope>,
    limit: usize,
) -> Result<Vec<QueuedStudy>, Error> {
    let (start, end) = backlog_range(None);
    let mut from = after.map_or(start, |study| backlog_range(Some(study)).1);
    let mut studies = Vec::new();
    while studies.len() < limit
        && let Some((first_key, _)) = view.scan(&from, &end, 1)?.pop()
    {
        let study = parse_scope(&first_key[1..])?;
        from = backlog_range(Some(&study)).1;
        // The study may have been packed since its first row was read.
        if let Some((last_key, _)) = view.last(&first_key, &from)? {
            studies.push(QueuedStudy {
                study,
                first_arrival: parse_arrival(&first_key)?,
                last_arrival: parse_arrival(&last_key)?,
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
    let (mut from, to) = backlog_range(study);
    let mut count = 0;
    for _ in 0..COUNTED_ROWS_MAX / SCAN_ROWS {
        let rows = view.scan(&from, &to, SCAN_ROWS)?;
        for (key, value) in &rows {
            if parse_arrival(key)? <= cutoff {
                count += decode_framed::<Backlog>("packing backlog record", value)?.instances;
            }
        }
        from = match rows.into_iter().nth(SCAN_ROWS - 1) {
            Some((last, _)) if parse_arrival(&last)? <= cutoff => keys::after(last),
            // The remaining rows of this study or bucket are even later.
            Some((last, _)) => backlog_range(Some(&parse_scope(&last[1..])?)).1,
            None => return Ok(count),
        };
    }
    Ok(totals(view)?.instances)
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
    let (mut from, to) = if is_bucket {
        let (_, end) = keys::prefix_range(keys::pack_backlog_second(&prefix, cutoff.0));
        (keys::pack_backlog(&prefix), end)
    } else {
        keys::prefix_range(keys::object(&prefix))
    };
    let mut resolver = objects::Resolver::new(view);
    let mut versions = Vec::new();
    loop {
        let rows = view.scan(&from, &to, SCAN_ROWS)?;
        let is_last_page = rows.len() < SCAN_ROWS;
        for (key, value) in rows {
            let object: v1::ObjectRecord = if is_bucket {
                let (_, name) = split_backlog_key(&key)?;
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
            from = keys::after(key);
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
    let table = Table::PackRewrite.key(&[]);
    let prefix = study.map_or(table, |study| Table::PackRewrite.scope_key(study));
    parse_rewrites(scan_prefix(view, prefix, limit)?)
}

/// Returns up to `limit` of the packs that must be rewritten in the studies that follow `after`.
pub fn rewrites_after(
    view: &dyn View,
    after: Option<&ObjectScope>,
    limit: usize,
) -> Result<Vec<QueuedRewrite>, Error> {
    let (start, end) = keys::prefix_range(Table::PackRewrite.key(&[]));
    let from = after.map_or(start, |study| {
        keys::prefix_range(Table::PackRewrite.scope_key(study)).1
    });
    parse_rewrites(view.scan(&from, &end, limit)?)
}

fn parse_rewrites(rows: Rows) -> Result<Vec<QueuedRewrite>, Error> {
    let table_bytes = Table::PackRewrite.key(&[]).len();
    let mut rewrites = Vec::new();
    for (key, value) in rows {
        rewrites.push(QueuedRewrite {
            study: parse_scope(&key[table_bytes..])?,
            pack_id: WriteId(parse_suffix(&key)?),
            requested_at: WallMillis(u64::from_be_bytes(parse_fixed("time", &value)?)),
        });
    }
    Ok(rewrites)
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

/// Returns the backlog rows of `study` or of all studies, without the row of the totals.
fn backlog_range(study: Option<&ObjectScope>) -> keys::Range {
    let prefix = keys::pack_backlog(&study.map(scope_prefix).unwrap_or_default());
    let (from, to) = keys::prefix_range(prefix);
    (keys::after(from), to)
}

/// Returns the second in the key of a backlog row and, in a bucket, the rest of the object name.
fn split_backlog_key(key: &[u8]) -> Result<(u64, &[u8]), Error> {
    let rest = &key[1 + keys::collection_prefix(&key[1..]).len()..];
    let (second, name) = required("arrival", rest.split_first_chunk())?;
    Ok((u64::from_be_bytes(*second), name))
}

fn parse_arrival(key: &[u8]) -> Result<WallMillis, Error> {
    let (second, _) = split_backlog_key(key)?;
    Ok(WallMillis(second.saturating_mul(1_000)))
}

fn parse_suffix<const N: usize>(key: &[u8]) -> Result<[u8; N], Error> {
    Ok(parse_fixed("key", &key[key.len().saturating_sub(N)..])?)
}
