//! The description of an access that is submitted to the audit log.

use crate::ids::ObjectScope;

/// An access to record in the audit log. The fields correspond to those of
/// [`crate::audit::Record`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AccessEvent {
    /// The operation, such as `read`.
    pub action: String,
    /// The accessed scopes, each of which gets its own record. An empty list produces one record
    /// for the entire cluster.
    pub scopes: Vec<ObjectScope>,
    /// Whether the access was denied.
    pub denied: bool,
    /// The purpose that the caller declared.
    pub purpose: String,
    /// The recipient of the data, if it is not the caller.
    pub recipient: String,
}
