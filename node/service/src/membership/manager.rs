//! Initializes a cluster, joins one, or rejoins one after a restart.
//!
//! # Invariants
//!
//! - The node ID is stored durably before the replica starts with it, and never changes for a data
//!   directory. After a crash before that point, the node repeats its request with the same
//!   incarnation and receives the same ID. The catalog rejects a node whose incarnation differs
//!   from the one registered under its name.
//! - A node that may have been admitted to a cluster never initializes one. It stores the address
//!   of a seed (a node through which it joins) before it sends a join request there, and removes
//!   the address only when the request has certainly had no effect.
//! - A node with volumes from an earlier data directory joins only a cluster that knows them, and
//!   initializes none. Garbage collection would otherwise delete their shards.
//! - A cluster is initialized only at an operator's request, with the profiles of that request. A
//!   node that crashed during initialization waits for the operator to repeat the request.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use pacsvault_model::{
    catalog::{
        Command, Outcome, Rejection,
        command::{GovernanceCommand, JoinNode},
    },
    ids::{DisplayDuration, LogIndex, NodeId, VolumeId, WallMillis},
    layout::Profile,
    origin::Origin,
    policy::Policy,
    wire::Proposal,
};
use pacsvault_ports::{
    env::SharedEnv,
    peer::{
        Class, ErrorCode, Freshness, GetStatus, JoinResult, Peer, PeerExt, Principal, RequestError,
        Target,
    },
};

use super::{
    registration::{JOIN_TIMEOUT, PROBE_TIMEOUT, RETRY_INTERVAL, Registrar},
    registry::{Membership, MembershipOrigin, Registry},
};
use crate::{identity::MemberIdentity, launcher::Launcher, slots::ReplicaSlot};

/// The maximum difference between the clocks of this node and of the client that initializes the
/// cluster.
const INIT_CLOCK_SKEW_MAX_MILLIS: u64 = 3_600_000;
/// The ID of the node that initializes a cluster. The catalog assigns 2, 3 and so on to the nodes
/// that join.
const FIRST_NODE_ID: NodeId = NodeId(1);

/// The membership state that a seed node reports in its status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SeedState {
    /// The seed is a member of a cluster.
    Member,
    /// The seed has an ID but knows no voters yet, because it is initializing a cluster or
    /// starting.
    Starting,
    /// The seed does not belong to a cluster, or is this node itself.
    NotMember,
}

/// Whether an earlier join request to the same seed has an unknown outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum JoinAttempt {
    /// No earlier request to this seed can have taken effect.
    First,
    /// An earlier request may already have admitted this node.
    Repeated,
}

/// Makes this node a member of a cluster, and admits other nodes.
pub(crate) struct MembershipManager {
    identity: Arc<MemberIdentity>,
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    registry: Arc<dyn Registry>,
    replica: Arc<ReplicaSlot>,
    launcher: Arc<Launcher>,
    registrar: Arc<Registrar>,
    /// Held while the node becomes a member, so that it becomes a member only once.
    join_lock: tokio::sync::Mutex<()>,
    /// Write-locked during cluster initialization. Status responses check this lock to report that
    /// an initialization is in progress.
    init_lock: tokio::sync::RwLock<()>,
    /// Whether a cluster that this node initializes starts without a stored policy.
    skips_initial_policy: AtomicBool,
}

impl MembershipManager {
    pub(crate) fn new(
        identity: Arc<MemberIdentity>,
        env: SharedEnv,
        peer: Arc<dyn Peer>,
        registry: Arc<dyn Registry>,
        replica: Arc<ReplicaSlot>,
        launcher: Arc<Launcher>,
        registrar: Arc<Registrar>,
    ) -> Self {
        Self {
            join_lock: tokio::sync::Mutex::new(()),
            init_lock: tokio::sync::RwLock::new(()),
            skips_initial_policy: AtomicBool::new(false),
            identity,
            env,
            peer,
            registry,
            replica,
            launcher,
            registrar,
        }
    }

    /// See [`Node::skip_initial_policy`](crate::Node::skip_initial_policy).
    pub(crate) fn skip_initial_policy(&self) {
        self.skips_initial_policy.store(true, Ordering::Relaxed);
    }

    /// Returns the ID that this node has stored, or is about to take by initializing a cluster.
    pub(crate) fn claimed_id(&self) -> Option<NodeId> {
        let stored = self.registry.load().ok().flatten();
        stored
            .map(|membership| membership.node)
            .or_else(|| self.initializing_id())
    }

    /// Returns whether this node belongs to a cluster, even if its stores are still being opened.
    pub(crate) fn is_member(&self) -> bool {
        self.replica.get().is_some() || matches!(self.registry.load(), Ok(Some(_)))
    }

