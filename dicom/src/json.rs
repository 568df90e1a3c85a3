//! Converts data sets to DICOM JSON (`SPEC: PS3.18 Annex F`), and small responses to XML (`SPEC:
//! PS3.19 Annex A.1`).
//!
//! # Invariants
//!
//! - The output is UTF-8, regardless of the character set of the data set.
//! - An instance is encoded directly to text, by [`stream`]. A tree of JSON values would need
//!   several hundred bytes for a value that has two bytes in the data set.

pub mod stream;

use serde_json::{Map, Number, Value as Json, json};

use crate::{
    attribute::Attribute,
    charset::Charset,
    encoding::Encoding,
    tags::{self, vr_of},
    transfer_syntax,
    vr::VrCode,
};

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

/// Passes each value of an element whose VR is not binary to `consume`.
fn decode_values(
    vr: VrCode,
    bytes: &[u8],
    encoding: Encoding,
    charset: Charset,
    consume: impl FnMut(Json),
) {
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
    values.for_each(consume);
}

/// Returns the JSON member Available Transfer Syntax UID for an instance that is stored in
/// `stored_syntax`. The stored transfer syntax comes first.
pub(crate) fn available_transfer_syntaxes(stored_syntax: &str) -> (String, Json) {
    let tag = tags::AVAILABLE_TRANSFER_SYNTAX_UID;
    let syntaxes = transfer_syntax::available(stored_syntax);
    if syntaxes.is_empty() {
        return empty(tag);
    }
    (tag_key(tag), json!({"vr": "UI", "Value": syntaxes}))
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
    use crate::{dataset::DataSet, parser::strict, transfer_syntax::EXPLICIT_LITTLE};

    fn encode(data_set: &DataSet) -> Result<String, stream::TemplateTooLong> {
        let mut encoder = stream::HeaderEncoder::new(Encoding::EXPLICIT_LITTLE);
        encoder.feed(&mut &data_set.write_as_read(Encoding::EXPLICIT_LITTLE)[..])?;
        Ok(encoder
            .finish(EXPLICIT_LITTLE)
            .expect("the data set is valid"))
    }

    fn to_json(data_set: &DataSet) -> Json {
        let text = encode(data_set).expect("the text is short");
        serde_json::from_str(&text).expect("the text is JSON")
    }

    /// Each two bytes of a multi-valued person name become a JSON object of 19 bytes.
    #[test]
    fn encoding_stops_at_the_size_limit() {
        let mut source = DataSet::default();
        source.push_text(tags::PATIENT_NAME, &"a\\".repeat(32_000), "");
        assert!(encode(&source).is_ok());
        source.elements = vec![source.elements[0].clone(); 20];
        assert_eq!(encode(&source), Err(stream::TemplateTooLong));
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
