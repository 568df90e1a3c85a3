//! Lookups and listings of objects and their versions.
//!
//! The current version of an object is stored in the object's row, and every other version in a row
//! of its own. A version is *live* until it is purged or replaced by another encoding. The
//! object rows of packed instances are replaced by compact chunks, which this module expands.
//!
//! # Invariants
//!
//! - Queries are pure functions of a view, and their results are as current as that view.
//! - [`lookup`] and [`list`] never return deleted versions. [`by_write_id`] does return them,
//!   because garbage collection uses it to decide whether shards may be removed.
//! - A pack is not an object. It is found by its write ID, but not by its key.
//! - Every page is bounded.

pub(crate) mod chunks;
mod columns;
pub(crate) mod live;
pub(crate) mod members;
pub(crate) mod packed_uids;
mod scan;
pub(crate) mod shared;

use std::collections::{BTreeMap, btree_map::Entry};

use bytes::Bytes;
use pacsvault_model::{
    catalog::{
        CommittedVersion, Error, View,
        query::{CollectionRow, ListScope, Page, TOKEN_FORMAT, token},
    },
    documents::{DELETE_MARKER, is_disposable},
    ids::{
        LogIndex, ObjectKey, ObjectScope, PlacementId, Tenant, VersionNumber, VolumeId, WallMillis,
        WriteId,
    },
    limits::LIST_ROWS_MAX,
    wire::{
        decode_framed, encode_framed, parse, parse_fixed, parse_stored_version, parse_volume_ids,
        required, v1,
    },
};
pub(crate) use scan::{SCAN_ROWS, visit_objects};
use shared::SharedAttributeReader;

use crate::{
    keys,
    overlay::Overlay,
    tables::{Table, read_message, scan_messages, scan_prefix, scope_prefix},
    trash::is_trashed,
};

/// The number of version rows read per scan.
const VERSION_ROWS: usize = 64;
/// A page ends once its records exceed this size. The largest record is below 16 MiB, so a page
/// always fits into one message.
pub(crate) const PAGE_BYTES: usize = 1 << 20;
/// The most rows that one page examines. Deleted objects are examined but not listed, so a page may
/// be short even if more pages follow.
pub(crate) const ROWS_EXAMINED_MAX: usize = 8 * LIST_ROWS_MAX;

/// Returns the given version of `key`, or its current version. Returns `None` if the version does
/// not exist, is in the trash or has been purged.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn lookup(
    view: &dyn View,
    key: &ObjectKey,
    version: Option<VersionNumber>,
) -> Result<Option<CommittedVersion>, Error> {
    let name = keys::object_name(key);
    let record = match version {
        None => read_object(view, &name)?.and_then(|object| object.current),
        Some(version) if is_trashed(view, &name, version.0)? => None,
        Some(version) => read_version(view, &name, version)?,
    };
    match record {
        Some(record) if record.deleted.is_none() => resolve(view, record).map(Some),
        _ => Ok(None),
    }
}

/// Returns the version that a write committed, even if it was deleted. `None` means that no entry
/// in the view has committed the write.
///
/// If the `deleted` field of the result is set, it names the entry that authorizes garbage
/// collection of the write's shards. The field is set when the version is purged, and also when the
/// write is replaced by another encoding of the same version or released by packing. A released
/// write is forgotten after its write window.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn by_write_id(view: &dyn View, write_id: WriteId) -> Result<Option<CommittedVersion>, Error> {
    read_by_write_id(view, write_id)?
        .map(|record| resolve(view, record))
        .transpose()
}

