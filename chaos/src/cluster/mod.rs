//! The cluster under test: machines with simulated disks that can start, crash and lose power.
//! Machines are identified by their index.
//!
//! # Invariants
//!
//! - Only a machine's storage (its volumes, key-value stores and membership registry) carries node
//!   state from one process to the next.
//! - A node starts through the production code: `Store::open`, `Replica` and `Node`.
//! - A power loss may discard unsynced writes on every disk of the machine, as the seed determines.
//!   A process that is stopped with `StopMode::Process` loses only its tasks. A process that ends
//!   on its own is treated as a power loss.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::Command,
    ids::{ClusterId, ProfileName, Uid, VolumeId, WallMillis},
    layout::Layout,
    origin::{Origin, RequestId},
    shard::ShardId,
    wire::Proposal,
};
use pacsvault_ports::peer::{
    InitCluster, Peer, PeerExt, Principal, Reply, Request, Target, check_outcomes,
};
use pacsvault_service::Node;
use pacsvault_simdisk::{OS_ERROR, SIMULATED, kv::INJECTED};
use parking_lot::{Mutex, MutexGuard};

use self::{
    bucket::SimBucket,
    corruption::CorruptionTracker,
    damage::Component,
    log_history::LogHistory,
    machine::{Machine, NodeProcess, SimVolume, random_id},
    packing_faults::PackingFaults,
};
use crate::{
    exec::{ClockSkew, PowerLost, ProcessId, Sim},
    net::{HostId, Net, Unavailability},
    scenario::{Scenario, site_letter},
};

pub mod bucket;
pub mod corruption;
pub mod damage;
pub(crate) mod health_bugs;
pub mod log_history;
pub mod machine;
mod node;
mod object_store;
pub mod packing;
mod packing_bugs;
pub mod packing_faults;
mod power_loss;
pub(crate) mod site_stores;
mod starter;
pub mod supervisor;
mod wrappers;

/// How long an operator waits for the outcome of a single proposal.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// The event that a run records when the operator rewinds the cluster.
pub(crate) const REWOUND: &str = "cluster rewound";

/// How a machine goes down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopMode {
    /// The process ends; the operating system keeps what was written.
    Process,
    /// The machine loses power. Unsynced writes may be lost, and connections time out.
    Power,
}

/// A running client that faults can affect.
#[derive(Debug, Clone, Copy)]
pub struct ActiveClient {
    pub host: HostId,
    pub site: usize,
    pub process: ProcessId,
    /// The client's baseline clock skew, without clock faults.
    pub skew: ClockSkew,
}

/// All machines and the network between them.
pub struct Cluster {
    pub sim: Sim,
    pub net: Arc<Net>,
    pub scenario: Scenario,
    /// The entries that any replica has appended to its Raft log.
    pub logs: Arc<LogHistory>,
    pub packing_faults: PackingFaults,
    /// The provider bucket, which only an object store node uses.
    pub bucket: SimBucket,
    id: ClusterId,
    machines: Mutex<Vec<Machine>>,
    corruption: Mutex<CorruptionTracker>,
    damage: Mutex<damage::DamageLedger>,
    /// The former machine and site of each volume that was wiped or replaced.
    removed_volumes: Mutex<BTreeMap<VolumeId, (usize, usize)>>,
    /// Every profile that the operator has requested for each study.
    requested_profiles: Mutex<BTreeMap<Uid, BTreeSet<ProfileName>>>,
    /// Set when the fault phase has ended.
    faults_ended: AtomicBool,
    /// Machines whose node has exited unexpectedly. Only the first exit of each is reported.
    reported_exits: Mutex<BTreeSet<usize>>,
    clients: Mutex<BTreeMap<HostId, ActiveClient>>,
    operator: HostId,
}