    /// Returns the response that identifies this node as member `node`.
    pub(crate) fn join_response(&self, node: NodeId) -> JoinResult {
        JoinResult {
            node,
            cluster: self.identity.cluster,
            incarnation: self.identity.incarnation,
        }
    }

    /// Rejoins the cluster, joins it for the first time, or waits for its initialization. Completes
    /// when the node is a member and is registered with its current address and volumes.
    pub(crate) async fn run(&self) -> Result<(), RequestError> {
        if let Some(membership) = self.registry.load()? {
            self.check_cluster(&membership)?;
            {
                // The lock excludes an operator who repeats `cluster create` concurrently.
                let _join_guard = self.join_lock.lock().await;
                if self.replica.get().is_none() {
                    self.launcher.start(membership.node).await?;
                }
            }
            self.registrar.check_not_duplicate().await?;
            let replica = self.replica.require()?;
            let status = replica.status();
            let is_rejoining = status.missing_up_to.is_some() || status.storage.is_replacement;
            if membership.origin == MembershipOrigin::Initialized
                && replica.layout().is_none()
                && !is_rejoining
            {
                tracing::warn!(
                    "this node has no catalog yet; if cluster initialization was interrupted, run \
                     `pacsvault cluster create` again"
                );
            }
        }
        let mut last_message = String::new();
        while self.replica.get().is_none() {
            if let Err(error) = self.try_join().await {
                if error.class == Class::Reject {
                    return Err(error);
                }
                // Log each new cause once. An operator may have to fix it, and would otherwise not
                // see why the node is waiting.
                if error.message != last_message {
                    tracing::warn!(code = %error.code, error = %error, "cannot join the cluster yet; retrying");
                    last_message.clone_from(&error.message);
                }
            }
            if self.replica.get().is_none() {
                self.env.sleep(RETRY_INTERVAL).await;
            }
        }
        self.registrar.register().await;
        Ok(())
    }

    fn check_cluster(&self, membership: &Membership) -> Result<(), RequestError> {
        if membership.cluster == self.identity.cluster {
            return Ok(());
        }
        let text = format!(
            "the data directory belongs to cluster {}, but the certificate belongs to cluster {}; \
             use the correct certificate or an empty data directory",
            membership.cluster, self.identity.cluster
        );
        Err(RequestError::new(
            Class::Reject,
            ErrorCode::NodeIdentityMismatch,
            text,
        ))
    }

    /// Rejects initialization if the clocks of this node and the client differ too much.
    ///
    /// One of the two clocks is then wrong. This node's clock would become the time of the new
    /// cluster, which can never move backward.
    pub(crate) fn check_clock(&self, client_time: Option<WallMillis>) -> Result<(), RequestError> {
        let local_time = self.env.wall();
        match client_time
            .map(|time| time.0.abs_diff(local_time.0))
            .filter(|skew_millis| *skew_millis > INIT_CLOCK_SKEW_MAX_MILLIS)
        {
            None => Ok(()),
            Some(skew_millis) => {
                let text = format!(
                    "cannot initialize the cluster: the clocks of this node and the client differ \
                     by {}; correct the wrong clock and try again",
                    DisplayDuration(skew_millis)
                );
                Err(RequestError::new(Class::Reject, ErrorCode::ClockSkew, text))
            }
        }
    }

    /// Initializes a new cluster with this node as its only member. It is safe to retry.
    pub(crate) async fn init_cluster(
        &self,
        caller: Principal,
        profiles: &[Profile],
        policy: Policy,
    ) -> Result<NodeId, RequestError> {
        if profiles.is_empty() {
            let (code, text) = (ErrorCode::InvalidArgument, "a cluster needs a profile");
            return Err(RequestError::new(Class::Reject, code, text));
        }
        // Holding the lock until the end prevents a concurrent join.
        let _join_guard = self.join_lock.lock().await;
        // Status responses report the initialization from this point on, before this node probes
        // its seeds. If two nodes that can reach each other as seeds initialize concurrently, at
        // least one therefore sees the other and aborts.
        let _init_guard = self.init_lock.write().await;
        self.check_can_initialize().await?;
        if self.replica.get().is_none() {
            let membership = Membership {
                node: FIRST_NODE_ID,
                cluster: self.identity.cluster,
                origin: MembershipOrigin::Initialized,
            };
            self.registry.save(&membership)?;
            self.launcher.start(FIRST_NODE_ID).await?;
        }
        self.finish_initialization(caller, profiles, policy).await?;
        Ok(FIRST_NODE_ID)
    }

    /// Returns the ID that this node is about to take, while it is initializing a cluster.
    /// Reporting the ID stops other nodes from initializing one.
    fn initializing_id(&self) -> Option<NodeId> {
        self.init_lock.try_read().is_err().then_some(FIRST_NODE_ID)
    }

