//! Compares the cluster's health reports with the experience of its clients, before, during and
//! after one lasting gray failure.
//!
//! The faults of an ordinary run last only seconds and overlap, so the report of one would conceal
//! that another is not reported. A health trial therefore replaces all phases of the run.
//!
//! # Checks
//!
//! - Health stays OK, and all clients are served, while there is no fault.
//! - Health is not OK if the operations of a client have been failing, incomplete or below the
//!   durability target for `DETECTION_TIMEOUT`.
//! - From `DETECTION_TIMEOUT` after the start of the fault, the appropriate check names the
//!   affected component, and all clients that can avoid the component are served.
//! - No store fails because one disk or link has failed, even before the failure is detected.
//! - A lossy site does not delay the stores of other sites, and a thin link degrades no store.
//! - Health returns to OK after the fault, without an operator, and no acknowledged data is lost.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::future::join_all;
use pacsvault_health::Check;
use pacsvault_model::{catalog::Command, wire::v1::HealthStatus};

use self::{
    gateway::{Gateway, Traffic, gateway_name},
    observations::{OPERATIONS, Operation},
};
use crate::{
    checks::{
        capacity::can_meet_minimum_durability,
        health::{self, POLL_INTERVAL},
        workload::Workload,
    },
    exec::ProcessId,
    faults::{Nemesis, gray::GrayFault},
    keys::{CURRENT_GENERATION, keys, outdated_keys},
    net::{Bottleneck, HostId},
    scenario::{HealthTrial, site_name},
};

mod gateway;
mod observations;

/// The time within which a gray failure must be reported and routed around.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// The time within which a new cluster must report that it is OK.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for which each steady state is observed. Every client operates at least once in it.
const OBSERVATION_TIME: Duration = Duration::from_secs(20);
/// The duration of the trial without a fault.
const FAULT_FREE_TIME: Duration = Duration::from_secs(180);
/// The time for the first probes and heartbeats of a gateway, or for a change to reach all nodes.
const SETTLING_TIME: Duration = Duration::from_secs(5);

struct Trial {
    kind: HealthTrial,
    workload: Arc<Workload>,
    traffic: Arc<Traffic>,
    /// The gateway of each site that stores data, by site index.
    gateways: Vec<Arc<Gateway>>,
}

/// The location of the fault.
#[derive(Clone, Copy)]
struct Location {
    machine: usize,
    site: usize,
}

/// Runs a health trial on a cluster that has just been initialized.
pub async fn run_trial(workload: &Arc<Workload>, nemesis: &Nemesis, kind: HealthTrial) {
    let cluster = &workload.cluster;
    nemesis
        .operator
        .propose(Command::SetOldestKeyGeneration(CURRENT_GENERATION))
        .await;
    let traffic = Arc::new(Traffic::default());
    let gateways = (0..cluster.scenario.sites)
        .filter(|site| !cluster.scenario.is_witness(*site))
        .map(|site| {
            let host = cluster.net.add_host(&gateway_name(site), site);
            Gateway::start(workload, &traffic, site, host, keys())
        })
        .collect();
    let monitor = monitor_false_ok(Arc::clone(workload), Arc::clone(&traffic));
    cluster.sim.spawn(ProcessId::HARNESS, Box::pin(monitor));
    let trial = Trial {
        kind,
        workload: Arc::clone(workload),
        traffic,
        gateways,
    };
    if let Err(violation) = trial.run(nemesis).await {
        workload.report_violation(violation);
    }
}

/// Checks that health is not OK while a client has been impaired for [`DETECTION_TIMEOUT`].
async fn monitor_false_ok(workload: Arc<Workload>, traffic: Arc<Traffic>) {
    let cluster = &workload.cluster;
    loop {
        cluster.sim.wait(POLL_INTERVAL).await;
        let since = cluster.sim.now().saturating_sub(DETECTION_TIMEOUT);
        if traffic.observations.impaired_client(since).is_none() {
            continue;
        }
        let report = health::any_report(cluster).await;
        cluster
            .sim
            .hit("health checked while clients were impaired");
        // The client may have recovered while the report was being prepared.
        if report.status() == HealthStatus::Ok
            && let Some(client) = traffic.observations.impaired_client(since)
        {
            return workload.report_violation(format!(
                "health is OK although clients have been impaired for a minute: {client}"
            ));
        }
    }
}

