//! Named crash points. Each call is next to a comment that explains why a crash at that point is
//! safe.
//!
//! The tests simulate a power loss at every write, sync and rename, and assert that each crash
//! point was the last one passed in at least one run.

/// Marks a step that a crash may interrupt. Does nothing outside tests.
#[cfg(not(test))]
#[inline(always)]
pub(crate) fn point(_name: &'static str) {}

#[cfg(test)]
pub(crate) use recording::{at_power_loss, last, point};

#[cfg(test)]
mod recording {
    use std::cell::Cell;

    const POISON_POINT: &str = "volume.poison.1";

    thread_local! {
        static LAST: Cell<&'static str> = const { Cell::new("") };
        static BEFORE_POISON: Cell<&'static str> = const { Cell::new("") };
    }

    pub(crate) fn point(name: &'static str) {
        if name == POISON_POINT && LAST.get() != POISON_POINT {
            BEFORE_POISON.set(LAST.get());
        }
        LAST.set(name);
    }

    /// Returns the crash point at which the power failed, assuming that no other fault was
    /// injected. The store treats a simulated power loss as a media error and then tries to write
    /// the marker file of a poisoned volume (see `health`). The crash point of that write is
    /// therefore ignored.
    pub(crate) fn at_power_loss() -> &'static str {
        if last() == POISON_POINT {
            BEFORE_POISON.get()
        } else {
            last()
        }
    }

    /// Returns the crash point that this thread passed most recently.
    pub(crate) fn last() -> &'static str {
        LAST.get()
    }
}
