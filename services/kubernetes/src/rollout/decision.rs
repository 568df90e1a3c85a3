//! Decides the next step of a rollout, without any I/O.

use std::{fmt, time::Duration};

use super::{
    history::History,
    snapshot::{FailedRevision, NodeSet, Pod, PodState, Record, Replacement, Snapshot},
};

/// How long a container may fail to be created. This allows for a few attempts to pull its image.
const CREATION_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of failed revisions that are remembered.
const FAILED_REVISIONS_MAX: usize = 100;

/// The progress of the rollout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Status {
    /// Every node has the revision of its pod template.
    Complete,
    /// The rollout is working on, or waiting for, the described step.
    InProgress(String),
    /// An operator has paused the rollout.
    Paused,
    /// The rollout has stopped for the given reason, until the pod template changes.
    Failed(String),
    /// The StatefulSets come from other manifests than this controller.
    Superseded {
        /// Whether every node still has its stable revision.
        is_unchanged: bool,
    },
}

impl Status {
    /// Returns whether the controller should pass its readiness probe.
    ///
    /// A superseded controller stays ready until a node is updated, so that its Deployment keeps it
    /// in preference to successors that cannot start. After that, a rollback has to wait for it.
    pub fn is_ready(&self) -> bool {
        matches!(
            self,
            Self::Complete | Self::Superseded { is_unchanged: true }
        )
    }
}

impl fmt::Display for Status {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Complete => write!(formatter, "complete"),
            Self::InProgress(step) => write!(formatter, "in progress: {step}"),
            Self::Paused => write!(formatter, "paused: set rollout.paused to false to continue"),
            Self::Failed(reason) => {
                write!(
                    formatter,
                    "failed: {reason}; roll back or apply a correction"
                )
            }
            Self::Superseded { .. } => {
                write!(
                    formatter,
                    "in progress: waiting for the new controller to start"
                )
            }
        }
    }
}

/// One write to the Kubernetes API. It must fail if its object has changed since the snapshot.
#[derive(Debug)]
pub enum Action {
    Save(Record),
    SetCurrentRevision { set: NodeSet, revision: String },
    Delete(Pod),
}

#[derive(Debug)]
pub struct Decision {
    pub status: Status,
    pub action: Option<Action>,
    /// The node that must be granted the disruption lease before the action is taken.
    pub lease_for: Option<String>,
}

/// Returns the next step. `history` must already include `snapshot`.
pub fn decide(snapshot: &Snapshot, history: &History) -> Decision {
    let mut decision = Decision {
        status: waiting_for("Kubernetes to process the StatefulSets"),
        action: None,
        lease_for: None,
    };
    if snapshot.sets.is_empty() || snapshot.sets.iter().any(|set| !set.is_observed) {
        return decision;
    }
    let next = next_pod(snapshot, history);
    decision.status = match &next {
        Ok((_, pod)) => Status::InProgress(format!("updating pod {}", pod.name)),
        Err(status) => status.clone(),
    };
    let next = next.ok();

    let mut record = snapshot.record.clone();
    update_stable_revisions(&mut record, snapshot, history);
    record_failures(&mut record, snapshot, history);
    if !should_keep_replacement(snapshot, next.map(|(_, pod)| pod)) {
        record.replacement = None;
    }
    if record != snapshot.record {
        decision.action = Some(Action::Save(record));
        return decision;
    }

    // A superseded controller also takes these steps, because its successor may never start.
    decision.action = correct_current_revision(snapshot).or_else(|| revert_pod(snapshot, history));
    if decision.action.is_none()
        && let Some((set, pod)) = next
    {
        decision.lease_for = (pod.state == PodState::Ready).then(|| pod.name.clone());
        decision.action = Some(if record.replacement.is_some() {
            Action::Delete(pod.clone())
        } else {
            record.replacement = Some(Replacement {
                pod_uid: pod.uid.clone(),
                revision: set.update_revision.clone(),
            });
            Action::Save(record)
        });
    }
    decision
}

