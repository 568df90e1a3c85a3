//! The planted bugs in the switch-over from the originals to a pack.
//!
//! They act on the requests and the volumes of a node, so they need no change to production code.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use pacsvault_catalog::packs::{self, queue};
use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::{Command, Error, View, command::GovernanceCommand},
    ids::{NodeName, ObjectScope, WriteId},
    pack::PackCommand,
    shard::DurableShard,
};
use pacsvault_ports::{
    BoxFuture,
    peer::{Peer, Reply, Request, RequestError, Target},
};
use pacsvault_volume::Volume;

use super::{
    Cluster,
    packing::{pack_command, replace_command},
};
use crate::scenario::{PackingBug, PlantedBug};

/// The interval at which a node with a bug looks for packs. It is shorter than a verification.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Adds the scenario's bug to the outgoing peer of a node, if the bug acts on requests.
pub(super) fn with_packing_bug(cluster: &Cluster, inner: Arc<dyn Peer>) -> Arc<dyn Peer> {
    match cluster.scenario.bug {
        Some(PlantedBug::Packing(
            bug @ (PackingBug::InvalidPackActivated | PackingBug::ActivationBelowTarget),
        )) => Arc::new(LenientPeer { inner, bug }),
        _ => inner,
    }
}

/// The peer of a node that activates the packs that it should discard.
struct LenientPeer {
    inner: Arc<dyn Peer>,
    bug: PackingBug,
}

impl Peer for LenientPeer {
    fn call(
        &self,
        target: &Target,
        mut request: Request,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        if let Request::PutShard(put) = &request
            && self.bug == PackingBug::ActivationBelowTarget
            && !put.repair
            && usize::from(put.header.id.shard.0) >= put.header.code.data()
        {
            // PLANTED BUG: the pack is readable, but it has no parity.
            let durable = DurableShard {
                id: put.header.id,
                volume: put.volume,
                digest: put.header.digest,
                epoch: 0,
            };
            return Box::pin(std::future::ready(Ok(Reply::PutShard(durable))));
        }
        if let Request::Propose(proposal) = &mut request
            && let Some(PackCommand::Discard { write_id }) = pack_command(proposal)
        {
            // PLANTED BUG: the result of the verification is ignored.
            replace_command(proposal, PackCommand::Activate { write_id });
        }
        self.inner.call(target, request, deadline)
    }
}

/// Runs the part of `bug` that acts on the catalog or on the volumes of a machine.
pub(super) async fn run_packing_bug(
    cluster: Arc<Cluster>,
    machine: usize,
    volumes: Vec<Arc<Volume>>,
    bug: PackingBug,
) {
    let name = cluster.machines()[machine].name.clone();
    let mut switching = BTreeSet::new();
    loop {
        cluster.sim.wait(POLL_INTERVAL).await;
        let Some(replica) = cluster.replica(machine) else {
            continue;
        };
        match bug {
            PackingBug::ActivationUnverified => activate_pending(&replica, &name).await,
            PackingBug::ReleaseAtPrepare => {
                let originals = sources_of_pending_packs(replica.view().as_ref());
                delete_writes(&replica, &volumes, originals.unwrap_or_default()).await;
            }
            PackingBug::LivePackFreed => {
                let rewrites = queue::rewrites(replica.view().as_ref(), None, usize::MAX);
                let packs = rewrites
                    .unwrap_or_default()
                    .iter()
                    .map(|rewrite| rewrite.pack_id)
                    .collect();
                delete_writes(&replica, &volumes, packs).await;
            }
            PackingBug::DeletedMemberReturns => {
                let pending = packs::pending(replica.view().as_ref()).unwrap_or_default();
                let studies: BTreeSet<ObjectScope> =
                    pending.into_iter().map(|pack| pack.study).collect();
                for study in &switching - &studies {
                    // PLANTED BUG: the switch-over forgets which versions were deleted.
                    cluster
                        .propose_to_leader(GovernanceCommand::Restore(study).into())
                        .await;
                }
                switching = studies;
            }
            PackingBug::InvalidPackActivated | PackingBug::ActivationBelowTarget => return,
        }
    }
}

async fn activate_pending(replica: &Arc<dyn Replica>, node: &NodeName) {
    let pending = packs::pending(replica.view().as_ref()).unwrap_or_default();
    for pack in pending {
        if pack.packer != *node {
            // PLANTED BUG: this node has not read the pack.
            let activate = PackCommand::Activate {
                write_id: pack.write_id,
            };
            drop(
                replica
                    .propose_own(vec![Command::Pack(Box::new(activate))])
                    .await,
            );
        }
    }
}

fn sources_of_pending_packs(view: &dyn View) -> Result<BTreeSet<WriteId>, Error> {
    let mut sources = BTreeSet::new();
    for pending in packs::pending(view)? {
        if let Some((_, manifest)) = packs::pending_pack(view, pending.write_id)? {
            sources.extend(manifest.members.iter().filter_map(|member| member.source));
        }
    }
    Ok(sources)
}

async fn delete_writes(
    replica: &Arc<dyn Replica>,
    volumes: &[Arc<Volume>],
    writes: BTreeSet<WriteId>,
) {
    if writes.is_empty() {
        return;
    }
    let authority = replica.status().applied;
    for volume in volumes {
        let mut shards = volume.store().list(None, usize::MAX);
        shards.retain(|shard| writes.contains(&shard.write_id));
        if !shards.is_empty() {
            // PLANTED BUG: versions still depend on these shards.
            drop(volume.delete(shards, authority).await);
        }
    }
}
