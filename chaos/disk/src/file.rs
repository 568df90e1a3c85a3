//! A simulated file: its durable contents, its visible contents, and the unsynced writes between
//! them.
//!
//! # Invariants
//!
//! - `visible` equals `durable` with all of `pending` applied in order, unless a sync has failed or
//!   a silent fault was injected.
//! - A sector that is absent from `visible` or `durable` contains zeros.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

use parking_lot::{Mutex, MutexGuard};

use crate::random::Random;

/// The unit in which data survives a crash, unless
/// [`Options::torn_unit_bytes`](crate::Options::torn_unit_bytes) is smaller.
pub const SECTOR_BYTES: usize = 4096;

/// The contents of a sector. `None` represents zeros.
type Sector = Option<Arc<[u8]>>;
type Sectors = BTreeMap<u64, Arc<[u8]>>;

#[derive(Clone)]
struct Content {
    len: u64,
    /// The length that survives any crash, or `None` if the file has never been synced.
    durable_len: Option<u64>,
    visible: Sectors,
    durable: Sectors,
    /// For each unsynced write, the resulting contents of the sectors that it touched.
    pending: Vec<Vec<(u64, Sector)>>,
    /// Whether a failed sync has left data in `visible` that no later sync persists.
    has_dropped_writes: bool,
    /// Sectors with a latent error.
    unreadable: BTreeSet<u64>,
    /// The contents of each sector before its last sync.
    previous: BTreeMap<u64, Sector>,
    /// Outdated contents that reads return instead of the current ones.
    stale: BTreeMap<u64, Sector>,
    /// Contents that are visible in the cache but never reached the medium.
    cached: BTreeMap<u64, Sector>,
    /// Maps a sector to the sector that is returned when it is read.
    misdirected: BTreeMap<u64, u64>,
}

pub(crate) struct Inode {
    content: Mutex<Content>,
}

/// Returns whether `bytes`, which must not be longer than a sector, are all zero.
fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; SECTOR_BYTES] = [0; SECTOR_BYTES];
    bytes == &ZEROS[..bytes.len()]
}

fn set_sector(sectors: &mut Sectors, index: u64, sector: Sector) {
    match sector {
        Some(bytes) => {
            sectors.insert(index, bytes);
        }
        None => {
            sectors.remove(&index);
        }
    }
}

impl Content {
    /// Returns the data that a read of this sector receives, including the effect of a misdirected
    /// read.
    fn read_sector(&self, index: u64) -> Option<&Arc<[u8]>> {
        self.sector_at(self.misdirected.get(&index).copied().unwrap_or(index))
    }

    /// Returns the data that a correctly positioned read of this sector receives.
    fn sector_at(&self, index: u64) -> Option<&Arc<[u8]>> {
        match self.stale.get(&index).or_else(|| self.cached.get(&index)) {
            Some(overlay) => overlay.as_ref(),
            None => self.visible.get(&index),
        }
    }

    fn drop_cache(&mut self) {
        self.cached.clear();
        self.stale.clear();
        self.misdirected.clear();
    }
}

fn concatenate<'a>(parts: &[&'a [u8]]) -> Cow<'a, [u8]> {
    match parts {
        [single] => Cow::Borrowed(single),
        multiple => Cow::Owned(multiple.concat()),
    }
}

impl Inode {
    pub(crate) fn new(len: u64) -> Self {
        Self::from_content(Content {
            len,
            durable_len: None,
            visible: Sectors::new(),
            durable: Sectors::new(),
            pending: Vec::new(),
            has_dropped_writes: false,
            unreadable: BTreeSet::new(),
            previous: BTreeMap::new(),
            stale: BTreeMap::new(),
            cached: BTreeMap::new(),
            misdirected: BTreeMap::new(),
        })
    }

    fn from_content(content: Content) -> Self {
        Self {
            content: Mutex::new(content),
        }
    }

