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

pub use super::walker::{DEPTH_MAX, MalformedDataSet};
use super::walker::{ElementLocation, Token, Walker};
use crate::{
    dataset::{DataSet, Element, Value},
    encoding::Encoding,
    tags,
};

/// The maximum number of elements and items in a parsed data set, at all levels together. An
/// enhanced multi-frame instance has about 60 for each frame.
pub const ELEMENTS_MAX: u64 = 1 << 21;
/// The most memory that parsing uses for one element or item. While a list grows, its old and its
/// doubled allocation both exist.
const ELEMENT_MEMORY_BYTES: u64 = 3 * size_of::<Element>() as u64;

/// The result of [`parse_until_pixel_data`].
#[derive(Debug)]
pub struct PartialDataSet {
    /// The elements that were parsed.
    pub data_set: DataSet,
    /// The header of the pixel data, if parsing reached it.
    pub pixels: Option<ElementLocation>,
    /// The defect that stopped parsing, if any.
    pub error: Option<MalformedDataSet>,
}

/// Parses up to the pixel data, the end of the input or the first malformed element, whichever
/// comes first.
pub fn parse_until_pixel_data(bytes: &Bytes, encoding: Encoding) -> PartialDataSet {
    let mut reader = StrictReader::new(bytes, encoding, Mode::Build);
    let mut data_set = DataSet::default();
    let result = reader.read_elements(&mut data_set, true);
    PartialDataSet {
        data_set,
        pixels: result.clone().unwrap_or_default(),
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
    let result = reader.read_elements(&mut DataSet::default(), true);
    DataSetSize {
        has_pixel_data: matches!(result, Ok(Some(_))),
        element_count: reader.element_count,
        bytes: match result {
            Ok(Some(pixels)) => pixels.header_offset,
            Ok(None) => bytes.len() as u64,
            Err(error) => error.offset,
        },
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
    let mut reader = StrictReader::new(bytes, encoding, Mode::Traverse);
    reader
        .read_elements(&mut DataSet::default(), false)
        .map(drop)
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
    walker: Walker,
    mode: Mode,
    /// The number of elements and items that have been read.
    element_count: u64,
}

impl<'a> StrictReader<'a> {
    fn new(bytes: &'a Bytes, encoding: Encoding, mode: Mode) -> Self {
        Self {
            bytes,
            walker: Walker::new(encoding, 0),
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
            offset: self.walker.offset(),
            reason,
        }
    }

    /// Returns the next token, or `None` at the end of the data set.
    fn next(&mut self) -> Result<Option<Token>, MalformedDataSet> {
        let rest = self.slice(self.walker.offset(), self.bytes.len() as u64)?;
        match self.walker.next(&rest)? {
            Some((token, _)) => Ok(Some(token)),
            None if self.walker.can_end_with(&rest) => Ok(None),
            None => Err(self.error("unexpected end of data")),
        }
    }

    /// Reads the rest of the data set or of the current item. Returns the header of the pixel data if
    /// it stops there.
    fn read_elements(
        &mut self,
        data_set: &mut DataSet,
        stops_at_pixel_data: bool,
    ) -> Result<Option<ElementLocation>, MalformedDataSet> {
        while let Some(token) = self.next()? {
            let header = match token {
                Token::Element(header)
                    if stops_at_pixel_data && tags::is_pixel_data(header.tag) =>
                {
                    return Ok(Some(header));
                }
                Token::Element(header) => header,
                Token::End(_) | Token::Trailer => break,
                Token::Item(_)
                | Token::Fragment(_)
                | Token::RedundantDelimiter
                | Token::Padding => continue,
            };
            let value = self.read_value(header)?;
            let element = Element {
                tag: header.tag,
                vr: if matches!(value, Value::Items(_)) {
                    *b"SQ"
                } else {
                    header.vr
                },
                value,
                value_offset: header.value_offset,
            };
            self.add(&mut data_set.elements, element)?;
        }
        Ok(None)
    }

    fn read_value(&mut self, header: ElementLocation) -> Result<Value, MalformedDataSet> {
        let bytes = self.slice(header.value_offset, self.walker.offset())?;
        if header.length.is_some() && &header.vr != b"SQ" {
            return Ok(Value::Bytes(bytes));
        }
        self.walker.enter(header)?;
        let mut items = Vec::new();
        while let Some(token) = self.next()?.filter(|token| !matches!(token, Token::End(_))) {
            if let Token::Item(start) = token {
                let mut item = DataSet::default();
                self.walker.enter(start)?;
                self.read_elements(&mut item, false)?;
                self.add(&mut items, item)?;
            }
        }
        if header.is_encapsulated() {
            return self
                .slice(header.value_offset, self.walker.offset())
                .map(Value::Fragments);
        }
        Ok(Value::Items(items))
    }

    fn slice(&self, start: u64, end: u64) -> Result<Bytes, MalformedDataSet> {
        match (usize::try_from(start), usize::try_from(end)) {
            (Ok(start), Ok(end)) if start <= end && end <= self.bytes.len() => {
                Ok(self.bytes.slice(start..end))
            }
            _ => Err(MalformedDataSet {
                offset: start.min(end),
                reason: "value length exceeds data",
            }),
        }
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
            0xfa, 0xff, 0xfa, 0xff, 0xff, 0xff, 0xff, 0xff, 0xfe, 0xff, 0, 0xe0, 0xff, 0xff, 0xff,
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