/// Like [`by_write_id`], but returns the record in its stored form.
pub(crate) fn read_by_write_id(
    view: &dyn View,
    write_id: WriteId,
) -> Result<Option<v1::StoredVersion>, Error> {
    let Some(bytes) = view.get(&keys::write(write_id))? else {
        return Ok(None);
    };
    let index_record: v1::WriteRecord = decode_framed("write record", &bytes)?;
    let is_released = index_record.object.is_empty();
    let version = VersionNumber(index_record.version);
    if !is_released
        && let Some(record) = read_version_or_pack(view, &index_record.object, version)?
        && record
            .commit
            .as_ref()
            .is_some_and(|commit| commit.write_id == write_id.0[..])
    {
        return Ok(Some(record));
    }
    // Another encoding has replaced the write. The view may change between reads, so the row of the
    // replaced record must be read last. That row is written in the same batch as the replacement
    // that was just read, so it now exists, unless it has expired together with the index row.
    match view.get(&keys::replaced(write_id))? {
        Some(bytes) => decode_framed("replaced record", &bytes).map(Some),
        None if view.get(&keys::write(write_id))?.is_none() => Ok(None),
        None => Err(Error::Inconsistent(format!(
            "write {write_id} is indexed, but its record is missing"
        ))),
    }
}

/// Like [`read_version`], but also finds the record of a pack.
pub(crate) fn read_version_or_pack(
    view: &dyn View,
    name: &[u8],
    version: VersionNumber,
) -> Result<Option<v1::StoredVersion>, Error> {
    if keys::is_pack_name(name) {
        return Ok(members::read_pack(view, name)?.filter(|pack| pack.version == version.0));
    }
    read_version(view, name, version)
}

/// Returns all tenants that have ever stored an object, in order. It costs one seek per tenant.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn tenants(view: &dyn View) -> Result<Vec<Tenant>, Error> {
    let mut tenants = std::collections::BTreeSet::new();
    // A tenant whose content is all nearline has no objects yet.
    for (mut from, to) in [keys::all_objects(), keys::all_collections()] {
        while let Some((key, _)) = view.scan(&from, &to, 1)?.pop() {
            let name = key[1..].split(|byte| *byte == 0).next().unwrap_or_default();
            from = keys::prefix_range([&key[..1], name, &[0]].concat()).1;
            let name = String::from_utf8_lossy(name);
            tenants.insert(pacsvault_model::wire::parse_text("tenant", &name)?);
        }
    }
    Ok(Vec::from_iter(tenants))
}

/// Returns one page of `scope` in key order: either current versions, or one row per study or
/// bucket.
///
/// `page_token` is empty or comes from the previous page. `rows_max` is clamped to
/// 1..=[`LIST_ROWS_MAX`]. A page ends early after about 1 MiB of records, or after skipping many
/// deleted objects.
///
/// # Errors
///
/// Returns [`Error::PageToken`] if the token belongs to a different listing. Also fails if the
/// stored state is unreadable.
pub fn list(
    view: &dyn View,
    tenant: &Tenant,
    scope: &ListScope,
    page_token: &[u8],
    rows_max: usize,
) -> Result<Page, Error> {
    list_with(view, tenant, scope, page_token, rows_max, |_, object| {
        Ok(object.current)
    })
}

/// Like [`list`], but `select_version` chooses the version to list from the name and record of each
/// object.
pub(crate) fn list_with(
    view: &dyn View,
    tenant: &Tenant,
    scope: &ListScope,
    page_token: &[u8],
    rows_max: usize,
    select_version: impl Fn(&[u8], v1::ObjectRecord) -> Result<Option<v1::StoredVersion>, Error>,
) -> Result<Page, Error> {
    let range = keys::listing_range(tenant, scope);
    let range = (page_start(&range, page_token)?, range.1);
    let rows_max = rows_max.clamp(1, LIST_ROWS_MAX);
    let mut page = Page::default();
    if !keys::is_object(&range.0) {
        for (key, value) in view.scan(&range.0, &range.1, rows_max)? {
            page.collections.push(collection_row(&key, &value)?);
            if page.collections.len() == rows_max {
                page.next_page_token = token(&key);
            }
        }
        return Ok(page);
    }
    let mut bytes_listed = 0;
    let mut examined = 0;
    let mut resolver = Resolver::new(view);
    let last_key = scan::scan(view, range, SCAN_ROWS.min(rows_max), |name, object| {
        if let Some(record) = select_version(name, object)? {
            let record = resolver.join_pack(record)?;
            bytes_listed += prost::Message::encoded_len(&record) + placement_bytes(&record);
            let committed = resolver.expand(record)?;
            let encryption = &committed.commit.encryption;
            bytes_listed += encryption.study.len() + encryption.series.len();
            page.versions.push(committed);
        }
        examined += 1;
        Ok(page.versions.len() < rows_max
            && bytes_listed < PAGE_BYTES
            && examined < ROWS_EXAMINED_MAX)
    })?;
    page.next_page_token = last_key.map(|key| token(&key)).unwrap_or_default();
    Ok(page)
}

