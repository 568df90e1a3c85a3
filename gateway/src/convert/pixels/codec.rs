//! Decompresses one frame into the layout that the DICOM attributes declare (`SPEC: PS3.5 §8.2`).
//!
//! A codestream has its own precision and its own order of color components, which often differ
//! from Bits Allocated and Planar Configuration. The decoded samples are rearranged to match the
//! attributes, so a decoded frame agrees with the metadata of its instance. Only the photometric
//! interpretation can change.

use std::io::Read;

use anyhow::{Context, anyhow, ensure};
use flate2::read::DeflateDecoder;
use jxl_oxide::JxlImage;
use pacsvault_dicom::{
    codestream::{self, Dimensions, Format},
    transfer_syntax,
};

use super::{
    jpeg,
    layout::{Frame, Layout, RGB, Samples, YBR_FULL, YBR_FULL_422, transpose},
    rle,
};

/// The way in which a transfer syntax stores a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Codec {
    Native,
    EncapsulatedUncompressed,
    Deflate,
    Rle,
    JpegLossy,
    JpegLossless,
    JpegLs,
    Jpeg2000,
    JpegXl,
}

impl Codec {
    /// Returns the codec of a transfer syntax that the gateway can decode.
    pub fn of_syntax(uid: &str) -> Self {
        match (Format::of_syntax(uid), uid) {
            (Some(Format::Jpeg), "1.2.840.10008.1.2.4.57" | "1.2.840.10008.1.2.4.70") => {
                Self::JpegLossless
            }
            (Some(Format::Jpeg), _) => Self::JpegLossy,
            (Some(Format::JpegLs), _) => Self::JpegLs,
            (Some(Format::Jpeg2000), _) => Self::Jpeg2000,
            (Some(Format::JpegXl), _) => Self::JpegXl,
            (None, "1.2.840.10008.1.2.5") => Self::Rle,
            (None, "1.2.840.10008.1.2.8.1") => Self::Deflate,
            (None, _) if transfer_syntax::has_native_pixel_data(uid) => Self::Native,
            (None, _) => Self::EncapsulatedUncompressed,
        }
    }

    /// Returns whether a fragment that begins with `signature` starts a frame. Returns `None` if
    /// the standard requires one fragment for each frame.
    pub fn starts_codestream(self, signature: &[u8]) -> Option<bool> {
        match self {
            Self::JpegLossy | Self::JpegLossless | Self::JpegLs => {
                Some(signature.starts_with(b"\xff\xd8\xff"))
            }
            Self::Jpeg2000 => Some(
                signature.starts_with(b"\xff\x4f\xff\x51")
                    || signature.starts_with(b"\0\0\0\x0cjP  "),
            ),
            Self::Native
            | Self::EncapsulatedUncompressed
            | Self::Deflate
            | Self::Rle
            | Self::JpegXl => None,
        }
    }

    /// Returns the photometric interpretation of decoded frames whose attribute has the value
    /// `declared`. A color transform is reversed only if it is part of the compression.
    pub fn decoded_photometric(self, declared: &str) -> &str {
        match (self, declared) {
            (Self::JpegLossy | Self::JpegXl, YBR_FULL | YBR_FULL_422)
            | (Self::Jpeg2000 | Self::JpegXl, "YBR_RCT" | "YBR_ICT")
            | (Self::JpegXl, "XYB") => RGB,
            (Self::Rle | Self::JpegLossless | Self::JpegLs | Self::Jpeg2000, YBR_FULL_422) => {
                YBR_FULL
            }
            _ => declared,
        }
    }

    /// Returns the layout of decoded frames whose attributes describe `declared`.
    pub fn decoded_layout(self, declared: &Layout) -> Layout {
        Layout {
            photometric: self.decoded_photometric(&declared.photometric).to_owned(),
            ..declared.clone()
        }
    }

    /// Decodes one frame of an instance whose attributes describe `declared`.
    pub fn decode(self, stored: Vec<u8>, declared: &Layout) -> anyhow::Result<Frame> {
        let layout = self.decoded_layout(declared);
        let check_dimensions = |format| {
            let dimensions = Dimensions {
                columns: layout.columns.into(),
                rows: layout.rows.into(),
                samples_per_pixel: Some(layout.samples_per_pixel),
            };
            // A decoder allocates memory for the dimensions in the codestream, whereas the limits
            // of the conversion are derived from the attributes.
            codestream::check(format, &stored, dimensions)
        };
        let samples = match self {
            Self::Native | Self::EncapsulatedUncompressed => return Frame::new(layout, stored),
            Self::Deflate => {
                let mut bytes = Vec::with_capacity(layout.frame_bytes());
                DeflateDecoder::new(&stored[..])
                    .take(layout.frame_bytes() as u64)
                    .read_to_end(&mut bytes)
                    .context("cannot inflate the frame")?;
                return Frame::new(layout, bytes);
            }
            Self::Rle => rle::decode(&stored, &layout),
            Self::JpegLossy | Self::JpegLossless => {
                check_dimensions(Format::Jpeg)?;
                jpeg::decode(&stored, declared, self == Self::JpegLossy)
            }
            Self::JpegLs => {
                check_dimensions(Format::JpegLs)?;
                jpeg::decode_ls(&stored)
            }
            Self::Jpeg2000 => {
                check_dimensions(Format::Jpeg2000)?;
                decode_jpeg_2000(&stored, &layout)
            }
            Self::JpegXl => {
                check_dimensions(Format::JpegXl)?;
                decode_jpeg_xl(&stored, &layout)
            }
        };
        arrange(samples.context("cannot decode the pixel data")?, layout)
    }
}

