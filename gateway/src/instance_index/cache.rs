//! A least-recently-used cache of entries, which is bounded by their size and their idle time.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{Digest, ObjectKey, VersionNumber},
};

use super::entry::EntryData;
use crate::frame_layout::FrameLayout;

/// How long an unused entry is kept. The entry of an erased instance cannot be used again, so this
/// also limits how long its attributes stay in memory.
const IDLE_TIME_MAX: Duration = Duration::from_secs(600);

/// Identifies the content of one version. Packing and re-encoding do not change it.
///
/// Like a content ID, it is derived from the object key and the digest, but it can also be computed
/// from a receipt. It includes the version number because a partial read cannot verify the digest:
/// a version with a false digest must not supply the entry of another version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CacheKey([u8; 32]);

pub struct Cache {
    slots: BTreeMap<CacheKey, Slot>,
    /// The keys by the sequence number of their last use.
    uses: BTreeMap<u64, CacheKey>,
    use_count: u64,
    used_bytes: u64,
    capacity_bytes: u64,
}

struct Slot {
    data: Arc<EntryData>,
    use_number: u64,
    used_at: Instant,
}

impl CacheKey {
    pub fn new(key: &ObjectKey, version: VersionNumber, digest: Digest) -> Self {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&digest.0);
        hasher.update(&version.0.to_be_bytes());
        hasher.update(key.to_string().as_bytes());
        Self(*hasher.finalize().as_bytes())
    }

    /// Returns `None` if the record could not be decrypted.
    pub fn of(version: &CommittedVersion) -> Option<Self> {
        Some(Self::new(
            &version.commit.key,
            version.version,
            version.digest()?,
        ))
    }
}

impl Cache {
    pub fn new(capacity_bytes: u64) -> Self {
        Self {
            slots: BTreeMap::new(),
            uses: BTreeMap::new(),
            use_count: 0,
            used_bytes: 0,
            capacity_bytes,
        }
    }

    pub fn get(&mut self, key: CacheKey, now: Instant) -> Option<Arc<EntryData>> {
        let data = self.remove(key)?;
        self.insert(key, data.clone(), now);
        Some(data)
    }

    /// Adds an entry. An existing entry is kept if its frames have already been located.
    pub fn insert(&mut self, key: CacheKey, data: Arc<EntryData>, now: Instant) {
        let data = self
            .remove(key)
            .filter(|existing| existing.frames != FrameLayout::Unscanned)
            .unwrap_or(data);
        let size_bytes = data.memory_bytes();
        if size_bytes > self.capacity_bytes {
            return;
        }
        while self.used_bytes + size_bytes > self.capacity_bytes
            && let Some((oldest, _)) = self.least_recently_used()
        {
            self.remove(oldest);
        }
        self.used_bytes += size_bytes;
        self.use_count += 1;
        self.uses.insert(self.use_count, key);
        let slot = Slot {
            data,
            use_number: self.use_count,
            used_at: now,
        };
        self.slots.insert(key, slot);
    }

    pub fn expire(&mut self, now: Instant) {
        while let Some((key, used_at)) = self.least_recently_used()
            && now.duration_since(used_at) >= IDLE_TIME_MAX
        {
            self.remove(key);
        }
    }

    fn least_recently_used(&self) -> Option<(CacheKey, Instant)> {
        let (_, key) = self.uses.first_key_value()?;
        Some((*key, self.slots.get(key)?.used_at))
    }

    fn remove(&mut self, key: CacheKey) -> Option<Arc<EntryData>> {
        let slot = self.slots.remove(&key)?;
        self.uses.remove(&slot.use_number);
        self.used_bytes -= slot.data.memory_bytes();
        Some(slot.data)
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_dicom::transfer_syntax::EXPLICIT_LITTLE;

    use super::{super::entry::EntryBuilder, *};

    const KEYS: [CacheKey; 3] = [CacheKey([0; 32]), CacheKey([1; 32]), CacheKey([2; 32])];

    fn data() -> Arc<EntryData> {
        let entry = EntryBuilder::new(EXPLICIT_LITTLE, 0).finish(0);
        entry.expect("an empty data set is valid").data()
    }

    #[test]
    fn full_cache_evicts_the_least_recently_used_entry() {
        let now = Instant::now();
        let mut cache = Cache::new(2 * data().memory_bytes());
        cache.insert(KEYS[0], data(), now);
        cache.insert(KEYS[1], data(), now);
        cache.get(KEYS[0], now);
        cache.insert(KEYS[2], data(), now);
        assert_eq!(
            KEYS.map(|key| cache.get(key, now).is_some()),
            [true, false, true]
        );
    }

    #[test]
    fn unused_entries_expire() {
        let start = Instant::now();
        let end = start + IDLE_TIME_MAX;
        let mut cache = Cache::new(1 << 20);
        for key in KEYS {
            cache.insert(key, data(), start);
        }
        cache.get(KEYS[1], start + Duration::from_secs(1));
        cache.expire(end);
        assert_eq!(
            KEYS.map(|key| cache.get(key, end).is_some()),
            [false, true, false]
        );
        assert_eq!(cache.used_bytes, data().memory_bytes());
    }
}
