//! Keeps the cluster's record of this member up to date: its address, roles, volumes and version.
//!
//! **Invariants.** A member that knows no leader contacts the other nodes, because its own address or theirs may have
//! changed. Each contacted node forwards the registration to the leader.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use pacsvault_model::{
    catalog::{Command, Outcome, Rejection, command::JoinNode},
    ids::LayoutVersion,
};
use pacsvault_ports::{
    env::{SharedEnv, tick},
    peer::{Class, ErrorCode, Freshness, GetStatus, Peer, PeerExt, RequestError, Target},
};

use crate::{identity::MemberIdentity, slots::ReplicaSlot, volumes::LocalVolumes};

/// The pause between two attempts to join or to register.
pub(crate) const RETRY_EVERY: Duration = Duration::from_millis(500);
/// How long one try to join may take.
pub(crate) const JOIN_DEADLINE: Duration = Duration::from_secs(10);
/// How long a seed may take to say whether it is a member before a cluster is founded without its answer.
pub(crate) const PROBE_DEADLINE: Duration = Duration::from_secs(2);

/// Pause between two looks whether the cluster knows this node as it is.
const KNOWN_EVERY: Duration = Duration::from_secs(5);
/// How many members are asked at once to pass an introduction on.
const ASKED_AT_ONCE: usize = 3;

/// Registers this node with the leader.
pub(crate) struct Registrar {
    identity: Arc<MemberIdentity>,
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    replica: Arc<ReplicaSlot>,
    volumes: Arc<LocalVolumes>,
}

impl Registrar {
    pub(crate) fn new(
        identity: Arc<MemberIdentity>,
        env: SharedEnv,
        peer: Arc<dyn Peer>,
        replica: Arc<ReplicaSlot>,
        volumes: Arc<LocalVolumes>,
    ) -> Self {
        Self { identity, env, peer, replica, volumes }
    }

    /// What this node says of itself when it joins or returns.
    pub(crate) fn introduction(&self) -> JoinNode {
        let identity = &self.identity;
        JoinNode {
            name: identity.name.clone(),
            incarnation: identity.incarnation,
            site: identity.site.clone(),
            address: identity.address.clone(),
            roles: identity.roles,
            volumes: self.volumes.iter().map(|(id, own)| (*id, own.capacity_bytes)).collect(),
            version: identity.format_version,
        }
    }

    /// Registers this node, and then starts a task that keeps the registration up to date.
    pub(crate) async fn register(self: &Arc<Self>) {
        self.introduce().await;
        self.env.spawn(Box::pin(stay_known(self.env.clone(), Arc::downgrade(self))));
    }

    /// Registers this node through `seeds`, and learns which members are at those addresses.
    pub(crate) async fn register_via(&self, seeds: &[Target]) -> Result<(), RequestError> {
        futures::future::join(self.look_for_members(seeds), self.introduce_through(seeds)).await.1
    }

    /// Refuses when this very node serves where the cluster knows it: a copy of its disk was started beside it. Two under one name would
    /// take each other's messages, and what one of them acknowledged the other would deny.
    pub(crate) async fn refuse_to_run_twice(&self) -> Result<(), RequestError> {
        let identity = &self.identity;
        let layout = self.replica.get().and_then(|replica| replica.layout());
        let known = layout.iter().flat_map(|layout| layout.nodes.values());
        let elsewhere =
            known.filter(|node| node.incarnation == identity.incarnation && node.address != identity.address);
        for node in elsewhere {
            // Without a name: what is meant for this node does not leave the process.
            let there = Target { address: node.address.clone(), name: None };
            let answer = self.peer.ask(&there, GetStatus, PROBE_DEADLINE).await;
            // A node that moved may still be reached where it was, and says where it is.
            if matches!(answer, Ok(status) if status.address == node.address && status.name == identity.name) {
                let text = format!(
                    "node {} is already running at {}, so this data directory is a copy; stop one of the two nodes. A \
                     cloned machine must join under a new name, with an empty data_dir and empty volumes",
                    identity.name, node.address
                );
                return Err(RequestError::new(Class::Reject, ErrorCode::DuplicateNode, text));
            }
        }
        Ok(())
    }

    /// The version of the layout, when it has this node otherwise than it is.
    fn known_otherwise(&self) -> Option<LayoutVersion> {
        let layout = self.replica.get()?.layout()?;
        let own = self.introduction();
        let known = layout.nodes.values().find(|node| node.incarnation == own.incarnation)?;
        let volumes = own.volumes.iter().all(|(id, capacity_bytes)| {
            layout.volumes.get(id).is_some_and(|one| one.node == known.id && one.capacity_bytes == *capacity_bytes)
        });
        let same = (&known.address, known.roles, known.version) == (&own.address, own.roles, own.version);
        (!same || !volumes).then_some(layout.version)
    }

    /// Tells the cluster the present address, volumes and version, until it has them.
    async fn introduce(&self) {
        loop {
            match self.introduce_once().await {
                Ok(()) => return,
                Err(fault) => tracing::debug!(error = %fault, "cannot register this node with the leader yet"),
            }
            self.env.sleep(RETRY_EVERY).await;
        }
    }

