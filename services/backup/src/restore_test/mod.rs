//! Restore tests, which restore the oldest, the largest and a random study from a snapshot or a
//! medium.
//!
//! # Invariants
//!
//! - A test passes only if every file of these studies is restored with the correct digest, no
//!   digest differs from the one that the cluster has for the same version, and a third-party
//!   reader opens every instance. Digests are compared with the cluster only if the test has a
//!   client.
//! - With a client that may write, one version of each profile in a snapshot is also recovered into
//!   the cluster. Otherwise, the summary says that this was not tested.
//! - The scratch directory is private and contains one study at a time. [`ScratchDir::remove`]
//!   deletes it even while an interrupted test is still writing to it.

mod reader;

pub use reader::Reader;

use std::{
    collections::BTreeSet,
    fmt, fs, io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use futures::{StreamExt, stream};
use pacsvault_client::Client;
use pacsvault_media::{Medium, inventory};
use pacsvault_model::{
    ids::{Digest, LogIndex, ObjectKey, ObjectScope, VersionNumber},
    origin::Principal,
    wire::v1,
};
use pacsvault_ports::peer::{Class, Freshness, ListScope, RequestError};
use pacsvault_view::text::{count_text, path_text};
use tempfile::TempDir;
use tokio::runtime::Handle;

use crate::{
    JobProgress, Repository, Snapshot,
    contents::{self, ContentsEntry},
    manifest::Manifest,
    metadata,
    recover::rehearse,
    table::Table,
};

const LOOKUP_CONCURRENCY: usize = 16;

/// The reason why a restore test could not be completed. Problems with single files are recorded in
/// a [`JobProgress`].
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
        dir: PathBuf,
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
    pub study: ObjectScope,
    /// Why the study was selected: `oldest`, `largest` or `random`.
    pub selected_as: Vec<&'static str>,
    /// Whether the study had no problems.
    pub ok: bool,
    /// The number of restored files.
    pub files: usize,
    /// The size of the study.
    pub size_bytes: u64,
    /// The time spent restoring the files, excluding the time to check them.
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
    /// The number of profiles of which a version was recovered into the cluster, or the reason why
    /// that was not tested.
    pub recovered_profiles: Result<usize, &'static str>,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "restored {} of {} studies; {} opened {}; {} matched the cluster",
            self.restored_studies,
            self.total_studies,
            self.reader,
            count_text(self.instances, "instance"),
            count_text(self.matched_digests, "digest")
        )?;
        match self.recovered_profiles {
            Ok(count) => write!(f, "; recovered samples of {}", count_text(count, "profile")),
            Err(reason) => write!(f, "; recovery into the cluster NOT tested ({reason})"),
        }
    }
}

/// A private temporary directory for restored files.
pub struct ScratchDir(TempDir);

impl ScratchDir {
    /// Creates the directory in `parent`.
    ///
    /// # Errors
    /// Fails if `parent` is not a writable directory.
    pub fn create(parent: &Path) -> io::Result<Self> {
        let mut builder = tempfile::Builder::new();
        builder
            .prefix("pacsvault-restore-test-")
            .permissions(fs::Permissions::from_mode(0o700));
        builder.tempdir_in(std::path::absolute(parent)?).map(Self)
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
        // The study directory is replaced by a file, so that threads that are still restoring
        // cannot create it again.
        let study_dir = self.study_dir();
        let _ = fs::rename(&study_dir, self.path().join("over"))
            .and_then(|()| fs::write(&study_dir, ""));
        self.0.close()
    }

    fn study_dir(&self) -> PathBuf {
        self.path().join("study")
    }
}

/// Runs restore tests, one at a time.
#[derive(Clone)]
pub struct RestoreTester {
    client: Option<Client>,
    runtime: Handle,
    study_dir: PathBuf,
}

impl RestoreTester {
    /// Creates a tester that restores into `scratch`. With a `client`, it also compares the backup
    /// with the cluster.
    pub fn new(client: Option<Client>, runtime: Handle, scratch: &ScratchDir) -> Self {
        Self {
            client,
            runtime,
            study_dir: scratch.study_dir(),
        }
    }

