//! A cluster on this machine, whose nodes are enrolled as in production when they first start.
//!
//! The directory `pki` keeps a copy of the CA and of all keys, with which tests act as any client or
//! attacker.
//!
//! # Invariants
//!
//! - Dropping the cluster kills every node that it started, by PID.
//! - If this process exits without dropping the cluster, even through SIGKILL, a [`CleanupGuard`]
//!   kills the nodes.
//! - A keyboard interrupt does not reach the nodes.

use std::{
    collections::BTreeSet,
    fs,
    net::IpAddr,
    path::{Path, PathBuf},
    process::{Child, Command},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, bail};
use serde_json::Value;
use toml::{Table, toml};

use crate::{
    cleanup_guard::CleanupGuard,
    ports::free_ports,
    process::{
        client_command, cpu_seconds, output, resident_bytes, send_signal, spawn_server,
        wait_for_exit,
    },
};

const CREATE_TIMEOUT: Duration = Duration::from_secs(90);

/// The network addresses of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeAddresses {
    /// The `ip:port` on which the node listens.
    pub bind: String,
    /// The `ip:port` of the operations endpoint.
    pub ops: String,
    /// The source address of the node's outgoing connections.
    pub source: Option<IpAddr>,
}

/// The description of a node to create.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeSpec {
    /// The node name, such as `a1`.
    pub name: String,
    /// The site name, such as `a`.
    pub site: String,
    /// The addresses to use. If `None`, the node listens on free loopback ports.
    pub addresses: Option<NodeAddresses>,
}

/// A configured node, and its process if it is running.
pub struct Node {
    /// The node name, such as `a1`.
    pub name: String,
    /// The site name, such as `a`.
    pub site: String,
    /// The gRPC address.
    pub address: String,
    /// The address of the operations endpoint.
    pub ops: String,
    /// The root directory of the node's host, which also contains `data` and the disks.
    pub dir: PathBuf,
    /// The configuration file, which exists once the node is enrolled.
    pub config_path: PathBuf,
    pub log_path: PathBuf,
    /// The directories of the volumes, relative to `dir`. A node without any is a witness.
    pub disks: Vec<String>,
    /// The capacity of each volume.
    pub capacity: String,
    /// Whether the node is enrolled without the keyring.
    pub without_keys: bool,
    /// The other local settings with which the node is enrolled.
    settings: Table,
    /// Overrides the cluster's binary directory for this node. Upgrade tests use it to mix
    /// releases.
    pub bin_dir: Option<PathBuf>,
    /// Environment variables that the node receives in addition to those of this process.
    pub environment: Vec<(String, String)>,
    child: Option<Child>,
}

impl Node {
    /// Returns the directory of the node's certificates and keys.
    pub fn keys_dir(&self) -> PathBuf {
        self.config_path.with_extension("")
    }

    /// Prepares the disks and the settings, and returns the options of the enrollment that name them.
    pub fn host_options(&self) -> anyhow::Result<Vec<String>> {
        let path = |name: &str| self.dir.join(name).display().to_string();
        let mut options = vec![
            format!("--root={}", self.dir.display()),
            format!("--name={}", self.name),
            "--address=127.0.0.1".to_owned(),
            format!("--settings={}", path("settings.toml")),
        ];
        let mut volumes = Vec::new();
        for disk in &self.disks {
            fs::create_dir_all(path(disk))?;
            options.push(format!("--disk={}", path(disk)));
            volumes.push(toml! {
                path = (path(disk))
                capacity = (self.capacity.as_str())
            });
        }
        let mut settings = self.settings.clone();
        settings.extend(toml! {
            data_dir = (path("data"))
            listen = (self.address.as_str())
            advertise = (self.address.as_str())
            ops_listen = (self.ops.as_str())
            volumes = volumes
        });
        fs::write(path("settings.toml"), settings.to_string())?;
        Ok(options)
    }
}

/// A set of nodes in one or more sites. Each node runs as a separate process.
pub struct Cluster {
    /// The directory that contains the binaries.
    pub bin_dir: PathBuf,
    /// The directory that contains all certificates, configuration files, data and logs.
    pub dir: PathBuf,
    /// All nodes, in the order in which they were added.
    pub nodes: Vec<Node>,
    /// The administration directory of `cluster create`.
    pub admin_dir: PathBuf,
    /// The options of `cluster create`. By default, a cluster of any size has the profiles of the
    /// standard topology and the development policy.
    pub create_options: &'static str,
    /// The documents that [`Cluster::apply_initial_settings`] applies.
    initial_settings: Vec<String>,
    cleanup_guard: CleanupGuard,
}

