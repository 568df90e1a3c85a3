//! Divides pixel data into frames while it is read (`SPEC: PS3.5 §8.1.1`, `SPEC: PS3.5 §A.4`).
//!
//! The offset tables are not used, because they are optional, sometimes wrong, and grow with the
//! number of frames. A compressed frame starts at each fragment that starts a codestream.

use anyhow::{Context, ensure};
use pacsvault_dicom::reencode::{ElementReader, Header, swap_bytes};
use pacsvault_dicom::vr;

use super::{codec::Codec, layout::Layout};

/// The number of bytes that identify the start of a codestream.
const SIGNATURE_BYTES: usize = 8;
const TOO_FEW_FRAMES: &str = "the pixel data has fewer frames than Number of Frames declares";

/// Reads the frames of one pixel data element in order, without decoding them.
pub enum FrameReader {
    Native(NativeFrames),
    Encapsulated(EncapsulatedFrames),
}

pub struct NativeFrames {
    frame_bits: usize,
    /// The size of the words whose bytes must be reversed, or 1.
    swapped_word_bytes: usize,
    unread_bytes: usize,
    /// A frame can end within a byte or a word. These bytes have been read, and contain the start
    /// of the next frame at `carried_bit_offset`.
    carried: Vec<u8>,
    carried_bit_offset: usize,
}

pub struct EncapsulatedFrames {
    codec: Codec,
    is_single_frame: bool,
    /// `None` at the end of the pixel data.
    next_fragment: Option<FragmentStart>,
}

/// A fragment of which only the first bytes have been read.
struct FragmentStart {
    signature: Vec<u8>,
    unread_bytes: usize,
}

impl FrameReader {
    /// Starts to read the pixel data element that begins with `header`.
    pub fn new(
        reader: &mut ElementReader,
        header: Header,
        layout: &Layout,
        frame_count: u32,
    ) -> anyhow::Result<Self> {
        let codec = Codec::of_syntax(reader.syntax());
        ensure!(
            header.length.is_some() == (codec == Codec::Native),
            "the encoding of the pixel data does not match the transfer syntax"
        );
        if let Some(length) = header.length {
            return Ok(Self::Native(NativeFrames {
                frame_bits: layout.frame_bits(),
                swapped_word_bytes: if header.encoding.big_endian {
                    vr::word_size_bytes(header.vr)
                } else {
                    1
                },
                unread_bytes: length as usize,
                carried: Vec::new(),
                carried_bit_offset: 0,
            }));
        }
        let offset_table_bytes = reader.next_fragment()?.context(TOO_FEW_FRAMES)?;
        reader.skip_bytes(offset_table_bytes)?;
        Ok(Self::Encapsulated(EncapsulatedFrames {
            codec,
            is_single_frame: frame_count == 1,
            next_fragment: FragmentStart::read(reader)?,
        }))
    }

    /// Returns the next frame. A native frame is little endian and starts at a byte boundary.
    pub fn read_frame(&mut self, reader: &mut ElementReader) -> anyhow::Result<Vec<u8>> {
        match self {
            Self::Native(frames) => frames.read_frame(reader),
            Self::Encapsulated(frames) => frames.read_frame(reader),
        }
    }

    /// Consumes the rest of the element after the last frame.
    pub fn finish(self, reader: &mut ElementReader) -> anyhow::Result<()> {
        let has_more_frames = match self {
            Self::Native(frames) => {
                reader.skip_bytes(frames.unread_bytes)?;
                // One byte pads the value to an even length.
                frames.unread_bytes > 1 && frames.unread_bytes * 8 >= frames.frame_bits
            }
            Self::Encapsulated(frames) => frames.next_fragment.is_some(),
        };
        ensure!(
            !has_more_frames,
            "the pixel data has more frames than Number of Frames declares"
        );
        Ok(())
    }
}

impl NativeFrames {
    fn read_frame(&mut self, reader: &mut ElementReader) -> anyhow::Result<Vec<u8>> {
        let start_bit = self.carried_bit_offset;
        let end_bit = start_bit + self.frame_bits;
        let mut bytes = std::mem::take(&mut self.carried);
        let carried_bytes = bytes.len();
        let missing_bytes = end_bit
            .div_ceil(8)
            .saturating_sub(carried_bytes)
            .next_multiple_of(self.swapped_word_bytes);
        self.unread_bytes = self
            .unread_bytes
            .checked_sub(missing_bytes)
            .context(TOO_FEW_FRAMES)?;
        reader.append_bytes(missing_bytes, &mut bytes)?;
        swap_bytes(&mut bytes[carried_bytes..], self.swapped_word_bytes);
        self.carried = bytes[end_bit / 8..].to_vec();
        self.carried_bit_offset = end_bit % 8;

        if start_bit > 0 {
            for index in 0..bytes.len() {
                let following = bytes.get(index + 1).copied().unwrap_or(0);
                bytes[index] = bytes[index] >> start_bit | following << (8 - start_bit);
            }
        }
        bytes.truncate(self.frame_bits.div_ceil(8));
        if let Some(last) = bytes.last_mut() {
            *last &= u8::MAX >> (self.frame_bits.next_multiple_of(8) - self.frame_bits);
        }
        Ok(bytes)
    }
}

impl EncapsulatedFrames {
    fn read_frame(&mut self, reader: &mut ElementReader) -> anyhow::Result<Vec<u8>> {
        let mut frame = Vec::new();
        let mut fragment = self.next_fragment.take().context(TOO_FEW_FRAMES)?;
        loop {
            frame.extend_from_slice(&fragment.signature);
            reader.append_bytes(fragment.unread_bytes, &mut frame)?;
            match FragmentStart::read(reader)? {
                Some(next) if self.continues_frame(&next) => fragment = next,
                next => {
                    self.next_fragment = next;
                    return Ok(frame);
                }
            }
        }
    }

    fn continues_frame(&self, fragment: &FragmentStart) -> bool {
        match self.codec.starts_codestream(&fragment.signature) {
            Some(starts_codestream) => !starts_codestream,
            None => self.is_single_frame,
        }
    }
}

impl FragmentStart {
    /// Reads the start of the next fragment that is not empty.
    fn read(reader: &mut ElementReader) -> anyhow::Result<Option<Self>> {
        while let Some(length) = reader.next_fragment()? {
            if length > 0 {
                let mut signature = Vec::new();
                reader.append_bytes(length.min(SIGNATURE_BYTES), &mut signature)?;
                return Ok(Some(Self {
                    unread_bytes: length - signature.len(),
                    signature,
                }));
            }
        }
        Ok(None)
    }
}
