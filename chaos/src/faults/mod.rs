//! Injects faults during the fault phase, and heals them afterward.
//!
//! # Invariants
//!
//! - Only the scenario's fault types are injected.
//! - Permanent damage, such as a failed, corrupted or replaced volume or a wiped machine, is first
//!   recorded in [`crate::cluster::damage`]. The ledger limits it to the failures that every
//!   acknowledged write tolerates.
//! - After [`Nemesis::heal`], only permanent damage remains, and the operator continues to repair
//!   it.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use pacsvault_simdisk::ResourceShortage;

use self::{
    gray::GrayFault,
    operator::{AfterDrain, Operator},
};
use crate::{
    cluster::{
        Cluster, StopMode, machine::HEALTHY_LATENCY_MICROS, packing::step_rng,
        packing_faults::PackingStep, supervisor::Supervisor,
    },
    exec::ProcessId,
    net::{Bottleneck, HostId, NetworkConditions, Trigger},
    rng::SimRng,
    scenario::{Fault, PACKING_FAULTS},
};

pub mod corrupt;
mod disks;
pub(crate) mod gray;
mod links;
pub mod operator;

const DAY_MILLIS: i64 = 86_400_000;
/// An outage of this length is too short for any scenario to declare a node down, so it triggers no
/// repair.
const BRIEF_OUTAGE: Duration = Duration::from_millis(700);

/// The share of packing steps, per 1,000, that a crash follows.
const PACKING_CRASH_PER_MILLE: u64 = 300;

const PACKING_DOWNTIME_MAX: Duration = Duration::from_millis(1_500);

/// The fault injector of one run.
pub struct Nemesis {
    cluster: Arc<Cluster>,
    pub supervisor: Arc<Supervisor>,
    pub operator: Arc<Operator>,
}

impl Nemesis {
    /// Creates the fault injector and starts the supervisor. No faults are injected until
    /// [`Nemesis::run`].
    pub fn new(cluster: &Arc<Cluster>) -> Arc<Self> {
        let supervisor = Supervisor::new(cluster);
        cluster
            .sim
            .spawn(ProcessId::HARNESS, Box::pin(Arc::clone(&supervisor).run()));
        let operator = Operator::new(cluster, &supervisor);
        Arc::new(Self {
            cluster: Arc::clone(cluster),
            supervisor,
            operator,
        })
    }

    async fn sleep(&self, duration: Duration) {
        self.cluster.sim.wait(duration).await;
    }

    /// Injects faults until the true time `until`.
    pub async fn run(self: Arc<Self>, until: Duration) {
        let mut rng = self.cluster.sim.random(SimRng::fork);
        let kinds: Vec<Fault> = self
            .cluster
            .scenario
            .faults
            .iter()
            .copied()
            .filter(|kind| !PACKING_FAULTS.contains(kind))
            .collect();
        if self.cluster.scenario.has_fault(Fault::CrashInPacking) {
            crash_between_steps(&self);
        }
        if kinds.is_empty() {
            return;
        }
        let mut fault_number = 0;
        loop {
            let pause =
                Duration::from_millis(rng.range(50, self.cluster.scenario.fault_pause_millis));
            self.sleep(pause).await;
            if self.cluster.sim.now() >= until {
                return;
            }
            // Each fault has its own generator, so that skipping one does not shift the others.
            let kind = *rng.pick(&kinds);
            let mut fault_rng = rng.fork();
            fault_number += 1;
            let scenario = &self.cluster.scenario;
            if !scenario.has_fault(kind) || scenario.skipped_faults.contains(&fault_number) {
                continue;
            }
            self.cluster
                .sim
                .event("fault", &[fault_number], || kind.to_string());
            self.inject(kind, &mut fault_rng);
            self.cluster.sim.hash_rng(&fault_rng);
        }
    }

    fn schedule(self: &Arc<Self>, delay: Duration, work: impl FnOnce(&Arc<Self>) + Send + 'static) {
        let nemesis = Arc::clone(self);
        let task = async move {
            nemesis.sleep(delay).await;
            work(&nemesis);
        };
        self.cluster.sim.spawn(ProcessId::HARNESS, Box::pin(task));
    }

