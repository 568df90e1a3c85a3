//! The cluster layout: nodes, volumes, storage profiles and the active cluster version.
//!
//! **Invariants.** The layout version increases with each change and only then. A node ID identifies one incarnation of
//! one node and is never reused. A removed node never returns, and a fenced volume returns only at an operator's
//! request. A node never changes its site, because that would falsify receipts. A profile that the current topology
//! cannot satisfy is rejected with the reason.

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
        plan::{Topology, check_possible},
        survival::covers,
    },
    wire::{fixed, frame, open, raw, text, v1},
};
use removal::{check_without, is_draining};

use crate::{
    context::{At, Stop},
    durability::Durability,
    keys,
    overlay::Overlay,
    tables::load_rows,
    versions::Versions,
};

/// Longest address: a DNS name of 253 bytes, a colon and five digits.
const ADDRESS_BYTES_MAX: usize = 259;

/// The current layout, and the state that must change together with it.
pub(crate) struct Cluster {
    /// `None` until the cluster is initialized.
    layout: Option<Arc<Layout>>,
    next_node: NodeId,
    durability: Durability,
}

impl Default for Cluster {
    fn default() -> Self {
        Self { layout: None, next_node: NodeId(1), durability: Durability::default() }
    }
}

impl Cluster {
    pub(crate) fn load(view: &dyn View, stored: &v1::Meta) -> Result<Self, Error> {
        let mut cluster = Self { next_node: NodeId(stored.next_node), ..Self::default() };
        if stored.cluster.is_empty() {
            return Ok(cluster);
        }
        if stored.format > COMMANDS_VERSION {
            return Err(Error::Version { version: stored.format });
        }
        let mut layout = empty_layout(
            ClusterId(fixed("cluster", &stored.cluster)?),
            text("default profile", &stored.default_profile)?,
            stored.layout_version,
        );
        layout.format = stored.format;
        load_rows(view, keys::nodes(), |bytes| {
            let node = Node::try_from(open::<v1::Node>("node record", bytes)?)?;
            layout.nodes.insert(node.id, node);
            Ok(())
        })?;
        load_rows(view, keys::volumes(), |bytes| {
            let volume = Volume::try_from(open::<v1::Volume>("volume record", bytes)?)?;
            layout.volumes.insert(volume.id, volume);
            Ok(())
        })?;
        load_rows(view, keys::profiles(), |bytes| {
            let profile = Profile::try_from(open::<v1::Profile>("profile record", bytes)?)?;
            cluster.durability.add_profile(&profile);
            // Versions come in order, so the newest stays.
            layout.profiles.insert(profile.name.clone(), profile);
            Ok(())
        })?;
        if !layout.profiles.contains_key(&layout.default_profile) {
            return Err(Error::Inconsistent(format!("default profile {} is missing", layout.default_profile)));
        }
        if let Some(volume) = layout.volumes.values().find(|volume| !layout.nodes.contains_key(&volume.node)) {
            return Err(Error::Inconsistent(format!("volume {} does not belong to any node", volume.id)));
        }
        cluster.layout = Some(Arc::new(layout));
        Ok(cluster)
    }

    /// Returns a meta record in which only the fields that describe the cluster are set.
    pub(crate) fn meta(&self) -> v1::Meta {
        let layout = self.layout.as_deref();
        v1::Meta {
            cluster: layout.map(|layout| raw(&layout.cluster.0)).unwrap_or_default(),
            default_profile: layout.map(|layout| layout.default_profile.to_string()).unwrap_or_default(),
            layout_version: layout.map_or(0, |layout| layout.version.0),
            format: layout.map_or(0, |layout| layout.format),
            next_node: self.next_node.0,
            ..v1::Meta::default()
        }
    }

    pub(crate) fn layout(&self) -> Option<Arc<Layout>> {
        self.layout.clone()
    }

    /// Returns the active cluster version, or `None` before the cluster is initialized.
    pub(crate) fn version(&self) -> Option<u32> {
        self.layout.as_ref().map(|layout| layout.format)
    }

    /// Returns the layout, or the rejection for a command that requires an initialized cluster.
    pub(crate) fn initialized(&self) -> Result<Arc<Layout>, Rejection> {
        self.layout().ok_or_else(|| Rejection::ClusterState("not initialized".to_owned()))
    }

    pub(crate) fn durability(&mut self) -> &mut Durability {
        &mut self.durability
    }

