//! Decodes, transcodes and renders pixel data. This code runs only in a decoder process (see
//! [`super::worker`]), because it calls libraries that are not hardened against hostile input.
//!
//! # Invariants
//!
//! - A decoder receives only files whose sequence nesting has been validated, so a file cannot
//!   overflow the stack.
//! - A decoder receives only frames whose codestream header agrees with the DICOM attributes.

use std::io::{Read, Write};

use bytes::Bytes;
use dicom_core::{DataElement, PrimitiveValue, VR, value::PixelFragmentSequence};
use dicom_dictionary_std::tags;
use dicom_encoding::adapters::PixelDataObject;
use dicom_object::{FileDicomObject, InMemDicomObject, OpenFileOptions, file::ReadPreamble};
use dicom_pixeldata::{
    ConvertOptions, DecodedPixelData, PhotometricInterpretation, PixelDecoder, PlanarConfiguration,
    Transcode, VoiLutOption, WindowLevel,
    image::{DynamicImage, ImageFormat, RgbImage, codecs::jpeg::JpegEncoder, imageops::FilterType},
};
use dicom_transfer_syntax_registry::{TransferSyntaxIndex, TransferSyntaxRegistry};
use flate2::read::DeflateDecoder;
use pacsvault_dicom::{
    codestream::{self, Dimensions, Format},
    parser::strict,
    part10::{FileMeta, locate_data_set},
    transfer_syntax,
};

use super::job::{FrameSelector, INFLATED_BYTES_MAX, Operation, RenderOptions};

/// The photometric interpretation with 4:2:2 chroma subsampling, in which two pixels share their
/// chroma samples.
pub const YBR_FULL_422: &str = "YBR_FULL_422";

type DicomObject = FileDicomObject<InMemDicomObject>;

/// Performs `operation` on `input`, and writes the result to `output`.
///
/// # Errors
///
/// Returns a message for the user if the input cannot be parsed, decoded or encoded.
pub fn convert(operation: &Operation, input: Bytes, output: &mut dyn Write) -> Result<(), String> {
    let result = match operation {
        Operation::Transcode { target_syntax } => return transcode(input, target_syntax, output),
        Operation::Decode { frame } => decode_with(*frame, input, native_pixels)?,
        Operation::Render { frame, options } => decode_with(*frame, input, |object, pixels| {
            render(object, pixels, *options)
        })?,
    };
    output
        .write_all(&result)
        .map_err(|error| format!("cannot write the result: {error}"))
}

