//! The `testbed` command, which lets a script control a cluster on the emulated network.
//!
//! The cluster has three sites, each with two nodes and a gateway. The command writes their
//! configuration files, which the script may edit, and prints their paths. It then reads one
//! JSON request from each line of standard input and prints one line of JSON in response. It kills
//! all processes when its input ends or a request fails.
//!
//! `tests/tests/tools/testbed.py` is the client. The study benchmark and the isolated site scenario
//! use it, because their DICOM clients are third-party programs and Python libraries.

use std::{collections::BTreeMap, io, path::Path, time::Duration};

use anyhow::Context;
use pacsvault_harness::{Cluster, Gateway, NodeSpec, cpu_seconds, free_ports};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    net::{Conditions, Host, ProxyNetwork, SiteLatency},
    topology::Topology,
};

/// The relays share the processors with the cluster, and large buffers reduce their CPU time.
const RELAY_BUFFER_BYTES: u32 = 512 << 10;

#[derive(Deserialize)]
#[serde(tag = "request", rename_all = "snake_case")]
enum Request {
    /// Starts nodes and gateways without waiting for them, and returns all process IDs.
    Start { names: Vec<String> },
    /// Sends SIGKILL to nodes and gateways.
    Kill { names: Vec<String> },
    /// Initializes the cluster and waits until all nodes have joined.
    Initialize,
    /// Replaces the conditions of all links between sites.
    SetNetwork {
        round_trip_ms: u64,
        isolated_site: Option<String>,
    },
    /// Returns the total traffic between sites, and the CPU time that relaying has taken.
    Usage,
    /// Reserves a TCP port for the script.
    FreePort,
}

struct Testbed {
    gateways: BTreeMap<String, Gateway>,
    cluster: Cluster,
    hosts: Vec<Host>,
    network: ProxyNetwork,
}

/// Creates a cluster in the new directory `dir`, and serves requests until standard input ends.
///
/// # Errors
/// Fails if `dir` exists, or if a request is malformed or cannot be executed.
pub fn serve(bin_dir: &Path, dir: &Path) -> anyhow::Result<()> {
    std::fs::create_dir(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let mut testbed = Testbed::prepare(bin_dir, dir)?;
    println!("{}", testbed.describe());
    for line in io::stdin().lines() {
        let line = line?;
        let request =
            serde_json::from_str(&line).with_context(|| format!("invalid request {line}"))?;
        println!("{}", testbed.execute(request)?);
    }
    Ok(())
}

impl Testbed {
    fn prepare(bin_dir: &Path, dir: &Path) -> anyhow::Result<Self> {
        let topology = Topology::new(3, 2, false);
        let mut hosts = Vec::new();
        for site in topology.sites.keys() {
            hosts.extend(topology.hosts(site).into_iter().map(|name| Host {
                name,
                site: site.clone(),
            }));
        }
        let network =
            ProxyNetwork::start_with_buffers(&hosts, &SiteLatency::new(), RELAY_BUFFER_BYTES)?;
        let mut specs = Vec::new();
        for (site, names) in &topology.sites {
            specs.extend(names.iter().map(|name| NodeSpec {
                name: name.clone(),
                site: site.clone(),
                witness: false,
                addresses: Some(network.addresses(name).clone()),
            }));
        }
        let cluster = Cluster::prepare_with_nodes(bin_dir, dir, &specs)?;
        let mut gateways = BTreeMap::new();
        for (site, client) in &topology.clients {
            let source = network.addresses(client).source;
            let source = source.context("the client host has no source address")?;
            let location = format!("site = \"{site}\"\nsource_address = \"{source}\"\n");
            let name = format!("gateway-{site}");
            let gateway = Gateway::prepare(&cluster, &name, &location, "")?;
            gateways.insert(name, gateway);
        }
        Ok(Self {
            gateways,
            cluster,
            hosts,
            network,
        })
    }

    /// Returns the configuration file of each process, by name.
    fn describe(&self) -> Value {
        let mut files = BTreeMap::new();
        for node in &self.cluster.nodes {
            files.insert(&node.name, &node.config_path);
        }
        for (name, gateway) in &self.gateways {
            files.insert(name, &gateway.config_path);
        }
        json!(files)
    }

    fn execute(&mut self, request: Request) -> anyhow::Result<Value> {
        match request {
            Request::Start { names } => {
                self.cluster.start(|node| names.contains(&node.name))?;
                self.for_gateways(&names, Gateway::spawn)?;
                return Ok(self.pids());
            }
            Request::Kill { names } => {
                self.cluster.kill(|node| names.contains(&node.name))?;
                self.for_gateways(&names, Gateway::kill)?;
            }
            Request::Initialize => self.cluster.initialize()?,
            Request::SetNetwork {
                round_trip_ms,
                isolated_site,
            } => {
                let round_trip = Duration::from_millis(round_trip_ms);
                self.set_network(round_trip, isolated_site.as_deref())?;
            }
            Request::Usage => {
                return Ok(json!({
                    "inter_site_bytes": self.inter_site_bytes(),
                    "relay_cpu_s": cpu_seconds(std::process::id()),
                }));
            }
            Request::FreePort => return Ok(json!(free_ports(1)?[0])),
        }
        Ok(Value::Null)
    }

    fn for_gateways(
        &mut self,
        names: &[String],
        action: fn(&mut Gateway) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        self.gateways
            .iter_mut()
            .filter(|(name, _)| names.contains(name))
            .try_for_each(|(_, gateway)| action(gateway))
    }

    fn pids(&self) -> Value {
        let mut pids = BTreeMap::new();
        for node in &self.cluster.nodes {
            pids.insert(&node.name, self.cluster.pid(&node.name));
        }
        for (name, gateway) in &self.gateways {
            pids.insert(name, gateway.pid());
        }
        json!(pids)
    }

    fn inter_site_links(&self) -> impl Iterator<Item = (&Host, &Host)> {
        self.hosts
            .iter()
            .flat_map(|from| self.hosts.iter().map(move |to| (from, to)))
            .filter(|(from, to)| from.site != to.site)
    }

    fn set_network(&self, round_trip: Duration, isolated_site: Option<&str>) -> anyhow::Result<()> {
        let mut conditions = Conditions::default();
        for (from, to) in self.inter_site_links() {
            let link = conditions.link(&from.name, &to.name);
            link.extra_delay = round_trip / 2;
            link.blocked = isolated_site.is_some_and(|site| from.site == site || to.site == site);
        }
        self.network.apply(&conditions)
    }

    fn inter_site_bytes(&self) -> u64 {
        let traffic = self.network.traffic();
        self.inter_site_links()
            .filter_map(|(from, to)| traffic.get(&(from.name.clone(), to.name.clone())))
            .map(|link| link.bytes)
            .sum()
    }
}
