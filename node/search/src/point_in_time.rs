//! Supports point-in-time searches. They run on a copy of the database in which the studies that
//! have changed since the requested time are rolled back.
//!
//! # Invariants
//!
//! - At most one copy is cached. It is encrypted with the same key as the database.
//! - A copy is deleted after it has been unused for [`IDLE_TIMEOUT`].
//! - A copy is not reused after a purge, so it cannot reveal erased data.

use std::{
    fs,
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use pacsvault_catalog::{
    history, state,
    studies::{all_studies, is_view_changed_after},
};
use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::{self, View},
    ids::{ObjectScope, Tenant, WallMillis},
};
use pacsvault_ports::env::SharedEnv;

use crate::{
    database::Database,
    indexer::{STUDIES_PER_BATCH, study_rows},
};

/// How long an unused copy is kept for requests for further pages.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Identifies a copy by its tenant, its point in time and the catalog's purge count.
type SnapshotKey = (Tenant, WallMillis, u64);

/// A copy of the database that shows one tenant as of an earlier time.
pub(crate) struct Snapshot {
    key: SnapshotKey,
    pub database: Database,
    /// Declared after `database`, so that the connections are closed before the directory is
    /// deleted.
    _dir: ScratchDir,
}

/// A directory that is deleted on drop.
struct ScratchDir(PathBuf);

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // Anything that cannot be removed now is removed when the node next starts.
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Holds the most recently used point-in-time copy of the database.
pub(crate) struct SnapshotCache {
    env: SharedEnv,
    /// The copy, and the time of its last use.
    latest: Mutex<Option<(Arc<Snapshot>, Duration)>>,
}

impl SnapshotCache {
    pub(crate) fn new(env: SharedEnv) -> Self {
        Self {
            env,
            latest: Mutex::default(),
        }
    }

    /// Returns a copy of the database that shows `tenant` as of `time`. `current` must include all
    /// changes up to that time.
    ///
    /// Creating a copy blocks for seconds per million studies, plus the time to read the instances
    /// of changed studies.
    pub(crate) fn get(
        &self,
        current: &Database,
        view: &dyn View,
        keyring: &Keyring,
        tenant: &Tenant,
        time: WallMillis,
    ) -> Result<Arc<Snapshot>, String> {
        let mut cached = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (
            tenant.clone(),
            time,
            state::state(view)
                .map_err(|error| error.to_string())?
                .purges,
        );
        let snapshot = match cached.take().filter(|(snapshot, _)| snapshot.key == key) {
            Some((snapshot, _)) => snapshot,
            None => {
                let suffix = format!("past-{:016x}", self.env.random());
                let dir = ScratchDir(current.dir().with_extension(suffix));
                let database = current.copy_to(&dir.0)?;
                roll_back(&database, view, keyring, tenant, time)?;
                Arc::new(Snapshot {
                    key,
                    database,
                    _dir: dir,
                })
            }
        };
        *cached = Some((snapshot.clone(), self.env.now().0));
        Ok(snapshot)
    }

    /// Drops the cached copy. Blocks while a copy is being created.
    pub(crate) fn clear(&self) {
        *self.latest.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Drops the cached copy if it has been unused for [`IDLE_TIMEOUT`].
    pub(crate) fn evict_idle(&self) {
        if let Ok(mut cached) = self.latest.try_lock() {
            cached.take_if(|(_, last_used_at)| {
                self.env.now().0.saturating_sub(*last_used_at) > IDLE_TIMEOUT
            });
        }
    }
}

/// Replaces the rows of each study of `tenant` that changed after `time` with its rows as of
/// `time`.
fn roll_back(
    database: &Database,
    view: &dyn View,
    keyring: &Keyring,
    tenant: &Tenant,
    time: WallMillis,
) -> Result<(), String> {
    let mut cursor = None;
    loop {
        let mut studies = all_studies(view, cursor.as_ref(), STUDIES_PER_BATCH)
            .map_err(|error| error.to_string())?;
        let mut changed = Vec::new();
        for study in studies.iter().filter(|study| study.tenant == *tenant) {
            let scope = ObjectScope::for_study(tenant, study.study.clone());
            let is_changed = || {
                Ok(history::is_changed_after(view, &scope, time)?
                    || is_view_changed_after(view, &scope, time)?)
            };
            if is_changed().map_err(|error: catalog::Error| error.to_string())? {
                changed.push(study_rows(view, keyring, study, Some(time))?);
            }
        }
        database
            .write(&changed, None)
            .map_err(|error| error.to_string())?;
        if studies.len() < STUDIES_PER_BATCH {
            return Ok(());
        }
        cursor = studies.pop();
    }
}
