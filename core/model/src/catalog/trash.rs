//! Limits of the commands that restore or purge deleted versions.

/// Most versions that one command restores or purges: some tens of milliseconds.
pub const VERSIONS_AT_ONCE: usize = 2_048;
