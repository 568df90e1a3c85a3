//! Tracks permanent damage, and decides whether more damage would exceed the durability that
//! acknowledged stripes are guaranteed.
//!
//! # Invariants
//!
//! - Damage to the volumes of a single machine is always allowed, because every profile tolerates
//!   the loss of one machine.
//! - Several damaged machines are allowed only if each guarantee has a clause that covers all of
//!   them together with every machine that has had a long outage, because repair may have moved
//!   shards off a machine during its outage. A guarantee is the minimum durability of a profile,
//!   and a clause is one combination of site and node failures that it tolerates.
//! - The loss of a Raft log is allowed only if the number of lost logs stays below half the number
//!   of voters.
//! - Damage and long outages stay in the ledger until the cluster has been verified to be fully
//!   redundant.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::{
    ids::VolumeId,
    layout::{DurabilityTarget, Failures},
};

/// The damaged part of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Component {
    /// A volume. All of its shards count as lost.
    Volume(VolumeId),
    /// The Raft log. The machine's vote counts as lost.
    Log,
}

/// The damage done to one cluster.
#[derive(Debug, Clone)]
pub struct DamageLedger {
    /// The site of each machine.
    sites: Vec<usize>,
    guarantees: Vec<DurabilityTarget>,
    damage: BTreeMap<usize, BTreeSet<Component>>,
    /// Machines that have been unreachable for long enough that repair may have moved their shards.
    long_outages: BTreeSet<usize>,
}

impl DamageLedger {
    /// Creates an empty ledger. `guarantees` are the minimum durabilities of the profiles in use,
    /// which every acknowledged stripe meets even if it was written during an outage.
    pub fn new(sites: Vec<usize>, guarantees: Vec<DurabilityTarget>) -> Self {
        Self {
            sites,
            guarantees,
            damage: BTreeMap::new(),
            long_outages: BTreeSet::new(),
        }
    }

    pub fn add_machine(&mut self, site: usize) {
        self.sites.push(site);
    }

    /// Returns whether `component` of `machine` may be damaged in addition to the recorded damage.
    pub fn allows(&self, machine: usize, component: Component, voter_count: usize) -> bool {
        if component == Component::Log {
            let lost_logs = self
                .damage
                .iter()
                .filter(|(index, components)| {
                    **index != machine && components.contains(&Component::Log)
                })
                .count();
            if (lost_logs + 1) * 2 >= voter_count {
                return false;
            }
        }
        let mut damaged: BTreeSet<usize> = self.damage.keys().copied().collect();
        damaged.insert(machine);
        damaged.len() == 1 || self.is_covered(damaged.union(&self.long_outages).copied())
    }

    /// Records the damage if it is allowed, and returns whether it was recorded.
    pub fn try_record(&mut self, machine: usize, component: Component, voter_count: usize) -> bool {
        let allowed = self.allows(machine, component, voter_count);
        if allowed {
            self.record(machine, component);
        }
        allowed
    }

    /// Records damage that has already happened, even if the durability guarantee does not cover
    /// it.
    pub fn record(&mut self, machine: usize, component: Component) {
        self.damage.entry(machine).or_default().insert(component);
    }

    /// Records a long outage of `machines` if it is allowed, and returns whether it was recorded.
    /// Repair may move shards off a machine during such an outage.
    pub fn try_record_outage(&mut self, machines: &[usize]) -> bool {
        let damaged = self.damage.keys().copied();
        let affected = damaged
            .chain(self.long_outages.iter().copied())
            .chain(machines.iter().copied());
        let allowed = self.damage.len() <= 1 || self.is_covered(affected);
        if allowed {
            self.long_outages.extend(machines);
        }
        allowed
    }

    /// Returns whether a clause of `claims` covers all damaged machines, all long outages and the
    /// `missing` machines together.
    pub fn covered_by(&self, claims: &DurabilityTarget, missing: &BTreeSet<usize>) -> bool {
        let affected: BTreeSet<usize> = self
            .damage
            .keys()
            .chain(&self.long_outages)
            .chain(missing)
            .copied()
            .collect();
        claims
            .failures()
            .iter()
            .any(|clause| self.clause_covers(*clause, &affected))
    }

    pub fn is_damaged(&self, machine: usize) -> bool {
        self.damage.contains_key(&machine)
    }

    /// Returns the number of damaged machines.
    pub fn damaged_count(&self) -> usize {
        self.damage.len()
    }

    /// Returns the undamaged machines that may also be damaged, in index order. The list is empty
    /// if nothing is damaged yet.
    pub fn further_damage_candidates(&self) -> Vec<usize> {
        let is_allowed = |index: &usize| {
            let mut affected: BTreeSet<usize> = self.damage.keys().copied().collect();
            affected.insert(*index) && self.is_covered(affected.union(&self.long_outages).copied())
        };
        if self.damage.is_empty() {
            Vec::new()
        } else {
            (0..self.sites.len()).filter(is_allowed).collect()
        }
    }

    /// Clears the ledger. Call this only after verifying that the cluster is fully redundant.
    pub fn clear(&mut self) {
        self.damage.clear();
        self.long_outages.clear();
    }

