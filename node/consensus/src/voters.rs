//! Selects the voters. The decision is a pure function of the leader's view of the nodes.
//!
//! # Invariants
//!
//! - A plan has an odd number of voters, at most [`VOTERS_MAX`].
//! - If the nodes that qualify as voters are in three or more sites, at most `(voters − 1) / 2`
//!   voters are in one site, so a quorum survives the loss of any site.
//! - A plan contains only eligible nodes, and promotes only healthy ones.
//! - Healthy voters are a majority of both the old and the new set, so the change can commit and
//!   the cluster remains available.
//! - A voter is not replaced because of an outage that may be temporary. This applies to a node
//!   within its grace period, and to the nodes of a site that is entirely unreachable.
//! - A dead voter is replaced by a node in its own site if possible. A node in another site
//!   replaces it only if no site then has a majority.
//! - A draining node is never promoted, and is demoted once another node can replace it.
//!
//! Five voters are preferred to three whenever five nodes qualify within the limit per site. Across
//! three sites, both 2+2+1 and 1+1+1 voters survive the loss of a site, but five voters also
//! survive the loss of any two nodes instead of one. The leader then waits for two followers
//! instead of one, but only one of them is in another site if the leader's own site has two voters.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::{
    ids::{NodeId, SiteName},
    layout::quorum::{VOTERS_MAX, VoterLimits},
};

/// The maximum number of times that a plan is revised before it is returned. Each revision replaces
/// at least one voter.
const REVISIONS_MAX: usize = VOTERS_MAX;

/// The health of a node's replica, as the leader sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// The node has been in contact and caught up for some time.
    Healthy,
    /// The node is not healthy, but is within its grace period. A voter keeps its vote.
    Suspect,
    /// The node has been unhealthy for longer than the grace period. A voter may be replaced.
    Dead,
}

/// A current or potential voter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    pub node: NodeId,
    pub site: SiteName,
    /// Whether the node has the voter role and has not been removed.
    pub eligible: bool,
    /// Whether the node is being drained. It is then not promoted, and is replaced if it is a
    /// voter.
    pub draining: bool,
    pub health: Health,
    /// Whether the node is currently a voter.
    pub voter: bool,
    /// Whether the node is currently the leader, which is the last voter to be demoted.
    pub leader: bool,
}

/// Returns the desired voters, or `None` if the current ones are correct or cannot be changed
/// safely.
pub fn plan(candidates: &[Candidate]) -> Option<BTreeSet<NodeId>> {
    let mut voters = next_voters(candidates)?;
    // One change can enable another. For example, once a draining voter has been replaced, a dead
    // voter may be replaceable without taking a vote from its site. Planning ahead saves the second
    // membership change.
    for _ in 0..REVISIONS_MAX {
        match next_voters(&with_voters(candidates, &voters)) {
            Some(revised) => voters = revised,
            None => break,
        }
    }
    Some(voters)
}

/// Returns the candidates as they would be if exactly `voters` voted.
fn with_voters(candidates: &[Candidate], voters: &BTreeSet<NodeId>) -> Vec<Candidate> {
    candidates
        .iter()
        .map(|candidate| Candidate {
            voter: voters.contains(&candidate.node),
            ..candidate.clone()
        })
        .collect()
}

/// Returns a better set of voters, or `None` if there is none that can be reached safely.
fn next_voters(candidates: &[Candidate]) -> Option<BTreeSet<NodeId>> {
    let current: BTreeSet<NodeId> = candidates
        .iter()
        .filter(|candidate| candidate.voter)
        .map(|candidate| candidate.node)
        .collect();
    let mut desired = desired_voters(candidates, DeadVoters::Replaced)?;
    if shrinks_site_of_dead_voter(candidates, &desired)
        && any_site_has_majority(candidates, &desired)
    {
        desired = desired_voters(candidates, DeadVoters::Kept)?;
    }
    (desired != current
        && has_healthy_majority(candidates, &current)
        && has_healthy_majority(candidates, &desired))
    .then_some(desired)
}

/// Whether a plan may replace dead voters.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DeadVoters {
    Replaced,
    Kept,
}

/// Returns the largest valid set with an odd number of voters.
fn desired_voters(candidates: &[Candidate], dead_voters: DeadVoters) -> Option<BTreeSet<NodeId>> {
    let ranked = rank_candidates(candidates, dead_voters);
    let per_site = count_by_site(ranked.iter().map(|(_, candidate)| *candidate));
    let limits = VoterLimits::for_candidates(&Vec::from_iter(per_site.into_values()))?;
    let votes = count_by_site(candidates.iter().filter(|candidate| candidate.voter));
    choose(&ranked, &votes, limits.total, limits.per_site)
}

