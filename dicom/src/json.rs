//! Converts data sets to DICOM JSON (`SPEC: PS3.18 Annex F`), and small responses to XML (`SPEC: PS3.19 Annex A.1`).
//!
//! **Invariants.** The output is UTF-8, regardless of the character set of the data set. A long binary value is replaced
//! by a bulk data URI that consists of [`BULK`], an offset and a length. The server substitutes the URL of the instance
//! for [`BULK`] when it sends a response.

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

/// Stands for the address of an instance's bulk data.
pub const BULK: &str = "%BULK%";
/// Binary values up to this length stand in the JSON itself.
const INLINE_BYTES_MAX: usize = 1_024;

/// Name of an element in JSON: eight digits.
pub fn name(tag: u32) -> String {
    format!("{tag:08X}")
}

/// A person's name in its groups.
fn person(text: &str) -> Json {
    let groups = text.split('=').zip(["Alphabetic", "Ideographic", "Phonetic"]);
    let groups = groups.filter(|(group, _)| !group.is_empty()).map(|(group, name)| (name.to_owned(), group.into()));
    Json::Object(groups.collect())
}

fn number(text: &str) -> Json {
    let text = text.trim();
    let whole = text.parse::<i64>().ok().map(Number::from);
    let number = whole.or_else(|| Number::from_f64(text.trim_start_matches('+').parse().ok()?));
    // What is no number stays as it was written, for people to read.
    number.map_or_else(|| text.into(), Json::Number)
}

/// Texts of a value as a list, in the form that their VR has.
fn texts(vr: VrCode, text: &str) -> Vec<Json> {
    let one = |text: &str| match (&vr, text.trim_matches([' ', '\0'])) {
        (_, "") => Json::Null,
        (b"PN", text) => person(text),
        (b"DS" | b"IS", text) => number(text),
        (_, text) => text.into(),
    };
    match &vr {
        b"LT" | b"ST" | b"UT" | b"UR" => vec![text.trim_end_matches([' ', '\0']).into()],
        _ => text.split('\\').map(one).collect(),
    }
}

fn numbers<const N: usize>(bytes: &[u8], encoding: Encoding, read: impl Fn([u8; N]) -> Json) -> Vec<Json> {
    let chunks = bytes.chunks_exact(N).filter_map(|chunk| <[u8; N]>::try_from(chunk).ok());
    chunks
        .map(|mut chunk| {
            if encoding.big_endian {
                chunk.reverse();
            }
            read(chunk)
        })
        .collect()
}

fn float(value: f64) -> Json {
    Number::from_f64(value).map_or_else(|| value.to_string().into(), Json::Number)
}

