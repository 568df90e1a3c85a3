//! Reads rejection notes, with which a system withdraws instances that it has sent (`SPEC: IHE RAD
//! TF-2 §4.66`).
//!
//! A rejection note is a Key Object Selection document with one of a few document titles. Its
//! Current Requested Procedure Evidence Sequence lists the instances.
//!
//! # Invariants
//!
//! - A note is read completely or not at all, so that no instance stays visible unnoticed.
//! - At most [`MEMORY_BYTES_MAX`] are allocated, and at most [`DATA_SET_BYTES_MAX`] are parsed.

use std::{
    collections::BTreeMap,
    io::{self, Read},
};

use flate2::read::DeflateDecoder;
use pacsvault_proto::v1::RejectionReason;

use crate::{
    header::Header,
    parser::{
        events::{ElementLocation, Event, EventParser},
        strict::MalformedDataSet,
    },
    patient::attribute_value,
    tags,
    uid::Uid,
};

/// The SOP Class UID of Key Object Selection Document Storage.
pub const KEY_OBJECT_SELECTION_CLASS: &str = "1.2.840.10008.5.1.4.1.1.88.59";
/// The most memory that [`read`] allocates, including its result.
pub const MEMORY_BYTES_MAX: u64 = 4 << 20;
/// The most bytes of a data set, after inflation, that can precede the end of the list of instances.
/// The longest list has about 3 MiB.
pub const DATA_SET_BYTES_MAX: u64 = 16 << 20;
/// The most instances that one rejection can name.
pub const REJECTED_INSTANCES_MAX: usize = 20_000;
/// The most studies whose instances one note can list.
pub const STUDIES_MAX: usize = 100;
/// The maximum length of a UID or a code, including excess padding.
const VALUE_BYTES_MAX: u32 = 128;
const CHUNK_BYTES: usize = 8 << 10;

const EVIDENCE: u32 = tags::CURRENT_REQUESTED_PROCEDURE_EVIDENCE_SEQUENCE;
/// The sequences that enclose the reference to an instance, outermost first.
const INSTANCE_PATH: [u32; 3] = [
    EVIDENCE,
    tags::REFERENCED_SERIES_SEQUENCE,
    tags::REFERENCED_SOP_SEQUENCE,
];
/// The code values of the document titles, in the coding scheme `DCM` (`SPEC: PS3.16 CID 7010`).
const TITLES: [(&str, RejectionReason); 5] = [
    ("113001", RejectionReason::Quality),
    ("113037", RejectionReason::PatientSafety),
    ("113038", RejectionReason::IncorrectWorklistEntry),
    ("113039", RejectionReason::RetentionExpired),
    ("131360", RejectionReason::Withdrawn),
];

/// The rejection of instances of one study, or its withdrawal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstanceRejection {
    pub study: Uid,
    /// Any reason except `Unspecified` and `Note`.
    pub reason: RejectionReason,
    /// The SOP Instance UID of the rejection note, if there is one.
    pub note: Option<Uid>,
    /// At most [`REJECTED_INSTANCES_MAX`] SOP Instance UIDs.
    pub instances: Vec<Uid>,
}

/// The content of a rejection note.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RejectionNote {
    pub reason: RejectionReason,
    /// One rejection for each study that the note lists. The note's own study is among them.
    pub rejections: Vec<InstanceRejection>,
}

/// The reason why a note cannot be applied. A message has no patient data, and is short enough for
/// an Error Comment.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidNote {
    #[error("the Key Object Selection document is malformed or truncated")]
    Malformed,
    #[error("the Key Object Selection document is too large")]
    TooLarge,
    #[error("the rejection note has a missing or invalid UID")]
    InvalidReference,
    #[error("the rejection note lists no instance of its own study")]
    NoInstances,
    #[error("the rejection note lists more than {REJECTED_INSTANCES_MAX} instances")]
    TooManyInstances,
    #[error("the rejection note lists more than {STUDIES_MAX} studies")]
    TooManyStudies,
}