    /// Returns whether every guarantee has a clause that covers the loss of all `machines`.
    pub fn is_covered(&self, machines: impl IntoIterator<Item = usize>) -> bool {
        let machines: BTreeSet<usize> = machines.into_iter().collect();
        let is_met = |guarantee: &DurabilityTarget| {
            guarantee
                .failures()
                .iter()
                .any(|clause| self.clause_covers(*clause, &machines))
        };
        self.guarantees.iter().all(is_met)
    }

    fn clause_covers(&self, clause: Failures, machines: &BTreeSet<usize>) -> bool {
        let mut per_site: BTreeMap<usize, usize> = BTreeMap::new();
        for machine in machines {
            *per_site.entry(self.sites[*machine]).or_default() += 1;
        }
        // Use the clause's site failures for the sites with the most affected machines.
        let mut counts: Vec<usize> = per_site.into_values().collect();
        counts.sort_unstable_by(|a, b| b.cmp(a));
        counts.iter().skip(usize::from(clause.sites)).sum::<usize>() <= usize::from(clause.nodes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SITE: Failures = Failures { sites: 1, nodes: 0 };
    const NODE: Failures = Failures { sites: 0, nodes: 1 };
    const VOTERS: usize = 5;

    fn volume(number: u8) -> Component {
        Component::Volume(VolumeId([number; 16]))
    }

    /// Three sites of two machines.
    fn ledger(guarantee: Failures) -> DamageLedger {
        DamageLedger::new(
            vec![0, 0, 1, 1, 2, 2],
            vec![DurabilityTarget::single(guarantee)],
        )
    }

    #[test]
    fn damage_must_be_covered_by_every_guarantee() {
        let guarantees = [SITE, Failures { sites: 0, nodes: 2 }]
            .map(DurabilityTarget::single)
            .to_vec();
        let mut ledger = DamageLedger::new(vec![0, 0, 0, 1, 1, 1], guarantees);
        assert!(ledger.try_record(0, volume(1), VOTERS));
        assert!(
            !ledger.try_record(3, volume(2), VOTERS),
            "the site guarantee does not cover nodes in two sites"
        );
        assert!(ledger.try_record(1, volume(3), VOTERS));
        assert!(
            !ledger.try_record(2, volume(4), VOTERS),
            "the two-node guarantee does not cover three nodes"
        );
    }

    #[test]
    fn node_guarantee_allows_any_damage_to_one_machine() {
        let mut ledger = ledger(NODE);
        assert!(ledger.try_record(3, volume(1), VOTERS) && ledger.try_record(3, volume(2), VOTERS));
        assert!(ledger.try_record(3, Component::Log, VOTERS));
        assert!(!ledger.try_record(2, volume(3), VOTERS));
        assert!(ledger.further_damage_candidates().is_empty());
        ledger.clear();
        assert!(ledger.try_record(2, volume(3), VOTERS));
    }

    #[test]
    fn site_guarantee_allows_damage_in_one_site_only() {
        let mut ledger = ledger(SITE);
        assert!(ledger.try_record(2, volume(1), VOTERS));
        assert_eq!(ledger.further_damage_candidates(), [3]);
        assert!(!ledger.try_record(0, volume(2), VOTERS));
        assert!(ledger.try_record(3, volume(3), VOTERS));
        assert!(!ledger.try_record(5, volume(4), VOTERS));
        assert_eq!(ledger.damaged_count(), 2);
    }

    #[test]
    fn site_clause_applies_to_the_most_damaged_site() {
        let mut ledger = ledger(Failures { sites: 1, nodes: 1 });
        assert!(
            [0, 2, 3]
                .into_iter()
                .all(|index| ledger.try_record(index, volume(1), VOTERS))
        );
        assert!(
            !ledger.try_record(1, volume(1), VOTERS),
            "two sites would each have two damaged machines"
        );
        assert!(!ledger.try_record(4, volume(1), VOTERS));
    }

    #[test]
    fn long_outages_count_only_when_several_machines_are_damaged() {
        let mut ledger = ledger(SITE);
        assert!(ledger.try_record_outage(&[4, 5]), "nothing is damaged");
        assert!(
            ledger.try_record(0, volume(1), VOTERS),
            "one damaged machine is always allowed"
        );
        assert!(
            !ledger.try_record(1, volume(2), VOTERS),
            "repair may have moved shards off site 2"
        );
        ledger.clear();
        assert!(ledger.try_record(0, volume(1), VOTERS) && ledger.try_record(1, volume(2), VOTERS));
        assert!(!ledger.try_record_outage(&[4]));
        assert!(
            ledger.try_record_outage(&[1]),
            "the machine is already counted as damaged"
        );
    }

    #[test]
    fn fewer_than_half_of_the_voters_may_lose_their_logs() {
        let mut ledger = ledger(SITE);
        assert!(!ledger.allows(0, Component::Log, 2));
        assert!(ledger.try_record(0, Component::Log, 3));
        assert!(!ledger.try_record(1, Component::Log, 3));
        assert!(!ledger.try_record(1, Component::Log, 4));
        assert!(ledger.try_record(1, Component::Log, 5));
        assert!(
            ledger.try_record(0, Component::Log, 5),
            "this log is already counted as lost"
        );
    }
}
