//! A provider bucket in memory, with latency and faults.
//!
//! # Invariants
//!
//! - A request takes effect atomically, in a task of the provider. It does so even if its sender
//!   has stopped waiting or has crashed.
//! - Latencies and faults come from the bucket's own generator.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Bound, Range},
    sync::Arc,
};

use bytes::Bytes;
use futures::channel::oneshot;
use pacsvault_model::{
    ids::{Digest, ShardIndex, StripeIndex, WriteId},
    shard::ShardId,
};
use pacsvault_object_volume::{Failure, FailureKind, ObjectInfo, ObjectStore};
use pacsvault_ports::BoxFuture;
use parking_lot::{Mutex, MutexGuard};

use crate::{
    exec::{ProcessId, Sim},
    rng::{SimRng, splitmix},
};

/// Pages are short, so that listings overlap with uploads and deletions.
const PAGE_OBJECTS_MAX: usize = 16;
/// The share of requests, per 1,000, that throttling and timeouts affect.
const AFFECTED_PER_MILLE: u64 = 500;
/// The longest one-way latency of a healthy bucket, in microseconds.
const HEALTHY_LATENCY_MICROS: u64 = 15_000;
const SLOW_LATENCY_MICROS: u64 = 80_000;
/// The longest time after which an unanswered request takes effect, in microseconds.
const LATE_EFFECT_MICROS: u64 = 8_000_000;

/// A lasting condition of the provider.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BucketFault {
    /// All requests take longer.
    Slow,
    /// Some requests are rejected.
    Throttling,
    /// Some requests get no response, and take effect up to several seconds later.
    Timeouts,
    /// The credentials of all requests are rejected.
    Denied,
}

struct Object {
    content: Bytes,
    is_altered: bool,
}

impl Object {
    fn describe(&self, name: &str) -> ObjectInfo {
        ObjectInfo {
            name: name.to_owned(),
            size_bytes: self.content.len() as u64,
            etag: Digest::of(&self.content).to_string(),
        }
    }
}

struct BucketState {
    rng: SimRng,
    objects: BTreeMap<String, Object>,
    /// The writes of which a shard has ever been uploaded.
    uploaded_writes: BTreeSet<WriteId>,
    fault: Option<BucketFault>,
    is_deleted: bool,
    /// The number of unanswered requests that have not taken effect yet.
    late_requests: usize,
}

impl BucketState {
    fn object(&self, name: &str) -> Result<&Object, Failure> {
        self.objects
            .get(name)
            .ok_or_else(|| Failure::new(FailureKind::NotFound, "the object does not exist"))
    }

    fn pick_shard_name(&mut self) -> Option<String> {
        let names = self.objects.keys();
        let names: Vec<&String> = names.filter(|name| shard_of(name).is_some()).collect();
        (!names.is_empty()).then(|| names[self.rng.index(names.len())].clone())
    }
}

/// A simulated provider bucket. Clones refer to the same bucket.
#[derive(Clone)]
pub struct SimBucket {
    sim: Sim,
    state: Arc<Mutex<BucketState>>,
}

impl SimBucket {
    /// Creates an empty bucket.
    pub fn new(sim: &Sim, seed: u64) -> Self {
        let state = BucketState {
            rng: SimRng::new(splitmix(seed ^ 0x0b0c_4e70)),
            objects: BTreeMap::new(),
            uploaded_writes: BTreeSet::new(),
            fault: None,
            is_deleted: false,
            late_requests: 0,
        };
        Self {
            sim: sim.clone(),
            state: Arc::new(Mutex::new(state)),
        }
    }