/// The resources that the running nodes of a cluster have used since they started.
#[derive(Debug, Clone, Copy)]
pub struct ResourceUsage {
    /// User and system CPU time.
    pub cpu_seconds: f64,
    /// The number of bytes written to disk.
    pub written_bytes: u64,
}

/// Pairs each node with its addresses. A node that specifies none gets free loopback ports.
fn assign_addresses(specs: &[NodeSpec]) -> anyhow::Result<Vec<(&NodeSpec, NodeAddresses)>> {
    let ports = free_ports(specs.len() * 2)?;
    let pairs = specs.iter().zip(ports.as_chunks::<2>().0);
    let loopback_addresses = |ports: &[u16]| {
        let [bind, ops] = [0, 1].map(|index| format!("127.0.0.1:{}", ports[index]));
        NodeAddresses {
            bind,
            ops,
            source: None,
        }
    };
    Ok(pairs
        .map(|(spec, ports)| {
            (
                spec,
                spec.addresses
                    .clone()
                    .unwrap_or_else(|| loopback_addresses(ports)),
            )
        })
        .collect())
}

impl Cluster {
    /// Creates the keys and the client certificates of a cluster in `dir`, without enrolling any
    /// node. Any existing content of `dir` is deleted.
    pub fn prepare(
        bin_dir: &Path,
        dir: &Path,
        site_count: usize,
        nodes_per_site: usize,
    ) -> anyhow::Result<Self> {
        let positions = (1..=nodes_per_site).flat_map(|number| {
            ('a'..='z')
                .take(site_count)
                .map(move |letter| (letter, number))
        });
        let new_spec = |(site, number)| NodeSpec {
            name: format!("{site}{number}"),
            site: String::from(site),
            addresses: None,
        };
        Self::prepare_with_nodes(bin_dir, dir, &positions.map(new_spec).collect::<Vec<_>>())
    }

    /// Like [`Self::prepare`], but with an explicit list of nodes.
    pub fn prepare_with_nodes(
        bin_dir: &Path,
        dir: &Path,
        specs: &[NodeSpec],
    ) -> anyhow::Result<Self> {
        if dir.exists() {
            fs::remove_dir_all(dir).with_context(|| format!("cannot empty {}", dir.display()))?;
        }
        fs::create_dir_all(dir)?;
        // The cleanup guard identifies nodes by this path, so it must not depend on the working
        // directory.
        let dir = &std::path::absolute(dir)?;
        let mut cluster = Self {
            bin_dir: bin_dir.to_path_buf(),
            dir: dir.to_path_buf(),
            nodes: Vec::new(),
            admin_dir: dir.join("admin"),
            create_options: "--sites=2,2,2 --development-policy",
            initial_settings: Vec::new(),
            cleanup_guard: CleanupGuard::for_cluster(dir)?,
        };
        output(
            client_command(bin_dir.join("pacsvault"))
                .args(["security", "pki", "init"])
                .arg(cluster.pki_dir()),
        )?;
        let mut export = client_command(bin_dir.join("pacsvault"));
        export
            .args(["security", "key", "export", "--keyring"])
            .arg(cluster.pki_dir().join("keyring.toml"));
        output(export.arg("--out").arg(dir.join("shares")))?;
        cluster.issue_certificate(&cluster.pki_dir(), "operator", "admin")?;
        cluster.issue_certificate(&cluster.pki_dir(), "gateway", "demo")?;
        cluster.issue_certificate(&cluster.pki_dir(), "backup", "main")?;
        // For the TLS listeners of gateways and of other software.
        cluster.issue_certificate(&cluster.pki_dir(), "node", "server")?;
        for (spec, addresses) in assign_addresses(specs)? {
            cluster.describe_node(spec, addresses)?;
        }
        cluster.write_client_config("operator-admin", "admin.toml")?;
        cluster.write_client_config("gateway-demo", "client.toml")?;
        cluster.write_client_config("backup-main", "backup.toml")?;
        Ok(cluster)
    }

    pub fn pki_dir(&self) -> PathBuf {
        self.dir.join("pki")
    }

