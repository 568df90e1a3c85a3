//! Parses bytes in memory into a [`DataSet`], and stops at the first malformed element.
//!
//! # Invariants
//!
//! - A length is accepted only if the input contains that many bytes.
//! - Sequences are nested at most [`DEPTH_MAX`] deep.
//! - A data set has at most [`ELEMENTS_MAX`] elements and items. [`measure`] determines their
//!   number without allocating memory, so that a server can reserve the memory first.
//! - Values are slices of the input and are not copied.
//! - If parsing fails, the result contains the elements before the failure and the offset of the
//!   failure.

use bytes::Bytes;

use super::element::{ElementHeader, Strictness};
use crate::{
    dataset::{DataSet, Element, Value},
    encoding::{Encoding, UNDEFINED_LENGTH},
    tags,
    vr::VrCode,
};

/// The deepest accepted nesting of sequences. Structured reports have about ten levels.
pub const DEPTH_MAX: usize = 64;
/// The maximum number of elements and items in a parsed data set, at all levels together. An
/// enhanced multi-frame instance has about 60 for each frame.
pub const ELEMENTS_MAX: u64 = 1 << 21;
/// The most memory that parsing uses for one element or item. While a list grows, its old and its
/// doubled allocation both exist.
const ELEMENT_MEMORY_BYTES: u64 = 3 * size_of::<Element>() as u64;

/// The reason why a data set could not be parsed to its end.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("malformed data set at offset {offset}: {reason}")]
pub struct MalformedDataSet {
    /// The number of bytes that were consumed.
    pub offset: u64,
    /// A description of the defect.
    pub reason: &'static str,
}

/// The header of the top-level pixel data element.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PixelDataHeader {
    /// The tag, which distinguishes integer from floating-point pixel data.
    pub tag: u32,
    /// The VR from the header, or from the dictionary if the encoding is implicit.
    pub vr: VrCode,
    /// The length of the value, or `None` if the pixel data is encapsulated.
    pub length: Option<u32>,
    /// The offset of the value from the start of the input.
    pub value_offset: u64,
}

/// The result of [`parse_until_pixel_data`].
#[derive(Debug)]
pub struct PartialDataSet {
    /// The elements that were parsed.
    pub data_set: DataSet,
    /// The header of the pixel data, if parsing reached it.
    pub pixels: Option<PixelDataHeader>,
    /// The defect that stopped parsing, if any.
    pub error: Option<MalformedDataSet>,
}

/// Parses up to the pixel data, the end of the input or the first malformed element, whichever
/// comes first.
pub fn parse_until_pixel_data(bytes: &Bytes, encoding: Encoding) -> PartialDataSet {
    let mut reader = StrictReader::new(bytes, encoding, Mode::Build);
    let mut data_set = DataSet::default();
    let result = reader.read_elements(&mut data_set, Some(bytes.len()), 0);
    let header = (result.is_ok() && reader.offset < bytes.len())
        .then(|| reader.read_header().ok())
        .flatten();
    let pixels = header.map(|header| PixelDataHeader {
        tag: header.tag,
        vr: effective_vr(header),
        length: (!header.has_undefined_length()).then_some(header.length),
        value_offset: reader.offset as u64,
    });
    PartialDataSet {
        data_set,
        pixels,
        error: result.err(),
    }
}

/// The size of the part of a data set that precedes its pixel data or its first defect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DataSetSize {
    /// The number of elements and items, at all levels together.
    pub element_count: u64,
    /// The encoded size.
    pub bytes: u64,
    /// Whether the pixel data follows.
    pub has_pixel_data: bool,
}

impl DataSetSize {
    /// Returns the most memory that parsing this part allocates.
    pub fn memory_bytes(&self) -> u64 {
        self.element_count * ELEMENT_MEMORY_BYTES
    }
}

