//! The cluster layout, which consists of sites, nodes, volumes and profiles, and the algorithms
//! that use it.
//!
//! - [`placement`] chooses the volumes for the shards of a stripe.
//! - [`survival`] determines which failures a set of persisted shards survives.
//! - [`availability`] determines whether writes succeed after failures.
//! - [`plan`] determines what a profile can guarantee on a topology before any data is written.
//! - [`removal`] determines which guarantees are lost with a node or volume.
//!
//! # Invariants
//!
//! - Only the catalog's `apply` changes a [`Layout`], and each change increases its version.
//! - Every volume belongs to a known node.
//! - Node and volume IDs are never reused.
//! - A node stores shards either on disks or in object storage, and so does a site.

pub mod availability;
pub mod placement;
pub mod plan;
pub mod profile;
pub mod quorum;
pub mod removal;
mod spread;
pub mod survival;
#[doc(hidden)]
pub mod testing;

use std::collections::BTreeMap;

use crate::ids::{
    ClusterId, Incarnation, LayoutVersion, NodeId, NodeName, ProfileName, SiteName, VolumeId,
};
pub use plan::{Plan, Topology, UnachievableTarget};
pub use profile::{DurabilityTarget, Failures, Media, Profile};

/// The roles of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Roles {
    /// Whether the node stores shards on disks.
    pub storage: bool,
    /// Whether the node is eligible to be a Raft voter. A voter without storage is a witness.
    pub voter: bool,
    /// Whether the node stores shards in an S3-compatible bucket. Its site then represents the
    /// failure domain of that bucket.
    pub object_store: bool,
}

impl Roles {
    /// Returns whether the node has volumes of any kind.
    pub fn stores_shards(self) -> bool {
        self.storage || self.object_store
    }
}

/// The state of a node. It changes only through the Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum NodeState {
    /// The node is running and receives new shards.
    Up = 1,
    /// The node is unreachable. Its shards are unavailable, and it receives no new shards. It can
    /// return to `Up`.
    Down = 2,
    /// The node was removed permanently, and its ID is never used again.
    Removed = 3,
    /// The node has sent no heartbeat for several seconds. Its shards are still considered
    /// available, but it receives no new shards. It can return to `Up`.
    Suspect = 4,
    /// The node has been down for so long that repair no longer waits for it. It is treated like
    /// `Down`, except that its shards are rebuilt elsewhere even if its entire site is down. It can
    /// still return to `Up`.
    Lost = 5,
}

/// The state of a volume. It changes only through the Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum VolumeState {
    /// The volume serves reads and receives new shards.
    Up = 1,
    /// The volume is nearly full or is being drained. Its shards are available, but it receives no
    /// new shards.
    ReadOnly = 2,
    /// The volume was given up by an operator, after a long outage, or because its files are gone.
    /// Its shards are unavailable. Unfencing changes its state to `Down`.
    Fenced = 3,
    /// The node is up but does not serve the volume, so its shards are unavailable. It can return
    /// to `Up`.
    Down = 4,
}

/// The layout's record of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// The ID assigned through the Raft log.
    pub id: NodeId,
    /// The name assigned by the operator, which also appears in the node's certificate.
    pub name: NodeName,
    pub site: SiteName,
    /// The `host:port` address at which peers and clients connect to the gRPC port.
    pub address: String,
    pub roles: Roles,
    pub state: NodeState,
    /// The incarnation of the data directory to which this node ID belongs.
    pub incarnation: Incarnation,
    /// The highest cluster version that the node's binary supports.
    pub version: u32,
    /// Whether an operator is draining the node. A draining node receives no new shards, its shards
    /// are moved elsewhere, and it should not be the leader.
    pub draining: bool,
}

/// The layout's record of a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    /// The ID generated when the volume was formatted.
    pub id: VolumeId,
    pub node: NodeId,
    /// The capacity in bytes, which is also the volume's weight in placement.
    pub capacity_bytes: u64,
    pub state: VolumeState,
    /// Whether an operator is draining the volume. A draining volume receives no new shards, and
    /// its shards are moved elsewhere.
    pub draining: bool,
    /// Whether the cluster has fenced the volume, and not an operator. The leader unfences such a
    /// volume when its node serves it again.
    pub fenced_automatically: bool,
}

/// One version of the cluster's nodes, volumes and profiles.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    pub cluster: ClusterId,
    /// The version, which increases with every change.
    pub version: LayoutVersion,
    /// The active cluster version, starting at 1. Every member supports it. It is raised through
    /// the Raft log and never lowered.
    pub cluster_version: u32,
    /// The newest key generation that new objects may use, or 0 before the first rotation.
    pub key_generation: u32,
    /// All nodes that have ever joined, including removed nodes.
    pub nodes: BTreeMap<NodeId, Node>,
    /// All volumes that have ever been added, including fenced volumes.
    pub volumes: BTreeMap<VolumeId, Volume>,
    pub profiles: BTreeMap<ProfileName, Profile>,
    /// The profile for writes that do not specify one.
    pub default_profile: ProfileName,
}

