//! The public interface of the crate. [`Coordinator`] delegates to the read, write and re-encoding paths.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::{Command, CommittedVersion, Outcome},
    ids::{LogIndex, NodeId, ObjectKey, ProfileName, ShardIndex, StripeIndex, Tenant, Uid, VersionNumber, VolumeId},
    layout::{Layout, Profile},
    limits::{COMMANDS_PER_ENTRY_MAX, LIST_ROWS_MAX},
    origin::Principal,
    receipt::Receipt,
    shard::ShardHeader,
};
use pacsvault_ports::{
    env::{SharedEnv, blocking, timeout},
    peer::{
        Call, Class, ErrorCode, Find, FoundPage, Freshness, List, ListPage, Locate, Peer, RequestError, Target,
        rejected,
    },
};

use crate::{
    cluster::Cluster,
    commit::{Committer, ReceiptSigner, Stored},
    form::Packing,
    get::Download,
    options::Options,
    pace::{Pace, at_once},
    put::Upload,
    reencode::{Recoded, Reencoder},
    request::{GetQuery, PutHeader},
    rewrap, shards,
    stripe::too_weak,
    verify::{self, ShardCheck},
};

/// The write and read paths against one cluster. Cheap to clone.
#[derive(Clone)]
pub struct Coordinator {
    cluster: Arc<Cluster>,
    committer: Committer,
    reencoder: Reencoder,
}

impl Coordinator {
    /// A coordinator that reaches the cluster through `peer`.
    pub fn new(options: Options, env: SharedEnv, peer: Arc<dyn Peer>, signer: Arc<dyn ReceiptSigner>) -> Self {
        Self::with_committer(Committer::new(Arc::new(Cluster::new(options, env, peer)), signer))
    }

    fn with_committer(committer: Committer) -> Self {
        Self { cluster: committer.cluster.clone(), reencoder: Reencoder::new(committer.clone()), committer }
    }

    /// Whether content can be read here.
    ///
    /// # Errors
    /// `PV-KEYS-UNAVAILABLE`: what is missing.
    pub fn check_keys(&self) -> Result<(), RequestError> {
        self.keyring().map(|_| ())
    }

    /// The same coordinator for what somebody else asks for: the log and the catalog's records name `principal`, and the person or
    /// system that it acts for, if it names one.
    #[must_use]
    pub fn acting_for(&self, principal: Principal, on_behalf_of: impl Into<String>) -> Self {
        Self::with_committer(self.committer.acting_for(principal, on_behalf_of.into()))
    }

    /// Begins a write. Nothing is visible before [`Upload::finish`] returned; dropping the upload abandons it.
    pub fn begin_put(&self, header: PutHeader) -> Upload {
        let instance = self.cluster.new_write_id();
        let committer = match header.on_behalf_of.as_str() {
            "" => self.committer.clone(),
            somebody => self.committer.acting_for(self.committer.principal().clone(), somebody.to_owned()),
        };
        Upload::new(committer, header, instance)
    }

    /// The key under which the catalog has an object.
    pub fn catalog_key(&self, key: &ObjectKey) -> Result<ObjectKey, RequestError> {
        if key.document().is_none() { Ok(key.clone()) } else { Ok(self.keyring()?.catalog_key(key)) }
    }

    /// Writes content that is in memory.
    pub async fn put(&self, header: PutHeader, content: bytes::Bytes) -> Result<Stored, RequestError> {
        let mut upload = self.begin_put(header);
        upload.write(content).await?;
        upload.finish().await
    }

    /// Begins a read.
    pub async fn get(&self, query: GetQuery) -> Result<Download, RequestError> {
        let sealed = self.lookup(&query.key, query.version, query.freshness).await?;
        let mut download = self.read(sealed, query.offset_bytes, query.len_bytes)?;
        download.freshness = query.freshness;
        Ok(download)
    }

    /// Begins to read a version that was looked up or listed; to its end, unless a length is given.
    ///
    /// # Errors
    /// The keys do not open it, or the range begins behind its end.
    pub fn read(
        &self,
        mut sealed: CommittedVersion,
        offset_bytes: u64,
        len_bytes: Option<u64>,
    ) -> Result<Download, RequestError> {
        sealed.details = Some(self.committer.details(&sealed)?);
        let key = self.keyring()?.open(&sealed.commit.key, &sealed.commit.encryption)?;
        Download::new(self.cluster.clone(), sealed, key, offset_bytes, len_bytes)
    }

