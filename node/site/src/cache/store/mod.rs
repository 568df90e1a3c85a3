//! Stores the cached shards in segments, and evicts the least recently used studies.
//!
//! # Invariants
//!
//! - The segments never exceed the configured size.
//! - A segment contains only one study, so deleting files removes a study's bytes.
//! - Only the [`Writer`] changes files. Readers never wait for its I/O.
//! - After a failed write or sync, no shard of that segment is used.

mod index;
#[cfg(test)]
mod tests;

use std::{io, ops::Range, sync::Arc};

use metrics::counter;
use pacsvault_model::{
    ids::{ObjectScope, ShardIndex, StripeIndex, WriteId},
    shard::ShardId,
    site_cache::Inventory,
};
use pacsvault_ports::{
    crash,
    disk::{Disk, DiskFile},
    peer::ShardData,
};
use parking_lot::{Mutex, MutexGuard};

use self::index::Index;
use crate::cache::segment::{self, Extent};

/// The size at which a segment ends. It bounds the data that is copied to remove one shard.
const SEGMENT_BYTES_MAX: u64 = 64 << 20;
/// The cache leaves a tenth of its file system free, but no more than this, because it may share
/// the file system with the Raft log.
const RESERVE_BYTES_MAX: u64 = 2 << 30;

/// The reason why a read returned no shard.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Miss {
    Absent,
    /// The shard of this study was corrupt or unreadable, and has been dropped.
    Dropped(ObjectScope),
}

/// Read access to the cached shards.
pub(crate) struct Store {
    disk: Arc<dyn Disk>,
    index: Mutex<Index>,
}

impl Store {
    /// Creates a store that is empty until [`Writer::load`] has read the files.
    pub(crate) fn new(disk: Arc<dyn Disk>) -> Arc<Self> {
        Arc::new(Self {
            disk,
            index: Mutex::default(),
        })
    }

    /// Reads a range of a shard if that is possible without blocking.
    pub(crate) fn read_from_memory(&self, id: ShardId, range: &Range<u64>) -> Option<ShardData> {
        let (number, extent) = self.location(id)?;
        let file = self.index().open_file(number)?;
        segment::read_shard(
            |offset, len| file.read_cached(offset, len),
            id,
            extent,
            range,
        )
    }

    /// Reads a range of a shard. This method blocks.
    pub(crate) fn read(&self, id: ShardId, range: &Range<u64>) -> Result<ShardData, Miss> {
        loop {
            let (number, extent) = self.location(id).ok_or(Miss::Absent)?;
            let shard = self.file(number).ok().and_then(|file| {
                let read = |offset, len| segment::read_exact(file.as_ref(), offset, len).ok();
                segment::read_shard(read, id, extent, range)
            });
            if let Some(shard) = shard {
                return Ok(shard);
            }
            let mut index = self.index();
            // The read is repeated only if the writer has moved or removed the shard meanwhile.
            if index.shards.get(&id) == Some(&(number, extent)) {
                counter!("pacsvault_site_cache_corrupt_shards_total").increment(1);
                return Err(index.forget_shard(id).map_or(Miss::Absent, Miss::Dropped));
            }
        }
    }

    pub(crate) fn inventory(&self, study: &ObjectScope) -> Inventory {
        let shards = self.index().shards_of(study);
        let mut inventory = Inventory::default();
        for id in shards {
            *inventory.0.entry((id.write_id, id.stripe)).or_default() |= 1 << id.shard.0;
        }
        inventory
    }

    /// Returns the cached shards of a stripe as a bitmask.
    pub(crate) fn shards(&self, write_id: WriteId, stripe: StripeIndex) -> u32 {
        let id = |index| ShardId {
            write_id,
            stripe,
            shard: ShardIndex(index),
        };
        let index = self.index();
        let cached = index.shards.range(id(0)..=id(u8::MAX));
        cached.fold(0, |shards, (id, _)| shards | (1 << id.shard.0))
    }

    pub(crate) fn contains(&self, study: &ObjectScope) -> bool {
        self.index().studies.contains_key(study)
    }

    pub(crate) fn is_synced(&self, study: &ObjectScope) -> bool {
        let index = self.index();
        index
            .segments_of(study)
            .iter()
            .all(|number| !index.unsynced.contains(number))
    }

    /// Makes `study` the last one to be evicted.
    pub(crate) fn touch(&self, study: &ObjectScope) {
        self.index().touch(study);
    }

