//! The hosts that may be members of the cluster, and the tokens that admit more of them.
//!
//! # Invariants
//!
//! - Once any host is listed, a certificate alone no longer lets a node join.
//! - An enrolled host has one key. A stolen host CA therefore cannot be used to call in its name.

use pacsvault_model::{
    catalog::{Error, Rejection, View, command::JoinNode, hosts::principal},
    ids::{Digest, WallMillis},
    layout::{Layout, Node, NodeState},
    origin::Principal,
    policy::Policy,
    wire::v1::{self, HostRole},
};

use crate::{
    context::{CommandError, not_allowed},
    node_keys,
    tables::{Table, read_message, scan_messages, scan_prefix},
};

/// The key of a name that must be enrolled again.
pub(crate) const NO_KEY: [u8; 32] = [0; 32];

/// Returns the token whose secret has the digest `proof`, even if it has expired or has been used.
pub fn token(view: &dyn View, proof: &[u8]) -> Result<Option<v1::JoinTokenRecord>, Error> {
    read_message(view, &Table::JoinToken.key(&[&Digest::of(proof).0]))
}

/// Returns the terms of the tokens that can still be used at `now`.
pub fn unused_tokens(view: &dyn View, now: WallMillis) -> Result<Vec<v1::JoinTerms>, Error> {
    let records =
        scan_messages::<v1::JoinTokenRecord>(view, Table::JoinToken.key(&[]), usize::MAX)?;
    let unused = records.into_iter().filter(|record| record.host.is_none());
    Ok(unused
        .filter_map(|record| record.terms)
        .filter(|terms| terms.expires_millis > now.0)
        .collect())
}

/// Returns whether `principal` is enrolled with a key other than `key`.
pub fn has_other_key(view: &dyn View, principal: &Principal, key: Digest) -> Result<bool, Error> {
    Ok(get(view, principal)?.is_some_and(|host| host.key != key.0[..]))
}

/// Returns the record of an enrolled or admitted host.
pub fn get(view: &dyn View, principal: &Principal) -> Result<Option<v1::Host>, Error> {
    read_message(view, &row_key(principal))
}

/// Returns all enrolled and admitted hosts.
pub fn all(view: &dyn View) -> Result<Vec<v1::Host>, Error> {
    scan_messages(view, Table::Host.key(&[]), usize::MAX)
}

/// Returns the subject and the newest key generation of each client that has a keyring and is not
/// blocked. Operators are left out, because each of their commands begins with an update.
pub fn client_key_generations(
    view: &dyn View,
    policy: &Policy,
) -> Result<Vec<(String, u32)>, Error> {
    let generation_of = |host: v1::Host| {
        let subject = principal(host.role(), &host.name)?.to_string();
        let number = host.state?.key_generation;
        let is_awaited = matches!(host.role(), HostRole::Backup | HostRole::Application);
        (is_awaited && number > 0 && !policy.is_blocked(&subject)).then_some((subject, number))
    };
    Ok(all(view)?.into_iter().filter_map(generation_of).collect())
}

/// Returns the witness that `join` replaces, because its name has been enrolled again with the key
/// of `join`.
pub(crate) fn reinstalled_witness<'a>(
    view: &dyn View,
    layout: &'a Layout,
    join: &JoinNode,
) -> Result<Option<&'a Node>, Error> {
    let former = layout.nodes.values().find(|node| {
        node.name == join.name
            && node.incarnation != join.incarnation
            && matches!(node.state, NodeState::Down | NodeState::Lost)
    });
    let (Some(former), Some(key)) = (former, join.key) else {
        return Ok(None);
    };
    let is_enrolled = get(view, &Principal::Node(join.name.clone()))?
        .is_some_and(|host| host.role() == HostRole::Witness && host.key == key.0[..]);
    let is_new_key = !node_keys::is_registered(view, former.id, key)?;
    Ok((is_enrolled && is_new_key && !former.roles.stores_shards()).then_some(former))
}

pub(crate) fn row_key(principal: &Principal) -> Vec<u8> {
    Table::Host.key(&[principal.to_string().as_bytes()])
}

/// Rejects a new node that has not been admitted, and any node that exceeds its token.
pub(crate) fn check_join(
    view: &dyn View,
    join: &JoinNode,
    is_member: bool,
) -> Result<(), CommandError> {
    let host = get(view, &Principal::Node(join.name.clone()))?;
    let is_admitted = host
        .as_ref()
        .zip(join.key)
        .is_some_and(|(host, key)| host.key == key.0[..]);
    if (host.is_some() || !is_member)
        && !is_admitted
        && !scan_prefix(view, Table::Host.key(&[]), 1)?.is_empty()
    {
        return Err(Rejection::ClusterState(format!(
            "waiting for node {} to be admitted; enroll it with `pacsvault cluster host token`",
            join.name
        ))
        .into());
    }
    if let Some(host) = host
        && (host.site != join.site.as_str()
            || host.role() == HostRole::Witness && join.roles.stores_shards())
    {
        return Err(not_allowed(format!(
            "the site or the roles of node {} differ from those of its join token",
            join.name
        ))
        .into());
    }
    Ok(())
}