    fn inject(self: &Arc<Self>, kind: Fault, rng: &mut SimRng) {
        let cluster = &self.cluster;
        let target = rng.index(cluster.machine_count());
        let site = rng.index(cluster.scenario.sites);
        let duration = rng.micros(20_000, 3_000_000);
        match kind {
            Fault::Crash => self.take_down(&[target], StopMode::Process, duration, kind, rng),
            Fault::PowerLoss => self.take_down(&[target], StopMode::Power, duration, kind, rng),
            Fault::PowerLossInOperation => self.lose_power_in_operation(target, rng),
            Fault::SitePowerLoss => {
                self.take_down(
                    &cluster.machines_in_site(site),
                    StopMode::Power,
                    duration,
                    kind,
                    rng,
                );
                self.interrupt_site_clients(site, duration, rng);
            }
            Fault::MajorityPowerLoss => {
                let surviving_machines = cluster.machines_in_site(site);
                let affected: Vec<usize> = (0..cluster.machine_count())
                    .filter(|index| !surviving_machines.contains(index))
                    .collect();
                self.take_down(&affected, StopMode::Power, duration, kind, rng);
            }
            Fault::TotalPowerLoss => {
                let affected: Vec<usize> = (0..cluster.machine_count()).collect();
                self.take_down(&affected, StopMode::Power, duration, kind, rng);
            }
            Fault::CutOneWay
            | Fault::IsolateSite
            | Fault::Bridge
            | Fault::Storm
            | Fault::HeldLink
            | Fault::SlowLink
            | Fault::SplitInSite
            | Fault::FlappingLink
            | Fault::FlappingSite
            | Fault::LeaderSiteFlap => self.inject_network_fault(kind, target, site, rng),
            Fault::StalledLog => self.inject_gray_fault(kind, GrayFault::StalledLog, target, rng),
            Fault::StalledCatalog => {
                self.inject_gray_fault(kind, GrayFault::StalledCatalog, target, rng)
            }
            Fault::StalledVolume => {
                self.inject_gray_fault(kind, GrayFault::StalledVolume, target, rng)
            }
            Fault::FullSite => self.inject_gray_fault(kind, GrayFault::FullSite, target, rng),
            Fault::BandwidthLimit => {
                // The limit is scaled down like the sizes of the objects.
                let bits_per_second = rng.range(50_000, 2_000_000);
                let fault = GrayFault::RestrictedSite(Bottleneck::Bandwidth { bits_per_second });
                self.inject_gray_fault(kind, fault, target, rng);
            }
            Fault::LargePacketLoss => {
                let fault = GrayFault::RestrictedSite(Bottleneck::LargePacketLoss);
                self.inject_gray_fault(kind, fault, target, rng);
            }
            Fault::SlowDisk => {
                cluster.sim.hit(kind.coverage_tag());
                cluster.machines()[target]
                    .latency
                    .set(rng.range(20_000, 700_000));
                self.schedule(duration, move |nemesis| {
                    nemesis.cluster.machines()[target]
                        .latency
                        .set(HEALTHY_LATENCY_MICROS)
                });
            }
            Fault::FailingVolumeSync
            | Fault::BitRot
            | Fault::FullVolume
            | Fault::LatentErrors
            | Fault::MisdirectedWrite
            | Fault::LostWrite
            | Fault::StaleReads
            | Fault::MisdirectedRead => self.inject_volume_fault(target, kind, rng),
            // The disk records this fault's coverage tag when the fault takes effect. A shortage of
            // file descriptors or memory must not cause the loss of a volume, so it is not recorded
            // as damage.
            Fault::Shortage => {
                let shortage =
                    *rng.pick(&[ResourceShortage::Descriptors, ResourceShortage::Memory]);
                let set_shortage = move |nemesis: &Self, shortage| {
                    nemesis.cluster.machines()[target]
                        .volumes
                        .iter()
                        .for_each(|volume| volume.disk.set_shortage(shortage));
                };
                set_shortage(self, Some(shortage));
                self.schedule(duration, move |nemesis| set_shortage(nemesis, None));
            }
            // The store records this fault's coverage tag when the fault takes effect.
            Fault::FailingLogSync | Fault::FailingStateStore => {
                let machines = cluster.machines();
                let store = if kind == Fault::FailingLogSync {
                    &machines[target].log
                } else {
                    &machines[target].state
                };
                let timing = *rng.pick(&[
                    pacsvault_simdisk::kv::FailureTiming::Before,
                    pacsvault_simdisk::kv::FailureTiming::After,
                ]);
                store.fail_at(store.operation_count() + rng.below(10), timing);
            }
            Fault::ClockJump => {
                cluster.sim.hit(kind.coverage_tag());
                let offset_millis = i64::try_from(rng.below(7_200_000)).unwrap_or(0) - 3_600_000;
                cluster.set_wall_offset(target, offset_millis);
            }
            Fault::LargeClockError => self.inject_clock_error(
                self.leader_machine()
                    .filter(|_| rng.chance(800))
                    .unwrap_or(target),
                duration,
                rng,
            ),
            Fault::TransferLeader => self.transfer_leader(target),
            // The clients inject this fault themselves.
            Fault::ClientCrash => {}
            // The steps of packing trigger these faults.
            Fault::CrashInPacking | Fault::FaultyPacker => {}
            Fault::PausedClient | Fault::ClientClock => self.inject_client_fault(kind, rng),
            Fault::LongAbsence
            | Fault::LeaderCrash
            | Fault::CrashInRepair
            | Fault::CrashInSnapshot
            | Fault::SiteOutage
            | Fault::PausedNode
            | Fault::PausedLeader => self.inject_outage(kind, target, duration, rng),
            Fault::ClockRate => self.change_clock_rate(target, duration, rng),
            Fault::WipeNode
            | Fault::ReplaceVolume
            | Fault::FenceInWrite
            | Fault::DrainNode
            | Fault::DrainVolume
            | Fault::AddNode
            | Fault::ScrubNow
            | Fault::ChangeProfile => self.inject_operator_action(kind, target, rng),
        }
    }

