//! Counts the coverage probes that production code reaches in the current thread's simulation.
//!
//! Probes are not counted while a check runs production code for its own purposes.

use std::cell::Cell;

use pacsvault_model::probe;

use crate::exec::Sim;

thread_local! {
    static SUPPRESSED: Cell<bool> = const { Cell::new(false) };
}

/// Installs the probe listener. This function is idempotent.
pub fn listen() {
    probe::set_listener(|tag| {
        if let Some(sim) = recording_sim() {
            sim.hit(tag);
        }
    });
}

/// Returns the current thread's simulation, unless probes are suppressed.
fn recording_sim() -> Option<Sim> {
    if SUPPRESSED.get() {
        None
    } else {
        Sim::try_current()
    }
}

/// Runs `work` without counting probes. A check uses this when it runs production code, for example
/// to recover a copy of a volume, because only the branches that the cluster under test reaches
/// count as coverage.
pub fn without_probes<T>(work: impl FnOnce() -> T) -> T {
    let was_suppressed = SUPPRESSED.replace(true);
    let result = work();
    SUPPRESSED.set(was_suppressed);
    result
}
