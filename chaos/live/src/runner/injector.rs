//! Injects and reverts each kind of fault, and keeps a record of every fault.
//!
//! **Invariants.** A fault is recorded before it is injected and when it is reverted, even if its injection fails halfway.
//! Reverting one fault never starts a node that another fault keeps stopped.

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
    crowd::Crowd,
    evidence::{self, Ways},
    procedures,
    supervisor::{Senses, Supervisor},
};
use crate::{
    driver::{Ability, Death, Driver, Inject},
    interrupt::Interrupted,
    record::{FaultRecord, HIDDEN, NodeInfo, STOP},
    scenario::plan::{Fault, Who},
    topology::Topology,
};

/// What is under way when the network is cut may still arrive.
const CUT_TAKES: Duration = Duration::from_millis(150);

/// Owns the faults of a run.
pub(super) struct FaultInjector {
    topology: Topology,
    ways: Ways,
    /// The clients from which the slow readers are chosen.
    readers: Vec<Client>,
    /// The settings that were last written to the fault injection file of each node.
    injected: BTreeMap<String, Inject>,
    active: ActiveFaults,
    records: Vec<FaultRecord>,
}

impl FaultInjector {
    pub(super) fn new(senses: &Senses, topology: &Topology) -> Self {
        Self {
            topology: topology.clone(),
            ways: evidence::ways(topology, &senses.wan_ms),
            readers: senses.readers.clone(),
            injected: BTreeMap::new(),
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

    /// Why a fault cannot be done as things are now, if so.
    pub(super) fn impossible(&self, driver: &dyn Driver, fault: &Fault) -> Option<&'static str> {
        match fault {
            Fault::Add if self.roomy(driver, None).is_none() => {
                Some("the emulated network has no free address for another node")
            }
            Fault::Retire if crowded(driver).is_none() => Some("no site has a spare node to remove"),
            _ => None,
        }
    }

    /// Injects a fault and records it.
    pub(super) fn begin(&mut self, cluster: &mut Supervisor<'_>, fault: &Fault, who: &Who) -> anyhow::Result<()> {
        let (nodes, sites, name) = self.resolve(cluster, fault, who)?;
        let began_ms = cluster.observer.now_ms();
        let told = *fault == Fault::Kill && cluster.driver.death() == Death::Told;
        let (kind, what) = match told {
            true => (STOP, format!("stop {name} (SIGTERM, then SIGKILL after 1 s)")),
            false => (fault.kind(), fault.what(&name)),
        };
        let cut_off = fault.cuts_off(&self.topology, &sites);
        let record = FaultRecord {
            number: self.records.len() as u64 + 1,
            kind: kind.to_owned(),
            what,
            targets: nodes.clone(),
            began_ms,
            cuts_off: cut_off.iter().cloned().collect(),
            ..FaultRecord::default()
        };
        let index = self.records.len();
        let links = fault.conditions(&self.grown(cluster.driver), &sites);
        let fault_now = fault.clone();
        let mut active =
            ActiveFault { index, fault: fault_now, nodes, sites, cut_off, old: None, links, since: None, crowd: None };
        cluster.announce_fault(&record);
        self.records.push(record);
        let struck = self.strike(cluster, &mut active);
        if let Some(record) = self.records.get_mut(index) {
            record.targets = active.nodes.clone();
            record.what.push_str(&struck.as_ref().map_or_else(
                |error| format!(": injection failed: {error:#}"),
                |detail| detail.as_ref().map(|detail| format!(": {detail}")).unwrap_or_default(),
            ));
        }
        // Also one that failed half-way: what it did until then is to be lifted.
        self.active.push(active);
        struck?;
        self.shape(cluster)?;
        if matches!(fault.needs(), Ability::Network | Ability::Links) {
            cluster.rest(CUT_TAKES)?;
            if let Some(active) = self.active.last_mut() {
                active.since = cluster.driver.traffic();
            }
        }
        Ok(())
    }

    /// Marks the most recent fault as secondary to the main fault of its step.
    pub(super) fn mark_last_as_secondary(&mut self, during_repair: bool) {
        if let Some(record) = self.records.last_mut() {
            record.beside = true;
            record.what.push_str(if during_repair { ", during a repair" } else { "" });
        }
    }

    /// Verifies that every active fault has its effect, and records what was observed.
    pub(super) fn verify_effects(&mut self, cluster: &mut Supervisor<'_>) -> anyhow::Result<()> {
        for one in self.active.iter() {
            let record = &mut self.records[one.index];
            let what = &record.what;
            let seen = evidence::verify_effect(cluster, &self.active, one, &self.injected, &self.ways)
                .with_context(|| format!("fault \"{what}\" had no effect"))?;
            ensure!(record.beside || seen != HIDDEN, "fault \"{what}\" had no effect: {HIDDEN}");
            record.effect = seen;
        }
        Ok(())
    }

    /// Reverts all active faults. If one cannot be reverted, the others are reverted anyway. After an interrupt, this does
    /// not wait for repairs.
    pub(super) fn lift_all(&mut self, cluster: &mut Supervisor<'_>) -> anyhow::Result<()> {
        let mut all: anyhow::Result<()> = Ok(());
        while let Some(active) = self.active.take_next_to_revert() {
            let lifted = self.lift(cluster, &active);
            let now = cluster.observer.now_ms();
            if let Some(record) = self.records.get_mut(active.index) {
                record.ended_ms = Some(now);
            }
            let lifted = lifted.with_context(|| format!("cannot revert the {} fault", active.fault.kind()));
            all = match all {
                Err(first) if !first.is::<Interrupted>() => Err(first),
                Ok(()) | Err(_) => lifted.and(all),
            };
        }
        all
    }

    /// Nodes and sites that are meant, and a name for them.
    fn resolve(
        &self,
        cluster: &mut Supervisor<'_>,
        fault: &Fault,
        who: &Who,
    ) -> anyhow::Result<(Vec<String>, BTreeSet<String>, String)> {
        let leader = match who {
            Who::Leader | Who::LeaderSite | Who::Follower(_) => Some(cluster.leader()?),
            Who::Node(_) | Who::Site(_) | Who::Other(_) | Who::Everything => None,
        };
        let all = cluster.driver.nodes();
        let of_site = |site: &str| -> Vec<String> {
            all.iter().filter(|node| node.site == site).map(|node| node.name.clone()).collect()
        };
        let site_of = |name: &str| all.iter().find(|node| node.name == name).map(|node| node.site.clone());
        let nodes: Vec<String> = match (who, &leader) {
            _ if *fault == Fault::Retire => {
                vec![crowded(cluster.driver).context("no site has a spare node to remove")?]
            }
            (Who::Node(name), _) => vec![name.clone()],
            (Who::Site(site), _) => of_site(site),
            (Who::Leader, Some(leader)) => vec![leader.clone()],
            (Who::LeaderSite, Some(leader)) => of_site(&site_of(leader).context("cannot find the leader's site")?),
            (Who::Follower(draw), Some(leader)) => {
                let storing = self.topology.storing();
                let others: Vec<_> =
                    all.iter().filter(|node| node.name != *leader && storing.contains(&node.site)).collect();
                let index = usize::try_from(draw % (others.len().max(1) as u64))?;
                vec![others.get(index).context("cannot find a follower to inject the fault into")?.name.clone()]
            }
            (Who::Other(draw), _) => {
                let storing = self.topology.storing();
                let concerned: BTreeSet<&String> = self.active.iter().flat_map(|one| &one.nodes).collect();
                let free = |node: &&NodeInfo| !concerned.contains(&node.name) && storing.contains(&node.site);
                let others: Vec<_> = all.iter().filter(free).collect();
                let index = usize::try_from(draw % (others.len().max(1) as u64))?;
                vec![others.get(index).context("cannot find an unaffected node to inject the fault into")?.name.clone()]
            }
            _ => all.iter().map(|node| node.name.clone()).collect(),
        };
        let sites: BTreeSet<String> = nodes.iter().filter_map(|name| site_of(name)).collect();
        let name = match who {
            // The network is cut around sites, whoever is meant.
            _ if matches!(fault.needs(), Ability::Network | Ability::Links) => {
                format!("site {}", sites.iter().cloned().collect::<Vec<_>>().join(", "))
            }
            _ if *fault == Fault::Retire => format!("node {}", nodes.join(", ")),
            Who::Site(_) | Who::Node(_) | Who::Everything => who.to_string(),
            Who::Leader | Who::LeaderSite | Who::Follower(_) | Who::Other(_) => format!("{who} ({})", nodes.join(", ")),
        };
        Ok((nodes, sites, name))
    }

    /// Begins a fault; tells details, if there are any.
    fn strike(&mut self, cluster: &mut Supervisor<'_>, active: &mut ActiveFault) -> anyhow::Result<Option<String>> {
        let down = self.active.down();
        match active.fault.clone() {
            Fault::Kill => {
                active.nodes.retain(|name| !down.contains(name));
                cluster.driver.kill(&active.nodes)?;
            }
            Fault::Pause => {
                let paused = self.active.iter().filter(|one| one.fault == Fault::Pause);
                let paused: BTreeSet<&String> = paused.flat_map(|one| &one.nodes).collect();
                active.nodes.retain(|name| !down.contains(name) && !paused.contains(name));
                cluster.driver.pause(&active.nodes)?;
            }
            Fault::Wipe => procedures::destroy_node(cluster, active)?,
            Fault::Rot { seed, places } => return procedures::corrupt_volumes(cluster, active, seed, places).map(Some),
            Fault::Fill => active.nodes.iter().try_for_each(|name| cluster.driver.fill(name))?,
            Fault::SlowDisk { delay_ms } => {
                self.inject(cluster, &active.nodes, |inject| inject.disk_delay_ms = delay_ms)?
            }
            Fault::FailSync => {
                active.old =
                    Some(cluster.observer.member(active.nodes.first().context("the fault has no target node")?)?);
                self.inject(cluster, &active.nodes, |inject| inject.fail_sync = true)?;
            }
            Fault::Clock { step_ms } => {
                self.inject(cluster, &active.nodes, |inject| inject.wall_offset_ms = step_ms)?
            }
            Fault::Add => {
                let wanted = active.sites.iter().next().map(String::as_str);
                let site = self
                    .roomy(cluster.driver, wanted)
                    .context("cannot add a node: the emulated network has no free address")?;
                let name = cluster.driver.add_node(&site)?;
                active.nodes = vec![name.clone()];
                cluster.observer.watch(cluster.driver.addresses());
                return Ok(Some(name));
            }
            Fault::Retire => {
                let id = cluster.observer.member(active.nodes.first().context("the fault has no target node")?)?;
                active.old = Some(id);
                let order = Command::SetDrain { target: DrainTarget::Node(id), draining: true };
                cluster.observer.order(&order, cluster.limits.served)?;
            }
            Fault::Upgrade => active.nodes.iter().try_for_each(|name| cluster.driver.upgrade(name))?,
            Fault::Sever { .. } => {
                let other = active.fault.severed(&self.topology, &active.sites);
                return Ok(other.map(|site| format!("the other site is {site}")));
            }
            Fault::Starve => active.nodes.iter().try_for_each(|name| cluster.driver.starve(name, true))?,
            Fault::Detach => active.nodes.iter().try_for_each(|name| cluster.driver.detach(name))?,
            Fault::Restore => procedures::while_stopped(cluster, &active.nodes, |driver, name| driver.copy(name))?,
            Fault::Move => {
                procedures::while_stopped(cluster, &active.nodes, |driver, name| driver.relocate(name))?;
                cluster.observer.watch(cluster.driver.addresses());
            }
            Fault::SlowReaders { count } => active.crowd = Some(Crowd::start(&cluster.observer, &self.readers, count)?),
            Fault::Isolate | Fault::Deafen | Fault::Mute | Fault::Split | Fault::Slow { .. } => {}
        }
        Ok(None)
    }

    /// Ends a fault.
    fn lift(&mut self, cluster: &mut Supervisor<'_>, active: &ActiveFault) -> anyhow::Result<()> {
        match &active.fault {
            Fault::Kill => {
                let down = self.active.down();
                let nodes: Vec<String> = active.nodes.iter().filter(|name| !down.contains(*name)).cloned().collect();
                cluster.driver.start(&nodes)
            }
            Fault::Pause => cluster.driver.resume(&active.nodes),
            Fault::Isolate | Fault::Deafen | Fault::Mute | Fault::Split | Fault::Sever { .. } | Fault::Slow { .. } => {
                self.shape(cluster)
            }
            Fault::Fill => {
                active.nodes.iter().try_for_each(|name| cluster.driver.relieve(name))?;
                let up = |state| state == VolumeState::Up;
                active.nodes.iter().try_for_each(|name| {
                    procedures::wait_for_volumes(cluster, name, "detect that disk space was freed", up)
                })
            }
            Fault::SlowDisk { .. } => self.inject(cluster, &active.nodes, |inject| inject.disk_delay_ms = 0),
            Fault::Clock { .. } => self.inject(cluster, &active.nodes, |inject| inject.wall_offset_ms = 0),
            Fault::Rot { .. } => {
                cluster.driver.start(&active.nodes)?;
                procedures::scrub(cluster, &active.nodes)?;
                let seen = evidence::verify_damage_found(cluster, &active.nodes)?;
                if let Some(record) = self.records.get_mut(active.index) {
                    record.effect = seen;
                }
                Ok(())
            }
            // It failed before anything was done.
            Fault::FailSync | Fault::Wipe | Fault::Retire if active.old.is_none() => Ok(()),
            Fault::FailSync => {
                self.inject(cluster, &active.nodes, |inject| inject.fail_sync = false)?;
                procedures::wait_for_fencing(cluster, active)?;
                procedures::replace_node(cluster, active)
            }
            Fault::Wipe => procedures::replace_node(cluster, active),
            Fault::Retire => {
                cluster.healed(cluster.limits.healed)?;
                procedures::remove_old_member(cluster, active)?;
                let name = active.nodes.first().context("the fault has no target node")?;
                cluster.driver.forget(name)?;
                cluster.observer.watch(cluster.driver.addresses());
                Ok(())
            }
            Fault::Upgrade => cluster.driver.start(&active.nodes),
            Fault::Starve => {
                active.nodes.iter().try_for_each(|name| cluster.driver.starve(name, false))?;
                procedures::wait_for_volumes_up(cluster, &active.nodes)
            }
            Fault::Detach => {
                // What was written meanwhile must be on the disk, and not in the memory of the process.
                procedures::while_stopped(cluster, &active.nodes, |driver, name| driver.attach(name))?;
                procedures::wait_for_volumes_up(cluster, &active.nodes)
            }
            Fault::Restore => {
                let target =
                    cluster.observer.last().applied.values().map(|(applied, _)| *applied).max().unwrap_or_default();
                procedures::while_stopped(cluster, &active.nodes, |driver, name| driver.restore(name))?;
                procedures::wait_for_log_index(cluster, &active.nodes, target)
            }
            Fault::Move => procedures::wait_for_new_addresses(cluster, &active.nodes),
            Fault::Add | Fault::SlowReaders { .. } => Ok(()),
        }
    }

    fn inject(
        &mut self,
        cluster: &mut Supervisor<'_>,
        nodes: &[String],
        change: impl Fn(&mut Inject),
    ) -> anyhow::Result<()> {
        for name in nodes {
            let inject = self.injected.entry(name.clone()).or_default();
            change(inject);
            cluster.driver.inject(name, inject)?;
        }
        Ok(())
    }

    /// Makes the network do what all faults in force together say.
    fn shape(&self, cluster: &mut Supervisor<'_>) -> anyhow::Result<()> {
        let able = cluster.driver.abilities().contains(&Ability::Network);
        let conditions = self.active.conditions();
        if able { cluster.driver.shape(&conditions) } else { Ok(()) }
    }

    /// The topology with nodes that came, and without those that went.
    fn grown(&self, driver: &dyn Driver) -> Topology {
        let mut topology = self.topology.clone();
        topology.sites.values_mut().for_each(Vec::clear);
        for node in driver.nodes() {
            topology.sites.entry(node.site).or_default().push(node.name);
        }
        topology
    }

    /// A storing site that can take one more node: the wanted one, else the first.
    fn roomy(&self, driver: &dyn Driver, wanted: Option<&str>) -> Option<String> {
        let storing = self.topology.storing();
        let with_room = |site: &&str| driver.has_room(site);
        wanted.into_iter().chain(storing.iter().map(String::as_str)).find(with_room).map(str::to_owned)
    }
}

/// A node of the site that has most.
fn crowded(driver: &dyn Driver) -> Option<String> {
    let mut sites: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for node in driver.nodes() {
        sites.entry(node.site).or_default().push(node.name);
    }
    let fewest = sites.values().map(Vec::len).min()?;
    let largest = sites.into_values().max_by_key(Vec::len)?;
    if largest.len() > fewest { largest.into_iter().next() } else { None }
}
