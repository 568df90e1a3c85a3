//! Applies an [`Edit`] to a DICOM file that arrives in pieces.

use std::io::Write;

use bytes::{Buf, Bytes};
use flate2::{Compression, Decompress, FlushDecompress, Status, write::DeflateEncoder};

use super::{Edit, EditError, elements::ElementEditor};
use crate::{
    attribute_value,
    parser::{completeness::INFLATED_BYTES_MAX, element::HEADER_BYTES_MIN},
    part10::{FileMeta, locate_data_set},
    tags, transfer_syntax, vr,
};

/// The most bytes of a data set that one step processes.
const STEP_BYTES: usize = 16 << 10;
/// The maximum size of the File Meta Information.
const META_BYTES_MAX: usize = 1 << 20;
/// The memory for parsing and writing one byte of a captured element. The worst case is a sequence
/// of empty items.
const MEMORY_PER_CAPTURED_BYTE: u64 = 32;
/// The memory for inflating and deflating a data set.
const DEFLATE_MEMORY_BYTES: u64 = 512 << 10;

/// Edits one file. Its memory use does not depend on the size of the file, and its output does not
/// depend on how the input is divided.
pub struct FileEditor {
    edit: Edit,
    /// The start of the file, until the data set has been located.
    start: Vec<u8>,
    elements: Option<ElementEditor>,
    deflated: Option<Deflated>,
}

/// The state for a data set in the deflated transfer syntax.
struct Deflated {
    inflater: Decompress,
    /// Whether the deflated stream has ended. Only padding can follow.
    has_ended: bool,
    deflater: DeflateEncoder<Vec<u8>>,
    /// The edited bytes that have not been passed to `deflater`. They are passed in blocks of a fixed
    /// size, because the result of compression can depend on the sizes of the writes.
    edited: Vec<u8>,
}

impl FileEditor {
    pub fn new(edit: Edit) -> Self {
        Self {
            edit,
            start: Vec::new(),
            elements: None,
            deflated: None,
        }
    }

    /// Returns whether the rest of the file is passed through unchanged.
    pub fn is_done(&self) -> bool {
        self.deflated.is_none() && self.elements.as_ref().is_some_and(ElementEditor::is_done)
    }

    /// Returns an upper bound on the memory that the editor needs for the input that it holds.
    pub fn memory_bytes(&self) -> u64 {
        let captured = self
            .elements
            .as_ref()
            .map_or(0, ElementEditor::buffered_bytes);
        let deflate_bytes = self.deflated.as_ref().map_or(0, |_| DEFLATE_MEMORY_BYTES);
        MEMORY_PER_CAPTURED_BYTE * captured as u64 + 2 * self.start.len() as u64 + deflate_bytes
    }

    /// Consumes a bounded part of `input`, and returns the next bytes of the edited file. Call this
    /// method until `input` is empty.
    ///
    /// # Errors
    ///
    /// Fails if the file is malformed, or if the elements that must be changed are too large.
    pub fn step(&mut self, input: &mut Bytes) -> Result<Bytes, EditError> {
        if self.is_done() {
            return Ok(std::mem::take(input));
        }
        let Some(elements) = &mut self.elements else {
            return self.read_meta(input);
        };
        let mut output = Vec::new();
        if let Some(deflated) = &mut self.deflated {
            let inflated = deflated.inflate(input)?;
            elements.push(&inflated, &mut deflated.edited)?;
            output = deflated.deflate_full_blocks()?;
        } else {
            elements.push(&input.split_to(input.len().min(STEP_BYTES)), &mut output)?;
        }
        Ok(output.into())
    }

    /// Returns the last bytes of the edited file, after all input has been consumed.
    ///
    /// # Errors
    ///
    /// Fails if the file is truncated.
    pub fn finish(self) -> Result<Bytes, EditError> {
        let mut elements = self.elements.ok_or(EditError::Malformed)?;
        let mut output = Vec::new();
        let Some(mut deflated) = self.deflated else {
            elements.finish(&mut output)?;
            return Ok(output.into());
        };
        while !deflated.has_ended {
            let inflated = deflated.inflate(&mut Bytes::new())?;
            if inflated.is_empty() && !deflated.has_ended {
                return Err(EditError::Malformed);
            }
            elements.push(&inflated, &mut deflated.edited)?;
        }
        elements.finish(&mut deflated.edited)?;
        output = deflated.deflate_full_blocks()?;
        let mut deflater = deflated.deflater;
        deflater
            .write_all(&deflated.edited)
            .and_then(|()| deflater.try_finish())
            .map_err(|_| EditError::Malformed)?;
        output.append(deflater.get_mut());
        // A deflated data set is padded to an even length.
        if !deflater.total_out().is_multiple_of(2) {
            output.push(0);
        }
        Ok(output.into())
    }

