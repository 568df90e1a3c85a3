//! The keys of the catalog's records. The first byte identifies the kind of record, and the rest sorts like the model's types.
//!
//! Numbers are big-endian. Strings end with 0x00, which none of them contains, so `a` sorts before `a1` and the keys of
//! different tenants never interleave.
//!
//! | First byte | Key | Value | Written by | Removed by |
//! |---|---|---|---|---|
//! | 01 | – | meta | every entry | never |
//! | 02 | slot u64 (`index % DIGESTS_REMEMBERED`) | index, digest | every entry | overwritten a window later |
//! | 03 | node u64 | node | join, node state | never: ids are not reused |
//! | 04 | volume 16 | volume | join, add, volume state | never |
//! | 05 | profile name, version u32 | profile | init, set profile | never: committed records name versions |
//! | 07 | – | disruption lease | grant lease | end lease |
//! | 0f | tenant 00 study 00, id 8 | attributes that instances share, encrypted | commit | not yet |
//! | 10 | object name | newest version, newest live record | commit, delete, replace, relocate, damage | never: versions are not reused |
//! | 11 | object name, version u32 | superseded or deleted record | commit (of the next), delete, replace, relocate, damage | not yet |
//! | 12 | tenant, study or @ bucket | objects and bytes | commit, delete | when the last object is deleted |
//! | 13 | instance 16 | version, object name | commit, replace | never: proves what was committed |
//! | 14 | instance 16 | record that was replaced by another encoding, as deleted | replace | not yet |
//! | 15 | instance 16 of an attempt | instance 16 of the record that it was answered with | commit that found its content stored | commit, a write window later |
//! | 16 | instance 16 | staged record | stage | settle, commit |
//! | 20 | placement u64 | volumes | first commit or relocate that uses it | never |
//! | 21 | volumes 16 × n | placement | with 20 | never |
//! | 22 | volume 16, placement u64 | – | with 20 | never |
//! | 23 | placement u64, instance 16, stripe u32 | – | commit, replace, relocate | relocate, replace, delete |
//! | 24 | instance 16, stripe u32 | persisted bits | commit with missing shards, damage, relocate | relocate, replace, delete |
//! | 25 | placement u64, profile name 00, version u32 | sums over stripes of live records | whatever changes them | at 0 |
//! | 26 | instance 16, stripe u32 | why and when quarantined | quarantined | retry, relocate, replace, delete |
//! | 27 | generation u32 | live records that need this generation of their tenant's key | whatever changes them | at 0 |
//! | 28 | name of a derived table | the entry up to which it is right | every entry | never |
//! | 29 | tenant 00 study 00 series 00, ids 8 + 8 of attributes (0f) | how many newest versions have these, and their bytes | whatever changes them | at 0 |
//! | 2a | tenant 00 study 00 | the last entry that changed an instance of the study | whatever changes them | not yet |
//! | 2b | log index u64, tenant 00 study 00 | – | with 2a | with the next change |
//! | 2c | digest 8 of tenant and SOP Instance UID, instance 16 | – | whatever makes it the newest version | whatever ends that |
//! | 30 | log index u64, instance 16 | – | delete, replace | not yet |
//! | 31 | tenant 00 study 00 | profile that the study is to have | set study profile | the same |
//! | 32 | see [`crate::tables`] | policy, audit log, holds, retention, trash, timeline | | |
//!
//! A future command that records completed garbage collection may remove the rows marked "not yet". The state digest does
//! not cover 01 and 02, which store it, or 25 and 27 to 2c, which can be rebuilt from 10 and 11.
//!
//! An object name is `tenant 00 study 00 series 00 instance 00`, `tenant 00 study 00 @ name 00` or
//! `tenant 00 @ bucket 00 name 00`. `@` sorts after every digit, so documents follow series and buckets follow studies, as
//! in the order of [`ObjectKey`].

use std::str::FromStr;

use pacsvault_model::{
    catalog::{
        Error,
        command::SharedName,
        query::{COLLECTION, OBJECT, Scope},
    },
    ids::{
        Collection, Leaf, LogIndex, NodeId, ObjectKey, Place, PlacementId, ProfileName, StripeIndex, Tenant, Uid,
        VersionNumber, VolumeId, WriteId,
    },
    wire::v1,
};

