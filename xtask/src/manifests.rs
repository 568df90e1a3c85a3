//! Checks the Kubernetes manifests without a cluster. Every overlay is built, checked against the
//! project's security and availability rules, and validated against the Kubernetes schemas.
//!
//! # Invariants
//!
//! - Every directory in `deploy/kubernetes` that has a kustomization, except the base and the
//!   components, is an overlay. A new overlay is therefore checked without a change to this module.
//! - Only the `dev` overlay may schedule several nodes on one host.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::Write,
    path::PathBuf,
    process::{Command, Stdio},
};

use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};

use crate::{prerequisites, tools};

/// The oldest supported Kubernetes version and a recent one.
const KUBERNETES_VERSIONS: [&str; 2] = ["1.28", "1.35"];
/// The Secrets that `pacsvault pki secrets` creates.
const CLUSTER_SECRETS: [&str; 3] = ["pacsvault-nodes", "pacsvault-operator", "pacsvault-gateway"];
/// The name of the gateway pods. Their network policy is not checked, because the addresses and
/// ports of modalities and viewers depend on the installation.
const GATEWAY: &str = "pacsvault-gateway";
/// The name of the pods that run backups and restore tests. Their network policy and the Secret
/// that contains their certificate have the same name.
const BACKUP: &str = "pacsvault-backup";
/// The Secret that `pacsvault pki secrets --backup` creates, and the repository Secret that an
/// operator creates.
const BACKUP_SECRETS: [&str; 2] = [BACKUP, "pacsvault-repository"];
/// The traffic that the network policies must allow, as direction and port: gRPC for clients and
/// other nodes, monitoring, and DNS.
const REQUIRED_FLOWS: [&str; 6] = [
    "in 7400", "in 9400", "out 53", "out 5353", "out 7400", "out 8053",
];
/// The additional traffic to NodePort Services in a deployment that spans several Kubernetes
/// clusters.
const CROSS_CLUSTER_FLOW: &str = "out 30740";

/// Checks all overlays.
pub fn run() -> anyhow::Result<()> {
    if !prerequisites::KUBECTL.provide_or_skip("the check of the Kubernetes manifests")? {
        return Ok(());
    }
    let overlays = find_overlays()?;
    let dir = tools::target_dir().join("manifests");
    fs::create_dir_all(&dir)?;
    let mut manifest_paths = Vec::new();
    for overlay in &overlays {
        let name = overlay
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        let text = tools::output(tools::command("kubectl").arg("kustomize").arg(overlay))?;
        let objects = Overlay::parse(&text)?;
        let violations = objects.check(name == "dev");
        ensure!(
            violations.is_empty(),
            "deploy/kubernetes/{name}:\n  {}",
            violations.join("\n  ")
        );
        manifest_paths.push(dir.join(format!("{name}.yaml")));
        fs::write(&manifest_paths[manifest_paths.len() - 1], text)?;
    }
    println!(
        "manifests: all {} overlays pass the policy checks",
        overlays.len()
    );
    if !prerequisites::PYTHON
        .provide_or_skip("the schema validation of the Kubernetes manifests")?
    {
        return Ok(());
    }
    for version in KUBERNETES_VERSIONS {
        let mut command = Command::new(prerequisites::python_program("kubernetes-validate"));
        tools::output(
            command
                .args(["--strict", "--quiet", "--no-warn", "-k", version])
                .args(&manifest_paths),
        )?;
    }
    println!(
        "manifests: valid for Kubernetes {}",
        KUBERNETES_VERSIONS.join(" and ")
    );
    Ok(())
}

/// Returns the directories of the overlays, sorted.
fn find_overlays() -> anyhow::Result<Vec<PathBuf>> {
    let kubernetes_dir = tools::root().join("deploy/kubernetes");
    let mut overlays = Vec::new();
    for entry in fs::read_dir(&kubernetes_dir)? {
        let path = entry?.path();
        let Ok(text) = fs::read_to_string(path.join("kustomization.yaml")) else {
            continue;
        };
        if text.contains("\nkind: Kustomization") && !path.ends_with("base") {
            overlays.push(path);
        }
    }
    overlays.sort();
    ensure!(
        !overlays.is_empty(),
        "no overlays in {}",
        kubernetes_dir.display()
    );
    Ok(overlays)
}

/// The Kubernetes objects of one overlay.
struct Overlay(Vec<Value>);

