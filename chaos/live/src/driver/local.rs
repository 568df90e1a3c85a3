//! A cluster of processes on this machine.
//!
//! **Invariants.** The harness reaches every node beside the network it shapes, so that what it sees is not what it broke. Names
//! of nodes are never used twice. Processes and mounts are gone when the driver is.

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
use pacsvault_harness::{Member, Node, output};
use pacsvault_model::layout::plan;
use pacsvault_runtime::inject::read_applied;
use pacsvault_testkit::{
    TestCluster,
    disk::{self, SmallDisk},
    promises::Promised,
    proof::Inventory,
    scene::HASTE,
};
use rustix::process::{Pid, Resource, Rlimit, prlimit};

use super::{Ability, Driver, Inject};
use crate::{
    limits::Limits,
    net::{Conditions, Host, ProxyNetwork, SiteLatency, Traffic},
    record::NodeInfo,
    topology::Topology,
};

/// Size of what each volume may hold; a third of it is ever used.
const CAPACITY: &str = "1GiB";
/// Size of a small disk that is filled.
const SMALL_MIB: u32 = 640;
/// Beside [`HASTE`]: voters of a site that is away are replaced while it is, when it is away for long.
const VOTER_GRACE: &str = "voter_grace_period = \"15s\"\n";
/// The name of a node's fault injection file, which is next to its configuration file.
const INJECT_FILE: &str = "inject.json";
/// Spare hosts of each site on the network, for nodes that are added.
const SPARE: usize = 8;
/// Ending of the copy of a node's log and catalog.
const OLDER: &str = "older";
/// How long nodes have to stop in order before their volumes are opened.
const STOP_WITHIN: Duration = Duration::from_secs(30);

/// How soon nodes find out about outages, and heal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Timings {
    /// Detect failures and start repairs within seconds
    #[value(name = "fast")]
    Hasty,
    /// Use the defaults of `pacsvault-node`; recovery takes minutes, so runs must be longer
    Default,
}

impl Timings {
    /// What is added to each node's configuration.
    fn configuration(self) -> String {
        match self {
            Self::Hasty => format!("{HASTE}{VOTER_GRACE}"),
            Self::Default => String::new(),
        }
    }

    /// In words, with all settings.
    pub fn words(self) -> String {
        match self {
            Self::Hasty => {
                let text = self.configuration();
                let settings: Vec<&str> = text.lines().filter(|line| line.contains('=')).collect();
                format!("fast: {}", settings.join(", "))
            }
            Self::Default => "pacsvault-node defaults".to_owned(),
        }
    }

    /// How long things may take with them.
    pub fn limits(self) -> Limits {
        match self {
            Self::Hasty => Limits::HASTY,
            Self::Default => Limits::DEFAULT,
        }
    }
}

/// What a local cluster is made of.
pub struct Options<'a> {
    /// Sites and nodes.
    pub topology: &'a Topology,
    /// Where the programs are.
    pub bin: PathBuf,
    /// Where the machine's lock and the cluster's folder are made.
    pub tmp: PathBuf,
    /// Where the programs of the previous release are, when the cluster begins with them.
    pub previous: Option<PathBuf>,
    /// Mount small disks under the volumes.
    pub small_disks: bool,
    /// How soon nodes find out about outages.
    pub timings: Timings,
    /// The latency of the emulated network, or `None` to let the processes connect directly.
    pub latency: Option<&'a SiteLatency>,
}

/// The driver.
pub struct Local {
    /// The cluster.
    pub bed: TestCluster,
    wan: Option<ProxyNetwork>,
    /// Nodes that each site can ever have.
    seats: BTreeMap<String, usize>,
    small: BTreeMap<String, usize>,
    retired: BTreeSet<String>,
    injects: bool,
    previous: bool,
    timings: Timings,
    /// How many files nodes could open before they were starved.
    files: BTreeMap<String, u64>,
    /// Nodes that did not end in order when they were told to stop.
    unclean: Vec<(String, String)>,
}