    pub(crate) fn init(
        &mut self,
        overlay: &mut Overlay<'_>,
        cluster: ClusterId,
        profiles: &[Profile],
        default_profile: &ProfileName,
    ) -> Result<Outcome, Stop> {
        if let Some(layout) = &self.layout {
            return Err(Rejection::ClusterState(format!("already initialized with ID {}", layout.cluster)).into());
        }
        let mut layout = empty_layout(cluster, default_profile.clone(), 0);
        for profile in profiles {
            check_floor(profile)?;
            let first = Profile { version: 1, ..profile.clone() };
            if layout.profiles.insert(profile.name.clone(), first).is_some() {
                return Err(
                    Rejection::NotAllowed(format!("profile {} is specified more than once", profile.name)).into()
                );
            }
        }
        if !layout.profiles.contains_key(default_profile) {
            return Err(Rejection::Unknown(format!("default profile {default_profile}")).into());
        }
        for profile in layout.profiles.values() {
            self.store_profile(overlay, profile);
        }
        overlay.note_fact("cluster", &cluster.to_string());
        overlay.note_fact("default profile", default_profile.as_str());
        self.publish(layout);
        Ok(Outcome::Done)
    }

    pub(crate) fn join_node(&mut self, overlay: &mut Overlay<'_>, join: &JoinNode) -> Result<Outcome, Stop> {
        let layout = self.initialized()?;
        if join.address.is_empty() || join.address.len() > ADDRESS_BYTES_MAX {
            return Err(Rejection::NotAllowed(format!(
                "node {} must advertise an address in the form host:port",
                join.name
            ))
            .into());
        }
        if !join.roles.storage && !join.volumes.is_empty() {
            return Err(Rejection::NotAllowed(format!(
                "node {} has volumes but does not have the storage role; add the role or remove the volumes from its \
                 configuration",
                join.name
            ))
            .into());
        }
        if join.version < layout.format {
            return Err(Rejection::NotAllowed(format!(
                "node {} supports only cluster version {}, but version {} is active; upgrade its binary",
                join.name, join.version, layout.format
            ))
            .into());
        }
        let known = known_member(&layout, join)?;
        for (volume, _) in &join.volumes {
            check_owner(&layout, *volume, known.map(|node| node.id))?;
        }
        let id = match known {
            Some(node) => {
                pacsvault_model::sometimes!("recovery: known node introduced itself again");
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
            state: known.map_or(NodeState::Up, |node| node.state),
            incarnation: join.incarnation,
            version: join.version,
            draining: known.is_some_and(|node| node.draining),
        };
        let mut changed = Layout::clone(&layout);
        store_node(overlay, &mut changed, node);
        for (volume, capacity_bytes) in &join.volumes {
            store_capacity(overlay, &mut changed, id, *volume, *capacity_bytes);
        }
        if changed != *layout {
            self.publish(changed);
        }
        Ok(Outcome::Joined(id))
    }

    pub(crate) fn set_node_state(
        &mut self,
        overlay: &mut Overlay<'_>,
        at: At<'_>,
        versions: &mut Versions,
        node: NodeId,
        state: NodeState,
    ) -> Result<Outcome, Stop> {
        let layout = self.initialized()?;
        let present = layout.nodes.get(&node).ok_or_else(|| Rejection::Unknown(format!("node {node}")))?;
        if present.state == state {
            return Ok(Outcome::Done);
        }
        if present.state == NodeState::Removed {
            return Err(Rejection::NotAllowed(format!(
                "node {node} has been removed and cannot rejoin; format its volumes and join it as a new node"
            ))
            .into());
        }
        if state == NodeState::Removed {
            removal::check_removal(overlay, at, versions, &layout, present)?;
        }
        let mut changed = Layout::clone(&layout);
        store_node(overlay, &mut changed, Node { state, ..present.clone() });
        self.publish(changed);
        Ok(Outcome::Done)
    }

    pub(crate) fn add_volume(
        &mut self,
        overlay: &mut Overlay<'_>,
        node: NodeId,
        volume: VolumeId,
        capacity_bytes: u64,
    ) -> Result<Outcome, Stop> {
        let layout = self.initialized()?;
        let owner = layout.nodes.get(&node).filter(|owner| owner.state != NodeState::Removed);
        let owner = owner.ok_or_else(|| Rejection::Unknown(format!("node {node}")))?;
        if !owner.roles.storage {
            return Err(Rejection::NotAllowed(format!("node {node} does not have the storage role")).into());
        }
        check_owner(&layout, volume, Some(node))?;
        let mut changed = Layout::clone(&layout);
        store_capacity(overlay, &mut changed, node, volume, capacity_bytes);
        if changed != *layout {
            self.publish(changed);
        }
        Ok(Outcome::Done)
    }

    pub(crate) fn set_volume_state(
        &mut self,
        overlay: &mut Overlay<'_>,
        volume: VolumeId,
        state: VolumeState,
    ) -> Result<Outcome, Stop> {
        let layout = self.initialized()?;
        let present = layout.volumes.get(&volume).ok_or_else(|| Rejection::Unknown(format!("volume {volume}")))?;
        if present.state == state {
            return Ok(Outcome::Done);
        }
        if present.state == VolumeState::Fenced {
            return Err(Rejection::NotAllowed(format!(
                "volume {volume} is fenced; if its disk is healthy, run `pacsvault volume unfence {volume}`; \
                 otherwise, format a disk as a new volume"
            ))
            .into());
        }
        let mut changed = Layout::clone(&layout);
        store_volume(overlay, &mut changed, Volume { state, ..present.clone() });
        self.publish(changed);
        Ok(Outcome::Done)
    }

    /// It does not count yet: a volume that is away does so once its node says that it is up again.
    pub(crate) fn unfence_volume(&mut self, overlay: &mut Overlay<'_>, volume: VolumeId) -> Result<Outcome, Stop> {
        let layout = self.initialized()?;
        let present = layout.volumes.get(&volume).ok_or_else(|| Rejection::Unknown(format!("volume {volume}")))?;
        if present.state != VolumeState::Fenced {
            return Ok(Outcome::Done);
        }
        if !member_volume(&layout, volume) {
            let text =
                format!("cannot unfence volume {volume}: its node has been removed; format the disk as a new volume");
            return Err(Rejection::NotAllowed(text).into());
        }
        pacsvault_model::sometimes!("recovery: fenced volume let back by an operator");
        let mut changed = Layout::clone(&layout);
        store_volume(overlay, &mut changed, Volume { state: VolumeState::Away, ..present.clone() });
        self.publish(changed);
        Ok(Outcome::Done)
    }

    pub(crate) fn set_profile(
        &mut self,
        overlay: &mut Overlay<'_>,
        profile: &Profile,
        make_default: bool,
    ) -> Result<Outcome, Stop> {
        let layout = self.initialized()?;
        check_floor(profile)?;
        // Before the first storage node there is nothing to check against; a seal is then held to the floor.
        if layout.volumes.keys().any(|volume| member_volume(&layout, *volume)) {
            check_possible(profile, &Topology::staying(&layout))
                .map_err(|why| Rejection::Impossible(why.to_string()))?;
        }
        let present = layout.profiles.get(&profile.name);
        let next = Profile { version: present.map_or(0, |one| one.version) + 1, ..profile.clone() };
        let mut changed = Layout::clone(&layout);
        let same = present.is_some_and(|one| Profile { version: next.version, ..one.clone() } == next);
        if !same {
            self.store_profile(overlay, &next);
            changed.profiles.insert(next.name.clone(), next);
        }
        if make_default {
            changed.default_profile = profile.name.clone();
        }
        if changed != *layout {
            // The default's name lives in the meta record, which the digest does not cover: journal it here.
            overlay.note_fact("default profile", changed.default_profile.as_str());
            self.publish(changed);
        }
        Ok(Outcome::Done)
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
        overlay.put(keys::profile(&profile.name, profile.version), frame(&v1::Profile::from(profile)));
        self.durability.add_profile(profile);
    }

    pub(crate) fn set_drain(
        &mut self,
        overlay: &mut Overlay<'_>,
        target: DrainTarget,
        draining: bool,
    ) -> Result<Outcome, Stop> {
        let layout = self.initialized()?;
        let present = is_draining(&layout, target)?;
        if present == draining {
            return Ok(Outcome::Done);
        }
        if draining {
            check_without(&layout, layout.profiles.values(), |volume| match target {
                DrainTarget::Node(node) => volume.node == node,
                DrainTarget::Volume(id) => volume.id == id,
            })?;
        }
        let mut changed = Layout::clone(&layout);
        match target {
            DrainTarget::Node(id) => {
                if let Some(node) = layout.nodes.get(&id) {
                    store_node(overlay, &mut changed, Node { draining, ..node.clone() });
                }
            }
            DrainTarget::Volume(id) => {
                if let Some(volume) = layout.volumes.get(&id) {
                    store_volume(overlay, &mut changed, Volume { draining, ..volume.clone() });
                }
            }
        }
        self.publish(changed);
        Ok(Outcome::Done)
    }

    /// Raises the version in force. Every member's word is looked at first, so that a version which this binary does not
    /// know is refused as long as any member says so too; after that, going on would be a guess.
    pub(crate) fn activate(&mut self, overlay: &mut Overlay<'_>, version: u32) -> Result<Outcome, Stop> {
        let layout = self.initialized()?;
        if version == layout.format {
            return Ok(Outcome::Done);
        }
        if version < layout.format {
            let why = format!("cluster version {} is active and cannot be downgraded", layout.format);
            return Err(Rejection::NotAllowed(why).into());
        }
        let mut members = layout.nodes.values().filter(|node| node.state != NodeState::Removed).peekable();
        if members.peek().is_none() {
            return Err(Rejection::NotAllowed("no node has joined yet".to_owned()).into());
        }
        if let Some(behind) = members.find(|node| node.version < version) {
            return Err(Rejection::NotAllowed(format!(
                "node {} ({}) supports only cluster version {}, not {version}; upgrade or remove it first",
                behind.id, behind.name, behind.version
            ))
            .into());
        }
        if version > COMMANDS_VERSION {
            return Err(Error::Version { version }.into());
        }
        pacsvault_model::sometimes!("recovery: newer version put in force");
        overlay.note_fact("format", &version.to_string());
        self.publish(Layout { format: version, ..Layout::clone(&layout) });
        Ok(Outcome::Done)
    }
}

/// The node that `join` already is, if any. Refuses a name held by other data, and another site.
fn known_member<'a>(layout: &'a Layout, join: &JoinNode) -> Result<Option<&'a Node>, Rejection> {
    let mut same_name = layout.nodes.values().filter(|node| node.name == join.name);
    let same_life = layout.nodes.values().find(|node| node.incarnation == join.incarnation);
    if let Some(node) = same_life {
        if node.name != join.name {
            return Err(Rejection::NotAllowed(format!(
                "the data directory of node {} belongs to node {} ({}); each node needs its own data directory",
                join.name, node.id, node.name
            )));
        }
        if node.state == NodeState::Removed {
            return Err(Rejection::NotAllowed(format!(
                "node {} has been removed and its ID cannot be reused; erase its data directory and join it as a new \
                 node",
                node.id
            )));
        }
        if node.site != join.site {
            return Err(Rejection::NotAllowed(format!(
                "node {} joined in site {} and cannot move to site {}; remove it and join it as a new node",
                node.id, node.site, join.site
            )));
        }
        return Ok(Some(node));
    }
    match same_name.find(|node| node.state != NodeState::Removed) {
        Some(holder) => Err(Rejection::NameTaken { name: join.name.clone(), node: holder.id }),
        None => Ok(None),
    }
}

