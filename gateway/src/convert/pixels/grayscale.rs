//! The grayscale pipeline (`SPEC: PS3.3 §C.11`, `SPEC: PS3.4 §N.2`).
//!
//! ```text
//! stored value -> modality transform -> VOI transform -> polarity -> 8-bit gray level
//! ```

use std::ops::RangeInclusive;

use pacsvault_dicom::{Encoding, dataset::DataSet, tags};

use super::{
    lut::Lut,
    select::{Attributes, Selection},
};
use crate::convert::job::{RenderOptions, WindowFunction};

/// In X-Ray Angiographic and Radiofluoroscopic images, the Modality LUT restores the X-ray
/// intensity for measurements, and the window applies to the stored values (`SPEC: PS3.3
/// §C.8.7.1.1.2`).
const CLASSES_WITHOUT_MODALITY_TRANSFORM: [&str; 2] = [
    "1.2.840.10008.5.1.4.1.1.12.1",
    "1.2.840.10008.5.1.4.1.1.12.2",
];

/// Converts stored values to the units of the modality, such as Hounsfield units.
enum ModalityTransform {
    Rescale { slope: f64, intercept: f64 },
    Table(Lut),
}

/// Maps the values of interest (VOI) to the range from 0 to 1.
enum VoiTransform {
    /// Invariant: `width` is not negative.
    Linear {
        low: f64,
        width: f64,
    },
    /// Invariant: `width` is positive.
    Sigmoid {
        center: f64,
        width: f64,
    },
    Table(Lut),
}

/// Returns the 8-bit gray level of each pixel of a monochrome frame, and the center and width of the
/// window that was applied. For a VOI LUT, the window spans the values of the frame.
pub fn gray_levels(
    selection: &Selection,
    options: RenderOptions,
) -> anyhow::Result<(Vec<u8>, [f64; 2])> {
    let layout = &selection.frame.layout;
    let attributes = &selection.attributes;
    let values = || (0..layout.pixel_count()).map(|index| stored_value(selection, index));
    let modality = ModalityTransform::new(attributes, layout.is_signed)?;
    let padding = padding_range(&attributes.top_level, layout.is_signed);
    let is_padding = |value: &f64| padding.as_ref().is_some_and(|range| range.contains(value));
    let image_values = || values().filter(|value| value.is_finite() && !is_padding(value));

    let value_count = 2_f64.powi(layout.bits_stored.into());
    let lowest = if layout.is_signed {
        -value_count / 2.0
    } else {
        0.0
    };
    let possible = modality.output_range(lowest..=lowest + value_count - 1.0);
    let requested = options
        .window
        .and_then(|(center, width)| VoiTransform::window(center, width, options.window_function));
    let specified = match requested {
        Some(window) => Some(window),
        None => VoiTransform::from_attributes(attributes, *possible.start() < 0.0)?,
    };
    let voi = specified.unwrap_or_else(|| {
        // Deeper images use only a small part of the possible values, and would lack contrast.
        VoiTransform::spanning(if layout.bits_stored <= 8 {
            possible
        } else {
            range_of(image_values().map(|value| modality.apply(value)))
        })
    });

    // Padding must lie outside the range of the image (`SPEC: PS3.3 §C.7.5.1.1.2`). Otherwise the
    // attribute is wrong, and hiding those pixels would hide anatomy.
    let hides_padding = padding.as_ref().is_some_and(|padding| {
        let image = range_of(image_values());
        padding.end() < image.start() || padding.start() > image.end()
    });
    // INVERSE restates that an image is MONOCHROME1, so the two do not cancel each other.
    let is_inverted = layout.photometric == "MONOCHROME1"
        || attributes.top_level.ascii(tags::PRESENTATION_LUT_SHAPE) == "INVERSE";
    let gray_level = |value: f64| {
        if hides_padding && is_padding(&value) {
            return 0;
        }
        let fraction = voi.apply(modality.apply(value));
        to_byte(if is_inverted {
            1.0 - fraction
        } else {
            fraction
        })
    };
    let linear = |low: f64, width: f64| [low + (width + 1.0) / 2.0, width + 1.0];
    let window = match voi {
        VoiTransform::Linear { low, width } => linear(low, width),
        VoiTransform::Sigmoid { center, width } => [center, width],
        VoiTransform::Table(_) => {
            let range = range_of(image_values().map(|value| modality.apply(value)));
            linear(*range.start(), range.end() - range.start())
        }
    };
    Ok((values().map(gray_level).collect(), window))
}

/// Converts a fraction from 0 to 1 to the nearest 8-bit level.
#[allow(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the conversion saturates, and maps NaN to 0"
)]
pub fn to_byte(fraction: f64) -> u8 {
    (fraction * 255.0 + 0.5) as u8
}

