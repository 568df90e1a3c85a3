//! A driver for a cluster of processes on this machine.
//!
//! # Invariants
//!
//! - The test harness reaches every node without the emulated network, so network faults do not
//!   affect its observations.
//! - The name of a removed node is never reused.
//! - Dropping the driver stops all processes and removes all mounts.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use clap::ValueEnum;
use pacsvault_client::{Client, Config, Mode};
use pacsvault_harness::{Node, NodeSpec, output};
use pacsvault_model::layout::plan;
use pacsvault_runtime::inject::read_applied;
use pacsvault_testkit::{
    MANUAL_PACKING_CONFIG, TestCluster,
    checks::ExpectedContents,
    disk::{self, SmallDisk},
    inventory::Inventory,
    scenario::FAST_HEALING_CONFIG,
};
use rustix::process::{Pid, Resource, Rlimit, prlimit};

use super::{Capability, Driver, FaultSettings};
use crate::{
    limits::Limits,
    net::{Conditions, Host, ProxyNetwork, SiteLatency, Traffic},
    record::NodeInfo,
    topology::Topology,
};

/// The capacity of each volume. A run uses at most a third of it.
const VOLUME_CAPACITY: &str = "1GiB";
/// The size of the file system that is mounted for each volume in scenarios that fill a disk.
const SMALL_DISK_MIB: u32 = 640;
/// A setting that is appended to [`FAST_HEALING_CONFIG`], so that the voters of a site are replaced
/// during a long outage.
const VOTER_GRACE_CONFIG: &str = "voter_grace_period = \"15s\"\n";
/// The name of a node's fault injection file, which is next to its configuration file.
const INJECT_FILE: &str = "inject.json";
/// The number of spare addresses in each site of the emulated network, for nodes that are added
/// later.
const SPARE_HOSTS: usize = 8;
/// The extension of the directory that contains the copy of a node's Raft log and catalog.
const SNAPSHOT_EXTENSION: &str = "older";
/// The time that nodes have to shut down gracefully.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// The failure detection and repair settings of the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Timings {
    /// Detect failures and start repairs within seconds
    Fast,
    /// Use the defaults of `pacsvault-node`; recovery takes minutes, so runs must be longer
    Default,
}

impl Timings {
    /// Returns the cluster configuration in TOML.
    fn configuration(self) -> String {
        match self {
            Self::Fast => format!("{FAST_HEALING_CONFIG}{VOTER_GRACE_CONFIG}"),
            Self::Default => String::new(),
        }
    }

    /// Returns a description that lists all settings.
    pub fn describe(self) -> String {
        match self {
            Self::Fast => {
                let text = self.configuration();
                let settings: Vec<&str> = text.lines().filter(|line| line.contains('=')).collect();
                format!("fast: {}", settings.join(", "))
            }
            Self::Default => "pacsvault-node defaults".to_owned(),
        }
    }

    /// Returns the recovery time limits that correspond to these settings.
    pub fn limits(self) -> Limits {
        match self {
            Self::Fast => Limits::FAST,
            Self::Default => Limits::DEFAULT,
        }
    }
}

/// The configuration of a local cluster.
pub struct Options<'a> {
    pub topology: &'a Topology,
    /// The directory that contains the binaries.
    pub bin_dir: PathBuf,
    /// The parent directory of the cluster's directory and of the machine-wide lock.
    pub tmp_dir: PathBuf,
    /// The directory that contains the previous release's binaries, if the cluster starts on that
    /// release.
    pub previous_bin_dir: Option<PathBuf>,
    /// Whether to mount a small file system for each volume.
    pub small_disks: bool,
    pub timings: Timings,
    /// The latency of the emulated network, or `None` to let the processes connect directly.
    pub latency: Option<&'a SiteLatency>,
}