    /// Issues a certificate for localhost from the CA in the directory `pki`, and writes it there
    /// as `<role>-<name>.pem` and `<role>-<name>.key`.
    pub fn issue_certificate(&self, pki: &Path, role: &str, name: &str) -> anyhow::Result<()> {
        let mut command = client_command(self.bin_dir.join("pacsvault"));
        command
            .args(["security", "pki", "issue"])
            .arg(pki)
            .args(["--role", role, name]);
        output(command.args(["--host", "127.0.0.1", "--host", "localhost"])).map(drop)
    }

    /// Adds a node to `self.nodes`, with the capacity of the first one.
    fn describe_node(&mut self, spec: &NodeSpec, addresses: NodeAddresses) -> anyhow::Result<()> {
        let dir = self.dir.join(&spec.name);
        fs::create_dir_all(&dir)?;
        let capacity = self.nodes.first().map_or("16GiB", |node| &node.capacity);
        self.nodes.push(Node {
            name: spec.name.clone(),
            site: spec.site.clone(),
            address: addresses.bind,
            ops: addresses.ops,
            config_path: dir.join("etc/pacsvault/node.toml"),
            log_path: dir.join("node.log"),
            dir,
            disks: vec!["volume".to_owned()],
            capacity: capacity.to_owned(),
            without_keys: false,
            settings: addresses.source.map_or_else(Table::new, |source| {
                toml! { network = {source = (source.to_string())} }
            }),
            bin_dir: None,
            environment: Vec::new(),
            child: None,
        });
        Ok(())
    }

    /// Returns the named node.
    ///
    /// # Panics
    /// Panics if there is no such node.
    pub fn node_mut(&mut self, name: &str) -> &mut Node {
        let node = self.nodes.iter_mut().find(|node| node.name == name);
        node.expect("the node belongs to this cluster")
    }

    /// Enrolls a node with a join token. If there is no cluster yet, creates it on that node instead,
    /// which also starts the node.
    pub fn enroll(&mut self, name: &str) -> anyhow::Result<()> {
        let node = self.node_mut(name);
        let options = node.host_options()?;
        let role = if node.disks.is_empty() {
            "witness"
        } else {
            "node"
        };
        let mut holder = vec![format!("{role}@{}", node.site)];
        holder.extend(node.without_keys.then(|| "--without-keys".to_owned()));
        if self.admin_dir.join("config.toml").exists() {
            let mut command = self.enrolled_admin();
            let issued = output(
                command
                    .args(["cluster", "host", "token", "--json"])
                    .args(holder),
            )?;
            let issued: Value = serde_json::from_str(&issued)?;
            let token = issued["token"].as_str().context("no token")?;
            let mut command = client_command(self.bin_dir.join("pacsvault"));
            output(
                command
                    .args(["cluster", "host", "join", token])
                    .args(options),
            )?;
        } else {
            self.create(name, options)?;
        }
        let keys_dir = self.node_mut(name).keys_dir();
        for extension in ["pem", "key"] {
            let copy = self.pki_dir().join(format!("node-{name}.{extension}"));
            fs::copy(keys_dir.join("host").with_extension(extension), copy)?;
        }
        Ok(())
    }

    fn create(&mut self, name: &str, host_options: Vec<String>) -> anyhow::Result<()> {
        if !self.admin_dir.exists() {
            fs::create_dir(&self.admin_dir)?;
            let mut copy = Command::new("cp");
            output(
                copy.current_dir(&self.dir)
                    .args(["-a", "pki", "shares"])
                    .arg(&self.admin_dir),
            )?;
        }
        let node = self.node_mut(name);
        let (site, config_path) = (node.site.clone(), node.config_path.clone());
        let mut command = client_command(self.bin_dir.join("pacsvault"));
        command.args(["cluster", "create", "--site", &site, "--out"]);
        command.arg(&self.admin_dir).args(host_options);
        command.args(self.create_options.split(' '));
        let creation = thread::spawn(move || output(&mut command));
        let is_configured = || Ok(config_path.exists() || creation.is_finished());
        self.wait_until(
            CREATE_TIMEOUT,
            "the first node's configuration",
            is_configured,
        )?;
        if config_path.exists() {
            self.spawn(|node| node.name == name)?;
        }
        self.wait_until(CREATE_TIMEOUT, "`cluster create`", || {
            Ok(creation.is_finished())
        })?;
        creation
            .join()
            .expect("the thread does not panic")
            .map(drop)
    }

    /// Returns the name for the next node of `site`. Stopped and wiped nodes keep their numbers.
    fn next_node_name(&self, site: &str) -> String {
        format!(
            "{site}{}",
            self.nodes.iter().filter(|node| node.site == site).count() + 1
        )
    }

