//! Tests the Kubernetes driver against a fake `kubectl` that logs its calls and reads its responses
//! from files.

use std::{fs, os::unix::fs::PermissionsExt, path::Path, time::Duration};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::*;
use crate::net::LinkState;

/// Logs the arguments and the input of each call as one line. Files in the same directory control
/// the responses.
const FAKE_KUBECTL_SCRIPT: &str = r#"#!/bin/sh
cd "$(dirname "$0")" || exit 9
[ -e hang ] && exec sleep 60
line="$*"
case "$line" in *"-f -") line="$line <<< $(cat)";; esac
printf '%s\n' "$line" >> calls
case "$line" in
  *" get pods "*) cat pods.json;;
  *" get networkpolicies -l app.kubernetes.io/managed-by=pacsvault-chaos "*) [ -e managed-policies ] && cat managed-policies; exit 0;;
  *" get networkpolicies "*) [ -e policies ] && cat policies; exit 0;;
  *" exec $(cat unreachable 2>/dev/null) "*) exit 1;;
  *" -KILL "*) echo "command terminated with exit code 137" >&2; exit 137;;
  *" logs "*) [ -e logs ] || exit 1; cat logs;;
  *" exec "*) [ -e pausable ] || exit 1;;
  *" apply "*) [ -e apply-error ] && { cat apply-error >&2; exit 1; };;
  *" delete networkpolicies -l "*) echo networkpolicy.networking.k8s.io/pacsvault-chaos-old;;
esac
[ -e error ] && { cat error >&2; exit 1; }
exit 0
"#;

const FOUR_PODS: [(&str, &str, &str); 4] = [
    ("a-0", "a", "10.0.0.1"),
    ("a-1", "a", "10.0.0.2"),
    ("b-0", "b", "10.0.0.3"),
    ("c-0", "c", "fd00::4"),
];

struct FakeKubectl {
    dir: TempDir,
}

impl FakeKubectl {
    fn new() -> Self {
        let fake = Self {
            dir: tempfile::tempdir().expect("a directory"),
        };
        fake.write_file("kubectl", FAKE_KUBECTL_SCRIPT);
        fs::set_permissions(fake.path("kubectl"), fs::Permissions::from_mode(0o755))
            .expect("executable");
        fake.set_pods(&FOUR_PODS);
        fake
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        self.dir.path().join(name)
    }

    fn write_file(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).expect("written");
    }

    fn set_pods(&self, pods: &[(&str, &str, &str)]) {
        self.set_pods_with_history(pods, &|_| ("one", 0));
    }

    /// Sets the pods. `history` returns the UID and the restart count for a pod name.
    fn set_pods_with_history(
        &self,
        pods: &[(&str, &str, &str)],
        history: &dyn Fn(&str) -> (&'static str, u64),
    ) {
        let item = |(name, site, address): &(&str, &str, &str)| {
            let labels =
                json!({"pacsvault.io/site": site, "statefulset.kubernetes.io/pod-name": name});
            let (uid, restarts) = history(name);
            let last = json!({"terminated": {"reason": "OOMKilled", "exitCode": 137}});
            let container = json!({"name": "node", "restartCount": restarts, "lastState": last});
            json!({
                "metadata": {"name": name, "uid": uid, "labels": labels},
                "status": {
                    "podIPs": [{"ip": address}],
                    "conditions": [{"type": "Ready", "status": "True"}],
                    "containerStatuses": [container],
                },
            })
        };
        self.write_file(
            "pods.json",
            &json!({"items": pods.iter().map(item).collect::<Vec<_>>()}).to_string(),
        );
    }

    fn options(&self) -> Options {
        let mut options = Options::new("pacs", "app=pacsvault");
        options.binary = self.path("kubectl");
        options.call_timeout = Duration::from_secs(20);
        options.ready_timeout = Duration::from_secs(20);
        options
    }

    fn attach(&self) -> KubectlDriver {
        KubectlDriver::attach(&self.options()).expect("attached")
    }

    /// Returns and clears the logged calls.
    fn take_calls(&self) -> Vec<String> {
        let text = fs::read_to_string(self.path("calls")).unwrap_or_default();
        self.write_file("calls", "");
        text.lines().map(str::to_owned).collect()
    }
}