/// The driver for a cluster on this machine.
pub struct LocalDriver {
    /// The node processes and their directories.
    pub cluster: TestCluster,
    network: Option<ProxyNetwork>,
    /// The number of node addresses that the emulated network has for each site.
    max_nodes: BTreeMap<String, usize>,
    /// For each node with a small file system, the index of that file system in the test cluster's
    /// disks.
    small_disks: BTreeMap<String, usize>,
    removed: BTreeSet<String>,
    supports_injection: bool,
    started_on_previous_release: bool,
    timings: Timings,
    /// The original open file limit of each node whose file descriptors are exhausted.
    saved_file_limits: BTreeMap<String, u64>,
    /// The nodes that failed to shut down gracefully, with their exit status.
    unclean_exits: Vec<(String, String)>,
}

impl LocalDriver {
    /// Creates, starts and initializes the cluster.
    ///
    /// # Errors
    /// Fails if a binary is missing or the cluster does not start.
    pub fn start(options: &Options) -> anyhow::Result<Self> {
        let topology = options.topology;
        let tmp_dir = options
            .tmp_dir
            .to_str()
            .context("the path of the temporary directory is not valid UTF-8")?;
        let network = options
            .latency
            .map(|latency| ProxyNetwork::start(&hosts(topology), latency))
            .transpose()?;
        let names = topology
            .sites
            .iter()
            .flat_map(|(site, names)| names.iter().map(move |name| (site, name)));
        let node_spec = |(site, name): (&String, &String)| NodeSpec {
            name: name.clone(),
            site: site.clone(),
            witness: topology.witnesses.contains(site),
            addresses: network
                .as_ref()
                .map(|network| network.addresses(name).clone()),
        };
        let mut cluster = TestCluster::prepare_with_nodes(
            &options.bin_dir,
            tmp_dir,
            &names.map(node_spec).collect::<Vec<_>>(),
        )?;
        cluster.processes.set_volume_capacity(VOLUME_CAPACITY)?;
        cluster.processes.add_settings(MANUAL_PACKING_CONFIG);
        let mut driver = Self {
            cluster,
            network,
            max_nodes: topology
                .sites
                .iter()
                .map(|(site, nodes)| (site.clone(), nodes.len() + SPARE_HOSTS))
                .collect(),
            small_disks: BTreeMap::new(),
            removed: BTreeSet::new(),
            supports_injection: false,
            started_on_previous_release: options.previous_bin_dir.is_some(),
            timings: options.timings,
            unclean_exits: Vec::new(),
            saved_file_limits: BTreeMap::new(),
        };
        for name in topology.nodes() {
            match &options.previous_bin_dir {
                Some(previous) => driver.node_mut(&name)?.bin_dir = Some(previous.clone()),
                None => driver.configure_node(&name)?,
            }
        }
        for name in topology
            .storage_nodes()
            .iter()
            .filter(|_| options.small_disks)
        {
            driver.mount_small_disk(name)?;
        }
        driver.cluster.processes.start(|_| true)?;
        let storage_node_count = |(site, nodes): (&String, &Vec<String>)| {
            let is_storage_site = !topology.witnesses.contains(site);
            anyhow::Ok((site.parse()?, if is_storage_site { nodes.len() } else { 0 }))
        };
        let sites: Vec<_> = topology
            .sites
            .iter()
            .map(storage_node_count)
            .collect::<anyhow::Result<_>>()?;
        driver
            .cluster
            .initialize_with_profiles(&plan::defaults_for(&plan::Topology::with_nodes(sites)))?;
        driver
            .cluster
            .processes
            .configure(&driver.timings.configuration())?;
        driver.supports_injection = topology
            .nodes()
            .iter()
            .all(|name| driver.applied_faults(name).is_some());
        Ok(driver)
    }

    fn node_mut(&mut self, name: &str) -> anyhow::Result<&mut Node> {
        self.cluster
            .processes
            .nodes
            .iter_mut()
            .find(|node| node.name == name)
            .context("the node is not part of this cluster")
    }

    /// Configures the fault injection file of a node on the current release.
    fn configure_node(&mut self, name: &str) -> anyhow::Result<()> {
        let node = self.node_mut(name)?;
        let inject_file = node.config_path.with_file_name(INJECT_FILE);
        fs::write(&inject_file, "{}")?;
        node.environment.push((
            "PACSVAULT_INJECT".to_owned(),
            inject_file.display().to_string(),
        ));
        Ok(())
    }

