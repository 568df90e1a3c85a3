//! Keeps the cluster's record of this member up to date: its address, roles, volumes, version
//! and certificate key.
//!
//! A member that knows no leader contacts the other nodes, because its own address or theirs may
//! have changed. Each contacted node forwards the registration to the leader.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use pacsvault_catalog::node_keys;
use pacsvault_model::{
    catalog::{
        Command, Outcome, Rejection,
        command::{COMMANDS_VERSION, JoinNode},
    },
    ids::{Digest, LayoutVersion},
};
use pacsvault_ports::{
    env::{SharedEnv, tick},
    peer::{Class, ErrorCode, Freshness, GetStatus, Peer, PeerExt, RequestError, Target},
    task,
};
use parking_lot::Mutex;

use crate::{identity::MemberIdentity, slots::ReplicaSlot, volumes::LocalVolumes};

/// The pause between two attempts to join or to register.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout of one join request.
pub(crate) const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of a status probe. Cluster initialization proceeds without the seeds that do not
/// respond in time.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// How often the node checks that its record in the layout is up to date.
const REGISTRATION_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The number of members to which a registration is sent concurrently.
const REGISTRATION_FANOUT: usize = 3;

/// Registers this node with the leader.
pub(crate) struct Registrar {
    identity: Arc<MemberIdentity>,
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    replica: Arc<ReplicaSlot>,
    volumes: Arc<LocalVolumes>,
    /// The digest of the public key in this node's current certificate.
    key: Mutex<Option<Digest>>,
}

impl Registrar {
    pub(crate) fn new(
        identity: Arc<MemberIdentity>,
        env: SharedEnv,
        peer: Arc<dyn Peer>,
        replica: Arc<ReplicaSlot>,
        volumes: Arc<LocalVolumes>,
    ) -> Self {
        Self {
            identity,
            env,
            peer,
            replica,
            volumes,
            key: Mutex::default(),
        }
    }

    pub(crate) fn set_key(&self, key: Digest) {
        *self.key.lock() = Some(key);
    }

    fn key(&self) -> Option<Digest> {
        *self.key.lock()
    }

    /// Returns the command that describes this node when it joins or registers again.
    pub(crate) fn join_command(&self) -> JoinNode {
        let identity = &self.identity;
        JoinNode {
            name: identity.name.clone(),
            incarnation: identity.incarnation,
            site: identity.site.clone(),
            address: identity.address.clone(),
            roles: identity.roles,
            volumes: self
                .volumes
                .all()
                .iter()
                .map(|(id, local)| (*id, local.capacity_bytes))
                .collect(),
            version: COMMANDS_VERSION,
            key: self.key(),
        }
    }

    /// Registers this node, and then starts a task that keeps the registration up to date.
    pub(crate) async fn register(self: &Arc<Self>) {
        self.register_with_retry().await;
        self.env.spawn(task::background(
            "registration",
            maintain_registration(self.env.clone(), Arc::downgrade(self)),
        ));
    }

    /// Fails if this node is already running at the address that the cluster has recorded for it,
    /// which means that this process was started from a copy of its disk.
    ///
    /// Two processes with the same identity would receive each other's messages, and each would
    /// lack the data that the other has acknowledged.
    pub(crate) async fn check_not_duplicate(&self) -> Result<(), RequestError> {
        let identity = &self.identity;
        let layout = self.replica.get().and_then(|replica| replica.layout());
        let members = layout.iter().flat_map(|layout| layout.nodes.values());
        let at_other_address = members.filter(|node| {
            node.incarnation == identity.incarnation && node.address != identity.address
        });
        for node in at_other_address {
            // The target has no name, because a request addressed to this node's name would be
            // served in process.
            let target = Target {
                address: node.address.clone(),
                name: None,
            };
            let response = self.peer.invoke(&target, GetStatus, PROBE_TIMEOUT).await;
            // A node that has moved may still be reachable at its old address. Its status then
            // contains the new address, so it is not mistaken for a duplicate.
            if matches!(response, Ok(status) if status.address == node.address && status.name == identity.name)
            {
                let text = format!(
                    "node {} is already running at {}, so this data directory is a copy; stop one \
                     of the two nodes. A cloned machine must join under a new name, with an empty \
                     data_dir and empty volumes",
                    identity.name, node.address
                );
                return Err(RequestError::new(
                    Class::Reject,
                    ErrorCode::NodeIdentityMismatch,
                    text,
                ));
            }
        }
        Ok(())
    }

    /// Returns the layout's version if the layout's record of this node is outdated.
    fn outdated_layout_version(&self) -> Option<LayoutVersion> {
        let replica = self.replica.get()?;
        let layout = replica.layout()?;
        let actual = self.join_command();
        let recorded = layout
            .nodes
            .values()
            .find(|node| node.incarnation == actual.incarnation)?;
        let volumes_match = actual.volumes.iter().all(|(id, capacity_bytes)| {
            layout.volumes.get(id).is_some_and(|volume| {
                volume.node == recorded.id && volume.capacity_bytes == *capacity_bytes
            })
        });
        let node_matches = (&recorded.address, recorded.roles, recorded.version)
            == (&actual.address, actual.roles, actual.version);
        let key_matches = actual.key.is_none_or(|key| {
            node_keys::is_registered(replica.view().as_ref(), recorded.id, key).unwrap_or(false)
        });
        (!node_matches || !volumes_match || !key_matches).then_some(layout.version)
    }

    /// Registers the current address, volumes and version, and retries until the cluster accepts or
    /// permanently rejects them.
    async fn register_with_retry(&self) {
        loop {
            match self.try_register().await {
                Ok(()) => return,
                Err(error) => {
                    tracing::debug!(error = %error, "cannot register this node with the leader yet")
                }
            }
            self.env.sleep(RETRY_INTERVAL).await;
        }
    }

