//! A driver that uses `kubectl` to kill pods and partition the sites of a cluster on Kubernetes.
//!
//! # Invariants
//!
//! - The driver deletes or pauses only pods that match the selector, and modifies only
//!   NetworkPolicies with the label [`MANAGED_BY_LABEL`]. Dropping the driver or calling
//!   [`KubectlDriver::clean`] removes these policies and resumes paused nodes. An operator can also
//!   delete the policies by that label.
//! - If NetworkPolicies are usable, a killed node stays isolated until it is started. Kubernetes
//!   recreates a deleted pod immediately, so there would otherwise be almost no outage.
//! - Pods are never force-deleted. Policies do not apply to a pod that was removed from the API
//!   server, although its process may still be running.
//! - A container restart or pod replacement that the driver did not cause is reported as an
//!   unexpected exit.
//! - Conditions that a NetworkPolicy cannot express (latency, loss and one-way partitions) are
//!   rejected before anything is changed.
//! - Every `kubectl` call has a timeout. Errors name the failed command and, where possible, the
//!   next step.
//! - A dry run prints the commands that would modify the cluster instead of running them.

mod client;
mod options;
mod pods;
mod policy;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use client::KubectlClient;
pub use options::Options;
use pods::{Pod, PodList, detect_restart, parse_pod};
pub use policy::MANAGED_BY_LABEL;
use policy::NetworkPolicy;

use super::{Capability, Driver, KillMode};
use crate::{net::Conditions, record::NodeInfo};

/// The polling interval while waiting for a pod to become ready.
const READY_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The polling interval for detecting restarts.
const RESTART_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long polling may keep failing before the failure is reported.
const POLL_FAILURE_GRACE: Duration = Duration::from_secs(60);
/// For this long after a pause, a restart is attributed to a probe that failed during the pause.
const PROBE_RESTART_GRACE: Duration = Duration::from_secs(60);
/// The error text of a `kubectl exec` whose container was killed while it ran.
const CONTAINER_KILLED: &str = "exit code 137";

/// The driver for a cluster on Kubernetes.
pub struct KubectlDriver {
    client: KubectlClient,
    ready_timeout: Duration,
    selector: String,
    /// The pod of each node, by node name.
    pods: BTreeMap<String, Pod>,
    capabilities: BTreeSet<Capability>,
    /// The reason why the network cannot be partitioned, if there is one.
    partition_blocker: Option<String>,
    /// The nodes that were killed and have not been started.
    down: BTreeSet<String>,
    /// The nodes that may be paused.
    paused: BTreeSet<String>,
    /// For each node, the nodes that it must not be able to reach.
    blocked_peers: BTreeMap<String, BTreeSet<String>>,
    /// The names of the NetworkPolicies that may exist in the cluster.
    applied_policies: BTreeSet<String>,
    /// The nodes that are being started. Their restarts are expected.
    starting: BTreeSet<String>,
    /// For each resumed node, the time until which a restart is expected.
    restart_grace_until: BTreeMap<String, Instant>,
    /// The unexpected exits that have not been reported yet, each as a node name and a cause.
    unexpected_exits: Vec<(String, String)>,
    attached_at: Instant,
    /// When the pods were last listed successfully.
    refreshed_at: Instant,
    can_read_logs: bool,
    /// The panics from the logs of deleted pods.
    panics: Vec<String>,
    /// The nodes whose logs could not be read before their pods were deleted.
    unread_logs: BTreeSet<String>,
}

impl KubectlDriver {
    /// Discovers the pods and the supported faults without changing anything.
    ///
    /// # Errors
    /// Fails if `kubectl` fails, no pod matches the selector, a pod lacks a site or node label, or
    /// another run's NetworkPolicies exist.
    pub fn attach(options: &Options) -> anyhow::Result<Self> {
        let mut driver = Self::new(options);
        driver.refresh()?;
        let (key, value) = MANAGED_BY_LABEL;
        let leftover = driver.list_policies(&format!("{key}={value}"))?;
        ensure!(
            leftover.is_empty(),
            "found NetworkPolicies from another run ({}); wait for that run to finish, or remove \
             them with `pacsvault-chaos inject --clean`",
            leftover.join(", ")
        );
        driver.partition_blocker = driver.describe_foreign_policies()?;
        if driver.partition_blocker.is_none() {
            driver.capabilities.insert(Capability::Partition);
        }
        if driver.can_pause() {
            driver.capabilities.insert(Capability::Pause);
        }
        let first_pod = driver.pods.values().next().map(|pod| pod.name.clone());
        driver.can_read_logs =
            first_pod.is_some_and(|pod| driver.client.log(&pod, "--tail=1").is_ok());
        Ok(driver)
    }

