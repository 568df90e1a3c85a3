//! Lookups and listings of objects and their versions.
//!
//! **Invariants.** Queries are pure functions of a view, and their results are as current as that view. [`lookup`] and
//! [`list`] never return deleted versions. [`by_instance`] does, because it decides whether shards may be removed.
//! Every page is bounded.

pub(crate) mod live;
pub(crate) mod shared;

use std::collections::BTreeMap;

use bytes::Bytes;
use pacsvault_model::{
    catalog::{
        CommittedVersion, Error, View,
        query::{CollectionRow, Page, Scope, TOKEN_FORMAT, token},
    },
    documents::{DELETE_MARKER, is_disposable},
    ids::{Extent, LogIndex, ObjectKey, PlacementId, Tenant, VersionNumber, VolumeId, WriteId},
    limits::LIST_ROWS_MAX,
    wire::{fixed, frame, open, parse, required, stored, v1, volume_ids},
};
use shared::Shared;

use crate::{
    keys,
    overlay::Overlay,
    tables::{Table, name, read, values, within},
    trash::is_trashed,
};

/// Versions read at once.
const VERSION_ROWS: usize = 64;
/// A page ends early once its records pass this size: with the largest record below 16 MiB, it fits a message.
pub(crate) const PAGE_BYTES: usize = 1 << 20;
/// Rows read at once by a listing.
pub(crate) const SCAN_ROWS: usize = 128;
/// Rows that one page may look at; deleted objects are passed over, so a page may be short before the end.
pub(crate) const ROWS_SEEN_MAX: usize = 8 * LIST_ROWS_MAX;

/// Finds a sealed instance: this version, or the newest live one. `None` when absent or deleted, also when the deleted
/// version is named: content that was deleted is not served.
/// # Errors
/// The state is unreadable.
pub fn lookup(
    view: &dyn View,
    key: &ObjectKey,
    version: Option<VersionNumber>,
) -> Result<Option<CommittedVersion>, Error> {
    let name = keys::object_name(key);
    let record = match version {
        None => read_object(view, &name)?.and_then(|object| object.live),
        Some(version) if is_trashed(view, &name, version.0)? => None,
        Some(version) => read_version(view, &name, version)?,
    };
    match record {
        Some(record) if record.deleted.is_none() => resolve(view, record).map(Some),
        _ => Ok(None),
    }
}

/// Finds what an attempt sealed, deleted or not: `deleted` names the entry that allows to sweep its shards, which is also
/// so when the version lives on in another encoding. `None` means that no entry up to the view's has sealed it.
/// # Errors
/// The state is unreadable.
pub fn by_instance(view: &dyn View, instance: WriteId) -> Result<Option<CommittedVersion>, Error> {
    read_instance(view, instance)?.map(|record| resolve(view, record)).transpose()
}

/// The record that [`by_instance`] answers, as stored.
pub(crate) fn read_instance(view: &dyn View, instance: WriteId) -> Result<Option<v1::StoredVersion>, Error> {
    let Some(bytes) = view.get(&keys::instance(instance))? else { return Ok(None) };
    let found: v1::AttemptRecord = open("write record", &bytes)?;
    let gone = || Error::Inconsistent(format!("write {instance} is indexed, but its record is missing"));
    let record = read_version(view, &found.object, VersionNumber(found.version))?.ok_or_else(gone)?;
    if record.commit.as_ref().is_some_and(|seal| seal.write_id == instance.0[..]) {
        return Ok(Some(record));
    }
    // Another encoding took its place. It is asked for last, because the view may be of a store that moves: the row is
    // written together with what was just read.
    let bytes = view.get(&keys::replaced(instance))?.ok_or_else(gone)?;
    open("replaced record", &bytes).map(Some)
}

