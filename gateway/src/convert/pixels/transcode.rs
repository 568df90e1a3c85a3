//! Writes an instance in another transfer syntax, one element and one frame at a time.

use std::io::{Read, Write};

use anyhow::{Context, ensure};
use flate2::{Compression, write::DeflateEncoder};
use pacsvault_dicom::reencode::{ElementReader, Header, Output, swap_bytes};
use pacsvault_dicom::{
    dataset::DataSet,
    tags,
    transfer_syntax::{self, JPEG_LS_LOSSLESS},
};

use super::{
    codec::Codec,
    frames::FrameReader,
    jpeg,
    layout::{self, Frame, Layout, YBR_FULL, YBR_FULL_422},
};
use crate::convert::job::NATIVE_TOO_LARGE;

/// The transfer syntaxes whose frames have always lost information.
const LOSSY_SYNTAXES: [&str; 3] = [
    "1.2.840.10008.1.2.4.50",
    "1.2.840.10008.1.2.4.51",
    "1.2.840.10008.1.2.4.111",
];
/// The transfer syntaxes that allow both lossy and lossless frames.
const POSSIBLY_LOSSY_SYNTAXES: [&str; 4] = [
    "1.2.840.10008.1.2.4.81",
    "1.2.840.10008.1.2.4.91",
    "1.2.840.10008.1.2.4.112",
    "1.2.840.10008.1.2.4.203",
];
/// These attributes describe the fragments of the stored pixel data.
const FRAGMENT_TAGS: [u32; 3] = [
    tags::EXTENDED_OFFSET_TABLE,
    tags::EXTENDED_OFFSET_TABLE_LENGTHS,
    tags::ENCAPSULATED_PIXEL_DATA_VALUE_TOTAL_LENGTH,
];

struct Transcoder<'a> {
    reader: ElementReader<'a>,
    output: Output<'a>,
    source: Codec,
    /// Whether the target is JPEG-LS instead of a native transfer syntax.
    compresses: bool,
    /// The stored values of those [`layout::TAGS`] that have been read.
    attributes: DataSet,
}

/// Writes the data set of `file` in `target_syntax`, which is a native transfer syntax or JPEG-LS
/// Lossless.
pub fn transcode(
    file: &mut dyn Read,
    target_syntax: &str,
    writer: &mut dyn Write,
) -> anyhow::Result<()> {
    if target_syntax == transfer_syntax::DEFLATED {
        let mut deflater = DeflateEncoder::new(writer, Compression::fast());
        transcode(file, transfer_syntax::EXPLICIT_LITTLE, &mut deflater)?;
        deflater.try_finish()?;
        if !deflater.total_out().is_multiple_of(2) {
            deflater.get_mut().write_all(&[0])?;
        }
        return Ok(());
    }
    let compresses = target_syntax == JPEG_LS_LOSSLESS;
    ensure!(
        compresses || transfer_syntax::has_native_pixel_data(target_syntax),
        "encoding transfer syntax {target_syntax} is not supported"
    );
    let reader = ElementReader::open(file)?;
    let transcoder = Transcoder {
        source: Codec::of_syntax(reader.syntax()),
        reader,
        output: Output {
            encoding: transfer_syntax::encoding(target_syntax),
            writer,
        },
        compresses,
        attributes: DataSet::default(),
    };
    transcoder.run()
}

