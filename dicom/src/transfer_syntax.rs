//! The supported transfer syntaxes, with the encoding of their data sets and the media types of
//! their frames.

use crate::{encoding::Encoding, uid::Uid};

/// Implicit VR Little Endian, the default transfer syntax, which every DICOM implementation
/// supports.
pub const IMPLICIT_LITTLE: &str = "1.2.840.10008.1.2";
/// Explicit VR Little Endian.
pub const EXPLICIT_LITTLE: &str = "1.2.840.10008.1.2.1";
/// Explicit VR Big Endian.
pub const EXPLICIT_BIG: &str = "1.2.840.10008.1.2.2";
/// Deflated Explicit VR Little Endian.
pub const DEFLATED: &str = "1.2.840.10008.1.2.1.99";
/// JPEG-LS Lossless Image Compression.
pub const JPEG_LS_LOSSLESS: &str = "1.2.840.10008.1.2.4.80";

/// The properties of a transfer syntax.
#[derive(Debug, Clone, Copy)]
pub struct TransferSyntax {
    pub uid: &'static str,
    pub name: &'static str,
    /// The media type of its frames in DICOMweb (`SPEC: PS3.18 §8.7.3`).
    pub frame_media_type: &'static str,
    /// Whether the gateway can decode the frames, to render them or to send them uncompressed.
    pub is_decodable: bool,
}

/// The media type of frames that have no image or video media type.
pub const OCTET_STREAM: &str = "application/octet-stream";

const fn row(
    uid: &'static str,
    name: &'static str,
    frame_media_type: &'static str,
    is_decodable: bool,
) -> TransferSyntax {
    TransferSyntax {
        uid,
        name,
        frame_media_type,
        is_decodable,
    }
}

