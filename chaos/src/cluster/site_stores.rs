//! The stores that keep an isolated site working: the site cache and the audit journal. Only the
//! machines of an isolation trial have them.

use std::{collections::BTreeMap, io, sync::Arc};

use pacsvault_ports::{
    disk::{Disk, DiskFile, DiskSpace},
    env::SharedEnv,
    peer::Peer,
};
use pacsvault_service::{CacheConfig, Node};
use pacsvault_simdisk::SimDisk;
use pacsvault_site::isolation::{Isolation, IsolationParts};

use super::wrappers::{CheckedDisk, SkippedSync, SyncSkippingDisk};
use crate::{
    exec::Sim,
    rng::SimRng,
    scenario::{PlantedBug, Scenario},
};

/// The size of the cache and of the journal. A trial fills neither.
const STORE_BYTES: u64 = 1 << 30;
/// The prefix of the files that a [`RetainingDisk`] has failed to remove.
const RETAINED_PREFIX: &str = "retained.";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SiteStore {
    Cache,
    Journal,
}

pub(crate) type SiteDisks = BTreeMap<SiteStore, SimDisk>;

/// Creates the disks of one machine. Outside an isolation trial, it draws no random numbers.
pub(super) fn new_disks(sim: &Sim, scenario: &Scenario) -> SiteDisks {
    if scenario.isolation_trial.is_none() {
        return SiteDisks::new();
    }
    let options = pacsvault_simdisk::Options {
        capacity_bytes: scenario.tuning.capacity_bytes,
        torn_unit_bytes: scenario.tuning.torn_unit_bytes,
        ..Default::default()
    };
    [SiteStore::Cache, SiteStore::Journal]
        .map(|store| {
            (
                store,
                SimDisk::new(options.clone(), sim.random(SimRng::bits)),
            )
        })
        .into()
}

/// Opens the stores of `node`, and starts their background tasks.
pub(super) fn start(
    scenario: &Scenario,
    disks: &SiteDisks,
    node: &Arc<Node>,
    env: &SharedEnv,
    peer: Arc<dyn Peer>,
) -> Result<Option<Arc<Isolation>>, String> {
    if scenario.isolation_trial.is_none() {
        return Ok(None);
    }
    let disk_of = |store| wrap_disk(disks[&store].clone(), store, scenario.bug);
    let cache_config = CacheConfig {
        size_bytes: STORE_BYTES,
        prior_studies: 3,
    };
    node.set_site_cache(cache_config, disk_of(SiteStore::Cache));
    let replica_owner = Arc::clone(node);
    let isolation = Isolation::new(IsolationParts {
        env: env.clone(),
        peer,
        disk: disk_of(SiteStore::Journal),
        replica: Box::new(move || replica_owner.replica()),
        journal_bytes_max: STORE_BYTES,
    });
    env.spawn(Box::pin(Arc::clone(&isolation).run()));
    let watched_isolation = Arc::downgrade(&isolation);
    node.add_warning_source(Arc::new(move || {
        let isolation = watched_isolation.upgrade();
        isolation.map_or_else(Vec::new, |isolation| isolation.warnings())
    }));
    Ok(Some(isolation))
}

fn wrap_disk(disk: SimDisk, store: SiteStore, bug: Option<PlantedBug>) -> Arc<dyn Disk> {
    let inner = CheckedDisk::new(disk, Arc::new(|_| {}));
    match (store, bug) {
        (SiteStore::Journal, Some(PlantedBug::JournalAcksBeforeSync)) => {
            Arc::new(SyncSkippingDisk {
                inner,
                skipped: SkippedSync::DataOf(".journal"),
            })
        }
        (SiteStore::Cache, Some(PlantedBug::CacheKeepsErased)) => Arc::new(RetainingDisk(inner)),
        _ => Arc::new(inner),
    }
}

/// A disk that hides files instead of removing them.
struct RetainingDisk(CheckedDisk);

impl Disk for RetainingDisk {
    fn create(&self, name: &str, len_bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        self.0.create(name, len_bytes)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.0.open(name)
    }

    fn list_files(&self) -> io::Result<Vec<String>> {
        let mut names = self.0.list_files()?;
        names.retain(|name| !name.starts_with(RETAINED_PREFIX));
        Ok(names)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        // PLANTED BUG: the content stays on the disk.
        self.0.rename(name, &format!("{RETAINED_PREFIX}{name}"))
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.0.sync_dir()
    }

    fn space(&self) -> io::Result<DiskSpace> {
        self.0.space()
    }
}
