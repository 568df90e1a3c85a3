//! Writes stored objects to files.
//!
//! # Invariants
//!
//! - A file appears under its name only after its complete content has been verified and synced.
//! - If the name was derived from the object key, the download replaces only a file whose content
//!   the cluster stores under the same key, or that equals the new file.

use std::{
    fs::{self, File},
    io::{self, Write},
    iter,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_client::{
    Client,
    listing::{distinct_older_versions, list_all},
    outgoing::{FileStream, OutgoingView, to_request_error},
};
use pacsvault_coordinator::{
    GetQuery,
    retry::{backoff, is_retryable},
};
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{Collection, Digest, ObjectKey, ObjectLocation, StudyItem, Uid, VersionNumber},
};
use pacsvault_ports::peer::{Freshness, ListScope, RequestError};
use pacsvault_runtime::files::{IfExists, PendingFile};
use pacsvault_view::buckets::{is_delete_marker, is_upload_part};
use tokio::sync::mpsc;

use crate::{
    Error, Progress,
    file_names::{FILE_MODE, FileNames},
};

/// The maximum number of attempts to download one file. The coordinator handles retries within an
/// attempt.
const ATTEMPTS_MAX: u32 = 4;
/// The maximum number of chunks that wait to be written to disk.
const QUEUED_CHUNKS_MAX: usize = 8;
/// The maximum number of objects whose versions are looked up concurrently.
const CONCURRENT_LOOKUPS_MAX: usize = 8;

/// An inclusive range of bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Range {
    /// The offset of the first byte.
    pub first: u64,
    /// The offset of the last byte. `None` selects everything up to the end of the object.
    pub last: Option<u64>,
}

/// The bytes of a version that a download produces.
#[derive(Debug, Clone)]
pub enum Content {
    /// The stored bytes, or a range of them.
    Stored(Option<Range>),
    /// The instance with the changes of the outgoing view.
    Edited(OutgoingView),
}

impl Content {
    /// Returns the entire content of `version`, as `view` presents it. Without a view, that is the
    /// stored content.
    pub fn of(version: &CommittedVersion, view: Option<&OutgoingView>) -> Self {
        view.filter(|view| version.commit.key.is_instance() && view.edit(version).is_some())
            .cloned()
            .map_or(Self::Stored(None), Self::Edited)
    }

    pub fn is_edited(&self) -> bool {
        matches!(self, Self::Edited(_))
    }

    /// Starts to read this content of `version`. Convert the errors of the stream with
    /// [`to_request_error`].
    ///
    /// # Errors
    /// Fails if the version cannot be read, or if the start of the instance cannot be edited.
    pub async fn open(
        &self,
        client: &Client,
        version: &CommittedVersion,
    ) -> Result<FileStream, RequestError> {
        match self {
            Self::Edited(view) => client.read_instance(view, version).await,
            #[expect(
                clippy::disallowed_methods,
                reason = "the original was requested, or the view changes nothing"
            )]
            Self::Stored(range) => Ok(client
                .get(version_query(version, *range))
                .await?
                .map_err(io::Error::other)
                .boxed()),
        }
    }
}

/// The totals of a download.
#[derive(Debug, Default)]
pub struct Summary {
    /// Files that were written.
    pub files: u64,
    /// The total size of the files that were written.
    pub bytes: u64,
    /// Versions that could not be written.
    pub failed: u64,
    /// Older versions with different content that were skipped because only current versions were
    /// requested.
    pub older_versions: u64,
    /// Objects whose current version is a delete marker.
    pub delete_markers: u64,
    /// Instances that were skipped because the outgoing view hides them.
    pub rejected: u64,
    /// Files that were written with the changes of the outgoing view.
    pub edited: u64,
    /// The duration of the transfer.
    pub elapsed: Duration,
}

/// The download of several objects into a directory.
pub struct Download {
    /// The current versions, followed by the older versions. The second pass starts after the first
    /// has finished.
    passes: [Vec<PlannedFile>; 2],
    summary: Summary,
}