/// The transfer syntaxes that are accepted for storage.
pub const SYNTAXES: [TransferSyntax; 44] = [
    row(
        EXPLICIT_LITTLE,
        "Explicit VR Little Endian",
        OCTET_STREAM,
        true,
    ),
    row(
        IMPLICIT_LITTLE,
        "Implicit VR Little Endian",
        OCTET_STREAM,
        true,
    ),
    row(
        DEFLATED,
        "Deflated Explicit VR Little Endian",
        OCTET_STREAM,
        true,
    ),
    row(
        EXPLICIT_BIG,
        "Explicit VR Big Endian (Retired)",
        OCTET_STREAM,
        true,
    ),
    row(
        "1.2.840.10008.1.2.1.98",
        "Encapsulated Uncompressed Explicit VR Little Endian",
        OCTET_STREAM,
        true,
    ),
    row(
        "1.2.840.10008.1.2.4.50",
        "JPEG Baseline (Process 1)",
        "image/jpeg",
        true,
    ),
    row(
        "1.2.840.10008.1.2.4.51",
        "JPEG Extended (Process 2 & 4)",
        "image/jpeg",
        true,
    ),
    row(
        "1.2.840.10008.1.2.4.53",
        "JPEG Spectral Selection, Non-Hierarchical (Process 6 & 8) (Retired)",
        "image/jpeg",
        false,
    ),
    row(
        "1.2.840.10008.1.2.4.55",
        "JPEG Full Progression, Non-Hierarchical (Process 10 & 12) (Retired)",
        "image/jpeg",
        false,
    ),
    row(
        "1.2.840.10008.1.2.4.57",
        "JPEG Lossless, Non-Hierarchical (Process 14)",
        "image/jpeg",
        true,
    ),
    row(
        "1.2.840.10008.1.2.4.70",
        "JPEG Lossless, Non-Hierarchical, First-Order Prediction (Process 14 [Selection Value 1])",
        "image/jpeg",
        true,
    ),
    row(
        JPEG_LS_LOSSLESS,
        "JPEG-LS Lossless Image Compression",
        "image/jls",
        true,
    ),
    row(
        "1.2.840.10008.1.2.4.81",
        "JPEG-LS Lossy (Near-Lossless) Image Compression",
        "image/jls",
        true,
    ),
    row(
        "1.2.840.10008.1.2.4.90",
        "JPEG 2000 Image Compression (Lossless Only)",
        "image/jp2",
        true,
    ),
    row(
        "1.2.840.10008.1.2.4.91",
        "JPEG 2000 Image Compression",
        "image/jp2",
        true,
    ),
    row(
        "1.2.840.10008.1.2.4.92",
        "JPEG 2000 Part 2 Multi-component Image Compression (Lossless Only)",
        "image/jpx",
        false,
    ),
    row(
        "1.2.840.10008.1.2.4.93",
        "JPEG 2000 Part 2 Multi-component Image Compression",
        "image/jpx",
        false,
    ),
    row(
        "1.2.840.10008.1.2.4.201",
        "High-Throughput JPEG 2000 Image Compression (Lossless Only)",
        "image/jphc",
        true,
    ),
    row(
        "1.2.840.10008.1.2.4.202",
        "High-Throughput JPEG 2000 with RPCL Options Image Compression (Lossless Only)",
        "image/jphc",
        true,
    ),
    row(
        "1.2.840.10008.1.2.4.203",
        "High-Throughput JPEG 2000 Image Compression",
        "image/jphc",
        true,
    ),
    row(
        "1.2.840.10008.1.2.4.110",
        "JPEG XL Lossless",
        "image/jxl",
        true,
    ),
    row(
        "1.2.840.10008.1.2.4.111",
        "JPEG XL JPEG Recompression",
        "image/jxl",
        true,
    ),
    row("1.2.840.10008.1.2.4.112", "JPEG XL", "image/jxl", true),
    row(
        "1.2.840.10008.1.2.5",
        "RLE Lossless",
        "image/dicom-rle",
        true,
    ),
    row(
        "1.2.840.10008.1.2.8.1",
        "Deflated Image Frame Compression",
        OCTET_STREAM,
        true,
    ),
    row(
        "1.2.840.10008.1.2.4.100",
        "MPEG2 Main Profile / Main Level",
        "video/mpeg2",
        false,
    ),
    row(
        "1.2.840.10008.1.2.4.100.1",
        "Fragmentable MPEG2 Main Profile / Main Level",
        "video/mpeg2",
        false,
    ),
    row(
        "1.2.840.10008.1.2.4.101",
        "MPEG2 Main Profile / High Level",
        "video/mpeg2",
        false,
    ),
    row(
        "1.2.840.10008.1.2.4.101.1",
        "Fragmentable MPEG2 Main Profile / High Level",
        "video/mpeg2",
        false,
    ),
    row(
        "1.2.840.10008.1.2.4.102",
        "MPEG-4 AVC/H.264 High Profile / Level 4.1",
        "video/mp4",
        false,
    ),
    row(
        "1.2.840.10008.1.2.4.102.1",
        "Fragmentable MPEG-4 AVC/H.264 High Profile / Level 4.1",
        "video/mp4",
        false,
    ),
    row(
        "1.2.840.10008.1.2.4.103",
        "MPEG-4 AVC/H.264 BD-compatible High Profile / Level 4.1",
        "video/mp4",
        false,
    ),
    row(
        "1.2.840.10008.1.2.4.103.1",
        "Fragmentable MPEG-4 AVC/H.264 BD-compatible High Profile / Level 4.1",
        "video/mp4",
        false,
    ),
    row(
        "1.2.840.10008.1.2.4.104",
        "MPEG-4 AVC/H.264 High Profile / Level 4.2 For 2D Video",
        "video/mp4",
        false,
    ),
    row(
        "1.2.840.10008.1.2.4.104.1",
        "Fragmentable MPEG-4 AVC/H.264 High Profile / Level 4.2 For 2D Video",
        "video/mp4",
        false,
    ),
    row(
        "1.2.840.10008.1.2.4.105",
        "MPEG-4 AVC/H.264 High Profile / Level 4.2 For 3D Video",
        "video/mp4",
        false,
    ),
    row(
        "1.2.840.10008.1.2.4.105.1",
        "Fragmentable MPEG-4 AVC/H.264 High Profile / Level 4.2 For 3D Video",
        "video/mp4",
        false,
    ),
    row(
        "1.2.840.10008.1.2.4.106",
        "MPEG-4 AVC/H.264 Stereo High Profile / Level 4.2",
        "video/mp4",
        false,
    ),
    row(
        "1.2.840.10008.1.2.4.106.1",
        "Fragmentable MPEG-4 AVC/H.264 Stereo High Profile / Level 4.2",
        "video/mp4",
        false,
    ),
    row(
        "1.2.840.10008.1.2.4.107",
        "HEVC/H.265 Main Profile / Level 5.1",
        "video/mp4",
        false,
    ),
    row(
        "1.2.840.10008.1.2.4.108",
        "HEVC/H.265 Main 10 Profile / Level 5.1",
        "video/mp4",
        false,
    ),
    row(
        "1.2.840.10008.1.2.4.52",
        "JPEG Extended (Process 3 & 5) (Retired)",
        "image/jpeg",
        false,
    ),
    row(
        "1.2.840.10008.1.2.4.54",
        "JPEG Spectral Selection, Non-Hierarchical (Process 7 & 9) (Retired)",
        "image/jpeg",
        false,
    ),
    row(
        "1.2.840.10008.1.2.4.56",
        "JPEG Full Progression, Non-Hierarchical (Process 11 & 13) (Retired)",
        "image/jpeg",
        false,
    ),
];

