//! The positions of the frames of an instance in its file.
//!
//! Native frames follow each other without padding, so a frame of a 1-bit image can start within a
//! byte (`SPEC: PS3.5 §8.1.1`).
//!
//! # Invariants
//!
//! - Finding a frame takes at most logarithmic time. A slide can have 100,000 frames, each of which
//!   is requested separately.
//! - A layout is derived from untrusted input, so no content causes a panic.

use std::ops::Range;

use bytes::Bytes;
use pacsvault_dicom::{
    json::stream::HeaderEncoder,
    parser::{events::ElementLocation, fragments::FragmentScanner},
    tags, transfer_syntax,
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FrameLayout {
    NoPixelData,
    /// The frames are compressed, and locating them requires a scan of the entire file.
    Unscanned,
    /// The pixel data does not match the attributes, or its fragments cannot be assigned to frames.
    Irregular,
    Native(NativeFrames),
    /// The fragments in order. A video counts as one frame.
    Encapsulated(Vec<Fragment>),
}

/// The zero-based index of a frame, followed by the offset and the length of one of its fragments.
pub type Fragment = (u64, u64, u64);

/// Uncompressed pixel data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NativeFrames {
    pub offset: u64,
    /// The length of the value, including its padding.
    pub length: u64,
    /// The size of its big-endian words, or 1 if it is little endian.
    pub word_bytes: u8,
    frame_bits: u64,
    frame_count: u64,
}

/// The position of one frame in native pixel data.
#[derive(Debug, Clone, Copy)]
pub struct NativeFrame {
    first_bit: u64,
    bit_count: u64,
}

impl FrameLayout {
    /// Returns the number of frames, unless only a decoder can determine it.
    pub fn frame_count(&self) -> Option<u64> {
        match self {
            Self::NoPixelData => Some(0),
            Self::Unscanned | Self::Irregular => None,
            Self::Native(frames) => Some(frames.frame_count),
            Self::Encapsulated(fragments) => {
                Some(fragments.last().map_or(0, |last| last.0.saturating_add(1)))
            }
        }
    }

    /// Returns the offset and length of each fragment of the frame with the zero-based `index`.
    pub fn fragments(&self, index: u64) -> impl ExactSizeIterator<Item = (u64, u64)> {
        let all: &[Fragment] = match self {
            Self::Encapsulated(fragments) => fragments,
            Self::NoPixelData | Self::Unscanned | Self::Irregular | Self::Native(_) => &[],
        };
        let rest = &all[all.partition_point(|fragment| fragment.0 < index)..];
        let fragments = &rest[..rest.partition_point(|fragment| fragment.0 == index)];
        fragments.iter().map(|fragment| (fragment.1, fragment.2))
    }

    /// Returns the range of the file that contains the frame with the zero-based `index`.
    pub fn file_range(&self, index: u64) -> Option<Range<u64>> {
        if let Self::Native(frames) = self {
            let (offset, length) = frames.frame(index).byte_range();
            let start = frames.offset.saturating_add(offset);
            return Some(start..start.saturating_add(length));
        }
        let (start, _) = self.fragments(index).next()?;
        let (offset, length) = self.fragments(index).last()?;
        Some(start..offset.saturating_add(length))
    }

    /// Returns the stored size of the frame with the zero-based `index`.
    pub fn frame_bytes(&self, index: u64) -> u64 {
        if let Self::Native(frames) = self {
            return frames.frame_bits.div_ceil(8);
        }
        let lengths = self.fragments(index).map(|(_, length)| length);
        lengths.fold(0, u64::saturating_add)
    }

    pub(crate) fn memory_bytes(&self) -> u64 {
        match self {
            Self::Encapsulated(fragments) => (fragments.capacity() * size_of::<Fragment>()) as u64,
            Self::NoPixelData | Self::Unscanned | Self::Irregular | Self::Native(_) => 0,
        }
    }
}

impl NativeFrames {
    /// Returns the frame with the zero-based `index`.
    pub fn frame(&self, index: u64) -> NativeFrame {
        NativeFrame {
            first_bit: index.saturating_mul(self.frame_bits),
            bit_count: self.frame_bits,
        }
    }
}

impl NativeFrame {
    /// Returns the offset in the pixel data and the length of the bytes that contain the frame.
    pub fn byte_range(self) -> (u64, u64) {
        let length = self
            .bit_count
            .saturating_add(self.first_bit % 8)
            .div_ceil(8);
        (self.first_bit / 8, length)
    }

