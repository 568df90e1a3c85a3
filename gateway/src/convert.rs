//! Transcodes instances, and decodes and renders frames, for retrieval. Stored data is never
//! converted.
//!
//! # Invariants
//!
//! - A decoder receives only files whose sequence nesting has been validated, so a file cannot
//!   overflow the stack.
//! - The size of a file and the number of concurrent conversions are bounded.
//! - A panic in a decoder fails only the request that caused it.
//! - A file is read into memory only after its conversion has acquired permits from
//!   `CONVERSION_PERMITS`. The permits are released when the conversion ends, even if the peer
//!   never reads the result.

use std::io::{self, Read};

use bytes::{Bytes, BytesMut};
use dicom_core::{DataElement, PrimitiveValue, VR, value::PixelFragmentSequence};
use dicom_dictionary_std::tags;
use dicom_object::{FileDicomObject, InMemDicomObject, OpenFileOptions, file::ReadPreamble};
use dicom_pixeldata::{
    ConvertOptions, DecodedPixelData, PhotometricInterpretation, PixelDecoder, PlanarConfiguration,
    Transcode, VoiLutOption, WindowLevel,
    image::{DynamicImage, ImageFormat, RgbImage, codecs::jpeg::JpegEncoder, imageops::FilterType},
};
use dicom_transfer_syntax_registry::{TransferSyntaxIndex, TransferSyntaxRegistry};
use flate2::read::DeflateDecoder;
use futures::{TryStreamExt, stream::BoxStream};
use pacsvault_dicom::{
    parser::strict,
    part10::{FileMeta, locate_data_set},
    transfer_syntax,
};
use tokio::{sync::Semaphore, task::JoinSet};

/// The size of the largest file that can be converted. A conversion reads the entire file into
/// memory.
const FILE_BYTES_MAX: u64 = 1 << 30;
/// The total number of permits, which is also the maximum number of concurrent conversions.
const PERMIT_COUNT: u32 = 4;
/// A conversion needs one permit for every `BYTES_PER_PERMIT` bytes of its file, rounded up. This
/// value also limits the size of a deflated data set after it is inflated.
const BYTES_PER_PERMIT: u64 = FILE_BYTES_MAX / PERMIT_COUNT as u64;
/// The photometric interpretation with 4:2:2 chroma subsampling, in which two pixels share their
/// chroma samples.
pub const YBR_FULL_422: &str = "YBR_FULL_422";

static CONVERSION_PERMITS: Semaphore = Semaphore::const_new(PERMIT_COUNT as usize);

type DicomObject = FileDicomObject<InMemDicomObject>;

/// A DICOM file, or a prefix of one, that has not been read yet.
pub struct InputFile {
    pub chunks: BoxStream<'static, io::Result<Bytes>>,
    /// The approximate size, which determines the number of permits.
    pub size_bytes: u64,
}

/// Acquires permits for `file`, reads and parses it, and runs `work` on a blocking thread.
async fn run_conversion<T: Send + 'static>(
    file: InputFile,
    work: impl FnOnce(DicomObject) -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    let permit_count = u32::try_from(file.size_bytes.div_ceil(BYTES_PER_PERMIT))
        .ok()
        .filter(|permit_count| *permit_count <= PERMIT_COUNT);
    let permit_count = permit_count.ok_or_else(|| {
        format!(
            "the instance exceeds the transcoding limit of {} MiB",
            FILE_BYTES_MAX >> 20
        )
    })?;
    let decoder_failed = || "the decoder failed on malformed data".to_owned();
    // Convert in a separate task. This future is not polled while the peer is not reading, so if it
    // held the permits itself, a stalled peer would keep them in use. If this future is dropped,
    // the `JoinSet` aborts the task.
    let mut task = JoinSet::new();
    task.spawn(async move {
        let permit = CONVERSION_PERMITS.acquire_many(permit_count.max(1)).await;
        let file: BytesMut = file
            .chunks
            .try_collect()
            .await
            .map_err(|error| error.to_string())?;
        let work = move || {
            let _permit = permit;
            work(parse_validated(file.freeze())?)
        };
        tokio::task::spawn_blocking(work)
            .await
            .map_err(|_| decoder_failed())?
    });
    task.join_next()
        .await
        .and_then(Result::ok)
        .ok_or_else(decoder_failed)?
}

