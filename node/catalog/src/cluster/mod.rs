//! The cluster layout: nodes, volumes, storage profiles and the active cluster version.
//!
//! # Invariants
//!
//! - The layout version increases with each change of the layout, and only then.
//! - A node ID identifies one incarnation of one node and is never reused.
//! - A removed node never returns, and only an operator can unfence a volume that an operator fenced.
//! - A node never changes its site, because receipts that promise survival of a site failure rely
//!   on the site of each shard.
//! - Once the cluster has volumes, a profile that its topology cannot satisfy is rejected with the
//!   reason.

mod object_storage;
pub(crate) mod removal;

use std::{collections::BTreeMap, sync::Arc};

use pacsvault_model::{
    catalog::{
        COMMANDS_VERSION, Error, Outcome, Rejection, View,
        command::{DrainTarget, INITIAL_CLUSTER_VERSION, JoinNode},
    },
    ids::{ClusterId, LayoutVersion, NodeId, ProfileName, VolumeId},
    layout::{
        Layout, Node, NodeState, Profile, Volume, VolumeState,
        plan::{Topology, check_achievable},
        survival::covers,
    },
    wire::{copy_bytes, decode_framed, encode_framed, parse_fixed, parse_text, v1},
};
use removal::{RemovalRisks, check_drain, is_draining};

pub(crate) use self::object_storage::disk_volumes;
use crate::{
    context::{CommandContext, CommandError},
    durability::DurabilityChecker,
    keys, node_keys,
    overlay::Overlay,
    tables::load_rows,
    versions::Versions,
};

/// The longest address: a DNS name of 253 bytes, a colon and five digits.
const ADDRESS_BYTES_MAX: usize = 259;

/// The current layout, and the state that must change together with it.
pub(crate) struct Cluster {
    /// `None` until the cluster is initialized.
    layout: Option<Arc<Layout>>,
    next_node: NodeId,
    durability: DurabilityChecker,
}

impl Default for Cluster {
    fn default() -> Self {
        Self {
            layout: None,
            next_node: NodeId(1),
            durability: DurabilityChecker::default(),
        }
    }
}

impl Cluster {
    pub(crate) fn load(view: &dyn View, meta: &v1::Meta) -> Result<Self, Error> {
        let mut cluster = Self {
            next_node: NodeId(meta.next_node),
            ..Self::default()
        };
        if meta.cluster.is_empty() {
            return Ok(cluster);
        }
        if meta.format > COMMANDS_VERSION {
            return Err(Error::Version {
                version: meta.format,
            });
        }
        let mut layout = empty_layout(
            ClusterId(parse_fixed("cluster", &meta.cluster)?),
            parse_text("default profile", &meta.default_profile)?,
            meta.layout_version,
        );
        layout.cluster_version = meta.format;
        layout.key_generation = meta.key_generation;
        load_rows(view, keys::nodes(), |bytes| {
            let node = Node::try_from(decode_framed::<v1::Node>("node record", bytes)?)?;
            layout.nodes.insert(node.id, node);
            Ok(())
        })?;
        load_rows(view, keys::volumes(), |bytes| {
            let volume = Volume::try_from(decode_framed::<v1::Volume>("volume record", bytes)?)?;
            layout.volumes.insert(volume.id, volume);
            Ok(())
        })?;
        load_rows(view, keys::profiles(), |bytes| {
            let profile =
                Profile::try_from(decode_framed::<v1::Profile>("profile record", bytes)?)?;
            cluster.durability.add_profile(&profile);
            // Profile versions are sorted in ascending order, so the latest one is inserted last.
            layout.profiles.insert(profile.name.clone(), profile);
            Ok(())
        })?;
        if !layout.profiles.contains_key(&layout.default_profile) {
            return Err(Error::Inconsistent(format!(
                "default profile {} is missing",
                layout.default_profile
            )));
        }
        if let Some(volume) = layout
            .volumes
            .values()
            .find(|volume| !layout.nodes.contains_key(&volume.node))
        {
            return Err(Error::Inconsistent(format!(
                "volume {} does not belong to any node",
                volume.id
            )));
        }
        cluster.layout = Some(Arc::new(layout));
        Ok(cluster)
    }

