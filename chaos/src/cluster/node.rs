//! One life of a node: what its main program does, on simulated ports.
//!
//! **Invariants.** Starting runs the code of production: `Store::open`, `Replica`, `Node`. A node that ends by itself
//! has a reason that a fault gave it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
    time::Duration,
};

use pacsvault_catalog::objects;
use pacsvault_governance::{Governance, Guard, Parts};
use pacsvault_model::{ids::VolumeId, layout::Roles, shard::ShardId};
use pacsvault_ports::{
    disk::Disk,
    env::{SharedEnv, blocking},
    peer::{Peer, Principal, Service, Target},
};
use pacsvault_service::{Front, LocalFirst, MemberIdentity, Node, OwnVolume, ReplicaStarter};
use pacsvault_simdisk::SimDisk;
use pacsvault_simkv::INJECTED;
use pacsvault_volume::{Identity, Options as VolumeOptions, Owner, Store, Volume};

use super::{
    Cluster,
    faulty::{Heard, Lie, LyingDisk, LyingPeer, MortalDisk, hasty_sweeper},
    machine::Machine,
    starter::Starter,
};
use crate::{
    env::SimEnv,
    exec::{Life, PowerLost, Sim},
    keys::{NoProvider, keys},
    scenario::{Knobs, PlantedBug, site_name},
};

impl Cluster {
    /// What the node's main does, on simulated ports.
    pub(super) async fn run_node(
        self: Arc<Self>,
        at: usize,
        life: Life,
        slot: &OnceLock<Arc<Node>>,
        opened: &OnceLock<Vec<Arc<Volume>>>,
    ) -> Result<(), String> {
        let (member, env, peer, registry, starter, disks, host) = {
            let machines = self.machines();
            let machine = &machines[at];
            let env: SharedEnv = Arc::new(SimEnv::new(self.sim.clone(), life, Arc::clone(&machine.speed)));
            let remote = self.net.peer(machine.host, life, Principal::Node(machine.name.clone()));
            let local = LocalFirst::new(machine.name.clone(), env.clone(), remote);
            let member = self.member(machine, &machines);
            let starter = self.starter(machine, &member, &env, &local);
            let disks: Vec<(VolumeId, SimDisk)> =
                machine.volumes.iter().map(|volume| (volume.id, volume.disk.clone())).collect();
            (member, env, local, Arc::clone(&machine.registry), starter, disks, machine.host)
        };
        let mut volumes = BTreeMap::new();
        let (mut stores, mut distrusted) = (Vec::new(), Vec::new());
        for (id, disk) in disks {
            let disk = MortalDisk::new(disk, self.hears_deletions(id));
            let (node, incarnation) = (member.name.clone(), member.incarnation);
            let identity = Identity { cluster: self.id, node, incarnation, volume: id };
            let disk: Arc<dyn Disk> = match self.scenario.bug {
                Some(PlantedBug::VolumeAcksBeforeSync) => Arc::new(LyingDisk { inner: disk, lie: Lie::Data }),
                Some(PlantedBug::VolumeForgetsNames) => Arc::new(LyingDisk { inner: disk, lie: Lie::Names }),
                _ => Arc::new(disk),
            };
            let opened = open_volume(disk, identity, env.clone(), self.scenario.knobs.clone()).await;
            let (volume, was_poisoned) = opened.map_err(|error| {
                let cause = std::error::Error::source(&error).map(ToString::to_string).unwrap_or_default();
                format!("volume {id}: {error}: {cause}")
            })?;
            if was_poisoned {
                distrusted.push(id);
            }
            self.check_reopened(at, &volume);
            let volume = Arc::new(volume);
            stores.push(Arc::clone(&volume));
            volumes.insert(id, OwnVolume { volume, capacity_bytes: self.scenario.knobs.capacity_bytes });
        }
        assert!(opened.set(stores.clone()).is_ok(), "volumes are opened once in a life");
        let asks = Arc::new(LyingPeer {
            inner: Arc::clone(&peer) as Arc<dyn Peer>,
            bug: self.scenario.bug,
            sim: self.sim.clone(),
        });
        let name = member.name.clone();
        let node = Node::new(member, env.clone(), asks, registry, starter, volumes, self.scenario.pace.clone());
        node.compress_with(keys());
        for volume in distrusted {
            self.sim.hit("volume distrusted that failed in an earlier life");
            node.volumes().distrust(volume, "a write or sync failed in an earlier life");
        }
        let (service, member) = (Arc::new(Front(Arc::clone(&node))), Arc::clone(&node));
        let (replica, trust) = (Box::new(move || member.replica()), Box::new(NoProvider));
        let governance =
            Governance::new(Parts { name, env, service, replica, peer: peer.clone(), keys: keys(), trust });
        self.sim.spawn(life, Box::pin(Arc::clone(&governance).run()));
        let front: Arc<dyn Service> = Arc::new(Guard(governance));
        peer.attach(&front);
        self.net.serve(host, life, front);
        assert!(slot.set(Arc::clone(&node)).is_ok(), "a slot belongs to one life");
        let sweeper = Arc::clone(&node).run_sweeper(self.scenario.sweep_every);
        self.sim.spawn(life, Box::pin(sweeper));
        if self.scenario.bug == Some(PlantedBug::SweepsAtOnce) {
            self.sim.spawn(life, Box::pin(hasty_sweeper(self.sim.clone(), life, Arc::clone(&node), stores)));
        }
        self.sim.spawn(life, Box::pin(stop_when_fatal(self.sim.clone(), at, life, Arc::clone(&node))));
        node.run().await.map_err(|fault| format!("{}: {fault}", fault.code))
    }

