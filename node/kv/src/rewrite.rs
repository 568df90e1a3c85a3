//! Rewrites the files of a store, so that they no longer contain overwritten or deleted values.
//!
//! RocksDB keeps such values in its write-ahead log until the memtable is flushed, and in table
//! files until a compaction happens to include them, which may be never. A flush followed by a
//! compaction of all levels drops them, because the store takes no RocksDB snapshots.
//!
//! The store is compacted in one throttled pass. Separate key ranges would take quadratic time: each
//! flushes the new writes, which span all keys and are then merged with most of the store.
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
};

use pacsvault_ports::{
    crash,
    kv::{RemovalCheck, RewriteError},
};
use rocksdb::{BottommostLevelCompaction, CompactOptions};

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

    replaced.extend(list_nonempty(&dir, "sst").map_err(deferred)?);
    let mut options = CompactOptions::default();
    options.set_exclusive_manual_compaction(false);
    options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
    // CRASH(kv.15): RocksDB syncs each new table file and records it in the manifest before it
    // removes the files that it replaces. An interrupted compaction leaves the content unchanged.
    crash::point("kv.15");
    db.compact_range_opt(None::<&[u8]>, None::<&[u8]>, &options);

    let remaining = db.live_files().map_err(deferred)?;
    let old_names: BTreeSet<_> = tables.iter().map(|table| &table.name).collect();
    if remaining
        .iter()
        .any(|table| old_names.contains(&table.name))
    {
        return Err(deferred("RocksDB did not compact all table files"));
    }
    // A listed file that is still live contains only newer writes.
    replaced.retain(|path| !remaining.iter().any(|table| is_named(path, &table.name)));
    let copies = shared.directory().list_copies(generation.number());
    replaced.extend(copies.map_err(deferred)?);
    let generation = Arc::downgrade(&generation);
    Ok(Arc::new(move || {
        // If a lookup was the last user of a replaced file, RocksDB keeps the file until its next flush,
        // or until deletions are enabled again.
        if let Some(generation) = generation.upgrade()
            && let Err(error) = generation
                .db()
                .disable_file_deletions()
                .and_then(|()| generation.db().enable_file_deletions())
        {
            tracing::warn!(%error, "cannot remove replaced table files");
        }
        are_removed(&replaced)
    }))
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