    /// Returns a meta record in which only the fields that describe the cluster are set.
    pub(crate) fn meta(&self) -> v1::Meta {
        let layout = self.layout.as_deref();
        v1::Meta {
            cluster: layout
                .map(|layout| copy_bytes(&layout.cluster.0))
                .unwrap_or_default(),
            default_profile: layout
                .map(|layout| layout.default_profile.to_string())
                .unwrap_or_default(),
            layout_version: layout.map_or(0, |layout| layout.version.0),
            format: layout.map_or(0, |layout| layout.cluster_version),
            key_generation: layout.map_or(0, |layout| layout.key_generation),
            next_node: self.next_node.0,
            ..v1::Meta::default()
        }
    }

    pub(crate) fn layout(&self) -> Option<Arc<Layout>> {
        self.layout.clone()
    }

    /// Returns the active cluster version, or `None` before the cluster is initialized.
    pub(crate) fn version(&self) -> Option<u32> {
        self.layout.as_ref().map(|layout| layout.cluster_version)
    }

    /// Returns the layout, or the rejection for a command that requires an initialized cluster.
    pub(crate) fn require_layout(&self) -> Result<Arc<Layout>, Rejection> {
        self.layout()
            .ok_or_else(|| Rejection::ClusterState("not initialized".to_owned()))
    }

    pub(crate) fn durability(&mut self) -> &mut DurabilityChecker {
        &mut self.durability
    }

    pub(crate) fn init(
        &mut self,
        overlay: &mut Overlay<'_>,
        cluster: ClusterId,
        profiles: &[Profile],
        default_profile: &ProfileName,
    ) -> Result<Outcome, CommandError> {
        if let Some(layout) = &self.layout {
            return Err(Rejection::ClusterState(format!(
                "already initialized with ID {}",
                layout.cluster
            ))
            .into());
        }
        let mut layout = empty_layout(cluster, default_profile.clone(), 0);
        for profile in profiles {
            check_minimum_durability(profile)?;
            let first_version = Profile {
                version: 1,
                ..profile.clone()
            };
            if layout
                .profiles
                .insert(profile.name.clone(), first_version)
                .is_some()
            {
                return Err(Rejection::NotAllowed(format!(
                    "profile {} is specified more than once",
                    profile.name
                ))
                .into());
            }
        }
        if !layout.profiles.contains_key(default_profile) {
            return Err(Rejection::Unknown(format!("default profile {default_profile}")).into());
        }
        for profile in layout.profiles.values() {
            object_storage::check_profile(&layout, profile, profile.name == *default_profile)?;
        }
        for profile in layout.profiles.values() {
            self.store_profile(overlay, profile);
        }
        overlay.journal_value("cluster", &cluster.to_string());
        overlay.journal_value("default profile", default_profile.as_str());
        self.publish(layout);
        Ok(Outcome::Done)
    }

