//! A deterministic mutation fuzzer for the standard test suite.
//!
//! It has no coverage feedback, so it needs neither a nightly compiler nor an instrumented build.
//! Instead, it keeps mutating the inputs that a parser accepts, which leads it past the first
//! checks.

use std::panic;

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use crate::target::Target;

const DEFAULT_ITERATIONS: u64 = 2_000;
const INPUT_BYTES_MAX: usize = 64 << 10;
/// The number of accepted inputs that are kept in addition to the seeds.
const KEPT_INPUTS_MAX: usize = 256;
/// Values at which lengths, counts and text parsers typically fail.
const TOKENS: &[&[u8]] = &[
    b"\0",
    b"\xff",
    b"\x7f",
    b"\x80",
    b"\0\0\0\0",
    b"\xff\xff",
    b"\xff\xff\xff\xff",
    b"\xfe\xff\xff\xff",
    b"\xff\xff\xff\xff\x0f",
    b"\xff\xff\xff\xff\xff\xff\xff\xff",
    b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
    b"\xfe\xff\x00\xe0",
    b"\xfe\xff\x0d\xe0",
    b"\xfe\xff\xdd\xe0",
    b"\r\n",
    b"\x1b$B",
    b"\\",
    b"%",
    b"%ff",
    b"\"",
    b",",
    b"/",
    b"-",
    b"*",
    b"../",
    "\u{e9}".as_bytes(),
    "\u{130}".as_bytes(),
    "\u{1f600}".as_bytes(),
];
const NUMBERS: &[&str] = &[
    "0",
    "-1",
    "+1",
    "65536",
    "2147483647",
    "4294967295",
    "9223372036854775807",
    "18446744073709551615",
    "ffffffffffffffff",
    "1e999",
    "NaN",
];

/// Runs the target `name` of `targets` on its seeds and on mutations of them.
///
/// `PACSVAULT_FUZZ_ITERATIONS` lengthens the run, and `PACSVAULT_TEST_SEED` selects other
/// mutations.
///
/// # Panics
/// Panics with the offending input if the target fails.
pub fn run(targets: &[Target], name: &str) {
    let target = targets.iter().find(|target| target.name == name);
    let target = target.expect("the target exists");
    let check = |input: &[u8]| {
        panic::catch_unwind(|| (target.run)(input))
            .unwrap_or_else(|_| panic!("{name} failed on b\"{}\"", input.escape_ascii()))
    };
    let seeds = (target.seeds)();
    let accepted_count = seeds.iter().filter(|seed| check(seed)).count();
    eprintln!("{name} accepts {accepted_count} of {} seeds", seeds.len());
    assert!(
        2 * accepted_count > seeds.len(),
        "{name} rejects most of its seeds, so the mutations would test little"
    );

    let mut random = StdRng::seed_from_u64(setting("PACSVAULT_TEST_SEED").unwrap_or(0));
    let mut kept: Vec<Vec<u8>> = Vec::new();
    for _ in 0..setting("PACSVAULT_FUZZ_ITERATIONS").unwrap_or(DEFAULT_ITERATIONS) {
        let use_seed = kept.is_empty() || random.random();
        let pool = if use_seed { &seeds } else { &kept };
        let mut input = pool.choose(&mut random).expect("an input").clone();
        for _ in 0..random.random_range(1..=3) {
            let donor = seeds.choose(&mut random).expect("a seed");
            mutate(&mut input, donor, &mut random);
        }
        input.truncate(INPUT_BYTES_MAX);
        if check(&input) {
            if kept.len() == KEPT_INPUTS_MAX {
                kept.swap_remove(random.random_range(0..KEPT_INPUTS_MAX));
            }
            kept.push(input);
        }
    }
}

fn setting(name: &str) -> Option<u64> {
    let value = std::env::var(name).ok()?;
    Some(value.parse().expect("the variable contains a number"))
}

fn mutate(input: &mut Vec<u8>, donor: &[u8], random: &mut StdRng) {
    let start = random.random_range(0..=input.len());
    let end = input.len().min(start + random.random_range(1..=16));
    let token = *TOKENS.choose(random).expect("a token");
    let overwritten = |length: usize| start..input.len().min(start + length);
    let (range, replacement) = match random.random_range(0..10) {
        0 => (overwritten(1), vec![random.random()]),
        1 => {
            let bit = 1_u8 << random.random_range(0..8_u32);
            let flipped = input.get(start).map(|byte| byte ^ bit);
            (overwritten(1), flipped.into_iter().collect())
        }
        2 | 3 => (overwritten(token.len()), token.to_vec()),
        4 => (start..start, token.to_vec()),
        5 => (start..end, Vec::new()),
        6 => (start..input.len(), Vec::new()),
        7 => {
            let count = *[2, 3, 300].choose(random).expect("a count");
            (start..end, input[start..end].repeat(count))
        }
        8 => {
            let rest = &donor[random.random_range(0..=donor.len())..];
            (start..end, rest[..rest.len().min(64)].to_vec())
        }
        _ => {
            let skipped = input[start..].iter().position(u8::is_ascii_digit);
            let first = start + skipped.unwrap_or(0);
            let digits = input[first..]
                .iter()
                .take_while(|byte| byte.is_ascii_digit());
            let number = NUMBERS.choose(random).expect("a number");
            (first..first + digits.count(), number.as_bytes().to_vec())
        }
    };
    input.splice(range, replacement);
}
