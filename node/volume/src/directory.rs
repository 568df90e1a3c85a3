//! An open directory, which stays the same directory even if its path later refers to something
//! else.
//!
//! # Invariants
//!
//! An operation through an [`OpenDirectory`] reaches the directory that was opened, or fails. It
//! never reaches the empty mount point under an unmounted disk, or another directory that was put
//! at the same path. The exception is [`OpenDirectory::stable_path`] on a system without `/proc`.

use std::{
    fs::File,
    io,
    os::fd::{AsRawFd, OwnedFd},
    path::{Path, PathBuf},
};

use rustix::fs::{Mode, OFlags};

use crate::io_error::{IoErrorCause, with_context};

/// A handle to an open directory.
#[derive(Debug)]
pub struct OpenDirectory {
    directory: File,
    path: PathBuf,
}

impl OpenDirectory {
    /// Opens the directory that `path` currently refers to.
    ///
    /// # Errors
    ///
    /// Fails if `path` is not a directory or cannot be opened.
    pub fn open(path: &Path) -> io::Result<Self> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let opened: OwnedFd = rustix::fs::open(path, flags, Mode::empty())
            .map_err(|error| with_context(format!("open {}", path.display()), error.into()))?;
        Ok(Self {
            directory: opened.into(),
            path: path.to_owned(),
        })
    }

    /// Returns the file handle of the directory.
    pub fn directory(&self) -> &File {
        &self.directory
    }

    /// Returns the path by which the directory was opened, for use in messages.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns a path that always refers to the open directory, for libraries that accept only
    /// paths. It is valid within this process for the lifetime of `self`. Without `/proc/self/fd`,
    /// this returns the original path.
    pub fn stable_path(&self) -> PathBuf {
        let fd_path = PathBuf::from(format!("/proc/self/fd/{}", self.directory.as_raw_fd()));
        if fd_path.is_dir() {
            fd_path
        } else {
            self.path.clone()
        }
    }

    /// Describes the problem if the original path no longer refers to this directory.
    pub fn path_mismatch(&self) -> Option<String> {
        let opened = rustix::fs::fstat(&self.directory).ok()?;
        let current = rustix::fs::stat(&self.path);
        let problem = match current {
            Ok(current) if (current.st_dev, current.st_ino) == (opened.st_dev, opened.st_ino) => {
                return None;
            }
            Ok(_) => "the path now refers to a different directory",
            Err(error) if IoErrorCause::classify(&error.into()) == IoErrorCause::Media => {
                "the path no longer exists"
            }
            // A resource shortage or a permission error does not show that the path has changed.
            Err(_) => return None,
        };
        Some(format!("{}: {problem}", self.path.display()))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn open_directory_follows_rename() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("disk");
        let elsewhere = root.path().join("elsewhere");
        fs::create_dir(&path).unwrap();
        let directory = OpenDirectory::open(&path).unwrap();
        assert_eq!(directory.path_mismatch(), None);
        fs::rename(&path, &elsewhere).unwrap();
        assert!(
            directory
                .path_mismatch()
                .unwrap()
                .ends_with("disk: the path no longer exists")
        );
        fs::create_dir(&path).unwrap();
        assert!(
            directory
                .path_mismatch()
                .unwrap()
                .ends_with("disk: the path now refers to a different directory")
        );
        fs::write(directory.stable_path().join("file"), b"here").unwrap();
        assert!(elsewhere.join("file").exists() && !path.join("file").exists());
        fs::remove_dir(&path).unwrap();
        fs::rename(&elsewhere, &path).unwrap();
        assert_eq!(
            directory.path_mismatch(),
            None,
            "the path refers to the directory again"
        );
    }
}
