//! An open directory, which stays the same directory even if its path later refers to something else.
//!
//! **Invariant.** An operation through a [`Place`] reaches the directory that was opened, or fails. It never reaches the
//! empty mount point under an unmounted disk, or another directory that was put at the same path.

use std::{
    fs::File,
    io,
    os::fd::{AsRawFd, OwnedFd},
    path::{Path, PathBuf},
};

use rustix::fs::{Mode, OFlags};

use crate::io_error::{Blame, located};

/// A directory, held open.
#[derive(Debug)]
pub struct Place {
    directory: File,
    path: PathBuf,
}

impl Place {
    /// Opens the directory that `path` shows now.
    /// # Errors
    /// It cannot be opened.
    pub fn open(path: &Path) -> io::Result<Self> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let opened: OwnedFd = rustix::fs::open(path, flags, Mode::empty())
            .map_err(|error| located(format!("open {}", path.display()), error.into()))?;
        Ok(Self { directory: opened.into(), path: path.to_owned() })
    }

    /// The directory itself.
    pub fn directory(&self) -> &File {
        &self.directory
    }

    /// The path by which it was opened, for people.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// A path to the directory itself, for libraries that take only paths. Good for as long as this lives, in this process. The one
    /// by which it was opened where the system has no such paths.
    pub fn lasting_path(&self) -> PathBuf {
        let itself = PathBuf::from(format!("/proc/self/fd/{}", self.directory.as_raw_fd()));
        if itself.is_dir() { itself } else { self.path.clone() }
    }

    /// What is at the path now, if that is not this directory any more.
    pub fn displaced(&self) -> Option<String> {
        let (opened, shown) = (rustix::fs::fstat(&self.directory).ok()?, rustix::fs::stat(&self.path));
        let there = match shown {
            Ok(shown) if (shown.st_dev, shown.st_ino) == (opened.st_dev, opened.st_ino) => return None,
            Ok(_) => "the path now refers to a different directory",
            Err(error) if Blame::of(&error.into()) == Blame::Medium => "the path no longer exists",
            // It cannot be looked at, which says nothing of it.
            Err(_) => return None,
        };
        Some(format!("{}: {there}", self.path.display()))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_directory_is_itself_wherever_it_went() {
        let root = tempfile::tempdir().unwrap();
        let (path, elsewhere) = (root.path().join("disk"), root.path().join("elsewhere"));
        fs::create_dir(&path).unwrap();
        let place = Place::open(&path).unwrap();
        assert_eq!(place.displaced(), None);
        fs::rename(&path, &elsewhere).unwrap();
        assert!(place.displaced().unwrap().ends_with("disk: the path no longer exists"));
        fs::create_dir(&path).unwrap();
        assert!(place.displaced().unwrap().ends_with("disk: the path now refers to a different directory"));
        fs::write(place.lasting_path().join("file"), b"here").unwrap();
        assert!(elsewhere.join("file").exists() && !path.join("file").exists());
        fs::remove_dir(&path).unwrap();
        fs::rename(&elsewhere, &path).unwrap();
        assert_eq!(place.displaced(), None, "it is back");
    }
}