    pub(crate) fn join_node(
        &mut self,
        overlay: &mut Overlay<'_>,
        join: &JoinNode,
    ) -> Result<Outcome, CommandError> {
        let layout = self.require_layout()?;
        if join.address.is_empty() || join.address.len() > ADDRESS_BYTES_MAX {
            return Err(Rejection::NotAllowed(format!(
                "node {} must advertise an address in the form host:port",
                join.name
            ))
            .into());
        }
        if !join.roles.stores_shards() && !join.volumes.is_empty() {
            return Err(Rejection::NotAllowed(format!(
                "node {} has volumes but does not have the storage role; add the role or remove \
                 the volumes from its configuration",
                join.name
            ))
            .into());
        }
        if join.version < layout.cluster_version {
            return Err(Rejection::NotAllowed(format!(
                "node {} supports only cluster version {}, but version {} is active; upgrade its \
                 binary",
                join.name, join.version, layout.cluster_version
            ))
            .into());
        }
        object_storage::check_roles(&layout, join)?;
        object_storage::check_ownership(&layout, join)?;
        let predecessor = object_storage::predecessor(&layout, join)?
            .or(crate::hosts::reinstalled_witness(overlay, &layout, join)?);
        // A node that replaces its predecessor under the same name also removes it.
        let replaced =
            predecessor.filter(|node| node.name == join.name && node.state != NodeState::Removed);
        let existing = match find_member(&layout, join) {
            Err(Rejection::NameTaken { .. }) if replaced.is_some() => None,
            result => result?,
        };
        node_keys::check_join(overlay, &layout, join)?;
        crate::hosts::check_join(overlay, join, existing.is_some() || replaced.is_some())?;
        for (volume, _) in &join.volumes {
            check_owner(
                &layout,
                *volume,
                predecessor.or(existing).map(|node| node.id),
            )?;
        }
        let id = match existing {
            Some(node) => {
                pacsvault_model::sometimes!("recovery: known node registered again");
                node.id
            }
            None => self.allocate_node_id(),
        };
        let node = Node {
            id,
            name: join.name.clone(),
            site: join.site.clone(),
            address: join.address.clone(),
            roles: join.roles,
            state: existing.map_or(NodeState::Up, |node| node.state),
            incarnation: join.incarnation,
            version: join.version,
            draining: existing.is_some_and(|node| node.draining),
        };
        let mut updated = Layout::clone(&layout);
        store_node(overlay, &mut updated, node);
        if let Some(replaced) = replaced {
            let removed = Node {
                state: NodeState::Removed,
                ..replaced.clone()
            };
            store_node(overlay, &mut updated, removed);
            // This includes the disks that are missing at the moment.
            for volume in layout.volumes.values() {
                if volume.node == replaced.id {
                    store_capacity(overlay, &mut updated, id, volume.id, volume.capacity_bytes);
                }
            }
        }
        if let Some(key) = join.key {
            if let Some(replaced) = replaced {
                node_keys::unregister(overlay, replaced.id, key);
            }
            node_keys::register(overlay, id, key);
        }
        for (volume, capacity_bytes) in &join.volumes {
            store_capacity(overlay, &mut updated, id, *volume, *capacity_bytes);
        }
        if updated != *layout {
            self.publish(updated);
        }
        Ok(Outcome::Joined(id))
    }

    pub(crate) fn set_node_state(
        &mut self,
        overlay: &mut Overlay<'_>,
        context: CommandContext<'_>,
        versions: &mut Versions,
        node: NodeId,
        state: NodeState,
        risks: RemovalRisks,
    ) -> Result<Outcome, CommandError> {
        let layout = self.require_layout()?;
        let current = layout
            .nodes
            .get(&node)
            .ok_or_else(|| Rejection::Unknown(format!("node {node}")))?;
        if current.state == state {
            return Ok(Outcome::Done);
        }
        if current.state == NodeState::Removed {
            return Err(Rejection::NotAllowed(format!(
                "node {} has been removed and cannot rejoin; format its volumes and join it \
                 as a new node",
                current.name
            ))
            .into());
        }
        if state == NodeState::Removed {
            removal::check_removal(overlay, context, versions, &layout, current, risks)?;
        }
        let mut updated = Layout::clone(&layout);
        store_node(
            overlay,
            &mut updated,
            Node {
                state,
                ..current.clone()
            },
        );
        self.publish(updated);
        Ok(Outcome::Done)
    }

    pub(crate) fn add_volume(
        &mut self,
        overlay: &mut Overlay<'_>,
        node: NodeId,
        volume: VolumeId,
        capacity_bytes: u64,
    ) -> Result<Outcome, CommandError> {
        let layout = self.require_layout()?;
        let owner = layout
            .nodes
            .get(&node)
            .filter(|owner| owner.state != NodeState::Removed);
        let owner = owner.ok_or_else(|| Rejection::Unknown(format!("node {node}")))?;
        if !owner.roles.stores_shards() {
            return Err(Rejection::NotAllowed(format!(
                "node {} does not have the storage role",
                owner.name
            ))
            .into());
        }
        check_owner(&layout, volume, Some(node))?;
        let mut updated = Layout::clone(&layout);
        store_capacity(overlay, &mut updated, node, volume, capacity_bytes);
        if updated != *layout {
            self.publish(updated);
        }
        Ok(Outcome::Done)
    }

    pub(crate) fn fence_volume(
        &mut self,
        overlay: &mut Overlay<'_>,
        context: CommandContext<'_>,
        versions: &mut Versions,
        volume: VolumeId,
    ) -> Result<Outcome, CommandError> {
        let layout = self.require_layout()?;
        removal::check_fence(overlay, context, versions, &layout, volume)?;
        self.set_volume_state(overlay, context, volume, VolumeState::Fenced)
    }

