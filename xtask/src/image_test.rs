//! Tests the container image on three sites with two containers each, where each site has its own
//! network. The test disconnects one site and reads all data back. It uses the same configuration,
//! names and certificates as the Kubernetes manifests.
//!
//! # Invariants
//!
//! Containers, networks and volumes left by an earlier run are removed first. Those of this run are
//! removed when it ends, even if it fails.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::OnceLock,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use serde_json::Value;

use crate::{build::Build, prerequisites, tools};

const SITES: [&str; 3] = ["a", "b", "c"];
const NODES_PER_SITE: usize = 2;
/// The time limit for the cluster to become healthy, which normally takes seconds.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(180);
/// The `podman run` options of every container. As in Kubernetes, a container can write only to its
/// volumes. The resource limits are low enough for any host to allow them.
const CONTAINER_OPTIONS: [&str; 7] = [
    "--read-only",
    "--cap-drop=all",
    "--security-opt=no-new-privileges",
    "--ulimit=nofile=4096:4096",
    "--ulimit=nproc=4096:4096",
    "--env=PACSVAULT_CA=/certificates/ca.pem",
    "--env=PACSVAULT_NODE_CONFIG=/config/node.toml",
];

struct Node {
    name: String,
    site: &'static str,
    address: String,
}

fn network_name(site: &str) -> String {
    format!("pacsvault-test-{site}")
}

/// The OCI runtime to use instead of podman's default. It is set only if the default fails.
static RUNTIME_OVERRIDE: OnceLock<&str> = OnceLock::new();

fn podman_command() -> Command {
    let mut command = Command::new("podman");
    command.args(
        RUNTIME_OVERRIDE
            .get()
            .iter()
            .flat_map(|runtime| ["--runtime", runtime]),
    );
    command
}

fn podman(arguments: &[&str]) -> anyhow::Result<String> {
    tools::output(podman_command().args(arguments))
}

/// Checks that this machine can run a container. Falls back to `runc`, which supports more host
/// configurations.
fn probe_runtime() -> anyhow::Result<()> {
    let run_container = || {
        tools::output(
            podman_command()
                .args(["run", "--rm"])
                .args(CONTAINER_OPTIONS)
                .args([&*tools::image_name(), "--version"]),
        )
    };
    run_container().map(drop).or_else(|error| {
        if !tools::on_path("runc") || RUNTIME_OVERRIDE.set("runc").is_err() {
            return Err(error);
        }
        run_container().map(drop)
    })
}

/// The containers under test. They are removed on drop.
struct ContainerCluster {
    nodes: Vec<Node>,
    /// The directory for certificates and test studies.
    dir: PathBuf,
}

impl Drop for ContainerCluster {
    fn drop(&mut self) {
        remove_resources(&self.nodes);
    }
}

/// Removes the containers, volumes and networks of the test. Errors are ignored because these may
/// not exist.
fn remove_resources(nodes: &[Node]) {
    for node in nodes {
        let _ = podman(&["rm", "--force", "--ignore", "--time", "0", &node.name]);
        let _ = podman(&[
            "volume",
            "rm",
            "--force",
            &format!("{}-data", node.name),
            &format!("{}-1", node.name),
        ]);
    }
    for site in SITES {
        let _ = podman(&["network", "rm", "--force", &network_name(site)]);
    }
}

