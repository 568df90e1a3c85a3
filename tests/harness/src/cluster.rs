//! A cluster on this machine: its certificates, configuration files and node processes.
//!
//! **Invariants.** Dropping the cluster kills every process that it started, by PID. If this process exits without dropping
//! it, even through SIGKILL, a [`Guardian`] kills the nodes. A keyboard interrupt does not reach the nodes.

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

use crate::{
    guardian::Guardian,
    ports::free_ports,
    process::{client_of, cpu_seconds, output, resident_bytes, send_signal, spawn_server, wait_for_exit},
};

/// Where a node is in the network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seat {
    /// `ip:port` it listens on.
    pub bind: String,
    /// `host:port` that others dial.
    pub advertise: String,
    /// `ip:port` of its operations port.
    pub ops: String,
    /// Address that its own connections come from.
    pub source: Option<IpAddr>,
}

/// A node that is to be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Such as `a1`.
    pub name: String,
    /// Such as `a`.
    pub site: String,
    /// Votes and holds nothing.
    pub witness: bool,
    /// Its place in the network; absent: this machine's loopback, without anything in between.
    pub seat: Option<Seat>,
}

/// One node process.
pub struct Node {
    /// Such as `a1`.
    pub name: String,
    /// Such as `a`.
    pub site: String,
    /// gRPC address at which this process reaches it.
    pub address: String,
    /// The one that it tells others.
    pub advertise: String,
    /// Operations address.
    pub ops: String,
    /// Its configuration file.
    pub config: PathBuf,
    /// What it logs.
    pub log: PathBuf,
    /// Where its program is; the cluster's place when absent. For clusters of several releases.
    pub bin: Option<PathBuf>,
    /// Variables it is started with, besides those of this process.
    pub environment: Vec<(String, String)>,
    child: Option<Child>,
}

/// Nodes of several sites, each a process of its own.
pub struct Cluster {
    /// Where the programs are.
    pub bin: PathBuf,
    /// Everything it writes.
    pub dir: PathBuf,
    /// All nodes, by site.
    pub nodes: Vec<Node>,
    /// Settings of nodes that are yet to come: of each volume, and what follows.
    capacity: String,
    settings: String,
    guardian: Guardian,
}

/// Addresses of the first node of each site: whom a new one asks to be let in.
fn firsts<'a>(nodes: impl Iterator<Item = (&'a String, &'a String)>) -> Vec<String> {
    let mut sites = BTreeSet::new();
    nodes.filter(|(site, _)| sites.insert(*site)).map(|(_, address)| address.clone()).collect()
}

/// Each with its seat, or with one on loopback at free ports.
fn seated(members: &[Member]) -> anyhow::Result<Vec<(&Member, Seat)>> {
    let ports = free_ports(members.len() * 2)?;
    let pairs = members.iter().zip(ports.chunks_exact(2));
    let seat = |ports: &[u16]| {
        let [bind, ops] = [0, 1].map(|at| format!("127.0.0.1:{}", ports[at]));
        Seat { advertise: bind.clone(), bind, ops, source: None }
    };
    Ok(pairs.map(|(member, ports)| (member, member.seat.clone().unwrap_or_else(|| seat(ports)))).collect())
}

impl Cluster {
    /// Makes certificates and configurations for `sites` × `nodes` nodes in an empty `dir`. Starts nothing.
    pub fn prepare(bin: &Path, dir: &Path, sites: usize, nodes: usize) -> anyhow::Result<Self> {
        let letters = (1..=nodes).flat_map(|number| ('a'..='z').take(sites).map(move |letter| (letter, number)));
        let member = |(site, number)| Member {
            name: format!("{site}{number}"),
            site: String::from(site),
            witness: false,
            seat: None,
        };
        Self::prepare_planned(bin, dir, &letters.map(member).collect::<Vec<_>>())
    }