    fn new(options: &Options) -> Self {
        Self {
            client: KubectlClient::new(options),
            ready_timeout: options.ready_timeout,
            selector: options.selector.clone(),
            pods: BTreeMap::new(),
            capabilities: BTreeSet::from([Capability::Kill]),
            partition_blocker: None,
            down: BTreeSet::new(),
            paused: BTreeSet::new(),
            blocked_peers: BTreeMap::new(),
            applied_policies: BTreeSet::new(),
            starting: BTreeSet::new(),
            restart_grace_until: BTreeMap::new(),
            unexpected_exits: Vec::new(),
            attached_at: Instant::now(),
            refreshed_at: Instant::now(),
            can_read_logs: false,
            panics: Vec::new(),
            unread_logs: BTreeSet::new(),
        }
    }

    /// Removes the NetworkPolicies that an earlier run left behind, and resumes paused nodes.
    /// Returns the names of the removed policies.
    ///
    /// # Errors
    /// Fails if `kubectl` fails or no pod matches the selector.
    pub fn clean(options: &Options) -> anyhow::Result<Vec<String>> {
        let mut driver = Self::new(options);
        let removed = remove_managed_policies(&driver.client)?;
        driver.refresh()?;
        if driver.can_pause() {
            let nodes: Vec<String> = driver.pods.keys().cloned().collect();
            driver.signal(&nodes, "CONT")?;
        }
        Ok(removed)
    }

    /// Returns the reason why the network cannot be partitioned, or `None` if it can.
    pub fn partition_blocker(&self) -> Option<&str> {
        self.partition_blocker.as_deref()
    }

    /// Lists the pods again and records unexpected restarts. A recreated pod has a new address.
    fn refresh(&mut self) -> anyhow::Result<()> {
        let text = self
            .client
            .read(&["get", "pods", "-l", &self.selector, "-o", "json"])?;
        let list: PodList =
            serde_json::from_str(&text).context("cannot parse the output of `kubectl get pods`")?;
        let mut pods = BTreeMap::new();
        for item in list
            .items
            .into_iter()
            .filter(|item| item.metadata.deletion_timestamp.is_none())
        {
            let (node, pod) = parse_pod(item)?;
            if let Some(other) = pods.insert(node.clone(), pod) {
                bail!(
                    "pod {} and another pod are both labeled as node {node}; correct their labels",
                    other.name
                );
            }
        }
        ensure!(
            !pods.is_empty() || !self.pods.is_empty(),
            "no pod matches the selector {}; check --selector and --namespace",
            self.selector
        );
        // A node whose pod is being recreated is still part of the cluster.
        for (node, old) in std::mem::take(&mut self.pods) {
            if let Some(cause) = pods
                .get(&node)
                .and_then(|new| detect_restart(&old, new))
                .filter(|_| !self.is_restart_expected(&node))
            {
                self.unexpected_exits.push((node.clone(), cause));
            }
            pods.entry(node).or_insert(Pod {
                ready: false,
                ..old
            });
        }
        self.pods = pods;
        self.refreshed_at = Instant::now();
        Ok(())
    }

    /// Returns whether the driver may have caused a restart of `node`.
    fn is_restart_expected(&self, node: &str) -> bool {
        let in_grace_period = self
            .restart_grace_until
            .get(node)
            .is_some_and(|until| Instant::now() < *until);
        in_grace_period
            || [&self.down, &self.paused, &self.starting]
                .iter()
                .any(|nodes| nodes.contains(node))
    }

