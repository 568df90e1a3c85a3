//! The header of a DICOM file (`SPEC: PS3.10 §7.1`).
//!
//! ```text
//! | preamble (128 bytes) | "DICM" | File Meta Information (group 0002) | data set |
//! ```
//!
//! The File Meta Information is always encoded in Explicit VR Little Endian.
//!
//! # Invariants
//!
//! The same [`FileMeta`] always produces the same bytes. An instance that is sent again therefore
//! becomes an identical file, and is recognized as a duplicate.

use crate::{
    encoding::Encoding,
    parser::element::{ElementHeader, Strictness},
    tags, transfer_syntax, vr,
    writer::{ElementWriter, length_field},
};

/// Identifies this implementation in associations and stored files. It must never change, because
/// it is part of the stored bytes.
pub const IMPLEMENTATION_CLASS_UID: &str = "2.25.291530861093812945180714583093610278141";

pub(crate) const PREAMBLE_BYTES: usize = 128;
pub(crate) const MAGIC: &[u8] = b"DICM";
/// The offset of the File Meta Information.
pub(crate) const META_OFFSET: usize = PREAMBLE_BYTES + MAGIC.len();

/// The File Meta Information of a file that is being written.
#[derive(Debug, Clone, Copy)]
pub struct FileMeta<'a> {
    /// The Media Storage SOP Class UID.
    pub sop_class_uid: &'a str,
    /// The Media Storage SOP Instance UID.
    pub sop_instance_uid: &'a str,
    /// The transfer syntax of the data set that follows.
    pub transfer_syntax_uid: &'a str,
    /// The UID of the software that writes the file.
    pub implementation_class_uid: &'a str,
}

impl<'a> FileMeta<'a> {
    /// Describes a file that pacsvault writes, which is marked with [`IMPLEMENTATION_CLASS_UID`].
    pub fn new(
        sop_class_uid: &'a str,
        sop_instance_uid: &'a str,
        transfer_syntax_uid: &'a str,
    ) -> Self {
        Self {
            sop_class_uid,
            sop_instance_uid,
            transfer_syntax_uid,
            implementation_class_uid: IMPLEMENTATION_CLASS_UID,
        }
    }

    /// Returns the bytes that precede the data set: the preamble, the prefix and the File Meta
    /// Information.
    pub fn encode(&self) -> Vec<u8> {
        self.encode_enclosing(0)
    }

    /// Like [`Self::encode`], but ends the File Meta Information with the header of a Private
    /// Information element. The caller appends its value, which is `enclosed_bytes` long. If
    /// `enclosed_bytes` is 0, the element is omitted.
    pub(crate) fn encode_enclosing(&self, enclosed_bytes: usize) -> Vec<u8> {
        let mut group = ElementWriter::new(Encoding::EXPLICIT_LITTLE);
        group.element(tags::FILE_META_INFORMATION_VERSION, *b"OB", &[0, 1]);
        write_uid(
            &mut group,
            tags::MEDIA_STORAGE_SOP_CLASS_UID,
            self.sop_class_uid,
        );
        write_uid(
            &mut group,
            tags::MEDIA_STORAGE_SOP_INSTANCE_UID,
            self.sop_instance_uid,
        );
        write_uid(
            &mut group,
            tags::TRANSFER_SYNTAX_UID,
            self.transfer_syntax_uid,
        );
        write_uid(
            &mut group,
            tags::IMPLEMENTATION_CLASS_UID,
            self.implementation_class_uid,
        );
        if enclosed_bytes > 0 {
            write_uid(
                &mut group,
                tags::PRIVATE_INFORMATION_CREATOR_UID,
                self.implementation_class_uid,
            );
            group.header(
                tags::PRIVATE_INFORMATION,
                *b"OB",
                length_field(enclosed_bytes.next_multiple_of(2)),
            );
            // The padding comes first, because the data set immediately follows the enclosed bytes.
            group.raw(&vec![0; enclosed_bytes % 2]);
        }
        let mut file = ElementWriter::new(Encoding::EXPLICIT_LITTLE);
        file.raw(&preamble_and_prefix());
        file.group_length(
            tags::FILE_META_INFORMATION_GROUP_LENGTH,
            group.position() + enclosed_bytes,
        );
        file.raw(&group.into_bytes());
        file.into_bytes()
    }
}

/// Writes a UID with the VR `UI`, even if a peer supplied one that is too long for that VR.
fn write_uid(writer: &mut ElementWriter, tag: u32, uid: &str) {
    let mut value = uid.as_bytes().to_vec();
    vr::pad(*b"UI", &mut value);
    writer.short_header(tag, *b"UI", length_field(value.len()));
    writer.raw(&value);
}

/// Returns an empty preamble, followed by the prefix `DICM`.
pub fn preamble_and_prefix() -> Vec<u8> {
    [&[0; PREAMBLE_BYTES], MAGIC].concat()
}

/// Returns whether `start` has the prefix `DICM` after a preamble.
pub(crate) fn has_preamble(start: &[u8]) -> bool {
    start.get(PREAMBLE_BYTES..META_OFFSET) == Some(MAGIC)
}