    /// Finds one sealed instance. `NotFound` when it is not stored or deleted. Writes of this coordinator to the key are
    /// always seen; those to other keys unless no replica has them yet. Without keys its details are absent.
    pub async fn lookup(
        &self,
        key: &ObjectKey,
        version: Option<VersionNumber>,
        freshness: Freshness,
    ) -> Result<CommittedVersion, RequestError> {
        let sealed = self.cluster.lookup(&self.catalog_key(key)?, version, freshness).await?;
        Ok(opened(self.keyring().ok().as_deref(), sealed))
    }

    /// One page of a listing. Without keys details are absent.
    pub async fn list(&self, mut list: List) -> Result<ListPage, RequestError> {
        list.freshness = self.cluster.with_own(list.freshness);
        let page = *self.cluster.catalog.ask(list).await?;
        Ok(ListPage { instances: self.open_all(page.instances).await?, ..page })
    }

    /// The records with their details, as far as the keys here tell them.
    pub async fn open_all(&self, records: Vec<CommittedVersion>) -> Result<Vec<CommittedVersion>, RequestError> {
        let Ok(keyring) = self.keyring() else { return Ok(records) };
        let open = move || records.into_iter().map(|sealed| opened(Some(&keyring), sealed)).collect();
        let stopping = || {
            RequestError::new(
                Class::Retry,
                ErrorCode::ShuttingDown,
                "this process is shutting down; retry through another node or gateway",
            )
        };
        blocking(self.cluster.env.as_ref(), open).await.ok_or_else(stopping)
    }

    /// Deletes one version, or all that exist now, by logged tombstones. Returns the versions now marked. `NotFound` when
    /// nothing is stored, or everything was deleted before.
    ///
    /// All versions are named one by one: a proposal that arrives late or twice, when its sender has long given up, must
    /// not delete what was stored after it.
    pub async fn delete(
        &self,
        key: ObjectKey,
        version: Option<VersionNumber>,
    ) -> Result<Vec<VersionNumber>, RequestError> {
        let key = self.catalog_key(&key)?;
        let versions = match version {
            Some(version) => vec![version],
            None => {
                let current = self.cluster.lookup(&key, None, Freshness::Linearizable).await?;
                (1..=current.highest.unwrap_or(current.version).0).map(VersionNumber).collect()
            }
        };
        let mut deleted = Vec::new();
        for chunk in versions.chunks(COMMANDS_PER_ENTRY_MAX) {
            let commands = chunk.iter().map(|version| Command::Delete { key: key.clone(), version: Some(*version) });
            for outcome in self.propose(commands.collect()).await? {
                match outcome {
                    // What reads after this delete waits for it, on whichever node.
                    Outcome::Deleted { versions, index } => {
                        self.cluster.wrote(&key, index);
                        deleted.extend(versions);
                    }
                    Outcome::Rejected(rejection) => return Err(rejected(&rejection)),
                    _ => {
                        return Err(RequestError::new(
                            Class::Bug,
                            ErrorCode::Internal,
                            "internal error: unexpected response to a delete",
                        ));
                    }
                }
            }
        }
        Ok(deleted)
    }

    /// Notes that somebody else, such as a node, wrote `key` for this caller, visible from `index` on: reads do not fall behind it.
    pub fn note_write(&self, key: &ObjectKey, index: LogIndex) {
        self.cluster.wrote(key, index);
    }

    /// `freshness`, or more, so that somebody else who reads `key` for this caller does not fall behind what was noted.
    pub fn fresh_for(&self, key: Option<&ObjectKey>, freshness: Freshness) -> Freshness {
        key.map_or_else(|| self.cluster.with_own(freshness), |key| self.cluster.with_own_of(key, freshness))
    }

    /// Re-reads and proves every shard of one stored version.
    pub async fn verify(&self, sealed: &CommittedVersion) -> Result<Vec<ShardCheck>, RequestError> {
        verify::verify(&self.cluster, sealed).await
    }

    /// A fresh receipt of what is stored, signed by this coordinator: which failures it survives now, by the present layout.
    /// That is never more than the record says, and less while shards are damaged or away.
    pub async fn receipt(&self, sealed: &CommittedVersion) -> Result<(Receipt, Vec<u8>), RequestError> {
        // Not the cached one: it may be from before a node fell silent.
        let (details, layout) = (self.committer.details(sealed)?, self.cluster.refresh_layout().await?);
        self.committer.sign_as(Receipt::of_now(sealed, &details, &layout))
    }

