//! Converts data sets to DICOM JSON (`SPEC: PS3.18 Annex F`), and small responses to XML (`SPEC:
//! PS3.19 Annex A.1`).
//!
//! # Invariants
//!
//! - The output is UTF-8, regardless of the character set of the data set.
//! - A data set is encoded directly to text of a bounded size. A tree of JSON values would need
//!   several hundred bytes for a value that has two bytes in the data set.
//! - A long binary value is replaced by a bulk data URI that consists of [`BULK_URL_PLACEHOLDER`],
//!   an offset and a length. The server substitutes the URL of the instance for the placeholder
//!   when it sends a response.

use std::{collections::BTreeMap, io};

use base64::{Engine, engine::general_purpose::STANDARD};
use pacsvault_model::catalog::command::Attribute;
use serde_json::{Map, Number, Value as Json, json};

use crate::{
    charset::Charset,
    dataset::{DataSet, Element, Value},
    encoding::Encoding,
    parser::strict::PixelDataHeader,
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
fn text_values(vr: VrCode, text: &str) -> impl Iterator<Item = Json> {
    let is_single = matches!(&vr, b"LT" | b"ST" | b"UT" | b"UR");
    let convert = move |text: &str| match (&vr, text.trim_matches([' ', '\0'])) {
        _ if is_single => text.trim_end_matches([' ', '\0']).into(),
        (_, "") => Json::Null,
        (b"PN", text) => person_name_to_json(text),
        (b"DS" | b"IS", text) => number_to_json(text),
        (_, text) => text.into(),
    };
    text.splitn(if is_single { 1 } else { usize::MAX }, '\\')
        .map(convert)
}

type Values<'a> = Box<dyn Iterator<Item = Json> + 'a>;

fn binary_values<const N: usize>(
    bytes: &[u8],
    encoding: Encoding,
    read: fn([u8; N]) -> Json,
) -> Values<'_> {
    let chunks = bytes.as_chunks::<N>().0.iter().copied();
    Box::new(chunks.map(move |mut chunk| {
        if encoding.big_endian {
            chunk.reverse();
        }
        read(chunk)
    }))
}

fn float_to_json(value: f64) -> Json {
    Number::from_f64(value).map_or_else(|| value.to_string().into(), Json::Number)
}

/// JSON text that cannot grow beyond a limit. Each method returns `None` if it reaches the limit.
struct Encoder {
    text: Vec<u8>,
    bytes_max: usize,
}

