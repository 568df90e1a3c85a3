//! Collects the regular files under the paths of an upload, in a stable order.
//!
//! # Invariants
//!
//! - Every path that is given or found, other than a directory that is scanned, is listed as a
//!   file, as rejected with its error, or as skipped.
//! - Only regular files are listed for upload, because opening a pipe can block forever.

use std::{
    ffi::OsStr,
    fs, io,
    path::{Path, PathBuf},
};

use pacsvault_model::ids::Uid;

use crate::Error;

const BATCH_PATHS: usize = 8_192;
/// The lowercase names of metadata files that file managers create.
const FILE_MANAGER_FILES: [&str; 4] = [".ds_store", "thumbs.db", "desktop.ini", ".directory"];

/// A regular file that is a candidate for upload.
#[derive(Debug, Clone)]
pub struct ScannedFile {
    pub path: PathBuf,
    /// The size at the time of the scan.
    pub size_bytes: u64,
    /// Whether the user named the file explicitly. An explicitly named file that cannot be stored
    /// is reported as an error instead of being skipped.
    pub is_explicit: bool,
    /// The path relative to the scanned directory, or the file name if the file was named
    /// explicitly.
    pub relative_path: PathBuf,
}

/// The result of scanning the paths of an upload.
#[derive(Default)]
pub struct Scan {
    pub files: Vec<ScannedFile>,
    /// The paths that cannot be read or cannot be uploaded, each with its error.
    pub rejected: Vec<(PathBuf, Error)>,
    /// The paths that are ignored, each with the reason.
    pub skipped: Vec<(PathBuf, &'static str)>,
}

/// Scans paths in order, and yields the results in batches. Directories are scanned recursively.
#[derive(Clone)]
pub struct Scanner {
    /// A batch ends with the directory in which it reaches this number of paths.
    batch_paths: usize,
    paths: std::vec::IntoIter<PathBuf>,
    canonical_roots: Vec<PathBuf>,
    current_root: PathBuf,
    /// An explicit stack replaces recursion, because directories can be nested arbitrarily deep.
    directories: Vec<PathBuf>,
}

impl Scanner {
    /// If `output_dir` is under one of `paths`, there is only one batch, so that the scan does not
    /// find the files that the upload writes.
    pub fn new(paths: Vec<PathBuf>, output_dir: Option<&Path>) -> Self {
        let canonical_roots =
            Vec::from_iter(paths.iter().filter_map(|path| fs::canonicalize(path).ok()));
        let scans_output = output_dir.is_some_and(|dir| is_under(dir, &canonical_roots));
        Self {
            batch_paths: if scans_output {
                usize::MAX
            } else {
                BATCH_PATHS
            },
            paths: paths.into_iter(),
            canonical_roots,
            current_root: PathBuf::new(),
            directories: Vec::new(),
        }
    }

    fn scan_directory(&mut self, directory: PathBuf, scan: &mut Scan) {
        let listing = fs::read_dir(&directory).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        let mut entries = match listing {
            Ok(entries) => entries,
            Err(error) => {
                let failure = Error::file("list", &directory, error);
                scan.rejected.push((directory, failure));
                return;
            }
        };
        entries.sort_by_cached_key(fs::DirEntry::file_name);
        let mut subdirectories = Vec::new();
        for entry in entries {
            let path = entry.path();
            match entry.file_type() {
                Ok(kind) if kind.is_dir() => subdirectories.push(path),
                Ok(kind) if kind.is_symlink() && path.is_dir() => {
                    scan.add_directory_link(path, &self.canonical_roots)
                }
                _ if is_file_manager_metadata(&entry.file_name()) => {
                    scan.skipped.push((path, "file manager metadata"))
                }
                _ if is_noncurrent_version(&entry.file_name()) => {
                    scan.skipped.push((
                        path,
                        "non-current version from a backup; specify the file explicitly to \
                         store it",
                    ));
                }
                _ => scan.add_file(&path, Some(&self.current_root)),
            }
        }
        self.directories.extend(subdirectories.into_iter().rev());
    }
}

impl Iterator for Scanner {
    type Item = Scan;

    fn next(&mut self) -> Option<Scan> {
        let mut scan = Scan::default();
        while scan.path_count() < self.batch_paths {
            if let Some(directory) = self.directories.pop() {
                self.scan_directory(directory, &mut scan);
                continue;
            }
            let Some(path) = self.paths.next() else { break };
            if path.is_dir() {
                self.current_root.clone_from(&path);
                self.directories.push(path);
            } else {
                scan.add_file(&path, None);
            }
        }
        (scan.path_count() > 0).then_some(scan)
    }
}

impl Scan {
    /// Scans all paths as one batch.
    pub fn new(paths: &[PathBuf]) -> Self {
        let mut scanner = Scanner::new(paths.to_vec(), None);
        scanner.batch_paths = usize::MAX;
        scanner.next().unwrap_or_default()
    }

    fn path_count(&self) -> usize {
        self.files.len() + self.rejected.len() + self.skipped.len()
    }