/// Converts the output of a decoder to `layout`.
fn arrange(samples: Samples, layout: Layout) -> anyhow::Result<Frame> {
    let mut bytes = samples.bytes;
    let decoded_size = bytes.len() / layout.sample_count();
    ensure!(
        decoded_size > 0 && decoded_size * layout.sample_count() == bytes.len(),
        "the decoded frame does not have the size that the DICOM attributes declare"
    );
    let size = layout.sample_bytes();
    if decoded_size != size {
        let mut resized = Vec::with_capacity(size * layout.sample_count());
        for sample in bytes.chunks_exact(decoded_size) {
            let (kept, dropped) = sample.split_at(size.min(decoded_size));
            ensure!(
                dropped.iter().all(|byte| *byte == 0),
                "the decoded samples do not fit into Bits Allocated"
            );
            resized.extend_from_slice(kept);
            resized.resize(resized.len() + size - kept.len(), 0);
        }
        bytes = resized;
    }
    if layout.samples_per_pixel > 1 && samples.is_planar != layout.is_planar {
        let row_length = if samples.is_planar {
            layout.pixel_count()
        } else {
            layout.samples_per_pixel.into()
        };
        bytes = transpose(&bytes, row_length, size);
    }
    if layout.bits_allocated == 1 {
        bytes = bytes.chunks(8).map(pack_bits).collect();
    }
    let mut frame = Frame::new(layout, bytes)?;
    // Most codestreams have no sign, so a negative value has only as many bits as Bits Stored.
    if frame.layout.is_signed {
        frame.normalize_unused_bits();
    }
    Ok(frame)
}

/// Packs up to eight pixels into a byte, with the first pixel in the lowest bit.
fn pack_bits(pixels: &[u8]) -> u8 {
    let bits = pixels.iter().rev().map(|pixel| u8::from(*pixel != 0));
    bits.fold(0, |packed, bit| packed << 1 | bit)
}

fn decode_jpeg_2000(codestream: &[u8], layout: &Layout) -> anyhow::Result<Samples> {
    let size = layout.sample_bytes().min(size_of::<i32>());
    let image = jpeg2k::Image::from_bytes(codestream).map_err(|error| anyhow!("{error}"))?;
    let mut bytes = Vec::with_capacity(size * layout.sample_count());
    for component in image.components() {
        ensure!(
            component.width() == u32::from(layout.columns)
                && component.height() == u32::from(layout.rows),
            "subsampled JPEG 2000 components are not supported"
        );
        ensure!(
            component.precision() as usize <= 8 * size,
            "the precision of the codestream exceeds Bits Allocated"
        );
        for sample in component.data() {
            bytes.extend_from_slice(&sample.to_le_bytes()[..size]);
        }
    }
    Ok(Samples {
        bytes,
        is_planar: true,
    })
}

fn decode_jpeg_xl(codestream: &[u8], layout: &Layout) -> anyhow::Result<Samples> {
    let image = JxlImage::builder()
        .read(codestream)
        .map_err(|error| anyhow!(error))?;
    let precision = image.image_header().metadata.bit_depth.bits_per_sample();
    ensure!(
        precision <= 16,
        "JPEG XL with more than 16 bits is not supported"
    );
    let rendered = image.render_frame(0).map_err(|error| anyhow!(error))?;
    let mut stream = rendered.stream();
    ensure!(
        stream.channels() == u32::from(layout.samples_per_pixel),
        "the number of JPEG XL channels differs from Samples per Pixel"
    );
    let mut fractions = vec![0_f32; layout.sample_count()];
    let sample_count = stream.write_to_buffer(&mut fractions);
    // The decoder divides each sample by the largest value that the precision allows.
    let largest = f64::from((1_u32 << precision) - 1);
    #[allow(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the value is clamped to a valid range"
    )]
    let to_integer =
        |fraction: &f32| (f64::from(fraction.clamp(0.0, 1.0)) * largest).round() as u16;
    let samples = fractions.iter().take(sample_count).map(to_integer);
    Ok(Samples {
        bytes: samples.flat_map(u16::to_le_bytes).collect(),
        is_planar: false,
    })
}
