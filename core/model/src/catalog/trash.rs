//! Limits of the commands that restore or purge deleted versions.

/// The maximum number of versions of a bucket that one command restores or purges. Applying such a
/// command takes tens of milliseconds.
pub const VERSIONS_PER_COMMAND_MAX: usize = 2_048;
