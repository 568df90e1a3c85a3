//! Settings that apply to every test: the timeout, the length of the run and the seed.

use std::time::Duration;

/// How long tests wait for what happens by itself within seconds: a machine that is busy with other things takes longer. How long it
/// took is printed; how long it may take is measured by `pacsvault-chaos` and by benchmarks, on machines that do nothing else.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// True when the long runs are asked for (`PACSVAULT_FULL=1`).
pub fn full() -> bool {
    std::env::var("PACSVAULT_FULL").is_ok_and(|value| !value.is_empty() && value != "0")
}

/// Seed of this run: `PACSVAULT_TEST_SEED`, or a new one. Printed, so that a failure can be repeated.
///
/// # Panics
/// When the variable is not a number: a run under another seed than asked for would mislead.
pub fn seed() -> u64 {
    let seed = match std::env::var("PACSVAULT_TEST_SEED") {
        Ok(text) => text.parse().expect("PACSVAULT_TEST_SEED must be a number from 0 to 2^64 - 1"),
        Err(_) => rand::random(),
    };
    eprintln!("load of PACSVAULT_TEST_SEED={seed}");
    seed
}
