//! Describes the steps of a run and their faults as plain data.
//!
//! # Invariants
//!
//! - A plan depends only on the scenario, the seed, the duration, the topology and the driver's
//!   capabilities.
//! - Targets that depend on the cluster's state, such as the leader, are resolved when their fault
//!   is injected. Everything else is decided in advance.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use crate::{
    driver::Capability,
    net::{Conditions, LinkState},
    topology::Topology,
};

/// The nodes to which a fault applies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FaultTarget {
    /// The node with this name.
    Node(String),
    /// All nodes of the site with this name.
    Site(String),
    /// The node that is the leader when the fault is injected.
    Leader,
    /// All nodes of the leader's site.
    LeaderSite,
    /// A storage node that is not the leader. The random number selects it.
    Follower(u64),
    /// A storage node that no active fault affects. The random number selects it.
    Unaffected(u64),
    AllNodes,
}

impl fmt::Display for FaultTarget {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(name) => write!(formatter, "node {name}"),
            Self::Site(name) => write!(formatter, "site {name}"),
            Self::Leader => formatter.write_str("the leader"),
            Self::LeaderSite => formatter.write_str("the leader's site"),
            Self::Follower(_) => formatter.write_str("a follower"),
            Self::Unaffected(_) => formatter.write_str("another node"),
            Self::AllNodes => formatter.write_str("all nodes"),
        }
    }
}

/// A fault that a step can inject.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    /// Sends SIGKILL. Reverting the fault restarts the nodes.
    Kill,
    /// Sends SIGSTOP. Reverting the fault sends SIGCONT.
    Pause,
    /// Blocks all traffic between the target sites and the other sites. Traffic within a site is
    /// unaffected.
    Isolate,
    /// Blocks traffic from other sites to the target sites.
    DropInbound,
    /// Blocks traffic from the target sites to other sites.
    DropOutbound,
    /// Isolates all sites from each other.
    FullPartition,
    /// Blocks traffic between the target site and one other site. Both can still reach the
    /// remaining sites.
    PartialPartition {
        /// A random number that selects the other site.
        selector: u64,
    },
    /// Adds latency and packet loss to the links between the target sites and the other sites.
    SlowNetwork {
        /// The delay in addition to the base latency.
        delay_ms: u64,
        /// The maximum additional random delay.
        jitter_ms: u64,
        /// The number of packets lost per thousand.
        loss_per_mille: u16,
    },
    /// Kills the node, erases its data and fences its volumes. It rejoins as a new node after its
    /// shards have been rebuilt elsewhere.
    Wipe,
    /// Stops the nodes, corrupts their volumes and restarts them. Reverting the fault scrubs the
    /// volumes.
    BitRot {
        /// Selects the bytes to corrupt.
        seed: u64,
        /// The number of locations to corrupt in each volume.
        locations: usize,
    },
    /// Fills the file system of the node's volume completely.
    FillDisk,
    /// Delays every disk operation.
    SlowDisk { delay_ms: u64 },
    /// Fails one fsync on the node's volume, which must then be fenced permanently. The node
    /// rejoins as a new, empty node after its shards have been rebuilt elsewhere.
    FailSync,
    /// Steps the wall clock forward, or backward if `step_ms` is negative.
    ClockStep { step_ms: i64 },
    /// Adds a node to the site.
    AddNode,
    /// Drains a node, removes it from the cluster and stops it.
    RemoveNode,
    /// Restarts a node on the current release.
    Upgrade,
    /// Prevents the nodes from opening further files or accepting connections.
    ExhaustFds,
    /// Replaces the volume directory of a running node with an empty directory. Reverting the fault
    /// restores the directory and restarts the node.
    DetachDisk,
    /// Copies the node's Raft log and catalog. At the end of the step, the node is rolled back to
    /// that copy, as if its machine were restored from a snapshot.
    RollBack,
    /// Restarts the nodes with new addresses.
    ChangeAddress,
    /// Starts `count` readers that stall in the middle of a large object, all through one node.
    SlowReaders { count: usize },
}

