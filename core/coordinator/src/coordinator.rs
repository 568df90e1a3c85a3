//! The public interface of the crate. [`Coordinator`] delegates to the read, write and re-encoding
//! paths.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::{Command, CommittedVersion, Outcome},
    ids::{
        LogIndex, NodeId, ObjectKey, ShardIndex, StripeIndex, Tenant, Uid, VersionNumber, VolumeId,
    },
    layout::{Layout, Node, Profile},
    limits::{COMMANDS_PER_ENTRY_MAX, LIST_ROWS_MAX},
    origin::Principal,
    receipt::Receipt,
    shard::ShardHeader,
};
use pacsvault_ports::{
    env::{SharedEnv, blocking},
    peer::{
        Call, Class, ErrorCode, Find, FindPage, Freshness, List, ListPage, Locate, Peer,
        RequestError, Target, rejection_to_error,
    },
};

use crate::{
    catalog_client::CatalogResponse,
    cluster::Cluster,
    commit::{Committer, CompletedWrite},
    decrypt::Encrypted,
    evidence::{self, CheckedVersion},
    get::Download,
    isolation::state::IsolationState,
    leader_watch::LeaderWatch,
    open_packs::PackWriters,
    operations::{Operation, OperationTracker},
    options::Options,
    put::Upload,
    reencode::Reencoder,
    request::{GetQuery, PutHeader},
    rewrap, shards,
    signer::ReceiptSigner,
    stripe::insufficient_redundancy,
    verify::{self, PackFindings, ShardCheck},
};

/// Reads and writes objects in one cluster. Clones are cheap and share their state.
#[derive(Clone)]
pub struct Coordinator {
    cluster: Arc<Cluster>,
    pub(crate) committer: Committer,
    packs: PackWriters,
    reencoder: Reencoder,
}

impl Coordinator {
    /// Creates a coordinator that reaches the cluster through `peer`.
    pub fn new(
        options: Options,
        env: SharedEnv,
        peer: Arc<dyn Peer>,
        signer: Arc<dyn ReceiptSigner>,
    ) -> Self {
        let cluster = Arc::new(Cluster::new(options, env, peer, signer));
        Self::with_committer(Committer::new(cluster), PackWriters::default())
    }

    fn with_committer(committer: Committer, packs: PackWriters) -> Self {
        Self {
            cluster: committer.cluster.clone(),
            reencoder: Reencoder::new(committer.clone()),
            committer,
            packs,
        }
    }

    /// Checks that this process has the keys to read content.
    ///
    /// # Errors
    ///
    /// Returns `PV-KEYS-UNAVAILABLE` with a description of what is missing.
    pub fn check_keys(&self) -> Result<(), RequestError> {
        self.keyring().map(|_| ())
    }

    /// Returns the recent outcomes of client operations.
    pub fn operations(&self) -> &OperationTracker {
        &self.cluster.operations
    }

    /// Returns a coordinator that acts for another caller. The audit log and catalog records name
    /// `principal` and, unless it is empty, the user or system in `on_behalf_of`.
    #[must_use]
    pub fn acting_for(&self, principal: Principal, on_behalf_of: impl Into<String>) -> Self {
        Self::with_committer(
            self.committer.acting_for(principal, on_behalf_of.into()),
            self.packs.clone(),
        )
    }

    /// Starts a write. Nothing is visible until [`Upload::finish`] commits it. Dropping the upload
    /// abandons the write.
    pub fn begin_put(&self, header: PutHeader) -> Upload {
        let committer = match header.on_behalf_of.as_str() {
            "" => self.committer.clone(),
            on_behalf_of => self
                .committer
                .acting_for(self.committer.principal().clone(), on_behalf_of.to_owned()),
        };
        Upload::new(committer, self.packs.clone(), header)
    }