    /// Describes a new node in `site` and returns its name. The node joins the cluster when it is
    /// started.
    pub fn add_node(&mut self, site: &str) -> anyhow::Result<String> {
        let spec = NodeSpec {
            name: self.next_node_name(site),
            site: site.to_owned(),
            addresses: None,
        };
        for (spec, addresses) in assign_addresses(std::slice::from_ref(&spec))? {
            self.describe_node(spec, addresses)?;
        }
        Ok(spec.name)
    }

    /// Adds the settings in `text` to the configuration of every node.
    pub fn append_config(&mut self, text: &str) -> anyhow::Result<()> {
        let added: Table = text.parse()?;
        for node in &mut self.nodes {
            node.settings.extend(added.clone());
            if node.config_path.exists() {
                let mut config: Table = fs::read_to_string(&node.config_path)?.parse()?;
                config.extend(added.clone());
                fs::write(&node.config_path, config.to_string())?;
            }
        }
        Ok(())
    }

    /// Sets the recovery window of every node.
    pub fn set_recovery_window(&mut self, window: &str) -> anyhow::Result<()> {
        self.append_config(&format!("recovery_window = \"{window}\""))
    }

    /// Sets the capacity of every volume. Call this before the nodes first start.
    pub fn set_volume_capacity(&mut self, capacity: &str) {
        for node in &mut self.nodes {
            capacity.clone_into(&mut node.capacity);
        }
    }

    /// Deletes all files of a stopped node except its log, as if its machine had been replaced.
    pub fn wipe(&mut self, name: &str) -> anyhow::Result<()> {
        let node = self.node_mut(name);
        if node.child.is_some() {
            bail!("node {name} is still running");
        }
        for entry in fs::read_dir(&node.dir)? {
            let path = entry?.path();
            if path.is_dir() {
                fs::remove_dir_all(&path)?;
            }
        }
        Ok(())
    }

    /// Returns the endpoints for clients. As in production, these are one node of each site. A
    /// cluster with fewer than three sites lists all its nodes.
    pub fn seeds(&self) -> Vec<String> {
        let mut sites = BTreeSet::new();
        let mut seeds: Vec<&Node> = self
            .nodes
            .iter()
            .filter(|node| sites.insert(&node.site))
            .collect();
        if seeds.len() < 3 {
            seeds = self.nodes.iter().collect();
        }
        seeds.iter().map(|node| node.address.clone()).collect()
    }

    fn write_client_config(&self, certificate: &str, file: &str) -> anyhow::Result<()> {
        let text = format!(
            "endpoints = {:?}\nca = \"pki/ca.pem\"\ncert = \"pki/{certificate}.pem\"\nkey = \
             \"pki/{certificate}.key\"\n",
            self.seeds()
        );
        Ok(fs::write(self.dir.join(file), text)?)
    }

    /// Returns a `pacsvault` command that uses the gateway certificate.
    pub fn client(&self) -> Command {
        self.cli("client.toml")
    }

    /// Returns a `pacsvault` command that uses the operator certificate.
    pub fn admin(&self) -> Command {
        self.cli("admin.toml")
    }

    /// Like [`Self::admin`], but with the files of `cluster create`, which include no keyring.
    pub fn enrolled_admin(&self) -> Command {
        self.cli(self.admin_dir.join("config.toml"))
    }

    /// Returns a `pacsvault` command that uses the backup certificate.
    pub fn backup(&self) -> Command {
        self.cli("backup.toml")
    }

    fn cli(&self, config: impl AsRef<Path>) -> Command {
        let mut command = client_command(self.bin_dir.join("pacsvault"));
        command.env("PACSVAULT_CONFIG", self.dir.join(config));
        command
    }

    /// Starts every node that matches `filter` and is not already running. New and wiped nodes are
    /// enrolled first.
    pub fn start(&mut self, filter: impl Fn(&Node) -> bool) -> anyhow::Result<()> {
        for index in 0..self.nodes.len() {
            let node = &self.nodes[index];
            if filter(node) && !node.config_path.exists() {
                self.enroll(&node.name.clone())?;
            }
        }
        self.spawn(filter)
    }

    fn spawn(&mut self, filter: impl Fn(&Node) -> bool) -> anyhow::Result<()> {
        let bin_dir = self.bin_dir.clone();
        for node in self
            .nodes
            .iter_mut()
            .filter(|node| filter(node) && node.child.is_none())
        {
            let mut command = Command::new(
                node.bin_dir
                    .as_ref()
                    .unwrap_or(&bin_dir)
                    .join("pacsvault-node"),
            );
            command.envs(node.environment.iter().map(|(name, value)| (name, value)));
            let child = spawn_server(command, &node.config_path, &node.log_path);
            node.child = Some(child.with_context(|| format!("cannot start node {}", node.name))?);
        }
        Ok(())
    }