impl ModalityTransform {
    fn new(attributes: &Attributes, has_signed_input: bool) -> anyhow::Result<Self> {
        let class = attributes.top_level.ascii(tags::SOP_CLASS_UID);
        let source = if CLASSES_WITHOUT_MODALITY_TRANSFORM.contains(&class.as_str()) {
            &DataSet::default()
        } else {
            attributes.functional_group(tags::PIXEL_VALUE_TRANSFORMATION_SEQUENCE)
        };
        let table = Lut::from_sequence(source, tags::MODALITY_LUT_SEQUENCE, has_signed_input)?;
        let rescale = Self::Rescale {
            slope: first_decimal(source, tags::RESCALE_SLOPE)
                .filter(|slope| *slope != 0.0)
                .unwrap_or(1.0),
            intercept: first_decimal(source, tags::RESCALE_INTERCEPT).unwrap_or(0.0),
        };
        Ok(table.map_or(rescale, Self::Table))
    }

    fn apply(&self, value: f64) -> f64 {
        match self {
            Self::Rescale { slope, intercept } => value * slope + intercept,
            Self::Table(table) => table.get(value),
        }
    }

    fn output_range(&self, input: RangeInclusive<f64>) -> RangeInclusive<f64> {
        match self {
            Self::Rescale { .. } => {
                range_of([self.apply(*input.start()), self.apply(*input.end())].into_iter())
            }
            Self::Table(table) => 0.0..=table.output_max(),
        }
    }
}

impl VoiTransform {
    /// Returns the first VOI LUT of the frame, or else its first window, if it has either.
    fn from_attributes(
        attributes: &Attributes,
        has_signed_input: bool,
    ) -> anyhow::Result<Option<Self>> {
        let source = attributes.functional_group(tags::FRAME_VOILUT_SEQUENCE);
        let function = match source.ascii(tags::VOILUT_FUNCTION).as_str() {
            "LINEAR_EXACT" => WindowFunction::LinearExact,
            "SIGMOID" => WindowFunction::Sigmoid,
            _ => WindowFunction::Linear,
        };
        let window = first_decimal(source, tags::WINDOW_CENTER)
            .zip(first_decimal(source, tags::WINDOW_WIDTH))
            .and_then(|(center, width)| Self::window(center, width, function));
        match Lut::from_sequence(source, tags::VOILUT_SEQUENCE, has_signed_input) {
            Ok(Some(table)) => Ok(Some(Self::Table(table))),
            // A window is an equivalent alternative to a table that is malformed.
            Err(error) if window.is_none() => Err(error),
            _ => Ok(window),
        }
    }

    /// Returns `None` unless `width` is positive (`SPEC: PS3.3 §C.11.2.1.2`).
    fn window(center: f64, width: f64, function: WindowFunction) -> Option<Self> {
        let low = center - width / 2.0;
        (width > 0.0).then_some(match function {
            WindowFunction::Sigmoid => Self::Sigmoid { center, width },
            WindowFunction::Linear if width >= 1.0 => Self::Linear {
                low,
                width: width - 1.0,
            },
            // LINEAR is not defined for narrower windows, which occur with fractional values.
            WindowFunction::Linear | WindowFunction::LinearExact => Self::Linear { low, width },
        })
    }

    fn spanning(range: RangeInclusive<f64>) -> Self {
        Self::Linear {
            low: *range.start(),
            width: (range.end() - range.start()).max(0.0),
        }
    }

    fn apply(&self, value: f64) -> f64 {
        match self {
            Self::Linear { low, .. } if value <= *low => 0.0,
            Self::Linear { low, width } => ((value - low) / width).clamp(0.0, 1.0),
            Self::Sigmoid { center, width } => {
                1.0 / (1.0 + (-4.0 * (value - center) / width).exp())
            }
            Self::Table(table) => table.get(value) / table.output_max(),
        }
    }
}

fn stored_value(selection: &Selection, index: usize) -> f64 {
    let frame = &selection.frame;
    if !selection.is_float {
        return frame.stored_value(index) as f64;
    }
    let bits = frame.raw_sample(index);
    match u32::try_from(bits) {
        Ok(bits) if frame.layout.bits_allocated == 32 => f32::from_bits(bits).into(),
        _ => f64::from_bits(bits),
    }
}

/// Returns the stored values that mark pixels as not being part of the image.
fn padding_range(attributes: &DataSet, is_signed: bool) -> Option<RangeInclusive<f64>> {
    let value = |tag| {
        let bits = attributes.u16(tag, Encoding::EXPLICIT_LITTLE)?;
        Some(if is_signed {
            f64::from(bits.cast_signed())
        } else {
            f64::from(bits)
        })
    };
    let padding = value(tags::PIXEL_PADDING_VALUE)?;
    let limit = value(tags::PIXEL_PADDING_RANGE_LIMIT).unwrap_or(padding);
    Some(padding.min(limit)..=padding.max(limit))
}

fn range_of(values: impl Iterator<Item = f64>) -> RangeInclusive<f64> {
    values.fold(f64::MAX..=f64::MIN, |range, value| {
        range.start().min(value)..=range.end().max(value)
    })
}

fn first_decimal(attributes: &DataSet, tag: u32) -> Option<f64> {
    let text = attributes.ascii(tag);
    let number: f64 = text.split('\\').next()?.trim().parse().ok()?;
    number.is_finite().then_some(number)
}