    /// The same for any `members`; the first ones of each site are those that all ask to be let in.
    pub fn prepare_planned(bin: &Path, dir: &Path, members: &[Member]) -> anyhow::Result<Self> {
        if dir.exists() {
            fs::remove_dir_all(dir).with_context(|| format!("cannot empty {}", dir.display()))?;
        }
        fs::create_dir_all(dir)?;
        // The guardian knows nodes by it, whichever folder they were started from.
        let dir = &std::path::absolute(dir)?;
        let mut cluster = Self {
            bin: bin.to_path_buf(),
            dir: dir.to_path_buf(),
            nodes: Vec::new(),
            capacity: "16GiB".to_owned(),
            settings: String::new(),
            guardian: Guardian::of_cluster(dir)?,
        };
        output(client_of(bin.join("pacsvault")).args(["pki", "init"]).arg(cluster.pki()))?;
        // Who does not put the keys on paper is warned for ever.
        let mut export = client_of(bin.join("pacsvault"));
        export.args(["key", "export", "--keyring"]).arg(cluster.pki().join("keyring.toml"));
        output(export.arg("--out").arg(dir.join("paper")))?;
        cluster.issue(&cluster.pki(), "operator", "admin")?;
        cluster.issue(&cluster.pki(), "gateway", "demo")?;
        cluster.issue(&cluster.pki(), "backup", "main")?;
        let members = seated(members)?;
        let seeds = firsts(members.iter().map(|(member, seat)| (&member.site, &seat.advertise)));
        for (member, seat) in &members {
            cluster.describe(member, seat, &seeds)?;
        }
        cluster.write_client_config("operator-admin", "admin.toml")?;
        cluster.write_client_config("gateway-demo", "client.toml")?;
        cluster.write_client_config("backup-main", "backup.toml")?;
        Ok(cluster)
    }

    /// The folder of certificates.
    pub fn pki(&self) -> PathBuf {
        self.dir.join("pki")
    }

    /// Has the CA in the folder `pki` put `<role>-<name>.pem` and `.key` there, for hosts of this machine.
    pub fn issue(&self, pki: &Path, role: &str, name: &str) -> anyhow::Result<()> {
        let mut command = client_of(self.bin.join("pacsvault"));
        command.args(["pki", "issue"]).arg(pki).args(["--role", role, name]);
        output(command.args(["--host", "127.0.0.1", "--host", "localhost"])).map(drop)
    }

    /// Writes a node's certificate and configuration, and takes it in, stopped.
    fn describe(&mut self, member: &Member, seat: &Seat, seeds: &[String]) -> anyhow::Result<()> {
        let Member { name, site, witness, .. } = member;
        self.issue(&self.pki(), "node", name)?;
        let home = self.dir.join(name);
        fs::create_dir_all(&home)?;
        let config = home.join("node.toml");
        let roles = if *witness { "roles = [\"witness\"]\n" } else { "" };
        let source = seat.source.map(|source| format!("[network]\nsource = \"{source}\"\n\n")).unwrap_or_default();
        let volume = format!("[[volumes]]\npath = \"volume\"\ncapacity = \"{}\"\n", self.capacity);
        let text = format!(
            "name = \"{name}\"\nsite = \"{site}\"\n{roles}data_dir = \"data\"\nlisten = \"{}\"\nadvertise = \
             \"{}\"\nops_listen = \"{}\"\njoin = {seeds:?}\n\n{source}[tls]\nca = \"../pki/ca.pem\"\ncert = \
             \"../pki/node-{name}.pem\"\nkey = \"../pki/node-{name}.key\"\n\n{}{}",
            seat.bind,
            seat.advertise,
            seat.ops,
            if *witness { "" } else { &volume },
            self.settings,
        );
        fs::write(&config, text)?;
        self.nodes.push(Node {
            log: home.join("node.log"),
            name: name.clone(),
            site: site.clone(),
            address: seat.bind.clone(),
            advertise: seat.advertise.clone(),
            ops: seat.ops.clone(),
            config,
            bin: None,
            environment: Vec::new(),
            child: None,
        });
        Ok(())
    }

    /// The name of the next node of a site: its next number, also when others are gone.
    pub fn next_of(&self, site: &str) -> String {
        format!("{site}{}", self.nodes.iter().filter(|node| node.site == site).count() + 1)
    }

    /// Takes in the next node of `site`, stopped, that asks the others to let it in.
    pub fn add(&mut self, site: &str, seat: Option<Seat>) -> anyhow::Result<String> {
        let member = Member { name: self.next_of(site), site: site.to_owned(), witness: false, seat };
        let seeds = firsts(self.nodes.iter().map(|node| (&node.site, &node.advertise)));
        for (member, seat) in seated(std::slice::from_ref(&member))? {
            self.describe(member, &seat, &seeds)?;
        }
        Ok(member.name)
    }

    /// Appends `text` (TOML tables) to every node's configuration, also of those to come.
    pub fn configure(&mut self, text: &str) -> anyhow::Result<()> {
        self.settings.push_str(&format!("\n{text}"));
        for node in &self.nodes {
            let present = fs::read_to_string(&node.config)?;
            fs::write(&node.config, format!("{present}\n{text}"))?;
        }
        Ok(())
    }

    /// Gives every volume another capacity; before the first start.
    pub fn shrink(&mut self, capacity: &str) -> anyhow::Result<()> {
        for node in &self.nodes {
            let present = fs::read_to_string(&node.config)?;
            let quoted = |capacity: &str| format!("capacity = \"{capacity}\"");
            fs::write(&node.config, present.replace(&quoted(&self.capacity), &quoted(capacity)))?;
        }
        capacity.clone_into(&mut self.capacity);
        Ok(())
    }