    /// Kills the nodes that match `filter` and returns their names. All of them receive SIGKILL
    /// before this method waits for any, so that they fail nearly simultaneously.
    pub fn kill(&mut self, filter: impl Fn(&Node) -> bool) -> anyhow::Result<Vec<String>> {
        let mut victims: Vec<&mut Node> = self
            .nodes
            .iter_mut()
            .filter(|node| filter(node) && node.child.is_some())
            .collect();
        for node in &mut victims {
            if let Some(child) = &mut node.child {
                child.kill()?;
            }
        }
        for node in &mut victims {
            if let Some(mut child) = node.child.take() {
                child.wait()?;
            }
        }
        Ok(victims.iter().map(|node| node.name.clone()).collect())
    }

    /// Sends a signal, such as `STOP`, to each running node that matches `filter`.
    pub fn signal(&self, signal: &str, filter: impl Fn(&Node) -> bool) -> anyhow::Result<()> {
        for node in self.nodes.iter().filter(|node| filter(node)) {
            if let Some(child) = &node.child {
                send_signal(child.id(), signal)?;
            }
        }
        Ok(())
    }

    /// Sends SIGTERM to the nodes that match `filter` and waits for them to exit. Returns the name
    /// and exit status of each node that exited unsuccessfully, because it had already crashed or
    /// could not shut down cleanly.
    ///
    /// # Errors
    /// Fails if a node is still running after `timeout`.
    pub fn stop(
        &mut self,
        timeout: Duration,
        filter: impl Fn(&Node) -> bool,
    ) -> anyhow::Result<Vec<(String, std::process::ExitStatus)>> {
        self.signal("TERM", &filter)?;
        let started_at = Instant::now();
        let mut unclean = Vec::new();
        for node in self.nodes.iter_mut().filter(|node| filter(node)) {
            let Some(child) = &mut node.child else {
                continue;
            };
            let status = wait_for_exit(child, timeout.saturating_sub(started_at.elapsed()))?
                .with_context(|| {
                    format!(
                        "node {} did not stop within {} s of SIGTERM",
                        node.name,
                        timeout.as_secs()
                    )
                })?;
            node.child = None;
            if !status.success() {
                unclean.push((node.name.clone(), status));
            }
        }
        Ok(unclean)
    }

    /// Returns the name and exit status of each node that has exited on its own, and marks those
    /// nodes as stopped.
    pub fn reap(&mut self) -> anyhow::Result<Vec<(String, std::process::ExitStatus)>> {
        let mut exited = Vec::new();
        for node in &mut self.nodes {
            if let Some(child) = &mut node.child
                && let Some(status) = child.try_wait()?
            {
                exited.push((node.name.clone(), status));
                node.child = None;
            }
        }
        Ok(exited)
    }

    /// Waits as [`Self::wait_until_ready`] does, and applies the initial settings.
    pub fn initialize(&self) -> anyhow::Result<()> {
        self.wait_until_ready()?;
        self.apply_initial_settings()
    }

    /// Adds a TOML document to the cluster configuration that follows the initialization.
    pub fn add_settings(&mut self, document: &str) {
        self.initial_settings.push(document.to_owned());
    }

    pub fn apply_initial_settings(&self) -> anyhow::Result<()> {
        self.initial_settings
            .iter()
            .try_for_each(|document| self.configure(document))
    }

    /// Applies a TOML document to the configuration of the running cluster, and removes nothing.
    pub fn configure(&self, document: &str) -> anyhow::Result<()> {
        if document.is_empty() {
            return Ok(());
        }
        let mut paths = (0_u32..).map(|number| self.dir.join(format!("settings-{number}.toml")));
        let path = paths
            .find(|path| !path.exists())
            .context("no unused file name")?;
        fs::write(&path, document)?;
        output(
            self.admin()
                .args(["cluster", "config", "apply", "--yes"])
                .arg(path),
        )
        .map(drop)
    }

