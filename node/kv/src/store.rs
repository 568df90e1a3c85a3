//! The implementation of the key-value port: opening, reads, batches and flushes.

use std::{
    path::Path,
    sync::{Arc, LazyLock},
};

use pacsvault_ports::{
    crash,
    kv::{
        Batch, Change, CheckpointBuilder, CheckpointInstaller, Durability, Kv, KvError,
        RemovalCheck, RewriteError, Row, Rows,
    },
};
use rocksdb::{DBRawIterator, ReadOptions, WriteBatch, WriteOptions, checkpoint::Checkpoint};

use crate::{
    checkpoint::RocksCheckpoint,
    directory::{Directory, Pointer, missing_store_error},
    error::rocksdb_failed,
    generation::{Generation, OpenMode, discard},
    install::RocksInstaller,
    options::{Journal, Options},
    rewrite::rewrite,
    shared::SharedState,
    verify::verify,
};

/// A key-value store backed by RocksDB.
///
/// Clones refer to the same store. The directory is unlocked when the last clone, checkpoint and
/// installation is dropped.
#[derive(Clone)]
pub struct RocksKv {
    shared: Arc<SharedState>,
}

impl RocksKv {
    /// Opens the store in `dir`, or creates one if the directory is new.
    ///
    /// # Errors
    ///
    /// Fails if the directory is in use, is corrupt, or was written by a later version of RocksDB.
    /// A missing generation or `CURRENT` file is an error, and is not treated as an empty store.
    pub fn open(dir: &Path, options: Options) -> Result<Self, KvError> {
        let directory = Directory::open(dir)?;
        let generation = match directory.read_pointer()? {
            Pointer::Active(number) => {
                directory.remove_leftovers(number)?;
                Generation::open(
                    directory.generation_path(number),
                    number,
                    &options,
                    OpenMode::Existing,
                )?
            }
            Pointer::Absent => create(&directory, 1, &options)?,
            Pointer::Creating(number) => {
                discard(&directory.generation_path(number))?;
                create(&directory, number, &options)?
            }
        };
        Ok(Self::new(directory, generation, options))
    }

    /// Opens a store that must already exist. Use this when earlier acknowledgments depend on the
    /// store's data.
    ///
    /// # Errors
    ///
    /// Fails for the same reasons as [`RocksKv::open`], and if `dir` contains no fully created
    /// store. In that case it creates neither a store nor `dir`.
    pub fn reopen(dir: &Path, options: Options) -> Result<Self, KvError> {
        let directory = Directory::reopen(dir)?;
        match directory.read_pointer()? {
            Pointer::Active(number) => {
                directory.remove_leftovers(number)?;
                let generation = Generation::open(
                    directory.generation_path(number),
                    number,
                    &options,
                    OpenMode::Existing,
                )?;
                Ok(Self::new(directory, generation, options))
            }
            Pointer::Absent | Pointer::Creating(_) => Err(missing_store_error(dir)),
        }
    }

    fn new(directory: Directory, generation: Generation, options: Options) -> Self {
        let shared = SharedState::new(directory, generation, options);
        Self {
            shared: Arc::new(shared),
        }
    }
}

fn create(directory: &Directory, number: u64, options: &Options) -> Result<Generation, KvError> {
    // CRASH(kv.9): the `Creating` pointer lets the next open distinguish a partially created store,
    // which it creates again, from a store whose data was lost, which is an error.
    crash::point("kv.9");
    directory.write_pointer(Pointer::Creating(number))?;
    let generation = Generation::open(
        directory.generation_path(number),
        number,
        options,
        OpenMode::New,
    )?;
    // CRASH(kv.10): the pointer is still `Creating`, so the next open creates the empty store
    // again.
    crash::point("kv.10");
    directory.write_pointer(Pointer::Active(number))?;
    Ok(generation)
}

