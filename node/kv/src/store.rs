//! The implementation of the key-value port: opening, reads, batches and flushes.

use std::{
    path::Path,
    sync::{Arc, LazyLock},
};

use pacsvault_ports::{
    crash,
    kv::{Batch, Change, Durability, Frozen, Install, Kv, KvError, Row, Rows},
};
use rocksdb::{DBRawIterator, ReadOptions, WriteBatch, WriteOptions};

use crate::{
    checkpoint::RocksCheckpoint,
    directory::{Directory, Pointer, gone},
    error::failed,
    generation::{Expect, Generation, discard},
    install::RocksInstall,
    options::{Journal, Options},
    shared::Shared,
};

/// A store over RocksDB. Clones are the same store; the directory is freed when the last clone, checkpoint and
/// install is gone.
#[derive(Clone)]
pub struct RocksKv {
    shared: Arc<Shared>,
}

impl RocksKv {
    /// Opens the store in `dir`, or makes a new one if the directory is new.
    ///
    /// # Errors
    /// When the directory is in use, damaged, or of a later version of RocksDB. A store that lost its content is an
    /// error, never an empty store.
    pub fn open(dir: &Path, options: Options) -> Result<Self, KvError> {
        let directory = Directory::open(dir)?;
        let generation = match directory.pointer()? {
            Pointer::At(number) => {
                directory.tidy(number)?;
                Generation::open(directory.generation(number), number, &options, Expect::Existing)?
            }
            Pointer::Absent => create(&directory, 1, &options)?,
            Pointer::Creating(number) => {
                discard(&directory.generation(number))?;
                create(&directory, number, &options)?
            }
        };
        Ok(Self::of(directory, generation, options))
    }

    /// Opens the store that is known to be in `dir`: for a caller that has relied on it before.
    ///
    /// # Errors
    /// As [`RocksKv::open`], and when there is no finished store: nothing is made in its place, not even a directory.
    pub fn reopen(dir: &Path, options: Options) -> Result<Self, KvError> {
        let directory = Directory::reopen(dir)?;
        match directory.pointer()? {
            Pointer::At(number) => {
                directory.tidy(number)?;
                let generation = Generation::open(directory.generation(number), number, &options, Expect::Existing)?;
                Ok(Self::of(directory, generation, options))
            }
            Pointer::Absent | Pointer::Creating(_) => Err(gone(dir)),
        }
    }

    fn of(directory: Directory, generation: Generation, options: Options) -> Self {
        let shared = Shared::new(directory, generation, options);
        Self { shared: Arc::new(shared) }
    }

    /// Bytes of memory and disk in use, by RocksDB's own count: `(memtables, tables)`. For metrics.
    pub fn usage_bytes(&self) -> (u64, u64) {
        let generation = self.shared.present();
        let property = |name: &str| generation.db().property_int_value(name).ok().flatten().unwrap_or(0);
        (property("rocksdb.cur-size-all-mem-tables"), property("rocksdb.total-sst-files-size"))
    }
}

fn create(directory: &Directory, number: u64, options: &Options) -> Result<Generation, KvError> {
    // CRASH(kv.9): the pointer says that the store is being made, so that a half-made one is made again, while a store
    // that vanished later is an error.
    crash::point("kv.9");
    directory.point_at(Pointer::Creating(number))?;
    let generation = Generation::open(directory.generation(number), number, options, Expect::New)?;
    // CRASH(kv.10): before the pointer moves, the empty store is made again at the next open.
    crash::point("kv.10");
    directory.point_at(Pointer::At(number))?;
    Ok(generation)
}

