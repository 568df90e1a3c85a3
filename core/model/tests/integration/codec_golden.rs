//! Golden tests that keep the stored shard format identical to the output of the
//! `reed-solomon-erasure` crate.
//!
//! `codec_golden.txt` has one line per stripe. A line contains the code, the length, and either the
//! parity bytes (for short stripes) or the BLAKE3 digest of each parity shard. The content is
//! BLAKE3 extendable output seeded with the length, so other implementations can reproduce it.

use std::fmt::Write as _;

use bytes::Bytes;
use pacsvault_model::codec::{Coder, KernelKind};
use pacsvault_model::layout::profile::Code;
use reed_solomon_erasure::galois_8::ReedSolomon;

const GOLDEN: &str = include_str!("codec_golden.txt");
const CODES: [(u8, u8); 8] = [
    (4, 2),
    (5, 4),
    (3, 3),
    (2, 2),
    (2, 4),
    (1, 1),
    (10, 4),
    (17, 15),
];
const LENGTHS: [usize; 8] = [1, 2, 3, 63, 64, 65, 1_000, 65_537];

fn content(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    let name = format!("pacsvault golden stripe of {len} bytes");
    blake3::Hasher::new()
        .update(name.as_bytes())
        .finalize_xof()
        .fill(&mut bytes);
    bytes
}

fn line(code: Code, len: usize, parity: &[Vec<u8>]) -> String {
    let mut line = format!("{code} {len}");
    for shard in parity {
        line.push(' ');
        if shard.len() <= 32 {
            shard.iter().for_each(|byte| {
                write!(line, "{byte:02x}").expect("writing to a String cannot fail")
            });
        } else {
            write!(line, "blake3:{}", blake3::hash(shard))
                .expect("writing to a String cannot fail");
        }
    }
    line
}

fn all_lines(parity: impl Fn(Code, Vec<u8>) -> Vec<Vec<u8>>) -> Vec<String> {
    let codes = CODES.map(|(data, parity)| Code::new(data, parity).expect("the code is valid"));
    let stripes = codes
        .into_iter()
        .flat_map(|code| LENGTHS.map(|len| (code, len)));
    stripes
        .map(|(code, len)| line(code, len, &parity(code, content(len))))
        .collect()
}

#[test]
fn reference_crate_matches_golden_vectors() {
    let lines = all_lines(|code, mut content| {
        let reference_coder = ReedSolomon::new(code.data(), code.parity())
            .expect("the reference crate supports every valid code");
        let width = content.len().div_ceil(code.data());
        content.resize(width * code.total(), 0);
        let mut shards: Vec<Vec<u8>> = content.chunks(width).map(<[u8]>::to_vec).collect();
        reference_coder
            .encode(&mut shards)
            .expect("all shards have the same length");
        shards.split_off(code.data())
    });
    assert_eq!(
        lines,
        GOLDEN.lines().collect::<Vec<_>>(),
        "\n{}\n",
        lines.join("\n")
    );
}

#[test]
fn every_kernel_matches_golden_vectors() {
    for kind in KernelKind::ALL
        .into_iter()
        .filter(|kind| kind.is_available())
    {
        let lines = all_lines(|code, content| {
            let coder = Coder::with_kernel(code, kind).expect("the kernel is available");
            let shards = coder
                .encode(Bytes::from(content))
                .expect("the stripe encodes");
            shards[code.data()..]
                .iter()
                .map(|shard| shard.to_vec())
                .collect()
        });
        assert_eq!(lines, GOLDEN.lines().collect::<Vec<_>>(), "kernel {kind}");
    }
}