    pub(crate) fn set_volume_state(
        &mut self,
        overlay: &mut Overlay<'_>,
        context: CommandContext<'_>,
        volume: VolumeId,
        state: VolumeState,
    ) -> Result<Outcome, CommandError> {
        let layout = self.require_layout()?;
        let current = layout
            .volumes
            .get(&volume)
            .ok_or_else(|| Rejection::Unknown(format!("volume {volume}")))?;
        let is_fenced = current.state == VolumeState::Fenced;
        let is_reversible = !is_fenced || current.fenced_automatically;
        let fenced_automatically =
            state == VolumeState::Fenced && is_reversible && context.is_from_node();
        if current.state == state && current.fenced_automatically == fenced_automatically {
            return Ok(Outcome::Done);
        }
        let may_return = state == VolumeState::Down && is_member_volume(&layout, volume);
        if is_fenced && state != VolumeState::Fenced && !(is_reversible && may_return) {
            return Err(Rejection::NotAllowed(format!(
                "volume {volume} is fenced; if its disk is healthy, run `pacsvault node volume unfence \
                 {volume}`; otherwise, format a disk as a new volume"
            ))
            .into());
        }
        let mut updated = Layout::clone(&layout);
        store_volume(
            overlay,
            &mut updated,
            Volume {
                state,
                fenced_automatically,
                ..current.clone()
            },
        );
        self.publish(updated);
        Ok(Outcome::Done)
    }

    /// Moves a fenced volume to the down state. It becomes available once its node reports that it
    /// is up.
    pub(crate) fn unfence_volume(
        &mut self,
        overlay: &mut Overlay<'_>,
        volume: VolumeId,
    ) -> Result<Outcome, CommandError> {
        let layout = self.require_layout()?;
        let current = layout
            .volumes
            .get(&volume)
            .ok_or_else(|| Rejection::Unknown(format!("volume {volume}")))?;
        if current.state != VolumeState::Fenced {
            return Ok(Outcome::Done);
        }
        if !is_member_volume(&layout, volume) {
            let message = format!(
                "cannot unfence volume {volume}: its node has been removed; format the disk as a \
                 new volume"
            );
            return Err(Rejection::NotAllowed(message).into());
        }
        pacsvault_model::sometimes!("recovery: volume unfenced by an operator");
        let mut updated = Layout::clone(&layout);
        store_volume(
            overlay,
            &mut updated,
            Volume {
                state: VolumeState::Down,
                fenced_automatically: false,
                ..current.clone()
            },
        );
        self.publish(updated);
        Ok(Outcome::Done)
    }

    pub(crate) fn set_profile(
        &mut self,
        overlay: &mut Overlay<'_>,
        profile: &Profile,
        make_default: bool,
        approval: Result<(), Rejection>,
    ) -> Result<Outcome, CommandError> {
        let layout = self.require_layout()?;
        check_minimum_durability(profile)?;
        object_storage::check_profile(&layout, profile, make_default)?;
        // Until a storage node has joined, there is no topology to check against. Each commit is
        // still checked against the minimum durability.
        if layout
            .volumes
            .keys()
            .any(|volume| is_member_volume(&layout, *volume))
        {
            check_achievable(profile, &Topology::after_drain(&layout))
                .map_err(|reason| Rejection::TargetUnachievable(reason.to_string()))?;
        }
        let current = layout.profiles.get(&profile.name);
        let next = Profile {
            version: current.map_or(0, |latest| latest.version) + 1,
            ..profile.clone()
        };
        let mut updated = Layout::clone(&layout);
        let is_unchanged = current.is_some_and(|latest| {
            Profile {
                version: next.version,
                ..latest.clone()
            } == next
        });
        if !is_unchanged || make_default && layout.default_profile != profile.name {
            approval?;
        }
        if !is_unchanged {
            self.store_profile(overlay, &next);
            updated.profiles.insert(next.name.clone(), next);
        }
        if make_default {
            updated.default_profile = profile.name.clone();
        }
        if updated != *layout {
            // The name of the default profile is stored in the meta record, which the digest does
            // not cover, so it is journaled here.
            overlay.journal_value("default profile", updated.default_profile.as_str());
            self.publish(updated);
        }
        Ok(Outcome::Done)
    }