/// First bytes of all keys of the catalog. The rest of the state store belongs to others.
pub const FIRST_BYTES: std::ops::RangeInclusive<u8> = 0x01..=0x3f;
const META: u8 = 0x01;
const DIGEST: u8 = 0x02;
const NODE: u8 = 0x03;
const VOLUME: u8 = 0x04;
const PROFILE: u8 = 0x05;
const LEASE: u8 = 0x07;
const SHARED: u8 = 0x0f;
const VERSION: u8 = 0x11;
const INSTANCE: u8 = 0x13;
const REPLACED: u8 = 0x14;
const ANSWERED: u8 = 0x15;
const STAGED: u8 = 0x16;
const PLACEMENT: u8 = 0x20;
const PLACEMENT_OF: u8 = 0x21;
const VOLUME_PLACEMENT: u8 = 0x22;
const PLACEMENT_STRIPE: u8 = 0x23;
const MISSING: u8 = 0x24;
const SUMS: u8 = 0x25;
const QUARANTINED: u8 = 0x26;
const KEY_USE: u8 = 0x27;
const DERIVED_MARK: u8 = 0x28;
const SERIES_GROUP: u8 = 0x29;
const INSTANCE_UID: u8 = 0x2a;
const STUDY_CHANGE: u8 = 0x2b;
const CHANGED_STUDY: u8 = 0x2c;
const TOMBSTONE: u8 = 0x30;
const STUDY_PROFILE: u8 = 0x31;
pub(crate) const GOVERNED: u8 = 0x32;

/// `from <= key < to`.
pub(crate) type Range = (Vec<u8>, Vec<u8>);

fn build(first: u8, parts: &[&[u8]]) -> Vec<u8> {
    let mut key = Vec::with_capacity(1 + parts.iter().map(|part| part.len()).sum::<usize>());
    key.push(first);
    parts.iter().for_each(|part| key.extend_from_slice(part));
    key
}

/// All keys that begin with `prefix`, whose last byte is below 0xff or is followed downwards by one that is.
pub(crate) fn within(prefix: Vec<u8>) -> Range {
    let mut end = prefix.clone();
    while end.last() == Some(&u8::MAX) {
        end.pop();
    }
    // INVARIANT: every prefix begins with a kind below 0xff, so something is left to increment.
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    (prefix, end)
}

/// The first key after `key`.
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
    within(vec![NODE])
}

pub(crate) fn volume(id: VolumeId) -> Vec<u8> {
    build(VOLUME, &[&id.0])
}

pub(crate) fn volumes() -> Range {
    within(vec![VOLUME])
}

pub(crate) fn profile(name: &ProfileName, version: u32) -> Vec<u8> {
    build(PROFILE, &[name.as_str().as_bytes(), &[0], &version.to_be_bytes()])
}

pub(crate) fn profiles() -> Range {
    within(vec![PROFILE])
}

pub(crate) fn staged(instance: WriteId) -> Vec<u8> {
    build(STAGED, &[&instance.0])
}

pub(crate) fn all_staged() -> Range {
    within(vec![STAGED])
}

pub(crate) fn lease() -> Vec<u8> {
    vec![LEASE]
}

/// The object name: how an [`ObjectKey`] appears in names of rows.
pub(crate) fn object_name(key: &ObjectKey) -> Vec<u8> {
    let tenant = key.tenant.as_str().as_bytes();
    let parts: [&[u8]; 8] = match &key.place {
        Place::Study { study, leaf: Leaf::Instance { series, instance } } => {
            let (study, series) = (study.as_str().as_bytes(), series.as_str().as_bytes());
            [tenant, &[0], study, &[0], series, &[0], instance.as_str().as_bytes(), &[0]]
        }
        Place::Study { study, leaf: Leaf::Document(name) } => {
            [tenant, &[0], study.as_str().as_bytes(), &[0], b"@", name.as_str().as_bytes(), &[0], &[]]
        }
        Place::Bucket { bucket, name } => {
            [tenant, &[0], b"@", bucket.as_str().as_bytes(), &[0], name.as_str().as_bytes(), &[0], &[]]
        }
    };
    parts.concat()
}

