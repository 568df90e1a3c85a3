//! The command that removes a whole study.

use bytes::Bytes;

use crate::{
    catalog::{expunge::ExpungeReason, retention::Pseudonym},
    ids::ObjectScope,
};

/// Removes all objects of a study, or none of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Removal {
    pub study: ObjectScope,
    pub mode: RemovalMode,
    /// The digest of the versions that the plan has shown. If it is set, the command is rejected
    /// unless the study has the same versions, or none.
    pub contents: Option<Bytes>,
}

/// The way in which a study is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemovalMode {
    /// Moves the study to the trash.
    Delete,
    /// Like `Delete`, for a study whose retention has ended. It has its own rate limit.
    Expire,
    /// Purges the study, regardless of its retention dates.
    Expunge(ExpungeReason),
    /// Purges the study and destroys its keys. If a patient is given, the study must belong only to
    /// that patient.
    Erase(Option<Pseudonym>),
}

impl RemovalMode {
    /// Returns the action in the audit log.
    pub fn action(self) -> &'static str {
        match self {
            Self::Delete | Self::Expire => "delete",
            Self::Expunge(_) => "expunge",
            Self::Erase(_) => "erase",
        }
    }
}