    /// Returns the panics that a node's pod has logged since the driver was attached.
    fn read_panics(&self, node: &str, pod: &Pod) -> anyhow::Result<Vec<String>> {
        let since = format!("--since={}s", self.attached_at.elapsed().as_secs() + 1);
        let mut log = self.client.log(&pod.name, &since)?;
        if pod.restarts.values().any(|(count, _)| *count > 0) {
            log.push_str(&self.client.log(&pod.name, "--previous")?);
        }
        Ok(log
            .lines()
            .filter(|line| line.contains("panicked"))
            .map(|line| format!("{node}: {line}"))
            .collect())
    }

    /// Returns the names of the NetworkPolicies that match a label selector.
    fn list_policies(&self, labels: &str) -> anyhow::Result<Vec<String>> {
        let text = self
            .client
            .read(&["get", "networkpolicies", "-l", labels, "-o", "name"])?;
        Ok(text
            .lines()
            .filter(|line| !line.trim().is_empty())
            .map(str::to_owned)
            .collect())
    }

    /// Describes any NetworkPolicies that this tool did not create. A connection is permitted if
    /// any policy allows it, so these policies could allow traffic that a partition must block.
    fn describe_foreign_policies(&self) -> anyhow::Result<Option<String>> {
        let names =
            self.list_policies(&format!("{}!={}", MANAGED_BY_LABEL.0, MANAGED_BY_LABEL.1))?;
        Ok((!names.is_empty()).then(|| {
            format!(
                "the namespace has other NetworkPolicies ({}), which could allow the traffic that \
                 a partition must block; use a namespace without them, or remove them for the \
                 duration of the test",
                names.join(", ")
            )
        }))
    }

    /// Returns whether the node process can be signaled from inside its pod. This is not possible
    /// if the process has PID 1, because the kernel ignores SIGSTOP and SIGKILL that are sent to
    /// PID 1 from its own PID namespace.
    fn can_pause(&self) -> bool {
        let script = format!("{PID_OF_NODE} && [ \"$p\" != 1 ] && kill -0 \"$p\"");
        let probe_pod = self
            .pods
            .values()
            .find(|pod| pod.ready)
            .or_else(|| self.pods.values().next());
        probe_pod.is_some_and(|pod| self.client.run_read_only_script(&pod.name, &script).is_ok())
    }

    fn pod(&self, node: &str) -> anyhow::Result<&Pod> {
        self.pods.get(node).with_context(|| {
            let names: Vec<&str> = self.pods.keys().map(String::as_str).collect();
            format!(
                "node {node} does not exist; the nodes are {}",
                names.join(", ")
            )
        })
    }

    /// Sends a signal to every node even if one attempt fails, and returns the first error.
    fn signal(&self, nodes: &[String], signal: &str) -> anyhow::Result<()> {
        let mut result = Ok(());
        for node in nodes {
            let script = format!("{PID_OF_NODE} && kill -{signal} \"$p\"");
            let send_result = self
                .pod(node)
                .and_then(|pod| self.client.run_script(&pod.name, &script).map(drop));
            result = result
                .and(send_result.with_context(|| format!("cannot send SIG{signal} to {node}")));
        }
        result
    }

    /// Creates and deletes NetworkPolicies to match the current partitions and killed nodes.
    fn reconcile_policies(&mut self) -> anyhow::Result<()> {
        let mut policies = Vec::new();
        let assignments = policy::assign_policies(&self.blocked_peers, &self.down);
        for (node, pod) in &self.pods {
            let blocked: Vec<&Pod> = assignments
                .get(node)
                .into_iter()
                .flatten()
                .filter_map(|other| self.pods.get(other))
                .collect();
            if self.down.contains(node) {
                policies.push(NetworkPolicy::block_all(node, pod, self.client.namespace()));
            } else if !blocked.is_empty() {
                policies.push(NetworkPolicy::block_peers(
                    node,
                    pod,
                    &blocked,
                    self.client.namespace(),
                ));
            }
        }
        let names: BTreeSet<String> = policies.iter().map(|policy| policy.name.clone()).collect();
        if !policies.is_empty() {
            let list = policy::to_json_list(&policies);
            // Record the names first, because a failed call may still have created some policies.
            self.applied_policies.extend(names.iter().cloned());
            self.client.modify(&["apply", "-f", "-"], Some(&list))?;
        }
        let obsolete: Vec<String> = self.applied_policies.difference(&names).cloned().collect();
        if !obsolete.is_empty() {
            let mut command = vec!["delete", "networkpolicies", "--ignore-not-found"];
            command.extend(obsolete.iter().map(String::as_str));
            self.client.modify(&command, None)?;
            self.applied_policies = names;
        }
        Ok(())
    }

