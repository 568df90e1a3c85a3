//! The volumes of this node, and whether maintenance may work on each of them.
//!
//! # Invariants
//!
//! A volume is compared with the catalog only while the catalog assigns it to this node and the
//! volume has not failed.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::AtomicBool},
};

use pacsvault_consensus::Replica;
use pacsvault_model::{health::report::ScrubStatus, ids::VolumeId, layout::VolumeState};
use pacsvault_volume::ShardVolume;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// Whether a volume may be compared with the catalog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Eligibility {
    /// The volume is healthy, and the catalog assigns it to this node.
    Eligible,
    /// The local layout does not list the volume yet. Check again later.
    Pending,
    /// The volume has failed, is fenced, or is assigned to another node.
    Ineligible,
}

/// One volume and its scrub statistics.
pub(crate) struct ManagedVolume {
    pub(crate) volume: Arc<dyn ShardVolume>,
    scrub_status: Mutex<ScrubStatus>,
    pub(crate) scrub_request: ScrubRequest,
    /// Whether the volume has been compared with the catalog since it was opened or fenced.
    pub(crate) reconciled: AtomicBool,
}

/// An operator's request to scrub one volume immediately.
#[derive(Default)]
pub(crate) struct ScrubRequest {
    /// Set by the request, and cleared when the scrub starts the pass.
    pub(crate) pending: Mutex<bool>,
    pub(crate) wake: Notify,
}

impl ScrubRequest {
    pub(crate) fn pending(&self) -> MutexGuard<'_, bool> {
        self.pending.lock()
    }
}

impl ManagedVolume {
    /// Locks the scrub statistics that the node reports for this volume.
    pub(crate) fn scrub_status(&self) -> MutexGuard<'_, ScrubStatus> {
        self.scrub_status.lock()
    }
}

/// All volumes of this node.
pub(crate) struct ManagedVolumes {
    replica: Arc<dyn Replica>,
    volumes: Mutex<BTreeMap<VolumeId, Arc<ManagedVolume>>>,
}

impl ManagedVolumes {
    pub(crate) fn new(
        replica: Arc<dyn Replica>,
        volumes: BTreeMap<VolumeId, Arc<dyn ShardVolume>>,
    ) -> Self {
        let managed = Self {
            replica,
            volumes: Mutex::default(),
        };
        volumes
            .into_iter()
            .for_each(|(id, volume)| managed.insert(id, volume));
        managed
    }

    pub(crate) fn insert(&self, id: VolumeId, volume: Arc<dyn ShardVolume>) {
        let managed = ManagedVolume {
            volume,
            scrub_status: Mutex::default(),
            scrub_request: ScrubRequest::default(),
            reconciled: AtomicBool::new(false),
        };
        self.volumes().insert(id, Arc::new(managed));
    }

    pub(crate) fn remove(&self, id: VolumeId) {
        self.volumes().remove(&id);
    }

    fn volumes(&self) -> MutexGuard<'_, BTreeMap<VolumeId, Arc<ManagedVolume>>> {
        self.volumes.lock()
    }

    pub(crate) fn get(&self, id: VolumeId) -> Option<Arc<ManagedVolume>> {
        self.volumes().get(&id).cloned()
    }

    /// Returns the volume IDs in ascending order.
    pub(crate) fn ids(&self) -> impl Iterator<Item = VolumeId> {
        Vec::from_iter(self.volumes().keys().copied()).into_iter()
    }

    /// Returns the state of the volume in the layout, if the layout assigns it to this node.
    pub(crate) fn layout_state(&self, id: VolumeId) -> Option<VolumeState> {
        let layout = self.replica.layout()?;
        layout
            .volumes
            .get(&id)
            .filter(|entry| entry.node == self.replica.status().node)
            .map(|entry| entry.state)
    }

    /// Returns `false` while the volume has failed. Scrubbing and compaction write to the volume, so
    /// they run only while this returns `true`.
    pub(crate) fn is_healthy(&self, id: VolumeId) -> bool {
        self.get(id)
            .is_some_and(|managed| !managed.volume.has_failed())
    }

    pub(crate) fn eligibility(&self, id: VolumeId) -> Eligibility {
        if !self.is_healthy(id) {
            return Eligibility::Ineligible;
        }
        let Some(layout) = self.replica.layout() else {
            return Eligibility::Pending;
        };
        match layout.volumes.get(&id) {
            None => Eligibility::Pending,
            Some(entry) if entry.node != self.replica.status().node => Eligibility::Ineligible,
            Some(entry) if entry.state == VolumeState::Fenced => Eligibility::Ineligible,
            Some(_) => Eligibility::Eligible,
        }
    }
}
