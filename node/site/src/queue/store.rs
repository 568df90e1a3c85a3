//! The operations of the queue.
//!
//! Changes run one at a time under the `uploads` lock. The other locks are never held during I/O,
//! so listings and status reports do not wait for the disk.

use std::{
    collections::BTreeMap,
    io,
    ops::Bound,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use pacsvault_model::{
    ids::{ObjectKey, ObjectScope, WriteId},
    queue::{CHUNK_BYTES_MAX, EntryName, last_chunk_index},
    wire::{decode_framed, encode_framed, v1},
};
use pacsvault_ports::{
    disk::Disk,
    env::SharedEnv,
    peer::{Class, ErrorCode, RequestError, Warning},
};

use crate::queue::{
    files::{Files, Part, is_corruption},
    index::{Entry, Index, QueueUsage},
};

/// An upload that receives no chunk for this long has been abandoned.
pub(crate) const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a claim keeps other gateways from forwarding an entry.
pub(crate) const CLAIM_DURATION: Duration = Duration::from_secs(20);
/// The memory for the records of all entries, which is enough for about 100,000 instances.
const MEMORY_BYTES_MAX: u64 = 256 << 20;

/// The space that a queue can use.
#[derive(Debug, Clone, Copy)]
pub struct QueueLimits {
    pub size_bytes: u64,
    /// The free space that the queue leaves to the other users of its file system.
    pub reserved_free_bytes: u64,
}

/// An entry whose last chunk has not arrived yet.
struct Upload {
    chunk_count: u64,
    expires_at: Duration,
}

type Uploads = BTreeMap<EntryName, Upload>;

/// The queue of one node.
pub struct QueueStore {
    files: Files,
    env: SharedEnv,
    limits: QueueLimits,
    uploads: Mutex<Uploads>,
    index: Mutex<Index>,
    /// The time at which the latest claim of each entry ends.
    claims: Mutex<BTreeMap<EntryName, Duration>>,
    /// The failure after which the disk must not be written.
    failure: OnceLock<RequestError>,
}

impl QueueStore {
    /// Loads the entries on `disk`, and removes incomplete uploads. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be listed or changed. An unreadable entry is quarantined.
    pub fn open(disk: Arc<dyn Disk>, env: SharedEnv, limits: QueueLimits) -> io::Result<Arc<Self>> {
        let files = Files(disk);
        let mut parts_by_name: BTreeMap<EntryName, Vec<Part>> = BTreeMap::new();
        for (name, part) in files.recover()? {
            parts_by_name.entry(name).or_default().push(part);
        }
        let mut index = Index::default();
        for (name, parts) in parts_by_name {
            if parts.contains(&Part::Entry) {
                index.insert(load_entry(&files, &name, &parts));
            } else {
                files.remove(&name, parts)?;
            }
        }
        index.publish_metrics();
        metrics::gauge!("pacsvault_queue_capacity_bytes").set(limits.size_bytes as f64);
        Ok(Arc::new(Self {
            files,
            env,
            limits,
            uploads: Mutex::default(),
            index: Mutex::new(index),
            claims: Mutex::default(),
            failure: OnceLock::new(),
        }))
    }

    /// Syncs one chunk. `record` accompanies the last chunk, and completes the entry. A chunk that
    /// is sent again has no effect. Blocks.
    ///
    /// # Errors
    ///
    /// Returns `PV-QUEUE-FULL` if the chunk does not fit, and then reclaims the earlier chunks.
    /// Also fails if an earlier chunk is missing or the disk has failed.
    pub fn write(
        &self,
        name: &EntryName,
        chunk_index: u64,
        chunk: &[u8],
        record: Option<v1::QueueRecord>,
    ) -> Result<(), RequestError> {
        let mut uploads = lock(&self.uploads);
        let chunk_count = uploads.get(name).map_or(0, |upload| upload.chunk_count);
        if self.entry(name).is_ok() || (chunk_index < chunk_count && record.is_none()) {
            return Ok(());
        }
        if chunk_index != chunk_count {
            let text = "cannot queue the instance: the upload timed out or the node restarted; \
                        send the instance again";
            return Err(RequestError::new(
                Class::Retry,
                ErrorCode::UploadStalled,
                text,
            ));
        }
        let entry = record.map(|record| Entry::new(name.clone(), record, chunk_count));
        let needed_bytes = match &entry {
            Some(entry) => entry.disk_bytes,
            None => (chunk_count + 1) * CHUNK_BYTES_MAX as u64,
        };
        if let Err(error) = self.check_space(&uploads, name, needed_bytes) {
            self.reclaim_upload(&mut uploads, name)?;
            return Err(error);
        }
        if let Some(entry) = entry {
            let record = encode_framed(&entry.record);
            self.change(|files| files.write(name, Part::Entry, &[&record, chunk]))?;
            uploads.remove(name);
            lock(&self.index).insert(entry);
        } else {
            self.change(|files| files.write(name, Part::Chunk(chunk_index), &[chunk]))?;
            let upload = Upload {
                chunk_count: chunk_count + 1,
                expires_at: self.env.now().0 + UPLOAD_IDLE_TIMEOUT,
            };
            uploads.insert(name.clone(), upload);
        }
        Ok(())
    }

    /// Reads one chunk. Blocks.
    ///
    /// # Errors
    ///
    /// Returns `PV-NOT-FOUND` if the entry does not exist, and `PV-QUEUE-CORRUPT` if the chunk is
    /// damaged or missing.
    pub fn read(&self, name: &EntryName, chunk_index: u64) -> Result<Bytes, RequestError> {
        let chunk = if chunk_index == self.entry(name)?.chunk_files {
            self.files.read(name, Part::Entry, 1)
        } else {
            self.files.read(name, Part::Chunk(chunk_index), 0)
        };
        let error = match chunk {
            Ok(chunk) => return Ok(chunk.into()),
            Err(error) => error,
        };
        // Wait for a concurrent removal, which must not be reported as corruption.
        drop(lock(&self.uploads));
        self.entry(name)?;
        let (class, code) = if is_corruption(&error) {
            (Class::Corrupt, ErrorCode::QueueCorrupt)
        } else {
            (Class::Retry, ErrorCode::QueueUnavailable)
        };
        let text = format!(
            "cannot read chunk {chunk_index} of queue entry {}: {error}; check the node's disk",
            name.id
        );
        Err(RequestError::new(class, code, text))
    }

    /// Durably changes the state of an entry, and ends its claim. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if the entry does not exist or the disk has failed.
    pub fn update_state(
        &self,
        name: &EntryName,
        update: impl FnOnce(&mut v1::QueueState),
    ) -> Result<(), RequestError> {
        let _uploads = lock(&self.uploads);
        let mut entry = Arc::unwrap_or_clone(self.entry(name)?);
        update(&mut entry.state);
        let state = encode_framed(&entry.state);
        self.change(|files| files.write(name, Part::State, &[&state]))?;
        lock(&self.index).insert(entry);
        lock(&self.claims).remove(name);
        Ok(())
    }

    /// Durably deletes an entry. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if the entry does not exist or the disk has failed.
    pub fn remove(&self, name: &EntryName) -> Result<(), RequestError> {
        let _uploads = lock(&self.uploads);
        let entry = self.entry(name)?;
        self.change(|files| files.remove(name, [Part::Entry]))?;
        let other_parts = (0..entry.chunk_files).map(Part::Chunk).chain([Part::State]);
        self.change(|files| files.remove(name, other_parts))?;
        lock(&self.index).remove(name);
        lock(&self.claims).remove(name);
        Ok(())
    }

    /// Deletes the chunks of the uploads that have been idle for five minutes. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if the disk has failed.
    pub fn reclaim_abandoned_uploads(&self) -> Result<(), RequestError> {
        let mut uploads = lock(&self.uploads);
        let now = self.env.now().0;
        let abandoned: Vec<EntryName> = uploads
            .iter()
            .filter(|(_, upload)| upload.expires_at <= now)
            .map(|(name, _)| name.clone())
            .collect();
        for name in &abandoned {
            self.reclaim_upload(&mut uploads, name)?;
        }
        Ok(())
    }

    /// Reserves an entry for one attempt to forward it. Returns `false` if it is already reserved.
    /// Claims only avoid duplicate work, so they are not stored.
    pub fn claim(&self, name: &EntryName) -> bool {
        let now = self.env.now().0;
        let mut claims = lock(&self.claims);
        claims.retain(|_, ends_at| *ends_at > now);
        if claims.contains_key(name) {
            return false;
        }
        claims.insert(name.clone(), now + CLAIM_DURATION);
        true
    }

    /// Looks up an entry.
    ///
    /// # Errors
    ///
    /// Returns `PV-NOT-FOUND` if the entry does not exist.
    pub fn entry(&self, name: &EntryName) -> Result<Arc<Entry>, RequestError> {
        let entry = lock(&self.index).entries().get(name).cloned();
        entry.ok_or_else(|| {
            let text = format!(
                "queue entry {} does not exist on this node; it may have been forwarded",
                name.id
            );
            RequestError::new(Class::NotFound, ErrorCode::NotFound, text)
        })
    }

    /// Returns the first `count_max` entries of a tenant or study whose IDs follow `after`.
    /// If `key` is set, entries with other keys are omitted.
    pub fn page(
        &self,
        scope: &ObjectScope,
        key: Option<&ObjectKey>,
        after: Option<WriteId>,
        count_max: usize,
    ) -> Vec<Arc<Entry>> {
        let name_of = |id| EntryName {
            tenant: scope.tenant.clone(),
            id,
        };
        let start = match after {
            Some(id) => Bound::Excluded(name_of(id)),
            None => Bound::Included(name_of(WriteId([0; 16]))),
        };
        let is_in_scope = |entry: &Entry| {
            let key = entry.key.as_ref();
            scope.collection.is_none() || key.is_some_and(|key| key.study() == scope.study())
        };
        lock(&self.index)
            .entries()
            .range((start, Bound::Unbounded))
            .map(|(_, entry)| entry)
            .take_while(|entry| entry.name.tenant == scope.tenant)
            .filter(|entry| is_in_scope(entry) && (key.is_none() || entry.key.as_ref() == key))
            .take(count_max)
            .cloned()
            .collect()
    }

    /// Returns the entries of all tenants.
    pub fn entries(&self) -> Vec<Arc<Entry>> {
        lock(&self.index).entries().values().cloned().collect()
    }

    pub fn usage(&self) -> QueueUsage {
        lock(&self.index).usage()
    }

    /// Returns warnings while the queue has entries or its disk has failed.
    pub fn warnings(&self) -> Vec<Warning> {
        let usage = self.usage();
        let mut warnings = Vec::new();
        if usage.queued > 0 {
            warnings.push(Warning::new(
                ErrorCode::QueuePending,
                format!(
                    "queued instances that are stored only in this site: {}",
                    usage.queued
                ),
                "reconnect the site, and keep one of its gateways running",
            ));
        }
        if usage.quarantined > 0 {
            warnings.push(Warning::new(
                ErrorCode::QueueQuarantined,
                format!("queued instances in quarantine: {}", usage.quarantined),
                "review them with `pacsvault gateway queue list`",
            ));
        }
        if let Some(failure) = self.failure.get() {
            let action = "do not erase the queue directory";
            warnings.push(Warning::new(failure.code, failure.message.clone(), action));
        }
        warnings
    }

    /// Checks that the entry or upload `name` can grow to `needed_bytes`.
    fn check_space(
        &self,
        uploads: &Uploads,
        name: &EntryName,
        needed_bytes: u64,
    ) -> Result<(), RequestError> {
        let usage = self.usage();
        let upload_bytes: u64 = uploads
            .iter()
            .filter(|(other, _)| *other != name)
            .map(|(_, upload)| upload.chunk_count * CHUNK_BYTES_MAX as u64)
            .sum();
        if usage.used_bytes + upload_bytes + needed_bytes > self.limits.size_bytes {
            return Err(full("it has reached `forward_queue.max_size`"));
        }
        if usage.memory_bytes >= MEMORY_BYTES_MAX {
            return Err(full("it has the maximum number of entries"));
        }
        let space = self.files.0.space().map_err(|error| unavailable(&error))?;
        if space.free_bytes < self.limits.reserved_free_bytes {
            return Err(full("the remaining disk space is reserved for the catalog"));
        }
        Ok(())
    }

    fn reclaim_upload(&self, uploads: &mut Uploads, name: &EntryName) -> Result<(), RequestError> {
        match uploads.remove(name) {
            Some(upload) => {
                self.change(|files| files.remove(name, (0..upload.chunk_count).map(Part::Chunk)))
            }
            None => Ok(()),
        }
    }

    /// Changes the directory, unless an earlier change has left it in an unknown state.
    fn change(&self, change: impl FnOnce(&Files) -> io::Result<()>) -> Result<(), RequestError> {
        if let Some(failure) = self.failure.get() {
            return Err(failure.clone());
        }
        change(&self.files).map_err(|error| {
            if error.kind() == io::ErrorKind::StorageFull {
                return full("its file system has no free space");
            }
            tracing::error!(%error, "the store-and-forward queue has become read-only");
            self.failure.get_or_init(|| unavailable(&error)).clone()
        })
    }
}

fn load_entry(files: &Files, name: &EntryName, parts: &[Part]) -> Entry {
    let read = |part| {
        files.read(name, part, 0).unwrap_or_else(|error| {
            tracing::error!(entry = %name.id, %error, "cannot read a queue entry");
            Vec::new()
        })
    };
    let record: v1::QueueRecord =
        decode_framed("queue record", &read(Part::Entry)).unwrap_or_default();
    let chunk_ends = parts.iter().map(|part| match part {
        Part::Chunk(index) => index + 1,
        Part::Entry | Part::State => 0,
    });
    let chunk_files = match &record.manifest {
        Some(manifest) => last_chunk_index(manifest.size_bytes),
        None => chunk_ends.max().unwrap_or(0),
    };
    let mut entry = Entry::new(name.clone(), record, chunk_files);
    if parts.contains(&Part::State) {
        // If the state is lost, the next attempt to forward the entry quarantines it again.
        entry.state = decode_framed("queue state", &read(Part::State)).unwrap_or_default();
    }
    entry
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn full(cause: &str) -> RequestError {
    let text = format!(
        "the store-and-forward queue is full: {cause}; keep the instance and send it again later"
    );
    RequestError::new(Class::Exhausted, ErrorCode::QueueFull, text)
}

fn unavailable(error: &io::Error) -> RequestError {
    let text = format!(
        "cannot write to the store-and-forward queue: {error}; check the disk of the data \
         directory, and restart the node"
    );
    RequestError::new(Class::Unknown, ErrorCode::QueueUnavailable, text)
}