    fn is_leaderless(&self) -> bool {
        self.replica
            .get()
            .is_some_and(|replica| replica.status().current_leader().is_none())
    }

    /// Returns the addresses at which other members may be reachable: the configured seeds and the
    /// addresses in the layout.
    fn known_peers(&self) -> Vec<Target> {
        let layout = self.replica.get().and_then(|replica| replica.layout());
        let peers = layout
            .iter()
            .flat_map(|layout| layout.nodes.values())
            .filter(|node| {
                node.state != pacsvault_model::layout::NodeState::Removed
                    && node.name != self.identity.name
            });
        let members = peers.map(|node| Target {
            address: node.address.clone(),
            name: Some(node.name.clone()),
        });
        let candidates = self
            .identity
            .join
            .iter()
            .cloned()
            .chain(members)
            .filter(|target| target.address != self.identity.address);
        candidates
            .map(|target| (target.address.clone(), target))
            .collect::<BTreeMap<_, _>>()
            .into_values()
            .collect()
    }

    /// Probes `seeds` to find members whose address has changed. Without a leader, the log cannot
    /// distribute their new addresses.
    async fn discover_moved_members(&self, seeds: &[Target]) {
        let probes = seeds.iter().map(|seed| async move {
            let Ok(status) = self.peer.invoke(seed, GetStatus, PROBE_TIMEOUT).await else {
                return;
            };
            let Some(replica) = self.replica.get() else {
                return;
            };
            let Some(layout) = replica.layout() else {
                return;
            };
            let member = status
                .node
                .and_then(|id| layout.nodes.get(&id))
                .filter(|node| node.name == status.name);
            let Some(node) = member.filter(|node| node.address != seed.address) else {
                return;
            };
            // The seed may be an address that all members share, such as a load balancer. Use it
            // for this member only if the member's recorded address does not respond.
            let recorded_target = Target {
                address: node.address.clone(),
                name: Some(node.name.clone()),
            };
            if self
                .peer
                .invoke(&recorded_target, GetStatus, PROBE_TIMEOUT)
                .await
                .is_err()
            {
                replica.record_address(node.id, &seed.address);
            }
        });
        futures::future::join_all(probes).await;
    }

    /// Sends the registration to other members, which forward it to the leader.
    async fn forward_registration(&self, peers: &[Target]) -> Result<(), RequestError> {
        let mut last_error = RequestError::new(
            Class::Retry,
            ErrorCode::NoLeader,
            "no leader is known, and there is no other node to contact",
        );
        for batch in peers.chunks(REGISTRATION_FANOUT) {
            let requests = batch.iter().map(|target| {
                Box::pin(self.peer.invoke(target, self.join_command(), JOIN_TIMEOUT))
            });
            match futures::future::select_ok(requests).await {
                Ok(_) => {
                    pacsvault_model::sometimes!("recovery: leaderless member rejoined the cluster");
                    return Ok(());
                }
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    async fn try_register(&self) -> Result<(), RequestError> {
        if self.is_leaderless() {
            let seeds = &self.identity.join;
            let peers = self.known_peers();
            let discovery = self.discover_moved_members(seeds);
            let registration = self.forward_registration(&peers);
            let ((), result) = futures::future::join(discovery, registration).await;
            return result.or_else(|error| {
                if error.class != Class::Reject {
                    return Err(error);
                }
                tracing::error!(code = %error.code, error = %error, "cluster rejected the registration of this node");
                Ok(())
            });
        }
        let outcomes = self
            .replica
            .require()?
            .propose_own(vec![Command::JoinNode(self.join_command())])
            .await?;
        if let Some(Outcome::Rejected(rejection @ Rejection::ClusterState(_))) = outcomes.first() {
            // The cluster is still being initialized.
            return Err(RequestError::new(
                Class::Retry,
                ErrorCode::NotMember,
                rejection.to_string(),
            ));
        }
        if let Some(Outcome::Rejected(rejection)) = outcomes.first() {
            // The catalog has a conflicting record for this node's name or one of its volumes. An
            // operator must resolve the conflict.
            tracing::error!(reason = %rejection, "cluster rejected the registration of this node");
        }
        Ok(())
    }
}

/// Registers the node again whenever it has no leader or its record in the layout is outdated.
///
/// The record can become outdated if a registration from an earlier run of the process, possibly of
/// an older version, was delayed and is applied last.
async fn maintain_registration(env: SharedEnv, registrar: Weak<Registrar>) {
    let mut last_attempt = None;
    loop {
        tick(env.as_ref(), REGISTRATION_CHECK_INTERVAL).await;
        let Some(registrar) = registrar.upgrade() else {
            return;
        };
        if registrar.is_leaderless() {
            // Once the leader has the current address, it will contact this node.
            drop(registrar.try_register().await);
            continue;
        }
        let command = registrar.join_command();
        let Some(version) = registrar
            .outdated_layout_version()
            .filter(|version| last_attempt != Some((*version, command.clone())))
        else {
            continue;
        };
        // The record may only appear outdated because this replica is lagging.
        let Ok(replica) = registrar.replica.require() else {
            continue;
        };
        if replica.wait(Freshness::Linearizable).await.is_err()
            || registrar.outdated_layout_version() != Some(version)
        {
            continue;
        }
        pacsvault_model::sometimes!("recovery: node updated its outdated registration");
        tracing::info!("cluster has outdated information about this node; registering again");
        if registrar.try_register().await.is_ok() {
            // The registration was accepted, or it will be rejected again until the layout or the
            // certificate changes.
            last_attempt = Some((version, command));
        }
    }
}