/// Converts stored records to [`CommittedVersion`]s, and caches the rows that they share.
pub(crate) struct Resolver<'v> {
    view: &'v dyn View,
    placements: PlacementReader<'v>,
    shared: SharedAttributeReader<'v>,
    packs: BTreeMap<ObjectKey, v1::StoredVersion>,
}

impl<'v> Resolver<'v> {
    pub(crate) fn new(view: &'v dyn View) -> Self {
        Self {
            view,
            placements: PlacementReader::new(view),
            shared: SharedAttributeReader::new(view),
            packs: BTreeMap::new(),
        }
    }

    pub(crate) fn resolve(&mut self, record: v1::StoredVersion) -> Result<CommittedVersion, Error> {
        let record = self.join_pack(record)?;
        self.expand(record)
    }

    /// Adds the fields of its pack to the record of a live member.
    fn join_pack(&mut self, record: v1::StoredVersion) -> Result<v1::StoredVersion, Error> {
        if record.deleted.is_some() || members::pack_id(&record).is_none() {
            return Ok(record);
        }
        let pack = match self.packs.entry(members::key_of_pack(&record)?) {
            Entry::Occupied(cached) => cached.into_mut(),
            Entry::Vacant(vacant) => {
                let pack = members::require_pack(self.view, vacant.key())?;
                vacant.insert(pack)
            }
        };
        members::join(record, pack.clone())
    }

    /// Loads the placements and the shared attributes of a record.
    fn expand(&mut self, record: v1::StoredVersion) -> Result<CommittedVersion, Error> {
        let committed = parse_stored_version(record, &mut |id| self.placements.get(id))?;
        self.shared.expand(committed)
    }
}

/// Resolves placement IDs to volumes, and reads each placement only once.
pub(crate) struct PlacementReader<'v> {
    view: &'v dyn View,
    cache: BTreeMap<PlacementId, Vec<VolumeId>>,
}

impl<'v> PlacementReader<'v> {
    pub(crate) fn new(view: &'v dyn View) -> Self {
        Self {
            view,
            cache: BTreeMap::new(),
        }
    }

    pub(crate) fn get(&mut self, id: PlacementId) -> Result<Vec<VolumeId>, Error> {
        if let Some(volumes) = self.cache.get(&id) {
            return Ok(volumes.clone());
        }
        let bytes = self.view.get(&keys::placement(id))?;
        let bytes =
            bytes.ok_or_else(|| Error::Inconsistent(format!("placement {id} is missing")))?;
        let record: v1::PlacementRecord = decode_framed("placement record", &bytes)?;
        let volumes = parse_volume_ids("volumes", &record.volumes)?;
        self.cache.insert(id, volumes.clone());
        Ok(volumes)
    }
}

/// Returns the state of an object from its row or, if it is packed, from its chunk. In a study that was
/// purged, any other object counts as deleted, so that no version number is used again.
pub(crate) fn read_object(view: &dyn View, name: &[u8]) -> Result<Option<v1::ObjectRecord>, Error> {
    if keys::is_pack_name(name) {
        return Ok(None);
    }
    match read_object_row(view, name)? {
        Some(object) => Ok(Some(object)),
        None => match chunks::find(view, name)? {
            Some(object) => Ok(Some(object)),
            None => keys::purged_name(keys::collection_prefix(name))
                .map_or(Ok(None), |purged| read_object_row(view, &purged)),
        },
    }
}

