//! Initializes a cluster, joins one, or returns to one after a restart.
//!
//! **Invariants.**
//! - The node ID is stored durably before the replica starts with it, and never changes for a data directory. After a
//!   crash before that point, the node repeats its request with the same incarnation and receives the same ID. The
//!   catalog rejects a node whose incarnation differs from the one registered under its name.
//! - A node that may have been admitted to a cluster never initializes one. It stores the address of a seed before it
//!   sends a join request there, and removes the address only when the request has certainly had no effect.
//! - A cluster is initialized only at an operator's request, with the profiles of that request. A node that crashed
//!   during initialization waits for the operator to repeat the request.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use pacsvault_model::{
    catalog::{
        Command, Outcome, Rejection,
        command::{Govern, JoinNode},
    },
    ids::{LogIndex, NodeId, Span, WallMillis},
    layout::{
        Profile,
        plan::{Topology, defaults_for},
    },
    origin::Origin,
    policy::Policy,
    wire::Proposal,
};
use pacsvault_ports::{
    env::SharedEnv,
    peer::{Class, ErrorCode, GetStatus, Joined, Peer, PeerExt, Principal, RequestError, Target},
};

use super::{
    registration::{JOIN_DEADLINE, PROBE_DEADLINE, RETRY_EVERY, Registrar},
    registry::{Founding, Membership, Registry},
};
use crate::{identity::MemberIdentity, launcher::Launcher, slots::ReplicaSlot};

/// By how much the clocks of a founder and its operator may differ.
const CLOCKS_APART_MILLIS: u64 = 3_600_000;
/// Id of the node that founds a cluster; `apply` gives the others 2, 3, ….
const FOUNDER: NodeId = NodeId(1);

/// What a node says of itself to one that wants in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// It belongs to a cluster.
    Member,
    /// It has an id and no cluster around it yet: it founds one, or is starting.
    Beginning,
    /// It belongs to none.
    Outside,
}

/// Whether a seed had been asked before without a known end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Asked {
    /// This is the first time.
    Never,
    /// It may have let this node in already.
    Before,
}

