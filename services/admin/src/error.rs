//! The errors of the procedures that manage keys and certificates.

use std::{
    io,
    path::{Path, PathBuf},
};

use pacsvault_ports::peer::RequestError;
use pacsvault_view::text::path_text;

/// The reason why a procedure that manages keys or certificates failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An operation on a local file failed.
    #[error("cannot {operation} {}: {source}", path_text(.path))]
    File {
        /// A verb, such as `read`.
        operation: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// A request to the cluster failed.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// A certificate or the certificate authority cannot be used.
    #[error(transparent)]
    Security(#[from] pacsvault_security::Error),
    /// A key operation failed.
    #[error(transparent)]
    Keys(#[from] pacsvault_keys::Error),
    /// The keyring cannot be loaded.
    #[error(transparent)]
    LoadKeyring(pacsvault_keys::Error),
    /// The root key cannot be loaded.
    #[error(transparent)]
    LoadRootKey(pacsvault_keys::Error),
    /// The recovery shares do not yield a root key.
    #[error(transparent)]
    CombineShares(pacsvault_keys::Error),
    /// An import found a keyring that cannot be loaded.
    #[error("{source}")]
    ExistingKeyring {
        path: PathBuf,
        source: pacsvault_keys::Error,
    },
    /// The directory of a new cluster already contains keys.
    #[error("cannot create encryption keys: {} already exists and is never overwritten", path_text(.0))]
    KeysExist(PathBuf),
    /// Key generations cannot be retired until recovery shares have been exported.
    #[error(
        "cannot retire key generations before recovery shares are exported: rebuilding a lost \
         catalog requires the old generations"
    )]
    RetireWithoutShares,
    /// Stored data still needs a key generation that would be retired.
    #[error("cannot retire key generations: some data still uses an older generation")]
    GenerationInUse,
    /// No recovery shares have been exported, so a key bundle could never be decrypted.
    #[error("cannot create a key bundle: no recovery shares have been exported to decrypt it")]
    BundleWithoutShares,
    /// The secrets of these access keys are encrypted with a generation that would be retired.
    #[error(
        "cannot retire old key generations: they encrypt the secrets of these access keys: {}",
        .0.join(", ")
    )]
    OutdatedAccessKeys(Vec<String>),
    /// These findings show that a process may still depend on a generation that would be retired.
    #[error("cannot retire old key generations: {0}")]
    KeyringsNotCurrent(String),
    /// A rotation of the keys or the CA has stopped. The cluster continues to work.
    #[error("cannot complete the rotation: {0}")]
    Rotation(String),
    /// A restricted keyring would replace this file, which may be the only copy of other keys.
    #[error(
        "cannot replace {}: it is not a restricted keyring of this cluster",
        path_text(.0)
    )]
    NotARestrictedKeyring(PathBuf),
    /// The CA certificate next to this keyring belongs to a different cluster.
    #[error("cannot create a key bundle: the ca.pem next to {} belongs to a different cluster", path_text(.0))]
    ClusterMismatch(PathBuf),
    /// This file is too large for a key bundle.
    #[error("cannot add {} to the key bundle: the file is larger than 256 KiB", path_text(.0))]
    FileTooLarge(PathBuf),
    /// The name of this file cannot be used in a key bundle.
    #[error(
        "cannot add {} to the key bundle: its file name must be unique in the bundle and contain only letters, \
         digits, '-', '_' and '.'",
        path_text(.0)
    )]
    InvalidFileName(PathBuf),
    /// Writing the key bundle would replace this unrelated file.
    #[error("cannot overwrite {}: it is not a key bundle of this cluster", path_text(.0))]
    UnrelatedOutput(PathBuf),
    /// This key bundle does not have the key of the current CA.
    #[error(
        "cannot update {}: the CA has been replaced since; use the bundle that the rotation wrote, or \
         replace the CA again with `pacsvault security pki rotate-ca`",
        path_text(.0)
    )]
    OutdatedBundle(PathBuf),
    /// This file is not a key bundle.
    #[error("cannot restore keys from {}: the file is corrupt or is not a key bundle", path_text(.0))]
    NotABundle(PathBuf),
    /// This key bundle cannot be decrypted.
    #[error("cannot decrypt the key bundle {}: the file is corrupt", path_text(.0))]
    CorruptBundle(PathBuf),
    /// Restoring a key bundle would replace this file.
    #[error("cannot restore {}: a different file with this name already exists", path_text(.0))]
    RestoreConflict(PathBuf),
    /// The keyring cannot be read for inclusion in the Kubernetes Secrets.
    #[error(transparent)]
    KeyringForSecrets(Box<Self>),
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
