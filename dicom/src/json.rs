//! Converts data sets to DICOM JSON (`SPEC: PS3.18 Annex F`), and small responses to XML (`SPEC:
//! PS3.19 Annex A.1`).
//!
//! # Invariants
//!
//! - The output is UTF-8, regardless of the character set of the data set.
//! - A long binary value is replaced by a bulk data URI that consists of [`BULK_URL_PLACEHOLDER`],
//!   an offset and a length. The server substitutes the URL of the instance for the placeholder
//!   when it sends a response.

use base64::{Engine, engine::general_purpose::STANDARD};
use pacsvault_model::catalog::command::Attribute;
use serde_json::{Map, Number, Value as Json, json};

use crate::{
    charset::Charset,
    dataset::{DataSet, Element, Value},
    encoding::Encoding,
    tags::{self, vr_of},
    vr::VrCode,
};

/// The placeholder for the URL of an instance's bulk data.
pub const BULK_URL_PLACEHOLDER: &str = "%BULK%";
/// The maximum size of a binary value that is included inline.
const INLINE_BYTES_MAX: usize = 1_024;

/// Returns the JSON key of a tag, which consists of eight hexadecimal digits.
pub fn tag_key(tag: u32) -> String {
    format!("{tag:08X}")
}

/// Converts a person name to an object with one member for each non-empty component group.
fn person_name_to_json(text: &str) -> Json {
    let groups = text
        .split('=')
        .zip(["Alphabetic", "Ideographic", "Phonetic"]);
    let groups = groups
        .filter(|(group, _)| !group.is_empty())
        .map(|(group, name)| (name.to_owned(), group.into()));
    Json::Object(groups.collect())
}

fn number_to_json(text: &str) -> Json {
    let text = text.trim();
    let integer = text.parse::<i64>().ok().map(Number::from);
    let number = integer.or_else(|| Number::from_f64(text.trim_start_matches('+').parse().ok()?));
    // A value that is not a valid number is kept as text, so that a person can still read it.
    number.map_or_else(|| text.into(), Json::Number)
}

/// Splits a text value into its individual values, and converts each to the JSON type of the VR.
fn text_values(vr: VrCode, text: &str) -> Vec<Json> {
    let convert = |text: &str| match (&vr, text.trim_matches([' ', '\0'])) {
        (_, "") => Json::Null,
        (b"PN", text) => person_name_to_json(text),
        (b"DS" | b"IS", text) => number_to_json(text),
        (_, text) => text.into(),
    };
    match &vr {
        b"LT" | b"ST" | b"UT" | b"UR" => vec![text.trim_end_matches([' ', '\0']).into()],
        _ => text.split('\\').map(convert).collect(),
    }
}

fn binary_values<const N: usize>(
    bytes: &[u8],
    encoding: Encoding,
    read: impl Fn([u8; N]) -> Json,
) -> Vec<Json> {
    let chunks = bytes
        .chunks_exact(N)
        .filter_map(|chunk| <[u8; N]>::try_from(chunk).ok());
    chunks
        .map(|mut chunk| {
            if encoding.big_endian {
                chunk.reverse();
            }
            read(chunk)
        })
        .collect()
}

fn float_to_json(value: f64) -> Json {
    Number::from_f64(value).map_or_else(|| value.to_string().into(), Json::Number)
}

