//! The folder of a medium that nobody trusts.
//!
//! **Invariants.** Every file is opened from the folder's descriptor, one name at a time, and no step follows a link: also not one that is
//! put there while we read. Only regular files with one name are read.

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

use crate::error::{Error, Flaw};

/// Most names in a path, and most bytes of one. Exports need 5 and 22.
const DEPTH_MAX: usize = 8;
const NAME_BYTES_MAX: usize = 32;
/// What systems put at the top of any drive. It is never opened.
pub const OF_SYSTEMS: [&str; 7] = [
    "lost+found",
    "System Volume Information",
    "$RECYCLE.BIN",
    ".Trashes",
    ".fseventsd",
    ".Spotlight-V100",
    ".DS_Store",
];

const READ: OFlags = OFlags::RDONLY.union(OFlags::CLOEXEC).union(OFlags::NOCTTY).union(OFlags::NONBLOCK);

/// An open folder.
#[derive(Debug)]
pub struct Folder(OwnedFd);

/// Refuses every path that an export would not write. So no encoding needs to be undone.
pub fn check_path(path: &str) -> Result<(), Error> {
    let is_plain = |name: &str| {
        (1..=NAME_BYTES_MAX).contains(&name.len())
            && !name.starts_with('.')
            && !name.ends_with('.')
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
    };
    let is_plain = path.split('/').count() <= DEPTH_MAX && path.split('/').all(is_plain);
    if is_plain { Ok(()) } else { Err(Flaw::Path.at(path)) }
}

/// All folders that `paths` lead through.
pub fn folders_of<'a>(paths: impl Iterator<Item = &'a str>) -> BTreeSet<&'a str> {
    paths.flat_map(|path| path.match_indices('/').map(|(at, _)| &path[..at])).collect()
}

impl Folder {
    /// The way to it is the operator's, and may have links.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        let opened = rustix::fs::open(dir, READ | OFlags::DIRECTORY, Mode::empty());
        opened.map(Self).map_err(|error| Error::reading("the directory")(error.into()))
    }

    /// Opens a file; answers its size, too.
    pub fn file(&self, path: &str) -> Result<(File, u64), Error> {
        check_path(path)?;
        let (folders, name) = path.rsplit_once('/').unwrap_or(("", path));
        let mut inner: Option<OwnedFd> = None;
        for folder in folders.split_terminator('/') {
            inner = Some(enter(inner.as_ref().unwrap_or(&self.0).as_fd(), folder, path)?);
        }
        let parent = inner.as_ref().unwrap_or(&self.0);
        // Before, since opening a device may do harm; and after, since it may have been swapped between.
        size_of(&statat(parent, name, AtFlags::SYMLINK_NOFOLLOW).map_err(refusal(path))?, path)?;
        let file = openat(parent, name, READ | OFlags::NOFOLLOW, Mode::empty()).map_err(refusal(path))?;
        let size_bytes = size_of(&fstat(&file).map_err(refusal(path))?, path)?;
        Ok((File::from(file), size_bytes))
    }

    /// Has the next read of a file come from the medium, and not from what the system remembers of it.
    pub fn forget(&self, path: &str) -> Result<(), Error> {
        // Not every file system takes advice.
        let _ = fadvise(self.file(path)?.0, 0, None, Advice::DontNeed);
        Ok(())
    }

    /// Tells `each` of every file, with its size. Any other folder than one of `folders` is refused.
    pub fn walk(&self, folders: &BTreeSet<&str>, each: &mut Each<'_>) -> Result<(), Error> {
        walk(self.0.as_fd(), "", folders, each)
    }
}

type Each<'a> = dyn FnMut(&str, u64) -> Result<(), Error> + 'a;

fn walk(dir: BorrowedFd<'_>, prefix: &str, folders: &BTreeSet<&str>, each: &mut Each<'_>) -> Result<(), Error> {
    for entry in Dir::read_from(dir).map_err(refusal(prefix))? {
        let entry = entry.map_err(refusal(prefix))?;
        let name = entry.file_name().to_string_lossy();
        if name == "." || name == ".." || (prefix.is_empty() && OF_SYSTEMS.contains(&&*name)) {
            continue;
        }
        let path = format!("{prefix}{name}");
        check_path(&path)?;
        let stat = statat(dir, &*name, AtFlags::SYMLINK_NOFOLLOW).map_err(refusal(&path))?;
        if FileType::from_raw_mode(stat.st_mode) != FileType::Directory {
            each(&path, size_of(&stat, &path)?)?;
        } else if folders.contains(path.as_str()) {
            walk(enter(dir, &name, &path)?.as_fd(), &format!("{path}/"), folders, each)?;
        } else {
            return Err(Flaw::Unlisted.at(&path));
        }
    }
    Ok(())
}

fn enter(dir: BorrowedFd<'_>, name: &str, path: &str) -> Result<OwnedFd, Error> {
    openat(dir, name, READ | OFlags::DIRECTORY | OFlags::NOFOLLOW, Mode::empty()).map_err(refusal(path))
}

fn size_of(stat: &Stat, path: &str) -> Result<u64, Error> {
    let is_plain = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile && stat.st_nlink <= 1;
    u64::try_from(stat.st_size).ok().filter(|_| is_plain).ok_or_else(|| Flaw::Special.at(path))
}

fn refusal(path: &str) -> impl Fn(Errno) -> Error {
    move |errno| match errno {
        Errno::NOENT => Flaw::Missing.at(path),
        Errno::LOOP | Errno::NOTDIR => Flaw::Special.at(path),
        other => Error::reading(path)(other.into()),
    }
}
