//! Predicts whether a cluster accepts writes: it needs a quorum, and a placement on volumes that are
//! reachable and have free space. The what-if analysis, `ok-to-stop` and the health checks all use
//! this model. A [`Plan`](super::Plan) gives its worst case for a cluster that does not exist yet.

use std::collections::BTreeSet;

use super::{
    Layout, Node, NodeState, Profile,
    placement::{Error, Placer},
    quorum,
};
use crate::ids::{NodeId, SiteName, VolumeId};

/// The actual or assumed problems that the layout does not record.
#[derive(Debug, Clone, Default)]
pub struct Impairments {
    /// The members that are not serving.
    pub nodes: BTreeSet<NodeId>,
    /// The volumes that their nodes report as full, stalled or failed.
    pub volumes: BTreeSet<VolumeId>,
    /// The ordered pairs of sites whose link cannot carry writes.
    pub links: BTreeSet<(SiteName, SiteName)>,
}

/// The state of a cluster, as far as it determines whether writes succeed.
#[derive(Debug, Clone)]
pub struct Conditions<'a> {
    pub layout: &'a Layout,
    pub voters: &'a [NodeId],
    pub impairments: Impairments,
}

impl<'a> Conditions<'a> {
    /// Returns the conditions that `layout` records.
    pub fn new(layout: &'a Layout, voters: &'a [NodeId]) -> Self {
        Self {
            layout,
            voters,
            impairments: Impairments::default(),
        }
    }

    /// Returns the conditions after the nodes that match `fails` have stopped.
    #[must_use]
    pub fn without(&self, fails: impl Fn(&Node) -> bool) -> Self {
        let mut after = self.clone();
        let failed = self.layout.nodes.values().filter(|node| fails(node));
        after.impairments.nodes.extend(failed.map(|node| node.id));
        after
    }

    /// Returns the conditions for a process in `site`, which cannot use the nodes behind a bad link.
    #[must_use]
    pub fn seen_from(&self, site: &SiteName) -> Self {
        self.without(|node| {
            self.impairments
                .links
                .contains(&(site.clone(), node.site.clone()))
        })
    }

    pub fn is_serving(&self, node: &Node) -> bool {
        node.state == NodeState::Up && !self.impairments.nodes.contains(&node.id)
    }

    pub fn serving_voters(&self) -> impl Iterator<Item = &Node> {
        let voters = self
            .voters
            .iter()
            .filter_map(|id| self.layout.nodes.get(id));
        voters.filter(|node| self.is_serving(node))
    }

    /// Returns whether some voter can reach a majority of the voters.
    pub fn has_quorum(&self) -> bool {
        self.serving_voters().any(|voter| {
            let reachable = self.seen_from(&voter.site).serving_voters().count();
            quorum::is_majority(reachable, self.voters.len())
        })
    }

    /// Returns whether `volume` can store a new shard.
    pub fn is_writable(&self, volume: VolumeId) -> bool {
        self.layout.is_writable(volume)
            && !self.impairments.volumes.contains(&volume)
            && self
                .layout
                .node_of(volume)
                .is_some_and(|node| self.is_serving(node))
    }

    /// Places a write with the algorithm that coordinators use.
    ///
    /// # Errors
    ///
    /// Fails like [`Placer::new`].
    pub fn place(&self, profile: &Profile) -> Result<Placer, Error> {
        let volumes = self.layout.volumes.keys().copied();
        let avoid =
            volumes.filter(|volume| self.layout.is_writable(*volume) && !self.is_writable(*volume));
        Placer::new(self.layout, profile, &avoid.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::{
        Plan, Topology,
        plan::{WriteAvailability, defaults_for},
        testing::{cluster, site},
    };

    #[test]
    fn plan_agrees_with_the_worst_case_of_a_running_cluster() {
        let clusters: [(&[usize], &[u64]); 4] = [
            (&[1, 1, 1], &[0, 1, 2]),
            (&[2, 2, 2], &[0, 1, 2, 3, 4]),
            (&[3, 3], &[0, 1, 2, 3, 4]),
            (&[1, 1, 1, 1, 1], &[0, 1, 2, 3, 4]),
        ];
        for (sites, voters) in clusters {
            let layout = cluster(sites, 1);
            let voters: Vec<NodeId> = voters.iter().copied().map(NodeId).collect();
            let topology = Topology::from_layout(&layout);
            for profile in defaults_for(&topology) {
                for (failures, planned) in Plan::new(&profile, &topology).expect("a plan").outages {
                    let accepts_writes = |failed_site: usize, failed_node: NodeId| {
                        let after = Conditions::new(&layout, &voters).without(|node| {
                            (failures.sites > 0 && node.site == site(failed_site))
                                || (failures.nodes > 0 && node.id == failed_node)
                        });
                        after.has_quorum() && after.place(&profile).is_ok()
                    };
                    assert_eq!(
                        matches!(
                            planned,
                            WriteAvailability::Full | WriteAvailability::Degraded(_)
                        ),
                        (0..sites.len()).all(|site| layout
                            .nodes
                            .keys()
                            .all(|node| accepts_writes(site, *node))),
                        "{sites:?}, {}, {failures}",
                        profile.name
                    );
                }
            }
        }
    }
}