/// Returns the candidates that may be in a plan, each with its rank. Lower ranks are preferred.
fn rank_candidates(candidates: &[Candidate], dead_voters: DeadVoters) -> Vec<(u8, &Candidate)> {
    let live_sites: BTreeSet<&SiteName> = candidates
        .iter()
        .filter(|candidate| candidate.health == Health::Healthy)
        .map(|candidate| &candidate.site)
        .collect();
    let keeps_vote = |candidate: &Candidate| {
        dead_voters == DeadVoters::Kept || !live_sites.contains(&candidate.site)
    };
    let rank = |candidate: &Candidate| match (candidate.voter, candidate.health) {
        (true, Health::Healthy | Health::Suspect) if candidate.draining => Some(4),
        (true, Health::Healthy) if candidate.leader => Some(0),
        (true, Health::Healthy) => Some(1),
        (true, Health::Suspect) => Some(2),
        (true, Health::Dead) if keeps_vote(candidate) && !candidate.draining => Some(2),
        (false, Health::Healthy) if !candidate.draining => Some(3),
        (true, Health::Dead) => Some(5),
        (false, Health::Healthy | Health::Suspect | Health::Dead) => None,
    };
    candidates
        .iter()
        .filter(|candidate| candidate.eligible)
        .filter_map(|candidate| Some((rank(candidate)?, candidate)))
        .collect()
}

fn count_by_site<'a>(
    candidates: impl Iterator<Item = &'a Candidate>,
) -> BTreeMap<&'a SiteName, usize> {
    let mut counts = BTreeMap::new();
    for candidate in candidates {
        *counts.entry(&candidate.site).or_default() += 1;
    }
    counts
}

/// Chooses `count` candidates, with at most `per_site` in one site. Prefers a lower rank, then a
/// site in which fewer voters have been chosen than it currently has (`votes`), then the site with
/// the fewest chosen voters.
fn choose(
    ranked: &[(u8, &Candidate)],
    votes: &BTreeMap<&SiteName, usize>,
    count: usize,
    per_site: usize,
) -> Option<BTreeSet<NodeId>> {
    let mut chosen = BTreeSet::new();
    let mut by_site: BTreeMap<&SiteName, usize> = BTreeMap::new();
    while chosen.len() < count {
        let voters_in_site =
            |candidate: &Candidate| by_site.get(&candidate.site).copied().unwrap_or(0);
        let site_is_restored = |candidate: &Candidate| {
            voters_in_site(candidate) >= votes.get(&candidate.site).copied().unwrap_or(0)
        };
        let (_, next) = ranked
            .iter()
            .filter(|(_, candidate)| {
                !chosen.contains(&candidate.node) && voters_in_site(candidate) < per_site
            })
            .min_by_key(|(rank, candidate)| {
                (
                    *rank,
                    site_is_restored(candidate),
                    voters_in_site(candidate),
                    candidate.node,
                )
            })?;
        chosen.insert(next.node);
        *by_site.entry(&next.site).or_default() += 1;
    }
    Some(chosen)
}

/// Returns whether the plan demotes a dead voter that is eligible and not draining, and leaves its
/// site with fewer voters.
fn shrinks_site_of_dead_voter(candidates: &[Candidate], voters: &BTreeSet<NodeId>) -> bool {
    let before = count_by_site(
        candidates
            .iter()
            .filter(|candidate| candidate.voter && candidate.eligible),
    );
    let after = count_by_site(
        candidates
            .iter()
            .filter(|candidate| voters.contains(&candidate.node)),
    );
    let is_replaced = |candidate: &Candidate| {
        candidate.voter && candidate.eligible && !voters.contains(&candidate.node)
    };
    let has_fewer_voters =
        |site: &SiteName| after.get(site).unwrap_or(&0) < before.get(site).unwrap_or(&0);
    candidates.iter().any(|candidate| {
        is_replaced(candidate)
            && candidate.health == Health::Dead
            && !candidate.draining
            && has_fewer_voters(&candidate.site)
    })
}

/// Returns whether the loss of one site would leave less than a majority of `voters`.
fn any_site_has_majority(candidates: &[Candidate], voters: &BTreeSet<NodeId>) -> bool {
    count_by_site(
        candidates
            .iter()
            .filter(|candidate| voters.contains(&candidate.node)),
    )
    .values()
    .any(|voters_in_site| voters_in_site * 2 > voters.len())
}