fn error_text<T>(result: anyhow::Result<T>) -> String {
    format!("{:#}", result.err().expect("the call fails"))
}

/// Returns conditions under which two groups of nodes cannot reach each other.
fn partition(left: &[&str], right: &[&str]) -> Conditions {
    let mut conditions = Conditions::default();
    let blocked = LinkState {
        blocked: true,
        ..LinkState::default()
    };
    for (from, to) in left
        .iter()
        .flat_map(|from| right.iter().map(move |to| (*from, *to)))
    {
        conditions
            .links
            .insert((from.into(), to.into()), blocked.clone());
        conditions
            .links
            .insert((to.into(), from.into()), blocked.clone());
    }
    conditions
}

/// Returns the policies of the last `apply` in `calls`, by the pod that they select.
fn applied_policies(calls: &[String]) -> BTreeMap<String, Value> {
    let call = calls
        .iter()
        .rev()
        .find(|call| call.contains("apply -f -"))
        .expect("applied");
    let list: Value =
        serde_json::from_str(call.split_once("<<< ").expect("with input").1).expect("JSON");
    assert_eq!(
        (&list["apiVersion"], &list["kind"]),
        (&json!("v1"), &json!("List"))
    );
    let items = list["items"].as_array().expect("items").iter();
    items
        .map(|item| {
            assert_eq!(item["apiVersion"], "networking.k8s.io/v1");
            assert_eq!(item["kind"], "NetworkPolicy");
            assert_eq!(item["metadata"]["namespace"], "pacs");
            assert_eq!(
                item["metadata"]["labels"][MANAGED_BY_LABEL.0],
                MANAGED_BY_LABEL.1
            );
            assert_eq!(item["spec"]["policyTypes"], json!(["Ingress", "Egress"]));
            let pod =
                &item["spec"]["podSelector"]["matchLabels"]["statefulset.kubernetes.io/pod-name"];
            (
                pod.as_str().expect("a pod").to_owned(),
                item["spec"].clone(),
            )
        })
        .collect()
}

#[test]
fn attach_discovers_nodes_without_changes() {
    let fake = FakeKubectl::new();
    let driver = fake.attach();
    let nodes: Vec<String> = driver
        .nodes()
        .iter()
        .map(|node| format!("{} in {}", node.name, node.site))
        .collect();
    assert_eq!(nodes, ["a-0 in a", "a-1 in a", "b-0 in b", "c-0 in c"]);
    assert_eq!(
        driver.capabilities(),
        BTreeSet::from([Capability::Kill, Capability::Partition])
    );
    drop(driver);
    let calls = fake.take_calls();
    assert_eq!(calls[0], "-n pacs get pods -l app=pacsvault -o json");
    assert_eq!(
        calls[1],
        "-n pacs get networkpolicies -l app.kubernetes.io/managed-by=pacsvault-chaos -o name"
    );
    assert_eq!(
        calls[2],
        "-n pacs get networkpolicies -l app.kubernetes.io/managed-by!=pacsvault-chaos -o name"
    );
    let is_read_only = |call: &String| {
        [" get ", "kill -0", " logs a-0 --tail=1"]
            .iter()
            .any(|pattern| call.contains(pattern))
    };
    assert!(calls.iter().all(is_read_only), "{calls:?}");
}

#[test]
fn killed_node_stays_isolated_until_started() {
    let fake = FakeKubectl::new();
    let mut driver = fake.attach();
    fake.take_calls();
    driver.kill(&["b-0".into()]).expect("killed");
    let calls = fake.take_calls();
    let spec = &applied_policies(&calls)["b-0"];
    assert_eq!(
        (&spec["ingress"], &spec["egress"]),
        (&json!([]), &json!([]))
    );
    let kill = "-n pacs delete pods --grace-period=1 --wait=false --ignore-not-found b-0";
    assert_eq!(
        calls.last().map(String::as_str),
        Some(kill),
        "the pod is isolated before it is deleted"
    );
    assert!(
        driver.kill_mode() == KillMode::GracePeriod
            && !calls
                .iter()
                .any(|call| call.contains("KILL") || call.contains("--force"))
    );
    driver.start(&["b-0".into()]).expect("started");
    assert_eq!(
        fake.take_calls()[0],
        "-n pacs delete networkpolicies --ignore-not-found pacsvault-chaos-b-0"
    );
    assert!(
        error_text(driver.kill(&["x".into()]))
            .contains("node x does not exist; the nodes are a-0, a-1, b-0, c-0")
    );
}

