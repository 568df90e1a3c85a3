//! Point-in-time queries.
//!
//! Each change of the current version of a key adds a row to the **timeline** with the time and the
//! previous current version. The first row after a given time therefore names the version that was
//! current at that time. A key without such a row has not changed since.
//!
//! # Invariants
//!
//! - The first version of a key adds no row, because its commit time already shows that the key did
//!   not exist earlier. An ordinary write therefore costs nothing extra. Disposable objects, such
//!   as the parts of multipart uploads, add no rows either.
//! - A query as of a given time includes the changes made at exactly that time.

use bytes::Bytes;
use pacsvault_model::{
    catalog::{
        CommittedVersion, Error, Rejection, View,
        jobs::JOB_PREFIX,
        query::{self, CollectionRow, ListScope, Page, SeriesGroup},
    },
    documents::{CORRECTION, is_disposable},
    ids::{Date, LogIndex, ObjectKey, ObjectScope, Tenant, Uid, VersionNumber, WallMillis},
    limits::LIST_ROWS_MAX,
    wire::{parse, parse_fixed, parse_text, required, v1},
};

use crate::{
    context::CommandContext,
    keys,
    objects::{
        self, read_object, read_version, resolve, shared::SharedAttributeReader, visit_objects,
    },
    overlay::Overlay,
    state::{state, update_state},
    tables::{Table, parse_scope, read_message, scan_prefix, scope_prefix},
    trash::{self, TrashEntry},
    txn::Txn,
};

/// A page ends after examining this many objects and collections, which takes some tens of
/// milliseconds.
const ROWS_EXAMINED_MAX: usize = EXAMINED_PER_ROW_MAX * LIST_ROWS_MAX;
const EXAMINED_PER_ROW_MAX: usize = 8;
/// The first byte of a page token that resumes within a collection. It is followed by the number
/// and the size of the objects counted so far, as big-endian 64-bit integers, and an ordinary
/// token.
const PARTIAL_TOKEN_FORMAT: u8 = query::TOKEN_FORMAT + 1;

fn timeline_key(name: &[u8], millis: u64) -> Vec<u8> {
    Table::Timeline.key(&[name, &millis.to_be_bytes()])
}

fn has_history(record: &v1::StoredVersion) -> bool {
    record
        .commit
        .as_ref()
        .is_some_and(|commit| !is_disposable(&commit.media_type))
}

/// Returns the rejection for a query as of `time` if the history does not reach back that far.
pub fn out_of_range_rejection(
    view: &dyn View,
    time: WallMillis,
) -> Result<Option<Rejection>, Error> {
    let since = WallMillis(state(view)?.history_millis);
    let message = || {
        format!(
            "point-in-time history is available only from {}, when this cluster was recovered",
            Date(since)
        )
    };
    Ok((time < since).then(|| Rejection::NotAllowed(message())))
}

/// Returns the version that was current at `time`. It may have been purged since.
///
/// The view may change between reads, so the caller must read `object` first. A change after that
/// read is then found in the timeline.
pub(crate) fn current_at(
    view: &dyn View,
    name: &[u8],
    object: &v1::ObjectRecord,
    time: WallMillis,
) -> Result<Option<v1::StoredVersion>, Error> {
    let later_changes = view.scan(
        &timeline_key(name, time.0.saturating_add(1)),
        &timeline_key(name, u64::MAX),
        1,
    )?;
    let record = match later_changes.first() {
        None => object.current.clone(),
        Some((_, before)) => read_version(
            view,
            name,
            VersionNumber(u32::from_be_bytes(parse_fixed("version", before)?)),
        )?,
    };
    Ok(record.filter(|record| record.time_millis <= time.0))
}

/// Like [`current_at`], but returns `None` for a version that has been purged.
fn readable_at(
    view: &dyn View,
    name: &[u8],
    object: &v1::ObjectRecord,
    time: WallMillis,
) -> Result<Option<v1::StoredVersion>, Error> {
    let record = current_at(view, name, object, time)?.filter(|record| record.deleted.is_none());
    let highest = |record: &v1::StoredVersion| {
        Some(object.highest_version).filter(|highest_version| *highest_version > record.version)
    };
    Ok(record.map(|record| v1::StoredVersion {
        highest_version: highest(&record),
        ..record
    }))
}