    /// Shifts one machine's wall clock by a year or more for `duration`. This requires at least
    /// three voters and no clock that is already off by more than a day. Otherwise the fault is
    /// skipped, because a majority of the voters might not have the correct time.
    fn inject_clock_error(self: &Arc<Self>, index: usize, duration: Duration, rng: &mut SimRng) {
        let cluster = &self.cluster;
        let years = *rng.pick(&[1, 1, 1, -1, -10]);
        let is_far_off = |offset: i64| offset.abs() > DAY_MILLIS;
        let voter_count = cluster
            .newest_replica()
            .map_or(0, |replica| replica.status().voters.len());
        if voter_count < 3
            || cluster
                .machines()
                .iter()
                .any(|machine| is_far_off(machine.skew.wall_offset_millis))
        {
            return;
        }
        cluster.sim.hit(Fault::LargeClockError.coverage_tag());
        cluster.set_wall_offset(index, years * 365 * DAY_MILLIS);
        self.schedule(duration, move |nemesis| {
            let baseline = nemesis.cluster.machines()[index]
                .baseline_skew
                .wall_offset_millis;
            nemesis.cluster.set_wall_offset(index, baseline);
        });
    }

    /// Injects a crash, pause or long outage from which the cluster must recover automatically.
    fn inject_outage(
        self: &Arc<Self>,
        kind: Fault,
        target: usize,
        duration: Duration,
        rng: &mut SimRng,
    ) {
        let cluster = &self.cluster;
        match kind {
            Fault::LongAbsence => {
                let mode = *rng.pick(&[StopMode::Process, StopMode::Power]);
                let downtime = rng.micros(3_000_000, 14_000_000);
                if cluster.damage().try_record_outage(&[target]) {
                    cluster.sim.hit(kind.coverage_tag());
                    self.supervisor.take_down(target, mode);
                    self.schedule(downtime, move |nemesis| nemesis.supervisor.bring_up(target));
                }
            }
            Fault::SiteOutage => {
                let mode = *rng.pick(&[StopMode::Process, StopMode::Power, StopMode::Power]);
                let site = cluster.machines()[target].site;
                let site_machines = cluster.machines_in_site(site);
                let downtime = rng.micros(4_000_000, 12_000_000);
                if cluster.damage().try_record_outage(&site_machines) {
                    cluster.sim.hit(kind.coverage_tag());
                    site_machines
                        .iter()
                        .for_each(|&index| self.supervisor.take_down(index, mode));
                    self.interrupt_site_clients(site, downtime, rng);
                    self.schedule(downtime, move |nemesis| {
                        site_machines
                            .iter()
                            .for_each(|&index| nemesis.supervisor.bring_up(index))
                    });
                }
            }
            Fault::PausedNode => self.pause_node(target, rng.micros(50_000, 6_000_000), kind),
            Fault::PausedLeader => {
                let pause_time = rng.micros(200_000, 6_000_000);
                if let Some(index) = self.leader_machine() {
                    self.pause_node(index, pause_time, kind);
                }
            }
            Fault::LeaderCrash => {
                let mode = *rng.pick(&[StopMode::Process, StopMode::Power]);
                if let Some(index) = self.leader_machine() {
                    self.take_down(&[index], mode, duration, kind, rng);
                }
            }
            Fault::CrashInRepair => self.crash_on_trigger(Trigger::Repair, kind, rng),
            Fault::CrashInSnapshot => self.crash_on_trigger(Trigger::Snapshot, kind, rng),
            _ => {}
        }
    }