impl Download {
    /// Plans to download the `current` versions and, if `all_versions` is set, older versions with
    /// different content. Instances pass through `view`, if there is one.
    ///
    /// # Errors
    /// Fails if the versions of an object cannot be listed.
    pub async fn plan(
        client: &Client,
        mut current: Vec<CommittedVersion>,
        all_versions: bool,
        view: Option<&OutgoingView>,
    ) -> Result<Self, RequestError> {
        let listed_count = current.len();
        current.retain(|version| !view.is_some_and(|view| view.hides(version)));
        let mut summary = Summary {
            rejected: (listed_count - current.len()) as u64,
            ..Summary::default()
        };
        let passes = plan_passes(client, current, all_versions, view, &mut summary).await?;
        Ok(Self { passes, summary })
    }

    /// Returns the total size of the planned versions.
    pub fn size_bytes(&self) -> u64 {
        self.passes
            .iter()
            .flatten()
            .map(|file| file.committed.commit.size_bytes)
            .sum()
    }

    /// Writes the files below `dir`, up to `jobs` concurrently. For each version, `report` receives
    /// the path of the file and either its size or the error.
    pub async fn run(
        self,
        client: &Client,
        dir: &Path,
        jobs: u16,
        progress: &dyn Progress,
        mut report: impl FnMut(&CommittedVersion, &Path, Result<u64, Error>),
    ) -> Summary {
        let Self {
            passes,
            mut summary,
        } = self;
        let started_at = Instant::now();
        let names = &Arc::<FileNames>::default();
        let mut results = stream::iter(&passes).flat_map(|pass| {
            let reads = stream::iter(pass).map(
                move |PlannedFile {
                          committed,
                          content,
                          version_suffix,
                          digests,
                      }| async move {
                    let path = dir.join(relative_path(&committed.key(), *version_suffix));
                    let naming = Some(NamingPolicy {
                        names: names.clone(),
                        digests: digests.clone(),
                    });
                    let target = Target { path, naming };
                    let result = to_file(client, committed, content, &target, progress).await;
                    (committed, content, target.path, result)
                },
            );
            reads.buffer_unordered(usize::from(jobs))
        });
        while let Some((version, content, planned_path, result)) = results.next().await {
            match result {
                Ok((path, size_bytes)) => {
                    summary.files += 1;
                    summary.edited += u64::from(content.is_edited());
                    summary.bytes += size_bytes;
                    report(version, &path, Ok(size_bytes));
                }
                Err(error) => {
                    summary.failed += 1;
                    report(version, &planned_path, Err(error));
                }
            }
        }
        Summary {
            elapsed: started_at.elapsed(),
            ..summary
        }
    }
}

/// Returns the content digests of all versions of the object. `version` may replace a file at
/// `path` only if the file has one of these digests.
///
/// Other versions are looked up only if the file exists. If the lookup fails, for example without a
/// quorum, the result contains only the digest of `version`.
async fn replaceable_digests(
    client: &Client,
    version: &CommittedVersion,
    path: &Path,
) -> VersionDigests {
    let mut digests: Vec<Digest> = version.digest().into_iter().collect();
    if path.exists()
        && let Ok(current) = client.lookup(&version.key(), None).await
        && let Ok(versions) = client.versions_of(&current).await
    {
        digests.extend(versions.iter().filter_map(CommittedVersion::digest));
    }
    digests.into()
}

/// A version that will be written to a file.
struct PlannedFile {
    committed: CommittedVersion,
    content: Content,
    /// The version number to add to the file name, or `None` for the current version.
    version_suffix: Option<VersionNumber>,
    digests: VersionDigests,
}

/// The content digests of all versions of an object.
type VersionDigests = Arc<[Digest]>;

