//! Snapshot transfer: the checkpoints that a leader retains for its followers, and the download on
//! a follower. A checkpoint here is a point-in-time copy of the state store's files.
//!
//! # Invariants
//!
//! - A stopped replica offers no snapshot, because its state may be incorrect.
//! - At most [`RETAINED_MAX`] checkpoints are retained. Each expires [`IDLE_MAX`] after its last
//!   use.
//! - A receiver fetches one snapshot at a time, in chunks of at most [`CHUNK_BYTES_MAX`], with at
//!   most [`CHUNKS_IN_FLIGHT`] in memory. The received data survives a restart
//!   (`CheckpointInstaller`).
//! - A store failure stops the replica, and no operation is retried on that store.
//! - Every file that is fetched from its beginning is verified against its digest before the state
//!   is modified. `CheckpointInstaller::finish` verifies all files again.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, stream};
use pacsvault_model::wire::v1;
use pacsvault_ports::{
    crash,
    env::{MonoTime, SharedEnv, blocking},
    kv::{Checkpoint, CheckpointFile, CheckpointInstaller, InstallError, KvError},
    peer::{Class, ErrorCode, Peer, PeerExt, RequestError, Target},
};
use parking_lot::{Mutex, MutexGuard};

use crate::{
    options::CHUNK_BYTES_MAX,
    state::{SnapshotData, State},
    types::{LogId, SnapshotMeta},
};

/// The maximum number of retained checkpoints: one that is being fetched and one newer checkpoint.
pub const RETAINED_MAX: usize = 2;
/// How long a checkpoint is retained after its last use.
pub const IDLE_MAX: Duration = Duration::from_secs(120);
/// A sweep releases a checkpoint if no follower has responded about it for this long. During a
/// transfer, the follower responds several times per second.
const UNFETCHED_MAX: Duration = Duration::from_secs(5);
/// The number of concurrent chunk requests. 8 MiB in flight sustain 100 MB/s at a round-trip time
/// of 80 ms.
pub const CHUNKS_IN_FLIGHT: usize = 8;
/// The pause after a chunk of the maximum size. It limits a transfer to 50 MiB/s, because the
/// leader's disk and link also serve every write.
const CHUNK_PAUSE: Duration = Duration::from_millis(20);
const CHUNK_DEADLINE: Duration = Duration::from_secs(30);

struct RetainedCheckpoint {
    checkpoint: Arc<dyn Checkpoint>,
    meta: SnapshotMeta,
    last_used: MonoTime,
    /// Like `last_used`, but not renewed by offers, which continue while a follower is unreachable.
    last_fetched: MonoTime,
}

/// The checkpoints that are retained for followers to fetch.
pub(crate) struct Checkpoints {
    state: Arc<State>,
    env: SharedEnv,
    retained: Mutex<BTreeMap<String, RetainedCheckpoint>>,
}

fn total_bytes(files: &[CheckpointFile]) -> u64 {
    files
        .iter()
        .map(|file| file.len_bytes)
        .fold(0, u64::saturating_add)
}

fn snapshot_unavailable(id: &str) -> RequestError {
    RequestError::new(
        Class::Retry,
        ErrorCode::ReplicationStalled,
        format!("snapshot {id} is no longer available; wait for the leader to offer a new one"),
    )
}

/// Converts a failed installation to a request error. Stops the replica if the store failed.
fn install_error(state: &State, error: InstallError) -> RequestError {
    match error {
        InstallError::Store(error) => state.store_failed(&error),
        InstallError::Invalid(_) => {
            RequestError::new(Class::Bug, ErrorCode::Internal, error.to_string())
        }
    }
}

impl Checkpoints {
    pub(crate) fn new(state: Arc<State>, env: SharedEnv) -> Self {
        Self {
            state,
            env,
            retained: Mutex::default(),
        }
    }