    /// Records a symbolic link to a directory. Such links are never followed, because they can form
    /// cycles. The link is skipped if its target is under one of `roots`. Otherwise it is rejected,
    /// because its contents would be missing from the upload.
    fn add_directory_link(&mut self, path: PathBuf, roots: &[PathBuf]) {
        if is_under(&path, roots) {
            self.skipped.push((
                path,
                "symbolic link to a directory that is already included",
            ));
            return;
        }
        self.rejected
            .push((path.clone(), Error::DirectoryLink(path)));
    }

    fn add_file(&mut self, path: &Path, root: Option<&Path>) {
        match fs::metadata(path) {
            Ok(metadata) if metadata.is_file() => {
                let relative_path = match root {
                    Some(root) => path.strip_prefix(root).unwrap_or(path).to_owned(),
                    None => path.file_name().unwrap_or_default().into(),
                };
                self.files.push(ScannedFile {
                    path: path.to_owned(),
                    size_bytes: metadata.len(),
                    is_explicit: root.is_none(),
                    relative_path,
                });
            }
            Ok(_) => self
                .rejected
                .push((path.to_owned(), Error::SpecialFile(path.to_owned()))),
            Err(error) => self
                .rejected
                .push((path.to_owned(), Error::file("read", path, error))),
        }
    }
}

fn is_under(path: &Path, canonical_roots: &[PathBuf]) -> bool {
    fs::canonicalize(path)
        .is_ok_and(|path| canonical_roots.iter().any(|root| path.starts_with(root)))
}

fn is_file_manager_metadata(name: &OsStr) -> bool {
    let name = name.to_string_lossy().to_lowercase();
    // macOS stores the metadata of `x` in `._x`.
    FILE_MANAGER_FILES.contains(&name.as_str()) || name.starts_with("._")
}

/// Returns whether `name` has the form `INSTANCE~v2.dcm`, which a backup uses for a non-current
/// version. Storing such a file with its directory could supersede the current version of the
/// instance.
fn is_noncurrent_version(name: &OsStr) -> bool {
    let parts = name
        .to_str()
        .and_then(|name| name.strip_suffix(".dcm")?.split_once("~v"));
    parts.is_some_and(|(uid, number)| uid.parse::<Uid>().is_ok() && number.parse::<u32>().is_ok())
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStrExt;

    use super::*;

    #[test]
    fn unusable_paths_do_not_affect_other_files() {
        let dir = tempfile::tempdir().expect("the directory is created");
        let other_dir = tempfile::tempdir().expect("the directory is created");
        let path = |name: &str| dir.path().join(name);
        for name in ["a.dcm", "Thumbs.db", "._a.dcm", ".DS_Store", "1.2.3~v2.dcm"] {
            fs::write(path(name), "x").expect("the file is written");
        }
        let latin1_path = dir.path().join(OsStr::from_bytes(b"M\xfcller.dcm"));
        fs::write(&latin1_path, "x").expect("the file is written");
        std::os::unix::fs::symlink("/nowhere/at/all", path("dangling"))
            .expect("the link is created");
        std::os::unix::fs::symlink(dir.path(), path("cycle")).expect("the link is created");
        std::os::unix::fs::symlink(other_dir.path(), path("elsewhere"))
            .expect("the link is created");
        let _socket =
            std::os::unix::net::UnixListener::bind(path("socket")).expect("the socket is bound");
        let Scan {
            files,
            rejected,
            skipped,
        } = Scan::new(&[dir.path().to_owned()]);
        let files: Vec<&Path> = files.iter().map(|file| file.path.as_path()).collect();
        assert_eq!(files, [latin1_path.as_path(), &path("a.dcm")]);
        assert_eq!(skipped.len(), 5);
        let rejected: Vec<&Path> = rejected.iter().map(|(path, _)| path.as_path()).collect();
        assert_eq!(
            rejected,
            [path("dangling"), path("elsewhere"), path("socket")]
        );
        // A link is skipped instead of rejected if its target directory is also part of the upload.
        let combined_scan = Scan::new(&[dir.path().to_owned(), other_dir.path().to_owned()]);
        assert_eq!(
            (combined_scan.rejected.len(), combined_scan.skipped.len()),
            (2, 6)
        );
    }

    #[test]
    fn deeply_nested_directories_are_scanned_in_order() {
        let dir = tempfile::tempdir().expect("the directory is created");
        let deep = (0..300).fold(dir.path().join("b"), |path, _| path.join("d"));
        fs::create_dir_all(&deep).expect("the directory is created");
        fs::create_dir(dir.path().join("a")).expect("the directory is created");
        for path in [
            dir.path().join("a/2"),
            dir.path().join("a/1"),
            dir.path().join("z"),
            deep.join("x"),
        ] {
            fs::write(path, "x").expect("the file is written");
        }
        let mut scanner = Scanner::new(vec![dir.path().to_owned()], None);
        scanner.batch_paths = 1;
        assert_eq!(scanner.clone().count(), 3);
        let paths: Vec<PathBuf> = scanner
            .flat_map(|scan| scan.files)
            .map(|file| file.path)
            .collect();
        assert_eq!(
            paths,
            [
                dir.path().join("z"),
                dir.path().join("a/1"),
                dir.path().join("a/2"),
                deep.join("x")
            ]
        );
    }
}
