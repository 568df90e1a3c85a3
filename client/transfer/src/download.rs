//! Writes stored objects to files.
//!
//! **Invariants.** A file appears under its name only after its whole content was verified and synced. If the name was
//! derived from the object key, the download replaces only a file whose content the cluster stores under the same key.

use std::{
    fs::{self, File},
    io::{self, Write},
    iter,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::{StreamExt, stream};
use pacsvault_client::{
    Client,
    listing::{list_all, older_contents},
};
use pacsvault_coordinator::{
    GetQuery,
    repeat::{backoff, worth_repeating},
};
use pacsvault_files::{Draft, Taken};
use pacsvault_model::{
    catalog::CommittedVersion,
    documents::SERIES_INDEX,
    ids::{Collection, Digest, Leaf, ObjectKey, Place, Uid, VersionNumber},
};
use pacsvault_ports::peer::{Class, ErrorCode, Freshness, RequestError, Scope};
use pacsvault_view::buckets::{is_marker, is_part};
use tokio::sync::mpsc;

use crate::{
    Error, Progress,
    file_names::{FILE_MODE, FileNames},
};

/// Whole reads of one file before it is given up; what a single read survives is decided by the coordinator.
const ATTEMPTS_MAX: u32 = 4;
/// Pieces on their way to the disk.
const PIECES_QUEUED: usize = 8;
/// Objects whose versions are looked up at once.
const OBJECTS_AT_ONCE: usize = 8;

/// An inclusive range of bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Range {
    /// The offset of the first byte.
    pub first: u64,
    /// The offset of the last byte. `None` selects everything up to the end of the object.
    pub last: Option<u64>,
}

/// The totals of a download.
#[derive(Debug, Default)]
pub struct Summary {
    /// Files that were written.
    pub files: u64,
    /// The size of these files.
    pub bytes: u64,
    /// Versions that could not be written.
    pub failed: u64,
    /// Older versions with different content that were not requested.
    pub older: u64,
    /// Objects whose current version is a delete marker.
    pub markers: u64,
    /// The duration of the transfer.
    pub elapsed: Duration,
}

/// The download of several objects into a directory.
pub struct Download {
    /// The current versions, and then the older ones.
    passes: [Vec<Wanted>; 2],
    summary: Summary,
}

impl Download {
    /// Plans to download the `current` versions and, if `all_versions` is set, older versions with different content.
    ///
    /// # Errors
    /// Fails if the versions of an object cannot be listed.
    pub async fn plan(
        client: &Client,
        current: Vec<CommittedVersion>,
        all_versions: bool,
    ) -> Result<Self, RequestError> {
        let mut summary = Summary::default();
        let passes = with_versions(client, current, all_versions, &mut summary).await?;
        Ok(Self { passes, summary })
    }

    /// Returns the total size of the planned versions.
    pub fn size_bytes(&self) -> u64 {
        self.passes.iter().flatten().map(|wanted| wanted.sealed.commit.size_bytes).sum()
    }

    /// Writes the files below `dir`, up to `jobs` concurrently. For each version, `report` receives the path of the file
    /// and either its size or the error.
    pub async fn run(
        self,
        client: &Client,
        dir: &Path,
        jobs: u16,
        progress: &dyn Progress,
        mut report: impl FnMut(&CommittedVersion, &Path, Result<u64, Error>),
    ) -> Summary {
        let Self { passes, mut summary } = self;
        let started_at = Instant::now();
        let names = &Arc::<FileNames>::default();
        let mut results = stream::iter(&passes).flat_map(|pass| {
            let reads = stream::iter(pass).map(move |Wanted { sealed, older, contents }| async move {
                let path = dir.join(relative_path(&sealed.key(), *older));
                let shared = Some(Shared { names: names.clone(), contents: contents.clone() });
                let target = Target { path, shared };
                let result = to_file(client, sealed, None, &target, progress).await;
                (sealed, target.path, result)
            });
            reads.buffer_unordered(usize::from(jobs))
        });
        while let Some((version, planned_path, result)) = results.next().await {
            match result {
                Ok((path, size_bytes)) => {
                    summary.files += 1;
                    summary.bytes += size_bytes;
                    report(version, &path, Ok(size_bytes));
                }
                Err(error) => {
                    summary.failed += 1;
                    report(version, &planned_path, Err(error));
                }
            }
        }
        Summary { elapsed: started_at.elapsed(), ..summary }
    }
}