/// Like [`objects::lookup`], but as of the given time if there is one. Versions that have been
/// purged since are omitted.
pub fn lookup(
    view: &dyn View,
    key: &ObjectKey,
    version: Option<VersionNumber>,
    as_of: Option<WallMillis>,
) -> Result<Option<CommittedVersion>, Error> {
    let Some(time) = as_of else {
        return objects::lookup(view, key, version);
    };
    let name = keys::object_name(key);
    let record = match version {
        None => readable_at(
            view,
            &name,
            &read_object(view, &name)?.unwrap_or_default(),
            time,
        )?,
        Some(version)
            if trash::deleted_at(view, &name, version.0)?
                .is_some_and(|deleted| deleted <= time) =>
        {
            None
        }
        Some(version) => read_version(view, &name, version)?
            .filter(|stored| stored.time_millis <= time.0 && stored.deleted.is_none()),
    };
    record.map(|record| resolve(view, record)).transpose()
}

/// Like [`objects::list`], but as of the given time if there is one. Versions that have been purged
/// since are omitted.
pub fn list(
    view: &dyn View,
    tenant: &Tenant,
    scope: &ListScope,
    page_token: &[u8],
    rows_max: usize,
    as_of: Option<WallMillis>,
) -> Result<Page, Error> {
    let Some(time) = as_of else {
        return objects::list(view, tenant, scope, page_token, rows_max);
    };
    let tenant_range = keys::listing_range(tenant, &ListScope::Everything);
    let first_bucket = keys::first_bucket(tenant);
    match scope {
        ListScope::Studies => list_collections(
            view,
            (tenant_range.0, first_bucket),
            page_token,
            rows_max,
            time,
        ),
        ListScope::Buckets => list_collections(
            view,
            (first_bucket, tenant_range.1),
            page_token,
            rows_max,
            time,
        ),
        _ => objects::list_with(view, tenant, scope, page_token, rows_max, |name, object| {
            readable_at(view, name, &object, time)
        }),
    }
}

/// Returns the totals of a study or bucket if none of its versions has changed after `time`.
fn totals_if_unchanged(
    view: &dyn View,
    scope: &ObjectScope,
    time: WallMillis,
) -> Result<Option<v1::CollectionRecord>, Error> {
    let Some(collection) = &scope.collection else {
        return Ok(None);
    };
    let totals: Option<v1::CollectionRecord> =
        read_message(view, &keys::collection(&scope.tenant, collection))?;
    Ok(totals.filter(|totals| totals.changed_millis <= time.0))
}

/// Returns the study or bucket of the first object in `from..to`, and the key range of all its
/// objects. Object rows remain after deletion, so this also finds collections that are now empty.
/// Packed instances have no object rows, but the row of their pack sorts after them.
fn next_collection(
    view: &dyn View,
    from: &[u8],
    to: &[u8],
) -> Result<Option<(ObjectScope, keys::Range)>, Error> {
    let Some((key, _)) = view.scan(from, to, 1)?.pop() else {
        return Ok(None);
    };
    collection_of(&key).map(Some)
}

/// Returns the study or bucket of an object key, and the key range of all its objects.
fn collection_of(key: &[u8]) -> Result<(ObjectScope, keys::Range), Error> {
    let scope = parse_scope(&key[1..])?;
    let object_range = keys::prefix_range(keys::object(&scope_prefix(&scope)));
    Ok((scope, object_range))
}

fn partial_token(totals: &v1::CollectionRecord, last_key: &[u8]) -> Vec<u8> {
    let mut token = vec![PARTIAL_TOKEN_FORMAT];
    token.extend(totals.objects.to_be_bytes());
    token.extend(totals.size_bytes.to_be_bytes());
    token.extend(query::token(last_key));
    token
}

/// Returns the totals and the ordinary token in a result of [`partial_token`], or `None` for any
/// other token.
fn split_partial_token(token: &[u8]) -> Option<(v1::CollectionRecord, &[u8])> {
    let rest = token.strip_prefix(&[PARTIAL_TOKEN_FORMAT])?;
    let (objects, rest) = rest.split_first_chunk()?;
    let (size_bytes, rest) = rest.split_first_chunk()?;
    let totals = v1::CollectionRecord {
        objects: u64::from_be_bytes(*objects),
        size_bytes: u64::from_be_bytes(*size_bytes),
        ..v1::CollectionRecord::default()
    };
    (!rest.is_empty()).then_some((totals, rest))
}

