//! Reports the status of this node and collects its warnings.
//!
//! Nothing is cached: every report queries its sources again.

use std::sync::Arc;

use pacsvault_model::ids::{Digest, LogIndex, Term};
use pacsvault_ports::peer::{NodeStatus, Warning};
use parking_lot::RwLock;

use crate::{
    identity::MemberIdentity,
    membership::MembershipManager,
    slots::{RepairSlot, ReplicaSlot},
    volumes::LocalVolumes,
    warnings,
};

/// A callback that returns the current warnings of a subsystem. It is called for every report.
pub type WarningSource = Arc<dyn Fn() -> Vec<Warning> + Send + Sync>;

/// Builds the status report of this node.
pub(crate) struct StatusReporter {
    identity: Arc<MemberIdentity>,
    replica: Arc<ReplicaSlot>,
    repair: Arc<RepairSlot>,
    volumes: Arc<LocalVolumes>,
    membership: Arc<MembershipManager>,
    /// Additional sources of warnings.
    sources: RwLock<Vec<WarningSource>>,
}

impl StatusReporter {
    pub(crate) fn new(
        identity: Arc<MemberIdentity>,
        replica: Arc<ReplicaSlot>,
        repair: Arc<RepairSlot>,
        volumes: Arc<LocalVolumes>,
        membership: Arc<MembershipManager>,
    ) -> Self {
        Self {
            sources: RwLock::default(),
            identity,
            replica,
            repair,
            volumes,
            membership,
        }
    }

    /// Adds a source to [`StatusReporter::warnings`].
    pub(crate) fn add_warning_source(&self, source: WarningSource) {
        self.sources.write().push(source);
    }

    /// Returns the conditions that currently require an operator's attention.
    pub(crate) fn warnings(&self) -> Vec<Warning> {
        let sources = self.sources.read().clone();
        let replica = self.replica.get();
        let replica_warnings = replica.iter().flat_map(|running| {
            let status = running.status();
            let mut found = warnings::storage_warnings(&status.storage, &self.identity.name);
            found.extend(warnings::replica_warnings(
                &status,
                running.layout().as_deref(),
            ));
            found
        });
        let repair_warnings = self
            .repair
            .healer()
            .map(|healer| healer.health().warnings())
            .unwrap_or_default();
        let packing_warnings = self
            .repair
            .rewriter()
            .map(|rewriter| rewriter.warnings())
            .unwrap_or_default();
        replica_warnings
            .chain(self.volumes.warnings())
            .chain(self.volumes.released().warnings())
            .chain(repair_warnings)
            .chain(packing_warnings)
            .chain(sources.iter().flat_map(|source| source()))
            .collect()
    }

    pub(crate) fn status(&self) -> NodeStatus {
        let replica_status = self.replica.get().map(|replica| replica.status());
        let volumes = self.volumes.statuses();
        let identity = &self.identity;
        NodeStatus {
            // A node that is still opening its stores also reports its ID, because it is already a
            // member.
            node: replica_status
                .as_ref()
                .map(|status| status.node)
                .or_else(|| self.membership.claimed_id()),
            name: identity.name.clone(),
            site: identity.site.clone(),
            address: identity.address.clone(),
            binary_version: identity.binary_version.clone(),
            cluster: identity.cluster,
            leader: replica_status
                .as_ref()
                .and_then(pacsvault_consensus::Status::current_leader),
            term: replica_status
                .as_ref()
                .map_or(Term(0), |status| status.term),
            last_log: replica_status
                .as_ref()
                .map_or(LogIndex(0), |status| status.last_log),
            last_term: replica_status
                .as_ref()
                .map_or(Term(0), |status| status.last_term),
            applied: replica_status
                .as_ref()
                .map_or(LogIndex(0), |status| status.applied),
            state_digest: replica_status
                .as_ref()
                .map_or(Digest([0; 32]), |status| status.digest),
            voters: replica_status
                .as_ref()
                .map(|status| status.voters.clone())
                .unwrap_or_default(),
            learners: replica_status
                .map(|status| status.learners)
                .unwrap_or_default(),
            volumes,
            warnings: self.warnings(),
        }
    }
}