/// Measures the part that [`parse_until_pixel_data`] would read if it had no limit on the number of
/// elements.
pub fn measure(bytes: &Bytes, encoding: Encoding) -> DataSetSize {
    let mut reader = StrictReader::new(bytes, encoding, Mode::Traverse);
    // The elements before a defect are parsed too, so they count.
    let result = reader.read_elements(&mut DataSet::default(), Some(bytes.len()), 0);
    DataSetSize {
        has_pixel_data: result.is_ok() && reader.offset < bytes.len(),
        element_count: reader.element_count,
        bytes: reader.offset as u64,
    }
}

/// Parses a complete data set without pixel data, such as a command set or the identifier of a
/// query.
///
/// # Errors
/// Returns an error if the data set is malformed or contains top-level pixel data.
pub fn parse(bytes: &Bytes, encoding: Encoding) -> Result<DataSet, MalformedDataSet> {
    let parsed = parse_until_pixel_data(bytes, encoding);
    match (parsed.error, parsed.pixels) {
        (Some(error), _) => Err(error),
        (None, Some(pixels)) => Err(MalformedDataSet {
            offset: pixels.value_offset,
            reason: "unexpected pixel data",
        }),
        (None, None) => Ok(parsed.data_set),
    }
}

/// Checks the lengths and the nesting of a whole data set, including its pixel data and the
/// elements after it.
///
/// # Errors
/// Returns an error if the data set is malformed.
pub fn validate(bytes: &Bytes, encoding: Encoding) -> Result<(), MalformedDataSet> {
    // At depth 1 the data set is read like an item, so the reader does not stop at the pixel data.
    let mut reader = StrictReader::new(bytes, encoding, Mode::Traverse);
    reader.read_elements(&mut DataSet::default(), Some(bytes.len()), 1)
}

/// Returns the VR from the header, or from the dictionary if the header has none.
fn effective_vr(header: ElementHeader) -> VrCode {
    header.vr.unwrap_or_else(|| {
        if tags::is_delimiter(header.tag) {
            *b"UN"
        } else {
            tags::vr_of(header.tag)
        }
    })
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// The elements are added to the data set.
    Build,
    /// The elements are discarded, so memory use is constant.
    Traverse,
}

struct StrictReader<'a> {
    bytes: &'a Bytes,
    offset: usize,
    encoding: Encoding,
    mode: Mode,
    /// The number of elements and items that have been read.
    element_count: u64,
}

impl<'a> StrictReader<'a> {
    fn new(bytes: &'a Bytes, encoding: Encoding, mode: Mode) -> Self {
        Self {
            bytes,
            offset: 0,
            encoding,
            mode,
            element_count: 0,
        }
    }

    /// Counts `value`, which is an element or an item, and adds it to `list` if the mode requires.
    fn add<T>(&mut self, list: &mut Vec<T>, value: T) -> Result<(), MalformedDataSet> {
        self.element_count += 1;
        if self.mode == Mode::Traverse {
            return Ok(());
        }
        if self.element_count > ELEMENTS_MAX {
            return Err(self.error("too many elements"));
        }
        // The first allocation would otherwise have room for four values.
        if list.is_empty() {
            list.reserve_exact(2);
        }
        list.push(value);
        Ok(())
    }

    fn error(&self, reason: &'static str) -> MalformedDataSet {
        MalformedDataSet {
            offset: self.offset as u64,
            reason,
        }
    }

    fn read_header(&mut self) -> Result<ElementHeader, MalformedDataSet> {
        let rest = self.bytes.get(self.offset..).unwrap_or_default();
        let header =
            ElementHeader::parse(rest, self.encoding, Strictness::Strict).map_err(|error| {
                MalformedDataSet {
                    offset: (self.offset + error.offset) as u64,
                    reason: error.reason,
                }
            })?;
        self.offset += header.header_bytes;
        Ok(header)
    }

