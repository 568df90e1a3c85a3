//! A checkpoint is a consistent copy of the store. It consists of hard links to RocksDB's immutable
//! files, and a list of their digests.
//!
//! # Invariants
//!
//! - The files do not change while the checkpoint exists. They are removed when its last handle is
//!   dropped or, after a crash, at the next open.
//! - File contents are not cached in memory. Every read goes to disk.

use std::{
    fs::{self, File},
    io::{self, Read},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use pacsvault_ports::kv::{Checkpoint, CheckpointFile, KvError};

use crate::{
    directory::remove_dir,
    error::{kv_error, step_failed},
    shared::SharedState,
};

const CREATE_STEP: &str = "creating a checkpoint";
const READ_STEP: &str = "reading a checkpoint";
/// The size of the read buffer for hashing a file.
const HASH_BUFFER_BYTES: usize = 256 * 1024;

pub(crate) struct RocksCheckpoint {
    path: PathBuf,
    files: Vec<CheckpointFile>,
    /// Keeps the directory locked. Otherwise, another store could open it, remove these files and
    /// reuse their names.
    _shared: Arc<SharedState>,
}

impl RocksCheckpoint {
    /// Takes ownership of the linked files in `path`. The file list is empty until
    /// [`Self::hash_files`] is called.
    pub(crate) fn new(shared: Arc<SharedState>, path: PathBuf) -> Self {
        Self {
            path,
            files: Vec::new(),
            _shared: shared,
        }
    }

    /// Reads every file of the checkpoint, and records its length and digest.
    pub(crate) fn hash_files(mut self) -> Result<Self, KvError> {
        self.files = list_files(&self.path).map_err(step_failed(CREATE_STEP))?;
        Ok(self)
    }
}

impl Checkpoint for RocksCheckpoint {
    fn files(&self) -> &[CheckpointFile] {
        &self.files
    }

    fn read(&self, name: &str, offset: u64, len: usize) -> Result<Vec<u8>, KvError> {
        let Ok(position) = self
            .files
            .binary_search_by(|file| file.name.as_str().cmp(name))
        else {
            return Err(kv_error(
                READ_STEP,
                format!("file {name:?} is not part of the checkpoint"),
            ));
        };
        let remaining_bytes = self.files[position].len_bytes.saturating_sub(offset);
        let mut bytes = vec![
            0;
            usize::try_from(remaining_bytes)
                .unwrap_or(usize::MAX)
                .min(len)
        ];
        let file = File::open(self.path.join(name)).map_err(step_failed(READ_STEP))?;
        file.read_exact_at(&mut bytes, offset)
            .map_err(step_failed(READ_STEP))?;
        Ok(bytes)
    }
}

impl Drop for RocksCheckpoint {
    fn drop(&mut self) {
        if let Err(error) = remove_dir(&self.path) {
            // The next open removes it.
            tracing::warn!(path = %self.path.display(), error = %error, "cannot remove a checkpoint");
        }
    }
}

fn list_files(path: &Path) -> io::Result<Vec<CheckpointFile>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        let name = entry
            .file_name()
            .into_string()
            .map_err(|name| io::Error::other(format!("file name {name:?} is not valid UTF-8")))?;
        let (len_bytes, digest) = hash_file(&entry.path())?;
        files.push(CheckpointFile {
            name,
            len_bytes,
            digest,
        });
    }
    files.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(files)
}

/// Returns the length in bytes and the BLAKE3 digest of a file.
pub(crate) fn hash_file(path: &Path) -> io::Result<(u64, [u8; 32])> {
    let mut file = File::open(path)?;
    let mut hasher = blake3::Hasher::new();
    let mut buffer = vec![0; HASH_BUFFER_BYTES];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok((hasher.count(), *hasher.finalize().as_bytes())),
            bytes_read => hasher.update(&buffer[..bytes_read]),
        };
    }
}