impl Overlay {
    /// Parses YAML by converting it to JSON with `kubectl label --local`, which works without a
    /// cluster and avoids a dependency on a YAML parser.
    fn parse(yaml: &str) -> anyhow::Result<Self> {
        let mut command = tools::command("kubectl");
        command.args(["label", "--local", "-o", "json", "-f", "-", "checked=yes"]);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut stdin = child.stdin.take().context("standard input is not piped")?;
        let text = yaml.to_owned();
        let writer = std::thread::spawn(move || stdin.write_all(text.as_bytes()));
        let output = child.wait_with_output()?;
        if writer.join().is_err() || !output.status.success() {
            bail!(
                "cannot parse the output of `kubectl kustomize`: {}",
                output.status
            );
        }
        let objects = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
        Ok(Self(objects.collect::<Result<_, _>>()?))
    }

    fn objects_of_kind<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a Value> {
        self.0.iter().filter(move |object| object["kind"] == kind)
    }

    fn contains(&self, kind: &str, name: &Value) -> bool {
        self.objects_of_kind(kind)
            .any(|object| object["metadata"]["name"] == *name)
    }

    /// Returns a message for each violated rule.
    fn check(&self, allow_shared_host: bool) -> Vec<String> {
        let mut violations = Vec::new();
        for object in &self.0 {
            let is_cron_job = object["kind"] == "CronJob";
            let workload = if is_cron_job {
                &object["spec"]["jobTemplate"]
            } else {
                object
            };
            let template = &workload["spec"]["template"];
            if !template["spec"].is_object() {
                continue;
            }
            let is_backup = template["metadata"]["labels"]["app.kubernetes.io/name"] == BACKUP;
            let image = if is_backup {
                tools::backup_image_name()
            } else {
                tools::image_name()
            };
            let mut pod_violations = check_pod_security(&template["spec"], &image);
            pod_violations.extend(self.check_object_references(&template["spec"]));
            pod_violations.extend(Self::check_label_references(template));
            // Backup pods and cluster pods must not have each other's credentials.
            let forbidden_secrets = if is_backup {
                &CLUSTER_SECRETS[..]
            } else {
                &BACKUP_SECRETS[..]
            };
            let referenced = forbidden_secrets.iter().filter(|name| {
                template["spec"]
                    .to_string()
                    .contains(&format!("\"{name}\""))
            });
            pod_violations.extend(referenced.map(|name| format!("must not use the Secret {name}")));
            if is_cron_job && object["spec"]["concurrencyPolicy"] != "Forbid" {
                pod_violations.push("concurrencyPolicy must be Forbid".to_owned());
            }
            if object["kind"] == "StatefulSet" {
                pod_violations.extend(self.check_stateful_set(object, allow_shared_host));
            }
            let kind = &object["kind"];
            let name = &object["metadata"]["name"];
            violations.extend(
                pod_violations
                    .into_iter()
                    .map(|message| format!("{kind} {name}: {message}")),
            );
        }
        if self.objects_of_kind("Namespace").next().is_some() {
            violations.push(
                "must not contain the Namespace: `kubectl delete -k` would delete all claims"
                    .to_owned(),
            );
        }
        violations.extend(self.check_disruption_budget());
        violations.extend(self.check_init_job());
        violations.extend(self.check_network_policies());
        violations
    }

    /// Reports the labels that a pod reads through the downward API but does not have. Kubernetes
    /// would silently substitute an empty string.
    fn check_label_references(template: &Value) -> Vec<String> {
        let containers = template["spec"]["containers"]
            .as_array()
            .into_iter()
            .flatten();
        let variables =
            containers.flat_map(|container| container["env"].as_array().into_iter().flatten());
        let paths = variables
            .filter_map(|variable| variable["valueFrom"]["fieldRef"]["fieldPath"].as_str());
        let labels =
            paths.filter_map(|path| path.strip_prefix("metadata.labels['")?.strip_suffix("']"));
        // Kubernetes sets the pod index label automatically.
        let missing = labels.filter(|label| {
            *label != "apps.kubernetes.io/pod-index"
                && template["metadata"]["labels"][*label].is_null()
        });
        missing
            .map(|label| format!("references the undefined pod label {label}"))
            .collect()
    }