impl Local {
    /// Makes the cluster, starts and founds it.
    ///
    /// # Errors
    /// Programs are missing, or the cluster does not come up.
    pub fn start(options: &Options) -> anyhow::Result<Self> {
        let topology = options.topology;
        let tmp = options.tmp.to_str().context("the path of the temporary directory is not valid UTF-8")?;
        let wan = options.latency.map(|latency| ProxyNetwork::start(&hosts(topology), latency)).transpose()?;
        let names = topology.sites.iter().flat_map(|(site, names)| names.iter().map(move |name| (site, name)));
        let member = |(site, name): (&String, &String)| Member {
            name: name.clone(),
            site: site.clone(),
            witness: topology.witnesses.contains(site),
            seat: wan.as_ref().map(|wan| wan.place(name).clone()),
        };
        let mut bed = TestCluster::planned(&options.bin, tmp, &names.map(member).collect::<Vec<_>>())?;
        bed.cluster.shrink(CAPACITY)?;
        let mut local = Self {
            bed,
            wan,
            seats: topology.sites.iter().map(|(site, nodes)| (site.clone(), nodes.len() + SPARE)).collect(),
            small: BTreeMap::new(),
            retired: BTreeSet::new(),
            injects: false,
            previous: options.previous.is_some(),
            timings: options.timings,
            unclean: Vec::new(),
            files: BTreeMap::new(),
        };
        for name in topology.nodes() {
            match &options.previous {
                Some(previous) => local.node(&name)?.bin = Some(previous.clone()),
                None => local.equip(&name)?,
            }
        }
        for name in topology.storage_nodes().iter().filter(|_| options.small_disks) {
            local.mount(name)?;
        }
        local.bed.cluster.start(|_| true)?;
        let storing = |(site, nodes): (&String, &Vec<String>)| {
            let stores = !topology.witnesses.contains(site);
            anyhow::Ok((site.parse()?, if stores { nodes.len() } else { 0 }))
        };
        let sites: Vec<_> = topology.sites.iter().map(storing).collect::<anyhow::Result<_>>()?;
        local.bed.form_with(&plan::defaults_for(&plan::Topology::with_nodes(sites)))?;
        local.injects = topology.nodes().iter().all(|name| local.applied_faults(name).is_some());
        Ok(local)
    }

    fn node(&mut self, name: &str) -> anyhow::Result<&mut Node> {
        self.bed.cluster.nodes.iter_mut().find(|node| node.name == name).context("the node is not part of this cluster")
    }

    /// Gives a node its timings and its fault port, of which the previous release knows nothing.
    fn equip(&mut self, name: &str) -> anyhow::Result<()> {
        let settings = self.timings.configuration();
        let node = self.node(name)?;
        let port = node.config.with_file_name(INJECT_FILE);
        fs::write(&port, "{}")?;
        node.environment.push(("PACSVAULT_INJECT".to_owned(), port.display().to_string()));
        Ok(fs::write(&node.config, format!("{}\n{settings}", fs::read_to_string(&node.config)?))?)
    }

    fn mount(&mut self, name: &str) -> anyhow::Result<()> {
        let volume = self.home(name)?.join("volume");
        let disk = SmallDisk::mount(&volume, SMALL_MIB)
            .context("cannot mount a small file system for the volume; this scenario requires root")?;
        self.small.insert(name.to_owned(), self.bed.disks.len());
        self.bed.disks.push(disk);
        Ok(())
    }

    fn home(&self, name: &str) -> anyhow::Result<PathBuf> {
        let config = &self.bed.node(name).config;
        Ok(config.parent().context("the node's configuration file has no parent directory")?.to_path_buf())
    }

    /// Returns the fault injection settings that a node has acknowledged.
    fn applied_faults(&self, name: &str) -> Option<Inject> {
        read_applied(&self.bed.node(name).config.with_file_name(INJECT_FILE))
    }

    /// A gateway's client in a site.
    ///
    /// # Errors
    /// Certificates cannot be read.
    pub fn client(&self, topology: &Topology, site: &str, mode: Mode) -> anyhow::Result<Client> {
        let _inside = self.bed.runtime.enter();
        let host = topology.clients.get(site).context("the site has no clients")?;
        let (own, others): (Vec<&Node>, Vec<&Node>) = self.bed.cluster.nodes.iter().partition(|node| node.site == site);
        Ok(Client::connect(Config {
            endpoints: own.into_iter().chain(others).map(|node| node.advertise.clone()).collect(),
            site: Some(site.parse()?),
            via_node: mode == Mode::ViaNode,
            source: self.wan.as_ref().and_then(|wan| wan.place(host).source),
            ..self.bed.gateway()?
        })?)
    }

