//! Builds the NetworkPolicies that isolate nodes.
//!
//! # Invariants
//!
//! - A policy selects one pod by a label that is preserved when the pod is recreated.
//! - A partition blocks only the listed peers. Other pods, other namespaces and external addresses
//!   remain reachable.
//! - A policy blocks both ingress and egress, so a partition needs policies on only one side.
//!   One-way partitions cannot be expressed.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::bail;
use serde_json::{Value, json};

use super::pods::Pod;
use crate::net::{Conditions, LinkState};

/// The label and value on every NetworkPolicy that this module creates.
pub const MANAGED_BY_LABEL: (&str, &str) = ("app.kubernetes.io/managed-by", "pacsvault-chaos");

/// The manifest of one NetworkPolicy.
pub(super) struct NetworkPolicy {
    pub(super) name: String,
    body: Value,
}

impl NetworkPolicy {
    /// Blocks all traffic to and from `node`.
    pub(super) fn block_all(node: &str, pod: &Pod, namespace: &str) -> Self {
        Self::new(node, pod, namespace, &json!([]))
    }

    /// Blocks the traffic between `node` and the pods in `blocked`.
    pub(super) fn block_peers(node: &str, pod: &Pod, blocked: &[&Pod], namespace: &str) -> Self {
        // `NotIn` also matches pods that do not have the label.
        let mut by_label: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for other in blocked {
            by_label
                .entry(&other.label.0)
                .or_default()
                .push(&other.label.1);
        }
        let other_pods: Vec<Value> = (by_label.iter())
            .map(|(label, values)| json!({"key": label, "operator": "NotIn", "values": values}))
            .collect();
        let other_namespaces = json!({
            "key": "kubernetes.io/metadata.name",
            "operator": "NotIn",
            "values": [namespace],
        });
        let mut peers = vec![
            json!({"podSelector": {"matchExpressions": other_pods}}),
            json!({"namespaceSelector": {"matchExpressions": [other_namespaces]}}),
        ];
        for (cidr, prefix_len, is_ipv6) in [("0.0.0.0/0", 32, false), ("::/0", 128, true)] {
            let except: Vec<String> = blocked
                .iter()
                .flat_map(|other| &other.addresses)
                .filter(|address| address.contains(':') == is_ipv6)
                .map(|address| format!("{address}/{prefix_len}"))
                .collect();
            peers.push(json!({"ipBlock": {"cidr": cidr, "except": except}}));
        }
        Self::new(node, pod, namespace, &Value::Array(peers))
    }

    /// Builds a policy that allows traffic only to and from `peers`.
    fn new(node: &str, pod: &Pod, namespace: &str, peers: &Value) -> Self {
        let name = format!("pacsvault-chaos-{node}");
        let allows_nothing = peers.as_array().is_some_and(Vec::is_empty);
        let rules = |side: &str| {
            if allows_nothing {
                json!([])
            } else {
                json!([{side: peers}])
            }
        };
        let body = json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "NetworkPolicy",
            "metadata": {
                "name": name,
                "namespace": namespace,
                "labels": {MANAGED_BY_LABEL.0: MANAGED_BY_LABEL.1},
            },
            "spec": {
                "podSelector": {"matchLabels": {pod.label.0.as_str(): pod.label.1}},
                "policyTypes": ["Ingress", "Egress"],
                "ingress": rules("from"),
                "egress": rules("to"),
            },
        });
        Self { name, body }
    }
}

/// Chooses the nodes that need a policy, and returns the peers that each of them must block.
///
/// A policy blocks both directions, so it is placed only on the smaller side of a partition. The
/// nodes in `isolated` are already blocked completely and need no further policy.
pub(super) fn assign_policies(
    blocked_peers: &BTreeMap<String, BTreeSet<String>>,
    isolated: &BTreeSet<String>,
) -> BTreeMap<String, BTreeSet<String>> {
    let mut remaining = blocked_peers.clone();
    let remove_node = |remaining: &mut BTreeMap<String, BTreeSet<String>>, node: &String| {
        let removed = remaining.remove(node);
        for peers_of_node in remaining.values_mut() {
            peers_of_node.remove(node);
        }
        removed
    };
    for node in isolated {
        remove_node(&mut remaining, node);
    }
    let mut assignments = BTreeMap::new();
    // The node with the most blocked peers is on the smaller side.
    while let Some((node, _)) = remaining
        .iter()
        .rev()
        .max_by_key(|(_, peers_of_node)| peers_of_node.len())
        .filter(|entry| !entry.1.is_empty())
    {
        let node = node.clone();
        assignments
            .extend(remove_node(&mut remaining, &node).map(|peers_of_node| (node, peers_of_node)));
    }
    assignments
}

/// Serializes the policies as one JSON list for `kubectl apply`.
pub(super) fn to_json_list(policies: &[NetworkPolicy]) -> String {
    let items: Vec<&Value> = policies.iter().map(|policy| &policy.body).collect();
    json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string()
}

/// Returns the peers that each node must not be able to reach. Links of hosts that are not nodes
/// are ignored, because the driver does not control where clients run.
///
/// # Errors
/// Fails if a NetworkPolicy cannot express one of the conditions.
pub(super) fn peers_to_block(
    conditions: &Conditions,
    nodes: &BTreeSet<String>,
) -> anyhow::Result<BTreeMap<String, BTreeSet<String>>> {
    let mut blocked_peers: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for ((from, to), state) in &conditions.links {
        if !nodes.contains(from) || !nodes.contains(to) || from == to {
            continue;
        }
        if *state == LinkState::default() {
            continue;
        }
        let link = format!("from {from} to {to}");
        if *state
            != (LinkState {
                blocked: true,
                ..LinkState::default()
            })
        {
            bail!(
                "cannot add latency, jitter, packet loss or a rate limit to the link {link}: \
                 NetworkPolicies can only block traffic"
            );
        }
        let reverse = conditions.links.get(&(to.clone(), from.clone()));
        if !reverse.is_some_and(|reverse| reverse.blocked) {
            bail!(
                "cannot block the link {link} in one direction: NetworkPolicies block both \
                 directions"
            );
        }
        blocked_peers
            .entry(from.clone())
            .or_default()
            .insert(to.clone());
    }
    Ok(blocked_peers)
}