/// Parses a file after validating that its nesting cannot overflow the stack.
fn parse_validated(file: Bytes) -> Result<DicomObject, String> {
    let (mut syntax, data_offset) =
        locate_data_set(&file).ok_or("the File Meta Information is missing or invalid")?;
    let mut data = file.slice(data_offset..);
    if syntax == transfer_syntax::DEFLATED {
        let mut inflater = DeflateDecoder::new(&data[..]).take(BYTES_PER_PERMIT);
        let mut inflated = Vec::new();
        inflater
            .read_to_end(&mut inflated)
            .map_err(|error| format!("cannot inflate the data set: {error}"))?;
        if inflater.limit() == 0 {
            return Err(format!(
                "the inflated data set exceeds the transcoding limit of {} MiB",
                BYTES_PER_PERMIT >> 20
            ));
        }
        syntax = transfer_syntax::EXPLICIT_LITTLE.to_owned();
        data = inflated.into();
    }
    if !transfer_syntax::is_decodable(&syntax) {
        return Err(format!(
            "decoding transfer syntax {syntax} is not supported"
        ));
    }
    strict::validate(&data, transfer_syntax::encoding(&syntax))
        .map_err(|error| error.to_string())?;
    // Prepend new File Meta Information, so that `dicom_object` parses exactly the validated bytes
    // in the validated transfer syntax.
    let file_meta = FileMeta::new("0", "0", &syntax).encode();
    let options = OpenFileOptions::new().read_preamble(ReadPreamble::Always);
    options
        .from_reader(file_meta.as_slice().chain(&data[..]))
        .map_err(|error| format!("cannot parse the data set: {error}"))
}

/// Returns whether the decoder leaves the color space unchanged. `dicom_pixeldata` labels all
/// decoded data as RGB or MONOCHROME2 even in that case, so the original Photometric Interpretation
/// must then be restored.
fn decoder_preserves_color_space(object: &DicomObject) -> bool {
    let converting_syntaxes =
        ["50", "51", "110", "111", "112"].map(|suffix| format!("1.2.840.10008.1.2.4.{suffix}"));
    match photometric_interpretation(object).as_str() {
        "PALETTE COLOR" => true,
        "YBR_FULL" => !converting_syntaxes
            .iter()
            .any(|syntax| syntax == object.meta().transfer_syntax()),
        _ => false,
    }
}

/// Decodes compressed pixel data, and updates the attributes that describe it.
fn decompress(object: &mut DicomObject) -> Result<(), String> {
    if transfer_syntax::has_native_pixel_data(object.meta().transfer_syntax())
        || object.get(tags::PIXEL_DATA).is_none()
    {
        return Ok(());
    }
    let original_photometric = object
        .get(tags::PHOTOMETRIC_INTERPRETATION)
        .filter(|_| decoder_preserves_color_space(object))
        .cloned();
    let target = TransferSyntaxRegistry
        .get(transfer_syntax::EXPLICIT_LITTLE)
        .ok_or("the codec for Explicit VR Little Endian is not available")?;
    let preserves_planes = transfer_syntax::lookup(object.meta().transfer_syntax())
        .is_some_and(|syntax| syntax.frame_media_type == transfer_syntax::OCTET_STREAM);
    object
        .transcode(target)
        .map_err(|error| format!("cannot decode the pixel data: {error}"))?;
    object.extend(original_photometric);
    if object.get(tags::PLANAR_CONFIGURATION).is_some() && !preserves_planes {
        object.put(DataElement::new(
            tags::PLANAR_CONFIGURATION,
            VR::US,
            PrimitiveValue::from(0_u16),
        ));
    }
    // An uncompressed transfer syntax cannot contain a compressed icon.
    let icon = object
        .get(tags::ICON_IMAGE_SEQUENCE)
        .and_then(|icons| icons.items()?.first()?.get(tags::PIXEL_DATA));
    if icon.is_some_and(|pixels| pixels.value().fragments().is_some()) {
        object.remove_element(tags::ICON_IMAGE_SEQUENCE);
    }
    Ok(())
}

/// Returns the data set of `file`, encoded in the uncompressed transfer syntax `target_syntax`.
///
/// # Errors
///
/// Returns a message for the user if the file is too large or cannot be read, decoded or encoded.
pub async fn transcode(file: InputFile, target_syntax: &str) -> Result<Bytes, String> {
    let target_syntax = target_syntax.to_owned();
    let work = move |mut object: DicomObject| {
        mark_jpeg_as_rgb(&mut object);
        let target = TransferSyntaxRegistry
            .get(&target_syntax)
            .ok_or_else(|| format!("encoding transfer syntax {target_syntax} is not supported"))?;
        decompress(&mut object)?;
        let mut data = Vec::new();
        object
            .write_dataset_with_ts(&mut data, target)
            .map_err(|error| format!("cannot encode the result: {error}"))?;
        Ok(Bytes::from(data))
    };
    run_conversion(file, work).await
}