    fn hears_nobody(&self) -> bool {
        self.replica.get().is_some_and(|replica| replica.status().present_leader().is_none())
    }

    /// Where other members may be: what is configured, and what the layout says.
    fn acquaintances(&self) -> Vec<Target> {
        let layout = self.replica.get().and_then(|replica| replica.layout());
        let others = layout.iter().flat_map(|layout| layout.nodes.values()).filter(|node| {
            node.state != pacsvault_model::layout::NodeState::Removed && node.name != self.identity.name
        });
        let known = others.map(|node| Target { address: node.address.clone(), name: Some(node.name.clone()) });
        let all = self.identity.join.iter().cloned().chain(known).filter(|one| one.address != self.identity.address);
        all.map(|one| (one.address.clone(), one)).collect::<BTreeMap<_, _>>().into_values().collect()
    }

    /// Learns which members are at these addresses: without a leader, the log cannot tell who has moved.
    async fn look_for_members(&self, seeds: &[Target]) {
        let asked = seeds.iter().map(|seed| async move {
            let Ok(status) = self.peer.ask(seed, GetStatus, PROBE_DEADLINE).await else { return };
            let Some((replica, layout)) = self.replica.get().and_then(|one| Some((one.clone(), one.layout()?))) else {
                return;
            };
            let known = status.node.and_then(|id| layout.nodes.get(&id)).filter(|node| node.name == status.name);
            let Some(node) = known.filter(|node| node.address != seed.address) else { return };
            // An address of all members, behind which one of them answers, is nobody's own.
            let own = Target { address: node.address.clone(), name: Some(node.name.clone()) };
            if self.peer.ask(&own, GetStatus, PROBE_DEADLINE).await.is_err() {
                replica.met(node.id, &seed.address);
            }
        });
        futures::future::join_all(asked).await;
    }

    /// Has others pass on to the leader where this member is and what it has.
    async fn introduce_through(&self, others: &[Target]) -> Result<(), RequestError> {
        let mut last = RequestError::new(
            Class::Retry,
            ErrorCode::NoLeader,
            "no leader is known, and there is no other node to contact",
        );
        for some in others.chunks(ASKED_AT_ONCE) {
            let asked = some.iter().map(|one| Box::pin(self.peer.ask(one, self.introduction(), JOIN_DEADLINE)));
            match futures::future::select_ok(asked).await {
                Ok(_) => {
                    pacsvault_model::sometimes!("recovery: member without a leader found the cluster");
                    return Ok(());
                }
                Err(fault) => last = fault,
            }
        }
        Err(last)
    }

    async fn introduce_once(&self) -> Result<(), RequestError> {
        if self.hears_nobody() {
            let (seeds, others) = (&self.identity.join, self.acquaintances());
            let passed = futures::future::join(self.look_for_members(seeds), self.introduce_through(&others)).await.1;
            return passed.or_else(|fault| {
                if fault.class != Class::Reject {
                    return Err(fault);
                }
                tracing::error!(code = %fault.code, error = %fault, "cluster rejected the registration of this node");
                Ok(())
            });
        }
        let outcomes = self.replica.require()?.propose_own(vec![Command::JoinNode(self.introduction())]).await?;
        if let Some(Outcome::Rejected(why @ Rejection::ClusterState(_))) = outcomes.first() {
            // It is being founded.
            return Err(RequestError::new(Class::Retry, ErrorCode::NotMember, why.to_string()));
        }
        if let Some(Outcome::Rejected(why)) = outcomes.first() {
            // An operator must act: the log has another view of this name or of one of its volumes.
            tracing::error!(reason = %why, "cluster rejected the registration of this node");
        }
        Ok(())
    }
}

/// Introduces the node again whenever the cluster has another picture of it: what an earlier life of it said, of an older
/// version perhaps, may have been under way for long, and come last.
async fn stay_known(env: SharedEnv, registrar: Weak<Registrar>) {
    let mut tried = None;
    loop {
        tick(env.as_ref(), KNOWN_EVERY).await;
        let Some(registrar) = registrar.upgrade() else { return };
        if registrar.hears_nobody() {
            // Who is found so is heard soon after.
            drop(registrar.introduce_once().await);
            continue;
        }
        let Some(version) = registrar.known_otherwise().filter(|version| tried != Some(*version)) else { continue };
        // Perhaps only this replica is behind.
        let Ok(replica) = registrar.replica.require() else { continue };
        if replica.wait(Freshness::Linearizable).await.is_err() || registrar.known_otherwise() != Some(version) {
            continue;
        }
        pacsvault_model::sometimes!("recovery: cluster told again what a node is like");
        tracing::info!("cluster has outdated information about this node; registering again");
        if registrar.introduce_once().await.is_ok() {
            // Accepted, or refused for as long as the layout stays so.
            tried = Some(version);
        }
    }
}
