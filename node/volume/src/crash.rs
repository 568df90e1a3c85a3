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
pub(crate) use recording::{last, point};

#[cfg(test)]
mod recording {
    use std::cell::Cell;

    thread_local! {
        static LAST: Cell<&'static str> = const { Cell::new("") };
    }

    pub(crate) fn point(name: &'static str) {
        LAST.set(name);
    }

    /// Returns the crash point that this thread passed most recently.
    pub(crate) fn last() -> &'static str {
        LAST.get()
    }
}
