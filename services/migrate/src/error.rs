//! The errors of a migration.

use std::{
    io,
    path::{Path, PathBuf},
};

use pacsvault_client::RequestError;
use pacsvault_remote::RemoteError;
use pacsvault_view::text::path_text;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An archive failed one request. The cause is recorded in the report, and the run continues.
    #[error("{0}")]
    Request(String),
    /// An archive cannot serve any request. The run waits, and ends only if the outage persists.
    #[error("{archive} is unavailable: {cause}")]
    Unavailable {
        archive: &'static str,
        cause: String,
    },
    /// The cluster rejected a request for a reason that applies to every study.
    #[error(transparent)]
    Cluster(RequestError),
    /// The other archive is unreachable at the start, or is not configured for the migration.
    #[error(transparent)]
    Remote(RemoteError),
    #[error("{0}")]
    InvalidOption(String),
    #[error("cannot {operation} {}: {source}", path_text(path))]
    File {
        operation: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("cannot use the state directory {}: {reason}", path_text(path))]
    StateDir { path: PathBuf, reason: String },
    #[error("cannot access the database in the state directory: {0}")]
    Database(#[from] rusqlite::Error),
    #[error("cannot process a record in the state directory: {0}")]
    Record(#[from] serde_json::Error),
    #[error("cannot sign the report: {0}")]
    Signing(pacsvault_security::Error),
    #[error("the report is not valid: {0}")]
    InvalidReport(String),
}

impl Error {
    /// Returns a function that converts the error of `operation`, which is a verb such as `read`.
    pub(crate) fn file(operation: &'static str, path: &Path) -> impl Fn(io::Error) -> Self + Copy {
        move |source| Self::File {
            operation,
            path: path.to_owned(),
            source,
        }
    }

    /// Returns the cause of an [`Error::Request`], and fails with any other error.
    pub(crate) fn into_request_failure(self) -> Result<String, Self> {
        if let Self::Request(cause) = self {
            Ok(cause)
        } else {
            Err(self)
        }
    }
}