fn read_object_row(view: &dyn View, name: &[u8]) -> Result<Option<v1::ObjectRecord>, Error> {
    view.get(&keys::object(name))?
        .map(|bytes| decode_framed("object record", &bytes))
        .transpose()
}

/// Returns the record of `version`, which is in the object's row while it is current and in its own
/// row otherwise.
///
/// The view may change between the two reads: a deletion can make the version current and move it
/// to the object's row after that row was read. The lookup is therefore attempted twice. Both
/// attempts can miss only if the record moves back and forth in between, which takes a deletion and
/// a commit of the same key.
pub(crate) fn read_version(
    view: &dyn View,
    name: &[u8],
    version: VersionNumber,
) -> Result<Option<v1::StoredVersion>, Error> {
    for _attempt in 0..2 {
        let Some(object) = read_object(view, name)? else {
            return Ok(None);
        };
        if let Some(current) = object
            .current
            .filter(|current| current.version == version.0)
        {
            return Ok(Some(current));
        }
        if !(1..=object.highest_version).contains(&version.0) {
            return Ok(None);
        }
        if let Some(bytes) = view.get(&keys::version(name, version))? {
            return decode_framed("version record", &bytes).map(Some);
        }
    }
    Ok(None)
}

/// Converts a stored record to a [`CommittedVersion`] by loading its pack, placements and shared
/// attributes.
pub(crate) fn resolve(
    view: &dyn View,
    record: v1::StoredVersion,
) -> Result<CommittedVersion, Error> {
    Resolver::new(view).resolve(record)
}

fn collection_row(key: &[u8], value: &[u8]) -> Result<CollectionRow, Error> {
    let totals: v1::CollectionRecord = decode_framed("collection record", value)?;
    let collection = keys::parse_collection(key)?;
    let changed = LogIndex(totals.changed_index);
    Ok(CollectionRow {
        collection,
        objects: totals.objects,
        size_bytes: totals.size_bytes,
        changed_index: changed,
    })
}

/// Returns the number of bytes by which a stored record grows when its placement IDs are expanded
/// to volumes.
fn placement_bytes(record: &v1::StoredVersion) -> usize {
    let Some(commit) = &record.commit else {
        return 0;
    };
    let shards = commit
        .code
        .as_ref()
        .map_or(0, |code| code.data.saturating_add(code.parity) as usize);
    commit.stripes.len() * shards * 16
}

pub(crate) fn page_start(range: &keys::Range, page_token: &[u8]) -> Result<Vec<u8>, Error> {
    match page_token.split_first() {
        None => Ok(range.0.clone()),
        Some((&TOKEN_FORMAT, key)) if range.0.as_slice() <= key && key < range.1.as_slice() => {
            Ok(keys::after(key.to_vec()))
        }
        Some(_) => Err(Error::PageToken),
    }
}

/// Returns the noncurrent versions of an object that are neither purged nor in the trash, in
/// ascending order.
pub(crate) fn noncurrent_versions(
    view: &dyn View,
    name: &[u8],
) -> Result<Vec<v1::StoredVersion>, Error> {
    let (mut from, to) = keys::versions(name);
    let mut versions = Vec::new();
    loop {
        let rows = view.scan(&from, &to, VERSION_ROWS)?;
        let is_full = rows.len() == VERSION_ROWS;
        for (key, value) in rows {
            let record: v1::StoredVersion = decode_framed("version record", &value)?;
            if record.deleted.is_none() && !is_trashed(view, name, record.version)? {
                versions.push(record);
            }
            from = keys::after(key);
        }
        if !is_full {
            return Ok(versions);
        }
    }
}

/// Returns the number of objects in a study or bucket that have a current version.
pub fn object_count(view: &dyn View, scope: &ObjectScope) -> Result<u64, Error> {
    Ok(collection_totals(view, scope)?.objects)
}

