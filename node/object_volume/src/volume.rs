//! The operations of a volume in object storage, and the task that checks its bucket.
//!
//! # Delayed deletions
//!
//! A deletion that timed out may reach the provider after a later upload of the same shard, and
//! would then destroy a shard that was acknowledged. Such a shard is therefore not accepted again
//! until the signature of the deletion has expired. This state does not survive a restart. In that
//! case, the next listing or read finds the loss.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, future::try_join, stream};
use metrics::gauge;
use pacsvault_keys::object_store::ObjectStoreKey;
use pacsvault_model::{
    checksum::verify_chunks,
    health::{SpaceLimits, report::ScrubStatus},
    ids::{Digest, Incarnation, LogIndex, VolumeId, WriteId},
    layout::VolumeState,
    limits::CHUNK_BYTES,
    merkle,
    shard::{DurableShard, ShardHeader, ShardId},
};
use pacsvault_ports::{
    BoxFuture,
    env::{SharedEnv, blocking},
    peer::{ErrorCode, ShardData, VolumeStatus, Warning},
    task,
};
use pacsvault_volume::{Error, Purpose, ShardVolume, VerifiedShard, format::check_shard_data};
use parking_lot::Mutex;

use crate::{
    Failure, FailureKind, ObjectStore, Options,
    budget::{Account, EgressUsage},
    client::Client,
    format::{self, OBJECT_BYTES_MAX, SHARD_DIRECTORY, TRAILER_BYTES_MAX},
    identity,
    index::Index,
};

/// The state file that carries the day's egress across restarts.
const EGRESS_STATE_FILE: &str = "egress";
const PROBE_STATE_FILE: &str = "probe";
/// The longest pause between two checks of a bucket that is out of service.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How often the monitor looks for a reason to check the bucket early.
const MONITOR_INTERVAL: Duration = Duration::from_secs(1);
/// S3 rejects a request whose signature is older than 15 minutes.
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(15 * 60);
const CONCURRENT_DELETIONS_MAX: usize = 16;
/// The number of cached headers. A read without one needs a second request.
const CACHED_HEADERS_MAX: usize = 1_024;
/// The share of the capacity that only repair can use.
const RESERVE_PERCENT: u64 = 1;

/// A volume in object storage. Clones refer to the same volume.
#[derive(Clone)]
pub struct ObjectVolume(Arc<Shared>);

struct Shared {
    id: VolumeId,
    /// Only open packs use epochs, and they are always on disks, so one value per run is enough.
    epoch: u64,
    key: ObjectStoreKey,
    options: Options,
    env: SharedEnv,
    client: Client,
    index: Mutex<Index>,
    /// The time at which the latest complete listing started.
    listed_at: Mutex<Option<Duration>>,
    /// The most recently read headers, oldest first.
    headers: Mutex<VecDeque<ShardHeader>>,
    /// The usage of the egress budgets, or `None` until it has been loaded from the bucket.
    egress: Mutex<Option<EgressUsage>>,
    /// The shards whose latest read failed because their objects need a restore request.
    archived: Mutex<BTreeSet<ShardId>>,
    /// The state files that have been read or written. `None` means that the file does not exist.
    state_files: Mutex<BTreeMap<&'static str, Option<Vec<u8>>>>,
    /// The shards whose deletion may still reach the provider, with the time until which it can.
    pending_deletions: Mutex<BTreeMap<ShardId, Duration>>,
}

impl ObjectVolume {
    /// Returns the ID of the volume in `store`, or `None` if the prefix is unused.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unreachable, or contains objects that `key` cannot decrypt.
    pub async fn find(
        store: Arc<dyn ObjectStore>,
        key: &ObjectStoreKey,
        options: &Options,
        env: SharedEnv,
    ) -> Result<Option<VolumeId>, Failure> {
        identity::identify(&Client::new(store, env, options), key).await
    }

    /// Returns the ID of the volume in `store`, and creates a volume for `creator` if the prefix is
    /// unused. This also tests that the bucket accepts writes.
    ///
    /// # Errors
    ///
    /// Fails if the bucket is unreachable, unsuitable, or contains objects that `key` cannot decrypt.
    pub async fn find_or_create(
        store: Arc<dyn ObjectStore>,
        key: &ObjectStoreKey,
        options: &Options,
        creator: Incarnation,
        env: SharedEnv,
    ) -> Result<VolumeId, Failure> {
        let client = Client::new(store, env.clone(), options);
        let volume = identity::identify(&client, key)
            .await?
            .unwrap_or_else(|| VolumeId::created_by(creator, env.random()));
        identity::write(&client, key, volume).await?;
        Ok(volume)
    }