/// Lists the totals of studies or buckets at `time`. A collection that has changed since then is
/// counted object by object. That can take several pages, and its row appears on the last of them.
fn list_collections(
    view: &dyn View,
    range: keys::Range,
    page_token: &[u8],
    rows_max: usize,
    time: WallMillis,
) -> Result<Page, Error> {
    let rows_max = rows_max.clamp(1, LIST_ROWS_MAX);
    let examined_max = EXAMINED_PER_ROW_MAX * rows_max;
    let (mut partial_totals, page_token) = match split_partial_token(page_token) {
        Some((totals, token)) => (Some(totals), token),
        None => (None, page_token),
    };
    let mut from = objects::page_start(&range, page_token)?;
    let mut next = match partial_totals {
        // The previous page may have ended at the last object of its collection.
        Some(_) => Some(collection_of(&from).map_err(|_| Error::PageToken)?),
        None => next_collection(view, &from, &range.1)?,
    };
    let mut page = Page::default();
    let mut examined = 0;
    while let Some((scope, object_range)) = next {
        let unchanged = totals_if_unchanged(view, &scope, time)?;
        let mut totals = unchanged.or(partial_totals.take()).unwrap_or_default();
        if unchanged.is_none() {
            let remaining = (from.max(object_range.0), object_range.1.clone());
            let stopped_at = visit_objects(view, remaining, |name, object| {
                examined += 1;
                if let Some(commit) =
                    readable_at(view, name, &object, time)?.and_then(|record| record.commit)
                {
                    // The initial values come from the caller's token.
                    totals.objects = totals.objects.saturating_add(1);
                    totals.size_bytes = totals.size_bytes.saturating_add(commit.size_bytes);
                }
                Ok(examined < examined_max)
            })?;
            if let Some(last_key) = stopped_at {
                page.next_page_token = partial_token(&totals, &last_key);
                break;
            }
        }
        from = object_range.1;
        // If the collection has changed since `time`, the index of its last earlier change is
        // unknown. Use a synthetic index that depends on `time`, so that callers do not mistake
        // rows for different times as having equal content.
        let changed = LogIndex(
            unchanged.map_or(u64::MAX - time.0.min(u64::MAX / 2), |unchanged| {
                unchanged.changed_index
            }),
        );
        let v1::CollectionRecord {
            objects,
            size_bytes,
            ..
        } = totals;
        let row = |collection| CollectionRow {
            collection,
            objects,
            size_bytes,
            changed_index: changed,
        };
        page.collections
            .extend(scope.collection.filter(|_| objects > 0).map(row));
        examined += 1;
        if page.collections.len() >= rows_max || examined >= examined_max {
            page.next_page_token = query::token(&from);
            break;
        }
        next = next_collection(view, &from, &range.1)?;
    }
    Ok(page)
}

/// Returns whether a document of `study` is a correction at `as_of`, or at present if that is
/// `None`. Unlike a lookup of the correction, this function needs no keys.
pub fn has_correction(
    view: &dyn View,
    study: &ObjectScope,
    as_of: Option<WallMillis>,
) -> Result<bool, Error> {
    let documents = keys::object(&[&scope_prefix(study)[..], b"@"].concat());
    let found = visit_objects(view, keys::prefix_range(documents), |name, object| {
        let record = match as_of {
            Some(time) => readable_at(view, name, &object, time)?,
            None => object.current,
        };
        let commit = record.and_then(|record| record.commit);
        Ok(commit.is_none_or(|commit| commit.media_type != CORRECTION))
    })?;
    Ok(found.is_some())
}

/// Instances of a series group that a caller treats alike.
#[derive(Debug)]
pub struct ClassifiedGroup<C> {
    pub class: C,
    pub group: SeriesGroup,
    /// The time at which the oldest instance was stored.
    pub first_stored: WallMillis,
}