/// Stores a study, disconnects a site, reads and writes without it, and reconnects it.
pub fn run() -> anyhow::Result<()> {
    if let Err(error) = probe_runtime() {
        return prerequisites::skip(
            "the image test",
            &format!("podman cannot run containers here: {error:#}"),
        );
    }
    let started_at = Instant::now();
    let report = |step: &str| println!("{:6.1} s  {step}", started_at.elapsed().as_secs_f64());
    let cluster = ContainerCluster::start(tools::target_dir().join("image/test"))?;
    // Initialize twice, because Kubernetes may run the init Job more than once.
    for _ in 0..2 {
        tools::run(cluster.client("operator").args([
            "cluster",
            "init",
            "--development-policy",
            "--if-not-exists",
            "--sites",
            "2,2,2",
        ]))?;
    }
    cluster.wait_until_healthy()?;
    report("Initialized a cluster of six nodes on three networks");
    cluster.store_study("1")?;
    report("Stored a study");
    let (disconnected, connected): (Vec<&Node>, Vec<&Node>) =
        cluster.nodes.iter().partition(|node| node.site == SITES[0]);
    for node in &disconnected {
        podman(&[
            "network",
            "disconnect",
            "--force",
            &network_name(node.site),
            &node.name,
        ])?;
    }
    cluster.verify_study("1")?;
    report("Disconnected site a and read the study back");
    cluster.store_study("2")?;
    report("Stored a second study without site a");
    for node in &disconnected {
        podman(&[
            "network",
            "connect",
            "--ip",
            &node.address,
            &network_name(node.site),
            &node.name,
        ])?;
    }
    cluster.wait_until_healthy()?;
    cluster.verify_study("1")?;
    cluster.verify_study("2")?;
    // Check that an operator can run the CLI inside a container, as with `kubectl exec`.
    podman(&["exec", &connected[0].name, "pacsvault", "health", "--wait"])?;
    report("Reconnected site a and read both studies back");
    Ok(())
}

impl ContainerCluster {
    /// Creates the networks and certificates, and starts the nodes.
    fn start(dir: PathBuf) -> anyhow::Result<Self> {
        let mut cluster = Self {
            nodes: Vec::new(),
            dir,
        };
        for site in SITES {
            for ordinal in 0..NODES_PER_SITE {
                cluster.nodes.push(Node {
                    name: format!("pacsvault-{site}-{ordinal}"),
                    site,
                    address: String::new(),
                });
            }
        }
        remove_resources(&cluster.nodes);
        for site in SITES {
            podman(&["network", "create", &network_name(site)])?;
            let inspection: Value =
                serde_json::from_str(&podman(&["network", "inspect", &network_name(site)])?)?;
            let subnet = inspection[0]["subnets"][0]["subnet"]
                .as_str()
                .context("the network has no subnet")?;
            let (prefix, _) = subnet.rsplit_once('.').context("the subnet is not IPv4")?;
            for (node, host) in cluster
                .nodes
                .iter_mut()
                .filter(|node| node.site == site)
                .zip(10..)
            {
                node.address = format!("{prefix}.{host}");
            }
        }
        cluster.write_certificates()?;
        for node in &cluster.nodes {
            cluster.start_node(node)?;
        }
        Ok(cluster)
    }

    /// Writes the Secrets that `pacsvault pki secrets` prints, with one directory for each Secret,
    /// as Kubernetes mounts them.
    fn write_certificates(&self) -> anyhow::Result<()> {
        let mut command = Command::new(Build::Distribution.bin_dir().join("pacsvault"));
        command
            .args(["pki", "secrets", "--nodes", "a=2,b=2,c=2"])
            .arg(self.dir.join("pki"));
        let list: Value = serde_json::from_str(&tools::output(&mut command)?)?;
        for secret in list["items"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|item| item["kind"] == "Secret")
        {
            let dir = self.dir.join(
                secret["metadata"]["name"]
                    .as_str()
                    .context("a Secret without a name")?,
            );
            fs::create_dir_all(&dir)?;
            for (name, text) in secret["stringData"].as_object().into_iter().flatten() {
                fs::write(dir.join(name), text.as_str().unwrap_or_default())?;
            }
        }
        Ok(())
    }

    fn endpoints(&self) -> String {
        let first_node_per_site = SITES
            .iter()
            .filter_map(|site| self.nodes.iter().find(|node| node.site == *site));
        first_node_per_site
            .map(|node| format!("{}:7400", node.address))
            .collect::<Vec<_>>()
            .join(",")
    }

