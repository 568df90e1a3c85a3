//! Sizes the async runtime, and checks that the process can create enough threads.
//!
//! Some libraries abort the process without explanation if they cannot create a thread, so the node
//! checks the limit at startup.

use std::{num::NonZero, thread};

use anyhow::Context;
use parking_lot::Mutex;

/// The number of threads needed in addition to one per CPU. They are used by the volumes and by
/// RocksDB, which opens many files in parallel.
const EXTRA_THREADS: usize = 32;

/// Returns the number of async worker threads: half the number of CPUs, rounded up.
///
/// Disk I/O, checksums and the catalog run on their own threads, and additional workers would
/// mostly add needless wakeups.
pub fn worker_count() -> usize {
    thread::available_parallelism()
        .map_or(1, NonZero::get)
        .div_ceil(2)
}

/// Checks the thread limit by creating as many threads as a node needs.
///
/// # Errors
///
/// Fails if a thread cannot be created. The error names the limits to raise.
pub fn check_limit() -> anyhow::Result<()> {
    let required = EXTRA_THREADS + thread::available_parallelism().map_or(1, NonZero::get);
    let gate = Mutex::new(());
    thread::scope(|scope| {
        // Each thread blocks on this lock until the closure returns, so all threads exist at the
        // same time.
        let _gate_guard = gate.lock();
        for count in 0..required {
            let wait = || drop(gate.lock());
            thread::Builder::new()
                .spawn_scoped(scope, wait)
                .with_context(|| {
                    format!(
                        "the process can create only {count} more threads, but a node needs \
                         {required}; raise the limit (TasksMax= in the systemd unit, ulimit -u, \
                         or pids.max of the container)"
                    )
                })?;
        }
        Ok(())
    })
}