/// The topology a new cluster is made for when its operator names no profiles: three sites with two storage nodes.
fn expected_topology() -> Topology {
    let sites = ["a", "b", "c"].into_iter().filter_map(|name| name.parse().ok());
    Topology::with_nodes(sites.map(|site| (site, 2)))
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
    joining: tokio::sync::Mutex<()>,
    /// Write-locked during cluster initialization, which status responses then report.
    founding: tokio::sync::RwLock<()>,
    /// The initial policy of a cluster that this node initializes.
    first_policy: OnceLock<Policy>,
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
            joining: tokio::sync::Mutex::new(()),
            founding: tokio::sync::RwLock::new(()),
            first_policy: OnceLock::new(),
            identity,
            env,
            peer,
            registry,
            replica,
            launcher,
            registrar,
        }
    }

    /// Sets the initial policy of a cluster that this node initializes. Only the first call has an effect.
    pub(crate) fn set_first_policy(&self, policy: Policy) {
        let _ = self.first_policy.set(policy);
    }

    /// Returns the ID that this node has stored, or is about to take by initializing a cluster.
    pub(crate) fn claimed_id(&self) -> Option<NodeId> {
        let stored = self.registry.load().ok().flatten();
        stored.map(|membership| membership.node).or_else(|| self.founds_as())
    }

    /// Whether it belongs to a cluster, also while its stores are still being opened.
    pub(crate) fn is_member(&self) -> bool {
        self.replica.get().is_some() || matches!(self.registry.load(), Ok(Some(_)))
    }

    /// This node as member `node`.
    pub(crate) fn joined(&self, node: NodeId) -> Joined {
        Joined { node, cluster: self.identity.cluster, incarnation: self.identity.incarnation }
    }

    /// Runs the node's membership: comes back, joins or waits to be founded, then introduces itself to the cluster.
    /// Ends when the node is a member and known with its present address and volumes.
    pub(crate) async fn run(&self) -> Result<(), RequestError> {
        if let Some(membership) = self.registry.load()? {
            self.check_cluster(&membership)?;
            {
                // An operator may repeat the founding at this very moment.
                let _joining = self.joining.lock().await;
                if self.replica.get().is_none() {
                    self.launcher.start(membership.node).await?;
                }
            }
            self.registrar.refuse_to_run_twice().await?;
            let replica = self.replica.require()?;
            let emptied = replica.status().lost_upto.is_some();
            if membership.founding == Founding::Founder && replica.layout().is_none() && !emptied {
                tracing::warn!(
                    "this node has no catalog yet; if cluster initialization was interrupted, run `pacsvault cluster \
                     init` again"
                );
            }
        }
        let mut told = String::new();
        while self.replica.get().is_none() {
            if let Err(fault) = self.try_join(&self.identity.join).await {
                if fault.class == Class::Reject {
                    return Err(fault);
                }
                // Each reason once: it may take an operator to change it, and a node that waits in silence shows none.
                if fault.message != told {
                    tracing::warn!(code = %fault.code, error = %fault, "cannot join the cluster yet; retrying");
                    told.clone_from(&fault.message);
                }
            }
            if self.replica.get().is_none() {
                self.env.sleep(RETRY_EVERY).await;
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
            "the data directory belongs to cluster {}, but the certificate belongs to cluster {}; use the correct \
             certificate or an empty data directory",
            membership.cluster, self.identity.cluster
        );
        Err(RequestError::new(Class::Reject, ErrorCode::NodeIdentityMismatch, text))
    }

    /// Refuses when this node's clock and the operator's differ much: the founder's clock is the new cluster's time, which never goes
    /// back, and one of the two is wrong.
    pub(crate) fn check_clock(&self, asked_at: Option<WallMillis>) -> Result<(), RequestError> {
        let own = self.env.wall();
        match asked_at.map(|theirs| theirs.0.abs_diff(own.0)).filter(|apart| *apart > CLOCKS_APART_MILLIS) {
            None => Ok(()),
            Some(apart) => {
                let text = format!(
                    "cannot initialize the cluster: the clocks of this node and the client differ by {}; correct the \
                     wrong clock and try again",
                    Span(apart)
                );
                Err(RequestError::new(Class::Reject, ErrorCode::ClockSkew, text))
            }
        }
    }

    /// Makes a new cluster of this node alone. Safe to repeat.
    pub(crate) async fn found(&self, caller: Principal, profiles: &[Profile]) -> Result<NodeId, RequestError> {
        // Held to the end: no join can begin meanwhile.
        let _joining = self.joining.lock().await;
        // Told to whoever asks, from before this node asks: of two that found at once, at least one hears of the other, and refuses.
        let _founding = self.founding.write().await;
        self.may_found().await?;
        if self.replica.get().is_none() {
            let membership = Membership { node: FOUNDER, cluster: self.identity.cluster, founding: Founding::Founder };
            self.registry.save(&membership)?;
            self.launcher.start(FOUNDER).await?;
        }
        self.finish_founding(caller, profiles).await?;
        Ok(FOUNDER)
    }

    /// The id that this node is about to give itself, while it founds: no other may found a cluster now.
    fn founds_as(&self) -> Option<NodeId> {
        self.founding.try_read().is_err().then_some(FOUNDER)
    }

    /// Refuses when this node belongs to a cluster, may belong to one, or can see the one it would double.
    async fn may_found(&self) -> Result<(), RequestError> {
        let refused = |text: String| Err(RequestError::new(Class::Reject, ErrorCode::AlreadyMember, text));
        // A member that has not heard of its cluster yet has no layout: only the registry knows that it joined one.
        let joined = self.registry.load()?.is_some_and(|known| known.founding == Founding::Joined);
        if joined || self.replica.get().is_some_and(|replica| replica.layout().is_some()) {
            return refused("this node already belongs to a cluster; run `pacsvault status` to see it".to_owned());
        }
        if let Some(seed) = self.registry.asked()?.first() {
            return refused(format!(
                "this node has sent a join request to {seed} and may already be a member of that cluster; wait for it \
                 to join, or empty its data directory to initialize a different cluster"
            ));
        }
        let probes =
            self.identity.join.iter().map(|seed| async move { (seed, self.standing(seed, PROBE_DEADLINE).await) });
        for (seed, standing) in futures::future::join_all(probes).await {
            match standing {
                Ok(Standing::Member) => {
                    return refused(format!(
                        "{} is already a member of this cluster; join the cluster instead of initializing it",
                        seed.address
                    ));
                }
                Ok(Standing::Beginning) => {
                    // Not that there is a cluster: the other may have to refuse as well.
                    let text = format!(
                        "{} is initializing this cluster or starting as a member, and this node will join it \
                         automatically; if no cluster forms, run `pacsvault cluster init` again on one node",
                        seed.address
                    );
                    return Err(RequestError::new(Class::Retry, ErrorCode::NotMember, text));
                }
                Ok(Standing::Outside) | Err(_) => {}
            }
        }
        Ok(())
    }

    /// Asks `seed` whether it is a member. Asking commits to nothing.
    async fn standing(&self, seed: &Target, deadline: Duration) -> Result<Standing, RequestError> {
        let status = self.peer.ask(seed, GetStatus, deadline).await?;
        Ok(match status.node {
            Some(_) if status.voters.is_empty() => Standing::Beginning,
            Some(_) => Standing::Member,
            None => Standing::Outside,
        })
    }

    async fn finish_founding(&self, caller: Principal, profiles: &[Profile]) -> Result<(), RequestError> {
        let replica = self.replica.require()?;
        if replica.status().last_log == LogIndex(0) {
            match replica.initialise().await {
                // Its first entry is at index 0, too: a founder that was cut short right then goes on from there.
                Err(fault) if fault.code == ErrorCode::AlreadyInitialized => {}
                initialised => initialised?,
            }
        }
        let built_in = defaults_for(&expected_topology());
        let profiles = if profiles.is_empty() { &built_in[..] } else { profiles };
        let init = Command::InitCluster {
            cluster: self.identity.cluster,
            profiles: profiles.to_vec(),
            default_profile: profiles[0].name.clone(),
        };
        let origin = Origin { principal: caller, ..replica.origin() };
        let mut commands = vec![init, Command::JoinNode(self.registrar.introduction())];
        if let Some(policy) = self.first_policy.get() {
            commands.extend(Command::activate_newest_version());
            commands.push(Govern::SetPolicy(policy.clone()).into());
        }
        let outcomes = replica.propose(Proposal::new(origin, commands)).await?;
        match outcomes.get(1) {
            Some(Outcome::Joined(node)) if *node == FOUNDER => Ok(()),
            Some(Outcome::Rejected(why)) => Err(RequestError::new(Class::Reject, ErrorCode::Rejected, why.to_string())),
            other => Err(RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                format!("unexpected outcome of cluster initialization: {other:?}"),
            )),
        }
    }

    /// Joins through `seeds`, on an operator's word. A member tells the cluster through them where it is now.
    pub(crate) async fn join_via(&self, seeds: &[Target]) -> Result<NodeId, RequestError> {
        if self.replica.get().is_none() {
            self.try_join(seeds).await?;
        } else {
            self.registrar.register_via(seeds).await?;
        }
        Ok(self.replica.require()?.status().node)
    }

    async fn try_join(&self, seeds: &[Target]) -> Result<(), RequestError> {
        let mut last = RequestError::new(Class::Retry, ErrorCode::NotMember, "no addresses are configured in `join`");
        for seed in seeds {
            match self.join_at(seed).await {
                Ok(()) => return Ok(()),
                Err(fault) if fault.class == Class::Reject => return Err(fault),
                Err(fault) => last = fault,
            }
        }
        Err(last)
    }

    async fn join_at(&self, seed: &Target) -> Result<(), RequestError> {
        // Only a member is asked, so that nodes that wait to be founded leave no traces on each other. That a seed is outside
        // says nothing of what came of asking it before: a member that is starting says so, too.
        if self.standing(seed, JOIN_DEADLINE).await? != Standing::Member {
            let text = format!("{} is not a member of the cluster yet", seed.address);
            return Err(RequestError::new(Class::Retry, ErrorCode::NotMember, text));
        }
        let Some(before) = self.remember_asked(seed).await? else { return Ok(()) };
        let fault = match self.peer.ask(seed, self.registrar.introduction(), JOIN_DEADLINE).await {
            Ok(Joined { node, cluster, incarnation })
                if cluster == self.identity.cluster && incarnation == self.identity.incarnation =>
            {
                let _joining = self.joining.lock().await;
                if self.replica.get().is_none() {
                    self.registry.save(&Membership { node, cluster, founding: Founding::Joined })?;
                    self.launcher.start(node).await?;
                }
                return Ok(());
            }
            Ok(_) => RequestError::new(Class::Bug, ErrorCode::Internal, "the join response is for a different node"),
            Err(fault) => fault,
        };
        // Nothing came of this try. Of an earlier one, whose answer was lost, that says nothing.
        if before == Asked::Never && matches!(fault.class, Class::Retry | Class::Reject | Class::Exhausted) {
            self.forget_asked(seed).await?;
        }
        Err(fault)
    }

    /// Writes down that `seed` is about to be asked; `None` when this node has become a member meanwhile.
    async fn remember_asked(&self, seed: &Target) -> Result<Option<Asked>, RequestError> {
        let _joining = self.joining.lock().await;
        if self.replica.get().is_some() {
            return Ok(None);
        }
        let mut asked = self.registry.asked()?;
        if !asked.insert(seed.address.clone()) {
            return Ok(Some(Asked::Before));
        }
        self.registry.save_asked(&asked)?;
        Ok(Some(Asked::Never))
    }

    async fn forget_asked(&self, seed: &Target) -> Result<(), RequestError> {
        let _joining = self.joining.lock().await;
        let mut asked = self.registry.asked()?;
        if asked.remove(&seed.address) { self.registry.save_asked(&asked) } else { Ok(()) }
    }

    /// Answers another node that wants in.
    pub(crate) async fn admit(&self, caller: Principal, join: JoinNode) -> Result<Joined, RequestError> {
        let replica = self.replica.require()?;
        let incarnation = join.incarnation;
        let origin = Origin { principal: caller, ..replica.origin() };
        let outcomes = replica.propose(Proposal::new(origin, [Command::JoinNode(join)])).await?;
        match outcomes.into_iter().next() {
            Some(Outcome::Joined(node)) => Ok(Joined { node, cluster: self.identity.cluster, incarnation }),
            // It is being founded at this moment: the next try will do.
            Some(Outcome::Rejected(why @ Rejection::ClusterState(_))) => {
                Err(RequestError::new(Class::Retry, ErrorCode::NotMember, why.to_string()))
            }
            Some(Outcome::Rejected(why)) => {
                Err(RequestError::new(Class::Reject, ErrorCode::JoinRejected, why.to_string()))
            }
            other => Err(RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                format!("unexpected outcome of a join request: {other:?}"),
            )),
        }
    }
}
