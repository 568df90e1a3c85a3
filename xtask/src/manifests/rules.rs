//! The security and availability rules that every rendering of the Helm chart must satisfy.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::tools;

const NAME_LABEL: &str = "app.kubernetes.io/name";
const NODE: &str = "pacsvault";
const GATEWAY: &str = "pacsvault-gateway";
const CONTROLLER: &str = "pacsvault-controller";
const BACKUP: &str = "pacsvault-backup";
/// The traffic of nodes, as direction and port: gRPC, monitoring and DNS.
const NODE_FLOWS: [&str; 6] = [
    "ingress 7400",
    "ingress 9400",
    "egress 53",
    "egress 5353",
    "egress 7400",
    "egress 8053",
];
/// The additional traffic of nodes if each site has its own Kubernetes cluster.
const CROSS_CLUSTER_FLOW: &str = "egress 30740";
/// The additional traffic of object store nodes. All examples use HTTPS on the default port.
const PROVIDER_FLOW: &str = "egress 443";
/// The prefix of the service accounts of object store nodes. In the examples, the Secret with the
/// credentials of a node has the same name as its service account.
const OBJECT_STORE: &str = "pacsvault-object-store";
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// The setting with which an object store node runs without the keyring.
const KEY_FILE_SETTING: &str = r#"key_file = "/certificates/object-store.key""#;