    pub(crate) fn studies(&self) -> Vec<ObjectScope> {
        self.index().studies.keys().cloned().collect()
    }

    pub(crate) fn study_bytes(&self, study: &ObjectScope) -> u64 {
        let index = self.index();
        let segments = index.segments_of(study).into_iter();
        segments
            .map(|number| index.segments[&number].len_bytes)
            .sum()
    }

    pub(crate) fn study_count(&self) -> u64 {
        self.index().studies.len() as u64
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.index().used_bytes
    }

    fn location(&self, id: ShardId) -> Option<(u64, Extent)> {
        self.index().shards.get(&id).copied()
    }

    fn file(&self, number: u64) -> io::Result<Arc<dyn DiskFile>> {
        if let Some(file) = self.index().open_file(number) {
            return Ok(file);
        }
        let file = self.disk.open(&segment::file_name(number))?;
        self.index().keep_open(number, file.clone());
        Ok(file)
    }

    fn index(&self) -> MutexGuard<'_, Index> {
        self.index.lock()
    }
}

/// Write access to a [`Store`]. All methods block.
pub(crate) struct Writer {
    store: Arc<Store>,
    size_bytes: u64,
    next_number: u64,
    /// Whether a file was created or removed since the last sync of the directory.
    is_directory_changed: bool,
}

impl Writer {
    /// Loads the segments into `store`. The order of their creation becomes the order of eviction.
    pub(crate) fn load(store: Arc<Store>, size_bytes: u64) -> io::Result<Self> {
        let mut index = Index::default();
        let mut next_number = 0;
        for name in store.disk.list_files()? {
            let Some(number) = segment::parse_file_name(&name) else {
                continue;
            };
            next_number = number.saturating_add(1);
            let file = store.disk.open(&name).ok();
            let loaded = file.and_then(|file| segment::scan(file.as_ref()).zip(file.len().ok()));
            let Some((scan, len_bytes)) = loaded else {
                store.disk.remove(&name)?;
                continue;
            };
            index.add_segment(number, &scan.study);
            index.touch(&scan.study);
            index.grow(number, len_bytes);
            index.segment(number).has_garbage = scan.valid_bytes != len_bytes;
            for (id, extent) in scan.shards {
                index.add_shard(id, number, extent);
            }
        }
        *store.index() = index;
        let mut writer = Self {
            store,
            size_bytes,
            next_number,
            is_directory_changed: true,
        };
        while writer.store.used_bytes() > size_bytes {
            writer.evict_one(None)?;
        }
        writer.sync()?;
        Ok(writer)
    }

    /// Adds a complete shard, evicting other studies if necessary. The shard is readable
    /// immediately, and is durable after [`Self::sync`].
    pub(crate) fn append(&mut self, study: &ObjectScope, shard: &ShardData) -> io::Result<()> {
        let head = segment::shard_head(shard);
        let study_record = segment::study_record(study);
        let sync_bytes = (self.store.index().unsynced.len() + 1) * segment::sync_record().len();
        let needed_bytes = study_record.len() + head.len() + shard.data.len() + sync_bytes;
        while !self.has_space(needed_bytes as u64)? {
            self.evict_one(Some(study))?;
        }
        let number = match self.appendable_segment(study) {
            Some(number) => number,
            None => self.create_segment(study, &study_record)?,
        };
        let extent = Extent {
            offset: self.write(number, &[&head, &shard.data])?,
            head_bytes: head.len(),
        };
        let mut index = self.store.index();
        index.add_shard(shard.header.id, number, extent);
        index.unsynced.insert(number);
        Ok(())
    }

    /// Makes all additions and removals durable.
    pub(crate) fn sync(&mut self) -> io::Result<()> {
        if self.is_directory_changed {
            // CRASH(cache.directory): a new segment may vanish, but its study has not been reported
            // as complete. A removed one may return, but no erasure has been confirmed for it.
            crash::point("cache.directory");
            self.store.disk.sync_dir()?;
            self.is_directory_changed = false;
        }
        let unsynced = self.store.index().unsynced.clone();
        for number in unsynced {
            self.sync_segment(number)
                .inspect_err(|_| self.store.index().abandon(number))?;
            self.store.index().unsynced.remove(&number);
        }
        Ok(())
    }

