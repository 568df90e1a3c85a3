//! Warnings and errors of the commands that manage keys and certificates.

use std::path::Path;

use pacsvault_admin::error::Error;
use pacsvault_keys::Guarded;
use pacsvault_ports::peer::ErrorCode;

use crate::{
    failure::Failure,
    output::{path_text, remark},
};

/// Warns that the data depends on the keys, unless recovery shares have been exported.
pub fn remind(keyring: Option<&Path>) {
    let known = keyring.and_then(|path| Some((path, Guarded::load(path).ok()?.keyring.exported)));
    let next = match known {
        Some((_, Some(_))) => return,
        Some((path, None)) => {
            format!("Export recovery shares with `pacsvault key export --keyring {}`.", path_text(path))
        }
        None => "If you have not exported recovery shares yet, run `pacsvault key export`.".to_owned(),
    };
    remark(format!(
        "WARNING: All data in this cluster is encrypted. If you lose the encryption keys, it is permanently lost. \
         {next}"
    ));
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let message = error.to_string();
        match error {
            Error::File { .. } => Self::failed(ErrorCode::FileError, message),
            Error::Request(error) => error.into(),
            Error::Security(error) => error.into(),
            Error::Keys(error) => error.into(),
            Error::LoadKeyring(error) => Self::from(error).hint(
                "if the keyring is lost, recover it from the recovery shares or recovery.key with `pacsvault key import`",
            ),
            Error::LoadRootKey(error) => Self::from(error).hint(
                "run this command on the machine that has recovery.key, or recover that file from the recovery shares \
                 with `pacsvault key import`",
            ),
            Error::JoinShares(error) => Self::from(error)
                .hint("provide distinct shares from the same export; each share states how many are required"),
            Error::ExistingKeyring { path, source } => Self::from(source).hint(format!(
                "if the key provider is permanently unavailable, move {} elsewhere and run this command again",
                path_text(&path)
            )),
            Error::KeysExist(_) => {
                Self::failed(ErrorCode::FileError, message).hint("use a different directory for a new cluster")
            }
            Error::RetireWithoutShares | Error::BundleWithoutShares => {
                Self::usage(message).hint("run `pacsvault key export` first")
            }
            Error::GenerationInUse => Self::usage(message).hint(
                "distribute the current keyring.toml to all nodes, gateways and clients, then run this command again",
            ),
            Error::ClusterMismatch(_) | Error::FileTooLarge(_) | Error::InvalidFileName(_) | Error::UnrelatedOutput(_) => {
                Self::usage(message)
            }
            Error::NotABundle(_) => Self::usage(message).hint("specify the bundle first, followed by the recovery shares"),
            Error::CorruptBundle(_) => {
                Self::failed(ErrorCode::DecryptionFailed, message).hint("use another copy of the bundle")
            }
            Error::RestoreConflict(_) => Self::failed(ErrorCode::FileError, message).hint("restore into an empty directory"),
            Error::KeyringForSecrets(error) => Self::from(*error).hint(
                "restore keyring.toml, or add --without-keys; nodes without keys serve only clients that have their \
                 own keyring",
            ),
            Error::NamespaceManifest(_) => Self::failed(ErrorCode::Internal, message),
        }
    }
}
