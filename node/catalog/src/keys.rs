//! The keys of the catalog's records. The first byte identifies the kind of record, and the rest
//! sorts like the model's types.
//!
//! Numbers are big-endian. Strings end with 0x00, which none of them contains, so `a` sorts before
//! `a1` and the keys of different tenants never interleave. Write IDs and volume IDs take 16 bytes.
//!
//! | First byte | Key | Value | Written by | Removed by |
//! |---|---|---|---|---|
//! | 01 | – | meta record | every entry | never |
//! | 02 | slot u64 (`index % DIGEST_SLOTS`) | index, digest | every entry | reuse of the slot |
//! | 03 | node u64 | node | join, node state, drain | never: IDs are not reused |
//! | 04 | volume ID | volume | join, add, volume state, unfence, drain | never |
//! | 05 | profile name, version u32 | profile | init, set profile | never: committed records refer to versions |
//! | 07 | – | disruption lease | grant lease | end lease |
//! | 0f | tenant 00 study 00, ID (8 bytes) | encrypted shared attributes | commit, rewrap | erasure |
//! | 10 | object name | highest version number, current version | any change of the current version or its record | packing (see 17), release of a pack |
//! | 11 | object name, version u32 | superseded or deleted version | commit of the next version, delete, any later change of the record | the version becoming current again; otherwise not yet |
//! | 12 | tenant, study or @ bucket | object count and bytes | commit, delete | deletion of the last object |
//! | 13 | write ID | version, object name; empty if the write was released | commit, replace, release | expiry of a released write |
//! | 14 | write ID | record that was replaced by another encoding or released, marked as deleted | replace, release | expiry of a released write; otherwise not yet |
//! | 15 | write ID | version and object name to which the write was deduplicated | deduplicated commit | a later commit, after the write window |
//! | 16 | ID of an open pack | open pack | open | close |
//! | 17 | last object name of the chunk | current versions of packed instances, unless they have a row 10 | activation or import of a pack | erasure |
//! | 18 | digest (5 bytes) of tenant and SOP Instance UID, series number | – | activation or import of a pack | never |
//! | 20 | placement u64 | volumes | first commit or relocate that uses it | never |
//! | 21 | volume ID × n | placement | with 20 | never |
//! | 22 | volume ID, placement u64 | – | with 20 | never |
//! | 23 | placement u64, write ID, stripe u32 | – | commit, replace, relocate | relocate, replace, purge |
//! | 24 | write ID, stripe u32 | persisted bits | commit with missing shards, corruption report, relocate | relocate, replace, purge |
//! | 25 | placement u64, profile name 00, version u32 | totals over the stripes of live records | any change of the totals | reaching 0 |
//! | 26 | write ID, stripe u32 | reason and time of the quarantine | quarantine | retry, relocate, replace, purge |
//! | 27 | generation u32 | number of live records that use this tenant key generation | any change of the count | reaching 0 |
//! | 28 | name of a derived table | index up to which the table is valid | every entry | start of a rebuild |
//! | 29 | tenant 00 study 00 series 00, two shared attribute IDs (0f) | count and bytes of the current versions with these attributes | any change of the totals | reaching 0 |
//! | 2a | digest (8 bytes) of tenant and SOP Instance UID, write ID | – | a loose version becoming current | the version ceasing to be current |
//! | 2b | tenant 00 study 00 | index of the last entry that changed the study | any change of the study | never |
//! | 2c | log index u64, tenant 00 study 00 | – | with 2b | the next change of the study |
//! | 2f | tenant 00 study 00, second u64; or tenant 00 @ bucket 00, second u64, name 00; no fields for the totals | count and bytes of the current versions that wait to be packed | any change of the totals | reaching 0 |
//! | 2f | 00, second u64, study or bucket whose backlog begins in that second | – | with its first row 2f | with that row |
//! | 30 | log index u64, write ID | – (a tombstone) | purge, replace | not yet |
//! | 31 | tenant 00 study 00 | profile to which the study is pinned | set study profile | clearing the profile |
//! | 32 | see [`crate::tables`] | policy, audit log, legal holds, retention, trash, timeline | | |
//!
//! The rows marked "not yet" stay until their whole study has been purged (see `crate::purged_studies`).
//! The state digest does not cover rows 01 and 02, which store the digest, or rows 25 and 27 to 2f,
//! which belong to the derived tables (see `crate::derived`).
//!
//! An object name is `tenant 00 study 00 series 00 instance 00`, `tenant 00 study 00 @ name 00` or
//! `tenant 00 @ bucket 00 name 00`. `@` sorts after every digit, so documents follow series and
//! buckets follow studies, as in the order of [`ObjectKey`].