    /// Restores and checks the sample studies, and passes the result of each one to `on_study`.
    /// This method blocks.
    ///
    /// The test has passed only if this method succeeds and `progress` has no problems.
    ///
    /// # Errors
    /// Fails if the source is unreadable or does not belong to the cluster, or if the cluster is
    /// unavailable.
    pub fn run(
        &self,
        source: &Source,
        reader: Reader,
        progress: &JobProgress,
        mut on_study: impl FnMut(StudyResult),
    ) -> Result<Summary, Error> {
        let client = self.client.as_ref();
        let studies = source.shortlist()?;
        let samples = select_samples(&studies);
        if let Some(client) = client {
            self.runtime
                .block_on(source.check_origin(client, &samples))?;
        }
        progress.total.store(samples.len() as u64, Relaxed);
        progress.done.store(0, Relaxed);
        let mut summary = Summary {
            restored_studies: samples.len(),
            total_studies: studies.total_studies,
            reader: reader.name,
            instances: 0,
            matched_digests: 0,
            recovered_profiles: self.recover_samples(source, progress)?,
        };
        for (selected_as, study) in samples {
            let started_at = Instant::now();
            let earlier_problems = progress.problems().0;
            let files = source.restore(&study.scope, &self.study_dir, progress);
            let restore_duration = started_at.elapsed();
            let files =
                files.inspect(|files| summary.instances += open_instances(reader, files, progress));
            let _ = fs::remove_dir_all(&self.study_dir);
            let files = files?;
            if let Some(client) = client {
                summary.matched_digests += self
                    .runtime
                    .block_on(compare_with_cluster(client, study, &files, progress))?;
            }
            on_study(StudyResult {
                study: study.scope.clone(),
                selected_as,
                ok: progress.problems().0 == earlier_problems,
                files: files.len(),
                size_bytes: study.size_bytes,
                restore_duration,
            });
        }
        Ok(summary)
    }

    /// Returns the value of [`Summary::recovered_profiles`].
    fn recover_samples(
        &self,
        source: &Source,
        progress: &JobProgress,
    ) -> Result<Result<usize, &'static str>, Error> {
        let (Some(client), Source::Snapshot(snapshot)) = (&self.client, source) else {
            return Ok(Err("needs a repository and a cluster"));
        };
        let read_only = Ok(Err("this certificate cannot write"));
        // An attempt would add a denial to the audit log in every scheduled test.
        if let Some(Principal::Backup(_)) = client.credentials().identity().principal() {
            return read_only;
        }
        let mut profiles = BTreeSet::new();
        let root = snapshot.as_ref();
        for part in Manifest::read(root)
            .map_err(crate::Error::corrupt)?
            .saved_parts()
        {
            let content = snapshot.part(part)?;
            let scopes = part.scopes(root).map_err(crate::Error::corrupt)?;
            // `Source::snapshot` has already reported unreadable metadata.
            let collections = scopes
                .iter()
                .filter_map(|scope| metadata::read_collection(&content, scope).ok());
            for version in collections.flat_map(|collection| collection.versions) {
                if profiles.contains(&version.profile) {
                    continue;
                }
                // Content that has been erased must not return, even temporarily.
                match self
                    .runtime
                    .block_on(client.lookup(&version.key, Some(VersionNumber(version.version))))
                {
                    Err(error) if error.class == Class::NotFound => continue,
                    result => result?,
                };
                match self
                    .runtime
                    .block_on(rehearse(client, Arc::new(content.clone()), &version))
                {
                    Err(error) if error.is_denial() => return read_only,
                    Err(error) => {
                        let summary = format!("cannot recover profile {}", version.profile);
                        progress.record_sensitive_problem(format!("{summary}: {error}"), summary);
                    }
                    Ok(()) => {}
                }
                profiles.insert(version.profile);
            }
        }
        Ok(Ok(profiles.len()))
    }
}

/// Records in the media inventory that the medium `name` failed its restore test, so that the
/// failure stays visible when another medium passes the next test. A medium that is not in the
/// inventory is ignored.
///
/// # Errors
/// Fails if the cluster is unavailable, or if the caller lacks the operator or backup role.
pub async fn record_medium_failure(client: &Client, name: &str) -> Result<(), RequestError> {
    let records = client.governance().overview().await?.reports;
    let Some((_, last)) = inventory::find(&records, name) else {
        return Ok(());
    };
    let detail = format!(
        "{} the restore test failed",
        last.detail.split(' ').next().unwrap_or_default()
    );
    client
        .reports()
        .submit(v1::JobReport {
            ok: false,
            detail,
            ..last.clone()
        })
        .await
}

/// A study that can be selected as a sample.
#[derive(Clone)]
struct Candidate {
    scope: ObjectScope,
    size_bytes: u64,
    first_stored_millis: u64,
    /// The entry in the snapshot's table of contents, or `None` if the source is a medium.
    contents_entry: Option<ContentsEntry>,
}

/// The oldest study, the largest study, and a uniform sample of all studies. The sample is large
/// enough to contain another study if there is one.
#[derive(Default)]
struct Shortlist {
    oldest: Option<Candidate>,
    largest: Option<Candidate>,
    random: Vec<Candidate>,
    total_studies: usize,
}

impl Shortlist {
    const RANDOM_STUDIES: usize = 3;