    /// Starts a container with the environment variables that the StatefulSet sets for a pod.
    fn start_node(&self, node: &Node) -> anyhow::Result<()> {
        let name = node.name.as_str();
        let address = node.address.as_str();
        let mut command = podman_command();
        command.args([
            "run",
            "--detach",
            "--name",
            name,
            "--network",
            &*network_name(node.site),
            "--ip",
            address,
        ]);
        command.args(CONTAINER_OPTIONS);
        for (variable, value) in [
            ("NODE", name),
            ("SITE", node.site),
            ("ADVERTISE", &*format!("{address}:7400")),
            ("ENDPOINTS", &*self.endpoints()),
            ("CERT", &*format!("/certificates/{name}.pem")),
            ("KEY", &*format!("/certificates/{name}.key")),
        ] {
            command.arg(format!("--env=PACSVAULT_{variable}={value}"));
        }
        command.arg(format!(
            "--volume={}:/config:ro",
            tools::root().join("deploy/kubernetes/base").display()
        ));
        command.arg(format!(
            "--volume={}:/certificates:ro",
            self.dir.join("pacsvault-nodes").display()
        ));
        // The `U` option makes the image's user the owner of the volumes.
        command
            .arg(format!("--volume={name}-data:/data:U"))
            .arg(format!("--volume={name}-1:/volumes/1:U"));
        tools::output(command.arg(tools::image_name()))?;
        Ok(())
    }

    /// Returns a `pacsvault` command with the certificate of `role`. It runs on the host, which can
    /// reach all three networks.
    fn client(&self, role: &str) -> Command {
        let files = self.dir.join(format!("pacsvault-{role}"));
        let mut command = Command::new(Build::Distribution.bin_dir().join("pacsvault"));
        command.env("PACSVAULT_ENDPOINTS", self.endpoints());
        for (variable, name) in [
            ("PACSVAULT_CA", "ca.pem"),
            ("PACSVAULT_CERT", "cert.pem"),
            ("PACSVAULT_KEY", "key.pem"),
        ] {
            command.env(variable, files.join(name));
        }
        command
    }

    /// Waits until every node is up and five nodes are voters, so that the quorum survives the loss
    /// of any one site.
    fn wait_until_healthy(&self) -> anyhow::Result<()> {
        let started_at = Instant::now();
        loop {
            let output = tools::output(self.client("operator").args(["status", "--json"]));
            let is_healthy = |output: &String| {
                let status: Value = serde_json::from_str(output).unwrap_or_default();
                let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
                let voter_count = nodes
                    .iter()
                    .filter(|node| node["role"] == "voter" || node["role"] == "leader")
                    .count();
                voter_count == 5
                    && nodes.len() == self.nodes.len()
                    && nodes.iter().all(|node| node["state"] == "up")
            };
            if output.as_ref().is_ok_and(is_healthy) {
                return Ok(());
            }
            ensure!(
                started_at.elapsed() < HEALTH_TIMEOUT,
                "the cluster did not become healthy within {HEALTH_TIMEOUT:?}: {output:?}"
            );
            thread::sleep(Duration::from_millis(500));
        }
    }

    fn study_dir(&self, seed: &str) -> PathBuf {
        self.dir.join(format!("study-{seed}"))
    }

    fn store_study(&self, seed: &str) -> anyhow::Result<()> {
        let study = self.study_dir(seed);
        tools::output(
            self.client("gateway")
                .args(["study", "generate", "--slices", "20", "--seed", seed])
                .arg(&study),
        )?;
        tools::output(self.client("gateway").args(["study", "put"]).arg(&study))?;
        Ok(())
    }

    fn verify_study(&self, seed: &str) -> anyhow::Result<()> {
        let retrieved_dir = self.dir.join("back");
        let uid = format!("2.25.700000000000{seed}");
        tools::output(
            self.client("gateway")
                .args(["study", "get", &uid, "--out"])
                .arg(&retrieved_dir),
        )?;
        ensure!(
            read_dicom_files(&self.study_dir(seed))? == read_dicom_files(&retrieved_dir)?,
            "study {uid} differs from the stored files"
        );
        fs::remove_dir_all(retrieved_dir)?;
        Ok(())
    }
}

/// Returns the sorted contents of the DICOM files in `dir`, so that directories can be compared
/// regardless of file names.
fn read_dicom_files(dir: &Path) -> anyhow::Result<Vec<Vec<u8>>> {
    let files = tools::find_files(dir, "dcm")?;
    let mut contents = files
        .into_iter()
        .map(fs::read)
        .collect::<Result<Vec<_>, _>>()?;
    contents.sort();
    ensure!(!contents.is_empty(), "no DICOM files in {}", dir.display());
    Ok(contents)
}