/// What a file at `path` may hold to be replaced by `sealed`: any version of it. Without a majority only this one may be known, and
/// others are looked for only if there is a file.
async fn contents_of(client: &Client, sealed: &CommittedVersion, path: &Path) -> Contents {
    let mut contents: Vec<Digest> = sealed.digest().into_iter().collect();
    if path.exists()
        && let Ok(newest) = client.lookup(&sealed.key(), None).await
        && let Ok(versions) = client.versions_of(&newest).await
    {
        contents.extend(versions.iter().filter_map(CommittedVersion::digest));
    }
    contents.into()
}

/// What becomes one file.
struct Wanted {
    sealed: CommittedVersion,
    /// Its number, unless it is the newest version.
    older: Option<VersionNumber>,
    contents: Contents,
}

/// All contents that an object has or had.
type Contents = Arc<[Digest]>;

/// What is to be read: the newest versions, and with `all` older ones that have other content. The older ones have their turn
/// afterwards: version 1 of `scan.pdf` must not get the name of a document `scan.v1.pdf`.
async fn with_versions(
    client: &Client,
    found: Vec<CommittedVersion>,
    all: bool,
    summary: &mut Summary,
) -> Result<[Vec<Wanted>; 2], RequestError> {
    let mut others = stream::iter(found.into_iter().filter(|sealed| !is_part(sealed)))
        .map(|newest| async move {
            let others = older_contents(client, &newest).await?;
            Ok::<_, RequestError>((newest, others))
        })
        .buffered(OBJECTS_AT_ONCE);
    let (mut first, mut then) = (Vec::new(), Vec::new());
    while let Some(found) = others.next().await {
        let (newest, others) = found?;
        let contents: Contents = iter::once(&newest).chain(&others).filter_map(CommittedVersion::digest).collect();
        if is_marker(&newest) {
            summary.markers += 1;
        } else {
            first.push(Wanted { sealed: newest, older: None, contents: contents.clone() });
        }
        if all {
            let older =
                |sealed: CommittedVersion| Wanted { older: Some(sealed.version), sealed, contents: contents.clone() };
            then.extend(others.into_iter().map(older));
        } else {
            summary.older += others.len() as u64;
        }
    }
    Ok([first, then])
}

/// Returns the objects of a study or a series, except for the derived series index. If only the series is given, all
/// studies are searched for it.
///
/// # Errors
/// Returns `PV-NOT-FOUND` if there are no such objects.
pub async fn find(
    client: &Client,
    study: Option<Uid>,
    series: Option<Uid>,
) -> Result<Vec<CommittedVersion>, RequestError> {
    let requested = series.as_ref().or(study.as_ref()).map(ToString::to_string).unwrap_or_default();
    let studies = match study {
        Some(study) => vec![Collection::Study(study)],
        None => list_all(client, &Scope::Studies).await?.collections.into_iter().map(|row| row.collection).collect(),
    };
    for collection in studies {
        let Collection::Study(study) = collection else { continue };
        let scope = match &series {
            Some(series) => Scope::Series(study, series.clone()),
            None => Scope::Study(study),
        };
        let mut found = list_all(client, &scope).await?.instances;
        found.retain(|sealed| sealed.commit.media_type != SERIES_INDEX);
        if !found.is_empty() {
            return Ok(found);
        }
    }
    Err(RequestError::new(Class::NotFound, ErrorCode::NotFound, format!("no objects found in {requested}")))
}

/// Where an object goes below the folder of its study or bucket. Names come from the archive: none leads upwards.
fn relative_path(key: &ObjectKey, older: Option<VersionNumber>) -> PathBuf {
    let folder = match &key.place {
        Place::Study { leaf: Leaf::Instance { series, .. }, .. } => PathBuf::from(series.as_str()),
        Place::Study { leaf: Leaf::Document(_), .. } => PathBuf::from("documents"),
        Place::Bucket { name, .. } => {
            let folders = name.as_str().rsplit_once('/').map_or("", |(folders, _)| folders);
            folders.split('/').filter(|part| !part.is_empty()).map(harmless).collect()
        }
    };
    folder.join(file_name(key, older))
}