    /// Starts an operator action, or a hardware loss that requires one.
    fn inject_operator_action(self: &Arc<Self>, kind: Fault, index: usize, rng: &mut SimRng) {
        let cluster = &self.cluster;
        let operator = &self.operator;
        if cluster.machines()[index].wiped {
            return;
        }
        match kind {
            Fault::WipeNode
                if operator.can_tolerate_node_removal()
                    && cluster.try_reserve_machine_loss(index) =>
            {
                operator.spawn_job(|operator| operator.wipe(index));
            }
            Fault::ReplaceVolume => {
                let index = self.choose_damage_target(index, rng);
                let volume = cluster.machines()[index]
                    .volumes
                    .first()
                    .map(|volume| volume.id);
                let Some(volume) =
                    volume.filter(|volume| cluster.try_reserve_volume_damage(index, *volume))
                else {
                    return;
                };
                operator.spawn_job(|operator| operator.replace_volume(index, volume));
            }
            // This fault is counted when it takes effect.
            Fault::FenceInWrite => return self.fence_in_write(rng),
            Fault::DrainNode if operator.pending_jobs() == 0 => {
                let after_drain = *rng.pick(&[AfterDrain::Cancel, AfterDrain::Remove]);
                operator.spawn_job(|operator| operator.drain(index, after_drain));
            }
            Fault::DrainVolume if operator.pending_jobs() == 0 => {
                operator.spawn_job(|operator| operator.drain_volume(index))
            }
            Fault::AddNode => {
                let site = cluster.machines()[index].site;
                let max_nodes = cluster.scenario.nodes_of(site) + 1;
                if cluster.scenario.is_witness(site)
                    || cluster.machines_in_site(site).len() >= max_nodes
                {
                    return;
                }
                operator.add_node(site);
            }
            Fault::ScrubNow => operator.spawn_job(Operator::scrub),
            // This action is counted when the cluster accepts it.
            Fault::ChangeProfile => return operator.spawn_job(Operator::change_profile),
            _ => return,
        }
        cluster.sim.hit(kind.coverage_tag());
    }