    /// Waits until every node is up, a leader is elected, and the cluster has enough voters: five
    /// if it has at least five nodes, and otherwise one for each node, up to three.
    pub fn wait_until_ready(&self) -> anyhow::Result<()> {
        let node_count = self.nodes.len();
        self.wait_until(
            Duration::from_secs(90),
            "all nodes to be up and enough voters to be promoted",
            || {
                let Ok(status) = self.status() else {
                    return Ok(false);
                };
                let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
                // Check the layout state too, because repair treats a node as unavailable while the
                // layout marks it as suspect.
                let up = nodes
                    .iter()
                    .filter(|node| node["state"] == "up" && node["layout_state"] == "up")
                    .count();
                let voters = nodes
                    .iter()
                    .filter(|node| node["role"] == "voter" || node["role"] == "leader")
                    .count();
                let min_voters = if node_count >= 5 {
                    5
                } else {
                    node_count.min(3)
                };
                Ok(up == node_count && voters >= min_voters && status["leader"].is_string())
            },
        )
    }

    /// Returns the output of `pacsvault status --json`, even if the cluster is not healthy.
    pub fn status(&self) -> anyhow::Result<Value> {
        self.json_report("status")
    }

    /// Returns the output of `pacsvault health --json`, even if the cluster is not healthy.
    pub fn health(&self) -> anyhow::Result<Value> {
        self.json_report("health")
    }

    fn json_report(&self, command: &str) -> anyhow::Result<Value> {
        let result = self.admin().args([command, "--json"]).output()?;
        serde_json::from_slice(&result.stdout).with_context(|| {
            let stderr = String::from_utf8_lossy(&result.stderr);
            format!("`pacsvault {command}` printed no report: {stderr}")
        })
    }

    /// Returns the site and the name of the current leader.
    pub fn leader(&self) -> anyhow::Result<(String, String)> {
        let status = self.status()?;
        let name = status["leader"]
            .as_str()
            .context("no leader is known")?
            .to_owned();
        let node = self
            .nodes
            .iter()
            .find(|node| node.name == name)
            .context("the leader is not a node of this cluster")?;
        Ok((node.site.clone(), name))
    }

    /// Polls `done` until it returns true. `condition` describes the awaited state in the timeout
    /// error.
    ///
    /// # Errors
    /// Fails if `done` fails, if a node's log contains a fatal error, or if `timeout` expires.
    pub fn wait_until(
        &self,
        timeout: Duration,
        condition: &str,
        mut done: impl FnMut() -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        let started_at = Instant::now();
        while !done()? {
            for node in &self.nodes {
                let log = fs::read_to_string(&node.log_path).unwrap_or_default();
                if let Some(line) = log
                    .lines()
                    .rev()
                    .find(|line| line.contains("cannot run the node"))
                {
                    bail!("node {}: {line}", node.name);
                }
            }
            if started_at.elapsed() > timeout {
                bail!(
                    "timed out after {} s waiting for {condition}; logs are in {}",
                    timeout.as_secs(),
                    self.dir.display()
                );
            }
            thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }

    /// Returns the total resource usage of all running nodes.
    pub fn resource_usage(&self) -> ResourceUsage {
        let mut seconds = 0.0;
        let mut written_bytes = 0;
        for child in self.nodes.iter().filter_map(|node| node.child.as_ref()) {
            seconds += cpu_seconds(child.id());
            let io = fs::read_to_string(format!("/proc/{}/io", child.id())).unwrap_or_default();
            let line = io
                .lines()
                .find_map(|line| line.strip_prefix("write_bytes: "));
            written_bytes += line
                .and_then(|text| text.trim().parse::<u64>().ok())
                .unwrap_or(0);
        }
        ResourceUsage {
            cpu_seconds: seconds,
            written_bytes,
        }
    }

    /// Returns the resident memory, in bytes, of the node that uses the most.
    pub fn resident_bytes_max(&self) -> u64 {
        self.pids()
            .into_iter()
            .map(resident_bytes)
            .max()
            .unwrap_or(0)
    }

    /// Returns the PID of the named node, or `None` if it is not running.
    pub fn pid(&self, name: &str) -> Option<u32> {
        self.nodes
            .iter()
            .find(|node| node.name == name)?
            .child
            .as_ref()
            .map(Child::id)
    }

    /// Returns the PIDs of all running nodes.
    pub fn pids(&self) -> Vec<u32> {
        self.nodes
            .iter()
            .filter_map(|node| node.child.as_ref())
            .map(Child::id)
            .collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // If a node cannot be killed here, the cleanup guard stays armed and tries again.
        if self.kill(|_| true).is_ok() {
            self.cleanup_guard.disarm();
        }
    }
}
