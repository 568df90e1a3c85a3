//! The directories that contain search databases.
//!
//! SQLite leaves deleted rows in free pages, in the unused parts of pages and in its write-ahead
//! log. The data of an erased study is therefore removed by building a new database and deleting
//! the old one, which also lets searches continue in the meantime.
//!
//! # Invariants
//!
//! A directory is named `GENERATION-INDEX-TIME` after the key generation of its database and the
//! latest erasure that the catalog had applied before the database was created. It has never
//! contained data of that or any earlier erasure.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use pacsvault_model::{
    catalog::erasure::ErasurePoint,
    ids::{LogIndex, WallMillis},
};

/// Identifies a database by the name of its directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DatabaseName {
    pub(crate) generation: u32,
    pub(crate) swept: ErasurePoint,
}

impl DatabaseName {
    pub(crate) fn path(self, root: &Path) -> PathBuf {
        let ErasurePoint { index, time } = self.swept;
        root.join(format!("{}-{}-{}", self.generation, index.0, time.0))
    }

    fn parse(path: &Path) -> Option<Self> {
        let (generation, erasure) = path.file_name()?.to_str()?.split_once('-')?;
        let (index, time) = erasure.split_once('-')?;
        Some(Self {
            generation: generation.parse().ok()?,
            swept: ErasurePoint {
                index: LogIndex(index.parse().ok()?),
                time: WallMillis(time.parse().ok()?),
            },
        })
    }
}

/// Lists the databases in `root`.
fn list(root: &Path) -> io::Result<Vec<(DatabaseName, PathBuf)>> {
    let entries = match fs::read_dir(root) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut databases = Vec::new();
    for entry in entries {
        let path = entry?.path();
        databases.extend(DatabaseName::parse(&path).map(|name| (name, path)));
    }
    Ok(databases)
}

/// Returns the most recently created database of `generation`.
pub(crate) fn newest(root: &Path, generation: u32) -> Option<DatabaseName> {
    let names = list(root).ok()?.into_iter().map(|(name, _)| name);
    names
        .filter(|name| name.generation == generation)
        .max_by_key(|name| (name.swept.time, name.swept.index))
}

/// Removes all databases except `keep`. Connections that have the files open are not affected. A
/// failure is logged, and [`is_swept`] reveals it.
pub(crate) fn remove_all_except(root: &Path, keep: Option<DatabaseName>) {
    let keep = keep.map(|name| name.path(root));
    for (_, path) in list(root).unwrap_or_default() {
        if keep.as_ref() != Some(&path)
            && let Err(error) = fs::remove_dir_all(&path)
        {
            tracing::warn!(path = %path.display(), %error, "cannot remove an old search database");
        }
    }
}

/// Removes all databases in `root` while the node is stopped.
///
/// # Errors
///
/// Fails if a database may remain.
pub fn remove_databases(root: &Path) -> io::Result<()> {
    for (_, path) in list(root)? {
        fs::remove_dir_all(path)?;
        // A rewind writes its inventory only afterward, so the operator repeats an interrupted removal.
        File::open(root)?.sync_all()?;
    }
    Ok(())
}

/// Returns whether no database in `root` can contain data of `erasure`, even after a power loss.
pub(crate) fn is_swept(root: &Path, erasure: ErasurePoint) -> bool {
    let is_clean = list(root)
        .is_ok_and(|databases| databases.iter().all(|(name, _)| name.swept.covers(erasure)));
    is_clean
        && match File::open(root) {
            Ok(directory) => directory.sync_all().is_ok(),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(index: u64) -> DatabaseName {
        DatabaseName {
            generation: 1,
            swept: ErasurePoint {
                index: LogIndex(index),
                time: WallMillis(10 * index),
            },
        }
    }

    #[test]
    fn older_database_is_not_swept() {
        let root = tempfile::tempdir().expect("a temporary directory is created");
        let root = root.path();
        let erasure = name(5).swept;
        assert!(is_swept(root, erasure), "there is no database");
        for path in [name(5).path(root), name(4).path(root)] {
            fs::create_dir(path).expect("the directory is created");
        }
        assert_eq!(newest(root, 1), Some(name(5)));
        assert!(!is_swept(root, erasure));
        remove_all_except(root, Some(name(5)));
        assert!(is_swept(root, erasure));
        assert!(!is_swept(root, name(6).swept));
    }
}
