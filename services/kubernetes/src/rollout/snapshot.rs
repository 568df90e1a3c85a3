//! The inputs of a rollout decision.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

/// What one controller observes in one step.
#[derive(Debug, Clone)]
pub struct Snapshot {
    pub record: Record,
    pub sets: Vec<NodeSet>,
    /// The pacsvault cluster, or `None` if its leader did not respond.
    pub cluster: Option<Cluster>,
    pub settings: Settings,
    /// Whether every StatefulSet comes from the same manifests as this controller.
    pub is_owner: bool,
}

/// The persistent state. Controllers of two software versions share it during an upgrade, so
/// changes to this format must be compatible in both directions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The last revision that is known to work, by the UID of its StatefulSet.
    pub stable: BTreeMap<String, String>,
    /// The revisions that must not be tried again, oldest first.
    pub failed: Vec<FailedRevision>,
    pub replacement: Option<Replacement>,
    /// The highest cluster version that has been observed.
    pub cluster_version: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedRevision {
    pub revision: String,
    pub reason: String,
}

/// A pod that has been chosen for an update and has not been recreated yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replacement {
    pub pod_uid: String,
    /// The revision that the new pod should have.
    pub revision: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settings {
    /// How long a node must stay ready before the next one is stopped.
    pub soak: Duration,
    /// How long an updated node may take to become ready.
    pub timeout: Duration,
    pub is_paused: bool,
}

/// The StatefulSet of one site.
#[derive(Debug, Clone)]
pub struct NodeSet {
    pub name: String,
    pub uid: String,
    pub resource_version: String,
    pub replicas: usize,
    /// Whether Kubernetes has computed the revisions from the latest pod template.
    pub is_observed: bool,
    /// The revision from which Kubernetes creates pods.
    pub current_revision: String,
    /// The revision of the pod template.
    pub update_revision: String,
    /// The existing pods whose ordinals are below `replicas`.
    pub pods: Vec<Pod>,
}

#[derive(Debug, Clone)]
pub struct Pod {
    /// The name of the pod, which is also the name of its node.
    pub name: String,
    pub uid: String,
    pub resource_version: String,
    pub revision: String,
    pub state: PodState,
    pub restarts: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PodState {
    Ready,
    /// The pod is starting, or it is running and fails its readiness probe.
    Unready,
    /// The container has exited or cannot be created.
    Stopped,
    /// The kubelet has stopped reporting, which says nothing about the pod's revision.
    Unreachable,
    Terminating,
}

/// The leader's view of all nodes, including those in other Kubernetes clusters.
#[derive(Debug, Clone)]
pub struct Cluster {
    pub version: u32,
    pub nodes_down: Vec<String>,
    /// The node that holds the disruption lease.
    pub lease_holder: Option<String>,
}

impl Snapshot {
    pub fn pods(&self) -> impl Iterator<Item = (&NodeSet, &Pod)> {
        self.sets
            .iter()
            .flat_map(|set| set.pods.iter().map(move |pod| (set, pod)))
    }
}

impl Record {
    /// Returns whether `set` has a stable revision to fall back to from `revision`.
    pub fn is_on_trial(&self, set: &NodeSet, revision: &str) -> bool {
        self.stable
            .get(&set.uid)
            .is_some_and(|stable| stable != revision)
    }

    pub fn failure(&self, revision: &str) -> Option<&FailedRevision> {
        self.failed.iter().find(|entry| entry.revision == revision)
    }
}

impl NodeSet {
    pub fn has_all_pods(&self) -> bool {
        self.pods.len() == self.replicas
    }

    pub fn is_updated(&self) -> bool {
        self.has_all_pods()
            && self
                .pods
                .iter()
                .all(|pod| pod.revision == self.update_revision)
    }
}
