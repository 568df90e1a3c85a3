//! Errors of the syslog forwarder.

use std::{
    io,
    path::{Path, PathBuf},
};

use pacsvault_ports::peer::RequestError;
use pacsvault_view::text::path_text;

/// The reason why forwarding stopped.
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
        /// The error that the operating system returned.
        source: io::Error,
    },
    /// The server address or a certificate is not usable.
    #[error("cannot configure TLS for the syslog server: {0}")]
    Tls(Box<dyn std::error::Error>),
    /// The records could not be sent.
    #[error("cannot forward audit records to {server}: {source}")]
    Send {
        /// The address of the syslog server.
        server: String,
        /// The underlying error, such as a connection failure or a timeout.
        source: Box<dyn std::error::Error>,
    },
}

impl Error {
    pub(crate) fn file(operation: &'static str, path: &Path, source: io::Error) -> Self {
        Self::File {
            operation,
            path: path.to_owned(),
            source,
        }
    }
}
