//! Converts the attributes of an instance to DICOM JSON while its bytes are streamed, in memory
//! that does not depend on the size of the instance.
//!
//! [`HeaderEncoder`] produces a template of bounded size, which has two kinds of references to the
//! stored instance. [`split_template`] finds them, and the server resolves them for each response.
//!
//! | Reference | Form in the template | Resolution |
//! |---|---|---|
//! | A long value, at any depth | `"BulkDataURI":"%BULK%/NAME"` | The URL of the instance's bulk data replaces the placeholder |
//! | A long top-level sequence | `{"Deferred":[OFFSET,LENGTH],"vr":"SQ"}` | [`SequenceEncoder`] converts that part of the data set |
//!
//! Both forms contain unescaped quotation marks, so a value in the instance cannot imitate them.

use std::{fmt::Write, ops::Range, str::FromStr};

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value as Json, json};

use super::{available_transfer_syntaxes, decode_values};
use crate::{
    charset::Charset,
    encoding::Encoding,
    parser::{
        events::{ElementLocation, Event, EventParser},
        strict::MalformedDataSet,
    },
    tags, transfer_syntax,
    vr::{self, VrCode},
};

/// The name of the bulk data that is the top-level pixel data.
pub const PIXEL_DATA_NAME: &str = "pixels";
/// The Failure Reason of metadata that is incomplete because the instance is malformed.
pub const CANNOT_UNDERSTAND: u16 = 0xc000;

const BULK_DATA_KEY: &str = "\"BulkDataURI\":\"";
const BULK_DATA_PREFIX: &str = "\"BulkDataURI\":\"%BULK%";
const DEFERRED_PREFIX: &str = "{\"Deferred\":[";
const DEFERRED_SUFFIX: &str = "],\"vr\":\"SQ\"}";

/// The longest binary value that is included inline.
const INLINE_BINARY_BYTES_MAX: u32 = 1 << 10;
/// The longest value with the VR `UT` that is included inline. Viewers expect the text of a report
/// in the metadata.
const INLINE_TEXT_BYTES_MAX: u32 = 256 << 10;
/// The longest value of any other VR that is included inline.
const INLINE_BYTES_MAX: u32 = 64 << 10;
/// A sequence is deferred if its text exceeds this size.
const SEQUENCE_TEXT_BYTES_MAX: usize = 1 << 20;
/// Once the template exceeds this size, [`SHORT_SEQUENCE_TEXT_BYTES_MAX`] applies instead.
const TEMPLATE_BYTES_PREFERRED: usize = 4 << 20;
const SHORT_SEQUENCE_TEXT_BYTES_MAX: usize = 16 << 10;
/// The maximum number of deferred sequences. Each one costs a read for every request.
const DEFERRED_SEQUENCES_MAX: usize = 64;
/// The maximum size of a template.
const TEMPLATE_BYTES_MAX: usize = 8 << 20;
/// The most text that one byte of input produces. A person name of one letter is the worst case.
const TEXT_BYTES_PER_BYTE: usize = 16;

/// A value that a bulk data URI refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BulkValue {
    /// The offset in the data set, after inflation.
    pub offset: u64,
    pub length: u64,
    /// The size of the big-endian words of the value, or 1 if its bytes are sent as stored.
    pub word_bytes: u8,
}

/// A part of a template.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TemplatePart {
    /// A range of the template, for [`insert_bulk_data_url`].
    Text(Range<usize>),
    /// A sequence element, by its offset in the data set after inflation.
    Sequence { offset: u64, length: u64 },
}

/// The attributes before the pixel data exceed the limit, not counting long values and sequences.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the top-level attributes exceed 8 MiB as DICOM JSON")]
pub struct TemplateTooLong;

/// The positions of elements that are read without the rest of the data set.
#[derive(Debug, Clone, Copy, Default)]
pub struct Landmarks {
    pub pixel_data: Option<ElementLocation>,
    pub document: Option<ElementLocation>,
    /// The offset from which the header has only per-frame data that does not affect rendering: the
    /// Per-Frame Functional Groups Sequence or the Extended Offset Table.
    pub frame_tables_offset: Option<u64>,
}

/// Converts a data set to a template, up to its pixel data or its first defect.
pub struct HeaderEncoder {
    parser: EventParser,
    writer: Writer,
    /// The top-level elements, with their ranges in the text of the writer.
    members: Vec<(u32, Range<usize>)>,
    sequence: Option<OpenSequence>,
    deferred_count: usize,
    character_set: String,
    landmarks: Landmarks,
    has_ended: bool,
    defect: Option<MalformedDataSet>,
}

