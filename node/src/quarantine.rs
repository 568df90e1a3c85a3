//! Sets the files of a corrupt replica aside, so that the node can receive a new replica and keep
//! its identity and its volumes. `node/consensus/src/replacement.rs` has the safety argument.
//!
//! # Invariants
//!
//! - Stores are moved only at startup, before this process has opened them.
//! - No replica runs on the empty stores until a `kept-` directory is durable. That directory makes
//!   the replica choose a new ID.
//! - The `removed-` directories record the recent replacements, so their limit survives a restart.
//!
//! # Layout
//!
//! ```text
//! quarantine/pending/         the replacement was requested, and the next start completes it
//! quarantine/kept-TIME/       the `log` and `state` directories of a replaced replica
//! quarantine/removed-TIME/    empty; TIME is that of the replacement, in Unix milliseconds
//! ```

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
};

use anyhow::{Context, ensure};
use pacsvault_consensus::Quarantine;
use pacsvault_kv::{Options, RocksKv};
use pacsvault_model::ids::ClusterId;
use pacsvault_ports::crash;
use pacsvault_runtime::{files::sync_parent_dir, wall_now};

use crate::{config::Config, identity::IdentityFile};

/// The name of the quarantine in the data directory.
pub(crate) const QUARANTINE_DIR: &str = "quarantine";
const PENDING: &str = "pending";
const KEPT_PREFIX: &str = "kept-";
const REMOVED_PREFIX: &str = "removed-";
const STORE_NAMES: [&str; 2] = ["log", "state"];
/// The maximum number of replacements that are unfinished or within [`REPLACEMENT_WINDOW_MS`]. A
/// disk that corrupts data more often must be replaced.
const REPLACEMENTS_MAX: usize = 3;
const REPLACEMENT_WINDOW_MS: u64 = 24 * 3_600_000;

/// The quarantine of one data directory. The caller must hold the lock of that directory.
#[derive(Debug)]
pub(crate) struct QuarantineDirectory {
    data_dir: PathBuf,
    has_copy: AtomicBool,
    needs_restart: AtomicBool,
}

impl QuarantineDirectory {
    /// Opens the quarantine, and completes a requested replacement. The stores must be closed.
    pub(crate) fn open(data_dir: PathBuf) -> io::Result<Self> {
        let quarantine = Self {
            data_dir,
            has_copy: AtomicBool::new(false),
            needs_restart: AtomicBool::new(false),
        };
        if is_replacement_pending(&quarantine.data_dir)? {
            quarantine.replace_stores()?;
        }
        if !quarantine.list(KEPT_PREFIX)?.is_empty() {
            // CRASH(node.quarantine.5): the directory may be named `pending` again. The new stores
            // have not been used yet, and the next start repeats the rename.
            crash::point("node.quarantine.5");
            sync_parent_dir(&quarantine.path(PENDING))?;
            quarantine.has_copy.store(true, Ordering::SeqCst);
        }
        Ok(quarantine)
    }

    /// Returns whether this process has requested a replacement, which only a restart completes.
    pub(crate) fn needs_restart(&self) -> bool {
        self.needs_restart.load(Ordering::SeqCst)
    }

    fn replace_stores(&self) -> io::Result<()> {
        let pending = self.path(PENDING);
        for (name, options) in STORE_NAMES
            .into_iter()
            .zip([Options::log(), Options::state()])
        {
            let store = self.data_dir.join(name);
            let copy = pending.join(name);
            // CRASH(node.quarantine.2): the old store is in one of the two places. If the copy
            // exists, any store in the data directory is the new one.
            crash::point("node.quarantine.2");
            if !copy.try_exists()? && store.try_exists()? {
                fs::rename(&store, &copy)?;
            }
            sync_parent_dir(&copy)?;
            sync_parent_dir(&store)?;
            // CRASH(node.quarantine.3): the new store may be missing or incomplete. The request is
            // still pending, so the next start creates it.
            crash::point("node.quarantine.3");
            RocksKv::open(&store, options).map_err(io::Error::other)?;
        }
        let earlier = [self.list(KEPT_PREFIX)?, self.list(REMOVED_PREFIX)?].concat();
        let mut time = wall_now().0;
        while earlier.contains(&time) {
            time += 1;
        }
        let name = format!("{KEPT_PREFIX}{time}");
        // CRASH(node.quarantine.4): both new stores are durable and unused, so the next start only
        // opens them and repeats the rename.
        crash::point("node.quarantine.4");
        fs::rename(pending, self.path(&name))?;
        tracing::warn!(
            directory = format!("{QUARANTINE_DIR}/{name}"),
            "moved the catalog replica aside; the node will receive a new one from the leader"
        );
        Ok(())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.data_dir.join(QUARANTINE_DIR).join(name)
    }

