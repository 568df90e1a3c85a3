//! Lookup tables: the Modality LUT, the VOI LUT (`SPEC: PS3.3 §C.11.1.1.1`, `SPEC: PS3.3
//! §C.11.2.1.1`) and color palettes (`SPEC: PS3.3 §C.7.6.3.1.5`).

use anyhow::{Context, bail, ensure};
use pacsvault_dicom::{dataset::DataSet, tags};

const ENTRIES_MAX: usize = 1 << 16;
/// The descriptor, the data and the segmented data of each channel of a palette.
const PALETTE_TAGS: [[u32; 3]; 3] = [
    [
        tags::RED_PALETTE_COLOR_LOOKUP_TABLE_DESCRIPTOR,
        tags::RED_PALETTE_COLOR_LOOKUP_TABLE_DATA,
        tags::SEGMENTED_RED_PALETTE_COLOR_LOOKUP_TABLE_DATA,
    ],
    [
        tags::GREEN_PALETTE_COLOR_LOOKUP_TABLE_DESCRIPTOR,
        tags::GREEN_PALETTE_COLOR_LOOKUP_TABLE_DATA,
        tags::SEGMENTED_GREEN_PALETTE_COLOR_LOOKUP_TABLE_DATA,
    ],
    [
        tags::BLUE_PALETTE_COLOR_LOOKUP_TABLE_DESCRIPTOR,
        tags::BLUE_PALETTE_COLOR_LOOKUP_TABLE_DATA,
        tags::SEGMENTED_BLUE_PALETTE_COLOR_LOOKUP_TABLE_DATA,
    ],
];

/// Invariant: `entries` is not empty, and no entry exceeds `output_max`.
pub struct Lut {
    first_input: f64,
    entries: Vec<u16>,
    output_max: f64,
}

struct Descriptor {
    entry_count: usize,
    first_input: f64,
    entry_bits: u16,
}

impl Lut {
    /// Reads the first item of the sequence `tag`, if there is one. `has_signed_input` specifies
    /// whether the values that are looked up can be negative.
    pub fn from_sequence(
        attributes: &DataSet,
        tag: u32,
        has_signed_input: bool,
    ) -> anyhow::Result<Option<Self>> {
        let Some(item) = attributes.items(tag).first() else {
            return Ok(None);
        };
        let descriptor = Descriptor::new(item, tags::LUT_DESCRIPTOR, has_signed_input)?;
        let entries = descriptor.entries(item.bytes(tags::LUT_DATA));
        Self::new(&descriptor, entries).map(Some)
    }

    /// Reads the red, green and blue channels of a palette.
    pub fn palette(attributes: &DataSet, has_signed_input: bool) -> anyhow::Result<Vec<Self>> {
        let channel = |[descriptor_tag, data_tag, segmented_tag]: [u32; 3]| {
            let descriptor = Descriptor::new(attributes, descriptor_tag, has_signed_input)?;
            let entries = match attributes.bytes(data_tag) {
                [] => expand_segments(attributes.bytes(segmented_tag), descriptor.entry_bits)?,
                data => descriptor.entries(data),
            };
            Self::new(&descriptor, entries)
        };
        let mut channels: Vec<Self> = PALETTE_TAGS
            .into_iter()
            .map(channel)
            .collect::<Result<_, _>>()?;
        // Implementations disagree on whether 8-bit entries belong in the low or the high byte of a
        // 16-bit word, and the descriptor does not reliably show which one was used.
        let mut entries = channels.iter().flat_map(|channel| &channel.entries);
        let output_max = if entries.any(|entry| *entry > 0xff) {
            u16::MAX
        } else {
            0xff
        };
        for channel in &mut channels {
            channel.output_max = output_max.into();
        }
        Ok(channels)
    }

    fn new(descriptor: &Descriptor, mut entries: Vec<u16>) -> anyhow::Result<Self> {
        ensure!(
            entries.len() >= descriptor.entry_count,
            "a lookup table has fewer entries than its descriptor declares"
        );
        entries.truncate(descriptor.entry_count);
        let largest = entries.iter().copied().max().unwrap_or(0);
        let bits = u32::from(descriptor.entry_bits.clamp(8, 16)).max(16 - largest.leading_zeros());
        Ok(Self {
            first_input: descriptor.first_input,
            entries,
            output_max: f64::from((1_u32 << bits) - 1),
        })
    }

    /// Returns the entry for `input`. Inputs outside the table map to its first or last entry.
    pub fn get(&self, input: f64) -> f64 {
        #[allow(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "the conversion saturates, which is the specified behavior"
        )]
        let index = (input - self.first_input) as usize;
        self.entries[index.min(self.entries.len() - 1)].into()
    }

    /// Returns the largest value that an entry can have.
    pub fn output_max(&self) -> f64 {
        self.output_max
    }
}

impl Descriptor {
    fn new(attributes: &DataSet, tag: u32, has_signed_input: bool) -> anyhow::Result<Self> {
        let [entry_count, first_input, entry_bits] = words(attributes.bytes(tag))[..] else {
            bail!("a lookup table has no valid descriptor");
        };
        Ok(Self {
            entry_count: match entry_count {
                0 => ENTRIES_MAX,
                count => count.into(),
            },
            first_input: if has_signed_input {
                first_input.cast_signed().into()
            } else {
                first_input.into()
            },
            entry_bits,
        })
    }

    /// Splits `data` into entries. An 8-bit entry occupies either a byte or a word.
    fn entries(&self, data: &[u8]) -> Vec<u16> {
        if self.entry_bits <= 8 && data.len() < 2 * self.entry_count {
            data.iter().copied().map(u16::from).collect()
        } else {
            words(data)
        }
    }
}

pub fn is_palette_attribute(tag: u32) -> bool {
    PALETTE_TAGS.as_flattened().contains(&tag)
}

fn words(bytes: &[u8]) -> Vec<u16> {
    let pairs = bytes.as_chunks().0.iter();
    pairs.map(|pair| u16::from_le_bytes(*pair)).collect()
}

/// Expands the discrete and linear segments of a palette (`SPEC: PS3.3 §C.7.9.2`).
fn expand_segments(data: &[u8], entry_bits: u16) -> anyhow::Result<Vec<u16>> {
    const DISCRETE: u16 = 0;
    const LINEAR: u16 = 1;
    const INVALID: &str = "a segmented palette is malformed";
    let values = if entry_bits <= 8 {
        data.iter().copied().map(u16::from).collect()
    } else {
        words(data)
    };
    let mut entries: Vec<u16> = Vec::new();
    let mut rest = &values[..];
    while let [kind, length, content @ ..] = rest
        && entries.len() < ENTRIES_MAX
    {
        rest = content;
        match *kind {
            DISCRETE => entries.extend(rest.split_off(..usize::from(*length)).context(INVALID)?),
            LINEAR => {
                let start = u64::from(*entries.last().context(INVALID)?);
                let end = u64::from(*rest.split_off_first().context(INVALID)?);
                let length = u64::from(*length);
                for step in 1..=length {
                    let weighted = start * (length - step) + end * step;
                    entries.push(u16::try_from((weighted + length / 2) / length)?);
                }
            }
            _ => bail!("palettes with indirect segments are not supported"),
        }
    }
    Ok(entries)
}
