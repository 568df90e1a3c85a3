//! Copies object versions from a snapshot into a cluster, one part of the repository at a time.
//!
//! Instances without a history are written as packs, as in a bulk import. Everything else, and the
//! members of a pack that fails, are stored with single writes.
//!
//! # Invariants
//!
//! - Each write declares its size and digest, so the cluster rejects a corrupt file.
//! - Nothing is deleted, and a version that the cluster already has is written again only if it is
//!   current and unreadable.
//! - The versions of one key are written sequentially.
//! - In a cluster that is in use, every version is read back, even if the cluster already had it. A
//!   disaster recovery relies on the acknowledgments of the volumes, like any other writer. It reads
//!   only the instances that the cluster has lost since an earlier run, in order to report them.
//! - In a cluster that is in use, a correction is never replaced, and is written before the instances.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::ready,
    io::{self, Read},
    sync::Arc,
};

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, future::join_all, stream};
use pacsvault_client::{
    Client, Source, import, reconcile, recovery::StudyCopy, write::profile_for_rewrite,
};
use pacsvault_coordinator::{GetQuery, PutHeader};
use pacsvault_model::{
    catalog::{
        command::GovernanceCommand,
        history::RestorePoint,
        recovery::{RecoveredVersion, RecoveryStep},
    },
    documents::{CORRECTION, SCRATCH},
    ids::{Digest, ObjectKey, ObjectScope, ProfileName, VersionNumber},
    layout::Layout,
    origin::{Origin, RequestId},
    wire::v1,
};
use pacsvault_ports::peer::{Class, ErrorCode, Freshness, ListScope, RequestError};
use tokio::sync::mpsc;

use super::{
    bucket,
    budget::Budget,
    object_index::Group,
    proposal::{RETRY_DELAY, is_transient, propose},
    read::read_blocking,
};
use crate::{
    Error, contents,
    manifest::Part,
    metadata::{self, SnapshotFiles, Version, VersionSettings},
};

const CHUNK_BYTES: u64 = 1 << 20;
/// The number of groups of one bucket that are copied at a time.
const CONCURRENT_GROUPS: usize = 4;
/// The number of versions in one `RecoveryStep::Backdate`, which restores their original times
/// and origins. One step takes about 80 KiB.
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
    /// Whether nothing is nearline any longer. Only a disaster recovery sets this.
    pub is_complete: bool,
}

impl CopyTotals {
    pub(super) fn unreadable(path: String, error: &Error) -> Self {
        Self {
            corrupt_files: vec![CorruptFile {
                path,
                reason: error.to_string(),
            }],
            ..Self::default()
        }
    }

    pub(super) fn merge(mut self, other: Self) -> Self {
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

impl Extend<Self> for CopyTotals {
    fn extend<I: IntoIterator<Item = Self>>(&mut self, others: I) {
        *self = others.into_iter().fold(std::mem::take(self), Self::merge);
    }
}

/// Copies studies and buckets from a snapshot, as new versions in a cluster that is in use.
pub struct Copier<'a> {
    /// A client that has the keyring.
    pub client: &'a Client,
    pub snapshot: Arc<dyn SnapshotFiles>,
    pub scopes: &'a [ObjectScope],
    pub options: CopyOptions<'a>,
}

/// The options of a copy.
#[derive(Clone, Copy)]
pub struct CopyOptions<'a> {
    /// Whether to continue with the later versions of a key after a corrupt one. The corrupt
    /// version can then no longer be restored under its original number.
    pub skip_corrupt: bool,
    /// The maximum number of concurrent writes.
    pub jobs: usize,
    /// Called with the size in bytes of each version that was written.
    pub on_written: &'a (dyn Fn(u64) + Sync),
}