use std::str::FromStr;

use pacsvault_model::{
    catalog::{
        Error,
        buckets::RESERVED_PREFIX,
        command::SharedName,
        open_pack::OpenPackId,
        query::{COLLECTION, ListScope, OBJECT},
    },
    ids::{
        Collection, LogIndex, NodeId, ObjectKey, ObjectLocation, PlacementId, ProfileName,
        StripeIndex, StudyItem, Tenant, Uid, VersionNumber, VolumeId, WriteId,
    },
    pack,
    wire::v1,
};

/// The range of first bytes that the catalog's keys use. Other components own the rest of the state
/// store.
pub const FIRST_BYTES: std::ops::RangeInclusive<u8> = 0x01..=0x3f;
const META: u8 = 0x01;
const DIGEST: u8 = 0x02;
const NODE: u8 = 0x03;
const VOLUME: u8 = 0x04;
const PROFILE: u8 = 0x05;
const LEASE: u8 = 0x07;
const SHARED: u8 = 0x0f;
const VERSION: u8 = 0x11;
const WRITE: u8 = 0x13;
const REPLACED: u8 = 0x14;
const DEDUPLICATED: u8 = 0x15;
const OPEN_PACK: u8 = 0x16;
const MEMBER_CHUNK: u8 = 0x17;
const PACKED_UID: u8 = 0x18;
const PLACEMENT: u8 = 0x20;
const PLACEMENT_BY_VOLUMES: u8 = 0x21;
const VOLUME_PLACEMENT: u8 = 0x22;
const PLACEMENT_STRIPE: u8 = 0x23;
const MISSING: u8 = 0x24;
const STRIPE_TOTALS: u8 = 0x25;
const QUARANTINED: u8 = 0x26;
const KEY_USAGE: u8 = 0x27;
const DERIVED_MARKER: u8 = 0x28;
const SERIES_GROUP: u8 = 0x29;
const INSTANCE_UID: u8 = 0x2a;
const STUDY_CHANGE: u8 = 0x2b;
const CHANGED_STUDY: u8 = 0x2c;
const PACK_BACKLOG: u8 = 0x2f;
const TOMBSTONE: u8 = 0x30;
const STUDY_PROFILE: u8 = 0x31;
pub(crate) const TABLES: u8 = 0x32;

/// Returns whether the row `key` belongs to a derived table.
pub(crate) fn is_derived(key: &[u8]) -> bool {
    matches!(
        key.first(),
        Some(&(STRIPE_TOTALS | KEY_USAGE..=PACK_BACKLOG))
    )
}

/// A half-open key range: `from <= key < to`.
pub(crate) type Range = (Vec<u8>, Vec<u8>);

fn build(kind: u8, parts: &[&[u8]]) -> Vec<u8> {
    let mut key = Vec::with_capacity(1 + parts.iter().map(|part| part.len()).sum::<usize>());
    key.push(kind);
    parts.iter().for_each(|part| key.extend_from_slice(part));
    key
}

/// Returns the range of all keys that begin with `prefix`, which must contain a byte below 0xff.
pub(crate) fn prefix_range(prefix: Vec<u8>) -> Range {
    let mut end = prefix.clone();
    while end.last() == Some(&u8::MAX) {
        end.pop();
    }
    // INVARIANT: every prefix begins with a record kind below 0xff, so a byte remains to be
    // incremented.
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    (prefix, end)
}

/// Returns the smallest key that sorts after `key`.
pub(crate) fn after(mut key: Vec<u8>) -> Vec<u8> {
    key.push(0);
    key
}

pub(crate) fn meta() -> Vec<u8> {
    vec![META]
}

pub(crate) fn digest(slot: u64) -> Vec<u8> {
    build(DIGEST, &[&slot.to_be_bytes()])
}

pub(crate) fn node(id: NodeId) -> Vec<u8> {
    build(NODE, &[&id.0.to_be_bytes()])
}

pub(crate) fn nodes() -> Range {
    prefix_range(vec![NODE])
}

pub(crate) fn volume(id: VolumeId) -> Vec<u8> {
    build(VOLUME, &[&id.0])
}

pub(crate) fn volumes() -> Range {
    prefix_range(vec![VOLUME])
}

pub(crate) fn profile(name: &ProfileName, version: u32) -> Vec<u8> {
    build(
        PROFILE,
        &[name.as_str().as_bytes(), &[0], &version.to_be_bytes()],
    )
}

pub(crate) fn profiles() -> Range {
    prefix_range(vec![PROFILE])
}

pub(crate) fn open_pack(id: OpenPackId) -> Vec<u8> {
    build(OPEN_PACK, &[&id.0])
}