    /// Crashes the sender of the next request that matches `trigger`, shortly after that request.
    /// For a repair request, the receiver or the leader may be crashed instead.
    fn crash_on_trigger(self: &Arc<Self>, trigger: Trigger, kind: Fault, rng: &mut SimRng) {
        let nemesis = Arc::clone(self);
        let delay = rng.micros(0, 120_000);
        let mode = *rng.pick(&[StopMode::Process, StopMode::Power]);
        let role = rng.index(3);
        let duration = rng.micros(20_000, 3_000_000);
        let mut fault_rng = rng.fork();
        self.cluster.net.set_trigger(
            trigger,
            Box::new(move |from, to| {
                let machine = match (trigger, role) {
                    (Trigger::Repair, 0) => nemesis.leader_machine(),
                    (Trigger::Repair, 1) => nemesis.machine_of(to),
                    (Trigger::Repair, _)
                    | (Trigger::Snapshot | Trigger::Write | Trigger::JournalMerge, _) => {
                        nemesis.machine_of(from)
                    }
                };
                let Some(machine) = machine else { return };
                nemesis.schedule(delay, move |nemesis| {
                    if nemesis.cluster.faults_enabled() {
                        nemesis.take_down(&[machine], mode, duration, kind, &mut fault_rng);
                    }
                });
            }),
        );
    }

    /// Fences a volume of the next node that a client writes to, either before or after the write
    /// commits.
    fn fence_in_write(self: &Arc<Self>, rng: &mut SimRng) {
        // The delay is usually short, because the write commits one round trip later.
        let delay = if rng.chance(700) {
            rng.micros(0, 2_000)
        } else {
            rng.micros(0, 40_000)
        };
        let nemesis = Arc::clone(self);
        let volume_choice = rng.index(8);
        let fence = move |nemesis: &Arc<Self>, index: usize| {
            let volumes = nemesis.cluster.machines()[index]
                .volumes
                .iter()
                .map(|volume| volume.id)
                .collect::<Vec<_>>();
            let Some(volume) = volumes.get(volume_choice % volumes.len().max(1)).copied() else {
                return;
            };
            if nemesis.cluster.faults_enabled()
                && nemesis.cluster.try_reserve_volume_damage(index, volume)
            {
                nemesis.cluster.sim.hit(Fault::FenceInWrite.coverage_tag());
                nemesis
                    .operator
                    .spawn_job(|operator| operator.fence_volume(volume));
            }
        };
        let on_trigger = move |_, to| {
            let Some(index) = nemesis.machine_of(to) else {
                return;
            };
            nemesis.schedule(delay, move |nemesis| fence(nemesis, index));
        };
        self.cluster
            .net
            .set_trigger(Trigger::Write, Box::new(on_trigger));
    }

    fn machine_of(&self, host: HostId) -> Option<usize> {
        self.cluster
            .machines()
            .iter()
            .position(|machine| machine.host == host)
    }

    pub(crate) fn leader_machine(&self) -> Option<usize> {
        let is_leader = |index: &usize| {
            self.cluster
                .replica(*index)
                .is_some_and(|replica| replica.status().leader == Some(replica.status().node))
        };
        (0..self.cluster.machine_count()).find(is_leader)
    }

    /// Schedules a power loss between two operations of any store on the machine, or during an
    /// operation on a volume's disk. The fault is counted when it takes effect.
    fn lose_power_in_operation(&self, index: usize, rng: &mut SimRng) {
        let machines = self.cluster.machines();
        if rng.chance(500) || machines[index].volumes.is_empty() {
            machines[index].power_loss.schedule(rng.range(1, 40));
        } else {
            let disk = &rng.pick(&machines[index].volumes).disk;
            disk.crash_at(disk.op_count() + rng.range(1, 30));
        }
    }

    fn transfer_leader(&self, index: usize) {
        let cluster = &self.cluster;
        let (Some(from), Some(to), Some(process)) = (
            self.leader(),
            cluster.replica(index),
            cluster.process(index),
        ) else {
            return;
        };
        cluster.sim.hit(Fault::TransferLeader.coverage_tag());
        let to = to.status().node;
        cluster.sim.spawn(
            process,
            Box::pin(async move { drop(from.transfer_leader(to).await) }),
        );
    }