    /// Checks the additional rules for a StatefulSet of pacsvault nodes.
    fn check_stateful_set(&self, stateful_set: &Value, allow_shared_host: bool) -> Vec<String> {
        let spec = &stateful_set["spec"];
        let pod = &spec["template"]["spec"];
        let container = &pod["containers"][0];
        let pod_anti_affinity = &pod["affinity"]["podAntiAffinity"];
        let anti_affinity = &pod_anti_affinity["requiredDuringSchedulingIgnoredDuringExecution"][0];
        let claims = &spec["persistentVolumeClaimRetentionPolicy"];
        let has_probe = |name: &str| container[name]["httpGet"]["path"].is_string();
        let rules = [
            (
                spec["podManagementPolicy"] == "Parallel",
                "podManagementPolicy must be Parallel",
            ),
            (
                claims == &json!({"whenDeleted": "Retain", "whenScaled": "Retain"}),
                "claims must be retained",
            ),
            (
                ["startupProbe", "livenessProbe", "readinessProbe"]
                    .into_iter()
                    .all(has_probe),
                "a probe is missing",
            ),
            (
                container["lifecycle"]["preStop"].is_object(),
                "the preStop hook is missing",
            ),
            (
                allow_shared_host || anti_affinity["topologyKey"] == "kubernetes.io/hostname",
                "host anti-affinity is missing",
            ),
            (
                self.contains("Service", &spec["serviceName"]),
                "its headless Service is missing",
            ),
        ];
        rules
            .into_iter()
            .filter(|(is_satisfied, _)| !is_satisfied)
            .map(|(_, message)| message.to_owned())
            .collect()
    }

    /// Reports ConfigMaps, Secrets and ServiceAccounts that a pod references but that neither the
    /// overlay nor the installation procedure creates.
    fn check_object_references(&self, pod: &Value) -> Vec<String> {
        let to_vec = |value: &Value| value.as_array().cloned().unwrap_or_default();
        let volumes = to_vec(&pod["volumes"]);
        let variables: Vec<Value> = to_vec(&pod["containers"])
            .iter()
            .flat_map(|container| to_vec(&container["env"]))
            .collect();
        let config_maps = volumes.iter().map(|volume| &volume["configMap"]["name"]);
        let config_maps = config_maps.chain(
            variables
                .iter()
                .map(|variable| &variable["valueFrom"]["configMapKeyRef"]["name"]),
        );
        let mut missing: Vec<String> = config_maps
            .filter(|name| name.is_string() && !self.contains("ConfigMap", name))
            .map(|name| format!("references the undefined ConfigMap {name}"))
            .collect();
        let secrets = volumes
            .iter()
            .map(|volume| &volume["secret"])
            .filter(|secret| secret["optional"] != true);
        let secrets = secrets.filter_map(|secret| secret["secretName"].as_str());
        let is_provisioned =
            |name: &&str| CLUSTER_SECRETS.contains(name) || BACKUP_SECRETS.contains(name);
        let undefined =
            secrets.filter(|name| !is_provisioned(name) && !self.contains("Secret", &json!(name)));
        missing.extend(undefined.map(|name| format!("references the undefined Secret {name}")));
        if !self.contains("ServiceAccount", &pod["serviceAccountName"]) {
            missing.push("its ServiceAccount is missing".to_owned());
        }
        missing
    }

    /// Checks that a single PodDisruptionBudget covers all nodes. Separate budgets would allow
    /// simultaneous evictions in two sites.
    fn check_disruption_budget(&self) -> Option<String> {
        let budgets: Vec<&Value> = self.objects_of_kind("PodDisruptionBudget").collect();
        let node_count: u64 = self
            .objects_of_kind("StatefulSet")
            .filter_map(|stateful_set| stateful_set["spec"]["replicas"].as_u64())
            .sum();
        let is_valid_budget = |budget: &&Value| {
            let spec = &budget["spec"];
            let selects_all_nodes =
                spec["selector"]["matchLabels"] == json!({"app.kubernetes.io/name": "pacsvault"});
            selects_all_nodes
                && spec["maxUnavailable"] == 1
                && spec["unhealthyPodEvictionPolicy"] == "AlwaysAllow"
        };
        let is_valid = node_count > 1 && budgets.len() == 1 && budgets.iter().all(is_valid_budget);
        (!is_valid).then(|| {
            format!("{node_count} nodes need exactly one PodDisruptionBudget with maxUnavailable 1")
        })
    }

    /// Checks that the `--sites` argument of the init Job matches the replica counts. An overlay
    /// that deploys a single storage site must match one of the listed sites.
    fn check_init_job(&self) -> Option<String> {
        let Some(job) = self
            .objects_of_kind("Job")
            .find(|job| job["metadata"]["name"] == "pacsvault-init")
        else {
            return Some("the Job pacsvault-init is missing".to_owned());
        };
        let sites_argument = job["spec"]["template"]["spec"]["containers"][0]["args"][1]
            .as_str()
            .unwrap_or_default();
        let has_data_volumes = |stateful_set: &&Value| {
            stateful_set["spec"]["volumeClaimTemplates"]
                .as_array()
                .is_some_and(|templates| templates.len() > 1)
        };
        let replica_counts: Vec<String> = self
            .objects_of_kind("StatefulSet")
            .filter(has_data_volumes)
            .map(|stateful_set| stateful_set["spec"]["replicas"].to_string())
            .collect();
        let is_consistent = if replica_counts.len() == 1 {
            sites_argument
                .split(',')
                .any(|site| site == replica_counts[0])
        } else {
            sites_argument == replica_counts.join(",")
        };
        (!is_consistent).then(|| {
            format!(
                "the init Job has --sites {sites_argument}, but the replica counts are {}",
                replica_counts.join(",")
            )
        })
    }