    /// Opens volume `id` without waiting for the bucket, so that an outage of the provider does not
    /// prevent its node from starting. The volume accepts shards once a background task has found it
    /// in the bucket. That task ends when the volume is dropped.
    pub fn open(
        id: VolumeId,
        store: Arc<dyn ObjectStore>,
        key: ObjectStoreKey,
        options: Options,
        env: SharedEnv,
    ) -> Self {
        let shared = Arc::new(Shared {
            id,
            epoch: env.random(),
            key,
            client: Client::new(store, env.clone(), &options),
            options,
            env: env.clone(),
            index: Mutex::default(),
            listed_at: Mutex::default(),
            headers: Mutex::default(),
            egress: Mutex::default(),
            archived: Mutex::default(),
            state_files: Mutex::default(),
            pending_deletions: Mutex::default(),
        });
        let weak_shared = Arc::downgrade(&shared);
        env.clone()
            .spawn(task::background("object store checks", async move {
                let mut next_check_at = Duration::ZERO;
                while let Some(shared) = weak_shared.upgrade() {
                    let interval = shared.options.check_interval;
                    let is_suspected = {
                        let condition = shared.client.condition();
                        condition.needs_check && condition.access == Some(Ok(()))
                    };
                    if is_suspected || env.now().0 >= next_check_at {
                        let pause = match shared.check_access().await {
                            Ok(()) => interval,
                            Err(_) => interval.min(RECHECK_INTERVAL),
                        };
                        let rejects_uploads = shared.client.condition().upload_failure.is_some();
                        if rejects_uploads {
                            // Success clears the failure.
                            drop(shared.probe_upload().await);
                        }
                        shared.save_egress().await;
                        // The failures of these requests must not cause another check immediately.
                        shared.client.condition().needs_check = false;
                        next_check_at = env.now().0 + pause;
                    }
                    drop(shared);
                    env.sleep(interval.min(MONITOR_INTERVAL)).await;
                }
            }));
        Self(shared)
    }
}

impl Shared {
    fn error(&self, code: ErrorCode, reason: impl ToString) -> Error {
        Error::ObjectStore {
            volume: self.id,
            bucket: self.options.bucket.as_str().into(),
            code,
            reason: reason.to_string().into(),
        }
    }

    fn request_error(&self, failure: &Failure) -> Error {
        self.error(failure.kind.code(), failure)
    }

    fn corrupt(&self, shard: ShardId, offset_bytes: u64) -> Error {
        Error::Corrupt {
            shard,
            volume: self.id,
            offset_bytes,
        }
    }

    /// Checks that the bucket still contains this volume, and records the result.
    async fn check_access(&self) -> Result<(), Failure> {
        let mut result = match identity::identify(&self.client, &self.key).await {
            Ok(Some(volume)) if volume == self.id => Ok(()),
            Ok(Some(other)) => Err(Failure::new(
                FailureKind::Foreign,
                format!("it contains volume {other} instead of {}", self.id),
            )),
            Ok(None) => Err(Failure::new(
                FailureKind::VolumeMissing,
                "all objects of the volume have been deleted",
            )),
            Err(failure) => Err(failure),
        };
        if result.is_ok() && self.egress.lock().is_none() {
            result = self.load_state(EGRESS_STATE_FILE).await.map(|saved| {
                let usage = saved.and_then(|bytes| EgressUsage::decode(&bytes));
                self.egress.lock().get_or_insert(usage.unwrap_or_default());
            });
        }
        if result
            .as_ref()
            .is_err_and(|failure| failure.kind == FailureKind::VolumeMissing)
        {
            // If the bucket is restored, it may have only some of the objects.
            *self.listed_at.lock() = None;
            *self.index.lock() = Index::default();
            self.headers.lock().clear();
        }
        let mut condition = self.client.condition();
        let previous = condition.access.replace(result.clone());
        condition.needs_check = false;
        match (&result, previous) {
            (Err(failure), None | Some(Ok(()))) => {
                tracing::warn!(volume = %self.id, code = %failure.kind.code(), reason = %failure, "volume in object storage is out of service");
            }
            (Ok(()), Some(Err(_))) => {
                tracing::info!(volume = %self.id, "volume in object storage is in service again");
            }
            (Ok(()), None | Some(Ok(()))) | (Err(_), Some(Err(_))) => {}
        }
        result
    }