impl Layout {
    /// Returns the name of `node` for display, or its ID if the node is unknown.
    pub fn name_of(&self, node: NodeId) -> String {
        self.nodes
            .get(&node)
            .map_or_else(|| node.to_string(), |record| record.name.to_string())
    }

    /// Returns the profiles whose durability targets the topology must support.
    ///
    /// A profile cannot be deleted, and cannot change from object storage to disks. So that a
    /// cluster can leave its provider, a profile that uses object storage is required only while it
    /// is in use or is the pack profile of another profile.
    pub fn required_profiles(&self, is_in_use: impl Fn(&Profile) -> bool) -> Vec<&Profile> {
        let is_pack_profile = |profile: &Profile| {
            self.profiles
                .values()
                .any(|source| source.pack_profile.as_ref() == Some(&profile.name))
        };
        self.profiles
            .values()
            .filter(|profile| {
                !profile.media.uses_object_storage()
                    || is_in_use(profile)
                    || is_pack_profile(profile)
            })
            .collect()
    }

    /// Returns whether `name` is a member that stores no shards, neither on disks nor in a bucket.
    pub fn is_witness(&self, name: &NodeName) -> bool {
        self.nodes.values().any(|node| {
            node.name == *name && node.state != NodeState::Removed && !node.roles.stores_shards()
        })
    }

    /// Returns the node that owns `volume`, if both are known.
    pub fn node_of(&self, volume: VolumeId) -> Option<&Node> {
        self.nodes.get(&self.volumes.get(&volume)?.node)
    }

    /// Returns whether `volume` is in object storage, where reads are billed.
    pub fn is_object_store(&self, volume: VolumeId) -> bool {
        self.node_of(volume)
            .is_some_and(|node| node.roles.object_store)
    }

    /// Returns the site whose object storage contains all of `volumes`, if there is one.
    pub fn single_provider(&self, volumes: &[VolumeId]) -> Option<&SiteName> {
        let first = self.node_of(*volumes.first()?)?;
        let is_in_same_site = |volume: &VolumeId| {
            self.node_of(*volume)
                .is_some_and(|node| node.site == first.site)
        };
        (first.roles.object_store && volumes.iter().all(is_in_same_site)).then_some(&first.site)
    }

    /// Returns the profile with which packs of the instances of `profile` are written.
    pub fn pack_profile<'a>(&'a self, profile: &'a ProfileName) -> &'a ProfileName {
        self.profiles
            .get(profile)
            .and_then(|profile| profile.pack_profile.as_ref())
            .unwrap_or(profile)
    }

    /// Returns whether the shards on `volume` are considered available: its node is up or suspect,
    /// and serves the volume.
    pub fn is_available(&self, volume: VolumeId) -> bool {
        let Some(record) = self.volumes.get(&volume) else {
            return false;
        };
        let node = self.nodes.get(&record.node).map(|node| node.state);
        let node_is_up = matches!(node, Some(NodeState::Up | NodeState::Suspect));
        node_is_up && matches!(record.state, VolumeState::Up | VolumeState::ReadOnly)
    }

    /// Returns a copy in which every node that is not removed and every volume that is not
    /// fenced is up.
    #[must_use]
    pub fn without_outages(&self) -> Self {
        let mut recovered = self.clone();
        for node in recovered
            .nodes
            .values_mut()
            .filter(|node| node.state != NodeState::Removed)
        {
            node.state = NodeState::Up;
        }
        for volume in recovered
            .volumes
            .values_mut()
            .filter(|volume| volume.state != VolumeState::Fenced)
        {
            volume.state = VolumeState::Up;
        }
        recovered
    }

    /// Returns whether `volume` can receive new shards.
    pub fn is_writable(&self, volume: VolumeId) -> bool {
        let Some(record) = self.volumes.get(&volume) else {
            return false;
        };
        let Some(node) = self.nodes.get(&record.node) else {
            return false;
        };
        node.state == NodeState::Up
            && record.state == VolumeState::Up
            && !node.draining
            && !record.draining
    }

    /// Returns whether `volume` or its node is being drained.
    pub fn is_draining(&self, volume: VolumeId) -> bool {
        let node_is_draining = self.node_of(volume).is_some_and(|node| node.draining);
        node_is_draining
            || self
                .volumes
                .get(&volume)
                .is_some_and(|record| record.draining)
    }

    /// Returns whether the entire site is down: at least one of its storage nodes is down or lost,
    /// and all others are down, lost or removed.
    pub fn is_site_down(&self, site: &SiteName) -> bool {
        let mut nodes = self
            .nodes
            .values()
            .filter(|node| node.site == *site && node.roles.stores_shards());
        let is_down = |node: &Node| matches!(node.state, NodeState::Down | NodeState::Lost);
        let mut any_down = false;
        nodes.all(|node| {
            any_down |= is_down(node);
            is_down(node) || node.state == NodeState::Removed
        }) && any_down
    }
}