    fn add(&mut self, study: Candidate) {
        self.total_studies += 1;
        if self
            .oldest
            .as_ref()
            .is_none_or(|oldest| study.first_stored_millis < oldest.first_stored_millis)
        {
            self.oldest = Some(study.clone());
        }
        if self
            .largest
            .as_ref()
            .is_none_or(|largest| study.size_bytes >= largest.size_bytes)
        {
            self.largest = Some(study.clone());
        }
        if self.random.len() < Self::RANDOM_STUDIES {
            self.random.push(study);
        } else if let Some(slot) = self
            .random
            .get_mut(rand::random_range(0..self.total_studies))
        {
            *slot = study;
        }
    }
}

/// A file that was restored with the correct digest.
struct RestoredFile {
    path: PathBuf,
    key: ObjectKey,
    version: VersionNumber,
    digest: Digest,
    is_image: bool,
}

/// Selects the oldest study, the largest study and a random one of the others, each with the
/// reasons for its selection.
fn select_samples(studies: &Shortlist) -> Vec<(Vec<&'static str>, &Candidate)> {
    let oldest = studies.oldest.as_ref();
    let largest = studies.largest.as_ref();
    let others = Vec::from_iter(studies.random.iter().filter(|study| {
        oldest
            .iter()
            .chain(&largest)
            .all(|selected| selected.scope != study.scope)
    }));
    let random = (!others.is_empty()).then(|| others[rand::random_range(0..others.len())]);
    let mut samples: Vec<(Vec<&str>, &Candidate)> = Vec::new();
    for (reason, study) in [("oldest", oldest), ("largest", largest), ("random", random)] {
        match (samples.last_mut(), study) {
            (Some((reasons, last)), Some(study)) if last.scope == study.scope => {
                reasons.push(reason)
            }
            (_, Some(study)) => samples.push((vec![reason], study)),
            (_, None) => {}
        }
    }
    samples
}

/// Opens the instances among `files` with `reader`, records any failures, and returns the number of
/// instances.
fn open_instances(reader: Reader, files: &[RestoredFile], progress: &JobProgress) -> usize {
    let instances = files.iter().filter(|file| file.is_image);
    let instances = Vec::from_iter(
        instances.filter_map(|file| Some((file.path.as_path(), file.key.instance()?))),
    );
    for uid in reader.find_unreadable(&instances) {
        progress.record_problem(format!("{} cannot open instance {uid}", reader.name));
    }
    instances.len()
}

