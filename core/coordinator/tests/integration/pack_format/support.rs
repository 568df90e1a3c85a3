//! Test content, and readers that work on bytes in memory.

use std::ops::Range;

use pacsvault_coordinator::pack_format::{BLOCK_BYTES, Error, MemberExcerpt, MemberRead, Trailer};

/// Returns incompressible bytes.
pub fn noise(length: usize) -> Vec<u8> {
    let mut state = 1_u64;
    let mut next_byte = || {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        state.to_be_bytes()[0]
    };
    (0..length).map(|_| next_byte()).collect()
}

pub fn slice(bytes: &[u8], range: Range<u64>) -> &[u8] {
    let index = |offset: u64| usize::try_from(offset).expect("the offset is small");
    &bytes[index(range.start)..index(range.end)]
}

pub struct RangeRead {
    pub content: Vec<u8>,
    pub fetched_bytes: usize,
}

/// Reads `range` of a member, passing its extent to the decoder in pieces of `piece_bytes`.
pub fn read_member(
    extent: &[u8],
    size_bytes: usize,
    range: Range<usize>,
    piece_bytes: usize,
) -> Result<RangeRead, Error> {
    let range = range.start as u64..range.end as u64;
    let read = MemberRead::new(size_bytes as u64, extent.len() as u64, range)?;
    let table = slice(extent, read.table_range().unwrap_or_default());
    let (stored_range, mut decoder) = read.start(table)?;
    let stored = slice(extent, stored_range);
    let mut content = Vec::new();
    for piece in stored.chunks(piece_bytes) {
        decoder.push(piece);
        let mut length = content.len();
        while decoder.pop(&mut content)? {
            assert!((1..=BLOCK_BYTES).contains(&(content.len() - length)));
            length = content.len();
        }
    }
    decoder.finish()?;
    Ok(RangeRead {
        content,
        fetched_bytes: table.len() + stored.len(),
    })
}

pub fn read_trailer(pack: &[u8]) -> Result<Trailer, Error> {
    let pack_bytes = pack.len() as u64;
    Trailer::parse(slice(pack, Trailer::tail_range(pack_bytes)), pack_bytes)
}

/// Returns all excerpts of a pack, and checks that a lookup finds the group of each.
pub fn read_excerpts(pack: &[u8]) -> Result<Vec<MemberExcerpt>, Error> {
    let trailer = read_trailer(pack)?;
    let mut excerpts = Vec::new();
    for group in trailer.groups() {
        for excerpt in group.decode(slice(pack, group.stored.clone()))? {
            assert_eq!(trailer.group_of(excerpt.extent_offset), Some(group));
            excerpts.push(excerpt);
        }
    }
    Ok(excerpts)
}
