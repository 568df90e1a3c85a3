//! The target of a point-in-time restore.

use crate::ids::{VersionNumber, WallMillis};

/// What a key goes back to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Point {
    /// What it was at this catalog time. Older versions that were deleted since come back, too.
    Time(WallMillis),
    /// This version.
    Version(VersionNumber),
}