/// Looks up a transfer syntax by its UID.
pub fn lookup(uid: &str) -> Option<&'static TransferSyntax> {
    SYNTAXES.iter().find(|syntax| syntax.uid == uid)
}

/// Returns whether the gateway can decode frames in this transfer syntax.
pub fn is_decodable(uid: &str) -> bool {
    lookup(uid).is_some_and(|syntax| syntax.is_decodable)
}

/// Returns whether the standard has retired this transfer syntax (`SPEC: PS3.6 Annex A`).
pub fn is_retired(uid: &str) -> bool {
    const MIME: &str = "1.2.840.10008.1.2.6.1";
    const XML: &str = "1.2.840.10008.1.2.6.2";
    const PAPYRUS: &str = "1.2.840.10008.1.20";
    let jpeg_suffix = uid
        .strip_prefix("1.2.840.10008.1.2.4.")
        .map(str::parse::<u8>);
    matches!(jpeg_suffix, Some(Ok(52..=56 | 58..=66)))
        || [EXPLICIT_BIG, MIME, XML, PAPYRUS].contains(&uid)
}

/// Returns the values of Available Transfer Syntax UID for an instance that is stored in
/// `stored_syntax`, which comes first. The result is empty if `stored_syntax` is not a UID.
pub fn available(stored_syntax: &str) -> Vec<&str> {
    if stored_syntax.parse::<Uid>().is_err() {
        return Vec::new();
    }
    let mut syntaxes = vec![stored_syntax];
    if stored_syntax != EXPLICIT_LITTLE && is_decodable(stored_syntax) {
        syntaxes.push(EXPLICIT_LITTLE);
    }
    syntaxes
}

/// Returns the media type of the pixel data if this transfer syntax is for video.
pub fn video_media_type(uid: &str) -> Option<&'static str> {
    let media_type = lookup(uid)?.frame_media_type;
    media_type.starts_with("video/").then_some(media_type)
}

/// Returns whether this transfer syntax permits lossy compression.
pub fn may_be_lossy(uid: &str) -> bool {
    const LOSSLESS_SUFFIXES: [&str; 8] = ["57", "70", "80", "90", "92", "110", "201", "202"];
    let suffix = uid.strip_prefix("1.2.840.10008.1.2.4.");
    suffix.is_some_and(|suffix| !LOSSLESS_SUFFIXES.contains(&suffix))
}

/// Returns whether this transfer syntax has native pixel data, as opposed to encapsulated pixel
/// data.
pub fn has_native_pixel_data(uid: &str) -> bool {
    [IMPLICIT_LITTLE, EXPLICIT_LITTLE, EXPLICIT_BIG, DEFLATED].contains(&uid)
}

/// Returns the encoding of data sets in a transfer syntax. An unknown syntax is assumed to be
/// Explicit VR Little Endian.
pub fn encoding(uid: &str) -> Encoding {
    match uid {
        // GE's private transfer syntax is also Implicit VR Little Endian, but has big-endian pixel
        // data.
        IMPLICIT_LITTLE | "1.2.840.113619.5.2" => Encoding::IMPLICIT_LITTLE,
        EXPLICIT_BIG => Encoding::EXPLICIT_BIG,
        _ => Encoding::EXPLICIT_LITTLE,
    }
}

/// The way in which the elements of a data set are encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DataSetFormat {
    pub encoding: Encoding,
    /// Whether the encoded elements are compressed as one deflate stream.
    pub is_deflated: bool,
}

impl DataSetFormat {
    /// Returns the format that the transfer syntax with the UID `syntax` specifies.
    pub fn of(syntax: &str) -> Self {
        Self {
            encoding: encoding(syntax),
            is_deflated: syntax == DEFLATED,
        }
    }
}
