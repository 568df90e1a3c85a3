//! Collects the regular files under the paths of an upload, in a stable order.
//!
//! **Invariants.** Every path that is given or found is listed as a file, as rejected with its error, or as skipped.
//! Only regular files are ever opened, because opening a pipe can block forever.

use std::{
    ffi::OsStr,
    fs, io,
    path::{Path, PathBuf},
};

use pacsvault_model::ids::Uid;

use crate::Error;

/// Left behind by file managers, and never anybody's document.
const DROPPINGS: [&str; 4] = [".ds_store", "thumbs.db", "desktop.ini", ".directory"];

/// A file to look at.
#[derive(Debug, Clone)]
pub struct ScannedFile {
    /// Where.
    pub path: PathBuf,
    /// Its size for now.
    pub size_bytes: u64,
    /// Given by itself, not found in a folder: it must be usable.
    pub named: bool,
    /// Its path in the folder that was given; its own name if it was given by itself.
    pub inner: PathBuf,
}

/// What the paths hold.
#[derive(Default)]
pub struct Scan {
    /// To look at.
    pub files: Vec<ScannedFile>,
    /// What cannot be read, each alone.
    pub refused: Vec<(PathBuf, Error)>,
    /// What is nobody's content, with the reason.
    pub skipped: Vec<(PathBuf, &'static str)>,
}

impl Scan {
    /// Walks the paths, in order.
    pub fn new(paths: &[PathBuf]) -> Self {
        let mut scan = Self::default();
        let tops: Vec<PathBuf> = paths.iter().filter_map(|path| fs::canonicalize(path).ok()).collect();
        for path in paths {
            match fs::metadata(path) {
                Ok(metadata) if metadata.is_dir() => scan.walk(path, &tops),
                _ => scan.look(path, None),
            }
        }
        scan
    }

    fn walk(&mut self, top: &Path, tops: &[PathBuf]) {
        // A list instead of recursion: folders may be nested as deep as somebody likes.
        let mut folders = vec![top.to_owned()];
        while let Some(folder) = folders.pop() {
            let listed = fs::read_dir(&folder).and_then(Iterator::collect::<io::Result<Vec<_>>>);
            let mut entries = match listed {
                Ok(entries) => entries,
                Err(error) => {
                    let failure = Error::file("list", &folder, error);
                    self.refused.push((folder, failure));
                    continue;
                }
            };
            entries.sort_by_key(fs::DirEntry::file_name);
            let mut inner = Vec::new();
            for entry in entries {
                let path = entry.path();
                match entry.file_type() {
                    Ok(kind) if kind.is_dir() => inner.push(path),
                    Ok(kind) if kind.is_symlink() && path.is_dir() => self.pass_link(path, tops),
                    _ if is_dropping(&entry.file_name()) => self.skipped.push((path, "file manager metadata")),
                    _ if is_put_aside(&entry.file_name()) => {
                        self.skipped
                            .push((path, "non-current version from a backup; specify the file explicitly to store it"));
                    }
                    _ => self.look(&path, Some(top)),
                }
            }
            folders.extend(inner.into_iter().rev());
        }
    }

    /// A link to a folder could lead in circles: links are followed to files only. What is behind it must be below one of
    /// `tops`, or nobody looks at it.
    fn pass_link(&mut self, path: PathBuf, tops: &[PathBuf]) {
        if fs::canonicalize(&path).is_ok_and(|folder| tops.iter().any(|top| folder.starts_with(top))) {
            self.skipped.push((path, "symbolic link to a directory that is already included"));
            return;
        }
        self.refused.push((path.clone(), Error::DirectoryLink(path)));
    }

    fn look(&mut self, path: &Path, top: Option<&Path>) {
        match fs::metadata(path) {
            Ok(metadata) if metadata.is_file() => {
                let inner = match top {
                    Some(top) => path.strip_prefix(top).unwrap_or(path).to_owned(),
                    None => path.file_name().unwrap_or_default().into(),
                };
                self.files.push(ScannedFile {
                    path: path.to_owned(),
                    size_bytes: metadata.len(),
                    named: top.is_none(),
                    inner,
                });
            }
            Ok(_) => self.refused.push((path.to_owned(), Error::SpecialFile(path.to_owned()))),
            Err(error) => self.refused.push((path.to_owned(), Error::file("read", path, error))),
        }
    }
}

fn is_dropping(name: &OsStr) -> bool {
    let name = name.to_string_lossy().to_lowercase();
    // `._x` holds what macOS knows of `x`.
    DROPPINGS.contains(&name.as_str()) || name.starts_with("._")
}

/// `INSTANCE~v2.dcm`. Stored with its folder, it would take the place of the image that counts.
fn is_put_aside(name: &OsStr) -> bool {
    let parts = name.to_str().and_then(|name| name.strip_suffix(".dcm")?.split_once("~v"));
    parts.is_some_and(|(uid, number)| uid.parse::<Uid>().is_ok() && number.parse::<u32>().is_ok())
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStrExt;

    use super::*;

    #[test]
    fn what_cannot_be_read_is_refused_alone() {
        let dir = tempfile::tempdir().expect("a directory");
        let elsewhere = tempfile::tempdir().expect("a directory");
        let path = |name: &str| dir.path().join(name);
        for name in ["a.dcm", "Thumbs.db", "._a.dcm", ".DS_Store", "1.2.3~v2.dcm"] {
            fs::write(path(name), "x").expect("written");
        }
        let latin = dir.path().join(OsStr::from_bytes(b"M\xfcller.dcm"));
        fs::write(&latin, "x").expect("written");
        std::os::unix::fs::symlink("/nowhere/at/all", path("dangling")).expect("linked");
        std::os::unix::fs::symlink(dir.path(), path("circle")).expect("linked");
        std::os::unix::fs::symlink(elsewhere.path(), path("elsewhere")).expect("linked");
        let _socket = std::os::unix::net::UnixListener::bind(path("socket")).expect("bound");
        let Scan { files, refused, skipped } = Scan::new(&[dir.path().to_owned()]);
        let files: Vec<&Path> = files.iter().map(|found| found.path.as_path()).collect();
        assert_eq!(files, [latin.as_path(), &path("a.dcm")]);
        assert_eq!(skipped.len(), 5);
        let refused: Vec<&Path> = refused.iter().map(|(path, _)| path.as_path()).collect();
        assert_eq!(refused, [path("dangling"), path("elsewhere"), path("socket")]);
        // Unless that folder was given, too.
        let both = Scan::new(&[dir.path().to_owned(), elsewhere.path().to_owned()]);
        assert_eq!((both.refused.len(), both.skipped.len()), (2, 6));
    }

    #[test]
    fn folders_are_walked_in_order_and_however_deep() {
        let dir = tempfile::tempdir().expect("a directory");
        let deep = (0..300).fold(dir.path().join("b"), |path, _| path.join("d"));
        fs::create_dir_all(&deep).expect("made");
        fs::create_dir(dir.path().join("a")).expect("made");
        for path in [dir.path().join("a/2"), dir.path().join("a/1"), dir.path().join("z"), deep.join("x")] {
            fs::write(path, "x").expect("written");
        }
        let found: Vec<PathBuf> = Scan::new(&[dir.path().to_owned()]).files.into_iter().map(|it| it.path).collect();
        assert_eq!(found, [dir.path().join("z"), dir.path().join("a/1"), dir.path().join("a/2"), deep.join("x")]);
    }
}