    /// Stores the nodes and volumes of `members` without any checks, for a rewind.
    pub(crate) fn set_members(
        &mut self,
        overlay: &mut Overlay<'_>,
        members: &Layout,
    ) -> Result<(), Rejection> {
        let mut updated = Layout::clone(&*self.require_layout()?);
        for node in members.nodes.values() {
            self.next_node = self.next_node.max(NodeId(node.id.0 + 1));
            store_node(overlay, &mut updated, node.clone());
        }
        for volume in members.volumes.values() {
            store_volume(overlay, &mut updated, volume.clone());
        }
        self.publish(updated);
        Ok(())
    }

    /// Makes `layout` the current layout, with the next version number.
    fn publish(&mut self, mut layout: Layout) {
        layout.version.0 += 1;
        self.layout = Some(Arc::new(layout));
        self.durability.layout_changed();
    }

    fn allocate_node_id(&mut self) -> NodeId {
        let id = self.next_node;
        self.next_node.0 += 1;
        id
    }

    fn store_profile(&mut self, overlay: &mut Overlay<'_>, profile: &Profile) {
        overlay.put(
            keys::profile(&profile.name, profile.version),
            encode_framed(&v1::Profile::from(profile)),
        );
        self.durability.add_profile(profile);
    }

    pub(crate) fn set_drain(
        &mut self,
        overlay: &mut Overlay<'_>,
        context: CommandContext<'_>,
        versions: &mut Versions,
        target: DrainTarget,
        draining: bool,
    ) -> Result<Outcome, CommandError> {
        let layout = self.require_layout()?;
        let current = is_draining(&layout, target)?;
        if current == draining {
            return Ok(Outcome::Done);
        }
        if draining {
            check_drain(overlay, context, versions, &layout, target)?;
        }
        let mut updated = Layout::clone(&layout);
        match target {
            DrainTarget::Node(id) => {
                if let Some(node) = layout.nodes.get(&id) {
                    store_node(
                        overlay,
                        &mut updated,
                        Node {
                            draining,
                            ..node.clone()
                        },
                    );
                }
            }
            DrainTarget::Volume(id) => {
                if let Some(volume) = layout.volumes.get(&id) {
                    store_volume(
                        overlay,
                        &mut updated,
                        Volume {
                            draining,
                            ..volume.clone()
                        },
                    );
                }
            }
        }
        self.publish(updated);
        Ok(Outcome::Done)
    }

    /// Activates a newer cluster version.
    ///
    /// The versions that the members support are checked first, so every replica rejects the
    /// command while any member is too old. If all members support a version that this binary does
    /// not, this replica stops, because it could not apply later entries correctly.
    pub(crate) fn activate(
        &mut self,
        overlay: &mut Overlay<'_>,
        version: u32,
    ) -> Result<Outcome, CommandError> {
        let layout = self.require_layout()?;
        if version == layout.cluster_version {
            return Ok(Outcome::Done);
        }
        if version < layout.cluster_version {
            let reason = format!(
                "cluster version {} is active and cannot be downgraded",
                layout.cluster_version
            );
            return Err(Rejection::NotAllowed(reason).into());
        }
        let mut members = layout
            .nodes
            .values()
            .filter(|node| node.state != NodeState::Removed)
            .peekable();
        if members.peek().is_none() {
            return Err(Rejection::NotAllowed("no node has joined yet".to_owned()).into());
        }
        if let Some(outdated) = members.find(|node| node.version < version) {
            return Err(Rejection::NotAllowed(format!(
                "node {} supports only cluster version {}, not {version}; upgrade or remove \
                 it first",
                outdated.name, outdated.version
            ))
            .into());
        }
        if version > COMMANDS_VERSION {
            return Err(Error::Version { version }.into());
        }
        pacsvault_model::sometimes!("recovery: newer cluster version activated");
        overlay.journal_value("format", &version.to_string());
        self.publish(Layout {
            cluster_version: version,
            ..Layout::clone(&layout)
        });
        Ok(Outcome::Done)
    }

    /// Raises the active key generation. A lower one has no effect.
    pub(crate) fn activate_key_generation(
        &mut self,
        overlay: &mut Overlay<'_>,
        number: u32,
    ) -> Result<Outcome, CommandError> {
        let layout = self.require_layout()?;
        if number > layout.key_generation {
            overlay.journal_value("key_generation", &number.to_string());
            self.publish(Layout {
                key_generation: number,
                ..Layout::clone(&layout)
            });
        }
        Ok(Outcome::Done)
    }
}