impl From<MalformedDataSet> for InvalidNote {
    fn from(_: MalformedDataSet) -> Self {
        Self::Malformed
    }
}

/// Returns whether the instance is a Key Object Selection document, and so can be a rejection note.
pub fn is_key_object_selection(header: &Header) -> bool {
    attribute_value(&header.attributes, tags::SOP_CLASS_UID) == KEY_OBJECT_SELECTION_CLASS
}

/// Reads the rejection note in `file`, starting at its first byte. `header` must have been read
/// from the same file. Returns `None` if the instance is not a rejection note.
///
/// # Errors
///
/// Fails if the document title cannot be read, or if a rejection note is invalid. An I/O error is
/// reported as [`InvalidNote::Malformed`].
pub fn read(header: &Header, mut file: impl Read) -> Result<Option<RejectionNote>, InvalidNote> {
    if !is_key_object_selection(header) {
        return Ok(None);
    }
    let mut prefix = file.by_ref().take(header.data_offset_bytes);
    io::copy(&mut prefix, &mut io::sink()).map_err(|_| InvalidNote::Malformed)?;
    let parser = EventParser::new(header.format.encoding, 0);
    let mut collector = Collector::default();
    if header.format.is_deflated {
        collector.read(parser, DeflateDecoder::new(file))?;
    } else {
        collector.read(parser, file)?;
    }
    collector.into_note(header)
}

/// Collects the document title and the references from the events of the parser.
#[derive(Default)]
struct Collector {
    /// The tags of the enclosing sequences, outermost first.
    path: Vec<u32>,
    code_value: String,
    coding_scheme: String,
    reason: Option<RejectionReason>,
    /// The UID in the current item of the Referenced SOP Sequence.
    instance: Option<Uid>,
    /// The UID in the current item of the evidence sequence. It follows `study_instances`.
    study: Option<Uid>,
    study_instances: Vec<Uid>,
    instances_by_study: BTreeMap<Uid, Vec<Uid>>,
    instance_count: usize,
    is_complete: bool,
}

impl Collector {
    fn read(&mut self, mut parser: EventParser, mut data: impl Read) -> Result<(), InvalidNote> {
        let is_short = |element: &ElementLocation| {
            element
                .length
                .is_some_and(|length| length <= VALUE_BYTES_MAX)
        };
        let mut chunk = [0; CHUNK_BYTES];
        while parser.offset() < DATA_SET_BYTES_MAX {
            let length = match data.read(&mut chunk) {
                Ok(0) if parser.is_between_elements() => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Ok(0) | Err(_) => return Err(InvalidNote::Malformed),
                Ok(length) => length,
            };
            let mut input = &chunk[..length];
            while let Some(event) = parser.next(&mut input, is_short)? {
                self.handle(event)?;
                if self.is_complete {
                    return Ok(());
                }
            }
        }
        Err(InvalidNote::TooLarge)
    }

    fn handle(&mut self, event: Event) -> Result<(), InvalidNote> {
        match event {
            Event::Element(element, value) => {
                let value = value.unwrap_or_default();
                let text = String::from_utf8_lossy(&value);
                self.record_value(element.tag, text.trim_matches([' ', '\0']));
            }
            Event::SequenceStart(element) => {
                // The title precedes the other sequences that are of interest.
                let is_after_title = element.tag > tags::CONCEPT_NAME_CODE_SEQUENCE;
                self.is_complete = self.path.is_empty() && is_after_title && self.reason.is_none();
                self.path.push(element.tag);
            }
            Event::ItemStart => {}
            Event::ItemEnd => self.end_item()?,
            Event::SequenceEnd => {
                self.is_complete = match self.path[..] {
                    [tags::CONCEPT_NAME_CODE_SEQUENCE] => self.reason.is_none(),
                    [EVIDENCE] => true,
                    _ => false,
                };
                self.path.pop();
            }
            Event::PixelData(_) | Event::Padding => self.is_complete = true,
        }
        Ok(())
    }

