//! Errors that abort an operation on a repository.

use std::{io, path::PathBuf};

use pacsvault_ports::peer::RequestError;
use rustic_core::RusticError;

/// The reason why a backup, restore or recovery failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The repository cannot be reached, opened or written, or does not contain the requested
    /// snapshot.
    #[error("{0}")]
    Repository(String),
    /// Data in the repository is missing, unreadable or corrupt.
    #[error("{0}")]
    Corrupt(String),
    /// A request to the cluster failed.
    #[error(transparent)]
    Cluster(#[from] RequestError),
    /// A local file cannot be written.
    #[error("cannot write {}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
}

impl Error {
    /// Returns the error for data that a backup cannot reuse.
    pub(crate) fn damaged_parent() -> Self {
        let text = "the previous snapshot refers to data that is missing from the repository; run \
                    `pacsvault backup run --force`";
        Self::Corrupt(text.to_owned())
    }

    /// Converts an error from reading a snapshot through [`io::Read`].
    pub fn corrupt(error: io::Error) -> Self {
        Self::Corrupt(error.to_string())
    }

    /// Returns a `map_err` adapter for a failed repository `operation`.
    pub(crate) fn repository(operation: &str) -> impl FnOnce(Box<RusticError>) -> Self {
        move |error| Self::Repository(format!("cannot {operation}: {}", one_line_message(&error)))
    }

    /// Returns a `map_err` adapter for a failed read of `subject`, which is expected to exist.
    pub(crate) fn reading(subject: &str) -> impl FnOnce(Box<RusticError>) -> Self {
        move |error| {
            Self::Corrupt(format!(
                "cannot read {subject}: {}",
                one_line_message(&error)
            ))
        }
    }
}

/// Formats a `rustic_core` error as one line. Its `Display` output spans many lines.
pub(crate) fn one_line_message(error: &RusticError) -> String {
    let text = error.display_log();
    let text = text.trim_start_matches("Error: ");
    let Some((summary, rest)) = text.split_once(" (kind: ") else {
        return text.to_owned();
    };
    match rest.split_once("caused by: ") {
        Some((_, cause)) if !cause.contains('\n') => {
            format!("{}: {cause}", summary.trim_end_matches('.'))
        }
        _ => summary.trim_end_matches('.').to_owned(),
    }
}
