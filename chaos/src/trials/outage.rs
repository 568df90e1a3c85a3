//! Chooses the outage that persists after fault injection ends.
//!
//! An outage is a site that is powered off or partitioned, one or two nodes that are powered off or
//! paused, or a cut link between two nodes or two sites.
//!
//! # Invariants
//!
//! An outage is chosen only if both conditions hold:
//!
//! - Some surviving voter is connected to a majority of the voters, including itself. The voter set
//!   is considered known when a majority follows the same leader in the same term with the same
//!   configuration. If that does not happen within [`MEMBERSHIP_TIMEOUT`], no outage is chosen.
//! - The `DamageLedger`, which tracks the machines that faults have damaged, allows the affected
//!   machines to be unavailable in addition to the existing damage.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pacsvault_consensus::Status;
use pacsvault_model::{ids::NodeId, layout::Layout};

use crate::{
    checks::capacity::{can_meet_minimum_durability, member_node},
    cluster::Cluster,
    net::HostId,
    rng::SimRng,
    scenario::PersistentFailure,
};

/// Simulated time to wait for the voter set to become known.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of candidates considered for one kind of outage.
const CANDIDATES_MAX: usize = 12;

/// The members and voters of the cluster.
pub(super) struct ClusterMembership {
    pub(super) voters: BTreeSet<NodeId>,
    /// The node ID of each machine that is a member.
    pub(super) nodes: BTreeMap<usize, NodeId>,
}

/// The machines and links that an outage affects.
#[derive(Debug, Clone, Default)]
pub(super) struct PersistentOutage {
    /// The unreachable machines.
    pub(super) unreachable: BTreeSet<usize>,
    /// The site, if the outage affects an entire site.
    pub(super) site: Option<usize>,
    /// The cut links, as directed `(from, to)` pairs of machines.
    pub(super) cut_links: BTreeSet<(usize, usize)>,
    /// The machines on each side of the cut links.
    pub(super) sides: [BTreeSet<usize>; 2],
    /// The network host of each machine when the outage began. A machine that has been replaced
    /// since has a new host, whose links are not cut.
    pub(super) hosts: Vec<HostId>,
}

impl PersistentOutage {
    pub(super) fn is_cut(&self, a: usize, b: usize) -> bool {
        self.cut_links.contains(&(a, b)) || self.cut_links.contains(&(b, a))
    }

    /// Like `is_cut`, but returns `false` if either machine has been replaced since the outage
    /// began.
    pub(super) fn is_still_cut(&self, cluster: &Cluster, a: usize, b: usize) -> bool {
        let same_host =
            |machine: usize| self.hosts.get(machine) == Some(&cluster.machines()[machine].host);
        self.is_cut(a, b) && same_host(a) && same_host(b)
    }

    /// Returns whether some surviving voter is connected to a majority of the voters, including
    /// itself.
    fn preserves_quorum(&self, cluster: &Cluster, membership: &ClusterMembership) -> bool {
        self.preserves_quorums(cluster, membership, &[&membership.voters])
    }

    /// Returns whether a single surviving voter is connected to a majority of each of these voter
    /// sets.
    pub(super) fn preserves_quorums(
        &self,
        cluster: &Cluster,
        membership: &ClusterMembership,
        voter_sets: &[&BTreeSet<NodeId>],
    ) -> bool {
        let survives = |machine: &usize| {
            !self.unreachable.contains(machine) && !cluster.machines()[*machine].wiped
        };
        let survivors: Vec<(usize, NodeId)> = membership
            .nodes
            .iter()
            .map(|(machine, node)| (*machine, *node))
            .filter(|(machine, _)| survives(machine))
            .collect();
        // Only a voter can lead, so a learner that reaches both sides of a cut link does not help.
        let is_voter = |node: &NodeId| voter_sets.iter().any(|set| set.contains(node));
        survivors
            .iter()
            .filter(|(_, node)| is_voter(node))
            .any(|&(candidate, _)| {
                let is_connected = |peer: &&(usize, NodeId)| !self.is_cut(candidate, peer.0);
                voter_sets.iter().all(|set| {
                    let votes = survivors
                        .iter()
                        .filter(is_connected)
                        .filter(|(_, node)| set.contains(node))
                        .count();
                    votes * 2 > set.len()
                })
            })
    }

