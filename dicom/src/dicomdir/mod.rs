//! Writes the DICOMDIR of a file-set (`SPEC: PS3.3 §F.3`), and the file header for an instance that was stored without
//! one. Both are encoded in Explicit VR Little Endian.
//!
//! **Invariants.** Instances are listed under the same patient only if the ID, the issuer and the name all match. The
//! records of one instance take at most [`RECORDS_BYTES_MAX`], plus the space that the caller allows for sequences. The
//! caller must keep the DICOMDIR below 4 GiB, using the sizes that [`Directory::add`] returns.

mod records;

use std::collections::BTreeMap;

use pacsvault_model::ids::{ObjectKey, Uid};

use self::records::{Need, PATIENT, SERIES, STUDY};
pub use self::records::{RecordType, condense};
use crate::{
    encoding::Encoding,
    excerpt::{Key, Value, Values},
    header::Beginning,
    part10::FileMeta,
    sop_class, tags, transfer_syntax,
    writer::ElementWriter,
};

/// Longest text in a record; a name may have 194 characters.
const TEXT_BYTES_MAX: usize = 256;
/// Patient, study, series and leaf have 26 texts at most, each with its header, and 200 bytes each of offsets, type and file.
pub const RECORDS_BYTES_MAX: u64 = 8 << 10;
/// Offset of the next record, flag, and offset of the first one below, with the header of their item.
const LINKS_BYTES: usize = 8 + 12 + 10 + 12;
/// The Implementation Class UID in the files of a file-set.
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
    /// The object key, which contains the study, series and instance UIDs.
    pub key: &'a ObjectKey,
    /// The SOP Class UID.
    pub class: &'a str,
    /// The Transfer Syntax UID.
    pub syntax: &'a str,
    /// What its record may take for sequences. Longer ones are left out: the file has them.
    pub sequences_bytes_max: usize,
}

impl Directory {
    /// Lists an object that says `values`; answers by how many bytes the DICOMDIR grows at most.
    pub fn add(&mut self, listed: &Listed<'_>, mut values: Values) -> u64 {
        let [study, series, instance] = [listed.key.study(), listed.key.series(), listed.key.instance()]
            .map(|uid| uid.map_or("", Uid::as_str).to_owned());
        values.extend([
            (tags::STUDY_INSTANCE_UID, Value::Text(study.clone())),
            (tags::SERIES_INSTANCE_UID, Value::Text(series.clone())),
        ]);
        let said = [tags::PATIENT_ID, tags::ISSUER_OF_PATIENT_ID, tags::PATIENT_NAME].map(|tag| values.get(&tag));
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
        let kind = RecordType::of(listed.class);
        let whole = keys(kind, &values);
        values.retain(|_, value| matches!(value, Value::Text(_)));
        let plain = keys(kind, &values);
        let mut references = new_writer();
        references.attribute(tags::REFERENCED_SOP_CLASS_UID_IN_FILE, listed.class.as_bytes());
        references.attribute(tags::REFERENCED_SOP_INSTANCE_UID_IN_FILE, instance.as_bytes());
        references.attribute(tags::REFERENCED_TRANSFER_SYNTAX_UID_IN_FILE, listed.syntax.as_bytes());
        let mut keys = references.into_bytes();
        keys.extend(if whole.len() <= plain.len() + listed.sequences_bytes_max { whole } else { plain });
        let record = Record { kind: kind.name, file: Some(listed.file.to_owned()), keys, below: Records::new() };
        grown += record.bytes_max();
        level.insert(listed.file.to_owned(), record);
        grown
    }

    /// The DICOMDIR of the file-set `uid`, whose files lie in `folder` as seen from it.
    pub fn encode(&self, uid: &str, name: &str, folder: &str) -> Vec<u8> {
        let mut out = new_writer();
        out.raw(&file_meta(sop_class::MEDIA_STORAGE_DIRECTORY, uid, transfer_syntax::EXPLICIT_LITTLE).encode());
        let id = &name[name.len().saturating_sub(16)..];
        out.attribute(tags::FILE_SET_ID, id.to_ascii_uppercase().replace('-', "_").as_bytes());
        let roots = out.position();
        out.element(tags::OFFSET_OF_THE_FIRST_DIRECTORY_RECORD_OF_THE_ROOT_DIRECTORY_ENTITY, *b"UL", &[0; 4]);
        out.element(tags::OFFSET_OF_THE_LAST_DIRECTORY_RECORD_OF_THE_ROOT_DIRECTORY_ENTITY, *b"UL", &[0; 4]);
        out.element(tags::FILE_SET_CONSISTENCY_FLAG, *b"US", &[0; 2]);
        out.element(tags::DIRECTORY_RECORD_SEQUENCE, *b"SQ", &[]);
        let start = out.position();
        let (first, last) = encode(&self.0, folder, &mut out);
        for (at, number) in [(roots + 8, first), (roots + 20, last), (start - 4, out.position() - start)] {
            set(&mut out, at, number);
        }
        out.into_bytes()
    }
}

