//! The leader's knowledge of which nodes can write and verify packs.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pacsvault_model::{
    ids::{NodeId, NodeName},
    layout::{Layout, Node, NodeState},
    wire::v1,
};

/// One node writes a pack, and another one verifies it.
pub(crate) const NODES_REQUIRED: usize = 2;

#[derive(Default)]
pub(crate) struct Roster {
    /// The client load of each node that responded to its last request.
    loads: BTreeMap<NodeId, u32>,
    /// The nodes that last reported that they have no keyring or have packing disabled.
    ineligible: BTreeSet<NodeId>,
    /// The nodes that have written an invalid pack, and the time until which they are avoided.
    suspects: BTreeMap<NodeName, Duration>,
}

impl Roster {
    /// Records the response of `node`, or that it has not responded.
    pub(crate) fn record(&mut self, node: NodeId, response: Option<&v1::RunPackTaskResponse>) {
        let Some(response) = response else {
            self.loads.remove(&node);
            return;
        };
        self.loads.insert(node, response.client_load_percent);
        if response.eligible {
            self.ineligible.remove(&node);
        } else {
            self.ineligible.insert(node);
        }
    }

    pub(crate) fn suspect(&mut self, packer: NodeName, until: Duration) {
        self.suspects.insert(packer, until);
    }

    pub(crate) fn highest_load_percent(&self) -> u32 {
        self.loads.values().copied().max().unwrap_or(0)
    }

    /// Returns whether too few nodes could pack even if all members were running.
    pub(crate) fn is_disabled(&self, layout: &Layout) -> bool {
        self.candidates(layout).len() < NODES_REQUIRED
    }

    /// Returns the nodes that can run a task now.
    pub(crate) fn available<'a>(&self, layout: &'a Layout) -> Vec<&'a Node> {
        let mut nodes = self.candidates(layout);
        nodes.retain(|node| node.state == NodeState::Up && self.loads.contains_key(&node.id));
        nodes
    }

    /// Returns the nodes that should write new packs. If all nodes are suspects, a verifier is the
    /// likely cause, so none of them is avoided.
    pub(crate) fn packers<'a>(&self, layout: &'a Layout, now: Duration) -> Vec<&'a Node> {
        let is_trusted = |node: &&Node| {
            self.suspects
                .get(&node.name)
                .is_none_or(|until| *until <= now)
        };
        let mut nodes = self.available(layout);
        if nodes.iter().any(is_trusted) {
            nodes.retain(is_trusted);
        }
        nodes
    }

    /// A witness is never a candidate, because it is usually small and has a slow link.
    fn candidates<'a>(&self, layout: &'a Layout) -> Vec<&'a Node> {
        layout
            .nodes
            .values()
            .filter(|node| node.roles.storage && node.state != NodeState::Removed)
            .filter(|node| !self.ineligible.contains(&node.id))
            .collect()
    }
}