    fn record_value(&mut self, tag: u32, text: &str) {
        match (&self.path[..], tag) {
            ([tags::CONCEPT_NAME_CODE_SEQUENCE], tags::CODE_VALUE) => {
                text.clone_into(&mut self.code_value);
            }
            ([tags::CONCEPT_NAME_CODE_SEQUENCE], tags::CODING_SCHEME_DESIGNATOR) => {
                text.clone_into(&mut self.coding_scheme);
            }
            ([EVIDENCE], tags::STUDY_INSTANCE_UID) => self.study = text.parse().ok(),
            (path, tags::REFERENCED_SOP_INSTANCE_UID) if path == INSTANCE_PATH => {
                self.instance = text.parse().ok();
            }
            _ => {}
        }
    }

    fn end_item(&mut self) -> Result<(), InvalidNote> {
        if self.path == [tags::CONCEPT_NAME_CODE_SEQUENCE] && self.coding_scheme == "DCM" {
            let title = TITLES.iter().find(|(code, _)| *code == self.code_value);
            self.reason = title.map(|(_, reason)| *reason);
        } else if self.path == INSTANCE_PATH {
            let instance = self.instance.take().ok_or(InvalidNote::InvalidReference)?;
            self.instance_count += 1;
            if self.instance_count > REJECTED_INSTANCES_MAX {
                return Err(InvalidNote::TooManyInstances);
            }
            self.study_instances.push(instance);
        } else if self.path == [EVIDENCE] {
            let study = self.study.take().ok_or(InvalidNote::InvalidReference)?;
            if !self.study_instances.is_empty() {
                let instances = self.instances_by_study.entry(study).or_default();
                instances.append(&mut self.study_instances);
            }
            if self.instances_by_study.len() > STUDIES_MAX {
                return Err(InvalidNote::TooManyStudies);
            }
        }
        Ok(())
    }

