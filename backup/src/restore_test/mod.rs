//! Restore tests, which restore the oldest, the largest and a random study from a snapshot or a medium.
//!
//! **Invariants.**
//! - A test passes only if every file of these studies is restored with its digest, the cluster has no different digest
//!   for it, and a third-party reader opens every instance.
//! - The scratch directory is private and holds one study at a time. [`Scratch::remove`] deletes it even while a test
//!   that was interrupted is still writing to it.

mod reader;

pub use reader::Reader;

use std::{
    fmt, fs, io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::atomic::Ordering::Relaxed,
    time::{Duration, Instant},
};

use futures::{StreamExt, stream};
use pacsvault_client::Client;
use pacsvault_media::{Medium, register};
use pacsvault_model::{
    ids::{Digest, Extent, LogIndex, ObjectKey, VersionNumber},
    wire::v1,
};
use pacsvault_ports::peer::{Class, Freshness, RequestError, Scope};
use pacsvault_view::text::{counted, path_text};
use tempfile::TempDir;
use tokio::runtime::Handle;

use crate::{Repository, Snapshot, Watch, contents::Line, facts};

/// Lookups in the vault at one time.
const LOOKUPS_AT_ONCE: usize = 16;

/// The reason why a restore test could not be completed. Problems with single files are recorded in a [`Watch`].
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A request to the cluster failed.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The repository cannot be read.
    #[error(transparent)]
    Repository(#[from] crate::Error),
    /// The medium is unreadable or invalid.
    #[error("{}: {source}", path_text(dir))]
    Medium {
        /// The directory of the medium.
        dir: PathBuf,
        /// The cause.
        source: pacsvault_media::Error,
    },
    /// The data was written by another cluster.
    #[error("the snapshot or medium belongs to a different cluster")]
    OtherCluster,
    /// The inventory has no medium with this name.
    #[error("the medium is not in the media inventory")]
    NotInInventory,
    /// The medium differs from the one in the inventory.
    #[error(transparent)]
    InventoryMismatch(pacsvault_media::Error),
    /// The snapshot is empty, although the cluster is not.
    #[error("the snapshot contains no studies, but the cluster does")]
    EmptySnapshot,
}

/// The backup to restore from.
pub enum Source {
    /// A snapshot of a repository.
    Snapshot(Box<Snapshot>),
    /// An offline medium.
    Medium(Box<Medium>),
}

/// The result for one study.
#[derive(Debug)]
pub struct StudyResult {
    /// The study.
    pub study: Extent,
    /// Why the study was selected: `oldest`, `largest` or `random`.
    pub selected_as: Vec<&'static str>,
    /// Whether the study had no problems.
    pub ok: bool,
    /// The number of restored files.
    pub files: usize,
    /// The size of the study.
    pub size_bytes: u64,
    /// The time that restoring the files took, without checking them.
    pub restore_duration: Duration,
}

/// The totals of a restore test. Its `Display` text is the detail of the job report.
#[derive(Debug)]
pub struct Summary {
    /// Studies that were restored.
    pub restored_studies: usize,
    /// Studies in the snapshot or on the medium.
    pub total_studies: usize,
    /// The name of the third-party reader.
    pub reader: &'static str,
    /// Instances that were passed to the reader.
    pub instances: usize,
    /// Files whose digest matches the cluster.
    pub matched_digests: u64,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "restored {} of {} studies; {} opened {}; {} matched the cluster",
            self.restored_studies,
            self.total_studies,
            self.reader,
            counted(self.instances, "instance"),
            counted(self.matched_digests, "digest")
        )
    }
}

/// A private temporary directory for restored files.
pub struct Scratch(TempDir);

