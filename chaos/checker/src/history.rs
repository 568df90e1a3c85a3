//! The history of client requests and their results, which is the input of the checker.
//!
//! # Invariants
//!
//! In a history for which [`History::validation_errors`] returns nothing:
//!
//! - Operation numbers are unique, and so are the write IDs that callers supplied.
//! - An operation with a definite result has an end time, and no operation ends before it starts.
//! - Each result is valid for its request.

use std::{collections::BTreeSet, fmt};

/// One operation on one key, as its caller observed it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operation {
    /// Identifies the operation within the history.
    pub number: u64,
    /// The calling session. A session is one coordinator (the client, gateway or node that performs
    /// reads and writes), which remembers its own writes. A restarted client is a new session.
    pub session: u64,
    pub key: String,
    pub call: Call,
    /// The start time, on a clock that all sessions share: microseconds for real processes, or
    /// logical time in the simulator.
    pub started: u64,
    /// The time at which the result arrived or the caller stopped waiting, or `None` if the client
    /// crashed. No request is sent for the operation after this time.
    pub ended: Option<u64>,
    pub result: CallResult,
}

/// The request of an operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Call {
    /// Stores content as a new version. If the newest live version already has that content, the
    /// put may return that version instead.
    Put {
        /// The unique ID of this attempt to write. It is `None` if a node performs the write for
        /// the caller. The caller then learns the ID only from the result.
        write_id: Option<String>,
        /// The digest of the content.
        content: String,
        size_bytes: u64,
    },
    /// Reads one version. A listing is recorded as one get for each key that it covers.
    Get {
        /// The version to read, or `None` for the newest live version.
        version: Option<u32>,
        /// Whether the result must reflect a point in time between the request and the response.
        /// If it is `false`, the result is checked against the session guarantees instead, even if
        /// the get found nothing.
        linearizable: bool,
    },
    /// Deletes one version, or all versions that exist when the operation looks up the object.
    Delete {
        /// The version to delete, or `None` for all versions.
        version: Option<u32>,
    },
}

/// The result of an operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CallResult {
    /// A put succeeded.
    Stored {
        version: u32,
        /// The write ID of the returned version. It belongs to another put if that put had already
        /// stored the same content. It may belong to no known put, for example because re-encoding
        /// gives a version a new write ID. The members of a pack share a write ID, so a recorder
        /// that can observe several versions of one object in a pack must make their IDs distinct.
        write_id: String,
        /// Whether the result states that this put created the version.
        created: bool,
    },
    /// A get found a version.
    Found {
        version: u32,
        /// The digest of the content.
        content: String,
    },
    /// A get found no matching live version, or a delete had no effect. For a delete of all
    /// versions, no version was live. For a delete of one version, that version had not been
    /// created yet.
    Missing,
    /// A delete succeeded. Any version in its scope that is not listed had already been deleted,
    /// possibly by an earlier attempt of the same delete.
    Deleted {
        /// The versions that were live until this delete, in ascending order.
        versions: Vec<u32>,
    },
    /// The operation was rejected. It has not taken effect and never will.
    Rejected,
    /// The operation may have taken effect, may take effect at any later time, or may never do so.
    Unknown,
}

/// The operations of one run, in any order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct History {
    pub operations: Vec<Operation>,
}

impl Operation {
    /// Returns whether the outcome of the operation is known.
    pub fn has_definite_result(&self) -> bool {
        self.result != CallResult::Unknown
    }

    /// Returns the write ID of this put, if it is known.
    pub(crate) fn write_id(&self) -> Option<&str> {
        match (&self.call, &self.result) {
            (
                Call::Put {
                    write_id: Some(write_id),
                    ..
                },
                _,
            )
            | (
                Call::Put { write_id: None, .. },
                CallResult::Stored {
                    write_id,
                    created: true,
                    ..
                },
            ) => Some(write_id),
            _ => None,
        }
    }

