//! The global allocator of the binaries, mimalloc.
//!
//! The C library's allocator is not used because it returns freed shard buffers to the operating
//! system immediately, so each new buffer must be mapped and zeroed again.

use std::ffi::{c_int, c_long};

pub use mimalloc::MiMalloc as Allocator;

/// `mi_option_purge_delay` in `mimalloc.h`, which the Rust bindings do not name.
const PURGE_DELAY: c_int = 15;
/// The delay before freed memory is returned to the operating system. With the default of one
/// second, a busy process repeatedly maps and zeroes that memory again, which accounts for 10% of
/// the duration of a large write.
const PURGE_DELAY_MILLIS: c_long = 10_000;

#[allow(
    unsafe_code,
    reason = "both functions accept any value and access one word of mimalloc's option table"
)]
unsafe extern "C" {
    safe fn mi_option_set_default(option: c_int, value: c_long);
    #[cfg(test)]
    safe fn mi_option_get(option: c_int) -> c_long;
}

/// Configures [`Allocator`] to keep freed memory for ten seconds, unless `MIMALLOC_PURGE_DELAY` is
/// set. Call this before starting any threads.
pub fn keep_freed_memory() {
    mi_option_set_default(PURGE_DELAY, PURGE_DELAY_MILLIS);
}

/// Disables transparent huge pages for this process and its children. With them, each thread that
/// reads a small file occupies several MiB.
#[allow(unsafe_code, reason = "the call takes no pointers")]
pub fn disable_huge_pages() {
    #[cfg(target_os = "linux")]
    // SAFETY: the arguments are integers of the size that the kernel expects.
    unsafe {
        libc::prctl(libc::PR_SET_THP_DISABLE, 1_usize, 0_usize, 0_usize, 0_usize);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn option_number_refers_to_purge_delay() {
        assert_eq!(
            mi_option_get(PURGE_DELAY),
            1_000,
            "check mi_option_e in this release of mimalloc"
        );
    }
}