fn element_to_json(element: &Element, encoding: Encoding, charset: Charset) -> Json {
    // A writer that does not know an attribute gives it the VR `UN`, and encodes its value in
    // Implicit VR Little Endian (`SPEC: PS3.5 §6.2.2`).
    let resolved_vr = if &element.vr == b"UN" {
        vr_of(element.tag)
    } else {
        element.vr
    };
    let (vr, encoding) = match &element.value {
        Value::Bytes(_) if resolved_vr != element.vr && &resolved_vr != b"SQ" => {
            (resolved_vr, Encoding::IMPLICIT_LITTLE)
        }
        _ => (element.vr, encoding),
    };
    let mut object = Map::new();
    object.insert("vr".to_owned(), String::from_utf8_lossy(&vr).into());
    let bytes = match &element.value {
        Value::Items(items) => {
            if !items.is_empty() {
                let item_charset = |item: &DataSet| {
                    if item.get(tags::SPECIFIC_CHARACTER_SET).is_some() {
                        item.charset()
                    } else {
                        charset
                    }
                };
                let items = items
                    .iter()
                    .map(|item| Json::Object(elements_to_json(item, encoding, item_charset(item))))
                    .collect();
                object.insert("Value".to_owned(), Json::Array(items));
            }
            return Json::Object(object);
        }
        Value::Fragments(_) => return Json::Object(object),
        Value::Bytes(bytes) => bytes,
    };
    let value = match &vr {
        _ if bytes.is_empty() => return Json::Object(object),
        b"US" => binary_values(bytes, encoding, |bytes| u16::from_le_bytes(bytes).into()),
        b"SS" => binary_values(bytes, encoding, |bytes| i16::from_le_bytes(bytes).into()),
        b"UL" => binary_values(bytes, encoding, |bytes| u32::from_le_bytes(bytes).into()),
        b"SL" => binary_values(bytes, encoding, |bytes| i32::from_le_bytes(bytes).into()),
        b"UV" => binary_values(bytes, encoding, |bytes| u64::from_le_bytes(bytes).into()),
        b"SV" => binary_values(bytes, encoding, |bytes| i64::from_le_bytes(bytes).into()),
        b"FL" => binary_values(bytes, encoding, |bytes| {
            float_to_json(f32::from_le_bytes(bytes).into())
        }),
        b"FD" => binary_values(bytes, encoding, |bytes| {
            float_to_json(f64::from_le_bytes(bytes))
        }),
        b"AT" => {
            let values = bytes.chunks_exact(4);
            values
                .map(|tag| tag_key(encoding.tag([tag[0], tag[1], tag[2], tag[3]])).into())
                .collect()
        }
        b"OB" | b"OD" | b"OF" | b"OL" | b"OV" | b"OW" | b"UN" => {
            if bytes.len() > INLINE_BYTES_MAX {
                let uri = format!(
                    "{BULK_URL_PLACEHOLDER}/{}-{}",
                    element.value_offset,
                    bytes.len()
                );
                object.insert("BulkDataURI".to_owned(), uri.into());
            } else {
                object.insert("InlineBinary".to_owned(), STANDARD.encode(bytes).into());
            }
            return Json::Object(object);
        }
        _ => {
            let text = match &vr {
                b"LO" | b"PN" | b"SH" | b"UC" => charset.decode(bytes, &vr == b"PN").0,
                // These VRs may contain line breaks, which must be preserved.
                b"LT" | b"ST" | b"UT" => charset.decode_verbatim(bytes, false).0,
                _ => String::from_utf8_lossy(bytes).into_owned(),
            };
            text_values(vr, &text)
        }
    };
    object.insert("Value".to_owned(), Json::Array(value));
    Json::Object(object)
}

fn elements_to_json(data_set: &DataSet, encoding: Encoding, charset: Charset) -> Map<String, Json> {
    // Omit the character set, because the output is UTF-8, and the group lengths, because they
    // describe the binary encoding.
    let included = data_set.elements.iter().filter(|element| {
        element.tag != tags::SPECIFIC_CHARACTER_SET && !tags::is_group_length(element.tag)
    });
    included
        .map(|element| {
            (
                tag_key(element.tag),
                element_to_json(element, encoding, charset),
            )
        })
        .collect()
}

/// Converts a data set that was parsed with `encoding` to a JSON object.
pub fn data_set(data_set: &DataSet, encoding: Encoding) -> Map<String, Json> {
    let mut object = elements_to_json(data_set, encoding, data_set.charset());
    object.insert(
        tag_key(tags::SPECIFIC_CHARACTER_SET),
        json!({"vr": "CS", "Value": ["ISO_IR 192"]}),
    );
    object
}

/// Returns the JSON member for pixel data, which refers to it by a bulk data URI.
pub fn pixels(tag: u32, vr: VrCode) -> (String, Json) {
    let vr = if tag > tags::PIXEL_GROUP && &vr != b"UN" {
        vr
    } else {
        *b"OW"
    };
    (
        tag_key(tag),
        json!({"vr": String::from_utf8_lossy(&vr), "BulkDataURI": format!("{BULK_URL_PLACEHOLDER}/pixels")}),
    )
}

/// Returns the JSON member for an attribute from the catalog.
pub fn attribute(attribute: &Attribute) -> (String, Json) {
    let vr = vr_of(attribute.tag);
    let value = match &vr {
        b"US" => vec![number_to_json(&attribute.value)],
        _ => text_values(vr, &attribute.value),
    };
    (
        tag_key(attribute.tag),
        json!({"vr": String::from_utf8_lossy(&vr), "Value": value}),
    )
}

/// Returns the JSON member for an attribute without a value.
pub fn empty(tag: u32) -> (String, Json) {
    (
        tag_key(tag),
        json!({"vr": String::from_utf8_lossy(&vr_of(tag))}),
    )
}

fn escape_xml(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
}

/// Converts a DICOM JSON object to the Native DICOM Model, for clients that accept only XML.
pub fn xml(data_set: &Map<String, Json>) -> String {
    format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<NativeDicomModel>{}</NativeDicomModel>",
        xml_elements(data_set)
    )
}