/// A part of an object's name as that of a file or folder.
fn harmless(part: &str) -> &str {
    if matches!(part, "" | "." | "..") { "_" } else { part }
}

/// The newest version has the plain name, an older one its number before the extension.
fn file_name(key: &ObjectKey, older: Option<VersionNumber>) -> String {
    let name = match &key.place {
        Place::Study { leaf: Leaf::Instance { instance, .. }, .. } => format!("{instance}.dcm"),
        Place::Study { leaf: Leaf::Document(name), .. } => name.as_str().to_owned(),
        Place::Bucket { name, .. } => harmless(name.as_str().rsplit('/').next().unwrap_or_default()).to_owned(),
    };
    match (older, name.rsplit_once('.')) {
        (None, _) => name,
        (Some(version), Some((stem, extension))) => format!("{stem}.v{version}.{extension}"),
        (Some(version), None) => format!("{name}.v{version}"),
    }
}

/// Returns the query that reads exactly this version, or a range of it.
pub fn query(sealed: &CommittedVersion, range: Option<Range>) -> GetQuery {
    let mut query = GetQuery::whole(sealed.key());
    query.version = Some(sealed.version);
    query.freshness = Freshness::AtLeast(sealed.index);
    if let Some(Range { first, last }) = range {
        query.offset_bytes = first;
        query.len_bytes = last.map(|last| (last - first).saturating_add(1));
    }
    query
}

/// The destination of one file.
pub struct Target {
    path: PathBuf,
    /// `None`: it has exactly this name, and replaces what has it.
    shared: Option<Shared>,
}

impl Target {
    /// Returns a target with exactly this path. An existing file is replaced.
    pub fn exact(path: PathBuf) -> Self {
        Self { path, shared: None }
    }

    /// Returns a target in `dir` that is named after the object. It replaces only another version of that object.
    pub async fn in_directory(client: &Client, version: &CommittedVersion, key: &ObjectKey, dir: &Path) -> Self {
        let path = dir.join(file_name(key, None));
        let contents = contents_of(client, version, &path).await;
        Self { path, shared: Some(Shared { names: Arc::default(), contents }) }
    }
}

/// What keeps files apart whose names we give.
#[derive(Clone)]
struct Shared {
    names: Arc<FileNames>,
    /// A file of an earlier run is replaced if it holds one of them: nothing is lost by that.
    contents: Contents,
}

impl Shared {
    fn replaces(&self, path: &Path) -> io::Result<bool> {
        let mut hasher = blake3::Hasher::new();
        hasher.update_reader(File::open(path)?)?;
        if self.contents.contains(&Digest(*hasher.finalize().as_bytes())) {
            return Ok(true);
        }
        Err(io::Error::new(
            io::ErrorKind::AlreadyExists,
            "a file with this name and different content already exists; it may belong to another study or to a \
             deleted version",
        ))
    }
}

