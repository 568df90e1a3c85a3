//! The faults that are currently active, and their combined effect on the nodes and the network.

use std::collections::BTreeSet;

use pacsvault_model::ids::NodeId;

use super::slow_readers::SlowReaders;
use crate::{
    driver::Capability,
    net::{Conditions, Traffic},
    scenario::plan::{Fault, merge_conditions},
};

/// A fault that has been injected and not yet reverted.
pub(super) struct ActiveFault {
    /// The position of the fault's record among all records of the run.
    pub(super) index: usize,
    pub(super) fault: Fault,
    pub(super) nodes: Vec<String>,
    pub(super) sites: BTreeSet<String>,
    /// The sites whose clients cannot reach a quorum because of this fault.
    pub(super) isolated_sites: BTreeSet<String>,
    /// The ID of the node that this fault removes or replaces.
    pub(super) old_node_id: Option<NodeId>,
    /// The network conditions that this fault causes.
    pub(super) links: Conditions,
    /// The traffic counters at the time when a network fault took effect.
    pub(super) initial_traffic: Option<Traffic>,
    /// The slow readers, which stop when this fault is dropped.
    pub(super) slow_readers: Option<SlowReaders>,
}

/// The active faults, in the order of their injection.
#[derive(Default)]
pub(super) struct ActiveFaults(Vec<ActiveFault>);

impl ActiveFaults {
    pub(super) fn push(&mut self, fault: ActiveFault) {
        self.0.push(fault);
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &ActiveFault> {
        self.0.iter()
    }

    pub(super) fn last_mut(&mut self) -> Option<&mut ActiveFault> {
        self.0.last_mut()
    }

    /// Removes the fault that must be reverted next: network faults first, then pauses, then the
    /// others from the newest to the oldest. The order matters because a restarted node is ready
    /// only when it can reach a quorum.
    pub(super) fn take_next_to_revert(&mut self) -> Option<ActiveFault> {
        let rank = |fault: &Fault| match fault.required_capability() {
            Capability::Partition | Capability::LinkFaults => 2,
            Capability::Pause => 1,
            _ => 0,
        };
        let next = (0..self.0.len()).max_by_key(|index| (rank(&self.0[*index].fault), *index))?;
        Some(self.0.remove(next))
    }

    /// Returns the nodes that a fault keeps stopped.
    pub(super) fn stopped_nodes(&self) -> BTreeSet<String> {
        let stopping = self
            .iter()
            .filter(|active| matches!(active.fault, Fault::Kill | Fault::Wipe));
        stopping
            .flat_map(|active| active.nodes.iter().cloned())
            .collect()
    }

    /// Returns the subset of `nodes` that are neither stopped nor paused.
    pub(super) fn running_nodes(&self, nodes: &[String]) -> Vec<String> {
        let stopped = self.stopped_nodes();
        let paused = self
            .iter()
            .filter(|active| active.fault == Fault::Pause)
            .flat_map(|active| &active.nodes);
        let paused: BTreeSet<&String> = paused.collect();
        nodes
            .iter()
            .filter(|name| !stopped.contains(*name) && !paused.contains(name))
            .cloned()
            .collect()
    }

    /// Returns the subset of `sites` whose clients can still reach a quorum.
    pub(super) fn sites_with_quorum(&self, mut sites: BTreeSet<String>) -> BTreeSet<String> {
        for active in self.iter() {
            sites.retain(|site| !active.isolated_sites.contains(site));
        }
        sites
    }

    /// Returns the network conditions that result from all active faults together.
    pub(super) fn conditions(&self) -> Conditions {
        merge_conditions(self.iter().map(|active| active.links.clone()))
    }
}
