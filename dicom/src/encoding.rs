//! The binary encodings of data elements: explicit or implicit VR, and the byte order (`SPEC: PS3.5
//! §7`).

use crate::tags;

/// The length of a value that ends with a delimiter.
pub const UNDEFINED_LENGTH: u32 = u32::MAX;

/// The encoding of the elements of a data set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Encoding {
    /// Element headers contain the VR.
    pub explicit: bool,
    /// Numbers start with their most significant byte.
    pub big_endian: bool,
}

impl Encoding {
    /// Implicit VR Little Endian, which every DIMSE command set uses.
    pub const IMPLICIT_LITTLE: Self = Self {
        explicit: false,
        big_endian: false,
    };
    /// Explicit VR Little Endian, which the File Meta Information and most transfer syntaxes use.
    pub const EXPLICIT_LITTLE: Self = Self {
        explicit: true,
        big_endian: false,
    };
    /// Explicit VR Big Endian, which is retired.
    pub const EXPLICIT_BIG: Self = Self {
        explicit: true,
        big_endian: true,
    };

    pub(crate) fn u16(self, bytes: [u8; 2]) -> u16 {
        if self.big_endian {
            u16::from_be_bytes(bytes)
        } else {
            u16::from_le_bytes(bytes)
        }
    }

    pub(crate) fn u32(self, bytes: [u8; 4]) -> u32 {
        if self.big_endian {
            u32::from_be_bytes(bytes)
        } else {
            u32::from_le_bytes(bytes)
        }
    }

    pub(crate) fn tag(self, [a, b, c, d]: [u8; 4]) -> u32 {
        tags::join(self.u16([a, b]), self.u16([c, d]))
    }

    pub(crate) fn u16_bytes(self, number: u16) -> [u8; 2] {
        if self.big_endian {
            number.to_be_bytes()
        } else {
            number.to_le_bytes()
        }
    }

    pub(crate) fn u32_bytes(self, number: u32) -> [u8; 4] {
        if self.big_endian {
            number.to_be_bytes()
        } else {
            number.to_le_bytes()
        }
    }
}

/// Converts a 16-bit or 32-bit binary number to decimal text. Returns an empty value for any other
/// length.
pub(crate) fn to_decimal_text(encoding: Encoding, value: &[u8]) -> Vec<u8> {
    let number = match *value {
        [a, b] => u32::from(encoding.u16([a, b])),
        [a, b, c, d] => encoding.u32([a, b, c, d]),
        _ => return Vec::new(),
    };
    number.to_string().into_bytes()
}

/// Converts an ASCII value to a string, and removes its padding and surrounding whitespace.
pub(crate) fn trimmed_text(value: &[u8]) -> String {
    String::from_utf8_lossy(value)
        .trim_matches(['\0', ' ', '\t', '\r', '\n'])
        .to_owned()
}
