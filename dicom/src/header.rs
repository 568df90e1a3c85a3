//! Extracts the object key and the indexed attributes from the start of a DICOM file.
//!
//! Reading has three steps: locate the first element, read the File Meta Information, and scan the
//! data set up to the pixel data. The key consists of the study, series and instance UIDs. The
//! crate documentation lists the invariants.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read, Seek, SeekFrom},
};

use crate::parser::completeness::ELSCINT_PIXEL_DATA;
use crate::{
    attribute::{ATTRIBUTES_BYTES_MAX, Attribute},
    attributes::{INDEXED, Vr, keyword, lookup_indexed},
    charset::Charset,
    encoding::{Encoding, to_decimal_text, trimmed_text},
    error::{Error, UNRECOGNIZED_FORMAT},
    parser::{
        completeness::CompletenessCheck,
        element::ElementHeader,
        lenient::LenientReader,
        stream::{Stream, WINDOW_BYTES},
    },
    part10::{self, MAGIC, META_OFFSET, PREAMBLE_BYTES},
    request_attributes,
    selected_attributes::{Key, Values, peek_items, read_values},
    sop_class, tags,
    transfer_syntax::{self, DataSetFormat},
    uid::Uid,
};

/// The maximum size of a decoded value. Longer values are truncated at a character boundary,
/// because the index is used for search and not for display.
const VALUE_BYTES_MAX: usize = 500;
/// The maximum size of a date, a time or a number. A valid one has at most 16 bytes.
const NUMERIC_VALUE_BYTES_MAX: usize = 128;
/// The maximum number of encoded bytes that are read from one value. This is enough for
/// [`VALUE_BYTES_MAX`] in every character set.
const RAW_BYTES_MAX: usize = 2048;
/// The maximum number of bytes that are read after the last indexed attribute to find defects.
/// Reading this much takes about 10 ms. Only files with long sequences of undefined length and no
/// pixel data reach this limit.
const DEFECT_SCAN_BYTES_MAX: u64 = 16 << 20;
/// The highest tag that is indexed.
const LAST_INDEXED_TAG: u32 = INDEXED[INDEXED.len() - 1].tag;
/// The payload of an instance (a report, a document, waveforms, structures or pixel data) is stored
/// in the tags from Content Sequence upward.
const FIRST_CONTENT_TAG: u32 = tags::CONTENT_SEQUENCE;
/// The UIDs that form the object key, in tag order.
const KEY_UIDS: [(u32, &str); 3] = [
    (tags::SOP_INSTANCE_UID, "SOP Instance UID"),
    (tags::STUDY_INSTANCE_UID, "Study Instance UID"),
    (tags::SERIES_INSTANCE_UID, "Series Instance UID"),
];

/// The magic numbers of other file formats that are commonly found among DICOM files.
const OTHER_FORMATS: [(&[u8], &str); 9] = [
    (b"%PDF", "a PDF document"),
    (b"\xff\xd8\xff", "a JPEG image"),
    (b"\x89PNG", "a PNG image"),
    (b"PK\x03\x04", "a ZIP archive"),
    (b"\x1f\x8b", "a gzip archive"),
    (b"Rar!", "a RAR archive"),
    (b"7z\xbc\xaf", "a 7-Zip archive"),
    (b"<!DOCTYPE html", "an HTML document"),
    (b"MZ", "a Windows executable"),
];
// The indexed values of one instance must fit within the catalog's limit.
const _: () = {
    let mut total_bytes = 0;
    let mut index = 0;
    while index < INDEXED.len() {
        total_bytes += value_bytes_max(INDEXED[index].vr) + 4;
        index += 1;
    }
    assert!(total_bytes <= ATTRIBUTES_BYTES_MAX);
};

/// The identity and the indexed attributes of an instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    /// Study Instance UID.
    pub study: Uid,
    /// Series Instance UID.
    pub series: Uid,
    /// SOP Instance UID.
    pub instance: Uid,
    /// The indexed attributes, sorted by tag. Their values contain no control characters.
    pub attributes: Vec<Attribute>,
    /// Warnings about malformed parts of the file. They contain no patient data, and
    /// do not prevent the instance from being stored.
    pub warnings: Vec<String>,
    /// The detected format of the data set, which can differ from its transfer syntax.
    pub format: DataSetFormat,
    /// The offset of the first element, or of the deflate stream.
    pub data_offset_bytes: u64,
}

