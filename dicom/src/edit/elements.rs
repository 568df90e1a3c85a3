//! Applies an [`Edit`] to a data set that arrives in pieces.
//!
//! A top-level element that the edit concerns is *captured*: it is buffered, parsed and written
//! again. All other elements are passed through, so their size does not matter.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};

use super::{Edit, EditError};
use crate::{
    charset::{Charset, encode},
    dataset::{DataSet, Element, UTF8, Value},
    encoding::Encoding,
    parser::{
        strict,
        walker::{ChunkWalker, ElementLocation, Piece, Token},
    },
    tags, vr,
};

/// The most bytes of captured elements that are in memory at the same time.
const CAPTURED_BYTES_MAX: usize = 16 << 20;

/// The character sets of the edited data set.
struct TextEncoding {
    /// The value of Specific Character Set.
    declared: String,
    /// If the existing text is converted to UTF-8, its character sets.
    converted_from: Option<Charset>,
}

/// Edits the elements of one data set.
pub(super) struct ElementEditor {
    edit: Edit,
    encoding: Encoding,
    chunks: ChunkWalker,
    /// The bytes of the current top-level element, if it is being captured.
    captured: Option<BytesMut>,
    stored_charset: String,
    /// Known once the position of Specific Character Set has been passed.
    text: Option<TextEncoding>,
    /// The new elements that have not been written yet, in tag order.
    additions: VecDeque<Element>,
    /// The elements that have been removed, and their size.
    removed: Vec<Element>,
    removed_bytes: usize,
    /// The existing items of the Original Attributes Sequence, or `None` once it has been written.
    earlier_items: Option<Vec<DataSet>>,
    /// Whether the pixel data has been reached. Nothing after that point is changed.
    is_done: bool,
}

impl ElementEditor {
    pub fn new(edit: Edit, encoding: Encoding) -> Self {
        Self {
            edit,
            encoding,
            chunks: ChunkWalker::new(encoding, 0),
            captured: None,
            stored_charset: String::new(),
            text: None,
            additions: VecDeque::new(),
            removed: Vec::new(),
            removed_bytes: 0,
            earlier_items: Some(Vec::new()),
            is_done: false,
        }
    }

    /// Returns whether all further input is passed through unchanged.
    pub fn is_done(&self) -> bool {
        self.is_done
    }

    /// Returns the number of input bytes that are held in memory.
    pub fn buffered_bytes(&self) -> usize {
        self.removed_bytes + self.captured.as_ref().map_or(0, BytesMut::len)
    }

    /// Consumes `input`, and appends the result to `output`.
    pub fn push(&mut self, mut input: &[u8], output: &mut Vec<u8>) -> Result<(), EditError> {
        while !self.is_done {
            let is_top_level = self.chunks.walker.is_at_top_level();
            let bytes = match self
                .chunks
                .next(&mut input)
                .map_err(|_| EditError::Malformed)?
            {
                None => break,
                Some(Piece::Data(data)) => data,
                Some(Piece::Token(Token::Element(element))) if is_top_level => {
                    self.write_additions_before(element.tag, output);
                    self.is_done = element.tag >= tags::PIXEL_GROUP;
                    self.captured =
                        (!self.is_done && self.must_capture(element)).then(BytesMut::new);
                    self.chunks.header()
                }
                // Some receivers would stop at padding or a delimiter, and miss the additions.
                Some(Piece::Token(_)) if is_top_level => continue,
                Some(Piece::Token(_)) => self.chunks.header(),
            };
            match &mut self.captured {
                Some(captured) => captured.extend_from_slice(bytes),
                None => output.extend_from_slice(bytes),
            }
            if self.buffered_bytes() > CAPTURED_BYTES_MAX {
                return Err(EditError::TooLarge);
            }
            if self.chunks.can_end() {
                self.end_capture(output);
            }
        }
        output.extend_from_slice(input);
        Ok(())
    }

    /// Writes the elements that follow the last element of the input.
    pub fn finish(&mut self, output: &mut Vec<u8>) -> Result<(), EditError> {
        if !self.is_done && !self.chunks.can_end() {
            return Err(EditError::Malformed);
        }
        self.write_additions_before(u32::MAX, output);
        Ok(())
    }

    fn must_capture(&self, element: ElementLocation) -> bool {
        let ElementLocation { tag, vr, .. } = element;
        let is_sequence = vr == *b"SQ" || element.length.is_none();
        let converts_text = self
            .text
            .as_ref()
            .is_some_and(|text| text.converted_from.is_some());
        let maps_uids = !self.edit.new_uids.is_empty();
        self.edit.affects(tag)
            || tags::is_group_length(tag)
            || [
                tags::SPECIFIC_CHARACTER_SET,
                tags::ORIGINAL_ATTRIBUTES_SEQUENCE,
            ]
            .contains(&tag)
            || (converts_text && (is_sequence || vr::is_affected_by_charset(vr)))
            || (maps_uids && (is_sequence || vr == *b"UI"))
    }