/// Returns the pod to update now, or the reason why there is none.
fn next_pod<'a>(
    snapshot: &'a Snapshot,
    history: &History,
) -> Result<(&'a NodeSet, &'a Pod), Status> {
    check_rollout_is_active(snapshot)?;
    let outdated = || {
        snapshot
            .pods()
            .filter(|(set, pod)| pod.revision != set.update_revision)
    };

    // The new revision may be the fix for a broken pod. If no pod is ready, the first one cannot
    // prove that, because it needs a quorum to become ready.
    let is_any_ready = snapshot.pods().any(|(_, pod)| pod.state == PodState::Ready);
    let is_trial_running = snapshot.pods().any(|(set, pod)| {
        pod.revision == set.update_revision
            && snapshot.record.is_on_trial(set, &pod.revision)
            && !history.is_settled(pod)
    });
    if (!is_any_ready || !is_trial_running)
        && let Some(broken) = outdated().find(|(set, pod)| is_broken(snapshot, history, set, pod))
    {
        return Ok(broken);
    }

    if let Some(set) = snapshot.sets.iter().find(|set| !set.has_all_pods()) {
        return Err(waiting_for(&format!(
            "the pods of {} to be created",
            set.name
        )));
    }
    let unsettled = snapshot.pods().filter(|(_, pod)| !history.is_settled(pod));
    if let Some((_, pod)) = unsettled.min_by_key(|(_, pod)| pod.state == PodState::Ready) {
        return Err(waiting_for(&format!(
            "pod {} to be steadily ready",
            pod.name
        )));
    }
    let Some(first) = outdated().next() else {
        return Err(Status::InProgress("recording the result".to_owned()));
    };
    let Some(cluster) = &snapshot.cluster else {
        return Err(waiting_for("the cluster to respond"));
    };
    if let Some(node) = cluster.nodes_down.first() {
        return Err(waiting_for(&format!("node {node}, which is down")));
    }
    match &cluster.lease_holder {
        Some(holder) => outdated()
            .find(|(_, pod)| pod.name == *holder)
            .ok_or_else(|| waiting_for(&format!("the disruption lease of node {holder} to end"))),
        // A lease ends within seconds of a restart. Waiting longer also gives the nodes of other
        // Kubernetes clusters their soak time.
        None if history.is_cluster_quiet() => Ok(first),
        None => Err(waiting_for("all nodes to be steadily up")),
    }
}

/// Returns the status as an error unless this controller should choose a pod.
fn check_rollout_is_active(snapshot: &Snapshot) -> Result<(), Status> {
    let record = &snapshot.record;
    let is_unchanged = record.replacement.is_none()
        && !snapshot
            .pods()
            .any(|(set, pod)| record.is_on_trial(set, &pod.revision));
    if !snapshot.is_owner {
        return Err(Status::Superseded { is_unchanged });
    }
    if let Some(failure) = blocking_failure(snapshot) {
        return Err(Status::Failed(failure.reason.clone()));
    }
    if is_unchanged && snapshot.sets.iter().all(NodeSet::is_updated) {
        return Err(Status::Complete);
    }
    if snapshot.settings.is_paused {
        return Err(Status::Paused);
    }
    if let Some(replacement) = &record.replacement
        && !snapshot
            .pods()
            .any(|(_, pod)| pod.uid == replacement.pod_uid && pod.state != PodState::Terminating)
    {
        return Err(waiting_for(&format!(
            "a new pod with revision {}",
            replacement.revision
        )));
    }
    Ok(())
}

/// Returns the failure of a revision that is still requested. It stops the rollout in all sites.
fn blocking_failure(snapshot: &Snapshot) -> Option<&FailedRevision> {
    snapshot
        .sets
        .iter()
        .filter(|set| snapshot.record.is_on_trial(set, &set.update_revision))
        .find_map(|set| snapshot.record.failure(&set.update_revision))
}

/// Returns whether `pod` is down and is not expected to recover automatically.
fn is_broken(snapshot: &Snapshot, history: &History, set: &NodeSet, pod: &Pod) -> bool {
    // A pod whose revision has worked before may only be starting, or be cut off from the leader.
    let has_worked = snapshot.record.stable.get(&set.uid) == Some(&pod.revision);
    let delay = match pod.state {
        PodState::Unready if has_worked => snapshot.settings.timeout,
        PodState::Unready | PodState::Stopped => snapshot.settings.soak,
        PodState::Ready | PodState::Unreachable | PodState::Terminating => return false,
    };
    history.unsettled_for(pod) >= delay
}

