//! Consistency violations, and the overall result of checking a history.

use std::fmt;

use crate::history::Operation;

/// Maximum number of operations that a violation lists when it is displayed.
const DISPLAYED_OPERATIONS_MAX: usize = 12;

/// The way in which a history violates the consistency model.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum ViolationKind {
    /// The history is malformed, which indicates a bug in the code that recorded it.
    Malformed,
    /// A get, or a put of content that was already stored, returned a version that was not the
    /// newest live one.
    StaleRead,
    /// A get or a delete of all versions found nothing, although a version had to be live.
    LostWrite,
    /// A deleted version became visible again.
    ResurrectedDelete,
    /// A write that was reported as rejected became visible.
    RejectedWriteVisible,
    /// One write created two versions.
    DuplicateWrite,
    /// One version had two different contents, or was attributed to two writes.
    VersionReused,
    /// A put returned the write ID of a put with different content or another key, or reported that
    /// it created a version but returned the ID of another write.
    WrongRecord,
    /// A read returned content that no client wrote to that key.
    UnexpectedContent,
    /// A version was observed before the put that created it started.
    ReadBeforeWrite,
    /// A session failed to read its own acknowledged write.
    ReadYourWrites,
    /// Version numbers do not follow the order of the writes, or there are too few writes to
    /// account for the highest version number observed.
    VersionOrder,
    /// No order of the operations explains the result of a delete, or two deletes both reported
    /// that they deleted the same version.
    InconsistentDelete,
}

impl fmt::Display for ViolationKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Malformed => "malformed history",
            Self::StaleRead => "stale read",
            Self::LostWrite => "lost write",
            Self::ResurrectedDelete => "deleted version reappeared",
            Self::RejectedWriteVisible => "rejected write is visible",
            Self::DuplicateWrite => "write with two outcomes",
            Self::VersionReused => "version reused",
            Self::WrongRecord => "wrong record",
            Self::UnexpectedContent => "unexpected content",
            Self::ReadBeforeWrite => "read preceded its write",
            Self::ReadYourWrites => "session consistency violation",
            Self::VersionOrder => "versions out of order",
            Self::InconsistentDelete => "inconsistent delete result",
        })
    }
}

/// One violation of the consistency model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub kind: ViolationKind,
    /// The key of the affected object. Empty if the violation is not about one object.
    pub key: String,
    /// A one-sentence description.
    pub message: String,
    /// The operations involved, ordered by start time.
    pub operations: Vec<Operation>,
}

impl Violation {
    pub(crate) fn new<'a>(
        kind: ViolationKind,
        key: &str,
        message: String,
        operations: impl IntoIterator<Item = &'a Operation>,
    ) -> Self {
        let mut operations: Vec<Operation> = operations.into_iter().cloned().collect();
        operations.sort_by_key(|operation| (operation.started, operation.number));
        operations.dedup();
        Self {
            kind,
            key: key.to_owned(),
            message,
            operations,
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.kind, self.message)?;
        for operation in self.operations.iter().take(DISPLAYED_OPERATIONS_MAX) {
            write!(f, "; {operation}")?;
        }
        match self.operations.len().checked_sub(DISPLAYED_OPERATIONS_MAX) {
            Some(more) if more > 0 => write!(f, "; and {more} more"),
            _ => Ok(()),
        }
    }
}

/// The result of checking a history.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The number of operations checked.
    pub operations: usize,
    /// The number of distinct objects.
    pub keys: usize,
    /// The total number of states that the search visited.
    pub states_searched: u64,
    pub violations: Vec<Violation>,
    /// One message for each object whose search reached its limit. The histories of these objects
    /// may or may not be valid.
    pub undecided: Vec<String>,
}

impl Verdict {
    /// Returns whether there are no violations and no undecided objects.
    pub fn passed(&self) -> bool {
        self.violations.is_empty() && self.undecided.is_empty()
    }
}
