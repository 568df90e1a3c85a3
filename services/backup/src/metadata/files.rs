//! Access to the files of a snapshot.

use std::{
    io::{self, BufReader, Read},
    sync::Arc,
};

use serde::de::DeserializeOwned;

/// One file in `catalog/`.
pub struct CatalogFile {
    /// The path relative to the root of the snapshot.
    pub path: String,
    /// The content, or `None` if the file is unchanged from the parent snapshot.
    pub content: Option<Vec<u8>>,
}

/// Read access to the files of a snapshot, either in a repository or in a local directory.
///
/// Paths are relative to the root of the snapshot, use `/` as the separator, and have no leading
/// slash. The methods may block.
pub trait SnapshotFiles: Send + Sync {
    /// Returns the names in a directory, in any order. `""` is the root.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::NotFound`] if the directory does not exist.
    fn list(&self, dir: &str) -> io::Result<Vec<String>>;

    /// Opens a file for reading.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::NotFound`] if the file does not exist.
    fn open(&self, path: &str) -> io::Result<Box<dyn Read + Send>>;

    /// Returns how many small files should be read at once.
    fn read_concurrency(&self) -> usize {
        8
    }

    /// Returns the same files, prepared for reading `paths` once and in about this order.
    fn for_reading(self: Arc<Self>, paths: &[String]) -> Arc<dyn SnapshotFiles>;

    /// Opens a snapshot of a part, which contains studies and buckets.
    ///
    /// # Errors
    /// Fails if the part or its snapshot is missing or unreadable.
    fn open_part(&self, number: u32, snapshot_id: &str) -> io::Result<Arc<dyn SnapshotFiles>>;
}

/// Reads and parses a JSON file.
///
/// # Errors
/// Fails if the file is unreadable or has an unexpected structure. The error gives the position but
/// never quotes the content, which can contain PHI.
pub fn read_json<T: DeserializeOwned>(snapshot: &dyn SnapshotFiles, path: &str) -> io::Result<T> {
    let file = snapshot
        .open(path)
        .map_err(|error| io::Error::new(error.kind(), format!("{path}: {error}")))?;
    serde_json::from_reader(BufReader::new(file)).map_err(|error| match error.is_io() {
        true => invalid_data(path, &error.to_string()),
        false => invalid_data(
            path,
            &format!(
                "invalid JSON or unexpected structure at line {}",
                error.line()
            ),
        ),
    })
}

pub(crate) fn invalid_data(path: &str, reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{path}: {reason}"))
}