fn part<T: FromStr<Err = pacsvault_model::ids::Error>>(what: &'static str, text: &str) -> Result<T, Error> {
    text.parse().map_err(|error: pacsvault_model::ids::Error| Error::Unreadable { what, why: error.to_string() })
}

pub(crate) fn object(name: &[u8]) -> Vec<u8> {
    build(OBJECT, &[name])
}

/// Rows of what `scope` names.
pub(crate) fn listed(tenant: &Tenant, scope: &Scope) -> Range {
    let first = scope.first_key(tenant);
    // A UID begins with a digit, and '@' sorts after all digits.
    if *scope == Scope::Studies { (first, Scope::Buckets.first_key(tenant)) } else { within(first) }
}

/// Where the objects of a tenant's studies end, and those of its buckets begin.
pub(crate) fn first_bucket(tenant: &Tenant) -> Vec<u8> {
    build(OBJECT, &[tenant.as_str().as_bytes(), &[0], b"@"])
}

/// Newest versions of all objects.
pub(crate) fn all_objects() -> Range {
    within(vec![OBJECT])
}

pub(crate) fn shared(name: &SharedName) -> Vec<u8> {
    let (tenant, study) = (name.tenant.as_str().as_bytes(), name.study.as_str().as_bytes());
    build(SHARED, &[tenant, &[0], study, &[0], &name.id])
}

/// How the keys of [`shared`] begin whose study begins the names of its objects so.
pub(crate) fn shared_of(study: &[u8]) -> Vec<u8> {
    build(SHARED, &[study])
}

pub(crate) fn all_collections() -> Range {
    within(vec![COLLECTION])
}

/// The name in a key of [`shared`]; `None` for other rows.
pub(crate) fn parse_shared(key: &[u8]) -> Result<Option<SharedName>, Error> {
    if key.first() != Some(&SHARED) {
        return Ok(None);
    }
    let bad = || Error::Unreadable { what: "key", why: "it is not a valid shared attributes key".to_owned() };
    let (name, id) = key.split_last_chunk::<8>().ok_or_else(bad)?;
    let (tenant, study) = parse_tenant_study(name)?;
    Ok(Some(SharedName { tenant, study, id: *id }))
}

/// Rows in which something is encrypted with a key of its tenant: [`shared`] attributes, objects and versions.
pub(crate) fn encrypted() -> Range {
    (vec![SHARED], vec![VERSION + 1])
}

/// Whether it is the row of an object.
pub(crate) fn is_object(key: &[u8]) -> bool {
    key.first() == Some(&OBJECT)
}

pub(crate) fn key_use(generation: u32) -> Vec<u8> {
    build(KEY_USE, &[&generation.to_be_bytes()])
}

pub(crate) fn all_key_use() -> Range {
    within(vec![KEY_USE])
}

pub(crate) fn parse_key_use(key: &[u8]) -> Result<u32, Error> {
    tail(key, 1, "key-use key").map(u32::from_be_bytes)
}

/// All records that are not in their object's row.
pub(crate) fn all_versions() -> Range {
    within(vec![VERSION])
}

pub(crate) fn version(name: &[u8], version: VersionNumber) -> Vec<u8> {
    build(VERSION, &[name, &version.0.to_be_bytes()])
}

pub(crate) fn versions(name: &[u8]) -> Range {
    within(build(VERSION, &[name]))
}

pub(crate) fn collection(tenant: &Tenant, collection: &Collection) -> Vec<u8> {
    let (mark, name): (&[u8], _) = match collection {
        Collection::Study(study) => (b"", study.as_str()),
        Collection::Bucket(bucket) => (b"@", bucket.as_str()),
    };
    build(COLLECTION, &[tenant.as_str().as_bytes(), &[0], mark, name.as_bytes(), &[0]])
}

/// The study or bucket named by a key of [`collection`].
pub(crate) fn parse_collection(key: &[u8]) -> Result<Collection, Error> {
    let (_, name) = parse_tenant_name(key)?;
    match name.strip_prefix('@') {
        Some(bucket) => part("bucket", bucket).map(Collection::Bucket),
        None => part("study UID", name).map(Collection::Study),
    }
}

pub(crate) fn study_profile(tenant: &Tenant, study: &Uid) -> Vec<u8> {
    build(STUDY_PROFILE, &[tenant.as_str().as_bytes(), &[0], study.as_str().as_bytes(), &[0]])
}

