//! A consistent copy of the store: hard links to its immutable files, listed with their digests.
//!
//! **Invariants.** The files never change while the checkpoint lives, and vanish with its last handle (or at the next
//! open). Nothing is held in memory: reads go to the files.

use std::{
    fs::{self, File},
    io::{self, Read},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use pacsvault_ports::{
    crash,
    kv::{Checkpoint, CheckpointFile, KvError},
};
use rocksdb::{DB, checkpoint};

use crate::{
    directory::remove_dir,
    error::{error, failed},
    shared::Shared,
};

const MAKE: &str = "creating a checkpoint";
const READ: &str = "reading a checkpoint";
/// Hashed at a time.
const PIECE_BYTES: usize = 256 * 1024;

pub(crate) struct RocksCheckpoint {
    path: PathBuf,
    files: Vec<CheckpointFile>,
    /// Keeps the directory locked: another store in it would remove these files and reuse their names.
    _shared: Arc<Shared>,
}

impl RocksCheckpoint {
    /// Makes a checkpoint of everything written so far in `path`, which must not exist.
    pub(crate) fn make(shared: Arc<Shared>, db: &DB, path: PathBuf) -> Result<Self, KvError> {
        // CRASH(kv.6): half a checkpoint is removed at the next open; it was announced to nobody.
        crash::point("kv.6");
        checkpoint::Checkpoint::new(db).and_then(|maker| maker.create_checkpoint(&path)).map_err(failed(MAKE))?;
        // From here on, drop removes the directory.
        Ok(Self { path, files: Vec::new(), _shared: shared })
    }

    /// With the digests of its files. Reads all of them.
    pub(crate) fn listed(mut self) -> Result<Self, KvError> {
        self.files = list(&self.path).map_err(failed(MAKE))?;
        Ok(self)
    }
}

impl Checkpoint for RocksCheckpoint {
    fn files(&self) -> &[CheckpointFile] {
        &self.files
    }

    fn read(&self, name: &str, offset: u64, len: usize) -> Result<Vec<u8>, KvError> {
        let Ok(at) = self.files.binary_search_by(|file| file.name.as_str().cmp(name)) else {
            return Err(error(READ, format!("file {name:?} is not part of the checkpoint")));
        };
        let left = self.files[at].len_bytes.saturating_sub(offset);
        let mut bytes = vec![0; usize::try_from(left).unwrap_or(usize::MAX).min(len)];
        let file = File::open(self.path.join(name)).map_err(failed(READ))?;
        file.read_exact_at(&mut bytes, offset).map_err(failed(READ))?;
        Ok(bytes)
    }
}

impl Drop for RocksCheckpoint {
    fn drop(&mut self) {
        if let Err(reason) = remove_dir(&self.path) {
            // The next open removes it.
            tracing::warn!(path = %self.path.display(), error = %reason, "cannot remove a checkpoint");
        }
    }
}

fn list(path: &Path) -> io::Result<Vec<CheckpointFile>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        let name = entry
            .file_name()
            .into_string()
            .map_err(|name| io::Error::other(format!("file name {name:?} is not valid UTF-8")))?;
        let (len_bytes, digest) = digest(&entry.path())?;
        files.push(CheckpointFile { name, len_bytes, digest });
    }
    files.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(files)
}

/// Length and BLAKE3 of a file, read piece by piece.
pub(crate) fn digest(path: &Path) -> io::Result<(u64, [u8; 32])> {
    let mut file = File::open(path)?;
    let mut hasher = blake3::Hasher::new();
    let mut piece = vec![0; PIECE_BYTES];
    loop {
        match file.read(&mut piece)? {
            0 => return Ok((hasher.count(), *hasher.finalize().as_bytes())),
            read => hasher.update(&piece[..read]),
        };
    }
}
