//! The cluster under test: machines with simulated disks that start, stop, lose power and come back.
//!
//! **Invariants.** A machine is its disks; a running node is a life on them and holds nothing that the disks do not.
//! Starting runs the same code as production: `Store::open`, `Replica`, `Node`. A power loss drops what was not synced on
//! every disk of the machine, by the seed; a process crash drops only the tasks.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use pacsvault_consensus::Replica;
use pacsvault_model::{
    ids::{ClusterId, ProfileName, Uid, VolumeId},
    layout::Layout,
    shard::ShardId,
};
use pacsvault_ports::peer::{InitCluster, Peer, Principal, Reply, Request, Target};
use pacsvault_service::Node;
use pacsvault_simdisk::{REFUSED, SIMULATED};
use pacsvault_simkv::INJECTED;

use self::{
    damage::Part,
    hurt::Hurt,
    log_history::LogHistory,
    machine::{Machine, Running, SimVolume, id_bytes},
};
use crate::{
    exec::{ClockSkew, Life, PowerLost, Sim},
    net::{Absence, HostId, Net},
    scenario::{Scenario, site_letter},
};

pub mod damage;
mod faulty;
pub mod hurt;
pub mod log_history;
pub mod machine;
mod node;
mod starter;
pub mod supervisor;

/// How a machine goes down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// The process ends; the operating system keeps what was written.
    Process,
    /// No power: unsynced bytes are gone, connections time out.
    Power,
}

/// A client process at work, as faults see it.
#[derive(Debug, Clone, Copy)]
pub struct ClientAt {
    /// On the network.
    pub host: HostId,
    /// Where it stands.
    pub site: usize,
    /// Its process.
    pub life: Life,
    /// How its clock is wrong when no fault makes it worse.
    pub skew: ClockSkew,
}

/// All machines and the network between them.
pub struct Cluster {
    /// The world.
    pub sim: Sim,
    /// The network.
    pub net: Arc<Net>,
    /// What was drawn.
    pub scenario: Scenario,
    /// What the logs of all replicas say.
    pub logs: Arc<LogHistory>,
    id: ClusterId,
    machines: Mutex<Vec<Machine>>,
    hurt: Mutex<Hurt>,
    damage: Mutex<damage::Ledger>,
    /// Volumes of machines that were wiped or removed: where they were.
    gone: Mutex<BTreeMap<VolumeId, (usize, usize)>>,
    /// In which profiles people ever wanted the instances of a study, other than their writers'.
    asked: Mutex<BTreeMap<Uid, BTreeSet<ProfileName>>>,
    /// No fault begins any more.
    faults_over: AtomicBool,
    /// Machines whose node has ended by itself: it is told once.
    ended: Mutex<BTreeSet<usize>>,
    clients: Mutex<BTreeMap<HostId, ClientAt>>,
    operator: HostId,
}

impl Cluster {
    /// Builds the machines; none runs yet.
    pub fn new(sim: &Sim, scenario: Scenario) -> Arc<Self> {
        let net = Net::new(sim.clone(), scenario.latency_micros.clone());
        net.plant(scenario.bug);
        let mut machines = Vec::new();
        for site in 0..scenario.sites {
            for number in 0..scenario.nodes_of(site) {
                let name = format!("{}-{number}", site_letter(site));
                let host = net.add_host(&name, site);
                machines.push(Machine::new(sim, host, &scenario, site, &name));
            }
        }
        machines[0].founder = true;
        let sites = machines.iter().map(|machine| machine.site).collect();
        let damage =
            damage::Ledger::new(sites, scenario.profiles().map(|profile| profile.minimum_durability.clone()).collect());
        let operator = net.add_host("operator", 0);
        let id = ClusterId(id_bytes(sim));
        Arc::new(Self {
            sim: sim.clone(),
            net,
            scenario,
            logs: Arc::default(),
            id,
            machines: Mutex::new(machines),
            hurt: Mutex::default(),
            damage: Mutex::new(damage),
            gone: Mutex::default(),
            asked: Mutex::default(),
            faults_over: AtomicBool::new(false),
            ended: Mutex::default(),
            clients: Mutex::default(),
            operator,
        })
    }