/// Converts the component groups of a person name to XML.
fn xml_name(groups: &Map<String, Json>) -> String {
    let group = |(name, text): (&String, &Json)| {
        let parts = text.as_str().unwrap_or_default().split('^');
        let parts = parts.zip([
            "FamilyName",
            "GivenName",
            "MiddleName",
            "NamePrefix",
            "NameSuffix",
        ]);
        let parts = parts.filter(|(text, _)| !text.is_empty());
        let parts: String = parts
            .map(|(text, part)| format!("<{part}>{}</{part}>", escape_xml(text)))
            .collect();
        format!("<{name}>{parts}</{name}>")
    };
    groups.iter().map(group).collect()
}

fn xml_elements(data_set: &Map<String, Json>) -> String {
    let element = |(tag, element): (&String, &Json)| {
        let values = element["Value"]
            .as_array()
            .map(Vec::as_slice)
            .unwrap_or_default();
        let values = values.iter().zip(1..).map(|(value, number)| match value {
            Json::Object(name) if element["vr"] == "PN" => {
                format!(
                    "<PersonName number=\"{number}\">{}</PersonName>",
                    xml_name(name)
                )
            }
            Json::Object(item) => {
                format!("<Item number=\"{number}\">{}</Item>", xml_elements(item))
            }
            Json::String(text) => {
                format!("<Value number=\"{number}\">{}</Value>", escape_xml(text))
            }
            other => format!("<Value number=\"{number}\">{other}</Value>"),
        });
        let vr = element["vr"].as_str().unwrap_or("UN");
        format!(
            "<DicomAttribute tag=\"{tag}\" vr=\"{vr}\">{}</DicomAttribute>",
            values.collect::<String>()
        )
    };
    data_set.iter().map(element).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parser::strict;

    #[test]
    fn values_have_the_json_type_of_their_vr() {
        let mut source = DataSet::default();
        source.push_text(tags::SPECIFIC_CHARACTER_SET, "ISO_IR 100", "");
        source.push_text(0x0010_0010, "Müller^Jörg=山", "ISO_IR 100");
        source.push_text(0x0010_0010, "Müller^Jörg", "ISO_IR 100");
        source.push_text(0x0028_0030, "0.5\\0.25", "");
        source.push_text(0x0020_0013, "7", "");
        source.push_u16(0x0028_0010, 512);
        let parsed = strict::parse(
            &source.write(Encoding::EXPLICIT_LITTLE).into(),
            Encoding::EXPLICIT_LITTLE,
        )
        .expect("the encoded data set parses");
        let json = Json::Object(data_set(&parsed, Encoding::EXPLICIT_LITTLE));
        assert_eq!(json["00100010"]["Value"][0]["Alphabetic"], "Müller^Jörg");
        assert_eq!(json["00280030"]["Value"], json!([0.5, 0.25]));
        assert_eq!(
            (&json["00200013"]["Value"], &json["00280010"]["Value"]),
            (&json!([7]), &json!([512]))
        );
        assert_eq!(json["00080005"]["Value"][0], "ISO_IR 192");
    }

    #[test]
    fn person_name_groups_are_preserved_in_json_and_xml() {
        let (tag, name) = attribute(&Attribute {
            tag: 0x0010_0010,
            value: "Yamada^Tarou=山田".to_owned(),
        });
        assert_eq!(
            name["Value"][0],
            json!({"Alphabetic": "Yamada^Tarou", "Ideographic": "山田"})
        );
        let xml = xml(&Map::from_iter([(tag, name)]));
        let groups =
            "<Alphabetic><FamilyName>Yamada</FamilyName><GivenName>Tarou</GivenName></Alphabetic>";
        assert!(
            xml.contains(&format!("<PersonName number=\"1\">{groups}<Ideographic>")),
            "{xml}"
        );
    }

    #[test]
    fn multiline_text_is_decoded_in_the_character_set_of_its_item() {
        let mut item = DataSet::default();
        item.push_text(tags::SPECIFIC_CHARACTER_SET, "ISO_IR 192", "");
        item.push_text(0x0040_a160, "größer\r\nals 5 mm", "ISO_IR 192");
        let mut source = DataSet::default();
        source.push_text(tags::SPECIFIC_CHARACTER_SET, "ISO_IR 100", "");
        source.push_items(0x0040_a730, vec![item]);
        let parsed = strict::parse(
            &source.write(Encoding::EXPLICIT_LITTLE).into(),
            Encoding::EXPLICIT_LITTLE,
        )
        .expect("the encoded data set parses");
        let json = Json::Object(data_set(&parsed, Encoding::EXPLICIT_LITTLE));
        assert_eq!(
            json["0040A730"]["Value"][0]["0040A160"]["Value"][0],
            "größer\r\nals 5 mm"
        );
    }
}