/// Converts one deferred sequence to the JSON object of its attribute.
pub struct SequenceEncoder {
    parser: EventParser,
    writer: Writer,
}

/// The top-level sequence that is being received.
struct OpenSequence {
    element: ElementLocation,
    text_start: usize,
    is_deferred: bool,
}

/// Writes events as text. The keys of top-level elements are left to the caller.
struct Writer {
    text: String,
    /// The character set of the data set, followed by that of each open item.
    charsets: Vec<Charset>,
    /// Whether the innermost open sequence or item has content.
    has_content: bool,
}

impl FromStr for BulkValue {
    type Err = std::num::ParseIntError;

    /// Parses `OFFSET-LENGTH` or `OFFSET-LENGTH-WORD`.
    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let mut numbers = name.splitn(3, '-');
        Ok(Self {
            offset: numbers.next().unwrap_or_default().parse()?,
            length: numbers.next().unwrap_or_default().parse()?,
            word_bytes: numbers.next().unwrap_or("1").parse()?,
        })
    }
}

impl HeaderEncoder {
    pub fn new(encoding: Encoding) -> Self {
        Self {
            parser: EventParser::new(encoding, 0),
            writer: Writer::new(""),
            members: Vec::new(),
            sequence: None,
            deferred_count: 0,
            character_set: String::new(),
            landmarks: Landmarks::default(),
            has_ended: false,
            defect: None,
        }
    }

    /// Returns whether further input is ignored.
    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    pub fn landmarks(&self) -> Landmarks {
        self.landmarks
    }

    /// Returns the top-level Specific Character Set, which [`SequenceEncoder::new`] needs.
    pub fn character_set(&self) -> &str {
        &self.character_set
    }

    /// Returns the most memory that the encoder needs to consume `input_bytes` more and to finish.
    pub fn memory_bytes_max(&self, input_bytes: usize) -> u64 {
        let unconverted_bytes = self.parser.buffered_bytes() + input_bytes;
        let text_bytes = self.writer.text.len() + TEXT_BYTES_PER_BYTE * unconverted_bytes;
        // A buffer doubles when it grows, and its old allocation still exists at that time.
        3 * (text_bytes + size_of_val(&self.members[..])) as u64
    }

    /// Skips the rest of a long value. Returns the number of bytes that the caller must leave out
    /// of the input.
    pub fn skip_ahead(&mut self) -> u64 {
        self.parser.skip_ahead()
    }

    /// Consumes `input`. If the header ends, `input` is left at the value of the pixel data.
    ///
    /// # Errors
    ///
    /// Fails if the template becomes too long.
    pub fn feed(&mut self, input: &mut &[u8]) -> Result<(), TemplateTooLong> {
        while !self.has_ended {
            let is_deferred = self.sequence.as_ref().is_some_and(|open| open.is_deferred);
            let is_selected = |element: &ElementLocation| !is_deferred && is_inline(element);
            match self.parser.next(input, is_selected) {
                Ok(Some(event)) => self.handle(&event),
                Ok(None) => break,
                Err(defect) => {
                    self.defect = Some(defect);
                    self.has_ended = true;
                }
            }
            if self.writer.text.len() > TEMPLATE_BYTES_MAX {
                return Err(TemplateTooLong);
            }
        }
        Ok(())
    }

    /// Returns the first value of a top-level attribute whose text is short.
    pub fn first_value(&self, tag: u32) -> Option<Json> {
        const MEMBER_BYTES_MAX: usize = 1 << 10;
        let (_, range) = self.members.iter().rfind(|member| member.0 == tag)?;
        let text = &self.writer.text[range.clone()];
        if text.len() > MEMBER_BYTES_MAX {
            return None;
        }
        let mut member: Json = serde_json::from_str(text).ok()?;
        Some(member.get_mut("Value")?.get_mut(0)?.take())
    }