/// Parses a file after validating that its nesting cannot overflow the stack.
fn parse_validated(file: Bytes) -> Result<DicomObject, String> {
    let (mut syntax, data_offset) =
        locate_data_set(&file).ok_or("the File Meta Information is missing or invalid")?;
    let mut data = file.slice(data_offset..);
    if syntax == transfer_syntax::DEFLATED {
        let mut inflater = DeflateDecoder::new(&data[..]).take(INFLATED_BYTES_MAX);
        let mut inflated = Vec::new();
        inflater
            .read_to_end(&mut inflated)
            .map_err(|error| format!("cannot inflate the data set: {error}"))?;
        if inflater.limit() == 0 {
            return Err(format!(
                "the inflated data set exceeds the transcoding limit of {} MiB",
                INFLATED_BYTES_MAX >> 20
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

/// Checks that the codestream of the zero-based `frame` has the dimensions that the attributes
/// declare. A decoder allocates memory for the dimensions in the codestream, whereas the limits of
/// the conversion are derived from the attributes.
fn check_dimensions(object: &DicomObject, frame: u32) -> Result<(), String> {
    let Some(format) = Format::of_syntax(object.meta().transfer_syntax()) else {
        return Ok(());
    };
    // Without an offset table, a frame that consists of several fragments cannot be located before
    // the preceding frames are decoded. Only the limits of the process apply to such a frame.
    let Some(bytes) = object.frame_pixel_data(frame) else {
        return Ok(());
    };
    let (Some(columns), Some(rows), Some(samples)) =
        (object.cols(), object.rows(), object.samples_per_pixel())
    else {
        return Err("Rows, Columns or Samples per Pixel is missing".to_owned());
    };
    let declared = Dimensions {
        columns: columns.into(),
        rows: rows.into(),
        samples_per_pixel: Some(samples),
    };
    codestream::check(format, &bytes, declared).map_err(|error| error.to_string())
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
    let frame_count = object.number_of_frames().unwrap_or(1);
    // Each frame has at least one fragment, which bounds this loop by the size of the file.
    for frame in 0..frame_count.min(object.number_of_fragments().unwrap_or(0)) {
        check_dimensions(object, frame)?;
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

/// Writes the data set of `file` in the uncompressed transfer syntax `target_syntax`.
fn transcode(file: Bytes, target_syntax: &str, output: &mut dyn Write) -> Result<(), String> {
    let mut object = parse_validated(file)?;
    mark_jpeg_as_rgb(&mut object);
    let target = TransferSyntaxRegistry
        .get(target_syntax)
        .ok_or_else(|| format!("encoding transfer syntax {target_syntax} is not supported"))?;
    decompress(&mut object)?;
    object
        .write_dataset_with_ts(output, target)
        .map_err(|error| format!("cannot encode the result: {error}"))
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

/// Makes `bytes` the only frame of an object that was parsed without its pixel data.
fn insert_frame(object: &mut DicomObject, bytes: Bytes, is_encapsulated: bool) {
    object.put(DataElement::new(
        tags::NUMBER_OF_FRAMES,
        VR::IS,
        PrimitiveValue::from("1"),
    ));
    let mut bytes = Vec::from(bytes);
    if is_encapsulated {
        let fragments = PixelFragmentSequence::new_fragments(vec![bytes]);
        object.put(DataElement::new(tags::PIXEL_DATA, VR::OB, fragments));
        return;
    }
    if photometric_interpretation(object) == YBR_FULL_422 {
        bytes = upsample_chroma(&bytes);
        object.put(DataElement::new(
            tags::PHOTOMETRIC_INTERPRETATION,
            VR::CS,
            PrimitiveValue::from("YBR_FULL"),
        ));
    }
    object.put(DataElement::new(
        tags::PIXEL_DATA,
        VR::OW,
        PrimitiveValue::U8(bytes.into()),
    ));
}

/// Decodes only the selected frame of `input`, and passes its pixels to `consume`.
fn decode_with(
    selector: FrameSelector,
    mut input: Bytes,
    consume: impl FnOnce(&DicomObject, &DecodedPixelData<'_>) -> Result<Bytes, String>,
) -> Result<Bytes, String> {
    let (mut object, frame) = match selector {
        FrameSelector::InFile { frame } => (parse_validated(input)?, frame),
        FrameSelector::Appended {
            size_bytes,
            is_encapsulated,
        } => {
            let header_bytes = input.len().checked_sub(size_bytes);
            let bytes = input.split_off(header_bytes.ok_or("the frame is incomplete")?);
            let mut object = parse_validated(input)?;
            insert_frame(&mut object, bytes, is_encapsulated);
            (object, 0)
        }
    };
    mark_jpeg_as_rgb(&mut object);
    if decoder_preserves_color_space(&object) {
        decompress(&mut object)?;
    }
    check_dimensions(&object, frame)?;
    let pixels = object
        .decode_pixel_data_frame(frame)
        .map_err(|error| format!("cannot decode the pixel data: {error}"))?;
    consume(&object, &pixels)
}

/// Returns the pixels of a frame, encoded as in Explicit VR Little Endian.
fn native_pixels(object: &DicomObject, pixels: &DecodedPixelData<'_>) -> Result<Bytes, String> {
    if object.bits_allocated() != Some(1) {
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
}

/// Renders a frame as a JPEG or PNG image.
fn render(
    object: &DicomObject,
    pixels: &DecodedPixelData<'_>,
    options: RenderOptions,
) -> Result<Bytes, String> {
    if let Some(image) = render_palette_color(object, pixels).or_else(|| render_ybr_full(pixels)) {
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
    let image = pixels
        .to_dynamic_image_with_options(0, &convert_options)
        .map_err(|error| format!("cannot render the frame: {error}"))?;
    encode_image(&image, options)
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