pub(crate) fn study_profiles() -> Range {
    within(vec![STUDY_PROFILE])
}

/// The study named by a key of [`study_profile`], with its owner.
pub(crate) fn parse_tenant_study(key: &[u8]) -> Result<(Tenant, Uid), Error> {
    let (tenant, study) = parse_tenant_name(key)?;
    Ok((part("tenant", tenant)?, part("study UID", study)?))
}

fn parse_tenant_name(key: &[u8]) -> Result<(&str, &str), Error> {
    let bad = || Error::Unreadable {
        what: "key",
        why: "expected a tenant and a name, each terminated by a zero byte".to_owned(),
    };
    let text = std::str::from_utf8(key.get(1..).ok_or_else(bad)?).map_err(|_| bad())?;
    text.strip_suffix('\0').and_then(|text| text.split_once('\0')).ok_or_else(bad)
}

pub(crate) fn instance(id: WriteId) -> Vec<u8> {
    build(INSTANCE, &[&id.0])
}

pub(crate) fn replaced(id: WriteId) -> Vec<u8> {
    build(REPLACED, &[&id.0])
}

pub(crate) fn placement(id: PlacementId) -> Vec<u8> {
    build(PLACEMENT, &[&id.0.to_be_bytes()])
}

pub(crate) fn placement_of(volumes: &[VolumeId]) -> Vec<u8> {
    let mut key = Vec::with_capacity(1 + 16 * volumes.len());
    key.push(PLACEMENT_OF);
    volumes.iter().for_each(|volume| key.extend_from_slice(&volume.0));
    key
}

pub(crate) fn volume_placement(volume: VolumeId, placement: PlacementId) -> Vec<u8> {
    build(VOLUME_PLACEMENT, &[&volume.0, &placement.0.to_be_bytes()])
}

pub(crate) fn volume_placements(volume: VolumeId) -> Range {
    within(build(VOLUME_PLACEMENT, &[&volume.0]))
}

pub(crate) fn parse_volume_placement(key: &[u8]) -> Result<PlacementId, Error> {
    tail(key, 17, "volume-placement key").map(|bytes| PlacementId(u64::from_be_bytes(bytes)))
}

pub(crate) fn placement_stripe(placement: PlacementId, instance: WriteId, stripe: StripeIndex) -> Vec<u8> {
    build(PLACEMENT_STRIPE, &[&placement.0.to_be_bytes(), &instance.0, &stripe.0.to_be_bytes()])
}

pub(crate) fn placement_stripes(placement: PlacementId) -> Range {
    within(build(PLACEMENT_STRIPE, &[&placement.0.to_be_bytes()]))
}

pub(crate) fn parse_placement_stripe(key: &[u8]) -> Result<(WriteId, StripeIndex), Error> {
    let bytes: [u8; 20] = tail(key, 9, "placement-stripe key")?;
    Ok(instance_stripe(bytes))
}

pub(crate) fn missing(instance: WriteId, stripe: StripeIndex) -> Vec<u8> {
    build(MISSING, &[&instance.0, &stripe.0.to_be_bytes()])
}

pub(crate) fn all_missing() -> Range {
    within(vec![MISSING])
}

pub(crate) fn parse_missing(key: &[u8]) -> Result<(WriteId, StripeIndex), Error> {
    let bytes: [u8; 20] = tail(key, 1, "missing-shards key")?;
    Ok(instance_stripe(bytes))
}

pub(crate) fn sums(placement: PlacementId, profile: &ProfileName, version: u32) -> Vec<u8> {
    build(SUMS, &[&placement.0.to_be_bytes(), profile.as_str().as_bytes(), &[0], &version.to_be_bytes()])
}

pub(crate) fn sums_of(placement: PlacementId) -> Range {
    within(build(SUMS, &[&placement.0.to_be_bytes()]))
}

pub(crate) fn all_sums() -> Range {
    within(vec![SUMS])
}

