//! Rewrites the files of a store, so that they no longer contain overwritten or deleted values.
//!
//! RocksDB keeps such values in its write-ahead log until the memtable is flushed, and in table
//! files until a compaction happens to include them, which may be never. A flush followed by a
//! compaction of all levels drops them, because the store takes no RocksDB snapshots.
//! The compaction proceeds in small key ranges with pauses, so that it does not delay requests or
//! RocksDB's own compactions.
//!
//! # Invariants
//!
//! - A rewrite counts as complete only when every file that may contain an old value is gone from
//!   the directory. RocksDB's C API does not report whether a manual compaction succeeded.
//! - A rewrite does not start unless the disk has free space for a second copy of the store. A
//!   compaction that fills the disk would stop the replica.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::Instant,
};

use pacsvault_ports::{
    crash,
    kv::{RemovalCheck, RewriteError},
    worker::pause_after,
};
use rocksdb::{BottommostLevelCompaction, CompactOptions, DB, LiveFile};

use crate::{directory::sync_dir, error::rocksdb_failed, shared::SharedState};

/// The space that must remain free during a rewrite, for the writes that continue meanwhile.
const FREE_MARGIN_BYTES: u64 = 256 << 20;

/// Implements [`pacsvault_ports::kv::Kv::rewrite`].
pub(crate) fn rewrite(shared: &SharedState) -> Result<RemovalCheck, RewriteError> {
    let generation = shared.generation_for_read()?;
    let db = generation.db();
    let dir = shared.directory().generation_path(generation.number());
    let mut replaced = BTreeSet::from_iter(list_nonempty(&dir, "log").map_err(deferred)?);
    // CRASH(kv.14): a flush does not change the content of the store. If it is interrupted, the
    // argument of kv.13 applies.
    crash::point("kv.14");
    db.flush()
        .map_err(rocksdb_failed("flushing"))
        .inspect_err(|error| shared.poison(error))?;
    let tables = db.live_files().map_err(deferred)?;
    check_free_space(&dir, tables.iter().map(|table| table.size as u64).sum())?;

    let mut first_key = None;
    for last_key in range_ends(tables).into_iter().map(Some).chain([None]) {
        replaced.extend(list_nonempty(&dir, "sst").map_err(deferred)?);
        let started_at = Instant::now();
        compact(db, first_key.as_deref(), last_key.as_deref())?;
        if let Some(mut key) = last_key {
            key.push(0);
            first_key = Some(key);
            thread::sleep(pause_after(started_at.elapsed()));
        }
    }

    // A listed file that is still live contains only compacted ranges and newer writes.
    let remaining = db.live_files().map_err(deferred)?;
    replaced.retain(|path| !remaining.iter().any(|table| is_named(path, &table.name)));
    let copies = shared.directory().list_copies(generation.number());
    replaced.extend(copies.map_err(deferred)?);
    Ok(Arc::new(move || are_removed(&replaced)))
}

/// Returns the keys that divide the store into one range for each file of its last level.
fn range_ends(mut tables: Vec<LiveFile>) -> BTreeSet<Vec<u8>> {
    let last_level = tables.iter().map(|table| table.level).max();
    tables.retain(|table| table.level > 0 && Some(table.level) == last_level);
    let mut ends: BTreeSet<_> = tables
        .into_iter()
        .filter_map(|table| table.end_key)
        .collect();
    ends.pop_last();
    ends
}

/// Compacts all levels of an inclusive key range. `None` leaves that end of the range open.
fn compact(db: &DB, first_key: Option<&[u8]>, last_key: Option<&[u8]>) -> Result<(), RewriteError> {
    let mut tables = db.live_files().map_err(deferred)?;
    tables.retain(|table| {
        table.end_key.as_deref() >= first_key
            && (last_key.is_none() || table.start_key.as_deref() <= last_key)
    });
    let mut options = CompactOptions::default();
    options.set_exclusive_manual_compaction(false);
    options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
    // CRASH(kv.15): RocksDB syncs each new table file and records it in the manifest before it
    // removes the files that it replaces. An interrupted compaction leaves the content unchanged.
    crash::point("kv.15");
    db.compact_range_opt(first_key, last_key, &options);
    let remaining = db.live_files().map_err(deferred)?;
    let old_names: BTreeSet<_> = tables.iter().map(|table| &table.name).collect();
    if remaining
        .iter()
        .any(|table| old_names.contains(&table.name))
    {
        return Err(deferred("RocksDB did not compact all table files"));
    }
    Ok(())
}

fn deferred(reason: impl ToString) -> RewriteError {
    RewriteError::Deferred(reason.to_string())
}

/// Returns whether `path` is the table file that RocksDB calls `name`, such as `/000012.sst`.
fn is_named(path: &Path, name: &str) -> bool {
    path.ends_with(name.trim_start_matches('/'))
}

/// Lists the files in `dir` that have the given extension and are not empty.
fn list_nonempty(dir: &Path, extension: &str) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        // RocksDB may remove a file at any time. A file whose size is unknown is listed.
        let is_empty = fs::metadata(&path).is_ok_and(|metadata| metadata.len() == 0);
        if path.extension().is_some_and(|found| found == extension) && !is_empty {
            paths.push(path);
        }
    }
    Ok(paths)
}

fn check_free_space(dir: &Path, table_bytes: u64) -> Result<(), RewriteError> {
    let space = rustix::fs::statvfs(dir).map_err(deferred)?;
    let free_bytes = space.f_bavail.saturating_mul(space.f_frsize);
    let needed_bytes = table_bytes.saturating_add(FREE_MARGIN_BYTES);
    if free_bytes < needed_bytes {
        return Err(deferred(format!(
            "it needs {needed_bytes} bytes of free space, but only {free_bytes} are free; free \
             space in the node's data directory"
        )));
    }
    Ok(())
}

/// Returns whether none of `paths` exists, and makes their removal durable.
fn are_removed(paths: &BTreeSet<PathBuf>) -> bool {
    if !paths
        .iter()
        .all(|path| matches!(path.try_exists(), Ok(false)))
    {
        return false;
    }
    let mut dirs: Vec<&Path> = paths.iter().filter_map(|path| path.parent()).collect();
    dirs.dedup();
    // CRASH(kv.16): a removed file may reappear. The caller has not yet recorded the rewrite as
    // complete, and the next open removes the file again.
    crash::point("kv.16");
    dirs.into_iter().all(|dir| match sync_dir(dir) {
        Ok(()) => true,
        // A checkpoint installation has replaced the entire generation.
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    })
}
