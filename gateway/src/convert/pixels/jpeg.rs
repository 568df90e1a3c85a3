//! Decodes JPEG (ITU-T T.81), and decodes and encodes JPEG-LS (ITU-T T.87). Both formats have the
//! same marker segments.

use anyhow::ensure;
use charls::{CharLS, FrameInfo, InterleaveMode};
use jpeg_decoder::{ColorTransform, Decoder};

use super::layout::{Frame, Layout, Samples};

const START_OF_SCAN: u8 = 0xda;
const JFIF_MARKER: u8 = 0xe0;
const ADOBE_MARKER: u8 = 0xee;
const END_OF_IMAGE: &[u8] = b"\xff\xd9";
/// The last code of a JPEG-LS scan ends with at most this many zero bytes.
const CODE_ZERO_BYTES_MAX: usize = 4;

/// Decodes a JPEG frame. The lossy processes produce RGB, and the lossless ones keep the color
/// space.
pub fn decode(codestream: &[u8], declared: &Layout, is_lossy: bool) -> anyhow::Result<Samples> {
    let mut decoder = Decoder::new(codestream);
    if is_lossy && declared.samples_per_pixel == 3 {
        decoder.set_color_transform(if has_ycbcr_components(codestream, declared) {
            ColorTransform::YCbCr
        } else {
            ColorTransform::RGB
        });
    }
    Ok(Samples {
        bytes: decoder.decode()?,
        is_planar: false,
    })
}

/// Decodes a JPEG-LS frame.
pub fn decode_ls(codestream: &[u8]) -> anyhow::Result<Samples> {
    let bytes = CharLS::default()
        .decode(codestream)
        .or_else(|error| decode_ls_without_padding(codestream).ok_or(error))?;
    // If the first scan has a single component, each component has a scan of its own.
    let is_planar = segments(codestream)
        .any(|(marker, content)| marker == START_OF_SCAN && content.first() == Some(&1));
    Ok(Samples { bytes, is_planar })
}

/// Compresses a frame as JPEG-LS without loss, and pads the result to an even length. Color samples
/// are interleaved.
pub fn encode_ls(frame: Frame) -> anyhow::Result<Vec<u8>> {
    ensure!(
        [8, 16].contains(&frame.layout.bits_allocated)
            && [1, 3].contains(&frame.layout.samples_per_pixel),
        "JPEG-LS requires 8 or 16 bits allocated, and 1 or 3 samples per pixel"
    );
    let mut frame = frame.into_interleaved()?;
    frame.normalize_unused_bits();
    let layout = &frame.layout;
    // JPEG-LS has no sign, and many decoders do not extend it. Signed samples therefore keep all
    // their bits. Decoders also derive the size of a sample from the precision.
    let precision = if layout.is_signed || !layout.is_low_aligned() {
        layout.bits_allocated
    } else {
        layout.bits_stored.max(layout.bits_allocated - 7).max(2)
    };
    let mut encoder = CharLS::default();
    if layout.samples_per_pixel > 1 {
        encoder.set_interleave_mode(InterleaveMode::Sample)?;
    }
    let info = FrameInfo {
        width: layout.columns.into(),
        height: layout.rows.into(),
        bits_per_sample: precision.into(),
        component_count: layout.samples_per_pixel.into(),
    };
    let mut codestream = encoder.encode(info, 0, &frame.bytes)?;
    codestream.resize(codestream.len().next_multiple_of(2), 0);
    Ok(codestream)
}

/// Some encoders put zero bytes between the scan and the End of Image marker, usually to reach an
/// even length, and CharLS rejects them. The scan itself can also end with zero bytes, and only
/// decoding shows how many of them it needs.
fn decode_ls_without_padding(codestream: &[u8]) -> Option<Vec<u8>> {
    let end = codestream
        .windows(2)
        .rposition(|pair| pair == END_OF_IMAGE)?;
    // A marker can be preceded by fill bytes.
    let zeros_end = codestream[..end].iter().rposition(|byte| *byte != 0xff)? + 1;
    let zeros_start = codestream[..zeros_end]
        .iter()
        .rposition(|byte| *byte != 0)?
        + 1;
    (zeros_start..zeros_end)
        .take(CODE_ZERO_BYTES_MAX + 1)
        .find_map(|scan_end| {
            let repaired = [&codestream[..scan_end], END_OF_IMAGE].concat();
            CharLS::default().decode(&repaired).ok()
        })
}

/// Returns whether a color frame was converted to YCbCr before compression. Photometric
/// Interpretation is often wrong, so it applies only if the codestream has no explicit statement.
fn has_ycbcr_components(codestream: &[u8], declared: &Layout) -> bool {
    let mut has_jfif_marker = false;
    let mut adobe_transform = None;
    for (marker, content) in segments(codestream) {
        match (marker, content) {
            // A start-of-frame segment whose components are named R, G and B.
            (0xc0..=0xc2, [_, _, _, _, _, 3, b'R', _, _, b'G', _, _, b'B', ..]) => return false,
            (JFIF_MARKER, _) if content.starts_with(b"JFIF") => has_jfif_marker = true,
            (ADOBE_MARKER, _) if content.starts_with(b"Adobe") => adobe_transform = content.get(11),
            _ => {}
        }
    }
    match adobe_transform {
        Some(transform) => *transform != 0,
        None => has_jfif_marker || declared.photometric.starts_with("YBR"),
    }
}

/// Returns the marker and the content of each segment, up to and including the first scan header.
fn segments(codestream: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    let mut rest = codestream.get(2..).unwrap_or_default();
    std::iter::from_fn(move || {
        let is_marker = |pair: &[u8]| pair[0] == 0xff && pair[1] != 0xff && pair[1] != 0;
        let start = rest.windows(2).position(is_marker)?;
        let marker = rest[start + 1];
        let segment = &rest[start + 2..];
        let length = usize::from(u16::from_be_bytes(*segment.first_chunk()?));
        let content = segment.get(2..length)?;
        rest = match marker {
            START_OF_SCAN => &[],
            _ => &segment[length..],
        };
        Some((marker, content))
    })
}
