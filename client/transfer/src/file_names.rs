//! Chooses the names of the files that one transfer writes.
//!
//! **Invariants.** A transfer never replaces a file that it wrote itself, however the file system compares names
//! (`A.pdf` and `a.pdf`, or `a` and `a.`). It replaces a file of an earlier transfer only if the caller agrees. If a
//! name is not available, the alternative is derived from the object key, so that the next transfer chooses the same
//! names.

use std::{
    collections::{HashMap, HashSet},
    ffi::OsString,
    fs, io,
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
};

use pacsvault_files::{Draft, Refused, Taken};
use pacsvault_model::ids::{Digest, ObjectKey, VersionNumber};

/// Longest name that is made up: what the file systems with the shortest names take (eCryptfs: 143).
const NAME_BYTES_MAX: usize = 140;
/// The permissions of downloaded files and receipts, before the umask is applied.
pub const FILE_MODE: u32 = 0o666;

/// The folders that one run writes into.
#[derive(Default)]
pub struct FileNames {
    /// Files that were in a folder before this run and were not replaced yet, exactly as they are called. `a.pdf` is not among
    /// them when only `A.pdf` is.
    before: Mutex<HashMap<PathBuf, HashSet<OsString>>>,
}

impl FileNames {
    /// Gives `draft`, the content of this version of `key`, the name `wanted`, or one that the file system can keep apart
    /// from the others. Returns where it is.
    ///
    /// `replaces` is asked about a file of an earlier run that has the name. If it says no, that file stays, instead of
    /// `draft`.
    ///
    /// # Errors
    /// Neither name can be given, or `replaces` fails.
    pub fn publish(
        &self,
        draft: Draft,
        wanted: &Path,
        (key, version): (&ObjectKey, VersionNumber),
        replaces: impl Fn(&Path) -> io::Result<bool>,
    ) -> io::Result<PathBuf> {
        let Some(taken) = self.taken(wanted, &replaces)? else { return Ok(wanted.to_owned()) };
        let Err(Refused { error, draft }) = draft.publish(wanted, taken) else { return Ok(wanted.to_owned()) };
        // InvalidFilename: too long. InvalidInput: FAT and SMB refuse some characters.
        let name = wanted.file_name().filter(|_| {
            matches!(
                error.kind(),
                io::ErrorKind::AlreadyExists | io::ErrorKind::InvalidFilename | io::ErrorKind::InvalidInput
            )
        });
        let Some(name) = name else { return Err(error) };
        let other = wanted.with_file_name(plain_name(&name.to_string_lossy(), key, version));
        if let Some(taken) = self.taken(&other, &replaces)? {
            draft.publish(&other, taken)?;
        }
        Ok(other)
    }

    /// Whether `path` may be replaced: once, when it was there before this run. `None` when it stays.
    fn taken(&self, path: &Path, replaces: &impl Fn(&Path) -> io::Result<bool>) -> io::Result<Option<Taken>> {
        if !self.was_there(path)? {
            return Ok(Some(Taken::Keep));
        }
        Ok(replaces(path)?.then_some(Taken::Replace))
    }

    /// Whether `path` was there before this run. True only once.
    fn was_there(&self, path: &Path) -> io::Result<bool> {
        let (Some(folder), Some(name)) = (path.parent(), path.file_name()) else { return Ok(false) };
        let mut before = self.before.lock().unwrap_or_else(PoisonError::into_inner);
        if !before.contains_key(folder) {
            let listed = if folder.as_os_str().is_empty() { Path::new(".") } else { folder };
            let files = fs::read_dir(listed)?.filter_map(|entry| {
                let entry = entry.ok()?;
                entry.file_type().ok()?.is_file().then(|| entry.file_name())
            });
            before.insert(folder.to_owned(), files.collect());
        }
        Ok(before.get_mut(folder).is_some_and(|names| names.remove(name)))
    }
}

/// `name` in characters that every file system takes, short, and with a mark that no other content has.
fn plain_name(name: &str, key: &ObjectKey, version: VersionNumber) -> String {
    let mark = &Digest::of(format!("{key} {version}").as_bytes()).to_string()[..12];
    let plain = name.replace(|c: char| c.is_control() || "\"*:<>?|\\/".contains(c), "_");
    let (stem, extension) = match plain.rsplit_once('.') {
        Some((stem, extension)) if (1..=16).contains(&extension.len()) => (stem, format!(".{extension}")),
        _ => (plain.as_str(), String::new()),
    };
    let room = NAME_BYTES_MAX - mark.len() - 1 - extension.len();
    let end = (0..=room.min(stem.len())).rev().find(|end| stem.is_char_boundary(*end)).unwrap_or(0);
    format!("{}~{mark}{extension}", &stem[..end])
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn write(names: &FileNames, path: &Path, key: &str) -> io::Result<PathBuf> {
        let mut draft = Draft::beside(path, FILE_MODE)?;
        draft.write_all(key.as_bytes())?;
        names.publish(draft, path, (&key.parse().expect("a key"), VersionNumber(1)), |_| Ok(true))
    }

    #[test]
    fn what_a_run_wrote_it_does_not_replace() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("a.pdf");
        fs::write(&path, "of an earlier run").expect("written");
        // The file system takes both for one name.
        let mut last = Vec::new();
        for _ in 0..2 {
            let names = FileNames::default();
            let keys = ["main/1.2/@/a.pdf", "main/1.2/@/A.pdf"];
            let written = keys.map(|key| write(&names, &path, key).expect("written"));
            assert_eq!(written[0], path);
            for (path, key) in written.iter().zip(keys) {
                assert_eq!(fs::read_to_string(path).expect("there"), key);
            }
            assert!(last.is_empty() || last == written, "the same names again");
            last = written.to_vec();
        }
        assert_eq!(fs::read_dir(dir.path()).expect("listed").count(), 2);
    }

    #[test]
    fn a_file_of_an_earlier_run_stays_where_its_owner_says_so() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("x");
        fs::write(&path, "of an earlier run").expect("written");
        let key: ObjectKey = "main/1.2/@/x".parse().expect("a key");
        let publish = |replaces: fn() -> io::Result<bool>| {
            let draft = Draft::beside(&path, FILE_MODE)?;
            FileNames::default().publish(draft, &path, (&key, VersionNumber(1)), |_| replaces())
        };
        assert_eq!(publish(|| Ok(false)).expect("it stays"), path);
        publish(|| Err(io::ErrorKind::AlreadyExists.into())).expect_err("refused");
        assert_eq!(fs::read_to_string(&path).expect("there"), "of an earlier run");
        assert_eq!(fs::read_dir(dir.path()).expect("listed").count(), 1);
    }

    #[test]
    fn a_name_that_the_file_system_refuses_is_shortened() {
        let dir = tempfile::tempdir().expect("a directory");
        let long = format!("{}.v1.pdf", "ü".repeat(127));
        let names = FileNames::default();
        let first = write(&names, &dir.path().join(&long), "main/1.2/@/a").expect("written");
        let second = write(&names, &dir.path().join(&long), "main/1.2/@/b").expect("written");
        assert!(first != second && first.extension().is_some_and(|it| it == "pdf"), "{first:?} {second:?}");
        let key: ObjectKey = "main/1.2/@/a".parse().expect("a key");
        let name = plain_name("what? a:b\\c.", &key, VersionNumber(1));
        assert!(name.starts_with("what_ a_b_c") && !name.ends_with('.'), "{name}");
    }
}
