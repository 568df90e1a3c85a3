//! Updates the nodes one at a time, and reverts a node that a new revision breaks.
//!
//! The partition of each StatefulSet is above all ordinals. Kubernetes therefore never updates a
//! pod, and it creates missing pods from `status.currentRevision`. To update a pod, this module
//! sets that field to the new revision, deletes the pod, and restores the field when the new pod
//! exists. ADR 0025 explains the alternatives.
//!
//! # Invariants
//!
//! - A ready pod is deleted only if its node holds the disruption lease and all other nodes have
//!   been up for the soak time.
//! - A revision becomes the stable one only when all pods have it and have stayed ready, when there
//!   is no stable revision yet, or when a new cluster version rules out the previous one.
//! - No `spec` is written, so there is no conflict with Helm or a GitOps controller.
//! - Every write is conditional on the version of its object, and each step starts from a new
//!   snapshot. A controller can therefore crash at any point or overlap with another one.

mod decision;
mod error;
mod history;
#[cfg(test)]
mod model;
mod objects;
mod snapshot;
#[cfg(test)]
mod tests;

use std::time::Duration;

use pacsvault_client::{Client, ErrorCode};
use pacsvault_model::{health::report::StopRequest, ids::NodeName, layout::NodeState};
use serde_json::json;
use tokio::time::{Instant, timeout};

pub use self::{decision::Status, error::Error};
use self::{
    decision::{Action, decide},
    history::History,
    snapshot::Cluster,
};
use crate::api::{self, Api, Kind};

/// Selects the StatefulSets and the pods of the nodes.
pub(crate) const NODE_SELECTOR: &str = "app.kubernetes.io/name=pacsvault";
/// The ConfigMap that contains the persistent state and the status.
const CONFIG_MAP: &str = "pacsvault-rollout";
/// Keeps an unavailable cluster from delaying the steps that could repair it.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Allows for a transfer of leadership, and limits the age of the snapshot behind a deletion.
const LEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// Drives the rollout in one namespace.
pub struct Rollout {
    revision: String,
    started_at: Instant,
    history: History,
}

impl Rollout {
    /// `revision` is the `pacsvault.io/revision` annotation of the StatefulSets that were rendered
    /// together with this controller.
    pub fn new(revision: String) -> Self {
        Self {
            revision,
            started_at: Instant::now(),
            history: History::default(),
        }
    }

    /// Takes at most one action. Call this about every two seconds, even without a client. It can
    /// be canceled at any time.
    ///
    /// # Errors
    /// Fails if a request to Kubernetes fails or an object is invalid.
    pub async fn step(&mut self, api: &impl Api, client: Option<&Client>) -> Result<Status, Error> {
        // The record is read first, so the pods are never older than the record that refers to them.
        let stored = api.get(Kind::ConfigMap, CONFIG_MAP).await?.unwrap_or_else(
            || json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": CONFIG_MAP}}),
        );
        let sets = api.list(Kind::StatefulSet, NODE_SELECTOR).await?;
        let pods = api.list(Kind::Pod, NODE_SELECTOR).await?;
        let mut snapshot = objects::parse_snapshot(&self.revision, &stored, &sets, &pods)?;
        snapshot.cluster = timeout(QUERY_TIMEOUT, query_cluster(client))
            .await
            .ok()
            .flatten();
        self.history.observe(&snapshot, self.started_at.elapsed());

        let mut decision = decide(&snapshot, &self.history);
        if let Some(node) = &decision.lease_for {
            let result = timeout(LEASE_TIMEOUT, acquire_lease(client, node))
                .await
                .unwrap_or_else(|_| Err("the cluster did not respond in time".to_owned()));
            if let Err(reason) = result {
                decision.status = Status::InProgress(format!("waiting to stop {node}: {reason}"));
                decision.action = None;
            }
        }

        let mut updated = stored.clone();
        // A superseded controller reports the status until its successor takes over.
        if snapshot.is_owner || stored["data"]["controller"] == self.revision.as_str() {
            updated["data"]["controller"] = json!(self.revision);
            updated["data"]["status"] = json!(decision.status.to_string());
        }
        match decision.action {
            None => {}
            Some(Action::Save(record)) => {
                updated["data"]["record"] = json!(serde_json::to_string(&record)?);
            }
            Some(Action::SetCurrentRevision { set, revision }) => {
                let path = format!("{}/status", set.name);
                let patch = json!({
                    "metadata": {"resourceVersion": set.resource_version},
                    "status": {"currentRevision": revision},
                });
                ignore_conflict(api.patch(Kind::StatefulSet, &path, &patch).await)?;
            }
            Some(Action::Delete(pod)) => {
                let object = pods.iter().find(|object| api::name_of(object) == pod.name);
                tracing::info!(
                    pod = %pod.name,
                    revision = %pod.revision,
                    problem = object.and_then(objects::describe_problem),
                    "deleting a pod to change its revision"
                );
                let options = json!({
                    "apiVersion": "v1",
                    "kind": "DeleteOptions",
                    "preconditions": {"uid": pod.uid, "resourceVersion": pod.resource_version},
                });
                ignore_conflict(api.delete(Kind::Pod, &pod.name, &options).await)?;
            }
        }
        if updated != stored {
            ignore_conflict(api.save(Kind::ConfigMap, &updated).await)?;
        }
        Ok(decision.status)
    }
}

/// A conflict means that the snapshot was outdated. The next step decides again.
fn ignore_conflict<T>(result: Result<T, api::Error>) -> Result<(), api::Error> {
    match result {
        Err(error) if !error.is_conflict() => Err(error),
        _ => Ok(()),
    }
}

async fn query_cluster(client: Option<&Client>) -> Option<Cluster> {
    let client = client?;
    let health = client.admin().health().await.ok()?;
    let layout = client.coordinator().linearizable_layout().await.ok()?;
    let nodes_down = layout
        .nodes
        .values()
        .filter(|node| !matches!(node.state, NodeState::Up | NodeState::Removed))
        .map(|node| node.name.to_string())
        .collect();
    Some(Cluster {
        version: health.cluster_version,
        nodes_down,
        lease_holder: health.lease.map(|lease| layout.name_of(lease.node)),
    })
}

/// Requests the disruption lease once. The error is the reason to show in the status.
async fn acquire_lease(client: Option<&Client>, node: &str) -> Result<(), String> {
    let admin = client.ok_or("the controller has no credentials")?.admin();
    let name = node
        .parse::<NodeName>()
        .map_err(|error| error.to_string())?;
    let mut request = StopRequest::new(name);
    let mut result = admin.ok_to_stop(&request, Duration::ZERO, |_| {}).await;
    if let Err(error) = &result
        && error.code == ErrorCode::WriteOutage
    {
        // Even a healthy cluster needs this node for writes, so waiting would never end.
        tracing::warn!(node, "writes will be rejected while this node restarts");
        request.allow_write_outage = true;
        result = admin.ok_to_stop(&request, Duration::ZERO, |_| {}).await;
    }
    result.map_err(|error| error.to_string())
}
