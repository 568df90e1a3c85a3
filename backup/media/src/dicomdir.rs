//! The DICOMDIR (`SPEC: PS3.3 §F.3`), and the header for an image that came without one. All is Explicit VR Little Endian.
//!
//! **Invariants.** Images stand under one patient only if ID, issuer and name all agree. The records of one image take at most
//! [`RECORDS_BYTES_MAX`], and what was allowed for sequences.

use std::collections::BTreeMap;

use pacsvault_dicom::{
    Beginning,
    excerpt::{Key, Value, Values},
};
use pacsvault_model::ids::{ObjectKey, Uid};

use crate::records::{ISSUER, Kind, Need, PATIENT, PATIENT_ID, PATIENT_NAME, SERIES, SERIES_UID, STUDY, STUDY_UID};

/// Longest text in a record; a name may have 194 characters.
const TEXT_BYTES_MAX: usize = 256;
/// Patient, study, series and leaf have 26 texts at most, each with its header, and 200 bytes each of offsets, type and file.
pub const RECORDS_BYTES_MAX: u64 = 8 << 10;
/// Offset of the next record, flag, and offset of the first one below, with the header of their item.
const LINKS_BYTES: usize = 8 + 12 + 10 + 12;
const DIRECTORY_CLASS: &str = "1.2.840.10008.1.3.10";
const EXPLICIT_LITTLE: &str = "1.2.840.10008.1.2.1";
const IMPLEMENTATION: &str = "2.25.171937428213740556120931207468409152613";

/// The patients of a file-set, and all below them.
#[derive(Default)]
pub struct Directory(Records);

/// Records of one level, by what tells them apart.
type Records = BTreeMap<String, Record>;

struct Record {
    kind: &'static str,
    /// Path within the file-set.
    file: Option<String>,
    /// All elements behind the File ID.
    keys: Vec<u8>,
    below: Records,
}

/// An object to be listed.
pub struct Listed<'a> {
    /// Path within the file-set.
    pub file: &'a str,
    pub key: &'a ObjectKey,
    pub class: &'a str,
    pub syntax: &'a str,
    /// What its record may take for sequences. Longer ones are left out: the file has them.
    pub sequences_bytes_max: usize,
}

impl Directory {
    /// Lists an object that says `values`; answers by how many bytes the DICOMDIR grows at most.
    pub fn add(&mut self, listed: &Listed<'_>, mut values: Values) -> u64 {
        let [study, series, instance] = [listed.key.study(), listed.key.series(), listed.key.instance()]
            .map(|uid| uid.map_or("", Uid::as_str).to_owned());
        values.extend([(STUDY_UID, Value::Text(study.clone())), (SERIES_UID, Value::Text(series.clone()))]);
        let said = [PATIENT_ID, ISSUER, PATIENT_NAME].map(|tag| values.get(&tag));
        // Images that name nobody are one patient's only within their study.
        let patient = if said == [None; 3] { study.clone() } else { format!("{said:?}") };
        let (mut level, mut grown) = (&mut self.0, 0);
        for (name, kind) in [(patient, &PATIENT), (study, &STUDY), (series, &SERIES)] {
            let record = level.entry(name).or_insert_with(|| {
                let record = Record { kind: kind.name, file: None, keys: keys(kind, &values), below: Records::new() };
                grown += record.bytes_max();
                record
            });
            level = &mut record.below;
        }
        let kind = Kind::of(listed.class);
        let whole = keys(kind, &values);
        values.retain(|_, value| matches!(value, Value::Text(_)));
        let plain = keys(kind, &values);
        let references = [(0x0004_1510, listed.class), (0x0004_1511, &instance), (0x0004_1512, listed.syntax)];
        let mut keys = references.map(|(tag, uid)| element(tag, "UI", uid.as_bytes())).concat();
        keys.extend(if whole.len() <= plain.len() + listed.sequences_bytes_max { whole } else { plain });
        let record = Record { kind: kind.name, file: Some(listed.file.to_owned()), keys, below: Records::new() };
        grown += record.bytes_max();
        level.insert(listed.file.to_owned(), record);
        grown
    }

    /// The DICOMDIR of the file-set `uid`, whose files lie in `folder` as seen from it.
    pub fn encode(&self, uid: &str, name: &str, folder: &str) -> Vec<u8> {
        let mut out = header(DIRECTORY_CLASS, uid, EXPLICIT_LITTLE, 0);
        let id = &name[name.len().saturating_sub(16)..];
        out.extend(element(0x0004_1130, "CS", id.to_ascii_uppercase().replace('-', "_").as_bytes()));
        let roots = out.len();
        out.extend([element(0x0004_1200, "UL", &[0; 4]), element(0x0004_1202, "UL", &[0; 4])].concat());
        out.extend([element(0x0004_1212, "US", &[0; 2]), element(0x0004_1220, "SQ", &[])].concat());
        let start = out.len();
        let (first, last) = encode(&self.0, folder, &mut out);
        for (at, number) in [(roots + 8, first), (roots + 20, last), (start - 4, out.len() - start)] {
            set(&mut out, at, number);
        }
        out
    }
}

impl Record {
    fn bytes_max(&self) -> u64 {
        // Type and File ID have 24 and 48 bytes.
        (LINKS_BYTES + 80 + self.keys.len()) as u64
    }
}