    /// Sends SIGKILL to the node process from inside its pod.
    fn kill_process(&self, pod: &str) -> anyhow::Result<()> {
        match self
            .client
            .run_script(pod, &format!("{PID_OF_NODE} && kill -KILL \"$p\""))
        {
            // Exit code 137 means success: the container exited before the shell could return.
            Err(error) if !format!("{error:#}").contains(CONTAINER_KILLED) => {
                Err(error.context(format!("cannot kill {pod}")))
            }
            _ => Ok(()),
        }
    }

    /// Saves the panics from the logs of `nodes` before their pods are deleted.
    fn save_panics(&mut self, nodes: &[String]) {
        if !self.can_read_logs {
            return;
        }
        for node in nodes {
            match self.pod(node).and_then(|pod| self.read_panics(node, pod)) {
                Ok(panics) => self.panics.extend(panics),
                Err(error) => {
                    eprintln!(
                        "warning: cannot check the log of node {node} for panics before deleting \
                         its pod: {error:#}"
                    );
                    self.unread_logs.insert(node.clone());
                }
            }
        }
    }

    fn wait_until_ready(&mut self, nodes: &[String]) -> anyhow::Result<()> {
        if self.client.dry_run() {
            return Ok(());
        }
        let deadline = Instant::now() + self.ready_timeout;
        loop {
            self.refresh()?;
            let not_ready: Vec<&str> = (nodes.iter().map(String::as_str))
                .filter(|node| self.pods.get(*node).is_none_or(|pod| !pod.ready))
                .collect();
            if not_ready.is_empty() {
                return Ok(());
            }
            ensure!(
                Instant::now() < deadline,
                "timed out after {} s waiting for the pods of {} to become ready; inspect them \
                 with `kubectl describe pod`",
                self.ready_timeout.as_secs(),
                not_ready.join(", ")
            );
            thread::sleep(READY_POLL_INTERVAL.min(self.ready_timeout / 10));
        }
    }
}

/// A shell command that sets `p` to the PID of the node process.
const PID_OF_NODE: &str = "p=$(pidof pacsvault-node)";

fn remove_managed_policies(client: &KubectlClient) -> anyhow::Result<Vec<String>> {
    let selector = format!("{}={}", MANAGED_BY_LABEL.0, MANAGED_BY_LABEL.1);
    let text = client.modify(
        &[
            "delete",
            "networkpolicies",
            "-l",
            &selector,
            "--ignore-not-found",
            "-o",
            "name",
        ],
        None,
    )?;
    Ok(text
        .lines()
        .map(str::to_owned)
        .filter(|line| !line.is_empty())
        .collect())
}

impl Driver for KubectlDriver {
    fn nodes(&self) -> Vec<NodeInfo> {
        self.pods
            .iter()
            .map(|(name, pod)| NodeInfo {
                name: name.clone(),
                site: pod.site.clone(),
            })
            .collect()
    }

    fn capabilities(&self) -> BTreeSet<Capability> {
        self.capabilities.clone()
    }

    fn kill(&mut self, nodes: &[String]) -> anyhow::Result<()> {
        let mut names = Vec::new();
        for node in nodes {
            names.push(self.pod(node)?.name.clone());
        }
        if names.is_empty() {
            return Ok(());
        }
        self.save_panics(nodes);
        self.down.extend(nodes.iter().cloned());
        if self.partition_blocker.is_none() {
            self.reconcile_policies()?;
        }
        if self.kill_mode() == KillMode::Immediate {
            names.iter().try_for_each(|name| self.kill_process(name))?;
        }
        let mut command = vec![
            "delete",
            "pods",
            "--grace-period=1",
            "--wait=false",
            "--ignore-not-found",
        ];
        command.extend(names.iter().map(String::as_str));
        self.client.modify(&command, None)?;
        Ok(())
    }