    /// Takes everything from a stopped node but its configuration and its log: a burnt machine with the same name.
    pub fn wipe(&self, name: &str) -> anyhow::Result<()> {
        let node = self.nodes.iter().find(|node| node.name == name).context("no such node")?;
        if node.child.is_some() {
            bail!("node {name} still runs");
        }
        let home = node.config.parent().context("a configuration lies in a folder")?;
        for entry in fs::read_dir(home)? {
            let path = entry?.path();
            if path.is_dir() {
                fs::remove_dir_all(&path)?;
            }
        }
        Ok(())
    }

    /// Gives a stopped node another port. Nobody is told but itself.
    pub fn relocate(&mut self, name: &str) -> anyhow::Result<()> {
        let port = free_ports(1)?[0];
        let node = self.nodes.iter_mut().find(|node| node.name == name).context("no such node")?;
        if node.child.is_some() {
            bail!("node {name} still runs");
        }
        let address = format!("127.0.0.1:{port}");
        fs::write(&node.config, fs::read_to_string(&node.config)?.replace(&node.address, &address))?;
        node.advertise.clone_from(&address);
        node.address = address;
        Ok(())
    }

    fn write_client_config(&self, certificate: &str, file: &str) -> anyhow::Result<()> {
        let endpoints: Vec<String> = self.nodes.iter().map(|node| format!("\"{}\"", node.advertise)).collect();
        let text = format!(
            "endpoints = [{}]\nca = \"pki/ca.pem\"\ncert = \"pki/{certificate}.pem\"\nkey = \
             \"pki/{certificate}.key\"\n",
            endpoints.join(", ")
        );
        Ok(fs::write(self.dir.join(file), text)?)
    }

    /// The command line with the certificate of a gateway.
    pub fn client(&self) -> Command {
        self.cli("client.toml")
    }

    /// The command line with the certificate of an operator.
    pub fn admin(&self) -> Command {
        self.cli("admin.toml")
    }

    /// The command line with the certificate of a backup.
    pub fn backup(&self) -> Command {
        self.cli("backup.toml")
    }

    fn cli(&self, config: &str) -> Command {
        let mut command = client_of(self.bin.join("pacsvault"));
        command.env("PACSVAULT_CONFIG", self.dir.join(config));
        command
    }

    /// Starts the nodes that `which` selects and are not running.
    pub fn start(&mut self, which: impl Fn(&Node) -> bool) -> anyhow::Result<()> {
        let bin = self.bin.clone();
        for node in self.nodes.iter_mut().filter(|node| which(node) && node.child.is_none()) {
            let mut command = Command::new(node.bin.as_ref().unwrap_or(&bin).join("pacsvault-node"));
            command.envs(node.environment.iter().map(|(name, value)| (name, value)));
            let child = spawn_server(command, &node.config, &node.log);
            node.child = Some(child.with_context(|| format!("cannot start node {}", node.name))?);
        }
        Ok(())
    }

    /// Kills the nodes that `which` selects with SIGKILL, all before waiting for any.
    pub fn kill(&mut self, which: impl Fn(&Node) -> bool) -> anyhow::Result<Vec<String>> {
        let mut gone: Vec<&mut Node> =
            self.nodes.iter_mut().filter(|node| which(node) && node.child.is_some()).collect();
        for node in &mut gone {
            if let Some(child) = &mut node.child {
                child.kill()?;
            }
        }
        for node in &mut gone {
            if let Some(mut child) = node.child.take() {
                child.wait()?;
            }
        }
        Ok(gone.iter().map(|node| node.name.clone()).collect())
    }

    /// Sends a signal, such as `STOP`, to the running nodes that `which` selects, one right after the other.
    pub fn signal(&self, signal: &str, which: impl Fn(&Node) -> bool) -> anyhow::Result<()> {
        for node in self.nodes.iter().filter(|node| which(node)) {
            if let Some(child) = &node.child {
                send_signal(child.id(), signal)?;
            }
        }
        Ok(())
    }

    /// Stops the nodes that `which` selects in order (SIGTERM) and waits until they have ended. Returns those that did not end with
    /// success, with how: they had broken off before, or could not stop in order.
    pub fn stop(
        &mut self,
        limit: Duration,
        which: impl Fn(&Node) -> bool,
    ) -> anyhow::Result<Vec<(String, std::process::ExitStatus)>> {
        self.signal("TERM", &which)?;
        let (began, mut unclean) = (Instant::now(), Vec::new());
        for node in self.nodes.iter_mut().filter(|node| which(node)) {
            let Some(child) = &mut node.child else { continue };
            let status = wait_for_exit(child, limit.saturating_sub(began.elapsed()))?
                .with_context(|| format!("node {} did not stop within {} s of SIGTERM", node.name, limit.as_secs()))?;
            node.child = None;
            if !status.success() {
                unclean.push((node.name.clone(), status));
            }
        }
        Ok(unclean)
    }

