//! Warnings and errors of the commands that manage keys and certificates.

use std::{cell::RefCell, path::PathBuf};

use pacsvault_admin::{error::Error, key_bundle};
use pacsvault_client::Client;
use pacsvault_model::text::list_text;
use pacsvault_ports::peer::ErrorCode;

use crate::{
    failure::Failure,
    output::{eprint_line, path_text},
};

/// Returns the key bundle that a rotation updates.
pub fn find_bundle(client: &Client, path: Option<PathBuf>) -> Result<PathBuf, Failure> {
    let path = path.unwrap_or_else(|| key_bundle::default_path(&client.config().ca));
    if path.exists() {
        return Ok(path);
    }
    let text = format!("the key bundle {} does not exist", path_text(&path));
    Err(Failure::usage(text)
        .with_hint("pass the latest bundle with --bundle, which will hold the new keys"))
}

/// Prints what a rotation is waiting for, whenever that changes.
#[derive(Default)]
pub struct Progress(RefCell<String>);

impl Progress {
    pub fn show(&self, step: &str, awaited: &[String]) {
        let hosts = list_text(awaited.to_vec(), 5);
        let line = format!("Waiting for the hosts to {step}: {hosts}");
        if !awaited.is_empty() && self.0.replace(line.clone()) != line {
            eprint_line(line);
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let message = error.to_string();
        match error {
            Error::File { .. } => Self::new(ErrorCode::FileError, message),
            Error::Request(error) => error.into(),
            Error::Security(error) => error.into(),
            Error::Keys(error) => error.into(),
            Error::LoadKeyring(error) => Self::from(error).with_hint(
                "if the keyring is lost, recover it from the recovery shares or recovery.key with \
                 `pacsvault security key import`",
            ),
            Error::LoadRootKey(error) => Self::from(error).with_hint(
                "run this command on the machine that has recovery.key, or recover that file from \
                 the recovery shares with `pacsvault security key import`",
            ),
            Error::CombineShares(error) => Self::from(error).with_hint(
                "provide distinct shares from the same export; each share states how many are \
                 required",
            ),
            Error::ExistingKeyring { path, source } => Self::from(source).with_hint(format!(
                "if the key provider is permanently unavailable, move {} elsewhere and run this \
                 command again",
                path_text(&path)
            )),
            Error::KeysExist(_) => Self::new(ErrorCode::FileError, message)
                .with_hint("use a different directory for a new cluster"),
            Error::RetireWithoutShares | Error::BundleWithoutShares => {
                Self::usage(message).with_hint("run `pacsvault security key export` first")
            }
            Error::GenerationInUse => Self::usage(message).with_hint(
                "run this command again after the leader has rewrapped the keys; `pacsvault security \
                 key status` shows the progress",
            ),
            Error::KeyringsNotCurrent(_) => Self::new(ErrorCode::KeysUnavailable, message).with_hint(
                "start these hosts, or remove a gateway with `pacsvault gateway forget`; with --force, \
                 outdated processes can no longer store data",
            ),
            Error::Rotation(_) => Self::new(ErrorCode::Unavailable, message)
                .with_hint("the cluster continues to work; correct the cause, and run the command again"),
            Error::OutdatedAccessKeys(_) => Self::usage(message).with_hint(
                "run `pacsvault access key rotate NAME` for each of them, then run this command \
                 again",
            ),
            Error::NotARestrictedKeyring(_) => {
                Self::usage(message).with_hint("specify a different file with --out")
            }
            Error::ClusterMismatch(_)
            | Error::FileTooLarge(_)
            | Error::InvalidFileName(_)
            | Error::OutdatedBundle(_)
            | Error::UnrelatedOutput(_) => Self::usage(message),
            Error::NotABundle(_) => Self::usage(message)
                .with_hint("specify the bundle first, followed by the recovery shares"),
            Error::CorruptBundle(_) => Self::new(ErrorCode::DecryptionFailed, message)
                .with_hint("use another copy of the bundle"),
            Error::RestoreConflict(_) => Self::new(ErrorCode::FileError, message)
                .with_hint("restore into an empty directory"),
            Error::KeyringForSecrets(error) => Self::from(*error).with_hint(
                "restore keyring.toml, or add --without-keys; nodes without keys serve only \
                 clients that have their own keyring",
            ),
        }
    }
}