    /// Name of the network.
    pub fn network(&self) -> &'static str {
        if self.wan.is_some() { "proxy" } else { "direct" }
    }

    /// Has nodes stop in order, and remembers those that did not.
    fn stop(&mut self, which: impl Fn(&Node) -> bool) -> anyhow::Result<()> {
        let unclean = self.bed.cluster.stop(STOP_WITHIN, which)?;
        let told = unclean.into_iter().map(|(name, status)| (name, format!("{status} during a graceful shutdown")));
        self.unclean.extend(told);
        Ok(())
    }

    fn signal(&self, signal: &str, nodes: &[String]) -> anyhow::Result<()> {
        self.bed.cluster.signal(signal, |node| nodes.contains(&node.name))
    }

    fn disk(&self, node: &str) -> anyhow::Result<&SmallDisk> {
        let index = self.small.get(node).with_context(|| format!("no small file system is mounted for node {node}"))?;
        self.bed.disks.get(*index).context("the node's small file system is not mounted")
    }
}

/// How many files a process may open, and up to which limit it may raise that itself; absent: any.
fn open_files(limits: &str) -> Option<(u64, Option<u64>)> {
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
    let mut words = line.split_whitespace();
    Some((words.next()?.parse().ok()?, words.next()?.parse().ok()))
}

/// Returns the lines of a log that report a panic. A thread of another process can panic without changing the exit
/// status, so the text that the standard library prints is the only evidence.
fn panics(log: &str) -> impl Iterator<Item = &str> {
    log.lines().filter(|line| line.contains("panicked"))
}

/// All hosts of the network: nodes, those that may be added, and clients.
fn hosts(topology: &Topology) -> Vec<Host> {
    let mut hosts = Vec::new();
    for (site, nodes) in &topology.sites {
        let spare = (nodes.len() + 1..=nodes.len() + SPARE).map(|number| format!("{site}{number}"));
        let names = nodes.iter().cloned().chain(spare).chain(topology.clients.get(site).cloned());
        hosts.extend(names.map(|name| Host { name, site: site.clone() }));
    }
    hosts
}

impl Driver for Local {
    fn nodes(&self) -> Vec<NodeInfo> {
        let present = self.bed.cluster.nodes.iter().filter(|node| !self.retired.contains(&node.name));
        present.map(|node| NodeInfo { name: node.name.clone(), site: node.site.clone() }).collect()
    }

    fn abilities(&self) -> BTreeSet<Ability> {
        let mut able: BTreeSet<Ability> =
            [Ability::Kill, Ability::Pause, Ability::Damage, Ability::Volumes, Ability::Readers].into();
        if self.small.is_empty() {
            able.extend([Ability::Wipe, Ability::Add, Ability::Machines]);
        } else {
            able.insert(Ability::Fill);
        }
        if self.wan.is_some() {
            able.extend([Ability::Network, Ability::Links]);
        } else {
            able.insert(Ability::Move);
        }
        able.extend(self.injects.then_some(Ability::Inject));
        able.extend(self.previous.then_some(Ability::Upgrade));
        able
    }

    fn kill(&mut self, nodes: &[String]) -> anyhow::Result<()> {
        self.bed.cluster.kill(|node| nodes.contains(&node.name)).map(drop)
    }

    fn start(&mut self, nodes: &[String]) -> anyhow::Result<()> {
        self.bed.cluster.start(|node| nodes.contains(&node.name))
    }

    fn pause(&mut self, nodes: &[String]) -> anyhow::Result<()> {
        self.signal("STOP", nodes)
    }

    fn resume(&mut self, nodes: &[String]) -> anyhow::Result<()> {
        self.signal("CONT", nodes)
    }