    fn retained(&self) -> MutexGuard<'_, BTreeMap<String, RetainedCheckpoint>> {
        let mut retained = self.retained.lock();
        let now = self.env.now();
        self.release(&mut retained, |_, entry| {
            now.0.saturating_sub(entry.last_used.0) >= IDLE_MAX
        });
        retained
    }

    /// Drops the selected checkpoints on a blocking thread. Dropping a checkpoint removes its
    /// files, which on a stalled disk would block the caller and every user of the lock.
    fn release(
        &self,
        retained: &mut BTreeMap<String, RetainedCheckpoint>,
        is_selected: impl Fn(&str, &RetainedCheckpoint) -> bool,
    ) {
        for (id, entry) in std::mem::take(retained) {
            if is_selected(&id, &entry) {
                self.env.run_blocking(Box::new(move || drop(entry)));
            } else {
                retained.insert(id, entry);
            }
        }
    }

    /// Returns the total size of the files of checkpoint `id`, if it is still retained.
    pub(crate) fn size_bytes(&self, id: &str) -> Option<u64> {
        self.touch(id)
            .map(|checkpoint| total_bytes(checkpoint.files()))
    }

    /// Drops the checkpoints that no transfer is using, which removes their files in the
    /// background.
    pub(crate) fn release_unused(&self) {
        let now = self.env.now();
        self.release(&mut self.retained(), |_, entry| {
            now.0.saturating_sub(entry.last_fetched.0) >= UNFETCHED_MAX
        });
    }

    fn touch(&self, id: &str) -> Option<Arc<dyn Checkpoint>> {
        let now = self.env.now();
        let mut retained = self.retained();
        let entry = retained.get_mut(id)?;
        entry.last_used = now;
        entry.last_fetched = now;
        Some(entry.checkpoint.clone())
    }

    /// Returns the ID and metadata of a checkpoint that covers at least `min_log_id`. A retained
    /// checkpoint is preferred, so that an interrupted transfer can resume.
    pub(crate) async fn offer(
        &self,
        min_log_id: Option<LogId>,
    ) -> Result<(String, SnapshotMeta), RequestError> {
        self.state.ensure_running()?;
        let now = self.env.now();
        let usable = self
            .retained()
            .iter_mut()
            .rev()
            .find(|(_, entry)| entry.meta.last_log_id >= min_log_id)
            .map(|(id, entry)| {
                entry.last_used = now;
                (id.clone(), entry.meta.clone())
            });
        if let Some(offer) = usable {
            return Ok(offer);
        }
        let state = self.state.clone();
        let result = blocking(self.env.as_ref(), move || state.checkpoint())
            .await
            .ok_or_else(RequestError::shutting_down)?;
        let (meta, checkpoint) =
            result.map_err(|error: KvError| self.state.store_failed(&error))?;
        let (term, index) = meta
            .last_log_id
            .map_or((0, 0), |id| (id.leader_id.term, id.index));
        // IDs sort by log index. The random part distinguishes checkpoints that two processes took
        // at the same position, because their files may differ.
        let id = format!("{index:020}-{term}-{:016x}", self.env.random());
        let mut retained = self.retained();
        while retained.len() >= RETAINED_MAX {
            let Some(oldest) = retained
                .iter()
                .min_by_key(|(_, entry)| entry.last_used)
                .map(|(id, _)| id.clone())
            else {
                break;
            };
            self.release(&mut retained, |id, _| id == oldest);
        }
        retained.insert(
            id.clone(),
            RetainedCheckpoint {
                checkpoint,
                meta: meta.clone(),
                last_used: self.env.now(),
                last_fetched: self.env.now(),
            },
        );
        Ok((id, meta))
    }

    /// Postpones the expiry of checkpoint `id`. Returns `false` if it is no longer retained.
    pub(crate) fn keep_alive(&self, id: &str) -> bool {
        self.touch(id).is_some()
    }

    pub(crate) async fn files(&self, id: &str) -> Result<Vec<CheckpointFile>, RequestError> {
        self.state.ensure_running()?;
        let checkpoint = self.touch(id).ok_or_else(|| snapshot_unavailable(id))?;
        blocking(self.env.as_ref(), move || checkpoint.files().to_vec())
            .await
            .ok_or_else(RequestError::shutting_down)
    }

    pub(crate) async fn read(
        &self,
        id: &str,
        name: String,
        offset: u64,
        len: u32,
    ) -> Result<Bytes, RequestError> {
        self.state.ensure_running()?;
        let checkpoint = self.touch(id).ok_or_else(|| snapshot_unavailable(id))?;
        if checkpoint
            .files()
            .binary_search_by(|file| file.name.cmp(&name))
            .is_err()
        {
            return Err(snapshot_unavailable(id));
        }
        let len = usize::try_from(len.min(CHUNK_BYTES_MAX)).unwrap_or(0);
        let result = blocking(self.env.as_ref(), move || {
            checkpoint.read(&name, offset, len)
        })
        .await;
        result
            .ok_or_else(RequestError::shutting_down)?
            .map(Bytes::from)
            .map_err(|error| self.state.store_failed(&error))
    }
}

/// Downloads one snapshot from the leader.
pub(crate) struct SnapshotDownload {
    pub(crate) state: Arc<State>,
    pub(crate) env: SharedEnv,
    pub(crate) peer: Arc<dyn Peer>,
    pub(crate) from: Target,
    pub(crate) id: String,
    /// The size of each request, from 1 to [`CHUNK_BYTES_MAX`].
    pub(crate) chunk_bytes: u32,
}

