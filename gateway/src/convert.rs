//! Images in another form: written in another transfer syntax, or made visible. Never for what is stored.
//!
//! **Invariants.** Decoders see only files whose nesting was checked, a bounded number at once, of a bounded size. One that panics costs its
//! own request. A file is read into memory only when it is its turn, and the turn ends whether or not its peer takes the result.

use std::io::{self, Read};

use bytes::{Bytes, BytesMut};
use dicom_core::{DataElement, PrimitiveValue, VR, value::PixelFragmentSequence};
use dicom_dictionary_std::tags;
use dicom_object::{FileDicomObject, InMemDicomObject, OpenFileOptions, file::ReadPreamble};
use dicom_pixeldata::{
    ConvertOptions, DecodedPixelData, PhotometricInterpretation, PixelDecoder, PlanarConfiguration, Transcode,
    VoiLutOption, WindowLevel,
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

/// Largest file that is read as a whole.
const FILE_BYTES_MAX: u64 = 1 << 30;
/// Files at work at once.
const AT_ONCE: u32 = 4;
/// A file counts once for each so many bytes. A deflated one may have no more when it is inflated.
const PLACE_BYTES: u64 = FILE_BYTES_MAX / AT_ONCE as u64;
/// Photometric interpretation of uncompressed images in which two pixels share their colours.
pub const HALF_COLOURS: &str = "YBR_FULL_422";

static PLACES: Semaphore = Semaphore::const_new(AT_ONCE as usize);

type Object = FileDicomObject<InMemDicomObject>;

/// A file, or its beginning, that has not been read yet.
pub struct File {
    /// Its bytes.
    pub pieces: BoxStream<'static, io::Result<Bytes>>,
    /// How many, about.
    pub size_bytes: u64,
}

/// Reads `file` when it is its turn, and does `work` on it.
async fn at_work<T: Send + 'static>(
    file: File,
    work: impl FnOnce(Object) -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    let places = u32::try_from(file.size_bytes.div_ceil(PLACE_BYTES)).ok().filter(|places| *places <= AT_ONCE);
    let places =
        places.ok_or_else(|| format!("the instance exceeds the transcoding limit of {} MiB", FILE_BYTES_MAX >> 20))?;
    let contradiction = || "the decoder failed on malformed data".to_owned();
    // A task of its own, which ends with its caller: the caller is not polled while its peer reads nothing.
    let mut task = JoinSet::new();
    task.spawn(async move {
        let place = PLACES.acquire_many(places.max(1)).await;
        let file: BytesMut = file.pieces.try_collect().await.map_err(|error| error.to_string())?;
        let work = move || {
            let _place = place;
            work(open(file.freeze())?)
        };
        tokio::task::spawn_blocking(work).await.map_err(|_| contradiction())?
    });
    task.join_next().await.and_then(Result::ok).ok_or_else(contradiction)?
}

/// Reads a file whose nesting is no danger to the stack.
fn open(file: Bytes) -> Result<Object, String> {
    let (mut name, data_at) = locate_data_set(&file).ok_or("the File Meta Information is missing or invalid")?;
    let mut data = file.slice(data_at..);
    if name == transfer_syntax::DEFLATED {
        let (mut inflater, mut plain) = (DeflateDecoder::new(&data[..]).take(PLACE_BYTES), Vec::new());
        inflater.read_to_end(&mut plain).map_err(|error| format!("cannot inflate the data set: {error}"))?;
        if inflater.limit() == 0 {
            return Err(format!("the inflated data set exceeds the transcoding limit of {} MiB", PLACE_BYTES >> 20));
        }
        (name, data) = (transfer_syntax::EXPLICIT_LITTLE.to_owned(), plain.into());
    }
    if !transfer_syntax::decodes(&name) {
        return Err(format!("decoding transfer syntax {name} is not supported"));
    }
    strict::validate(&data, transfer_syntax::encoding(&name)).map_err(|error| error.to_string())?;
    // Behind a beginning of our own, so that the library reads what was checked, and in that form.
    let start = FileMeta::new("0", "0", &name).encode();
    let options = OpenFileOptions::new().read_preamble(ReadPreamble::Always);
    options
        .from_reader(start.as_slice().chain(&data[..]))
        .map_err(|error| format!("cannot parse the data set: {error}"))
}

/// Whether the decoder leaves colours as they are. The library calls all that it has decoded RGB or MONOCHROME2 nevertheless.
fn keeps_colours(object: &Object) -> bool {
    let converts = ["50", "51", "110", "111", "112"].map(|end| format!("1.2.840.10008.1.2.4.{end}"));
    match photometric(object).as_str() {
        "PALETTE COLOR" => true,
        "YBR_FULL" => !converts.iter().any(|name| name == object.meta().transfer_syntax()),
        _ => false,
    }
}

