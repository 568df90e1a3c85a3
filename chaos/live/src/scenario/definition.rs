//! Defines a scenario, and generates its plan from a seed.

use std::{collections::BTreeSet, time::Duration};

use anyhow::ensure;

use super::{
    generator::Generator,
    plan::{Plan, Step},
};
use crate::{driver::Capability, topology::Topology};

/// The definition of a run: the cluster that it needs, the faults that it injects, and the behavior
/// that it expects.
pub struct Scenario {
    /// The name that is used on the command line.
    pub name: &'static str,
    /// A one-line summary.
    pub summary: &'static str,
    /// A description of the faults.
    pub description: &'static str,
    /// The expected behavior, in addition to [`COMMON_CHECKS`].
    pub expectations: &'static str,
    pub storage_site_count: usize,
    /// The default number of nodes in each storage site.
    pub nodes_per_site: usize,
    /// Whether the cluster also has a witness site.
    pub has_witness: bool,
    /// The fault kinds that characterize the scenario. A run that injects none of them fails.
    pub main_fault_kinds: &'static [&'static str],
    /// The capabilities without which the scenario cannot run.
    pub required_capabilities: &'static [Capability],
    /// Whether the cluster starts on the previous release.
    pub starts_on_previous_release: bool,
    /// Whether each volume is on a small file system that can be filled.
    pub small_disks: bool,
    /// Generates the next step of the plan.
    pub(super) next_step: fn(&mut Generator) -> Step,
}

/// A description of the checks that apply to every scenario.
pub const COMMON_CHECKS: &str = "Every scenario also checks that the operation history is consistent, that every acknowledged \
     write that was not deleted can be read back unchanged from two sites, and that all receipts \
     are valid. At the end, all catalog replicas must be identical and all data must be fully \
     redundant. Each fault must have an observable effect, no Raft term may have two leaders, and \
     no node may panic or exit unexpectedly. The 20 s limit applies to writes and reads in every \
     site whose clients can reach a quorum.";

/// The assumed recovery time after each fault. It is used only to estimate the maximum number of
/// steps that fit in a run.
const NOMINAL_RECOVERY_TIME: Duration = Duration::from_secs(1);

impl Scenario {
    /// Generates the steps for a run of `minutes` minutes. Secondary faults that the driver does
    /// not support are omitted.
    pub fn plan(
        &self,
        seed: u64,
        minutes: f64,
        topology: &Topology,
        capabilities: &BTreeSet<Capability>,
    ) -> Plan {
        let mut generator = Generator::new(seed, minutes, topology, capabilities);
        let mut remaining_s = minutes * 60.0;
        let mut plan = Plan::default();
        while remaining_s > 0.0 {
            let mut step = (self.next_step)(&mut generator);
            step.secondary
                .retain(|secondary| capabilities.contains(&secondary.fault.required_capability()));
            remaining_s -= (step.delay + step.duration + NOMINAL_RECOVERY_TIME).as_secs_f64();
            plan.steps.push(step);
            generator.step_index += 1;
        }
        plan
    }

    /// Returns the capabilities that this scenario would use but that are not in `capabilities`.
    pub fn missing_capabilities(
        &self,
        seed: u64,
        minutes: f64,
        topology: &Topology,
        capabilities: &BTreeSet<Capability>,
    ) -> BTreeSet<Capability> {
        let all_capabilities = Capability::ALL.into_iter().collect();
        self.plan(seed, minutes, topology, &all_capabilities)
            .required_capabilities()
            .difference(capabilities)
            .copied()
            .collect()
    }

    /// Verifies that a cluster has the sites that this scenario needs.
    ///
    /// # Errors
    /// Fails if the cluster has too few sites or lacks a required witness.
    pub fn check_topology(&self, topology: &Topology) -> anyhow::Result<()> {
        let required = self.storage_site_count + usize::from(self.has_witness);
        let site_count = topology.sites.len();
        ensure!(
            site_count >= required,
            "cannot run {}: it requires {required} sites, but the cluster has {site_count}",
            self.name
        );
        ensure!(
            !self.has_witness || !topology.witnesses.is_empty(),
            "cannot run {}: it requires a witness site",
            self.name
        );
        Ok(())
    }
}