    /// Returns the template of an instance that is stored in the transfer syntax `syntax`. Its
    /// attributes are in tag order, and the last one is used if a tag occurs more than once. After a
    /// defect, the template has the preceding attributes and a Failure Reason.
    ///
    /// # Errors
    ///
    /// Fails if a defect precedes the UIDs that identify the instance.
    pub fn finish(mut self, syntax: &str) -> Result<String, MalformedDataSet> {
        if !self.has_ended && !self.parser.is_between_elements() {
            self.defect = Some(MalformedDataSet {
                offset: self.parser.offset(),
                reason: "unexpected end of data",
            });
        }
        if let Some(defect) = self.defect.take() {
            if self.first_value(tags::SERIES_INSTANCE_UID).is_none() {
                return Err(defect);
            }
            let reason = json!({"vr": "US", "Value": [CANNOT_UNDERSTAND]});
            self.add_member(tags::FAILURE_REASON, &reason.to_string());
        }
        let utf8 = r#"{"vr":"CS","Value":["ISO_IR 192"]}"#;
        self.add_member(tags::SPECIFIC_CHARACTER_SET, utf8);
        let (_, syntaxes) = available_transfer_syntaxes(syntax);
        self.add_member(tags::AVAILABLE_TRANSFER_SYNTAX_UID, &syntaxes.to_string());
        self.members.reverse();
        self.members.sort_by_key(|(tag, _)| *tag);
        self.members.dedup_by_key(|(tag, _)| *tag);

        let member_bytes = |(_, range): &(u32, Range<usize>)| range.len() + "{\"00080005\":".len();
        let template_bytes = self.members.iter().map(member_bytes).sum::<usize>() + 1;
        let mut template = String::with_capacity(template_bytes);
        for (tag, range) in self.members {
            template.push(if template.is_empty() { '{' } else { ',' });
            let _ = write!(template, "\"{tag:08X}\":{}", &self.writer.text[range]);
        }
        template.push('}');
        Ok(template)
    }

    fn add_member(&mut self, tag: u32, text: &str) {
        let start = self.writer.text.len();
        self.writer.text.push_str(text);
        self.members.push((tag, start..self.writer.text.len()));
    }

    fn handle(&mut self, event: &Event) {
        let text_start = self.writer.text.len();
        match event {
            _ if self.sequence.is_some() => self.continue_sequence(event),
            Event::Element(element, value) => {
                if element.tag == tags::ENCAPSULATED_DOCUMENT {
                    self.landmarks.document = Some(*element);
                }
                if element.tag == tags::EXTENDED_OFFSET_TABLE {
                    self.landmarks
                        .frame_tables_offset
                        .get_or_insert(element.header_offset);
                }
                if element.tag == tags::SPECIFIC_CHARACTER_SET {
                    self.character_set = ascii(value.as_deref().unwrap_or_default());
                }
                self.writer.write(event);
                let range = text_start..self.writer.text.len();
                if !range.is_empty() {
                    self.members.push((element.tag, range));
                }
            }
            Event::SequenceStart(element) => {
                if element.tag == tags::PER_FRAME_FUNCTIONAL_GROUPS_SEQUENCE {
                    self.landmarks.frame_tables_offset = Some(element.header_offset);
                }
                self.sequence = Some(OpenSequence {
                    element: *element,
                    text_start,
                    is_deferred: false,
                });
                self.writer.write(event);
            }
            Event::PixelData(element) => {
                let (vr, _) = resolve_vr(element);
                let vr = String::from_utf8_lossy(&vr);
                let member = format!("{{\"vr\":\"{vr}\",{BULK_DATA_PREFIX}/{PIXEL_DATA_NAME}\"}}");
                self.add_member(element.tag, &member);
                self.landmarks.pixel_data = Some(*element);
                self.has_ended = true;
            }
            Event::Padding => self.has_ended = true,
            Event::ItemStart | Event::ItemEnd | Event::SequenceEnd => {}
        }
    }

    fn continue_sequence(&mut self, event: &Event) {
        let Some(mut open) = self.sequence.take() else {
            return;
        };
        if let Event::SequenceStart(nested) = event
            && open.element.tag == tags::PER_FRAME_FUNCTIONAL_GROUPS_SEQUENCE
            && matches!(
                nested.tag,
                tags::FRAME_VOILUT_SEQUENCE | tags::PIXEL_VALUE_TRANSFORMATION_SEQUENCE
            )
        {
            self.landmarks.frame_tables_offset = None;
        }
        if !open.is_deferred {
            self.writer.write(event);
            let text_end = self.writer.text.len();
            let bytes_max = if text_end > TEMPLATE_BYTES_PREFERRED {
                SHORT_SEQUENCE_TEXT_BYTES_MAX
            } else {
                SEQUENCE_TEXT_BYTES_MAX
            };
            if text_end - open.text_start > bytes_max
                && self.deferred_count < DEFERRED_SEQUENCES_MAX
            {
                self.deferred_count += 1;
                open.is_deferred = true;
                self.writer.text.truncate(open.text_start);
                self.writer.charsets.truncate(1);
            }
        }
        if !self.parser.is_at_top_level() {
            self.sequence = Some(open);
        } else if open.is_deferred {
            let offset = open.element.header_offset;
            let length = self.parser.offset() - offset;
            let member = format!("{DEFERRED_PREFIX}{offset},{length}{DEFERRED_SUFFIX}");
            self.add_member(open.element.tag, &member);
        } else {
            let range = open.text_start..self.writer.text.len();
            self.members.push((open.element.tag, range));
        }
    }
}

