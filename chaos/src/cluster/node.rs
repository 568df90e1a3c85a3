//! The simulated equivalent of the node binary's `main` function.
//!
//! # Invariants
//!
//! - A node starts through the production code: `Store::open`, `Replica` and `Node`.
//! - A node exits on its own only because of an injected fault.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
    time::Duration,
};

use pacsvault_catalog::objects;
use pacsvault_consensus::history::History;
use pacsvault_governance::{Governance, GovernanceParts, Guard};
use pacsvault_health::ProbeOptions;
use pacsvault_keys::Keys;
use pacsvault_model::{ids::VolumeId, layout::Roles, policy::Policy, shard::ShardId};
use pacsvault_ports::{
    disk::Disk,
    env::{SharedEnv, blocking},
    peer::{Peer, Principal, Service, Target},
};
use pacsvault_service::{
    Dispatcher, LocalVolume, LoopbackPeer, MemberIdentity, Node, ReplicaStarter,
};
use pacsvault_simdisk::{SimDisk, kv::INJECTED};
use pacsvault_volume::{Identity, Options as VolumeOptions, Owner, Store, Volume};

use super::{
    Cluster, REWOUND,
    health_bugs::with_health_bug,
    machine::Machine,
    packing::PackingPeer,
    packing_bugs::{run_packing_bug, with_packing_bug},
    site_stores,
    starter::SimReplicaStarter,
    wrappers::{
        CheckedDisk, FaultyPeer, SkippedSync, SyncSkippingDisk, WriteObserver, run_premature_gc,
    },
};
use crate::{
    env::SimEnv,
    exec::{PowerLost, ProcessId, Sim},
    keys::{StubTrust, keys},
    scenario::{PlantedBug, Tuning, site_name},
};

impl Cluster {
    /// Opens the machine's volumes and runs its node as `process`. The node is published in
    /// `node_slot` and the volumes in `volumes_slot`.
    pub(super) async fn run_node(
        self: Arc<Self>,
        index: usize,
        process: ProcessId,
        node_slot: &OnceLock<Arc<Node>>,
        volumes_slot: &OnceLock<Vec<Arc<Volume>>>,
    ) -> Result<(), String> {
        let (member, env, peer, registry, starter, disks, host) = {
            let machines = self.machines();
            let machine = &machines[index];
            let sim_env = SimEnv::new(self.sim.clone(), process, Arc::clone(&machine.latency));
            let env: SharedEnv = Arc::new(sim_env.clone());
            let remote =
                self.net
                    .peer(machine.host, process, Principal::Node(machine.name.clone()));
            let local = LoopbackPeer::new(machine.name.clone(), env.clone(), remote);
            let member = self.member_identity(machine, &machines);
            let starter = self.starter(machine, &member, &sim_env, &local);
            let disks: Vec<(VolumeId, SimDisk, SharedEnv)> = machine
                .volumes
                .iter()
                .map(|volume| {
                    (
                        volume.id,
                        volume.disk.clone(),
                        sim_env.for_disk(&volume.stall),
                    )
                })
                .collect();
            (
                member,
                env,
                local,
                Arc::clone(&machine.registry),
                starter,
                disks,
                machine.host,
            )
        };
        let mut volumes = BTreeMap::new();
        let mut stores = Vec::new();
        for (id, disk, volume_env) in disks {
            let disk = CheckedDisk::new(disk, self.deletion_checker(id));
            let node = member.name.clone();
            let incarnation = member.incarnation;
            let identity = Identity {
                cluster: self.id,
                node,
                incarnation,
                volume: id,
            };
            let disk: Arc<dyn Disk> = match self.scenario.bug {
                Some(PlantedBug::VolumeAcksBeforeSync) => Arc::new(SyncSkippingDisk {
                    inner: disk,
                    skipped: SkippedSync::Data,
                }),
                Some(PlantedBug::VolumeSkipsDirectorySync) => Arc::new(SyncSkippingDisk {
                    inner: disk,
                    skipped: SkippedSync::Directory,
                }),
                _ => Arc::new(disk),
            };
            let result =
                open_volume(disk, identity, volume_env, self.scenario.tuning.clone()).await;
            let volume = result.map_err(|error| {
                let cause = std::error::Error::source(&error)
                    .map(ToString::to_string)
                    .unwrap_or_default();
                format!("volume {id}: {error}: {cause}")
            })?;
            self.check_reopened(index, &volume);
            let volume = Arc::new(volume);
            stores.push(Arc::clone(&volume));
            volumes.insert(
                id,
                LocalVolume {
                    volume,
                    capacity_bytes: self.scenario.tuning.capacity_bytes,
                },
            );
        }
        if member.roles.object_store {
            let (id, volume) = self.open_object_volume(index, &env).await?;
            volumes.insert(id, volume);
        }
        assert!(
            volumes_slot.set(stores.clone()).is_ok(),
            "a process opens its volumes only once"
        );
        let outgoing = Arc::new(FaultyPeer {
            inner: with_health_bug(&self, peer.clone()),
            bug: self.scenario.bug,
            sim: self.sim.clone(),
        });
        let stores_shards = member.roles.stores_shards();
        let name = member.name.clone();
        let outgoing = Arc::new(PackingPeer {
            inner: with_packing_bug(&self, outgoing),
            cluster: Arc::downgrade(&self),
            machine: index,
            name: name.clone(),
        });
        let node = Node::new(member, env.clone(), outgoing, registry, starter, volumes);
        let packing = &self.scenario.packing;
        let packing_keys = if packing.keyless_machines.contains(&index) {
            Keys::none()
        } else {
            keys()
        };
        node.set_packing_keys(packing_keys);
        node.skip_initial_policy();
        let site_disks = self.machines()[index].site_disks.clone();
        let isolation = site_stores::start(&self.scenario, &site_disks, &node, &env, peer.clone())?;
        let service = Arc::new(Dispatcher(Arc::clone(&node)));
        let replica_owner = Arc::clone(&node);
        let replica = Box::new(move || replica_owner.replica());
        let local_volumes = Arc::clone(node.volumes());
        let free_bytes = Box::new(move || local_volumes.client_free_bytes());
        let trust = Box::new(StubTrust);
        let governance = Governance::new(GovernanceParts {
            name,
            env,
            service,
            replica,
            free_bytes,
            peer: peer.clone(),
            keys: if stores_shards { keys() } else { Keys::none() },
            trust,
            isolation,
            fallback_policy: Policy::development().into(),
            weak_settings: Vec::new(),
        });
        self.sim
            .spawn(process, Box::pin(Arc::clone(&governance).run()));
        self.sim
            .spawn(process, Box::pin(Arc::clone(&governance).run_jobs(None)));
        let guarded_service: Arc<dyn Service> = Arc::new(Guard(governance));
        peer.attach(&guarded_service);
        self.net.serve(host, process, guarded_service);
        assert!(
            node_slot.set(Arc::clone(&node)).is_ok(),
            "a process creates only one node"
        );
        let probes = node.health().run(self.probe_options());
        self.sim.spawn(process, Box::pin(probes));
        let garbage_collector = Arc::clone(&node).run_garbage_collector(self.scenario.gc_interval);
        self.sim.spawn(process, Box::pin(garbage_collector));
        let sweeper = Arc::clone(&node).run_erasure_sweeper();
        self.sim.spawn(process, Box::pin(sweeper));
        if let Some(PlantedBug::Packing(bug)) = self.scenario.bug {
            let task = run_packing_bug(Arc::clone(&self), index, stores.clone(), bug);
            self.sim.spawn(process, Box::pin(task));
        }
        if self.scenario.bug == Some(PlantedBug::PrematureGarbageCollection) {
            self.sim.spawn(
                process,
                Box::pin(run_premature_gc(
                    self.sim.clone(),
                    process,
                    Arc::clone(&node),
                    stores,
                )),
            );
        }
        self.sim.spawn(
            process,
            Box::pin(stop_when_fatal(
                self.sim.clone(),
                index,
                process,
                Arc::clone(&node),
            )),
        );
        node.run()
            .await
            .map_err(|error| format!("{}: {error}", error.code))
    }

