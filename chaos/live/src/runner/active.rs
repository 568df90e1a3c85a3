//! The faults that are currently active, and their combined effect on the nodes and the network.

use std::collections::BTreeSet;

use pacsvault_model::ids::NodeId;

use super::crowd::Crowd;
use crate::{
    driver::Ability,
    net::{Conditions, Traffic},
    scenario::plan::{Fault, merged},
};

/// A fault that has been injected and not yet reverted.
pub(super) struct ActiveFault {
    /// The position of the fault's record among all records of the run.
    pub(super) index: usize,
    pub(super) fault: Fault,
    pub(super) nodes: Vec<String>,
    pub(super) sites: BTreeSet<String>,
    /// Sites whose clients are promised nothing meanwhile.
    pub(super) cut_off: BTreeSet<String>,
    /// Id under which a node was known that will not be known any more.
    pub(super) old: Option<NodeId>,
    /// What it does to the network.
    pub(super) links: Conditions,
    /// What the network had carried when it was in force.
    pub(super) since: Option<Traffic>,
    /// Readers that stand still.
    pub(super) crowd: Option<Crowd>,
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

    /// Removes the fault that must be reverted next: network faults first, then pauses, then the others from the newest to
    /// the oldest. The order matters because a restarted node is ready only when it can reach a quorum.
    pub(super) fn take_next_to_revert(&mut self) -> Option<ActiveFault> {
        let rank = |fault: &Fault| match fault.needs() {
            Ability::Network | Ability::Links => 2,
            Ability::Pause => 1,
            _ => 0,
        };
        let next = (0..self.0.len()).max_by_key(|at| (rank(&self.0[*at].fault), *at))?;
        Some(self.0.remove(next))
    }

    /// Returns the nodes that a fault keeps stopped.
    pub(super) fn down(&self) -> BTreeSet<String> {
        let holding = self.iter().filter(|one| matches!(one.fault, Fault::Kill | Fault::Wipe));
        holding.flat_map(|one| one.nodes.iter().cloned()).collect()
    }

    /// Returns those of `nodes` that are neither stopped nor paused.
    pub(super) fn running(&self, nodes: &[String]) -> Vec<String> {
        let down = self.down();
        let paused = self.iter().filter(|one| one.fault == Fault::Pause).flat_map(|one| &one.nodes);
        let paused: BTreeSet<&String> = paused.collect();
        nodes.iter().filter(|name| !down.contains(*name) && !paused.contains(name)).cloned().collect()
    }

    /// Returns those of `sites` whose clients can still reach a quorum.
    pub(super) fn sites_with_quorum(&self, mut sites: BTreeSet<String>) -> BTreeSet<String> {
        for one in self.iter() {
            sites.retain(|site| !one.cut_off.contains(site));
        }
        sites
    }

    /// Returns the network conditions that result from all active faults together.
    pub(super) fn conditions(&self) -> Conditions {
        merged(self.iter().map(|one| one.links.clone()))
    }
}