    fn mount_small_disk(&mut self, name: &str) -> anyhow::Result<()> {
        let volume = self.node_dir(name)?.join("volume");
        let disk = SmallDisk::mount(&volume, SMALL_DISK_MIB).context(
            "cannot mount a small file system for the volume; this scenario requires root",
        )?;
        self.small_disks
            .insert(name.to_owned(), self.cluster.disks.len());
        self.cluster.disks.push(disk);
        Ok(())
    }

    fn node_dir(&self, name: &str) -> anyhow::Result<PathBuf> {
        let config = &self.cluster.node(name).config_path;
        Ok(config
            .parent()
            .context("the node's configuration file has no parent directory")?
            .to_path_buf())
    }

    /// Returns the fault injection settings that a node has acknowledged.
    fn applied_faults(&self, name: &str) -> Option<FaultSettings> {
        read_applied(
            &self
                .cluster
                .node(name)
                .config_path
                .with_file_name(INJECT_FILE),
        )
    }

    /// Returns a client that connects from `site` with a gateway certificate.
    ///
    /// # Errors
    /// Fails if the site has no client host or the certificates cannot be read.
    pub fn client(&self, topology: &Topology, site: &str, mode: Mode) -> anyhow::Result<Client> {
        let _runtime_guard = self.cluster.runtime.enter();
        let host = topology
            .clients
            .get(site)
            .context("the site has no clients")?;
        let (site_nodes, others): (Vec<&Node>, Vec<&Node>) = self
            .cluster
            .processes
            .nodes
            .iter()
            .partition(|node| node.site == site);
        Ok(Client::connect(Config {
            endpoints: site_nodes
                .into_iter()
                .chain(others)
                .map(|node| node.advertise.clone())
                .collect(),
            site: Some(site.parse()?),
            via_node: mode == Mode::ViaNode,
            source_address: self
                .network
                .as_ref()
                .and_then(|network| network.addresses(host).source),
            ..self.cluster.gateway_client_config()?
        })?)
    }

    /// Returns the kind of network, for the report.
    pub fn network_name(&self) -> &'static str {
        if self.network.is_some() {
            "proxy"
        } else {
            "direct"
        }
    }

    /// Shuts down the matching nodes gracefully, and records those that fail to do so.
    fn stop(&mut self, filter: impl Fn(&Node) -> bool) -> anyhow::Result<()> {
        let unclean = self.cluster.processes.stop(STOP_TIMEOUT, filter)?;
        let exits = unclean
            .into_iter()
            .map(|(name, status)| (name, format!("{status} during a graceful shutdown")));
        self.unclean_exits.extend(exits);
        Ok(())
    }

    fn signal(&self, signal: &str, nodes: &[String]) -> anyhow::Result<()> {
        self.cluster
            .processes
            .signal(signal, |node| nodes.contains(&node.name))
    }

    fn disk(&self, node: &str) -> anyhow::Result<&SmallDisk> {
        let index = self
            .small_disks
            .get(node)
            .with_context(|| format!("no small file system is mounted for node {node}"))?;
        self.cluster
            .disks
            .get(*index)
            .context("the node's small file system is not mounted")
    }
}

/// Parses the soft and the hard open file limit from `/proc/PID/limits`. A hard limit of `None`
/// means unlimited.
fn parse_open_file_limits(limits: &str) -> Option<(u64, Option<u64>)> {
    let line = limits
        .lines()
        .find_map(|line| line.strip_prefix("Max open files"))?;
    let mut words = line.split_whitespace();
    Some((words.next()?.parse().ok()?, words.next()?.parse().ok()))
}

/// Returns the lines of a log that report a panic. A thread can panic without changing the exit
/// status of its process, so the message that the standard library prints is the only evidence.
fn panic_lines(log: &str) -> impl Iterator<Item = &str> {
    log.lines().filter(|line| line.contains("panicked"))
}