impl SequenceEncoder {
    /// Creates an encoder for the sequence at `offset` in a data set.
    pub fn new(syntax: &str, character_set: &str, offset: u64) -> Self {
        Self {
            parser: EventParser::new(transfer_syntax::encoding(syntax), offset),
            writer: Writer::new(character_set),
        }
    }

    /// Returns the most memory that converting the next `input_bytes` needs.
    pub fn memory_bytes_max(&self, input_bytes: usize) -> u64 {
        (3 * TEXT_BYTES_PER_BYTE * (self.parser.buffered_bytes() + input_bytes)) as u64
    }

    /// Consumes `input`, and returns the next piece of text, for [`insert_bulk_data_url`].
    ///
    /// # Errors
    ///
    /// Fails if the sequence is malformed.
    pub fn feed(&mut self, mut input: &[u8]) -> Result<String, MalformedDataSet> {
        while let Some(event) = self.parser.next(&mut input, is_inline)? {
            self.writer.write(&event);
        }
        Ok(std::mem::take(&mut self.writer.text))
    }
}

impl Writer {
    fn new(character_set: &str) -> Self {
        Self {
            text: String::new(),
            charsets: vec![Charset::parse(character_set).0],
            has_content: false,
        }
    }

    fn charset(&self) -> Charset {
        self.charsets[self.charsets.len() - 1]
    }

    fn write(&mut self, event: &Event) {
        match event {
            // The output is UTF-8, so the character set only affects the conversion.
            Event::Element(element, value) if element.tag == tags::SPECIFIC_CHARACTER_SET => {
                let declared = ascii(value.as_deref().unwrap_or_default());
                self.charsets.pop();
                self.charsets.push(Charset::parse(&declared).0);
            }
            // Group lengths describe the binary encoding.
            Event::Element(element, _) if tags::is_group_length(element.tag) => {}
            Event::Element(element, value) => {
                self.write_key(element.tag);
                self.write_element(element, value.as_deref());
                self.has_content = true;
            }
            Event::SequenceStart(element) => {
                self.write_key(element.tag);
                self.text.push_str("{\"vr\":\"SQ\"");
                self.has_content = false;
            }
            Event::ItemStart => {
                let start = if self.has_content {
                    ",{"
                } else {
                    ",\"Value\":[{"
                };
                self.text.push_str(start);
                self.charsets.push(self.charset());
                self.has_content = false;
            }
            Event::ItemEnd => {
                self.text.push('}');
                self.charsets.pop();
                self.has_content = true;
            }
            Event::SequenceEnd => {
                self.text
                    .push_str(if self.has_content { "]}" } else { "}" });
                self.has_content = true;
            }
            Event::PixelData(_) | Event::Padding => {}
        }
    }

    fn write_key(&mut self, tag: u32) {
        if self.charsets.len() > 1 {
            let separator = if self.has_content { "," } else { "" };
            let _ = write!(self.text, "{separator}\"{tag:08X}\":");
        }
    }

    fn write_element(&mut self, element: &ElementLocation, value: Option<&[u8]>) {
        let (vr, encoding) = resolve_vr(element);
        let word_bytes = if encoding.big_endian {
            vr::word_size_bytes(vr)
        } else {
            1
        };
        let _ = write!(self.text, "{{\"vr\":\"{}\"", String::from_utf8_lossy(&vr));
        match (value, element.length) {
            (Some([]), _) | (None, None) => {}
            (None, Some(length)) => {
                let offset = element.value_offset;
                let _ = write!(self.text, ",{BULK_DATA_PREFIX}/{offset}-{length}");
                if word_bytes > 1 {
                    let _ = write!(self.text, "-{word_bytes}");
                }
                self.text.push('"');
            }
            (Some(bytes), _) if is_binary(vr) => {
                let mut bytes = bytes.to_vec();
                bytes.chunks_exact_mut(word_bytes).for_each(<[u8]>::reverse);
                self.text.push_str(",\"InlineBinary\":\"");
                STANDARD.encode_string(bytes, &mut self.text);
                self.text.push('"');
            }
            (Some(bytes), _) => {
                self.text.push_str(",\"Value\":[");
                let mut separator = "";
                decode_values(vr, bytes, encoding, self.charset(), |value| {
                    let _ = write!(self.text, "{separator}{value}");
                    separator = ",";
                });
                self.text.push(']');
            }
        }
        self.text.push('}');
    }
}

