//! The settings of a store.

/// How writes become durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Journal {
    /// Every batch goes to a journal first; a synced write waits for it. For the consensus log.
    Synced,
    /// No journal: batches become durable with the next flush, and a crash loses what came after it. For state that
    /// something else can replay.
    Off,
}

/// Settings of a store.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Options {
    /// How writes become durable.
    pub journal: Journal,
    /// Memory for blocks read, in bytes; also holds indexes and filters. At least 8 MiB is sensible.
    pub block_cache_bytes: usize,
    /// Memory for changes before they are written as a table, in bytes; two such buffers may exist at once.
    pub write_buffer_bytes: usize,
}

impl Options {
    /// For the consensus log: journal, a small cache (entries are read once, soon after they are written).
    pub fn log() -> Self {
        Self { journal: Journal::Synced, block_cache_bytes: 16 << 20, write_buffer_bytes: 32 << 20 }
    }

    /// For the catalog's state: no journal, a cache for lookups.
    pub fn state() -> Self {
        Self { journal: Journal::Off, block_cache_bytes: 128 << 20, write_buffer_bytes: 64 << 20 }
    }

    /// With a cache of another size.
    #[must_use]
    pub fn with_block_cache_bytes(self, block_cache_bytes: usize) -> Self {
        Self { block_cache_bytes, ..self }
    }

    /// With a write buffer of another size.
    #[must_use]
    pub fn with_write_buffer_bytes(self, write_buffer_bytes: usize) -> Self {
        Self { write_buffer_bytes, ..self }
    }
}
