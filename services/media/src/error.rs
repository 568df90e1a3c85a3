//! Errors that occur when a medium is written, read or verified.

use std::io;

/// The maximum number of characters of a path that an error includes.
const DISPLAYED_PATH_CHARS_MAX: usize = 100;

/// An error on a medium. Paths are relative to the medium, and all characters other than printable
/// ASCII are escaped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The directory has no `bagit.txt`. It was not written by an export, or the export was
    /// interrupted.
    #[error("not a complete medium: bagit.txt is missing")]
    NotABag,
    /// A file is corrupt or has been tampered with. None of its content can be trusted.
    #[error("{path} {defect}")]
    InvalidFile { path: String, defect: Defect },
    /// An I/O error occurred during a read. Try another drive, and then another copy of the medium.
    #[error("cannot read {path}: {error}")]
    Read { path: String, error: io::Error },
    /// An I/O error occurred during a write, for example because the drive is full.
    #[error("cannot write {path}: {error}")]
    Write { path: String, error: io::Error },
    /// The directory for a new medium is not empty. Nothing was modified.
    #[error("the directory is not empty")]
    NotEmpty,
    /// The object does not fit on the medium. See `Writer::count_fitting`.
    #[error("the medium is full")]
    Full,
}

/// The reason why a file on a medium is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Defect {
    /// The path is absolute, contains `..`, is encoded, or has characters that an export does not
    /// use.
    #[error("has an invalid or unsafe path")]
    UnsafePath,
    /// The file is a symbolic link, a hard link, a device, a pipe or a socket.
    #[error("is a link or a special file")]
    SpecialFile,
    /// The file is not listed, or is listed but does not belong on a medium.
    #[error("is not expected on this medium")]
    Unlisted,
    /// The file is listed or required, but does not exist.
    #[error("is missing")]
    Missing,
    /// The path or key is listed twice. Paths are compared case-insensitively.
    #[error("is listed more than once")]
    Duplicate,
    /// A file size, a line length or a count exceeds its limit.
    #[error("exceeds a limit of the media format")]
    TooLarge,
    /// The file does not have the format that an export writes.
    #[error("is malformed")]
    Malformed,
    #[error("does not match its recorded size")]
    SizeMismatch,
    #[error("does not match its recorded digest")]
    DigestMismatch,
    /// The receipt is forged, was issued by another cluster, or describes different content.
    #[error("does not have a matching receipt signed under a trusted CA")]
    InvalidReceipt,
    /// The DICOM header does not match the contents list.
    #[error("has a DICOM header that does not match its entry in contents.jsonl")]
    HeaderMismatch,
    /// The medium is internally consistent, but differs from the one that was exported under its
    /// name.
    #[error("does not match the fingerprint in the media inventory")]
    FingerprintMismatch,
}

impl Defect {
    /// Returns the error for a file at `path` that has this defect.
    pub fn at(self, path: &str) -> Error {
        Error::InvalidFile {
            path: escape_path(path),
            defect: self,
        }
    }
}

impl Error {
    /// Returns a `map_err` adapter for a read of `path`. An [`Error`] that a reader wrapped in an
    /// [`io::Error`] is returned unchanged.
    pub(crate) fn reading(path: &str) -> impl Fn(io::Error) -> Self {
        move |error| {
            error.downcast().unwrap_or_else(|error| Self::Read {
                path: escape_path(path),
                error,
            })
        }
    }

    /// Like [`Self::reading`], but for a write.
    pub(crate) fn writing(path: &str) -> impl Fn(io::Error) -> Self {
        move |error| {
            error.downcast().unwrap_or_else(|error| Self::Write {
                path: escape_path(path),
                error,
            })
        }
    }
}

fn escape_path(path: &str) -> String {
    path.chars()
        .take(DISPLAYED_PATH_CHARS_MAX)
        .flat_map(char::escape_default)
        .collect()
}