#[test]
fn partition_blocks_only_listed_peers() {
    let fake = FakeKubectl::new();
    let mut driver = fake.attach();
    driver
        .set_network_conditions(&partition(&["a-0", "a-1"], &["b-0", "c-0"]))
        .expect("the partition is applied");
    let policies = applied_policies(&fake.take_calls());
    assert_eq!(
        policies.keys().collect::<Vec<_>>(),
        ["a-0", "a-1"],
        "one side is enough"
    );
    let peers = &policies["a-0"]["ingress"][0]["from"];
    assert_eq!(peers, &policies["a-0"]["egress"][0]["to"]);
    let expression = &peers[0]["podSelector"]["matchExpressions"][0];
    assert_eq!(expression["operator"], "NotIn");
    assert_eq!(
        expression["values"],
        json!(["b-0", "c-0"]),
        "its own site stays reachable"
    );
    assert_eq!(
        peers[1]["namespaceSelector"]["matchExpressions"][0]["values"],
        json!(["pacs"])
    );
    assert_eq!(
        peers[2]["ipBlock"],
        json!({"cidr": "0.0.0.0/0", "except": ["10.0.0.3/32"]})
    );
    assert_eq!(
        peers[3]["ipBlock"],
        json!({"cidr": "::/0", "except": ["fd00::4/128"]})
    );
    // A new partition replaces the old one, and empty conditions remove all policies.
    driver
        .set_network_conditions(&partition(&["b-0"], &["c-0"]))
        .expect("the partition is applied");
    let calls = fake.take_calls();
    assert_eq!(applied_policies(&calls).keys().collect::<Vec<_>>(), ["b-0"]);
    let delete_call =
        "-n pacs delete networkpolicies --ignore-not-found pacsvault-chaos-a-0 pacsvault-chaos-a-1";
    assert_eq!(calls.last().map(String::as_str), Some(delete_call));
    driver
        .set_network_conditions(&Conditions::default())
        .expect("the partition is removed");
    let delete_call = "-n pacs delete networkpolicies --ignore-not-found pacsvault-chaos-b-0";
    assert_eq!(
        fake.take_calls().last().map(String::as_str),
        Some(delete_call)
    );
    drop(driver);
    assert!(fake.take_calls().is_empty(), "nothing is left to remove");
}

#[test]
fn partition_follows_recreated_pod_to_new_address() {
    let fake = FakeKubectl::new();
    let mut driver = fake.attach();
    driver
        .set_network_conditions(&partition(&["a-0"], &["b-0"]))
        .expect("the partition is applied");
    driver.kill(&["b-0".into()]).expect("killed");
    fake.set_pods(&[("a-0", "a", "10.0.0.1"), ("b-0", "b", "10.0.0.99")]);
    fake.take_calls();
    driver.start(&["b-0".into()]).expect("started");
    let policies = applied_policies(&fake.take_calls());
    assert_eq!(
        policies["a-0"]["egress"][0]["to"][2]["ipBlock"]["except"],
        json!(["10.0.0.99/32"])
    );
    assert_eq!(
        driver.nodes().len(),
        4,
        "nodes without a pod are still listed"
    );
}

#[test]
fn unsupported_faults_are_rejected_without_changes() {
    let fake = FakeKubectl::new();
    let mut driver = fake.attach();
    fake.take_calls();
    let mut one_way = partition(&["a-0"], &["b-0"]);
    one_way.links.remove(&("b-0".to_owned(), "a-0".to_owned()));
    assert!(error_text(driver.set_network_conditions(&one_way)).contains("one direction"));
    let mut slow = Conditions::default();
    let state = LinkState {
        extra_delay: Duration::from_millis(5),
        ..LinkState::default()
    };
    slow.links.insert(("a-0".into(), "b-0".into()), state);
    assert!(error_text(driver.set_network_conditions(&slow)).contains("can only block traffic"));
    assert!(error_text(driver.pause(&["a-0".into()])).contains("shareProcessNamespace"));
    assert!(error_text(driver.wipe("a-0")).contains("cannot wipe nodes"));
    // The driver does not control clients, so it ignores their links.
    driver
        .set_network_conditions(&partition(&["client-a"], &["b-0"]))
        .expect("nothing to do");
    assert!(fake.take_calls().is_empty());
}