impl Kv for RocksKv {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        static PLAIN: LazyLock<ReadOptions> = LazyLock::new(ReadOptions::default);
        self.shared.readable()?.db().get_opt(key, &PLAIN).map_err(failed("reading"))
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Rows, KvError> {
        let mut rows = Rows::new();
        if from >= to || limit == 0 {
            return Ok(rows);
        }
        let generation = self.shared.readable()?;
        let mut cursor = generation.db().raw_iterator_opt(between(from, to));
        cursor.seek(from);
        while let Some(row) = row(&cursor)? {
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
        let generation = self.shared.readable()?;
        let mut cursor = generation.db().raw_iterator_opt(between(from, to));
        cursor.seek_to_last();
        row(&cursor)
    }

    fn write(&self, batch: Batch, durability: Durability) -> Result<(), KvError> {
        let journal = self.shared.journal();
        self.shared.change(|present| {
            let batch = translate(batch);
            // An empty batch with a sync still promises everything before it, which RocksDB does not.
            let empty = batch.is_empty();
            let mut how = WriteOptions::default();
            how.disable_wal(journal == Journal::Off);
            how.set_sync(journal == Journal::Synced && durability == Durability::Synced && !empty);
            // CRASH(kv.12): whole or not at all by RocksDB's record checksums, and after everything before it (see the
            // crate's first invariant). Without a journal it lives in memory until the next flush.
            if !empty {
                crash::point("kv.12");
                present.db().write_opt(batch, &how).map_err(failed("writing"))?;
            }
            match (durability, journal) {
                (Durability::Buffered, _) => Ok(()),
                (Durability::Synced, Journal::Synced) if !empty => Ok(()),
                (Durability::Synced, _) => flush(present, journal),
            }
        })
    }

    fn flush(&self) -> Result<(), KvError> {
        self.shared.change(|present| flush(present, self.shared.journal()))
    }

    fn freeze(&self) -> Result<Frozen, KvError> {
        let path = self.shared.next_checkpoint_path();
        let present = self.shared.readable()?;
        // The checkpoint flushes by itself; said here because without a journal its completeness depends on it.
        let flushed = present.db().flush().map_err(failed("creating a checkpoint"));
        let made = flushed.and_then(|()| RocksCheckpoint::make(Arc::clone(&self.shared), present.db(), path));
        let (made, shared) = (made.inspect_err(|error| self.shared.end(error))?, self.shared.clone());
        Ok(Box::new(move || Ok(Arc::new(made.listed().inspect_err(|error| shared.end(error))?))))
    }

    fn begin_install(&self, id: &str) -> Result<Box<dyn Install>, KvError> {
        Ok(Box::new(RocksInstall::begin(Arc::clone(&self.shared), id)?))
    }
}

fn flush(present: &Generation, journal: Journal) -> Result<(), KvError> {
    // CRASH(kv.13): with a journal, all of it is synced; without, the memtables become tables, synced, then part of
    // the synced manifest. Cut short, a prefix of them is.
    crash::point("kv.13");
    let flushed = match journal {
        Journal::Synced => present.db().flush_wal(true),
        Journal::Off => present.db().flush(),
    };
    flushed.map_err(failed("flushing"))
}

fn translate(batch: Batch) -> WriteBatch {
    /// Of the batch itself, and of each change: its kind and two lengths.
    const HEAD_BYTES: usize = 12;
    let bytes = |change: &Change| match change {
        Change::Put(first, second) | Change::DeleteRange(first, second) => HEAD_BYTES + first.len() + second.len(),
        Change::Delete(key) => HEAD_BYTES + key.len(),
    };
    let mut translated = WriteBatch::with_capacity_bytes(HEAD_BYTES + batch.changes.iter().map(bytes).sum::<usize>());
    for change in batch.changes {
        match change {
            Change::Put(key, value) => translated.put(key, value),
            Change::Delete(key) => translated.delete(key),
            // RocksDB refuses a range that ends before it begins; to the port it is an empty one.
            Change::DeleteRange(from, to) if from < to => translated.delete_range(from, to),
            Change::DeleteRange(..) => {}
        }
    }
    translated
}

fn between(from: &[u8], to: &[u8]) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_iterate_lower_bound(from);
    options.set_iterate_upper_bound(to);
    options
}

/// The row under the cursor; `None` at the end, unless it is there because of an error.
fn row(cursor: &DBRawIterator<'_>) -> Result<Option<Row>, KvError> {
    match cursor.item() {
        Some((key, value)) => Ok(Some((key.to_vec(), value.to_vec()))),
        None => cursor.status().map(|()| None).map_err(failed("scanning")),
    }
}
