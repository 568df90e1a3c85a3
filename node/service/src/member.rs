//! How a node becomes and stays a member: founding a cluster, joining one, returning to it.
//!
//! **Invariants.**
//! - The node id is written down durably before the replica starts under it, and never changes while this data
//!   directory lives. After a crash before that it asks again with the same incarnation, and gets the same id. A node
//!   whose incarnation the cluster does not know under its name is refused by `apply`.
//! - A node that may have been let in somewhere never founds: whom it asked is written down before it asks, and struck out
//!   only when it is sure that nothing came of it.
//! - A member that hears no leader asks around: it may have moved, and others may have. Whoever is asked passes on to the leader
//!   what it says of itself.
//! - A cluster is founded on an operator's word alone, whose profiles are then the ones it gets; a founder that crashed
//!   half-way waits for that word to be repeated.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::{
        Command, Outcome, Rejection,
        command::{Govern, JoinNode},
    },
    ids::{ClusterId, LayoutVersion, LogIndex, NodeId, Span, WallMillis},
    layout::{
        Profile,
        plan::{Topology, defaults_for},
    },
    origin::Origin,
    wire::Proposal,
};
use pacsvault_ports::{
    env::{SharedEnv, tick},
    peer::{Class, ErrorCode, Freshness, GetStatus, Joined, PeerExt, Principal, RequestError, Target},
};

use crate::Node;

/// Pause between two tries to join, to introduce oneself or to fence.
pub const RETRY_EVERY: Duration = Duration::from_millis(500);
/// Pause between two looks whether the cluster knows this node as it is.
const KNOWN_EVERY: Duration = Duration::from_secs(5);
/// How long one try to join may take.
const JOIN_DEADLINE: Duration = Duration::from_secs(10);
/// How long a seed may take to say whether it is a member before a cluster is founded without its answer.
const PROBE_DEADLINE: Duration = Duration::from_secs(2);
/// How many members are asked at once to pass an introduction on.
const ASKED_AT_ONCE: usize = 3;
/// By how much the clocks of a founder and its operator may differ.
const CLOCKS_APART_MILLIS: u64 = 3_600_000;
/// Id of the node that founds a cluster; `apply` gives the others 2, 3, ….
const FOUNDER: NodeId = NodeId(1);

/// Whether this node began the cluster. A founder that crashed half-way is founded again by its operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Founding {
    /// It was let in by others.
    Joined,
    /// It made the cluster, or was about to.
    Founder,
}

/// What a node must remember to come back as itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Membership {
    /// Given by the cluster.
    pub node: NodeId,
    /// Which cluster.
    pub cluster: ClusterId,
    /// How it came in.
    pub founding: Founding,
}

/// Where a node remembers. Implemented by the shell over its data directory.
pub trait Registry: Send + Sync + 'static {
    /// What was saved.
    fn load(&self) -> Result<Option<Membership>, RequestError>;
    /// Saves; durable when it returns.
    fn save(&self, membership: &Membership) -> Result<(), RequestError>;
    /// Addresses that were asked to let this node in, and may have done so without its knowing.
    fn asked(&self) -> Result<BTreeSet<String>, RequestError>;
    /// Replaces [`Registry::asked`]; durable when it returns.
    fn save_asked(&self, asked: &BTreeSet<String>) -> Result<(), RequestError>;
}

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

/// Introduces the node again whenever the cluster has another picture of it: what an earlier life of it said, of an older
/// version perhaps, may have been under way for long, and come last.
async fn stay_known(env: SharedEnv, node: Weak<Node>) {
    let mut tried = None;
    loop {
        tick(env.as_ref(), KNOWN_EVERY).await;
        let Some(node) = node.upgrade() else { return };
        if node.hears_nobody() {
            // Who is found so is heard soon after.
            drop(node.introduce_once().await);
            continue;
        }
        let Some(version) = node.known_otherwise().filter(|version| tried != Some(*version)) else { continue };
        // Perhaps only this replica is behind.
        let Ok(replica) = node.member() else { continue };
        if replica.wait(Freshness::Linearizable).await.is_err() || node.known_otherwise() != Some(version) {
            continue;
        }
        pacsvault_model::sometimes!("recovery: cluster told again what a node is like");
        tracing::info!("cluster has outdated information about this node; registering again");
        if node.introduce_once().await.is_ok() {
            // Accepted, or refused for as long as the layout stays so.
            tried = Some(version);
        }
    }
}

