//! The volumes of this node, and whether maintenance may work on each of them.
//!
//! **Invariants.** A volume is compared with the catalog only while the catalog assigns it to this node and it has
//! not failed, either in this run of the process or in an earlier one.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use pacsvault_consensus::Replica;
use pacsvault_model::{health::report::ScrubAge, ids::VolumeId, layout::VolumeState};
use pacsvault_volume::Volume;

/// What a node knows of its volumes beyond the stores.
pub trait Trusted: Send + Sync + 'static {
    /// False for a volume that failed in an earlier life.
    fn trusted(&self, volume: VolumeId) -> bool;
    /// It takes writes again, and an operator let it back.
    fn trust(&self, volume: VolumeId);
}

/// Whether a volume may be judged by the catalog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Standing {
    /// It may.
    Ours,
    /// Not yet: ask again.
    NotYet,
    /// It has failed, or the catalog gives it to another node.
    Never,
}

/// One volume and its scrub statistics.
pub(crate) struct ManagedVolume {
    pub(crate) volume: Arc<Volume>,
    age: Mutex<ScrubAge>,
}

impl ManagedVolume {
    /// Locks the scrub statistics that the node reports for this volume.
    pub(crate) fn age(&self) -> MutexGuard<'_, ScrubAge> {
        self.age.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// All volumes of this node.
pub(crate) struct ManagedVolumes {
    replica: Arc<dyn Replica>,
    trusted: Arc<dyn Trusted>,
    volumes: BTreeMap<VolumeId, ManagedVolume>,
}

impl ManagedVolumes {
    pub(crate) fn new(
        replica: Arc<dyn Replica>,
        trusted: Arc<dyn Trusted>,
        volumes: BTreeMap<VolumeId, Arc<Volume>>,
    ) -> Self {
        let volumes = volumes.into_iter().map(|(id, volume)| (id, ManagedVolume { volume, age: Mutex::default() }));
        Self { replica, trusted, volumes: volumes.collect() }
    }

    pub(crate) fn get(&self, id: VolumeId) -> Option<&ManagedVolume> {
        self.volumes.get(&id)
    }

    /// Returns the volume IDs in ascending order.
    pub(crate) fn ids(&self) -> impl Iterator<Item = VolumeId> {
        self.volumes.keys().copied()
    }

    /// What the catalog says of a volume, if it is this node's.
    pub(crate) fn known_as(&self, id: VolumeId) -> Option<VolumeState> {
        let layout = self.replica.layout()?;
        layout.volumes.get(&id).filter(|known| known.node == self.replica.status().node).map(|known| known.state)
    }

    /// True when the volume can be written, which upkeep of it needs.
    pub(crate) fn sound(&self, id: VolumeId) -> bool {
        let poisoned = self.get(id).is_none_or(|kept| kept.volume.status().state == VolumeState::Fenced);
        !poisoned && self.trusted.trusted(id)
    }

    pub(crate) fn standing(&self, id: VolumeId) -> Standing {
        if !self.sound(id) {
            return Standing::Never;
        }
        let Some(layout) = self.replica.layout() else {
            return Standing::NotYet;
        };
        match layout.volumes.get(&id) {
            None => Standing::NotYet,
            Some(known) if known.node != self.replica.status().node => Standing::Never,
            Some(known) if known.state == VolumeState::Fenced => Standing::Never,
            Some(_) => Standing::Ours,
        }
    }
}
