//! A directory with one subdirectory for each named store.

use std::{collections::BTreeMap, fs, os::unix::fs::MetadataExt, path::PathBuf, sync::Arc};

use pacsvault_ports::{
    crash,
    kv::{Kv, KvDirectory, KvError},
};

use crate::{
    directory::{Directory, Pointer, remove_dir, sync_dir},
    error::step_failed,
    options::Options,
    store::RocksKv,
};

const STEP: &str = "accessing a directory of stores";
/// A store is renamed to this before its files are removed.
const REMOVED: &str = "removed";
const WRITE_BUFFER_BYTES: usize = 8 << 20;

/// Named RocksDB stores. It must be on the same file system as the stores that are copied into it.
pub struct RocksDirectory {
    path: PathBuf,
}

impl RocksDirectory {
    /// Opens the directory `path`, or creates it.
    pub fn new(path: PathBuf) -> Result<Self, KvError> {
        fs::create_dir_all(&path)
            .and_then(|()| remove_dir(&path.join(REMOVED)))
            .and_then(|()| sync_dir(&path.join("..")))
            .map_err(step_failed(STEP))?;
        Ok(Self { path })
    }
}

impl KvDirectory for RocksDirectory {
    fn list(&self) -> Result<Vec<String>, KvError> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.path).map_err(step_failed(STEP))? {
            names.extend(entry.map_err(step_failed(STEP))?.file_name().into_string());
        }
        Ok(names)
    }

    fn open(&self, name: &str) -> Result<Arc<dyn Kv>, KvError> {
        let options = Options::log().with_write_buffer_bytes(WRITE_BUFFER_BYTES);
        Ok(Arc::new(RocksKv::open(&self.path.join(name), options)?))
    }

    fn copy(&self, source: &dyn Kv, name: &str) -> Result<(), KvError> {
        let directory = Directory::open(&self.path.join(name))?;
        source.link_files(&directory.generation_path(1))?;
        directory.write_pointer(Pointer::Active(1))
    }

    fn open_copy(&self, name: &str) -> Result<Arc<dyn Kv>, KvError> {
        Ok(Arc::new(RocksKv::reopen(
            &self.path.join(name),
            Options::state(),
        )?))
    }

    fn remove(&self, name: &str) -> Result<(), KvError> {
        let removed = self.path.join(REMOVED);
        let remove = || {
            fs::rename(self.path.join(name), &removed)?;
            sync_dir(&self.path)?;
            // CRASH(kv.17): no store is left with only some of its files. The next open removes them.
            crash::point("kv.17");
            remove_dir(&removed)?;
            sync_dir(&self.path)
        };
        remove().map_err(step_failed(STEP))
    }

    fn size_bytes(&self) -> u64 {
        let mut size_bytes = 0;
        let mut links_by_inode = BTreeMap::new();
        let mut pending = vec![self.path.clone()];
        // RocksDB can remove a file at any time, so errors are ignored.
        while let Some(dir) = pending.pop() {
            for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
                let Ok(metadata) = entry.metadata() else {
                    continue;
                };
                let links = links_by_inode.entry(metadata.ino()).or_insert(0);
                *links += 1;
                if metadata.is_dir() {
                    pending.push(entry.path());
                } else if *links == metadata.nlink() {
                    size_bytes += metadata.len();
                }
            }
        }
        size_bytes
    }
}