    /// The machines, locked: never hold this over an await.
    pub fn machines(&self) -> MutexGuard<'_, Vec<Machine>> {
        self.machines.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Which cluster it is.
    pub fn id(&self) -> ClusterId {
        self.id
    }

    /// Clients at work, which faults may meet.
    pub fn clients(&self) -> Vec<ClientAt> {
        self.clients.lock().unwrap_or_else(PoisonError::into_inner).values().copied().collect()
    }

    /// A client is at work from now on.
    pub fn enter(&self, client: ClientAt) {
        self.clients.lock().unwrap_or_else(PoisonError::into_inner).insert(client.host, client);
    }

    /// The client of `host` is not at work any more.
    pub fn leave(&self, host: HostId) {
        self.clients.lock().unwrap_or_else(PoisonError::into_inner).remove(&host);
    }

    /// What faults have hurt on the disks.
    pub fn hurt(&self) -> MutexGuard<'_, Hurt> {
        self.hurt.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The ledger of damage.
    pub fn damage(&self) -> MutexGuard<'_, damage::Ledger> {
        self.damage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts each volume that lacks its shard of a confirmed staged write as damaged.
    ///
    /// The leader cannot distinguish a shard that never reached a restarted node from one that the disk lost. It therefore
    /// confirms such a write, although the write may be below the minimum durability until it is repaired (ADR 5). If the
    /// write was never acknowledged, no fault accounts for the missing shard, and further damage could destroy the stripe.
    pub fn record_incomplete_writes(&self) {
        for volume in self.logs.take_incomplete_volumes() {
            if let Some((machine, _)) = self.homes().get(&volume) {
                self.damage().record(*machine, Part::Volume(volume));
            }
        }
    }

    /// Whether machine `at` may be lost as a whole, data and log; if so that is booked.
    pub fn may_damage(&self, at: usize) -> bool {
        self.record_incomplete_writes();
        let voters = self.voters();
        self.damage().book(at, Part::Log, voters)
    }

    /// Whether volume `volume` of machine `at` may be damaged for good; if so that is booked.
    pub fn may_damage_volume(&self, at: usize, volume: VolumeId) -> bool {
        self.record_incomplete_writes();
        let allowed = self.damage().book(at, Part::Volume(volume), 0);
        if allowed && self.damage().damaged() > 1 {
            self.sim.hit("damage on several machines, inside the promise");
        }
        allowed
    }

    /// Votes at present, by whoever leads; none while they change or nobody leads.
    pub fn voters(&self) -> usize {
        let statuses = (0..self.count()).filter_map(|at| Some(self.replica(at)?.status()));
        let mut leading = statuses.filter(|status| status.leader == Some(status.node) && !status.joint);
        leading.next().map_or(0, |status| status.voters.len())
    }

    /// People are about to ask for the instances of `study` in this profile.
    pub fn ask(&self, study: &Uid, profile: &ProfileName) {
        let mut asked = self.asked.lock().unwrap_or_else(PoisonError::into_inner);
        asked.entry(study.clone()).or_default().insert(profile.clone());
    }

    /// In which profiles people ever asked for the instances of `study`.
    pub fn asked(&self, study: &Uid) -> BTreeSet<ProfileName> {
        self.asked.lock().unwrap_or_else(PoisonError::into_inner).get(study).cloned().unwrap_or_default()
    }

    /// No fault begins any more; those that have begun go on.
    pub fn end_faults(&self) {
        self.faults_over.store(true, Ordering::Relaxed);
    }

    /// False once [`Cluster::end_faults`] was called.
    pub fn faults_last(&self) -> bool {
        !self.faults_over.load(Ordering::Relaxed)
    }