    fn leader(&self) -> Option<Arc<dyn pacsvault_consensus::Replica>> {
        let replicas =
            (0..self.cluster.machine_count()).filter_map(|index| self.cluster.replica(index));
        let mut leaders =
            replicas.filter(|replica| replica.status().leader == Some(replica.status().node));
        leaders.next()
    }

    /// Pauses a node's process, as SIGSTOP or a long stall of its host would.
    fn pause_node(self: &Arc<Self>, index: usize, duration: Duration, kind: Fault) {
        let Some(process) = self.cluster.process(index) else {
            return;
        };
        let duration = self.limit_outage(&[index], duration);
        self.cluster.sim.hit(kind.coverage_tag());
        self.cluster.sim.pause(process);
        self.schedule(duration, move |nemesis| {
            if !nemesis.supervisor.is_frozen(index) {
                nemesis.cluster.sim.resume(process);
            }
        });
    }

    fn change_clock_rate(self: &Arc<Self>, index: usize, duration: Duration, rng: &mut SimRng) {
        let rate_ppm = *rng.pick(&[-300_000, -100_000, -20_000, 20_000, 100_000, 300_000]);
        self.cluster.sim.hit(Fault::ClockRate.coverage_tag());
        self.cluster.set_clock_rate(index, Some(rate_ppm));
        self.schedule(duration * 2, move |nemesis| {
            nemesis.cluster.set_clock_rate(index, None)
        });
    }

    /// Returns how long `machines` may be unreachable: `duration` if the damage ledger allows and
    /// records a long outage, and at most [`BRIEF_OUTAGE`] otherwise.
    fn limit_outage(&self, machines: &[usize], duration: Duration) -> Duration {
        if duration <= BRIEF_OUTAGE || self.cluster.damage().try_record_outage(machines) {
            duration
        } else {
            BRIEF_OUTAGE
        }
    }

    fn take_down(
        self: &Arc<Self>,
        machines: &[usize],
        mode: StopMode,
        max_downtime: Duration,
        kind: Fault,
        rng: &mut SimRng,
    ) {
        self.cluster.sim.hit(kind.coverage_tag());
        for &index in machines {
            self.supervisor.take_down(index, mode);
            let downtime = rng.below(crate::exec::nanos(max_downtime) + 1);
            let downtime = self.limit_outage(&[index], Duration::from_nanos(downtime));
            self.schedule(downtime + Duration::from_millis(10), move |nemesis| {
                nemesis.supervisor.bring_up(index)
            });
        }
    }

    /// Ends every fault and starts every machine that is not wiped.
    pub fn heal(&self) {
        self.supervisor.thaw();
        self.heal_unfrozen_machines();
    }

    /// Like [`Nemesis::heal`], but leaves frozen machines as they are.
    pub fn heal_unfrozen_machines(&self) {
        self.cluster.end_faults();
        self.cluster.net.heal();
        self.cluster
            .net
            .set_conditions(NetworkConditions::healthy());
        let frozen = self.supervisor.release_unfrozen();
        for (_, machine) in self
            .cluster
            .machines()
            .iter()
            .enumerate()
            .filter(|(index, _)| !frozen.contains(index))
        {
            for disk in machine.volumes.iter().map(|volume| &volume.disk) {
                disk.set_thin_full(false);
                disk.set_shortage(None);
                disk.cancel_write_fault();
                disk.end_stale_reads();
                // Cancel scheduled failures and power losses, because later checks assume that no
                // new damage occurs.
                disk.cancel_failures();
                disk.crash_at(u64::MAX);
            }
            machine
                .volumes
                .iter()
                .for_each(|volume| volume.stall.set(false));
            machine.log_stall.set(false);
            machine.catalog_stall.set(false);
            machine.latency.set(HEALTHY_LATENCY_MICROS);
            machine.power_loss.schedule(0);
            for store in [&machine.log, &machine.state] {
                store.fail_at(u64::MAX, pacsvault_simdisk::kv::FailureTiming::Before);
            }
        }
        self.drop_caches(&frozen);
        for index in (0..self.cluster.machine_count()).filter(|index| !frozen.contains(index)) {
            if let Some(process) = self.cluster.process(index) {
                self.cluster.sim.resume(process);
            }
            self.cluster.reset_clocks(index);
            self.cluster.start(index);
        }
    }