impl Scratch {
    /// Creates the directory in `parent`.
    ///
    /// # Errors
    /// Fails if `parent` is not a writable directory.
    pub fn create(parent: &Path) -> io::Result<Self> {
        let mut private = tempfile::Builder::new();
        private.prefix("pacsvault-restore-test-").permissions(fs::Permissions::from_mode(0o700));
        private.tempdir_in(std::path::absolute(parent)?).map(Self)
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Deletes the directory.
    ///
    /// # Errors
    /// Fails if restored files may remain.
    pub fn remove(self) -> io::Result<()> {
        // The study directory is replaced by a file, so that threads that are still restoring cannot create it again.
        let study_dir = self.study_dir();
        let _ = fs::rename(&study_dir, self.path().join("over")).and_then(|()| fs::write(&study_dir, ""));
        self.0.close()
    }

    fn study_dir(&self) -> PathBuf {
        self.path().join("study")
    }
}

/// Runs restore tests, one at a time.
#[derive(Clone)]
pub struct Tester {
    client: Option<Client>,
    runtime: Handle,
    study_dir: PathBuf,
}

impl Tester {
    /// Creates a tester that restores into `scratch`. With a `client`, it also compares the backup with the cluster.
    pub fn new(client: Option<Client>, runtime: Handle, scratch: &Scratch) -> Self {
        Self { client, runtime, study_dir: scratch.study_dir() }
    }