fn check_owner(layout: &Layout, volume: VolumeId, owner: Option<NodeId>) -> Result<(), Rejection> {
    match layout.volumes.get(&volume) {
        Some(known) if Some(known.node) != owner => Err(Rejection::NotAllowed(format!(
            "volume {volume} already belongs to node {}; format the disk before moving it to another node",
            known.node
        ))),
        _ => Ok(()),
    }
}

/// A floor above the contract would refuse writes that keep the whole promise.
fn check_floor(profile: &Profile) -> Result<(), Rejection> {
    if covers(profile.durability_target.failures(), &profile.minimum_durability) {
        Ok(())
    } else {
        Err(Rejection::Impossible(format!(
            "invalid profile {}: its minimum durability ({}) is higher than its durability target ({})",
            profile.name, profile.minimum_durability, profile.durability_target
        )))
    }
}

fn member_volume(layout: &Layout, volume: VolumeId) -> bool {
    layout.node_of(volume).is_some_and(|node| node.state != NodeState::Removed)
}

fn store_node(overlay: &mut Overlay<'_>, layout: &mut Layout, node: Node) {
    if layout.nodes.get(&node.id) != Some(&node) {
        overlay.put(keys::node(node.id), frame(&v1::Node::from(&node)));
        layout.nodes.insert(node.id, node);
    }
}

fn store_volume(overlay: &mut Overlay<'_>, layout: &mut Layout, volume: Volume) {
    if layout.volumes.get(&volume.id) != Some(&volume) {
        overlay.put(keys::volume(volume.id), frame(&v1::Volume::from(&volume)));
        layout.volumes.insert(volume.id, volume);
    }
}

/// A known volume keeps its state and gets the capacity; a new one begins `Up`.
fn store_capacity(overlay: &mut Overlay<'_>, layout: &mut Layout, node: NodeId, id: VolumeId, capacity_bytes: u64) {
    let known = layout.volumes.get(&id);
    let state = known.map_or(VolumeState::Up, |known| known.state);
    let draining = known.is_some_and(|known| known.draining);
    store_volume(overlay, layout, Volume { id, node, capacity_bytes, state, draining });
}

/// A layout without nodes, volumes and profiles.
fn empty_layout(cluster: ClusterId, default_profile: ProfileName, version: u64) -> Layout {
    Layout {
        cluster,
        version: LayoutVersion(version),
        format: INITIAL_CLUSTER_VERSION,
        nodes: BTreeMap::new(),
        volumes: BTreeMap::new(),
        profiles: BTreeMap::new(),
        default_profile,
    }
}