    /// Buffers `input` until the data set begins, and then returns the File Meta Information.
    fn read_meta(&mut self, input: &mut Bytes) -> Result<Bytes, EditError> {
        self.start
            .extend_from_slice(&input[..input.len().min(STEP_BYTES)]);
        let buffered_before = self.start.len() - input.len().min(STEP_BYTES);
        // The File Meta Information is complete only if something else follows it.
        let location = locate_data_set(&self.start)
            .filter(|(_, offset)| self.start.len() >= offset + HEADER_BYTES_MIN);
        let Some((syntax, offset)) = location else {
            input.advance(self.start.len() - buffered_before);
            if self.start.len() > META_BYTES_MAX {
                return Err(EditError::Malformed);
            }
            return Ok(Bytes::new());
        };
        let mut meta = std::mem::take(&mut self.start);
        if offset < buffered_before {
            *input = [&meta[offset..buffered_before], input].concat().into();
        } else {
            input.advance(offset - buffered_before);
        }
        let mut encoding = transfer_syntax::encoding(&syntax);
        // Only the data shows the encoding of a private transfer syntax.
        if transfer_syntax::lookup(&syntax).is_none() {
            encoding.explicit = vr::is_standard([meta[offset + 4], meta[offset + 5]]);
        }
        meta.truncate(offset);
        let new_uid = attribute_value(&self.edit.values, tags::SOP_INSTANCE_UID);
        if !new_uid.is_empty() {
            let class = attribute_value(&self.edit.values, tags::SOP_CLASS_UID);
            meta = FileMeta::new(class, new_uid, &syntax).encode();
        }
        self.elements = Some(ElementEditor::new(self.edit.clone(), encoding));
        self.deflated = (syntax == transfer_syntax::DEFLATED).then(|| Deflated {
            inflater: Decompress::new(false),
            has_ended: false,
            deflater: DeflateEncoder::new(Vec::new(), Compression::default()),
            edited: Vec::new(),
        });
        Ok(meta.into())
    }
}

impl Deflated {
    /// Consumes a part of `input`, and returns at most [`STEP_BYTES`] inflated bytes.
    fn inflate(&mut self, input: &mut Bytes) -> Result<Vec<u8>, EditError> {
        if self.has_ended {
            input.clear();
            return Ok(Vec::new());
        }
        let mut inflated = Vec::with_capacity(STEP_BYTES);
        let read_before = self.inflater.total_in();
        let status = self
            .inflater
            .decompress_vec(input, &mut inflated, FlushDecompress::None)
            .map_err(|_| EditError::Malformed)?;
        let read = usize::try_from(self.inflater.total_in() - read_before).unwrap_or(input.len());
        self.has_ended = status == Status::StreamEnd;
        if read == 0 && inflated.is_empty() && !input.is_empty() && !self.has_ended {
            return Err(EditError::Malformed);
        }
        if self.inflater.total_out() > INFLATED_BYTES_MAX {
            return Err(EditError::TooLarge);
        }
        input.advance(read);
        Ok(inflated)
    }

    fn deflate_full_blocks(&mut self) -> Result<Vec<u8>, EditError> {
        let length = self.edited.len() / STEP_BYTES * STEP_BYTES;
        for block in self.edited[..length].chunks(STEP_BYTES) {
            self.deflater
                .write_all(block)
                .map_err(|_| EditError::Malformed)?;
        }
        self.edited.drain(..length);
        Ok(std::mem::take(self.deflater.get_mut()))
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, io::Read};

    use flate2::read::DeflateDecoder;

    use super::*;
    use crate::{
        correction::tests::attribute_list,
        dataset::DataSet,
        edit::Reason,
        parser::{completeness::CompletenessCheck, strict},
        writer::ElementWriter,
    };