    /// Returns every machine that the outage may make unavailable.
    fn affected_machines(&self) -> Vec<usize> {
        self.unreachable
            .iter()
            .chain(self.sides.iter().flatten())
            .copied()
            .collect()
    }

    /// Returns whether the remaining machines can meet the minimum durability, whichever side of a
    /// cut link the leader is on.
    pub(super) fn preserves_minimum_durability(&self, cluster: &Cluster, layout: &Layout) -> bool {
        let suffices_without = |side: &BTreeSet<usize>| {
            can_meet_minimum_durability(cluster, layout, &(side | &self.unreachable))
        };
        self.sides.iter().all(suffices_without)
    }
}

/// Polls [`current_membership`] until it succeeds or [`MEMBERSHIP_TIMEOUT`] has passed.
pub(super) async fn wait_for_membership(cluster: &Cluster) -> Option<ClusterMembership> {
    let deadline = cluster.sim.now() + MEMBERSHIP_TIMEOUT;
    loop {
        let membership = current_membership(cluster);
        if membership.is_some() || cluster.sim.now() > deadline {
            return membership;
        }
        cluster.sim.wait(Duration::from_millis(100)).await;
    }
}

/// Returns the membership if a majority of the voters follows the same leader in the same term with
/// the same voter set. In that case no other leader can have been elected, and no other
/// configuration can be active.
fn current_membership(cluster: &Cluster) -> Option<ClusterMembership> {
    let replicas = (0..cluster.machine_count()).filter_map(|machine| cluster.replica(machine));
    let statuses: Vec<Status> = replicas.map(|replica| replica.status()).collect();
    let is_leader = |status: &&Status| {
        status.leader == Some(status.node) && !status.joint && status.fatal.is_none()
    };
    let leader = statuses
        .iter()
        .filter(is_leader)
        .max_by_key(|status| status.term)?;
    let follows_leader = |status: &&Status| {
        let same_leader =
            (status.term, status.leader, status.joint) == (leader.term, leader.leader, false);
        same_leader && status.voters == leader.voters && leader.voters.contains(&status.node)
    };
    if statuses.iter().filter(follows_leader).count() * 2 <= leader.voters.len() {
        return None;
    }
    let layout = cluster.layout()?;
    let node = |machine: usize| Some((machine, member_node(cluster, &layout, machine)?.id));
    Some(ClusterMembership {
        voters: leader.voters.iter().copied().collect(),
        nodes: (0..cluster.machine_count()).filter_map(node).collect(),
    })
}

/// Chooses a tolerable outage of this kind and records it in the damage ledger. Returns `None` if
/// no candidate is tolerable.
pub(super) fn choose_outage(
    cluster: &Cluster,
    membership: &ClusterMembership,
    kind: PersistentFailure,
    rng: &mut SimRng,
) -> Option<PersistentOutage> {
    let mut outages = candidates(cluster, kind, rng)
        .into_iter()
        .take(CANDIDATES_MAX);
    outages.find(|outage| {
        outage.preserves_quorum(cluster, membership)
            && cluster
                .damage()
                .try_record_outage(&outage.affected_machines())
    })
}