impl Trial {
    async fn run(mut self, nemesis: &Nemesis) -> Result<(), String> {
        let cluster = Arc::clone(&self.workload.cluster);
        let sim = &cluster.sim;
        sim.wait(SETTLING_TIME).await;
        health::wait_until_ok(&cluster, STARTUP_TIMEOUT)
            .await
            .map_err(|report| format!("the health of a new cluster is not OK: {report}"))?;
        sim.wait(SETTLING_TIME).await;
        self.gateways.iter().for_each(Gateway::start_clients);
        if self.kind == HealthTrial::NoFault {
            return self.check_healthy(FAULT_FREE_TIME).await;
        }
        // Vary the start of the fault relative to the periodic probes.
        let offset = sim.random(|rng| rng.micros(0, 10_000_000));
        self.check_healthy(OBSERVATION_TIME + offset).await?;

        sim.phase("gray failure");
        let location = self.choose_location(nemesis);
        let served_clients = self.clients_to_serve(location);
        let started_at = sim.now();
        self.set_fault(location, true);
        sim.wait(DETECTION_TIMEOUT).await;
        let detected_by = sim.now();
        let detection = self.check_named(location).await;
        sim.wait(OBSERVATION_TIME).await;
        detection?;
        self.check_named(location).await?;
        let is_single_failure = matches!(
            self.kind,
            HealthTrial::StalledLog
                | HealthTrial::StalledCatalog
                | HealthTrial::StalledVolume
                | HealthTrial::CutLink
        );
        for (site, operation) in served_clients {
            let since = if is_single_failure && operation == Operation::Store {
                started_at
            } else {
                detected_by
            };
            self.traffic
                .observations
                .check_served(site, operation, since)
                .map_err(|client| format!("the fault is not routed around: {client}"))?;
            if operation == Operation::Store {
                self.check_placement(nemesis, location, site).await?;
            }
        }

        sim.phase("healing");
        let ended_at = sim.now();
        self.set_fault(location, false);
        health::check_recovery(&cluster).await?;
        self.workload
            .record_healing_time(sim.now().saturating_sub(ended_at));
        sim.wait(SETTLING_TIME).await;
        self.check_healthy(OBSERVATION_TIME).await?;
        self.gateways[location.site]
            .read_all()
            .await
            .map_err(|error| format!("an acknowledged object is unreadable after healing: {error}"))
    }

    /// Checks that a store in `site` depends on a lossy site neither for its shards nor for its
    /// commit, and that it still uses a link that is merely thin.
    async fn check_placement(
        &self,
        nemesis: &Nemesis,
        location: Location,
        site: usize,
    ) -> Result<(), String> {
        let is_lossy = self.kind == HealthTrial::PacketLoss && self.gateways.len() > 2;
        if !is_lossy && self.kind != HealthTrial::BandwidthLimit {
            return Ok(());
        }
        let cluster = &self.workload.cluster;
        let stored = self.gateways[site]
            .put()
            .await
            .map_err(|error| error.to_string())?;
        let is_involved = |machine: usize| {
            let placement = &stored.commit.stripes[0].placement;
            nemesis.leader_machine() == Some(machine)
                || cluster.machines()[machine]
                    .volumes
                    .iter()
                    .any(|volume| placement.contains(&volume.id))
        };
        if is_lossy
            && cluster
                .machines_in_site(location.site)
                .into_iter()
                .any(is_involved)
        {
            return Err(format!(
                "stores in {} wait for a lossy site",
                site_name(site)
            ));
        }
        if !is_lossy && stored.degraded {
            return Err(format!(
                "a thin link degrades the stores in {}",
                site_name(site)
            ));
        }
        Ok(())
    }

    fn all_clients(&self) -> impl Iterator<Item = (usize, Operation)> {
        (0..self.gateways.len()).flat_map(|site| OPERATIONS.map(|operation| (site, operation)))
    }

    /// Checks that health stays OK and that all clients are served for `duration`.
    async fn check_healthy(&self, duration: Duration) -> Result<(), String> {
        let cluster = &self.workload.cluster;
        cluster.sim.phase("no faults");
        let started_at = cluster.sim.now();
        while cluster.sim.now() < started_at + duration {
            let report = health::any_report(cluster).await;
            if report.status() != HealthStatus::Ok {
                return Err(format!(
                    "health did not stay OK without a fault: {}",
                    health::describe(&report)
                ));
            }
            cluster.sim.wait(POLL_INTERVAL).await;
        }
        self.all_clients()
            .try_for_each(|(site, operation)| {
                self.traffic
                    .observations
                    .check_served(site, operation, started_at)
            })
            .map_err(|client| format!("a client is not served although health is OK: {client}"))
    }

    /// Chooses a machine that stores data. Odd seeds choose the leader unless it is a witness.
    fn choose_location(&self, nemesis: &Nemesis) -> Location {
        let cluster = &self.workload.cluster;
        let candidates: Vec<usize> = (0..self.gateways.len())
            .flat_map(|site| cluster.machines_in_site(site))
            .collect();
        let leader = nemesis
            .leader_machine()
            .filter(|leader| candidates.contains(leader));
        let machine = leader
            .filter(|_| cluster.scenario.seed % 2 == 1)
            .unwrap_or_else(|| cluster.sim.random(|rng| *rng.pick(&candidates)));
        Location {
            machine,
            site: cluster.machines()[machine].site,
        }
    }

    fn neighbor_of(&self, site: usize) -> usize {
        (site + 1) % self.gateways.len()
    }

    fn hosts_in_site(&self, site: usize) -> Vec<HostId> {
        let cluster = &self.workload.cluster;
        let machines = cluster.machines_in_site(site).into_iter();
        machines
            .map(|machine| cluster.machines()[machine].host)
            .chain([self.gateways[site].host])
            .collect()
    }