    /// Processes the captured element, if there is one. A malformed sequence is copied, unless it must
    /// be removed.
    fn end_capture(&mut self, output: &mut Vec<u8>) {
        let Some(bytes) = self.captured.take().map(BytesMut::freeze) else {
            return;
        };
        let tag = self.chunks.walker.top_level_tag();
        let Ok(mut parsed) = strict::parse(&bytes, self.encoding) else {
            if !self.edit.affects(tag) && tag != tags::ORIGINAL_ATTRIBUTES_SEQUENCE {
                output.extend_from_slice(&bytes);
            }
            return;
        };
        if let Some(charset) = self.text.as_ref().and_then(|text| text.converted_from) {
            parsed.convert_to_utf8(charset);
        }
        if tag == tags::SPECIFIC_CHARACTER_SET {
            self.stored_charset = parsed.ascii(tag);
        } else if self.edit.affects(tag) {
            self.removed_bytes += bytes.len();
            self.removed.append(&mut parsed.elements);
        } else if tag == tags::ORIGINAL_ATTRIBUTES_SEQUENCE {
            self.removed_bytes += bytes.len();
            // Earlier modifications can name another patient too.
            if let Some(items) = &mut self.earlier_items
                && !self.edit.withholds_original_values
            {
                items.extend_from_slice(parsed.items(tag));
            }
        } else if !tags::is_group_length(tag) {
            // The group lengths would be wrong. They are optional, so they are omitted.
            self.replace_uids(&mut parsed);
            output.extend(parsed.write_as_read(self.encoding));
        }
    }

    fn replace_uids(&self, data_set: &mut DataSet) {
        for element in &mut data_set.elements {
            match &mut element.value {
                Value::Items(items) => items.iter_mut().for_each(|item| self.replace_uids(item)),
                Value::Bytes(bytes) if element.vr == *b"UI" => {
                    let text = String::from_utf8_lossy(bytes);
                    if let Some(uid) = self.edit.new_uids.get(text.trim_end_matches(['\0', ' '])) {
                        let mut value = uid.clone().into_bytes();
                        vr::pad(element.vr, &mut value);
                        *bytes = Bytes::from(value);
                    }
                }
                Value::Bytes(_) | Value::Fragments(_) => {}
            }
        }
    }

    /// Writes the new elements that precede `tag`.
    fn write_additions_before(&mut self, tag: u32, output: &mut Vec<u8>) {
        if self.text.is_none() && tag > tags::SPECIFIC_CHARACTER_SET {
            let text = self.choose_text_encoding();
            let mut additions = DataSet::default();
            if !text.declared.is_empty() {
                additions.push_text(tags::SPECIFIC_CHARACTER_SET, &text.declared, "");
            }
            for attribute in self.edit.added_values() {
                additions.push_text(attribute.tag, &attribute.value, &text.declared);
            }
            additions.elements.sort_by_key(|element| element.tag);
            self.additions = additions.elements.into();
            self.text = Some(text);
        }
        let count = self.additions.partition_point(|element| element.tag < tag);
        let mut due = DataSet {
            elements: self.additions.drain(..count).collect(),
        };
        let is_sequence_due = tag > tags::ORIGINAL_ATTRIBUTES_SEQUENCE;
        if let Some(mut items) = self.earlier_items.take_if(|_| is_sequence_due) {
            items.push(
                self.edit
                    .original_attributes(std::mem::take(&mut self.removed)),
            );
            due.push_items(tags::ORIGINAL_ATTRIBUTES_SEQUENCE, items);
            self.removed_bytes = 0;
        }
        if !due.elements.is_empty() {
            output.extend(due.write_as_read(self.encoding));
        }
    }

    /// Keeps the character sets of the data set if they can represent all new values, and otherwise
    /// selects UTF-8.
    fn choose_text_encoding(&self) -> TextEncoding {
        let stored = self.stored_charset.as_str();
        let values = self.edit.added_values();
        if values
            .iter()
            .all(|attribute| encode(stored, &attribute.value).is_some())
        {
            return TextEncoding {
                declared: stored.to_owned(),
                converted_from: None,
            };
        }
        TextEncoding {
            declared: UTF8.to_owned(),
            converted_from: Some(Charset::parse(stored).0),
        }
    }
}