/// Selects one frame of an [`InputFile`].
pub enum FrameSource {
    /// The frame was read separately, and the file ends before its pixel data.
    Extracted {
        /// The bytes of the frame as stored.
        bytes: Bytes,
        /// Whether the bytes are compressed.
        is_encapsulated: bool,
    },
    /// The frame offsets are unknown, so the decoder finds the frame in the complete file.
    InFile {
        /// The zero-based frame index.
        frame: u32,
    },
}

/// The options for rendering a frame.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct RenderOptions {
    /// The window center and width. `None` uses the values in the instance.
    pub window: Option<(f64, f64)>,
    /// The maximum width and height in pixels.
    pub max_size: Option<(u32, u32)>,
    /// The JPEG quality, from 1 to 100.
    pub quality: u8,
    /// Whether to encode the image as PNG instead of JPEG.
    pub png: bool,
}

fn photometric_interpretation(object: &DicomObject) -> String {
    let value = object
        .get(tags::PHOTOMETRIC_INTERPRETATION)
        .and_then(|value| value.to_str().ok());
    value
        .map(|value| value.trim().to_owned())
        .unwrap_or_default()
}

/// Adds an Adobe marker to JPEG streams whose data set declares RGB. Decoders take the color space
/// from the stream, and assume YCbCr if it has no marker.
fn mark_jpeg_as_rgb(object: &mut DicomObject) {
    // An APP14 segment: "Adobe", a version, two flag words, and 0 for "no color transform".
    const ADOBE_MARKER: &[u8] = b"\xff\xee\0\x0eAdobe\0\x64\0\0\0\0\0";
    let is_jpeg = ["1.2.840.10008.1.2.4.5", "1.2.840.10008.1.2.4.70"]
        .iter()
        .any(|prefix| object.meta().transfer_syntax().starts_with(prefix));
    if !is_jpeg || photometric_interpretation(object) != "RGB" {
        return;
    }
    let frame_count = object
        .get(tags::NUMBER_OF_FRAMES)
        .and_then(|count| count.to_int::<usize>().ok())
        .unwrap_or(1);
    let fragments = object
        .get(tags::PIXEL_DATA)
        .and_then(|pixels| pixels.value().fragments());
    // Adding the markers discards the offset table, which maps fragments to frames. Add them only
    // if the table is not needed: there is one frame, or one fragment per frame.
    let Some(fragments) =
        fragments.filter(|fragments| frame_count == 1 || frame_count == fragments.len())
    else {
        return;
    };
    let marked = fragments
        .iter()
        .map(|bytes| match bytes.strip_prefix(b"\xff\xd8") {
            Some(rest)
                if !rest[..rest.len().min(4_096)]
                    .windows(5)
                    .any(|window| window == b"Adobe") =>
            {
                [&b"\xff\xd8"[..], ADOBE_MARKER, rest].concat()
            }
            _ => bytes.clone(),
        });
    let marked: Vec<Vec<u8>> = marked.collect();
    object.put(DataElement::new(
        tags::PIXEL_DATA,
        VR::OB,
        PixelFragmentSequence::new_fragments(marked),
    ));
}

