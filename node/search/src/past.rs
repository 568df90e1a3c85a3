//! Searches as of an earlier time: in a copy of the database, in which the studies that have changed since are as they were.
//!
//! **Invariants.** There is one copy at a time. It is encrypted like the database. It goes after [`KEPT_FOR`], and answers no more once
//! something was erased.

use std::{
    fs,
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use pacsvault_catalog::{history, state, studies::all_studies};
use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::View,
    ids::{Tenant, WallMillis},
};
use pacsvault_ports::env::SharedEnv;

use crate::{
    database::Database,
    follow::{STUDIES_AT_ONCE, study_rows},
};

/// How long a copy that nobody asks waits for further pages.
const KEPT_FOR: Duration = Duration::from_secs(60);

/// Whose past, of when, and behind how many purges.
type Subject = (Tenant, WallMillis, u64);

/// A database of the past.
pub(crate) struct Past {
    subject: Subject,
    pub database: Database,
    /// Dropped after the database.
    _dir: Scratch,
}

struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        // What is left goes when the node starts.
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Holds the most recently used point-in-time copy of the database.
pub(crate) struct PastCache {
    env: SharedEnv,
    /// The directory in which copies are created.
    dir: PathBuf,
    /// The copy, and the time of its last use.
    latest: Mutex<Option<(Arc<Past>, Duration)>>,
}

impl PastCache {
    pub(crate) fn new(env: SharedEnv, dir: PathBuf) -> Self {
        Self { env, dir, latest: Mutex::default() }
    }

    /// The database as of `time` for `tenant`. `present` must have all that was changed until then. Blocks: for seconds per million
    /// studies, and while the instances of changed studies are read.
    pub(crate) fn get(
        &self,
        present: &Database,
        (view, keyring): (&dyn View, &Keyring),
        tenant: &Tenant,
        time: WallMillis,
    ) -> Result<Arc<Past>, String> {
        let mut kept = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        let subject = (tenant.clone(), time, state::state(view).map_err(|error| error.to_string())?.purges);
        let past = match kept.take().filter(|(past, _)| past.subject == subject) {
            Some((past, _)) => past,
            None => {
                let dir = Scratch(self.dir.join(format!("past-{:016x}", self.env.random())));
                let database = present.copy(&dir.0)?;
                turn_back(&database, view, keyring, tenant, time)?;
                Arc::new(Past { subject, database, _dir: dir })
            }
        };
        *kept = Some((past.clone(), self.env.now().0));
        Ok(past)
    }

    /// Drops a copy that nobody has asked for a while.
    pub(crate) fn evict_idle(&self) {
        if let Ok(mut kept) = self.latest.try_lock() {
            kept.take_if(|(_, asked)| self.env.now().0.saturating_sub(*asked) > KEPT_FOR);
        }
    }
}

fn turn_back(
    database: &Database,
    view: &dyn View,
    keyring: &Keyring,
    tenant: &Tenant,
    time: WallMillis,
) -> Result<(), String> {
    let mut last = None;
    loop {
        let mut studies = all_studies(view, last.as_ref(), STUDIES_AT_ONCE).map_err(|error| error.to_string())?;
        let mut changed = Vec::new();
        for study in studies.iter().filter(|study| study.tenant == *tenant) {
            let groups = history::series_groups(view, tenant, &study.study, time).map_err(|error| error.to_string())?;
            changed.extend(groups.map(|groups| study_rows(view, keyring, study, groups, Some(time))).transpose()?);
        }
        database.write(&changed, None).map_err(|error| error.to_string())?;
        if studies.len() < STUDIES_AT_ONCE {
            return Ok(());
        }
        last = studies.pop();
    }
}
