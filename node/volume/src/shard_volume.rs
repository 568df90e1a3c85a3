//! The operations that a node performs on a volume of any kind.

use bytes::Bytes;
use pacsvault_model::{
    ids::{LogIndex, VolumeId, WriteId},
    layout::VolumeState,
    shard::{DurableShard, ShardHeader, ShardId},
};
use pacsvault_ports::{
    BoxFuture,
    peer::{ShardData, VolumeStatus, Warning},
};

use crate::{Error, Purpose, VerifiedShard, Volume};

/// A volume on a disk or in object storage. The methods of [`Volume`] describe the errors.
pub trait ShardVolume: Send + Sync + 'static {
    fn id(&self) -> VolumeId;

    /// Returns the current value of [`DurableShard::epoch`].
    fn epoch(&self) -> u64;

    /// Durably writes a shard. The call is idempotent.
    fn put(
        &self,
        header: ShardHeader,
        data: Bytes,
        purpose: Purpose,
    ) -> BoxFuture<'static, Result<DurableShard, Error>>;

    /// Durably deletes shards as authorized by a log entry, and returns how many existed.
    fn delete(
        &self,
        ids: Vec<ShardId>,
        authority: LogIndex,
    ) -> BoxFuture<'static, Result<u64, Error>>;

    /// Reads and verifies the chunks that cover a range of a shard.
    fn get(
        &self,
        id: ShardId,
        offset_bytes: u64,
        len_bytes: u64,
        purpose: Purpose,
    ) -> BoxFuture<'static, Result<ShardData, Error>>;

    /// Checks that a range of a shard is intact and durable.
    fn check(
        &self,
        id: ShardId,
        offset_bytes: u64,
        len_bytes: u64,
    ) -> BoxFuture<'static, Result<(), Error>> {
        let read = self.get(id, offset_bytes, len_bytes, Purpose::Client);
        Box::pin(async move { read.await.map(drop) })
    }

    fn header(&self, id: ShardId) -> BoxFuture<'static, Result<ShardHeader, Error>>;

    /// Reads an entire shard without using a cache, and verifies it.
    fn verify(&self, id: ShardId) -> BoxFuture<'static, Result<VerifiedShard, Error>>;

    /// Like [`Self::verify`], for a routine check. Object storage has a separate budget for it.
    fn scrub(&self, id: ShardId) -> BoxFuture<'static, Result<VerifiedShard, Error>> {
        self.verify(id)
    }

    /// Returns up to `limit` shard IDs that follow `after` in the index.
    fn list(
        &self,
        after: Option<ShardId>,
        limit: usize,
    ) -> BoxFuture<'static, Result<Vec<ShardId>, Error>>;

    /// Brings the index up to date with changes that this node has not made, and returns the shards
    /// that were altered. Unless `is_required` is set, a recent refresh is sufficient. The index of a
    /// disk is always up to date.
    fn refresh_index(&self, _is_required: bool) -> BoxFuture<'static, Result<Vec<ShardId>, Error>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    /// Returns whether the index lists the shard.
    fn contains(&self, id: ShardId) -> bool {
        self.stored_bytes(id).is_some()
    }

    /// Returns the space that a shard uses, if the index lists it.
    fn stored_bytes(&self, id: ShardId) -> Option<u64>;

    /// Returns the shards of one write that the index lists.
    fn shards_of(&self, write_id: WriteId) -> Vec<ShardId>;

    /// Returns the value of a state file, if it exists and is intact.
    fn load_state_file(
        &self,
        name: &'static str,
    ) -> BoxFuture<'static, Result<Option<Vec<u8>>, Error>>;

    /// Durably replaces the value of a state file.
    fn save_state_file(
        &self,
        name: &'static str,
        bytes: Vec<u8>,
    ) -> BoxFuture<'static, Result<(), Error>>;

    /// Returns the state and the space usage, without performing I/O.
    fn status(&self) -> VolumeStatus;

    /// Returns whether the volume rejects writes because of an I/O error or a loss of its storage.
    fn has_failed(&self) -> bool {
        self.status().state == VolumeState::Fenced
    }

    /// Returns the free space beyond the reserve that client writes must leave.
    fn client_free_bytes(&self) -> u64;

    /// Records that shards which the catalog places on this volume were missing or corrupt.
    fn record_damage(&self, _shards: u64) {}

    /// Returns the warnings that are specific to object storage.
    fn warnings(&self) -> Vec<Warning> {
        Vec::new()
    }

    /// Returns the volume if it is on a disk, which also needs compaction and stall detection.
    fn as_disk(&self) -> Option<&Volume> {
        None
    }
}

impl ShardVolume for Volume {
    fn id(&self) -> VolumeId {
        Self::id(self)
    }

    fn epoch(&self) -> u64 {
        self.store().epoch()
    }

    fn put(
        &self,
        header: ShardHeader,
        data: Bytes,
        purpose: Purpose,
    ) -> BoxFuture<'static, Result<DurableShard, Error>> {
        Self::put(self, header, data, purpose)
    }

    fn delete(
        &self,
        ids: Vec<ShardId>,
        authority: LogIndex,
    ) -> BoxFuture<'static, Result<u64, Error>> {
        Self::delete(self, ids, authority)
    }

    fn get(
        &self,
        id: ShardId,
        offset_bytes: u64,
        len_bytes: u64,
        purpose: Purpose,
    ) -> BoxFuture<'static, Result<ShardData, Error>> {
        Self::get(self, id, offset_bytes, len_bytes, purpose)
    }

    fn check(
        &self,
        id: ShardId,
        offset_bytes: u64,
        len_bytes: u64,
    ) -> BoxFuture<'static, Result<(), Error>> {
        self.run_blocking(move |store| store.check(id, offset_bytes, len_bytes))
    }

    fn header(&self, id: ShardId) -> BoxFuture<'static, Result<ShardHeader, Error>> {
        self.run_blocking(move |store| store.header(id))
    }

    fn verify(&self, id: ShardId) -> BoxFuture<'static, Result<VerifiedShard, Error>> {
        Self::verify(self, id)
    }

    fn list(
        &self,
        after: Option<ShardId>,
        limit: usize,
    ) -> BoxFuture<'static, Result<Vec<ShardId>, Error>> {
        Self::list(self, after, limit)
    }

    fn stored_bytes(&self, id: ShardId) -> Option<u64> {
        self.store().stored_bytes(id)
    }

    fn shards_of(&self, write_id: WriteId) -> Vec<ShardId> {
        self.store().shards_of(write_id)
    }

    fn load_state_file(
        &self,
        name: &'static str,
    ) -> BoxFuture<'static, Result<Option<Vec<u8>>, Error>> {
        Self::load_state_file(self, name)
    }

    fn save_state_file(
        &self,
        name: &'static str,
        bytes: Vec<u8>,
    ) -> BoxFuture<'static, Result<(), Error>> {
        Self::save_state_file(self, name, bytes)
    }

    fn status(&self) -> VolumeStatus {
        Self::status(self)
    }

    fn has_failed(&self) -> bool {
        self.store().is_poisoned()
    }

    fn client_free_bytes(&self) -> u64 {
        Self::client_free_bytes(self)
    }

    fn as_disk(&self) -> Option<&Volume> {
        Some(self)
    }
}