fn candidates(
    cluster: &Cluster,
    kind: PersistentFailure,
    rng: &mut SimRng,
) -> Vec<PersistentOutage> {
    let (sites, machine_count) = cluster.dimensions();
    let machines: Vec<usize> = (0..machine_count).collect();
    match kind {
        PersistentFailure::SitePoweredOff | PersistentFailure::SiteIsolated => {
            let site_outage = |site| PersistentOutage {
                unreachable: to_set(cluster.machines_in_site(site)),
                site: Some(site),
                ..PersistentOutage::default()
            };
            shuffled((0..sites).collect(), rng)
                .into_iter()
                .map(site_outage)
                .collect()
        }
        PersistentFailure::NodesPoweredOff | PersistentFailure::NodesPaused => {
            let first = shuffled(machines.clone(), rng);
            let second = shuffled(machines, rng);
            let pairs = first
                .into_iter()
                .zip(second)
                .map(|(one, other)| to_set(vec![one, other]));
            // Half of the time, try pairs before single machines. A pair that has the same machine
            // twice is a single machine.
            let mut sets: Vec<BTreeSet<usize>> = pairs.collect();
            let singles: Vec<BTreeSet<usize>> = sets
                .iter()
                .flatten()
                .map(|&machine| to_set(vec![machine]))
                .collect();
            if rng.chance(500) {
                sets = singles;
            } else {
                sets.truncate(CANDIDATES_MAX / 2);
                sets.extend(singles);
            }
            sets.into_iter()
                .map(|unreachable| PersistentOutage {
                    unreachable,
                    ..PersistentOutage::default()
                })
                .collect()
        }
        PersistentFailure::LinkCut => {
            let bidirectional = rng.chance(700);
            let first = shuffled(machines.clone(), rng);
            let second = shuffled(machines, rng);
            let pairs = first
                .into_iter()
                .zip(second)
                .filter(|(source, target)| source != target);
            pairs
                .map(|(source, target)| cut_between(&[source], &[target], bidirectional))
                .collect()
        }
        PersistentFailure::SitesCut => {
            let bidirectional = rng.chance(700);
            let cut_between_next_sites = |site| {
                cut_between(
                    &cluster.machines_in_site((site + 1) % sites),
                    &cluster.machines_in_site((site + 2) % sites),
                    bidirectional,
                )
            };
            shuffled((0..sites).collect(), rng)
                .into_iter()
                .map(cut_between_next_sites)
                .collect()
        }
    }
}

fn cut_between(left: &[usize], right: &[usize], bidirectional: bool) -> PersistentOutage {
    let forward = left
        .iter()
        .flat_map(|&source| right.iter().map(move |&target| (source, target)));
    let reverse = forward
        .clone()
        .map(|(source, target)| (target, source))
        .filter(|_| bidirectional);
    let sides = [to_set(left.to_vec()), to_set(right.to_vec())];
    PersistentOutage {
        cut_links: forward.clone().chain(reverse).collect(),
        sides,
        ..PersistentOutage::default()
    }
}

fn to_set(list: Vec<usize>) -> BTreeSet<usize> {
    list.into_iter().collect()
}

fn shuffled(mut list: Vec<usize>, rng: &mut SimRng) -> Vec<usize> {
    for last in (1..list.len()).rev() {
        list.swap(last, rng.index(last + 1));
    }
    list
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_way_cut_counts_as_cut_in_both_directions() {
        let one_way = cut_between(&[0, 1], &[2], false);
        assert_eq!(one_way.cut_links, BTreeSet::from([(0, 2), (1, 2)]));
        assert!(one_way.is_cut(2, 0) && one_way.is_cut(1, 2) && !one_way.is_cut(0, 1));
        let both_ways = cut_between(&[0], &[1], true);
        assert_eq!(both_ways.cut_links, BTreeSet::from([(0, 1), (1, 0)]));
        assert_eq!(both_ways.sides, [to_set(vec![0]), to_set(vec![1])]);
    }

    #[test]
    fn shuffle_is_a_permutation_determined_by_seed() {
        let shuffle_with_seed = |seed| shuffled((0..9).collect(), &mut SimRng::new(seed));
        assert_eq!(to_set(shuffle_with_seed(1)).len(), 9);
        assert!(
            shuffle_with_seed(1) == shuffle_with_seed(1)
                && (1..9).any(|seed| shuffle_with_seed(seed) != shuffle_with_seed(0))
        );
    }
}