    /// Restores and checks the sample studies, and passes the result of each one to `on_study`. This method blocks.
    ///
    /// The test has passed only if this method succeeds and `watch` has no problems.
    ///
    /// # Errors
    /// Fails if the source is unreadable or does not belong to the cluster, or if the cluster is unavailable.
    pub fn run(
        &self,
        source: &Source,
        reader: Reader,
        watch: &Watch,
        mut on_study: impl FnMut(StudyResult),
    ) -> Result<Summary, Error> {
        let client = self.client.as_ref();
        let studies = source.studies()?;
        let chosen = choose(&studies);
        if let Some(client) = client {
            self.runtime.block_on(source.admit(client, &chosen))?;
        }
        watch.total.store(chosen.len() as u64, Relaxed);
        watch.done.store(0, Relaxed);
        let mut summary = Summary {
            restored_studies: chosen.len(),
            total_studies: studies.len(),
            reader: reader.name,
            instances: 0,
            matched_digests: 0,
        };
        for (selected_as, study) in chosen {
            let started_at = Instant::now();
            let earlier_problems = watch.problems().0;
            let files = source.restore(&study.extent, &self.study_dir, watch);
            let restore_duration = started_at.elapsed();
            let files = files.inspect(|files| summary.instances += open_all(reader, files, watch));
            let _ = fs::remove_dir_all(&self.study_dir);
            let files = files?;
            if let Some(client) = client {
                summary.matched_digests += self.runtime.block_on(compare(client, study, &files, watch))?;
            }
            on_study(StudyResult {
                study: study.extent.clone(),
                selected_as,
                ok: watch.problems().0 == earlier_problems,
                files: files.len(),
                size_bytes: study.size_bytes,
                restore_duration,
            });
        }
        Ok(summary)
    }
}

/// Records in the media inventory that the medium `name` failed its restore test, so that the failure stays visible when
/// another medium passes the next test. A medium that is not in the inventory is ignored.
///
/// # Errors
/// Fails if the cluster is unavailable, or if the caller lacks the operator or backup role.
pub async fn record_medium_failure(client: &Client, name: &str) -> Result<(), RequestError> {
    let records = client.governance().overview().await?.reports;
    let Some((_, last)) = register::find(&records, name) else { return Ok(()) };
    let detail = format!("{} the restore test failed", last.detail.split(' ').next().unwrap_or_default());
    client.reports().submit(v1::JobReport { ok: false, detail, ..last.clone() }).await
}

/// A study that could be chosen.
struct Study {
    extent: Extent,
    size_bytes: u64,
    first_millis: u64,
    /// As a snapshot has it in its table of contents.
    line: Option<Line>,
}

/// A file that has come back with its digest.
struct RestoredFile {
    path: PathBuf,
    key: ObjectKey,
    version: VersionNumber,
    digest: Digest,
    is_image: bool,
}

/// The oldest, the largest, and one of the others.
fn choose(studies: &[Study]) -> Vec<(Vec<&'static str>, &Study)> {
    let oldest = (0..studies.len()).min_by_key(|&at| studies[at].first_millis);
    let largest = (0..studies.len()).max_by_key(|&at| studies[at].size_bytes);
    let others = Vec::from_iter((0..studies.len()).filter(|&at| ![oldest, largest].contains(&Some(at))));
    let random = (!others.is_empty()).then(|| others[rand::random_range(0..others.len())]);
    let mut chosen: Vec<(Vec<&str>, &Study)> = Vec::new();
    for (why, at) in [("oldest", oldest), ("largest", largest), ("random", random)] {
        match (chosen.last_mut(), at.map(|at| &studies[at])) {
            (Some((whys, last)), Some(study)) if last.extent == study.extent => whys.push(why),
            (_, Some(study)) => chosen.push((vec![why], study)),
            (_, None) => {}
        }
    }
    chosen
}

/// Has `reader` open the images among `files`. Answers how many there are.
fn open_all(reader: Reader, files: &[RestoredFile], watch: &Watch) -> usize {
    let images = files.iter().filter(|file| file.is_image);
    let images = Vec::from_iter(images.filter_map(|file| Some((file.path.as_path(), file.key.instance()?))));
    for uid in reader.refused(&images) {
        watch.problem(format!("{} cannot open instance {uid}", reader.name));
    }
    images.len()
}

/// Answers how many of `files` the vault still has.
async fn compare(client: &Client, study: &Study, files: &[RestoredFile], watch: &Watch) -> Result<u64, Error> {
    if let Some(line) = &study.line
        && is_unchanged(client, line).await?
        && facts::collection(client, &line.extent).await?.versions.len() != files.len()
    {
        watch.problem(format!(
            "the number of files in study {} differs from the cluster, although the study has not changed since the \
             backup",
            line.extent
        ));
    }
    let any = Freshness::AtLeast(LogIndex(0));
    let asked =
        files.iter().map(async |file| (file, client.lookup_with_freshness(&file.key, Some(file.version), any).await));
    let (mut answers, mut count) = (stream::iter(asked).buffer_unordered(LOOKUPS_AT_ONCE), 0);
    while let Some((file, answer)) = answers.next().await {
        match answer {
            Ok(sealed) if sealed.digest() == Some(file.digest) => count += 1,
            Ok(_) => {
                let summary = "digest differs from the cluster for";
                watch.object_problem(&file.key, format!("{summary} {} version {}", file.key, file.version), summary);
            }
            Err(fault) if fault.class == Class::NotFound => {}
            Err(fault) => return Err(fault.into()),
        }
    }
    Ok(count)
}

/// Whether the vault lists a study as it did for the backup.
async fn is_unchanged(client: &Client, line: &Line) -> Result<bool, Error> {
    let mut token = Vec::new();
    loop {
        let page = client.list_in_tenant(&line.extent.tenant, Scope::Studies, token).await?;
        if let Some(row) = page.collections.iter().find(|row| Some(&row.collection) == line.extent.collection.as_ref())
        {
            return Ok(row.changed.0 == line.listed.changed);
        }
        token = page.next_page_token;
        if token.is_empty() {
            return Ok(false);
        }
    }
}

impl Source {
    /// Opens the snapshot with this ID, or else the latest one. The structure of the repository is checked and the
    /// catalog is read, and problems are recorded in `watch`.
    ///
    /// # Errors
    /// Fails if the snapshot does not exist or cannot be read.
    pub fn snapshot(repository: &Repository, id: Option<&str>, watch: &Watch) -> Result<Self, Error> {
        let snapshot = repository.verify(id, None, watch)?;
        snapshot.read_catalog(watch);
        Ok(Self::Snapshot(Box::new(snapshot)))
    }