    fn shape(&mut self, conditions: &Conditions) -> anyhow::Result<()> {
        self.wan
            .as_ref()
            .context("cannot inject network faults without an emulated network; use --network proxy")?
            .apply(conditions)
    }

    fn wipe(&mut self, node: &str) -> anyhow::Result<()> {
        self.bed.cluster.wipe(node)
    }

    fn damage(&mut self, node: &str, seed: u64, places: usize) -> anyhow::Result<String> {
        ensure!(self.bed.cluster.pid(node).is_none(), "cannot modify the files of node {node}: it is still running");
        disk::rot(&self.home(node)?.join("volume"), seed, places)
    }

    fn fill(&mut self, node: &str) -> anyhow::Result<()> {
        self.disk(node)?.fill().map(drop)
    }

    fn relieve(&mut self, node: &str) -> anyhow::Result<()> {
        self.disk(node)?.relieve()
    }

    fn starve(&mut self, node: &str, starved: bool) -> anyhow::Result<()> {
        // Who was started again meanwhile has what it is started with.
        let Some(pid) = self.bed.cluster.pid(node) else { return Ok(()) };
        let limits = fs::read_to_string(format!("/proc/{pid}/limits"))?;
        let (present, maximum) = open_files(&limits).context("cannot read the node's open file limit")?;
        let current = match (starved, self.files.remove(node)) {
            (true, _) => Some(fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64),
            (false, before) => before,
        };
        if starved {
            self.files.insert(node.to_owned(), present);
        }
        let process = Pid::from_raw(i32::try_from(pid)?).context("the node's process ID is invalid")?;
        let limit = Rlimit { current: current.or(Some(present)), maximum };
        prlimit(Some(process), Resource::Nofile, limit).map(drop).context("cannot change the node's open file limit")
    }

    fn detach(&mut self, node: &str) -> anyhow::Result<()> {
        disk::detach(&self.home(node)?.join("volume"))
    }

    fn attach(&mut self, node: &str) -> anyhow::Result<()> {
        disk::attach(&self.home(node)?.join("volume"))
    }

    fn copy(&mut self, node: &str) -> anyhow::Result<()> {
        ensure!(self.bed.cluster.pid(node).is_none(), "cannot modify the files of node {node}: it is still running");
        let data = self.home(node)?.join("data");
        output(Command::new("cp").arg("-a").args([&data, &data.with_extension(OLDER)])).map(drop)
    }

    fn restore(&mut self, node: &str) -> anyhow::Result<()> {
        ensure!(self.bed.cluster.pid(node).is_none(), "cannot modify the files of node {node}: it is still running");
        let data = self.home(node)?.join("data");
        fs::remove_dir_all(&data)?;
        Ok(fs::rename(data.with_extension(OLDER), &data)?)
    }

    fn relocate(&mut self, node: &str) -> anyhow::Result<()> {
        ensure!(
            self.wan.is_none(),
            "cannot change the address of node {node} on an emulated network; use --network direct"
        );
        self.bed.cluster.relocate(node)
    }

    fn inject(&mut self, node: &str, inject: &Inject) -> anyhow::Result<()> {
        let port = self.home(node)?.join(INJECT_FILE);
        let fresh = port.with_extension("new");
        fs::write(&fresh, serde_json::to_vec(inject)?)?;
        // By a rename, so that no half of it is read.
        Ok(fs::rename(fresh, port)?)
    }

    fn injected(&self, node: &str, inject: &Inject) -> anyhow::Result<bool> {
        Ok(self.applied_faults(node) == Some(*inject))
    }

    fn traffic(&self) -> Option<Traffic> {
        self.wan.as_ref().map(ProxyNetwork::traffic)
    }

    fn panics(&self) -> anyhow::Result<Option<Vec<String>>> {
        let mut found = Vec::new();
        for node in &self.bed.cluster.nodes {
            let log = fs::read_to_string(&node.log).unwrap_or_default();
            found.extend(panics(&log).map(|line| format!("{}: {line}", node.name)));
        }
        Ok(Some(found))
    }