pub(crate) fn all_open_packs() -> Range {
    prefix_range(vec![OPEN_PACK])
}

/// Returns the prefix of the packing backlog of a study or bucket, given its [`collection_prefix`].
/// If that is empty, the result is the key of the totals.
pub(crate) fn pack_backlog(collection: &[u8]) -> Vec<u8> {
    build(PACK_BACKLOG, &[collection])
}

/// Returns the prefix of the backlog rows for arrivals at `time_millis`, rounded up to a second.
pub(crate) fn pack_backlog_second(collection: &[u8], time_millis: u64) -> Vec<u8> {
    let second = time_millis.div_ceil(1_000);
    build(PACK_BACKLOG, &[collection, &second.to_be_bytes()])
}

pub(crate) fn lease() -> Vec<u8> {
    vec![LEASE]
}

/// Returns the object name, which is the encoding of an [`ObjectKey`] within row keys.
pub(crate) fn object_name(key: &ObjectKey) -> Vec<u8> {
    let tenant = key.tenant.as_str().as_bytes();
    let parts: [&[u8]; 8] = match &key.location {
        ObjectLocation::Study {
            study,
            item: StudyItem::Instance { series, instance },
        } => {
            let study = study.as_str().as_bytes();
            let series = series.as_str().as_bytes();
            [
                tenant,
                &[0],
                study,
                &[0],
                series,
                &[0],
                instance.as_str().as_bytes(),
                &[0],
            ]
        }
        ObjectLocation::Study {
            study,
            item: StudyItem::Document(name),
        } => [
            tenant,
            &[0],
            study.as_str().as_bytes(),
            &[0],
            b"@",
            name.as_str().as_bytes(),
            &[0],
            &[],
        ],
        ObjectLocation::Bucket { bucket, name } => [
            tenant,
            &[0],
            b"@",
            bucket.as_str().as_bytes(),
            &[0],
            name.as_str().as_bytes(),
            &[0],
            &[],
        ],
    };
    parts.concat()
}

/// Splits an object name at its zero bytes. For an instance, the parts are its tenant, study, series
/// and SOP Instance UID. Parts that the name does not have are empty.
pub(crate) fn name_parts(name: &[u8]) -> [&[u8]; 4] {
    let mut parts = name.split(|byte| *byte == 0);
    std::array::from_fn(|_| parts.next().unwrap_or_default())
}

/// Returns the start of an object name that identifies its study or bucket.
pub(crate) fn collection_prefix(name: &[u8]) -> &[u8] {
    let [tenant, collection, ..] = name_parts(name);
    name.get(..tenant.len() + collection.len() + 2)
        .unwrap_or(name)
}

/// Returns whether an object name is reserved for a pack.
pub(crate) fn is_pack_name(name: &[u8]) -> bool {
    let [_, collection, item, _] = name_parts(name);
    item.strip_prefix(pack_namespace(collection))
        .is_some_and(|rest| rest.starts_with(pack::NAME_PREFIX.as_bytes()))
}

/// Returns the bytes between the name of a study or bucket and the names of its packs.
fn pack_namespace(collection_name: &[u8]) -> &'static [u8] {
    if collection_name.starts_with(b"@") {
        RESERVED_PREFIX.as_bytes()
    } else {
        b"@"
    }
}

/// Returns the name of the object that stands for the objects of a [purged study](crate::purged_studies).
/// No document has an empty name. Returns `None` for a bucket, whose objects can have any name.
pub(crate) fn purged_name(collection: &[u8]) -> Option<Vec<u8>> {
    let [_, name, ..] = name_parts(collection);
    (!name.starts_with(b"@")).then(|| [collection, b"@\0"].concat())
}

/// Returns the range of the object rows of the packs in the study or bucket with which `name` begins.
pub(crate) fn packs(name: &[u8]) -> Range {
    let [_, collection, ..] = name_parts(name);
    let parts = [
        collection_prefix(name),
        pack_namespace(collection),
        pack::NAME_PREFIX.as_bytes(),
    ];
    prefix_range(build(OBJECT, &parts))
}

pub(crate) fn member_chunk(last_name: &[u8]) -> Vec<u8> {
    build(MEMBER_CHUNK, &[last_name])
}

pub(crate) fn all_member_chunks() -> Range {
    prefix_range(vec![MEMBER_CHUNK])
}

/// Returns a key of the index of packed instances. With a digest of 5 bytes, one lookup in 500 finds
/// a false candidate among 2 billion instances.
pub(crate) fn packed_uid(tenant: &Tenant, uid: &Uid, series_number: &[u8]) -> Vec<u8> {
    let digest = uid_digest(tenant.as_str(), uid.as_str());
    build(PACKED_UID, &[&digest[..5], series_number])
}