pub(crate) fn parse_sums(key: &[u8]) -> Result<(PlacementId, ProfileName, u32), Error> {
    let bad = |why: &str| Error::Unreadable { what: "totals key", why: why.to_owned() };
    let (placement, rest) =
        key.get(1..).and_then(|key| key.split_first_chunk::<8>()).ok_or_else(|| bad("it is too short"))?;
    let (name, version) = rest.split_last_chunk::<4>().ok_or_else(|| bad("it has no version"))?;
    let name = name.strip_suffix(&[0]).ok_or_else(|| bad("the name is not terminated"))?;
    let name = std::str::from_utf8(name).map_err(|_| bad("the name is not valid UTF-8"))?;
    let placement = PlacementId(u64::from_be_bytes(*placement));
    Ok((placement, part("profile name", name)?, u32::from_be_bytes(*version)))
}

pub(crate) fn derived_mark(table: &str) -> Vec<u8> {
    build(DERIVED_MARK, &[table.as_bytes()])
}

/// Rows that tell what studies have now. Those that tell which entry changed a study are no part of it.
pub(crate) fn all_of_studies() -> Range {
    (vec![SERIES_GROUP], vec![INSTANCE_UID + 1])
}

/// How a study appears in names of rows.
pub(crate) fn tenant_study(tenant: &str, study: &str) -> Vec<u8> {
    [tenant.as_bytes(), &[0], study.as_bytes(), &[0]].concat()
}

/// Instances of a series with these shared attributes of study and series: names as in their records, or nothing.
pub(crate) fn series_group(tenant: &str, name: &v1::InstanceName, shared: [&[u8]; 2]) -> Vec<u8> {
    let [study, series] = shared.map(|id| id.first_chunk::<8>().copied().unwrap_or_default());
    build(SERIES_GROUP, &[&tenant_study(tenant, &name.study), name.series.as_bytes(), &[0], &study, &series])
}

pub(crate) fn series_groups(tenant: &Tenant, study: &Uid) -> Range {
    within(build(SERIES_GROUP, &[&tenant_study(tenant.as_str(), study.as_str())]))
}

/// Series and names of shared attributes in a key of [`series_group`].
pub(crate) fn parse_series_group(key: &[u8]) -> Result<(Uid, [[u8; 8]; 2]), Error> {
    let bad = || Error::Unreadable { what: "key", why: "it is not a valid series group key".to_owned() };
    let (rest, of_series) = key.split_last_chunk::<8>().ok_or_else(bad)?;
    let (rest, of_study) = rest.split_last_chunk::<8>().ok_or_else(bad)?;
    let text = rest.strip_suffix(&[0]).and_then(|rest| std::str::from_utf8(rest).ok()).ok_or_else(bad)?;
    let (_, series) = text.rsplit_once('\0').ok_or_else(bad)?;
    Ok((part("series UID", series)?, [*of_study, *of_series]))
}

/// `study` as in [`tenant_study`].
pub(crate) fn study_change(study: &[u8]) -> Vec<u8> {
    build(STUDY_CHANGE, &[study])
}

/// One row for each study that was ever changed.
pub(crate) fn study_changes() -> Range {
    within(vec![STUDY_CHANGE])
}

/// `study` as in [`tenant_study`].
pub(crate) fn changed_study(index: LogIndex, study: &[u8]) -> Vec<u8> {
    build(CHANGED_STUDY, &[&index.0.to_be_bytes(), study])
}

/// Studies that were changed last by an entry behind `after`.
pub(crate) fn changed_studies(after: LogIndex) -> Range {
    (build(CHANGED_STUDY, &[&after.0.saturating_add(1).to_be_bytes()]), vec![CHANGED_STUDY + 1])
}

pub(crate) fn parse_changed_study(key: &[u8]) -> Result<(LogIndex, Tenant, Uid), Error> {
    let bad = || Error::Unreadable { what: "key", why: "it is not a valid study change key".to_owned() };
    let index = key.get(1..).and_then(|rest| rest.first_chunk::<8>()).ok_or_else(bad)?;
    let (tenant, study) = parse_tenant_study(&key[8..])?;
    Ok((LogIndex(u64::from_be_bytes(*index)), tenant, study))
}

fn uid_digest(tenant: &str, uid: &str) -> [u8; 8] {
    let digest = blake3::Hasher::new().update(tenant.as_bytes()).update(&[0]).update(uid.as_bytes()).finalize();
    std::array::from_fn(|at| digest.as_bytes()[at])
}

