//! Golden tests that keep the stored shard format unchanged.
//!
//! `codec_golden.txt` has one line per stripe. A line contains the code, the length, and either the
//! parity bytes (for short stripes) or the BLAKE3 digest of each parity shard. The content is
//! BLAKE3 extendable output seeded with the length, so other implementations can reproduce it.

use std::fmt::Write as _;

use bytes::Bytes;
use pacsvault_model::codec::Coder;
use pacsvault_model::layout::profile::Code;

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

fn line(code: Code, len: usize, parity: &[Bytes]) -> String {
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

#[test]
fn shards_match_golden_vectors() {
    let mut lines = Vec::new();
    for (data, parity) in CODES {
        let code = Code::new(data, parity).expect("the code is valid");
        let coder = Coder::new(code);
        for len in LENGTHS {
            let shards = coder
                .encode(content(len).into())
                .expect("the stripe encodes");
            lines.push(line(code, len, &shards[code.data()..]));
        }
    }
    assert_eq!(lines, GOLDEN.lines().collect::<Vec<_>>());
}

/// The library selects its instructions when it is compiled, and by default it requires AVX2.
#[cfg(target_arch = "x86_64")]
#[test]
fn minimum_processor_computes_the_same_shards() {
    let output = std::process::Command::new("qemu-x86_64")
        .args(["-cpu", "Nehalem"])
        .arg(std::env::current_exe().expect("the test binary has a path"))
        .arg("shards_match_golden_vectors")
        .output()
        .expect("qemu-x86_64 is installed");
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("ok. 1 passed"), "{output:?}");
}
