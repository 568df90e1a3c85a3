//! Injects and reverts each kind of fault, and keeps a record of every fault.
//!
//! # Invariants
//!
//! - A fault is recorded before it is injected, and its end time is added when it is reverted. This
//!   also applies if the injection fails halfway.
//! - Reverting a kill never starts a node that another fault keeps stopped.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Context, ensure};
use pacsvault_client::Client;
use pacsvault_model::{
    catalog::{Command, command::DrainTarget},
    layout::VolumeState,
};
use pacsvault_testkit::Operator;

use super::{
    active::{ActiveFault, ActiveFaults},
    evidence::{self, BaseLatencies},
    procedures,
    slow_readers::SlowReaders,
    supervisor::{RunContext, Supervisor},
};
use crate::{
    driver::{Capability, Driver, FaultSettings, KillMode},
    interrupt::Interrupted,
    record::{FaultRecord, MASKED, NodeInfo, STOP_KIND},
    scenario::plan::{Fault, FaultTarget},
    topology::Topology,
};

/// The time for which data in flight may still arrive after a network fault is applied.
const NETWORK_SETTLE_TIME: Duration = Duration::from_millis(150);

/// Owns the faults of a run.
pub(super) struct FaultInjector {
    topology: Topology,
    base_latencies: BaseLatencies,
    /// The clients from which the slow readers are chosen.
    readers: Vec<Client>,
    /// The settings that were last written to the fault injection file of each node.
    fault_settings: BTreeMap<String, FaultSettings>,
    active: ActiveFaults,
    records: Vec<FaultRecord>,
}

impl FaultInjector {
    pub(super) fn new(context: &RunContext, topology: &Topology) -> Self {
        Self {
            topology: topology.clone(),
            base_latencies: evidence::latencies_by_host(topology, &context.site_latencies),
            readers: context.readers.clone(),
            fault_settings: BTreeMap::new(),
            active: ActiveFaults::default(),
            records: Vec::new(),
        }
    }

    pub(super) fn active(&self) -> &ActiveFaults {
        &self.active
    }

    pub(super) fn records(&self) -> &[FaultRecord] {
        &self.records
    }