/// The attempt that wrote the newest version of an instance with this SOP Instance UID.
pub(crate) fn instance_uid(tenant: &str, uid: &str, instance: WriteId) -> Vec<u8> {
    build(INSTANCE_UID, &[&uid_digest(tenant, uid), &instance.0])
}

pub(crate) fn instances_with_uid(tenant: &Tenant, uid: &Uid) -> Range {
    within(build(INSTANCE_UID, &[&uid_digest(tenant.as_str(), uid.as_str())]))
}

pub(crate) fn parse_instance_uid(key: &[u8]) -> Result<WriteId, Error> {
    tail(key, 9, "instance UID key").map(WriteId)
}

pub(crate) fn quarantined(instance: WriteId, stripe: StripeIndex) -> Vec<u8> {
    build(QUARANTINED, &[&instance.0, &stripe.0.to_be_bytes()])
}

/// Stripes of one instance that are quarantined.
pub(crate) fn quarantined_of(instance: WriteId) -> Range {
    within(build(QUARANTINED, &[&instance.0]))
}

pub(crate) fn all_quarantined() -> Range {
    within(vec![QUARANTINED])
}

pub(crate) fn parse_quarantined(key: &[u8]) -> Result<(WriteId, StripeIndex), Error> {
    let bytes: [u8; 20] = tail(key, 1, "quarantine key")?;
    Ok(instance_stripe(bytes))
}

pub(crate) fn answered(instance: WriteId) -> Vec<u8> {
    build(ANSWERED, &[&instance.0])
}

/// All attempts that were answered with another's record, those that began first before the others.
pub(crate) fn all_answered() -> Range {
    within(vec![ANSWERED])
}

/// Of a key or value: both end with an instance.
pub(crate) fn parse_answered(bytes: &[u8]) -> Result<WriteId, Error> {
    let skip = bytes.len().saturating_sub(16);
    tail(bytes, skip, "deduplicated write ID").map(WriteId)
}

pub(crate) fn tombstone(index: LogIndex, instance: WriteId) -> Vec<u8> {
    build(TOMBSTONE, &[&index.0.to_be_bytes(), &instance.0])
}

pub(crate) fn tombstones() -> Range {
    within(vec![TOMBSTONE])
}

pub(crate) fn parse_tombstone(key: &[u8]) -> Result<(LogIndex, WriteId), Error> {
    let bytes: [u8; 24] = tail(key, 1, "tombstone key")?;
    let (mut index, mut instance) = ([0_u8; 8], [0_u8; 16]);
    index.copy_from_slice(&bytes[..8]);
    instance.copy_from_slice(&bytes[8..]);
    Ok((LogIndex(u64::from_be_bytes(index)), WriteId(instance)))
}

fn tail<const N: usize>(key: &[u8], skip: usize, what: &'static str) -> Result<[u8; N], Error> {
    let bytes = key.get(skip..).and_then(|bytes| bytes.try_into().ok());
    bytes.ok_or_else(|| Error::Unreadable { what, why: format!("unexpected length of {} bytes", key.len()) })
}

