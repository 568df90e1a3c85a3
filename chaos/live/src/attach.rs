//! Prepares an experiment on an existing cluster, for the `game-day` command.
//!
//! # Invariants
//!
//! - Nothing is written outside the tenant of the client configuration.
//! - A scenario that the driver does not support is rejected before any fault is injected.

use std::{collections::BTreeSet, fs, path::PathBuf, time::Duration};

use anyhow::{Context, ensure};
use pacsvault_client::{Client, Config, Mode};
use pacsvault_model::layout::NodeState;
use tokio::runtime::Handle;

use crate::{
    driver::Driver,
    experiment::{Experiment, SESSION_MODES},
    interrupt::Interrupt,
    limits::Limits,
    record::NodeInfo,
    topology::Topology,
};

const LAYOUT_TIMEOUT: Duration = Duration::from_secs(20);

/// Prepares an experiment in which clients connect with `config` and `driver` injects the faults.
///
/// # Errors
/// Fails if the cluster does not respond, if the client is not configured to write shards directly,
/// or if the driver and the cluster disagree about the nodes.
pub fn prepare_experiment(
    driver: Box<dyn Driver>,
    config: &Config,
    output_dir: PathBuf,
    runtime: &Handle,
    interrupt: &Interrupt,
) -> anyhow::Result<Experiment> {
    let _runtime_guard = runtime.enter();
    let client = Client::connect(config.clone())?;
    ensure!(
        client.mode() == Mode::Direct,
        "cannot run a game day with this client configuration; use a gateway certificate and do \
         not set via_node"
    );
    let layout =
        runtime.block_on(async { tokio::time::timeout(LAYOUT_TIMEOUT, client.layout()).await });
    let layout = layout.context(
        "cannot get the cluster layout; check that the node addresses are reachable from this \
         machine",
    )??;
    let members: Vec<_> = layout
        .nodes
        .values()
        .filter(|node| node.state != NodeState::Removed)
        .collect();
    let addresses = members
        .iter()
        .map(|node| (node.name.to_string(), node.address.clone()))
        .collect();
    let cluster_nodes = members
        .iter()
        .map(|node| NodeInfo {
            name: node.name.to_string(),
            site: node.site.to_string(),
        })
        .collect();
    ensure_same_nodes(&cluster_nodes, &driver.nodes().into_iter().collect())?;
    let mut topology = Topology::default();
    for NodeInfo { name, site } in cluster_nodes {
        topology.sites.entry(site).or_default().push(name);
    }
    for (site, nodes) in &topology.sites {
        let is_storage_node = |name: &String| {
            members
                .iter()
                .any(|node| node.name.as_str() == name && node.roles.storage)
        };
        if !nodes.iter().any(is_storage_node) {
            topology.witnesses.insert(site.clone());
        }
    }
    let sites: BTreeSet<String> = topology.storage_sites().into_iter().collect();
    topology.clients = sites
        .iter()
        .map(|site| (site.clone(), format!("client-{site}")))
        .collect();
    let connect_client = |site: &String, mode: Mode| -> anyhow::Result<Client> {
        Ok(Client::connect(Config {
            site: Some(site.parse()?),
            via_node: mode == Mode::ViaNode,
            ..config.clone()
        })?)
    };
    let mut clients = Vec::new();
    for mode in SESSION_MODES {
        for site in &sites {
            clients.push(connect_client(site, mode)?);
        }
    }
    Ok(Experiment {
        driver,
        operator: client.peer().clone(),
        addresses,
        topology,
        clients,
        readers: sites
            .iter()
            .zip([Mode::Direct, Mode::ViaNode])
            .map(|(site, mode)| connect_client(site, mode))
            .collect::<anyhow::Result<_>>()?,
        ca_pem: fs::read_to_string(&config.ca)
            .with_context(|| format!("cannot read {}", config.ca.display()))?,
        runtime: runtime.clone(),
        network: "kubernetes".to_owned(),
        site_latencies: Vec::new(),
        sha256: String::new(),
        command: String::new(),
        timings: "as configured in the cluster".to_owned(),
        limits: Limits::DEFAULT,
        interrupt: interrupt.clone(),
        output_dir,
    })
}

/// Verifies that the driver and the cluster have the same nodes in the same sites. Otherwise a
/// partition would isolate different nodes than the report states.
fn ensure_same_nodes(
    cluster: &BTreeSet<NodeInfo>,
    driver: &BTreeSet<NodeInfo>,
) -> anyhow::Result<()> {
    let format_nodes = |nodes: BTreeSet<&NodeInfo>| {
        let names: Vec<String> = nodes
            .into_iter()
            .map(|node| format!("{} in site {}", node.name, node.site))
            .collect();
        if names.is_empty() {
            "none".to_owned()
        } else {
            names.join(", ")
        }
    };
    ensure!(
        cluster == driver,
        "cannot match the cluster's nodes to pods (nodes without a pod: {}; pods without a node: \
         {}); correct --selector or the pod labels",
        format_nodes(cluster.difference(driver).collect()),
        format_nodes(driver.difference(cluster).collect())
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mismatch_error_lists_unmatched_nodes() {
        let nodes = |pairs: &[(&str, &str)]| -> BTreeSet<NodeInfo> {
            pairs
                .iter()
                .map(|(name, site)| NodeInfo {
                    name: (*name).into(),
                    site: (*site).into(),
                })
                .collect()
        };
        let cluster = nodes(&[("a1", "a"), ("b1", "b")]);
        ensure_same_nodes(&cluster, &cluster).expect("the nodes match");
        let wrong_site = ensure_same_nodes(&cluster, &nodes(&[("a1", "a"), ("b1", "c")]))
            .expect_err("the site differs")
            .to_string();
        assert!(
            wrong_site.contains("without a pod: b1 in site b; pods without a node: b1 in site c"),
            "{wrong_site}"
        );
        let missing_pod = ensure_same_nodes(&cluster, &nodes(&[("a1", "a")]))
            .expect_err("a pod is missing")
            .to_string();
        assert!(
            missing_pod.contains("without a pod: b1 in site b; pods without a node: none"),
            "{missing_pod}"
        );
        assert!(
            ensure_same_nodes(&nodes(&[("a1", "a")]), &cluster).is_err(),
            "a pod without a node is also an error"
        );
    }
}
