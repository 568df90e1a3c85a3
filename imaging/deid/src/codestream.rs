//! Overwrites the comments and the application data in a compressed frame with zeros.
//!
//! JPEG (ITU-T T.81 Annex B), JPEG-LS (T.87 Annex C) and JPEG 2000 (T.800 Annex A) all consist of
//! markers, segments with a length, and entropy-coded data in which no marker can occur. The size
//! of a frame does not change, so it can be streamed in its original fragments.

use crate::error::{Exclusion, require};

const MARKER_PREFIX: u8 = 0xff;
const END_OF_IMAGE: u8 = 0xd9;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Jpeg,
    JpegLs,
    Jpeg2000,
}

/// Cleans one frame.
pub(crate) struct FrameCleaner {
    format: Format,
    state: State,
    /// Whether entropy-coded data can follow the current marker or segment.
    is_in_scan: bool,
}

#[derive(Clone, Copy)]
enum State {
    Start,
    StartMarker,
    BetweenMarkers,
    Marker,
    LengthHigh(Retained),
    LengthLow(Retained, u8),
    /// Within a segment, with the number of bytes that remain.
    Segment(Retained, u16),
    Ended,
}

/// The part of a segment that is kept: a signature, and a number of bytes if the signature matches.
#[derive(Clone, Copy)]
struct Retained {
    signature: &'static [u8],
    parameter_bytes: u16,
}

impl Retained {
    const ALL: Self = Self::new(b"", u16::MAX);
    const NOTHING: Self = Self::new(b"", 0);

    const fn new(signature: &'static [u8], parameter_bytes: u16) -> Self {
        Self {
            signature,
            parameter_bytes,
        }
    }

    /// Cleans one byte, and returns the rule for the rest of the segment.
    fn apply(self, byte: &mut u8) -> Self {
        match self.signature {
            [first, rest @ ..] if *first == *byte => Self::new(rest, self.parameter_bytes),
            [] if self.parameter_bytes > 0 => Self::new(b"", self.parameter_bytes - 1),
            _ => {
                *byte = 0;
                Self::NOTHING
            }
        }
    }
}

impl FrameCleaner {
    pub fn new(format: Format) -> Self {
        Self {
            format,
            state: State::Start,
            is_in_scan: false,
        }
    }

    pub fn has_ended(&self) -> bool {
        matches!(self.state, State::Ended)
    }

    /// Cleans the next bytes of the frame. After an error, `bytes` must be discarded.
    pub fn clean(&mut self, bytes: &mut [u8]) -> Result<(), Exclusion> {
        for byte in bytes {
            self.state = self.next_state(byte)?;
        }
        Ok(())
    }

    fn next_state(&mut self, byte: &mut u8) -> Result<State, Exclusion> {
        let start_marker = match self.format {
            Format::Jpeg | Format::JpegLs => 0xd8,
            Format::Jpeg2000 => 0x4f,
        };
        let segment = |retained, remaining_bytes| match remaining_bytes {
            0 => State::BetweenMarkers,
            _ => State::Segment(retained, remaining_bytes),
        };
        Ok(match self.state {
            State::Start if *byte == MARKER_PREFIX => State::StartMarker,
            State::StartMarker if *byte == start_marker => State::BetweenMarkers,
            State::Start | State::StartMarker => return Err(Exclusion::UnsupportedEncoding),
            State::BetweenMarkers | State::Marker if *byte == MARKER_PREFIX => State::Marker,
            State::BetweenMarkers => {
                require(self.is_in_scan)?;
                State::BetweenMarkers
            }
            State::Marker if *byte == END_OF_IMAGE => State::Ended,
            State::Marker if self.format == Format::Jpeg2000 => {
                self.after_jpeg_2000_marker(*byte)?
            }
            State::Marker => self.after_jpeg_marker(*byte)?,
            State::LengthHigh(retained) => State::LengthLow(retained, *byte),
            State::LengthLow(retained, high) => {
                let length = u16::from_be_bytes([high, *byte]);
                segment(retained, length.checked_sub(2).ok_or(Exclusion::Malformed)?)
            }
            State::Segment(retained, remaining_bytes) => {
                segment(retained.apply(byte), remaining_bytes - 1)
            }
            State::Ended => {
                *byte = 0;
                State::Ended
            }
        })
    }