/// Checks that `path` is absent or a regular file. Renaming a file over `/dev/null` would break the whole system.
///
/// # Errors
/// Returns [`Error::NotReplaceable`] otherwise.
pub fn check_replaceable(path: &Path) -> Result<(), Error> {
    // The link itself is looked at, not what it leads to: the rename would replace the link.
    match fs::symlink_metadata(path) {
        Ok(metadata) if !metadata.is_file() => Err(Error::NotReplaceable(path.to_owned())),
        // Absent, or a file. Any other obstacle shows when the file is written.
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Writes a version to a file, and returns the path and the number of bytes. A read that fails with a retryable error
/// starts again from the beginning.
///
/// # Errors
/// Fails if the version cannot be read or the file cannot be written. No partial file remains.
pub async fn to_file(
    client: &Client,
    sealed: &CommittedVersion,
    range: Option<Range>,
    target: &Target,
    progress: &dyn Progress,
) -> Result<(PathBuf, u64), Error> {
    check_replaceable(&target.path)?;
    if let Some(parent) = target.path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        fs::create_dir_all(parent).map_err(|error| Error::file("create the directory", parent, error))?;
    }
    let mut attempt = 1;
    loop {
        let mut seen = 0;
        let mut watch = |bytes| {
            seen += bytes;
            progress.advance(bytes);
        };
        let result = try_to_file(client, sealed, range, target, &mut watch).await;
        let fault = match result {
            Ok(path) => return Ok((path, seen)),
            Err(Broken::Local(source)) if source.kind() == io::ErrorKind::AlreadyExists => {
                return Err(Error::NameTaken { path: target.path.clone(), source });
            }
            Err(Broken::Local(error)) => return Err(Error::file("write", &target.path, error)),
            Err(Broken::Cluster(fault)) => fault,
        };
        progress.rewind(seen);
        if !worth_repeating(fault.class) || attempt >= ATTEMPTS_MAX {
            return Err(Error::Download(fault));
        }
        client.env().sleep(backoff(attempt, client.env().random())).await;
        attempt += 1;
    }
}

enum Broken {
    Local(io::Error),
    Cluster(RequestError),
}

impl From<RequestError> for Broken {
    fn from(fault: RequestError) -> Self {
        Self::Cluster(fault)
    }
}

impl From<io::Error> for Broken {
    fn from(error: io::Error) -> Self {
        Self::Local(error)
    }
}

async fn try_to_file(
    client: &Client,
    sealed: &CommittedVersion,
    range: Option<Range>,
    target: &Target,
    watch: &mut (dyn FnMut(u64) + Send),
) -> Result<PathBuf, Broken> {
    let mut reading = client.get(query(sealed, range)).await?;
    let (sender, receiver) = mpsc::channel(PIECES_QUEUED);
    let path = target.path.clone();
    let writer = tokio::task::spawn_blocking(move || write_pieces(&path, receiver));
    while let Some(piece) = reading.next().await {
        let piece = piece?;
        watch(piece.len() as u64);
        if sender.send(piece).await.is_err() {
            break; // the writer's own error follows
        }
    }
    drop(sender);
    let draft = writer.await.map_err(io::Error::other)??;
    // Only here is the content proven as a whole.
    let (path, shared) = (target.path.clone(), target.shared.clone());
    let (key, version) = (sealed.key(), sealed.version);
    let published = tokio::task::spawn_blocking(move || match shared {
        Some(shared) => shared.names.publish(draft, &path, (&key, version), |old| shared.replaces(old)),
        None => Ok(draft.publish(&path, Taken::Replace).map(|()| path)?),
    });
    Ok(published.await.map_err(io::Error::other)??)
}

/// Writes pieces as they come, until no more can.
fn write_pieces(path: &Path, mut pieces: mpsc::Receiver<Bytes>) -> io::Result<Draft> {
    let mut draft = Draft::beside(path, FILE_MODE)?;
    while let Some(piece) = pieces.blocking_recv() {
        draft.write_all(&piece)?;
    }
    Ok(draft)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_go_to_a_folder_per_series_and_documents_to_theirs() {
        let path =
            |text: &str, older: Option<u32>| relative_path(&text.parse().expect("a key"), older.map(VersionNumber));
        assert_eq!(path("main/1.2/1.3/1.4", None), Path::new("1.3/1.4.dcm"));
        assert_eq!(path("main/1.2/1.3/1.4", Some(2)), Path::new("1.3/1.4.v2.dcm"));
        assert_eq!(path("main/1.2/@/a b.pdf", None), Path::new("documents/a b.pdf"));
        assert_eq!(path("main/1.2/@/notes", Some(1)), Path::new("documents/notes.v1"));
        assert_eq!(path("main/@backups/2026/a.txt", Some(1)), Path::new("2026/a.v1.txt"));
        assert_eq!(path("main/@backups//../../a/..", None), Path::new("_/_/a/_"));
    }

    #[test]
    fn only_absent_and_regular_files_are_replaced() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = |name: &str| dir.path().join(name);
        fs::write(path("file"), "x").expect("written");
        std::os::unix::fs::symlink("file", path("link")).expect("linked");
        assert!(check_replaceable(&path("file")).is_ok() && check_replaceable(&path("absent")).is_ok());
        for refused in [path("link"), dir.path().to_owned(), PathBuf::from("/dev/null"), PathBuf::from("/dev/stdout")] {
            assert!(matches!(check_replaceable(&refused), Err(Error::NotReplaceable(_))), "{}", refused.display());
        }
    }
}
