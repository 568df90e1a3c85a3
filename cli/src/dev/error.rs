//! Errors of the development cluster.

use std::{
    io,
    path::{Path, PathBuf},
};

use pacsvault_client::{client, config};
use pacsvault_view::text::path_text;

/// How the ports of a cluster were chosen, which determines how a conflict can be resolved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortOrigin {
    /// The cluster is new.
    NewCluster,
    /// The cluster is new, and another development cluster is already running.
    SecondCluster,
    /// The cluster exists and must keep its ports.
    ExistingCluster,
}

/// The reason why the development cluster cannot be started or controlled.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An operation on a local file failed.
    #[error("cannot {operation} {}: {source}", path_text(path))]
    File {
        /// The operation, as a verb such as `read`.
        operation: &'static str,
        path: PathBuf,
        /// The error that the operating system returned.
        source: io::Error,
    },
    /// The client configuration of the cluster is invalid.
    #[error(transparent)]
    Config(#[from] config::Error),
    /// The credentials of the cluster are not usable.
    #[error(transparent)]
    Connect(#[from] client::Error),
    /// The saved S3 access key cannot be read.
    #[error("cannot read {}: {source}", path_text(path))]
    AccessKeyFile {
        path: PathBuf,
        /// The error that the operating system returned.
        source: io::Error,
    },
    /// No cluster accepts connections in this data directory.
    #[error("no development cluster is running in {}, or it is still starting", path_text(.0))]
    NotRunning(PathBuf),
    /// Another cluster has locked this data directory.
    #[error("a development cluster is already running in {}", path_text(.0))]
    AlreadyRunning(PathBuf),
    /// The data directory contains unrelated files.
    #[error("cannot use {}: it is not empty and is not a development cluster", path_text(.0))]
    DirectoryNotEmpty(PathBuf),
    /// An existing cluster was started with another topology or base port.
    #[error("the cluster in {} was created with another topology or base port", path_text(.0))]
    ShapeChanged(PathBuf),
    /// Another process listens on one of the ports.
    #[error(
        "cannot start the development cluster: {address} is already in use, and the cluster needs \
         ports {first} to {last}"
    )]
    PortInUse {
        address: String,
        /// The first port of the cluster.
        first: u16,
        /// The last port of the cluster.
        last: u16,
        /// How the ports were chosen.
        origin: PortOrigin,
    },
    /// A port is not usable for another reason.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        address: String,
        /// The error that the operating system returned.
        source: io::Error,
        /// How the ports were chosen.
        origin: PortOrigin,
    },
    /// A server binary is not installed.
    #[error("cannot find {name} at {} or on the PATH", path_text(expected))]
    BinaryNotFound {
        /// The name of the binary.
        name: String,
        /// Its expected path next to the current executable.
        expected: PathBuf,
    },
    /// The target is not a site, a node or the gateway.
    #[error("the development cluster has no site or node named {0:?}")]
    UnknownTarget(String),
    /// The target of a wipe is a site or the gateway.
    #[error("cannot wipe {0}: only a single node can be wiped")]
    WipeRequiresNode(String),
    /// A process of the cluster failed or did not respond. The message usually quotes its log.
    #[error("{0}")]
    Unavailable(String),
}

impl Error {
    pub(crate) fn file(operation: &'static str, path: &Path, source: io::Error) -> Self {
        Self::File {
            operation,
            path: path.to_owned(),
            source,
        }
    }

    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::Unavailable(message.into())
    }
}
