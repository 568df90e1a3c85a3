//! Reads a data set as a stream, and copies its elements into another encoding (`SPEC: PS3.5 §7`).
//!
//! The length of a sequence or an item changes with the encoding, and is unknown until its content
//! has been written. Copies therefore have undefined lengths, and omit the group lengths.

use std::io::{self, BufReader, Cursor, Read, Write};

use anyhow::{Context, anyhow, bail, ensure};
use flate2::read::DeflateDecoder;
use pacsvault_dicom::{
    Encoding, UNDEFINED_LENGTH,
    dataset::DataSet,
    parser::{
        element::{ElementHeader, HEADER_BYTES_MAX, HEADER_BYTES_MIN, Strictness},
        strict::{self, DEPTH_MAX},
    },
    part10::locate_data_set,
    tags, transfer_syntax,
    vr::{self, VrCode},
    writer::ElementWriter,
};

/// The File Meta Information must end within this many bytes. It usually has a few hundred.
const FILE_META_BYTES_MAX: u64 = 256 << 10;
/// The size of the pieces in which a value is copied. It is a multiple of every word size.
const PIECE_BYTES: usize = 64 << 10;

/// The header of an element or an item.
#[derive(Debug, Clone, Copy)]
pub struct Header {
    pub tag: u32,
    /// The VR from the header, or from the dictionary if the encoding is implicit.
    pub vr: VrCode,
    /// `None` if the value ends with a delimiter.
    pub length: Option<u32>,
}

/// A data set, an item or a sequence that is being read.
#[derive(Debug, Clone, Copy)]
pub struct Scope {
    pub encoding: Encoding,
    end: End,
    /// The number of enclosing sequences.
    depth: usize,
}

#[derive(Debug, Clone, Copy)]
enum End {
    Input,
    Offset(u64),
    Delimiter(u32),
}

/// Reads the data set of a DICOM file once, from its start to its end.
pub struct ElementReader<'a> {
    input: Box<dyn Read + 'a>,
    syntax: String,
    /// The number of bytes of the data set that have been read.
    offset: u64,
    /// The Pixel Representation of the current item, or else of the nearest enclosing one.
    has_signed_pixels: bool,
}

/// The destination of copied elements.
pub struct Output<'a> {
    pub encoding: Encoding,
    pub writer: &'a mut dyn Write,
}

impl Output<'_> {
    pub fn write_header(&mut self, tag: u32, vr: VrCode, length: Option<u32>) -> io::Result<()> {
        let mut header = ElementWriter::new(self.encoding);
        header.header(tag, vr, length.unwrap_or(UNDEFINED_LENGTH));
        self.writer.write_all(&header.into_bytes())
    }

    /// Writes the header of an item or a delimiter, which has no VR.
    pub fn write_marker(&mut self, tag: u32, length: Option<u32>) -> io::Result<()> {
        self.write_header(tag, *b"UN", length)
    }

    /// Writes elements whose numbers are little endian.
    pub fn write_elements(&mut self, elements: &DataSet) -> io::Result<()> {
        self.writer.write_all(&elements.write(self.encoding))
    }
}

impl<'a> ElementReader<'a> {
    /// Reads the File Meta Information of `file`.
    pub fn open(file: &'a mut dyn Read) -> anyhow::Result<Self> {
        let mut head = Vec::new();
        file.take(FILE_META_BYTES_MAX).read_to_end(&mut head)?;
        let (syntax, data_offset) =
            locate_data_set(&head).context("the File Meta Information is missing or invalid")?;
        ensure!(
            transfer_syntax::is_decodable(&syntax),
            "decoding transfer syntax {syntax} is not supported"
        );
        let data = Cursor::new(head.split_off(data_offset)).chain(file);
        let input: Box<dyn Read> = if syntax == transfer_syntax::DEFLATED {
            Box::new(BufReader::new(DeflateDecoder::new(data)))
        } else {
            Box::new(data)
        };
        Ok(Self {
            input,
            syntax,
            offset: 0,
            has_signed_pixels: false,
        })
    }

    pub fn syntax(&self) -> &str {
        &self.syntax
    }

    /// Returns the scope of the top-level data set.
    pub fn root(&self) -> Scope {
        Scope {
            encoding: transfer_syntax::encoding(&self.syntax),
            end: End::Input,
            depth: 0,
        }
    }

