//! Read access to the directory of an untrusted medium.
//!
//! # Invariants
//!
//! - Every file is opened relative to the directory's file descriptor, one path component at a
//!   time. No step follows a symbolic link, even one that is created concurrently.
//! - Only regular files with a single hard link are read.

use std::{
    collections::BTreeSet,
    fs::File,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    path::Path,
};

use rustix::{
    fs::{Advice, AtFlags, Dir, FileType, Mode, OFlags, Stat, fadvise, fstat, openat, statat},
    io::Errno,
};

use crate::error::{Defect, Error};

/// The maximum number of components in a path. An export needs 5.
const DEPTH_MAX: usize = 8;
/// The maximum length of a path component. An export needs 22 bytes.
const NAME_BYTES_MAX: usize = 32;
/// Entries that operating systems create in the root directory of a drive. They are ignored and
/// never opened.
pub const SYSTEM_ENTRIES: [&str; 7] = [
    "lost+found",
    "System Volume Information",
    "$RECYCLE.BIN",
    ".Trashes",
    ".fseventsd",
    ".Spotlight-V100",
    ".DS_Store",
];

const READ_FLAGS: OFlags = OFlags::RDONLY
    .union(OFlags::CLOEXEC)
    .union(OFlags::NOCTTY)
    .union(OFlags::NONBLOCK);

/// An open directory whose contents may be malicious.
#[derive(Debug)]
pub struct UntrustedDir(OwnedFd);

/// Rejects any path with characters or components that an export would not write. An accepted path
/// therefore needs no decoding.
pub fn check_path(path: &str) -> Result<(), Error> {
    let is_safe_component = |name: &str| {
        (1..=NAME_BYTES_MAX).contains(&name.len())
            && !name.starts_with('.')
            && !name.ends_with('.')
            && name
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
    };
    let is_safe = path.split('/').count() <= DEPTH_MAX && path.split('/').all(is_safe_component);
    if is_safe {
        Ok(())
    } else {
        Err(Defect::UnsafePath.at(path))
    }
}

/// Returns all ancestor directories of `paths`.
pub fn ancestor_dirs<'a>(paths: impl Iterator<Item = &'a str>) -> BTreeSet<&'a str> {
    paths
        .flat_map(|path| path.match_indices('/').map(|(index, _)| &path[..index]))
        .collect()
}

impl UntrustedDir {
    /// Opens `dir`. The operator chooses this path, so it may contain symbolic links.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        let opened = rustix::fs::open(dir, READ_FLAGS | OFlags::DIRECTORY, Mode::empty());
        opened
            .map(Self)
            .map_err(|error| Error::reading("the directory")(error.into()))
    }

    /// Opens a regular file, and returns it with its size in bytes.
    pub fn open_file(&self, path: &str) -> Result<(File, u64), Error> {
        check_path(path)?;
        let (directories, name) = path.rsplit_once('/').unwrap_or(("", path));
        let mut subdir: Option<OwnedFd> = None;
        for component in directories.split_terminator('/') {
            subdir = Some(open_subdir(
                subdir.as_ref().unwrap_or(&self.0).as_fd(),
                component,
                path,
            )?);
        }
        let parent = subdir.as_ref().unwrap_or(&self.0);
        // The file type is checked before the open, because opening a device can have side effects.
        // It is checked again afterward, because the file may have been replaced in between.
        regular_file_size(
            &statat(parent, name, AtFlags::SYMLINK_NOFOLLOW).map_err(map_errno(path))?,
            path,
        )?;
        let file = openat(parent, name, READ_FLAGS | OFlags::NOFOLLOW, Mode::empty())
            .map_err(map_errno(path))?;
        let size_bytes = regular_file_size(&fstat(&file).map_err(map_errno(path))?, path)?;
        Ok((File::from(file), size_bytes))
    }

    /// Evicts a file from the page cache, so that the next read comes from the physical medium.
    pub fn evict_from_cache(&self, path: &str) -> Result<(), Error> {
        // Not every file system supports `fadvise`.
        let _ = fadvise(self.open_file(path)?.0, 0, None, Advice::DontNeed);
        Ok(())
    }

    /// Calls `on_file` with the path and size of every file. A directory that is not in
    /// `directories` is an error.
    pub fn walk(
        &self,
        directories: &BTreeSet<&str>,
        on_file: &mut FileVisitor<'_>,
    ) -> Result<(), Error> {
        walk(self.0.as_fd(), "", directories, on_file)
    }
}

type FileVisitor<'a> = dyn FnMut(&str, u64) -> Result<(), Error> + 'a;

fn walk(
    dir: BorrowedFd<'_>,
    prefix: &str,
    directories: &BTreeSet<&str>,
    on_file: &mut FileVisitor<'_>,
) -> Result<(), Error> {
    for entry in Dir::read_from(dir).map_err(map_errno(prefix))? {
        let entry = entry.map_err(map_errno(prefix))?;
        let name = entry.file_name().to_string_lossy();
        if name == "." || name == ".." || (prefix.is_empty() && SYSTEM_ENTRIES.contains(&&*name)) {
            continue;
        }
        let path = format!("{prefix}{name}");
        check_path(&path)?;
        let stat = statat(dir, &*name, AtFlags::SYMLINK_NOFOLLOW).map_err(map_errno(&path))?;
        if FileType::from_raw_mode(stat.st_mode) != FileType::Directory {
            on_file(&path, regular_file_size(&stat, &path)?)?;
        } else if directories.contains(path.as_str()) {
            walk(
                open_subdir(dir, &name, &path)?.as_fd(),
                &format!("{path}/"),
                directories,
                on_file,
            )?;
        } else {
            return Err(Defect::Unlisted.at(&path));
        }
    }
    Ok(())
}

fn open_subdir(dir: BorrowedFd<'_>, name: &str, path: &str) -> Result<OwnedFd, Error> {
    openat(
        dir,
        name,
        READ_FLAGS | OFlags::DIRECTORY | OFlags::NOFOLLOW,
        Mode::empty(),
    )
    .map_err(map_errno(path))
}

fn regular_file_size(stat: &Stat, path: &str) -> Result<u64, Error> {
    let is_regular =
        FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile && stat.st_nlink <= 1;
    u64::try_from(stat.st_size)
        .ok()
        .filter(|_| is_regular)
        .ok_or_else(|| Defect::SpecialFile.at(path))
}

fn map_errno(path: &str) -> impl Fn(Errno) -> Error {
    move |errno| match errno {
        Errno::NOENT => Defect::Missing.at(path),
        Errno::LOOP | Errno::NOTDIR => Defect::SpecialFile.at(path),
        other => Error::reading(path)(other.into()),
    }
}
