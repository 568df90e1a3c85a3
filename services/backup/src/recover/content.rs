//! Copies object versions from a snapshot into a cluster with ordinary writes.
//!
//! Many new instances of one study are imported as a pack if the client can write packs. A disaster
//! recovery imports none, because it gives each version its original number, time and origin. The
//! cluster packs these versions in the background.
//!
//! # Invariants
//!
//! - Each write declares its size and digest, so the cluster rejects a corrupt file.
//! - Nothing is deleted, and a version that the cluster already has is written again only if it is
//!   current and unreadable.
//! - The versions of one key are written sequentially.
//! - Every version is read back from the cluster, even if the cluster already had it.
//! - In a cluster that is in use, a correction is never replaced, and is written before the instances.

use std::{
    collections::BTreeMap,
    io::{self, Read},
    sync::Arc,
};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_client::{Client, Source, import, recovery::StudyCopy, write::profile_for_rewrite};
use pacsvault_coordinator::{GetQuery, PutHeader};
use pacsvault_model::{
    catalog::{
        command::{Attribute, GovernanceCommand},
        history::RestorePoint,
        recovery::{RecoveredVersion, RecoveryStep},
    },
    documents::{CORRECTION, SCRATCH},
    ids::{ObjectKey, ObjectScope, VersionNumber},
    layout::Layout,
    origin::{Origin, RequestId},
};
use pacsvault_ports::peer::{ErrorCode, Freshness, ListScope, RequestError};
use tokio::sync::{Semaphore, mpsc};

use super::{bucket, propose, read::read_blocking};
use crate::{
    Error,
    metadata::{self, SnapshotFiles, Version, VersionSettings},
};

/// The number of studies and buckets that are processed concurrently. The metadata of each one is
/// in memory.
const STUDY_CONCURRENCY: usize = 8;
const CHUNK_BYTES: u64 = 1 << 20;
/// The number of versions in one `RecoveryStep::Backdate`, which restores their original times,
/// origins and settings. One step takes about 80 KiB plus up to 4 MiB of tags.
const BACKDATE_BATCH_VERSIONS: usize = 256;
/// The errors with which a write fails if its file is missing or unreadable, or does not match the
/// metadata.
const CORRUPTION_CODES: [ErrorCode; 3] = [
    ErrorCode::FileError,
    ErrorCode::DigestMismatch,
    ErrorCode::SizeMismatch,
];

/// The bucket for the temporary objects of [`rehearse`].
const SCRATCH_BUCKET: &str = "pacsvault-restore-test";

/// A file or directory that is missing or corrupt in the snapshot, or unreadable in the cluster.
#[derive(Debug, Clone)]
pub struct CorruptFile {
    /// The path in the snapshot.
    pub path: String,
    /// A human-readable description of the problem.
    pub reason: String,
}

/// The totals of a completed or planned copy.
#[derive(Debug, Clone, Default)]
pub struct CopyTotals {
    /// The number of versions that were written, or that a planned copy would write.
    pub versions: u64,
    /// The total size of these versions.
    pub size_bytes: u64,
    /// The number of versions that the cluster already had.
    pub present: u64,
    /// The number of objects whose current version is superseded by the one in the snapshot. Only
    /// [`Copier::plan`] sets this.
    pub replaced: u64,
    /// The number of versions whose number differs from their original one.
    pub renumbered: u64,
    /// The number of instances that were skipped because they have been rejected, and the cluster
    /// does not accept them again. A disaster recovery skips none.
    pub rejected: u64,
    /// The files that could not be restored.
    pub corrupt_files: Vec<CorruptFile>,
}

impl CopyTotals {
    fn merge(mut self, other: Self) -> Self {
        self.versions += other.versions;
        self.size_bytes += other.size_bytes;
        self.present += other.present;
        self.replaced += other.replaced;
        self.renumbered += other.renumbered;
        self.rejected += other.rejected;
        self.corrupt_files.extend(other.corrupt_files);
        self
    }
}