    /// Fails unless the latest check found this volume in the bucket.
    async fn require_access(&self) -> Result<(), Error> {
        let access = self.client.condition().access.clone();
        let result = match access {
            Some(result) => result,
            None => self.check_access().await,
        };
        result.map_err(|failure| self.request_error(&failure))
    }

    /// Tests whether the bucket accepts uploads and discards the content that they replace.
    async fn probe_upload(&self) -> Result<(), Error> {
        self.save_state(PROBE_STATE_FILE, Vec::new()).await
    }

    async fn save_egress(&self) {
        let Some(usage) = *self.egress.lock() else {
            return;
        };
        for account in Account::ALL {
            let remaining_bytes = usage.remaining_bytes(account, &self.options, self.env.wall());
            gauge!(
                "pacsvault_object_store_egress_budget_remaining_bytes",
                "bucket" => self.options.bucket.clone(),
                "purpose" => account.name(),
            )
            .set(remaining_bytes as f64);
        }
        let saved = self
            .state_files
            .lock()
            .get(EGRESS_STATE_FILE)
            .cloned()
            .flatten();
        if saved
            .and_then(|bytes| EgressUsage::decode(&bytes))
            .unwrap_or_default()
            != usage
        {
            // A failure becomes a warning, and the next check tries again.
            drop(self.save_state(EGRESS_STATE_FILE, usage.encode()).await);
        }
    }

    /// Charges a background read. The first one after an upload verifies it, and is free.
    async fn charge(&self, account: Account, id: ShardId, bytes: u64) -> Result<(), Error> {
        self.require_access().await?;
        if account == Account::Repair && self.index.lock().take_read_back(id) {
            return Ok(());
        }
        let is_allowed = self
            .egress
            .lock()
            .as_mut()
            .is_some_and(|usage| usage.charge(account, bytes, &self.options, self.env.wall()));
        if is_allowed {
            return Ok(());
        }
        // Scrubbing is expected to use its entire budget.
        if account == Account::Repair {
            self.client
                .condition()
                .record_deferred_read(self.env.now().0);
        }
        let reason = format!(
            "the daily {} egress budget of {} bytes is exhausted",
            account.name(),
            account.limit_bytes(&self.options)
        );
        Err(self.error(ErrorCode::EgressBudget, reason))
    }

    async fn load_state(&self, name: &'static str) -> Result<Option<Vec<u8>>, Failure> {
        if let Some(cached) = self.state_files.lock().get(name) {
            return Ok(cached.clone());
        }
        let object = format::state_name(name);
        let value = match self.client.get(&object, None).await {
            Ok(bytes) => format::decrypt(&self.key, &object, &bytes)
                .filter(|(volume, _)| *volume == self.id)
                .map(|(_, value)| value),
            Err(failure) if failure.kind == FailureKind::NotFound => None,
            Err(failure) => return Err(failure),
        };
        Ok(self.state_files.lock().entry(name).or_insert(value).clone())
    }

    async fn save_state(&self, name: &'static str, value: Vec<u8>) -> Result<(), Error> {
        self.require_access().await?;
        let object = format::state_name(name);
        let content = format::encrypt(&self.key, &object, self.id, &value);
        let saved = self.client.put(&object, vec![content.into()]).await;
        saved.map_err(|failure| self.request_error(&failure))?;
        self.state_files.lock().insert(name, Some(value));
        Ok(())
    }

    fn forget(&self, id: ShardId) -> bool {
        self.archived.lock().remove(&id);
        self.headers.lock().retain(|header| header.id != id);
        self.index.lock().remove(id)
    }