fn parse_field<T: FromStr<Err: ToString>>(
    record_kind: &'static str,
    text: &str,
) -> Result<T, Error> {
    text.parse().map_err(|error: T::Err| Error::Unreadable {
        record_kind,
        reason: error.to_string(),
    })
}

pub(crate) fn object(name: &[u8]) -> Vec<u8> {
    build(OBJECT, &[name])
}

/// Returns the range of rows that a listing of `scope` scans.
pub(crate) fn listing_range(tenant: &Tenant, scope: &ListScope) -> Range {
    let first = scope.first_key(tenant);
    // A UID begins with a digit, and '@' sorts after all digits.
    if *scope == ListScope::Studies {
        (first, ListScope::Buckets.first_key(tenant))
    } else {
        prefix_range(first)
    }
}

/// Returns the boundary between the object rows of a tenant's studies and those of its buckets.
pub(crate) fn first_bucket(tenant: &Tenant) -> Vec<u8> {
    build(OBJECT, &[tenant.as_str().as_bytes(), &[0], b"@"])
}

/// Returns the range of all object rows, which contain the current versions.
pub(crate) fn all_objects() -> Range {
    prefix_range(vec![OBJECT])
}

pub(crate) fn shared(name: &SharedName) -> Vec<u8> {
    let tenant = name.tenant.as_str().as_bytes();
    let study = name.study.as_str().as_bytes();
    build(SHARED, &[tenant, &[0], study, &[0], &name.id])
}

/// Returns the prefix of all [`shared`] keys of a study. `study` is the prefix of the study's
/// object names.
pub(crate) fn shared_prefix(study: &[u8]) -> Vec<u8> {
    build(SHARED, &[study])
}

pub(crate) fn all_collections() -> Range {
    prefix_range(vec![COLLECTION])
}

/// Parses a [`shared`] key. Returns `None` for a key of another kind.
pub(crate) fn parse_shared(key: &[u8]) -> Result<Option<SharedName>, Error> {
    if key.first() != Some(&SHARED) {
        return Ok(None);
    }
    let invalid = || Error::Unreadable {
        record_kind: "key",
        reason: "it is not a valid shared attributes key".to_owned(),
    };
    let (name, id) = key.split_last_chunk::<8>().ok_or_else(invalid)?;
    let (tenant, study) = parse_tenant_study(name)?;
    Ok(Some(SharedName {
        tenant,
        study,
        id: *id,
    }))
}

/// Returns the range of rows that contain data encrypted with a tenant key: [`shared`] attributes,
/// objects and versions.
pub(crate) fn encrypted_rows() -> Range {
    (vec![SHARED], vec![VERSION + 1])
}

pub(crate) fn is_object(key: &[u8]) -> bool {
    key.first() == Some(&OBJECT)
}

pub(crate) fn key_usage(generation: u32) -> Vec<u8> {
    build(KEY_USAGE, &[&generation.to_be_bytes()])
}

pub(crate) fn all_key_usage() -> Range {
    prefix_range(vec![KEY_USAGE])
}

pub(crate) fn parse_key_usage(key: &[u8]) -> Result<u32, Error> {
    fixed_suffix(key, 1, "key-use key").map(u32::from_be_bytes)
}

/// Returns the range of all version records that are stored outside their object's row.
pub(crate) fn all_versions() -> Range {
    prefix_range(vec![VERSION])
}

pub(crate) fn version(name: &[u8], version: VersionNumber) -> Vec<u8> {
    build(VERSION, &[name, &version.0.to_be_bytes()])
}

pub(crate) fn versions(name: &[u8]) -> Range {
    prefix_range(build(VERSION, &[name]))
}

pub(crate) fn collection(tenant: &Tenant, collection: &Collection) -> Vec<u8> {
    let (sigil, name): (&[u8], _) = match collection {
        Collection::Study(study) => (b"", study.as_str()),
        Collection::Bucket(bucket) => (b"@", bucket.as_str()),
    };
    build(
        COLLECTION,
        &[
            tenant.as_str().as_bytes(),
            &[0],
            sigil,
            name.as_bytes(),
            &[0],
        ],
    )
}

/// Returns the study or bucket in a [`collection`] key.
pub(crate) fn parse_collection(key: &[u8]) -> Result<Collection, Error> {
    let (_, name) = parse_tenant_name(key)?;
    match name.strip_prefix('@') {
        Some(bucket) => parse_field("bucket", bucket).map(Collection::Bucket),
        None => parse_field("study UID", name).map(Collection::Study),
    }
}

