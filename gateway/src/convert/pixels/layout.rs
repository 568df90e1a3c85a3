//! Describes an uncompressed frame (`SPEC: PS3.3 §C.7.6.3`, `SPEC: PS3.5 §8.1`).

use anyhow::{Context, ensure};
use pacsvault_dicom::{Encoding, dataset::DataSet, tags};

/// The photometric interpretation with 4:2:2 chroma subsampling, in which two pixels share their
/// chroma samples.
pub const YBR_FULL_422: &str = "YBR_FULL_422";
pub const YBR_FULL: &str = "YBR_FULL";
pub const RGB: &str = "RGB";

/// The attributes that [`Layout::new`] and [`frame_count`] read, in ascending order.
pub const TAGS: [u32; 10] = [
    tags::SAMPLES_PER_PIXEL,
    tags::PHOTOMETRIC_INTERPRETATION,
    tags::PLANAR_CONFIGURATION,
    tags::NUMBER_OF_FRAMES,
    tags::ROWS,
    tags::COLUMNS,
    tags::BITS_ALLOCATED,
    tags::BITS_STORED,
    tags::HIGH_BIT,
    tags::PIXEL_REPRESENTATION,
];

/// The output of a decoder.
pub struct Samples {
    /// Little-endian samples that all have the same size, which is at least one byte.
    pub bytes: Vec<u8>,
    pub is_planar: bool,
}

/// The arrangement and the meaning of the samples of a frame.
///
/// Invariant: `1 <= bits_stored <= high_bit + 1 <= bits_allocated`, and the frame is not empty.
#[derive(Debug, Clone)]
pub struct Layout {
    pub rows: u16,
    pub columns: u16,
    pub samples_per_pixel: u16,
    pub photometric: String,
    /// Whether each color component is stored in a plane of its own.
    pub is_planar: bool,
    pub bits_allocated: u16,
    pub bits_stored: u16,
    pub high_bit: u16,
    pub is_signed: bool,
}

/// An uncompressed frame in little-endian byte order. A 1-bit frame starts at the lowest bit of the
/// first byte.
///
/// Invariant: `bytes` has exactly the size that `layout` describes.
pub struct Frame {
    pub layout: Layout,
    pub bytes: Vec<u8>,
}

impl Layout {
    pub fn new(attributes: &DataSet) -> anyhow::Result<Self> {
        let number = |tag| attributes.u16(tag, Encoding::EXPLICIT_LITTLE);
        let positive = |tag| number(tag).filter(|number| *number > 0);
        let bits_allocated = number(tags::BITS_ALLOCATED)
            .filter(|bits| [1, 8, 16, 32, 64].contains(bits))
            .context("Bits Allocated must be 1, 8, 16, 32 or 64")?;
        let bits_stored = positive(tags::BITS_STORED)
            .unwrap_or(bits_allocated)
            .min(bits_allocated);
        let samples_per_pixel = positive(tags::SAMPLES_PER_PIXEL).unwrap_or(1);
        Ok(Self {
            rows: positive(tags::ROWS).context("Rows is missing or zero")?,
            columns: positive(tags::COLUMNS).context("Columns is missing or zero")?,
            samples_per_pixel,
            photometric: attributes.ascii(tags::PHOTOMETRIC_INTERPRETATION),
            is_planar: samples_per_pixel > 1 && number(tags::PLANAR_CONFIGURATION) == Some(1),
            bits_allocated,
            bits_stored,
            high_bit: number(tags::HIGH_BIT)
                .filter(|bit| (bits_stored - 1..bits_allocated).contains(bit))
                .unwrap_or(bits_stored - 1),
            is_signed: number(tags::PIXEL_REPRESENTATION) == Some(1),
        })
    }

    pub fn pixel_count(&self) -> usize {
        usize::from(self.rows) * usize::from(self.columns)
    }

    pub fn sample_count(&self) -> usize {
        if self.is_subsampled() {
            self.pixel_count() * 2
        } else {
            self.pixel_count() * usize::from(self.samples_per_pixel)
        }
    }

    /// Returns the size of a sample. A single bit counts as one byte.
    pub fn sample_bytes(&self) -> usize {
        usize::from(self.bits_allocated).div_ceil(8)
    }

    pub fn frame_bits(&self) -> usize {
        self.sample_count() * usize::from(self.bits_allocated)
    }

    pub fn frame_bytes(&self) -> usize {
        self.frame_bits().div_ceil(8)
    }

    /// Returns whether the stored bits are the lowest bits of each sample.
    pub fn is_low_aligned(&self) -> bool {
        self.high_bit + 1 == self.bits_stored
    }