    /// Returns the times in the names of the directories that begin with `prefix`.
    fn list(&self, prefix: &str) -> io::Result<Vec<u64>> {
        let entries = match fs::read_dir(self.data_dir.join(QUARANTINE_DIR)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut times = Vec::new();
        for entry in entries {
            let name = entry?.file_name();
            times.extend(
                name.to_str()
                    .and_then(|name| name.strip_prefix(prefix)?.parse::<u64>().ok()),
            );
        }
        Ok(times)
    }
}

impl Quarantine for QuarantineDirectory {
    fn has_copy(&self) -> bool {
        self.has_copy.load(Ordering::SeqCst)
    }

    fn check_admission(&self) -> io::Result<()> {
        check_movable(&self.data_dir)?;
        let recent_count = self
            .list(REMOVED_PREFIX)?
            .into_iter()
            .filter(|time| is_recent(*time))
            .count();
        let count = recent_count + self.list(KEPT_PREFIX)?.len();
        if count >= REPLACEMENTS_MAX {
            return Err(io::Error::other(format!(
                "it has already been replaced {count} times, which indicates a failing disk"
            )));
        }
        Ok(())
    }

    fn request_replacement(&self) -> io::Result<()> {
        create_request(&self.data_dir)?;
        self.needs_restart.store(true, Ordering::SeqCst);
        Ok(())
    }