pub(crate) fn study_profile(tenant: &Tenant, study: &Uid) -> Vec<u8> {
    build(
        STUDY_PROFILE,
        &[
            tenant.as_str().as_bytes(),
            &[0],
            study.as_str().as_bytes(),
            &[0],
        ],
    )
}

pub(crate) fn study_profiles() -> Range {
    prefix_range(vec![STUDY_PROFILE])
}

/// Parses a key that consists of one leading byte, a tenant and a study, such as a
/// [`study_profile`] key.
pub(crate) fn parse_tenant_study(key: &[u8]) -> Result<(Tenant, Uid), Error> {
    let (tenant, study) = parse_tenant_name(key)?;
    Ok((
        parse_field("tenant", tenant)?,
        parse_field("study UID", study)?,
    ))
}

fn parse_tenant_name(key: &[u8]) -> Result<(&str, &str), Error> {
    let invalid = || Error::Unreadable {
        record_kind: "key",
        reason: "expected a tenant and a name, each terminated by a zero byte".to_owned(),
    };
    let text = std::str::from_utf8(key.get(1..).ok_or_else(invalid)?).map_err(|_| invalid())?;
    text.strip_suffix('\0')
        .and_then(|text| text.split_once('\0'))
        .ok_or_else(invalid)
}

pub(crate) fn write(id: WriteId) -> Vec<u8> {
    build(WRITE, &[&id.0])
}

pub(crate) fn replaced(id: WriteId) -> Vec<u8> {
    build(REPLACED, &[&id.0])
}

pub(crate) fn placement(id: PlacementId) -> Vec<u8> {
    build(PLACEMENT, &[&id.0.to_be_bytes()])
}

pub(crate) fn placement_by_volumes(volumes: &[VolumeId]) -> Vec<u8> {
    let mut key = Vec::with_capacity(1 + 16 * volumes.len());
    key.push(PLACEMENT_BY_VOLUMES);
    volumes
        .iter()
        .for_each(|volume| key.extend_from_slice(&volume.0));
    key
}

pub(crate) fn volume_placement(volume: VolumeId, placement: PlacementId) -> Vec<u8> {
    build(VOLUME_PLACEMENT, &[&volume.0, &placement.0.to_be_bytes()])
}

pub(crate) fn volume_placements(volume: VolumeId) -> Range {
    prefix_range(build(VOLUME_PLACEMENT, &[&volume.0]))
}

pub(crate) fn parse_volume_placement(key: &[u8]) -> Result<PlacementId, Error> {
    fixed_suffix(key, 17, "volume-placement key")
        .map(|bytes| PlacementId(u64::from_be_bytes(bytes)))
}

pub(crate) fn placement_stripe(
    placement: PlacementId,
    write_id: WriteId,
    stripe: StripeIndex,
) -> Vec<u8> {
    build(
        PLACEMENT_STRIPE,
        &[
            &placement.0.to_be_bytes(),
            &write_id.0,
            &stripe.0.to_be_bytes(),
        ],
    )
}

pub(crate) fn placement_stripes(placement: PlacementId) -> Range {
    prefix_range(build(PLACEMENT_STRIPE, &[&placement.0.to_be_bytes()]))
}

pub(crate) fn parse_placement_stripe(key: &[u8]) -> Result<(WriteId, StripeIndex), Error> {
    let bytes: [u8; 20] = fixed_suffix(key, 9, "placement-stripe key")?;
    Ok(split_stripe_id(bytes))
}

pub(crate) fn missing(write_id: WriteId, stripe: StripeIndex) -> Vec<u8> {
    build(MISSING, &[&write_id.0, &stripe.0.to_be_bytes()])
}

pub(crate) fn all_missing() -> Range {
    prefix_range(vec![MISSING])
}

pub(crate) fn parse_missing(key: &[u8]) -> Result<(WriteId, StripeIndex), Error> {
    let bytes: [u8; 20] = fixed_suffix(key, 1, "missing-shards key")?;
    Ok(split_stripe_id(bytes))
}

pub(crate) fn stripe_totals(
    placement: PlacementId,
    profile: &ProfileName,
    version: u32,
) -> Vec<u8> {
    build(
        STRIPE_TOTALS,
        &[
            &placement.0.to_be_bytes(),
            profile.as_str().as_bytes(),
            &[0],
            &version.to_be_bytes(),
        ],
    )
}

pub(crate) fn placement_totals(placement: PlacementId) -> Range {
    prefix_range(build(STRIPE_TOTALS, &[&placement.0.to_be_bytes()]))
}

pub(crate) fn all_stripe_totals() -> Range {
    prefix_range(vec![STRIPE_TOTALS])
}

