//! Interprets the keys in the Identifier of a C-FIND request, and builds the Identifiers of its
//! responses (`SPEC: PS3.4 §C.4.1.1.3`).
//!
//! # Invariants
//!
//! A key that is not matched or not returned causes the status FF01 (`SPEC: PS3.4 §C.2.2.1.3`). The
//! exception is a key from a level below that of the query: it is matched, and is returned empty.

use pacsvault_dicom::{
    IndexedAttribute, Vr,
    charset::{Charset, encode},
    dataset::{DataSet, Element, Value},
    matching::{AttributeMatcher, is_universal},
    request_attributes::{self, ITEM_TAGS},
    tags,
};
use pacsvault_model::catalog::command::Attribute;
use pacsvault_ports::peer::FindLevel;

use crate::{
    gateway::attribute_value,
    query_keys::{is_returned, matching_key},
};

const UTF_8: &str = "ISO_IR 192";
/// The Instance Availability of every result.
const ONLINE: &str = "ONLINE";

/// The keys of a request.
#[derive(Default)]
pub struct RequestKeys {
    /// The supported keys that restrict the result.
    pub filters: Vec<Attribute>,
    /// Whether the request has a key that is not matched or not returned.
    pub has_unsupported_keys: bool,
    /// The top-level attributes of a response.
    returned_tags: Vec<u32>,
    /// The attributes of each item of the Request Attributes Sequence in a response.
    item_tags: Vec<u32>,
    /// The conditions that an item must satisfy to be returned.
    item_matchers: Vec<(u32, AttributeMatcher)>,
    level_name: String,
    charset_name: String,
}

impl RequestKeys {
    /// Interprets `identifier`, which was parsed from a little-endian transfer syntax. The values
    /// are validated when the search runs.
    pub fn parse(identifier: &DataSet, level: FindLevel) -> Self {
        let mut keys = Self {
            level_name: identifier.ascii(tags::QUERY_RETRIEVE_LEVEL),
            charset_name: identifier.ascii(tags::SPECIFIC_CHARACTER_SET),
            ..Self::default()
        };
        let charset = identifier.charset();
        for element in key_elements(identifier) {
            let is_included = match element.tag {
                // Every response contains these attributes.
                tags::QUERY_RETRIEVE_LEVEL => continue,
                tags::RETRIEVE_AE_TITLE => {
                    keys.has_unsupported_keys |= !is_universal(&text(element, charset));
                    continue;
                }
                tags::INSTANCE_AVAILABILITY => {
                    let value = text(element, charset);
                    keys.has_unsupported_keys |= !is_universal(&value) && value != ONLINE;
                    true
                }
                tags::TIMEZONE_OFFSET_FROM_UTC => {
                    keys.add_filter(element.tag, text(element, charset));
                    true
                }
                tags::REQUEST_ATTRIBUTES_SEQUENCE => keys.add_sequence(element, charset, level),
                _ => keys.add_key(element, charset, level),
            };
            if !is_included {
                keys.has_unsupported_keys = true;
            } else if !keys.returned_tags.contains(&element.tag) {
                keys.returned_tags.push(element.tag);
            }
        }
        keys
    }

    /// Adds a filter unless `value` is empty. Returns whether it was added.
    fn add_filter(&mut self, tag: u32, value: String) -> bool {
        let has_value = !value.is_empty();
        if has_value {
            self.filters.push(Attribute { tag, value });
        }
        has_value
    }

    /// Adds a top-level key. Returns whether responses contain it.
    fn add_key(&mut self, element: &Element, charset: Charset, level: FindLevel) -> bool {
        let is_plain_value = matches!(element.value, Value::Bytes(_));
        let is_matched = match matching_key(None, element.tag, level).filter(|_| is_plain_value) {
            Some(key) => self.add_filter(key.tag, key_value(key, element, charset)),
            None => {
                self.has_unsupported_keys |=
                    !is_plain_value || !is_universal(&text(element, charset));
                false
            }
        };
        is_matched || is_returned(element.tag, level)
    }

