//! Reads the golden pack, which every future version must be able to read.
//!
//! The encoder's output is not compared with it, because that depends on the version of Zstandard.
//! `docs/reference/pack-format.md` describes the files.

use std::{collections::BTreeSet, fs, path::Path};

use crate::pack_format::support::{read_excerpts, read_member, slice};

struct Member {
    offset: u64,
    length: u64,
    content: Vec<u8>,
}

fn golden_file(name: &str) -> Vec<u8> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    fs::read(directory.join(name)).expect("the golden file exists")
}

fn members() -> Vec<Member> {
    let text = String::from_utf8(golden_file("members.txt")).expect("the list is text");
    let parse = |line: &str| {
        let fields: Vec<&str> = line.split(' ').collect();
        Member {
            offset: fields[1].parse().expect("an offset"),
            length: fields[2].parse().expect("a length"),
            content: golden_file(fields[0]),
        }
    };
    text.lines().map(parse).collect()
}

#[test]
fn golden_members_decode_to_the_original_files() {
    let extents = golden_file("extents.bin");
    let mut first_methods = BTreeSet::new();
    let mut end = 0;
    for member in members() {
        let extent = slice(&extents, end..end + member.length);
        end += member.length;
        let size_bytes = member.content.len();
        let read = read_member(extent, size_bytes, 0..size_bytes, 7).expect("the extent is valid");
        assert!(read.content == member.content, "offset {}", member.offset);
        first_methods.insert(extent[0]);
    }
    assert!(first_methods.is_superset(&BTreeSet::from([1, 2])));
}

#[test]
fn golden_excerpts_are_parts_of_the_original_files() {
    let excerpts = read_excerpts(&golden_file("excerpts.bin")).expect("the pack is valid");
    let members = members();
    assert_eq!(excerpts.len(), members.len());
    for (excerpt, member) in excerpts.iter().zip(&members) {
        assert_eq!(excerpt.extent_offset, member.offset);
        assert!(!excerpt.pieces.is_empty());
        for piece in &excerpt.pieces {
            let range = piece.offset..piece.offset + piece.bytes.len() as u64;
            assert_eq!(&piece.bytes[..], slice(&member.content, range));
        }
    }
}