    /// Reads elements up to `end`, or up to an item delimiter if there is no `end`. At depth 0, it
    /// stops before the pixel data.
    fn read_elements(
        &mut self,
        data_set: &mut DataSet,
        end: Option<usize>,
        depth: usize,
    ) -> Result<(), MalformedDataSet> {
        while end.is_none_or(|end| self.offset < end) {
            let header_offset = self.offset;
            let header = self.read_header()?;
            let tag = header.tag;
            if tag == tags::ITEM_DELIMITER && end.is_none() {
                return Ok(());
            }
            if depth == 0 && tags::is_pixel_data(tag) {
                self.offset = header_offset;
                return Ok(());
            }
            let vr = effective_vr(header);
            let value_offset = self.offset as u64;
            let is_encapsulated =
                tags::is_pixel_data(tag) && header.has_undefined_length() && &vr != b"SQ";
            let value = if is_encapsulated {
                self.read_fragments()?
            } else {
                self.read_value(vr, header.length, depth)?
            };
            let vr = if matches!(value, Value::Items(_)) {
                *b"SQ"
            } else {
                vr
            };
            let element = Element {
                tag,
                vr,
                value,
                value_offset,
            };
            self.add(&mut data_set.elements, element)?;
        }
        Ok(())
    }

    fn read_value(
        &mut self,
        vr: VrCode,
        length: u32,
        depth: usize,
    ) -> Result<Value, MalformedDataSet> {
        if length == UNDEFINED_LENGTH || &vr == b"SQ" {
            let end = if length == UNDEFINED_LENGTH {
                None
            } else {
                Some(self.end_of(length)?)
            };
            let outer_encoding = self.encoding;
            // A value with the VR `UN` is encoded in Implicit VR Little Endian (`SPEC: PS3.5
            // §6.2.2`).
            if &vr == b"UN" && length == UNDEFINED_LENGTH {
                self.encoding = Encoding::IMPLICIT_LITTLE;
            }
            let items = self.read_items(end, depth + 1);
            self.encoding = outer_encoding;
            return items.map(Value::Items);
        }
        let end = self.end_of(length)?;
        let value = self.bytes.slice(self.offset..end);
        self.offset = end;
        Ok(Value::Bytes(value))
    }

    fn read_fragments(&mut self) -> Result<Value, MalformedDataSet> {
        let start = self.offset;
        loop {
            let header = self.read_header()?;
            match header.tag {
                tags::ITEM => self.offset = self.end_of(header.length)?,
                tags::SEQUENCE_DELIMITER => {
                    return Ok(Value::Fragments(self.bytes.slice(start..self.offset)));
                }
                _ => return Err(self.error("expected a fragment item")),
            }
        }
    }

    fn read_items(
        &mut self,
        end: Option<usize>,
        depth: usize,
    ) -> Result<Vec<DataSet>, MalformedDataSet> {
        if depth > DEPTH_MAX {
            return Err(self.error("sequence nesting too deep"));
        }
        let mut items = Vec::new();
        while end.is_none_or(|end| self.offset < end) {
            let header = self.read_header()?;
            match header.tag {
                tags::SEQUENCE_DELIMITER if end.is_none() => break,
                tags::ITEM => {
                    let mut item = DataSet::default();
                    let end = if header.has_undefined_length() {
                        None
                    } else {
                        Some(self.end_of(header.length)?)
                    };
                    self.read_elements(&mut item, end, depth)?;
                    self.add(&mut items, item)?;
                }
                _ => return Err(self.error("expected a sequence item")),
            }
        }
        Ok(items)
    }