/// Plans two passes: the current versions and, if `all_versions` is set, the older versions with
/// different content.
///
/// Current versions go first so that they have priority for file names. For example, version 1 of
/// `scan.pdf` must not take the name of a document that is called `scan.v1.pdf`.
async fn plan_passes(
    client: &Client,
    current_versions: Vec<CommittedVersion>,
    all_versions: bool,
    view: Option<&OutgoingView>,
    summary: &mut Summary,
) -> Result<[Vec<PlannedFile>; 2], RequestError> {
    let mut lookups = stream::iter(
        current_versions
            .into_iter()
            .filter(|committed| !is_upload_part(committed)),
    )
    .map(|current| async move {
        let older_versions = distinct_older_versions(client, &current).await?;
        Ok::<_, RequestError>((current, older_versions))
    })
    .buffered(CONCURRENT_LOOKUPS_MAX);
    let mut current_pass = Vec::new();
    let mut older_pass = Vec::new();
    while let Some(lookup) = lookups.next().await {
        let (current, older_versions) = lookup?;
        let digests: VersionDigests = iter::once(&current)
            .chain(&older_versions)
            .filter_map(CommittedVersion::digest)
            .collect();
        if is_delete_marker(&current) {
            summary.delete_markers += 1;
        } else {
            current_pass.push(PlannedFile {
                content: Content::of(&current, view),
                committed: current,
                version_suffix: None,
                digests: digests.clone(),
            });
        }
        if all_versions {
            let plan_older = |committed: CommittedVersion| PlannedFile {
                content: Content::of(&committed, view),
                version_suffix: Some(committed.version),
                committed,
                digests: digests.clone(),
            };
            older_pass.extend(older_versions.into_iter().map(plan_older));
        } else {
            summary.older_versions += older_versions.len() as u64;
        }
    }
    Ok([current_pass, older_pass])
}

/// Returns the scope of a study or a series. If only the series is given, all studies are searched for
/// it.
///
/// # Errors
/// Fails if the studies cannot be listed.
pub async fn find_scope(
    client: &Client,
    study: Option<Uid>,
    series: Option<Uid>,
) -> Result<Option<ListScope>, RequestError> {
    let Some(series) = series else {
        return Ok(study.map(ListScope::Study));
    };
    if let Some(study) = study {
        return Ok(Some(ListScope::Series(study, series)));
    }
    for row in list_all(client, &ListScope::Studies).await?.collections {
        if let Collection::Study(study) = row.collection {
            let scope = ListScope::Series(study, series.clone());
            if !list_all(client, &scope).await?.versions.is_empty() {
                return Ok(Some(scope));
            }
        }
    }
    Ok(None)
}

/// Returns the path of an object relative to the directory of its study or bucket. Object names are
/// untrusted, so the result never contains a `..` component.
fn relative_path(key: &ObjectKey, version_suffix: Option<VersionNumber>) -> PathBuf {
    let directory = match &key.location {
        ObjectLocation::Study {
            item: StudyItem::Instance { series, .. },
            ..
        } => PathBuf::from(series.as_str()),
        ObjectLocation::Study {
            item: StudyItem::Document(_),
            ..
        } => PathBuf::from("documents"),
        ObjectLocation::Bucket { name, .. } => {
            let parents = name
                .as_str()
                .rsplit_once('/')
                .map_or("", |(parents, _)| parents);
            parents
                .split('/')
                .filter(|part| !part.is_empty())
                .map(sanitize_component)
                .collect()
        }
    };
    directory.join(file_name(key, version_suffix))
}

/// Converts a component of an object name to a safe file or directory name.
fn sanitize_component(part: &str) -> &str {
    if matches!(part, "" | "." | "..") {
        "_"
    } else {
        part
    }
}

/// Returns the file name of an object. The name of an older version has the version number before
/// the extension.
fn file_name(key: &ObjectKey, version_suffix: Option<VersionNumber>) -> String {
    let name = match &key.location {
        ObjectLocation::Study {
            item: StudyItem::Instance { instance, .. },
            ..
        } => format!("{instance}.dcm"),
        ObjectLocation::Study {
            item: StudyItem::Document(name),
            ..
        } => name.as_str().to_owned(),
        ObjectLocation::Bucket { name, .. } => {
            sanitize_component(name.as_str().rsplit('/').next().unwrap_or_default()).to_owned()
        }
    };
    match (version_suffix, name.rsplit_once('.')) {
        (None, _) => name,
        (Some(version), Some((stem, extension))) => format!("{stem}.v{version}.{extension}"),
        (Some(version), None) => format!("{name}.v{version}"),
    }
}

/// Returns the query that reads exactly this version, or a range of it.
fn version_query(version: &CommittedVersion, range: Option<Range>) -> GetQuery {
    let mut query = GetQuery::whole(version.key());
    query.version = Some(version.version);
    query.freshness = Freshness::AtLeast(version.index);
    if let Some(Range { first, last }) = range {
        query.offset_bytes = first;
        query.len_bytes = last.map(|last| (last - first).saturating_add(1));
    }
    query
}