    /// Reads the next header in `scope`, or returns `None` at its end. The caller must then consume
    /// the value.
    pub fn next(&mut self, scope: Scope) -> anyhow::Result<Option<Header>> {
        if let End::Offset(end) = scope.end {
            if self.offset > end {
                return Err(self.malformed("a value extends beyond its item or sequence"));
            }
            if self.offset == end {
                return Ok(None);
            }
        }
        let mut bytes = [0; HEADER_BYTES_MAX];
        let read_bytes = self.read_up_to(&mut bytes[..HEADER_BYTES_MIN])?;
        if matches!(scope.end, End::Input) && bytes == [0; HEADER_BYTES_MAX] {
            self.skip_trailing_zeros()?;
            return Ok(None);
        }
        let parse = |bytes: &[u8]| ElementHeader::parse(bytes, scope.encoding, Strictness::Strict);
        let header = match parse(&bytes[..read_bytes]) {
            Ok(header) => header,
            Err(_) => {
                let more_bytes = self.read_up_to(&mut bytes[read_bytes..])?;
                parse(&bytes[..read_bytes + more_bytes])
                    .map_err(|error| self.malformed(error.reason))?
            }
        };
        if matches!(scope.end, End::Delimiter(tag) if tag == header.tag) {
            return Ok(None);
        }
        Ok(Some(Header {
            tag: header.tag,
            vr: header.vr.unwrap_or_else(|| self.implicit_vr(header.tag)),
            length: (!header.has_undefined_length()).then_some(header.length),
        }))
    }

    /// Returns the scope of the items of a sequence, or of the fragments of pixel data.
    pub fn enter_sequence(&self, header: Header, outer: Scope) -> anyhow::Result<Scope> {
        if outer.depth >= DEPTH_MAX {
            return Err(self.malformed("sequence nesting too deep"));
        }
        // A value with the VR `UN` is encoded in Implicit VR Little Endian (`SPEC: PS3.5 §6.2.2`).
        let encoding = match &header.vr {
            b"UN" => Encoding::IMPLICIT_LITTLE,
            _ => outer.encoding,
        };
        Ok(Scope {
            encoding,
            end: self.end_of(header, tags::SEQUENCE_DELIMITER),
            depth: outer.depth + 1,
        })
    }

    /// Reads the header of the next item of `sequence`, and returns the scope of its elements.
    pub fn next_item(&mut self, sequence: Scope) -> anyhow::Result<Option<Scope>> {
        match self.next(sequence)? {
            None => Ok(None),
            Some(header) if header.tag == tags::ITEM => Ok(Some(Scope {
                end: self.end_of(header, tags::ITEM_DELIMITER),
                ..sequence
            })),
            Some(_) => Err(self.malformed("expected a sequence item")),
        }
    }

    /// Reads the header of the next fragment of encapsulated pixel data, and returns its length.
    pub fn next_fragment(&mut self, fragments: Scope) -> anyhow::Result<Option<usize>> {
        match self.next(fragments)? {
            None => Ok(None),
            Some(Header {
                tag: tags::ITEM,
                length: Some(length),
                ..
            }) => Ok(Some(length as usize)),
            Some(_) => Err(self.malformed("expected a fragment item")),
        }
    }

    /// Copies the element that starts with `header`. Encapsulated pixel data is omitted, because it
    /// is valid only in the transfer syntax of the source.
    pub fn copy(
        &mut self,
        header: Header,
        scope: Scope,
        output: &mut Output,
    ) -> anyhow::Result<()> {
        let is_omitted = tags::is_group_length(header.tag) || tags::is_delimiter(header.tag);
        match header.length {
            Some(length) if is_omitted => self.skip_bytes(length as usize),
            Some(length) if &header.vr != b"SQ" => self.copy_value(header, length, scope, output),
            None if tags::is_delimiter(header.tag) => Err(self.malformed("unexpected item")),
            None if tags::is_pixel_data(header.tag) => {
                let fragments = self.enter_sequence(header, scope)?;
                while let Some(length) = self.next_fragment(fragments)? {
                    self.skip_bytes(length)?;
                }
                Ok(())
            }
            _ => {
                let sequence = self.enter_sequence(header, scope)?;
                output.write_header(header.tag, *b"SQ", None)?;
                while let Some(item) = self.next_item(sequence)? {
                    output.write_marker(tags::ITEM, None)?;
                    self.copy_item(item, output)?;
                    output.write_marker(tags::ITEM_DELIMITER, Some(0))?;
                }
                Ok(output.write_marker(tags::SEQUENCE_DELIMITER, Some(0))?)
            }
        }
    }

    /// Consumes the element that starts with `header`.
    pub fn skip(&mut self, header: Header, scope: Scope) -> anyhow::Result<()> {
        if let Some(length) = header.length {
            return self.skip_bytes(length as usize);
        }
        let mut output = Output {
            encoding: scope.encoding,
            writer: &mut io::sink(),
        };
        self.copy(header, scope, &mut output)
    }

    /// Consumes the elements of an item.
    pub fn skip_item(&mut self, item: Scope) -> anyhow::Result<()> {
        while let Some(header) = self.next(item)? {
            self.skip(header, item)?;
        }
        Ok(())
    }

    /// Returns a data set that contains only the element that starts with `header`. Its numbers are
    /// little endian.
    pub fn load(&mut self, header: Header, scope: Scope) -> anyhow::Result<DataSet> {
        load_with(|output| self.copy(header, scope, output))
    }

