//! Errors of uploads and downloads.

use std::{
    io,
    path::{Path, PathBuf},
};

use pacsvault_model::ids;
use pacsvault_ports::peer::{Class, RequestError};
use pacsvault_view::text::path_text;

/// The reason why a file or a whole transfer failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A request to the cluster failed.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// An operation on a local file failed.
    #[error("cannot {operation} {}: {source}", path_text(path))]
    File {
        /// The operation, as a verb such as `read`.
        operation: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// The content is stored below its durability target, and the attempt to store it again failed.
    #[error(transparent)]
    Rewrite(RequestError),
    /// A download failed. A read changes nothing, so its outcome is never unknown.
    #[error(transparent)]
    Download(RequestError),
    /// The content was stored, but its receipt could not be saved.
    #[error("cannot write the receipt to {}: {source}", path_text(path))]
    Receipt { path: PathBuf, source: io::Error },
    /// A file with different content already has the name of a downloaded object.
    #[error("cannot write {}: {source}", path_text(path))]
    NameTaken {
        /// The existing file.
        path: PathBuf,
        source: io::Error,
    },
    /// The destination of a download exists and is not a regular file.
    #[error("cannot replace {}: it is not a regular file", path_text(.0))]
    NotReplaceable(PathBuf),
    /// A symbolic link leads to a directory that is not part of the upload.
    #[error("cannot store {}: symbolic links to directories are not followed", path_text(.0))]
    DirectoryLink(PathBuf),
    /// The path is neither a directory nor a regular file.
    #[error("cannot store {}: it is a pipe, socket or device, not a regular file", path_text(.0))]
    SpecialFile(PathBuf),
    /// A file that was expected to be a DICOM instance cannot be parsed as one.
    #[error(transparent)]
    InvalidDicom(pacsvault_dicom::Error),
    /// A Key Object Selection document may be a rejection note, but cannot be applied.
    #[error("cannot store the file: {0}")]
    InvalidRejectionNote(pacsvault_dicom::rejection_note::InvalidNote),
    /// A file name cannot be used as an object name, because two such names could map to the same
    /// text.
    #[error("cannot use the file name {} as an object name: it is not valid UTF-8", path_text(.0))]
    NameNotUtf8(PathBuf),
    /// The object name is not valid.
    #[error(transparent)]
    InvalidName(ids::Error),
    /// An object name was given without a study or a bucket.
    #[error("an object name requires a study or a bucket")]
    NameWithoutCollection,
    /// An object name was given, but the upload does not have exactly one file.
    #[error("an object name requires exactly one file")]
    NameForManyFiles,
    /// The DICOM parser panicked. Nothing was stored.
    #[error("cannot read the DICOM header: internal error")]
    ParserPanicked,
    /// The write panicked, so the file may or may not be stored.
    #[error("cannot store the file: internal error")]
    WritePanicked,
    /// The only file of an upload failed.
    #[error("{}: {source}", path_text(path))]
    SingleFile { path: PathBuf, source: Box<Error> },
}

impl Error {
    pub(crate) fn file(operation: &'static str, path: &Path, source: io::Error) -> Self {
        Self::File {
            operation,
            path: path.to_owned(),
            source,
        }
    }

    /// Returns whether the file may have been stored despite this error.
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::WritePanicked)
            || matches!(self, Self::Request(error) | Self::Rewrite(error) if error.class == Class::Unknown)
    }
}