/// Reads the header of a file whose cursor is at its start, and checks that the file is complete.
///
/// # Errors
///
/// Returns the same errors as [`read`], and [`Error::Incomplete`].
pub fn read_file(mut file: &File) -> Result<Header, Error> {
    let size_bytes = file.metadata().map_err(Error::Read)?.len();
    let header = read(file, size_bytes)?;
    // Without a transfer syntax, the pixel data cannot be compressed.
    let syntax = header
        .attributes
        .iter()
        .find(|attribute| attribute.tag == tags::TRANSFER_SYNTAX_UID)
        .map_or(transfer_syntax::IMPLICIT_LITTLE, |attribute| {
            &attribute.value
        });
    let mut check = CompletenessCheck::new(syntax, header.format);
    file.seek(SeekFrom::Start(header.data_offset_bytes))
        .map_err(Error::Read)?;
    check
        .feed_file(file, size_bytes.saturating_sub(header.data_offset_bytes))
        .map_err(Error::Read)?;
    check.finish().map_err(Error::Incomplete)?;
    Ok(header)
}

/// Reads the header of a file of `size_bytes`, starting at its first byte. The scan normally stops
/// at the pixel data, and does not check that the content is complete.
///
/// # Errors
///
/// Returns an error if the file cannot be stored as an instance. [`Error::action`] describes how to
/// resolve it.
pub fn read<'a>(source: impl Read + 'a, size_bytes: u64) -> Result<Header, Error> {
    let mut elements = seek_first_element(Stream::new(source, size_bytes))?;
    let mut builder = HeaderBuilder::default();
    builder.read_meta(&mut elements).map_err(Error::Read)?;
    if builder.damaged_at.is_some() {
        return builder.into_header();
    }
    let mut elements = open_data_set(elements, &mut builder).map_err(Error::Read)?;
    builder.read_data_set(&mut elements).map_err(Error::Read)?;
    if let Some(missing) = builder.ambiguous_uid.filter(|_| elements.is_uncertain) {
        return Err(Error::Damaged {
            missing,
            at: elements.stream.position(),
        });
    }
    builder.into_header()
}

/// Reads the header from the `start` of a file that is still being received. Returns `None` if more
/// data is needed or if the file is invalid.
pub fn read_start(start: &[u8]) -> Option<Header> {
    let mut elements = seek_first_element(Stream::new(start, u64::MAX)).ok()?;
    let mut builder = HeaderBuilder {
        is_partial_input: true,
        ..HeaderBuilder::default()
    };
    builder.read_meta(&mut elements).ok()?;
    let mut elements = open_data_set(elements, &mut builder).ok()?;
    builder.read_data_set(&mut elements).ok()?;
    if builder.passed_indexed_tags {
        builder.into_header().ok()
    } else {
        None
    }
}

/// Describes the bytes that precede the data set of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FilePrefix {
    /// Whether the file has a preamble, the `DICM` prefix, and File Meta Information with a
    /// transfer syntax (`SPEC: PS3.10 §7.1`).
    pub is_complete: bool,
    /// The size of the prefix, which is also the offset of the data set.
    pub size_bytes: u64,
    /// The declared transfer syntax, or the detected one if none is declared.
    pub syntax: String,
}

/// Reads the prefix of a file, and returns a reader that is positioned at the first element of the
/// data set.
pub(crate) fn open<'a>(
    source: impl Read + 'a,
    size_bytes: u64,
) -> Result<(FilePrefix, LenientReader<'a>), Error> {
    let mut stream = Stream::new(source, size_bytes);
    let has_preamble = part10::has_preamble(stream.peek(META_OFFSET).map_err(Error::Read)?);
    let mut elements = seek_first_element(stream)?;
    let mut builder = HeaderBuilder::default();
    builder.read_meta(&mut elements).map_err(Error::Read)?;
    let prefix_bytes = elements.stream.position();
    let elements = open_data_set(elements, &mut builder).map_err(Error::Read)?;
    let detected_syntax = match elements.encoding {
        _ if elements.stream.is_inflated => transfer_syntax::DEFLATED,
        Encoding {
            explicit: false, ..
        } => transfer_syntax::IMPLICIT_LITTLE,
        Encoding {
            big_endian: false, ..
        } => transfer_syntax::EXPLICIT_LITTLE,
        Encoding {
            big_endian: true, ..
        } => transfer_syntax::EXPLICIT_BIG,
    };
    let declared_syntax = builder
        .raw_values
        .get(&tags::TRANSFER_SYNTAX_UID)
        .map(|value| trimmed_text(value));
    let is_complete = has_preamble && declared_syntax.is_some();
    Ok((
        FilePrefix {
            is_complete,
            size_bytes: prefix_bytes,
            syntax: declared_syntax.unwrap_or_else(|| detected_syntax.to_owned()),
        },
        elements,
    ))
}

