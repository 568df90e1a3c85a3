//! Tests irregular input that other software does not produce on request. The comparison with
//! pydicom and DCMTK is in `tests/tests/tools/dicom_convert.py`.

use bytes::Bytes;
use pacsvault_dicom::reencode::Output;
use pacsvault_dicom::{
    Encoding,
    dataset::DataSet,
    parser::strict,
    part10::FileMeta,
    tags,
    transfer_syntax::{self, EXPLICIT_BIG, EXPLICIT_LITTLE, IMPLICIT_LITTLE, JPEG_LS_LOSSLESS},
};

use super::{
    convert, jpeg,
    layout::{Frame, Layout},
};
use crate::convert::job::{FrameSelector, Operation};

const DEFLATED_FRAMES: &str = "1.2.840.10008.1.2.8.1";

/// Returns the attributes of a grayscale image with a single row.
fn image(columns: u16, bits_allocated: u16, frame_count: u32) -> DataSet {
    let mut attributes = DataSet::default();
    attributes.push_text(tags::PHOTOMETRIC_INTERPRETATION, "MONOCHROME2", "");
    attributes.push_text(tags::NUMBER_OF_FRAMES, &frame_count.to_string(), "");
    attributes.push_u16(tags::ROWS, 1);
    attributes.push_u16(tags::COLUMNS, columns);
    attributes.push_u16(tags::BITS_ALLOCATED, bits_allocated);
    attributes
}

fn file(syntax: &str, attributes: &DataSet) -> Vec<u8> {
    let data = attributes.write(transfer_syntax::encoding(syntax));
    [FileMeta::new("1", "1", syntax).encode(), data].concat()
}

/// Returns a file with an empty Basic Offset Table.
fn encapsulated(
    syntax: &str,
    attributes: &DataSet,
    fragments: &[&[u8]],
) -> anyhow::Result<Vec<u8>> {
    let mut bytes = file(syntax, attributes);
    let mut output = Output {
        encoding: Encoding::EXPLICIT_LITTLE,
        writer: &mut bytes,
    };
    output.write_header(tags::PIXEL_DATA, *b"OB", None)?;
    output.write_marker(tags::ITEM, Some(0))?;
    for fragment in fragments {
        output.write_marker(tags::ITEM, Some(fragment.len().try_into()?))?;
        output.writer.write_all(fragment)?;
    }
    output.write_marker(tags::SEQUENCE_DELIMITER, Some(0))?;
    Ok(bytes)
}

fn jpeg_ls(pixels: &[u8]) -> anyhow::Result<Vec<u8>> {
    let layout = Layout::new(&image(pixels.len().try_into()?, 8, 1))?;
    jpeg::encode_ls(Frame::new(layout, pixels.to_vec())?)
}

fn run(operation: &Operation, mut file: &[u8]) -> anyhow::Result<Vec<u8>> {
    let mut result = Vec::new();
    convert(operation, &mut file, &mut result)?;
    Ok(result)
}

fn decode(file: &[u8], frame: u32) -> anyhow::Result<Vec<u8>> {
    let frame = FrameSelector::InFile { frame };
    run(&Operation::Decode { frame }, file)
}

/// Returns the attributes and the pixel data in Explicit VR Little Endian.
fn transcode(file: &[u8]) -> anyhow::Result<(DataSet, Vec<u8>)> {
    let target_syntax = EXPLICIT_LITTLE.to_owned();
    let data = Bytes::from(run(&Operation::Transcode { target_syntax }, file)?);
    let parsed = strict::parse_until_pixel_data(&data, Encoding::EXPLICIT_LITTLE);
    assert_eq!(parsed.error, None);
    let pixels = match parsed.pixels {
        Some(header) => data[header.value_offset.try_into()?..].to_vec(),
        None => Vec::new(),
    };
    Ok((parsed.data_set, pixels))
}

/// The image MR1_JLSL of DICOM Working Group 4 has one such byte.
#[test]
fn jpeg_ls_with_zeros_before_the_end_marker_is_decoded() -> anyhow::Result<()> {
    for last_pixel in 0..=u8::MAX {
        let pixels = [3, 200, 7, 90, 0, last_pixel];
        let codestream = jpeg_ls(&pixels)?;
        let end = codestream.iter().rposition(|byte| *byte == 0xff);
        let (scan, marker) = codestream.split_at(end.expect("an end marker"));
        for zero_count in [1, 2, 20] {
            let padded = [scan, &vec![0; zero_count], marker].concat();
            assert_eq!(jpeg::decode_ls(&padded)?.bytes, pixels);
        }
    }
    Ok(())
}