/// Returns the totals of a study or bucket, which are zero if it has no current version.
pub fn collection_totals(
    view: &dyn View,
    scope: &ObjectScope,
) -> Result<v1::CollectionRecord, Error> {
    let Some(collection) = &scope.collection else {
        return Ok(v1::CollectionRecord::default());
    };
    Ok(read_message(view, &keys::collection(&scope.tenant, collection))?.unwrap_or_default())
}

/// Returns whether a study or bucket has ever had an object.
pub fn has_records(view: &dyn View, scope: &ObjectScope) -> Result<bool, Error> {
    // A study with chunks also has the object row of a pack or of a deleted instance.
    Ok(!scan_prefix(view, keys::object(&scope_prefix(scope)), 1)?.is_empty())
}

/// Returns the sort key that decides which version of an object is current: the greatest one wins.
/// A restored version sorts directly after all versions that existed when it was restored.
pub(crate) fn precedence(record: &v1::StoredVersion) -> (u32, bool, u32) {
    (
        record.highest_version.unwrap_or(record.version),
        record.highest_version.is_some(),
        record.version,
    )
}

/// Version records, each with its row key.
type KeyedRecords = Vec<(Vec<u8>, v1::StoredVersion)>;

/// Returns the records of the active packs of a study or bucket.
pub(crate) fn pack_records(view: &dyn View, scope: &ObjectScope) -> Result<KeyedRecords, Error> {
    let mut records = Vec::new();
    for (row, value) in scan_prefix(view, keys::packs(&scope_prefix(scope)).0, usize::MAX)? {
        let object: v1::ObjectRecord = decode_framed("object record", &value)?;
        records.extend(object.current.map(|record| (row, record)));
    }
    Ok(records)
}

/// Returns the current, noncurrent and deleted version records of a study or bucket.
pub(crate) fn version_records(view: &dyn View, scope: &ObjectScope) -> Result<KeyedRecords, Error> {
    let prefix = scope_prefix(scope);
    let mut records = Vec::new();
    visit_objects(
        view,
        keys::prefix_range(keys::object(&prefix)),
        |name, object| {
            records.extend(object.current.map(|record| (keys::object(name), record)));
            Ok(true)
        },
    )?;
    for (row, value) in scan_prefix(view, keys::versions(&prefix).0, usize::MAX)? {
        records.push((row, decode_framed("version record", &value)?));
    }
    Ok(records)
}

/// Returns every record of a study or bucket, including packs and deleted, replaced and released
/// records.
pub(crate) fn all_records(view: &dyn View, scope: &ObjectScope) -> Result<KeyedRecords, Error> {
    let mut records = pack_records(view, scope)?;
    records.extend(version_records(view, scope)?);
    let prefix = Table::Replaced.scope_key(scope);
    for (row, _) in scan_prefix(view, prefix.clone(), usize::MAX)? {
        let row = keys::replaced(WriteId(parse_fixed("write_id", &row[prefix.len()..])?));
        records.extend(read_message(view, &row)?.map(|record| (row, record)));
    }
    Ok(records)
}

/// Returns every version record of a study, including packs and deleted and replaced records.
pub fn all_versions(view: &dyn View, study: &ObjectScope) -> Result<Vec<CommittedVersion>, Error> {
    let mut resolver = Resolver::new(view);
    all_records(view, study)?
        .into_iter()
        .map(|(_, record)| resolver.resolve(record))
        .collect()
}

/// Returns all encrypted shared attributes of a study, including those of deleted instances.
pub fn all_shared_attributes(view: &dyn View, study: &ObjectScope) -> Result<Vec<Bytes>, Error> {
    let records: Vec<v1::SharedRecord> =
        scan_messages(view, keys::shared_prefix(&scope_prefix(study)), usize::MAX)?;
    Ok(records.into_iter().map(|shared| shared.encrypted).collect())
}

/// An object with its versions that are neither purged nor in the trash.
pub(crate) struct VisibleObject {
    pub key: ObjectKey,
    pub record: v1::ObjectRecord,
    pub versions: Vec<v1::StoredVersion>,
}

