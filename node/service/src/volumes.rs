//! The volumes of this node: their status, and the fencing of failed volumes through the Raft log.
//!
//! **Invariants.**
//! - A volume that has failed, in this run of the process or an earlier one, accepts no writes and is fenced in the
//!   catalog.
//! - Heartbeats carry only the node's own observations. They never echo the catalog, because an outdated echo would
//!   restore an old state. A volume that the catalog has fenced is reported as away, because any other state would
//!   take effect as soon as an operator unfenced the volume.
//! - A volume that was out of service is reported as up only when it accepts writes and has been reconciled with the
//!   catalog. The shards that the catalog records on it are therefore present.
//! - Operators see both sources combined: a fenced volume on a working disk is not shown as up, and has no free
//!   space.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError, RwLock},
    time::Duration,
};

use pacsvault_model::{
    catalog::{Command, Outcome, Rejection},
    ids::VolumeId,
    layout::{Layout, VolumeState},
};
use pacsvault_ports::{
    env::SharedEnv,
    peer::{ErrorCode, Freshness, VolumeStatus, Warning},
};
use pacsvault_volume::Volume;

use crate::slots::{RepairSlot, ReplicaSlot};

/// The pause between two attempts to fence a volume.
const FENCE_RETRY_EVERY: Duration = Duration::from_millis(500);

/// One volume and the capacity it was formatted with.
#[derive(Clone)]
pub struct OwnVolume {
    /// The store.
    pub volume: Arc<Volume>,
    /// Bytes it may hold.
    pub capacity_bytes: u64,
}

/// The volumes of this node and their failure state.
pub struct LocalVolumes {
    env: SharedEnv,
    replica: Arc<ReplicaSlot>,
    repair: Arc<RepairSlot>,
    volumes: BTreeMap<VolumeId, OwnVolume>,
    /// Volumes for which fencing has been requested, with the reason.
    fencing: Mutex<BTreeMap<VolumeId, String>>,
    /// Volumes that failed in an earlier run of the process, with the reason.
    distrusted: RwLock<BTreeMap<VolumeId, String>>,
}

impl LocalVolumes {
    pub(crate) fn new(
        env: SharedEnv,
        replica: Arc<ReplicaSlot>,
        repair: Arc<RepairSlot>,
        volumes: BTreeMap<VolumeId, OwnVolume>,
    ) -> Self {
        Self { fencing: Mutex::default(), distrusted: RwLock::default(), env, replica, repair, volumes }
    }

    pub(crate) fn get(&self, id: VolumeId) -> Option<&OwnVolume> {
        self.volumes.get(&id)
    }