/// Returns the parts of `template`, in order.
pub fn split_template(template: &str) -> Vec<TemplatePart> {
    let mut parts = Vec::new();
    let mut text_start = 0;
    for (start, _) in template.match_indices(DEFERRED_PREFIX) {
        let parse = || {
            let rest = &template[start + DEFERRED_PREFIX.len()..];
            let (numbers, after) = rest.split_at(rest.find(|c| !matches!(c, '0'..='9' | ','))?);
            let (offset, length) = numbers.split_once(',')?;
            let sequence = TemplatePart::Sequence {
                offset: offset.parse().ok()?,
                length: length.parse().ok()?,
            };
            let end = template.len() - after.strip_prefix(DEFERRED_SUFFIX)?.len();
            Some((sequence, end))
        };
        if let Some((sequence, end)) = parse() {
            parts.push(TemplatePart::Text(text_start..start));
            parts.push(sequence);
            text_start = end;
        }
    }
    parts.push(TemplatePart::Text(text_start..template.len()));
    parts
}

/// Returns an upper bound on the length of the result of [`insert_bulk_data_url`].
pub fn length_with_bulk_data_url(text: &str, url: &str) -> usize {
    text.len() + text.matches(BULK_DATA_PREFIX).count() * url.len()
}

/// Appends `text` to `output`, with `url` as the start of each bulk data URI.
pub fn insert_bulk_data_url(text: &str, url: &str, output: &mut String) {
    for (index, part) in text.split(BULK_DATA_PREFIX).enumerate() {
        if index > 0 {
            output.push_str(BULK_DATA_KEY);
            output.push_str(url);
        }
        output.push_str(part);
    }
}

fn ascii(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    text.trim_matches(['\0', ' ']).to_owned()
}

fn is_binary(vr: VrCode) -> bool {
    matches!(&vr, b"OB" | b"OD" | b"OF" | b"OL" | b"OV" | b"OW" | b"UN")
}

/// Returns the VR and the encoding of a value. A writer that does not know an attribute gives it
/// the VR `UN`, and encodes its value in Implicit VR Little Endian (`SPEC: PS3.5 §6.2.2`).
fn resolve_vr(element: &ElementLocation) -> (VrCode, Encoding) {
    if &element.vr != b"UN" {
        return (element.vr, element.encoding);
    }
    match tags::vr_of(element.tag) {
        [b'S', b'Q'] => (element.vr, Encoding::IMPLICIT_LITTLE),
        vr => (vr, Encoding::IMPLICIT_LITTLE),
    }
}