    /// Machine and site of each volume, also of volumes that are no more.
    pub fn homes(&self) -> BTreeMap<VolumeId, (usize, usize)> {
        let mut homes = self.gone.lock().unwrap_or_else(PoisonError::into_inner).clone();
        for (at, machine) in self.machines().iter().enumerate() {
            homes.extend(machine.volumes.iter().map(|volume| (volume.id, (at, machine.site))));
        }
        homes
    }

    fn lose(&self, at: usize, site: usize, volume: VolumeId) {
        self.gone.lock().unwrap_or_else(PoisonError::into_inner).insert(volume, (at, site));
        self.hurt().distrust(volume);
    }

    /// Empties machine `at`, which is stopped: its node is no more.
    pub fn wipe(&self, at: usize) {
        self.stop(at, Stop::Power);
        let mut machines = self.machines();
        let machine = &mut machines[at];
        machine.blank = true;
        let lost: Vec<VolumeId> = machine.volumes.drain(..).map(|volume| volume.id).collect();
        lost.into_iter().for_each(|volume| self.lose(at, machine.site, volume));
        self.sim.event("wipe", &[at as u64], String::new);
    }

    /// Makes a new node of machine `at`, which was wiped; with the same name, or another.
    pub fn refit(&self, at: usize, same_name: bool) {
        let mut machines = self.machines();
        let machine = &mut machines[at];
        if !machine.blank {
            return;
        }
        let (site, mut host, mut name) = (machine.site, machine.host, machine.name.as_str().to_owned());
        if !same_name {
            name = format!("{}-r{}", site_letter(site), self.sim.random(|rng| rng.below(1 << 40)));
            host = self.net.add_host(&name, site);
        }
        *machine = Machine::new(&self.sim, host, &self.scenario, site, &name);
        self.sim.event("refit", &[at as u64], || name);
    }

    /// Adds a machine to `site`; answers its number. It is stopped.
    pub fn add_machine(&self, site: usize) -> usize {
        let mut machines = self.machines();
        let name = format!("{}-{}", site_letter(site), machines.len() + 10);
        let host = self.net.add_host(&name, site);
        machines.push(Machine::new(&self.sim, host, &self.scenario, site, &name));
        self.damage().add(site);
        machines.len() - 1
    }

    /// Puts an empty disk in place of volume `volume` of machine `at`, which is stopped.
    pub fn replace_volume(&self, at: usize, volume: VolumeId) {
        let mut machines = self.machines();
        let machine = &mut machines[at];
        let Some(place) = machine.volumes.iter().position(|own| own.id == volume) else { return };
        machine.volumes[place] = SimVolume::new(&self.sim, &self.scenario, &machine.fuse);
        self.lose(at, machine.site, volume);
        self.sim.event("replace volume", &[at as u64], || volume.to_string());
    }

    /// How many sites and machines there are.
    pub fn extent(&self) -> (usize, usize) {
        (self.scenario.sites, self.count())
    }

    /// How many machines there are.
    pub fn count(&self) -> usize {
        self.machines().len()
    }

    /// How many volumes they have.
    pub fn volumes(&self) -> usize {
        self.machines().iter().map(|machine| machine.volumes.len()).sum()
    }

    /// Machines of one site.
    pub fn of_site(&self, site: usize) -> Vec<usize> {
        let machines = self.machines();
        (0..machines.len()).filter(|&at| machines[at].site == site).collect()
    }

    /// How to dial machine `at`.
    pub fn target(&self, at: usize) -> Target {
        let machines = self.machines();
        Target { address: self.net.address(machines[at].host), name: Some(machines[at].name.clone()) }
    }

    /// The node of machine `at`, when it runs and has come up.
    pub fn node(&self, at: usize) -> Option<Arc<Node>> {
        let machines = self.machines();
        let running = machines[at].running.as_ref().filter(|running| self.sim.alive(running.life))?;
        running.node.get().cloned()
    }

    /// The replica of machine `at`, when there is one.
    pub fn replica(&self, at: usize) -> Option<Arc<dyn Replica>> {
        self.node(at)?.replica()
    }