impl SnapshotDownload {
    /// Fetches all files. After each chunk, calls `progress` with the total bytes received, and
    /// aborts if it returns `false`.
    pub(crate) async fn run(
        &self,
        progress: impl Fn(u64) -> bool + Send + Sync,
    ) -> Result<SnapshotData, RequestError> {
        let files = self
            .peer
            .invoke(
                &self.from,
                v1::SnapshotFilesRequest {
                    id: self.id.clone(),
                },
                CHUNK_DEADLINE,
            )
            .await?;
        tracing::info!(
            snapshot = self.id,
            from = self
                .from
                .name
                .as_ref()
                .map_or(self.from.address.as_str(), |name| name.as_str()),
            size_bytes = total_bytes(&files),
            "receiving a catalog snapshot"
        );
        let state = self.state.clone();
        let id = self.id.clone();
        let started = blocking(self.env.as_ref(), move || state.begin_install(&id)).await;
        let mut installer = started
            .ok_or_else(RequestError::shutting_down)?
            .map_err(|error| self.state.store_failed(&error))?;
        let mut completed_bytes = 0_u64;
        for file in &files {
            installer = self
                .fetch_file(installer, file, |bytes| progress(completed_bytes + bytes))
                .await?;
            completed_bytes += file.len_bytes;
        }
        Ok(SnapshotData::Received { installer, files })
    }

    async fn fetch_file(
        &self,
        installer: Box<dyn CheckpointInstaller>,
        file: &CheckpointFile,
        progress: impl Fn(u64) -> bool + Send + Sync,
    ) -> Result<Box<dyn CheckpointInstaller>, RequestError> {
        let start = installer
            .received(&file.name)
            .map_err(|error| install_error(&self.state, error))?;
        if start > 0 {
            pacsvault_model::sometimes!("recovery: snapshot transfer resumed");
        }
        // The peer states the length, so the requests are created only as they are needed.
        let offsets = (start..file.len_bytes).step_by(self.chunk_bytes as usize);
        let mut chunks = stream::iter(offsets)
            .map(|offset| self.fetch_chunk(file, offset))
            .buffered(CHUNKS_IN_FLIGHT);
        let mut installer = if file.len_bytes == 0 {
            self.write(installer, file, 0, Bytes::new()).await?
        } else {
            installer
        };
        let mut hasher = (start == 0).then(blake3::Hasher::new);
        let mut offset = start;
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk?;
            if let Some(hasher) = &mut hasher {
                hasher.update(&chunk);
            }
            let len = chunk.len() as u64;
            installer = self.write(installer, file, offset, chunk).await?;
            offset += len;
            if len == u64::from(CHUNK_BYTES_MAX) {
                self.env.sleep(CHUNK_PAUSE).await;
            }
            if !progress(offset) {
                return Err(RequestError::new(
                    Class::Retry,
                    ErrorCode::ReplicationStalled,
                    "the snapshot was superseded by a newer one",
                ));
            }
        }
        if hasher.is_some_and(|hasher| *hasher.finalize().as_bytes() != file.digest) {
            return Err(self.discard(&file.name).await);
        }
        Ok(installer)
    }

    fn fetch_chunk(
        &self,
        file: &CheckpointFile,
        offset: u64,
    ) -> impl Future<Output = Result<Bytes, RequestError>> + Send + use<> {
        let chunk_len = u32::try_from(file.len_bytes - offset)
            .unwrap_or(u32::MAX)
            .min(self.chunk_bytes);
        let id = self.id.clone();
        let name = file.name.clone();
        let peer = self.peer.clone();
        let from = self.from.clone();
        async move {
            let request = v1::SnapshotReadRequest {
                id,
                name,
                offset_bytes: offset,
                len_bytes: chunk_len,
            };
            let chunk = peer.invoke(&from, request, CHUNK_DEADLINE).await?;
            if chunk.len() as u64 == u64::from(chunk_len) {
                Ok(chunk)
            } else {
                Err(unexpected_response("SnapshotRead"))
            }
        }
    }

    async fn write(
        &self,
        mut installer: Box<dyn CheckpointInstaller>,
        file: &CheckpointFile,
        offset: u64,
        chunk: Bytes,
    ) -> Result<Box<dyn CheckpointInstaller>, RequestError> {
        let name = file.name.clone();
        let state = self.state.clone();
        let written = blocking(self.env.as_ref(), move || {
            // CRASH(consensus.7): a chunk may be lost or torn. The store reports how much it has
            // received, and each file's digest is verified before the state is replaced.
            crash::point("consensus.7");
            state.ensure_running()?;
            installer
                .write(&name, offset, &chunk)
                .map(|()| installer)
                .map_err(|error| install_error(&state, error))
        });
        written.await.ok_or_else(RequestError::shutting_down)?
    }

    /// Discards all received data, because the file `name` is corrupt.
    async fn discard(&self, name: &str) -> RequestError {
        let state = self.state.clone();
        // Beginning an installation with another ID discards the current one. A failure here
        // surfaces when the next transfer begins.
        let _ = blocking(self.env.as_ref(), move || {
            state.begin_install("discarded").map(drop)
        })
        .await;
        RequestError::new(
            Class::Corrupt,
            ErrorCode::ReplicationStalled,
            format!("checksum mismatch in received snapshot file {name}"),
        )
    }
}

fn unexpected_response(request: &str) -> RequestError {
    RequestError::new(
        Class::Bug,
        ErrorCode::Internal,
        format!("unexpected response to a {request} request"),
    )
}