/// The destination of one file.
pub struct Target {
    path: PathBuf,
    /// The policy for name conflicts. If it is `None`, the file gets exactly this path and replaces
    /// any existing file.
    naming: Option<NamingPolicy>,
}

impl Target {
    /// Returns a target with exactly this path. An existing file is replaced.
    pub fn exact(path: PathBuf) -> Self {
        Self { path, naming: None }
    }

    /// Returns a target in `dir` that is named after the object. An existing file is replaced only
    /// if it contains a version of that object.
    pub async fn in_directory(
        client: &Client,
        version: &CommittedVersion,
        key: &ObjectKey,
        dir: &Path,
    ) -> Self {
        let path = dir.join(file_name(key, None));
        let digests = replaceable_digests(client, version, &path).await;
        Self {
            path,
            naming: Some(NamingPolicy {
                names: Arc::default(),
                digests,
            }),
        }
    }
}

/// Resolves conflicts between a file name that was derived from an object key and other files.
#[derive(Clone)]
struct NamingPolicy {
    names: Arc<FileNames>,
    /// A file from an earlier transfer is replaced only if it has one of these digests, because the
    /// cluster then still stores its content.
    digests: VersionDigests,
}

impl NamingPolicy {
    /// Succeeds if the file at `path` may be replaced by a file with the digest `new_digest`.
    fn check_can_replace(&self, path: &Path, new_digest: Option<Digest>) -> io::Result<bool> {
        let mut hasher = blake3::Hasher::new();
        hasher.update_reader(File::open(path)?)?;
        let digest = Digest(*hasher.finalize().as_bytes());
        if self.digests.contains(&digest) || Some(digest) == new_digest {
            return Ok(true);
        }
        Err(io::Error::new(
            io::ErrorKind::AlreadyExists,
            "a file with this name and different content already exists; it may belong to another \
             study, to a deleted version or to an earlier correction",
        ))
    }
}