    fn set_fault(&mut self, location: Location, active: bool) {
        let cluster = &self.workload.cluster;
        let hosts = self.hosts_in_site(location.site);
        let neighbors = self.hosts_in_site(self.neighbor_of(location.site));
        let gateway = &mut self.gateways[location.site];
        let set_gray_fault = |fault: GrayFault| fault.set_active(cluster, location.machine, active);
        match self.kind {
            HealthTrial::NoFault => {}
            HealthTrial::StalledLog => set_gray_fault(GrayFault::StalledLog),
            HealthTrial::StalledCatalog => set_gray_fault(GrayFault::StalledCatalog),
            HealthTrial::StalledVolume => set_gray_fault(GrayFault::StalledVolume),
            HealthTrial::BandwidthLimit => {
                let bits_per_second = cluster.sim.random(|rng| rng.range(2_000_000, 10_000_000));
                set_gray_fault(GrayFault::RestrictedSite(Bottleneck::Bandwidth {
                    bits_per_second,
                }));
            }
            HealthTrial::LargePacketLoss => {
                set_gray_fault(GrayFault::RestrictedSite(Bottleneck::LargePacketLoss))
            }
            HealthTrial::PacketLoss => {
                set_gray_fault(GrayFault::RestrictedSite(Bottleneck::PacketLoss))
            }
            HealthTrial::FullSite => set_gray_fault(GrayFault::FullSite),
            HealthTrial::OutdatedKeyring if active => *gateway = gateway.restart(outdated_keys()),
            HealthTrial::OutdatedKeyring => *gateway = gateway.restart(keys()),
            HealthTrial::IsolatedGateway if active => {
                for machine in cluster.machines().iter() {
                    cluster.net.cut(gateway.host, machine.host);
                }
            }
            HealthTrial::CutLink if active => {
                for host in hosts {
                    for neighbor in &neighbors {
                        cluster.net.cut(host, *neighbor);
                        cluster.net.cut(*neighbor, host);
                    }
                }
            }
            HealthTrial::IsolatedGateway | HealthTrial::CutLink => cluster.net.heal(),
        }
    }

    /// Checks that the report of every node names the faulty component under the appropriate check.
    async fn check_named(&self, location: Location) -> Result<(), String> {
        let cluster = &self.workload.cluster;
        let node = cluster.machines()[location.machine].name.to_string();
        let site = site_name(location.site).to_string();
        let (check, component) = match self.kind {
            HealthTrial::NoFault => return Ok(()),
            HealthTrial::StalledLog | HealthTrial::StalledCatalog | HealthTrial::StalledVolume => {
                (Check::DiskStalls, node)
            }
            HealthTrial::BandwidthLimit
            | HealthTrial::LargePacketLoss
            | HealthTrial::PacketLoss
            | HealthTrial::CutLink => (Check::Links, site),
            HealthTrial::FullSite => (Check::Capacity, site),
            HealthTrial::OutdatedKeyring => (Check::Keyrings, gateway_name(location.site)),
            HealthTrial::IsolatedGateway => (Check::Gateways, gateway_name(location.site)),
        };
        let requests =
            (0..cluster.machine_count()).map(|machine| health::report_of(cluster, machine));
        for report in join_all(requests).await {
            if !health::names(&report, check, &component) {
                return Err(format!(
                    "the check {} does not name {component}: {}",
                    check.name(),
                    health::describe(&report)
                ));
            }
        }
        Ok(())
    }

    /// Returns the clients that can be served despite the fault. Call this before the fault starts.
    fn clients_to_serve(&self, location: Location) -> Vec<(usize, Operation)> {
        let cluster = &self.workload.cluster;
        let unwritable: BTreeSet<usize> = match self.kind {
            HealthTrial::StalledVolume => BTreeSet::from([location.machine]),
            HealthTrial::LargePacketLoss
            | HealthTrial::PacketLoss
            | HealthTrial::FullSite
            | HealthTrial::CutLink => cluster
                .machines_in_site(location.site)
                .into_iter()
                .collect(),
            HealthTrial::NoFault
            | HealthTrial::StalledLog
            | HealthTrial::StalledCatalog
            | HealthTrial::BandwidthLimit
            | HealthTrial::OutdatedKeyring
            | HealthTrial::IsolatedGateway => BTreeSet::new(),
        };
        let can_store = cluster
            .layout()
            .is_some_and(|layout| can_meet_minimum_durability(cluster, &layout, &unwritable));
        let disables_gateway = matches!(
            self.kind,
            HealthTrial::PacketLoss
                | HealthTrial::LargePacketLoss
                | HealthTrial::OutdatedKeyring
                | HealthTrial::IsolatedGateway
        );
        self.all_clients()
            .filter(|(site, _)| !disables_gateway || *site != location.site)
            .filter(|(_, operation)| can_store || *operation != Operation::Store)
            .collect()
    }
}