/// Positions a reader at the first element, which normally follows the preamble and `DICM` (`SPEC:
/// PS3.10 §7.1`). Either of them may be missing.
fn seek_first_element(mut stream: Stream<'_>) -> Result<LenientReader<'_>, Error> {
    let start = stream.peek(WINDOW_BYTES).map_err(Error::Read)?;
    if start.is_empty() {
        return Err(Error::Empty);
    }
    let magic_offset = [PREAMBLE_BYTES, 0]
        .into_iter()
        .find(|offset| start.get(*offset..offset + MAGIC.len()) == Some(MAGIC));
    // For each offset at which the elements may start, check for group 0002 or 0008 in either byte
    // order.
    let candidates = [0, PREAMBLE_BYTES, META_OFFSET].map(|offset| {
        (
            offset,
            matches!(start.get(offset..offset + 2), Some([2 | 8, 0] | [0, 2 | 8])),
        )
    });
    let error = if start.iter().all(|byte| *byte == 0) {
        Error::OnlyNulls
    } else {
        let format = OTHER_FORMATS
            .iter()
            .find(|(magic, _)| start.starts_with(magic));
        let is_text = !start.contains(&0);
        let fallback = if is_text {
            "a text file"
        } else {
            UNRECOGNIZED_FORMAT
        };
        Error::NotDicom {
            found: format.map_or(fallback, |(_, format)| format),
        }
    };
    let mut elements = LenientReader::new(stream);
    let mut first_offset = magic_offset.map(|offset| offset + MAGIC.len());
    for (offset, has_usual_group) in candidates {
        // Without the `DICM` prefix, require an explicit VR or one of those groups. Other data
        // could otherwise look like an element by chance.
        let encoding = elements.encoding_at(offset as u64).map_err(Error::Read)?;
        first_offset = first_offset.or_else(|| {
            encoding
                .filter(|encoding| encoding.explicit || has_usual_group)
                .map(|_| offset)
        });
    }
    elements
        .stream
        .skip(first_offset.ok_or(error)? as u64)
        .map_err(Error::Read)?;
    Ok(elements)
}

/// Detects the encoding of the data set, records it in `builder`, and returns a reader for it.
fn open_data_set<'a>(
    elements: LenientReader<'a>,
    builder: &mut HeaderBuilder,
) -> io::Result<LenientReader<'a>> {
    builder.data_offset_bytes = elements.stream.position();
    let elements = detect_encoding(elements, builder)?;
    builder.format = Some(DataSetFormat {
        encoding: elements.encoding,
        is_deflated: elements.stream.is_inflated,
    });
    Ok(elements)
}

/// Returns a reader for a data set that is uncompressed, or deflated with or without a zlib header.
fn detect_encoding<'a>(
    mut elements: LenientReader<'a>,
    builder: &mut HeaderBuilder,
) -> io::Result<LenientReader<'a>> {
    if let Some(encoding) = elements.encoding_at(0)? {
        elements.encoding = encoding;
        return Ok(elements);
    }
    for zlib_bytes in [0, 2] {
        let window = elements.stream.peek(WINDOW_BYTES)?;
        let deflated = window.get(zlib_bytes..).unwrap_or_default();
        let encoding = LenientReader::new(Stream::inflate(deflated)).encoding_at(0)?;
        if let Some(encoding) = encoding {
            elements.stream.skip(zlib_bytes as u64)?;
            builder.data_offset_bytes = elements.stream.position();
            let mut inflated = LenientReader::new(Stream::inflate(elements.stream));
            inflated.encoding = encoding;
            return Ok(inflated);
        }
    }
    // No element was recognized, so fall back to the declared transfer syntax.
    let syntax = builder
        .raw_values
        .get(&tags::TRANSFER_SYNTAX_UID)
        .map(|value| trimmed_text(value));
    elements.encoding = Encoding {
        explicit: syntax.is_none_or(|syntax| syntax != transfer_syntax::IMPLICIT_LITTLE),
        big_endian: false,
    };
    Ok(elements)
}

