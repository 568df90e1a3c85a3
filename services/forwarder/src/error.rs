//! Errors of the forwarder.

use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use pacsvault_client::RequestError;
use pacsvault_remote::RemoteError;
use pacsvault_view::text::path_text;

/// The reason why the forwarder, or an operation on its state, cannot continue.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("invalid routes file {}: {reason}", path_text(path))]
    InvalidConfig { path: PathBuf, reason: String },
    #[error("cannot set up the destination of route {route}: {reason}")]
    InvalidDestination { route: String, reason: String },
    #[error("cannot {operation} {}: {source}", path_text(path))]
    File {
        /// The operation, as a verb such as `read`.
        operation: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("another forwarder is using {}; stop it, or change state_dir", path_text(.0))]
    AlreadyRunning(PathBuf),
    #[error("no forwarder has run in {} yet; start it with `pacsvault exchange forward run`", path_text(.0))]
    NoState(PathBuf),
    #[error(
        "the forwarder has never run a route named {0}; check the name, or restart the forwarder"
    )]
    UnknownRoute(String),
    #[error("cannot read version {0} of the forwarder's state; use the release that wrote it")]
    UnsupportedState(u32),
    #[error(
        "cannot access the forwarder's state: {0}; check the free space and permissions of state_dir"
    )]
    Database(#[from] rusqlite::Error),
    #[error("invalid event in the forwarder's state: {0}; use the release that wrote it")]
    InvalidEvent(#[from] serde_json::Error),
    #[error("cannot listen on {address}: {source}; check ops_listen")]
    Listen {
        address: SocketAddr,
        source: io::Error,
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

/// The reason why one attempt failed. The delivery is retried.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DeliveryError {
    #[error("cannot read the study: {0}")]
    Cluster(#[from] RequestError),
    #[error("the attributes of the study cannot be decrypted; check the keyring")]
    Undecrypted,
    #[error("the event contains an invalid tenant or UID")]
    InvalidIdentifier,
    #[error("cannot call the webhook: {0}")]
    Http(#[from] pacsvault_runtime::http::Error),
    #[error("the webhook returned HTTP status {0}")]
    HttpStatus(u16),
    #[error(transparent)]
    Peer(#[from] RemoteError),
    #[error("cannot send {unsent_count} of {total_count} instances: {first_cause}")]
    Incomplete {
        unsent_count: usize,
        total_count: usize,
        first_cause: Box<Self>,
    },
    #[error(transparent)]
    State(#[from] Error),
}
