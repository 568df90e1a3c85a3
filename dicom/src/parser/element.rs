//! Decodes the header of a data element (`SPEC: PS3.5 §7.1`).
//!
//! ```text
//! offset           0     4    6          8        12
//! implicit VR      | tag | length        |
//! explicit, short  | tag | VR | length   |
//! explicit, long   | tag | VR | reserved | length |
//! ```

use crate::{
    encoding::{Encoding, UNDEFINED_LENGTH},
    tags,
    vr::{self, VrCode},
};

/// The size of the shortest element header.
pub const HEADER_BYTES_MIN: usize = 8;
/// The size of the longest element header.
pub const HEADER_BYTES_MAX: usize = 12;

/// Selects the layout of an explicit VR header that does not follow the standard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Strictness {
    /// Accepts any VR, and uses the reserved bytes as evidence of the layout. Other layouts may be
    /// plausible too; see [`ElementHeader::candidates`].
    Lenient,

    /// Accepts any VR. Only the binary and text VRs that occur in the File Meta Information have a
    /// 32-bit length.
    FileMeta,
}

/// The header of a data element, an item or a delimiter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ElementHeader {
    pub tag: u32,
    /// The VR, if the header contains one.
    pub vr: Option<VrCode>,
    /// The size of the header itself.
    pub header_bytes: usize,
    /// The length of the value as the header states it. It has not been compared with the size of
    /// the input.
    pub length: u32,
}

/// The three header layouts that the module comment shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Layout {
    Implicit,
    Short,
    Long,
}

impl ElementHeader {
    /// Decodes the header at the start of `bytes`. Returns `None` if it is incomplete.
    pub fn parse(bytes: &[u8], encoding: Encoding, strictness: Strictness) -> Option<Self> {
        let padded = zero_padded(bytes);
        let (layout, _) = Layout::select(padded, encoding, strictness);
        Some(Self::decode(padded, encoding, layout))
            .filter(|header| header.header_bytes <= bytes.len())
    }

    /// Returns the most likely interpretation of a header under [`Strictness::Lenient`], and the
    /// alternatives if its VR is unknown or has the wrong kind of length field.
    pub fn candidates(
        bytes: [u8; HEADER_BYTES_MAX],
        encoding: Encoding,
    ) -> (Self, [Option<Self>; 2]) {
        let decode = |layout| Self::decode(bytes, encoding, layout);
        let (likeliest, alternatives) = Layout::select(bytes, encoding, Strictness::Lenient);
        (
            decode(likeliest),
            alternatives.map(|layout| layout.map(decode)),
        )
    }

    fn decode(bytes: [u8; HEADER_BYTES_MAX], encoding: Encoding, layout: Layout) -> Self {
        let [g0, g1, e0, e1, v0, v1, l0, l1, x0, x1, x2, x3] = bytes;
        let tag = encoding.tag([g0, g1, e0, e1]);
        let vr = Some([v0, v1]);
        match layout {
            Layout::Implicit => Self {
                tag,
                vr: None,
                header_bytes: 8,
                length: encoding.u32([v0, v1, l0, l1]),
            },
            Layout::Short => Self {
                tag,
                vr,
                header_bytes: 8,
                length: u32::from(encoding.u16([l0, l1])),
            },
            Layout::Long => Self {
                tag,
                vr,
                header_bytes: 12,
                length: encoding.u32([x0, x1, x2, x3]),
            },
        }
    }

    /// Returns whether the value ends with a delimiter.
    pub fn has_undefined_length(self) -> bool {
        self.length == UNDEFINED_LENGTH
    }

    /// Returns the size of the header and its value.
    pub fn total_bytes(self) -> u64 {
        self.header_bytes as u64 + u64::from(self.length)
    }

    /// Returns whether this element can follow the tag `previous`, as opposed to being padding or
    /// garbage after the data set.
    pub fn can_follow(self, previous: u32) -> bool {
        self.tag > previous
            && self.tag >> 16 <= tags::PIXEL_GROUP >> 16
            && self.vr.is_none_or(vr::is_standard)
    }
}

impl Layout {
    /// Returns the most likely layout of a header, and the alternatives in the order of their
    /// likelihood.
    fn select(
        bytes: [u8; HEADER_BYTES_MAX],
        encoding: Encoding,
        strictness: Strictness,
    ) -> (Self, [Option<Self>; 2]) {
        let [g0, g1, e0, e1, v0, v1, r0, r1, ..] = bytes;
        let tag = encoding.tag([g0, g1, e0, e1]);
        let vr = [v0, v1];
        let is_reserved_zero = [r0, r1] == [0, 0];
        let only = |layout| (layout, [None; 2]);
        if !encoding.explicit || tags::is_delimiter(tag) {
            return only(Self::Implicit);
        }
        match strictness {
            Strictness::FileMeta
                if matches!(&vr, b"OB" | b"UN" | b"OW" | b"UT" | b"UC" | b"UR") =>
            {
                only(Self::Long)
            }
            Strictness::FileMeta => only(Self::Short),
            Strictness::Lenient if tag >> 16 == tags::ITEM >> 16 => only(Self::Implicit),
            Strictness::Lenient if vr::has_long_length(vr) && is_reserved_zero => only(Self::Long),
            Strictness::Lenient if vr::has_long_length(vr) => {
                (Self::Short, [Some(Self::Long), None])
            }
            Strictness::Lenient if vr::is_standard(vr) => only(Self::Short),
            // Every VR that a future edition of the standard adds will have a 32-bit length.
            Strictness::Lenient if vr::is_well_formed(vr) && is_reserved_zero => {
                (Self::Long, [Some(Self::Short), None])
            }
            Strictness::Lenient => (Self::Short, [Some(Self::Implicit), Some(Self::Long)]),
        }
    }
}

/// Returns the first `HEADER_BYTES_MAX` bytes of `bytes`, padded with zeros if the input is
/// shorter.
pub fn zero_padded(bytes: &[u8]) -> [u8; HEADER_BYTES_MAX] {
    let mut padded = [0; HEADER_BYTES_MAX];
    let count = bytes.len().min(HEADER_BYTES_MAX);
    padded[..count].copy_from_slice(&bytes[..count]);
    padded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strictness_selects_the_layout_of_an_irregular_header() {
        let cases = [
            (b"OB\0\0", [Some(12), Some(12)]),
            (b"OB\x02\0", [Some(8), Some(12)]),
            (b"SQ\0\0", [Some(12), Some(8)]),
            (b"ZZ\0\0", [Some(12), Some(8)]),
            (b"??\0\0", [Some(8), Some(8)]),
        ];
        for (middle, expected) in cases {
            let bytes = [b"\x02\0\x01\0".as_slice(), middle, &[0; 4]].concat();
            let sizes = [Strictness::Lenient, Strictness::FileMeta].map(|strictness| {
                ElementHeader::parse(&bytes, Encoding::EXPLICIT_LITTLE, strictness)
                    .map(|header| header.header_bytes)
            });
            assert_eq!(sizes, expected, "{middle:?}");
        }
    }
}
