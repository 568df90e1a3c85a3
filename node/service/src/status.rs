//! Reports the status of this node and collects its warnings.
//!
//! **Invariants.** Nothing is cached: every report queries its sources again.

use std::sync::{Arc, PoisonError, RwLock};

use pacsvault_model::ids::{Digest, LogIndex, Term};
use pacsvault_ports::peer::{NodeStatus, Warning};

use crate::{
    identity::MemberIdentity,
    membership::MembershipManager,
    slots::{RepairSlot, ReplicaSlot},
    volumes::LocalVolumes,
    warnings,
};

/// Something that knows on what an operator must act now; asked anew each time.
pub type WarningSource = Arc<dyn Fn() -> Vec<Warning> + Send + Sync>;

/// Builds the status report of this node.
pub(crate) struct StatusReporter {
    identity: Arc<MemberIdentity>,
    replica: Arc<ReplicaSlot>,
    repair: Arc<RepairSlot>,
    volumes: Arc<LocalVolumes>,
    membership: Arc<MembershipManager>,
    /// Additional sources of warnings.
    watched: RwLock<Vec<WarningSource>>,
}

impl StatusReporter {
    pub(crate) fn new(
        identity: Arc<MemberIdentity>,
        replica: Arc<ReplicaSlot>,
        repair: Arc<RepairSlot>,
        volumes: Arc<LocalVolumes>,
        membership: Arc<MembershipManager>,
    ) -> Self {
        Self { watched: RwLock::default(), identity, replica, repair, volumes, membership }
    }

    /// Lets `source` speak in [`StatusReporter::warnings`].
    pub(crate) fn watch(&self, source: WarningSource) {
        self.watched.write().unwrap_or_else(PoisonError::into_inner).push(source);
    }

    /// Everything on which an operator must act, as it is at this moment.
    pub(crate) fn warnings(&self) -> Vec<Warning> {
        let watched = self.watched.read().unwrap_or_else(PoisonError::into_inner).clone();
        let replica = self.replica.get();
        let own = replica.iter().flat_map(|one| warnings::of_replica(&one.status(), one.layout().as_deref()));
        let healing = self.repair.healer().map(|healer| healer.health().warnings()).unwrap_or_default();
        own.chain(self.volumes.warnings()).chain(healing).chain(watched.iter().flat_map(|source| source())).collect()
    }

    pub(crate) fn status(&self) -> NodeStatus {
        let replica = self.replica.get().map(|replica| replica.status());
        let volumes = self.volumes.statuses();
        let identity = &self.identity;
        NodeStatus {
            // One that is still opening its stores is a member, too.
            node: replica.as_ref().map(|status| status.node).or_else(|| self.membership.claimed_id()),
            name: identity.name.clone(),
            site: identity.site.clone(),
            address: identity.address.clone(),
            binary_version: identity.binary_version.clone(),
            cluster: identity.cluster,
            leader: replica.as_ref().and_then(pacsvault_consensus::Status::present_leader),
            term: replica.as_ref().map_or(Term(0), |status| status.term),
            last_log: replica.as_ref().map_or(LogIndex(0), |status| status.last_log),
            last_term: replica.as_ref().map_or(Term(0), |status| status.last_term),
            applied: replica.as_ref().map_or(LogIndex(0), |status| status.applied),
            state_digest: replica.as_ref().map_or(Digest([0; 32]), |status| status.digest),
            voters: replica.as_ref().map(|status| status.voters.clone()).unwrap_or_default(),
            learners: replica.map(|status| status.learners).unwrap_or_default(),
            volumes,
            warnings: self.warnings(),
        }
    }
}
