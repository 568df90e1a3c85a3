//! Adapts a rewound catalog to the hosts that exist now.
//!
//! # Invariants
//!
//! - The operator decides which nodes are trusted. The later history may be forged, so it adds no
//!   node that the operator has not named.
//! - A join token that was used or revoked later does not become valid again, and neither does a key
//!   that was replaced.

use std::collections::BTreeMap;

use pacsvault_model::{
    catalog::{Rejection, View, command::JoinNode, hosts::principal},
    ids::{NodeId, NodeName},
    layout::{Layout, Node, NodeState, Volume, VolumeState},
    origin::Principal,
    policy::Policy,
    wire::{copy_bytes, decode_framed, encode_framed},
};

use crate::{
    access::Access,
    cluster::Cluster,
    context::{CommandError, not_allowed},
    enrollment, hosts, keys, node_keys,
    txn::Txn,
};

/// A greater ID in the later history is forged, and could use up the IDs of future nodes.
const LATER_NODE_ID_MAX: NodeId = NodeId(1 << 20);

/// The nodes and credentials with which a cluster continues after a rewind.
#[derive(Debug, Clone, Default)]
pub struct Survivors {
    /// The nodes that have supplied an inventory.
    pub nodes: BTreeMap<NodeId, JoinNode>,
    /// The other members, which are blocked and whose shards are rebuilt.
    pub lost: Vec<NodeName>,
    /// Further subjects to block.
    pub blocked: Vec<String>,
}

/// Makes `survivors` the members. `later` is the catalog at the end of the abandoned history. After
/// a rejection, the caller must discard the rewound catalog.
pub(crate) fn apply(
    txn: &mut Txn<'_, '_>,
    cluster: &mut Cluster,
    access: &mut Access,
    later: &dyn View,
    survivors: &Survivors,
) -> Result<(), CommandError> {
    let mut layout = Layout::clone(&*cluster.require_layout()?);
    for (id, join) in &survivors.nodes {
        add_survivor(&mut layout, *id, join)?;
        admit_key(txn, &layout, later, *id, join)?;
    }
    add_later_lost_nodes(&mut layout, later, &survivors.lost);
    let members = layout.nodes.values_mut();
    for node in members.filter(|node| node.state != NodeState::Removed) {
        let is_lost = survivors.lost.contains(&node.name);
        if is_lost == survivors.nodes.contains_key(&node.id) {
            return Err(not_allowed(format!(
                "node {} must either have an inventory in --from or be named in --lost",
                node.name
            ))
            .into());
        }
        if is_lost {
            node.state = NodeState::Lost;
        }
    }
    cluster.set_members(txn.overlay, &layout)?;
    enrollment::delete_tokens(txn, u64::MAX)?;
    update_clients(txn, later)?;

    let current = access.policy();
    let mut policy = current.message().clone();
    let lost = survivors.lost.iter().map(|name| format!("node/{name}"));
    for subject in lost.chain(survivors.blocked.iter().cloned()) {
        if !policy.blocked.contains(&subject) {
            policy.blocked.push(subject);
        }
    }
    if policy == *current.message() {
        return Ok(());
    }
    let policy = Policy::try_from(policy)
        .map_err(|error| not_allowed(format!("cannot apply --block: {error}")))?;
    let mut txn = txn.with_context(txn.context);
    txn.layout = &layout;
    txn.policy = &current;
    access.set_policy(&mut txn, &policy)
}