    /// Returns the elements of an item. Their numbers are little endian.
    pub fn load_item(&mut self, item: Scope) -> anyhow::Result<DataSet> {
        load_with(|output| self.copy_item(item, output))
    }

    /// Appends the next `length` bytes to `bytes`.
    pub fn append_bytes(&mut self, length: usize, bytes: &mut Vec<u8>) -> anyhow::Result<()> {
        let start = bytes.len();
        if bytes.try_reserve_exact(length).is_err() {
            bail!("a frame is too large for the memory limit of the decoder");
        }
        let read_bytes = (&mut self.input).take(length as u64).read_to_end(bytes)?;
        self.offset += read_bytes as u64;
        if bytes.len() - start < length {
            return Err(self.malformed("value length exceeds data"));
        }
        Ok(())
    }

    pub fn skip_bytes(&mut self, length: usize) -> anyhow::Result<()> {
        let mut value = (&mut self.input).take(length as u64);
        let skipped_bytes = io::copy(&mut value, &mut io::sink())?;
        self.offset += skipped_bytes;
        if skipped_bytes < length as u64 {
            return Err(self.malformed("value length exceeds data"));
        }
        Ok(())
    }

    fn copy_item(&mut self, item: Scope, output: &mut Output) -> anyhow::Result<()> {
        let outer_has_signed_pixels = self.has_signed_pixels;
        while let Some(header) = self.next(item)? {
            self.copy(header, item, output)?;
        }
        self.has_signed_pixels = outer_has_signed_pixels;
        Ok(())
    }

    fn copy_value(
        &mut self,
        header: Header,
        length: u32,
        scope: Scope,
        output: &mut Output,
    ) -> anyhow::Result<()> {
        output.write_header(header.tag, header.vr, Some(length.next_multiple_of(2)))?;
        let mut piece = Vec::new();
        let mut remaining_bytes = length as usize;
        while remaining_bytes > 0 {
            piece.clear();
            self.append_bytes(remaining_bytes.min(PIECE_BYTES), &mut piece)?;
            remaining_bytes -= piece.len();
            if header.tag == tags::PIXEL_REPRESENTATION {
                self.has_signed_pixels = piece.iter().any(|byte| *byte != 0);
            }
            if scope.encoding.big_endian != output.encoding.big_endian {
                swap_bytes(&mut piece, vr::word_size_bytes(header.vr));
            }
            // Some implementations write odd lengths, which DIMSE peers reject.
            match &header.vr {
                b"OB" | b"OW" | b"UN" => piece.resize(piece.len().next_multiple_of(2), 0),
                _ => vr::pad(header.vr, &mut piece),
            }
            output.writer.write_all(&piece)?;
        }
        Ok(())
    }

    fn implicit_vr(&self, tag: u32) -> VrCode {
        if self.has_signed_pixels && tags::follows_pixel_representation(tag) {
            *b"SS"
        } else {
            tags::vr_of(tag)
        }
    }

    fn end_of(&self, header: Header, delimiter: u32) -> End {
        match header.length {
            Some(length) => End::Offset(self.offset + u64::from(length)),
            None => End::Delimiter(delimiter),
        }
    }

    /// Fills `buffer` unless the input ends, and returns the number of bytes that were read.
    fn read_up_to(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut filled_bytes = 0;
        while filled_bytes < buffer.len() {
            match self.input.read(&mut buffer[filled_bytes..])? {
                0 => break,
                read_bytes => filled_bytes += read_bytes,
            }
        }
        self.offset += filled_bytes as u64;
        Ok(filled_bytes)
    }

    /// Consumes the zeros with which some implementations pad a file.
    fn skip_trailing_zeros(&mut self) -> anyhow::Result<()> {
        let mut piece = [0; 512];
        while self.read_up_to(&mut piece)? > 0 {
            if piece.iter().any(|byte| *byte != 0) {
                return Err(self.malformed("data follows the padding"));
            }
        }
        Ok(())
    }

    fn malformed(&self, reason: &str) -> anyhow::Error {
        anyhow!("malformed data set at offset {}: {reason}", self.offset)
    }
}

/// Reverses the byte order of each word of `word_bytes`.
pub fn swap_bytes(bytes: &mut [u8], word_bytes: usize) {
    if word_bytes > 1 {
        bytes.chunks_exact_mut(word_bytes).for_each(<[u8]>::reverse);
    }
}

fn load_with(copy: impl FnOnce(&mut Output) -> anyhow::Result<()>) -> anyhow::Result<DataSet> {
    let mut bytes = Vec::new();
    copy(&mut Output {
        encoding: Encoding::EXPLICIT_LITTLE,
        writer: &mut bytes,
    })?;
    Ok(strict::parse(&bytes.into(), Encoding::EXPLICIT_LITTLE)?)
}
