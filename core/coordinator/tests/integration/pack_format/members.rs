//! Tests the encoding of members and the reading of ranges.

use std::{ops::Range, sync::LazyLock};

use pacsvault_coordinator::pack_format::{
    BLOCK_BYTES, Error, MemberEncoder, MemberRead, extent_bytes_max,
};
use proptest::{prelude::*, sample::Index};

use crate::pack_format::support::{noise, read_member};

/// Three blocks each of noise, text and pixels.
static MIXED_CONTENT: LazyLock<Vec<u8>> = LazyLock::new(|| {
    [
        noise(3 * BLOCK_BYTES),
        text(3 * BLOCK_BYTES),
        pixels(3 * BLOCK_BYTES),
    ]
    .concat()
});
static MIXED_EXTENT: LazyLock<Vec<u8>> = LazyLock::new(|| encode(&MIXED_CONTENT, BLOCK_BYTES));

/// Returns random letters, each of which carries four bits of information.
fn text(length: usize) -> Vec<u8> {
    noise(length).iter().map(|byte| b'a' + byte % 16).collect()
}

/// Returns a random walk of 16-bit values, each step of which carries four bits of information.
fn pixels(length: usize) -> Vec<u8> {
    let mut value = 0_u16;
    let next_pixel = |byte: u8| {
        value = value.wrapping_add(u16::from(byte % 16)).wrapping_sub(8);
        value.to_le_bytes()
    };
    noise(length / 2).into_iter().flat_map(next_pixel).collect()
}

fn encode(content: &[u8], piece_bytes: usize) -> Vec<u8> {
    let mut extent = Vec::new();
    let mut encoder = MemberEncoder::default();
    for piece in content.chunks(piece_bytes) {
        encoder.push(piece, &mut extent);
    }
    let length = encoder.finish(&mut extent);
    assert_eq!(length, extent.len() as u64);
    assert!((1..=extent_bytes_max(content.len() as u64)).contains(&length));
    extent
}

/// Generates offsets in the mixed content, many of which are at or next to a block boundary.
fn offset() -> impl Strategy<Value = usize> {
    let within_block = prop_oneof![0..2_usize, 0..BLOCK_BYTES, Just(BLOCK_BYTES - 1)];
    (0..9_usize, within_block).prop_map(|(block, offset)| block * BLOCK_BYTES + offset)
}

fn range() -> impl Strategy<Value = Range<usize>> {
    (offset(), offset()).prop_map(|(left, right)| left.min(right)..left.max(right))
}

#[test]
fn each_kind_of_content_gets_a_suitable_method() {
    let cases = [
        (noise(BLOCK_BYTES), 0, 100),
        (text(BLOCK_BYTES), 1, 55),
        (pixels(BLOCK_BYTES), 2, 28),
    ];
    for (content, method, percent_max) in cases {
        let extent = encode(&content, BLOCK_BYTES);
        assert_eq!(extent[0], method);
        let percent = extent.len() * 100 / content.len();
        assert!(percent <= percent_max, "method {method}: {percent}%");
    }
}

#[test]
fn empty_member_has_one_empty_block() {
    let extent = encode(&[], 1);
    assert_eq!(extent, [0_u8; 4]);
    assert!(read_member(&extent, 0, 0..0, 1).is_ok_and(|read| read.content.is_empty()));
}

#[test]
fn tile_of_huge_member_needs_two_table_entries() {
    let tile = (1 << 39)..(1 << 39) + 10_000;
    let read = MemberRead::new(1 << 40, 1 << 38, tile).expect("the range is valid");
    let table = read.table_range().expect("the read uses the table");
    assert_eq!(table.end - table.start, 16);
}

#[test]
fn whole_read_rejects_any_change_to_the_table() {
    let size_bytes = MIXED_CONTENT.len();
    for position in MIXED_EXTENT.len() - 8 * 8..MIXED_EXTENT.len() {
        let mut extent = MIXED_EXTENT.clone();
        extent[position] ^= 1;
        let result = read_member(&extent, size_bytes, 0..size_bytes, BLOCK_BYTES);
        assert_eq!(result.err(), Some(Error::InvalidTable));
    }
}

#[test]
fn block_cannot_expand_beyond_the_size_of_its_member() {
    let extent = encode(&vec![0; BLOCK_BYTES], BLOCK_BYTES);
    let result = read_member(&extent, 1_000, 0..1_000, BLOCK_BYTES);
    assert_eq!(result.err(), Some(Error::InvalidBlock { index: 0 }));
}

proptest! {
    #[test]
    fn range_is_read_from_about_its_length(
        member in range(),
        requested in range(),
        piece_bytes in 300..3 * BLOCK_BYTES,
    ) {
        let content = &MIXED_CONTENT[member];
        let size_bytes = content.len();
        let extent = encode(content, piece_bytes);
        let requested = requested.start.min(size_bytes)..requested.end.min(size_bytes);
        for range in [requested, 0..size_bytes] {
            let read = read_member(&extent, size_bytes, range.clone(), piece_bytes)?;
            prop_assert!(read.fetched_bytes <= range.len() + 4 * BLOCK_BYTES + 200);
            prop_assert!(read.content == content[range]);
        }
    }

    #[test]
    fn truncated_extent_is_rejected(length in any::<Index>()) {
        let extent = &MIXED_EXTENT[..length.index(MIXED_EXTENT.len())];
        let size_bytes = MIXED_CONTENT.len();
        prop_assert!(read_member(extent, size_bytes, 0..size_bytes, BLOCK_BYTES).is_err());
    }

    #[test]
    fn ranges_of_modified_extent_agree_with_whole_read(
        position in prop_oneof![
            0..4_usize,
            0..MIXED_EXTENT.len(),
            MIXED_EXTENT.len() - 100..MIXED_EXTENT.len(),
        ],
        flip in 1..=u8::MAX,
        requested in range(),
    ) {
        let mut extent = MIXED_EXTENT.clone();
        extent[position] ^= flip;
        let size_bytes = MIXED_CONTENT.len();
        let part = read_member(&extent, size_bytes, requested.clone(), BLOCK_BYTES);
        if let Ok(part) = &part {
            prop_assert_eq!(part.content.len(), requested.len());
        }
        if let Ok(whole) = read_member(&extent, size_bytes, 0..size_bytes, BLOCK_BYTES) {
            prop_assert!(part?.content == whole.content[requested]);
        }
    }
}