    /// Turns the bytes of [`NativeFrame::byte_range`] into the frame: moves its first pixel to the
    /// lowest bit of the first byte, and removes the pixels of the adjacent frames.
    pub fn extract(self, bytes: Bytes) -> Bytes {
        if self.bit_count.is_multiple_of(8) {
            return bytes;
        }
        let mut bytes = Vec::from(bytes);
        let shift = self.first_bit % 8;
        if shift > 0 {
            for index in 0..bytes.len() {
                let next = bytes.get(index + 1).copied().unwrap_or(0);
                bytes[index] = bytes[index] >> shift | next << (8 - shift);
            }
        }
        bytes.truncate(usize::try_from(self.bit_count.div_ceil(8)).unwrap_or(usize::MAX));
        if let Some(last) = bytes.last_mut() {
            *last &= u8::MAX >> ((8 - self.bit_count % 8) % 8);
        }
        bytes.into()
    }
}

/// Returns the layout of the native pixel data `pixels` in a file whose data set starts at
/// `data_offset`. `end_offset` is the size of the file, if it is known.
pub(crate) fn native(
    header: &HeaderEncoder,
    pixels: &ElementLocation,
    data_offset: u64,
    end_offset: Option<u64>,
) -> FrameLayout {
    let locate = || {
        let number = |tag| header.first_value(tag)?.as_u64();
        // With 4:2:2 subsampling, each pixel takes two samples on average (`SPEC: PS3.3
        // §C.7.6.3.1.2`).
        let is_subsampled = header
            .first_value(tags::PHOTOMETRIC_INTERPRETATION)
            .is_some_and(|value| value == "YBR_FULL_422" || value == "YBR_PARTIAL_422");
        let samples = if is_subsampled {
            2
        } else {
            number(tags::SAMPLES_PER_PIXEL).unwrap_or(1)
        };
        let bits_allocated = number(tags::BITS_ALLOCATED)?;
        let factors = [number(tags::ROWS)?, number(tags::COLUMNS)?, samples];
        let frame_bits = factors
            .into_iter()
            .try_fold(bits_allocated, u64::checked_mul)?;
        let frame_count = declared_frame_count(header);
        let offset = data_offset + pixels.value_offset;
        let available_bytes = end_offset.unwrap_or(u64::MAX).saturating_sub(offset);
        let length = u64::from(pixels.length?).min(available_bytes);
        let word_bytes = match (pixels.encoding.big_endian, bits_allocated) {
            (false, _) => 1,
            (true, 64) => 8,
            (true, 32) => 4,
            (true, 16) => 2,
            (true, _) if &pixels.vr == b"OW" => 2,
            (true, _) => 1,
        };
        let total_bits = frame_bits.checked_mul(frame_count)?;
        (1..=8 * length)
            .contains(&total_bits)
            .then_some(NativeFrames {
                offset,
                length,
                word_bytes,
                frame_bits,
                frame_count,
            })
    };
    locate().map_or(FrameLayout::Irregular, FrameLayout::Native)
}

/// Returns the layout of the encapsulated pixel data that `scanner` has received.
pub(crate) fn encapsulated(
    header: &HeaderEncoder,
    scanner: FragmentScanner,
    syntax: &str,
) -> FrameLayout {
    let frame_count = match transfer_syntax::video_media_type(syntax) {
        Some(_) => 1,
        None => usize::try_from(declared_frame_count(header)).unwrap_or(usize::MAX),
    };
    let Some(frames) = scanner.finish(frame_count) else {
        return FrameLayout::Unscanned;
    };
    let mut fragments = Vec::with_capacity(frames.iter().map(Vec::len).sum());
    for (frame, index) in frames.into_iter().zip(0..) {
        fragments.extend(
            frame
                .into_iter()
                .map(|(offset, length)| (index, offset, length)),
        );
    }
    if fragments.is_empty() {
        FrameLayout::Irregular
    } else {
        FrameLayout::Encapsulated(fragments)
    }
}

fn declared_frame_count(header: &HeaderEncoder) -> u64 {
    let count = header.first_value(tags::NUMBER_OF_FRAMES);
    count.and_then(|count| count.as_u64()).unwrap_or(1).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pack(bits: &[bool]) -> Vec<u8> {
        let to_byte = |bits: &[bool]| bits.iter().rfold(0, |byte, bit| byte << 1 | u8::from(*bit));
        bits.chunks(8).map(to_byte).collect()
    }

    #[test]
    fn frames_are_split_at_bit_boundaries() {
        let bits: Vec<bool> = (0..300_u32).map(|index| index * index % 7 < 3).collect();
        let pixel_data = pack(&bits);
        let index = |number| usize::try_from(number).expect("a small number");
        for frame_bits in 1..=33 {
            for (expected, frame_index) in bits.chunks_exact(index(frame_bits)).zip(0..) {
                let frame = NativeFrame {
                    first_bit: frame_index * frame_bits,
                    bit_count: frame_bits,
                };
                let (offset, length) = frame.byte_range();
                let bytes = pixel_data[index(offset)..index(offset + length)].to_vec();
                let bytes = frame.extract(bytes.into());
                assert_eq!(
                    bytes,
                    pack(expected),
                    "frame {frame_index} of {frame_bits} bits"
                );
            }
        }
    }
}
