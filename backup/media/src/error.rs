//! Why a medium is not written, or not believed.

use std::io;

/// Characters of a path that are shown.
const SHOWN_MAX: usize = 100;

/// What went wrong with a medium. Paths are those within it, with all but plain ASCII escaped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No `bagit.txt`: somebody else's disc, or an export that was cut off.
    #[error("not a complete medium: bagit.txt is missing")]
    NoBag,
    /// Damaged or tampered with. Believe nothing of that file.
    #[error("{path} {flaw}")]
    Refused {
        /// Where.
        path: String,
        /// What.
        flaw: Flaw,
    },
    /// The drive refused. Try another drive, then another copy.
    #[error("cannot read {path}: {error}")]
    Read {
        /// Where.
        path: String,
        /// What the system said.
        error: io::Error,
    },
    /// The drive refused, or is full.
    #[error("cannot write {path}: {error}")]
    Write {
        /// Where.
        path: String,
        /// What the system said.
        error: io::Error,
    },
    /// The folder for a new medium holds something. Nothing was touched.
    #[error("the directory is not empty")]
    NotEmpty,
    /// More was added than `Writer::fitting` allows.
    #[error("the medium is full")]
    Full,
}

/// What is wrong with a file of a medium.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Flaw {
    /// Absolute, leading upwards, encoded, or of other characters than exports use.
    #[error("has an invalid or unsafe path")]
    Path,
    /// A link of either kind, a device, a pipe or a socket.
    #[error("is a link or a special file")]
    Special,
    /// No list names it, or it is no part of a medium.
    #[error("is not expected on this medium")]
    Unlisted,
    /// A list names it.
    #[error("is missing")]
    Missing,
    /// Also in another case of letters.
    #[error("is listed more than once")]
    Twice,
    /// A file, a line or a count.
    #[error("exceeds a limit of the media format")]
    TooLarge,
    /// Not of the form that exports write.
    #[error("is malformed")]
    Malformed,
    /// Not as long as a list says.
    #[error("does not match its recorded size")]
    Size,
    /// Other bytes than a list says.
    #[error("does not match its recorded digest")]
    Digest,
    /// Forged, of another cluster, or of other content.
    #[error("does not have a matching receipt signed under a trusted CA")]
    Receipt,
    /// The DICOM header and the list of contents disagree.
    #[error("has a DICOM header that does not match its entry in contents.jsonl")]
    OtherImage,
    /// Whole in itself, but not what was exported under its name.
    #[error("does not match the fingerprint in the media inventory")]
    Rewritten,
}

impl Flaw {
    /// The error of a file with this flaw.
    pub fn at(self, path: &str) -> Error {
        Error::Refused { path: shown(path), flaw: self }
    }
}

impl Error {
    /// For `map_err`. An error of ours that passed through a reader comes out as it went in.
    pub(crate) fn reading(path: &str) -> impl Fn(io::Error) -> Self {
        move |error| error.downcast().unwrap_or_else(|error| Self::Read { path: shown(path), error })
    }

    /// The same for writing.
    pub(crate) fn writing(path: &str) -> impl Fn(io::Error) -> Self {
        move |error| error.downcast().unwrap_or_else(|error| Self::Write { path: shown(path), error })
    }
}

fn shown(path: &str) -> String {
    path.chars().take(SHOWN_MAX).flat_map(char::escape_default).collect()
}