/// Returns all hosts of the emulated network: the nodes, the spare hosts and the clients.
fn hosts(topology: &Topology) -> Vec<Host> {
    let mut hosts = Vec::new();
    for (site, nodes) in &topology.sites {
        let spare =
            (nodes.len() + 1..=nodes.len() + SPARE_HOSTS).map(|number| format!("{site}{number}"));
        let names = nodes
            .iter()
            .cloned()
            .chain(spare)
            .chain(topology.clients.get(site).cloned());
        hosts.extend(names.map(|name| Host {
            name,
            site: site.clone(),
        }));
    }
    hosts
}

impl Driver for LocalDriver {
    fn nodes(&self) -> Vec<NodeInfo> {
        let members = self
            .cluster
            .processes
            .nodes
            .iter()
            .filter(|node| !self.removed.contains(&node.name));
        members
            .map(|node| NodeInfo {
                name: node.name.clone(),
                site: node.site.clone(),
            })
            .collect()
    }

    fn capabilities(&self) -> BTreeSet<Capability> {
        let mut capabilities: BTreeSet<Capability> = [
            Capability::Kill,
            Capability::Pause,
            Capability::Corrupt,
            Capability::InspectVolumes,
            Capability::SlowReaders,
        ]
        .into();
        if self.small_disks.is_empty() {
            capabilities.extend([
                Capability::Wipe,
                Capability::Membership,
                Capability::HostFaults,
            ]);
        } else {
            capabilities.insert(Capability::FillDisk);
        }
        if self.network.is_some() {
            capabilities.extend([Capability::Partition, Capability::LinkFaults]);
        } else {
            capabilities.insert(Capability::ChangeAddress);
        }
        capabilities.extend(self.supports_injection.then_some(Capability::Inject));
        capabilities.extend(
            self.started_on_previous_release
                .then_some(Capability::Upgrade),
        );
        capabilities
    }

    fn kill(&mut self, nodes: &[String]) -> anyhow::Result<()> {
        self.cluster
            .processes
            .kill(|node| nodes.contains(&node.name))
            .map(drop)
    }

    fn start(&mut self, nodes: &[String]) -> anyhow::Result<()> {
        self.cluster
            .processes
            .start(|node| nodes.contains(&node.name))
    }

    fn pause(&mut self, nodes: &[String]) -> anyhow::Result<()> {
        self.signal("STOP", nodes)
    }

    fn resume(&mut self, nodes: &[String]) -> anyhow::Result<()> {
        self.signal("CONT", nodes)
    }

    fn set_network_conditions(&mut self, conditions: &Conditions) -> anyhow::Result<()> {
        self.network
            .as_ref()
            .context(
                "cannot inject network faults without an emulated network; use --network proxy",
            )?
            .apply(conditions)
    }

    fn wipe(&mut self, node: &str) -> anyhow::Result<()> {
        self.cluster.processes.wipe(node)
    }

    fn corrupt(&mut self, node: &str, seed: u64, locations: usize) -> anyhow::Result<String> {
        ensure!(
            self.cluster.processes.pid(node).is_none(),
            "cannot modify the files of node {node}: it is still running"
        );
        disk::corrupt_volume(&self.node_dir(node)?.join("volume"), seed, locations)
    }

    fn fill_disk(&mut self, node: &str) -> anyhow::Result<()> {
        self.disk(node)?.fill().map(drop)
    }

    fn free_disk_space(&mut self, node: &str) -> anyhow::Result<()> {
        self.disk(node)?.remove_filler()
    }