/// The value of a member of a JSON data set.
enum Member<'a> {
    Element(&'a Element),
    /// A value that replaces the element with the same tag.
    Fixed(&'a Json),
}

impl io::Write for Encoder {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = self.text.len() + bytes.len();
        if length > self.bytes_max {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        if length > self.text.capacity() {
            let capacity = length.next_power_of_two().min(self.bytes_max);
            self.text.reserve_exact(capacity - self.text.len());
        }
        self.text.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Encoder {
    fn raw(&mut self, text: &str) -> Option<()> {
        io::Write::write_all(self, text.as_bytes()).ok()
    }

    fn value(&mut self, value: &Json) -> Option<()> {
        serde_json::to_writer(self, value).ok()
    }

    /// Writes `items`, separated by commas.
    fn list<T>(
        &mut self,
        items: impl IntoIterator<Item = T>,
        mut write_item: impl FnMut(&mut Self, T) -> Option<()>,
    ) -> Option<()> {
        for (index, item) in items.into_iter().enumerate() {
            if index > 0 {
                self.raw(",")?;
            }
            write_item(self, item)?;
        }
        Some(())
    }

    /// Writes the elements in tag order. If a tag occurs more than once, the last element is used.
    fn data_set(
        &mut self,
        data_set: &DataSet,
        encoding: Encoding,
        charset: Charset,
        fixed: &[(u32, Json)],
    ) -> Option<()> {
        // Omit the character set, because the output is UTF-8, and the group lengths, because they
        // describe the binary encoding.
        let included = data_set.elements.iter().filter(|element| {
            element.tag != tags::SPECIFIC_CHARACTER_SET && !tags::is_group_length(element.tag)
        });
        let mut members = BTreeMap::new();
        members.extend(included.map(|element| (element.tag, Member::Element(element))));
        members.extend(fixed.iter().map(|(tag, json)| (*tag, Member::Fixed(json))));
        self.raw("{")?;
        self.list(members, |encoder, (tag, member)| {
            encoder.raw(&format!("\"{tag:08X}\":"))?;
            match member {
                Member::Element(element) => encoder.element(element, encoding, charset),
                Member::Fixed(json) => encoder.value(json),
            }
        })?;
        self.raw("}")
    }

    fn element(&mut self, element: &Element, encoding: Encoding, charset: Charset) -> Option<()> {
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
        let is_binary = matches!(&vr, b"OB" | b"OD" | b"OF" | b"OL" | b"OV" | b"OW" | b"UN");
        self.raw("{")?;
        match &element.value {
            Value::Items(items) if !items.is_empty() => self.items(items, encoding, charset)?,
            Value::Items(_) | Value::Fragments(_) => {}
            Value::Bytes(bytes) if bytes.is_empty() => {}
            Value::Bytes(bytes) if is_binary && bytes.len() > INLINE_BYTES_MAX => {
                self.raw(&format!(
                    "\"BulkDataURI\":\"{BULK_URL_PLACEHOLDER}/{}-{}\",",
                    element.value_offset,
                    bytes.len()
                ))?;
            }
            Value::Bytes(bytes) if is_binary => {
                self.raw(&format!("\"InlineBinary\":\"{}\",", STANDARD.encode(bytes)))?;
            }
            Value::Bytes(bytes) => self.values(vr, bytes, encoding, charset)?,
        }
        self.raw("\"vr\":")?;
        self.value(&String::from_utf8_lossy(&vr).into())?;
        self.raw("}")
    }

    fn items(&mut self, items: &[DataSet], encoding: Encoding, charset: Charset) -> Option<()> {
        self.raw("\"Value\":[")?;
        self.list(items, |encoder, item| {
            let charset = if item.get(tags::SPECIFIC_CHARACTER_SET).is_some() {
                item.charset()
            } else {
                charset
            };
            encoder.data_set(item, encoding, charset, &[])
        })?;
        self.raw("],")
    }

    fn values(
        &mut self,
        vr: VrCode,
        bytes: &[u8],
        encoding: Encoding,
        charset: Charset,
    ) -> Option<()> {
        // Check the length before decoding, which copies the value.
        if bytes.len() > self.bytes_max {
            return None;
        }
        let text;
        let values: Values<'_> = match &vr {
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
                let tags = bytes.as_chunks::<4>().0.iter();
                Box::new(tags.map(|tag| tag_key(encoding.tag(*tag)).into()))
            }
            _ => {
                text = match &vr {
                    b"LO" | b"PN" | b"SH" | b"UC" => charset.decode(bytes, &vr == b"PN").0,
                    // These VRs may contain line breaks, which must be preserved.
                    b"LT" | b"ST" | b"UT" => charset.decode_verbatim(bytes, false).0,
                    _ => String::from_utf8_lossy(bytes).into_owned(),
                };
                Box::new(text_values(vr, &text))
            }
        };
        self.raw("\"Value\":[")?;
        self.list(values, |encoder, value| encoder.value(&value))?;
        self.raw("],")
    }
}

/// Converts a data set that was parsed with `encoding` to the text of a JSON object. If `pixels` is
/// set, the object refers to the pixel data by a bulk data URI. Returns `None` if the text, or a
/// value that it must contain, is longer than `bytes_max`.
pub fn encode_data_set(
    data_set: &DataSet,
    encoding: Encoding,
    pixels: Option<&PixelDataHeader>,
    bytes_max: usize,
) -> Option<String> {
    let mut fixed = vec![(
        tags::SPECIFIC_CHARACTER_SET,
        json!({"vr": "CS", "Value": ["ISO_IR 192"]}),
    )];
    fixed.extend(pixels.map(|pixels| (pixels.tag, pixels_to_json(pixels))));
    let mut encoder = Encoder {
        text: Vec::new(),
        bytes_max,
    };
    encoder.data_set(data_set, encoding, data_set.charset(), &fixed)?;
    String::from_utf8(encoder.text).ok()
}

fn pixels_to_json(pixels: &PixelDataHeader) -> Json {
    let vr = if pixels.tag > tags::PIXEL_GROUP && &pixels.vr != b"UN" {
        pixels.vr
    } else {
        *b"OW"
    };
    let uri = format!("{BULK_URL_PLACEHOLDER}/pixels");
    json!({"vr": String::from_utf8_lossy(&vr), "BulkDataURI": uri})
}

/// Returns the JSON member for an attribute from the catalog.
pub fn attribute(attribute: &Attribute) -> (String, Json) {
    let vr = vr_of(attribute.tag);
    let value = match &vr {
        b"US" => vec![number_to_json(&attribute.value)],
        _ => text_values(vr, &attribute.value).collect(),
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

    fn to_json(data_set: &DataSet) -> Json {
        let text = encode_data_set(data_set, Encoding::EXPLICIT_LITTLE, None, 1 << 20);
        serde_json::from_str(&text.expect("the text is short")).expect("the text is JSON")
    }

    /// Each two bytes of a multi-valued person name become a JSON object of 19 bytes.
    #[test]
    fn encoding_stops_at_the_size_limit() {
        let mut source = DataSet::default();
        source.push_text(tags::PATIENT_NAME, &"a\\".repeat(32_000), "");
        let encode = |limit| encode_data_set(&source, Encoding::EXPLICIT_LITTLE, None, limit);
        let text = encode(1 << 20).expect("the text fits");
        assert_eq!(encode(text.len()).as_ref(), Some(&text));
        assert_eq!(encode(text.len() - 1), None);
    }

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
        let json = to_json(&parsed);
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
        let json = to_json(&parsed);
        assert_eq!(
            json["0040A730"]["Value"][0]["0040A160"]["Value"][0],
            "größer\r\nals 5 mm"
        );
    }
}