    fn content(&self) -> MutexGuard<'_, Content> {
        self.content.lock()
    }

    /// Returns a copy of the file as the next process finds it, without cached or stale data.
    pub(crate) fn duplicate(&self) -> Self {
        let mut content = self.content().clone();
        content.drop_cache();
        Self::from_content(content)
    }

    pub(crate) fn len(&self) -> u64 {
        self.content().len
    }

    pub(crate) fn resident_bytes(&self) -> u64 {
        let content = self.content();
        let pending: usize = content.pending.iter().map(Vec::len).sum();
        ((content.visible.len() + pending) * SECTOR_BYTES) as u64
    }

    /// Fills `buffer` from `offset`, and returns whether any part of the read was misdirected.
    pub(crate) fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<bool> {
        let content = self.content();
        let end = offset.checked_add(buffer.len() as u64);
        if end.is_none_or(|end| end > content.len) {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "read beyond the end of the file",
            ));
        }
        let mut unreadable = false;
        let mut misdirected = false;
        for_each_sector(offset, buffer.len(), |index, _, _| {
            unreadable |= content.unreadable.contains(&index);
            misdirected |= content.misdirected.contains_key(&index);
        });
        if unreadable {
            return Err(io::Error::other("simulated unreadable sector"));
        }
        for_each_sector(
            offset,
            buffer.len(),
            |index, sector_offset, range| match content.read_sector(index) {
                Some(sector) => buffer[range.clone()]
                    .copy_from_slice(&sector[sector_offset..sector_offset + range.len()]),
                None => buffer[range].fill(0),
            },
        );
        Ok(misdirected)
    }

    pub(crate) fn write(&self, offset: u64, parts: &[&[u8]]) {
        let joined = concatenate(parts);
        let bytes: &[u8] = &joined;
        let mut content = self.content();
        let mut written = Vec::new();
        for_each_sector(offset, bytes.len(), |index, sector_offset, range| {
            let piece = &bytes[range];
            let old = content.visible.get(&index);
            let sector: Sector = if old.is_none() && is_zero(piece) {
                None
            } else {
                let mut sector = old.map_or_else(|| vec![0; SECTOR_BYTES], |old| old.to_vec());
                sector[sector_offset..sector_offset + piece.len()].copy_from_slice(piece);
                (!is_zero(&sector)).then(|| sector.into())
            };
            set_sector(&mut content.visible, index, sector.clone());
            // A drive remaps an unreadable sector when it is written.
            content.unreadable.remove(&index);
            content.stale.remove(&index);
            content.cached.remove(&index);
            written.push((index, sector));
        });
        content.len = content.len.max(offset + bytes.len() as u64);
        // Writing zeros over durable zeros has no effect after any crash, provided that no other
        // write is pending.
        let all_zeros = written
            .iter()
            .all(|(index, sector)| sector.is_none() && !content.durable.contains_key(index));
        if !(all_zeros && content.pending.is_empty()) {
            content.pending.push(written);
        }
    }

    pub(crate) fn sync(&self) {
        let mut content = self.content();
        let content = &mut *content;
        for (index, sector) in content.pending.drain(..).flatten() {
            content
                .previous
                .insert(index, content.durable.get(&index).cloned());
            set_sector(&mut content.durable, index, sector);
        }
        content.durable_len = Some(content.len);
    }

    /// Writes data that readers can see but that never reaches the medium.
    pub(crate) fn write_cache(&self, offset: u64, parts: &[&[u8]]) {
        let bytes = concatenate(parts);
        let mut content = self.content();
        for_each_sector(offset, bytes.len(), |index, sector_offset, range| {
            let piece = &bytes[range];
            let mut sector = content
                .sector_at(index)
                .map_or_else(|| vec![0; SECTOR_BYTES], |old| old.to_vec());
            sector[sector_offset..sector_offset + piece.len()].copy_from_slice(piece);
            content.cached.insert(index, Some(sector.into()));
        });
        content.len = content.len.max(offset + bytes.len() as u64);
    }

    /// Makes a sector return the contents it had before its last sync, until it is rewritten. If
    /// `permanent` is set, the medium itself reverts.
    ///
    /// Returns `false` if the sector has a pending write or its contents would not change.
    pub(crate) fn make_stale(&self, index: u64, permanent: bool) -> bool {
        let mut content = self.content();
        let content = &mut *content;
        let Some(previous) = content.previous.get(&index).cloned() else {
            return false;
        };
        let has_pending_write = content
            .pending
            .iter()
            .flatten()
            .any(|(sector, _)| *sector == index);
        if has_pending_write
            || previous.as_deref() == content.durable.get(&index).map(AsRef::as_ref)
        {
            return false;
        }
        if permanent {
            set_sector(&mut content.visible, index, previous.clone());
            set_sector(&mut content.durable, index, previous);
        } else {
            content.stale.insert(index, previous);
        }
        true
    }

    /// Returns whether readers see sectors that never reached the medium.
    pub(crate) fn has_cache_only_data(&self) -> bool {
        !self.content().cached.is_empty()
    }

    pub(crate) fn clear_read_faults(&self) {
        let mut content = self.content();
        content.stale.clear();
        content.misdirected.clear();
    }

    /// Redirects reads of sector `index` to sector `source`. Returns `false` if either is out of
    /// range or their contents are equal.
    pub(crate) fn misdirect_reads(&self, index: u64, source: u64) -> bool {
        let mut content = self.content();
        let end = content.len / SECTOR_BYTES as u64;
        if index >= end || source >= end || content.sector_at(index) == content.sector_at(source) {
            return false;
        }
        content.misdirected.insert(index, source);
        true
    }

    /// Simulates a failed sync. An arbitrary part of the pending writes becomes durable. The rest
    /// stays visible until the file is opened again, but no later sync persists it.
    pub(crate) fn fail_sync(&self, random: &mut Random, torn_unit_bytes: usize) {
        let mut content = self.content();
        let pending = std::mem::take(&mut content.pending);
        persist_random_subset(&mut content.durable, pending, random, torn_unit_bytes);
        content.has_dropped_writes = true;
    }

    /// Removes the data that a failed sync has left only in the cache.
    pub(crate) fn evict_dropped_writes(&self) {
        let content = &mut *self.content();
        if std::mem::take(&mut content.has_dropped_writes) {
            content.visible = content.durable.clone();
            for (index, sector) in content.pending.iter().flatten() {
                set_sector(&mut content.visible, *index, sector.clone());
            }
        }
    }

    /// Returns the file as it is found after a power failure.
    pub(crate) fn crash(&self, random: &mut Random, torn_unit_bytes: usize) -> Self {
        let mut content = self.content().clone();
        let pending = std::mem::take(&mut content.pending);
        persist_random_subset(&mut content.durable, pending, random, torn_unit_bytes);
        let len = match content.durable_len {
            Some(durable) if random.chance(1, 2) => durable,
            None if random.chance(1, 2) => 0,
            Some(_) | None => content.len,
        };
        content.len = len;
        content.durable_len = Some(len);
        let end = len.div_ceil(SECTOR_BYTES as u64);
        content.durable.split_off(&end);
        content.visible = content.durable.clone();
        content.drop_cache();
        Self::from_content(content)
    }

    /// Returns whether the sector contains nonzero data.
    pub(crate) fn is_written(&self, sector: u64) -> bool {
        self.content().visible.contains_key(&sector)
    }

    pub(crate) fn make_unreadable(&self, sector: u64) {
        self.content().unreadable.insert(sector);
    }

    pub(crate) fn flip_bit(&self, offset: u64, bit: u8) -> bool {
        let mut content = self.content();
        if offset >= content.len {
            return false;
        }
        let index = offset / SECTOR_BYTES as u64;
        let sector_offset = usize::try_from(offset % SECTOR_BYTES as u64).unwrap_or(0);
        let content = &mut *content;
        let flipped = |old: Option<&Arc<[u8]>>| {
            let mut sector = old.map_or_else(|| vec![0; SECTOR_BYTES], |old| old.to_vec());
            sector[sector_offset] ^= 1 << (bit & 7);
            Arc::from(sector)
        };
        for sectors in [&mut content.visible, &mut content.durable] {
            let sector = flipped(sectors.get(&index));
            sectors.insert(index, sector);
        }
        for (_, sector) in content
            .pending
            .iter_mut()
            .flatten()
            .filter(|(sector, _)| *sector == index)
        {
            *sector = Some(flipped(sector.as_ref()));
        }
        true
    }
}

