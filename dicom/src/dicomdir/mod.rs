//! Writes the DICOMDIR of a file-set (`SPEC: PS3.3 §F.3`), and the file header for an instance that
//! was stored without one. Both are encoded in Explicit VR Little Endian.
//!
//! # Invariants
//!
//! - Instances are listed under the same patient only if the ID, the issuer and the name all match.
//! - The records of one instance take at most [`RECORDS_BYTES_MAX`], plus the space that the caller
//!   allows for sequences.
//! - The caller must keep the DICOMDIR below 4 GiB, using the sizes that [`Directory::add`]
//!   returns.

mod records;

use std::collections::BTreeMap;

use self::records::{PATIENT, Requirement, SERIES, STUDY};
pub use self::records::{RecordType, condense_report};
use crate::{
    encoding::Encoding,
    header::FilePrefix,
    part10::FileMeta,
    selected_attributes::{Key, Value, Values},
    sop_class, tags, transfer_syntax,
    uid::Uid,
    writer::ElementWriter,
};

/// The maximum size of a text value in a record. A person name can have 194 characters.
const TEXT_BYTES_MAX: usize = 256;
/// An upper bound on the size of the records of one instance, excluding sequences. The patient,
/// study, series and instance records have at most 26 text values in total, each with a header.
/// Each record also needs up to 200 bytes for its offsets, type and File ID.
pub const RECORDS_BYTES_MAX: u64 = 8 << 10;
/// The size of the fixed start of a record: the item header, the offset of the next record, the
/// in-use flag and the offset of the first child record.
const LINKS_BYTES: usize = 8 + 12 + 10 + 12;
/// The Implementation Class UID in the files of a file-set.
const MEDIA_IMPLEMENTATION_CLASS_UID: &str = "2.25.171937428213740556120931207468409152613";

/// The tree of patient, study, series and instance records of a file-set.
#[derive(Default)]
pub struct Directory(Records);

/// The sibling records of one level, keyed by the value that identifies each of them.
type Records = BTreeMap<String, Record>;

struct Record {
    record_type: &'static str,
    /// The path of the referenced file within the file-set. Only instance records have one.
    file: Option<String>,
    /// The encoded elements that follow the File ID.
    keys: Vec<u8>,
    children: Records,
}

/// An instance to be listed in the DICOMDIR.
pub struct DirectoryEntry<'a> {
    /// The path of the file within the file-set.
    pub file: &'a str,
    /// The study, series and instance UIDs.
    pub uids: [Option<&'a Uid>; 3],
    /// The SOP Class UID.
    pub class: &'a str,
    /// The Transfer Syntax UID.
    pub syntax: &'a str,
    /// The space that the instance record may use for sequences. If they need more, the record
    /// omits them. They remain in the file itself.
    pub sequences_bytes_max: usize,
}

impl Directory {
    /// Adds an instance with the attributes `values`. Returns an upper bound on the number of bytes
    /// by which the DICOMDIR grows.
    pub fn add(&mut self, entry: &DirectoryEntry<'_>, mut values: Values) -> u64 {
        let [study, series, instance] =
            entry.uids.map(|uid| uid.map_or("", Uid::as_str).to_owned());
        values.extend([
            (tags::STUDY_INSTANCE_UID, Value::Text(study.clone())),
            (tags::SERIES_INSTANCE_UID, Value::Text(series.clone())),
        ]);
        let patient_identity = [
            tags::PATIENT_ID,
            tags::ISSUER_OF_PATIENT_ID,
            tags::PATIENT_NAME,
        ]
        .map(|tag| values.get(&tag));
        // Instances without a patient identity share a patient record only within their study.
        let patient = if patient_identity == [None; 3] {
            study.clone()
        } else {
            format!("{patient_identity:?}")
        };
        let mut level = &mut self.0;
        let mut added_bytes = 0;
        for (name, record_type) in [(patient, &PATIENT), (study, &STUDY), (series, &SERIES)] {
            let record = level.entry(name).or_insert_with(|| {
                let record = Record {
                    record_type: record_type.name,
                    file: None,
                    keys: encode_keys(record_type, &values),
                    children: Records::new(),
                };
                added_bytes += record.size_bytes_max();
                record
            });
            level = &mut record.children;
        }
        let record_type = RecordType::for_sop_class(entry.class);
        let with_sequences = encode_keys(record_type, &values);
        values.retain(|_, value| matches!(value, Value::Text(_)));
        let without_sequences = encode_keys(record_type, &values);
        let mut references = new_writer();
        references.attribute(
            tags::REFERENCED_SOP_CLASS_UID_IN_FILE,
            entry.class.as_bytes(),
        );
        references.attribute(
            tags::REFERENCED_SOP_INSTANCE_UID_IN_FILE,
            instance.as_bytes(),
        );
        references.attribute(
            tags::REFERENCED_TRANSFER_SYNTAX_UID_IN_FILE,
            entry.syntax.as_bytes(),
        );
        let mut keys = references.into_bytes();
        keys.extend(
            if with_sequences.len() <= without_sequences.len() + entry.sequences_bytes_max {
                with_sequences
            } else {
                without_sequences
            },
        );
        let record = Record {
            record_type: record_type.name,
            file: Some(entry.file.to_owned()),
            keys,
            children: Records::new(),
        };
        added_bytes += record.size_bytes_max();
        level.insert(entry.file.to_owned(), record);
        added_bytes
    }