/// Returns whether DICOM JSON includes the value of `element`, instead of a bulk data URI.
pub(crate) fn is_inline(element: &ElementLocation) -> bool {
    let bytes_max = match resolve_vr(element).0 {
        vr if is_binary(vr) => INLINE_BINARY_BYTES_MAX,
        [b'U', b'T'] => INLINE_TEXT_BYTES_MAX,
        _ => INLINE_BYTES_MAX,
    };
    element.length.is_some_and(|length| length <= bytes_max)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        dataset::DataSet,
        transfer_syntax::{EXPLICIT_BIG, EXPLICIT_LITTLE, IMPLICIT_LITTLE},
    };

    const CONTOUR_DATA: u32 = 0x3006_0050;
    const CONTOUR_SEQUENCE: u32 = 0x3006_0040;

    /// Converts `bytes` in chunks of `chunk_bytes`, and resolves all references. Also returns the
    /// length of the template.
    fn convert(bytes: &[u8], syntax: &str, chunk_bytes: usize) -> (Json, usize) {
        let mut encoder = HeaderEncoder::new(transfer_syntax::encoding(syntax));
        for mut chunk in bytes.chunks(chunk_bytes) {
            encoder.feed(&mut chunk).expect("the template is short");
        }
        let character_set = encoder.character_set().to_owned();
        let template = encoder.finish(syntax).expect("the UIDs are readable");
        let mut text = String::new();
        for part in split_template(&template) {
            match part {
                TemplatePart::Text(range) => insert_bulk_data_url(&template[range], "", &mut text),
                TemplatePart::Sequence { offset, length } => {
                    let mut encoder = SequenceEncoder::new(syntax, &character_set, offset);
                    for chunk in slice(bytes, offset, length).chunks(chunk_bytes) {
                        let piece = encoder.feed(chunk).expect("the sequence is valid");
                        insert_bulk_data_url(&piece, "", &mut text);
                    }
                }
            }
        }
        let json = serde_json::from_str(&text).expect("the text is JSON");
        (json, template.len())
    }

    fn slice(bytes: &[u8], offset: u64, length: u64) -> &[u8] {
        let index = |number| usize::try_from(number).expect("a small number");
        &bytes[index(offset)..index(offset + length)]
    }

    #[test]
    fn result_does_not_depend_on_encoding_or_chunk_size() {
        let mut item = DataSet::default();
        item.push_items(tags::CONCEPT_CODE_SEQUENCE, Vec::new());
        item.push_u16(tags::ROWS, 512);
        item.push_bytes(0x0028_1201, [1, 2]);
        let mut source = DataSet::default();
        source.push_items(tags::CONTENT_SEQUENCE, vec![item, DataSet::default()]);
        let expected = json!({"vr": "SQ", "Value": [{
            "00280010": {"vr": "US", "Value": [512]},
            "00281201": {"vr": "OW", "InlineBinary": "AQI="},
            "0040A168": {"vr": "SQ"},
        }, {}]});
        for syntax in [IMPLICIT_LITTLE, EXPLICIT_LITTLE, EXPLICIT_BIG] {
            let bytes = source.write(transfer_syntax::encoding(syntax));
            for chunk_bytes in 1..=bytes.len() {
                assert_eq!(convert(&bytes, syntax, chunk_bytes).0["0040A730"], expected);
            }
        }
    }

    #[test]
    fn long_sequence_is_converted_outside_the_template() {
        let long_value = "1.5\\".repeat(20_000);
        let mut item = DataSet::default();
        item.push_text(tags::CODE_MEANING, &"ö".repeat(60), "ISO_IR 100");
        let mut items = vec![item; 20_000];
        items[19_999].push_text(CONTOUR_DATA, &long_value, "");
        let mut source = DataSet::default();
        source.push_text(tags::SPECIFIC_CHARACTER_SET, "ISO_IR 100", "");
        source.push_items(CONTOUR_SEQUENCE, items);
        source.push_text(tags::RT_PLAN_LABEL, "after", "");
        let bytes = source.write(Encoding::IMPLICIT_LITTLE);

        let (json, template_bytes) = convert(&bytes, IMPLICIT_LITTLE, 1_000);
        assert!(template_bytes < 1_000);
        assert_eq!(json["300A0002"]["Value"][0], "after");
        let last = &json["30060040"]["Value"][19_999];
        assert_eq!(last["00080104"]["Value"][0], "ö".repeat(60));
        let uri = last["30060050"]["BulkDataURI"].as_str().expect("a URI");
        let value: BulkValue = uri[1..].parse().expect("a bulk data name");
        assert_eq!(
            slice(&bytes, value.offset, value.length),
            long_value.as_bytes()
        );
    }

    #[test]
    fn value_cannot_imitate_a_reference() {
        let text = format!("{BULK_DATA_PREFIX} {DEFERRED_PREFIX}0,8{DEFERRED_SUFFIX}");
        let mut source = DataSet::default();
        source.push_text(tags::TEXT_VALUE, &text, "");
        let (json, _) = convert(
            &source.write(Encoding::EXPLICIT_LITTLE),
            EXPLICIT_LITTLE,
            64,
        );
        assert_eq!(json["0040A160"]["Value"][0], text);
    }

    #[test]
    fn truncated_data_set_has_a_failure_reason() {
        let mut source = DataSet::default();
        source.push_text(tags::SERIES_INSTANCE_UID, "1.2", "");
        source.push_text(tags::TEXT_VALUE, "finding", "");
        let bytes = source.write(Encoding::EXPLICIT_LITTLE);
        assert!(convert(&bytes, EXPLICIT_LITTLE, 64).0["00081197"].is_null());
        let (json, _) = convert(&bytes[..bytes.len() - 1], EXPLICIT_LITTLE, 64);
        assert_eq!(json["00081197"]["Value"][0], CANNOT_UNDERSTAND);
        assert!(json["0040A160"].is_null());
    }
}