    fn state(&self) -> MutexGuard<'_, BucketState> {
        self.state.lock()
    }

    /// Starts a fault for all later requests, or ends the current one.
    pub fn set_fault(&self, fault: Option<BucketFault>) {
        self.state().fault = fault;
    }

    /// Removes the object of a random shard, if there is one.
    pub fn remove_random_shard(&self) {
        let mut state = self.state();
        if let Some(name) = state.pick_shard_name() {
            state.objects.remove(&name);
            self.sim.hit("object storage: object removed");
        }
    }

    /// Changes one byte of the object of a random shard, or truncates the object.
    pub fn alter_random_shard(&self) {
        let mut state = self.state();
        let Some(name) = state.pick_shard_name() else {
            return;
        };
        let mut content = state.objects[&name].content.to_vec();
        let position = state.rng.index(content.len());
        if state.rng.chance(250) {
            content.truncate(position.max(1));
        } else {
            content[position] = content[position].wrapping_add(1);
        }
        let altered = Object {
            content: content.into(),
            is_altered: true,
        };
        state.objects.insert(name, altered);
        self.sim.hit("object storage: object altered");
    }

    /// Deletes the bucket with all its objects.
    pub fn destroy(&self) {
        let mut state = self.state();
        state.is_deleted = true;
        state.objects.clear();
    }

    /// Makes a deleted bucket usable again, which stands for the creation of another one.
    pub fn recreate(&self) {
        self.state().is_deleted = false;
    }

    /// Returns the shards whose objects are exactly as they were uploaded.
    pub fn intact_shards(&self) -> BTreeSet<ShardId> {
        let state = self.state();
        let intact = state
            .objects
            .iter()
            .filter(|(_, object)| !object.is_altered);
        intact.filter_map(|(name, _)| shard_of(name)).collect()
    }

    /// Returns the writes of which a shard has ever been uploaded.
    pub fn uploaded_writes(&self) -> BTreeSet<WriteId> {
        self.state().uploaded_writes.clone()
    }

    /// Returns whether a request that got no response has yet to take effect.
    pub fn has_late_requests(&self) -> bool {
        self.state().late_requests > 0
    }

    /// Returns a connection that calls `on_upload` whenever the bucket has stored one of its shards.
    pub fn connect(
        &self,
        on_upload: impl Fn(ShardId) + Send + Sync + 'static,
    ) -> Arc<dyn ObjectStore> {
        Arc::new(Connection {
            bucket: self.clone(),
            on_upload: Arc::new(on_upload),
        })
    }

    fn request<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&mut BucketState) -> Result<T, Failure> + Send + 'static,
    ) -> BoxFuture<'static, Result<T, Failure>> {
        let mut state = self.state();
        let is_affected = state.rng.chance(AFFECTED_PER_MILLE);
        let fault = state.fault.filter(|fault| {
            is_affected || matches!(fault, BucketFault::Slow | BucketFault::Denied)
        });
        let is_late = fault == Some(BucketFault::Timeouts);
        let latency_max = match fault {
            Some(BucketFault::Slow) => SLOW_LATENCY_MICROS,
            Some(BucketFault::Timeouts) => LATE_EFFECT_MICROS,
            Some(BucketFault::Throttling | BucketFault::Denied) | None => HEALTHY_LATENCY_MICROS,
        };
        let latency = state.rng.micros(latency_max / 15, latency_max);
        state.late_requests += usize::from(is_late);
        drop(state);

        let bucket = self.clone();
        let (sender, receiver) = oneshot::channel();
        let serve = async move {
            bucket.sim.wait(latency).await;
            let result = bucket
                .admit(fault)
                .and_then(|()| operation(&mut bucket.state()));
            if is_late {
                bucket.state().late_requests -= 1;
                return bucket.sim.hit("object storage: request took effect late");
            }
            bucket.sim.wait(latency).await;
            // The client may have stopped waiting.
            drop(sender.send(result));
        };
        self.sim.spawn(ProcessId::HARNESS, Box::pin(serve));
        Box::pin(async move {
            match receiver.await {
                Ok(result) => result,
                Err(oneshot::Canceled) => std::future::pending().await,
            }
        })
    }

    /// Fails if the provider rejects a request that is subject to `fault`.
    fn admit(&self, fault: Option<BucketFault>) -> Result<(), Failure> {
        let is_deleted = self.state().is_deleted;
        let (kind, tag) = match fault {
            Some(BucketFault::Throttling) => {
                (FailureKind::Throttled, "object storage: request throttled")
            }
            Some(BucketFault::Denied) => (FailureKind::Denied, "object storage: request denied"),
            _ if is_deleted => (FailureKind::VolumeMissing, "object storage: no such bucket"),
            Some(BucketFault::Slow | BucketFault::Timeouts) | None => return Ok(()),
        };
        self.sim.hit(tag);
        Err(Failure::new(kind, tag))
    }
}

struct Connection {
    bucket: SimBucket,
    on_upload: Arc<dyn Fn(ShardId) + Send + Sync>,
}

impl ObjectStore for Connection {
    fn put(
        &self,
        name: &str,
        parts: Vec<Bytes>,
    ) -> BoxFuture<'static, Result<ObjectInfo, Failure>> {
        let name = name.to_owned();
        let on_upload = Arc::clone(&self.on_upload);
        self.bucket.request(move |state| {
            if let Some(shard) = shard_of(&name) {
                state.uploaded_writes.insert(shard.write_id);
                on_upload(shard);
            }
            let object = Object {
                content: parts.concat().into(),
                is_altered: false,
            };
            let info = object.describe(&name);
            state.objects.insert(name, object);
            Ok(info)
        })
    }

    fn get(
        &self,
        name: &str,
        range: Option<Range<u64>>,
    ) -> BoxFuture<'static, Result<Bytes, Failure>> {
        let name = name.to_owned();
        self.bucket.request(move |state| {
            let content = &state.object(&name)?.content;
            let Some(range) = range else {
                return Ok(content.clone());
            };
            let position = |offset| usize::try_from(offset).unwrap_or(usize::MAX);
            content
                .get(position(range.start)..position(range.end))
                .map(|part| content.slice_ref(part))
                .ok_or_else(|| Failure::new(FailureKind::TooShort, "the object is too short"))
        })
    }

    fn head(&self, name: &str) -> BoxFuture<'static, Result<ObjectInfo, Failure>> {
        let name = name.to_owned();
        self.bucket
            .request(move |state| Ok(state.object(&name)?.describe(&name)))
    }

    fn list(
        &self,
        directory: &str,
        after: Option<&str>,
    ) -> BoxFuture<'static, Result<Vec<ObjectInfo>, Failure>> {
        let start = Bound::Excluded(after.unwrap_or(directory).to_owned());
        let directory = directory.to_owned();
        self.bucket.request(move |state| {
            let page = state
                .objects
                .range((start, Bound::Unbounded))
                .take_while(|(name, _)| name.starts_with(&directory))
                .take(PAGE_OBJECTS_MAX);
            Ok(page.map(|(name, object)| object.describe(name)).collect())
        })
    }

    fn delete(&self, name: &str) -> BoxFuture<'static, Result<(), Failure>> {
        let name = name.to_owned();
        self.bucket.request(move |state| {
            state.objects.remove(&name);
            Ok(())
        })
    }
}

/// Returns the shard that the object `name` contains, or `None` for any other object.
fn shard_of(name: &str) -> Option<ShardId> {
    let digits = name.strip_prefix("shards/")?;
    let write_id = u128::from_str_radix(digits.get(..32)?, 16).ok()?;
    Some(ShardId {
        write_id: WriteId(write_id.to_be_bytes()),
        stripe: StripeIndex(u32::from_str_radix(digits.get(32..40)?, 16).ok()?),
        shard: ShardIndex(u8::from_str_radix(digits.get(40..)?, 16).ok()?),
    })
}
