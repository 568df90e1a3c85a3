//! The errors of the client.

use std::io;

use tonic::{Code, Status};
use tonic_types::StatusExt;

/// The reason why an operation failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An endpoint, a certificate, the private key or a metadata value is invalid.
    #[error("invalid client configuration: {0}")]
    Config(String),
    /// The file to store cannot be read.
    #[error("cannot read the file: {0}")]
    Io(#[from] io::Error),
    /// The last attempt failed. If the error is [transient](Self::is_transient), a write may
    /// nevertheless have taken effect, and is safe to repeat.
    #[error(transparent)]
    Status(#[from] Status),
    /// The receipt does not prove that the file is stored. Keep the file.
    #[error("cannot verify the receipt: {0}")]
    Receipt(String),
}

impl Error {
    /// Returns the cluster's error code, such as `PV-INVALID-DICOM`, if there is one.
    pub fn code(&self) -> Option<String> {
        let Self::Status(status) = self else {
            return None;
        };
        Some(status.get_details_error_info()?.reason)
    }

    /// Returns whether the same request can succeed later.
    pub fn is_transient(&self) -> bool {
        let Self::Status(status) = self else {
            return false;
        };
        // A status without a code comes from the connection and not from a node.
        self.code().is_none()
            || matches!(
                status.code(),
                Code::Unavailable | Code::Unknown | Code::ResourceExhausted
            )
    }
}