#[test]
fn fragments_are_grouped_without_an_offset_table() -> anyhow::Result<()> {
    let first = jpeg_ls(&[1, 2])?;
    let second = jpeg_ls(&[3, 4])?;
    let fragments = [&first[..10], &first[10..], &second[..4], &second[4..]];
    let file = encapsulated(JPEG_LS_LOSSLESS, &image(2, 8, 2), &fragments)?;
    assert_eq!(transcode(&file)?.1, [1, 2, 3, 4]);
    assert_eq!(decode(&file, 1)?, [3, 4]);
    Ok(())
}

#[test]
fn wrong_number_of_frames_fails_transcoding() -> anyhow::Result<()> {
    let frame = jpeg_ls(&[1, 2])?;
    for declared_count in [1, 3] {
        let attributes = image(2, 8, declared_count);
        let file = encapsulated(JPEG_LS_LOSSLESS, &attributes, &[&frame, &frame])?;
        assert!(transcode(&file).is_err());
    }
    Ok(())
}

#[test]
fn truncated_pixel_data_fails_transcoding() -> anyhow::Result<()> {
    let attributes = image(2, 8, 1);
    let header_bytes = file(JPEG_LS_LOSSLESS, &attributes).len();
    let file = encapsulated(JPEG_LS_LOSSLESS, &attributes, &[&jpeg_ls(&[1, 2])?])?;
    for length in header_bytes + 1..file.len() {
        assert!(transcode(&file[..length]).is_err(), "{length}");
    }
    Ok(())
}

#[test]
fn narrow_codestream_is_widened_to_bits_allocated() -> anyhow::Result<()> {
    let file = encapsulated(JPEG_LS_LOSSLESS, &image(2, 16, 1), &[&jpeg_ls(&[1, 2])?])?;
    assert_eq!(decode(&file, 0)?, [1, 0, 2, 0]);
    Ok(())
}

#[test]
fn one_bit_frames_are_concatenated_without_padding() -> anyhow::Result<()> {
    // Each fragment is a deflate block that stores one byte without compression.
    let fragments = [0b1_0011, 0b1_1010].map(|bits| [1, 1, 0, 0xfe, 0xff, bits]);
    let fragments = [&fragments[0][..], &fragments[1]];
    let compressed = encapsulated(DEFLATED_FRAMES, &image(5, 1, 2), &fragments)?;
    let (mut attributes, pixels) = transcode(&compressed)?;
    assert_eq!(pixels, [0b0101_0011, 0b11]);

    attributes.push_bytes(tags::PIXEL_DATA, pixels);
    assert_eq!(decode(&file(EXPLICIT_LITTLE, &attributes), 1)?, [0b1_1010]);
    Ok(())
}

#[test]
fn big_endian_frame_can_start_within_a_word() -> anyhow::Result<()> {
    let mut attributes = image(3, 8, 2);
    attributes.push_bytes(tags::PIXEL_DATA, [1, 2, 3, 4, 5, 6]);
    assert_eq!(decode(&file(EXPLICIT_BIG, &attributes), 1)?, [4, 5, 6]);
    Ok(())
}

#[test]
fn implicit_vr_follows_pixel_representation() -> anyhow::Result<()> {
    let mut attributes = DataSet::default();
    attributes.push_u16(tags::PIXEL_REPRESENTATION, 1);
    attributes.push_u16(tags::PIXEL_PADDING_VALUE, 0xf830);
    let (transcoded, _) = transcode(&file(IMPLICIT_LITTLE, &attributes))?;
    let padding = transcoded.get(tags::PIXEL_PADDING_VALUE);
    assert_eq!(padding.map(|element| element.vr), Some(*b"SS"));
    Ok(())
}

#[test]
fn deeply_nested_sequences_are_rejected() {
    let level = b"\x08\0\x99\x11\xff\xff\xff\xff\xfe\xff\0\xe0\xff\xff\xff\xff";
    let file = [
        file(IMPLICIT_LITTLE, &DataSet::default()),
        level.repeat(100_000),
    ]
    .concat();
    let error = transcode(&file).expect_err("the nesting is too deep");
    assert!(error.to_string().contains("too deep"), "{error}");
}
