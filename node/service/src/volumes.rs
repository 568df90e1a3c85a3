//! The volumes of this node and their status.
//!
//! # Invariants
//!
//! - A heartbeat reports a volume as fenced only if this node has found that its files are gone. It
//!   never copies that state from the catalog, because a delayed heartbeat would then fence the
//!   volume again. A volume that an operator has fenced is reported as offline
//!   (`VolumeState::Down`), because any other state would take effect as soon as it was unfenced.
//! - A volume that was out of service is reported as up only when it accepts writes and has been
//!   reconciled with the catalog. Reconciliation reports any shard that the catalog records on the
//!   volume but that is missing.
//! - The status shown to operators combines the node's observations with the catalog: a fenced
//!   volume is shown as fenced and without free space, even if its disk is working.

use std::{collections::BTreeMap, sync::Arc};

use pacsvault_model::{
    ids::{Incarnation, VolumeId},
    layout::{Layout, VolumeState},
};
use pacsvault_ports::{
    env::SharedEnv,
    peer::{ErrorCode, VolumeStatus, Warning},
};
use pacsvault_volume::ShardVolume;
use parking_lot::{Mutex, RwLock};

use crate::{
    released::ReleasedShards,
    slots::{RepairSlot, ReplicaSlot},
    stale::StaleCopyTracker,
};

/// One volume and the capacity it was formatted with.
#[derive(Clone)]
pub struct LocalVolume {
    pub volume: Arc<dyn ShardVolume>,
    pub capacity_bytes: u64,
}

/// The volumes of this node.
pub struct LocalVolumes {
    replica: Arc<ReplicaSlot>,
    repair: Arc<RepairSlot>,
    volumes: RwLock<BTreeMap<VolumeId, (LocalVolume, Arc<StaleCopyTracker>)>>,
    released: ReleasedShards,
    paths: Mutex<BTreeMap<VolumeId, String>>,
}

impl LocalVolumes {
    pub(crate) fn new(
        env: SharedEnv,
        replica: Arc<ReplicaSlot>,
        repair: Arc<RepairSlot>,
        volumes: BTreeMap<VolumeId, LocalVolume>,
    ) -> Self {
        Self {
            released: ReleasedShards::new(env, replica.clone()),
            replica,
            repair,
            volumes: RwLock::new(
                volumes
                    .into_iter()
                    .map(|(id, local)| (id, (local, Arc::default())))
                    .collect(),
            ),
            paths: Mutex::default(),
        }
    }

    /// Starts to serve and maintain a volume. The replica must be running.
    pub fn add(&self, local: LocalVolume) {
        let volume = local.volume.clone();
        self.volumes
            .write()
            .insert(volume.id(), (local, Arc::default()));
        if let Some(maintenance) = self.repair.maintenance() {
            maintenance.add(volume);
        }
    }

    /// Stops serving a volume whose disk has been replaced. The leader then marks it as down.
    pub fn remove(&self, id: VolumeId) {
        if let Some(maintenance) = self.repair.maintenance() {
            maintenance.remove(id);
        }
        // Closing the files can block, so the lock is released first.
        let _removed = self.volumes.write().remove(&id);
    }

    /// Sets the path that the status of a volume shows.
    pub fn set_path(&self, id: VolumeId, path: String) {
        self.paths.lock().insert(id, path);
    }

    pub(crate) fn get(&self, id: VolumeId) -> Option<LocalVolume> {
        let volumes = self.volumes.read();
        volumes.get(&id).map(|(local, _)| local.clone())
    }

    /// Returns whether a disk has failed and is no longer mounted at its path, so that it cannot be
    /// reopened in place. This call can block.
    pub fn is_detached(&self, id: VolumeId) -> bool {
        self.get(id).is_some_and(|local| {
            let disk = local.volume.as_disk().filter(|disk| disk.has_failed());
            disk.is_some_and(|disk| disk.store().path_mismatch().is_some())
        })
    }

    /// Returns whether a volume has failed or is not open.
    pub(crate) fn has_failed(&self, id: VolumeId) -> bool {
        self.get(id).is_none_or(|local| local.volume.has_failed())
    }

    /// Returns the disks that were formatted for a data directory other than `incarnation`.
    pub(crate) fn inherited(&self, incarnation: Incarnation) -> Vec<VolumeId> {
        let mut volumes = self.all();
        volumes.retain(|_, local| {
            let disk = local.volume.as_disk();
            disk.is_some_and(|disk| disk.store().identity().incarnation != incarnation)
        });
        volumes.into_keys().collect()
    }

    pub(crate) fn stale_tracker(&self, id: VolumeId) -> Option<Arc<StaleCopyTracker>> {
        let volumes = self.volumes.read();
        volumes.get(&id).map(|(_, tracker)| tracker.clone())
    }

    pub(crate) fn released(&self) -> &ReleasedShards {
        &self.released
    }

    /// Returns a snapshot of the volumes.
    pub(crate) fn all(&self) -> BTreeMap<VolumeId, LocalVolume> {
        let volumes = self.volumes.read();
        volumes
            .iter()
            .map(|(id, (local, _))| (*id, local.clone()))
            .collect()
    }

    /// Returns the state of each volume as this node observes it. Heartbeats carry this state.
    pub fn local_statuses(&self) -> Vec<VolumeStatus> {
        let layout = self.replica.get().and_then(|replica| replica.layout());
        self.all()
            .iter()
            .map(|(id, local_volume)| self.local_status(*id, local_volume, layout.as_deref()))
            .collect()
    }