/// Renders a PALETTE COLOR frame through its lookup tables (`SPEC: PS3.3 §C.7.6.3.1.5`). Returns
/// `None` if the instance has no usable palette.
fn render_palette_color(
    object: &DicomObject,
    pixels: &DecodedPixelData<'_>,
) -> Option<DynamicImage> {
    if photometric_interpretation(object) != "PALETTE COLOR" {
        return None;
    }
    let descriptor = object.get(tags::RED_PALETTE_COLOR_LOOKUP_TABLE_DESCRIPTOR)?;
    let descriptor: Vec<i32> = descriptor.to_multi_int().ok()?;
    let count = *descriptor.first()?;
    let first_mapped = *descriptor.get(1)?;
    // The descriptor encodes 65,536 entries as 0.
    let count = usize::try_from(count & 0xffff)
        .ok()
        .filter(|count| *count > 0)
        .unwrap_or(1 << 16);
    let channel = |tag| {
        let bytes = object.get(tag)?.to_bytes().ok()?;
        if bytes.len() < 2 * count {
            return Some(bytes.into_owned());
        }
        let values = bytes.as_chunks::<2>().0;
        // Some implementations store 8-bit entries in the low byte of each 16-bit word.
        let byte_index = usize::from(values.iter().any(|[_, high]| *high > 0));
        Some(values.iter().map(|value| value[byte_index]).collect())
    };
    let channels: [Vec<u8>; 3] = [
        channel(tags::RED_PALETTE_COLOR_LOOKUP_TABLE_DATA)?,
        channel(tags::GREEN_PALETTE_COLOR_LOOKUP_TABLE_DATA)?,
        channel(tags::BLUE_PALETTE_COLOR_LOOKUP_TABLE_DATA)?,
    ];
    let sample_bytes = if pixels.bits_allocated() > 8 { 2 } else { 1 };
    let to_rgb = |value: &[u8]| {
        let value = i32::from(value[0]) | value.get(1).map_or(0, |high| i32::from(*high) << 8);
        let index = usize::try_from(value.saturating_sub(first_mapped))
            .unwrap_or(0)
            .min(count - 1);
        channels
            .each_ref()
            .map(|channel| channel.get(index).copied().unwrap_or_default())
    };
    let bytes = pixels
        .data()
        .chunks_exact(sample_bytes)
        .flat_map(to_rgb)
        .collect();
    RgbImage::from_raw(pixels.columns(), pixels.rows(), bytes).map(DynamicImage::ImageRgb8)
}

/// Converts an 8-bit YBR_FULL frame to RGB (`SPEC: PS3.3 §C.7.6.3.1.2`), and returns `None` for any
/// other frame. The conversion in `dicom_pixeldata` computes the green channel incorrectly.
fn render_ybr_full(pixels: &DecodedPixelData<'_>) -> Option<DynamicImage> {
    let data = pixels.data();
    let pixel_count = pixels.columns() as usize * pixels.rows() as usize;
    let is_ybr = *pixels.photometric_interpretation() == PhotometricInterpretation::YbrFull;
    if !is_ybr || pixels.bits_allocated() != 8 || data.len() < 3 * pixel_count {
        return None;
    }
    let (pixel_stride, sample_stride) =
        if pixels.planar_configuration() == PlanarConfiguration::Standard {
            (3, 1)
        } else {
            (1, pixel_count)
        };
    let to_rgb = |pixel: usize| {
        let [y, blue, red] =
            [0, 1, 2].map(|sample| i32::from(data[pixel * pixel_stride + sample * sample_stride]));
        let blue = blue - 128;
        let red = red - 128;
        let offsets_per_mille = [1_402 * red, -344 * blue - 714 * red, 1_772 * blue];
        offsets_per_mille.map(|offset| {
            u8::try_from(((1_000 * y + offset + 500) / 1_000).max(0)).unwrap_or(u8::MAX)
        })
    };
    RgbImage::from_raw(
        pixels.columns(),
        pixels.rows(),
        (0..pixel_count).flat_map(to_rgb).collect(),
    )
    .map(DynamicImage::ImageRgb8)
}

/// Returns the center and width of a window that spans all pixel values. Returns `None` unless the
/// frame is 16-bit grayscale and has neither a window nor a VOI LUT.
fn full_range_window(object: &DicomObject, pixels: &DecodedPixelData<'_>) -> Option<(f64, f64)> {
    let has_voi =
        matches!(pixels.window(), Ok(Some(_))) || object.get(tags::VOILUT_SEQUENCE).is_some();
    if has_voi || pixels.samples_per_pixel() != 1 || pixels.bits_allocated() != 16 {
        return None;
    }
    let values = pixels.to_vec::<f32>().ok()?.into_iter().map(f64::from);
    let (low, high) = values.fold((f64::MAX, f64::MIN), |(low, high), value| {
        (low.min(value), high.max(value))
    });
    Some((low.midpoint(high), high - low))
}

/// Expands each 4:2:2 group of two luma and two chroma samples into two YBR_FULL pixels.
fn upsample_chroma(bytes: &[u8]) -> Vec<u8> {
    let pairs = bytes.as_chunks::<4>().0.iter();
    pairs
        .flat_map(|[first, second, blue, red]| [*first, *blue, *red, *second, *blue, *red])
        .collect()
}