/// Returns the member that has the incarnation of `join`, if any. Rejects a removed node, a change
/// of name or site, and a name that another member uses.
fn find_member<'a>(layout: &'a Layout, join: &JoinNode) -> Result<Option<&'a Node>, Rejection> {
    let mut same_name = layout.nodes.values().filter(|node| node.name == join.name);
    let same_incarnation = layout
        .nodes
        .values()
        .find(|node| node.incarnation == join.incarnation);
    if let Some(node) = same_incarnation {
        if node.name != join.name {
            return Err(Rejection::NotAllowed(format!(
                "the data directory of node {} belongs to node {}; each node needs its own \
                 data directory",
                join.name, node.name
            )));
        }
        if node.state == NodeState::Removed {
            return Err(Rejection::NotAllowed(format!(
                "node {} has been removed and its ID cannot be reused; erase its data directory \
                 and join it as a new node",
                node.name
            )));
        }
        if node.site != join.site {
            return Err(Rejection::NotAllowed(format!(
                "node {} joined in site {} and cannot move to site {}; remove it and join it as a \
                 new node",
                node.name, node.site, join.site
            )));
        }
        return Ok(Some(node));
    }
    match same_name.find(|node| node.state != NodeState::Removed) {
        Some(holder) => Err(Rejection::NameTaken {
            name: join.name.clone(),
            node: holder.id,
        }),
        None => Ok(None),
    }
}

fn check_owner(layout: &Layout, volume: VolumeId, owner: Option<NodeId>) -> Result<(), Rejection> {
    match layout.volumes.get(&volume) {
        Some(existing) if Some(existing.node) != owner => Err(Rejection::NotAllowed(format!(
            "volume {volume} already belongs to node {}; format the disk before moving it to \
             another node",
            layout.name_of(existing.node)
        ))),
        _ => Ok(()),
    }
}

/// Rejects a profile whose minimum durability exceeds its durability target. Under that profile,
/// even a write that meets the target could be rejected.
fn check_minimum_durability(profile: &Profile) -> Result<(), Rejection> {
    if covers(
        profile.durability_target.failures(),
        &profile.minimum_durability,
    ) {
        Ok(())
    } else {
        Err(Rejection::TargetUnachievable(format!(
            "invalid profile {}: its minimum durability ({}) is higher than its durability target \
             ({})",
            profile.name, profile.minimum_durability, profile.durability_target
        )))
    }
}

fn is_member_volume(layout: &Layout, volume: VolumeId) -> bool {
    layout
        .node_of(volume)
        .is_some_and(|node| node.state != NodeState::Removed)
}

fn store_node(overlay: &mut Overlay<'_>, layout: &mut Layout, node: Node) {
    if layout.nodes.get(&node.id) != Some(&node) {
        overlay.put(keys::node(node.id), encode_framed(&v1::Node::from(&node)));
        layout.nodes.insert(node.id, node);
    }
}

fn store_volume(overlay: &mut Overlay<'_>, layout: &mut Layout, volume: Volume) {
    if layout.volumes.get(&volume.id) != Some(&volume) {
        overlay.put(
            keys::volume(volume.id),
            encode_framed(&v1::Volume::from(&volume)),
        );
        layout.volumes.insert(volume.id, volume);
    }
}

/// Sets the capacity of a volume. An existing volume keeps its state, and a new one starts as `Up`.
fn store_capacity(
    overlay: &mut Overlay<'_>,
    layout: &mut Layout,
    node: NodeId,
    id: VolumeId,
    capacity_bytes: u64,
) {
    let existing = layout.volumes.get(&id);
    let state = existing.map_or(VolumeState::Up, |existing| existing.state);
    let draining = existing.is_some_and(|existing| existing.draining);
    let fenced_automatically = existing.is_some_and(|existing| existing.fenced_automatically);
    store_volume(
        overlay,
        layout,
        Volume {
            id,
            node,
            capacity_bytes,
            state,
            draining,
            fenced_automatically,
        },
    );
}

fn empty_layout(cluster: ClusterId, default_profile: ProfileName, version: u64) -> Layout {
    Layout {
        cluster,
        version: LayoutVersion(version),
        cluster_version: INITIAL_CLUSTER_VERSION,
        key_generation: 0,
        nodes: BTreeMap::new(),
        volumes: BTreeMap::new(),
        profiles: BTreeMap::new(),
        default_profile,
    }
}
