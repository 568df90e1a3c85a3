//! Chooses the names of the files that one transfer writes.
//!
//! # Invariants
//!
//! - A transfer never replaces a file that it wrote itself, even if the file system treats two
//!   names as equal (`A.pdf` and `a.pdf`, or `a` and `a.`).
//! - A transfer replaces a file from an earlier transfer only if the caller agrees.
//! - If a name is not available, the fallback name is derived from the object key and version, so
//!   the next transfer chooses the same name.

use std::{
    collections::{HashMap, HashSet},
    ffi::OsString,
    fs, io,
    path::{Path, PathBuf},
};

use pacsvault_model::ids::{Digest, ObjectKey, VersionNumber};
use pacsvault_runtime::files::{IfExists, PendingFile, PublishError};
use parking_lot::Mutex;

/// The maximum length of a fallback name. It fits the most restrictive file system, eCryptfs, which
/// allows 143 bytes.
const NAME_BYTES_MAX: usize = 140;
/// The permissions of downloaded files and receipts, before the umask is applied.
pub const FILE_MODE: u32 = 0o666;

/// Tracks the directories that one transfer writes to.
#[derive(Default)]
pub struct FileNames {
    /// For each directory, the files that existed before this transfer and have not been considered
    /// for replacement yet. Names are compared exactly, so `a.pdf` does not match an existing
    /// `A.pdf`.
    preexisting: Mutex<HashMap<PathBuf, HashSet<OsString>>>,
}

impl FileNames {
    /// Publishes `pending_file`, which contains the given version of `key`, and returns its path.
    /// The path is `preferred` if that name is available, and a fallback name otherwise.
    ///
    /// `should_replace` is called if a file from an earlier transfer has the name. If it returns
    /// `false`, that file is kept and `pending_file` is discarded.
    ///
    /// # Errors
    ///
    /// Fails if neither name can be used, or if `should_replace` fails.
    pub fn publish(
        &self,
        pending_file: PendingFile,
        preferred: &Path,
        key: &ObjectKey,
        version: VersionNumber,
        should_replace: impl Fn(&Path) -> io::Result<bool>,
    ) -> io::Result<PathBuf> {
        let Some(on_conflict) = self.conflict_action(preferred, &should_replace)? else {
            return Ok(preferred.to_owned());
        };
        let Err(PublishError {
            error,
            pending: pending_file,
        }) = pending_file.publish(preferred, on_conflict)
        else {
            return Ok(preferred.to_owned());
        };
        // `InvalidFilename` means that the name is too long. FAT and SMB return `InvalidInput` for
        // some characters.
        let name = preferred.file_name().filter(|_| {
            matches!(
                error.kind(),
                io::ErrorKind::AlreadyExists
                    | io::ErrorKind::InvalidFilename
                    | io::ErrorKind::InvalidInput
            )
        });
        let Some(name) = name else { return Err(error) };
        let fallback =
            preferred.with_file_name(fallback_name(&name.to_string_lossy(), key, version));
        if let Some(on_conflict) = self.conflict_action(&fallback, &should_replace)? {
            pending_file.publish(&fallback, on_conflict)?;
        }
        Ok(fallback)
    }

    /// Returns what to do if `path` exists when the pending file is published. Only a file from an
    /// earlier transfer can be replaced, and only once. Returns `None` if that file must be kept
    /// and the pending file discarded.
    fn conflict_action(
        &self,
        path: &Path,
        should_replace: &impl Fn(&Path) -> io::Result<bool>,
    ) -> io::Result<Option<IfExists>> {
        if !self.take_preexisting(path)? {
            return Ok(Some(IfExists::Fail));
        }
        Ok(should_replace(path)?.then_some(IfExists::Replace))
    }

    /// Returns whether `path` existed before this transfer, and removes the entry. Later calls for
    /// the same path return `false`.
    fn take_preexisting(&self, path: &Path) -> io::Result<bool> {
        let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else {
            return Ok(false);
        };
        let mut preexisting = self.preexisting.lock();
        if !preexisting.contains_key(directory) {
            let list_path = if directory.as_os_str().is_empty() {
                Path::new(".")
            } else {
                directory
            };
            let files = fs::read_dir(list_path)?.filter_map(|entry| {
                let entry = entry.ok()?;
                entry.file_type().ok()?.is_file().then(|| entry.file_name())
            });
            preexisting.insert(directory.to_owned(), files.collect());
        }
        Ok(preexisting
            .get_mut(directory)
            .is_some_and(|names| names.remove(name)))
    }
}

