//! Holds the subsystems that start only after the node has an ID: the catalog replica, repair and
//! volume maintenance.
//!
//! # Invariants
//!
//! - The launcher fills the repair slot before the replica slot, so a caller that finds a replica
//!   also finds the repair subsystems.
//! - A slot is never emptied.

use std::sync::Arc;

use pacsvault_consensus::Replica;
use pacsvault_model::ids::NodeName;
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use pacsvault_repair::{Healer, maintenance::Maintenance};
use pacsvault_rewrite::Rewriter;
use parking_lot::RwLock;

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
        *self.replica.write() = Some(replica);
    }

    pub(crate) fn get(&self) -> Option<Arc<dyn Replica>> {
        self.replica.read().clone()
    }

    /// Returns the replica, or an error that explains how the node becomes a member.
    pub(crate) fn require(&self) -> Result<Arc<dyn Replica>, RequestError> {
        self.get().ok_or_else(|| {
            let text = format!(
                "node {} is not a member of a cluster yet; see its log, or finish `pacsvault cluster \
                 create` if it is the first node",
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
    rewriter: RwLock<Option<Arc<Rewriter>>>,
}

impl RepairSlot {
    pub(crate) fn new(replica: Arc<ReplicaSlot>) -> Self {
        Self {
            healer: RwLock::new(None),
            maintenance: RwLock::new(None),
            rewriter: RwLock::new(None),
            replica,
        }
    }

    pub(crate) fn set(
        &self,
        healer: Arc<Healer>,
        maintenance: Arc<Maintenance>,
        rewriter: Arc<Rewriter>,
    ) {
        *self.rewriter.write() = Some(rewriter);
        *self.maintenance.write() = Some(maintenance);
        *self.healer.write() = Some(healer);
    }

    pub(crate) fn healer(&self) -> Option<Arc<Healer>> {
        self.healer.read().clone()
    }

    pub(crate) fn maintenance(&self) -> Option<Arc<Maintenance>> {
        self.maintenance.read().clone()
    }

    pub(crate) fn rewriter(&self) -> Option<Arc<Rewriter>> {
        self.rewriter.read().clone()
    }

    /// Returns the reasons for which re-encoding is delayed. Only the leader has any.
    pub(crate) fn rewrite_delays(&self) -> Vec<String> {
        self.rewriter()
            .map_or_else(Vec::new, |rewriter| rewriter.delay_reasons())
    }

    pub(crate) fn require_rewriter(&self) -> Result<Arc<Rewriter>, RequestError> {
        self.replica.require()?;
        self.rewriter().ok_or_else(still_starting)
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