    fn set_fds_exhausted(&mut self, node: &str, exhausted: bool) -> anyhow::Result<()> {
        // A node that is not running gets the default limit when it starts.
        let Some(pid) = self.cluster.processes.pid(node) else {
            return Ok(());
        };
        let limits = fs::read_to_string(format!("/proc/{pid}/limits"))?;
        let (soft_limit, hard_limit) =
            parse_open_file_limits(&limits).context("cannot read the node's open file limit")?;
        let current = match (exhausted, self.saved_file_limits.remove(node)) {
            (true, _) => Some(fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64),
            (false, saved_limit) => saved_limit,
        };
        if exhausted {
            self.saved_file_limits.insert(node.to_owned(), soft_limit);
        }
        let process =
            Pid::from_raw(i32::try_from(pid)?).context("the node's process ID is invalid")?;
        let limit = Rlimit {
            current: current.or(Some(soft_limit)),
            maximum: hard_limit,
        };
        prlimit(Some(process), Resource::Nofile, limit)
            .map(drop)
            .context("cannot change the node's open file limit")
    }

    fn detach_disk(&mut self, node: &str) -> anyhow::Result<()> {
        disk::detach(&self.node_dir(node)?.join("volume"))
    }

    fn reattach_disk(&mut self, node: &str) -> anyhow::Result<()> {
        disk::attach(&self.node_dir(node)?.join("volume"))
    }

    fn snapshot_metadata(&mut self, node: &str) -> anyhow::Result<()> {
        ensure!(
            self.cluster.processes.pid(node).is_none(),
            "cannot modify the files of node {node}: it is still running"
        );
        let data = self.node_dir(node)?.join("data");
        output(
            Command::new("cp")
                .arg("-a")
                .args([&data, &data.with_extension(SNAPSHOT_EXTENSION)]),
        )
        .map(drop)
    }

    fn roll_back_metadata(&mut self, node: &str) -> anyhow::Result<()> {
        ensure!(
            self.cluster.processes.pid(node).is_none(),
            "cannot modify the files of node {node}: it is still running"
        );
        let data = self.node_dir(node)?.join("data");
        fs::remove_dir_all(&data)?;
        Ok(fs::rename(data.with_extension(SNAPSHOT_EXTENSION), &data)?)
    }

    fn change_address(&mut self, node: &str) -> anyhow::Result<()> {
        ensure!(
            self.network.is_none(),
            "cannot change the address of node {node} on an emulated network; use --network direct"
        );
        self.cluster.processes.change_port(node)
    }

    fn set_fault_settings(&mut self, node: &str, settings: &FaultSettings) -> anyhow::Result<()> {
        let inject_file = self.node_dir(node)?.join(INJECT_FILE);
        let temporary = inject_file.with_extension("new");
        fs::write(&temporary, serde_json::to_vec(settings)?)?;
        // Replace the file atomically, so that the node never reads a partial file.
        Ok(fs::rename(temporary, inject_file)?)
    }

    fn has_applied_fault_settings(
        &self,
        node: &str,
        settings: &FaultSettings,
    ) -> anyhow::Result<bool> {
        Ok(self.applied_faults(node) == Some(*settings))
    }

    fn traffic(&self) -> Option<Traffic> {
        self.network.as_ref().map(ProxyNetwork::traffic)
    }

    fn panics(&self) -> anyhow::Result<Option<Vec<String>>> {
        let mut lines = Vec::new();
        for node in &self.cluster.processes.nodes {
            let log = fs::read_to_string(&node.log_path).unwrap_or_default();
            lines.extend(panic_lines(&log).map(|line| format!("{}: {line}", node.name)));
        }
        Ok(Some(lines))
    }

    fn add_node(&mut self, site: &str) -> anyhow::Result<String> {
        ensure!(
            self.can_add_node(site),
            "cannot add a node to site {site}: the emulated network has no free address"
        );
        let addresses = self.network.as_ref().map(|network| {
            network
                .addresses(&self.cluster.processes.next_node_name(site))
                .clone()
        });
        let name = self.cluster.processes.add_node(site, addresses)?;
        self.configure_node(&name)?;
        self.start(std::slice::from_ref(&name))?;
        Ok(name)
    }

    /// The emulated network allocates an address for each node name when the network starts. Names
    /// are never reused, so removed nodes still count toward a site's limit.
    fn can_add_node(&self, site: &str) -> bool {
        let created_count = self
            .cluster
            .processes
            .nodes
            .iter()
            .filter(|node| node.site == site)
            .count();
        self.capabilities().contains(&Capability::Membership)
            && (self.network.is_none()
                || created_count < self.max_nodes.get(site).copied().unwrap_or(0))
    }