    /// Opens the medium in `dir` and checks its manifests.
    ///
    /// # Errors
    /// Fails if the medium is unreadable or invalid.
    pub fn medium(dir: PathBuf) -> Result<Self, Error> {
        let medium = Medium::open(&dir).and_then(|medium| medium.check_own().map(|()| medium));
        Ok(Self::Medium(Box::new(medium.map_err(|source| Error::Medium { dir, source })?)))
    }

    /// Refuses what is not of this vault, a medium that is not as it was registered, and a snapshot without the vault's studies.
    async fn admit<T>(&self, client: &Client, chosen: &[T]) -> Result<(), Error> {
        if client.credentials().cluster().to_string() != self.cluster() {
            return Err(Error::OtherCluster);
        }
        match self {
            Self::Medium(medium) => match register::knows(&client.governance().overview().await?.reports, medium) {
                Ok(true) => Ok(()),
                Ok(false) => Err(Error::NotInInventory),
                Err(error) => Err(Error::InventoryMismatch(error)),
            },
            Self::Snapshot(snapshot) if chosen.is_empty() => {
                let only = snapshot.entry().about.as_ref().and_then(|about| about.only.as_deref());
                for tenant in
                    client.governance().tenants().await?.iter().filter(|it| only.is_none_or(|only| only == it.as_str()))
                {
                    if !client.list_in_tenant(tenant, Scope::Studies, Vec::new()).await?.collections.is_empty() {
                        return Err(Error::EmptySnapshot);
                    }
                }
                Ok(())
            }
            Self::Snapshot(_) => Ok(()),
        }
    }

    fn cluster(&self) -> String {
        match self {
            Self::Snapshot(snapshot) => {
                snapshot.entry().about.as_ref().map(|it| it.cluster.clone()).unwrap_or_default()
            }
            Self::Medium(medium) => medium.label().cluster.to_string(),
        }
    }

    fn studies(&self) -> Result<Vec<Study>, Error> {
        Ok(match self {
            Self::Snapshot(snapshot) => {
                let lines = snapshot.contents(None)?.into_iter().filter(|line| line.extent.study().is_some());
                lines
                    .map(|it| Study {
                        extent: it.extent.clone(),
                        size_bytes: it.size_bytes,
                        first_millis: it.first_millis,
                        line: Some(it),
                    })
                    .collect()
            }
            Self::Medium(medium) => {
                let extent = |uid| Extent::of_study(&medium.label().tenant, uid);
                let studies = medium.studies().into_iter();
                studies
                    .map(|it| Study {
                        extent: extent(it.uid),
                        size_bytes: it.size_bytes,
                        first_millis: it.time.0,
                        line: None,
                    })
                    .collect()
            }
        })
    }

    /// The files of a study that could be written into `to` with their digests. The others are noted in `watch`.
    fn restore(&self, study: &Extent, to: &Path, watch: &Watch) -> Result<Vec<RestoredFile>, Error> {
        match self {
            Self::Snapshot(snapshot) => {
                let versions = snapshot.restore_one(study, to, watch)?.into_iter().flat_map(|facts| facts.versions);
                let files = versions.map(|it| RestoredFile {
                    path: to.join(&it.path),
                    is_image: it.media_type.starts_with("application/dicom"),
                    key: it.key,
                    version: VersionNumber(it.version),
                    digest: it.blake3,
                });
                Ok(files.filter(|file| file.path.exists()).collect())
            }
            Self::Medium(medium) => {
                let copied = study.study().map_or(Ok(Vec::new()), |uid| medium.copy_study(uid, to));
                let copied = copied.inspect_err(|error| watch.problem(error)).unwrap_or_default();
                // They come in the order of the entries.
                let entries = medium.entries().iter().filter(|entry| entry.key.study() == study.study());
                watch.done.fetch_add(1, Relaxed);
                let files = copied.into_iter().zip(entries).map(|(it, entry)| {
                    watch.count(it.size_bytes);
                    RestoredFile {
                        path: it.path,
                        key: it.key,
                        version: it.version,
                        digest: it.digest,
                        is_image: entry.is_image(),
                    }
                });
                Ok(files.collect())
            }
        }
    }
}