impl FrameSource {
    /// Decodes only this frame, and passes its pixels to `consume`.
    fn decode_with<T>(
        self,
        mut object: DicomObject,
        consume: impl FnOnce(&DicomObject, &DecodedPixelData<'_>) -> Result<T, String>,
    ) -> Result<T, String> {
        let frame = match self {
            Self::InFile { frame } => frame,
            Self::Extracted {
                bytes,
                is_encapsulated,
            } => {
                object.put(DataElement::new(
                    tags::NUMBER_OF_FRAMES,
                    VR::IS,
                    PrimitiveValue::from("1"),
                ));
                let bytes = bytes.to_vec();
                if is_encapsulated {
                    let fragments = PixelFragmentSequence::new_fragments(vec![bytes]);
                    object.put(DataElement::new(tags::PIXEL_DATA, VR::OB, fragments));
                } else {
                    let is_subsampled = photometric_interpretation(&object) == YBR_FULL_422;
                    let bytes = if is_subsampled {
                        upsample_chroma(&bytes)
                    } else {
                        bytes
                    };
                    if is_subsampled {
                        let full = PrimitiveValue::from("YBR_FULL");
                        object.put(DataElement::new(
                            tags::PHOTOMETRIC_INTERPRETATION,
                            VR::CS,
                            full,
                        ));
                    }
                    object.put(DataElement::new(
                        tags::PIXEL_DATA,
                        VR::OW,
                        PrimitiveValue::U8(bytes.into()),
                    ));
                }
                0
            }
        };
        mark_jpeg_as_rgb(&mut object);
        if decoder_preserves_color_space(&object) {
            decompress(&mut object)?;
        }
        let pixels = object
            .decode_pixel_data_frame(frame)
            .map_err(|error| format!("cannot decode the pixel data: {error}"))?;
        consume(&object, &pixels)
    }
}

/// Returns the uncompressed pixel data of a frame, encoded as in Explicit VR Little Endian.
///
/// # Errors
///
/// Returns a message for the user if the file is too large or cannot be read or decoded.
pub async fn decode_frame(file: InputFile, frame: FrameSource) -> Result<Bytes, String> {
    let to_native = |object: &DicomObject, pixels: &DecodedPixelData<'_>| {
        let bits = object
            .get(tags::BITS_ALLOCATED)
            .and_then(|bits| bits.to_int::<u16>().ok());
        if bits != Some(1) {
            return Ok(pixels.data().to_vec().into());
        }
        // Pack eight pixels into each byte, with the first pixel in the lowest bit (`SPEC: PS3.5
        // §8.1.1`).
        let pack_bits = |group: &[u8]| {
            group
                .iter()
                .rev()
                .fold(0_u8, |packed, pixel| packed << 1 | u8::from(*pixel != 0))
        };
        Ok(pixels.data().chunks(8).map(pack_bits).collect())
    };
    run_conversion(file, move |object| frame.decode_with(object, to_native)).await
}

/// Renders a frame as a JPEG or PNG image.
///
/// # Errors
///
/// Returns a message for the user if the file is too large or cannot be read, decoded or rendered.
pub async fn render_frame(
    file: InputFile,
    frame: FrameSource,
    options: RenderOptions,
) -> Result<Bytes, String> {
    let render = move |object: &DicomObject, pixels: &DecodedPixelData<'_>| {
        if let Some(image) =
            render_palette_color(object, pixels).or_else(|| render_ybr_full(pixels))
        {
            return encode_image(&image, options);
        }
        let window = match options.window.or_else(|| full_range_window(object, pixels)) {
            Some((center, width)) => VoiLutOption::Custom(WindowLevel {
                center,
                width: width.max(1.0),
            }),
            None => VoiLutOption::Default,
        };
        let convert_options = ConvertOptions::new().with_voi_lut(window).force_8bit();
        let image = pixels.to_dynamic_image_with_options(0, &convert_options);
        encode_image(
            &image.map_err(|error| format!("cannot render the frame: {error}"))?,
            options,
        )
    };
    run_conversion(file, move |object| frame.decode_with(object, render)).await
}

fn encode_image(image: &DynamicImage, options: RenderOptions) -> Result<Bytes, String> {
    let resized;
    let image = match options.max_size {
        Some((width, height)) if width < image.width() || height < image.height() => {
            resized = image.resize(width.max(1), height.max(1), FilterType::Triangle);
            &resized
        }
        _ => image,
    };
    let mut output = std::io::Cursor::new(Vec::new());
    let result = if options.png {
        image.write_to(&mut output, ImageFormat::Png)
    } else {
        image.write_with_encoder(JpegEncoder::new_with_quality(
            &mut output,
            options.quality.clamp(1, 100),
        ))
    };
    result.map_err(|error| format!("cannot encode the result: {error}"))?;
    Ok(output.into_inner().into())
}