/// Returns a variant of `name` that is short enough for common file systems and avoids the
/// characters that they reserve. The variant has a suffix that is derived from `key` and `version`.
fn fallback_name(name: &str, key: &ObjectKey, version: VersionNumber) -> String {
    let suffix = &Digest::of(format!("{key} {version}").as_bytes()).to_string()[..12];
    let sanitized = name.replace(|c: char| c.is_control() || "\"*:<>?|\\/".contains(c), "_");
    let (stem, extension) = match sanitized.rsplit_once('.') {
        Some((stem, extension)) if (1..=16).contains(&extension.len()) => {
            (stem, format!(".{extension}"))
        }
        _ => (sanitized.as_str(), String::new()),
    };
    let stem_bytes_max = NAME_BYTES_MAX - suffix.len() - 1 - extension.len();
    let end = (0..=stem_bytes_max.min(stem.len()))
        .rev()
        .find(|end| stem.is_char_boundary(*end))
        .unwrap_or(0);
    format!("{}~{suffix}{extension}", &stem[..end])
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn write(names: &FileNames, path: &Path, key: &str) -> io::Result<PathBuf> {
        let mut pending_file = PendingFile::for_path(path, FILE_MODE)?;
        pending_file.write_all(key.as_bytes())?;
        names.publish(
            pending_file,
            path,
            &key.parse().expect("the key is valid"),
            VersionNumber(1),
            |_| Ok(true),
        )
    }

    #[test]
    fn transfer_does_not_replace_its_own_files() {
        let dir = tempfile::tempdir().expect("the directory is created");
        let path = dir.path().join("a.pdf");
        fs::write(&path, "earlier content").expect("the file is written");
        // Writing both keys to one path simulates a case-insensitive file system.
        let mut previous = Vec::new();
        for _ in 0..2 {
            let names = FileNames::default();
            let keys = ["main/1.2/@/a.pdf", "main/1.2/@/A.pdf"];
            let written = keys.map(|key| write(&names, &path, key).expect("the file is written"));
            assert_eq!(written[0], path);
            for (path, key) in written.iter().zip(keys) {
                assert_eq!(fs::read_to_string(path).expect("the file exists"), key);
            }
            assert!(
                previous.is_empty() || previous == written,
                "the second transfer must choose the same names"
            );
            previous = written.to_vec();
        }
        assert_eq!(
            fs::read_dir(dir.path())
                .expect("the directory is readable")
                .count(),
            2
        );
    }

    #[test]
    fn existing_file_is_kept_unless_the_caller_agrees() {
        let dir = tempfile::tempdir().expect("the directory is created");
        let path = dir.path().join("x");
        fs::write(&path, "earlier content").expect("the file is written");
        let key: ObjectKey = "main/1.2/@/x".parse().expect("the key is valid");
        let publish = |should_replace: fn() -> io::Result<bool>| {
            let pending_file = PendingFile::for_path(&path, FILE_MODE)?;
            FileNames::default().publish(pending_file, &path, &key, VersionNumber(1), |_| {
                should_replace()
            })
        };
        assert_eq!(
            publish(|| Ok(false)).expect("the existing file is kept"),
            path
        );
        publish(|| Err(io::ErrorKind::AlreadyExists.into())).expect_err("the error is propagated");
        assert_eq!(
            fs::read_to_string(&path).expect("the file exists"),
            "earlier content"
        );
        assert_eq!(
            fs::read_dir(dir.path())
                .expect("the directory is readable")
                .count(),
            1
        );
    }

    #[test]
    fn overlong_name_is_shortened() {
        let dir = tempfile::tempdir().expect("the directory is created");
        let long = format!("{}.v1.pdf", "ü".repeat(127));
        let names = FileNames::default();
        let first =
            write(&names, &dir.path().join(&long), "main/1.2/@/a").expect("the file is written");
        let second =
            write(&names, &dir.path().join(&long), "main/1.2/@/b").expect("the file is written");
        assert!(
            first != second
                && first
                    .extension()
                    .is_some_and(|extension| extension == "pdf"),
            "{first:?} {second:?}"
        );
    }

    #[test]
    fn fallback_name_replaces_reserved_characters() {
        let key: ObjectKey = "main/1.2/@/a".parse().expect("the key is valid");
        let name = fallback_name("what? a:b\\c.", &key, VersionNumber(1));
        assert!(
            name.starts_with("what_ a_b_c") && !name.ends_with('.'),
            "{name}"
        );
    }
}
