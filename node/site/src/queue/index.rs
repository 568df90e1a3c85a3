//! The in-memory list of entries, and the totals that are derived from it.

use std::{collections::BTreeMap, sync::Arc};

use pacsvault_model::{
    codes::ErrorCode,
    ids::ObjectKey,
    queue::{CHUNK_BYTES_MAX, EntryName},
    wire::{encode_framed, v1},
};

/// The disk space that an entry is assumed to need in addition to its content and its record.
const DISK_OVERHEAD_BYTES: u64 = 8 << 10;
/// The memory that an entry is assumed to need in addition to its encoded record.
const MEMORY_OVERHEAD_BYTES: u64 = 1 << 10;

/// This node's copy of a queued instance.
#[derive(Debug, Clone)]
pub struct Entry {
    pub name: EntryName,
    /// The key of the instance, or `None` if the record is corrupt.
    pub key: Option<ObjectKey>,
    /// The stored record, which is empty if it is corrupt.
    pub record: v1::QueueRecord,
    pub state: v1::QueueState,
    /// The number of chunks that precede the last one.
    pub(crate) chunk_files: u64,
    pub(crate) disk_bytes: u64,
    pub(crate) memory_bytes: u64,
}

impl Entry {
    pub(crate) fn new(name: EntryName, record: v1::QueueRecord, chunk_files: u64) -> Self {
        let manifest = record.manifest.as_ref();
        let record_bytes = encode_framed(&record).len() as u64;
        let content_bytes = match manifest {
            Some(manifest) => manifest.size_bytes,
            None => (chunk_files + 1) * CHUNK_BYTES_MAX as u64,
        };
        Self {
            name,
            key: manifest.and_then(|manifest| manifest.key.parse().ok()),
            state: v1::QueueState::default(),
            chunk_files,
            disk_bytes: content_bytes + record_bytes + DISK_OVERHEAD_BYTES,
            memory_bytes: record_bytes + MEMORY_OVERHEAD_BYTES,
            record,
        }
    }

    /// Returns the error code for which the entry is quarantined, if it is.
    pub fn quarantine_code(&self) -> Option<&str> {
        if self.key.is_none() {
            return Some(ErrorCode::QueueCorrupt.as_str());
        }
        Some(self.state.quarantine_code.as_str()).filter(|code| !code.is_empty())
    }
}

/// The totals of the complete entries of one node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QueueUsage {
    /// The number of entries that are waiting to be forwarded.
    pub queued: u64,
    pub quarantined: u64,
    /// The estimated disk space of all entries.
    pub used_bytes: u64,
    /// The estimated memory for their records.
    pub memory_bytes: u64,
}

impl QueueUsage {
    fn count_for(&mut self, entry: &Entry) -> &mut u64 {
        match entry.quarantine_code() {
            Some(_) => &mut self.quarantined,
            None => &mut self.queued,
        }
    }
}

#[derive(Default)]
pub(crate) struct Index {
    entries: BTreeMap<EntryName, Arc<Entry>>,
    usage: QueueUsage,
}

impl Index {
    pub(crate) fn entries(&self) -> &BTreeMap<EntryName, Arc<Entry>> {
        &self.entries
    }

    pub(crate) fn usage(&self) -> QueueUsage {
        self.usage
    }

    /// Adds or replaces an entry.
    pub(crate) fn insert(&mut self, entry: Entry) {
        self.remove(&entry.name);
        *self.usage.count_for(&entry) += 1;
        self.usage.used_bytes += entry.disk_bytes;
        self.usage.memory_bytes += entry.memory_bytes;
        self.entries.insert(entry.name.clone(), Arc::new(entry));
        self.publish_metrics();
    }

    pub(crate) fn remove(&mut self, name: &EntryName) {
        if let Some(entry) = self.entries.remove(name) {
            *self.usage.count_for(&entry) -= 1;
            self.usage.used_bytes -= entry.disk_bytes;
            self.usage.memory_bytes -= entry.memory_bytes;
            self.publish_metrics();
        }
    }

    pub(crate) fn publish_metrics(&self) {
        let usage = self.usage;
        metrics::gauge!("pacsvault_queue_instances", "state" => "queued").set(usage.queued as f64);
        metrics::gauge!("pacsvault_queue_instances", "state" => "quarantined")
            .set(usage.quarantined as f64);
        metrics::gauge!("pacsvault_queue_used_bytes").set(usage.used_bytes as f64);
    }
}