    /// The replica that has applied most.
    pub fn newest(&self) -> Option<Arc<dyn Replica>> {
        self.newest_of(|_| true)
    }

    /// The replica that has applied most of those on machines that are `wanted`.
    pub fn newest_of(&self, wanted: impl Fn(usize) -> bool) -> Option<Arc<dyn Replica>> {
        let replicas = (0..self.count()).filter(|at| wanted(*at)).filter_map(|at| self.replica(at));
        replicas.max_by_key(|replica| replica.status().applied)
    }

    /// The layout, as the replica that has applied most knows it.
    pub fn layout(&self) -> Option<Arc<Layout>> {
        self.newest()?.layout()
    }

    /// The life of machine `at`, when it runs.
    pub fn life(&self, at: usize) -> Option<Life> {
        self.machines()[at].running.as_ref().map(|running| running.life).filter(|life| self.sim.alive(*life))
    }

    /// Whether the running node that has `volume` finds `shard` on it; nothing when none runs. What it has deleted may be back
    /// after its next start, when rot has taken the tombstone.
    pub fn finds(&self, volume: VolumeId, shard: ShardId) -> Option<bool> {
        let machines = self.machines();
        let running = machines.iter().filter_map(|machine| machine.running.as_ref());
        let stores = running.filter_map(|running| running.stores.get()).flatten();
        let store = stores.into_iter().find(|store| store.id() == volume)?;
        Some(!matches!(store.store().header(shard), Err(pacsvault_volume::Error::NotFound { .. })))
    }

    /// The wall clock of machine `at` shows so much more than the true one, also after a restart.
    pub fn set_wall(&self, at: usize, ahead_millis: i64) {
        self.machines()[at].skew.wall_offset_millis = ahead_millis;
        if let Some(life) = self.life(at) {
            self.sim.jump_wall(life, ahead_millis);
        }
    }

    /// The monotonic clock of machine `at` runs at another rate, also after a restart; `None`: at its usual one.
    pub fn set_rate(&self, at: usize, rate_ppm: Option<i32>) {
        let rate = {
            let machine = &mut self.machines()[at];
            machine.skew.rate_ppm = rate_ppm.unwrap_or(machine.usual.rate_ppm);
            machine.skew.rate_ppm
        };
        if let Some(life) = self.life(at) {
            self.sim.set_rate(life, rate);
        }
    }

    /// The clocks of machine `at` are as wrong as they always are, and no more.
    pub fn set_clocks_right(&self, at: usize) {
        let usual = self.machines()[at].usual.wall_offset_millis;
        self.set_wall(at, usual);
        self.set_rate(at, None);
    }

    /// True when machine `at` is stopped, or its life has ended by itself.
    pub fn is_down(&self, at: usize) -> bool {
        self.life(at).is_none()
    }

    /// Stops machine `at`; fine if it is down already.
    pub fn stop(&self, at: usize, how: Stop) {
        let (seeds, host, running) = {
            let mut machines = self.machines();
            let machine = &mut machines[at];
            machine.fuse.light(0);
            let seeds: [u64; 2] = self.sim.random(|rng| [rng.bits(), rng.bits()]);
            (seeds, machine.host, machine.running.take())
        };
        let absence = if how == Stop::Power { Absence::Silent } else { Absence::Refuses };
        self.net.stop(host, absence);
        let planned = running.as_ref().is_some_and(|running| !self.sim.alive(running.life));
        let mut held = running.as_ref().filter(|_| !planned).map(Running::held);
        if let Some(running) = running {
            if self.sim.alive(running.life) {
                self.sim.kill(running.life);
            }
            self.sim.within(running.life, || drop(running));
        }
        let mut machines = self.machines();
        let machine = &mut machines[at];
        let lived = held.is_some() || planned;
        for volume in machine.volumes.iter_mut().filter(|_| lived) {
            volume.held = held.as_mut().and_then(|held| held.remove(&volume.id));
        }
        // A life that ended by a fuse lost its power then, whatever it is stopped as now.
        if how == Stop::Power || planned {
            machine.log.crash(seeds[0]);
            machine.state.crash(seeds[1]);
            for (volume, number) in machine.volumes.iter_mut().zip(0_u64..) {
                volume.disk = volume.disk.crash(seeds[0].wrapping_add(number).rotate_left(17));
            }
        } else {
            for volume in &mut machine.volumes {
                volume.disk = volume.disk.restart();
            }
        }
    }

