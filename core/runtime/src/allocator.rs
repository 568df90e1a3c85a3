//! The allocator of the programs: mimalloc. That of the C library gives the buffers of shards back to the system at once.

use std::ffi::{c_int, c_long};

pub use mimalloc::MiMalloc as Allocator;

/// `mi_option_purge_delay` in `mimalloc.h`, which the Rust bindings do not name.
const PURGE_DELAY: c_int = 15;
/// Freed memory goes back to the system so often. By default that is every second, and under load all of it is then fetched and
/// cleared again: a tenth of the time of a large put.
const PURGE_DELAY_MILLIS: c_long = 10_000;

#[allow(unsafe_code, reason = "both take any numbers, and touch one word of mimalloc's table of options")]
unsafe extern "C" {
    safe fn mi_option_set_default(option: c_int, value: c_long);
    #[cfg(test)]
    safe fn mi_option_get(option: c_int) -> c_long;
}

/// Lets [`Allocator`] keep freed memory for ten seconds, unless `MIMALLOC_PURGE_DELAY` says otherwise. Call it before threads start.
pub fn keep_freed_memory() {
    mi_option_set_default(PURGE_DELAY, PURGE_DELAY_MILLIS);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_still_names_the_delay() {
        assert_eq!(mi_option_get(PURGE_DELAY), 1_000, "look at mi_option_e in this release of mimalloc");
    }
}