pub(crate) fn parse_stripe_totals(key: &[u8]) -> Result<(PlacementId, ProfileName, u32), Error> {
    let invalid = |reason: &str| Error::Unreadable {
        record_kind: "totals key",
        reason: reason.to_owned(),
    };
    let (placement, rest) = key
        .get(1..)
        .and_then(|key| key.split_first_chunk::<8>())
        .ok_or_else(|| invalid("it is too short"))?;
    let (name, version) = rest
        .split_last_chunk::<4>()
        .ok_or_else(|| invalid("it has no version"))?;
    let name = name
        .strip_suffix(&[0])
        .ok_or_else(|| invalid("the name is not terminated"))?;
    let name = std::str::from_utf8(name).map_err(|_| invalid("the name is not valid UTF-8"))?;
    let placement = PlacementId(u64::from_be_bytes(*placement));
    Ok((
        placement,
        parse_field("profile name", name)?,
        u32::from_be_bytes(*version),
    ))
}

pub(crate) fn derived_marker(table: &str) -> Vec<u8> {
    build(DERIVED_MARKER, &[table.as_bytes()])
}

/// Returns the range of the series group and instance UID indexes. It excludes the study change
/// rows, which must survive a rebuild.
pub(crate) fn study_indexes() -> Range {
    (vec![SERIES_GROUP], vec![INSTANCE_UID + 1])
}

/// Returns the encoding of a tenant and a study within row keys.
pub(crate) fn tenant_study(tenant: &str, study: &str) -> Vec<u8> {
    [tenant.as_bytes(), &[0], study.as_bytes(), &[0]].concat()
}

/// Returns the key for the instances of a series that have the given study and series attributes.
/// Each element of `shared` is an ID as stored in a version record, or empty.
pub(crate) fn series_group(tenant: &str, name: &v1::InstanceName, shared: [&[u8]; 2]) -> Vec<u8> {
    let [study, series] = shared.map(|id| id.first_chunk::<8>().copied().unwrap_or_default());
    build(
        SERIES_GROUP,
        &[
            &tenant_study(tenant, &name.study),
            name.series.as_bytes(),
            &[0],
            &study,
            &series,
        ],
    )
}

pub(crate) fn series_groups(tenant: &Tenant, study: &Uid) -> Range {
    prefix_range(build(
        SERIES_GROUP,
        &[&tenant_study(tenant.as_str(), study.as_str())],
    ))
}

/// Returns the series and the two shared attribute IDs in a [`series_group`] key.
pub(crate) fn parse_series_group(key: &[u8]) -> Result<(Uid, [[u8; 8]; 2]), Error> {
    let invalid = || Error::Unreadable {
        record_kind: "key",
        reason: "it is not a valid series group key".to_owned(),
    };
    let (rest, series_id) = key.split_last_chunk::<8>().ok_or_else(invalid)?;
    let (rest, study_id) = rest.split_last_chunk::<8>().ok_or_else(invalid)?;
    let text = rest
        .strip_suffix(&[0])
        .and_then(|rest| std::str::from_utf8(rest).ok())
        .ok_or_else(invalid)?;
    let (_, series) = text.rsplit_once('\0').ok_or_else(invalid)?;
    Ok((parse_field("series UID", series)?, [*study_id, *series_id]))
}

/// `study` must be encoded by [`tenant_study`].
pub(crate) fn study_change(study: &[u8]) -> Vec<u8> {
    build(STUDY_CHANGE, &[study])
}

/// `study` must be encoded by [`tenant_study`].
pub(crate) fn changed_study(index: LogIndex, study: &[u8]) -> Vec<u8> {
    build(CHANGED_STUDY, &[&index.0.to_be_bytes(), study])
}

/// Returns the range of the studies whose last change has a log index greater than `after`.
pub(crate) fn changed_studies(after: LogIndex) -> Range {
    (
        build(CHANGED_STUDY, &[&after.0.saturating_add(1).to_be_bytes()]),
        vec![CHANGED_STUDY + 1],
    )
}

pub(crate) fn parse_changed_study(key: &[u8]) -> Result<(LogIndex, Tenant, Uid), Error> {
    let invalid = || Error::Unreadable {
        record_kind: "key",
        reason: "it is not a valid study change key".to_owned(),
    };
    let index = key
        .get(1..)
        .and_then(|rest| rest.first_chunk::<8>())
        .ok_or_else(invalid)?;
    let (tenant, study) = parse_tenant_study(&key[8..])?;
    Ok((LogIndex(u64::from_be_bytes(*index)), tenant, study))
}