    /// Deleting a pod sends SIGTERM first. An immediate kill requires a signal from inside the pod.
    fn kill_mode(&self) -> KillMode {
        if self.capabilities.contains(&Capability::Pause) {
            KillMode::Immediate
        } else {
            KillMode::GracePeriod
        }
    }

    fn start(&mut self, nodes: &[String]) -> anyhow::Result<()> {
        for node in nodes {
            self.pod(node)?;
        }
        self.starting.extend(nodes.iter().cloned());
        self.down.retain(|node| !nodes.contains(node));
        if self.partition_blocker.is_none() {
            self.reconcile_policies()?;
        }
        self.wait_until_ready(nodes)?;
        self.starting.retain(|node| !nodes.contains(node));
        // The recreated pods have new addresses, which the active partitions must block.
        if self
            .blocked_peers
            .values()
            .any(|blocked| !blocked.is_empty())
        {
            self.reconcile_policies()
        } else {
            Ok(())
        }
    }

    fn pause(&mut self, nodes: &[String]) -> anyhow::Result<()> {
        if !self.capabilities.contains(&Capability::Pause) {
            bail!(
                "cannot {}: pacsvault-node cannot be signaled from inside its pod; set \
                 shareProcessNamespace: true in the pod spec, and use an image that contains sh \
                 and pidof",
                Capability::Pause
            );
        }
        // Record the nodes first, because a failed call may still have paused some of them.
        self.paused.extend(nodes.iter().cloned());
        self.signal(nodes, "STOP")
    }

    fn resume(&mut self, nodes: &[String]) -> anyhow::Result<()> {
        self.signal(nodes, "CONT")?;
        self.paused.retain(|node| !nodes.contains(node));
        self.restart_grace_until.extend(
            nodes
                .iter()
                .map(|node| (node.clone(), Instant::now() + PROBE_RESTART_GRACE)),
        );
        Ok(())
    }

    fn set_network_conditions(&mut self, conditions: &Conditions) -> anyhow::Result<()> {
        let blocked_peers =
            policy::peers_to_block(conditions, &self.pods.keys().cloned().collect())?;
        if let Some(reason) = self
            .partition_blocker
            .as_deref()
            .filter(|_| !blocked_peers.is_empty())
        {
            bail!("cannot {}: {reason}", Capability::Partition);
        }
        if blocked_peers.is_empty() && self.blocked_peers.is_empty() {
            return Ok(());
        }
        self.refresh()?;
        self.blocked_peers = blocked_peers;
        self.reconcile_policies()
    }

    fn panics(&self) -> anyhow::Result<Option<Vec<String>>> {
        if !self.can_read_logs {
            return Ok(None);
        }
        let mut panics = self.panics.clone();
        for (node, pod) in &self.pods {
            panics.extend(self.read_panics(node, pod)?);
        }
        // If a log could not be read, the absence of panics is not established.
        Ok((self.unread_logs.is_empty() || !panics.is_empty()).then_some(panics))
    }

    fn take_unexpected_exits(&mut self) -> anyhow::Result<Option<Vec<(String, String)>>> {
        if self.refreshed_at.elapsed() >= RESTART_POLL_INTERVAL
            && let Err(error) = self.refresh()
            && self.refreshed_at.elapsed() > POLL_FAILURE_GRACE
        {
            return Err(error);
        }
        Ok(Some(std::mem::take(&mut self.unexpected_exits)))
    }

    fn refresh_status(&mut self) -> anyhow::Result<()> {
        self.refresh()
    }
}

impl Drop for KubectlDriver {
    fn drop(&mut self) {
        let paused: Vec<String> = self.paused.iter().cloned().collect();
        if let Err(error) = self.signal(&paused, "CONT") {
            eprintln!(
                "error: {error:#}\nhint: the node stays paused until you run `pacsvault-chaos \
                 inject --clean` or delete its pod"
            );
        }
        // Delete by label, to include any policies that a failed call created.
        if !self.applied_policies.is_empty()
            && let Err(error) = remove_managed_policies(&self.client)
        {
            eprintln!(
                "error: cannot remove the NetworkPolicies: {error:#}\nhint: run `pacsvault-chaos \
                 inject --clean --namespace {}`",
                self.client.namespace()
            );
        }
    }
}
