//! The sites, nodes and client hosts of a cluster under test.

use std::collections::{BTreeMap, BTreeSet};

/// The sites of a cluster and their nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Topology {
    /// Nodes by site.
    pub sites: BTreeMap<String, Vec<String>>,
    /// Sites that only vote.
    pub witnesses: BTreeSet<String>,
    /// Clients by site: hosts of the network besides the nodes.
    pub clients: BTreeMap<String, String>,
}

impl Topology {
    /// `sites` × `nodes` nodes, and a witness site if asked for.
    pub fn new(sites: usize, nodes: usize, witness: bool) -> Self {
        let mut topology = Self::default();
        for (index, letter) in ('a'..='z').take(sites + usize::from(witness)).enumerate() {
            let count = if index < sites { nodes } else { 1 };
            let names = (1..=count).map(|number| format!("{letter}{number}")).collect();
            topology.sites.insert(letter.to_string(), names);
            if index < sites {
                topology.clients.insert(letter.to_string(), format!("client-{letter}"));
            } else {
                topology.witnesses.insert(letter.to_string());
            }
        }
        topology
    }

    /// Sites that store.
    pub fn storing(&self) -> Vec<String> {
        self.sites.keys().filter(|site| !self.witnesses.contains(*site)).cloned().collect()
    }

    /// All nodes.
    pub fn nodes(&self) -> Vec<String> {
        self.sites.values().flatten().cloned().collect()
    }

    /// Nodes that store.
    pub fn storage_nodes(&self) -> Vec<String> {
        self.storing().iter().filter_map(|site| self.sites.get(site)).flatten().cloned().collect()
    }

    /// The site of a node.
    pub fn site_of(&self, node: &str) -> Option<&str> {
        let found = self.sites.iter().find(|(_, nodes)| nodes.iter().any(|one| one == node));
        found.map(|(site, _)| site.as_str())
    }

    /// All hosts of a site: nodes and client.
    pub fn hosts(&self, site: &str) -> Vec<String> {
        let nodes = self.sites.get(site).cloned().unwrap_or_default();
        nodes.into_iter().chain(self.clients.get(site).cloned()).collect()
    }
}