    /// Adds the keys in the Request Attributes Sequence (`SPEC: PS3.4 §C.2.2.2.6`). Returns whether
    /// responses contain the sequence.
    fn add_sequence(&mut self, sequence: &Element, charset: Charset, level: FindLevel) -> bool {
        let item = match &sequence.value {
            Value::Items(items) if items.len() <= 1 => items.first(),
            Value::Bytes(bytes) if bytes.is_empty() => None,
            Value::Items(_) | Value::Bytes(_) | Value::Fragments(_) => return false,
        };
        let elements: Vec<&Element> = item.into_iter().flat_map(key_elements).collect();
        if elements.is_empty() {
            self.item_tags = ITEM_TAGS.to_vec();
        }
        let mut is_matched = false;
        for element in elements {
            let key = matching_key(Some(sequence.tag), element.tag, level)
                .filter(|key| !self.item_tags.contains(&key.tag));
            let (Some(key), Value::Bytes(_)) = (key, &element.value) else {
                self.has_unsupported_keys = true;
                continue;
            };
            let value = text(element, charset);
            let matcher = AttributeMatcher::parse(key, &value).ok();
            self.item_matchers
                .extend(matcher.map(|matcher| (key.tag, matcher)));
            self.item_tags.push(key.tag);
            is_matched |= self.add_filter(key.tag, value);
        }
        is_matched || is_returned(sequence.tag, level)
    }

    /// Builds the Identifier of the pending response for the search result `row`.
    pub(super) fn response(&self, row: &[Attribute], local_ae_title: &str) -> DataSet {
        let charset = self.response_charset(row);
        let mut response = DataSet::default();
        response.push_text(tags::QUERY_RETRIEVE_LEVEL, &self.level_name, "");
        response.push_text(tags::RETRIEVE_AE_TITLE, local_ae_title, "");
        if !charset.is_empty() {
            response.push_text(tags::SPECIFIC_CHARACTER_SET, charset, "");
        }
        for &tag in &self.returned_tags {
            let value = attribute_value(row, tag);
            match tag {
                tags::INSTANCE_AVAILABILITY if value.is_empty() => {
                    response.push_text(tag, ONLINE, "")
                }
                // The offset must not be sent empty (`SPEC: PS3.4 §C.4.1.1.3.2`).
                tags::TIMEZONE_OFFSET_FROM_UTC if value.is_empty() => {}
                tags::REQUEST_ATTRIBUTES_SEQUENCE => {
                    response.push_items(tag, self.matching_items(row, charset));
                }
                // US is the only binary VR among the indexed attributes. All other values are text.
                _ if &tags::vr_of(tag) == b"US" => match value.parse() {
                    Ok(number) => response.push_u16(tag, number),
                    Err(_) => response.push_text(tag, "", ""),
                },
                _ => response.push_text(tag, value, charset),
            }
        }
        response
    }

    /// Selects the character set of a response. None is declared if all values are ASCII. The
    /// character set of the request is preferred, and UTF-8 is used if that cannot encode a value.
    fn response_charset(&self, row: &[Attribute]) -> &str {
        let tags = self.returned_tags.iter().chain(&self.item_tags);
        let mut texts = tags.map(|tag| attribute_value(row, *tag));
        if texts.clone().all(str::is_ascii) {
            ""
        } else if texts.all(|text| encode(&self.charset_name, text).is_some()) {
            &self.charset_name
        } else {
            UTF_8
        }
    }

    fn matching_items(&self, row: &[Attribute], charset: &str) -> Vec<DataSet> {
        let mut items = Vec::new();
        for item in request_attributes::items(|tag| attribute_value(row, tag)) {
            if item.matches(&self.item_matchers) {
                let mut data_set = DataSet::default();
                for &tag in &self.item_tags {
                    data_set.push_text(tag, item.value(tag), charset);
                }
                items.push(data_set);
            }
        }
        items
    }
}

/// Returns the elements of `data_set`, except those that describe its encoding.
fn key_elements(data_set: &DataSet) -> impl Iterator<Item = &Element> {
    data_set.elements.iter().filter(|element| {
        element.tag != tags::SPECIFIC_CHARACTER_SET && !tags::is_group_length(element.tag)
    })
}

/// Returns the value of a key in the text form that a search request uses.
fn key_value(key: &IndexedAttribute, element: &Element, charset: Charset) -> String {
    match &element.value {
        Value::Bytes(bytes) if key.vr == Vr::Us => {
            let mut list = String::new();
            for number in bytes.as_chunks::<2>().0 {
                list += &u16::from_le_bytes(*number).to_string();
                list.push('\\');
            }
            list.pop();
            list
        }
        Value::Bytes(_) | Value::Items(_) | Value::Fragments(_) => text(element, charset),
    }
}

fn text(element: &Element, charset: Charset) -> String {
    let Value::Bytes(bytes) = &element.value else {
        return String::new();
    };
    let is_person_name = &tags::vr_of(element.tag) == b"PN";
    let (text, _) = charset.decode(bytes, is_person_name);
    text.trim_matches([' ', '\0']).to_owned()
}
