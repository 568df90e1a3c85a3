//! The errors of the controller and of the commands that run in its pod.

use std::io;

use pacsvault_admin::discovery::Inconclusive;
use pacsvault_ports::peer::RequestError;

use crate::api;

/// The reason why a task is not complete. Messages never contain the contents of a Secret.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Api(#[from] api::Error),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Security(#[from] pacsvault_security::Error),
    #[error(transparent)]
    Keys(#[from] pacsvault_keys::Error),
    #[error(transparent)]
    Client(#[from] pacsvault_client::client::Error),
    #[error(transparent)]
    Admin(#[from] pacsvault_admin::error::Error),
    #[error("waiting for all sites before initializing the cluster: {}", .0.0)]
    Discovery(#[from] Inconclusive),
    #[error("cannot {operation}: {source}")]
    Io {
        operation: String,
        source: io::Error,
    },
    #[error("invalid controller configuration: {0}; correct the values of the Helm chart")]
    Config(String),
    #[error(
        "the Secret pacsvault-keys does not exist; restore it from the key backup with `kubectl \
         create -f pacsvault-keys.json`, unless you manage the Secrets yourself"
    )]
    MissingKeys,
    #[error(
        "cannot generate keys: the Secret pacsvault-keys is missing, but {0} belongs to an earlier \
         installation, whose data new keys could not decrypt; restore the Secret with `kubectl \
         create -f pacsvault-keys.json`, or install in a new namespace"
    )]
    EarlierInstallation(String),
    #[error("cannot use the Secret {name}: {reason}")]
    UnusableSecret { name: String, reason: String },
    #[error(
        "{object} belongs to cluster {found}, but the controller has the keys of cluster \
         {expected}; restore the keys of cluster {found}, or install in a new namespace"
    )]
    OtherCluster {
        object: String,
        found: String,
        expected: String,
    },
    #[error(
        "the cluster was initialized earlier, but none of the nodes that respond has its data; \
         check their volumes, and if all data is lost, see docs/runbooks/disaster-recovery.md and \
         delete the ConfigMap pacsvault-state to initialize an empty cluster"
    )]
    ClusterLost,
    #[error("waiting for another site to initialize the cluster")]
    NotInitialized,
    #[error("waiting for these nodes to join the cluster: {0}")]
    NodesMissing(String),
    #[error("cannot admit the new nodes: {0}")]
    Admission(String),
    #[error("cannot grant the configured roles: {0}")]
    Grant(String),
    #[error(
        "cannot set the profile {name}: {reason}; if this persists, check the logs of the object \
         store nodes and the value objectStorage.profiles"
    )]
    Profile { name: String, reason: String },
    #[error(
        "cannot confirm the key backup: {0}; pass the complete output of `pacsvault cluster kubernetes \
         export-keys` on standard input, with `kubectl exec -i`"
    )]
    InvalidBackup(String),
    #[error("the installation is not ready: {0}")]
    TestFailed(String),
}

impl Error {
    /// Returns a function that adds the failed operation to an I/O error.
    pub(crate) fn io(operation: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let operation = operation.into();
        |source| Self::Io { operation, source }
    }
}