    /// Encodes the DICOMDIR of the file-set `uid`. The File-set ID is derived from `name`. `folder`
    /// is the path from the DICOMDIR to the files, and is prepended to each File ID (a file's path
    /// in its record).
    pub fn encode(&self, uid: &str, name: &str, folder: &str) -> Vec<u8> {
        let mut out = new_writer();
        out.raw(
            &file_meta(
                sop_class::MEDIA_STORAGE_DIRECTORY,
                uid,
                transfer_syntax::EXPLICIT_LITTLE,
            )
            .encode(),
        );
        let id = &name[name.len().saturating_sub(16)..];
        out.attribute(
            tags::FILE_SET_ID,
            id.to_ascii_uppercase().replace('-', "_").as_bytes(),
        );
        let root_links_offset = out.position();
        out.element(
            tags::OFFSET_OF_THE_FIRST_DIRECTORY_RECORD_OF_THE_ROOT_DIRECTORY_ENTITY,
            *b"UL",
            &[0; 4],
        );
        out.element(
            tags::OFFSET_OF_THE_LAST_DIRECTORY_RECORD_OF_THE_ROOT_DIRECTORY_ENTITY,
            *b"UL",
            &[0; 4],
        );
        out.element(tags::FILE_SET_CONSISTENCY_FLAG, *b"US", &[0; 2]);
        out.element(tags::DIRECTORY_RECORD_SEQUENCE, *b"SQ", &[]);
        let start = out.position();
        let (first, last) = encode_level(&self.0, folder, &mut out);
        for (offset, number) in [
            (root_links_offset + 8, first),
            (root_links_offset + 20, last),
            (start - 4, out.position() - start),
        ] {
            patch_offset(&mut out, offset, number);
        }
        out.into_bytes()
    }
}

impl Record {
    fn size_bytes_max(&self) -> u64 {
        // The record type element takes at most 24 bytes, and the File ID at most 48 plus an 8-byte
        // element header.
        (LINKS_BYTES + 80 + self.keys.len()) as u64
    }
}

/// Appends the records of one level, each followed by its descendants. Returns the offsets of the
/// first and the last record of the level, or zeros if it is empty.
fn encode_level(level: &Records, folder: &str, out: &mut ElementWriter) -> (usize, usize) {
    let mut first = 0;
    let mut last = 0;
    for record in level.values() {
        let offset = out.position();
        match last {
            0 => first = offset,
            _ => patch_offset(out, last + 16, offset),
        }
        last = offset;
        let mut item = new_writer();
        item.element(tags::OFFSET_OF_THE_NEXT_DIRECTORY_RECORD, *b"UL", &[0; 4]);
        item.element(tags::RECORD_IN_USE_FLAG, *b"US", &[0xff; 2]);
        item.element(
            tags::OFFSET_OF_REFERENCED_LOWER_LEVEL_DIRECTORY_ENTITY,
            *b"UL",
            &[0; 4],
        );
        item.attribute(tags::DIRECTORY_RECORD_TYPE, record.record_type.as_bytes());
        if let Some(file) = &record.file {
            item.attribute(
                tags::REFERENCED_FILE_ID,
                format!("{folder}{file}").replace('/', "\\").as_bytes(),
            );
        }
        item.raw(&record.keys);
        out.item(&item.into_bytes());
        let (first_child, _) = encode_level(&record.children, folder, out);
        patch_offset(out, offset + LINKS_BYTES - 4, first_child);
    }
    (first, last)
}