/// Returns whether a majority of `voters` is healthy.
fn has_healthy_majority(candidates: &[Candidate], voters: &BTreeSet<NodeId>) -> bool {
    let is_healthy_voter = |candidate: &&Candidate| {
        voters.contains(&candidate.node) && candidate.health == Health::Healthy
    };
    candidates.iter().filter(is_healthy_voter).count() * 2 > voters.len()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn site(n: u8) -> SiteName {
        format!("site-{n}").parse().expect("a name")
    }

    fn node(id: u64, site_id: u8, voter: bool, health: Health) -> Candidate {
        Candidate {
            node: NodeId(id),
            site: site(site_id),
            eligible: true,
            draining: false,
            health,
            voter,
            leader: voter && id == 1,
        }
    }

    fn ids(list: &[u64]) -> BTreeSet<NodeId> {
        list.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn three_sites_of_two_nodes_get_five_voters() {
        let nodes: Vec<_> = (1..=6_u8)
            .map(|id| node(id.into(), id.div_ceil(2), id == 1, Health::Healthy))
            .collect();
        let voters = plan(&nodes).expect("a plan");
        assert_eq!(voters.len(), 5);
        for site_id in 1..=3 {
            assert!(
                nodes
                    .iter()
                    .filter(|candidate| candidate.site == site(site_id)
                        && voters.contains(&candidate.node))
                    .count()
                    <= 2
            );
        }
    }

    #[test]
    fn two_nodes_keep_one_voter() {
        assert_eq!(
            plan(&[
                node(1, 1, true, Health::Healthy),
                node(2, 2, false, Health::Healthy)
            ]),
            None
        );
    }

    #[test]
    fn voters_of_one_site_spread_when_two_more_sites_join() {
        let mut nodes: Vec<_> = (1..=3)
            .map(|id| node(id, 1, true, Health::Healthy))
            .collect();
        nodes.extend([
            node(4, 2, false, Health::Healthy),
            node(5, 3, false, Health::Healthy),
        ]);
        assert_eq!(plan(&nodes), Some(ids(&[1, 4, 5])));
    }

    #[test]
    fn dead_voter_is_replaced_by_spare_in_its_site() {
        let mut nodes: Vec<_> = (1..=3_u8)
            .map(|id| node(id.into(), id, true, Health::Healthy))
            .collect();
        nodes.push(node(4, 3, false, Health::Healthy));
        nodes[2].health = Health::Suspect;
        assert_eq!(plan(&nodes), None);
        nodes[2].health = Health::Dead;
        assert_eq!(plan(&nodes), Some(ids(&[1, 2, 4])));
    }

    #[test]
    fn unreachable_site_keeps_its_vote() {
        let mut nodes: Vec<_> = (1..=3_u8)
            .map(|id| node(id.into(), id, true, Health::Healthy))
            .collect();
        nodes.extend([node(4, 1, false, Health::Healthy)]);
        nodes[2].health = Health::Dead;
        assert_eq!(plan(&nodes), None);
    }

    #[test]
    fn removed_voter_loses_its_vote() {
        let mut nodes: Vec<_> = (1..=3_u8)
            .map(|id| node(id.into(), id, true, Health::Healthy))
            .collect();
        nodes.push(node(4, 3, false, Health::Healthy));
        nodes[2].eligible = false;
        assert_eq!(plan(&nodes), Some(ids(&[1, 2, 4])));
    }

    #[test]
    fn spare_in_site_of_dead_voter_is_preferred() {
        // Sites 1 and 3 have two voters each, and site 2 has one. The spare in site 2 has the lower
        // ID.
        let mut nodes = vec![
            node(1, 1, true, Health::Healthy),
            node(2, 1, true, Health::Healthy),
        ];
        nodes.extend([
            node(3, 2, true, Health::Healthy),
            node(4, 3, true, Health::Healthy),
        ]);
        nodes.extend([
            node(5, 3, true, Health::Dead),
            node(6, 2, false, Health::Healthy),
        ]);
        nodes.push(node(7, 3, false, Health::Healthy));
        assert_eq!(plan(&nodes), Some(ids(&[1, 2, 3, 4, 7])));
        // Without a spare in site 3, the spare in site 2 is promoted. Site 2 then has two of the
        // five voters.
        nodes.pop();
        assert_eq!(plan(&nodes), Some(ids(&[1, 2, 3, 4, 6])));
    }

    #[test]
    fn dead_voter_is_kept_if_replacement_gives_a_site_a_majority() {
        let mut nodes = vec![
            node(1, 1, true, Health::Healthy),
            node(2, 2, true, Health::Healthy),
        ];
        nodes.extend([
            node(3, 2, true, Health::Dead),
            node(4, 1, false, Health::Healthy),
        ]);
        assert_eq!(plan(&nodes), None);
        nodes.push(node(5, 2, false, Health::Healthy));
        // A spare in the dead voter's site allows five voters, of which four are alive.
        assert_eq!(plan(&nodes), Some(ids(&[1, 2, 3, 4, 5])));
    }

    #[test]
    fn draining_voter_keeps_vote_until_replacement_is_healthy() {
        let mut nodes: Vec<_> = (1..=3_u8)
            .map(|id| node(id.into(), id, true, Health::Healthy))
            .collect();
        nodes[0].draining = true;
        assert_eq!(plan(&nodes), None);
        nodes.push(node(4, 1, false, Health::Suspect));
        assert_eq!(plan(&nodes), None);
        nodes[3].health = Health::Healthy;
        assert_eq!(plan(&nodes), Some(ids(&[2, 3, 4])));
        nodes[3].draining = true;
        assert_eq!(plan(&nodes), None);
    }

    #[test]
    fn draining_and_dead_voters_are_replaced_in_one_change() {
        let nodes = [
            node(1, 4, false, Health::Healthy),
            node(2, 3, true, Health::Dead),
            node(3, 3, true, Health::Healthy),
            node(4, 3, false, Health::Healthy),
            Candidate {
                draining: true,
                ..node(6, 4, true, Health::Healthy)
            },
            node(7, 3, true, Health::Healthy),
            node(8, 3, true, Health::Dead),
        ];
        assert_eq!(plan(&nodes), Some(ids(&[1, 2, 3, 4, 7])));
    }

    fn candidates() -> impl Strategy<Value = Vec<Candidate>> {
        let params = (1_u8..=4, any::<bool>(), any::<bool>(), 0_u8..4, 0_u8..4);
        proptest::collection::vec(params, 1..10).prop_map(|rows| {
            let health = |kind| match kind {
                0 => Health::Dead,
                1 => Health::Suspect,
                _ => Health::Healthy,
            };
            let to_candidate = |(id, (site_id, voter, eligible, kind, drain)): (
                usize,
                (u8, bool, bool, u8, u8),
            )| Candidate {
                eligible: eligible || id % 3 > 0,
                draining: drain == 0,
                ..node(id as u64 + 1, site_id, voter, health(kind))
            };
            rows.into_iter().enumerate().map(to_candidate).collect()
        })
    }

    proptest! {
        #[test]
        fn plans_satisfy_all_invariants(nodes in candidates()) {
            let Some(voters) = plan(&nodes) else { return Ok(()) };
            prop_assert!(voters.len() % 2 == 1 && voters.len() <= VOTERS_MAX);
            let current: BTreeSet<NodeId> = nodes.iter().filter(|candidate| candidate.voter).map(|candidate| candidate.node).collect();
            let find = |id: &NodeId| nodes.iter().find(|candidate| candidate.node == *id).expect("a candidate");
            for candidate in voters.iter().map(find) {
                prop_assert!(candidate.eligible);
                prop_assert!(candidate.voter || (candidate.health == Health::Healthy && !candidate.draining));
            }
            // A dead voter is replaced within its site, or else no site has a majority afterward.
            let dead = |candidate: &&Candidate| candidate.health == Health::Dead && candidate.voter && candidate.eligible && !candidate.draining;
            for candidate in nodes.iter().filter(dead).filter(|candidate| !voters.contains(&candidate.node)) {
                let count = |votes: &dyn Fn(&Candidate) -> bool| {
                    nodes.iter().filter(|other| other.site == candidate.site && votes(other)).count()
                };
                let replaced_in_site = count(&|other| voters.contains(&other.node)) >= count(&|other| other.voter && other.eligible);
                let voters_in_site = |site_id: &SiteName| voters.iter().filter(|id| find(id).site == *site_id).count();
                let no_site_has_majority = nodes.iter().all(|other| voters_in_site(&other.site) * 2 <= voters.len());
                prop_assert!(replaced_in_site || no_site_has_majority || voters.len() < current.len());
            }
            // A draining node remains a voter only if no healthy node in its site can replace it.
            for candidate in voters.iter().map(find).filter(|candidate| candidate.draining) {
                let spare = |n: &&Candidate| n.eligible && !n.draining && n.health == Health::Healthy;
                prop_assert!(nodes.iter().filter(spare).all(|n| n.site != candidate.site || voters.contains(&n.node)));
            }
            for set in [&current, &voters] {
                let healthy = set.iter().filter(|id| find(id).health == Health::Healthy).count();
                prop_assert!(healthy * 2 > set.len());
            }
            let sites: BTreeSet<&SiteName> = voters.iter().map(|id| &find(id).site).collect();
            if sites.len() >= 3 {
                for site_id in sites {
                    let site_voters = voters.iter().filter(|id| &find(id).site == site_id).count();
                    prop_assert!(site_voters <= (voters.len() - 1) / 2);
                }
            }
        }

        #[test]
        fn applied_plan_is_stable(nodes in candidates()) {
            let Some(voters) = plan(&nodes) else { return Ok(()) };
            prop_assert_eq!(plan(&with_voters(&nodes, &voters)), None);
        }
    }
}
