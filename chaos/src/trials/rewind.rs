//! The simulated equivalent of `pacsvault-node recover-catalog --to`.

use std::{collections::BTreeSet, sync::Arc};

use pacsvault_catalog::{Survivors, rewind::RecentShards};
use pacsvault_consensus::{Error, Options, rewind};
use pacsvault_model::{
    catalog::command::{COMMANDS_VERSION, JoinNode},
    ids::WallMillis,
};
use pacsvault_ports::env::SharedEnv;
use pacsvault_service::{Registry, restore_joined_sources};
use pacsvault_simdisk::{SimDisk, kv::SimKvMedia};
use pacsvault_volume::{Options as VolumeOptions, Owner, Store};

use crate::{
    checks::disks::open_crash_images,
    cluster::{Cluster, REWOUND, StopMode},
    env::SimEnv,
    exec::ProcessId,
    probes,
    rng::SimRng,
};

/// The coverage tag of a rewind that has rebuilt shards from their packs.
pub const ORIGINALS_RESTORED: &str = "originals restored from packs";

/// Returns every shard that a power failure would leave on the disks.
pub fn shard_inventory(cluster: &Cluster) -> RecentShards {
    let mut shards = RecentShards::default();
    for (volume, store) in open_crash_images(cluster) {
        for shard in store.iter().flat_map(|store| store.list(None, usize::MAX)) {
            shards.volumes.entry(shard).or_default().push(volume);
        }
    }
    shards
}

/// Powers all machines off, rewinds the cluster without the wiped ones, and starts it again.
///
/// # Errors
///
/// Fails if a node rejects a step of the rewind.
pub fn rewind_cluster(cluster: &Arc<Cluster>, to: WallMillis) -> Result<rewind::Report, Error> {
    cluster.sim.hit(REWOUND);
    (0..cluster.machine_count()).for_each(|index| cluster.stop(index, StopMode::Power));
    let mut request = rewind::Request {
        to,
        points: Vec::new(),
        survivors: Survivors::default(),
        shards: RecentShards::default(),
    };
    let mut candidates = Vec::new();
    let mut machines = cluster.machines();
    for index in 0..machines.len() {
        let member = cluster.member_identity(&machines[index], &machines);
        let machine = &mut machines[index];
        if machine.wiped {
            request.survivors.lost.push(member.name);
            continue;
        }
        let membership = machine.registry.load().ok().flatten();
        let node = membership.expect("the node has joined").node;
        let capacity_bytes = cluster.scenario.tuning.capacity_bytes;
        let volumes = machine.volumes.iter();
        let description = JoinNode {
            name: member.name.clone(),
            incarnation: member.incarnation,
            site: member.site.clone(),
            address: member.address.clone(),
            roles: member.roles,
            volumes: volumes.map(|volume| (volume.id, capacity_bytes)).collect(),
            version: COMMANDS_VERSION,
            key: None,
        };
        request.survivors.nodes.insert(node, description);

        let log = std::mem::take(&mut machine.log).open();
        machine.state = SimKvMedia::new();
        let latency = Arc::clone(&machine.latency);
        let env: SharedEnv = Arc::new(SimEnv::new(
            cluster.sim.clone(),
            ProcessId::HARNESS,
            latency,
        ));
        let Some(history) = cluster.open_history(machine, env) else {
            continue;
        };
        history.begin_timeline(Some(log.as_ref()))?;
        let open_store = |disk: SimDisk| {
            let owner = Owner {
                cluster: member.cluster,
                node: member.name.clone(),
            };
            let mut options = VolumeOptions::new(cluster.sim.random(SimRng::bits));
            options.capacity_bytes = Some(capacity_bytes);
            options.segment_bytes = Some(cluster.scenario.tuning.segment_bytes);
            let (store, _) = Store::open(Arc::new(disk), &owner, options).ok()?;
            Some(Arc::new(store))
        };
        for volume in &mut machine.volumes {
            let Some(store) = probes::without_probes(|| open_store(volume.disk.clone())) else {
                continue;
            };
            let stored = || BTreeSet::from_iter(store.list(None, usize::MAX));
            let before = stored();
            let stores = [store.clone()];
            probes::without_probes(|| restore_joined_sources(&history, &stores, to))?;
            for shard in &stored() - &before {
                cluster.sim.hit(ORIGINALS_RESTORED);
                if let Some(expected) = &mut volume.shards_before_restart {
                    expected.insert(shard);
                }
            }
        }
        if let Some(point) = rewind::find(&history, to)? {
            let options = Options::new(
                node,
                member.cluster,
                member.incarnation,
                member.name.clone(),
                member.site.clone(),
                member.address,
            );
            candidates.push((point.later_entries, index, history, options));
            request.points.push((member.name, member.site, point));
        }
    }
    let (_, index, history, options) = candidates
        .into_iter()
        .max_by_key(|(later_entries, ..)| *later_entries)
        .expect("a node has the point in its history");
    let log = machines[index].log.open();
    let state = machines[index].state.open();
    drop(machines);
    request.shards = shard_inventory(cluster);
    let report = rewind::rewind(&history, options, request, log, state)?;
    cluster.stop(index, StopMode::Power);
    (0..cluster.machine_count()).for_each(|index| cluster.start(index));
    Ok(report)
}