fn uid_digest(tenant: &str, uid: &str) -> [u8; 8] {
    let digest = blake3::Hasher::new()
        .update(tenant.as_bytes())
        .update(&[0])
        .update(uid.as_bytes())
        .finalize();
    std::array::from_fn(|offset| digest.as_bytes()[offset])
}

/// Returns the index key that maps a SOP Instance UID to the write of its current version.
pub(crate) fn instance_uid(tenant: &str, uid: &str, write_id: WriteId) -> Vec<u8> {
    build(INSTANCE_UID, &[&uid_digest(tenant, uid), &write_id.0])
}

pub(crate) fn instances_with_uid(tenant: &Tenant, uid: &Uid) -> Range {
    prefix_range(build(
        INSTANCE_UID,
        &[&uid_digest(tenant.as_str(), uid.as_str())],
    ))
}

pub(crate) fn parse_instance_uid(key: &[u8]) -> Result<WriteId, Error> {
    fixed_suffix(key, 9, "instance UID key").map(WriteId)
}

pub(crate) fn quarantined(write_id: WriteId, stripe: StripeIndex) -> Vec<u8> {
    build(QUARANTINED, &[&write_id.0, &stripe.0.to_be_bytes()])
}

/// Returns the range of the quarantined stripes of one write.
pub(crate) fn quarantined_stripes(write_id: WriteId) -> Range {
    prefix_range(build(QUARANTINED, &[&write_id.0]))
}

pub(crate) fn all_quarantined() -> Range {
    prefix_range(vec![QUARANTINED])
}

pub(crate) fn parse_quarantined(key: &[u8]) -> Result<(WriteId, StripeIndex), Error> {
    let bytes: [u8; 20] = fixed_suffix(key, 1, "quarantine key")?;
    Ok(split_stripe_id(bytes))
}

pub(crate) fn deduplicated(write_id: WriteId) -> Vec<u8> {
    build(DEDUPLICATED, &[&write_id.0])
}

/// Returns the range of all deduplicated writes, ordered by their start time.
pub(crate) fn all_deduplicated() -> Range {
    prefix_range(vec![DEDUPLICATED])
}

pub(crate) fn parse_deduplicated(key: &[u8]) -> Result<WriteId, Error> {
    fixed_suffix(key, 1, "deduplicated write ID").map(WriteId)
}

pub(crate) fn tombstone(index: LogIndex, write_id: WriteId) -> Vec<u8> {
    build(TOMBSTONE, &[&index.0.to_be_bytes(), &write_id.0])
}

pub(crate) fn tombstones() -> Range {
    prefix_range(vec![TOMBSTONE])
}

pub(crate) fn parse_tombstone(key: &[u8]) -> Result<(LogIndex, WriteId), Error> {
    let bytes: [u8; 24] = fixed_suffix(key, 1, "tombstone key")?;
    let mut index = [0_u8; 8];
    let mut write_id = [0_u8; 16];
    index.copy_from_slice(&bytes[..8]);
    write_id.copy_from_slice(&bytes[8..]);
    Ok((LogIndex(u64::from_be_bytes(index)), WriteId(write_id)))
}

fn fixed_suffix<const N: usize>(
    key: &[u8],
    skip: usize,
    record_kind: &'static str,
) -> Result<[u8; N], Error> {
    let bytes = key.get(skip..).and_then(|bytes| bytes.try_into().ok());
    bytes.ok_or_else(|| Error::Unreadable {
        record_kind,
        reason: format!("unexpected length of {} bytes", key.len()),
    })
}