impl Node {
    /// Runs the node's membership: comes back, joins or waits to be founded, then introduces itself to the cluster.
    /// Ends when the node is a member and known with its present address and volumes.
    pub async fn run(self: Arc<Self>) -> Result<(), RequestError> {
        if let Some(membership) = self.registry.load()? {
            self.check_cluster(&membership)?;
            {
                // An operator may repeat the founding at this very moment.
                let _joining = self.joining.lock().await;
                if self.replica().is_none() {
                    self.start(membership.node).await?;
                }
            }
            self.refuse_to_run_twice().await?;
            let replica = self.member()?;
            let emptied = replica.status().lost_upto.is_some();
            if membership.founding == Founding::Founder && replica.layout().is_none() && !emptied {
                tracing::warn!(
                    "this node has no catalog yet; if cluster initialization was interrupted, run `pacsvault cluster \
                     init` again"
                );
            }
        }
        let mut told = String::new();
        while self.replica().is_none() {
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
            if self.replica().is_none() {
                self.env.sleep(RETRY_EVERY).await;
            }
        }
        self.introduce().await;
        self.env.spawn(Box::pin(stay_known(self.env.clone(), Arc::downgrade(&self))));
        Ok(())
    }

    /// Refuses when this very node serves where the cluster knows it: a copy of its disk was started beside it. Two under one name would
    /// take each other's messages, and what one of them acknowledged the other would deny.
    async fn refuse_to_run_twice(&self) -> Result<(), RequestError> {
        let identity = &self.identity;
        let layout = self.replica().and_then(|replica| replica.layout());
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
        let layout = self.replica()?.layout()?;
        let own = self.introduction();
        let known = layout.nodes.values().find(|node| node.incarnation == own.incarnation)?;
        let volumes = own.volumes.iter().all(|(id, capacity_bytes)| {
            layout.volumes.get(id).is_some_and(|one| one.node == known.id && one.capacity_bytes == *capacity_bytes)
        });
        let same = (&known.address, known.roles, known.version) == (&own.address, own.roles, own.version);
        (!same || !volumes).then_some(layout.version)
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

    async fn start(&self, node: NodeId) -> Result<Arc<dyn Replica>, RequestError> {
        let replica = self.starter.start(node).await?;
        self.serve_replica(&replica);
        tracing::info!(%node, name = %self.identity.name, "replica started");
        Ok(replica)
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
        if self.replica().is_none() {
            let membership = Membership { node: FOUNDER, cluster: self.identity.cluster, founding: Founding::Founder };
            self.registry.save(&membership)?;
            self.start(FOUNDER).await?;
        }
        self.finish_founding(caller, profiles).await?;
        Ok(FOUNDER)
    }

    /// The id that this node is about to give itself, while it founds: no other may found a cluster now.
    pub(crate) fn founds_as(&self) -> Option<NodeId> {
        self.founding.try_read().is_err().then_some(FOUNDER)
    }

    /// Refuses when this node belongs to a cluster, may belong to one, or can see the one it would double.
    async fn may_found(&self) -> Result<(), RequestError> {
        let refused = |text: String| Err(RequestError::new(Class::Reject, ErrorCode::AlreadyMember, text));
        // A member that has not heard of its cluster yet has no layout: only the registry knows that it joined one.
        let joined = self.registry.load()?.is_some_and(|known| known.founding == Founding::Joined);
        if joined || self.replica().is_some_and(|replica| replica.layout().is_some()) {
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
        let replica = self.member()?;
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
        let mut commands = vec![init, Command::JoinNode(self.introduction())];
        if let Some(policy) = self.first_policy.get() {
            commands.extend([
                Command::Activate { version: crate::FORMAT_VERSION },
                Govern::SetPolicy(policy.clone()).into(),
            ]);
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
        if self.replica().is_none() {
            self.try_join(seeds).await?;
        } else {
            futures::future::join(self.look_for_members(seeds), self.introduce_through(seeds)).await.1?;
        }
        Ok(self.member()?.status().node)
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
        let fault = match self.peer.ask(seed, self.introduction(), JOIN_DEADLINE).await {
            Ok(Joined { node, cluster, incarnation })
                if cluster == self.identity.cluster && incarnation == self.identity.incarnation =>
            {
                let _joining = self.joining.lock().await;
                if self.replica().is_none() {
                    self.registry.save(&Membership { node, cluster, founding: Founding::Joined })?;
                    self.start(node).await?;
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
        if self.replica().is_some() {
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
        self.replica().is_some_and(|replica| replica.status().present_leader().is_none())
    }

    /// Where other members may be: what is configured, and what the layout says.
    fn acquaintances(&self) -> Vec<Target> {
        let layout = self.replica().and_then(|replica| replica.layout());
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
            let Some((replica, layout)) = self.replica().and_then(|one| Some((one.clone(), one.layout()?))) else {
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
        let outcomes = self.member()?.propose_own(vec![Command::JoinNode(self.introduction())]).await?;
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

    /// Answers another node that wants in.
    pub(crate) async fn admit(&self, caller: Principal, join: JoinNode) -> Result<Joined, RequestError> {
        let replica = self.member()?;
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

    /// Where this node asks to be let in.
    pub fn seeds(&self) -> &[Target] {
        &self.identity.join
    }
}