impl Cluster {
    /// Creates the machines of `scenario` without starting them.
    pub fn new(sim: &Sim, scenario: Scenario) -> Arc<Self> {
        let net = Net::new(sim.clone(), scenario.latency_micros.clone());
        net.set_planted_bug(scenario.bug);
        let mut machines = Vec::new();
        for site in 0..scenario.sites {
            for number in 0..scenario.nodes_of(site) {
                let name = format!("{}-{number}", site_letter(site));
                let host = net.add_host(&name, site);
                machines.push(Machine::new(sim, host, &scenario, site, &name));
            }
        }
        machines[0].is_initial_node = true;
        let sites = machines.iter().map(|machine| machine.site).collect();
        let damage = damage::DamageLedger::new(
            sites,
            scenario
                .profiles()
                .map(|profile| profile.minimum_durability.clone())
                .collect(),
        );
        let operator = net.add_host("operator", 0);
        let id = ClusterId(random_id(sim));
        Arc::new(Self {
            sim: sim.clone(),
            net,
            bucket: SimBucket::new(sim, scenario.seed),
            scenario,
            logs: Arc::default(),
            packing_faults: PackingFaults::default(),
            id,
            machines: Mutex::new(machines),
            corruption: Mutex::default(),
            damage: Mutex::new(damage),
            removed_volumes: Mutex::default(),
            requested_profiles: Mutex::default(),
            faults_ended: AtomicBool::new(false),
            reported_exits: Mutex::default(),
            clients: Mutex::default(),
            operator,
        })
    }

