//! Why work with a repository ends early.

use std::{io, path::PathBuf};

use pacsvault_ports::peer::RequestError;
use rustic_core::RusticError;

/// What failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The repository cannot be reached, opened or written, or has not what was asked for.
    #[error("{0}")]
    Repository(String),
    /// What the repository should hold cannot be read, or is not what was written.
    #[error("{0}")]
    Damaged(String),
    /// The vault refused, or did not answer.
    #[error(transparent)]
    Vault(#[from] RequestError),
    /// A file of this machine cannot be written.
    #[error("cannot write {}: {source}", path.display())]
    File {
        /// Which.
        path: PathBuf,
        /// Why not.
        source: io::Error,
    },
}

impl Error {
    /// For `map_err`: a snapshot was read through [`io::Read`].
    pub(crate) fn damaged(error: io::Error) -> Self {
        Self::Damaged(error.to_string())
    }

    /// For `map_err`: `step` failed in the repository.
    pub(crate) fn of(step: &str) -> impl FnOnce(Box<RusticError>) -> Self {
        move |error| Self::Repository(format!("cannot {step}: {}", words(&error)))
    }

    /// For `map_err`: `what` should be there and cannot be read.
    pub(crate) fn reading(what: &str) -> impl FnOnce(Box<RusticError>) -> Self {
        move |error| Self::Damaged(format!("cannot read {what}: {}", words(&error)))
    }
}

/// The archiver's error in one line. Its own `Display` fills a screen.
pub(crate) fn words(error: &RusticError) -> String {
    let text = error.display_log();
    let text = text.trim_start_matches("Error: ");
    let Some((what, rest)) = text.split_once(" (kind: ") else { return text.to_owned() };
    match rest.split_once("caused by: ") {
        Some((_, cause)) if !cause.contains('\n') => format!("{}: {cause}", what.trim_end_matches('.')),
        _ => what.trim_end_matches('.').to_owned(),
    }
}