/// Returns the bytes that must be prepended to `start` to make it a DICOM file. Some programs send
/// a file without its preamble, or send only the data set.
pub fn missing_prefix(start: &[u8], sop_class_uid: &str, sop_instance_uid: &str) -> Vec<u8> {
    let file_header = |syntax| FileMeta::new(sop_class_uid, sop_instance_uid, syntax).encode();
    match start {
        // A preamble may contain anything, including bytes that look like an element.
        _ if has_preamble(start) => Vec::new(),
        _ if start.starts_with(MAGIC) => vec![0; PREAMBLE_BYTES],
        [2, 0, ..] => preamble_and_prefix(),
        [8, 0, _, _, b'A'..=b'Z', b'A'..=b'Z', ..] => file_header(transfer_syntax::EXPLICIT_LITTLE),
        [8, 0, ..] => file_header(transfer_syntax::IMPLICIT_LITTLE),
        [0, 8, ..] => file_header(transfer_syntax::EXPLICIT_BIG),
        _ => Vec::new(),
    }
}

/// Returns the transfer syntax of a file and the offset of its data set.
///
/// The File Meta Information is taken to end at the first tag outside (0002,0000) to (0002,01FF).
/// Returns `None` if the file has no preamble, names no transfer syntax, or if `start` ends within
/// an element of that range.
pub fn locate_data_set(start: &[u8]) -> Option<(String, usize)> {
    if !has_preamble(start) {
        return None;
    }
    let mut offset = META_OFFSET;
    let mut syntax = None;
    // The short patterns match the start of a tag, which cannot be parsed without more data.
    while let [2, 0, _, 0 | 1, ..] | [2, 0, _] | [2, 0] | [2] = start[offset..] {
        let header = ElementHeader::parse(
            &start[offset..],
            Encoding::EXPLICIT_LITTLE,
            Strictness::FileMeta,
        )?;
        let value_offset = offset + header.header_bytes;
        offset = value_offset + usize::try_from(header.length).ok()?;
        let value = start.get(value_offset..offset)?;
        if header.tag == tags::TRANSFER_SYNTAX_UID {
            syntax = Some(
                String::from_utf8_lossy(value)
                    .trim_matches(['\0', ' '])
                    .to_owned(),
            );
        }
    }
    Some((syntax?, offset))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dataset::DataSet;

    const META: FileMeta<'_> = FileMeta {
        sop_class_uid: "1.2",
        sop_instance_uid: "1.33",
        transfer_syntax_uid: "1.4",
        implementation_class_uid: "1.5",
    };
    const GROUP: &[u8] =
        b"\x02\0\x01\0OB\0\0\x02\0\0\0\0\x01\x02\0\x02\0UI\x04\x001.2\0\x02\0\x03\0UI\x04\x001.33\
        \x02\0\x10\0UI\x04\x001.4\0\x02\0\x12\0UI\x04\x001.5\0";

    #[test]
    fn file_header_has_stable_bytes() {
        let expected = [&[0; 128][..], b"DICM\x02\0\0\0UL\x04\0\x3e\0\0\0", GROUP].concat();
        assert_eq!(META.encode(), expected);
        assert_eq!(
            locate_data_set(&expected),
            Some(("1.4".to_owned(), expected.len()))
        );
        assert_eq!(locate_data_set(&expected[..expected.len() - 1]), None);
    }

    #[test]
    fn enclosed_bytes_become_private_information() {
        let private = b"\x02\0\0\x01UI\x04\x001.5\0\x02\0\x02\x01OB\0\0\x04\0\0\0\0";
        let expected = [
            &[0; 128][..],
            b"DICM\x02\0\0\0UL\x04\0\x5a\0\0\0",
            GROUP,
            private,
        ]
        .concat();
        assert_eq!(META.encode_enclosing(3), expected);
    }

    #[test]
    fn private_information_is_not_part_of_the_data_set() {
        let meta = [META.encode_enclosing(4), b"abcd".to_vec()].concat();
        let file = [&meta[..], b"\x08\0\x18\0UI\x04\x001.33"].concat();
        assert_eq!(locate_data_set(&file), Some(("1.4".to_owned(), meta.len())));
        let private_offset = META.encode().len();
        for length in private_offset + 1..private_offset + 12 {
            assert_eq!(locate_data_set(&file[..length]), None, "{length}");
        }
    }

    #[test]
    fn missing_prefix_completes_a_file() {
        const CT_IMAGE: &str = "1.2.840.10008.5.1.4.1.1.2";
        let mut image = DataSet::default();
        image.push_text(tags::SOP_CLASS_UID, CT_IMAGE, "");
        image.push_text(tags::SOP_INSTANCE_UID, "1.4", "");
        image.push_text(tags::STUDY_INSTANCE_UID, "1.2", "");
        image.push_text(tags::SERIES_INSTANCE_UID, "1.3", "");
        for (syntax, encoding) in [
            (transfer_syntax::EXPLICIT_LITTLE, Encoding::EXPLICIT_LITTLE),
            (transfer_syntax::IMPLICIT_LITTLE, Encoding::IMPLICIT_LITTLE),
            (transfer_syntax::EXPLICIT_BIG, Encoding::EXPLICIT_BIG),
        ] {
            let mut file = [
                FileMeta::new(CT_IMAGE, "1.4", syntax).encode(),
                image.write(encoding),
            ]
            .concat();
            let data_offset = locate_data_set(&file).expect("a file").1;
            for from in [128, 132, data_offset] {
                let prefix = missing_prefix(&file[from..], CT_IMAGE, "1.4");
                assert_eq!(
                    [&prefix[..], &file[from..]].concat(),
                    file,
                    "{syntax} from {from}"
                );
            }
            // This preamble starts like a data set.
            file[..2].copy_from_slice(&[8, 0]);
            assert_eq!(missing_prefix(&file, CT_IMAGE, "1.4"), b"");
        }
    }
}