    /// Converts the failure of a request for a shard.
    async fn read_error(&self, id: ShardId, failure: Failure) -> Error {
        match failure.kind {
            FailureKind::NotFound => {
                // A bucket that was emptied responds in the same way.
                if let Err(failure) = self.check_access().await {
                    return self.request_error(&failure);
                }
                if self.forget(id) {
                    // Whatever deleted this object may have deleted others.
                    self.index.lock().is_outdated = true;
                }
                Error::NotFound {
                    shard: id,
                    volume: self.id,
                }
            }
            FailureKind::TooShort => self.corrupt(id, 0),
            FailureKind::Throttled
            | FailureKind::Unreachable
            | FailureKind::Denied
            | FailureKind::VolumeMissing
            | FailureKind::Foreign => self.request_error(&failure),
            FailureKind::Unsupported => {
                self.archived.lock().insert(id);
                self.request_error(&failure)
            }
        }
    }

    async fn object_bytes(&self, id: ShardId) -> Result<u64, Error> {
        let known = self.index.lock().object_bytes(id);
        let size_bytes = match known {
            Some(size_bytes) => size_bytes,
            None => match self.client.head(&format::shard_name(id)).await {
                Ok(info) => {
                    self.index.lock().insert(id, &info, false);
                    info.size_bytes
                }
                Err(failure) => return Err(self.read_error(id, failure).await),
            },
        };
        if size_bytes > OBJECT_BYTES_MAX {
            return Err(self.corrupt(id, 0));
        }
        Ok(size_bytes)
    }

    async fn fetch(&self, id: ShardId, range: Range<u64>) -> Result<Bytes, Error> {
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        match self.client.get(&format::shard_name(id), Some(range)).await {
            Ok(bytes) => {
                self.archived.lock().remove(&id);
                Ok(bytes)
            }
            Err(failure) => Err(self.read_error(id, failure).await),
        }
    }

    fn decode_header(
        &self,
        id: ShardId,
        tail: &[u8],
        object_bytes: u64,
    ) -> Result<ShardHeader, Error> {
        let (_, header) = format::decode_trailer(&self.key, id, tail, object_bytes)
            .filter(|(volume, _)| *volume == self.id)
            .ok_or_else(|| self.corrupt(id, 0))?;
        let mut headers = self.headers.lock();
        headers.retain(|cached| cached.id != id);
        if headers.len() >= CACHED_HEADERS_MAX {
            headers.pop_front();
        }
        headers.push_back(header.clone());
        Ok(header)
    }

    /// Reads and verifies the chunks that cover `wanted`, and charges them to `account`.
    async fn read(
        &self,
        id: ShardId,
        wanted: Range<u64>,
        account: Option<Account>,
    ) -> Result<ShardData, Error> {
        let object_bytes = self.object_bytes(id).await?;
        let chunk_bytes = CHUNK_BYTES as u64;
        let start = wanted.start.min(object_bytes) / chunk_bytes * chunk_bytes;
        let end = if wanted.is_empty() {
            start
        } else {
            wanted
                .end
                .min(object_bytes)
                .next_multiple_of(chunk_bytes)
                .min(object_bytes)
        };
        if let Some(account) = account {
            self.charge(account, id, end - start).await?;
        }
        let tail_start = object_bytes.saturating_sub(TRAILER_BYTES_MAX);
        let cached = self
            .headers
            .lock()
            .iter()
            .rev()
            .find(|header| header.id == id)
            .cloned();
        let (header, bytes) = match cached {
            _ if end == object_bytes && start <= tail_start => {
                let bytes = self.fetch(id, start..end).await?;
                (self.decode_header(id, &bytes, object_bytes)?, bytes)
            }
            Some(header) => (header, self.fetch(id, start..end).await?),
            None => {
                let tail = self.fetch(id, tail_start..object_bytes);
                let (tail, bytes) = try_join(tail, self.fetch(id, start..end)).await?;
                (self.decode_header(id, &tail, object_bytes)?, bytes)
            }
        };
        let shard_bytes = header.shard_bytes();
        if wanted.start > shard_bytes {
            return Err(Error::Range {
                shard: id,
                shard_bytes,
                offset_bytes: wanted.start,
            });
        }
        let data_bytes = usize::try_from(shard_bytes - start).unwrap_or(usize::MAX);
        let mut data = Vec::from(bytes);
        data.truncate(data_bytes);
        self.key
            .apply_keystream(&format::shard_name(id), &header.digest, start, &mut data);
        let data = Bytes::from(data);
        let first_chunk = usize::try_from(start / chunk_bytes).unwrap_or(usize::MAX);
        verify_chunks(&data, first_chunk, &header.chunk_crcs)
            .map_err(|chunk| self.corrupt(id, chunk as u64 * chunk_bytes))?;
        Ok(ShardData {
            header,
            offset_bytes: start,
            data,
        })
    }

