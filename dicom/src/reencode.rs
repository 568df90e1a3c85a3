//! Reads a data set as a stream, and copies its elements into another encoding (`SPEC: PS3.5 §7`).
//!
//! The length of a sequence or an item changes with the encoding, and is unknown until its content
//! has been written. Copies therefore have undefined lengths, and omit the group lengths.

use std::io::{self, BufReader, Cursor, Read, Write};

use anyhow::{Context, anyhow, bail, ensure};
use flate2::read::DeflateDecoder;

use crate::{
    Encoding, UNDEFINED_LENGTH,
    dataset::DataSet,
    parser::{
        element::{HEADER_BYTES_MAX, HEADER_BYTES_MIN},
        strict,
        walker::{Token, Walker},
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
pub type Header = crate::parser::walker::ElementLocation;

/// Reads the data set of a DICOM file once, from its start to its end.
pub struct ElementReader<'a> {
    input: Box<dyn Read + 'a>,
    syntax: String,
    walker: Walker,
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
            walker: Walker::new(transfer_syntax::encoding(&syntax), 0),
            syntax,
            offset: 0,
            has_signed_pixels: false,
        })
    }

    pub fn syntax(&self) -> &str {
        &self.syntax
    }

    /// Reads the header of the next element of the data set or of the current item, or that of the next
    /// item of the current sequence. Returns `None` at their end. The caller must then copy, skip,
    /// load or enter the value.
    pub fn next_header(&mut self) -> anyhow::Result<Option<Header>> {
        loop {
            match self.next_token()? {
                Some(Token::Element(mut header) | Token::Item(mut header)) => {
                    if self.has_signed_pixels
                        && self.walker.declared_vr().is_none()
                        && tags::follows_pixel_representation(header.tag)
                    {
                        header.vr = *b"SS";
                    }
                    return Ok(Some(header));
                }
                Some(Token::Fragment(length)) => self.skip_bytes(length as usize)?,
                Some(Token::RedundantDelimiter | Token::Padding) => {}
                Some(Token::End(_) | Token::Trailer) | None => return Ok(None),
            }
        }
    }

    /// Continues inside the sequence or the item that starts with `header`.
    pub fn enter(&mut self, header: Header) -> anyhow::Result<()> {
        Ok(self.walker.enter(header)?)
    }

    /// Reads the header of the next fragment of encapsulated pixel data, and returns its length.
    pub fn next_fragment(&mut self) -> anyhow::Result<Option<usize>> {
        match self.next_token()? {
            Some(Token::Fragment(length)) => Ok(Some(length as usize)),
            Some(Token::End(_)) => Ok(None),
            Some(_) | None => Err(self.malformed("expected a fragment item")),
        }
    }

    /// Copies the element that starts with `header`. Encapsulated pixel data is omitted, because it
    /// is valid only in the transfer syntax of the source.
    pub fn copy(&mut self, header: Header, output: &mut Output) -> anyhow::Result<()> {
        match header.length {
            _ if tags::is_group_length(header.tag) || header.is_encapsulated() => self.skip(header),
            Some(length) if &header.vr != b"SQ" => self.copy_value(header, length, output),
            Some(_) | None => {
                self.enter(header)?;
                output.write_header(header.tag, *b"SQ", None)?;
                while let Some(item) = self.next_header()? {
                    self.enter(item)?;
                    output.write_marker(tags::ITEM, None)?;
                    self.copy_data_set(output)?;
                    output.write_marker(tags::ITEM_DELIMITER, Some(0))?;
                }
                Ok(output.write_marker(tags::SEQUENCE_DELIMITER, Some(0))?)
            }
        }
    }

    /// Consumes the element or the item that starts with `header`.
    pub fn skip(&mut self, header: Header) -> anyhow::Result<()> {
        if let Some(length) = header.length {
            return self.skip_bytes(length as usize);
        }
        while let Some(inner) = self.next_header()? {
            self.skip(inner)?;
        }
        Ok(())
    }

    /// Returns a data set that contains only the element that starts with `header`. Its numbers are
    /// little endian.
    pub fn load(&mut self, header: Header) -> anyhow::Result<DataSet> {
        load_with(|output| self.copy(header, output))
    }

    /// Returns the elements of an item. Their numbers are little endian.
    pub fn load_item(&mut self, item: Header) -> anyhow::Result<DataSet> {
        self.enter(item)?;
        load_with(|output| self.copy_data_set(output))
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

    /// Copies the rest of the data set or of the current item.
    pub fn copy_data_set(&mut self, output: &mut Output) -> anyhow::Result<()> {
        let outer_has_signed_pixels = self.has_signed_pixels;
        while let Some(header) = self.next_header()? {
            self.copy(header, output)?;
        }
        self.has_signed_pixels = outer_has_signed_pixels;
        Ok(())
    }

    fn copy_value(
        &mut self,
        header: Header,
        length: u32,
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
            if header.encoding.big_endian != output.encoding.big_endian {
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

    fn next_token(&mut self) -> anyhow::Result<Option<Token>> {
        let mut bytes = [0; HEADER_BYTES_MAX];
        let mut read_bytes = 0;
        for size_bytes in [0, HEADER_BYTES_MIN, HEADER_BYTES_MAX] {
            read_bytes += self.read_up_to(&mut bytes[read_bytes..size_bytes])?;
            if let Some((token, _)) = self.walker.next(&bytes[..read_bytes])? {
                if self.walker.has_overrun() {
                    return Err(self.malformed("a value extends beyond its item or sequence"));
                }
                return Ok(Some(token));
            }
        }
        if !self.walker.can_end_with(&bytes[..read_bytes]) {
            return Err(self.malformed("unexpected end of data"));
        }
        Ok(None)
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