    fn after_jpeg_marker(&mut self, marker: u8) -> Result<State, Exclusion> {
        const START_OF_SCAN: u8 = 0xda;
        let is_stuffed = marker == 0 || (self.format == Format::JpegLs && marker < 0x80);
        let is_restart = (0xd0..=0xd7).contains(&marker);
        if self.is_in_scan && (is_stuffed || is_restart) {
            return Ok(State::BetweenMarkers);
        }
        self.is_in_scan = marker == START_OF_SCAN;
        Ok(State::LengthHigh(match marker {
            // Frame headers, scan headers and coding tables.
            0xc0..=0xc7 | 0xc9..=0xcf | 0xda..=0xdd | 0xf7 | 0xf8 => Retained::ALL,
            // These three application segments select the color transformation.
            0xe0 => Retained::new(b"JFIF\0", 7),
            0xe8 => Retained::new(b"mrfx", 1),
            0xee => Retained::new(b"Adobe", 7),
            // The other application segments, and comments.
            0xe1..=0xe7 | 0xe9..=0xed | 0xef | 0xfe => Retained::NOTHING,
            _ => return Err(Exclusion::UnsupportedEncoding),
        }))
    }

    fn after_jpeg_2000_marker(&mut self, marker: u8) -> Result<State, Exclusion> {
        const COMMENT: u8 = 0x64;
        const START_OF_TILE: u8 = 0x90;
        const START_OF_PACKET: u8 = 0x91;
        const END_OF_PACKET_HEADER: u8 = 0x92;
        const START_OF_DATA: u8 = 0x93;
        Ok(match (self.is_in_scan, marker) {
            (true, ..START_OF_TILE | END_OF_PACKET_HEADER) | (false, START_OF_DATA) => {
                self.is_in_scan = true;
                State::BetweenMarkers
            }
            (_, START_OF_TILE) => {
                self.is_in_scan = false;
                State::LengthHigh(Retained::ALL)
            }
            // The ranges contain the coding parameters and the tables of lengths.
            (true, START_OF_PACKET) | (false, 0x50..=0x53 | 0x55..=0x59 | 0x5c..=0x61 | 0x63) => {
                State::LengthHigh(Retained::ALL)
            }
            (false, COMMENT) => State::LengthHigh(Retained::NOTHING),
            _ => return Err(Exclusion::UnsupportedEncoding),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_metadata_is_overwritten() {
        // Each `#` is a byte of metadata.
        let cases: [(Format, &[u8]); 3] = [
            (
                Format::Jpeg,
                b"\xff\xd8\xff\xe0\0\x11JFIF\0abcdefg###\xff\xee\0\x04##\xff\xda\0\x03a\
                  b\xff\0c\xff\xd0d\xff\xff\xfe\0\x04##\xff\xd9##",
            ),
            (
                Format::JpegLs,
                b"\xff\xd8\xff\xe8\0\x08mrfx\x01#\xff\xda\0\x02a\xff\x7fb\xff\xd9",
            ),
            (
                Format::Jpeg2000,
                b"\xff\x4f\xff\x64\0\x04##\xff\x90\0\x02\xff\x93a\xff\x64b\xff\x91\0\x04\xff\xd9c\
                  \xff\x90\0\x02\xff\x64\0\x03#\xff\x93d\xff\xd9#",
            ),
        ];
        for (format, frame) in cases {
            let mut cleaner = FrameCleaner::new(format);
            let mut cleaned = frame.to_vec();
            assert_eq!(cleaner.clean(&mut cleaned), Ok(()));
            assert!(cleaner.has_ended());
            let expected: Vec<u8> = frame
                .iter()
                .map(|&byte| if byte == b'#' { 0 } else { byte })
                .collect();
            assert_eq!(cleaned, expected, "{format:?}");
        }
    }

    #[test]
    fn unknown_structure_is_excluded() {
        let cases: [(Format, &[u8]); 4] = [
            (Format::Jpeg, b"\xff\xd8text"),
            (Format::Jpeg, b"\xff\xd8\xff\xf0\0\x06text"),
            (Format::Jpeg, b"\xff\xd8\xff\xfe\0\x01"),
            (Format::Jpeg2000, b"\0\0\0\x0cjP  "),
        ];
        for (format, frame) in cases {
            let mut bytes = frame.to_vec();
            assert!(FrameCleaner::new(format).clean(&mut bytes).is_err());
        }
    }
}
