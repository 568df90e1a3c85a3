//! Renders one frame as a JPEG or PNG image with eight bits per sample.

use std::io::Cursor;

use anyhow::{Context, bail};
use image::{
    DynamicImage, GrayImage, ImageFormat, RgbImage, codecs::jpeg::JpegEncoder, imageops::FilterType,
};

use super::{
    grayscale::{gray_levels, to_byte},
    layout::{Frame, RGB, YBR_FULL},
    lut::Lut,
    select::Selection,
};
use crate::convert::job::RenderOptions;

/// Returns the image, followed by the center and the width of its window as little-endian 64-bit
/// floating-point numbers. Both are 0 for a color image.
pub fn render(mut selection: Selection, options: RenderOptions) -> anyhow::Result<Vec<u8>> {
    selection.frame = selection.frame.into_interleaved()?;
    let layout = &selection.frame.layout;
    let width = layout.columns.into();
    let height = layout.rows.into();
    let color = |levels| RgbImage::from_raw(width, height, levels).map(DynamicImage::from);
    let mut window = [0.0; 2];
    let image = match (layout.samples_per_pixel, layout.photometric.as_str()) {
        (1, "MONOCHROME1" | "MONOCHROME2") => {
            let levels;
            (levels, window) = gray_levels(&selection, options)?;
            GrayImage::from_raw(width, height, levels).map(DynamicImage::from)
        }
        (1, "PALETTE COLOR") => color(apply_palette(&selection)?),
        (3, RGB) => color(color_levels(selection.frame)),
        (3, YBR_FULL) => color(ybr_to_rgb(color_levels(selection.frame))),
        _ => bail!("rendering this Photometric Interpretation is not supported"),
    };
    let mut output = encode(image.context("the frame is incomplete")?, options)?;
    output.extend(window.map(f64::to_le_bytes).as_flattened());
    Ok(output)
}

fn apply_palette(selection: &Selection) -> anyhow::Result<Vec<u8>> {
    let frame = &selection.frame;
    let channels = Lut::palette(&selection.attributes.top_level, frame.layout.is_signed)?;
    let mut levels = Vec::with_capacity(3 * frame.layout.pixel_count());
    for index in 0..frame.layout.pixel_count() {
        let value = frame.stored_value(index) as f64;
        for channel in &channels {
            levels.push(to_byte(channel.get(value) / channel.output_max()));
        }
    }
    Ok(levels)
}

/// Scales the samples of a color frame to eight bits.
fn color_levels(mut frame: Frame) -> Vec<u8> {
    // Color samples have no sign, whatever Pixel Representation states.
    frame.layout.is_signed = false;
    if frame.layout.bits_allocated == 8 && frame.layout.bits_stored == 8 {
        return frame.bytes;
    }
    let largest = 2_f64.powi(frame.layout.bits_stored.into()) - 1.0;
    (0..frame.layout.sample_count())
        .map(|index| to_byte(frame.stored_value(index) as f64 / largest))
        .collect()
}

/// Converts YBR_FULL pixels to RGB (`SPEC: PS3.3 §C.7.6.3.1.2`).
fn ybr_to_rgb(mut levels: Vec<u8>) -> Vec<u8> {
    for pixel in levels.as_chunks_mut::<3>().0 {
        let luma = i32::from(pixel[0]);
        let blue = i32::from(pixel[1]) - 128;
        let red = i32::from(pixel[2]) - 128;
        let offsets_per_mille = [1_402 * red, -344 * blue - 714 * red, 1_772 * blue];
        *pixel = offsets_per_mille.map(|offset| {
            u8::try_from(((1_000 * luma + offset + 500) / 1_000).max(0)).unwrap_or(u8::MAX)
        });
    }
    levels
}

fn encode(mut image: DynamicImage, options: RenderOptions) -> anyhow::Result<Vec<u8>> {
    if let Some((width, height)) = options.max_size
        && (width < image.width() || height < image.height())
    {
        image = image.resize(width.max(1), height.max(1), FilterType::Triangle);
    }
    let mut output = Cursor::new(Vec::new());
    let result = if options.png {
        image.write_to(&mut output, ImageFormat::Png)
    } else {
        let quality = options.quality.clamp(1, 100);
        image.write_with_encoder(JpegEncoder::new_with_quality(&mut output, quality))
    };
    result.context("cannot encode the result")?;
    Ok(output.into_inner())
}
