//! Tests the excerpt section and the trailer.

use bytes::Bytes;
use pacsvault_coordinator::pack_format::{
    EXCERPT_BYTES_MAX, Error, ExcerptWriter, MemberExcerpt, Piece,
};
use proptest::{collection::vec, prelude::*};

use crate::pack_format::support::{noise, read_excerpts, read_trailer};

fn piece(offset: u64, length: usize) -> Piece {
    let bytes = Bytes::from(vec![length.to_le_bytes()[0]; length]);
    Piece { offset, bytes }
}

#[test]
fn similar_headers_are_compressed_together() {
    let header = [Piece {
        offset: 0,
        bytes: noise(3_000).into(),
    }];
    let mut writer = ExcerptWriter::default();
    for extent_offset in 0..500 {
        assert!(writer.add(extent_offset, &header));
    }
    let pack = writer.finish();
    assert!(pack.len() < 500 * 100, "{} bytes", pack.len());
    let trailer = read_trailer(&pack).expect("the trailer is valid");
    assert_eq!(trailer.groups().len(), 6);
}

#[test]
fn invalid_excerpts_are_omitted() {
    let mut writer = ExcerptWriter::default();
    assert!(writer.add(5, &[piece(0, 10)]));
    assert!(!writer.add(5, &[piece(0, 10)]));
    assert!(!writer.add(6, &[piece(0, 10), piece(9, 1)]));
    assert!(!writer.add(7, &[piece(u64::MAX, 1)]));
    assert!(!writer.add(8, &[piece(0, EXCERPT_BYTES_MAX)]));
    let excerpts = read_excerpts(&writer.finish()).expect("the pack is valid");
    assert_eq!(excerpts.len(), 1);
}

#[test]
fn longest_trailer_is_within_the_tail_range() {
    let pieces = [piece(0, 130 << 10)];
    let mut writer = ExcerptWriter::default();
    let added_count = (0..1_030)
        .filter(|offset| writer.add(*offset, &pieces))
        .count();
    assert_eq!(added_count, 1_024);
    let trailer = read_trailer(&writer.finish()).expect("the trailer is valid");
    assert_eq!(trailer.groups().len(), added_count);
}

#[test]
fn future_version_is_reported() {
    let mut pack = ExcerptWriter::default().finish();
    let position = pack.len() - 9;
    pack[position] = 3;
    assert_eq!(
        read_trailer(&pack),
        Err(Error::UnsupportedVersion { version: 3 })
    );
}

#[test]
fn any_change_to_the_trailer_is_rejected() {
    let mut writer = ExcerptWriter::default();
    assert!(writer.add(0, &[piece(0, 100)]));
    let pack = writer.finish();
    for position in pack.len() - 32..pack.len() {
        for bit in 0..8 {
            let mut modified = pack.clone();
            modified[position] ^= 1_u8 << bit;
            assert!(
                read_excerpts(&modified).is_err(),
                "byte {position}, bit {bit}"
            );
        }
    }
}

proptest! {
    #[test]
    fn excerpts_round_trip(
        piece_lengths in vec(vec(prop_oneof![0..20_usize, 0..200_000_usize], 1..4), 0..8),
    ) {
        let mut writer = ExcerptWriter::default();
        let mut expected = Vec::new();
        for (extent_offset, lengths) in (0_u64..).zip(piece_lengths) {
            let pieces: Vec<Piece> = (0_u64..)
                .zip(lengths)
                .map(|(index, length)| piece(index << 32, length))
                .collect();
            prop_assert!(writer.add(extent_offset, &pieces));
            expected.push(MemberExcerpt { extent_offset, pieces });
        }
        prop_assert_eq!(read_excerpts(&writer.finish()), Ok(expected));
    }
}
