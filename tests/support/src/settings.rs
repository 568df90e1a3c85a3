//! Settings that apply to every test: the timeout, the length of the run and the seed.

use std::time::Duration;

/// The timeout for events that normally happen within seconds. It is generous because a busy
/// machine can be much slower. Timing requirements are measured by `pacsvault-workload` and the
/// benchmarks on dedicated machines.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Node settings with which instances are packed only by `pacsvault storage pack run`. The inventory needs
/// them, because it finds the shards of a version by the write ID in its receipt.
pub const MANUAL_PACKING_CONFIG: &str = "[packing]\nidle_after = \"24h\"\nmax_wait = \"24h\"\n";

/// Returns whether the long variants of the tests were requested with `PACSVAULT_FULL=1`.
pub fn is_full_run() -> bool {
    std::env::var("PACSVAULT_FULL").is_ok_and(|value| !value.is_empty() && value != "0")
}

/// Returns `PACSVAULT_TEST_SEED`, or a random seed if it is not set. The seed is printed so that a
/// failure can be reproduced.
///
/// # Panics
/// Panics if the variable is not a number, because silently using a different seed would be
/// misleading.
pub fn test_seed() -> u64 {
    let seed = match std::env::var("PACSVAULT_TEST_SEED") {
        Ok(text) => text
            .parse()
            .expect("PACSVAULT_TEST_SEED must be a number from 0 to 2^64 - 1"),
        Err(_) => rand::random(),
    };
    eprintln!("using PACSVAULT_TEST_SEED={seed}");
    seed
}