/// Returns the bytes that must be prepended to an instance to make it a valid DICOM file, or
/// nothing if its `prefix` is complete. Any existing bytes before the data set become the value of
/// Private Information (`SPEC: PS3.10 §7.1`), so no stored byte changes.
pub fn missing_header(prefix: &FilePrefix, class: &str, instance: &str) -> Vec<u8> {
    match usize::try_from(prefix.size_bytes) {
        Ok(enclosed_bytes) if !prefix.is_complete => {
            file_meta(class, instance, &prefix.syntax).encode_enclosing(enclosed_bytes)
        }
        _ => Vec::new(),
    }
}

fn file_meta<'a>(class: &'a str, instance: &'a str, syntax: &'a str) -> FileMeta<'a> {
    FileMeta {
        implementation_class_uid: MEDIA_IMPLEMENTATION_CLASS_UID,
        ..FileMeta::new(class, instance, syntax)
    }
}

/// Encodes the keys of a record in the first of ASCII, Latin-1 and UTF-8 that can represent them,
/// because old workstations do not support UTF-8.
fn encode_keys(record_type: &RecordType, values: &Values) -> Vec<u8> {
    let value_or_default = |(key, requirement): &(Key, Requirement)| {
        let value = values.get(&key.tag).cloned().or(match requirement {
            Requirement::Required(placeholder) => Some(Value::Text((*placeholder).to_owned())),
            Requirement::RequiredOrEmpty => Some(Value::Text(String::new())),
            Requirement::Optional => None,
        });
        Some((key.tag, value?))
    };
    let record_values: Values = record_type.keys().filter_map(value_or_default).collect();
    let (charset, encode_text): (_, TextEncoder) = match highest_char(&record_values) {
        ..='\u{7f}' => (None, encode_utf8),
        '\u{80}'..='\u{ff}' => (Some("ISO_IR 100"), encode_latin1),
        _ => (Some("ISO_IR 192"), encode_utf8),
    };
    let mut out = new_writer();
    if let Some(name) = charset {
        out.attribute(tags::SPECIFIC_CHARACTER_SET, name.as_bytes());
    }
    out.raw(&encode_data_set(
        &Vec::from_iter(record_type.keys().map(|(key, _)| *key)),
        &record_values,
        encode_text,
    ));
    out.into_bytes()
}

type TextEncoder = fn(&str) -> Vec<u8>;

fn encode_utf8(text: &str) -> Vec<u8> {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].into()
}

fn encode_latin1(text: &str) -> Vec<u8> {
    text.chars()
        .filter_map(|c| u8::try_from(c).ok())
        .take(TEXT_BYTES_MAX)
        .collect()
}

fn highest_char(values: &Values) -> char {
    let highest_in_value = |value: &Value| match value {
        Value::Text(text) => text.chars().max(),
        Value::Items(items) => items.iter().map(highest_char).max(),
    };
    values
        .values()
        .filter_map(highest_in_value)
        .max()
        .unwrap_or_default()
}

fn encode_data_set(keys: &[Key], values: &Values, encode_text: TextEncoder) -> Vec<u8> {
    let mut out = new_writer();
    for (tag, value) in values {
        let key = keys.iter().find(|key| key.tag == *tag);
        if let Some(bytes) = key.and_then(|key| encode_value(key, value, encode_text)) {
            out.attribute(*tag, &bytes);
        }
    }
    out.into_bytes()
}

/// Returns the bytes of a value, or `None` if its VR is a binary number and its text is not such a
/// number.
fn encode_value(key: &Key, value: &Value, encode_text: TextEncoder) -> Option<Vec<u8>> {
    Some(match (value, &key.vr()) {
        (Value::Items(items), _) => {
            let mut sequence = new_writer();
            for item in items {
                sequence.item(&encode_data_set(key.item_keys, item, encode_text));
            }
            sequence.into_bytes()
        }
        (Value::Text(digits), b"US") => digits.parse::<u16>().ok()?.to_le_bytes().into(),
        (Value::Text(digits), b"UL") => digits.parse::<u32>().ok()?.to_le_bytes().into(),
        (Value::Text(string), _) => encode_text(string),
    })
}

fn new_writer() -> ElementWriter {
    ElementWriter::new(Encoding::EXPLICIT_LITTLE)
}

fn patch_offset(out: &mut ElementWriter, offset: usize, value: usize) {
    out.patch_u32(
        offset,
        u32::try_from(value).expect("the caller limits the size of a DICOMDIR"),
    );
}