impl Transcoder<'_> {
    fn run(mut self) -> anyhow::Result<()> {
        let changes_pixels = self.compresses || self.source != Codec::Native;
        let mut has_passed_lossy_flag = false;
        while let Some(header) = self.reader.next_header()? {
            if !has_passed_lossy_flag && header.tag >= tags::LOSSY_IMAGE_COMPRESSION {
                has_passed_lossy_flag = true;
                let is_flag = header.tag == tags::LOSSY_IMAGE_COMPRESSION;
                self.write_lossy_flag(is_flag.then_some(header))?;
                if is_flag {
                    continue;
                }
            }
            match header.tag {
                tag if changes_pixels && layout::TAGS.contains(&tag) => {
                    self.write_layout_attribute(header)?;
                }
                tag if FRAGMENT_TAGS.contains(&tag) => self.reader.skip(header)?,
                tags::ICON_IMAGE_SEQUENCE if self.source != Codec::Native => {
                    // Loading omits compressed pixel data, without which an icon is invalid.
                    let sequence = self.reader.load(header)?;
                    let mut icons = sequence.items(header.tag).iter();
                    if icons.all(|icon| icon.get(tags::PIXEL_DATA).is_some()) {
                        self.output.write_elements(&sequence)?;
                    }
                }
                tag if tags::is_pixel_data(tag) && (changes_pixels || header.length.is_none()) => {
                    self.write_pixel_data(header)?;
                }
                _ => self.reader.copy(header, &mut self.output)?,
            }
        }
        Ok(())
    }

    /// Writes Lossy Image Compression, whose stored element starts with `header` if there is one.
    /// After transcoding, only this attribute shows that information has been lost (`SPEC: PS3.3
    /// §C.7.6.1.1.5`).
    fn write_lossy_flag(&mut self, header: Option<Header>) -> anyhow::Result<()> {
        let mut flag = match header {
            Some(header) => self.reader.load(header)?,
            None => DataSet::default(),
        };
        let syntax = self.reader.syntax();
        let is_declared_lossless = flag.ascii(tags::LOSSY_IMAGE_COMPRESSION) == "00";
        let is_lossy = LOSSY_SYNTAXES.contains(&syntax)
            || (POSSIBLY_LOSSY_SYNTAXES.contains(&syntax) && !is_declared_lossless);
        if is_lossy && self.attributes.get(tags::ROWS).is_some() {
            flag.elements.clear();
            flag.push_text(tags::LOSSY_IMAGE_COMPRESSION, "01", "");
        }
        Ok(self.output.write_elements(&flag)?)
    }

    /// Records an attribute that describes the stored frames, and writes the value that describes
    /// the converted frames.
    fn write_layout_attribute(&mut self, header: Header) -> anyhow::Result<()> {
        ensure!(
            self.attributes.get(header.tag).is_none(),
            "an attribute of the Image Pixel module occurs twice"
        );
        let stored = self.reader.load(header)?;
        let mut converted = DataSet::default();
        match header.tag {
            tags::PHOTOMETRIC_INTERPRETATION => {
                let declared = stored.ascii(header.tag);
                let photometric = match self.source.decoded_photometric(&declared) {
                    YBR_FULL_422 if self.compresses => YBR_FULL,
                    decoded => decoded,
                };
                converted.push_text(header.tag, photometric, "");
            }
            tags::PLANAR_CONFIGURATION if self.compresses => converted.push_u16(header.tag, 0),
            _ => converted.clone_from(&stored),
        }
        self.attributes.elements.extend(stored.elements);
        Ok(self.output.write_elements(&converted)?)
    }

    fn write_pixel_data(&mut self, header: Header) -> anyhow::Result<()> {
        ensure!(
            header.tag == tags::PIXEL_DATA,
            "floating-point pixel data cannot be compressed"
        );
        let declared = Layout::new(&self.attributes)?;
        let frame_count = layout::frame_count(&self.attributes)?;
        let mut frames = FrameReader::new(&mut self.reader, header, &declared, frame_count)?;
        let decoded = (0..frame_count).map(|_| {
            let stored = frames.read_frame(&mut self.reader)?;
            self.source.decode(stored, &declared)
        });
        if self.compresses {
            write_jpeg_ls(decoded, &mut self.output)?;
        } else {
            let layout = self.source.decoded_layout(&declared);
            write_native(decoded, &layout, frame_count, &mut self.output)?;
        }
        frames.finish(&mut self.reader)
    }
}

/// Writes encapsulated pixel data with one fragment for each frame. The Basic Offset Table is
/// empty, because it precedes the frames.
fn write_jpeg_ls(
    frames: impl Iterator<Item = anyhow::Result<Frame>>,
    output: &mut Output,
) -> anyhow::Result<()> {
    output.write_header(tags::PIXEL_DATA, *b"OB", None)?;
    output.write_marker(tags::ITEM, Some(0))?;
    for frame in frames {
        let codestream = jpeg::encode_ls(frame?)?;
        output.write_marker(tags::ITEM, Some(codestream.len().try_into()?))?;
        output.writer.write_all(&codestream)?;
    }
    Ok(output.write_marker(tags::SEQUENCE_DELIMITER, Some(0))?)
}

/// Writes native pixel data, in which frames follow each other without any padding bits.
fn write_native(
    frames: impl Iterator<Item = anyhow::Result<Frame>>,
    layout: &Layout,
    frame_count: u32,
    output: &mut Output,
) -> anyhow::Result<()> {
    let frame_bits = layout.frame_bits();
    let value_bytes = frame_bits.saturating_mul(frame_count as usize).div_ceil(8);
    let length = u32::try_from(value_bytes.next_multiple_of(2))
        .ok()
        .context(NATIVE_TOO_LARGE)?;
    let has_words = layout.bits_allocated > 8;
    let vr = if has_words { *b"OW" } else { *b"OB" };
    output.write_header(tags::PIXEL_DATA, vr, Some(length))?;
    let mut bits = BitWriter::default();
    for frame in frames {
        let mut bytes = frame?.bytes;
        if has_words && output.encoding.big_endian {
            swap_bytes(&mut bytes, 2);
        }
        if !frame_bits.is_multiple_of(8) {
            bytes = bits.append(&bytes, frame_bits);
        }
        output.writer.write_all(&bytes)?;
    }
    if bits.count > 0 {
        output.writer.write_all(&[bits.partial_byte])?;
    }
    if !value_bytes.is_multiple_of(2) {
        output.writer.write_all(&[0])?;
    }
    Ok(())
}

/// Concatenates frames that end within a byte.
#[derive(Default)]
struct BitWriter {
    partial_byte: u8,
    /// The number of bits in `partial_byte`.
    count: usize,
}

impl BitWriter {
    /// Appends the first `bit_count` bits of `bytes`, and returns the bytes that this completes.
    fn append(&mut self, bytes: &[u8], bit_count: usize) -> Vec<u8> {
        let mut completed = Vec::with_capacity(bytes.len());
        for index in 0..bit_count {
            self.partial_byte |= (bytes[index / 8] >> (index % 8) & 1) << self.count;
            self.count += 1;
            if self.count == 8 {
                completed.push(std::mem::take(self).partial_byte);
            }
        }
        completed
    }
}
