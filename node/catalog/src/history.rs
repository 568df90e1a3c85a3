//! Point-in-time queries.
//!
//! Each change of the current version of a key adds a row to the **timeline** with the time and the previous current
//! version. The first row after a given time therefore names the version that was current at that time. A key without
//! such a row has not changed since.
//!
//! **Invariants.**
//! - The first version of a key adds no row, because it did not exist before its own commit time. An ordinary write
//!   therefore costs nothing extra. Disposable objects add no rows either.
//! - A change at a given time is part of the catalog as of that time.

use pacsvault_model::{
    catalog::{
        CommittedVersion, Error, Rejection, View,
        query::{self, CollectionRow, Page, Scope, SeriesGroup},
    },
    documents::{CORRECTION, is_disposable},
    ids::{Date, Extent, LogIndex, ObjectKey, Tenant, Uid, VersionNumber, WallMillis},
    limits::LIST_ROWS_MAX,
    wire::{fixed, open, required, v1},
};

use crate::{
    context::At,
    keys,
    objects::{self, read_object, read_version, resolve},
    overlay::Overlay,
    state::{change_state, state},
    tables::{Table, extent, name, read, within},
    trash::{self, Trashed},
    txn::Txn,
};

/// Objects read at once.
const OBJECT_ROWS: usize = 128;
/// Objects and collections after which a page ends: some tens of milliseconds.
const SEEN_MAX: usize = 8 * LIST_ROWS_MAX;

fn timeline(name: &[u8], millis: u64) -> Vec<u8> {
    Table::Timeline.key(&[name, &millis.to_be_bytes()])
}

fn is_record(record: &v1::StoredVersion) -> bool {
    record.commit.as_ref().is_some_and(|seal| !is_disposable(&seal.media_type))
}

/// Returns the rejection for a query as of `time` if the history does not reach back that far.
pub fn unknown(view: &dyn View, time: WallMillis) -> Result<Option<Rejection>, Error> {
    let since = WallMillis(state(view)?.history_millis);
    let text =
        || format!("point-in-time history is available only from {}, when this cluster was recovered", Date(since));
    Ok((time < since).then(|| Rejection::NotAllowed(text())))
}

/// The record that was current at `time`. It may have been purged since. `object` must be read before: the view may move.
pub(crate) fn current_at(
    view: &dyn View,
    name: &[u8],
    object: &v1::ObjectRecord,
    time: WallMillis,
) -> Result<Option<v1::StoredVersion>, Error> {
    let later = view.scan(&timeline(name, time.0.saturating_add(1)), &timeline(name, u64::MAX), 1)?;
    let record = match later.first() {
        None => object.live.clone(),
        Some((_, before)) => read_version(view, name, VersionNumber(u32::from_be_bytes(fixed("version", before)?)))?,
    };
    Ok(record.filter(|record| record.time_millis <= time.0))
}

/// The same, if it can still be read.
fn shown_at(
    view: &dyn View,
    name: &[u8],
    object: &v1::ObjectRecord,
    time: WallMillis,
) -> Result<Option<v1::StoredVersion>, Error> {
    let record = current_at(view, name, object, time)?.filter(|record| record.deleted.is_none());
    let highest = |record: &v1::StoredVersion| Some(object.newest).filter(|newest| *newest > record.version);
    Ok(record.map(|record| v1::StoredVersion { highest_version: highest(&record), ..record }))
}

/// [`objects::lookup`] as of a time, or of now. What was purged since is absent.
pub fn lookup(
    view: &dyn View,
    key: &ObjectKey,
    version: Option<VersionNumber>,
    as_of: Option<WallMillis>,
) -> Result<Option<CommittedVersion>, Error> {
    let Some(time) = as_of else { return objects::lookup(view, key, version) };
    let name = keys::object_name(key);
    let record = match version {
        None => shown_at(view, &name, &read_object(view, &name)?.unwrap_or_default(), time)?,
        Some(version) if trash::deleted_at(view, &name, version.0)?.is_some_and(|deleted| deleted <= time) => None,
        Some(version) => {
            read_version(view, &name, version)?.filter(|it| it.time_millis <= time.0 && it.deleted.is_none())
        }
    };
    record.map(|record| resolve(view, record)).transpose()
}