/// Decodes compressed pixel data, and lets the attributes say what they are then.
fn decompress(object: &mut Object) -> Result<(), String> {
    if transfer_syntax::is_plain(object.meta().transfer_syntax()) || object.get(tags::PIXEL_DATA).is_none() {
        return Ok(());
    }
    let colours = object.get(tags::PHOTOMETRIC_INTERPRETATION).filter(|_| keeps_colours(object)).cloned();
    let plain = TransferSyntaxRegistry
        .get(transfer_syntax::EXPLICIT_LITTLE)
        .ok_or("the codec for Explicit VR Little Endian is not available")?;
    let keeps_planes =
        transfer_syntax::lookup(object.meta().transfer_syntax()).is_some_and(|it| it.frame == transfer_syntax::OCTETS);
    object.transcode(plain).map_err(|error| format!("cannot decode the pixel data: {error}"))?;
    object.extend(colours);
    if object.get(tags::PLANAR_CONFIGURATION).is_some() && !keeps_planes {
        object.put(DataElement::new(tags::PLANAR_CONFIGURATION, VR::US, PrimitiveValue::from(0_u16)));
    }
    // A compressed icon has no place in a plain syntax.
    let icon = object.get(tags::ICON_IMAGE_SEQUENCE).and_then(|icons| icons.items()?.first()?.get(tags::PIXEL_DATA));
    if icon.is_some_and(|pixels| pixels.value().fragments().is_some()) {
        object.remove_element(tags::ICON_IMAGE_SEQUENCE);
    }
    Ok(())
}

/// The data set of a file in another, uncompressed transfer syntax.
///
/// # Errors
/// It cannot be decoded; in words for people.
pub async fn rewritten(file: File, to: &str) -> Result<Bytes, String> {
    let to = to.to_owned();
    let work = move |mut object: Object| {
        name_colours(&mut object);
        let target =
            TransferSyntaxRegistry.get(&to).ok_or_else(|| format!("encoding transfer syntax {to} is not supported"))?;
        decompress(&mut object)?;
        let mut data = Vec::new();
        object
            .write_dataset_with_ts(&mut data, target)
            .map_err(|error| format!("cannot encode the result: {error}"))?;
        Ok(Bytes::from(data))
    };
    at_work(file, work).await
}

/// One frame of a [`File`].
pub enum Frame {
    /// The file ends before its pixel data.
    Apart {
        /// Bytes of the frame, as they are stored.
        bytes: Bytes,
        /// They are compressed.
        is_encapsulated: bool,
    },
    /// All of the file, where it is not known what lies where.
    Whole {
        /// Which frame, from 0 on.
        frame: u32,
    },
}

/// How a frame is to look.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Look {
    /// Center and width of the window of values; as the image says, when absent.
    pub window: Option<(f64, f64)>,
    /// Largest width and height.
    pub size: Option<(u32, u32)>,
    /// 1 to 100, of JPEG.
    pub quality: u8,
    /// PNG instead of JPEG.
    pub png: bool,
}

fn photometric(object: &Object) -> String {
    let value = object.get(tags::PHOTOMETRIC_INTERPRETATION).and_then(|value| value.to_str().ok());
    value.map(|value| value.trim().to_owned()).unwrap_or_default()
}

/// Says in JPEG streams that their colours are red, green and blue, where the data set says so. Decoders go by the stream, and expect
/// brightness and two colours when it is silent.
fn name_colours(object: &mut Object) {
    // "Adobe", a version, two sets of flags, and 0 for "not transformed".
    const MARK: &[u8] = b"\xff\xee\0\x0eAdobe\0\x64\0\0\0\0\0";
    let is_jpeg = ["1.2.840.10008.1.2.4.5", "1.2.840.10008.1.2.4.70"]
        .iter()
        .any(|start| object.meta().transfer_syntax().starts_with(start));
    if !is_jpeg || photometric(object) != "RGB" {
        return;
    }
    let frames = object.get(tags::NUMBER_OF_FRAMES).and_then(|count| count.to_int::<usize>().ok()).unwrap_or(1);
    let fragments = object.get(tags::PIXEL_DATA).and_then(|pixels| pixels.value().fragments());
    // Where it is not clear which frame a fragment is of, they stay where they are.
    let Some(fragments) = fragments.filter(|all| frames == 1 || frames == all.len()) else { return };
    let marked = fragments.iter().map(|bytes| match bytes.strip_prefix(b"\xff\xd8") {
        Some(rest) if !rest[..rest.len().min(4_096)].windows(5).any(|five| five == b"Adobe") => {
            [&b"\xff\xd8"[..], MARK, rest].concat()
        }
        _ => bytes.clone(),
    });
    let marked: Vec<Vec<u8>> = marked.collect();
    object.put(DataElement::new(tags::PIXEL_DATA, VR::OB, PixelFragmentSequence::new_fragments(marked)));
}