/// All tenants in which something was ever stored, in order. One seek for each.
///
/// # Errors
/// The state is unreadable.
pub fn tenants(view: &dyn View) -> Result<Vec<Tenant>, Error> {
    let ((mut from, to), mut all) = (keys::all_objects(), Vec::new());
    while let Some((key, _)) = view.scan(&from, &to, 1)?.pop() {
        let name = key[1..].split(|byte| *byte == 0).next().unwrap_or_default();
        let tenant = pacsvault_model::wire::text("tenant", &String::from_utf8_lossy(name))?;
        from = keys::listed(&tenant, &Scope::Everything).1;
        all.push(tenant);
    }
    Ok(all)
}

/// Lists what `scope` names in key order: newest live versions, or one row per study or bucket.
///
/// `page_token` is empty or from the page before; `rows_max` is held to
/// 1..=[`LIST_ROWS_MAX`]. One range scan; a page ends early after about 1 MiB of records, or after many deleted ones.
/// # Errors
/// [`Error::PageToken`] when the token is not of this listing; otherwise the state is unreadable.
pub fn list(
    view: &dyn View,
    tenant: &Tenant,
    scope: &Scope,
    page_token: &[u8],
    rows_max: usize,
) -> Result<Page, Error> {
    list_of(view, tenant, scope, (page_token, rows_max), |_, object| Ok(object.live))
}

/// [`list`] of the version that `shown` picks of each object, given its name and row.
pub(crate) fn list_of(
    view: &dyn View,
    tenant: &Tenant,
    scope: &Scope,
    (page_token, rows_max): (&[u8], usize),
    shown: impl Fn(&[u8], v1::ObjectRecord) -> Result<Option<v1::StoredVersion>, Error>,
) -> Result<Page, Error> {
    let range = keys::listed(tenant, scope);
    let collections = matches!(scope, Scope::Studies | Scope::Buckets);
    let rows_max = rows_max.clamp(1, LIST_ROWS_MAX);
    let mut from = resume(&range, page_token)?;
    let mut page = Page::default();
    let (mut bytes_listed, mut seen) = (0, 0);
    let (mut placements, mut shared) = (Placements::new(view), Shared::new(view));
    loop {
        let wanted = SCAN_ROWS.min(rows_max - page.collections.len() - page.instances.len());
        let rows = view.scan(&from, &range.1, wanted)?;
        if rows.len() < wanted && rows.is_empty() {
            return Ok(page);
        }
        let end = rows.len() < wanted;
        let count = rows.len();
        for (index, (key, value)) in rows.into_iter().enumerate() {
            if collections {
                page.collections.push(collection_row(&key, &value)?);
            } else if let Some(record) = shown(&key[1..], open("object record", &value)?)? {
                bytes_listed += prost::Message::encoded_len(&record) + record_growth(&record);
                let sealed = shared.complete(stored(record, &mut |id| placements.get(id))?)?;
                bytes_listed += sealed.commit.encryption.study.len() + sealed.commit.encryption.series.len();
                page.instances.push(sealed);
            }
            seen += 1;
            let full = page.collections.len() + page.instances.len() >= rows_max;
            let last = end && index + 1 == count;
            if !last && (full || bytes_listed >= PAGE_BYTES || seen >= ROWS_SEEN_MAX) {
                page.next_page_token = token(&key);
                return Ok(page);
            }
            from = keys::after(key);
        }
        if end {
            return Ok(page);
        }
    }
}

/// Interned placements, read once each.
pub(crate) struct Placements<'v> {
    view: &'v dyn View,
    known: BTreeMap<PlacementId, Vec<VolumeId>>,
}

impl<'v> Placements<'v> {
    pub(crate) fn new(view: &'v dyn View) -> Self {
        Self { view, known: BTreeMap::new() }
    }

    pub(crate) fn get(&mut self, id: PlacementId) -> Result<Vec<VolumeId>, Error> {
        if let Some(volumes) = self.known.get(&id) {
            return Ok(volumes.clone());
        }
        let bytes = self.view.get(&keys::placement(id))?;
        let bytes = bytes.ok_or_else(|| Error::Inconsistent(format!("placement {id} is missing")))?;
        let record: v1::PlacementRecord = open("placement record", &bytes)?;
        let volumes = volume_ids("volumes", &record.volumes)?;
        self.known.insert(id, volumes.clone());
        Ok(volumes)
    }
}

