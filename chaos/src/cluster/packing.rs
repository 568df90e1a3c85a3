//! Observes the packing requests of a node, and lets faults act on them.
//!
//! A switch-over lasts a fraction of a second, so faults at random times would rarely fall between
//! two of its steps. These faults are instead decided for each step.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use pacsvault_model::{
    catalog::Command,
    ids::{Digest, NodeName, VolumeId, WriteId},
    pack::PackCommand,
    shard::ShardId,
    wire::Proposal,
};
use pacsvault_ports::{
    BoxFuture,
    links::Links,
    peer::{GetShard, Peer, Reply, Request, RequestError, Target, VerifyShards},
};

use super::{
    Cluster,
    packing_faults::{PackDefect, PackingStep},
};
use crate::{
    rng::{SimRng, splitmix},
    scenario::Fault,
};

/// The share of packs, per 1,000, that a faulty packer gets wrong.
const DEFECT_PER_MILLE: u64 = 300;

/// Returns the pack command that `proposal` consists of.
pub(super) fn pack_command(proposal: &Proposal) -> Option<PackCommand> {
    match proposal.iter().next() {
        Some(Command::Pack(command)) if proposal.commands.len() == 1 => Some((**command).clone()),
        _ => None,
    }
}

pub(super) fn replace_command(proposal: &mut Proposal, command: PackCommand) {
    proposal.commands = vec![Command::Pack(Box::new(command)).into()];
}

/// The outgoing peer of one node.
pub(super) struct PackingPeer {
    pub inner: Arc<dyn Peer>,
    pub cluster: Weak<Cluster>,
    pub machine: usize,
    pub name: NodeName,
}

impl PackingPeer {
    fn on_proposal(&self, cluster: &Cluster, proposal: &mut Proposal) {
        let faults = &cluster.packing_faults;
        let trace = |action: &str, write_id: WriteId| {
            cluster.sim.event("pack", &[self.machine as u64], || {
                format!("{} {action} pack {write_id}", self.name)
            });
        };
        match pack_command(proposal) {
            Some(PackCommand::Prepare {
                mut commit,
                mut manifest,
            }) => {
                trace("prepares", commit.write_id);
                let defect = *faults
                    .defects()
                    .entry(commit.write_id)
                    .or_insert_with(|| draw_defect(cluster));
                if let Some(defect) = defect {
                    trace(&format!("adds {defect:?} to"), commit.write_id);
                    cluster.sim.hit(Fault::FaultyPacker.coverage_tag());
                    defect.apply(&mut commit, &mut manifest);
                    replace_command(proposal, PackCommand::Prepare { commit, manifest });
                }
                faults.notify(PackingStep::Prepare, self.machine);
            }
            Some(PackCommand::Activate { write_id }) => {
                trace("activates", write_id);
                if cluster.faults_enabled() && !cluster.scenario.is_fault_free() {
                    cluster.sim.hit("packing: activation during faults");
                }
                faults.notify(PackingStep::Activate, self.machine);
            }
            Some(PackCommand::Discard { write_id }) => {
                trace("discards", write_id);
                cluster.sim.hit(match faults.defect_of(write_id) {
                    Some(_) => "packing: defective pack discarded",
                    None => "packing: pack discarded for another reason",
                });
            }
            Some(PackCommand::Import { .. } | PackCommand::Recover { .. }) | None => {}
        }
    }
}

fn draw_defect(cluster: &Cluster) -> Option<PackDefect> {
    let is_enabled = cluster.faults_enabled() && cluster.scenario.has_fault(Fault::FaultyPacker);
    let mut rng = step_rng(cluster, Fault::FaultyPacker);
    (is_enabled && rng.chance(DEFECT_PER_MILLE)).then(|| *rng.pick(&PackDefect::ALL))
}

/// Returns a generator for the decision about `fault` at the current step. Using it does not shift
/// the other draws of the run.
pub fn step_rng(cluster: &Cluster, fault: Fault) -> SimRng {
    let state = cluster.sim.random(|rng| rng.fingerprint());
    SimRng::new(state ^ splitmix(fault as u64))
}

impl PackingPeer {
    /// Records that this node has checked a shard, unless `call` returns only a part of it.
    fn record_read(
        &self,
        cluster: &Cluster,
        location: (VolumeId, ShardId),
        call: BoxFuture<'static, Result<Reply, RequestError>>,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        let name = self.name.clone();
        let logs = Arc::clone(&cluster.logs);
        Box::pin(async move {
            let reply = call.await?;
            if !matches!(&reply, Reply::GetShard(shard) if Digest::of(&shard.data) != shard.header.digest)
            {
                logs.record_shard_read(name, location.0, location.1);
            }
            Ok(reply)
        })
    }
}

impl Peer for PackingPeer {
    fn links(&self) -> Arc<Links> {
        self.inner.links()
    }

    fn call(
        &self,
        target: &Target,
        mut request: Request,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        let Some(cluster) = self.cluster.upgrade() else {
            return self.inner.call(target, request, deadline);
        };
        match &mut request {
            Request::Propose(proposal) => self.on_proposal(&cluster, proposal),
            Request::PutShard(put) if !put.repair => {
                cluster
                    .corruption()
                    .record_write_start(cluster.sim.now(), put.header.id.write_id);
            }
            Request::PutShard(put) => {
                let is_keyless = cluster
                    .scenario
                    .packing
                    .keyless_machines
                    .contains(&self.machine);
                if is_keyless && cluster.logs.is_pack(put.header.id.write_id) {
                    cluster
                        .sim
                        .hit("packing: pack repaired by a node without keys");
                }
            }
            Request::JoinShards(join) => {
                if let Some(destination) = &join.destination {
                    let write_id = destination.id.write_id;
                    cluster
                        .corruption()
                        .record_write_start(cluster.sim.now(), write_id);
                    let is_local = join.pieces.iter().all(|piece| piece.volume == join.volume);
                    cluster.sim.hit(if is_local {
                        "packing: shards joined in place"
                    } else {
                        "packing: shards moved and joined"
                    });
                }
            }
            Request::GetShard(GetShard { volume, id, .. }) => {
                let location = (*volume, *id);
                return self.record_read(
                    &cluster,
                    location,
                    self.inner.call(target, request, deadline),
                );
            }
            Request::VerifyShards(VerifyShards { volume, shards }) => {
                let location = (*volume, shards[0]);
                return self.record_read(
                    &cluster,
                    location,
                    self.inner.call(target, request, deadline),
                );
            }
            _ => {}
        }
        self.inner.call(target, request, deadline)
    }
}