/// Like [`crate::studies::series_groups`], but as of the given time if there is one, and with each
/// group divided by the class of its SOP Instance UIDs. This function reads every instance of the study.
pub fn series_groups<C: PartialEq>(
    view: &dyn View,
    scope: &ObjectScope,
    as_of: Option<WallMillis>,
    classify: impl Fn(&Uid) -> C,
) -> Result<Vec<ClassifiedGroup<C>>, Error> {
    let study = required("study", scope.study())?;
    let mut groups: Vec<ClassifiedGroup<C>> = Vec::new();
    let range = keys::prefix_range(keys::object(&scope_prefix(scope)));
    visit_objects(view, range, |name, object| {
        let record = match as_of {
            Some(time) => readable_at(view, name, &object, time)?,
            None => object.current,
        };
        let Some(record) = record else {
            return Ok(true);
        };
        let time = WallMillis(record.time_millis);
        // Resolving the record would copy the stripes of its pack.
        let commit = required("commit", record.commit)?;
        let Some(v1::object_key::Name::Instance(uids)) = required("key", commit.key)?.name else {
            return Ok(true);
        };
        let class = classify(&parse_text("instance", &uids.instance)?);
        let ids = required("encryption", commit.encryption)?;
        let mut same_series = groups
            .iter_mut()
            .rev()
            .take_while(|known| known.group.series.as_str() == uids.series);
        let known = same_series.find(|known| {
            known.class == class
                && known.group.study_attributes == ids.study
                && known.group.series_attributes == ids.series
        });
        match known {
            Some(known) => {
                known.group.instances += 1;
                known.group.size_bytes += commit.size_bytes;
                known.first_stored = time.min(known.first_stored);
            }
            None => groups.push(ClassifiedGroup {
                class,
                group: SeriesGroup {
                    series: parse_text("series", &uids.series)?,
                    instances: 1,
                    size_bytes: commit.size_bytes,
                    study_attributes: ids.study,
                    series_attributes: ids.series,
                },
                first_stored: time,
            }),
        }
        Ok(true)
    })?;
    // Until here, the groups have only the IDs of their attributes.
    let mut shared = SharedAttributeReader::new(view);
    for ClassifiedGroup { group, .. } in &mut groups {
        for attributes in [&mut group.study_attributes, &mut group.series_attributes] {
            *attributes = shared.by_id(&scope.tenant, study, attributes)?;
        }
    }
    Ok(groups)
}

/// The difference between an object's earlier state and its current state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectChange {
    pub key: ObjectKey,
    /// The version that was current at the earlier time.
    pub previous_version: Option<u32>,
    pub current_version: Option<u32>,
    /// The highest version number that the object has had.
    pub highest_version: u32,
    /// Whether the previous version has been purged.
    pub purged: bool,
    /// The size of the previous version, or else of the latest one.
    pub size_bytes: u64,
    /// Whether the object is the correction of its study.
    pub correction: bool,
    /// Whether a job has written the object.
    pub is_from_job: bool,
}

/// One page of [`differences`].
#[derive(Debug, Default)]
pub struct Differences {
    /// The studies and buckets that were examined, in key order.
    pub scopes: Vec<ObjectScope>,
    pub changes: Vec<ObjectChange>,
    /// Empty on the last page.
    pub next_page_token: Bytes,
}

/// Returns whether objects of `study` were deleted after `time`, and no longer have records.
pub fn is_forgotten_since(
    view: &dyn View,
    study: &ObjectScope,
    time: WallMillis,
) -> Result<bool, Error> {
    let Some(name) = keys::purged_name(&scope_prefix(study)) else {
        return Ok(false);
    };
    Ok(!view
        .scan(
            &timeline_key(&name, time.0.saturating_add(1)),
            &timeline_key(&name, u64::MAX),
            1,
        )?
        .is_empty())
}