    /// Locks the list of machines. Do not keep the guard across an `await`.
    pub fn machines(&self) -> MutexGuard<'_, Vec<Machine>> {
        self.machines.lock()
    }

    pub fn id(&self) -> ClusterId {
        self.id
    }

    /// Returns the running clients.
    pub fn clients(&self) -> Vec<ActiveClient> {
        self.clients.lock().values().copied().collect()
    }

    /// Registers a running client, so that faults can affect it.
    pub fn register_client(&self, client: ActiveClient) {
        self.clients.lock().insert(client.host, client);
    }

    pub fn unregister_client(&self, host: HostId) {
        self.clients.lock().remove(&host);
    }

    /// Locks the record of the volumes that faults may have corrupted.
    pub fn corruption(&self) -> MutexGuard<'_, CorruptionTracker> {
        self.corruption.lock()
    }

    /// Locks the damage ledger.
    pub fn damage(&self) -> MutexGuard<'_, damage::DamageLedger> {
        self.damage.lock()
    }

    /// Counts a volume as damaged if it lacked its shard when an open pack was recovered.
    ///
    /// The leader cannot distinguish a shard that never reached a restarted node from one that the
    /// disk lost. It therefore commits such a write, although the write may be below the minimum
    /// durability until it is repaired (ADR 0005). If the write was never acknowledged, no fault
    /// accounts for the missing shard, and further damage could destroy the stripe.
    pub fn record_incomplete_writes(&self) {
        for volume in self.logs.take_incomplete_volumes() {
            if let Some((machine, _)) = self.volume_locations().get(&volume) {
                self.damage().record(*machine, Component::Volume(volume));
            }
        }
    }

    /// Records the loss of a machine's data and Raft log if the damage ledger allows it, and
    /// returns whether it was recorded.
    pub fn try_reserve_machine_loss(&self, index: usize) -> bool {
        self.record_incomplete_writes();
        let voter_count = self.voter_count();
        self.damage().try_record(index, Component::Log, voter_count)
    }

    /// Records permanent damage to a volume if the damage ledger allows it, and returns whether it
    /// was recorded.
    pub fn try_reserve_volume_damage(&self, index: usize, volume: VolumeId) -> bool {
        self.record_incomplete_writes();
        let allowed = self
            .damage()
            .try_record(index, Component::Volume(volume), 0);
        if allowed && self.damage().damaged_count() > 1 {
            self.sim.hit("tolerable damage on several machines");
        }
        allowed
    }

    /// Returns the number of voters according to a leader. Returns 0 if there is no leader or
    /// during a joint configuration.
    pub fn voter_count(&self) -> usize {
        let statuses =
            (0..self.machine_count()).filter_map(|index| Some(self.replica(index)?.status()));
        let mut leaders =
            statuses.filter(|status| status.leader == Some(status.node) && !status.joint);
        leaders.next().map_or(0, |status| status.voters.len())
    }

    /// Records that the operator is about to request `profile` for `study`.
    pub fn record_profile_request(&self, study: &Uid, profile: &ProfileName) {
        let mut requested = self.requested_profiles.lock();
        requested
            .entry(study.clone())
            .or_default()
            .insert(profile.clone());
    }

    /// Returns every profile that the operator has requested for `study`.
    pub fn requested_profiles(&self, study: &Uid) -> BTreeSet<ProfileName> {
        self.requested_profiles
            .lock()
            .get(study)
            .cloned()
            .unwrap_or_default()
    }

    /// Prevents new faults from starting. Faults in progress continue.
    pub fn end_faults(&self) {
        self.faults_ended.store(true, Ordering::Relaxed);
    }

    /// Returns `true` until [`Cluster::end_faults`] is called.
    pub fn faults_enabled(&self) -> bool {
        !self.faults_ended.load(Ordering::Relaxed)
    }

    /// Returns the machine index and site of every volume, including removed volumes.
    pub fn volume_locations(&self) -> BTreeMap<VolumeId, (usize, usize)> {
        let mut locations = self.removed_volumes.lock().clone();
        for (index, machine) in self.machines().iter().enumerate() {
            locations.extend(
                machine
                    .volumes
                    .iter()
                    .map(|volume| volume.id)
                    .chain(machine.object_volume)
                    .map(|volume| (volume, (index, machine.site))),
            );
        }
        locations
    }

    fn record_volume_loss(&self, index: usize, site: usize, volume: VolumeId) {
        self.removed_volumes.lock().insert(volume, (index, site));
        self.corruption().distrust(volume);
    }

    /// Powers a machine off and destroys its volumes. It cannot start until it is reprovisioned.
    pub fn wipe(&self, index: usize) {
        self.stop(index, StopMode::Power);
        self.forget_object_volume(index);
        let mut machines = self.machines();
        let machine = &mut machines[index];
        machine.wiped = true;
        let lost_volumes: Vec<VolumeId> =
            machine.volumes.drain(..).map(|volume| volume.id).collect();
        lost_volumes
            .into_iter()
            .for_each(|volume| self.record_volume_loss(index, machine.site, volume));
        self.sim.event("wipe", &[index as u64], String::new);
    }

    /// Sets up a wiped machine as a new node, under its old name if `same_name` is set. Does
    /// nothing if the machine is not wiped.
    pub fn reprovision(&self, index: usize, same_name: bool) {
        let mut machines = self.machines();
        let machine = &mut machines[index];
        if !machine.wiped {
            return;
        }
        let site = machine.site;
        let mut host = machine.host;
        let mut name = machine.name.as_str().to_owned();
        if !same_name {
            name = format!(
                "{}-r{}",
                site_letter(site),
                self.sim.random(|rng| rng.below(1 << 40))
            );
            host = self.net.add_host(&name, site);
        }
        *machine = Machine::new(&self.sim, host, &self.scenario, site, &name);
        self.sim.event("reinstall", &[index as u64], || name);
    }

    /// Gives a stopped machine an empty data directory, from which its node rejoins with its volumes.
    pub fn replace_data_directory(&self, index: usize) {
        let machine = &mut self.machines()[index];
        let name = machine.name.as_str();
        let mut new = Machine::new(&self.sim, machine.host, &self.scenario, machine.site, name);
        new.volumes = std::mem::take(&mut machine.volumes);
        *machine = new;
    }

    /// Adds a stopped machine to `site`, and returns its index.
    pub fn add_machine(&self, site: usize) -> usize {
        let mut machines = self.machines();
        let name = format!("{}-{}", site_letter(site), machines.len() + 10);
        let host = self.net.add_host(&name, site);
        machines.push(Machine::new(&self.sim, host, &self.scenario, site, &name));
        self.damage().add_machine(site);
        machines.len() - 1
    }

    /// Replaces `volume` with an empty disk. The machine must be stopped.
    pub fn replace_volume(&self, index: usize, volume: VolumeId) {
        let mut machines = self.machines();
        let machine = &mut machines[index];
        let Some(slot) = machine
            .volumes
            .iter()
            .position(|candidate| candidate.id == volume)
        else {
            return;
        };
        machine.volumes[slot] = SimVolume::new(&self.sim, &self.scenario, &machine.power_loss);
        self.record_volume_loss(index, machine.site, volume);
        self.sim
            .event("replace volume", &[index as u64], || volume.to_string());
    }

    /// Returns the number of sites and the number of machines.
    pub fn dimensions(&self) -> (usize, usize) {
        (self.scenario.sites, self.machine_count())
    }

    pub fn machine_count(&self) -> usize {
        self.machines().len()
    }

    pub fn volume_count(&self) -> usize {
        self.machines()
            .iter()
            .map(|machine| machine.volumes.len() + usize::from(machine.object_volume.is_some()))
            .sum()
    }

    /// Returns the indexes of the machines in `site`.
    pub fn machines_in_site(&self, site: usize) -> Vec<usize> {
        let machines = self.machines();
        (0..machines.len())
            .filter(|&index| machines[index].site == site)
            .collect()
    }

    /// Returns the address and node name with which to call a machine.
    pub fn target(&self, index: usize) -> Target {
        let machines = self.machines();
        Target {
            address: self.net.address(machines[index].host),
            name: Some(machines[index].name.clone()),
        }
    }

    /// Returns a machine's node if it is running and has finished starting.
    pub fn node(&self, index: usize) -> Option<Arc<Node>> {
        let machines = self.machines();
        let running = machines[index]
            .running
            .as_ref()
            .filter(|running| self.sim.is_alive(running.process))?;
        running.node.get().cloned()
    }

    /// Returns a machine's Raft replica if it is running.
    pub fn replica(&self, index: usize) -> Option<Arc<dyn Replica>> {
        self.node(index)?.replica()
    }

    /// Returns the running replica with the highest applied index.
    pub fn newest_replica(&self) -> Option<Arc<dyn Replica>> {
        self.newest_replica_among(|_| true)
    }

    /// Returns the running replica with the highest applied index among the machines that `include`
    /// selects.
    pub fn newest_replica_among(
        &self,
        include: impl Fn(usize) -> bool,
    ) -> Option<Arc<dyn Replica>> {
        let replicas = (0..self.machine_count())
            .filter(|index| include(*index))
            .filter_map(|index| self.replica(index));
        replicas.max_by_key(|replica| replica.status().applied)
    }

    /// Returns the layout according to the replica with the highest applied index.
    pub fn layout(&self) -> Option<Arc<Layout>> {
        self.newest_replica()?.layout()
    }

    /// Returns a machine's process if it is running.
    pub fn process(&self, index: usize) -> Option<ProcessId> {
        self.machines()[index]
            .running
            .as_ref()
            .map(|running| running.process)
            .filter(|process| self.sim.is_alive(*process))
    }

    /// Returns whether `volume` currently stores `shard`, or `None` if no running node has the
    /// volume open.
    ///
    /// A deleted shard can reappear after a restart if its tombstone was corrupted.
    pub fn has_shard(&self, volume: VolumeId, shard: ShardId) -> Option<bool> {
        let machines = self.machines();
        let running = machines
            .iter()
            .filter_map(|machine| machine.running.as_ref());
        let stores = running.filter_map(|running| running.stores.get()).flatten();
        let store = stores.into_iter().find(|store| store.id() == volume)?;
        Some(!matches!(
            store.store().header(shard),
            Err(pacsvault_volume::Error::NotFound { .. })
        ))
    }

    /// Sets the offset of a machine's wall clock from true time. The offset persists across
    /// restarts.
    pub fn set_wall_offset(&self, index: usize, ahead_millis: i64) {
        self.machines()[index].skew.wall_offset_millis = ahead_millis;
        if let Some(process) = self.process(index) {
            self.sim.set_wall_offset(process, ahead_millis);
        }
    }

    /// Sets the offset of all wall clocks, and confirms the jump as an operator would.
    pub async fn advance_clocks(&self, ahead_millis: i64) {
        const ATTEMPTS_MAX: usize = 30;
        for machine in 0..self.machine_count() {
            self.set_wall_offset(machine, ahead_millis);
        }
        for _ in 0..ATTEMPTS_MAX {
            // The leader learns the new values from the next heartbeats.
            self.sim.wait(Duration::from_secs(2)).await;
            if self
                .propose_to_leader(Command::ConfirmTime(WallMillis(u64::MAX)))
                .await
            {
                return;
            }
        }
    }

    /// Sets the rate error of a machine's monotonic clock, or restores the baseline rate for
    /// `None`. The rate persists across restarts.
    pub fn set_clock_rate(&self, index: usize, rate_ppm: Option<i32>) {
        let rate = {
            let machine = &mut self.machines()[index];
            machine.skew.rate_ppm = rate_ppm.unwrap_or(machine.baseline_skew.rate_ppm);
            machine.skew.rate_ppm
        };
        if let Some(process) = self.process(index) {
            self.sim.set_clock_rate(process, rate);
        }
    }

    /// Restores the baseline skew of a machine's clocks.
    pub fn reset_clocks(&self, index: usize) {
        let baseline = self.machines()[index].baseline_skew.wall_offset_millis;
        self.set_wall_offset(index, baseline);
        self.set_clock_rate(index, None);
    }

    /// Returns whether a machine was stopped or its process has exited.
    pub fn is_down(&self, index: usize) -> bool {
        self.process(index).is_none()
    }

    /// Stops a machine. The machine may already be down.
    pub fn stop(&self, index: usize, mode: StopMode) {
        let (seeds, host, running) = {
            let mut machines = self.machines();
            let machine = &mut machines[index];
            machine.power_loss.schedule(0);
            let seeds: [u64; 2] = self.sim.random(|rng| [rng.bits(), rng.bits()]);
            (seeds, machine.host, machine.running.take())
        };
        let unavailability = if mode == StopMode::Power {
            Unavailability::Silent
        } else {
            Unavailability::ConnectionRefused
        };
        self.net.stop(host, unavailability);
        let already_exited = running
            .as_ref()
            .is_some_and(|running| !self.sim.is_alive(running.process));
        let mut shards_by_volume = running
            .as_ref()
            .filter(|_| !already_exited)
            .map(NodeProcess::stored_shards);
        if let Some(running) = running {
            if self.sim.is_alive(running.process) {
                self.sim.kill(running.process);
            }
            self.sim.with_process(running.process, || drop(running));
        }
        let mut machines = self.machines();
        let machine = &mut machines[index];
        let was_started = shards_by_volume.is_some() || already_exited;
        for volume in machine.volumes.iter_mut().filter(|_| was_started) {
            volume.shards_before_restart = shards_by_volume
                .as_mut()
                .and_then(|shards_by_volume| shards_by_volume.remove(&volume.id));
        }
        // A process that ended on its own, for example at a scheduled power loss, counts as a power
        // loss regardless of `mode`.
        if mode == StopMode::Power || already_exited {
            machine.log.crash(seeds[0]);
            machine.state.crash(seeds[1]);
            machine.history.crash(seeds[0] ^ seeds[1]);
            for (volume, number) in machine.volumes.iter_mut().zip(0_u64..) {
                volume.disk = volume
                    .disk
                    .crash(seeds[0].wrapping_add(number).rotate_left(17));
            }
            for (disk, number) in machine.site_disks.values_mut().zip(0_u64..) {
                *disk = disk.crash(seeds[1].wrapping_add(number).rotate_left(17));
            }
        } else {
            for volume in &mut machine.volumes {
                volume.disk = volume.disk.restart();
            }
            for disk in machine.site_disks.values_mut() {
                *disk = disk.restart();
            }
        }
    }

    /// Stops every node to break reference cycles. Call this at the end of a run.
    pub fn shutdown(&self) {
        for index in 0..self.machine_count() {
            self.stop(index, StopMode::Process);
        }
    }

    /// Starts a machine, unless it is already running or is wiped.
    pub fn start(self: &Arc<Self>, index: usize) {
        if !self.is_down(index) || self.machines()[index].wiped {
            return;
        }
        self.stop(index, StopMode::Process);
        let node = Arc::new(OnceLock::new());
        let stores = Arc::new(OnceLock::new());
        let process = {
            let mut machines = self.machines();
            let machine = &mut machines[index];
            let process = self.sim.start_process(machine.name.as_str(), machine.skew);
            machine.running = Some(NodeProcess {
                process,
                node: Arc::clone(&node),
                stores: Arc::clone(&stores),
            });
            process
        };
        let cluster = Arc::clone(self);
        let task = async move {
            let sim = cluster.sim.clone();
            if let Err(error) = Arc::clone(&cluster)
                .run_node(index, process, &node, &stores)
                .await
            {
                // The process exits, and the supervisor restarts it. Only an injected disk or store
                // error may cause this.
                sim.event("node exited", &[index as u64], || error.clone());
                let expected_errors = [
                    (SIMULATED, "node exited: cannot open its volume"),
                    (
                        OS_ERROR,
                        "node exited: resource exhaustion while opening its volume",
                    ),
                    (INJECTED, "node exited: its store failed during startup"),
                ];
                if let Some((_, reason)) = expected_errors
                    .into_iter()
                    .find(|(text, _)| error.contains(text))
                {
                    sim.hit(reason);
                    std::panic::resume_unwind(Box::new(PowerLost));
                }
                if error.contains(INJECTED) {
                    sim.hit("node exited: injected store failure during startup");
                    std::panic::resume_unwind(Box::new(PowerLost));
                }
                let is_first_exit = cluster.reported_exits.lock().insert(index);
                assert!(
                    !is_first_exit,
                    "machine {index}: the node exited unexpectedly: {error}"
                );
                std::panic::resume_unwind(Box::new(PowerLost));
            }
        };
        self.sim.spawn(process, Box::pin(task));
    }

    /// Starts all machines, initializes the cluster on the first one, and waits until all nodes and
    /// volumes have joined.
    ///
    /// # Errors
    ///
    /// Returns a message if the cluster does not form in time.
    pub async fn initialize(self: &Arc<Self>) -> Result<(), String> {
        (0..self.machine_count()).for_each(|index| self.start(index));
        let operator = self.operator();
        let request = Request::InitCluster(InitCluster {
            profiles: self.scenario.profiles().cloned().collect(),
            client_time: None,
            development_policy: true,
        });
        let mut last_error = String::new();
        for _ in 0..120 {
            let current_layout = self.replica(0).and_then(|replica| replica.layout());
            if current_layout.is_none() {
                let response = operator
                    .call(&self.target(0), request.clone(), Duration::from_secs(10))
                    .await;
                last_error = match response {
                    Ok(Reply::Join(_)) => String::new(),
                    Ok(other) => format!("{other:?}"),
                    Err(error) => error.to_string(),
                };
            }
            let all_joined = current_layout.is_some_and(|layout| {
                layout.nodes.len() == self.machine_count()
                    && layout.volumes.len() == self.volume_count()
            });
            if all_joined && (0..self.machine_count()).all(|index| self.replica(index).is_some()) {
                return Ok(());
            }
            self.sim.wait(Duration::from_millis(500)).await;
        }
        Err(format!("the cluster did not form: {last_error}"))
    }

    /// Makes one attempt to propose `command` to the leader as an operator, and returns whether the
    /// command is known to have succeeded.
    pub async fn propose_to_leader(&self, command: Command) -> bool {
        let leader = (0..self.machine_count())
            .filter_map(|index| Some((index, self.replica(index)?.status())))
            .filter(|(_, status)| status.leader == Some(status.node))
            .max_by_key(|(_, status)| status.term)
            .map(|(index, _)| self.target(index));
        let Some(leader) = leader else {
            return false;
        };
        let origin = Origin::new(
            Principal::Operator("operator".to_owned()),
            RequestId::new(0),
        );
        let proposal = Proposal::new(origin, [command]);
        let response = self
            .operator()
            .invoke(&leader, proposal, PROPOSAL_TIMEOUT)
            .await;
        response.is_ok_and(|outcomes| check_outcomes(&outcomes).is_ok())
    }

    /// Returns a peer in the first site that calls with an operator's identity.
    pub fn operator(&self) -> Arc<dyn Peer> {
        self.net.peer(
            self.operator,
            ProcessId::HARNESS,
            Principal::Operator("operator".to_owned()),
        )
    }
}