    /// Fails if this node belongs or may belong to a cluster, or if one of its seeds belongs to the
    /// cluster or is initializing it.
    async fn check_can_initialize(&self) -> Result<(), RequestError> {
        let already_member = |text: String| {
            Err(RequestError::new(
                Class::Reject,
                ErrorCode::AlreadyMember,
                text,
            ))
        };
        // A member that has not received the log yet has no layout. Only the registry shows that it
        // has joined.
        let has_joined = self
            .registry
            .load()?
            .is_some_and(|membership| membership.origin == MembershipOrigin::Joined);
        if has_joined
            || self
                .replica
                .get()
                .is_some_and(|replica| replica.layout().is_some())
        {
            return already_member(
                "this node already belongs to a cluster; run `pacsvault status` to see it"
                    .to_owned(),
            );
        }
        if let Some(volume) = self.inherited_volumes().first() {
            return already_member(format!(
                "volume {volume} of this node belongs to an existing cluster; join that cluster, \
                 or see docs/runbooks/catalog-lost.md"
            ));
        }
        if let Some(seed) = self.registry.pending_joins()?.first() {
            return already_member(format!(
                "this node has sent a join request to {seed} and may already be a member of that \
                 cluster; wait for it to join, or empty its data directory to initialize a \
                 different cluster"
            ));
        }
        let probes = self
            .identity
            .join
            .iter()
            .map(|seed| async move { (seed, self.probe_seed(seed, PROBE_TIMEOUT).await) });
        for (seed, seed_state) in futures::future::join_all(probes).await {
            match seed_state {
                Ok(SeedState::Member) => {
                    return already_member(format!(
                        "{} is already a member of this cluster; join the cluster instead of \
                         initializing it",
                        seed.address
                    ));
                }
                Ok(SeedState::Starting) => {
                    // This error must not claim that a cluster exists, because the other node may
                    // abort as well.
                    let text = format!(
                        "{} is initializing this cluster or starting as a member, and this node \
                         will join it automatically; if no cluster forms, run `pacsvault cluster \
                         create` again",
                        seed.address
                    );
                    return Err(RequestError::new(Class::Retry, ErrorCode::NotMember, text));
                }
                Ok(SeedState::NotMember) | Err(_) => {}
            }
        }
        Ok(())
    }

    /// Queries the membership state of `seed`. The query has no side effects.
    async fn probe_seed(
        &self,
        seed: &Target,
        timeout: Duration,
    ) -> Result<SeedState, RequestError> {
        let status = self.peer.invoke(seed, GetStatus, timeout).await?;
        // A seed can be another address of this node, such as the load balancer of its site.
        if status.name == self.identity.name && status.address == self.identity.address {
            return Ok(SeedState::NotMember);
        }
        Ok(match status.node {
            Some(_) if status.voters.is_empty() => SeedState::Starting,
            Some(_) => SeedState::Member,
            None => SeedState::NotMember,
        })
    }