    async fn verify(&self, id: ShardId, account: Account) -> Result<VerifiedShard, Error> {
        let ShardData { header, data, .. } = self.read(id, 0..u64::MAX, Some(account)).await?;
        let digest = blocking(self.env.as_ref(), move || Digest::of(&data)).await;
        let digest = digest.ok_or(Error::Closed { volume: self.id })?;
        let root =
            merkle::root_from_path(digest, id.shard, header.code.total(), &header.merkle_path)
                .filter(|_| digest == header.digest)
                .ok_or_else(|| self.corrupt(id, 0))?;
        Ok(VerifiedShard { header, root })
    }

    fn free_bytes(&self) -> u64 {
        self.options
            .capacity_bytes
            .saturating_sub(self.index.lock().used_bytes())
    }

    fn reserve_bytes(&self, purpose: Purpose) -> u64 {
        match purpose {
            Purpose::Client => self.options.capacity_bytes / 100 * RESERVE_PERCENT,
            Purpose::Repair => 0,
        }
    }

    /// Returns the header of a shard that is about to be written, if an intact one is stored.
    async fn stored_header(&self, id: ShardId) -> Result<Option<ShardHeader>, Error> {
        let is_listed = self.index.lock().object_bytes(id).is_some();
        if !is_listed && self.listed_at.lock().is_some() {
            return Ok(None);
        }
        match self.read(id, 0..0, None).await {
            Ok(stored) => Ok(Some(stored.header)),
            Err(Error::NotFound { .. } | Error::Corrupt { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn put(
        &self,
        header: ShardHeader,
        data: Bytes,
        purpose: Purpose,
    ) -> Result<DurableShard, Error> {
        let id = header.id;
        check_shard_data(&header, &data)
            .map_err(|reason| Error::Malformed { shard: id, reason })?;
        self.require_access().await?;
        let deletion_ends_at = self.pending_deletions.lock().get(&id).copied();
        if deletion_ends_at.is_some_and(|ends_at| self.env.now().0 < ends_at) {
            let reason = format!("an earlier deletion of shard {id} may still take effect");
            return Err(self.error(ErrorCode::VolumeBusy, reason));
        }
        let key = self.key.clone();
        let expected_digest = header.digest;
        let encrypt = move || {
            (Digest::of(&data) == expected_digest).then(|| {
                let mut encrypted = Vec::from(data);
                key.apply_keystream(&format::shard_name(id), &expected_digest, 0, &mut encrypted);
                Bytes::from(encrypted)
            })
        };
        let encrypted = blocking(self.env.as_ref(), encrypt).await;
        let data = encrypted
            .ok_or(Error::Closed { volume: self.id })?
            .ok_or(Error::Malformed {
                shard: id,
                reason: "the data does not match the digest",
            })?;
        let header = match self.stored_header(id).await? {
            Some(stored) if stored.digest != header.digest => {
                return Err(Error::Conflict { shard: id });
            }
            // The stored data may be damaged, so it is replaced with the same bytes.
            Some(stored) => stored,
            None => header,
        };
        let free_bytes = self.free_bytes();
        let reserve_bytes = self.reserve_bytes(purpose);
        let replaced_bytes = self.index.lock().object_bytes(id).unwrap_or(0);
        if free_bytes.saturating_add(replaced_bytes) < reserve_bytes + data.len() as u64 {
            return Err(Error::Full {
                volume: self.id,
                free_bytes,
                reserve_bytes,
            });
        }
        let trailer = format::encode_trailer(&self.key, self.id, &header);
        let uploaded = self
            .client
            .put(&format::shard_name(id), vec![data, trailer])
            .await;
        let info = uploaded.map_err(|failure| self.request_error(&failure))?;
        self.headers.lock().retain(|cached| cached.id != id);
        self.index.lock().insert(id, &info, true);
        Ok(DurableShard {
            id,
            volume: self.id,
            digest: header.digest,
            epoch: self.epoch,
        })
    }

    /// Returns whether the shard was listed.
    async fn delete(&self, id: ShardId) -> Result<bool, Error> {
        self.require_access().await?;
        let now = self.env.now().0;
        let is_first_attempt = {
            let mut pending = self.pending_deletions.lock();
            pending.retain(|_, ends_at| now < *ends_at);
            pending
                .insert(id, now + self.options.request_timeout + SIGNATURE_LIFETIME)
                .is_none()
        };
        let deleted = self.client.delete(&format::shard_name(id)).await;
        let may_take_effect = deleted
            .as_ref()
            .is_err_and(|failure| failure.kind == FailureKind::Unreachable);
        if is_first_attempt && !may_take_effect {
            self.pending_deletions.lock().remove(&id);
        }
        deleted.map_err(|failure| self.request_error(&failure))?;
        Ok(self.forget(id))
    }

    /// Lists the bucket, and returns the shards whose objects have changed.
    async fn relist(&self) -> Result<Vec<ShardId>, Failure> {
        let started_at = self.env.now().0;
        self.check_access().await?;
        self.index.lock().is_outdated = false;
        let mut after_name: Option<String> = None;
        let mut after_id = None;
        loop {
            let requested_at = self.index.lock().begin_page();
            let objects = self
                .client
                .list(SHARD_DIRECTORY, after_name.as_deref())
                .await?;
            let last_name = objects.last().map(|info| info.name.clone());
            if last_name.is_some() && last_name <= after_name {
                let detail = "its listings are not in the order of the object names";
                return Err(Failure::new(FailureKind::Unsupported, detail));
            }
            let page: BTreeMap<_, _> = objects
                .into_iter()
                .filter_map(|info| Some((format::parse_shard_name(&info.name)?, info)))
                .filter(|(id, _)| Some(*id) > after_id)
                .collect();
            // A page that has only unrelated objects does not end the listing.
            if last_name.is_none() || !page.is_empty() {
                self.index.lock().merge_page(requested_at, after_id, &page);
            }
            if last_name.is_none() {
                *self.listed_at.lock() = Some(started_at);
                return Ok(std::mem::take(&mut self.index.lock().altered));
            }
            after_name = last_name;
            after_id = page.last_key_value().map(|(id, _)| *id).or(after_id);
        }
    }
}

impl ShardVolume for ObjectVolume {
    fn id(&self) -> VolumeId {
        self.0.id
    }

    fn epoch(&self) -> u64 {
        self.0.epoch
    }

    fn put(
        &self,
        header: ShardHeader,
        data: Bytes,
        purpose: Purpose,
    ) -> BoxFuture<'static, Result<DurableShard, Error>> {
        let shared = self.0.clone();
        Box::pin(async move { shared.put(header, data, purpose).await })
    }

    fn delete(
        &self,
        ids: Vec<ShardId>,
        _authority: LogIndex,
    ) -> BoxFuture<'static, Result<u64, Error>> {
        let shared = self.0.clone();
        let deletions = stream::iter(ids).map(move |id| {
            let shared = shared.clone();
            async move { shared.delete(id).await }
        });
        Box::pin(
            deletions
                .buffer_unordered(CONCURRENT_DELETIONS_MAX)
                .try_fold(
                    0,
                    |count, existed| async move { Ok(count + u64::from(existed)) },
                ),
        )
    }

    fn get(
        &self,
        id: ShardId,
        offset_bytes: u64,
        len_bytes: u64,
        purpose: Purpose,
    ) -> BoxFuture<'static, Result<ShardData, Error>> {
        let shared = self.0.clone();
        let range = offset_bytes..offset_bytes.saturating_add(len_bytes);
        let account = (purpose == Purpose::Repair).then_some(Account::Repair);
        Box::pin(async move { shared.read(id, range, account).await })
    }

    fn header(&self, id: ShardId) -> BoxFuture<'static, Result<ShardHeader, Error>> {
        let shared = self.0.clone();
        Box::pin(async move { Ok(shared.read(id, 0..0, None).await?.header) })
    }