/// Copies from one open part of the repository.
#[derive(Clone)]
pub(super) struct PartCopier<'a> {
    pub options: CopyOptions<'a>,
    pub client: &'a Client,
    pub part: Arc<dyn SnapshotFiles>,
    pub layout: Arc<Layout>,
    pub budget: &'a Budget,
    pub pass: Pass,
    /// Whether this is a disaster recovery, in which versions keep their numbers, times and origins.
    pub is_recovery: bool,
    /// Whether small studies are packed too.
    pub is_bulk: bool,
    /// Whether the cluster had none of the objects, so that it need not be asked.
    pub is_empty: bool,
    /// If set, the other objects are ignored.
    pub only_key: Option<&'a ObjectKey>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pass {
    Plan,
    Copy,
}

/// The versions of one key in the snapshot and in the cluster, each sorted by version number.
#[derive(Default)]
struct ObjectVersions {
    in_snapshot: Vec<Version>,
    in_cluster: Vec<Version>,
    /// Whether the catalog knows that the current version in the cluster is unreadable.
    is_lost: bool,
    /// The result of the attempt to import the only version in a pack, if there was one.
    pack_result: Option<Result<(), RequestError>>,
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
    pub async fn plan(&self) -> Result<CopyTotals, Error> {
        self.run(Pass::Plan).await
    }

    /// Writes the versions that the cluster lacks, and makes the snapshot's current versions
    /// current. Corrupt files do not stop the copy, and are listed in
    /// [`CopyTotals::corrupt_files`].
    ///
    /// # Errors
    /// Fails if a request to the cluster fails. A new copy continues where this one stopped.
    pub async fn copy(&self) -> Result<CopyTotals, Error> {
        self.run(Pass::Copy).await
    }

    async fn run(&self, pass: Pass) -> Result<CopyTotals, Error> {
        let mut parts = BTreeMap::new();
        for scope in self.scopes {
            let part = self.locate(scope).await?;
            let number = part.as_ref().map(|part| part.number);
            let (_, members) = parts.entry(number).or_insert((part, Vec::new()));
            members.push(scope.clone());
            if pass == Pass::Copy {
                bucket::create_if_missing(self.client, &self.snapshot, scope).await?;
            }
        }
        let mut totals = CopyTotals::default();
        for (part, scopes) in parts.into_values() {
            totals = totals.merge(self.run_part(pass, part, &scopes).await?);
        }
        Ok(totals)
    }

    /// Returns the part that contains `scope`, or `None` if it is in a restored directory.
    async fn locate(&self, scope: &ObjectScope) -> Result<Option<Part>, Error> {
        let wanted = scope.clone();
        let found = read_blocking(&self.snapshot, move |root| {
            if !metadata::list_sorted(root, &metadata::scope_dir(&wanted))?.is_empty() {
                return Ok(Some(None));
            }
            if metadata::list_sorted(root, metadata::CATALOG_DIR)?.is_empty() {
                return Ok(None);
            }
            Ok(contents::locate(root, &wanted)?.map(Some))
        });
        found.await?.ok_or_else(|| {
            let text = format!(
                "the snapshot does not contain {scope}; run `pacsvault backup list`, and choose an \
             earlier snapshot with --snapshot"
            );
            RequestError::new(Class::NotFound, ErrorCode::NotFound, text).into()
        })
    }

    async fn run_part(
        &self,
        pass: Pass,
        part: Option<Part>,
        scopes: &[ObjectScope],
    ) -> Result<CopyTotals, Error> {
        let part = match part {
            Some(part) => {
                let name = format!("parts/{:06}", part.number);
                match read_blocking(&self.snapshot, move |root| {
                    root.open_part(part.number, part.snapshot_id())
                })
                .await
                {
                    Ok(files) => files,
                    Err(error) => return Ok(CopyTotals::unreadable(name, &error)),
                }
            }
            None => self.snapshot.clone(),
        };
        let copier = PartCopier {
            options: self.options,
            client: self.client,
            part,
            layout: self.client.coordinator().linearizable_layout().await?,
            budget: &Budget::new(self.options.jobs),
            pass,
            is_recovery: false,
            is_bulk: false,
            is_empty: false,
            only_key: None,
        };
        stream::iter(scopes)
            .map(|scope| copier.run(scope, None))
            .buffer_unordered(self.options.jobs)
            .try_collect()
            .await
    }
}