    /// Returns the effective state of each volume, which also reflects fencing in the catalog.
    pub fn statuses(&self) -> Vec<VolumeStatus> {
        let layout = self.replica.get().and_then(|replica| replica.layout());
        let apply_catalog_state = |status: VolumeStatus| {
            let is_fenced_in_catalog = layout
                .as_ref()
                .is_some_and(|layout| is_fenced(layout, status.volume));
            match status.state {
                VolumeState::Fenced => VolumeStatus {
                    free_bytes: 0,
                    ..status
                },
                _ if is_fenced_in_catalog => VolumeStatus {
                    state: VolumeState::Fenced,
                    free_bytes: 0,
                    ..status
                },
                _ => status,
            }
        };
        self.local_statuses()
            .into_iter()
            .map(apply_catalog_state)
            .collect()
    }

    /// Returns the number of bytes that clients can still write to the volumes that are up.
    pub fn client_free_bytes(&self) -> u64 {
        self.statuses()
            .iter()
            .filter(|status| status.state == VolumeState::Up)
            .filter_map(|status| self.get(status.volume))
            .map(|local_volume| local_volume.volume.client_free_bytes())
            .sum()
    }

    fn local_status(
        &self,
        id: VolumeId,
        local_volume: &LocalVolume,
        layout: Option<&Layout>,
    ) -> VolumeStatus {
        let mut status = local_volume.volume.status();
        let history = self.released.history();
        status.limits.history_bytes = history.map_or(0, |history| history.size_bytes());
        status.limits.retained_bytes = self.released.retained_bytes(id);
        let record = layout.and_then(|layout| layout.volumes.get(&id));
        let is_reconciled = || {
            self.repair
                .maintenance()
                .is_some_and(|maintenance| maintenance.is_reconciled(id))
        };
        let (state, reason) = match (status.state, record) {
            (VolumeState::Fenced | VolumeState::Down, _) => (status.state, status.reason),
            (_, Some(record))
                if record.state == VolumeState::Fenced && !record.fenced_automatically =>
            {
                let reason = "fenced by an operator, although its storage is working";
                (VolumeState::Down, reason.to_owned())
            }
            (_, Some(record)) if record.state == VolumeState::Down && !is_reconciled() => (
                VolumeState::Down,
                "reconciling its shards with the catalog".to_owned(),
            ),
            (state, _) => (state, status.reason),
        };
        let scrub = self
            .repair
            .maintenance()
            .map(|maintenance| maintenance.scrub_status(id))
            .unwrap_or_default();
        VolumeStatus {
            state,
            reason,
            capacity_bytes: local_volume.capacity_bytes,
            path: self.paths.lock().get(&id).cloned().unwrap_or_default(),
            scrub,
            ..status
        }
    }

    /// Returns warnings for volumes that are fenced, stalled, unmounted, or affected by a system
    /// limit or file permissions.
    pub(crate) fn warnings(&self) -> Vec<Warning> {
        let mut warnings = Vec::new();
        for status in self
            .statuses()
            .into_iter()
            .filter(|status| status.state == VolumeState::Fenced)
        {
            let VolumeStatus {
                volume,
                reason,
                shards,
                ..
            } = status;
            if self
                .get(volume)
                .is_some_and(|local| local.volume.as_disk().is_none())
            {
                warnings.push(Warning::new(
                    ErrorCode::VolumeFenced,
                    format!("volume {volume} in object storage is fenced: {reason}"),
                    format!(
                        "if its bucket is intact, run `pacsvault node volume unfence {volume}`"
                    ),
                ));
                continue;
            }
            let message = format!(
                "volume {volume} is fenced and accepts no new shards: {reason}; its {shards} \
                 shards remain readable"
            );
            let action = format!(
                "if the disk is healthy, run `pacsvault node volume unfence \
                 {volume}`; otherwise replace the disk, but only after `pacsvault storage repair status` \
                 shows no blocked repairs"
            );
            warnings.push(Warning::new(ErrorCode::VolumeFenced, message, action));
        }
        for (id, local_volume) in &self.all() {
            warnings.extend(local_volume.volume.warnings());
            let Some(disk) = local_volume.volume.as_disk() else {
                continue;
            };
            if let Some(stalled_for) = disk.stalled_for() {
                let message = format!(
                    "I/O on volume {id} of {} has been stalled for {} s, so the volume is out of \
                     service",
                    disk.store().identity().node,
                    stalled_for.as_secs()
                );
                let action = "check whether the file system is frozen or the disk is failing \
                              (`pacsvault status` shows the volume's path); the volume \
                              returns automatically when the disk responds";
                warnings.push(Warning::new(ErrorCode::VolumeStalled, message, action));
                // The check of the path below could block on this disk.
                continue;
            }
            let store = disk.store();
            if let Some((shortage, detail)) = store.resource_shortage() {
                let message = format!(
                    "an operation on volume {id} failed because of a system limit or file \
                     permissions, not a disk failure: {detail}"
                );
                warnings.push(Warning::new(shortage.code(), message, shortage.remedy()));
            }
            if let Some(detail) = store.path_mismatch() {
                let message = format!(
                    "the disk of volume {id} was unmounted or moved while the node was running \
                     ({detail}); the node is still writing to it"
                );
                let action = "mount the disk at its original path; if the \
                              node starts without the disk, the volume's shards are unavailable";
                warnings.push(Warning::new(ErrorCode::VolumeUnmounted, message, action));
            }
        }
        warnings
    }
}

fn is_fenced(layout: &Layout, volume: VolumeId) -> bool {
    let is_node_removed = layout
        .node_of(volume)
        .is_none_or(|node| node.state == pacsvault_model::layout::NodeState::Removed);
    let state = layout.volumes.get(&volume).map(|record| record.state);
    !is_node_removed && state == Some(VolumeState::Fenced)
}