/// Copies studies and buckets from a snapshot into a cluster.
pub struct Copier<'a> {
    /// A client that has the keyring. A disaster recovery requires an operator certificate.
    pub client: &'a Client,
    pub snapshot: Arc<dyn SnapshotFiles>,
    /// Whether a disaster recovery is in progress. If so, versions keep their original numbers,
    /// times and origins. Otherwise, they are stored as new versions.
    pub is_recovery: bool,
    /// Whether to continue with the later versions of a key after a corrupt one. The corrupt
    /// version can then no longer be restored under its original number.
    pub skip_corrupt: bool,
    /// The maximum number of concurrent writes.
    pub jobs: usize,
    /// Called with the size in bytes of each version that was written.
    pub on_written: &'a (dyn Fn(u64) + Sync),
}

/// The versions of one key in the snapshot and in the cluster, each sorted by version number.
#[derive(Default)]
struct ObjectVersions {
    in_snapshot: Vec<Version>,
    in_cluster: Vec<Version>,
    /// The result of the attempt to import the only version in a pack, if there was one.
    pack_result: Option<Result<VersionNumber, RequestError>>,
}

impl ObjectVersions {
    fn is_correction(&self) -> bool {
        self.in_snapshot
            .iter()
            .any(|version| version.media_type == CORRECTION)
    }
}

/// The result of copying the versions of one key.
#[derive(Default)]
struct ObjectOutcome {
    totals: CopyTotals,
    /// The original metadata to apply to the written versions during a disaster recovery.
    recovered: Vec<RecoveredVersion>,
    /// The command that makes the snapshot's current version current again, if it is not already.
    revert: Option<GovernanceCommand>,
}

