//! Targets for the parts of a pack, which a compromised packer can fill with any bytes.

use std::{fs, ops::Range, path::Path};

use bytes::Bytes;
use pacsvault_coordinator::pack_format::{
    BLOCK_BYTES, ExcerptWriter, MemberEncoder, MemberRead, Piece, Trailer,
};
use pacsvault_model::pack::PackManifest;

use crate::target::pieces;

/// Each input consists of the size of a member in three bytes, followed by its extent.
pub fn member_seeds() -> Vec<Vec<u8>> {
    let ramp: Vec<u8> = (0..40_000_u16).flat_map(u16::to_le_bytes).collect();
    let contents = [
        Vec::new(),
        b"short".to_vec(),
        ramp,
        vec![7; 3 * BLOCK_BYTES + 1],
    ];
    let encode = |content: &Vec<u8>| {
        let mut input = (content.len() as u64).to_be_bytes()[5..].to_vec();
        let mut encoder = MemberEncoder::default();
        encoder.push(content, &mut input);
        encoder.finish(&mut input);
        input
    };
    contents.iter().map(encode).collect()
}

/// If a whole member can be read, a range of it must return the same bytes.
pub fn pack_member(input: &[u8]) -> bool {
    let [high, middle, low, extent @ ..] = input else {
        return false;
    };
    let size_bytes = u64::from(u32::from_be_bytes([0, *high, *middle, *low]));
    let range = size_bytes / 3..size_bytes / 2;
    let part = read_range(extent, size_bytes, range.clone());
    let Some(whole) = read_range(extent, size_bytes, 0..size_bytes) else {
        return false;
    };
    assert!(part.as_deref() == Some(slice(&whole, range)));
    true
}

/// Each input consists of a member's size, its extent length, a range and the table entries for it.
pub fn table_seeds() -> Vec<Vec<u8>> {
    let seeds: [&[u64]; 2] = [
        &[1 << 40, 1 << 39, 1 << 20, (1 << 20) + 9, 500_000, 530_000],
        &[1 << 30, 1 << 29, 0, 9, 30_000],
    ];
    seeds
        .iter()
        .map(|numbers| numbers.iter().copied().flat_map(u64::to_be_bytes).collect())
        .collect()
}

/// No table can direct a reader outside the member's extent.
pub fn pack_offset_table(input: &[u8]) -> bool {
    let [size, length, start, end, table @ ..] = input.as_chunks::<8>().0 else {
        return false;
    };
    let [size, length, start, end] = [*size, *length, *start, *end].map(u64::from_be_bytes);
    let Ok(read) = MemberRead::new(size, length, start..end) else {
        return false;
    };
    assert!(read.table_range().is_none_or(|range| range.end <= length));
    let Ok((stored, _)) = read.start(table.as_flattened()) else {
        return false;
    };
    assert!(!stored.is_empty() && stored.end <= length);
    true
}

pub fn excerpt_seeds() -> Vec<Vec<u8>> {
    let encode = |piece_bytes: usize| {
        let mut writer = ExcerptWriter::default();
        let bytes = Bytes::from(vec![7_u8; piece_bytes]);
        let excerpt = [0, 1 << 20].map(|offset| Piece {
            offset,
            bytes: bytes.clone(),
        });
        writer.add(0, &excerpt);
        writer.add(4, &excerpt);
        writer.finish()
    };
    [0, 3, 70_000].map(encode).to_vec()
}

/// A lookup must find every excerpt that the verifier of the pack sees.
pub fn pack_excerpts(input: &[u8]) -> bool {
    let Ok(trailer) = Trailer::parse(input, input.len() as u64) else {
        return false;
    };
    for group in trailer.groups() {
        let Ok(excerpts) = group.decode(slice(input, group.stored.clone())) else {
            return false;
        };
        for excerpt in excerpts {
            assert_eq!(trailer.group_of(excerpt.extent_offset), Some(group));
        }
    }
    true
}

pub fn manifest_seeds() -> Vec<Vec<u8>> {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../core/coordinator/tests/golden");
    vec![fs::read(golden.join("manifest.bin")).expect("the golden file")]
}

pub fn pack_manifest(input: &[u8]) -> bool {
    let Ok(manifest) = PackManifest::decode(input) else {
        return false;
    };
    let encoded = manifest.encode();
    assert_eq!(PackManifest::decode(&encoded).ok(), Some(manifest));
    true
}

fn read_range(extent: &[u8], size_bytes: u64, range: Range<u64>) -> Option<Vec<u8>> {
    let read = MemberRead::new(size_bytes, extent.len() as u64, range.clone()).ok()?;
    let table = slice(extent, read.table_range().unwrap_or_default());
    let (stored, mut decoder) = read.start(table).ok()?;
    let mut content = Vec::new();
    for piece in pieces(slice(extent, stored)) {
        decoder.push(&piece);
        while decoder.pop(&mut content).ok()? {}
    }
    decoder.finish().ok()?;
    assert_eq!(content.len() as u64, range.end - range.start);
    Some(content)
}

fn slice(bytes: &[u8], range: Range<u64>) -> &[u8] {
    let index = |offset: u64| usize::try_from(offset).expect("the offset is within the input");
    &bytes[index(range.start)..index(range.end)]
}
