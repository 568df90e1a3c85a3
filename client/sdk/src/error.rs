//! The errors of the client.

use std::{error::Error as _, io, iter};

use tonic::{Code, Status};
use tonic_types::StatusExt;

/// The reason why an operation failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An endpoint, an environment variable or a metadata name is invalid.
    #[error("invalid client configuration: {0}")]
    Config(String),
    /// The client's certificate is not valid for the CA, or the nodes belong to another cluster.
    #[error("invalid certificate: {0}")]
    Certificate(String),
    /// These filters of a query cannot be matched at its level.
    #[error("cannot search by {}", .0.join(", "))]
    UnsupportedFilters(Vec<String>),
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

    /// Returns the cause if a TLS handshake has failed.
    pub(crate) fn tls_failure(&self) -> Option<String> {
        iter::successors(self.source(), |&error| error.source())
            .find_map(|error| {
                error
                    .downcast_ref::<io::Error>()?
                    .get_ref()?
                    .downcast_ref::<rustls::Error>()
            })
            .map(ToString::to_string)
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