fn element(element: &Element, encoding: Encoding, charset: Charset) -> Json {
    // Who did not know an element wrote it as "unknown", in the byte order of the default syntax (`SPEC: PS3.5 §6.2.2`).
    let known = if &element.vr == b"UN" { vr_of(element.tag) } else { element.vr };
    let (vr, encoding) = match &element.value {
        Value::Bytes(_) if known != element.vr && &known != b"SQ" => (known, Encoding::IMPLICIT_LITTLE),
        _ => (element.vr, encoding),
    };
    let mut object = Map::new();
    object.insert("vr".to_owned(), String::from_utf8_lossy(&vr).into());
    let bytes = match &element.value {
        Value::Items(items) => {
            if !items.is_empty() {
                let own = |item: &DataSet| {
                    if item.get(tags::SPECIFIC_CHARACTER_SET).is_some() { item.charset() } else { charset }
                };
                let items = items.iter().map(|item| Json::Object(elements(item, encoding, own(item)))).collect();
                object.insert("Value".to_owned(), Json::Array(items));
            }
            return Json::Object(object);
        }
        Value::Fragments(_) => return Json::Object(object),
        Value::Bytes(bytes) => bytes,
    };
    let value = match &vr {
        _ if bytes.is_empty() => return Json::Object(object),
        b"US" => numbers(bytes, encoding, |bytes| u16::from_le_bytes(bytes).into()),
        b"SS" => numbers(bytes, encoding, |bytes| i16::from_le_bytes(bytes).into()),
        b"UL" => numbers(bytes, encoding, |bytes| u32::from_le_bytes(bytes).into()),
        b"SL" => numbers(bytes, encoding, |bytes| i32::from_le_bytes(bytes).into()),
        b"UV" => numbers(bytes, encoding, |bytes| u64::from_le_bytes(bytes).into()),
        b"SV" => numbers(bytes, encoding, |bytes| i64::from_le_bytes(bytes).into()),
        b"FL" => numbers(bytes, encoding, |bytes| float(f32::from_le_bytes(bytes).into())),
        b"FD" => numbers(bytes, encoding, |bytes| float(f64::from_le_bytes(bytes))),
        b"AT" => {
            let values = bytes.chunks_exact(4);
            values.map(|tag| name(encoding.tag([tag[0], tag[1], tag[2], tag[3]])).into()).collect()
        }
        b"OB" | b"OD" | b"OF" | b"OL" | b"OV" | b"OW" | b"UN" => {
            if bytes.len() > INLINE_BYTES_MAX {
                let address = format!("{BULK}/{}-{}", element.value_offset, bytes.len());
                object.insert("BulkDataURI".to_owned(), address.into());
            } else {
                object.insert("InlineBinary".to_owned(), STANDARD.encode(bytes).into());
            }
            return Json::Object(object);
        }
        _ => {
            let text = match &vr {
                b"LO" | b"PN" | b"SH" | b"UC" => charset.decode(bytes, &vr == b"PN").0,
                // With their lines.
                b"LT" | b"ST" | b"UT" => charset.decode_as_written(bytes, false).0,
                _ => String::from_utf8_lossy(bytes).into_owned(),
            };
            texts(vr, &text)
        }
    };
    object.insert("Value".to_owned(), Json::Array(value));
    Json::Object(object)
}

fn elements(data_set: &DataSet, encoding: Encoding, charset: Charset) -> Map<String, Json> {
    // Text is UTF-8 here. Lengths of groups belong to how it was written.
    let shown = data_set
        .elements
        .iter()
        .filter(|element| element.tag != tags::SPECIFIC_CHARACTER_SET && !tags::is_group_length(element.tag));
    shown.map(|one| (name(one.tag), element(one, encoding, charset))).collect()
}

/// All elements of a data set, which was written in `encoding`.
pub fn data_set(data_set: &DataSet, encoding: Encoding) -> Map<String, Json> {
    let mut all = elements(data_set, encoding, data_set.charset());
    all.insert(name(tags::SPECIFIC_CHARACTER_SET), json!({"vr": "CS", "Value": ["ISO_IR 192"]}));
    all
}

/// Where the pixel data can be fetched.
pub fn pixels(tag: u32, vr: VrCode) -> (String, Json) {
    let vr = if tag > tags::PIXEL_GROUP && &vr != b"UN" { vr } else { *b"OW" };
    (name(tag), json!({"vr": String::from_utf8_lossy(&vr), "BulkDataURI": format!("{BULK}/pixels")}))
}

/// An attribute that the catalog keeps.
pub fn attribute(attribute: &Attribute) -> (String, Json) {
    let vr = vr_of(attribute.tag);
    let value = match &vr {
        b"US" => vec![number(&attribute.value)],
        _ => texts(vr, &attribute.value),
    };
    (name(attribute.tag), json!({"vr": String::from_utf8_lossy(&vr), "Value": value}))
}

/// An element without a value.
pub fn empty(tag: u32) -> (String, Json) {
    (name(tag), json!({"vr": String::from_utf8_lossy(&vr_of(tag))}))
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// The same as XML, for programs that ask for nothing else.
pub fn xml(data_set: &Map<String, Json>) -> String {
    format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<NativeDicomModel>{}</NativeDicomModel>",
        xml_elements(data_set)
    )
}