    /// The layout, fetched anew where the last one is old: for what is promised by it.
    ///
    /// # Errors
    /// None is held, and nobody gives any.
    pub async fn recent_layout(&self) -> Result<Arc<Layout>, RequestError> {
        self.cluster.recent_layout().await
    }

    /// The layout with every change that was acknowledged to anyone, if a leader can be reached.
    pub async fn true_layout(&self) -> Result<Arc<Layout>, RequestError> {
        self.cluster.true_layout().await
    }

    /// The layout as last seen.
    pub async fn layout(&self) -> Result<Arc<Layout>, RequestError> {
        self.cluster.layout().await
    }

    /// Finds studies, series or instances by their attributes, as of all writes of this coordinator or later.
    ///
    /// # Errors
    /// `PV-SEARCH-UNAVAILABLE` when no node keeps a search database.
    pub async fn search(&self, mut find: Find) -> Result<FoundPage, RequestError> {
        find.freshness = self.fresh_for(None, find.freshness);
        Ok(*self.cluster.catalog.ask(Box::new(find)).await?)
    }

    /// Newest versions of the instances with these SOP Instance UIDs, in any order.
    ///
    /// # Errors
    /// Nobody answers.
    pub async fn locate(&self, tenant: &Tenant, instances: &[Uid]) -> Result<Vec<CommittedVersion>, RequestError> {
        let (mut left, mut found) = (instances, Vec::new());
        while !left.is_empty() {
            let some = left[..left.len().min(LIST_ROWS_MAX)].to_vec();
            let freshness = self.fresh_for(None, Freshness::AtLeast(LogIndex(0)));
            let located =
                self.cluster.catalog.ask(Locate { tenant: tenant.clone(), instances: some, freshness }).await?;
            found.extend(located.found.into_iter().map(|sealed| opened(self.keyring().ok().as_deref(), sealed)));
            left = &left[located.looked.clamp(1, left.len())..];
        }
        Ok(found)
    }

    /// Asks any node that answers; repeats elsewhere until the operation deadline.
    pub async fn ask<C: Call>(&self, call: C) -> Result<C::Reply, RequestError> {
        self.cluster.catalog.ask(call).await
    }

    /// Who answered a request to the catalog last. A fault of another request does not change that.
    pub fn answered_last(&self) -> Option<Target> {
        self.cluster.known().reached.clone()
    }

    /// Nodes that shards did not reach lately.
    pub fn suspects(&self) -> BTreeSet<NodeId> {
        self.cluster.suspects()
    }

    /// Nodes to let coordinate for this caller, best first.
    pub async fn hosts(&self) -> Vec<Target> {
        self.cluster.hosts().await
    }

    /// Notes that a node did not serve this caller, so that others are asked first for a while.
    pub fn note_unserved(&self, host: &Target, fault: &RequestError) {
        self.cluster.catalog.note_unserved(host, fault);
    }

    /// Keys to open content.
    ///
    /// # Errors
    /// `PV-KEYS-UNAVAILABLE`.
    pub fn keyring(&self) -> Result<Arc<Keyring>, RequestError> {
        self.committer.keyring()
    }

    /// Proposes commands, for administration. Repeats them while their outcome is unknown, so they must be idempotent.
    ///
    /// A rejection counts only if no earlier try can have been applied: otherwise it may be about a state that the
    /// earlier try made or will still change, and the outcome is unknown. What was accepted is definite.
    pub fn propose(&self, commands: Vec<Command>) -> impl Future<Output = Result<Vec<Outcome>, RequestError>> {
        self.committer.propose(commands)
    }

    /// For a process that is about to end: waits a moment for what follows its last acknowledgements. Nothing is lost without it,
    /// but readers would wait some seconds for these writes.
    pub async fn flush(&self) {
        let cluster = &self.cluster;
        timeout(cluster.env.as_ref(), cluster.options.change_patience, cluster.confirming.closed()).await;
    }

    /// Gives exactly the version in `sealed` another encoding of its content: that of the newest version of `profile`.
    ///
    /// # Errors
    /// It could not be read or written now, or (`Unknown`) nobody told how the proposal ended. It is safe to repeat: the
    /// version is as it was or replaced.
    pub async fn recode(&self, sealed: &CommittedVersion, profile: &ProfileName) -> Result<Recoded, RequestError> {
        self.recode_paced(sealed, profile, &at_once).await
    }

