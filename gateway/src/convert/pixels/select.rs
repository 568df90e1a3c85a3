//! Finds one frame of an instance and the attributes that apply to it, and reads no further.

use std::io::Read;

use anyhow::{Context, ensure};
use pacsvault_dicom::reencode::{ElementReader, Header};
use pacsvault_dicom::{dataset::DataSet, tags};

use super::{
    codec::Codec,
    frames::FrameReader,
    layout::{self, Frame, Layout},
    lut,
};
use crate::convert::job::FrameSelector;

/// The top-level attributes that the grayscale pipeline reads.
const GRAYSCALE_TAGS: [u32; 12] = [
    tags::SOP_CLASS_UID,
    tags::PIXEL_PADDING_VALUE,
    tags::PIXEL_PADDING_RANGE_LIMIT,
    tags::WINDOW_CENTER,
    tags::WINDOW_WIDTH,
    tags::RESCALE_INTERCEPT,
    tags::RESCALE_SLOPE,
    tags::VOILUT_FUNCTION,
    tags::MODALITY_LUT_SEQUENCE,
    tags::VOILUT_SEQUENCE,
    tags::PRESENTATION_LUT_SHAPE,
    tags::SHARED_FUNCTIONAL_GROUPS_SEQUENCE,
];

/// Determines which attributes are needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Pixels,
    Display,
}

/// A decoded frame with its attributes, whose numbers are little endian.
pub struct Selection {
    pub frame: Frame,
    pub attributes: Attributes,
    /// Whether the samples are floating-point numbers.
    pub is_float: bool,
}

/// The attributes that apply to one frame.
#[derive(Default)]
pub struct Attributes {
    pub top_level: DataSet,
    /// The frame's item of the Per-Frame Functional Groups Sequence.
    pub per_frame: DataSet,
}

impl Attributes {
    /// Returns the item of the functional group `tag` that applies to the frame (`SPEC: PS3.3
    /// §C.7.6.16`). Without such a group, the top-level data set has the same attributes.
    pub fn functional_group(&self, tag: u32) -> &DataSet {
        let shared = self
            .top_level
            .items(tags::SHARED_FUNCTIONAL_GROUPS_SEQUENCE);
        std::iter::once(&self.per_frame)
            .chain(shared)
            .find_map(|groups| groups.items(tag).first())
            .unwrap_or(&self.top_level)
    }
}

/// Decodes the frame that `selector` identifies in `input`.
pub fn select(
    input: &mut dyn Read,
    selector: FrameSelector,
    purpose: Purpose,
) -> anyhow::Result<Selection> {
    let (index, prepended) = match selector {
        FrameSelector::InFile { frame } => (frame, None),
        FrameSelector::Prepended { frame, size_bytes } => {
            let mut bytes = vec![0; size_bytes];
            input
                .read_exact(&mut bytes)
                .context("the frame is incomplete")?;
            (frame, Some(bytes))
        }
    };
    // The functional groups of a slide can be far larger than a tile.
    let last_tag = match (purpose, &prepended) {
        (Purpose::Pixels, Some(_)) => tags::PIXEL_REPRESENTATION,
        _ => tags::PIXEL_DATA,
    };
    let mut reader = ElementReader::open(input)?;
    let mut attributes = Attributes::default();
    let mut pixel_header = None;
    while let Some(header) = reader
        .next_header()?
        .filter(|header| header.tag <= last_tag)
    {
        let tag = header.tag;
        if tags::is_pixel_data(tag) {
            pixel_header = Some(header);
            break;
        }
        let is_for_display = GRAYSCALE_TAGS.contains(&tag) || lut::is_palette_attribute(tag);
        if layout::TAGS.contains(&tag) || (purpose == Purpose::Display && is_for_display) {
            let loaded = reader.load(header)?;
            attributes.top_level.elements.extend(loaded.elements);
        } else if purpose == Purpose::Display && tag == tags::PER_FRAME_FUNCTIONAL_GROUPS_SEQUENCE {
            let photometric = attributes.top_level.ascii(tags::PHOTOMETRIC_INTERPRETATION);
            // Only the grayscale pipeline uses functional groups.
            if prepended.is_some() && !photometric.starts_with("MONOCHROME") {
                break;
            }
            attributes.per_frame = load_nth_item(&mut reader, header, index)?;
        } else {
            reader.skip(header)?;
        }
    }
    ensure!(
        prepended.is_some() || pixel_header.is_some(),
        "the instance has no pixel data"
    );
    let layout = Layout::new(&attributes.top_level)?;
    let stored = match (prepended, pixel_header) {
        (None, Some(header)) => {
            let frame_count = layout::frame_count(&attributes.top_level)?;
            ensure!(
                index < frame_count,
                "frame not found: the instance has {frame_count} frames"
            );
            let mut frames = FrameReader::new(&mut reader, header, &layout, frame_count)?;
            for _ in 0..index {
                frames.read_frame(&mut reader)?;
            }
            frames.read_frame(&mut reader)?
        }
        (prepended, _) => prepended.unwrap_or_default(),
    };
    // The input may end before the tag of the pixel data, but only integers have Bits Stored.
    let is_float = match pixel_header {
        Some(header) => header.tag != tags::PIXEL_DATA,
        None => attributes.top_level.get(tags::BITS_STORED).is_none(),
    };
    Ok(Selection {
        is_float: is_float && layout.bits_allocated >= 32,
        frame: Codec::of_syntax(reader.syntax()).decode(stored, &layout)?,
        attributes,
    })
}

/// Consumes a sequence, and returns its item at `index`, or an empty data set if there is none.
fn load_nth_item(
    reader: &mut ElementReader,
    header: Header,
    index: u32,
) -> anyhow::Result<DataSet> {
    reader.enter(header)?;
    let mut selected = DataSet::default();
    let mut position = 0_u64;
    while let Some(item) = reader.next_header()? {
        if position == u64::from(index) {
            selected = reader.load_item(item)?;
        } else {
            reader.skip(item)?;
        }
        position += 1;
    }
    Ok(selected)
}