/// The groups of a person's name, each in its parts.
fn xml_name(groups: &Map<String, Json>) -> String {
    let group = |(name, text): (&String, &Json)| {
        let parts = text.as_str().unwrap_or_default().split('^');
        let parts = parts.zip(["FamilyName", "GivenName", "MiddleName", "NamePrefix", "NameSuffix"]);
        let parts = parts.filter(|(text, _)| !text.is_empty());
        let parts: String = parts.map(|(text, part)| format!("<{part}>{}</{part}>", escaped(text))).collect();
        format!("<{name}>{parts}</{name}>")
    };
    groups.iter().map(group).collect()
}

fn xml_elements(data_set: &Map<String, Json>) -> String {
    let element = |(tag, element): (&String, &Json)| {
        let values = element["Value"].as_array().map(Vec::as_slice).unwrap_or_default();
        let values = values.iter().zip(1..).map(|(value, number)| match value {
            Json::Object(name) if element["vr"] == "PN" => {
                format!("<PersonName number=\"{number}\">{}</PersonName>", xml_name(name))
            }
            Json::Object(item) => format!("<Item number=\"{number}\">{}</Item>", xml_elements(item)),
            Json::String(text) => format!("<Value number=\"{number}\">{}</Value>", escaped(text)),
            other => format!("<Value number=\"{number}\">{other}</Value>"),
        });
        let vr = element["vr"].as_str().unwrap_or("UN");
        format!("<DicomAttribute tag=\"{tag}\" vr=\"{vr}\">{}</DicomAttribute>", values.collect::<String>())
    };
    data_set.iter().map(element).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parser::strict;

    #[test]
    fn values_have_the_types_of_their_representation() {
        let mut set = DataSet::default();
        set.push_text(tags::SPECIFIC_CHARACTER_SET, "ISO_IR 100", "");
        set.push_text(0x0010_0010, "Müller^Jörg=山", "ISO_IR 100");
        set.push_text(0x0010_0010, "Müller^Jörg", "ISO_IR 100");
        set.push_text(0x0028_0030, "0.5\\0.25", "");
        set.push_text(0x0020_0013, "7", "");
        set.push_u16(0x0028_0010, 512);
        let read =
            strict::parse(&set.write(Encoding::EXPLICIT_LITTLE).into(), Encoding::EXPLICIT_LITTLE).expect("our own");
        let json = Json::Object(data_set(&read, Encoding::EXPLICIT_LITTLE));
        assert_eq!(json["00100010"]["Value"][0]["Alphabetic"], "Müller^Jörg");
        assert_eq!(json["00280030"]["Value"], json!([0.5, 0.25]));
        assert_eq!((&json["00200013"]["Value"], &json["00280010"]["Value"]), (&json!([7]), &json!([512])));
        assert_eq!(json["00080005"]["Value"][0], "ISO_IR 192");
        let (tag, name) = attribute(&Attribute { tag: 0x0010_0010, value: "Yamada^Tarou=山田".to_owned() });
        assert_eq!(name["Value"][0], json!({"Alphabetic": "Yamada^Tarou", "Ideographic": "山田"}));
        let xml = xml(&Map::from_iter([(tag, name)]));
        let groups = "<Alphabetic><FamilyName>Yamada</FamilyName><GivenName>Tarou</GivenName></Alphabetic>";
        assert!(xml.contains(&format!("<PersonName number=\"1\">{groups}<Ideographic>")), "{xml}");
    }

    #[test]
    fn lines_stay_and_items_have_sets_of_their_own() {
        let mut item = DataSet::default();
        item.push_text(tags::SPECIFIC_CHARACTER_SET, "ISO_IR 192", "");
        item.push_text(0x0040_a160, "größer\r\nals 5 mm", "ISO_IR 192");
        let mut set = DataSet::default();
        set.push_text(tags::SPECIFIC_CHARACTER_SET, "ISO_IR 100", "");
        set.push_items(0x0040_a730, vec![item]);
        let read =
            strict::parse(&set.write(Encoding::EXPLICIT_LITTLE).into(), Encoding::EXPLICIT_LITTLE).expect("our own");
        let json = Json::Object(data_set(&read, Encoding::EXPLICIT_LITTLE));
        assert_eq!(json["0040A730"]["Value"][0]["0040A160"]["Value"][0], "größer\r\nals 5 mm");
    }
}