    /// Returns the production settings in health and self-healing trials. In other runs, the probes
    /// are scaled down like the objects, which makes them too small to measure throughput.
    fn probe_options(&self) -> ProbeOptions {
        let mut options = ProbeOptions::default();
        if self.scenario.health_trial.is_none() && self.scenario.healing_trial.is_none() {
            options.payload_bytes = 2 << 10;
            options.min_throughput_bytes_per_s = 0;
        }
        options
    }

    /// Returns an observer that panics if volume `id` writes a deletion that no log entry
    /// authorizes.
    fn deletion_checker(self: &Arc<Self>, id: VolumeId) -> WriteObserver {
        let cluster = Arc::downgrade(self);
        Arc::new(move |parts| {
            let Some(cluster) = cluster.upgrade() else {
                return;
            };
            let lookup_version = |write_id| {
                let view = cluster.newest_replica()?.view();
                let version = objects::by_write_id(view.as_ref(), write_id).ok()?;
                // The shards of a duplicate belong to no version.
                let is_reported =
                    pacsvault_catalog::is_deduplicated(view.as_ref(), write_id).ok()?;
                let is_duplicate = cluster.logs.is_duplicate(write_id, is_reported);
                (version.is_some() || !is_duplicate).then_some(version)
            };
            match cluster.logs.check_write(id, parts, lookup_version) {
                Ok(0) => {}
                Ok(_) => cluster.sim.hit("deletion checked against the logs"),
                Err(reason) => panic!("volume {id} deletes without a log entry: {reason}"),
            }
        })
    }