/// A picture in the colours of the image's own palette (`SPEC: PS3.3 §C.7.6.3.1.5`); `None` when it has none.
fn coloured(object: &Object, pixels: &DecodedPixelData<'_>) -> Option<DynamicImage> {
    if photometric(object) != "PALETTE COLOR" {
        return None;
    }
    let descriptor = object.get(tags::RED_PALETTE_COLOR_LOOKUP_TABLE_DESCRIPTOR)?;
    let descriptor: Vec<i32> = descriptor.to_multi_int().ok()?;
    let (count, first) = (*descriptor.first()?, *descriptor.get(1)?);
    // 65,536 does not fit, and is written as 0.
    let count = usize::try_from(count & 0xffff).ok().filter(|count| *count > 0).unwrap_or(1 << 16);
    let channel = |tag| {
        let bytes = object.get(tag)?.to_bytes().ok()?;
        if bytes.len() < 2 * count {
            return Some(bytes.into_owned());
        }
        let values = bytes.as_chunks::<2>().0;
        // Some programs write eight bits into sixteen.
        let at = usize::from(values.iter().any(|[_, high]| *high > 0));
        Some(values.iter().map(|value| value[at]).collect())
    };
    let channels: [Vec<u8>; 3] = [
        channel(tags::RED_PALETTE_COLOR_LOOKUP_TABLE_DATA)?,
        channel(tags::GREEN_PALETTE_COLOR_LOOKUP_TABLE_DATA)?,
        channel(tags::BLUE_PALETTE_COLOR_LOOKUP_TABLE_DATA)?,
    ];
    let size = if pixels.bits_allocated() > 8 { 2 } else { 1 };
    let colour = |value: &[u8]| {
        let value = i32::from(value[0]) | value.get(1).map_or(0, |high| i32::from(*high) << 8);
        let at = usize::try_from(value.saturating_sub(first)).unwrap_or(0).min(count - 1);
        channels.each_ref().map(|channel| channel.get(at).copied().unwrap_or_default())
    };
    let bytes = pixels.data().chunks_exact(size).flat_map(colour).collect();
    RgbImage::from_raw(pixels.columns(), pixels.rows(), bytes).map(DynamicImage::ImageRgb8)
}

/// A picture of brightness and two colours (`SPEC: PS3.3 §C.7.6.3.1.2`); `None` of all others. The library gets green wrong.
fn from_ybr(pixels: &DecodedPixelData<'_>) -> Option<DynamicImage> {
    let (data, count) = (pixels.data(), pixels.columns() as usize * pixels.rows() as usize);
    let is_ybr = *pixels.photometric_interpretation() == PhotometricInterpretation::YbrFull;
    if !is_ybr || pixels.bits_allocated() != 8 || data.len() < 3 * count {
        return None;
    }
    let (next_pixel, next_sample) =
        if pixels.planar_configuration() == PlanarConfiguration::Standard { (3, 1) } else { (1, count) };
    let colour = |at: usize| {
        let [y, blue, red] = [0, 1, 2].map(|sample| i32::from(data[at * next_pixel + sample * next_sample]));
        let (blue, red) = (blue - 128, red - 128);
        let thousandths = [1_402 * red, -344 * blue - 714 * red, 1_772 * blue];
        thousandths.map(|more| u8::try_from(((1_000 * y + more + 500) / 1_000).max(0)).unwrap_or(u8::MAX))
    };
    RgbImage::from_raw(pixels.columns(), pixels.rows(), (0..count).flat_map(colour).collect())
        .map(DynamicImage::ImageRgb8)
}

/// Center and width of all values of a grey image that does not say how it is to look.
fn whole_range(object: &Object, pixels: &DecodedPixelData<'_>) -> Option<(f64, f64)> {
    let says = matches!(pixels.window(), Ok(Some(_))) || object.get(tags::VOILUT_SEQUENCE).is_some();
    if says || pixels.samples_per_pixel() != 1 || pixels.bits_allocated() != 16 {
        return None;
    }
    let values = pixels.to_vec::<f32>().ok()?.into_iter().map(f64::from);
    let (low, high) = values.fold((f64::MAX, f64::MIN), |(low, high), value| (low.min(value), high.max(value)));
    Some((low.midpoint(high), high - low))
}