    /// Returns the key under which the catalog stores an object. This differs from `key` only for
    /// documents, whose names are hidden.
    ///
    /// # Errors
    ///
    /// Returns `PV-KEYS-UNAVAILABLE` for a document if this process has no keyring.
    pub fn catalog_key(&self, key: &ObjectKey) -> Result<ObjectKey, RequestError> {
        if key.document().is_none() {
            Ok(key.clone())
        } else {
            Ok(self.keyring()?.catalog_key(key)?)
        }
    }

    /// Writes content that is in memory.
    ///
    /// # Errors
    ///
    /// See [`Upload::write`] and [`Upload::finish`].
    pub async fn put(
        &self,
        header: PutHeader,
        content: bytes::Bytes,
    ) -> Result<CompletedWrite, RequestError> {
        let mut upload = self.begin_put(header);
        upload.write(content).await?;
        upload.finish().await
    }

    /// Looks up an object and starts to read it.
    ///
    /// # Errors
    ///
    /// See [`Coordinator::lookup`] and [`Coordinator::read`].
    pub async fn get(&self, query: GetQuery) -> Result<Download, RequestError> {
        let committed = self
            .lookup(&query.key, query.version, query.freshness)
            .await?;
        let mut download = self.read(committed, query.offset_bytes, query.len_bytes)?;
        download.freshness = query.freshness;
        Ok(download)
    }

    /// Starts to read a version from a lookup or listing. Reads to the end if `len_bytes` is
    /// `None`.
    ///
    /// # Errors
    ///
    /// Fails if the version cannot be decrypted with the available keys, or if `offset_bytes` is
    /// past its end.
    pub fn read(
        &self,
        mut committed: CommittedVersion,
        offset_bytes: u64,
        len_bytes: Option<u64>,
    ) -> Result<Download, RequestError> {
        let mut decrypt_record = || -> Result<_, RequestError> {
            committed.details = Some(self.committer.details(&committed)?);
            Ok(Encrypted::extent(&*self.keyring()?, &committed.commit)?)
        };
        let extent = decrypt_record()
            .inspect_err(|error| self.operations().record_error(Operation::Read, error))?;
        Download::new(
            self.cluster.clone(),
            committed,
            extent,
            offset_bytes,
            len_bytes,
        )
    }

    /// Looks up a committed version.
    ///
    /// This coordinator's writes to `key` are always visible. The replica that responds has
    /// normally applied its writes to other keys too, but this is not required once the lookup is
    /// slow or a replica reports that it is lagging. Without a keyring, the `details` of the result
    /// are `None`.
    ///
    /// # Errors
    ///
    /// Returns `NotFound` if the version does not exist or was deleted, and fails if the catalog is
    /// unavailable.
    pub async fn lookup(
        &self,
        key: &ObjectKey,
        version: Option<VersionNumber>,
        freshness: Freshness,
    ) -> Result<CommittedVersion, RequestError> {
        let key = self.catalog_key(key)?;
        let step = self.cluster.operations.begin(Operation::Read);
        let committed = step.end(self.cluster.lookup(&key, version, freshness).await)?;
        with_decrypted_details(self.keyring().ok().as_deref(), committed)
            .inspect_err(|error| self.operations().record_error(Operation::Read, error))
    }

    /// Returns one page of a listing. Without keys, the `details` of each version are `None`.
    pub async fn list(&self, mut list: List) -> Result<ListPage, RequestError> {
        list.freshness = self.cluster.freshness_for_all_writes(list.freshness);
        let step = self.cluster.operations.begin(Operation::Search);
        let page = *step.end(self.cluster.catalog.call(list).await)?;
        let step = self.cluster.operations.begin(Operation::Search);
        Ok(ListPage {
            versions: step.complete(self.decrypt_details(page.versions).await)?,
            ..page
        })
    }