    /// Checks that a restart has neither lost a shard nor restored a deleted one, except for shards
    /// that a fault may have corrupted.
    fn check_reopened(&self, index: usize, volume: &Volume) {
        let before = {
            let mut machines = self.machines();
            let sim_volume = machines[index]
                .volumes
                .iter_mut()
                .find(|sim_volume| sim_volume.id == volume.id());
            sim_volume.and_then(|sim_volume| sim_volume.shards_before_restart.take())
        };
        let Some(before) = before else { return };
        let after: BTreeSet<ShardId> = volume.store().list(None, usize::MAX).into_iter().collect();
        if !self.corruption().is_corrupted(volume.id()) {
            self.sim.hit("volume contents compared across a restart");
        }
        let is_intact = |shard: &&ShardId| {
            !self
                .corruption()
                .may_affect_write(volume.id(), shard.write_id)
        };
        if let Some(shard) = after.difference(&before).find(is_intact) {
            panic!(
                "volume {} contains shard {shard} after a restart, which was deleted before",
                volume.id()
            );
        }
        if let Some(shard) = before.difference(&after).find(is_intact) {
            panic!("volume {} lost shard {shard} during a restart", volume.id());
        }
    }

    pub(crate) fn member_identity(
        &self,
        machine: &Machine,
        machines: &[Machine],
    ) -> MemberIdentity {
        let to_target = |other: &Machine| Target {
            address: self.net.address(other.host),
            name: Some(other.name.clone()),
        };
        MemberIdentity {
            cluster: self.id,
            name: machine.name.clone(),
            site: site_name(machine.site),
            address: self.net.address(machine.host),
            roles: Roles {
                storage: !self.scenario.is_witness(machine.site),
                voter: true,
                object_store: self.scenario.is_object_store(machine.site),
            },
            incarnation: machine.incarnation,
            // The cluster is initialized on the first machine. The others may join through any
            // machine.
            join: if machine.is_initial_node {
                Vec::new()
            } else {
                machines
                    .iter()
                    .filter(|other| !other.wiped && other.name != machine.name)
                    .map(to_target)
                    .collect()
            },
            binary_version: "sim".to_owned(),
        }
    }

    /// Opens the history of a machine, unless it stores no shards.
    pub(crate) fn open_history(&self, machine: &Machine, env: SharedEnv) -> Option<Arc<History>> {
        let scenario = &self.scenario;
        if scenario.is_witness(machine.site) && !scenario.is_object_store(machine.site) {
            return None;
        }
        let history = History::open(machine.history.mount(), env, scenario.recovery_window);
        Some(history.expect("the history opens after any crash"))
    }

    fn starter(
        &self,
        machine: &Machine,
        member: &MemberIdentity,
        env: &SimEnv,
        peer: &Arc<LoopbackPeer>,
    ) -> Arc<dyn ReplicaStarter> {
        Arc::new(SimReplicaStarter {
            member: member.clone(),
            env: env.for_disk(&machine.catalog_stall),
            log_env: env.for_disk(&machine.log_stall),
            peer: Arc::clone(peer) as Arc<dyn Peer>,
            log: machine.log.clone(),
            state: machine.state.clone(),
            history: self.open_history(machine, env.for_disk(&machine.catalog_stall)),
            power_loss: Arc::clone(&machine.power_loss),
            log_history: Arc::clone(&self.logs),
            scenario: self.scenario.clone(),
        })
    }
}

/// Opens a volume, formatting it first if it is empty.
async fn open_volume(
    disk: Arc<dyn Disk>,
    identity: Identity,
    env: SharedEnv,
    tuning: Tuning,
) -> Result<Volume, pacsvault_volume::Error> {
    let run_id = env.random();
    let open_store = move || {
        let owner = Owner {
            cluster: identity.cluster,
            node: identity.node.clone(),
        };
        let mut options = VolumeOptions::new(run_id);
        options.capacity_bytes = Some(tuning.capacity_bytes);
        options.segment_bytes = Some(tuning.segment_bytes);
        match Store::open(Arc::clone(&disk), &owner, options.clone()) {
            Err(pacsvault_volume::Error::NotFormatted) => {
                Store::format(disk.as_ref(), &identity)?;
                Store::open(disk, &owner, options)
            }
            result => result,
        }
    };
    // Blocking work is dropped only when its process ends.
    let (store, _) = blocking(env.as_ref(), open_store)
        .await
        .unwrap_or_else(|| std::panic::resume_unwind(Box::new(PowerLost)))?;
    Ok(Volume::new(store, env))
}

/// Ends the process after a fatal consensus error, as the node binary does. Only an injected fault
/// may cause such an error, and only a rewind may cause a restart with an empty log.
async fn stop_when_fatal(sim: Sim, index: usize, process: ProcessId, node: Arc<Node>) {
    loop {
        sim.sleep(process, Duration::from_millis(100)).await;
        if let Some(status) = node.replica().map(|replica| replica.status())
            && let Some(reason) = status.fatal
        {
            sim.event("fatal", &[index as u64], || reason.clone());
            assert!(
                reason.contains(INJECTED)
                    || (status.reset_pending && sim.hits().contains_key(REWOUND)),
                "machine {index}: consensus stopped, and no fault was injected: {reason}"
            );
            sim.hit("process stopped itself after a failed store");
            std::panic::resume_unwind(Box::new(PowerLost));
        }
    }
}