    /// Returns the reason why `fault` cannot be injected in the current cluster, if there is one.
    pub(super) fn skip_reason(&self, driver: &dyn Driver, fault: &Fault) -> Option<&'static str> {
        match fault {
            Fault::AddNode if self.site_for_new_node(driver, None).is_none() => {
                Some("the emulated network has no free address for another node")
            }
            Fault::RemoveNode if node_to_remove(driver).is_none() => {
                Some("no site has a spare node to remove")
            }
            _ => None,
        }
    }

    /// Injects a fault and records it.
    pub(super) fn inject(
        &mut self,
        supervisor: &mut Supervisor<'_>,
        fault: &Fault,
        target: &FaultTarget,
    ) -> anyhow::Result<()> {
        let (nodes, sites, name) = self.resolve_target(supervisor, fault, target)?;
        let started_ms = supervisor.observer.now_ms();
        let has_grace_period =
            *fault == Fault::Kill && supervisor.driver.kill_mode() == KillMode::GracePeriod;
        let (kind, description) = match has_grace_period {
            true => (
                STOP_KIND,
                format!("stop {name} (SIGTERM, then SIGKILL after 1 s)"),
            ),
            false => (fault.kind(), fault.describe(&name)),
        };
        let isolated_sites = fault.isolated_sites(&self.topology, &sites);
        let record = FaultRecord {
            number: self.records.len() as u64 + 1,
            kind: kind.to_owned(),
            description,
            targets: nodes.clone(),
            started_ms,
            isolated_sites: isolated_sites.iter().cloned().collect(),
            ..FaultRecord::default()
        };
        let index = self.records.len();
        let links = fault.conditions(&self.current_topology(supervisor.driver), &sites);
        let mut active = ActiveFault {
            index,
            fault: fault.clone(),
            nodes,
            sites,
            isolated_sites,
            old_node_id: None,
            links,
            initial_traffic: None,
            slow_readers: None,
        };
        supervisor.announce_fault(&record);
        self.records.push(record);
        let result = self.apply(supervisor, &mut active);
        if let Some(record) = self.records.get_mut(index) {
            record.targets = active.nodes.clone();
            match &result {
                Ok(None) => {}
                Ok(Some(detail)) => record.description.push_str(&format!(": {detail}")),
                Err(error) => record
                    .description
                    .push_str(&format!(": injection failed: {error:#}")),
            }
        }
        // Track the fault even if the injection failed, so that its partial effects are reverted.
        self.active.push(active);
        result?;
        self.update_network(supervisor)?;
        if matches!(
            fault.required_capability(),
            Capability::Partition | Capability::LinkFaults
        ) {
            supervisor.sleep(NETWORK_SETTLE_TIME)?;
            if let Some(active) = self.active.last_mut() {
                active.initial_traffic = supervisor.driver.traffic();
            }
        }
        Ok(())
    }

    /// Marks the most recent fault as secondary to the main fault of its step.
    pub(super) fn mark_last_as_secondary(&mut self, during_repair: bool) {
        if let Some(record) = self.records.last_mut() {
            record.secondary = true;
            if during_repair {
                record.description.push_str(", during a repair");
            }
        }
    }

    /// Verifies that every active fault has its effect, and records what was observed.
    pub(super) fn verify_effects(&mut self, supervisor: &mut Supervisor<'_>) -> anyhow::Result<()> {
        for active in self.active.iter() {
            let record = &mut self.records[active.index];
            let description = &record.description;
            let effect = evidence::verify_effect(
                supervisor,
                &self.active,
                active,
                &self.fault_settings,
                &self.base_latencies,
            )
            .with_context(|| format!("fault \"{description}\" had no effect"))?;
            ensure!(
                record.secondary || effect != MASKED,
                "fault \"{description}\" had no effect: {MASKED}"
            );
            record.effect = effect;
        }
        Ok(())
    }

    /// Reverts all active faults. If one cannot be reverted, the others are reverted anyway. After
    /// an interrupt, this method does not wait for repairs.
    pub(super) fn revert_all(&mut self, supervisor: &mut Supervisor<'_>) -> anyhow::Result<()> {
        let mut result: anyhow::Result<()> = Ok(());
        while let Some(active) = self.active.take_next_to_revert() {
            let revert_result = self.revert(supervisor, &active);
            let now_ms = supervisor.observer.now_ms();
            if let Some(record) = self.records.get_mut(active.index) {
                record.ended_ms = Some(now_ms);
            }
            let revert_result = revert_result
                .with_context(|| format!("cannot revert the {} fault", active.fault.kind()));
            result = match result {
                Err(first_error) if !first_error.is::<Interrupted>() => Err(first_error),
                Ok(()) | Err(_) => revert_result.and(result),
            };
        }
        result
    }

    /// Resolves a target to its nodes, their sites, and a name for the report.
    fn resolve_target(
        &self,
        supervisor: &mut Supervisor<'_>,
        fault: &Fault,
        target: &FaultTarget,
    ) -> anyhow::Result<(Vec<String>, BTreeSet<String>, String)> {
        let leader = match target {
            FaultTarget::Leader | FaultTarget::LeaderSite | FaultTarget::Follower(_) => {
                Some(supervisor.wait_for_leader()?)
            }
            FaultTarget::Node(_)
            | FaultTarget::Site(_)
            | FaultTarget::Unaffected(_)
            | FaultTarget::AllNodes => None,
        };
        let all_nodes = supervisor.driver.nodes();
        let nodes_in_site = |site: &str| -> Vec<String> {
            all_nodes
                .iter()
                .filter(|node| node.site == site)
                .map(|node| node.name.clone())
                .collect()
        };
        let site_of = |name: &str| {
            all_nodes
                .iter()
                .find(|node| node.name == name)
                .map(|node| node.site.clone())
        };
        let nodes: Vec<String> = match (target, &leader) {
            _ if *fault == Fault::RemoveNode => {
                vec![
                    node_to_remove(supervisor.driver)
                        .context("no site has a spare node to remove")?,
                ]
            }
            (FaultTarget::Node(name), _) => vec![name.clone()],
            (FaultTarget::Site(site), _) => nodes_in_site(site),
            (FaultTarget::Leader, Some(leader)) => vec![leader.clone()],
            (FaultTarget::LeaderSite, Some(leader)) => {
                nodes_in_site(&site_of(leader).context("cannot find the leader's site")?)
            }
            (FaultTarget::Follower(selector), Some(leader)) => {
                let storage_sites = self.topology.storage_sites();
                let candidates: Vec<_> = all_nodes
                    .iter()
                    .filter(|node| node.name != *leader && storage_sites.contains(&node.site))
                    .collect();
                let index = usize::try_from(selector % (candidates.len().max(1) as u64))?;
                vec![
                    candidates
                        .get(index)
                        .context("cannot find a follower to inject the fault into")?
                        .name
                        .clone(),
                ]
            }
            (FaultTarget::Unaffected(selector), _) => {
                let storage_sites = self.topology.storage_sites();
                let affected: BTreeSet<&String> = self
                    .active
                    .iter()
                    .flat_map(|active| &active.nodes)
                    .collect();
                let is_unaffected = |node: &&NodeInfo| {
                    !affected.contains(&node.name) && storage_sites.contains(&node.site)
                };
                let candidates: Vec<_> = all_nodes.iter().filter(is_unaffected).collect();
                let index = usize::try_from(selector % (candidates.len().max(1) as u64))?;
                vec![
                    candidates
                        .get(index)
                        .context("cannot find an unaffected node to inject the fault into")?
                        .name
                        .clone(),
                ]
            }
            _ => all_nodes.iter().map(|node| node.name.clone()).collect(),
        };
        let sites: BTreeSet<String> = nodes.iter().filter_map(|name| site_of(name)).collect();
        let name = match target {
            // A network fault always applies to entire sites, regardless of the target.
            _ if matches!(
                fault.required_capability(),
                Capability::Partition | Capability::LinkFaults
            ) =>
            {
                format!(
                    "site {}",
                    sites.iter().cloned().collect::<Vec<_>>().join(", ")
                )
            }
            _ if *fault == Fault::RemoveNode => format!("node {}", nodes.join(", ")),
            FaultTarget::Site(_) | FaultTarget::Node(_) | FaultTarget::AllNodes => {
                target.to_string()
            }
            FaultTarget::Leader
            | FaultTarget::LeaderSite
            | FaultTarget::Follower(_)
            | FaultTarget::Unaffected(_) => format!("{target} ({})", nodes.join(", ")),
        };
        Ok((nodes, sites, name))
    }

    /// Applies a fault to its nodes, and returns any details for the report. The caller applies the
    /// network conditions.
    fn apply(
        &mut self,
        supervisor: &mut Supervisor<'_>,
        active: &mut ActiveFault,
    ) -> anyhow::Result<Option<String>> {
        let stopped = self.active.stopped_nodes();
        match active.fault.clone() {
            Fault::Kill => {
                active.nodes.retain(|name| !stopped.contains(name));
                supervisor.driver.kill(&active.nodes)?;
            }
            Fault::Pause => {
                let paused = self
                    .active
                    .iter()
                    .filter(|other| other.fault == Fault::Pause);
                let paused: BTreeSet<&String> = paused.flat_map(|other| &other.nodes).collect();
                active
                    .nodes
                    .retain(|name| !stopped.contains(name) && !paused.contains(name));
                supervisor.driver.pause(&active.nodes)?;
            }
            Fault::Wipe => procedures::destroy_node(supervisor, active)?,
            Fault::BitRot { seed, locations } => {
                return procedures::corrupt_volumes(supervisor, active, seed, locations).map(Some);
            }
            Fault::FillDisk => active
                .nodes
                .iter()
                .try_for_each(|name| supervisor.driver.fill_disk(name))?,
            Fault::SlowDisk { delay_ms } => {
                self.update_fault_settings(supervisor, &active.nodes, |settings| {
                    settings.disk_delay_ms = delay_ms
                })?
            }
            Fault::FailSync => {
                active.old_node_id = Some(
                    supervisor.observer.member_id(
                        active
                            .nodes
                            .first()
                            .context("the fault has no target node")?,
                    )?,
                );
                self.update_fault_settings(supervisor, &active.nodes, |settings| {
                    settings.fail_sync = true
                })?;
            }
            Fault::ClockStep { step_ms } => {
                self.update_fault_settings(supervisor, &active.nodes, |settings| {
                    settings.wall_offset_ms = step_ms
                })?
            }
            Fault::AddNode => {
                let preferred = active.sites.iter().next().map(String::as_str);
                let site = self
                    .site_for_new_node(supervisor.driver, preferred)
                    .context("cannot add a node: the emulated network has no free address")?;
                let name = supervisor.driver.add_node(&site)?;
                active.nodes = vec![name.clone()];
                supervisor
                    .observer
                    .set_addresses(supervisor.driver.addresses());
                return Ok(Some(name));
            }
            Fault::RemoveNode => {
                let id = supervisor.observer.member_id(
                    active
                        .nodes
                        .first()
                        .context("the fault has no target node")?,
                )?;
                active.old_node_id = Some(id);
                let command = Command::SetDrain {
                    target: DrainTarget::Node(id),
                    draining: true,
                };
                supervisor
                    .observer
                    .propose(&command, supervisor.limits.max_service_gap)?;
            }
            Fault::Upgrade => active
                .nodes
                .iter()
                .try_for_each(|name| supervisor.driver.upgrade(name))?,
            Fault::PartialPartition { .. } => {
                let other = active
                    .fault
                    .partitioned_peer_site(&self.topology, &active.sites);
                return Ok(other.map(|site| format!("the other site is {site}")));
            }
            Fault::ExhaustFds => active
                .nodes
                .iter()
                .try_for_each(|name| supervisor.driver.set_fds_exhausted(name, true))?,
            Fault::DetachDisk => active
                .nodes
                .iter()
                .try_for_each(|name| supervisor.driver.detach_disk(name))?,
            Fault::RollBack => {
                procedures::while_stopped(supervisor, &active.nodes, |driver, name| {
                    driver.snapshot_metadata(name)
                })?
            }
            Fault::ChangeAddress => {
                procedures::while_stopped(supervisor, &active.nodes, |driver, name| {
                    driver.change_address(name)
                })?;
                supervisor
                    .observer
                    .set_addresses(supervisor.driver.addresses());
            }
            Fault::SlowReaders { count } => {
                active.slow_readers = Some(SlowReaders::start(
                    &supervisor.observer,
                    &self.readers,
                    count,
                )?)
            }
            Fault::Isolate
            | Fault::DropInbound
            | Fault::DropOutbound
            | Fault::FullPartition
            | Fault::SlowNetwork { .. } => {}
        }
        Ok(None)
    }

    /// Reverts a fault that has already been removed from the active faults.
    fn revert(
        &mut self,
        supervisor: &mut Supervisor<'_>,
        active: &ActiveFault,
    ) -> anyhow::Result<()> {
        match &active.fault {
            Fault::Kill => {
                let stopped = self.active.stopped_nodes();
                let nodes: Vec<String> = active
                    .nodes
                    .iter()
                    .filter(|name| !stopped.contains(*name))
                    .cloned()
                    .collect();
                supervisor.driver.start(&nodes)
            }
            Fault::Pause => supervisor.driver.resume(&active.nodes),
            Fault::Isolate
            | Fault::DropInbound
            | Fault::DropOutbound
            | Fault::FullPartition
            | Fault::PartialPartition { .. }
            | Fault::SlowNetwork { .. } => self.update_network(supervisor),
            Fault::FillDisk => {
                active
                    .nodes
                    .iter()
                    .try_for_each(|name| supervisor.driver.free_disk_space(name))?;
                let is_up = |state| state == VolumeState::Up;
                active.nodes.iter().try_for_each(|name| {
                    procedures::wait_for_volumes(
                        supervisor,
                        name,
                        "detect that disk space was freed",
                        is_up,
                    )
                })
            }
            Fault::SlowDisk { .. } => {
                self.update_fault_settings(supervisor, &active.nodes, |settings| {
                    settings.disk_delay_ms = 0
                })
            }
            Fault::ClockStep { .. } => {
                self.update_fault_settings(supervisor, &active.nodes, |settings| {
                    settings.wall_offset_ms = 0
                })
            }
            Fault::BitRot { .. } => {
                supervisor.driver.start(&active.nodes)?;
                procedures::scrub(supervisor, &active.nodes)?;
                let effect = evidence::verify_corruption_found(supervisor, &active.nodes)?;
                if let Some(record) = self.records.get_mut(active.index) {
                    record.effect = effect;
                }
                Ok(())
            }
            // The injection failed before it changed anything.
            Fault::FailSync | Fault::Wipe | Fault::RemoveNode if active.old_node_id.is_none() => {
                Ok(())
            }
            Fault::FailSync => {
                self.update_fault_settings(supervisor, &active.nodes, |settings| {
                    settings.fail_sync = false
                })?;
                procedures::wait_for_fencing(supervisor, active)?;
                procedures::replace_node(supervisor, active)
            }
            Fault::Wipe => procedures::replace_node(supervisor, active),
            Fault::RemoveNode => {
                supervisor.wait_for_full_redundancy(supervisor.limits.redundancy_timeout)?;
                procedures::remove_old_member(supervisor, active)?;
                let name = active
                    .nodes
                    .first()
                    .context("the fault has no target node")?;
                supervisor.driver.remove_node(name)?;
                supervisor
                    .observer
                    .set_addresses(supervisor.driver.addresses());
                Ok(())
            }
            Fault::Upgrade => supervisor.driver.start(&active.nodes),
            Fault::ExhaustFds => {
                active
                    .nodes
                    .iter()
                    .try_for_each(|name| supervisor.driver.set_fds_exhausted(name, false))?;
                procedures::wait_for_volumes_up(supervisor, &active.nodes)
            }
            Fault::DetachDisk => {
                // Restart the node, so that data written during the fault must come from the disk
                // and not from the memory of the process.
                procedures::while_stopped(supervisor, &active.nodes, |driver, name| {
                    driver.reattach_disk(name)
                })?;
                procedures::wait_for_volumes_up(supervisor, &active.nodes)
            }
            Fault::RollBack => {
                let applied_index = supervisor
                    .observer
                    .latest()
                    .applied
                    .values()
                    .map(|(applied, _)| *applied)
                    .max()
                    .unwrap_or_default();
                procedures::while_stopped(supervisor, &active.nodes, |driver, name| {
                    driver.roll_back_metadata(name)
                })?;
                procedures::wait_for_log_index(supervisor, &active.nodes, applied_index)
            }
            Fault::ChangeAddress => procedures::wait_for_new_addresses(supervisor, &active.nodes),
            Fault::AddNode | Fault::SlowReaders { .. } => Ok(()),
        }
    }

    fn update_fault_settings(
        &mut self,
        supervisor: &mut Supervisor<'_>,
        nodes: &[String],
        change: impl Fn(&mut FaultSettings),
    ) -> anyhow::Result<()> {
        for name in nodes {
            let settings = self.fault_settings.entry(name.clone()).or_default();
            change(settings);
            supervisor.driver.set_fault_settings(name, settings)?;
        }
        Ok(())
    }

    /// Applies the combined network conditions of all active faults.
    fn update_network(&self, supervisor: &mut Supervisor<'_>) -> anyhow::Result<()> {
        let can_partition = supervisor
            .driver
            .capabilities()
            .contains(&Capability::Partition);
        let conditions = self.active.conditions();
        if can_partition {
            supervisor.driver.set_network_conditions(&conditions)
        } else {
            Ok(())
        }
    }

    /// Returns the topology, updated for the nodes that have been added or removed since the start.
    fn current_topology(&self, driver: &dyn Driver) -> Topology {
        let mut topology = self.topology.clone();
        topology.sites.values_mut().for_each(Vec::clear);
        for node in driver.nodes() {
            topology.sites.entry(node.site).or_default().push(node.name);
        }
        topology
    }

    /// Returns a site that can accept another node: `preferred` if possible, and otherwise the
    /// first such storage site.
    fn site_for_new_node(&self, driver: &dyn Driver, preferred: Option<&str>) -> Option<String> {
        let storage_sites = self.topology.storage_sites();
        let can_add = |site: &&str| driver.can_add_node(site);
        preferred
            .into_iter()
            .chain(storage_sites.iter().map(String::as_str))
            .find(can_add)
            .map(str::to_owned)
    }
}

/// Returns a node of the largest site, or `None` if all sites have the same number of nodes.
fn node_to_remove(driver: &dyn Driver) -> Option<String> {
    let mut sites: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for node in driver.nodes() {
        sites.entry(node.site).or_default().push(node.name);
    }
    let smallest_size = sites.values().map(Vec::len).min()?;
    let largest_site = sites.into_values().max_by_key(Vec::len)?;
    if largest_site.len() > smallest_size {
        largest_site.into_iter().next()
    } else {
        None
    }
}