fn update_stable_revisions(record: &mut Record, snapshot: &Snapshot, history: &History) {
    let version = snapshot.cluster.as_ref().map(|cluster| cluster.version);
    let is_activated = record.cluster_version.is_some() && version > record.cluster_version;
    record.cluster_version = record.cluster_version.max(version);
    let has_succeeded = blocking_failure(snapshot).is_none()
        && snapshot.sets.iter().all(NodeSet::is_updated)
        && snapshot.pods().all(|(_, pod)| history.is_settled(pod));

    let previous = std::mem::take(&mut record.stable);
    for set in &snapshot.sets {
        let stable = if has_succeeded {
            Some(&set.update_revision)
        } else if is_activated {
            // Older software can no longer join, but every running node supports the new version.
            working_revision(set).or(Some(&set.update_revision))
        } else {
            previous.get(&set.uid).or_else(|| working_revision(set))
        };
        if let Some(stable) = stable {
            record.stable.insert(set.uid.clone(), stable.clone());
        }
    }
}

/// Returns the revision of a ready pod, preferably not the one that is being rolled out.
fn working_revision(set: &NodeSet) -> Option<&String> {
    set.pods
        .iter()
        .filter(|pod| pod.state == PodState::Ready)
        .map(|pod| &pod.revision)
        .min_by_key(|revision| **revision == set.update_revision)
}

fn record_failures(record: &mut Record, snapshot: &Snapshot, history: &History) {
    for (set, pod) in snapshot.pods() {
        if record.is_on_trial(set, &pod.revision)
            && record.failure(&pod.revision).is_none()
            && let Some(fault) = find_fault(snapshot, history, pod)
        {
            record.failed.push(FailedRevision {
                revision: pod.revision.clone(),
                reason: format!("pod {} {fault} with revision {}", pod.name, pod.revision),
            });
        }
    }
    let excess = record.failed.len().saturating_sub(FAILED_REVISIONS_MAX);
    record.failed.drain(..excess);
}

/// Describes the evidence that the revision of `pod` does not work, if there is any.
fn find_fault(snapshot: &Snapshot, history: &History, pod: &Pod) -> Option<&'static str> {
    let unsettled_for = history.unsettled_for(pod);
    if matches!(pod.state, PodState::Unreachable | PodState::Terminating) {
        None
    } else if pod.restarts > 0 {
        Some("crashed")
    } else if pod.state == PodState::Stopped && unsettled_for >= CREATION_TIMEOUT {
        Some("could not start its container")
    } else if pod.state != PodState::Ready && unsettled_for >= snapshot.settings.timeout {
        Some("did not become ready in time")
    } else {
        None
    }
}

fn should_keep_replacement(snapshot: &Snapshot, next: Option<&Pod>) -> bool {
    let Some(replacement) = &snapshot.record.replacement else {
        return false;
    };
    let is_target = |set: &&NodeSet| set.update_revision == replacement.revision;
    let Some(set) = snapshot.sets.iter().find(is_target) else {
        return false;
    };
    if blocking_failure(snapshot).is_some() {
        return false;
    }
    match set.pods.iter().find(|pod| pod.uid == replacement.pod_uid) {
        None => !set.has_all_pods(),
        Some(pod) if pod.state == PodState::Terminating => true,
        Some(pod) => !snapshot.is_owner || next.is_some_and(|next| next.uid == pod.uid),
    }
}

/// Makes Kubernetes create pods from the stable revision, except during a replacement.
fn correct_current_revision(snapshot: &Snapshot) -> Option<Action> {
    let record = &snapshot.record;
    snapshot.sets.iter().find_map(|set| {
        // In this state, Kubernetes would immediately advance the current revision again.
        if set.is_updated() && set.pods.iter().all(|pod| pod.state == PodState::Ready) {
            return None;
        }
        let revision = match &record.replacement {
            Some(replacement) if replacement.revision == set.update_revision => {
                &set.update_revision
            }
            _ => record.stable.get(&set.uid)?,
        };
        (*revision != set.current_revision).then(|| Action::SetCurrentRevision {
            set: set.clone(),
            revision: revision.clone(),
        })
    })
}

/// Deletes a pod that is down because of its revision, so that it returns with the stable one.
fn revert_pod(snapshot: &Snapshot, history: &History) -> Option<Action> {
    let (_, pod) = snapshot.pods().find(|(set, pod)| {
        snapshot.record.stable.get(&set.uid) == Some(&set.current_revision)
            && pod.revision != set.current_revision
            && pod.state != PodState::Ready
            && find_fault(snapshot, history, pod).is_some()
    })?;
    Some(Action::Delete(pod.clone()))
}

fn waiting_for(condition: &str) -> Status {
    Status::InProgress(format!("waiting for {condition}"))
}