/// [`objects::list`] as of a time, or of now. What was purged since is absent.
pub fn list(
    view: &dyn View,
    tenant: &Tenant,
    scope: &Scope,
    (page_token, rows_max): (&[u8], usize),
    as_of: Option<WallMillis>,
) -> Result<Page, Error> {
    let Some(time) = as_of else { return objects::list(view, tenant, scope, page_token, rows_max) };
    let all = keys::listed(tenant, &Scope::Everything);
    let buckets = keys::first_bucket(tenant);
    match scope {
        Scope::Studies => collections(view, (all.0, buckets), (page_token, rows_max), time),
        Scope::Buckets => collections(view, (buckets, all.1), (page_token, rows_max), time),
        _ => objects::list_of(view, tenant, scope, (page_token, rows_max), |name, it| shown_at(view, name, &it, time)),
    }
}

/// The sums of a study or bucket, if none of its versions has changed behind `time`.
fn unchanged(view: &dyn View, extent: &Extent, time: WallMillis) -> Result<Option<v1::CollectionRecord>, Error> {
    let Some(collection) = &extent.collection else { return Ok(None) };
    let sums: Option<v1::CollectionRecord> = read(view, &keys::collection(&extent.tenant, collection))?;
    Ok(sums.filter(|sums| sums.changed_millis <= time.0))
}

/// Passes the name and row of each object from `from` on to `each`, until that answers false. Answers the row at which it did.
fn walk(
    view: &dyn View,
    (mut from, to): keys::Range,
    mut each: impl FnMut(&[u8], v1::ObjectRecord) -> Result<bool, Error>,
) -> Result<Option<Vec<u8>>, Error> {
    loop {
        let rows = view.scan(&from, &to, OBJECT_ROWS)?;
        let is_end = rows.len() < OBJECT_ROWS;
        for (key, value) in rows {
            if !each(&key[1..], open("object record", &value)?)? {
                return Ok(Some(key));
            }
            from = keys::after(key);
        }
        if is_end {
            return Ok(None);
        }
    }
}

/// The study or bucket of the first object in `range`, with the rows of all its objects. Those rows stay when objects are deleted.
fn next_extent(view: &dyn View, (from, to): (&[u8], &[u8])) -> Result<Option<(Extent, keys::Range)>, Error> {
    let Some((key, _)) = view.scan(from, to, 1)?.pop() else { return Ok(None) };
    let extent = extent(&key[1..])?;
    let rows = keys::within(keys::object(&name(&extent)));
    Ok(Some((extent, rows)))
}

fn collections(
    view: &dyn View,
    range: keys::Range,
    (page_token, rows_max): (&[u8], usize),
    time: WallMillis,
) -> Result<Page, Error> {
    let (mut from, mut page, mut seen) = (objects::resume(&range, page_token)?, Page::default(), 0);
    while let Some((extent, rows)) = next_extent(view, (&from, &range.1))? {
        from = rows.1.clone();
        let known = unchanged(view, &extent, time)?;
        let mut sums = known.unwrap_or_default();
        if known.is_none() {
            walk(view, rows, |name, object| {
                seen += 1;
                if let Some(seal) = shown_at(view, name, &object, time)?.and_then(|record| record.commit) {
                    (sums.objects, sums.size_bytes) = (sums.objects + 1, sums.size_bytes + seal.size_bytes);
                }
                Ok(true)
            })?;
        }
        // Of what has changed since, nobody knows the entry before. No two such rows may pass for equal content.
        let changed = LogIndex(known.map_or(u64::MAX - time.0.min(u64::MAX / 2), |known| known.changed_index));
        let v1::CollectionRecord { objects, size_bytes, .. } = sums;
        let row = |collection| CollectionRow { collection, objects, size_bytes, changed };
        page.collections.extend(extent.collection.filter(|_| objects > 0).map(row));
        seen += 1;
        if page.collections.len() >= rows_max.clamp(1, LIST_ROWS_MAX) || seen >= SEEN_MAX {
            page.next_page_token = query::token(&from);
            break;
        }
    }
    Ok(page)
}

/// [`crate::studies::series_groups`] as of `time`; `None` when the study has not changed since.
pub fn series_groups(
    view: &dyn View,
    tenant: &Tenant,
    study: &Uid,
    time: WallMillis,
) -> Result<Option<Vec<SeriesGroup>>, Error> {
    let extent = Extent::of_study(tenant, study.clone());
    if unchanged(view, &extent, time)?.is_some() {
        return Ok(None);
    }
    let mut groups: Vec<SeriesGroup> = Vec::new();
    walk(view, keys::within(keys::object(&name(&extent))), |name, object| {
        let Some(record) = shown_at(view, name, &object, time)? else { return Ok(true) };
        let seal = resolve(view, record)?.commit;
        let Some(series) = seal.key.series().cloned() else { return Ok(true) };
        let (size_bytes, of_study, of_series) = (seal.size_bytes, seal.encryption.study, seal.encryption.series);
        let mut own = groups.iter_mut().rev().take_while(|group| group.series == series);
        match own.find(|group| group.of_study == of_study && group.of_series == of_series) {
            Some(group) => (group.instances, group.size_bytes) = (group.instances + 1, group.size_bytes + size_bytes),
            None => groups.push(SeriesGroup { series, instances: 1, size_bytes, of_study, of_series }),
        }
        Ok(true)
    })?;
    Ok(Some(groups))
}

