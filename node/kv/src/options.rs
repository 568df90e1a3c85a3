//! The settings of a store.

/// How writes become durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Journal {
    /// Every batch is appended to RocksDB's write-ahead log (WAL), and a synced write waits for the
    /// WAL to be synced. Used for the Raft log.
    Synced,
    /// There is no WAL. Batches become durable at the next flush, and a crash loses the batches
    /// written since the last flush. Used for state that can be recovered by replaying the Raft
    /// log.
    Off,
}

#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Options {
    pub journal: Journal,
    /// The size of the block cache, which also contains indexes and filters. At least 8 MiB is
    /// recommended.
    pub block_cache_bytes: usize,
    /// The size of a memtable, which buffers changes until they are flushed to a table file. Two
    /// memtables may exist at the same time.
    pub write_buffer_bytes: usize,
}

impl Options {
    /// Returns the settings for the Raft log. The cache is small because entries are read once,
    /// soon after they are written.
    pub fn log() -> Self {
        Self {
            journal: Journal::Synced,
            block_cache_bytes: 16 << 20,
            write_buffer_bytes: 32 << 20,
        }
    }

    /// Returns the settings for the catalog state: no WAL, and a larger cache for lookups.
    pub fn state() -> Self {
        Self {
            journal: Journal::Off,
            block_cache_bytes: 128 << 20,
            write_buffer_bytes: 64 << 20,
        }
    }

    #[must_use]
    pub fn with_block_cache_bytes(self, block_cache_bytes: usize) -> Self {
        Self {
            block_cache_bytes,
            ..self
        }
    }

    #[must_use]
    pub fn with_write_buffer_bytes(self, write_buffer_bytes: usize) -> Self {
        Self {
            write_buffer_bytes,
            ..self
        }
    }
}
