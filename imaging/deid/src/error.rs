//! The reasons why an instance is not de-identified.

use std::io;

use pacsvault_dicom::edit::EditError;

/// The reason why an instance must not be released. It contains no value from the instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Exclusion {
    #[error("it is a report or a document, or has another unsupported SOP class")]
    UnsupportedSopClass,
    #[error("images of this kind often have identifying text in their pixels")]
    UnreviewedImage,
    #[error("it declares burned-in text, recognizable features or an overlay in its pixels")]
    IdentifyingPixels,
    #[error("its encoding can contain metadata that cannot be removed")]
    UnsupportedEncoding,
    #[error("its data set or its pixel data is malformed")]
    Malformed,
    #[error("it exceeds a limit on size or nesting")]
    TooLarge,
    #[error("its study contains instances of more than one patient")]
    PatientConflict,
}

impl Exclusion {
    /// Returns a stable name for use by programs.
    pub fn code(self) -> &'static str {
        match self {
            Self::UnsupportedSopClass => "unsupported-sop-class",
            Self::UnreviewedImage => "unreviewed-image",
            Self::IdentifyingPixels => "identifying-pixels",
            Self::UnsupportedEncoding => "unsupported-encoding",
            Self::Malformed => "malformed",
            Self::TooLarge => "too-large",
            Self::PatientConflict => "patient-conflict",
        }
    }
}

/// The reason why a file was not de-identified completely.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A retry has the same result.
    #[error("cannot de-identify the instance: {0}")]
    Excluded(#[from] Exclusion),
    /// The error of the input stream. It can contain original UIDs, so it must not be shown to the
    /// recipient of the de-identified data.
    #[error(transparent)]
    Read(io::Error),
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        let error = match error.downcast::<Exclusion>() {
            Ok(exclusion) => return Self::Excluded(exclusion),
            Err(error) => error,
        };
        match error.downcast::<EditError>() {
            Ok(EditError::Malformed) => Self::Excluded(Exclusion::Malformed),
            Ok(EditError::TooLarge) => Self::Excluded(Exclusion::TooLarge),
            Err(error) => Self::Read(error),
        }
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::Excluded(exclusion) => Self::other(exclusion),
            Error::Read(error) => error,
        }
    }
}

/// Excludes the instance as malformed unless `is_well_formed` is true.
pub(crate) fn require(is_well_formed: bool) -> Result<(), Exclusion> {
    is_well_formed.then_some(()).ok_or(Exclusion::Malformed)
}