/// Checks that `path` is absent or a regular file. A download is renamed over its destination, so
/// it would otherwise replace a device such as `/dev/null` with a regular file.
///
/// # Errors
///
/// Returns [`Error::NotReplaceable`] if `path` exists and is not a regular file.
pub fn check_replaceable(path: &Path) -> Result<(), Error> {
    // Inspect a symbolic link itself and not its target, because the rename would replace the link.
    match fs::symlink_metadata(path) {
        Ok(metadata) if !metadata.is_file() => Err(Error::NotReplaceable(path.to_owned())),
        // The path is absent or a regular file. Any other problem is reported when the file is
        // written.
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Writes a version to a file, and returns the path and the number of bytes. A read that fails with
/// a retryable error starts again from the beginning.
///
/// # Errors
/// Fails if the version cannot be read or the file cannot be written. No partial file remains.
pub async fn to_file(
    client: &Client,
    version: &CommittedVersion,
    content: &Content,
    target: &Target,
    progress: &dyn Progress,
) -> Result<(PathBuf, u64), Error> {
    check_replaceable(&target.path)?;
    if let Some(parent) = target
        .path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty())
    {
        fs::create_dir_all(parent)
            .map_err(|error| Error::file("create the directory", parent, error))?;
    }
    let mut attempt = 1;
    loop {
        let mut received_bytes = 0;
        let mut on_progress = |bytes| {
            received_bytes += bytes;
            progress.advance(bytes);
        };
        let result = try_to_file(client, version, content, target, &mut on_progress).await;
        let error = match result {
            Ok(path) => return Ok((path, received_bytes)),
            Err(AttemptError::Local(source)) if source.kind() == io::ErrorKind::AlreadyExists => {
                return Err(Error::NameTaken {
                    path: target.path.clone(),
                    source,
                });
            }
            Err(AttemptError::Local(error)) => {
                return Err(Error::file("write", &target.path, error));
            }
            Err(AttemptError::Cluster(error)) => error,
        };
        progress.rewind(received_bytes);
        if !is_retryable(error.class) || attempt >= ATTEMPTS_MAX {
            return Err(Error::Download(error));
        }
        client
            .env()
            .sleep(backoff(attempt, client.env().random()))
            .await;
        attempt += 1;
    }
}

enum AttemptError {
    Local(io::Error),
    Cluster(RequestError),
}

impl From<RequestError> for AttemptError {
    fn from(error: RequestError) -> Self {
        Self::Cluster(error)
    }
}

impl From<io::Error> for AttemptError {
    fn from(error: io::Error) -> Self {
        Self::Local(error)
    }
}

async fn try_to_file(
    client: &Client,
    committed: &CommittedVersion,
    content: &Content,
    target: &Target,
    on_progress: &mut (dyn FnMut(u64) + Send),
) -> Result<PathBuf, AttemptError> {
    let mut reader = content.open(client, committed).await?;
    // The catalog has the digest of the stored content, but not that of an edited file.
    let mut hasher = content.is_edited().then(blake3::Hasher::new);
    let (sender, receiver) = mpsc::channel(QUEUED_CHUNKS_MAX);
    let path = target.path.clone();
    let writer = tokio::task::spawn_blocking(move || write_chunks(&path, receiver));
    while let Some(chunk) = reader.next().await {
        let chunk = chunk.map_err(to_request_error)?;
        if let Some(hasher) = &mut hasher {
            hasher.update(&chunk);
        }
        on_progress(chunk.len() as u64);
        if sender.send(chunk).await.is_err() {
            break; // The writer has failed. Its error is returned below.
        }
    }
    drop(sender);
    let pending_file = writer.await.map_err(io::Error::other)??;
    // The complete content has now been verified, so the file can be published.
    let path = target.path.clone();
    let naming = target.naming.clone();
    let key = committed.key();
    let version = committed.version;
    let new_digest = hasher.map(|hasher| Digest(*hasher.finalize().as_bytes()));
    let published = tokio::task::spawn_blocking(move || match naming {
        Some(naming) => naming
            .names
            .publish(pending_file, &path, &key, version, |existing_path| {
                naming.check_can_replace(existing_path, new_digest)
            }),
        None => Ok(pending_file
            .publish(&path, IfExists::Replace)
            .map(|()| path)?),
    });
    Ok(published.await.map_err(io::Error::other)??)
}

/// Writes chunks to a pending file for `path` until the channel is closed.
fn write_chunks(path: &Path, mut chunks: mpsc::Receiver<Bytes>) -> io::Result<PendingFile> {
    let mut pending_file = PendingFile::for_path(path, FILE_MODE)?;
    while let Some(chunk) = chunks.blocking_recv() {
        pending_file.write_all(&chunk)?;
    }
    Ok(pending_file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_path_is_derived_from_the_object_key() {
        let path = |text: &str, version_suffix: Option<u32>| {
            relative_path(
                &text.parse().expect("the key is valid"),
                version_suffix.map(VersionNumber),
            )
        };
        assert_eq!(path("main/1.2/1.3/1.4", None), Path::new("1.3/1.4.dcm"));
        assert_eq!(
            path("main/1.2/1.3/1.4", Some(2)),
            Path::new("1.3/1.4.v2.dcm")
        );
        assert_eq!(
            path("main/1.2/@/a b.pdf", None),
            Path::new("documents/a b.pdf")
        );
        assert_eq!(
            path("main/1.2/@/notes", Some(1)),
            Path::new("documents/notes.v1")
        );
        assert_eq!(
            path("main/@backups/2026/a.txt", Some(1)),
            Path::new("2026/a.v1.txt")
        );
        assert_eq!(
            path("main/@backups//../../a/..", None),
            Path::new("_/_/a/_")
        );
    }

    #[test]
    fn only_absent_and_regular_files_are_replaced() {
        let dir = tempfile::tempdir().expect("a temporary directory is created");
        let path = |name: &str| dir.path().join(name);
        fs::write(path("file"), "x").expect("the write succeeds");
        std::os::unix::fs::symlink("file", path("link")).expect("the link is created");
        assert!(
            check_replaceable(&path("file")).is_ok() && check_replaceable(&path("absent")).is_ok()
        );
        for special_path in [
            path("link"),
            dir.path().to_owned(),
            PathBuf::from("/dev/null"),
            PathBuf::from("/dev/stdout"),
        ] {
            assert!(
                matches!(
                    check_replaceable(&special_path),
                    Err(Error::NotReplaceable(_))
                ),
                "{}",
                special_path.display()
            );
        }
    }
}