impl PartCopier<'_> {
    /// Processes a study, a bucket, or one group of a large bucket.
    pub async fn run(
        &self,
        scope: &ObjectScope,
        group: Option<Group>,
    ) -> Result<CopyTotals, Error> {
        let is_group = group.is_some();
        let dir = metadata::scope_dir(scope);
        let file = format!("{dir}/{}", metadata::METADATA_FILE);
        let wanted = scope.clone();
        let read_permit = self.budget.admit_metadata_read().await;
        let read = read_blocking(&self.part, move |part| match group {
            Some((name, totals)) => metadata::read_group(part, &wanted, &name, totals),
            None => metadata::read_metadata_file(part, &wanted, &file),
        });
        let collection = match read.await {
            Ok(collection) => collection,
            Err(error) => return Ok(CopyTotals::unreadable(dir, &error)),
        };
        if !is_group && !collection.groups.is_empty() {
            drop(read_permit);
            return stream::iter(collection.groups.into_iter().rev())
                .map(|group| Box::pin(self.run_group(scope, group)))
                .buffer_unordered(CONCURRENT_GROUPS)
                .try_collect()
                .await;
        }
        let is_selected = |version: &Version| self.only_key.is_none_or(|key| *key == version.key);
        let versions = Vec::from_iter(collection.into_versions().filter(is_selected));
        let _permit = self.budget.admit_versions(versions.len()).await;
        drop(read_permit);
        let objects = Box::pin(self.load_objects(scope, versions)).await?;
        match self.pass {
            Pass::Plan => Ok(self.plan_objects(&objects)),
            Pass::Copy => {
                let copier = self.with_read_plan(&objects).await?;
                if self.is_recovery && scope.bucket().is_some() {
                    return stream::iter(&objects)
                        .map(|object| Box::pin(copier.recover_bucket_object(object)))
                        .buffer_unordered(self.options.jobs)
                        .try_collect()
                        .await;
                }
                Box::pin(copier.copy_objects(objects)).await
            }
        }
    }

    /// A disaster recovery repeats only this group after an outage of the cluster.
    async fn run_group(&self, scope: &ObjectScope, group: Group) -> Result<CopyTotals, Error> {
        loop {
            match Box::pin(self.run(scope, Some(group.clone()))).await {
                Err(Error::Cluster(error)) if self.is_recovery && is_transient(&error) => {
                    self.client.env().sleep(RETRY_DELAY).await;
                }
                result => return result,
            }
        }
    }

    /// Returns a copier that combines the reads of the versions that the cluster lacks.
    async fn with_read_plan(&self, objects: &[ObjectVersions]) -> Result<Self, Error> {
        let missing = objects.iter().flat_map(|object| {
            let versions = object.in_snapshot.iter();
            versions.filter(|version| self.find_existing(object, version).is_none())
        });
        let paths = Vec::from_iter(missing.map(snapshot_path));
        let files = self.part.clone();
        let part = read_blocking(&self.part, move |_| Ok(files.for_reading(&paths))).await?;
        Ok(Self {
            part,
            ..self.clone()
        })
    }

    fn plan_objects(&self, objects: &[ObjectVersions]) -> CopyTotals {
        let current_digest = |versions: &[Version]| {
            versions
                .iter()
                .find(|version| version.current)
                .map(|version| version.blake3)
        };
        let mut totals = CopyTotals::default();
        for object in objects {
            for version in &object.in_snapshot {
                match self.find_existing(object, version) {
                    Some(_) => totals.present += 1,
                    None => {
                        totals.versions += 1;
                        totals.size_bytes += version.size_bytes;
                    }
                }
            }
            totals.replaced += u64::from(
                current_digest(&object.in_cluster)
                    .is_some_and(|digest| Some(digest) != current_digest(&object.in_snapshot)),
            );
        }
        totals
    }

    /// Groups versions of the snapshot by key, and adds the versions of these keys in the cluster.
    async fn load_objects(
        &self,
        scope: &ObjectScope,
        mut snapshot_versions: Vec<Version>,
    ) -> Result<Vec<ObjectVersions>, Error> {
        if !self.is_recovery {
            self.keep_identity(scope, &mut snapshot_versions).await?;
        }
        let mut objects: BTreeMap<ObjectKey, ObjectVersions> = BTreeMap::new();
        for version in snapshot_versions {
            let object = objects.entry(version.key.clone()).or_default();
            // Most keys have one version.
            object.in_snapshot.reserve_exact(1);
            object.in_snapshot.push(version);
        }
        if !self.is_empty {
            self.add_stored_versions(scope, &mut objects).await?;
        }
        for versions in objects
            .values_mut()
            .flat_map(|object| [&mut object.in_snapshot, &mut object.in_cluster])
        {
            versions.sort_by_key(|version| version.version);
        }
        Ok(objects.into_values().collect())
    }

    async fn add_stored_versions(
        &self,
        scope: &ObjectScope,
        objects: &mut BTreeMap<ObjectKey, ObjectVersions>,
    ) -> Result<(), RequestError> {
        // A study is listed once. A bucket can be too large for that, so its objects are looked up.
        let names = BTreeSet::from_iter(
            objects
                .keys()
                .map(|key| key.object_name().map(|name| name.as_str().to_owned())),
        );
        let mut listings = stream::iter(&names)
            .map(|name| metadata::fetch_versions(self.client, scope, name.as_deref()))
            .buffer_unordered(metadata::LOOKUP_CONCURRENCY);
        while let Some(versions) = listings.try_next().await? {
            for version in versions {
                if let Some(object) = objects.get_mut(&version.key) {
                    object.in_cluster.push(version);
                }
            }
        }
        if objects.values().any(|object| !object.in_cluster.is_empty()) {
            self.mark_lost(scope, objects).await?;
        }
        Ok(())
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

    /// Marks the unreadable current versions of a study whose content the snapshot has. In a cluster that
    /// is in use, they count as absent, because writing the same bytes again repairs a lost version.
    async fn mark_lost(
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
                    object.is_lost = true;
                    object
                        .in_cluster
                        .retain(|version| self.is_recovery || !version.current);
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
            && (backed_up.key.object_name().is_some()
                || object
                    .in_cluster
                    .last()
                    .is_none_or(|last| last.version < backed_up.version));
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

    async fn copy_objects(&self, mut objects: Vec<ObjectVersions>) -> Result<CopyTotals, Error> {
        let mut totals = CopyTotals::default();
        if !self.is_recovery
            && let Some(position) = objects.iter().position(ObjectVersions::is_correction)
        {
            totals = self.copy_object(objects.remove(position)).await?.totals;
            if let Some(file) = totals.corrupt_files.first_mut() {
                file.reason += "; the study was skipped, because it needs this correction";
                return Ok(totals);
            }
        }
        self.import_packs(&mut objects).await;
        if self.is_recovery {
            // These instances already have their original metadata.
            for object in
                objects.extract_if(.., |object| matches!(object.pack_result, Some(Ok(()))))
            {
                let size_bytes = object.in_snapshot[0].size_bytes;
                (self.options.on_written)(size_bytes);
                totals.versions += 1;
                totals.size_bytes += size_bytes;
            }
        }
        let digests_of = |object: &ObjectVersions| {
            let versions = &object.in_snapshot;
            let digests = Vec::from_iter(versions.iter().map(|version| version.blake3));
            Some((versions.first()?.key.clone(), digests)).filter(|(key, _)| key.is_instance())
        };
        // A pack is imported only if nothing has arrived under its keys.
        let contested = BTreeMap::from_iter(objects.iter().filter_map(digests_of));
        let mut outcomes = stream::iter(objects)
            .map(|object| self.copy_object(object))
            .buffer_unordered(self.options.jobs);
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
        if self.is_recovery {
            Box::pin(self.reconcile_arrivals(&contested)).await?;
        }
        Ok(totals)
    }

    /// Handles the instances that were stored while their study was nearline, under a key that the
    /// snapshot has with other content. `in_snapshot` has the digests of the versions of each key.
    async fn reconcile_arrivals(
        &self,
        in_snapshot: &BTreeMap<ObjectKey, Vec<Digest>>,
    ) -> Result<(), RequestError> {
        let Some(scope) = in_snapshot.keys().next().map(ObjectScope::containing) else {
            return Ok(());
        };
        let is_restored =
            |version: &Version| Some(in_snapshot.get(&version.key)?.contains(&version.blake3));
        let versions = metadata::fetch_versions(self.client, &scope, None).await?;
        for same_key in versions.chunk_by(|left, right| left.key == right.key) {
            let current = same_key
                .iter()
                .find(|version| version.current && is_restored(version) == Some(true));
            let Some(current) = current.and_then(|version| version.record.as_ref()) else {
                continue;
            };
            let arrivals = same_key
                .iter()
                .filter(|version| is_restored(version) == Some(false));
            for arrived in arrivals.filter_map(|version| version.record.as_ref()) {
                if let Some((key, version)) = reconcile(self.client, current, arrived).await? {
                    let step = RecoveryStep::Backdate(vec![RecoveredVersion {
                        key: self.client.coordinator().catalog_key(&key)?,
                        version,
                        time: arrived.time,
                        origin: arrived.origin.clone(),
                    }]);
                    propose(self.client, [GovernanceCommand::Recover(step)]).await?;
                }
            }
        }
        Ok(())
    }

    /// Returns the positions in `objects` of the members of each pack. A member has one version in the
    /// snapshot and none in the cluster.
    fn plan_packs(&self, objects: &[ObjectVersions]) -> Vec<Vec<usize>> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        let mut profiles = BTreeMap::new();
        for (position, object) in objects.iter().enumerate() {
            if let [version] = &object.in_snapshot[..]
                && version.key.is_instance()
                && object.in_cluster.is_empty()
                && (version.version == 1 || !self.is_recovery)
            {
                let profile = profiles
                    .entry(&version.profile)
                    .or_insert_with(|| self.pack_profile(version))
                    .clone();
                let origin = &version.origin;
                let writer = self
                    .is_recovery
                    .then_some((&origin.principal, &origin.on_behalf_of));
                groups
                    .entry((profile, writer))
                    .or_default()
                    .push((position, version));
            }
        }
        let mut packs = Vec::new();
        for group in groups.values() {
            let sizes = Vec::from_iter(
                group
                    .iter()
                    .map(|(_, version)| (&version.key, version.size_bytes)),
            );
            let was_packed = group
                .iter()
                .any(|(_, version)| version.origin.request_id == RequestId::PACKED);
            let is_worth_packing =
                self.is_bulk || was_packed || group.len() >= import::INSTANCES_MIN;
            let planned = if self.is_recovery && is_worth_packing && !self.client.config().via_node
            {
                import::divide(&sizes)
            } else {
                import::plan(self.client.mode(), &sizes)
            };
            for indexes in planned {
                packs.push(indexes.into_iter().map(|index| group[index].0).collect());
            }
        }
        packs
    }

    /// Returns the profile for a pack that contains `version`. The disks may lack capacity for what was in
    /// object storage, so a disaster recovery writes that directly while the buckets are available.
    fn pack_profile(&self, version: &Version) -> Option<ProfileName> {
        let coordinator = self.client.coordinator();
        profile_for_rewrite(&self.layout, &version.profile).or_else(|| {
            let name: ProfileName = version.profile.parse().ok()?;
            let profile = self.layout.profiles.get(&name)?;
            let achievable = coordinator.check_target_achievable(&self.layout, profile);
            (self.is_recovery && achievable.is_ok()).then_some(name)
        })
    }

    /// Writes the packs of a study, and records the results in `objects`.
    async fn import_packs(&self, objects: &mut [ObjectVersions]) {
        let packs = self.plan_packs(objects);
        let imports = packs.iter().map(|positions| {
            let members = positions
                .iter()
                .map(|position| &objects[*position].in_snapshot[0]);
            let members = Vec::from_iter(members);
            let profile = self.pack_profile(members[0]);
            self.import_pack(members, profile)
        });
        let results = join_all(imports).await;
        for (positions, result) in packs.into_iter().zip(results) {
            for position in positions {
                objects[position].pack_result = Some(result.clone());
            }
        }
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "a recovery restores the stored bytes"
    )]
    async fn import_pack(
        &self,
        members: Vec<&Version>,
        profile: Option<ProfileName>,
    ) -> Result<(), RequestError> {
        let _permit = self
            .budget
            .admit_write(total_bytes(members.iter().copied()))
            .await;
        let open = |position: usize| {
            let version = members[position];
            // A pack is not retried, so nothing is buffered for that.
            let content =
                Source::stream_with_budget(read_file(self.part.clone(), version), |_| false);
            let mut header = put_header(version, &self.layout);
            header.profile.clone_from(&profile);
            ready(Ok((header, content)))
        };
        let instances = stream::iter(0..members.len())
            .map(open)
            .buffered(self.budget.read_ahead_files);
        match parse_origin(&members[0].origin).filter(|_| self.is_recovery) {
            Some(writer) => {
                let times = Vec::from_iter(
                    members
                        .iter()
                        .map(|version| metadata::to_wall_millis(version.time)),
                );
                Box::pin(import::recover_pack(self.client, instances, writer, &times)).await
            }
            None => Box::pin(import::restore_pack(self.client, instances, &|_| {}))
                .await
                .map(drop),
        }
    }

    /// Writes the missing versions of one key in version order. The caller proposes the commands in
    /// the outcome.
    async fn copy_object(&self, mut object: ObjectVersions) -> Result<ObjectOutcome, RequestError> {
        let _permit = self
            .budget
            .admit_write(total_bytes(&object.in_snapshot))
            .await;
        let mut outcome = ObjectOutcome::default();
        let mut current = None;
        for backed_up in std::mem::take(&mut object.in_snapshot) {
            let key = self.client.coordinator().catalog_key(&backed_up.key)?;
            let is_backdated = object.in_cluster.iter().any(|stored| {
                stored.version == backed_up.version
                    && stored.time == backed_up.time
                    && stored.origin.principal == backed_up.origin.principal
                    && stored.blake3 == backed_up.blake3
            });
            let number = if let Some(number) = self.find_existing(&object, &backed_up) {
                outcome.totals.present += 1;
                number
            } else {
                let number = match Box::pin(self.write_version(&backed_up, &key, &object)).await {
                    Err(error) if CORRUPTION_CODES.contains(&error.code) => {
                        outcome.totals.corrupt_files.push(CorruptFile {
                            path: snapshot_path(&backed_up),
                            reason: error.message,
                        });
                        if self.options.skip_corrupt {
                            continue;
                        } else {
                            break;
                        }
                    }
                    Err(error) if error.code == ErrorCode::InstanceRejected => {
                        outcome.totals.rejected += 1;
                        break;
                    }
                    written => written?,
                };
                (self.options.on_written)(backed_up.size_bytes);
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
            if !backed_up.is_delete_marker() && (object.is_lost || !self.is_recovery) {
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
                .find(|version| version.version == number)
            {
                bucket::add_missing_settings(self.client, &backed_up, existing).await?;
            }
            if backed_up.current {
                current = Some((key.clone(), number));
            }
            let version = VersionNumber(number);
            let time = metadata::to_wall_millis(backed_up.time);
            let origin =
                parse_origin(&backed_up.origin).filter(|_| self.is_recovery && !is_backdated);
            outcome
                .recovered
                .extend(origin.map(|origin| RecoveredVersion {
                    key,
                    version,
                    time,
                    origin,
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

    /// Writes the missing versions of an object in a nearline bucket, beginning with the current one.
    async fn recover_bucket_object(&self, object: &ObjectVersions) -> Result<CopyTotals, Error> {
        let _permit = self
            .budget
            .admit_write(total_bytes(&object.in_snapshot))
            .await;
        let highest = object.in_snapshot.last().map_or(0, |last| last.version);
        let mut versions = Vec::from_iter(&object.in_snapshot);
        versions.sort_by_key(|version| version.current);
        let mut totals = CopyTotals::default();
        for version in versions.into_iter().rev() {
            if self.find_existing(object, version).is_some() {
                totals.present += 1;
                continue;
            }
            match self.write_original(version, highest).await {
                Ok(()) => {
                    (self.options.on_written)(version.size_bytes);
                    totals.versions += 1;
                    totals.size_bytes += version.size_bytes;
                }
                // It was requested and copied in the meantime, and may even have been deleted.
                Err(error) if error.code == ErrorCode::PreconditionFailed => totals.present += 1,
                Err(error) if CORRUPTION_CODES.contains(&error.code) => {
                    totals.corrupt_files.push(CorruptFile {
                        path: snapshot_path(version),
                        reason: error.message,
                    });
                    if !self.options.skip_corrupt {
                        break;
                    }
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(totals)
    }

    /// Writes a version of a bucket with its original number, time, origin and settings.
    #[expect(
        clippy::disallowed_methods,
        reason = "a recovery restores the stored bytes"
    )]
    async fn write_original(
        &self,
        version: &Version,
        highest_version: u32,
    ) -> Result<(), RequestError> {
        let mut header = put_header(version, &self.layout);
        header.bucket = Some(v1::PutOptions {
            settings: version.settings.as_ref().map(VersionSettings::to_record),
            original: Some(v1::OriginalVersion {
                version: version.version,
                time_millis: metadata::to_wall_millis(version.time).0,
                origin: parse_origin(&version.origin).as_ref().map(Into::into),
                highest_version: if version.current { highest_version } else { 0 },
            }),
            ..Default::default()
        });
        let mut upload = self.client.coordinator().begin_put(header);
        if !version.is_delete_marker() {
            let mut content = read_file(self.part.clone(), version);
            let unreadable = |error: io::Error| {
                RequestError::new(Class::Reject, ErrorCode::FileError, error.to_string())
            };
            while let Some(chunk) = content.try_next().await.map_err(unreadable)? {
                upload.write(chunk).await?;
            }
        }
        upload.finish().await.map(drop)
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
    ) -> Result<u32, RequestError> {
        let pack_error = match &object.pack_result {
            Some(Ok(())) => return Ok(1),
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
        let header = put_header(version, &self.layout);
        let content = if version.is_delete_marker() {
            Source::stream(stream::empty())
        } else {
            Source::stream(read_file(self.part.clone(), version))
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
    let content = Source::stream(read_file(snapshot, version));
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
    let mut header = PutHeader::new(version.key.clone(), version.media_type.clone());
    header.attributes = metadata::attributes_from_json(&version.attributes);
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

fn total_bytes<'a>(versions: impl IntoIterator<Item = &'a Version>) -> u64 {
    versions
        .into_iter()
        .map(|version| version.size_bytes)
        .fold(0, u64::saturating_add)
}

/// Streams the file of `version` from a blocking task, which starts immediately.
fn read_file(
    snapshot: Arc<dyn SnapshotFiles>,
    version: &Version,
) -> impl Stream<Item = io::Result<Bytes>> + use<> {
    let path = snapshot_path(version);
    let mut remaining_bytes = version.size_bytes;
    let (sender, mut receiver) = mpsc::channel(1);
    tokio::task::spawn_blocking(move || {
        let mut send_all = || -> io::Result<()> {
            let mut file = snapshot.open(&path)?;
            loop {
                let expected_bytes = remaining_bytes.min(CHUNK_BYTES);
                remaining_bytes -= expected_bytes;
                let mut chunk = Vec::with_capacity(usize::try_from(expected_bytes).unwrap_or(0));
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
    stream::poll_fn(move |context| receiver.poll_recv(context))
}
