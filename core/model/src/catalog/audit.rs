//! The description of an access that is submitted to the audit log.

use crate::ids::Extent;

/// An access, for the audit log. Fields are those of [`crate::audit::Record`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Accessed {
    /// What.
    pub action: String,
    /// One record for each; none: one about the cluster.
    pub extents: Vec<Extent>,
    /// It was refused.
    pub refused: bool,
    /// Why.
    pub purpose: String,
    /// Whom it is sent to, if not to who asked.
    pub recipient: String,
}
