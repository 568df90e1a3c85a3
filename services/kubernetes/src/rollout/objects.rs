//! Converts Kubernetes objects to a snapshot.

use std::{str::FromStr, time::Duration};

use serde_json::Value;

use super::{
    error::Error,
    snapshot::{NodeSet, Pod, PodState, Settings, Snapshot},
};
use crate::api::{INIT_CONTAINER, name_of};

const REVISION: &str = "pacsvault.io/revision";
// The settings are annotations, so that overlapping controllers use the same values.
const SOAK_SECONDS: &str = "pacsvault.io/rollout-soak-seconds";
const TIMEOUT_SECONDS: &str = "pacsvault.io/rollout-timeout-seconds";
const PAUSED: &str = "pacsvault.io/rollout-paused";
const NODE_CONTAINER: &str = "node";

/// Returns a snapshot without the state of the pacsvault cluster.
pub fn parse_snapshot(
    own_revision: &str,
    config_map: &Value,
    sets: &[Value],
    pods: &[Value],
) -> Result<Snapshot, Error> {
    let mut settings = Settings {
        soak: Duration::ZERO,
        timeout: Duration::ZERO,
        is_paused: false,
    };
    for set in sets {
        let soak = Duration::from_secs(parse_annotation(set, SOAK_SECONDS)?);
        let timeout = Duration::from_secs(parse_annotation(set, TIMEOUT_SECONDS)?);
        settings.soak = settings.soak.max(soak);
        settings.timeout = settings.timeout.max(timeout);
        settings.is_paused |= parse_annotation::<bool>(set, PAUSED)?;
    }
    Ok(Snapshot {
        record: serde_json::from_str(config_map["data"]["record"].as_str().unwrap_or("{}"))?,
        sets: sets
            .iter()
            .map(|set| parse_set(set, pods))
            .collect::<Result<_, _>>()?,
        cluster: None,
        settings,
        is_owner: sets
            .iter()
            .all(|set| set["metadata"]["annotations"][REVISION] == own_revision),
    })
}

/// Returns why the node's container is not running, which is lost when its pod is deleted. After a
/// crash, this includes the end of the node's log.
pub fn describe_problem(pod: &Value) -> Option<String> {
    let container = node_container(pod);
    let details = [
        &container["state"]["terminated"],
        &container["lastState"]["terminated"],
        &container["state"]["waiting"],
    ];
    let detail = details.into_iter().find(|detail| detail.is_object())?;
    Some(format!(
        "{}: {}",
        text(&detail["reason"]),
        text(&detail["message"])
    ))
}

fn parse_annotation<T: FromStr>(set: &Value, key: &'static str) -> Result<T, Error> {
    text(&set["metadata"]["annotations"][key])
        .parse()
        .map_err(|_| invalid_field(set, key))
}

fn parse_set(set: &Value, pods: &[Value]) -> Result<NodeSet, Error> {
    let name = name_of(set);
    let replicas = set["spec"]["replicas"].as_u64().unwrap_or(1);
    let partition = set["spec"]["updateStrategy"]["rollingUpdate"]["partition"].as_u64();
    if partition.is_none_or(|partition| partition < replicas) {
        return Err(invalid_field(
            set,
            "spec.updateStrategy.rollingUpdate.partition",
        ));
    }
    let find_pod = |ordinal| {
        let pod_name = format!("{name}-{ordinal}");
        pods.iter().find(|pod| name_of(pod) == pod_name)
    };
    Ok(NodeSet {
        name: name.to_owned(),
        uid: text(&set["metadata"]["uid"]),
        resource_version: text(&set["metadata"]["resourceVersion"]),
        replicas: usize::try_from(replicas).map_err(|_| invalid_field(set, "spec.replicas"))?,
        is_observed: set["status"]["observedGeneration"] == set["metadata"]["generation"],
        current_revision: text(&set["status"]["currentRevision"]),
        update_revision: text(&set["status"]["updateRevision"]),
        pods: (0..replicas).filter_map(find_pod).map(parse_pod).collect(),
    })
}

fn parse_pod(pod: &Value) -> Pod {
    Pod {
        name: name_of(pod).to_owned(),
        uid: text(&pod["metadata"]["uid"]),
        resource_version: text(&pod["metadata"]["resourceVersion"]),
        revision: text(&pod["metadata"]["labels"]["controller-revision-hash"]),
        state: pod_state(pod),
        restarts: node_container(pod)["restartCount"].as_u64().unwrap_or(0),
    }
}

fn pod_state(pod: &Value) -> PodState {
    let has_condition =
        |name| find_entry(&pod["status"]["conditions"], "type", name)["status"] == "True";
    let state = &node_container(pod)["state"];
    let is_blocked = state["waiting"]["reason"]
        .as_str()
        .is_some_and(|reason| !matches!(reason, "ContainerCreating" | "PodInitializing"));
    if pod["metadata"]["deletionTimestamp"].is_string() {
        PodState::Terminating
    } else if has_condition("Ready") {
        PodState::Ready
    } else if has_condition("ContainersReady") {
        // When a kubelet stops reporting, the control plane changes only the Ready condition.
        PodState::Unreachable
    } else if is_blocked || state["terminated"].is_object() {
        PodState::Stopped
    } else {
        PodState::Unready
    }
}

/// Returns the status of the node's container, or of the init container that it waits for.
fn node_container(pod: &Value) -> &Value {
    let statuses = &pod["status"];
    let mut init_containers = statuses["initContainerStatuses"]
        .as_array()
        .into_iter()
        .flatten();
    init_containers
        .find(|container| {
            container["name"] == INIT_CONTAINER && container["state"]["terminated"]["exitCode"] != 0
        })
        .unwrap_or_else(|| find_entry(&statuses["containerStatuses"], "name", NODE_CONTAINER))
}

fn find_entry<'a>(list: &'a Value, key: &str, value: &str) -> &'a Value {
    list.as_array()
        .and_then(|entries| entries.iter().find(|entry| entry[key] == value))
        .unwrap_or(&Value::Null)
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn invalid_field(set: &Value, field: &'static str) -> Error {
    Error::StatefulSet {
        name: name_of(set).to_owned(),
        field,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_state_follows_kubelet_report() {
        let running = json!({"running": {}});
        let waiting = |reason: &str| json!({"waiting": {"reason": reason}});
        let cases = [
            ("True", "True", running.clone(), PodState::Ready),
            ("False", "True", running.clone(), PodState::Unreachable),
            ("False", "False", running, PodState::Unready),
            (
                "False",
                "False",
                waiting("ContainerCreating"),
                PodState::Unready,
            ),
            (
                "False",
                "False",
                waiting("ImagePullBackOff"),
                PodState::Stopped,
            ),
            (
                "False",
                "False",
                json!({"terminated": {}}),
                PodState::Stopped,
            ),
        ];
        for (ready, containers_ready, state, expected) in cases {
            let pod = json!({"status": {
                "conditions": [
                    {"type": "Ready", "status": ready},
                    {"type": "ContainersReady", "status": containers_ready},
                ],
                "containerStatuses": [{"name": "node", "state": state}],
            }});
            assert_eq!(pod_state(&pod), expected, "{pod}");
        }
    }

    #[test]
    fn lowered_partition_is_rejected() {
        let set = json!({
            "spec": {"replicas": 2, "updateStrategy": {"rollingUpdate": {"partition": 1}}},
        });
        assert!(matches!(
            parse_set(&set, &[]),
            Err(Error::StatefulSet { .. })
        ));
    }
}