    fn add_node(&mut self, site: &str) -> anyhow::Result<String> {
        ensure!(self.has_room(site), "cannot add a node to site {site}: the emulated network has no free address");
        let seat = self.wan.as_ref().map(|wan| wan.place(&self.bed.cluster.next_of(site)).clone());
        let name = self.bed.cluster.add(site, seat)?;
        self.equip(&name)?;
        self.start(std::slice::from_ref(&name))?;
        Ok(name)
    }

    /// Names are not used twice, and on an emulated network each has a seat that was made at the beginning.
    fn has_room(&self, site: &str) -> bool {
        let ever = self.bed.cluster.nodes.iter().filter(|node| node.site == site).count();
        self.abilities().contains(&Ability::Add)
            && (self.wan.is_none() || ever < self.seats.get(site).copied().unwrap_or(0))
    }

    fn forget(&mut self, node: &str) -> anyhow::Result<()> {
        self.kill(&[node.to_owned()])?;
        self.retired.insert(node.to_owned());
        self.bed.cluster.wipe(node)
    }

    fn upgrade(&mut self, node: &str) -> anyhow::Result<()> {
        let began = Instant::now();
        self.stop(|one| one.name == node)?;
        if self.node(node)?.bin.take().is_none() {
            bail!("cannot upgrade node {node}: it already runs the current release");
        }
        self.equip(node)?;
        eprintln!("  node {node} stopped in {} ms", began.elapsed().as_millis());
        self.start(&[node.to_owned()])
    }

    fn outdated(&self) -> Vec<String> {
        let nodes = self.bed.cluster.nodes.iter().filter(|node| !self.retired.contains(&node.name));
        nodes.filter(|node| node.bin.is_some()).map(|node| node.name.clone()).collect()
    }

    fn addresses(&self) -> BTreeMap<String, String> {
        let present = self.bed.cluster.nodes.iter().filter(|node| !self.retired.contains(&node.name));
        present.map(|node| (node.name.clone(), node.address.clone())).collect()
    }

    fn prove(&mut self, promised: &Promised) -> anyhow::Result<String> {
        self.stop(|_| true)?;
        let inventory = Inventory::read(&self.bed.cluster)?;
        let proven = inventory.prove(promised)?;
        Ok(format!(
            "verified {} objects, {} stripes and {} shards, and decoded {} bytes; found {} additional corrupt shards",
            proven.instances,
            proven.stripes,
            proven.shards,
            proven.decoded_bytes,
            inventory.damaged.len()
        ))
    }

    fn ended(&mut self) -> anyhow::Result<Option<Vec<(String, String)>>> {
        let mut told = std::mem::take(&mut self.unclean);
        for (name, status) in self.bed.cluster.reap()? {
            let log = fs::read_to_string(&self.bed.node(&name).log).unwrap_or_default();
            // The line is only quoted in the report. The exit status decides that the node has failed.
            let why = log
                .lines()
                .rev()
                .find(|line| line.starts_with("error: ") || line.starts_with("error["))
                .unwrap_or("no error was logged");
            told.push((name, format!("{status}: {why}")));
        }
        Ok(Some(told))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_of_open_files_are_read_as_the_system_shows_them() {
        let line =
            |hard: &str| format!("Max processes 9 9 processes\nMax open files            1024      {hard}    files\n");
        assert_eq!(open_files(&line("4096")), Some((1_024, Some(4_096))));
        assert_eq!(open_files(&line("unlimited")), Some((1_024, None)));
        assert!(open_files(&fs::read_to_string("/proc/self/limits").expect("Linux")).is_some());
    }

    #[test]
    fn timings_tell_all_their_settings() {
        let words = Timings::Hasty.words();
        for setting in ["suspect_after = \"2s\"", "down_after = \"4s\"", "voter_grace_period = \"15s\""] {
            assert!(words.contains(setting), "{words}");
        }
        assert!(Timings::Default.configuration().is_empty());
    }

    #[test]
    fn panics_are_found_also_when_the_process_lives_on() {
        let log = "INFO fine\nthread 'tokio-runtime-worker' (7) panicked at node/src/a.rs:1:2:\nINFO goes on\n";
        assert_eq!(panics(log).count(), 1);
        assert_eq!(panics("INFO no panic here\n").count(), 0);
    }
}