    const PATIENT_ADDRESS: u32 = 0x0010_1040;
    const REFERENCED_IMAGE_SEQUENCE: u32 = 0x0008_1140;
    const ENCAPSULATED_DOCUMENT: u32 = 0x0042_0011;
    const NEW_NAME: &str = "Yamada^Tarou=山田^太郎";

    fn reassignment() -> Edit {
        Edit {
            values: attribute_list(&[(tags::PATIENT_NAME, NEW_NAME), (tags::PATIENT_ID, "2")]),
            replaces_patient: true,
            new_uids: BTreeMap::from([("1.5".to_owned(), "2.25.5".to_owned())]),
            reason: Reason::Correct,
            time_ms: 1_700_000_000_000,
            withholds_original_values: false,
        }
    }

    fn stored_file(syntax: &str, document_bytes: usize) -> Vec<u8> {
        let encoding = transfer_syntax::encoding(syntax);
        let mut reference = DataSet::default();
        reference.push_text(tags::REFERENCED_SOP_INSTANCE_UID, "1.5", "");
        let mut data_set = DataSet::default();
        data_set.push_text(tags::SPECIFIC_CHARACTER_SET, "ISO_IR 100", "");
        data_set.push_text(tags::STUDY_DESCRIPTION, "Schädel", "ISO_IR 100");
        data_set.push_items(REFERENCED_IMAGE_SEQUENCE, vec![reference]);
        data_set.push_text(tags::PATIENT_ID, "1", "");
        data_set.push_text(PATIENT_ADDRESS, "Köln", "ISO_IR 100");
        data_set.push_u16(tags::ROWS, 512);
        data_set.push_bytes(ENCAPSULATED_DOCUMENT, vec![7; document_bytes]);
        let mut pixels = ElementWriter::new(encoding);
        pixels.element(tags::PIXEL_DATA, *b"OB", &[9, 8, 7, 6]);
        let mut data = [data_set.write(encoding), pixels.into_bytes()].concat();
        if syntax == transfer_syntax::DEFLATED {
            let mut deflater = DeflateEncoder::new(Vec::new(), Compression::default());
            deflater.write_all(&data).expect("write to memory");
            data = deflater.finish().expect("write to memory");
        }
        [FileMeta::new("1.2", "1.3", syntax).encode(), data].concat()
    }

    fn run(edit: &Edit, file: &[u8], chunk_bytes: usize) -> Result<Vec<u8>, EditError> {
        let mut editor = FileEditor::new(edit.clone());
        let mut output = Vec::new();
        for chunk in file.chunks(chunk_bytes) {
            let mut chunk = Bytes::copy_from_slice(chunk);
            while !chunk.is_empty() {
                output.extend(editor.step(&mut chunk)?);
                assert!(editor.memory_bytes() < 1 << 20);
            }
        }
        output.extend(editor.finish()?);
        Ok(output)
    }

    fn parse(file: &[u8]) -> DataSet {
        let (syntax, offset) = locate_data_set(file).expect("a DICOM file");
        let mut data = file[offset..].to_vec();
        if syntax == transfer_syntax::DEFLATED {
            data.clear();
            let mut inflater = DeflateDecoder::new(&file[offset..]);
            inflater.read_to_end(&mut data).expect("a deflated stream");
        }
        assert!(data.ends_with(&[9, 8, 7, 6]));
        let parsed =
            strict::parse_until_pixel_data(&data.into(), transfer_syntax::encoding(&syntax));
        assert!(
            parsed
                .data_set
                .elements
                .is_sorted_by_key(|element| element.tag)
        );
        parsed.data_set
    }