/// Collects the raw attribute values and the defects of a file while it is scanned.
#[derive(Default)]
struct HeaderBuilder {
    raw_values: BTreeMap<u32, Vec<u8>>,
    /// The items of the first Request Attributes Sequence.
    request_items: Option<Vec<Values>>,
    /// The offset at which truncation or corruption stopped the scan.
    damaged_at: Option<u64>,
    warnings: Vec<String>,
    format: Option<DataSetFormat>,
    data_offset_bytes: u64,
    /// The SOP Class UID and the SOP Instance UID that the File Meta Information declares, by the tag
    /// of the corresponding attribute in the data set.
    meta_uids: BTreeMap<u32, String>,
    /// The name of a key UID that occurs more than once with different values.
    ambiguous_uid: Option<&'static str>,
    is_directory: bool,
    /// Whether only the start of the file is available, so that truncation cannot be checked.
    is_partial_input: bool,
    /// Whether the scan of a partial input found the key and passed the last indexed tag.
    passed_indexed_tags: bool,
}

impl HeaderBuilder {
    /// Reads elements for as long as they belong to group 0002. The group length is ignored,
    /// because it is often wrong or missing.
    fn read_meta(&mut self, elements: &mut LenientReader<'_>) -> io::Result<()> {
        elements.encoding = elements.encoding_at(0)?.unwrap_or(elements.encoding);
        while let Some(element) = elements.peek()?.filter(|element| element.tag >> 16 == 2) {
            if element.has_undefined_length() {
                elements.skip(element)?;
                continue;
            }
            let Some(value) = elements.read_value(element, RAW_BYTES_MAX)? else {
                self.damaged_at = Some(elements.stream.position());
                break;
            };
            match element.tag {
                tags::MEDIA_STORAGE_SOP_CLASS_UID => {
                    let class = trimmed_text(&value);
                    self.is_directory = class == sop_class::MEDIA_STORAGE_DIRECTORY;
                    self.meta_uids.insert(tags::SOP_CLASS_UID, class);
                }
                tags::MEDIA_STORAGE_SOP_INSTANCE_UID => {
                    self.meta_uids
                        .insert(tags::SOP_INSTANCE_UID, trimmed_text(&value));
                }
                tags::TRANSFER_SYNTAX_UID => self.record_value(element.tag, value),
                _ => {}
            }
        }
        Ok(())
    }

    /// Scans the top-level elements, retains the indexed ones, and records any defects.
    fn read_data_set(&mut self, elements: &mut LenientReader<'_>) -> io::Result<()> {
        let mut previous_tag = 0;
        let mut has_pixels = false;
        while let Some(element) = elements.peek()? {
            // Tags may be out of order. An instance cannot be stored without its key, so the scan
            // continues until the key is found. It also continues while the reader is uncertain
            // whether it is at the top level of the data set: a UID that was already read may
            // belong to a nested object, in which case the correct UID follows.
            elements.is_uncertain |= element.tag < previous_tag;
            let has_key = self.has_key();
            has_pixels |= tags::is_pixel_data(element.tag) || element.tag == ELSCINT_PIXEL_DATA;
            if self.is_partial_input
                && has_key
                && !elements.is_uncertain
                && element.tag > LAST_INDEXED_TAG
            {
                self.passed_indexed_tags = true;
                return Ok(());
            }
            if has_key && has_pixels && !elements.is_uncertain {
                return Ok(());
            }
            if has_key
                && !elements.is_uncertain
                && element.tag > LAST_INDEXED_TAG
                && previous_tag <= LAST_INDEXED_TAG
            {
                elements.stream.limit(DEFECT_SCAN_BYTES_MAX);
            }
            self.is_directory |= element.tag == tags::DIRECTORY_RECORD_SEQUENCE;
            if !self.read_element(elements, element)? {
                // Padding or garbage after a complete data set is harmless.
                if has_key && (elements.stream.reached_limit() || !element.can_follow(previous_tag))
                {
                    break;
                }
                if !self.recover_from_overrun(elements, element)? {
                    return Ok(());
                }
            }
            previous_tag = element.tag;
        }
        // A file may end at any element boundary, so a missing key does not normally indicate
        // corruption. The exception is a data set without any elements. A deflated file without a
        // key is also treated as corrupt, because the stream reports a decompression error as the
        // end of the input.
        if !self.has_key() && (previous_tag == 0 || elements.stream.is_inflated) {
            self.damaged_at = Some(elements.stream.position());
        }
        if !has_pixels
            && !elements.stream.reached_limit()
            && self.raw_values.contains_key(&tags::ROWS)
        {
            self.warnings.push(
                "the file has image attributes but no pixel data; obtain a complete copy from its \
                 source"
                    .to_owned(),
            );
        }
        Ok(())
    }