/// Returns one page of the objects in `scope` whose current state differs from their state at
/// `time`. A page never divides a study.
///
/// # Errors
///
/// Returns [`Error::PageToken`] if the token belongs to a different scope.
pub fn differences(
    view: &dyn View,
    scope: &ObjectScope,
    page_token: &[u8],
    time: WallMillis,
) -> Result<Differences, Error> {
    let range = keys::prefix_range(keys::object(&scope_prefix(scope)));
    let mut from = objects::page_start(&range, page_token)?;
    let mut page = Differences::default();
    let mut examined = 0;
    while let Some((collection, object_range)) = next_collection(view, &from, &range.1)? {
        let mut stopped_at = None;
        if totals_if_unchanged(view, &collection, time)?.is_none() {
            stopped_at = visit_objects(view, (from, object_range.1.clone()), |name, object| {
                page.changes.extend(difference(view, name, &object, time)?);
                examined += 1;
                Ok(collection.study().is_some()
                    || page.changes.len() < LIST_ROWS_MAX && examined < ROWS_EXAMINED_MAX)
            })?;
        }
        page.scopes.push(collection);
        from = object_range.1;
        examined += 1;
        if let Some(last) = stopped_at
            .or_else(|| (examined >= ROWS_EXAMINED_MAX && from < range.1).then(|| from.clone()))
        {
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
) -> Result<Option<ObjectChange>, Error> {
    let previous = current_at(view, name, object, time)?;
    let previous_version = previous.as_ref().map(|previous| previous.version);
    let current_version = object.current.as_ref().map(|current| current.version);
    let mut record = previous.or_else(|| object.current.clone());
    // A correction that was made and deleted since then must return with the instances of its study.
    let is_transient = record.is_none()
        && trash::deleted_at(view, name, object.highest_version)?
            .is_some_and(|deleted| deleted > time);
    if is_transient {
        record = read_version(view, name, VersionNumber(object.highest_version))?;
    }
    let Some(record) = record.filter(has_history) else {
        return Ok(None);
    };
    let commit = required("commit", record.commit)?;
    let correction = commit.media_type == CORRECTION;
    let is_changed = previous_version != current_version
        || (is_transient && correction)
        || (previous_version.is_some() && !deleted_since(view, name, time)?.is_empty());
    let change = ObjectChange {
        key: parse("key", commit.key)?,
        previous_version,
        current_version,
        highest_version: object.highest_version,
        purged: record.deleted.is_some(),
        size_bytes: commit.size_bytes,
        correction,
        is_from_job: record.origin.is_some_and(|origin| {
            origin.principal.starts_with("node/") && origin.on_behalf_of.starts_with(JOB_PREFIX)
        }),
    };
    Ok(is_changed.then_some(change))
}

/// Returns the versions of an object that existed at `time` and have been moved to the trash since.
pub(crate) fn deleted_since(
    view: &dyn View,
    name: &[u8],
    time: WallMillis,
) -> Result<Vec<TrashEntry>, Error> {
    let mut entries = Vec::new();
    for entry in TrashEntry::for_object(view, name)?
        .into_iter()
        .filter(|entry| entry.deleted_millis > time.0)
    {
        let record = read_version(view, name, entry.version)?;
        if record.is_some_and(|record| record.time_millis <= time.0) {
            entries.push(entry);
        }
    }
    Ok(entries)
}

/// Records that history is available only from now on. An empty catalog has no missing history, so
/// nothing is recorded for it.
pub(crate) fn start_history(
    overlay: &mut Overlay<'_>,
    context: CommandContext<'_>,
) -> Result<(), Error> {
    if scan_prefix(overlay, keys::all_objects().0, 1)?.is_empty() {
        return Ok(());
    }
    update_state(overlay, |state| state.history_millis = context.time.0)
}

/// Records that `version` was current before the first change of a key, which did not know about it.
pub(crate) fn set_first_version(
    overlay: &mut Overlay<'_>,
    name: &[u8],
    version: VersionNumber,
) -> Result<(), Error> {
    if let Some((row, _)) = scan_prefix(overlay, Table::Timeline.key(&[name]), 1)?.pop() {
        overlay.put(row, version.0.to_be_bytes().to_vec());
    }
    Ok(())
}

/// Adds a timeline row stating that `after` replaces the current version of `before` at `time`. If
/// a key changes several times within one millisecond, only the first change is recorded.
pub(crate) fn record_change(
    txn: &mut Txn<'_, '_>,
    name: &[u8],
    time: WallMillis,
    before: &v1::ObjectRecord,
    after: Option<&v1::StoredVersion>,
) -> Result<(), Error> {
    let version = |record: Option<&v1::StoredVersion>| record.map_or(0, |record| record.version);
    let row = timeline_key(name, time.0);
    let previous_version = version(before.current.as_ref());
    let is_tracked = before.highest_version > 0
        && previous_version != version(after)
        && before.current.iter().chain(after).any(has_history);
    if is_tracked && txn.overlay.get(&row)?.is_none() {
        txn.overlay
            .put(row, previous_version.to_be_bytes().to_vec());
    }
    Ok(())
}