impl Record {
    fn bytes_max(&self) -> u64 {
        // Type and File ID have 24 and 48 bytes.
        (LINKS_BYTES + 80 + self.keys.len()) as u64
    }
}

/// Appends the records of a level, each followed by those below it; answers the offsets of the first and the last.
fn encode(level: &Records, folder: &str, out: &mut ElementWriter) -> (usize, usize) {
    let (mut first, mut last) = (0, 0);
    for record in level.values() {
        let at = out.position();
        match last {
            0 => first = at,
            _ => set(out, last + 16, at),
        }
        last = at;
        let mut item = new_writer();
        item.element(tags::OFFSET_OF_THE_NEXT_DIRECTORY_RECORD, *b"UL", &[0; 4]);
        item.element(tags::RECORD_IN_USE_FLAG, *b"US", &[0xff; 2]);
        item.element(tags::OFFSET_OF_REFERENCED_LOWER_LEVEL_DIRECTORY_ENTITY, *b"UL", &[0; 4]);
        item.attribute(tags::DIRECTORY_RECORD_TYPE, record.kind.as_bytes());
        if let Some(file) = &record.file {
            item.attribute(tags::REFERENCED_FILE_ID, format!("{folder}{file}").replace('/', "\\").as_bytes());
        }
        item.raw(&record.keys);
        out.item(&item.into_bytes());
        let (below, _) = encode(&record.below, folder, out);
        set(out, at + LINKS_BYTES - 4, below);
    }
    (first, last)
}

/// What makes a file of an image with this `beginning`, put in front of it. What it has before its data set becomes the value of
/// Private Information (`SPEC: PS3.10 §7.1`), so that no stored byte changes.
pub fn missing_header(beginning: &Beginning, class: &str, instance: &str) -> Vec<u8> {
    match usize::try_from(beginning.size_bytes) {
        Ok(enclosed_bytes) if !beginning.is_whole => {
            file_meta(class, instance, &beginning.syntax).encode_enclosing(enclosed_bytes)
        }
        _ => Vec::new(),
    }
}

fn file_meta<'a>(class: &'a str, instance: &'a str, syntax: &'a str) -> FileMeta<'a> {
    FileMeta { implementation_class_uid: IMPLEMENTATION, ..FileMeta::new(class, instance, syntax) }
}

/// The keys of a record, in the narrowest of ASCII, Latin-1 and UTF-8 that holds them: old workstations lack the last.
fn keys(kind: &RecordType, values: &Values) -> Vec<u8> {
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
    let mut out = new_writer();
    if let Some(name) = charset {
        out.attribute(tags::SPECIFIC_CHARACTER_SET, name.as_bytes());
    }
    out.raw(&data_set(&Vec::from_iter(kind.keys().map(|(key, _)| *key)), &own, text));
    out.into_bytes()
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
    let mut out = new_writer();
    for (tag, value) in values {
        let key = keys.iter().find(|key| key.tag == *tag);
        if let Some(bytes) = key.and_then(|key| encode_value(key, value, text)) {
            out.attribute(*tag, &bytes);
        }
    }
    out.into_bytes()
}

/// Returns the bytes of a value, or `None` if its VR is a binary number and its text is not such a number.
fn encode_value(key: &Key, value: &Value, text: Encoder) -> Option<Vec<u8>> {
    Some(match (value, &key.vr()) {
        (Value::Items(items), _) => {
            let mut sequence = new_writer();
            for item in items {
                sequence.item(&data_set(key.inside, item, text));
            }
            sequence.into_bytes()
        }
        (Value::Text(digits), b"US") => digits.parse::<u16>().ok()?.to_le_bytes().into(),
        (Value::Text(digits), b"UL") => digits.parse::<u32>().ok()?.to_le_bytes().into(),
        (Value::Text(words), _) => text(words),
    })
}

fn new_writer() -> ElementWriter {
    ElementWriter::new(Encoding::EXPLICIT_LITTLE)
}

fn set(out: &mut ElementWriter, at: usize, value: usize) {
    out.patch_u32(at, u32::try_from(value).expect("the caller limits the size of a DICOMDIR"));
}