impl Copier<'_> {
    /// Estimates the totals of [`Copier::copy`]. Only metadata is read, so corrupt content is not
    /// detected. Renumbered versions are not counted.
    ///
    /// # Errors
    /// Fails if a request to the cluster fails.
    pub async fn plan(&self, scopes: &[ObjectScope]) -> Result<CopyTotals, Error> {
        let plan_collection = |scope| async move {
            let (objects, mut totals) = self.load_objects(scope).await?;
            for object in objects {
                for version in &object.in_snapshot {
                    match self.find_existing(&object, version) {
                        Some(_) => totals.present += 1,
                        None => {
                            totals.versions += 1;
                            totals.size_bytes += version.size_bytes;
                        }
                    }
                }
                let current_digest = |versions: &[Version]| {
                    versions
                        .iter()
                        .find(|version| version.current)
                        .map(|version| version.blake3)
                };
                totals.replaced += u64::from(
                    current_digest(&object.in_cluster)
                        .is_some_and(|digest| Some(digest) != current_digest(&object.in_snapshot)),
                );
            }
            Ok::<_, Error>(totals)
        };
        let results = stream::iter(scopes)
            .map(plan_collection)
            .buffer_unordered(STUDY_CONCURRENCY);
        results
            .try_fold(CopyTotals::default(), |totals, other| async {
                Ok(totals.merge(other))
            })
            .await
    }

    /// Writes the versions that the cluster lacks, and makes the snapshot's current versions
    /// current. Corrupt files do not stop the copy, and are listed in
    /// [`CopyTotals::corrupt_files`].
    ///
    /// # Errors
    /// Fails if a request to the cluster fails. Calling the method again resumes the copy.
    pub async fn copy(&self, scopes: &[ObjectScope]) -> Result<CopyTotals, Error> {
        let write_slots = Semaphore::new(self.jobs);
        let layout = self.client.coordinator().linearizable_layout().await?;
        let results =
            stream::iter(scopes).map(|scope| self.copy_collection(scope, &layout, &write_slots));
        results
            .buffer_unordered(STUDY_CONCURRENCY)
            .try_fold(CopyTotals::default(), |totals, other| async {
                Ok(totals.merge(other))
            })
            .await
    }

    /// Returns the objects of a study or bucket in the snapshot, with their versions in the
    /// cluster. If the snapshot's metadata is corrupt, returns no objects and reports the reason in
    /// the totals.
    async fn load_objects(
        &self,
        scope: &ObjectScope,
    ) -> Result<(Vec<ObjectVersions>, CopyTotals), Error> {
        let owned_scope = scope.clone();
        let mut snapshot_versions = match read_blocking(&self.snapshot, move |snapshot| {
            metadata::read_collection(snapshot, &owned_scope)
        })
        .await
        {
            Ok(collection) => Vec::from_iter(collection.into_versions()),
            Err(error) => {
                let corrupt_files = vec![CorruptFile {
                    path: metadata::scope_dir(scope),
                    reason: error.to_string(),
                }];
                return Ok((
                    Vec::new(),
                    CopyTotals {
                        corrupt_files,
                        ..CopyTotals::default()
                    },
                ));
            }
        };
        if !self.is_recovery {
            self.keep_identity(scope, &mut snapshot_versions).await?;
        }
        let mut objects: BTreeMap<ObjectKey, ObjectVersions> = BTreeMap::new();
        for version in snapshot_versions {
            objects
                .entry(version.key.clone())
                .or_default()
                .in_snapshot
                .push(version);
        }
        for version in metadata::fetch_collection(self.client, scope)
            .await?
            .into_versions()
        {
            if let Some(object) = objects.get_mut(&version.key) {
                object.in_cluster.push(version);
            }
        }
        if !self.is_recovery {
            self.forget_unreadable(scope, &mut objects).await?;
        }
        for versions in objects
            .values_mut()
            .flat_map(|object| [&mut object.in_snapshot, &mut object.in_cluster])
        {
            versions.sort_by_key(|version| version.version);
        }
        Ok((objects.into_values().collect(), CopyTotals::default()))
    }

    /// Removes the corrections that must not become current from `versions`. These include the
    /// snapshot's earlier ones, because an interrupted copy would leave one of them in effect.
    async fn keep_identity(
        &self,
        scope: &ObjectScope,
        versions: &mut Vec<Version>,
    ) -> Result<(), RequestError> {
        versions.retain(|version| version.current || version.media_type != CORRECTION);
        let correction = versions
            .iter()
            .find(|version| version.media_type == CORRECTION);
        let copy = StudyCopy {
            first_stored_at: versions
                .iter()
                .map(|version| metadata::to_wall_millis(version.time))
                .min(),
            correction: correction.map(|version| version.version),
            edited_at: None,
        };
        if let Some(current) = Box::pin(copy.check(self.client, scope)).await? {
            let key = current.key();
            versions
                .retain(|version| version.key != key || Some(version.blake3) == current.digest());
        }
        Ok(())
    }

    /// Treats the unreadable current versions of a study as absent if the snapshot has their content,
    /// because writing the same bytes again repairs a lost version.
    async fn forget_unreadable(
        &self,
        scope: &ObjectScope,
        objects: &mut BTreeMap<ObjectKey, ObjectVersions>,
    ) -> Result<(), RequestError> {
        let Some(study) = scope.study() else {
            return Ok(());
        };
        let layout = self.client.layout().await?;
        let mut token = Vec::new();
        loop {
            let page = self
                .client
                .list_in_tenant(&scope.tenant, ListScope::Study(study.clone()), token)
                .await?;
            for stored in page.versions {
                if let Some(object) = objects.get_mut(&stored.key())
                    && object
                        .in_snapshot
                        .iter()
                        .any(|version| Some(version.blake3) == stored.digest())
                    && stored
                        .with_current_durability(&layout)
                        .durability
                        .is_empty()
                {
                    object.in_cluster.retain(|version| !version.current);
                }
            }
            token = page.next_page_token;
            if token.is_empty() {
                return Ok(());
            }
        }
    }

    /// Returns the version number under which the cluster already stores the content of
    /// `backed_up`.
    ///
    /// During a disaster recovery, the same content under another number is accepted only if the
    /// original number is no longer available.
    fn find_existing(&self, object: &ObjectVersions, backed_up: &Version) -> Option<u32> {
        let same_content = || {
            object.in_cluster.iter().filter(|version| {
                version.blake3 == backed_up.blake3
                    && version.is_delete_marker() == backed_up.is_delete_marker()
            })
        };
        let is_number_available = self.is_recovery
            && object
                .in_cluster
                .last()
                .is_none_or(|last| last.version < backed_up.version);
        let fallback = || {
            same_content()
                .max_by_key(|version| version.current)
                .filter(|_| !is_number_available)
        };
        same_content()
            .find(|version| version.version == backed_up.version)
            .or_else(fallback)
            .map(|version| version.version)
    }

    async fn copy_collection(
        &self,
        scope: &ObjectScope,
        layout: &Layout,
        write_slots: &Semaphore,
    ) -> Result<CopyTotals, Error> {
        let (mut objects, mut totals) = self.load_objects(scope).await?;
        if !self.is_recovery {
            bucket::create_if_missing(self.client, &self.snapshot, scope).await?;
            let _permit = write_slots.acquire().await;
            if let Some(position) = objects.iter().position(ObjectVersions::is_correction) {
                totals = self
                    .copy_object(objects.remove(position), layout)
                    .await?
                    .totals;
                if let Some(file) = totals.corrupt_files.first_mut() {
                    file.reason += "; the study was skipped, because it needs this correction";
                    return Ok(totals);
                }
            }
            Box::pin(self.import_packs(&mut objects, layout)).await;
        }
        let copy_one = |object| async move {
            let _permit = write_slots.acquire().await;
            self.copy_object(object, layout).await
        };
        let mut outcomes = stream::iter(objects)
            .map(copy_one)
            .buffer_unordered(self.jobs);
        let mut recovered = vec![];
        let mut reverts = vec![];
        while let Some(outcome) = outcomes.try_next().await? {
            totals = totals.merge(outcome.totals);
            recovered.extend(outcome.recovered);
            reverts.extend(outcome.revert);
        }
        propose(self.client, reverts).await?;
        for batch in recovered.chunks(BACKDATE_BATCH_VERSIONS) {
            propose(
                self.client,
                [GovernanceCommand::Recover(RecoveryStep::Backdate(
                    batch.to_vec(),
                ))],
            )
            .await?;
        }
        Ok(totals)
    }

    /// Imports the instances that have one version in the snapshot and none in the cluster, and
    /// records the results in `objects`. Stops at the first pack that fails, because the usual
    /// cause, such as an earlier deletion of the study, also applies to the other packs.
    #[expect(
        clippy::disallowed_methods,
        reason = "a recovery restores the stored bytes"
    )]
    async fn import_packs(&self, objects: &mut [ObjectVersions], layout: &Layout) {
        let mut versions = Vec::new();
        let mut results = Vec::new();
        for object in objects {
            if let [version] = &object.in_snapshot[..]
                && version.key.is_instance()
                && object.in_cluster.is_empty()
            {
                versions.push(version);
                results.push(&mut object.pack_result);
            }
        }
        let sizes = Vec::from_iter(
            versions
                .iter()
                .map(|version| (&version.key, version.size_bytes)),
        );
        for positions in import::plan(self.client.mode(), &sizes) {
            let instances = stream::iter(positions.clone()).map(|position| {
                let version = versions[position];
                let content = file_source(self.snapshot.clone(), snapshot_path(version));
                Ok((put_header(version, layout), content))
            });
            match import::restore_pack(self.client, instances, &|_| {}).await {
                Ok(outputs) => {
                    for (position, output) in positions.into_iter().zip(outputs) {
                        *results[position] = Some(Ok(output.receipt.version));
                    }
                }
                Err(error) => {
                    for position in positions {
                        *results[position] = Some(Err(error.clone()));
                    }
                    return;
                }
            }
        }
    }

    /// Writes the missing versions of one key in version order. The caller proposes the commands in
    /// the outcome.
    async fn copy_object(
        &self,
        mut object: ObjectVersions,
        layout: &Layout,
    ) -> Result<ObjectOutcome, RequestError> {
        let mut outcome = ObjectOutcome::default();
        let mut current = None;
        for backed_up in std::mem::take(&mut object.in_snapshot) {
            let key = self.client.coordinator().catalog_key(&backed_up.key)?;
            let number = if let Some(number) = self.find_existing(&object, &backed_up) {
                outcome.totals.present += 1;
                number
            } else {
                let number = match self.write_version(&backed_up, &key, &object, layout).await {
                    Err(error) if CORRUPTION_CODES.contains(&error.code) => {
                        outcome.totals.corrupt_files.push(CorruptFile {
                            path: snapshot_path(&backed_up),
                            reason: error.message,
                        });
                        if self.skip_corrupt { continue } else { break }
                    }
                    Err(error) if error.code == ErrorCode::InstanceRejected => {
                        outcome.totals.rejected += 1;
                        break;
                    }
                    written => written?,
                };
                (self.on_written)(backed_up.size_bytes);
                outcome.totals.versions += 1;
                outcome.totals.size_bytes += backed_up.size_bytes;
                object
                    .in_cluster
                    .iter_mut()
                    .for_each(|version| version.current = false);
                object.in_cluster.push(Version {
                    version: number,
                    current: true,
                    settings: None,
                    ..backed_up.clone()
                });
                number
            };
            if !backed_up.is_delete_marker() {
                match read_back(self.client, &backed_up.key, VersionNumber(number)).await {
                    Err(error)
                        if error.code.is_unreadable()
                            || error.code == ErrorCode::DataUnavailable =>
                    {
                        outcome.totals.corrupt_files.push(CorruptFile {
                            path: snapshot_path(&backed_up),
                            reason: format!("the cluster cannot read its copy: {error}"),
                        });
                        // An unreadable version must not replace the current one.
                        if !self.is_recovery {
                            continue;
                        }
                    }
                    result => result?,
                }
            }
            outcome.totals.renumbered += u64::from(number != backed_up.version);
            if let Some(existing) = object
                .in_cluster
                .iter()
                .find(|version| !self.is_recovery && version.version == number)
            {
                bucket::add_missing_settings(self.client, &backed_up, existing).await?;
            }
            if backed_up.current {
                current = Some((key.clone(), number));
            }
            let version = VersionNumber(number);
            let time = metadata::to_wall_millis(backed_up.time);
            let origin = parse_origin(&backed_up.origin).filter(|_| self.is_recovery);
            let settings = backed_up.settings.as_ref().map(VersionSettings::to_record);
            outcome
                .recovered
                .extend(origin.map(|origin| RecoveredVersion {
                    key,
                    version,
                    time,
                    origin,
                    settings,
                }));
        }
        let is_current = |number| {
            object
                .in_cluster
                .iter()
                .any(|version| version.current && version.version == number)
        };
        let to_revert = current.filter(|(_, number)| !is_current(*number));
        outcome.revert = to_revert.map(|(key, number)| {
            GovernanceCommand::Revert(key, RestorePoint::Version(VersionNumber(number)))
        });
        Ok(outcome)
    }

    /// Writes `version` and returns the number that the cluster assigned. `key` is the key as the
    /// catalog stores it (see `Coordinator::catalog_key`).
    #[expect(
        clippy::disallowed_methods,
        reason = "a recovery restores the stored bytes"
    )]
    async fn write_version(
        &self,
        version: &Version,
        key: &ObjectKey,
        object: &ObjectVersions,
        layout: &Layout,
    ) -> Result<u32, RequestError> {
        let pack_error = match &object.pack_result {
            Some(Ok(number)) => return Ok(number.0),
            Some(Err(error)) => Some(error),
            None => None,
        };
        let last = object.in_cluster.last();
        let is_next = last.map_or(version.version == 1, |last| {
            last.version + 1 == version.version && last.blake3 != version.blake3
        });
        if self.is_recovery && !is_next {
            propose(
                self.client,
                [GovernanceCommand::Recover(RecoveryStep::Expect(
                    key.clone(),
                    VersionNumber(version.version),
                ))],
            )
            .await?;
        }
        let header = put_header(version, layout);
        let content = if version.is_delete_marker() {
            Source::stream(stream::empty())
        } else {
            file_source(self.snapshot.clone(), snapshot_path(version))
        };
        match self.client.put(header, &content, &|_| {}).await {
            Ok(output) => Ok(output.receipt.version.0),
            Err(error) => Err(import::fallback_error(pack_error, error)),
        }
    }
}