    /// Returns the offset at which a value of `length` bytes ends, if the input contains all of it.
    fn end_of(&self, length: u32) -> Result<usize, MalformedDataSet> {
        let end = usize::try_from(length)
            .ok()
            .and_then(|length| self.offset.checked_add(length));
        end.filter(|end| *end <= self.bytes.len())
            .ok_or_else(|| self.error("value length exceeds data"))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sample() -> DataSet {
        let mut item = DataSet::default();
        item.push_text(0x0008_1150, "1.2.840.10008.5.1.4.1.1.2", "");
        item.push_text(0x0008_1155, "1.2.3", "");
        let mut data_set = DataSet::default();
        data_set.push_text(0x0010_0010, "Müller^Jörg", "ISO_IR 100");
        data_set.push_text(0x0008_0005, "ISO_IR 100", "");
        data_set.push_u16(0x0028_0010, 512);
        data_set.push_items(0x0008_1199, vec![item.clone(), item]);
        data_set
    }

    #[test]
    fn data_set_round_trips_in_every_encoding() {
        for (explicit, big_endian) in [(false, false), (true, false), (true, true)] {
            let encoding = Encoding {
                explicit,
                big_endian,
            };
            let parsed = parse(&sample().write(encoding).into(), encoding)
                .expect("the encoded data set parses");
            assert_eq!(
                parsed
                    .charset()
                    .decode(parsed.bytes(0x0010_0010), true)
                    .0
                    .trim_end(),
                "Müller^Jörg"
            );
            assert_eq!(parsed.u16(0x0028_0010, encoding), Some(512));
            assert_eq!(parsed.items(0x0008_1199).len(), 2);
            assert_eq!(parsed.items(0x0008_1199)[1].ascii(0x0008_1155), "1.2.3");
        }
    }

    #[test]
    fn excessive_nesting_is_rejected() {
        let deep = [
            0x08, 0, 0x99, 0x11, 0xff, 0xff, 0xff, 0xff, 0xfe, 0xff, 0, 0xe0, 0xff, 0xff, 0xff,
            0xff,
        ]
        .repeat(100_000);
        let after_pixels = [&[0xe0, 0x7f, 0x10, 0, 2, 0, 0, 0, 7, 7], &deep[..]].concat();
        assert!(
            validate(&after_pixels.into(), Encoding::IMPLICIT_LITTLE)
                .expect_err("too deep")
                .reason
                .contains("deep")
        );
        assert!(
            parse(&deep.into(), Encoding::IMPLICIT_LITTLE)
                .expect_err("too deep")
                .reason
                .contains("deep")
        );
    }

    /// Eight bytes of input encode an empty item, so a small deflated input has millions of them.
    #[test]
    fn excessive_item_count_is_rejected() {
        let item_count = usize::try_from(ELEMENTS_MAX).expect("the limit is small") + 1;
        let sequence = b"\x08\0\x99\x11\xff\xff\xff\xff";
        let items = b"\xfe\xff\0\xe0\0\0\0\0".repeat(item_count);
        let bytes = Bytes::from([&sequence[..], &items].concat());
        let encoding = Encoding::IMPLICIT_LITTLE;
        assert_eq!(measure(&bytes, encoding).element_count, ELEMENTS_MAX + 1);
        let error = parse(&bytes, encoding).expect_err("too many items");
        assert_eq!(error.reason, "too many elements");
    }

    #[test]
    fn encapsulated_icon_round_trips_unchanged() {
        let icon = b"\xe0\x7f\x10\0OB\0\0\xff\xff\xff\xff\xfe\xff\0\xe0\x02\0\0\0\xff\xd8\xfe\xff\xdd\xe0\0\0\0\0";
        let header = [
            &b"\x88\0\0\x02SQ\0\0\x26\0\0\0\xfe\xff\0\xe0\x1e\0\0\0"[..],
            icon,
        ]
        .concat();
        let parsed = parse_until_pixel_data(
            &[&header[..], icon].concat().into(),
            Encoding::EXPLICIT_LITTLE,
        );
        assert_eq!(
            parsed.pixels.map(|pixels| pixels.value_offset),
            Some(header.len() as u64 + 12)
        );
        assert_eq!(
            parsed.data_set.write_as_read(Encoding::EXPLICIT_LITTLE),
            header
        );
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(mut bytes in proptest::collection::vec(any::<u8>(), 0..300), explicit: bool, cut in 0..200_usize) {
            let encoding = Encoding { explicit, big_endian: false };
            let _ = parse_until_pixel_data(&bytes.clone().into(), encoding);
            let mut corrupted = sample().write(encoding);
            corrupted.truncate(cut);
            corrupted.append(&mut bytes);
            let _ = parse_until_pixel_data(&corrupted.into(), encoding);
        }
    }
}