impl Fault {
    /// Returns the name of this kind of fault, as it appears in reports.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::Pause => "pause",
            Self::Isolate => "partition",
            Self::DropInbound | Self::DropOutbound => "one-way partition",
            Self::FullPartition => "full partition",
            Self::PartialPartition { .. } => "partial partition",
            Self::SlowNetwork { .. } => "slow network",
            Self::Wipe => "wipe",
            Self::BitRot { .. } => "bit rot",
            Self::FillDisk => "full disk",
            Self::SlowDisk { .. } => "slow disk",
            Self::FailSync => "failed sync",
            Self::ClockStep { .. } => "clock step",
            Self::AddNode => "add node",
            Self::RemoveNode => "remove node",
            Self::Upgrade => "upgrade",
            Self::ExhaustFds => "no file descriptors",
            Self::DetachDisk => "detached disk",
            Self::RollBack => "restored snapshot",
            Self::ChangeAddress => "changed address",
            Self::SlowReaders { .. } => "slow readers",
        }
    }

    /// Returns the capability that a driver needs to inject this fault.
    pub fn required_capability(&self) -> Capability {
        match self {
            Self::Kill => Capability::Kill,
            Self::Pause => Capability::Pause,
            Self::Isolate | Self::FullPartition => Capability::Partition,
            Self::DropInbound
            | Self::DropOutbound
            | Self::PartialPartition { .. }
            | Self::SlowNetwork { .. } => Capability::LinkFaults,
            Self::Wipe => Capability::Wipe,
            Self::BitRot { .. } => Capability::Corrupt,
            Self::FillDisk => Capability::FillDisk,
            Self::SlowDisk { .. } | Self::FailSync | Self::ClockStep { .. } => Capability::Inject,
            Self::AddNode | Self::RemoveNode => Capability::Membership,
            Self::Upgrade => Capability::Upgrade,
            Self::ExhaustFds | Self::DetachDisk | Self::RollBack => Capability::HostFaults,
            Self::ChangeAddress => Capability::ChangeAddress,
            Self::SlowReaders { .. } => Capability::SlowReaders,
        }
    }

    /// Describes the injection of this fault into `target`.
    pub fn describe(&self, target: &str) -> String {
        match self {
            Self::Kill => format!("kill {target} (SIGKILL)"),
            Self::Pause => format!("pause {target} (SIGSTOP)"),
            Self::Isolate => format!("isolate {target} from all other sites"),
            Self::DropInbound => format!("drop traffic from other sites to {target}"),
            Self::DropOutbound => format!("drop traffic from {target} to other sites"),
            Self::FullPartition => "isolate all sites from each other".to_owned(),
            Self::PartialPartition { .. } => format!("partition {target} from one other site"),
            Self::SlowNetwork {
                delay_ms,
                jitter_ms,
                loss_per_mille,
            } => {
                format!(
                    "add {delay_ms} ms latency, {jitter_ms} ms jitter and {loss_per_mille}‰ \
                     packet loss to {target}"
                )
            }
            Self::Wipe => format!("kill {target} and erase its disks"),
            Self::BitRot { locations, .. } => {
                format!("corrupt {locations} locations on each volume of {target}")
            }
            Self::FillDisk => format!("fill the disk of {target}"),
            Self::SlowDisk { delay_ms } => {
                format!("delay each disk operation of {target} by {delay_ms} ms")
            }
            Self::FailSync => format!("fail one fsync on {target}"),
            Self::ClockStep { step_ms } => {
                format!("step the wall clock of {target} by {step_ms} ms")
            }
            Self::AddNode => format!("add a node to {target}"),
            Self::RemoveNode => format!("drain and remove {target}"),
            Self::Upgrade => format!("upgrade {target}"),
            Self::ExhaustFds => format!("exhaust the file descriptors of {target}"),
            Self::DetachDisk => format!("detach the disk of {target}"),
            Self::RollBack => format!("roll back {target} to an older snapshot"),
            Self::ChangeAddress => format!("restart {target} with a new address"),
            Self::SlowReaders { count } => {
                format!("stall {count} readers in the middle of a large object")
            }
        }
    }

    /// Returns the sites whose clients cannot reach a quorum when this fault is applied to `sites`.
    /// Availability is not guaranteed for those clients.
    ///
    /// A site whose nodes are killed or paused is not isolated, because its clients can use the
    /// nodes of other sites.
    pub fn isolated_sites(
        &self,
        topology: &Topology,
        sites: &BTreeSet<String>,
    ) -> BTreeSet<String> {
        match self {
            Self::Isolate | Self::DropInbound | Self::DropOutbound => sites.clone(),
            Self::FullPartition => topology.sites.keys().cloned().collect(),
            Self::Kill
            | Self::Pause
            | Self::PartialPartition { .. }
            | Self::SlowNetwork { .. }
            | Self::Wipe
            | Self::BitRot { .. }
            | Self::FillDisk
            | Self::SlowDisk { .. }
            | Self::FailSync
            | Self::ClockStep { .. }
            | Self::AddNode
            | Self::RemoveNode
            | Self::Upgrade
            | Self::ExhaustFds
            | Self::DetachDisk
            | Self::RollBack
            | Self::ChangeAddress
            | Self::SlowReaders { .. } => BTreeSet::new(),
        }
    }

    /// Returns the site that a partial partition separates from `sites`, or `None` for any other
    /// fault.
    pub fn partitioned_peer_site<'a>(
        &self,
        topology: &'a Topology,
        sites: &BTreeSet<String>,
    ) -> Option<&'a String> {
        let Self::PartialPartition { selector } = self else {
            return None;
        };
        let others: Vec<&String> = topology
            .sites
            .keys()
            .filter(|site| !sites.contains(*site))
            .collect();
        others
            .get(usize::try_from(selector % (others.len().max(1) as u64)).ok()?)
            .copied()
    }

    /// Returns the network conditions that result from applying this fault to `sites`. They are
    /// empty unless this is a network fault.
    pub fn conditions(&self, topology: &Topology, sites: &BTreeSet<String>) -> Conditions {
        let mut links = BTreeMap::new();
        let peer_site = self.partitioned_peer_site(topology, sites);
        for (from_site, to_site) in site_pairs(topology) {
            let from_target = sites.contains(&from_site);
            let to_target = sites.contains(&to_site);
            let blocked = LinkState {
                blocked: true,
                ..LinkState::default()
            };
            let state = match self {
                Self::FullPartition => Some(blocked),
                Self::PartialPartition { .. } if from_target && peer_site == Some(&to_site) => {
                    Some(blocked)
                }
                Self::PartialPartition { .. } if to_target && peer_site == Some(&from_site) => {
                    Some(blocked)
                }
                Self::Isolate if from_target != to_target => Some(blocked),
                Self::DropInbound if to_target && !from_target => Some(blocked),
                Self::DropOutbound if from_target && !to_target => Some(blocked),
                Self::SlowNetwork {
                    delay_ms,
                    jitter_ms,
                    loss_per_mille,
                } if from_target != to_target => Some(LinkState {
                    extra_delay: Duration::from_millis(*delay_ms),
                    jitter: Duration::from_millis(*jitter_ms),
                    loss_per_mille: *loss_per_mille,
                    ..LinkState::default()
                }),
                _ => None,
            };
            let Some(state) = state else { continue };
            for from in topology.hosts(&from_site) {
                for to in topology.hosts(&to_site) {
                    links.insert((from.clone(), to), state.clone());
                }
            }
        }
        Conditions { links }
    }
}