/// Two brightnesses and the colours that they share become two whole pixels.
fn with_full_colours(bytes: &[u8]) -> Vec<u8> {
    let pairs = bytes.as_chunks::<4>().0.iter();
    pairs.flat_map(|[first, second, blue, red]| [*first, *blue, *red, *second, *blue, *red]).collect()
}

impl Frame {
    /// The pixels of this frame alone.
    fn decoded<T>(
        self,
        mut object: Object,
        then: impl FnOnce(&Object, &DecodedPixelData<'_>) -> Result<T, String>,
    ) -> Result<T, String> {
        let frame = match self {
            Self::Whole { frame } => frame,
            Self::Apart { bytes, is_encapsulated } => {
                object.put(DataElement::new(tags::NUMBER_OF_FRAMES, VR::IS, PrimitiveValue::from("1")));
                let bytes = bytes.to_vec();
                if is_encapsulated {
                    let fragments = PixelFragmentSequence::new_fragments(vec![bytes]);
                    object.put(DataElement::new(tags::PIXEL_DATA, VR::OB, fragments));
                } else {
                    let is_halved = photometric(&object) == HALF_COLOURS;
                    let bytes = if is_halved { with_full_colours(&bytes) } else { bytes };
                    if is_halved {
                        let full = PrimitiveValue::from("YBR_FULL");
                        object.put(DataElement::new(tags::PHOTOMETRIC_INTERPRETATION, VR::CS, full));
                    }
                    object.put(DataElement::new(tags::PIXEL_DATA, VR::OW, PrimitiveValue::U8(bytes.into())));
                }
                0
            }
        };
        name_colours(&mut object);
        if keeps_colours(&object) {
            decompress(&mut object)?;
        }
        let pixels =
            object.decode_pixel_data_frame(frame).map_err(|error| format!("cannot decode the pixel data: {error}"))?;
        then(&object, &pixels)
    }
}

/// A frame without compression, as it would stand in Explicit VR Little Endian.
///
/// # Errors
/// It cannot be decoded; in words for people.
pub async fn plain_frame(file: File, frame: Frame) -> Result<Bytes, String> {
    let written = |object: &Object, pixels: &DecodedPixelData<'_>| {
        let bits = object.get(tags::BITS_ALLOCATED).and_then(|bits| bits.to_int::<u16>().ok());
        if bits != Some(1) {
            return Ok(pixels.data().to_vec().into());
        }
        // Eight pixels share a byte, the first one in its lowest bit (`SPEC: PS3.5 §8.1.1`).
        let byte = |eight: &[u8]| eight.iter().rev().fold(0_u8, |byte, pixel| byte << 1 | u8::from(*pixel != 0));
        Ok(pixels.data().chunks(8).map(byte).collect())
    };
    at_work(file, move |object| frame.decoded(object, written)).await
}

/// A frame as a picture.
///
/// # Errors
/// It cannot be decoded; in words for people.
pub async fn picture(file: File, frame: Frame, look: Look) -> Result<Bytes, String> {
    let shown = move |object: &Object, pixels: &DecodedPixelData<'_>| {
        if let Some(image) = coloured(object, pixels).or_else(|| from_ybr(pixels)) {
            return written(&image, look);
        }
        let window = match look.window.or_else(|| whole_range(object, pixels)) {
            Some((center, width)) => VoiLutOption::Custom(WindowLevel { center, width: width.max(1.0) }),
            None => VoiLutOption::Default,
        };
        let options = ConvertOptions::new().with_voi_lut(window).force_8bit();
        let image = pixels.to_dynamic_image_with_options(0, &options);
        written(&image.map_err(|error| format!("cannot render the frame: {error}"))?, look)
    };
    at_work(file, move |object| frame.decoded(object, shown)).await
}

fn written(image: &DynamicImage, look: Look) -> Result<Bytes, String> {
    let smaller;
    let image = match look.size {
        Some((width, height)) if width < image.width() || height < image.height() => {
            smaller = image.resize(width.max(1), height.max(1), FilterType::Triangle);
            &smaller
        }
        _ => image,
    };
    let mut file = std::io::Cursor::new(Vec::new());
    let written = if look.png {
        image.write_to(&mut file, ImageFormat::Png)
    } else {
        image.write_with_encoder(JpegEncoder::new_with_quality(&mut file, look.quality.clamp(1, 100)))
    };
    written.map_err(|error| format!("cannot encode the result: {error}"))?;
    Ok(file.into_inner().into())
}
