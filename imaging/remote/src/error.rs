//! The errors of requests to a remote archive.

use std::{fmt, io, time::Duration};

use pacsvault_dimse::command::status;

/// The status with which an archive responded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    Dimse(u16),
    Http(u16),
}

#[derive(Debug, thiserror::Error)]
pub enum RemoteError {
    #[error("cannot use the remote archive: {0}")]
    Settings(String),
    /// No request was sent.
    #[error("{cause}; check that the remote archive is running and accepts this client")]
    Connection { cause: String },
    #[error(
        "{operation} failed: the remote archive requires valid credentials; check the authorization file"
    )]
    Denied { operation: &'static str },
    #[error(
        "{operation} failed: the remote archive does not accept {feature}; check its configuration and its conformance statement"
    )]
    Unsupported {
        operation: &'static str,
        feature: String,
    },
    #[error("{operation} failed with {status}; see the log of the remote archive")]
    Status {
        operation: &'static str,
        status: Status,
    },
    /// The connection failed or timed out during a request, whose outcome is unknown.
    #[error(
        "{operation} was interrupted: {cause}; check the network and the log of the remote archive"
    )]
    Interrupted {
        operation: &'static str,
        cause: String,
    },
    #[error("{operation} failed: {cause}; check that the address is that of a DICOM archive")]
    Protocol {
        operation: &'static str,
        cause: &'static str,
    },
    /// The file that the caller supplied could not be read.
    #[error("cannot read the instance to send: {0}")]
    Source(io::Error),
    /// The sink returned [`SinkError::Stop`](crate::SinkError::Stop).
    #[error("the retrieval was stopped")]
    Stopped,
}

impl Status {
    fn is_transient(self) -> bool {
        match self {
            Self::Dimse(code) => {
                code & 0xff00 == status::OUT_OF_RESOURCES
                    || matches!(
                        code,
                        status::PROCESSING_FAILURE | status::RESOURCE_LIMITATION
                    )
            }
            Self::Http(code) => matches!(code, 408 | 429 | 500 | 502..=504 | 507),
        }
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dimse(code) => write!(f, "status {code:04X}"),
            Self::Http(code) => write!(f, "HTTP status {code}"),
        }
    }
}

impl RemoteError {
    /// Returns whether the same request may succeed later without a change of configuration.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Connection { .. } | Self::Interrupted { .. } => true,
            Self::Status { status, .. } => status.is_transient(),
            Self::Source(error) => error.kind() != io::ErrorKind::InvalidData,
            Self::Settings(_)
            | Self::Denied { .. }
            | Self::Unsupported { .. }
            | Self::Protocol { .. }
            | Self::Stopped => false,
        }
    }

    /// Returns whether the failure is independent of the requested study or instance.
    pub fn affects_all_requests(&self) -> bool {
        matches!(
            self,
            Self::Settings(_) | Self::Connection { .. } | Self::Denied { .. }
        )
    }

    pub(crate) fn settings(message: impl Into<String>) -> Self {
        Self::Settings(message.into())
    }

    pub(crate) fn interrupted(operation: &'static str, cause: impl fmt::Display) -> Self {
        Self::Interrupted {
            operation,
            cause: cause.to_string(),
        }
    }

    pub(crate) fn timed_out(operation: &'static str, time_limit: Duration) -> Self {
        Self::interrupted(
            operation,
            format!("there was no progress for {time_limit:?}"),
        )
    }
}

/// Runs one step of `operation` with a time limit.
pub(crate) async fn run_step<T>(
    operation: &'static str,
    time_limit: Duration,
    step: impl Future<Output = io::Result<T>>,
) -> Result<T, RemoteError> {
    match tokio::time::timeout(time_limit, step).await {
        Ok(result) => result.map_err(|error| RemoteError::interrupted(operation, error)),
        Err(_) => Err(RemoteError::timed_out(operation, time_limit)),
    }
}