#[test]
fn foreign_policies_prevent_partitions() {
    let fake = FakeKubectl::new();
    fake.write_file(
        "policies",
        "networkpolicy.networking.k8s.io/allow-gateways\n",
    );
    let mut driver = fake.attach();
    assert_eq!(driver.capabilities(), BTreeSet::from([Capability::Kill]));
    assert!(
        error_text(driver.set_network_conditions(&partition(&["a-0"], &["b-0"])))
            .contains("allow-gateways")
    );
    fake.take_calls();
    driver.kill(&["a-0".into()]).expect("still possible");
    assert!(fake.take_calls().iter().all(|call| !call.contains("apply")));
}

#[test]
fn policies_are_placed_on_smaller_side() {
    let partition_sites = |sites: &[&[&str]]| {
        let mut blocked_peers: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (index, group) in sites.iter().enumerate() {
            let others = || {
                sites
                    .iter()
                    .enumerate()
                    .filter(|(other_index, _)| *other_index != index)
                    .flat_map(|(_, site)| site.iter())
            };
            for node in *group {
                blocked_peers
                    .entry((*node).to_owned())
                    .or_default()
                    .extend(others().map(|other| (*other).to_owned()));
            }
        }
        blocked_peers
    };
    let assign = |sites: &[&[&str]], isolated: &[&str]| {
        let isolated = isolated.iter().map(|node| (*node).to_owned()).collect();
        let assignments = policy::assign_policies(&partition_sites(sites), &isolated);
        assignments
            .into_iter()
            .map(|(node, others)| format!("{node}: {}", others.len()))
            .collect::<Vec<_>>()
    };
    assert_eq!(
        assign(&[&["a", "b", "c", "d"], &["x", "y"]], &[]),
        ["x: 4", "y: 4"]
    );
    let three_sites: [&[&str]; 3] = [&["a1", "a2"], &["b1", "b2"], &["c1", "c2"]];
    assert_eq!(
        assign(&three_sites, &[]),
        ["a1: 4", "a2: 4", "b1: 2", "b2: 2"]
    );
    assert_eq!(
        assign(&three_sites, &["a1", "a2"]),
        ["b1: 2", "b2: 2"],
        "isolated nodes need no further policy"
    );
}

#[test]
fn kill_sends_sigkill_inside_pod_if_possible() {
    let fake = FakeKubectl::new();
    fake.write_file("pausable", "");
    let mut driver = fake.attach();
    assert_eq!(driver.kill_mode(), KillMode::Immediate);
    fake.take_calls();
    driver
        .kill(&["b-0".into()])
        .expect("exit code 137 means success");
    let calls = fake.take_calls();
    let position = |pattern: &str| {
        calls
            .iter()
            .position(|call| call.contains(pattern))
            .expect("called")
    };
    assert!(
        position("apply -f -")
            < position("exec b-0 -- sh -c p=$(pidof pacsvault-node) && kill -KILL"),
        "{calls:?}"
    );
    assert!(
        position("-KILL")
            < position("delete pods --grace-period=1 --wait=false --ignore-not-found b-0"),
        "{calls:?}"
    );
    fake.write_file("unreachable", "c-0");
    assert!(error_text(driver.kill(&["c-0".into()])).contains("cannot kill c-0"));
}

