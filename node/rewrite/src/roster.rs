//! The leader's knowledge of which nodes can run tasks, and of their load.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pacsvault_model::{
    ids::{NodeId, NodeName, SiteName},
    layout::{Layout, Node, NodeState},
    wire::v1,
};

use crate::survey::Goal;

/// One node writes a pack, and another one verifies it.
pub(crate) const NODES_REQUIRED: usize = 2;

#[derive(Default)]
pub(crate) struct Roster {
    /// The client load of each node that responded to its last request.
    loads: BTreeMap<NodeId, u32>,
    /// The nodes that last reported that they have no keyring or have packing disabled.
    keyless: BTreeSet<NodeId>,
    /// The nodes that have written an invalid pack, and the time until which they are avoided.
    suspects: BTreeMap<NodeName, Duration>,
}

impl Roster {
    /// Records the response of `node`, or that it has not responded.
    pub(crate) fn record(&mut self, node: NodeId, response: Option<&v1::RunRewriteTaskResponse>) {
        let Some(response) = response else {
            self.loads.remove(&node);
            return;
        };
        self.loads.insert(node, response.client_load_percent);
        if response.can_pack {
            self.keyless.remove(&node);
        } else {
            self.keyless.insert(node);
        }
    }

    pub(crate) fn suspect(&mut self, packer: NodeName, until: Duration) {
        self.suspects.insert(packer, until);
    }

    /// Returns the mean client load of the nodes in the busiest site.
    pub(crate) fn site_load_percent(&self, layout: &Layout) -> u32 {
        let mut sites: BTreeMap<&SiteName, (u32, u32)> = BTreeMap::new();
        for node in layout.nodes.values() {
            if let Some(load) = self.loads.get(&node.id) {
                let (sum, count) = sites.entry(&node.site).or_default();
                *sum += load.min(&100);
                *count += 1;
            }
        }
        sites
            .values()
            .map(|(sum, count)| sum / count)
            .max()
            .unwrap_or(0)
    }

    /// Returns whether too few nodes could pack even if all members were running.
    pub(crate) fn is_disabled(&self, layout: &Layout) -> bool {
        self.candidates(layout, &Goal::Pack).len() < NODES_REQUIRED
    }

    /// Returns the nodes that can run a task now.
    pub(crate) fn available<'a>(&self, layout: &'a Layout, goal: &Goal) -> Vec<&'a Node> {
        let mut nodes = self.candidates(layout, goal);
        nodes.retain(|node| node.state == NodeState::Up && self.loads.contains_key(&node.id));
        nodes
    }

    /// Returns the nodes that should write new copies. If all nodes are suspects, a verifier is the
    /// likely cause, so none of them is avoided.
    pub(crate) fn writers<'a>(
        &self,
        layout: &'a Layout,
        goal: &Goal,
        now: Duration,
    ) -> Vec<&'a Node> {
        let is_trusted = |node: &&Node| {
            self.suspects
                .get(&node.name)
                .is_none_or(|until| *until <= now)
        };
        let mut nodes = self.available(layout, goal);
        if nodes.iter().any(is_trusted) {
            nodes.retain(is_trusted);
        }
        nodes
    }

    /// A witness is never a candidate, because it is usually small and has a slow link.
    fn candidates<'a>(&self, layout: &'a Layout, goal: &Goal) -> Vec<&'a Node> {
        layout
            .nodes
            .values()
            .filter(|node| node.roles.storage && node.state != NodeState::Removed)
            .filter(|node| *goal != Goal::Pack || !self.keyless.contains(&node.id))
            .collect()
    }
}