/// Compares the restored files with the cluster, and returns the number of matching digests.
/// Versions that the cluster no longer has are ignored.
async fn compare_with_cluster(
    client: &Client,
    study: &Candidate,
    files: &[RestoredFile],
    progress: &JobProgress,
) -> Result<u64, Error> {
    if let Some(entry) = &study.contents_entry
        && is_unchanged(client, entry).await?
        && metadata::fetch_collection(client, &entry.scope)
            .await?
            .versions
            .len()
            != files.len()
    {
        progress.record_problem(format!(
            "the number of files in study {} differs from the cluster, although the study has not \
             changed since the backup",
            entry.scope
        ));
    }
    let any_replica = Freshness::AtLeast(LogIndex(0));
    let lookups = files.iter().map(async |file| {
        (
            file,
            client
                .lookup_with_freshness(&file.key, Some(file.version), any_replica)
                .await,
        )
    });
    let mut responses = stream::iter(lookups).buffer_unordered(LOOKUP_CONCURRENCY);
    let mut matched = 0;
    while let Some((file, response)) = responses.next().await {
        match response {
            Ok(version) if version.digest() == Some(file.digest) => matched += 1,
            Ok(_) => {
                let summary = "digest differs from the cluster for";
                progress.record_object_problem(
                    &file.key,
                    format!("{summary} {} version {}", file.key, file.version),
                    summary,
                );
            }
            Err(error) if error.class == Class::NotFound => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(matched)
}

/// Returns whether the study has not been modified since the backup.
async fn is_unchanged(client: &Client, entry: &ContentsEntry) -> Result<bool, Error> {
    let mut token = Vec::new();
    loop {
        let page = client
            .list_in_tenant(&entry.scope.tenant, ListScope::Studies, token)
            .await?;
        if let Some(row) = page
            .collections
            .iter()
            .find(|row| Some(&row.collection) == entry.scope.collection.as_ref())
        {
            return Ok(row.changed_index.0 == entry.listing.last_change_index);
        }
        token = page.next_page_token;
        if token.is_empty() {
            return Ok(false);
        }
    }
}

impl Source {
    /// Opens the snapshot with this ID, or else the latest one. The structure of the repository is
    /// checked, the catalog is read, and problems are recorded in `progress`.
    ///
    /// # Errors
    /// Fails if the snapshot does not exist or cannot be read.
    pub fn snapshot(
        repository: &Repository,
        id: Option<&str>,
        progress: &JobProgress,
    ) -> Result<Self, Error> {
        let snapshot = repository.verify(id, None, progress)?;
        snapshot.verify_catalog(progress);
        Ok(Self::Snapshot(Box::new(snapshot)))
    }

    /// Opens the medium in `dir` and checks its manifests.
    ///
    /// # Errors
    /// Fails if the medium is unreadable or invalid.
    pub fn medium(dir: PathBuf) -> Result<Self, Error> {
        let medium =
            Medium::open(&dir).and_then(|medium| medium.verify_metadata().map(|()| medium));
        Ok(Self::Medium(Box::new(
            medium.map_err(|source| Error::Medium { dir, source })?,
        )))
    }

    /// Rejects a source from another cluster, a medium that does not match the inventory, and a
    /// snapshot that has no studies although the cluster has some.
    async fn check_origin<T>(&self, client: &Client, samples: &[T]) -> Result<(), Error> {
        if client.credentials().cluster().to_string() != self.cluster() {
            return Err(Error::OtherCluster);
        }
        match self {
            Self::Medium(medium) => {
                match inventory::contains(&client.governance().overview().await?.reports, medium) {
                    Ok(true) => Ok(()),
                    Ok(false) => Err(Error::NotInInventory),
                    Err(error) => Err(Error::InventoryMismatch(error)),
                }
            }
            Self::Snapshot(_) if samples.is_empty() => {
                for tenant in &client.governance().tenants().await? {
                    if !client
                        .list_in_tenant(tenant, ListScope::Studies, Vec::new())
                        .await?
                        .collections
                        .is_empty()
                    {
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
            Self::Snapshot(snapshot) => snapshot
                .entry()
                .info
                .as_ref()
                .map(|info| info.cluster.clone())
                .unwrap_or_default(),
            Self::Medium(medium) => medium.label().cluster.to_string(),
        }
    }

    fn shortlist(&self) -> Result<Shortlist, Error> {
        let mut shortlist = Shortlist::default();
        match self {
            Self::Snapshot(snapshot) => {
                let root = snapshot.as_ref();
                for shard in Table::Contents
                    .shards(root)
                    .map_err(crate::Error::corrupt)?
                {
                    let entries = Table::Contents
                        .read(root, &shard)
                        .map_err(crate::Error::corrupt)?;
                    for entry in entries
                        .into_iter()
                        .filter(ContentsEntry::is_study_with_files)
                    {
                        shortlist.add(Candidate {
                            scope: entry.scope.clone(),
                            size_bytes: entry.size_bytes,
                            first_stored_millis: entry.first_stored_millis,
                            contents_entry: Some(entry),
                        });
                    }
                }
            }
            Self::Medium(medium) => {
                for study in medium.studies() {
                    shortlist.add(Candidate {
                        scope: ObjectScope::for_study(&medium.label().tenant, study.uid),
                        size_bytes: study.size_bytes,
                        first_stored_millis: study.time.0,
                        contents_entry: None,
                    });
                }
            }
        }
        Ok(shortlist)
    }

    /// Restores a study to `target`, and returns the files that had the correct digest. The others
    /// are recorded in `progress`.
    fn restore(
        &self,
        study: &ObjectScope,
        target: &Path,
        progress: &JobProgress,
    ) -> Result<Vec<RestoredFile>, Error> {
        match self {
            Self::Snapshot(snapshot) => {
                let part = contents::locate(snapshot.as_ref(), study)
                    .map_err(crate::Error::corrupt)?
                    .ok_or_else(|| {
                        crate::Error::Corrupt(format!("no part contains study {study}"))
                    })?;
                let versions = snapshot
                    .part(&part)?
                    .restore_collection(study, target, progress)?
                    .into_iter()
                    .flat_map(|collection| collection.versions);
                let files = versions.map(|version| RestoredFile {
                    path: target.join(&version.path),
                    is_image: version.media_type.starts_with("application/dicom"),
                    key: version.key,
                    version: VersionNumber(version.version),
                    digest: version.blake3,
                });
                Ok(files.filter(|file| file.path.exists()).collect())
            }
            Self::Medium(medium) => {
                let copied = study
                    .study()
                    .map_or(Ok(Vec::new()), |uid| medium.copy_study(uid, target));
                let copied = copied
                    .inspect_err(|error| progress.record_problem(error))
                    .unwrap_or_default();
                // `copy_study` returns the files in the order of the medium's entries.
                let entries = medium
                    .entries()
                    .iter()
                    .filter(|entry| entry.key.study() == study.study());
                progress.done.fetch_add(1, Relaxed);
                let files = copied.into_iter().zip(entries).map(|(file, entry)| {
                    progress.record_version(file.size_bytes);
                    RestoredFile {
                        path: file.path,
                        key: file.key,
                        version: file.version,
                        digest: entry.stored_content().digest,
                        is_image: entry.is_image(),
                    }
                });
                Ok(files.collect())
            }
        }
    }
}