    /// Returns the volumes in ascending order of their IDs.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&VolumeId, &OwnVolume)> {
        self.volumes.iter()
    }

    /// Returns the state of each volume as this node observes it. Heartbeats carry this state.
    pub fn local_statuses(&self) -> Vec<VolumeStatus> {
        let layout = self.replica.get().and_then(|replica| replica.layout());
        self.volumes.iter().map(|(id, own)| self.local_status(*id, own, layout.as_deref())).collect()
    }

    /// Returns the effective state of each volume, which also reflects fencing in the catalog.
    pub fn statuses(&self) -> Vec<VolumeStatus> {
        let layout = self.replica.get().and_then(|replica| replica.layout());
        let known = |status: VolumeStatus| {
            let fenced = layout.as_ref().is_some_and(|layout| is_fenced(layout, status.volume));
            match status.state {
                VolumeState::Fenced => VolumeStatus { free_bytes: 0, ..status },
                _ if fenced => VolumeStatus { state: VolumeState::Fenced, free_bytes: 0, ..status },
                _ => status,
            }
        };
        self.local_statuses().into_iter().map(known).collect()
    }

    fn local_status(&self, id: VolumeId, own: &OwnVolume, layout: Option<&Layout>) -> VolumeStatus {
        let status = own.volume.status();
        let known = layout.and_then(|layout| state_in(layout, id));
        let compared = || self.repair.maintenance().is_some_and(|maintenance| maintenance.is_reconciled(id));
        let (state, reason) = match (status.state, self.distrusted(id), known) {
            // In this life: only another one can tell what is on the disk.
            (VolumeState::Fenced, _, _) => (status.state, status.reason),
            (_, Some(reason), Some(VolumeState::Fenced)) => (VolumeState::Away, reason),
            (_, None, Some(VolumeState::Fenced)) => {
                (VolumeState::Away, "fenced in the catalog, although its disk is working".to_owned())
            }
            (_, Some(_), Some(VolumeState::Away)) => {
                (VolumeState::Away, "testing whether the volume accepts writes again".to_owned())
            }
            (_, Some(reason), _) => (VolumeState::Fenced, reason),
            (_, None, Some(VolumeState::Away)) if !compared() => {
                (VolumeState::Away, "reconciling its shards with the catalog".to_owned())
            }
            (state, None, _) => (state, status.reason),
        };
        let scrub = self.repair.maintenance().map(|maintenance| maintenance.scrub_age(id)).unwrap_or_default();
        VolumeStatus { state, reason, capacity_bytes: own.capacity_bytes, scrub, ..status }
    }

    /// A volume that failed in an earlier life takes writes again.
    pub(crate) fn trust(&self, volume: VolumeId) {
        self.distrusted.write().unwrap_or_else(PoisonError::into_inner).remove(&volume);
        self.fencing.lock().unwrap_or_else(PoisonError::into_inner).remove(&volume);
    }

    /// What an operator must do about this node's volumes.
    pub(crate) fn warnings(&self) -> Vec<Warning> {
        let mut warnings = Vec::new();
        for status in self.statuses().into_iter().filter(|status| status.state == VolumeState::Fenced) {
            let VolumeStatus { volume, reason, shards, .. } = status;
            let message = format!(
                "volume {volume} is fenced and accepts no new shards: {reason}; its {shards} shards remain readable"
            );
            let action = format!(
                "if the disk is healthy, restart this node and run `pacsvault volume unfence {volume}`; otherwise \
                 replace the disk, but only after `pacsvault repair status` shows no blocked repairs"
            );
            warnings.push(Warning::new(ErrorCode::VolumeFenced, message, action));
        }
        for (id, own) in &self.volumes {
            let store = own.volume.store();
            if let Some((lack, said)) = store.lack() {
                let message = format!(
                    "an operation on volume {id} failed because of a system limit or file permissions, not a disk \
                     failure: {said}"
                );
                warnings.push(Warning::new(lack.code(), message, lack.action()));
            }
            if let Some(there) = store.displaced() {
                let message = format!(
                    "the disk of volume {id} was unmounted or moved while the node was running ({there}); the node is \
                     still writing to it"
                );
                let action = "mount the disk at its original path, then restart this node; if the node starts without \
                              the disk, the volume's shards are unavailable";
                warnings.push(Warning::new(ErrorCode::VolumeUnmounted, message, action));
            }
        }
        warnings
    }

    /// Lets `volume` take no writes in this life, because it failed in an earlier one, and has it fenced as soon as this
    /// node is a member. What it holds stays readable. To be called before the node serves.
    pub fn distrust(self: &Arc<Self>, volume: VolumeId, reason: &str) {
        self.distrusted.write().unwrap_or_else(PoisonError::into_inner).insert(volume, reason.to_owned());
        self.fence(volume, reason);
    }

    pub(crate) fn distrusted(&self, volume: VolumeId) -> Option<String> {
        self.distrusted.read().unwrap_or_else(PoisonError::into_inner).get(&volume).cloned()
    }

    /// Takes a failed volume out of service through the log, once; repeats until the log has it.
    pub(crate) fn fence(self: &Arc<Self>, volume: VolumeId, reason: &str) {
        let fresh = {
            let mut fencing = self.fencing.lock().unwrap_or_else(PoisonError::into_inner);
            fencing.insert(volume, reason.to_owned()).is_none()
        };
        if !fresh {
            return;
        }
        tracing::error!(%volume, reason, "volume failed; fencing it");
        pacsvault_model::sometimes!("recovery: failed volume taken out of service through the log");
        let volumes = self.clone();
        self.env.spawn(Box::pin(async move {
            while !volumes.fence_once(volume).await {
                volumes.env.sleep(FENCE_RETRY_EVERY).await;
            }
        }));
    }

    /// True when there is nothing left to try.
    async fn fence_once(&self, volume: VolumeId) -> bool {
        let Some(replica) = self.replica.get() else { return false };
        if replica.wait(Freshness::Linearizable).await.is_err() {
            return false;
        }
        let state = replica.layout().and_then(|layout| Some(layout.volumes.get(&volume)?.state));
        if matches!(state, Some(VolumeState::Fenced | VolumeState::Away)) {
            // Nobody counts on it. Said now, it could undo an operator's word that lets the volume back.
            return true;
        }
        let command = Command::SetVolumeState { volume, state: VolumeState::Fenced };
        match replica.propose_own(vec![command]).await.map(|outcomes| outcomes.into_iter().next()) {
            // The log does not know the volume yet: this node has still to introduce itself.
            Ok(Some(Outcome::Rejected(Rejection::ClusterState(_) | Rejection::Unknown(_)))) => false,
            Ok(Some(Outcome::Rejected(why))) => {
                tracing::warn!(%volume, reason = %why, "request to fence the volume was rejected");
                true
            }
            Ok(_) => true,
            Err(fault) => {
                tracing::warn!(%volume, error = %fault, "cannot fence the volume; retrying");
                false
            }
        }
    }
}

fn state_in(layout: &Layout, volume: VolumeId) -> Option<VolumeState> {
    layout.volumes.get(&volume).map(|known| known.state)
}

fn is_fenced(layout: &Layout, volume: VolumeId) -> bool {
    let removed = layout.node_of(volume).is_none_or(|node| node.state == pacsvault_model::layout::NodeState::Removed);
    !removed && state_in(layout, volume) == Some(VolumeState::Fenced)
}