    /// As [`Coordinator::recode`], at the given pace; it counts bytes read and the shards made of them. Dropping the future,
    /// and a pace that gives up, abandon it.
    ///
    /// # Errors
    /// As [`Coordinator::recode`], and what `pace` gave up with.
    pub fn recode_paced(
        &self,
        sealed: &CommittedVersion,
        profile: &ProfileName,
        pace: Pace<'_>,
    ) -> impl Future<Output = Result<Recoded, RequestError>> {
        self.reencoder.recode_paced(sealed, profile, pace)
    }

    /// Gives exactly the version in `sealed` this profile, and compresses it where that saves a tenth, or expands it.
    /// [`Recoded::Unchanged`] when there is nothing to do, or nothing that can be done without keys.
    ///
    /// # Errors
    /// As [`Coordinator::recode_paced`]; `PV-REENCODE-FAILED` when the new encoding does not read back. The version is as it was then.
    pub fn retier(
        &self,
        sealed: &CommittedVersion,
        (profile, packing): (&ProfileName, Packing),
        pace: Pace<'_>,
    ) -> impl Future<Output = Result<Recoded, RequestError>> {
        self.reencoder.retier(sealed, (profile, packing), pace)
    }

    /// Whether a strict write in this profile could keep its contract now, as far as this coordinator knows of volumes: to be
    /// asked before work that would be in vain.
    ///
    /// # Errors
    /// What such a write would be refused with.
    pub fn could_keep(&self, layout: &Layout, profile: &Profile) -> Result<(), RequestError> {
        match self.cluster.placer(layout, profile, &self.cluster.avoided(layout)) {
            Ok(placer) if placer.degraded() => Err(too_weak(profile, &placer)),
            Ok(_) => Ok(()),
            Err(error) => Err(RequestError::new(Class::Retry, ErrorCode::NoWritableVolumes, error.to_string())),
        }
    }

    /// Encrypts with the present generation of keys what an older one encrypts. `found` hears of each page; answers how much there was.
    ///
    /// # Errors
    /// `PV-KEYS-UNAVAILABLE`, or the catalog does not answer. What was done stays done.
    pub fn rewrap(&self, found: &(dyn Fn(u64) + Sync)) -> impl Future<Output = Result<u64, RequestError>> {
        rewrap::rewrap(&self.committer, found)
    }

    /// Any `k` whole shards of a stripe with their headers, except those in `exclude`: own site first, slow ones hedged, missing ones replaced.
    ///
    /// **Their bytes are not hashed.** Prove what is computed from them, and ask [`Coordinator::read_shard`] for each if that fails.
    ///
    /// Waits for memory, so only for callers that hold no other bytes of this coordinator's reads.
    ///
    /// # Errors
    /// `Retry`: fewer than `k` can be read now where the record says that they are.
    pub fn read_unproven_shards(
        &self,
        sealed: &CommittedVersion,
        stripe: StripeIndex,
        exclude: &BTreeSet<ShardIndex>,
    ) -> impl Future<Output = Result<Vec<(ShardHeader, Bytes)>, RequestError>> {
        shards::read_unproven_shards(&self.cluster, sealed, stripe, exclude)
    }

    /// This very shard from this very volume, whole, with its header.
    ///
    /// Waits for memory, so only for callers that hold no other bytes of this coordinator's reads.
    ///
    /// # Errors
    /// As the volume answers; `Corrupt` when what it sent does not prove itself.
    pub fn read_shard(
        &self,
        sealed: &CommittedVersion,
        stripe: StripeIndex,
        shard: ShardIndex,
        volume: VolumeId,
    ) -> impl Future<Output = Result<(ShardHeader, Bytes), RequestError>> {
        shards::read_shard(&self.cluster, sealed, stripe, shard, volume)
    }
}

/// Waits for key rotations and rewraps all data keys with the new generation, for as long as the process runs.
pub async fn follow_rotation(coordinator: Coordinator) {
    rewrap::rewrap_after_rotations(coordinator.committer).await;
}

/// The record with what keys tell of it. One that does not open keeps its secrets: whoever reads its content is told why.
fn opened(keyring: Option<&Keyring>, mut sealed: CommittedVersion) -> CommittedVersion {
    let details = keyring.map(|keyring| keyring.details(&sealed.commit));
    sealed.details = details.and_then(|details| {
        let told = |error: &pacsvault_keys::Error| {
            tracing::warn!(instance = %sealed.commit.write_id, %error, "cannot decrypt object metadata");
        };
        details.inspect_err(told).ok()
    });
    sealed
}