/// A page of the objects in `extent` that are not as they were at `time`.
///
/// # Errors
/// [`Error::PageToken`] when the token is not of this extent.
pub fn differences(
    view: &dyn View,
    extent: &Extent,
    page_token: &[u8],
    time: WallMillis,
) -> Result<v1::ListChangesResponse, Error> {
    let range = keys::within(keys::object(&name(extent)));
    let (mut from, mut page, mut seen) = (objects::resume(&range, page_token)?, v1::ListChangesResponse::default(), 0);
    while let Some((one, rows)) = next_extent(view, (&from, &range.1))? {
        let mut stopped = None;
        if unchanged(view, &one, time)?.is_none() {
            stopped = walk(view, (from, rows.1.clone()), |name, object| {
                page.changes.extend(difference(view, name, &object, time)?);
                seen += 1;
                Ok(page.changes.len() < LIST_ROWS_MAX && seen < SEEN_MAX)
            })?;
        }
        (from, seen) = (rows.1, seen + 1);
        if let Some(last) = stopped.or_else(|| (seen >= SEEN_MAX && from < range.1).then(|| from.clone())) {
            page.next_page_token = query::token(&last).into();
            break;
        }
    }
    Ok(page)
}

fn difference(
    view: &dyn View,
    name: &[u8],
    object: &v1::ObjectRecord,
    time: WallMillis,
) -> Result<Option<v1::ObjectChange>, Error> {
    let then = current_at(view, name, object, time)?;
    let Some(record) = then.as_ref().or(object.live.as_ref()).filter(|record| is_record(record)) else {
        return Ok(None);
    };
    let seal = required("commit", record.commit.as_ref())?;
    let difference = v1::ObjectChange {
        key: seal.key.clone(),
        previous_version: then.as_ref().map(|then| then.version),
        current_version: object.live.as_ref().map(|live| live.version),
        trashed: deleted_since(view, name, time)?.len() as u64,
        purged: record.deleted.is_some(),
        size_bytes: seal.size_bytes,
        correction: seal.media_type == CORRECTION,
    };
    Ok(Some(difference)
        .filter(|it| it.previous_version != it.current_version || (it.trashed > 0 && it.previous_version.is_some())))
}

/// Versions that were stored at `time`, and are in the trash now.
pub(crate) fn deleted_since(view: &dyn View, name: &[u8], time: WallMillis) -> Result<Vec<Trashed>, Error> {
    let mut all = Vec::new();
    for one in Trashed::of_object(view, name)?.into_iter().filter(|one| one.deleted_millis > time.0) {
        let record = read_version(view, name, one.version)?;
        all.extend(record.filter(|record| record.time_millis <= time.0).map(|_| one));
    }
    Ok(all)
}

/// The past is kept from now on. A catalog that never held anything has none that could be missing.
pub(crate) fn begin(overlay: &mut Overlay<'_>, at: At<'_>) -> Result<(), Error> {
    if within(overlay, keys::all_objects().0, 1)?.is_empty() {
        return Ok(());
    }
    change_state(overlay, |state| state.history_millis = at.time.0)
}

/// Notes in the timeline that `after` takes the place of `before` as the current version, at `time`. Of several changes in one
/// millisecond the first counts.
pub(crate) fn note_change(
    txn: &mut Txn<'_, '_>,
    name: &[u8],
    time: WallMillis,
    before: &v1::ObjectRecord,
    after: Option<&v1::StoredVersion>,
) -> Result<(), Error> {
    let version = |record: Option<&v1::StoredVersion>| record.map_or(0, |record| record.version);
    let (row, was) = (timeline(name, time.0), version(before.live.as_ref()));
    let counts = before.newest > 0 && was != version(after) && before.live.iter().chain(after).any(is_record);
    if counts && txn.overlay.get(&row)?.is_none() {
        txn.overlay.put(row, was.to_be_bytes().to_vec());
    }
    Ok(())
}