/// Writes `version` and reads it back like a recovery, but as a temporary object that is then deleted.
#[expect(
    clippy::disallowed_methods,
    reason = "a recovery restores the stored bytes"
)]
pub(crate) async fn rehearse(
    client: &Client,
    snapshot: Arc<dyn SnapshotFiles>,
    version: &Version,
) -> Result<(), RequestError> {
    let key = format!(
        "{}/@{SCRATCH_BUCKET}/{:016x}",
        version.key.tenant,
        client.env().random()
    );
    let key: ObjectKey = key.parse().expect("the key is valid");
    let mut header = put_header(version, &*client.layout().await?);
    header.key = key.clone();
    header.media_type = SCRATCH.to_owned();
    header.attributes.clear();
    let content = file_source(snapshot, snapshot_path(version));
    let number = client.put(header, &content, &|_| {}).await?.receipt.version;
    let result = read_back(client, &key, number).await;
    client.delete(key, Some(number)).await?;
    result
}

/// Reads a version to its end, which verifies its content.
#[expect(clippy::disallowed_methods, reason = "the bytes are discarded")]
async fn read_back(
    client: &Client,
    key: &ObjectKey,
    version: VersionNumber,
) -> Result<(), RequestError> {
    let query = GetQuery {
        version: Some(version),
        freshness: Freshness::Linearizable,
        ..GetQuery::whole(key.clone())
    };
    let mut content = Box::pin(client.get(query)).await?;
    while content.try_next().await?.is_some() {}
    Ok(())
}