    fn remove_node(&mut self, node: &str) -> anyhow::Result<()> {
        self.kill(&[node.to_owned()])?;
        self.removed.insert(node.to_owned());
        self.cluster.processes.wipe(node)
    }

    fn upgrade(&mut self, node: &str) -> anyhow::Result<()> {
        let started_at = Instant::now();
        self.stop(|candidate| candidate.name == node)?;
        if self.node_mut(node)?.bin_dir.take().is_none() {
            bail!("cannot upgrade node {node}: it already runs the current release");
        }
        self.configure_node(node)?;
        eprintln!(
            "  node {node} stopped in {} ms",
            started_at.elapsed().as_millis()
        );
        self.start(&[node.to_owned()])
    }

    fn outdated_nodes(&self) -> Vec<String> {
        let nodes = self
            .cluster
            .processes
            .nodes
            .iter()
            .filter(|node| !self.removed.contains(&node.name));
        nodes
            .filter(|node| node.bin_dir.is_some())
            .map(|node| node.name.clone())
            .collect()
    }

    fn addresses(&self) -> BTreeMap<String, String> {
        let members = self
            .cluster
            .processes
            .nodes
            .iter()
            .filter(|node| !self.removed.contains(&node.name));
        members
            .map(|node| (node.name.clone(), node.address.clone()))
            .collect()
    }

    fn verify_shards(&mut self, acknowledged: &ExpectedContents) -> anyhow::Result<String> {
        self.stop(|_| true)?;
        let inventory = Inventory::read(&self.cluster.processes)?;
        let verified = inventory.verify_redundancy(acknowledged)?;
        Ok(format!(
            "verified {} objects, {} stripes and {} shards, and decoded {} bytes; found {} \
             additional corrupt shards",
            verified.writes,
            verified.stripes,
            verified.shards,
            verified.decoded_bytes,
            inventory.corrupt_shards.len()
        ))
    }

    fn take_unexpected_exits(&mut self) -> anyhow::Result<Option<Vec<(String, String)>>> {
        let mut exits = std::mem::take(&mut self.unclean_exits);
        for (name, status) in self.cluster.processes.reap()? {
            let log = fs::read_to_string(&self.cluster.node(&name).log_path).unwrap_or_default();
            // The exit alone marks the node as failed. The last error line of its log only adds
            // detail to the report.
            let last_error = log
                .lines()
                .rev()
                .find(|line| line.starts_with("error: ") || line.starts_with("error["))
                .unwrap_or("no error was logged");
            exits.push((name, format!("{status}: {last_error}")));
        }
        Ok(Some(exits))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_file_limits_are_parsed_from_proc() {
        let line = |hard: &str| {
            format!(
                "Max processes 9 9 processes\nMax open files            1024      {hard}    \
                 files\n"
            )
        };
        assert_eq!(
            parse_open_file_limits(&line("4096")),
            Some((1_024, Some(4_096)))
        );
        assert_eq!(
            parse_open_file_limits(&line("unlimited")),
            Some((1_024, None))
        );
        assert!(
            parse_open_file_limits(&fs::read_to_string("/proc/self/limits").expect("Linux"))
                .is_some()
        );
    }

    #[test]
    fn timings_description_lists_all_settings() {
        let description = Timings::Fast.describe();
        for setting in [
            "suspect_after = \"2s\"",
            "down_after = \"4s\"",
            "voter_grace_period = \"15s\"",
        ] {
            assert!(description.contains(setting), "{description}");
        }
        assert!(Timings::Default.configuration().is_empty());
    }

    #[test]
    fn non_fatal_panics_are_detected() {
        let log = "INFO fine\nthread 'tokio-runtime-worker' (7) panicked at \
                   node/src/a.rs:1:2:\nINFO goes on\n";
        assert_eq!(panic_lines(log).count(), 1);
        assert_eq!(panic_lines("INFO no panic here\n").count(), 0);
    }
}