#[test]
fn unexpected_restarts_are_reported_once() {
    let fake = FakeKubectl::new();
    let mut driver = fake.attach();
    let take_exits = |driver: &mut KubectlDriver| {
        driver.refresh_status().expect("the pods are listed");
        driver
            .take_unexpected_exits()
            .expect("no error")
            .expect("exits can be determined")
    };
    assert!(take_exits(&mut driver).is_empty());
    fake.set_pods_with_history(&FOUR_PODS, &|name| ("one", u64::from(name == "a-1")));
    let cause = "container node was restarted: OOMKilled, exit code 137".to_owned();
    assert_eq!(take_exits(&mut driver), [("a-1".to_owned(), cause)]);
    assert!(
        take_exits(&mut driver).is_empty(),
        "a restart is reported only once"
    );
    driver.kill(&["b-0".into()]).expect("killed");
    let replaced = |name: &str| {
        if name == "b-0" {
            ("two", 0)
        } else {
            ("one", u64::from(name == "a-1"))
        }
    };
    fake.set_pods_with_history(&FOUR_PODS, &replaced);
    driver.start(&["b-0".into()]).expect("started");
    assert!(
        take_exits(&mut driver).is_empty(),
        "the driver caused this restart"
    );
    fake.set_pods(&FOUR_PODS);
    assert_eq!(
        take_exits(&mut driver),
        [("b-0".to_owned(), "the pod was replaced".to_owned())]
    );
}

#[test]
fn panics_in_deleted_pods_are_reported() {
    let fake = FakeKubectl::new();
    assert_eq!(
        fake.attach().panics().expect("no error"),
        None,
        "logs cannot be read here"
    );
    fake.write_file("logs", "INFO fine\n");
    let mut driver = fake.attach();
    assert_eq!(driver.panics().expect("no error"), Some(Vec::new()));
    fake.write_file("logs", "thread 'main' panicked at node/src/a.rs\n");
    driver.kill(&["a-1".into()]).expect("killed");
    fake.write_file("logs", "INFO fine\n");
    assert_eq!(
        driver
            .panics()
            .expect("no error")
            .expect("the logs were read")
            .len(),
        1
    );
}

#[test]
fn unreadable_log_makes_panics_unknown() {
    let fake = FakeKubectl::new();
    fake.write_file("logs", "INFO fine\n");
    let mut driver = fake.attach();
    fs::remove_file(fake.path("logs")).expect("removed");
    driver
        .kill(&["a-1".into()])
        .expect("the kill succeeds without the log");
    fake.write_file("logs", "INFO fine\n");
    assert_eq!(
        driver.panics().expect("no error"),
        None,
        "one log was not read"
    );
}

#[test]
fn node_without_pid_1_can_be_paused() {
    let fake = FakeKubectl::new();
    fake.write_file("pausable", "");
    let mut driver = fake.attach();
    assert!(driver.capabilities().contains(&Capability::Pause));
    fake.take_calls();
    driver.pause(&["a-0".into()]).expect("paused");
    driver.resume(&["a-0".into()]).expect("resumed");
    let calls = fake.take_calls();
    assert_eq!(
        calls[0],
        "-n pacs exec a-0 -- sh -c p=$(pidof pacsvault-node) && kill -STOP \"$p\""
    );
    assert!(calls[1].contains("kill -CONT"));
    drop(driver);
    assert!(fake.take_calls().is_empty(), "no node is paused");
    let driver = KubectlDriver::attach(&Options {
        container: Some("node".into()),
        ..fake.options()
    })
    .expect("attached");
    assert!(
        fake.take_calls()
            .iter()
            .any(|call| call.contains(" exec a-0 -c node -- sh -c "))
    );
    drop(driver);
}

#[test]
fn unreachable_pod_does_not_prevent_resuming_others() {
    let fake = FakeKubectl::new();
    fake.write_file("pausable", "");
    let mut driver = fake.attach();
    let nodes = ["a-0".to_owned(), "a-1".to_owned(), "b-0".to_owned()];
    driver.pause(&nodes).expect("paused");
    fake.write_file("unreachable", "a-1");
    fake.take_calls();
    assert!(error_text(driver.resume(&nodes)).contains("SIGCONT to a-1"));
    let resumed_pods = |calls: Vec<String>| {
        let pods: Vec<String> = calls
            .iter()
            .filter(|call| call.contains("-CONT"))
            .map(|call| call[13..16].into())
            .collect();
        pods
    };
    assert_eq!(resumed_pods(fake.take_calls()), nodes);
    fs::remove_file(fake.path("unreachable")).expect("reachable again");
    drop(driver);
    assert_eq!(
        resumed_pods(fake.take_calls()),
        nodes,
        "dropping the driver retries"
    );
    KubectlDriver::clean(&fake.options()).expect("cleaned");
    assert_eq!(
        resumed_pods(fake.take_calls()),
        ["a-0", "a-1", "b-0", "c-0"],
        "clean resumes every node"
    );
}