fn site_pairs(topology: &Topology) -> Vec<(String, String)> {
    let names: Vec<&String> = topology.sites.keys().collect();
    let pairs = names
        .iter()
        .flat_map(|from| names.iter().map(move |to| ((*from).clone(), (*to).clone())));
    pairs.filter(|(from, to)| from != to).collect()
}

/// Combines the conditions of concurrent faults, using the worst value of each property of each
/// link.
pub fn merge_conditions(inputs: impl IntoIterator<Item = Conditions>) -> Conditions {
    let mut merged = Conditions::default();
    for (link, state) in inputs.into_iter().flat_map(|conditions| conditions.links) {
        let combined: &mut LinkState = merged.links.entry(link).or_default();
        combined.blocked |= state.blocked;
        combined.extra_delay = combined.extra_delay.max(state.extra_delay);
        combined.jitter = combined.jitter.max(state.jitter);
        combined.loss_per_mille = combined.loss_per_mille.max(state.loss_per_mille);
        combined.bytes_per_second = match (combined.bytes_per_second, state.bytes_per_second) {
            (Some(left), Some(right)) => Some(left.min(right)),
            (left, right) => left.or(right),
        };
    }
    merged
}

/// The behavior that is required while a fault is active.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expectation {
    /// Writes and reads resume within the time limit in every site that can reach a quorum.
    Available,
    /// No write that starts during the fault is acknowledged before the fault ends, because no site
    /// has a quorum.
    NoWritesAcked,
    /// The cluster may be available or unavailable.
    Unconstrained,
}

/// The state that the cluster must reach before the next step starts. Each variant includes the
/// preceding ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recovery {
    /// Writes and reads succeed in all sites.
    Available,
    /// All nodes are up, and there is a leader.
    AllNodesUp,
    /// All data meets its durability target.
    FullyRedundant,
}

/// An event for which a secondary fault waits after its delay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trigger {
    /// The fault starts without waiting.
    None,
    /// The fault starts when the leader reports a repair in progress, or when that wait times out.
    Repair,
}

/// A fault that is injected while the main fault of a step is active. It never erases or corrupts
/// data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecondaryFault {
    /// The delay after the start of the main fault.
    pub delay: Duration,
    pub trigger: Trigger,
    pub fault: Fault,
    pub target: FaultTarget,
}

/// One main fault, the faults that accompany it, and the expected behavior.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// The time without faults before this step.
    pub delay: Duration,
    /// The main fault.
    pub fault: Fault,
    pub target: FaultTarget,
    /// The minimum time for which the main fault is active.
    pub duration: Duration,
    pub expectation: Expectation,
    pub recovery: Recovery,
    pub secondary: Vec<SecondaryFault>,
}

/// The steps of a run, in order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    pub steps: Vec<Step>,
}

impl Plan {
    /// Returns the capabilities that a driver needs to execute this plan.
    pub fn required_capabilities(&self) -> BTreeSet<Capability> {
        let main = self
            .steps
            .iter()
            .map(|step| step.fault.required_capability());
        main.chain(
            self.steps
                .iter()
                .flat_map(|step| &step.secondary)
                .map(|secondary| secondary.fault.required_capability()),
        )
        .collect()
    }

    /// Returns whether any fault is meant to overlap a repair.
    pub fn expects_repair_overlap(&self) -> bool {
        self.steps
            .iter()
            .flat_map(|step| &step.secondary)
            .any(|secondary| secondary.trigger == Trigger::Repair)
    }

    /// Returns the total number of main and secondary faults.
    pub fn fault_count(&self) -> usize {
        self.steps.iter().map(|step| 1 + step.secondary.len()).sum()
    }
}
