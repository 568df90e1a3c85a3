//! The target of a point-in-time restore.

use crate::ids::{VersionNumber, WallMillis};

/// The earlier state to which an object is restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestorePoint {
    /// The state at this catalog time. Older versions that have since been deleted are restored as
    /// well.
    Time(WallMillis),
    /// A specific version.
    Version(VersionNumber),
}