    /// Handles an element that extends beyond the end of the file. Returns true if pixel data is
    /// found later in the file, which means that the element's length was wrong and the scan can
    /// resume there. Otherwise, returns false, and records the truncation if it precedes the content.
    fn recover_from_overrun(
        &mut self,
        elements: &mut LenientReader<'_>,
        element: ElementHeader,
    ) -> io::Result<bool> {
        let offset = elements.stream.position();
        let has_key = self.has_key();
        if has_key && !tags::is_pixel_data(element.tag) && elements.find_pixels()? {
            let name = keyword(element.tag);
            self.warnings.push(format!(
                "element {name} is malformed; the elements between it and the pixel data were not \
                 parsed"
            ));
            return Ok(true);
        }
        if !has_key || element.tag < FIRST_CONTENT_TAG {
            self.damaged_at = Some(offset);
        }
        Ok(false)
    }

    /// Retains an indexed element, and skips any other. Returns false if the file ends within the
    /// element, or if the tag is zero, which indicates null padding.
    fn read_element(
        &mut self,
        elements: &mut LenientReader<'_>,
        element: ElementHeader,
    ) -> io::Result<bool> {
        let key = &request_attributes::SEQUENCE_KEY;
        if element.tag == key.tag && self.request_items.is_none() {
            let charset = Charset::parse(&self.declared_charset()).0;
            self.request_items = Some(peek_items(elements, element, key, charset)?);
        }
        let attribute = lookup_indexed(element.tag)
            .filter(|attribute| attribute.sequence().is_none() && !element.has_undefined_length());
        let Some(attribute) = attribute else {
            return Ok(element.tag != 0 && elements.skip(element)?);
        };
        let Some(value) = elements.read_value(element, RAW_BYTES_MAX)? else {
            return Ok(false);
        };
        let is_binary = element.vr.is_none_or(|vr| vr[0] == b'U');
        let is_number = attribute.vr == Vr::Us && is_binary;
        self.record_value(
            element.tag,
            if is_number {
                to_decimal_text(elements.encoding, &value)
            } else {
                value
            },
        );
        Ok(true)
    }

    fn declared_charset(&self) -> String {
        self.raw_values
            .get(&tags::SPECIFIC_CHARACTER_SET)
            .map(|value| trimmed_text(value))
            .unwrap_or_default()
    }

    fn has_key(&self) -> bool {
        KEY_UIDS
            .iter()
            .all(|(tag, _)| self.raw_values.contains_key(tag))
    }

    /// Retains the first non-empty value of a tag, as DCMTK and most viewers do. The value ends at
    /// its first null byte, because the rest is padding. A UID that identifies the instance is kept
    /// complete instead, because its start could be the UID of another object.
    fn record_value(&mut self, tag: u32, mut value: Vec<u8>) {
        let is_identifier =
            tag == tags::SOP_CLASS_UID || KEY_UIDS.iter().any(|(key, _)| *key == tag);
        let end = if is_identifier {
            let last = value.iter().rposition(|byte| !b"\0 ".contains(byte));
            last.map_or(0, |last| last + 1)
        } else {
            value
                .iter()
                .position(|byte| *byte == 0)
                .unwrap_or(value.len())
        };
        value.truncate(end);
        if trimmed_text(&value).is_empty() {
            return;
        }
        let recorded = self.raw_values.entry(tag).or_insert_with(|| value.clone());
        if *recorded != value {
            self.ambiguous_uid = self.ambiguous_uid.or(KEY_UIDS
                .iter()
                .find(|(key, _)| *key == tag)
                .map(|(_, name)| *name));
        }
    }