    fn is_subsampled(&self) -> bool {
        self.samples_per_pixel == 3 && self.photometric == YBR_FULL_422
    }
}

impl Frame {
    /// Creates a frame from `bytes`, which may have trailing padding.
    pub fn new(layout: Layout, mut bytes: Vec<u8>) -> anyhow::Result<Self> {
        ensure!(
            bytes.len() >= layout.frame_bytes(),
            "the frame has {} bytes, but the DICOM attributes require {}",
            bytes.len(),
            layout.frame_bytes()
        );
        bytes.truncate(layout.frame_bytes());
        Ok(Self { layout, bytes })
    }

    /// Returns the frame with all samples of each pixel next to each other, and no subsampling.
    pub fn into_interleaved(mut self) -> anyhow::Result<Self> {
        let sample_bytes = self.layout.sample_bytes();
        ensure!(
            self.layout.samples_per_pixel == 1 || self.layout.bits_allocated > 1,
            "a color image cannot have one bit per sample"
        );
        if self.layout.is_subsampled() {
            let mut bytes = Vec::with_capacity(self.bytes.len() / 2 * 3);
            // Each group has two luma samples, and then the two chroma samples that they share.
            for group in self.bytes.chunks_exact(4 * sample_bytes) {
                let (luma, chroma) = group.split_at(2 * sample_bytes);
                for sample in luma.chunks_exact(sample_bytes) {
                    bytes.extend_from_slice(sample);
                    bytes.extend_from_slice(chroma);
                }
            }
            self.bytes = bytes;
            YBR_FULL.clone_into(&mut self.layout.photometric);
        } else if self.layout.is_planar {
            self.bytes = transpose(&self.bytes, self.layout.pixel_count(), sample_bytes);
        }
        self.layout.is_planar = false;
        Self::new(self.layout, self.bytes)
    }

    /// Returns all allocated bits of the sample at `index`.
    pub fn raw_sample(&self, index: usize) -> u64 {
        match self.layout.bits_allocated {
            1 => u64::from(self.bytes[index / 8] >> (index % 8) & 1),
            8 => u64::from(self.bytes[index]),
            16 => u64::from(self.bytes[2 * index]) | u64::from(self.bytes[2 * index + 1]) << 8,
            _ => {
                let size = self.layout.sample_bytes();
                let mut bytes = [0; 8];
                bytes[..size].copy_from_slice(&self.bytes[index * size..][..size]);
                u64::from_le_bytes(bytes)
            }
        }
    }

    /// Returns the stored value of the integer sample at `index`. The bits outside Bits Stored can
    /// have any content, so they are ignored.
    pub fn stored_value(&self, index: usize) -> i64 {
        let top_aligned = self.raw_sample(index) << (63 - self.layout.high_bit);
        let unused_bits = 64 - self.layout.bits_stored;
        if self.layout.is_signed {
            top_aligned.cast_signed() >> unused_bits
        } else {
            (top_aligned >> unused_bits).cast_signed()
        }
    }

    /// Replaces each sample with its stored value, which clears or sign-extends the unused bits.
    /// Does nothing unless the stored bits are the lowest bits.
    pub fn normalize_unused_bits(&mut self) {
        if self.layout.bits_stored == self.layout.bits_allocated || !self.layout.is_low_aligned() {
            return;
        }
        let size = self.layout.sample_bytes();
        for index in 0..self.layout.sample_count() {
            let value = self.stored_value(index).to_le_bytes();
            self.bytes[index * size..][..size].copy_from_slice(&value[..size]);
        }
    }
}

/// Returns Number of Frames. Some implementations write 0 or an empty value for a single frame.
pub fn frame_count(attributes: &DataSet) -> anyhow::Result<u32> {
    let text = attributes.ascii(tags::NUMBER_OF_FRAMES);
    if text.is_empty() {
        return Ok(1);
    }
    let count: u32 = text.parse().ok().context("Number of Frames is invalid")?;
    Ok(count.max(1))
}

/// Transposes a matrix whose rows have `row_length` samples. This converts between color planes and
/// interleaved samples in either direction.
pub fn transpose(bytes: &[u8], row_length: usize, sample_bytes: usize) -> Vec<u8> {
    let row_count = bytes.len() / sample_bytes / row_length;
    let mut transposed = vec![0; bytes.len()];
    for (row, samples) in bytes.chunks_exact(row_length * sample_bytes).enumerate() {
        for (column, sample) in samples.chunks_exact(sample_bytes).enumerate() {
            let offset = (column * row_count + row) * sample_bytes;
            transposed[offset..offset + sample_bytes].copy_from_slice(sample);
        }
    }
    transposed
}