/// Whether a rule is satisfied, and the message to report if it is not.
type Rule = (bool, &'static str);

/// The Kubernetes objects of one rendering of the chart.
pub struct Manifest {
    pub objects: Vec<Value>,
}

impl Manifest {
    /// Returns a message for each violated rule.
    pub fn violations(&self) -> Vec<String> {
        let mut violations = Vec::new();
        for object in &self.objects {
            let kind = text(&object["kind"]);
            let name = text(&object["metadata"]["name"]);
            for (is_satisfied, message) in self.object_rules(object) {
                if !is_satisfied {
                    violations.push(format!("{kind} {name}: {message}"));
                }
            }
        }
        violations
    }

    /// Returns the pod templates of the nodes.
    pub fn node_templates(&self) -> Vec<&Value> {
        self.of_kind("StatefulSet")
            .map(|stateful_set| &stateful_set["spec"]["template"])
            .collect()
    }

    fn object_rules(&self, object: &Value) -> Vec<Rule> {
        let spec = &object["spec"];
        let template = &spec["template"];
        match text(&object["kind"]) {
            "Namespace" | "Secret" | "PersistentVolumeClaim" => {
                vec![(
                    false,
                    "must not be in the chart, because uninstalling would delete it",
                )]
            }
            "Job" => vec![(false, "cannot be applied repeatedly")],
            "ClusterRole" | "ClusterRoleBinding" => {
                vec![(false, "must not grant access outside the namespace")]
            }
            "StatefulSet" => [self.pod_rules(template), self.node_rules(spec)].concat(),
            "Deployment" => [self.pod_rules(template), self.deployment_rules(spec)].concat(),
            "CronJob" => {
                let mut rules = self.pod_rules(&spec["jobTemplate"]["spec"]["template"]);
                rules.push((
                    spec["concurrencyPolicy"] == "Forbid",
                    "concurrencyPolicy must be Forbid",
                ));
                rules
            }
            "Pod" => self.pod_rules(object),
            "Service" if spec["selector"][NAME_LABEL] == GATEWAY => {
                self.gateway_service_rules(spec)
            }
            _ => Vec::new(),
        }
    }

    /// Returns the rules of the "restricted" Pod Security Standard, and the project's additions.
    fn pod_rules(&self, template: &Value) -> Vec<Rule> {
        let name = text(&template["metadata"]["labels"][NAME_LABEL]);
        let pod = &template["spec"];
        let security = &pod["securityContext"];
        let uses_host = ["hostNetwork", "hostPID", "hostIPC", "hostPath", "hostPort"]
            .iter()
            .any(|field| !find_all(pod, field).is_empty());
        let denies_by_default = self
            .selecting("NetworkPolicy", "podSelector", template)
            .iter()
            .any(|policy| policy["policyTypes"] == json!(["Ingress", "Egress"]));
        let mut rules = vec![
            (
                security["runAsNonRoot"] == true && security["runAsUser"] != 0,
                "must run as a non-root user",
            ),
            (
                security["seccompProfile"]["type"] == "RuntimeDefault",
                "must use the RuntimeDefault seccomp profile",
            ),
            (
                pod["automountServiceAccountToken"] == (name == CONTROLLER),
                "only the controller mounts a service account token",
            ),
            (!uses_host, "must not use host namespaces, paths or ports"),
            (denies_by_default, "its traffic must be denied by default"),
            (
                self.contains("ServiceAccount", &pod["serviceAccountName"]),
                "its ServiceAccount is missing",
            ),
            (
                !pod.to_string().contains("\"configMap"),
                "must not use a ConfigMap, whose changes would reach pods of the previous revision",
            ),
            (
                secret_names(pod).all(|secret| {
                    may_use_secret(name, secret)
                        || (is_object_store(template) && pod["serviceAccountName"] == secret)
                }),
                "must use only its own Secrets",
            ),
            (
                has_referenced_metadata(template),
                "references an undefined label or annotation",
            ),
            (
                is_keyless(template) || self.avoids_keyless_zones(pod),
                "must not run in a zone that contains only nodes without the keyring",
            ),
        ];
        let image = if name == BACKUP {
            tools::backup_image_name()
        } else {
            tools::image_name()
        };
        for container in items(&pod["initContainers"]).chain(items(&pod["containers"])) {
            rules.extend(container_rules(container, &image));
        }
        rules
    }

    /// Returns the rules for the pods that run continuously.
    fn server_rules(&self, pod: &Value) -> Vec<Rule> {
        let has_probes = ["startupProbe", "livenessProbe", "readinessProbe"]
            .into_iter()
            .all(|probe| pod["containers"][0][probe]["httpGet"]["path"].is_string());
        vec![
            (has_probes, "a probe is missing"),
            (
                self.contains("PriorityClass", &pod["priorityClassName"]),
                "its PriorityClass is missing",
            ),
        ]
    }

    fn node_rules(&self, spec: &Value) -> Vec<Rule> {
        let template = &spec["template"];
        let pod = &template["spec"];
        let partition = &spec["updateStrategy"]["rollingUpdate"]["partition"];
        let claims = &spec["persistentVolumeClaimRetentionPolicy"];
        let anti_affinity = &pod["affinity"]["podAntiAffinity"];
        let required_term = &anti_affinity["requiredDuringSchedulingIgnoredDuringExecution"][0];
        let spans_clusters = self.contains("Service", &json!("pacsvault-0"));
        let is_single_host = pod["nodeSelector"].is_null() && !spans_clusters;
        let expected_flows: BTreeSet<String> = NODE_FLOWS
            .into_iter()
            .chain(spans_clusters.then_some(CROSS_CLUSTER_FLOW))
            .chain(is_object_store(template).then_some(PROVIDER_FLOW))
            .map(str::to_owned)
            .collect();
        // Separate budgets would allow simultaneous evictions in two sites.
        let has_webhook = self
            .of_kind("ValidatingWebhookConfiguration")
            .next()
            .is_some();
        let has_shared_budget = self.disruption_budget(template).is_some_and(|budget| {
            budget["selector"]["matchLabels"] == json!({NAME_LABEL: NODE})
                && (budget["maxUnavailable"] == 1 || has_webhook)
        });
        let mut rules = self.server_rules(pod);
        rules.extend([
            (
                spec["podManagementPolicy"] == "Parallel",
                "podManagementPolicy must be Parallel",
            ),
            (
                partition.as_u64() > spec["replicas"].as_u64(),
                "the partition must prevent Kubernetes from updating pods",
            ),
            (
                claims == &json!({"whenDeleted": "Retain", "whenScaled": "Retain"}),
                "claims must be retained",
            ),
            (
                pod["containers"][0]["lifecycle"]["preStop"].is_object(),
                "the preStop hook is missing",
            ),
            (
                is_single_host || required_term["topologyKey"] == "kubernetes.io/hostname",
                "host anti-affinity is missing",
            ),
            (
                self.contains("Service", &spec["serviceName"]),
                "its headless Service is missing",
            ),
            (
                has_shared_budget,
                "all nodes must share one PodDisruptionBudget with maxUnavailable 1",
            ),
            (
                self.allowed_flows(template) == expected_flows,
                "the network policies must allow exactly gRPC, monitoring, DNS and its provider",
            ),
            (
                text(&pod["serviceAccountName"]).starts_with(OBJECT_STORE)
                    == is_object_store(template),
                "must have its own service account if and only if it serves a bucket",
            ),
            (
                !is_keyless(template) || has_only_own_keys(template),
                "must not share a Secret with other nodes, and must use key_file for a bucket",
            ),
            (
                self.is_behind_client_service(template) != is_keyless(template),
                "the Service for clients must select exactly the nodes that have the keyring",
            ),
        ]);
        rules
    }

    fn is_behind_client_service(&self, template: &Value) -> bool {
        let labels = &template["metadata"]["labels"];
        self.of_kind("Service")
            .filter(|service| service["metadata"]["name"] == NODE)
            .filter_map(|service| service["spec"]["selector"].as_object())
            .any(|selector| selector.iter().all(|(key, value)| labels[key] == *value))
    }

    /// Returns whether a pod stays out of the zones whose hosts must not receive the keyring.
    fn avoids_keyless_zones(&self, pod: &Value) -> bool {
        let zones = |keyless: bool| -> BTreeSet<&str> {
            self.node_templates()
                .into_iter()
                .filter(|template| is_keyless(template) == keyless)
                .filter_map(|template| template["spec"]["nodeSelector"][ZONE_LABEL].as_str())
                .collect()
        };
        let keyless_zones = &zones(true) - &zones(false);
        if let Some(zone) = pod["nodeSelector"][ZONE_LABEL].as_str() {
            return !keyless_zones.contains(zone);
        }
        let exclusion = json!([{"key": ZONE_LABEL, "operator": "NotIn", "values": keyless_zones}]);
        keyless_zones.is_empty()
            || find_all(&pod["affinity"]["nodeAffinity"], "matchExpressions") == [&exclusion]
    }

    fn deployment_rules(&self, spec: &Value) -> Vec<Rule> {
        let template = &spec["template"];
        let is_controller = template["metadata"]["labels"][NAME_LABEL] == CONTROLLER;
        let mut rules = self.server_rules(&template["spec"]);
        rules.extend([
            (
                spec["strategy"]["rollingUpdate"]["maxUnavailable"] == 0,
                "must keep each pod until its replacement is ready",
            ),
            (
                is_controller || self.disruption_budget(template).is_some(),
                "needs exactly one PodDisruptionBudget",
            ),
        ]);
        rules
    }

    fn gateway_service_rules(&self, spec: &Value) -> Vec<Rule> {
        if spec["type"].is_null() || spec["type"] == "ClusterIP" {
            return Vec::new();
        }
        let has_modalities = self
            .of_kind("Deployment")
            .any(|deployment| deployment.to_string().contains("source_addresses"));
        vec![
            (has_modalities, "must not be exposed without modalities"),
            (
                spec["externalTrafficPolicy"] == "Local",
                "must preserve source addresses",
            ),
            (
                spec["type"] != "LoadBalancer" || spec["loadBalancerSourceRanges"][0].is_string(),
                "must restrict the sources of its load balancer",
            ),
        ]
    }

    /// Returns the budget of a pod, if it has exactly one and unhealthy pods do not block a drain.
    fn disruption_budget(&self, template: &Value) -> Option<&Value> {
        match self.selecting("PodDisruptionBudget", "selector", template)[..] {
            [budget] if budget["unhealthyPodEvictionPolicy"] == "AlwaysAllow" => Some(budget),
            _ => None,
        }
    }

    /// Returns the direction and port of the traffic that the network policies allow for a pod.
    fn allowed_flows(&self, template: &Value) -> BTreeSet<String> {
        let mut flows = BTreeSet::new();
        for policy in self.selecting("NetworkPolicy", "podSelector", template) {
            for direction in ["ingress", "egress"] {
                for rule in items(&policy[direction]) {
                    if rule["ports"][0].is_null() {
                        flows.insert(format!("{direction} anything"));
                    }
                    for port in items(&rule["ports"]) {
                        flows.insert(format!("{direction} {}", port["port"]));
                    }
                }
            }
        }
        flows
    }

    /// Returns the specifications of the objects whose selector in `field` matches a pod.
    fn selecting(&self, kind: &'static str, field: &str, template: &Value) -> Vec<&Value> {
        let labels = &template["metadata"]["labels"];
        self.of_kind(kind)
            .map(|object| &object["spec"])
            .filter(|spec| {
                let mut required = spec[field]["matchLabels"].as_object().into_iter().flatten();
                required.all(|(key, value)| labels[key] == *value)
            })
            .collect()
    }

    fn of_kind(&self, kind: &'static str) -> impl Iterator<Item = &Value> {
        self.objects
            .iter()
            .filter(move |object| object["kind"] == kind)
    }

    fn contains(&self, kind: &'static str, name: &Value) -> bool {
        self.of_kind(kind)
            .any(|object| object["metadata"]["name"] == *name)
    }
}

fn container_rules(container: &Value, image: &str) -> Vec<Rule> {
    let security = &container["securityContext"];
    let resources = &container["resources"];
    vec![
        (
            security["allowPrivilegeEscalation"] == false,
            "must not allow privilege escalation",
        ),
        (
            security["capabilities"] == json!({"drop": ["ALL"]}),
            "must drop all capabilities",
        ),
        (
            security["readOnlyRootFilesystem"] == true,
            "must have a read-only root file system",
        ),
        (
            resources["limits"]["memory"].is_string() && resources["requests"]["cpu"].is_string(),
            "must have a memory limit and a CPU request",
        ),
        (
            container["image"] == image,
            "must use the image that `cargo xtask image` builds",
        ),
    ]
}

fn is_object_store(template: &Value) -> bool {
    text(&template["metadata"]["annotations"]["pacsvault.io/node.toml"]).contains("[object_store]")
}

/// Returns whether the pod is a witness or an object store node.
fn is_keyless(template: &Value) -> bool {
    is_object_store(template)
        || text(&template["metadata"]["annotations"]["pacsvault.io/node.toml"])
            .contains("\"witness\"")
}

/// Returns whether a node uses only the Secrets of its site, which have no keyring.
fn has_only_own_keys(template: &Value) -> bool {
    let metadata = &template["metadata"];
    let site = text(&metadata["labels"]["pacsvault.io/site"]);
    let own_secrets = [
        format!("pacsvault-nodes-{site}"),
        format!("{OBJECT_STORE}-{site}"),
    ];
    text(&metadata["annotations"]["pacsvault.io/node.toml"]).contains(KEY_FILE_SETTING)
        == is_object_store(template)
        && secret_names(&template["spec"]).all(|secret| own_secrets.iter().any(|own| own == secret))
}

fn secret_names(pod: &Value) -> impl Iterator<Item = &str> {
    ["secret", "secretKeyRef"]
        .into_iter()
        .flat_map(|field| find_all(pod, field))
        .map(|source| text(source.get("secretName").unwrap_or(&source["name"])))
}

/// Returns whether the pods named `workload` may use `secret`. No pod mounts the CA.
fn may_use_secret(workload: &str, secret: &str) -> bool {
    let prefixes: &[&str] = match workload {
        NODE => &["pacsvault-nodes"],
        GATEWAY => &[GATEWAY, "pacsvault-web"],
        BACKUP => &[BACKUP, "pacsvault-repository", "pacsvault-keyring"],
        "pacsvault-eviction-webhook" => &["pacsvault-evictor", workload],
        _ => &["pacsvault-operator", workload],
    };
    prefixes.iter().any(|prefix| secret.starts_with(prefix))
}

/// Returns whether a pod has the labels and annotations that it reads through the downward API.
/// Kubernetes would silently substitute an empty string.
fn has_referenced_metadata(template: &Value) -> bool {
    find_all(&template["spec"], "fieldPath")
        .into_iter()
        .filter_map(|path| {
            let reference = text(path).strip_prefix("metadata.")?;
            reference.strip_suffix("']")?.split_once("['")
        })
        .all(|(map, key)| {
            // Kubernetes sets the pod index label automatically.
            key == "apps.kubernetes.io/pod-index" || template["metadata"][map][key].is_string()
        })
}

/// Returns the values of all fields named `field`, at any depth.
fn find_all<'a>(root: &'a Value, field: &str) -> Vec<&'a Value> {
    let mut found = Vec::new();
    let mut pending = vec![root];
    while let Some(value) = pending.pop() {
        pending.extend(items(value));
        if let Some(fields) = value.as_object() {
            found.extend(fields.get(field));
            pending.extend(fields.values());
        }
    }
    found
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
