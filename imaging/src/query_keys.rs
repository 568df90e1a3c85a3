//! Determines which query keys a search can match and return at each level.

use pacsvault_dicom::{IndexedAttribute, Level, query_keys, tags};
use pacsvault_ports::peer::FindLevel;

/// The keys that a result at the patient level contains.
pub const PATIENT_KEYS: [u32; 5] = [
    tags::PATIENT_NAME,
    tags::PATIENT_ID,
    tags::ISSUER_OF_PATIENT_ID,
    tags::PATIENT_BIRTH_DATE,
    tags::PATIENT_SEX,
];
/// The other attributes of a result at the patient level. They cannot be matched.
const PATIENT_COUNTS: [u32; 3] = [
    tags::NUMBER_OF_PATIENT_RELATED_STUDIES,
    tags::NUMBER_OF_PATIENT_RELATED_SERIES,
    tags::NUMBER_OF_PATIENT_RELATED_INSTANCES,
];

/// Returns the key with `tag`, if a query at `level` can match it. `sequence` is the sequence in
/// which the query specifies the key, or `None` for a top-level key.
pub fn matching_key(
    sequence: Option<u32>,
    tag: u32,
    level: FindLevel,
) -> Option<&'static IndexedAttribute> {
    let key = query_keys().find(|key| key.tag == tag && key.sequence() == sequence)?;
    // The search database has no rows for instances, but the catalog can locate one by its UID.
    let is_supported = key.level != Level::Instance
        || level == FindLevel::Instance
        || tag == tags::SOP_INSTANCE_UID;
    is_supported.then_some(key)
}

/// Returns the keys that a result at `level` contains, if they have a value.
pub fn returned_keys(level: FindLevel) -> impl Iterator<Item = &'static IndexedAttribute> {
    query_keys().filter(move |key| match level {
        FindLevel::Patient => PATIENT_KEYS.contains(&key.tag),
        FindLevel::Study => key.level == Level::Study,
        FindLevel::Series => key.level <= Level::Series,
        FindLevel::Instance => true,
    })
}

/// Returns whether a result at `level` contains the top-level attribute `tag`, if it has a value.
pub fn is_returned(tag: u32, level: FindLevel) -> bool {
    let is_in_result = returned_keys(level).any(|key| key.sequence().unwrap_or(key.tag) == tag);
    is_in_result || (level == FindLevel::Patient && PATIENT_COUNTS.contains(&tag))
}
