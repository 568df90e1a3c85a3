//! The rules for object store nodes, and for the profiles that use them.
//!
//! # Invariants
//!
//! - A site has either disks or object storage, and a node never changes between the two. The site
//!   of an object store node represents its bucket, so receipts rely on this.
//! - A volume in object storage moves only to another object store node of the same site, and only
//!   while its current node is down. The previous node may still be running, but it deletes shards
//!   only after a linearizable read has shown that the volume is assigned to it.
//! - A node can bring a volume in object storage into the cluster only if it has created that
//!   volume. Any other volume may belong to another catalog, even if the keys are the same, and
//!   garbage collection would delete its shards. `recover-catalog` adds such volumes explicitly.
//! - A profile never changes between disks and object storage, and the default profile uses disks.
//! - A profile that uses only object storage survives the loss of a site, unless the operator has
//!   accepted a single provider.

use pacsvault_model::{
    catalog::{Rejection, command::JoinNode},
    layout::{Layout, Media, Node, NodeState, Profile, Volume, VolumeState, survival::covers},
};

/// Returns the unfenced volumes on disks. Default limits derive from their capacity alone, because
/// all new data is written to disks, however large the buckets are.
pub(crate) fn disk_volumes(layout: &Layout) -> impl Iterator<Item = &Volume> {
    layout
        .volumes
        .values()
        .filter(|volume| volume.state != VolumeState::Fenced && !layout.is_object_store(volume.id))
}

/// Rejects a node whose kind of storage contradicts its own history or its site.
pub(super) fn check_roles(layout: &Layout, join: &JoinNode) -> Result<(), Rejection> {
    let roles = join.roles;
    let conflicts = |node: &&Node| {
        let is_same_node = node.incarnation == join.incarnation;
        let has_volumes = layout.volumes.values().any(|volume| volume.node == node.id);
        node.site == join.site
            && has_volumes
            && node.roles.object_store != roles.object_store
            && (is_same_node || roles.stores_shards())
    };
    if (roles.storage && roles.object_store) || layout.nodes.values().any(|node| conflicts(&node)) {
        return Err(Rejection::NotAllowed(format!(
            "node {} cannot join site {} with these roles: a site has either disks or object \
             storage, and a node with volumes cannot change between the two; give each provider \
             bucket a site of its own",
            join.name, join.site
        )));
    }
    Ok(())
}

/// Rejects an object store node whose volume was created for another catalog.
pub(super) fn check_ownership(layout: &Layout, join: &JoinNode) -> Result<(), Rejection> {
    let foreign = join.volumes.iter().find(|(volume, _)| {
        join.roles.object_store
            && !layout.volumes.contains_key(volume)
            && !volume.is_created_by(join.incarnation)
    });
    let Some((volume, _)) = foreign else {
        return Ok(());
    };
    Err(Rejection::NotAllowed(format!(
        "the bucket and prefix of node {} contain volume {volume}, which does not belong to this \
         cluster; configure an unused prefix in [object_store], or see \
         docs/runbooks/catalog-lost.md if the catalog of that volume is lost",
        join.name
    )))
}

/// Returns the node from which `join` takes over its volumes, if there is one. Disks pass only to a
/// node with the same name, which has lost its data directory.
pub(super) fn predecessor<'a>(
    layout: &'a Layout,
    join: &JoinNode,
) -> Result<Option<&'a Node>, Rejection> {
    let owner = join
        .volumes
        .iter()
        .filter_map(|(volume, _)| layout.node_of(*volume))
        .find(|owner| owner.incarnation != join.incarnation);
    let is_member = layout
        .nodes
        .values()
        .any(|node| node.incarnation == join.incarnation);
    let may_take_over = |owner: &&Node| {
        if join.roles.object_store {
            owner.roles.object_store
        } else {
            !is_member && owner.name == join.name && owner.state != NodeState::Removed
        }
    };
    let Some(owner) = owner.filter(may_take_over) else {
        return Ok(None);
    };
    if owner.site != join.site {
        return Err(Rejection::NotAllowed(format!(
            "node {} has a volume of site {}; configure that site to take over the volume, or \
             configure another bucket or disk",
            join.name, owner.site
        )));
    }
    if matches!(owner.state, NodeState::Up | NodeState::Suspect) {
        let reason = format!(
            "waiting for node {} to go down, because it still serves this node's volume",
            owner.name
        );
        // A new node retries after `ClusterState`, until its predecessor has been marked as down.
        return Err(if is_member {
            Rejection::NotAllowed(format!("the cluster is {reason}"))
        } else {
            Rejection::ClusterState(reason)
        });
    }
    Ok(Some(owner))
}

/// Checks the media and the pack profile of `profile`, which `layout` may not contain yet.
pub(super) fn check_profile(
    layout: &Layout,
    profile: &Profile,
    is_default: bool,
) -> Result<(), Rejection> {
    let invalid = |reason: String| {
        Err(Rejection::NotAllowed(format!(
            "invalid profile {}: {reason}",
            profile.name
        )))
    };
    let kinds = |media: Media| (media.uses_disks(), media.uses_object_storage());
    if let Some(current) = layout.profiles.get(&profile.name)
        && kinds(current.media) != kinds(profile.media)
    {
        return invalid(format!(
            "its media cannot change from {} to {}; add a profile with another name",
            current.media.name(),
            profile.media.name()
        ));
    }
    if profile.media.uses_object_storage() && (is_default || profile.pack_profile.is_some()) {
        return invalid(
            "it uses object storage, which holds only packs, so it cannot be the default profile \
             or have a pack profile"
                .to_owned(),
        );
    }
    let survives_site = profile
        .durability_target
        .failures()
        .iter()
        .any(|failures| failures.sites > 0);
    if profile.media == Media::ObjectStore && !survives_site {
        return invalid(
            "its data would depend on a single provider; use the durability target \"1 site\" with \
             two buckets, or add --accept-single-provider"
                .to_owned(),
        );
    }
    let updated = |other: &'_ Profile| {
        if other.name == profile.name {
            profile.clone()
        } else {
            other.clone()
        }
    };
    for source in layout
        .profiles
        .values()
        .map(updated)
        .chain([profile.clone()])
    {
        let Some(name) = &source.pack_profile else {
            continue;
        };
        let target = layout.profiles.get(name).map(updated);
        let target = target.ok_or_else(|| Rejection::Unknown(format!("profile {name}")))?;
        if target.pack_profile.is_some() {
            return invalid(format!(
                "pack profile {name} cannot have a pack profile of its own"
            ));
        }
        if !covers(
            target.durability_target.failures(),
            &source.durability_target,
        ) {
            return invalid(format!(
                "pack profile {name} would have a lower durability target than profile {}",
                source.name
            ));
        }
    }
    Ok(())
}
