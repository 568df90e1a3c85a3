//! Applies the outgoing view of an instance to its DICOM JSON metadata. The result describes the
//! file that [`pacsvault_client::outgoing::edit_file`] produces.

use std::collections::BTreeMap;

use pacsvault_dicom::{edit::Edit, json, tags};
use pacsvault_model::catalog::command::Attribute;
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};

/// The memory that [`edit_metadata`] needs for each byte of its input.
pub const MEMORY_PER_METADATA_BYTE: u64 = 8;

/// The members of a data set. The values stay text, because parsing them would multiply their size.
type Members = BTreeMap<String, Box<RawValue>>;

#[derive(Default, Serialize, Deserialize)]
struct Sequence {
    vr: String,
    #[serde(rename = "Value", default)]
    items: Vec<Box<RawValue>>,
}

/// Applies `edit` to the DICOM JSON metadata of an instance. Returns `None` if `text` is not a JSON
/// object.
pub fn edit_metadata(text: &str, edit: &Edit) -> Option<String> {
    let is_affected = |name: &str| u32::from_str_radix(name, 16).is_ok_and(|tag| edit.affects(tag));
    let (mut modified, mut members): (Members, Members) = serde_json::from_str::<Members>(text)
        .ok()?
        .into_iter()
        .partition(|(name, _)| is_affected(name));
    let sequence_key = json::tag_key(tags::ORIGINAL_ATTRIBUTES_SEQUENCE);
    let earlier = members.remove(&sequence_key);
    let mut items = earlier
        .and_then(|sequence| serde_json::from_str::<Sequence>(sequence.get()).ok())
        .unwrap_or_default()
        .items;
    if edit.withholds_original_values {
        modified.clear();
        items.clear();
    }
    for attribute in edit.added_values() {
        insert(&mut members, attribute.tag, &attribute.value)?;
    }
    for attribute in &edit.values {
        if !modified.contains_key(&json::tag_key(attribute.tag)) {
            insert(&mut modified, attribute.tag, "")?;
        }
    }
    let mut item = Members::from([(
        json::tag_key(tags::MODIFIED_ATTRIBUTES_SEQUENCE),
        sequence(vec![to_raw_value(&modified).ok()?])?,
    )]);
    for attribute in edit.provenance() {
        insert(&mut item, attribute.tag, &attribute.value)?;
    }
    items.push(to_raw_value(&item).ok()?);
    members.insert(sequence_key, sequence(items)?);
    serde_json::to_string(&members).ok()
}

fn insert(members: &mut Members, tag: u32, value: &str) -> Option<()> {
    let (name, member) = if value.is_empty() {
        json::empty(tag)
    } else {
        json::attribute(&Attribute {
            tag,
            value: value.to_owned(),
        })
    };
    members.insert(name, to_raw_value(&member).ok()?);
    Some(())
}

fn sequence(items: Vec<Box<RawValue>>) -> Option<Box<RawValue>> {
    let vr = "SQ".to_owned();
    to_raw_value(&Sequence { vr, items }).ok()
}