/// Adds or updates a node and its volumes, and removes a node that it has replaced under the same
/// name.
fn add_survivor(layout: &mut Layout, id: NodeId, join: &JoinNode) -> Result<(), Rejection> {
    let known = layout.nodes.get(&id);
    if known.is_some_and(|node| {
        node.state == NodeState::Removed || node.incarnation != join.incarnation
    }) {
        return Err(not_allowed(format!(
            "the ID of node {} belongs to a removed or different node; leave out its inventory",
            join.name
        )));
    }
    let node = Node {
        id,
        name: join.name.clone(),
        site: join.site.clone(),
        address: join.address.clone(),
        roles: join.roles,
        state: NodeState::Up,
        incarnation: join.incarnation,
        version: join.version,
        draining: known.is_some_and(|node| node.draining),
    };
    for replaced in layout
        .nodes
        .values_mut()
        .filter(|other| other.name == join.name)
    {
        replaced.state = NodeState::Removed;
    }
    layout.nodes.insert(id, node);
    // A disk that was replaced later is gone. The cluster ends this fence if it was only missing.
    for volume in layout.volumes.values_mut() {
        let is_present = join.volumes.iter().any(|(other, _)| *other == volume.id);
        if volume.node == id && !is_present && volume.state != VolumeState::Fenced {
            volume.state = VolumeState::Fenced;
            volume.fenced_automatically = true;
        }
    }
    for &(volume, capacity_bytes) in &join.volumes {
        let added = Volume {
            id: volume,
            node: id,
            capacity_bytes,
            state: VolumeState::Up,
            draining: false,
            fenced_automatically: false,
        };
        // The bucket of an object store node passes to the node that replaces it.
        layout.volumes.entry(volume).or_insert(added).node = id;
    }
    Ok(())
}

/// Accepts the key that a surviving node has now.
fn admit_key(
    txn: &mut Txn<'_, '_>,
    layout: &Layout,
    later: &dyn View,
    id: NodeId,
    join: &JoinNode,
) -> Result<(), CommandError> {
    let Some(key) = join.key else {
        return Ok(());
    };
    for namesake in layout.nodes.values().filter(|node| node.name == join.name) {
        node_keys::unregister(txn.overlay, namesake.id, key);
    }
    node_keys::register(txn.overlay, id, key);
    let principal = Principal::Node(join.name.clone());
    let host = if txn.layout.nodes.contains_key(&id) {
        hosts::get(txn.overlay, &principal)?
    } else {
        let enrolled_later = hosts::get(later, &principal).unwrap_or_default();
        enrolled_later.or(hosts::get(txn.overlay, &principal)?)
    };
    if let Some(mut host) = host {
        host.key = copy_bytes(&key.0);
        txn.overlay
            .put(hosts::row_key(&principal), encode_framed(&host));
    }
    Ok(())
}

/// Revokes the key of each gateway, person or job whose name was bound to another key later, because
/// either key can be the attacker's. The others keep their later endorsement, which proves itself.
fn update_clients(txn: &mut Txn<'_, '_>, later: &dyn View) -> Result<(), CommandError> {
    for mut host in hosts::all(txn.overlay)? {
        if let Some(principal) = principal(host.role(), &host.name)
            && !matches!(principal, Principal::Node(_))
            && let Ok(Some(later)) = hosts::get(later, &principal)
        {
            if later.key == host.key {
                host.endorsement = later.endorsement;
            } else {
                host.key = copy_bytes(&hosts::NO_KEY);
            }
            txn.overlay
                .put(hosts::row_key(&principal), encode_framed(&host));
        }
    }
    Ok(())
}

/// Adds the lost nodes that joined later, and their volumes, because later writes refer to them.
/// Returns `None` if `later` has no readable layout.
fn add_later_lost_nodes(layout: &mut Layout, later: &dyn View, lost: &[NodeName]) -> Option<()> {
    let meta = decode_framed("meta record", &later.get(&keys::meta()).ok()??).ok()?;
    let later = Cluster::load(later, &meta).ok()?.layout()?;
    for volume in later.volumes.values() {
        let node = later.nodes.get(&volume.node)?;
        if lost.contains(&node.name) && node.id <= LATER_NODE_ID_MAX {
            layout.nodes.entry(node.id).or_insert_with(|| node.clone());
            layout
                .volumes
                .entry(volume.id)
                .or_insert_with(|| volume.clone());
        }
    }
    Some(())
}