/// Appends the records of a level, each followed by those below it; answers the offsets of the first and the last.
fn encode(level: &Records, folder: &str, out: &mut Vec<u8>) -> (usize, usize) {
    let (mut first, mut last) = (0, 0);
    for record in level.values() {
        let at = out.len();
        match last {
            0 => first = at,
            _ => set(out, last + 16, at),
        }
        last = at;
        let file = record.file.iter().map(|file| format!("{folder}{file}").replace('/', "\\"));
        out.extend(item(
            &[
                element(0x0004_1400, "UL", &[0; 4]),
                element(0x0004_1410, "US", &[0xff; 2]),
                element(0x0004_1420, "UL", &[0; 4]),
                element(0x0004_1430, "CS", record.kind.as_bytes()),
                file.flat_map(|id| element(0x0004_1500, "CS", id.as_bytes())).collect(),
                record.keys.clone(),
            ]
            .concat(),
        ));
        let (below, _) = encode(&record.below, folder, out);
        set(out, at + LINKS_BYTES - 4, below);
    }
    (first, last)
}

/// What makes a file of an image with this `beginning`, put in front of it. What it has before its data set becomes the value of
/// Private Information (`SPEC: PS3.10 §7.1`), so that no stored byte changes.
pub fn missing_header(beginning: &Beginning, class: &str, instance: &str) -> Vec<u8> {
    match usize::try_from(beginning.size_bytes) {
        Ok(enclosed_bytes) if !beginning.is_whole => header(class, instance, &beginning.syntax, enclosed_bytes),
        _ => Vec::new(),
    }
}

/// Preamble and meta group. The group goes on for `enclosed_bytes` behind them.
fn header(class: &str, instance: &str, syntax: &str, enclosed_bytes: usize) -> Vec<u8> {
    let mut group = element(0x0002_0001, "OB", &[0, 1]);
    for (tag, uid) in [(0x02, class), (0x03, instance), (0x10, syntax), (0x12, IMPLEMENTATION)] {
        group.extend(element(0x0002_0000 + tag, "UI", uid.as_bytes()));
    }
    if enclosed_bytes > 0 {
        group.extend([element(0x0002_0100, "UI", IMPLEMENTATION.as_bytes()), element(0x0002_0102, "OB", &[])].concat());
        let at = group.len() - 4;
        set(&mut group, at, enclosed_bytes.next_multiple_of(2));
        group.extend(vec![0; enclosed_bytes % 2]);
    }
    let length = element(0x0002_0000, "UL", &number(group.len() + enclosed_bytes));
    [&[0; 128][..], b"DICM", &length, &group].concat()
}

/// The keys of a record, in the narrowest of ASCII, Latin-1 and UTF-8 that holds them: old workstations lack the last.
fn keys(kind: &Kind, values: &Values) -> Vec<u8> {
    let made_up = |(key, need): &(Key, Need)| {
        let value = values.get(&key.tag).cloned().or(match need {
            Need::Value(text) => Some(Value::Text((*text).to_owned())),
            Need::Present => Some(Value::Text(String::new())),
            Need::IfThere => None,
        });
        Some((key.tag, value?))
    };
    let own: Values = kind.keys().filter_map(made_up).collect();
    let (charset, text): (_, Encoder) = match widest(&own) {
        ..='\u{7f}' => (None, utf8),
        '\u{80}'..='\u{ff}' => (Some("ISO_IR 100"), latin1),
        _ => (Some("ISO_IR 192"), utf8),
    };
    let declared = charset.map(|name| element(0x0008_0005, "CS", name.as_bytes())).unwrap_or_default();
    [declared, data_set(&Vec::from_iter(kind.keys().map(|(key, _)| *key)), &own, text)].concat()
}

type Encoder = fn(&str) -> Vec<u8>;

fn utf8(text: &str) -> Vec<u8> {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].into()
}

fn latin1(text: &str) -> Vec<u8> {
    text.chars().filter_map(|c| u8::try_from(c).ok()).take(TEXT_BYTES_MAX).collect()
}

fn widest(values: &Values) -> char {
    let of = |value: &Value| match value {
        Value::Text(text) => text.chars().max(),
        Value::Items(items) => items.iter().map(widest).max(),
    };
    values.values().filter_map(of).max().unwrap_or_default()
}

fn data_set(keys: &[Key], values: &Values, text: Encoder) -> Vec<u8> {
    let one = |(tag, value): (&u32, &Value)| {
        let key = keys.iter().find(|key| key.tag == *tag)?;
        let bytes = match (value, key.vr) {
            (Value::Items(items), _) => items.iter().flat_map(|it| item(&data_set(key.inside, it, text))).collect(),
            (Value::Text(digits), "US") => digits.parse::<u16>().ok()?.to_le_bytes().into(),
            (Value::Text(digits), "UL") => digits.parse::<u32>().ok()?.to_le_bytes().into(),
            (Value::Text(words), _) => text(words),
        };
        Some(element(*tag, key.vr, &bytes))
    };
    values.iter().filter_map(one).flatten().collect()
}

/// One element, padded (`SPEC: PS3.5 §7.1.2`).
fn element(tag: u32, vr: &str, value: &[u8]) -> Vec<u8> {
    let [a, b, c, d] = tag.to_le_bytes();
    let padding = vec![if vr == "UI" { 0 } else { b' ' }; value.len() % 2];
    let length = number(value.len() + padding.len());
    let is_long = matches!(vr, "OB" | "SQ" | "UC" | "UR" | "UT");
    let length = if is_long { [&[0, 0], &length[..]].concat() } else { length[..2].to_vec() };
    [&[c, d, a, b], vr.as_bytes(), &length, value, &padding].concat()
}

fn item(elements: &[u8]) -> Vec<u8> {
    [&[0xfe, 0xff, 0x00, 0xe0], &number(elements.len()), elements].concat()
}

fn number(number: usize) -> [u8; 4] {
    u32::try_from(number).expect("a DICOMDIR is no larger than LIST_BYTES_MAX").to_le_bytes()
}

fn set(out: &mut [u8], at: usize, value: usize) {
    out[at..at + 4].copy_from_slice(&number(value));
}