#[test]
fn attach_fails_if_another_run_left_policies() {
    let fake = FakeKubectl::new();
    fake.write_file(
        "managed-policies",
        "networkpolicy.networking.k8s.io/pacsvault-chaos-a-0\n",
    );
    let message = error_text(KubectlDriver::attach(&fake.options()).map(drop));
    assert!(
        message.contains("pacsvault-chaos-a-0") && message.contains("inject --clean"),
        "{message}"
    );
}

#[test]
fn cleanup_removes_remaining_policies() {
    let fake = FakeKubectl::new();
    let mut driver = fake.attach();
    driver
        .set_network_conditions(&partition(&["a-0"], &["b-0"]))
        .expect("the partition is applied");
    fake.take_calls();
    drop(driver);
    let delete_all = "-n pacs delete networkpolicies -l \
                      app.kubernetes.io/managed-by=pacsvault-chaos --ignore-not-found -o name";
    assert_eq!(fake.take_calls(), [delete_all]);
    let removed = KubectlDriver::clean(&fake.options()).expect("cleaned");
    assert_eq!(
        removed,
        ["networkpolicy.networking.k8s.io/pacsvault-chaos-old"]
    );
    // A failed call may still have created some policies.
    let mut driver = fake.attach();
    fake.write_file("apply-error", "the server was interrupted");
    assert!(
        error_text(driver.set_network_conditions(&partition(&["a-0"], &["b-0"])))
            .contains("interrupted")
    );
    fake.take_calls();
    drop(driver);
    assert_eq!(fake.take_calls(), [delete_all]);
}

#[test]
fn dry_run_changes_nothing() {
    let fake = FakeKubectl::new();
    let mut options = fake.options();
    options.dry_run = true;
    let mut driver = KubectlDriver::attach(&options).expect("attached");
    fake.take_calls();
    driver.kill(&["b-0".into()]).expect("printed");
    driver
        .set_network_conditions(&partition(&["a-0"], &["b-0"]))
        .expect("printed");
    driver.start(&["b-0".into()]).expect("printed");
    drop(driver);
    let calls = fake.take_calls();
    assert!(calls.iter().all(|call| call.contains(" get ")), "{calls:?}");
}

#[test]
fn errors_include_hints() {
    let fake = FakeKubectl::new();
    let options = fake.options();
    let attach_error = |name: &str, text: &str, options: &Options| {
        fake.write_file(name, text);
        let message = error_text(KubectlDriver::attach(options).map(|_| ()));
        fs::remove_file(fake.path(name)).expect("removed");
        message
    };
    let forbidden = "Error from server (Forbidden): pods is forbidden: User \"x\" cannot list";
    assert!(
        attach_error("error", forbidden, &options).contains("needs get, list and delete on pods")
    );
    let connection_refused = "The connection to the server localhost:8080 was refused";
    assert!(attach_error("error", connection_refused, &options).contains("--context"));
    let short_timeout = Options {
        call_timeout: Duration::from_millis(200),
        ..options.clone()
    };
    assert!(attach_error("hang", "", &short_timeout).contains("did not finish"));
    let absent = Options {
        binary: fake.path("nowhere"),
        ..options.clone()
    };
    assert!(error_text(KubectlDriver::attach(&absent).map(|_| ())).contains("install kubectl"));
    fake.write_file("pods.json", "{\"items\": []}");
    assert!(
        error_text(KubectlDriver::attach(&options).map(|_| ()))
            .contains("no pod matches the selector app=pacsvault")
    );
    fake.write_file(
        "pods.json",
        "{\"items\": [{\"metadata\": {\"name\": \"p\", \"labels\": {}}}]}",
    );
    assert!(
        error_text(KubectlDriver::attach(&options).map(|_| ()))
            .contains("kubectl label pod p pacsvault.io/site=SITE")
    );
    assert!(Path::new(&fake.path("calls")).exists());
}
