//! Installs a checkpoint from another node. Its files are received in `incoming/`, and become a new
//! generation once all of them are verified.
//!
//! # Invariants
//!
//! - Received bytes are untrusted until their final digests are verified. The network may corrupt
//!   them, and after a crash a file may end in zeros.
//! - Readers see none of the received data before the `CURRENT` pointer is switched.

use std::{
    fs::{self, File, OpenOptions},
    io::{ErrorKind, Write},
    path::PathBuf,
    sync::Arc,
};

use pacsvault_ports::{
    crash,
    kv::{CheckpointFile, CheckpointInstaller, InstallError, KvError},
};

use crate::{checkpoint::hash_file, directory::sync_dir, error::step_failed, shared::SharedState};

const STEP: &str = "installing a checkpoint";

pub(crate) struct RocksInstaller {
    shared: Arc<SharedState>,
    path: PathBuf,
}

impl RocksInstaller {
    /// Starts or resumes installation `id`, and discards any other partial installation.
    pub(crate) fn begin(shared: Arc<SharedState>, id: &str) -> Result<Self, KvError> {
        let path = shared.directory().incoming_path(id);
        shared
            .directory()
            .begin_incoming(&path)
            .map_err(step_failed(STEP))?;
        Ok(Self { shared, path })
    }

    /// Returns the path of the file `name`. Names come from the network, so they are validated to
    /// prevent path traversal.
    fn file_path(&self, name: &str) -> Result<PathBuf, InstallError> {
        let is_allowed =
            |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
        if name.is_empty()
            || name.len() > 255
            || name.starts_with('.')
            || !name.bytes().all(is_allowed)
        {
            let name: String = name.chars().take(80).collect();
            return Err(InstallError::Invalid(format!(
                "{name:?} is not a valid file name"
            )));
        }
        Ok(self.path.join(name))
    }

    /// Verifies and syncs every file in `files`, and removes all other received files. A file that
    /// fails verification is removed, so that the sender transfers it again.
    fn verify(&self, files: &[CheckpointFile]) -> Result<(), InstallError> {
        for file in files {
            let path = self.file_path(&file.name)?;
            if file.len_bytes == 0 {
                // RocksDB checkpoints contain an empty WAL file, for which the sender makes no
                // write call.
                OpenOptions::new()
                    .create(true)
                    .append(true)
                    .open(&path)
                    .map_err(step_failed(STEP))?;
            }
            let actual = match hash_file(&path) {
                Ok(actual) => actual,
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    return Err(InstallError::Invalid(format!(
                        "file {:?} was not received",
                        file.name
                    )));
                }
                Err(error) => return Err(step_failed(STEP)(error).into()),
            };
            if actual != (file.len_bytes, file.digest) {
                fs::remove_file(&path).map_err(step_failed(STEP))?;
                return Err(InstallError::Invalid(format!(
                    "file {:?} does not match its expected size or digest and was discarded",
                    file.name
                )));
            }
            // CRASH(kv.7): the pointer does not reference these files until all of them are synced.
            crash::point("kv.7");
            File::open(&path)
                .and_then(|file| file.sync_all())
                .map_err(step_failed(STEP))?;
        }
        for entry in fs::read_dir(&self.path).map_err(step_failed(STEP))? {
            let entry = entry.map_err(step_failed(STEP))?;
            if !files
                .iter()
                .any(|file| entry.file_name() == file.name.as_str())
            {
                fs::remove_file(entry.path()).map_err(step_failed(STEP))?;
            }
        }
        Ok(sync_dir(&self.path).map_err(step_failed(STEP))?)
    }
}

impl CheckpointInstaller for RocksInstaller {
    fn received(&self, name: &str) -> Result<u64, InstallError> {
        match fs::metadata(self.file_path(name)?) {
            Ok(metadata) => Ok(metadata.len()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(0),
            Err(error) => Err(step_failed(STEP)(error).into()),
        }
    }

    fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), InstallError> {
        let path = self.file_path(name)?;
        let received = self.received(name)?;
        if received != offset {
            return Err(InstallError::Invalid(format!(
                "cannot write to file {name:?} at offset {offset}: {received} bytes have been \
                 received"
            )));
        }
        // CRASH(kv.8): a lost tail is sent again, and a corrupt tail fails verification.
        crash::point("kv.8");
        let file = match OpenOptions::new().create(true).append(true).open(path) {
            // Starting another installation removes the directory of this one.
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Err(InstallError::Invalid(
                    "a newer checkpoint installation has started".to_owned(),
                ));
            }
            file => file,
        };
        // One large sync at the end would delay other writes to the disk.
        Ok(file
            .and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_data()))
            .map_err(step_failed(STEP))?)
    }

    fn finish(self: Box<Self>, files: &[CheckpointFile]) -> Result<(), InstallError> {
        if files.is_empty() {
            return Err(InstallError::Invalid(
                "the checkpoint contains no files".to_owned(),
            ));
        }
        self.verify(files)?;
        Ok(self.shared.switch_generation(&self.path)?)
    }
}
