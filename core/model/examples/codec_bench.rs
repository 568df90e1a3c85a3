//! Measures the single-core throughput of encoding and decoding, and of BLAKE3 and CRC32C, in GB/s
//! of content.
//!
//! Each result is the median of several rounds. Every round runs each case once, so that background
//! load and CPU frequency changes affect all cases equally. The optional argument is the number of
//! rounds, which defaults to 9.

use std::{
    hint::black_box,
    time::{Duration, Instant},
};

use bytes::Bytes;
use pacsvault_model::{checksum::chunk_crcs, codec::Coder, ids::Digest, layout::profile::Code};

/// The minimum duration of one measurement. At 5 GB/s, it covers about 400 small stripes or a dozen
/// large ones.
const MEASUREMENT: Duration = Duration::from_millis(40);

struct Case {
    name: String,
    stripe_bytes: u32,
    run: Box<dyn Fn()>,
    rates: Vec<f64>,
}

fn main() {
    let rounds: usize = std::env::args()
        .nth(1)
        .and_then(|text| text.parse().ok())
        .unwrap_or(9);
    let mut cases: Vec<Case> = [512 << 10, 16 << 20].into_iter().flat_map(cases).collect();
    for _ in 0..rounds {
        for case in &mut cases {
            let rate = measure(case);
            case.rates.push(rate);
        }
    }
    println!("Median GB/s of content over {rounds} rounds (min, max)");
    for case in &mut cases {
        case.rates.sort_by(f64::total_cmp);
        let lowest = case.rates[0];
        let highest = case.rates[rounds - 1];
        let median = case.rates[rounds / 2];
        println!(
            "{:>8} KiB  {:<34} {median:6.2}  ({lowest:.2}, {highest:.2})",
            case.stripe_bytes >> 10,
            case.name
        );
    }
}

fn cases(stripe_bytes: u32) -> Vec<Case> {
    let code = Code::new(4, 2).expect("4+2 is a valid code");
    let mut content = vec![0; usize::try_from(stripe_bytes).expect("the size fits in usize")];
    blake3::Hasher::new()
        .update(b"benchmark")
        .finalize_xof()
        .fill(&mut content);
    let stripe = Bytes::from(content);
    let case = |name: String, run: Box<dyn Fn()>| Case {
        name,
        stripe_bytes,
        run,
        rates: Vec::new(),
    };
    let mut cases = Vec::new();
    let coder = Coder::new(code);
    let shards = coder.encode(stripe.clone()).expect("the size is valid");
    let encoder = coder.clone();
    let content = stripe.clone();
    cases.push(case(
        format!("{code} encode"),
        Box::new(move || {
            drop(black_box(
                encoder.encode(content.clone()).expect("the size is valid"),
            ))
        }),
    ));
    for lost in 1..=2 {
        let remaining: Vec<_> = shards
            .iter()
            .enumerate()
            .map(|(index, shard)| (index >= lost).then(|| shard.clone()))
            .collect();
        let coder = coder.clone();
        cases.push(case(
            format!("{code} decode {lost} lost data"),
            Box::new(move || {
                drop(black_box(
                    coder.data_shards(&remaining).expect("k shards remain"),
                ))
            }),
        ));
    }
    let content = stripe.clone();
    cases.push(case(
        "BLAKE3".to_owned(),
        Box::new(move || _ = black_box(Digest::of(&content))),
    ));
    cases.push(case(
        "CRC32C per chunk".to_owned(),
        Box::new(move || drop(black_box(chunk_crcs(&stripe)))),
    ));
    cases
}

fn measure(case: &Case) -> f64 {
    let start = Instant::now();
    let mut stripes = 0.0;
    while start.elapsed() < MEASUREMENT {
        (case.run)();
        stripes += 1.0;
    }
    stripes * f64::from(case.stripe_bytes) / start.elapsed().as_secs_f64() / 1e9
}