    /// Names of the nodes whose process ended by itself, with how; they count as not running from now on.
    pub fn reap(&mut self) -> anyhow::Result<Vec<(String, std::process::ExitStatus)>> {
        let mut ended = Vec::new();
        for node in &mut self.nodes {
            if let Some(child) = &mut node.child
                && let Some(status) = child.try_wait()?
            {
                ended.push((node.name.clone(), status));
                node.child = None;
            }
        }
        Ok(ended)
    }

    /// Makes a cluster of the first node and waits until all are members with shards and enough voters.
    pub fn form(&self) -> anyhow::Result<()> {
        let first = &self.nodes[0].address;
        self.until(Duration::from_secs(60), "the first node to found the cluster", || {
            Ok(output(self.admin().args(["--endpoints", first, "cluster", "init"])).is_ok())
        })?;
        self.wait_whole()
    }

    /// Waits until every node is up, there is a leader, and the voters are spread.
    pub fn wait_whole(&self) -> anyhow::Result<()> {
        let wanted = self.nodes.len();
        self.until(Duration::from_secs(90), "all nodes to be up and voters to be spread", || {
            let Ok(status) = self.status() else { return Ok(false) };
            let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
            // One that the layout still takes for suspect counts as away for repair.
            let up = nodes.iter().filter(|node| node["state"] == "up" && node["layout_state"] == "up").count();
            let voters = nodes.iter().filter(|node| node["role"] == "voter" || node["role"] == "leader").count();
            let enough = if wanted >= 5 { 5 } else { wanted.min(3) };
            Ok(up == wanted && voters >= enough && status["leader"].is_string())
        })
    }

    /// `pacsvault status --json`.
    pub fn status(&self) -> anyhow::Result<Value> {
        let text = output(self.admin().args(["status", "--json"]))?;
        Ok(serde_json::from_str(text.trim())?)
    }

    /// Site and name of the present leader.
    pub fn leader(&self) -> anyhow::Result<(String, String)> {
        let status = self.status()?;
        let name = status["leader"].as_str().context("no leader is known")?.to_owned();
        let node = self.nodes.iter().find(|node| node.name == name).context("the leader is a stranger")?;
        Ok((node.site.clone(), name))
    }

    /// Repeats `done` until it is true.
    pub fn until(
        &self,
        limit: Duration,
        what: &str,
        mut done: impl FnMut() -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        let began = Instant::now();
        while !done()? {
            for node in &self.nodes {
                let ended = fs::read_to_string(&node.log).unwrap_or_default();
                if let Some(line) = ended.lines().rev().find(|line| line.contains("cannot run the node")) {
                    bail!("node {}: {line}", node.name);
                }
            }
            if began.elapsed() > limit {
                bail!("waited {} s in vain for {what}; logs are in {}", limit.as_secs(), self.dir.display());
            }
            thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }

    /// CPU seconds (user and system) that all running nodes have used, and bytes they caused to be written to disk.
    pub fn usage(&self) -> (f64, u64) {
        let mut seconds = 0.0;
        let mut written = 0;
        for child in self.nodes.iter().filter_map(|node| node.child.as_ref()) {
            seconds += cpu_seconds(child.id());
            let io = fs::read_to_string(format!("/proc/{}/io", child.id())).unwrap_or_default();
            let line = io.lines().find_map(|line| line.strip_prefix("write_bytes: "));
            written += line.and_then(|text| text.trim().parse::<u64>().ok()).unwrap_or(0);
        }
        (seconds, written)
    }

    /// Resident bytes of the largest node.
    pub fn resident_bytes_max(&self) -> u64 {
        self.pids().into_iter().map(resident_bytes).max().unwrap_or(0)
    }

    /// Pid of the node named so, while it runs.
    pub fn pid(&self, name: &str) -> Option<u32> {
        self.nodes.iter().find(|node| node.name == name)?.child.as_ref().map(Child::id)
    }

    /// Pids of the running nodes.
    pub fn pids(&self) -> Vec<u32> {
        self.nodes.iter().filter_map(|node| node.child.as_ref()).map(Child::id).collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Whoever cannot be killed from here is left to the guardian.
        if self.kill(|_| true).is_ok() {
            self.guardian.dismiss();
        }
    }
}