fn instance_stripe(bytes: [u8; 20]) -> (WriteId, StripeIndex) {
    let (mut instance, mut stripe) = ([0_u8; 16], [0_u8; 4]);
    instance.copy_from_slice(&bytes[..16]);
    stripe.copy_from_slice(&bytes[16..]);
    (WriteId(instance), StripeIndex(u32::from_be_bytes(stripe)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_key() -> impl Strategy<Value = ObjectKey> {
        let place = prop_oneof![
            "[1-3]{1,2}(\\.[1-3]{1,2}){0,1}/[1-3]{1,2}(\\.[1-3]{1,2}){0,1}/[1-3]{1,2}(\\.[1-3]{1,2}){0,1}",
            "[1-3]{1,2}(\\.[1-3]{1,2}){0,1}/@/[a-zA-Zé~0][a-zA-Zé ~0]{0,2}",
            "@[a-b0-1]{3,4}/[/a-bé ]{1,3}"
        ];
        let keys = ("[a-b0-1]{1,2}", place).prop_map(|(tenant, place)| format!("{tenant}/{place}"));
        keys.prop_map(|text| text.parse().expect("the strategy makes valid keys"))
    }

    proptest! {
        #[test]
        fn object_names_sort_like_keys(a in any_key(), b in any_key()) {
            let (name_a, name_b) = (object_name(&a), object_name(&b));
            prop_assert_eq!(a.cmp(&b), name_a.cmp(&name_b));
            let (one, two) = (version(&name_a, VersionNumber(1)), version(&name_b, VersionNumber(256)));
            prop_assert_eq!((&a, 1_u32).cmp(&(&b, 256)), one.cmp(&two));
        }

        #[test]
        fn ranges_hold_exactly_their_keys(a in any_key(), b in any_key()) {
            let holds = |scope: &Scope, key: &[u8]| {
                let (from, to) = listed(&a.tenant, scope);
                from.as_slice() <= key && key < to.as_slice()
            };
            let (row, same_tenant) = (object(&object_name(&b)), a.tenant == b.tenant);
            prop_assert_eq!(holds(&Scope::Everything, &row), same_tenant);
            let same_collection = same_tenant && a.collection() == b.collection();
            match &a.place {
                Place::Study { study, leaf } => {
                    prop_assert_eq!(holds(&Scope::Study(study.clone()), &row), same_collection);
                    if let Leaf::Instance { series, .. } = leaf {
                        let same = |place: &Place| matches!(
                            place, Place::Study { leaf: Leaf::Instance { series: other, .. }, .. } if other == series);
                        prop_assert_eq!(
                            holds(&Scope::Series(study.clone(), series.clone()), &row), same_collection && same(&b.place));
                    }
                }
                Place::Bucket { bucket, .. } => {
                    let whole = Scope::Bucket { bucket: bucket.clone(), prefix: String::new() };
                    prop_assert_eq!(holds(&whole, &row), same_collection);
                }
            }
            let (row, is_study) = (collection(&b.tenant, &b.collection()), b.study().is_some());
            prop_assert_eq!(holds(&Scope::Studies, &row), same_tenant && is_study);
            prop_assert_eq!(holds(&Scope::Buckets, &row), same_tenant && !is_study);
            if let Some(study) = b.study() {
                let wanted = study_profile(&b.tenant, study);
                prop_assert_eq!(parse_tenant_study(&wanted), Ok((b.tenant.clone(), study.clone())));
            }
        }

        #[test]
        fn number_keys_read_back_and_sort_like_numbers(
            a in any::<(u64, [u8; 16], u32)>(), b in any::<(u64, [u8; 16], u32)>(),
        ) {
            let make = |x: (u64, [u8; 16], u32)| placement_stripe(PlacementId(x.0), WriteId(x.1), StripeIndex(x.2));
            prop_assert_eq!(make(a).cmp(&make(b)), a.cmp(&b));
            prop_assert_eq!(parse_placement_stripe(&make(a)), Ok((WriteId(a.1), StripeIndex(a.2))));
            let stone = tombstone(LogIndex(a.0), WriteId(a.1));
            prop_assert_eq!(parse_tombstone(&stone), Ok((LogIndex(a.0), WriteId(a.1))));
            prop_assert_eq!(parse_missing(&missing(WriteId(a.1), StripeIndex(a.2))),
                Ok((WriteId(a.1), StripeIndex(a.2))));
            prop_assert_eq!(parse_volume_placement(&volume_placement(VolumeId(a.1), PlacementId(a.0))),
                Ok(PlacementId(a.0)));
            prop_assert_eq!(parse_quarantined(&quarantined(WriteId(a.1), StripeIndex(a.2))),
                Ok((WriteId(a.1), StripeIndex(a.2))));
            let name: ProfileName = "cold".parse().expect("a valid name");
            let group = sums(PlacementId(a.0), &name, a.2);
            prop_assert_eq!(parse_sums(&group), Ok((PlacementId(a.0), name, a.2)));
            let (from, to) = sums_of(PlacementId(b.0));
            prop_assert_eq!(from <= group && group < to, a.0 == b.0);
            let (from, to) = quarantined_of(WriteId(b.1));
            let one = quarantined(WriteId(a.1), StripeIndex(a.2));
            prop_assert_eq!(from <= one && one < to, a.1 == b.1);
            let (from, to) = volume_placements(VolumeId(a.1));
            let other = volume_placement(VolumeId(b.1), PlacementId(b.0));
            prop_assert_eq!(from <= other && other < to, a.1 == b.1);
        }
    }
}
