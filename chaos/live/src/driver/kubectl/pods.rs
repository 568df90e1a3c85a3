//! Parses the output of `kubectl get pods`.
//!
//! # Invariants
//!
//! A node's name comes from a label that is preserved when its pod is recreated. A pod without such
//! a label or without a site label is an error; neither value is guessed.

use std::collections::BTreeMap;

use anyhow::Context;
use serde::Deserialize;

/// The labels that give the site of a pod, in order of preference.
const SITE_LABELS: [&str; 2] = ["pacsvault.io/site", "topology.kubernetes.io/zone"];
/// The labels that identify a pod even after it is recreated, in order of preference.
const NODE_LABELS: [&str; 2] = ["pacsvault.io/node", "statefulset.kubernetes.io/pod-name"];

/// The pod that runs a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Pod {
    pub(super) name: String,
    pub(super) site: String,
    /// The label and value that select this pod, even after it is recreated.
    pub(super) label: (String, String),
    pub(super) addresses: Vec<String>,
    pub(super) ready: bool,
    /// The Kubernetes UID, which changes when the pod is recreated.
    pub(super) uid: String,
    /// The restart count and the last exit cause of each container.
    pub(super) restarts: BTreeMap<String, (u64, String)>,
}

#[derive(Deserialize)]
pub(super) struct PodList {
    pub(super) items: Vec<PodItem>,
}

#[derive(Deserialize)]
pub(super) struct PodItem {
    pub(super) metadata: Metadata,
    #[serde(default)]
    status: Status,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Metadata {
    name: String,
    #[serde(default)]
    uid: String,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    pub(super) deletion_timestamp: Option<String>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct Status {
    #[serde(rename = "podIPs")]
    pod_ips: Vec<PodIp>,
    conditions: Vec<Condition>,
    container_statuses: Vec<ContainerStatus>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ContainerStatus {
    name: String,
    restart_count: u64,
    #[serde(default)]
    last_state: LastState,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct LastState {
    terminated: Terminated,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct Terminated {
    reason: String,
    exit_code: i64,
}

#[derive(Deserialize)]
struct PodIp {
    ip: String,
}

#[derive(Deserialize)]
struct Condition {
    #[serde(rename = "type")]
    kind: String,
    status: String,
}

/// Returns the node name and the state of a pod.
///
/// # Errors
/// Fails if the pod has no site label or no node label.
pub(super) fn parse_pod(item: PodItem) -> anyhow::Result<(String, Pod)> {
    let Metadata {
        name, uid, labels, ..
    } = item.metadata;
    let find_label = |candidates: &[&str]| {
        candidates.iter().find_map(|label| {
            labels
                .get(*label)
                .map(|value| ((*label).to_owned(), value.clone()))
        })
    };
    let (_, site) = find_label(&SITE_LABELS).with_context(|| {
        format!(
            "cannot determine the site of pod {name}; run `kubectl label pod {name} {}=SITE`",
            SITE_LABELS[0]
        )
    })?;
    let label = find_label(&NODE_LABELS).with_context(|| {
        format!(
            "cannot determine the node name of pod {name}; manage the pod with a StatefulSet, or \
             add the label {}=NAME",
            NODE_LABELS[0]
        )
    })?;
    let ready = item
        .status
        .conditions
        .iter()
        .any(|condition| condition.kind == "Ready" && condition.status == "True");
    let addresses = item
        .status
        .pod_ips
        .into_iter()
        .map(|address| address.ip)
        .collect();
    let restarts = item.status.container_statuses.into_iter().map(|container| {
        let Terminated { reason, exit_code } = container.last_state.terminated;
        (
            container.name,
            (
                container.restart_count,
                format!("{reason}, exit code {exit_code}"),
            ),
        )
    });
    let restarts = restarts.collect();
    Ok((
        label.1.clone(),
        Pod {
            name,
            site,
            label,
            addresses,
            ready,
            uid,
            restarts,
        },
    ))
}

/// Describes the restart that occurred between two states of a pod, if there was one.
pub(super) fn detect_restart(old: &Pod, new: &Pod) -> Option<String> {
    if old.uid != new.uid {
        return Some("the pod was replaced".to_owned());
    }
    let count_increased = |container: &String, count: u64| {
        old.restarts
            .get(container)
            .is_some_and(|(before, _)| count > *before)
    };
    let restarted_container = new
        .restarts
        .iter()
        .find(|(container, (count, _))| count_increased(container, *count));
    restarted_container
        .map(|(container, (_, cause))| format!("container {container} was restarted: {cause}"))
}
