//! Holds the subsystems that start only after the node has an ID: the catalog replica, repair and
//! volume maintenance.
//!
//! # Invariants
//!
//! - The launcher fills the repair slot before the replica slot, so a caller that finds a replica
//!   also finds the repair subsystems.
//! - A slot is never emptied.

use std::sync::{Arc, PoisonError, RwLock};

use pacsvault_consensus::Replica;
use pacsvault_model::ids::NodeName;
use pacsvault_packer::Packer;
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use pacsvault_repair::{Healer, maintenance::Maintenance};

/// The catalog replica, once this node is a member of a cluster.
pub(crate) struct ReplicaSlot {
    name: NodeName,
    replica: RwLock<Option<Arc<dyn Replica>>>,
}

impl ReplicaSlot {
    pub(crate) fn new(name: NodeName) -> Self {
        Self {
            replica: RwLock::new(None),
            name,
        }
    }

    pub(crate) fn set(&self, replica: Arc<dyn Replica>) {
        *self.replica.write().unwrap_or_else(PoisonError::into_inner) = Some(replica);
    }

    pub(crate) fn get(&self) -> Option<Arc<dyn Replica>> {
        self.replica
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Returns the replica, or an error that explains how the node becomes a member.
    pub(crate) fn require(&self) -> Result<Arc<dyn Replica>, RequestError> {
        self.get().ok_or_else(|| {
            let text = format!(
                "node {} is not a member of a cluster yet; run `pacsvault cluster init` if it is \
                 the first node, or set `join` in its configuration",
                self.name
            );
            RequestError::new(Class::Retry, ErrorCode::NotMember, text)
        })
    }
}

/// The repair, maintenance and packing subsystems, once this node is a member of a cluster.
pub(crate) struct RepairSlot {
    replica: Arc<ReplicaSlot>,
    healer: RwLock<Option<Arc<Healer>>>,
    maintenance: RwLock<Option<Arc<Maintenance>>>,
    packer: RwLock<Option<Arc<Packer>>>,
}

impl RepairSlot {
    pub(crate) fn new(replica: Arc<ReplicaSlot>) -> Self {
        Self {
            healer: RwLock::new(None),
            maintenance: RwLock::new(None),
            packer: RwLock::new(None),
            replica,
        }
    }

    pub(crate) fn set(
        &self,
        healer: Arc<Healer>,
        maintenance: Arc<Maintenance>,
        packer: Arc<Packer>,
    ) {
        *self.packer.write().unwrap_or_else(PoisonError::into_inner) = Some(packer);
        *self
            .maintenance
            .write()
            .unwrap_or_else(PoisonError::into_inner) = Some(maintenance);
        *self.healer.write().unwrap_or_else(PoisonError::into_inner) = Some(healer);
    }

    pub(crate) fn healer(&self) -> Option<Arc<Healer>> {
        self.healer
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    pub(crate) fn maintenance(&self) -> Option<Arc<Maintenance>> {
        self.maintenance
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    pub(crate) fn packer(&self) -> Option<Arc<Packer>> {
        self.packer
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    pub(crate) fn require_packer(&self) -> Result<Arc<Packer>, RequestError> {
        self.replica.require()?;
        self.packer().ok_or_else(still_starting)
    }

    pub(crate) fn require_healer(&self) -> Result<Arc<Healer>, RequestError> {
        self.replica.require()?;
        self.healer().ok_or_else(still_starting)
    }

    pub(crate) fn require_maintenance(&self) -> Result<Arc<Maintenance>, RequestError> {
        self.replica.require()?;
        self.maintenance().ok_or_else(still_starting)
    }
}

fn still_starting() -> RequestError {
    RequestError::new(
        Class::Retry,
        ErrorCode::NotMember,
        "this node is still starting; retry shortly",
    )
}