    fn into_note(self, header: &Header) -> Result<Option<RejectionNote>, InvalidNote> {
        let Some(reason) = self.reason else {
            return Ok(None);
        };
        if !self.instances_by_study.contains_key(&header.study) {
            return Err(InvalidNote::NoInstances);
        }
        let to_rejection = |(study, instances)| InstanceRejection {
            study,
            reason,
            note: Some(header.instance.clone()),
            instances,
        };
        let rejections = self.instances_by_study.into_iter().map(to_rejection);
        Ok(Some(RejectionNote {
            reason,
            rejections: rejections.collect(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::{Compression, write::DeflateEncoder};
    use proptest::prelude::*;

    use super::*;
    use crate::{dataset::DataSet, encoding::Encoding, part10::FileMeta, transfer_syntax};

    fn item(values: &[(u32, &str)]) -> DataSet {
        let mut item = DataSet::default();
        for (tag, value) in values {
            item.push_text(*tag, value, "");
        }
        item
    }

    /// Returns the document 1.9 of study 1.1, which lists the instances of each of `studies`.
    fn document(code: &str, scheme: &str, studies: &[(&str, &[&str])]) -> DataSet {
        let mut document = item(&[
            (tags::SOP_CLASS_UID, KEY_OBJECT_SELECTION_CLASS),
            (tags::SOP_INSTANCE_UID, "1.9"),
            (tags::STUDY_INSTANCE_UID, "1.1"),
            (tags::SERIES_INSTANCE_UID, "1.8"),
        ]);
        let title = item(&[
            (tags::CODE_VALUE, code),
            (tags::CODING_SCHEME_DESIGNATOR, scheme),
        ]);
        document.push_items(tags::CONCEPT_NAME_CODE_SEQUENCE, vec![title]);
        let evidence = studies.iter().map(|(study, instances)| {
            let references = instances
                .iter()
                .map(|uid| item(&[(tags::REFERENCED_SOP_INSTANCE_UID, uid)]));
            let mut series = item(&[(tags::SERIES_INSTANCE_UID, "1.7")]);
            series.push_items(tags::REFERENCED_SOP_SEQUENCE, references.collect());
            let mut study = item(&[(tags::STUDY_INSTANCE_UID, study)]);
            study.push_items(tags::REFERENCED_SERIES_SEQUENCE, vec![series]);
            study
        });
        document.push_items(EVIDENCE, evidence.collect());
        document
    }

    fn file(syntax: &str, data_set: &[u8]) -> (Header, Vec<u8>) {
        let mut file = FileMeta::new(KEY_OBJECT_SELECTION_CLASS, "1.9", syntax).encode();
        file.extend_from_slice(data_set);
        let header = crate::read(&file[..], file.len() as u64).expect("the header is valid");
        (header, file)
    }

    fn explicit_file(document: &DataSet) -> (Header, Vec<u8>) {
        let data_set = document.write(Encoding::EXPLICIT_LITTLE);
        file(transfer_syntax::EXPLICIT_LITTLE, &data_set)
    }

    fn read_document(document: &DataSet) -> Result<Option<RejectionNote>, InvalidNote> {
        let (header, file) = explicit_file(document);
        read(&header, &file[..])
    }

    #[test]
    fn note_is_read_in_every_encoding() {
        let studies: [(&str, &[&str]); 2] = [("1.1", &["1.2", "1.33"]), ("2.1", &["2.2"])];
        let document = document("113037", "DCM", &studies);
        let uid = |text: &str| text.parse::<Uid>().expect("a UID");
        let expected = studies.map(|(study, instances)| InstanceRejection {
            study: uid(study),
            reason: RejectionReason::PatientSafety,
            note: Some(uid("1.9")),
            instances: instances.iter().copied().map(uid).collect(),
        });
        let mut deflater = DeflateEncoder::new(Vec::new(), Compression::default());
        deflater
            .write_all(&document.write(Encoding::EXPLICIT_LITTLE))
            .expect("the output is in memory");
        let deflated = deflater.finish().expect("the output is in memory");
        let implicit = document.write(Encoding::IMPLICIT_LITTLE);
        let big_endian = document.write(Encoding::EXPLICIT_BIG);
        for (header, file) in [
            explicit_file(&document),
            file(transfer_syntax::IMPLICIT_LITTLE, &implicit),
            file(transfer_syntax::EXPLICIT_BIG, &big_endian),
            file(transfer_syntax::DEFLATED, &deflated),
        ] {
            let note = read(&header, &file[..]).expect("the note is valid");
            assert_eq!(note.expect("a rejection note").rejections, expected);
        }
    }

    #[test]
    fn document_with_another_title_is_not_a_note() {
        for (code, scheme) in [("113000", "DCM"), ("113037", "99LOCAL")] {
            let document = document(code, scheme, &[("1.1", &[""])]);
            assert_eq!(read_document(&document), Ok(None));
        }
    }

    #[test]
    fn note_that_cannot_be_applied_completely_is_invalid() {
        let too_many = vec!["1.2"; REJECTED_INSTANCES_MAX + 1];
        let cases: [(&str, &[&str], InvalidNote); 5] = [
            ("1.1", &["1.2", ""], InvalidNote::InvalidReference),
            ("", &["1.2"], InvalidNote::InvalidReference),
            ("1.1", &[], InvalidNote::NoInstances),
            ("2.1", &["2.2"], InvalidNote::NoInstances),
            ("1.1", &too_many, InvalidNote::TooManyInstances),
        ];
        for (study, instances, expected) in cases {
            let document = document("113001", "DCM", &[(study, instances)]);
            assert_eq!(read_document(&document), Err(expected));
        }
    }

    #[test]
    fn truncated_note_is_never_applied() {
        let (header, file) = explicit_file(&document("113038", "DCM", &[("1.1", &["1.2", "1.3"])]));
        for length in 0..file.len() {
            let result = read(&header, &file[..length]);
            assert!(!matches!(result, Ok(Some(_))), "{length}");
        }
    }

    proptest! {
        #[test]
        fn corrupted_note_does_not_cause_a_panic(position: prop::sample::Index, byte: u8) {
            let (header, mut file) = explicit_file(&document("113039", "DCM", &[("1.1", &["1.2"])]));
            let position = position.index(file.len());
            file[position] = byte;
            let _ = read(&header, &file[..]);
        }
    }
}