pub(crate) fn visible_objects(
    view: &dyn View,
    study: &ObjectScope,
) -> Result<Vec<VisibleObject>, Error> {
    let mut objects = Vec::new();
    visit_objects(
        view,
        keys::prefix_range(keys::object(&scope_prefix(study))),
        |name, record| {
            if let Some(current) = record.current.clone() {
                let key = parse(
                    "key",
                    required("commit", current.commit.as_ref())?.key.clone(),
                )?;
                let mut versions = if record.highest_version > 1 {
                    noncurrent_versions(view, name)?
                } else {
                    Vec::new()
                };
                versions.push(current);
                objects.push(VisibleObject {
                    key,
                    record,
                    versions,
                });
            }
            Ok(true)
        },
    )?;
    Ok(objects)
}

/// Returns the numbers of the versions of `key` that are neither purged nor in the trash.
pub fn visible_versions(view: &dyn View, key: &ObjectKey) -> Result<Vec<VersionNumber>, Error> {
    let name = keys::object_name(key);
    let mut versions = noncurrent_versions(view, &name)?;
    versions.extend(read_object(view, &name)?.and_then(|object| object.current));
    Ok(versions
        .iter()
        .map(|record| VersionNumber(record.version))
        .collect())
}

/// Returns the catalog time at which the newest instance of `study` was stored, or 0 if it has none.
pub fn last_instance_time(view: &dyn View, study: &ObjectScope) -> Result<WallMillis, Error> {
    let mut latest_millis = 0;
    for (_, record) in version_records(view, study)? {
        let key: ObjectKey = parse("key", required("commit", record.commit)?.key)?;
        if key.is_instance() {
            latest_millis = latest_millis.max(record.time_millis);
        }
    }
    Ok(WallMillis(latest_millis))
}

/// Returns whether the deletion safeguards apply to a version, which is the case unless it is
/// disposable, such as a part of a multipart upload.
pub(crate) fn is_protected(record: &v1::StoredVersion) -> bool {
    record
        .commit
        .as_ref()
        .is_none_or(|commit| !is_disposable(&commit.media_type))
}

/// Indexes a replaced encoding under its scope. No version refers to it, but erasure must be able
/// to find it.
pub(crate) fn index_replaced(overlay: &mut Overlay<'_>, scope: &ObjectScope, write_id: WriteId) {
    overlay.put(
        Table::Replaced.key(&[&scope_prefix(scope), &write_id.0]),
        Vec::new(),
    );
}

/// Returns whether a version is an S3 delete marker.
pub fn is_delete_marker(record: &v1::StoredVersion) -> bool {
    record
        .commit
        .as_ref()
        .is_some_and(|commit| commit.media_type == DELETE_MARKER)
}

/// Returns whether S3 identifies a version as `null` instead of by its number.
pub(crate) fn is_null_version(record: &v1::StoredVersion) -> bool {
    record
        .settings
        .as_ref()
        .is_some_and(|settings| settings.is_null)
}

/// Ensures that an object has at most one null version after one was restored from the trash. The
/// current version stays null if it is null, and otherwise the newest null version does. The others
/// become numbered versions.
pub(crate) fn keep_one_null(overlay: &mut Overlay<'_>, name: &[u8]) -> Result<(), Error> {
    let is_current_null = read_object(overlay, name)?
        .and_then(|object| object.current)
        .as_ref()
        .is_some_and(is_null_version);
    for record in noncurrent_versions(overlay, name)?
        .into_iter()
        .rev()
        .filter(is_null_version)
        .skip(usize::from(!is_current_null))
    {
        let settings = record.settings.clone().map(|settings| v1::VersionSettings {
            is_null: false,
            ..settings
        });
        let record = v1::StoredVersion {
            settings: settings.filter(|settings| *settings != v1::VersionSettings::default()),
            ..record
        };
        overlay.put(
            keys::version(name, VersionNumber(record.version)),
            encode_framed(&record),
        );
    }
    Ok(())
}