    fn into_header(self) -> Result<Header, Error> {
        if self.is_directory && !self.has_key() {
            return Err(Error::MediaDirectory);
        }
        let [instance, study, series] = KEY_UIDS.map(|(tag, name)| self.uid(tag, name));
        let study = study?;
        let series = series?;
        let instance = instance?;
        let (None, Some(format)) = (self.damaged_at, self.format) else {
            return Err(Error::Damaged {
                missing: "content",
                at: self.damaged_at.unwrap_or_default(),
            });
        };
        let declared = self.declared_charset();
        let (charset, unknown) = Charset::parse(&declared);
        let mut warnings = self.warnings;
        if let Some(name) = self.ambiguous_uid {
            warnings.push(format!(
                "the {name} occurs more than once with different values; the first value is used"
            ));
        }
        for (tag, meta_uid) in &self.meta_uids {
            let uid = self.raw_values.get(tag).map(|value| trimmed_text(value));
            if uid.is_some_and(|uid| uid != *meta_uid) {
                let name = keyword(*tag);
                warnings.push(format!(
                    "the File Meta Information and the data set have a different {name}; the \
                     value in the data set is used"
                ));
            }
        }
        if let Some(name) = unknown {
            let name: String = name.chars().take(32).collect();
            warnings.push(format!(
                "unknown Specific Character Set {name:?}; names may be decoded incorrectly"
            ));
        }
        let request_items = self.request_items.unwrap_or_default();
        let mut attributes = request_attributes::flatten(&request_items, VALUE_BYTES_MAX);
        let mut invalid_keywords = Vec::new();
        for (tag, value) in &self.raw_values {
            let vr = lookup_indexed(*tag).map_or(Vr::Lo, |attribute| attribute.vr);
            let is_name = vr == Vr::Pn;
            let (text, is_valid) = charset.decode(value, is_name);
            if !is_valid {
                invalid_keywords.push(keyword(*tag));
            }
            // Trailing empty component groups of a name are not significant (`SPEC: PS3.5 §6.2.1`).
            let text = text
                .trim()
                .trim_end_matches(if is_name { '=' } else { ' ' });
            let value = truncate_value(text, vr).to_owned();
            if !value.is_empty() {
                attributes.push(Attribute { tag: *tag, value });
            }
        }
        attributes.sort_by_key(|attribute| attribute.tag);
        if !invalid_keywords.is_empty() {
            let names = invalid_keywords.join(", ");
            warnings.push(format!(
                "bytes that are invalid in the declared character set may be decoded incorrectly \
                 in {names}"
            ));
        }
        Ok(Header {
            study,
            series,
            instance,
            attributes,
            warnings,
            format,
            data_offset_bytes: self.data_offset_bytes,
        })
    }

    /// Parses one of the key UIDs. If the attribute has several values, the first is used.
    fn uid(&self, tag: u32, name: &'static str) -> Result<Uid, Error> {
        let Some(value) = self.raw_values.get(&tag) else {
            return Err(match self.damaged_at {
                Some(at) => Error::Damaged { missing: name, at },
                None => Error::Missing { missing: name },
            });
        };
        let text = trimmed_text(value);
        let first = text.split('\\').next().unwrap_or_default().trim();
        first.parse().map_err(|reason| Error::Uid { name, reason })
    }
}

const fn value_bytes_max(vr: Vr) -> usize {
    match vr {
        Vr::As | Vr::Da | Vr::Is | Vr::Tm | Vr::Us => NUMERIC_VALUE_BYTES_MAX,
        Vr::Cs | Vr::Lo | Vr::Pn | Vr::Sh | Vr::Ui => VALUE_BYTES_MAX,
    }
}

fn truncate_value(text: &str, vr: Vr) -> &str {
    let mut end = text.len().min(value_bytes_max(vr));
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}

/// Reads the attributes that `keys` selects from a file of `size_bytes`. Reading stops after the
/// highest requested tag.
///
/// # Errors
///
/// Returns an error if the file is not DICOM or if an I/O error occurs.
pub fn read_selected<'a>(
    source: impl Read + 'a,
    size_bytes: u64,
    keys: &[Key],
) -> Result<(FilePrefix, Values), Error> {
    let (prefix, elements) = open(source, size_bytes)?;
    let values = read_values(elements, keys).map_err(Error::Read)?;
    Ok((prefix, values))
}