    /// Decrypts the details of each record for which the keys are available.
    pub async fn decrypt_details(
        &self,
        records: Vec<CommittedVersion>,
    ) -> Result<Vec<CommittedVersion>, RequestError> {
        let Ok(keyring) = self.keyring() else {
            return Ok(records);
        };
        let decrypt = move || {
            records
                .into_iter()
                .map(|committed| with_decrypted_details(Some(&keyring), committed))
                .collect::<Result<Vec<_>, _>>()
        };
        let shutdown_error = || {
            RequestError::new(
                Class::Retry,
                ErrorCode::ShuttingDown,
                "this process is shutting down; retry through another node or gateway",
            )
        };
        blocking(self.cluster.env.as_ref(), decrypt)
            .await
            .ok_or_else(shutdown_error)?
    }

    /// Marks one version as deleted, or all existing versions if `version` is `None`. Returns the
    /// versions that were marked.
    ///
    /// Each version is named explicitly in the proposal. A proposal that is duplicated, or that
    /// arrives long after its sender timed out, therefore cannot delete a version that was stored
    /// later.
    ///
    /// # Errors
    ///
    /// Returns `NotFound` if nothing is stored under `key`, or if all versions were already
    /// deleted.
    pub async fn delete(
        &self,
        key: ObjectKey,
        version: Option<VersionNumber>,
    ) -> Result<Vec<VersionNumber>, RequestError> {
        let key = self.catalog_key(&key)?;
        let versions = match version {
            Some(version) => vec![version],
            None => {
                let current = self
                    .cluster
                    .lookup(&key, None, Freshness::Linearizable)
                    .await?;
                (1..=current.highest_version.unwrap_or(current.version).0)
                    .map(VersionNumber)
                    .collect()
            }
        };
        let mut deleted = Vec::new();
        for chunk in versions.chunks(COMMANDS_PER_ENTRY_MAX) {
            let commands = chunk.iter().map(|version| Command::Delete {
                key: key.clone(),
                version: Some(*version),
            });
            for outcome in self.propose(commands.collect()).await? {
                match outcome {
                    // Later reads must observe this delete, whichever replica serves them.
                    Outcome::Deleted { versions, index } => {
                        self.cluster.record_write(&key, index);
                        deleted.extend(versions);
                    }
                    Outcome::Rejected(rejection) => return Err(rejection_to_error(&rejection)),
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

    /// Records a write to `key` that another coordinator, such as a node, made for this caller.
    /// Later reads see at least log index `index`.
    pub fn record_write(&self, key: &ObjectKey, index: LogIndex) {
        self.cluster.record_write(key, index);
    }

    /// Raises `freshness` so that a read that is delegated to another coordinator sees the recorded
    /// writes to `key`, or all recorded writes if `key` is `None`.
    pub fn required_freshness(&self, key: Option<&ObjectKey>, freshness: Freshness) -> Freshness {
        key.map_or_else(
            || self.cluster.freshness_for_all_writes(freshness),
            |key| self.cluster.freshness_for_key(key, freshness),
        )
    }

    /// Reads and verifies every shard of one stored version. For a member of a pack, these are the
    /// shards of the stripes that contain it and of the manifest stripe. For a member, these are all shards of
    /// its pack.
    ///
    /// # Errors
    ///
    /// Fails if the layout or a refreshed record cannot be obtained. A missing, unreachable or
    /// corrupt shard is reported as a finding, not as an error.
    pub async fn verify(
        &self,
        committed: &CommittedVersion,
    ) -> Result<Vec<ShardCheck>, RequestError> {
        let (_, checks) = self
            .verify_latest(committed, &mut PackFindings::default())
            .await?;
        Ok(checks)
    }

    /// Like [`Coordinator::verify`], but does not read the shards in `pack_findings` again. Also
    /// returns the record that the results refer to, which is newer if the shards have moved.
    ///
    /// # Errors
    ///
    /// See [`Coordinator::verify`].
    pub async fn verify_latest(
        &self,
        committed: &CommittedVersion,
        pack_findings: &mut PackFindings,
    ) -> Result<(CommittedVersion, Vec<ShardCheck>), RequestError> {
        verify::verify(&self.cluster, committed, pack_findings).await
    }

    /// Has the volumes check the shards of `version`, and returns the durability that they confirm.
    /// The certificate needs the `writer` role.
    ///
    /// # Errors
    ///
    /// Fails if no layout is cached and no node returns one.
    pub async fn check_stored(
        &self,
        version: CommittedVersion,
    ) -> Result<CheckedVersion, RequestError> {
        evidence::check_stored(&self.cluster, version).await
    }

    /// Signs a new receipt that states which failures the version survives under the current
    /// layout. It never claims more than the record does, and claims less while shards are corrupt
    /// or unavailable.
    pub async fn receipt(
        &self,
        committed: &CommittedVersion,
    ) -> Result<(Receipt, Vec<u8>), RequestError> {
        // Do not use the cached layout, which may predate a node failure.
        let details = self.committer.details(committed)?;
        let layout = self.cluster.refresh_layout().await?;
        self.committer
            .sign_receipt(Receipt::with_current_durability(
                committed, &details, &layout,
            ))
    }

    /// Returns the layout, refreshing it first if the cached one is stale. Use this for statements
    /// about durability.
    ///
    /// # Errors
    ///
    /// Fails if no layout is cached and no node returns one.
    pub async fn recent_layout(&self) -> Result<Arc<Layout>, RequestError> {
        self.cluster.recent_layout().await
    }

    /// Returns a layout that includes every acknowledged change. If no leader is reachable, returns
    /// the layout of any replica.
    pub async fn linearizable_layout(&self) -> Result<Arc<Layout>, RequestError> {
        self.cluster.linearizable_layout().await
    }

    /// Returns the cached layout, which may be stale.
    pub async fn layout(&self) -> Result<Arc<Layout>, RequestError> {
        self.cluster.layout().await
    }

    /// Finds studies, series or instances by their attributes. The results reflect all writes of
    /// this coordinator.
    ///
    /// # Errors
    ///
    /// Returns `PV-SEARCH-UNAVAILABLE` if no node has a search database.
    pub async fn search(&self, mut find: Find) -> Result<FindPage, RequestError> {
        find.freshness = self.required_freshness(None, find.freshness);
        let step = self.cluster.operations.begin(Operation::Search);
        Ok(*step.complete(self.cluster.catalog.call(Box::new(find)).await)?)
    }

    /// Returns the newest versions of the instances with these SOP Instance UIDs, in no particular
    /// order.
    ///
    /// # Errors
    ///
    /// Fails if the catalog is unavailable.
    pub async fn locate(
        &self,
        tenant: &Tenant,
        instances: &[Uid],
    ) -> Result<Vec<CommittedVersion>, RequestError> {
        let mut remaining = instances;
        let mut found = Vec::new();
        while !remaining.is_empty() {
            let batch = remaining[..remaining.len().min(LIST_ROWS_MAX)].to_vec();
            let freshness = self.required_freshness(None, Freshness::AtLeast(LogIndex(0)));
            let step = self.cluster.operations.begin(Operation::Search);
            let located = self
                .cluster
                .catalog
                .call(Locate {
                    tenant: tenant.clone(),
                    instances: batch,
                    freshness,
                })
                .await;
            let located = step.complete(located)?;
            for committed in located.versions {
                found.push(with_decrypted_details(
                    self.keyring().ok().as_deref(),
                    committed,
                )?);
            }
            remaining = &remaining[located.processed_count.clamp(1, remaining.len())..];
        }
        Ok(found)
    }

    /// Sends a request to the catalog, retrying on other nodes until the operation deadline.
    pub async fn call<C: Call>(&self, call: C) -> Result<C::Reply, RequestError> {
        self.cluster.catalog.call(call).await
    }

    /// Returns the endpoint that most recently responded to a catalog request. Later failures do
    /// not change the result.
    pub fn last_responder(&self) -> Option<Target> {
        self.cluster.state().last_responder.clone()
    }

    /// Returns the nodes that recently failed to respond to shard requests.
    pub fn suspects(&self) -> BTreeSet<NodeId> {
        self.cluster.suspects()
    }

    /// Returns the component that detects whether this process can reach a leader.
    pub fn leader_watch(&self) -> Arc<LeaderWatch> {
        self.cluster.catalog.leader_watch.clone()
    }

    /// Returns the record of whether this coordinator's site is isolated.
    pub fn isolation(&self) -> &Arc<IsolationState> {
        &self.cluster.catalog.isolation
    }

    /// Returns the nodes that can coordinate on behalf of this caller, best first, without those
    /// that `is_allowed` rejects.
    pub async fn coordinator_nodes(&self, is_allowed: fn(&Node) -> bool) -> Vec<Target> {
        self.cluster.coordinator_nodes(is_allowed).await
    }

    /// Records that a request to `target` failed, so that other nodes are tried first for a while.
    pub fn record_request_failure(&self, target: &Target, error: &RequestError) {
        self.cluster.catalog.record_request_failure(target, error);
    }

    /// Returns the cache from which this coordinator takes its keyring.
    pub fn keys(&self) -> &Arc<pacsvault_keys::Keys> {
        &self.cluster.options.keys
    }

    /// Returns the keyring for decrypting content.
    ///
    /// # Errors
    ///
    /// Returns `PV-KEYS-UNAVAILABLE` if this process has no keyring.
    pub fn keyring(&self) -> Result<Arc<Keyring>, RequestError> {
        self.committer.keyring()
    }

    /// Proposes administrative commands. The commands must be idempotent, because they are retried
    /// while their outcome is unknown.
    ///
    /// An acceptance is always definite. A rejection is definite only if no other attempt can have
    /// been applied. Otherwise it may be due to a change that the other attempt has made or will
    /// make, so the outcome is reported as unknown.
    pub fn propose(
        &self,
        commands: Vec<Command>,
    ) -> impl Future<Output = Result<Vec<Outcome>, RequestError>> {
        self.committer.propose(commands)
    }

    /// Like [`Coordinator::propose`], but also reports whether another attempt may have been applied.
    /// If so, an outcome without effect does not prove that the commands had no effect.
    pub fn propose_detailed(
        &self,
        commands: Vec<Command>,
    ) -> impl Future<Output = Result<CatalogResponse<Vec<Outcome>>, RequestError>> {
        self.committer.propose_detailed(commands)
    }

    /// Commits the writes that were acknowledged without a receipt, so that searches find them. If that
    /// fails, or if the process exits without this call, the leader commits them a few seconds later.
    pub async fn flush(&self) {
        self.packs.flush().await;
    }

    /// Returns the steps of a re-encoding, which can run on different nodes.
    pub fn reencoder(&self) -> &Reencoder {
        &self.reencoder
    }

    /// Checks whether a strict write with `profile` could meet its durability target, given this
    /// coordinator's view of the volumes. Call this before starting work that would otherwise be
    /// wasted.
    ///
    /// # Errors
    ///
    /// Returns the error with which such a write would be rejected.
    pub fn check_target_achievable(
        &self,
        layout: &Layout,
        profile: &Profile,
    ) -> Result<(), RequestError> {
        match self
            .cluster
            .placer(layout, profile, &self.cluster.volumes_to_avoid(layout))
        {
            Ok(placer) if placer.is_degraded() => Err(insufficient_redundancy(
                &self.cluster,
                layout,
                profile,
                &placer,
            )),
            Ok(_) => Ok(()),
            Err(error) => Err(RequestError::new(
                Class::Retry,
                ErrorCode::NoWritableVolumes,
                error.to_string(),
            )),
        }
    }

    /// Re-encrypts all keys and shared metadata that use an older key generation. Returns the
    /// number of items. The cluster accepts this only from the coordinator of a node.
    ///
    /// # Errors
    ///
    /// Returns `PV-KEYS-UNAVAILABLE` without a keyring, and fails if the catalog is unavailable.
    /// Completed pages are not rolled back.
    pub fn rewrap(&self) -> impl Future<Output = Result<u64, RequestError>> {
        rewrap::rewrap(&self.committer)
    }

    /// Reads any `k` complete shards of a stripe with their headers, skipping those in `exclude`.
    /// Prefers the local site, hedges slow reads and replaces failed ones.
    ///
    /// **The shard data is not hashed.** The caller must verify whatever it computes from the
    /// shards, and fall back to [`Coordinator::read_shard`] for each of them if that fails.
    ///
    /// This waits for memory. To avoid deadlock, the caller must not retain bytes from other reads
    /// of this coordinator.
    ///
    /// # Errors
    ///
    /// Returns an error of class `Retry` if fewer than `k` shards can be read from their recorded
    /// locations.
    pub fn read_unverified_shards(
        &self,
        committed: &CommittedVersion,
        stripe: StripeIndex,
        exclude: &BTreeSet<ShardIndex>,
    ) -> impl Future<Output = Result<Vec<(ShardHeader, Bytes)>, RequestError>> {
        shards::read_unverified_shards(&self.cluster, committed, stripe, exclude)
    }

    /// Returns the `k` data shards of a stripe, decoded from the intact chunks of all its shards.
    /// The conditions of [`Coordinator::read_unverified_shards`] apply.
    ///
    /// # Errors
    ///
    /// Returns an error of class `Retry` if some chunk is intact in fewer than `k` reachable shards.
    pub fn salvage_data_shards(
        &self,
        committed: &CommittedVersion,
        stripe: StripeIndex,
    ) -> impl Future<Output = Result<Vec<Bytes>, RequestError>> {
        shards::salvage_data_shards(&self.cluster, committed, stripe)
    }

    /// Reads and verifies one complete shard from a specific volume, and returns it with its
    /// header.
    ///
    /// This waits for memory. To avoid deadlock, the caller must not retain bytes from other reads
    /// of this coordinator.
    ///
    /// # Errors
    ///
    /// Returns the volume's error, or an error of class `Corrupt` if the shard fails verification.
    pub fn read_shard(
        &self,
        committed: &CommittedVersion,
        stripe: StripeIndex,
        shard: ShardIndex,
        volume: VolumeId,
    ) -> impl Future<Output = Result<(ShardHeader, Bytes), RequestError>> {
        shards::read_shard(&self.cluster, committed, stripe, shard, volume)
    }
}

/// Waits for key rotations and rewraps all data keys with the new generation, for as long as the
/// process runs. Only the leader can verify a rewrapped key, so nothing is done while `is_leader`
/// returns false.
pub async fn rewrap_after_key_rotations(coordinator: Coordinator, is_leader: impl Fn() -> bool) {
    rewrap::rewrap_after_rotations(coordinator.committer, is_leader).await;
}

/// Fills in the decrypted details of a version. If decryption fails, the details stay `None`, and
/// an attempt to read the content reports the cause.
///
/// A missing key generation is an error, because the version is intact. Callers would otherwise
/// treat it as corrupt and omit it from their results.
fn with_decrypted_details(
    keyring: Option<&Keyring>,
    mut committed: CommittedVersion,
) -> Result<CommittedVersion, RequestError> {
    if let Some(keyring) = keyring {
        keyring.check_generations(committed.commit.encryption.generations())?;
    }
    let details = keyring.map(|keyring| keyring.decrypt_details(&committed.commit));
    committed.details = details.and_then(|details| {
        let log_error = |error: &pacsvault_keys::Error| {
            tracing::warn!(instance = %committed.commit.write_id, %error, "cannot decrypt object metadata");
        };
        details.inspect_err(log_error).ok().map(Arc::new)
    });
    Ok(committed)
}
