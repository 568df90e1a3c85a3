//! A generation is one RocksDB database. Installing a checkpoint replaces the active generation
//! with a new one.
//!
//! # Invariants
//!
//! The directory of a retired (replaced) generation is removed only after the last reference to the
//! generation is dropped, so reads in progress can finish.

use std::{
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
};

use pacsvault_ports::kv::KvError;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, DB, DBCompressionType, DBRecoveryMode,
};

use crate::{
    directory::remove_dir,
    error::{rocksdb_failed, step_failed},
    options::{Journal, Options},
    throttle::ThrottleFactory,
};

/// Whether to create a database or to open an existing one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpenMode {
    /// Creates a database. Fails if one exists.
    New,
    /// Opens a database. Fails if none exists, so that data loss is never mistaken for an empty
    /// store.
    Existing,
}

/// An open RocksDB database.
pub(crate) struct Generation {
    /// `None` only during `drop`, which must close the database before it removes the directory.
    db: Option<DB>,
    path: PathBuf,
    number: u64,
    retired: AtomicBool,
}

impl Generation {
    pub(crate) fn open(
        path: PathBuf,
        number: u64,
        options: &Options,
        mode: OpenMode,
    ) -> Result<Self, KvError> {
        let mut settings = rocksdb_options(options);
        settings.create_if_missing(mode == OpenMode::New);
        settings.set_error_if_exists(mode == OpenMode::New);
        let db = DB::open(&settings, &path).map_err(rocksdb_failed("opening RocksDB"))?;
        Ok(Self {
            db: Some(db),
            path,
            number,
            retired: AtomicBool::new(false),
        })
    }

    pub(crate) fn db(&self) -> &DB {
        self.db.as_ref().expect("taken only in drop")
    }

    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    /// Marks the directory for removal on drop. Call this only after the pointer file, which
    /// identifies the active generation, durably names another generation.
    pub(crate) fn retire(&self) {
        self.retired.store(true, Ordering::Release);
    }
}

impl Drop for Generation {
    fn drop(&mut self) {
        self.db = None;
        if self.retired.load(Ordering::Acquire)
            && let Err(error) = remove_dir(&self.path)
        {
            // The next open removes it.
            tracing::warn!(path = %self.path.display(), error = %error, "cannot remove a replaced store generation");
        }
    }
}

/// Removes a partially created database.
pub(crate) fn discard(path: &Path) -> Result<(), KvError> {
    remove_dir(path).map_err(step_failed("removing an incomplete store"))
}

fn rocksdb_options(options: &Options) -> rocksdb::Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&Cache::new_lru_cache(options.block_cache_bytes));
    table.set_bloom_filter(10.0, false);
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    // Partition indexes and filters. The filter of an entire file is too large for the cache to
    // admit, so every lookup would read it from disk again.
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_partition_filters(true);
    table.set_metadata_block_size(32 << 10);
    table.set_pin_top_level_index_and_filter(true);
    let mut settings = rocksdb::Options::default();
    settings.set_block_based_table_factory(&table);
    settings.set_compression_type(DBCompressionType::Lz4);
    settings.set_write_buffer_size(options.write_buffer_bytes);
    // Most keys that the catalog looks up while it applies a commit do not exist, so a Bloom filter
    // avoids most memtable searches.
    settings.set_memtable_whole_key_filtering(true);
    settings.set_memtable_prefix_bloom_ratio(0.02);
    settings.set_target_file_size_base(options.write_buffer_bytes as u64);
    // Compaction on deletion is not enabled. Nearly every flush has the tombstones of a queue and spans
    // all keys, so each would cause a rewrite of the entire catalog.
    settings.set_paranoid_checks(true);
    // A crash must preserve a prefix of the batches (see the crate's first invariant), so writes
    // must be applied and recovered in order.
    settings.set_unordered_write(false);
    settings.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    if options.journal == Journal::Synced {
        // A WAL file is deleted only when its memtable is flushed. This limit bounds the WAL of a
        // store whose memtable fills slowly.
        settings.set_max_total_wal_size(4 * options.write_buffer_bytes as u64);
    }
    settings.set_max_background_jobs(2);
    settings.set_compaction_filter_factory(ThrottleFactory);
    // Smooths writeback of tables, so that a synced write does not queue behind a burst.
    settings.set_bytes_per_sync(1 << 20);
    settings.set_keep_log_file_num(2);
    settings.set_max_log_file_size(1 << 20);
    settings.set_stats_dump_period_sec(0);
    settings
}
