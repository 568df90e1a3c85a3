//! The reasons why a file cannot be stored as a DICOM instance. The messages are written for a
//! hospital's IT staff.

use std::{io, path::Path};

use crate::parser::completeness::Incomplete;

/// Describes a file whose format is not recognized. Such a file may be a corrupt instance.
pub const UNRECOGNIZED_FORMAT: &str = "data in an unrecognized format";

/// The reason why a file cannot be stored as a DICOM instance.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An I/O error occurred. The file itself may be valid.
    #[error("cannot read the file: {0}")]
    Read(io::Error),
    #[error("the file is empty (0 bytes)")]
    Empty,
    /// The file is not empty, but its start consists only of null bytes.
    #[error("the file is corrupt: it starts with null bytes only")]
    OnlyNulls,
    /// The file has a different format.
    #[error("not a DICOM file: found {found}")]
    NotDicom {
        /// A description of the detected format.
        found: &'static str,
    },
    /// The file is a DICOMDIR, which lists the files of a file-set and does not belong to a study.
    #[error("the file is a DICOMDIR (the index of a file-set), not an instance")]
    MediaDirectory,
    /// The file starts as DICOM, but is truncated or corrupt before a required part.
    #[error("the DICOM file is truncated or corrupt at offset {at}: cannot read its {missing}")]
    Damaged {
        /// The name of the first UID that could not be read, or "content".
        missing: &'static str,
        /// The byte offset at which reading stopped.
        at: u64,
    },
    /// The header is valid, but the content that follows it is truncated or corrupt.
    #[error("the DICOM file is truncated or corrupt: {0}")]
    Incomplete(Incomplete),
    /// The file was parsed to its end, but lacks one of the UIDs that form the object key.
    #[error("the DICOM file has no {missing}, which is required to store it")]
    Missing {
        /// The name of the missing UID.
        missing: &'static str,
    },
    /// A UID is not valid as part of an object key.
    #[error("the DICOM file has an invalid {name}: {reason}")]
    Uid {
        /// The name of the invalid UID.
        name: &'static str,
        reason: crate::uid::InvalidUid,
    },
}

impl Error {
    /// Returns advice on how the user can resolve the error.
    pub fn action(&self) -> &'static str {
        match self {
            Self::Read(_) => {
                "check the disk or network share that contains the file, then try again"
            }
            Self::Empty | Self::OnlyNulls | Self::Damaged { .. } | Self::Incomplete(_) => {
                "copy the file from its source again, or resend it from the modality or archive"
            }
            Self::NotDicom {
                found: UNRECOGNIZED_FORMAT,
            } => {
                "if it should be a DICOM file, copy it from its source again; otherwise store it \
                 as a document of its study"
            }
            Self::NotDicom { .. } => {
                "if it is an archive, extract it first; otherwise store it as a document of its \
                 study"
            }
            Self::MediaDirectory => "store the files that the DICOMDIR references instead",
            Self::Missing { .. } | Self::Uid { .. } => {
                "export the file again from the system that created it, or store it as a document \
                 of its study"
            }
        }
    }

    /// Returns whether the content or the name of the file suggests that it is an instance. If so,
    /// the caller must report a failure instead of skipping the file.
    pub fn is_likely_instance(&self, path: &Path) -> bool {
        match self {
            Self::MediaDirectory => false,
            // The content is not recognizable, so the file name is the only evidence.
            Self::Empty
            | Self::OnlyNulls
            | Self::NotDicom {
                found: UNRECOGNIZED_FORMAT,
            } => has_instance_name(path) || is_file_id(path),
            Self::NotDicom { .. } => has_instance_name(path),
            Self::Read(_)
            | Self::Damaged { .. }
            | Self::Incomplete(_)
            | Self::Missing { .. }
            | Self::Uid { .. } => true,
        }
    }
}

/// Returns whether the file name is typical of instances from modalities, archives and exports,
/// such as `x.dcm`, `x.IMA`, `1.2.840.113619.2.55` or `CT.1.2.840.113619.2.55`.
fn has_instance_name(path: &Path) -> bool {
    let name = path
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .to_ascii_uppercase();
    let extension = name.rsplit_once('.').map_or("", |(_, extension)| extension);
    let uid = name
        .trim_start_matches(|c: char| c.is_ascii_alphabetic())
        .trim_start_matches(['.', '-', '_']);
    let is_uid = uid.matches('.').count() >= 3
        && matches!(uid.as_bytes(), [b'0'..=b'2', b'.', ..])
        && uid
            .bytes()
            .all(|byte| byte.is_ascii_digit() || byte == b'.');
    is_uid
        || matches!(
            extension,
            "DCM" | "DICOM" | "DICM" | "DIC" | "DC3" | "IMA" | "ACR"
        )
}

/// Returns whether the file name is a numbered File ID of DICOM media, such as `IM000001` (`SPEC:
/// PS3.10 §8.5`).
fn is_file_id(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let digits = name.bytes().rev().take_while(u8::is_ascii_digit).count();
    name.len() <= 8
        && digits >= 2
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn likely_instance_is_recognized_by_name_or_content() {
        let names = [
            "a/x.dcm",
            "x.DCM",
            "x.IMA",
            "1.2.840.113619.2.55",
            "CT.1.2.840.113619.2.55",
            "IM000001",
            "00000001",
        ];
        for name in names {
            assert!(Error::Empty.is_likely_instance(Path::new(name)), "{name}");
            assert!(
                Error::NotDicom {
                    found: UNRECOGNIZED_FORMAT
                }
                .is_likely_instance(Path::new(name)),
                "{name}"
            );
            assert!(
                !Error::MediaDirectory.is_likely_instance(Path::new(name)),
                "{name}"
            );
        }
        assert!(!Error::NotDicom { found: "a text" }.is_likely_instance(Path::new("notes12")));
        for name in [
            "notes.txt",
            "README",
            "report.pdf",
            "v1.2",
            "libx.so.1.2.3.4",
            "log.10.0.0.1",
            "thumbs.db",
            ".hidden",
        ] {
            assert!(!Error::Empty.is_likely_instance(Path::new(name)), "{name}");
            assert!(
                Error::Missing { missing: "" }.is_likely_instance(Path::new(name)),
                "{name}"
            );
        }
    }
}