fn put_header(version: &Version, layout: &Layout) -> PutHeader {
    let attribute = |(tag, value): (&String, &String)| {
        Some(Attribute {
            tag: u32::from_str_radix(tag, 16).ok()?,
            value: value.clone(),
        })
    };
    let mut header = PutHeader::new(version.key.clone(), version.media_type.clone());
    header.attributes = version.attributes.iter().filter_map(attribute).collect();
    header.profile = profile_for_rewrite(layout, &version.profile);
    header.declared_size_bytes = Some(version.size_bytes);
    header.declared_digest = Some(version.blake3);
    header
}

fn snapshot_path(version: &Version) -> String {
    format!(
        "{}/{}",
        metadata::scope_dir(&ObjectScope::containing(&version.key)),
        version.path
    )
}

fn parse_origin(saved: &metadata::Origin) -> Option<Origin> {
    let principal = saved.principal.parse().ok()?;
    let request = RequestId::parse(&saved.request_id)?;
    Some(Origin {
        on_behalf_of: saved.on_behalf_of.clone(),
        ..Origin::new(principal, request)
    })
}

/// Streams a file of the snapshot from a blocking task.
fn file_source(snapshot: Arc<dyn SnapshotFiles>, path: String) -> Source {
    let (sender, mut receiver) = mpsc::channel(1);
    tokio::task::spawn_blocking(move || {
        let send_all = || -> io::Result<()> {
            let mut file = snapshot.open(&path)?;
            loop {
                let mut chunk = Vec::new();
                if file.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk)? == 0
                    || sender.blocking_send(Ok(Bytes::from(chunk))).is_err()
                {
                    return Ok(());
                }
            }
        };
        if let Err(error) = send_all() {
            // The receiver has been dropped if the write was abandoned.
            let _ = sender.blocking_send(Err(error));
        }
    });
    Source::stream(stream::poll_fn(move |context| receiver.poll_recv(context)))
}