    /// Powers off every unfrozen machine with a disk that acknowledged a write but kept it only in
    /// its cache.
    ///
    /// A running node cannot detect such a lost write, and repair handles only detected damage. The
    /// restart exposes the loss, which was recorded in the ledger when the fault was injected.
    fn drop_caches(&self, frozen: &BTreeSet<usize>) {
        for index in (0..self.cluster.machine_count()).filter(|index| !frozen.contains(index)) {
            let has_cached_writes = self.cluster.machines()[index]
                .volumes
                .iter()
                .any(|volume| volume.disk.has_cache_only_data());
            if has_cached_writes {
                self.cluster
                    .sim
                    .hit("machine restarted with a write only in its disk cache");
                self.cluster.stop(index, StopMode::Power);
            }
        }
    }

    /// Injects `fault` at machine `target` or at the leader, and counts it as a fault of `kind`.
    fn inject_gray_fault(
        self: &Arc<Self>,
        kind: Fault,
        fault: GrayFault,
        target: usize,
        rng: &mut SimRng,
    ) {
        let cluster = &self.cluster;
        let index = self
            .leader_machine()
            .filter(|_| rng.chance(300))
            .unwrap_or(target);
        let site = cluster.machines()[index].site;
        let affected = match fault {
            GrayFault::StalledLog | GrayFault::StalledCatalog | GrayFault::StalledVolume => {
                vec![index]
            }
            GrayFault::RestrictedSite(_) | GrayFault::FullSite => cluster.machines_in_site(site),
        };
        if !cluster.damage().try_record_outage(&affected) {
            return;
        }
        cluster.sim.hit(kind.coverage_tag());
        fault.set_active(cluster, index, true);
        self.schedule(rng.micros(100_000, 8_000_000), move |nemesis| {
            fault.set_active(&nemesis.cluster, index, false);
        });
    }
}

/// Crashes packers, verifiers and leaders after some of the steps of each switch-over, until the
/// faults end.
fn crash_between_steps(nemesis: &Arc<Nemesis>) {
    let weak_nemesis = Arc::downgrade(nemesis);
    nemesis
        .cluster
        .packing_faults
        .set_listener(Box::new(move |step, machine| {
            if let Some(nemesis) = weak_nemesis.upgrade() {
                on_packing_step(&nemesis, step, machine);
            }
        }));
}

fn on_packing_step(nemesis: &Arc<Nemesis>, step: PackingStep, proposer: usize) {
    let mut rng = step_rng(&nemesis.cluster, Fault::CrashInPacking);
    if !rng.chance(PACKING_CRASH_PER_MILLE) {
        return;
    }
    // The crash falls before the proposal is sent, during its replication, or into the next step.
    let delay_max_micros = *rng.pick(&[0, 10_000, 200_000]);
    let delay = rng.micros(0, delay_max_micros);
    nemesis.schedule(delay, move |nemesis| {
        if !nemesis.cluster.faults_enabled() {
            return;
        }
        let leader = nemesis.leader_machine().filter(|_| rng.chance(350));
        let tag = match (step, leader) {
            (PackingStep::Prepare, None) => "packing: packer crashed at Prepare",
            (PackingStep::Prepare, Some(_)) => "packing: leader crashed at Prepare",
            (PackingStep::Activate, None) => "packing: verifier crashed at Activate",
            (PackingStep::Activate, Some(_)) => "packing: leader crashed at Activate",
        };
        let machine = leader.unwrap_or(proposer);
        nemesis.cluster.sim.hit(tag);
        nemesis
            .cluster
            .sim
            .event("pack", &[machine as u64], || tag.to_owned());
        let mode = *rng.pick(&[StopMode::Process, StopMode::Power]);
        nemesis.take_down(
            &[machine],
            mode,
            PACKING_DOWNTIME_MAX,
            Fault::CrashInPacking,
            &mut rng,
        );
    });
}