    fn verify(&self, id: ShardId) -> BoxFuture<'static, Result<VerifiedShard, Error>> {
        let shared = self.0.clone();
        Box::pin(async move { shared.verify(id, Account::Repair).await })
    }

    fn scrub(&self, id: ShardId) -> BoxFuture<'static, Result<VerifiedShard, Error>> {
        let shared = self.0.clone();
        Box::pin(async move { shared.verify(id, Account::Scrub).await })
    }

    fn list(
        &self,
        after: Option<ShardId>,
        limit: usize,
    ) -> BoxFuture<'static, Result<Vec<ShardId>, Error>> {
        let shared = &self.0;
        let listed_at = *shared.listed_at.lock();
        let result = match listed_at {
            Some(_) => Ok(shared.index.lock().list(after, limit)),
            None => Err(shared.error(ErrorCode::VolumeBusy, "it has not been listed yet")),
        };
        Box::pin(std::future::ready(result))
    }

    fn refresh_index(&self, is_required: bool) -> BoxFuture<'static, Result<Vec<ShardId>, Error>> {
        let shared = self.0.clone();
        Box::pin(async move {
            let listed_at = *shared.listed_at.lock();
            let is_recent = listed_at.is_some_and(|listed_at| {
                shared.env.now().0 < listed_at + shared.options.list_interval
            });
            if is_recent && !is_required && !shared.index.lock().is_outdated {
                return Ok(Vec::new());
            }
            shared
                .relist()
                .await
                .map_err(|failure| shared.request_error(&failure))
        })
    }

    fn stored_bytes(&self, id: ShardId) -> Option<u64> {
        self.0.index.lock().object_bytes(id)
    }

    fn shards_of(&self, write_id: WriteId) -> Vec<ShardId> {
        self.0.index.lock().shards_of(write_id)
    }

    fn load_state_file(
        &self,
        name: &'static str,
    ) -> BoxFuture<'static, Result<Option<Vec<u8>>, Error>> {
        let shared = self.0.clone();
        Box::pin(async move {
            shared.require_access().await?;
            shared
                .load_state(name)
                .await
                .map_err(|failure| shared.request_error(&failure))
        })
    }

    fn save_state_file(
        &self,
        name: &'static str,
        bytes: Vec<u8>,
    ) -> BoxFuture<'static, Result<(), Error>> {
        let shared = self.0.clone();
        Box::pin(async move {
            // A bucket with versioning stores an upload before that is detected. The file may state
            // that an erasure is complete, so it must not be the upload that reveals versioning.
            shared.probe_upload().await?;
            shared.save_state(name, bytes).await
        })
    }

    fn status(&self) -> VolumeStatus {
        let shared = &self.0;
        let access = shared.client.condition().access.clone();
        let (state, reason) = match access {
            None => (
                VolumeState::Down,
                "checking the access to its bucket".to_owned(),
            ),
            Some(Err(failure)) => {
                let is_lost = failure.kind == FailureKind::VolumeMissing;
                let state = if is_lost {
                    VolumeState::Fenced
                } else {
                    VolumeState::Down
                };
                (
                    state,
                    format!("cannot use bucket {}: {failure}", shared.options.bucket),
                )
            }
            Some(Ok(())) if self.client_free_bytes() < OBJECT_BYTES_MAX => {
                (VolumeState::ReadOnly, "nearly full".to_owned())
            }
            Some(Ok(())) => match &shared.client.condition().upload_failure {
                Some(failure) => (
                    VolumeState::ReadOnly,
                    format!("its bucket rejects uploads: {failure}"),
                ),
                None => (VolumeState::Up, String::new()),
            },
        };
        let free_bytes = shared.free_bytes();
        let index = shared.index.lock();
        VolumeStatus {
            path: String::new(),
            volume: shared.id,
            state,
            reason,
            shards: index.shard_count(),
            used_bytes: index.used_bytes(),
            free_bytes,
            limits: SpaceLimits {
                reserve_bytes: shared.reserve_bytes(Purpose::Client),
                ..SpaceLimits::default()
            },
            capacity_bytes: shared.options.capacity_bytes,
            scrub: ScrubStatus::default(),
        }
    }

    fn client_free_bytes(&self) -> u64 {
        self.0
            .free_bytes()
            .saturating_sub(self.0.reserve_bytes(Purpose::Client))
    }

    fn record_damage(&self, shards: u64) {
        self.0
            .client
            .condition()
            .record_damage(shards, self.0.env.now().0);
    }

    fn warnings(&self) -> Vec<Warning> {
        let archived_count = self.0.archived.lock().len();
        self.0
            .client
            .condition()
            .warnings(archived_count, self.0.env.now().0)
    }
}
