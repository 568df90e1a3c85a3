//! The certificate keys that each node has used.
//!
//! A certificate names a node, and a replacement may take the name of a removed node. The name
//! alone therefore cannot show whether a certificate belongs to a current member. Each node
//! registers the digest of its public key when it joins and whenever its certificate changes.
//! Removing the node revokes all of these keys.
//!
//! The digest covers the key and not the certificate, because the holder of a certificate can
//! change the encoding of its ECDSA signature without invalidating it.
//!
//! # Invariants
//!
//! - The registrations of a removed node are never deleted, so a revocation is permanent.
//! - A revoked key cannot join the cluster again.

use pacsvault_model::{
    catalog::{Error, Rejection, View, command::JoinNode},
    ids::{Digest, NodeId, NodeName},
    layout::{Layout, NodeState},
};

use crate::{context::CommandError, overlay::Overlay, tables::Table};

/// Returns whether `node` has registered `key`.
pub fn is_registered(view: &dyn View, node: NodeId, key: Digest) -> Result<bool, Error> {
    Ok(view.get(&row_key(node, key))?.is_some())
}

/// Returns whether a removed node with this name has registered `key`. It reads the catalog only if
/// such a node exists.
pub fn is_revoked(
    view: &dyn View,
    layout: &Layout,
    name: &NodeName,
    key: Digest,
) -> Result<bool, Error> {
    for node in layout.nodes.values() {
        if node.state == NodeState::Removed
            && node.name == *name
            && is_registered(view, node.id, key)?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Explains a revocation, and how to add a replacement for the node.
pub fn describe_revocation(name: &NodeName) -> String {
    format!(
        "node {name} has been removed from the cluster, which revoked its certificate; enroll a \
         replacement with empty disks and a token from `pacsvault cluster host token`"
    )
}

/// Rejects a join request with a revoked key.
pub(crate) fn check_join(
    view: &dyn View,
    layout: &Layout,
    join: &JoinNode,
) -> Result<(), CommandError> {
    match join.key {
        Some(key) if is_revoked(view, layout, &join.name, key)? => {
            Err(Rejection::NotAllowed(describe_revocation(&join.name)).into())
        }
        Some(_) | None => Ok(()),
    }
}

pub(crate) fn register(overlay: &mut Overlay<'_>, node: NodeId, key: Digest) {
    overlay.put(row_key(node, key), Vec::new());
}

/// Exempts `key` from the removal of `node` by the same command, because its successor uses the key.
pub(crate) fn unregister(overlay: &mut Overlay<'_>, node: NodeId, key: Digest) {
    overlay.delete(row_key(node, key));
}

fn row_key(node: NodeId, key: Digest) -> Vec<u8> {
    Table::NodeKey.key(&[&node.0.to_be_bytes(), &key.0])
}