pub(crate) fn read_object(view: &dyn View, name: &[u8]) -> Result<Option<v1::ObjectRecord>, Error> {
    view.get(&keys::object(name))?.map(|bytes| open("object record", &bytes)).transpose()
}

/// The record of `version`: in the object's row while it is the newest live one, in a row of its own otherwise.
///
/// The view may be of a store that moves: between the two reads a delete can take the record out of the second row into
/// the first, where it was not yet looked for. So an absent row is believed at the second look only. For a third the
/// record would have to move to and fro in between, as a delete and a seal of the same key do it.
pub(crate) fn read_version(
    view: &dyn View,
    name: &[u8],
    version: VersionNumber,
) -> Result<Option<v1::StoredVersion>, Error> {
    for _look in 0..2 {
        let Some(object) = read_object(view, name)? else { return Ok(None) };
        if let Some(live) = object.live.filter(|live| live.version == version.0) {
            return Ok(Some(live));
        }
        if !(1..=object.newest).contains(&version.0) {
            return Ok(None);
        }
        if let Some(bytes) = view.get(&keys::version(name, version))? {
            return open("version record", &bytes).map(Some);
        }
    }
    Ok(None)
}

pub(crate) fn resolve(view: &dyn View, record: v1::StoredVersion) -> Result<CommittedVersion, Error> {
    let mut placements = Placements::new(view);
    Shared::new(view).complete(stored(record, &mut |id| placements.get(id))?)
}

fn collection_row(key: &[u8], value: &[u8]) -> Result<CollectionRow, Error> {
    let sums: v1::CollectionRecord = open("collection record", value)?;
    let (collection, changed) = (keys::parse_collection(key)?, LogIndex(sums.changed_index));
    Ok(CollectionRow { collection, objects: sums.objects, size_bytes: sums.size_bytes, changed })
}

/// Bytes that a stored record gains when its placements are written out.
fn record_growth(record: &v1::StoredVersion) -> usize {
    let Some(seal) = &record.commit else { return 0 };
    let shards = seal.code.as_ref().map_or(0, |code| code.data.saturating_add(code.parity) as usize);
    seal.stripes.len() * shards * 16
}

pub(crate) fn resume(range: &keys::Range, page_token: &[u8]) -> Result<Vec<u8>, Error> {
    match page_token.split_first() {
        None => Ok(range.0.clone()),
        Some((&TOKEN_FORMAT, key)) if range.0.as_slice() <= key && key < range.1.as_slice() => {
            Ok(keys::after(key.to_vec()))
        }
        Some(_) => Err(Error::PageToken),
    }
}

/// Live versions beside the object record, ascending.
pub(crate) fn older_live(view: &dyn View, name: &[u8]) -> Result<Vec<v1::StoredVersion>, Error> {
    let (mut from, to) = keys::versions(name);
    let mut live = Vec::new();
    loop {
        let rows = view.scan(&from, &to, VERSION_ROWS)?;
        let full = rows.len() == VERSION_ROWS;
        for (key, value) in rows {
            let record: v1::StoredVersion = open("version record", &value)?;
            if record.deleted.is_none() && !is_trashed(view, name, record.version)? {
                live.push(record);
            }
            from = keys::after(key);
        }
        if !full {
            return Ok(live);
        }
    }
}

/// How many objects a study or bucket has that are not deleted.
pub fn objects_in(view: &dyn View, extent: &Extent) -> Result<u64, Error> {
    let Some(collection) = &extent.collection else { return Ok(0) };
    let sums: Option<v1::CollectionRecord> = read(view, &keys::collection(&extent.tenant, collection))?;
    Ok(sums.map_or(0, |sums| sums.objects))
}