impl Kv for RocksKv {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        static READ_OPTIONS: LazyLock<ReadOptions> = LazyLock::new(ReadOptions::default);
        self.shared
            .generation_for_read()?
            .db()
            .get_opt(key, &READ_OPTIONS)
            .map_err(rocksdb_failed("reading"))
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Rows, KvError> {
        let mut rows = Rows::new();
        if from >= to || limit == 0 {
            return Ok(rows);
        }
        let generation = self.shared.generation_for_read()?;
        let mut cursor = generation
            .db()
            .raw_iterator_opt(bounded_read_options(from, to));
        cursor.seek(from);
        while let Some(row) = current_row(&cursor)? {
            rows.push(row);
            if rows.len() == limit {
                break;
            }
            cursor.next();
        }
        Ok(rows)
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Row>, KvError> {
        if from >= to {
            return Ok(None);
        }
        let generation = self.shared.generation_for_read()?;
        let mut cursor = generation
            .db()
            .raw_iterator_opt(bounded_read_options(from, to));
        cursor.seek_to_last();
        current_row(&cursor)
    }

    fn write(&self, batch: Batch, durability: Durability) -> Result<(), KvError> {
        let journal = self.shared.journal();
        self.shared.mutate(|generation| {
            let batch = to_write_batch(batch);
            // An empty synced batch must still make all earlier writes durable. RocksDB does not
            // guarantee this, so that case is flushed explicitly below.
            let is_empty = batch.is_empty();
            let mut write_options = WriteOptions::default();
            write_options.disable_wal(journal == Journal::Off);
            write_options.set_sync(
                journal == Journal::Synced && durability == Durability::Synced && !is_empty,
            );
            // CRASH(kv.12): RocksDB's record checksums make the batch atomic, and it becomes
            // durable only after all earlier batches (see the crate's first invariant). Without a
            // WAL, it exists only in memory until the next flush.
            if !is_empty {
                crash::point("kv.12");
                generation
                    .db()
                    .write_opt(batch, &write_options)
                    .map_err(rocksdb_failed("writing"))?;
            }
            match (durability, journal) {
                (Durability::Buffered, _) => Ok(()),
                (Durability::Synced, Journal::Synced) if !is_empty => Ok(()),
                (Durability::Synced, _) => flush(generation, journal),
            }
        })
    }

    fn flush(&self) -> Result<(), KvError> {
        self.shared
            .mutate(|generation| flush(generation, self.shared.journal()))
    }

    fn rewrite(&self) -> Result<RemovalCheck, RewriteError> {
        rewrite(&self.shared)
    }

    fn link_files(&self, target: &Path) -> Result<(), KvError> {
        let generation = self.shared.generation_for_read()?;
        let link = || {
            // RocksDB also flushes when it creates a checkpoint. The flush is explicit here because a
            // store without a WAL depends on it: the checkpoint would otherwise lack the writes that
            // are only in memtables.
            generation.db().flush()?;
            // CRASH(kv.6): nothing refers to a partial checkpoint, and its owner removes it later.
            crash::point("kv.6");
            Checkpoint::new(generation.db())?.create_checkpoint(target)
        };
        link()
            .map_err(rocksdb_failed("creating a checkpoint"))
            .inspect_err(|error| self.shared.poison(error))
    }

    fn freeze(&self) -> Result<CheckpointBuilder, KvError> {
        let path = self.shared.next_checkpoint_path();
        self.link_files(&path)?;
        let checkpoint = RocksCheckpoint::new(self.shared.clone(), path);
        let shared = self.shared.clone();
        Ok(Box::new(move || {
            Ok(Arc::new(
                checkpoint
                    .hash_files()
                    .inspect_err(|error| shared.poison(error))?,
            ))
        }))
    }

    fn begin_install(&self, id: &str) -> Result<Box<dyn CheckpointInstaller>, KvError> {
        Ok(Box::new(RocksInstaller::begin(
            Arc::clone(&self.shared),
            id,
        )?))
    }

    fn probe_disk(&self) -> Result<(), KvError> {
        self.shared.directory().probe()
    }

    fn verify(&self, from: &[u8], bytes_max: usize) -> Result<Option<Vec<u8>>, KvError> {
        let generation = self.shared.generation_for_read()?;
        verify(generation.db(), from, bytes_max).map_err(rocksdb_failed("verifying checksums"))
    }
}

fn flush(generation: &Generation, journal: Journal) -> Result<(), KvError> {
    // CRASH(kv.13): with a WAL, this syncs the entire WAL. Without one, the memtables are written
    // to synced table files, which are then recorded in the synced manifest. An interrupted flush
    // leaves a prefix of the batches durable.
    crash::point("kv.13");
    let flushed = match journal {
        Journal::Synced => generation.db().flush_wal(true),
        Journal::Off => generation.db().flush(),
    };
    flushed.map_err(rocksdb_failed("flushing"))
}

fn to_write_batch(batch: Batch) -> WriteBatch {
    /// The space that is reserved once for the batch header, and once per change for its type and
    /// lengths.
    const HEADER_BYTES: usize = 12;
    let encoded_len = |change: &Change| match change {
        Change::Put(first, second) | Change::DeleteRange(first, second) => {
            HEADER_BYTES + first.len() + second.len()
        }
        Change::Delete(key) => HEADER_BYTES + key.len(),
    };
    let mut write_batch = WriteBatch::with_capacity_bytes(
        HEADER_BYTES + batch.changes.iter().map(encoded_len).sum::<usize>(),
    );
    for change in batch.changes {
        match change {
            Change::Put(key, value) => write_batch.put(key, value),
            Change::Delete(key) => write_batch.delete(key),
            // RocksDB rejects a range whose end precedes its start. The port defines such a range
            // as empty.
            Change::DeleteRange(from, to) if from < to => write_batch.delete_range(from, to),
            Change::DeleteRange(..) => {}
        }
    }
    write_batch
}

fn bounded_read_options(from: &[u8], to: &[u8]) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_iterate_lower_bound(from);
    options.set_iterate_upper_bound(to);
    options
}

/// Returns the row at the cursor, `None` at the end of the range, or the error that stopped the
/// cursor.
fn current_row(cursor: &DBRawIterator<'_>) -> Result<Option<Row>, KvError> {
    match cursor.item() {
        Some((key, value)) => Ok(Some((key.to_vec(), value.to_vec()))),
        None => cursor
            .status()
            .map(|()| None)
            .map_err(rocksdb_failed("scanning")),
    }
}