/// Persists all, none or some of the sectors of each pending write. If `torn_unit_bytes` is less
/// than a sector, some sectors are also torn.
fn persist_random_subset(
    durable: &mut Sectors,
    mut pending: Vec<Vec<(u64, Sector)>>,
    random: &mut Random,
    torn_unit_bytes: usize,
) {
    // Writes can reach the disk in any order, so either of two versions of a sector can end up
    // durable.
    if pending.len() > 1 && random.chance(1, 2) {
        for last in (1..pending.len()).rev() {
            let other = usize::try_from(random.next() % (last as u64 + 1)).unwrap_or(0);
            pending.swap(last, other);
        }
    }
    for write in pending {
        let outcome = random.next() % 4;
        for (index, sector) in write {
            let kept = match outcome {
                0 => false,
                1 => true,
                _ => random.chance(1, 2),
            };
            if !kept {
                continue;
            }
            let torn = outcome > 1 && torn_unit_bytes < SECTOR_BYTES && random.chance(1, 4);
            let sector = if torn {
                tear(
                    durable.get(&index),
                    sector.as_ref(),
                    random,
                    torn_unit_bytes,
                )
            } else {
                sector
            };
            set_sector(durable, index, sector);
        }
    }
}

/// Returns a sector in which each run of `torn_unit_bytes` bytes comes from either `old` or `new`.
fn tear(
    old: Option<&Arc<[u8]>>,
    new: Option<&Arc<[u8]>>,
    random: &mut Random,
    torn_unit_bytes: usize,
) -> Sector {
    let to_bytes = |sector: Option<&Arc<[u8]>>| {
        sector.map_or_else(|| vec![0; SECTOR_BYTES], |bytes| bytes.to_vec())
    };
    let mut torn = to_bytes(old);
    let new = to_bytes(new);
    for start in (0..SECTOR_BYTES).step_by(torn_unit_bytes) {
        if random.chance(1, 2) {
            torn[start..start + torn_unit_bytes]
                .copy_from_slice(&new[start..start + torn_unit_bytes]);
        }
    }
    torn.iter().any(|&byte| byte != 0).then(|| torn.into())
}

/// Calls `visit(sector, offset within the sector, range of the buffer)` for each sector that
/// `offset..offset + len` touches.
fn for_each_sector(
    offset: u64,
    len: usize,
    mut visit: impl FnMut(u64, usize, std::ops::Range<usize>),
) {
    let mut visited_bytes = 0;
    while visited_bytes < len {
        let position = offset + visited_bytes as u64;
        let sector_offset = usize::try_from(position % SECTOR_BYTES as u64).unwrap_or(0);
        let count = (SECTOR_BYTES - sector_offset).min(len - visited_bytes);
        visit(
            position / SECTOR_BYTES as u64,
            sector_offset,
            visited_bytes..visited_bytes + count,
        );
        visited_bytes += count;
    }
}