/// Of the versions of a key, the one that comes last in this order is current. One that was restored comes right behind all that were
/// there then.
pub(crate) fn precedence(record: &v1::StoredVersion) -> (u32, bool, u32) {
    (record.highest_version.unwrap_or(record.version), record.highest_version.is_some(), record.version)
}

/// Every record of a study or bucket, deleted and replaced ones too, with its row.
pub(crate) fn records(view: &dyn View, extent: &Extent) -> Result<Vec<(Vec<u8>, v1::StoredVersion)>, Error> {
    let mut all = Vec::new();
    for (row, value) in within(view, keys::object(&name(extent)), usize::MAX)? {
        all.extend(open::<v1::ObjectRecord>("object record", &value)?.live.map(|record| (row, record)));
    }
    for (row, value) in within(view, keys::versions(&name(extent)).0, usize::MAX)? {
        all.push((row, open("version record", &value)?));
    }
    let start = Table::Replaced.of(extent);
    for (row, _) in within(view, start.clone(), usize::MAX)? {
        let row = keys::replaced(WriteId(fixed("write_id", &row[start.len()..])?));
        all.extend(read(view, &row)?.map(|record| (row, record)));
    }
    Ok(all)
}

/// Every record that a study ever had.
pub fn ever_stored(view: &dyn View, study: &Extent) -> Result<Vec<CommittedVersion>, Error> {
    records(view, study)?.into_iter().map(|(_, record)| resolve(view, record)).collect()
}

/// All attributes that the instances of a study ever shared, encrypted.
pub fn ever_shared(view: &dyn View, study: &Extent) -> Result<Vec<Bytes>, Error> {
    let all: Vec<v1::SharedRecord> = values(view, keys::shared_of(&name(study)), usize::MAX)?;
    Ok(all.into_iter().map(|shared| shared.encrypted).collect())
}

/// The versions of a study that are neither deleted nor in the trash.
pub fn visible(view: &dyn View, study: &Extent) -> Result<Vec<v1::Delete>, Error> {
    let mut all = Vec::new();
    for (_, record) in records(view, study)? {
        let key = required("commit", record.commit)?.key;
        if record.deleted.is_none()
            && !is_trashed(view, &keys::object_name(&parse("key", key.clone())?), record.version)?
        {
            all.push(v1::Delete { key, version: Some(record.version) });
        }
    }
    Ok(all)
}

/// Whether deleting it is anybody's loss.
pub(crate) fn counts(record: &v1::StoredVersion) -> bool {
    record.commit.as_ref().is_none_or(|seal| !is_disposable(&seal.media_type))
}

/// Remembers a record that erasure must find, though no version leads to it.
pub(crate) fn note_replaced(overlay: &mut Overlay<'_>, extent: &Extent, instance: WriteId) {
    overlay.put(Table::Replaced.key(&[&name(extent), &instance.0]), Vec::new());
}

/// Whether a version says that its object is deleted.
pub fn is_marker(record: &v1::StoredVersion) -> bool {
    record.commit.as_ref().is_some_and(|seal| seal.media_type == DELETE_MARKER)
}

/// Whether S3 calls a version "null", and not by its number.
pub(crate) fn is_null(record: &v1::StoredVersion) -> bool {
    record.settings.as_ref().is_some_and(|terms| terms.is_null)
}

/// A null version of the object with this name has come out of the trash. The current or else the newest one stays null, and the others
/// go by their numbers.
pub(crate) fn keep_one_null(overlay: &mut Overlay<'_>, name: &[u8]) -> Result<(), Error> {
    let is_current_null = read_object(overlay, name)?.and_then(|object| object.live).as_ref().is_some_and(is_null);
    for record in older_live(overlay, name)?.into_iter().rev().filter(is_null).skip(usize::from(!is_current_null)) {
        let terms = record.settings.clone().map(|terms| v1::VersionSettings { is_null: false, ..terms });
        let record =
            v1::StoredVersion { settings: terms.filter(|terms| *terms != v1::VersionSettings::default()), ..record };
        overlay.put(keys::version(name, VersionNumber(record.version)), frame(&record));
    }
    Ok(())
}