    /// Checks that the network policies deny traffic by default and allow exactly the required
    /// flows. The policies of gateway and backup pods are exempt.
    fn check_network_policies(&self) -> Option<String> {
        let mut flows = BTreeSet::new();
        let mut denies_by_default = false;
        let is_exempt = |policy: &Value| {
            let pods = &policy["spec"]["podSelector"]["matchLabels"]["app.kubernetes.io/name"];
            pods == GATEWAY || pods == BACKUP
        };
        for policy in self
            .objects_of_kind("NetworkPolicy")
            .filter(|policy| !is_exempt(policy))
        {
            let spec = &policy["spec"];
            denies_by_default |= spec["podSelector"] == json!({})
                && spec["policyTypes"] == json!(["Ingress", "Egress"]);
            for (direction, rules) in [("in", &spec["ingress"]), ("out", &spec["egress"])] {
                for rule in rules.as_array().into_iter().flatten() {
                    let ports = rule["ports"].as_array().into_iter().flatten();
                    let named_ports = BTreeMap::from([("\"grpc\"", "7400"), ("\"ops\"", "9400")]);
                    let port_number = |port_spec: &Value| {
                        let text = port_spec["port"].to_string();
                        named_ports
                            .get(&*text)
                            .map_or(text.clone(), |number| (*number).to_owned())
                    };
                    let previous_flow_count = flows.len();
                    flows.extend(
                        ports.map(|port_spec| format!("{direction} {}", port_number(port_spec))),
                    );
                    if rule["ports"].is_null() && previous_flow_count == flows.len() {
                        flows.insert(format!("{direction} anything"));
                    }
                }
            }
        }
        let spans_clusters = self
            .objects_of_kind("Service")
            .any(|service| service["spec"]["type"] == "NodePort");
        let required = REQUIRED_FLOWS
            .into_iter()
            .chain(spans_clusters.then_some(CROSS_CLUSTER_FLOW));
        let required: BTreeSet<String> = required.map(str::to_owned).collect();
        (!denies_by_default || flows != required).then(|| {
            format!(
                "the network policies must deny by default, and allow {required:?}, not {flows:?}"
            )
        })
    }
}

/// Checks a pod against the "restricted" Pod Security Standard and the project's additional rules:
/// a read-only root file system, no service account token, a memory limit and the expected image.
fn check_pod_security(pod: &Value, image: &str) -> Vec<String> {
    let security_context = &pod["securityContext"];
    let volumes = pod["volumes"].as_array().cloned().unwrap_or_default();
    let uses_host_namespace = ["hostNetwork", "hostPID", "hostIPC"]
        .iter()
        .any(|name| !pod[*name].is_null());
    let mut rules = vec![
        (
            security_context["runAsNonRoot"] == true && security_context["runAsUser"] != 0,
            "must run as a non-root user",
        ),
        (
            security_context["seccompProfile"]["type"] == "RuntimeDefault",
            "must use the RuntimeDefault seccomp profile",
        ),
        (
            pod["automountServiceAccountToken"] == false,
            "must not mount a service account token",
        ),
        (
            !uses_host_namespace && volumes.iter().all(|volume| volume["hostPath"].is_null()),
            "must not use host namespaces or paths",
        ),
    ];
    for container in ["initContainers", "containers"]
        .iter()
        .flat_map(|field| pod[*field].as_array().into_iter().flatten())
    {
        let security_context = &container["securityContext"];
        rules.extend([
            (
                security_context["allowPrivilegeEscalation"] == false,
                "must not allow privilege escalation",
            ),
            (
                security_context["capabilities"]["drop"] == json!(["ALL"])
                    && security_context["capabilities"]["add"].is_null(),
                "must drop all capabilities",
            ),
            (
                security_context["readOnlyRootFilesystem"] == true,
                "must have a read-only root file system",
            ),
            (
                container["resources"]["limits"]["memory"].is_string(),
                "must have a memory limit",
            ),
            (
                container["image"] == image,
                "must use the image that `cargo xtask image` builds",
            ),
        ]);
    }
    rules
        .into_iter()
        .filter(|(is_satisfied, _)| !is_satisfied)
        .map(|(_, message)| message.to_owned())
        .collect()
}