    /// Lets go of every node, so that nothing keeps the world alive in a cycle. Call at the end of a run.
    pub fn end(&self) {
        for at in 0..self.count() {
            self.stop(at, Stop::Process);
        }
    }

    /// Starts machine `at`; fine if it runs.
    pub fn start(self: &Arc<Self>, at: usize) {
        if !self.is_down(at) || self.machines()[at].blank {
            return;
        }
        self.stop(at, Stop::Process);
        let (node, stores) = (Arc::new(OnceLock::new()), Arc::new(OnceLock::new()));
        let life = {
            let mut machines = self.machines();
            let machine = &mut machines[at];
            let life = self.sim.begin_life(machine.name.as_str(), machine.skew);
            machine.running = Some(Running { life, node: Arc::clone(&node), stores: Arc::clone(&stores) });
            life
        };
        let cluster = Arc::clone(self);
        let task = async move {
            let sim = cluster.sim.clone();
            if let Err(why) = Arc::clone(&cluster).run_node(at, life, &node, &stores).await {
                // The process exits; the supervisor tries again. Only a disk or store that refuses a call is a reason.
                sim.event("node ended", &[at as u64], || why.clone());
                let known = [
                    (SIMULATED, "node ended by itself: its volume cannot be opened"),
                    (REFUSED, "node ended by itself: too short of something to open its volume"),
                    (INJECTED, "node ended by itself: its store failed while it started"),
                ];
                if let Some((_, reason)) = known.into_iter().find(|(text, _)| why.contains(text)) {
                    sim.hit(reason);
                    std::panic::resume_unwind(Box::new(PowerLost));
                }
                if why.contains(INJECTED) {
                    sim.hit("node ended by itself: a store failed while it started");
                    std::panic::resume_unwind(Box::new(PowerLost));
                }
                let first = cluster.ended.lock().unwrap_or_else(PoisonError::into_inner).insert(at);
                assert!(!first, "machine {at}: its node ended by itself: {why}");
                std::panic::resume_unwind(Box::new(PowerLost));
            }
        };
        self.sim.spawn(life, Box::pin(task));
    }

    /// Founds the cluster on the first machine and waits until every machine is a member.
    ///
    /// # Errors
    /// It did not come up in time.
    pub async fn found(self: &Arc<Self>) -> Result<(), String> {
        (0..self.count()).for_each(|at| self.start(at));
        let operator = self.operator();
        let request =
            Request::InitCluster(InitCluster { profiles: self.scenario.profiles().cloned().collect(), asked_at: None });
        let mut last = String::new();
        for _ in 0..120 {
            let known = self.replica(0).and_then(|replica| replica.layout());
            if known.is_none() {
                let answer = operator.call(&self.target(0), request.clone(), Duration::from_secs(10)).await;
                last = match answer {
                    Ok(Reply::Join(_)) => String::new(),
                    Ok(other) => format!("{other:?}"),
                    Err(fault) => fault.to_string(),
                };
            }
            let complete = known
                .is_some_and(|layout| layout.nodes.len() == self.count() && layout.volumes.len() == self.volumes());
            if complete && (0..self.count()).all(|at| self.replica(at).is_some()) {
                return Ok(());
            }
            self.sim.wait(Duration::from_millis(500)).await;
        }
        Err(format!("the cluster did not form: {last}"))
    }

    /// A peer for administration, at the first site.
    pub fn operator(&self) -> Arc<dyn Peer> {
        self.net.peer(self.operator, Life::HARNESS, Principal::Operator("operator".to_owned()))
    }
}