    /// Describes why this operation is invalid on its own, if it is.
    fn validation_error(&self) -> Option<String> {
        let number = self.number;
        let is_valid = match (&self.call, &self.result) {
            (_, CallResult::Rejected | CallResult::Unknown) => true,
            (Call::Put { .. }, CallResult::Stored { version, .. }) => *version > 0,
            (
                Call::Get {
                    version: requested, ..
                },
                CallResult::Found { version, .. },
            ) => *version > 0 && requested.is_none_or(|requested| requested == *version),
            (Call::Get { .. } | Call::Delete { .. }, CallResult::Missing) => true,
            (Call::Delete { version: requested }, CallResult::Deleted { versions }) => {
                let ascending = versions.windows(2).all(|pair| pair[0] < pair[1]);
                ascending
                    && versions.iter().all(|deleted| {
                        *deleted > 0 && requested.is_none_or(|requested| requested == *deleted)
                    })
            }
            _ => false,
        };
        if !is_valid {
            return Some(format!(
                "operation {number} has a result that is invalid for its request: {self}"
            ));
        }
        match self.ended {
            None if self.has_definite_result() => {
                Some(format!("operation {number} has a result but no end time"))
            }
            Some(ended) if ended < self.started => {
                Some(format!("operation {number} ended before it started"))
            }
            _ => None,
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "#{} of session {} on {}, ",
            self.number, self.session, self.key
        )?;
        match &self.call {
            Call::Put {
                write_id,
                content,
                size_bytes,
            } => {
                let origin = write_id
                    .as_ref()
                    .map_or("through a node".to_owned(), |write_id| {
                        format!("with write ID {write_id}")
                    });
                write!(
                    f,
                    "put of {size_bytes} bytes {} {origin}",
                    abbreviate(content)
                )?;
            }
            Call::Get {
                version,
                linearizable,
            } => {
                let label = if *linearizable {
                    "linearizable "
                } else {
                    "non-linearizable "
                };
                write!(
                    f,
                    "{label}get of {}",
                    describe_version(*version, "the latest version")
                )?;
            }
            Call::Delete { version } => write!(
                f,
                "delete of {}",
                describe_version(*version, "all versions")
            )?,
        }
        write!(f, ", from {} to ", self.started)?;
        match self.ended {
            Some(ended) => write!(f, "{ended}: ")?,
            None => f.write_str("…: ")?,
        }
        match &self.result {
            CallResult::Stored {
                version,
                write_id,
                created,
            } => {
                let label = if *created { "stored" } else { "already stored" };
                write!(f, "{label} as version {version} by write {write_id}")
            }
            CallResult::Found { version, content } => write!(
                f,
                "found version {version} with digest {}",
                abbreviate(content)
            ),
            CallResult::Missing => f.write_str("not found"),
            CallResult::Deleted { versions } => write!(f, "deleted {versions:?}"),
            CallResult::Rejected => f.write_str("rejected"),
            CallResult::Unknown => f.write_str("outcome unknown"),
        }
    }
}

fn describe_version(version: Option<u32>, default: &str) -> String {
    version.map_or_else(
        || default.to_owned(),
        |version| format!("version {version}"),
    )
}

/// Abbreviates a digest for display.
pub(crate) fn abbreviate(content: &str) -> &str {
    content
        .char_indices()
        .nth(10)
        .map_or(content, |(index, _)| &content[..index])
}

impl History {
    /// Describes each way in which the history is malformed. The history can be checked only if the
    /// list is empty.
    pub fn validation_errors(&self) -> Vec<String> {
        let mut numbers = BTreeSet::new();
        let mut write_ids = BTreeSet::new();
        let mut errors = Vec::new();
        for operation in &self.operations {
            errors.extend(operation.validation_error());
            if !numbers.insert(operation.number) {
                errors.push(format!("two operations have number {}", operation.number));
            }
            if let Call::Put {
                write_id: Some(write_id),
                ..
            } = &operation.call
                && !write_ids.insert(write_id)
            {
                errors.push(format!("two puts have write ID {write_id}"));
            }
        }
        errors
    }
}