    /// Durably removes all data of `study` from the files, except the shards that `keep` selects.
    pub(crate) fn retain(
        &mut self,
        study: &ObjectScope,
        keep: impl Fn(ShardId) -> bool,
    ) -> io::Result<()> {
        let shards = self.store.index().shards_of(study);
        for id in shards.into_iter().filter(|id| !keep(*id)) {
            self.store.index().forget_shard(id);
        }
        let segments = self.store.index().segments_of(study);
        for number in segments {
            if !self.store.index().segment(number).has_garbage {
                continue;
            }
            // The removal must succeed even if the disk is full. Lost shards are fetched again.
            if let Err(error) = self.copy_shards(study, number) {
                tracing::debug!(%error, "cannot keep the remaining shards of a cache segment");
            }
            self.remove_segment(number)?;
        }
        self.sync()
    }

    fn copy_shards(&mut self, study: &ObjectScope, number: u64) -> io::Result<()> {
        let shards = self.store.index().segment(number).shards.clone();
        for id in shards {
            if let Ok(shard) = self.store.read(id, &(0..u64::MAX)) {
                self.append(study, &shard)?;
            }
        }
        self.sync()
    }

    fn sync_segment(&self, number: u64) -> io::Result<()> {
        let file = self.store.file(number)?;
        // CRASH(cache.shards): no sync record follows the new shards, so they are ignored.
        crash::point("cache.shards");
        file.sync_data()?;
        self.write(number, &[&segment::sync_record()])?;
        // CRASH(cache.record): the shards are durable, so the sync record is true if it survives.
        crash::point("cache.record");
        file.sync_data()
    }

    fn has_space(&self, bytes: u64) -> io::Result<bool> {
        let space = self.store.disk.space()?;
        let reserve_bytes = (space.total_bytes / 10).min(RESERVE_BYTES_MAX);
        Ok(self.store.used_bytes() + bytes <= self.size_bytes
            && space.free_bytes >= reserve_bytes + bytes)
    }

    fn evict_one(&mut self, except: Option<&ObjectScope>) -> io::Result<()> {
        let study = self
            .store
            .index()
            .least_recently_used(except)
            .ok_or_else(|| {
                io::Error::new(
                    io::ErrorKind::StorageFull,
                    "the study exceeds site_cache.size or the free space of the file system",
                )
            })?;
        let segments = self.store.index().segments_of(&study);
        for number in segments {
            self.remove_segment(number)?;
        }
        counter!("pacsvault_site_cache_evictions_total").increment(1);
        Ok(())
    }

    fn appendable_segment(&self, study: &ObjectScope) -> Option<u64> {
        let mut index = self.store.index();
        let number = index.segments_of(study).pop()?;
        let segment = index.segment(number);
        (!segment.has_garbage && segment.len_bytes < SEGMENT_BYTES_MAX).then_some(number)
    }

    fn create_segment(&mut self, study: &ObjectScope, study_record: &[u8]) -> io::Result<u64> {
        let number = self.next_number;
        self.next_number += 1;
        self.is_directory_changed = true;
        let file = self.store.disk.create(&segment::file_name(number), 0)?;
        self.store.index().add_segment(number, study);
        self.store.index().keep_open(number, file);
        self.write(number, &[study_record])?;
        Ok(number)
    }

    /// Appends `parts` to a segment, and returns their offset.
    fn write(&self, number: u64, parts: &[&[u8]]) -> io::Result<u64> {
        let bytes = parts.iter().map(|part| part.len() as u64).sum();
        let offset = self.store.index().grow(number, bytes);
        self.store
            .file(number)
            .and_then(|file| file.write_at(offset, parts))
            .inspect_err(|_| self.store.index().abandon(number))?;
        Ok(offset)
    }

    fn remove_segment(&mut self, number: u64) -> io::Result<()> {
        self.store.index().abandon(number);
        self.is_directory_changed = true;
        // Closing the last descriptor frees the blocks, which must not happen under the lock.
        let _file = self.store.index().open_file(number);
        if let Err(error) = self.store.disk.remove(&segment::file_name(number))
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error);
        }
        self.store.index().remove_segment(number);
        Ok(())
    }
}

/// Durably removes the files of a cache that has been disabled. This function blocks.
///
/// # Errors
///
/// Fails if a file may remain.
pub fn remove_files(disk: Arc<dyn Disk>) -> io::Result<()> {
    for name in disk.list_files()? {
        if segment::parse_file_name(&name).is_some() {
            disk.remove(&name)?;
        }
    }
    // Loading syncs the directory.
    Writer::load(Store::new(disk), 0).map(drop)
}
