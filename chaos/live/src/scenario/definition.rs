//! Defines a scenario, and generates its plan from a seed.

use std::{collections::BTreeSet, time::Duration};

use anyhow::ensure;

use super::{
    draw::Draw,
    plan::{Plan, Step},
};
use crate::{driver::Ability, topology::Topology};

/// A scenario.
pub struct Scenario {
    /// How it is called.
    pub name: &'static str,
    /// In one line.
    pub line: &'static str,
    /// What is done.
    pub does: &'static str,
    /// What must hold, besides what always must.
    pub holds: &'static str,
    /// Sites that store.
    pub sites: usize,
    /// Nodes of each, unless asked otherwise.
    pub nodes_per_site: usize,
    /// A site that only votes.
    pub witness: bool,
    /// Kinds of fault that make it this scenario: a run without any of them has shown nothing.
    pub own: &'static [&'static str],
    /// Without this there is nothing to do.
    pub essential: &'static [Ability],
    /// Runs on processes of the previous release at first.
    pub previous: bool,
    /// Small disks are mounted under the volumes.
    pub small_disks: bool,
    pub(super) draw: fn(&mut Draw) -> Step,
}

/// What always must hold at the end of a run.
pub const ALWAYS: &str = "Every scenario also checks that the operation history is consistent, that every \
                          acknowledged write that was not deleted can be read back unchanged from two sites, and that \
                          all receipts are valid. At the end, all catalog replicas must be identical and all data \
                          must be fully redundant. Each fault must have an observable effect, no Raft term may have \
                          two leaders, and no node may panic or exit unexpectedly. The 20 s limit applies to writes \
                          and reads in every site whose clients can reach a quorum.";

/// Nominal time from the end of a fault to its end condition; only for how many steps a plan needs at most.
const RECOVERY: Duration = Duration::from_secs(1);

impl Scenario {
    /// What is done under `seed` in `minutes`.
    pub fn plan(&self, seed: u64, minutes: f64, topology: &Topology, abilities: &BTreeSet<Ability>) -> Plan {
        let mut draw = Draw::new(seed, minutes, topology, abilities);
        let mut left = minutes * 60.0;
        let mut plan = Plan::default();
        while left > 0.0 {
            let mut step = (self.draw)(&mut draw);
            step.beside.retain(|beside| abilities.contains(&beside.fault.needs()));
            left -= (step.after + step.lasts + RECOVERY).as_secs_f64();
            plan.steps.push(step);
            draw.turn += 1;
        }
        plan
    }

    /// What this scenario would also do under `seed` if the driver could.
    pub fn left_out(
        &self,
        seed: u64,
        minutes: f64,
        topology: &Topology,
        able: &BTreeSet<Ability>,
    ) -> BTreeSet<Ability> {
        let all = Ability::ALL.into_iter().collect();
        self.plan(seed, minutes, topology, &all).needs().difference(able).copied().collect()
    }

    /// Refuses a cluster that has not the sites for this.
    ///
    /// # Errors
    /// What it lacks.
    pub fn check(&self, topology: &Topology) -> anyhow::Result<()> {
        let wanted = self.sites + usize::from(self.witness);
        let sites = topology.sites.len();
        ensure!(sites >= wanted, "cannot run {}: it requires {wanted} sites, but the cluster has {sites}", self.name);
        ensure!(
            !self.witness || !topology.witnesses.is_empty(),
            "cannot run {}: it requires a witness site",
            self.name
        );
        Ok(())
    }
}
