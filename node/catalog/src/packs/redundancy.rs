//! The redundancy that a version must keep when it moves into a pack.
//!
//! A receipt often states more than the durability target, such as "any 2 nodes" for `4+2` on six
//! nodes. A pack that is written while one of those nodes restarts still meets the target, but would
//! weaken the version. Packing must then wait.

use pacsvault_model::{
    catalog::CommittedVersion,
    ids::ProfileName,
    layout::{
        DurabilityTarget, Failures, Layout, NodeState, Topology, plan::best_durability,
        survival::covers,
    },
};

use crate::durability::tolerated_by_both;

/// Decides which versions may move into a pack. The catalog enforces this rule, and a packer
/// applies it in advance so that it writes no shards in vain.
pub struct RedundancyRule {
    /// The failures that the pack tolerates.
    tolerated: Vec<Failures>,
    /// The failures that it could tolerate if it waited for the nodes and volumes that are expected
    /// to return. A change of the profile, a drain or a permanent loss lowers this limit.
    achievable: Vec<Failures>,
}

impl RedundancyRule {
    /// Creates the rule for a pack with `profile` that tolerates the given failures.
    pub fn new(layout: &Layout, profile: &ProfileName, tolerated: &[Failures]) -> Self {
        let topology = Topology::from_matching_volumes(layout, |volume| {
            let is_lost = layout
                .node_of(volume.id)
                .is_none_or(|node| node.state == NodeState::Lost);
            !is_lost && !layout.is_draining(volume.id)
        });
        let profile = layout.profiles.get(profile);
        Self {
            tolerated: tolerated.to_vec(),
            achievable: profile
                .map_or_else(Vec::new, |profile| best_durability(profile, &topology)),
        }
    }

    /// Returns a failure that `source` must keep surviving, but that the pack does not tolerate.
    pub fn lost_scenario(&self, source: &CommittedVersion) -> Option<Failures> {
        let achieved = tolerated_by_both(&source.durability, &self.achievable);
        let required = source.durability_target.failures().iter().chain(&achieved);
        required
            .copied()
            .find(|failures| !covers(&self.tolerated, &DurabilityTarget::single(*failures)))
    }
}