    async fn finish_initialization(
        &self,
        caller: Principal,
        profiles: &[Profile],
        policy: Policy,
    ) -> Result<(), RequestError> {
        let replica = self.replica.require()?;
        if replica.status().last_log == LogIndex(0) {
            match replica.initialize().await {
                // `last_log` is 0 both for an empty log and for a log with only its first entry. If
                // an earlier initialization was interrupted right after writing that entry,
                // continue it.
                Err(error) if error.code == ErrorCode::AlreadyMember => {}
                result => result?,
            }
        }
        let init = Command::InitCluster {
            cluster: self.identity.cluster,
            profiles: profiles.to_vec(),
            default_profile: profiles[0].name.clone(),
        };
        let origin = Origin {
            principal: caller,
            ..replica.origin()
        };
        let mut commands = vec![init, Command::JoinNode(self.registrar.join_command())];
        if !self.skips_initial_policy.load(Ordering::Relaxed) {
            commands.extend(Command::activate_newest_version());
            commands.push(GovernanceCommand::SetPolicy(policy).into());
        }
        let outcomes = replica.propose(Proposal::new(origin, commands)).await?;
        match outcomes.get(1) {
            Some(Outcome::Joined(node)) if *node == FIRST_NODE_ID => Ok(()),
            Some(Outcome::Rejected(rejection)) => Err(RequestError::new(
                Class::Reject,
                ErrorCode::Rejected,
                rejection.to_string(),
            )),
            other => Err(RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                format!("unexpected outcome of cluster initialization: {other:?}"),
            )),
        }
    }

    async fn try_join(&self) -> Result<(), RequestError> {
        let mut last_error = RequestError::new(
            Class::Retry,
            ErrorCode::NotMember,
            "no addresses are configured in `join`",
        );
        for seed in &self.identity.join {
            match self.join_at(seed).await {
                Ok(()) => return Ok(()),
                Err(error) if error.class == Class::Reject => return Err(error),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    async fn join_at(&self, seed: &Target) -> Result<(), RequestError> {
        // Join requests go only to members, so that nodes that are waiting for initialization do
        // not record each other as pending joins. An existing record is kept even if the seed
        // reports that it is not a member, because a member that is still starting can report the
        // same.
        if self.probe_seed(seed, JOIN_TIMEOUT).await? != SeedState::Member {
            let text = format!("{} is not a member of the cluster yet", seed.address);
            return Err(RequestError::new(Class::Retry, ErrorCode::NotMember, text));
        }
        self.check_inherited_volumes(seed).await?;
        let Some(attempt) = self.record_pending_join(seed).await? else {
            return Ok(());
        };
        let error = match self
            .peer
            .invoke(seed, self.registrar.join_command(), JOIN_TIMEOUT)
            .await
        {
            Ok(JoinResult {
                node,
                cluster,
                incarnation,
            }) if cluster == self.identity.cluster && incarnation == self.identity.incarnation => {
                let _join_guard = self.join_lock.lock().await;
                if self.replica.get().is_none() {
                    self.registry.save(&Membership {
                        node,
                        cluster,
                        origin: MembershipOrigin::Joined,
                    })?;
                    self.launcher.start(node).await?;
                }
                return Ok(());
            }
            Ok(_) => RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                "the join response is for a different node",
            ),
            Err(error) => error,
        };
        // Remove the record only if the error class shows that this attempt had no effect, and
        // there is no earlier attempt whose response was lost.
        if attempt == JoinAttempt::First
            && matches!(error.class, Class::Retry | Class::Reject | Class::Exhausted)
        {
            self.clear_pending_join(seed).await?;
        }
        Err(error)
    }

    fn inherited_volumes(&self) -> Vec<VolumeId> {
        self.launcher.volumes.inherited(self.identity.incarnation)
    }

    /// Fails unless the cluster of `seed` knows the volumes from this node's earlier data directory.
    async fn check_inherited_volumes(&self, seed: &Target) -> Result<(), RequestError> {
        let mut unknown = self.inherited_volumes();
        if !unknown.is_empty() {
            let request = Freshness::Linearizable;
            let layout = self.peer.invoke(seed, request, JOIN_TIMEOUT).await?;
            unknown.retain(|volume| !layout.volumes.contains_key(volume));
        }
        let Some(volume) = unknown.first() else {
            return Ok(());
        };
        let text = format!(
            "cannot join the cluster: its catalog does not know volume {volume}, which may hold \
             the data of another cluster; configure an empty directory, or see \
             docs/runbooks/catalog-lost.md"
        );
        Err(RequestError::new(
            Class::Reject,
            ErrorCode::JoinRejected,
            text,
        ))
    }

    /// Durably records that a join request is about to be sent to `seed`. Returns `None` if this
    /// node has become a member in the meantime.
    async fn record_pending_join(
        &self,
        seed: &Target,
    ) -> Result<Option<JoinAttempt>, RequestError> {
        let _join_guard = self.join_lock.lock().await;
        if self.replica.get().is_some() {
            return Ok(None);
        }
        let mut pending = self.registry.pending_joins()?;
        if !pending.insert(seed.address.clone()) {
            return Ok(Some(JoinAttempt::Repeated));
        }
        self.registry.save_pending_joins(&pending)?;
        Ok(Some(JoinAttempt::First))
    }

    async fn clear_pending_join(&self, seed: &Target) -> Result<(), RequestError> {
        let _join_guard = self.join_lock.lock().await;
        let mut pending = self.registry.pending_joins()?;
        if pending.remove(&seed.address) {
            self.registry.save_pending_joins(&pending)
        } else {
            Ok(())
        }
    }

    /// Handles the join request of another node.
    pub(crate) async fn admit(
        &self,
        caller: Principal,
        join: JoinNode,
    ) -> Result<JoinResult, RequestError> {
        let replica = self.replica.require()?;
        let incarnation = join.incarnation;
        let origin = Origin {
            principal: caller,
            ..replica.origin()
        };
        let outcomes = replica
            .propose(Proposal::new(origin, [Command::JoinNode(join)]))
            .await?;
        match outcomes.into_iter().next() {
            Some(Outcome::Joined(node)) => Ok(JoinResult {
                node,
                cluster: self.identity.cluster,
                incarnation,
            }),
            // A retry will succeed once the cluster is initialized and has admitted the node.
            Some(Outcome::Rejected(rejection @ Rejection::ClusterState(_))) => Err(
                RequestError::new(Class::Retry, ErrorCode::NotMember, rejection.to_string()),
            ),
            Some(Outcome::Rejected(rejection)) => Err(RequestError::new(
                Class::Reject,
                ErrorCode::JoinRejected,
                rejection.to_string(),
            )),
            other => Err(RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                format!("unexpected outcome of a join request: {other:?}"),
            )),
        }
    }
}