    #[test]
    fn every_complete_file_can_be_edited() {
        let insertions: [&[u8]; 4] = [
            b"\x19\0\x10\0\x02\0\0\0AB",
            b"\x19\0\x10\0??\x02\0AB",
            b"\xfe\xff\xdd\xe0\0\0\0\0",
            &[0; 8],
        ];
        for syntax in [
            transfer_syntax::EXPLICIT_LITTLE,
            transfer_syntax::IMPLICIT_LITTLE,
        ] {
            let file = stored_file(syntax, 4);
            let (_, start) = locate_data_set(&file).expect("a DICOM file");
            for offset in start + 2..file.len() {
                let (before, after) = file.split_at(offset);
                let inserted = insertions.map(|bytes| [before, bytes, after].concat());
                let replaced = [0, 8, 0xff].map(|byte| [before, &[byte], &after[1..]].concat());
                for damaged in inserted.iter().chain(&replaced) {
                    let mut check =
                        CompletenessCheck::new(syntax, transfer_syntax::DataSetFormat::of(syntax));
                    check.feed(&damaged[start..]);
                    assert!(
                        check.finish().is_err() || run(&reassignment(), damaged, 7).is_ok(),
                        "{damaged:x?}"
                    );
                }
            }
        }
    }

    fn modified_attributes(data_set: &DataSet) -> &DataSet {
        &data_set.items(tags::ORIGINAL_ATTRIBUTES_SEQUENCE)[0]
            .items(tags::MODIFIED_ATTRIBUTES_SEQUENCE)[0]
    }

    #[test]
    fn replaced_values_move_to_the_original_attributes_sequence() {
        for syntax in [
            transfer_syntax::IMPLICIT_LITTLE,
            transfer_syntax::EXPLICIT_LITTLE,
            transfer_syntax::EXPLICIT_BIG,
            transfer_syntax::DEFLATED,
        ] {
            let stored = stored_file(syntax, 100_000);
            let edited = run(&reassignment(), &stored, stored.len()).expect("a valid file");
            for chunk_bytes in [1, 7, 133] {
                assert!(run(&reassignment(), &stored, chunk_bytes) == Ok(edited.clone()));
            }
            let data_set = parse(&edited);
            assert_eq!(data_set.ascii(tags::SPECIFIC_CHARACTER_SET), "ISO_IR 192");
            assert_eq!(data_set.ascii(tags::PATIENT_NAME), NEW_NAME);
            assert_eq!(data_set.ascii(tags::STUDY_DESCRIPTION), "Schädel");
            assert_eq!(
                data_set.u16(tags::ROWS, transfer_syntax::encoding(syntax)),
                Some(512)
            );
            assert!(data_set.get(PATIENT_ADDRESS).is_none());
            let reference = &data_set.items(REFERENCED_IMAGE_SEQUENCE)[0];
            assert_eq!(reference.ascii(tags::REFERENCED_SOP_INSTANCE_UID), "2.25.5");
            let item = &data_set.items(tags::ORIGINAL_ATTRIBUTES_SEQUENCE)[0];
            let time = item.ascii(tags::ATTRIBUTE_MODIFICATION_DATE_TIME);
            assert_eq!(time, "20231114221320+0000");
            let modified = modified_attributes(&data_set);
            assert_eq!(modified.ascii(tags::PATIENT_ID), "1");
            assert_eq!(modified.ascii(PATIENT_ADDRESS), "Köln");
        }
    }

    #[test]
    fn withheld_values_appear_nowhere() {
        let stored = stored_file(transfer_syntax::EXPLICIT_LITTLE, 2);
        let once = run(&reassignment(), &stored, 64).expect("a valid file");
        let edit = Edit {
            withholds_original_values: true,
            ..reassignment()
        };
        for file in [stored, once] {
            let edited = run(&edit, &file, 64).expect("a valid file");
            assert!(!String::from_utf8_lossy(&edited).contains("Köln"));
            assert_eq!(
                modified_attributes(&parse(&edited)).ascii(tags::PATIENT_ID),
                ""
            );
        }
    }

    #[test]
    fn large_document_is_not_buffered() {
        let stored = stored_file(transfer_syntax::EXPLICIT_LITTLE, 20 << 20);
        let edited = run(&reassignment(), &stored, 1 << 20).expect("a valid file");
        assert_eq!(parse(&edited).bytes(ENCAPSULATED_DOCUMENT).len(), 20 << 20);
    }

    #[test]
    fn truncated_file_is_an_error() {
        for syntax in [transfer_syntax::EXPLICIT_LITTLE, transfer_syntax::DEFLATED] {
            let stored = stored_file(syntax, 1_000);
            let result = run(&reassignment(), &stored[..stored.len() - 30], 64);
            assert_eq!(result, Err(EditError::Malformed));
        }
    }
}