    fn remove_copies(&self) -> io::Result<()> {
        for time in self.list(REMOVED_PREFIX)? {
            if !is_recent(time) {
                fs::remove_dir_all(self.path(&format!("{REMOVED_PREFIX}{time}")))?;
            }
        }
        for time in self.list(KEPT_PREFIX)? {
            let kept = self.path(&format!("{KEPT_PREFIX}{time}"));
            fs::create_dir_all(self.path(&format!("{REMOVED_PREFIX}{time}")))?;
            // CRASH(node.quarantine.6): some of the files may remain. The directory then remains
            // too, so the next run verifies the replica again and repeats the removal.
            crash::point("node.quarantine.6");
            fs::remove_dir_all(&kept)?;
        }
        match sync_parent_dir(&self.path(PENDING)) {
            // An operator has removed the entire quarantine.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            synced => synced?,
        }
        self.has_copy.store(false, Ordering::SeqCst);
        Ok(())
    }
}

/// Implements `pacsvault-node --reset-replica`: requests a replacement, regardless of the state of
/// the stores and of the number of earlier replacements.
///
/// # Errors
///
/// Fails if the node is running or has never had a replica, or if the stores cannot be moved.
pub fn reset_replica(config: &Config, cluster: ClusterId) -> anyhow::Result<()> {
    let identity = IdentityFile::open_existing(&config.data_dir, &config.name, cluster)?;
    ensure!(
        identity.has_stores(),
        "{} has never contained a catalog replica; check that its disk is mounted",
        config.data_dir.display()
    );
    request_reset(&config.data_dir)
}

/// Makes the next start replace the stores in `data_dir`, which the caller must have locked.
pub(crate) fn request_reset(data_dir: &Path) -> anyhow::Result<()> {
    check_movable(data_dir)
        .and_then(|()| create_request(data_dir))
        .context("cannot reset the catalog replica")
}

/// Returns whether the next start will replace the stores in `data_dir`.
pub(crate) fn is_replacement_pending(data_dir: &Path) -> io::Result<bool> {
    data_dir.join(QUARANTINE_DIR).join(PENDING).try_exists()
}

fn create_request(data_dir: &Path) -> io::Result<()> {
    let quarantine = data_dir.join(QUARANTINE_DIR);
    let pending = quarantine.join(PENDING);
    fs::create_dir_all(&pending)?;
    // CRASH(node.quarantine.1): if the request is lost, the stores are unchanged and the next run
    // finds the corruption again.
    crash::point("node.quarantine.1");
    sync_parent_dir(&pending)?;
    sync_parent_dir(&quarantine)
}

/// Fails if renaming a store would not move its files.
fn check_movable(data_dir: &Path) -> io::Result<()> {
    let device = fs::metadata(data_dir)?.dev();
    for name in STORE_NAMES {
        let is_elsewhere = fs::symlink_metadata(data_dir.join(name))
            .is_ok_and(|metadata| metadata.is_symlink() || metadata.dev() != device);
        if is_elsewhere {
            return Err(io::Error::other(format!(
                "`{name}` in data_dir is a mount point or a symbolic link and cannot be moved"
            )));
        }
    }
    Ok(())
}

fn is_recent(time_ms: u64) -> bool {
    wall_now().0.abs_diff(time_ms) < REPLACEMENT_WINDOW_MS
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use pacsvault_ports::kv::{Batch, Durability, Kv};

    use super::*;

    const DIR_ENV_VAR: &str = "PACSVAULT_TEST_QUARANTINE_DIR";

    fn replace(dir: &Path) -> io::Result<QuarantineDirectory> {
        let quarantine = QuarantineDirectory::open(dir.to_owned())?;
        quarantine.check_admission()?;
        quarantine.request_replacement()?;
        QuarantineDirectory::open(dir.to_owned())
    }

    fn contains_old_row(store: &Path) -> anyhow::Result<bool> {
        Ok(RocksKv::reopen(store, Options::log())?
            .get(b"old")?
            .is_some())
    }

    /// The workload of the child processes in the crash test.
    #[test]
    fn child() -> io::Result<()> {
        match std::env::var_os(DIR_ENV_VAR) {
            Some(dir) => replace(Path::new(&dir))?.remove_copies(),
            None => Ok(()),
        }
    }

    #[test]
    fn replacement_keeps_old_stores_at_every_crash_point() -> anyhow::Result<()> {
        for tag in crash::tags_in(include_str!("quarantine.rs")) {
            for occurrence in 1..=STORE_NAMES.len() {
                let dir = tempfile::tempdir()?;
                for name in STORE_NAMES {
                    let mut batch = Batch::default();
                    batch.put(b"old".to_vec(), Vec::new());
                    RocksKv::open(&dir.path().join(name), Options::log())?
                        .write(batch, Durability::Synced)?;
                }
                let mut command = Command::new(std::env::current_exe()?);
                command
                    .args(["quarantine::tests::child", "--exact", "--nocapture"])
                    .env(DIR_ENV_VAR, dir.path());
                if crash::run_until_crash(&mut command, &format!("{tag}#{occurrence}")).is_none() {
                    assert!(occurrence > 1, "{tag} was not reached");
                    continue;
                }
                let quarantine = QuarantineDirectory::open(dir.path().to_owned())?;
                let times = quarantine.list(KEPT_PREFIX)?;
                assert!(quarantine.has_copy() && times.len() == 1, "{tag}");
                let kept = quarantine.path(&format!("{KEPT_PREFIX}{}", times[0]));
                for name in STORE_NAMES {
                    assert!(contains_old_row(&kept.join(name))?, "{tag}");
                    assert!(!contains_old_row(&dir.path().join(name))?, "{tag}");
                }
                quarantine.remove_copies()?;
                assert!(!quarantine.has_copy() && !kept.exists(), "{tag}");
            }
            println!("{}{tag}", crash::CROSSED);
        }
        Ok(())
    }

    #[test]
    fn replacements_are_limited_across_restarts() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        replace(dir.path())?.remove_copies()?;
        for _ in 1..REPLACEMENTS_MAX {
            replace(dir.path())?;
        }
        assert!(replace(dir.path()).is_err());
        assert!(!is_replacement_pending(dir.path())?);
        Ok(())
    }
}