    /// Holds each deletion that volume `id` writes to the logs.
    fn hears_deletions(self: &Arc<Self>, id: VolumeId) -> Heard {
        let cluster = Arc::downgrade(self);
        Arc::new(move |parts| {
            let Some(cluster) = cluster.upgrade() else { return };
            let sealed = |instance| objects::by_instance(cluster.newest()?.view().as_ref(), instance).ok();
            match cluster.logs.deletes(id, parts, sealed) {
                Ok(0) => {}
                Ok(_) => cluster.sim.hit("deletion held to the logs"),
                Err(why) => panic!("volume {id} deletes without a log entry: {why}"),
            }
        })
    }

    /// A volume holds after a restart what it held before, as far as no fault has hurt that: what was deleted stays so.
    fn check_reopened(&self, at: usize, volume: &Volume) {
        let before = {
            let mut machines = self.machines();
            let own = machines[at].volumes.iter_mut().find(|own| own.id == volume.id());
            own.and_then(|own| own.held.take())
        };
        let Some(before) = before else { return };
        let now: BTreeSet<ShardId> = volume.store().list(None, usize::MAX).into_iter().collect();
        if !self.hurt().is_hurt(volume.id()) {
            self.sim.hit("volume compared with what it held before a restart");
        }
        let sound = |shard: &&ShardId| !self.hurt().may_be_hurt(volume.id(), shard.instance);
        if let Some(back) = now.difference(&before).find(sound) {
            panic!("volume {} holds shard {back} after a restart, which was deleted before", volume.id());
        }
        if let Some(lost) = before.difference(&now).find(sound) {
            panic!("volume {} has lost shard {lost} by a restart", volume.id());
        }
    }

    fn member(&self, machine: &Machine, machines: &[Machine]) -> MemberIdentity {
        let join = |other: &Machine| Target { address: self.net.address(other.host), name: Some(other.name.clone()) };
        MemberIdentity {
            cluster: self.id,
            name: machine.name.clone(),
            site: site_name(machine.site),
            address: self.net.address(machine.host),
            roles: Roles { storage: !self.scenario.is_witness(machine.site), voter: true },
            incarnation: machine.incarnation,
            // The first machine is founded; the others ask anybody.
            join: if machine.founder {
                Vec::new()
            } else {
                machines.iter().filter(|other| !other.blank && other.name != machine.name).map(join).collect()
            },
            binary_version: "sim".to_owned(),
            format_version: machine.format,
        }
    }

    fn starter(
        &self,
        machine: &Machine,
        member: &MemberIdentity,
        env: &SharedEnv,
        peer: &Arc<LocalFirst>,
    ) -> Arc<dyn ReplicaStarter> {
        Arc::new(Starter {
            member: member.clone(),
            env: env.clone(),
            peer: Arc::clone(peer) as Arc<dyn Peer>,
            log: machine.log.clone(),
            state: machine.state.clone(),
            fuse: Arc::clone(&machine.fuse),
            logs: Arc::clone(&self.logs),
            scenario: self.scenario.clone(),
        })
    }
}

/// Opens a volume as a node does; formats it when it is empty.
/// And whether it failed in an earlier life.
async fn open_volume(
    disk: Arc<dyn Disk>,
    identity: Identity,
    env: SharedEnv,
    knobs: Knobs,
) -> Result<(Volume, bool), pacsvault_volume::Error> {
    let life = env.random();
    let opening = move || {
        let owner = Owner { cluster: identity.cluster, node: identity.node.clone() };
        let mut options = VolumeOptions::new(life);
        options.capacity_bytes = Some(knobs.capacity_bytes);
        options.segment_bytes = Some(knobs.segment_bytes);
        match Store::open(Arc::clone(&disk), &owner, options.clone()) {
            Err(pacsvault_volume::Error::NotFormatted) => {
                Store::format(disk.as_ref(), &identity)?;
                Store::open(disk, &owner, options)
            }
            opened => opened,
        }
    };
    // The life ends before its own blocking work can be lost.
    let (store, recovery) =
        blocking(env.as_ref(), opening).await.unwrap_or_else(|| std::panic::resume_unwind(Box::new(PowerLost)))?;
    Ok((Volume::new(store, env), recovery.was_poisoned))
}

/// The main stops the process when consensus cannot go on; so does this.
async fn stop_when_fatal(sim: Sim, at: usize, life: Life, node: Arc<Node>) {
    loop {
        sim.sleep(life, Duration::from_millis(100)).await;
        let fatal = node.replica().and_then(|replica| replica.status().fatal);
        if let Some(why) = fatal {
            sim.event("fatal", &[at as u64], || why.clone());
            assert!(why.contains(INJECTED), "machine {at}: consensus stopped, and no fault was injected: {why}");
            sim.hit("process stopped itself after a failed store");
            std::panic::resume_unwind(Box::new(PowerLost));
        }
    }
}