fn split_stripe_id(bytes: [u8; 20]) -> (WriteId, StripeIndex) {
    let mut write_id = [0_u8; 16];
    let mut stripe = [0_u8; 4];
    write_id.copy_from_slice(&bytes[..16]);
    stripe.copy_from_slice(&bytes[16..]);
    (WriteId(write_id), StripeIndex(u32::from_be_bytes(stripe)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_key() -> impl Strategy<Value = ObjectKey> {
        let location = prop_oneof![
            "[1-3]{1,2}(\\.[1-3]{1,2}){0,1}/[1-3]{1,2}(\\.[1-3]{1,2}){0,1}/[1-3]{1,2}(\\.[1-3]{1,\
             2}){0,1}",
            "[1-3]{1,2}(\\.[1-3]{1,2}){0,1}/@/[a-zA-Zé~0][a-zA-Zé ~0]{0,2}",
            "@[a-b0-1]{3,4}/[/a-bé ]{1,3}"
        ];
        let keys = ("[a-b0-1]{1,2}", location)
            .prop_map(|(tenant, location)| format!("{tenant}/{location}"));
        keys.prop_map(|text| text.parse().expect("the strategy generates valid keys"))
    }

    proptest! {
        #[test]
        fn object_names_sort_like_keys(a in any_key(), b in any_key()) {
            let name_a = object_name(&a);
            let name_b = object_name(&b);
            prop_assert_eq!(a.cmp(&b), name_a.cmp(&name_b));
            let key_a = version(&name_a, VersionNumber(1));
            let key_b = version(&name_b, VersionNumber(256));
            prop_assert_eq!((&a, 1_u32).cmp(&(&b, 256)), key_a.cmp(&key_b));
        }

        #[test]
        fn listing_ranges_contain_exactly_their_keys(a in any_key(), b in any_key()) {
            let contains = |scope: &ListScope, key: &[u8]| {
                let (from, to) = listing_range(&a.tenant, scope);
                from.as_slice() <= key && key < to.as_slice()
            };
            let row = object(&object_name(&b));
            let same_tenant = a.tenant == b.tenant;
            prop_assert_eq!(contains(&ListScope::Everything, &row), same_tenant);
            let same_collection = same_tenant && a.collection() == b.collection();
            match &a.location {
                ObjectLocation::Study { study, item: leaf } => {
                    prop_assert_eq!(contains(&ListScope::Study(study.clone()), &row), same_collection);
                    if let StudyItem::Instance { series, .. } = leaf {
                        let in_same_series = |place: &ObjectLocation| matches!(
                            place, ObjectLocation::Study { item: StudyItem::Instance { series: other, .. }, .. } if other == series);
                        prop_assert_eq!(
                            contains(&ListScope::Series(study.clone(), series.clone()), &row), same_collection && in_same_series(&b.location));
                    }
                }
                ObjectLocation::Bucket { bucket, .. } => {
                    let bucket_scope = ListScope::Bucket { bucket: bucket.clone(), prefix: String::new() };
                    prop_assert_eq!(contains(&bucket_scope, &row), same_collection);
                }
            }
            let row = collection(&b.tenant, &b.collection());
            let is_study = b.study().is_some();
            prop_assert_eq!(contains(&ListScope::Studies, &row), same_tenant && is_study);
            prop_assert_eq!(contains(&ListScope::Buckets, &row), same_tenant && !is_study);
            if let Some(study) = b.study() {
                let profile_key = study_profile(&b.tenant, study);
                prop_assert_eq!(parse_tenant_study(&profile_key), Ok((b.tenant.clone(), study.clone())));
            }
        }

        #[test]
        fn numeric_keys_preserve_values_and_order(
            a in any::<(u64, [u8; 16], u32)>(), b in any::<(u64, [u8; 16], u32)>(),
        ) {
            let make = |x: (u64, [u8; 16], u32)| placement_stripe(PlacementId(x.0), WriteId(x.1), StripeIndex(x.2));
            prop_assert_eq!(make(a).cmp(&make(b)), a.cmp(&b));
            prop_assert_eq!(parse_placement_stripe(&make(a)), Ok((WriteId(a.1), StripeIndex(a.2))));
            let tombstone_key = tombstone(LogIndex(a.0), WriteId(a.1));
            prop_assert_eq!(parse_tombstone(&tombstone_key), Ok((LogIndex(a.0), WriteId(a.1))));
            prop_assert_eq!(parse_missing(&missing(WriteId(a.1), StripeIndex(a.2))),
                Ok((WriteId(a.1), StripeIndex(a.2))));
            prop_assert_eq!(parse_volume_placement(&volume_placement(VolumeId(a.1), PlacementId(a.0))),
                Ok(PlacementId(a.0)));
            prop_assert_eq!(parse_quarantined(&quarantined(WriteId(a.1), StripeIndex(a.2))),
                Ok((WriteId(a.1), StripeIndex(a.2))));
            let name: ProfileName = "cold".parse().expect("the profile name should be valid");
            let group = stripe_totals(PlacementId(a.0), &name, a.2);
            prop_assert_eq!(parse_stripe_totals(&group), Ok((PlacementId(a.0), name, a.2)));
            let (from, to) = placement_totals(PlacementId(b.0));
            prop_assert_eq!(from <= group && group < to, a.0 == b.0);
            let (from, to) = quarantined_stripes(WriteId(b.1));
            let quarantine_key = quarantined(WriteId(a.1), StripeIndex(a.2));
            prop_assert_eq!(from <= quarantine_key && quarantine_key < to, a.1 == b.1);
            let (from, to) = volume_placements(VolumeId(a.1));
            let placement_key = volume_placement(VolumeId(b.1), PlacementId(b.0));
            prop_assert_eq!(from <= placement_key && placement_key < to, a.1 == b.1);
        }
    }
}
